//! Membership changes (Raft dissertation, chapter 4).
//!
//! The topology determines the [`DesiredMembership`], and the leader changes the group's configuration step
//! by step until the two match. New members first catch up as learners (section 4.2.1). Promotions and
//! removals then happen in one change, which always uses joint consensus (section 4.3). A removed member
//! keeps running until all remaining voters have durably committed its removal.

use super::safety_rules::SafetyRule;
use super::{GroupReady, MemberKind, MessageBody, RaftGroup, SenderStatus};
use crate::ids::{LogIndex, MemberId};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A member that lags by at most this many entries is up to date, however old they are.
const MAX_LAG_ENTRIES: u64 = 5;

/// How long the leader ignores a decrease in the applied index that a member reports. Reports can arrive out
/// of order, because an append response waits for the WAL while other messages do not. A decrease that is
/// reported after this many ticks means that the member has restarted.
const REORDER_TICKS: u64 = 5;

/// Converts the raw IDs in one of the lists of a `ConfState`.
fn member_ids(ids: &[u64]) -> impl Iterator<Item = MemberId> + '_ {
    ids.iter().copied().map(MemberId)
}

/// The membership that a group should have according to the topology.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DesiredMembership {
    /// Voters that hold the data.
    pub(crate) data_voters: BTreeSet<MemberId>,
    /// Voters that store only the log.
    pub(crate) witnesses: BTreeSet<MemberId>,
    /// Members that hold the data but do not vote.
    pub(crate) learners: BTreeSet<MemberId>,
    /// The topology is about to assign a witness. While this flag is set, no member is removed, and a group
    /// with one voter does not grow to two voters.
    pub(crate) witness_pending: bool,
    /// Members that become primary only on `CLUSTER FAILOVER`.
    pub(crate) no_failover: BTreeSet<MemberId>,
}

/// The leader's view of another data member, used for `INFO replication` and `WAIT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    /// The member's ID within its group.
    pub id: MemberId,
    /// The replication offset up to which the member has stored and applied the log, or `None` if the
    /// member has applied all earlier terms and this primary has not written anything.
    pub acked_offset: Option<u64>,
    /// The member is a voter and nearly up to date, so it could take over.
    pub is_online: bool,
    /// Time since the member's last message.
    pub idle_us: u64,
}

impl DesiredMembership {
    /// Returns all voters: data voters and witnesses.
    pub(crate) fn voters(&self) -> BTreeSet<MemberId> {
        self.data_voters.union(&self.witnesses).copied().collect()
    }
}

/// The configuration change at `index` becomes durable when the batch `ready_number` is written.
struct PendingConfChange {
    ready_number: u64,
    index: LogIndex,
}

/// A group's current, recent and desired membership, and what the leader knows about each member.
pub struct Membership {
    /// The configurations since the newest snapshot, each with the index at which it took effect. Never
    /// empty.
    history: VecDeque<(LogIndex, ConfState)>,
    /// Index of the newest configuration change that is durably committed here.
    pub(crate) durable_conf_index: LogIndex,
    /// Configuration changes that are committed but not yet durable.
    pending_durable: VecDeque<PendingConfChange>,
    /// The latest status that this member, as leader, received from each other member.
    statuses: BTreeMap<MemberId, SenderStatus>,
    /// For each member, the tick at which its latest status arrived.
    last_seen: BTreeMap<MemberId, u64>,
    /// The tick of the last configuration change.
    changed_tick: u64,
    /// For each member, the tick at which it reported the applied index that is stored in `statuses`.
    applied_ticks: BTreeMap<MemberId, u64>,
    desired: DesiredMembership,
}

impl Membership {
    pub(crate) fn new(index: LogIndex, conf_state: ConfState) -> Membership {
        Membership {
            history: VecDeque::from([(index, conf_state)]),
            durable_conf_index: index,
            pending_durable: VecDeque::new(),
            statuses: BTreeMap::new(),
            last_seen: BTreeMap::new(),
            changed_tick: 0,
            applied_ticks: BTreeMap::new(),
            desired: DesiredMembership::default(),
        }
    }

    /// Resets the membership to that of an installed snapshot. The desired membership is kept.
    pub(crate) fn reset(&mut self, index: LogIndex, conf_state: ConfState) {
        let desired = std::mem::take(&mut self.desired);
        *self = Membership { desired, ..Membership::new(index, conf_state) };
    }

