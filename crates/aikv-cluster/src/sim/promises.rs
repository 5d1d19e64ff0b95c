//! Checks each vote and acknowledgment against the sender's disk, at the moment when it is sent. A crash
//! exposes a premature message only in a rare interleaving, which the random faults would miss.

use super::{MessageBody, MessageType, RaftMessage, Sim};
use crate::ids::LogIndex;
use crate::wal::FsyncPolicy;
use raft::eraftpb::Message;

impl Sim {
    /// # Panics
    /// Panics if a crash of the machine `idx` could undo what the message states.
    pub(super) fn assert_backed_by_disk(&self, idx: usize, envelope: &RaftMessage) {
        let MessageBody::Raft(message) = &envelope.body else { return };
        match message.get_msg_type() {
            _ if message.reject => {}
            MessageType::MsgRequestVote => self.assert_vote_is_durable(idx, message.term, message.from),
            MessageType::MsgRequestVoteResponse => self.assert_vote_is_durable(idx, message.term, message.to),
            MessageType::MsgAppendResponse => self.assert_entries_are_stored(idx, message),
            _ => {}
        }
    }

    fn assert_vote_is_durable(&self, idx: usize, term: u64, candidate: u64) {
        let durable = self.machines[idx].disk.durable_hard_state();
        assert!(
            durable.term > term || (durable.term, durable.vote) == (term, candidate),
            "machine {idx} sends its vote for {candidate} in term {term}, but its disk has {durable:?}"
        );
    }

    fn assert_entries_are_stored(&self, idx: usize, ack: &Message) {
        let (machine, index) = (&self.machines[idx], LogIndex(ack.index));
        let written = &machine.disk.written;
        // The leader of a later term may have overwritten the entries.
        if written.hard_state.term > ack.term {
            return;
        }
        let group = machine.group.as_ref().filter(|group| group.term().0 == ack.term);
        let terms = group.and_then(|group| group.log().term_of(index)).zip(written.term_of(index));
        assert!(
            written.hard_state.term == ack.term
                && written.last_id().index >= index
                && terms.is_none_or(|(acknowledged, stored)| acknowledged == stored),
            "machine {idx} acknowledges entry {index} in term {} before it has written both",
            ack.term
        );
        assert!(
            self.fsync_policy(idx) == FsyncPolicy::EverySecond || machine.disk.is_durable(),
            "machine {idx} acknowledges entry {index} before its fsync"
        );
    }
}
