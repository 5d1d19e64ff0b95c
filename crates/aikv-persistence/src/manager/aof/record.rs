//! Records whether the AOF is in use, so that a start need not guess whether a foreign RDB file is newer. The
//! record shares a file with the list of [`OwnRdbFiles`], and each of the two skips the lines of the other.
//!
//! A wrong "in use" would make a start prefer old data. The mark is therefore stored after the manifest of a
//! complete AOF, and cleared before the first save without that AOF. Each change is atomic and durable.

use crate::aof::manifest::RDB_LIST_EXTENSION;
use crate::manager::rdb::ownership::{Fingerprint, OwnRdbFiles};
use crate::manager::{AofState, PersistCtx, Persistence};
use aikv_config::Config;
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

const IN_USE: &str = "aof-in-use";
const TURNED_OFF: &str = "aof-turned-off";
const HELD_KEYS: &str = "aof-held-keys";
const RDB_AT_CLOSE: &str = "rdb-at-close ";
const RUN_ID: &str = "run-id ";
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
}

/// The recorded facts about an AOF.
#[derive(Clone, Copy, Default)]
pub struct AofRecord {
    usage: AofUsage,
    /// Preserves what a rewrite erases. If false, the files of the AOF may still show a key.
    has_held_keys: bool,
    /// The foreign RDB file that was present when the AOF was last closed or turned off, or that a later
    /// start has declined.
    rdb_at_close: Option<Fingerprint>,
    /// The `run_id` of the last server that opened the AOF. A lasting ID would also be on a cloned disk.
    run_id: Option<[u8; RUN_ID_BYTES]>,
}

impl AofRecord {
    /// Reads the record from the list at `path`. Without a readable list, nothing is recorded.
    pub fn load(path: &Path) -> AofRecord {
        let mut record = AofRecord::default();
        for line in fs::read_to_string(path).unwrap_or_default().lines() {
            match (line, line.strip_prefix(RDB_AT_CLOSE)) {
                (IN_USE, _) => record.usage = AofUsage::InUse,
                (TURNED_OFF, _) => record.usage = AofUsage::TurnedOff,
                (HELD_KEYS, _) => record.has_held_keys = true,
                (_, Some(hex)) => record.rdb_at_close = Fingerprint::parse(hex),
                (_, None) => {}
            }
            if let Some(id) = line.strip_prefix(RUN_ID) {
                record.run_id = id.as_bytes().try_into().ok();
            }
        }
        record
    }

    /// Returns true if the server with this `run_id` was the last to open the AOF of `manifest`.
    pub fn is_opened_by(manifest: &Path, run_id: &str) -> bool {
        let record = AofRecord::load(&manifest.with_extension(RDB_LIST_EXTENSION));
        record.run_id.is_some_and(|id| id == run_id.as_bytes())
    }

    /// Returns what the last server did with the AOF.
    pub fn usage(self) -> AofUsage {
        self.usage
    }

    /// Returns false if no server has got as far as appending to the AOF.
    pub(super) fn was_opened(self) -> bool {
        self.run_id.is_some()
    }

    pub(crate) fn has_held_keys(self) -> bool {
        self.has_held_keys
    }

    /// Keeps a later start from loading the file that this start has declined, even after a crash.
    pub(super) fn note_declined_rdb(&mut self, declined: Option<Fingerprint>) {
        self.rdb_at_close = declined.or(self.rdb_at_close);
    }

    pub(crate) fn is_rdb_at_close(self, rdb: &Path) -> bool {
        self.rdb_at_close.is_some_and(|recorded| recorded.matches(rdb))
    }
}

impl fmt::Display for AofRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.usage {
            AofUsage::Closed => {}
            AofUsage::InUse => writeln!(f, "{IN_USE}")?,
            AofUsage::TurnedOff => writeln!(f, "{TURNED_OFF}")?,
        }
        if self.has_held_keys {
            writeln!(f, "{HELD_KEYS}")?;
        }
        if let Some(id) = self.run_id {
            writeln!(f, "{RUN_ID}{}", id.escape_ascii())?;
        }
        if let Some(fingerprint) = self.rdb_at_close {
            writeln!(f, "{RDB_AT_CLOSE}{fingerprint}")?;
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
            self.aof.record.usage = AofUsage::InUse;
            self.aof.record.run_id = ctx.run_id.as_bytes().try_into().ok();
            self.aof.record.has_held_keys |= ctx.keyspace.has_held_keys();
            self.store_aof_record(self.aof.record, self.aof.files.dir().rdb_list_path());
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

    /// Ends the use of the AOF, which must be flushed, and records the RDB file that is present.
    pub fn record_aof_closed(&mut self, ctx: &mut PersistCtx<'_>) {
        if self.aof.record.usage != AofUsage::InUse {
            return self.retry_aof_record();
        }
        self.aof.record = AofRecord {
            usage: AofUsage::Closed,
            has_held_keys: self.aof.record.has_held_keys || ctx.keyspace.has_held_keys(),
            rdb_at_close: self.rdb.own_files.foreign_fingerprint(&ctx.config.dbfilename),
            run_id: self.aof.record.run_id,
        };
        self.store_aof_record(self.aof.record, self.aof.files.dir().rdb_list_path());
    }

    /// Records `CONFIG SET appendonly no`, once the AOF is closed.
    pub(super) fn record_aof_turned_off(&mut self) {
        let list_path = self.aof.files.dir().rdb_list_path();
        if self.aof.record.usage == AofUsage::Closed && aikv_sys::file::is_file(&list_path).unwrap_or(true) {
            self.aof.record.usage = AofUsage::TurnedOff;
            self.store_aof_record(self.aof.record, list_path);
        }
    }

    /// Clears the mark if this server has started without the AOF, unless another server is using that AOF.
    pub fn record_start_without_aof(&mut self, config: &Config) {
        if self.aof.state != AofState::Off {
            return;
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
        let stored = OwnRdbFiles::load(list_path).store_with(*record, list_path);
        drop(child_files);
        match stored {
            Err(error) => log::warn!("Failed to write {}: {}", list_path.display(), io_error_text(&error)),
            // No lock reaches a fork child, which may just be writing the previous record back.
            Ok(()) if self.is_saving_rdb() => {}
            Ok(()) => self.aof.pending_record = None,
        }
    }
}
