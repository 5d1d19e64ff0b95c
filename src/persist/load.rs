//! Loading a snapshot: at the start in steps, so that clients are answered meanwhile, and whole for DEBUG
//! RELOAD.

use super::{Persist, World, child};
use crate::collections::hash::hash_key;
use crate::keyspace::access::Policy;
use crate::keyspace::{Free, Key, Keyspace};
use crate::rdb::format::Format;
use crate::rdb::read::{Refusal, Verify};
use crate::rdb::{Age, Fault, Feed, Loader, Progress, RdbError, Sink};
use crate::script::functions::{self, Functions};
use crate::value::{Entry, Limits};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Keys without elements that are named in the log; more are only counted.
const EMPTY_KEYS_NAMED: u64 = 10;

/// Figures of a loading that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Loaded {
    /// Keys that were loaded.
    pub keys: u64,
    /// Keys that were not, because their time was over.
    pub expired: u64,
}

/// Where a snapshot comes from.
enum Origin {
    /// A file.
    File(Box<Loader<File>>),
    /// A primary, as it comes.
    Feed(Feed),
}

/// A loading under way.
pub struct Loading {
    origin: Origin,
    tally: Tally,
    path: PathBuf,
    done: bool,
    /// Bytes there are.
    pub total_bytes: u64,
    /// Seconds since 1970 of the begin.
    pub started_s: i64,
    started_ns: u64,
}

impl Loading {
    /// Opens a snapshot, or a log that begins with one.
    pub fn open(path: &Path, world: &World<'_>) -> io::Result<Loading> {
        let file = File::open(path)?;
        let total_bytes = file.metadata()?.len();
        let verify = match world.config.rdbchecksum && !world.config.debug.skip_checksums {
            true => Verify::Checksum,
            false => Verify::Nothing,
        };
        let loader = Loader::new(file, Limits::from_config(world.config), verify);
        Ok(Loading::of(Origin::File(Box::new(loader)), path.to_owned(), total_bytes, world))
    }

    /// A snapshot that comes from a primary, of so many bytes if that is known.
    pub fn fed(total_bytes: u64, world: &World<'_>) -> Loading {
        let verify = if world.config.rdbchecksum { Verify::Checksum } else { Verify::Nothing };
        let feed = Feed::new(Limits::from_config(world.config), verify);
        let mut loading = Loading::of(Origin::Feed(feed), PathBuf::new(), total_bytes, world);
        loading.tally.libraries = Some(Vec::new());
        loading
    }

    fn of(origin: Origin, path: PathBuf, total_bytes: u64, world: &World<'_>) -> Loading {
        Loading {
            origin,
            tally: Tally::default(),
            path,
            done: false,
            total_bytes,
            started_s: world.clock.wall_ms() / 1000,
            started_ns: world.clock.mono_ns(),
        }
    }

    /// Bytes read so far.
    pub fn position(&self) -> u64 {
        match &self.origin {
            Origin::File(loader) => loader.position(),
            Origin::Feed(feed) => feed.fed - feed.unread() as u64,
        }
    }

    /// The reader that a primary's bytes go to.
    pub fn feed(&mut self) -> &mut Feed {
        match &mut self.origin {
            Origin::Feed(feed) => feed,
            Origin::File(_) => unreachable!("a file is not fed"),
        }
    }

    /// Whether it goes on only with bytes that have not come yet.
    pub fn is_hungry(&self) -> bool {
        match &self.origin {
            Origin::File(_) => false,
            Origin::Feed(feed) => !feed.has_items() && feed.unread() == 0,
        }
    }

    /// The sources of libraries that came with what was fed: they take the place of the old ones when all is
    /// there.
    pub fn take_libraries(&mut self) -> Vec<Vec<u8>> {
        self.tally.libraries.take().unwrap_or_default()
    }

    /// Whether all of the snapshot was read.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// The file, and what was already taken from it behind the snapshot.
    pub fn into_source(self) -> (File, Vec<u8>) {
        match self.origin {
            Origin::File(loader) => loader.into_source(),
            Origin::Feed(_) => unreachable!("what is fed has no file"),
        }
    }

    /// Loads on, so many bytes.
    pub fn load_some(
        &mut self,
        world: &mut World<'_>,
        budget: u64,
        duplicates: Duplicates,
    ) -> Result<Progress, RdbError> {
        world.keyspace.begin(world.now.wall_ms);
        let believed = if matches!(self.origin, Origin::File(_)) { u64::MAX } else { FED_BYTES_BELIEVED };
        let bytes_left = self.total_bytes.saturating_sub(self.position()).min(believed);
        let mut sink = IntoKeyspace {
            keyspace: world.keyspace,
            functions: world.functions,
            tally: &mut self.tally,
            duplicates,
            delay_us: world.config.key_load_delay,
            now_s: world.now.wall_ms / 1000,
            bytes_left,
            waiting: Vec::with_capacity(WAITING_MAX),
        };
        let progress = match &mut self.origin {
            Origin::File(loader) => loader.step(&mut sink, budget)?,
            Origin::Feed(feed) => {
                let (clock, until_ns) = (world.clock, world.clock.mono_ns() + FED_SLICE_NS);
                feed.step(&mut sink, || clock.mono_ns() >= until_ns)?
            }
        };
        let settled = sink.settle();
        settled.map_err(|reason| RdbError { offset: self.position(), fault: Fault::Refused(reason) })?;
        self.done = progress == Progress::Done;
        Ok(progress)
    }

