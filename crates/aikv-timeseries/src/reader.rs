//! [`Reader`], filtered access to any range of a series, in both directions.

use crate::aggregate::Accumulator;
use crate::block::Block;
use crate::samples::Samples;
use crate::{Aggregator, Direction, Sample, Span};
use std::ops::{Range, RangeInclusive};

/// The conditions of `FILTER_BY_TS` and `FILTER_BY_VALUE`. `None` accepts all samples.
#[derive(Clone, Debug, Default)]
pub struct SampleFilter {
    /// In ascending order.
    pub timestamps: Option<Vec<u64>>,
    /// The accepted values, which never include NaN.
    pub values: Option<RangeInclusive<f64>>,
}

/// Looking at the summary of a block costs about as much as decoding this many samples.
const SAMPLES_PER_VISIT: usize = 8;

static NO_FILTER: SampleFilter = SampleFilter { timestamps: None, values: None };

impl SampleFilter {
    fn is_active(&self) -> bool {
        self.timestamps.is_some() || self.values.is_some()
    }

    pub(crate) fn accepts(&self, sample: &Sample) -> bool {
        self.values.as_ref().is_none_or(|values| values.contains(&sample.value))
            && self.timestamps.as_ref().is_none_or(|all| all.binary_search(&sample.timestamp).is_ok())
    }

    fn can_accept_any(&self, block: &Block) -> bool {
        let (summary, span) = (block.summary(), block.span());
        self.values
            .as_ref()
            .is_none_or(|values| *values.start() <= summary.max && summary.min <= *values.end())
            && self.timestamps.as_ref().is_none_or(|all| {
                all.get(all.partition_point(|timestamp| *timestamp < span.from))
                    .is_some_and(|next| *next <= span.to)
            })
    }
}

/// The nearest non-NaN samples before and after a point in time.
#[derive(Clone, Copy, Default)]
pub(crate) struct Neighbors {
    pub(crate) before: Option<Sample>,
    /// A sample exactly at that point in time counts as `after`.
    pub(crate) after: Option<Sample>,
}

/// Whether an aggregation may use the precomputed sums of blocks. The rounding of the result then depends on
/// the block boundaries, which depend on the history of the series.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Summation {
    Fast,
    Reproducible,
}

/// Identifies the tail in the cache. No block starts at this timestamp, because the tail is newer.
const TAIL: u64 = u64::MAX;

/// A cache entry with the decoded samples of one segment.
#[derive(Default)]
struct Decoded {
    /// The first timestamp of the block, or [`TAIL`].
    segment: Option<u64>,
    samples: Vec<Sample>,
}

/// Consecutive samples of one segment, from which small buckets are taken without a search.
pub(crate) struct Window {
    direction: Direction,
    samples: Vec<Sample>,
    unread: Range<usize>,
}

impl Window {
    pub(crate) fn new(direction: Direction) -> Window {
        Window { direction, samples: Vec::new(), unread: 0..0 }
    }

    /// Returns the timestamp of the next sample.
    pub(crate) fn peek(&self) -> Option<u64> {
        let unread = &self.samples[self.unread.clone()];
        let next = if self.direction == Direction::Forward { unread.first() } else { unread.last() };
        next.map(|sample| sample.timestamp)
    }

    /// Takes the samples of the next bucket. Returns `None`, and empties the window, if the bucket may
    /// continue in another segment. Also returns those neighbors of the bucket that are adjacent to it in the
    /// window.
    pub(crate) fn take(&mut self, bucket: Span) -> Option<(&[Sample], Neighbors)> {
        let Range { start, end } = std::mem::take(&mut self.unread);
        let (unread, is_outside) = (&self.samples[start..end], |it: &Sample| !bucket.contains(it.timestamp));
        let taken = if self.direction == Direction::Forward {
            unread.last().filter(|last| is_outside(last))?;
            self.unread = start + unread.iter().position(is_outside)?..end;
            start..self.unread.start
        } else {
            unread.first().filter(|first| is_outside(first))?;
            self.unread = start..start + unread.iter().rposition(is_outside)? + 1;
            self.unread.end..end
        };
        let number = |at: usize| self.samples.get(at).copied().filter(|sample| !sample.value.is_nan());
        let neighbors =
            Neighbors { before: taken.start.checked_sub(1).and_then(number), after: number(taken.end) };
        Some((&self.samples[taken], neighbors))
    }
}

