//! The plan node for a word or a pattern: the union of the posting lists of several terms.

use std::cell::Cell;
use std::ops::Bound;

use roaring::RoaringBitmap;

use super::ExecError;
use super::context::{Context, Step};
use super::score::Idf;
use crate::analysis::{FuzzyMatch, FuzzyMatcher, matches_wildcard};
use crate::index::DocId;
use crate::index::postings::{Entry, FieldMask, Posting, Postings};
use crate::index::small_bytes::SmallBytes;
use crate::index::text::DERIVED_MARK;
use crate::query::PatternKind;
use crate::work::Progress;

/// The occurrences are grouped by this many IDs, so that each group can be sorted in one step.
const WINDOW_IDS: usize = 2_048;
/// The work of one lookup in a B-tree.
pub(super) const LOOKUP_WORK: usize = 30;

/// Selects the terms or tags that match a pattern.
pub(super) enum Matcher {
    Pattern { kind: PatternKind, text: Vec<u8> },
    Fuzzy(FuzzyMatcher),
}

impl Matcher {
    /// Returns the bytes with which every match starts.
    pub(super) fn prefix(&self) -> &[u8] {
        match self {
            Matcher::Pattern { kind: PatternKind::Prefix, text } => text,
            Matcher::Pattern { kind: PatternKind::Wildcard, text } => {
                text.split(|byte| b"*?\\".contains(byte)).next().unwrap_or_default()
            }
            _ => &[],
        }
    }

    pub(super) fn check(&self, term: &[u8]) -> FuzzyMatch {
        let is_match = match self {
            Matcher::Fuzzy(matcher) => return matcher.check(term),
            Matcher::Pattern { kind, text } => match kind {
                PatternKind::Prefix => term.starts_with(text),
                PatternKind::Suffix => term.ends_with(text),
                PatternKind::Infix => text.is_empty() || term.windows(text.len()).any(|part| part == text),
                PatternKind::Wildcard => matches_wildcard(text, term),
            },
        };
        if is_match { FuzzyMatch::Yes } else { FuzzyMatch::No }
    }
}

pub(super) struct Term {
    pub(super) text: SmallBytes,
    fields: FieldMask,
    pub(super) idf: Idf,
}

impl Term {
    pub(super) fn new(text: SmallBytes, fields: FieldMask) -> Term {
        Term { text, fields, idf: Idf::default() }
    }
}

/// A term in a document.
pub(super) struct Occurrence {
    id: u32,
    term: u32,
    pub(super) frequency: u32,
    body_offset: u32,
}

/// A scan of the dictionary for the terms that match a pattern.
struct Expansion {
    matcher: Matcher,
    fields: FieldMask,
    from: Vec<u8>,
}

/// The position in the posting list of one term.
#[derive(Default)]
struct ListCursor {
    next_id: u32,
    /// The live documents so far, if the length of the list is not exact.
    counted: Option<u64>,
}

#[derive(Default)]
pub(super) struct TermsLeaf {
    terms: Vec<Term>,
    is_pattern: bool,
    expansion: Option<Expansion>,
    finished_terms: usize,
    cursor: Option<ListCursor>,
    /// Filled only if the query needs scores or positions.
    windows: Vec<Vec<Occurrence>>,
    sorted_windows: usize,
    /// Copies of the posting bodies, if the query needs positions.
    bodies: Vec<u8>,
    /// The position of the last lookup in its window. Lookups are mostly in ascending order.
    hint: Cell<usize>,
}

impl TermsLeaf {
    pub(super) fn with_terms(terms: Vec<Term>) -> TermsLeaf {
        TermsLeaf { terms, ..TermsLeaf::default() }
    }

    pub(super) fn with_pattern(matcher: Matcher, fields: FieldMask) -> TermsLeaf {
        let expansion = Expansion { from: matcher.prefix().to_vec(), matcher, fields };
        TermsLeaf { expansion: Some(expansion), is_pattern: true, ..TermsLeaf::default() }
    }

    pub(super) fn terms(&self) -> &[Term] {
        &self.terms
    }

    pub(super) fn term(&self, occurrence: &Occurrence) -> &Term {
        &self.terms[occurrence.term as usize]
    }

    /// Returns the occurrences in a document, in the order of the terms.
    #[inline]
    pub(super) fn occurrences(&self, id: DocId) -> &[Occurrence] {
        let Some(window) = self.windows.get(id.0 as usize / WINDOW_IDS) else { return &[] };
        let mut start = self.hint.get().min(window.len());
        if start > 0 && window[start - 1].id >= id.0 {
            start = window.partition_point(|it| it.id < id.0);
        }
        start += window[start..].iter().take_while(|it| it.id < id.0).count();
        self.hint.set(start);
        let len = window[start..].iter().take_while(|it| it.id == id.0).count();
        &window[start..start + len]
    }

    /// Returns the occurrences that contribute to the score. As in Redis, a pattern counts only once.
    #[inline]
    pub(super) fn scored_occurrences(&self, id: DocId) -> &[Occurrence] {
        let occurrences = self.occurrences(id);
        if self.is_pattern { &occurrences[..occurrences.len().min(1)] } else { occurrences }
    }

