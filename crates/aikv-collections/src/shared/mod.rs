//! Containers that a value has in common with its readers, and that copy a small part on a write.
//!
//! [`Share::share`] returns the successor of a value, its *owner*. The original becomes a *read view*,
//! which is only read and dropped, on any thread. A [`Shared`] chunk that the owner has let go of counts as
//! [`RetainedMemory`] for as long as a read view keeps it alive. `Clone` is always a deep copy.

mod bytes;
pub mod map;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod vec;

pub use bytes::SharedBytes;
pub use map::{SharedMap, SharedSet};
pub use vec::{PagedBytes, SharedVec};

use crate::size_class;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::defrag::Defragger;
use std::collections::VecDeque;
use std::fmt;
use std::mem::{needs_drop, take};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

/// A value, or a part of one, that readers can keep while the owner changes. The default methods suit a type
/// that owns no heap memory.
pub trait Share: Clone {
    /// Returns the successor, which takes over the [`Shared`] chunks in `self` and has a copy of the rest.
    /// `self` must never be changed or shared again.
    fn share(&self) -> Self {
        self.clone()
    }

    /// Called on the contents of a chunk that only read views will keep. Passes the call on to all fields,
    /// so that nested chunks retire too. Returns the heap bytes outside of those chunks, which `share` would
    /// copy. A type that is never stored in a chunk need not implement this.
    fn retire(&self) -> usize {
        0
    }

    /// Returns the heap bytes that `share` copies. A [`SharedMap`] puts fewer large values into a page. A
    /// type whose values are small need not implement this.
    fn copied_bytes(&self) -> usize {
        0
    }
}

impl Share for () {}
impl Share for u8 {}
impl Share for u32 {}
impl Share for u64 {}
impl Share for i64 {}

/// For a name that a value has in several indexes. It counts as used memory until its last read view ends.
impl Share for Arc<[u8]> {}

impl<A: Share, B: Share> Share for (A, B) {
    fn share(&self) -> Self {
        (self.0.share(), self.1.share())
    }

    fn retire(&self) -> usize {
        self.0.retire() + self.1.retire()
    }
}

impl<T: Share> Share for Option<T> {
    fn share(&self) -> Self {
        self.as_ref().map(T::share)
    }

    fn retire(&self) -> usize {
        self.as_ref().map_or(0, T::retire)
    }
}

impl<T: Share> Share for Box<T> {
    fn share(&self) -> Self {
        Box::new(T::share(self))
    }

    fn retire(&self) -> usize {
        size_class(size_of::<T>()) + T::retire(self)
    }
}

fn share_items<T: Share>(items: &[T], capacity: usize) -> Vec<T> {
    let mut successor = Vec::with_capacity(capacity);
    if needs_drop::<T>() {
        successor.extend(items.iter().map(T::share));
    } else {
        successor.extend_from_slice(items);
    }
    successor
}

fn retire_items<T: Share>(items: &[T], capacity: usize) -> usize {
    let owned_bytes = if needs_drop::<T>() { items.iter().map(T::retire).sum() } else { 0 };
    crate::allocation_bytes(capacity * size_of::<T>()) + owned_bytes
}

impl<T: Share> Share for Box<[T]> {
    fn share(&self) -> Self {
        share_items(self, self.len()).into()
    }

    fn retire(&self) -> usize {
        retire_items(self, self.len())
    }
}

impl<T: Share> Share for Vec<T> {
    /// Keeps the capacity, so that the memory of a value does not depend on its readers.
    fn share(&self) -> Self {
        share_items(self, self.capacity())
    }

    fn retire(&self) -> usize {
        retire_items(self, self.capacity())
    }
}

impl<T: Share> Share for VecDeque<T> {
    fn share(&self) -> Self {
        let mut successor = VecDeque::with_capacity(self.capacity());
        successor.extend(self.iter().map(T::share));
        successor
    }

    fn retire(&self) -> usize {
        size_class(self.capacity() * size_of::<T>()) + self.iter().map(T::retire).sum::<usize>()
    }
}

/// Makes room for one more item in a page. Grows by a quarter, because most values have few items.
#[inline]
fn reserve_one<T>(page: &mut Vec<T>, page_len: usize) {
    if page.len() == page.capacity() {
        page.reserve_exact((1 + page.len() / 4).min(page_len - page.len()));
    }
}

/// The serial number of a handle that is known to be the only one.
const EXCLUSIVE: isize = 0;

/// The serial number of the owner's handle. Once the chunk has retired, its negated size in bytes instead.
///
/// `Relaxed` suffices. Only the owner writes this number, and it has advanced the serial number before a
/// read view can reach another thread. That thread may read an old number, but never the serial number of
/// its own handle.
struct Ownership(AtomicIsize);

