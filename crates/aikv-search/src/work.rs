//! Time slices. The search engine has no clock, so a task counts its work in a
//! [`Budget`] and pauses when that budget is exhausted.

use aikv_sys::alloc::headroom;
use aikv_sys::budget::Budget;

/// The work limit of [`DocumentLimit::BASE`]: about half a second.
pub const MAX_DOCUMENT_STEPS: usize = 50_000_000;
/// The memory limit of [`DocumentLimit::BASE`].
pub const MAX_DOCUMENT_BYTES: usize = 64 << 20;
/// The steps and the bytes that a large document may take for each of its own bytes. Text of nothing but
/// distinct short words needs a little less.
const COST_PER_CONTENT_BYTE: usize = 64;
/// Indexing a document cannot pause, so even the largest may take only this multiple of the base limit.
const MAX_BASE_MULTIPLE: usize = 8;

/// About 0.1 ms. A caller that has a clock gives a task this many steps repeatedly, until the time slice
/// ends. One step is the cost of reading one posting or one column value.
pub const QUANTUM: usize = 10_000;

/// The state of a resumable task after a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Progress {
    /// The task has finished.
    Done,
    /// The budget ran out. Call the task again.
    Pending,
}

/// The limit for each stage of indexing a document. The stages are the FILTER, reading the fields and
/// analyzing the text. Each has a limit of its own, because an update can skip the analysis.
///
/// Every node must reject the same documents. The limit is therefore no option, and the amounts that a stage
/// charges must depend only on the document and the definition of the index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DocumentLimit {
    steps: usize,
    bytes: usize,
}

impl DocumentLimit {
    /// The limit of a document of any size.
    pub const BASE: DocumentLimit = DocumentLimit { steps: MAX_DOCUMENT_STEPS, bytes: MAX_DOCUMENT_BYTES };

    /// Returns the limit that grows with a document. Only a node that would otherwise run out of memory
    /// grants less than the others.
    pub(crate) fn for_content(content_bytes: usize) -> DocumentLimit {
        let cost = content_bytes.saturating_mul(COST_PER_CONTENT_BYTE);
        let scale = |cost: usize, base: usize| cost.clamp(base, MAX_BASE_MULTIPLE * base);
        // The analysis and the finished postings exist at the same time.
        let bytes = cost.min(headroom::for_buffers() / 2);
        DocumentLimit { steps: scale(cost, MAX_DOCUMENT_STEPS), bytes: scale(bytes, MAX_DOCUMENT_BYTES) }
    }

    /// Runs one stage, and spends its cost on `work`.
    pub fn run<T>(self, work: &Budget, stage: impl FnOnce(&Budget) -> T) -> T {
        let limit = Budget::with_quota(self.steps, self.bytes);
        let result = stage(&limit);
        work.spend(self.steps - limit.steps_left());
        result
    }
}
