//! Assertions on the indexes, the role and the membership of a member. Release builds check them too, because
//! a group survives a member that stops, but not one that continues in a wrong state. Messages from other
//! members cannot make them fail; see `validation`.

use super::safety_rules::SafetyRule;
use super::validation::is_valid_configuration;
use super::{GroupReady, RaftGroup};
use crate::ids::{LogIndex, MemberId, Term};
use raft::StateRole;
use raft::eraftpb::ConfState;
use std::collections::BTreeSet;

/// The state at the previous check, from which only some transitions are legal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CheckedState {
    term: Term,
    vote: Option<MemberId>,
    role: StateRole,
    commit_index: LogIndex,
    applied_index: LogIndex,
    snapshot_index: LogIndex,
}

#[track_caller]
fn assert_ascending(indexes: &[LogIndex]) {
    assert!(indexes.is_sorted(), "Raft indexes are out of order: {indexes:?}");
}

/// Asserts that every quorum of `old` overlaps every quorum of `new` (Raft dissertation, chapter 4).
pub(super) fn assert_safe_change(old: &ConfState, new: &ConfState) {
    assert!(is_valid_configuration(new), "invalid membership {new:?}");
    let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
    let changed_voters = |ids: &[u64]| set(ids).symmetric_difference(&set(&old.voters)).count();
    let is_safe = match (old.voters_outgoing.is_empty(), new.voters_outgoing.is_empty()) {
        (true, true) => changed_voters(&new.voters) <= 1,
        (true, false) => changed_voters(&new.voters_outgoing) == 0,
        (false, true) => changed_voters(&new.voters) == 0,
        (false, false) => false,
    };
    assert!(is_safe, "unsafe membership change from {old:?} to {new:?}");
}

impl RaftGroup {
    /// Asserts that the changes since the previous call are legal (Raft paper, figures 2 and 4).
    pub(super) fn assert_transition(&mut self) {
        let new = CheckedState {
            term: self.term(),
            vote: MemberId::from_raw(self.raft.raft.vote),
            role: self.raft.raft.state,
            commit_index: self.commit_index(),
            applied_index: self.applied_index,
            snapshot_index: self.log().snapshot.last_included.index,
        };
        let old = std::mem::replace(&mut self.checked, new);
        assert_ascending(&[old.commit_index, new.commit_index]);
        assert_ascending(&[old.applied_index, new.applied_index]);
        assert_ascending(&[old.snapshot_index, new.snapshot_index]);
        assert!(old.term <= new.term, "the term went back from {old:?} to {new:?}");
        let is_new_term = old.term < new.term;
        assert!(is_new_term || old.vote.is_none() || old.vote == new.vote, "second vote: {old:?}, {new:?}");
        if matches!(new.role, StateRole::Candidate | StateRole::Leader) {
            assert_eq!(new.vote, Some(self.id), "a candidate votes for itself");
            let continues = old.role == new.role || old.role == StateRole::Candidate;
            assert!(is_new_term || continues, "second campaign in one term: {old:?}, {new:?}");
        }
    }

    /// Asserts that skipping [`RaftGroup::handle_ready`] for a clean member skips nothing. Only debug builds
    /// call this.
    pub(crate) fn assert_nothing_skipped(&mut self) {
        if self.is_dirty() {
            return;
        }
        let (before, mut out) = ((self.commit_index(), self.lease_expiry_us()), GroupReady::default());
        self.handle_ready(&mut out);
        let counts = [out.messages.len(), out.wal_batches.len(), out.apply_tasks.len(), out.events.len()];
        assert!(counts == [0; 4], "a skipped pass had work: {out:?}");
        assert_eq!(before, (self.commit_index(), self.lease_expiry_us()), "a skipped pass had an effect");
    }

    /// Asserts the order of the indexes. All `Ready`s must have been processed.
    pub(super) fn assert_consistent(&self) {
        let (log, applied, committed) = (self.log(), self.applied_index, self.commit_index());
        let (last, snapshot) = (log.last_id(), log.snapshot.last_included.index);
        assert_eq!(last, self.last_log_id(), "the log has all entries of raft");
        assert!(last.term <= self.term(), "{last:?} is from a future term");
        assert_ascending(&[log.base.index, self.reported_applied_index(), applied, committed, last.index]);
        assert_ascending(&[applied, self.persisted_index(), last.index]);
        assert_ascending(&[log.base.index, snapshot]);
        if self.rules.is_enabled(SafetyRule::SnapshotAfterCommit) {
            assert_ascending(&[self.durable_snapshot_index, snapshot, applied]);
        }
        assert_ascending(&[self.membership.durable_conf_index, self.membership.last_change_index(), applied]);
        let led_term = self.leader_state.as_ref().map(|leader_state| leader_state.term);
        self.apply_state.assert_consistent(committed, led_term);
        assert_eq!(self.is_leader(), self.raft.raft.state == StateRole::Leader, "no role change is missed");
        if let Some(term) = led_term {
            assert_eq!((term, term), (self.term(), last.term), "a leader's log ends in its term");
            assert!(self.recovery.is_none(), "an election ends recovery");
            for (_, progress) in self.raft.raft.prs().iter() {
                assert_ascending(&[progress.matched + 1, progress.next_idx, last.index.0 + 1].map(LogIndex));
            }
        }
    }
}
