//! The state of a connection in a form that another node can continue, for a planned leader change. See
//! "Moving sessions" in `docs/design/high-availability.md`.

use super::RequestId;
use super::large_read::FirstByte;
use super::multi::MultiQueue;
use super::{
    AdmissionFlags, BlockReason, BlockedClients, Client, ClientFlags, ClientInfo, ClientRole, Clients,
    DebugMode, MultiState, ReplyMode,
};
use crate::acl::{Acl, User};
use crate::pubsub::{Pubsub, SubscriptionKind, Subscriptions};
use crate::tracking::{KeyNames, Tracker, Tracking, TrackingMode, TrackingOptions};
use aikv_db::client_id::ClientId;
use aikv_db::command::KeyHashHint;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::{Args, OwnedArgs, Proto, push_request};
use aikv_sys::clock::MonoMs;
use aikv_sys::util::digest::sha256_hex;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Changes whenever a field of the record changes its meaning. A node resumes only its own version.
const RECORD_VERSION: u32 = 2;
/// Limit of [`Client::session_bytes`]. The next leader serves no client while it decodes a record.
const STATE_BYTES_MAX: usize = 16 << 20;
/// An upper bound of the fields of a record that have a fixed size.
const FIXED_BYTES: usize = 512;
const SUBSCRIPTION_KINDS: [SubscriptionKind; 3] =
    [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

/// Everything about a connection that its client can observe, except for the unexecuted input and the unsent
/// output.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionRecord {
    version: u32,
    id: u64,
    db: usize,
    is_resp3: bool,
    name: Binary,
    lib_name: Binary,
    lib_version: Binary,
    age_ms: u64,
    flags: FlagsRecord,
    has_redirect_capability: bool,
    reply_mode: ReplyMode,
    user_name: Binary,
    user_digest: String,
    is_authenticated: bool,
    commands: u64,
    write_offset: u64,
    multi: Option<MultiRecord>,
    is_watching: bool,
    /// The names for each of [`SUBSCRIPTION_KINDS`].
    subscriptions: Option<[Vec<Binary>; 3]>,
    tracker: Option<TrackerRecord>,
    first_request: FirstRequest,
    /// The remaining timeout of the first request in the input, if that request had blocked.
    wait_ms: Option<u64>,
}

/// The kind of request at the start of a moved session's input.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirstRequest {
    /// A request that runs even if its client has disconnected, or none.
    New,
    /// A request that was waiting for keys or acknowledgments, or a blocking pop that was postponed. A
    /// disconnect cancels it.
    Blocked,
}

/// Bytes that are stored as Base64, because an array of numbers is three times as large and slow to decode.
struct Binary(Vec<u8>);

impl Serialize for Binary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Binary, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(deserializer)?).map(Binary).map_err(D::Error::custom)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FlagsRecord {
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_import_source: bool,
    no_evict: bool,
    no_touch: bool,
    readonly: bool,
    has_sent_eval: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MultiRecord {
    requests: Vec<Vec<Binary>>,
    aborted: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TrackerRecord {
    mode: TrackingMode,
    noloop: bool,
    redirect: Option<u64>,
    caching: bool,
    prefixes: Vec<Binary>,
    /// `None` if the client may have cached any key.
    cached_keys: Option<Vec<Binary>>,
}

/// The deadline of a request that blocks for the second time.
pub(super) struct ResumedWait {
    request: RequestId,
    deadline: MonoMs,
}

/// Why a node does not continue a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeError {
    /// The user is missing here, or has other rules.
    User,
    /// The record has another version, or something in it does not exist here.
    State,
}

/// The parts of a server that a session uses.
pub struct ResumeCtx<'a> {
    /// The registry from which the client is checked out.
    pub clients: &'a mut Clients,
    /// The watches.
    pub blocked: &'a mut BlockedClients,
    /// The subscriptions.
    pub pubsub: &'a mut Pubsub,
    /// The tracking clients.
    pub tracking: &'a mut Tracking,
    /// The users.
    pub acl: &'a Acl,
    /// Returns the command that a transaction queues for a request.
    pub resolve: &'a dyn Fn(&Args<'_>) -> Option<&'static Command>,
    /// The number of databases.
    pub databases: usize,
    /// The current time.
    pub now: MonoMs,
}

