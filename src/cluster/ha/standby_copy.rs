//! Turns the RDB of a standby's full copy into commands. The file is read twice, so that the first command,
//! which deletes the old dataset, follows a check of the whole file.

use crate::cluster::slot_migration::key_command::restore_command;
use crate::scripting::functions::Functions;
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_config::Config;
use aikv_db::resp::{QueryBuffer, push_request, request_len};
use aikv_db::search::Catalog;
use aikv_db::search::saved::{CommandLine, SavedCatalog, redisearch};
use aikv_db::value::{self, EncodingLimits, Entry, ValueType, string};
use aikv_persistence::rdb::RdbLoadStatus;
use aikv_persistence::rdb::items::{Item, ItemReader};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_sys::util::memsize::human_bytes;
use std::fs::File;
use std::io::Seek;

/// The part of the file that one step reads.
const STEP_BYTES: u64 = 64 << 10;

/// The progress of a [`FullCopy`].
pub(crate) enum CopyStep {
    /// Call [`FullCopy::step`] again, after running any commands.
    More,
    /// The whole file is valid, and fits. No command has been produced yet.
    Checked,
    /// The last commands have been produced. Holds the database that the source's stream has selected.
    Done(usize),
}

pub(crate) struct FullCopy {
    file: File,
    reader: ItemReader<'static>,
    contents: Contents,
    /// The database that the commands run so far have selected.
    pub db: usize,
}

#[derive(Default)]
struct Contents {
    /// `None` during the check.
    commands: Option<QueryBuffer>,
    databases: usize,
    stream_db: usize,
    /// The memory that the keys checked so far take.
    bytes: u64,
    max_bytes: u64,
    libraries: Vec<Vec<u8>>,
    /// The commands that create the search indexes and dictionaries, each with its database.
    definitions: Vec<(usize, CommandLine)>,
}

impl FullCopy {
    /// `max_bytes` limits the memory of the keys.
    pub(crate) fn new(file: File, config: &Config, max_bytes: u64) -> Result<FullCopy, String> {
        let contents = Contents { databases: config.databases as usize, max_bytes, ..Contents::default() };
        Ok(FullCopy { reader: reader_of(&file, config)?, file, contents, db: 0 })
    }

    /// # Errors
    /// Fails if the file is unreadable or corrupt, or has data that this cluster cannot hold.
    pub(crate) fn step(&mut self) -> Result<CopyStep, String> {
        let status = self
            .reader
            .step(STEP_BYTES, &mut |item| self.contents.add(item))
            .map_err(|error| error.to_string())?;
        let Contents { commands, stream_db, libraries, databases, .. } = &self.contents;
        match (status, commands) {
            (RdbLoadStatus::More, _) => Ok(CopyStep::More),
            (RdbLoadStatus::Done, Some(_)) => Ok(CopyStep::Done(*stream_db)),
            (RdbLoadStatus::Done, None) if stream_db >= databases => {
                Err(RejectReason::MissingDb(*stream_db as u64, *databases).to_string())
            }
            (RdbLoadStatus::Done, None) => {
                let loaded = Functions::new(0, 0).replace_all(libraries);
                loaded.map_err(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())?;
                Ok(CopyStep::Checked)
            }
        }
    }

    /// Starts the second pass with the commands that replace everything except the keys. The indexes precede
    /// the keys, because `SKIPINITIALSCAN` would otherwise leave those out.
    pub(crate) fn start_loading(&mut self, config: &Config, old: &Catalog) -> Result<(), String> {
        self.reader = reader_of(&self.file, config)?;
        let contents = &mut self.contents;
        contents.commands = Some(QueryBuffer::new());
        contents.push(0, &[b"FLUSHALL", b"ASYNC"]);
        contents.push(0, &[b"FUNCTION", b"FLUSH"]);
        let old = SavedCatalog { indexes: Vec::new(), ..SavedCatalog::definitions_of(old) };
        let deletions = old.commands().into_iter().map(|(db, mut addition)| {
            addition[0] = b"FT.DICTDEL".to_vec();
            (db, addition)
        });
        for (db, words) in deletions.chain(std::mem::take(&mut contents.definitions)) {
            contents.push(db, &Vec::from_iter(words.iter().map(Vec::as_slice)));
        }
        for source in std::mem::take(&mut contents.libraries) {
            contents.push(0, &[b"FUNCTION", b"LOAD", &source]);
        }
        Ok(())
    }

