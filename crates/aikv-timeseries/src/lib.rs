//! Time series with the behavior of RedisTimeSeries. This crate has no keyspace, clock or protocol.
//!
//! A [`Series`] holds [`Sample`]s in ascending order, at most one per timestamp, and a [`RangeQuery`] reads
//! them. A series never reaches another series: a [`Rule`] returns [`Update`]s, which the caller applies.
//!
//! - `series`: one series with its settings, and the writes to it.
//! - `samples`, `block`: the samples in memory.
//! - `reader`, `aggregate`, `query`: range queries.
//! - `rule`, `policy`: compaction rules.
//! - `labels`, `index`: labels, filters and the index that finds series by label.
//! - `file`, `gorilla`: the RDB encoding.
//!
//! The division of the samples into blocks depends on the history of a series. RDB files and compaction
//! results do not depend on that division. They are therefore identical on a primary and its replica, even if
//! the blocks differ.

#![forbid(unsafe_code)]

mod aggregate;
mod bits;
mod block;
pub mod file;
mod gorilla;
mod index;
mod labels;
mod policy;
mod query;
mod reader;
mod rule;
mod samples;
mod series;
#[cfg(test)]
mod tests;

pub use aggregate::{Aggregator, Buckets};
pub use aikv_collections::sorted_set::Direction;
pub use index::LabelIndex;
pub use labels::{FilterError, Label, LabelFilter, Labels};
pub use policy::{DefaultRule, parse_compaction_policy};
pub use query::{
    Aggregation, BucketTimestamp, RangeQuery, Row, STEPS_PER_CELL, STEPS_PER_SAMPLE, reduce, rows,
};
pub use reader::SampleFilter;
pub use rule::{Change, Compaction, Rule, Update};
pub use samples::BlockInfo;
pub use series::{AddError, Added, DuplicatePolicy, Encoding, Series, Settings};

/// The highest timestamp, duration and alignment. The sum of two such numbers fits in a `u64`.
pub const MAX_TIMESTAMP: u64 = i64::MAX as u64;

/// A value at a point in time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// At most [`MAX_TIMESTAMP`]. By convention, Unix time in ms.
    pub timestamp: u64,
    /// Can be NaN.
    pub value: f64,
}

/// A range of timestamps that includes both ends. The range is empty if `from` is above `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The lowest timestamp.
    pub from: u64,
    /// The highest timestamp.
    pub to: u64,
}

impl aikv_collections::shared::Share for Sample {}

impl Span {
    /// Every valid timestamp: `- +` in TS.RANGE.
    pub const ALL: Span = Span { from: 0, to: MAX_TIMESTAMP };

    /// Returns true if `timestamp` is between the ends or equals one.
    pub fn contains(self, timestamp: u64) -> bool {
        (self.from..=self.to).contains(&timestamp)
    }

    pub(crate) fn intersection(self, other: Span) -> Span {
        Span { from: self.from.max(other.from), to: self.to.min(other.to) }
    }
}
