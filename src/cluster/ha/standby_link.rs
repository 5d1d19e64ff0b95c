//! The state of a standby's leader that is not in the log.

use super::standby::Position;
use super::standby_copy::FullCopy;
use aikv_db::client_id::ClientId;
use aikv_db::propagation::ReplOffset;
use aikv_persistence::replication::PrimaryLink;
use aikv_sys::clock::MonoMs;
use std::collections::VecDeque;

/// The reason why the link stays closed until the next `REPLICAOF` or term.
pub(crate) enum Stop {
    /// The source offers only a full copy, which would delete data.
    NeedsCopy,
    /// Holds the cause and the remedy.
    Halted(String),
}

/// The wait of a link whose container is full.
#[derive(Clone, Copy, Default)]
pub(crate) enum MemoryWait {
    #[default]
    None,
    Since(MonoMs),
    /// The wait has ended in a [`Stop`], which free memory lifts.
    Halted,
}

/// The periodic comparison of this cluster's ACL users with those of the source.
#[derive(Default)]
pub(crate) struct UsersCheck {
    /// Salts the digest, and identifies the source's replies. `None` before the first comparison.
    pub id: Option<u64>,
    pub due: MonoMs,
    pub are_different: bool,
}

/// A second connection, which asks a source without time marks for its offset.
#[derive(Default)]
pub(crate) struct OffsetProbe {
    pub client: Option<ClientId>,
    /// The Unix time of the request that has no reply yet.
    pub asked_ms: Option<i64>,
    /// When the next request is sent, or the pending one times out.
    pub due: MonoMs,
    /// The reported offsets that the position has not reached, each with the Unix time of its request.
    pub reports: VecDeque<(u64, i64)>,
    /// The last reply had no offset of the stream that the link reads.
    pub is_refused: bool,
}

#[derive(Default)]
pub(crate) struct StandbyLink {
    /// `None` after a stop, and in a cluster that is not a standby.
    pub connection: Option<PrimaryLink>,
    pub probe: OffsetProbe,
    /// The position of the dataset. It is ahead of the logged one only by commands that changed nothing.
    pub position: Option<Position>,
    /// The bytes after `position` that belong to an open transaction.
    pub partial_bytes: usize,
    /// When a position without writes may be logged again.
    pub log_due: MonoMs,
    /// The offset in this cluster's stream that must commit before the source's token may be shown.
    pub drained_at: ReplOffset,
    /// The Unix time at which the source announced the latest full copy.
    pub copy_as_of_ms: i64,
    pub copy: Option<Box<FullCopy>>,
    pub memory_wait: MemoryWait,
    pub stop: Option<Stop>,
    pub users: UsersCheck,
}