    /// Returns the current configuration.
    pub(crate) fn current(&self) -> &ConfState {
        &self.history.back().expect("the history is never empty").1
    }

    /// Returns the configuration in effect at `index`.
    pub(crate) fn at_index(&self, index: LogIndex) -> &ConfState {
        let found = self.history.iter().rev().find(|(from, _)| *from <= index);
        &found.unwrap_or(&self.history[0]).1
    }

    /// Returns the index of the last configuration change.
    pub(crate) fn last_change_index(&self) -> LogIndex {
        self.history.back().expect("the history is never empty").0
    }

    /// Records that the last configuration change becomes durable with the batch `ready_number`.
    pub(crate) fn mark_durable_after(&mut self, ready_number: u64) {
        self.pending_durable.push_back(PendingConfChange { ready_number, index: self.last_change_index() });
    }

    pub(crate) fn on_persisted(&mut self, ready_number: u64) {
        while let Some(change) = self.pending_durable.front()
            && change.ready_number <= ready_number
        {
            self.durable_conf_index = change.index;
            self.pending_durable.pop_front();
        }
    }

    pub(crate) fn push_change(&mut self, index: LogIndex, conf_state: ConfState, tick: u64) {
        assert!(index > self.last_change_index(), "membership changes are applied in order");
        super::invariants::assert_safe_change(self.current(), &conf_state);
        self.history.push_back((index, conf_state));
        self.changed_tick = tick;
    }

    /// Discards the configurations that were superseded at or before `index`.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        while self.history.get(1).is_some_and(|(from, _)| *from <= index) {
            self.history.pop_front();
        }
    }

    /// Returns all members, including learners and outgoing voters.
    pub(crate) fn all_ids(&self) -> BTreeSet<MemberId> {
        self.id_lists().into_iter().flat_map(member_ids).collect()
    }

    fn id_lists(&self) -> [&[u64]; 4] {
        let current = self.current();
        [&current.voters, &current.learners, &current.voters_outgoing, &current.learners_next]
    }

    /// Returns all members that the group should have. The result is empty until the topology is known.
    pub(crate) fn desired_ids(&self) -> BTreeSet<MemberId> {
        self.desired.voters().union(&self.desired.learners).copied().collect()
    }

    pub(crate) fn contains(&self, id: MemberId) -> bool {
        self.id_lists().iter().any(|ids| ids.contains(&id.0))
    }

    pub(crate) fn is_voter(&self, id: MemberId) -> bool {
        self.current().voters.contains(&id.0)
    }

    fn is_learner(&self, id: MemberId) -> bool {
        self.current().learners.contains(&id.0)
    }

    pub(crate) fn is_no_failover(&self, id: MemberId) -> bool {
        self.desired.no_failover.contains(&id)
    }

    pub(crate) fn is_data_voter(&self, id: MemberId) -> bool {
        self.desired.data_voters.contains(&id)
    }

    pub(crate) fn is_witness(&self, id: MemberId) -> bool {
        self.desired.witnesses.contains(&id)
    }

    pub(crate) fn record_status(&mut self, id: MemberId, mut status: SenderStatus, tick: u64) {
        let known = self.statuses.get(&id).map_or(LogIndex::ZERO, |known| known.applied_index);
        let applied_tick = self.applied_ticks.entry(id).or_default();
        if status.applied_index < known && tick < *applied_tick + REORDER_TICKS {
            status.applied_index = known;
        } else {
            *applied_tick = tick;
        }
        self.statuses.insert(id, status);
        self.last_seen.insert(id, tick);
    }

    /// Returns the latest status that this member, as leader, received from `id`.
    pub(crate) fn status_of(&self, id: MemberId) -> Option<&SenderStatus> {
        self.statuses.get(&id)
    }

    /// Returns the tick of the last message that this member, as leader, received from `id`, or 0 if there
    /// was none.
    pub(crate) fn last_seen_tick(&self, id: MemberId) -> u64 {
        self.last_seen.get(&id).copied().unwrap_or(0)
    }

    /// Like [`Membership::last_seen_tick`], but for a new learner, returns the tick of the last change.
    pub(crate) fn silent_since_tick(&self, id: MemberId) -> u64 {
        let is_new = self.is_learner(id) && !self.last_seen.contains_key(&id);
        if is_new { self.changed_tick } else { self.last_seen_tick(id) }
    }

    /// Returns the lowest snapshot index among the data members. `leader_index` is the leader's own snapshot
    /// index, which `statuses` does not contain.
    pub(crate) fn min_snapshot_index(&self, leader: MemberId, leader_index: LogIndex) -> LogIndex {
        let snapshot_index = |id: MemberId| {
            if id == leader {
                leader_index
            } else {
                self.statuses.get(&id).map_or(LogIndex::ZERO, |status| status.snapshot_index)
            }
        };
        self.all_ids()
            .into_iter()
            .filter(|id| !self.is_witness(*id))
            .map(snapshot_index)
            .min()
            .unwrap_or_default()
    }

    /// Returns true if joint consensus has ended and all voters other than `except` have durably committed
    /// the current configuration.
    fn is_durable_on_all_voters(&self, except: MemberId) -> bool {
        let current = self.current();
        let has_committed = |id: MemberId| {
            id == except
                || self.statuses.get(&id).is_some_and(|status| status.conf_index >= self.last_change_index())
        };
        current.voters_outgoing.is_empty() && member_ids(&current.voters).all(has_committed)
    }
}

