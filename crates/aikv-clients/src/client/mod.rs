//! Client state: connections, blocking, transactions, pushes and buffer limits. Socket I/O is in `net`, and
//! command execution is in `server`.
//!
//! State that few clients need, such as a transaction or subscriptions, is an `Option<Box<_>>` field of
//! [`Client`]. No separate flag is needed: for example, a client is in a transaction if that field is `Some`.

mod admission_flags;
pub mod backpressure;
pub mod blocked;
pub mod fieldsets;
pub mod info;
mod input;
pub mod large_read;
pub mod limits;
pub mod multi;
pub mod push;
pub mod registry;
mod sample;
pub mod session;
pub mod wait_meter;
pub mod waiting;

pub use admission_flags::AdmissionFlags;
pub use blocked::BlockedClients;
pub use registry::Clients;

use self::backpressure::Backpressure;
use self::blocked::BlockSeq;
use self::fieldsets::Fieldsets;
use self::large_read::BlockedRead;
use self::limits::{BufferStats, UNLIMITED_OUTPUT_BYTES};
use self::multi::MultiQueue;
use self::session::ResumedWait;
use self::waiting::{Hangup, ReadStamp, Ticket, WaitHistory};
use crate::acl::{Acl, AclRequest, User};
use crate::pubsub::Subscriptions;
use aikv_config::{BufferLimit, BufferLimits, Config};
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::BlockOn;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::task::TaskRun;
use aikv_db::keyspace::listing::ReadableKeys;
use aikv_db::propagation::{Durability, ReplOffset};
use aikv_db::resp::{Args, OwnedArgs, QueryBuffer, Reply};
use aikv_db::stats::commands::PipelineStats;
use aikv_sys::clock::MonoMs;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;

/// The state of one connection, or of an internal client.
pub struct Client {
    /// The value of CLIENT ID.
    pub id: ClientId,
    /// Index in [`Clients`].
    pub index: ClientIndex,
    /// Selected database.
    pub db: usize,
    /// Received bytes that have not been executed yet.
    pub query_buf: QueryBuffer,
    /// The output buffer, which also holds the protocol version.
    pub reply: Reply,
    /// The addresses and transport of the connection.
    pub conn: ConnInfo,
    /// The number of the I/O thread that owns the socket. The main thread is 0.
    pub io_thread: u8,
    /// The names and times for CLIENT LIST.
    pub info: ClientInfo,
    /// The modes and conditions that currently apply to the client.
    pub flags: ClientFlags,
    /// The measurements behind the buffer limits.
    pub buffer_stats: BufferStats,
    /// The kind of peer, such as an application, a replica or the primary.
    pub role: ClientRole,
    /// True if the client has authenticated or does not need to.
    authenticated: bool,
    /// The ACL user. `None` has all permissions.
    user: Option<Arc<User>>,
    /// The admission checks that apply to this client, in addition to the server-wide ones. `AUTH` and `ACL`
    /// follow from `authenticated` and `user`.
    active_checks: AdmissionFlags,
    /// `None` if the client has no subscriptions.
    pub subscriptions: Option<Box<Subscriptions>>,
    /// The open transaction, if any.
    pub multi: Option<Box<MultiState>>,
    /// Field sets prepared with HIMPORT.
    pub fieldsets: Option<Box<Fieldsets>>,
    /// Why the client is blocked. Managed by `BlockedClients`.
    pub blocked: Option<Box<BlockReason>>,
    /// The deadline of a command that was blocked on the previous leader, until the command blocks here.
    resumed_wait: Option<Box<ResumedWait>>,
    /// Set by [`Client::wake`] and cleared when the client is checked back in to the `Clients` registry.
    woken: bool,
    backpressure: Backpressure,
    /// How the connection will be closed. `None` if it stays open.
    pub close: Option<CloseMode>,
    /// CLIENT REPLY.
    pub reply_mode: ReplyMode,
    /// SCRIPT DEBUG.
    pub debug: DebugMode,
    /// The last command received. `None` if it was unknown.
    pub last_command: Option<&'static Command>,
    /// The number of requests that have completed or were queued in MULTI. Rejected ones do not count.
    commands: u64,
    /// The waits of the last request that had any.
    wait_history: Option<WaitHistory>,
    /// Set on the reader port, and elsewhere from the first read that a follower confirms. An admission check
    /// updates the stamp, and cannot borrow the client mutably.
    read_stamp: OnceCell<Box<Cell<ReadStamp>>>,
    hangup: Hangup,
    /// Total bytes received.
    pub bytes_in: u64,
    /// Number of reads in which those bytes arrived.
    reads: u64,
    /// The batches in which the requests have run.
    pub pipelines: PipelineStats,
    /// Total bytes sent.
    pub bytes_out: u64,
    /// Ranges of output that wait for a replication offset to become durable, in output order. [`Clients`]
    /// keeps an index of the clients that have such ranges.
    held: VecDeque<HeldReply>,
    /// The replication offset just past this client's last write (`woff` in Redis).
    pub write_offset: ReplOffset,
    /// Like `write_offset`, but without relaxed units, for which no output waits.
    pub strict_write_offset: ReplOffset,
    /// The last request to which ASKING applies.
    asking_request: Option<RequestId>,
}

