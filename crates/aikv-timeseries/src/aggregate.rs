//! Aggregators, and the division of time into buckets. Queries and compaction rules share both.

use crate::block::Block;
use crate::{Sample, Span};

/// A function that combines the samples of a bucket. RDB files number the variants in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aggregator {
    /// The smallest value.
    Min,
    /// The largest value.
    Max,
    /// The sum of the values.
    Sum,
    /// The arithmetic mean.
    Avg,
    /// The number of values other than NaN.
    Count,
    /// The value with the lowest timestamp.
    First,
    /// The value with the highest timestamp.
    Last,
    /// The largest value minus the smallest.
    Range,
    /// `std.p`: the population standard deviation.
    StdPopulation,
    /// `std.s`: the sample standard deviation.
    StdSample,
    /// `var.p`: the population variance.
    VarPopulation,
    /// `var.s`: the sample variance.
    VarSample,
    /// The time-weighted average of the line that connects the samples.
    Twa,
    /// The number of NaN values.
    CountNan,
    /// The number of values, including NaN.
    CountAll,
}

impl Aggregator {
    /// All aggregators with their names, in the order of the variants.
    pub(crate) const NAMES: [(&str, Aggregator); 15] = [
        ("min", Aggregator::Min),
        ("max", Aggregator::Max),
        ("sum", Aggregator::Sum),
        ("avg", Aggregator::Avg),
        ("count", Aggregator::Count),
        ("first", Aggregator::First),
        ("last", Aggregator::Last),
        ("range", Aggregator::Range),
        ("std.p", Aggregator::StdPopulation),
        ("std.s", Aggregator::StdSample),
        ("var.p", Aggregator::VarPopulation),
        ("var.s", Aggregator::VarSample),
        ("twa", Aggregator::Twa),
        ("countnan", Aggregator::CountNan),
        ("countall", Aggregator::CountAll),
    ];

    /// Looks up an aggregator, ignoring case.
    pub fn from_name(name: &[u8]) -> Option<Aggregator> {
        let found = Aggregator::NAMES.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes()));
        found.map(|(_, aggregator)| *aggregator)
    }

    /// Returns the name in lowercase.
    pub fn name(self) -> &'static str {
        Aggregator::NAMES[self as usize].0
    }

    /// Returns true if the aggregator can combine the values that several series have at one timestamp.
    /// Aggregators that depend on the order or the timestamps of the samples cannot do that.
    pub fn can_reduce(self) -> bool {
        !matches!(self, Aggregator::First | Aggregator::Last | Aggregator::Twa)
    }

    pub(crate) fn is_count(self) -> bool {
        matches!(self, Aggregator::Count | Aggregator::CountNan | Aggregator::CountAll)
    }

    #[inline]
    fn accepts(self, value: f64) -> bool {
        self == Aggregator::CountAll || value.is_nan() == (self == Aggregator::CountNan)
    }
}

/// A division of time into intervals of equal length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Buckets {
    /// From 1 to [`crate::MAX_TIMESTAMP`].
    pub duration_ms: u64,
    /// A timestamp at which a bucket starts.
    pub alignment: u64,
}

impl Buckets {
    /// Returns the bucket of a timestamp. The first bucket is shorter if it would start before 0.
    #[inline]
    pub fn containing(self, timestamp: u64) -> Span {
        let Buckets { duration_ms, alignment } = self;
        let offset = (timestamp + duration_ms - alignment % duration_ms) % duration_ms;
        Span { from: timestamp.saturating_sub(offset), to: timestamp + (duration_ms - 1 - offset) }
    }
}

/// The integral of the line that connects the samples.
#[derive(Clone, Copy, Default)]
pub(crate) struct Integral {
    pub(crate) area: f64,
    /// The limits of the integral. Until the first sample is added, `from` is the start of the bucket.
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The last sample so far, which may precede the bucket.
    pub(crate) previous: Option<Sample>,
}

