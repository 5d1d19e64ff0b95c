//! Makes the data directory the working directory and locks the data files. Used at server startup and by
//! `aikv restore`.

pub use crate::server::end_replica_override;

use super::{StartupError, shared_dir};
use crate::net::probe_listeners;
use aikv_config::{Config, KEPT_DIR_PREFIX, LOCK_FILE};
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::data_dir::{DataLocks, LockHolder, check_writable, is_dir_locked};
use aikv_persistence::manager::start::Start;
use aikv_sys::util::text::error_with_hint;
use aikv_sys::{file, log, process};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Number of attempts to take a lock. Retries are needed because a killed server and its fork child hold
/// their locks until the kernel has freed their memory.
const LOCK_ATTEMPTS: u32 = 20;
/// A lock that the server can do without gets fewer attempts. Servers may share a directory, so another
/// running server may hold this lock, and the start must not be delayed for long.
const SHARED_LOCK_ATTEMPTS: u32 = 4;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

const CHOOSE_ANOTHER_DIR: &str = "Stop that server, or give this one its own directory with --data-dir";
const AVOID_OVERLAP: &str = "In a Kubernetes Deployment, set strategy: Recreate";

/// Changes to the data directory, creating it and its parents if needed.
///
/// # Errors
/// Fails if the directory cannot be created or entered.
pub fn enter(config: &Config) -> Result<(), StartupError> {
    let dir = &config.dir;
    file::create_dirs_durably(dir).and_then(|()| process::chdir(dir)).map_err(|e| dir_error(config, &e))
}

pub(super) fn dir_error(config: &Config, error: &io::Error) -> StartupError {
    format!("data_dir {}: {}", config.dir.display(), error_with_hint(error))
}

/// Locks the files of the server, and checks that it can save. In a shared directory, this selects another
/// `dbfilename` or `appenddirname`.
pub(super) fn lock_for_server(config: &mut Config) -> Result<DataLocks, StartupError> {
    let mut locks = DataLocks::default();
    // If locking failed and the port is also in use, report the port error instead of the lock error. The
    // same server was probably started twice, and operators know the port error better than the lock error.
    lock_files(&mut locks, config).map_err(|error| check_port(config).err().unwrap_or(error))?;
    check_can_save(config)?;
    Ok(locks)
}

/// Takes the existing data files from other users. The directories of a node and of the history are always
/// private.
pub(super) fn make_files_private(config: &Config) {
    let list = |dir: &Path| file::list(dir).unwrap_or_default();
    let is_kept = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(KEPT_DIR_PREFIX))
    };
    let mut paths = vec![PathBuf::from(&config.dbfilename), PathBuf::from(&config.backupdirname)];
    paths.extend(list(Path::new(".")).into_iter().filter(is_kept));
    // An AOF that this server does not use may belong to another one.
    if config.appendonly {
        let aof_dir = aof_dir_in(PathBuf::new(), config);
        paths.extend(list(&aof_dir.path()));
        paths.extend([aof_dir.path(), aof_dir.legacy_file()]);
    }
    for path in paths {
        file::make_private(&path);
    }
}

fn lock_files(locks: &mut DataLocks, config: &mut Config) -> Result<(), StartupError> {
    lock_dir(locks, config)?;
    shared_dir::use_own_files_if_present(config)?;
    // A lock may also belong to a server that this machine runs on this port already.
    if !config.has_explicit_aidb()
        && holder_of(|| locks.lock_rdb(Path::new("."), config)) == LockHolder::OtherServer
    {
        check_port(config)?;
        shared_dir::switch_to_own_rdb(config)?;
    }
    let needs_aof = |config: &Config| Start::may_load_aof(config).map_err(|error| dir_error(config, &error));
    if config.is_aof_unset()
        && needs_aof(config)?
        && holder_of(|| locks.try_lock_aof(config)) == LockHolder::OtherServer
    {
        check_port(config)?;
        shared_dir::switch_to_own_aof(config);
    }
    if needs_aof(config)? {
        lock_aof(locks, config)?;
        if !config.cluster_enabled {
            lock_aof_file(locks, config)?;
        }
    }
    lock_rdb(locks, config)
}

fn check_can_save(config: &Config) -> Result<(), StartupError> {
    if !config.appendonly && config.save.is_empty() {
        return Ok(());
    }
    let Err(error) = check_writable(Path::new(".")) else { return Ok(()) };
    let error = dir_error(config, &error);
    if config.writes_aof() && config.is_aof_unset() {
        return Err(format!(
            "{error}. Choose a writable --data-dir, or keep no data on disk with --engine memory --save ''"
        ));
    }
    // Redis starts even in a read-only directory, and tools that never save rely on that.
    if config.dir != config.start_dir {
        return Err(error);
    }
    log::warn!("Saving will fail: {error}");
    Ok(())
}

