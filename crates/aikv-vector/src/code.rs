//! Codes, which are the stored form of vectors, and the distances between them.

use crate::axis::{Axes, Axis, Placement, Sample};
use crate::rows::Rows;
use crate::{Neighbor, NodeId};
use aikv_collections::shared::Share;
use aikv_sys::prefetch::{prefetch, prefetch_bytes};
use aikv_sys::simd;

/// The magnitude of the largest component of an 8-bit code.
const INT8_MAX: f32 = 127.0;
/// Vectors with fewer dimensions than this are stored as floats. Such vectors need little memory anyway, and
/// have too few components for quantization errors to average out.
const MIN_QUANTIZED_DIMENSIONS: usize = 32;
/// Error bounds are widened by this fraction, to allow for the rounding of `f32` arithmetic.
const ROUNDING: f32 = 1e-5;
/// Like `ROUNDING`, for the few operations on a coordinate, which can be far larger than the residual.
const COORDINATE_ROUNDING: f32 = 1e-6;
/// A new axis helps or harms a code if it changes the code's error bound by this factor.
const NOTABLE_FACTOR: f32 = 3.0;
/// A residual below this fraction of its vector, as among duplicates, is no reason for another axis.
const MIN_RESIDUAL: f32 = 1e-5;
/// A new axis must help more than one in this many samples, plus two for each sample that it harms. The
/// margin keeps two groups of similar size from taking the axis in turns.
const SAMPLES_PER_GAIN: usize = 32;
/// At most this many bytes of a code are prefetched. The hardware prefetcher loads the rest of a longer code.
const PREFETCHED_BYTES: usize = 512;
/// While comparing one node, `compare_each` prefetches the code of the node this many positions ahead.
const PREFETCH_DISTANCE: usize = 3;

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
    pub fn distance(self, a: &[f32], b: &[f32]) -> f32 {
        without_nan(self.precise_distance(a, b) as f32)
    }

    /// Like [`Metric::distance`], in double precision. The result is NaN only if a sum overflows.
    pub fn precise_distance<T: Copy + Into<f64>>(self, a: &[T], b: &[T]) -> f64 {
        let dot = |a, b| sum(a, b, |x, y| x * y);
        match self {
            Metric::L2 => sum(a, b, |x, y| (x - y) * (x - y)),
            Metric::InnerProduct => 1.0 - dot(a, b),
            Metric::Cosine => {
                let norms = (dot(a, a) * dot(b, b)).sqrt();
                if norms == 0.0 { 1.0 } else { (1.0 - dot(a, b) / norms).clamp(0.0, 2.0) }
            }
        }
    }
}

