//! Orders the members that could lead: fit nodes by `replica-priority`, then fit nodes with priority 0, and
//! then unfit nodes; see [`crate::health::Unfitness`].
//!
//! These rules only order and delay elections. The members may disagree on who is unfit, so each delay is
//! limited, and is not repeated at once.

use super::Successor;
use crate::ids::MemberId;
use crate::raft_group::RaftGroup;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The classes of members that an election distinguishes, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    LastChoice,
    PriorityZero,
    Preferred,
}

/// The members that should not or cannot lead, according to the health reports.
#[derive(Default)]
pub(crate) struct MemberRanks {
    /// The members whose node is unfit or stopping.
    pub(crate) unfit: BTreeSet<MemberId>,
    /// The other members that could not serve at their last report.
    pub(crate) unavailable: BTreeSet<MemberId>,
    /// The other members that could not apply an entry. They are no successors at all.
    pub(crate) halted: BTreeSet<MemberId>,
    /// The `replica-priority` of each member that has reported one.
    pub(crate) priorities: BTreeMap<MemberId, u32>,
}

impl MemberRanks {
    fn rank_if_available(&self, id: MemberId) -> Rank {
        match self.priorities.get(&id) {
            _ if self.unfit.contains(&id) => Rank::LastChoice,
            Some(0) => Rank::PriorityZero,
            _ => Rank::Preferred,
        }
    }

    /// A fit member with a lower result is invited earlier.
    fn invitation_order(&self, id: MemberId) -> u32 {
        self.priorities.get(&id).copied().filter(|priority| *priority != 0).unwrap_or(u32::MAX)
    }
}

#[derive(Default)]
pub(in crate::raft_group) struct LeaderPreference {
    ranks: MemberRanks,
    /// This member serves after any election that it wins before this tick, whatever its rank.
    accept_until_tick: u64,
    /// The ticks of the first and the latest invitation of the current handover.
    pub(super) invitations: Option<(u64, u64)>,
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

    pub(in crate::raft_group) fn leader_rank(&self, id: MemberId) -> Rank {
        let ranks = &self.preference.ranks;
        if ranks.unavailable.contains(&id) { Rank::LastChoice } else { ranks.rank_if_available(id) }
    }

    pub(crate) fn is_last_choice(&self, id: MemberId) -> bool {
        self.leader_rank(id) == Rank::LastChoice
    }

    /// Returns the reachable successors with a better rank, the best and most up to date first.
    pub(in crate::raft_group) fn successors_above(&self, rank: Rank) -> Vec<Successor> {
        let mut successors = self.successors();
        successors.retain(|successor| successor.rank > rank && self.can_store_entries(successor.id));
        successors.sort_by_key(|successor| Reverse((successor.rank, *successor)));
        successors
    }

    /// Returns the target for a transfer in which the target has time to catch up.
    pub(crate) fn best_successor(&self) -> Option<MemberId> {
        let electable = self.electable_successor()?;
        Some(self.successors_above(Rank::LastChoice).first().map_or(electable, |successor| successor.id))
    }

    /// Records a round of invitations, and returns the ticks since the first round of this handover.
    fn record_invitation_round(&mut self) -> u64 {
        let (now, timeout) = (self.ticks, self.handover_timeout_ticks());
        let current = self.preference.invitations.filter(|(_, latest)| now <= latest + timeout);
        let first = current.map_or(now, |(first, _)| first);
        self.preference.invitations = Some((first, now));
        now - first
    }

    /// Returns the members to invite now, which are `caught_up` unless the priorities differ. A member may
    /// decline, so each election timeout adds the members with the next priority.
    pub(crate) fn apply_priorities(&mut self, caught_up: Vec<MemberId>) -> Vec<MemberId> {
        if caught_up.is_empty() {
            return caught_up;
        }
        let turn = self.record_invitation_round() / self.election_ticks();
        let order_of = |id: &MemberId| self.preference.ranks.invitation_order(*id);
        let mut fit = self.close_fit_successors();
        let orders: BTreeSet<u32> = fit.iter().map(order_of).collect();
        if orders.len() <= 1 {
            return caught_up;
        }
        let limit = orders.into_iter().nth(turn as usize).unwrap_or(u32::MAX);
        fit.retain(|id| order_of(id) <= limit);
        fit
    }

    /// Returns the members that a stopping primary invites now. A fit member that is busy declines, so the
    /// last choices are invited too once the others have had their time.
    pub(crate) fn successors_to_invite(&mut self) -> Vec<MemberId> {
        let mut ids = self.apply_priorities(self.caught_up_successors());
        if self.record_invitation_round() >= self.handover_timeout_ticks() {
            let mut others = self.successors();
            others.retain(|successor| !ids.contains(&successor.id));
            ids.extend(self.most_current(others).into_iter().map(|successor| successor.id));
        }
        ids
    }

    /// Returns the members to invite for a handover that may also be left out: only fit ones whose priority
    /// is not 0.
    pub(crate) fn preferred_successors(&mut self) -> Vec<MemberId> {
        let mut ids = self.apply_priorities(self.caught_up_successors());
        ids.retain(|id| self.leader_rank(*id) == Rank::Preferred);
        ids
    }

    /// Records that this member has asked for the leadership, so that it does not pass it on.
    pub(crate) fn accept_leadership(&mut self) {
        self.preference.accept_until_tick = self.ticks + 2 * self.handover_timeout_ticks();
    }

    /// Returns true while this new leader must hand over instead of serving.
    pub(in crate::raft_group) fn should_yield_to_better_member(&self) -> bool {
        let rank = self.leader_rank(self.id);
        let Some(state) = self.leader_state.as_ref().filter(|_| rank < Rank::Preferred) else {
            return false;
        };
        // An unavailable member counts, because the report of one that has just restarted can be outdated.
        let is_better = |id| self.preference.ranks.rank_if_available(id) > rank && self.can_store_entries(id);
        !self.apply_state.has_been_promoted()
            && state.elected_tick >= self.preference.accept_until_tick
            && self.ticks < state.elected_tick + self.handover_timeout_ticks()
            && self.successors().iter().any(|successor| is_better(successor.id))
    }

    /// Must run when this member stops leading. If the successor returns the leadership, this member keeps
    /// it.
    pub(in crate::raft_group) fn record_yield(&mut self) {
        if self.leader_rank(self.id) < Rank::Preferred && !self.apply_state.has_been_promoted() {
            self.accept_leadership();
        }
    }
}
