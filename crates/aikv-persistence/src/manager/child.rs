//! The background job, called the *child* as in Redis, that writes an RDB file or an AOF base from a
//! point-in-time view of the keyspace. `snapshot-method` selects whether it is a forked process or a thread.
//! At most one child runs at a time. The child reports its progress through a pipe, and the cron reaps it.

use super::rdb::ownership::Fingerprint;
use super::snapshot_file::SnapshotFile;
use super::snapshot_thread::{JobControl, SnapshotThread, WatchedWriter};
use super::{AofState, PersistCtx, PersistEvent, Persistence};
use crate::rdb::SaveObserver;
use aikv_config::{Config, OomClass, SnapshotMethod};
use aikv_db::keyspace::dataset::Dataset;
use aikv_sys::clock::{Clock, MonoMs};
use aikv_sys::file::{self, SequentialFile};
use aikv_sys::fork::{self, ChildExit, Pid};
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{logging as logger, process};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

/// The exit status with which a forked child reports a full disk or quota.
const NO_SPACE_STATUS: i32 = libc::ENOSPC;

/// The purpose of a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildKind {
    /// Writes an RDB file (`BGSAVE`).
    Rdb,
    /// Writes an RDB to a pipe for a diskless full resync.
    RdbToReplicas,
    /// Writes a new AOF base.
    AofRewrite,
    /// Writes an RDB file that serves as the shard's Raft snapshot.
    RaftSnapshot,
}

impl ChildKind {
    /// Returns the CPUs on which the child may run. An empty list means all.
    pub(super) fn cpu_list(self, config: &Config) -> &str {
        if self == ChildKind::AofRewrite { &config.aof_rewrite_cpulist } else { &config.bgsave_cpulist }
    }
}

/// The closure that a child runs. The closure receives the dataset as an argument and owns all the values
/// that it captures, so it can run on another thread.
pub(super) type ChildWork = Box<dyn FnOnce(&dyn Dataset, &mut Reporter) -> io::Result<()> + Send>;

/// Where a child runs.
enum Runner {
    Process,
    Thread(SnapshotThread),
    /// The work has already run on the main thread.
    Finished(ChildExit),
}

/// The server's record of the running child.
pub struct Child {
    /// The PID of the forked process. If the child is not a process, this is the server's own PID.
    pub(crate) pid: Pid,
    /// The output that the job writes.
    pub kind: ChildKind,
    /// When the job began.
    pub started_at: MonoMs,
    /// Number of keys at the start.
    pub keys_total: u64,
    /// The latest progress report.
    pub info: ChildInfo,
    /// Time at which `info` was received.
    pub reported_at: MonoMs,
    /// Peak copy-on-write size in bytes.
    pub cow_peak: u64,
    /// True if the server killed the child on purpose, which does not count as a failure.
    pub(crate) killed: bool,
    /// The child's temporary file, which is deleted if the child fails.
    pub(crate) temp_file: PathBuf,
    runner: Runner,
    pipe: PipeReader,
}

impl Child {
    /// Returns true if the child is a process, for which the kernel copies each page that the server changes.
    pub fn is_fork(&self) -> bool {
        matches!(self.runner, Runner::Process)
    }

    /// Returns the exit status, or `None` if the child is still running.
    fn try_wait(&mut self) -> io::Result<Option<ChildExit>> {
        match &mut self.runner {
            Runner::Process => fork::try_wait(self.pid),
            Runner::Thread(thread) => Ok(thread.try_wait()),
            Runner::Finished(end) => Ok(Some(*end)),
        }
    }

    /// Drains the pipe. Returns true if there was a report.
    fn read_reports(&mut self) -> bool {
        let (mut bytes, mut has_report) = ([0; REPORT_BYTES], false);
        while let Ok(REPORT_BYTES) = self.pipe.read(&mut bytes) {
            self.info = ChildInfo::decode(&bytes);
            self.cow_peak = self.cow_peak.max(self.info.cow_bytes);
            has_report = true;
        }
        has_report
    }
}

/// A progress report from the child (`child_info_data` in Redis).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChildInfo {
    /// Number of keys written so far.
    pub keys: u64,
    /// Copy-on-write size in bytes.
    pub cow_bytes: u64,
    /// The RDB file that a `BGSAVE` child has completed and is about to rename.
    pub(crate) rdb: Option<Fingerprint>,
}

/// Encoded size of a report. Well below `PIPE_BUF`, so pipe writes are atomic.
const REPORT_BYTES: usize = 24;
/// The child reads the clock once per this many keys.
const KEYS_PER_CLOCK_CHECK: u64 = 256;
/// Target interval between reports.
const REPORT_INTERVAL_NS: u64 = 200_000_000;
/// Measuring the copy-on-write size may use at most 1/100 of the child's time.
const COW_MEASURE_DUTY_CYCLE: u64 = 100;
/// The longest uninterrupted sleep for `rdb-key-save-delay`.
const DELAY_STEP: Duration = Duration::from_millis(100);

