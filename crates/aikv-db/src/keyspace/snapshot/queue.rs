//! The queue between the event loop, which captures entries, and the thread that writes them. The queue holds
//! each key at most once, and grows instead of making a write wait. `readers` limits its memory.

use super::batch::Batch;
use super::readers::Readers;
use super::{SnapshotOptions, SnapshotWriter};
use crate::keyspace::dataset::{Dataset, DatasetKey, DbSize, KeyVisitor};
use crate::keyspace::lru_lfu::AccessClock;
use crate::value::Object;
use crate::value::loan::CopyPolicy;
use aikv_collections::entry::PinnedEntry;
use aikv_sys::{alloc, fork};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// The scan pauses at this many queued bytes. That is enough to keep the writer busy until the event loop
/// resumes the scan. A higher limit would make the scan run longer without a pause, and the scan occupies a
/// whole core while it runs.
const SCAN_LIMIT: usize = 2 << 20;

#[derive(Default)]
struct Contents {
    batches: VecDeque<Batch>,
    /// True once every entry has been submitted.
    is_complete: bool,
}

/// The state that the keyspace shares with the writer of one snapshot. The mutex passes the batches, and with
/// them an earlier `now_ms`. The counters only steer the pace, so they need no ordering.
pub struct SnapshotQueue {
    contents: Mutex<Contents>,
    changed: Condvar,
    /// The unsubmitted batch with the lent values of each database. A write that waits for such a value must
    /// submit its batch, and cannot reach the database. The writer never takes this lock.
    open_loans: Mutex<BTreeMap<usize, Batch>>,
    /// The size of the batches that are queued or being written, including borrowed values.
    queued_bytes: AtomicUsize,
    /// Incremented whenever the writer writes some bytes or finishes a batch.
    progress: AtomicU64,
    /// True once the writer takes no more batches.
    is_closed: AtomicBool,
    is_stalled: AtomicBool,
    /// The keyspace's time as Unix time in ms. No captured entry has a later access time.
    now_ms: AtomicI64,
    pub(super) options: SnapshotOptions,
    readers: Arc<Readers>,
}

impl SnapshotQueue {
    pub(super) fn new(options: SnapshotOptions, readers: Arc<Readers>, now_ms: i64) -> SnapshotQueue {
        SnapshotQueue {
            contents: Mutex::default(),
            changed: Condvar::new(),
            open_loans: Mutex::default(),
            queued_bytes: AtomicUsize::new(0),
            progress: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            now_ms: AtomicI64::new(now_ms),
            options,
            readers,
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

    /// Called repeatedly while writes wait, with a `timer` that is `None` at first.
    pub(super) fn abort_if_stalled(&self, timer: &mut Option<StallTimer>, now_ns: u64) {
        let progress = self.progress.load(Relaxed);
        timer.take_if(|timer| timer.progress != progress);
        let since_ns = timer.get_or_insert(StallTimer { progress, since_ns: now_ns }).since_ns;
        if now_ns.saturating_sub(since_ns) / 1_000_000 >= self.stall_timeout_ms() && !self.is_closed() {
            self.readers.stats.stalls.fetch_add(1, Relaxed);
            self.is_stalled.store(true, SeqCst);
            self.close();
        }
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

    pub(super) fn set_now(&self, now_ms: i64) {
        self.now_ms.fetch_max(now_ms, Relaxed);
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes.load(Relaxed)
    }

    pub(super) fn should_pause_scan(&self) -> bool {
        self.queued_bytes() >= SCAN_LIMIT
            && self.options.writer == SnapshotWriter::Thread
            && !self.is_closed()
    }

    /// Passes a batch to the writer.
    pub(super) fn submit(&self, batch: Batch) {
        if self.is_closed() {
            return;
        }
        self.queued_bytes.fetch_add(batch.bytes(), Relaxed);
        self.lock().batches.push_back(batch);
        self.changed.notify_all();
    }

    fn open_loans(&self) -> MutexGuard<'_, BTreeMap<usize, Batch>> {
        self.open_loans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Captures an entry that [`Batch::copy`] does not accept. Submits its batch at `batch_bytes`.
    pub(super) fn add_loan(&self, db: usize, entry: PinnedEntry<'_, Object>, batch_bytes: usize) {
        if self.is_closed() {
            return;
        }
        let mut open = self.open_loans();
        let batch = open.entry(db).or_insert_with(|| Batch::new(db));
        batch.push(entry, &mut self.readers.string_views());
        if batch.bytes() >= batch_bytes {
            self.submit(std::mem::replace(batch, Batch::new(db)));
        }
    }

    /// Passes all lent values to the writer, which then returns them without help from the scan.
    pub(super) fn submit_loans(&self) {
        if self.is_closed() {
            return;
        }
        let open = std::mem::take(&mut *self.open_loans());
        for batch in open.into_values().filter(|batch| batch.len() > 0) {
            self.submit(batch);
        }
    }

    /// Waits for the next batch. Returns `None` after the last one.
    fn next(&self) -> io::Result<Option<Batch>> {
        let mut contents = self.lock();
        loop {
            if self.is_closed() {
                return Err(io::Error::other("the snapshot was canceled"));
            }
            if let Some(batch) = contents.batches.pop_front() {
                return Ok(Some(batch));
            }
            if contents.is_complete {
                return Ok(None);
            }
            contents = self.changed.wait(contents).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Frees a written batch, which also ends its loans.
    fn release(&self, batch: Batch) {
        let bytes = batch.bytes();
        drop(batch);
        alloc::publish();
        self.queued_bytes.fetch_sub(bytes, Relaxed);
        self.record_progress();
    }

    /// Frees the batches of a closed queue. A writer that hangs would otherwise keep them alive.
    pub(super) fn clear(&self) {
        let batches = std::mem::take(&mut self.lock().batches);
        let open = std::mem::take(&mut *self.open_loans());
        drop((batches, open));
    }
}

/// Measures for how long the writer has made no progress.
pub(super) struct StallTimer {
    progress: u64,
    since_ns: u64,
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
        while let Some(mut batch) = self.queue.next()? {
            visitor.access.set_now(self.queue.now_ms.load(Relaxed));
            written[batch.db] += batch.len();
            batch.for_each(|entry, string| visitor.visit(batch.db, entry, string))?;
            batch.take_cold().try_for_each(|copy| visitor.visit_cold(copy))?;
            self.queue.release(batch);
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
