//! The inverted index that all text fields share.
//!
//! A document is indexed under its words, and also under the stems, phonetic codes and synonym groups of
//! those words. These derived terms start with a byte that UTF-8 never uses. They therefore sort after all
//! words and never collide with a word.

use aikv_sys::budget::{Budget, Exceeded};

use hashbrown::HashMap;
use roaring::RoaringBitmap;

use super::column::Column;
use super::dictionary::{Dictionary, TermId, is_word};
use super::documents::Norms;
use super::postings::{Draft, Entry, FieldMask, Postings};
use super::small_bytes::SmallBytes;
use super::suffixes::SuffixIndex;
use super::{DocId, IndexSettings};
use crate::analysis::{self, CjkRuns, Language, StopWords, Synonyms};
use crate::schema::{Field, FieldFlags, IndexFlags, TextOptions};
use crate::work::Progress;

/// Sorts after every byte of a word.
pub(crate) const DERIVED_MARK: u8 = 0xff;
/// The weight of a stem relative to its word, as in Redis.
const STEM_WEIGHT: f64 = 0.2;
/// The work for each occurrence of a term, and for the stem and the phonetic code of a word.
const OCCURRENCE_WORK: usize = 6;
const STEM_WORK: usize = 20;
const PHONETIC_WORK: usize = 80;
/// The work and the memory for each distinct term of a document, if the term is new to the index.
const TERM_WORK: usize = 80;
const TERM_BYTES: usize = 128;
/// Postings of purged documents below this size are no reason for a sweep.
const MIN_DEAD_BYTES: usize = 256 << 10;

/// The kinds of derived terms, with the prefixes that Redis shows for them.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Derived {
    Stem = b'+',
    Phonetic = b'<',
    Synonym = b'~',
}

impl Derived {
    pub(crate) fn term(self, text: &[u8]) -> SmallBytes {
        SmallBytes::new(&[&[DERIVED_MARK, self as u8][..], text].concat())
    }
}

/// Returns a term as Redis spells it.
pub(crate) fn display_term(term: &[u8]) -> &[u8] {
    term.strip_prefix(&[DERIVED_MARK]).unwrap_or(term)
}

/// Collects the terms of one document. As in Redis, positions continue from one field to the next, and a stop
/// word takes no position.
pub(super) struct Analyzer<'a> {
    pub(super) settings: &'a IndexSettings,
    pub(super) stop_words: &'a StopWords,
    pub(super) synonyms: &'a Synonyms,
    pub(super) language: Language,
    pub(super) cjk_runs: CjkRuns,
    pub(super) output: DocumentTerms,
    pub(super) limit: &'a Budget,
}

/// Collects the terms of one document before they enter the posting lists.
#[derive(Default)]
pub(super) struct DocumentTerms {
    drafts: HashMap<SmallBytes, Draft>,
    position: u32,
    norms: Norms,
}

impl DocumentTerms {
    /// Makes room for the terms of a short text, so that the table does not grow in several steps.
    fn reserve_for(&mut self, text: &[u8]) {
        const BYTES_PER_TERM: usize = 4;
        const MIN_TERMS: usize = 24;
        const MAX_TERMS: usize = 256;
        let wanted = (text.len() / BYTES_PER_TERM).clamp(MIN_TERMS, MAX_TERMS);
        self.drafts.reserve(wanted.saturating_sub(self.drafts.len()));
    }

    /// Adds an occurrence at the current position, and returns the amount added to the term's frequency. As
    /// in Redis, that amount is the weight rounded down, but at least 1.
    fn add(&mut self, term: SmallBytes, fields: FieldMask, weight: f64) -> u32 {
        let frequency = (weight as u32).max(1);
        let draft = self.drafts.entry(term).or_default();
        draft.fields |= fields;
        draft.frequency = draft.frequency.saturating_add(frequency);
        draft.positions.push(self.position);
        self.norms.max_frequency = self.norms.max_frequency.max(draft.frequency);
        frequency
    }
}

