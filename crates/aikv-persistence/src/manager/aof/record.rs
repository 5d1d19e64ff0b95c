//! Records whether the AOF is in use, so that a start need not guess whether a foreign RDB file is newer. The
//! record shares a file with the list of [`OwnRdbFiles`], and each of the two skips the lines of the other.
//!
//! A wrong "in use" would make a start prefer old data. The mark is therefore stored after the manifest of a
//! complete AOF, and cleared before the first save without that AOF. Each change is atomic and durable.

use crate::aof::manifest::{AofDir, RDB_LIST_EXTENSION};
use crate::manager::rdb::ownership::{Fingerprint, OwnRdbFiles};
use crate::manager::start::survey::last_file_end;
use crate::manager::{AofState, PersistCtx, Persistence};
use aikv_config::{Config, Defaults};
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

const IN_USE: &str = "aof-in-use";
const TURNED_OFF: &str = "aof-turned-off";
const SKIPPED: &str = "aof-skipped";
const HELD_KEYS: &str = "aof-held-keys";
const RDB_AT_CLOSE: &str = "rdb-at-close";
const RUN_ID: &str = "run-id";
const PORT: &str = "port";
const DIRECTORY: &str = "directory";
const END: &str = "end-at-stop";
const COMPLETE_RDB: &str = "rdb-at-stop";
const RUN_ID_BYTES: usize = 40;

/// The state in which the last server left the AOF.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AofUsage {
    /// The server stopped cleanly, began a full resync, or started without the AOF.
    #[default]
    Closed,
    /// Every write went to the AOF, up to a crash or to the moment at which the directory was copied.
    InUse,
    /// An operator ran `CONFIG SET appendonly no`.
    TurnedOff,
    /// A server that saves has started without the AOF, from an RDB file that had all its writes.
    Skipped,
}

/// The last file of an AOF.
#[derive(Clone)]
pub(in crate::manager) struct LogEnd {
    /// Escaped to fit on one line.
    pub name: String,
    pub length: u64,
}

impl LogEnd {
    fn parse(text: &str) -> Option<LogEnd> {
        let (length, name) = text.split_once(' ')?;
        Some(LogEnd { name: name.to_owned(), length: length.parse().ok()? })
    }
}

/// The recorded facts about an AOF.
#[derive(Clone, Default)]
pub struct AofRecord {
    usage: AofUsage,
    /// Preserves what a rewrite erases. If false, the files of the AOF may still show a key.
    has_held_keys: bool,
    /// The foreign RDB file that was present when the AOF was last closed or turned off, or that a later
    /// start has declined.
    rdb_at_close: Option<Fingerprint>,
    /// The `run_id` of the last server that opened the AOF. A lasting ID would also be on a cloned disk.
    run_id: Option<[u8; RUN_ID_BYTES]>,
    /// The port of the first server that opened the AOF and had one.
    port: Option<u16>,
    /// The escaped `appenddirname` of the last server that opened the AOF.
    dir_name: Option<String>,
    /// Set from a clean stop under AiKv's own defaults until the AOF is in use again.
    end: Option<LogEnd>,
    /// The RDB file that was saved at that stop, and so has all writes up to `end`.
    complete_rdb: Option<Fingerprint>,
}

impl AofRecord {
    /// Reads the record from the list at `path`. Without a readable list, nothing is recorded.
    pub fn load(path: &Path) -> AofRecord {
        AofRecord::parse(&fs::read_to_string(path).unwrap_or_default())
    }

    pub(in crate::manager) fn parse(text: &str) -> AofRecord {
        let mut record = AofRecord::default();
        for line in text.lines() {
            match line.split_once(' ').unwrap_or((line, "")) {
                (IN_USE, _) => record.usage = AofUsage::InUse,
                (TURNED_OFF, _) => record.usage = AofUsage::TurnedOff,
                (SKIPPED, _) => record.usage = AofUsage::Skipped,
                (HELD_KEYS, _) => record.has_held_keys = true,
                (RDB_AT_CLOSE, hex) => record.rdb_at_close = Fingerprint::parse(hex),
                (RUN_ID, id) => record.run_id = id.as_bytes().try_into().ok(),
                (PORT, port) => record.port = port.parse().ok(),
                (DIRECTORY, name) => record.dir_name = Some(name.to_owned()),
                (END, end) => record.end = LogEnd::parse(end),
                (COMPLETE_RDB, hex) => record.complete_rdb = Fingerprint::parse(hex),
                _ => {}
            }
        }
        record
    }

