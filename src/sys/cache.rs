//! Hints for the processor's caches. Knows nothing of what is fetched.

/// Asks the processor to bring the cache line of `address` close. Any address is allowed: it is a hint.
#[inline(always)]
pub(crate) fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch never faults and changes no state a program can see, whatever the address.
    unsafe {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}

/// The same for all lines of some bytes.
#[inline]
pub(crate) fn prefetch_bytes(bytes: &[u8]) {
    let start = bytes.as_ptr();
    let lines = (start.addr() % LINE + bytes.len()).div_ceil(LINE);
    (0..lines).for_each(|line| prefetch(start.wrapping_add(line * LINE)));
}

/// Bytes of a cache line.
pub(crate) const LINE: usize = 64;
