//! The state that all steps of a query share.

use std::borrow::Cow;
use std::collections::BTreeSet;

use aikv_sys::budget::{Budget, Exceeded};
use roaring::RoaringBitmap;

use super::ExecError;
use crate::analysis::{self, FuzzyMatch, Matcher};
use crate::document::{Attribute, DocumentSource};
use crate::index::documents::Snapshot;
use crate::index::value_index::IdSet;
use crate::index::{DocId, Index, record};
use crate::schema::{FieldId, FieldKind};
use crate::work::Progress;

pub(super) type Step = Result<Progress, ExecError>;

impl From<Exceeded> for ExecError {
    fn from(limit: Exceeded) -> ExecError {
        match limit {
            Exceeded::Memory | Exceeded::Maxmemory => ExecError::OutOfMemory,
            Exceeded::Work => ExecError::TooMuchWork,
        }
    }
}

/// The details that must be recorded for each match, because they are needed after the match is found.
#[derive(Clone, Copy)]
pub(super) struct Needs {
    pub(super) scores: bool,
    pub(super) positions: bool,
}

impl Needs {
    pub(super) fn any(self) -> bool {
        self.scores || self.positions
    }
}

/// The index and the limits that a query uses during one time slice.
pub(super) struct Context<'a> {
    pub(super) index: &'a Index,
    pub(super) source: &'a dyn DocumentSource,
    pub(super) snapshot: &'a Snapshot,
    pub(super) needs: Needs,
    /// The memory quota of the query, and the steps for reading the word positions of any one document.
    pub(super) budget: &'a Budget,
    /// The current time slice.
    pub(super) work: &'a Budget,
    pub(super) max_pause_work: usize,
    /// False in a pass over a few changed documents.
    pub(super) can_pause: bool,
    pub(super) expansions_left: &'a mut usize,
}

impl Context<'_> {
    /// Compares a term or a tag with a pattern, unless that could take too long without a pause.
    pub(super) fn check(&self, matcher: &Matcher, term: &[u8]) -> Result<FuzzyMatch, ExecError> {
        let steps = matcher.steps(term);
        self.work.spend(steps);
        if steps > self.max_pause_work { Err(ExecError::TooMuchWork) } else { Ok(matcher.check(term)) }
    }

    /// Returns true if expanding a pattern from the index would compare every term or tag, without a pause.
    pub(super) fn would_stall(&self, matcher: &Matcher) -> bool {
        !self.can_pause && matcher.prefix().is_empty()
    }

    /// Adds every word that a document may have put into the dictionary.
    pub(super) fn collect_words(&self, id: DocId, words: &mut BTreeSet<Vec<u8>>) -> Result<(), ExecError> {
        let Some(document) = self.source.document(self.index.key(id)) else { return Ok(()) };
        let fields = self.index.schema().fields.iter().enumerate();
        for (number, field) in fields.filter(|(_, field)| matches!(field.kind, FieldKind::Text(_))) {
            let values = document.values(Attribute::Field(FieldId(number)), &field.path, self.work)?;
            for text in record::strings(values, field).unwrap_or_default() {
                self.work.spend(text.len());
                words.extend(analysis::whole_words(&text).map(Cow::into_owned));
                for token in analysis::tokenize(&text) {
                    words.extend(analysis::cjk_pair(&text, &token).map(<[u8]>::to_vec));
                    words.insert(token.text.into_owned());
                }
            }
        }
        Ok(())
    }

    pub(super) fn add_expansion(&mut self) -> Result<(), ExecError> {
        *self.expansions_left = self.expansions_left.checked_sub(1).ok_or(ExecError::TooManyExpansions)?;
        Ok(())
    }
}

/// A resumable pass over a set of IDs. It keeps the IDs that satisfy a test.
#[derive(Default)]
pub(super) struct Filter {
    next_id: u32,
}

impl Filter {
    /// Adds an ID to `out` if `test` returns true for that ID. This function does not charge `work`, so
    /// `test` must do that. `out` must be empty at the first call.
    pub(super) fn run(
        &mut self,
        ids: &RoaringBitmap,
        out: &mut RoaringBitmap,
        work: &Budget,
        mut test: impl FnMut(u32, &Budget) -> bool,
    ) -> Progress {
        let (remaining, mut progress) = (ids.range(self.next_id..), Progress::Done);
        let has_time = |id: &u32| {
            if work.is_exhausted() {
                (self.next_id, progress) = (*id, Progress::Pending);
            }
            progress == Progress::Done
        };
        // `append` searches for the largest ID of `out` once, where `try_push` would for each ID.
        let appended = out.append(remaining.take_while(has_time).filter(|id| test(*id, work)));
        debug_assert!(appended.is_ok(), "`out` has only IDs that this filter has passed");
        progress
    }
}

/// Builds a set from IDs in any order. Inserting such an ID into a roaring bitmap moves up to 8 KB, so all
/// but the first few go to a plain array of bits.
#[derive(Default)]
pub(super) struct Collector {
    count: usize,
    bits: Vec<u8>,
}

impl Collector {
    /// Adds those of `ids` that are in `within`, now or in `finish`. Returns the work done.
    #[inline]
    pub(super) fn add(
        &mut self,
        cx: &Context<'_>,
        ids: &IdSet,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> usize {
        let Some(few) = ids.as_slice() else { return ids.add_to(out, within) };
        if self.bits.is_empty() {
            self.count += few.len();
            // By then, the insertions have cost about as much as the array will.
            if self.count > 64 + cx.index.documents().id_count() as usize / 512 {
                self.bits = vec![0; within.max().unwrap_or(0) as usize / 8 + 1];
            }
            return ids.add_to(out, within);
        }
        for id in few {
            if let Some(byte) = self.bits.get_mut(*id as usize / 8) {
                *byte |= 1 << (id % 8);
            }
        }
        few.len()
    }

    pub(super) fn finish(&mut self, within: &RoaringBitmap, out: &mut RoaringBitmap) {
        *out |= RoaringBitmap::from_lsb0_bytes(0, &std::mem::take(&mut self.bits)) & within;
    }
}
