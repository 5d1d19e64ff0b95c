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
use aikv_db::value::EncodingLimits;
use aikv_persistence::rdb::items::{Item, ItemReader};
use aikv_persistence::rdb::read::ChecksumMode;
use aikv_sys::{file, log};
use std::fs::File;
use std::io;
use std::path::Path;

/// Rejects what a node cannot or must not load.
fn check_item(item: Item<'_>, databases: u32) -> Result<(), String> {
    let is_setting = |name| [USER_FIELD, OPTIONS_FIELD, ROLE_FIELD].map(str::as_bytes).contains(&name);
    match item {
        // The file comes from outside the cluster, and is not trusted to define settings.
        Item::Aux { name, .. } if is_setting(name) => {
            Err("the file defines ACL users or options. Load it into a standalone server and run SAVE to \
                 remove them"
                .to_owned())
        }
        Item::Database(db) if db >= u64::from(databases) => {
            Err(format!("the file has database {db}; raise the option databases on all nodes"))
        }
        Item::Search(catalog) => catalog.validate(databases as usize).map_err(|error| error.to_string()),
        _ => Ok(()),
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
    ItemReader::new(File::open(path)?, EncodingLimits::from_config(config), ChecksumMode::Verify)
        .read_to_end(&mut |item| check_item(item, config.databases))
        .map_err(|error| io::Error::other(error.to_string()))?;
    // This check also runs when the snapshot is sent to another node. Run it now, to detect a failure
    // before the cluster exists.
    wal::read_rdb_file(path, |_| Ok(()))
}
