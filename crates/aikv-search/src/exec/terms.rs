//! The plan node for a word or a pattern: the union of the posting lists of several terms.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use aikv_sys::prefetch::prefetch_bytes;
use roaring::RoaringBitmap;

use super::ExecError;
use super::context::{Context, Needs, Step};
use super::score::Idf;
use crate::analysis::{FuzzyMatch, Matcher};
use crate::index::DocId;
use crate::index::postings::{Entries, Entry, FieldMask, Posting, Postings};
use crate::index::small_bytes::SmallBytes;
use crate::work::Progress;

/// The occurrences are grouped into windows of this many document IDs, so that each window can be sorted in
/// one step.
const WINDOW_IDS: usize = 2_048;
/// The work of finding a block of postings and reading its IDs.
const BLOCK_WORK: usize = 80;
/// The work of collecting and sorting one word position.
const POSITION_WORK: usize = 4;
/// If a set has more than this many IDs per entry of a posting list, each entry is looked up in the set.
const IDS_PER_ENTRY: u64 = 4;
/// [`Selection::Bits`] looks up the entries of a block whose candidates span more IDs than this.
const MAX_BITS_PER_BLOCK: u32 = 1 << 15;
const MAX_PREFETCHED_BYTES: usize = 512;
/// Most blocks have at most this many entries.
const ENTRIES_PER_BLOCK: u64 = 200;
/// The work of one lookup in a B-tree.
pub(super) const LOOKUP_WORK: usize = 30;

/// One term to look up, and the text fields in which it counts.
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

/// Records that a document contains a term. One record covers all positions of the term in that document.
pub(super) struct Occurrence {
    id: u32,
    term: u32,
    /// Zero if the body has been copied without decoding it.
    frequency: u32,
    body_offset: u32,
}

/// A search for the terms that match a pattern.
struct Expansion {
    matcher: Matcher,
    fields: FieldMask,
    /// `None` until the search starts.
    source: Option<WordSource>,
}

/// The words that an [`Expansion`] has yet to compare.
enum WordSource {
    /// The dictionary from this word on.
    Scan(Vec<u8>),
    /// Candidates from the suffix index. They come in no order, and scores depend on the order of the terms.
    Candidates { numbers: Box<roaring::bitmap::IntoIter>, found: BTreeSet<SmallBytes> },
}

/// The position in the posting list of one term.
#[derive(Default)]
struct ListCursor {
    next_id: u32,
    /// The size of the largest posting body that has been copied. This bounds the number of word positions in
    /// one document, because a position takes at least one byte.
    max_body_bytes: usize,
    /// The number of live documents found in the list so far. Set only if the query needs scores and the list
    /// may contain documents outside the snapshot. The length of the list is then not an exact count.
    counted: Option<u64>,
}

/// Matches the documents that contain any of several terms, such as a word and its expansions.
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
    /// The index within a window at which the last call of `occurrences` ended its search. The next lookup
    /// starts there if it can, because lookups are mostly in ascending order.
    hint: Cell<usize>,
}

impl TermsLeaf {
    pub(super) fn with_terms(terms: Vec<Term>) -> TermsLeaf {
        TermsLeaf { terms, ..TermsLeaf::default() }
    }

    pub(super) fn with_pattern(matcher: Matcher, fields: FieldMask) -> TermsLeaf {
        let expansion = Expansion { matcher, fields, source: None };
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

    /// Returns the occurrences that contribute to the score. As in Redis, a pattern contributes only one
    /// occurrence, even if it matches several terms of the document.
    #[inline]
    pub(super) fn scored_occurrences(&self, id: DocId) -> &[Occurrence] {
        let occurrences = self.occurrences(id);
        if self.is_pattern { &occurrences[..occurrences.len().min(1)] } else { occurrences }
    }

    /// The query must need positions.
    #[inline(always)]
    pub(super) fn posting(&self, occurrence: &Occurrence) -> Posting<'_> {
        Posting::decode(&self.bodies[occurrence.body_offset as usize..])
    }

