//! Compaction rules, which write one sample per bucket of a source series to a destination series.
//!
//! A rule belongs to its source and has no access to the destination. The rule therefore returns
//! [`Update`]s, which the caller applies.

use crate::aggregate::Accumulator;
use crate::reader::{Reader, Summation};
use crate::{Aggregator, Buckets, Sample, Span};

/// A change that a rule makes to its destination.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change {
    /// Adds or replaces the sample of a bucket.
    Put(Sample),
    /// Removes the samples in a range.
    Delete(Span),
}

/// A write to another series, which the caller must apply.
#[derive(Clone, Debug, PartialEq)]
pub struct Update {
    /// The key of that series.
    pub destination: Box<[u8]>,
    /// The write to apply.
    pub change: Change,
}

/// The changes that a write to a source series causes in its destination series.
#[derive(Default)]
pub struct Compaction {
    /// In the order in which they must be applied.
    pub updates: Vec<Update>,
}

/// The bucket of the newest sample. The value of this bucket is written to the destination when a later
/// bucket starts.
#[derive(Clone, Copy)]
pub(crate) struct OpenBucket {
    pub(crate) start: u64,
    pub(crate) accumulator: Accumulator,
}

impl OpenBucket {
    fn sample(&self) -> Option<Sample> {
        self.accumulator.value().map(|value| Sample { timestamp: self.start, value })
    }
}

/// A rule of TS.CREATERULE, with the state of its unfinished bucket.
#[derive(Clone)]
pub struct Rule {
    pub(crate) destination: Box<[u8]>,
    aggregator: Aggregator,
    buckets: Buckets,
    /// `None` until the source receives a sample.
    pub(crate) open: Option<OpenBucket>,
}

impl Rule {
    /// Creates a rule that starts with the next sample of its source.
    pub fn new(destination: &[u8], aggregator: Aggregator, buckets: Buckets) -> Rule {
        Rule { destination: destination.into(), aggregator, buckets, open: None }
    }

    /// Returns the key of the series that receives the results.
    pub fn destination(&self) -> &[u8] {
        &self.destination
    }

    /// Returns the function that combines the samples of a bucket.
    pub fn aggregator(&self) -> Aggregator {
        self.aggregator
    }

    /// Returns the intervals that each become one sample of the destination.
    pub fn buckets(&self) -> Buckets {
        self.buckets
    }

    /// Returns the value that the open bucket has so far.
    pub fn latest(&self) -> Option<Sample> {
        self.open.as_ref()?.sample()
    }

    fn emit(&self, change: Change, updates: &mut Vec<Update>) {
        updates.push(Update { destination: self.destination.clone(), change });
    }

    /// Handles a sample that is newer than all others.
    pub(crate) fn on_append(&mut self, sample: Sample, updates: &mut Vec<Update>) {
        let start = self.buckets.containing(sample.timestamp).from;
        if let Some(open) = self.open.as_mut().filter(|open| open.start >= start) {
            return open.accumulator.add(sample);
        }
        let mut accumulator = Accumulator::new(self.aggregator);
        if let Some(mut closed) = self.open {
            let next = Some(sample).filter(|sample| !sample.value.is_nan());
            closed.accumulator.end_before(next, self.buckets.containing(closed.start).to + 1);
            if let Some(sample) = closed.sample() {
                self.emit(Change::Put(sample), updates);
            }
        }
        accumulator.start_after(self.open.and_then(|closed| closed.accumulator.last_sample()), start);
        accumulator.add(sample);
        self.open = Some(OpenBucket { start, accumulator });
    }

    fn recompute(&self, reader: &mut Reader<'_>, timestamp: u64) -> OpenBucket {
        let bucket = self.buckets.containing(timestamp);
        let accumulator = reader.aggregate(self.aggregator, bucket, bucket.to + 1, Summation::Reproducible);
        OpenBucket { start: bucket.from, accumulator }
    }

    /// Handles a sample that was inserted or changed at `timestamp`. `newest` is the timestamp of the newest
    /// sample in the source series.
    pub(crate) fn on_upsert(
        &mut self,
        reader: &mut Reader<'_>,
        timestamp: u64,
        newest: u64,
        updates: &mut Vec<Update>,
    ) {
        let bucket = self.recompute(reader, timestamp);
        if bucket.start == self.buckets.containing(newest).from {
            self.open = Some(bucket);
        } else if let Some(sample) = bucket.sample() {
            self.emit(Change::Put(sample), updates);
        }
    }

    /// Handles the deletion of the samples in `deleted`. `deleted.to` must be at most the newest timestamp
    /// that the source had before the deletion. `newest` is the timestamp of the newest remaining sample.
    pub(crate) fn on_delete(
        &mut self,
        reader: &mut Reader<'_>,
        deleted: Span,
        newest: Option<u64>,
        updates: &mut Vec<Update>,
    ) {
        let start_of = |timestamp| self.buckets.containing(timestamp).from;
        let (first, last, open) = (start_of(deleted.from), start_of(deleted.to), newest.map(start_of));
        self.emit(Change::Delete(Span { from: first, to: last }), updates);
        let edges = [first].into_iter().chain((last != first).then_some(last));
        for start in edges.filter(|start| Some(*start) < open) {
            if let Some(sample) = self.recompute(reader, start).sample() {
                self.emit(Change::Put(sample), updates);
            }
        }
        if open <= Some(last) {
            // If the newest remaining sample is in a bucket before the deleted span, that bucket becomes the
            // open bucket again. The destination must not have a sample for an open bucket, so delete the
            // sample that was written when the bucket was closed.
            if let Some(start) = open.filter(|start| *start < first) {
                self.emit(Change::Delete(Span { from: start, to: start }), updates);
            }
            self.open = open.map(|start| self.recompute(reader, start));
        }
    }
}
