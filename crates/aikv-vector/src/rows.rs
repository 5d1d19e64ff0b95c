//! [`Rows`], an arena with one fixed-size row per node. It grows in chunks, so that adding a node never
//! copies more than one chunk. The chunks are shared with read views.

use crate::NodeId;
use aikv_collections::shared::{Share, Shared};

/// Maximum size of a chunk, unless a single row is larger.
const MAX_CHUNK_BYTES: usize = 64 << 10;
/// Narrow rows, such as links, get smaller chunks, because one insertion changes many of them.
const SMALL_CHUNK_BYTES: usize = 8 << 10;
/// Wide rows get larger chunks, so that a search rarely misses the cache for the list of chunks.
const ROWS_PER_CHUNK: usize = 64;

/// An array of equally wide rows, indexed by [`NodeId`].
#[derive(Clone)]
pub struct Rows<T: Share> {
    /// All chunks except the last are full, and none is empty.
    chunks: Vec<Shared<Vec<T>>>,
    /// Number of items in a row.
    width: usize,
    /// A full chunk has `1 << shift` rows.
    shift: u32,
    len: usize,
}

impl<T: Share> Share for Rows<T> {
    fn share(&self) -> Self {
        Rows { chunks: self.chunks.share(), ..*self }
    }
}

impl<T: Share + Copy + Default> Rows<T> {
    /// Creates an empty array with `width` items per row.
    pub fn new(width: usize) -> Self {
        let row_bytes = (width * size_of::<T>()).max(1);
        let chunk_bytes = (ROWS_PER_CHUNK * row_bytes).clamp(SMALL_CHUNK_BYTES, MAX_CHUNK_BYTES);
        let shift = (chunk_bytes / row_bytes).max(1).ilog2();
        Rows { chunks: Vec::new(), width, shift, len: 0 }
    }

    /// Returns the rows as they are now, without copying them. See [`Shared::read_view`].
    pub fn read_view(&self) -> Self {
        Rows { chunks: self.chunks.iter().map(Shared::read_view).collect(), ..*self }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns true if `id` has a row, even if its node has been removed.
    #[inline]
    pub fn contains(&self, id: NodeId) -> bool {
        id.index() < self.len
    }

    #[inline]
    fn offset(&self, id: NodeId) -> usize {
        (id.index() & ((1 << self.shift) - 1)) * self.width
    }

    /// Returns the row of `id`, which must exist.
    #[inline]
    pub fn row(&self, id: NodeId) -> &[T] {
        &self.chunks[id.index() >> self.shift][self.offset(id)..][..self.width]
    }

    /// Returns the row of `id`, which must exist, and the rows that follow it in memory.
    #[inline]
    pub(crate) fn rest_of_chunk(&self, id: NodeId) -> &[T] {
        &self.chunks[id.index() >> self.shift][self.offset(id)..]
    }

    #[inline]
    pub(crate) fn row_mut(&mut self, id: NodeId) -> &mut [T] {
        let offset = self.offset(id);
        &mut self.chunks[id.index() >> self.shift].make_mut()[offset..][..self.width]
    }

    /// Overwrites a row, or appends one if `id` is the next ID.
    pub fn set(&mut self, id: NodeId, items: &[T]) {
        if id.index() == self.len {
            self.push();
        }
        self.row_mut(id).copy_from_slice(items);
    }

    /// Appends a row of default items and returns its ID.
    pub(crate) fn push(&mut self) -> NodeId {
        let index = self.len >> self.shift;
        if index == self.chunks.len() {
            self.chunks.push(Shared::default());
        }
        let chunk = self.chunks[index].make_mut();
        if chunk.len() == chunk.capacity() {
            let missing = (self.width << self.shift) - chunk.len();
            // A large array gets whole chunks at once, which saves copying each row as its chunk grows.
            chunk.reserve_exact(chunk.len().max(self.len.div_ceil(8).max(1) * self.width).min(missing));
        }
        chunk.resize(chunk.len() + self.width, T::default());
        self.len += 1;
        NodeId(self.len as u32 - 1)
    }

    /// Removes a row and moves the last row into its place.
    pub fn swap_remove(&mut self, id: NodeId) {
        let last = NodeId(self.len as u32 - 1);
        let moved = self.row(last).to_vec();
        self.row_mut(id).copy_from_slice(&moved);
        match self.offset(last) {
            0 => drop(self.chunks.pop()),
            offset => self.chunks[last.index() >> self.shift].make_mut().truncate(offset),
        }
        self.len -= 1;
    }

    /// Returns the heap size, including chunks that are shared.
    pub fn memory_bytes(&self) -> usize {
        let full_items = self.chunks.len().saturating_sub(1) * (self.width << self.shift);
        let items = full_items + self.chunks.last().map_or(0, |chunk| chunk.capacity());
        items * size_of::<T>()
            + self.chunks.capacity() * size_of::<Shared<Vec<T>>>()
            + self.chunks.len() * Shared::<Vec<T>>::BLOCK_BYTES
    }
}
