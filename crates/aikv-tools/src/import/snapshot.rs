//! Reads an RDB from a file or a primary, and writes its keys, libraries and search indexes to the target.

use super::options::ImportMode;
use super::source::{Progress, SourceReport};
use super::target::{Target, show};
use super::{ToolResult, report};
use crate::connection::Value;
use aikv_config::Config;
use aikv_db::search::dictionary_rdb;
use aikv_db::search::saved::{SavedCatalog, SavedIndex};
use aikv_db::value::hash::{self, HashView};
use aikv_db::value::{self, DigitBuffer, EncodingLimits, Entry};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{
    AccessInfo, Compression, RdbErrorKind, RdbLoadStatus, RdbLoader, RdbVisitor, dump,
};
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::text::io_error_text;
use std::io::Read;

/// The parts of an RDB that are imported.
pub(super) enum Item<'a> {
    Key {
        db: u64,
        entry: &'a Entry,
    },
    Library(&'a [u8]),
    Search(&'a SavedCatalog),
    /// The name of an unknown module that has stored data outside of any key.
    ModuleData(&'a str),
}

pub(super) type Consumer<'a> = &'a mut dyn FnMut(Item<'_>) -> ToolResult<()>;

struct Visitor<'a> {
    db: u64,
    consume: Consumer<'a>,
}

impl RdbVisitor for Visitor<'_> {
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.db = db;
        Ok(())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        (self.consume)(Item::Key { db: self.db, entry: &entry }).map_err(RejectReason::other)
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason> {
        (self.consume)(Item::Library(source)).map_err(RejectReason::other)
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        (self.consume)(Item::Search(&catalog)).map_err(RejectReason::other)
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        (self.consume)(Item::ModuleData(module)).map_err(RejectReason::other)
    }

    fn on_unknown_module_value(&mut self, module: &str, key: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::Other(format!(
            "The key '{}' has the module type {module}, which AiKv cannot import",
            show(key)
        )))
    }
}

/// Reads `input` to its end, which must also be the end of the RDB.
pub(super) fn read_rdb(input: &mut dyn Read, consume: Consumer<'_>) -> ToolResult<()> {
    let limits = EncodingLimits::from_config(&Config::default());
    let mut loader = RdbLoader::new(input, limits, ChecksumMode::Verify);
    let mut visitor = Visitor { db: 0, consume };
    loop {
        match loader.step(&mut visitor, u64::MAX) {
            Ok(RdbLoadStatus::More) => {}
            Ok(RdbLoadStatus::Done) => break,
            Err(error) => match error.kind {
                RdbErrorKind::Rejected(reason) => return Err(reason),
                _ => return Err(format!("Cannot read the RDB: {error}")),
            },
        }
    }
    let (input, buffered) = loader.into_source();
    match buffered.chain(input).read(&mut [0]).map_err(|error| io_error_text(&error))? {
        0 => Ok(()),
        _ => Err("The file has more data after the RDB, so it may be an AOF. Start a server on it, and \
                  import from that server"
            .to_owned()),
    }
}

/// Returns the name in the first line of a function library.
pub(super) fn library_name(code: &[u8]) -> Option<&[u8]> {
    code.strip_prefix(b"#!")?.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="))
}

/// Writes the items of one snapshot to the target.
pub(super) struct SnapshotWriter<'a> {
    target: &'a mut Target,
    progress: &'a Progress,
    mode: ImportMode,
    started_ms: i64,
    report: SourceReport,
}

impl<'a> SnapshotWriter<'a> {
    pub(super) fn new(target: &'a mut Target, progress: &'a Progress, mode: ImportMode) -> Self {
        target.replies().allows_existing = mode == ImportMode::SkipExisting;
        let started_ms = Clock::real().wall_ms();
        SnapshotWriter { target, progress, mode, started_ms, report: SourceReport::default() }
    }

    pub(super) fn write(&mut self, item: Item<'_>) -> ToolResult<()> {
        match item {
            Item::Key { db, entry } => self.write_key(db, entry),
            Item::Library(source) => self.write_library(source),
            Item::Search(catalog) => self.write_search_catalog(catalog),
            Item::ModuleData(module) => {
                report(&format!(
                    "Warning: data of the module {module} that belongs to no key is not copied."
                ));
                Ok(())
            }
        }
    }

