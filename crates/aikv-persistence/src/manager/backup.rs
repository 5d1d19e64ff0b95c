//! `BACKUP`: captures a point-in-time copy of the AOF while the server keeps running. The backup directory
//! contains hard links to the AOF files, so no data is copied.
//!
//! 1. `START` triggers an AOF rewrite (state `snapshotting`).
//! 2. When the rewrite finishes, the new base is linked (state `incrementing`).
//! 3. `SEAL` opens a new incr file, links the earlier incr files and writes the backup's manifest (state
//!    `sealed`).
//! 4. `CLEANUP` deletes the backup's files (state `idle`).
//!
//! Automatic rewrites are suspended until the backup is sealed. If the AOF is nevertheless rewritten or
//! disabled, the backup fails. A failed backup deletes its files. If `appendonly` is `no`,
//! the server keeps a temporary AOF for the duration of the backup.

use super::aof::foreign::keep_aof;
use super::error::{BackupError, OptionError};
use super::{AofState, PersistCtx, Persistence};
use crate::aof::manifest::{AofDir, Manifest};
use aikv_sys::file;
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Default)]
enum BackupState {
    #[default]
    Idle,
    Snapshotting,
    /// The base file with this name is linked, and later writes accumulate in incr files.
    Incrementing(String),
    Sealing,
    Sealed,
    Failed(String),
}

/// The state of the `BACKUP` command.
#[derive(Default)]
pub struct Backup {
    phase: BackupState,
    dir: PathBuf,
    /// Start and end as Unix time in seconds.
    started_s: i64,
    ended_s: i64,
    /// The files created in the backup directory.
    files: Vec<PathBuf>,
    /// True if the AOF was enabled only for this backup.
    has_temp_aof: bool,
}

impl Backup {
    /// Returns the state for `BACKUP STATUS`. `rewriting` is true if an AOF rewrite is in progress.
    pub fn state(&self, rewriting: bool) -> &'static str {
        match self.phase {
            BackupState::Idle => "idle",
            BackupState::Snapshotting if !rewriting => "pending",
            BackupState::Snapshotting => "snapshotting",
            BackupState::Incrementing(_) | BackupState::Sealing => "incrementing",
            BackupState::Sealed => "sealed",
            BackupState::Failed(_) => "failed",
        }
    }

    /// Returns the reason for the failure, or an empty string.
    pub fn error(&self) -> &str {
        if let BackupState::Failed(error) = &self.phase { error } else { "" }
    }

    /// Returns the start as Unix time in seconds, or 0 if no backup has started.
    pub fn started_s(&self) -> i64 {
        self.started_s
    }

    /// Returns the end as Unix time in seconds, or 0 if the backup has not ended.
    pub fn ended_s(&self) -> i64 {
        self.ended_s
    }

    /// Returns the files created so far.
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Returns true if the backup has started and is neither sealed nor failed.
    pub fn is_in_progress(&self) -> bool {
        !matches!(self.phase, BackupState::Idle | BackupState::Sealed | BackupState::Failed(_))
    }

    /// Returns true if a rewrite would replace the base that the backup depends on.
    pub(super) fn blocks_rewrite(&self) -> bool {
        matches!(self.phase, BackupState::Incrementing(_) | BackupState::Sealing)
    }

    /// Returns true if the incr file being created is for `BACKUP SEAL` rather than for a rewrite.
    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.phase, BackupState::Sealing)
    }

    fn fail(&mut self, now_s: i64, error: String) {
        log::error!("BACKUP failed: {error}");
        self.phase = BackupState::Failed(error);
        self.ended_s = now_s;
        self.files.retain(|path| file::remove(path).is_err());
    }

    /// Hard-links or copies an AOF file into the backup directory.
    fn add_file(&mut self, from: &Path, dir: &Path) -> io::Result<()> {
        let to = dir.join(from.file_name().unwrap_or_default());
        file::link_or_copy(from, &to)?;
        self.files.push(to);
        Ok(())
    }
}

/// Marker file in the directory of a temporary AOF. A server must never load such an AOF as its dataset.
const TEMP_AOF_MARKER: &str = "of-a-backup";

fn mark_temp_aof(aof_dir: &AofDir) -> io::Result<()> {
    file::create(&aof_dir.path().join(TEMP_AOF_MARKER)).map(drop)
}

/// Returns true if the AOF in `aof_dir` exists only for a `BACKUP`.
pub(super) fn is_temp_aof(aof_dir: &AofDir) -> io::Result<bool> {
    file::exists(&aof_dir.file(TEMP_AOF_MARKER))
}

/// Empties the directory of a temporary AOF that was left behind by a crash. The AOF files are first moved
/// aside instead of being deleted, because an operator may have restored a backup into that directory since
/// the crash.
pub(super) fn remove_stale_temp_aof(aof_dir: &AofDir, ctx: &PersistCtx<'_>) -> io::Result<()> {
    if is_temp_aof(aof_dir)? {
        keep_aof(aof_dir, ctx, "An interrupted BACKUP left a temporary AOF")?;
    }
    remove_temp_aof(aof_dir)
}

