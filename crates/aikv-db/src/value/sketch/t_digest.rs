//! The merging t-digest (Dunning and Ertl, 2019), which estimates quantiles. Each observation starts as its
//! own centroid. When the buffer is full, neighbors are merged, but centroids near the minimum and the
//! maximum are kept small.
//!
//! Redis merges the buffer in place whenever it reads or saves a digest. AiKv merges only in writes, so the
//! contents depend on nothing but the sequence of writes. A read merges the centroids in a copy of the
//! buffer, and that copy is cached until the next write. A save does not merge. It writes all centroids in
//! sorted order and labels them as merged. Redis accepts that form, and no precision is lost.
//!
//! The RDB type `TDIS-TYPE` has these fields: compression, minimum, maximum, capacity, number of merged
//! centroids, number of unmerged centroids, number of merges, merged weight and unmerged weight. The means of
//! all centroids follow, and then their weights.

use super::{Failure, Limits, Sketch, check_size, emit_numbers, load, read_number};
use crate::value::ValueType;
use crate::value::module_type::{FieldReader, ModuleField, ModuleType};
use aikv_collections::defrag::defrag_vec;
use aikv_collections::shared::Share;
use aikv_sys::defrag::Defragger;
use std::f64::consts::TAU;
use std::sync::OnceLock;

pub(crate) static TYPE: ModuleType = ModuleType {
    kind: ValueType::TDigest,
    name: "TDIS-TYPE",
    newest_version: TDigest::VERSION,
    load: load::<TDigest>,
};

/// Weights are saved as doubles, which are exact up to this number.
const MAX_OBSERVATIONS: u64 = 1 << f64::MANTISSA_DIGITS;
const MIN_BUFFER_GROWTH: usize = 4;

/// The digest would have more than [`MAX_OBSERVATIONS`] observations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overflow;

#[derive(Clone, Copy)]
struct Centroid {
    mean: f64,
    /// The number of observations, which is a positive integer.
    weight: f64,
}

impl Centroid {
    /// `next` must not have a lower mean.
    fn absorb(&mut self, next: Centroid) {
        let weight = self.weight + next.weight;
        let mut mean = self.mean + (next.mean - self.mean) * next.weight / weight;
        if !mean.is_finite() {
            mean = self.mean * (self.weight / weight) + next.mean * (next.weight / weight);
        }
        *self = Centroid { mean: mean.max(self.mean).min(next.mean), weight };
    }
}

/// Sorts by a total order, so that the result does not depend on the previous order. The stable sort is
/// faster here, because it recognizes the sorted centroids of the last merge.
fn sort(centroids: &mut [Centroid]) {
    centroids.sort_by(|a, b| a.mean.total_cmp(&b.mean).then(a.weight.total_cmp(&b.weight)));
}

/// Merges neighboring centroids as long as the combined weight stays within a limit. The limit is
/// proportional to `q * (1 - q)`, where q is a quantile. The combined centroid covers a range of quantiles,
/// and its weight must be within the limit at both ends of that range. The limit is 0 at the quantiles 0 and
/// 1, so the first and the last centroid never grow.
fn merge_neighbors(centroids: &mut Vec<Centroid>, compression: f64, total: f64) {
    sort(centroids);
    let scale = compression / (TAU * total * total.ln());
    let mut weight_before = 0.0;
    centroids.dedup_by(|next, current| {
        let weight = current.weight + next.weight;
        let fits_at = |rank: f64| weight * scale <= rank / total * (1.0 - rank / total);
        let fits = fits_at(weight_before) && fits_at(weight_before + weight);
        if fits {
            current.absorb(*next);
        } else {
            weight_before += current.weight;
        }
        fits
    });
}

/// The numbers of centroids and observations in a part of a digest.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    /// Number of centroids, which TDIGEST.INFO calls nodes.
    pub centroids: usize,
    /// The total weight of those centroids.
    pub observations: u64,
}

/// Estimates quantiles by summarizing observations as weighted centroids.
#[derive(Clone)]
pub struct TDigest {
    compression: u32,
    min: f64,
    max: f64,
    observations: u64,
    merges: u64,
    /// The totals after the last merge. Saving and loading changes this field, because all loaded centroids
    /// count as merged. The field therefore must not influence the centroids, or a reloaded digest would
    /// diverge from the original.
    merged: Totals,
    /// Grows on demand, up to [`TDigest::capacity`].
    centroids: Vec<Centroid>,
    /// Set by the first query after a change.
    distribution: OnceLock<Distribution>,
}

