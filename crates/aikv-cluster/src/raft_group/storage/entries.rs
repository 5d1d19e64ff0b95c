//! The entries of a member's log. The newest ones are on the heap. The older ones are *offloaded*: only the
//! WAL has them, and [`Chunk`]s say where.

use super::LogId;
use super::chunk::{Chunk, ENTRY_OVERHEAD_BYTES, EntryLocation};
use crate::ids::{LogIndex, Term};
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use std::collections::VecDeque;

/// The WAL offloads its new entries once there are this many.
pub(crate) const OFFLOAD_BATCH_ENTRIES: usize = 2048;

/// An entry or a chunk, with the running total of the entry sizes before it.
#[derive(Clone, Debug)]
struct Placed<T> {
    total: u64,
    item: T,
}

/// Entries with consecutive indexes. No method reads a payload.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    chunks: VecDeque<Placed<Chunk>>,
    /// The entries after the last chunk.
    recent: VecDeque<Placed<Entry>>,
    /// The running total of entry sizes after the last entry.
    end_total: u64,
}

pub(super) fn entry_size(entry: &Entry) -> u64 {
    (entry.data.len() + ENTRY_OVERHEAD_BYTES) as u64
}

/// Frees most of a list's capacity if the list has lost most of its items, and will not soon need the room.
fn shrink<T>(list: &mut VecDeque<T>, usual_len: usize) {
    let capacity = (2 * list.len().max(usual_len)).next_power_of_two();
    list.shrink_to(capacity);
}

impl Entries {
    pub(super) fn last_id(&self) -> Option<LogId> {
        if let Some(last) = self.recent.back() {
            return Some(LogId::of(&last.item));
        }
        let chunk = &self.chunks.back()?.item;
        Some(LogId { term: chunk.first_id().term, index: chunk.end_index() - 1 })
    }

    pub(super) fn is_offloaded(&self, index: LogIndex) -> bool {
        self.chunks.back().is_some_and(|last| index < last.item.end_index())
    }

    /// Returns the number of chunks that end before `index`.
    fn chunks_before(&self, index: LogIndex) -> usize {
        if !self.is_offloaded(index) {
            return self.chunks.len();
        }
        self.chunks.partition_point(|chunk| chunk.item.end_index() <= index)
    }

    /// Returns the number of entries on the heap before `index`.
    fn recent_before(&self, index: LogIndex) -> usize {
        let Some(first) = self.recent.front() else { return 0 };
        index.0.saturating_sub(first.item.index).min(self.recent.len() as u64) as usize
    }

    fn find_recent(&self, index: LogIndex) -> Option<&Placed<Entry>> {
        self.recent.get(usize::try_from(index.0.checked_sub(self.recent.front()?.item.index)?).ok()?)
    }

    fn find_chunk(&self, index: LogIndex) -> Option<&Chunk> {
        let chunk = &self.chunks.get(self.chunks_before(index))?.item;
        (chunk.first_id().index <= index).then_some(chunk)
    }

    pub(super) fn term_of(&self, index: LogIndex) -> Option<Term> {
        match self.find_recent(index) {
            Some(entry) => Some(Term(entry.item.term)),
            None => Some(self.find_chunk(index)?.first_id().term),
        }
    }

    pub(super) fn get(&self, index: LogIndex) -> Option<Entry> {
        match self.find_recent(index) {
            Some(entry) => Some(entry.item.clone()),
            None => self.find_chunk(index)?.entries_from(index).next(),
        }
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.chunks.iter().map(|chunk| &chunk.item)
    }

    pub(super) fn recent(&self) -> impl Iterator<Item = &Entry> {
        self.recent.iter().map(|entry| &entry.item)
    }

    /// Returns the heap memory of the two lists. Each payload and each chunk is in the ledger by itself.
    pub(super) fn list_bytes(&self) -> usize {
        self.chunks.capacity() * size_of::<Placed<Chunk>>()
            + self.recent.capacity() * size_of::<Placed<Entry>>()
    }

    // ---- sizes ----

    /// Returns the running total of entry sizes before `index`, which may be outside the log.
    fn total_before(&self, index: LogIndex) -> u64 {
        if self.is_offloaded(index) {
            let chunk = &self.chunks[self.chunks_before(index)];
            return chunk.total + chunk.item.bytes_before(index);
        }
        self.recent.get(self.recent_before(index)).map_or(self.end_total, |entry| entry.total)
    }

