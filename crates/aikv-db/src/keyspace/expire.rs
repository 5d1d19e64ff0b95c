//! Active expiry. Keys and hash fields are deleted at their expire time, regardless of how many other keys
//! have a TTL. The timing wheel yields the key hashes of entries that may be due. Each of those entries is
//! then looked up to check its actual expire time.

use super::field_expire::{FIELD_EXPIRE_BUDGET, PINNED_RECHECK_MS, earliest_expiry, has_any_ttl};
use super::{Db, ExpirePolicy, Keyspace};
use aikv_collections::dict::PREFETCH_BATCH_SIZE;
use aikv_collections::entry::Payload;
use aikv_collections::prefetch_bytes;
use aikv_collections::timing_wheel::WheelProgress;
use std::collections::BTreeSet;

/// Maximum number of keys that one cycle deletes or reschedules per database. An idle server runs one cycle
/// per iteration, and a busy server more.
const EXPIRE_BUDGET: usize = 400;
/// With this limit, the prefetched values of one cycle fit in the second CPU cache.
const VALUE_PREFETCH_BYTES: usize = 512;
/// Wheel items swept per cycle when active expiry is off. That deletes nothing, so it costs less per item.
const SWEEP_BUDGET: usize = 4000;
/// Allowance for stale wheel items. A sweep discards stale items once the size of a wheel exceeds two items
/// per volatile key plus this allowance.
const MAX_STALE_ITEMS: usize = 1024;

/// Returns the wheel size above which most items are duplicates or stale, so that a sweep is needed.
fn sweep_threshold(database: &Db) -> usize {
    2 * (database.volatile() + database.with_volatile_fields()) + MAX_STALE_ITEMS
}

fn earlier(a_ms: Option<i64>, b_ms: Option<i64>) -> Option<i64> {
    a_ms.into_iter().chain(b_ms).min()
}

impl Db {
    fn needs_sweep(&self) -> bool {
        self.wheel.as_ref().is_some_and(|wheel| wheel.len() > sweep_threshold(self))
    }

    /// Prefetches the entries and small values of the next cycle, so that their cache misses overlap.
    fn prefetch_due(&self, now_ms: i64) {
        let Some(wheel) = &self.wheel else { return };
        for hashes in Vec::from_iter(wheel.upcoming(now_ms).take(EXPIRE_BUDGET)).chunks(PREFETCH_BATCH_SIZE) {
            let entries = Db::prefetch(hashes.iter().map(|hash| (self, *hash)));
            for entry in entries.iter().flatten().filter(|entry| !entry.is_cold()) {
                if let Payload::Inline(bytes) = entry.payload() {
                    prefetch_bytes(&bytes[..bytes.len().min(VALUE_PREFETCH_BYTES)]);
                }
            }
        }
    }

    /// Returns the earliest Unix time in ms at which a key or field may be due.
    pub(super) fn next_deletion_ms(&self) -> Option<i64> {
        self.wheel.as_ref()?.next_due_ms()
    }

    /// Returns when the wheel must be swept or refilled, which is needed under every [`ExpirePolicy`].
    pub(super) fn next_maintenance_ms(&self, now_ms: i64) -> Option<i64> {
        if self.needs_sweep() { Some(now_ms) } else { self.next_refill_ms(now_ms) }
    }
}

impl Keyspace {
    /// Returns the earliest Unix time in ms at which [`Keyspace::active_expire_cycle`] has work: a key may be
    /// due, an expire window must advance, or a wheel needs an immediate sweep. Returns `None` if there is no
    /// work.
    pub fn next_expiry_ms(&self) -> Option<i64> {
        let mut next_ms = None;
        self.dbs.visit_next_maintenance(self.now_ms, |db| {
            next_ms = earlier(next_ms, self.dbs[db].next_maintenance_ms(self.now_ms));
        });
        if self.expire_policy == ExpirePolicy::Active {
            self.dbs.visit_next_deletions(i64::MIN, |db| {
                next_ms = earlier(next_ms, self.dbs[db].next_deletion_ms());
            });
        }
        next_ms
    }

    /// Like [`Keyspace::next_expiry_ms`], for one database.
    pub(super) fn next_expiry_in(&self, db: usize) -> Option<i64> {
        let deletes = self.expire_policy == ExpirePolicy::Active;
        earlier(
            self.dbs[db].next_deletion_ms().filter(|_| deletes),
            self.dbs[db].next_maintenance_ms(self.now_ms),
        )
    }

    fn due_databases(&self) -> BTreeSet<usize> {
        let mut due = BTreeSet::new();
        let mut add_if_due = |db| {
            if self.next_expiry_in(db).is_some_and(|at_ms| at_ms <= self.now_ms) {
                due.insert(db);
            }
        };
        self.dbs.visit_next_maintenance(self.now_ms, &mut add_if_due);
        if self.expire_policy == ExpirePolicy::Active {
            self.dbs.visit_next_deletions(self.now_ms, &mut add_if_due);
        }
        due
    }