impl RaftGroup {
    /// Sets the membership that the group should have. Only the leader acts on it.
    pub(crate) fn set_desired_membership(&mut self, desired: DesiredMembership) {
        self.membership.desired = desired;
    }

    /// Returns true if the current configuration equals the desired one.
    pub(crate) fn has_desired_membership(&self) -> bool {
        let current = self.membership.current();
        let set = |ids: &[u64]| member_ids(ids).collect::<BTreeSet<MemberId>>();
        let desired = &self.membership.desired;
        let same = set(&current.voters) == desired.voters() && set(&current.learners) == desired.learners;
        same && current.voters_outgoing.is_empty()
    }

    /// Returns true if this member is a voter in the current configuration.
    pub(crate) fn is_voter(&self) -> bool {
        self.membership.is_voter(self.id)
    }

    /// Returns true if this member is a voter and the group has other members. During joint consensus, a
    /// voter in the outgoing configuration also counts as a voter.
    pub(crate) fn votes_for_others(&self) -> bool {
        let current = self.membership.current();
        let voters = || current.voters.iter().chain(&current.voters_outgoing);
        voters().any(|id| *id == self.id.0) && voters().chain(&current.learners).any(|id| *id != self.id.0)
    }

    /// Returns the progress of the other data members. The result is empty unless this member is the leader.
    pub(crate) fn followers(&self) -> Vec<Follower> {
        if !self.is_leader() {
            return Vec::new();
        }
        let follower = |id: MemberId| {
            let matched = self.match_index(id)?;
            let last_seen = self.membership.last_seen.get(&id)?;
            let is_online =
                self.membership.is_voter(id) && self.is_up_to_date(id) && !self.is_member_halted(id);
            let idle_us = (self.ticks - last_seen) * self.config.tick_us;
            let applied = self.membership.statuses.get(&id)?.applied_index;
            // A WAIT that has moved here concerns a write of an earlier term.
            let has_earlier_terms = matched.min(applied) >= self.leader_state.as_ref()?.first_index;
            let acked_offset =
                if has_earlier_terms { self.apply_state.offset_at(matched.min(applied)) } else { Some(0) };
            Some(Follower { id, acked_offset, is_online, idle_us })
        };
        let others = self.membership.all_ids().into_iter().filter(|id| *id != self.id);
        others.filter(|id| !self.membership.is_witness(*id)).filter_map(follower).collect()
    }

