//! Selects the keys to evict under `maxmemory`. As in Redis, LRU and LFU are approximated by sampling keys
//! into a pool of the best candidates. The pool stores only key hashes.

use super::change_log::{ChangeKind, event};
use super::keys::{MAX_RANDOM_TRIES, is_hash_in_slots};
use super::lru_lfu::AccessClock;
use super::{Db, Keyspace, free_entry, removal_command};
use crate::value::cold::ColdValue;
use crate::value::{self, Entry};
use aikv_collections::hash::hash_key;
use aikv_sys::alloc::ledger::DeletedMemory;
use aikv_sys::alloc::used_memory;
use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::rng::Rng;

/// Number of candidates kept between evictions (`EVPOOL_SIZE` in Redis).
const POOL_SIZE: usize = 16;
/// Number of timing wheel items to sample for each volatile key that is needed. One is not enough, because
/// some items are stale: their key was deleted or no longer has a TTL.
const STALE_FACTOR: usize = 4;

/// If more than this many bytes are waiting to be freed in the background, eviction frees values on the main
/// thread instead. Very large values still go to the lazy-free thread. Freeing on the main thread slows down
/// clients whose writes outpace the lazy-free thread, so memory stays near `maxmemory`.
const MAX_LAZY_FREE_BACKLOG: usize = 64 << 20;
/// Volatile keys count as rare if there are more than this many entries per volatile key.
const RARE_VOLATILE_RATIO: usize = 16;
/// Limits the weight of a key's size, so that a large collection in constant use is not evicted first.
const MAX_RANKED_BYTES: usize = 64 << 10;
/// A value with more allocations than this is not measured, and counts as `MAX_RANKED_BYTES`.
const MAX_MEASURED_EFFORT: usize = 512;
/// Keys per database from which its size is estimated.
const SIZE_SAMPLES: usize = 64;
/// Limits by how much blessed keys multiply the entries that a sample visits.
const MAX_SAMPLE_FACTOR: usize = 16;
/// The entries per database that one eviction searches if most keys are blessed and sampling has failed.
const SWEEP_ENTRIES: usize = 64;
/// Blessed keys may take memory up to this fraction above `maxmemory`, as in Redis.
const BLESSED_EXCESS_DIVISOR: usize = 4;

/// The keys that a `maxmemory-policy` may evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionScope {
    /// Any key (`allkeys-*`).
    AllKeys,
    /// Only keys with a TTL.
    Volatile,
}

impl EvictionScope {
    /// Returns the number of keys of `db` in this scope, and how many of those are blessed.
    fn count_in(self, db: &Db) -> (usize, usize) {
        match self {
            EvictionScope::AllKeys => (db.len(), db.blessed.count()),
            EvictionScope::Volatile => (db.volatile(), db.blessed.volatile),
        }
    }
}

/// The order in which a `maxmemory-policy` evicts keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionOrder {
    /// Least recently or least frequently used first, depending on `AccessClock::policy`.
    Idleness,
    /// Highest `(idle seconds + 1) * bytes / hits` first.
    Hits,
    /// Nearest expire time first.
    Ttl,
    /// Without regard to use or expire time (`*-random`).
    Random,
}

/// An eviction candidate in the pool.
#[derive(Clone, Copy)]
struct Victim {
    score: u64,
    db: usize,
    hash: u64,
}

/// Measures the decrease in used memory across selected operations.
#[derive(Default)]
struct FreedBytes {
    bytes: usize,
}

impl FreedBytes {
    fn measure<T>(&mut self, step: impl FnOnce() -> T) -> T {
        let before = used_memory();
        let result = step();
        self.bytes += before.saturating_sub(used_memory());
        result
    }
}

/// The best eviction candidates sampled so far, in ascending order of score.
#[derive(Default)]
pub(crate) struct EvictionPool {
    victims: Vec<Victim>,
    next_db: usize,
    /// `maxmemory-exempt-databases`.
    exempt_dbs: Vec<usize>,
    /// `None` under `noeviction`.
    scope: Option<EvictionScope>,
}

impl Keyspace {
    /// Applies `maxmemory-exempt-databases`. `scope` is that of the policy, or `None` for `noeviction`.
    pub fn configure_eviction(&mut self, scope: Option<EvictionScope>, exempt_dbs: &[usize]) {
        (self.pool.scope, self.pool.exempt_dbs) = (scope, exempt_dbs.to_vec());
    }

    fn is_exempt(&self, db: usize) -> bool {
        self.pool.exempt_dbs.binary_search(&db).is_ok()
    }

