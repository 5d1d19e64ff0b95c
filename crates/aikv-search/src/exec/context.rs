//! The state that all steps of a query share.

use roaring::RoaringBitmap;

use super::{ExecError, Limits};
use crate::document::DocumentSource;
use crate::index::Index;
use crate::index::documents::Snapshot;
use crate::work::{Progress, Work};

pub(super) type Step = Result<Progress, ExecError>;

/// The work of collecting and sorting one word position.
const POSITION_WORK: usize = 4;

/// The unused part of a query's limits.
pub(super) struct Budget {
    expansions: usize,
    memory_bytes: usize,
    max_pause_work: usize,
    /// An upper bound for the number of word positions that the query reads in one document.
    positions: usize,
}

impl Budget {
    pub(super) fn new(limits: Limits) -> Budget {
        // The memory limit is capped, because each `Occurrence` refers to its positions with a 32-bit offset.
        Budget {
            expansions: limits.max_expansions,
            memory_bytes: limits.max_memory_bytes.min(i32::MAX as usize),
            max_pause_work: limits.max_pause_work,
            positions: 0,
        }
    }

    /// Fails if `work` exceeds the limit for work that cannot be interrupted.
    pub(super) fn check_pause(&self, work: usize) -> Result<(), ExecError> {
        if work <= self.max_pause_work { Ok(()) } else { Err(ExecError::TooMuchWork) }
    }

    /// Accounts for a term that has at most `count` positions in any one document.
    pub(super) fn add_positions(&mut self, count: usize) -> Result<(), ExecError> {
        self.positions += count;
        self.check_pause(self.positions * POSITION_WORK)
    }

    pub(super) fn add_expansion(&mut self) -> Result<(), ExecError> {
        self.expansions = self.expansions.checked_sub(1).ok_or(ExecError::TooManyExpansions)?;
        Ok(())
    }

    #[inline]
    pub(super) fn allocate(&mut self, bytes: usize) -> Result<(), ExecError> {
        self.memory_bytes = self.memory_bytes.checked_sub(bytes).ok_or(ExecError::OutOfMemory)?;
        Ok(())
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.memory_bytes += bytes;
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
    pub(super) budget: &'a mut Budget,
    pub(super) work: &'a mut Work,
}

/// A resumable pass over a set of IDs. It keeps the IDs that satisfy a test.
#[derive(Default)]
pub(super) struct Filter {
    next_id: u32,
}

impl Filter {
    /// Adds an ID to `out` if `test` returns true for that ID. This function does not charge `work`, so
    /// `test` must do that.
    pub(super) fn run(
        &mut self,
        ids: &RoaringBitmap,
        out: &mut RoaringBitmap,
        work: &mut Work,
        mut test: impl FnMut(u32, &mut Work) -> bool,
    ) -> Progress {
        for id in ids.range(self.next_id..) {
            if work.is_exhausted() {
                self.next_id = id;
                return Progress::Pending;
            }
            if test(id, work) && out.try_push(id).is_err() {
                out.insert(id);
            }
        }
        Progress::Done
    }
}