    pub(super) fn positions(&self, occurrence: &Occurrence) -> impl Iterator<Item = u32> {
        Posting::decode(&self.bodies[occurrence.body_offset as usize..]).positions()
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        if self.expand(cx)? == Progress::Pending {
            return Ok(Progress::Pending);
        }
        while let Some(term) = self.terms.get(self.finished_terms) {
            if cx.work.is_exhausted() {
                return Ok(Progress::Pending);
            }
            if let Some(postings) = cx.index.text().postings(&term.text)
                && self.read_list(cx, postings, within, out)? == Progress::Pending
            {
                return Ok(Progress::Pending);
            }
            cx.work.charge(LOOKUP_WORK);
            self.cursor = None;
            self.finished_terms += 1;
        }
        while let Some(window) = self.windows.get_mut(self.sorted_windows) {
            if cx.work.is_exhausted() {
                return Ok(Progress::Pending);
            }
            window.sort_by_key(|occurrence| occurrence.id);
            for occurrence in window.iter() {
                // The push fails only for a document that another term has already added.
                let _ = out.try_push(occurrence.id);
            }
            cx.work.charge(window.len());
            self.sorted_windows += 1;
        }
        Ok(Progress::Done)
    }

    fn expand(&mut self, cx: &mut Context<'_>) -> Step {
        let Some(Expansion { matcher, fields, from }) = &mut self.expansion else {
            return Ok(Progress::Done);
        };
        let dictionary = cx.index.text();
        let mut words = dictionary.words(Bound::Included(from));
        while let Some(word) = words.next().filter(|word| word.starts_with(matcher.prefix())) {
            if cx.work.is_exhausted() {
                *from = word.to_vec();
                return Ok(Progress::Pending);
            }
            cx.work.charge(2 + word.len() / 4);
            match matcher.check(word) {
                FuzzyMatch::Yes => {
                    cx.budget.add_expansion()?;
                    cx.budget.allocate(size_of::<Term>() + word.len())?;
                    self.terms.push(Term::new(SmallBytes::new(word), *fields));
                }
                FuzzyMatch::No => {}
                FuzzyMatch::NoneWithPrefix(len) => {
                    cx.work.charge(LOOKUP_WORK);
                    from.clear();
                    from.extend(word[..len].iter().chain(&[DERIVED_MARK]));
                    words = dictionary.words(Bound::Included(from));
                }
            }
        }
        self.expansion = None;
        Ok(Progress::Done)
    }

    /// Reads the posting list of the current term. Blocks without a document in `within` are skipped, unless
    /// the live documents must be counted for the score.
    fn read_list(
        &mut self,
        cx: &mut Context<'_>,
        postings: &Postings,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        let documents = cx.snapshot.live.len();
        let mut cursor = self.cursor.take().unwrap_or_else(|| {
            self.terms[self.finished_terms].idf = Idf::new(documents, postings.len());
            let must_count = cx.needs.scores && !cx.index.has_exact_counts(cx.snapshot);
            ListCursor { next_id: 0, counted: must_count.then_some(0) }
        });
        let relevant = if cursor.counted.is_some() { &*cx.snapshot.live } else { within };
        while let Some(from) = relevant.range(cursor.next_id..).next() {
            if cx.work.is_exhausted() {
                self.cursor = Some(cursor);
                return Ok(Progress::Pending);
            }
            let mut entry_count = 0;
            for entry in postings.block_from(from) {
                entry_count += 1;
                cursor.next_id = entry.id + 1;
                if let Some(count) = &mut cursor.counted {
                    *count += u64::from(relevant.contains(entry.id));
                }
                if within.contains(entry.id) {
                    self.add_entry(cx, entry, out)?;
                }
            }
            if entry_count == 0 {
                break;
            }
            cx.work.charge(20 + 2 * entry_count);
        }
        if let Some(count) = cursor.counted {
            self.terms[self.finished_terms].idf = Idf::new(documents, count);
        }
        Ok(Progress::Done)
    }

    #[inline]
    fn add_entry(
        &mut self,
        cx: &mut Context<'_>,
        entry: Entry<'_>,
        out: &mut RoaringBitmap,
    ) -> Result<(), ExecError> {
        let posting = Posting::decode(entry.body);
        if posting.fields & self.terms[self.finished_terms].fields == 0 {
            return Ok(());
        }
        if !cx.needs.any() {
            out.insert(entry.id);
            return Ok(());
        }
        let window = entry.id as usize / WINDOW_IDS;
        if self.windows.len() <= window {
            cx.budget.allocate((window + 1 - self.windows.len()) * size_of::<Vec<Occurrence>>())?;
            self.windows.resize_with(window + 1, Vec::new);
        }
        let body = if cx.needs.positions { entry.body } else { &[] };
        cx.budget.allocate(size_of::<Occurrence>() + body.len())?;
        self.windows[window].push(Occurrence {
            id: entry.id,
            term: self.finished_terms as u32,
            frequency: posting.frequency,
            body_offset: self.bodies.len() as u32,
        });
        self.bodies.extend_from_slice(body);
        Ok(())
    }
}