    /// Returns the databases that have keys and are not exempt, from the number `first` onward.
    fn evictable_dbs(&self, first: usize) -> impl Iterator<Item = usize> {
        self.dbs.used_from(first).filter(|db| !self.is_exempt(*db))
    }

    /// Returns [`EvictionScope::count_in`] for the policy, even if the keys are exempt or pinned.
    fn count_in_scope(&self, db: usize) -> (usize, usize) {
        self.pool.scope.map_or((0, 0), |scope| scope.count_in(&self.dbs[db]))
    }

    /// Returns by how much memory may exceed `maxmemory` if eviction finds only blessed keys.
    pub fn blessed_allowance_bytes(&self) -> usize {
        let has_blessed = || self.evictable_dbs(0).any(|db| self.count_in_scope(db).1 > 0);
        let max_bytes = self.maxmemory_bytes().filter(|_| self.pool.scope.is_some() && has_blessed());
        max_bytes.map_or(0, |bytes| bytes / BLESSED_EXCESS_DIVISOR)
    }

    /// Returns true if the policy could evict some keys, once no slot is pinned by a migration.
    pub fn has_evictable_keys(&self) -> bool {
        self.evictable_dbs(0).map(|db| self.count_in_scope(db)).any(|(keys, blessed)| keys > blessed)
    }

    /// Returns true if the policy could evict some keys, but each is blessed or in an exempt database.
    pub fn has_only_exempt_keys(&self) -> bool {
        self.pool.scope.is_some()
            && !self.has_evictable_keys()
            && self.dbs.used_from(0).any(|db| self.count_in_scope(db).0 > 0)
    }

    /// Estimates the counted memory that would remain with only the exempt databases and the blessed keys, or
    /// returns 0 if there are no such keys. Samples the others, because a sample would miss a single large
    /// queue.
    pub fn estimate_exempt_bytes(&mut self) -> usize {
        if self.pool.exempt_dbs.iter().filter_map(|db| self.dbs.get(*db)).all(Db::is_empty)
            && self.total_blessed() == 0
        {
            return 0;
        }
        self.counted_bytes().saturating_sub(self.sample_bytes(EvictionScope::AllKeys))
    }

    /// Estimates the memory of the keys that the policy can evict.
    pub fn estimate_evictable_bytes(&mut self) -> usize {
        self.pool.scope.map_or(0, |scope| self.sample_bytes(scope))
    }

    fn sample_bytes(&mut self, scope: EvictionScope) -> usize {
        let mut total_bytes = 0;
        for number in Vec::from_iter(self.evictable_dbs(0)) {
            let (db, mut count, mut bytes) = (&mut self.dbs[number], 0, 0);
            let mut add = |entry: &Entry| {
                count += 1;
                bytes += if entry.is_blessed() { 0 } else { value::memory_bytes(entry) };
            };
            let keys = if scope == EvictionScope::AllKeys {
                db.sample(&mut self.rng, SIZE_SAMPLES.min(db.len()), &mut |entry| add(entry));
                let overhead_bytes = db.overhead_bytes();
                total_bytes += overhead_bytes - overhead_bytes / db.len() * db.blessed.count();
                db.len()
            } else {
                db.refill_if_volatile_rare(self.now_ms);
                sample_volatile(db, &mut self.rng, SIZE_SAMPLES, &mut |_, entry| add(entry));
                db.volatile()
            };
            total_bytes += bytes / count.max(1) * keys;
        }
        total_bytes
    }

    /// Evicts one key and returns the bytes freed immediately, or `None` if no key is eligible.
    ///
    /// An eviction also allocates memory, for propagation and for the invalidation messages of client
    /// tracking. That memory is not subtracted from the result, because each eviction would then cause more
    /// evictions.
    pub fn evict_one(&mut self, scope: EvictionScope, order: EvictionOrder, samples: usize) -> Option<usize> {
        let Some((db, hash)) = self.choose_victim(scope, order, samples) else {
            self.track_exempt_keys();
            return None;
        };
        let mut freed = FreedBytes::default();
        let database = &mut self.dbs[db];
        let entry =
            freed.measure(|| database.remove_by_hash(hash, |_| true).expect("victim must still exist"));
        self.stats.evicted += 1;
        *self.stats.evicted_by_db.entry(db).or_default() += 1;
        self.changes.record_removal(db, entry.key(), removal_command(self.lazy_free.eviction));
        self.changes.record(db, entry.key(), event::EVICTED, ChangeKind::Modified);
        let lazy = self.lazy_free.eviction && DeletedMemory::total_bytes() <= MAX_LAZY_FREE_BACKLOG;
        let disk_bytes = ColdValue::of(&entry).map_or(0, |value| value.disk_bytes());
        freed.measure(|| free_entry(&self.free_thread, entry, lazy));
        if self.uses_cold_values {
            self.on_evicted(disk_bytes, freed.bytes);
        }
        Some(freed.bytes)
    }

