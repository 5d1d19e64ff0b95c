//! Passes the durations of WAL fsyncs from the threads that run them to the main thread's statistics.

use aikv_sys::clock::boot_time_us;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of durations that may wait for the main thread. Further durations are dropped.
const MAX_PENDING: usize = 1 << 16;

static PENDING_US: Mutex<Vec<u64>> = Mutex::new(Vec::new());
/// The start of each running fsync, as time since boot. Each thread has at most one.
static STARTS_US: Mutex<Vec<u64>> = Mutex::new(Vec::new());
static LATEST_US: AtomicU64 = AtomicU64::new(0);

/// Runs `work`, which makes this many fsyncs in a row, and records their mean duration.
pub(super) fn measure<T>(fsyncs: u64, work: impl FnOnce() -> T) -> T {
    let started_us = boot_time_us();
    lock(&STARTS_US).push(started_us);
    let result = work();
    // Removes only one entry, because two fsyncs can start in the same microsecond.
    lock(&STARTS_US).extract_if(.., |start_us| *start_us == started_us).next();
    let duration_us = (boot_time_us() - started_us) / fsyncs;
    LATEST_US.store(duration_us, Ordering::Relaxed);
    let mut pending = lock(&PENDING_US);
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
    std::mem::take(&mut *lock(&PENDING_US))
}

/// Returns the age of the oldest running fsync in microseconds, or 0 if none is running.
pub fn running_fsync_time_us() -> u64 {
    lock(&STARTS_US).first().map_or(0, |start_us| boot_time_us().saturating_sub(*start_us))
}

fn lock(times: &Mutex<Vec<u64>>) -> MutexGuard<'_, Vec<u64>> {
    times.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fsync_is_visible_while_it_runs() {
        measure(1, || {
            let entered_us = boot_time_us();
            while boot_time_us() == entered_us {}
            assert!(running_fsync_time_us() > 0);
        });
    }
}
