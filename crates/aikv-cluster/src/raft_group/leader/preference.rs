//! Makes a member whose node is unfit the last choice as the leader; see [`crate::health::Unfitness`].
//!
//! These rules only order and delay elections. The members may disagree on who is unfit, so each delay is
//! limited, and is not repeated at once.

use super::Successor;
use crate::ids::MemberId;
use crate::raft_group::RaftGroup;
use std::collections::BTreeSet;

/// The members that should not or cannot lead, according to the health reports.
#[derive(Default)]
pub(crate) struct MemberRanks {
    pub(crate) unfit: BTreeSet<MemberId>,
    /// The other members that could not serve at their last report.
    pub(crate) unavailable: BTreeSet<MemberId>,
    /// The other members that could not apply an entry. They are no successors at all.
    pub(crate) halted: BTreeSet<MemberId>,
}

#[derive(Default)]
pub(in crate::raft_group) struct LeaderPreference {
    ranks: MemberRanks,
    /// This member serves after any election that it wins before this tick, even if it is unfit.
    accept_until_tick: u64,
    /// The ticks of the first and the latest invitation of the current handover.
    invitations: Option<(u64, u64)>,
}

impl LeaderPreference {
    pub(in crate::raft_group) fn halted_members(&self) -> impl Iterator<Item = MemberId> {
        self.ranks.halted.iter().copied()
    }
}

impl RaftGroup {
    /// Records the ranks. The unfit and the unavailable members are the *last choices*.
    pub(crate) fn set_member_ranks(&mut self, ranks: MemberRanks) {
        self.preference.ranks = ranks;
    }

    pub(in crate::raft_group) fn is_member_halted(&self, id: MemberId) -> bool {
        self.preference.ranks.halted.contains(&id)
    }

    pub(crate) fn is_last_choice(&self, id: MemberId) -> bool {
        self.preference.ranks.unfit.contains(&id) || self.preference.ranks.unavailable.contains(&id)
    }

    /// Returns the reachable successors that are not a last choice, most up to date first.
    pub(in crate::raft_group) fn preferred_successors(&self) -> Vec<Successor> {
        let mut successors = self.successors();
        successors.retain(|successor| successor.is_preferred && self.can_store_entries(successor.id));
        successors
    }

    /// Returns the target for a transfer in which the target has time to catch up.
    pub(crate) fn best_successor(&self) -> Option<MemberId> {
        let electable = self.electable_successor()?;
        Some(self.preferred_successors().first().map_or(electable, |successor| successor.id))
    }

    /// Returns the members that a stopping primary invites now. A fit member that is busy declines, so the
    /// last choices are invited too once the others have had their time.
    pub(crate) fn successors_to_invite(&mut self) -> Vec<MemberId> {
        let (now, timeout) = (self.ticks, self.handover_timeout_ticks());
        let current = self.preference.invitations.filter(|(_, latest)| now <= latest + timeout);
        let first = current.map_or(now, |(first, _)| first);
        self.preference.invitations = Some((first, now));
        let mut ids = self.caught_up_successors();
        if now >= first + timeout {
            let is_current = |successor: &&Successor| successor.match_index >= self.commit_index();
            let successors = self.successors();
            let last_choices = successors.iter().filter(is_current).filter(|it| !ids.contains(&it.id));
            ids.extend(last_choices.map(|successor| successor.id).collect::<Vec<_>>());
        }
        ids
    }

    /// Records that this member has asked for the leadership, so that it does not pass it on.
    pub(crate) fn accept_leadership(&mut self) {
        self.preference.accept_until_tick = self.ticks + 2 * self.handover_timeout_ticks();
    }

    /// Returns true while this new leader must hand over instead of serving.
    pub(in crate::raft_group) fn should_yield_to_fit_member(&self) -> bool {
        let Some(state) = self.leader_state.as_ref().filter(|_| self.is_last_choice(self.id)) else {
            return false;
        };
        // An unavailable member counts, because the report of one that has just restarted can be outdated.
        let is_fit = |id| !self.preference.ranks.unfit.contains(&id) && self.can_store_entries(id);
        !self.apply_state.has_been_promoted()
            && state.elected_tick >= self.preference.accept_until_tick
            && self.ticks < state.elected_tick + self.handover_timeout_ticks()
            && self.successors().iter().any(|successor| is_fit(successor.id))
    }

    /// Must run when this member stops leading. If the successor returns the leadership, this member keeps
    /// it.
    pub(in crate::raft_group) fn record_yield(&mut self) {
        if self.is_last_choice(self.id) && !self.apply_state.has_been_promoted() {
            self.accept_leadership();
        }
    }
}
