//! Operations on entire keys and databases: rename, move, copy, random, scan, flush and swap.

use super::change_log::KeyspaceChange;
use super::evict::sample_volatile;
use super::{Db, DeleteReason, ExpirePolicy, HashedKey, Keyspace};
use crate::value::cold::{StoredEntry, StoredRef};
use crate::value::{Entry, duplicate};
use aikv_collections::hash::slot_of_hash;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};

/// Number of random draws before giving up on finding a visible, unexpired key. If RANDOMKEY reaches this
/// limit under [`ExpirePolicy::Hide`], it returns an expired key, as in Redis. The limit is needed because
/// that policy deletes no keys: if all keys had expired, RANDOMKEY would loop forever.
pub(super) const MAX_RANDOM_TRIES: usize = 100;

/// Matching a pattern against this much of a name takes about as long as visiting a key.
const NAME_BYTES_PER_VISIT: usize = 128;

/// The result of [`Keyspace::scan`].
pub struct ScanStep {
    /// 0 if the scan has ended.
    pub next_cursor: u64,
    /// The number of keys, including the skipped ones. A key with a long name counts several times.
    pub visits: usize,
}

/// Returns true if the key's hash slot is set in `slots`.
pub(super) fn is_key_in_slots(slots: &Option<Box<[bool]>>, key: &[u8]) -> bool {
    slots.as_ref().is_some_and(|slots| slots[usize::from(key_slot(key))])
}

/// Like [`is_key_in_slots`], but takes the slot from the key's hash.
#[inline]
pub(super) fn is_hash_in_slots(slots: &Option<Box<[bool]>>, hash: u64) -> bool {
    slots.as_ref().is_some_and(|slots| slots[slot_of_hash(hash)])
}

/// Returns a flag for each hash slot, or `None` if `slots` is empty.
fn slot_flags(slots: impl IntoIterator<Item = u16>) -> Option<Box<[bool]>> {
    let mut flags: Option<Box<[bool]>> = None;
    for slot in slots {
        flags.get_or_insert_with(|| vec![false; usize::from(SLOTS)].into())[usize::from(slot)] = true;
    }
    flags
}

impl Keyspace {
    /// Moves a value and its TTL to another key, possibly in another database, overwriting the destination
    /// (RENAME, MOVE). The keys must differ and the source must exist. The caller must record the changes.
    pub fn move_key(&mut self, from: (usize, HashedKey<'_>), to: (usize, HashedKey<'_>)) {
        let entry = self.take(from.0, from.1).expect("source key must exist");
        self.remove(to.0, to.1, DeleteReason::Server);
        let entry = entry.renamed(to.1.bytes);
        self.insert_entry(to.0, to.1.hash, entry);
    }

    /// Copies a value and its TTL. The source must exist and the destination must not.
    pub fn copy(&mut self, from: (usize, HashedKey<'_>), to: (usize, HashedKey<'_>)) {
        let source = self.peek(from.0, from.1).expect("source key must exist");
        let mut entry = duplicate(&source, to.1.bytes);
        entry.set_clock(self.access.initial());
        self.insert_entry(to.0, to.1.hash, entry);
    }

    /// Returns a random key (RANDOMKEY), or `None` if the database has no visible key.
    pub fn random_key(&mut self, db: usize) -> Option<Vec<u8>> {
        let mut tries = 0;
        loop {
            let (cutoff_ms, rng) = (self.expiry_cutoff_ms(), &mut self.rng);
            let entry = self.dbs[db].random(rng)?;
            let (expired, key) = (entry.expiry().is_some_and(|t| t <= cutoff_ms), entry.key().to_vec());
            tries += 1;
            if self.is_key_invisible(&key) || (expired && is_key_in_slots(&self.paused_slots, &key)) {
                if tries > MAX_RANDOM_TRIES {
                    return self.entries(db).next().map(|entry| entry.key().to_vec());
                }
                continue;
            }
            if !expired || (self.expire_policy == ExpirePolicy::Hide && tries > MAX_RANDOM_TRIES) {
                return Some(key);
            }
            // Delete the expired key so that the loop terminates.
            self.exists(db, HashedKey::new(&key));
        }
    }

