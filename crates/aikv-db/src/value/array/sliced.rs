//! [`SlicedArray`], the large encoding of arrays: an ordered map from slice numbers to slices.

use super::slice::{Capacity, Cell, Slice};
use super::{ArrayLimits, IndexRange, visit_all};
use crate::value::ListpackValue;
use aikv_collections::shared::{Share, Shared, SharedMap};
use aikv_collections::size_class;
use aikv_sys::defrag::Defragger;
use std::ops::{Range, RangeInclusive};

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
    slices: SharedMap<u64, Shared<Slice>>,
    slicing: Slicing,
    count: usize,
    /// The total size of the values that have their own allocation.
    value_bytes: usize,
    cursor: u64,
}

impl Share for SlicedArray {
    fn share(&self) -> SlicedArray {
        SlicedArray { slices: self.slices.share(), ..*self }
    }
}

impl SlicedArray {
    pub(super) fn new(limits: &ArrayLimits) -> SlicedArray {
        let slicing = Slicing { offset_bits: limits.slice_size.ilog2() };
        SlicedArray { slices: SharedMap::new(), slicing, count: 0, value_bytes: 0, cursor: 0 }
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
        let (number, slice) = self.slices.last()?;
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
        let number = self.slicing.number(index);
        let slice = match self.slices.get_mut(&number) {
            Some(slice) => slice,
            None => {
                self.slices.insert(number, Shared::new(Slice::new()));
                self.slices.get_mut(&number).expect("the slice was just inserted")
            }
        };
        let old = slice.make_mut().set(self.slicing.offset(index), cell, self.slicing.slice_size(), limits);
        match &old {
            Some(old) => self.value_bytes -= old.allocated_bytes(),
            None => self.count += 1,
        }
        old.is_none()
    }

    /// Returns the number of elements removed.
    pub(super) fn remove(&mut self, range: IndexRange, limits: &ArrayLimits) -> usize {
        let (old_count, mut numbers) = (self.count, self.slicing.numbers(range));
        while !numbers.is_empty()
            && let Some((&number, _)) = self.slices.range(numbers.clone()).next()
        {
            self.remove_in_slice(number, self.slicing.offsets(range, number), limits);
            numbers = number + 1..=*numbers.end();
        }
        old_count - self.count
    }

    fn remove_in_slice(&mut self, number: u64, offsets: Range<usize>, limits: &ArrayLimits) {
        // A slice that is removed as a whole need not be copied first.
        if offsets.len() < self.slicing.slice_size() {
            let slice = self.slices.get_mut(&number).expect("the slice exists").make_mut();
            slice.remove(offsets, limits, |cell| {
                self.count -= 1;
                self.value_bytes -= cell.allocated_bytes();
            });
            if slice.count() > 0 {
                return;
            }
        }
        let slice = self.slices.remove(&number).expect("the slice exists");
        self.count -= slice.count();
        self.value_bytes -= slice.value_bytes();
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
        let sampled_bytes: usize =
            self.slices.values().take(samples).map(|slice| slice.allocated_bytes()).sum();
        let bytes_per_slice = Shared::<Slice>::BLOCK_BYTES + sampled_bytes / samples.max(1);
        size_class(size_of::<SlicedArray>())
            + self.slices.memory_bytes()
            + slices * bytes_per_slice
            + self.value_bytes
    }

    /// Returns an upper bound of the number of allocations.
    pub(crate) fn free_effort(&self) -> usize {
        self.slices.len() + self.count.min(self.value_bytes / size_of::<u64>())
    }

    /// Defragments the first slice whose number is at least `from`. Returns the number at which to continue,
    /// or `None` after the last slice.
    pub(crate) fn defrag_step(&mut self, from: u64, defragger: &mut Defragger) -> Option<u64> {
        if from == 0 {
            self.slices.defrag(defragger);
        }
        self.slices.defrag_values(from, 1, |slice| {
            if let Some(slice) = slice.defrag(defragger) {
                slice.defrag(defragger);
            }
        })
    }
}
