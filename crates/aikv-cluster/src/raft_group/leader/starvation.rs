//! Finds the members that respond to heartbeats, but that no entries reach, as with a wrong MTU.
//!
//! Only the receiver knows whether bytes arrive, and a large entry on a slow link changes no index for a long
//! time. So a member counts as making progress for as long as its node's reports say that it receives.

use crate::ids::{LogIndex, MemberId};
use crate::raft_group::{GroupReady, RaftGroup};
use raft::ProgressState;

/// How long a member has lacked an entry without progress.
#[derive(Default)]
pub(super) struct Wait {
    match_index: LogIndex,
    ticks: u64,
}

impl RaftGroup {
    /// Sets `cluster-stuck-timeout`. With 0, no member counts as starved.
    pub(crate) fn set_starvation_timeout(&mut self, timeout_us: u64) {
        self.starvation_ticks = timeout_us.div_ceil(self.config.tick_us);
    }

    /// Returns true if this follower is held up by its own disk or state machine.
    pub(crate) fn is_digesting(&self) -> bool {
        self.unpersisted_bytes() > 0 || self.pending_install.is_some() || self.must_drop_appends()
    }

    /// Records that a member's node has reported progress.
    pub(crate) fn on_member_receiving(&mut self, id: MemberId) {
        if let Some(state) = &mut self.leader_state {
            state.waits.remove(&id);
        }
    }

    /// Counts one tick for each member that lacks an entry which this leader could have delivered.
    pub(super) fn tick_waits(&mut self) {
        let Some(state) = &mut self.leader_state else { return };
        let (mut waits, last_index) = (std::mem::take(&mut state.waits), self.last_index());
        let lacks_entry = |id| {
            id != self.id
                && self.match_index(id).is_some_and(|it| it < last_index)
                && self.can_store_entries(id)
        };
        waits.retain(|id, wait| lacks_entry(*id) && self.match_index(*id) == Some(wait.match_index));
        for (id, progress) in self.raft.raft.prs().iter().filter(|(id, _)| lacks_entry(MemberId(**id))) {
            let wait = waits
                .entry(MemberId(*id))
                .or_insert(Wait { match_index: LogIndex(progress.matched), ticks: 0 });
            // Saving the snapshot that a member needs can take minutes.
            let awaits_snapshot = progress.state != ProgressState::Snapshot
                && LogIndex(progress.next_idx) <= self.log().base.index;
            wait.ticks += u64::from(!awaits_snapshot);
        }
        self.leader_state.as_mut().expect("this member is the leader").waits = waits;
    }

    /// The timeout is at least that of a stalled disk, which covers several reports and round trips.
    pub(in crate::raft_group) fn is_starved(&self, id: MemberId) -> bool {
        let wait = self.leader_state.as_ref().and_then(|state| state.waits.get(&id));
        let timeout_ticks = self.starvation_ticks.max(self.stall_timeout_ticks());
        self.starvation_ticks > 0 && wait.is_some_and(|wait| wait.ticks >= timeout_ticks)
    }

    pub(crate) fn starved_members(&self) -> impl Iterator<Item = MemberId> {
        let waiting = self.leader_state.iter().flat_map(|state| state.waits.keys().copied());
        waiting.filter(|id| self.is_starved(*id))
    }

    /// Returns true if this leader cannot commit, because too many of its voters are starved.
    pub(crate) fn lacks_receiving_quorum(&self) -> bool {
        self.starved_members().next().is_some()
            && self.commit_index() < self.last_index()
            && !self.is_quorum(|id| id == self.id || (self.can_store_entries(id) && !self.is_starved(id)))
    }

    /// Steps down, unless there is no successor. This member has the longest log and would win the next
    /// election, so it does not campaign for a while.
    pub(crate) fn step_down_for_starvation(&mut self, out: &mut GroupReady) {
        if let Some(successor) = self.electable_successor() {
            self.timer.abstain_until(self.ticks + self.stall_timeout_ticks());
            self.step_down_for(Some(successor), out);
        }
    }
}
