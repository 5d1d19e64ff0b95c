//! Loads an RDB into the keyspace, from a file or from the primary's socket. Loading is incremental, so that
//! the server can reply to clients between steps. Only `DEBUG RELOAD` loads in one blocking call.

use crate::manager::FunctionStore;
use crate::manager::error::LoadError;
use crate::manager::last_backup::{self, LastBackup};
use crate::manager::{PersistCtx, Persistence, StoredReplPosition, child};
use crate::rdb::format::RdbFormat;
use crate::rdb::read::{ChecksumMode, RejectReason};
use crate::rdb::{AccessInfo, RdbError, RdbLoadStatus, RdbLoader, RdbVisitor, StreamingLoader};
use aikv_collections::hash::hash_key;
use aikv_db::keyspace::lru_lfu::AccessPolicy;
use aikv_db::keyspace::{DeleteReason, HashedKey, Keyspace};
use aikv_db::search::saved::{SavedCatalog, redisearch};
use aikv_db::value::{EncodingLimits, Entry};
use aikv_sys::clock::UnixMs;
use aikv_sys::crash::loggable;
use aikv_sys::log;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of skipped empty keys that are logged by name. Further ones are only counted.
const MAX_EMPTY_KEYS_LOGGED: u64 = 10;

/// Key counts of an RDB load, reported in `INFO persistence`.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadedKeyCounts {
    /// Keys inserted into the keyspace.
    pub keys: u64,
    /// Keys skipped because they had expired.
    pub expired: u64,
    /// True if search indexes were skipped, because their format is unknown.
    pub has_dropped_indexes: bool,
    /// The RDB had data of another module that belongs to no key.
    pub has_dropped_module_data: bool,
}

/// The source of the RDB bytes.
enum RdbSource {
    File(Box<RdbLoader<File>>),
    /// Bytes pushed in as they arrive from the primary (diskless load).
    Socket(StreamingLoader),
}

/// The point at which [`RdbLoad::step`] pauses.
#[derive(Clone, Copy)]
pub struct StepLimit {
    file_bytes: u64,
    diskless_deadline_ns: u64,
}

impl StepLimit {
    /// Limits the load of a file to about this many bytes.
    pub fn bytes(file_bytes: u64) -> StepLimit {
        StepLimit { file_bytes, diskless_deadline_ns: u64::MAX }
    }

    /// Limits a diskless load to this monotonic time.
    pub fn until(diskless_deadline_ns: u64) -> StepLimit {
        StepLimit { file_bytes: u64::MAX, diskless_deadline_ns }
    }
}

/// An RDB load in progress.
pub struct RdbLoad {
    input: RdbSource,
    stats: LoadStats,
    path: PathBuf,
    done: bool,
    /// Size of the input in bytes, or 0 if unknown.
    pub total_bytes: u64,
    /// Start as Unix time in seconds.
    pub started_s: i64,
    started_ns: u64,
}

impl RdbLoad {
    /// Opens an RDB file, or an AOF file with an RDB preamble.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The contents are not checked yet.
    pub fn open(path: &Path, ctx: &PersistCtx<'_>) -> io::Result<RdbLoad> {
        RdbLoad::from_file(File::open(path)?, path, ctx)
    }

    /// Like [`RdbLoad::open`], for a file that is open and positioned at its start.
    ///
    /// # Errors
    /// Fails if the size of the file cannot be read.
    pub fn from_file(file: File, path: &Path, ctx: &PersistCtx<'_>) -> io::Result<RdbLoad> {
        let total_bytes = file.metadata()?.len();
        let verify = if ctx.config.rdbchecksum && !ctx.config.debug.skip_checksums {
            ChecksumMode::Verify
        } else {
            ChecksumMode::Skip
        };
        let loader = RdbLoader::new(file, EncodingLimits::from_config(ctx.config), verify);
        Ok(RdbLoad::new(RdbSource::File(Box::new(loader)), path.to_owned(), total_bytes, ctx))
    }

