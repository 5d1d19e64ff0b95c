//! Formats the lines of CLIENT LIST and CLIENT INFO. Monitoring tools parse them, so field names, order and
//! meaning follow Redis 8.8, without `omem-shared` and `omem-unshared`.
//! Also names a client in the server log.

use super::blocked::WatchedKeys;
use super::{BlockReason, Client, ClientRole, CloseMode};
use crate::pubsub::SubscriptionKind;
use crate::tracking::{Tracker, TrackingMode};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, clip};
use aikv_sys::clock::MonoMs;
use aikv_sys::crash::is_user_data_hidden;
use aikv_sys::util::num::push_u64;

/// CLIENT LIST splits pending output into the two parts that Redis has. The first bytes, up to this size,
/// count as the fixed buffer (`obl`). The remaining bytes count as reply blocks (`oll`, `omem`). AiKv
/// actually has a single growing buffer, but reports the split because tools use `omem` to find slow readers.
const FIXED_BUFFER_BYTES: usize = 16 * 1024;

const LOGGED_NAME_MAX_BYTES: usize = 128;

/// Formats the name of a client or of an existing user for the server log. Never log an unknown user's name,
/// which could be a mistyped password.
pub fn quoted_name(name: &[u8]) -> String {
    format!("'{}'", clip(name, LOGGED_NAME_MAX_BYTES).escape_ascii())
}

impl Client {
    /// Identifies the client in the server log, as in `user 'app' from 10.0.0.7:4711 named 'worker'`.
    #[cold]
    pub fn log_label(&self) -> String {
        let mut label = match self.user() {
            Some(user) => format!("user {} from {}", quoted_name(&user.name), self.conn.addr),
            None if self.conn.addr.is_empty() => "an internal client".to_owned(),
            None => format!("no user from {}", self.conn.addr),
        };
        if !self.info.name.is_empty() && !is_user_data_hidden() {
            label += &format!(" named {}", quoted_name(&self.info.name));
        }
        label
    }
}

/// The client types of CLIENT LIST TYPE and CLIENT KILL TYPE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientType {
    /// Ordinary clients and monitors.
    Normal,
    /// A replica of this server.
    Replica,
    /// The link to this server's primary.
    Primary,
    /// An ordinary client with subscriptions.
    Pubsub,
}

impl ClientType {
    /// Parses a type name, ignoring case.
    ///
    /// # Errors
    /// Returns Redis' error for an unknown client type.
    pub fn parse(name: &[u8]) -> Result<ClientType, CmdError> {
        const NAMES: [(&str, ClientType); 6] = [
            ("normal", ClientType::Normal),
            ("slave", ClientType::Replica),
            ("replica", ClientType::Replica),
            ("pubsub", ClientType::Pubsub),
            ("master", ClientType::Primary),
            ("primary", ClientType::Primary),
        ];
        let found = NAMES.iter().find(|(type_name, _)| is_keyword(name, type_name));
        found
            .map(|(_, client_type)| *client_type)
            .ok_or_else(|| CmdError::text([&b"ERR Unknown client type '"[..], name, b"'"].concat()))
    }

    /// Classifies a client. Monitors and internal clients count as normal.
    pub fn of(client: &Client) -> ClientType {
        match client.role {
            ClientRole::Replica => ClientType::Replica,
            ClientRole::Primary => ClientType::Primary,
            ClientRole::Normal if client.subscriptions.is_some() => ClientType::Pubsub,
            ClientRole::Normal | ClientRole::Monitor | ClientRole::Internal | ClientRole::Script => {
                ClientType::Normal
            }
        }
    }
}

/// The inputs for a CLIENT LIST line that are not stored in the client.
#[derive(Clone, Copy)]
pub struct ClientInfoCtx<'a> {
    /// Set only for the client that sent CLIENT LIST or CLIENT INFO. That client's query buffer is moved out
    /// of the `Client` while the command runs.
    pub running: Option<RunningCommand>,
    /// The time from which `age` and `idle` are computed.
    pub now: MonoMs,
    /// `None` if the client has not enabled tracking.
    pub tracker: Option<&'a Tracker>,
    /// `None` if the client watches no key.
    pub watching: Option<&'a WatchedKeys>,
    /// Whether the client's output will be written in this iteration.
    pub write_pending: bool,
}

