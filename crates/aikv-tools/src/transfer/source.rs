//! Finds and checks the sources of an import, and implements the thread that imports each source.

use super::follower::Follower;
use super::keys::KeyWriter;
use super::options::{ImportMode, ImportOptions, Purpose, SourceName};
use super::outcomes::Outcomes;
use super::reconnect::{self, Fault, Found};
use super::scan::LiveSource;
use super::selection::Selection;
use super::snapshot::{self, SnapshotWriter, can_be_queue, library_name};
use super::stream::StreamApplier;
use super::target::{Target, show};
use super::{ToolResult, lock, scan, warn};
use crate::backup::catalog::{Backup, StoredFile};
use crate::command_line::{Endpoint, without_secrets};
use crate::connection::{Access, Address, Connection, Value};
use crate::dump;
use crate::full_resync::{self, FullResync, Position, ResyncError, Stream};
use crate::layout::{Info, Layout, Primary};
use crate::replay::has_expired;
use aikv_persistence::progress_bar::ProgressReader;
use aikv_persistence::rdb::items::{Consumer, Item};
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use aikv_sys::util::text::io_error_text;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// Width of the time buckets in which expire times are counted. Counting by bucket limits the memory use.
const EXPIRY_BUCKET_MS: i64 = 10_000;
/// Maximum number of buckets. Beyond this limit, the buckets with the latest expire times are dropped.
const EXPIRY_BUCKETS_MAX: usize = 100_000;
/// Number of replicas that are remembered after they have disconnected.
const FORMER_REPLICAS_MAX: usize = 8;

/// The result of importing one source.
#[derive(Default)]
pub(crate) struct SourceReport {
    /// Number of keys sent to the target. With `--follow`, this is instead the number of keys that the
    /// source had when the import ended.
    pub keys: u64,
    pub outcomes: Outcomes,
    /// Keys that were skipped because they had expired.
    pub expired: u64,
    pub libraries: u64,
    /// The search indexes that this source has created.
    pub indexes: u64,
    /// The source was scanned, and has changed in that time or could not be checked.
    pub is_doubtful: bool,
    /// The parts other than keys that were not copied. They fail the import only after the keys are copied,
    /// because a rollback has already deleted the old ones.
    pub omissions: Vec<String>,
    /// For each time bucket, the number of written keys that may expire in that bucket.
    expiries: BTreeMap<i64, u64>,
}

impl SourceReport {
    pub(crate) fn count_key(&mut self, expiry_ms: Option<i64>) {
        self.keys += 1;
        if let Some(at_ms) = expiry_ms {
            *self.expiries.entry(at_ms / EXPIRY_BUCKET_MS).or_default() += 1;
            if self.expiries.len() > EXPIRY_BUCKETS_MAX {
                self.expiries.pop_last();
            }
        }
    }

    /// Returns an upper bound for the number of written keys that have expired by `now_ms`.
    pub(crate) fn keys_due_by(&self, now_ms: i64) -> u64 {
        self.expiries.range(..=now_ms / EXPIRY_BUCKET_MS).map(|(_, keys)| keys).sum()
    }
}

/// The state that a source's thread shares with the main thread.
#[derive(Default)]
pub(crate) struct Progress {
    keys: AtomicU64,
    /// The replication offset that the target has acknowledged. Unset until the snapshot is copied.
    applied_offset: OnceLock<AtomicU64>,
    client_writes: AtomicU64,
    is_resuming: AtomicBool,
    is_in_cutover: AtomicBool,
    should_finish: AtomicBool,
}

impl Progress {
    pub(crate) fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    pub(crate) fn set_keys(&self, keys: u64) {
        self.keys.store(keys, Ordering::Relaxed);
    }

    pub(crate) fn applied_offset(&self) -> Option<u64> {
        self.applied_offset.get().map(|offset| offset.load(Ordering::SeqCst))
    }

    /// Returns the number of applied writes that must have come from clients. Deletions do not count, because
    /// expiry causes them too.
    pub(crate) fn client_writes(&self) -> u64 {
        self.client_writes.load(Ordering::SeqCst)
    }

