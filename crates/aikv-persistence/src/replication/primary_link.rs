//! The state of a replica's link to its primary.
//!
//! ```text
//! Down -> Connecting -> Handshake -> Up                          (partial resync)
//!                                 -> Receiving -> Loading -> Up  (full resync)
//! ```
//!
//! Any failure returns to `Down`. The dataset is unchanged until the replica starts to load a new RDB.

use super::handshake::HandshakeStep;
use super::rdb_receiver::RdbReceiver;
use super::stream_buffer::StreamBuffer;
use aikv_config::PrimaryAddress;
use aikv_db::client_id::ClientId;
use aikv_db::propagation::{ReplId, ReplOffset};
use aikv_sys::alloc::ledger::Buffer;
use aikv_sys::clock::MonoMs;

/// The state of a replica's link to its primary (`repl_state` in Redis).
pub enum LinkState {
    /// Disconnected. Holds the time of the next attempt.
    Down(MonoMs),
    /// The connection to the primary is being established.
    Connecting,
    /// Waiting for the reply to a handshake command.
    Handshake(HandshakeStep),
    /// Receiving the RDB of a full resync. A diskless load also runs in this state.
    Receiving(Box<RdbReceiver>),
    /// Loading the received RDB file.
    Loading,
    /// Applying the replication stream.
    Up,
}

/// The past of a link, for INFO. A link to another primary starts a new history.
#[derive(Clone, Copy, Default)]
pub struct LinkHistory {
    /// Attempts to connect in the current or the last outage.
    pub current_attempts: u64,
    /// All attempts to connect.
    pub total_attempts: u64,
    /// Unix time at which the link last came up, or 0.
    pub up_since_s: i64,
    /// Duration of the outages that have ended, including the time until the link first came up.
    down_s: i64,
}

/// A replica's connection to its primary, including the state that survives a reconnect.
pub struct PrimaryLink {
    pub(super) state: LinkState,
    /// ID of the client that represents the connection.
    pub client: Option<ClientId>,
    /// The source, if this is the link of a standby cluster. A replica connects to `replicaof` instead.
    pub standby_source: Option<PrimaryAddress>,
    /// True if the source of a standby is an HA cluster, whose stream has the times of its writes.
    pub has_time_marks: bool,
    /// The strings with which a standby's source, or Redis, has answered [`super::source_options::REQUEST`].
    pub source_options: Vec<String>,
    /// The error with which the primary has refused the last `PSYNC`, unless that error is temporary.
    pub psync_refusal: Option<String>,
    /// Time of the last input from the primary.
    pub last_io_at: MonoMs,
    /// Unix time since which the link has been down; `None` while it is up.
    down_since_s: Option<i64>,
    history: LinkHistory,
    /// The replication ID and offset from which to request a partial resync. `None` forces a full resync.
    pub(super) resume_from: Option<(ReplId, ReplOffset)>,
    /// The replication ID and offset from `+FULLRESYNC`, kept until the RDB is loaded.
    pub(super) full_resync_point: Option<(ReplId, ReplOffset)>,
    /// The received bytes of an incomplete transaction. These bytes are appended to this server's own
    /// replication stream once the transaction's `EXEC` arrives.
    pub partial_unit: Buffer,
    /// Receives the primary's stream from the start of `Loading` until the replica has caught up with it.
    pub buffer: Option<Box<StreamBuffer>>,
    /// The largest size of that buffer in the last full resync.
    pub peak_buffered_bytes: usize,
    /// True while a local disk error keeps the replica from applying the replication stream, or while a
    /// former primary saves its data before a full resync.
    pub stalled_on_disk: bool,
    /// True if the primary sent `REPLCONF GETACK` and the acknowledgment is still to be sent.
    pub ack_requested: bool,
    /// Time of the last periodic `REPLCONF ACK` or keepalive.
    pub last_ack_at: MonoMs,
    /// The fsynced offset in the last `REPLCONF ACK`. `None` if the AOF was not on.
    pub acked_fsync: Option<ReplOffset>,
    /// Number of consecutive failures to receive, load or apply the primary's data.
    failures: u32,
    /// Delay between the end of this connection and the next attempt.
    backoff_ms: u64,
}

/// Base interval between attempts to connect to the primary.
pub const RECONNECT_INTERVAL_MS: u64 = 1000;

impl PrimaryLink {
    /// Creates a link in the `Down` state, due to connect immediately.
    pub fn new(resume_from: Option<(ReplId, ReplOffset)>, now: MonoMs, now_s: i64) -> PrimaryLink {
        PrimaryLink {
            state: LinkState::Down(now),
            client: None,
            standby_source: None,
            has_time_marks: false,
            source_options: Vec::new(),
            psync_refusal: None,
            last_io_at: now,
            down_since_s: Some(now_s),
            history: LinkHistory::default(),
            resume_from,
            full_resync_point: None,
            partial_unit: Buffer::default(),
            buffer: None,
            peak_buffered_bytes: 0,
            stalled_on_disk: false,
            ack_requested: false,
            last_ack_at: MonoMs::default(),
            acked_fsync: None,
            failures: 0,
            backoff_ms: 0,
        }
    }

    /// Returns how far the connection and the resync have progressed.
    #[inline]
    pub fn state(&self) -> &LinkState {
        &self.state
    }

    /// Returns the Unix time since which the link has been down, or `None` while it is up.
    pub fn down_since_s(&self) -> Option<i64> {
        self.down_since_s
    }

    /// Returns the counters for INFO.
    pub fn history(&self) -> LinkHistory {
        self.history
    }

