//! WITHSUFFIXTRIE: finds the words or tags that can match a pattern without a fixed prefix.
//!
//! Each string is listed under its trigrams. That takes a few bytes for each byte of a string, far less than
//! a trie of all suffixes. A lookup returns candidates, which the caller compares with the pattern.
//!
//! Changing the lists costs far more than the limits of a document allow for. A write therefore changes only
//! a few, and leaves the others to the maintenance of the index.

use aikv_sys::budget::Budget;
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use roaring::RoaringBitmap;

use super::DocId;
use super::column::Column;
use super::id_table::IdTable;
use super::small_bytes::SmallBytes;
use super::value_index::IdSet;
use crate::analysis::Matcher;

/// A longer string is a candidate for every pattern, which bounds the work of adding a string.
const MAX_STRING_BYTES: usize = 256;
/// The work of adding a string to one set, or of removing it.
const TRIGRAM_WORK: usize = 50;
/// The work that one write may spend on the sets: about 2 ms.
const MAX_WRITE_WORK: usize = 200_000;
/// A lookup intersects only this many sets, the smallest ones. More would remove few candidates.
const MAX_INTERSECTED_SETS: usize = 3;
/// A scan of all strings in their order is faster than visiting more than one in this many.
const STRINGS_PER_CANDIDATE: u64 = 8;
/// Up to this number, candidates are cheap however few strings there are.
const FEW_CANDIDATES: u64 = 64;

/// The hash of a trigram. Its width limits the number of sets, and a collision only adds candidates.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Trigram(u16);

impl Trigram {
    fn new(bytes: [u8; 3]) -> Trigram {
        Trigram(
            (u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]).wrapping_mul(0x9e37_79b1) >> 16) as u16,
        )
    }

    fn all_in(text: &[u8]) -> impl Iterator<Item = Trigram> {
        text.windows(3).map(|bytes| Trigram::new([bytes[0], bytes[1], bytes[2]]))
    }

    /// Returns the trigram that marks the end of a string.
    fn after(text: &[u8]) -> Option<Trigram> {
        text.last_chunk().map(|&[first, second]| Trigram::new([first, second, 0]))
    }
}

/// A set of strings. A string keeps its number until it is removed, so a query can pause between candidates.
pub(crate) struct SuffixIndex {
    strings: Column<SmallBytes>,
    numbers: IdTable,
    /// The unused numbers below `next_number`.
    free: RoaringBitmap,
    next_number: u32,
    sets: HashMap<Trigram, IdSet>,
    long_strings: RoaringBitmap,
    /// The strings that have yet to enter `sets`. Until then, they are candidates for every pattern.
    unlisted: RoaringBitmap,
    /// The removed strings whose numbers have yet to be freed.
    removed: RoaringBitmap,
    /// The work that the changes since the last [`SuffixIndex::finish_write`] need.
    recent_work: usize,
    heap_bytes: usize,
}

fn listing_work(string: &[u8]) -> usize {
    TRIGRAM_WORK * if string.len() > MAX_STRING_BYTES { 1 } else { string.len() }
}

fn string_at(strings: &Column<SmallBytes>, number: u32) -> &[u8] {
    strings.get(DocId(number)).map_or(&[], |string| string)
}

impl SuffixIndex {
    pub(super) fn new(seed: u64) -> SuffixIndex {
        let (strings, free, sets, long_strings, unlisted, removed) = Default::default();
        let numbers = IdTable::new(seed);
        SuffixIndex {
            strings,
            numbers,
            free,
            next_number: 0,
            sets,
            long_strings,
            unlisted,
            removed,
            recent_work: 0,
            heap_bytes: 0,
        }
    }

    /// Returns the string of a candidate. If it was removed since, the result is empty or another one.
    pub(crate) fn string(&self, number: u32) -> &[u8] {
        string_at(&self.strings, number)
    }

    fn find(&self, string: &[u8]) -> Option<u32> {
        self.numbers.find(string, |number| self.string(number))
    }

    /// Does nothing if the string is known, or too short for a trigram.
    pub(super) fn insert(&mut self, string: &[u8]) {
        if Trigram::after(string).is_none() {
            return;
        }
        if let Some(number) = self.find(string) {
            self.removed.remove(number);
            return;
        }
        let number = self.free.min().unwrap_or(self.next_number);
        if !self.free.remove(number) {
            self.next_number += 1;
        }
        let stored = SmallBytes::new(string);
        self.heap_bytes += stored.heap_bytes();
        self.strings.set(DocId(number), stored);
        self.numbers.insert(number, |number| string_at(&self.strings, number));
        if string.len() > MAX_STRING_BYTES {
            self.long_strings.insert(number);
        } else {
            self.unlisted.insert(number);
            self.recent_work += listing_work(string);
        }
    }

