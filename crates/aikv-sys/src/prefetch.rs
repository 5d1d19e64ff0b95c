//! CPU cache prefetch hints.

/// Prefetches the cache line that contains `address`. Any address is allowed, because this is only a hint.
#[inline(always)]
pub fn prefetch<T>(address: *const T) {
    cfg_select! {
        all(target_arch = "x86_64", not(miri)) => {
            use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            // SAFETY: a prefetch never faults and has no observable effect, whatever the address.
            unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
        }
        all(target_arch = "aarch64", not(miri)) => {
            use core::arch::asm;
            // SAFETY: a prefetch never faults and has no observable effect, whatever the address.
            unsafe {
                asm!("prfm pldl1keep, [{}]", in(reg) address, options(readonly, nostack, preserves_flags));
            }
        }
        _ => { let _ = address; }
    }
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

/// Size of a cache line in bytes. Apple's CPUs have 128, where every other prefetch is redundant.
pub const LINE: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_of_an_invalid_address_does_not_fault() {
        for address in [0, 1, 1 << 47, usize::MAX] {
            prefetch(std::hint::black_box(std::ptr::without_provenance::<u8>(address)));
        }
    }
}
