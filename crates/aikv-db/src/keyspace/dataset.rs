//! [`Dataset`], the input of the RDB and AOF writers: either the keyspace itself or a snapshot of it.

use super::Keyspace;
use super::lru_lfu::AccessClock;
use crate::value::Entry;
use aikv_sys::crash::with_key;
use std::io;

/// The key counts of one database.
#[derive(Clone, Copy, Debug, Default)]
pub struct DbSize {
    /// Number of keys, with or without an expire time.
    pub keys: usize,
    /// Keys with a TTL.
    pub volatile: usize,
}

/// One key of a [`Dataset`].
pub struct DatasetKey<'a> {
    /// The index of the key's database.
    pub db: usize,
    /// The key with its value and expire time.
    pub entry: &'a Entry,
    /// Interprets the LRU or LFU field of `entry`.
    pub access: AccessClock,
}

/// All keys at one point in time. Expired keys are included, because on a replica only the primary decides
/// when they are deleted.
pub trait Dataset {
    /// Returns the size of each database.
    fn sizes(&self) -> Vec<DbSize>;

    /// Visits each key once. The keys of different databases may be interleaved. A snapshot can be traversed
    /// only once.
    ///
    /// # Errors
    /// Returns the first error of `visit`. Also fails if a snapshot is canceled or incomplete.
    fn for_each_key(&self, visit: &mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>) -> io::Result<()>;
}

impl Dataset for Keyspace {
    fn sizes(&self) -> Vec<DbSize> {
        self.dbs.iter().map(|db| DbSize { keys: db.len(), volatile: db.volatile() }).collect()
    }

    fn for_each_key(&self, visit: &mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>) -> io::Result<()> {
        for (db, database) in self.dbs.iter().enumerate().filter(|(_, database)| !database.is_empty()) {
            for entry in database.iter() {
                with_key(entry.key(), || visit(DatasetKey { db, entry: &entry, access: self.access }))?;
            }
        }
        Ok(())
    }
}