    /// Returns for how long the link has been down in total, at the Unix time `now_s`.
    pub fn total_down_s(&self, now_s: i64) -> i64 {
        self.history.down_s + self.down_since_s.map_or(0, |since_s| (now_s - since_s).max(0))
    }

    /// Returns the point from which to request a partial resync, or `None` if a full resync is required.
    pub fn resume_from(&self) -> Option<&(ReplId, ReplOffset)> {
        self.resume_from.as_ref()
    }

    /// Returns the replication ID from `+FULLRESYNC`, until the RDB is loaded.
    pub fn full_resync_id(&self) -> Option<&ReplId> {
        self.full_resync_point.as_ref().map(|(id, _)| id)
    }

    /// Returns the RDB receiver in the `Receiving` state.
    pub fn receiver_mut(&mut self) -> Option<&mut RdbReceiver> {
        match &mut self.state {
            LinkState::Receiving(receiver) => Some(receiver),
            _ => None,
        }
    }

    /// Enters `Connecting`, with `client` representing the new connection.
    pub fn start_connecting(&mut self, client: ClientId, now: MonoMs) {
        self.client = Some(client);
        self.state = LinkState::Connecting;
        self.history.current_attempts += 1;
        self.history.total_attempts += 1;
        self.last_io_at = now;
    }

    /// Enters `Loading`. Returns the RDB receiver if the link was in the `Receiving` state.
    pub fn start_loading(&mut self) -> Option<Box<RdbReceiver>> {
        (self.buffer, self.peak_buffered_bytes) = (Some(Box::default()), 0);
        match std::mem::replace(&mut self.state, LinkState::Loading) {
            LinkState::Receiving(receiver) => Some(receiver),
            _ => None,
        }
    }

    /// Enters `Up`. A full resync uses [`PrimaryLink::finish_full_resync`] instead.
    pub fn mark_up(&mut self, now_s: i64) {
        self.history.down_s = self.total_down_s(now_s);
        self.history.up_since_s = now_s;
        self.state = LinkState::Up;
        self.down_since_s = None;
    }

    /// Enters `Up` after the RDB is loaded. Returns the replication ID and offset from `+FULLRESYNC`.
    ///
    /// # Panics
    /// Panics if no full resync is in progress.
    pub fn finish_full_resync(&mut self, now_s: i64) -> (ReplId, ReplOffset) {
        let point = self.full_resync_point.take().expect("a full resync starts with +FULLRESYNC");
        self.mark_up(now_s);
        self.failures = 0;
        point
    }

    /// Enters `Down` and returns the previous state. The next attempt is due after the delay set by
    /// [`PrimaryLink::back_off`], or immediately if no delay was set.
    pub fn mark_down(&mut self, now: MonoMs) -> LinkState {
        self.buffer = None;
        let retry_at = now.plus_ms(std::mem::take(&mut self.backoff_ms));
        std::mem::replace(&mut self.state, LinkState::Down(retry_at))
    }

    /// Enters `Down`, with the next attempt due at `at` regardless of any backoff.
    pub fn reconnect_at(&mut self, at: MonoMs) {
        self.state = LinkState::Down(at);
    }

    /// Records the time at which a working link went down, and the point from which to resume.
    pub fn record_outage(&mut self, resume_from: Option<(ReplId, ReplOffset)>, now_s: i64) {
        self.resume_from = resume_from;
        self.down_since_s = Some(now_s);
        self.history.current_attempts = 0;
    }

    /// Moves the resume point of a standby, which is also the offset that it acknowledges.
    pub fn set_resume_from(&mut self, point: (ReplId, ReplOffset)) {
        self.resume_from = Some(point);
    }

    /// Returns true for the link of a standby cluster.
    pub fn is_standby(&self) -> bool {
        self.standby_source.is_some()
    }

    /// Discards the resume point, so that the next handshake asks for a full resync.
    pub fn require_full_resync(&mut self) {
        self.resume_from = None;
    }

    /// Delays the next connection attempt. Used after a failure that would probably recur on an immediate
    /// retry, for example because the primary would resend the same data. The delay doubles with each
    /// failure, up to 32 seconds.
    pub fn back_off(&mut self) {
        self.backoff_ms = RECONNECT_INTERVAL_MS << self.failures.min(5);
        self.failures += 1;
    }

    /// Returns true if the replica is applying the replication stream.
    #[inline]
    pub fn is_up(&self) -> bool {
        matches!(self.state, LinkState::Up)
    }

    /// Returns true while the replica applies the writes that it has buffered during the load.
    pub fn is_catching_up(&self) -> bool {
        self.is_up() && self.buffer.is_some()
    }

    /// Returns the size of the writes in [`PrimaryLink::buffer`].
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.as_ref().map_or(0, |buffer| buffer.pending_bytes())
    }

    /// Returns true during a full resync.
    pub fn is_syncing(&self) -> bool {
        matches!(self.state, LinkState::Receiving(_) | LinkState::Loading)
    }

    /// Returns the state as reported by `ROLE`.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            LinkState::Down(_) => "connect",
            LinkState::Connecting => "connecting",
            LinkState::Handshake(_) => "handshake",
            LinkState::Receiving(_) | LinkState::Loading => "sync",
            LinkState::Up => "connected",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_adds_up_attempts_and_outages() {
        let mut link = PrimaryLink::new(None, MonoMs::default(), 100);
        link.start_connecting(ClientId::new(1), MonoMs::default());
        link.mark_up(102);
        assert_eq!(link.total_down_s(150), 2);
        link.record_outage(None, 200);
        link.start_connecting(ClientId::new(2), MonoMs::default());
        assert_eq!(link.total_down_s(205), 7);
        assert_eq!((link.history().current_attempts, link.history().total_attempts), (1, 2));
    }
}
