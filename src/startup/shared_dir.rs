//! Gives each of the servers that share a data directory files of its own, because some tools start several
//! Redis servers in one directory. The first server keeps the configured names. The others find their files
//! again by name, so the order of later starts does not matter.

use super::StartupError;
use super::data_dir::dir_error;
use crate::server::overrides_file_name;
use aikv_config::Config;
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::data_dir::{paired_aof_dir_name, port_rdb_name};
use aikv_persistence::manager::rdb::ownership::OwnRdbFiles;
use aikv_sys::{file, log};
use std::io;
use std::path::{Path, PathBuf};

/// Selects the files that this server got when it last shared the directory.
pub(super) fn use_own_files_if_present(config: &mut Config) -> Result<(), StartupError> {
    if config.has_explicit_aidb() {
        return Ok(());
    }
    let rdb = port_rdb_name(config, config.identifying_port());
    if exists(config, &rdb)?
        || exists(config, &paired_aof_dir_name(config, &rdb))?
        || exists(config, &overrides_file_name(&rdb))?
    {
        return switch_to_own_rdb(config);
    }
    let is_aof_of_other =
        config.is_aof_unset() && listed_rdb_files(config).is_unrelated_to(&config.dbfilename);
    if is_aof_of_other || exists(config, &paired_aof_dir_name(config, &config.dbfilename))? {
        switch_to_own_aof(config);
    }
    Ok(())
}

/// Selects the RDB file of this port, and the AOF that belongs to that file.
pub(super) fn switch_to_own_rdb(config: &mut Config) -> Result<(), StartupError> {
    let name = port_rdb_name(config, config.identifying_port());
    log_switch(config, &name, &config.dbfilename);
    config.dbfilename = name;
    // The configured AOF stays with a server that asks for it, or that has saved its RDB file with it.
    let has_claim = !config.is_aof_unset() || listed_rdb_files(config).is_own(&config.dbfilename);
    if !has_claim || exists(config, &paired_aof_dir_name(config, &config.dbfilename))? {
        switch_to_own_aof(config);
    }
    Ok(())
}

/// Selects the AOF directory that is named after the RDB file.
pub(super) fn switch_to_own_aof(config: &mut Config) {
    let name = paired_aof_dir_name(config, &config.dbfilename);
    if config.writes_aof() {
        log_switch(config, &name, &config.appenddirname);
    }
    config.appenddirname = name;
}

fn listed_rdb_files(config: &Config) -> OwnRdbFiles {
    OwnRdbFiles::load(&aof_dir_in(PathBuf::new(), config).rdb_list_path())
}

fn log_switch(config: &Config, own: &str, configured: &str) {
    log::warn!(
        "Using {own} instead of {configured}, because {} also has the files of another server, or \
         of another dbfilename. This server does not load those. Consider a separate --data-dir.",
        config.dir.display()
    );
}

fn exists(config: &Config, name: &str) -> Result<bool, StartupError> {
    match file::exists(Path::new(name)) {
        // Two long names make one that is too long for any file.
        Err(error) if error.kind() == io::ErrorKind::InvalidFilename => Ok(false),
        result => result.map_err(|error| dir_error(config, &error)),
    }
}
