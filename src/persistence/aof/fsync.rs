//! The AOF's jobs on the fsync thread: group commit under `appendfsync always`, the periodic fsync under
//! `everysec`, and the check that the incr file is still at its path.

use super::Aof;
use crate::aof::writer::{AofWriter, WriteBatch, WriteResult};
use crate::config::Appendfsync;
use crate::persistence::{AofFailure, PersistCtx, Persistence};
use crate::propagation::{ReplOffset, ReplStream, SinkAck};
use aikv_sys::background::Completion;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Approximate event-loop time needed to serve one client's next write.
const WRITER_COST_NS: u64 = 10_000;
/// Interval between fsyncs under `everysec`.
const FSYNC_INTERVAL_MS: u64 = 1000;
/// Interval between checks that the incr file is still at its path.
const PATH_CHECK_INTERVAL_MS: u64 = 1000;

/// An AOF job submitted to the fsync thread.
pub(crate) struct FsyncJob {
    token: u64,
    /// The offset that is durable once the job succeeds.
    end_offset: ReplOffset,
    file: Arc<AofWriter>,
    /// The data to write and the result. `None` for a job that only fsyncs or checks the file.
    batch: Option<Arc<Mutex<SubmittedBatch>>>,
    /// Size of the batch.
    pub(super) bytes: usize,
    /// Number of clients with a write in the batch.
    writers: u64,
    /// Submission time in monotonic nanoseconds.
    started_ns: u64,
}

/// The condition on which the next batch is submitted under `appendfsync always`.
#[derive(Clone, Copy, Default)]
pub(super) struct GroupCommitDelay {
    /// Submit as soon as this many clients have written.
    writers: u64,
    /// Submit at this time at the latest, in monotonic nanoseconds.
    deadline_ns: u64,
}

impl GroupCommitDelay {
    /// Computes the delay after a job that took `job_ns`. `writers` counts the clients that wrote in that job
    /// or since it started. Serving each one again takes about [`WRITER_COST_NS`]. Waiting for all of them
    /// yields more throughput than two alternating groups with an fsync each, but the delay never exceeds
    /// twice the job's duration.
    fn after(writers: u64, job_ns: u64, now_ns: u64) -> GroupCommitDelay {
        GroupCommitDelay { writers, deadline_ns: now_ns + 2 * (writers * WRITER_COST_NS).min(job_ns) }
    }
}

/// A batch shared with the fsync thread, which stores the result here.
pub(super) struct SubmittedBatch {
    batch: WriteBatch,
    outcome: Option<WriteResult>,
}

impl Aof {
    /// Registers a job for the open file, and returns its token and the file. The caller submits the work.
    fn register_job(
        &mut self,
        end_offset: ReplOffset,
        started_ns: u64,
        batch: Option<Arc<Mutex<SubmittedBatch>>>,
    ) -> (u64, Arc<AofWriter>) {
        let file = Arc::clone(self.file.as_ref().expect("an incr file is open"));
        self.next_token += 1;
        let (token, writers) = (self.next_token, std::mem::take(&mut self.writers));
        let job =
            FsyncJob { token, end_offset, file: Arc::clone(&file), batch, bytes: 0, writers, started_ns };
        self.jobs.push_back(job);
        (self.next_token, file)
    }
}

impl Persistence {
    /// Counts a client toward group commit, once per batch. `previous_write` is the offset of the client's
    /// previous write.
    #[inline]
    pub fn count_writer(&mut self, repl_stream: &ReplStream, previous_write: ReplOffset) {
        let Some(sink) = self.aof.sink else { return };
        let buffer_start =
            self.aof.jobs.back().map_or_else(|| repl_stream.written_offset(sink), |job| job.end_offset);
        self.aof.writers += u64::from(previous_write <= buffer_start);
    }

    /// Submits the buffer to the fsync thread, unless a job is in flight or group commit is waiting for more
    /// writers.
    pub(super) fn maybe_submit_batch(&mut self, ctx: &mut PersistCtx<'_>) {
        let now_ns = ctx.clock.mono_ns();
        let aof = &mut self.aof;
        aof.delaying_batch = aof.jobs.is_empty()
            && !aof.buffer.is_empty()
            && aof.writers < aof.group_commit.writers
            && now_ns < aof.group_commit.deadline_ns;
        if aof.jobs.is_empty() && !aof.delaying_batch {
            self.submit_batch(ctx);
        }
    }

    pub(super) fn submit_batch(&mut self, ctx: &mut PersistCtx<'_>) {
        let delay = Duration::from_micros(ctx.config.debug.aof_flush_sleep_us);
        let aof = &mut self.aof;
        let Some(file) = aof.file.clone() else { return };
        let buffer = std::mem::take(&mut aof.buffer);
        let bytes = buffer.len();
        let submitted = SubmittedBatch { batch: WriteBatch { file, buffer, delay }, outcome: None };
        let submitted = Arc::new(Mutex::new(submitted));
        aof.delaying_batch = false;
        let started_ns = ctx.clock.mono_ns();
        let end_offset = aof.buffered_offset(ctx.repl_stream);
        let (token, _) = aof.register_job(end_offset, started_ns, Some(Arc::clone(&submitted)));
        aof.jobs.back_mut().expect("the job was just added").bytes = bytes;
        ctx.repl_stream.set_aof_write_deferred(self.aof.has_write_in_flight());
        let work = move || {
            let mut submitted = submitted.lock().unwrap_or_else(PoisonError::into_inner);
            let (outcome, result) = submitted.batch.write_and_fsync();
            submitted.outcome = Some(outcome);
            result
        };
        ctx.keyspace.background().submit_io(Box::new(work), token);
        if ctx.keyspace.background().pending_syncs() == 0 {
            self.handle_completions(ctx);
        }
    }

