//! Where the entries of a database lie: in one table, or, in a node of a cluster, in one table for each
//! slot, so that a slot can be counted, listed, taken out and put in without a look at the others. A hash
//! alone says which (see `collections::hash`). Only `db` knows these tables; it adds what deadlines need.

use crate::collections::dict::{Dict, DictStats, Ref};
use crate::collections::hash::slot_in;
use crate::util::crc::SLOTS;
use crate::util::rng::Rng;
use crate::value::{Entry, next_part_expiry};

const SLOT_COUNT: usize = SLOTS as usize;
/// Slots whose keys are counted together, so that a walk passes over empty ones quickly.
const GROUP: usize = 128;

/// What is counted of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// Entries.
    pub keys: usize,
    /// Those with an expiry.
    pub volatile: usize,
    /// Those that have parts with a deadline.
    pub parts: usize,
}

impl Counts {
    /// One entry.
    #[inline]
    pub fn of(entry: &Entry) -> Counts {
        let volatile = usize::from(entry.expiry().is_some());
        Counts { keys: 1, volatile, parts: usize::from(next_part_expiry(entry).is_some()) }
    }

    /// Counts what is there now instead of what was.
    #[inline]
    pub fn change(&mut self, less: Counts, more: Counts) {
        self.keys = self.keys + more.keys - less.keys;
        self.volatile = self.volatile + more.volatile - less.volatile;
        self.parts = self.parts + more.parts - less.parts;
    }
}

/// The entries of one slot.
#[derive(Default)]
pub struct Table {
    pub(super) entries: Dict<Entry>,
    pub(super) counts: Counts,
}

impl Table {
    /// Number of keys.
    pub fn len(&self) -> usize {
        self.counts.keys
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The entries of a database.
pub(super) enum Tables {
    One(Dict<Entry>),
    BySlot(Box<Slots>),
}

/// One table for each slot.
pub(super) struct Slots {
    tables: Box<[Dict<Entry>]>,
    counts: Box<[Counts]>,
    /// Keys in each [`GROUP`] of slots.
    groups: [usize; SLOT_COUNT / GROUP],
}

/// The counts that a slot's entries are in.
pub(super) struct Tally<'a> {
    counts: &'a mut Counts,
    group: &'a mut usize,
}

impl Tally<'_> {
    pub fn change(self, less: Counts, more: Counts) {
        self.counts.change(less, more);
        *self.group = *self.group + more.keys - less.keys;
    }
}

impl Slots {
    fn new() -> Box<Slots> {
        let tables = (0..SLOT_COUNT).map(|_| Dict::new()).collect();
        let counts = vec![Counts::default(); SLOT_COUNT].into();
        Box::new(Slots { tables, counts, groups: [0; SLOT_COUNT / GROUP] })
    }

    /// A slot's table and its tally, borrowed apart.
    fn open(&mut self, slot: usize) -> (&mut Dict<Entry>, Tally<'_>) {
        let tally = Tally { counts: &mut self.counts[slot], group: &mut self.groups[slot / GROUP] };
        (&mut self.tables[slot], tally)
    }

    /// The first slot from this one on that has keys.
    fn filled_from(&self, mut slot: usize) -> Option<usize> {
        while slot < SLOT_COUNT {
            if self.counts[slot].keys > 0 {
                return Some(slot);
            }
            slot += 1;
            while slot.is_multiple_of(GROUP) && self.groups.get(slot / GROUP) == Some(&0) {
                slot += GROUP;
            }
        }
        None
    }

    /// The slot of the key with this number, if keys are counted from slot 0 on.
    fn slot_of_key(&self, mut number: usize) -> Option<usize> {
        let passed = |keys: usize, number: &mut usize| {
            let passed = *number >= keys;
            *number -= if passed { keys } else { 0 };
            passed
        };
        let group = self.groups.iter().position(|keys| !passed(*keys, &mut number))?;
        let slots = &self.counts[group * GROUP..][..GROUP];
        slots.iter().position(|counts| !passed(counts.keys, &mut number)).map(|slot| group * GROUP + slot)
    }

    /// The slot of a random key; all keys are equally likely.
    fn random_slot(&self, rng: &mut Rng) -> Option<usize> {
        let keys = self.groups.iter().sum::<usize>();
        self.slot_of_key(rng.below(keys.max(1) as u64) as usize)
    }
}

impl Tables {
    /// Tables of this shape without entries.
    pub fn like(&self) -> Tables {
        match self {
            Tables::One(_) => Tables::One(Dict::new()),
            Tables::BySlot(_) => Tables::by_slot(),
        }
    }

    /// One table for each slot.
    pub fn by_slot() -> Tables {
        Tables::BySlot(Slots::new())
    }

    /// The table that a hash belongs to.
    #[inline]
    pub fn at(&self, hash: u64) -> &Dict<Entry> {
        match self {
            Tables::One(table) => table,
            Tables::BySlot(slots) => &slots.tables[slot_in(hash)],
        }
    }

    /// The same, to be changed, and where its entries are counted if it is one of many.
    #[inline]
    pub fn open(&mut self, hash: u64) -> (&mut Dict<Entry>, Option<Tally<'_>>) {
        match self {
            Tables::One(table) => (table, None),
            Tables::BySlot(slots) => {
                let (table, tally) = slots.open(slot_in(hash));
                (table, Some(tally))
            }
        }
    }

