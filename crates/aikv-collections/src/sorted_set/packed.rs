//! Integers of 0 to 8 bytes, and buffers that stay close to the size of their contents.

use crate::size_class;

/// Smaller size classes are so close that a growing buffer would move on every insertion.
const MIN_CAPACITY: usize = 128;

/// [`positions_of`] and [`sum_of_first`] always read this many bytes, so they have no branch to mispredict.
pub(super) const WINDOW: usize = 128;

/// Returns the largest integer of `width` bytes.
#[inline(always)]
pub(super) fn max_of_width(width: usize) -> u64 {
    let half = 4 * width;
    !(u64::MAX << half << half)
}

/// Returns the number of bytes that `value` needs.
#[inline]
pub(super) fn width_of(value: u64) -> usize {
    8 - value.leading_zeros() as usize / 8
}

/// Returns the 8 bytes at `at`, with zeros for those past the end. The caller masks off what it needs.
#[inline(always)]
pub(super) fn read_word(bytes: &[u8], at: usize) -> u64 {
    if at >= bytes.len().saturating_sub(7) {
        return read_short(&bytes[at..]);
    }
    // SAFETY: at least 8 bytes follow `at`.
    u64::from_le_bytes(unsafe { bytes.as_ptr().add(at).cast::<[u8; 8]>().read() })
}

#[cold]
fn read_short(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// Sets the bit for each of the first [`WINDOW`] bytes that equals `byte`. Bits past the end are arbitrary.
#[inline(always)]
pub(super) fn positions_of(bytes: &[u8], byte: u8) -> u128 {
    #[cfg(target_arch = "x86_64")]
    if let Some(window) = bytes.first_chunk() {
        use core::arch::x86_64::*;
        // SAFETY: SSE2 is available on every x86-64 CPU, and any bit pattern is a valid vector.
        return unsafe {
            let rows = std::mem::transmute::<[u8; WINDOW], [__m128i; 8]>(*window);
            let hits = |row| _mm_movemask_epi8(_mm_cmpeq_epi8(row, _mm_set1_epi8(byte as i8))) as u16;
            let half = |rows: &[_]| rows.iter().rev().fold(0, |all, row| all << 16 | u64::from(hits(*row)));
            u128::from(half(&rows[4..])) << 64 | u128::from(half(&rows[..4]))
        };
    }
    portable_positions_of(bytes, byte)
}

#[cfg_attr(target_arch = "x86_64", cold, inline(never))]
fn portable_positions_of(bytes: &[u8], byte: u8) -> u128 {
    const ONES: u64 = u64::MAX / 255;
    (0..bytes.len().min(WINDOW).div_ceil(8)).rev().fold(0, |all, word| {
        let differences = read_word(bytes, 8 * word) ^ (ONES * u64::from(byte));
        let hits = !(((differences & (ONES * 127)) + ONES * 127) | differences) >> 7 & ONES;
        // The product has the lowest bit of each byte in its top byte.
        all << 8 | u128::from(hits.wrapping_mul(0x0102_0408_1020_4080) >> 56)
    })
}

/// Adds up `count` bytes, which are at most [`WINDOW`].
#[inline(always)]
pub(super) fn sum_of_first(bytes: &[u8], count: usize) -> usize {
    #[cfg(target_arch = "x86_64")]
    if let Some(window) = bytes.first_chunk() {
        use core::arch::x86_64::*;
        const MASKS: &[u8] = [[u8::MAX; WINDOW], [0; WINDOW]].as_flattened();
        let masks = MASKS[WINDOW - count..].first_chunk().expect("the count is within the window");
        // SAFETY: as in `positions_of`.
        return unsafe {
            let rows = std::mem::transmute::<[u8; WINDOW], [__m128i; 8]>(*window);
            let masks = std::mem::transmute::<[u8; WINDOW], [__m128i; 8]>(*masks);
            let mut sums = _mm_setzero_si128();
            for at in 0..8 {
                let kept = _mm_and_si128(rows[at], masks[at]);
                sums = _mm_add_epi64(sums, _mm_sad_epu8(kept, _mm_setzero_si128()));
            }
            (_mm_cvtsi128_si32(sums) + _mm_extract_epi16::<4>(sums)) as usize
        };
    }
    portable_sum(&bytes[..count])
}

#[cfg_attr(target_arch = "x86_64", cold, inline(never))]
fn portable_sum(bytes: &[u8]) -> usize {
    bytes.iter().map(|byte| u16::from(*byte)).sum::<u16>().into()
}

/// Overwrites `width` bytes at `at`. `value` must fit.
#[inline(always)]
pub(super) fn write(bytes: &mut [u8], at: usize, width: usize, value: u64) {
    match bytes[at..].first_chunk_mut() {
        Some(word) => *word = (u64::from_le_bytes(*word) & !max_of_width(width) | value).to_le_bytes(),
        None => bytes[at..at + width].copy_from_slice(&value.to_le_bytes()[..width]),
    }
}

/// Returns the capacity of a buffer for `len` items.
fn capacity_for<T>(len: usize) -> usize {
    size_class((len * size_of::<T>()).max(MIN_CAPACITY)) / size_of::<T>()
}

/// Returns an empty buffer with room for `len` items.
pub(super) fn buffer<T>(len: usize) -> Vec<T> {
    Vec::with_capacity(capacity_for::<T>(len))
}

/// Makes room for `more` items, in the smallest size class that fits.
#[inline(always)]
pub(super) fn reserve<T>(items: &mut Vec<T>, more: usize) {
    if more > items.capacity() - items.len() {
        items.reserve_exact(capacity_for::<T>(items.len() + more) - items.len());
    }
}

/// Shrinks a buffer that is under 70% full, and leaves room for an eighth more.
#[inline(always)]
pub(super) fn trim<T>(items: &mut Vec<T>) {
    if items.len() * 10 < items.capacity() * 7 {
        items.shrink_to(capacity_for::<T>(items.len() + items.len() / 8));
    }
}

/// Returns the first number below `len` for which `is_before` is false, or `len`.
#[inline(always)]
pub(super) fn partition_point(len: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut rest) = (0, len);
    while rest > 1 {
        let half = rest / 2;
        low = std::hint::select_unpredictable(is_before(low + half), low + half, low);
        rest -= half;
    }
    low + usize::from(len > 0 && is_before(low))
}
