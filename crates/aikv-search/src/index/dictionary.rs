//! The terms of the text index, each with its posting list.
//!
//! Indexing looks up every word of a document, so exact lookups use a hash table. Only prefix and fuzzy
//! searches need the B-tree, which changes only when a word appears or disappears.

use std::collections::BTreeSet;

use aikv_sys::budget::Budget;
use aikv_sys::prefetch::prefetch;

use super::column::btree_bytes;
use super::id_table::IdTable;
use super::postings::Postings;
use super::small_bytes::SmallBytes;
use super::text::DERIVED_MARK;
use crate::analysis::{FuzzyMatch, Matcher};
use crate::work::Progress;

/// The array of slots grows in chunks, so that no write has to copy the whole array.
const CHUNK_LEN: usize = 1024;
/// A scan steps over this many words before it searches from the root of the B-tree.
const NEAR_WORDS: usize = 4;
/// The work of skipping to a later word.
const SKIP_WORK: usize = 30;

/// The position of a term in the dictionary. A removal moves the last term into the gap.
#[derive(Clone, Copy, Default)]
pub(super) struct TermId(u32);

impl TermId {
    pub(super) fn next(self) -> TermId {
        TermId(self.0 + 1)
    }
}

/// A term with its posting list.
#[derive(Default)]
struct Slot {
    term: SmallBytes,
    postings: Postings,
}

/// The slots by term ID, in chunks so that growth never copies them all.
#[derive(Default)]
struct Slots {
    chunks: Vec<Vec<Slot>>,
    len: u32,
}

impl Slots {
    #[inline]
    fn get(&self, id: u32) -> &Slot {
        &self.chunks[id as usize / CHUNK_LEN][id as usize % CHUNK_LEN]
    }

    #[inline]
    fn get_mut(&mut self, id: u32) -> &mut Slot {
        &mut self.chunks[id as usize / CHUNK_LEN][id as usize % CHUNK_LEN]
    }

    /// Appends an empty slot and returns its ID.
    fn grow(&mut self) -> u32 {
        let (id, number) = (self.len, self.len as usize / CHUNK_LEN);
        self.chunks.resize_with(number + 1, Vec::new);
        self.chunks[number].push(Slot::default());
        self.len += 1;
        id
    }

    fn pop(&mut self) -> Option<Slot> {
        let slot = self.chunks.last_mut()?.pop()?;
        self.chunks.pop_if(|chunk| chunk.is_empty());
        self.len -= 1;
        Some(slot)
    }
}

/// Maps each term to its posting list, and keeps the words sorted for pattern searches.
pub(crate) struct Dictionary {
    slots: Slots,
    ids: IdTable,
    /// All terms except the empty word and the derived terms (stems, phonetic codes and synonym groups).
    words: BTreeSet<SmallBytes>,
    term_heap_bytes: usize,
}

pub(super) fn is_word(term: &[u8]) -> bool {
    term.first().is_some_and(|byte| *byte != DERIVED_MARK)
}

/// Returns the heap memory of all copies of a term.
fn heap_bytes(term: &SmallBytes) -> usize {
    term.heap_bytes() * (1 + usize::from(is_word(term)))
}

impl Dictionary {
    pub(super) fn new(seed: u64) -> Dictionary {
        let (slots, words) = Default::default();
        Dictionary { slots, ids: IdTable::new(seed), words, term_heap_bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len as usize
    }

    #[inline]
    pub(super) fn find(&self, term: &[u8]) -> Option<TermId> {
        self.ids.find(term, |id| &self.slots.get(id).term).map(TermId)
    }

    /// Starts to load the slot of a term into the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self, term: &[u8]) {
        if let Some(slot) = self.ids.guess(term).map(|id| self.slots.get(id)) {
            prefetch(std::ptr::from_ref(&slot.term));
            prefetch(std::ptr::from_ref(&slot.postings));
        }
    }

    /// Returns the ID of a term that is about to get a posting, and adds the term if it is new.
    pub(super) fn find_or_add(&mut self, term: &SmallBytes) -> TermId {
        let id = self.find(term).unwrap_or_else(|| self.add(term.clone()));
        self.postings(id).prefetch();
        id
    }

    fn add(&mut self, term: SmallBytes) -> TermId {
        let id = self.slots.grow();
        self.term_heap_bytes += heap_bytes(&term);
        if is_word(&term) {
            self.words.insert(term.clone());
        }
        self.slots.get_mut(id).term = term;
        self.ids.insert(id, |id| &self.slots.get(id).term);
        TermId(id)
    }

    /// Removes a term and gives its ID to the last term.
    pub(super) fn swap_remove(&mut self, id: TermId) {
        for id in [id.0, self.slots.len - 1] {
            self.ids.remove(id, |id| &self.slots.get(id).term);
        }
        let Some(mut slot) = self.slots.pop() else { return };
        if self.has_slot(id) {
            std::mem::swap(&mut slot, self.slots.get_mut(id.0));
            self.ids.insert(id.0, |id| &self.slots.get(id).term);
        }
        self.term_heap_bytes -= heap_bytes(&slot.term);
        self.words.remove(&slot.term);
        if self.len() == 0 {
            self.ids.clear();
        }
    }

    /// Returns false if `id` lies beyond the last slot.
    pub(super) fn has_slot(&self, id: TermId) -> bool {
        id.0 < self.slots.len
    }

    pub(super) fn term(&self, id: TermId) -> &[u8] {
        &self.slots.get(id.0).term
    }

    pub(super) fn postings(&self, id: TermId) -> &Postings {
        &self.slots.get(id.0).postings
    }

    pub(super) fn postings_mut(&mut self, id: TermId) -> &mut Postings {
        &mut self.slots.get_mut(id.0).postings
    }

    pub(crate) fn has_word(&self, word: &[u8]) -> bool {
        is_word(word) && self.find(word).is_some()
    }

    /// Passes the words from `from` on to `check` in byte order, as far as they have the prefix of `matcher`.
    /// Skips the words that a verdict rules out. At a pause, `from` becomes the next word.
    pub(crate) fn scan<E>(
        &self,
        matcher: &Matcher,
        from: &mut Vec<u8>,
        work: &Budget,
        mut check: impl FnMut(&[u8]) -> Result<FuzzyMatch, E>,
    ) -> Result<Progress, E> {
        // `SmallBytes` compares faster than a slice does.
        let mut words = self.words.range(SmallBytes::new(from)..);
        let mut current = words.next();
        while let Some(word) = current.filter(|word| matcher.has_prefix_of(word)) {
            if work.is_exhausted() {
                *from = word.to_vec();
                return Ok(Progress::Pending);
            }
            let FuzzyMatch::NoneBefore { prefix_len, next } = check(word)? else {
                current = words.next();
                continue;
            };
            from.clear();
            from.extend_from_slice(&word[..prefix_len]);
            match next {
                Some(next) => from.extend_from_slice(next.encode_utf8(&mut [0; 4]).as_bytes()),
                None => from.push(DERIVED_MARK),
            }
            let target = SmallBytes::new(from);
            work.spend(SKIP_WORK);
            current = words.by_ref().take(NEAR_WORDS).find(|word| **word >= target);
            if current.is_none() {
                words = self.words.range(target..);
                current = words.next();
            }
        }
        Ok(Progress::Done)
    }

    /// Excludes the heap memory of the posting lists.
    pub(super) fn memory_bytes(&self) -> usize {
        self.slots.len as usize * size_of::<Slot>()
            + self.ids.memory_bytes()
            + btree_bytes::<SmallBytes>(self.words.len())
            + self.term_heap_bytes
    }
}
