//! Snapshots of single values, which another thread reads while the keyspace keeps changing. Large reads and
//! slot migrations use them.

use super::readers::Readers;
use crate::keyspace::lazy_free::WeakFreeHandle;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::{self, Entry, Object};
use aikv_collections::entry::{LentEntry, PinnedEntry};
use std::sync::Arc;

/// Serializing a value with more allocations or bytes than this takes about a millisecond, or longer.
const LARGE_EFFORT: usize = 5_000;
pub(crate) const LARGE_BYTES: usize = 1 << 20;

/// A key as it was at [`Keyspace::lend`].
pub struct LentKey {
    entry: LentEntry<Object>,
    free_thread: WeakFreeHandle,
    /// Keeps [`Keyspace::has_readers`] true.
    _readers: Arc<Readers>,
}

/// Returns true if one pass over the value would delay other clients.
fn is_large(entry: &Entry) -> bool {
    value::free_effort_exceeds(entry, LARGE_EFFORT) || value::memory_bytes(entry) > LARGE_BYTES
}

impl LentKey {
    /// Returns the key with its value and expire time.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }
}

impl Drop for LentKey {
    /// Neither the main thread nor a reply should wait while an old version is freed.
    fn drop(&mut self) {
        if let Some(garbage) = self.entry.return_object() {
            self.free_thread.drop_later(Box::new(garbage));
        }
    }
}

impl Keyspace {
    /// Shares a value without copying its blob or object. Returns `None` if the key is missing.
    pub fn lend(&mut self, db: usize, key: HashedKey<'_>) -> Option<LentKey> {
        let stored = self.peek(db, key)?;
        let entry = if stored.hot().is_some() {
            drop(stored);
            PinnedEntry::new(&mut *self.dbs.for_key_mut(db, key).get_unchanged(key)?).lend()
        } else {
            let copy = LentEntry::from_copy(value::duplicate(&stored, key.bytes));
            drop(stored);
            copy
        };
        Some(LentKey { entry, free_thread: self.free_thread.downgrade(), _readers: self.add_reader() })
    }

    /// Like [`Keyspace::lend`], but also returns `None` if the value is cold or small.
    pub fn lend_if_large(&mut self, db: usize, key: HashedKey<'_>) -> Option<LentKey> {
        let is_large = self.peek(db, key)?.hot().is_some_and(is_large);
        if is_large { self.lend(db, key) } else { None }
    }
}
