//! Checks the messages of other members. `raft` trusts its input, and panics on many messages that no correct
//! member sends. A message that passes these checks must not trip any assertion, in `raft` or in this crate.

use super::{LogId, MessageBody, RaftGroup, RaftMessage};
use crate::ids::{LogIndex, MemberId, Term};
use raft::StateRole;
use raft::eraftpb::{ConfState, Message, MessageType};
use std::collections::BTreeSet;

/// Limit for terms and indexes, so that arithmetic on them cannot overflow.
const MAX_NUMBER: u64 = 1 << 62;

/// The reason why a message was ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidMessage {
    #[error("the sender's ID is invalid")]
    Sender,
    #[error("members do not exchange this kind of message")]
    Kind,
    #[error("a term or an index is out of range")]
    Range,
    #[error("the entries are not in order")]
    Entries,
    #[error("the snapshot is malformed")]
    Snapshot,
    #[error("the sender acknowledges entries that do not exist")]
    Acknowledgment,
}

fn require(is_valid: bool, error: InvalidMessage) -> Result<(), InvalidMessage> {
    if is_valid { Ok(()) } else { Err(error) }
}

/// Returns true if configuration changes can produce `members`.
pub(super) fn is_valid_configuration(members: &ConfState) -> bool {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave, .. } = members;
    let are_distinct = |lists: &[&Vec<u64>]| {
        let mut seen = BTreeSet::from([raft::INVALID_ID]);
        lists.iter().copied().flatten().all(|id| seen.insert(*id))
    };
    !voters.is_empty()
        && are_distinct(&[voters, learners, learners_next])
        && are_distinct(&[voters_outgoing, learners])
        && learners_next.iter().all(|id| voters_outgoing.contains(id))
        && !(*auto_leave && voters_outgoing.is_empty())
}

fn has_ordered_entries(append: &Message) -> bool {
    let prev = LogId { term: Term(append.log_term), index: LogIndex(append.index) };
    let last = append.entries.iter().map(LogId::of).try_fold(prev, |prev, next| {
        (next.index == prev.index + 1 && next.term >= prev.term.max(Term(1))).then_some(next)
    });
    // In `raft`, term 0 matches every index outside the log.
    (append.log_term == 0) == (append.index == 0) && last.is_some_and(|last| last.term.0 <= append.term)
}

impl RaftGroup {
    pub(super) fn validate(&self, envelope: &RaftMessage) -> Result<(), InvalidMessage> {
        require(![raft::INVALID_ID, self.id.0].contains(&envelope.from.0), InvalidMessage::Sender)?;
        require(envelope.status.min_snapshot_index.0 < MAX_NUMBER, InvalidMessage::Range)?;
        match &envelope.body {
            MessageBody::Raft(message) => self.validate_raft_message(message),
            MessageBody::CommitNotice { committed, .. } | MessageBody::ReadResponse { committed, .. } => {
                require(committed.term.0 > 0, InvalidMessage::Range)
            }
            _ => Ok(()),
        }
    }

    fn validate_raft_message(&self, message: &Message) -> Result<(), InvalidMessage> {
        // `raft` treats a message of term 0 as local, and skips its checks of the term.
        require((1..MAX_NUMBER).contains(&message.term), InvalidMessage::Range)?;
        require(message.index.max(message.reject_hint) < MAX_NUMBER, InvalidMessage::Range)?;
        require(message.priority == 0 && message.request_snapshot == 0, InvalidMessage::Kind)?;
        match message.get_msg_type() {
            MessageType::MsgAppend => require(has_ordered_entries(message), InvalidMessage::Entries),
            MessageType::MsgAppendResponse if self.is_leader() && Term(message.term) == self.term() => {
                require(message.index <= self.last_index().0, InvalidMessage::Acknowledgment)
            }
            MessageType::MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                require((1..MAX_NUMBER).contains(&metadata.index), InvalidMessage::Range)?;
                require((1..=message.term).contains(&metadata.term), InvalidMessage::Range)?;
                require(is_valid_configuration(metadata.get_conf_state()), InvalidMessage::Snapshot)
            }
            MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgTimeoutNow => Ok(()),
            _ => Err(InvalidMessage::Kind),
        }
    }

    /// Returns true if a message could make this member the leader before its log is persisted, which fails
    /// an assertion in `raft`.
    pub(super) fn could_elect_too_early(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgTimeoutNow => self.is_incomplete_sole_voter(),
            MessageType::MsgRequestVoteResponse => {
                self.raft.raft.state == StateRole::Candidate && self.persisted_index() < self.last_index()
            }
            _ => false,
        }
    }

    /// Handles the rejection of an append if it denies entries that its sender has acknowledged. Returns
    /// false for any other message.
    ///
    /// `raft` 0.7 would probe below the match index (raft-rs pull request 557), and might send a needless
    /// snapshot. Such a rejection is normally older than the acknowledgment. Ignoring it is not enough,
    /// because a member that has really lost the entries would then never get them again.
    pub(super) fn handle_rejection_below_match(&mut self, message: &Message) -> bool {
        let is_rejection = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        if !is_rejection || !self.is_leader() || Term(message.term) != self.term() {
            return false;
        }
        let (from, log) = (MemberId(message.from), &self.raft.raft.raft_log);
        let hint = match message.log_term {
            0 => message.reject_hint,
            term => log.find_conflict_by_term(message.reject_hint, term).0,
        };
        let probe_index = LogIndex(hint.min(message.index.saturating_sub(1)));
        let Some(index) = self.match_index(from).filter(|matched| *matched > probe_index) else {
            return false;
        };
        let acknowledged = LogId { term: Term(log.term(index.0).unwrap_or_default()), index };
        if self
            .membership
            .status_of(from)
            .is_none_or(|status| !super::election::reaches(status.last_id, acknowledged))
        {
            self.forget_acknowledgments(from);
        }
        true
    }
}
