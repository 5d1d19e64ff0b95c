//! Point-in-time snapshots without fork (`snapshot-method thread`).
//!
//! Starting a snapshot advances the epoch of each database, which makes all its entries *unsaved*. Each
//! unsaved entry is then *captured* exactly once, which means that it is copied or shared for the snapshot's
//! writer. Normally an incremental scan captures it. If the entry is about to change before the scan has
//! reached it, the write barrier captures it instead. New entries get the current epoch and are never
//! captured.
//!
//! - `scan`: the epoch, cursor and barrier of one database.
//! - `batch`: captured entries.
//! - `queue`: the queue to the writer, and [`SnapshotReader`].
//! - `loans`: snapshots of single values.
//! - `readers`: the limit on the memory that both kinds of snapshot keep alive.
//! - `views`: the keys of a query at its start.

mod batch;
mod loans;
mod queue;
mod readers;
mod scan;
mod views;

pub(crate) use loans::LARGE_BYTES;
pub use loans::LentKey;
pub use queue::{SnapshotQueue, SnapshotReader};
pub use readers::SnapshotStats;
pub(super) use scan::DbScan;
pub(super) use views::OpenViews;
pub use views::{EntryVersion, KeyView, OldEntry, ViewScope};

use super::dataset::Dataset;
use super::{Db, Keyspace};
use crate::value;
use crate::value::loan::CopyPolicy;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::util::rng::Rng;
use queue::StallTimer;
use readers::Readers;
use scan::Capture;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Memory budget in bytes for the batches that are still being filled. Each non-empty database fills its own
/// batch and gets an equal share of the budget.
const OPEN_BATCHES_BYTES: usize = 2 << 20;
const MIN_BATCH_BYTES: usize = 1 << 10;
const MAX_BATCH_BYTES: usize = 128 << 10;
/// Number of entries from which the memory of a flushed database is estimated.
const SIZE_SAMPLES: usize = 64;

/// The kinds of change that trigger the write barrier. The barrier captures an unsaved entry in its old
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// A lookup for writing.
    Write,
    /// A lookup by a command that counts as a read but may modify the value.
    ReadMut,
    /// A change of the TTL, or the expiry of hash fields.
    Update,
    /// The deletion of an expired key by a read.
    LazyExpire,
    /// DEL, RENAME and similar commands.
    Remove,
    /// Active expiry and eviction.
    RemoveByHash,
    /// The removal of a database or a hash slot.
    Flush,
}

/// Where the captured entries are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotWriter {
    /// On another thread, while the scan runs.
    Thread,
    /// On this thread, after the scan. The scan never pauses. Used by simulations.
    AfterScan,
}

/// Options for [`Keyspace::start_snapshot`].
#[derive(Clone, Copy, Debug)]
pub struct SnapshotOptions {
    /// Where the captured entries are written.
    pub writer: SnapshotWriter,
    /// The snapshot is aborted if writes are waiting and the writer makes no progress for this long.
    pub stall_timeout_ms: u64,
    /// Disables one barrier. Tests use this to prove that they would detect a missing barrier.
    pub skipped_barrier: Option<Barrier>,
}

/// The snapshot state of a keyspace.
pub(super) struct Snapshots {
    current: Option<Snapshot>,
    /// The database number at which the search for an unfinished scan starts. `None` once all scans are
    /// finished.
    next_db: Option<usize>,
    readers: Arc<Readers>,
    has_readers: bool,
}

struct Snapshot {
    queue: Arc<SnapshotQueue>,
    /// Set while writes are paused.
    stall_timer: Option<StallTimer>,
    /// Flushed databases and dropped slots whose size is still an estimate. They then move to `detached`.
    unmeasured: Vec<Measurement>,
    /// Flushed databases and dropped slots that still have unsaved entries.
    detached: Vec<DetachedDb>,
    /// The sum of the sizes of `unmeasured` and `detached`.
    detached_memory: RetainedMemory,
}

/// A database that has left the keyspace, and is still being scanned.
pub(super) struct DetachedDb {
    pub(super) db: Db,
    /// Estimated memory usage.
    pub(super) bytes: usize,
}

