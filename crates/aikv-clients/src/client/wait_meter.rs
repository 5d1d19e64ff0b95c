//! Counts waits and their time without reading a clock. The event loop supplies its cached time at the start
//! and the end of each iteration, so a wait lasts from the start of its first iteration to the end of its
//! last. The total includes the waits that have not ended.

/// The waits for one cause.
#[derive(Clone, Copy, Default)]
pub struct WaitMeter {
    current: u64,
    /// The waits that have ended since the last [`WaitMeter::advance`].
    ended: u64,
    count: u64,
    total_us: u64,
}

impl WaitMeter {
    /// Returns the number of waits in progress.
    pub fn current(&self) -> u64 {
        self.current
    }

    /// Returns the number of waits since the start or CONFIG RESETSTAT.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the total time of those waits.
    pub fn total_us(&self) -> u64 {
        self.total_us
    }

    pub(super) fn begin(&mut self) {
        self.count += 1;
        self.resume();
    }

    /// Continues a wait that was counted before.
    pub(super) fn resume(&mut self) {
        self.current += 1;
    }

    /// Ends all waits but `remaining`.
    pub(super) fn set_current(&mut self, remaining: u64) {
        self.ended += self.current.saturating_sub(remaining);
        self.current = remaining;
    }

    /// Adds the time since the previous call.
    #[inline]
    pub fn advance(&mut self, elapsed_us: u64) {
        self.total_us += (self.current + self.ended) * elapsed_us;
        self.ended = 0;
    }

    /// Implements CONFIG RESETSTAT.
    pub fn reset(&mut self) {
        (self.count, self.total_us) = (0, 0);
    }
}
