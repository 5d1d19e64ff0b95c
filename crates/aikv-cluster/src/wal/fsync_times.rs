//! Passes the durations of WAL fsyncs from the threads that run them to the main thread's statistics.

use std::sync::{Mutex, PoisonError};

/// Maximum number of durations that may wait for the main thread. Further durations are dropped.
const MAX_PENDING: usize = 1 << 16;

static PENDING_US: Mutex<Vec<u64>> = Mutex::new(Vec::new());

pub(super) fn record(duration_us: u64) {
    let mut pending = PENDING_US.lock().unwrap_or_else(PoisonError::into_inner);
    if pending.len() < MAX_PENDING {
        pending.push(duration_us);
    }
}

/// Returns the duration of each fsync since the last call, in microseconds.
pub fn take_fsync_times_us() -> Vec<u64> {
    std::mem::take(&mut *PENDING_US.lock().unwrap_or_else(PoisonError::into_inner))
}