    pub(super) fn maybe_fsync(&mut self, ctx: &mut PersistCtx<'_>, policy: Appendfsync, suspended: bool) {
        let now_ms = ctx.now.mono_ms();
        let Some(sink) = self.aof.sink else { return };
        let all_fsynced = ctx.repl_stream.fsynced_offset(sink) == ctx.repl_stream.written_offset(sink);
        let aof = &mut self.aof;
        if all_fsynced || !aof.jobs.is_empty() || aof.failure.is_some() {
            return;
        }
        let due = aof.fsync_requested
            || (policy == Appendfsync::Everysec && now_ms - aof.last_fsync_ms >= FSYNC_INTERVAL_MS);
        // Writes made under an earlier `always` need their fsync regardless of the current settings.
        if (due && !suspended) || ctx.repl_stream.needs_fsync_for_old_policy() {
            aof.fsync_requested = false;
            aof.last_fsync_ms = now_ms;
            self.submit_fsync(ctx);
        }
    }

    /// Submits an fsync of everything written so far.
    pub(super) fn submit_fsync(&mut self, ctx: &mut PersistCtx<'_>) {
        let Some(sink) = self.aof.sink else { return };
        let end_offset = ctx.repl_stream.written_offset(sink);
        let (token, file) = self.aof.register_job(end_offset, ctx.clock.mono_ns(), None);
        ctx.keyspace.background().submit_io(Box::new(move || file.fsync()), token);
    }

    /// Handles a job completed by the fsync thread.
    pub(crate) fn on_aof_job_done(&mut self, ctx: &mut PersistCtx<'_>, completion: Completion) {
        let Some(at) = self.aof.jobs.iter().position(|job| job.token == completion.token) else {
            return self.on_rewrite_job_done(ctx, completion.token, completion.result);
        };
        let job = self.aof.jobs.remove(at).expect("the index was just found");
        let took_ns = ctx.clock.mono_ns().saturating_sub(job.started_ns);
        self.aof.fsync_durations.record(took_ns);
        if job.batch.is_some() {
            // Replies were held for this job.
            ctx.stats.latency.record("aof-fsync-always", ctx.config, ctx.now, took_ns / 1_000_000);
        }
        ctx.repl_stream.set_aof_write_deferred(self.aof.has_write_in_flight());
        let outcome = job.batch.as_ref().map(|submitted| {
            let mut submitted = submitted.lock().unwrap_or_else(PoisonError::into_inner);
            let outcome = submitted.outcome.expect("a completed job has a result");
            (outcome, std::mem::take(&mut submitted.batch.buffer))
        });
        let current = self.aof.file.as_ref().is_some_and(|file| Arc::ptr_eq(file, &job.file));
        match (completion.result, outcome) {
            (Ok(()), outcome) => {
                // Once a file broke, only a rewrite makes its positions durable.
                if !matches!(self.aof.failure, Some(AofFailure::Broken(_))) {
                    self.ack_aof(ctx, SinkAck::Fsynced(job.end_offset));
                }
                if outcome.is_some() {
                    let now_ns = ctx.clock.mono_ns();
                    let writers = self.aof.writers + job.writers;
                    self.aof.group_commit = GroupCommitDelay::after(writers, now_ns - job.started_ns, now_ns);
                }
                self.flush_aof(ctx);
            }
            (Err(error), Some((WriteResult::WriteFailed, mut unwritten)))
                if current && !job.file.is_broken() =>
            {
                // Put the unwritten batch back in front of the bytes buffered since.
                unwritten.append(&mut self.aof.buffer);
                self.aof.buffer = unwritten;
                self.on_aof_failure(ctx, AofFailure::Write(error));
            }
            // The fsync failed, or the write went to a file that is broken or has been replaced by a rewrite.
            // Only a rewrite can recover.
            (Err(error), _) => self.on_aof_failure(ctx, AofFailure::Broken(error)),
        }
    }

    /// Has the fsync thread check once per second that the incr file is still at its path. This detects a
    /// deleted AOF directory even when nothing is being fsynced.
    pub(super) fn maybe_check_aof_path(&mut self, ctx: &mut PersistCtx<'_>) {
        let now_ms = ctx.now.mono_ms();
        let due = now_ms.saturating_sub(self.aof.last_path_check_ms) >= PATH_CHECK_INTERVAL_MS;
        if !due || self.aof.file.is_none() || self.aof.failure.is_some() || !self.aof.jobs.is_empty() {
            return;
        }
        self.aof.last_path_check_ms = now_ms;
        let Some(sink) = self.aof.sink else { return };
        let (writers, synced) = (self.aof.writers, ctx.repl_stream.fsynced_offset(sink));
        let (token, file) = self.aof.register_job(synced, ctx.clock.mono_ns(), None);
        self.aof.writers = writers;
        ctx.keyspace.background().submit_io(Box::new(move || file.check_path()), token);
    }

    pub(super) fn wait_for_aof_jobs(&mut self, ctx: &mut PersistCtx<'_>) {
        while !self.aof.jobs.is_empty() {
            self.wait_for_threads(ctx);
        }
    }
}
