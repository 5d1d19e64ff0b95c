//! Implements `aikv --restore`. A server without sockets loads a copy of the backup and saves the result as
//! an RDB file. Loading verifies everything that a real start would verify. Only then are the existing data
//! files moved aside and replaced by the new RDB file. Both storage engines (`memory` and `aidb`) can start
//! from that file.

use super::ToolResult;
use super::backup_source::{self, Dataset};
use aikv::NetOp;
use aikv::Server;
use aikv::check_tier_dir;
use aikv::{data_dir, print};
use aikv_cluster::node_file;
use aikv_config::{CommandLine, Config, Engine};
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::manifest::{AofDir, Manifest};
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::choice::{Candidates, Choice, Purpose};
use aikv_persistence::manager::data_dir::has_data_files;
use aikv_persistence::manager::kept::{KeptDir, restore_command};
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, fork, process};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

pub(super) const SCRATCH_PREFIX: &str = "temp-restore-";

/// A verified dataset, saved in the scratch directory.
struct Verified {
    rdb: PathBuf,
    keys: usize,
}

/// Replaces the data in the configured directory with `backup`.
pub(crate) fn restore(mut config: Config, line: &CommandLine, backup: &Path) -> ToolResult<()> {
    // The option is on by default, for the tail that a crash leaves. A backup can lack any amount of data, so
    // the operator must ask for that.
    config.aof_load_truncated &= has_option(line, "aof-load-truncated");
    let failed = |reason: String| format!("Cannot restore {}: {reason}", backup.display());
    let mut backup = backup.to_owned();
    if backup_source::is_local(&backup) {
        let absolute = fs::metadata(&backup).and_then(|_| std::path::absolute(&backup));
        backup = absolute.map_err(|error| failed(io_error_text(&error)))?;
    }
    check_destination(&config).map_err(failed)?;
    data_dir::enter(&config)?;
    let _locks = data_dir::lock_for_restore(&mut config)?;
    check_not_node(&config, line).map_err(failed)?;
    remove_stale_scratch_dirs();
    // The scratch directory is in the data directory, so that the result can be renamed into place.
    let scratch = config.dir.join(format!("{SCRATCH_PREFIX}{}", process::pid()));
    let restored = verify(&config, &backup, &scratch)
        .map_err(|reason| failed(format!("{reason}. The data directory is unchanged.")))
        .and_then(|verified| install(&config, &verified).map_err(|error| failed(io_error_text(&error))));
    // Ignore an error here, because the next restore removes whatever remains.
    let _ = fs::remove_dir_all(&scratch);
    restored
}

fn has_option(line: &CommandLine, name: &str) -> bool {
    line.options.lines().any(|option| option.split(' ').next() == Some(name))
}

/// Fails if the working directory belongs to a cluster node, which would ignore the restored file. A
/// standalone server can share its directory with the node of another port, but only `--port` shows that.
fn check_not_node(config: &Config, line: &CommandLine) -> ToolResult<()> {
    const USE_IMPORT: &str = "a cluster node keeps its data in the Raft log. Use aikv --import, as described \
        in docs/guides/backup.md";
    let nodes = node_file::find_node_dirs();
    if config.cluster_enabled
        || node_file::has_node_file(config.identifying_port())
        || nodes.iter().any(|node| node.port.is_none())
    {
        return Err(USE_IMPORT.to_owned());
    }
    match nodes.first() {
        Some(node) if !has_option(line, "port") => Err(format!(
            "{} exists, and {USE_IMPORT}. If a standalone server shares the directory, pass its --port",
            config.dir.join(&node.path).display()
        )),
        _ => Ok(()),
    }
}

/// Fails if the data directory is merely derived from where the operator happens to be.
fn check_destination(config: &Config) -> ToolResult<()> {
    let is_at_config_file = config.config_file.as_deref().and_then(Path::parent)
        == config.start_dir.canonicalize().ok().as_deref();
    if config.sources.is_dir_explicit || is_at_config_file || has_data_files(&config.dir, config) {
        return Ok(());
    }
    Err(format!(
        "{0} has no data files of this configuration, so the server may look elsewhere. Pass the server's \
         options or file, as in aikv /etc/aikv/config.toml --restore, or confirm the directory with \
         --data-dir {0}",
        config.dir.display()
    ))
}

