//! Insertion of fully built entries from an RDB file or RESTORE.

use super::{HashedKey, Keyspace};
use crate::value::Entry;
use aikv_collections::hash::hash_key;

impl Keyspace {
    /// Inserts an entry and records a `new` event. The entry keeps its expire time and its LRU or LFU field.
    ///
    /// # Errors
    /// Returns the entry if its key already exists.
    pub fn insert_restored(&mut self, db: usize, entry: Entry) -> Result<(), Entry> {
        let hash = hash_key(entry.key());
        if self.has_key_of(db, hash, &entry) {
            return Err(entry);
        }
        self.insert_entry(db, hash, entry);
        Ok(())
    }

    /// Like [`Keyspace::insert_restored`], but records no `new` event. Takes a precomputed hash so that the
    /// loader can prefetch buckets for many entries.
    ///
    /// # Errors
    /// Returns the entry if its key already exists.
    #[inline]
    pub fn insert_loaded(&mut self, db: usize, hash: u64, entry: Entry) -> Result<(), Entry> {
        if self.has_key_of(db, hash, &entry) {
            return Err(entry);
        }
        self.remove_hidden_entry(db, HashedKey { bytes: entry.key(), hash });
        self.queue_forced_freeze(db, entry.key());
        let now_ms = self.now_ms;
        self.dbs[db].insert(hash, entry, now_ms);
        self.has_held_keys = true;
        Ok(())
    }

    /// Returns true if the entry's key exists and has not expired.
    #[inline]
    fn has_key_of(&mut self, db: usize, hash: u64, entry: &Entry) -> bool {
        let key = HashedKey { bytes: entry.key(), hash };
        self.dbs[db].get(key).is_some() && self.exists(db, key)
    }
}
