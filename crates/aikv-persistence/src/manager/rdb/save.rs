//! RDB saving: `SAVE`, `BGSAVE`, save points, diskless transfers to replicas and Raft snapshots. The file
//! format is in `crate::rdb`.

use super::ownership::{Fingerprint, OwnRdbFiles};
use crate::manager::child::{self, Child, ChildKind, ChildWork, error_text};
use crate::manager::resync_copy::PrimaryIds;
use crate::manager::snapshot_file::{SnapshotFile, SnapshotFormat};
use crate::manager::snapshot_thread::WatchedWriter;
use crate::manager::spool::Spool;
use crate::manager::{AofState, PersistCtx, PersistEvent, Persistence};
use crate::rdb::format::{
    VERSION_ACTIVE_CONSUMERS, VERSION_ARRAYS, VERSION_BLESSED, VERSION_DEFAULT, VERSION_FIELD_EXPIRY,
    VERSION_MEMBER_EXPIRY, VERSION_XNACK,
};
use crate::rdb::{
    AccessInfoKind, Compression, RdbContent, RdbPurpose, RdbWriteOptions, SaveObserver, Unseekable,
    VersionPolicy,
};
use aikv_config::{Config, MaxmemoryPolicy, SnapshotMethod};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::ReplStream;
use aikv_db::search::saved::SavedCatalog;
use aikv_sys::file::{self, remove_stale_temp_files, rename_durably};
use aikv_sys::fork::{self, ChildExit, Pid};
use aikv_sys::log;
use aikv_sys::version::REDIS_VERSION;
use aikv_sys::{alloc, process, signals};
use std::io::{self, PipeReader, Write};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Delay after a failed `BGSAVE` before the next automatic attempt (`CONFIG_BGSAVE_RETRY_DELAY` in Redis).
const BGSAVE_RETRY_INTERVAL_S: u64 = 5;

/// A save other than that of the RDB file.
#[derive(Clone, Copy, Default)]
struct NodeSave {
    /// The Unix time of its end.
    time_s: i64,
    /// The keyspace's dirty counter at its start.
    dirty: u64,
}

/// The scheduling state and statistics of RDB saves.
#[derive(Default)]
pub struct RdbState {
    /// Enables save points and the saves on `FLUSHALL` and `SHUTDOWN`. False for in-process test servers.
    pub automatic: bool,
    /// True if a `BGSAVE` is waiting for the current child or transaction to finish.
    pub scheduled: bool,
    /// Unix time of the last successful save, or of the server start.
    pub last_save_s: i64,
    /// Number of background saves that have failed, or had no room, since the last successful save.
    pub failures: u64,
    /// Duration of the last background save.
    pub last_duration_s: Option<u64>,
    /// Peak copy-on-write size of the last child, in bytes.
    pub last_cow_bytes: u64,
    /// Number of saves attempted since the server started.
    pub saves: u64,
    /// Key counts of the last load.
    pub loaded: super::load::LoadedKeyCounts,
    /// Identifies the RDB files that this server may overwrite.
    pub own_files: OwnRdbFiles,
    /// The foreign RDB file that the start did not load.
    pub(in crate::manager) declined: Option<Fingerprint>,
    /// Where a cluster node stores `own_files`.
    pub(super) node_list_path: Option<PathBuf>,
    /// True if the RDB file comes from `SAVE` or `BGSAVE`, so that an operator may be about to copy it.
    pub(super) is_requested: bool,
    /// True once a node has looked for a foreign RDB file to retire.
    pub(super) has_checked_foreign: bool,
    /// The value of `dbfilename` when the current child started.
    child_file_name: String,
    /// The keyspace's dirty counter as of the last save.
    saved_dirty: u64,
    /// The dirty counter when the current child started.
    child_dirty: u64,
    raft_snapshot: NodeSave,
    /// The result of [`Persistence::report_node_saves`].
    reported: NodeSave,
    /// Unix time of the last `BGSAVE` attempt.
    last_try_s: i64,
    /// True if the next flush is part of a reload and must not trigger the save that `FLUSHALL` does.
    reloading: bool,
}

impl RdbState {
    /// Records that a client has requested the RDB file; see [`Persistence::retire_outdated_rdb`].
    pub fn mark_requested(&mut self) {
        self.is_requested = true;
    }

