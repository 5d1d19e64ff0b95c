//! Time slices. The search engine has no clock, so a task counts its work in a
//! [`Budget`](aikv_sys::budget::Budget) and pauses when that budget is exhausted.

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
