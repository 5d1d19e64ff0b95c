//! [`Backlog`], the keys that an index must read before it agrees with the keyspace.

use super::document::KeyDocuments;
use crate::budget::Budget;
use aikv_search::index::{DocId, Index};
use aikv_search::work::Progress;
use std::collections::BTreeSet;

/// The work that is charged for looking at one key without indexing it.
pub(super) const KEY_WORK: usize = 20;
/// Number of keys to take from the database at a time.
const SCAN_BATCH_KEYS: usize = 64;
/// Queries wait for this much work of a rescan, about 20 ms. In a small index, FT.ALTER and FT.SYNUPDATE
/// are thus visible to the next query.
const AWAITED_RESCAN_WORK: usize = 2_000_000;

/// The reason for a scan. If a scan replaces another, the later variant applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ScanReason {
    /// The index has all documents, but some lack a new field or synonym. Queries run during the scan.
    Redefined,
    /// The index lacks documents, so queries wait.
    Incomplete,
    /// The keys were loaded. Queries wait, and the server is not ready.
    Loaded,
}

/// A pass over the keys of the database.
struct KeyScan {
    reason: ScanReason,
    /// `None` once the last batch has been taken.
    cursor: Option<u64>,
    /// The keys of the current batch that start with one of the index's prefixes.
    batch: Vec<Box<[u8]>>,
    visited_keys: usize,
    /// The number of keys in the database when the most recent batch was taken.
    total_keys: usize,
    spent_steps: usize,
}

/// A pass over the indexed documents that finds those whose key no longer exists.
#[derive(Default)]
struct DocumentSweep {
    last: Option<DocId>,
}

/// The pending removals and updates of one index. They are separate because removals free memory, and must
/// continue while indexing is paused.
#[derive(Default)]
pub(super) struct Backlog {
    deleted: BTreeSet<Box<[u8]>>,
    sweep: Option<DocumentSweep>,
    written: BTreeSet<Box<[u8]>>,
    scan: Option<KeyScan>,
    /// The memory of `deleted` and `written`.
    key_bytes: usize,
}

/// Returns the memory that a key takes in a backlog.
pub(super) fn queued_bytes(key: &[u8]) -> usize {
    key.len() + 32
}

impl Backlog {
    /// Starts to index all keys of the database, from the beginning.
    pub(super) fn start_scan(&mut self, reason: ScanReason) {
        let reason = self.scan_reason().map_or(reason, |earlier| earlier.max(reason));
        let (cursor, batch) = (Some(0), Vec::new());
        self.scan = Some(KeyScan { reason, cursor, batch, visited_keys: 0, total_keys: 0, spent_steps: 0 });
    }

    /// Starts to remove the documents whose keys were deleted without an entry in the change log.
    pub(super) fn start_sweep(&mut self) {
        self.sweep = Some(DocumentSweep::default());
    }

    /// Replaces the queued keys with a sweep and a scan, which find every difference and need no memory.
    pub(super) fn start_over(&mut self, reason: ScanReason) {
        *self = Backlog { scan: self.scan.take(), ..Backlog::default() };
        self.start_sweep();
        self.start_scan(reason);
    }

    pub(super) fn add_deleted(&mut self, key: &[u8]) {
        self.key_bytes += usize::from(self.deleted.insert(key.into())) * queued_bytes(key);
    }

    pub(super) fn add_written(&mut self, key: &[u8]) {
        let will_find_key = |scan: &KeyScan| scan.cursor == Some(0) && scan.reason != ScanReason::Redefined;
        if !self.scan.as_ref().is_some_and(will_find_key) {
            self.key_bytes += usize::from(self.written.insert(key.into())) * queued_bytes(key);
        }
    }

    /// Records that the index has read the current value of a key.
    pub(super) fn mark_read(&mut self, key: &[u8]) {
        self.key_bytes -= usize::from(self.written.remove(key)) * queued_bytes(key);
    }

    pub(super) fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    pub(super) fn scan_reason(&self) -> Option<ScanReason> {
        self.scan.as_ref().map(|scan| scan.reason)
    }

    pub(super) fn has_removals(&self) -> bool {
        !self.deleted.is_empty() || self.sweep.is_some()
    }

    pub(super) fn has_updates(&self) -> bool {
        !self.written.is_empty() || self.scan.is_some()
    }

    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        self.scan.is_some() || self.written.contains(key)
    }

    /// Returns true if a query could miss a key or find an old value.
    pub(super) fn blocks_queries(&self) -> bool {
        self.has_removals() || !self.written.is_empty() || self.has_blocking_scan()
    }

    /// Returns true if queries must wait for a pass over all keys.
    pub(super) fn has_blocking_scan(&self) -> bool {
        self.scan_reason() > Some(ScanReason::Redefined)
    }

    pub(super) fn has_young_scan(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| scan.spent_steps < AWAITED_RESCAN_WORK)
    }

    pub(super) fn record_work(&mut self, steps: usize) {
        if let Some(scan) = &mut self.scan {
            scan.spent_steps += steps;
        }
    }

    pub(super) fn scan_fraction(&self) -> f64 {
        let fraction = |scan: &KeyScan| (scan.visited_keys as f64 / scan.total_keys.max(1) as f64).min(0.99);
        // Clients poll for 1 to learn that all their writes are indexed.
        self.scan.as_ref().map_or(if self.written.is_empty() { 1.0 } else { 0.99 }, fraction)
    }

    /// Returns the next key that may have been deleted.
    pub(super) fn next_removal(&mut self, index: &Index) -> Option<Box<[u8]>> {
        if let Some(key) = self.deleted.pop_first() {
            self.key_bytes -= queued_bytes(&key);
            return Some(key);
        }
        let id = index.next_document(self.sweep.take()?.last)?;
        self.sweep = Some(DocumentSweep { last: Some(id) });
        Some(index.key(id).into())
    }

    /// Returns the next key to index. If there is none, advances the scan instead: takes the next batch of
    /// keys or, after the last batch, applies the vector graphs that were loaded from a file.
    pub(super) fn next_update(
        &mut self,
        index: &mut Index,
        keys: KeyDocuments<'_>,
        work: &Budget,
    ) -> Option<Box<[u8]>> {
        if let Some(key) = self.written.first().cloned().or_else(|| self.scan.as_mut()?.batch.pop()) {
            return Some(key);
        }
        let scan = self.scan.as_mut()?;
        let Some(cursor) = scan.cursor else {
            self.scan.take_if(|_| index.finish_loading(work) == Progress::Done);
            return None;
        };
        let (database, schema) = (keys.ks.db(keys.db), index.schema());
        let next = database.scan(cursor, SCAN_BATCH_KEYS, &mut |entry| {
            scan.visited_keys += 1;
            if schema.covers_key(entry.key()) {
                scan.batch.push(entry.key().into());
            }
        });
        work.spend(SCAN_BATCH_KEYS * (KEY_WORK + schema.prefixes.len()));
        (scan.cursor, scan.total_keys) = ((next != 0).then_some(next), database.len());
        None
    }
}
