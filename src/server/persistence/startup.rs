//! The checks and log lines that end the loading at startup. The server names every data file that it did not
//! load, and refuses to start if it cannot know which of two files the operator wants.

use crate::config::{Appendfsync, Choice, Config, Engine};
use crate::persistence::aof::load::LoadFailure;
use crate::persistence::kept::{restore_command, shell_word};
use crate::persistence::{AofState, Persistence, aof_dir_in};
use crate::server::Server;
use aikv_sys::log;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Limits the search for other data, because the data directory can be any directory, such as a home.
const MAX_SEARCHED_ENTRIES: usize = 1000;
/// Maximum number of other data directories that the server log names.
const MAX_REPORTED_DIRS: usize = 5;

/// The file that provides the dataset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DatasetSource {
    Aof,
    /// The AOF was empty and has been moved aside. The RDB file must be loaded now.
    Rdb,
}

impl Server {
    /// Returns the number of keys in all databases.
    pub(crate) fn total_keys(&self) -> usize {
        (0..self.keyspace.databases()).map(|db| self.keyspace.db(db).len()).sum()
    }

    /// Returns true if there are neither keys nor function libraries.
    pub(crate) fn is_dataset_empty(&self) -> bool {
        self.total_keys() == 0 && self.scripting.scripts.functions.sources().is_empty()
    }

    /// Decides between the AOF that was just loaded and the other data files in the directory.
    pub(super) fn choose_dataset_source(&mut self) -> Result<DatasetSource, LoadFailure> {
        let name = self.config.dbfilename.clone();
        let own_files = &mut self.persistence.rdb.own_files;
        if own_files.is_own(&name) {
            own_files.adopt(&name);
            log::info!("Not loading {}, because the AOF is newer", self.config.dir.join(&name).display());
        } else if own_files.is_foreign(&name) {
            if self.is_dataset_empty() {
                self.with_persistence(Persistence::discard_loaded_aof)?;
                return Ok(DatasetSource::Rdb);
            }
            self.report_foreign_file(&name)?;
        }
        if Path::new(&self.config.appendfilename).is_file() {
            self.report_foreign_file(&self.config.appendfilename)?;
        }
        Ok(DatasetSource::Aof)
    }

    /// Reports a data file that competes with the loaded AOF. Engine `memory` prefers the AOF, as Redis does,
    /// so that it can start in the directory of a Redis server.
    fn report_foreign_file(&self, name: &str) -> Result<(), LoadFailure> {
        let (path, aof) = (self.config.dir.join(name), self.persistence.aof.files().dir().manifest_path());
        let (file, aof, keys) = (path.display(), aof.display(), self.total_keys());
        let restore = restore_command(&self.config, &path);
        if self.config.storage_engine != Engine::Aidb {
            log::warn!(
                "Not loading {file}, which this server did not write, because the AOF {aof} takes \
                 precedence. The file will not be overwritten. To load it, stop the server and run: {restore}"
            );
            return Ok(());
        }
        let unused = format!("{file}.unused-{}", self.time.now.wall_ms / 1000);
        Err(format!(
            "The data directory has two datasets: {file}, which this server did not write, and the AOF {aof} \
             with {keys} keys. Run one of these commands, then start the server again.\n\
             To use {name} and move the AOF aside:\n    {restore}\n\
             To use the AOF:\n    mv {} {}",
            shell_word(&path),
            shell_word(Path::new(&unused))
        ))
    }

    /// Warns about the data that an operator may have expected the server to load.
    pub(super) fn log_unloaded_data(&self) {
        let config = &self.config;
        let aof_dir = aof_dir_in(config.dir.clone(), config);
        for path in [aof_dir.manifest_path(), aof_dir.legacy_file()] {
            if !config.appendonly && path.is_file() {
                log::warn!(
                    "Not loading the AOF {}, because appendonly is no. The AOF will not be overwritten. To \
                     load it, restart with --appendonly yes.",
                    path.display()
                );
            }
        }
        if !self.is_dataset_empty() {
            return;
        }
        for port in other_ports_with_data(config).into_iter().take(MAX_REPORTED_DIRS) {
            let dir = config.dir_for_port(port).unwrap_or_default();
            log::warn!(
                "This server starts empty. The data of port {port} is in {}; to use it, start with --port \
                 {port}.",
                dir.display()
            );
        }
        let nearby = subdirectories(&config.dir).filter(|dir| *dir != aof_dir.path());
        let nearby = nearby.chain(parents_of_port_dir(config).map(Path::to_owned));
        for dir in nearby.filter(|dir| has_data_files(dir, config)).take(MAX_REPORTED_DIRS) {
            log::warn!(
                "This server starts empty, but {} has data files. To load them, stop the server and run: {}",
                dir.display(),
                restore_command(config, &dir)
            );
        }
    }

    /// Logs, in one line, which writes a crash can lose.
    pub(super) fn log_durability(&self) {
        let config = &self.config;
        let policy = config.appendfsync.name();
        let summary = if self.cluster.is_some() {
            format!("every write goes to the Raft log (appendfsync {policy})")
        } else if self.persistence.aof.state() != AofState::Off {
            let loss = match config.appendfsync {
                Appendfsync::Always => "a crash or power failure loses no acknowledged write",
                Appendfsync::Everysec => "a crash or power failure loses up to 2 seconds of writes",
                Appendfsync::No => "a power failure loses the writes that the kernel has not flushed",
            };
            format!("every write goes to the AOF (appendfsync {policy}); {loss}")
        } else if config.save.is_empty() {
            "none (no AOF and no save points); a restart loses all writes since the last SAVE".to_owned()
        } else {
            "RDB snapshots only (no AOF); a crash loses all writes since the last snapshot".to_owned()
        };
        log::info!("Durability: {summary}. Data directory: {}", config.dir.display());
    }
}

fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().take(MAX_SEARCHED_ENTRIES);
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// Returns the two directories above a data directory with `{port}`. For `./data/{port}`, these are `./data`
/// and `.`, where other configurations put their files.
fn parents_of_port_dir(config: &Config) -> impl Iterator<Item = &Path> {
    config.dir.ancestors().skip(1).take(if config.dir_template.is_some() { 2 } else { 0 })
}

/// Returns the other ports for which `{port}` leads to a directory with data.
fn other_ports_with_data(config: &Config) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for dir in parents_of_port_dir(config).flat_map(subdirectories) {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        ports.extend(name.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse::<u16>().ok()));
    }
    ports.retain(|port| {
        let has_data = |dir: PathBuf| has_data_files(&dir, config) || dir.join("cluster").is_dir();
        *port != config.identifying_port() && config.dir_for_port(*port).is_some_and(has_data)
    });
    ports
}

/// Returns true if `dir` is a data directory or the output of `BACKUP`.
fn has_data_files(dir: &Path, config: &Config) -> bool {
    let manifest = aof_dir_in(dir.to_owned(), config).manifest_path();
    let flat_manifest = dir.join(manifest.file_name().unwrap_or_default());
    [dir.join(&config.dbfilename), manifest, flat_manifest].iter().any(|path| path.is_file())
}
