//! The data directory of a running server: the locks that keep other servers away from its files, changes of
//! `dir` and `dbfilename`, and recovery after the directory was deleted or moved.
//!
//! An explicit engine `aidb` locks the whole directory. Other servers may share one as they do in
//! Redis, so each server locks only the names of its RDB file and its AOF.
//!
//! A rolling update starts a container while its *predecessor* still runs, on the same volume and with the
//! same port. The new server then uses the RDB file without the lock, and takes the lock once it is free.

use super::{AofState, PersistCtx, Persistence, aof_dir_in};
use crate::aof::manifest::{AofDir, in_use_error};
use crate::manager::error::OptionError;
use crate::manager::rdb::save::{remove_stale_temp_rdbs, temp_rdb_path};
use crate::rdb::format::{MAGIC_MAX_LEN, has_rdb_signature};
use aikv_config::{Config, LOCK_FILE};
use aikv_sys::file::{self, Capability, LockAttempt, LockProbe, NameLock};
use aikv_sys::fork::Pid;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{log, process};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// No process has this ID or a higher one (`PID_MAX_LIMIT` in Linux).
const PID_LIMIT: Pid = 1 << 22;

/// The server that holds the lock on a file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockHolder {
    /// The lock was free, or was held already.
    ThisServer,
    /// Another server with the same port.
    Predecessor,
    /// A server with another port.
    OtherServer,
}

/// The locks that this server holds in its working directory. It is safe to request a lock that is already
/// held.
#[derive(Default)]
pub struct DataLocks {
    dir: Option<File>,
    rdb: Option<NameLock>,
    aof: Option<NameLock>,
    aof_lock_file: Option<File>,
    /// True while this server uses an RDB file that its predecessor has locked.
    has_predecessor: bool,
}

impl DataLocks {
    /// Locks the directory if the engine is set to `aidb`. Otherwise only checks that the directory is not
    /// locked. Returns false if another server holds the lock.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or locked.
    pub fn lock_dir(&mut self, config: &Config) -> io::Result<bool> {
        let path = Path::new(LOCK_FILE);
        if !config.has_explicit_aidb() {
            return Ok(!is_dir_locked());
        }
        if !self.dir.as_ref().is_some_and(|lock| file::is_at_path(lock, path)) {
            self.dir = None;
            self.dir = file::try_lock(path)?;
        }
        Ok(self.dir.is_some())
    }

    /// Locks the name of the RDB file in `dir`, unless another server uses that file.
    pub fn lock_rdb(&mut self, dir: &Path, config: &Config) -> LockHolder {
        let holder = lock_name(&mut self.rdb, dir, &config.dbfilename, config.identifying_port());
        if holder == LockHolder::ThisServer {
            self.has_predecessor = false;
        }
        holder
    }

    /// Makes [`Persistence::lock_cron`] take the lock on the RDB file once the predecessor has released it.
    pub fn share_rdb_with_predecessor(&mut self) {
        self.has_predecessor = true;
    }

    /// Returns the number that replaces the process ID in the name of a temporary RDB file, if any. The
    /// predecessor may be saving too, and the servers of two containers usually have the same process ID.
    pub(super) fn temp_file_id(&self) -> Option<Pid> {
        self.has_predecessor.then(random_temp_file_id)
    }

    /// Locks the name of the AOF. Unlike [`DataLocks::claim_aof_dir`], this creates nothing and survives the
    /// deletion of the AOF directory, but excludes only the servers of this host.
    ///
    /// # Errors
    /// Fails if another server holds the lock.
    pub fn lock_aof(&mut self, config: &Config) -> Result<(), OptionError> {
        match self.try_lock_aof(config) {
            LockHolder::ThisServer => Ok(()),
            _ => Err(OptionError::AofInUse(aof_dir_in(config.dir.clone(), config).manifest_path())),
        }
    }

    /// Like [`DataLocks::lock_aof`], but returns the holder.
    pub fn try_lock_aof(&mut self, config: &Config) -> LockHolder {
        let manifest = aof_dir_in(PathBuf::new(), config).manifest_path();
        lock_name(&mut self.aof, Path::new("."), &manifest.to_string_lossy(), config.identifying_port())
    }

