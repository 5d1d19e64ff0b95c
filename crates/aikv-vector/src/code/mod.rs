//! Codes, which are the stored form of vectors. [`estimate`] has the distances between them.

pub(crate) mod estimate;

use crate::NodeId;
use crate::axis::{Axes, Axis, Placement, Sample};
use crate::kernels::{self, Component, INT8_MAX, Quantized, divide, length};
use crate::rows::Rows;
use aikv_collections::shared::Share;
use aikv_sys::simd::{Term, vectorized};

/// Vectors with fewer dimensions than this are stored as floats. Such vectors need little memory anyway, and
/// have too few components for quantization errors to average out.
const MIN_QUANTIZED_DIMENSIONS: usize = 32;
/// Error bounds are widened by this fraction of a coordinate, to allow for the rounding of the few operations
/// on it. A coordinate can be far larger than the residual.
const COORDINATE_ROUNDING: f32 = 1e-6;
/// A new axis helps or harms a code if it changes the code's error bound by this factor.
const NOTABLE_FACTOR: f32 = 3.0;
/// A residual below this fraction of its vector, as among duplicates, is no reason for another axis.
const MIN_RESIDUAL: f32 = 1e-5;
/// A new axis must help more than one in this many samples, plus two for each sample that it harms. The
/// margin keeps two groups of similar size from taking the axis in turns.
const SAMPLES_PER_GAIN: usize = 32;

/// A distance function. Smaller distances mean more similar vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The squared Euclidean distance.
    L2,
    /// One minus the dot product.
    InnerProduct,
    /// One minus the cosine. The zero vector has a distance of 1 from every vector.
    Cosine,
}

impl Metric {
    /// Returns the exact distance, which is never NaN.
    pub fn distance<T: Component>(self, a: &[f32], b: &[T]) -> f32 {
        without_nan(self.precise_distance(a, b) as f32)
    }

    /// Like [`Metric::distance`], in double precision. The result is NaN only if a sum overflows.
    pub fn precise_distance<A: Component, B: Component>(self, a: &[A], b: &[B]) -> f64 {
        match self {
            Metric::L2 => kernels::squared_distance(a, b),
            Metric::InnerProduct => 1.0 - kernels::dot(a, b),
            Metric::Cosine => {
                const TERMS: [Term; 3] = [Term::Product, Term::LeftSquare, Term::RightSquare];
                let [dot, a_square, b_square] = vectorized!(simd => kernels::sums(simd, TERMS, a, b));
                let norms = (a_square * b_square).sqrt();
                if norms == 0.0 { 1.0 } else { (1.0 - dot / norms).clamp(0.0, 2.0) }
            }
        }
    }
}

#[inline]
fn without_nan(distance: f32) -> f32 {
    if distance.is_nan() { f32::INFINITY } else { distance }
}

/// How the components of a vector are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantization {
    /// Little-endian `f32`.
    Float,
    /// Signed bytes, scaled so that the largest magnitude is 127.
    Int8,
    /// One bit per component, set if the component is positive. The bits are packed into little-endian 64-bit
    /// words. Approximates only the cosine distance.
    Binary,
}

impl Quantization {
    /// Returns the quantization for an index whose owner keeps the exact vectors.
    pub fn for_dimension(dim: usize) -> Quantization {
        if dim < MIN_QUANTIZED_DIMENSIONS { Quantization::Float } else { Quantization::Int8 }
    }

    /// Returns the size of one stored vector with `dim` components.
    pub fn code_bytes(self, dim: usize) -> usize {
        match self {
            Quantization::Float => 4 * dim,
            Quantization::Int8 => dim,
            Quantization::Binary => 8 * dim.div_ceil(64),
        }
    }
}

/// The numbers that accompany the components of a code.
#[derive(Clone, Copy, Default)]
struct Scale {
    range: f32,
    /// With an axis, the length of the residual.
    norm: f32,
    /// The Euclidean distance between the vector and its 8-bit code. Infinite if it is unknown.
    error: f32,
}

impl Share for Scale {}

/// A stored vector. With [`Metric::Cosine`], the components are those of the unit vector.
#[derive(Clone, Copy)]
pub struct Code<'a> {
    bytes: &'a [u8],
    scale: Scale,
    placement: Placement,
}

impl<'a> Code<'a> {
    /// Reassembles a code from the values that `bytes`, `range` and `norm` returned.
    pub fn new(bytes: &'a [u8], range: f32, norm: f32) -> Self {
        Code { bytes, scale: Scale { range, norm, error: 0.0 }, placement: Placement::default() }
    }