// Every connection costs at least this much memory. Test builds add a counter to the query buffer.
#[cfg(not(test))]
const _: () = assert!(size_of::<Client>() <= 768);

/// The names and times that describe a client in CLIENT LIST.
#[derive(Default)]
pub struct ClientInfo {
    /// CLIENT SETNAME.
    pub name: Vec<u8>,
    /// CLIENT SETINFO LIB-NAME.
    pub lib_name: Vec<u8>,
    /// CLIENT SETINFO LIB-VER.
    pub lib_version: Vec<u8>,
    /// When the client connected.
    pub created_at: MonoMs,
    /// When the client last sent a request, received output or was unblocked.
    pub last_active_at: MonoMs,
}

/// The modes that a client can turn on and off.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientFlags {
    /// Whether CLIENT TRACKING is on.
    pub is_tracking: bool,
    /// Whether this client is an import source, which can see expired keys in import mode.
    pub is_import_source: bool,
    /// CLIENT NO-EVICT.
    pub no_evict: bool,
    /// CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// Whether the client has sent READONLY, which allows reads on a replica.
    pub readonly: bool,
    /// Whether the client has sent a script with EVAL. Its library may assume that the server still has it.
    pub has_sent_eval: bool,
}

/// A range of a client's output that must not be sent until a replication offset is durable. The range
/// extends to the next `HeldReply`, or to the end of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldReply {
    /// Offset of the first held byte, measured from the first byte ever written to the client.
    pub output_offset: u64,
    /// The replication offset that must be durable.
    pub repl_offset: ReplOffset,
    /// True if the output acknowledges the client's own write. False if the output only reveals the effect of
    /// a write, as the reply to a read does.
    pub wrote: bool,
}

/// The state of an open MULTI.
#[derive(Default)]
pub struct MultiState {
    /// The commands that EXEC will run.
    pub queue: MultiQueue,
    /// Set if a command was rejected while queuing. EXEC then fails with EXECABORT.
    pub aborted: bool,
    /// Set if ASKING preceded MULTI.
    is_asking: bool,
}

/// Identifies a request of one client from its first admission check until it completes, however often it
/// waits or blocks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
struct RequestId(NonZeroU64);

