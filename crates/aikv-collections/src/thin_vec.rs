//! A vector the size of one pointer, used for the arrays and objects of JSON documents. The capacity starts
//! at exactly the requested size, and grows by about a quarter whenever the vector is full.
//!
//! A single allocation holds caller-defined data, the length and capacity (4 bytes each), and the elements.

use crate::size_class;
use aikv_sys::defrag::Defragger;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error, realloc};
use std::fmt;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// A vector of `T` the size of one pointer. Its allocation also stores an extra value of type `H`.
pub struct ThinVec<H, T> {
    block: NonNull<Header<H>>,
    owned: PhantomData<(H, T)>,
}

#[repr(C)]
struct Header<H> {
    extra: H,
    len: u32,
    capacity: u32,
}

// SAFETY: a `ThinVec` owns its block and everything in it, like a `Vec`.
unsafe impl<H: Send, T: Send> Send for ThinVec<H, T> {}
// SAFETY: `&ThinVec` only exposes shared references.
unsafe impl<H: Sync, T: Sync> Sync for ThinVec<H, T> {}

impl<H, T> ThinVec<H, T> {
    /// Offset of the first element, in bytes.
    const DATA_OFFSET: usize = {
        assert!(size_of::<T>() > 0, "zero-sized elements are not supported");
        size_of::<Header<H>>().next_multiple_of(align_of::<T>())
    };

    /// Allocates one block for the header value `extra` and `capacity` elements.
    pub fn with_capacity(extra: H, capacity: usize) -> Self {
        let layout = Self::layout(capacity);
        // SAFETY: the layout includes the header, so its size is nonzero.
        let block = unsafe { alloc(layout) };
        let Some(block) = NonNull::new(block.cast::<Header<H>>()) else { handle_alloc_error(layout) };
        // SAFETY: the block was sized for the header and the elements. `layout` checked that `capacity` fits
        // in a `u32`.
        unsafe { block.write(Header { extra, len: 0, capacity: capacity as u32 }) }
        ThinVec { block, owned: PhantomData }
    }

    /// Moves the elements `from[at..]` into a new vector of exact size.
    ///
    /// # Panics
    /// Panics if `at` exceeds the length of `from`.
    pub fn split_off(extra: H, from: &mut Vec<T>, at: usize) -> Self {
        let count = from[at..].len();
        let mut new: Self = ThinVec::with_capacity(extra, count);
        // SAFETY: the elements are within `from`, and the new block has capacity for them. `set_len` keeps
        // `from` from dropping them.
        unsafe {
            new.data_ptr().as_ptr().copy_from_nonoverlapping(from.as_ptr().add(at), count);
            from.set_len(at);
            new.block.as_mut().len = count as u32;
        }
        new
    }

    /// Transfers ownership of the allocation to the caller.
    pub(super) fn into_ptr(self) -> NonNull<u8> {
        ManuallyDrop::new(self).block.cast()
    }

    /// Takes back ownership of an allocation.
    ///
    /// # Safety
    /// `block` must come from `into_ptr` of the same type and must have no other owner.
    pub(super) unsafe fn from_ptr(block: NonNull<u8>) -> Self {
        ThinVec { block: block.cast(), owned: PhantomData }
    }

    /// Returns the caller-defined data.
    #[inline]
    pub fn extra(&self) -> &H {
        // SAFETY: the block starts with an initialized header.
        unsafe { &self.block.as_ref().extra }
    }

    /// Borrows the header value that is stored before the elements.
    #[inline]
    pub fn extra_mut(&mut self) -> &mut H {
        // SAFETY: the block starts with an initialized header and is mutably borrowed.
        unsafe { &mut self.block.as_mut().extra }
    }

    /// Appends an element. A full vector grows by about a quarter.
    pub fn push(&mut self, element: T) {
        let (len, capacity) = (self.len(), self.capacity());
        if len == capacity {
            // Grow by a quarter, and round up to the allocator's size class so that no allocated space is
            // wasted.
            let bytes = size_class(Self::layout(len + len / 4 + 1).size());
            self.resize((bytes - Self::DATA_OFFSET) / size_of::<T>());
        }
        // SAFETY: there is capacity for one more element, and it is written before the length grows.
        unsafe {
            self.data_ptr().add(len).write(element);
            self.block.as_mut().len += 1;
        }
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let last = self.len().checked_sub(1)?;
        // SAFETY: the element is initialized, and reducing the length prevents a second drop.
        let element = unsafe {
            self.block.as_mut().len = last as u32;
            self.data_ptr().add(last).read()
        };
        if last < self.capacity() / 2 {
            self.resize(last);
        }
        Some(element)
    }

    /// Reserves capacity for exactly `additional` more elements.
    pub fn reserve(&mut self, additional: usize) {
        if self.len() + additional > self.capacity() {
            self.resize(self.len() + additional);
        }
    }

    /// Removes the element at `at` and shifts the following ones. Returns `None` if `at` is out of range.
    pub fn remove(&mut self, at: usize) -> Option<T> {
        self.get_mut(at..).filter(|rest| !rest.is_empty())?.rotate_left(1);
        self.pop()
    }

    /// Removes the element at `at` and moves the last one there. Returns `None` if `at` is out of range.
    pub fn swap_remove(&mut self, at: usize) -> Option<T> {
        let last = self.len().checked_sub(1).filter(|last| at <= *last)?;
        self.swap(at, last);
        self.pop()
    }

