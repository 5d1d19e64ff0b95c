//! The merging t-digest (Dunning and Ertl, 2019), which estimates quantiles. Each observation starts as its
//! own centroid. When the buffer is full, neighbors are merged, but centroids near the minimum and the
//! maximum are kept small.
//!
//! Redis merges the buffer in place whenever it reads or saves a digest. AiKv merges only in writes, so the
//! contents depend on nothing but the sequence of writes. A read finds the groups that a merge would
//! combine, and those are cached until the next write. A save does not merge. It writes all centroids in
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
use std::ops::Range;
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
/// After a query, writes keep the buffer sorted until they have added this many values.
const MAX_INSERTED: usize = 16;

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
    #[inline]
    fn absorb(&mut self, next: Centroid) {
        let weight = self.weight + next.weight;
        let mut mean = self.mean + (next.mean - self.mean) * next.weight / weight;
        // A branch, so that the next step in a chain of these calls does not wait for the clamping.
        if !(self.mean < mean && mean < next.mean) {
            if !mean.is_finite() {
                mean = self.mean * (self.weight / weight) + next.mean * (next.weight / weight);
            }
            mean = mean.max(self.mean).min(next.mean);
        }
        *self = Centroid { mean, weight };
    }

    /// Orders by mean and then by weight, as `total_cmp` would, but in one comparison without branches.
    #[inline]
    fn sort_key(&self) -> i128 {
        let bits = self.mean.to_bits() as i64;
        i128::from(bits ^ ((bits >> 63) & i64::MAX)) << 64 | i128::from(self.weight.to_bits())
    }
}

/// Sorts by a total order, so that the result does not depend on the previous order. The stable sort is
/// faster here, because it recognizes the sorted centroids of the last merge. The first `sorted_len`
/// centroids must be sorted, and are moved in blocks.
fn sort(centroids: &mut [Centroid], mut sorted_len: usize) {
    centroids[sorted_len..].sort_by_key(Centroid::sort_key);
    let added = if sorted_len == 0 { Vec::new() } else { centroids[sorted_len..].to_vec() };
    for (earlier, centroid) in added.into_iter().enumerate().rev() {
        let place = centroids[..sorted_len].partition_point(|other| other.sort_key() <= centroid.sort_key());
        centroids.copy_within(place..sorted_len, place + earlier + 1);
        (centroids[place + earlier], sorted_len) = (centroid, place);
    }
}

/// Neighboring centroids that a merge would combine.
#[derive(Clone)]
struct Group {
    /// Positions in the sorted buffer.
    members: Range<u32>,
    ranks: Ranks,
    /// Computed on demand, because it takes a chain of divisions, and a query needs only a few means.
    mean: OnceLock<f64>,
}

impl Group {
    fn members<'a>(&self, sorted: &'a [Centroid]) -> &'a [Centroid] {
        &sorted[self.members.start as usize..self.members.end as usize]
    }

    /// Requires [`compute_means`].
    fn mean(&self) -> f64 {
        *self.mean.get().expect("the mean was computed")
    }

    /// Requires [`compute_means`].
    fn centroid(&self) -> Centroid {
        Centroid { mean: self.mean(), weight: self.ranks.end - self.ranks.start }
    }
}

/// Computes the missing means. Each is a chain of divisions, so the CPU overlaps those of several groups.
fn compute_means(groups: &[Group], sorted: &[Centroid]) {
    const LANES: usize = 4;
    for batch in groups.chunks(LANES).filter(|batch| batch.iter().any(|group| group.mean.get().is_none())) {
        let lanes: [_; LANES] =
            std::array::from_fn(|at| batch.get(at).map_or(&sorted[..1], |group| group.members(sorted)));
        let mut combined = lanes.map(|members| members[0]);
        for step in 1..lanes.iter().fold(0, |longest, members| members.len().max(longest)) {
            for (combined, members) in combined.iter_mut().zip(lanes) {
                if let Some(next) = members.get(step) {
                    combined.absorb(*next);
                }
            }
        }
        for (group, combined) in batch.iter().zip(combined) {
            group.mean.get_or_init(|| combined.mean);
        }
    }
}

