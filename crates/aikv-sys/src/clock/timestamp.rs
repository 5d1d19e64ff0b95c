//! Points in time. Each clock has its own type, so that a monotonic time cannot be compared with a Unix time
//! or mistaken for a duration. Durations are plain integers with a unit suffix.

/// A time of the monotonic clock, in milliseconds since an arbitrary origin. Use it for timeouts and timers.
/// The default value is the origin, which precedes every reading of the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoMs(u64);

impl MonoMs {
    /// A time that is never reached.
    pub const MAX: MonoMs = MonoMs(u64::MAX);

    /// Wraps a reading of the monotonic clock.
    #[inline]
    pub const fn from_ms(ms: u64) -> MonoMs {
        MonoMs(ms)
    }

    /// Returns the milliseconds since the monotonic clock's arbitrary origin.
    #[inline]
    pub const fn as_ms(self) -> u64 {
        self.0
    }

    /// Returns the time `ms` later, or [`MonoMs::MAX`] on overflow.
    #[inline]
    pub const fn plus_ms(self, ms: u64) -> MonoMs {
        MonoMs(self.0.saturating_add(ms))
    }

    /// Returns the milliseconds that have elapsed since `earlier`, or 0 if `earlier` is in fact later.
    #[inline]
    pub const fn ms_since(self, earlier: MonoMs) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// A time of the wall clock, in milliseconds since the Unix epoch. The wall clock can jump in either
/// direction, so use it only for times that are reported or persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixMs(i64);

impl UnixMs {
    /// Wraps a number of milliseconds since the Unix epoch.
    #[inline]
    pub const fn from_ms(ms: i64) -> UnixMs {
        UnixMs(ms)
    }

    /// Returns the milliseconds since the Unix epoch.
    #[inline]
    pub const fn as_ms(self) -> i64 {
        self.0
    }

    /// Returns the Unix time in whole seconds.
    #[inline]
    pub const fn as_secs(self) -> i64 {
        self.0 / 1_000
    }

    /// Returns the time `ms` later, saturating on overflow.
    #[cfg(test)]
    #[inline]
    pub(crate) const fn plus_ms(self, ms: i64) -> UnixMs {
        UnixMs(self.0.saturating_add(ms))
    }

    /// Returns the milliseconds that have elapsed since `earlier`. The result is negative if the clock was
    /// set back.
    #[inline]
    pub const fn ms_since(self, earlier: UnixMs) -> i64 {
        self.0.saturating_sub(earlier.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monotonic_arithmetic_saturates() {
        let start = MonoMs::from_ms(10);
        assert_eq!(start.plus_ms(5).ms_since(start), 5);
        assert_eq!(start.ms_since(start.plus_ms(5)), 0);
        assert_eq!(start.plus_ms(u64::MAX), MonoMs::MAX);
    }

    #[test]
    fn wall_clock_differences_are_signed() {
        let start = UnixMs::from_ms(1_999);
        assert_eq!(start.ms_since(start.plus_ms(5)), -5);
        assert_eq!(start.as_secs(), 1);
    }
}
