//! One database: its entries, and the timing wheel that schedules the expiry of keys and hash fields. All
//! access to the hash tables goes through [`Db`], which keeps the key counts and the wheel consistent with
//! the tables.
//!
//! Before a method modifies or removes an entry, it must pass the entry to the write barriers of `snapshot`
//! and `listing`, and to the open views.

use super::blessed::BlessedKeys;
use super::expire_window::{ExpireWindow, REFILL_STEP_ENTRIES};
use super::field_expire::{earliest_expiry, has_any_ttl};
use super::listing::Listing;
use super::series::{index_entry, unindex_entry};
use super::slot_tables::{DbTables, KeyCounts, SlotCounters, SlotTable};
use super::snapshot::{Barrier, DbScan, OpenViews};
use super::{ExpirePolicy, HashedKey};
use crate::value::cold::{StoredEntry, StoredRef};
use crate::value::{Entry, timeseries};
use aikv_collections::dict::{Dict, DictLookup, DictMut, DictRef, DictStats, PREFETCH_BATCH_SIZE};
use aikv_collections::hash::{hash_key, hashes_embed_slots, slot_of_hash};
use aikv_collections::prefetch;
use aikv_collections::timing_wheel::TimingWheel;
use aikv_sys::util::rng::Rng;
use aikv_timeseries::LabelIndex;

/// Bytes of an entry to prefetch. A 64-byte value extends into the second cache line, and prefetching that
/// line saves 5 to 10% of a GET.
const ENTRY_PREFETCH_BYTES: usize = 64;

/// A logical database, as selected by SELECT.
pub struct Db {
    tables: DbTables,
    totals: KeyCounts,
    /// Holds the expire times that fall within `expire_window`. Allocated when the first expire time is
    /// scheduled.
    pub(super) wheel: Option<Box<TimingWheel>>,
    expire_window: ExpireWindow,
    pub(super) snapshot: DbScan,
    listing: Option<Box<Listing>>,
    pub(super) views: OpenViews,
    /// Indexes time series by their labels. A series is in this index if and only if it is in `tables`.
    pub(super) labels: LabelIndex,
    pub(super) blessed: BlessedKeys,
    /// The position of [`Db::sweep`].
    sweep_cursor: u64,
}

/// Updates the database and slot counts after an entry was removed from its table.
#[cold]
fn uncount(totals: &mut KeyCounts, slot_counts: Option<SlotCounters<'_>>, entry: &Entry) {
    let removed = KeyCounts::of(entry);
    totals.update(removed, KeyCounts::default());
    if let Some(slot_counts) = slot_counts {
        slot_counts.update(removed, KeyCounts::default());
    }
}

/// Returns the wheel, creating it if necessary.
fn ensure_wheel(wheel: &mut Option<Box<TimingWheel>>, now_ms: i64) -> &mut TimingWheel {
    wheel.get_or_insert_with(|| Box::new(TimingWheel::new(now_ms)))
}

/// The result of a lookup that checks for expiry.
pub(super) enum EntryLookup<'a> {
    Missing,
    Found(DictMut<'a, Entry>),
    /// The key had expired and has been removed from the table.
    Expired(Entry),
}

impl Default for Db {
    fn default() -> Db {
        Db {
            tables: DbTables::Single(Dict::new()),
            totals: KeyCounts::default(),
            wheel: None,
            expire_window: ExpireWindow::default(),
            snapshot: DbScan::default(),
            listing: None,
            views: OpenViews::default(),
            labels: LabelIndex::default(),
            blessed: BlessedKeys::default(),
            sweep_cursor: 0,
        }
    }
}

impl Db {
    /// Creates an empty database with one table per hash slot. Key hashes must already embed the slot.
    pub(crate) fn by_slot() -> Db {
        assert!(hashes_embed_slots(), "slot hashes must be enabled before creating per-slot tables");
        Db { tables: DbTables::by_slot(), ..Db::default() }
    }

    /// Empties the database and returns its previous contents.
    pub(super) fn take_all(&mut self) -> Db {
        let empty = Db { tables: self.tables.empty_like(), ..Db::default() };
        std::mem::replace(self, empty)
    }

    // ---- counts ----

    /// Returns the number of keys, including expired keys that have not been deleted yet.
    pub fn len(&self) -> usize {
        self.totals.keys
    }

