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
//! - `queue`: the queue to the writer, its limits, and [`SnapshotReader`].
//! - `loans`: snapshots of single values.

mod batch;
mod loans;
mod queue;
mod scan;

pub use loans::LentKey;
pub(super) use loans::Loans;
pub(crate) use loans::{LARGE_BYTES, PendingRead};
pub use queue::SnapshotReader;
pub use queue::{SnapshotQueue, SnapshotStats};
pub(super) use scan::DbScan;

use super::dataset::Dataset;
use super::{Db, HashedKey, Keyspace};
use crate::value;
use aikv_sys::util::rng::Rng;
use batch::{SizeClass, ValueAddress};
use queue::StallTimer;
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
    /// On this thread, after the scan. The queue has no limit. Used by simulations.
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

/// The way in which a command changes a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// Modifies the existing value.
    InPlace,
    /// Deletes, replaces or moves the value, or changes the TTL.
    Other,
}

/// The snapshot state of a keyspace.
#[derive(Default)]
pub(super) struct Snapshots {
    current: Option<Snapshot>,
    /// The database number at which the search for an unfinished scan starts. `None` once all scans are
    /// finished.
    next_db: Option<usize>,
    /// Set while commands are postponed.
    waiters: Option<Waiters>,
    stats: Arc<SnapshotStats>,
}

struct Snapshot {
    queue: Arc<SnapshotQueue>,
    /// Flushed databases and dropped slots that still have unsaved entries.
    detached: Vec<DetachedDb>,
    /// The sum of the sizes of `detached`.
    detached_bytes: usize,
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
        DetachedDb { bytes: sum / sampled.max(1) * db.len(), db }
    }
}

