//! Randomized tests of the timing wheel against a map of deadlines.

use super::*;
use crate::testing::Random;
use aikv_sys::defrag::{DefragSelection, Defragger};
use std::collections::BTreeMap;

/// A wheel and two times for each key: the key's actual deadline, and the deadline that the key's item was
/// scheduled for.
struct Model {
    wheel: TimingWheel,
    deadlines: BTreeMap<u64, i64>,
    scheduled: BTreeMap<u64, i64>,
    now: i64,
}

impl Model {
    fn new(now: i64) -> Self {
        Model { wheel: TimingWheel::new(now), deadlines: BTreeMap::new(), scheduled: BTreeMap::new(), now }
    }

    /// Sets a key's deadline in the way the keyspace does.
    fn set(&mut self, key: u64, deadline: i64) {
        let had = self.deadlines.insert(key, deadline);
        let covered =
            had.is_some() && self.scheduled.get(&key).is_some_and(|&scheduled| scheduled <= deadline);
        if !covered {
            self.wheel.schedule(key, deadline);
            self.scheduled.insert(key, deadline);
        }
    }

    /// Advances until idle, `budget` items at a time, and checks that exactly the due keys expired. Returns
    /// the number of calls.
    fn advance(&mut self, now: i64, budget: usize) -> usize {
        self.now = now;
        let due: Vec<u64> =
            self.deadlines.iter().filter(|&(_, &at)| at <= now).map(|(&key, _)| key).collect();
        let mut expired = Vec::new();
        let mut calls = 0;
        loop {
            let (deadlines, scheduled) = (&mut self.deadlines, &mut self.scheduled);
            let mut resolved = 0;
            let state = self.wheel.advance(now, budget, &mut |key| {
                resolved += 1;
                let deadline = *deadlines.get(&key)?;
                if deadline > now {
                    scheduled.insert(key, deadline);
                    return Some(deadline);
                }
                deadlines.remove(&key);
                scheduled.remove(&key);
                expired.push(key);
                None
            });
            assert!(resolved <= budget);
            calls += 1;
            if state == WheelProgress::Idle {
                break;
            }
        }
        expired.sort();
        assert_eq!(expired, due, "at {now}");
        self.check();
        calls
    }

    fn compact(&mut self, budget: usize) -> WheelProgress {
        let (deadlines, scheduled) = (&self.deadlines, &mut self.scheduled);
        self.wheel.compact(budget, &mut |key| {
            let deadline = *deadlines.get(&key)?;
            scheduled.insert(key, deadline);
            Some(deadline)
        })
    }

    fn check(&self) {
        assert!(self.wheel.len() >= self.deadlines.len());
        let first = self.deadlines.values().min();
        if let Some(&first) = first {
            assert!(self.wheel.next_due_ms().expect("not empty") <= first.max(self.wheel.now));
        }
        if self.wheel.is_empty() {
            assert_eq!((self.wheel.next_due_ms(), self.wheel.chunks), (None, 0));
        }
    }
}

