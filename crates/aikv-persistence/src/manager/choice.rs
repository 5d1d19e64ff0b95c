//! Decides whether an AOF or the RDB file next to it holds the dataset. The start of a server,
//! `aof-autodetect` and `aikv restore` all call [`Candidates::choose`].

use super::aof::record::{AofRecord, AofUsage};
use super::rdb::ownership::OwnRdbFiles;
use crate::aof::manifest::{Manifest, RDB_LIST_EXTENSION};
use crate::manager::rdb::ownership::may_have_content;
use crate::rdb::check::{RdbCheckResult, check, has_live_key, is_from_aikv};
use crate::rdb::read::{ChecksumMode, RejectReason};
use crate::rdb::{AccessInfo, RdbLoadStatus, RdbLoader, RdbVisitor};
use aikv_config::{Config, Engine};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::value::digest::value_digest;
use aikv_db::value::module_type::module_value;
use aikv_db::value::{EncodingLimits, Entry};
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// Limits the comparison if the AOF wins anyway. Keys are in hash order, so this is a random sample.
const MAX_COMPARED_BYTES: u64 = 64 << 20;

/// Copying a small data directory gives its files times that differ by less than this.
const SAME_TIME: Duration = Duration::from_millis(100);

/// The data that an AOF has produced.
#[derive(Clone, Copy)]
pub struct LoadedAof<'a> {
    /// The keys.
    pub keyspace: &'a Keyspace,
    /// True if there are also no functions, search indexes or dictionaries.
    pub is_empty: bool,
}

/// The decision if either file may be the newer one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum InDoubt {
    /// Load the AOF, as Redis does with `appendonly yes`.
    LoadAof,
    /// Let the operator choose.
    Refuse,
}

impl InDoubt {
    /// Returns the rule for a server with `config`.
    pub fn of(config: &Config) -> InDoubt {
        let is_requested = config.sources.is_appendonly_explicit || config.storage_engine == Engine::Memory;
        let is_like_redis = config.appendonly && is_requested && !config.has_explicit_aidb();
        if is_like_redis { InDoubt::LoadAof } else { InDoubt::Refuse }
    }
}

/// The reason for the choice.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    /// A server starts with the AOF enabled.
    Start(InDoubt, LoadedAof<'a>),
    /// A server starts with `aof-autodetect`. The AOF is not loaded yet, and is assumed to have keys.
    Autodetect,
    /// `aikv restore` has found both in a backup.
    Restore(InDoubt, LoadedAof<'a>),
}

/// How the RDB file relates to the AOF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbKind {
    /// The file does not exist, or has no bytes.
    Missing,
    /// The AOF lists the file as its latest snapshot.
    Own,
    /// Like `Own`, but the file was written again later. That is a restore, or a copy of the whole directory.
    CopiedLater,
    /// The AOF comes from Redis or Valkey, and the file has the same keys.
    Superseded,
    /// The file has keys, and comes from a backup, from another server or from a run without the AOF.
    Foreign,
    /// Like `Foreign`, but the file has no keys, or only expired ones.
    WithoutKeys,
    /// Like `Foreign`, but the file is corrupt.
    Damaged,
}

impl RdbKind {
    /// Returns a relative clause about the file.
    pub fn describe(self) -> &'static str {
        match self {
            RdbKind::Missing => "which is missing",
            RdbKind::Own | RdbKind::Superseded => "which the AOF supersedes",
            RdbKind::CopiedLater => "which is an earlier snapshot that was copied here later",
            RdbKind::Foreign => "which this server did not write",
            RdbKind::WithoutKeys => "which has no keys",
            RdbKind::Damaged => "which cannot be loaded",
        }
    }

    /// Returns false if a message must not suggest the file.
    pub fn is_worth_restoring(self) -> bool {
        !matches!(self, RdbKind::Missing | RdbKind::WithoutKeys | RdbKind::Damaged)
    }
}

/// The file that holds the dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// The AOF, and not this RDB file.
    Aof(RdbKind),
    /// The RDB file.
    Rdb,
    /// The operator must choose between the AOF and this RDB file.
    Neither(RdbKind),
}