    /// Drops all elements after the first `len`.
    pub fn truncate(&mut self, len: usize) {
        while self.len() > len {
            self.pop();
        }
    }

    /// Returns the size of the allocation in bytes.
    pub(crate) fn allocated_bytes(&self) -> usize {
        crate::allocation_bytes(Self::layout(self.capacity()).size())
    }

    /// Moves the allocation for active defragmentation. Does not defragment the elements.
    pub(crate) fn defrag(&mut self, defragger: &mut Defragger) {
        // SAFETY: the block has this layout, and this is its only owner.
        if let Some(block) = unsafe { defragger.maybe_move(self.block.cast(), Self::layout(self.capacity())) }
        {
            self.block = block.cast();
        }
    }

    fn capacity(&self) -> usize {
        // SAFETY: the block starts with an initialized header.
        unsafe { self.block.as_ref().capacity as usize }
    }

    fn data_ptr(&self) -> NonNull<T> {
        // SAFETY: the block is at least `DATA_OFFSET` bytes long.
        unsafe { self.block.byte_add(Self::DATA_OFFSET).cast() }
    }

    fn layout(capacity: usize) -> Layout {
        assert!(u32::try_from(capacity).is_ok(), "vector capacity exceeds u32");
        let align = align_of::<Header<H>>().max(align_of::<T>()).max(8);
        let size = capacity.saturating_mul(size_of::<T>()).saturating_add(Self::DATA_OFFSET);
        Layout::from_size_align(size, align).expect("vector size overflow")
    }

    /// Changes the capacity, which must be at least the length.
    fn resize(&mut self, capacity: usize) {
        let (old, new) = (Self::layout(self.capacity()), Self::layout(capacity));
        // SAFETY: the block was allocated with this layout; all elements fit the new size.
        unsafe {
            let block = realloc(self.block.as_ptr().cast(), old, new.size());
            let Some(block) = NonNull::new(block) else { handle_alloc_error(new) };
            self.block = block.cast();
            self.block.as_mut().capacity = capacity as u32;
        }
    }
}

impl<H, T> Deref for ThinVec<H, T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        // SAFETY: the first `len` elements are initialized.
        unsafe { std::slice::from_raw_parts(self.data_ptr().as_ptr(), self.block.as_ref().len as usize) }
    }
}

impl<H, T> DerefMut for ThinVec<H, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: the first `len` elements are initialized, and the vector is mutably borrowed.
        unsafe { std::slice::from_raw_parts_mut(self.data_ptr().as_ptr(), self.block.as_ref().len as usize) }
    }
}

impl<H: Clone, T: Clone> Clone for ThinVec<H, T> {
    fn clone(&self) -> Self {
        let mut copy = ThinVec::with_capacity(self.extra().clone(), self.len());
        for element in self.iter() {
            copy.push(element.clone());
        }
        copy
    }
}

impl<H, T> Drop for ThinVec<H, T> {
    fn drop(&mut self) {
        // SAFETY: this is the only owner. The elements and the extra data are dropped once, and the block is
        // freed with the layout it was allocated with.
        unsafe {
            std::ptr::drop_in_place(std::ptr::from_mut::<[T]>(self));
            std::ptr::drop_in_place(&raw mut self.block.as_mut().extra);
            dealloc(self.block.as_ptr().cast(), Self::layout(self.capacity()));
        }
    }
}

impl<H, T: fmt::Debug> fmt::Debug for ThinVec<H, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;
    use aikv_sys::defrag::DefragSelection;

    #[test]
    fn random_operations_match_vec() {
        let (mut random, mut defragger) = (Random::from_env(), Defragger::new(DefragSelection::All));
        for _ in 0..if cfg!(miri) { 5 } else { 200 } {
            let mut model: Vec<Box<u64>> = (0..random.below(20)).map(Box::new).collect();
            let at = random.below(model.len() as u64 + 1) as usize;
            let mut source = model.clone();
            let mut thin = ThinVec::split_off("mine".to_owned(), &mut source, at);
            assert_eq!(source, model[..at]);
            model.drain(..at);
            for _ in 0..100 {
                let at = random.below(model.len() as u64 + 1) as usize;
                match random.below(8) {
                    0..3 => {
                        let element = Box::new(random.next());
                        model.push(element.clone());
                        thin.push(element);
                    }
                    3 => assert_eq!(thin.pop(), model.pop()),
                    4 if at < model.len() => assert_eq!(thin.remove(at), Some(model.remove(at))),
                    5 if at < model.len() => assert_eq!(thin.swap_remove(at), Some(model.swap_remove(at))),
                    6 if random.below(5) == 0 => {
                        thin.truncate(at);
                        model.truncate(at);
                    }
                    7 => thin.reserve(at),
                    _ => thin.defrag(&mut defragger),
                }
                assert_eq!((&thin[..], thin.extra().as_str()), (&model[..], "mine"));
            }
            assert_eq!(thin.clone()[..], model[..]);
        }
    }

    #[test]
    fn split_off_allocates_exact_size() {
        let mut vec: Vec<u64> = (0..3).collect();
        assert_eq!(ThinVec::split_off((), &mut vec, 0).allocated_bytes(), 8 + 3 * 8);
    }

    #[test]
    #[should_panic(expected = "out of range")]
    fn split_off_beyond_the_length_panics() {
        ThinVec::split_off((), &mut vec![1], usize::MAX);
    }
}