    /// Draws one key, and returns it if it is visible and has not expired. Deletes nothing.
    pub fn draw_key(&mut self, db: usize) -> Option<Vec<u8>> {
        let cutoff_ms = self.expiry_cutoff_ms();
        let entry = self.dbs[db].random(&mut self.rng)?;
        let is_live = entry.expiry().is_none_or(|at| at > cutoff_ms);
        (is_live && !is_key_in_slots(&self.invisible_slots, entry.key())).then(|| entry.key().to_vec())
    }

    /// Visits about `count` entries from `cursor` onward, which is 0 at the start. Skips the keys of
    /// invisible slots. Also skips expired keys, and deletes them if the expire policy allows it.
    pub fn scan(
        &mut self,
        db: usize,
        cursor: u64,
        count: usize,
        visit: &mut dyn FnMut(StoredEntry<&Entry>),
    ) -> ScanStep {
        let cutoff_ms = self.expiry_cutoff_ms();
        let mut expired: Vec<Vec<u8>> = Vec::new();
        let invisible = &self.invisible_slots;
        let mut visits = 0;
        let next_cursor = self.dbs[db].scan(cursor, count, &mut |entry| {
            visits += 1 + entry.key().len() / NAME_BYTES_PER_VISIT;
            if is_key_in_slots(invisible, entry.key()) {
                return;
            }
            if entry.expiry().is_some_and(|t| t <= cutoff_ms) {
                expired.push(entry.key().to_vec());
            } else {
                visit(entry);
            }
        });
        for key in expired {
            self.exists(db, HashedKey::new(&key));
        }
        ScanStep { next_cursor, visits }
    }