impl Integral {
    fn add(&mut self, sample: Sample, is_first: bool) {
        match self.previous {
            Some(previous) if is_first => self.area += area(interpolate(previous, sample, self.from), sample),
            Some(previous) => self.area += area(previous, sample),
            None => self.from = sample.timestamp,
        }
        (self.to, self.previous) = (sample.timestamp, Some(sample));
    }
}

fn elapsed(from: u64, to: u64) -> f64 {
    to.wrapping_sub(from) as i64 as f64
}

fn area(left: Sample, right: Sample) -> f64 {
    (left.value + right.value) * elapsed(left.timestamp, right.timestamp) / 2.0
}

/// Returns the point at `timestamp` on the line through two samples.
pub(crate) fn interpolate(left: Sample, right: Sample, timestamp: u64) -> Sample {
    let rise = elapsed(left.timestamp, timestamp) * (right.value - left.value);
    Sample { timestamp, value: left.value + rise / elapsed(left.timestamp, right.timestamp) }
}

/// The intermediate result of an aggregator. The fields match the numbers that an RDB file stores for that
/// aggregator.
#[derive(Clone, Copy)]
pub(crate) enum State {
    Count,
    Sum(f64),
    /// `total` is normally the sum of the values. After that sum has overflowed, `total` is their mean.
    Mean {
        total: f64,
        has_overflowed: bool,
    },
    Extremes {
        min: f64,
        max: f64,
    },
    First(f64),
    Last(f64),
    Moments {
        sum: f64,
        squares: f64,
    },
    Integral(Integral),
}

/// Applies an aggregator to samples that arrive in the order of their timestamps.
#[derive(Clone, Copy)]
pub(crate) struct Accumulator {
    pub(crate) aggregator: Aggregator,
    /// The number of samples that the aggregator has accepted.
    pub(crate) count: u64,
    pub(crate) state: State,
}

impl Accumulator {
    pub(crate) fn new(aggregator: Aggregator) -> Accumulator {
        use Aggregator::*;
        let state = match aggregator {
            Count | CountNan | CountAll => State::Count,
            Sum => State::Sum(0.0),
            Avg => State::Mean { total: 0.0, has_overflowed: false },
            Min | Max | Range => State::Extremes { min: f64::INFINITY, max: f64::NEG_INFINITY },
            First => State::First(0.0),
            Last => State::Last(0.0),
            StdPopulation | StdSample | VarPopulation | VarSample => {
                State::Moments { sum: 0.0, squares: 0.0 }
            }
            Twa => State::Integral(Integral::default()),
        };
        Accumulator { aggregator, count: 0, state }
    }

    /// Starts a time-weighted average at `start`. The value at `start` is interpolated between `previous`
    /// (the last sample before the bucket) and the bucket's first sample. Does nothing for other aggregators.
    pub(crate) fn start_after(&mut self, previous: Option<Sample>, start: u64) {
        if let State::Integral(integral) = &mut self.state {
            *integral = Integral { area: 0.0, from: start, to: start, previous };
        }
    }

    /// Extends a time-weighted average to `end`. The value at `end` is interpolated between the bucket's last
    /// sample and `next` (the first sample after the bucket). Does nothing for other aggregators.
    pub(crate) fn end_before(&mut self, next: Option<Sample>, end: u64) {
        if let (Some(last), Some(next), State::Integral(integral)) =
            (self.last_sample(), next, &mut self.state)
        {
            integral.area += area(last, interpolate(last, next, end));
            integral.to = end;
        }
    }

