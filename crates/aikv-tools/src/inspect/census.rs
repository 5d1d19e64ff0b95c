//! Adds up keys in memory that does not depend on their number.

use super::output::KeyList;
use super::report::KeyRow;
use crate::replay::has_expired;
use aikv::PrefixTotals;
use aikv_db::value::{self, Entry, ValueType};
use aikv_metrics::dashboard::KeyUsage;
use aikv_sys::clock::UnixMs;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// More than the dashboard has, and few enough to stay in the CPU cache.
const PREFIX_COUNTERS: usize = 4096;

/// The totals of the selected keys of one source.
pub(super) struct Census<'a> {
    /// By database and by the number of the type.
    types: BTreeMap<(u64, u8), (ValueType, KeyUsage)>,
    prefixes: PrefixTotals<PREFIX_COUNTERS>,
    /// The smallest of these keys is on top.
    largest: BinaryHeap<Reverse<KeyRow>>,
    max_largest: usize,
    expired_keys: u64,
    list: Option<&'a mut KeyList>,
}

impl<'a> Census<'a> {
    /// Every key that is counted also goes to `list`.
    pub(super) fn new(max_largest: usize, list: Option<&'a mut KeyList>) -> Census<'a> {
        Census {
            types: BTreeMap::new(),
            prefixes: PrefixTotals::default(),
            largest: BinaryHeap::new(),
            max_largest,
            expired_keys: 0,
            list,
        }
    }

    /// Counts a key of a file that was written at `time`. Without a time, no key has expired.
    pub(super) fn add(&mut self, db: u64, entry: &Entry, time: Option<UnixMs>) {
        if time.is_some_and(|time| has_expired(entry, time.as_ms())) {
            self.expired_keys += 1;
            return;
        }
        // A sample of the elements would differ between two runs, which `--compare` would show as growth.
        let (kind, bytes) = (value::entry_type(entry), value::memory_bytes_sampled(entry, 0));
        let persistent_bytes = if entry.expiry().is_none() { bytes } else { 0 };
        let usage = KeyUsage { keys: 1, bytes, persistent_bytes };
        self.types.entry((db, kind as u8)).or_insert((kind, KeyUsage::default())).1 += usage;
        self.prefixes.add_key(db as usize, entry.key(), usage);
        if self.largest.len() < self.max_largest {
            self.largest.push(Reverse(KeyRow::new(db, entry, bytes)));
        } else if let Some(mut smallest) = self.largest.peek_mut()
            && bytes > smallest.0.bytes
        {
            *smallest = Reverse(KeyRow::new(db, entry, bytes));
        }
        if let Some(list) = &mut self.list {
            list.push(&KeyRow::new(db, entry, bytes));
        }
    }

    /// Returns the totals by database and type, in that order.
    pub(super) fn types(&self) -> impl Iterator<Item = (u64, ValueType, KeyUsage)> {
        self.types.iter().map(|((db, _), (kind, usage))| (*db, *kind, *usage))
    }

    pub(super) fn prefixes(&self) -> &PrefixTotals<PREFIX_COUNTERS> {
        &self.prefixes
    }

    /// Returns the largest keys, largest first.
    pub(super) fn largest(&self) -> Vec<KeyRow> {
        self.largest.clone().into_sorted_vec().into_iter().map(|row| row.0).collect()
    }

    /// Returns the number of keys that were left out, because they had expired when the file was written.
    pub(super) fn expired_keys(&self) -> u64 {
        self.expired_keys
    }
}