impl Drop for Ownership {
    fn drop(&mut self) {
        let state = *self.0.get_mut();
        if state < 0 {
            RetainedMemory::adjust(state);
        }
    }
}

struct Block<T> {
    value: T,
    /// Declared last, so that the value is freed before it leaves the account.
    ownership: Ownership,
}

/// A reference-counted chunk that is copied by the first write after it was shared. The newest handle is the
/// owner's. If that handle is dropped before the others, the chunk *retires*: it enters [`RetainedMemory`].
pub struct Shared<T: Share> {
    block: Arc<Block<T>>,
    /// Atomic only for [`Shared::read_view`].
    serial: AtomicIsize,
}

impl<T: Share> Shared<T> {
    /// The size of the allocation that holds the reference counts and `T` itself.
    pub const BLOCK_BYTES: usize = size_class(2 * size_of::<usize>() + size_of::<Block<T>>());

    /// Moves `value` to a new chunk.
    pub fn new(value: T) -> Self {
        let ownership = Ownership(AtomicIsize::new(EXCLUSIVE));
        Shared { block: Arc::new(Block { value, ownership }), serial: EXCLUSIVE.into() }
    }

    /// Like [`Share::share`], but `self` stays the owner, and the result is the read view.
    pub fn read_view(&self) -> Self {
        let mut view = self.share();
        let newest = view.serial.get_mut();
        *newest = self.serial.swap(*newest, Relaxed);
        view
    }

    /// Returns the value for writing. Copies it first if a read view has it too.
    #[inline]
    pub fn make_mut(&mut self) -> &mut T {
        if self.block.ownership.0.load(Relaxed) != EXCLUSIVE {
            self.make_exclusive();
        }
        // SAFETY: no other handle exists, and `self` is borrowed mutably. Only `share` creates a second
        // handle, and it ends the state `EXCLUSIVE`. Only `get_mut` restores that state, after `Arc::get_mut`
        // has synchronized with the drop of all other handles. This saves a locked instruction per write.
        unsafe { &mut (*Arc::as_ptr(&self.block).cast_mut()).value }
    }

    #[cold]
    fn make_exclusive(&mut self) {
        if self.get_mut().is_none() {
            *self = Shared::new(self.block.value.share());
        }
    }

    /// Returns the value for writing, or `None` if a read view has it too.
    pub fn get_mut(&mut self) -> Option<&mut T> {
        let block = Arc::get_mut(&mut self.block)?;
        block.ownership = Ownership(AtomicIsize::new(EXCLUSIVE));
        self.serial = EXCLUSIVE.into();
        Some(&mut block.value)
    }

    /// Moves the chunk if the defragger selects it, and returns the value so that the caller can move its
    /// allocations. Returns `None` if a read view has the chunk too.
    pub fn defrag(&mut self, defragger: &mut Defragger) -> Option<&mut T>
    where
        T: Default,
    {
        self.get_mut()?;
        // SAFETY: the address is inside the allocation of the `Arc`.
        if unsafe { defragger.should_move(Arc::as_ptr(&self.block).cast()) } {
            *self = Shared::new(take(self.make_mut()));
            defragger.record_rebuild();
        }
        Some(self.make_mut())
    }
}

impl<T: Share> Share for Shared<T> {
    fn share(&self) -> Self {
        let serial = self.serial.load(Relaxed);
        let handover = self.block.ownership.0.compare_exchange(serial, serial + 1, Relaxed, Relaxed);
        assert!(handover.is_ok(), "a view must not be shared");
        Shared { block: Arc::clone(&self.block), serial: (serial + 1).into() }
    }

    /// Does nothing for the handle of a read view, because the owner still uses the chunk or has retired
    /// it.
    fn retire(&self) -> usize {
        let state = &self.block.ownership.0;
        if state.load(Relaxed) == self.serial.load(Relaxed) {
            let bytes = (Self::BLOCK_BYTES + self.block.value.retire()) as isize;
            RetainedMemory::adjust(bytes);
            state.store(-bytes, Relaxed);
        }
        0
    }
}

impl<T: Share> Drop for Shared<T> {
    fn drop(&mut self) {
        // If the last read view ends right after this check, dropping `block` takes the chunk off the
        // account.
        if Arc::strong_count(&self.block) > 1 {
            self.retire();
        }
    }
}

impl<T: Share> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Shared::new(self.block.value.clone())
    }
}

impl<T: Share + Default> Default for Shared<T> {
    fn default() -> Self {
        Shared::new(T::default())
    }
}

impl<T: Share> Deref for Shared<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.block.value
    }
}

impl<T: Share + fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.block.value.fmt(f)
    }
}
