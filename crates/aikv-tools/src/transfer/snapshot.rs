//! Reads an RDB from a file or a primary, and writes its keys, libraries and search indexes to the target.

use super::keys::KeyWriter;
use super::options::ImportMode;
use super::source::{Progress, SourceReport};
use super::target::{IndexCreation, Target, show};
use super::{ToolResult, report, warn};
use crate::connection::Value;
use crate::replay::{describe_module_data, has_expired};
use aikv_config::Config;
use aikv_db::search::dictionary_rdb;
use aikv_db::search::saved::{SavedCatalog, SavedIndex};
use aikv_db::value::{self, EncodingLimits, Entry, ValueType};
use aikv_persistence::rdb::items::{Consumer, Item, ItemReader};
use aikv_persistence::rdb::read::ChecksumMode;
use aikv_persistence::rdb::{RdbError, RdbErrorKind};
use aikv_sys::clock::Clock;
use std::io::Read;

/// Returns true for a key of a type from which workers take jobs.
pub(crate) fn can_be_queue(entry: &Entry) -> bool {
    matches!(value::entry_type(entry), ValueType::List | ValueType::Zset | ValueType::Stream)
}

/// Reads `input` to its end, which must also be the end of the RDB. Returns [`ItemReader::key_records`].
/// `is_live` is true for a snapshot that a server is sending; see [`ItemReader::set_skips_indexes`].
pub(crate) fn read_rdb(input: &mut dyn Read, is_live: bool, consume: Consumer<'_>) -> ToolResult<u64> {
    let describe = |error: RdbError| match error.kind {
        RdbErrorKind::Rejected(reason) => reason,
        _ => format!("Cannot read the RDB: {error}"),
    };
    let limits = EncodingLimits::from_config(&Config::default());
    let mut reader = ItemReader::new(input, limits, ChecksumMode::Verify);
    reader.set_skips_indexes(is_live);
    reader.read_to_end(consume).map_err(describe)?;
    if reader.has_trailing_bytes().map_err(describe)? {
        return Err("The file has more data after the RDB, so it may be an AOF. Start a server on it, and \
                    import from that server"
            .to_owned());
    }
    Ok(reader.key_records())
}

/// Returns the name in the first line of a function library.
pub(crate) fn library_name(code: &[u8]) -> Option<&[u8]> {
    code.strip_prefix(b"#!")?.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="))
}

/// Writes the items of one snapshot to the target.
pub(crate) struct SnapshotWriter<'a> {
    target: &'a mut Target,
    progress: &'a Progress,
    keys: KeyWriter,
    mode: ImportMode,
    started_ms: i64,
    report: SourceReport,
}

impl<'a> SnapshotWriter<'a> {
    pub(crate) fn new(target: &'a mut Target, progress: &'a Progress, keys: KeyWriter) -> Self {
        let (mode, started_ms) = (keys.mode(), Clock::real().wall_ms());
        SnapshotWriter { target, progress, keys, mode, started_ms, report: SourceReport::default() }
    }

    pub(crate) fn write(&mut self, item: Item<'_>) -> ToolResult<()> {
        match item {
            Item::Key { db, entry } => self.write_key(db, entry),
            Item::Library(source) => self.write_library(source),
            Item::Search(catalog) => self.write_search_catalog(catalog),
            Item::ModuleData(module) => {
                warn(&describe_module_data(module));
                Ok(())
            }
            Item::Aux { .. } | Item::Database(_) => Ok(()),
        }
    }

    fn write_key(&mut self, db: u64, entry: &Entry) -> ToolResult<()> {
        // Skip expired keys, except with `--follow`. In that mode, the source decides when a key has expired
        // and sends the deletion.
        if self.mode != ImportMode::Follow && has_expired(entry, self.started_ms) {
            self.report.expired += 1;
            return Ok(());
        }
        if let Some(log) = self.target.cross_slot_log() {
            log.check_rules(entry);
        }
        self.keys.write(db, entry, self.target)?;
        self.report.count_key(entry.expiry().into_iter().chain(value::next_field_expiry(entry)).min());
        self.progress.set_keys(self.report.keys);
        Ok(())
    }

    /// See [`KeyWriter::record_failure`].
    pub(crate) fn record_failure(&mut self, message: &str) -> ToolResult<()> {
        self.keys.record_failure(message)
    }

    /// See [`SourceReport::omissions`].
    pub(crate) fn record_omission(&mut self, omission: String) {
        self.report.omissions.push(omission);
    }

    /// Waits until the target has all keys so far.
    pub(crate) fn sync(&mut self) -> ToolResult<()> {
        self.keys.sync(self.target)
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
        self.sync()?;
        catalog.indexes.iter().try_for_each(|index| self.write_index(index))?;
        let commands = dictionary_rdb::rewrite_commands(&catalog.dictionaries);
        commands.iter().try_for_each(|command| self.write_definition(command))
    }

    /// Creates an index on the target, or keeps the existing index of that name.
    fn write_index(&mut self, index: &SavedIndex) -> ToolResult<()> {
        self.target.select(index.db as u64)?;
        let command = index.create_command_with_scan();
        let created =
            self.target.create_index(&index.name, &command.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let name = show(&index.name);
        match created {
            Ok(IndexCreation::Created) => {
                self.report.indexes += 1;
                report(&format!("Created the search index '{name}'."));
            }
            Ok(IndexCreation::CreatedForOtherSource) => {}
            Err(error) => {
                let names = self.target.call(b"", &[b"FT._LIST"]).map(Value::into_strings);
                if !names.is_ok_and(|names| names.contains(&index.name)) {
                    self.record_omission(format!("the search index '{name}' could not be created: {error}"));
                    return Ok(());
                }
                report(&format!("The target already has the search index '{name}', and keeps its schema."));
            }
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
    pub(crate) fn finish(self) -> ToolResult<SourceReport> {
        let mut report = self.report;
        report.outcomes = self.keys.finish(self.target)?;
        Ok(report)
    }
}
