//! The checks and log lines that follow the load at startup. The server logs every data file that it did not
//! load. If there are two datasets and the server cannot determine which one the operator wants, it refuses
//! to start.

use super::durability::describe_durability;
use super::load::LoadFailure;
use crate::server::Server;
use aikv_config::Config;
use aikv_db::keyspace::Keyspace;
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::manifest::Manifest;
use aikv_persistence::history::HISTORY_DIR;
use aikv_persistence::manager::choice::{Candidates, Choice, InDoubt, LoadedAof, Purpose, RdbKind};
use aikv_persistence::manager::data_dir::has_data_files;
use aikv_persistence::manager::kept::{KeptDir, restore_command, shell_word};
use aikv_persistence::manager::{PersistCtx, Persistence, aof_dir_in};
use aikv_persistence::rdb::check::has_live_key;
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};

/// Limits the search for data files that the server did not load. The limit is needed because the data
/// directory can be large, for example if it is a home directory.
const MAX_SEARCHED_ENTRIES: usize = 1000;
const MAX_SEARCHED_DIRS: usize = 100;
/// Maximum number of other data directories that the server log names.
const MAX_REPORTED_DIRS: usize = 5;
const BACKUP_SUFFIXES: [&str; 5] = [".rdb", ".rdb.gz", ".tar", ".tar.gz", ".tgz"];

/// The file that provides the dataset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DatasetSource {
    Aof,
    /// The AOF was empty. The caller must discard it, and load the RDB file.
    Rdb,
}

/// The parts of the server that the checks after a load can access.
pub struct StartupChecks<'a> {
    persistence: &'a mut Persistence,
    keyspace: &'a Keyspace,
    config: &'a Config,
    /// The result of [`Server::is_dataset_empty`].
    is_empty: bool,
    is_node: bool,
    now_ms: i64,
}

