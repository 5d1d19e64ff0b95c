//! Startup checks for data that was written in the other mode, cluster or standalone. A cluster node loads
//! only its node directory, and a standalone server loads only an RDB file or an AOF. A server that finds
//! data of the other mode must report it instead of silently starting empty.

use aikv_cluster::node_file;
use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::manifest::Manifest;
use aikv_persistence::manager::aof::lost_manifest;
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::data_dir::{paired_aof_dir_name, port_rdb_name};
use aikv_persistence::rdb::items::{Item, ItemReader};
use aikv_persistence::rdb::read::ChecksumMode;
use aikv_sys::log;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

/// The aux field of a Raft snapshot that holds a replicated user.
pub(crate) const USER_FIELD: &str = "aikv-acl-user";
/// The aux field of a Raft snapshot that holds the replicated options.
pub(crate) const OPTIONS_FIELD: &str = "aikv-options";
/// The aux field of a Raft snapshot that holds a script from SCRIPT LOAD.
pub(crate) const SCRIPT_FIELD: &str = "aikv-script";
/// The aux field that a Raft snapshot has while the followers keep a replication backlog.
pub(crate) const BACKLOG_FIELD: &str = "aikv-backlog";
/// The aux field of a Raft snapshot that holds the role of a cluster that is or was a standby.
pub(crate) const ROLE_FIELD: &str = "aikv-role";

/// An aux field of an RDB file.
pub struct AuxField {
    /// The name, such as `aikv-options`.
    pub name: String,
    /// The value, whose format depends on the name.
    pub value: Vec<u8>,
}

/// Returns true unless the file is known to hold no data. A file holds no data if it is missing or empty, or
/// if it is an RDB file with no keys, functions or indexes.
fn may_have_data(path: &Path, limits: EncodingLimits) -> bool {
    let file = match File::open(path) {
        Ok(file) if file.metadata().is_ok_and(|metadata| metadata.len() == 0) => return false,
        Ok(file) => file,
        Err(error) => return error.kind() != ErrorKind::NotFound,
    };
    // Read at most this much, to avoid decoding a large first value. An empty RDB file is far smaller.
    const READ_BYTES_MAX: u64 = 1 << 20;
    let mut reader = ItemReader::new(file.take(READ_BYTES_MAX), limits, ChecksumMode::Skip);
    let without_data = reader.read_to_end(&mut |item| match item {
        Item::Key { .. } | Item::Library(_) | Item::Search(_) | Item::ModuleData(_) => {
            Err("the file has data".to_owned())
        }
        Item::Aux { .. } | Item::Database(_) => Ok(()),
    });
    without_data.and_then(|()| reader.has_trailing_bytes()).unwrap_or(true)
}

/// Returns the aux fields that precede the data of an RDB file. Stops silently at an error, which the caller
/// encounters again when it loads the file.
pub fn read_aux_fields(config: &Config, file: &File) -> Vec<AuxField> {
    let mut reader = ItemReader::new(file, EncodingLimits::from_config(config), ChecksumMode::Skip);
    let mut fields = Vec::new();
    let _ended_at_data = reader.read_to_end(&mut |item| match item {
        Item::Aux { name, value } => {
            fields.push(AuxField { name: String::from_utf8_lossy(name).into_owned(), value: value.to_vec() });
            Ok(())
        }
        Item::ModuleData(_) => Ok(()),
        Item::Database(_) | Item::Key { .. } | Item::Library(_) | Item::Search(_) => {
            Err("the data begins".to_owned())
        }
    });
    fields
}

fn list_files(files: &[PathBuf]) -> String {
    files.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" and ")
}

/// Returns the RDB file and the AOF of a standalone server or of Redis, if they contain data.
pub(super) fn standalone_data_files(config: &Config) -> Vec<PathBuf> {
    standalone_data_files_in(Path::new(""), config)
}

fn standalone_data_files_in(dir: &Path, config: &Config) -> Vec<PathBuf> {
    let has_data = |path: &Path| may_have_data(path, EncodingLimits::from_config(config));
    let aof_dir = aof_dir_in(dir.to_owned(), config);
    let mut found = vec![dir.join(&config.dbfilename), aof_dir.legacy_file()];
    found.retain(|path| has_data(path));
    let has_aof = match Manifest::load(&aof_dir.manifest_path()) {
        Ok(Some(manifest)) => manifest.files().any(|file| has_data(&aof_dir.file(&file.name))),
        // Expired keys count here too, so the time is irrelevant.
        Ok(None) => lost_manifest::check_no_data(&aof_dir, config, 0).is_err(),
        Err(_) => true,
    };
    found.extend(has_aof.then(|| aof_dir.path()));
    found
}

