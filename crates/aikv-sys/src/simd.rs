//! Kernels (inner loops) that compare vectors for similarity search. On x86-64, AVX2 or AVX-512 is selected
//! at run time. Every arm64 CPU has NEON, so there the compiler vectorizes the portable code, and only the
//! instruction for dot products is selected at run time.
//!
//! The result of a kernel is bit-identical on every CPU, so that a replica builds the same HNSW graph as its
//! primary. The kernels are `#[inline]` so that they are compiled as part of the calling crate. `aikv-vector`
//! is optimized even in a debug build, whereas this crate is not. Both arguments of a kernel must have the
//! same length.

/// Number of independent sums in a floating-point kernel. It determines the order of the additions, and
/// therefore their rounding.
const LANES: usize = 32;

/// Returns the dot product of two vectors of signed bytes. The result is unspecified if a component is -128
/// or if the vectors have more than 131,072 components.
#[inline]
pub fn dot_i8(a: &[u8], b: &[u8]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if avx512::is_available() {
        // SAFETY: the CPU supports AVX-512 with VNNI, which implies AVX2.
        return unsafe { avx512::dot_i8(a, b) };
    } else if avx2::is_available() {
        // SAFETY: the CPU supports AVX2.
        return unsafe { avx2::dot_i8(a, b) };
    }
    #[cfg(target_arch = "aarch64")]
    if std::arch::is_aarch64_feature_detected!("dotprod") {
        // SAFETY: the CPU supports SDOT.
        return unsafe { sdot_i8(a, b) };
    }
    portable_dot_i8(a, b)
}

#[cfg(target_arch = "aarch64")]
#[inline]
#[target_feature(enable = "dotprod")]
fn sdot_i8(a: &[u8], b: &[u8]) -> i32 {
    portable_dot_i8(a, b)
}

/// Returns the dot product of two vectors of little-endian `f32`.
#[inline]
pub fn dot_f32(a: &[u8], b: &[u8]) -> f32 {
    vectorized(|| sum_f32(a, b, |x, y| x * y))
}

/// Returns the squared Euclidean distance between two vectors of little-endian `f32`.
#[inline]
pub fn squared_distance_f32(a: &[u8], b: &[u8]) -> f32 {
    vectorized(|| sum_f32(a, b, |x, y| (x - y) * (x - y)))
}

/// Returns the number of bits that differ. The length must be a multiple of eight bytes.
#[inline]
pub fn hamming_distance(a: &[u8], b: &[u8]) -> u32 {
    vectorized(|| {
        let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
        words.fold(0u32, |sum, (x, y)| {
            sum.wrapping_add((u64::from_le_bytes(*x) ^ u64::from_le_bytes(*y)).count_ones())
        })
    })
}

/// If the CPU supports AVX2, runs `kernel` inside a function that is compiled for AVX2. Otherwise, runs
/// `kernel` directly. A function that `kernel` calls uses AVX2 only if that function is inlined.
#[inline(always)]
pub fn vectorized<T>(kernel: impl FnOnce() -> T) -> T {
    #[cfg(target_arch = "x86_64")]
    if avx2::is_available() {
        // SAFETY: the CPU supports AVX2 and POPCNT.
        return unsafe { avx2::run(kernel) };
    }
    kernel()
}

#[inline(always)]
fn portable_dot_i8(a: &[u8], b: &[u8]) -> i32 {
    a.iter().zip(b).fold(0, |sum, (x, y)| sum.wrapping_add(i32::from(*x as i8) * i32::from(*y as i8)))
}

#[inline(always)]
fn sum_f32(a: &[u8], b: &[u8], term: impl Fn(f32, f32) -> f32) -> f32 {
    let term = |x: &[u8; 4], y: &[u8; 4]| term(f32::from_le_bytes(*x), f32::from_le_bytes(*y));
    let (a_blocks, a_rest) = a.as_chunks::<4>().0.as_chunks::<LANES>();
    let (b_blocks, b_rest) = b.as_chunks::<4>().0.as_chunks::<LANES>();
    let rest = a_rest.iter().zip(b_rest).fold(0.0, |sum, (x, y)| sum + term(x, y));
    if a_blocks.is_empty() {
        return rest;
    }
    let mut sums = [0.0; LANES];
    for (x, y) in a_blocks.iter().zip(b_blocks) {
        for lane in 0..LANES {
            sums[lane] += term(&x[lane], &y[lane]);
        }
    }
    let folded: [f32; 8] = std::array::from_fn(|i| (sums[i] + sums[i + 8]) + (sums[i + 16] + sums[i + 24]));
    folded.iter().fold(rest, |total, sum| total + sum)
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::*;
    use std::mem::transmute;

    #[inline(always)]
    pub(super) fn is_available() -> bool {
        is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt")
    }

    #[inline]
    #[target_feature(enable = "avx2,popcnt")]
    pub(super) fn run<T>(kernel: impl FnOnce() -> T) -> T {
        kernel()
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn dot_i8(a: &[u8], b: &[u8]) -> i32 {
        let (a_blocks, a_rest) = a.as_chunks::<32>();
        let (b_blocks, b_rest) = b.as_chunks::<32>();
        let mut sums = _mm256_setzero_si256();
        for (x, y) in a_blocks.iter().zip(b_blocks) {
            // SAFETY: both types have 64 bytes, and every bit pattern is valid for them.
            let [x, y] = unsafe { transmute::<[[u8; 32]; 2], [__m256i; 2]>([*x, *y]) };
            // The multiplication needs one unsigned operand, so take the absolute value of `x` and apply its
            // sign to `y`.
            let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(x), _mm256_sign_epi8(y, x));
            sums = _mm256_add_epi32(sums, _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)));
        }
        // SAFETY: both types have 32 bytes, and every bit pattern is valid for them.
        let sums = unsafe { transmute::<__m256i, [i32; 8]>(sums) };
        sums.into_iter().fold(super::portable_dot_i8(a_rest, b_rest), i32::wrapping_add)
    }
}

