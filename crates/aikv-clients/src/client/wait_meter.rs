//! Counts waits and their time without reading a clock. The event loop supplies its cached time at the start
//! and the end of each iteration, so a wait lasts from the start of its first iteration to the end of its
//! last. The total includes the waits that have not ended.

/// The waits for one cause.
#[derive(Clone, Copy, Default)]
pub struct WaitMeter {
    current: u64,
    /// The waits that have ended since the last [`WaitMeter::advance`].
    ended: u64,
    /// The waits that have started since then.
    begun: u64,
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
        self.begun += 1;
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
        self.advance_after_commands(elapsed_us, 0);
    }

    /// Like [`WaitMeter::advance`], but the new waits omit `command_us`, the part of the time in which
    /// commands ran. Otherwise, a slow script that writes would look like a slow disk.
    #[inline]
    pub fn advance_after_commands(&mut self, elapsed_us: u64, command_us: u64) {
        // Each wait in `begun` is also in `current` or `ended`.
        self.total_us += (self.current + self.ended) * elapsed_us - self.begun * command_us.min(elapsed_us);
        (self.ended, self.begun) = (0, 0);
    }

    /// Implements CONFIG RESETSTAT.
    pub fn reset(&mut self) {
        (self.count, self.total_us) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_wait_omits_the_time_of_the_commands() {
        let mut meter = WaitMeter::default();
        meter.begin();
        meter.advance_after_commands(50, 40);
        assert_eq!(meter.total_us(), 10);
        meter.begin();
        meter.set_current(0);
        // A suspended script reports its time in its last iteration.
        meter.advance_after_commands(100, 9000);
        assert_eq!(meter.total_us(), 110);
    }
}