    /// Why the server cannot start with this file.
    pub fn failure(&self, error: &RdbError, dir: &Path) -> String {
        let path = dir.join(&self.path).display().to_string();
        log::error!(target: "aikv", "Loading {path}: {error}");
        match &error.fault {
            Fault::Corrupt(_) | Fault::Ended => format!("Corrupted data file {path}: {error}"),
            Fault::Io(_) | Fault::Refused(_) => format!("Cannot load {path}: {error}"),
        }
    }

    /// The stream of effects and the place in it that the data is of; no name: it is not known.
    pub fn stream(&self) -> (String, u64) {
        self.tally.stream.clone()
    }

    /// The database that is selected there.
    pub fn stream_db(&self) -> usize {
        self.tally.stream_db
    }

    /// Keys that were left out because their time was over, where others may still have them.
    pub fn take_late(&mut self) -> Vec<(usize, Box<[u8]>)> {
        std::mem::take(&mut self.tally.late)
    }

    /// Bytes of memory that the data took where the snapshot was made, if it says so.
    pub fn used_memory(&self) -> u64 {
        self.tally.used_memory
    }
}

/// What was counted while loading.
#[derive(Default)]
struct Tally {
    db: usize,
    loaded: Loaded,
    empty: u64,
    used_memory: u64,
    /// The stream of effects and the place in it that the data is of, if the file says so.
    stream: (String, u64),
    /// The database that is selected there.
    stream_db: usize,
    /// Keys that were left out because their time was over, if others know the stream.
    late: Vec<(usize, Box<[u8]>)>,
    /// Sources of libraries that are not to be loaded yet.
    libraries: Option<Vec<Vec<u8>>>,
}

/// What becomes of a key that is there already.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Duplicates {
    /// There must be none.
    Refuse,
    /// The new one replaces it (DEBUG RELOAD MERGE).
    Replace,
}

/// Takes what is loaded into the keyspace.
struct IntoKeyspace<'a> {
    keyspace: &'a mut Keyspace,
    functions: &'a mut Functions,
    tally: &'a mut Tally,
    duplicates: Duplicates,
    delay_us: i32,
    now_s: i64,
    /// Bytes that are still to come, as far as that is believed.
    bytes_left: u64,
    /// Entries on their way into the tables.
    waiting: Vec<(usize, u64, Entry)>,
}

/// Bytes that a key takes in a file, with its value: hardly ever fewer. As many are what the table takes.
const KEY_BYTES: u64 = 12;
/// Bytes for whose keys room is made ahead where only the primary says how many there are.
const FED_BYTES_BELIEVED: u64 = 16 << 20;
/// Nanoseconds of a turn that go to what a primary sends.
const FED_SLICE_NS: u64 = 2_000_000;
/// Entries whose buckets are fetched together.
const WAITING_MAX: usize = 32;

impl IntoKeyspace<'_> {
    /// Puts the waiting entries into the tables.
    fn settle(&mut self) -> Result<(), Refusal> {
        // In a row: one alone waits for the page tables, a seventh of the time of loading.
        self.waiting.iter().for_each(|(db, hash, _)| self.keyspace.prefetch_insertion(*db, *hash));
        for (db, hash, entry) in self.waiting.drain(..) {
            let Err(entry) = self.keyspace.adopt_hashed(db, hash, entry) else { continue };
            if self.duplicates == Duplicates::Refuse {
                let key = String::from_utf8_lossy(entry.key());
                return Err(format!("RDB has duplicated key '{key}' in DB {db}"));
            }
            self.keyspace.remove(db, Key::new(entry.key()), Free::Server);
            assert!(self.keyspace.adopt_hashed(db, hash, entry).is_ok(), "the old key was removed");
        }
        Ok(())
    }
}

