//! Catch-up of a member that may have lost acknowledged entries.
//!
//! Standard Raft fsyncs entries before acknowledging them. Unless `appendfsync` is `always`, a shard member
//! acknowledges entries after the `write` system call, without an fsync. A power loss can therefore remove
//! acknowledged entries from the end of its log. After a power loss, the member keeps its ID and data but is
//! *recovering* until it has caught up. The leader discards the earlier acknowledgments of a recovering
//! member. The vote of a recovering member does not prove that a candidate has all committed entries.

use super::safety_rules::SafetyRule;
use super::{GroupParams, GroupReady, MemberKind, MemberLog, MessageBody, RaftGroup, WalBatch};
use crate::ids::{LogIndex, MemberId, Term};
use raft::eraftpb::{ConfState, Message, MessageType};
use std::collections::BTreeSet;

/// The state of a member that may be missing entries that it acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecoveryState {
    /// ID of the current recovery request.
    request_id: u64,
    /// The member that appears to be the leader. A member without a log does not know the group's membership,
    /// so it needs this hint to address its recovery requests.
    leader_hint: Option<MemberId>,
    /// `None` until the leader has responded.
    target: Option<RecoveryTarget>,
}

/// The leader's recovery response. Recovery ends when the member has acknowledged `last_index` to that
/// leader.
#[derive(Clone, Copy, Debug)]
struct RecoveryTarget {
    leader: MemberId,
    term: Term,
    last_index: LogIndex,
}

/// Spaces out recovery requests. While no leader responds, the interval doubles with each request, up to the
/// election timeout.
#[derive(Default)]
pub(crate) struct RequestBackoff {
    next_tick: u64,
    interval_ticks: u64,
}

impl RecoveryState {
    pub(crate) fn new(request_id: u64) -> RecoveryState {
        RecoveryState { request_id, leader_hint: None, target: None }
    }
}

impl RaftGroup {
    /// Sends a recovery request to all other members while this member is recovering and has no response yet.
    /// A removed member does the same, to learn when it may shut down.
    pub(super) fn send_recovery_requests(&mut self, out: &mut GroupReady) {
        let (request_id, leader_hint) = match self.recovery {
            Some(RecoveryState { request_id, leader_hint, target: None }) => (request_id, leader_hint),
            None if self.was_removed() => (0, None),
            _ if self.is_abandoned_witness() => (0, None),
            // A learner never campaigns, so a node that was forgotten while it was down has to ask.
            None if self.kind == MemberKind::Meta && !self.is_voter() && !self.has_leader() => (0, None),
            _ => return,
        };
        let (max_ticks, backoff) = (self.election_ticks(), &mut self.recovery_backoff);
        if self.ticks < backoff.next_tick {
            return;
        }
        backoff.interval_ticks = (2 * backoff.interval_ticks).clamp(2, max_ticks);
        backoff.next_tick = self.ticks + backoff.interval_ticks;
        let mut others = self.membership.all_ids();
        others.extend(leader_hint);
        if self.known_non_voters.is_some() || self.is_abandoned_witness() {
            others.extend(self.membership.desired_ids());
        }
        let others = others.into_iter().filter(|id| *id != self.id);
        out.messages.extend(others.map(|id| self.envelope_to(id, MessageBody::RecoveryRequest(request_id))));
    }

    /// Records that this member has started from a copy of its directory.
    pub(crate) fn mark_restored(&mut self) {
        self.known_non_voters = Some(BTreeSet::new());
    }

    pub(super) fn on_not_voter(&mut self, from: MemberId) {
        if let Some(non_voters) = &mut self.known_non_voters {
            non_voters.insert(from);
        }
    }

    /// Returns true if the group may have voters that are missing from this member's configuration. That can
    /// happen if the log was discarded or restored from a copy. A restored member can rule out such voters
    /// once every other member in the topology has replied with `NotVoter`.
    pub(super) fn may_have_old_configuration(&self) -> bool {
        let Some(non_voters) = self.known_non_voters.as_ref().filter(|_| self.recovery.is_some()) else {
            return self.log().was_discarded;
        };
        let desired = self.membership.desired_ids();
        let is_confirmed = desired.iter().all(|id| *id == self.id || non_voters.contains(id));
        self.log().was_discarded || desired.is_empty() || !is_confirmed
    }

    fn was_removed(&self) -> bool {
        !self.membership.contains(self.id) && !self.membership.all_ids().is_empty()
    }

