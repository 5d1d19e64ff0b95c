//! [`Front`], which finds the documents that come first in the order of a query without visiting the others.

use std::ops::RangeInclusive;

use roaring::RoaringBitmap;

use super::Direction;
use super::context::Context;
use super::plan::Plan;
use super::rank::Criterion;
use crate::index::Index;
use crate::index::value_index::encode_number;
use crate::schema::{FieldId, FieldKind};
use crate::work::Progress;

/// The work of visiting one document. A front therefore covers at most this fraction of its allowance.
const DOCUMENT_WORK: u64 = 4;

/// The part of a numeric field's tree that has not been walked.
struct Walk {
    field: FieldId,
    direction: Direction,
    keys: RangeInclusive<u64>,
}

/// The first documents of a set. No match in the rest of the set can rank before any of them.
pub(super) struct Front {
    /// `None` for the order of the IDs.
    walk: Option<Walk>,
    ids: RoaringBitmap,
    wanted: u64,
    /// The work after which the front is given up, so that trying it costs less than doing without.
    allowance: u64,
}

impl Front {
    /// Returns `None` if no structure of the index has the order of `criterion`.
    pub(super) fn new(
        index: &Index,
        plan: &Plan,
        criterion: Criterion,
        wanted: u64,
        allowance: u64,
    ) -> Option<Front> {
        let walk = match criterion {
            Criterion::Id => None,
            // A document with several numbers can match by one of them, and is sorted by another.
            Criterion::Column(field, direction)
                if index.schema().field(field).kind == FieldKind::Numeric
                    && !index.field(field).keys()?.has_lists() =>
            {
                let all = encode_number(f64::NEG_INFINITY)..=encode_number(f64::INFINITY);
                Some(Walk { field, direction, keys: plan.root.required_keys(field).unwrap_or(all) })
            }
            _ => return None,
        };
        let front = Front { walk, ids: RoaringBitmap::new(), wanted, allowance };
        (wanted > 0 && front.is_affordable()).then_some(front)
    }

    fn is_affordable(&self) -> bool {
        self.wanted.saturating_sub(self.ids.len()) <= self.allowance / DOCUMENT_WORK
    }

    pub(super) fn ids(&self) -> &RoaringBitmap {
        &self.ids
    }

    pub(super) fn is_full(&self) -> bool {
        self.ids.len() >= self.wanted
    }

    pub(super) fn grow(&mut self, factor: u64) {
        self.wanted = self.ids.len() * factor;
    }

    /// Adds documents of `within`, which must be the same set in every call. The front is not full afterward
    /// if those documents or the allowance have run out.
    pub(super) fn fill(&mut self, cx: &Context<'_>, within: &RoaringBitmap) -> Progress {
        if !self.is_affordable() {
            return Progress::Done;
        }
        let Some(Walk { field, direction, keys }) = &mut self.walk else {
            if let Some(last) = u32::try_from(self.wanted - 1).ok().and_then(|rank| within.select(rank)) {
                self.ids.insert_range(..=last);
                self.ids &= within;
            }
            return Progress::Done;
        };
        let Some(numbers) = cx.index.field(*field).keys().filter(|_| !keys.is_empty()) else {
            return Progress::Done;
        };
        let mut sets = numbers.sets().range(keys.clone());
        while self.ids.len() < self.wanted && self.allowance > 0 {
            if cx.work.is_exhausted() {
                return Progress::Pending;
            }
            let is_ascending = *direction == Direction::Ascending;
            let Some((key, ids)) = (if is_ascending { sets.next() } else { sets.next_back() }) else { break };
            *keys = if is_ascending { key + 1..=*keys.end() } else { *keys.start()..=key - 1 };
            let work = ids.add_to(&mut self.ids, within);
            cx.work.spend(work);
            self.allowance = self.allowance.saturating_sub(work as u64);
        }
        Progress::Done
    }
}