    /// Returns the size of the entries at or after `index`.
    pub(super) fn bytes_from(&self, index: LogIndex) -> u64 {
        self.end_total - self.total_before(index)
    }

    /// Returns the lowest index such that the entries from there to before `end` fit in `max_bytes`, or
    /// `None` if all entries before `end` fit.
    pub(super) fn first_index_within(&self, end: LogIndex, max_bytes: u64) -> Option<LogIndex> {
        let total = self.total_before(end).checked_sub(max_bytes)?;
        if let Some(position) = self.recent.partition_point(|entry| entry.total < total).checked_sub(1) {
            return Some(LogIndex(self.recent[position].item.index + 1));
        }
        let chunk = &self.chunks[self.chunks.partition_point(|chunk| chunk.total < total).checked_sub(1)?];
        Some(chunk.item.index_after(total - chunk.total))
    }

    // ---- changes ----

    pub(super) fn push(&mut self, entry: Entry) {
        let total = self.end_total;
        self.end_total += entry_size(&entry);
        self.recent.push_back(Placed { total, item: entry });
    }

    pub(super) fn push_chunk(&mut self, mut chunk: Chunk) {
        assert!(self.recent.is_empty(), "chunks precede the entries on the heap");
        chunk.seal();
        let total = self.end_total;
        self.end_total += chunk.bytes_before(chunk.end_index());
        self.chunks.push_back(Placed { total, item: chunk });
    }

    /// Appends an entry that stays in `records`.
    pub(super) fn push_record(&mut self, records: &Bytes, entry: &EntryLocation) {
        if let Some(Placed { total, item: chunk }) = self.chunks.back_mut() {
            if chunk.is_in(records) && chunk.try_push(entry) {
                self.end_total = *total + chunk.bytes_before(chunk.end_index());
                return;
            }
            chunk.seal();
        }
        self.push_chunk(Chunk::new(entry).with_records(records.clone()));
    }

    /// Replaces the entries on the heap that `chunk` has. The others were compacted or overwritten since the
    /// WAL wrote them.
    pub(super) fn offload(&mut self, mut chunk: Chunk) {
        let skipped = self.recent_before(chunk.first_id().index);
        let count = self.recent.range(skipped..).take_while(|entry| chunk.contains(&entry.item)).count();
        if count == 0 {
            return;
        }
        // The WAL skips entries if `mmap` fails. They must not keep all later entries on the heap.
        for Placed { total, item } in self.recent.drain(..skipped) {
            self.chunks.push_back(Placed { total, item: Chunk::of(item) });
        }
        let (total, first) = (self.recent[0].total, LogIndex(self.recent[0].item.index));
        chunk.remove_before(first);
        chunk.remove_from(first + count as u64);
        chunk.seal();
        self.chunks.push_back(Placed { total, item: chunk });
        self.recent.drain(..count);
        shrink(&mut self.recent, OFFLOAD_BATCH_ENTRIES);
    }

    /// Removes the entries at or after `index`.
    pub(super) fn remove_from(&mut self, index: LogIndex) {
        self.end_total = self.total_before(index);
        self.recent.truncate(self.recent_before(index));
        self.chunks.truncate(self.chunks.partition_point(|chunk| chunk.item.first_id().index < index));
        if let Some(last) = self.chunks.back_mut() {
            last.item.remove_from(index);
        }
    }

    /// Removes the entries before `index`.
    pub(super) fn remove_before(&mut self, index: LogIndex) {
        self.recent.drain(..self.recent_before(index));
        self.chunks.drain(..self.chunks_before(index));
        if let Some(first) = self.chunks.front_mut() {
            first.total += first.item.bytes_before(index);
            first.item.remove_before(index);
        }
        shrink(&mut self.recent, OFFLOAD_BATCH_ENTRIES);
        shrink(&mut self.chunks, 0);
    }

    /// Returns a copy in which each configuration change is a no-op.
    pub(super) fn without_conf_changes(&self) -> Entries {
        let no_op = |entry: &Entry| Entry { index: entry.index, term: entry.term, ..Entry::default() };
        let mut copy = Entries::default();
        for chunk in self.chunks() {
            if chunk.has_conf_changes() {
                for entry in chunk.entries_from(LogIndex::ZERO) {
                    copy.push_chunk(Chunk::of(no_op(&entry)));
                }
            } else {
                copy.push_chunk(chunk.clone());
            }
        }
        for entry in self.recent() {
            copy.push(if entry.entry_type == EntryType::EntryNormal { entry.clone() } else { no_op(entry) });
        }
        copy
    }
}
