//! Elections and catch-up when members may have lost acknowledged entries.
//!
//! Standard Raft fsyncs entries before acknowledging them. Unless `appendfsync` is `always`, a shard member
//! acknowledges after `write`, so a power loss can remove the tail of its log. Such a member keeps its ID and
//! data but is *recovering* until it has caught up: the leader discards its earlier acknowledgments, and its
//! vote does not prove that a candidate has all committed entries.
//!
//! If a majority is recovering, no such proof is possible. A candidate then wins only after **all** voters
//! have responded and none has a more up-to-date log.

use super::safety_rules::SafetyRule;
use super::{GroupEvent, GroupReady, MemberKind, MessageBody, RaftGroup, SenderStatus, WalBatch};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a member that may be missing entries that it acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryState {
    /// ID of the current recovery request.
    request_id: u64,
    /// The apparent leader, or 0. Needed because a member without a log has no membership to send requests
    /// to.
    leader_hint: u64,
    /// From the recovery response: the leader's member ID, its term and its last index.
    target: Option<(u64, u64, u64)>,
}

impl RecoveryState {
    pub fn new(request_id: u64) -> RecoveryState {
        RecoveryState { request_id, leader_hint: 0, target: None }
    }
}

/// The responses to one round of PreVote or RequestVote. Granted votes are withheld from `raft` until they
/// are safe to count.
#[derive(Default)]
pub struct VoteTally {
    /// Number of PreVote rounds started. PreVote does not increase the term, so this distinguishes its
    /// rounds.
    pub pre_vote_rounds: u64,
    /// The round being tallied: term, whether it is a PreVote, and the PreVote round number.
    round: (u64, bool, u64),
    responses: BTreeMap<u64, SenderStatus>,
    granted: BTreeSet<u64>,
    /// Granted votes that have not been passed to `raft` yet.
    withheld: Vec<Message>,
    /// The term whose election relied on recovering voters, or 0.
    lossy_term: u64,
}

/// Whether the votes received so far may be counted.
#[derive(PartialEq, Eq)]
enum VoteResult {
    /// More responses are needed.
    Pending,
    /// The candidate has every committed entry.
    Safe,
    /// The candidate has the most up-to-date surviving log, but committed entries may have been lost.
    Lossy,
}

impl RaftGroup {
    // ---- recovery ----

    /// Sends a recovery request to all other members while this member is recovering and has no response yet.
    /// A removed member does the same, to learn when it may shut down.
    pub(super) fn send_recovery_requests(&self, out: &mut GroupReady) {
        let (request_id, leader_hint) = match self.recovery {
            Some(RecoveryState { request_id, leader_hint, target: None }) => (request_id, leader_hint),
            None if self.was_removed() => (0, 0),
            _ => return,
        };
        let mut others = self.membership.all_ids();
        others.insert(leader_hint);
        let others = others.into_iter().filter(|id| *id != self.id && *id != 0);
        out.messages.extend(others.map(|id| self.envelope_to(id, MessageBody::RecoveryRequest(request_id))));
    }

    fn was_removed(&self) -> bool {
        !self.membership.contains(self.id) && !self.membership.all_ids().is_empty()
    }

    /// Handles a recovery request on the leader: resets the member's progress, which discards its earlier
    /// acknowledgments, and responds with the last index.
    pub(super) fn on_recovery_request(&mut self, from: u64, request_id: u64, out: &mut GroupReady) {
        if !self.is_leader() {
            return;
        }
        if !self.membership.contains(from) {
            return self.maybe_notify_removed(from, out);
        }
        let (last_index, term) = (self.raft.raft.raft_log.last_index(), self.raft.raft.term);
        let Some(progress) = self.raft.raft.mut_prs().get_mut(from) else { return };
        progress.matched = 0;
        progress.become_probe();
        progress.next_idx = last_index + 1;
        out.messages
            .push(self.envelope_to(from, MessageBody::RecoveryResponse { request_id, term, last_index }));
    }

    pub(super) fn on_recovery_response(&mut self, from: u64, request_id: u64, term: u64, last_index: u64) {
        let local_term = self.raft.raft.term;
        if let Some(recovery) = &mut self.recovery
            && recovery.request_id == request_id
            && recovery.target.is_none()
            && term >= local_term
        {
            recovery.target = Some((from, term, last_index));
        }
    }

