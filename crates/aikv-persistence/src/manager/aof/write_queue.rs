//! The bytes that wait to be written to the AOF, and their delay for group commit under `appendfsync always`.

use super::group_commit::GroupCommit;
use crate::aof::writer::AofBuffer;
use aikv_collections::append_block::BlockSlice;
use aikv_db::propagation::ReplOffset;

/// Bytes that were read from the replication stream but are not yet written or submitted to the fsync thread.
#[derive(Default)]
pub(super) struct WriteQueue {
    buffer: AofBuffer,
    group_commit: GroupCommit,
    /// Until when `buffer` is held back for group commit, in monotonic nanoseconds.
    delayed_until_ns: Option<u64>,
}

impl WriteQueue {
    #[inline]
    pub(super) fn buffer(&self) -> &AofBuffer {
        &self.buffer
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    pub(super) fn push_commands(&mut self, bytes: BlockSlice) {
        self.buffer.push_commands(bytes);
    }

    pub(super) fn push_annotation(&mut self, line: Option<Vec<u8>>) {
        self.buffer.push_annotation(line);
    }

    /// Empties the buffer, and ends its delay. Called when its bytes have been written or are to be
    /// discarded.
    pub(super) fn clear(&mut self) {
        self.buffer.clear();
        self.delayed_until_ns = None;
    }

    // ---- group commit ----

    #[inline]
    pub(super) fn count_write(&mut self, previous_write: ReplOffset, now_ns: u64) {
        self.group_commit.count_write(previous_write, now_ns);
    }

    #[inline]
    pub(super) fn delayed_until_ns(&self) -> Option<u64> {
        self.delayed_until_ns
    }

    /// Returns until when a commit of `bytes` should wait for more writers.
    pub(super) fn batch_deadline_ns(&self, bytes: usize, now_ns: u64) -> Option<u64> {
        self.group_commit.deadline_ns(bytes, now_ns)
    }

    pub(super) fn delay_until(&mut self, deadline_ns: Option<u64>) {
        self.delayed_until_ns = deadline_ns;
    }

    /// Removes and returns the buffered bytes, which end at `end`, so that the fsync thread can write them as
    /// one batch.
    pub(super) fn take_batch(&mut self, end: ReplOffset) -> AofBuffer {
        self.delayed_until_ns = None;
        self.group_commit.on_batch_submitted(end);
        std::mem::take(&mut self.buffer)
    }

    pub(super) fn on_batch_durable(&mut self, commit_ns: u64, now_ns: u64) {
        self.group_commit.on_batch_durable(commit_ns, now_ns);
    }

    /// Returns an unwritten batch to the queue, ahead of any bytes that were buffered after it.
    pub(super) fn put_back(&mut self, mut batch: AofBuffer) {
        batch.append(&mut self.buffer);
        self.buffer = batch;
    }
}
