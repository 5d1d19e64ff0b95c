//! [`SharedVec`], an array that is divided into shared pages.

use super::{Share, Shared};
use crate::defrag::defrag_vec;
use aikv_sys::defrag::Defragger;
use std::mem::take;
use std::ops::{Index, IndexMut, Range};

/// An array with `PAGE_LEN` items per page. The default suits items that own some heap memory. An array
/// of a fixed length can stay in one piece up to `FLAT_PAGES` pages, which makes its accesses cheaper.
#[derive(Clone, Debug)]
pub struct SharedVec<T: Share, const PAGE_LEN: usize = 128, const FLAT_PAGES: usize = 1>(Storage<T>);

#[derive(Clone, Debug)]
enum Storage<T: Share> {
    /// Counts as one page. It is copied by `share`, and needs no more memory than a vector.
    Flat(Vec<T>),
    /// All pages except the last are full, and none is empty.
    Paged(Box<[Shared<Vec<T>>]>),
}

impl<T: Share, const PAGE_LEN: usize, const FLAT_PAGES: usize> SharedVec<T, PAGE_LEN, FLAT_PAGES> {
    /// Creates an array of `len` copies of `item`.
    pub fn filled(item: T, len: usize) -> Self {
        if len <= FLAT_PAGES * PAGE_LEN {
            return SharedVec(Storage::Flat(vec![item; len]));
        }
        let page = |start: usize| Shared::new(vec![item.clone(); PAGE_LEN.min(len - start)]);
        SharedVec(Storage::Paged((0..len).step_by(PAGE_LEN).map(page).collect()))
    }

    /// Returns the number of items.
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Flat(items) => items.len(),
            Storage::Paged(pages) => pages.last().map_or(0, |last| (pages.len() - 1) * PAGE_LEN + last.len()),
        }
    }

    /// Returns true if there are no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the pages in order.
    #[inline]
    pub fn pages(&self) -> impl DoubleEndedIterator<Item = &[T]> + ExactSizeIterator {
        let count = if let Storage::Paged(pages) = &self.0 { pages.len() } else { 1 };
        (0..count).map(|number| &self.page(number)[..])
    }

    /// Iterates over the items in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.pages().flatten()
    }

    #[inline]
    fn page(&self, number: usize) -> &Vec<T> {
        match &self.0 {
            Storage::Flat(items) => items,
            Storage::Paged(pages) => &pages[number],
        }
    }

    /// Returns the items from `index`, which must exist, to the end of its page.
    #[inline(always)]
    pub fn page_from(&self, index: usize) -> &[T] {
        match &self.0 {
            Storage::Flat(items) => &items[index..],
            Storage::Paged(pages) => &pages[index / PAGE_LEN][index % PAGE_LEN..],
        }
    }

    /// Like [`Self::page_from`], for writing.
    #[inline(always)]
    pub fn page_from_mut(&mut self, index: usize) -> &mut [T] {
        match &mut self.0 {
            Storage::Flat(items) => &mut items[index..],
            Storage::Paged(pages) => &mut pages[index / PAGE_LEN].make_mut()[index % PAGE_LEN..],
        }
    }

    /// Returns an item for defragmentation, or `None` if it does not exist or a read view has its page too.
    pub fn get_unshared(&mut self, index: usize) -> Option<&mut T> {
        match &mut self.0 {
            Storage::Flat(items) => items.get_mut(index),
            Storage::Paged(pages) => pages.get_mut(index / PAGE_LEN)?.get_mut()?.get_mut(index % PAGE_LEN),
        }
    }

    /// Appends an item. The last page grows in small steps.
    pub fn push(&mut self, item: T) {
        const { assert!(FLAT_PAGES == 1) };
        let len = self.len();
        if len > 0 && len.is_multiple_of(PAGE_LEN) {
            let mut pages = match take(self).0 {
                Storage::Flat(items) => vec![Shared::new(items)],
                Storage::Paged(pages) => pages.into_vec(),
            };
            pages.reserve_exact(1);
            pages.push(Shared::default());
            self.0 = Storage::Paged(pages.into());
        }
        let page = self.page_mut(len / PAGE_LEN);
        super::reserve_one(page, PAGE_LEN);
        page.push(item);
    }

    /// Removes the last item.
    pub fn pop(&mut self) -> Option<T> {
        let number = self.len().checked_sub(1)? / PAGE_LEN;
        let item = self.page_mut(number).pop();
        if let Storage::Paged(pages) = &mut self.0
            && pages[number].is_empty()
        {
            *pages = take(pages).into_iter().take(number).collect();
            if number == 1 {
                self.0 = Storage::Flat(take(pages[0].make_mut()));
            }
        }
        item
    }

    fn page_mut(&mut self, number: usize) -> &mut Vec<T> {
        match &mut self.0 {
            Storage::Flat(items) => items,
            Storage::Paged(pages) => pages[number].make_mut(),
        }
    }

    /// Returns the heap memory of the pages, without what the items own.
    pub fn memory_bytes(&self) -> usize {
        let Storage::Paged(pages) = &self.0 else { return self.page(0).capacity() * size_of::<T>() };
        let capacity = (pages.len() - 1) * PAGE_LEN + self.page(pages.len() - 1).capacity();
        capacity * size_of::<T>() + size_of_val(&**pages) + pages.len() * Shared::<Vec<T>>::BLOCK_BYTES
    }

    /// Moves an array of one page. Full pages are large, so they hardly fragment.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        if let Storage::Flat(items) = &mut self.0 {
            defrag_vec(items, defragger);
        }
    }
}

