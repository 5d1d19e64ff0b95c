//! The hash tables of a database: a single table, or in cluster mode one table per hash slot. Per-slot tables
//! allow a slot to be counted, listed, removed or installed without touching the others. A key's hash alone
//! identifies its table (see `slot_of_hash`). Only `Db` uses these tables, and it adds expiry on top.

use crate::value::{Entry, next_field_expiry};
use aikv_collections::dict::{CursorScope, Dict, DictRef, DictStats, ScanFrontier, ScanPosition};
use aikv_collections::hash::slot_of_hash;
use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::rng::Rng;

const SLOT_COUNT: usize = SLOTS as usize;
/// Number of consecutive slots in a group. Each group has a total key count, so that a scan can skip empty
/// groups quickly.
const SLOTS_PER_GROUP: usize = 128;

/// Key counts of a database or a hash slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyCounts {
    pub(crate) keys: usize,
    /// Keys with a TTL.
    pub(crate) volatile: usize,
    /// Hashes that have fields with a TTL.
    pub(crate) volatile_fields: usize,
}

impl KeyCounts {
    /// Returns the counts for a single entry.
    #[inline]
    pub(super) fn of(entry: &Entry) -> KeyCounts {
        let volatile = usize::from(entry.expiry().is_some());
        KeyCounts { keys: 1, volatile, volatile_fields: usize::from(next_field_expiry(entry).is_some()) }
    }

    /// Subtracts `removed` and adds `added`.
    #[inline]
    pub(crate) fn update(&mut self, removed: KeyCounts, added: KeyCounts) {
        self.keys = self.keys + added.keys - removed.keys;
        self.volatile = self.volatile + added.volatile - removed.volatile;
        self.volatile_fields = self.volatile_fields + added.volatile_fields - removed.volatile_fields;
    }
}

/// The entries of one hash slot, detached from a database.
#[derive(Default)]
pub struct SlotTable {
    pub(super) entries: Dict<Entry>,
    pub(super) counts: KeyCounts,
}

impl SlotTable {
    pub fn len(&self) -> usize {
        self.counts.keys
    }

    /// Returns true if the slot has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The hash tables that hold the entries of a database.
pub(super) enum DbTables {
    Single(Dict<Entry>),
    BySlot(Box<SlotTables>),
}

pub(super) struct SlotTables {
    tables: Box<[Dict<Entry>]>,
    counts: Box<[KeyCounts]>,
    /// Number of keys in each group of [`SLOTS_PER_GROUP`] slots.
    groups: [usize; SLOT_COUNT / SLOTS_PER_GROUP],
}

/// The border between the keys that a scan has passed and the others.
pub(super) struct Frontier {
    /// `None` for a single table.
    slot: Option<usize>,
    in_table: ScanFrontier,
}

impl Frontier {
    /// Returns true if the scan has yet to visit a key with this hash.
    pub(super) fn is_ahead(&self, hash: u64) -> bool {
        match self.slot {
            Some(slot) if slot != slot_of_hash(hash) => slot < slot_of_hash(hash),
            _ => self.in_table.is_ahead(hash),
        }
    }

    /// If the scan is in `slot`, moves to the next slot and returns the new cursor, which is 0 at the end.
    pub(super) fn leave_slot(&mut self, slot: usize) -> Option<u64> {
        self.slot.filter(|current| *current == slot)?;
        *self = Frontier { slot: Some(slot + 1), in_table: ScanFrontier::default() };
        Some(join_cursor(0, (slot + 1) % SLOT_COUNT))
    }
}

/// The counters to update when the entries of a slot change.
pub(super) struct SlotCounters<'a> {
    counts: &'a mut KeyCounts,
    group: &'a mut usize,
}

impl SlotCounters<'_> {
    pub(crate) fn update(self, removed: KeyCounts, added: KeyCounts) {
        self.counts.update(removed, added);
        *self.group = *self.group + added.keys - removed.keys;
    }
}

