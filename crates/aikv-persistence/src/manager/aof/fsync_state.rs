//! Tracks the AOF's unfinished jobs on the fsync thread. Also holds the timers that decide when to start new
//! jobs.

use crate::aof::writer::{AofWriter, WriteBatch, WriteResult};
use aikv_config::Appendfsync;
use aikv_db::propagation::ReplOffset;
use aikv_sys::clock::MonoMs;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

/// Interval between fsyncs under `everysec`.
const FSYNC_INTERVAL_MS: u64 = 1000;
/// An fsync is reported as delayed each time that it has taken this much longer.
const DELAY_REPORT_INTERVAL_NS: u64 = 2_000_000_000;
/// Interval between retries of a failed AOF write.
const WRITE_RETRY_INTERVAL_MS: u64 = 1000;
/// Interval between checks that the incr file is still at its path.
const PATH_CHECK_INTERVAL_MS: u64 = 1000;

/// The purpose of a job on the fsync thread.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JobKind {
    Fsync,
    /// Checks that the files were not deleted or replaced. Also maintains the journal.
    PathCheck,
}

/// An AOF job submitted to the fsync thread.
pub(super) struct FsyncJob {
    pub(crate) kind: JobKind,
    /// The offset that is durable once the job succeeds.
    pub(crate) end_offset: ReplOffset,
    pub(crate) file: Arc<AofWriter>,
    /// `None` for a job that only fsyncs or checks the file.
    pub(crate) batch: Option<SubmittedBatch>,
    /// Submission time in monotonic nanoseconds.
    pub(crate) started_ns: u64,
    /// Set by the fsync thread, because a slow command can keep the main thread from noticing the end.
    pub(crate) ended_ns: Arc<OnceLock<u64>>,
}

/// The data that a job writes before it fsyncs.
pub(super) struct SubmittedBatch {
    pub(crate) shared: Arc<Mutex<SharedBatch>>,
    /// True if newer bytes must not be written until the job is done.
    pub(crate) blocks_writes: bool,
}

/// A batch shared with the fsync thread, which stores the result here.
pub(super) struct SharedBatch {
    pub(crate) batch: WriteBatch,
    pub(crate) outcome: Option<WriteResult>,
}

/// The AOF's use of the fsync thread.
#[derive(Default)]
pub(super) struct FsyncState {
    /// The unfinished jobs with their tokens, in the order in which they run.
    jobs: VecDeque<(u64, FsyncJob)>,
    last_token: u64,
    /// The time of the last scheduled fsync, failure or write retry.
    last_attempt: MonoMs,
    last_path_check: MonoMs,
    /// True if `WAITAOF` needs an fsync that the policy would not perform by itself.
    requested: bool,
    /// In monotonic nanoseconds.
    last_delay_report_ns: u64,
}

impl FsyncState {
    /// Returns a token that no earlier job of the AOF or of a rewrite has used.
    pub(super) fn new_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// Registers a job and returns the token under which the caller must submit its work.
    pub(super) fn register(&mut self, job: FsyncJob) -> u64 {
        let token = self.new_token();
        self.jobs.push_back((token, job));
        token
    }

    /// Removes a completed job. Returns `None` if the token belongs to a rewrite, or to a job that
    /// `forget_jobs` has removed.
    pub(super) fn complete(&mut self, token: u64) -> Option<FsyncJob> {
        let index = self.jobs.iter().position(|(job_token, _)| *job_token == token)?;
        self.jobs.remove(index).map(|(_, job)| job)
    }

    /// Forgets the unfinished jobs, so that their completions are ignored. Their offsets would be wrong once
    /// the AOF is attached to the replication stream again.
    pub(super) fn forget_jobs(&mut self) {
        self.jobs.clear();
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(super) fn fsync_count(&self) -> usize {
        self.jobs.iter().filter(|(_, job)| job.kind == JobKind::Fsync).count()
    }

    /// Returns when the oldest fsync that the thread has not finished was submitted.
    pub(super) fn running_since_ns(&self) -> Option<u64> {
        let is_running = |job: &&FsyncJob| job.kind == JobKind::Fsync && job.ended_ns.get().is_none();
        self.jobs.iter().map(|(_, job)| job).find(is_running).map(|job| job.started_ns)
    }

    /// Returns true while the fsync thread has a batch to write, or the last batch of a file to commit. Newer
    /// bytes must wait, or a power cut could leave a gap before them.
    pub(super) fn has_write_in_flight(&self) -> bool {
        self.jobs.iter().any(|(_, job)| job.batch.as_ref().is_some_and(|batch| batch.blocks_writes))
    }

    // ---- timers ----

    pub(super) fn request_fsync(&mut self) {
        self.requested = true;
    }

    pub(super) fn is_fsync_due(&self, policy: Appendfsync, now: MonoMs) -> bool {
        self.requested
            || (policy == Appendfsync::Everysec && now.ms_since(self.last_attempt) >= FSYNC_INTERVAL_MS)
    }

    pub(super) fn on_fsync_scheduled(&mut self, now: MonoMs) {
        self.requested = false;
        self.last_attempt = now;
    }

    /// Returns true once for every [`DELAY_REPORT_INTERVAL_NS`] that the oldest job has taken.
    pub(super) fn take_delay_report(&mut self, now_ns: u64) -> bool {
        let Some((_, job)) = self.jobs.front() else { return false };
        let is_due = now_ns >= job.started_ns.max(self.last_delay_report_ns) + DELAY_REPORT_INTERVAL_NS;
        if is_due {
            self.last_delay_report_ns = now_ns;
        }
        is_due
    }

    pub(super) fn is_write_retry_due(&self, now: MonoMs) -> bool {
        now.ms_since(self.last_attempt) >= WRITE_RETRY_INTERVAL_MS
    }

    /// Restarts the timer that schedules both write retries and periodic fsyncs.
    pub(super) fn restart_retry_timer(&mut self, now: MonoMs) {
        self.last_attempt = now;
    }

    pub(super) fn is_path_check_due(&self, now: MonoMs) -> bool {
        now.ms_since(self.last_path_check) >= PATH_CHECK_INTERVAL_MS
            && self.jobs.iter().all(|(_, job)| job.kind != JobKind::PathCheck)
    }

    pub(super) fn on_path_check_scheduled(&mut self, now: MonoMs) {
        self.last_path_check = now;
    }
}
