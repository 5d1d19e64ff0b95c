//! Passes the keys of a source to a [`Census`]. An RDB is decoded one key at a time. A log is replayed from a
//! copy, because only its commands can tell which keys it leaves.

use super::census::Census;
use super::json_sample::JsonSample;
use crate::backup::catalog::{Backup, StoredFile};
use crate::loss::Loss;
use crate::replay::datasets::{self, Dataset, Found};
use crate::replay::generation::{Generation, Record};
use crate::replay::{describe_module_data, load_copy, plan};
use crate::scratch::Scratch;
use crate::transfer::selection::Selection;
use crate::transfer::snapshot::read_rdb;
use crate::{ToolResult, count, progress};
use aikv::Server;
use aikv_config::Config;
use aikv_persistence::manager::start::{Plan, Purpose, Refusal};
use aikv_persistence::progress_bar::ProgressReader;
use aikv_persistence::rdb::items::Item;
use aikv_sys::clock::UnixMs;
use aikv_sys::process;
use aikv_sys::util::num::parse_i64;
use aikv_sys::util::text::io_error_text;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// An argument that names data. A local path is absolute, because a replay changes the working directory.
pub(super) struct Source(pub(super) PathBuf);

impl Source {
    pub(super) fn new(path: &Path) -> ToolResult<Source> {
        if !datasets::is_local(path) {
            return Ok(Source(path.to_owned()));
        }
        let absolute = std::fs::metadata(path).and_then(|_| std::path::absolute(path));
        absolute.map(Source).map_err(|error| cannot_inspect(path, &io_error_text(&error)))
    }
}

fn cannot_inspect(source: &Path, reason: &str) -> String {
    format!("Cannot inspect {}: {reason}", source.display())
}

struct RdbFacts {
    /// The start of the second in which the snapshot began, or `None` if the RDB does not state it.
    created: Option<UnixMs>,
    key_records: u64,
}

/// The part of a source that was read.
pub(super) struct Origin {
    pub name: String,
    /// The time of the data, or that of the earliest shard. `None` if the files do not state it.
    pub time: Option<UnixMs>,
    /// True for a backup from `aikv backup`.
    pub has_manifest: bool,
    pub extent: Extent,
}

/// How much of a sharded cluster a source holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    OneShard,
    SeveralShards,
    /// The source is not sharded, or does not show that.
    Unknown,
}

impl Origin {
    fn of_file(path: &Path, time: Option<UnixMs>) -> Origin {
        Origin { name: path.display().to_string(), time, has_manifest: false, extent: Extent::Unknown }
    }

    /// Fails if the difference between two sources would be the other shards, and not growth.
    pub(super) fn check_comparable(&self, older: &Origin) -> ToolResult<()> {
        let extents = [self.extent, older.extent];
        if extents.contains(&Extent::OneShard) && extents.contains(&Extent::SeveralShards) {
            return Err(format!(
                "Cannot compare {} with {}, because a node holds one shard, and the backup has all. \
                 Compare two backups",
                self.name, older.name
            ));
        }
        Ok(())
    }
}

/// A source that has been read to its end.
pub(super) struct Inspected<'a> {
    pub origin: Origin,
    pub census: Census<'a>,
}

pub(super) struct Reader<'a> {
    config: Config,
    selection: &'a Selection,
    work_dir: PathBuf,
}

