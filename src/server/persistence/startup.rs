//! The log lines that follow the load at startup. The server names every data file that it did not load.

use super::durability::{FsyncTarget, describe_durability};
use crate::server::Server;
use aikv_config::Config;
use aikv_db::keyspace::Keyspace;
use aikv_db::value::EncodingLimits;
use aikv_persistence::history::HISTORY_DIR;
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::data_dir::has_data_files;
use aikv_persistence::manager::kept::restore_command;
use aikv_persistence::manager::start::survey::{entries, other_manifests, subdirectories};
use aikv_persistence::rdb::check::has_live_key;
use aikv_sys::log;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};

/// Limits the search for data files that the server did not load. The limit is needed because the data
/// directory can be large, for example if it is a home directory.
const MAX_SEARCHED_DIRS: usize = 100;
/// Maximum number of other data directories that the server log names.
const MAX_REPORTED_DIRS: usize = 5;
const BACKUP_SUFFIXES: [&str; 5] = [".rdb", ".rdb.gz", ".tar", ".tar.gz", ".tgz"];

/// The parts of the server that the checks after a load can access.
pub(in crate::server) struct StartupChecks<'a> {
    keyspace: &'a Keyspace,
    config: &'a Config,
    is_node: bool,
    fsync_target: FsyncTarget,
    now_ms: i64,
}

impl Server {
    /// Returns the server view for the checks that follow a load.
    pub(in crate::server) fn startup_checks(&self) -> StartupChecks<'_> {
        StartupChecks {
            is_node: self.cluster.is_enabled(),
            fsync_target: self.fsync_target(),
            now_ms: self.time.now.wall_ms,
            keyspace: &self.keyspace,
            config: &self.config,
        }
    }

    /// Returns true if there are no keys, no function libraries and no search indexes or dictionaries.
    pub(crate) fn is_dataset_empty(&self) -> bool {
        self.keyspace.total_keys() == 0
            && self.scripting.scripts.functions.is_empty()
            && !self.search.has_definitions()
    }
}

impl StartupChecks<'_> {
    /// Warns about the data that an operator may have expected the server to load.
    pub(in crate::server) fn log_unloaded_data(&self) {
        let config = self.config;
        let aof_dir = aof_dir_in(config.dir.clone(), config);
        for path in [aof_dir.manifest_path(), aof_dir.legacy_file()] {
            if !config.appendonly && aikv_sys::file::is_file(&path).unwrap_or(false) {
                log::warn!(
                    "Not loading the AOF {}, because appendonly is no. The AOF will not be overwritten. To \
                     load it, restart with --appendonly yes.",
                    path.display()
                );
            }
        }
        let is_empty = !self.keyspace.has_keys();
        if is_empty {
            for port in other_ports_with_data(config).into_iter().take(MAX_REPORTED_DIRS) {
                let dir = config.dir_for_port(port).unwrap_or_default();
                log::warn!(
                    "This server starts empty. The data of port {port} is in {}; to use it, start with \
                     --port {port}.",
                    dir.display()
                );
            }
        }
        if self.is_node {
            // Skip the remaining warnings on a cluster node. A node has its own checks of the data directory,
            // and cannot use `aikv restore`.
            return;
        }
        let outcome = if is_empty { "starts empty" } else { "has loaded its own data" };
        for path in unloaded_data(config, is_empty, self.now_ms).into_iter().take(MAX_REPORTED_DIRS) {
            let content = if is_known_dir(&path) { "has data files" } else { "is a data file" };
            log::warn!(
                "This server {outcome}, but {} {content}. To load that data instead, stop the server and \
                 run: {}",
                path.display(),
                restore_command(config, &path)
            );
        }
    }

    /// Logs, in one line, which writes a kill and a power cut can lose.
    pub(in crate::server) fn log_durability(&self) {
        let (losses, dir) = (describe_durability(self.config, self.fsync_target), self.config.dir.display());
        log::info!("Durability: {losses}. Data directory: {dir}");
    }
}

/// Logs a warning if this `cluster-mode ha` node is empty while the directory of another port holds
/// the data of a standalone server. This can happen when a standalone server switches to that mode. The
/// server usually gets a new `port`, and if `dir` contains `{port}`, its data directory changes too.
pub(crate) fn log_standalone_data_of_other_ports(config: &Config) {
    let dirs = other_ports_with_data(config).into_iter().filter_map(|port| config.dir_for_port(port));
    for dir in dirs.filter(|dir| !is_known_dir(&dir.join("cluster"))).take(MAX_REPORTED_DIRS) {
        log::warn!(
            "This node starts empty, without the data of the standalone server in {}. To found the \
             cluster with that data, run SAVE on that server and copy its RDB file to {} before the \
             other nodes start. Later, use aikv import",
            dir.display(),
            config.dir.display()
        );
    }
}