    pub(super) fn remove(&mut self, string: &[u8]) {
        if let Some(number) = self.find(string) {
            self.removed.insert(number);
            self.recent_work += listing_work(string);
        }
    }

    /// Applies the changes of an ordinary write at once, and a part of those of a large one.
    pub(super) fn finish_write(&mut self, work: &Budget) {
        if self.recent_work > 0 {
            let allowance = Budget::with_steps(std::mem::take(&mut self.recent_work).min(MAX_WRITE_WORK));
            self.collect_garbage(&allowance);
            self.list_new(&allowance);
            work.spend(allowance.spent_steps());
        }
    }

    pub(super) fn has_unlisted(&self) -> bool {
        !self.unlisted.is_empty()
    }

    pub(super) fn list_new(&mut self, work: &Budget) {
        while !work.is_exhausted()
            && let Some(number) = self.unlisted.min()
        {
            self.unlisted.remove(number);
            let string = string_at(&self.strings, number);
            work.spend(listing_work(string));
            for trigram in Trigram::all_in(string).chain(Trigram::after(string)) {
                let set = self.sets.entry(trigram).or_insert(IdSet::One(number));
                self.heap_bytes -= set.heap_bytes();
                set.insert(number);
                self.heap_bytes += set.heap_bytes();
            }
        }
    }

    pub(super) fn has_garbage(&self) -> bool {
        !self.removed.is_empty()
    }

    pub(super) fn collect_garbage(&mut self, work: &Budget) {
        while !work.is_exhausted()
            && let Some(number) = self.removed.max()
        {
            self.removed.remove(number);
            work.spend(listing_work(self.string(number)));
            self.free_number(number);
        }
    }

    fn free_number(&mut self, number: u32) {
        self.numbers.remove(number, |number| string_at(&self.strings, number));
        let string = self.strings.take(DocId(number));
        self.heap_bytes -= string.heap_bytes();
        let is_listed = !self.long_strings.remove(number) && !self.unlisted.remove(number);
        self.free.insert(number);
        if self.free.len() == u64::from(self.next_number) {
            self.numbers.clear();
            (self.strings, self.free, self.sets, self.long_strings) = Default::default();
            (self.next_number, self.heap_bytes) = (0, 0);
            return;
        }
        if !is_listed {
            return;
        }
        for trigram in Trigram::all_in(&string).chain(Trigram::after(&string)) {
            let Entry::Occupied(mut set) = self.sets.entry(trigram) else { continue };
            self.heap_bytes -= set.get().heap_bytes();
            set.get_mut().remove(number);
            self.heap_bytes += set.get().heap_bytes();
            if set.get().len() == 0 {
                set.remove();
            }
        }
        if self.sets.len() < self.sets.capacity() / 4 {
            self.sets.shrink_to(2 * self.sets.len());
        }
    }

    /// Returns the numbers of the strings that can match, or `None` if a scan of all strings is faster.
    pub(crate) fn candidates(&self, matcher: &Matcher, work: &Budget) -> Option<roaring::bitmap::IntoIter> {
        if !matcher.prefix().is_empty() {
            return None;
        }
        let mut sets = Vec::with_capacity(16);
        for literal in matcher.literals() {
            sets.extend(Trigram::all_in(literal).map(|trigram| self.sets.get(&trigram)));
        }
        sets.extend(Trigram::after(matcher.suffix()).map(|trigram| self.sets.get(&trigram)));
        work.spend(4 * sets.len());
        sets.sort_by_cached_key(|set| set.map(IdSet::len));
        let (smallest, others) = sets[..sets.len().min(MAX_INTERSECTED_SETS)].split_first()?;
        let mut numbers = RoaringBitmap::new();
        if let Some(few) = smallest.map_or(Some(&[][..]), IdSet::as_slice) {
            work.spend(4 * few.len());
            let is_in_others =
                |number: &&u32| others.iter().flatten().all(|set| set.contains(DocId(**number)));
            numbers.extend(few.iter().filter(is_in_others));
        } else if let Some(smallest) = smallest {
            numbers = smallest.to_bitmap();
            for set in others.iter().flatten() {
                let within = std::mem::take(&mut numbers);
                work.spend(set.add_to(&mut numbers, &within));
            }
        }
        numbers |= &self.long_strings;
        numbers |= &self.unlisted;
        numbers -= &self.removed;
        let strings = u64::from(self.next_number) - self.free.len();
        (numbers.len() <= FEW_CANDIDATES.max(strings / STRINGS_PER_CANDIDATE)).then(|| numbers.into_iter())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.strings.memory_bytes()
            + self.numbers.memory_bytes()
            + self.sets.allocation_size()
            + self.heap_bytes
    }
}
