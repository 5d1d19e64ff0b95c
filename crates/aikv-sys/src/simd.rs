//! Kernels (inner loops) that compare vectors, and [`vectorized!`], which selects the instruction set at run
//! time: AVX-512, AVX2, SSE2 or NEON.
//!
//! A kernel is written once, with the explicit lanes of `fearless_simd`. The number of lanes of a sum does
//! not depend on the instruction set, and no kernel fuses a multiplication with an addition. The results are
//! therefore bit-identical on every CPU, so that a replica builds the same HNSW graph as its primary.
//!
//! Both arguments of a kernel must have the same length.

use fearless_simd::{f32x16, i32x8, prelude::*, u8x64, u64x8};
use std::ops::{Mul, Sub};

pub use crate::vectorized;
#[doc(hidden)]
pub use fearless_simd::{Level, dispatch};

const _: () = assert!(cfg!(target_endian = "little"), "the kernels load little-endian numbers directly");

/// Evaluates `vectorized!(simd => expression)` with the best instruction set of this CPU. Tests select
/// another one with `vectorized!(@level, simd => expression)`.
///
/// Every function and closure between the expression and its lanes must be `#[inline(always)]`, or it is
/// compiled for the oldest CPU. `scripts/check-kernels` detects that mistake in a binary.
#[macro_export]
macro_rules! vectorized {
    (@$level:expr, $simd:pat => $kernel:expr) => {
        match $level {
            #[cfg(target_arch = "x86_64")]
            $crate::simd::Level::Avx512(token) => {
                $crate::simd::avx512::run(token, #[inline(always)] |$simd| $kernel)
            }
            #[cfg(target_arch = "x86_64")]
            $crate::simd::Level::Avx2(token) => {
                $crate::simd::avx2::run(token, #[inline(always)] |$simd| $kernel)
            }
            #[cfg(target_arch = "x86_64")]
            _ => $crate::simd::run_sse2(#[inline(always)] |$simd| $kernel),
            #[cfg(not(target_arch = "x86_64"))]
            level => $crate::simd::dispatch!(level, $simd => $kernel),
        }
    };
    ($simd:pat => $kernel:expr) => {
        $crate::vectorized!(@$crate::simd::Level::new(), $simd => $kernel)
    };
}

/// Defines the function in which kernels are compiled for one instruction set. Unlike the function of
/// `fearless_simd`, which dependencies use too, it has a symbol by which `scripts/check-kernels` finds them.
macro_rules! entry_point {
    ($module:ident, $token:ident, $features:literal) => {
        #[cfg(target_arch = "x86_64")]
        #[doc(hidden)]
        pub mod $module {
            use fearless_simd::x86::$token;

            #[inline(always)]
            pub fn run<T>(token: $token, kernel: impl FnOnce($token) -> T) -> T {
                #[target_feature(enable = $features)]
                fn with_features<T>(token: $token, kernel: impl FnOnce($token) -> T) -> T {
                    kernel(token)
                }
                // SAFETY: these are the features whose presence the token proves.
                unsafe { with_features(token, kernel) }
            }
        }
    };
}

entry_point!(avx2, Avx2, "avx2,bmi1,bmi2,cmpxchg16b,f16c,fma,fxsr,lzcnt,movbe,popcnt,xsave");
entry_point!(
    avx512,
    Avx512,
    "adx,aes,avx512bitalg,avx512bw,avx512cd,avx512dq,avx512f,avx512ifma,avx512vbmi,avx512vbmi2,avx512vl,\
     avx512vnni,avx512vpopcntdq,bmi1,bmi2,cmpxchg16b,fma,fxsr,gfni,lzcnt,movbe,pclmulqdq,popcnt,rdrand,\
     rdseed,sha,vaes,vpclmulqdq,xsave,xsavec,xsaveopt,xsaves"
);

#[cfg(target_arch = "x86_64")]
#[doc(hidden)]
#[inline(never)]
pub fn run_sse2<T>(kernel: impl FnOnce(fearless_simd::x86::Sse2) -> T) -> T {
    kernel(Level::baseline().as_sse2().expect("every x86-64 CPU has SSE2"))
}

/// The contribution of a pair of components to a sum.
#[derive(Clone, Copy)]
pub enum Term {
    /// `x * y`.
    Product,
    /// `(x - y)^2`.
    SquaredDifference,
    /// `x * x`.
    LeftSquare,
    /// `y * y`.
    RightSquare,
}

impl Term {
    /// Returns the term for two numbers, or for each pair of lanes.
    #[inline(always)]
    pub fn of<T: Copy + Mul<Output = T> + Sub<Output = T>>(self, x: T, y: T) -> T {
        match self {
            Term::Product => x * y,
            Term::SquaredDifference => (x - y) * (x - y),
            Term::LeftSquare => x * x,
            Term::RightSquare => y * y,
        }
    }
}

/// Returns the sum of `term` over two vectors of little-endian `f32`. Stored vectors and graphs depend on the
/// order of the additions, which uses 32 partial sums.
#[inline(always)]
pub fn sum_f32<S: Simd>(simd: S, term: Term, a: &[u8], b: &[u8]) -> f32 {
    let ((a_blocks, a_rest), (b_blocks, b_rest)) = (a.as_chunks::<128>(), b.as_chunks::<128>());
    let mut total = 0.0;
    for (x, y) in a_rest.as_chunks().0.iter().zip(b_rest.as_chunks().0) {
        total += term.of(f32::from_le_bytes(*x), f32::from_le_bytes(*y));
    }
    if a_blocks.is_empty() {
        return total;
    }
    let [mut low, mut high] = [f32x16::splat(simd, 0.0); 2];
    for (x, y) in a_blocks.iter().zip(b_blocks) {
        low += term.of::<f32x16<S>>(load(simd, &x[..64]), load(simd, &y[..64]));
        high += term.of::<f32x16<S>>(load(simd, &x[64..]), load(simd, &y[64..]));
    }
    let (low, high) = (low.split(), high.split());
    for sum in ((low.0 + low.1) + (high.0 + high.1)).as_array() {
        total += sum;
    }
    total
}

/// Returns the number of bits that differ. The length must be a multiple of eight bytes.
#[inline(always)]
pub fn hamming_distance<S: Simd>(simd: S, a: &[u8], b: &[u8]) -> u64 {
    let ((a_blocks, a_rest), (b_blocks, b_rest)) = (a.as_chunks::<64>(), b.as_chunks::<64>());
    let mut sums = u64x8::splat(simd, 0);
    for (x, y) in a_blocks.iter().zip(b_blocks) {
        sums += (load::<S, u64x8<S>>(simd, x) ^ load::<S, u64x8<S>>(simd, y)).count_ones();
    }
    let mut total = sums.reduce_sum();
    for (x, y) in a_rest.as_chunks().0.iter().zip(b_rest.as_chunks().0) {
        total += u64::from((u64::from_le_bytes(*x) ^ u64::from_le_bytes(*y)).count_ones());
    }
    total
}

/// Loads exactly 64 bytes as lanes of any type.
#[inline(always)]
pub(crate) fn load<S: Simd, V: Bytes<Bytes = u8x64<S>>>(simd: S, bytes: &[u8]) -> V {
    u8x64::from_slice(simd, bytes).bitcast()
}

/// Returns the dot product of two vectors of signed bytes. The result is unspecified if a component is -128
/// or if the vectors have more than 131,072 components.
#[inline(always)]
pub fn dot_i8<S: Simd>(simd: S, a: &[u8], b: &[u8]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if let (Some(avx2), Some(a_last), Some(b_last)) = (simd.level().as_avx2(), a.last_chunk(), b.last_chunk())
    {
        return x86::dot_i8(simd, avx2, [a, b], [a_last, b_last]);
    }
    #[cfg(target_arch = "aarch64")]
    if std::arch::is_aarch64_feature_detected!("dotprod") {
        // SAFETY: the CPU supports SDOT.
        return unsafe { sdot_i8(a, b) };
    }
    let _ = simd;
    portable_dot_i8(a, b)
}

/// Like [`dot_i8`], for eight rows, which share one loop. That is faster only if the rows are short.
#[inline(always)]
pub fn short_dots_i8<S: Simd>(simd: S, query: &[u8], rows: &[&[u8]; 8]) -> i32x8<S> {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = simd.level().as_avx2()
        && query.len() >= 32
    {
        return i32x8::load_array(simd, x86::short_dots_i8(avx2, query, rows).to_array());
    }
    i32x8::from_fn(
        simd,
        #[inline(always)]
        |at| dot_i8(simd, query, rows[at]),
    )
}

#[cfg(target_arch = "aarch64")]
#[inline]
#[target_feature(enable = "dotprod")]
fn sdot_i8(a: &[u8], b: &[u8]) -> i32 {
    portable_dot_i8(a, b)
}

#[inline(always)]
fn portable_dot_i8(a: &[u8], b: &[u8]) -> i32 {
    a.iter().zip(b).fold(0, |sum, (x, y)| sum.wrapping_add(i32::from(*x as i8) * i32::from(*y as i8)))
}

/// `fearless_simd` lacks the instructions that multiply bytes. They need one unsigned operand, so they get
/// the absolute value of `x`, and `y` with the sign of `x` applied.
#[cfg(target_arch = "x86_64")]
mod x86 {
    use super::load;
    use fearless_simd::x86::{Avx2, Avx512};
    use fearless_simd::{i32x8, i32x16, kernel, prelude::*, u8x32};
    use std::arch::x86_64::*;

    /// The 32 bytes from position `n` on select the last `n` bytes of a block.
    const TAIL_MASKS: [[u8; 32]; 2] = [[0; 32], [0xff; 32]];

    /// `last` has the last block of each vector, which may overlap the block before it.
    #[inline(always)]
    pub(super) fn dot_i8<S: Simd>(simd: S, avx2: Avx2, vectors: [&[u8]; 2], last: [&[u8; 32]; 2]) -> i32 {
        let ([mut a, mut b], mut sums) = (vectors, i32x8::splat(avx2, 0));
        if let Some(avx512) = simd.level().as_avx512()
            && a.len() >= 64
        {
            let ((a_blocks, a_rest), (b_blocks, b_rest)) = (a.as_chunks::<64>(), b.as_chunks::<64>());
            let mut wide = i32x16::splat(avx512, 0);
            for (x, y) in a_blocks.iter().zip(b_blocks) {
                wide += products_512(avx512, load(avx512, x), load(avx512, y));
            }
            let (low, high) = wide.split();
            (a, b, sums) = (a_rest, b_rest, i32x8::load_array(avx2, (low + high).to_array()));
        }
        let (a_blocks, a_rest) = a.as_chunks::<32>();
        for (x, y) in a_blocks.iter().zip(b.as_chunks::<32>().0) {
            sums += products_256(avx2, u8x32::from_slice(avx2, x), u8x32::from_slice(avx2, y));
        }
        if !a_rest.is_empty() {
            sums +=
                products_256(avx2, block_tail(avx2, last[0], a_rest.len()), u8x32::from_slice(avx2, last[1]));
        }
        sums.reduce_sum()
    }

    #[inline(always)]
    pub(super) fn short_dots_i8(avx2: Avx2, query: &[u8], rows: &[&[u8]; 8]) -> i32x8<Avx2> {
        let (mut sums, mut done) = ([i32x8::splat(avx2, 0); 8], 0);
        while done < query.len() {
            let end = query.len().min(done + 32);
            let x = block_tail(avx2, &query[end - 32..end], end - done);
            for (sums, row) in sums.iter_mut().zip(rows) {
                *sums += products_256(avx2, x, u8x32::from_slice(avx2, &row[end - 32..end]));
            }
            done = end;
        }
        add_across(avx2, sums)
    }

    /// Loads a block, and clears all but its last `count` bytes.
    #[inline(always)]
    fn block_tail(avx2: Avx2, block: &[u8], count: usize) -> u8x32<Avx2> {
        u8x32::from_slice(avx2, block) & u8x32::from_slice(avx2, &TAIL_MASKS.as_flattened()[count..][..32])
    }

    kernel!(
        /// Returns the sum of the lanes of each vector.
        #[inline(always)]
        fn add_across(avx2: Avx2, sums: [i32x8<Avx2>; 8]) -> i32x8<Avx2> {
            let pair = |at: usize| _mm256_hadd_epi32(sums[at].into(), sums[at + 1].into());
            let (low, high) = (_mm256_hadd_epi32(pair(0), pair(2)), _mm256_hadd_epi32(pair(4), pair(6)));
            let swapped = _mm256_permute2x128_si256::<0x21>(low, high);
            _mm256_add_epi32(_mm256_blend_epi32::<0xf0>(low, high), swapped).simd_into(avx2)
        }
    );

    kernel!(
        #[inline(always)]
        fn products_256(avx2: Avx2, x: u8x32<Avx2>, y: u8x32<Avx2>) -> i32x8<Avx2> {
            let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(x.into()), _mm256_sign_epi8(y.into(), x.into()));
            _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)).simd_into(avx2)
        }
    );

    kernel!(
        #[inline(always)]
        fn products_512(avx512: Avx512, x: i32x16<Avx512>, y: i32x16<Avx512>) -> i32x16<Avx512> {
            let (x, y, zero) = (x.into(), y.into(), _mm512_setzero_si512());
            let signed = _mm512_mask_sub_epi8(y, _mm512_movepi8_mask(x), zero, y);
            _mm512_dpbusd_epi32(zero, _mm512_abs_epi8(x), signed).simd_into(avx512)
        }
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::{Rng, test_seed};

    /// Returns each instruction set that this CPU supports.
    fn levels() -> Vec<Level> {
        let mut levels = vec![Level::baseline()];
        #[cfg(target_arch = "x86_64")]
        levels.extend(Level::new().as_avx2().map(Level::Avx2));
        levels.push(Level::new());
        levels
    }

    #[test]
    fn kernels_match_their_definitions_at_every_length() {
        let mut rng = Rng::from_seed(test_seed());
        for len in 0..200 {
            let mut numbers = || (0..len).map(|_| rng.below(255) as i32 - 127).collect::<Vec<_>>();
            let (a, b) = (numbers(), numbers());
            let sum = |term: fn(i32, i32) -> i32| a.iter().zip(&b).map(|(x, y)| term(*x, *y)).sum::<i32>();
            let bytes = [&a, &b].map(|v| Vec::from_iter(v.iter().map(|x| *x as u8)));
            let floats = [&a, &b].map(|v| Vec::from_iter(v.iter().flat_map(|x| (*x as f32).to_le_bytes())));
            let words =
                [&a, &b].map(|v| Vec::from_iter(v.iter().flat_map(|x| u64::from(*x as u32).to_le_bytes())));
            for level in levels() {
                let float_sum =
                    |term| vectorized!(@level, simd => sum_f32(simd, term, &floats[0], &floats[1]));
                assert_eq!(float_sum(Term::Product), sum(|x, y| x * y) as f32);
                assert_eq!(float_sum(Term::SquaredDifference), sum(|x, y| (x - y).pow(2)) as f32);
                assert_eq!(
                    vectorized!(@level, simd => dot_i8(simd, &bytes[0], &bytes[1])),
                    sum(|x, y| x * y)
                );
                let rows = std::array::from_fn(|at| &bytes[usize::from(at % 3 == 1)][..]);
                let dots = vectorized!(@level, simd => short_dots_i8(simd, &bytes[0], &rows).to_array());
                assert_eq!(dots, rows.map(|row| portable_dot_i8(&bytes[0], row)));
                let bits = vectorized!(@level, simd => hamming_distance(simd, &words[0], &words[1]));
                assert_eq!(bits as i32, sum(|x, y| (x ^ y).count_ones() as i32));
            }
        }
    }

    /// A fused multiply-add, or another order of the additions, would change these bits.
    #[test]
    fn rounding_is_the_same_on_every_cpu() {
        let vector = |step: f32| (1..=100).flat_map(|i| (step / i as f32).to_le_bytes()).collect::<Vec<_>>();
        let (a, b) = (vector(1.1), vector(-2.7));
        for level in levels() {
            let bits = |term| vectorized!(@level, simd => sum_f32(simd, term, &a, &b)).to_bits();
            assert_eq!([Term::Product, Term::SquaredDifference].map(bits), [0xc09b638c, 0x41bcdf94]);
        }
    }

    #[test]
    fn dot_i8_does_not_saturate() {
        let (a, b) = (vec![127; 65_536], vec![-127i8 as u8; 65_536]);
        for level in levels() {
            assert_eq!(vectorized!(@level, simd => dot_i8(simd, &a, &b)), -127 * 127 * 65_536);
        }
    }
}
