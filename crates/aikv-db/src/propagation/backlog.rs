//! Storage for the replication stream, including the backlog. There is only one copy of the bytes, in
//! reference-counted blocks, and readers receive views of those blocks.

use super::ReplOffset;
use aikv_collections::append_block::{AppendBlock, BlockSlice};
use aikv_sys::alloc::headroom;
use aikv_sys::alloc::ledger::{BacklogMemory, BufferMemory};
use std::collections::VecDeque;

/// Default block size. A block is larger if one execution unit needs more.
const BLOCK_BYTES: usize = 64 * 1024;
const MIN_BLOCK_BYTES: usize = 16 * 1024;
/// The least memory for which the tail of a block is copied.
const MIN_CUT_BYTES: usize = 1 << 20;
/// Maximum number of released blocks kept for reuse.
const MAX_SPARE_BLOCKS: usize = 2;
/// Minimum distance between two recorded boundaries of execution units. AOF annotations may be inserted only
/// at such a boundary.
pub(super) const UNIT_END_INTERVAL_BYTES: u64 = 4096;

/// The part of the replication stream that is in memory, from `start()` to `end()`.
#[derive(Default)]
pub(super) struct ReplBuffer {
    blocks: VecDeque<Block>,
    end: ReplOffset,
    /// Offsets at which execution units end, at least [`UNIT_END_INTERVAL_BYTES`] apart.
    unit_ends: VecDeque<ReplOffset>,
    spares: Vec<AppendBlock>,
    /// Size of new blocks; 0 selects [`BLOCK_BYTES`].
    block_bytes: usize,
    /// The memory of `blocks`.
    blocks_bytes: usize,
    /// The size of the backlog, which counts toward `maxmemory`.
    backlog_bytes: usize,
    backlog_memory: BacklogMemory,
    /// The memory of the two lists. Each block is in the ledger by itself.
    list_memory: BufferMemory,
}

struct Block {
    start: ReplOffset,
    writer: AppendBlock,
}

impl Block {
    fn end(&self) -> ReplOffset {
        self.start + self.writer.len() as u64
    }
}

impl ReplBuffer {
    /// Discards all bytes. The next appended byte has the given offset.
    pub(crate) fn restart_at(&mut self, offset: ReplOffset) {
        let ReplBuffer { block_bytes, backlog_bytes, .. } = *self;
        *self = ReplBuffer { end: offset, block_bytes, backlog_bytes, ..ReplBuffer::default() };
    }

    /// Chooses a block size that is small relative to the backlog, so that trimming frees memory in small
    /// steps.
    pub(crate) fn fit_blocks_to_backlog(&mut self, backlog_bytes: u64) {
        self.block_bytes = (backlog_bytes as usize / 16).clamp(MIN_BLOCK_BYTES, BLOCK_BYTES);
        self.backlog_bytes = backlog_bytes as usize;
        self.spares.clear();
        self.count_memory();
    }

    fn block_bytes(&self) -> usize {
        if self.block_bytes == 0 { BLOCK_BYTES } else { self.block_bytes }
    }

    /// Returns the offset after the last byte.
    #[inline]
    pub(super) fn end(&self) -> ReplOffset {
        self.end
    }

    /// Returns the offset of the oldest byte in memory.
    pub(super) fn start(&self) -> ReplOffset {
        self.blocks.front().map_or(self.end, |block| block.start)
    }

    /// Appends a complete execution unit.
    #[inline]
    pub(super) fn append(&mut self, bytes: &[u8]) {
        let rest = match self.blocks.back_mut() {
            Some(block) => block.writer.append(bytes),
            None => bytes,
        };
        if !rest.is_empty() {
            self.append_block(self.end + (bytes.len() - rest.len()) as u64, rest);
        }
        self.end_unit(bytes.len());
    }

    /// Like [`ReplBuffer::append`], but takes over the allocation.
    #[cold]
    pub(super) fn adopt(&mut self, bytes: Vec<u8>) {
        let len = bytes.len();
        self.push_block(self.end, AppendBlock::from_vec(bytes));
        self.end_unit(len);
    }

    #[inline]
    fn end_unit(&mut self, len: usize) {
        self.end += len as u64;
        if self.end - self.unit_ends.back().copied().unwrap_or(self.start()) >= UNIT_END_INTERVAL_BYTES {
            self.unit_ends.push_back(self.end);
            self.count_memory();
        }
    }

    fn append_block(&mut self, start: ReplOffset, bytes: &[u8]) {
        let free = self.spares.iter_mut().position(|spare| bytes.len() <= spare.capacity() && spare.clear());
        let mut writer = match free {
            Some(at) => self.spares.swap_remove(at),
            None => AppendBlock::new(bytes.len().max(self.block_bytes())),
        };
        let rest = writer.append(bytes);
        assert!(rest.is_empty(), "the new block must fit the bytes");
        self.push_block(start, writer);
    }