    pub(super) fn publish(&self, offset: u64, client_writes: u64) {
        self.client_writes.store(client_writes, Ordering::SeqCst);
        self.applied_offset.get_or_init(|| AtomicU64::new(offset)).store(offset, Ordering::SeqCst);
    }

    /// Makes the thread apply all writes that the source has made so far, and then exit.
    pub(crate) fn request_finish(&self) {
        self.should_finish.store(true, Ordering::SeqCst);
    }

    pub(super) fn should_finish(&self) -> bool {
        self.should_finish.load(Ordering::SeqCst)
    }

    pub(super) fn set_resuming(&self, is_resuming: bool) {
        self.is_resuming.store(is_resuming, Ordering::SeqCst);
    }

    pub(super) fn is_resuming(&self) -> bool {
        self.is_resuming.load(Ordering::SeqCst)
    }

    /// Makes the thread fail instead of resuming a broken link. Must precede the pause.
    pub(super) fn begin_cutover(&self) {
        self.is_in_cutover.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_in_cutover(&self) -> bool {
        self.is_in_cutover.load(Ordering::SeqCst)
    }
}

/// The contents of the sources other than keys. Every shard of a source repeats these definitions.
#[derive(Default)]
pub(crate) struct Definitions {
    /// The code of the function libraries that the target has or is going to get.
    libraries: BTreeSet<Vec<u8>>,
    /// The names of the search indexes, by database.
    indexes: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    /// The names of the spelling dictionaries.
    dictionaries: BTreeSet<Vec<u8>>,
}

impl Definitions {
    /// With `--replace`, returns the code of the libraries of the stored sources.
    pub(crate) fn libraries(&self) -> impl Iterator<Item = &[u8]> {
        self.libraries.iter().map(Vec::as_slice)
    }

    pub(crate) fn has_indexes(&self) -> bool {
        !self.indexes.is_empty()
    }

    /// Returns the names of the target's indexes in `db`. A server without search has none.
    pub(crate) fn indexes_of(target: &mut Target, db: u64) -> ToolResult<BTreeSet<Vec<u8>>> {
        target.select(db)?;
        Ok(target
            .call(b"", &[b"FT._LIST"])
            .map(|names| BTreeSet::from_iter(names.into_strings()))
            .unwrap_or_default())
    }

    /// Returns the names of the target's dictionaries, or `None` if it refuses to list them, as 0.2.0 does.
    pub(crate) fn dictionaries_of(target: &mut Target) -> ToolResult<Option<Vec<Vec<u8>>>> {
        let connection = target.connection_for(b"")?;
        // Redis would ignore the argument, and its flush deletes the dictionaries.
        if !Info::fetch(connection)?.is_aikv() {
            return Ok(Some(Vec::new()));
        }
        let reply = connection.try_call(&[b"FT._LIST", b"DICTIONARIES"])?;
        Ok(reply.error().is_none().then(|| reply.into_strings()))
    }

    /// Returns the words of the target's dictionaries by name, as far as it lists them or the sources have
    /// their names.
    pub(crate) fn words_of(&self, target: &mut Target) -> ToolResult<BTreeMap<Vec<u8>, Vec<Vec<u8>>>> {
        let mut names = self.dictionaries.clone();
        names.extend(Definitions::dictionaries_of(target)?.unwrap_or_default());
        let replies = target.call_for_each(&[b"FT.DICTDUMP"], names.iter().map(Vec::as_slice))?;
        // A server without search has none.
        match replies.iter().filter_map(Value::error).find(|error| !error.contains("unknown command")) {
            Some(error) => Err(format!("The target rejected FT.DICTDUMP: {error}")),
            None => Ok(names.into_iter().zip(replies.into_iter().map(Value::into_strings)).collect()),
        }
    }

