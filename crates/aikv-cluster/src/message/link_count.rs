//! Counts the published messages from one node to another, so that the receiver notices a lost one. Each pair
//! of nodes has its own count, because a shard channel reaches only some nodes. The count outlasts
//! connections, and starts again with the sender's process.

use crate::ids::NodeId;
use std::collections::BTreeMap;

/// The place of a batch among the messages from its sender to its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkPosition {
    /// Identifies the count. This is the sender's time at the first message, in microseconds since boot.
    pub started_us: u64,
    /// The number of messages before the batch.
    pub earlier_count: u64,
    /// The time between the last of those messages and the batch.
    pub quiet_ms: u64,
}

struct SentCount {
    started_us: u64,
    count: u64,
    last_message_us: u64,
}

/// The messages that this node has sent, by receiver.
#[derive(Default)]
pub(crate) struct SentCounts(BTreeMap<NodeId, SentCount>);

impl SentCounts {
    /// Counts a batch of `count` messages. Returns `None` if no message has been sent to that node yet.
    pub(crate) fn advance(&mut self, to: &NodeId, count: u64, now_us: u64) -> Option<LinkPosition> {
        if count > 0 && !self.0.contains_key(to) {
            self.0.insert(to.clone(), SentCount { started_us: now_us, count: 0, last_message_us: now_us });
        }
        let sent = self.0.get_mut(to)?;
        let quiet_ms = now_us.saturating_sub(sent.last_message_us) / 1000;
        let position = LinkPosition { started_us: sent.started_us, earlier_count: sent.count, quiet_ms };
        if count > 0 {
            (sent.count, sent.last_message_us) = (sent.count + count, now_us);
        }
        Some(position)
    }

    pub(crate) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node_id, _| is_member(node_id));
    }
}

/// Messages of another node that this process has not received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissedMessages {
    /// `None` at the first batch from that node, because an earlier process may have received them.
    pub count: Option<u64>,
    /// The minimum age of the last one.
    pub age_ms: u64,
}

struct ReceivedCount {
    started_us: u64,
    count: u64,
}

/// The messages that this node has received or knows to have missed, by sender.
#[derive(Default)]
pub struct ReceivedCounts(BTreeMap<NodeId, ReceivedCount>);

impl ReceivedCounts {
    /// Moves to the end of a batch of `count` messages, and returns the gap before that batch.
    pub fn advance(&mut self, from: NodeId, position: LinkPosition, count: u64) -> Option<MissedMessages> {
        let LinkPosition { started_us, earlier_count, quiet_ms } = position;
        let known = self.0.get(&from).map(|last| if last.started_us == started_us { last.count } else { 0 });
        let received = known.unwrap_or(0);
        // A closed connection can deliver a batch late, after its gap has been reported.
        let end = received.max(earlier_count.saturating_add(count));
        self.0.insert(from, ReceivedCount { started_us, count: end });
        let missed = earlier_count.saturating_sub(received);
        (missed > 0).then_some(MissedMessages { count: known.and(Some(missed)), age_ms: quiet_ms })
    }

    /// Forgets the senders for which `is_kept` returns false.
    pub fn retain(&mut self, is_kept: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node_id, _| is_kept(node_id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_batch_is_a_gap_once_and_a_restart_of_the_sender_is_none() {
        let (node_id, mut sent) = (NodeId::from("a"), SentCounts::default());
        let mut received = ReceivedCounts::default();
        let mut receive = |position: Option<LinkPosition>, count| {
            received.advance(node_id.clone(), position.expect("a count"), count)
        };
        assert_eq!(sent.advance(&node_id, 0, 0), None);
        sent.advance(&node_id, 1, 1_000);
        let first = receive(sent.advance(&node_id, 2, 8_000), 2);
        assert_eq!(first, Some(MissedMessages { count: None, age_ms: 7 }));
        assert_eq!(receive(sent.advance(&node_id, 0, 9_000), 0), None);

        let late = sent.advance(&node_id, 4, 10_000);
        sent.advance(&node_id, 0, 11_000);
        let gap = receive(sent.advance(&node_id, 0, 15_000), 0);
        assert_eq!(gap, Some(MissedMessages { count: Some(4), age_ms: 5 }));
        assert_eq!([receive(sent.advance(&node_id, 1, 16_000), 1), receive(late, 4)], [None; 2]);
        assert_eq!(receive(sent.advance(&node_id, 1, 17_000), 1), None);

        assert_eq!(receive(SentCounts::default().advance(&node_id, 1, 20_000), 1), None);
        let mut restarted = SentCounts::default();
        restarted.advance(&node_id, 1, 30_000);
        let gap = receive(restarted.advance(&node_id, 1, 30_000), 1);
        assert_eq!(gap, Some(MissedMessages { count: Some(1), age_ms: 0 }));
    }
}
