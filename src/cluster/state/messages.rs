//! Published messages between the nodes. They travel outside the Raft log, and can be lost. So each link
//! counts its messages, and the receiver closes its subscribers at a gap. The leader of an HA cluster also
//! numbers the messages of its term, which shows the reader port what a change of the leader has lost. See
//! "The reader port" in `docs/design/high-availability.md`.

use super::ClusterState;
use crate::cluster::ClusterCtx;
use aikv_clients::pubsub::SubscriptionKind;
use aikv_cluster::ids::{NodeId, Term};
use aikv_cluster::message::{MessageBatch, PublishedMessage, ReceivedCounts, StreamPosition};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::Topology;
use aikv_config::Config;
use aikv_db::budget::scale_buffer;
use aikv_db::propagation::ReplOffset;
use aikv_sys::alloc::ledger::{Buffer, BufferMemory};
use aikv_sys::clock::MonoMs;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

/// A batch exceeds this size only if it has a single message.
const BATCH_BYTES: usize = 64 << 10;
/// After this many bytes, publishers wait until the Raft thread has taken them.
const MAX_UNCONFIRMED_BYTES: usize = 4 << 20;
/// The limit for the messages that wait for one connection or for the main thread, with plenty of memory.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// The clock of the Raft thread advances in ticks, so the age of a message can be too high by up to this.
const AGE_ERROR_MS: u64 = 20;

/// The messages that this node is sending, and its position in those of the leader.
#[derive(Default)]
pub(super) struct MessageState {
    /// The messages that are not in the outbox yet.
    open_batch: Buffer,
    open_count: u64,
    is_sharded: bool,
    /// The bytes that are held, or were sent since the last [`ClusterEvent::MessagesForwarded`].
    ///
    /// [`ClusterEvent::MessagesForwarded`]: aikv_cluster::multi_raft::ClusterEvent::MessagesForwarded
    unconfirmed_bytes: usize,
    is_confirmation_requested: bool,
    /// The end of the last batch that a leader has sent, be it this node or another one.
    position: Option<StreamPosition>,
    /// Whether the links have counts to repeat.
    has_published: bool,
    received: ReceivedCounts,
}

/// The batches of a primary that wait for a commit.
#[derive(Default)]
pub(crate) struct HeldMessages {
    /// Whether batches wait for the commit of earlier writes, so that no message announces a lost write.
    pub(in crate::cluster) is_holding: bool,
    batches: VecDeque<HeldBatch>,
}

impl HeldMessages {
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Keeps the batches from being released, so that the end of the term drops them.
    pub(crate) fn withhold(&mut self) {
        if let Some(first) = self.batches.front_mut() {
            first.after = Some(ReplOffset(u64::MAX));
        }
    }
}

struct HeldBatch {
    batch: MessageBatch,
    /// The offset that must be committed. `None` until the transaction or script has logged its writes.
    after: Option<ReplOffset>,
}

fn counted_bytes(batch: &MessageBatch) -> usize {
    batch.bytes.len() + MessageBatch::OVERHEAD_BYTES
}

/// Whether a node has received all messages of the leaders before a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Continuity {
    Complete,
    Gap,
}

impl MessageState {
    /// A new node can publish before this node's topology has it, so only a removal ends a count.
    pub(super) fn forget_removed_nodes(&mut self, old: &Topology, new: &Topology) {
        self.received.retain(|node_id| new.nodes.contains_key(node_id) || !old.nodes.contains_key(node_id));
    }

    /// Moves to the end of a batch with `count` messages.
    fn advance(&mut self, end: StreamPosition, count: u64) -> Continuity {
        self.position.take_if(|last| last.shard_id != end.shard_id);
        let expected = match self.position {
            None => Some(0),
            Some(last) if last.term == end.term => Some(last.count),
            Some(last)
                if last.is_final
                    && end.previous_count == Some(last.count)
                    && last.term.0 + 1 == end.term.0 =>
            {
                Some(0)
            }
            Some(_) => None,
        };
        // A deposed leader or a closed connection can deliver a batch late.
        if self.position.is_none_or(|last| (last.term, last.count) <= (end.term, end.count)) {
            self.position = Some(end);
        }
        let is_next = expected.is_some_and(|expected| expected.saturating_add(count) == end.count);
        if is_next { Continuity::Complete } else { Continuity::Gap }
    }
}

impl ClusterState {
    // ---- sending ----