    #[inline]
    pub(super) fn frequency(&self, occurrence: &Occurrence) -> u32 {
        if self.bodies.is_empty() { occurrence.frequency } else { self.posting(occurrence).frequency }
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        if self.expand(cx, within)? == Progress::Pending {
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
            cx.work.spend(LOOKUP_WORK);
            self.cursor = None;
            self.finished_terms += 1;
        }
        for (number, window) in self.windows.iter_mut().enumerate().skip(self.sorted_windows) {
            if window.is_empty() {
                continue;
            }
            if cx.work.is_exhausted() {
                return Ok(Progress::Pending);
            }
            window.sort_by_key(|occurrence| occurrence.id);
            let appended = out.append(window.chunk_by(|a, b| a.id == b.id).map(|same| same[0].id));
            debug_assert!(appended.is_ok(), "the windows are in ascending order");
            cx.work.spend(window.len());
            self.sorted_windows = number + 1;
        }
        Ok(Progress::Done)
    }

    fn expand(&mut self, cx: &mut Context<'_>, within: &RoaringBitmap) -> Step {
        let Some(Expansion { matcher, fields, source }) = &mut self.expansion else {
            return Ok(Progress::Done);
        };
        let (text, work) = (cx.index.text(), cx.work);
        if cx.would_stall(matcher) && text.has_more_words_than(within) {
            return self.expand_from_documents(cx, within);
        }
        let source = source.get_or_insert_with(|| {
            match text.has_suffixes_of(*fields).then(|| text.suffixes().candidates(matcher, work)).flatten() {
                Some(numbers) => {
                    WordSource::Candidates { numbers: Box::new(numbers), found: BTreeSet::new() }
                }
                None => WordSource::Scan(matcher.prefix().to_vec()),
            }
        });
        let mut check = |word: &[u8]| -> Result<FuzzyMatch, ExecError> {
            let verdict = cx.check(matcher, word)?;
            if verdict == FuzzyMatch::Yes {
                cx.add_expansion()?;
                cx.budget.allocate(size_of::<Term>() + word.len())?;
            }
            Ok(verdict)
        };
        match source {
            WordSource::Scan(from) => {
                let progress = text.dictionary().scan(matcher, from, work, |word| {
                    check(word).inspect(|verdict| {
                        if *verdict == FuzzyMatch::Yes {
                            self.terms.push(Term::new(SmallBytes::new(word), *fields));
                        }
                    })
                });
                if progress? == Progress::Pending {
                    return Ok(Progress::Pending);
                }
            }
            WordSource::Candidates { numbers, found } => {
                for word in numbers.map(|number| text.suffixes().string(number)) {
                    if check(word)? == FuzzyMatch::Yes {
                        work.spend(LOOKUP_WORK);
                        found.insert(SmallBytes::new(word));
                    }
                    if work.is_exhausted() {
                        return Ok(Progress::Pending);
                    }
                }
                self.terms.extend(std::mem::take(found).into_iter().map(|word| Term::new(word, *fields)));
            }
        }
        self.expansion = None;
        Ok(Progress::Done)
    }

    /// Finds only the matching terms that the documents `ids` contain.
    fn expand_from_documents(&mut self, cx: &mut Context<'_>, ids: &RoaringBitmap) -> Step {
        let Some(Expansion { matcher, fields, .. }) = self.expansion.take() else {
            return Ok(Progress::Done);
        };
        let mut words = BTreeSet::new();
        for id in ids {
            cx.collect_words(DocId(id), &mut words)?;
        }
        for word in &words {
            if cx.check(&matcher, word)? == FuzzyMatch::Yes && cx.index.text().dictionary().has_word(word) {
                cx.add_expansion()?;
                self.terms.push(Term::new(SmallBytes::new(word), fields));
            }
        }
        Ok(Progress::Done)
    }

