//! Blessed keys, which eviction spares (BLESS). A flag in the entry is the truth, so the blessing follows the
//! entry through overwrites, renames, snapshots and cold storage. Each database also has an index of names.

use super::keys::is_key_in_slots;
use super::{HashedKey, Keyspace};
use crate::value::Entry;
use aikv_collections::dict::{CursorScope, Dict};
use aikv_collections::element::SetMember;
use aikv_collections::hash::hash_bytes;

/// Returns the command that blesses `key`. Neither a `DUMP` payload nor any other command carries a blessing.
pub fn bless_command(key: &[u8]) -> [&[u8]; 4] {
    [b"BLESS", b"SET", key, b"NO-EVICT"]
}

/// The names of the blessed keys of one database.
#[derive(Default)]
pub struct BlessedKeys {
    names: Dict<SetMember>,
    name_bytes: usize,
    /// The number of blessed keys with a TTL.
    pub(super) volatile: usize,
}

impl BlessedKeys {
    /// Returns the number of blessed keys, including expired keys that have not been deleted yet.
    pub fn count(&self) -> usize {
        self.names.len()
    }

    /// Returns the memory of the index.
    pub fn memory_bytes(&self) -> usize {
        self.names.memory_bytes() + self.name_bytes
    }

    /// Must be called for each entry that enters the database.
    #[inline]
    pub(super) fn add(&mut self, entry: &Entry) {
        if entry.is_blessed() {
            let name = SetMember::new(entry.key());
            self.name_bytes += name.allocated_bytes();
            self.volatile += usize::from(entry.expiry().is_some());
            self.names.insert_new(hash_bytes(entry.key()), name);
        }
    }

    /// Must be called for each entry that leaves the database.
    #[inline]
    pub(super) fn remove(&mut self, entry: &Entry) {
        if entry.is_blessed() {
            let name = self.names.remove(hash_bytes(entry.key()), entry.key());
            self.name_bytes -= name.expect("a blessed key is in the index").allocated_bytes();
            self.volatile -= usize::from(entry.expiry().is_some());
        }
    }
}

impl Keyspace {
    /// Returns true if the key exists and is blessed. Has no side effects.
    pub fn is_blessed(&self, db: usize, key: HashedKey<'_>) -> bool {
        self.peek(db, key).is_some_and(|entry| entry.is_blessed())
    }

    /// Sets or clears the blessing of a key, which must exist. The caller must record the change.
    pub fn set_blessed(&mut self, db: usize, key: HashedKey<'_>, is_blessed: bool) {
        self.dbs.open(db).set_blessed(key, is_blessed);
    }

    /// Returns the number of blessed keys in all databases.
    pub fn total_blessed(&self) -> usize {
        self.dbs.used_from(0).map(|db| self.dbs[db].blessed.count()).sum()
    }

    /// Like [`Keyspace::scan`], for the names of the blessed keys. Deletes nothing. Returns the next cursor.
    pub fn scan_blessed(&self, db: usize, cursor: u64, count: usize, visit: &mut dyn FnMut(&[u8])) -> u64 {
        self.dbs[db].blessed.names.scan_checked(cursor, CursorScope::Table, count, &mut |name| {
            let key = name.bytes();
            if !is_key_in_slots(&self.invisible_slots, key) && !self.is_expired(db, HashedKey::new(key)) {
                visit(key);
            }
        })
    }
}