    /// Empties the dictionaries of [`Definitions::words_of`].
    pub(crate) fn clear_dictionaries(&self, target: &mut Target) -> ToolResult<()> {
        const WORDS_PER_COMMAND: usize = 10_000;
        for (name, words) in &self.words_of(target)? {
            for words in words.chunks(WORDS_PER_COMMAND) {
                let args = [&b"FT.DICTDEL"[..], name].into_iter().chain(words.iter().map(Vec::as_slice));
                target.call(b"", &Vec::from_iter(args))?;
            }
        }
        Ok(())
    }

    /// Makes sure that each index gets its saved schema, by replacing the target's version or by failing.
    pub(crate) fn check_existing_indexes(&self, target: &mut Target, mode: ImportMode) -> ToolResult<()> {
        if mode == ImportMode::SkipExisting {
            return Ok(());
        }
        for (db, names) in &self.indexes {
            for name in names.intersection(&Definitions::indexes_of(target, *db)?) {
                if mode != ImportMode::Replace {
                    let name = show(name);
                    return Err(format!(
                        "The target has the search index '{name}'. To replace it, use --replace"
                    ));
                }
                target.mark_index_outdated(*db, name);
            }
        }
        Ok(())
    }

    /// Describes the indexes that the target lacks, if any.
    pub(crate) fn find_missing_indexes(&self, target: &mut Target) -> ToolResult<Option<String>> {
        let mut missing = Vec::new();
        for (db, names) in &self.indexes {
            missing.extend(names.difference(&Definitions::indexes_of(target, *db)?).map(|name| show(name)));
        }
        let names = missing.join("' and '");
        Ok((!missing.is_empty())
            .then(|| format!("the target lacks the search index '{names}'. Run FT.CREATE there")))
    }

    fn add_library(&mut self, code: &[u8], target: &mut Target) -> ToolResult<()> {
        if self.libraries.is_empty() {
            for node in target.connections()? {
                self.libraries.extend(node.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?.into_strings());
            }
        }
        self.libraries.insert(code.to_vec());
        match library_name(code).filter(|own| {
            self.libraries.iter().any(|other| other != code && library_name(other) == Some(own))
        }) {
            Some(name) => Err(format!(
                "The target or another shard has a different function library '{}'. Use --replace",
                show(name)
            )),
            None => Ok(()),
        }
    }
}

#[derive(Clone)]
pub(crate) enum RdbFile {
    /// Stays open, because a save or a flush replaces the `dump.rdb` of a running server.
    Local {
        path: PathBuf,
        file: Arc<File>,
    },
    OfBackup(StoredFile),
}

impl RdbFile {
    pub(crate) fn local(path: &Path) -> ToolResult<RdbFile> {
        let file =
            File::open(path).map_err(|error| format!("{}: {}", path.display(), io_error_text(&error)))?;
        Ok(RdbFile::Local { path: path.to_owned(), file: Arc::new(file) })
    }

    fn open(&self) -> ToolResult<Box<dyn Read + '_>> {
        let opened = match self {
            RdbFile::Local { file, .. } => {
                file.as_ref().rewind().map(|()| Box::new(file.as_ref()) as Box<dyn Read>)
            }
            RdbFile::OfBackup(file) => file.open().map(|input| Box::new(input) as Box<dyn Read>),
        };
        opened.map_err(|error| io_error_text(&error))
    }