    /// Iterates over all visible, unexpired entries.
    pub fn entries(&self, db: usize) -> impl Iterator<Item = StoredRef<'_>> {
        let cutoff_ms = self.expiry_cutoff_ms();
        let invisible = &self.invisible_slots;
        let is_live = move |e: &StoredRef<'_>| e.expiry().is_none_or(|t| t > cutoff_ms);
        self.dbs[db]
            .iter()
            .map(StoredEntry::new)
            .filter(is_live)
            .filter(move |e| !is_key_in_slots(invisible, e.key()))
    }

    /// Makes the keys of `slots` invisible and all others visible.
    pub fn set_invisible_slots(&mut self, slots: &[u16]) {
        self.invisible_slots = slot_flags(slots.iter().copied());
        self.update_pinned_slots();
    }

    /// Suspends expiry and eviction in `slots`, and resumes both in all other visible slots. Expired keys and
    /// fields stay hidden.
    pub fn set_paused_slots(&mut self, slots: impl IntoIterator<Item = u16>) {
        self.paused_slots = slot_flags(slots);
        self.update_pinned_slots();
    }

    /// Returns true during the cutover of an export.
    #[inline]
    pub fn has_paused_slots(&self) -> bool {
        self.paused_slots.is_some()
    }

    fn update_pinned_slots(&mut self) {
        let sets = self.invisible_slots.iter().chain(&self.paused_slots);
        self.pinned_slots =
            slot_flags(sets.flat_map(|set| (0..SLOTS).filter(|slot| set[usize::from(*slot)])));
    }

    /// Returns true if the key belongs to an invisible slot.
    pub(crate) fn is_key_invisible(&self, key: &[u8]) -> bool {
        is_key_in_slots(&self.invisible_slots, key)
    }

    /// Returns true if the keys of `slot` are hidden from clients, for example during an import.
    pub fn is_slot_invisible(&self, slot: u16) -> bool {
        self.invisible_slots.as_ref().is_some_and(|invisible| invisible[usize::from(slot)])
    }

    /// Returns true if any database has a key.
    pub fn has_keys(&self) -> bool {
        self.total_keys() > 0
    }

    /// Returns true if a key was ever created or loaded, even if none is left.
    pub fn has_held_keys(&self) -> bool {
        self.has_held_keys
    }

    /// Returns the number of keys outside invisible slots.
    pub fn visible_len(&self, db: usize) -> usize {
        let db = &self.dbs[db];
        if self.invisible_slots.is_none() {
            return db.len();
        }
        let invisible = (0..SLOTS).filter(|slot| self.is_slot_invisible(*slot));
        db.len() - invisible.map(|slot| db.slot_len(slot)).sum::<usize>()
    }

    /// Estimates the mean TTL in ms from a sample of volatile keys (`avg_ttl` in INFO).
    pub fn average_ttl_ms(&self, db: usize) -> i64 {
        const SAMPLES: usize = 64;
        let (mut sum, mut count) = (0i128, 0);
        sample_volatile(&self.dbs[db], &mut self.rng.clone(), SAMPLES, &mut |_, entry| {
            sum += i128::from(entry.expiry().map_or(0, |at| at.saturating_sub(self.now_ms).max(0)));
            count += 1;
        });
        if count == 0 { 0 } else { (sum / count) as i64 }
    }

    /// Empties one database, or all if `db` is `None`. Returns the old contents, which can be slow to drop.
    /// An old database that a snapshot or a listing still needs is not returned, and is freed later.
    pub fn flush(&mut self, db: Option<usize>) -> Vec<Db> {
        let used: Vec<usize> = match db {
            Some(_) => db.into_iter().filter(|db| !self.dbs[*db].is_empty()).collect(),
            None => self.dbs.used_from(0).collect(),
        };
        let flushed: Vec<Db> = used.into_iter().map(|db| self.dbs[db].take_all()).collect();
        self.changes.record_db_change(KeyspaceChange::Flush(db));
        if !self.has_keys() {
            self.cold.on_data_replaced(None);
        }
        flushed.into_iter().filter_map(|db| self.release_db(db)).collect()
    }

    /// Deletes all keys of a hash slot and frees them in the background. The caller must record the change.
    pub fn drop_slot(&mut self, db: usize, slot: u16) {
        let removed = self.dbs[db].split_off_slot(slot);
        if let Some(removed) = self.release_db(removed) {
            let keys = removed.len();
            self.drop_later(Box::new(removed), keys);
        }
    }

    /// Replaces all databases with those of `other`, which was loaded separately. Returns the old databases.
    pub fn replace_data(&mut self, mut other: Keyspace) -> Vec<Db> {
        std::mem::swap(&mut self.dbs, &mut other.dbs);
        self.has_held_keys |= other.has_held_keys;
        self.clear_eviction_pool();
        self.cold.on_data_replaced(Some(&mut other.cold));
        self.changes.record_db_change(KeyspaceChange::Flush(None));
        other.dbs.into_vec().into_iter().filter_map(|db| self.release_db(db)).collect()
    }

    /// Returns the expire time of a key as Unix time in ms, even if it has passed.
    pub fn expire_time(&self, db: usize, key: &[u8]) -> Option<i64> {
        let key = HashedKey::new(key);
        self.dbs.for_key(db, key).get(key)?.expiry()
    }

    /// Deletes a key if it has expired, even under `ExpirePolicy::Hide`. Used for keys that clients wrote to
    /// a writable replica, because the primary will never delete them.
    pub fn force_expire(&mut self, db: usize, key: &[u8]) {
        let key = HashedKey::new(key);
        if self.is_expired(db, key)
            && let Some(entry) = self.dbs[db].remove(key)
        {
            super::record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
        }
    }

    /// Swaps two databases (SWAPDB).
    pub fn swap(&mut self, a: usize, b: usize) {
        self.dbs.swap(a, b);
        self.changes.record_db_change(KeyspaceChange::Swap(a, b));
    }

    /// Switches all databases to one table per hash slot. The keyspace must be empty.
    pub fn use_slot_tables(&mut self) {
        assert!(self.dbs.iter().all(Db::is_empty), "keyspace must be empty to switch to per-slot tables");
        self.finish_listing();
        for db in 0..self.dbs.len() {
            self.dbs[db] = Db::by_slot();
        }
    }

    /// Changes the number of databases. The keyspace must be empty.
    pub fn set_databases(&mut self, databases: usize) {
        assert!(
            self.dbs.iter().all(Db::is_empty),
            "keyspace must be empty to change the number of databases"
        );
        self.finish_listing();
        self.dbs.resize(databases);
    }
}
