//! [`SlicedArray`], the large encoding of arrays: an ordered map from slice numbers to slices.

use super::slice::{Capacity, Cell, Slice};
use super::{ArrayLimits, IndexRange, visit_all};
use crate::value::ListpackValue;
use aikv_collections::defrag::rebuild_map;
use aikv_collections::size_class;
use aikv_sys::defrag::Defragger;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// Approximate memory that the `BTreeMap` uses per slice. The size is doubled because the map's nodes are
/// only a little more than half full.
const MAP_BYTES_PER_SLICE: usize = 2 * size_of::<(u64, Slice)>();

/// The rule that splits an index into a slice number and an offset.
#[derive(Clone, Copy)]
struct Slicing {
    offset_bits: u32,
}

impl Slicing {
    fn slice_size(self) -> usize {
        1 << self.offset_bits
    }

    fn number(self, index: u64) -> u64 {
        index >> self.offset_bits
    }

    fn offset(self, index: u64) -> usize {
        index as usize & (self.slice_size() - 1)
    }

    fn index(self, number: u64, offset: usize) -> u64 {
        number << self.offset_bits | offset as u64
    }

    fn numbers(self, range: IndexRange) -> RangeInclusive<u64> {
        self.number(range.low)..=self.number(range.high)
    }

    /// Returns the part of `range` that lies in the slice `number`.
    fn offsets(self, range: IndexRange, number: u64) -> Range<usize> {
        let (first, last) = (self.index(number, 0), self.index(number, self.slice_size() - 1));
        self.offset(range.low.max(first))..self.offset(range.high.min(last)) + 1
    }
}

/// The statistics of `ARINFO`.
#[derive(Default)]
pub struct SliceStats {
    /// Number of indexes that one slice covers.
    pub slice_size: usize,
    /// Number of slices in the dense encoding.
    pub dense_slices: usize,
    /// The total capacity of the dense slices.
    pub dense_capacity: usize,
    /// Number of elements in the dense slices.
    pub dense_elements: usize,
    /// Number of slices in the sparse encoding.
    pub sparse_slices: usize,
    /// The total capacity of the sparse slices.
    pub sparse_capacity: usize,
}

/// The large encoding of an array. Only the slices of the index range that hold elements are stored.
#[derive(Clone)]
pub struct SlicedArray {
    /// No slice is empty.
    slices: BTreeMap<u64, Slice>,
    slicing: Slicing,
    count: usize,
    /// The total size of the values that have their own allocation.
    value_bytes: usize,
    cursor: u64,
}

impl SlicedArray {
    pub(super) fn new(limits: &ArrayLimits) -> SlicedArray {
        let slicing = Slicing { offset_bits: limits.slice_size.ilog2() };
        SlicedArray { slices: BTreeMap::new(), slicing, count: 0, value_bytes: 0, cursor: 0 }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn cursor(&self) -> u64 {
        self.cursor
    }

    pub(super) fn set_cursor(&mut self, cursor: u64) {
        self.cursor = cursor;
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        let (number, slice) = self.slices.last_key_value()?;
        Some(self.slicing.index(*number, slice.last_offset()?))
    }

    #[inline]
    pub(super) fn get(&self, index: u64) -> Option<ListpackValue<'_>> {
        self.slices.get(&self.slicing.number(index))?.get(self.slicing.offset(index))
    }

    #[inline]
    pub(super) fn visit<'a>(
        &'a self,
        range: IndexRange,
        mut each: impl FnMut(u64, ListpackValue<'a>) -> bool,
    ) {
        let slicing = self.slicing;
        visit_all(self.slices.range(slicing.numbers(range)), range.direction, |(&number, slice)| {
            let offsets = slicing.offsets(range, number);
            slice.visit(offsets, range.direction, |offset, value| each(slicing.index(number, offset), value))
        });
    }

    /// Returns true if the index was unused.
    pub(super) fn set(&mut self, index: u64, value: ListpackValue<'_>, limits: &ArrayLimits) -> bool {
        let cell = Cell::new(value);
        self.value_bytes += cell.allocated_bytes();
        let slice = self.slices.entry(self.slicing.number(index)).or_insert_with(Slice::new);
        let old = slice.set(self.slicing.offset(index), cell, self.slicing.slice_size(), limits);
        match &old {
            Some(old) => self.value_bytes -= old.allocated_bytes(),
            None => self.count += 1,
        }
        old.is_none()
    }

    /// Returns the number of elements removed.
    pub(super) fn remove(&mut self, range: IndexRange, limits: &ArrayLimits) -> usize {
        let (slicing, old_count) = (self.slicing, self.count);
        let emptied = self.slices.extract_if(slicing.numbers(range), |number, slice| {
            slice.remove(slicing.offsets(range, *number), limits, |cell| {
                self.count -= 1;
                self.value_bytes -= cell.allocated_bytes();
            });
            slice.count() == 0
        });
        for slice in emptied {
            drop(slice);
        }
        old_count - self.count
    }

    pub(super) fn stats(&self) -> SliceStats {
        let mut stats = SliceStats { slice_size: self.slicing.slice_size(), ..SliceStats::default() };
        for slice in self.slices.values() {
            match slice.capacity() {
                Capacity::Sparse(capacity) => {
                    stats.sparse_slices += 1;
                    stats.sparse_capacity += capacity;
                }
                Capacity::Dense(capacity) => {
                    stats.dense_slices += 1;
                    stats.dense_capacity += capacity;
                    stats.dense_elements += slice.count();
                }
            }
        }
        stats
    }

    /// Returns the memory used, in bytes. Measures only `samples` slices and extrapolates to the rest. If
    /// `samples` is 0, measures every slice.
    pub(crate) fn memory_bytes(&self, samples: usize) -> usize {
        let slices = self.slices.len();
        let samples = if samples == 0 { slices } else { samples.min(slices) };
        let sampled_bytes: usize = self.slices.values().take(samples).map(Slice::allocated_bytes).sum();
        let bytes_per_slice = MAP_BYTES_PER_SLICE + sampled_bytes / samples.max(1);
        size_class(size_of::<SlicedArray>()) + slices * bytes_per_slice + self.value_bytes
    }

    /// Returns an upper bound of the number of allocations.
    pub(crate) fn free_effort(&self) -> usize {
        self.slices.len() + self.count.min(self.value_bytes / size_of::<u64>())
    }

    /// Defragments the first slice whose number is at least `from`. Returns the number at which to continue,
    /// or `None` after the last slice.
    pub(crate) fn defrag_step(&mut self, from: u64, defragger: &mut Defragger) -> Option<u64> {
        if from == 0 {
            rebuild_map(&mut self.slices, defragger);
        }
        let (number, slice) = self.slices.range_mut(from..).next()?;
        slice.defrag(defragger);
        Some(number + 1)
    }
}
