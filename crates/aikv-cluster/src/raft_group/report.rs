//! The state of one member, as it is reported to other nodes and to operators.

use super::RaftGroup;
use crate::health::{MemberReport, RaftRole};
use crate::ids::{GroupId, MemberId};
use raft::StateRole;

/// A leader reports a member as unreachable after this time without a message. The time is longer than an
/// election timeout, so that a short pause is not reported.
const CONTACT_TIMEOUT_US: u64 = 2_000_000;

impl RaftGroup {
    pub(crate) fn report(&self, group_id: GroupId) -> MemberReport {
        let current = self.membership.current();
        let since = self.ticks.saturating_sub(self.timing.scale(CONTACT_TIMEOUT_US) / self.config.tick_us);
        let is_silent = |id: &MemberId| {
            self.is_leader() && *id != self.id && self.membership.silent_since_tick(*id) <= since
        };
        // The leader reports the lag of all members, because only the leader can compare their logs at one
        // instant. The members' own reports are sent at different times.
        let has_lags = self.is_leader() && !group_id.is_meta();
        let progress = self.raft.raft.prs().iter().filter(|(_, progress)| has_lags && progress.matched > 0);
        let committed = self.raft.raft.raft_log.committed;
        MemberReport {
            group_id,
            member_id: self.id,
            role: match self.raft.raft.state {
                StateRole::Leader => RaftRole::Leader,
                StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
                StateRole::Follower if self.is_voter() => RaftRole::Follower,
                StateRole::Follower => RaftRole::Learner,
            },
            term: self.term(),
            leader: self.live_leader_id(),
            voters: current.voters.iter().copied().map(MemberId).collect(),
            silent_members: self.membership.all_ids().into_iter().filter(is_silent).collect(),
            is_newly_elected: self.is_newly_elected(),
            lag_entries: progress
                .map(|(id, progress)| (MemberId(*id), committed.saturating_sub(progress.matched)))
                .collect(),
            last_index: self.last_index(),
            commit_index: self.commit_index(),
            snapshot_index: self.log().snapshot.last_included.index,
            is_serving: self.is_serving()
                && !self.is_stuck()
                && !self.lacks_receiving_quorum()
                && self.is_quorum(|id| self.can_store_entries(id)),
            is_recovering: self.recovery.is_some(),
            is_disk_stalled: self.is_disk_stalled(),
            is_disk_full: self.is_member_full(self.id),
            is_stuck: self.is_stuck(),
            halted_index: self.halted_index(),
        }
    }
}
