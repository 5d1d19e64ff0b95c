//! Bit operations on byte strings for the bitmap commands: counting, searching, combining, and reading and
//! writing integers at any bit offset. Bit 0 is the most significant bit of the first byte. Long inputs are
//! processed in blocks.

use crate::prefetch::prefetch;
use crate::simd::{self, vectorized};
use fearless_simd::{prelude::*, u8x64, u64x8};
use std::ops::{BitAnd, BitOr, BitXor, Not};

/// Maximum width in bits of an integer for [`get`] and [`put`].
pub const MAX_WIDTH: u32 = 64;

const WORD: usize = size_of::<u64>();
const LANE_BYTES: usize = 64;
/// Maximum number of bytes that an unaligned integer can span.
const MAX_SPAN_BYTES: usize = WORD + 1;
const PREFETCH_DISTANCE_BYTES: usize = 2_048;

/// Counts the set bits in `first..=last`. Both offsets must be within `bytes`.
pub fn count_range(bytes: &[u8], first: u64, last: u64) -> u64 {
    let (from, to) = ((first / 8) as usize, (last / 8) as usize);
    let before = bytes[from] & !tail_mask(first);
    let after = bytes[to] & !head_mask(last);
    count(&bytes[from..=to]) - u64::from(before.count_ones()) - u64::from(after.count_ones())
}

/// Counts the set bits.
pub(crate) fn count(bytes: &[u8]) -> u64 {
    let (blocks, rest) = bytes.as_chunks::<LANE_BYTES>();
    let (words, rest) = rest.as_chunks::<WORD>();
    let ones = vectorized!(simd => {
        let mut sums = u64x8::splat(simd, 0);
        for block in blocks {
            prefetch_after(block);
            sums += simd::load::<_, u64x8<_>>(simd, block).count_ones();
        }
        let mut ones = sums.reduce_sum();
        for word in words {
            ones += u64::from(u64::from_ne_bytes(*word).count_ones());
        }
        ones
    });
    ones + rest.iter().map(|byte| u64::from(byte.count_ones())).sum::<u64>()
}

/// Prefetches a later block. The CPU's own prefetcher stops at the end of each page.
#[inline(always)]
fn prefetch_after(block: &[u8; LANE_BYTES]) {
    prefetch(block.as_ptr().wrapping_add(PREFETCH_DISTANCE_BYTES));
}

/// The value of a single bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bit {
    /// The bit is 0.
    Clear,
    /// The bit is 1.
    Set,
}

/// Returns the offset of the first bit in `first..=last` that has the given value. Both offsets must be
/// within `bytes`.
pub fn find(bytes: &[u8], value: Bit, first: u64, last: u64) -> Option<u64> {
    // To search for a clear bit, invert each byte and search for a set bit.
    let flip = if value == Bit::Clear { 0xff } else { 0 };
    let (from, to) = ((first / 8) as usize, (last / 8) as usize);
    let bit_offset = |at: usize, byte: u8| at as u64 * 8 + u64::from(byte.leading_zeros());
    let edge = |at: usize| {
        let mut byte = bytes[at] ^ flip;
        byte &= if at == from { tail_mask(first) } else { 0xff };
        byte &= if at == to { head_mask(last) } else { 0xff };
        (byte != 0).then(|| bit_offset(at, byte))
    };
    if let Some(found) = edge(from) {
        return Some(found);
    }
    if from == to {
        return None;
    }
    let at = from + 1 + uniform_bytes(&bytes[from + 1..to], flip);
    if at < to { Some(bit_offset(at, bytes[at] ^ flip)) } else { edge(to) }
}

/// Returns the number of leading bytes that equal `value`.
fn uniform_bytes(bytes: &[u8], value: u8) -> usize {
    let pattern = [value; WORD];
    let (words, _) = bytes.as_chunks::<WORD>();
    let at = words.iter().take_while(|word| **word == pattern).count() * WORD;
    at + bytes[at..].iter().take_while(|byte| **byte == value).count()
}

/// Returns a mask from `bit` to the end of its byte, inclusive.
fn tail_mask(bit: u64) -> u8 {
    0xff >> (bit % 8)
}

/// Returns a mask from the start of the byte to `bit`, inclusive.
fn head_mask(bit: u64) -> u8 {
    !(0x7f >> (bit % 8))
}

/// A bitwise operation for [`combine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BitOp {
    /// Keeps the bits that are set in both operands.
    And,
    /// Keeps the bits that are set in either operand.
    Or,
    /// Keeps the bits that are set in exactly one operand.
    Xor,
    /// `target & !source`.
    AndNot,
    /// `!target & source`.
    NotAnd,
}

