//! [`Rows`], an arena with one fixed-size row per node. It grows in chunks, so that adding a node never
//! copies more than one chunk.

use crate::NodeId;

/// Maximum size of a chunk, unless a single row is larger.
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct Rows<T> {
    /// All chunks except the last are full, and none is empty.
    chunks: Vec<Vec<T>>,
    /// Number of items in a row.
    width: usize,
    /// A full chunk has `1 << shift` rows.
    shift: u32,
    len: usize,
}

impl<T: Copy + Default> Rows<T> {
    pub(crate) fn new(width: usize) -> Self {
        let shift = (CHUNK_BYTES / (width * size_of::<T>()).max(1)).max(1).ilog2();
        Rows { chunks: Vec::new(), width, shift, len: 0 }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    fn offset(&self, id: NodeId) -> usize {
        (id.index() & ((1 << self.shift) - 1)) * self.width
    }

    #[inline]
    pub(crate) fn row(&self, id: NodeId) -> &[T] {
        &self.chunks[id.index() >> self.shift][self.offset(id)..][..self.width]
    }

    #[inline]
    pub(crate) fn row_mut(&mut self, id: NodeId) -> &mut [T] {
        let offset = self.offset(id);
        &mut self.chunks[id.index() >> self.shift][offset..][..self.width]
    }

    /// Appends a row of default items.
    pub(crate) fn push(&mut self) {
        let index = self.len >> self.shift;
        if index == self.chunks.len() {
            self.chunks.push(Vec::new());
        }
        let chunk = &mut self.chunks[index];
        if chunk.len() == chunk.capacity() {
            let missing = (self.width << self.shift) - chunk.len();
            chunk.reserve_exact(chunk.len().max(self.width).min(missing));
        }
        chunk.resize(chunk.len() + self.width, T::default());
        self.len += 1;
    }

    /// Removes a row and moves the last row into its place.
    pub(crate) fn swap_remove(&mut self, id: NodeId) {
        let last = NodeId(self.len as u32 - 1);
        let moved = self.row(last).to_vec();
        self.row_mut(id).copy_from_slice(&moved);
        match self.offset(last) {
            0 => drop(self.chunks.pop()),
            offset => self.chunks[last.index() >> self.shift].truncate(offset),
        }
        self.len -= 1;
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let full_items = self.chunks.len().saturating_sub(1) * (self.width << self.shift);
        let items = full_items + self.chunks.last().map_or(0, Vec::capacity);
        items * size_of::<T>() + self.chunks.capacity() * size_of::<Vec<T>>()
    }
}
