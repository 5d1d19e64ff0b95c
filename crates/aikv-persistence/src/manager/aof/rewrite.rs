//! AOF rewrite: a child (a forked process or a thread) writes the dataset to a new base while new commands go
//! to a new incr file. The new base and the new incr file then replace all older files. A rewrite has three
//! phases:
//!
//! 1. `Preparing`: create the new incr file and add it to the manifest.
//! 2. `Running`: the child writes the base.
//! 3. `Finishing`: add the base to the manifest and delete the old files.
//!
//! The first and last phases fsync files, so they run on the fsync thread. The AOF on disk is complete at
//! every moment: an incr file is in the manifest before anything is written to it, and an old file is deleted
//! only after the manifest lists its replacement.
//!
//! In [`AofState::WaitRewrite`] there is no valid base yet. Commands then go to a temporary incr file, which
//! enters the manifest together with the base.

use super::files::remove_history;
use super::fsync::BatchKind;
use super::open::base_file;
use crate::aof::manifest::{BaseFormat, Manifest};
use crate::aof::writer::AofWriter;
use crate::history::LogAge;
use crate::manager::backup::remove_stale_temp_aof;
use crate::manager::child::{self, ChildKind, ChildWork};
use crate::manager::error::RewriteError;
use crate::manager::{AofFailure, AofState, PersistCtx, PersistEvent, Persistence, RoomState};
use aikv_config::Appendfsync;
use aikv_db::client_id::ClientId;
use aikv_db::propagation::{ReplOffset, SinkAck};
use aikv_sys::clock::UnixMs;
use aikv_sys::file;
use aikv_sys::fork::{ChildExit, Pid};
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Number of consecutive failures after which automatic rewrites back off.
const FAILURES_BEFORE_BACKOFF: u32 = 3;
/// Upper limit of the exponential backoff.
const MAX_BACKOFF_MINUTES: i64 = 60;
/// If the server has to reject writes until a rewrite succeeds, failed rewrites are retried at this interval
/// instead of backing off.
const URGENT_RETRY_INTERVAL_S: u64 = 10;

/// The scheduling state, progress and statistics of AOF rewrites.
pub struct AofRewrite {
    /// True if a rewrite should start as soon as possible.
    scheduled: bool,
    /// True if the running or next rewrite captures writes that are missing from the AOF: those that clients
    /// made while this server was a writable replica.
    captures_unlogged_writes: bool,
    /// True if the last rewrite succeeded.
    pub last_ok: bool,
    /// Duration of the last rewrite.
    pub last_seconds: Option<i64>,
    /// Number of successful rewrites (`aof_rewrites` in `INFO`).
    pub count: u64,
    /// Peak copy-on-write size of the last child.
    pub last_cow_bytes: u64,
    /// Consecutive failures since the last success or [`AofRewrite::reset_backoff`].
    failures: u32,
    /// Unix time in seconds at which the current backoff of `delay_minutes` ends.
    retry_at_s: Option<i64>,
    delay_minutes: i64,
    phase: RewritePhase,
    started_at: UnixMs,
    /// IDs of the clients blocked in `BGREWRITEAOF` until the child is forked.
    blocked_clients: Vec<ClientId>,
    pub(super) log_age: LogAge,
}

impl Default for AofRewrite {
    fn default() -> Self {
        AofRewrite {
            scheduled: false,
            captures_unlogged_writes: false,
            last_ok: true,
            last_seconds: None,
            count: 0,
            last_cow_bytes: 0,
            failures: 0,
            retry_at_s: None,
            delay_minutes: 0,
            phase: RewritePhase::Idle,
            started_at: UnixMs::default(),
            blocked_clients: Vec::new(),
            log_age: LogAge::default(),
        }
    }
}