/// The reason why a client is blocked, like `btype` in Redis.
pub enum BlockReason {
    /// A command such as BLPOP is waiting for keys and will be retried.
    Keys(BlockedOnKeys),
    /// The next request has not started, and is in the queue of waiting requests.
    Waiting(Ticket),
    /// The values that the command deleted are being freed in the background. The reply will be OK.
    LazyFree,
    /// The client's own script has exceeded `busy-reply-threshold` and is suspended.
    Script,
    /// The dataset is being reloaded (DEBUG LOADAOF).
    Loading,
    /// BGREWRITEAOF is waiting for the rewrite to start.
    AofRewrite,
    /// REPLICAOF NO ONE has promoted this server, but the server's AOF is incomplete. The reply waits until a
    /// rewrite has produced a complete AOF.
    Promotion,
    /// A topology change is pending.
    Cluster,
    /// SHUTDOWN is waiting for the process to exit or for the shutdown to be aborted.
    Shutdown,
    /// WAIT or WAITAOF is waiting for acknowledgments.
    /// The request is kept, so that it can run again after a planned leader change.
    Acks(AckWait, OwnedArgs),
    /// The command runs in time slices, and continues in the next event-loop iteration.
    Task(Box<BlockedTask>),
    /// The command has taken effect, and its large reply is being written.
    LargeRead(Box<BlockedRead>),
}

impl BlockReason {
    /// Returns the time of the timeout, if there is one.
    pub(crate) fn deadline(&self) -> Option<MonoMs> {
        match self {
            BlockReason::Keys(blocked) => blocked.deadline,
            BlockReason::Acks(wait, _) => wait.deadline,
            _ => None,
        }
    }

    /// Returns the approximate memory usage, including the entries in the index of blocked keys.
    pub(crate) fn memory_bytes(&self) -> usize {
        const KEY_BYTES: usize = 200;
        let BlockReason::Keys(blocked) = self else { return size_of::<BlockReason>() };
        let key = |key: &Vec<u8>| 2 * key.len() + KEY_BYTES;
        let args_bytes =
            blocked.args.memory_bytes() + blocked.on.args.as_ref().map_or(0, |args| args.memory_bytes());
        size_of::<BlockReason>() + args_bytes + blocked.on.keys.iter().map(key).sum::<usize>()
    }

    /// Returns the client's place in the queue of waiting requests, if it has one.
    pub(crate) fn ticket(&self) -> Option<Ticket> {
        match self {
            BlockReason::Waiting(ticket) => Some(*ticket),
            BlockReason::Task(task) => task.ticket,
            _ => None,
        }
    }

    /// Returns true if the client's command blocks by design, not because of the server's state.
    pub fn counts_as_blocked(&self) -> bool {
        matches!(
            self,
            BlockReason::Keys(_) | BlockReason::LazyFree | BlockReason::Shutdown | BlockReason::Acks(..)
        )
    }
}

/// A command that is blocked on keys, stored so that it can be retried.
pub struct BlockedOnKeys {
    /// The command to run again when a key is ready.
    pub command: &'static Command,
    /// A copy of the request, including the command name.
    pub args: OwnedArgs,
    /// The keys and the value type that wake the client.
    pub on: BlockOn,
    /// Database of the keys.
    pub db: usize,
    /// When the command times out. `None` blocks forever.
    pub deadline: Option<MonoMs>,
    /// When the command is retried even if no key is ready.
    pub retry_at: Option<MonoMs>,
    /// Position in the FIFO order, assigned by `BlockedClients`.
    pub seq: BlockSeq,
}

/// A command that has used up a time slice.
pub struct BlockedTask {
    /// The command that started the task.
    pub command: &'static Command,
    /// A copy of the request, including the command name.
    pub args: OwnedArgs,
    /// The remaining work and its cost so far.
    pub run: TaskRun,
    /// The index that the command named when it started. The name may refer to another index by now.
    pub index: Option<aikv_db::search::IndexId>,
    /// Set while an admission check postpones the next slice.
    pub ticket: Option<Ticket>,
}

/// The condition that WAIT or WAITAOF blocks on.
#[derive(Clone, Copy, Debug)]
pub struct AckWait {
    /// The offset that must be fsynced to the local AOF. `None` if no local fsync is required.
    pub local_offset: Option<ReplOffset>,
    /// The offset of the client's last write, which replicas must acknowledge.
    pub replica_offset: ReplOffset,
    /// Required number of replicas.
    pub replicas: u64,
    /// When the command times out. `None` blocks forever.
    pub deadline: Option<MonoMs>,
    /// The kind of acknowledgment that counts.
    pub kind: AckWaitKind,
}

