//! Range queries. A result is a sequence of rows in one buffer, which cluster nodes also send to each other.
//! A row is a timestamp followed by one value per aggregator, or by a single value if the query does not
//! aggregate. Every number takes eight bytes, in little-endian order.

use crate::aggregate::{Accumulator, interpolate};
use crate::reader::{Neighbors, Reader, Summation, Window};
use crate::{Aggregator, Buckets, Direction, MAX_TIMESTAMP, Sample, SampleFilter, Series, Span};
use aikv_sys::budget::{Budget, Exceeded};

const CELL_BYTES: usize = 8;
/// The budget steps for computing and sending one cell, which is a timestamp or a value in a row.
pub const STEPS_PER_CELL: usize = 4;
/// The budget steps for a row that is a stored sample.
pub const STEPS_PER_SAMPLE: usize = 3;
/// The memory that one cell takes in the result and in the reply.
const REPLY_BYTES_PER_CELL: usize = 24;
const DECODED_SAMPLES_PER_STEP: usize = 4;
/// The budget steps for finding a timestamp in a long series.
const STEPS_PER_SEARCH: usize = 12;

/// Which point of a bucket is used as the timestamp of the bucket's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketTimestamp {
    /// The start of the bucket.
    Start,
    /// The start plus half the duration, rounded down.
    Middle,
    /// The start of the next bucket.
    End,
}

/// The AGGREGATION clause of a range query.
#[derive(Clone, Debug)]
pub struct Aggregation {
    /// At least one.
    pub aggregators: Vec<Aggregator>,
    /// The intervals that each become one row.
    pub buckets: Buckets,
    /// The BUCKETTIMESTAMP option.
    pub timestamp: BucketTimestamp,
    /// Whether empty buckets produce rows too. Applies only between the first and the last sample of the
    /// series.
    pub reports_empty: bool,
}

/// The arguments of TS.RANGE or TS.REVRANGE.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    /// The timestamps to read.
    pub span: Span,
    /// The order of the rows.
    pub direction: Direction,
    /// Applies to the samples before they are aggregated.
    pub filter: SampleFilter,
    /// At least 1.
    pub max_rows: usize,
    /// With `None`, each sample is a row.
    pub aggregation: Option<Aggregation>,
}

/// One row of a result.
#[derive(Clone, Copy)]
pub struct Row<'a>(&'a [[u8; CELL_BYTES]]);

impl Row<'_> {
    /// Returns the timestamp of the sample or bucket.
    pub fn timestamp(self) -> u64 {
        u64::from_le_bytes(self.0[0])
    }

    /// Returns the value of the sample, or one value per aggregator.
    pub fn values(self) -> impl ExactSizeIterator<Item = f64> {
        self.0[1..].iter().map(|cell| f64::from_le_bytes(*cell))
    }

    /// Appends a row with a single value to a result.
    #[inline]
    pub fn push(out: &mut Vec<u8>, sample: Sample) {
        out.extend_from_slice([sample.timestamp.to_le_bytes(), sample.value.to_le_bytes()].as_flattened());
    }
}

/// Iterates over the complete rows of a result that has `width` values in each row.
pub fn rows(bytes: &[u8], width: usize) -> impl ExactSizeIterator<Item = Row<'_>> {
    bytes.as_chunks().0.chunks_exact(1 + width).map(Row)
}

impl RangeQuery {
    /// Returns a query for all samples in `span`, oldest first.
    pub fn new(span: Span) -> RangeQuery {
        let (direction, filter) = (Direction::Forward, SampleFilter::default());
        RangeQuery { span, direction, filter, max_rows: usize::MAX, aggregation: None }
    }

    /// Returns the number of values in each row.
    pub fn width(&self) -> usize {
        self.aggregation.as_ref().map_or(1, |aggregation| aggregation.aggregators.len())
    }