    /// Forwards a published message to all other nodes or, for a shard channel, to the nodes of this shard.
    pub(crate) fn publish_to_nodes(&mut self, kind: SubscriptionKind, message: PublishedMessage<'_>) {
        let is_sharded = kind == SubscriptionKind::Shard;
        let state = &self.messages;
        if state.is_sharded != is_sharded || state.open_batch.len() + message.encoded_len() > BATCH_BYTES {
            self.flush_messages();
        }
        let state = &mut self.messages;
        state.open_batch.edit(|bytes| message.encode(bytes));
        (state.is_sharded, state.open_count) = (is_sharded, state.open_count + 1);
        if state.open_batch.len() >= BATCH_BYTES {
            self.flush_messages();
        }
    }

    /// Closes the open batch, and sends or holds it.
    pub(super) fn flush_messages(&mut self) {
        if self.messages.open_count == 0 {
            return;
        }
        let count = std::mem::take(&mut self.messages.open_count);
        let position = self.own_position().map(|position| {
            position.count += count;
            *position
        });
        let bytes = Bytes::from(std::mem::take(&mut self.messages.open_batch));
        let bytes = BufferMemory::share(bytes, MessageBatch::OVERHEAD_BYTES);
        let is_sharded = self.messages.is_sharded;
        self.messages.has_published = true;
        self.submit_batch(MessageBatch { is_sharded, position, link: None, count, bytes });
    }

    fn submit_batch(&mut self, batch: MessageBatch) {
        self.messages.unconfirmed_bytes += counted_bytes(&batch);
        match self.shard.primary_term_mut().map(|primary| &mut primary.held_messages) {
            Some(held) if !held.batches.is_empty() || (held.is_holding && batch.count > 0) => {
                held.batches.push_back(HeldBatch { batch, after: None });
            }
            _ => self.send_batch(batch),
        }
    }

    fn send_batch(&mut self, batch: MessageBatch) {
        self.send(ClusterRequest::Publish(batch));
        self.confirm_messages_if_full();
    }

    fn confirm_messages_if_full(&mut self) {
        if self.must_publishers_wait()
            && !std::mem::replace(&mut self.messages.is_confirmation_requested, true)
        {
            self.send(ClusterRequest::ConfirmMessages);
        }
    }

    /// Sends the held batches whose preceding writes have been committed.
    pub(crate) fn release_messages(&mut self, ctx: &mut ClusterCtx<'_>) {
        self.flush_messages();
        let Some(primary) = self.shard.primary_term_mut() else { return };
        let (sink, batches) = (primary.sink(), &mut primary.held_messages.batches);
        if batches.is_empty() {
            return;
        }
        if !ctx.is_script_suspended {
            for held in batches.iter_mut().rev().take_while(|held| held.after.is_none()) {
                held.after = Some(ctx.repl_stream.end_offset());
            }
        }
        let committed = ctx.repl_stream.fsynced_offset(sink);
        let is_due = |held: &mut HeldBatch| held.after.is_some_and(|offset| offset <= committed);
        for held in Vec::from_iter(std::iter::from_fn(|| batches.pop_front_if(is_due))) {
            self.send_batch(held.batch);
        }
    }

    /// Drops the messages whose writes may never commit. The followers of an HA leader notice the gap at the
    /// next term, and other nodes in their link's count. The bytes delay the publishers until the next
    /// confirmation.
    pub(crate) fn drop_held_messages(&mut self, held: HeldMessages) {
        for held in held.batches.into_iter().filter(|held| held.batch.position.is_none()) {
            self.send(ClusterRequest::CountAsLost(held.batch));
        }
        self.confirm_messages_if_full();
    }

    /// Returns true if a request that can publish must not start. A slow node does not cause that, because
    /// the Raft thread drops what its connection cannot take.
    #[inline]
    pub(crate) fn must_publishers_wait(&self) -> bool {
        self.messages.unconfirmed_bytes > MAX_UNCONFIRMED_BYTES
    }

    pub(crate) fn on_messages_forwarded(&mut self) {
        let held = self.shard.primary_term().into_iter().flat_map(|primary| &primary.held_messages.batches);
        self.messages.unconfirmed_bytes = held.map(|held| counted_bytes(&held.batch)).sum();
        self.messages.is_confirmation_requested = false;
    }

    // ---- numbering ----

    /// Returns the position of this node's own messages, if it numbers them.
    fn own_position(&mut self) -> Option<&mut StreamPosition> {
        self.messages.position.as_mut().filter(|position| Some(position.term) == self.shard.term())
    }

