//! Time slices. The search engine has no clock, so a task counts its work in a
//! [`Budget`] and pauses when that budget is exhausted.

use aikv_sys::budget::Budget;

/// The work limit of [`within_document_limit`]: about half a second.
pub const MAX_DOCUMENT_STEPS: usize = 50_000_000;
/// The memory limit of [`within_document_limit`].
pub const MAX_DOCUMENT_BYTES: usize = 64 << 20;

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

/// Runs one stage of indexing a document, and spends its cost on `work`. The stages are the FILTER, reading
/// the fields and analyzing the text. Each has a limit of its own, because an update can skip the analysis.
///
/// Every node must reject the same documents. The limit is therefore no option, and the amounts that `stage`
/// charges must depend only on the document and the definition of the index.
pub fn within_document_limit<T>(work: &Budget, stage: impl FnOnce(&Budget) -> T) -> T {
    let limit = Budget::with_quota(MAX_DOCUMENT_STEPS, MAX_DOCUMENT_BYTES);
    let result = stage(&limit);
    work.spend(MAX_DOCUMENT_STEPS - limit.steps_left());
    result
}