/// Deletes the copies that interrupted restores left in the working directory.
fn remove_stale_scratch_dirs() {
    for entry in fs::read_dir(".").into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.strip_prefix(SCRATCH_PREFIX)?.parse().ok());
        if pid.is_some_and(|pid| pid == process::pid() || !fork::is_running(pid)) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Loads the dataset of the backup, and saves it in `scratch`.
fn verify(config: &Config, backup: &Path, scratch: &Path) -> Result<Verified, String> {
    let extracted = scratch.join("archive");
    let found = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&extracted)
        .and_then(|()| backup_source::find_datasets(backup, &extracted, config));
    let datasets = found.map_err(|error| io_error_text(&error))?;
    let name = |dataset: &Dataset| {
        dataset.path().strip_prefix(&extracted).unwrap_or(dataset.path()).display().to_string()
    };
    let load = |index: usize| {
        print(&format!("Verifying {}\n", name(&datasets[index])));
        load_copy(config, &datasets[index], &scratch.join(index.to_string()))
    };
    let mut server = load(0)?;
    let [aof, rdb] = &datasets[..] else { return save(server) };
    let (limits, now_ms) = (EncodingLimits::from_config(config), server.time.now.wall_ms);
    let candidates = Candidates { aof: aof.path(), rdb: rdb.path(), limits, now_ms };
    match candidates.choose(Purpose::Restore(server.startup_checks().loaded_aof())) {
        Choice::Aof(kind) => {
            print(&format!("Not using {}, {}\n", name(rdb), kind.describe()));
            save(server)
        }
        Choice::Rdb => {
            print(&format!("Not using {}, because the AOF has no keys\n", name(aof)));
            drop(server);
            save(load(1)?)
        }
        Choice::Neither(_) => Err(format!(
            "the backup has two datasets, {} and {}, and either may be the newer one; pass one of these \
             files, after extracting it if the backup is an archive",
            name(aof),
            name(rdb)
        )),
    }
}

/// Saves the dataset as an RDB file in the directory in which `server` has loaded it.
fn save(mut server: Server) -> Result<Verified, String> {
    server.save_rdb().map_err(|error| format!("saving the data: {}", io_error_text(&error)))?;
    Ok(Verified {
        rdb: server.config.dir.join(&server.config.dbfilename),
        keys: server.keyspace.total_keys(),
    })
}

/// Loads a copy of `dataset` in the new directory `dir`.
fn load_copy(config: &Config, dataset: &Dataset, dir: &Path) -> Result<Server, String> {
    let config = Config {
        dir: dir.to_owned(),
        storage_engine: Engine::Memory,
        appendonly: true,
        // These options decide whether the server can load the data, and which format it must save.
        databases: config.databases,
        renamed_commands: config.renamed_commands.clone(),
        aof_load_truncated: config.aof_load_truncated,
        aof_checksum: config.aof_checksum,
        rdb_version: config.rdb_version,
        rdbcompression: config.rdbcompression,
        lua_memory_limit: config.lua_memory_limit,
        // The data may not fit in memory otherwise. Nothing is evicted, because the policy is the default.
        maxmemory: if config.has_cold_values() { config.maxmemory } else { Default::default() },
        value_compression: config.value_compression,
        tier_max_size: config.tier_max_size,
        tier_dir: config.tier_path().to_string_lossy().into_owned(),
        ..Config::default()
    };
    let (aof_dir, rdb) = (aof_dir_in(dir.to_owned(), &config), dir.join(&config.dbfilename));
    let copied = copy_as_aof(dataset, &aof_dir).and_then(|()| process::chdir(dir));
    copied.map_err(|error| io_error_text(&error))?;
    if let Dataset::Manifest(path) = dataset
        && !config.aof_load_truncated
        && let missing @ 1.. = Manifest::bytes_lost_since_seal(path, &aof_dir.path())
    {
        return Err(format!(
            "the backup has lost {missing} bytes since it was sealed. To restore the rest, add \
             --aof-load-truncated yes"
        ));
    }
    check_tier_dir(&config)?;
    let mut server = Server::new(config, Clock::real(), process::os_random_u64(), Background::inline())?;
    server.start_with_data(|| {});
    loop {
        for request in server.env.take_net_requests() {
            if let NetOp::Fail(error) = request {
                return Err(name_original(&error, dataset, &aof_dir));
            }
        }
        if !server.is_loading() {
            break;
        }
        server.begin_iteration();
        server.before_sleep();
    }
    if let Dataset::Shards { others, .. } = dataset {
        for shard in others {
            fs::rename(shard, &rdb).map_err(|error| io_error_text(&error))?;
            server.merge_rdb().map_err(|error| format!("{}: {error}", shard.display()))?;
        }
    }
    Ok(server)
}

