//! The work allowance, which limits how long a task runs in one time slice. The search engine has no clock,
//! so it counts units of work instead of measuring time.

/// An amount of work. One unit is the cost of reading one posting or one column value, which is about 10 ns
/// in a release build.
///
/// A task checks the allowance before each step and subtracts the cost after the step. A task therefore makes
/// progress with any allowance above zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    remaining: u64,
}

impl Work {
    /// About 0.1 ms. A caller that has a clock gives a task this many units repeatedly, until the time slice
    /// ends.
    pub const QUANTUM: u64 = 10_000;

    pub fn new(units: u64) -> Work {
        Work { remaining: units }
    }

    pub fn unlimited() -> Work {
        Work::new(u64::MAX)
    }

    #[inline]
    pub fn charge(&mut self, units: usize) {
        self.remaining = self.remaining.saturating_sub(units as u64);
    }

    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.remaining == 0
    }

    pub(crate) fn remaining(&self) -> u64 {
        self.remaining
    }
}

/// The state of a resumable task after a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Progress {
    /// The task has finished.
    Done,
    /// The allowance ran out. Call the task again.
    Pending,
}