impl<'a> Reader<'a> {
    pub(super) fn new(config: Config, selection: &'a Selection, work_dir: &Path) -> ToolResult<Reader<'a>> {
        let work_dir = std::path::absolute(work_dir).map_err(|error| work_dir_error(work_dir, &error))?;
        Ok(Reader { config, selection, work_dir })
    }

    /// Adds the selected keys to `census`. Fails unless all of the source, selected or not, is intact.
    pub(super) fn read<'c>(&self, source: &Source, mut census: Census<'c>) -> ToolResult<Inspected<'c>> {
        let Source(path) = source;
        let read = if datasets::is_archive(path) { Reader::read_archive } else { Reader::read_in_place };
        let origin = read(self, path, &mut census).map_err(|reason| cannot_inspect(path, &reason))?;
        Ok(Inspected { origin, census })
    }

    pub(super) fn extract(&self, path: &Path) -> ToolResult<Scratch> {
        let scratch = self.create_scratch(path)?;
        let extract = || datasets::extract_if_archive(path, scratch.path()).map_err(|e| io_error_text(&e));
        scratch.fill(self.config.cluster_disk_reserve, extract)?;
        Ok(scratch)
    }

    fn read_archive(&self, path: &Path, census: &mut Census<'_>) -> ToolResult<Origin> {
        let scratch = self.extract(path)?;
        Ok(Origin { name: path.display().to_string(), ..self.read_in_place(scratch.path(), census)? })
    }

    fn read_in_place(&self, path: &Path, census: &mut Census<'_>) -> ToolResult<Origin> {
        match datasets::find_in_place(path, &self.config).map_err(|error| io_error_text(&error))? {
            Found::Backup(backup) => self.read_backup(&backup, census),
            Found::Files(datasets) => match &datasets[..] {
                [Dataset::Rdb(dump)] => self.read_dump(dump, census),
                [log, dump @ ..] => {
                    let scratch = self.create_scratch(path)?;
                    self.read_log(log, dump.first().map(Dataset::path), &scratch, census)
                }
                [] => unreachable!("a source without a dataset is an error"),
            },
        }
    }

    fn create_scratch(&self, source: &Path) -> ToolResult<Scratch> {
        let work_dir =
            self.work_dir.canonicalize().map_err(|error| work_dir_error(&self.work_dir, &error))?;
        if source.canonicalize().is_ok_and(|source| work_dir.starts_with(source)) {
            return Err("choose a --work-dir outside of that directory".to_owned());
        }
        Scratch::create(work_dir.join(format!("aikv-inspect-{:08x}", process::os_random_u64() as u32)))
            .map_err(|error| format!("{error}. Choose another --work-dir"))
    }

    fn read_backup(&self, backup: &Backup, census: &mut Census<'_>) -> ToolResult<Origin> {
        let (mut keys, mut time) = (0, backup.time);
        for shard in &backup.shards {
            let facts = read_stored(shard, |input| self.read_rdb(input, census))?;
            keys += facts.key_records;
            time = time.into_iter().chain(facts.created).min();
        }
        for file in backup.users.iter().chain(&backup.options) {
            read_stored(file, |input| io::copy(input, &mut io::sink()).map_err(|e| io_error_text(&e)))?;
        }
        if keys != backup.keys {
            let found = count(keys, "key");
            return Err(format!("{} has {found}, but its manifest states {}", backup.location, backup.keys));
        }
        let extent = if backup.shards.len() > 1 { Extent::SeveralShards } else { Extent::Unknown };
        Ok(Origin { name: backup.location.clone(), time, has_manifest: true, extent })
    }

    fn read_dump(&self, path: &Path, census: &mut Census<'_>) -> ToolResult<Origin> {
        let mut input = crate::dump::open(path).map_err(|error| io_error_text(&error))?;
        Ok(Origin::of_file(path, self.read_rdb(&mut input, census)?.created))
    }

    fn read_rdb(&self, input: &mut dyn Read, census: &mut Census<'_>) -> ToolResult<RdbFacts> {
        let (mut created, mut sample) = (None, JsonSample::default());
        let key_records = read_rdb(input, false, &mut |item| {
            match item {
                Item::Aux { name: b"ctime", value } => {
                    created = parse_i64(value).map(|seconds| UnixMs::from_ms(seconds.saturating_mul(1000)));
                }
                Item::Key { db, entry } => {
                    if self.selection.has_db(db) && self.selection.has_key(entry.key()) {
                        census.add(db, entry, created);
                    }
                    sample.offer(entry);
                }
                Item::ModuleData(module) => self.selection.loss.omit(&describe_module_data(module))?,
                Item::Aux { .. } | Item::Database(_) | Item::Library(_) | Item::Search(_) => {}
            }
            Ok(())
        })?;
        Ok(RdbFacts { created, key_records })
    }

    /// Reads `log`, or the `dump` beside it if a server would start from that.
    fn read_log(
        &self,
        log: &Dataset,
        dump: Option<&Path>,
        scratch: &Scratch,
        census: &mut Census<'_>,
    ) -> ToolResult<Origin> {
        let mut extent = Extent::Unknown;
        if let Dataset::Member(path) = log
            && Generation::open(path).is_ok_and(|generation| generation.is_of_shard())
        {
            progress("This node holds one shard of a sharded cluster. The other shards are left out.");
            extent = Extent::OneShard;
        }
        let time = time_of_log(log, &self.config);
        let mut server = self.replay(log, scratch)?;
        let name = log.path().display();
        match (plan(&self.config, log, dump, &server, Purpose::Start)?, dump) {
            (Plan::Refuse(Refusal::ShortLog(bytes)), _) => {
                return Err(format!("{name} has lost {bytes} bytes since its server stopped"));
            }
            (_, None) => {}
            (Plan::Aof(kind), Some(dump)) => {
                progress(&format!("Not reading {}, {}", dump.display(), kind.describe()));
            }
            (Plan::Rdb(_), Some(dump)) => {
                progress(&format!("Not using {name}, because the AOF has no keys"));
                return self.read_dump(dump, census);
            }
            (Plan::Refuse(_), Some(dump)) => {
                let dump = dump.display();
                return Err(format!(
                    "it has both {name} and {dump}, and either may be newer. Name one of them"
                ));
            }
        }
        // The census decides what has expired.
        server.keyspace.use_remote_time(i64::MIN);
        for db in (0..server.keyspace.databases()).filter(|db| self.selection.has_db(*db as u64)) {
            for entry in server.keyspace.entries(db).filter(|entry| self.selection.has_key(entry.key())) {
                census.add(db as u64, &entry, time);
            }
        }
        Ok(Origin { extent, ..Origin::of_file(log.path(), time) })
    }

    fn replay(&self, log: &Dataset, scratch: &Scratch) -> ToolResult<Server> {
        let mut config = self.config.clone();
        // The disk tier of the replay must not be in a directory of the server.
        config.dir = scratch.path().to_owned();
        config.tier_dir.clear();
        // Otherwise, the server would delete the keys that have expired since the log was written.
        config.import_mode = true;
        let load = || load_copy(&config, log, &scratch.path().join("replay"), self.selection.loss);
        scratch.fill(config.cluster_disk_reserve, load)
    }
}