enum RewritePhase {
    Idle,
    /// The fsync thread is creating the new incr file and storing `manifest`, which lists it.
    Preparing {
        token: u64,
        manifest: Manifest,
        file: SharedWriter,
    },
    Running(PendingBase),
    /// The fsync thread is installing the new base and storing `manifest`. That thread then removes the
    /// replaced files, called history files, from the manifest.
    Finishing {
        token: u64,
        manifest: Arc<Mutex<Manifest>>,
        fork_offset: ReplOffset,
        size: u64,
    },
}

type SharedWriter = Arc<Mutex<Option<AofWriter>>>;

/// The base that the child is writing.
struct PendingBase {
    temp_path: PathBuf,
    format: BaseFormat,
    /// The replication offset at the fork. The base contains all earlier writes.
    fork_offset: ReplOffset,
}

/// The result of a successful rewrite request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewriteStatus {
    /// The rewrite is running or being prepared.
    Started,
    /// The rewrite will start after the current child or execution unit has finished.
    Scheduled,
}

impl AofRewrite {
    /// Requests a rewrite as soon as possible.
    pub(crate) fn schedule(&mut self) {
        self.scheduled = true;
    }

    /// Returns true if a rewrite is waiting to start (`aof_rewrite_scheduled` in INFO).
    pub fn is_scheduled(&self) -> bool {
        self.scheduled
    }

    pub(super) fn unschedule(&mut self) {
        self.scheduled = false;
    }

    pub(super) fn captures_unlogged_writes(&self) -> bool {
        self.captures_unlogged_writes
    }

    /// Cancels any scheduled rewrite, and forgets that writes are missing from the AOF. Called when the AOF
    /// has been disabled.
    pub(super) fn on_aof_disabled(&mut self) {
        self.captures_unlogged_writes = false;
        self.scheduled = false;
    }

    /// Clears the failure count, so that the next rewrite is not delayed.
    pub fn reset_backoff(&mut self) {
        self.failures = 0;
    }

    /// Returns to the idle phase after the child was killed.
    pub(crate) fn on_child_killed(&mut self, reschedule: bool) {
        self.phase = RewritePhase::Idle;
        self.scheduled = reschedule;
    }

    /// Returns true in every phase except idle.
    pub fn is_running(&self) -> bool {
        !matches!(self.phase, RewritePhase::Idle)
    }

    /// Returns the number of consecutive failures.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns true while the child is writing the base.
    pub fn has_child(&self) -> bool {
        matches!(self.phase, RewritePhase::Running(_))
    }

    /// Returns the seconds since the rewrite started, or `None` if none is running. `now_ms` is Unix time.
    pub fn elapsed_seconds(&self, now_ms: i64) -> Option<i64> {
        self.is_running().then(|| UnixMs::from_ms(now_ms).ms_since(self.started_at) / 1000)
    }

    /// Returns true if the next attempt must wait after repeated failures (`aofRewriteLimited` in Redis).
    /// `urgent` means that writes are rejected until a rewrite succeeds.
    fn is_backing_off(&mut self, now_s: i64, urgent: bool) -> bool {
        if self.failures < FAILURES_BEFORE_BACKOFF {
            self.retry_at_s = None;
            self.delay_minutes = 0;
            return false;
        }
        if urgent {
            // `abs_diff` keeps a backward clock step from extending the delay.
            return now_s.abs_diff(self.started_at.as_secs()) < URGENT_RETRY_INTERVAL_S;
        }
        if let Some(at) = self.retry_at_s {
            if now_s >= at {
                self.retry_at_s = None;
            }
            return now_s < at;
        }
        self.delay_minutes = (self.delay_minutes * 2).clamp(1, MAX_BACKOFF_MINUTES);
        self.retry_at_s = Some(now_s + self.delay_minutes * 60);
        log::warn!(
            "Background AOF rewrite has repeatedly failed and triggered the limit, will retry in {} minutes",
            self.delay_minutes
        );
        true
    }
}

/// Returns the name of a child's temporary base file in the data directory.
fn temp_base_path(pid: Pid) -> PathBuf {
    PathBuf::from(format!("temp-rewriteaof-bg-{pid}.aof"))
}

// ---- starting a rewrite ----

