//! Free lists for Lua's small allocations. Even a short script creates hundreds of objects, and the collector
//! frees them in bursts that overflow the global allocator's thread cache.

use aikv_sys::alloc::IS_INSTRUMENTED;
use aikv_sys::prefetch::prefetch;
use std::alloc::Layout;

/// Largest block size that is pooled.
const SMALL_BYTES: usize = 256;
/// The step between size classes, and the alignment of every block. This alignment suffices for Lua's doubles
/// and pointers.
const CLASS_BYTES: usize = 8;
/// Maximum total size of pooled blocks.
const POOLED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The start of a free block, which links to the next one.
struct FreeBlock {
    next: *mut FreeBlock,
}

/// The free blocks of one Lua state.
pub(super) struct Pool {
    /// One free list per size class.
    lists: [*mut FreeBlock; SMALL_BYTES / CLASS_BYTES + 1],
    pooled_bytes: usize,
}

fn layout(size: usize) -> Option<Layout> {
    Layout::from_size_align(size, CLASS_BYTES).ok()
}

impl Pool {
    pub(super) fn new() -> Pool {
        Pool { lists: [std::ptr::null_mut(); SMALL_BYTES / CLASS_BYTES + 1], pooled_bytes: 0 }
    }

    /// Allocates `size` bytes. Returns null if out of memory.
    ///
    /// # Safety
    /// `size` must not be 0.
    #[inline]
    pub(super) unsafe fn alloc(&mut self, size: usize) -> *mut u8 {
        let class = size.div_ceil(CLASS_BYTES);
        if size <= SMALL_BYTES && !self.lists[class].is_null() {
            let block = self.lists[class];
            // SAFETY: the pool owns the block, and `free` has written its link.
            self.lists[class] = unsafe { (*block).next };
            self.pooled_bytes -= class * CLASS_BYTES;
            // Prefetch the next free block, which is not in the CPU cache and will be needed soon. Without
            // the prefetch, these cache misses cost 6% of the time of a BullMQ job.
            prefetch(self.lists[class]);
            prefetch(self.lists[class].wrapping_byte_add(size - 1));
            return block.cast();
        }
        // SAFETY: the size is not 0.
        layout(class * CLASS_BYTES)
            .map_or(std::ptr::null_mut(), |layout| unsafe { std::alloc::alloc(layout) })
    }

    /// # Safety
    /// The block must come from a pool with this `size`, and must not be used again.
    #[inline]
    pub(super) unsafe fn free(&mut self, block: *mut u8, size: usize) {
        let class = size.div_ceil(CLASS_BYTES);
        if !IS_INSTRUMENTED && size <= SMALL_BYTES && self.pooled_bytes < POOLED_BYTES_MAX {
            let block: *mut FreeBlock = block.cast();
            // SAFETY: the caller has given up the block, which is large and aligned enough for a pointer.
            unsafe { (*block).next = self.lists[class] };
            self.lists[class] = block;
            self.pooled_bytes += class * CLASS_BYTES;
        } else if let Some(layout) = layout(class * CLASS_BYTES) {
            // SAFETY: every block is allocated with the layout of its size class.
            unsafe { std::alloc::dealloc(block, layout) };
        }
    }

    /// Resizes a block. If out of memory, returns null and leaves the old block valid.
    ///
    /// # Safety
    /// The block must come from a pool with the size `old`, and `new` must not be 0.
    pub(super) unsafe fn realloc(&mut self, block: *mut u8, old: usize, new: usize) -> *mut u8 {
        let (old_class, new_class) = (old.div_ceil(CLASS_BYTES), new.div_ceil(CLASS_BYTES));
        if old_class == new_class {
            return block;
        }
        if old > SMALL_BYTES && new > SMALL_BYTES {
            return match layout(old_class * CLASS_BYTES) {
                Some(layout) if new < isize::MAX as usize - CLASS_BYTES => {
                    // SAFETY: the block has this layout, and the new size is neither 0 nor too large.
                    unsafe { std::alloc::realloc(block, layout, new_class * CLASS_BYTES) }
                }
                _ => std::ptr::null_mut(),
            };
        }
        // SAFETY: `new` is not 0.
        let moved = unsafe { self.alloc(new) };
        if !moved.is_null() {
            // SAFETY: the blocks are distinct and hold the copied bytes. The caller releases the old one.
            unsafe {
                std::ptr::copy_nonoverlapping(block, moved, old.min(new));
                self.free(block, old);
            }
        }
        moved
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for (class, list) in self.lists.iter().enumerate() {
            let mut block = *list;
            while !block.is_null() {
                // SAFETY: The pool exclusively owns its free blocks, and each was allocated with the layout
                // of its size class.
                unsafe {
                    let next = (*block).next;
                    if let Some(layout) = layout(class * CLASS_BYTES) {
                        std::alloc::dealloc(block.cast(), layout);
                    }
                    block = next;
                }
            }
        }
    }
}