    /// Reads the posting list of the current term. If scoring needs a count of the term's live documents,
    /// reads every block that can contain a live document. Otherwise, reads only the blocks that can contain
    /// a document in `within`.
    fn read_list(
        &mut self,
        cx: &mut Context<'_>,
        postings: &Postings,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        let (documents, length) = (cx.snapshot.live.len(), postings.len());
        let mut cursor = self.cursor.take().unwrap_or_else(|| {
            self.terms[self.finished_terms].idf = Idf::new(documents, length);
            let must_count = cx.needs.scores && !cx.index.has_exact_counts(cx.snapshot);
            ListCursor { counted: must_count.then_some(0), ..ListCursor::default() }
        });
        let relevant = if cursor.counted.is_some() { &*cx.snapshot.live } else { within };
        let selection = match within.len() {
            len if len == documents && cx.index.has_exact_counts(cx.snapshot) => Selection::All,
            len if len > IDS_PER_ENTRY * length => Selection::Lookup(within),
            _ => Selection::Bits(within),
        };
        let mut entries = Vec::with_capacity(length.min(ENTRIES_PER_BLOCK) as usize);
        while let Some(from) = relevant.range(cursor.next_id..).next() {
            if cx.work.is_exhausted() {
                self.cursor = Some(cursor);
                return Ok(Progress::Pending);
            }
            let block = postings.block_at(from);
            let encoded = block.rest;
            prefetch_bytes(&encoded[..encoded.len().min(MAX_PREFETCHED_BYTES)]);
            let last_id = if let Some(count) = &mut cursor.counted {
                let Some((live, last_id)) = count_members(postings.block_at(from), from, relevant) else {
                    break;
                };
                *count += live as u64;
                cx.work.spend(live);
                entries.clear();
                if let Some(first) = within.range(from..=last_id).next() {
                    selection.read_block(block, first, &mut entries);
                }
                last_id
            } else {
                let Some(last_id) = selection.read_block(block, from, &mut entries) else { break };
                last_id
            };
            cursor.next_id = last_id + 1;
            cx.work.spend(BLOCK_WORK + 2 * entries.len());
            if cx.needs.positions {
                let sizes = entries.iter().map(|entry| entry.body.len());
                cursor.max_body_bytes = sizes.fold(cursor.max_body_bytes, usize::max);
            }
            let bytes = self.add_entries(encoded, &entries, cx.needs, out);
            cx.work.spend(bytes / 64);
            cx.budget.allocate(bytes)?;
        }
        if let Some(count) = cursor.counted {
            self.terms[self.finished_terms].idf = Idf::new(documents, count);
        }
        cx.budget.charge(cursor.max_body_bytes * POSITION_WORK)?;
        Ok(Progress::Done)
    }