impl ChildInfo {
    fn encode(self) -> [u8; REPORT_BYTES] {
        let mut bytes = [0; REPORT_BYTES];
        bytes[..8].copy_from_slice(&self.keys.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.cow_bytes.to_le_bytes());
        bytes[16..].copy_from_slice(&self.rdb.map_or(0, |rdb| rdb.0.get()).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; REPORT_BYTES]) -> ChildInfo {
        let number = |at: usize| {
            u64::from_le_bytes(*bytes[at..].first_chunk().expect("a report has three 8-byte fields"))
        };
        ChildInfo { keys: number(0), cow_bytes: number(8), rdb: NonZeroU64::new(number(16)).map(Fingerprint) }
    }
}

/// Runs in the child. Sends progress reports to the server. If the child is a thread and has been canceled,
/// aborts the save.
pub(crate) struct Reporter {
    pipe: PipeWriter,
    /// An absolute path, because a snapshot thread shares the server's working directory, which `CONFIG SET
    /// dir` can change during the save.
    temp_file: PathBuf,
    control: Arc<JobControl>,
    clock: Clock,
    info: ChildInfo,
    next_report_ns: u64,
    next_measure_ns: u64,
    /// `rdb-key-save-delay`; see [`delay`].
    delay_us: i32,
    /// False if the work runs in the server's process, where there is no copy-on-write to measure.
    forked: bool,
}

impl Reporter {
    pub(super) fn new(
        config: &Config,
        pipe: PipeWriter,
        temp_file: PathBuf,
        control: Arc<JobControl>,
    ) -> Reporter {
        let clock = Clock::real();
        let start_ns = clock.mono_ns();
        Reporter {
            pipe,
            temp_file,
            control,
            clock,
            info: ChildInfo::default(),
            next_report_ns: start_ns,
            next_measure_ns: start_ns,
            delay_us: config.rdb_key_save_delay,
            forked: fork::in_child(),
        }
    }

    pub(super) fn temp_file(&self) -> &Path {
        &self.temp_file
    }

    pub(super) fn control(&self) -> &Arc<JobControl> {
        &self.control
    }

    /// Writes the child's temporary file and fsyncs it.
    pub(super) fn write_temp_file(
        &mut self,
        contents: &SnapshotFile,
        dataset: &dyn Dataset,
    ) -> io::Result<()> {
        let create = || SequentialFile::create(&self.temp_file, contents.writeback);
        let mut file = self.control.unless_canceled(create)?;
        contents.write_to(WatchedWriter::new(&mut file, &self.control), dataset, self)?;
        file.finish()
    }

    fn send_report(&mut self) {
        let now_ns = self.clock.mono_ns();
        if self.forked && now_ns >= self.next_measure_ns {
            self.info.cow_bytes = process::private_dirty_bytes();
            let took_ns = self.clock.mono_ns() - now_ns;
            self.next_measure_ns = now_ns + REPORT_INTERVAL_NS.max(took_ns * COW_MEASURE_DUTY_CYCLE);
        }
        self.next_report_ns = now_ns + REPORT_INTERVAL_NS;
        // Writing fails only if the server has given up on this child.
        let _ = self.pipe.write_all(&self.info.encode());
    }

    /// Reports the RDB file that this child wrote.
    pub(super) fn report_rdb(&mut self, fingerprint: Fingerprint) {
        self.info.rdb = Some(fingerprint);
        self.send_report();
    }

    /// Sends a final report with a fresh copy-on-write measurement.
    pub(super) fn finish(&mut self) {
        self.next_measure_ns = 0;
        self.send_report();
    }
}

impl SaveObserver for Reporter {
    fn key_saved(&mut self, saved: u64) -> ControlFlow<()> {
        self.info.keys = saved;
        // Sleep in short steps, so that a canceled thread exits soon.
        let mut remaining = delay_for(self.delay_us, saved);
        while !remaining.is_zero() {
            if self.control.is_canceled() {
                return ControlFlow::Break(());
            }
            let step = remaining.min(DELAY_STEP);
            std::thread::sleep(step);
            remaining -= step;
        }
        let should_check_clock = self.delay_us > 0 || saved.is_multiple_of(KEYS_PER_CLOCK_CHECK);
        if should_check_clock && self.clock.mono_ns() >= self.next_report_ns {
            self.send_report();
        }
        ControlFlow::Continue(())
    }
}