/// Distinguishes WAIT from WAITAOF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckWaitKind {
    /// Replies with two counts: local fsyncs (0 or 1), and replicas that have fsynced the writes.
    WaitAof,
    /// Replies with the number of replicas that have received the writes.
    Wait,
}

impl AckWaitKind {
    /// Returns the durability that a replica must report in order to be counted.
    pub fn durability(self) -> Durability {
        if self == AckWaitKind::Wait { Durability::Written } else { Durability::Fsynced }
    }
}

/// The addresses and transport of a client connection.
#[derive(Clone, Debug, Default)]
pub struct ConnInfo {
    /// Remote address, as `ip:port` or `path:0`.
    pub addr: String,
    /// Local address.
    pub laddr: String,
    /// File descriptor, for CLIENT LIST. -1 if there is none.
    pub fd: i32,
    /// The client connected through the Unix socket.
    pub is_unix: bool,
    /// The connection is encrypted.
    pub is_tls: bool,
    /// Whether the connection comes from this host.
    pub is_local: bool,
    /// The kind of port to which the client has connected.
    pub port: PortKind,
}

/// The ports on which a server runs commands. Only HA mode has more than the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PortKind {
    /// `port`, `tls-port` or the Unix socket.
    #[default]
    Node,
    /// A cluster node presents itself as a standalone primary. The port can belong to this node, or to a
    /// follower that relays the connection to this node.
    Service,
    /// A cluster node presents itself as a standalone replica, even if it leads.
    Reader,
}

impl ConnInfo {
    /// Returns true for [`PortKind::Service`].
    #[inline]
    pub fn is_service(&self) -> bool {
        self.port == PortKind::Service
    }

    /// Returns true for [`PortKind::Reader`].
    #[inline]
    pub fn is_reader(&self) -> bool {
        self.port == PortKind::Reader
    }
}

/// The kind of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ClientRole {
    /// An ordinary client.
    #[default]
    Normal,
    /// Receives all commands (MONITOR).
    Monitor,
    /// A replica of this server, which receives the replication stream and sends acknowledgments.
    Replica,
    /// This server's primary, which sends the replication stream.
    Primary,
    /// Has no connection. Runs commands for the server itself, for example from the AOF.
    Internal,
    /// Has no connection. Runs the commands called by scripts.
    Script,
}

impl ClientRole {
    fn is_replication_link(self) -> bool {
        matches!(self, ClientRole::Replica | ClientRole::Primary)
    }

    /// Returns true if the commands have run before, as those from the AOF or a primary. Their replies are
    /// only checked for errors.
    #[inline]
    pub fn is_replaying(self) -> bool {
        matches!(self, ClientRole::Internal | ClientRole::Primary)
    }
}

/// When a client's connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseMode {
    /// As soon as possible, discarding pending output.
    Now,
    /// After the pending output has been sent.
    AfterReply,
}

/// Whether replies are sent (CLIENT REPLY).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ReplyMode {
    /// Every command gets its reply.
    #[default]
    On,
    /// Replies are discarded.
    Off,
    /// CLIENT REPLY SKIP is running. Becomes `Skip` for the next command.
    SkipNext,
    /// The current command's reply is dropped.
    Skip,
    /// Replies are dropped because the client is a replica, which would mistake a reply for part of the
    /// replication stream.
    Replica,
}

impl ReplyMode {
    /// Returns the mode for the next command.
    pub fn after_command(self) -> ReplyMode {
        match self {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            other => other,
        }
    }
}

/// The Lua debugger mode set by SCRIPT DEBUG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum DebugMode {
    /// Scripts run without the debugger.
    #[default]
    Off,
    /// EVAL is debugged in a forked process.
    Forked,
    /// EVAL is debugged in the server process, which blocks all clients.
    Sync,
}