/// Reads a series in segments. Each block is a segment. The last segment is the tail, which holds the newest
/// samples uncompressed.
pub(crate) struct Reader<'a> {
    samples: &'a Samples,
    /// The timestamps within the retention period.
    retained: Span,
    filter: &'a SampleFilter,
    /// An additional sample that is read after the stored ones, for the `LATEST` option.
    extra: Option<Sample>,
    /// Holds the two segments that were read last, because a bucket can begin in one and end in the next.
    cache: [Decoded; 2],
    /// The block that was read last. Most buckets lie within it, and so need no search.
    last_block: Option<&'a Block>,
    /// The last result of [`Reader::neighbors`]. Without this cache, a query would scan a whole gap between
    /// two samples again for each empty bucket in that gap.
    gap: Option<Neighbors>,
    samples_read: usize,
    /// After this many samples, all further segments appear empty.
    max_samples: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(samples: &'a Samples, retained: Span) -> Reader<'a> {
        let cache = Default::default();
        Reader {
            samples,
            retained,
            filter: &NO_FILTER,
            extra: None,
            cache,
            last_block: None,
            gap: None,
            samples_read: 0,
            max_samples: usize::MAX,
        }
    }

    pub(crate) fn for_query(
        self,
        filter: &'a SampleFilter,
        extra: Option<Sample>,
        max_samples: usize,
    ) -> Reader<'a> {
        Reader { filter, extra, max_samples, ..self }
    }

    /// Returns the number of samples that were decoded, as a measure of the work so far.
    pub(crate) fn samples_read(&self) -> usize {
        self.samples_read
    }

    /// Returns the segments that may have samples in `span`. `None` stands for the tail.
    fn segments(&self, span: Span) -> impl DoubleEndedIterator<Item = Option<&'a Block>> + use<'a> {
        let (samples, span) = (self.samples, span.intersection(self.retained));
        let enclosing = self.last_block.filter(|block| block.span().intersection(span) == span);
        let search = || {
            let reaches_tail = samples.blocks().last().is_none_or(|(from, _)| *from <= span.to);
            samples.overlapping(span).map(Some).chain(reaches_tail.then_some(None))
        };
        enclosing.map(Some).into_iter().chain(enclosing.is_none().then(search).into_iter().flatten())
    }

    /// Returns the samples of a segment that are in `span` and pass the filter.
    fn read(&mut self, block: Option<&'a Block>, span: Span) -> &[Sample] {
        self.last_block = block;
        let segment = block.map_or(TAIL, |block| block.span().from);
        if self.cache[0].segment != Some(segment) {
            self.cache.swap(0, 1);
        }
        let Decoded { segment: cached, samples } = &mut self.cache[0];
        if cached.replace(segment) != Some(segment) {
            samples.clear();
            match block {
                _ if self.samples_read > self.max_samples => {}
                Some(block) if self.filter.can_accept_any(block) => block.decode_into(samples),
                Some(_) => {}
                None => samples.extend(self.samples.tail().iter().copied().chain(self.extra)),
            }
            self.samples_read += SAMPLES_PER_VISIT + samples.len();
            if self.filter.is_active() {
                samples.retain(|sample| self.filter.accepts(sample));
            }
        }
        let span = span.intersection(self.retained);
        let rest = &samples[samples.partition_point(|sample| sample.timestamp < span.from)..];
        &rest[..rest.partition_point(|sample| sample.timestamp <= span.to)]
    }

    /// Returns the first sample in this direction for which `is_wanted` returns true.
    pub(crate) fn find(
        &mut self,
        span: Span,
        direction: Direction,
        mut is_wanted: impl FnMut(&Sample) -> bool,
    ) -> Option<Sample> {
        let mut segments = self.segments(span);
        if direction == Direction::Forward {
            segments.find_map(|segment| self.read(segment, span).iter().copied().find(&mut is_wanted))
        } else {
            segments.rev().find_map(|segment| self.read(segment, span).iter().copied().rfind(&mut is_wanted))
        }
    }

    /// Fills `window` from the first segment in this direction that has samples in `span`.
    pub(crate) fn fill(&mut self, window: &mut Window, span: Span) {
        let (mut segments, direction) = (self.segments(span), window.direction);
        window.samples.clear();
        while window.samples.is_empty()
            && let Some(segment) =
                if direction == Direction::Forward { segments.next() } else { segments.next_back() }
        {
            window.samples.extend_from_slice(self.read(segment, span));
        }
        window.unread = 0..window.samples.len();
    }

    /// Visits all samples, oldest first.
    pub(crate) fn for_each(&mut self, mut visit: impl FnMut(Sample)) {
        for segment in self.segments(Span::ALL) {
            for sample in self.read(segment, Span::ALL).iter().copied() {
                visit(sample);
            }
        }
    }

    pub(crate) fn neighbors(&mut self, timestamp: u64) -> Neighbors {
        let surrounds = |gap: &Neighbors| {
            gap.before.is_none_or(|before| before.timestamp < timestamp)
                && gap.after.is_none_or(|after| timestamp <= after.timestamp)
        };
        if let Some(gap) = self.gap.filter(surrounds) {
            return gap;
        }
        let is_number = |sample: &Sample| !sample.value.is_nan();
        let earlier = timestamp.checked_sub(1).map(|to| Span { to, ..Span::ALL });
        let before = earlier.and_then(|span| self.find(span, Direction::Backward, is_number));
        let after = self.find(Span { from: timestamp, ..Span::ALL }, Direction::Forward, is_number);
        *self.gap.insert(Neighbors { before, after })
    }

    /// Applies an aggregator to the samples in `span`. Only a time-weighted average uses `end`, which is the
    /// timestamp at which the averaged interval ends.
    pub(crate) fn aggregate(
        &mut self,
        aggregator: Aggregator,
        span: Span,
        end: u64,
        summation: Summation,
    ) -> Accumulator {
        let can_skip_samples = summation == Summation::Fast && !self.filter.is_active();
        let wanted = span.intersection(self.retained);
        let is_inside = |block: &Block| can_skip_samples && wanted.intersection(block.span()) == block.span();
        self.aggregate_with(aggregator, span, end, Neighbors::default(), |reader, accumulator| {
            for segment in reader.segments(span) {
                if segment.is_some_and(|block| is_inside(block) && accumulator.try_add_block(block)) {
                    reader.samples_read += SAMPLES_PER_VISIT;
                } else {
                    accumulator.add_all(reader.read(segment, span));
                }
            }
        })
    }

    /// Like [`Reader::aggregate`], but `add_samples` supplies the samples in `span`. Searches only for the
    /// neighbors of `span` that are missing from `known`.
    #[inline]
    pub(crate) fn aggregate_with(
        &mut self,
        aggregator: Aggregator,
        span: Span,
        end: u64,
        known: Neighbors,
        add_samples: impl FnOnce(&mut Self, &mut Accumulator),
    ) -> Accumulator {
        let mut accumulator = Accumulator::new(aggregator);
        if aggregator == Aggregator::Twa {
            accumulator.start_after(known.before.or_else(|| self.neighbors(span.from).before), span.from);
        }
        add_samples(self, &mut accumulator);
        if aggregator == Aggregator::Twa {
            accumulator.end_before(known.after.or_else(|| self.neighbors(span.to + 1).after), end);
        }
        accumulator
    }

    /// Returns the number of samples that `aggregator` accepts. Where possible, uses the precomputed totals
    /// of a block instead of decoding the block.
    pub(crate) fn count(&mut self, aggregator: Aggregator) -> usize {
        self.aggregate(aggregator, Span::ALL, 0, Summation::Fast).count as usize
    }
}
