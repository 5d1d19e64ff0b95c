//! Distances between codes, and lower bounds on the exact distances. Each formula is written once, for one
//! pair of codes and for the lanes of a batch.

use super::{COORDINATE_ROUNDING, Code, Codes, Metric, Quantization, Scale, without_nan};
use crate::kernels::INT8_MAX;
use crate::traversal::Packed;
use crate::{Neighbor, NodeId, set_bits};
use aikv_sys::prefetch::{LINE, prefetch, prefetch_bytes};
use aikv_sys::simd::{self, Term, vectorized};
use fearless_simd::{f32x8, f32x16, prelude::*};
use std::borrow::Borrow;
use std::ops::{Add, Div, Mul, Neg, Sub};

/// Error bounds are widened by this fraction, to allow for the rounding of `f32` arithmetic.
const ROUNDING: f32 = 1e-5;
/// At most this many bytes of a code are prefetched. The hardware prefetcher loads the rest of a longer code.
const PREFETCHED_BYTES: usize = 512;
/// While comparing one node of a list, the code of the node this many positions ahead is prefetched.
const PREFETCH_DISTANCE: usize = 3;
/// A scan prefetches this far ahead. The hardware prefetcher stops at the end of each page. Floats are the
/// exception, because they are read so fast that the hints only delay the loads.
const SCAN_PREFETCH_BYTES: usize = 4_096;
/// For 8-bit codes up to this size, the loop around a dot product costs more than its multiplications.
const MAX_SHORT_ROW: usize = 128;
/// Added to a squared length before a division, so that the zero vector has a finite link distance.
const MIN_SQUARED_LENGTH: f32 = 1e-30;
const LANES: usize = 16;
/// The most nodes of a list that are compared with a query at once.
const LIST_BATCH: usize = 32;
/// The most rows of a scan that are compared with a query at once.
pub(crate) const SCAN_BATCH: usize = 256;

/// The type of the exact vectors, from which the index has received floats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precision {
    Single,
    Double,
}

/// The value that a [`Probe`] computes for each node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    Estimate,
    /// The link distance of an inner product index. See [`Pair::inverted_distance`].
    Inverted,
    /// A lower bound on the exact distance.
    LowerBound(Precision),
}

/// A comparison of one code with many nodes.
#[derive(Clone, Copy)]
pub(crate) struct Probe<'a> {
    pub(crate) query: Code<'a>,
    pub(crate) measure: Measure,
    /// A node with a larger value is left out.
    pub(crate) cutoff: f32,
}

impl Probe<'_> {
    pub(crate) fn estimates(query: Code<'_>, cutoff: f32) -> Probe<'_> {
        Probe { query, measure: Measure::Estimate, cutoff }
    }
}

#[inline(always)]
fn prefetch_start(row: &[u8]) {
    prefetch_bytes(&row[..row.len().min(PREFETCHED_BYTES)]);
}

/// One float, or one in each lane.
trait Floats:
    Copy
    + Neg<Output = Self>
    + Add<Output = Self>
    + Sub<Output = Self>
    + Mul<Output = Self>
    + Div<Output = Self>
    + Add<f32, Output = Self>
    + Mul<f32, Output = Self>
    + Div<f32, Output = Self>
{
    fn at_least_zero(self) -> Self;
    fn root(self) -> Self;
    /// Returns `self` if `test` is finite, and otherwise `fallback`.
    fn if_finite(self, test: Self, fallback: f32) -> Self;

    #[inline(always)]
    fn squared(self) -> Self {
        self * self
    }

    #[inline(always)]
    fn magnitude(self) -> Self {
        self.at_least_zero() + (-self).at_least_zero()
    }
}

impl Floats for f32 {
    #[inline(always)]
    fn at_least_zero(self) -> f32 {
        self.max(0.0)
    }

    #[inline(always)]
    fn root(self) -> f32 {
        self.sqrt()
    }

    #[inline(always)]
    fn if_finite(self, test: f32, fallback: f32) -> f32 {
        if test.is_finite() { self } else { fallback }
    }
}

impl<S: Simd> Floats for f32x16<S> {
    #[inline(always)]
    fn at_least_zero(self) -> Self {
        self.simd_gt(0.0).select(self, f32x16::splat(self.simd, 0.0))
    }