impl Client {
    /// Creates a client with empty buffers and database 0 selected.
    pub fn new(id: ClientId, index: ClientIndex, conn: ConnInfo, now: MonoMs) -> Self {
        Client {
            id,
            index,
            db: 0,
            query_buf: QueryBuffer::new(),
            reply: Reply::default(),
            read_stamp: if conn.is_reader() { OnceCell::from(Box::default()) } else { OnceCell::new() },
            active_checks: if conn.is_reader() {
                AdmissionFlags::READ_INDEX
            } else {
                AdmissionFlags::empty()
            },
            conn,
            io_thread: 0,
            info: ClientInfo { created_at: now, last_active_at: now, ..ClientInfo::default() },
            flags: ClientFlags::default(),
            buffer_stats: BufferStats::new(now),
            authenticated: false,
            user: None,
            subscriptions: None,
            role: ClientRole::Normal,
            multi: None,
            fieldsets: None,
            blocked: None,
            resumed_wait: None,
            woken: false,
            backpressure: Backpressure::Off,
            close: None,
            reply_mode: ReplyMode::On,
            debug: DebugMode::Off,
            last_command: None,
            commands: 0,
            wait_history: None,
            hangup: Hangup::None,
            bytes_in: 0,
            reads: 0,
            pipelines: PipelineStats::default(),
            bytes_out: 0,
            held: VecDeque::new(),
            write_offset: ReplOffset::default(),
            strict_write_offset: ReplOffset::default(),
            asking_request: None,
        }
    }

    /// Returns true if the client has authenticated or does not need to.
    #[inline]
    pub fn is_authenticated(&self) -> bool {
        self.authenticated
    }

    /// Returns true if the client must log in before it may run commands.
    #[inline]
    pub fn needs_auth(&self, acl: &Acl) -> bool {
        !self.is_authenticated() && acl.must_authenticate()
    }

    /// Returns the ACL user. `None` has all permissions.
    #[inline]
    pub fn user(&self) -> Option<&Arc<User>> {
        self.user.as_ref()
    }

    /// Returns the admission checks that apply to this client, in addition to the server-wide ones.
    #[inline]
    pub fn active_checks(&self) -> AdmissionFlags {
        self.active_checks
    }

    /// Returns true if part of the output waits for a replication offset to become durable.
    #[inline]
    pub fn has_held_output(&self) -> bool {
        !self.held.is_empty()
    }

    /// Makes [`Clients::check_in`] schedule the client's buffered requests.
    pub fn wake(&mut self) {
        self.woken = true;
    }

    /// Counts a read from the socket that has returned data.
    #[inline]
    pub fn record_read(&mut self, bytes: usize) {
        self.bytes_in += bytes as u64;
        self.reads += 1;
    }

    /// Returns `tot-cmds` of CLIENT LIST, which excludes a command that is running or blocked.
    pub fn completed_commands(&self) -> u64 {
        self.commands
    }

    fn current_request(&self) -> RequestId {
        RequestId(NonZeroU64::MIN.saturating_add(self.commands))
    }

    /// Ends the current request, after its command has completed or was queued.
    #[inline]
    pub fn complete_request(&mut self) {
        self.commands += 1;
    }

    /// Ends the current request without counting it. The next one gets the same ID.
    pub fn reject_request(&mut self) {
        (self.asking_request, self.wait_history, self.resumed_wait) = (None, None, None);
        if let Some(stamp) = self.read_stamp.get_mut() {
            stamp.get_mut().request = None;
        }
    }

    /// Makes ASKING apply to the next request.
    pub fn set_asking(&mut self) {
        self.asking_request = Some(RequestId(self.current_request().0.saturating_add(1)));
    }

    /// Returns true if ASKING applies to the current request.
    pub fn is_asking(&self) -> bool {
        self.asking_request >= Some(self.current_request())
            || self.multi.as_ref().is_some_and(|multi| multi.is_asking)
    }

    /// Opens a transaction. A preceding ASKING applies until the transaction ends.
    pub fn begin_multi(&mut self, queue: MultiQueue) {
        let is_asking = self.is_asking();
        self.multi = Some(Box::new(MultiState { queue, aborted: false, is_asking }));
    }