    /// Reads the selected items, with a progress bar.
    pub(crate) fn read(&self, selection: &Selection, consume: Consumer<'_>) -> ToolResult<()> {
        let mut input: Box<dyn Read + '_> = match self {
            RdbFile::Local { file, .. } => {
                let bytes = file.metadata().map_or(0, |found| found.len());
                dump::decode(ProgressReader::new(self.open()?, bytes))
                    .map_err(|error| io_error_text(&error))?
            }
            RdbFile::OfBackup(file) => Box::new(ProgressReader::new(self.open()?, file.bytes())),
        };
        snapshot::read_rdb(&mut input, false, &mut |item| selection.pass(item, consume)).map(drop)
    }

    /// Copies the selected items. With `--skip-existing`, workers may be running, and they drop a job whose
    /// data is missing. The queues therefore follow in a second pass.
    fn run(
        &self,
        mut target: Target,
        progress: &Progress,
        keys: KeyWriter,
        selection: &Selection,
    ) -> ToolResult<SourceReport> {
        fn is_queue(item: &Item<'_>) -> bool {
            matches!(item, Item::Key { entry, .. } if can_be_queue(entry))
        }
        let passes: &[fn(&Item<'_>) -> bool] = match keys.mode() {
            ImportMode::SkipExisting => &[|item| !is_queue(item), is_queue],
            _ => &[|_| true],
        };
        let mut writer = SnapshotWriter::new(&mut target, progress, keys);
        for is_in_pass in passes {
            self.read(selection, &mut |item| if is_in_pass(&item) { writer.write(item) } else { Ok(()) })?;
            writer.sync()?;
        }
        writer.finish()
    }

    /// Reads the whole file, because its checksum is at the end. A restore must not stop halfway, so the keys
    /// and libraries of a backup are also checked for conflicts. Returns the number of keys to copy.
    fn check(
        &self,
        target: &mut Target,
        options: &ImportOptions,
        definitions: &mut Definitions,
    ) -> ToolResult<u64> {
        let is_strict = matches!(self, RdbFile::OfBackup(_)) && options.mode == ImportMode::Copy;
        let may_conflict = is_strict && target.key_counts()?.keys > 0;
        let (mut keys, now_ms) = (0, Clock::real().wall_ms());
        self.read(&options.selection, &mut |item| match item {
            Item::Key { db, entry } => {
                keys += u64::from(!has_expired(entry, now_ms));
                target.select(db)?;
                if may_conflict {
                    target.push(key_slot(entry.key()), &[b"EXISTS", entry.key()])
                } else {
                    Ok(())
                }
            }
            Item::Library(code) if options.mode == ImportMode::Replace => {
                definitions.libraries.insert(code.to_vec());
                Ok(())
            }
            Item::Library(code) if is_strict => definitions.add_library(code, target),
            Item::Search(catalog) => {
                definitions.dictionaries.extend(catalog.dictionaries.iter().map(|(name, _)| name.to_vec()));
                catalog.indexes.iter().try_for_each(|index| {
                    definitions.indexes.entry(index.db as u64).or_default().insert(index.name.clone());
                    target.select(index.db as u64)
                })
            }
            _ => Ok(()),
        })?;
        target.sync()?;
        match target.replies().integer_sum {
            0 => Ok(keys),
            count => {
                Err(format!("The target has {count} of these keys, so use --replace or --skip-existing"))
            }
        }
    }
}

#[derive(Clone)]
pub(crate) enum Source {
    File(RdbFile),
    Server(Arc<ServerSource>),
}

/// A standalone server or one shard, whichever server is its primary.
pub(crate) struct ServerSource {
    /// The primary when the import started, and its INFO from that time.
    first: Primary,
    info: Info,
    access: Access,
    /// Whether the server owns each slot.
    slots: Vec<bool>,
    /// The primaries that the import reads. The shards of a cluster share this layout.
    layout: Arc<Mutex<Layout>>,
    /// The replicas, most recently seen first. Without a cluster, only they can take over. One that is
    /// promoted disconnects, possibly long before its primary stops.
    replicas: Mutex<Vec<Address>>,
    /// The end of the stream, if the last poll has found the server shutting down.
    shutdown_offset: Mutex<Option<u64>>,
    live_source: LiveSource,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::File(RdbFile::Local { path, .. }) => path.display().fmt(f),
            Source::File(RdbFile::OfBackup(file)) => file.fmt(f),
            Source::Server(server) => server.address().fmt(f),
        }
    }
}

fn find_files(path: &Path, mode: ImportMode, backups: &mut Vec<Backup>) -> ToolResult<Vec<RdbFile>> {
    let files = match Backup::find(path)? {
        Some(backup) => {
            let shards = backup.shards.iter().cloned().map(RdbFile::OfBackup).collect();
            backups.push(backup);
            shards
        }
        None if aikv_sys::file::is_file(path).unwrap_or(true) => vec![RdbFile::local(path)?],
        None => {
            let shown = without_secrets(&path.to_string_lossy());
            return Err(format!("The source {shown} is not a backup from aikv backup, or an RDB file"));
        }
    };
    if mode == ImportMode::Follow {
        return Err(format!("--follow needs a running server, but {} is a file", path.display()));
    }
    Ok(files)
}

