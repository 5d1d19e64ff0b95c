//! The allocator of instrumented builds. It counts bytes as jemalloc does, so that memory limits still apply.

use super::size_class;
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static GLOBAL: CountingSystem = CountingSystem;

thread_local! {
    /// The bytes that this thread has allocated minus those that it has freed, modulo 2^64.
    pub(super) static NET_ALLOCATED: Cell<u64> = const { Cell::new(0) };
}

struct CountingSystem;

// SAFETY: `System` does the allocation, and the counter neither allocates nor panics.
unsafe impl GlobalAlloc for CountingSystem {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        let block = unsafe { System.alloc(layout) };
        if !block.is_null() {
            NET_ALLOCATED.set(NET_ALLOCATED.get().wrapping_add(size_class(layout.size()) as u64));
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        NET_ALLOCATED.set(NET_ALLOCATED.get().wrapping_sub(size_class(layout.size()) as u64));
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(block, layout) }
    }
}

#[cfg(all(test, not(miri)))]
mod tests {
    use std::hint::black_box;

    #[test]
    #[ignore = "has a planted bug, which make sanitize must detect"]
    fn use_after_free() {
        let block = black_box(vec![1u8; 24]);
        let address = block.as_ptr();
        drop(block);
        // SAFETY: none. The sanitizer ends the process before the read.
        black_box(unsafe { black_box(address).read() });
    }
}