    /// Closes and returns the open transaction, if any.
    pub fn end_multi(&mut self) -> Option<Box<MultiState>> {
        // ASKING still applies to the scripts that EXEC runs.
        self.asking_request = self.is_asking().then(|| self.current_request());
        self.multi.take()
    }

    /// Marks the client for immediate closing, even if it is already marked with `CloseMode::AfterReply`.
    pub fn close_now(&mut self) {
        self.close = Some(CloseMode::Now);
    }

    /// Marks the client for closing once its output has been sent. If the client is already marked for
    /// immediate closing, that mark stays, because part of the output may have been dropped.
    pub fn close_after_reply(&mut self) {
        self.close.get_or_insert(CloseMode::AfterReply);
    }

    /// Enables or disables an admission check for this client.
    pub fn set_check(&mut self, check: AdmissionFlags, on: bool) {
        self.active_checks.set(check, on);
    }

    /// Returns true if the client's user may read every key.
    pub fn can_read_all_keys(&self) -> bool {
        self.user.as_ref().is_none_or(|user| user.can_read_all_keys())
    }

    /// Returns true if this client may see the arguments of another client's command. `flags` are that
    /// command's flags. This client needs read access to all keys, because any argument can hold a key name
    /// or a value. For a pub/sub command, this client also needs access to all channels.
    pub fn may_see_args(&self, flags: Flags) -> bool {
        let has_all_channels = || self.user.as_ref().is_none_or(|user| user.has_all_channels());
        self.can_read_all_keys() && (!flags.any(Flags::PUBSUB) || has_all_channels())
    }

    /// Sets the ACL user. The ACL check is enabled only if the user has restrictions.
    fn set_user(&mut self, user: Arc<User>) {
        self.set_check(AdmissionFlags::ACL, !user.is_unrestricted());
        self.user = Some(user);
    }

    /// Sets the authentication state and updates the matching admission check.
    pub fn set_authenticated(&mut self, authenticated: bool) {
        self.authenticated = authenticated;
        self.set_check(AdmissionFlags::AUTH, !authenticated);
    }

    /// Prepares this internal client to run the commands of a script. Those commands depend on some of the
    /// state of `caller`, the client that started the script, so that state is copied.
    #[inline]
    pub fn inherit_from(&mut self, caller: &Client) {
        self.db = caller.db;
        self.flags.is_tracking = caller.flags.is_tracking;
        self.flags.readonly = caller.flags.readonly;
        self.fieldsets = None;
        // This client completes no requests, so the ID covers all commands of the script.
        self.asking_request = caller.is_asking().then(|| self.current_request());
        // WAIT inside the script refers to the caller's writes.
        self.write_offset = caller.write_offset;
        // The server log must name the calling client.
        self.conn.addr.clone_from(&caller.conn.addr);
        self.info.name.clone_from(&caller.info.name);
        self.conn.port = caller.conn.port;
        let is_restricted = caller.active_checks.contains(AdmissionFlags::ACL);
        if is_restricted || self.active_checks.contains(AdmissionFlags::ACL) {
            self.set_check(AdmissionFlags::ACL, is_restricted);
            // ACL LOG entries must identify the calling client.
            self.conn = caller.conn.clone();
            self.id = caller.id;
            self.last_command = caller.last_command;
        }
        if self.user.as_ref().map(Arc::as_ptr) != caller.user.as_ref().map(Arc::as_ptr) {
            self.user = caller.user.clone();
        }
    }

