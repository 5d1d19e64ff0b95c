//! The state of a replica's link to its primary.
//!
//! ```text
//! Down -> Connecting -> Handshake -> Up                          (partial resync)
//!                                 -> Receiving -> Loading -> Up  (full resync)
//! ```
//!
//! Any failure returns to `Down`. The dataset is unchanged until a new RDB is loaded.

use super::handshake::HandshakeStep;
use super::rdb_receiver::RdbReceiver;
use crate::client_id::ClientId;
use crate::propagation::{ReplId, ReplOffset};
use aikv_sys::clock::MonoMs;

/// The state of a replica's link to its primary (`repl_state` in Redis).
pub enum LinkState {
    /// Disconnected. Holds the time of the next attempt.
    Down(MonoMs),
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

/// A replica's connection to its primary, including the state that survives a reconnect.
pub struct PrimaryLink {
    pub state: LinkState,
    /// ID of the client that represents the connection.
    pub client: Option<ClientId>,
    /// Time of the last input from the primary.
    pub last_io_at: MonoMs,
    /// Unix time since which the link has been down; `None` while it is up.
    pub down_since_s: Option<i64>,
    /// The replication ID and offset from which to request a partial resync. `None` forces a full resync.
    pub resume_from: Option<(ReplId, ReplOffset)>,
    /// The replication ID and offset from `+FULLRESYNC`, kept until the RDB is loaded.
    pub full_resync_point: Option<(ReplId, ReplOffset)>,
    /// The received bytes of an incomplete transaction, which are forwarded after its `EXEC`.
    pub partial_unit: Vec<u8>,
    /// True while applying is suspended by a local disk error.
    pub stalled_on_disk: bool,
    /// True if the primary sent `REPLCONF GETACK` and the acknowledgment is still to be sent.
    pub ack_requested: bool,
    /// Time of the last periodic `REPLCONF ACK` or keepalive.
    pub last_ack_at: MonoMs,
    /// Number of consecutive failures to receive, load or apply the primary's data.
    pub failures: u32,
    /// Delay between the end of this connection and the next attempt.
    pub backoff_ms: u64,
}

/// Base interval between attempts to connect to the primary.
pub(crate) const RECONNECT_INTERVAL_MS: u64 = 1000;

impl PrimaryLink {
    /// Creates a link in the `Down` state, due to connect immediately.
    pub fn new(resume_from: Option<(ReplId, ReplOffset)>, now: MonoMs, now_s: i64) -> PrimaryLink {
        PrimaryLink {
            state: LinkState::Down(now),
            client: None,
            last_io_at: now,
            down_since_s: Some(now_s),
            resume_from,
            full_resync_point: None,
            partial_unit: Vec::new(),
            stalled_on_disk: false,
            ack_requested: false,
            last_ack_at: MonoMs::default(),
            failures: 0,
            backoff_ms: 0,
        }
    }

    /// Delays the next attempt after a failure that would make the primary resend the same data. The delay
    /// doubles with each failure, up to 32 seconds.
    pub(crate) fn back_off(&mut self) {
        self.backoff_ms = RECONNECT_INTERVAL_MS << self.failures.min(5);
        self.failures += 1;
    }

    /// Returns true if the replica is applying the replication stream.
    #[inline]
    pub(crate) fn is_up(&self) -> bool {
        matches!(self.state, LinkState::Up)
    }

    /// Returns true during a full resync.
    pub(crate) fn is_syncing(&self) -> bool {
        matches!(self.state, LinkState::Receiving(_) | LinkState::Loading)
    }

    /// Returns the state as reported by `ROLE`.
    pub(crate) fn state_name(&self) -> &'static str {
        match self.state {
            LinkState::Down(_) => "connect",
            LinkState::Connecting => "connecting",
            LinkState::Handshake(_) => "handshake",
            LinkState::Receiving(_) | LinkState::Loading => "sync",
            LinkState::Up => "connected",
        }
    }
}