/// Returns the sum of `term` over all pairs of components. Keeps eight independent partial sums, which lets
/// the compiler vectorize the loop.
pub(crate) fn sum<T: Copy + Into<f64>>(a: &[T], b: &[T], term: impl Fn(f64, f64) -> f64) -> f64 {
    let ((a_blocks, a_rest), (b_blocks, b_rest)) = (a.as_chunks::<8>(), b.as_chunks::<8>());
    let term = |x: T, y: T| term(x.into(), y.into());
    let mut sums = simd::vectorized(|| {
        let add =
            |sums: [f64; 8], (x, y): (&[T; 8], &[T; 8])| std::array::from_fn(|i| sums[i] + term(x[i], y[i]));
        a_blocks.iter().zip(b_blocks).fold([0.0; 8], add)
    });
    for ((sum, x), y) in sums.iter_mut().zip(a_rest).zip(b_rest) {
        *sum += term(*x, *y);
    }
    sums.iter().sum()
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

    /// Returns the component value that 1 represents in an 8-bit code.
    #[inline(always)]
    fn unit(self) -> f32 {
        self.scale.range / INT8_MAX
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

pub(crate) fn divide(vector: &mut [f32], divisor: f64) {
    for x in vector {
        *x = (f64::from(*x) / divisor) as f32;
    }
}

pub(crate) fn length(vector: &[f32]) -> f64 {
    sum(vector, vector, |x, y| x * y).sqrt()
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
            Quantization::Float => vector.iter().flat_map(|x| x.to_le_bytes()).collect(),
            Quantization::Int8 => self.quantize(&vector, &mut scale),
            Quantization::Binary => {
                let mut bytes = vec![0; self.quantization.code_bytes(self.dim)];
                for (i, x) in vector.iter().enumerate() {
                    bytes[i / 8] |= u8::from(*x > 0.0) << (i % 8);
                }
                bytes
            }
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
        scale.range = vector.iter().fold(0.0, |range, x| x.abs().max(range));
        let factor = INT8_MAX / scale.range;
        // For the zero vector, `x * factor` below is NaN, which the cast turns into 0.
        let mut bytes = vec![0; vector.len()];
        // With AVX2, rounding is an instruction instead of a function call.
        simd::vectorized(|| {
            for (byte, x) in bytes.iter_mut().zip(vector) {
                *byte = ((x * factor).round() as i8).max(-127) as u8;
            }
        });
        let rounded: Vec<f32> = dequantize(&bytes, scale.range).collect();
        scale.error = sum(vector, &rounded, |x, y| (x - y) * (x - y)).sqrt() as f32;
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

    #[inline(always)]
    pub(crate) fn prefetch(&self, id: NodeId) {
        let bytes = self.components.row(id);
        prefetch_bytes(&bytes[..bytes.len().min(PREFETCHED_BYTES)]);
        prefetch(self.scales.row(id).as_ptr());
    }

    /// Compares `query` with each of `ids`. Prefetches their codes, because in a large index most of the time
    /// is spent waiting for memory.
    #[inline]
    pub(crate) fn compare_each(&self, query: Code<'_>, ids: &[NodeId], mut visit: impl FnMut(Neighbor)) {
        // Start by prefetching only the first cache line of every code, so that the address translations
        // overlap. Prefetching all cache lines of all codes at once would be slower, because the CPU tracks
        // only a few outstanding loads.
        for id in ids {
            prefetch(self.components.row(*id).as_ptr());
            prefetch(self.scales.row(*id).as_ptr());
        }
        for id in ids.iter().take(PREFETCH_DISTANCE) {
            self.prefetch(*id);
        }
        for (position, id) in ids.iter().enumerate() {
            if let Some(later) = ids.get(position + PREFETCH_DISTANCE) {
                self.prefetch(*later);
            }
            visit(self.neighbor(query, *id));
        }
    }

    /// Estimates the distance between the vectors that two codes stand for.
    #[inline(always)]
    pub(crate) fn distance(&self, a: Code<'_>, b: Code<'_>) -> f32 {
        without_nan(match (self.quantization, self.metric) {
            (Quantization::Float, Metric::L2) => simd::squared_distance_f32(a.bytes, b.bytes),
            (Quantization::Float, _) => 1.0 - simd::dot_f32(a.bytes, b.bytes),
            (Quantization::Binary, _) => {
                simd::hamming_distance(a.bytes, b.bytes) as f32 * 2.0 / self.dim as f32
            }
            (Quantization::Int8, metric) => {
                let dot = simd::dot_i8(a.bytes, b.bytes) as f32 * (a.unit() * b.unit());
                match metric {
                    _ if a.placement.is_outdated != b.placement.is_outdated => self.across_axes(a, b, dot),
                    Metric::L2 => squared_distance(a, b, dot),
                    // This form keeps its precision if both unit vectors are very close to the axis.
                    Metric::Cosine if self.axes.of(a.placement).is_set() => squared_distance(a, b, dot) / 2.0,
                    _ => 1.0 - a.placement.coordinate * b.placement.coordinate - dot,
                }
            }
        })
    }

    /// Estimates the distance between two codes on different axes. `dot` is that of their residuals.
    #[inline(never)]
    fn across_axes(&self, a: Code<'_>, b: Code<'_>, dot: f32) -> f32 {
        let axis_with_residual = |a: Code<'_>, b: Code<'_>| {
            a.placement.coordinate * self.axes.of(a.placement).dot_bytes(b.bytes) * b.unit()
        };
        let (x, y) = (a.placement.coordinate, b.placement.coordinate);
        let dot = x * y * self.axes.alignment() + axis_with_residual(a, b) + axis_with_residual(b, a) + dot;
        if self.metric == Metric::L2 { x * x + y * y + squared_norms(a, b) - 2.0 * dot } else { 1.0 - dot }
    }

    #[inline]
    pub(crate) fn neighbor(&self, query: Code<'_>, id: NodeId) -> Neighbor {
        Neighbor { id, distance: self.distance(query, self.get(id)) }
    }

    pub(crate) fn between(&self, a: NodeId, b: NodeId) -> f32 {
        self.distance(self.get(a), self.get(b))
    }

    /// Returns a lower bound on the exact distance. `estimate` is the distance between the codes `a` and `b`.
    #[inline]
    pub(crate) fn lower_bound(&self, a: Code<'_>, b: Code<'_>, estimate: f32) -> f32 {
        if self.quantization != Quantization::Int8 {
            return estimate;
        }
        let (a_error, b_error) = (a.scale.error, b.scale.error);
        if !(estimate + a_error + b_error).is_finite() {
            return f32::NEG_INFINITY;
        }
        // With a' and b' as the rounded vectors: |a.b - a'.b'| <= |a - a'| |b| + |a'| |b - b'|
        let dot_error = |a_norm: f32, b_norm: f32| {
            a_error * b_norm + (a_norm + a_error) * b_error + ROUNDING * a_norm * b_norm
        };
        let (a_norm, b_norm) = (self.residual_norm(a), self.residual_norm(b));
        let (x, y) = (a.placement.coordinate, b.placement.coordinate);
        match self.metric {
            // A residual is not perpendicular to the other axis, so the errors apply to the whole vectors.
            metric if a.placement.is_outdated != b.placement.is_outdated => {
                let (a_norm, b_norm) = (a_norm.hypot(x) + a_error, b_norm.hypot(y) + b_error);
                let square_error = |norm: f32, error: f32| (2.0 * error + ROUNDING * norm) * norm;
                let squares_error = square_error(a_norm, a_error) + square_error(b_norm, b_error);
                let dot_error = dot_error(a_norm, b_norm);
                estimate - dot_error - if metric == Metric::L2 { dot_error + squares_error } else { ROUNDING }
            }
            Metric::L2 => {
                // The triangle inequality applies to the distance before it is squared.
                let rounding = ROUNDING * (squared_norms(a, b) + (x - y).powi(2));
                ((estimate - rounding).max(0.0).sqrt() - a_error - b_error).max(0.0).powi(2)
            }
            Metric::Cosine if self.axes.of(a.placement).is_set() => {
                let rounding =
                    ROUNDING * (squared_norms(a, b) + estimate) + COORDINATE_ROUNDING * (x - y).abs();
                estimate - dot_error(a_norm, b_norm) - rounding
            }
            _ => estimate - dot_error(a_norm, b_norm) - ROUNDING - COORDINATE_ROUNDING * (x * y).abs(),
        }
    }

    /// Lowers a result of [`Codes::lower_bound`], so that it also holds for all vectors of doubles that round
    /// to the two vectors of floats.
    pub(crate) fn widen_for_doubles(&self, a: Code<'_>, b: Code<'_>, bound: f32) -> f32 {
        let norm = |code: Code<'_>| code.scale.norm.hypot(code.placement.coordinate) + code.scale.error;
        // The rounding of a sum of floats grows with the number of its terms.
        let rounding = ROUNDING + self.dim as f32 * f32::EPSILON;
        let widened = match self.metric {
            Metric::L2 => {
                let root = (bound * (1.0 - rounding)).max(0.0).sqrt();
                (root - f32::EPSILON * (norm(a) + norm(b))).max(0.0).powi(2)
            }
            Metric::InnerProduct => bound - rounding * (1.0 + norm(a) * norm(b)),
            Metric::Cosine => bound - rounding,
        };
        if widened.is_finite() { widened } else { f32::NEG_INFINITY }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.components.memory_bytes() + self.scales.memory_bytes() + self.axes.memory_bytes()
    }
}

#[inline]
fn squared_norms(a: Code<'_>, b: Code<'_>) -> f32 {
    a.scale.norm * a.scale.norm + b.scale.norm * b.scale.norm
}

/// Returns the squared Euclidean distance between two codes on one axis. `dot` is that of their residuals.
#[inline]
fn squared_distance(a: Code<'_>, b: Code<'_>, dot: f32) -> f32 {
    (a.placement.coordinate - b.placement.coordinate).powi(2) + squared_norms(a, b) - 2.0 * dot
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
