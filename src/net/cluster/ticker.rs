//! Schedules the Raft ticks. An idle Raft thread sleeps through several ticks, and makes up for them later.
//!
//! The leader lease relies on one rule: the `n`th tick after a message comes at least `n - 1` intervals after
//! that message. The thread therefore makes up only for the ticks of a planned sleep, and does so before it
//! reads messages. A stall counts as one tick.

/// The tick schedule of one Raft thread. All times are in microseconds.
pub struct Ticker {
    interval_us: u64,
    last_tick_us: u64,
    /// The ticks up to this time belong to a planned sleep.
    sleep_end_us: u64,
}

impl Ticker {
    /// Creates a ticker whose first tick is due.
    pub fn new(interval_us: u64, now_us: u64) -> Ticker {
        Ticker { interval_us, last_tick_us: now_us.saturating_sub(interval_us), sleep_end_us: 0 }
    }

    /// Plans a sleep of at most `ticks` ticks, and returns its duration in microseconds.
    pub fn plan_sleep(&mut self, ticks: u64, now_us: u64) -> u64 {
        let next_us = self.last_tick_us + self.interval_us;
        self.sleep_end_us =
            if ticks > 1 && now_us < next_us { self.last_tick_us + ticks * self.interval_us } else { 0 };
        self.sleep_end_us.max(next_us).saturating_sub(now_us)
    }

    /// Returns the time of the next tick that the sleep has skipped. The first `None` ends the sleep.
    pub fn take_skipped(&mut self, now_us: u64) -> Option<u64> {
        if self.last_tick_us + self.interval_us > now_us.min(self.sleep_end_us) {
            self.sleep_end_us = 0;
            return None;
        }
        self.last_tick_us += self.interval_us;
        Some(self.last_tick_us)
    }

    /// If a tick is due, counts it and returns the time of the previous one.
    pub fn take_due(&mut self, now_us: u64) -> Option<u64> {
        (now_us >= self.last_tick_us + self.interval_us)
            .then(|| std::mem::replace(&mut self.last_tick_us, now_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ticks_of_a_planned_sleep_are_made_up_for() {
        let mut ticker = Ticker::new(10_000, 10_000);
        let mut sleep = |from_ms: u64, to_ms: u64| {
            ticker.plan_sleep(10, from_ms * 1000);
            let skipped = std::iter::from_fn(|| ticker.take_skipped(to_ms * 1000)).count();
            (skipped, ticker.take_due(to_ms * 1000).is_some())
        };
        assert_eq!(sleep(1, 35), (3, false), "a message ends the sleep");
        assert_eq!(sleep(36, 900), (10, true), "the process stalls in its sleep");
        assert_eq!(sleep(990, 991), (0, true), "the process stalls while it reads messages");
    }
}
