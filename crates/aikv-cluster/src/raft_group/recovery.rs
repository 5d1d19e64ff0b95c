//! Catch-up of a member that may have lost acknowledged entries.
//!
//! Standard Raft fsyncs entries before acknowledging them. Unless `appendfsync` is `always`, a shard member
//! acknowledges after `write`, so a power loss can remove the tail of its log. Such a member keeps its ID and
//! data but is *recovering* until it has caught up: the leader discards its earlier acknowledgments, and its
//! vote does not prove that a candidate has all committed entries.

use super::{GroupReady, MessageBody, RaftGroup, WalBatch};
use raft::eraftpb::{Message, MessageType};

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

impl RaftGroup {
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
}