impl Analyzer<'_> {
    pub(super) fn add_field(
        &mut self,
        field: &Field,
        options: TextOptions,
        mask: FieldMask,
        texts: &[impl AsRef<[u8]>],
    ) -> Result<(), Exceeded> {
        for (number, text) in texts.iter().map(AsRef::as_ref).enumerate() {
            self.limit.charge(1 + text.len())?;
            self.output.reserve_for(text);
            if number > 0 {
                // The gap keeps a phrase from matching across the elements of an array.
                let gap = self.settings.multi_text_slop.saturating_sub(1);
                self.output.position = self.output.position.saturating_add(gap);
            }
            if text.is_empty() && field.flags.contains(FieldFlags::INDEX_EMPTY) {
                self.add_word(text, options, mask)?;
            }
            if self.cjk_runs == CjkRuns::Whole && !text.is_ascii() {
                let stop_words = self.stop_words;
                for word in analysis::whole_words(text).filter(|word| !stop_words.contains(word)) {
                    self.add_word(&word, options, mask)?;
                }
                continue;
            }
            for token in analysis::tokenize(text) {
                if self.stop_words.contains(&token.text) {
                    continue;
                }
                self.add_word(&token.text, options, mask)?;
                if let Some(pair) = analysis::cjk_pair(text, &token) {
                    self.add_term(SmallBytes::new(pair), mask, options.weight, 1)?;
                }
            }
        }
        Ok(())
    }

    /// Like [`DocumentTerms::add`], but charges for `forms` terms of this size.
    fn add_term(
        &mut self,
        term: SmallBytes,
        mask: FieldMask,
        weight: f64,
        forms: usize,
    ) -> Result<u32, Exceeded> {
        let (len, known_terms) = (term.len(), self.output.drafts.len());
        self.limit.charge(OCCURRENCE_WORK + len)?;
        let frequency = self.output.add(term, mask, weight);
        if self.output.drafts.len() > known_terms {
            self.limit.charge(forms * TERM_WORK)?;
            self.limit.allocate(forms * TERM_BYTES + 2 * len)?;
        }
        Ok(frequency)
    }

    fn add_word(&mut self, word: &[u8], options: TextOptions, mask: FieldMask) -> Result<(), Exceeded> {
        // Every word pays for a stem and a phonetic code, because the minimum lengths differ between nodes.
        let (stems, codes) = (usize::from(!options.no_stem), usize::from(options.phonetic));
        self.limit.charge(stems * STEM_WORK + codes * PHONETIC_WORK)?;
        self.output.position = self.output.position.saturating_add(1);
        let frequency = self.add_term(SmallBytes::new(word), mask, options.weight, 1 + stems + codes)?;
        let output = &mut self.output;
        output.norms.length = output.norms.length.saturating_add(frequency);
        if !options.no_stem
            && word.len() >= self.settings.min_stem_len
            && let Some(stem) = analysis::stem(word, self.language)
        {
            output.add(Derived::Stem.term(&stem), mask, options.weight * STEM_WEIGHT);
        }
        if options.phonetic
            && word.len() >= self.settings.min_phonetic_len
            && let Some(code) = analysis::phonetic_code(word)
        {
            output.add(Derived::Phonetic.term(&code), mask, options.weight);
        }
        for group in self.synonyms.groups_of(word) {
            self.add_term(Derived::Synonym.term(group), mask, options.weight, 1)?;
        }
        Ok(())
    }
}

/// The position of a sweep in the dictionary.
#[derive(Clone, Copy, Default)]
pub(super) struct SweepCursor {
    term: TermId,
    id: u32,
}

/// Totals over all posting lists, for FT.INFO.
#[derive(Clone, Copy, Default)]
pub(super) struct TextCounters {
    pub(super) records: u64,
    pub(super) positions: u64,
    pub(super) blocks: u64,
    pub(super) swept_bytes: u64,
    heap_bytes: usize,
}

impl TextCounters {
    /// Runs `change` and accounts for its effect on the size of `postings`.
    fn track<R>(&mut self, postings: &mut Postings, change: impl FnOnce(&mut Postings) -> R) -> R {
        self.heap_bytes -= postings.heap_bytes();
        self.blocks -= postings.block_count();
        let result = change(postings);
        self.heap_bytes += postings.heap_bytes();
        self.blocks += postings.block_count();
        result
    }
}

/// The inverted index that all TEXT fields share.
pub(crate) struct TextIndex {
    dictionary: Dictionary,
    /// The words that have occurred in one of `suffix_fields`, which are the fields with WITHSUFFIXTRIE.
    suffixes: SuffixIndex,
    suffix_fields: FieldMask,
    other_fields: FieldMask,
    counters: TextCounters,
    /// The size of the terms and postings of each document that has not been purged, and their sum.
    sizes: Column<u32>,
    live_bytes: usize,
    /// The sum of the sizes that were purged since the start of the last sweep.
    dead_bytes: usize,
}

impl TextIndex {
    pub(super) fn new(seed: u64) -> TextIndex {
        let (counters, sizes) = Default::default();
        let (dictionary, suffixes) = (Dictionary::new(seed), SuffixIndex::new(seed));
        TextIndex {
            dictionary,
            suffixes,
            suffix_fields: 0,
            other_fields: 0,
            counters,
            sizes,
            live_bytes: 0,
            dead_bytes: 0,
        }
    }

    pub(super) fn add_field(&mut self, mask: FieldMask, flags: FieldFlags) {
        if flags.contains(FieldFlags::WITH_SUFFIX_TRIE) {
            self.suffix_fields |= mask;
        } else {
            self.other_fields |= mask;
        }
    }

    pub(crate) fn suffixes(&self) -> &SuffixIndex {
        &self.suffixes
    }

    pub(super) fn suffixes_mut(&mut self) -> &mut SuffixIndex {
        &mut self.suffixes
    }

