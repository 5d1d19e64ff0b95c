//! The loops over the components of exact vectors: sums in double precision, and quantization. Their results
//! are the same on every CPU; see [`aikv_sys::simd`].

use aikv_sys::simd::{Term, vectorized};
use fearless_simd::{f32x8, f32x16, f64x8, i8x16, i32x16, prelude::*, u8x16, u8x32};

/// The magnitude of the largest component of an 8-bit code.
pub(crate) const INT8_MAX: f32 = 127.0;

/// A component of an exact vector: `f32`, `f64`, or the little-endian bytes of an `f32`.
pub trait Component: Copy {
    /// Returns the exact value.
    fn to_f64(self) -> f64;
    /// Returns the exact values of eight components.
    fn to_lanes<S: Simd>(simd: S, block: &[Self; 8]) -> f64x8<S>;
}

impl Component for f64 {
    #[inline(always)]
    fn to_f64(self) -> f64 {
        self
    }

    #[inline(always)]
    fn to_lanes<S: Simd>(simd: S, block: &[f64; 8]) -> f64x8<S> {
        f64x8::from_slice(simd, block)
    }
}

impl Component for f32 {
    #[inline(always)]
    fn to_f64(self) -> f64 {
        self.into()
    }

    #[inline(always)]
    fn to_lanes<S: Simd>(simd: S, block: &[f32; 8]) -> f64x8<S> {
        let (low, high) = f32x8::from_slice(simd, block).widen();
        low.combine(high)
    }
}

impl Component for [u8; 4] {
    #[inline(always)]
    fn to_f64(self) -> f64 {
        f32::from_le_bytes(self).into()
    }

    #[inline(always)]
    fn to_lanes<S: Simd>(simd: S, block: &[[u8; 4]; 8]) -> f64x8<S> {
        f32::to_lanes(simd, &u8x32::from_slice(simd, block.as_flattened()).bitcast::<f32x8<S>>())
    }
}

/// Returns the sum of each term over all pairs of components, each from eight partial sums.
#[inline(always)]
pub(crate) fn sums<S: Simd, A: Component, B: Component, const N: usize>(
    simd: S,
    terms: [Term; N],
    a: &[A],
    b: &[B],
) -> [f64; N] {
    let ((a_blocks, a_rest), (b_blocks, b_rest)) = (a.as_chunks(), b.as_chunks());
    let mut partial = [f64x8::splat(simd, 0.0); N];
    for (x, y) in a_blocks.iter().zip(b_blocks) {
        let (x, y) = (A::to_lanes(simd, x), B::to_lanes(simd, y));
        for at in 0..N {
            partial[at] += terms[at].of(x, y);
        }
    }
    let mut totals = [0.0; N];
    for at in 0..N {
        let mut lanes = partial[at].to_array();
        for ((sum, x), y) in lanes.iter_mut().zip(a_rest).zip(b_rest) {
            *sum += terms[at].of(x.to_f64(), y.to_f64());
        }
        totals[at] = lanes.iter().sum();
    }
    totals
}

pub(crate) fn dot<A: Component, B: Component>(a: &[A], b: &[B]) -> f64 {
    vectorized!(simd => sums(simd, [Term::Product], a, b))[0]
}

pub(crate) fn squared_distance<A: Component, B: Component>(a: &[A], b: &[B]) -> f64 {
    vectorized!(simd => sums(simd, [Term::SquaredDifference], a, b))[0]
}

pub(crate) fn length(vector: &[f32]) -> f64 {
    dot(vector, vector).sqrt()
}

pub(crate) fn divide(vector: &mut [f32], divisor: f64) {
    let (blocks, rest) = vector.as_chunks_mut();
    vectorized!(simd => for block in blocks {
        let (low, high) = (f32::to_lanes(simd, block) / divisor).split();
        low.narrow(high).store_array(block);
    });
    for x in rest {
        *x = (f64::from(*x) / divisor) as f32;
    }
}

/// A vector in 8 bits.
pub(crate) struct Quantized {
    pub(crate) bytes: Vec<u8>,
    /// The largest magnitude, which 127 represents.
    pub(crate) range: f32,
    /// The vector that `bytes` decodes to.
    pub(crate) rounded: Vec<f32>,
}

pub(crate) fn quantize(vector: &[f32]) -> Quantized {
    let mut blocks = padded(vector);
    let mut bytes = vec![[0; 16]; blocks.len()];
    let range = vectorized!(simd => {
        let mut ranges = f32x16::splat(simd, 0.0);
        for block in &blocks {
            ranges = ranges.max_precise(f32x16::from_slice(simd, block).abs());
        }
        let range = ranges.reduce_max();
        for (block, bytes) in blocks.iter_mut().zip(&mut bytes) {
            // For the zero vector, the product is NaN, which the conversion turns into 0.
            let scaled = (f32x16::from_slice(simd, block) * (INT8_MAX / range)).round();
            let levels = scaled.to_int_precise::<i32x16<_>>().max(-127).min(127);
            (levels.to_float::<f32x16<_>>() * range / INT8_MAX).store_array(block);
            let (low, high) = levels.split();
            let (low, high) = low.narrow(high).split();
            low.narrow(high).bitcast::<u8x16<_>>().store_array(bytes);
        }
        range
    });
    let (mut bytes, mut rounded) = (bytes.into_flattened(), blocks.into_flattened());
    bytes.truncate(vector.len());
    rounded.truncate(vector.len());
    Quantized { bytes, range, rounded }
}

/// Returns one bit per component, which is set if the component is positive, in whole 64-bit words.
pub(crate) fn signs(vector: &[f32]) -> Vec<u8> {
    let (blocks, mut bits) = (padded(vector), vec![[0; 2]; 4 * vector.len().div_ceil(64)]);
    vectorized!(simd => for (block, bits) in blocks.iter().zip(&mut bits) {
        *bits = (f32x16::from_slice(simd, block).simd_gt(0.0).to_bitmask() as u16).to_le_bytes();
    });
    bits.into_flattened()
}

/// Copies a vector, and fills its last block with zeros.
fn padded(vector: &[f32]) -> Vec<[f32; 16]> {
    let mut blocks = vec![[0.0; 16]; vector.len().div_ceil(16)];
    blocks.as_flattened_mut()[..vector.len()].copy_from_slice(vector);
    blocks
}

/// Returns the dot product with a vector of signed bytes, from 32 partial sums.
pub(crate) fn dot_bytes(floats: &[f32], bytes: &[u8]) -> f32 {
    let ((float_blocks, float_rest), (byte_blocks, byte_rest)) =
        (floats.as_chunks::<32>(), bytes.as_chunks::<32>());
    let partial = vectorized!(simd => {
        let mut partial = [f32x16::splat(simd, 0.0); 2];
        for (floats, bytes) in float_blocks.iter().zip(byte_blocks) {
            for (sums, at) in partial.iter_mut().zip([0, 16]) {
                let (low, high) = u8x16::from_slice(simd, &bytes[at..][..16]).bitcast::<i8x16<_>>().widen();
                let (low, high) = low.combine(high).widen();
                let factors: f32x16<_> = low.combine(high).to_float();
                *sums += f32x16::from_slice(simd, &floats[at..][..16]) * factors;
            }
        }
        [partial[0].to_array(), partial[1].to_array()]
    });
    let rest = float_rest.iter().zip(byte_rest).map(|(x, byte)| x * f32::from(*byte as i8));
    rest.chain(partial.into_iter().flatten()).sum()
}
