//! Makes the data directory the working directory and locks the data files. Used at server startup and by
//! `aikv restore`.

use super::{StartupError, detect_aof};
use crate::net::probe_listeners;
use aikv_config::{Config, Engine, LOCK_FILE};
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::data_dir::{DataLocks, LockHolder, check_writable};
use aikv_sys::util::text::error_with_hint;
use aikv_sys::{file, log, process};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Number of attempts to take a lock. Retries are needed because a killed server and its fork child hold
/// their locks until the kernel has freed their memory.
const LOCK_ATTEMPTS: u32 = 20;
/// The lock on the RDB file gets fewer attempts. Servers may share a directory, so another running server may
/// hold this lock, and the start must not be delayed for long.
const SHARED_RDB_LOCK_ATTEMPTS: u32 = 4;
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

fn dir_error(config: &Config, error: &io::Error) -> StartupError {
    format!("data_dir {}: {}", config.dir.display(), error_with_hint(error))
}

/// Enables the AOF for engine `aidb`, checks that the server can save, and locks its files. May change
/// `dbfilename`; see [`lock_rdb`].
pub(super) fn lock_for_server(config: &mut Config) -> Result<DataLocks, StartupError> {
    config.appendonly |= config.storage_engine == Engine::Aidb;
    let must_choose = detect_aof::applies(config).map_err(|error| dir_error(config, &error))?;
    let mut locks = DataLocks::default();
    let locked = lock_dir(&mut locks, config, config.storage_engine)
        .and_then(|()| if config.appendonly || must_choose { lock_aof(&mut locks, config) } else { Ok(()) })
        .and_then(
            |()| if config.writes_aof() || must_choose { lock_aof_file(&mut locks, config) } else { Ok(()) },
        )
        .and_then(|()| lock_rdb(&mut locks, config));
    // If locking failed and the port is also in use, report the port error instead of the lock error. The
    // same server was probably started twice, and operators know the port error better than the lock error.
    locked.map_err(|error| check_port(config).err().unwrap_or(error))?;
    if must_choose {
        detect_aof::choose_dataset(config)?;
    }
    if (config.appendonly || !config.save.is_empty())
        && let Err(error) = check_writable(Path::new("."))
    {
        // If `dir` is the directory from which the server was started, log a warning instead of failing.
        // Redis starts even in a read-only directory, and tools that never save rely on that.
        if config.dir != config.start_dir {
            return Err(dir_error(config, &error));
        }
        log::warn!("Saving will fail: {}", dir_error(config, &error));
    }
    Ok(locks)
}

/// Locks all data files without creating any.
///
/// # Errors
/// Fails if a running server uses one of them.
pub fn lock_for_restore(config: &mut Config) -> Result<DataLocks, StartupError> {
    use_port_rdb_if_present(config)?;
    let mut locks = DataLocks::default();
    let is_free = lock_dir(&mut locks, config, Engine::Memory).is_ok()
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

fn lock_dir(locks: &mut DataLocks, config: &Config, engine: Engine) -> Result<(), StartupError> {
    let dir = config.dir.display();
    retry(LOCK_ATTEMPTS, || match locks.lock_dir(engine) {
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

/// Locks the RDB file. With engine `memory`, a server that finds the file in use still starts, as in Redis.
/// The server shares the file with a predecessor, which has the same port. Otherwise it switches to a file of
/// its own, because some tools start several Redis servers in one directory.
fn lock_rdb(locks: &mut DataLocks, config: &mut Config) -> Result<(), StartupError> {
    use_port_rdb_if_present(config)?;
    let dir = Path::new(".");
    if locks.lock_rdb(dir, config) == LockHolder::ThisServer {
        return Ok(());
    }
    // The lock may belong to a server that this machine runs on this port already.
    check_port(config)?;
    let in_use = format!("{} is in use by another server", config.dir.join(&config.dbfilename).display());
    let lock = || match locks.lock_rdb(dir, config) {
        LockHolder::ThisServer => Ok(()),
        other => Err(other),
    };
    let Err(mut holder) = retry(SHARED_RDB_LOCK_ATTEMPTS, lock) else { return Ok(()) };
    if config.storage_engine == Engine::Aidb {
        return Err(format!("{in_use}. {CHOOSE_ANOTHER_DIR}. {AVOID_OVERLAP}"));
    }
    if holder == LockHolder::OtherServer {
        config.dbfilename = port_rdb_name(config);
        holder = locks.lock_rdb(dir, config);
        log::warn!("{in_use}, so this server uses {}. Consider a separate --data-dir.", config.dbfilename);
    }
    match holder {
        LockHolder::ThisServer => Ok(()),
        LockHolder::Predecessor => follow_predecessor(locks, config),
        LockHolder::OtherServer => Err(format!("{in_use}. {CHOOSE_ANOTHER_DIR}")),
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

/// If [`lock_rdb`] switched this server to a file of its own in an earlier run, uses that file again. The
/// order in which servers start then does not matter.
fn use_port_rdb_if_present(config: &mut Config) -> Result<(), StartupError> {
    let name = port_rdb_name(config);
    if config.storage_engine != Engine::Aidb
        && file::is_file(Path::new(&name)).map_err(|error| dir_error(config, &error))?
    {
        log::warn!(
            "Using {name} instead of {}, because this server once shared {} with another server.",
            config.dbfilename,
            config.dir.display()
        );
        config.dbfilename = name;
    }
    Ok(())
}

/// Returns a name such as `dump-port6380.rdb`.
fn port_rdb_name(config: &Config) -> String {
    let stem = config.dbfilename.strip_suffix(".rdb").unwrap_or(&config.dbfilename);
    format!("{stem}-port{}.rdb", config.identifying_port())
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