    /// Returns true if no key is stored, not even an expired one.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of keys with a TTL.
    pub fn volatile(&self) -> usize {
        self.totals.volatile
    }

    /// Returns the number of hashes and sets that have fields or members with a TTL (`subexpiry` in INFO).
    pub fn with_volatile_fields(&self) -> usize {
        self.totals.volatile_fields
    }

    /// Returns the index of the keys that eviction spares.
    pub fn blessed(&self) -> &BlessedKeys {
        &self.blessed
    }

    /// Returns the bytes allocated for the tables, the wheel and the indexes, excluding the entries.
    pub fn overhead_bytes(&self) -> usize {
        self.tables.memory_bytes()
            + self.wheel.as_ref().map_or(0, |w| w.memory_bytes())
            + self.labels.memory_bytes()
            + self.blessed.memory_bytes()
    }

    /// Computes hash table statistics by traversing all tables.
    pub fn stats(&self) -> DictStats {
        self.tables.stats()
    }

    /// Pre-sizes a database that has never held keys.
    pub(super) fn reserve(&mut self, keys: usize) {
        self.tables.reserve(keys);
    }

    // ---- single entries ----

    /// Returns the entry for a key, even if it has expired.
    #[inline]
    pub fn find(&self, key: HashedKey<'_>) -> Option<StoredRef<'_>> {
        self.get(key).map(StoredEntry::new)
    }

    /// Like [`Db::find`], but the entry may be cold. Such entries must not leave the `keyspace` module.
    #[inline]
    pub(super) fn get(&self, key: HashedKey<'_>) -> Option<DictRef<'_, Entry>> {
        self.tables.table(key.hash).get(key.hash, key.bytes)
    }

    /// Mutable version of [`Db::get`]. The caller must schedule any new expire time.
    #[inline]
    pub(super) fn get_mut(&mut self, key: HashedKey<'_>) -> Option<DictMut<'_, Entry>> {
        self.before_change(key, Barrier::Update);
        self.tables.table_mut(key.hash).0.get_mut(key.hash, key.bytes)
    }

    /// Like [`Db::get_mut`], but without the write barrier. The caller may change how the value is stored,
    /// but not what a client would read.
    pub(super) fn get_unchanged(&mut self, key: HashedKey<'_>) -> Option<DictMut<'_, Entry>> {
        self.tables.table_mut(key.hash).0.get_mut(key.hash, key.bytes)
    }

    /// See [`super::Keyspace::set_blessed`].
    pub(super) fn set_blessed(&mut self, key: HashedKey<'_>, is_blessed: bool) {
        self.before_change(key, Barrier::Update);
        let mut entry =
            self.tables.table_mut(key.hash).0.get_mut(key.hash, key.bytes).expect("key must exist");
        self.blessed.remove(&entry);
        entry.set_blessed(is_blessed);
        self.blessed.add(&entry);
    }

    /// Lets a running snapshot, listing or query capture the key before it changes.
    #[inline(always)]
    pub(super) fn before_change(&mut self, key: HashedKey<'_>, barrier: Barrier) {
        if self.snapshot.is_capturing() | self.listing.is_some() | !self.views.is_empty() {
            self.capture(key, barrier);
        }
    }

    #[cold]
    #[inline(never)]
    fn capture(&mut self, key: HashedKey<'_>, barrier: Barrier) {
        self.views.forget_closed();
        if let Some(mut entry) = self.tables.table_mut(key.hash).0.get_mut(key.hash, key.bytes) {
            self.views.before_change(key.hash, &entry);
            self.snapshot.before_change(&mut entry, barrier);
        }
        if let Some(listing) = &mut self.listing
            && let Some(entry) = self.tables.table(key.hash).get(key.hash, key.bytes)
        {
            match barrier {
                Barrier::Remove => listing.on_removed(key.hash, &entry),
                _ => listing.before_change(key.hash, &entry),
            }
        }
    }

    /// Returns the entry that has this hash and satisfies `pred`.
    pub(super) fn get_by_hash(
        &self,
        hash: u64,
        pred: impl FnMut(&Entry) -> bool,
    ) -> Option<DictRef<'_, Entry>> {
        self.tables.table(hash).get_by_hash(hash, pred)
    }

    /// Like [`Db::lookup_for_read`], but the caller may modify the entry.
    #[inline(always)]
    pub(super) fn lookup(
        &mut self,
        key: HashedKey<'_>,
        cutoff_ms: i64,
        policy: ExpirePolicy,
    ) -> EntryLookup<'_> {
        self.before_change(key, Barrier::Write);
        self.lookup_for_read(key, cutoff_ms, policy)
    }

    /// Looks up a key, treating it as expired if its expire time is at or before `cutoff_ms`. Removes an
    /// expired entry unless the policy is `Hide`. The caller may modify only the LRU or LFU field.
    #[inline(always)]
    pub(super) fn lookup_for_read(
        &mut self,
        key: HashedKey<'_>,
        cutoff_ms: i64,
        policy: ExpirePolicy,
    ) -> EntryLookup<'_> {
        let is_expired = |entry: &Entry| entry.expiry().is_some_and(|t| t <= cutoff_ms);
        let (table, slot_counts) = self.tables.table_mut(key.hash);
        if policy == ExpirePolicy::Hide {
            return match table.get_mut(key.hash, key.bytes) {
                Some(entry) if !is_expired(&entry) => EntryLookup::Found(entry),
                _ => EntryLookup::Missing,
            };
        }
        match table.get_live(key.hash, key.bytes, is_expired) {
            DictLookup::Missing => EntryLookup::Missing,
            DictLookup::Live(entry) => EntryLookup::Found(entry),
            DictLookup::Dead(mut entry) => {
                self.views.before_change(key.hash, &entry);
                self.snapshot.before_change(&mut entry, Barrier::LazyExpire);
                if let Some(listing) = &mut self.listing {
                    listing.on_removed(key.hash, &entry);
                }
                uncount(&mut self.totals, slot_counts, &entry);
                unindex_entry(&mut self.labels, &entry);
                self.blessed.remove(&entry);
                EntryLookup::Expired(entry)
            }
        }
    }

    /// Inserts an entry whose key must not be in the table.
    #[inline]
    pub(super) fn insert(&mut self, hash: u64, mut entry: Entry, now_ms: i64) -> DictMut<'_, Entry> {
        entry.set_epoch(self.snapshot.epoch());
        self.update_counts(hash, KeyCounts::default(), KeyCounts::of(&entry));
        if let Some(at) = earliest_expiry(&entry) {
            self.schedule_if_in_window(hash, at, now_ms);
        }
        index_entry(&mut self.labels, &entry);
        self.blessed.add(&entry);
        if let Some(listing) = &mut self.listing {
            listing.on_inserted(hash, entry.key());
        }
        self.tables.table_mut(hash).0.insert_new(hash, entry)
    }