    /// Returns true if this member is a witness that is not listed in the topology and has no contact with a
    /// leader. The group may have removed the witness without notifying it, or may never have added it.
    /// Returns false for a witness that is a voter, because a voter detects its removal when it campaigns.
    fn is_abandoned_witness(&self) -> bool {
        if self.kind != MemberKind::Witness || self.is_voter() || self.has_leader() {
            return false;
        }
        let desired = self.membership.desired_ids();
        !desired.is_empty() && !desired.contains(&self.id)
    }

    /// Handles a recovery request on the leader: resets the member's progress, which discards its earlier
    /// acknowledgments, and responds with the last index.
    pub(super) fn on_recovery_request(&mut self, from: MemberId, request_id: u64, out: &mut GroupReady) {
        if !self.is_leader() {
            if !self.is_voter() {
                out.messages.push(self.envelope_to(from, MessageBody::NotVoter));
            }
            return;
        }
        if !self.membership.contains(from) {
            return self.on_unknown_member(from);
        }
        let (last_index, term) = (self.last_index(), self.term());
        self.forget_acknowledgments(from);
        out.messages
            .push(self.envelope_to(from, MessageBody::RecoveryResponse { request_id, term, last_index }));
    }

    pub(super) fn forget_acknowledgments(&mut self, id: MemberId) {
        let last_index = self.last_index();
        let Some(progress) = self.raft.raft.mut_prs().get_mut(id.0) else { return };
        progress.matched = 0;
        progress.become_probe();
        progress.next_idx = last_index.0 + 1;
    }

    pub(super) fn on_recovery_response(
        &mut self,
        from: MemberId,
        request_id: u64,
        term: Term,
        last_index: LogIndex,
    ) {
        let local_term = self.term();
        if let Some(recovery) = &mut self.recovery
            && recovery.request_id == request_id
            && recovery.target.is_none()
            && term >= local_term
        {
            recovery.target = Some(RecoveryTarget { leader: from, term, last_index });
        }
    }

