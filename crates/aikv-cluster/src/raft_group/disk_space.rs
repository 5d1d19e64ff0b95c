//! Keeps a shard from filling its disks, like the `NOSPACE` alarm of etcd.
//!
//! Only a snapshot frees space, and the old snapshot and the log stay on disk until the new snapshot is
//! complete. A member therefore keeps room for a snapshot as large as those two together. The free space
//! beyond that room is the *margin*. Deletions and elections live on the reserved part of the margin.

use super::RaftGroup;
use crate::ids::{LogIndex, MemberId};
use std::collections::BTreeSet;

/// Time for the WAL to delete the files that a snapshot has replaced, and for other nodes to report.
const SETTLE_US: u64 = 1_000_000;
/// On a full disk, the pause after a snapshot is this multiple of the snapshot's duration.
const SNAPSHOT_PAUSE_FACTOR: u64 = 4;

/// How short of space a node is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskUsage {
    #[default]
    Normal,
    /// Snapshots are taken early, and no log is retained for absent members.
    High,
    /// The margin is below the reserve, so the node has no room for new data.
    Full,
}

/// A member's view of its own disk and those of the other members.
#[derive(Default)]
pub(super) struct SpaceGuard {
    usage: DiskUsage,
    reserve_bytes: u64,
    /// The margin when the log ended at `measured_index`.
    margin_bytes: u64,
    measured_index: LogIndex,
    /// The last tick without a snapshot in progress.
    idle_tick: u64,
    /// The tick from which the last snapshot no longer distorts the free space.
    settled_tick: u64,
    /// The time after `settled_tick` during which a full disk causes no further snapshot.
    pause_ticks: u64,
    /// The tick from which a leader with a full disk invites replicas to take over.
    yield_tick: u64,
    full_members: BTreeSet<MemberId>,
}

impl RaftGroup {
    pub(crate) fn disk_usage(&self) -> DiskUsage {
        self.space.usage
    }

    pub(crate) fn set_disk_usage(&mut self, usage: DiskUsage) {
        self.space.usage = usage;
        let settle_ticks = SETTLE_US / self.config.tick_us;
        if usage != DiskUsage::Full {
            self.space.yield_tick = self.ticks + settle_ticks;
        } else if self.is_leader() && !self.has_quorum_with_space() {
            // After a deletion, the others may free their space a snapshot or two before this leader does.
            self.space.yield_tick = self.ticks + 3 * (settle_ticks + self.space.pause_ticks);
        }
    }

    /// Records what another member has reported about its disk.
    pub(crate) fn set_member_full(&mut self, id: MemberId, is_full: bool) {
        if is_full {
            self.space.full_members.insert(id);
        } else {
            self.space.full_members.remove(&id);
        }
    }

    fn log_bytes_since_snapshot(&self) -> u64 {
        self.log().bytes_after(self.log().snapshot.last_included.index)
    }

    /// Derives the node's disk usage from its free space. Call this on the data member, on every tick.
    pub(crate) fn assess_disk(&mut self, free_bytes: u64, reserve_bytes: u64) -> DiskUsage {
        let (log_bytes, last_index) = (self.log_bytes_since_snapshot(), self.log().last_id().index);
        let appended_bytes = self.log().bytes_after(self.space.measured_index);
        let (now, space) = (self.ticks, &mut self.space);
        space.reserve_bytes = reserve_bytes;
        if self.apply_state.is_saving_snapshot() {
            space.settled_tick = now + SETTLE_US / self.config.tick_us;
            space.pause_ticks = SNAPSHOT_PAUSE_FACTOR * (now - space.idle_tick);
        } else {
            space.idle_tick = now;
        }
        // A running snapshot uses the room that was kept for it, so extrapolate from the earlier margin. An
        // appended byte counts twice: in the log and in the next snapshot.
        let projected = space.margin_bytes.saturating_sub(2 * appended_bytes).min(free_bytes);
        let measured = free_bytes.saturating_sub(self.snapshot_bytes + log_bytes);
        space.margin_bytes = if now < space.settled_tick { measured.max(projected) } else { measured };
        space.measured_index = last_index;
        let hysteresis_bytes = if space.usage == DiskUsage::Full { reserve_bytes / 4 } else { 0 };
        match space.margin_bytes {
            margin if margin < reserve_bytes + hysteresis_bytes => DiskUsage::Full,
            margin if margin < 2 * reserve_bytes + log_bytes => DiskUsage::High,
            _ => DiskUsage::Normal,
        }
    }

    /// Returns true if a snapshot should be taken early to free space. On a full disk, one entry is enough,
    /// because that entry may have deleted most of the data.
    pub(super) fn needs_snapshot_for_space(&self) -> bool {
        let is_due = match self.space.usage {
            DiskUsage::Normal => false,
            DiskUsage::High => {
                self.log_bytes_since_snapshot() > self.snapshot_bytes.max(self.space.reserve_bytes) / 2
            }
            DiskUsage::Full => self.ticks >= self.space.settled_tick + self.space.pause_ticks,
        };
        is_due && self.apply_state.has_applied(self.log().snapshot.last_included.index + 1)
    }

    fn has_quorum_with_space(&self) -> bool {
        self.is_quorum(|id| self.can_store_entries(id) && !self.is_member_full(id))
    }

    /// Returns true if this leader must reject new data, because its own disk is full or because every quorum
    /// includes a full disk.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let has_full_voter = || self.space.full_members.iter().any(|id| self.membership.is_voter(*id));
        self.is_leader()
            && (self.space.usage == DiskUsage::Full || (has_full_voter() && !self.has_quorum_with_space()))
    }

    /// Returns true if this leader's disk stays full although the other voters could accept new data.
    pub(super) fn should_yield_for_space(&self) -> bool {
        self.space.usage == DiskUsage::Full
            && self.ticks >= self.space.yield_tick
            && self.has_quorum_with_space()
    }

    pub(super) fn is_member_full(&self, id: MemberId) -> bool {
        if id == self.id {
            self.space.usage == DiskUsage::Full
        } else {
            self.space.full_members.contains(&id)
        }
    }
}