/// Copies `dataset` to `aof_dir`. The backup is not loaded in place, because loading can truncate an AOF. A
/// backup that is a single file becomes the base file of the AOF.
fn copy_as_aof(dataset: &Dataset, aof_dir: &AofDir) -> io::Result<()> {
    fs::create_dir_all(aof_dir.path())?;
    let copy = |from: &Path, to: &Path| {
        let copied =
            backup_source::open(from).and_then(|mut from| io::copy(&mut from, &mut File::create(to)?));
        let name = from.file_name().unwrap_or_default().display();
        copied.map(drop).map_err(|error| io::Error::other(format!("{name}: {}", io_error_text(&error))))
    };
    let copy_listed = |next_to: &Path, manifest: &Manifest| {
        for entry in manifest.files() {
            copy(&next_to.with_file_name(&entry.name), &aof_dir.file(&entry.name))?;
        }
        manifest.store(&aof_dir.manifest_path())
    };
    match dataset {
        Dataset::SingleFile(path) | Dataset::Rdb(path) | Dataset::Shards { first: path, .. } => {
            let name = base_name(dataset);
            copy(path, &aof_dir.file(name))?;
            if fs::metadata(aof_dir.file(name))?.len() == 0 {
                return Err(io::Error::other("the file is empty"));
            }
            Manifest::for_legacy_file(name).store(&aof_dir.manifest_path())
        }
        Dataset::Manifest(path) => {
            let invalid = |error| io::Error::other(format!("the AOF manifest is invalid: {error}"));
            let mut manifest = Manifest::parse(&fs::read(path)?).map_err(invalid)?;
            manifest.history.clear();
            copy_listed(path, &manifest)
        }
        Dataset::Unlisted(path, manifest) => copy_listed(path, manifest),
    }
}

/// Returns the name for the copy of a single file. The loader runs no commands from a `.base.rdb` file.
fn base_name(dataset: &Dataset) -> &'static str {
    if matches!(dataset, Dataset::Rdb(_) | Dataset::Shards { .. }) {
        "backup.base.rdb"
    } else {
        "backup.base.aof"
    }
}

/// Replaces the paths of the copies in a load error with the names of the original files.
fn name_original(error: &str, dataset: &Dataset, aof_dir: &AofDir) -> String {
    // The server reports paths without symbolic links.
    let copies = fs::canonicalize(aof_dir.path()).unwrap_or_default();
    let error = error.replace(&format!("{}/", copies.display()), "");
    match dataset {
        Dataset::SingleFile(path) | Dataset::Rdb(path) | Dataset::Shards { first: path, .. } => {
            error.replace(base_name(dataset), &path.file_name().unwrap_or_default().to_string_lossy())
        }
        Dataset::Manifest(_) | Dataset::Unlisted(..) => error,
    }
}

/// Moves the existing data aside and puts the verified RDB file in its place. The old AOF is moved aside
/// last. After an interrupted restore, the next start therefore loads the old AOF or the new RDB file, or
/// reports that both exist.
fn install(config: &Config, verified: &Verified) -> io::Result<()> {
    let (aof_dir, target) = (aof_dir_in(config.dir.clone(), config), config.dir.join(&config.dbfilename));
    // Give the new RDB file the same owner as the data directory. If root runs the restore, the service user
    // must still be able to read the file.
    let dir = fs::metadata(&config.dir)?;
    let _ = chown(&verified.rdb, Some(dir.uid()), Some(dir.gid()));
    let mut kept = KeptDir::new(&config.dir, Clock::real().wall_ms() / 1000);
    let installed = kept
        .keep_until_replaced(Path::new(&config.dbfilename))
        .and_then(|()| file::rename_durably(&verified.rdb, &target))
        .and_then(|()| kept.keep_aof(&aof_dir))
        .and_then(|()| kept.keep_file(Path::new(&config.appendfilename)));
    if let Some(path) = kept.path() {
        let undo = restore_command(config, path);
        print(&format!(
            "Moved the previous data to {}. To go back to it, run:\n    {undo}\n",
            path.display()
        ));
    }
    installed?;
    print(&format!("Restored {} keys to {}. Start the server now.\n", verified.keys, target.display()));
    Ok(())
}
