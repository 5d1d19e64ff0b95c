//! Indexes the entries as the WAL writes them. The log then replaces its entries on the heap with that index,
//! which points into the memory-mapped segment.

use crate::raft_group::storage::{Chunk, EntryLocation, LogId, OFFLOAD_BATCH_ENTRIES};
use bytes::Bytes;
use raft::eraftpb::Entry;

/// New entries are offloaded once they take this much of the WAL, even if they are few. Until then, followers
/// and the state machine get them without a page fault.
pub(super) const OFFLOAD_BATCH_BYTES: u64 = 8 << 20;

#[derive(Default)]
pub(super) struct Offloader {
    /// The offset in the active segment to which the locations in `pending` are relative.
    start: u64,
    /// Chunks whose records are not mapped yet.
    pending: Vec<Chunk>,
    pending_entries: usize,
    mapped: Vec<Chunk>,
}

impl Offloader {
    /// Adds an entry whose payload was written at `offset` of the active segment.
    pub(super) fn add(&mut self, entry: &Entry, offset: u64) {
        let start = (offset - self.start) as usize;
        let payload = start..start + entry.data.len();
        let location = EntryLocation { log_id: LogId::of(entry), entry_type: entry.entry_type, payload };
        if !self.pending.last_mut().is_some_and(|chunk| chunk.try_push(&location)) {
            self.pending.push(Chunk::new(&location));
        }
        self.pending_entries += 1;
    }

    pub(super) fn is_due(&self, segment_bytes: u64) -> bool {
        self.pending_entries >= OFFLOAD_BATCH_ENTRIES || segment_bytes >= self.start + OFFLOAD_BATCH_BYTES
    }

    /// Completes the pending chunks. `map` returns the segment from the given offset to `end`. If the file
    /// system cannot map it, the entries stay on the heap.
    pub(super) fn map_until(&mut self, end: u64, map: impl FnOnce(u64) -> Option<Bytes>) {
        let pending = std::mem::take(&mut self.pending);
        if !pending.is_empty()
            && let Some(records) = map(self.start)
        {
            self.mapped.extend(pending.into_iter().map(|chunk| chunk.with_records(records.clone())));
        }
        self.start = end;
        self.pending_entries = 0;
    }

    pub(super) fn start_segment(&mut self) {
        assert!(self.pending.is_empty(), "a chunk lies in one segment");
        self.start = 0;
    }

    pub(super) fn take_mapped(&mut self) -> Vec<Chunk> {
        std::mem::take(&mut self.mapped)
    }
}