/// Deletes the AOF, except for its lock file, if its directory is marked as temporary.
fn remove_temp_aof(aof_dir: &AofDir) -> io::Result<()> {
    if !is_temp_aof(aof_dir)? {
        return Ok(());
    }
    // Delete the marker last, so that after a crash the remaining files are still recognized as a temporary
    // AOF.
    for entry in file::read_dir(&aof_dir.path())? {
        let path = entry?.path();
        if aof_dir.has_generated_name(&path) {
            file::remove(&path)?;
        }
    }
    file::remove(&aof_dir.file(TEMP_AOF_MARKER))
}

/// Returns true if the AOF directory is missing, or holds nothing but the lock file.
fn is_empty(aof_dir: &AofDir) -> bool {
    let mut entries = std::fs::read_dir(aof_dir.path()).into_iter().flatten().flatten();
    entries.all(|entry| entry.path() == aof_dir.lock_path())
}

impl Persistence {
    /// Implements `BACKUP START`.
    ///
    /// # Errors
    /// Fails if an earlier backup exists, the directory is unusable, or no AOF rewrite can start.
    pub fn start_backup(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), BackupError> {
        if self.backup.is_in_progress() {
            return Err(BackupError::NotAllowed("A backup is already in progress, ABORT it first"));
        }
        if matches!(self.backup.phase, BackupState::Sealed) {
            return Err(BackupError::NotAllowed("A sealed backup exists, CLEANUP it first"));
        }
        // The previous backup's temporary AOF may still exist.
        self.stop_temp_aof_if_unused(ctx);
        if self.aof.state() == AofState::Off && ctx.config.cluster_enabled {
            return Err(BackupError::NotAllowed(
                "BACKUP requires an AOF, which is not available in cluster mode",
            ));
        }
        let dir = self.aof.files().dir().data_dir.join(&ctx.config.backupdirname);
        let dir_error = |error| BackupError::Io(dir.clone(), error);
        file::create_dirs_durably(&dir).map_err(dir_error)?;
        if std::fs::read_dir(&dir).map_err(dir_error)?.next().is_some() {
            return Err(BackupError::DirNotEmpty(dir));
        }
        let aof_dir = self.configured_aof_dir(ctx).map_err(|error| BackupError::Aof(error.to_string()))?;
        remove_stale_temp_aof(&aof_dir, ctx).map_err(dir_error)?;
        let is_new = is_empty(&aof_dir);
        let started_s = ctx.now.wall_ms / 1000;
        self.backup =
            Backup { phase: BackupState::Snapshotting, dir: dir.clone(), started_s, ..Backup::default() };
        let started = match self.aof.state() {
            AofState::Off => {
                self.backup.has_temp_aof = true;
                self.start_aof(ctx)
                    .map_err(|error| BackupError::Aof(error.to_string()))
                    .and_then(|()| if is_new { mark_temp_aof(&aof_dir).map_err(dir_error) } else { Ok(()) })
            }
            // A rewrite that is already running produces a suitable base.
            _ if self.aof.rewrite.is_running() => Ok(()),
            _ => self.request_rewrite(ctx).map(|_| ()).map_err(|error| BackupError::Aof(error.to_string())),
        };
        started.inspect_err(|_| self.backup = Backup::default())
    }

    /// Disables and deletes the temporary AOF once its backup is no longer in progress.
    pub(super) fn stop_temp_aof_if_unused(&mut self, ctx: &mut PersistCtx<'_>) {
        if !self.backup.has_temp_aof || self.backup.is_in_progress() {
            return;
        }
        self.backup.has_temp_aof = false;
        if ctx.config.writes_aof() {
            return;
        }
        // Stop any rewrite first. While a rewrite installs its files, the manifest on disk is newer than the
        // one in memory, and would be mistaken for a foreign manifest.
        self.kill_rewrite(ctx);
        let kept = self.keep_foreign_aof_files(ctx);
        if self.aof.state() != AofState::Off {
            self.stop_aof(ctx);
        }
        let remove = |()| remove_temp_aof(self.aof.files().dir()).map_err(|error| io_error_text(&error));
        if let Err(error) = kept.and_then(remove) {
            log::warn!("Failed to remove the temporary AOF of the backup: {error}");
        } else if is_empty(self.aof.files().dir()) {
            // NFS and SMB cannot remove a directory with an open file.
            self.locks.unlock_aof();
            file::remove_if_exists(&self.aof.files().dir().lock_path());
            let _harmless = std::fs::remove_dir(self.aof.files().dir().path());
        }
    }