    /// Removes and returns an entry, even if it has expired.
    #[inline]
    pub(super) fn remove(&mut self, key: HashedKey<'_>) -> Option<Entry> {
        self.before_change(key, Barrier::Remove);
        let entry = self.tables.table_mut(key.hash).0.remove(key.hash, key.bytes)?;
        self.update_counts(key.hash, KeyCounts::of(&entry), KeyCounts::default());
        unindex_entry(&mut self.labels, &entry);
        self.blessed.remove(&entry);
        Some(entry)
    }

    /// Removes and returns the entry that has this hash and satisfies `pred`.
    pub(super) fn remove_by_hash(&mut self, hash: u64, pred: impl FnMut(&Entry) -> bool) -> Option<Entry> {
        let mut entry = self.tables.table_mut(hash).0.remove_by_hash(hash, pred)?;
        if !self.views.is_empty() {
            self.views.before_change(hash, &entry);
        }
        if self.snapshot.is_capturing() {
            self.snapshot.before_change(&mut entry, Barrier::RemoveByHash);
        }
        if let Some(listing) = &mut self.listing {
            listing.on_removed(hash, &entry);
        }
        self.update_counts(hash, KeyCounts::of(&entry), KeyCounts::default());
        unindex_entry(&mut self.labels, &entry);
        self.blessed.remove(&entry);
        Some(entry)
    }

    /// Prefetches the memory needed to insert a new key.
    #[inline]
    pub(super) fn prefetch_insertion(&self, hash: u64) {
        self.tables.table(hash).prefetch_insertion(hash);
    }