    /// Marks the next flush of the keyspace as part of a reload.
    pub fn mark_reloading(&mut self) {
        self.reloading = true;
    }

    pub(super) fn is_reloading(&self) -> bool {
        self.reloading
    }

    /// Undoes [`RdbState::mark_reloading`] when the flush does not happen.
    pub fn cancel_reload(&mut self) {
        self.reloading = false;
    }
}

/// The error for writes under `stop-writes-on-bgsave-error`.
pub(crate) const MISCONF: &str = "MISCONF Redis is configured to save RDB snapshots, but it's currently \
    unable to persist to disk. Commands that may modify the data set are disabled, because this instance is \
    configured to report errors during writes if RDB snapshotting fails (stop-writes-on-bgsave-error \
    option). Please check the Redis logs for details about the RDB error.";

/// Returns the temporary name that the RDB file has while the process `pid` is writing it.
pub(crate) fn temp_rdb_path(pid: Pid) -> PathBuf {
    PathBuf::from(format!("temp-{pid}.rdb"))
}

/// Like [`temp_rdb_path`], but for the snapshot thread. The thread has the server's PID and needs a different
/// name, because `DEBUG RELOAD` can save on the main thread at the same time.
fn temp_thread_rdb_path(pid: Pid) -> PathBuf {
    PathBuf::from(format!("temp-bg-{pid}.rdb"))
}

pub(crate) fn remove_stale_temp_rdbs() {
    remove_stale_temp_files(Path::new("."), |pid| temp_rdb_path(pid as Pid));
    remove_stale_temp_files(Path::new("."), |pid| temp_thread_rdb_path(pid as Pid));
}

/// An observer that applies `rdb-key-save-delay` to a foreground save.
struct KeySaveDelay(i32);

impl SaveObserver for KeySaveDelay {
    fn key_saved(&mut self, saved: u64) -> ControlFlow<()> {
        child::delay(self.0, saved);
        ControlFlow::Continue(())
    }
}

/// Returns the RDB writer options for the current configuration.
pub(crate) fn rdb_options(ctx: &PersistCtx<'_>, purpose: RdbPurpose) -> RdbWriteOptions {
    let policy = ctx.config.maxmemory_policy;
    let access_info = match policy {
        MaxmemoryPolicy::AllkeysLru
        | MaxmemoryPolicy::VolatileLru
        | MaxmemoryPolicy::AllkeysHits
        | MaxmemoryPolicy::VolatileHits
        | MaxmemoryPolicy::AllkeysLrm
        | MaxmemoryPolicy::VolatileLrm => AccessInfoKind::Idle,
        MaxmemoryPolicy::AllkeysLfu | MaxmemoryPolicy::VolatileLfu => AccessInfoKind::Frequency,
        _ => AccessInfoKind::None,
    };
    RdbWriteOptions {
        compression: Compression::from_enabled(ctx.config.rdbcompression),
        checksum: ctx.config.rdbchecksum,
        version: match ctx.config.rdb_version {
            0 => VersionPolicy::Lowest,
            version => VersionPolicy::Pinned(version),
        },
        purpose,
        content: RdbContent::ALL,
        access_info,
        server_version: REDIS_VERSION,
        created_s: ctx.clock.wall_ms() / 1000,
        used_memory: alloc::used_memory() as u64,
        aux_fields: Vec::new(),
        search: SavedCatalog::default(),
    }
}

/// Returns the aux fields that record the replication ID, offset and selected database.
pub(crate) fn repl_aux_fields(repl_stream: &ReplStream) -> Vec<(&'static str, String)> {
    let mut fields = vec![
        ("repl-stream-db", repl_stream.selected_db().to_string()),
        ("repl-id", repl_stream.repl_ids().replid.clone()),
        ("repl-offset", repl_stream.end_offset().0.to_string()),
    ];
    if repl_stream.skipped_writes() > 0 {
        fields.push(("aikv-skipped-writes", repl_stream.skipped_writes().to_string()));
    }
    fields
}

/// Returns the replication aux fields if another server may know the replication ID. Otherwise returns an
/// empty list.
fn repl_aux_fields_if_shared(repl_stream: &ReplStream) -> Vec<(&'static str, String)> {
    if repl_stream.is_shared() { repl_aux_fields(repl_stream) } else { Vec::new() }
}