/// Turns a small number into a hash that uses the top bits.
fn spread(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn random_span(random: &mut Random) -> i64 {
    let max = [3, 100, 1000, 100_000, 10_000_000, 1 << 36, 1 << 44][random.below(7) as usize];
    random.below(max) as i64
}

#[test]
fn random_operations_match_model() {
    let mut random = Random::from_env();
    for round in 0..if cfg!(miri) { 1 } else { 12 } {
        let mut model = Model::new(if round % 2 == 0 { 0 } else { 1_700_000_000_000 });
        let keys = [10, 300, 5000][round % 3];
        let (mut defragger, mut cursor) =
            (Defragger::new(DefragSelection::All), WheelDefragCursor::default());
        for _ in 0..if cfg!(miri) { 200 } else { 6000 } {
            // Interleave defrag steps with the operations, as the server does.
            cursor = model.wheel.defrag_step(cursor, &mut defragger).unwrap_or_default();
            let key = spread(random.below(keys));
            match random.below(12) {
                0..=5 => {
                    let deadline = model.now + random_span(&mut random) - 2;
                    model.set(key, deadline);
                }
                6 => drop(model.deadlines.remove(&key)),
                7 => {
                    let deadline = [i64::MAX, i64::MIN, 0, -5, 1 << 60][random.below(5) as usize];
                    model.set(key, deadline);
                }
                8 => drop(model.compact(random.below(200) as usize)),
                _ => {
                    let now = model.now + random_span(&mut random) / (1 + random.below(50) as i64);
                    model.advance(now, 1 + random.below(100) as usize);
                }
            }
            model.check();
        }
        model.advance(1 << 59, 1000);
    }
}

#[test]
fn items_expire_at_exact_millisecond() {
    let mut random = Random::from_env();
    let mut model = Model::new(5);
    let keys = if cfg!(miri) { 50 } else { 3000 };
    for key in 1..keys {
        let deadline = model.now + random.below(70_000) as i64;
        model.set(key, deadline);
    }
    // Like the event loop, sleep until there is work and never longer.
    while let Some(due) = model.wheel.next_due_ms() {
        let now = due.max(model.now);
        model.advance(now, 1000);
        assert!(model.deadlines.values().all(|&deadline| deadline > now));
    }
    assert!(model.deadlines.is_empty());
}

#[test]
fn cascading_large_slot_does_not_delay_due_items() {
    let mut wheel = TimingWheel::new(0);
    let count = if cfg!(miri) { 2000 } else { 300_000 };
    // Put all items in one slot of level 2, plus one item that becomes due while they cascade.
    let base = 40 << 14;
    for key in 1..=count {
        wheel.schedule(key, base + (key % 16_000) as i64);
    }
    wheel.schedule(u64::MAX, base - 8_000);
    let (mut now, mut late, mut max) = (base - (1 << 14) - 100, 0, 0);
    while !wheel.is_empty() {
        now += 1;
        let mut resolved = 0;
        wheel.advance(now, 200, &mut |key| {
            resolved += 1;
            let deadline = if key == u64::MAX { base - 8_000 } else { base + (key % 16_000) as i64 };
            late = late.max(now - deadline);
            (deadline > now).then_some(deadline)
        });
        max = max.max(resolved);
    }
    assert!(late <= 1 && max <= 200, "late by {late} ms, at most {max} items per call");
}

#[test]
fn compact_removes_duplicates() {
    let mut random = Random::from_env();
    let keys = if cfg!(miri) { 100 } else { 20_000 };
    let mut model = Model::new(1000);
    for _ in 0..5 {
        for key in (1..=keys).map(spread) {
            // Deleting and recreating a key leaves its old item in the wheel.
            model.deadlines.remove(&key);
            let deadline = model.now + 1 + random_span(&mut random);
            model.set(key, deadline);
        }
    }
    let before = model.wheel.memory_bytes();
    for _ in 0..4 {
        // Keys keep changing during a sweep.
        while model.compact(100) == WheelProgress::More {
            let key = spread(1 + random.below(keys));
            if random.below(2) == 0 {
                model.deadlines.remove(&key);
            } else {
                let deadline = model.now + 1 + random_span(&mut random);
                model.set(key, deadline);
            }
            if random.below(8) == 0 {
                model.advance(model.now + random.below(3) as i64, 1000);
            }
        }
    }
    assert!(model.wheel.len() < model.deadlines.len() * 3 / 2 + 100, "{} items", model.wheel.len());
    assert!(cfg!(miri) || model.wheel.memory_bytes() < before);
    model.advance(model.now + (1 << 45), 1000);
    assert!(model.wheel.is_empty());
}

#[test]
fn clock_moving_backward_preserves_deadlines() {
    let mut model = Model::new(10_000_000);
    model.set(1, 10_005_000);
    model.set(2, 5_000_000 + (1 << 40));
    model.advance(9_999_500, 10);
    model.set(3, 9_999_800);
    model.advance(5_000_000, 10);
    model.set(4, 5_000_010);
    model.advance(5_000_009, 10);
    model.advance(5_000_010, 10);
    model.advance(10_005_000, 10);
    model.advance(5_000_000 + (1 << 40), 10);
    assert!(model.wheel.is_empty());
}

#[test]
fn empty_wheel_allocates_nothing() {
    assert!(size_of::<TimingWheel>() <= 160, "{}", size_of::<TimingWheel>());
    let mut wheel = TimingWheel::new(1);
    assert_eq!(wheel.memory_bytes(), 0);
    assert_eq!(wheel.advance(1 << 50, 0, &mut |_| None), WheelProgress::Idle);
    assert_eq!(wheel.compact(0, &mut |_| None), WheelProgress::Idle);
    wheel.schedule(7, 0);
    assert_eq!(wheel.advance(1 << 50, 0, &mut |_| None), WheelProgress::More);
    assert_eq!(wheel.advance(1 << 50, 1, &mut |_| None), WheelProgress::Idle);
}

#[test]
fn repeated_sweeps_remove_colliding_duplicates() {
    // Hashes that collide in one sweep must not collide again in the next.
    let mut random = Random::from_env();
    let hashes: Vec<u64> = (0..100).map(|_| random.next()).collect();
    let mut wheel = TimingWheel::new(0);
    for _ in 0..if cfg!(miri) { 20 } else { 500 } {
        for &hash in &hashes {
            wheel.schedule(hash, 1_000_000);
        }
        let mut sweeps = 0;
        while wheel.len() > 1000 && sweeps < 20 {
            while wheel.compact(64, &mut |_| Some(1_000_000)) == WheelProgress::More {}
            sweeps += 1;
        }
        assert!(wheel.len() <= 1000, "{} items", wheel.len());
    }
}

#[test]
fn scheduling_during_sweep_preserves_earlier_deadline() {
    // Suppose that a hash key has a TTL and gets a field that expires later than the key. The wheel's owner
    // then schedules a second item for that key, with the later deadline.
    let hashes: Vec<u64> = (1..=100).map(spread).collect();
    let mut wheel = TimingWheel::new(0);
    for &hash in &hashes {
        wheel.schedule(hash, 1000);
    }
    assert_eq!(wheel.compact(1, &mut |_| Some(1000)), WheelProgress::More);
    for &hash in &hashes {
        wheel.schedule(hash, 1_000_000);
    }
    while wheel.compact(64, &mut |_| Some(1000)) == WheelProgress::More {}
    let mut expired = std::collections::BTreeSet::new();
    let mut end = |hash| {
        expired.insert(hash);
        None
    };
    while wheel.advance(1000, 64, &mut end) == WheelProgress::More {}
    assert_eq!(expired.len(), hashes.len());
}

#[test]
fn discard_leading_stale_keeps_repeated_find_linear() {
    const ITEMS: usize = 3000;
    let mut wheel = TimingWheel::new(0);
    for item in 0..ITEMS {
        wheel.schedule(item as u64, 1 << (item % 3 * 25));
    }
    let (mut deleted, mut visits) = ([false; ITEMS], 0);
    for _ in 0..ITEMS {
        wheel.discard_leading_stale(&mut |item| deleted[item as usize]);
        let found = wheel.find(&mut |item| {
            visits += 1;
            !deleted[item as usize]
        });
        deleted[found.expect("live items must not be discarded") as usize] = true;
    }
    wheel.discard_leading_stale(&mut |_| true);
    assert!(wheel.is_empty() && wheel.chunks == 0 && visits < 30 * ITEMS, "{visits} items visited");
}