impl Client {
    /// Estimates the size of the session's record, without building it.
    pub fn session_bytes(&self, tracking: &Tracking) -> usize {
        let ClientInfo { name, lib_name, lib_version, .. } = &self.info;
        let prefixes = tracking.get(self.id).into_iter().flat_map(|tracker| tracker.prefixes().iter());
        FIXED_BYTES
            + [name, lib_name, lib_version].map(Vec::len).iter().sum::<usize>()
            + self.user.as_ref().map_or(0, |user| user.name.len())
            + self.multi.as_ref().map_or(0, |multi| multi.queue.used_bytes())
            + self.subscriptions.as_deref().map_or(0, Subscriptions::memory_bytes)
            + prefixes.map(|prefix| prefix.len() + size_of::<Binary>()).sum::<usize>()
    }

    /// Returns the session's record, or `None` if another node cannot continue the session. The caller must
    /// check that no output is held. `cached_keys` is `None` if the client's tracked keys are not known.
    pub fn session_record(
        &self,
        tracking: &Tracking,
        cached_keys: Option<KeyNames>,
        watches: &BlockedClients,
        now: MonoMs,
    ) -> Option<SessionRecord> {
        // There is no `..`, so that a new field cannot be forgotten.
        let Client {
            id,
            db,
            reply,
            info: ClientInfo { name, lib_name, lib_version, created_at, last_active_at: _ },
            flags,
            role: ClientRole::Normal,
            authenticated,
            user: Some(user),
            active_checks,
            subscriptions,
            multi,
            fieldsets: None,
            close: None,
            reply_mode,
            debug: DebugMode::Off,
            commands,
            write_offset,
            // A session moves only after all writes are committed.
            strict_write_offset: _,
            // These fields move separately from the record.
            query_buf: _,
            conn: _,
            blocked: _,
            resumed_wait: _,
            held: _,
            // These have a meaning only on this node, or only on a cluster port.
            index: _,
            io_thread: _,
            buffer_stats: _,
            woken: _,
            backpressure: _,
            last_command: _,
            wait_history: _,
            read_stamp: _,
            hangup: _,
            bytes_in: _,
            reads: _,
            pipelines: _,
            bytes_out: _,
            asking_request: _,
        } = self
        else {
            return None;
        };
        let restart = self.restart().filter(|_| self.session_bytes(tracking) <= STATE_BYTES_MAX)?;
        Some(SessionRecord {
            version: RECORD_VERSION,
            id: id.get(),
            db: *db,
            is_resp3: reply.proto == Proto::Resp3,
            name: Binary(name.clone()),
            lib_name: Binary(lib_name.clone()),
            lib_version: Binary(lib_version.clone()),
            age_ms: now.ms_since(*created_at),
            flags: FlagsRecord::new(*flags),
            has_redirect_capability: active_checks.contains(AdmissionFlags::REDIRECT),
            reply_mode: *reply_mode,
            user_name: Binary(user.name.clone()),
            user_digest: digest(user),
            is_authenticated: *authenticated,
            commands: *commands,
            write_offset: write_offset.0,
            multi: multi.as_deref().map(MultiRecord::new),
            is_watching: watches.watching(*id).is_some(),
            subscriptions: subscriptions.as_deref().map(subscribed_names),
            tracker: tracking.get(*id).map(|tracker| TrackerRecord::new(tracker, cached_keys)),
            first_request: self.first_request(),
            wait_ms: restart.deadline.map(|deadline| deadline.ms_since(now)),
        })
    }

    fn first_request(&self) -> FirstRequest {
        match (self.blocked.as_deref(), self.last_command) {
            (Some(BlockReason::Keys(_) | BlockReason::Acks(..)), _) => FirstRequest::Blocked,
            (Some(BlockReason::Waiting(_)), Some(next)) if self.is_blocking_pop(next) => {
                FirstRequest::Blocked
            }
            _ => FirstRequest::New,
        }
    }

