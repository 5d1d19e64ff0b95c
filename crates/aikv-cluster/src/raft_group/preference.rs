//! Makes a member whose node is unfit the last choice as the leader; see [`crate::health::Unfitness`].
//!
//! These rules only order and delay elections. The members may disagree on who is unfit, so each delay is
//! limited, and is not repeated at once.

use super::RaftGroup;
use super::leader::Successor;
use crate::ids::MemberId;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct LeaderPreference {
    last_choices: BTreeSet<MemberId>,
    /// This member serves after any election that it wins before this tick, even if it is unfit.
    accept_until_tick: u64,
}

impl RaftGroup {
    /// Records the members that are unfit, and those other members that could not serve now.
    pub(crate) fn set_last_choices(&mut self, members: BTreeSet<MemberId>) {
        self.preference.last_choices = members;
    }

    pub(super) fn is_last_choice(&self, id: MemberId) -> bool {
        self.preference.last_choices.contains(&id)
    }

    /// Returns the reachable successors that are not a last choice, most up to date first.
    pub(super) fn preferred_successors(&self) -> Vec<Successor> {
        let mut successors = self.successors();
        successors.retain(|successor| successor.is_preferred && self.can_store_entries(successor.id));
        successors
    }

    /// Returns the target for a transfer in which the target has time to catch up.
    pub(crate) fn best_successor(&self) -> Option<MemberId> {
        let electable = self.electable_successor()?;
        Some(self.preferred_successors().first().map_or(electable, |successor| successor.id))
    }

    /// Records that this member has asked for the leadership, so that it does not pass it on.
    pub(crate) fn accept_leadership(&mut self) {
        self.preference.accept_until_tick = self.ticks + 2 * self.handover_timeout_ticks();
    }

    /// Returns true while this new leader must hand over instead of serving.
    pub(super) fn should_yield_to_fit_member(&self) -> bool {
        let Some(state) = self.leader_state.as_ref().filter(|_| self.is_last_choice(self.id)) else {
            return false;
        };
        !self.apply_state.has_been_promoted()
            && state.elected_tick >= self.preference.accept_until_tick
            && self.ticks < state.elected_tick + self.handover_timeout_ticks()
            && !self.preferred_successors().is_empty()
    }

    /// Must run when this member stops leading. If the successor returns the leadership, this member keeps
    /// it.
    pub(super) fn record_yield(&mut self) {
        if self.is_last_choice(self.id) && !self.apply_state.has_been_promoted() {
            self.accept_leadership();
        }
    }
}
