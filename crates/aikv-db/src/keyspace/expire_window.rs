//! Decides how far ahead the timing wheel of a database holds expire times.
//!
//! If many keys have a TTL, as with sessions and caches, the wheel holds only those that expire in the next
//! few minutes. This saves 8 bytes per key. A periodic refill scan of the table adds the other keys to the
//! wheel before they are due. If the keys with a TTL (volatile keys) are few in number or a small share of
//! all keys, the scan would cost more than it saves. The wheel then holds all of them, and the window is
//! called *unbounded*.

use super::slot_tables::KeyCounts;

/// Length of the window when it is set or advanced.
pub(super) const WINDOW_MS: i64 = 15 * 60_000;
/// A refill scan starts this long before the window ends, which is enough time to scan 600 million keys.
const REFILL_LEAD_MS: i64 = 5 * 60_000;
/// Entries visited per scan step. One step runs per millisecond, or per iteration if that is longer. A scan
/// that is late runs continuously, and then gets time in proportion to the requests.
pub(super) const REFILL_STEP_ENTRIES: usize = 2000;
/// Minimum number of volatile keys for which a bounded window is worthwhile.
pub(super) const MIN_VOLATILE_KEYS: usize = 4096;
/// The window becomes bounded when at least `1 / VOLATILE_RATIO` of the keys are volatile. The window becomes
/// unbounded again when the share of volatile keys drops to half of that threshold. Eviction starts to sample
/// the wheel only when the share is lower still. By then, the wheel normally holds all volatile keys.
const VOLATILE_RATIO: usize = 4;
/// End time of an unbounded window.
const UNBOUNDED: i64 = i64::MAX;

/// The range of expire times that the timing wheel holds. Every entry that expires within the window has a
/// wheel item, unless a refill scan is in progress and has not reached the entry yet.
#[derive(Clone, Copy)]
pub(super) struct ExpireWindow {
    end_ms: i64,
    scan: Option<RefillScan>,
}

/// A table scan that runs after the window has advanced. It adds the newly covered expire times to the wheel.
#[derive(Clone, Copy)]
pub(super) struct RefillScan {
    /// The previous end of the window. Expire times up to this are already scheduled.
    pub(crate) from_ms: i64,
    /// Table scan cursor of the next step.
    pub(crate) cursor: u64,
    /// Time of the next step.
    due_ms: i64,
}

impl Default for ExpireWindow {
    fn default() -> ExpireWindow {
        ExpireWindow { end_ms: UNBOUNDED, scan: None }
    }
}

fn is_volatile_rare(totals: KeyCounts) -> bool {
    totals.volatile * 2 * VOLATILE_RATIO <= totals.keys
}

impl ExpireWindow {
    /// Returns true if this expire time belongs in the wheel.
    #[inline]
    pub(crate) fn covers(&self, expire_ms: i64) -> bool {
        expire_ms <= self.end_ms
    }

    /// Returns true if the wheel holds all expire times.
    #[inline]
    pub(crate) fn is_unbounded(&self) -> bool {
        self.end_ms == UNBOUNDED && self.scan.is_none()
    }

    /// Bounds the window if enough keys are volatile to make that worthwhile.
    #[inline]
    pub(crate) fn maybe_bound(&mut self, totals: KeyCounts, now_ms: i64) {
        if self.is_unbounded()
            && totals.volatile >= MIN_VOLATILE_KEYS
            && totals.volatile * VOLATILE_RATIO >= totals.keys
        {
            self.end_ms = now_ms + WINDOW_MS;
        }
    }

    /// Returns when the next scan step is due, no earlier than `now_ms`, or `None` if no scan is needed.
    #[inline]
    pub(crate) fn due_ms(&self, totals: KeyCounts, now_ms: i64) -> Option<i64> {
        match self.scan {
            // A step is scheduled at most 1 ms ahead. Any other due time has either passed or was set before
            // the clock jumped backward, so the step is due now.
            Some(scan) => Some(if scan.due_ms == now_ms + 1 { scan.due_ms } else { now_ms }),
            None if self.end_ms == UNBOUNDED => None,
            None if is_volatile_rare(totals) => Some(now_ms),
            None => Some(now_ms.max(self.end_ms - REFILL_LEAD_MS)),
        }
    }

    /// Returns true if the wheel should hold all expire times but does not yet.
    pub(crate) fn should_become_unbounded(&self, totals: KeyCounts) -> bool {
        !self.is_unbounded() && is_volatile_rare(totals)
    }

    /// Returns the scan in progress. If there is none, advances the window and starts a scan. If volatile
    /// keys have become rare, extends the window to all expire times and restarts the scan.
    pub(crate) fn start_step(&mut self, totals: KeyCounts, now_ms: i64) -> RefillScan {
        if let Some(scan) = &mut self.scan
            && self.end_ms != UNBOUNDED
            && is_volatile_rare(totals)
        {
            self.end_ms = UNBOUNDED;
            scan.cursor = 0;
        }
        *self.scan.get_or_insert_with(|| {
            let to_ms = if is_volatile_rare(totals) { UNBOUNDED } else { now_ms + WINDOW_MS };
            RefillScan { from_ms: std::mem::replace(&mut self.end_ms, to_ms), cursor: 0, due_ms: now_ms }
        })
    }

    /// Records that a step reached `cursor`, where 0 means that the scan is complete. The next step is
    /// normally due in 1 ms. If the previous window has already ended, the scan is late, and the next step is
    /// due immediately.
    pub(crate) fn end_step(&mut self, scan: RefillScan, cursor: u64, now_ms: i64) {
        let due_ms = now_ms + i64::from(now_ms < scan.from_ms);
        self.scan = (cursor != 0).then_some(RefillScan { cursor, due_ms, ..scan });
    }
}