    /// Returns the input that the next leader must run, starting with a blocked command. Returns `None` if
    /// another node cannot continue the session.
    pub fn unexecuted_input(&self) -> Option<Vec<u8>> {
        let mut input = Vec::new();
        if let Some(request) = self.restart()?.request {
            push_request(&mut input, request.as_args().iter());
        }
        input.extend_from_slice(&self.query_buf.untaken_bytes());
        Some(input)
    }

    /// Returns `None` if the client waits in a command that may already have had an effect.
    fn restart(&self) -> Option<Restart<'_>> {
        use BlockReason::*;
        match self.blocked.as_deref() {
            None | Some(Waiting(_)) => {
                let wait = self.resumed_wait.as_ref().filter(|wait| wait.request == self.current_request());
                Some(Restart { request: None, deadline: wait.map(|wait| wait.deadline) })
            }
            Some(Keys(keys)) => Some(Restart { request: Some(&keys.args), deadline: keys.deadline }),
            Some(Acks(wait, args)) => Some(Restart { request: Some(args), deadline: wait.deadline }),
            Some(Task(task)) if task.command.has_flag(Flags::READONLY) => {
                Some(Restart { request: Some(&task.args), deadline: None })
            }
            Some(LargeRead(read)) if read.first_byte != FirstByte::Sent => {
                Some(Restart { request: Some(&read.args), deadline: None })
            }
            Some(Task(_) | LazyFree | Script | Loading | AofRewrite | Promotion | Cluster | Shutdown) => None,
            Some(LargeRead(_)) => None,
        }
    }

    /// Returns the deadline that the running command had on the previous leader, if it was blocked there.
    pub fn take_resumed_deadline(&mut self) -> Option<MonoMs> {
        self.resumed_wait
            .take()
            .filter(|wait| wait.request == self.current_request())
            .map(|wait| wait.deadline)
    }
}

/// The first thing that a session does on the next leader.
struct Restart<'a> {
    /// A request that has started without any effect, and starts again.
    request: Option<&'a OwnedArgs>,
    deadline: Option<MonoMs>,
}

fn digest(user: &User) -> String {
    let roles = user.linked_roles().iter().map(|role| role.describe());
    sha256_hex(&Vec::from_iter([user.describe()].into_iter().chain(roles)).join(&b'\n'))
}

fn subscribed_names(subscriptions: &Subscriptions) -> [Vec<Binary>; 3] {
    SUBSCRIPTION_KINDS.map(|kind| subscriptions.iter(kind).map(|name| Binary(name.to_vec())).collect())
}

impl FlagsRecord {
    fn new(flags: ClientFlags) -> FlagsRecord {
        let ClientFlags { is_tracking: _, is_import_source, no_evict, no_touch, readonly, has_sent_eval } =
            flags;
        FlagsRecord { is_import_source, no_evict, no_touch, readonly, has_sent_eval }
    }

    fn restore(self) -> ClientFlags {
        let FlagsRecord { is_import_source, no_evict, no_touch, readonly, has_sent_eval } = self;
        ClientFlags { is_tracking: false, is_import_source, no_evict, no_touch, readonly, has_sent_eval }
    }
}

impl MultiRecord {
    fn new(MultiState { queue, aborted, is_asking: _ }: &MultiState) -> MultiRecord {
        let requests =
            queue.iter().map(|(_, args)| args.iter().map(|arg| Binary(arg.to_vec())).collect()).collect();
        MultiRecord { requests, aborted: *aborted }
    }

    fn restore(&self, ctx: &ResumeCtx<'_>) -> Result<Box<MultiState>, ResumeError> {
        let mut queue = MultiQueue::default();
        for request in &self.requests {
            let args = OwnedArgs::from_slices(&request.iter().map(|arg| &arg.0[..]).collect::<Vec<_>>());
            let command = (ctx.resolve)(&args.as_args()).ok_or(ResumeError::State)?;
            queue.push(command, &args.as_args(), KeyHashHint::default());
        }
        Ok(Box::new(MultiState { queue, aborted: self.aborted, is_asking: false }))
    }
}