    /// Returns true if a message may be passed to `raft`. A recovering member accepts messages from a leader
    /// only after that leader has reset its progress.
    pub(super) fn should_accept(&mut self, message: &mut Message) -> bool {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot, MsgTimeoutNow};
        let msg_type = message.get_msg_type();
        let (local_term, last_index) = (self.raft.raft.term, self.raft.raft.raft_log.last_index());
        if msg_type == MsgHeartbeat {
            // The leader may remember a match index for entries that this member no longer has, and `raft`
            // panics on a commit index beyond its log.
            message.commit = message.commit.min(last_index);
        }
        let Some(recovery) = &mut self.recovery else { return true };
        if msg_type == MsgTimeoutNow {
            return false;
        }
        // Let `raft` respond to a stale leader, which makes that leader step down.
        if !matches!(msg_type, MsgAppend | MsgHeartbeat | MsgSnapshot) || message.term < local_term {
            return true;
        }
        let Some((leader, term, _)) = recovery.target else {
            recovery.leader_hint = message.from;
            self.raft.raft.election_elapsed = 0;
            return false;
        };
        if message.term > term {
            self.recovery_request_id += 1;
            *recovery = RecoveryState::new(self.recovery_request_id);
            return false;
        }
        message.from == leader && message.term == term
    }

    /// Restarts recovery if the term has advanced, because the response of the previous leader no longer
    /// applies.
    pub(super) fn restart_recovery_on_new_term(&mut self) {
        let term = self.raft.raft.term;
        if let Some(RecoveryState { target: Some((_, target_term, _)), .. }) = self.recovery
            && term > target_term
        {
            self.recovery_request_id += 1;
            self.recovery = Some(RecoveryState::new(self.recovery_request_id));
        }
    }

    /// Ends recovery when `messages` acknowledge the last index from the recovery response.
    pub(super) fn maybe_finish_recovery(&mut self, messages: &[Message], batch: &mut WalBatch) {
        let Some(RecoveryState { target: Some((leader, term, last_index)), .. }) = self.recovery else {
            return;
        };
        let acks_target = |message: &Message| {
            message.get_msg_type() == MessageType::MsgAppendResponse
                && (message.to, message.term, message.reject) == (leader, term, false)
                && message.index >= last_index
        };
        if messages.iter().any(acks_target) {
            self.finish_recovery(batch);
            // As after a restart, the member may have granted a lease before it lost power.
            self.vote_blackout_ticks = self.config.election_ticks + 1;
        }
    }

    fn finish_recovery(&mut self, batch: &mut WalBatch) {
        self.recovery = None;
        self.raft.mut_store().log.lost_tail = false;
        batch.lost_tail = Some(false);
    }

    /// Clears the lost-tail flag of a leader once its first entry is committed, because its log is now
    /// authoritative.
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

    // ---- elections ----

    /// Tallies a vote response. Rejections reach `raft` immediately, and granted votes once they are safe to
    /// count.
    pub(super) fn on_vote_response(&mut self, message: Message, status: SenderStatus) {
        let (term, state) = (self.raft.raft.term, self.raft.raft.state);
        let msg_type = message.get_msg_type();
        let expected = match state {
            StateRole::PreCandidate if msg_type == MessageType::MsgRequestPreVoteResponse => {
                if message.reject { message.term <= term } else { message.term == term + 1 }
            }
            StateRole::Candidate => msg_type == MessageType::MsgRequestVoteResponse && message.term == term,
            _ => false,
        };
        if !expected {
            return self.step_raft(message);
        }
        let is_pre_vote = state == StateRole::PreCandidate;
        let round = (term, is_pre_vote, if is_pre_vote { self.tally.pre_vote_rounds } else { 0 });
        if self.tally.round != round {
            self.tally =
                VoteTally { round, pre_vote_rounds: self.tally.pre_vote_rounds, ..VoteTally::default() };
        }
        self.tally.responses.insert(message.from, status);
        if message.reject {
            self.step_raft(message);
            if self.raft.raft.state != state {
                return;
            }
        } else {
            self.tally.granted.insert(message.from);
            self.tally.withheld.push(message);
        }
        match self.evaluate_votes() {
            VoteResult::Pending => return,
            VoteResult::Safe => self.tally.lossy_term = 0,
            VoteResult::Lossy => self.tally.lossy_term = term,
        }
        for vote in std::mem::take(&mut self.tally.withheld) {
            self.step_raft(vote);
        }
    }

    /// Decides whether the tallied votes preserve the Leader Completeness Property (Raft paper, section 5.4).
    /// This is an extra condition: `raft` still requires a majority.
    fn evaluate_votes(&self) -> VoteResult {
        if !self.rules.is_enabled(SafetyRule::RecoveringVotes) {
            return VoteResult::Safe;
        }
        let (responses, members) = (&self.tally.responses, self.membership.current());
        let local_lost_tail = self.log().lost_tail;
        let is_recovering = |id: u64| {
            if id == self.id {
                local_lost_tail
            } else {
                responses.get(&id).is_some_and(|status| status.lost_tail)
            }
        };
        let has_granted = |id: u64| id == self.id || self.tally.granted.contains(&id);
        let mut result = VoteResult::Safe;
        for voters in [&members.voters, &members.voters_outgoing] {
            let quorum = voters.len() / 2 + 1;
            // This many voters intersect every quorum, so one of them has each committed entry.
            let min_intact = (voters.len() + 1).saturating_sub(quorum);
            if voters.iter().filter(|id| has_granted(**id) && !is_recovering(**id)).count() >= min_intact {
                continue;
            }
            let recovering = voters.iter().filter(|id| is_recovering(**id)).count();
            let all_responded = voters.iter().all(|id| *id == self.id || responses.contains_key(id));
            if recovering < quorum || !all_responded {
                return VoteResult::Pending;
            }
            result = VoteResult::Lossy;
        }
        let log = &self.raft.raft.raft_log;
        let last_id = super::LogId { term: log.last_term(), index: log.last_index() };
        if result == VoteResult::Lossy {
            let newer_log_exists = responses.values().any(|status| status.last_id > last_id);
            // A witness cannot send a snapshot, so some other member's log must reach the start of its own.
            let can_catch_up_member =
                responses.values().any(|status| status.last_id.index >= self.log().base.index);
            if newer_log_exists || (self.kind == MemberKind::Witness && !can_catch_up_member) {
                return VoteResult::Pending;
            }
        }
        result
    }

    /// Ends recovery for a newly elected leader and returns the election event.
    pub(super) fn on_elected(&mut self) -> GroupEvent {
        let term = self.raft.raft.term;
        self.recovery = None;
        GroupEvent::Elected { term, may_have_lost_writes: self.tally.lossy_term == term }
    }
}
