//! Small blocks that Lua has given back and soon wants again. A short script makes hundreds of objects, and
//! the collector frees them in bursts that the program's allocator cannot keep in its own cache.

use crate::sys::cache::prefetch;
use std::alloc::Layout;

/// Largest size that is kept.
const SMALL_BYTES: usize = 256;
/// Sizes are rounded up to a multiple of this, which is also their alignment: Lua has doubles and pointers.
const STEP: usize = 8;
/// Bytes of free blocks that are kept at most.
const KEPT_BYTES: usize = 2 * 1024 * 1024;

/// A free block begins with the address of the next.
struct Free {
    next: *mut Free,
}

/// The free blocks of a state.
pub(super) struct Pool {
    /// By size.
    lists: [*mut Free; SMALL_BYTES / STEP + 1],
    kept: usize,
}

fn layout(size: usize) -> Option<Layout> {
    Layout::from_size_align(size, STEP).ok()
}

impl Pool {
    pub(super) fn new() -> Pool {
        Pool { lists: [std::ptr::null_mut(); SMALL_BYTES / STEP + 1], kept: 0 }
    }

    /// A block of `size` bytes, which are not 0; null if there is no memory.
    #[inline]
    pub(super) unsafe fn take(&mut self, size: usize) -> *mut u8 {
        let class = size.div_ceil(STEP);
        if size <= SMALL_BYTES && !self.lists[class].is_null() {
            let block = self.lists[class];
            self.lists[class] = (*block).next;
            self.kept -= class * STEP;
            // Free blocks are cold, and the next is soon wanted: 6 % of a job of BullMQ.
            prefetch(self.lists[class]);
            prefetch(self.lists[class].wrapping_byte_add(size - 1));
            return block.cast();
        }
        layout(class * STEP).map_or(std::ptr::null_mut(), |layout| std::alloc::alloc(layout))
    }

    /// Takes back a block of `size` bytes.
    #[inline]
    pub(super) unsafe fn give(&mut self, block: *mut u8, size: usize) {
        let class = size.div_ceil(STEP);
        if size <= SMALL_BYTES && self.kept < KEPT_BYTES {
            let block: *mut Free = block.cast();
            (*block).next = self.lists[class];
            self.lists[class] = block;
            self.kept += class * STEP;
        } else if let Some(layout) = layout(class * STEP) {
            std::alloc::dealloc(block, layout);
        }
    }

    /// Gives a block another size; null, and the old block stays, if there is no memory.
    pub(super) unsafe fn resize(&mut self, block: *mut u8, old: usize, new: usize) -> *mut u8 {
        let (old_class, new_class) = (old.div_ceil(STEP), new.div_ceil(STEP));
        if old_class == new_class {
            return block;
        }
        if old > SMALL_BYTES && new > SMALL_BYTES {
            return match layout(old_class * STEP) {
                Some(layout) if new < isize::MAX as usize - STEP => {
                    std::alloc::realloc(block, layout, new_class * STEP)
                }
                _ => std::ptr::null_mut(),
            };
        }
        let moved = self.take(new);
        if !moved.is_null() {
            std::ptr::copy_nonoverlapping(block, moved, old.min(new));
            self.give(block, old);
        }
        moved
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for (class, list) in self.lists.iter().enumerate() {
            let mut block = *list;
            while !block.is_null() {
                // SAFETY: free blocks belong to the pool alone, and have the size of their list.
                unsafe {
                    let next = (*block).next;
                    if let Some(layout) = layout(class * STEP) {
                        std::alloc::dealloc(block.cast(), layout);
                    }
                    block = next;
                }
            }
        }
    }
}