    #[inline(always)]
    fn root(self) -> Self {
        self.sqrt()
    }

    #[inline(always)]
    fn if_finite(self, test: Self, fallback: f32) -> Self {
        test.is_finite().select(self, f32x16::splat(self.simd, fallback))
    }
}

/// The numbers that accompany one code, or the codes of all lanes. See [`Scale`].
#[derive(Clone, Copy)]
struct Numbers<T> {
    range: T,
    norm: T,
    error: T,
    coordinate: T,
}

impl Numbers<f32> {
    #[inline(always)]
    fn of(code: Code<'_>) -> Self {
        let Scale { range, norm, error } = code.scale;
        Numbers { range, norm, error, coordinate: code.placement.coordinate }
    }

    #[inline(always)]
    fn splat<S: Simd>(self, simd: S) -> Numbers<f32x16<S>> {
        Numbers {
            range: f32x16::splat(simd, self.range),
            norm: f32x16::splat(simd, self.norm),
            error: f32x16::splat(simd, self.error),
            coordinate: f32x16::splat(simd, self.coordinate),
        }
    }
}

/// Two codes that are compared, or two in each lane.
#[derive(Clone, Copy)]
struct Pair<T> {
    a: Numbers<T>,
    b: Numbers<T>,
    /// True if `a` refers to an axis.
    has_axis: bool,
}

impl<T: Floats> Pair<T> {
    /// Converts the dot product of two 8-bit codes to that of their residuals.
    #[inline(always)]
    fn scale(self, dot: T) -> T {
        dot * ((self.a.range / INT8_MAX) * (self.b.range / INT8_MAX))
    }

    #[inline(always)]
    fn squared_norms(self) -> T {
        self.a.norm.squared() + self.b.norm.squared()
    }

    /// Estimates the distance between two 8-bit codes on one axis, from the dot product of their bytes.
    #[inline(always)]
    fn estimate(self, metric: Metric, dot: T) -> T {
        let (dot, x, y) = (self.scale(dot), self.a.coordinate, self.b.coordinate);
        let squared_distance = (x - y).squared() + self.squared_norms() - dot * 2.0;
        match metric {
            Metric::L2 => squared_distance,
            // This form keeps its precision if both unit vectors are very close to the axis.
            Metric::Cosine if self.has_axis => squared_distance / 2.0,
            _ => -(x * y) + 1.0 - dot,
        }
    }

    /// Converts an inner product distance to the squared Euclidean distance between `a / |a|^2` and
    /// `b / |b|^2`. This inversion turns the vectors whose product with a query exceeds a threshold into a
    /// ball, so the best results of every query are close to each other.
    #[inline(always)]
    fn inverted_distance(self, estimate: T) -> T {
        let a = self.a.norm.squared() + self.a.coordinate.squared();
        let b = self.b.norm.squared() + self.b.coordinate.squared();
        let squared_distance = a + b + (estimate + -1.0) * 2.0;
        let distance = squared_distance / (a + MIN_SQUARED_LENGTH) / (b + MIN_SQUARED_LENGTH);
        distance.if_finite(distance, f32::MAX)
    }

    /// With a' and b' as the rounded vectors: |a.b - a'.b'| <= |a - a'| |b| + |a'| |b - b'|
    #[inline(always)]
    fn dot_error(self, a_norm: T, b_norm: T) -> T {
        self.a.error * b_norm + (a_norm + self.a.error) * self.b.error + a_norm * b_norm * ROUNDING
    }

    /// Returns a limit for the rounding error of an estimate of [`Metric::L2`].
    #[inline(always)]
    fn squared_rounding(self) -> T {
        (self.squared_norms() + (self.a.coordinate - self.b.coordinate).squared()) * ROUNDING
    }

