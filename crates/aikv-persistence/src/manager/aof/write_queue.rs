//! The bytes that wait to be written to the AOF, and their delay for group commit under `appendfsync always`.

use crate::aof::writer::AofBuffer;
use aikv_collections::append_block::BlockSlice;

/// Approximate event-loop time needed to serve one client's next write.
const WRITER_COST_NS: u64 = 10_000;

/// The condition on which the next batch is submitted under `appendfsync always`.
#[derive(Clone, Copy, Default)]
struct GroupCommitDelay {
    /// Submit as soon as this many clients have written.
    writers: u64,
    /// Submit at this time at the latest, in monotonic nanoseconds.
    deadline_ns: u64,
}

impl GroupCommitDelay {
    /// Computes the delay of the next batch. `job_ns` is the duration of the job that wrote and fsynced the
    /// previous batch. `writers` is the number of clients that had a write in that job, plus the number that
    /// have written since the job started. The next batch waits for all of these clients. Otherwise they
    /// would form two groups with an fsync each, which lowers throughput. Serving the next write of one
    /// client takes about [`WRITER_COST_NS`]. The delay is limited to twice the time needed to serve all of
    /// the clients, and never exceeds twice the job's duration.
    fn after(writers: u64, job_ns: u64, now_ns: u64) -> GroupCommitDelay {
        GroupCommitDelay { writers, deadline_ns: now_ns + 2 * (writers * WRITER_COST_NS).min(job_ns) }
    }
}

/// Bytes that were read from the replication stream but are not yet written or submitted to the fsync thread.
#[derive(Default)]
pub(super) struct WriteQueue {
    buffer: AofBuffer,
    /// Number of clients with a write in `buffer`.
    writers: u64,
    group_commit: GroupCommitDelay,
    /// True while `buffer` is held back for group commit.
    delaying_batch: bool,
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

    /// Empties the buffer. Called when its bytes have been written or are to be discarded.
    pub(super) fn clear(&mut self) {
        self.buffer.clear();
    }

    /// Discards the buffer, and ends its delay.
    pub(super) fn on_sink_detached(&mut self) {
        self.clear();
        self.delaying_batch = false;
    }

    // ---- group commit ----

    /// Counts one more writer for group commit if `is_first` is true, which means that the client has no
    /// earlier write in the buffer.
    #[inline]
    pub(super) fn count_write(&mut self, is_first: bool) {
        self.writers += u64::from(is_first);
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn writers(&self) -> u64 {
        self.writers
    }

    /// Returns the number of writers counted so far, and restarts the count.
    pub(super) fn take_writers(&mut self) -> u64 {
        std::mem::take(&mut self.writers)
    }

    #[inline]
    pub(super) fn is_delaying_batch(&self) -> bool {
        self.delaying_batch
    }

    /// Decides whether the buffer waits for more writers. The delay applies only while the fsync thread has
    /// no AOF job.
    pub(super) fn update_batch_delay(&mut self, is_fsync_idle: bool, now_ns: u64) {
        self.delaying_batch = is_fsync_idle
            && !self.buffer.is_empty()
            && self.writers < self.group_commit.writers
            && now_ns < self.group_commit.deadline_ns;
    }

    /// Removes and returns the buffered bytes, so that the fsync thread can write them as one batch.
    pub(super) fn take_batch(&mut self) -> AofBuffer {
        self.delaying_batch = false;
        std::mem::take(&mut self.buffer)
    }

    /// Computes the delay of the next batch. Called when a batch with writes from `batch_writers` clients has
    /// become durable.
    pub(super) fn on_batch_fsynced(&mut self, batch_writers: u64, job_ns: u64, now_ns: u64) {
        self.group_commit = GroupCommitDelay::after(self.writers + batch_writers, job_ns, now_ns);
    }

    /// Returns an unwritten batch to the queue, ahead of any bytes that were buffered after it.
    pub(super) fn put_back(&mut self, mut batch: AofBuffer) {
        batch.append(&mut self.buffer);
        self.buffer = batch;
    }
}
