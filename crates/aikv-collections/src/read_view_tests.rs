//! Readers for the model tests of `Dict` and `SortedSet`, and tests of the lifetime and memory of read
//! views.

use crate::dict::Dict;
use crate::element::SetMember;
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

/// The two collections use different mechanisms, which must give the same guarantees.
trait Collection: Default + Send {
    /// An upper bound on the lists of parts that each read view has for itself, which count as used.
    const VIEW_BYTES: usize;

    fn add(&mut self, member: &[u8], score: f64);
    fn discard(&mut self, member: &[u8]);
    fn take_read_view(&mut self) -> Self;
    fn total_bytes(&self) -> usize;
    fn checksum(&self) -> u64;
}

impl Collection for SortedSet {
    const VIEW_BYTES: usize = 3072;

    fn add(&mut self, member: &[u8], score: f64) {
        self.insert(hash_bytes(member), member, score);
    }

    fn discard(&mut self, member: &[u8]) {
        self.remove(hash_bytes(member), member);
    }

    fn take_read_view(&mut self) -> Self {
        replace(self, self.share())
    }

    fn total_bytes(&self) -> usize {
        self.memory_bytes()
    }

    fn checksum(&self) -> u64 {
        let pairs = self.range(0..self.len(), Direction::Forward);
        pairs.fold(0, |sum, (member, score)| sum ^ hash_bytes(member) ^ score.to_bits())
    }
}

impl Collection for Dict<SetMember> {
    const VIEW_BYTES: usize = 512;

    fn add(&mut self, member: &[u8], _: f64) {
        self.discard(member);
        self.insert_new(hash_bytes(member), SetMember::new(member));
    }

    fn discard(&mut self, member: &[u8]) {
        self.delete(hash_bytes(member), member, |_| ());
    }

    fn take_read_view(&mut self) -> Self {
        replace(self, self.share())
    }

    fn total_bytes(&self) -> usize {
        self.memory_bytes() + self.iter().map(|member| member.allocated_bytes()).sum::<usize>()
    }

    fn checksum(&self) -> u64 {
        self.iter().fold(0, |sum, member| sum ^ hash_bytes(member.bytes()))
    }
}

fn write(set: &mut impl Collection, random: &mut Random, count: u64) {
    for _ in 0..count {
        let member = u128::from(random.below(MEMBERS)).to_le_bytes();
        if random.below(8) == 0 {
            set.discard(&member);
        } else {
            set.add(&member, random.below(1 << 20) as f64);
        }
    }
}

fn filled<C: Collection>(random: &mut Random) -> C {
    let mut set = C::default();
    write(&mut set, random, 3 * MEMBERS);
    set
}

#[test]
fn overlapping_views_keep_memory_level() {
    check_overlapping_views::<Dict<SetMember>>();
    check_overlapping_views::<SortedSet>();
}

fn check_overlapping_views<C: Collection>() {
    let mut random = Random::from_env();
    ledger::isolate_thread();
    for has_old_view in [false, true] {
        let before = used_memory();
        let mut set = filled::<C>(&mut random);
        let old_view = has_old_view.then(|| set.take_read_view());
        let mut views = VecDeque::new();
        for _ in 0..100 {
            views.push_back(set.take_read_view());
            if views.len() > 3 {
                views.remove(random.below(3) as usize);
            }
            write(&mut set, &mut random, MEMBERS / 10);
            let (alone, retained) = (set.total_bytes(), RetainedMemory::total_bytes());
            let counted = used_memory() - before - retained;
            let tolerance = alone * 2 / 100 + (views.len() + old_view.iter().len()) * C::VIEW_BYTES;
            assert!(cfg!(miri) || counted.abs_diff(alone) < tolerance, "{counted} instead of {alone}");
            assert!(retained < (views.len() + old_view.iter().len()) * alone * 3 / 2, "{retained}, {alone}");
        }
        drop(set);
        let counted = used_memory() - before - RetainedMemory::total_bytes();
        assert!(counted < 2048 + 4 * C::VIEW_BYTES, "{counted} bytes still count without the owner");
        drop((views, old_view));
        assert_eq!((used_memory(), RetainedMemory::total_bytes()), (before, 0));
    }
}

#[test]
fn piece_is_freed_with_the_last_view_that_reaches_it() {
    check_lifetime_of_pieces::<Dict<SetMember>>();
    check_lifetime_of_pieces::<SortedSet>();
}

fn check_lifetime_of_pieces<C: Collection>() {
    const LARGE: usize = 1 << 16;
    ledger::isolate_thread();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        // There is one large member for each range of the three read views.
        let ranges = [0..1, 0..2, 0..3, 1..2, 1..3, 2..3];
        let (mut set, mut views) = (C::default(), Vec::new());
        for time in 0..=3 {
            for (number, range) in ranges.iter().enumerate() {
                let member = vec![number as u8; LARGE - 64];
                if time == range.start {
                    set.add(&member, 0.0);
                } else if time == range.end {
                    set.discard(&member);
                }
            }
            views.push(Some(set.take_read_view()));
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
    check_views_on_threads::<Dict<SetMember>>();
    check_views_on_threads::<SortedSet>();
}

fn check_views_on_threads<C: Collection>() {
    let mut random = Random::from_env();
    let mut set = filled::<C>(&mut random);
    thread::scope(|scope| {
        for _ in 0..100 {
            let (expected, view) = (set.checksum(), set.take_read_view());
            scope.spawn(move || assert_eq!(view.checksum(), expected));
            write(&mut set, &mut random, MEMBERS / 20);
        }
        drop(set);
    });
}

#[test]
fn view_rejects_writes_and_sharing() {
    let misuses: [fn(&mut Dict<SetMember>); 3] =
        [|view| drop(view.share()), |view| view.add(b"b", 0.0), |view| view.discard(b"a")];
    let mut set = Dict::<SetMember>::default();
    set.add(b"a", 0.0);
    let mut view = set.take_read_view();
    for misuse in misuses {
        assert!(catch_unwind(AssertUnwindSafe(|| misuse(&mut view))).is_err());
        assert_eq!(set.checksum(), hash_bytes(b"a"));
    }
}
