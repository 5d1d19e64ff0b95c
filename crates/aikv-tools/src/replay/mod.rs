//! Turns a backup, or a log up to some moment, into an RDB file. A server without sockets loads a copy and
//! saves the result, which verifies everything that a real start would verify. A plain backup of one AiKv
//! server is only decoded, and its copy is the result.
//!
//! - `datasets`: finds the files. `generation`: reads one log. `timeline`: finds a moment in the logs.

pub(crate) mod datasets;
pub(crate) mod generation;
pub(crate) mod timeline;

use crate::loss::Loss;
use crate::transfer::snapshot::read_rdb;
use crate::{ToolResult, count, dump, progress, warn};
use aikv::{NetOp, Server, check_tier_dir};
use aikv_config::{Config, Engine, LogLevel};
use aikv_db::search::saved::redisearch;
use aikv_db::value::{self, Entry, fields};
use aikv_persistence::aof::manifest::{AofDir, Manifest};
use aikv_persistence::aof::opened::{OpenedAof, OpenedFile};
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::start::{Plan, Purpose, Refusal, Start};
use aikv_persistence::progress_bar::ProgressBar;
use aikv_persistence::rdb::items::Item;
use aikv_persistence::rdb::skim::skim;
use aikv_sys::alloc::headroom;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::signals::{self, SignalMode};
use aikv_sys::util::num::parse_u64;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, logging, process};
use datasets::Dataset;
use generation::{Generation, open_with_retries};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use timeline::{Cut, Timeline};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) const SCRATCH_PREFIX: &str = "temp-restore-";
const UNKNOWN_INDEXES: &str =
    "the search indexes have a newer format, and must be created again with FT.CREATE";

/// Describes the data of a module that belongs to no key, and that AiKv cannot load.
pub(crate) fn describe_module_data(module: &str) -> String {
    if module == redisearch::TYPE_NAME {
        return UNKNOWN_INDEXES.to_owned();
    }
    format!("the module {module} has data that belongs to no key, which AiKv cannot load")
}

/// A verified dataset, saved in the scratch directory.
pub(crate) struct Verified {
    pub rdb: PathBuf,
    /// Without those that have expired.
    pub keys: usize,
    /// The instructions for the operator.
    pub next_step: String,
}

/// Shows only the warnings of the server that loads the data.
pub(crate) fn start_quiet_log() -> ToolResult<()> {
    let quiet = Config { loglevel: LogLevel::Warning, ..Config::default() };
    logging::init(quiet.log_options()).map_err(|error| format!("log: {}", io_error_text(&error)))
}

/// Reads the logs below `dir`.
pub(crate) fn read_timeline(config: &Config, dir: &Path, loss: Loss) -> io::Result<Timeline> {
    let logs = datasets::find_logs(dir, config)?;
    if logs.is_empty() {
        return Err(io::Error::other("this needs a directory with an AOF, a Raft log or a history"));
    }
    Ok(Timeline::read(&logs, config, loss))
}

/// Saves the data at `cut` in `scratch`. Changes the working directory.
pub(crate) fn replay(config: &Config, cut: Cut, scratch: &Path, loss: Loss) -> ToolResult<Verified> {
    let Cut { generation, position, earlier_flushes, .. } = cut;
    let loading = loading_config(config, &scratch.join("0"));
    let aof_dir = aof_dir_in(loading.dir.clone(), &loading);
    generation.copy_to(&aof_dir, Some(position), config, loss).map_err(|error| io_error_text(&error))?;
    drop(generation);
    let saved = save(load_aof(loading, loss)?)?;
    warn_about_flushes(&earlier_flushes);
    let next_step = if saved.keys == 0 {
        warn("the result has no keys");
        "Check the time and its zone with aikv history, and try an earlier --until.".to_owned()
    } else {
        "To copy keys back to a running server, see aikv undo and aikv import.".to_owned()
    };
    Ok(Verified { next_step, ..saved })
}

/// Names the latest flushes before the cut, because a time in the wrong zone can lie after the mistake.
fn warn_about_flushes(lines: &[String]) {
    const SHOWN_FLUSHES: usize = 10;
    if !lines.is_empty() {
        warn(&format!(
            "the result omits the keys that earlier flushes have deleted ({} in all). To stop before \
             one:\n{}",
            lines.len(),
            lines[lines.len().saturating_sub(SHOWN_FLUSHES)..].join("\n")
        ));
    }
}