    /// Returns the components in the format of the index's [`Quantization`].
    pub fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// For an 8-bit code, returns the component value that 127 represents. For other codes, returns 0.
    pub fn range(self) -> f32 {
        self.scale.range
    }

    /// Returns the length of the vector before it was normalized.
    pub fn norm(self) -> f32 {
        self.scale.norm
    }
}

#[derive(Clone)]
pub(crate) struct OwnedCode {
    bytes: Vec<u8>,
    scale: Scale,
    placement: Placement,
}

impl OwnedCode {
    #[inline]
    pub(crate) fn as_code(&self) -> Code<'_> {
        Code { bytes: &self.bytes, scale: self.scale, placement: self.placement }
    }
}

/// Scales a vector to unit length and returns its former length, or 1 for the zero vector. The result has
/// the same bits as in Redis, unless the sum of squares is out of the range of `f32`.
fn normalize(vector: &mut [f32]) -> f32 {
    let add_squares = |start: f32, part: &[f32]| part.iter().fold(start, |sum, x| sum + x * x);
    let (blocks, rest) = vector.as_chunks::<4>();
    let squares = add_squares(blocks.iter().fold(0.0, |sum, block| sum + add_squares(0.0, block)), rest);
    let norm = if squares.is_normal() { f64::from(squares.sqrt()) } else { length(vector) };
    if norm == 0.0 {
        return 1.0;
    }
    divide(vector, norm);
    (norm as f32).min(f32::MAX)
}

/// The codes of an index.
#[derive(Clone)]
pub(crate) struct Codes {
    dim: usize,
    metric: Metric,
    quantization: Quantization,
    components: Rows<u8>,
    scales: Rows<Scale>,
    axes: Axes,
}

/// Only search indexes have axes, and they are never shared.
impl Share for Codes {
    fn share(&self) -> Codes {
        Codes {
            components: self.components.share(),
            scales: self.scales.share(),
            axes: self.axes.clone(),
            ..*self
        }
    }
}

impl Codes {
    pub(crate) fn new(dim: usize, metric: Metric, quantization: Quantization) -> Codes {
        let components = Rows::new(quantization.code_bytes(dim));
        Codes { dim, metric, quantization, components, scales: Rows::new(1), axes: Axes::default() }
    }

    pub(crate) fn encode(&self, vector: &[f32]) -> OwnedCode {
        let mut vector = vector.to_vec();
        vector.resize(self.dim, 0.0);
        if self.axes.current().is_set() {
            return self.encode_on(self.axes.current(), vector);
        }
        let norm =
            if self.metric == Metric::Cosine { normalize(&mut vector) } else { length(&vector) as f32 };
        let mut scale = Scale { range: 0.0, norm, error: 0.0 };
        let bytes = match self.quantization {
            Quantization::Float => Vec::from_iter(vector.iter().map(|x| x.to_le_bytes())).into_flattened(),
            Quantization::Int8 => self.quantize(&vector, &mut scale),
            Quantization::Binary => kernels::signs(&vector),
        };
        OwnedCode { bytes, scale, placement: Placement::default() }
    }

    fn encode_on(&self, axis: &Axis, mut vector: Vec<f32>) -> OwnedCode {
        let norm = (self.metric == Metric::Cosine).then(|| length(&vector));
        if let Some(norm) = norm.filter(|norm| *norm > 0.0) {
            divide(&mut vector, norm);
        }
        let coordinate = axis.split(&mut vector);
        // A length of 1 gives the zero vector a cosine distance of 1 from every vector.
        let norm = if norm == Some(0.0) { 1.0 } else { length(&vector) as f32 };
        let mut scale = Scale { range: 0.0, norm, error: 0.0 };
        let bytes = self.quantize(&vector, &mut scale);
        scale.error += COORDINATE_ROUNDING * coordinate.abs();
        OwnedCode { bytes, scale, placement: Placement { coordinate, is_outdated: false } }
    }

    /// Moves a code to the current axis without the exact vector. The result has no error bound.
    pub(crate) fn encode_unbounded(&self, code: Code<'_>) -> OwnedCode {
        let mut code = self.encode(&self.decode(code));
        code.scale.error = f32::INFINITY;
        code
    }

    /// Returns the length of the part of a vector that its 8-bit components stand for.
    #[inline]
    fn residual_norm(&self, code: Code<'_>) -> f32 {
        let is_unit = self.metric == Metric::Cosine && !self.axes.of(code.placement).is_set();
        if is_unit { 1.0 } else { code.scale.norm }
    }