impl Sink for IntoKeyspace<'_> {
    fn format(&mut self, format: Format) {
        if format.is_newer() {
            log::warn!(target: "aikv", "The snapshot has RDB version {format}, which is later than known");
        }
    }

    fn fact(&mut self, name: &[u8], value: &[u8]) {
        let text = String::from_utf8_lossy(value);
        match name {
            b"redis-ver" => log::info!(target: "aikv", "Loading RDB produced by version {text}"),
            b"valkey-ver" => log::info!(target: "aikv", "Loading RDB produced by Valkey version {text}"),
            b"ctime" => {
                let age = self.now_s - text.parse().unwrap_or(self.now_s);
                log::info!(target: "aikv", "RDB age {} seconds", age.max(0));
            }
            b"repl-id" => self.tally.stream.0 = text.into_owned(),
            b"repl-stream-db" => self.tally.stream_db = text.parse().unwrap_or_default(),
            b"repl-offset" => self.tally.stream.1 = text.parse().unwrap_or_default(),
            b"used-mem" => {
                self.tally.used_memory = text.parse().unwrap_or(0);
                let megabytes = self.tally.used_memory as f64 / (1 << 20) as f64;
                log::info!(target: "aikv", "RDB memory usage when created {megabytes:.2} Mb");
            }
            [b'%', ..] => {
                log::info!(target: "aikv", "RDB '{}': {text}", String::from_utf8_lossy(name));
            }
            _ => log::debug!(target: "aikv", "RDB field '{}' passed over", String::from_utf8_lossy(name)),
        }
    }

    fn select(&mut self, db: u64) -> Result<(), Refusal> {
        let databases = self.keyspace.databases();
        match usize::try_from(db) {
            Ok(db) if db < databases => self.tally.db = db,
            _ => return Err(format!("Data of database {db}, but there are only {databases} databases")),
        }
        Ok(())
    }

    fn sizes(&mut self, keys: u64, volatile: u64) {
        // Those that are volatile may be over. What is said too much costs no more than the file is long.
        let keys = keys.saturating_sub(volatile).min(self.bytes_left / KEY_BYTES);
        self.keyspace.expect(self.tally.db, keys as usize);
    }

    fn entry(&mut self, mut entry: Entry, age: Age) -> Result<(), Refusal> {
        if entry.expiry().is_some_and(|at| at <= self.keyspace.over_ms()) {
            self.tally.loaded.expired += 1;
            if !self.tally.stream.0.is_empty() {
                self.tally.late.push((self.tally.db, entry.key().into()));
            }
            return Ok(());
        }
        let access = &self.keyspace.access;
        let clock = match (access.policy, age) {
            (Policy::Lru, Age { idle_seconds: Some(seconds), .. }) => {
                access.from_idle_seconds(seconds.try_into().unwrap_or(u32::MAX))
            }
            (Policy::Lfu { .. }, Age { frequency: Some(frequency), .. }) => access.from_frequency(frequency),
            _ => access.fresh(),
        };
        entry.set_clock(clock);
        self.tally.loaded.keys += 1;
        child::delay(self.delay_us, self.tally.loaded.keys);
        let (db, hash) = (self.tally.db, hash_key(entry.key()));
        self.waiting.push((db, hash, entry));
        if self.waiting.len() == WAITING_MAX { self.settle() } else { Ok(()) }
    }

    fn empty(&mut self, key: &[u8]) {
        self.tally.empty += 1;
        if self.tally.empty <= EMPTY_KEYS_NAMED {
            log::info!(target: "aikv", "Loading: skipping empty key: {}", String::from_utf8_lossy(key));
        }
    }

    fn library(&mut self, source: &[u8]) -> Result<(), Refusal> {
        if let Some(later) = &mut self.tally.libraries {
            later.push(source.to_vec());
            return Ok(());
        }
        let policy = match self.duplicates {
            Duplicates::Refuse => functions::Policy::Append,
            Duplicates::Replace => functions::Policy::Replace,
        };
        let loaded = self.functions.without_limit(|functions| functions.load(source, policy, || false));
        loaded.map(|_| ()).map_err(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
    }

    fn module_aux(&mut self, module: &str) -> Result<(), Refusal> {
        log::warn!(target: "aikv", "RDB data of module '{module}' passed over: there are no modules here");
        Ok(())
    }

    fn module_value(&mut self, module: &str, key: &[u8]) -> Result<(), Refusal> {
        let key = String::from_utf8_lossy(key);
        Err(format!("The key '{key}' holds a value of the module type '{module}', which AiKv does not have"))
    }
}

impl Persist {
    /// A snapshot was loaded.
    pub fn note_loaded(&mut self, world: &World<'_>, loading: &Loading) {
        self.note_snapshot(loading);
        let seconds = (world.clock.mono_ns() - loading.started_ns) as f64 / 1e9;
        log::info!(target: "aikv", "DB loaded from disk: {seconds:.3} seconds");
    }

    /// What was read of a snapshot, in the log and in INFO.
    pub(super) fn note_snapshot(&mut self, loading: &Loading) {
        let Tally { loaded, empty, .. } = loading.tally;
        log::info!(
            target: "aikv",
            "Done loading RDB, keys loaded: {}, keys expired: {}, empty keys skipped: {empty}.",
            loaded.keys,
            loaded.expired
        );
        self.snapshots.loaded = loaded;
    }

    /// DEBUG RELOAD: loads the whole snapshot while everybody waits.
    pub fn load_now(&mut self, world: &mut World<'_>, duplicates: Duplicates) -> Result<(), String> {
        let path = PathBuf::from(&world.config.dbfilename);
        let opened = Loading::open(&path, world);
        let mut loading = opened.map_err(|error| format!("{}: {error}", path.display()))?;
        while loading.load_some(world, u64::MAX, duplicates).map_err(|error| error.to_string())?
            == Progress::More
        {}
        self.note_loaded(world, &loading);
        Ok(())
    }
}