    pub(crate) fn is_checking(&self) -> bool {
        self.contents.commands.is_none()
    }

    /// Returns the commands that have not run yet, or `None` during the check.
    pub(crate) fn commands(&mut self) -> Option<&mut QueryBuffer> {
        self.contents.commands.as_mut()
    }
}

fn reader_of(mut file: &File, config: &Config) -> Result<ItemReader<'static>, String> {
    let file = file.rewind().and_then(|()| file.try_clone()).map_err(|error| error.to_string())?;
    Ok(ItemReader::new(file, EncodingLimits::from_config(config), ChecksumMode::Verify))
}

impl Contents {
    fn push(&mut self, db: usize, args: &[&[u8]]) {
        self.select(db);
        self.encode(args);
    }

    fn select(&mut self, db: usize) {
        self.encode(&[b"SELECT", db.to_string().as_bytes()]);
    }

    fn encode(&mut self, args: &[&[u8]]) {
        if let Some(commands) = &mut self.commands {
            let mut bytes = Vec::with_capacity(request_len(args.iter().copied()));
            push_request(&mut bytes, args.iter().copied());
            commands.feed(&bytes);
        }
    }

    /// Encodes a string as `SET`, which costs each member half as much as `RESTORE`.
    fn encode_string(&mut self, entry: &Entry) {
        let mut digits = string::Digits::default();
        let (key, value) = (entry.key(), string::bytes(entry, &mut digits));
        match entry.expiry() {
            None => self.encode(&[b"SET", key, value]),
            Some(at_ms) => self.encode(&[b"SET", key, value, b"PXAT", at_ms.max(1).to_string().as_bytes()]),
        }
    }

    fn add(&mut self, item: Item<'_>) -> Result<(), String> {
        match item {
            Item::Aux { name: b"repl-stream-db", value } => {
                self.stream_db = String::from_utf8_lossy(value).parse().unwrap_or_default();
            }
            Item::Database(db) if db >= self.databases as u64 => {
                return Err(RejectReason::MissingDb(db, self.databases).to_string());
            }
            Item::Database(db) => self.select(db as usize),
            Item::Key { entry, .. } => match &mut self.commands {
                None => self.check_key(entry)?,
                Some(_) if value::entry_type(entry) == ValueType::String => self.encode_string(entry),
                Some(commands) => commands.feed(&restore_command(entry)?),
            },
            Item::Library(source) => self.libraries.push(source.to_vec()),
            Item::Search(catalog) => {
                catalog.validate(self.databases).map_err(|error| error.to_string())?;
                self.definitions = catalog.commands();
            }
            Item::ModuleData(redisearch::TYPE_NAME) => {
                return Err("the search indexes have an unknown format".to_owned());
            }
            Item::ModuleData(module) => {
                return Err(format!("AiKv cannot load the data of the module {module}"));
            }
            Item::Aux { .. } => {}
        }
        Ok(())
    }

    /// Checks that the key fits in a Raft entry, and in memory.
    fn check_key(&mut self, entry: &Entry) -> Result<(), String> {
        let bytes = value::memory_bytes(entry);
        if bytes > MAX_ENTRY_BYTES / 8 {
            restore_command(entry)?;
        }
        self.bytes += bytes as u64;
        if self.bytes > self.max_bytes {
            return Err(format!(
                "the keys exceed maxmemory or the memory of {}",
                human_bytes(self.max_bytes)
            ));
        }
        Ok(())
    }
}