/// A hash or set expires with its last field or member.
pub(crate) fn has_expired(entry: &Entry, now_ms: i64) -> bool {
    let is_due = |at_ms: Option<i64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
    is_due(entry.expiry())
        || (is_due(value::next_field_expiry(entry)) && fields::live_len(entry, now_ms) == 0)
}

impl Verified {
    /// Prints the number of unexpired keys of each database in `live`, and that of the expired keys.
    fn report(rdb: PathBuf, live: &BTreeMap<u64, usize>, expired: u64) -> Verified {
        for (db, keys) in live.iter().filter(|(_, keys)| **keys > 0) {
            progress(&format!("Found {} in database {db}", count(*keys as u64, "key")));
        }
        if expired > 0 {
            progress(&format!("Leaving out {} that expired since then", count(expired, "key")));
        }
        let next_step = "A server that starts there loads this file.".to_owned();
        Verified { rdb, keys: live.values().sum(), next_step }
    }
}

/// Decodes every value of the copy at `path`, and takes that file as the result. Returns `None` if only a
/// load can judge the file, convert it, or explain what is wrong with it.
fn verify_without_load(config: &Config, path: &Path) -> Option<Verified> {
    let mut file = file::open(path).ok().filter(|_| config.rdb_version == 0)?;
    let (mut live, mut names, mut is_own) = (BTreeMap::new(), Vec::new(), false);
    let now_ms = Clock::real().wall_ms();
    let mut accepts = |item: Item<'_>| match item {
        // The server will need this memory, and a single value may take most of it.
        Item::Aux { name: b"used-mem", value } => {
            parse_u64(value).is_some_and(|bytes| check_memory(bytes as usize).is_ok())
        }
        Item::Aux { name, .. } => {
            is_own |= name == b"aikv-ver";
            matches!(name, b"aikv-ver" | b"aikv-last-backup") || !name.starts_with(b"aikv-")
        }
        Item::Database(db) => is_own && db < u64::from(config.databases),
        Item::Key { db, entry } => {
            names.push(xxh3_64_with_seed(entry.key(), db));
            *live.entry(db).or_insert(0) += usize::from(!has_expired(entry, now_ms));
            true
        }
        Item::Search(catalog) => catalog.validate(config.databases as usize).is_ok(),
        Item::Library(_) | Item::ModuleData(_) => false,
    };
    read_rdb(&mut file, false, &mut |item| accepts(item).then_some(()).ok_or_else(String::new)).ok()?;
    names.sort_unstable();
    let expired = (names.len() - live.values().sum::<usize>()) as u64;
    (is_own && names.is_sorted_by(|a, b| a < b) && file::fsync(&file).is_ok())
        .then(|| Verified::report(path.to_owned(), &live, expired))
}

/// Loads the dataset of the backup, and saves it in `scratch`. `on_shard` can refuse the directory of a node
/// that holds one shard.
pub(crate) fn verify(
    config: &Config,
    backup: &Path,
    scratch: &Path,
    loss: Loss,
    on_shard: &dyn Fn() -> ToolResult<()>,
) -> Result<Verified, String> {
    let extracted = scratch.join("archive");
    let found = file::create_dirs_durably(&extracted)
        .and_then(|()| datasets::find_datasets(backup, &extracted, config));
    let datasets = found.map_err(|error| io_error_text(&error))?;
    if let [Dataset::Member(path)] = &datasets[..]
        && Generation::open(path).map_err(|error| io_error_text(&error))?.is_of_shard()
    {
        on_shard()?;
    }
    let name = |dataset: &Dataset| {
        dataset.path().strip_prefix(&extracted).unwrap_or(dataset.path()).display().to_string()
    };
    let load = |index: usize| {
        progress(&format!("Verifying {}", name(&datasets[index])));
        load_copy(config, &datasets[index], &scratch.join(index.to_string()), loss)
    };
    if let [Dataset::Shards { first, others }] = &datasets[..]
        && others.is_empty()
        && let Some(verified) = verify_without_load(config, first)
    {
        return Ok(verified);
    }
    let server = load(0)?;
    let (aof, rdb) = (name(&datasets[0]), datasets.get(1));
    match (plan(config, &datasets[0], rdb.map(Dataset::path), &server, Purpose::Restore)?, rdb) {
        (Plan::Refuse(Refusal::ShortLog(bytes)), _) => Err(format!(
            "{aof} has lost {bytes} bytes since its server stopped. Pass an RDB file instead, or add \
             --aof-load-truncated yes to restore the rest"
        )),
        (_, None) => save(server),
        (Plan::Aof(kind), Some(rdb)) => {
            crate::report(&format!("Not using {}, {}", name(rdb), kind.describe()));
            save(server)
        }
        (Plan::Rdb(_), Some(_)) => {
            crate::report(&format!("Not using {aof}, because the AOF has no keys"));
            drop(server);
            save(load(1)?)
        }
        (Plan::Refuse(_), Some(rdb)) => Err(format!(
            "the backup has two datasets, {aof} and {}, and either may be the newer one; pass one of these \
             files, after extracting it if the backup is an archive",
            name(rdb)
        )),
    }
}

