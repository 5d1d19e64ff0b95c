//! The part of a snapshot that lives in each database: the epoch, the scan cursor and the write barrier.
//! Because this state moves with the database, SWAPDB and FLUSHDB do not disturb a snapshot.

use super::Barrier;
use super::batch::Batch;
use super::queue::SnapshotQueue;
use crate::value::{Entry, Object};
use aikv_collections::entry::{Epoch, PinnedEntry};
use std::sync::Arc;

/// The snapshot state of one database. An entry is *unsaved* if its epoch differs from that of the database.
#[derive(Default)]
pub(in crate::keyspace) struct DbScan {
    epoch: Epoch,
    /// Number of earlier epochs that entries may have. Exceeds 1 only after a canceled snapshot.
    stale_epochs: u8,
    cursor: u64,
    /// `None` if no snapshot needs the unsaved entries. The scan then only updates their epoch.
    capture: Option<Box<Capture>>,
}

impl DbScan {
    /// Returns the epoch for new entries.
    #[inline(always)]
    pub(in crate::keyspace) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(in crate::keyspace) fn cursor(&self) -> u64 {
        self.cursor
    }

    pub(in crate::keyspace) fn is_pending(&self) -> bool {
        self.stale_epochs > 0
    }

    #[inline(always)]
    pub(in crate::keyspace) fn is_capturing(&self) -> bool {
        self.capture.is_some()
    }

    /// Returns true if the next epoch is one that no entry has.
    pub(super) fn can_start(&self) -> bool {
        self.stale_epochs < Epoch::COUNT - 1
    }

    /// Makes all entries unsaved.
    pub(super) fn start(&mut self, capture: Capture) {
        assert!(self.can_start(), "the next epoch is still in use");
        self.epoch = self.epoch.next();
        self.stale_epochs += 1;
        self.cursor = 0;
        self.capture = Some(Box::new(capture));
    }

    pub(super) fn stop_capturing(&mut self) {
        self.capture = None;
    }

    /// Returns the state for a table that is split off the database.
    pub(in crate::keyspace) fn split_off(&self) -> DbScan {
        let capture =
            self.capture.as_ref().map(|old| Capture::new(&old.queue, old.batch.db, old.batch_bytes));
        DbScan { cursor: 0, capture: capture.map(Box::new), ..*self }
    }

    /// Records the cursor that a scan step returned.
    pub(in crate::keyspace) fn advance(&mut self, cursor: u64) {
        self.cursor = cursor;
        if cursor == 0 {
            self.stale_epochs = 0;
            self.capture = None;
        }
    }

    /// Returns true if changes of this kind must pass the unsaved entries to the snapshot first.
    pub(in crate::keyspace) fn has_barrier(&self, barrier: Barrier) -> bool {
        self.capture.as_ref().is_some_and(|capture| capture.queue.options.skipped_barrier != Some(barrier))
    }

    /// The write barrier. Captures an unsaved entry that is about to be modified or has just been removed.
    #[cold]
    #[inline(never)]
    pub(in crate::keyspace) fn before_change(&mut self, entry: &mut Entry, barrier: Barrier) {
        if self.has_barrier(barrier) {
            self.save(PinnedEntry::new(entry));
        }
    }

    /// Captures the entry if it is unsaved.
    #[inline]
    pub(in crate::keyspace) fn save(&mut self, mut entry: PinnedEntry<'_, Object>) {
        if entry.epoch() != self.epoch {
            entry.set_epoch(self.epoch);
            if let Some(capture) = &mut self.capture {
                capture.add(entry);
            }
        }
    }
}

/// Collects the captured entries of one database. Dropping it submits the last batch.
pub(super) struct Capture {
    queue: Arc<SnapshotQueue>,
    /// The entries that [`Batch::copy`] accepts. The queue collects the others.
    batch: Batch,
    /// The approximate size at which a batch is submitted.
    batch_bytes: usize,
}

impl Capture {
    pub(super) fn new(queue: &Arc<SnapshotQueue>, db: usize, batch_bytes: usize) -> Capture {
        Capture { queue: Arc::clone(queue), batch: Batch::new(db), batch_bytes }
    }

    #[inline]
    fn add(&mut self, entry: PinnedEntry<'_, Object>) {
        if entry.is_cold() || !Batch::can_copy(&entry) {
            return self.queue.add_loan(self.batch.db, entry, 2 * self.batch_bytes);
        }
        if self.batch.is_too_full_for(&entry) {
            self.submit();
        }
        self.batch.reserve(self.batch_bytes);
        self.batch.copy(&entry);
    }

    fn submit(&mut self) {
        let empty = Batch::new(self.batch.db);
        self.queue.submit(std::mem::replace(&mut self.batch, empty));
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        if self.batch.len() > 0 {
            self.submit();
        }
        self.queue.submit_loans();
    }
}