    /// Starts a diskless load from the primary. `total_bytes` is 0 if the length is unknown.
    pub fn diskless(total_bytes: u64, ctx: &PersistCtx<'_>) -> RdbLoad {
        let verify = if ctx.config.rdbchecksum { ChecksumMode::Verify } else { ChecksumMode::Skip };
        let loader = StreamingLoader::new(EncodingLimits::from_config(ctx.config), verify);
        let mut load = RdbLoad::new(RdbSource::Socket(loader), PathBuf::new(), total_bytes, ctx);
        load.stats.deferred_libraries = Some(Vec::new());
        load
    }

    fn new(input: RdbSource, path: PathBuf, total_bytes: u64, ctx: &PersistCtx<'_>) -> RdbLoad {
        RdbLoad {
            input,
            stats: LoadStats::default(),
            path,
            done: false,
            total_bytes,
            started_s: ctx.clock.wall_ms() / 1000,
            started_ns: ctx.clock.mono_ns(),
        }
    }

    /// Returns the number of bytes parsed so far.
    pub fn position(&self) -> u64 {
        match &self.input {
            RdbSource::File(loader) => loader.position(),
            RdbSource::Socket(loader) => loader.received_bytes - loader.unread_bytes() as u64,
        }
    }

    /// Returns the loader that receives the primary's bytes. Panics if this is not a diskless load.
    pub fn streaming_loader(&mut self) -> &mut StreamingLoader {
        match &mut self.input {
            RdbSource::Socket(loader) => loader,
            RdbSource::File(_) => unreachable!("not a diskless load"),
        }
    }

    /// Returns true if a diskless load cannot progress until more bytes arrive.
    pub fn needs_input(&self) -> bool {
        match &self.input {
            RdbSource::File(_) => false,
            RdbSource::Socket(loader) => !loader.has_items() && loader.unread_bytes() == 0,
        }
    }

    /// Returns the function libraries received during a diskless load. The caller installs them in place of
    /// the old ones after the load has succeeded.
    pub fn take_libraries(&mut self) -> Vec<Vec<u8>> {
        self.stats.deferred_libraries.take().unwrap_or_default()
    }

    /// Creates the search indexes of the RDB. A diskless load leaves this to its caller, because the old
    /// dataset may still be in use when the load ends.
    ///
    /// # Errors
    /// Fails if a saved index cannot be created.
    pub fn install_search_indexes(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), RejectReason> {
        std::mem::take(&mut self.stats.search)
            .install(ctx.search, ctx.keyspace, ctx.config)
            .map_err(RejectReason::other)
    }

    /// Returns true if the entire RDB has been loaded.
    pub(crate) fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the file, together with any bytes after the end of the RDB that the loader has already read.
    /// Panics for a diskless load.
    pub(crate) fn into_source(self) -> (File, Vec<u8>) {
        match self.input {
            RdbSource::File(loader) => loader.into_source(),
            RdbSource::Socket(_) => unreachable!("a diskless load has no file"),
        }
    }

    /// Continues the load until `limit` is reached.
    ///
    /// # Errors
    /// Fails if the input is unreadable or corrupt, or has data that this server cannot hold.
    pub fn step(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        limit: StepLimit,
        duplicates: DuplicateKeyPolicy,
    ) -> Result<RdbLoadStatus, RdbError> {
        ctx.keyspace.begin(ctx.now.wall_ms);
        let trusted_bytes =
            if matches!(self.input, RdbSource::File(_)) { u64::MAX } else { MAX_TRUSTED_DISKLESS_BYTES };
        let bytes_left = self.total_bytes.saturating_sub(self.position()).min(trusted_bytes);
        let mut visitor = KeyspaceInserter {
            keyspace: ctx.keyspace,
            functions: ctx.functions,
            stats: &mut self.stats,
            duplicates,
            delay_us: ctx.config.key_load_delay,
            now_s: ctx.now.wall_ms / 1000,
            bytes_left,
            batch: Vec::with_capacity(INSERT_BATCH_SIZE),
        };
        let progress = match &mut self.input {
            RdbSource::File(loader) => loader.step(&mut visitor, limit.file_bytes)?,
            RdbSource::Socket(loader) => {
                loader.step(&mut visitor, || ctx.clock.mono_ns() >= limit.diskless_deadline_ns)?
            }
        };
        let mut inserted = visitor.insert_batch();
        if progress == RdbLoadStatus::Done && matches!(self.input, RdbSource::File(_)) {
            inserted = inserted.and_then(|()| self.install_search_indexes(ctx));
        }
        inserted.map_err(|reason| RdbError::new(self.position(), reason.into()))?;
        self.done = progress == RdbLoadStatus::Done;
        if self.done {
            ctx.repl_stream.set_skipped_writes(self.stats.skipped_writes);
        }
        Ok(progress)
    }

