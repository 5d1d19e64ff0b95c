//! Moves the sessions of the service port to the next leader, and closes the connections of a node that
//! stops. The connections are in `relay`. See "Moving sessions" in `docs/design/high-availability.md`.

use crate::cluster::Cluster;
use crate::cluster::private_record::PrivateRecord;
use crate::cluster::service::reader::reader_clients;
use crate::cluster::session_move::{Announcement, CloseReason, HandoverId, MovedScripts, SessionPause};
use crate::cluster::state::primary_term::PrimaryTerm;
use crate::lifecycle::{Lifecycle, Pause, PauseReason};
use crate::server::Server;
use crate::server::effects::Effects;
use crate::server::exec::reader_port::CANNOT_READ;
use crate::server::scripting::state::ScriptState;
use aikv_clients::acl::Acl;
use aikv_clients::client::session::{FirstRequest, ResumeCtx, ResumeError, SessionRecord};
use aikv_clients::client::{BlockReason, BlockedClients, Client, ClientRole, Clients, CloseMode, PortKind};
use aikv_clients::pubsub::Pubsub;
use aikv_clients::tracking::{KeyNames, Redirect, Tracking};
use aikv_cluster::ids::NodeId;
use aikv_config::Config;
use aikv_db::budget::scale_buffer;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::table::CommandTable;
use aikv_db::propagation::ReplStream;
use aikv_db::resp::Args;
use aikv_db::resp::reply::OutputPart;
use aikv_db::stats::Stats;
use aikv_persistence::replication::replicas::Replicas;
use aikv_sys::clock::MonoMs;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap, HashSet};

/// A record exists in up to this many forms at once: as a struct, as JSON, and in a trailer or preamble.
const RECORD_COPIES: usize = 4;
/// Limit of the names of cached keys in a handover. These are about 100,000 names, which lengthen the pause.
const CACHED_KEYS_BYTES_MAX: usize = 4 << 20;
/// Limit of the scripts that move with the leadership.
const MOVED_SCRIPT_BYTES_MAX: usize = 16 << 20;
/// How long a stopping node keeps relaying. Docker kills a container 10 s after SIGTERM.
pub(in crate::server) const DRAIN_MS: u64 = 4_000;
/// A connection that has been silent for this long is quiet.
const QUIET_MS: u64 = 300;
/// After this much of a drain, a connection is closed between any two requests.
const CLOSE_BUSY_AFTER_MS: u64 = 3_000;

/// Returns the limit of the records, input and output that one handover copies. The connections that do not
/// fit are closed.
pub(crate) fn moved_bytes_max(config: &Config) -> usize {
    scale_buffer(config, 256 << 20)
}

/// The message from one leader to the next, which the relay carries without reading it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MovedSession {
    record: SessionRecord,
    /// Set if the session must arrive during the pause of this handover.
    awaited_in: Option<HandoverId>,
    /// Set if the session needs the scripts of this handover.
    scripts_of: Option<HandoverId>,
    /// The IDs of the clients that redirect their invalidations to this session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trackers: Vec<u64>,
}

/// What the sessions of one handover have in common.
struct Departures {
    id: HandoverId,
    receivers: HashSet<ClientId>,
    redirects: Vec<Redirect>,
    /// `None` if the names would take too long to move.
    cached_keys: Option<HashMap<ClientId, KeyNames>>,
}

/// The bytes that accompany a moving session.
#[derive(Default)]
pub(crate) struct PendingBytes {
    /// Requests that no leader has executed.
    pub input: Vec<u8>,
    /// Replies that the client has not received.
    pub output: Vec<u8>,
}

/// A session that has left this leader. Its client is marked for closing, and the caller takes its socket.
pub(crate) struct OutgoingSession {
    pub index: ClientIndex,
    /// The argument for [`Sessions::resume`].
    pub session: String,
    /// The session receives pushes, so the next leader pauses all commands until it has arrived.
    pub is_awaited: bool,
    pub pending: PendingBytes,
}

