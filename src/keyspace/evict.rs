//! Eviction: which key goes when memory is short. LRU and LFU are approximated by sampling into a pool of
//! the best victims, as Redis does; keys are remembered by their hash only.

use super::access::AccessClock;
use super::change::{Effect, event};
use super::keys::{RANDOM_TRIES_MAX, is_hash_in};
use super::{Db, Keyspace, dispose, removal_command};
use crate::collections::hash::hash_key;
use crate::sys::alloc::used_memory;
use crate::util::crc::SLOTS;
use crate::util::rng::Rng;
use crate::value::Entry;

/// Victims remembered between rounds.
const POOL_SIZE: usize = 16;
/// Wheel items looked at per volatile key wanted: some are stale.
const STALE_FACTOR: usize = 4;

/// Bytes on their way to being freed from which on the loop frees by itself what does not take long: who
/// writes faster than the background frees waits, so that memory stays near its limit.
const PENDING_BYTES_MAX: usize = 64 << 20;
/// Volatile keys are rare when more entries than this have to be looked at for one of them.
const RARE_FROM: usize = 16;

/// Which keys may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All.
    AllKeys,
    /// Those with an expiry.
    Volatile,
}

/// Which of them goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The one unused for the longest time, or used least (see `AccessClock::policy`).
    Idleness,
    /// The one whose time is over first.
    Ttl,
    /// Any.
    Random,
}

/// A remembered victim.
#[derive(Clone, Copy)]
struct Victim {
    score: u64,
    db: usize,
    hash: u64,
}

/// Bytes that some steps have freed.
#[derive(Default)]
struct Freed {
    bytes: usize,
}

impl Freed {
    fn count<T>(&mut self, step: impl FnOnce() -> T) -> T {
        let before = used_memory();
        let result = step();
        self.bytes += before.saturating_sub(used_memory());
        result
    }
}

/// The best victims seen so far, worst first.
#[derive(Default)]
pub struct Pool {
    victims: Vec<Victim>,
    next_db: usize,
}

impl Keyspace {
    /// Removes one key: the bytes that were freed at once by that alone, without what it takes to tell of it
    /// (records, messages to clients that track), which would lead to more evictions. Nothing: no key may go.
    pub fn evict_one(&mut self, scope: Scope, order: Order, samples: usize) -> Option<usize> {
        if scope == Scope::Volatile {
            for d in &mut self.dbs {
                d.file_rare(self.now_ms);
            }
        }
        let found = match order {
            Order::Random => self.random_victim(scope),
            Order::Idleness | Order::Ttl => self.best_victim(scope, order, samples),
        };
        let (db, hash) = found?;
        let mut freed = Freed::default();
        let d = &mut self.dbs[db];
        let entry = freed.count(|| d.remove_by_hash(hash, |_| true).expect("the victim was just seen"));
        self.stats.evicted += 1;
        self.changes.record_removal(db, entry.key(), removal_command(self.lazy_free.eviction));
        self.changes.record(db, entry.key(), event::EVICTED, Effect::Modified);
        let lazy = self.lazy_free.eviction && self.background.pending_bytes() <= PENDING_BYTES_MAX;
        freed.count(|| dispose(&self.background, entry, lazy));
        Some(freed.bytes)
    }

    /// Forgets victims (the policy changed).
    pub fn clear_eviction_pool(&mut self) {
        self.pool.victims.clear();
    }

    fn best_victim(&mut self, scope: Scope, order: Order, samples: usize) -> Option<(usize, u64)> {
        for _ in 0..2 {
            // Equal victims are kept in the order in which they came: another database is first each time.
            let mut dbs: Vec<usize> = (0..self.dbs.len()).filter(|db| !self.dbs[*db].is_empty()).collect();
            let first = self.rng.below(dbs.len().max(1) as u64) as usize;
            dbs.rotate_left(first);
            dbs.into_iter().for_each(|db| self.sample_into_pool(db, scope, order, samples));
            while let Some(victim) = self.pool.victims.pop() {
                let Some(d) = self.dbs.get(victim.db) else { continue };
                let entry = d.by_hash(victim.hash, |e| may_go(&self.hidden, scope, victim.hash, e));
                // One that was used, or given more time, since it was seen is no victim any more.
                if entry.is_some_and(|e| score(&self.access, order, &e) >= victim.score) {
                    return Some((victim.db, victim.hash));
                }
            }
        }
        // Sampling may miss the few keys of a sparse database: then any will do.
        self.random_victim(scope)
    }

    fn sample_into_pool(&mut self, db: usize, scope: Scope, order: Order, samples: usize) {
        let (access, rng, pool) = (self.access, &mut self.rng, &mut self.pool.victims);
        let (d, hidden) = (&self.dbs[db], &self.hidden);
        let mut consider = |hash: u64, entry: &Entry| {
            if may_go(hidden, scope, hash, entry) {
                insert_victim(pool, Victim { score: score(&access, order, entry), db, hash });
            }
        };
        if scope == Scope::AllKeys {
            d.sample(rng, samples, &mut |e| consider(hash_key(e.key()), e));
        } else {
            sample_volatile(d, rng, samples, &mut consider);
        }
    }