    /// Removes the facts of a clean stop from the list at `path`. The caller must hold the AOF's lock.
    pub(in crate::manager) fn forget_clean_stop(path: &Path) -> io::Result<()> {
        let stored = AofRecord::load(path);
        if stored.end.is_none() {
            return Ok(());
        }
        OwnRdbFiles::load(path).store_with(&AofRecord { end: None, complete_rdb: None, ..stored }, path)
    }

    /// Returns true if the server with this `run_id` was the last to open the AOF of `manifest`.
    pub fn is_opened_by(manifest: &Path, run_id: &str) -> bool {
        let record = AofRecord::load(&manifest.with_extension(RDB_LIST_EXTENSION));
        record.run_id.is_some_and(|id| id == run_id.as_bytes())
    }

    /// Returns what the last server did with the AOF.
    pub fn usage(&self) -> AofUsage {
        self.usage
    }

    /// Returns false if no server has got as far as appending to the AOF.
    pub(super) fn was_opened(&self) -> bool {
        self.run_id.is_some()
    }

    pub(crate) fn has_held_keys(&self) -> bool {
        self.has_held_keys
    }

    /// Keeps a later start from loading the file that this start has declined, even after a crash.
    pub(super) fn note_declined_rdb(&mut self, declined: Option<Fingerprint>) {
        self.rdb_at_close = declined.or(self.rdb_at_close);
    }

    pub(crate) fn is_rdb_at_close(&self, rdb: Option<Fingerprint>) -> bool {
        rdb.is_some() && self.rdb_at_close == rdb
    }

    pub(crate) fn is_complete_rdb(&self, rdb: Option<Fingerprint>) -> bool {
        rdb.is_some() && self.complete_rdb == rdb
    }

    /// Returns true if some RDB file has had all writes of the AOF.
    pub(crate) fn has_complete_rdb(&self) -> bool {
        self.complete_rdb.is_some() || self.usage == AofUsage::Skipped
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.port
    }

    /// Returns true if the directory had another name than `dir_name` when the AOF was last opened.
    pub(crate) fn is_moved_to(&self, dir_name: &str) -> bool {
        self.dir_name.as_ref().is_some_and(|name| *name != dir_name.escape_debug().to_string())
    }

    pub(in crate::manager) fn end(&self) -> Option<&LogEnd> {
        self.end.as_ref()
    }
}

impl fmt::Display for AofRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.usage {
            AofUsage::Closed => {}
            AofUsage::InUse => writeln!(f, "{IN_USE}")?,
            AofUsage::TurnedOff => writeln!(f, "{TURNED_OFF}")?,
            AofUsage::Skipped => writeln!(f, "{SKIPPED}")?,
        }
        if self.has_held_keys {
            writeln!(f, "{HELD_KEYS}")?;
        }
        let fields = [
            (RUN_ID, self.run_id.map(|id| id.escape_ascii().to_string())),
            (RDB_AT_CLOSE, self.rdb_at_close.map(|rdb| rdb.to_string())),
            (PORT, self.port.map(|port| port.to_string())),
            (DIRECTORY, self.dir_name.clone()),
            (END, self.end.as_ref().map(|end| format!("{} {}", end.length, end.name))),
            (COMPLETE_RDB, self.complete_rdb.map(|rdb| rdb.to_string())),
        ];
        for (name, value) in fields {
            if let Some(value) = value {
                writeln!(f, "{name} {value}")?;
            }
        }
        Ok(())
    }
}

/// A record that may not be in its list yet.
pub(super) struct PendingRecord {
    record: AofRecord,
    list_path: PathBuf,
}

impl Persistence {
    /// Marks the AOF as in use, unless it has no base yet or only serves `BACKUP`. Writes nothing if the
    /// record is unchanged.
    pub(super) fn record_aof_in_use(&mut self, ctx: &PersistCtx<'_>) {
        if ctx.config.appendonly && self.aof.state == AofState::On {
            let (record, port) = (&mut self.aof.record, ctx.config.identifying_port());
            record.usage = AofUsage::InUse;
            record.run_id = ctx.run_id.as_bytes().try_into().ok();
            record.has_held_keys |= ctx.keyspace.has_held_keys();
            record.port = record.port.or((port != 0).then_some(port));
            record.dir_name = Some(self.aof.files.dir().dir_name.escape_debug().to_string());
            (record.end, record.complete_rdb) = (None, None);
            self.store_aof_record(self.aof.record.clone(), self.aof.files.dir().rdb_list_path());
        }
    }