/// Chooses the RDB version for a diskless transfer. A streamed header cannot be patched afterward, so the
/// version must cover every feature that the dataset might use.
fn streaming_rdb_version(ctx: &PersistCtx<'_>) -> u16 {
    let keyspace = &ctx.keyspace;
    let has_field_ttls = (0..keyspace.databases()).any(|db| keyspace.db(db).with_volatile_fields() > 0);
    match ctx.config.rdb_version {
        0 if has_field_ttls && aikv_db::value::set::were_ttls_used() => VERSION_MEMBER_EXPIRY,
        0 if keyspace.total_blessed() > 0 => VERSION_BLESSED,
        0 if aikv_db::value::array::were_arrays_used() => VERSION_ARRAYS,
        0 if aikv_db::value::stream::were_idmp_or_xnack_used() => VERSION_XNACK,
        0 if has_field_ttls => VERSION_FIELD_EXPIRY,
        0 if aikv_db::value::stream::were_streams_used() => VERSION_ACTIVE_CONSUMERS,
        0 => VERSION_DEFAULT,
        version => version,
    }
}

/// Returns the options for an RDB that is not an AOF base.
fn snapshot_options(ctx: &PersistCtx<'_>) -> RdbWriteOptions {
    let aux_fields = repl_aux_fields_if_shared(ctx.repl_stream);
    RdbWriteOptions { aux_fields, ..rdb_options(ctx, RdbPurpose::Snapshot) }
}

fn rdb_file(ctx: &PersistCtx<'_>, options: RdbWriteOptions) -> SnapshotFile {
    SnapshotFile::new(ctx, SnapshotFormat::Rdb(options))
}

/// Writes an RDB to `temp` and fsyncs it. The caller renames the file, or deletes it after an error.
fn write_rdb_file(ctx: &PersistCtx<'_>, temp: &Path, observer: &mut dyn SaveObserver) -> io::Result<()> {
    rdb_file(ctx, snapshot_options(ctx)).save(temp, &*ctx.keyspace, observer).map(drop)
}

impl Persistence {
    /// Enables automatic saves and deletes the temporary files of crashed servers. Called at startup.
    pub fn enable_saving(&mut self, ctx: &mut PersistCtx<'_>) {
        self.remove_stale_temp_files();
        self.rdb.automatic = true;
        self.primary_ids = PrimaryIds::load(ctx.config);
        self.rdb.last_save_s = ctx.now.wall_ms / 1000;
        signals::set_temp_file_to_unlink(&temp_rdb_path(process::pid() as Pid));
    }

    pub(crate) fn on_raft_snapshot_exit(&mut self, ctx: &PersistCtx<'_>, end: ChildExit) {
        let success = end == ChildExit::Exited(0);
        if success {
            self.rdb.raft_snapshot = NodeSave { time_s: ctx.now.wall_ms / 1000, dirty: self.rdb.child_dirty };
        }
        self.events.push(PersistEvent::RaftSnapshotSaved { success });
    }

    /// Lets INFO count the last Raft snapshot and backup as saves, because a node has no save points. A
    /// script that has sent BGSAVE copies the RDB file once the time changes, so BGSAVE keeps the old time.
    pub fn report_node_saves(&mut self, now_s: i64) {
        if self.rdb.scheduled || self.child.as_ref().is_some_and(|child| child.kind == ChildKind::Rdb) {
            return;
        }
        // A backup has the time of the leader's clock. A time in the future would hide the next BGSAVE.
        let backup_s = self.last_backup.time().map(|time| time.as_secs()).filter(|time_s| *time_s <= now_s);
        let snapshot = self.rdb.raft_snapshot;
        self.rdb.reported = NodeSave { time_s: snapshot.time_s.max(backup_s.unwrap_or(0)), ..snapshot };
    }

    /// Returns `rdb_last_save_time`.
    pub fn reported_save_time_s(&self) -> i64 {
        self.rdb.last_save_s.max(self.rdb.reported.time_s)
    }

    /// Returns `rdb_changes_since_last_save`. A backup does not lower it, because its start is unknown.
    pub fn reported_unsaved_changes(&self, keyspace: &Keyspace) -> u64 {
        self.unsaved_changes(keyspace).min(keyspace.changes.dirty() - self.rdb.reported.dirty)
    }