impl TDigest {
    /// Creates an empty digest, after checking that `limits` allows the memory that the digest will need when
    /// it is full. `compression` must be positive.
    ///
    /// # Errors
    /// Returns [`Failure::OverLimit`] if the sketch would be too large.
    pub fn new(compression: u64, limits: &dyn Limits) -> Result<TDigest, Failure> {
        let digest = TDigest::empty(compression.try_into().map_err(|_| Failure::OverLimit)?);
        check_size((digest.capacity() * size_of::<Centroid>()) as u64, limits)?;
        Ok(digest)
    }

    fn empty(compression: u32) -> TDigest {
        TDigest {
            compression,
            min: f64::MAX,
            max: f64::MIN,
            observations: 0,
            merges: 0,
            merged: Totals::default(),
            centroids: Vec::new(),
            distribution: OnceLock::new(),
        }
    }

    /// Removes all observations and keeps the compression.
    pub fn reset(&mut self) {
        *self = TDigest::empty(self.compression);
    }

    /// Returns the `COMPRESSION` parameter, which trades memory for accuracy.
    pub fn compression(&self) -> u32 {
        self.compression
    }

    /// Returns the number of centroids for which Redis allocates memory.
    pub fn capacity(&self) -> usize {
        6 * self.compression as usize + 10
    }

    /// Returns the totals of all centroids, merged or not.
    pub fn totals(&self) -> Totals {
        Totals { centroids: self.centroids.len(), observations: self.observations }
    }

    /// Returns the totals after the last merge.
    pub fn merged(&self) -> Totals {
        self.merged
    }

    /// Returns how often the centroids have been merged.
    pub fn merges(&self) -> u64 {
        self.merges
    }

    /// Returns the smallest observation, or `None` if the digest is empty.
    pub fn min(&self) -> Option<f64> {
        (self.observations > 0).then_some(self.min)
    }

    /// Returns the largest observation, or `None` if the digest is empty.
    pub fn max(&self) -> Option<f64> {
        (self.observations > 0).then_some(self.max)
    }

    /// Adds finite values. If the result is an error, the digest is unchanged.
    ///
    /// # Errors
    /// Fails if the digest would have too many observations.
    pub fn add(&mut self, values: &[f64]) -> Result<(), Overflow> {
        self.check_room(values.len() as u64)?;
        self.distribution.take();
        for value in values {
            self.push(Centroid { mean: *value, weight: 1.0 });
        }
        Ok(())
    }

    /// Adds the observations of another digest. `self` must have been created by the current command, because
    /// the result depends on `self.merged`, which a reload changes.
    ///
    /// # Errors
    /// Fails if the digest would have too many observations.
    pub fn add_digest(&mut self, other: &TDigest) -> Result<(), Overflow> {
        self.check_room(other.observations)?;
        self.distribution.take();
        if self.centroids.len() > self.merged.centroids {
            self.merge();
        }
        for centroid in other.merged_copy() {
            self.push(centroid);
        }
        self.extend_range(other.min, other.max);
        Ok(())
    }

    fn check_room(&self, observations: u64) -> Result<(), Overflow> {
        if observations <= MAX_OBSERVATIONS - self.observations { Ok(()) } else { Err(Overflow) }
    }

    fn extend_range(&mut self, min: f64, max: f64) {
        if min < self.min {
            self.min = min;
        }
        if max > self.max {
            self.max = max;
        }
    }

    /// Returns true if only one slot is free. That slot must stay free, because Redis needs a free slot to
    /// add an observation to a digest that AiKv has saved.
    fn is_full(&self) -> bool {
        self.centroids.len() + 1 >= self.capacity()
    }

    fn push(&mut self, centroid: Centroid) {
        if self.is_full() {
            self.merge();
        }
        let len = self.centroids.len();
        if len == self.centroids.capacity() {
            self.centroids.reserve_exact(len.max(MIN_BUFFER_GROWTH).min(self.capacity() - len));
        }
        self.centroids.push(centroid);
        self.observations += centroid.weight as u64;
        self.extend_range(centroid.mean, centroid.mean);
    }