    /// Logs a load error and returns the message with which the server exits.
    pub fn log_failure(&self, error: &RdbError, dir: &Path) -> String {
        let path = dir.join(&self.path).display().to_string();
        log::error!("Loading {path}: {error}");
        format!("{} {path}: {error}", error.headline())
    }

    /// Returns the replication ID and offset from the aux fields. The ID is empty if the RDB has none.
    pub fn repl_position(&self) -> StoredReplPosition {
        self.stats.repl_position.clone()
    }

    /// Returns the Unix time in seconds at which the RDB was started (`ctime`).
    pub(crate) fn created_s(&self) -> Option<i64> {
        self.stats.created_s
    }

    /// Returns the database selected at the RDB's replication offset (`repl-stream-db`). That database may
    /// not exist on this server.
    pub fn stream_db(&self) -> usize {
        self.stats.stream_db
    }

    /// Returns the replicated ACL users of a Raft snapshot, one line each.
    pub fn replicated_users(&self) -> &[String] {
        &self.stats.replicated_users
    }

    /// Returns the database and name of each key skipped as expired. Replicas may still have these keys, so a
    /// primary must propagate their deletion.
    pub fn take_expired_keys(&mut self) -> Vec<(usize, Box<[u8]>)> {
        std::mem::take(&mut self.stats.expired_keys)
    }

    /// Returns the `used-mem` aux field in bytes, or 0 if there is none.
    pub fn used_memory(&self) -> u64 {
        self.stats.used_memory
    }
}

/// Counters and metadata collected during an RDB load.
#[derive(Default)]
struct LoadStats {
    db: usize,
    loaded: LoadedKeyCounts,
    empty_keys: u64,
    used_memory: u64,
    created_s: Option<i64>,
    /// The `repl-id` and `repl-offset` aux fields.
    repl_position: StoredReplPosition,
    /// The `repl-stream-db` aux field.
    stream_db: usize,
    /// The `aikv-skipped-writes` aux field.
    skipped_writes: u64,
    last_backup: Option<UnixMs>,
    /// The `aikv-acl-user` aux fields.
    replicated_users: Vec<String>,
    /// Keys skipped as expired. Collected only if the RDB has a replication ID.
    expired_keys: Vec<(usize, Box<[u8]>)>,
    /// If set, function libraries are collected here instead of being loaded immediately.
    deferred_libraries: Option<Vec<Vec<u8>>>,
    search: SavedCatalog,
}

/// The action to take when a loaded key already exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DuplicateKeyPolicy {
    /// Fails the load.
    Reject,
    /// Overwrites the existing key (`DEBUG RELOAD MERGE`).
    Replace,
}

/// The RDB visitor that inserts entries into the keyspace.
struct KeyspaceInserter<'a> {
    keyspace: &'a mut Keyspace,
    functions: &'a mut dyn FunctionStore,
    stats: &'a mut LoadStats,
    duplicates: DuplicateKeyPolicy,
    delay_us: i32,
    now_s: i64,
    /// Upper bound on the size of the remaining input. This bound limits the number of keys for which hash
    /// tables reserve space.
    bytes_left: u64,
    /// The next batch to insert, as (database, key hash, entry).
    batch: Vec<(usize, u64, Entry)>,
}

/// Practical lower bound on the RDB size of a key and its value. A hash table entry takes about the same
/// number of bytes in memory.
const MIN_BYTES_PER_KEY: u64 = 12;
/// When a diskless load reserves hash table space, it assumes that at most this many bytes of input remain.
/// The limit is needed because the length that the primary announces cannot be verified in advance.
const MAX_TRUSTED_DISKLESS_BYTES: u64 = 16 << 20;
/// Number of entries whose buckets are prefetched together.
const INSERT_BATCH_SIZE: usize = 32;