/// If `dir` contains `{port}`, returns the parent and the grandparent of the data directory. For
/// `./data/{port}`, these are `./data` and `.`. A server with another configuration may have stored its files
/// there.
fn parents_of_port_dir(config: &Config) -> impl Iterator<Item = &Path> {
    config.dir.ancestors().skip(1).take(if config.dir_template.is_some() { 2 } else { 0 })
}

/// Returns the other ports whose data directory contains data. Each port's directory is found by substituting
/// the port for `{port}` in `dir`.
fn other_ports_with_data(config: &Config) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for dir in parents_of_port_dir(config).flat_map(subdirectories) {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        ports.extend(name.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse::<u16>().ok()));
    }
    ports.retain(|port| {
        let has_data = |dir: PathBuf| has_data_files(&dir, config) || is_known_dir(&dir.join("cluster"));
        *port != config.identifying_port() && config.dir_for_port(*port).is_some_and(has_data)
    });
    ports
}

/// Only warnings depend on the result, so a failed read can count as false.
fn is_known_dir(path: &Path) -> bool {
    aikv_sys::file::is_dir(path).unwrap_or(false)
}

/// Returns the data directories and AOF directories below the data directory, except the server's own.
fn nested_data_dirs(config: &Config) -> Vec<PathBuf> {
    let own = [aof_dir_in(config.dir.clone(), config).path(), config.dir.join(HISTORY_DIR)];
    let mut pending: VecDeque<PathBuf> =
        subdirectories(&config.dir).filter(|dir| !own.contains(dir)).collect();
    let mut found = Vec::new();
    for _ in 0..MAX_SEARCHED_DIRS {
        let Some(dir) = pending.pop_front() else { break };
        if has_data_files(&dir, config) {
            found.push(dir);
        } else {
            pending.extend(subdirectories(&dir));
        }
    }
    found
}

/// Returns the files in the data directory that are named like a snapshot or an archive.
fn backup_files(config: &Config) -> impl Iterator<Item = PathBuf> {
    entries(&config.dir).filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_own = name == config.dbfilename || name.starts_with("temp-");
        !is_own && BACKUP_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
    })
}

/// Returns the data directory that a relative `dir` would select if the server had been started in the
/// directory of its configuration file.
fn dir_next_to_config_file(config: &Config) -> Option<PathBuf> {
    let relative = config.dir.strip_prefix(&config.start_dir).ok()?;
    Some(config.config_file.as_ref()?.parent()?.join(relative))
}

/// Sorts the newest backup first, because the log names only a few. Leaves out the snapshots without keys,
/// unless there is nothing else.
fn best_backups(mut backups: Vec<PathBuf>, config: &Config, now_ms: i64) -> Vec<PathBuf> {
    backups.sort_by_key(|path| Reverse(path.metadata().and_then(|file| file.modified()).ok()));
    let limits = EncodingLimits::from_config(config);
    let (empty, others): (Vec<_>, Vec<_>) = backups.into_iter().partition(|path| {
        let rdb = if entries(path).count() == 1 { path.join(&config.dbfilename) } else { path.clone() };
        rdb.extension() == Some("rdb".as_ref())
            && File::open(rdb).is_ok_and(|file| !has_live_key(file, limits, now_ms))
    });
    if others.is_empty() { empty } else { others }
}

/// Returns the files and directories whose data an operator may have expected the server to load. An operator
/// may store backups in the data directory on purpose, so backups are listed only if the server is empty.
fn unloaded_data(config: &Config, is_empty: bool, now_ms: i64) -> Vec<PathBuf> {
    let mut found = other_manifests(&config.dir, config);
    let is_other_data = |dir: &PathBuf| {
        dir.canonicalize().ok() != config.dir.canonicalize().ok() && has_data_files(dir, config)
    };
    found.extend(parents_of_port_dir(config).map(Path::to_owned).filter(is_other_data));
    if is_empty {
        let mut backups = nested_data_dirs(config);
        backups.retain(|dir| found.iter().all(|path| path.parent() != Some(dir)));
        backups.extend(backup_files(config));
        found.extend(best_backups(backups, config, now_ms));
        found.extend(dir_next_to_config_file(config).filter(is_other_data));
    }
    found
}
