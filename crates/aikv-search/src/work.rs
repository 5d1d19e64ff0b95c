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
/// The headroom for each byte of a limit. The analysis and the finished postings exist at the same time.
const HEADROOM_MULTIPLE: usize = 2;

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

/// Returns the memory for the next attempt at a document that has not fitted in `bytes`. An attempt blocks
/// all clients. This growth keeps their number below 20, between the base limit and the highest one.
pub fn next_attempt_bytes(bytes: usize) -> usize {
    bytes.saturating_add(bytes / 8)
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

    /// Returns the limit that grows with a document.
    pub(crate) fn for_content(content_bytes: usize) -> DocumentLimit {
        let cost = content_bytes.saturating_mul(COST_PER_CONTENT_BYTE);
        let scale = |base: usize| cost.clamp(base, MAX_BASE_MULTIPLE * base);
        DocumentLimit { steps: scale(MAX_DOCUMENT_STEPS), bytes: scale(MAX_DOCUMENT_BYTES) }
    }

    /// Returns the part of this limit for which the node has memory. If that is not all of it, also returns
    /// the headroom in bytes from which another attempt is worthwhile.
    pub(crate) fn within_headroom(self) -> (DocumentLimit, Option<usize>) {
        let bytes = (headroom::for_buffers() / HEADROOM_MULTIPLE).clamp(MAX_DOCUMENT_BYTES, self.bytes);
        let retry_bytes = HEADROOM_MULTIPLE * next_attempt_bytes(bytes).min(self.bytes);
        (DocumentLimit { bytes, ..self }, (bytes < self.bytes).then_some(retry_bytes))
    }

    /// Runs one stage, and spends its cost on `work`.
    pub fn run<T>(self, work: &Budget, stage: impl FnOnce(&Budget) -> T) -> T {
        let limit = Budget::with_quota(self.steps, self.bytes);
        let result = stage(&limit);
        work.spend(self.steps - limit.steps_left());
        result
    }
}