    /// Proposes the next configuration change toward the desired membership, if one is possible now.
    pub(super) fn reconcile_membership(&mut self, out: &mut GroupReady) {
        let busy = self.raft.raft.has_pending_conf() || self.raft.raft.lead_transferee.is_some();
        let (desired_voters, learners) =
            (self.membership.desired.voters(), &self.membership.desired.learners);
        if desired_voters.is_empty()
            || busy
            || self.has_desired_membership()
            || self.applied_index < self.commit_index()
        {
            return;
        }
        let current = self.membership.current();
        if !current.voters_outgoing.is_empty() {
            return;
        }
        let is_new = |id: &&MemberId| !self.membership.is_voter(**id) && !self.membership.is_learner(**id);
        let responds = |id: &&MemberId| self.is_responding(**id);
        let mut change = ConfChangeV2::default();
        let mut add = |kind: ConfChangeType, id: MemberId| {
            let mut single = ConfChangeSingle::default();
            single.set_change_type(kind);
            single.node_id = id.0;
            change.changes.push(single);
        };
        if let Some(id) = desired_voters.iter().chain(learners).find(is_new) {
            add(ConfChangeType::AddLearnerNode, *id);
        } else {
            let mut to_promote: Vec<MemberId> =
                desired_voters.iter().filter(|id| !self.membership.is_voter(**id)).copied().collect();
            let expected = to_promote.len();
            to_promote.retain(|id| self.can_promote(*id));
            let all_ready = to_promote.len() == expected;
            // A sole voter does not promote a single learner while more voters are expected. The result would
            // be a group of two voters, which stops if either one fails.
            let is_pair = current.voters.len() == 1 && to_promote.len() == 1;
            let is_premature = is_pair && (!all_ready || self.membership.desired.witness_pending);
            if expected > 0 && (to_promote.is_empty() || is_premature) {
                return;
            }
            for id in &to_promote {
                add(ConfChangeType::AddNode, *id);
            }
            // Remove members only after all new voters are ready. The leader never removes itself; it
            // transfers leadership first.
            let is_unwanted = |id: &MemberId| !desired_voters.contains(id) && *id != self.id;
            let keeps_quorum = desired_voters.iter().filter(responds).count() > desired_voters.len() / 2;
            let may_remove = all_ready && keeps_quorum && !self.membership.desired.witness_pending;
            let members = member_ids(&current.voters).chain(member_ids(&current.learners));
            for id in members.filter(is_unwanted).filter(|_| may_remove) {
                if !learners.contains(&id) {
                    add(ConfChangeType::RemoveNode, id);
                } else if self.membership.is_voter(id) {
                    add(ConfChangeType::AddLearnerNode, id);
                }
            }
            // Use joint consensus even if only one voter changes. A candidate that has not applied this
            // change still counts votes in the old configuration. Its voters that are not recovering overlap
            // every quorum of that configuration, but not every quorum of the new one (see `election`).
            change.set_transition(ConfChangeTransition::Implicit);
        }
        if change.changes.is_empty() && desired_voters.contains(&self.id) {
            return;
        }
        if change.changes.is_empty() {
            let successors = self.membership.desired.data_voters.iter().filter(responds);
            let successors =
                successors.filter(|id| self.membership.is_voter(**id) && !self.is_member_halted(**id));
            if let Some(&to) = successors.min_by_key(|id| Reverse(self.leader_rank(**id))) {
                self.transfer_leadership(to, out);
            }
            return;
        }
        // A dropped proposal is retried on a later tick.
        let _ignored = self.raft.propose_conf_change(Vec::new(), change);
    }

    /// Returns true if a member lags by only a few entries, or keeps pace. A member with an empty log never
    /// qualifies, however short the leader's log is, because it still needs a snapshot.
    fn is_up_to_date(&self, id: MemberId) -> bool {
        self.match_index(id).is_some_and(|matched| {
            matched > LogIndex::ZERO
                && (matched + MAX_LAG_ENTRIES >= self.commit_index() || self.keeps_pace(matched))
        })
    }

    /// Returns true if a learner has caught up enough to become a voter.
    ///
    /// A new witness does not have the entries from before it joined, so it cannot send them to a lagging
    /// data member. A witness is therefore promoted only if every desired data voter is up to date and
    /// already votes. A group with a sole voter is the exception: it promotes a data member and a witness
    /// together. Whichever of the two is new, the data member must have all entries that precede the
    /// witness's log.
    fn can_promote(&self, id: MemberId) -> bool {
        if !self.is_up_to_date(id) {
            return false;
        }
        if !self.membership.is_witness(id) {
            let is_responding_witness = |other: &MemberId| {
                self.membership.status_of(*other).is_some_and(|status| status.witness_base.is_some())
                    && self.is_responding(*other)
            };
            let mut witnesses = self.membership.all_ids().into_iter().filter(is_responding_witness);
            return witnesses.all(|witness| self.can_catch_up_from(id, witness));
        }
        let is_sole_voter = self.membership.current().voters.len() == 1;
        self.membership.desired.data_voters.iter().all(|&data_voter| {
            (self.membership.is_voter(data_voter) || is_sole_voter)
                && self.is_up_to_date(data_voter)
                && self.can_catch_up_from(data_voter, id)
        })
    }

