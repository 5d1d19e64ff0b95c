//! Tracks the offset of the last write to each key and database, so that a read waits only for the
//! non-durable writes that it may have observed. Keys are hashed into a fixed table and are not stored.

use super::ReplOffset;
use crate::keyspace::change_log::{ChangeKind, KeyspaceChange};
use crate::keyspace::reads::{KeyDigest, Read};

/// Table sizes. A collision only adds latency, because a read then also waits for writes to the other keys or
/// databases in its bucket.
const KEY_BUCKETS: usize = 1 << 14;
const DB_BUCKETS: usize = 64;

#[derive(Clone, Copy, Default)]
struct DbWrites {
    to_any_key: ReplOffset,
    /// A flush, a trim or `SWAPDB`.
    to_all_keys: ReplOffset,
}

/// For each key and database, an upper bound on the replication offset of its last write.
pub(super) struct UnsyncedKeys {
    /// Indexed by a hash of the database and key. Allocated on the first write.
    keys: Vec<ReplOffset>,
    dbs: [DbWrites; DB_BUCKETS],
}

impl Default for UnsyncedKeys {
    fn default() -> UnsyncedKeys {
        UnsyncedKeys { keys: Vec::new(), dbs: [DbWrites::default(); DB_BUCKETS] }
    }
}

fn bucket_index(key: KeyDigest) -> usize {
    usize::from(key.0) % KEY_BUCKETS
}

fn raise(last: &mut ReplOffset, offset: ReplOffset) {
    *last = offset.max(*last);
}

impl UnsyncedKeys {
    /// Records a change whose readers must wait for `offset`.
    pub(crate) fn record(&mut self, change: &KeyspaceChange, offset: ReplOffset) {
        match *change {
            KeyspaceChange::Key { kind: ChangeKind::EventOnly, .. } | KeyspaceChange::Fields { .. } => {}
            KeyspaceChange::Key { db, ref key, .. } => {
                if self.keys.is_empty() {
                    self.keys = vec![ReplOffset::default(); KEY_BUCKETS];
                }
                raise(&mut self.keys[bucket_index(KeyDigest::new(db, key))], offset);
                raise(&mut self.dbs[db % DB_BUCKETS].to_any_key, offset);
            }
            KeyspaceChange::Flush(None) => {
                for db in 0..DB_BUCKETS {
                    self.record_db(db, offset);
                }
            }
            KeyspaceChange::Flush(Some(db)) => self.record_db(db, offset),
            KeyspaceChange::Trim(_) => self.record_db(0, offset),
            KeyspaceChange::Swap(a, b) => {
                self.record_db(a, offset);
                self.record_db(b, offset);
            }
        }
    }

    fn record_db(&mut self, db: usize, offset: ReplOffset) {
        let writes = &mut self.dbs[db % DB_BUCKETS];
        raise(&mut writes.to_any_key, offset);
        raise(&mut writes.to_all_keys, offset);
    }

    /// Returns the offset that `read` depends on.
    #[inline]
    pub(crate) fn last_write(&self, read: Read) -> ReplOffset {
        let writes = &self.dbs[read.db() % DB_BUCKETS];
        let Some(key) = read.key else { return writes.to_any_key };
        self.keys.get(bucket_index(key)).copied().unwrap_or_default().max(writes.to_all_keys)
    }
}