/// Information about the command that a client is executing.
#[derive(Clone, Copy, Debug)]
pub struct RunningCommand {
    /// Total size of the arguments.
    pub argv_bytes: usize,
}

/// Appends a client's line, including the newline.
pub fn push_line(out: &mut Vec<u8>, client: &Client, ctx: ClientInfoCtx<'_>) {
    let ClientInfoCtx { running, now, tracker, watching, write_pending } = ctx;
    let stats = &client.buffer_stats;
    let (qbuf, qbuf_capacity) = match running {
        Some(_) => (stats.saved_query_len, stats.saved_query_capacity),
        None => (client.query_buf.pending_bytes(), client.query_buf.buffer_capacity()),
    };
    let argv_bytes = match (running, client.blocked.as_deref()) {
        (Some(running), _) => running.argv_bytes,
        (None, Some(BlockReason::Keys(blocked))) => blocked.args.as_args().bytes(),
        (None, _) => 0,
    };
    let multi = client.multi.as_deref();
    let multi_bytes = multi.map_or(0, |m| m.queue.args_bytes());
    let output = OutputStats::of(client, write_pending);
    let tracker_bytes = tracker.map_or(0, Tracker::memory_bytes);
    let watched_bytes = watching.map_or(0, WatchedKeys::memory_bytes);
    let total = client.memory_bytes() + tracker_bytes + watched_bytes + running.map_or(0, |_| qbuf_capacity);
    let seconds_since = |time| now.ms_since(time) / 1000;
    let mut line = LineWriter { out };
    line.number("id", client.id.get());
    line.text(" addr", client.conn.addr.as_bytes());
    line.text(" laddr", client.conn.laddr.as_bytes());
    line.signed(" fd", i64::from(client.conn.fd));
    line.text(" name", &client.info.name);
    line.number(" age", seconds_since(client.info.created_at));
    line.number(" idle", seconds_since(client.info.last_active_at));
    line.text(" flags", flags(client, tracker, watching).as_bytes());
    line.number(" db", client.db as u64);
    for (name, kind) in [
        (" sub", SubscriptionKind::Channel),
        (" psub", SubscriptionKind::Pattern),
        (" ssub", SubscriptionKind::Shard),
    ] {
        line.number(name, client.subscriptions.as_ref().map_or(0, |s| s.len(kind)) as u64);
    }
    line.signed(" multi", multi.map_or(-1, |m| m.queue.len() as i64));
    line.number(" watch", watching.map_or(0, WatchedKeys::len) as u64);
    line.number(" qbuf", qbuf as u64);
    line.number(" qbuf-free", qbuf_capacity.saturating_sub(qbuf) as u64);
    line.number(" argv-mem", argv_bytes as u64);
    line.number(" multi-mem", multi_bytes as u64);
    line.number(" rbs", client.reply.buffer_capacity() as u64);
    line.number(" rbp", stats.reply_peak as u64);
    line.number(" obl", output.fixed_bytes as u64);
    line.number(" oll", output.blocks as u64);
    line.number(" omem", output.block_bytes as u64);
    line.number(" tot-mem", total as u64);
    line.text(" events", if output.awaits_writable { b"rw" } else { b"r" });
    line.text(" cmd", client.last_command.map_or("NULL", |c| c.spec.name).as_bytes());
    line.text(" user", client.user.as_ref().map_or(b"(superuser)", |user| &user.name));
    line.signed(" redir", tracker.map_or(-1, Tracker::reported_redirect));
    line.number(" resp", client.reply.proto.number());
    line.text(" lib-name", &client.info.lib_name);
    line.text(" lib-ver", &client.info.lib_version);
    line.number(" io-thread", u64::from(client.io_thread));
    line.number(" tot-net-in", client.bytes_in);
    line.number(" tot-net-out", client.bytes_out);
    line.number(" tot-cmds", client.commands);
    line.number(" read-events", client.reads);
    line.number(" avg-pipeline-len-sum", client.pipelines.requests);
    line.number(" avg-pipeline-len-cnt", client.pipelines.batches);
    line.out.push(b'\n');
}

/// A client's pending output, expressed in Redis' terms.
struct OutputStats {
    fixed_bytes: usize,
    blocks: usize,
    block_bytes: usize,
    /// Whether the output is waiting for the socket to become writable.
    awaits_writable: bool,
}