impl TrackerRecord {
    fn new(tracker: &Tracker, cached_keys: Option<KeyNames>) -> TrackerRecord {
        let cached_keys = cached_keys.filter(|_| tracker.mode != TrackingMode::Broadcast);
        TrackerRecord {
            mode: tracker.mode,
            noloop: tracker.noloop,
            redirect: tracker.redirect.map(ClientId::get),
            caching: tracker.caching,
            prefixes: tracker.prefixes().iter().map(|prefix| Binary(prefix.to_vec())).collect(),
            cached_keys: cached_keys.map(|keys| keys.into_iter().map(|key| Binary(key.into())).collect()),
        }
    }

    fn restore(self, client: &mut Client, tracking: &mut Tracking) -> Result<(), ResumeError> {
        let TrackerRecord { mode, noloop, redirect, caching, prefixes, cached_keys } = self;
        let prefixes = prefixes.into_iter().map(|prefix| prefix.0.into()).collect();
        let options = TrackingOptions { mode, noloop, redirect: redirect.map(ClientId::new), prefixes };
        tracking.enable(client.id, options).map_err(|_| ResumeError::State)?;
        let tracker = tracking.get_mut(client.id).expect("tracking was just enabled");
        tracker.caching = caching;
        tracker.moved_keys = cached_keys.map(|keys| keys.into_iter().map(|key| key.0.into()).collect());
        client.flags.is_tracking = true;
        Ok(())
    }
}

impl SessionRecord {
    /// Continues the session in `client`, which must be new and checked out.
    ///
    /// # Errors
    /// Fails if the session would not behave here as it did before. The caller must close the client.
    pub fn resume(self, client: &mut Client, ctx: &mut ResumeCtx<'_>) -> Result<FirstRequest, ResumeError> {
        let user = ctx.acl.user(&self.user_name.0).filter(|user| digest(user) == self.user_digest);
        let user = user.ok_or(ResumeError::User)?;
        if self.version != RECORD_VERSION
            || self.db >= ctx.databases
            || !ctx.clients.change_id(client, ClientId::new(self.id))
        {
            return Err(ResumeError::State);
        }
        ctx.clients.set_user(client, user.clone());
        client.set_authenticated(self.is_authenticated);
        client.db = self.db;
        client.reply.proto = if self.is_resp3 { Proto::Resp3 } else { Proto::Resp2 };
        client.info.name = self.name.0;
        client.info.lib_name = self.lib_name.0;
        client.info.lib_version = self.lib_version.0;
        client.info.created_at = MonoMs::from_ms(ctx.now.as_ms().saturating_sub(self.age_ms));
        client.flags = self.flags.restore();
        client.set_check(AdmissionFlags::REDIRECT, self.has_redirect_capability);
        client.reply_mode = self.reply_mode;
        client.commands = self.commands;
        client.write_offset = ReplOffset(self.write_offset);
        let request = client.current_request();
        let wait = |ms| Box::new(ResumedWait { request, deadline: ctx.now.plus_ms(ms) });
        client.resumed_wait = self.wait_ms.map(wait);
        client.multi = self.multi.map(|multi| multi.restore(ctx)).transpose()?;
        if self.is_watching {
            ctx.blocked.mark_watch_changed(client.id);
        }
        for (kind, names) in SUBSCRIPTION_KINDS.into_iter().zip(self.subscriptions.unwrap_or_default()) {
            for Binary(name) in names {
                ctx.pubsub.subscribe(client.subscriptions.get_or_insert_default(), client.index, kind, &name);
            }
        }
        client.set_check(AdmissionFlags::SUBSCRIBED, client.subscriptions.is_some());
        if let Some(tracker) = self.tracker {
            tracker.restore(client, ctx.tracking)?;
        }
        Ok(self.first_request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::CommandCatalog;

    #[test]
    fn digest_of_a_user_covers_the_rules_of_its_roles() {
        let digests = ["role r &a", "role r &a", "role r &b"].map(|role| {
            let mut acl = Acl::new(CommandCatalog::new(Vec::new()));
            let users = acl.parse_file("f", format!("{role}\nuser u role=r").as_bytes(), false).unwrap();
            acl.replace_all(users, &aikv_config::Config::default());
            digest(acl.user(b"u").unwrap())
        });
        assert!(digests[0] == digests[1] && digests[0] != digests[2]);
    }
}
