//! Prefetching for batches of lookups. The directory word, the buckets and the element are prefetched in
//! stages. Each stage runs for the entire batch before the next, so that the cache misses overlap.
//! A prefetch never modifies the table or compares keys.

use super::segment::slot_address;
use super::{Dict, DictElement, DictRef};
use crate::prefetch;
use std::ptr;

/// Number of lookups prefetched together: enough to overlap their cache misses, and few enough that the data
/// stays in the L1 cache until it is used.
pub const PREFETCH_BATCH_SIZE: usize = 16;

/// Addresses of two cache lines to prefetch for one element.
type CacheLines = [*const u8; 2];

impl<E: DictElement> Dict<E> {
    /// Prefetches buckets and elements for up to [`PREFETCH_BATCH_SIZE`] lookups and returns the likely
    /// element for each lookup. The likely element is the first one whose stored hash bits match the lookup's
    /// hash. Keys are not compared, so this element may have a different key. See [`Dict::prefetch_entry`]
    /// for `span`.
    #[inline(always)]
    pub fn prefetch_all<'a>(
        lookups: impl Iterator<Item = (&'a Self, u64)> + Clone,
        span: usize,
    ) -> [Option<DictRef<'a, E>>; PREFETCH_BATCH_SIZE] {
        for (table, hash) in lookups.clone() {
            table.prefetch_bucket(hash);
        }
        // Compute all addresses first, and then issue the prefetches back to back. The CPU overlaps the page
        // walks of prefetches only if they are issued in quick succession. This saves about 5% of a GET.
        let (mut lines, mut count) = ([[ptr::null(); 2]; PREFETCH_BATCH_SIZE], 0);
        let mut elements = [None; PREFETCH_BATCH_SIZE];
        for (((table, hash), lines), element) in lookups.zip(&mut lines).zip(&mut elements) {
            (*lines, *element) = table.element_lines(hash, span);
            count += 1;
        }
        for line in lines[..count].iter().copied() {
            prefetch_lines(line);
        }
        elements
    }

    /// Inserts about `count` elements, which must differ from each other and from those of the table. For a
    /// table that exceeds the CPU caches, this is about twice as fast as [`Dict::insert_new`].
    pub fn extend_distinct(&mut self, count: usize, elements: impl IntoIterator<Item = E>) {
        self.reserve(count);
        let (mut elements, mut batch) = (elements.into_iter(), Vec::with_capacity(PREFETCH_BATCH_SIZE));
        loop {
            batch
                .extend(elements.by_ref().take(PREFETCH_BATCH_SIZE).map(|element| (element.hash(), element)));
            if batch.is_empty() {
                return;
            }
            for (hash, _) in &batch {
                self.prefetch_insertion(*hash);
            }
            for (hash, element) in batch.drain(..) {
                self.insert_new(hash, element);
            }
        }
    }

    /// Stage 1: prefetches the directory word.
    #[inline]
    pub fn prefetch_directory(&self, hash: u64) {
        prefetch(self.directory.as_ptr().wrapping_add(self.index(self.seeded(hash))));
    }

    /// Stage 2, once the directory word is cached: prefetches the home bucket and the next bucket, which
    /// holds most of the elements that overflow from the home bucket.
    #[inline(always)]
    pub fn prefetch_bucket(&self, hash: u64) {
        if let Some((segment, _, home)) = self.locate(hash) {
            prefetch(segment.bucket_ptr(home).as_ptr());
            prefetch(segment.bucket_ptr(segment.next_bucket(home)).as_ptr());
        }
    }

    /// Prefetches the buckets and the segment header for an element that is about to be inserted.
    #[inline]
    pub fn prefetch_insertion(&self, hash: u64) {
        self.prefetch_bucket(hash);
        prefetch(self.header_line(hash));
    }

    /// Stage 3, once the buckets are cached: prefetches the likely element. If the element's first `span`
    /// bytes (at most 64) cross a cache line boundary, prefetches both lines. If no element has matching hash
    /// bits, prefetches the segment header that an insertion would update.
    #[inline]
    pub fn prefetch_entry(&self, hash: u64, span: usize) {
        prefetch_lines(self.element_lines(hash, span).0);
    }

    #[inline(always)]
    fn header_line(&self, hash: u64) -> *const u8 {
        self.locate(hash).map_or(ptr::null(), |(segment, ..)| ptr::from_ref(segment.header()).cast())
    }

    #[inline(always)]
    fn element_lines(&self, hash: u64, span: usize) -> (CacheLines, Option<DictRef<'_, E>>) {
        let Some(found) = self.find(hash, |_| true) else { return ([self.header_line(hash); 2], None) };
        let address = slot_address(found.word()).as_ptr().cast_const();
        // SAFETY: the lane is occupied, and the guard borrows the table.
        ([address, address.wrapping_add(span)], Some(unsafe { DictRef::new(found.word()) }))
    }
}

#[inline(always)]
fn prefetch_lines(lines: CacheLines) {
    for line in lines {
        prefetch(line);
    }
}