/// Decides between `log`, which `server` has loaded, and the RDB file beside it.
pub(crate) fn plan(
    config: &Config,
    log: &Dataset,
    rdb: Option<&Path>,
    server: &Server,
    purpose: Purpose,
) -> ToolResult<Plan> {
    Start::plan_for_tool(log.path(), rdb, &server.loaded_aof(), config, purpose)
        .map_err(|e| io_error_text(&e))
}

/// Saves the dataset as an RDB file in the directory in which `server` has loaded it.
fn save(mut server: Server) -> Result<Verified, String> {
    if io::stderr().is_terminal() {
        progress("Saving the data");
    }
    server.save_rdb().map_err(|error| format!("saving the data: {}", io_error_text(&error)))?;
    let (keyspace, now_ms) = (&server.keyspace, Clock::real().wall_ms());
    let count_live = |db| keyspace.entries(db).filter(|entry| !has_expired(entry, now_ms)).count();
    let used = (0..keyspace.databases()).filter(|db| !keyspace.db(*db).is_empty());
    let live = BTreeMap::from_iter(used.map(|db| (db as u64, count_live(db))));
    let expired = keyspace.stats.expired + (keyspace.total_keys() - live.values().sum::<usize>()) as u64;
    Ok(Verified::report(server.config.dir.join(&server.config.dbfilename), &live, expired))
}

/// Returns the configuration of a server that loads a copy in the new directory `dir`.
fn loading_config(config: &Config, dir: &Path) -> Config {
    Config {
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
        // With this option, the server keeps the keys that have expired.
        import_mode: config.import_mode,
        // The data may not fit in memory otherwise. Nothing is evicted, because the policy is the default.
        maxmemory: if config.has_cold_values() { config.maxmemory } else { Default::default() },
        value_compression: config.value_compression,
        tier_max_size: config.tier_max_size,
        tier_dir: config.tier_path().to_string_lossy().into_owned(),
        // The memory is checked between two steps, and compressed data can grow a hundredfold.
        loading_process_events_interval_bytes: 64 << 10,
        ..Config::default()
    }
}

/// Loads a copy of `dataset` in the new directory `dir`.
pub(crate) fn load_copy(
    config: &Config,
    dataset: &Dataset,
    dir: &Path,
    loss: Loss,
) -> Result<Server, String> {
    let mut config = loading_config(config, dir);
    let (aof_dir, rdb) = (aof_dir_in(dir.to_owned(), &config), dir.join(&config.dbfilename));
    copy_as_aof(dataset, &aof_dir, &mut config, loss).map_err(|error| io_error_text(&error))?;
    if let Dataset::Manifest(path) = dataset
        && !config.aof_load_truncated
        && let missing @ 1.. = Manifest::bytes_lost_since_seal(path, &aof_dir.path())
    {
        return Err(format!(
            "the backup has lost {missing} bytes since it was sealed. To restore the rest, add \
             --aof-load-truncated yes"
        ));
    }
    let mut server = load_aof(config, loss).map_err(|error| name_original(&error, dataset, &aof_dir))?;
    if let Dataset::Shards { others, .. } = dataset {
        let mut bar = ProgressBar::default();
        for (index, shard) in others.iter().enumerate() {
            bar.draw(index as u64, others.len() as u64);
            // A merge cannot be interrupted, so assume that the shards have similar sizes.
            let average_bytes = aikv_sys::alloc::used_memory() / (index + 1);
            check_memory(if server.config.has_cold_values() { 0 } else { average_bytes })?;
            file::rename(shard, &rdb).map_err(|error| io_error_text(&error))?;
            server.merge_rdb().map_err(|error| format!("{}: {error}", shard.display()))?;
        }
    }
    Ok(server)
}

/// Fails before the kernel ends this process, or a server in the same container.
fn check_memory(needed_bytes: usize) -> ToolResult<()> {
    if headroom::for_buffers() > needed_bytes {
        return Ok(());
    }
    Err("the data does not fit in the free memory. Use another machine or a larger container".to_owned())
}

