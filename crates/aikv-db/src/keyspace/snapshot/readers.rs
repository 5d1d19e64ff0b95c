//! The limit on the memory that snapshots and large reads keep alive, which is their [`RetainedMemory`]. A
//! write waits for a reader only here, and only where the process would otherwise run out of memory.

use super::queue::SnapshotQueue;
use crate::keyspace::Keyspace;
use crate::value::loan::{CopyPolicy, set_copy_policy};
use crate::value::string_view::StringViews;
use aikv_sys::alloc::headroom;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::alloc::thresholds::READER_GUARANTEED_BYTES;
use aikv_sys::clock::Clock;
use aikv_sys::fork;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// The interval at which a waiting event loop checks the readers.
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// A copy of a whole value is slow if it takes this long.
const SLOW_COPY_NS: u64 = 10_000_000;
const ENTRIES_PER_STEP: usize = 64;

/// Counters of all snapshots and large reads so far, for INFO.
#[derive(Debug, Default)]
pub struct SnapshotStats {
    /// The most retained memory that was seen since the start of the last snapshot.
    pub peak_bytes: AtomicUsize,
    /// Number of times that the event loop itself waited for a reader.
    pub waits: AtomicU64,
    /// The total duration of the `waits`.
    pub wait_us: AtomicU64,
    /// Strings and JSON documents that were copied because a command modified them while they were lent.
    pub copies: AtomicU64,
    /// The duration of the slowest of these copies. The server resets it.
    pub slowest_copy_ns: AtomicU64,
    /// Set after a slow copy during a snapshot, or a wait in place of a copy. The server resets it.
    pub has_delayed_write: AtomicBool,
    /// Snapshots that were aborted because the writer made no progress.
    pub stalls: AtomicU64,
}

impl SnapshotStats {
    pub(super) fn record_peak(&self) {
        self.peak_bytes.fetch_max(RetainedMemory::total_bytes(), Relaxed);
    }
}

/// The state that a keyspace shares with its readers. Each reader holds one reference.
pub(super) struct Readers {
    pub(super) stats: SnapshotStats,
    /// The latest snapshot, which a wait aborts if its writer is stalled.
    queue: Mutex<Weak<SnapshotQueue>>,
    string_views: Mutex<StringViews>,
    /// False in simulations, where the readers run on the main thread, which therefore cannot wait for them.
    has_threads: bool,
}

impl Readers {
    pub(super) fn new(has_threads: bool) -> Arc<Readers> {
        Arc::new(Readers {
            stats: SnapshotStats::default(),
            queue: Mutex::default(),
            string_views: Mutex::default(),
            has_threads,
        })
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, Weak<SnapshotQueue>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Without a snapshot, the reader is a large read or a migration, for which a fork is no alternative.
    fn record_delayed_write(&self) {
        if self.queue().strong_count() > 0 {
            self.stats.has_delayed_write.store(true, Relaxed);
        }
    }

    /// Blocks the event loop until `is_done`.
    fn wait(&self, is_done: &mut dyn FnMut() -> bool) {
        if !self.has_threads || fork::in_child() {
            return;
        }
        let (clock, queue, mut timer) = (Clock::real(), self.queue().upgrade(), None);
        let start_ns = clock.mono_ns();
        if let Some(queue) = &queue {
            queue.submit_loans();
        }
        while !is_done() {
            std::thread::sleep(POLL_INTERVAL);
            if let Some(queue) = &queue {
                queue.abort_if_stalled(&mut timer, clock.mono_ns());
                if queue.is_closed() {
                    queue.clear();
                }
            }
        }
        self.stats.waits.fetch_add(1, Relaxed);
        self.stats.wait_us.fetch_add(clock.mono_ns().saturating_sub(start_ns) / 1000, Relaxed);
    }
}

impl CopyPolicy for Readers {
    fn wait_unless_it_fits(&self, bytes: usize, is_returned: &dyn Fn() -> bool) {
        if !is_returned() && headroom::grant(bytes, bytes) < bytes {
            self.record_delayed_write();
            self.wait(&mut || is_returned());
        }
    }

    fn record_copy(&self, ns: u64) {
        self.stats.copies.fetch_add(1, Relaxed);
        self.stats.slowest_copy_ns.fetch_max(ns, Relaxed);
        if ns >= SLOW_COPY_NS {
            self.record_delayed_write();
        }
    }

    fn string_views(&self) -> MutexGuard<'_, StringViews> {
        self.string_views.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns true if the retained memory is `grace_bytes` or more beyond its limit.
#[inline]
fn exceeds_limit(grace_bytes: usize) -> bool {
    RetainedMemory::total_bytes() > READER_GUARANTEED_BYTES + grace_bytes
        && headroom::for_buffers() + grace_bytes <= headroom::margin().bytes()
}

impl Keyspace {
    /// Returns the reference that a new reader must hold.
    pub(super) fn add_reader(&mut self) -> Arc<Readers> {
        self.snapshots.has_readers = true;
        set_copy_policy(&self.snapshots.readers);
        Arc::clone(&self.snapshots.readers)
    }

    /// Returns true from the start of a snapshot or a loan until [`Keyspace::poll_readers`] has seen the end
    /// of all of them, and of the scan.
    #[inline]
    pub fn has_readers(&self) -> bool {
        self.snapshots.has_readers
    }

    /// Returns true while clients must not write, because readers keep too much memory alive.
    #[inline]
    pub fn must_pause_writes(&self) -> bool {
        exceeds_limit(0)
    }

    /// Called before a write that cannot be paused. Blocks the event loop while readers keep far too much
    /// memory alive.
    #[inline(never)]
    pub fn wait_before_write(&mut self) {
        self.wait_for_readers(&|| exceeds_limit(headroom::margin().tolerated_buffers()));
    }

    /// Blocks the event loop while `bytes` exceed the headroom of `request`, and readers could free memory.
    pub fn wait_for_headroom(&mut self, request: headroom::Request, bytes: usize) {
        let has_retained = || RetainedMemory::total_bytes() > headroom::margin().tolerated_buffers();
        self.wait_for_readers(&|| has_retained() && request.headroom_bytes() < bytes);
    }

    fn wait_for_readers(&mut self, must_wait: &dyn Fn() -> bool) {
        if !must_wait() {
            return;
        }
        // The memory can be gone by the end of the iteration.
        self.snapshot_stats().record_peak();
        Arc::clone(&self.snapshots.readers).wait(&mut || {
            // Only the scan releases a flushed database.
            self.end_closed_snapshot();
            while self.can_scan_for_snapshot() && must_wait() {
                self.scan_for_snapshot(ENTRIES_PER_STEP);
            }
            !must_wait()
        });
    }

    /// Returns the counters of all snapshots so far.
    pub fn snapshot_stats(&self) -> &SnapshotStats {
        &self.snapshots.readers.stats
    }
}
