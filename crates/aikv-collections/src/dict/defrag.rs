//! Incremental active defragmentation of a table's directory, segments and elements. Only addresses change;
//! every element keeps its position in the table. A table that shares pieces with read views is skipped.

use super::handle::{DictElement, DictMut};
use super::scan::{CURSOR_BITS, next_bucket_cursor, next_segment_cursor};
use super::segment::{CACHE_LINE, Segment, home, slot_address, window};
use super::{Dict, LanePosition};
use crate::defrag::defrag_vec;
use crate::prefetch;
use aikv_sys::defrag::Defragger;

/// Prefetch distance for elements, in buckets.
const PREFETCH_DISTANCE: u32 = 2;

impl<E: DictElement> Dict<E> {
    /// Defragments one bucket by calling the `each` callback on the bucket's elements (up to 8). At the first
    /// bucket of a segment, the call also moves the segment. At cursor 0, the call also moves the directory.
    /// Returns the next cursor; 0 is both the start and the end, as in [`Dict::scan`]. The table may change
    /// between calls, in which case a bucket may be visited twice or skipped.
    ///
    /// Moving segments and elements is safe because only the table holds their addresses. Directory words
    /// point to segments, and slot words point to elements. Both kinds of word are updated here. No element
    /// guard can exist while the table is mutably borrowed.
    pub fn defrag_step(
        &mut self,
        cursor: u64,
        defragger: &mut Defragger,
        each: &mut dyn FnMut(&mut E, &mut Defragger),
    ) -> u64 {
        if self.is_shared() {
            return 0;
        }
        let at = cursor & ((1 << CURSOR_BITS) - 1);
        if at == 0 {
            defrag_vec(&mut self.directory, defragger);
        }
        let hash = at << (64 - CURSOR_BITS);
        let Some(segment) = self.segment(hash) else { return 0 };
        let mut segment = self.segment_mut(hash, segment);
        let index = home(window(hash, segment.depth), segment.depth, segment.length);
        if index == 0 && segment.defrag(defragger) {
            self.update_directory(hash, *segment);
        }
        self.prefetch_elements(*segment, index + PREFETCH_DISTANCE);
        for lane in segment.bucket(index).occupied() {
            let word_ptr = LanePosition { segment, bucket: index, lane }.word_ptr();
            // SAFETY: the lane is occupied, and the table is mutably borrowed and has no read views.
            let mut element = unsafe { DictMut::new(self, word_ptr) };
            each(&mut element, defragger);
        }
        match next_bucket_cursor(*segment, at) {
            end if end == 1 << CURSOR_BITS => 0,
            next => next,
        }
    }

    /// Moves one segment without touching its elements. Cursors work as in [`Dict::defrag_step`].
    pub fn defrag_segment(&mut self, cursor: u64, defragger: &mut Defragger) -> u64 {
        if self.is_shared() {
            return 0;
        }
        let hash = cursor << (64 - CURSOR_BITS);
        let Some(segment) = self.segment(hash) else { return 0 };
        let mut segment = self.segment_mut(hash, segment);
        if segment.defrag(defragger) {
            self.update_directory(hash, *segment);
        }
        next_segment_cursor(*segment, cursor) & ((1 << CURSOR_BITS) - 1)
    }

    /// Prefetches the elements that an iteration reaches next. Elements are separate allocations and can be
    /// anywhere in memory.
    #[inline]
    pub(super) fn prefetch_ahead(&self, index: usize, bucket: u32) {
        if let Some(segment) = self.segment_at(index) {
            if bucket == 0 {
                for first in 0..PREFETCH_DISTANCE {
                    self.prefetch_elements(segment, first);
                }
            }
            self.prefetch_elements(segment, bucket + PREFETCH_DISTANCE);
        }
    }

    pub(super) fn prefetch_elements(&self, segment: Segment, index: u32) {
        if index < segment.length {
            let bucket = segment.bucket(index);
            for lane in bucket.occupied() {
                let address = slot_address(bucket.words[lane as usize]).as_ptr();
                prefetch(address);
                // Most elements extend into the next cache line.
                prefetch(address.wrapping_add(CACHE_LINE));
            }
        }
    }
}