impl SlotTables {
    fn new() -> Box<SlotTables> {
        let tables = (0..SLOT_COUNT).map(|_| Dict::new()).collect();
        let counts = vec![KeyCounts::default(); SLOT_COUNT].into();
        Box::new(SlotTables { tables, counts, groups: [0; SLOT_COUNT / SLOTS_PER_GROUP] })
    }

    /// Borrows a slot's table and its counters separately.
    fn slot_mut(&mut self, slot: usize) -> (&mut Dict<Entry>, SlotCounters<'_>) {
        let counters =
            SlotCounters { counts: &mut self.counts[slot], group: &mut self.groups[slot / SLOTS_PER_GROUP] };
        (&mut self.tables[slot], counters)
    }

    /// Returns the first non-empty slot at or after `slot`.
    fn next_nonempty_slot(&self, mut slot: usize) -> Option<usize> {
        while slot < SLOT_COUNT {
            if self.counts[slot].keys > 0 {
                return Some(slot);
            }
            slot += 1;
            while slot.is_multiple_of(SLOTS_PER_GROUP) && self.groups.get(slot / SLOTS_PER_GROUP) == Some(&0)
            {
                slot += SLOTS_PER_GROUP;
            }
        }
        None
    }

    /// Returns the slot of the key at `index`, counting keys from slot 0.
    fn slot_of_key(&self, mut index: usize) -> Option<usize> {
        let passed = |keys: usize, index: &mut usize| {
            let passed = *index >= keys;
            *index -= if passed { keys } else { 0 };
            passed
        };
        let group = self.groups.iter().position(|keys| !passed(*keys, &mut index))?;
        let slots = &self.counts[group * SLOTS_PER_GROUP..][..SLOTS_PER_GROUP];
        slots
            .iter()
            .position(|counts| !passed(counts.keys, &mut index))
            .map(|slot| group * SLOTS_PER_GROUP + slot)
    }

    /// Returns the slot of a uniformly random key.
    fn random_slot(&self, rng: &mut Rng) -> Option<usize> {
        let keys = self.groups.iter().sum::<usize>();
        self.slot_of_key(rng.below(keys.max(1) as u64) as usize)
    }
}

impl DbTables {
    /// Creates empty tables of the same variant.
    pub(crate) fn empty_like(&self) -> DbTables {
        match self {
            DbTables::Single(_) => DbTables::Single(Dict::new()),
            DbTables::BySlot(_) => DbTables::by_slot(),
        }
    }

    pub(crate) fn by_slot() -> DbTables {
        DbTables::BySlot(SlotTables::new())
    }

    /// Returns the table for a key hash.
    #[inline]
    pub(super) fn table(&self, hash: u64) -> &Dict<Entry> {
        match self {
            DbTables::Single(table) => table,
            DbTables::BySlot(slots) => &slots.tables[slot_of_hash(hash)],
        }
    }

    /// Returns the mutable table for a key hash. In cluster mode, also returns the counters of the key's
    /// slot.
    #[inline]
    pub(crate) fn table_mut(&mut self, hash: u64) -> (&mut Dict<Entry>, Option<SlotCounters<'_>>) {
        match self {
            DbTables::Single(table) => (table, None),
            DbTables::BySlot(slots) => {
                let (table, counters) = slots.slot_mut(slot_of_hash(hash));
                (table, Some(counters))
            }
        }
    }

