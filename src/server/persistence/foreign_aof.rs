//! Recognizes the data directory of a Redis or Valkey server that ran with `appendonly yes`. Such a directory
//! normally has an RDB file too, which is either older than the AOF or was saved at shutdown. A newer RDB
//! file with other data is a restored backup, or comes from a later run without the AOF.

use crate::server::Server;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::value::digest::value_digest;
use aikv_db::value::module_type::module_value;
use aikv_db::value::{EncodingLimits, Entry};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{AccessInfo, RdbLoadStatus, RdbLoader, RdbVisitor};
use std::fs::File;
use std::path::Path;

/// Limits the comparison, which blocks the event loop. Keys are in hash order, so this is a random sample.
const MAX_COMPARED_BYTES: u64 = 64 << 20;

impl Server {
    /// Returns true if AiKv has never written to the loaded AOF, and the RDB file has nothing newer.
    pub(super) fn is_superseded_by_foreign_aof(&self, rdb: &Path) -> bool {
        let aof = self.persistence.aof.files();
        let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
        let aof_modified =
            aof.manifest().files().filter_map(|file| modified(&aof.dir().file(&file.name))).max();
        !aof.dir().rdb_list_path().exists()
            && (aof_modified > modified(rdb) || File::open(rdb).is_ok_and(|file| self.has_same_keys_as(file)))
    }

    fn has_same_keys_as(&self, rdb: File) -> bool {
        let now_ms = self.time.now.wall_ms;
        let mut comparison = Comparison { keyspace: &self.keyspace, now_ms, db: 0, keys: 0 };
        let mut loader = RdbLoader::new(rdb, EncodingLimits::from_config(&self.config), ChecksumMode::Skip);
        while loader.position() < MAX_COMPARED_BYTES {
            match loader.step(&mut comparison, 1) {
                Ok(RdbLoadStatus::More) => {}
                Ok(RdbLoadStatus::Done) => return comparison.keys >= self.keyspace.total_keys(),
                Err(_) => return false,
            }
        }
        true
    }
}

/// Rejects the first key of an RDB file that differs from the keyspace.
struct Comparison<'a> {
    keyspace: &'a Keyspace,
    now_ms: i64,
    db: usize,
    /// The number of keys read, including expired ones.
    keys: usize,
}

fn require(is_same: bool) -> Result<(), RejectReason> {
    if is_same { Ok(()) } else { Err(RejectReason::other("the AOF has other data")) }
}

impl RdbVisitor for Comparison<'_> {
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.db = db as usize;
        require(self.db < self.keyspace.databases())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.keys += 1;
        if entry.expiry().is_some_and(|at| at <= self.now_ms) {
            return Ok(());
        }
        // Some module types are randomized, so replaying their commands gives a different value.
        let is_same =
            |loaded: &Entry| module_value(&entry).is_some() || value_digest(loaded) == value_digest(&entry);
        require(
            self.keyspace
                .db(self.db)
                .find(HashedKey::new(entry.key()))
                .is_some_and(|loaded| is_same(&loaded)),
        )
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, _: &str, _: &[u8]) -> Result<(), RejectReason> {
        require(false)
    }
}