    /// Returns true if the log of `data_member` reaches the start of the log of `witness`. Otherwise the two
    /// could not recover the entries in between after the loss of this leader.
    fn can_catch_up_from(&self, data_member: MemberId, witness: MemberId) -> bool {
        // A status from before the witness's snapshot can arrive after the acknowledgment of that snapshot.
        let is_recent = |status: &&SenderStatus| Some(status.last_id.index) >= self.match_index(witness);
        let base =
            self.membership.status_of(witness).filter(is_recent).and_then(|status| status.witness_base);
        base.is_some_and(|base| self.match_index(data_member) >= Some(base.index))
            || !self.rules.is_enabled(SafetyRule::NoGapBeforeWitness)
    }

    /// Returns true for this leader, and for a member that has sent a message within the election timeout.
    fn is_responding(&self, id: MemberId) -> bool {
        id == self.id || self.membership.last_seen_tick(id) > self.ticks.saturating_sub(self.election_ticks())
    }

    /// Records that a member outside the configuration has contacted this leader. This leader cannot yet
    /// know whether that member was removed, because a newer leader may have added it.
    pub(super) fn on_unknown_member(&mut self, id: MemberId) {
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.unknown_members.entry(id).or_insert(leader_state.round_sent_us);
        }
    }

    /// Notifies removed members that they may shut down. A member without a notice retries.
    ///
    /// A quorum must have acknowledged a heartbeat that was sent after the member's message arrived. That
    /// proves that no newer leader had added the member by then. This leader must have applied all of its own
    /// configuration changes, and must not be about to add the member. All remaining voters must also have
    /// durably committed the removal. Otherwise a power loss could bring back the old configuration, which
    /// needs the removed member's vote.
    pub(super) fn notify_removed_members(&mut self, out: &mut GroupReady) {
        if self.raft.raft.has_pending_conf() {
            return;
        }
        let Some(leader_state) = &mut self.leader_state else { return };
        let acknowledged_round_us = leader_state.confirmed_round_us;
        let is_confirmed = |_: &MemberId, round_us: &mut u64| acknowledged_round_us > Some(*round_us);
        let confirmed: Vec<_> = leader_state.unknown_members.extract_if(.., is_confirmed).collect();
        for (id, _) in confirmed {
            let is_durable = self.membership.is_durable_on_all_voters(self.id)
                || !self.rules.is_enabled(SafetyRule::DelayRemoval);
            if is_durable && !self.membership.contains(id) && !self.membership.desired_ids().contains(&id) {
                out.messages.push(self.envelope_to(id, MessageBody::MemberRemoved));
            }
        }
    }

    /// Returns true if a removal notice may come from a leader that does not know this member yet. That
    /// happens if a majority has lost the entry that added the member, and the leader's topology is outdated.
    pub(super) fn is_outdated_removal(&self, sender: SenderStatus) -> bool {
        if self.kind == MemberKind::Meta {
            // A removed metadata member receives no newer topology, so it must trust the notice.
            return false;
        }
        let desired = self.membership.desired_ids();
        if self.membership.all_ids().is_empty() {
            return desired.contains(&self.id);
        }
        // After a restore from an old copy, the group's indexes can be lower than this member's. The notice
        // is still valid if the topology confirms it.
        let has_left_topology = !desired.is_empty() && !desired.contains(&self.id);
        self.membership.contains(self.id)
            && sender.conf_index < self.membership.last_change_index()
            && !has_left_topology
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overtaken_status_does_not_lower_the_applied_index() {
        let (id, mut membership) = (MemberId(2), Membership::new(LogIndex::ZERO, ConfState::default()));
        let mut record = |index: u64, tick: u64| {
            let status = SenderStatus { applied_index: LogIndex(index), ..SenderStatus::default() };
            membership.record_status(id, status, tick);
            membership.statuses[&id].applied_index.0
        };
        assert_eq!([record(9, 100), record(8, 101), record(3, 100 + REORDER_TICKS)], [9, 9, 3]);
    }
}
