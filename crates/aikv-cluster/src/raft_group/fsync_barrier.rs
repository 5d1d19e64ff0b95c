//! Fsync barriers, which implement WAITAOF in a shard.
//!
//! A barrier is an entry whose payload ends with [`FSYNC_BARRIER`]. Every member fsyncs its WAL before it
//! acknowledges such an entry, so the acknowledgment proves that all earlier writes are on that disk.

use super::RaftGroup;
use crate::ids::{LogIndex, MemberId, Term};
use raft::eraftpb::Entry;
use std::collections::VecDeque;

/// The command `PING fsync`, which has no effect on the data. If the value of a write happens to end with
/// these bytes, the only consequence is an extra fsync.
pub(crate) const FSYNC_BARRIER: &[u8] = b"*2\r\n$4\r\nPING\r\n$5\r\nfsync\r\n";

/// Number of barriers that a leader remembers. A member that has not reached the oldest of these barriers is
/// reported at offset 0.
const MAX_BARRIERS: usize = 1024;

pub(super) fn is_barrier(entry: &Entry) -> bool {
    entry.data.ends_with(FSYNC_BARRIER)
}

/// The replication offset up to which each data member has fsynced its WAL. The offsets refer to the writes
/// that the primary executed in `term`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FsyncedOffsets {
    /// The term in which the offsets are valid.
    pub term: Term,
    /// The offset of the primary itself.
    pub primary: u64,
    /// One offset per replica. Witnesses are not included.
    pub replicas: Vec<u64>,
}

struct Barrier {
    index: LogIndex,
    end_offset: u64,
}

/// The most recent barriers of a leader, oldest first.
#[derive(Default)]
pub(crate) struct Barriers(VecDeque<Barrier>);

impl Barriers {
    /// Returns the offset of the last barrier at or before `index`, or 0 if there is none.
    fn offset_at(&self, index: LogIndex) -> u64 {
        let count = self.0.partition_point(|barrier| barrier.index <= index);
        count.checked_sub(1).map_or(0, |last| self.0[last].end_offset)
    }
}

impl RaftGroup {
    /// Records that this leader's last entry is a barrier.
    pub(super) fn record_barrier(&mut self, end_offset: u64) {
        let index = self.last_index();
        let Some(Barriers(barriers)) = self.leader_state.as_mut().map(|state| &mut state.barriers) else {
            return;
        };
        if barriers.len() == MAX_BARRIERS {
            barriers.pop_front();
        }
        barriers.push_back(Barrier { index, end_offset });
    }

    /// Returns `None` unless this member is the leader and has appended a barrier in this term.
    pub(crate) fn fsynced_offsets(&self) -> Option<FsyncedOffsets> {
        let state = self.leader_state.as_ref().filter(|state| !state.barriers.0.is_empty())?;
        let is_replica = |id: &MemberId| *id != self.id && !self.membership.is_witness(*id);
        let matched =
            self.membership.all_ids().into_iter().filter(is_replica).filter_map(|id| self.match_index(id));
        Some(FsyncedOffsets {
            term: state.term,
            primary: state.barriers.offset_at(self.persisted_index()),
            replicas: matched.map(|index| state.barriers.offset_at(index)).collect(),
        })
    }
}