    /// Runs one budgeted cycle of wheel maintenance and, under `ExpirePolicy::Active`, deletes expired keys
    /// and fields. Returns true if the budget ran out before the work was done. The budget for fields is
    /// renewed while `has_time`, because a hash that exceeds it is not due again in this millisecond.
    pub fn active_expire_cycle(&mut self, has_time: &dyn Fn() -> bool) -> bool {
        let deletes = self.expire_policy == ExpirePolicy::Active;
        let mut more = false;
        for db in self.due_databases() {
            self.dbs[db].maybe_refill_wheel(self.now_ms);
            more |= if deletes { self.active_expire_db(db, has_time) } else { self.sweep_wheel(db) };
        }
        self.stats.expire_cap_reached += u64::from(more && deletes);
        more
    }

    /// Discards stale wheel items while active expiry is off. An item becomes stale when, for example, a
    /// command deletes its key or removes the TTL. Returns true if work remains.
    fn sweep_wheel(&mut self, db: usize) -> bool {
        let database = &mut self.dbs[db];
        let needs_sweep = database.needs_sweep();
        let Some(mut wheel) = database.wheel.take_if(|_| needs_sweep) else { return false };
        let mut resolve = |hash| {
            earliest_expiry(&*database.get_by_hash(hash, has_any_ttl)?)
                .filter(|at| database.expire_window().covers(*at))
        };
        let progress = wheel.compact(SWEEP_BUDGET, &mut resolve);
        if !wheel.is_empty() {
            database.wheel = Some(wheel);
        }
        progress == WheelProgress::More
    }

