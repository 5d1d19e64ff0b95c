//! Turns the RDB of a standby's full copy into commands. The file is read twice, so that the first command,
//! which deletes the old dataset, follows a check of the whole file.
//!
//! A large key becomes many commands. Those wait in a second file, so that the key is never in memory twice.

use crate::cluster::slot_migration::key_command::restore_command;
use crate::scripting::functions::Functions;
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_config::{ClusterVersion, Config};
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::resp::{QueryBuffer, push_request, request_len};
use aikv_db::search::Catalog;
use aikv_db::search::saved::{CommandLine, SavedCatalog, redisearch};
use aikv_db::value::{self, EncodingLimits, Entry, ValueType, string};
use aikv_persistence::aof::{largest_piece_bytes, write_pieces};
use aikv_persistence::rdb::RdbLoadStatus;
use aikv_persistence::rdb::items::{Item, ItemReader};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_sys::alloc::headroom;
use aikv_sys::util::memsize::human_bytes;
use std::fs::File;
use std::io::{self, Read, Seek};

/// The part of the file that one step reads.
const STEP_BYTES: u64 = 64 << 10;
/// A key that takes more memory than this goes through the log in pieces, if its type allows that.
const LARGE_KEY_BYTES: usize = 1 << 20;
/// The copies of a command that a member holds beside the stored value, until the command has committed.
const COMMAND_COPIES: u64 = 4;
/// The cost of a key in the hash table, and again in the index of expire times.
const TABLE_BYTES_PER_KEY: usize = 16;

/// The limits of a [`FullCopy`]. Sizes are in bytes.
#[derive(Clone, Copy)]
pub(crate) struct CopyLimits {
    /// For the keys.
    pub maxmemory: u64,
    /// For the keys and the command that is on its way through the log.
    pub memory: u64,
    /// Decides which commands may enter the log.
    pub version: ClusterVersion,
}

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
    /// `None` once the second pass has reached the end of the file.
    reader: Option<ItemReader<'static>>,
    contents: Contents,
    /// How much of the file has been read since the end of the last key.
    open_key_bytes: u64,
    /// The database that the commands run so far have selected.
    pub db: usize,
}

struct Contents {
    /// `None` during the check.
    commands: Option<QueryBuffer>,
    /// The commands of large keys. Each key starts with a `SELECT`.
    pieces: File,
    has_pieces: bool,
    /// The database of the next key in the RDB.
    next_db: usize,
    databases: usize,
    stream_db: usize,
    /// The memory that the keys checked so far take.
    bytes: u64,
    limits: CopyLimits,
    libraries: Vec<Vec<u8>>,
    /// The commands that create the search indexes and dictionaries, each with its database.
    definitions: Vec<(usize, CommandLine)>,
}

impl FullCopy {
    /// `pieces` is an empty file that can be written and read.
    pub(crate) fn new(file: File, pieces: File, config: &Config, limits: CopyLimits) -> Result<Self, String> {
        let contents = Contents {
            commands: None,
            pieces,
            has_pieces: false,
            next_db: 0,
            databases: config.databases as usize,
            stream_db: 0,
            bytes: 0,
            limits,
            libraries: Vec::new(),
            definitions: Vec::new(),
        };
        Ok(FullCopy { reader: Some(reader_of(&file, config)?), file, contents, open_key_bytes: 0, db: 0 })
    }

    /// # Errors
    /// Fails if the file is unreadable or corrupt, or has data that this cluster cannot hold.
    pub(crate) fn step(&mut self) -> Result<CopyStep, String> {
        if self.contents.has_pieces {
            self.contents.feed_pieces().map_err(|error| error.to_string())?;
            return Ok(CopyStep::More);
        }
        let Some(reader) = &mut self.reader else { return Ok(CopyStep::Done(self.contents.stream_db)) };
        let checked_bytes = self.contents.bytes;
        let status = reader
            .step(STEP_BYTES, &mut |item| self.contents.add(item))
            .map_err(|error| error.to_string())?;
        self.contents.pieces.rewind().map_err(|error| error.to_string())?;
        let Contents { commands, stream_db, libraries, databases, bytes, limits, .. } = &self.contents;
        // A step that ends no key has added to a large one.
        self.open_key_bytes = if *bytes == checked_bytes { self.open_key_bytes + STEP_BYTES } else { 0 };
        let is_key_large = self.open_key_bytes > LARGE_KEY_BYTES as u64;
        match (status, commands) {
            (RdbLoadStatus::More, None) if is_key_large && headroom::for_buffers() == 0 => {
                Err("the memory beside the old data is too small to check a large key".to_owned())
            }
            (RdbLoadStatus::More, _) => Ok(CopyStep::More),
            (RdbLoadStatus::Done, Some(_)) => {
                self.reader = None;
                Ok(CopyStep::More)
            }
            (RdbLoadStatus::Done, None) if stream_db >= databases => {
                Err(RejectReason::MissingDb(*stream_db as u64, *databases).to_string())
            }
            (RdbLoadStatus::Done, None) => {
                let loaded =
                    Functions::new(0, 0).for_log(Some(limits.version), |it| it.replace_all(libraries));
                loaded.map_err(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())?;
                Ok(CopyStep::Checked)
            }
        }
    }