    /// Returns the last sample that was added to a time-weighted average. Returns `None` for other
    /// aggregators.
    pub(crate) fn last_sample(&self) -> Option<Sample> {
        match self.state {
            State::Integral(integral) if self.count > 0 => integral.previous,
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, sample: Sample) {
        let value = sample.value;
        if !self.aggregator.accepts(value) {
            return;
        }
        self.count = self.count.saturating_add(1);
        match &mut self.state {
            State::Count => {}
            State::Sum(sum) => *sum += value,
            State::Mean { total, has_overflowed: false } if (*total + value).is_finite() => *total += value,
            State::Mean { total, has_overflowed } => {
                let count = self.count as f64;
                let earlier = if *has_overflowed { *total / count * (count - 1.0) } else { *total / count };
                // The mean of finite values is finite, even if its rounding is not.
                let max = if earlier.is_finite() && value.is_finite() { f64::MAX } else { f64::INFINITY };
                (*total, *has_overflowed) = ((earlier + value / count).clamp(-max, max), true);
            }
            State::Extremes { min, max } => widen(min, max, value, value),
            State::First(first) => *first = if self.count == 1 { value } else { *first },
            State::Last(last) => *last = value,
            State::Moments { sum, squares } => (*sum, *squares) = (*sum + value, *squares + value * value),
            State::Integral(integral) => integral.add(sample, self.count == 1),
        }
    }

    /// Has the same result as calling [`Accumulator::add`] for each sample.
    pub(crate) fn add_all(&mut self, samples: &[Sample]) {
        if let State::Sum(total) | State::Mean { total, has_overflowed: false } = &mut self.state {
            // A finite sum proves that there was neither a NaN nor an overflow.
            let sum = samples.iter().fold(*total, |sum, sample| sum + sample.value);
            if sum.is_finite() {
                (*total, self.count) = (sum, self.count + samples.len() as u64);
                return;
            }
        }
        for sample in samples {
            self.add(*sample);
        }
    }

    /// Adds all samples of a block by using the block's precomputed totals. Returns false and adds nothing if
    /// the aggregator needs the samples themselves. A sum may be rounded differently than if each sample were
    /// passed to [`Accumulator::add`].
    pub(crate) fn try_add_block(&mut self, block: &Block) -> bool {
        let summary = block.summary();
        match &mut self.state {
            _ if !summary.sum.is_finite() => return false,
            State::Count if self.aggregator == Aggregator::CountNan => return true,
            State::Count => {}
            State::First(_) if self.count > 0 => {}
            State::Extremes { min, max } => widen(min, max, summary.min, summary.max),
            State::Sum(total) | State::Mean { total, has_overflowed: false }
                if (*total + summary.sum).is_finite() =>
            {
                *total += summary.sum;
            }
            _ => return false,
        }
        self.count += block.len() as u64;
        true
    }

    /// Returns `None` if the aggregator has accepted no sample.
    pub(crate) fn value(&self) -> Option<f64> {
        let count = self.count as f64;
        Some(match self.state {
            _ if self.count == 0 => return None,
            State::Count => count,
            State::Sum(value) | State::First(value) | State::Last(value) => value,
            State::Mean { total, has_overflowed: true } => total,
            State::Mean { total, has_overflowed: false } => total / count,
            State::Extremes { min, .. } if self.aggregator == Aggregator::Min => min,
            State::Extremes { max, .. } if self.aggregator == Aggregator::Max => max,
            State::Extremes { min, max } => max - min,
            State::Moments { sum, squares } => dispersion(self.aggregator, count, sum, squares),
            State::Integral(Integral { from, to, previous, .. }) if from == to => previous?.value,
            State::Integral(Integral { area, from, to, .. }) => area / elapsed(from, to),
        })
    }
}

#[inline]
fn widen(min: &mut f64, max: &mut f64, low: f64, high: f64) {
    *min = if low < *min { low } else { *min };
    *max = if high > *max { high } else { *max };
}

fn dispersion(aggregator: Aggregator, count: f64, sum: f64, squares: f64) -> f64 {
    let deviations = squares - sum * sum / count;
    // Rounding can make the difference negative.
    if count == 1.0 || deviations < 0.0 {
        return 0.0;
    }
    match aggregator {
        Aggregator::StdPopulation => (deviations / count).sqrt(),
        Aggregator::StdSample => (deviations / (count - 1.0)).sqrt(),
        Aggregator::VarPopulation => deviations / count,
        _ => deviations / (count - 1.0),
    }
}