    fn random_victim(&mut self, scope: Scope) -> Option<(usize, u64)> {
        let databases = self.dbs.len();
        (0..databases).find_map(|_| {
            self.pool.next_db = (self.pool.next_db + 1) % databases;
            let db = self.pool.next_db;
            let hash = match scope {
                Scope::AllKeys => self.random_victim_of_all(db),
                Scope::Volatile => self.random_volatile_victim(db),
            };
            Some((db, hash?))
        })
    }

    fn random_victim_of_all(&mut self, db: usize) -> Option<u64> {
        for _ in 0..RANDOM_TRIES_MAX {
            let hash = hash_key(self.dbs[db].random(&mut self.rng)?.key());
            if !is_hash_in(&self.hidden, hash) {
                return Some(hash);
            }
        }
        let d = &self.dbs[db];
        let slot = (0..SLOTS).find(|slot| !self.hides_slot(*slot) && d.slot_len(*slot) > 0)?;
        d.slot_keys(slot, 1).first().map(|key| hash_key(key))
    }

    fn random_volatile_victim(&mut self, db: usize) -> Option<u64> {
        let (d, rng, hidden) = (&mut self.dbs[db], &mut self.rng, &self.hidden);
        if d.volatile() == 0 {
            return None;
        }
        let is_one = |hash, e: &Entry| may_go(hidden, Scope::Volatile, hash, e);
        let mut found = None;
        sample_volatile(d, rng, POOL_SIZE, &mut |hash, e| {
            found = found.or_else(|| is_one(hash, e).then_some(hash));
        });
        // Only others were seen. The wheel has every one up to its horizon, and few items besides.
        if let Some(hash) = found.or_else(|| d.find_filed(is_one)) {
            return Some(hash);
        }
        if d.horizon().is_endless() {
            return None;
        }
        // Rare ones are searched for once, not for each victim.
        while d.file_rare(self.now_ms) {}
        let mut volatile = d.iter().filter(|e| e.expiry().is_some());
        volatile.find_map(|e| Some(hash_key(e.key())).filter(|hash| is_one(*hash, &e)))
    }
}

/// Whether an entry is one of those that may go. Keys of a slot that is still on its way here may not: its
/// owner goes on changing them.
fn may_go(hidden: &Option<Box<[bool]>>, scope: Scope, hash: u64, entry: &Entry) -> bool {
    (scope == Scope::AllKeys || entry.expiry().is_some()) && !is_hash_in(hidden, hash)
}

/// Visits about `samples` volatile entries at random, with their hashes. Where they are not too rare they
/// are picked out of the table; else the wheel knows them, though it prefers those whose deadline was set
/// lately.
pub(super) fn sample_volatile(d: &Db, rng: &mut Rng, samples: usize, visit: &mut dyn FnMut(u64, &Entry)) {
    if d.volatile() == 0 {
        return;
    }
    let entries_each = d.len().div_ceil(d.volatile());
    if entries_each <= RARE_FROM {
        d.sample(rng, samples * entries_each, &mut |e| {
            if e.expiry().is_some() {
                visit(hash_key(e.key()), e);
            }
        });
    } else if let Some(wheel) = &d.wheel {
        let mut left = samples;
        wheel.sample(&mut || rng.next_u64(), samples * STALE_FACTOR, &mut |hash| {
            if left > 0
                && let Some(e) = d.by_hash(hash, |e| e.expiry().is_some())
            {
                left -= 1;
                visit(hash, &e);
            }
        });
    }
}

/// How good a victim an entry is: the higher, the better.
fn score(access: &AccessClock, order: Order, entry: &Entry) -> u64 {
    match order {
        Order::Ttl => u64::MAX - entry.expiry().unwrap_or(i64::MAX).max(0) as u64,
        Order::Idleness | Order::Random => access.idleness(entry.clock()),
    }
}

/// Puts a victim into the sorted pool if it is better than the worst one there.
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
    use super::super::expire::tests::{keyspace, set};
    use super::super::{Key, Ttl};
    use super::*;

    const FAR_MS: i64 = 2_000_000_000_000;

    #[test]
    fn the_last_volatile_key_is_found() {
        let mut ks = keyspace(1);
        for i in 0..3000 {
            set(&mut ks, 0, &format!("k{i}"), Ttl::At(FAR_MS));
            set(&mut ks, 0, &format!("k{i}"), Ttl::Clear);
        }
        set(&mut ks, 0, "volatile", Ttl::At(FAR_MS));
        assert!(ks.evict_one(Scope::Volatile, Order::Random, 5).is_some());
        assert!(!ks.exists(0, Key::new(b"volatile")));
        assert_eq!(ks.evict_one(Scope::Volatile, Order::Idleness, 5), None);
    }
}
