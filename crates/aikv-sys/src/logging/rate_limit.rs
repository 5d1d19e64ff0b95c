//! Rate limits for the lines that clients can cause at will, through [`crate::log::limited`]. Each kind of
//! line has its own limit, so that a flood of one kind hides no other. Like the log itself, the limits belong
//! to the process, and any thread may use them.

use crate::fork;
use crate::log::{self, Level};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Each kind gets at most [`LINES_PER_PERIOD`] lines in a period of this length.
const PERIOD_S: u64 = 10;
const LINES_PER_PERIOD: u64 = 20;

static RATES: Mutex<LogRates> = Mutex::new(LogRates(BTreeMap::new()));

/// The lines of one kind in the last `age_s` seconds.
struct Period {
    level: Level,
    age_s: u64,
    lines: u64,
}

/// The current period of each kind.
struct LogRates(BTreeMap<String, Period>);

impl LogRates {
    fn admit(&mut self, level: Level, kind: &str) -> bool {
        let period = self.0.entry(kind.to_owned()).or_insert(Period { level, age_s: 0, lines: 0 });
        period.lines += 1;
        period.lines <= LINES_PER_PERIOD
    }

    /// Ends the periods that are over, and logs how many lines each has suppressed.
    fn advance(&mut self, seconds: u64) {
        self.0.retain(|kind, period| {
            period.age_s += seconds;
            let is_over = period.age_s >= PERIOD_S;
            if is_over && period.lines > LINES_PER_PERIOD {
                log::log!(
                    period.level,
                    "Suppressed {} log lines about {kind}",
                    period.lines - LINES_PER_PERIOD
                );
            }
            !is_over
        });
    }
}

fn lock_rates() -> MutexGuard<'static, LogRates> {
    RATES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts a line, and returns true if it may be written. A fork child must not take the lock, and accepts no
/// clients.
pub fn admit(level: Level, kind: &str) -> bool {
    level <= super::level() && (fork::in_child() || lock_rates().admit(level, kind))
}

/// Must be called once a second.
pub fn tick() {
    lock_rates().advance(1);
}

/// Logs the counts of all suppressed lines. Called before the server exits.
pub fn flush() {
    lock_rates().advance(PERIOD_S);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_its_own_limit_until_its_period_ends() {
        let mut rates = LogRates(BTreeMap::new());
        assert_eq!((0..100).filter(|_| rates.admit(Level::Warn, "FLUSHDB")).count() as u64, LINES_PER_PERIOD);
        assert!(rates.admit(Level::Warn, "FLUSHALL"));
        for (seconds, is_admitted) in [(PERIOD_S - 1, false), (1, true)] {
            rates.advance(seconds);
            assert_eq!(rates.admit(Level::Warn, "FLUSHDB"), is_admitted);
        }
    }
}
