//! Active expiry: keys, and fields of hashes, go at their time, whatever else has a TTL. The wheel says which
//! hashes are due; the entry says whether it is true.

use super::parts::{HIDDEN_MS, TURN_FIELDS, deadline, has_deadline};
use super::{Db, Expiry, Keyspace};
use crate::collections::wheel::Advance;

/// Keys removed or re-filed per turn of the loop, so that a turn stays short.
const TURN_BUDGET: usize = 400;
/// Items looked at per turn where nothing is removed: a primary may send many in one.
const SWEEP_BUDGET: usize = 4000;
/// The wheel may hold this many items beyond twice the volatile keys before it is swept.
const STALE_ITEMS_MAX: usize = 1024;

/// Items of a wheel from which on it is swept: most of them are duplicates, or their keys are gone.
fn stale_from(d: &Db) -> usize {
    2 * (d.volatile() + d.with_volatile_parts()) + STALE_ITEMS_MAX
}

impl Db {
    fn wheel_is_stale(&self) -> bool {
        self.wheel.as_ref().is_some_and(|wheel| wheel.len() > stale_from(self))
    }
}

impl Keyspace {
    /// The earliest time at which [`Keyspace::expire_due`] has work, if any: a key may be due, a horizon
    /// has to move on, or a wheel has to be swept, which is at once.
    pub fn next_expiry_ms(&self) -> Option<i64> {
        let removes = self.expiry == Expiry::Remove;
        let next = |d: &Db| {
            let due_ms = d.wheel.as_ref()?.next_due_ms()?;
            match d.wheel_is_stale() {
                true => Some(due_ms.min(self.now_ms)),
                false => removes.then_some(due_ms),
            }
        };
        let timed = self.dbs.iter().filter(|d| d.wheel.is_some() || !d.horizon().is_endless());
        timed.flat_map(|d| [next(d), d.look_ahead_ms(self.now_ms)]).flatten().min()
    }

    /// Removes keys that are due, if that is for this server to do. True if the budget ended before the work.
    pub fn expire_due(&mut self) -> bool {
        self.dbs.iter_mut().for_each(|d| d.look_ahead(self.now_ms));
        if self.expiry != Expiry::Remove {
            return self.sweep_wheels();
        }
        let mut more = false;
        for db in 0..self.dbs.len() {
            if self.dbs[db].wheel.is_some() {
                more |= self.expire_due_in(db);
            }
        }
        self.stats.expire_cap_reached += u64::from(more);
        more
    }

    /// Forgets in wheels what others have removed or changed.
    fn sweep_wheels(&mut self) -> bool {
        let mut more = false;
        for d in self.dbs.iter_mut().filter(|d| d.wheel_is_stale()) {
            let Some(mut wheel) = d.wheel.take() else { continue };
            let mut look =
                |hash| deadline(&*d.by_hash(hash, has_deadline)?).filter(|at| d.horizon().covers(*at));
            more |= wheel.compact(SWEEP_BUDGET, &mut look) == Advance::More;
            if !wheel.is_empty() {
                d.wheel = Some(wheel);
            }
        }
        more
    }

