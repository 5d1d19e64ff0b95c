//! The option `cluster-election-timeout`, from which all timeouts between nodes derive.

use std::time::Duration;

/// The default and the minimum.
const DEFAULT_MS: u64 = 400;
const MAX_MS: u64 = 30_000;

/// A value of `cluster-election-timeout`. Each timeout that covers round trips or elections is defined for
/// the default, and grows in proportion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timing(u64);

impl Default for Timing {
    fn default() -> Timing {
        Timing(DEFAULT_MS)
    }
}

impl Timing {
    /// Limits `ms` to the valid range. 0 thus gives the default.
    pub fn from_ms(ms: u64) -> Timing {
        Timing(ms.clamp(DEFAULT_MS, MAX_MS))
    }

    /// Returns the value of the option.
    pub fn as_ms(self) -> u64 {
        self.0
    }

    /// Converts a timeout for the default timing, in any unit, to this timing.
    pub fn scale(self, timeout: u64) -> u64 {
        timeout.saturating_mul(self.0) / DEFAULT_MS
    }

    /// Like [`Timing::scale`].
    pub fn scale_duration(self, timeout: Duration) -> Duration {
        timeout * self.0 as u32 / DEFAULT_MS as u32
    }
}
