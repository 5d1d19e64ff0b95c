//! Turns the RDB of a standby's full copy into commands. The file is read twice, so that the first command,
//! which deletes the old dataset, follows a check of the whole file.

use crate::cluster::slot_migration::key_command::restore_command;
use crate::scripting::functions::Functions;
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_config::Config;
use aikv_db::resp::{QueryBuffer, push_request, request_len};
use aikv_db::search::Catalog;
use aikv_db::search::saved::{SavedCatalog, redisearch};
use aikv_db::value::{self, EncodingLimits, Entry, ValueType, string};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{AccessInfo, RdbLoadStatus, RdbLoader, RdbVisitor};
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
    loader: RdbLoader<File>,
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
    catalog: SavedCatalog,
}

impl FullCopy {
    /// `max_bytes` limits the memory of the keys.
    pub(crate) fn new(file: File, config: &Config, max_bytes: u64) -> Result<FullCopy, String> {
        let contents = Contents { databases: config.databases as usize, max_bytes, ..Contents::default() };
        Ok(FullCopy { loader: loader_of(&file, config)?, file, contents, db: 0 })
    }

    /// # Errors
    /// Fails if the file is unreadable or corrupt, or has data that this cluster cannot hold.
    pub(crate) fn step(&mut self) -> Result<CopyStep, String> {
        let status = self.loader.step(&mut self.contents, STEP_BYTES).map_err(|error| error.to_string())?;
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
        self.loader = loader_of(&self.file, config)?;
        let contents = &mut self.contents;
        contents.commands = Some(QueryBuffer::new());
        contents.push(0, &[b"FLUSHALL", b"ASYNC"]);
        contents.push(0, &[b"FUNCTION", b"FLUSH"]);
        let old = SavedCatalog { indexes: Vec::new(), ..SavedCatalog::definitions_of(old) };
        let deletions = old.commands().into_iter().map(|(db, mut addition)| {
            addition[0] = b"FT.DICTDEL".to_vec();
            (db, addition)
        });
        for (db, words) in deletions.chain(std::mem::take(&mut contents.catalog).commands()) {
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

fn loader_of(mut file: &File, config: &Config) -> Result<RdbLoader<File>, String> {
    let file = file.rewind().and_then(|()| file.try_clone()).map_err(|error| error.to_string())?;
    Ok(RdbLoader::new(file, EncodingLimits::from_config(config), ChecksumMode::Verify))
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
}

impl RdbVisitor for Contents {
    fn on_aux_field(&mut self, name: &[u8], value: &[u8]) {
        if name == b"repl-stream-db" {
            self.stream_db = String::from_utf8_lossy(value).parse().unwrap_or_default();
        }
    }

    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        let index = usize::try_from(db).ok().filter(|db| *db < self.databases);
        self.select(index.ok_or(RejectReason::MissingDb(db, self.databases))?);
        Ok(())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        if let Some(commands) = &mut self.commands {
            match value::entry_type(&entry) {
                ValueType::String => self.encode_string(&entry),
                _ => commands.feed(&restore_command(&entry).map_err(RejectReason::Other)?),
            }
            return Ok(());
        }
        let bytes = value::memory_bytes(&entry);
        if bytes > MAX_ENTRY_BYTES / 8 {
            restore_command(&entry).map_err(RejectReason::Other)?;
        }
        self.bytes += bytes as u64;
        if self.bytes > self.max_bytes {
            let limit = human_bytes(self.max_bytes);
            return Err(RejectReason::Other(format!("the keys exceed maxmemory or the memory of {limit}")));
        }
        Ok(())
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason> {
        self.libraries.push(source.to_vec());
        Ok(())
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        catalog.validate(self.databases).map_err(RejectReason::other)?;
        self.catalog = catalog;
        Ok(())
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        if module == redisearch::TYPE_NAME {
            return Err(RejectReason::other("the search indexes have an unknown format"));
        }
        Ok(())
    }

    fn on_unknown_module_value(&mut self, module: &str, _: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::Other(format!("a key has the unsupported module type {module}")))
    }
}