/// Sleeps after the `nth` key, for `rdb-key-save-delay` and `key-load-delay`. If `us` is positive, sleeps for
/// that many microseconds after every key. If `us` is negative, sleeps for one microsecond once per `-us`
/// keys. For example, -100 sleeps after every 100th key.
pub(crate) fn delay(us: i32, nth: u64) {
    let duration = delay_for(us, nth);
    if !duration.is_zero() {
        std::thread::sleep(duration);
    }
}

#[inline]
fn delay_for(us: i32, nth: u64) -> Duration {
    Duration::from_micros(u64::from(match us {
        0.. => us.unsigned_abs(),
        _ => u32::from(nth.is_multiple_of(u64::from(us.unsigned_abs()))),
    }))
}

impl Persistence {
    /// Starts a child that runs `work` on the current dataset. `file` maps the child's PID to its temporary
    /// file. `keep_fds` lists the extra descriptors that stay open in a forked process.
    ///
    /// # Panics
    /// Panics if a child is already running.
    pub(super) fn start_child(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        kind: ChildKind,
        file: impl Fn(Pid) -> PathBuf,
        keep_fds: &[RawFd],
        work: ChildWork,
    ) -> io::Result<()> {
        assert!(self.child.is_none(), "only one child may run at a time");
        let (reader, writer) = fork::report_pipe()?;
        let (config, dir) = (ctx.config, std::env::current_dir().unwrap_or_default());
        let new_reporter =
            |control| Reporter::new(config, writer, dir.join(file(process::pid() as Pid)), control);
        let (mut pid, start_ns) = (process::pid() as Pid, ctx.clock.mono_ns());
        let runner = match config.snapshot_method {
            SnapshotMethod::Thread => {
                Runner::Thread(self.start_snapshot_thread(ctx, kind, new_reporter, work)?)
            }
            SnapshotMethod::Fork if self.inline_child => {
                let result = work(&*ctx.keyspace, &mut new_reporter(Arc::default()));
                Runner::Finished(ChildExit::Exited(i32::from(result.is_err())))
            }
            SnapshotMethod::Fork => {
                let keep_fds = &[keep_fds, &ctx.keyspace.tier_descriptors()].concat();
                pid = fork::fork(|| run_child(ctx, kind, new_reporter(Arc::default()), keep_fds, work))?;
                self.record_fork(ctx, start_ns);
                Runner::Process
            }
        };
        let keys = (0..ctx.keyspace.databases()).map(|db| ctx.keyspace.db(db).len() as u64).sum();
        let now = ctx.now.mono();
        self.child = Some(Child {
            pid,
            kind,
            started_at: now,
            keys_total: keys,
            info: ChildInfo::default(),
            reported_at: now,
            cow_peak: 0,
            killed: false,
            temp_file: dir.join(file(pid)),
            runner,
            pipe: reader,
        });
        // `no-appendfsync-on-rewrite` may suspend fsyncs while the child runs.
        self.update_durability(ctx);
        Ok(())
    }

    /// Returns true if the child is a process that shares the server's memory.
    pub fn has_fork_child(&self) -> bool {
        self.child.as_ref().is_some_and(|child| matches!(child.runner, Runner::Process))
    }