/// Resolves the sources on the command line. The address of one cluster node expands to one source for each
/// shard of that cluster, and so does a backup. The backups are also added to `backups`.
pub(crate) fn discover(options: &ImportOptions, backups: &mut Vec<Backup>) -> ToolResult<Vec<Source>> {
    let (mut sources, mut run_ids, mut deployments) = (Vec::new(), BTreeSet::new(), 0);
    for name in &options.sources {
        let Endpoint { address, access } = match name {
            SourceName::Server(endpoint) => endpoint,
            SourceName::Stored(path) => {
                sources.extend(find_files(path, options.mode, backups)?.into_iter().map(Source::File));
                continue;
            }
        };
        let layout = Layout::fetch(&mut Connection::open(address, access)?)?;
        let (known, shared) = (sources.len(), Arc::new(Mutex::new(layout.clone())));
        for primary in layout.primaries.iter().filter(|primary| primary.has_slots()) {
            let server = ServerSource::new(primary, &shared, access, options.live_source)?;
            // Skip duplicates, which occur if the command line lists several nodes of one cluster.
            if run_ids.insert(server.identity()) {
                sources.push(Source::Server(Arc::new(server)));
            }
        }
        if !layout.primaries.iter().any(Primary::has_slots) {
            return Err(format!("The cluster of the source {address} has no slots assigned"));
        }
        deployments += usize::from(sources.len() > known);
    }
    if options.mode == ImportMode::Follow && deployments > 1 {
        return Err(
            "--follow takes one server or one cluster, because the writes of independent sources could \
                    overwrite each other"
                .to_owned(),
        );
    }
    Ok(sources)
}

impl Source {
    pub(crate) fn as_server(&self) -> Option<&Arc<ServerSource>> {
        if let Source::Server(server) = self { Some(server) } else { None }
    }

    pub(crate) fn check_still_exists(&self) -> ToolResult<()> {
        let Source::File(file) = self else { return Ok(()) };
        let read =
            |mut input: Box<dyn Read + '_>| input.read_exact(&mut [0]).map_err(|error| io_error_text(&error));
        file.open().and_then(read).map_err(|error| format!("{self}: {error}"))
    }

    /// Checks for problems that would make the import fail, before anything is written. Returns the number of
    /// selected, unexpired keys of a file, and 0 for a server.
    pub(crate) fn check(
        &self,
        target: &mut Target,
        options: &ImportOptions,
        definitions: &mut Definitions,
    ) -> ToolResult<u64> {
        let result = match self {
            Source::File(file) => {
                if options.purpose == Purpose::Import {
                    crate::progress(&format!("Checking {self}"));
                }
                file.check(target, options, definitions)
            }
            Source::Server(server) => {
                let run_id = server.info.field("run_id");
                if target.infos()?.iter().any(|info| !run_id.is_empty() && info.field("run_id") == run_id) {
                    return Err(format!("{self} is both a source and the target"));
                }
                if options.mode != ImportMode::Follow {
                    server.list_indexes(definitions)?;
                    definitions.indexes.retain(|db, _| options.selection.has_indexes_of(*db));
                }
                server
                    .info
                    .databases()
                    .filter(|db| options.selection.has_db(*db))
                    .try_for_each(|db| target.select(options.selection.target_db(db)))
                    .map(|()| 0)
            }
        };
        result.map_err(|error| format!("{self}: {error}"))
    }

    /// Imports this source. Runs on the source's own thread.
    pub(crate) fn run(
        &self,
        target: Target,
        progress: &Progress,
        keys: KeyWriter,
        selection: &Selection,
    ) -> ToolResult<SourceReport> {
        let result = match self {
            Source::File(file) => file.run(target, progress, keys, selection),
            Source::Server(server) => server.run(target, progress, keys, selection),
        };
        result.map_err(|error| format!("Source {self}: {error}"))
    }
}