    /// Returns an axis that is worth encoding all vectors again, judging by the 8-bit codes of `ids`.
    pub(crate) fn find_better_axis(&self, ids: impl Iterator<Item = NodeId>) -> Option<Axis> {
        let sample = |code: Code<'_>| {
            let mut direction = self.decode(code);
            let (norm, looseness) = (length(&direction), looseness(code, self.residual_norm(code)));
            divide(&mut direction, norm);
            (norm.is_normal() && looseness.is_finite()).then_some(Sample { direction, looseness })
        };
        let samples: Vec<Sample> = ids.filter_map(|id| sample(self.get(id))).collect();
        let axis = Axis::fit(&samples)?;
        let (mut helped, mut harmed, margin) = (0, 0, samples.len().div_ceil(SAMPLES_PER_GAIN));
        for Sample { direction, looseness: before } in samples {
            let code = self.encode_on(&axis, direction);
            let after = looseness(code.as_code(), code.scale.norm);
            helped += usize::from(before > NOTABLE_FACTOR * after);
            harmed += usize::from(after > NOTABLE_FACTOR * before);
        }
        (helped > margin + 2 * harmed).then_some(axis)
    }

    #[inline]
    pub(crate) fn axes(&self) -> &Axes {
        &self.axes
    }

    pub(crate) fn axes_mut(&mut self) -> &mut Axes {
        &mut self.axes
    }

    fn quantize(&self, vector: &[f32], scale: &mut Scale) -> Vec<u8> {
        let Quantized { bytes, range, rounded } = kernels::quantize(vector);
        scale.range = range;
        scale.error = kernels::squared_distance(vector, &rounded).sqrt() as f32;
        if self.metric == Metric::L2 {
            // Store the norm of the rounded vector instead of the exact norm. The L2 estimate is then the
            // distance between two rounded vectors, which is more accurate for vectors that are close to each
            // other.
            scale.norm = length(&rounded) as f32;
        }
        bytes
    }

    /// Returns an approximation of the original vector. Binary codes decode to 1 and -1. With an axis,
    /// the cosine metric does not keep the length.
    pub(crate) fn decode(&self, code: Code<'_>) -> Vec<f32> {
        let axis = self.axes.of(code.placement);
        if axis.is_set() {
            let mut vector: Vec<f32> = dequantize(code.bytes, code.scale.range).collect();
            axis.join(&mut vector, code.placement.coordinate);
            return vector;
        }
        let norm = if self.metric == Metric::Cosine { code.scale.norm } else { 1.0 };
        match self.quantization {
            Quantization::Float => {
                code.bytes.as_chunks().0.iter().map(|x| f32::from_le_bytes(*x) * norm).collect()
            }
            Quantization::Int8 => dequantize(code.bytes, code.scale.range).map(|x| x * norm).collect(),
            Quantization::Binary => (0..self.dim)
                .map(|i| if (code.bytes[i / 8] >> (i % 8)) & 1 == 1 { 1.0 } else { -1.0 })
                .collect(),
        }
    }

    /// Returns the number of rows, including those of removed nodes.
    #[inline]
    pub(crate) fn rows(&self) -> usize {
        self.scales.len()
    }

    #[inline(always)]
    pub(crate) fn get(&self, id: NodeId) -> Code<'_> {
        Code {
            bytes: self.components.row(id),
            scale: self.scales.row(id)[0],
            placement: self.axes.placement(id),
        }
    }

    /// Overwrites a row, or appends one if `id` is the next ID.
    pub(crate) fn set(&mut self, id: NodeId, code: Code<'_>) {
        self.components.set(id, code.bytes);
        self.scales.set(id, &[code.scale]);
        self.axes.set(id, code.placement);
    }

    pub(crate) fn swap_remove(&mut self, id: NodeId) {
        self.components.swap_remove(id);
        self.scales.swap_remove(id);
        self.axes.swap_remove(id);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.components.memory_bytes() + self.scales.memory_bytes() + self.axes.memory_bytes()
    }
}

/// Estimates the error bound of a code, relative to the size of its vector. Uses the range and not the actual
/// error, because a decoded vector loses almost nothing when it is quantized a second time.
fn looseness(code: Code<'_>, residual_norm: f32) -> f32 {
    let norm = residual_norm.hypot(code.placement.coordinate);
    (code.scale.range / norm + MIN_RESIDUAL) * (residual_norm / norm + MIN_RESIDUAL)
}

fn dequantize(bytes: &[u8], range: f32) -> impl Iterator<Item = f32> {
    bytes.iter().map(move |byte| f32::from(*byte as i8) * range / INT8_MAX)
}
