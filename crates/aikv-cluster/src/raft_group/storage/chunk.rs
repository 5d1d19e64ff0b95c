//! The index of the entries that are in the WAL. A [`Chunk`] has one log ID and one full offset for hundreds
//! of small entries, and four bytes for each of them.
//!
//! With those four bytes, finding an entry never reads the WAL. `raft` asks for old entries on the Raft
//! thread, where a page fault would delay the heartbeats.

use super::LogId;
use crate::ids::LogIndex;
use aikv_sys::alloc::ledger::BufferMemory;
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use std::ops::Range;

/// The size of an entry, for all limits on the log, is that of its payload plus this. The number is the cost
/// of an entry on the heap, and exceeds the usual header in the WAL.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = size_of::<Entry>();

/// An entry in a range of WAL records.
pub(crate) struct EntryLocation {
    pub(crate) log_id: LogId,
    pub(crate) entry_type: EntryType,
    pub(crate) payload: Range<usize>,
}

/// Holds only where an entry starts, so the last entry of a chunk can have any size.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// The start of the payload, relative to [`Chunk::offset`].
    offset: u16,
    /// The running total of the chunk's entry sizes before this entry.
    total: u16,
}

/// Consecutive entries of one term and type that start within 64 KiB of a WAL segment. Never empty.
#[derive(Debug)]
pub struct Chunk {
    first: LogId,
    entry_type: EntryType,
    /// A part of the segment, usually memory-mapped. Many chunks share it.
    records: Bytes,
    offset: usize,
    slots: Vec<Slot>,
    /// The running total of entry sizes after the last entry.
    end_total: usize,
    /// The allocation of `slots`, as of [`Chunk::seal`].
    memory: BufferMemory,
}

impl Clone for Chunk {
    fn clone(&self) -> Chunk {
        let memory = BufferMemory::new(self.memory.bytes());
        Chunk { records: self.records.clone(), slots: self.slots.clone(), memory, ..*self }
    }
}

impl Chunk {
    /// Starts a chunk with one entry. [`Chunk::with_records`] must follow before any entry is read.
    pub(crate) fn new(entry: &EntryLocation) -> Chunk {
        Chunk {
            first: entry.log_id,
            entry_type: entry.entry_type,
            records: Bytes::new(),
            offset: entry.payload.start,
            slots: vec![Slot::default()],
            end_total: entry.payload.len() + ENTRY_OVERHEAD_BYTES,
            memory: BufferMemory::default(),
        }
    }

    /// Wraps an entry whose payload stays on the heap.
    pub(super) fn of(entry: Entry) -> Chunk {
        let (log_id, entry_type) = (LogId::of(&entry), entry.entry_type);
        Chunk::new(&EntryLocation { log_id, entry_type, payload: 0..entry.data.len() })
            .with_records(entry.data)
    }

    /// Sets the bytes to which the locations of the entries refer.
    pub(crate) fn with_records(self, records: Bytes) -> Chunk {
        Chunk { records, ..self }
    }

    pub(super) fn is_in(&self, records: &[u8]) -> bool {
        std::ptr::eq(&self.records[..], records)
    }

    /// Adds a later entry of the same records. Returns false if that entry needs a new chunk.
    pub(crate) fn try_push(&mut self, entry: &EntryLocation) -> bool {
        let next = LogId { term: self.first.term, index: self.end_index() };
        if entry.log_id == next
            && entry.entry_type == self.entry_type
            && let Ok(offset) = u16::try_from(entry.payload.start - self.offset)
            && let Ok(total) = u16::try_from(self.end_total)
        {
            self.slots.push(Slot { offset, total });
            self.end_total += entry.payload.len() + ENTRY_OVERHEAD_BYTES;
            return true;
        }
        false
    }

    /// Frees the room for further entries, and enters the rest in the ledger.
    pub(super) fn seal(&mut self) {
        self.slots.shrink_to_fit();
        self.memory.set_allocation(self.slots.capacity() * size_of::<Slot>());
    }

    pub(super) fn first_id(&self) -> LogId {
        self.first
    }

    /// Returns the index after the last entry.
    pub(super) fn end_index(&self) -> LogIndex {
        self.first.index + self.slots.len() as u64
    }

    /// Returns the number of entries before `index`.
    fn position_of(&self, index: LogIndex) -> usize {
        index.min(self.end_index()).entries_since(self.first.index) as usize
    }

    fn total_at(&self, position: usize) -> usize {
        self.slots.get(position).map_or(self.end_total, |slot| slot.total.into())
    }

    fn payload_at(&self, position: usize) -> Range<usize> {
        let start = self.offset + usize::from(self.slots[position].offset);
        start..start + self.total_at(position + 1) - self.total_at(position) - ENTRY_OVERHEAD_BYTES
    }

    /// Returns the size of the entries before `index`.
    pub(super) fn bytes_before(&self, index: LogIndex) -> u64 {
        (self.total_at(self.position_of(index)) - self.total_at(0)) as u64
    }

    /// Returns the first index for which [`Chunk::bytes_before`] is at least `bytes`, or the end.
    pub(super) fn index_after(&self, bytes: u64) -> LogIndex {
        let total = self.total_at(0) as u64 + bytes;
        self.first.index + self.slots.partition_point(|slot| u64::from(slot.total) < total) as u64
    }

    /// Returns true if this chunk has a copy of `entry`.
    pub(super) fn contains(&self, entry: &Entry) -> bool {
        let LogId { term, index } = LogId::of(entry);
        term == self.first.term
            && (self.first.index..self.end_index()).contains(&index)
            && self.payload_at(self.position_of(index)).len() == entry.data.len()
    }

    /// Iterates over the entries at or after `index`.
    pub(crate) fn entries_from(&self, index: LogIndex) -> impl Iterator<Item = Entry> {
        (self.position_of(index)..self.slots.len()).map(|position| Entry {
            entry_type: self.entry_type,
            term: self.first.term.0,
            index: self.first.index.0 + position as u64,
            data: self.records.slice(self.payload_at(position)),
            ..Entry::default()
        })
    }

    /// Removes the entries before `index`.
    pub(super) fn remove_before(&mut self, index: LogIndex) {
        assert!(index < self.end_index(), "a chunk is never empty");
        self.slots.drain(..self.position_of(index));
        self.first.index = self.first.index.max(index);
    }

    /// Removes the entries at or after `index`.
    pub(super) fn remove_from(&mut self, index: LogIndex) {
        assert!(index > self.first.index, "a chunk is never empty");
        let count = self.position_of(index);
        self.end_total = self.total_at(count);
        self.slots.truncate(count);
    }

    pub(super) fn has_conf_changes(&self) -> bool {
        self.entry_type != EntryType::EntryNormal
    }
}