/// Locks all data files without creating any.
///
/// # Errors
/// Fails if a running server uses one of them.
pub fn lock_for_restore(config: &mut Config) -> Result<DataLocks, StartupError> {
    shared_dir::use_own_files_if_present(config)?;
    let mut locks = DataLocks::default();
    let is_free = retry(LOCK_ATTEMPTS, || if is_dir_locked() { Err(()) } else { Ok(()) }).is_ok()
        && lock_aof(&mut locks, config).is_ok()
        && locks.lock_rdb(Path::new("."), config) == LockHolder::ThisServer;
    if !is_free {
        return Err(format!(
            "data_dir {} is in use by a running server: stop it first",
            config.dir.display()
        ));
    }
    Ok(locks)
}

fn check_port(config: &Config) -> Result<(), StartupError> {
    probe_listeners(config, &[]).map_err(|error| error_with_hint(&error))
}

fn lock_dir(locks: &mut DataLocks, config: &Config) -> Result<(), StartupError> {
    let dir = config.dir.display();
    retry(LOCK_ATTEMPTS, || match locks.lock_dir(config) {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!(
            "data_dir {dir} is in use by another server (its file {LOCK_FILE} is locked). \
             {CHOOSE_ANOTHER_DIR}. {AVOID_OVERLAP}"
        )),
        Err(error) => Err(format!("data_dir {dir}: {}", error_with_hint(&error))),
    })
}

fn lock_aof(locks: &mut DataLocks, config: &Config) -> Result<(), StartupError> {
    let aof_dir = aof_dir_in(PathBuf::new(), config);
    let lock = || {
        locks.lock_aof(config).map_err(|e| e.to_string())?;
        aof_dir.check_unused().map_err(|e| e.to_string())
    };
    retry(LOCK_ATTEMPTS, lock).map_err(aof_in_use)
}

/// Protects an existing AOF while it is loaded. A new AOF is locked when its directory is created.
fn lock_aof_file(locks: &mut DataLocks, config: &Config) -> Result<(), StartupError> {
    let aof_dir = aof_dir_in(config.dir.clone(), config);
    if !file::is_dir(&aof_dir.path()).map_err(|error| dir_error(config, &error))? {
        return Ok(());
    }
    retry(LOCK_ATTEMPTS, || locks.claim_aof_dir(&aof_dir)).map_err(aof_in_use)
}

fn aof_in_use(error: impl Display) -> StartupError {
    format!("{error}, or choose another --data-dir. {AVOID_OVERLAP}")
}

/// Locks the RDB file, or shares it with a predecessor, which has the same port.
fn lock_rdb(locks: &mut DataLocks, config: &Config) -> Result<(), StartupError> {
    match holder_of(|| locks.lock_rdb(Path::new("."), config)) {
        LockHolder::ThisServer => Ok(()),
        LockHolder::Predecessor if !config.has_explicit_aidb() => {
            check_port(config)?;
            follow_predecessor(locks, config)
        }
        LockHolder::Predecessor | LockHolder::OtherServer => Err(format!(
            "{} is in use by another server. {CHOOSE_ANOTHER_DIR}. {AVOID_OVERLAP}",
            config.dir.join(&config.dbfilename).display()
        )),
    }
}

/// Fails if the predecessor writes the AOF, because the RDB file is then not its dataset.
fn follow_predecessor(locks: &mut DataLocks, config: &Config) -> Result<(), StartupError> {
    aof_dir_in(PathBuf::new(), config).check_unused().map_err(aof_in_use)?;
    log::warn!(
        "A server with the same port still uses {}. The writes that it has not saved yet will be missing \
         here. {AVOID_OVERLAP}.",
        config.dir.join(&config.dbfilename).display()
    );
    locks.share_rdb_with_predecessor();
    Ok(())
}

/// Tries for a short time to take a lock, and returns its holder.
fn holder_of(mut lock: impl FnMut() -> LockHolder) -> LockHolder {
    let attempt = || match lock() {
        LockHolder::ThisServer => Ok(()),
        other => Err(other),
    };
    retry(SHARED_LOCK_ATTEMPTS, attempt).err().unwrap_or(LockHolder::ThisServer)
}

fn retry<E>(attempts: u32, mut lock: impl FnMut() -> Result<(), E>) -> Result<(), E> {
    for _ in 1..attempts {
        if lock().is_ok() {
            return Ok(());
        }
        std::thread::sleep(LOCK_RETRY_INTERVAL);
    }
    lock()
}