/// Returns the data files that belong to `port`: by their directory, or else by the names that a server gets
/// when it shares its directory with another one.
fn standalone_data_files_of_port(config: &Config, port: u16) -> Vec<PathBuf> {
    if let Some(dir) = config.dir_for_port(port) {
        return standalone_data_files_in(&dir, config);
    }
    let mut renamed = config.clone();
    renamed.dbfilename = port_rdb_name(config, port);
    renamed.appenddirname = paired_aof_dir_name(config, &renamed.dbfilename);
    standalone_data_files_in(&config.dir, &renamed)
}

/// Checks the data of a standalone server whose port has become this node's service port. The clients of that
/// port expect that data.
///
/// # Errors
/// Fails if there is such data, and the node has neither Raft members nor data files of its own.
pub(crate) fn check_files_of_service_ports(config: &Config) -> Result<(), String> {
    let dir = config.dir.display();
    for port in [config.service_port, config.service_tls_port].into_iter().filter(|port| *port != 0) {
        let files = standalone_data_files_of_port(config, port);
        if !files.is_empty()
            && standalone_data_files(config).is_empty()
            && node_file::find_node_dirs().map_err(|error| format!("{dir}: {error}"))?.is_empty()
        {
            return Err(format!(
                "This node would serve port {port} without the data that a standalone server on that port \
                 has left in {}. To found the cluster with that data, start that server, run SAVE, stop it \
                 and copy its RDB file to {}. If the cluster has the data already, or does not need it, \
                 move it away",
                list_files(&files),
                config.dir.join(&config.dbfilename).display()
            ));
        }
    }
    Ok(())
}

/// Checks the data directory before the server starts as a cluster node.
///
/// # Errors
/// Fails if this is the node's first start and the directory has an RDB file or an AOF with data. An
/// existing node logs a warning instead, because the file may come from the node's own SAVE.
pub(crate) fn check_files_of_standalone_server(config: &Config) -> Result<(), String> {
    let files = standalone_data_files(config);
    if files.is_empty() {
        return Ok(());
    }
    if node_file::find_node_dirs().map_err(|error| format!("{}: {error}", config.dir.display()))?.is_empty() {
        return Err(unloadable_files_error(config, &files));
    }
    let (dir, files) = (config.dir.display(), list_files(&files));
    log::warn!(
        "Not loading {files} in {dir}: a cluster node loads only its node directory. To restore a backup \
         into a cluster, use aikv import"
    );
    Ok(())
}

/// Returns the startup error for a new node that cannot load the data in `files`.
pub(super) fn unloadable_files_error(config: &Config, files: &[PathBuf]) -> String {
    let (dir, files) = (config.dir.display(), list_files(files));
    format!(
        "data_dir {dir} contains {files} with data, which a cluster node does not load. Start the node \
         in an empty directory, and copy the data into the cluster with aikv import (see \
         docs/guides/migrating-from-redis.md). To serve these files, start without cluster-enabled"
    )
}

/// Checks the data directory before the server starts standalone.
///
/// # Errors
/// Fails if a node with `cluster-enabled yes` has run here, on any port. A directory that is named after
/// a port is logged but is not an error, because it shows that several servers share the data directory.
pub(crate) fn check_node_dirs(config: &Config) -> Result<(), String> {
    for node in node_file::find_node_dirs().map_err(|error| format!("{}: {error}", config.dir.display()))? {
        let path = config.dir.join(&node.path);
        let path = path.display();
        let Some(port) = node.port else {
            return Err(format!(
                "{path} contains the data of a cluster node, which a standalone server does not load. \
                 Start that node with its cluster options, such as cluster-enabled yes, or choose another \
                 data_dir"
            ));
        };
        log::warn!(
            "Starting as a standalone server, without the data of the cluster node in {path}. To \
             start that node instead, use port {port} and cluster-enabled yes"
        );
    }
    Ok(())
}