    /// Returns a lower bound on the exact distance between two 8-bit codes on one axis.
    #[inline(always)]
    fn lower_bound(self, metric: Metric, estimate: T) -> T {
        let Pair { a, b, .. } = self;
        let gap = a.coordinate - b.coordinate;
        let bound = match metric {
            Metric::L2 => {
                // The triangle inequality applies to the distance before it is squared.
                let root = (estimate - self.squared_rounding()).at_least_zero().root();
                (root - a.error - b.error).at_least_zero().squared()
            }
            Metric::Cosine if self.has_axis => {
                let rounding =
                    (self.squared_norms() + estimate) * ROUNDING + gap.magnitude() * COORDINATE_ROUNDING;
                estimate - self.dot_error(a.norm, b.norm) - rounding
            }
            // This is `dot_error` for two unit vectors.
            Metric::Cosine => estimate - (a.error + (a.error + 1.0) * b.error + 2.0 * ROUNDING),
            Metric::InnerProduct => {
                let rounding = (a.coordinate * b.coordinate).magnitude() * COORDINATE_ROUNDING + ROUNDING;
                estimate - self.dot_error(a.norm, b.norm) - rounding
            }
        };
        bound.if_finite(bound + estimate + a.error + b.error, f32::NEG_INFINITY)
    }

    /// Lowers a bound, so that it also holds for all vectors of doubles that round to the vectors of floats.
    #[inline(always)]
    fn widen_for_doubles(self, metric: Metric, dim: usize, bound: T) -> T {
        let a_norm = self.a.norm + self.a.coordinate.magnitude() + self.a.error;
        let b_norm = self.b.norm + self.b.coordinate.magnitude() + self.b.error;
        // The rounding of a sum of floats grows with the number of its terms.
        let rounding = ROUNDING + dim as f32 * f32::EPSILON;
        let widened = match metric {
            Metric::L2 => {
                let root = (bound * (1.0 - rounding)).at_least_zero().root();
                (root - (a_norm + b_norm) * f32::EPSILON).at_least_zero().squared()
            }
            Metric::InnerProduct => bound - (a_norm * b_norm + 1.0) * rounding,
            Metric::Cosine => bound + -rounding,
        };
        widened.if_finite(widened, f32::NEG_INFINITY)
    }
}

impl Codes {
    #[inline(always)]
    fn pair(&self, a: Code<'_>, b: Code<'_>) -> Pair<f32> {
        Pair { a: Numbers::of(a), b: Numbers::of(b), has_axis: self.axes.of(a.placement).is_set() }
    }

    /// Returns the dot product of the bytes of two 8-bit codes, or the distance between two other codes.
    #[inline(always)]
    fn compare_bytes<S: Simd>(&self, simd: S, quantization: Quantization, a: &[u8], b: &[u8]) -> f32 {
        match (quantization, self.metric) {
            (Quantization::Int8, _) => simd::dot_i8(simd, a, b) as f32,
            (Quantization::Float, Metric::L2) => {
                without_nan(simd::sum_f32(simd, Term::SquaredDifference, a, b))
            }
            (Quantization::Float, _) => without_nan(1.0 - simd::sum_f32(simd, Term::Product, a, b)),
            (Quantization::Binary, _) => {
                simd::hamming_distance(simd, a, b) as u32 as f32 * 2.0 / self.dim as f32
            }
        }
    }

    /// Estimates the distance between the vectors that two codes stand for.
    fn distance(&self, a: Code<'_>, b: Code<'_>) -> f32 {
        let compared = vectorized!(simd => self.compare_bytes(simd, self.quantization, a.bytes, b.bytes));
        if self.quantization != Quantization::Int8 {
            compared
        } else if a.placement.is_outdated == b.placement.is_outdated {
            without_nan(self.pair(a, b).estimate(self.metric, compared))
        } else {
            without_nan(self.estimate_across_axes(a, b, compared))
        }
    }

    #[inline(never)]
    fn estimate_across_axes(&self, a: Code<'_>, b: Code<'_>, dot: f32) -> f32 {
        let axis_with_residual = |a: Code<'_>, b: Code<'_>| {
            a.placement.coordinate * self.axes.of(a.placement).dot_bytes(b.bytes) * (b.range() / INT8_MAX)
        };
        let (pair, x, y) = (self.pair(a, b), a.placement.coordinate, b.placement.coordinate);
        let dot = x * y * self.axes.alignment()
            + axis_with_residual(a, b)
            + axis_with_residual(b, a)
            + pair.scale(dot);
        if self.metric == Metric::L2 { x * x + y * y + pair.squared_norms() - 2.0 * dot } else { 1.0 - dot }
    }

    pub(crate) fn neighbor(&self, query: Code<'_>, id: NodeId) -> Neighbor {
        Neighbor { id, distance: self.distance(query, self.get(id)) }
    }

