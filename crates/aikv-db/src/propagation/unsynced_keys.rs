//! Tracks the offset of the last write to each key, so that a read waits only for the non-durable writes that
//! it may have observed. Keys are hashed into a fixed table and are not stored.

use super::ReplOffset;
use crate::keyspace::change_log::{ChangeKind, KeyspaceChange};
use crate::keyspace::reads::KeyDigest;

/// Table size. A collision only adds latency, because a read then also waits for writes to the other keys in
/// its bucket.
const BUCKETS: usize = 1 << 14;

/// For each key, an upper bound on the replication offset of its last write.
#[derive(Default)]
pub(super) struct UnsyncedKeys {
    /// Indexed by a hash of the database and key. Allocated on the first write.
    buckets: Vec<ReplOffset>,
    /// Offset of the last write that affected all keys (a flush or `SWAPDB`).
    last_global_write: ReplOffset,
}

fn bucket_index(key: KeyDigest) -> usize {
    usize::from(key.0) % BUCKETS
}

impl UnsyncedKeys {
    /// Records a change made by the execution unit that ends at `offset`.
    pub(crate) fn record(&mut self, change: &KeyspaceChange, offset: ReplOffset) {
        match change {
            KeyspaceChange::Key { kind: ChangeKind::EventOnly, .. } | KeyspaceChange::Fields { .. } => {}
            KeyspaceChange::Key { db, key, .. } => {
                if self.buckets.is_empty() {
                    self.buckets = vec![ReplOffset::default(); BUCKETS];
                }
                self.buckets[bucket_index(KeyDigest::new(*db, key))] = offset;
            }
            KeyspaceChange::Flush(_) | KeyspaceChange::Trim(_) | KeyspaceChange::Swap(..) => {
                self.last_global_write = offset
            }
        }
    }

    /// Returns the offset that a read of `key` depends on.
    pub(crate) fn last_write(&self, key: KeyDigest) -> ReplOffset {
        self.buckets.get(bucket_index(key)).copied().unwrap_or_default().max(self.last_global_write)
    }
}