/// Deletes the temporary base files left by crashed servers.
pub(crate) fn remove_stale_temp_bases() {
    file::remove_stale_temp_files(Path::new("."), |pid| temp_base_path(pid as Pid));
}

impl Persistence {
    /// Implements `BGREWRITEAOF`.
    ///
    /// # Errors
    /// Fails if the rewrite can neither start nor be scheduled.
    pub fn request_rewrite(&mut self, ctx: &mut PersistCtx<'_>) -> Result<RewriteStatus, RewriteError> {
        if self.aof.rewrite.is_running() {
            return Err(RewriteError::InProgress);
        }
        if self.backup.blocks_rewrite() {
            return Err(RewriteError::BackupInProgress);
        }
        self.aof.conflict = Default::default();
        if self.has_child() || ctx.in_execution_unit {
            // An explicit request bypasses the backoff.
            self.aof.rewrite.reset_backoff();
            self.aof.rewrite.schedule();
            return Ok(RewriteStatus::Scheduled);
        }
        self.start_rewrite(ctx).map(|()| RewriteStatus::Started).map_err(|()| RewriteError::StartFailed)
    }

    /// Starts a rewrite. This function logs and counts a failure itself, so the error carries no details.
    pub(crate) fn start_rewrite(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), ()> {
        let mut prepared = self.reenter_data_dir(ctx).map_err(|error| error.to_string());
        if self.aof.state != AofState::Off {
            prepared = prepared.and_then(|()| self.keep_foreign_aof_files(ctx));
        }
        self.aof.rewrite.scheduled = false;
        self.aof.rewrite.captures_unlogged_writes |= std::mem::take(&mut self.aof.has_unlogged_writes);
        self.aof.rewrite.started_at = ctx.now.unix();
        prepared.map_err(|error| self.rewrite_failed(ctx, &error))?;
        let started = match self.aof.state {
            AofState::On => match self.require_successful_write(ctx) {
                Err(error) if !self.is_rewrite_due_for_room(ctx) => Err(error),
                _ => {
                    self.prepare_incr(ctx);
                    Ok(())
                }
            },
            AofState::Off => self.prepare_aof_dir(ctx).and_then(|()| self.fork_rewrite(ctx)),
            AofState::WaitRewrite => self.open_temporary_incr(ctx).and_then(|()| self.fork_rewrite(ctx)),
        };
        started.map_err(|error| self.rewrite_failed(ctx, &error))
    }

    /// Retries a failed write before switching to a new incr file, and returns an error if the write still
    /// fails. Switching despite the failure would discard the unwritten commands, and only a new base could
    /// then save their effects. That is worth the risk only if a measurement shows that the base fits.
    fn require_successful_write(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), String> {
        self.retry_write(ctx);
        match &self.aof.failure {
            Some(AofFailure::Write(error)) => {
                Err(format!("an earlier AOF write is still failing: {}", io_error_text(error)))
            }
            _ => Ok(()),
        }
    }

    /// Prepares the AOF directory while the AOF is disabled. If the directory contains this server's earlier
    /// AOF, loads its manifest. Any other AOF is moved aside. Fails if another running server uses the AOF.
    pub(crate) fn prepare_aof_dir(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), String> {
        let aof_dir = self.configured_aof_dir(ctx).map_err(|e| e.to_string())?;
        self.locks.lock_aof(ctx.config).map_err(|e| e.to_string())?;
        self.locks.claim_aof_dir(&aof_dir).map_err(|e| e.to_string())?;
        remove_stale_temp_aof(&aof_dir, ctx).map_err(|e| io_error_text(&e))?;
        if aof_dir != *self.aof.files.dir() {
            self.aof.files.set_dir(aof_dir);
            self.aof.files.set_manifest(Manifest::default());
            self.aof.record = Default::default();
        }
        if file::exists(&self.aof.files.dir().manifest_path()).map_err(|e| io_error_text(&e))? {
            self.keep_foreign_aof_files(ctx)?;
        }
        self.aof.files.set_manifest(self.load_or_init_manifest(ctx).map_err(|e| e.to_string())?);
        Ok(())
    }