    /// Returns a probe for the *link distance* from a node, by which the graph chooses links. The inner
    /// product cannot serve as that distance. The few longest vectors would be the nearest neighbors of all
    /// others, and would have no room left for links to each other.
    #[inline]
    pub(crate) fn link_probe(&self, id: NodeId) -> Probe<'_> {
        let measure = if self.metric == Metric::InnerProduct { Measure::Inverted } else { Measure::Estimate };
        Probe { query: self.get(id), measure, cutoff: f32::INFINITY }
    }

    /// Returns the link distance between two nodes.
    #[inline]
    pub(crate) fn between(&self, a: NodeId, b: NodeId) -> f32 {
        self.probe_one(self.link_probe(a), b).distance
    }

    /// Computes the value of one node, whatever the cutoff.
    #[inline]
    pub(crate) fn probe_one(&self, probe: Probe<'_>, id: NodeId) -> Neighbor {
        let code = self.get(id);
        let estimate = self.distance(probe.query, code);
        let distance = match probe.measure {
            Measure::Estimate => estimate,
            Measure::Inverted => self.pair(probe.query, code).inverted_distance(estimate),
            Measure::LowerBound(precision) => self.lower_bound(probe.query, code, estimate, precision),
        };
        Neighbor { id, distance }
    }

    #[inline(always)]
    pub(crate) fn prefetch(&self, id: NodeId) {
        prefetch_start(self.components.row(id));
        prefetch(self.scales.row(id).as_ptr());
    }

    /// Returns a lower bound on the exact distance. `estimate` is the distance between the codes `a` and `b`.
    pub(crate) fn lower_bound(&self, a: Code<'_>, b: Code<'_>, estimate: f32, precision: Precision) -> f32 {
        let pair = self.pair(a, b);
        let bound = if self.quantization != Quantization::Int8 {
            estimate
        } else if a.placement.is_outdated == b.placement.is_outdated {
            pair.lower_bound(self.metric, estimate)
        } else {
            // A residual is not perpendicular to the other axis, so the errors apply to the whole vectors.
            let norm =
                |code: Code<'_>| self.residual_norm(code).hypot(code.placement.coordinate) + code.scale.error;
            let square_error = |code: Code<'_>| (2.0 * code.scale.error + ROUNDING * norm(code)) * norm(code);
            let dot_error = pair.dot_error(norm(a), norm(b));
            let rest = if self.metric == Metric::L2 {
                dot_error + square_error(a) + square_error(b)
            } else {
                ROUNDING
            };
            let bound = estimate - dot_error - rest;
            bound.if_finite(bound, f32::NEG_INFINITY)
        };
        if precision == Precision::Double {
            pair.widen_for_doubles(self.metric, self.dim, bound)
        } else {
            bound
        }
    }

    /// Returns an upper bound on the exact distance of an 8-bit code, in single precision, or NaN.
    pub(crate) fn upper_bound(&self, a: Code<'_>, estimate: Neighbor) -> f32 {
        let (b, estimate) = (self.get(estimate.id), estimate.distance);
        if self.metric != Metric::L2 || a.placement.is_outdated != b.placement.is_outdated {
            // These errors are the same in both directions.
            return 2.0 * estimate - self.lower_bound(a, b, estimate, Precision::Single);
        }
        ((estimate + self.pair(a, b).squared_rounding()).root() + a.scale.error + b.scale.error).squared()
    }

    /// Appends each of `ids` that is within the cutoff, in their order. Prefetches their codes, because in a
    /// large index most of the time is spent waiting for memory.
    pub(crate) fn probe_list(&self, probe: Probe<'_>, ids: &[NodeId], out: &mut Vec<Packed>) {
        if self.axes.last_outdated().is_some() {
            return self.probe_singly(probe, ids.iter().copied(), out);
        }
        let (mut rows, mut scales) = ([&[][..]; LIST_BATCH], [&probe.query.scale; LIST_BATCH]);
        let needs_scales = self.needs_scales(probe.measure);
        for ids in ids.chunks(LIST_BATCH) {
            // Start by prefetching only the first cache line of every code, so that the address translations
            // overlap. Prefetching all cache lines of all codes at once would be slower, because the CPU
            // tracks only a few outstanding loads.
            for ((row, scale), id) in rows.iter_mut().zip(&mut scales).zip(ids) {
                *row = self.components.row(*id);
                prefetch(row.as_ptr());
                if needs_scales {
                    *scale = &self.scales.row(*id)[0];
                    prefetch(*scale);
                }
            }
            let (rows, scales, mut values) = (&rows[..ids.len()], scales.as_chunks().0, [0.0; LIST_BATCH]);
            let prefetch_rows = move |first, count| {
                for row in rows.iter().skip(first).take(count) {
                    prefetch_start(row);
                }
            };
            prefetch_rows(0, PREFETCH_DISTANCE);
            let prefetch_later = move |first, count| prefetch_rows(first + PREFETCH_DISTANCE, count);
            self.compare_rows(probe.query, rows.iter().copied(), prefetch_later, &mut values[..ids.len()]);
            self.select(probe, &mut values, ids.len(), move |group| &scales[group], move |at| ids[at], out);
        }
    }

    /// Like [`Codes::probe_list`], for at least one and at most `limit` rows from `first` on, including those
    /// of removed nodes. Returns the number of these rows.
    pub(crate) fn probe_rows(
        &self,
        probe: Probe<'_>,
        first: NodeId,
        limit: usize,
        out: &mut Vec<Packed>,
    ) -> usize {
        let (bytes, scales) = (self.components.rest_of_chunk(first), self.scales.rest_of_chunk(first));
        let (width, id) = (probe.query.bytes.len(), move |at| NodeId(first.0 + at as u32));
        let count = (bytes.len() / width).min(scales.len()).min(limit).min(SCAN_BATCH);
        if self.axes.last_outdated().is_some() {
            self.probe_singly(probe, (0..count).map(id), out);
            return count;
        }
        let prefetched_width = if self.quantization == Quantization::Float { 0 } else { width };
        let prefetch_later = move |first: usize, count: usize| {
            let (row, mut offset) = (bytes.as_ptr().wrapping_add(first * width), 0);
            while offset < count * prefetched_width {
                prefetch(row.wrapping_add(SCAN_PREFETCH_BYTES + offset));
                offset += LINE;
            }
        };
        let mut values = [0.0; SCAN_BATCH];
        self.compare_rows(probe.query, bytes.chunks_exact(width), prefetch_later, &mut values[..count]);
        let ((groups, rest), padded) = (scales.as_chunks(), &mut [Scale::default(); LANES]);
        padded[..rest.len()].copy_from_slice(rest);
        let padded = &*padded;
        self.select(probe, &mut values, count, move |group| groups.get(group).unwrap_or(padded), id, out);
        count
    }

    /// The lanes of a batch cannot hold codes on different axes.
    fn probe_singly(&self, probe: Probe<'_>, ids: impl Iterator<Item = NodeId>, out: &mut Vec<Packed>) {
        let values = ids.map(|id| self.probe_one(probe, id));
        out.extend(values.filter(|value| value.distance <= probe.cutoff).map(Packed::new));
    }

    #[inline]
    fn needs_scales(&self, measure: Measure) -> bool {
        self.quantization == Quantization::Int8
            || matches!(measure, Measure::Inverted | Measure::LowerBound(Precision::Double))
    }

    /// Applies [`Codes::compare_bytes`] to one row for each of `values`. Before it reads some rows, passes
    /// the position of the first and their number to `prefetch_later`.
    #[inline]
    fn compare_rows<'a>(
        &self,
        query: Code<'a>,
        rows: impl Iterator<Item = &'a [u8]>,
        prefetch_later: impl Fn(usize, usize),
        values: &mut [f32],
    ) {
        vectorized!(simd => {
            // The compiler keeps the kernel's own copies in registers.
            let (query, mut rows, prefetch_later) = (query.bytes, rows, prefetch_later);
            let is_short = self.quantization == Quantization::Int8 && self.dim <= MAX_SHORT_ROW;
            if is_short && values.len().is_multiple_of(8) {
                for (number, values) in values.as_chunks_mut().0.iter_mut().enumerate() {
                    let mut group = [query; 8];
                    for row in &mut group {
                        *row = &rows.next().expect("each value has a row")[..query.len()];
                    }
                    prefetch_later(number * group.len(), group.len());
                    simd::short_dots_i8(simd, query, &group).to_float::<f32x8<_>>().store_array(values);
                }
                return;
            }
            let (rows, ahead) = (values.iter_mut().zip(rows), prefetch_later);
            // A constant argument gives each quantization a loop of its own.
            match self.quantization {
                Quantization::Float => self.compare_each(simd, Quantization::Float, query, rows, ahead),
                Quantization::Int8 => self.compare_each(simd, Quantization::Int8, query, rows, ahead),
                Quantization::Binary => self.compare_each(simd, Quantization::Binary, query, rows, ahead),
            }
        })
    }

    #[inline(always)]
    fn compare_each<'a, 'b, S: Simd>(
        &self,
        simd: S,
        quantization: Quantization,
        query: &[u8],
        rows: impl Iterator<Item = (&'a mut f32, &'b [u8])>,
        prefetch_later: impl Fn(usize, usize),
    ) {
        for (position, (value, row)) in rows.enumerate() {
            prefetch_later(position, 1);
            *value = self.compare_bytes(simd, quantization, query, &row[..query.len()]);
        }
    }

    /// Converts the first `count` results of [`Codes::compare_rows`] to the measure of the probe, and appends
    /// those within the cutoff. `scales` returns the scales of one group of [`LANES`] nodes. The scales and
    /// values after the last node are arbitrary.
    #[inline]
    fn select<'a, B: Borrow<Scale> + 'a>(
        &self,
        probe: Probe<'_>,
        values: &mut [f32],
        count: usize,
        scales: impl Fn(usize) -> &'a [B; LANES],
        id: impl Fn(usize) -> NodeId + Copy,
        out: &mut Vec<Packed>,
    ) {
        vectorized!(simd => {
            let (probe, count, scales, id) = (probe, count, scales, id);
            let (a, has_axis) = (Numbers::of(probe.query).splat(simd), self.axes.current().is_set());
            let (values, mut coordinates) = (&mut values[..count.next_multiple_of(LANES)], [0.0; LANES]);
            let groups = if self.needs_scales(probe.measure) { values.as_chunks_mut().0 } else { &mut [] };
            for (group, values) in groups.iter_mut().enumerate() {
                if has_axis {
                    for (coordinate, at) in coordinates.iter_mut().zip(group * LANES..count) {
                        *coordinate = self.axes.placement(id(at)).coordinate;
                    }
                }
                let scales = scales(group);
                let b = Numbers {
                    range: f32x16::from_fn(simd, |lane| scales[lane].borrow().range),
                    norm: f32x16::from_fn(simd, |lane| scales[lane].borrow().norm),
                    error: f32x16::from_fn(simd, |lane| scales[lane].borrow().error),
                    coordinate: f32x16::load_array(simd, coordinates),
                };
                let (pair, mut lanes) = (Pair { a, b, has_axis }, f32x16::load_array(simd, *values));
                if self.quantization == Quantization::Int8 {
                    lanes = pair.estimate(self.metric, lanes);
                    lanes = match probe.measure {
                        Measure::LowerBound(_) => pair.lower_bound(self.metric, lanes),
                        _ => lanes.is_nan().select(f32x16::splat(simd, f32::INFINITY), lanes),
                    };
                }
                if probe.measure == Measure::LowerBound(Precision::Double) {
                    lanes = pair.widen_for_doubles(self.metric, self.dim, lanes);
                } else if probe.measure == Measure::Inverted {
                    lanes = pair.inverted_distance(lanes);
                }
                lanes.store_array(values);
            }
            // In the loop above, a mispredicted branch would have to wait for a division and a root.
            for (values, start) in values.chunks(64).zip((0..).step_by(64)) {
                let mut within = 0;
                for (lanes, shift) in values.as_chunks().0.iter().zip([0, 16, 32, 48]) {
                    within |= f32x16::load_array(simd, *lanes).simd_le(probe.cutoff).to_bitmask() << shift;
                }
                let positions = set_bits(within & (u64::MAX >> (64 - (count - start).min(64))));
                let neighbor = move |at| Neighbor { id: id(start + at), distance: values[at] };
                out.extend(positions.map(neighbor).map(Packed::new));
            }
        })
    }
}