    /// See [`super::Keyspace::prefetch`].
    #[inline(always)]
    pub(super) fn prefetch<'a>(
        keys: impl Iterator<Item = (&'a Db, u64)> + Clone,
    ) -> [Option<DictRef<'a, Entry>>; PREFETCH_BATCH_SIZE] {
        let lookups = keys.map(|(db, hash)| (db.tables.table(hash), hash));
        if hashes_embed_slots() {
            // Prefetch the table structs and directories first. There are too many per-slot tables for them
            // to stay cached.
            for (table, _) in lookups.clone() {
                prefetch(table);
            }
            for (table, hash) in lookups.clone() {
                table.prefetch_directory(hash);
            }
        }
        Dict::prefetch_all(lookups, ENTRY_PREFETCH_BYTES)
    }

    // ---- iteration and sampling ----

    /// Iterates over all stored entries, including expired ones, in no defined order.
    pub(super) fn iter(&self) -> impl Iterator<Item = DictRef<'_, Entry>> {
        self.tables.iter()
    }

    /// Visits about `count` entries from `cursor` onward and returns the next cursor; 0 is both the start and
    /// the end.
    pub(crate) fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(StoredEntry<&Entry>)) -> u64 {
        self.tables.scan(cursor, count, &mut |entry| visit(StoredEntry::new(entry)))
    }

    /// Returns a uniformly random entry.
    pub(super) fn random(&self, rng: &mut Rng) -> Option<DictRef<'_, Entry>> {
        self.tables.random(rng)
    }

    /// Visits up to `count` adjacent entries from a random position.
    pub(super) fn sample(&self, rng: &mut Rng, count: usize, visit: &mut dyn FnMut(&Entry)) {
        self.tables.sample(rng, count, visit);
    }

    /// Returns the hash of an unblessed, matching entry among about `count`. A call that finds none moves on,
    /// so repeated calls find even a single match.
    pub(super) fn sweep(&mut self, count: usize, is_match: impl Fn(u64, &Entry) -> bool) -> Option<u64> {
        let mut found = None;
        let next = self.tables.scan(self.sweep_cursor, count, &mut |entry| {
            if found.is_none() && !entry.is_blessed() {
                found = Some(hash_key(entry.key())).filter(|hash| is_match(*hash, entry));
            }
        });
        if found.is_none() {
            self.sweep_cursor = next;
        }
        found
    }

    /// Advances the snapshot's scan by about `count` entries.
    pub(super) fn scan_for_snapshot(&mut self, count: usize) {
        let cursor = self.tables.step_with(self.snapshot.cursor(), |table, at| {
            table.scan_pinned(at, count, &mut |entry| self.snapshot.save(entry))
        });
        self.snapshot.advance(cursor);
    }

    /// Starts the listing that `create` makes from the tables.
    pub(super) fn start_listing(&mut self, create: impl FnOnce(&DbTables) -> Listing) {
        self.listing = Some(Box::new(create(&self.tables)));
    }

    pub(super) fn listing_and_tables(&mut self) -> Option<(&mut Listing, &mut DbTables)> {
        Some((self.listing.as_deref_mut()?, &mut self.tables))
    }

    pub(super) fn has_listing(&self) -> bool {
        self.listing.is_some()
    }

    pub(super) fn take_listing(&mut self) -> Option<Box<Listing>> {
        self.listing.take()
    }

    /// Runs the defrag function `step` on the table at `cursor` and returns the next cursor, as `scan` does.
    /// `step` must not change any contents.
    pub(super) fn step_with(&mut self, cursor: u64, step: impl FnOnce(&mut Dict<Entry>, u64) -> u64) -> u64 {
        self.tables.step_with(cursor, step)
    }

    // ---- expire times ----

    /// Updates the counts and the wheel after a key's expire time changed. A later time needs no new wheel
    /// item, because the existing item is rescheduled when it becomes due.
    #[inline]
    pub(super) fn update_key_expiry(&mut self, hash: u64, old: Option<i64>, new: Option<i64>, now_ms: i64) {
        if old != new {
            if self.blessed.count() > 0 && self.get_by_hash(hash, Entry::is_blessed).is_some() {
                self.blessed.volatile += usize::from(new.is_some());
                self.blessed.volatile -= usize::from(old.is_some());
            }
            let volatile =
                |at: Option<i64>| KeyCounts { volatile: usize::from(at.is_some()), ..KeyCounts::default() };
            self.reschedule(hash, (old, volatile(old)), (new, volatile(new)), now_ms);
        }
    }

    /// Updates the counts and the wheel after the earliest expire time of an entry's hash fields changed.
    #[inline]
    pub(super) fn update_field_expiry(&mut self, hash: u64, old: Option<i64>, new: Option<i64>, now_ms: i64) {
        if old != new {
            let field_counts = |at: Option<i64>| KeyCounts {
                volatile_fields: usize::from(at.is_some()),
                ..KeyCounts::default()
            };
            self.reschedule(hash, (old, field_counts(old)), (new, field_counts(new)), now_ms);
        }
    }

    fn reschedule(
        &mut self,
        hash: u64,
        old: (Option<i64>, KeyCounts),
        new: (Option<i64>, KeyCounts),
        now_ms: i64,
    ) {
        self.update_counts(hash, old.1, new.1);
        if let Some(at) = new.0
            && old.0.is_none_or(|old| at < old)
        {
            self.schedule_if_in_window(hash, at, now_ms);
        }
    }

    #[inline]
    fn update_counts(&mut self, hash: u64, removed: KeyCounts, added: KeyCounts) {
        self.totals.update(removed, added);
        if let (_, Some(slot_counts)) = self.tables.table_mut(hash) {
            slot_counts.update(removed, added);
        }
    }

    fn schedule_if_in_window(&mut self, hash: u64, at_ms: i64, now_ms: i64) {
        self.expire_window.maybe_bound(self.totals, now_ms);
        if self.expire_window.covers(at_ms) {
            ensure_wheel(&mut self.wheel, now_ms).schedule(hash, at_ms);
        }
    }

    /// Returns how far ahead the wheel holds expire times.
    pub(super) fn expire_window(&self) -> ExpireWindow {
        self.expire_window
    }

    /// Returns when [`Db::maybe_refill_wheel`] next has work.
    #[inline]
    pub(super) fn next_refill_ms(&self, now_ms: i64) -> Option<i64> {
        self.expire_window.due_ms(self.totals, now_ms)
    }

    /// Runs one step of the scan that schedules upcoming expire times, if a step is due.
    pub(super) fn maybe_refill_wheel(&mut self, now_ms: i64) {
        if self.next_refill_ms(now_ms).is_some_and(|due_ms| due_ms <= now_ms) {
            self.refill_step(now_ms);
        }
    }

    /// Runs a refill step immediately if volatile keys have become rare. When they are rare, eviction takes
    /// its candidates from the wheel and could empty it faster than the periodic refill steps fill it.
    /// Returns false if there was nothing to do.
    pub(super) fn refill_if_volatile_rare(&mut self, now_ms: i64) -> bool {
        let is_due = self.volatile() > 0 && self.expire_window.should_become_unbounded(self.totals);
        if is_due {
            self.refill_step(now_ms);
        }
        is_due
    }

    /// Returns the hash of the first entry in the wheel that satisfies `is_match`.
    pub(super) fn find_scheduled(&mut self, is_match: impl Fn(u64, &Entry) -> bool) -> Option<u64> {
        let (wheel, tables) = (self.wheel.as_mut()?, &self.tables);
        wheel.discard_leading_stale(&mut |hash| tables.table(hash).get_by_hash(hash, has_any_ttl).is_none());
        wheel.find(&mut |hash| tables.table(hash).get_by_hash(hash, |entry| is_match(hash, entry)).is_some())
    }

    fn refill_step(&mut self, now_ms: i64) {
        let scan = self.expire_window.start_step(self.totals, now_ms);
        let cursor = self.tables.scan(scan.cursor, REFILL_STEP_ENTRIES, &mut |entry| {
            if let Some(at) =
                earliest_expiry(entry).filter(|at| *at > scan.from_ms && self.expire_window.covers(*at))
            {
                ensure_wheel(&mut self.wheel, now_ms).schedule(hash_key(entry.key()), at);
            }
        });
        self.expire_window.end_step(scan, cursor, now_ms);
    }

    // ---- hash slots (cluster mode only) ----

    /// Returns the number of keys in a hash slot.
    pub fn slot_len(&self, slot: u16) -> usize {
        self.tables.slot(slot).map_or(0, |(_, counts)| counts.keys)
    }

    /// Returns the number of keys in the hash slots from `first` to `last`.
    pub fn slot_range_len(&self, first: u16, last: u16) -> usize {
        self.tables.len_below(usize::from(last) + 1) - self.tables.len_below(usize::from(first))
    }

    /// Returns up to `max` keys of a hash slot.
    pub fn slot_keys(&self, slot: u16, max: usize) -> Vec<Box<[u8]>> {
        let table = self.tables.slot(slot).map(|(table, _)| table);
        table.into_iter().flatten().take(max).map(|entry| entry.key().into()).collect()
    }

    /// Removes and returns all entries of a hash slot. Their wheel items are discarded when they become due.
    ///
    /// # Panics
    /// Panics during a snapshot. Use [`super::Keyspace::drop_slot`] instead.
    pub fn take_slot(&mut self, slot: u16) -> SlotTable {
        assert!(!self.snapshot.is_capturing(), "the snapshot may still need the slot");
        self.remove_slot(slot)
    }

    /// Moves the entries of a hash slot to a new database. The caller must not use that database except to
    /// scan it and drop it.
    pub(super) fn split_off_slot(&mut self, slot: u16) -> Db {
        let SlotTable { entries, counts } = self.remove_slot(slot);
        let snapshot = self.snapshot.split_off();
        Db { tables: DbTables::Single(entries), totals: counts, snapshot, ..Db::default() }
    }

    fn remove_slot(&mut self, slot: u16) -> SlotTable {
        let table = self.tables.replace_slot(slot, SlotTable::default());
        if let Some(listing) = &mut self.listing {
            listing.on_slot_removed(slot, &table.entries);
        }
        self.views.forget_closed();
        if !self.views.is_empty() {
            for entry in &table.entries {
                self.views.before_change(hash_key(entry.key()), &entry);
            }
        }
        self.totals.update(table.counts, KeyCounts::default());
        if !self.labels.is_empty() || self.blessed.count() > 0 {
            for entry in &table.entries {
                unindex_entry(&mut self.labels, &entry);
                self.blessed.remove(&entry);
            }
        }
        table
    }

    /// Installs `table` in a hash slot, which must be empty. Traverses the entries.
    pub fn put_slot(&mut self, slot: u16, mut table: SlotTable, now_ms: i64) {
        assert!(self.listing.is_none(), "a listing would include the new keys");
        table.entries.scan_pinned(0, usize::MAX, &mut |mut entry| entry.set_epoch(self.snapshot.epoch()));
        if table.counts.volatile + table.counts.volatile_fields > 0 {
            for entry in &table.entries {
                let hash = hash_key(entry.key());
                debug_assert_eq!(slot_of_hash(hash), usize::from(slot), "table holds a key of another slot");
                if let Some(at) = earliest_expiry(&entry) {
                    self.schedule_if_in_window(hash, at, now_ms);
                }
            }
        }
        self.totals.update(KeyCounts::default(), table.counts);
        for entry in &table.entries {
            index_entry(&mut self.labels, &entry);
            self.blessed.add(&entry);
        }
        let old = self.tables.replace_slot(slot, table);
        assert!(old.is_empty(), "slot must be empty before a table is installed");
    }

    /// Verifies the counts. Skips databases with more than 1000 keys.
    pub(super) fn check_invariants(&self) {
        if self.len() > 1000 {
            return;
        }
        let (mut totals, mut labels, mut blessed) = (KeyCounts::default(), 0, BlessedKeys::default());
        self.tables.check(|table| {
            let mut counts = KeyCounts::default();
            for entry in table {
                counts.update(KeyCounts::default(), KeyCounts::of(&entry));
                blessed.add(&entry);
                labels += timeseries::view(&entry).map_or(0, |series| series.labels().iter().count());
            }
            totals.update(KeyCounts::default(), counts);
            counts
        });
        assert_eq!(totals, self.totals, "database counts do not match the entries");
        assert_eq!(labels, self.labels.label_count(), "stale label index");
        assert_eq!((blessed.count(), blessed.volatile), (self.blessed.count(), self.blessed.volatile));
    }
}
