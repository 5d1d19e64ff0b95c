//! The queue between the event loop, which captures entries, and the thread that writes them. The limits in
//! this file bound the extra memory of a snapshot.

use super::batch::{Batch, SizeClass, ValueAddress};
use super::{SnapshotOptions, SnapshotWriter};
use crate::keyspace::dataset::{Dataset, DatasetKey, DbSize, KeyVisitor};
use crate::keyspace::lru_lfu::AccessClock;
use aikv_sys::clock::Clock;
use aikv_sys::{alloc, fork};
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The scan pauses at this many queued bytes. That is enough to keep the writer busy until the event loop
/// resumes the scan. A higher limit would make the scan run longer without a pause, and the scan occupies a
/// whole core while it runs.
const SCAN_LIMIT: usize = 2 << 20;
/// Commands that would add to a lane are postponed once the lane holds this many bytes. A lane is one of the
/// two parts of the queue.
const POSTPONE_LIMIT: usize = 20 << 20;
/// The event loop waits when a lane has this many bytes. Only writes that cannot be postponed can fill a lane
/// to this limit.
const WAIT_LIMIT: usize = 28 << 20;
/// `POSTPONE_LIMIT` and `WAIT_LIMIT` apply to the lane of large values only if it holds at least this many
/// values. Deleting one huge unsaved value puts it in this lane, where it may exceed both limits by itself.
/// The minimum keeps that value from delaying other writes.
const MIN_LARGE_BACKLOG: usize = 4;
/// The interval at which a waiting event loop checks the writer.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Counters of all snapshots so far, for INFO.
#[derive(Debug, Default)]
pub struct SnapshotStats {
    /// Peak memory held by the current or last snapshot.
    pub peak_bytes: AtomicUsize,
    /// Number of times that a command was postponed.
    pub postponed: AtomicU64,
    /// Number of times that the event loop itself waited for the writer, and the total duration.
    pub waits: AtomicU64,
    /// The total duration of the `waits`.
    pub wait_us: AtomicU64,
    /// Objects that were copied because a command modified them before they were written.
    pub copies: AtomicU64,
    /// Snapshots that were aborted because the writer made no progress.
    pub stalls: AtomicU64,
}

/// The two parts of the queue. The writer prefers large values, because clients may be waiting for them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Batches,
    /// Each batch has one large value.
    Large,
}

impl From<SizeClass> for Lane {
    fn from(class: SizeClass) -> Lane {
        if class == SizeClass::Large { Lane::Large } else { Lane::Batches }
    }
}

/// The batches of one lane that are queued or being written.
#[derive(Default)]
struct Backlog {
    batches: AtomicUsize,
    bytes: AtomicUsize,
}

#[derive(Default)]
struct Contents {
    batches: VecDeque<Batch>,
    large: Vec<Batch>,
    /// The large values that are queued or being written.
    large_addresses: Vec<ValueAddress>,
    /// True once every entry has been submitted.
    is_complete: bool,
}

/// The state that the keyspace shares with the writer of one snapshot.
pub struct SnapshotQueue {
    contents: Mutex<Contents>,
    changed: Condvar,
    backlogs: [Backlog; 2],
    /// Memory held by all batches, including those that are still being filled.
    held_bytes: AtomicUsize,
    /// Number of batches written.
    completed: AtomicU64,
    /// Incremented whenever the writer writes some bytes or finishes a batch.
    progress: AtomicU64,
    /// True once the writer takes no more batches.
    is_closed: AtomicBool,
    is_stalled: AtomicBool,
    /// The keyspace's time as Unix time in ms. No captured entry has a later access time.
    now_ms: AtomicI64,
    pub(super) options: SnapshotOptions,
    pub(super) stats: Arc<SnapshotStats>,
}

impl SnapshotQueue {
    pub(super) fn new(options: SnapshotOptions, stats: Arc<SnapshotStats>, now_ms: i64) -> SnapshotQueue {
        stats.peak_bytes.store(0, Relaxed);
        SnapshotQueue {
            contents: Mutex::default(),
            changed: Condvar::new(),
            backlogs: Default::default(),
            held_bytes: AtomicUsize::new(0),
            completed: AtomicU64::new(0),
            progress: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            now_ms: AtomicI64::new(now_ms),
            options,
            stats,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the snapshot. When the keyspace next polls the snapshot, it stops capturing and frees the queued
    /// entries.
    pub fn close(&self) {
        let _contents = self.lock();
        self.is_closed.store(true, SeqCst);
        self.changed.notify_all();
    }

    /// Returns true once the snapshot has ended. Always returns true in a fork child, such as a script
    /// debugging session. The writer thread does not exist there, and may have held the lock at the time of
    /// the fork.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst) || fork::in_child()
    }

    /// Returns true if the snapshot was aborted because the writer made no progress while writes waited.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(SeqCst)
    }