    fn merge(&mut self) {
        let mut compression = f64::from(self.compression);
        loop {
            merge_neighbors(&mut self.centroids, compression, self.observations as f64);
            if !self.is_full() {
                break;
            }
            // The merge did not free a slot, so retry with a lower compression, which merges more. This
            // happens only with a tiny compression and billions of observations.
            compression /= 2.0;
        }
        self.merged = self.totals();
        self.merges = self.merges.saturating_add(1);
    }

    fn merged_copy(&self) -> Vec<Centroid> {
        let mut centroids = self.centroids.clone();
        merge_neighbors(&mut centroids, self.compression.into(), self.observations as f64);
        centroids
    }

    /// Prepares the digest for queries. Returns `None` if it is empty.
    pub fn distribution(&self) -> Option<&Distribution> {
        let (min, max) = (self.min()?, self.max()?);
        Some(self.distribution.get_or_init(|| {
            let mut start = 0.0;
            let spans = self.merged_copy().into_iter().map(|Centroid { mean, weight }| {
                start += weight;
                Span { mean, start: start - weight, end: start }
            });
            Distribution { spans: spans.collect(), min, max, total: self.observations as f64 }
        }))
    }
}

/// A centroid with the ranks that it covers.
#[derive(Clone, Copy)]
struct Span {
    mean: f64,
    start: f64,
    end: f64,
}

impl Span {
    fn center(self) -> f64 {
        self.start + (self.end - self.start) / 2.0
    }

    /// Returns the lowest rank whose value is exactly this centroid's mean. Values at lower ranks are
    /// interpolated from the previous centroid. For a single observation, the mean applies to the whole span.
    /// For several observations, it applies only at the center of the span.
    fn first_exact_rank(self) -> f64 {
        if self.end - self.start == 1.0 { self.start } else { self.center() }
    }

    fn last_exact_rank(self) -> f64 {
        if self.end - self.start == 1.0 { self.end } else { self.center() }
    }
}

/// The estimated distribution of at least one observation. Each query is a binary search.
#[derive(Clone)]
pub struct Distribution {
    spans: Box<[Span]>,
    min: f64,
    max: f64,
    total: f64,
}

impl Distribution {
    /// Returns the value below which this fraction of the observations lies.
    pub fn quantile(&self, fraction: f64) -> f64 {
        let rank = fraction * self.total;
        if rank < 1.0 {
            return self.min;
        }
        let next = self.spans.partition_point(|span| span.center() <= rank);
        if rank > self.total - 1.0 || next == self.spans.len() {
            return self.max;
        }
        let (left, right) = (self.spans[next.saturating_sub(1)], self.spans[next]);
        let (from_left, to_right) = (rank - left.last_exact_rank(), right.first_exact_rank() - rank);
        if from_left < 0.0 {
            left.mean
        } else if to_right <= 0.0 {
            right.mean
        } else {
            let value = (left.mean * to_right + right.mean * from_left) / (from_left + to_right);
            value.min(right.mean).max(left.mean)
        }
    }

    /// Returns the fraction of the observations that are below the value, plus half of those that equal it.
    pub fn cdf(&self, value: f64) -> f64 {
        if value < self.min {
            return 0.0;
        }
        if value > self.max {
            return 1.0;
        }
        let below = self.spans.partition_point(|span| span.mean < value);
        let not_above = self.spans.partition_point(|span| span.mean <= value);
        if not_above == self.spans.len() && below + 1 >= not_above {
            return 1.0 - 0.5 / self.total;
        }
        let Some(last) = not_above.checked_sub(1).map(|index| self.spans[index]) else {
            return 0.5 / self.total;
        };
        if below < not_above {
            return Span { start: self.spans[below].start, ..last }.center() / self.total;
        }
        let next = self.spans[not_above];
        let (from, to) = (last.last_exact_rank(), next.first_exact_rank());
        let rank = from + (to - from) * (value - last.mean) / (next.mean - last.mean);
        // Clamp the rank, because the difference between two huge means can overflow in the line above.
        rank.max(from).min(to) / self.total
    }

    /// Returns the estimated number of observations below the value, or -1 if the value is below all of them.
    pub fn rank(&self, value: f64) -> i64 {
        if value < self.min {
            return -1;
        }
        let rank = self.cdf(value) * self.total;
        (if rank.fract() > 0.5 { rank.ceil() } else { rank.floor() }) as i64
    }