    /// Submits a job that creates the next incr file and adds it to the manifest.
    fn prepare_incr(&mut self, ctx: &mut PersistCtx<'_>) {
        let aof = &mut self.aof;
        let mut manifest = aof.files.manifest().clone();
        let name = manifest.new_incr(&aof.files.dir().aof_name);
        let (path, manifest_path) = (aof.files.dir().file(&name), aof.files.dir().manifest_path());
        log::info!("Creating AOF incr file {name} on background rewrite");
        let opened: SharedWriter = Arc::default();
        let (shared_writer, new_manifest) = (Arc::clone(&opened), manifest.clone());
        let work = move || {
            let file = AofWriter::create(&path)?;
            if let Err(error) = new_manifest.store(&manifest_path) {
                if matches!(new_manifest.is_stored_at(&manifest_path), Ok(false)) {
                    drop(file::remove(&path));
                    return Err(error);
                }
                // The manifest may list the file but is not known to be durable, so writes to the file cannot
                // be acknowledged.
                file.mark_broken();
            }
            *shared_writer.lock().unwrap_or_else(PoisonError::into_inner) = Some(file);
            Ok(())
        };
        let token = aof.fsync.new_token();
        aof.rewrite.phase = RewritePhase::Preparing { token, manifest, file: opened };
        self.submit_file_job(ctx, Box::new(work), token);
    }

    /// Submits a file operation to the fsync thread.
    fn submit_file_job(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        work: Box<dyn FnOnce() -> io::Result<()> + Send>,
        token: u64,
    ) {
        ctx.background.submit_io(work, token);
        if ctx.background.pending_syncs() == 0 {
            self.handle_completions(ctx);
        }
    }

    /// Advances the rewrite when the fsync thread completes the `Preparing` or `Finishing` phase.
    pub(crate) fn on_rewrite_job_done(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        token: u64,
        result: io::Result<()>,
    ) {
        match std::mem::replace(&mut self.aof.rewrite.phase, RewritePhase::Idle) {
            RewritePhase::Preparing { token: expected, manifest, file } if expected == token => {
                let file = file.lock().unwrap_or_else(PoisonError::into_inner).take();
                let started = match (result, file) {
                    (Ok(()), Some(file)) => {
                        self.aof.files.set_manifest(manifest);
                        let is_broken = file.is_broken();
                        self.switch_file(ctx, file);
                        if is_broken {
                            self.on_aof_failure(
                                ctx,
                                AofFailure::Broken(io::Error::from_raw_os_error(libc::EIO)),
                            );
                        }
                        if self.backup.is_sealing() { Ok(()) } else { self.fork_rewrite(ctx) }
                    }
                    (result, _) => Err(format!("creating a new incr file: {}", error_text_of(result))),
                };
                if let Err(error) = started {
                    self.rewrite_failed(ctx, &error);
                }
            }
            RewritePhase::Finishing { token: expected, manifest, fork_offset, size } if expected == token => {
                let manifest = manifest.lock().unwrap_or_else(PoisonError::into_inner).clone();
                match result {
                    Ok(()) => self.rewrite_succeeded(ctx, manifest, fork_offset, size),
                    Err(error) => {
                        if manifest.is_stored_at(&self.aof.files.dir().manifest_path()).unwrap_or(false) {
                            self.aof.files.set_manifest(manifest);
                        }
                        self.rewrite_failed(ctx, &format!("installing the new files: {error}"));
                    }
                }
            }
            other => self.aof.rewrite.phase = other,
        }
    }

    /// Switches to a new incr file without a rewrite, and blocks until the previous file is fsynced.
    pub(crate) fn rotate_incr(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), String> {
        self.require_successful_write(ctx)?;
        self.keep_foreign_aof_files(ctx)?;
        let before = self.aof.files.manifest().incrs.len();
        self.prepare_incr(ctx);
        self.wait_for_rewrite_jobs(ctx);
        self.wait_for_threads(ctx);
        if self.aof.files.manifest().incrs.len() > before && self.aof.failure.is_none() {
            Ok(())
        } else {
            Err("failed to switch to a new AOF incr file; check server logs".to_owned())
        }
    }