    /// Creates the AOF directory if necessary, and takes its lock file if locks work.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or if another server holds the lock.
    pub fn claim_aof_dir(&mut self, aof_dir: &AofDir) -> io::Result<()> {
        let path = aof_dir.lock_path();
        if self.aof_lock_file.as_ref().is_some_and(|lock| file::is_at_path(lock, &path)) {
            return Ok(());
        }
        // If only the inode number has changed, the old lock would conflict with the new one.
        self.aof_lock_file = None;
        file::create_dirs_durably(&aof_dir.path())?;
        match file::try_lock(&path) {
            Ok(None) => return Err(in_use_error(&aof_dir.manifest_path())),
            Ok(lock) => self.aof_lock_file = lock,
            Err(error) => {
                // The lock file may belong to another user.
                aof_dir.check_unused()?;
                Capability::Locks.warn_missing(error);
            }
        }
        Ok(())
    }

    /// Lets another server use the AOF.
    pub fn unlock_aof(&mut self) {
        self.aof_lock_file = None;
        self.aof = None;
    }

    /// Takes this server's locks again after the working directory has changed. The new locks apply to the
    /// new directory.
    fn relock(&mut self, config: &Config) -> Result<(), String> {
        let has_dir = self.lock_dir(config).map_err(|error| io_error_text(&error))?;
        if !has_dir || (self.rdb.is_some() && self.lock_rdb(Path::new("."), config) != LockHolder::ThisServer)
        {
            return Err("the directory is in use by another server".to_owned());
        }
        if self.aof.is_some() { self.lock_aof(config).map_err(|error| error.to_string()) } else { Ok(()) }
    }
}

/// Returns the name of the RDB file for the server on `port` in a shared directory: `dump-port6380.rdb`.
pub fn port_rdb_name(config: &Config, port: u16) -> String {
    format!("{}-port{port}.rdb", rdb_stem(&config.dbfilename))
}

/// Returns the name of the AOF directory for `rdb_name` in a shared directory: `appendonlydir-dump-port6380`.
pub fn paired_aof_dir_name(config: &Config, rdb_name: &str) -> String {
    format!("{}-{}", config.appenddirname, rdb_stem(rdb_name))
}

fn rdb_stem(rdb_name: &str) -> &str {
    rdb_name.strip_suffix(".rdb").unwrap_or(rdb_name)
}

/// Returns true if a server has locked the whole working directory.
pub fn is_dir_locked() -> bool {
    LockProbe::of(Path::new(LOCK_FILE)).is_busy()
}

/// Replaces the lock in `slot`. Keeps the old lock if another server holds the new one.
fn lock_name(slot: &mut Option<NameLock>, dir: &Path, name: &str, port: u16) -> LockHolder {
    if slot.as_ref().is_some_and(|lock| lock.is_for(dir, name)) {
        return LockHolder::ThisServer;
    }
    match NameLock::try_new(dir, name, port) {
        Ok(LockAttempt::Busy { tag }) if tag == port => return LockHolder::Predecessor,
        Ok(LockAttempt::Busy { .. }) => return LockHolder::OtherServer,
        Ok(LockAttempt::Locked(lock)) => *slot = Some(lock),
        Err(error) => {
            Capability::Locks.warn_missing(error);
            *slot = None;
        }
    }
    LockHolder::ThisServer
}

/// Returns a number that is the ID of no process, so that a later start removes a leftover file.
fn random_temp_file_id() -> Pid {
    PID_LIMIT + (process::os_random_u64() % (Pid::MAX - PID_LIMIT) as u64) as Pid
}

/// Checks that this process may create files in `dir`. A full disk is not an error here, because space may be
/// freed later.
///
/// # Errors
/// Fails if a test file cannot be created or removed.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    let probe = dir.join(temp_rdb_path(random_temp_file_id()));
    match File::create(&probe).and_then(|_| fs::remove_file(&probe)) {
        Err(error) if file::is_space_error(&error) => Ok(()),
        result => result,
    }
}

/// Returns true if `dir` is a data directory or the output of `BACKUP`.
pub fn has_data_files(dir: &Path, config: &Config) -> bool {
    let aof_dir = aof_dir_in(dir.to_owned(), config);
    let manifest = aof_dir.manifest_path();
    let flat_manifest = dir.join(manifest.file_name().unwrap_or_default());
    [dir.join(&config.dbfilename), aof_dir.legacy_file(), manifest, flat_manifest]
        .iter()
        .any(|path| file::is_file(path).unwrap_or(false))
}