    /// Starts to number the messages of this HA leader's new term.
    pub(crate) fn begin_message_stream(&mut self, term: Term) -> Continuity {
        let previous_count = self.messages.position.filter(|last| last.is_final).map(|last| last.count);
        let Some(shard_id) = self.shard_id() else { return Continuity::Gap };
        self.messages.advance(StreamPosition { shard_id, term, count: 0, previous_count, is_final: false }, 0)
    }

    /// Tells the followers of an HA leader how many messages it has published, and whether more may follow.
    pub(crate) fn send_message_position(&mut self) {
        self.flush_messages();
        let is_final = !self.is_primary();
        let Some(position) = self.own_position() else { return };
        position.is_final = is_final;
        let batch = MessageBatch { position: Some(*position), ..MessageBatch::default() };
        self.submit_batch(batch);
    }

    /// Repeats the counts of the links, so that a receiver also notices the loss of the last batch.
    pub(crate) fn repeat_message_counts(&mut self) {
        // An HA leader repeats them with its position.
        if self.messages.has_published && self.own_position().is_none() {
            self.send(ClusterRequest::Publish(MessageBatch::default()));
        }
    }

    // ---- receiving ----

    /// If messages are missing before `batch`, returns the latest time at which the last one was sent.
    pub(crate) fn find_link_gap(
        &mut self,
        from: NodeId,
        batch: &MessageBatch,
        now: MonoMs,
    ) -> Option<MonoMs> {
        let missed = self.messages.received.advance(from, batch.link?, batch.count)?;
        self.raft_status.dropped_messages.fetch_add(missed.count.unwrap_or(0), Ordering::Relaxed);
        Some(MonoMs::from_ms(now.plus_ms(AGE_ERROR_MS).as_ms().saturating_sub(missed.age_ms)))
    }

    /// Returns false until this node knows where the leader's messages stand. The first batch can be a gap.
    pub(crate) fn has_message_position(&self) -> bool {
        self.messages.position.is_some_and(|position| Some(position.shard_id) == self.shard_id())
    }

    pub(crate) fn on_message_batch(&mut self, batch: &MessageBatch) -> Continuity {
        match batch.position {
            Some(end) if Some(end.shard_id) == self.shard_id() => self.messages.advance(end, batch.count),
            // After a takeover, this node may not know the new shard yet.
            Some(_) if batch.count > 0 => Continuity::Gap,
            _ => Continuity::Complete,
        }
    }

    pub(in crate::cluster) fn limit_queued_messages(&self, config: &Config) {
        let max_bytes = scale_buffer(config, MAX_QUEUED_BYTES);
        self.raft_status.max_queued_message_bytes.store(max_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::ids::ShardId;

    #[test]
    fn only_the_next_batch_or_a_complete_handover_leaves_no_gap() {
        let at = |term, count| StreamPosition {
            shard_id: ShardId::new(1),
            term: Term(term),
            count,
            previous_count: Some(5),
            is_final: false,
        };
        let last = |term, count| StreamPosition { is_final: true, ..at(term, count) };
        for (old, end, count, expected) in [
            (at(1, 5), at(1, 7), 2, Continuity::Complete),
            (at(1, 5), at(1, 5), 0, Continuity::Complete),
            (last(1, 5), at(1, 6), 1, Continuity::Complete),
            (last(1, 5), at(2, 1), 1, Continuity::Complete),
            (StreamPosition { shard_id: ShardId::new(2), ..at(9, 0) }, at(1, 0), 0, Continuity::Complete),
            (at(1, 5), at(1, 6), 0, Continuity::Gap),
            (at(1, 5), at(1, 4), 1, Continuity::Gap),
            (at(1, 5), at(2, 0), 0, Continuity::Gap),
            (at(2, 0), at(1, 6), 1, Continuity::Gap),
            (last(1, 5), at(2, 2), 1, Continuity::Gap),
            (last(1, 4), at(2, 0), 0, Continuity::Gap),
            (last(1, 5), at(3, 0), 0, Continuity::Gap),
            (last(1, 5), StreamPosition { previous_count: None, ..at(2, 0) }, 0, Continuity::Gap),
        ] {
            let mut state = MessageState { position: Some(old), ..MessageState::default() };
            assert_eq!(state.advance(end, count), expected, "{old:?} {end:?}");
        }
    }
}