struct Waiters {
    /// The number of batches that had been written when the first command was postponed.
    completed: u64,
    timer: Option<StallTimer>,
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
        let queue = Arc::new(SnapshotQueue::new(options, Arc::clone(&self.snapshots.stats), self.now_ms));
        let used_dbs = self.dbs.iter().filter(|db| !db.is_empty()).count();
        let batch_bytes = (OPEN_BATCHES_BYTES / used_dbs.max(1)).clamp(MIN_BATCH_BYTES, MAX_BATCH_BYTES);
        for (number, db) in self.dbs.iter_mut().enumerate().filter(|(_, db)| !db.is_empty()) {
            // Epoch numbers wrap around. If some entries still have the number that the new snapshot would
            // use, finish the previous scan first. That blocks the event loop, but happens only after three
            // snapshots in a row were canceled before their scan could finish.
            while !db.snapshot.can_start() {
                db.scan_for_snapshot(db.len());
            }
            db.snapshot.start(Capture::new(&queue, number, batch_bytes));
        }
        self.snapshots.next_db = Some(0);
        self.snapshots.current =
            Some(Snapshot { queue: Arc::clone(&queue), detached: Vec::new(), detached_bytes: 0 });
        SnapshotReader { queue, sizes: self.sizes(), access: self.access }
    }

    /// Returns true from the start of a snapshot until its writer has taken all entries or has failed.
    #[inline]
    pub fn has_snapshot(&self) -> bool {
        self.snapshots.current.is_some()
    }

    /// Returns true while a snapshot exists or the scan of a canceled one is unfinished.
    #[inline]
    pub fn has_snapshot_work(&self) -> bool {
        self.has_snapshot() || self.is_scanning()
    }

    /// Returns true while a snapshot has databases left to scan.
    #[inline]
    pub fn is_scanning(&self) -> bool {
        self.snapshots.next_db.is_some()
    }

    /// Returns true if [`Keyspace::scan_for_snapshot`] would make progress.
    pub fn can_scan_for_snapshot(&self) -> bool {
        self.is_scanning()
            && !self.snapshots.current.as_ref().is_some_and(|snapshot| snapshot.queue.should_pause_scan())
    }

    /// Scans about `count` entries, or one bucket if that has more.
    pub fn scan_for_snapshot(&mut self, count: usize) {
        let Some(first) = self.snapshots.next_db else { return };
        if let Some(snapshot) = &mut self.snapshots.current
            && let Some(detached) = snapshot.detached.last_mut()
        {
            detached.db.scan_for_snapshot(count);
            if let Some(done) = snapshot.detached.pop_if(|detached| !detached.db.snapshot.is_pending()) {
                snapshot.detached_bytes -= done.bytes;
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

    /// Cleans up after a snapshot that has ended, and aborts one that is stalled. Returns true if the
    /// postponed commands should be retried.
    pub fn poll_snapshot(&mut self, now_ns: u64) -> bool {
        let Some(Snapshot { queue, .. }) = &self.snapshots.current else { return false };
        if let Some(waiters) = &mut self.snapshots.waiters {
            let timer = waiters.timer.get_or_insert_with(|| StallTimer::start(queue, now_ns));
            if timer.idle_ms(queue, now_ns) >= queue.stall_timeout_ms() && !queue.is_closed() {
                queue.abort_stalled();
            }
        }
        let (is_closed, completed) = (queue.is_closed(), queue.completed());
        if is_closed {
            self.end_snapshot();
        }
        self.snapshots.waiters.take_if(|waiters| is_closed || waiters.completed != completed).is_some()
    }

    /// Stops capturing. An unfinished scan continues, but only to update the epochs of the entries. Later
    /// snapshots can then reuse the old epoch numbers.
    fn end_snapshot(&mut self) {
        let bytes = self.snapshot_bytes();
        let Some(snapshot) = self.snapshots.current.take() else { return };
        snapshot.queue.close();
        for db in self.dbs.iter_mut() {
            db.snapshot.stop_capturing();
        }
        if let Some(waiters) = &mut self.snapshots.waiters {
            // Set a batch count that no later snapshot can reach. The next poll then sees a different count
            // and retries the commands.
            *waiters = Waiters { completed: u64::MAX, timer: None };
        }
        if bytes > 0 {
            self.free_thread.drop_measured(Box::new(snapshot), bytes);
        }
    }

    /// Returns true while commands are postponed.
    pub fn has_snapshot_waiters(&self) -> bool {
        self.snapshots.waiters.is_some()
    }

    /// Returns true if a change of this key would make the event loop wait for the writer or copy a large
    /// value. The caller should then postpone the command until [`Keyspace::poll_snapshot`] returns true.
    /// This only improves latency: running the command anyway is correct.
    pub fn postpone_for_snapshot(&mut self, db: usize, key: HashedKey<'_>, change: KeyChange) -> bool {
        let Some(Snapshot { queue, .. }) = &self.snapshots.current else { return false };
        // Read the number of written batches before the check. If the writer finishes a batch during the
        // check, the next poll then sees a different number and retries the command.
        let completed = queue.completed();
        let must_wait = must_wait(&mut self.dbs[db], queue, key, change);
        if must_wait {
            self.snapshots.stats.postponed.fetch_add(1, Relaxed);
            self.snapshots.waiters.get_or_insert(Waiters { completed, timer: None });
        }
        must_wait
    }

    /// Returns true if modifying the value would have to wait for the snapshot's writer.
    pub(super) fn is_held_by_snapshot(&mut self, db: usize, key: HashedKey<'_>) -> bool {
        let snapshot = self.snapshots.current.as_ref();
        snapshot
            .is_some_and(|snapshot| must_wait(&mut self.dbs[db], &snapshot.queue, key, KeyChange::InPlace))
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
        snapshot.detached_bytes += detached.bytes;
        snapshot.detached.push(detached);
        None
    }

    /// Returns the estimated memory that the current snapshot holds. This memory does not count toward
    /// `maxmemory`. Eviction could not reduce it, because the snapshot must capture each unsaved key that is
    /// evicted.
    pub fn snapshot_bytes(&self) -> usize {
        let snapshot = self.snapshots.current.as_ref();
        snapshot.map_or(0, |snapshot| snapshot.queue.held_bytes() + snapshot.detached_bytes)
    }

    /// Returns the counters of all snapshots so far.
    pub fn snapshot_stats(&self) -> &SnapshotStats {
        &self.snapshots.stats
    }
}

/// Returns true if the change should wait for the writer. If the change would modify a large value in place,
/// this also captures the value, so that the writer saves it ahead of the ordinary batches.
fn must_wait(db: &mut Db, queue: &SnapshotQueue, key: HashedKey<'_>, change: KeyChange) -> bool {
    let Some(entry) = db.get(key).filter(|_| queue.is_draining()) else { return false };
    // Classifying a large JSON document takes far longer than a write to it.
    if !db.snapshot.needs(&entry) && !entry.is_shared() {
        return false;
    }
    let class = SizeClass::of(&entry);
    if db.snapshot.needs(&entry) && queue.should_postpone(class.into()) {
        return true;
    }
    if class != SizeClass::Large || change == KeyChange::Other {
        return false;
    }
    db.before_change(key, Barrier::Write);
    db.get(key).and_then(|entry| ValueAddress::of(&entry)).is_some_and(|address| queue.holds(address))
}