/// The parts of the server that moving and closing sessions can access.
pub(crate) struct Sessions<'a> {
    cluster: &'a mut Cluster,
    clients: &'a mut Clients,
    blocked: &'a mut BlockedClients,
    pubsub: &'a mut Pubsub,
    tracking: &'a mut Tracking,
    scripting: &'a mut ScriptState,
    repl_stream: &'a mut ReplStream,
    lifecycle: &'a mut Lifecycle,
    stats: &'a mut Stats,
    replicas: &'a Replicas,
    acl: &'a Acl,
    table: &'a CommandTable,
    config: &'a Config,
    databases: usize,
    now: MonoMs,
    effects: &'a mut Effects,
}

impl Server {
    /// Runs an operation on the sessions, and applies its [`Effects`].
    pub(crate) fn with_sessions<R>(&mut self, work: impl FnOnce(&mut Sessions<'_>) -> R) -> R {
        let mut effects = Effects::default();
        let result = work(&mut Sessions {
            cluster: &mut self.cluster,
            clients: &mut self.clients,
            blocked: &mut self.blocked,
            pubsub: &mut self.pubsub,
            tracking: &mut self.tracking,
            scripting: &mut self.scripting,
            repl_stream: &mut self.repl_stream,
            lifecycle: &mut self.lifecycle,
            stats: &mut self.stats,
            replicas: &self.replication.replicas,
            acl: &self.acl,
            table: &self.table,
            config: &self.config,
            databases: self.keyspace.databases(),
            now: self.time.now.mono(),
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }

    /// Prepares a leadership transfer. Must run before the pause is reported, while the log may still grow.
    pub(super) fn announce_handover(&mut self) -> Announcement {
        // These commands have taken effect, and only their replies are delayed.
        let has_succeeded = |reason: &BlockReason| match reason {
            BlockReason::LazyFree => true,
            BlockReason::Task(task) => task.run.task.has_succeeded(),
            _ => false,
        };
        for id in Vec::from_iter(service_clients(&self.clients).map(|client| client.id)) {
            self.unblock_with_reply(id, has_succeeded, |_, client, _| client.reply.ok());
        }
        let id = HandoverId(self.keyspace.rng.next_u64());
        self.with_sessions(|sessions| sessions.announce(id))
    }

    /// Lets commands run again, after invalidating what the tracking clients have read from the old leader.
    pub(super) fn end_session_pause(&mut self, pause: &SessionPause) {
        for id in self.with_sessions(|sessions| sessions.close_broken_redirects(&pause.redirects)) {
            self.notifier().invalidate_moved_cache(id);
        }
        self.end_pause(PauseReason::MovingSessions);
    }

    /// Closes the REDIRECT target of a client that ends, if the cause may have spared that target: the
    /// failure of a follower, or a read that this node could not confirm. Must precede the end of tracking.
    pub(crate) fn on_client_ending(&mut self, index: ClientIndex) {
        let (service, Some(client)) = (self.cluster.service(), self.clients.get(index)) else { return };
        let Some(target) = self.tracking.get(client.id).and_then(|it| it.redirect) else { return };
        let follower_of = |id| service.relayed_by(id).map(|by| &by.node_id);
        if follower_of(client.id).is_some_and(|follower| follower_of(target) != Some(follower))
            || (client.conn.is_reader() && service.reader.rounds.has_timed_out())
        {
            self.with_sessions(|sessions| sessions.close_redirect_target(index));
        }
    }

    /// Takes the pause once all relays have reported, or at its deadline, because a follower may have failed.
    pub(super) fn take_due_session_pause(&mut self) -> Option<SessionPause> {
        let (node, primary, now) = (self.cluster.node()?, self.cluster.primary_term()?, self.time.now.mono());
        let pause = primary.session_pause.as_ref()?;
        let is_due = pause.is_complete(&self.cluster.service().moves, primary.term())
            || pause.is_overdue(now, node.raft_status.timing())
            || self.lifecycle.is_shutdown_half_over(now);
        self.cluster.expect_primary_term().session_pause.take_if(|_| is_due)
    }
}

impl Sessions<'_> {
    // ---- the old leader ----

    /// Appends the records that the next leader needs before the sessions arrive.
    fn announce(&mut self, id: HandoverId) -> Announcement {
        let receivers = self.push_receivers();
        self.move_scripts(id);
        let my_id = self.cluster.expect_node().my_id().clone();
        let relay_of = |client: &Client| {
            self.cluster.service().relayed_by(client.id).map_or(&my_id, |by| &by.node_id).clone()
        };
        let awaited = service_clients(self.clients).filter(|client| receivers.contains(&client.id));
        let announcement = Announcement { id, relays: awaited.map(relay_of).collect() };
        if !announcement.relays.is_empty() {
            PrivateRecord::Handover(announcement.clone()).append_to(self.repl_stream);
        }
        announcement
    }

    /// Returns the clients within [`moved_bytes_max`]. A few large sessions must not take the room of many
    /// small ones.
    fn clients_that_fit(&self) -> Vec<&Client> {
        let cost = |client: &Client| {
            let pending = client.query_buf.pending_bytes() + client.reply.pending_bytes();
            pending + RECORD_COPIES * client.session_bytes(self.tracking)
        };
        let mut clients: Vec<_> = service_clients(self.clients).collect();
        clients.sort_by_cached_key(|client| cost(client));
        let (room, mut total) = (moved_bytes_max(self.config), 0);
        clients.retain(|client| {
            total += cost(client);
            total <= room
        });
        clients
    }

    /// Appends the scripts from EVAL to the log. A library may send a script only once per connection, and
    /// cannot recover from NOSCRIPT inside a transaction.
    fn move_scripts(&mut self, id: HandoverId) {
        let scripts = MovedScripts { id, bodies: self.scripting.scripts.cache.evictable_bodies().collect() };
        let is_needed = !scripts.bodies.is_empty()
            || service_clients(self.clients).any(|client| client.flags.has_sent_eval);
        if is_needed && scripts.bodies.iter().map(|body| body.len()).sum::<usize>() <= MOVED_SCRIPT_BYTES_MAX
        {
            PrivateRecord::Scripts(scripts).append_to(self.repl_stream);
            self.cluster.service_mut().moves.record_scripts_of(id);
        }
    }

    /// Removes the sessions that can move, if they are due. The others stay until this node steps down.
    pub(crate) fn take_departures(&mut self) -> Vec<OutgoingSession> {
        let Some(announcement) = self.cluster.primary_term_mut().and_then(PrimaryTerm::take_due_departures)
        else {
            return Vec::new();
        };
        // The names must leave most of the room to the sessions.
        let name_bytes = CACHED_KEYS_BYTES_MAX.min(moved_bytes_max(self.config) / (4 * RECORD_COPIES));
        let mut handover = Departures {
            id: announcement.id,
            receivers: self.push_receivers(),
            redirects: self.tracking.redirects(),
            cached_keys: self.tracking.keys_by_client(name_bytes),
        };
        let depart = |client| self.departure_of(client, &mut handover);
        let departures = Vec::from_iter(self.clients_that_fit().into_iter().filter_map(depart));
        for departure in &departures {
            self.effects.close_client(self.clients, departure.index, CloseMode::Now);
        }
        // If the transfer fails, the sessions come back to this node.
        self.cluster.service_mut().moves.reports.clear();
        self.cluster.handover_mut().sessions = (!announcement.relays.is_empty()).then_some(announcement);
        departures
    }

    /// Returns `None` if the session cannot move.
    fn departure_of(&self, client: &Client, handover: &mut Departures) -> Option<OutgoingSession> {
        let scripts_of = client.flags.has_sent_eval.then_some(handover.id);
        // The record lacks the options of REPLCONF, without which a replica would not learn the next ID.
        let is_replica = self.replicas.get(client.id).is_some();
        if is_replica || client.has_held_output() || !self.has_scripts(scripts_of) {
            return None;
        }
        let awaited_in = handover.receivers.contains(&client.id).then_some(handover.id);
        let cached_keys =
            handover.cached_keys.as_mut().map(|keys| keys.remove(&client.id).unwrap_or_default());
        let record = client.session_record(self.tracking, cached_keys, self.blocked, self.now)?;
        let mut pending = PendingBytes { input: client.unexecuted_input()?, output: Vec::new() };
        client.reply.for_each_part(0..client.reply.pending_bytes(), |part| match part {
            OutputPart::Shared(bytes) => pending.output.extend_from_slice(&bytes),
            OutputPart::Borrowed(bytes) => pending.output.extend_from_slice(bytes),
        });
        let first = handover.redirects.partition_point(|it| it.target < client.id);
        let redirects = handover.redirects[first..].iter().take_while(|it| it.target == client.id);
        let trackers = redirects.filter_map(|it| self.client_of(it.tracker));
        let trackers =
            trackers.filter(|it| self.is_own_target(it, client.id)).map(|it| it.id.get()).collect();
        let session = MovedSession { record, awaited_in, scripts_of, trackers };
        let session = serde_json::to_string(&session).expect("a record has no maps");
        Some(OutgoingSession { index: client.index, session, is_awaited: awaited_in.is_some(), pending })
    }

    fn has_scripts(&self, of: Option<HandoverId>) -> bool {
        of.is_none_or(|id| self.cluster.service().moves.has_scripts_of(id))
    }

    /// Returns the clients that the commands of other clients send pushes to.
    fn push_receivers(&self) -> HashSet<ClientId> {
        let subscribers = self.clients.iter().filter(|client| client.subscriptions.is_some());
        let targets = self.tracking.redirects().into_iter().map(|redirect| redirect.target);
        subscribers.map(|client| client.id).chain(targets).chain(self.tracking.ids()).collect()
    }

    /// Undoes a transfer that has failed within its term. The followers see no new leader and do not report,
    /// but this node's relay still has all sessions.
    pub(super) fn cancel_handover(&mut self) {
        let my_id = self.cluster.expect_node().my_id().clone();
        if let Some(announcement) = &mut self.cluster.handover_mut().sessions {
            announcement.relays = [my_id].into();
        }
        if let Some(pause) = self.cluster.session_pause_mut() {
            pause.next_transfer = None;
        }
    }

    // ---- the new leader ----

    /// Caches the scripts of a leader that hands over. They stay evictable.
    pub(crate) fn cache_moved_scripts(&mut self, scripts: &MovedScripts<'_>) {
        let cache = &mut self.scripting.scripts.cache;
        for body in &scripts.bodies {
            // The compilation fails if this node has a lower `lua-memory-limit`.
            let Ok(id) = cache.find_or_add(body, &mut self.stats.counters.evicted_scripts) else { return };
            cache.touch(id);
        }
        self.cluster.service_mut().moves.record_scripts_of(scripts.id);
    }

    /// Pauses all commands until the announced sessions have arrived, which must not miss a push.
    pub(super) fn begin_session_pause(&mut self, announcement: Announcement) {
        self.cluster.expect_primary_term().session_pause = Some(SessionPause {
            announcement,
            started_at: self.now,
            progress_at: self.now,
            next_transfer: None,
            redirects: Vec::new(),
        });
        let pause = Pause { all: true, until: MonoMs::MAX };
        self.effects.begin_pause(self.lifecycle, PauseReason::MovingSessions, pause);
        // Any later entry makes the other nodes forget the announcement.
        self.cluster.expect_node().append_lease_probe(self.repl_stream);
    }

    /// Continues a session in the new client at `index`. Returns `None` if the client was closed instead.
    pub(crate) fn resume(
        &mut self,
        index: ClientIndex,
        session: &str,
        pending: &PendingBytes,
    ) -> Option<FirstRequest> {
        let mut client = self.clients.check_out(index)?;
        let result = self.restore_session(&mut client, session);
        if result.is_ok() {
            client.reply.raw(&pending.output);
            client.query_buf.feed(&pending.input);
        }
        if matches!(result, Ok(FirstRequest::New)) {
            // The client may have sent these requests and disconnected. They must still run.
            client.delay_requests();
        }
        self.clients.check_in(client);
        self.clients.check_query_buffer(index, usize::MAX);
        self.effects.refresh_derived_state();
        match result {
            Ok(_) => self.cluster.service_mut().moves.resumed += 1,
            Err(reason) => self.close_service_client(index, reason),
        }
        result.ok().filter(|_| self.clients.get(index).is_some_and(|client| client.close.is_none()))
    }

    /// Extends the pause for a session that has arrived. Returns false if the session has missed its pause.
    fn record_arrival(&mut self, awaited_in: Option<HandoverId>) -> bool {
        let Some(pause) = self.cluster.session_pause_mut() else { return awaited_in.is_none() };
        pause.progress_at = self.now;
        awaited_in.is_none_or(|id| id == pause.announcement.id)
    }

    fn restore_session(&mut self, client: &mut Client, text: &str) -> Result<FirstRequest, CloseReason> {
        let session: MovedSession = serde_json::from_str(text).map_err(|_| CloseReason::State)?;
        if !self.record_arrival(session.awaited_in) {
            return Err(CloseReason::Late);
        }
        if !self.has_scripts(session.scripts_of) {
            return Err(CloseReason::State);
        }
        let (table, scripting) = (self.table, &*self.scripting);
        let resolve = |args: &Args<'_>| {
            let command = table.resolve(args).filter(|command| command.is_runnable(args))?;
            Some(if args.len() > 1 { scripting.script_variant(command, args) } else { command })
        };
        let mut ctx = ResumeCtx {
            clients: self.clients,
            blocked: self.blocked,
            pubsub: self.pubsub,
            tracking: self.tracking,
            acl: self.acl,
            resolve: &resolve,
            databases: self.databases,
            now: self.now,
        };
        let first = session.record.resume(client, &mut ctx).map_err(|error| match error {
            ResumeError::User => CloseReason::User,
            ResumeError::State => CloseReason::State,
        })?;
        if client.flags.is_import_source && !self.config.import_mode {
            return Err(CloseReason::State);
        }
        if let Some(pause) = self.cluster.session_pause_mut() {
            let redirect = |id| Redirect { target: client.id, tracker: ClientId::new(id) };
            pause.redirects.extend(session.trackers.into_iter().map(redirect));
        }
        client.write_offset = client.write_offset.min(self.repl_stream.end_offset());
        Ok(first)
    }

    fn open_index_of(&self, id: ClientId) -> Option<ClientIndex> {
        self.client_of(id).filter(|client| client.close.is_none()).map(|client| client.index)
    }

    /// Closes each end of a REDIRECT whose other end has not arrived. `awaited` comes from the targets that
    /// have arrived. Returns the tracking clients of the service port that remain.
    fn close_broken_redirects(&mut self, awaited: &[Redirect]) -> Vec<ClientId> {
        let is_service = |at: &ClientIndex| self.clients.get(*at).is_some_and(|it| it.conn.is_service());
        let lone_end = |redirect: &Redirect| {
            self.open_index_of(redirect.tracker).xor(self.open_index_of(redirect.target)).filter(is_service)
        };
        let redirects = self.tracking.redirects();
        for index in BTreeSet::from_iter(awaited.iter().chain(&redirects).filter_map(lone_end)) {
            self.close_service_client(index, CloseReason::State);
        }
        service_clients(self.clients).filter(|it| it.flags.is_tracking).map(|client| client.id).collect()
    }

    // ---- closing sessions ----

    /// Closes the quiet connections that `node_id` relays. That node has been draining for `drain_ms`.
    pub(crate) fn close_quiet_clients(&mut self, node_id: &NodeId, drain_ms: u64) {
        let service = self.cluster.service();
        let is_due = |client: &&Client| {
            service.relayed_by(client.id).is_some_and(|by| by.node_id == *node_id)
                && self.is_quiet(client, drain_ms)
        };
        for index in
            service_clients(self.clients).filter(is_due).map(|client| client.index).collect::<Vec<_>>()
        {
            self.close_service_client(index, CloseReason::Drain);
        }
    }

    /// Closes the quiet connections of the reader port. This node has been draining for `drain_ms`.
    pub(crate) fn close_quiet_readers(&mut self, drain_ms: u64) {
        let quiet = reader_clients(self.clients).filter(|client| self.is_quiet(client, drain_ms));
        for index in Vec::from_iter(quiet.map(|client| client.index)) {
            self.close_with_redirect_target(index, CloseMode::AfterReply);
        }
    }

    fn is_quiet(&self, client: &Client, drain_ms: u64) -> bool {
        let is_in_transaction = client.multi.is_some() || self.blocked.watching(client.id).is_some();
        let silent_ms = self.now.ms_since(client.info.last_active_at);
        if is_in_transaction || client.has_pending_input() || client.has_held_output() {
            return false;
        }
        match client.blocked.as_deref() {
            Some(reason) => matches!(reason, BlockReason::Keys(_)),
            // The blocked connections go first. A worker that has just popped a task may still need another
            // connection, which has been silent for a long time, to record that task.
            None => drain_ms >= CLOSE_BUSY_AFTER_MS || drain_ms.min(silent_ms) >= QUIET_MS,
        }
    }

    /// A closing client pops no element, and still gets the replies that it has not read.
    fn close_service_client(&mut self, index: ClientIndex, reason: CloseReason) {
        self.cluster.service().relay_status().count_closed(reason);
        self.close_after_released_replies(index);
    }

    /// Disconnects the clients of the service port whose sessions have not moved. Their pending replies are
    /// sent first, except for replies that are held back, for example until a write commits.
    pub(super) fn close_service_clients(&mut self, reason: CloseReason) {
        let service = self.cluster.service();
        let mut indexes = Vec::new();
        for client in service_clients(self.clients) {
            indexes.push(client.index);
            // A follower counts its own connections at a leader change.
            if !matches!(reason, CloseReason::LeaderChange) || service.relayed_by(client.id).is_none() {
                service.relay_status().count_closed(reason);
            }
        }
        for index in indexes {
            self.close_after_released_replies(index);
        }
    }

    /// Closes a client at once. If it belongs to the service port, the relay still sends the replies that are
    /// not held, because its library would send each request without a reply again.
    /// A reader gets those replies too, and then an error for its next request, because some libraries hang
    /// after a bare close.
    pub(super) fn close_after_released_replies(&mut self, index: ClientIndex) {
        let is_open =
            |client: &&mut Client| client.conn.port != PortKind::Node && client.close != Some(CloseMode::Now);
        let mut mode = CloseMode::Now;
        if let Some(client) = self.clients.get_mut(index).filter(is_open) {
            let released = client.sendable_bytes(self.repl_stream.durable_offset());
            let is_reply_held = is_reply_at(client, released);
            client.reply.truncate(released);
            if client.conn.is_service() {
                self.cluster.service_mut().owed_replies.insert(client.id);
            } else if matches!(client.blocked.as_deref(), None | Some(BlockReason::Waiting(_))) {
                if is_reply_held || client.blocked.is_some() {
                    client.reply.error(CANNOT_READ.as_bytes());
                }
                mode = CloseMode::AfterReply;
            }
        }
        self.close_with_redirect_target(index, mode);
    }

    /// Closes a client because of an event in the cluster.
    pub(crate) fn close_with_redirect_target(&mut self, index: ClientIndex, mode: CloseMode) {
        self.effects.close_client(self.clients, index, mode);
        self.close_redirect_target(index);
    }

    /// The application watches only the target, and would otherwise keep its cache for good.
    fn close_redirect_target(&mut self, tracker: ClientIndex) {
        let Some(client) = self.clients.get(tracker) else { return };
        let target = self.tracking.get(client.id).and_then(|it| it.redirect);
        let target = target.filter(|id| self.is_own_target(client, *id));
        if let Some(index) = target.and_then(|id| self.open_index_of(id)) {
            self.close_after_released_replies(index);
        }
    }

    /// REDIRECT can name any client, and must not let a user close the connections of others.
    fn is_own_target(&self, tracker: &Client, target: ClientId) -> bool {
        let name = |client: &Client| client.user().map(|user| user.name.clone());
        self.client_of(target).is_some_and(|it| it.role == ClientRole::Normal && name(it) == name(tracker))
    }

    fn client_of(&self, id: ClientId) -> Option<&Client> {
        self.clients.get(self.clients.index_of(id)?)
    }
}

/// Returns true if a reply, and not a push, certainly starts at `offset` of the client's pending output.
fn is_reply_at(client: &Client, offset: usize) -> bool {
    // In RESP2, a push looks like a reply.
    if offset >= client.reply.pending_bytes() || client.subscriptions.is_some() {
        return false;
    }
    let mut is_push = false;
    client.reply.for_each_part(offset..offset + 1, |part| match part {
        OutputPart::Shared(bytes) => is_push |= bytes.starts_with(b">"),
        OutputPart::Borrowed(bytes) => is_push |= bytes.starts_with(b">"),
    });
    !is_push
}

/// Returns the open clients of all service ports.
fn service_clients(clients: &Clients) -> impl Iterator<Item = &Client> {
    clients.iter().filter(|client| client.conn.is_service() && client.close.is_none())
}