    /// Flushes the remaining commands to the old incr file and directs new ones to `file`.
    fn switch_file(&mut self, ctx: &mut PersistCtx<'_>, file: AofWriter) {
        self.fill_aof_buffer(ctx);
        self.aof.append_checksum(ctx.config);
        let broken = matches!(self.aof.failure, Some(AofFailure::Broken(_)));
        let always = ctx.config.appendfsync == Appendfsync::Always && !self.is_fsync_suspended(ctx);
        if !broken && self.aof.is_open() {
            if always || self.aof.fsync.has_write_in_flight() {
                self.submit_batch(ctx, BatchKind::Last);
            } else {
                self.write_aof(ctx);
                self.submit_fsync(ctx);
            }
        }
        let aof = &mut self.aof;
        if !aof.queue.is_empty() {
            // The old file could not be written. Only the new base will contain these writes.
            aof.queue.clear();
            match aof.failure.take() {
                Some(AofFailure::Write(error)) => self.on_aof_failure(ctx, AofFailure::Broken(error)),
                failure => aof.failure = failure,
            }
        }
        let aof = &mut self.aof;
        assert!(aof.queue.is_empty(), "buffered commands belong to the previous file");
        aof.files.switch_incr(file);
        ctx.repl_stream.reset_selected_db();
    }

    /// Creates the temporary incr file that a newly enabled AOF uses until it has a base.
    fn open_temporary_incr(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), String> {
        // A killed rewrite may have left its temporary incr file open.
        self.drop_temporary_incr(ctx);
        let path = self.aof.files.dir().temporary_incr();
        let file = AofWriter::create(&path).map_err(|e| e.to_string())?;
        log::info!("Creating the temp incr aof file {}", path.display());
        self.aof.queue.clear();
        self.aof.files.start_temporary_incr(file);
        self.attach_aof_sink(ctx);
        self.update_durability(ctx);
        Ok(())
    }

    // ---- the child ----

    fn fork_rewrite(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), String> {
        if self.has_child() || ctx.in_execution_unit {
            // Another child or a busy script started during the `Preparing` phase.
            self.aof.rewrite.schedule();
            self.notify_rewrite_clients();
            return Ok(());
        }
        let format = self.base_format(ctx);
        // Do not use the working directory: `dir` may have changed since the AOF was opened.
        let data_dir = self.aof.files.dir().data_dir.clone();
        let temp_path_for = |pid| data_dir.join(temp_base_path(pid));
        let contents = base_file(ctx, format);
        let work: ChildWork = Box::new(move |dataset, reporter| reporter.write_temp_file(&contents, dataset));
        let started = self.start_child(ctx, ChildKind::AofRewrite, temp_path_for, &[], work);
        started.map_err(|e| format!("Can't rewrite append only file in background: {e}"))?;
        let child = self.child.as_ref().expect("the child was just started");
        log::info!("Background append only file rewriting started by pid {}", child.pid);
        let temp_path = child.temp_file.clone();
        let fork_offset = ctx.repl_stream.end_offset();
        self.history.record_base_start();
        self.aof.room.record_base_start(ctx);
        self.aof.rewrite.log_age.record_base_start(ctx.keyspace, ctx.now.unix());
        self.aof.rewrite.phase = RewritePhase::Running(PendingBase { temp_path, format, fork_offset });
        self.notify_rewrite_clients();
        Ok(())
    }