    fn choose_victim(
        &mut self,
        scope: EvictionScope,
        order: EvictionOrder,
        samples: usize,
    ) -> Option<(usize, u64)> {
        if scope == EvictionScope::Volatile {
            let is_bounded = |db: &usize| !self.dbs[*db].expire_window().is_unbounded();
            for db in Vec::from_iter(self.evictable_dbs(0).filter(is_bounded)) {
                self.dbs[db].refill_if_volatile_rare(self.now_ms);
            }
        }
        match order {
            EvictionOrder::Random => self.random_victim(scope),
            _ => self.best_victim(scope, order, samples),
        }
    }

    /// Removes and returns the best candidate that is still eligible.
    fn take_from_pool(&mut self, scope: EvictionScope, order: EvictionOrder) -> Option<Victim> {
        while let Some(victim) = self.pool.victims.pop() {
            let Some(database) = self.dbs.get(victim.db).filter(|_| !self.is_exempt(victim.db)) else {
                continue;
            };
            let entry = database
                .get_by_hash(victim.hash, |e| is_evictable(&self.pinned_slots, scope, victim.hash, e));
            // Skip a candidate that was accessed or had its TTL extended after it was sampled.
            if entry.is_some_and(|e| score(&self.access, order, &e) >= victim.score) {
                return Some(victim);
            }
        }
        None
    }

    /// Discards all candidates, for example after the policy changed.
    pub fn clear_eviction_pool(&mut self) {
        self.pool.victims.clear();
    }

    fn best_victim(
        &mut self,
        scope: EvictionScope,
        order: EvictionOrder,
        samples: usize,
    ) -> Option<(usize, u64)> {
        for _ in 0..2 {
            // Ties are decided by insertion order, so start with a random database.
            let mut dbs: Vec<usize> = self.evictable_dbs(0).collect();
            let first = self.rng.below(dbs.len().max(1) as u64) as usize;
            dbs.rotate_left(first);
            for db in dbs {
                self.sample_into_pool(db, scope, order, samples);
            }
            if let Some(victim) = self.take_from_pool(scope, order) {
                return Some((victim.db, victim.hash));
            }
            // The sample among blessed keys was large already.
            if self.total_blessed() > 0 {
                break;
            }
        }
        // Sampling can miss the few eligible keys of a sparse database. Fall back to any eligible key.
        self.random_victim(scope)
    }

    fn sample_into_pool(&mut self, db: usize, scope: EvictionScope, order: EvictionOrder, samples: usize) {
        let (access, rng, pool) = (self.access, &mut self.rng, &mut self.pool.victims);
        let (database, pinned_slots) = (&self.dbs[db], &self.pinned_slots);
        let samples = match scope.count_in(database) {
            (_, 0) => samples,
            (keys, blessed) if keys == blessed => return,
            // Even the largest sample would have no two keys to compare, and the sweep finds one faster.
            (keys, blessed) if keys / (keys - blessed) > SWEEP_ENTRIES => samples,
            (keys, blessed) => {
                samples * (keys / (keys - blessed)).min(MAX_SAMPLE_FACTOR * keys / database.len()).max(1)
            }
        };
        let mut consider = |hash: u64, entry: &Entry| {
            if is_evictable(pinned_slots, scope, hash, entry) {
                insert_victim(pool, Victim { score: score(&access, order, entry), db, hash });
            }
        };
        if scope == EvictionScope::AllKeys {
            database.sample(rng, samples, &mut |e| {
                if !e.is_blessed() {
                    consider(hash_key(e.key()), e);
                }
            });
        } else {
            sample_volatile(database, rng, samples, &mut consider);
        }
    }

    fn random_victim(&mut self, scope: EvictionScope) -> Option<(usize, u64)> {
        let mut first_tried = None;
        loop {
            let later = self.evictable_dbs(self.pool.next_db + 1).next();
            let db = later.or_else(|| self.evictable_dbs(0).next())?;
            if first_tried == Some(db) {
                return None;
            }
            first_tried.get_or_insert(db);
            self.pool.next_db = db;
            let (keys, blessed) = scope.count_in(&self.dbs[db]);
            let hash = match scope {
                _ if keys == blessed => None,
                _ if keys < 2 * blessed => self.victim_among_blessed(db, scope),
                EvictionScope::AllKeys => self.random_victim_of_all(db),
                EvictionScope::Volatile => self.random_volatile_victim(db),
            };
            if let Some(hash) = hash {
                return Some((db, hash));
            }
        }
    }

