//! A hash table from byte strings to 32-bit IDs. The caller stores the strings, so an entry takes only five
//! bytes: the ID and one control byte.

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The IDs are spread over this many tables, so that each table stays small and growing it causes only a
/// short pause.
const TABLES: usize = 256;

/// A hash table of IDs. The caller stores the strings that the IDs stand for.
pub(super) struct IdTable {
    seed: u64,
    /// Empty until the first insertion.
    tables: Vec<HashTable<u32>>,
    heap_bytes: usize,
}

/// Selects a table. Uses the middle bits of the hash, which the tables themselves ignore.
fn table_number(hash: u64) -> usize {
    (hash >> 40) as usize % TABLES
}

impl IdTable {
    pub(super) fn new(seed: u64) -> IdTable {
        IdTable { seed, tables: Vec::new(), heap_bytes: 0 }
    }

    /// `name_of` returns the string of an ID in the table.
    #[inline]
    pub(super) fn find<'a>(&self, name: &[u8], name_of: impl Fn(u32) -> &'a [u8]) -> Option<u32> {
        let hash = xxh3_64_with_seed(name, self.seed);
        self.tables.get(table_number(hash))?.find(hash, |id| name_of(*id) == name).copied()
    }

    /// Returns an ID that probably belongs to `name`, without reading any string.
    #[inline]
    pub(super) fn guess(&self, name: &[u8]) -> Option<u32> {
        let hash = xxh3_64_with_seed(name, self.seed);
        self.tables.get(table_number(hash))?.find(hash, |_| true).copied()
    }

    /// Adds an ID whose string is not in the table yet.
    pub(super) fn insert<'a>(&mut self, id: u32, name_of: impl Fn(u32) -> &'a [u8]) {
        self.tables.resize_with(TABLES, HashTable::new);
        let hash_of = |id: &u32| xxh3_64_with_seed(name_of(*id), self.seed);
        let hash = hash_of(&id);
        let table = &mut self.tables[table_number(hash)];
        self.heap_bytes -= table.allocation_size();
        table.insert_unique(hash, id, hash_of);
        self.heap_bytes += table.allocation_size();
    }

    /// Removes an ID whose string `name_of` still returns.
    pub(super) fn remove<'a>(&mut self, id: u32, name_of: impl Fn(u32) -> &'a [u8]) {
        let hash_of = |id: &u32| xxh3_64_with_seed(name_of(*id), self.seed);
        let hash = hash_of(&id);
        if let Some(table) = self.tables.get_mut(table_number(hash))
            && let Ok(entry) = table.find_entry(hash, |other| *other == id)
        {
            entry.remove();
            if table.len() < table.capacity() / 4 {
                self.heap_bytes -= table.allocation_size();
                table.shrink_to(2 * table.len(), hash_of);
                self.heap_bytes += table.allocation_size();
            }
        }
    }

    /// Removes all IDs and frees the memory.
    pub(super) fn clear(&mut self) {
        *self = IdTable::new(self.seed);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(self.tables.as_slice()) + self.heap_bytes
    }
}