impl KeyspaceInserter<'_> {
    /// Inserts the batched entries into the keyspace.
    fn insert_batch(&mut self) -> Result<(), RejectReason> {
        // Issue all prefetches before the first insertion, so that the CPU's page-table walks for the buckets
        // overlap. Without the overlap, these walks take a seventh of the load time.
        for (db, hash, _) in &self.batch {
            self.keyspace.prefetch_insertion(*db, *hash);
        }
        for (db, hash, entry) in self.batch.drain(..) {
            let Err(entry) = self.keyspace.insert_loaded(db, hash, entry) else { continue };
            if self.duplicates == DuplicateKeyPolicy::Reject {
                return Err(RejectReason::DuplicateKey(loggable(entry.key()), db));
            }
            self.keyspace.remove(db, HashedKey::new(entry.key()), DeleteReason::Server);
            assert!(self.keyspace.insert_loaded(db, hash, entry).is_ok(), "the old key was removed");
        }
        self.keyspace.wait_for_freezing_in_load();
        Ok(())
    }
}

impl RdbVisitor for KeyspaceInserter<'_> {
    fn on_header(&mut self, format: RdbFormat) {
        if format.is_newer_than_known() {
            log::warn!("RDB version {format} is newer than this server knows");
        }
    }

    fn on_aux_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), RejectReason> {
        let text = String::from_utf8_lossy(value);
        match name {
            b"redis-ver" => log::info!("Loading RDB produced by version {text}"),
            b"valkey-ver" => log::info!("Loading RDB produced by Valkey version {text}"),
            b"ctime" => {
                self.stats.created_s = text.parse().ok();
                let age = self.now_s.saturating_sub(text.parse().unwrap_or(self.now_s));
                log::info!("RDB age {} seconds", age.max(0));
            }
            b"aikv-acl-user" => self.stats.replicated_users.push(text.into_owned()),
            b"aikv-skipped-writes" => self.stats.skipped_writes = text.parse().unwrap_or_default(),
            b"repl-id" => self.stats.repl_position.replid = text.into_owned(),
            b"repl-stream-db" => self.stats.stream_db = text.parse().unwrap_or_default(),
            // Parse as `i64`, because offsets are signed in the protocol. That bound also leaves room for the
            // `u64` offset to grow without overflowing.
            b"repl-offset" => {
                self.stats.repl_position.offset = text.parse::<i64>().map_or(0, |n| n.max(0) as u64)
            }
            b"used-mem" => {
                self.stats.used_memory = text.parse().unwrap_or(0);
                let megabytes = self.stats.used_memory as f64 / (1 << 20) as f64;
                log::info!("RDB memory usage when created {megabytes:.2} Mb");
            }
            _ if name == last_backup::AUX_FIELD.as_bytes() => {
                self.stats.last_backup = LastBackup::parse(value)
            }
            [b'%', ..] => {
                log::info!("RDB '{}': {text}", String::from_utf8_lossy(name));
            }
            _ => log::debug!("Ignoring RDB aux field '{}'", String::from_utf8_lossy(name)),
        }
        Ok(())
    }

    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        let databases = self.keyspace.databases();
        match usize::try_from(db) {
            Ok(db) if db < databases => self.stats.db = db,
            _ => return Err(RejectReason::MissingDb(db, databases)),
        }
        Ok(())
    }

    fn on_resize_db(&mut self, keys: u64, volatile: u64) {
        // Keys with a TTL may be skipped as expired, so do not reserve space for them. The limit based on
        // `bytes_left` ensures that a corrupt key count cannot reserve more memory than the size of the file.
        let keys = keys.saturating_sub(volatile).min(self.bytes_left / MIN_BYTES_PER_KEY);
        self.keyspace.reserve(self.stats.db, keys as usize);
    }

    fn on_entry(&mut self, mut entry: Entry, age: AccessInfo) -> Result<(), RejectReason> {
        if entry.expiry().is_some_and(|at| self.keyspace.should_expire_now(at)) {
            // During DEBUG RELOAD, the AOF and the replicas still have the key.
            self.keyspace.changes.record_removal(self.stats.db, entry.key(), b"DEL");
            self.stats.loaded.expired += 1;
            if !self.stats.repl_position.replid.is_empty() {
                self.stats.expired_keys.push((self.stats.db, entry.key().into()));
            }
            return Ok(());
        }
        let access = &self.keyspace.access;
        let clock = match (access.policy, age) {
            (AccessPolicy::Lru | AccessPolicy::Hits, AccessInfo { idle_seconds: Some(seconds), .. }) => {
                access.encode_idle_seconds(seconds.try_into().unwrap_or(u32::MAX))
            }
            (AccessPolicy::Lfu { .. }, AccessInfo { frequency: Some(frequency), .. }) => {
                access.encode_frequency(frequency)
            }
            _ => access.initial(),
        };
        entry.set_clock(clock);
        self.stats.loaded.keys += 1;
        child::delay(self.delay_us, self.stats.loaded.keys);
        let (db, hash) = (self.stats.db, hash_key(entry.key()));
        self.batch.push((db, hash, entry));
        if self.batch.len() == INSERT_BATCH_SIZE { self.insert_batch() } else { Ok(()) }
    }

    fn on_empty_key(&mut self, key: &[u8]) {
        self.stats.empty_keys += 1;
        if self.stats.empty_keys <= MAX_EMPTY_KEYS_LOGGED {
            log::info!("Loading: skipping empty key: {}", loggable(key));
        }
    }

    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason> {
        if let Some(deferred) = &mut self.stats.deferred_libraries {
            deferred.push(source.to_vec());
            return Ok(());
        }
        self.functions.load_saved(source, self.duplicates)
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        catalog.validate(self.keyspace.databases()).map_err(RejectReason::other)?;
        self.stats.search = catalog;
        Ok(())
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        if module == redisearch::TYPE_NAME {
            self.stats.loaded.has_dropped_indexes = true;
            log::error!(
                "The search indexes of this RDB were NOT loaded, because their format is unknown. The keys \
                 are not affected. Create the indexes again with FT.CREATE"
            );
        } else {
            self.stats.loaded.has_dropped_module_data = true;
            log::warn!("Ignoring RDB aux data of module '{module}': modules are not supported");
        }
        Ok(())
    }

    fn on_unknown_module_value(&mut self, module: &str, key: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::UnknownModule(loggable(key), module.into()))
    }
}

