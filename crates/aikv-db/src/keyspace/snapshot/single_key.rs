//! A snapshot of one large value, which another thread can serialize while the keyspace keeps changing.

use crate::keyspace::{HashedKey, Keyspace};
use crate::value::{self, Entry, Object};
use aikv_collections::entry::{Borrower, Payload, PinnedEntry};
use std::sync::{Arc, OnceLock};

/// Serializing a value with more allocations or bytes than this takes about a millisecond, or longer.
const LENT_EFFORT: usize = 5_000;
const LENT_BYTES: usize = 1 << 20;

/// A key as it was at [`Keyspace::lend_if_large`]. A change in place waits until this is dropped.
pub struct LentKey {
    /// Declared first, so that the loan ends before the waiter wakes up.
    entry: Entry,
    _signal: ReturnSignal,
}

struct ReturnSignal(Arc<KeyBorrower>);

#[derive(Default)]
struct KeyBorrower {
    returned: OnceLock<()>,
}

impl LentKey {
    /// Returns the key with its value and expire time.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }
}

impl Drop for ReturnSignal {
    fn drop(&mut self) {
        self.0.returned.get_or_init(|| ());
    }
}

impl Borrower<Object> for KeyBorrower {
    /// Serializing the object is faster than copying it.
    fn wait(&self, _is_returned: &dyn Fn() -> bool) {
        self.returned.wait();
    }

    fn copy(&self, object: &Object) -> Object {
        value::duplicate_object(object)
    }
}

impl Keyspace {
    /// Shares a value without copying it. Returns `None` if the key is missing, cold or small.
    pub fn lend_if_large(&mut self, db: usize, key: HashedKey<'_>) -> Option<LentKey> {
        let is_large = |entry: &Entry| {
            value::free_effort_exceeds(entry, LENT_EFFORT) || value::memory_bytes(entry) > LENT_BYTES
        };
        self.peek(db, key)?.hot().filter(|entry| is_large(entry))?;
        let (mut stored, borrower) = (self.dbs[db].get_unchanged(key)?, Arc::<KeyBorrower>::default());
        let entry = match stored.payload() {
            Payload::Object(_) => PinnedEntry::new(&mut stored).lend(Arc::clone(&borrower) as _),
            _ => value::duplicate(&stored, stored.key()),
        };
        Some(LentKey { entry, _signal: ReturnSignal(borrower) })
    }
}