/// An AOF and an RDB file.
pub struct Candidates<'a> {
    /// The manifest, or an AOF that is a single file.
    pub aof: &'a Path,
    /// The RDB file, which need not exist.
    pub rdb: &'a Path,
    /// Selects the encodings of temporary values.
    pub limits: EncodingLimits,
    /// The Unix time that determines which keys have expired.
    pub now_ms: i64,
}

impl Candidates<'_> {
    /// Chooses one of the files, and changes neither.
    pub fn choose(&self, purpose: Purpose<'_>) -> Choice {
        use RdbKind::{CopiedLater, Damaged, Foreign, Missing, Own, Superseded, WithoutKeys};
        let (in_doubt, loaded) = match purpose {
            Purpose::Start(in_doubt, loaded) | Purpose::Restore(in_doubt, loaded) => (in_doubt, Some(loaded)),
            Purpose::Autodetect => (InDoubt::Refuse, None),
        };
        let kind = self.classify_rdb(loaded, in_doubt);
        // Definitions count only if neither file has keys: functions and dictionaries survive a flush, and
        // applications create their indexes again.
        let has_aof_less = loaded.is_some_and(|aof| {
            (aof.is_empty || self.has_keys_only_in_rdb(aof.keyspace)) && !self.may_have_later_flush(aof)
        });
        match (kind, purpose) {
            (Missing, _) => Choice::Aof(kind),
            // A flush must survive a restart, but is not what an operator wants to restore.
            (Own | CopiedLater | Superseded, Purpose::Start(..)) => Choice::Aof(kind),
            (_, Purpose::Restore(_, aof)) if self.has_keys_only_in_rdb(aof.keyspace) => Choice::Rdb,
            (CopiedLater | Foreign | WithoutKeys | Damaged, _) if self.is_aof_recorded_as_newer(loaded) => {
                Choice::Aof(kind)
            }
            _ if has_aof_less => Choice::Rdb,
            (Own | Superseded, _) => Choice::Aof(kind),
            (CopiedLater | WithoutKeys | Damaged, Purpose::Restore(..)) => Choice::Aof(kind),
            _ if in_doubt == InDoubt::LoadAof => Choice::Aof(kind),
            (Foreign, Purpose::Autodetect) if self.is_rdb_valid() => Choice::Rdb,
            (Foreign, Purpose::Autodetect) => Choice::Neither(Damaged),
            _ => Choice::Neither(kind),
        }
    }

    /// Returns true if the RDB file has keys and the loaded AOF has none.
    pub fn has_keys_only_in_rdb(&self, loaded: &Keyspace) -> bool {
        !loaded.has_keys() && self.has_rdb_keys()
    }

    /// Returns true if the record shows that the AOF was still written after the RDB file was made. Redis
    /// does not clear the mark, so the mark cannot date a file of Redis. An AOF that has never held a
    /// key only shows that a server was started before its data was copied in.
    fn is_aof_recorded_as_newer(&self, loaded: Option<LoadedAof<'_>>) -> bool {
        let record = AofRecord::load(&self.aof.with_extension(RDB_LIST_EXTENSION));
        let has_held_keys = record.has_held_keys()
            || loaded.map_or_else(|| self.has_aof_commands(), |aof| aof.keyspace.has_held_keys());
        let is_from_aikv = || File::open(self.rdb).is_ok_and(|file| is_from_aikv(file, self.limits));
        has_held_keys
            && (record.is_rdb_at_close(self.rdb) || (record.usage() == AofUsage::InUse && is_from_aikv()))
    }

    /// Returns true if the AOF is from Redis or Valkey, which record nothing that dates an RDB file.
    fn is_aof_of_other_server(&self) -> bool {
        matches!(aikv_sys::file::exists(&self.aof.with_extension(RDB_LIST_EXTENSION)), Ok(false))
    }

    /// Returns true if another server may have deleted the keys after it saved the RDB file. A rewrite leaves
    /// no trace of deleted keys.
    fn may_have_later_flush(&self, aof: LoadedAof<'_>) -> bool {
        self.is_aof_of_other_server() && (aof.keyspace.has_held_keys() || self.manifest().base_seq() > 1)
    }

    fn has_aof_commands(&self) -> bool {
        let manifest = self.manifest();
        let mut incrs = manifest.incrs.iter().map(|file| self.aof.with_file_name(&file.name));
        incrs.any(|path| may_have_content(&path))
    }

    fn classify_rdb(&self, loaded: Option<LoadedAof<'_>>, in_doubt: InDoubt) -> RdbKind {
        if !may_have_content(self.rdb) {
            return RdbKind::Missing;
        }
        let list = self.aof.with_extension(RDB_LIST_EXTENSION);
        // Each save updates the list, so the AOF's own snapshot is not the newest of these files.
        let manifest = self.manifest();
        let aof_files = manifest.files().map(|file| self.aof.with_file_name(&file.name));
        let aof_time = aof_files.chain([list.clone()]).filter_map(|path| modified(&path)).max();
        let name = self.rdb.file_name().unwrap_or_default().to_string_lossy();
        let own_files = OwnRdbFiles::load(&list);
        if own_files.is_own_at(self.rdb, &name) || own_files.is_renamed_to(self.rdb, &name) {
            let is_later = modified(self.rdb) > aof_time.map(|time| time + SAME_TIME);
            return if is_later { RdbKind::CopiedLater } else { RdbKind::Own };
        }
        // Redis saves an RDB file at shutdown. File times prove nothing, because a copy sets them.
        if self.is_aof_of_other_server()
            && loaded.is_some_and(|aof| self.has_same_keys_as(aof.keyspace, in_doubt))
        {
            return RdbKind::Superseded;
        }
        if self.has_rdb_keys() {
            RdbKind::Foreign
        } else if self.is_rdb_valid() {
            RdbKind::WithoutKeys
        } else {
            RdbKind::Damaged
        }
    }

    /// Returns an empty manifest for an AOF that is a single file.
    fn manifest(&self) -> Manifest {
        let is_manifest = self.aof.extension() == Some("manifest".as_ref());
        is_manifest.then(|| Manifest::load(self.aof).ok()?).flatten().unwrap_or_default()
    }

    fn has_rdb_keys(&self) -> bool {
        File::open(self.rdb).is_ok_and(|file| has_live_key(file, self.limits, self.now_ms))
    }

    fn is_rdb_valid(&self) -> bool {
        let verdict =
            File::open(self.rdb).and_then(|file| check(file, "", self.limits, self.now_ms, &mut io::sink()));
        matches!(verdict, Ok(RdbCheckResult::Valid))
    }

    fn has_same_keys_as(&self, keyspace: &Keyspace, in_doubt: InDoubt) -> bool {
        let Ok(rdb) = File::open(self.rdb) else { return false };
        let mut comparison = Comparison { keyspace, now_ms: self.now_ms, db: 0, keys: 0 };
        let mut loader = RdbLoader::new(rdb, self.limits, ChecksumMode::Skip);
        while in_doubt == InDoubt::Refuse || loader.position() < MAX_COMPARED_BYTES {
            match loader.step(&mut comparison, 1) {
                Ok(RdbLoadStatus::More) => {}
                Ok(RdbLoadStatus::Done) => return comparison.keys >= keyspace.total_keys(),
                Err(_) => return false,
            }
        }
        true
    }
}

