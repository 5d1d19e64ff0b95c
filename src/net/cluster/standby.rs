//! The Raft thread's loop, and the standby thread that continues it during a blocked WAL write.
//!
//! A replica must write an entry to its WAL before it acknowledges the entry. Passing the entry to the WAL
//! thread and back costs two context switches, which take longer than a small write to the page cache. The
//! Raft thread therefore makes such a write itself (a *direct write*). Any write can block, so the Raft
//! thread first releases the lock on the loop's state. If the write takes too long, the standby thread runs
//! the loop until the write returns.

use super::{RaftThread, TICK_INTERVAL_US};
use aikv_sys::alloc::ledger::mark_background_thread;
use aikv_sys::clock::boot_time_us;
use aikv_sys::log;
use mio::Events;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// Interval at which the standby thread checks the direct write. A blocked write stops the loop for at most
/// two check intervals. That pause is shorter than a heartbeat interval.
const CHECK_INTERVAL: Duration = Duration::from_micros(TICK_INTERVAL_US);
const RETRY_INTERVAL_US: u64 = 60_000_000;
/// Maximum number of events per poll.
const EVENTS_MAX: usize = 256;
/// The value of [`SharedLoop::current_write`] between direct writes.
const NO_WRITE: u64 = 0;

struct SharedLoop {
    /// The thread that holds this lock runs the loop.
    state: Mutex<RaftThread>,
    /// The sequence number of the direct write in progress, or [`NO_WRITE`].
    current_write: AtomicU64,
}

/// Runs the Raft loop until shutdown.
pub(super) fn run(state: RaftThread) {
    mark_background_thread();
    let shared = &SharedLoop { state: Mutex::new(state), current_write: AtomicU64::new(NO_WRITE) };
    std::thread::scope(|scope| {
        while shared.lock().is_running() {
            let (standby, writes) = sync_channel(1);
            let builder = std::thread::Builder::new().name("aikv-standby".to_owned());
            let started = builder.spawn_scoped(scope, move || {
                mark_background_thread();
                shared.run_standby(&writes);
            });
            if let Err(error) = &started {
                log::warn!(
                    "Failed to start the standby thread: {error}. Until then, replication uses more CPU time"
                );
            }
            shared.run_loop(started.is_ok().then_some(&standby));
        }
    });
}

impl SharedLoop {
    fn lock(&self) -> MutexGuard<'_, RaftThread> {
        self.state.lock().expect("the Raft loop has not panicked")
    }

    /// Runs the loop on the Raft thread. Without a `standby`, the WAL thread makes all writes, and this
    /// function returns when it is time to try starting one again.
    fn run_loop(&self, standby: Option<&SyncSender<()>>) {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut last_write = NO_WRITE;
        let mut state = self.lock();
        let retry_at_us = boot_time_us() + RETRY_INTERVAL_US;
        while state.is_running() && (standby.is_some() || boot_time_us() < retry_at_us) {
            state.poll(&mut events);
            state.process(&events);
            if let Some(standby) = standby
                && let Some(write) = state.take_direct_write()
            {
                drop(state);
                last_write += 1;
                self.current_write.store(last_write, Ordering::SeqCst);
                // Wake the standby thread. If the channel is full, an earlier wake-up is still pending, and
                // that is enough.
                let _full = standby.try_send(());
                write.run();
                self.current_write.store(NO_WRITE, Ordering::SeqCst);
                state = self.lock();
                // Send the acknowledgments without another poll.
                events.clear();
                state.process(&events);
            }
            state.wake_wal_thread();
        }
    }

    /// Takes over the loop whenever a direct write lasts for a whole check interval. Sleeps while there are
    /// no direct writes.
    fn run_standby(&self, writes: &Receiver<()>) {
        let mut events = Events::with_capacity(EVENTS_MAX);
        while writes.recv().is_ok() {
            let write = self.current_write.load(Ordering::SeqCst);
            std::thread::sleep(CHECK_INTERVAL);
            let is_blocked = || write != NO_WRITE && self.current_write.load(Ordering::SeqCst) == write;
            // `try_lock` fails only if the write has just returned and the Raft thread holds the lock again.
            if is_blocked()
                && let Ok(mut state) = self.state.try_lock()
            {
                while is_blocked() && state.is_running() {
                    state.poll(&mut events);
                    state.process(&events);
                    state.wake_wal_thread();
                }
            }
        }
    }
}