/// The smallest block that jemalloc gets zeroed from the kernel. With smaller pages, creating a large filter
/// would touch all of its memory while clients wait.
const PAGE_BYTES: usize = 16 << 10;

/// A large array of bytes. It is copied whole up to 64 KiB.
pub type PagedBytes = SharedVec<u8, PAGE_BYTES, 4>;

impl PagedBytes {
    /// The size of a full page.
    pub const PAGE_BYTES: usize = PAGE_BYTES;

    /// Returns a copy of the bytes in `range`.
    pub fn to_vec(&self, range: Range<usize>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(range.len());
        while bytes.len() < range.len() {
            let page = self.page_from(range.start + bytes.len());
            bytes.extend_from_slice(&page[..page.len().min(range.len() - bytes.len())]);
        }
        bytes
    }

    /// Overwrites the bytes at an offset, which must exist.
    pub fn write_at(&mut self, mut at: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let page = self.page_from_mut(at);
            let (part, rest) = bytes.split_at(page.len().min(bytes.len()));
            page[..part.len()].copy_from_slice(part);
            (at, bytes) = (at + part.len(), rest);
        }
    }
}

impl PartialEq for PagedBytes {
    fn eq(&self, other: &Self) -> bool {
        self.pages().eq(other.pages())
    }
}

impl<T: Share, const PAGE_LEN: usize, const FLAT_PAGES: usize> From<Vec<T>>
    for SharedVec<T, PAGE_LEN, FLAT_PAGES>
{
    /// Shrinks `items` while it takes pages off the end, so that a large array is never in memory twice.
    fn from(mut items: Vec<T>) -> Self {
        if items.len() <= FLAT_PAGES * PAGE_LEN {
            items.shrink_to_fit();
            return SharedVec(Storage::Flat(items));
        }
        let starts = (0..items.len()).step_by(PAGE_LEN).rev();
        let split_page = |start| {
            let page = items[start..].to_vec();
            items.truncate(start);
            items.shrink_to_fit();
            Shared::new(page)
        };
        let mut pages: Box<[_]> = starts.map(split_page).collect();
        pages.reverse();
        SharedVec(Storage::Paged(pages))
    }
}

impl<T: Share, const PAGE_LEN: usize, const FLAT_PAGES: usize> Default
    for SharedVec<T, PAGE_LEN, FLAT_PAGES>
{
    fn default() -> Self {
        SharedVec(Storage::Flat(Vec::new()))
    }
}

impl<T: Share, const PAGE_LEN: usize, const FLAT_PAGES: usize> Index<usize>
    for SharedVec<T, PAGE_LEN, FLAT_PAGES>
{
    type Output = T;

    #[inline(always)]
    fn index(&self, index: usize) -> &T {
        match &self.0 {
            Storage::Flat(items) => &items[index],
            Storage::Paged(pages) => &pages[index / PAGE_LEN][index % PAGE_LEN],
        }
    }
}

impl<T: Share, const PAGE_LEN: usize, const FLAT_PAGES: usize> IndexMut<usize>
    for SharedVec<T, PAGE_LEN, FLAT_PAGES>
{
    #[inline(always)]
    fn index_mut(&mut self, index: usize) -> &mut T {
        match &mut self.0 {
            Storage::Flat(items) => &mut items[index],
            Storage::Paged(pages) => &mut pages[index / PAGE_LEN].make_mut()[index % PAGE_LEN],
        }
    }
}

impl<T: Share, const PAGE_LEN: usize, const FLAT_PAGES: usize> Share for SharedVec<T, PAGE_LEN, FLAT_PAGES> {
    fn share(&self) -> Self {
        SharedVec(match &self.0 {
            Storage::Flat(items) => Storage::Flat(items.share()),
            Storage::Paged(pages) => Storage::Paged(pages.share()),
        })
    }

    fn retire(&self) -> usize {
        match &self.0 {
            Storage::Flat(items) => items.retire(),
            Storage::Paged(pages) => pages.retire(),
        }
    }
}
