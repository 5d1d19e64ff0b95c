//! The syntax of `ts-compaction-policy`. This option lists the compaction rules that a series gets when a
//! write creates the series implicitly.

use crate::{Aggregator, Buckets, MAX_TIMESTAMP};

const UNITS_MS: [(char, u64); 5] =
    [('m', 1), ('s', 1000), ('M', 60_000), ('h', 3_600_000), ('d', 86_400_000)];

/// One rule of the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultRule {
    /// The function that combines the samples of a bucket.
    pub aggregator: Aggregator,
    /// The intervals that each become one sample of the destination.
    pub buckets: Buckets,
    /// The retention of the destination.
    pub retention_ms: u64,
}

/// Parses rules of the form `aggregator:bucket:retention[:alignment]`, separated by `;`.
pub fn parse_compaction_policy(text: &str) -> Option<Vec<DefaultRule>> {
    text.split(';').filter(|rule| !rule.is_empty()).map(parse_rule).collect()
}

fn parse_rule(text: &str) -> Option<DefaultRule> {
    let mut parts = text.split(':');
    let aggregator = Aggregator::from_name(parts.next()?.as_bytes())?;
    let duration_ms = parse_duration(parts.next()?).filter(|ms| *ms > 0)?;
    let retention_ms = parse_duration(parts.next()?)?;
    let buckets = Buckets { duration_ms, alignment: parts.next().map_or(Some(0), parse_duration)? };
    parts.next().is_none().then_some(DefaultRule { aggregator, buckets, retention_ms })
}

/// Parses a duration such as `60s` and returns it in ms. Every duration except `0` needs a unit.
fn parse_duration(text: &str) -> Option<u64> {
    let with_unit =
        |(unit, ms): &(char, u64)| text.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*ms);
    if text == "0" { Some(0) } else { UNITS_MS.iter().find_map(with_unit).filter(|ms| *ms <= MAX_TIMESTAMP) }
}
