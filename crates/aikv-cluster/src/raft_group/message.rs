//! Messages between members of a Raft group. A [`RaftMessage`] holds a message of the `raft` crate or one of
//! this crate's own messages, together with the sender's log and snapshot indexes.

use super::LeaderView;
use super::storage::LogId;
use crate::ids::{LogIndex, MemberId, Term};
use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

/// The sender's log state, attached to every [`RaftMessage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SenderStatus {
    /// The last entry of the sender's log.
    pub(crate) last_id: LogId,
    /// The sender may be missing entries that it acknowledged.
    pub(crate) lost_tail: bool,
    /// Index of the newest configuration change that the sender has applied and durably committed.
    pub(crate) conf_index: LogIndex,
    /// Index of the sender's newest durable snapshot.
    pub(crate) snapshot_index: LogIndex,
    /// The lowest snapshot index among the data members if the sender is the leader, and 0 otherwise.
    pub(crate) min_snapshot_index: LogIndex,
    /// Index up to which the sender's state machine has applied the log. Clients can read the writes up to
    /// this index.
    pub(crate) applied_index: LogIndex,
    /// The sender's last compacted entry if the sender is a witness, and `None` otherwise.
    pub(crate) witness_base: Option<LogId>,
}

/// The content of a [`RaftMessage`].
#[derive(Clone, Debug)]
pub(crate) enum MessageBody {
    /// A message of the `raft` crate.
    Raft(Box<Message>),
    /// A recovering member requests the leader's last index. The field is the request ID. A removed member
    /// sends ID 0 to learn whether it may shut down.
    RecoveryRequest(u64),
    /// The leader's response, sent after it has reset the member's replication progress.
    RecoveryResponse {
        request_id: u64,
        /// The leader's term.
        term: Term,
        /// The leader's last index. Recovery ends when the member has acknowledged the log up to this index.
        last_index: LogIndex,
    },
    /// The sender is not a voter. Sent in response to a recovery request.
    NotVoter,
    /// The receiver was removed from the group and may delete its log.
    MemberRemoved,
    /// The leader has committed the entry `committed`, which is from the leader's current term.
    CommitNotice {
        committed: LogId,
        /// The receiver must send [`MessageBody::ApplyReport`] once it has applied the entry.
        wants_report: bool,
    },
    /// Reports to the leader that the sender's applied index has advanced. The index is in the sender's
    /// status.
    ApplyReport,
    /// The sender could not apply an entry, and needs a snapshot that covers the log up to this index.
    SnapshotRequest(LogIndex),
    /// The sender needs the leader's commit index for its reads. The field is the request ID.
    ReadRequest(u64),
    /// The leader's response, which also serves as a [`MessageBody::CommitNotice`].
    ReadResponse { id: u64, committed: LogId, leader: LeaderView },
}

/// Returns true for the heartbeat response of a member whose disk is stalled. The mark is the `reject` field,
/// which `raft` ignores in this type of message.
pub(super) fn is_stalled_response(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse && message.reject
}

impl RaftMessage {
    pub(crate) fn is_from_stalled_disk(&self) -> bool {
        matches!(&self.body, MessageBody::Raft(message) if is_stalled_response(message))
    }

    /// Returns true if the message is an append or a snapshot.
    pub(crate) fn has_log_data(&self) -> bool {
        matches!(&self.body, MessageBody::Raft(message)
            if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgSnapshot))
    }

    /// Moves the entries of `earlier` to the front of this message, if both are appends and this one
    /// continues the other. Otherwise returns false, and changes nothing.
    pub(crate) fn try_prepend(&mut self, earlier: &mut RaftMessage) -> bool {
        let (MessageBody::Raft(first), MessageBody::Raft(next)) = (&mut earlier.body, &mut self.body) else {
            return false;
        };
        let continues = [first.msg_type, next.msg_type] == [MessageType::MsgAppend; 2]
            && (first.from, first.to, first.term) == (next.from, next.to, next.term)
            && first.index + first.entries.len() as u64 == next.index;
        if continues {
            for entry in next.take_entries().into_iter() {
                first.entries.push(entry);
            }
            first.commit = next.commit;
            std::mem::swap(first, next);
        }
        continues
    }

    /// Returns the payloads of the entries in this message.
    pub fn payloads(&self) -> impl Iterator<Item = &Bytes> {
        let entries = if let MessageBody::Raft(message) = &self.body { message.get_entries() } else { &[] };
        entries.iter().map(|entry| &entry.data)
    }

    /// Returns the `data` field of the snapshot in this message, if it is a snapshot message.
    pub fn snapshot_data(&self) -> Option<&Bytes> {
        match &self.body {
            MessageBody::Raft(message) if message.get_msg_type() == MessageType::MsgSnapshot => {
                Some(&message.get_snapshot().data)
            }
            _ => None,
        }
    }

    /// Replaces the `data` field of the snapshot. Call this only on a snapshot message.
    pub fn set_snapshot_data(&mut self, data: Bytes) {
        if let MessageBody::Raft(message) = &mut self.body {
            message.mut_snapshot().data = data;
        }
    }
}

/// A message from one member of a Raft group to another.
#[derive(Clone, Debug)]
pub struct RaftMessage {
    /// The sending member.
    pub from: MemberId,

    /// The receiving member.
    pub to: MemberId,
    pub(crate) status: SenderStatus,
    pub(crate) body: MessageBody,
}