    /// Returns the client's memory usage, including its buffers.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Client>()
            + self.query_buf.memory_bytes()
            + self.reply.memory_bytes()
            + self.info.name.capacity()
            + self.info.lib_name.capacity()
            + self.info.lib_version.capacity()
            + self.conn.addr.capacity()
            + self.conn.laddr.capacity()
            + self.multi.as_ref().map_or(0, |m| m.queue.memory_bytes())
            + self.fieldsets.as_ref().map_or(0, |sets| sets.memory_bytes())
            + self.subscriptions.as_ref().map_or(0, |s| s.memory_bytes())
            + self.blocked.as_ref().map_or(0, |blocked| blocked.memory_bytes())
    }

    /// Returns the `client-output-buffer-limit` for the client's class.
    pub(crate) fn output_limit(&self, limits: &BufferLimits) -> BufferLimit {
        match self.subscriptions {
            // A replica's unsent data is in the replication buffer, not in its output buffer. The replication
            // code therefore enforces the replica's output limit.
            _ if matches!(self.role, ClientRole::Replica | ClientRole::Primary) => BufferLimit::NONE,
            Some(_) => limits.pubsub,
            None => limits.normal,
        }
    }

    /// Returns the hard limit of the output buffer in bytes, or `usize::MAX` if there is none.
    #[inline]
    pub fn output_max(&self, limits: &BufferLimits) -> usize {
        match self.output_limit(limits).hard {
            // No limit is configured, or the client is internal.
            0 => usize::MAX,
            _ if self.index == ClientIndex::INTERNAL => usize::MAX,
            hard => usize::try_from(hard).unwrap_or(usize::MAX).max(UNLIMITED_OUTPUT_BYTES + 1),
        }
    }

    /// Returns the offset at which the pending output ends, measured from the first byte ever written to the
    /// client.
    #[inline]
    pub fn output_end(&self) -> u64 {
        self.bytes_out + self.reply.pending_bytes() as u64
    }

    /// Releases the output that waits for a replication offset of at most `durable`. Returns how many pending
    /// bytes may be sent, or `usize::MAX` if nothing is held.
    #[inline]
    pub fn sendable_bytes(&mut self, durable: ReplOffset) -> usize {
        while self.held.front().is_some_and(|held| held.repl_offset <= durable) {
            self.held.pop_front();
        }
        match self.held.front() {
            None => usize::MAX,
            // The subtraction can saturate: with TLS, part of a reply may have been sent before the reply was
            // held.
            Some(held) => held.output_offset.saturating_sub(self.bytes_out) as usize,
        }
    }

    /// Holds the output that starts at `held.output_offset`. The new range absorbs an existing range if two
    /// conditions are met: the existing range starts at or after `held.output_offset`, and it waits for a
    /// replication offset of at most `held.repl_offset`.
    fn hold(&mut self, mut held: HeldReply) {
        while let Some(last) = self.held.back()
            && last.output_offset >= held.output_offset
            && last.repl_offset <= held.repl_offset
        {
            held.wrote |= last.wrote;
            self.held.pop_back();
        }
        match self.held.back_mut() {
            Some(last) if last.repl_offset >= held.repl_offset => last.wrote |= held.wrote,
            _ => self.held.push_back(held),
        }
    }

    /// Describes a command of this client for a permission check. A command that is being queued will run in
    /// the database that its transaction has selected by then. EXEC checks again with the actual database.
    pub fn acl_request<'a>(
        &self,
        command: &Command,
        args: Args<'a>,
        db_count: usize,
        config: &Config,
    ) -> AclRequest<'a> {
        let multi = self.multi.as_ref().filter(|_| !command.has_flag(Flags::IMMEDIATE_IN_MULTI));
        let selected = multi.and_then(|multi| multi.queue.selected_db()).filter(|db| *db < db_count);
        AclRequest::new(command, args, selected.unwrap_or(self.db), db_count).under(config)
    }

    /// Returns a filter for the keys that the client's user may read in the selected database, or `None` if
    /// the user may read all of them.
    pub fn readable_keys(&self) -> Option<ReadableKeys> {
        self.user()?.readable_keys(self.db)
    }

    /// Returns true if the client's user may run the command (`redis.acl_check_cmd`). A denial is not logged.
    pub fn is_allowed_by_acl(&self, request: &AclRequest<'_>) -> bool {
        self.user().is_none_or(|user| user.check(request).is_ok())
    }

    /// Returns true if the client's user may read all keys with this command, including keys that the
    /// arguments do not name.
    pub fn can_read_any_key(&self, request: &AclRequest<'_>) -> bool {
        self.user().is_none_or(|user| user.can_read_all_keys_in(request))
    }
}