impl DetachedDb {
    pub(super) fn new(db: Db, mut rng: Rng) -> DetachedDb {
        let (mut sampled, mut sum) = (0, 0);
        db.sample(&mut rng, SIZE_SAMPLES, &mut |entry| {
            sampled += 1;
            sum += value::memory_bytes(entry);
        });
        DetachedDb { bytes: sum / sampled.max(1) * db.len() + db.overhead_bytes(), db }
    }
}

/// A pass over a detached database that adds up its memory. A sample can miss a few huge values.
struct Measurement {
    estimated: DetachedDb,
    cursor: u64,
    bytes: usize,
}

impl Snapshot {
    /// Measures about `count` entries. Returns false if there was nothing to measure.
    fn measure_detached(&mut self, count: usize) -> bool {
        let Some(Measurement { estimated, cursor, bytes }) = self.unmeasured.last_mut() else { return false };
        *cursor = estimated.db.step_with(*cursor, |table, at| {
            table.scan(at, count, &mut |entry| *bytes += value::memory_bytes(&entry))
        });
        if let Some(Measurement { estimated, bytes, .. }) = self.unmeasured.pop_if(|pass| pass.cursor == 0) {
            let bytes = bytes + estimated.db.overhead_bytes();
            self.detached_memory.set(self.detached_memory.bytes() + bytes - estimated.bytes);
            self.detached.push(DetachedDb { db: estimated.db, bytes });
        }
        true
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if !aikv_sys::fork::in_child() {
            self.queue.close();
            self.queue.clear();
        }
    }
}

impl Snapshots {
    /// `has_threads` is false in simulations.
    pub(super) fn new(has_threads: bool) -> Snapshots {
        Snapshots { current: None, next_db: None, readers: Readers::new(has_threads), has_readers: false }
    }

    pub(super) fn set_now(&self, now_ms: i64) {
        if let Some(snapshot) = &self.current {
            snapshot.queue.set_now(now_ms);
        }
    }
}

impl Keyspace {
    /// Starts a snapshot of the current contents, and cancels any earlier one. The caller must call
    /// [`Keyspace::scan_for_snapshot`] until the scan is complete.
    pub fn start_snapshot(&mut self, options: SnapshotOptions) -> SnapshotReader {
        self.end_snapshot();
        let queue = Arc::new(SnapshotQueue::new(options, self.add_reader(), self.now_ms));
        *self.snapshots.readers.queue() = Arc::downgrade(&queue);
        self.snapshot_stats().peak_bytes.store(0, Relaxed);
        let used_dbs: Vec<usize> = self.dbs.used_from(0).collect();
        let batch_bytes =
            (OPEN_BATCHES_BYTES / used_dbs.len().max(1)).clamp(MIN_BATCH_BYTES, MAX_BATCH_BYTES);
        for number in used_dbs {
            let db = &mut self.dbs[number];
            // Epoch numbers wrap around. If some entries still have the number that the new snapshot would
            // use, finish the previous scan first. That blocks the event loop, but happens only after three
            // snapshots in a row were canceled before their scan could finish.
            while !db.snapshot.can_start() {
                db.scan_for_snapshot(db.len());
            }
            db.snapshot.start(Capture::new(&queue, number, batch_bytes));
        }
        self.snapshots.next_db = Some(0);
        self.snapshots.current = Some(Snapshot {
            queue: Arc::clone(&queue),
            stall_timer: None,
            unmeasured: Vec::new(),
            detached: Vec::new(),
            detached_memory: RetainedMemory::default(),
        });
        SnapshotReader { queue, sizes: self.sizes(), access: self.access }
    }

    /// Returns true from the start of a snapshot until its writer has taken all entries or has failed.
    #[inline]
    pub fn has_snapshot(&self) -> bool {
        self.snapshots.current.is_some()
    }

    /// Returns true while a snapshot has databases left to scan.
    #[inline]
    pub fn is_scanning(&self) -> bool {
        self.snapshots.next_db.is_some()
    }

    /// Returns true if [`Keyspace::scan_for_snapshot`] would make progress.
    pub fn can_scan_for_snapshot(&self) -> bool {
        let must_pause =
            |snapshot: &Snapshot| snapshot.queue.should_pause_scan() && snapshot.unmeasured.is_empty();
        self.is_scanning() && !self.snapshots.current.as_ref().is_some_and(must_pause)
    }

