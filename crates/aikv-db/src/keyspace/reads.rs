//! Records what an execution unit reads, so that its reply can wait for exactly the writes that it may
//! reveal.

use super::HashedKey;
use std::cell::{Cell, RefCell};

/// Once a unit has made this many reads, each of them counts as a read of its whole database.
const MAX_RECORDED_READS: usize = 1024;

/// A 16-bit hash of a key and its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyDigest(pub(crate) u16);

impl KeyDigest {
    /// Computes the digest of a key in the database `db`.
    pub(crate) fn new(db: usize, key: &[u8]) -> KeyDigest {
        KeyDigest::from_hash(db, aikv_collections::hash::hash_bytes(key))
    }

    /// Uses the top bits, in which `hash_key` and the cheaper `hash_bytes` agree.
    fn from_hash(db: usize, hash: u64) -> KeyDigest {
        KeyDigest((hash >> 48) as u16 ^ db as u16)
    }
}

/// One access to a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Read {
    db: u32,
    /// `None` if the access may have involved any key of the database.
    pub(crate) key: Option<KeyDigest>,
}

impl Read {
    pub(crate) fn db(self) -> usize {
        self.db as usize
    }
}

/// The reads of the running unit.
#[derive(Default)]
pub struct ReadSet {
    reads: RefCell<Vec<Read>>,
    /// True if `reads` lists every read since [`ReadSet::begin`]. Nothing is recorded otherwise.
    is_complete: Cell<bool>,
}

impl ReadSet {
    /// Starts recording.
    #[inline]
    pub fn begin(&mut self) {
        self.reads.get_mut().clear();
        self.is_complete.set(true);
    }

    /// Stops recording. An enclosing command then counts as a read of everything.
    #[inline]
    pub fn end(&mut self) {
        self.reads.get_mut().clear();
        self.record_all();
    }

    /// Records a read that may have involved any database.
    #[inline]
    pub(super) fn record_all(&self) {
        self.is_complete.set(false);
    }

    /// Records a read that may have involved any key of `db`.
    #[inline(always)]
    pub fn record_db(&self, db: usize) {
        if self.is_complete.get() {
            self.push(Read { db: db as u32, key: None });
        }
    }

    /// Records that the reply depends on `key`, whether or not the command has looked it up.
    #[inline(always)]
    pub fn record(&self, db: usize, key: HashedKey<'_>) {
        if self.is_complete.get() {
            self.push(Read { db: db as u32, key: Some(KeyDigest::from_hash(db, key.hash)) });
        }
    }

    /// Returns true if the first read was the lookup of a key, unlike that of a command that counts keys.
    #[inline]
    pub fn starts_with_lookup(&mut self) -> bool {
        self.reads.get_mut().first().is_some_and(|read| read.key.is_some())
    }

    /// Returns the reads, or `None` if the unit may have read anything.
    #[inline]
    pub(crate) fn list(&mut self) -> Option<&[Read]> {
        self.is_complete.get().then_some(self.reads.get_mut().as_slice())
    }

    #[inline(never)]
    fn push(&self, read: Read) {
        let mut reads = self.reads.borrow_mut();
        if reads.len() < reads.capacity() {
            return reads.push(read);
        }
        drop(reads);
        self.push_into_full_list(read);
    }

    #[cold]
    #[inline(never)]
    fn push_into_full_list(&self, read: Read) {
        let mut reads = self.reads.borrow_mut();
        if reads.len() >= MAX_RECORDED_READS {
            self.is_complete.set(merge_by_database(&mut reads));
        }
        reads.push(read);
    }
}

/// Adds one read of each database in place of all but the first read. Returns false if that frees too little
/// room.
#[cold]
fn merge_by_database(reads: &mut Vec<Read>) -> bool {
    let mut databases = Vec::from_iter(reads.drain(1..).map(|read| Read { key: None, ..read }));
    databases.sort_unstable();
    databases.dedup();
    reads.append(&mut databases);
    reads.len() < MAX_RECORDED_READS / 2
}