    /// Records each entry in which the current term occurs in one of the searched fields. The entries are
    /// parts of `block`. Returns the memory used for the records, in bytes.
    fn add_entries(
        &mut self,
        block: &[u8],
        entries: &[Entry<'_>],
        needs: Needs,
        out: &mut RoaringBitmap,
    ) -> usize {
        let (term, fields) = (self.finished_terms as u32, self.terms[self.finished_terms].fields);
        if !needs.any() {
            let is_in_fields = |entry: &&Entry<'_>| Posting::decode(entry.body).fields & fields != 0;
            out.extend(entries.iter().filter(is_in_fields).map(|entry| entry.id));
            return 0;
        }
        let (window_count, body_bytes) = (self.windows.len(), self.bodies.len());
        let needed = entries.last().map_or(0, |last| last.id as usize / WINDOW_IDS + 1);
        self.windows.resize_with(needed.max(window_count), Vec::new);
        // One copy of all bodies, with the bytes between them, is faster than a copy of each.
        let offset_of = |body: &[u8]| body.as_ptr().addr() - block.as_ptr().addr();
        let start = entries.first().map_or(0, |first| offset_of(first.body));
        if let Some(last) = entries.last().filter(|_| needs.positions) {
            self.bodies.extend_from_slice(&block[start..offset_of(last.body) + last.body.len()]);
        }
        let window_of = |entry: &Entry<'_>| entry.id as usize / WINDOW_IDS;
        for run in entries.chunk_by(|a, b| window_of(a) == window_of(b)) {
            let window = &mut self.windows[window_of(&run[0])];
            window.reserve(run.len());
            for Entry { id, body } in run.iter().copied() {
                let posting = (!needs.positions || fields != FieldMask::MAX).then(|| Posting::decode(body));
                if posting.as_ref().is_none_or(|posting| posting.fields & fields != 0) {
                    let body_offset = (body_bytes + offset_of(body) - start) as u32;
                    window.push(Occurrence {
                        id,
                        term,
                        frequency: posting.map_or(0, |it| it.frequency),
                        body_offset,
                    });
                }
            }
        }
        (self.windows.len() - window_count) * size_of::<Vec<Occurrence>>()
            + entries.len() * size_of::<Occurrence>()
            + (self.bodies.len() - body_bytes)
    }
}

/// Counts the entries of `block` from the ID `from` on that are in `ids`. Also returns the block's last ID.
/// Returns `None` if that ID is below `from`.
fn count_members(block: Entries<'_>, from: u32, ids: &RoaringBitmap) -> Option<(usize, u32)> {
    let (mut count, mut last_id) = (0, None);
    for Entry { id, .. } in block {
        if id >= from {
            count += usize::from(ids.contains(id));
            last_id = Some(id);
        }
    }
    Some((count, last_id?))
}

/// The way to select the entries of a posting list that are in a set.
#[derive(Clone, Copy)]
enum Selection<'a> {
    /// The set has every document of the index.
    All,
    /// The set is much larger than the list, so each entry is looked up.
    Lookup(&'a RoaringBitmap),
    /// Each entry is tested in an array of bits for the IDs of its block. A merge would mispredict many
    /// branches.
    Bits(&'a RoaringBitmap),
}

impl Selection<'_> {
    /// Replaces the contents of `out` with the selected entries of `block`. Skips entries with an ID below
    /// `from`. The set must contain `from`. Returns the last ID that was read, after which the block has
    /// no member of the set. Returns `None` if that ID is below `from`.
    fn read_block<'a>(self, block: Entries<'a>, from: u32, out: &mut Vec<Entry<'a>>) -> Option<u32> {
        let ids = match self {
            Selection::All => return select(block, from..=u32::MAX, out, |_| true),
            Selection::Lookup(ids) => return select(block, from..=u32::MAX, out, |id| ids.contains(id)),
            Selection::Bits(ids) => ids,
        };
        let mut members = ids.range(from..=block.max_id);
        let last = members.clone().next_back()?;
        if !(1..MAX_BITS_PER_BLOCK).contains(&(last - from)) {
            return select(block, from..=last, out, |id| ids.contains(id));
        }
        let (mut bits, mut batch) = (vec![0u64; (last - from) as usize / 64 + 1], [0; 64]);
        while let some @ [_, ..] = &*members.next_many(&mut batch) {
            for id in some {
                bits[(id - from) as usize / 64] |= 1 << ((id - from) % 64);
            }
        }
        let bit = |offset: u32| bits.get(offset as usize / 64).map_or(0, |word| word >> (offset % 64) & 1);
        select(block, from..=last, out, |id| bit(id - from) == 1)
    }
}

/// Reads a block up to the first entry at or after the end of `range`. Iterator adapters would pass each
/// entry through memory, which stalls the CPU.
#[inline(never)]
fn select<'a>(
    block: Entries<'a>,
    range: RangeInclusive<u32>,
    out: &mut Vec<Entry<'a>>,
    is_member: impl Fn(u32) -> bool,
) -> Option<u32> {
    out.clear();
    let mut last_id = None;
    for entry in block {
        if entry.id < *range.start() {
            continue;
        }
        last_id = Some(entry.id);
        out.push(entry);
        out.truncate(out.len() - 1 + usize::from(is_member(entry.id)));
        if entry.id >= *range.end() {
            break;
        }
    }
    last_id
}
