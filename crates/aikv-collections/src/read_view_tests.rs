//! Readers for the model tests of `Dict` and `SortedSet`, and tests of the lifetime and memory of read
//! views. A sorted set has all three kinds of pieces: segments, elements and nodes.

use crate::hash::hash_bytes;
use crate::sorted_set::{Direction, SortedSet};
use crate::testing::Random;
use aikv_sys::alloc::ledger::{self, RetainedMemory};
use aikv_sys::alloc::used_memory;
use std::collections::VecDeque;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};

/// Read views, each owned by a closure that compares it with its model.
#[derive(Default)]
pub(crate) struct Readers {
    checks: Vec<Box<dyn Fn() + Send>>,
    threads: Vec<JoinHandle<()>>,
}

impl Readers {
    /// Takes a read view, or ends some.
    pub(crate) fn step<F: Fn() + Send + 'static>(&mut self, random: &mut Random, take: impl FnOnce() -> F) {
        match random.below(16) {
            0 => self.end_all(random),
            1..8 => self.checks.push(Box::new(take())),
            _ => self.end_one(random),
        }
    }

    /// Checks and ends a random read view, at once or on another thread.
    fn end_one(&mut self, random: &mut Random) {
        if self.checks.is_empty() {
            return;
        }
        let check = self.checks.swap_remove(random.below(self.checks.len() as u64) as usize);
        if random.below(2) == 0 {
            check();
        } else {
            self.threads.push(thread::spawn(check));
        }
    }

    pub(crate) fn end_all(&mut self, random: &mut Random) {
        while !self.checks.is_empty() {
            self.end_one(random);
        }
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
    }
}

const MEMBERS: u64 = if cfg!(miri) { 100 } else { 5000 };

fn write(set: &mut SortedSet, random: &mut Random, count: u64) {
    for _ in 0..count {
        let member = random.below(MEMBERS).to_le_bytes();
        if random.below(8) == 0 {
            set.remove(hash_bytes(&member), &member);
        } else {
            set.insert(hash_bytes(&member), &member, random.below(1 << 20) as f64);
        }
    }
}

fn filled(random: &mut Random) -> SortedSet {
    let mut set = SortedSet::new();
    write(&mut set, random, 3 * MEMBERS);
    set
}

fn take_read_view(set: &mut SortedSet) -> SortedSet {
    replace(set, set.share())
}

#[test]
fn overlapping_views_keep_memory_level() {
    let mut random = Random::from_env();
    ledger::isolate_thread();
    for has_old_view in [false, true] {
        let before = used_memory();
        let mut set = filled(&mut random);
        let old_view = has_old_view.then(|| take_read_view(&mut set));
        let mut views = VecDeque::new();
        for _ in 0..100 {
            views.push_back(take_read_view(&mut set));
            if views.len() > 3 {
                views.remove(random.below(3) as usize);
            }
            write(&mut set, &mut random, MEMBERS / 10);
            let members: usize = set.members().iter().map(|member| member.allocated_bytes()).sum();
            let (alone, retained) = (set.memory_bytes() + members, RetainedMemory::total_bytes());
            let counted = used_memory() - before - retained;
            assert!(cfg!(miri) || counted.abs_diff(alone) < alone * 3 / 100, "{counted} instead of {alone}");
            assert!(retained < (views.len() + old_view.iter().len()) * alone * 3 / 2, "{retained}, {alone}");
        }
        drop(set);
        let counted = used_memory() - before - RetainedMemory::total_bytes();
        assert!(counted < 4096, "{counted} bytes still count without the owner");
        drop((views, old_view));
        assert_eq!((used_memory(), RetainedMemory::total_bytes()), (before, 0));
    }
}

#[test]
fn piece_is_freed_with_the_last_view_that_reaches_it() {
    const LARGE: usize = 1 << 16;
    ledger::isolate_thread();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        // There is one large member for each range of the three read views.
        let ranges = [0..1, 0..2, 0..3, 1..2, 1..3, 2..3];
        let (mut set, mut views) = (SortedSet::new(), Vec::new());
        for time in 0..=3 {
            for (number, range) in ranges.iter().enumerate() {
                let member = vec![number as u8; LARGE - 64];
                if time == range.start {
                    set.insert(hash_bytes(&member), &member, 0.0);
                } else if time == range.end {
                    set.remove(hash_bytes(&member), &member);
                }
            }
            views.push(Some(take_read_view(&mut set)));
        }
        for ended in order {
            views[ended] = None;
            let reached = ranges.iter().filter(|&range| views[range.clone()].iter().any(Option::is_some));
            assert_eq!(RetainedMemory::total_bytes() / LARGE, reached.count(), "{order:?}");
        }
    }
}

#[test]
fn views_end_on_other_threads_during_writes_and_drop() {
    let mut random = Random::from_env();
    let sum =
        |set: &SortedSet| -> f64 { set.range(0..set.len(), Direction::Forward).map(|pair| pair.1).sum() };
    let mut set = filled(&mut random);
    thread::scope(|scope| {
        for _ in 0..100 {
            let (expected, view) = (sum(&set), take_read_view(&mut set));
            scope.spawn(move || assert_eq!(sum(&view), expected));
            write(&mut set, &mut random, MEMBERS / 20);
        }
        drop(set);
    });
}

#[test]
fn view_rejects_writes_and_sharing() {
    let misuses: [fn(&mut SortedSet); 5] = [
        |view| drop(view.share()),
        |view| _ = view.insert(hash_bytes(b"a"), b"a", 2.0),
        |view| _ = view.remove(hash_bytes(b"a"), b"a"),
        |view| _ = view.remove_range(0..1, &mut |_, _| {}),
        |view| _ = view.load([(&b"b"[..], 0.0)].into_iter()),
    ];
    let mut set = SortedSet::new();
    set.insert(hash_bytes(b"a"), b"a", 1.0);
    let mut view = take_read_view(&mut set);
    for misuse in misuses {
        assert!(catch_unwind(AssertUnwindSafe(|| misuse(&mut view))).is_err());
        assert!(set.range(0..9, Direction::Forward).eq([(&b"a"[..], 1.0)]));
    }
}