#[cfg(target_arch = "x86_64")]
mod avx512 {
    use std::arch::x86_64::*;
    use std::mem::transmute;

    #[inline(always)]
    pub(super) fn is_available() -> bool {
        is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512vnni")
    }

    #[inline]
    #[target_feature(enable = "avx512f,avx512vnni")]
    pub(super) fn dot_i8(a: &[u8], b: &[u8]) -> i32 {
        let (a_blocks, a_rest) = a.as_chunks::<64>();
        let (b_blocks, b_rest) = b.as_chunks::<64>();
        // The multiplication needs one unsigned operand, so this computes (x + 128) y - 128 y.
        let bias = _mm512_set1_epi8(i8::MIN);
        let (mut sums, mut excess) = (_mm512_setzero_si512(), _mm512_setzero_si512());
        for (x, y) in a_blocks.iter().zip(b_blocks) {
            // SAFETY: both types have 128 bytes, and every bit pattern is valid for them.
            let [x, y] = unsafe { transmute::<[[u8; 64]; 2], [__m512i; 2]>([*x, *y]) };
            sums = _mm512_dpbusd_epi32(sums, _mm512_xor_si512(x, bias), y);
            excess = _mm512_dpbusd_epi32(excess, bias, y);
        }
        let sum = _mm512_reduce_add_epi32(_mm512_sub_epi32(sums, excess));
        if a_rest.is_empty() { sum } else { sum.wrapping_add(super::avx2::dot_i8(a_rest, b_rest)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::{Rng, test_seed};

    #[test]
    fn kernels_match_their_definitions_at_every_length() {
        let mut rng = Rng::from_seed(test_seed());
        for len in 0..200 {
            let mut numbers = || (0..len).map(|_| rng.below(255) as i32 - 127).collect::<Vec<_>>();
            let (a, b) = (numbers(), numbers());
            let sum = |term: fn(i32, i32) -> i32| a.iter().zip(&b).map(|(x, y)| term(*x, *y)).sum::<i32>();
            let bytes = |v: &[i32]| v.iter().map(|x| *x as u8).collect::<Vec<_>>();
            let floats = |v: &[i32]| v.iter().flat_map(|x| (*x as f32).to_le_bytes()).collect::<Vec<_>>();
            let words =
                |v: &[i32]| v.iter().flat_map(|x| u64::from(*x as u32).to_le_bytes()).collect::<Vec<_>>();
            for kernel in [dot_i8, portable_dot_i8] {
                assert_eq!(kernel(&bytes(&a), &bytes(&b)), sum(|x, y| x * y));
            }
            assert_eq!(dot_f32(&floats(&a), &floats(&b)), sum(|x, y| x * y) as f32);
            assert_eq!(squared_distance_f32(&floats(&a), &floats(&b)), sum(|x, y| (x - y).pow(2)) as f32);
            assert_eq!(
                hamming_distance(&words(&a), &words(&b)) as i32,
                sum(|x, y| (x ^ y).count_ones() as i32)
            );
        }
    }

    /// [`dot_i8`] does not use this kernel on a CPU that has AVX-512.
    #[cfg(target_arch = "x86_64")]
    #[test]
    #[ignore = "needs avx2"]
    fn avx2_kernel_matches_its_definition_at_every_length() {
        assert!(avx2::is_available());
        let mut rng = Rng::from_seed(test_seed());
        for len in 0..200 {
            let mut bytes = || (0..len).map(|_| (rng.below(255) as i32 - 127) as u8).collect::<Vec<_>>();
            let (a, b) = (bytes(), bytes());
            let sum: i32 = a.iter().zip(&b).map(|(x, y)| i32::from(*x as i8) * i32::from(*y as i8)).sum();
            // SAFETY: the CPU supports AVX2.
            assert_eq!(unsafe { avx2::dot_i8(&a, &b) }, sum);
        }
    }

    /// A fused multiply-add, or another order of the additions, would change these bits.
    #[test]
    fn rounding_is_the_same_on_every_cpu() {
        let vector = |step: f32| (1..=100).flat_map(|i| (step / i as f32).to_le_bytes()).collect::<Vec<_>>();
        let (a, b) = (vector(1.1), vector(-2.7));
        assert_eq!(
            [dot_f32(&a, &b), squared_distance_f32(&a, &b)].map(f32::to_bits),
            [0xc09b638c, 0x41bcdf94]
        );
    }

    #[test]
    fn dot_i8_does_not_saturate() {
        assert_eq!(dot_i8(&[127; 65_536], &[-127i8 as u8; 65_536]), -127 * 127 * 65_536);
    }
}