impl ServerSource {
    fn new(
        primary: &Primary,
        layout: &Arc<Mutex<Layout>>,
        access: &Access,
        live_source: LiveSource,
    ) -> ToolResult<ServerSource> {
        let mut slots = vec![false; usize::from(SLOTS)];
        for slot in primary.slots() {
            slots[usize::from(slot)] = true;
        }
        let (first, access, layout) = (primary.clone(), access.clone(), Arc::clone(layout));
        let mut connection = Connection::open(&first.address, &access)?;
        let info = Info::fetch(&mut connection)?;
        let (replicas, shutdown_offset) = Default::default();
        let server =
            ServerSource { first, info, access, slots, layout, replicas, shutdown_offset, live_source };
        server.poll(&mut connection).map_err(Fault::into_message)?;
        Ok(server)
    }

    /// Returns a name for the server that does not depend on the address by which it was reached.
    fn identity(&self) -> String {
        match self.info.field("run_id") {
            "" => self.first.address.to_string(),
            run_id => run_id.to_owned(),
        }
    }

    fn first_slot(&self) -> u16 {
        self.first.slots().next().expect("a source has slots")
    }

    /// Returns the address of the server whose stream the import reads.
    pub(crate) fn address(&self) -> Address {
        lock(&self.layout).owner_of(self.first_slot()).unwrap_or(&self.first).address.clone()
    }

    pub(super) fn set_primary(&self, primary: Primary) {
        lock(&self.layout).replace_primary(primary);
        *lock(&self.shutdown_offset) = None;
    }

    /// Returns true if the server is shutting down, and has no write after `offset`.
    pub(super) fn is_shutting_down_at(&self, offset: u64) -> bool {
        lock(&self.shutdown_offset).is_some_and(|end| offset >= end)
    }

    pub(super) fn is_aikv_shard(&self) -> bool {
        self.info.is_aikv() && lock(&self.layout).is_sharded
    }

    /// Finds the server that should continue the stream, whose last write ends at `needed`. A former replica
    /// may have become an unrelated server, on which PSYNC would start a snapshot.
    pub(super) fn find_primary(&self, needed: &Position) -> Result<Found, Fault> {
        let layout = lock(&self.layout).clone();
        if layout.is_cluster {
            return reconnect::find_owner(&layout, self.first_slot(), &self.access);
        }
        let known = [self.address(), self.first.address.clone()];
        let mut candidates = known.to_vec();
        candidates.extend(lock(&self.replicas).iter().cloned());
        let (mut tried, mut reason) = (BTreeSet::new(), None);
        while let Some(address) = candidates.iter().find(|address| !tried.contains(*address)).cloned() {
            let opened = Connection::open(&address, &self.access);
            match opened.and_then(|mut connection| Ok((Info::fetch(&mut connection)?, connection))) {
                Ok((info, connection)) if self.has_suitable_role(&info) => {
                    if known.contains(&address) || info.end_of_history(&needed.replid) >= Some(needed.offset)
                    {
                        return Ok(Found { primary: self.first.at(address), connection });
                    }
                    reason =
                        Some(format!("{address} is a primary, but lacks writes that the import has copied"));
                }
                Ok((info, _)) => candidates.extend(info.primary_address()),
                Err(error) => reason = reason.or(Some(error)),
            }
            tried.insert(address);
        }
        Err(Fault::Temporary(reason.unwrap_or_else(|| "No server of the source is a primary".to_owned())))
    }

    /// The import reads from a replica only if the operator has named one.
    fn has_suitable_role(&self, info: &Info) -> bool {
        info.is_primary() || !self.info.is_primary()
    }

    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    pub(crate) fn connect(&self) -> ToolResult<Connection> {
        Connection::open(&self.address(), &self.access)
    }