impl Server {
    /// Returns the server view for the checks that follow a load.
    pub fn startup_checks(&mut self) -> StartupChecks<'_> {
        StartupChecks {
            is_empty: self.is_dataset_empty(),
            is_node: self.cluster.is_enabled(),
            now_ms: self.time.now.wall_ms,
            persistence: &mut self.persistence,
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

impl<'a> StartupChecks<'a> {
    /// Describes the dataset after an AOF has been loaded.
    pub fn loaded_aof(&self) -> LoadedAof<'a> {
        LoadedAof { keyspace: self.keyspace, is_empty: self.is_empty }
    }

    /// Decides between the AOF that was just loaded and the other data files in the directory.
    pub(super) fn choose_dataset_source(&mut self) -> Result<DatasetSource, LoadFailure> {
        let (name, in_doubt) = (self.config.dbfilename.clone(), InDoubt::of(self.config));
        let candidates = Candidates {
            aof: &self.persistence.aof.files().dir().manifest_path(),
            rdb: Path::new(&name),
            limits: EncodingLimits::from_config(self.config),
            now_ms: self.now_ms,
        };
        let choice = candidates.choose(Purpose::Start(in_doubt, self.loaded_aof()));
        // This check precedes all changes, because a start that is refused must change nothing.
        let legacy_aof = &self.config.appendfilename;
        if matches!(choice, Choice::Aof(_)) && aikv_sys::file::is_file(Path::new(legacy_aof)).unwrap_or(true)
        {
            if in_doubt == InDoubt::Refuse {
                return Err(self.two_datasets_error(legacy_aof, RdbKind::Foreign));
            }
            self.log_foreign_file(legacy_aof, RdbKind::Foreign, &self.config.dir.join(legacy_aof));
        }
        match choice {
            Choice::Aof(RdbKind::Missing) => {}
            Choice::Aof(RdbKind::Own | RdbKind::CopiedLater) => {
                self.persistence.rdb.own_files.adopt(&name);
                log::info!("Not loading {}, because the AOF is newer", self.config.dir.join(&name).display());
                if candidates.has_keys_only_in_rdb(self.keyspace) {
                    self.keep_only_copy(&name);
                }
            }
            Choice::Aof(RdbKind::Superseded) => self.keep_superseded_rdb(Path::new(&name))?,
            Choice::Aof(kind) => {
                let kept = self.persistence.decline_rdb(self.config);
                self.log_foreign_file(&name, kind, &kept);
            }
            Choice::Neither(kind) => return Err(self.two_datasets_error(&name, kind)),
            Choice::Rdb => return Ok(DatasetSource::Rdb),
        }
        Ok(DatasetSource::Aof)
    }

    /// Moves the server's own RDB file aside, which has keys while the newer AOF has none. After an
    /// accidental FLUSHDB, the operator may have restored the RDB file from a backup. If the file stayed in
    /// place, the next save would overwrite it.
    fn keep_only_copy(&self, name: &str) {
        let mut kept = KeptDir::new(&self.config.dir, self.now_ms / 1000);
        match kept.keep_file(Path::new(name)) {
            Ok(()) => log::warn!("The keys in {name} were deleted after it was saved. Moved the file aside."),
            Err(error) => log::warn!("Failed to move {name} aside: {}", io_error_text(&error)),
        }
    }

    /// Moves another server's RDB file aside. At the next start, the AOF is this server's own, and the RDB
    /// file would look like a restored backup.
    fn keep_superseded_rdb(&self, name: &Path) -> Result<(), LoadFailure> {
        let mut kept = KeptDir::new(&self.config.dir, self.now_ms / 1000);
        let path = self.config.dir.join(name);
        kept.keep_file(name).map_err(|error| {
            format!(
                "Failed to move {} aside: {}. The AOF supersedes that file, so move it away and start again",
                path.display(),
                io_error_text(&error)
            )
        })?;
        log::warn!(
            "Loaded the AOF of another server, which supersedes {}. Moved that file to {}, which you can \
             delete or pass to aikv restore.",
            path.display(),
            kept.path().unwrap_or(name).display()
        );
        Ok(())
    }

    /// Warns about a data file that competes with the loaded AOF, and that is at `kept` after a shutdown.
    fn log_foreign_file(&self, name: &str, kind: RdbKind, kept: &Path) {
        let (path, aof) = (self.config.dir.join(name), self.persistence.aof.files().dir().manifest_path());
        let mut text = format!(
            "Not loading {}, {}, because the AOF {} takes precedence. The file will not be overwritten.",
            path.display(),
            kind.describe(),
            aof.display()
        );
        if kind.is_worth_restoring() {
            text += &format!(" To load it, stop the server and run: {}", restore_command(self.config, kept));
        }
        log::warn!("{text}");
    }

    fn two_datasets_error(&self, name: &str, kind: RdbKind) -> LoadFailure {
        let (path, aof) = (self.config.dir.join(name), self.persistence.aof.files().dir().manifest_path());
        let (file, aof, keys) = (path.display(), aof.display(), self.keyspace.total_keys());
        let unused = format!("{file}.unused-{}", self.now_ms / 1000);
        let mut text = format!(
            "The data directory has two datasets: {file}, {}, and the AOF {aof} with {keys} keys. Choose \
             one, then start the server again.\n\
             To use the AOF:\n    mv {} {}",
            kind.describe(),
            shell_word(&path),
            shell_word(Path::new(&unused))
        );
        if kind.is_worth_restoring() {
            let restore = restore_command(self.config, &path);
            text += &format!("\nTo use {name} and move the AOF aside:\n    {restore}");
        }
        text
    }

    /// Warns about the data that an operator may have expected the server to load.
    pub(super) fn log_unloaded_data(&self) {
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
        let (losses, dir) = (describe_durability(self.config), self.config.dir.display());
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

/// Moves an AOF without keys aside, and drops its definitions. A flush would save an empty RDB file.
pub(super) fn discard_loaded_aof(
    persistence: &mut Persistence,
    ctx: &mut PersistCtx<'_>,
) -> Result<(), LoadFailure> {
    persistence.discard_loaded_aof(ctx).map_err(|error| error.to_string())?;
    ctx.functions.clear();
    for id in ctx.search.iter().map(|entry| entry.id()).collect::<Vec<_>>() {
        ctx.search.remove(ctx.keyspace, id);
    }
    Ok(())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.take(MAX_SEARCHED_ENTRIES).map(|entry| entry.path())
}

fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(dir).filter(|path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()))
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

/// Returns the unused AOF manifests in the data directory. Such manifests come from an extracted backup, or
/// from an earlier value of `appendfilename` or `appenddirname`.
fn other_manifests(config: &Config) -> Vec<PathBuf> {
    let own = aof_dir_in(config.dir.clone(), config).manifest_path();
    let dirs = subdirectories(&config.dir).filter(|dir| !dir.ends_with(&config.backupdirname));
    let paths = std::iter::once(config.dir.clone()).chain(dirs).flat_map(|dir| entries(&dir));
    let is_manifest = |path: &Path| {
        path.extension() == Some("manifest".as_ref())
            && aikv_sys::file::is_file(path).unwrap_or(false)
            && Manifest::load(path).is_ok()
    };
    paths.take(MAX_SEARCHED_ENTRIES).filter(|path| *path != own && is_manifest(path)).collect()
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
    let mut found = other_manifests(config);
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