    fn push_block(&mut self, start: ReplOffset, writer: AppendBlock) {
        self.blocks_bytes += writer.memory_bytes();
        self.blocks.push_back(Block { start, writer });
        self.count_memory();
    }

    /// Returns up to `max` contiguous bytes starting at `from`, stopping at the next recorded unit boundary.
    /// The returned `bool` is true if the view ends at such a boundary or at the end of the buffer. Returns
    /// `None` if `from` is the end.
    pub(super) fn read(&self, from: ReplOffset, max: usize) -> Option<(BlockSlice, bool)> {
        let at = self.blocks.partition_point(|block| block.end() <= from);
        let block = self.blocks.get(at)?;
        let next_boundary = self.unit_ends.partition_point(|end| *end <= from);
        let unit_end = self.unit_ends.get(next_boundary).copied().unwrap_or(self.end);
        let end = unit_end.min(block.end()).min(from + max as u64);
        let offset = |position: ReplOffset| (position - block.start) as usize;
        Some((block.writer.view(offset(from)..offset(end)), end == unit_end))
    }

    /// Frees the blocks that end at or before the offset `before`.
    pub(super) fn trim(&mut self, before: ReplOffset) {
        let (normal_size, old_bytes) = (self.block_bytes(), self.blocks_bytes);
        while self.blocks.len() > 1 && self.blocks[0].end() <= before {
            let block = self.blocks.pop_front().expect("length was checked");
            self.blocks_bytes -= block.writer.memory_bytes();
            if self.spares.len() < MAX_SPARE_BLOCKS && block.writer.capacity() == normal_size {
                self.spares.push(block.writer);
            }
        }
        // The last block is normally kept for appending, unless it is oversized.
        if self.blocks.front().is_some_and(|s| s.end() <= before && s.writer.capacity() > normal_size) {
            self.blocks.clear();
            self.blocks_bytes = 0;
        }
        if self.blocks_bytes != old_bytes {
            self.count_memory();
        }
        let start = self.start();
        while self.unit_ends.len() > 1 && self.unit_ends[0] <= start {
            self.unit_ends.pop_front();
        }
    }

    /// Replaces an oversized first block with a copy of its bytes from `from`, if all sinks have read it,
    /// which they have up to `read`. A cut at least halves the block, so all cuts copy less than its size.
    pub(super) fn cut_first_block(&mut self, from: ReplOffset, read: ReplOffset) {
        let Some(block) = self.blocks.front_mut() else { return };
        if block.end() > read || !(block.start..block.end()).contains(&from) {
            return;
        }
        let (head_bytes, tail_bytes) = ((from - block.start) as usize, (block.end() - from) as usize);
        if head_bytes < tail_bytes.max(MIN_CUT_BYTES) || tail_bytes > headroom::for_request(0) {
            return;
        }
        let writer = AppendBlock::from_vec(block.writer.view(head_bytes..block.writer.len()).to_vec());
        self.blocks_bytes -= block.writer.memory_bytes() - writer.memory_bytes();
        *block = Block { start: from, writer };
        self.count_memory();
    }

    /// Returns the memory used, including spare blocks.
    pub(crate) fn memory_bytes(&self) -> usize {
        let spare_bytes: usize = self.spares.iter().map(AppendBlock::memory_bytes).sum();
        self.blocks_bytes + spare_bytes + self.list_memory.bytes()
    }

    fn count_memory(&mut self) {
        self.list_memory.set(self.blocks.capacity() * size_of::<Block>() + self.unit_ends.capacity() * 8);
        self.backlog_memory.set(self.memory_bytes().min(self.backlog_bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::Rng;

    #[test]
    fn random_reads_return_appended_bytes_after_trimming() {
        let mut rng = Rng::from_seed(3);
        let mut buffer = ReplBuffer::default();
        buffer.restart_at(ReplOffset(1000));
        let (mut all, mut ends, mut released) = (Vec::new(), vec![0], 0);
        for _ in 0..2000 {
            let length = if rng.below(200) == 0 { 200_000 } else { 1 + rng.below(300) as usize };
            let unit: Vec<u8> = (0..length).map(|i| (i + all.len()) as u8).collect();
            buffer.append(&unit);
            all.extend_from_slice(&unit);
            ends.push(all.len());
            let from = released + rng.below((all.len() - released + 1) as u64) as usize;
            let mut at = from;
            while let Some((view, ends_unit)) =
                buffer.read(ReplOffset(1000 + at as u64), 1 + rng.below(9000) as usize)
            {
                assert_eq!(&*view, &all[at..at + view.len()]);
                at += view.len();
                assert!(!ends_unit || ends.binary_search(&at).is_ok(), "{at}");
            }
            assert_eq!(at, all.len());
            if rng.below(10) == 0 {
                released = from;
                buffer.trim(ReplOffset(1000 + from as u64));
                assert!(buffer.start() <= ReplOffset(1000 + from as u64));
            }
        }
        buffer.trim(buffer.end());
        assert!(buffer.memory_bytes() <= 4 * BLOCK_BYTES);
    }
}
