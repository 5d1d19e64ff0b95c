//! Arrays with one value per document.

use super::DocId;

const CHUNK_LEN: usize = 1024;

/// Maps document IDs to values. The array grows in chunks, so that no write copies all of it. A chunk that
/// has only default values uses no memory.
#[derive(Default)]
pub(crate) struct Column<T> {
    chunks: Vec<Chunk<T>>,
    capacity: usize,
}

/// The cells of a range of consecutive document IDs.
#[derive(Default)]
struct Chunk<T> {
    cells: Vec<T>,
    /// The number of cells that differ from the default.
    used: usize,
}

impl<T: Default + PartialEq> Column<T> {
    /// `None` is equivalent to the default value.
    #[inline]
    pub(crate) fn get(&self, id: DocId) -> Option<&T> {
        self.chunks.get(id.index() / CHUNK_LEN)?.cells.get(id.index() % CHUNK_LEN)
    }

    #[inline]
    pub(crate) fn copied(&self, id: DocId) -> T
    where
        T: Copy,
    {
        self.get(id).copied().unwrap_or_default()
    }

    /// Returns the previous value.
    pub(crate) fn set(&mut self, id: DocId, value: T) -> T {
        let is_used = value != T::default();
        if !is_used && self.get(id).is_none() {
            return value;
        }
        let (number, offset) = (id.index() / CHUNK_LEN, id.index() % CHUNK_LEN);
        if self.chunks.len() <= number {
            self.chunks.resize_with(number + 1, Chunk::default);
        }
        let chunk = &mut self.chunks[number];
        self.capacity -= chunk.cells.capacity();
        if chunk.cells.len() <= offset {
            chunk.cells.reserve_exact((offset + 1).next_power_of_two() - chunk.cells.len());
            chunk.cells.resize_with(offset + 1, T::default);
        }
        let previous = std::mem::replace(&mut chunk.cells[offset], value);
        chunk.used = chunk.used + usize::from(is_used) - usize::from(previous != T::default());
        if chunk.used == 0 {
            chunk.cells = Vec::new();
        }
        self.capacity += chunk.cells.capacity();
        previous
    }

    pub(crate) fn take(&mut self, id: DocId) -> T {
        self.set(id, T::default())
    }

    /// Returns true if more than a third of the allocated cells would be unused with `len` values.
    pub(crate) fn is_sparse_for(&self, len: usize) -> bool {
        self.capacity > len + len / 2 + CHUNK_LEN
    }

    /// Returns the memory of the column, without the heap allocations of its values.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.capacity * size_of::<T>() + self.chunks.capacity() * size_of::<Chunk<T>>()
    }
}

/// The values of one field in one document. A single value needs no allocation.
#[derive(PartialEq)]
pub(crate) enum Values<T> {
    One(T),
    Many(Box<[T]>),
}

impl<T> Values<T> {
    pub(crate) fn new(values: Vec<T>) -> Values<T> {
        match <[T; 1]>::try_from(values) {
            Ok([value]) => Values::One(value),
            Err(values) => Values::Many(values.into()),
        }
    }

    #[inline]
    pub(crate) fn as_slice(&self) -> &[T] {
        match self {
            Values::One(value) => std::slice::from_ref(value),
            Values::Many(values) => values,
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Values::One(_) => 0,
            Values::Many(values) => size_of_val(&**values),
        }
    }
}

impl<T> Default for Values<T> {
    fn default() -> Values<T> {
        Values::Many(Box::default())
    }
}

/// Estimates the memory of a B-tree with `len` entries of type `T`. The estimate assumes that the nodes are
/// about 60% full.
pub(crate) fn btree_bytes<T>(len: usize) -> usize {
    len * size_of::<T>() * 7 / 4
}