    /// Scans about `count` entries, or one bucket if that has more.
    pub fn scan_for_snapshot(&mut self, count: usize) {
        let Some(first) = self.snapshots.next_db else { return };
        if self.snapshots.current.as_mut().is_some_and(|snapshot| snapshot.measure_detached(count)) {
            return;
        }
        if let Some(snapshot) = &mut self.snapshots.current
            && let Some(detached) = snapshot.detached.last_mut()
        {
            detached.db.scan_for_snapshot(count);
            if let Some(done) = snapshot.detached.pop_if(|detached| !detached.db.snapshot.is_pending()) {
                snapshot.detached_memory.set(snapshot.detached_memory.bytes() - done.bytes);
                self.free_thread.drop_measured(Box::new(done.db), done.bytes);
            }
            return;
        }
        // Wrap around, because SWAPDB can move a pending database to a lower number.
        let databases = self.dbs.len();
        let mut order = (first..databases).chain(0..first.min(databases));
        self.snapshots.next_db = order.find(|db| self.dbs[*db].snapshot.is_pending());
        match (self.snapshots.next_db, &self.snapshots.current) {
            (Some(db), _) => self.dbs[db].scan_for_snapshot(count),
            (None, Some(snapshot)) => snapshot.queue.mark_complete(),
            (None, None) => {}
        }
    }

    /// Cleans up after the readers that have ended. Aborts a stalled snapshot if writes are paused for lack
    /// of memory. Must be called in each iteration while [`Keyspace::has_readers`] is true.
    pub fn poll_readers(&mut self, is_paused: bool, now_ns: u64) {
        self.snapshot_stats().record_peak();
        match &mut self.snapshots.current {
            Some(snapshot) if is_paused => snapshot.queue.abort_if_stalled(&mut snapshot.stall_timer, now_ns),
            Some(snapshot) => snapshot.stall_timer = None,
            None => {}
        }
        self.end_closed_snapshot();
        let has_loans = Arc::strong_count(&self.snapshots.readers) > 1;
        self.snapshots.has_readers = has_loans || self.is_scanning();
    }

    fn end_closed_snapshot(&mut self) {
        if self.snapshots.current.as_ref().is_some_and(|snapshot| snapshot.queue.is_closed()) {
            self.end_snapshot();
        }
    }

    /// Stops capturing. An unfinished scan continues, but only to update the epochs of the entries. Later
    /// snapshots can then reuse the old epoch numbers.
    fn end_snapshot(&mut self) {
        let Some(snapshot) = self.snapshots.current.take() else { return };
        snapshot.queue.close();
        for db in 0..self.dbs.len() {
            self.dbs[db].snapshot.stop_capturing();
        }
        if !aikv_sys::fork::in_child() {
            let old_strings = self.snapshots.readers.string_views().detach_all();
            if !old_strings.is_empty() {
                self.free_thread.drop_later(Box::new(old_strings), 1);
            }
        }
        if snapshot.queue.queued_bytes() > 0 || snapshot.detached_memory.bytes() > 0 {
            self.free_thread.drop_later(Box::new(snapshot), 1);
        }
    }

    /// Releases a database that was removed from the keyspace. If the snapshot or a listing still
    /// needs the database, keeps it and returns `None`. Otherwise returns it for the caller to drop.
    pub(super) fn release_db(&mut self, mut db: Db) -> Option<Db> {
        let is_needed = |snapshot: &&mut Snapshot| {
            db.snapshot.has_barrier(Barrier::Flush) && !db.is_empty() && !snapshot.queue.is_closed()
        };
        let Some(snapshot) = self.snapshots.current.as_mut().filter(is_needed) else {
            // Stopping the capture submits the database's last batch. Do that here, because the caller may
            // drop the database on another thread.
            db.snapshot.stop_capturing();
            return self.keep_for_listing(db);
        };
        // The database can have only one owner.
        self.listing.finish_in(&mut db);
        let detached = DetachedDb::new(db, self.rng.clone());
        snapshot.detached_memory.set(snapshot.detached_memory.bytes() + detached.bytes);
        snapshot.unmeasured.push(Measurement { estimated: detached, cursor: 0, bytes: 0 });
        None
    }
}