    /// Adds the server's indexes to `definitions`. A server without search, or a user who may not list them,
    /// adds none.
    fn list_indexes(&self, definitions: &mut Definitions) -> ToolResult<()> {
        let mut connection = self.connect()?;
        for db in self.info.databases().chain([0]) {
            let _cluster_has_only_db_0 = connection.try_call(&[b"SELECT", db.to_string().as_bytes()])?;
            let names = connection.try_call(&[b"FT._LIST"])?.into_strings();
            definitions.indexes.entry(db).or_default().extend(names);
        }
        definitions.indexes.retain(|_, names| !names.is_empty());
        Ok(())
    }

    /// Returns the number of keys that the server had when the import started.
    pub(crate) fn initial_keys(&self) -> u64 {
        self.info.key_counts().keys
    }

    /// Returns the server's current INFO.
    ///
    /// # Errors
    /// Fails after a failover, a resharding or the loss of the server's link to its primary. The server may
    /// then be missing writes to its slots. Only the resharding is permanent.
    pub(super) fn poll(&self, connection: &mut Connection) -> Result<Info, Fault> {
        let (address, known) = (connection.address().clone(), lock(&self.layout).clone());
        let info = Info::fetch(connection).map_err(Fault::Temporary)?;
        *lock(&self.shutdown_offset) = info.is_shutting_down().then(|| info.repl_offset());
        let state = if !self.has_suitable_role(&info)
            || (known.is_cluster
                && !reconnect::fetch_same_shards(connection, &known)?.has_same_owners(&known))
        {
            "has failed over"
        } else if !known.is_cluster && info.field("master_link_status") == "down" {
            "is a replica without a link to its primary"
        } else {
            self.remember_replicas(&info);
            return Ok(info);
        };
        Err(Fault::Temporary(format!("The source {address} {state}")))
    }

    fn remember_replicas(&self, info: &Info) {
        let (connected, mut known) = (Vec::from_iter(info.replica_addresses()), lock(&self.replicas));
        known.retain(|address| !connected.contains(address));
        known.truncate(FORMER_REPLICAS_MAX);
        known.splice(..0, connected);
    }

    fn run(
        &self,
        mut target: Target,
        progress: &Progress,
        keys: KeyWriter,
        selection: &Selection,
    ) -> ToolResult<SourceReport> {
        let mode = keys.mode();
        if mode == ImportMode::Follow {
            target.become_import_source()?;
        }
        let mut link = self.connect()?;
        let watched = target.cross_slot_log().filter(|_| mode == ImportMode::Follow).cloned();
        let mut writer = SnapshotWriter::new(&mut target, progress, keys);
        let stream = if mode == ImportMode::Follow { Stream::Wanted } else { Stream::Unwanted };
        let FullResync { position, mut rdb } = match full_resync::request(&mut link, stream) {
            Err(ResyncError::Refused(reason) | ResyncError::Rejected(reason))
                if stream == Stream::Unwanted =>
            {
                warn(&format!(
                    "{reason}. Copying with SCAN and DUMP instead. That is no snapshot, so writers must \
                     stop, or their changes may be lost"
                ));
                return scan::copy(self.connect()?, selection, self.live_source, writer);
            }
            result => result.map_err(|error| error.explain("--follow"))?,
        };
        if let Some(log) = watched {
            log.start_watching();
        }
        snapshot::read_rdb(&mut rdb, true, &mut |item| match item {
            Item::Key { entry, .. } if !self.slots[usize::from(key_slot(entry.key()))] => Err(format!(
                "The node has the key '{}' but does not own its slot. If the cluster is not resharding, run \
                 redis-cli --cluster fix --cluster-search-multiple-owners",
                show(entry.key())
            )),
            item => selection.pass(item, &mut |item| writer.write(item)),
        })?;
        drop(rdb);
        let mut report = writer.finish()?;
        if mode == ImportMode::Follow {
            // The operator must not learn this only after hours of following.
            report.omissions.iter().try_for_each(|omission| selection.loss.omit(omission))?;
            let applier = StreamApplier::new(target, &self.slots, lock(&self.layout).is_cluster);
            report.keys = Follower::new(self, progress, applier, position).run(link)?;
        }
        Ok(report)
    }
}
