//! Limits the duration of a benchmark, and keeps its failure from ending the whole run.

use crate::server::child_pids;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// Interval at which the processes of an overdue benchmark are killed. One kill is not enough, because the
/// benchmark may start new processes.
const KILL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a benchmark and prints its duration. Returns `None` if it panics or exceeds `limit`.
pub fn run<T>(name: &str, limit: Duration, benchmark: impl FnOnce() -> T) -> Option<T> {
    println!("Running {name}");
    let (started, (running, finished)) = (Instant::now(), channel());
    let (result, has_timed_out) = std::thread::scope(|scope| {
        let watchdog = scope.spawn(move || watch(name, limit, &finished));
        let result = catch_unwind(AssertUnwindSafe(benchmark)).ok();
        drop(running);
        (result, watchdog.join().expect("the watchdog has not panicked"))
    });
    let result = result.filter(|_| !has_timed_out);
    let outcome = if result.is_some() { "Finished" } else { "FAILED" };
    println!("{outcome} after {} s", started.elapsed().as_secs());
    result
}

/// Waits until the channel closes, and returns true if that took longer than `limit`. Once the limit has
/// passed, kills the processes that the benchmark has started. A benchmark blocks only on those processes, so
/// killing them makes its next read fail and ends it.
fn watch(name: &str, limit: Duration, finished: &Receiver<()>) -> bool {
    let is_running_after = |wait| finished.recv_timeout(wait) == Err(RecvTimeoutError::Timeout);
    if !is_running_after(limit) {
        return false;
    }
    eprintln!(
        "{name} has not finished in {} s; killing its servers. --timeout sets this limit",
        limit.as_secs()
    );
    while is_running_after(KILL_INTERVAL) {
        for pid in child_pids(std::process::id()) {
            let _already_exited = Command::new("sh").args(["-c", &format!("kill -KILL {pid}")]).output();
        }
    }
    true
}