    /// Handles the exit of the rewrite child.
    pub(crate) fn on_rewrite_child_exit(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        child: &child::Child,
        end: ChildExit,
    ) {
        self.aof.rewrite.last_cow_bytes = child.cow_peak;
        let RewritePhase::Running(pending) =
            std::mem::replace(&mut self.aof.rewrite.phase, RewritePhase::Idle)
        else {
            return;
        };
        match end {
            ChildExit::Exited(0) => {
                log::info!("Background AOF rewrite terminated with success");
                self.finish_rewrite(ctx, pending);
            }
            ChildExit::Killed(signal) => {
                self.rewrite_failed(ctx, &format!("Background AOF rewrite terminated by signal {signal}"));
            }
            ChildExit::Exited(_) => self.rewrite_failed(ctx, "Background AOF rewrite terminated with error"),
        }
    }

    // ---- finishing a rewrite ----

    /// Submits a job that installs the new base, stores the manifest and deletes the history files.
    fn finish_rewrite(&mut self, ctx: &mut PersistCtx<'_>, pending: PendingBase) {
        if let Err(error) = self.keep_foreign_aof_files(ctx) {
            file::remove_if_exists(&pending.temp_path);
            return self.rewrite_failed(ctx, &error);
        }
        // The old files may be the only evidence that the AOF has held keys.
        self.record_aof_in_use(ctx);
        let keep_generation = self.history_job(ctx);
        let has_rdb = self.rdb.own_files.is_own(&ctx.config.dbfilename);
        let aof = &mut self.aof;
        let aof_dir = aof.files.dir().clone();
        let mut manifest = aof.files.manifest().clone();
        let base = aof_dir.file(&manifest.new_base(&aof_dir.aof_name, pending.format));
        let mut incr = None;
        if aof.state == AofState::WaitRewrite {
            let file = Arc::clone(aof.files.writer().expect("the temporary incr file is open"));
            incr =
                Some((file, aof_dir.temporary_incr(), aof_dir.file(&manifest.new_incr(&aof_dir.aof_name))));
        }
        manifest.retire_incrs(usize::from(aof.state != AofState::Off));
        let keep_history = ctx.config.aof_disable_auto_gc;
        let manifest = Arc::new(Mutex::new(manifest));
        let shared = Arc::clone(&manifest);
        let size = std::fs::metadata(&pending.temp_path).map_or(0, |m| m.len());
        let work = move || {
            keep_generation();
            let mut manifest = shared.lock().unwrap_or_else(PoisonError::into_inner);
            let renamed = file::rename(&pending.temp_path, &base)
                .and_then(|()| incr.iter().try_for_each(|(file, _, to)| file.rename(to)))
                .and_then(|()| manifest.store(&aof_dir.manifest_path()));
            if renamed.is_err() && manifest.is_stored_at(&aof_dir.manifest_path()).unwrap_or(true) {
                // The new manifest may be in place without being durable. A power failure could bring back
                // the old manifest, so keep the files that either one lists.
                return renamed;
            }
            if renamed.is_err() {
                drop(file::remove(&pending.temp_path));
                drop(file::remove(&base));
                // Restore the temporary name of the incr file.
                if let Some((file, from, _)) = &incr {
                    drop(file.rename(from));
                }
                return renamed;
            }
            if !keep_history {
                remove_history(&mut manifest, &aof_dir);
            }
            if !keep_history && has_rdb {
                aof_dir.remove_archived();
            }
            Ok(())
        };
        let token = aof.fsync.new_token();
        aof.rewrite.phase =
            RewritePhase::Finishing { token, manifest, fork_offset: pending.fork_offset, size };
        self.submit_file_job(ctx, Box::new(work), token);
    }