    /// The counterpart of [`Distribution::rank`] for descending order.
    pub fn reverse_rank(&self, value: f64) -> i64 {
        if value > self.max { -1 } else { (self.total - (self.cdf(value) * self.total).round()) as i64 }
    }

    /// Returns the estimated value of the observation at a zero-based rank, or infinity if there are too few
    /// observations.
    pub fn value_at_rank(&self, rank: u64) -> f64 {
        let rank = rank as f64;
        if rank < self.total { self.quantile(rank / self.total) } else { f64::INFINITY }
    }

    /// The counterpart of [`Distribution::value_at_rank`] for descending order.
    pub fn value_at_reverse_rank(&self, rank: u64) -> f64 {
        match (self.total as u64 - 1).checked_sub(rank) {
            _ if rank == 0 => self.max,
            Some(rank) => self.value_at_rank(rank),
            None => f64::NEG_INFINITY,
        }
    }

    /// Returns the mean of the observations between two quantiles.
    pub fn trimmed_mean(&self, low: f64, high: f64) -> f64 {
        let (start, end) = ((low * self.total).floor(), (high * self.total).ceil());
        let overlap = |span: &Span| (span.end.min(end) - span.start.max(start)).max(0.0);
        self.spans.iter().fold(0.0, |sum, span| sum + span.mean * overlap(span)) / (end - start)
    }
}

/// A digest is copied whole. Its size depends only on the compression, and is 10 KB by default.
impl Share for TDigest {}

impl Sketch for TDigest {
    const TYPE: &'static ModuleType = &TYPE;
    const VERSION: u16 = 0;

    fn decode(_version: u16, input: &mut dyn FieldReader) -> Option<TDigest> {
        let compression = input.double().filter(|number| (1.0..=f64::from(u32::MAX)).contains(number))?;
        let mut digest = TDigest::empty(compression as u32);
        let (min, max) = (input.double()?, input.double()?);
        let (_capacity, count) = (input.unsigned()?, read_number::<usize>(input)?);
        let (unmerged, merges) = (input.unsigned()?, input.unsigned()?);
        let (_merged_weight, _unmerged_weight) = (input.double()?, input.double()?);
        if count > digest.capacity() {
            return None;
        }
        let means: Vec<f64> = (0..count).map(|_| input.double()).collect::<Option<_>>()?;
        for mean in means {
            let weight = input.double().filter(|weight| *weight >= 0.0 && weight.fract() == 0.0)?;
            digest.check_room(weight as u64).ok()?;
            digest.observations += weight as u64;
            // Redis creates a centroid without weight when it loads a single observation.
            digest.centroids.extend((weight > 0.0).then_some(Centroid { mean, weight }));
        }
        // Redis does not save the centroid of a single observation.
        if count == 0 && unmerged == 1 {
            digest.push(Centroid { mean: min, weight: 1.0 });
        }
        if digest.observations > 0 {
            (digest.min, digest.max) = (min, max);
        }
        Some(TDigest { merges, merged: digest.totals(), ..digest })
    }

    fn encode(&self, emit: &mut dyn FnMut(ModuleField<'_>)) {
        let mut centroids = self.centroids.clone();
        sort(&mut centroids);
        for number in [self.compression.into(), self.min, self.max] {
            emit(ModuleField::Double(number));
        }
        emit_numbers(emit, &[self.capacity() as u64, centroids.len() as u64, 0, self.merges]);
        let means = centroids.iter().map(|centroid| centroid.mean);
        let weights = centroids.iter().map(|centroid| centroid.weight);
        for number in [self.observations as f64, 0.0].into_iter().chain(means).chain(weights) {
            emit(ModuleField::Double(number));
        }
    }

    fn heap_bytes(&self) -> usize {
        let cached_bytes =
            self.distribution.get().map_or(0, |distribution| size_of_val(&*distribution.spans));
        self.centroids.capacity() * size_of::<Centroid>() + cached_bytes
    }

    fn parts(&self) -> usize {
        1
    }

    fn defrag_part(&mut self, _index: usize, defragger: &mut Defragger) {
        defrag_vec(&mut self.centroids, defragger);
        self.distribution.take();
    }
}