    fn all(&self) -> &[Dict<Entry>] {
        match self {
            DbTables::Single(table) => std::slice::from_ref(table),
            DbTables::BySlot(slots) => &slots.tables,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = DictRef<'_, Entry>> {
        self.all().iter().filter(|table| !table.is_empty()).flat_map(|table| table.iter())
    }

    /// Like [`Dict::scan_checked`]. With per-slot tables, the cursor also holds the slot. All nodes visit the
    /// slots in the same order, so a cursor from another node repeats only its slot.
    pub(super) fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&Entry)) -> u64 {
        let slots = match self {
            DbTables::Single(table) => {
                return table.scan_checked(cursor, CursorScope::Table, count, &mut |entry| visit(&entry));
            }
            DbTables::BySlot(slots) => slots,
        };
        let (mut at, mut visited) = (cursor, 0);
        loop {
            let (slot, remaining) = (CursorScope::slot_of(at), count.max(1) - visited);
            let table = &slots.tables[usize::from(slot)];
            at = table.scan_checked(at, CursorScope::Slot(slot), remaining, &mut |entry| {
                visited += 1;
                visit(&entry);
            });
            if at != 0 {
                return at;
            }
            let Some(next) = slots.next_nonempty_slot(usize::from(slot) + 1) else { return 0 };
            at = CursorScope::start_of(next as u16);
            if visited >= count {
                return at;
            }
        }
    }

    /// Returns the scope of the table that a cursor of [`DbTables::step_with`] refers to.
    pub(super) fn scope_at(&self, cursor: u64) -> CursorScope {
        match self {
            DbTables::Single(_) => CursorScope::Table,
            DbTables::BySlot(_) => CursorScope::Slot(split_cursor(cursor).1 as u16),
        }
    }

    /// Converts a cursor of [`DbTables::scan`] to one of [`DbTables::step_with`].
    pub(super) fn decode_cursor(&self, cursor: u64) -> ScanPosition {
        match self {
            DbTables::Single(table) => table.decode_cursor(cursor, CursorScope::Table),
            DbTables::BySlot(slots) => {
                let slot = CursorScope::slot_of(cursor);
                let position = slots.tables[usize::from(slot)].decode_cursor(cursor, CursorScope::Slot(slot));
                position.at(join_cursor(position.cursor, slot.into()))
            }
        }
    }

    /// The inverse of [`DbTables::decode_cursor`].
    pub(super) fn encode_cursor(&self, position: ScanPosition) -> u64 {
        let scope = self.scope_at(position.cursor);
        match (self, split_cursor(position.cursor)) {
            (DbTables::Single(table), _) => table.encode_cursor(position, scope),
            (DbTables::BySlot(_), (0, 0)) => 0,
            (DbTables::BySlot(_), (0, slot)) => CursorScope::start_of(slot as u16),
            (DbTables::BySlot(slots), (at, slot)) => slots.tables[slot].encode_cursor(position.at(at), scope),
        }
    }

    /// Like [`Dict::frontier`], for a cursor of [`DbTables::step_with`].
    pub(super) fn frontier(&self, cursor: u64) -> Frontier {
        match self {
            DbTables::Single(table) => Frontier { slot: None, in_table: table.frontier(cursor) },
            DbTables::BySlot(slots) => {
                let (at, slot) = split_cursor(cursor);
                Frontier { slot: Some(slot), in_table: slots.tables[slot].frontier(at) }
            }
        }
    }

    /// Returns a uniformly random entry.
    pub(super) fn random(&self, rng: &mut Rng) -> Option<DictRef<'_, Entry>> {
        let table = match self {
            DbTables::Single(table) => table,
            DbTables::BySlot(slots) => &slots.tables[slots.random_slot(rng)?],
        };
        table.random(&mut || rng.next_u64())
    }

    /// Visits up to `count` adjacent entries from a random position.
    pub(crate) fn sample(&self, rng: &mut Rng, count: usize, visit: &mut dyn FnMut(&Entry)) {
        let slots = match self {
            DbTables::Single(table) => {
                return table.sample(&mut || rng.next_u64(), count, &mut |e| visit(&e));
            }
            DbTables::BySlot(slots) => slots,
        };
        let keys = slots.groups.iter().sum::<usize>();
        let Some(mut slot) = slots.random_slot(rng) else { return };
        let mut remaining = count.min(keys);
        while remaining > 0 {
            let batch = remaining.min(slots.counts[slot].keys);
            slots.tables[slot].sample(&mut || rng.next_u64(), batch, &mut |entry| visit(&entry));
            remaining -= batch;
            // Wrap around. The database has keys, so there is always a next slot.
            let Some(next) = slots.next_nonempty_slot(slot + 1).or_else(|| slots.next_nonempty_slot(0))
            else {
                return;
            };
            slot = next;
        }
    }

    /// Runs a step function such as [`Dict::defrag_step`], whose cursors are those of [`Dict::scan`].
    pub(crate) fn step_with(&mut self, cursor: u64, step: impl FnOnce(&mut Dict<Entry>, u64) -> u64) -> u64 {
        let slots = match self {
            DbTables::Single(table) => return step(table, cursor),
            DbTables::BySlot(slots) => slots,
        };
        let (at, slot) = split_cursor(cursor);
        match step(&mut slots.tables[slot], at) {
            0 => slots.next_nonempty_slot(slot + 1).map_or(0, |next| join_cursor(0, next)),
            at => join_cursor(at, slot),
        }
    }

    /// Returns the bytes allocated for the tables, excluding the entries.
    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            DbTables::Single(table) => table.memory_bytes(),
            DbTables::BySlot(slots) => {
                let fixed = SLOT_COUNT * (size_of::<Dict<Entry>>() + size_of::<KeyCounts>());
                fixed + slots.tables.iter().map(Dict::memory_bytes).sum::<usize>()
            }
        }
    }

    /// Pre-sizes a single table. Does nothing for per-slot tables, because the slots of the keys are unknown.
    pub(crate) fn reserve(&mut self, keys: usize) {
        if let DbTables::Single(table) = self {
            table.reserve(keys);
        }
    }

    /// Returns the combined statistics of all non-empty tables.
    pub(super) fn stats(&self) -> DictStats {
        let mut tables = self.all().iter().filter(|table| !table.is_empty()).map(Dict::stats);
        let first = tables.next().unwrap_or_default();
        tables.fold(first, DictStats::merge)
    }

    /// Returns the table and counts of a slot, or `None` if the database has no per-slot tables.
    pub(super) fn slot(&self, slot: u16) -> Option<(&Dict<Entry>, KeyCounts)> {
        let DbTables::BySlot(slots) = self else { return None };
        Some((slots.tables.get(usize::from(slot))?, slots.counts[usize::from(slot)]))
    }

    /// Returns the number of keys in the slots below `end`.
    pub(super) fn len_below(&self, end: usize) -> usize {
        let DbTables::BySlot(slots) = self else { return 0 };
        let group = end / SLOTS_PER_GROUP;
        // The tables of an empty database are not allocated.
        let rest = slots.counts.get(group * SLOTS_PER_GROUP..end).unwrap_or_default();
        slots.groups[..group].iter().sum::<usize>() + rest.iter().map(|counts| counts.keys).sum::<usize>()
    }

    /// Installs a table in a slot and returns the previous one.
    pub(crate) fn replace_slot(&mut self, slot: u16, new: SlotTable) -> SlotTable {
        let DbTables::BySlot(slots) = self else { panic!("database has no per-slot tables") };
        let (entries, counters) = slots.slot_mut(usize::from(slot));
        let counts = *counters.counts;
        counters.update(counts, new.counts);
        SlotTable { entries: std::mem::replace(entries, new.entries), counts }
    }

    /// Verifies the counts of every slot and group. Calls `count` once to recount each table that has keys.
    pub(crate) fn check(&self, mut count: impl FnMut(&Dict<Entry>) -> KeyCounts) {
        let slots = match self {
            DbTables::Single(table) => {
                count(table);
                return;
            }
            DbTables::BySlot(slots) => slots,
        };
        let mut groups = [0; SLOT_COUNT / SLOTS_PER_GROUP];
        for slot in 0..SLOT_COUNT {
            let (table, counts) = (&slots.tables[slot], &slots.counts[slot]);
            if !table.is_empty() || (counts.keys | counts.volatile | counts.volatile_fields) != 0 {
                assert_eq!(count(table), *counts, "slot counts do not match the entries");
                groups[slot / SLOTS_PER_GROUP] += counts.keys;
            }
        }
        assert_eq!(groups, slots.groups, "group counts do not match the slots");
    }
}

/// Combines a table cursor and a slot into one cursor.
fn join_cursor(at: u64, slot: usize) -> u64 {
    at * SLOT_COUNT as u64 + slot as u64
}

fn split_cursor(cursor: u64) -> (u64, usize) {
    (cursor / SLOT_COUNT as u64, (cursor % SLOT_COUNT as u64) as usize)
}