    fn rewrite_succeeded(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        manifest: Manifest,
        fork_offset: ReplOffset,
        size: u64,
    ) {
        let aof = &mut self.aof;
        aof.files.on_rewrite_installed(manifest, size);
        aof.room.record_base_stored(size);
        let rewrite = &mut aof.rewrite;
        rewrite.failures = 0;
        rewrite.captures_unlogged_writes = false;
        rewrite.log_age.record_base_stored();
        rewrite.count += 1;
        rewrite.last_ok = true;
        rewrite.last_seconds = Some(ctx.now.unix().ms_since(rewrite.started_at) / 1000);
        if aof.state == AofState::WaitRewrite {
            aof.state = AofState::On;
        }
        aof.start_failed &= aof.state == AofState::Off;
        if !aof.files.is_writer_broken() {
            file::remove_if_exists(&aof.files.dir().broken_marker());
        }
        self.store_own_rdb_files(ctx);
        self.record_aof_in_use(ctx);
        log::info!("Background AOF rewrite finished successfully");
        self.ack_aof(ctx, SinkAck::Fsynced(fork_offset));
        let aof = &mut self.aof;
        if matches!(aof.failure, Some(AofFailure::Broken(_))) {
            if aof.files.is_writer_broken() {
                aof.rewrite.schedule()
            } else {
                log::warn!("AOF rewrite replaced the broken file. Writes are accepted again.");
                self.clear_aof_failure(ctx);
            }
        }
        self.link_backup_base(ctx);
        self.update_room_state(ctx);
        self.update_durability(ctx);
        self.flush_aof(ctx);
    }

    /// Records a failed rewrite. The existing AOF stays in use, and another rewrite is scheduled if that AOF
    /// is incomplete or broken.
    fn rewrite_failed(&mut self, ctx: &mut PersistCtx<'_>, error: &str) {
        log::error!("Failed to persist data: AOF rewrite failed: {error}");
        let rewrite = &mut self.aof.rewrite;
        rewrite.phase = RewritePhase::Idle;
        rewrite.last_ok = false;
        rewrite.failures += 1;
        rewrite.last_seconds = Some(ctx.now.unix().ms_since(rewrite.started_at) / 1000);
        self.fail_backup(ctx, error.to_owned());
        self.notify_rewrite_clients();
        self.drop_temporary_incr(ctx);
        let broken = matches!(self.aof.failure, Some(AofFailure::Broken(_)));
        self.aof.start_failed |= self.aof.state == AofState::WaitRewrite || self.aof.is_missing_writes();
        if self.aof.state == AofState::WaitRewrite || broken || self.aof.is_missing_writes() {
            self.aof.rewrite.schedule();
        }
        self.update_durability(ctx);
    }

    /// Closes and deletes the temporary incr file, if any. The next base will contain the effects of the
    /// commands in that file.
    pub(crate) fn drop_temporary_incr(&mut self, ctx: &mut PersistCtx<'_>) {
        let aof = &mut self.aof;
        if aof.state != AofState::WaitRewrite || !aof.is_open() {
            return;
        }
        let path = aof.files.dir().temporary_incr();
        self.detach_aof_sink(ctx);
        log::info!("Removing the temp incr aof file {} in the background", path.display());
        drop(file::remove(&path));
    }

    /// Queues the reply for the clients blocked in `BGREWRITEAOF`.
    fn notify_rewrite_clients(&mut self) {
        let status = if self.aof.rewrite.has_child() {
            Some(RewriteStatus::Started)
        } else {
            self.aof.rewrite.scheduled.then_some(RewriteStatus::Scheduled)
        };
        let clients = std::mem::take(&mut self.aof.rewrite.blocked_clients);
        if !clients.is_empty() {
            self.events.push(PersistEvent::RewriteStarted { clients, status });
        }
    }

    /// Registers a client to be unblocked when the child is forked. Returns false if the rewrite is not in
    /// the `Preparing` phase, in which case the caller replies immediately.
    pub fn wait_for_rewrite(&mut self, id: ClientId) -> bool {
        let must_wait = matches!(self.aof.rewrite.phase, RewritePhase::Preparing { .. });
        if must_wait {
            self.aof.rewrite.blocked_clients.push(id);
        }
        must_wait
    }