/// Returns true if `path` exists and is anything other than an RDB file.
fn is_other_than_rdb(path: &Path) -> bool {
    let mut head = Vec::new();
    let read = |file: File| file.take(MAGIC_MAX_LEN as u64).read_to_end(&mut head);
    file::exists(path).unwrap_or(true)
        && !(file::is_file(path).unwrap_or(false)
            && File::open(path).and_then(read).is_ok()
            && has_rdb_signature(&head))
}

/// Returns true if `dir` is the working directory, or if that cannot be determined.
fn is_working_dir(dir: &Path) -> bool {
    File::open(".").map_or(true, |current| file::is_at_path(&current, dir))
}

impl Persistence {
    /// Applies `CONFIG SET dir` and `CONFIG SET dbfilename`.
    ///
    /// # Errors
    /// Fails if the directory must not change, or if the new path is unusable or in use.
    pub fn apply_rdb_path(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), OptionError> {
        let config = ctx.config;
        let (dir, path) = (&config.dir, config.dir.join(&config.dbfilename));
        fs::metadata(dir)?;
        if !is_working_dir(dir) {
            if config.has_explicit_aidb() {
                return Err(OptionError::FixedDir("engine aidb"));
            }
            if config.cluster_enabled {
                return Err(OptionError::FixedDir("a cluster node"));
            }
            if self.aof.state() != AofState::Off || self.aof.rewrite.is_running() {
                return Err(OptionError::AofEnabled);
            }
            check_writable(dir)?;
        }
        if is_other_than_rdb(&path) {
            return Err(OptionError::NotRdb(path));
        }
        let needs_lock = self.locks.rdb.is_some() || self.locks.has_predecessor;
        if needs_lock && self.locks.lock_rdb(dir, config) != LockHolder::ThisServer {
            return Err(OptionError::RdbInUse(path));
        }
        process::chdir(dir)?;
        // Schedule a save to the new path. If the operator runs CONFIG REWRITE, the next start will look for
        // the data only at that path.
        self.rdb.scheduled |= self.has_save_points(config) && !self.rdb.own_files.is_own(&config.dbfilename);
        if self.aof.state() == AofState::On {
            // That start finds the AOF by the new name.
            self.store_own_rdb_files(ctx);
        }
        Ok(())
    }

    /// Takes the lock on the RDB file if the predecessor has exited. Waits for a running child first, whose
    /// temporary file would look like a leftover.
    pub fn lock_cron(&mut self, ctx: &mut PersistCtx<'_>) {
        if !self.locks.has_predecessor {
            return;
        }
        if self.has_child() || self.locks.lock_rdb(Path::new("."), ctx.config) != LockHolder::ThisServer {
            return;
        }
        let name = &ctx.config.dbfilename;
        log::info!("The previous server has exited, so this server has taken the lock on {name}");
        if self.rdb.own_files.is_foreign(name) {
            log::warn!(
                "The previous server saved {name} during the overlap, so that file may have writes that this \
                 server is missing. The next save moves the file aside. To avoid this, stop a server before \
                 its replacement starts (in Kubernetes, strategy: Recreate)."
            );
        }
        self.remove_stale_temp_files();
    }

    /// Deletes the temporary files of crashed servers. Does nothing while a predecessor runs, because its
    /// process is not visible from another container.
    pub(super) fn remove_stale_temp_files(&self) {
        if !self.locks.has_predecessor {
            remove_stale_temp_rdbs();
            crate::manager::aof::rewrite::remove_stale_temp_bases();
        }
    }

    /// Recreates and re-enters the data directory if it was deleted or moved while the server was running.
    /// Fails if another server has taken over the new directory.
    pub(super) fn reenter_data_dir(&mut self, ctx: &PersistCtx<'_>) -> io::Result<()> {
        let has_aof = self.aof.state() != AofState::Off;
        let dir = if has_aof { self.aof.files().dir().data_dir.clone() } else { ctx.config.dir.clone() };
        if !self.rdb.automatic || !dir.is_absolute() {
            return Ok(());
        }
        let failed = |text: String| io::Error::other(format!("{}: {text}", dir.display()));
        if !is_working_dir(&dir) {
            log::warn!("The data directory {} was deleted or moved. Recreating it.", dir.display());
            let entered = file::create_dirs_durably(&dir).and_then(|()| process::chdir(&dir));
            entered.map_err(|error| failed(io_error_text(&error)))?;
            self.must_relock = true;
        }
        if self.must_relock {
            self.locks.relock(ctx.config).map_err(failed)?;
            self.must_relock = false;
        }
        Ok(())
    }
}