impl BitOp {
    #[inline(always)]
    fn apply<T>(self, target: T, source: T) -> T
    where
        T: BitAnd<Output = T> + BitOr<Output = T> + BitXor<Output = T> + Not<Output = T>,
    {
        match self {
            BitOp::And => target & source,
            BitOp::Or => target | source,
            BitOp::Xor => target ^ source,
            BitOp::AndNot => target & !source,
            BitOp::NotAnd => !target & source,
        }
    }
}

/// Combines `bytes` into `target`, which must be at least as long. `bytes` is treated as padded with zeros.
pub fn combine(op: BitOp, target: &mut [u8], bytes: &[u8]) {
    let (head, tail) = target.split_at_mut(bytes.len());
    let ((to_blocks, to_rest), (blocks, rest)) = (head.as_chunks_mut(), bytes.as_chunks());
    // Each operation gets a loop without a branch.
    macro_rules! for_each_op {
        ($simd:ident, $($op:ident),*) => {
            match op {
                $(BitOp::$op => for (to, from) in to_blocks.iter_mut().zip(blocks) {
                    let (old, from) = (u8x64::load_array_ref($simd, to), u8x64::load_array_ref($simd, from));
                    BitOp::$op.apply(old, from).store_array(to);
                })*
            }
        };
    }
    vectorized!(simd => for_each_op!(simd, And, Or, Xor, AndNot, NotAnd));
    for (to, from) in to_rest.iter_mut().zip(rest) {
        *to = op.apply(*to, *from);
    }
    if matches!(op, BitOp::And | BitOp::NotAnd) {
        tail.fill(0);
    }
}

/// Accumulates one input for BITOP ONE. `once` collects the bits that are set in at least one input. `more`
/// collects the bits that are set in at least two inputs. Both slices must be at least as long as `bytes`.
pub fn accumulate_repeats(once: &mut [u8], more: &mut [u8], bytes: &[u8]) {
    vectorized!(_ => for ((once, more), byte) in once.iter_mut().zip(more).zip(bytes) {
        *more |= *once & byte;
        *once |= byte;
    });
}

/// Inverts every bit.
pub fn invert(bytes: &mut [u8]) {
    vectorized!(_ => for byte in bytes {
        *byte = !*byte;
    });
}

/// Returns the bit at offset `at`. Bits past the end are clear.
pub fn bit(bytes: &[u8], at: u64) -> Bit {
    let byte = usize::try_from(at / 8).ok().and_then(|i| bytes.get(i)).copied().unwrap_or(0);
    if byte & (0x80 >> (at % 8)) != 0 { Bit::Set } else { Bit::Clear }
}

/// Sets or clears the bit at offset `at`, which must be within `bytes`.
pub fn put_bit(bytes: &mut [u8], at: u64, value: Bit) {
    let mask = 0x80 >> (at % 8);
    let byte = &mut bytes[(at / 8) as usize];
    match value {
        Bit::Set => *byte |= mask,
        Bit::Clear => *byte &= !mask,
    }
}

/// Reads an unsigned integer of `width` bits (1 to 64) at bit offset `at`. Bits past the end are clear.
pub fn get(bytes: &[u8], at: u64, width: u32) -> u64 {
    let first = usize::try_from(at / 8).unwrap_or(usize::MAX).min(bytes.len());
    let (window, _) = load(&bytes[first..]);
    (window >> shift_of(at, width)) as u64 & mask_of(width)
}

/// Writes the low `width` bits of `value` at bit offset `at`. The whole destination range must be within
/// `bytes`.
pub fn put(bytes: &mut [u8], at: u64, width: u32, value: u64) {
    let dest = &mut bytes[(at / 8) as usize..];
    let (window, len) = load(dest);
    let (shift, mask) = (shift_of(at, width), mask_of(width));
    let changed = window & !(u128::from(mask) << shift) | u128::from(value & mask) << shift;
    dest[..len].copy_from_slice(&changed.to_be_bytes()[..len]);
}

/// Loads up to 9 bytes into the high end of a `u128`. Also returns the number of bytes loaded.
fn load(bytes: &[u8]) -> (u128, usize) {
    let mut window = [0u8; size_of::<u128>()];
    let len = bytes.len().min(MAX_SPAN_BYTES);
    window[..len].copy_from_slice(&bytes[..len]);
    (u128::from_be_bytes(window), len)
}

fn shift_of(at: u64, width: u32) -> u32 {
    u128::BITS - (at % 8) as u32 - width
}