impl Persistence {
    /// Logs the completion of an RDB load and records its statistics.
    pub fn finish_rdb_load(&mut self, ctx: &PersistCtx<'_>, load: &RdbLoad) {
        self.record_load_stats(load);
        let seconds = (ctx.clock.mono_ns() - load.started_ns) as f64 / 1e9;
        log::info!("DB loaded from disk: {seconds:.3} seconds");
    }

    /// Logs the key counts of an RDB load and stores them for `INFO`, along with the last backup.
    pub fn record_load_stats(&mut self, load: &RdbLoad) {
        let LoadStats { loaded, empty_keys, .. } = load.stats;
        log::info!(
            "Done loading RDB, keys loaded: {}, keys expired: {}, empty keys skipped: {empty_keys}.",
            loaded.keys,
            loaded.expired
        );
        self.rdb.loaded = loaded;
        self.last_backup.merge(load.stats.last_backup);
    }

    /// Loads the RDB file in one blocking call, for `DEBUG RELOAD`.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or loaded. The keys that were loaded before the error remain.
    pub fn load_rdb_blocking(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        duplicates: DuplicateKeyPolicy,
    ) -> Result<(), LoadError> {
        let path = PathBuf::from(&ctx.config.dbfilename);
        let mut load = RdbLoad::open(&path, ctx).map_err(|error| LoadError::OpenRdb(path, error))?;
        while load.step(ctx, StepLimit::bytes(u64::MAX), duplicates)? == RdbLoadStatus::More {}
        self.finish_rdb_load(ctx, &load);
        self.rdb.own_files.adopt(&ctx.config.dbfilename);
        Ok(())
    }
}
