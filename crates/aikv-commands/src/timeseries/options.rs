//! Arguments that several commands share.
//!
//! RedisTimeSeries searches all arguments for each keyword and ignores unknown words. Clients rely on that:
//! they send options in any order, even after `LABELS`.

use aikv_db::command::args::is_keyword;
use aikv_db::command::{CmdError, Ctx, error};
use aikv_db::resp::Args;
use aikv_sys::util::num::{parse_f64, parse_i64};
use aikv_timeseries::{
    Aggregation, Aggregator, BucketTimestamp, Buckets, Direction, RangeQuery, SampleFilter, Span,
};

const MAX_AGGREGATORS: usize = 16;
/// Maximum number of timestamps after `FILTER_BY_TS`. Any further timestamps are ignored, as in Redis.
const MAX_FILTER_TIMESTAMPS: usize = 128;

const BAD_AGGREGATION: CmdError = CmdError::new("ERR TSDB: Couldn't parse AGGREGATION");
const AGGREGATOR_LIST_MISMATCH: CmdError =
    CmdError::new("ERR TSDB: the number of AGGREGATION arguments must be equal to numkeys");

/// Returns an error with the prefix `ERR TSDB:`, as RedisTimeSeries does.
pub(super) fn fail(text: &str) -> CmdError {
    CmdError::text(format!("ERR TSDB: {text}"))
}

/// Parses a timestamp, a duration or a count.
#[inline]
pub(super) fn non_negative(bytes: &[u8]) -> Option<u64> {
    u64::try_from(parse_i64(bytes)?).ok()
}

/// The arguments of a command from some position onward.
#[derive(Clone, Copy)]
pub(super) struct Words<'a> {
    args: Args<'a>,
    command: &'static str,
}

impl<'a> Words<'a> {
    #[inline]
    pub(super) fn new(ctx: &Ctx<'a>, first: usize) -> Words<'a> {
        Words { args: ctx.args.skip(first), command: ctx.name }
    }

    pub(super) fn len(self) -> usize {
        self.args.len()
    }

    pub(super) fn get(self, at: usize) -> Option<&'a [u8]> {
        self.args.try_get(at)
    }

    /// Iterates over the words after a position.
    pub(super) fn after(self, at: usize) -> impl ExactSizeIterator<Item = &'a [u8]> {
        (at + 1..self.len()).map(move |at| self.args.get(at))
    }

    #[inline]
    pub(super) fn find(self, keyword: &str) -> Option<usize> {
        self.args.iter().position(|word| is_keyword(word, keyword))
    }

    pub(super) fn has(self, keyword: &str) -> bool {
        self.find(keyword).is_some()
    }

    /// Returns the word after a keyword, or `None` if the keyword is absent.
    ///
    /// # Errors
    /// Returns the result of `missing` if the keyword is the last word.
    #[inline]
    pub(super) fn value(
        self,
        keyword: &str,
        missing: impl FnOnce() -> CmdError,
    ) -> Result<Option<&'a [u8]>, CmdError> {
        self.find(keyword).map(|at| self.get(at + 1).ok_or_else(missing)).transpose()
    }

    pub(super) fn wrong_arity(self) -> CmdError {
        error::wrong_arity(self.command)
    }
}

/// The options of a range query.
pub(super) struct RangeOptions {
    /// The query to run. Its aggregators are those of the first key.
    pub(crate) query: RangeQuery,
    /// One list of aggregators per key. Empty if the query has no `AGGREGATION` option.
    pub(crate) aggregators: Vec<Vec<Aggregator>>,
    pub(crate) includes_latest: bool,
}

/// Parses the first two words as the start and end timestamps of a range.
pub(super) fn parse_span(words: Words<'_>) -> Result<Span, CmdError> {
    let bound = |at, symbol: &[u8], limit| {
        words.get(at).and_then(|word| if word == symbol { Some(limit) } else { non_negative(word) })
    };
    Ok(Span {
        from: bound(0, b"-", Span::ALL.from).ok_or_else(|| fail("wrong fromTimestamp"))?,
        to: bound(1, b"+", Span::ALL.to).ok_or_else(|| fail("wrong toTimestamp"))?,
    })
}

/// Parses the two timestamps and the options after them. `keys` is the number of keys, and `AGGREGATION`
/// takes one list of aggregators per key.
pub(super) fn parse_range(
    words: Words<'_>,
    direction: Direction,
    keys: usize,
) -> Result<RangeOptions, CmdError> {
    let span = parse_span(words)?;
    let max_rows = parse_count(words, keys)?;
    let (mut aggregators, mut aggregation) = (Vec::new(), None);
    if let Some(at) = words.find("AGGREGATION") {
        let duration_ms;
        (aggregators, duration_ms) = parse_aggregators(words, at, keys)?;
        aggregation = Some(Aggregation {
            aggregators: aggregators[0].clone(),
            reports_empty: parse_empty(words, at + keys + 2)?,
            timestamp: parse_bucket_timestamp(words, at + keys + 2)?,
            buckets: Buckets { duration_ms, alignment: 0 },
        });
    }
    if let Some(word) = words.value("ALIGN", || words.wrong_arity())? {
        apply_alignment(words, word, span, aggregation.as_mut())?;
    }
    let filter =
        SampleFilter { values: parse_value_filter(words)?, timestamps: parse_timestamp_filter(words)? };
    let query = RangeQuery { span, direction, filter, max_rows, aggregation };
    Ok(RangeOptions { query, aggregators, includes_latest: words.has("LATEST") })
}