    /// Searches with a fixed effort, because a complete search could pass millions of keys for each victim.
    fn victim_among_blessed(&mut self, db: usize, scope: EvictionScope) -> Option<u64> {
        let is_eligible = |hash, entry: &Entry| is_evictable(&self.pinned_slots, scope, hash, entry);
        let (database, mut found) = (&mut self.dbs[db], None);
        if scope == EvictionScope::Volatile {
            sample_volatile(database, &mut self.rng, POOL_SIZE, &mut |hash, entry| {
                found = found.or_else(|| is_eligible(hash, entry).then_some(hash));
            });
        }
        found.or_else(|| database.sweep(SWEEP_ENTRIES, is_eligible))
    }

    fn random_victim_of_all(&mut self, db: usize) -> Option<u64> {
        for _ in 0..MAX_RANDOM_TRIES {
            let entry = self.dbs[db].random(&mut self.rng)?;
            let hash = hash_key(entry.key());
            if is_evictable(&self.pinned_slots, EvictionScope::AllKeys, hash, &entry) {
                return Some(hash);
            }
        }
        let database = &self.dbs[db];
        let is_pinned =
            |slot: u16| self.pinned_slots.as_ref().is_some_and(|pinned| pinned[usize::from(slot)]);
        let slot = (0..SLOTS).find(|slot| !is_pinned(*slot) && database.slot_len(*slot) > 0)?;
        let key = database.slot_keys(slot, 1).pop().map(|key| hash_key(&key));
        let hash = key.filter(|hash| database.get_by_hash(*hash, Entry::is_blessed).is_none());
        hash.or_else(|| self.victim_among_blessed(db, EvictionScope::AllKeys))
    }

    fn random_volatile_victim(&mut self, db: usize) -> Option<u64> {
        let (database, rng, pinned_slots) = (&mut self.dbs[db], &mut self.rng, &self.pinned_slots);
        let is_eligible = |hash, e: &Entry| is_evictable(pinned_slots, EvictionScope::Volatile, hash, e);
        let mut found = None;
        sample_volatile(database, rng, POOL_SIZE, &mut |hash, e| {
            found = found.or_else(|| is_eligible(hash, e).then_some(hash));
        });
        if self.paused_slots.is_some() {
            // Most volatile keys may be paused, and then each command would search through them all.
            return found;
        }
        // If sampling found no eligible key, search the wheel: it holds every volatile key within the expire
        // window, and few of its items are stale.
        if let Some(hash) = found.or_else(|| database.find_scheduled(is_eligible)) {
            return Some(hash);
        }
        if database.expire_window().is_unbounded() {
            return None;
        }
        // Add all volatile keys to the wheel now. Later evictions can then find them there, instead of
        // scanning the table for each victim.
        while database.refill_if_volatile_rare(self.now_ms) {}
        let mut volatile = database.iter().filter(|e| e.expiry().is_some());
        volatile.find_map(|e| Some(hash_key(e.key())).filter(|hash| is_eligible(*hash, &e)))
    }
}

/// Returns true if an entry may be evicted. Keys in a slot that is being imported must not be evicted,
/// because the slot's owner is still sending updates for those keys. In a paused slot, each eviction would
/// delay the cutover.
fn is_evictable(pinned_slots: &Option<Box<[bool]>>, scope: EvictionScope, hash: u64, entry: &Entry) -> bool {
    (scope == EvictionScope::AllKeys || entry.expiry().is_some())
        && !entry.is_blessed()
        && !is_hash_in_slots(pinned_slots, hash)
}

/// Visits about `samples` random volatile entries with their hashes. Normally samples the table. If volatile
/// keys are rare, samples the wheel instead, which is biased toward recently set expire times.
pub(super) fn sample_volatile(
    database: &Db,
    rng: &mut Rng,
    samples: usize,
    visit: &mut dyn FnMut(u64, &Entry),
) {
    if database.volatile() == 0 {
        return;
    }
    let entries_per_volatile = database.len().div_ceil(database.volatile());
    if entries_per_volatile <= RARE_VOLATILE_RATIO {
        database.sample(rng, samples * entries_per_volatile, &mut |e| {
            if e.expiry().is_some() {
                visit(hash_key(e.key()), e);
            }
        });
    } else if let Some(wheel) = &database.wheel {
        let mut remaining = samples;
        wheel.sample(&mut || rng.next_u64(), samples * STALE_FACTOR, &mut |hash| {
            if remaining > 0
                && let Some(e) = database.get_by_hash(hash, |e| e.expiry().is_some())
            {
                remaining -= 1;
                visit(hash, &e);
            }
        });
    }
}