    fn active_expire_db(&mut self, db: usize, has_time: &dyn Fn() -> bool) -> bool {
        let now_ms = self.now_ms;
        if self.dbs[db].with_volatile_fields() > 0 {
            self.dbs[db].prefetch_due(now_ms);
        }
        let Some(mut wheel) = self.dbs[db].wheel.take() else { return false };
        let stale = wheel.len() > sweep_threshold(&self.dbs[db]);
        let mut field_budget = FIELD_EXPIRE_BUDGET;
        // If the deletion of an expired key is postponed, the key must stay in the wheel, even if its retry
        // time is outside the window. A refill scan would not add the key again, because the scan adds only
        // expire times that lie beyond the previous end of the window.
        let window = self.dbs[db].expire_window();
        let should_keep = |at: &i64| window.covers(*at) || *at <= now_ms + PINNED_RECHECK_MS;
        let mut resolve = |hash| {
            let mut next_ms = self.resolve_due(db, hash, &mut field_budget);
            while field_budget == 0 && next_ms.is_some_and(|at| at <= now_ms) && has_time() {
                field_budget = FIELD_EXPIRE_BUDGET;
                next_ms = self.resolve_due(db, hash, &mut field_budget);
            }
            next_ms.filter(should_keep)
        };
        let mut progress = wheel.advance(now_ms, EXPIRE_BUDGET, &mut resolve);
        if stale {
            progress = wheel.compact(EXPIRE_BUDGET, &mut resolve);
        }
        if !wheel.is_empty() {
            self.dbs[db].wheel = Some(wheel);
        }
        progress == WheelProgress::More
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::keyspace::evict::{EvictionOrder, EvictionScope};
    use crate::keyspace::expire_window::{MIN_VOLATILE_KEYS, WINDOW_MS};
    use crate::keyspace::lru_lfu::{AccessClock, AccessPolicy};
    use crate::keyspace::{DeleteReason, HashedKey, LazyFreeHandle, TtlUpdate};
    use crate::value::ValueType;
    use aikv_collections::entry::NewPayload;
    use aikv_sys::util::rng::{Rng, test_seed};
    use std::collections::HashMap;

    const START_MS: i64 = 1_767_225_600_000;

    pub(crate) fn keyspace(databases: usize) -> Keyspace {
        let access = AccessClock::new(AccessPolicy::Lru, START_MS);
        let mut ks = Keyspace::new(databases, access, 5, LazyFreeHandle::inline());
        ks.begin(START_MS);
        ks
    }

    pub(crate) fn set(ks: &mut Keyspace, db: usize, name: &str, ttl: TtlUpdate) {
        ks.set(db, HashedKey::new(name.as_bytes()), ValueType::String, NewPayload::Int(1), ttl);
    }

    /// Runs expire cycles until there is no more work and returns how many were needed.
    pub(crate) fn run_expire_cycles(ks: &mut Keyspace) -> usize {
        let mut cycles = 0;
        while ks.next_expiry_ms().is_some_and(|t| t <= ks.now_ms()) {
            ks.active_expire_cycle(&|| false);
            cycles += 1;
            assert!(cycles < 10_000, "active expiry must terminate");
        }
        cycles
    }

    #[test]
    fn keys_expire_on_time_among_many_volatile_keys() {
        let many = 100_000;
        let mut ks = keyspace(1);
        for i in 0..many {
            set(&mut ks, 0, &format!("other:{i}"), TtlUpdate::At(START_MS + 3_600_000 + i));
        }
        for i in 0..1000 {
            set(&mut ks, 0, &format!("due:{i}"), TtlUpdate::At(START_MS + 5000));
        }
        ks.begin(START_MS + 4999);
        run_expire_cycles(&mut ks);
        assert_eq!(ks.db(0).len() as i64, many + 1000, "no key may expire early");
        ks.begin(START_MS + 5000);
        let cycles = run_expire_cycles(&mut ks);
        assert_eq!(ks.db(0).len() as i64, many);
        assert_eq!(ks.stats.expired, 1000);
        assert!(cycles <= 4, "{cycles} cycles");
    }

    /// Advances time like the event loop, which sleeps until there is work.
    fn sleep_until(ks: &mut Keyspace, until_ms: i64) {
        while let Some(at) = ks.next_expiry_ms().filter(|at| *at <= until_ms) {
            ks.begin(at.max(ks.now_ms()));
            ks.active_expire_cycle(&|| false);
        }
        ks.begin(until_ms);
    }

    /// Creates keys `k0`, `k1`, ..., most of which expire beyond the expire window.
    fn with_distant_expire_times(keys: usize, at_ms: i64) -> Keyspace {
        let mut ks = keyspace(1);
        for i in 0..keys {
            set(&mut ks, 0, &format!("k{i}"), TtlUpdate::At(at_ms));
        }
        assert!(ks.dbs[0].wheel.as_ref().is_some_and(|wheel| wheel.len() < MIN_VOLATILE_KEYS));
        ks
    }

    #[test]
    fn distant_keys_expire_on_time_after_replica_promotion() {
        let at_ms = START_MS + 10 * WINDOW_MS;
        let mut ks = with_distant_expire_times(3 * MIN_VOLATILE_KEYS, at_ms);
        assert_eq!(ks.average_ttl_ms(0), 10 * WINDOW_MS);
        ks.expire_policy = ExpirePolicy::Hide;
        sleep_until(&mut ks, at_ms - 1);
        assert_eq!(ks.db(0).len(), 3 * MIN_VOLATILE_KEYS);
        ks.expire_policy = ExpirePolicy::Active;
        sleep_until(&mut ks, at_ms);
        assert!(ks.db(0).is_empty());
        sleep_until(&mut ks, at_ms + 1);
        assert_eq!(ks.next_expiry_ms(), None, "keys without a TTL must not be scanned");
    }

    #[test]
    fn keys_beyond_window_are_evicted_before_refill_scan() {
        let mut ks = with_distant_expire_times(MIN_VOLATILE_KEYS + 200, i64::MAX);
        for i in 0..MIN_VOLATILE_KEYS {
            set(&mut ks, 0, &format!("k{i}"), TtlUpdate::Clear);
        }
        while ks.evict_one(EvictionScope::Volatile, EvictionOrder::Idleness, 5).is_some() {}
        assert_eq!((ks.db(0).len(), ks.db(0).volatile()), (MIN_VOLATILE_KEYS, 0));
        assert!(
            ks.db(0).expire_window().is_unbounded(),
            "the table must be scanned once, not for each victim"
        );
    }

    #[test]
    fn expire_times_inside_and_outside_window_match_model() {
        let (mut rng, mut ks) = (Rng::from_seed(test_seed()), keyspace(1));
        let mut model: HashMap<u64, i64> = HashMap::new();
        let mut were_unbounded = Vec::new();
        for round in 0..120 {
            // Volatile keys alternate between common and rare.
            let volatile_percent = [95, 2][round / 30 % 2];
            for _ in 0..MIN_VOLATILE_KEYS / 3 {
                let (key, at) =
                    (rng.below(3 * MIN_VOLATILE_KEYS as u64), ks.now_ms() + 1 + rng.below(1 << 23) as i64);
                let at = Some(at).filter(|_| rng.below(100) < volatile_percent);
                set(&mut ks, 0, &key.to_string(), at.map_or(TtlUpdate::Clear, TtlUpdate::At));
                model.insert(key, at.unwrap_or(i64::MAX));
            }
            let (now_ms, delta_ms) = (ks.now_ms(), rng.below(WINDOW_MS as u64) as i64);
            match rng.below(10) {
                // The system clock jumps.
                0 => ks.begin(now_ms + 2 * delta_ms),
                1 => ks.begin(now_ms - delta_ms),
                2..=4 => sleep_until(&mut ks, now_ms + delta_ms / 2),
                _ => {
                    let step_ms = ks.dbs[0].next_refill_ms(now_ms);
                    sleep_until(&mut ks, step_ms.unwrap_or(now_ms));
                }
            }
            run_expire_cycles(&mut ks);
            model.retain(|_, at| *at > ks.now_ms());
            assert_eq!(ks.db(0).len(), model.len(), "round {round}");
            were_unbounded.push(ks.dbs[0].expire_window().is_unbounded());
        }
        assert!(were_unbounded.contains(&false));
    }

    #[test]
    fn replaced_ttls_do_not_accumulate_in_wheel() {
        let mut ks = keyspace(1);
        for round in 0..200 {
            for i in 0..100 {
                set(&mut ks, 0, &format!("k{i}"), TtlUpdate::Clear);
                set(&mut ks, 0, &format!("k{i}"), TtlUpdate::At(START_MS + 100_000 + round));
            }
            run_expire_cycles(&mut ks);
            let wheel = ks.dbs[0].wheel.as_ref().expect("volatile keys need a wheel");
            assert!(wheel.len() <= sweep_threshold(&ks.dbs[0]), "{} items", wheel.len());
        }
        ks.begin(START_MS + 100_199);
        run_expire_cycles(&mut ks);
        assert!(ks.db(0).is_empty());
    }

    #[test]
    fn replica_sweeps_items_of_keys_deleted_by_primary() {
        let mut ks = keyspace(1);
        ks.expire_policy = ExpirePolicy::Hide;
        for i in 0..100_000 {
            let name = format!("k{i}");
            set(&mut ks, 0, &name, TtlUpdate::At(START_MS + 60_000 + i));
            ks.dbs[0].remove(HashedKey::new(name.as_bytes()));
            if i % 100 == 0 {
                run_expire_cycles(&mut ks);
            }
            let items = ks.dbs[0].wheel.as_ref().map_or(0, |wheel| wheel.len());
            assert!(items <= MAX_STALE_ITEMS + 100, "{items} items");
        }
    }

    #[test]
    fn random_operations_match_model() {
        let mut rng = Rng::from_seed(test_seed());
        let mut ks = keyspace(2);
        let mut model: HashMap<(usize, String), Option<i64>> = HashMap::new();
        let mut now_ms = START_MS;
        for _ in 0..20_000 {
            let (db, name) = (rng.below(2) as usize, format!("k{}", rng.below(200)));
            let key = HashedKey::new(name.as_bytes());
            let ttl_ms = 1 << rng.below(24);
            match rng.below(8) {
                0..=2 => {
                    set(&mut ks, db, &name, TtlUpdate::At(now_ms + ttl_ms));
                    model.insert((db, name), Some(now_ms + ttl_ms));
                }
                3 => {
                    set(&mut ks, db, &name, TtlUpdate::Clear);
                    model.insert((db, name), None);
                }
                4 => {
                    assert_eq!(ks.remove(db, key, DeleteReason::User), model.remove(&(db, name)).is_some());
                }
                5 if ks.exists(db, key) => {
                    let expiry = (rng.below(3) > 0).then_some(now_ms + ttl_ms);
                    ks.set_expiry(db, key, expiry);
                    model.insert((db, name), expiry);
                }
                6 => {
                    now_ms += 1 << rng.below(16);
                    ks.begin(now_ms);
                    model.retain(|_, expiry| expiry.is_none_or(|t| t > now_ms));
                    run_expire_cycles(&mut ks);
                    let len = |db| model.keys().filter(|(database, _)| *database == db).count();
                    assert_eq!((ks.db(0).len(), ks.db(1).len()), (len(0), len(1)));
                }
                _ => assert_eq!(ks.exists(db, key), model.contains_key(&(db, name))),
            }
            ks.check_invariants();
        }
    }

    #[test]
    fn insert_replaces_hidden_expired_key() {
        let mut ks = keyspace(1);
        set(&mut ks, 0, "k", TtlUpdate::At(START_MS + 1));
        ks.begin(START_MS + 1);
        ks.expire_policy = ExpirePolicy::Hide;
        let key = HashedKey::new(b"k");
        assert!(ks.write(0, key).is_none());
        ks.insert(0, key, ValueType::String, NewPayload::Int(2), None);
        assert_eq!((ks.db(0).len(), ks.db(0).volatile()), (1, 0));
        assert!(ks.write(0, key).is_some_and(|entry| entry.expiry().is_none()));
        ks.check_invariants();
    }
}
