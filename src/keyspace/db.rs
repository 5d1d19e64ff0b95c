//! One database: its entries, and the wheel that knows when they, or parts of them, are due. All knowledge
//! of tables ends here: others look up, walk, add and remove by the functions of [`Db`], which keep the
//! counts and the deadlines right.

use super::horizon::{Horizon, STEP_ENTRIES};
use super::parts::{deadline, has_deadline};
use super::tables::{Counts, Table, Tables, Tally};
use super::{Expiry, Key};
use crate::collections::dict::{Dict, DictStats, LOOKUPS_AHEAD, Lookup, Mut, Ref};
use crate::collections::hash::{hash_key, slot_in, with_slots};
use crate::collections::prefetch;
use crate::collections::wheel::Wheel;
use crate::util::rng::Rng;
use crate::value::Entry;

/// Bytes of an entry that are fetched ahead: values of 64 bytes lie in the second line (5 to 10 % of a GET).
const ENTRY_REACH: usize = 64;

/// A database.
pub struct Db {
    tables: Tables,
    all: Counts,
    /// Deadlines up to the horizon; made with the first.
    pub(super) wheel: Option<Box<Wheel>>,
    horizon: Horizon,
}

/// Takes an entry that has left its table out of all counts.
#[cold]
fn forget(all: &mut Counts, tally: Option<Tally<'_>>, entry: &Entry) {
    let gone = Counts::of(entry);
    all.change(gone, Counts::default());
    if let Some(tally) = tally {
        tally.change(gone, Counts::default());
    }
}

/// The wheel, made now if there is none.
fn wheel_in(place: &mut Option<Box<Wheel>>, now_ms: i64) -> &mut Wheel {
    place.get_or_insert_with(|| Box::new(Wheel::new(now_ms)))
}

/// What a lookup found.
pub(super) enum Live<'a> {
    Missing,
    Found(Mut<'a, Entry>),
    /// The key's time was over: it is out of the table now.
    Expired(Entry),
}

impl Default for Db {
    fn default() -> Db {
        Db {
            tables: Tables::One(Dict::new()),
            all: Counts::default(),
            wheel: None,
            horizon: Horizon::default(),
        }
    }
}

impl Db {
    /// An empty database with one table for each slot of a cluster. The hashes of the process must carry
    /// slots.
    pub fn by_slot() -> Db {
        assert!(with_slots(), "the hashes of a node carry slots from the first key on");
        Db { tables: Tables::by_slot(), ..Db::default() }
    }

    /// Empties the database; gives it as it was.
    pub(super) fn take_all(&mut self) -> Db {
        let empty = Db { tables: self.tables.like(), ..Db::default() };
        std::mem::replace(self, empty)
    }

    // ---- counts ----