fn work_dir_error(work_dir: &Path, error: &io::Error) -> String {
    format!("--work-dir {}: {}", work_dir.display(), io_error_text(error))
}

/// `read` must reach the end of its input, where the file is compared with the manifest.
fn read_stored<T>(file: &StoredFile, read: impl FnOnce(&mut dyn Read) -> ToolResult<T>) -> ToolResult<T> {
    let input = file.open().map_err(|error| io_error_text(&error));
    input
        .and_then(|input| read(&mut ProgressReader::new(input, file.bytes())))
        .map_err(|reason| format!("{file}: {reason}"))
}

/// Returns the last time mark of a log, or the time of its base if no command follows that. The time of a
/// file would not do, because a copy changes it. Returns `None` for a damaged log too, which the replay
/// reports.
fn time_of_log(log: &Dataset, config: &Config) -> Option<UnixMs> {
    let (Dataset::Manifest(path) | Dataset::Member(path)) = log else { return None };
    let generation = Generation::open(path).ok()?;
    let (mut last_mark, mut has_commands) = (None, false);
    let read = generation.read(config, Loss::Refuse, &mut |record| {
        match record {
            Record::SecondStarts(time) | Record::WrittenBy(time) => last_mark = Some(time),
            Record::Command(args) => has_commands |= !args.get(0).eq_ignore_ascii_case(b"select"),
        }
        Ok(())
    });
    read.ok()?;
    if last_mark.is_some() || has_commands {
        return last_mark;
    }
    Some(UnixMs::from_ms(generation.base_second().ok()??.saturating_mul(1000)))
}