    /// Returns the number of changes that are not in the RDB file.
    pub fn unsaved_changes(&self, keyspace: &Keyspace) -> u64 {
        keyspace.changes.dirty() - self.rdb.saved_dirty
    }

    /// Records that the dataset was saved or loaded when the dirty counter had the value `dirty`.
    pub fn mark_saved(&mut self, ctx: &mut PersistCtx<'_>, dirty: u64) {
        self.rdb.saved_dirty = dirty;
        self.rdb.last_save_s = ctx.clock.wall_ms() / 1000;
    }

    /// Saves the RDB file on the main thread, blocking all clients (`SAVE`).
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_blocking(&mut self, ctx: &mut PersistCtx<'_>) -> io::Result<()> {
        let temp = temp_rdb_path(self.locks.temp_file_id().unwrap_or(process::pid() as Pid));
        let mut observer = KeySaveDelay(ctx.config.rdb_key_save_delay);
        self.rdb.saves += 1;
        let written = self.reenter_data_dir(ctx).and_then(|()| write_rdb_file(ctx, &temp, &mut observer));
        match written.and_then(|()| self.install_rdb(ctx, &temp)) {
            Ok(()) => {
                log::info!("DB saved on disk");
                self.mark_saved(ctx, ctx.keyspace.changes.dirty());
                self.rdb.failures = 0;
                Ok(())
            }
            Err(error) => {
                file::remove_if_exists(&temp);
                log::error!("Failed to persist data: {}", error_text(&error));
                Err(error)
            }
        }
    }

    /// Starts a child that saves the RDB file (`BGSAVE`).
    ///
    /// # Errors
    /// Fails if the child cannot be started. The child's result arrives later as an event.
    pub fn save_in_background(&mut self, ctx: &mut PersistCtx<'_>) -> io::Result<()> {
        self.rdb.saves += 1;
        self.rdb.last_try_s = ctx.now.wall_ms / 1000;
        self.rdb.child_dirty = ctx.keyspace.changes.dirty();
        self.rdb.child_file_name.clone_from(&ctx.config.dbfilename);
        let started = self.reenter_data_dir(ctx).and_then(|()| {
            let (installer, contents) = (self.rdb_installer(ctx), rdb_file(ctx, self.transfer_options(ctx)));
            let work: ChildWork = Box::new(move |dataset, reporter| {
                reporter.write_temp_file(&contents, dataset)?;
                let fingerprint = Fingerprint::of(reporter.temp_file())?;
                reporter.report_rdb(fingerprint);
                reporter.control().unless_canceled(|| installer.install(reporter.temp_file(), fingerprint))
            });
            let temp_path = match ctx.config.snapshot_method {
                SnapshotMethod::Thread => temp_thread_rdb_path,
                SnapshotMethod::Fork => temp_rdb_path,
            };
            let id = self.locks.temp_file_id();
            self.start_child(ctx, ChildKind::Rdb, |pid| temp_path(id.unwrap_or(pid)), &[], work)
        });
        match &started {
            Ok(()) => {
                self.rdb.scheduled = false;
                let pid = self.child.as_ref().map_or(0, |child| child.pid);
                log::info!("Background saving started by pid {pid}");
            }
            Err(error) => {
                log::error!("Failed to persist data: can't start the background save: {}", error_text(error));
                self.rdb.failures += 1;
            }
        }
        started
    }

