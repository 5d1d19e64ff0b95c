//! The pace of heartbeats and ticks. A group is *idle* if it has exchanged nothing but heartbeats, and served
//! no request, for an election timeout. An idle group sends half as many heartbeats, and lets the Raft thread
//! sleep between them.

use super::RaftGroup;
use raft::Ready;
use raft::eraftpb::MessageType::{MsgHeartbeat, MsgHeartbeatResponse};

#[derive(Default)]
pub(super) struct HeartbeatPace {
    /// Counts ticks. A heartbeat is due whenever the count is a multiple of the interval.
    phase: u64,
    /// The last tick at which the group was in use.
    active_tick: u64,
}

impl RaftGroup {
    /// Ticks `raft`, and drops the heartbeats of its timer. The lease rounds serve as heartbeats.
    pub(super) fn tick_raft(&mut self) {
        self.pace.phase += 1;
        let queued = self.raft.raft.msgs.len();
        self.raft.tick();
        if self.is_leader() {
            self.raft.raft.msgs.truncate(queued);
        }
    }

    pub(crate) fn mark_active(&mut self) {
        self.pace.active_tick = self.ticks;
    }

    pub(super) fn track_activity(&mut self, ready: &Ready) {
        let mut messages = ready.messages().iter().chain(ready.persisted_messages());
        let has_changed = ready.ss().is_some() || ready.hs().is_some() || !ready.entries().is_empty();
        if has_changed
            || messages.any(|message| !matches!(message.msg_type, MsgHeartbeat | MsgHeartbeatResponse))
        {
            self.mark_active();
        }
    }

    fn is_idle(&self) -> bool {
        self.ticks >= self.pace.active_tick + self.config.election_ticks as u64 && self.recovery.is_none()
    }

    fn heartbeat_interval_ticks(&self) -> u64 {
        self.config.heartbeat_ticks as u64 * if self.is_idle() { 2 } else { 1 }
    }

    pub(super) fn is_heartbeat_due(&self) -> bool {
        self.pace.phase.is_multiple_of(self.heartbeat_interval_ticks())
    }

    /// Makes this member send its heartbeats together with those of `other`, so that they share packets.
    pub(crate) fn align_heartbeats(&mut self, other: &RaftGroup) {
        self.pace.phase = other.pace.phase;
    }

    /// Returns the number of ticks up to and including the next one that must be on time.
    pub(crate) fn ticks_until_due(&self) -> u64 {
        let interval = self.heartbeat_interval_ticks();
        if !self.is_idle() || self.pending_write.is_some() {
            1
        } else if self.is_leader() {
            interval - self.pace.phase % interval
        } else {
            // The next heartbeat normally ends the sleep. If it is overdue, the election timer must be exact.
            (interval * 3 / 2).saturating_sub(self.raft.raft.election_elapsed as u64).max(1)
        }
    }
}