    /// Number of keys, those whose time is over and that nobody has found yet included.
    pub fn len(&self) -> usize {
        self.all.keys
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of keys with an expiry.
    pub fn volatile(&self) -> usize {
        self.all.volatile
    }

    /// Number of keys that have parts with a deadline (INFO's subexpiry).
    pub fn with_volatile_parts(&self) -> usize {
        self.all.parts
    }

    /// Bytes of the tables and the wheel, without entries.
    pub fn overhead_bytes(&self) -> usize {
        self.tables.memory_bytes() + self.wheel.as_ref().map_or(0, |w| w.memory_bytes())
    }

    /// What the tables look like inside. Walks them.
    pub fn stats(&self) -> DictStats {
        self.tables.stats()
    }

    /// Makes room for so many keys, if there have been none.
    pub(super) fn expect(&mut self, keys: usize) {
        self.tables.expect(keys);
    }

    // ---- one entry ----

    /// The entry of a key, whether its time is over or not.
    #[inline]
    pub fn get(&self, key: Key<'_>) -> Option<Ref<'_, Entry>> {
        self.tables.at(key.hash).get(key.hash, key.bytes)
    }

    /// The same, to be changed. A new deadline has to be filed.
    #[inline]
    pub(super) fn get_mut(&mut self, key: Key<'_>) -> Option<Mut<'_, Entry>> {
        self.tables.open(key.hash).0.get_mut(key.hash, key.bytes)
    }

    /// The entry with this hash that `pred` accepts.
    pub(super) fn by_hash(&self, hash: u64, pred: impl FnMut(&Entry) -> bool) -> Option<Ref<'_, Entry>> {
        self.tables.at(hash).get_by_hash(hash, pred)
    }

    /// The entry of a key that is not over: whose deadline is behind `over_ms`.
    #[inline(always)]
    pub(super) fn live(&mut self, key: Key<'_>, over_ms: i64, expiry: Expiry) -> Live<'_> {
        let over = |entry: &Entry| entry.expiry().is_some_and(|t| t <= over_ms);
        let (table, tally) = self.tables.open(key.hash);
        if expiry == Expiry::Hide {
            return match table.get_mut(key.hash, key.bytes) {
                Some(entry) if !over(&entry) => Live::Found(entry),
                _ => Live::Missing,
            };
        }
        match table.get_live(key.hash, key.bytes, over) {
            Lookup::Missing => Live::Missing,
            Lookup::Live(entry) => Live::Found(entry),
            Lookup::Dead(entry) => {
                forget(&mut self.all, tally, &entry);
                Live::Expired(entry)
            }
        }
    }

    /// Adds an entry whose key is not there.
    #[inline]
    pub(super) fn insert(&mut self, hash: u64, entry: Entry, now_ms: i64) -> Mut<'_, Entry> {
        self.count(hash, Counts::default(), Counts::of(&entry));
        if let Some(at) = deadline(&entry) {
            self.file_if_near(hash, at, now_ms);
        }
        self.tables.open(hash).0.insert_new(hash, entry)
    }

    /// Takes an entry out.
    #[inline]
    pub(super) fn remove(&mut self, key: Key<'_>) -> Option<Entry> {
        let entry = self.tables.open(key.hash).0.remove(key.hash, key.bytes)?;
        self.count(key.hash, Counts::of(&entry), Counts::default());
        Some(entry)
    }

    /// Takes out the entry with this hash that `pred` accepts.
    pub(super) fn remove_by_hash(&mut self, hash: u64, pred: impl FnMut(&Entry) -> bool) -> Option<Entry> {
        let entry = self.tables.open(hash).0.remove_by_hash(hash, pred)?;
        self.count(hash, Counts::of(&entry), Counts::default());
        Some(entry)
    }

    /// Brings the memory that a key which is not there yet will touch into the cache.
    #[inline]
    pub(super) fn prefetch_insertion(&self, hash: u64) {
        self.tables.at(hash).prefetch_insertion(hash);
    }

    /// See [`super::Keyspace::prefetch`].
    #[inline(always)]
    pub(super) fn prefetch<'a>(
        keys: impl Iterator<Item = (&'a Db, u64)> + Clone,
    ) -> [Option<Ref<'a, Entry>>; LOOKUPS_AHEAD] {
        let lookups = keys.map(|(db, hash)| (db.tables.at(hash), hash));
        if with_slots() {
            // There are too many tables for them to be in the cache.
            lookups.clone().for_each(|(table, _)| prefetch(table));
            lookups.clone().for_each(|(table, hash)| table.prefetch_directory(hash));
        }
        Dict::prefetch_all(lookups, ENTRY_REACH)
    }

    // ---- many entries ----

    /// All entries.
    pub fn iter(&self) -> impl Iterator<Item = Ref<'_, Entry>> {
        self.tables.iter()
    }

    /// Visits about `count` entries from `cursor` on and gives the cursor to go on from; 0 is start and end.
    pub(super) fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&Entry)) -> u64 {
        self.tables.scan(cursor, count, visit)
    }

    /// A random entry; all are equally likely.
    pub(super) fn random(&self, rng: &mut Rng) -> Option<Ref<'_, Entry>> {
        self.tables.random(rng)
    }

    /// Visits some entries that lie together at a random place.
    pub(super) fn sample(&self, rng: &mut Rng, count: usize, visit: &mut dyn FnMut(&Entry)) {
        self.tables.sample(rng, count, visit);
    }

    /// Lets `step` move blocks of the table at a cursor, and gives the cursor to go on from, as `scan` does.
    pub(super) fn relocate_by(
        &mut self,
        cursor: u64,
        step: impl FnOnce(&mut Dict<Entry>, u64) -> u64,
    ) -> u64 {
        self.tables.relocate_by(cursor, step)
    }

    // ---- deadlines ----

    /// Notes a key's new expiry. A key whose deadline was not brought forward keeps its place: the wheel asks
    /// again when the old one fires.
    #[inline]
    pub(super) fn file(&mut self, hash: u64, old: Option<i64>, new: Option<i64>, now_ms: i64) {
        if old != new {
            let volatile =
                |at: Option<i64>| Counts { volatile: usize::from(at.is_some()), ..Counts::default() };
            self.refile(hash, (old, volatile(old)), (new, volatile(new)), now_ms);
        }
    }

    /// Notes that the earliest deadline of the parts of an entry is another one.
    #[inline]
    pub(super) fn refile_parts(&mut self, hash: u64, old: Option<i64>, new: Option<i64>, now_ms: i64) {
        if old != new {
            let parts = |at: Option<i64>| Counts { parts: usize::from(at.is_some()), ..Counts::default() };
            self.refile(hash, (old, parts(old)), (new, parts(new)), now_ms);
        }
    }

    fn refile(&mut self, hash: u64, old: (Option<i64>, Counts), new: (Option<i64>, Counts), now_ms: i64) {
        self.count(hash, old.1, new.1);
        if let Some(at) = new.0
            && old.0.is_none_or(|old| at < old)
        {
            self.file_if_near(hash, at, now_ms);
        }
    }

    #[inline]
    fn count(&mut self, hash: u64, less: Counts, more: Counts) {
        self.all.change(less, more);
        if let (_, Some(tally)) = self.tables.open(hash) {
            tally.change(less, more);
        }
    }

    fn file_if_near(&mut self, hash: u64, at_ms: i64, now_ms: i64) {
        self.horizon.draw_near(self.all, now_ms);
        if self.horizon.covers(at_ms) {
            wheel_in(&mut self.wheel, now_ms).file(hash, at_ms);
        }
    }

    /// How far ahead the wheel knows deadlines.
    pub(super) fn horizon(&self) -> Horizon {
        self.horizon
    }

    /// When [`Db::look_ahead`] has work.
    #[inline]
    pub(super) fn look_ahead_ms(&self, now_ms: i64) -> Option<i64> {
        self.horizon.due_ms(self.all, now_ms)
    }

    /// Files some of the deadlines that have come near, if that is due.
    pub(super) fn look_ahead(&mut self, now_ms: i64) {
        if self.look_ahead_ms(now_ms).is_some_and(|due_ms| due_ms <= now_ms) {
            self.walk_on(now_ms);
        }
    }

    /// A step of the walk at once, if volatile keys have become rare: eviction looks for them in the wheel,
    /// and may be quicker than the walk. False if there is nothing to do.
    pub(super) fn file_rare(&mut self, now_ms: i64) -> bool {
        let is_due = self.volatile() > 0 && self.horizon.is_receding(self.all);
        if is_due {
            self.walk_on(now_ms);
        }
        is_due
    }

    /// The hash of an entry in the wheel that `is_it` accepts.
    pub(super) fn find_filed(&mut self, is_it: impl Fn(u64, &Entry) -> bool) -> Option<u64> {
        let (wheel, tables) = (self.wheel.as_mut()?, &self.tables);
        wheel.forget_first(&mut |hash| tables.at(hash).get_by_hash(hash, has_deadline).is_none());
        wheel.find(&mut |hash| tables.at(hash).get_by_hash(hash, |entry| is_it(hash, entry)).is_some())
    }

    fn walk_on(&mut self, now_ms: i64) {
        let walk = self.horizon.begin_step(self.all, now_ms);
        let cursor = self.tables.scan(walk.cursor, STEP_ENTRIES, &mut |entry| {
            if let Some(at) = deadline(entry).filter(|at| *at > walk.from_ms && self.horizon.covers(*at)) {
                wheel_in(&mut self.wheel, now_ms).file(hash_key(entry.key()), at);
            }
        });
        self.horizon.end_step(walk, cursor, now_ms);
    }

    // ---- slots, in a database that is kept by slot ----

    /// Number of keys in a slot.
    pub fn slot_len(&self, slot: u16) -> usize {
        self.tables.slot(slot).map_or(0, |(_, counts)| counts.keys)
    }

    /// Up to `max` keys of a slot.
    pub fn slot_keys(&self, slot: u16, max: usize) -> Vec<Box<[u8]>> {
        let table = self.tables.slot(slot).map(|(table, _)| table);
        table.into_iter().flatten().take(max).map(|entry| entry.key().into()).collect()
    }

    /// Takes everything out of a slot. Deadlines are forgotten when the wheel comes upon them.
    pub fn take_slot(&mut self, slot: u16) -> Table {
        let table = self.tables.exchange(slot, Table::default());
        self.all.change(table.counts, Counts::default());
        table
    }

    /// Fills an empty slot. Walks over the entries if some of them have deadlines.
    pub fn put_slot(&mut self, slot: u16, table: Table, now_ms: i64) {
        if table.counts.volatile + table.counts.parts > 0 {
            for entry in &table.entries {
                let hash = hash_key(entry.key());
                debug_assert_eq!(slot_in(hash), usize::from(slot), "a table is put in the slot of its keys");
                if let Some(at) = deadline(&entry) {
                    self.file_if_near(hash, at, now_ms);
                }
            }
        }
        self.all.change(Counts::default(), table.counts);
        let old = self.tables.exchange(slot, table);
        assert!(old.is_empty(), "a slot is filled when it is empty");
    }

    /// Checks that the counts are right (walks small databases only).
    pub(super) fn check_invariants(&self) {
        if self.len() > 1000 {
            return;
        }
        let count = |entries: &mut dyn Iterator<Item = Ref<'_, Entry>>| {
            entries.fold(Counts::default(), |mut sum, entry| {
                sum.change(Counts::default(), Counts::of(&entry));
                sum
            })
        };
        assert_eq!(count(&mut self.iter()), self.all, "entries are counted");
        self.tables.check(|table| count(&mut table.iter()));
    }
}
