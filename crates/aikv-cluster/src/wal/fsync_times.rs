//! Passes the durations of WAL fsyncs from the threads that run them to the main thread's statistics.

use aikv_sys::clock::boot_time_us;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Maximum number of durations that may wait for the main thread. Further durations are dropped.
const MAX_PENDING: usize = 1 << 16;

static PENDING_US: Mutex<Vec<u64>> = Mutex::new(Vec::new());
static LATEST_US: AtomicU64 = AtomicU64::new(0);

/// Runs `work`, which makes this many fsyncs in a row, and records their mean duration.
pub(super) fn measure<T>(fsyncs: u64, work: impl FnOnce() -> T) -> T {
    let (started_us, result) = (boot_time_us(), work());
    let duration_us = (boot_time_us() - started_us) / fsyncs;
    LATEST_US.store(duration_us, Ordering::Relaxed);
    let mut pending = PENDING_US.lock().unwrap_or_else(PoisonError::into_inner);
    if pending.len() < MAX_PENDING {
        pending.push(duration_us);
    }
    result
}

/// Returns the duration of the latest fsync, in microseconds.
pub fn latest_fsync_time_us() -> u64 {
    LATEST_US.load(Ordering::Relaxed)
}

/// Returns the duration of each fsync since the last call, in microseconds.
pub fn take_fsync_times_us() -> Vec<u64> {
    std::mem::take(&mut *PENDING_US.lock().unwrap_or_else(PoisonError::into_inner))
}