/// Returns the Unix time of the last change.
fn modified(path: &Path) -> Option<Duration> {
    path.metadata().and_then(|file| file.modified()).ok()?.duration_since(UNIX_EPOCH).ok()
}

/// Rejects the first key of an RDB file that differs from the keyspace.
struct Comparison<'a> {
    keyspace: &'a Keyspace,
    now_ms: i64,
    db: usize,
    /// The number of keys read, including expired ones.
    keys: usize,
}

fn require(is_same: bool) -> Result<(), RejectReason> {
    if is_same { Ok(()) } else { Err(RejectReason::other("the AOF has other data")) }
}

impl RdbVisitor for Comparison<'_> {
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.db = db as usize;
        require(self.db < self.keyspace.databases())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.keys += 1;
        if entry.expiry().is_some_and(|at| at <= self.now_ms) {
            return Ok(());
        }
        // Some module types are randomized, so replaying their commands gives a different value.
        let is_same =
            |loaded: &Entry| module_value(&entry).is_some() || value_digest(loaded) == value_digest(&entry);
        require(
            self.keyspace
                .db(self.db)
                .find(HashedKey::new(entry.key()))
                .is_some_and(|loaded| is_same(&loaded)),
        )
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, _: &str, _: &[u8]) -> Result<(), RejectReason> {
        require(false)
    }
}