/// Groups neighboring centroids as long as the combined weight stays within a limit. The limit is
/// proportional to `q * (1 - q)`, where q is a quantile. A group covers a range of quantiles, and its weight
/// must be within the limit at both ends of that range. The limit is 0 at the quantiles 0 and 1, so the first
/// and the last centroid stay alone.
fn group_neighbors(sorted: &[Centroid], compression: f64, total: f64) -> Vec<Group> {
    let scale = compression / (TAU * total * total.ln());
    let limit_at = move |rank: f64| rank / total * (1.0 - rank / total);
    let (mut groups, mut at, mut rank) = (Vec::with_capacity(sorted.len().min(compression as usize)), 0, 0.0);
    while let Some(centroid) = sorted.get(at) {
        let (first, start, start_limit) = (at, rank, limit_at(rank));
        (at, rank) = (at + 1, rank + centroid.weight);
        while let Some(end) = sorted.get(at).map(|next| rank + next.weight)
            && (end - start) * scale <= start_limit
            && (end - start) * scale <= limit_at(end)
        {
            (at, rank) = (at + 1, end);
        }
        let (members, ranks) = (first as u32..at as u32, Ranks { start, end: rank });
        groups.push(Group { members, ranks, mean: OnceLock::new() });
    }
    groups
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
    /// This many centroids at the start are known to be sorted.
    sorted_len: usize,
    /// Saturates at [`MAX_INSERTED`].
    added_since_query: usize,
    /// Set by the first query after a change. Unless all centroids are sorted, each group has its mean.
    groups: OnceLock<Box<[Group]>>,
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
            sorted_len: 0,
            added_since_query: MAX_INSERTED,
            groups: OnceLock::new(),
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
        let earlier = if self.groups.take().is_some() { 0 } else { self.added_since_query };
        self.added_since_query = MAX_INSERTED.min(earlier + values.len());
        for value in values {
            self.push(Centroid { mean: *value, weight: 1.0 });
        }
        // Another query is likely to follow, and would have to sort a copy.
        if earlier < MAX_INSERTED {
            self.sort_buffer();
        }
        Ok(())
    }

    fn sort_buffer(&mut self) {
        sort(&mut self.centroids, self.sorted_len);
        self.sorted_len = self.centroids.len();
    }

    /// Adds the observations of another digest. `self` must have been created by the current command, because
    /// the result depends on `self.merged`, which a reload changes.
    ///
    /// # Errors
    /// Fails if the digest would have too many observations.
    pub fn add_digest(&mut self, other: &TDigest) -> Result<(), Overflow> {
        self.check_room(other.observations)?;
        self.groups.take();
        if self.centroids.len() > self.merged.centroids {
            self.merge();
        }
        let Some(source) = other.distribution() else { return Ok(()) };
        compute_means(source.groups, source.centroids);
        for group in source.groups {
            self.push(group.centroid());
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
            self.sort_buffer();
            let groups = group_neighbors(&self.centroids, compression, self.observations as f64);
            compute_means(&groups, &self.centroids);
            self.centroids.clear();
            self.centroids.extend(groups.iter().map(Group::centroid));
            // Neighbors with equal means may now have descending weights.
            self.sorted_len = 0;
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

    fn find_groups(&self) -> Box<[Group]> {
        let (compression, total) = (self.compression.into(), self.observations as f64);
        if self.sorted_len == self.centroids.len() {
            return group_neighbors(&self.centroids, compression, total).into();
        }
        let mut sorted = self.centroids.clone();
        sort(&mut sorted, self.sorted_len);
        let groups = group_neighbors(&sorted, compression, total);
        compute_means(&groups, &sorted);
        groups.into()
    }

    /// Prepares the digest for queries. Returns `None` if it is empty.
    pub fn distribution(&self) -> Option<Distribution<'_>> {
        let (min, max) = (self.min()?, self.max()?);
        let groups = self.groups.get_or_init(|| self.find_groups());
        Some(Distribution { groups, centroids: &self.centroids, min, max, total: self.observations as f64 })
    }
}

/// The ranks that a group covers.
#[derive(Clone, Copy)]
struct Ranks {
    start: f64,
    end: f64,
}

