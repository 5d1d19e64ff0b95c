//! Hiding the memory latency of lookups to come: directory word, buckets and element are fetched in stages,
//! each for many lookups before the next. Changes nothing, and looks at no key.

use super::segment::slot_address;
use super::{Dict, Ref, Slot};
use crate::collections::prefetch;
use std::ptr;

/// Lookups that are fetched together: enough to overlap, few enough for their memory to stay in the
/// first-level cache until it is used.
pub const LOOKUPS_AHEAD: usize = 16;

/// Two cache lines that belong together.
type Lines = [*const u8; 2];

impl<E: Slot> Dict<E> {
    /// All stages for up to [`LOOKUPS_AHEAD`] hashes in their tables; `reach` as in [`Dict::prefetch_entry`].
    /// Gives the likely elements.
    #[inline(always)]
    pub fn prefetch_all<'a>(
        lookups: impl Iterator<Item = (&'a Self, u64)> + Clone,
        reach: usize,
    ) -> [Option<Ref<'a, E>>; LOOKUPS_AHEAD] {
        lookups.clone().for_each(|(table, hash)| table.prefetch_bucket(hash));
        // Addresses first, then the fetches in a row: only those that stand close together look for their
        // pages at the same time. A twentieth of a GET.
        let (mut lines, mut count) = ([[ptr::null(); 2]; LOOKUPS_AHEAD], 0);
        let mut elements = [None; LOOKUPS_AHEAD];
        for (((table, hash), lines), element) in lookups.zip(&mut lines).zip(&mut elements) {
            (*lines, *element) = table.element_lines(hash, reach);
            count += 1;
        }
        lines[..count].iter().copied().for_each(fetch);
        elements
    }

    /// First stage.
    #[inline]
    pub fn prefetch_directory(&self, hash: u64) {
        prefetch(self.directory.as_ptr().wrapping_add(self.index(self.own(hash))));
    }

    /// Second stage, when the directory word has arrived: fetches the home bucket, and the next one, where
    /// most of those lie that found it full.
    #[inline(always)]
    pub fn prefetch_bucket(&self, hash: u64) {
        if let Some((segment, _, home)) = self.spot(hash) {
            prefetch(segment.bucket_ptr(home).as_ptr());
            prefetch(segment.bucket_ptr(segment.after(home)).as_ptr());
        }
    }

    /// For an element that is not there yet: its buckets, and the counts of the segment.
    #[inline]
    pub fn prefetch_insertion(&self, hash: u64) {
        self.prefetch_bucket(hash);
        prefetch(self.header_line(hash));
    }

    /// Third stage, when the buckets have arrived: fetches the likely element, with the second line where
    /// its first `reach` bytes (at most 64) cross into it. Where there is none, an insertion will count.
    #[inline]
    pub fn prefetch_entry(&self, hash: u64, reach: usize) {
        fetch(self.element_lines(hash, reach).0);
    }

    #[inline(always)]
    fn header_line(&self, hash: u64) -> *const u8 {
        self.spot(hash).map_or(ptr::null(), |(segment, ..)| ptr::from_ref(segment.header()).cast())
    }

    #[inline(always)]
    fn element_lines(&self, hash: u64, reach: usize) -> (Lines, Option<Ref<'_, E>>) {
        let Some(found) = self.find(hash, |_| true) else { return ([self.header_line(hash); 2], None) };
        let address = slot_address(found.word()).as_ptr().cast_const();
        // SAFETY: a found lane is occupied, and the loan borrows the table.
        ([address, address.wrapping_add(reach)], Some(unsafe { Ref::new(found.word()) }))
    }
}

#[inline(always)]
fn fetch(lines: Lines) {
    lines.into_iter().for_each(prefetch);
}