    /// Returns the timestamps of all samples that can affect the result. An empty bucket and a time-weighted
    /// average depend on the nearest samples, however far away those are.
    pub fn dependent_span(&self) -> Span {
        let reads_neighbors =
            |it: &Aggregation| it.reports_empty || it.aggregators.contains(&Aggregator::Twa);
        if self.aggregation.as_ref().is_some_and(reads_neighbors) { Span::ALL } else { self.span }
    }

    /// Appends the result to `out`, and returns the number of samples that were read. `latest` implements the
    /// `LATEST` option. If this series is the destination of a compaction rule, `latest` is the current value
    /// of that rule's open bucket.
    ///
    /// # Errors
    /// Fails if `budget` does not cover the samples and rows. A result can be a hundred times larger than its
    /// series.
    pub fn run(
        &self,
        series: &Series,
        latest: Option<Sample>,
        out: &mut Vec<u8>,
        budget: &Budget,
    ) -> Result<usize, Exceeded> {
        let is_newest = |latest: &Sample| series.last().is_none_or(|last| last.timestamp < latest.timestamp);
        let latest = latest.filter(|latest| is_newest(latest) && self.span.contains(latest.timestamp));
        let max_samples = budget.steps_left().saturating_mul(DECODED_SAMPLES_PER_STEP);
        let mut reader = series.reader().for_query(&self.filter, latest, max_samples);
        match &self.aggregation {
            None => {
                let (mut rows, mut status) = (0, Ok(()));
                reader.find(self.span, self.direction, |sample| {
                    Row::push(out, *sample);
                    rows += 1;
                    status = budget.charge(STEPS_PER_SAMPLE);
                    rows == self.max_rows || status.is_err()
                });
                status?;
            }
            Some(aggregation) if aggregation.reports_empty => {
                if let Some(span) = self.span_with_empty_buckets(&mut reader) {
                    let buckets = (span.to - span.from) / aggregation.buckets.duration_ms + 2;
                    let cells = self.max_rows.min(buckets as usize).saturating_mul(1 + self.width());
                    budget.reserve(cells.saturating_mul(REPLY_BYTES_PER_CELL))?;
                    self.push_buckets(aggregation, &mut reader, span, out, budget)?;
                }
            }
            Some(aggregation) => self.push_buckets(aggregation, &mut reader, self.span, out, budget)?,
        }
        // This fails if the reader has stopped at `max_samples`.
        budget.charge(reader.samples_read().div_ceil(DECODED_SAMPLES_PER_STEP))?;
        Ok(reader.samples_read())
    }

    /// Returns the part of the query's span that lies between the first and the last sample of the series.
    fn span_with_empty_buckets(&self, reader: &mut Reader<'_>) -> Option<Span> {
        let from = match reader.neighbors(self.span.from).before {
            Some(_) => self.span.from,
            None => reader.find(self.span, Direction::Forward, |_| true)?.timestamp,
        };
        let to = match reader.neighbors(self.span.to + 1).after {
            Some(_) => self.span.to,
            None => reader.find(self.span, Direction::Backward, |_| true)?.timestamp,
        };
        (from <= to).then_some(Span { from, to })
    }

    fn push_buckets(
        &self,
        aggregation: &Aggregation,
        reader: &mut Reader<'_>,
        mut rest: Span,
        out: &mut Vec<u8>,
        budget: &Budget,
    ) -> Result<(), Exceeded> {
        let (mut rows, is_forward) = (0, self.direction == Direction::Forward);
        // Each further aggregator searches for the bucket again, and TWA also searches for both neighbors.
        let averages = aggregation.aggregators.iter().filter(|it| **it == Aggregator::Twa).count();
        let searches = self.width() - 1 + 2 * averages;
        let row_steps = (1 + self.width()) * STEPS_PER_CELL + searches * STEPS_PER_SEARCH;
        let (mut window, mut has_samples) = (Window::new(self.direction), true);
        while rows < self.max_rows && rest.from <= rest.to {
            if has_samples && window.peek().is_none() {
                reader.fill(&mut window, rest);
                has_samples = window.peek().is_some();
            }
            let next = if aggregation.reports_empty {
                Some(if is_forward { rest.from } else { rest.to })
            } else {
                window.peek()
            };
            let Some(bucket) = next.map(|timestamp| aggregation.buckets.containing(timestamp)) else { break };
            budget.charge(row_steps)?;
            rows += usize::from(self.push_bucket(aggregation, reader, bucket, window.take(bucket), out));
            match bucket.from.checked_sub(1) {
                _ if is_forward => rest.from = bucket.to + 1,
                Some(to) => rest.to = to,
                None => break,
            }
        }
        Ok(())
    }