fn mask_of(width: u32) -> u64 {
    u64::MAX >> (MAX_WIDTH - width)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::Rng;

    const SEED: u64 = 20_261_122;

    fn to_bits(bytes: &[u8]) -> Vec<u8> {
        bytes.iter().flat_map(|byte| (0..8).map(move |i| byte >> (7 - i) & 1)).collect()
    }

    /// Generates bytes with long runs of zeros and ones, so that searches cover long distances.
    fn runs(rng: &mut Rng) -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..1 + rng.below(6) {
            let byte = [0, 0xff, rng.next_u64() as u8][rng.below(3) as usize];
            bytes.extend(std::iter::repeat_n(byte, 1 + rng.below(20) as usize));
        }
        bytes
    }

    #[test]
    fn count_and_find_match_bitwise_model() {
        let mut rng = Rng::from_seed(SEED);
        for round in 0..3_000 {
            let bytes = runs(&mut rng);
            let bits = to_bits(&bytes);
            let (a, b) = (rng.below(bits.len() as u64), rng.below(bits.len() as u64));
            let (first, last) = (a.min(b), a.max(b));
            let part = &bits[first as usize..=last as usize];
            let ones = part.iter().filter(|bit| **bit == 1).count() as u64;
            assert_eq!(count_range(&bytes, first, last), ones, "seed {SEED} round {round}");
            for (value, digit) in [(Bit::Set, 1), (Bit::Clear, 0)] {
                let expected = part.iter().position(|bit| *bit == digit).map(|i| i as u64 + first);
                assert_eq!(find(&bytes, value, first, last), expected, "seed {SEED} round {round}");
            }
        }
    }

    #[test]
    fn count_includes_every_block_and_the_rest() {
        let mut rng = Rng::from_seed(SEED);
        let bytes: Vec<u8> = (0..3 * PREFETCH_DISTANCE_BYTES).map(|_| rng.next_u64() as u8).collect();
        let mut ones = 0;
        for (len, byte) in bytes.iter().enumerate() {
            assert_eq!(count(&bytes[..len]), ones, "seed {SEED} length {len}");
            ones += u64::from(byte.count_ones());
        }
    }

    #[test]
    fn get_and_put_match_bitwise_model() {
        let mut rng = Rng::from_seed(SEED);
        for round in 0..3_000 {
            let mut bytes = runs(&mut rng);
            let width = 1 + rng.below(u64::from(MAX_WIDTH)) as u32;
            let mut padded = to_bits(&bytes);
            padded.resize(padded.len() + 100, 0);
            let number = |bits: &[u8]| bits.iter().fold(0u64, |number, bit| number << 1 | u64::from(*bit));
            let at = rng.below(padded.len() as u64 - 64);
            let want = number(&padded[at as usize..][..width as usize]);
            assert_eq!(get(&bytes, at, width), want, "seed {SEED} round {round}");
            if (at + u64::from(width)) as usize <= bytes.len() * 8 {
                let value = rng.next_u64();
                let before = to_bits(&bytes);
                put(&mut bytes, at, width, value);
                assert_eq!(get(&bytes, at, width), value & mask_of(width), "seed {SEED} round {round}");
                let (after, end) = (to_bits(&bytes), at as usize + width as usize);
                assert_eq!(before[..at as usize], after[..at as usize]);
                assert_eq!(before[end..], after[end..]);
            }
        }
    }

    #[test]
    fn single_bit_access_and_bitwise_ops_are_correct() {
        let mut bytes = vec![0b1010_0000, 0x01];
        assert_eq!((bit(&bytes, 2), bit(&bytes, 1)), (Bit::Set, Bit::Clear));
        assert_eq!((bit(&bytes, 15), bit(&bytes, u64::MAX)), (Bit::Set, Bit::Clear));
        put_bit(&mut bytes, 1, Bit::Set);
        put_bit(&mut bytes, 15, Bit::Clear);
        assert_eq!(bytes, [0b1110_0000, 0]);
        for (op, want) in [
            (BitOp::And, [0x80, 0]),
            (BitOp::Or, [0xe1, 7]),
            (BitOp::Xor, [0x61, 7]),
            (BitOp::AndNot, [0x60, 7]),
            (BitOp::NotAnd, [0x01, 0]),
        ] {
            let mut target = [0b1110_0000, 7];
            combine(op, &mut target, &[0x81]);
            assert_eq!(target, want, "{op:?}");
        }
        invert(&mut bytes);
        assert_eq!(bytes, [0x1f, 0xff]);
    }
}
