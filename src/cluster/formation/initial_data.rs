//! Prepares an existing RDB file as the first snapshot of a new HA cluster. This step runs on a node
//! that has no Raft members yet.
//!
//! The file is copied and verified before the node helps to create the cluster. This is necessary because a
//! cluster whose first snapshot cannot be loaded would never elect a primary.

use crate::cluster::bootstrap::NodeBootstrap;
use crate::cluster::data_files::{
    OPTIONS_FIELD, ROLE_FIELD, USER_FIELD, standalone_data_files, unloadable_files_error,
};
use aikv_cluster::wal;
use aikv_config::Config;
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::{EncodingLimits, Entry};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{AccessInfo, RdbLoadStatus, RdbLoader, RdbVisitor};
use aikv_sys::{file, log};
use std::fs::File;
use std::io;
use std::path::Path;

/// A visitor that rejects what a node cannot or must not load.
struct InitialDataCheck {
    databases: u32,
    /// True if the file defines ACL users or options. Such a file is rejected, because it comes from outside
    /// the cluster and is not trusted to define them.
    has_settings: bool,
}

impl RdbVisitor for InitialDataCheck {
    fn on_aux_field(&mut self, name: &[u8], _: &[u8]) {
        self.has_settings |=
            [USER_FIELD, OPTIONS_FIELD, ROLE_FIELD].iter().any(|field| name == field.as_bytes());
    }

    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        if db < u64::from(self.databases) {
            return Ok(());
        }
        Err(RejectReason::Other(format!(
            "the file has database {db}; raise the option databases on all nodes"
        )))
    }

    fn on_entry(&mut self, _: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        catalog.validate(self.databases as usize).map_err(RejectReason::other)
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, module: &str, _: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::Other(format!("the file has a key of the unsupported module type {module}")))
    }
}

/// Copies the RDB file into the node directory, and leaves the original in place. Returns false if the
/// data directory has no data.
///
/// # Errors
/// Fails if the directory has data that this node cannot use.
pub(crate) fn copy_initial_data(config: &Config, bootstrap: &NodeBootstrap) -> Result<bool, String> {
    let (files, name) = (standalone_data_files(config), &config.dbfilename);
    if files.is_empty() {
        return Ok(false);
    }
    if !config.is_ha_mode() {
        return Err(unloadable_files_error(config, &files));
    }
    let dir = config.dir.display();
    if let Some(aof) = files.iter().find(|path| *path != Path::new(name)) {
        return Err(format!(
            "data_dir {dir} contains the AOF {}, but a cluster can start only from an RDB file. Start \
             the server standalone, run SAVE, stop it and move the AOF away",
            aof.display()
        ));
    }
    let target = bootstrap.initial_snapshot_path();
    file::replace_atomically(&target, |mut copy| io::copy(&mut File::open(name)?, &mut copy).map(drop))
        .and_then(|()| verify_initial_data(config, &target))
        .map_err(|error| format!("Cannot found a cluster from {name} in {dir}: {error}"))?;
    log::info!("{name} in {dir} will be the initial data if this node founds a cluster");
    Ok(true)
}

fn verify_initial_data(config: &Config, path: &Path) -> io::Result<()> {
    let mut check = InitialDataCheck { databases: config.databases, has_settings: false };
    let limits = EncodingLimits::from_config(config);
    let mut loader = RdbLoader::new(File::open(path)?, limits, ChecksumMode::Verify);
    let mut step = || loader.step(&mut check, u64::MAX).map_err(|error| io::Error::other(error.to_string()));
    while step()? == RdbLoadStatus::More {}
    if check.has_settings {
        return Err(io::Error::other(
            "the file defines ACL users or options. Load it into a standalone server and run SAVE to remove \
             them",
        ));
    }
    // This check also runs when the snapshot is sent to another node. Run it now, to detect a failure
    // before the cluster exists.
    wal::read_rdb_file(path, |_| Ok(()))
}