    fn all(&self) -> &[Dict<Entry>] {
        match self {
            Tables::One(table) => std::slice::from_ref(table),
            Tables::BySlot(slots) => &slots.tables,
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = Ref<'_, Entry>> {
        self.all().iter().flat_map(|table| table.iter())
    }

    /// As [`Dict::scan`]; in front of the place in a table, the cursor names the slot.
    pub fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&Entry)) -> u64 {
        let slots = match self {
            Tables::One(table) => return table.scan(cursor, count, &mut |entry| visit(&entry)),
            Tables::BySlot(slots) => slots,
        };
        let (mut at, mut slot) = split(cursor);
        let mut visited = 0;
        loop {
            let left = count.max(1) - visited;
            at = slots.tables[slot].scan(at, left, &mut |entry| {
                visited += 1;
                visit(&entry);
            });
            if at == 0 {
                let Some(next) = slots.filled_from(slot + 1) else { return 0 };
                slot = next;
            }
            if at != 0 || visited >= count {
                return joined(at, slot);
            }
        }
    }

    /// A random entry; all are equally likely.
    pub fn random(&self, rng: &mut Rng) -> Option<Ref<'_, Entry>> {
        let table = match self {
            Tables::One(table) => table,
            Tables::BySlot(slots) => &slots.tables[slots.random_slot(rng)?],
        };
        table.random(&mut || rng.next_u64())
    }

    /// Some entries that lie together at a random place.
    pub fn sample(&self, rng: &mut Rng, count: usize, visit: &mut dyn FnMut(&Entry)) {
        let slots = match self {
            Tables::One(table) => return table.sample(&mut || rng.next_u64(), count, &mut |e| visit(&e)),
            Tables::BySlot(slots) => slots,
        };
        let keys = slots.groups.iter().sum::<usize>();
        let Some(mut slot) = slots.random_slot(rng) else { return };
        let mut left = count.min(keys);
        while left > 0 {
            let some = left.min(slots.counts[slot].keys);
            slots.tables[slot].sample(&mut || rng.next_u64(), some, &mut |entry| visit(&entry));
            left -= some;
            // Around the end; there are keys, so there is a next slot.
            let Some(next) = slots.filled_from(slot + 1).or_else(|| slots.filled_from(0)) else { return };
            slot = next;
        }
    }

    /// A step such as [`Dict::relocate_some`], with cursors as those of [`Tables::scan`].
    pub fn relocate_by(&mut self, cursor: u64, step: impl FnOnce(&mut Dict<Entry>, u64) -> u64) -> u64 {
        let slots = match self {
            Tables::One(table) => return step(table, cursor),
            Tables::BySlot(slots) => slots,
        };
        let (at, slot) = split(cursor);
        match step(&mut slots.tables[slot], at) {
            0 => slots.filled_from(slot + 1).map_or(0, |next| joined(0, next)),
            at => joined(at, slot),
        }
    }

    /// Bytes without the entries.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Tables::One(table) => table.memory_bytes(),
            Tables::BySlot(slots) => {
                let own = SLOT_COUNT * (size_of::<Dict<Entry>>() + size_of::<Counts>());
                own + slots.tables.iter().map(Dict::memory_bytes).sum::<usize>()
            }
        }
    }

    /// Makes room for so many keys that are to come. Of slots nobody knows which are meant.
    pub fn expect(&mut self, keys: usize) {
        if let Tables::One(table) = self {
            table.expect(keys);
        }
    }

    /// The look inside.
    pub fn stats(&self) -> DictStats {
        let mut tables = self.all().iter().filter(|table| !table.is_empty()).map(Dict::stats);
        let first = tables.next().unwrap_or_default();
        tables.fold(first, DictStats::and)
    }

    /// The table and the counts of a slot; none if the database is not kept by slot.
    pub fn slot(&self, slot: u16) -> Option<(&Dict<Entry>, Counts)> {
        let Tables::BySlot(slots) = self else { return None };
        Some((slots.tables.get(usize::from(slot))?, slots.counts[usize::from(slot)]))
    }

    /// Puts a table in a slot and gives the one that was there.
    pub fn exchange(&mut self, slot: u16, new: Table) -> Table {
        let Tables::BySlot(slots) = self else { panic!("only a database that is kept by slot has slots") };
        let (entries, tally) = slots.open(usize::from(slot));
        let counts = *tally.counts;
        tally.change(counts, new.counts);
        Table { entries: std::mem::replace(entries, new.entries), counts }
    }

    /// Checks the counts of each slot, given a way to count.
    pub fn check(&self, count: impl Fn(&Dict<Entry>) -> Counts) {
        if let Tables::BySlot(slots) = self {
            for (table, counts) in slots.tables.iter().zip(&slots.counts) {
                assert_eq!(count(table), *counts, "the entries of a slot are counted");
            }
            let sums = slots.counts.chunks(GROUP).map(|group| group.iter().map(|c| c.keys).sum::<usize>());
            assert!(sums.eq(slots.groups), "the keys of a group are counted");
        }
    }
}

/// A place in the table of a slot, as one cursor.
fn joined(at: u64, slot: usize) -> u64 {
    at * SLOT_COUNT as u64 + slot as u64
}

fn split(cursor: u64) -> (u64, usize) {
    (cursor / SLOT_COUNT as u64, (cursor % SLOT_COUNT as u64) as usize)
}
