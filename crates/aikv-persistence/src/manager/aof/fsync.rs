//! The AOF's jobs on the fsync thread: group commit under `appendfsync always`, the periodic fsync under
//! `everysec`, and the check that the incr file is still at its path.

use super::Aof;
use super::foreign::StoredManifest;
use super::fsync_state::{FsyncJob, JobKind, SharedBatch, SubmittedBatch};
use crate::aof::writer::{AofWriter, CommitMethod, WriteBatch, WriteResult};
use crate::manager::{AofFailure, AofState, PersistCtx, Persistence};
use aikv_config::Appendfsync;
use aikv_db::propagation::{ReplOffset, SinkAck};
use aikv_sys::background::Completion;
use aikv_sys::log;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The place of a batch in its incr file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchKind {
    Ordinary,
    /// Later writes go to another file, so this one must stand alone.
    Last,
}

impl Aof {
    /// Registers a job, and lets the fsync thread run `work` on the open file.
    fn submit_job(
        &mut self,
        ctx: &PersistCtx<'_>,
        kind: JobKind,
        end_offset: ReplOffset,
        batch: Option<SubmittedBatch>,
        work: impl FnOnce(&Arc<AofWriter>) -> io::Result<()> + Send + 'static,
    ) {
        let file = Arc::clone(self.files.writer().expect("an incr file is open"));
        let (clock, started_ns) = (ctx.clock.clone(), ctx.clock.mono_ns());
        let job = FsyncJob { kind, end_offset, file, batch, started_ns, ended_ns: Arc::default() };
        let (file, ended_ns) = (Arc::clone(&job.file), Arc::clone(&job.ended_ns));
        let timed_work = move || {
            let result = work(&file);
            ended_ns.get_or_init(|| clock.mono_ns());
            result
        };
        ctx.background.submit_io(Box::new(timed_work), self.fsync.register(job));
    }

    /// Returns the age of the running fsync at the monotonic time `now_ns`, or 0 if none is running.
    pub fn running_fsync_us(&self, now_ns: u64) -> u64 {
        self.fsync.running_since_ns().map_or(0, |since_ns| now_ns.saturating_sub(since_ns) / 1000)
    }
}

impl Persistence {
    /// Starts a commit under `always`, unless a job is in flight or group commit is waiting for more writers.
    /// If only relaxed units are left, commits as often as `everysec` does.
    pub(super) fn maybe_submit_batch(&mut self, ctx: &mut PersistCtx<'_>) {
        let Some(sink) = self.aof.sink else { return };
        let (aof, stream) = (&mut self.aof, &ctx.repl_stream);
        let awaited_bytes = stream.strict_end().0.saturating_sub(stream.fsynced_offset(sink).0) as usize;
        let is_due = aof.fsync.is_idle()
            && (awaited_bytes > 0
                || !stream.has_cache()
                || aof.fsync.is_fsync_due(Appendfsync::Everysec, ctx.now.mono()));
        let delay = aof.queue.batch_deadline_ns(awaited_bytes, ctx.clock.mono_ns()).filter(|_| is_due);
        if is_due && delay.is_none() {
            aof.fsync.on_fsync_scheduled(ctx.now.mono());
            self.submit_batch(ctx, BatchKind::Ordinary);
        } else {
            self.write_for_relaxed_units(ctx);
            self.aof.queue.delay_until(delay);
        }
    }

    /// Writes the buffer on the main thread if it may have relaxed units, whose replies are sent in this
    /// iteration, and must survive a kill. No unit is relaxed while the fsync thread has bytes to write.
    fn write_for_relaxed_units(&mut self, ctx: &mut PersistCtx<'_>) {
        let is_needed = self.aof.sink.is_some_and(|sink| ctx.repl_stream.needs_immediate_write(sink));
        if is_needed && !self.aof.fsync.has_write_in_flight() && self.aof.failure.is_none() {
            self.write_aof(ctx);
        }
    }