fn parse_count(words: Words<'_>, keys: usize) -> Result<usize, CmdError> {
    // `count` is also the name of an aggregator and of a reducer. Do not mistake those uses for the COUNT
    // option.
    let (aggregation, reduce) = (words.find("AGGREGATION"), words.find("REDUCE"));
    let is_name = |at: usize| {
        aggregation.is_some_and(|start| (start..=start + keys).contains(&at))
            || reduce.is_some_and(|start| at == start + 1)
    };
    let is_option =
        |at: &usize| words.get(*at).is_some_and(|word| is_keyword(word, "COUNT")) && !is_name(*at);
    let Some(at) = (0..words.len()).find(is_option) else { return Ok(usize::MAX) };
    let word = words.get(at + 1).ok_or_else(|| fail("COUNT argument is missing"))?;
    let count = parse_i64(word).ok_or_else(|| fail("Couldn't parse COUNT"))?;
    if count < 1 { Err(fail("Invalid COUNT value")) } else { Ok(count as usize) }
}

/// Parses the lists of aggregators and the bucket duration that follow the keyword at `at`.
pub(super) fn parse_aggregators(
    words: Words<'_>,
    at: usize,
    keys: usize,
) -> Result<(Vec<Vec<Aggregator>>, u64), CmdError> {
    let lists = || words.after(at).take(keys);
    let duration = words.get(at + keys + 1);
    let has_too_few = lists().len() < keys || lists().any(|list| parse_i64(list).is_some());
    if keys > 1 && (has_too_few || duration.and_then(Aggregator::from_name).is_some()) {
        return Err(AGGREGATOR_LIST_MISMATCH);
    }
    let duration_ms = duration.and_then(parse_i64).ok_or(BAD_AGGREGATION)?;
    let lists = lists().map(parse_aggregator_list).collect::<Result<_, _>>()?;
    if duration_ms <= 0 {
        Err(fail("bucketDuration must be greater than zero"))
    } else {
        Ok((lists, duration_ms as u64))
    }
}

fn parse_aggregator_list(list: &[u8]) -> Result<Vec<Aggregator>, CmdError> {
    let parse = |(index, name): (usize, &[u8])| match name {
        b"" => Err(fail("Empty aggregation type in list")),
        _ if index >= MAX_AGGREGATORS => Err(fail("Too many aggregation types")),
        _ => Aggregator::from_name(name).ok_or_else(|| fail("Unknown aggregation type")),
    };
    list.split(|byte| *byte == b',').enumerate().map(parse).collect()
}

/// `next` is the position after the bucket duration.
fn parse_empty(words: Words<'_>, next: usize) -> Result<bool, CmdError> {
    match words.find("EMPTY") {
        Some(at) if at != next && at != next + 2 => {
            Err(fail("EMPTY flag should be the 3rd or 5th flag after AGGREGATION flag"))
        }
        at => Ok(at.is_some()),
    }
}

fn parse_bucket_timestamp(words: Words<'_>, next: usize) -> Result<BucketTimestamp, CmdError> {
    let Some(at) = words.find("BUCKETTIMESTAMP") else { return Ok(BucketTimestamp::Start) };
    if at != next && at != next + 1 {
        return Err(fail("BUCKETTIMESTAMP flag should be the 3rd or 4th flag after AGGREGATION flag"));
    }
    match &words.get(at + 1).ok_or_else(|| words.wrong_arity())?.to_ascii_lowercase()[..] {
        b"start" | b"-" => Ok(BucketTimestamp::Start),
        b"mid" | b"~" => Ok(BucketTimestamp::Middle),
        b"end" | b"+" => Ok(BucketTimestamp::End),
        _ => Err(fail("unknown BUCKETTIMESTAMP parameter")),
    }
}

fn apply_alignment(
    words: Words<'_>,
    word: &[u8],
    span: Span,
    aggregation: Option<&mut Aggregation>,
) -> Result<(), CmdError> {
    let alignment = match &word.to_ascii_lowercase()[..] {
        b"start" | b"-" if words.get(0) == Some(b"-") => {
            Err("start alignment can only be used with explicit start timestamp")
        }
        b"end" | b"+" if words.get(1) == Some(b"+") => {
            Err("end alignment can only be used with explicit end timestamp")
        }
        b"start" | b"-" => Ok(span.from),
        b"end" | b"+" => Ok(span.to),
        number => Ok(non_negative(number).ok_or_else(|| fail("unknown ALIGN parameter"))?),
    };
    let aggregation = aggregation.ok_or_else(|| fail("ALIGN parameter can only be used with AGGREGATION"))?;
    aggregation.buckets.alignment = alignment.map_err(fail)?;
    Ok(())
}

fn parse_value_filter(words: Words<'_>) -> Result<Option<std::ops::RangeInclusive<f64>>, CmdError> {
    let Some(at) = words.find("FILTER_BY_VALUE") else { return Ok(None) };
    let (Some(min), Some(max)) = (words.get(at + 1), words.get(at + 2)) else {
        return Err(fail("FILTER_BY_VALUE one or more arguments are missing"));
    };
    let min = parse_f64(min).ok_or_else(|| fail("Couldn't parse MIN"))?;
    Ok(Some(min..=parse_f64(max).ok_or_else(|| fail("Couldn't parse MAX"))?))
}

fn parse_timestamp_filter(words: Words<'_>) -> Result<Option<Vec<u64>>, CmdError> {
    let Some(at) = words.find("FILTER_BY_TS") else { return Ok(None) };
    let mut timestamps: Vec<u64> =
        words.after(at).take(MAX_FILTER_TIMESTAMPS).map_while(non_negative).collect();
    timestamps.sort();
    if timestamps.is_empty() {
        Err(fail("FILTER_BY_TS one or more arguments are missing"))
    } else {
        Ok(Some(timestamps))
    }
}