/// Loads the AOF in the directory of `config`, and checks that nothing was left out.
fn load_aof(config: Config, loss: Loss) -> ToolResult<Server> {
    process::chdir(&config.dir).map_err(|error| io_error_text(&error))?;
    check_tier_dir(&config)?;
    let mut server = Server::new(config, Clock::real(), process::os_random_u64(), Background::inline())?;
    server.start_with_data(|| {});
    // A loading server would exit with status 0 on a signal.
    signals::set_mode(SignalMode::Normal);
    let mut bar = ProgressBar::default();
    loop {
        for request in server.env.take_net_requests() {
            if let NetOp::Fail(error) = request {
                return Err(error);
            }
        }
        if !server.is_loading() {
            break;
        }
        headroom::expire();
        check_memory(0)?;
        if let Some(load) = &server.load {
            load.draw_progress(&mut bar);
        }
        server.begin_iteration();
        server.before_sleep();
    }
    drop(bar);
    let loaded = &server.persistence.rdb.loaded;
    if loaded.has_dropped_indexes {
        loss.omit(UNKNOWN_INDEXES)?;
    }
    if loaded.has_dropped_module_data {
        loss.omit("the module named above has data that belongs to no key, which AiKv cannot load")?;
    }
    // Only the first counter includes the commands of a transaction, and only the second unknown commands.
    let counters = &server.stats.counters;
    if let failed @ 1.. = counters.error_replies.max(counters.unexpected_error_replies) {
        loss.report(&format!("{failed} commands of the log cannot be applied"))?;
    }
    Ok(server)
}

/// Copies `dataset` to `aof_dir`. The backup is not loaded in place, because loading can truncate an AOF. A
/// backup that is a single file becomes the base file of the AOF. Lets `config` accept a torn tail if a
/// server is writing to the source.
fn copy_as_aof(dataset: &Dataset, aof_dir: &AofDir, config: &mut Config, loss: Loss) -> io::Result<()> {
    file::create_dirs_durably(&aof_dir.path())?;
    let copy = |from: &Path, to: &Path| {
        let copied = dump::open(from).and_then(|mut from| io::copy(&mut from, &mut file::create(to)?));
        let name = from.file_name().unwrap_or_default().display();
        copied.map(drop).map_err(|error| io::Error::other(format!("{name}: {}", io_error_text(&error))))
    };
    let copy_opened = |file: &OpenedFile| {
        let mut copy = BufWriter::with_capacity(1 << 20, file::create(&aof_dir.file(&file.name))?);
        io::copy(&mut file.contents(), &mut copy).and_then(|_| copy.flush())
    };
    match dataset {
        Dataset::SingleFile(path) | Dataset::Rdb(path) | Dataset::Shards { first: path, .. } => {
            let name = base_name(dataset);
            if matches!(dataset, Dataset::Shards { .. }) {
                // The file is already a copy in the scratch directory.
                file::rename(path, &aof_dir.file(name))?;
            } else {
                copy(path, &aof_dir.file(name))?;
                remove_padding(&aof_dir.file(name))?;
            }
            if fs::metadata(aof_dir.file(name))?.len() == 0 {
                return Err(io::Error::other("the file is empty"));
            }
            Manifest::for_legacy_file(name).store(&aof_dir.manifest_path())
        }
        Dataset::Manifest(path) => {
            let aof = open_with_retries(|| OpenedAof::open(path))?;
            config.aof_load_truncated |= aof.is_in_use;
            aof.files.iter().try_for_each(copy_opened)?;
            aof.manifest.store(&aof_dir.manifest_path())
        }
        Dataset::Unlisted(path, manifest) => {
            for entry in manifest.files() {
                copy_opened(&OpenedFile::open(&path.with_file_name(&entry.name))?)?;
            }
            manifest.store(&aof_dir.manifest_path())
        }
        Dataset::Member(path) => Generation::open(path)?.copy_to(aof_dir, None, config, loss),
    }
}

/// Zeros may follow a dump, but not the base of an AOF. The load reports a file that is no intact RDB.
fn remove_padding(copy: &Path) -> io::Result<()> {
    let (mut file, mut last) = (fs::File::options().read(true).write(true).open(copy)?, [1]);
    file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
    let summary = (last == [0]).then(|| skim(&mut file, &mut |_| {}).ok()).flatten();
    summary.map_or(Ok(()), |rdb| file.set_len(rdb.bytes))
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
        Dataset::Manifest(_) | Dataset::Unlisted(..) | Dataset::Member(_) => error,
    }
}