    pub(super) fn submit_batch(&mut self, ctx: &mut PersistCtx<'_>, kind: BatchKind) {
        let has_journal = kind == BatchKind::Ordinary && self.aof.wants_journal(ctx.config);
        let method = if has_journal { CommitMethod::Journal } else { CommitMethod::File };
        let delay = Duration::from_micros(ctx.config.debug.aof_flush_sleep_us);
        let Some(file) = self.aof.files.writer().cloned() else { return };
        self.aof.append_checksum(ctx.config);
        self.write_for_relaxed_units(ctx);
        let aof = &mut self.aof;
        let end_offset = aof.buffered_offset(ctx.repl_stream);
        let buffer = aof.queue.take_batch(end_offset);
        let bytes = buffer.len();
        let length = file.size() + bytes as u64;
        let batch = WriteBatch { file, buffer, length, method, delay };
        let shared = Arc::new(Mutex::new(SharedBatch { batch, outcome: None }));
        let blocks_writes = bytes > 0 || kind == BatchKind::Last;
        let batch = SubmittedBatch { shared: Arc::clone(&shared), blocks_writes };
        let work = move |_: &Arc<AofWriter>| {
            let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
            let (outcome, result) = shared.batch.write_and_fsync();
            shared.outcome = Some(outcome);
            result
        };
        aof.submit_job(ctx, JobKind::Fsync, end_offset, Some(batch), work);
        ctx.repl_stream.set_aof_write_deferred(aof.fsync.has_write_in_flight());
        if ctx.background.pending_syncs() == 0 {
            self.handle_completions(ctx);
        }
    }

    /// Returns true if the main thread's next write must be followed by an fsync.
    pub(super) fn is_fsync_due(&self, ctx: &PersistCtx<'_>) -> bool {
        let Some(sink) = self.aof.sink else { return false };
        let all_fsynced = ctx.repl_stream.fsynced_offset(sink) == ctx.repl_stream.read_offset(sink);
        if all_fsynced || !self.aof.fsync.is_idle() {
            return false;
        }
        let due = self.aof.fsync.is_fsync_due(ctx.config.appendfsync, ctx.now.mono());
        // Writes that were made while `appendfsync` was `always` still need their fsync, even if the setting
        // has changed since.
        (due && !self.is_fsync_suspended(ctx)) || ctx.repl_stream.needs_fsync_for_old_policy()
    }

    /// Counts and logs a delayed fsync under `everysec`. As in Redis, no reply waits for that fsync.
    pub(super) fn report_delayed_fsync(&mut self, ctx: &mut PersistCtx<'_>) {
        // If the fsync thread is idle, the main thread is late in handling the completion.
        let is_running =
            ctx.config.appendfsync == Appendfsync::Everysec && ctx.background.pending_syncs() > 0;
        if is_running && self.aof.fsync.take_delay_report(ctx.clock.mono_ns()) {
            self.aof.stats.delayed_fsyncs += 1;
            log::info!(
                "Asynchronous AOF fsync is taking too long (disk is busy?). Until it completes, a power \
                 failure can lose more than two seconds of writes. Check the disk's load."
            );
        }
    }

    /// Submits an fsync of everything written so far.
    pub(super) fn submit_fsync(&mut self, ctx: &mut PersistCtx<'_>) {
        let Some(sink) = self.aof.sink else { return };
        let end_offset = ctx.repl_stream.written_offset(sink);
        self.aof.submit_job(ctx, JobKind::Fsync, end_offset, None, |file| file.fsync());
    }