    /// Starts a rewrite if one is scheduled. If there is room, also starts one if the AOF has grown by
    /// `auto-aof-rewrite-percentage`, has reached `history-max-age` or is filling its volume.
    /// Also retries enabling an AOF that failed to start.
    pub(crate) fn maybe_start_rewrite(&mut self, ctx: &mut PersistCtx<'_>) {
        self.aof.rewrite.log_age.record_changes(ctx.keyspace, ctx.now.unix());
        let is_filling = self.is_rewrite_due_for_room(ctx);
        let awaits_retry = matches!(self.aof.failure, Some(AofFailure::Write(_))) && !is_filling;
        if awaits_retry || self.has_child() || self.aof.rewrite.is_running() || ctx.loading {
            return;
        }
        let now_s = ctx.now.wall_ms / 1000;
        if self.aof.state == AofState::Off && self.aof.start_failed {
            if now_s.abs_diff(self.aof.rewrite.started_at.as_secs()) >= URGENT_RETRY_INTERVAL_S {
                self.aof.rewrite.started_at = ctx.now.unix();
                self.restart_aof_after_resync(ctx);
            }
            return;
        }
        let has_room = self.has_room_for_rewrite(ctx);
        let is_old = has_room && self.is_aof_old(ctx);
        let is_due = self.aof.rewrite.scheduled || is_old || is_filling;
        if !(is_due || (has_room && self.has_aof_outgrown_limit(ctx))) {
            return;
        }
        let is_full = self.room_state() == RoomState::Full;
        let urgent = self.aof.failure.is_some() || self.aof.start_failed || is_full;
        if !self.aof.rewrite.is_backing_off(now_s, urgent) {
            if is_filling {
                log::info!("Starting automatic rewriting of AOF, while its volume has room for that");
            }
            if is_old {
                log::info!(
                    "Starting automatic rewriting of AOF, whose oldest write has reached history-max-age"
                );
                self.history.record_old_age();
            }
            // A failure is counted and logged, and the rewrite is retried later.
            let _logged = self.start_rewrite(ctx);
        }
    }

    fn has_aof_outgrown_limit(&self, ctx: &PersistCtx<'_>) -> bool {
        let (aof, config) = (&self.aof, &ctx.config);
        let size = aof.files.current_size();
        let percentage = u64::from(config.auto_aof_rewrite_percentage);
        if self.backup.blocks_rewrite()
            || aof.state != AofState::On
            || percentage == 0
            || size <= config.auto_aof_rewrite_min_size
        {
            return false;
        }
        let base = aof.files.rewrite_base_size().max(1);
        let growth = (size as i128 * 100 / i128::from(base)) - 100;
        let due = growth >= i128::from(percentage);
        if due && aof.rewrite.retry_at_s.is_none() {
            log::info!("Starting automatic rewriting of AOF on {growth}% growth");
        }
        due
    }

    /// Kills the rewrite child, if any, after waiting for the rewrite's file operations.
    pub(crate) fn kill_rewrite(&mut self, ctx: &mut PersistCtx<'_>) {
        self.wait_for_rewrite_jobs(ctx);
        let RewritePhase::Running(_) = &self.aof.rewrite.phase else { return };
        let pid = self.child.as_ref().map_or(0, |child| child.pid);
        log::info!("Killing running AOF rewrite child: {pid}");
        self.kill_child_now();
        self.aof.rewrite.phase = RewritePhase::Idle;
        self.drop_temporary_incr(ctx);
        self.update_durability(ctx);
    }

    /// Blocks until the `Preparing` or `Finishing` phase is over.
    fn wait_for_rewrite_jobs(&mut self, ctx: &mut PersistCtx<'_>) {
        while matches!(
            self.aof.rewrite.phase,
            RewritePhase::Preparing { .. } | RewritePhase::Finishing { .. }
        ) {
            self.wait_for_threads(ctx);
        }
    }

    /// Deletes the history files, unless `aof-disable-auto-gc` is set or a rewrite is running.
    pub fn delete_history(&mut self, ctx: &mut PersistCtx<'_>) {
        if !ctx.config.aof_disable_auto_gc && !self.aof.rewrite.is_running() {
            self.aof.files.delete_history();
        }
    }
}

fn error_text_of(result: io::Result<()>) -> String {
    result.err().map_or_else(String::new, |error| io_error_text(&error))
}
