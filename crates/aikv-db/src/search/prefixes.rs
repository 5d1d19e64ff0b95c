//! Finds the indexes whose prefixes cover a key. The cost depends on the number of distinct prefix lengths,
//! not on the number of indexes. This matters because a server may have one index per tenant.

use super::IndexId;
use foldhash::HashMap;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct PrefixTable {
    indexes: HashMap<Vec<u8>, Vec<IndexId>>,
    /// For each prefix length, the number of prefixes in `indexes` that have that length.
    lengths: BTreeMap<usize, usize>,
}

impl PrefixTable {
    pub(super) fn insert(&mut self, prefixes: &[Vec<u8>], id: IndexId) {
        // Leave out each prefix that a shorter one covers, so that a key matches the index at most once.
        let mut prefixes: Vec<_> = prefixes.iter().collect();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        for prefix in prefixes {
            // With AVX-512, `memcmp` takes about 100 ns on the dangling pointer of an unallocated vector.
            let mut allocated = Vec::with_capacity(prefix.len().max(1));
            allocated.extend_from_slice(prefix);
            let ids = self.indexes.entry(allocated).or_default();
            if ids.is_empty() {
                *self.lengths.entry(prefix.len()).or_default() += 1;
            }
            ids.push(id);
        }
    }

    pub(super) fn remove(&mut self, prefixes: &[Vec<u8>], id: IndexId) {
        for prefix in prefixes {
            let Some(ids) = self.indexes.get_mut(prefix) else { continue };
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.indexes.remove(prefix);
                self.lengths.entry(prefix.len()).and_modify(|count| *count -= 1);
            }
        }
        self.lengths.retain(|_, count| *count > 0);
    }

    /// Returns the largest number of lookups that [`PrefixTable::matches`] makes for a key.
    pub(super) fn max_lookups(&self) -> usize {
        self.lengths.len()
    }

    /// Looks up the prefixes that `key` starts with, and returns their indexes.
    pub(super) fn matches<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = IndexId> + 'a {
        let prefixes = self.lengths.keys().map_while(|length| key.get(..*length));
        prefixes.filter_map(|prefix| self.indexes.get(prefix)).flatten().copied()
    }
}