    /// Starts the second pass with the commands that replace everything except the keys. The indexes precede
    /// the keys, because `SKIPINITIALSCAN` would otherwise leave those out.
    pub(crate) fn start_loading(&mut self, config: &Config, old: &Catalog) -> Result<(), String> {
        self.reader = Some(reader_of(&self.file, config)?);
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

    pub(crate) fn file(&self) -> &File {
        &self.file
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

    /// Moves the next part of the pieces to the commands.
    fn feed_pieces(&mut self) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(STEP_BYTES as usize);
        if (&self.pieces).take(STEP_BYTES).read_to_end(&mut bytes)? == 0 {
            self.has_pieces = false;
            self.select(self.next_db);
            self.pieces.set_len(0)?;
            self.pieces.rewind()?;
        } else if let Some(commands) = &mut self.commands {
            commands.feed(&bytes);
        }
        Ok(())
    }

    /// Encodes a string as `SET`, which costs each member half as much as `RESTORE`.
    fn encode_string(&mut self, entry: &Entry) {
        let mut digits = string::Digits::default();
        let (key, value) = (entry.key(), string::bytes(entry, &mut digits));
        match entry.expiry() {
            None => self.encode(&[b"SET", key, value]),
            Some(at_ms) => self.encode(&[b"SET", key, value, b"PXAT", at_ms.max(1).to_string().as_bytes()]),
        }
        if entry.is_blessed() {
            self.encode(&bless_command(key));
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
            Item::Database(db) => {
                self.next_db = db as usize;
                self.select(self.next_db);
            }
            Item::Key { db, entry } => match &mut self.commands {
                None => self.check_key(entry)?,
                Some(_) if piece_bytes(entry, value::memory_bytes_sampled(entry, 0)).is_some() => {
                    write_pieces(&mut self.pieces, db, entry).map_err(|error| error.to_string())?;
                    self.has_pieces = true;
                }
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

    /// Checks that the key fits in memory, and each of its commands in a Raft entry.
    fn check_key(&mut self, entry: &Entry) -> Result<(), String> {
        let bytes = value::memory_bytes_sampled(entry, 0);
        let command_bytes = piece_bytes(entry, bytes).unwrap_or(bytes);
        self.bytes += (bytes + TABLE_BYTES_PER_KEY * (1 + usize::from(entry.expiry().is_some()))) as u64;
        let CopyLimits { maxmemory, memory, version } = self.limits;
        if entry.is_blessed() && version < ClusterVersion::V7 {
            return Err("the source has blessed keys; upgrade all nodes".to_owned());
        }
        let is_set = value::entry_type(entry) == ValueType::Set;
        if is_set && value::next_field_expiry(entry).is_some() && version < ClusterVersion::V7 {
            return Err("the source has set members with TTLs; upgrade all nodes".to_owned());
        }
        if self.bytes > maxmemory {
            return Err(format!("the keys exceed the maxmemory of {}", human_bytes(maxmemory)));
        }
        if self.bytes + COMMAND_COPIES * command_bytes as u64 > memory {
            return Err(format!("it needs more memory than the {} that a node can use", human_bytes(memory)));
        }
        if command_bytes > MAX_ENTRY_BYTES / 8 {
            restore_command(entry)?;
        }
        Ok(())
    }
}

/// Returns the size of the largest piece of a key that takes `bytes`, or `None` if it stays whole.
fn piece_bytes(entry: &Entry, bytes: usize) -> Option<usize> {
    if bytes > LARGE_KEY_BYTES { largest_piece_bytes(entry) } else { None }
}