    /// Handles a job completed by the fsync thread.
    pub(crate) fn on_aof_job_done(&mut self, ctx: &mut PersistCtx<'_>, completion: Completion) {
        let Some(job) = self.aof.fsync.complete(completion.token) else {
            return self.on_rewrite_job_done(ctx, completion.token, completion.result);
        };
        let took_ns = ctx.clock.mono_ns().saturating_sub(job.started_ns);
        if job.kind == JobKind::Fsync
            && let Some(ended_ns) = job.ended_ns.get()
        {
            self.aof.stats.fsync_durations.record(ended_ns.saturating_sub(job.started_ns));
        }
        if job.batch.is_some() {
            // Record the latency, because clients waited for this job.
            ctx.stats.latency.record("aof-fsync-always", ctx.config, ctx.now, took_ns / 1_000_000);
        }
        ctx.repl_stream.set_aof_write_deferred(self.aof.fsync.has_write_in_flight());
        let outcome = job.batch.as_ref().map(|submitted| {
            let mut shared = submitted.shared.lock().unwrap_or_else(PoisonError::into_inner);
            let outcome = shared.outcome.expect("a completed job has a result");
            (outcome, std::mem::take(&mut shared.batch.buffer))
        });
        let current = self.aof.files.writer().is_some_and(|file| Arc::ptr_eq(file, &job.file));
        match (completion.result, outcome) {
            (Ok(()), _) => {
                // If the file is broken, a successful fsync proves nothing. Only a rewrite can make the
                // commands in that file durable.
                if !matches!(self.aof.failure, Some(AofFailure::Broken(_))) {
                    self.ack_aof(ctx, SinkAck::Fsynced(job.end_offset));
                }
                if job.batch.is_some() {
                    self.aof.queue.on_batch_durable(took_ns, job.started_ns + took_ns);
                }
                self.flush_aof(ctx);
            }
            (Err(error), Some((WriteResult::WriteFailed, unwritten))) if current && !job.file.is_broken() => {
                self.aof.queue.put_back(unwritten);
                self.on_aof_failure(ctx, AofFailure::Write(error));
            }
            // Either the fsync failed, or a write failed and cannot be retried because its file is broken or
            // is no longer the open incr file. Only a rewrite can recover.
            (Err(error), _) => self.on_aof_failure(ctx, AofFailure::Broken(error)),
        }
    }

    /// Once per second, submits a job that checks that the AOF's files and its manifest are still in place.
    /// This detects a deleted or replaced AOF even when nothing is being fsynced. The job also maintains the
    /// journal, so it must not wait for a moment at which no batch is in flight.
    pub(super) fn maybe_check_aof_path(&mut self, ctx: &mut PersistCtx<'_>) {
        let now = ctx.now.mono();
        let due = self.aof.fsync.is_path_check_due(now);
        if !due || !self.aof.is_open() || self.aof.failure.is_some() {
            return;
        }
        self.aof.fsync.on_path_check_scheduled(now);
        let Some(sink) = self.aof.sink else { return };
        let synced = ctx.repl_stream.fsynced_offset(sink);
        // Compare the manifests only while no rewrite is running. During a rewrite, the manifest on disk can
        // be ahead of the one in memory.
        let is_stable = self.aof.state == AofState::On && !self.aof.rewrite.is_running();
        let (aof_dir, manifest) = (self.aof.files.dir().clone(), self.aof.files.manifest().clone());
        let work = move |file: &Arc<AofWriter>| {
            file.check_path()?;
            let has_lost_file = is_stable
                && (StoredManifest::compare(&aof_dir, &manifest) != StoredManifest::Own
                    || aof_dir.has_lost_file(&manifest));
            if has_lost_file || file.is_replaced() {
                let dir = aof_dir.path();
                return Err(io::Error::other(format!("files in {} were deleted or replaced", dir.display())));
            }
            file.maintain_journal()
        };
        self.aof.submit_job(ctx, JobKind::PathCheck, synced, None, work);
    }

    pub(super) fn wait_for_aof_jobs(&mut self, ctx: &mut PersistCtx<'_>) {
        while !self.aof.fsync.is_idle() {
            self.wait_for_threads(ctx);
        }
    }
}