/// Returns the eviction score of an entry. Entries with higher scores are evicted first.
fn score(access: &AccessClock, order: EvictionOrder, entry: &Entry) -> u64 {
    match order {
        EvictionOrder::Ttl => u64::MAX - entry.expiry().unwrap_or(i64::MAX).max(0) as u64,
        EvictionOrder::Idleness => access.idleness(entry.clock()),
        EvictionOrder::Random => 0,
        EvictionOrder::Hits => access.idleness(entry.clock()) * ranked_bytes(entry) as u64,
    }
}

fn ranked_bytes(entry: &Entry) -> usize {
    if value::free_effort_exceeds(entry, MAX_MEASURED_EFFORT) {
        return MAX_RANKED_BYTES;
    }
    let disk_bytes = ColdValue::of(entry).map_or(0, |value| value.disk_bytes());
    (value::memory_bytes(entry) + disk_bytes).min(MAX_RANKED_BYTES)
}

/// Inserts a candidate into the sorted pool. If the pool is full, the candidate must beat the worst one.
fn insert_victim(pool: &mut Vec<Victim>, victim: Victim) {
    if pool.iter().any(|v| v.hash == victim.hash && v.db == victim.db) {
        return;
    }
    if pool.len() == POOL_SIZE {
        if pool[0].score >= victim.score {
            return;
        }
        pool.remove(0);
    }
    let at = pool.partition_point(|v| v.score < victim.score);
    pool.insert(at, victim);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::expire::tests::{keyspace, set};
    use crate::keyspace::{HashedKey, TtlUpdate};

    const FAR_MS: i64 = 2_000_000_000_000;

    #[test]
    fn earlier_samples_of_an_exempt_database_are_not_evicted() {
        let mut ks = keyspace(2);
        for i in 0..100 {
            set(&mut ks, 0, &format!("k{i}"), TtlUpdate::At(FAR_MS));
        }
        let evict = |ks: &mut Keyspace| ks.evict_one(EvictionScope::AllKeys, EvictionOrder::Idleness, 5);
        assert!(evict(&mut ks).is_some() && !ks.pool.victims.is_empty());
        ks.configure_eviction(Some(EvictionScope::AllKeys), &[0]);
        assert!(evict(&mut ks).is_none() && ks.has_only_exempt_keys());
    }

    #[test]
    fn each_unblessed_key_is_found_among_many_blessed_ones() {
        use EvictionOrder::{Hits, Idleness, Random, Ttl};
        for scope in [EvictionScope::AllKeys, EvictionScope::Volatile] {
            for order in [Idleness, Hits, Ttl, Random] {
                let mut ks = keyspace(1);
                ks.configure_eviction(Some(scope), &[]);
                for i in 0..5003 {
                    let name = format!("k{i}");
                    set(&mut ks, 0, &name, TtlUpdate::At(FAR_MS));
                    ks.set_blessed(0, HashedKey::new(name.as_bytes()), i >= 3);
                }
                let evictions = (0..200).filter_map(|_| ks.evict_one(scope, order, 5)).count();
                assert_eq!((evictions, ks.total_keys(), ks.total_blessed()), (3, 5000, 5000));
                assert!(ks.has_only_exempt_keys());
            }
        }
    }

    #[test]
    fn last_volatile_key_is_evicted_despite_stale_wheel_items() {
        let mut ks = keyspace(1);
        for i in 0..3000 {
            set(&mut ks, 0, &format!("k{i}"), TtlUpdate::At(FAR_MS));
            set(&mut ks, 0, &format!("k{i}"), TtlUpdate::Clear);
        }
        set(&mut ks, 0, "volatile", TtlUpdate::At(FAR_MS));
        assert!(ks.evict_one(EvictionScope::Volatile, EvictionOrder::Random, 5).is_some());
        assert!(!ks.exists(0, HashedKey::new(b"volatile")));
        assert_eq!(ks.evict_one(EvictionScope::Volatile, EvictionOrder::Idleness, 5), None);
    }
}