    /// Returns true from `CONFIG SET appendonly no` until the AOF is complete again.
    pub(crate) fn was_aof_turned_off(&self) -> bool {
        self.aof.record.usage == AofUsage::TurnedOff
    }

    /// Drops the record of an AOF that was moved aside, before a start creates the next one.
    pub(super) fn record_new_aof(&mut self) {
        self.store_aof_record(AofRecord::default(), self.aof.files.dir().rdb_list_path());
    }

    /// Closes the record at a shutdown, after the last fsync. `is_saved` is true after a final save.
    pub fn record_clean_stop(&mut self, ctx: &mut PersistCtx<'_>, is_saved: bool) {
        let aof = &mut self.aof;
        // After a failure, a power cut could still shorten the file.
        let is_durable = aof.record.usage == AofUsage::InUse && aof.failure.is_none() && !aof.is_incomplete();
        if is_durable && ctx.config.defaults == Defaults::Aikv {
            aof.record.end =
                last_file_end(&aof.files.dir().manifest_path(), aof.files.manifest()).ok().flatten();
            aof.record.complete_rdb =
                Fingerprint::of(Path::new(&ctx.config.dbfilename)).ok().filter(|_| is_saved);
        }
        self.record_aof_closed(ctx);
    }

    /// Records that the later RDB files continue the one that has all writes of the AOF in `aof_dir`.
    pub(in crate::manager) fn record_aof_skipped(&mut self, aof_dir: &AofDir) {
        let stored = AofRecord::load(&aof_dir.rdb_list_path());
        self.store_aof_record(AofRecord { usage: AofUsage::Skipped, ..stored }, aof_dir.rdb_list_path());
    }

    /// Ends the use of the AOF, which must be flushed, and records the RDB file that is present.
    pub(super) fn record_aof_closed(&mut self, ctx: &mut PersistCtx<'_>) {
        if self.aof.record.usage != AofUsage::InUse {
            return self.retry_aof_record();
        }
        self.aof.record = AofRecord {
            usage: AofUsage::Closed,
            has_held_keys: self.aof.record.has_held_keys || ctx.keyspace.has_held_keys(),
            rdb_at_close: self.rdb.own_files.foreign_fingerprint(&ctx.config.dbfilename),
            ..self.aof.record.clone()
        };
        self.store_aof_record(self.aof.record.clone(), self.aof.files.dir().rdb_list_path());
    }

    /// Records `CONFIG SET appendonly no`, once the AOF is closed.
    pub(super) fn record_aof_turned_off(&mut self) {
        let list_path = self.aof.files.dir().rdb_list_path();
        if self.aof.record.usage == AofUsage::Closed && aikv_sys::file::is_file(&list_path).unwrap_or(true) {
            self.aof.record.usage = AofUsage::TurnedOff;
            self.store_aof_record(self.aof.record.clone(), list_path);
        }
    }

    /// Unlocks an AOF without which this server has started. Clears the mark, unless another server is using
    /// that AOF.
    pub fn record_start_without_aof(&mut self, config: &Config) {
        if self.aof.state != AofState::Off {
            return;
        }
        if !config.appendonly {
            self.locks.unlock_aof();
        }
        let aof_dir = super::open::aof_dir_in(config.dir.clone(), config);
        let stored = AofRecord::load(&aof_dir.rdb_list_path());
        if stored.usage == AofUsage::InUse && aof_dir.check_unused().is_ok() {
            self.store_aof_record(AofRecord { usage: AofUsage::Closed, ..stored }, aof_dir.rdb_list_path());
        }
    }

    fn store_aof_record(&mut self, record: AofRecord, list_path: PathBuf) {
        self.aof.pending_record = Some(PendingRecord { record, list_path });
        self.retry_aof_record();
    }

    /// Stores the pending record, if any. Runs before and after each save. A failure is only logged, because
    /// a full disk must prevent neither a start nor a stop.
    pub(crate) fn retry_aof_record(&mut self) {
        let Some(PendingRecord { record, list_path }) = &self.aof.pending_record else { return };
        let child_files = self.lock_child_files();
        let stored = OwnRdbFiles::load(list_path).store_with(record, list_path);
        drop(child_files);
        match stored {
            Err(error) => log::warn!("Failed to write {}: {}", list_path.display(), io_error_text(&error)),
            // No lock reaches a fork child, which may just be writing the previous record back.
            Ok(()) if self.is_saving_rdb() => {}
            Ok(()) => self.aof.pending_record = None,
        }
    }
}