    /// Returns how long writes may wait for a stalled writer before the snapshot is aborted.
    pub fn stall_timeout_ms(&self) -> u64 {
        self.options.stall_timeout_ms
    }

    pub(super) fn abort_stalled(&self) {
        self.stats.stalls.fetch_add(1, Relaxed);
        self.is_stalled.store(true, SeqCst);
        self.close();
    }

    /// Returns true once every entry has been submitted.
    pub fn is_complete(&self) -> bool {
        self.lock().is_complete
    }

    pub(super) fn mark_complete(&self) {
        self.lock().is_complete = true;
        self.changed.notify_all();
    }

    /// Records that the writer has written some bytes.
    pub fn record_progress(&self) {
        self.progress.fetch_add(1, Relaxed);
    }

    pub(super) fn progress(&self) -> u64 {
        self.progress.load(Relaxed)
    }

    pub(super) fn completed(&self) -> u64 {
        self.completed.load(SeqCst)
    }

    pub(super) fn set_now(&self, now_ms: i64) {
        self.now_ms.fetch_max(now_ms, Relaxed);
    }

    // ---- limits ----

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Relaxed)
    }

    pub(super) fn add_held_bytes(&self, bytes: usize) {
        let held = self.held_bytes.fetch_add(bytes, Relaxed) + bytes;
        self.stats.peak_bytes.fetch_max(held, Relaxed);
    }

    /// Returns true if a thread is emptying the queue, so that waiting for it makes sense.
    pub(super) fn is_draining(&self) -> bool {
        self.options.writer == SnapshotWriter::Thread && !self.is_closed()
    }

    pub(super) fn should_pause_scan(&self) -> bool {
        let queued: usize = self.backlogs.iter().map(|backlog| backlog.bytes.load(SeqCst)).sum();
        queued >= SCAN_LIMIT && self.is_draining()
    }

    pub(super) fn should_postpone(&self, lane: Lane) -> bool {
        self.exceeds(lane, POSTPONE_LIMIT)
    }

    fn exceeds(&self, lane: Lane, limit: usize) -> bool {
        let backlog = &self.backlogs[lane as usize];
        backlog.bytes.load(SeqCst) >= limit
            && (lane == Lane::Batches || backlog.batches.load(SeqCst) >= MIN_LARGE_BACKLOG)
    }

    /// Returns true if this large value is queued or being written.
    pub(super) fn holds(&self, address: ValueAddress) -> bool {
        self.lock().large_addresses.contains(&address)
    }

    /// Blocks the event loop until `is_done`. Returns false if the writer makes no progress for `timeout_ms`.
    pub(super) fn wait(&self, is_done: &dyn Fn() -> bool, timeout_ms: u64) -> bool {
        let clock = Clock::real();
        let start_ns = clock.mono_ns();
        let mut timer = StallTimer::start(self, start_ns);
        let mut is_stalled = false;
        while !is_done() && !is_stalled {
            std::thread::sleep(POLL_INTERVAL);
            is_stalled = timer.idle_ms(self, clock.mono_ns()) >= timeout_ms;
        }
        self.stats.waits.fetch_add(1, Relaxed);
        self.stats.wait_us.fetch_add(clock.mono_ns().saturating_sub(start_ns) / 1000, Relaxed);
        !is_stalled
    }

    // ---- batches ----

    /// Blocks the event loop while the lane is full, and aborts the snapshot if the writer is stalled.
    pub(super) fn wait_for_space(&self, lane: Lane) {
        let has_space = || !(self.exceeds(lane, WAIT_LIMIT) && self.is_draining());
        if !has_space() && !self.wait(&has_space, self.options.stall_timeout_ms) {
            self.abort_stalled();
        }
    }

    /// Passes a batch to the writer.
    pub(super) fn submit(&self, batch: Batch, lane: Lane) {
        if self.is_closed() {
            self.held_bytes.fetch_sub(batch.bytes(), Relaxed);
            return;
        }
        let backlog = &self.backlogs[lane as usize];
        backlog.batches.fetch_add(1, SeqCst);
        backlog.bytes.fetch_add(batch.bytes(), SeqCst);
        let mut contents = self.lock();
        match lane {
            Lane::Batches => contents.batches.push_back(batch),
            Lane::Large => {
                contents.large_addresses.extend(batch.value_address());
                contents.large.push(batch);
            }
        }
        drop(contents);
        self.changed.notify_all();
    }

    /// Waits for the next batch. Returns `None` after the last one.
    fn next(&self) -> io::Result<Option<(Batch, Lane)>> {
        let mut contents = self.lock();
        loop {
            if self.is_closed() {
                return Err(io::Error::other("the snapshot was canceled"));
            }
            // Writing the smallest value first minimizes the average wait of the postponed clients.
            if let Some(smallest) = (0..contents.large.len()).min_by_key(|at| contents.large[*at].bytes()) {
                return Ok(Some((contents.large.swap_remove(smallest), Lane::Large)));
            }
            if let Some(batch) = contents.batches.pop_front() {
                return Ok(Some((batch, Lane::Batches)));
            }
            if contents.is_complete {
                return Ok(None);
            }
            contents = self.changed.wait(contents).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Frees a written batch, which also drops the writer's references to shared values.
    fn release(&self, batch: Batch, lane: Lane) {
        let (bytes, address) = (batch.bytes(), batch.value_address());
        drop(batch);
        alloc::publish();
        if lane == Lane::Large {
            let addresses = &mut self.lock().large_addresses;
            if let Some(at) = addresses.iter().position(|other| Some(*other) == address) {
                addresses.swap_remove(at);
            }
        }
        self.held_bytes.fetch_sub(bytes, Relaxed);
        self.backlogs[lane as usize].bytes.fetch_sub(bytes, SeqCst);
        self.backlogs[lane as usize].batches.fetch_sub(1, SeqCst);
        self.record_progress();
        self.completed.fetch_add(1, SeqCst);
    }

    /// Frees the batches of a closed queue. They would otherwise leak, because the objects that they share
    /// with the keyspace hold a reference to the queue.
    pub(super) fn clear(&self) {
        let contents = std::mem::take(&mut *self.lock());
        drop(contents);
    }
}

/// Measures for how long the writer has made no progress.
pub(super) struct StallTimer {
    progress: u64,
    since_ns: u64,
}

impl StallTimer {
    pub(super) fn start(queue: &SnapshotQueue, now_ns: u64) -> StallTimer {
        StallTimer { progress: queue.progress(), since_ns: now_ns }
    }

    pub(super) fn idle_ms(&mut self, queue: &SnapshotQueue, now_ns: u64) -> u64 {
        if queue.progress() != self.progress {
            *self = StallTimer::start(queue, now_ns);
        }
        now_ns.saturating_sub(self.since_ns) / 1_000_000
    }
}

/// The writer's view of a snapshot. Dropping it ends the snapshot.
pub struct SnapshotReader {
    pub(super) queue: Arc<SnapshotQueue>,
    pub(super) sizes: Vec<DbSize>,
    pub(super) access: AccessClock,
}

impl SnapshotReader {
    /// Returns the queue that this reader shares with the main thread.
    pub fn queue(&self) -> &Arc<SnapshotQueue> {
        &self.queue
    }
}

impl Dataset for SnapshotReader {
    fn sizes(&self) -> Vec<DbSize> {
        self.sizes.clone()
    }

    fn for_each_key(&self, visit: &mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>) -> io::Result<()> {
        let (mut written, mut visitor) = (vec![0; self.sizes.len()], KeyVisitor::new(self.access, visit));
        while let Some((mut batch, lane)) = self.queue.next()? {
            visitor.access.set_now(self.queue.now_ms.load(Relaxed));
            written[batch.db] += batch.len();
            batch.for_each(|entry| visitor.visit_hot(batch.db, entry))?;
            batch.take_cold().try_for_each(|copy| visitor.visit_cold(copy))?;
            self.queue.release(batch, lane);
        }
        visitor.flush()?;
        self.queue.close();
        match (0..written.len()).find(|db| written[*db] != self.sizes[*db].keys) {
            None => Ok(()),
            Some(db) => Err(io::Error::other(format!(
                "the snapshot has {} keys of database {db} instead of {}. Set snapshot-method to fork and \
                 report this bug",
                written[db], self.sizes[db].keys
            ))),
        }
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.queue.close();
    }
}