    /// Returns true if a message may be passed to `raft`. A recovering member first waits for the leader's
    /// recovery response, which shows that the leader has discarded the member's earlier acknowledgments.
    /// Only then does the member accept that leader's messages.
    pub(super) fn should_accept(&mut self, message: &mut Message) -> bool {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot, MsgTimeoutNow};
        let msg_type = message.get_msg_type();
        let (from, term) = (MemberId(message.from), Term(message.term));
        let local_term = self.term();
        if msg_type == MsgHeartbeat {
            // Cap the heartbeat's commit index at the end of the local log. The leader may assume that this
            // member still has entries that it has lost, and `raft` panics on a commit index beyond its log.
            message.commit = message.commit.min(self.last_index().0);
        }
        let Some(recovery) = &mut self.recovery else { return true };
        if msg_type == MsgTimeoutNow {
            return false;
        }
        // Let `raft` respond to a stale leader, which makes that leader step down.
        if !matches!(msg_type, MsgAppend | MsgHeartbeat | MsgSnapshot) || term < local_term {
            return true;
        }
        let Some(target) = recovery.target else {
            // Send the next recovery request without backoff. A leader exists, and it may need this member
            // for its quorum.
            self.recovery_backoff = RequestBackoff::default();
            recovery.leader_hint = Some(from);
            self.raft.raft.election_elapsed = 0;
            return false;
        };
        if term > target.term {
            self.recovery_request_id += 1;
            *recovery = RecoveryState::new(self.recovery_request_id);
            return false;
        }
        from == target.leader && term == target.term
    }

    /// Restarts recovery if the term has advanced, because the response of the previous leader no longer
    /// applies.
    pub(super) fn restart_recovery_on_new_term(&mut self) {
        if let Some(RecoveryState { target: Some(target), .. }) = self.recovery
            && self.term() > target.term
        {
            self.restart_recovery();
        }
    }

    /// Resumes recovery if this member was elected while recovering, and stepped down before it committed an
    /// entry. Without this step, the member's lost-tail flag would never be cleared, and its votes would
    /// always count as those of a recovering member.
    pub(super) fn resume_recovery_after_leading(&mut self) {
        if self.log().lost_tail && self.rules.is_enabled(SafetyRule::RecoverLostTail) {
            self.restart_recovery();
        }
    }

    fn restart_recovery(&mut self) {
        self.recovery_request_id += 1;
        self.recovery = Some(RecoveryState::new(self.recovery_request_id));
    }

    /// Restarts a recovering witness with an empty log, under the same ID, and returns the WAL batch that
    /// persists the empty log. The witness keeps its term and vote. Discarding the log is safe, because the
    /// vote of a recovering member proves nothing about the log.
    pub(crate) fn discard_log(&mut self, incarnation: u64) -> WalBatch {
        assert!(self.log().lost_tail, "only a recovering member may discard its log");
        let mut log = MemberLog::default();
        (log.hard_state.term, log.hard_state.vote) = (self.raft.raft.term, self.raft.raft.vote);
        (log.lost_tail, log.promise) = (true, self.log().promise);
        let batch = log.to_wal_batch();
        let (id, kind, config, rules) = (self.id, self.kind, self.config, self.rules);
        let seed = self.rng.next_u64();
        let empty = RaftGroup::new(GroupParams { id, kind, log, incarnation, config, rules, seed });
        let old = std::mem::replace(self, empty);
        (self.membership, self.timing) = (old.membership, old.timing);
        self.keep_forgotten_promise();
        self.membership.reset(LogIndex::ZERO, ConfState::default());
        // A response to an earlier request must not match.
        self.recovery_request_id = old.recovery_request_id;
        self.restart_recovery();
        batch
    }

    /// Ends recovery if one of the outgoing `messages` acknowledges the last index from the leader's recovery
    /// response.
    pub(super) fn maybe_finish_recovery(&mut self, messages: &[Message], batch: &mut WalBatch) {
        let Some(RecoveryState { target: Some(target), .. }) = self.recovery else {
            return;
        };
        let acks_target = |message: &Message| {
            message.get_msg_type() == MessageType::MsgAppendResponse
                && !message.reject
                && MemberId(message.to) == target.leader
                && Term(message.term) == target.term
                && LogIndex(message.index) >= target.last_index
        };
        if messages.iter().any(acks_target) {
            self.finish_recovery(batch);
            // A restored directory does not show what the member has promised since the copy was made.
            self.keep_forgotten_promise();
        }
    }

    fn finish_recovery(&mut self, batch: &mut WalBatch) {
        self.recovery = None;
        self.raft.mut_store().log.lost_tail = false;
        self.raft.mut_store().log.was_discarded = false;
        batch.lost_tail = Some(false);
    }

    /// Commits the leader's log without the only other voter, if that voter has lost its log and waits for a
    /// new snapshot. The snapshot contains the primary's uncommitted tail, so it waits for a commit, which
    /// would otherwise wait for the snapshot.
    ///
    /// With two voters, every election needs this leader's vote, so every later leader has these entries.
    /// Clients still wait for the second copy; see [`RaftGroup::replicated_index`].
    pub(super) fn commit_for_repair(&mut self) {
        if !self.raft.store().snapshot_needed.get() || self.kind != MemberKind::Data {
            return;
        }
        let ConfState { voters, voters_outgoing, .. } = self.membership.current();
        let needs_own_vote = |ids: &[u64]| ids.is_empty() || (ids.len() <= 2 && ids.contains(&self.id.0));
        let has_lost_log = |id: &u64| {
            let status = self.membership.status_of(MemberId(*id));
            status.is_some_and(|status| status.lost_tail && status.last_id.index < self.log().base.index)
        };
        let is_deadlocked =
            needs_own_vote(voters) && needs_own_vote(voters_outgoing) && voters.iter().any(has_lost_log);
        let index = self.persisted_index();
        if let Some(leader_state) = self.leader_state.as_mut().filter(|_| is_deadlocked)
            && self.raft.raft.raft_log.maybe_commit(index.0, leader_state.term.0)
        {
            leader_state.repair_commit = index;
        }
    }

    /// Returns the highest committed index that a majority has stored. The result is below the commit index
    /// only after [`RaftGroup::commit_for_repair`].
    pub(super) fn replicated_index(&self) -> LogIndex {
        let committed = self.commit_index();
        if self.leader_state.as_ref().is_none_or(|leader_state| leader_state.repair_commit < committed) {
            return committed;
        }
        let ConfState { voters, voters_outgoing, .. } = self.membership.current();
        let matched = voters.iter().chain(voters_outgoing).filter_map(|id| self.match_index(MemberId(*id)));
        matched.fold(committed, LogIndex::min)
    }

    /// Clears the lost-tail flag of a leader once the first entry of its term is committed. From then on, the
    /// leader's log is authoritative.
    pub(super) fn maybe_finish_leader_recovery(&mut self, out: &mut GroupReady) {
        let committed = self.commit_index();
        if self.log().lost_tail
            && self.leader_state.as_ref().is_some_and(|leader_state| committed >= leader_state.first_index)
        {
            let mut batch = WalBatch::default();
            self.finish_recovery(&mut batch);
            out.wal_batches.push(batch);
        }
    }
}