    fn expire_due_in(&mut self, db: usize) -> bool {
        let now_ms = self.now_ms;
        let Some(mut wheel) = self.dbs[db].wheel.take() else { return false };
        let stale = wheel.len() > stale_from(&self.dbs[db]);
        let mut fields = TURN_FIELDS;
        // What is over and has to wait is given a later time, at which no walk would look for it.
        let horizon = self.dbs[db].horizon();
        let stays = |at: &i64| horizon.covers(*at) || *at <= now_ms + HIDDEN_MS;
        let mut resolve = |hash| self.resolve_due(db, hash, &mut fields).filter(stays);
        let mut advance = wheel.advance(now_ms, TURN_BUDGET, &mut resolve);
        if stale {
            advance = wheel.compact(TURN_BUDGET, &mut resolve);
        }
        if !wheel.is_empty() {
            self.dbs[db].wheel = Some(wheel);
        }
        advance == Advance::More
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::access::{AccessClock, Policy};
    use super::super::evict::{Order, Scope};
    use super::super::horizon::{MANY, REACH_MS};
    use super::super::{Free, Key, Ttl};
    use super::*;
    use crate::collections::entry::NewPayload;
    use crate::sys::background::Background;
    use crate::util::rng::{Rng, test_seed};
    use crate::value::Kind;
    use std::collections::HashMap;

    const START_MS: i64 = 1_767_225_600_000;

    pub(in super::super) fn keyspace(databases: usize) -> Keyspace {
        let access = AccessClock::new(Policy::Lru, START_MS);
        let mut ks = Keyspace::new(databases, access, 5, Background::inline());
        ks.begin(START_MS);
        ks
    }

    pub(in super::super) fn set(ks: &mut Keyspace, db: usize, name: &str, ttl: Ttl) {
        ks.set(db, Key::new(name.as_bytes()), Kind::String, NewPayload::Int(1), ttl);
    }

    /// Runs turns until there is nothing to do and says how many it took.
    pub(in super::super) fn settle(ks: &mut Keyspace) -> usize {
        let mut turns = 0;
        while ks.next_expiry_ms().is_some_and(|t| t <= ks.now_ms()) {
            ks.expire_due();
            turns += 1;
            assert!(turns < 10_000, "expiry comes to an end");
        }
        turns
    }

    #[test]
    fn due_keys_go_at_their_time_beside_many_others() {
        let many = 100_000;
        let mut ks = keyspace(1);
        for i in 0..many {
            set(&mut ks, 0, &format!("other:{i}"), Ttl::At(START_MS + 3_600_000 + i));
        }
        for i in 0..1000 {
            set(&mut ks, 0, &format!("due:{i}"), Ttl::At(START_MS + 5000));
        }
        ks.begin(START_MS + 4999);
        settle(&mut ks);
        assert_eq!(ks.db(0).len() as i64, many + 1000, "nothing goes early");
        ks.begin(START_MS + 5000);
        let turns = settle(&mut ks);
        assert_eq!(ks.db(0).len() as i64, many);
        assert_eq!(ks.stats.expired, 1000);
        assert!(turns <= 4, "{turns} turns");
    }

    /// Lets time pass as the loop does, which sleeps until there is work.
    fn sleep_until(ks: &mut Keyspace, until_ms: i64) {
        while let Some(at) = ks.next_expiry_ms().filter(|at| *at <= until_ms) {
            ks.begin(at.max(ks.now_ms()));
            ks.expire_due();
        }
        ks.begin(until_ms);
    }

    /// Keys `k0`, `k1`, ... of which most are beyond the horizon.
    fn with_far_deadlines(keys: usize, at_ms: i64) -> Keyspace {
        let mut ks = keyspace(1);
        (0..keys).for_each(|i| set(&mut ks, 0, &format!("k{i}"), Ttl::At(at_ms)));
        assert!(ks.dbs[0].wheel.as_ref().is_some_and(|wheel| wheel.len() < MANY));
        ks
    }

    #[test]
    fn far_deadlines_are_kept_to_the_millisecond_by_who_was_a_replica_meanwhile() {
        let at_ms = START_MS + 10 * REACH_MS;
        let mut ks = with_far_deadlines(3 * MANY, at_ms);
        assert_eq!(ks.average_ttl_ms(0), 10 * REACH_MS);
        ks.expiry = Expiry::Hide;
        sleep_until(&mut ks, at_ms - 1);
        assert_eq!(ks.db(0).len(), 3 * MANY);
        ks.expiry = Expiry::Remove;
        sleep_until(&mut ks, at_ms);
        assert!(ks.db(0).is_empty());
        sleep_until(&mut ks, at_ms + 1);
        assert_eq!(ks.next_expiry_ms(), None, "nobody walks through keys without deadlines");
    }

    #[test]
    fn far_deadlines_are_evicted_to_the_last_also_before_any_walk() {
        let mut ks = with_far_deadlines(MANY + 200, i64::MAX);
        (0..MANY).for_each(|i| set(&mut ks, 0, &format!("k{i}"), Ttl::Clear));
        while ks.evict_one(Scope::Volatile, Order::Idleness, 5).is_some() {}
        assert_eq!((ks.db(0).len(), ks.db(0).volatile()), (MANY, 0));
        assert!(ks.db(0).horizon().is_endless(), "the table was walked once, not for each victim");
    }

    #[test]
    fn deadlines_on_both_sides_of_a_horizon_agree_with_a_model() {
        let (mut rng, mut ks) = (Rng::from_seed(test_seed()), keyspace(1));
        let mut model: HashMap<u64, i64> = HashMap::new();
        let mut were_endless = Vec::new();
        for round in 0..120 {
            // Volatile keys become many and rare in turns.
            let volatile_percent = [95, 2][round / 30 % 2];
            for _ in 0..MANY / 3 {
                let (key, at) = (rng.below(3 * MANY as u64), ks.now_ms() + 1 + rng.below(1 << 23) as i64);
                let at = Some(at).filter(|_| rng.below(100) < volatile_percent);
                set(&mut ks, 0, &key.to_string(), at.map_or(Ttl::Clear, Ttl::At));
                model.insert(key, at.unwrap_or(i64::MAX));
            }
            let (now_ms, some_ms) = (ks.now_ms(), rng.below(REACH_MS as u64) as i64);
            match rng.below(10) {
                // The clock is set.
                0 => ks.begin(now_ms + 2 * some_ms),
                1 => ks.begin(now_ms - some_ms),
                2..=4 => sleep_until(&mut ks, now_ms + some_ms / 2),
                _ => {
                    let step_ms = ks.dbs[0].look_ahead_ms(now_ms);
                    sleep_until(&mut ks, step_ms.unwrap_or(now_ms));
                }
            }
            settle(&mut ks);
            model.retain(|_, at| *at > ks.now_ms());
            assert_eq!(ks.db(0).len(), model.len(), "round {round}");
            were_endless.push(ks.dbs[0].horizon().is_endless());
        }
        assert!(were_endless.contains(&false));
    }

    #[test]
    fn replaced_expiries_do_not_pile_up() {
        let mut ks = keyspace(1);
        for round in 0..200 {
            for i in 0..100 {
                set(&mut ks, 0, &format!("k{i}"), Ttl::Clear);
                set(&mut ks, 0, &format!("k{i}"), Ttl::At(START_MS + 100_000 + round));
            }
            settle(&mut ks);
            let wheel = ks.dbs[0].wheel.as_ref().expect("there are volatile keys");
            assert!(wheel.len() <= stale_from(&ks.dbs[0]), "{} items", wheel.len());
        }
        ks.begin(START_MS + 100_199);
        settle(&mut ks);
        assert!(ks.db(0).is_empty());
    }

    #[test]
    fn what_a_primary_removes_is_forgotten() {
        let mut ks = keyspace(1);
        ks.expiry = Expiry::Hide;
        for i in 0..100_000 {
            let name = format!("k{i}");
            set(&mut ks, 0, &name, Ttl::At(START_MS + 60_000 + i));
            ks.dbs[0].remove(Key::new(name.as_bytes()));
            if i % 100 == 0 {
                settle(&mut ks);
            }
            let items = ks.dbs[0].wheel.as_ref().map_or(0, |wheel| wheel.len());
            assert!(items <= STALE_ITEMS_MAX + 100, "{items} items");
        }
    }

    #[test]
    fn random_histories_agree_with_a_model() {
        let mut rng = Rng::from_seed(test_seed());
        let mut ks = keyspace(2);
        let mut model: HashMap<(usize, String), Option<i64>> = HashMap::new();
        let mut now_ms = START_MS;
        for _ in 0..20_000 {
            let (db, name) = (rng.below(2) as usize, format!("k{}", rng.below(200)));
            let key = Key::new(name.as_bytes());
            let ttl_ms = 1 << rng.below(24);
            match rng.below(8) {
                0..=2 => {
                    set(&mut ks, db, &name, Ttl::At(now_ms + ttl_ms));
                    model.insert((db, name), Some(now_ms + ttl_ms));
                }
                3 => {
                    set(&mut ks, db, &name, Ttl::Clear);
                    model.insert((db, name), None);
                }
                4 => {
                    assert_eq!(ks.remove(db, key, Free::User), model.remove(&(db, name)).is_some());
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
                    settle(&mut ks);
                    let len = |db| model.keys().filter(|(d, _)| *d == db).count();
                    assert_eq!((ks.db(0).len(), ks.db(1).len()), (len(0), len(1)));
                }
                _ => assert_eq!(ks.exists(db, key), model.contains_key(&(db, name))),
            }
            ks.check_invariants();
        }
    }

    #[test]
    fn a_hidden_key_makes_way_for_a_new_one() {
        let mut ks = keyspace(1);
        set(&mut ks, 0, "k", Ttl::At(START_MS + 1));
        ks.begin(START_MS + 1);
        ks.expiry = Expiry::Hide;
        let key = Key::new(b"k");
        assert!(ks.write(0, key).is_none());
        ks.insert(0, key, Kind::String, NewPayload::Int(2), None);
        assert_eq!((ks.db(0).len(), ks.db(0).volatile()), (1, 0));
        assert!(ks.write(0, key).is_some_and(|entry| entry.expiry().is_none()));
        ks.check_invariants();
    }
}
