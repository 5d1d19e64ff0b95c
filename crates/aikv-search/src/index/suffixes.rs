//! WITHSUFFIXTRIE: finds the words or tags that can match a pattern without a fixed prefix.
//!
//! Each string is listed under its trigrams. That takes a few bytes for each byte of a string, far less than
//! a trie of all suffixes. A lookup returns candidates, which the caller compares with the pattern.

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
    heap_bytes: usize,
}

fn string_at(strings: &Column<SmallBytes>, number: u32) -> &[u8] {
    strings.get(DocId(number)).map_or(&[], |string| string)
}

impl SuffixIndex {
    pub(super) fn new(seed: u64) -> SuffixIndex {
        let (strings, free, sets, long_strings) = Default::default();
        let numbers = IdTable::new(seed);
        SuffixIndex { strings, numbers, free, next_number: 0, sets, long_strings, heap_bytes: 0 }
    }

    /// Returns the string of a candidate. If that string was removed since, the result is empty or another one.
    pub(crate) fn string(&self, number: u32) -> &[u8] {
        string_at(&self.strings, number)
    }

    fn find(&self, string: &[u8]) -> Option<u32> {
        self.numbers.find(string, |number| self.string(number))
    }

    /// Does nothing if the string is known, or too short for a trigram.
    pub(super) fn insert(&mut self, string: &[u8]) {
        if Trigram::after(string).is_none() || self.find(string).is_some() {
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
            return;
        }
        for trigram in Trigram::all_in(string).chain(Trigram::after(string)) {
            let set = self.sets.entry(trigram).or_insert(IdSet::One(number));
            self.heap_bytes -= set.heap_bytes();
            set.insert(number);
            self.heap_bytes += set.heap_bytes();
        }
    }

    pub(super) fn remove(&mut self, string: &[u8]) {
        let Some(number) = self.find(string) else { return };
        self.numbers.remove(number, |number| string_at(&self.strings, number));
        self.heap_bytes -= self.strings.take(DocId(number)).heap_bytes();
        self.free.insert(number);
        if self.free.len() == u64::from(self.next_number) {
            self.numbers.clear();
            (self.strings, self.free, self.sets, self.long_strings) = Default::default();
            (self.next_number, self.heap_bytes) = (0, 0);
            return;
        }
        if self.long_strings.remove(number) {
            return;
        }
        for trigram in Trigram::all_in(string).chain(Trigram::after(string)) {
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

    /// Returns the numbers of the strings that can match, or `None` if a scan of the sorted strings is faster.
    pub(crate) fn candidates(&self, matcher: &Matcher, work: &Budget) -> Option<roaring::bitmap::IntoIter> {
        if !matcher.prefix().is_empty() {
            return None;
        }
        let trigrams = matcher.literals().flat_map(Trigram::all_in).chain(Trigram::after(matcher.suffix()));
        let mut sets: Vec<_> = trigrams.map(|trigram| self.sets.get(&trigram)).collect();
        work.spend(4 * sets.len());
        sets.sort_by_cached_key(|set| set.map(IdSet::len));
        let mut numbers = sets.first()?.map(IdSet::to_bitmap).unwrap_or_default();
        for set in sets.into_iter().take(MAX_INTERSECTED_SETS).skip(1).flatten() {
            let within = std::mem::take(&mut numbers);
            work.spend(set.add_to(&mut numbers, &within));
        }
        numbers |= &self.long_strings;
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