    fn write_key(&mut self, db: u64, entry: &Entry) -> ToolResult<()> {
        // Skip expired keys, except with `--follow`. In that mode, the source decides when a key has expired
        // and sends the deletion.
        if self.mode != ImportMode::Follow && entry.expiry().is_some_and(|at| at <= self.started_ms) {
            self.report.expired += 1;
            return Ok(());
        }
        self.target.select(db)?;
        let (key, slot) = (entry.key(), key_slot(entry.key()));
        let expiry = entry.expiry().map_or(0, |at| at.max(1)).to_string();
        let field_expiry = value::next_field_expiry(entry);
        // Valkey cannot load Redis' encoding of field TTLs, so send the hash without them and set the TTLs
        // with separate commands.
        let split_hash =
            (field_expiry.is_some() && self.target.is_valkey()).then(|| hash::view(entry, i64::MIN));
        let payload = split_hash.map_or_else(
            || dump::dump(entry, Compression::from_enabled(false)),
            dump::dump_without_field_ttls,
        );
        let args: [&[u8]; 6] = [b"RESTORE", key, expiry.as_bytes(), &payload, b"ABSTTL", b"REPLACE"];
        // The TTLs must not reach a hash that was skipped, so such a key is not pipelined.
        let needs_reply = split_hash.is_some() && self.mode == ImportMode::SkipExisting;
        let skipped_before = needs_reply.then(|| self.count_skipped()).transpose()?;
        if self.mode == ImportMode::Replace {
            // The replies of EXISTS add up to the number of replaced keys.
            self.target.push(slot, &[b"EXISTS", key])?;
            self.target.push(slot, &args)?;
        } else {
            self.target.push(slot, &args[..args.len() - 1])?;
        }
        if let Some(hash) = split_hash
            && (!needs_reply || skipped_before == Some(self.count_skipped()?))
        {
            self.write_field_ttls(key, hash)?;
        }
        self.report.count_key(entry.expiry().into_iter().chain(field_expiry).min());
        self.progress.set_keys(self.report.keys);
        Ok(())
    }

    /// Waits for all replies, and returns the number of keys that the target already had.
    fn count_skipped(&mut self) -> ToolResult<u64> {
        self.target.sync()?;
        Ok(self.target.replies().existing)
    }

    fn write_field_ttls(&mut self, key: &[u8], hash: HashView<'_>) -> ToolResult<()> {
        let slot = key_slot(key);
        for item in hash.iter() {
            let Some(at_ms) = item.expiry.map(|at_ms| at_ms.to_string()) else { continue };
            let mut digits = DigitBuffer::default();
            let field = item.field.bytes(&mut digits);
            self.target.push(slot, &[b"HPEXPIREAT", key, at_ms.as_bytes(), b"FIELDS", b"1", field])?;
        }
        Ok(())
    }

    /// Loads a library on all primaries. Every shard of a source usually has the same libraries, so a library
    /// that already exists with the same code is not a conflict.
    fn write_library(&mut self, source: &[u8]) -> ToolResult<()> {
        self.report.libraries += 1;
        if self.mode == ImportMode::Replace {
            return self.target.broadcast(&[b"FUNCTION", b"LOAD", b"REPLACE", source]);
        }
        for connection in self.target.connections()? {
            let Value::Error(error) = connection.try_call(&[b"FUNCTION", b"LOAD", source])? else { continue };
            let existing = connection.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?.into_strings();
            let is_skipped = self.mode == ImportMode::SkipExisting
                && existing.iter().any(|code| library_name(code) == library_name(source));
            if !is_skipped && !existing.iter().any(|code| code == source) {
                return Err(format!(
                    "{} rejected a function library: {error}. If the target has another version of it, \
                     delete that with FUNCTION DELETE or use --replace",
                    connection.address()
                ));
            }
        }
        Ok(())
    }

    /// Creates the search indexes and dictionaries. Sending the commands to one node is enough, because a
    /// cluster shares these definitions among its shards.
    fn write_search_catalog(&mut self, catalog: &SavedCatalog) -> ToolResult<()> {
        catalog.indexes.iter().try_for_each(|index| self.write_index(index))?;
        let commands = dictionary_rdb::rewrite_commands(&catalog.dictionaries);
        commands.iter().try_for_each(|command| self.write_definition(command))
    }

    /// Creates an index on the target, or keeps the existing index of that name. An existing index is not an
    /// error: every shard of a source has the same indexes, so another shard's thread may have created it.
    fn write_index(&mut self, index: &SavedIndex) -> ToolResult<()> {
        self.target.select(index.db as u64)?;
        let command = index.create_command_with_scan();
        let created =
            self.target.create_index(&index.name, &command.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let name = show(&index.name);
        if let Err(error) = created {
            let names = self.target.call(b"", &[b"FT._LIST"]).map(Value::into_strings);
            if !names.is_ok_and(|names| names.contains(&index.name)) {
                report(&format!("Warning: the search index '{name}' is not copied: {error}"));
                return Ok(());
            }
            report(&format!("The target already has the search index '{name}', and keeps its schema."));
        }
        let mut commands = index.follow_up_commands();
        if self.mode == ImportMode::SkipExisting {
            commands.retain(|command| !self.sets_existing_alias(command));
        }
        commands.iter().try_for_each(|command| self.write_definition(command))
    }

    fn sets_existing_alias(&mut self, command: &[Vec<u8>]) -> bool {
        command[0].starts_with(b"FT.ALIAS") && self.target.call(b"", &[b"FT.INFO", &command[1]]).is_ok()
    }

    fn write_definition(&mut self, command: &[Vec<u8>]) -> ToolResult<()> {
        self.target.call(b"", &command.iter().map(Vec::as_slice).collect::<Vec<_>>()).map(drop)
    }

    /// Waits until the target has acknowledged everything.
    pub(super) fn finish(self) -> ToolResult<SourceReport> {
        self.target.sync()?;
        let mut report = self.report;
        report.replies = std::mem::take(self.target.replies());
        Ok(report)
    }
}