impl Ranks {
    fn center(self) -> f64 {
        self.start + (self.end - self.start) / 2.0
    }

    /// Returns the lowest rank whose value is exactly this group's mean. Values at lower ranks are
    /// interpolated from the previous group. For a single observation, the mean applies to the whole range.
    /// For several observations, it applies only at the center of the range.
    fn first_exact_rank(self) -> f64 {
        if self.end - self.start == 1.0 { self.start } else { self.center() }
    }

    fn last_exact_rank(self) -> f64 {
        if self.end - self.start == 1.0 { self.end } else { self.center() }
    }
}

/// The estimated distribution of at least one observation. Each query is a binary search.
#[derive(Clone, Copy)]
pub struct Distribution<'a> {
    groups: &'a [Group],
    centroids: &'a [Centroid],
    min: f64,
    max: f64,
    total: f64,
}

impl Distribution<'_> {
    fn means(&self, left: usize, right: usize) -> (f64, f64) {
        compute_means(&self.groups[left..=right], self.centroids);
        (self.groups[left].mean(), self.groups[right].mean())
    }

    /// Returns the number of groups whose mean `is_before` accepts. A mean lies between the first and the
    /// last member of its group, and those usually decide.
    fn count_before(&self, is_before: impl Fn(f64) -> bool) -> usize {
        self.groups.partition_point(|group| match (group.mean.get(), group.members(self.centroids)) {
            (Some(mean), _) => is_before(*mean),
            (_, [first, .., last]) if is_before(first.mean) == is_before(last.mean) => is_before(last.mean),
            _ => {
                compute_means(std::slice::from_ref(group), self.centroids);
                is_before(group.mean())
            }
        })
    }

    /// Returns the value below which this fraction of the observations lies.
    pub fn quantile(&self, fraction: f64) -> f64 {
        let rank = fraction * self.total;
        if rank < 1.0 {
            return self.min;
        }
        let next = self.groups.partition_point(|group| group.ranks.center() <= rank);
        if rank > self.total - 1.0 || next == self.groups.len() {
            return self.max;
        }
        let (left, right) = (&self.groups[next.saturating_sub(1)], &self.groups[next]);
        let (from_left, to_right) =
            (rank - left.ranks.last_exact_rank(), right.ranks.first_exact_rank() - rank);
        let (left, right) = self.means(next.saturating_sub(1), next);
        if from_left < 0.0 {
            left
        } else if to_right <= 0.0 {
            right
        } else {
            ((left * to_right + right * from_left) / (from_left + to_right)).min(right).max(left)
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
        let below = self.count_before(|mean| mean < value);
        let not_above = self.count_before(|mean| mean <= value);
        if not_above == self.groups.len() && below + 1 >= not_above {
            return 1.0 - 0.5 / self.total;
        }
        let Some(last) = not_above.checked_sub(1).map(|index| &self.groups[index]) else {
            return 0.5 / self.total;
        };
        if below < not_above {
            return Ranks { start: self.groups[below].ranks.start, ..last.ranks }.center() / self.total;
        }
        let next = &self.groups[not_above];
        let (from, to) = (last.ranks.last_exact_rank(), next.ranks.first_exact_rank());
        let (left, right) = self.means(not_above - 1, not_above);
        let rank = from + (to - from) * (value - left) / (right - left);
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
        let overlap = |ranks: Ranks| (ranks.end.min(end) - ranks.start.max(start)).max(0.0);
        let rest = &self.groups[self.groups.partition_point(|group| group.ranks.end <= start)..];
        let inside = &rest[..rest.partition_point(|group| group.ranks.start < end)];
        compute_means(inside, self.centroids);
        inside.iter().fold(0.0, |sum, group| sum + group.mean() * overlap(group.ranks)) / (end - start)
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
        sort(&mut centroids, self.sorted_len);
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
        let cached_bytes = self.groups.get().map_or(0, |groups| size_of_val(&**groups));
        self.centroids.capacity() * size_of::<Centroid>() + cached_bytes
    }

    fn parts(&self) -> usize {
        1
    }

    fn defrag_part(&mut self, _index: usize, defragger: &mut Defragger) {
        defrag_vec(&mut self.centroids, defragger);
        self.groups.take();
    }
}