    /// Returns true if [`TextIndex::suffixes`] has all words of `fields`.
    pub(crate) fn has_suffixes_of(&self, fields: FieldMask) -> bool {
        fields & self.other_fields == 0
    }

    pub(crate) fn postings(&self, term: &[u8]) -> Option<&Postings> {
        self.dictionary.find(term).map(|id| self.dictionary.postings(id))
    }

    pub(crate) fn dictionary(&self) -> &Dictionary {
        &self.dictionary
    }

    pub(super) fn insert(&mut self, id: DocId, document: DocumentTerms, flags: IndexFlags) -> Norms {
        let DocumentTerms { mut drafts, norms, .. } = document;
        let size: usize = drafts.iter().map(|(term, draft)| term.len() + draft.positions.len()).sum();
        self.sizes.set(id, size as u32);
        self.live_bytes += size;
        // Most of the time goes to cache misses. Running each stage as a separate short loop lets the CPU
        // overlap those misses.
        for (term, draft) in &drafts {
            self.dictionary.prefetch(term);
            if draft.fields & self.suffix_fields != 0 && is_word(term) {
                self.suffixes.insert(term);
            }
        }
        let drafts: Vec<_> =
            drafts.iter_mut().map(|(term, draft)| (self.dictionary.find_or_add(term), draft)).collect();
        let mut body = Vec::new();
        for (term, draft) in drafts {
            if flags.contains(IndexFlags::NO_OFFSETS) {
                draft.positions.clear();
            }
            if flags.contains(IndexFlags::NO_FREQS) {
                draft.frequency = 1;
            }
            draft.encode(&mut body);
            let postings = self.dictionary.postings_mut(term);
            self.counters.track(postings, |postings| postings.insert(Entry { id: id.0, body: &body }));
            self.counters.records += 1;
            self.counters.positions += draft.positions.len() as u64;
        }
        norms
    }

    /// Counts the postings of a document as garbage.
    pub(super) fn purge(&mut self, id: DocId) {
        let size = self.sizes.take(id) as usize;
        self.live_bytes -= size;
        self.dead_bytes += size;
    }

    /// Returns true if the garbage exceeds the live postings divided by `divisor`.
    pub(super) fn has_dead_share(&self, divisor: usize) -> bool {
        self.dead_bytes > MIN_DEAD_BYTES.max(self.live_bytes / divisor)
    }

    pub(super) fn start_sweep(&mut self) -> SweepCursor {
        self.dead_bytes = 0;
        SweepCursor::default()
    }

    /// Removes the documents in `dead` from all posting lists. Also removes each term whose list becomes
    /// empty.
    pub(super) fn sweep(
        &mut self,
        dead: &RoaringBitmap,
        cursor: &mut SweepCursor,
        work: &Budget,
    ) -> Progress {
        let bytes_before = self.memory_bytes();
        while self.dictionary.has_slot(cursor.term) && !work.is_exhausted() {
            *cursor = self.sweep_block(dead, *cursor, work);
        }
        self.counters.swept_bytes += bytes_before.saturating_sub(self.memory_bytes()) as u64;
        if self.dictionary.has_slot(cursor.term) { Progress::Pending } else { Progress::Done }
    }

    /// Sweeps the block at `cursor`, and returns the position of the next one.
    fn sweep_block(&mut self, dead: &RoaringBitmap, cursor: SweepCursor, work: &Budget) -> SweepCursor {
        let postings = self.dictionary.postings_mut(cursor.term);
        let swept = self.counters.track(postings, |postings| postings.sweep_block(cursor.id, dead));
        work.spend(
            4 + swept.visited * if swept.removed > 0 { 4 } else { 1 } + swept.removed_positions as usize / 4,
        );
        self.counters.records -= swept.removed;
        self.counters.positions -= swept.removed_positions;
        if swept.removed > 0 && postings.block_count() == 0 {
            work.spend(TERM_WORK);
            self.suffixes.remove(self.dictionary.term(cursor.term));
            self.dictionary.swap_remove(cursor.term);
            return SweepCursor { id: 0, ..cursor };
        }
        match swept.next_id {
            Some(id) => SweepCursor { id, ..cursor },
            None => SweepCursor { term: cursor.term.next(), id: 0 },
        }
    }

    pub(super) fn size_table_bytes(&self) -> usize {
        self.sizes.memory_bytes()
    }

    /// Returns true if reading the texts of `ids` takes less work than a pass over the dictionary.
    pub(crate) fn has_more_words_than(&self, ids: &RoaringBitmap) -> bool {
        const BYTES_PER_WORD: usize = 8;
        let bytes: usize =
            ids.iter().filter_map(|id| self.sizes.get(DocId(id))).map(|size| *size as usize).sum();
        bytes < self.term_count() * BYTES_PER_WORD
    }

    pub(super) fn term_count(&self) -> usize {
        self.dictionary.len()
    }

    pub(super) fn counters(&self) -> TextCounters {
        self.counters
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.dictionary.memory_bytes() + self.suffixes.memory_bytes() + self.counters.heap_bytes
    }
}
