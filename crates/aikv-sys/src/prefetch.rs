//! CPU cache prefetch hints.

/// Prefetches the cache line that contains `address`. Any address is allowed, because this is only a hint.
#[inline(always)]
pub fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch never faults and has no observable effect, whatever the address.
    unsafe {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}

/// Prefetches every cache line that `bytes` spans.
#[inline]
pub fn prefetch_bytes(bytes: &[u8]) {
    let start = bytes.as_ptr();
    let lines = (start.addr() % LINE + bytes.len()).div_ceil(LINE);
    for line in 0..lines {
        prefetch(start.wrapping_add(line * LINE));
    }
}

/// Size of a cache line in bytes.
pub const LINE: usize = 64;