    /// Appends the row of a bucket. Returns false and appends nothing if no aggregator accepted a sample (for
    /// example, because all values are NaN) and the query omits empty buckets. `samples` are those of the
    /// bucket, if they are known.
    fn push_bucket(
        &self,
        aggregation: &Aggregation,
        reader: &mut Reader<'_>,
        bucket: Span,
        samples: Option<(&[Sample], Neighbors)>,
        out: &mut Vec<u8>,
    ) -> bool {
        let offset = match aggregation.timestamp {
            BucketTimestamp::Start => 0,
            BucketTimestamp::Middle => aggregation.buckets.duration_ms / 2,
            BucketTimestamp::End => aggregation.buckets.duration_ms,
        };
        let (row_start, mut has_row) = (out.len(), aggregation.reports_empty);
        out.extend((bucket.from + offset).min(MAX_TIMESTAMP).to_le_bytes());
        let (span, end) = (bucket.intersection(self.span), self.span.to.min(bucket.to + 1));
        for &aggregator in &aggregation.aggregators {
            let value = if let Some((samples, known)) = samples {
                reader.aggregate_with(aggregator, span, end, known, |_, total| total.add_all(samples)).value()
            } else {
                reader.aggregate(aggregator, span, end, Summation::Fast).value()
            };
            has_row |= value.is_some();
            out.extend(
                value.unwrap_or_else(|| empty_value(aggregator, reader, span.from, end)).to_le_bytes(),
            );
        }
        if !has_row {
            out.truncate(row_start);
        }
        has_row
    }
}

/// Returns the value of a bucket without samples.
fn empty_value(aggregator: Aggregator, reader: &mut Reader<'_>, start: u64, end: u64) -> f64 {
    match aggregator {
        Aggregator::Last => reader.neighbors(start).before.map_or(f64::NAN, |before| before.value),
        Aggregator::Twa => match reader.neighbors(start) {
            Neighbors { before: Some(before), after: Some(after) } => {
                (interpolate(before, after, start).value + interpolate(before, after, end).value) / 2.0
            }
            _ => f64::NAN,
        },
        _ if aggregator == Aggregator::Sum || aggregator.is_count() => 0.0,
        _ => f64::NAN,
    }
}

/// Combines the results of `query` for several series into one result, with a row for each distinct
/// timestamp. The results must have one value per row.
pub fn reduce<'a>(
    query: &RangeQuery,
    reducer: Aggregator,
    results: impl Iterator<Item = &'a [u8]>,
) -> Vec<u8> {
    let to_samples =
        |row: Row<'a>| row.values().map(move |value| Sample { timestamp: row.timestamp(), value });
    let mut samples: Vec<Sample> = results.flat_map(|bytes| rows(bytes, 1)).flat_map(to_samples).collect();
    // Use a stable sort, so that samples with equal timestamps stay in the order of their series. The
    // rounding of a sum depends on that order.
    let is_forward = query.direction == Direction::Forward;
    samples.sort_by_key(|sample| if is_forward { sample.timestamp } else { !sample.timestamp });
    let (mut out, without_numbers) = (Vec::new(), if reducer.is_count() { 0.0 } else { f64::NAN });
    for group in samples.chunk_by(|a, b| a.timestamp == b.timestamp).take(query.max_rows) {
        let mut accumulator = Accumulator::new(reducer);
        accumulator.add_all(group);
        Row::push(&mut out, Sample { value: accumulator.value().unwrap_or(without_numbers), ..group[0] });
    }
    out
}
