//! [`Backlog`], the keys that an index must read before it agrees with the keyspace.

use super::scan::SharedPass;
use aikv_search::index::{DocId, Index};
use std::collections::BTreeSet;
use std::rc::Rc;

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

/// The need to read all keys of the database.
struct KeyScan {
    reason: ScanReason,
    /// `None` until the scan begins.
    pass: Option<SharedPass>,
    spent_steps: usize,
    /// The work for the documents that the pass has found, whichever index has advanced it.
    indexing_steps: usize,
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
        self.scan = Some(KeyScan { reason, pass: None, spent_steps: 0, indexing_steps: 0 });
    }

    /// Returns true if queries wait for a scan that has not begun, and that will therefore find every key.
    pub(super) fn awaits_full_scan(&self) -> bool {
        self.has_blocking_scan() && self.pass().is_none()
    }

    /// Continues the scan with a pass that is at the same place, or begins it with a new one.
    pub(super) fn join(&mut self, pass: &SharedPass) {
        self.scan.as_mut().expect("the index needs a scan").pass = Some(Rc::clone(pass));
    }

    pub(super) fn pass(&self) -> Option<&SharedPass> {
        self.scan.as_ref()?.pass.as_ref()
    }

    pub(super) fn is_in(&self, pass: &SharedPass) -> bool {
        self.pass().is_some_and(|own| Rc::ptr_eq(own, pass))
    }

    /// Returns true if the only updates left are the keys that the scan has yet to reach.
    pub(super) fn needs_keys(&self) -> bool {
        self.written.is_empty() && self.pass().is_none_or(|pass| !pass.borrow().is_finished())
    }

    pub(super) fn end_scan(&mut self) {
        self.scan = None;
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
        if !self.awaits_full_scan() {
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

    /// Adds work for a document that the pass has found, and returns the total of this scan.
    pub(super) fn add_indexing_work(&mut self, steps: usize) -> usize {
        let scan = self.scan.as_mut().expect("the index is in a pass");
        scan.indexing_steps += steps;
        scan.indexing_steps
    }

    pub(super) fn record_work(&mut self, steps: usize) {
        if let Some(scan) = &mut self.scan {
            scan.spent_steps += steps;
        }
    }

    pub(super) fn scan_fraction(&self) -> f64 {
        // Clients poll for 1 to learn that all their writes are indexed.
        match self.scan {
            Some(_) => self.pass().map_or(0.0, |pass| pass.borrow().fraction().min(0.99)),
            None if self.written.is_empty() => 1.0,
            None => 0.99,
        }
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

    /// Returns the next key that was written but not indexed.
    pub(super) fn next_written(&self) -> Option<Box<[u8]>> {
        self.written.first().cloned()
    }
}