impl OutputStats {
    fn of(client: &Client, write_pending: bool) -> OutputStats {
        let shared_bytes = client.reply.shared_bytes();
        let owned_bytes = client.reply.pending_bytes() - shared_bytes;
        let fixed_bytes = owned_bytes.min(FIXED_BUFFER_BYTES);
        let overflow_bytes = owned_bytes - fixed_bytes;
        OutputStats {
            fixed_bytes,
            blocks: client.reply.shared_count() + overflow_bytes.div_ceil(FIXED_BUFFER_BYTES),
            block_bytes: shared_bytes + overflow_bytes,
            awaits_writable: !client.reply.is_empty() && !write_pending,
        }
    }
}

/// All characters of the `flags` field, except `N`, which means that no flag is set.
pub const FLAG_CHARS: &str = "OSMPxbtRBdcAUreTw";

/// Returns the `flags` field of CLIENT LIST.
pub fn flags(client: &Client, tracker: Option<&Tracker>, watching: Option<&WatchedKeys>) -> String {
    let all_flags = [
        ('O', client.role == ClientRole::Monitor),
        ('S', client.role == ClientRole::Replica),
        ('M', client.role == ClientRole::Primary),
        ('P', client.subscriptions.is_some()),
        ('x', client.multi.is_some()),
        ('b', client.blocked.is_some()),
        ('t', tracker.is_some()),
        ('R', tracker.is_some_and(|t| t.redirect_broken)),
        ('B', tracker.is_some_and(|t| t.mode == TrackingMode::Broadcast)),
        ('d', watching.is_some_and(|watching| watching.changed)),
        ('c', client.close == Some(CloseMode::AfterReply)),
        ('A', client.close == Some(CloseMode::Now)),
        ('U', client.conn.is_unix),
        ('r', client.flags.readonly),
        ('e', client.flags.no_evict),
        ('T', client.flags.no_touch),
        ('w', client.is_paused()),
    ];
    debug_assert!(all_flags.iter().map(|(flag, _)| *flag).eq(FLAG_CHARS.chars()));
    let set: String = all_flags.iter().filter(|(_, on)| *on).map(|(flag, _)| *flag).collect();
    if set.is_empty() { "N".to_owned() } else { set }
}

/// Writes `name=value` fields.
struct LineWriter<'a> {
    out: &'a mut Vec<u8>,
}

impl LineWriter<'_> {
    fn text(&mut self, name: &str, value: &[u8]) {
        self.out.extend_from_slice(name.as_bytes());
        self.out.push(b'=');
        self.out.extend_from_slice(value);
    }

    fn number(&mut self, name: &str, value: u64) {
        self.text(name, b"");
        push_u64(self.out, value);
    }

    fn signed(&mut self, name: &str, value: i64) {
        self.text(name, value.to_string().as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ConnInfo;
    use aikv_db::client_id::ClientId;
    use aikv_db::handle::HandleIssuer;

    #[test]
    fn client_list_line_matches_redis_field_order() {
        let conn =
            ConnInfo { addr: "1.2.3.4:5".into(), laddr: "6.7.8.9:10".into(), fd: 8, ..ConnInfo::default() };
        let mut client =
            Client::new(ClientId::new(3), HandleIssuer::default().issue(), conn, MonoMs::from_ms(1_000));
        client.info.name = b"worker".to_vec();
        client.reply.raw(&[b'x'; FIXED_BUFFER_BYTES + 10]);
        let mut line = Vec::new();
        push_line(
            &mut line,
            &client,
            ClientInfoCtx {
                running: None,
                now: MonoMs::from_ms(4_500),
                tracker: None,
                watching: None,
                write_pending: false,
            },
        );
        let line = String::from_utf8(line).unwrap();
        let start = "id=3 addr=1.2.3.4:5 laddr=6.7.8.9:10 fd=8 name=worker age=3 idle=3 flags=N db=0 sub=0 \
                     psub=0 ssub=0 multi=-1 watch=0 qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 \
                     rbs=16394 rbp=0 obl=16384 oll=1 omem=10 tot-mem=";
        assert!(line.starts_with(start), "{line}");
        assert!(
            line.ends_with(
                " events=rw cmd=NULL user=(superuser) redir=-1 resp=2 lib-name= lib-ver= io-thread=0 \
                 tot-net-in=0 tot-net-out=0 tot-cmds=0 read-events=0 avg-pipeline-len-sum=0 \
                 avg-pipeline-len-cnt=0\n"
            ),
            "{line}"
        );
    }
}
