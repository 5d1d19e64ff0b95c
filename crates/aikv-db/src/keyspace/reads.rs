//! Records what a command reads, so that its reply can wait for exactly the writes that it may reveal.

use super::HashedKey;
use std::cell::{Cell, RefCell};

/// A command with more lookups than this counts as a read of all keys.
const MAX_RECORDED_KEYS: usize = 1024;

/// A 16-bit hash of a key and its database.
#[derive(Clone, Copy, Debug)]
pub struct KeyDigest(pub(crate) u16);

impl KeyDigest {
    /// Computes the digest of a key in the database `db`.
    pub fn new(db: usize, key: &[u8]) -> KeyDigest {
        KeyDigest::from_hash(db, aikv_collections::hash::hash_bytes(key))
    }

    /// Uses the top bits, in which `hash_key` and the cheaper `hash_bytes` agree.
    fn from_hash(db: usize, hash: u64) -> KeyDigest {
        KeyDigest((hash >> 48) as u16 ^ db as u16)
    }
}

/// The reads of the running command.
#[derive(Default)]
pub struct ReadSet {
    keys: RefCell<Vec<KeyDigest>>,
    /// True if `keys` lists every read since [`ReadSet::begin`]. Nothing is recorded otherwise.
    is_complete: Cell<bool>,
}

impl ReadSet {
    /// Starts recording.
    #[inline]
    pub fn begin(&mut self) {
        self.keys.get_mut().clear();
        self.is_complete.set(true);
    }

    /// Records a read that may have involved any key.
    #[inline]
    pub fn record_all(&self) {
        self.is_complete.set(false);
    }

    /// Returns false if the command may have read other keys than those of [`ReadSet::finish`].
    #[inline]
    pub fn is_complete(&self) -> bool {
        self.is_complete.get()
    }

    /// Stops recording, and returns the keys that were looked up. An enclosing command then counts as a read
    /// of all keys.
    #[inline]
    pub fn finish(&mut self) -> impl ExactSizeIterator<Item = KeyDigest> {
        self.record_all();
        self.keys.get_mut().drain(..)
    }

    #[inline(always)]
    pub(super) fn record(&self, db: usize, key: HashedKey<'_>) {
        if self.is_complete() {
            self.push(KeyDigest::from_hash(db, key.hash));
        }
    }

    #[inline(never)]
    fn push(&self, key: KeyDigest) {
        let mut keys = self.keys.borrow_mut();
        keys.push(key);
        self.is_complete.set(keys.len() < MAX_RECORDED_KEYS);
    }
}
