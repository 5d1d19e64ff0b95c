//! Throttles long-running background work. On a single core, Linux lets a thread finish its time slice of
//! several milliseconds, which stalls the event loop. A throttled thread therefore sleeps briefly at regular
//! intervals.

use std::cell::Cell;
use std::time::Duration;

/// Number of work steps between pauses. When freeing values, this many steps take about 0.2 ms.
const STEPS_PER_PAUSE: usize = 2000;
/// Length of a pause, which is enough for a waiting thread to be scheduled.
const PAUSE: Duration = Duration::from_micros(50);

thread_local! {
    /// Steps until the next pause. Zero means that this thread is not throttled.
    static STEPS_LEFT: Cell<usize> = const { Cell::new(0) };
}

/// Enables throttling for the calling thread.
pub(crate) fn enable_throttling() {
    STEPS_LEFT.set(STEPS_PER_PAUSE);
}

/// Records `steps` units of work, and sleeps briefly if this thread is throttled and has used up its budget.
#[inline]
pub fn record_work(steps: usize) {
    match STEPS_LEFT.get() {
        0 => {}
        left if left > steps => STEPS_LEFT.set(left - steps),
        _ => {
            std::thread::sleep(PAUSE);
            STEPS_LEFT.set(STEPS_PER_PAUSE);
        }
    }
}