    /// Makes the temporary AOF permanent by removing its marker. Called for `CONFIG SET appendonly yes`.
    pub(super) fn make_temp_aof_permanent(&mut self) -> Result<(), OptionError> {
        let aof_dir = self.aof.files().dir().path();
        let removed = match file::remove(&aof_dir.join(TEMP_AOF_MARKER)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| file::fsync_dir(&aof_dir)),
        };
        self.backup.has_temp_aof &= removed.is_err();
        removed.map_err(|error| OptionError::TempAofMarker(aof_dir, error))
    }

    /// Links the new base after a successful rewrite, if the backup is waiting for one.
    pub(super) fn link_backup_base(&mut self, ctx: &PersistCtx<'_>) {
        if !matches!(self.backup.phase, BackupState::Snapshotting) {
            return;
        }
        let dir = self.backup.dir.clone();
        let name =
            self.aof.files().manifest().base.as_ref().map_or_else(String::new, |entry| entry.name.clone());
        match self.backup.add_file(&self.aof.files().dir().file(&name), &dir) {
            Ok(()) => self.backup.phase = BackupState::Incrementing(name),
            Err(error) => self.fail_backup(ctx, format!("{}: {error}", dir.display())),
        }
    }

    /// Marks the backup as failed if it is in progress.
    pub(super) fn fail_backup(&mut self, ctx: &PersistCtx<'_>, error: String) {
        if self.backup.is_in_progress() {
            self.backup.fail(ctx.now.wall_ms / 1000, error);
        }
    }

    /// Fails the backup after an I/O error in its temporary AOF. The AOF is then disabled, so that the server
    /// accepts writes again.
    pub(super) fn fail_backup_if_temp_aof(&mut self, ctx: &PersistCtx<'_>, error: &str) {
        if self.backup.has_temp_aof && !ctx.config.writes_aof() {
            self.fail_backup(ctx, error.to_owned());
        }
    }

    /// Implements `BACKUP SEAL`.
    ///
    /// # Errors
    /// Fails in the wrong state or in a transaction. Any other error also marks the backup as failed.
    pub fn seal_backup(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), BackupError> {
        let BackupState::Incrementing(base) = &self.backup.phase else {
            return Err(BackupError::NotAllowed(
                "No backup ready to seal (must be in the incrementing state)",
            ));
        };
        if ctx.in_execution_unit {
            return Err(BackupError::NotAllowed("BACKUP SEAL is not allowed in a transaction"));
        }
        let has_base = self.aof.files().manifest().base.as_ref().is_some_and(|entry| entry.name == *base);
        let result = match () {
            () if !has_base || self.aof.state() != AofState::On || self.aof.rewrite.is_running() => {
                Err("the AOF was rewritten or disabled during the backup".to_owned())
            }
            () => {
                self.backup.phase = BackupState::Sealing;
                self.rotate_incr(ctx).and_then(|()| self.link_sealed().map_err(|error| io_error_text(&error)))
            }
        };
        match &result {
            Ok(()) => {
                self.backup.phase = BackupState::Sealed;
                self.backup.ended_s = ctx.now.wall_ms / 1000;
            }
            Err(error) => self.fail_backup(ctx, error.clone()),
        }
        result.map_err(BackupError::Aof)
    }

    /// Links all incr files except the open one, and writes the backup's manifest.
    fn link_sealed(&mut self) -> io::Result<()> {
        let (dir, aof_dir) = (self.backup.dir.clone(), self.aof.files().dir());
        let mut manifest = self.aof.files().manifest().clone();
        manifest.incrs.pop();
        manifest.history.clear();
        for entry in &manifest.incrs {
            self.backup.add_file(&aof_dir.file(&entry.name), &dir)?;
        }
        let path = dir.join(Manifest::file_name(&aof_dir.aof_name));
        manifest.store_sealed(&path)?;
        self.backup.files.push(path);
        Ok(())
    }

    /// Implements `BACKUP ABORT`.
    ///
    /// # Errors
    /// Fails if no backup is in progress.
    pub fn abort_backup(&mut self, ctx: &PersistCtx<'_>) -> Result<(), BackupError> {
        if self.backup.is_in_progress() {
            self.fail_backup(ctx, "aborted by user".to_owned())
        } else {
            return Err(BackupError::NotAllowed("No backup in progress"));
        }
        Ok(())
    }

    /// Implements `BACKUP CLEANUP`. Deletes only the files that the backup created.
    ///
    /// # Errors
    /// Fails if the backup has not ended, or if a file cannot be deleted.
    pub fn clean_backup(&mut self) -> Result<(), BackupError> {
        if self.backup.is_in_progress() {
            return Err(BackupError::NotAllowed("Backup is in progress"));
        }
        while let Some(path) = self.backup.files.last() {
            match file::remove(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(BackupError::Io(path.clone(), error));
                }
                _ => self.backup.files.pop(),
            };
        }
        self.backup = Backup { has_temp_aof: self.backup.has_temp_aof, ..Backup::default() };
        Ok(())
    }

    /// Deletes a sealed backup after `backup-sealed-ttl` seconds.
    pub(super) fn expire_backup(&mut self, ctx: &PersistCtx<'_>) {
        let (ttl_s, now_s) = (ctx.config.backup_sealed_ttl as i64, ctx.now.wall_ms / 1000);
        let is_expired = ttl_s > 0 && now_s - self.backup.ended_s >= ttl_s;
        if is_expired
            && matches!(self.backup.phase, BackupState::Sealed)
            && let Err(error) = self.clean_backup()
        {
            self.backup.fail(now_s, error.to_string());
        }
    }
}