    /// Keeps a snapshot thread from creating or installing files while the guard exists.
    pub(super) fn lock_child_files(&self) -> Option<MutexGuard<'_, ()>> {
        match &self.child.as_ref()?.runner {
            Runner::Thread(thread) => Some(thread.lock_files()),
            Runner::Process | Runner::Finished(_) => None,
        }
    }

    /// Updates the fork statistics for a fork that started at `start_ns` (monotonic).
    pub fn record_fork(&mut self, ctx: &mut PersistCtx<'_>, start_ns: u64) {
        let us = (ctx.clock.mono_ns() - start_ns) / 1000;
        ctx.stats.counters.forks += 1;
        ctx.stats.counters.latest_fork_us = us;
        ctx.stats.latency.record("fork", ctx.config, ctx.now, us / 1000);
    }

    /// Drains the child's progress reports from the pipe.
    fn read_reports(&mut self, ctx: &PersistCtx<'_>) {
        if let Some(child) = &mut self.child
            && child.read_reports()
        {
            child.reported_at = ctx.now.mono();
        }
    }

    /// Reaps the child if it has exited, and handles the result (`checkChildrenDone` in Redis).
    pub fn check_child(&mut self, ctx: &mut PersistCtx<'_>) {
        self.read_reports(ctx);
        let Some(child) = &mut self.child else { return };
        let end = match child.try_wait() {
            Ok(None) => return,
            Ok(Some(end)) => end,
            Err(error) => {
                log::error!("Failed to wait for child {}: {error}", child.pid);
                ChildExit::Exited(1)
            }
        };
        // The final report may have arrived since the first read.
        self.read_reports(ctx);
        let Some(child) = self.child.take() else { return };
        if end == ChildExit::Exited(NO_SPACE_STATUS) {
            file::record_space_error(&child.temp_file);
        }
        if end != ChildExit::Exited(0) {
            file::remove_if_exists(&child.temp_file);
        }
        match child.kind {
            ChildKind::Rdb => self.on_bgsave_exit(ctx, &child, end),
            ChildKind::RdbToReplicas => self.on_transfer_exit(&child, end),
            ChildKind::RaftSnapshot => self.on_raft_snapshot_exit(ctx, end),
            ChildKind::AofRewrite => self.on_rewrite_child_exit(ctx, &child, end),
        }
        self.update_durability(ctx);
    }

    /// Kills or cancels the child if it is of the given kind. The cron reaps it later.
    pub fn kill_child(&mut self, kind: ChildKind) {
        let Some(child) = self.child.as_mut().filter(|child| child.kind == kind) else { return };
        child.killed = true;
        match &child.runner {
            Runner::Process => {
                if let Err(error) = fork::kill(child.pid, libc::SIGKILL) {
                    log::warn!("Failed to kill child {}: {error}", child.pid);
                }
            }
            Runner::Thread(thread) => thread.cancel(),
            Runner::Finished(_) => {}
        }
    }

    /// Kills the child and waits for it to exit, typically before a shutdown or before the dataset is
    /// replaced. An interrupted AOF rewrite is rescheduled if the AOF is enabled.
    pub fn kill_child_now(&mut self) {
        let Some(kind) = self.child.as_ref().map(|child| child.kind) else { return };
        self.kill_child(kind);
        // Wait for any file operation that the thread has already started. A canceled thread starts no
        // further ones.
        drop(self.lock_child_files());
        let Some(mut child) = self.child.take() else { return };
        if matches!(child.runner, Runner::Process)
            && let Err(error) = fork::wait(child.pid)
        {
            log::warn!("Failed to wait for child {}: {error}", child.pid);
        }
        file::remove_if_exists(&child.temp_file);
        child.read_reports();
        self.adopt_rdb_of_child(&child);
        match kind {
            ChildKind::Rdb => self.events.push(PersistEvent::RdbSaved { success: false }),
            ChildKind::RaftSnapshot => self.events.push(PersistEvent::RaftSnapshotSaved { success: false }),
            ChildKind::AofRewrite => self.aof.rewrite.on_child_killed(self.aof.state() != AofState::Off),
            ChildKind::RdbToReplicas => {}
        }
    }
}

/// Sets up the forked process, runs `work` and returns the exit status.
fn run_child(
    ctx: &PersistCtx<'_>,
    kind: ChildKind,
    mut reporter: Reporter,
    keep_fds: &[RawFd],
    work: ChildWork,
) -> i32 {
    fork::close_inherited(&[&[reporter.pipe.as_raw_fd(), logger::raw_fd()], keep_fds].concat());
    process::set_title(match kind {
        ChildKind::RdbToReplicas => "aikv-rdb-to-slaves",
        ChildKind::Rdb | ChildKind::RaftSnapshot => "aikv-rdb-bgsave",
        ChildKind::AofRewrite => "aikv-aof-rewrite",
    });
    let cpus = kind.cpu_list(ctx.config);
    set_oom_score(ctx.config, ctx.oom_base);
    if !cpus.is_empty() {
        // Failing to set the CPU affinity is harmless.
        let _ = process::set_cpu_list(cpus);
    }
    let result = work(&*ctx.keyspace, &mut reporter);
    reporter.finish();
    match result {
        Ok(()) => {
            log::info!("Fork CoW: {} MB of memory used by copy-on-write", reporter.info.cow_bytes >> 20);
            0
        }
        Err(error) => {
            log::error!("Failed to persist data: {}", error_text(&error));
            if file::is_space_error(&error) { NO_SPACE_STATUS } else { 1 }
        }
    }
}

/// Applies the child's `oom_score_adj`, so that the OOM killer kills the child before the server.
pub fn set_oom_score(config: &Config, base: Option<i32>) {
    let score = config.oom_score(OomClass::Child, base);
    if let Some(Err(error)) = score.map(process::set_oom_score_adj) {
        log::warn!("Unable to write oom_score_adj: {error}");
    }
}

/// Formats an I/O error without the `(os error N)` suffix. `ENOSPC` becomes "disk full".
pub fn error_text(error: &io::Error) -> String {
    let text = io_error_text(error);
    if error.kind() == io::ErrorKind::StorageFull {
        return text.replacen(&io_error_text(file::cause_of(error)), "disk full", 1);
    }
    text
}