    /// Writes the first Raft snapshot of a new shard. Runs on the main thread, which is fast because the
    /// dataset has no keys.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_first_raft_snapshot(ctx: &PersistCtx<'_>, path: &Path) -> io::Result<()> {
        let temp = path.with_extension("part.rdb");
        write_rdb_file(ctx, &temp, &mut ()).and_then(|()| rename_durably(&temp, path))
    }

    /// Returns the options for an RDB that may be sent to a replica.
    fn transfer_options(&self, ctx: &PersistCtx<'_>) -> RdbWriteOptions {
        let mut options = snapshot_options(ctx);
        options.aux_fields.extend(self.last_backup.aux_field());
        options
    }

    /// Starts a child that writes the shard's Raft snapshot to `path`. `aux_fields` holds the replicated
    /// state that is not part of the dataset.
    ///
    /// # Errors
    /// Fails if the child cannot be started. The child's result arrives later as an event.
    pub fn save_raft_snapshot(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        path: &Path,
        aux_fields: Vec<(&'static str, String)>,
    ) -> io::Result<()> {
        // Keep the temporary file in the target directory, because a rename cannot cross file systems.
        let temp = path.with_extension("part.rdb");
        let mut options = self.transfer_options(ctx);
        options.aux_fields.extend(aux_fields);
        let (contents, path) = (rdb_file(ctx, options), std::path::absolute(path)?);
        let work: ChildWork = Box::new(move |dataset, reporter| {
            reporter.write_temp_file(&contents, dataset)?;
            reporter.control().unless_canceled(|| rename_durably(reporter.temp_file(), &path))
        });
        self.rdb.child_dirty = ctx.keyspace.changes.dirty();
        self.start_child(ctx, ChildKind::RaftSnapshot, |_| temp.clone(), &[], work)
    }

    /// If the child installed an RDB file before it exited or was killed, records that file as the server's
    /// own.
    pub(crate) fn adopt_rdb_of_child(&mut self, child: &Child) {
        if let Some(fingerprint) = child.info.rdb {
            let name = std::mem::take(&mut self.rdb.child_file_name);
            self.adopt_if_installed(&name, fingerprint);
        }
    }

    /// Handles the exit of a `BGSAVE` child.
    pub(crate) fn on_bgsave_exit(&mut self, ctx: &mut PersistCtx<'_>, child: &Child, end: ChildExit) {
        let seconds = ctx.now.mono().ms_since(child.started_at) / 1000;
        self.adopt_rdb_of_child(child);
        self.store_own_rdb_files(ctx);
        self.rdb.last_duration_s = Some(seconds);
        self.rdb.last_cow_bytes = child.cow_peak;
        self.events.push(PersistEvent::RdbSaved { success: end == ChildExit::Exited(0) && !child.killed });
        match end {
            // The child may have finished just before the kill. Ignore its result, so that it cannot override
            // a more recent save.
            _ if child.killed => log::warn!("Background saving was stopped"),
            ChildExit::Exited(0) => {
                log::info!("Background saving terminated with success");
                self.mark_saved(ctx, self.rdb.child_dirty);
                self.rdb.failures = 0;
            }
            ChildExit::Exited(_) => {
                log::error!("Background saving error");
                self.rdb.failures += 1;
            }
            ChildExit::Killed(signal) => {
                log::warn!("Background saving terminated by signal {signal}");
                self.rdb.failures += 1;
            }
        }
    }

    /// Starts a child that writes an RDB for a diskless full resync, and returns the pipe to read it from.
    /// The length is not known in advance, so the child appends `eof_mark`.
    ///
    /// # Errors
    /// Fails if the pipe or the child cannot be created.
    pub fn start_diskless_transfer(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        content: RdbContent,
        aux_fields: Vec<(&'static str, String)>,
        eof_mark: &str,
    ) -> io::Result<PipeReader> {
        let (reader, mut writer) = fork::transfer_pipe()?;
        let version = VersionPolicy::Pinned(streaming_rdb_version(ctx));
        let mut options = RdbWriteOptions { content, version, ..self.transfer_options(ctx) };
        options.aux_fields.extend(aux_fields);
        let contents = rdb_file(ctx, options);
        let (fd, eof_mark) = (writer.as_raw_fd(), eof_mark.to_owned());
        let should_spool = ctx.config.snapshot_method == SnapshotMethod::Thread && !self.inline_child;
        let work: ChildWork = Box::new(move |dataset, reporter| {
            let (control, path) = (Arc::clone(reporter.control()), reporter.temp_file().to_owned());
            let mut send = |sink: &mut dyn Write| -> io::Result<()> {
                let watched = WatchedWriter::new(&mut *sink, &control);
                contents.write_to(Unseekable(watched), dataset, reporter)?;
                sink.write_all(eof_mark.as_bytes())
            };
            if !should_spool {
                return send(&mut writer);
            }
            let mut spool = Spool::start(writer, path, Arc::clone(&control))?;
            send(&mut spool)?;
            spool.finish()
        });
        self.start_child(ctx, ChildKind::RdbToReplicas, temp_thread_rdb_path, &[fd], work)?;
        let pid = self.child.as_ref().map_or(0, |child| child.pid);
        log::info!("Background RDB transfer started by pid {pid}");
        Ok(reader)
    }

    /// Handles the exit of a diskless transfer child.
    pub(crate) fn on_transfer_exit(&mut self, child: &Child, end: ChildExit) {
        self.rdb.last_cow_bytes = child.cow_peak;
        match end {
            ChildExit::Exited(0) => {
                log::info!("Background RDB transfer terminated with success")
            }
            ChildExit::Exited(_) if child.killed => log::warn!("Background transfer was stopped"),
            ChildExit::Exited(_) => log::error!("Background transfer error"),
            ChildExit::Killed(signal) => {
                log::warn!("Background transfer terminated by signal {signal}");
            }
        }
    }

    /// Starts a background save if a save point is reached or `BGSAVE SCHEDULE` is pending.
    pub fn maybe_start_bgsave(&mut self, ctx: &mut PersistCtx<'_>) {
        if self.child.is_some() || ctx.loading {
            return;
        }
        let now_s = ctx.now.wall_ms / 1000;
        let can_try = self.rdb.failures == 0 || now_s.abs_diff(self.rdb.last_try_s) > BGSAVE_RETRY_INTERVAL_S;
        if !can_try {
            return;
        }
        let (changes, age_s) = (self.unsaved_changes(ctx.keyspace), now_s - self.rdb.last_save_s);
        let reached =
            |point: &&aikv_config::SavePoint| changes >= point.changes && age_s > point.seconds as i64;
        let due = ctx.config.save.iter().find(reached).filter(|_| self.rdb.automatic && changes > 0);
        if let Some(point) = due {
            if !self.rdb.scheduled && self.should_skip_dump(ctx) {
                self.rdb.failures += 1;
                self.rdb.last_try_s = now_s;
                return;
            }
            log::info!("{changes} changes in {} seconds. Saving...", point.seconds);
        }
        // If writes are rejected because a save failed, retry even if no save point is due. Without new
        // writes, a save point might never be reached, and writes would stay rejected.
        if due.is_some() || self.rdb.scheduled || self.is_stopped_by_bgsave_error(ctx.config) {
            // A failure is logged, and the save is retried later.
            let _ = self.save_in_background(ctx);
        }
    }

    /// Returns true if automatic saves are enabled and `save` is not empty.
    pub fn has_save_points(&self, config: &Config) -> bool {
        self.rdb.automatic && !config.save.is_empty()
    }

    /// Returns true if `stop-writes-on-bgsave-error` currently rejects writes.
    pub(crate) fn is_stopped_by_bgsave_error(&self, config: &Config) -> bool {
        self.rdb.failures > 0 && self.has_save_points(config) && self.must_dumps_succeed(config)
    }

    /// Returns true if an automatic dump would take the room that the AOF needs.
    pub fn should_skip_dump(&self, ctx: &PersistCtx<'_>) -> bool {
        !self.must_dumps_succeed(ctx.config) && !self.has_room_for_dump(ctx)
    }

    /// Returns true if a failed dump rejects writes. A failure of the AOF does that by itself.
    fn must_dumps_succeed(&self, config: &Config) -> bool {
        let has_all_writes =
            config.writes_aof() && self.aof.state() == AofState::On && !self.aof.is_incomplete();
        config.stop_writes_on_bgsave_error && !(has_all_writes && config.can_aof_excuse_failed_dump())
    }

    /// Handles `FLUSHALL`: kills any child that is saving the old dataset. If there are save points, also
    /// saves the empty dataset.
    pub fn on_flushall(&mut self, ctx: &mut PersistCtx<'_>) {
        if std::mem::take(&mut self.rdb.reloading) || ctx.loading {
            return;
        }
        let saving = self.is_saving_rdb();
        if saving && !self.has_save_points(ctx.config) {
            self.kill_child(ChildKind::Rdb);
        }
        self.kill_child(ChildKind::RdbToReplicas);
        if self.has_save_points(ctx.config) {
            if saving {
                // Wait for the child to exit, so that its RDB file cannot replace the one that is saved
                // below.
                self.kill_child_now();
            }
            // A failure is logged. The flush succeeds regardless.
            let _ = self.save_blocking(ctx);
        }
    }
}
