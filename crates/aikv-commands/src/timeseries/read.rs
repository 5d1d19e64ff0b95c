//! The queries that take keys as arguments: TS.GET, TS.RANGE, TS.NRANGE, their reverse forms, and TS.READ.

use super::options::{Words, fail, non_negative, parse_range};
use super::{reply, rules, series_of};
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::{BlockOn, CmdError, CmdResult, Ctx, Outcome, error};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::{OwnedArgs, Reply};
use aikv_db::value::{ValueType, timeseries};
use aikv_timeseries::{Direction, MAX_TIMESTAMP, RangeQuery, STEPS_PER_CELL, Series, Span, rows};

/// Number of blocking arguments at the end of a blocked TS.READ: `BLOCK milliseconds min-count`.
pub(super) const BLOCKING_ARGS: usize = 3;

/// Records a read access to a series. The query can then fetch the series with `peek`, which borrows the
/// keyspace immutably. An immutable borrow lets the query hold both series of a compaction rule at the same
/// time.
pub(super) fn touch(ctx: &mut Ctx<'_>, key: HashedKey<'_>) -> Result<(), CmdError> {
    series_of(ctx.ks.read(ctx.db, key).as_deref()).map(drop)
}

pub(super) fn get(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, words) = (ctx.key(1), Words::new(ctx, 2));
    if words.len() > 1 {
        return Err(words.wrong_arity());
    }
    let mut sample = series_of(ctx.ks.read(ctx.db, key).as_deref())?.last();
    if words.has("LATEST") {
        let entry = ctx.ks.peek(ctx.db, key);
        sample = rules::latest_sample(ctx, key.bytes, series_of(entry.as_deref())?).or(sample);
    } else if words.len() > 0 {
        return Err(fail("wrong 3rd argument"));
    }
    reply::optional_sample(ctx.reply, sample);
    Ok(Outcome::Done)
}

/// Runs a query on a key that has already been checked with [`touch`].
fn query_key(
    ctx: &Ctx<'_>,
    key: HashedKey<'_>,
    query: &RangeQuery,
    includes_latest: bool,
    out: &mut Vec<u8>,
) -> Result<usize, CmdError> {
    let entry = ctx.ks.peek(ctx.db, key);
    let series = series_of(entry.as_deref())?;
    let latest = includes_latest.then(|| rules::latest_sample(ctx, key.bytes, series)).flatten();
    Ok(query.run(series, latest, out, ctx.budget)?)
}

pub(super) fn range(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_range(ctx, Direction::Forward)
}

pub(super) fn revrange(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_range(ctx, Direction::Backward)
}

fn reply_range(ctx: &mut Ctx<'_>, direction: Direction) -> CmdResult {
    let (key, mut result) = (ctx.key(1), Vec::new());
    touch(ctx, key)?;
    let options = parse_range(Words::new(ctx, 2), direction, 1)?;
    query_key(ctx, key, &options.query, options.includes_latest, &mut result)?;
    reply::result(ctx.reply, &result, options.query.width());
    Ok(Outcome::Done)
}

// ---- TS.NRANGE ----

/// The result for one key.
struct Column {
    result: Vec<u8>,
    width: usize,
}

pub(super) fn nrange(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_table(ctx, Direction::Forward)
}

pub(super) fn nrevrange(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_table(ctx, Direction::Backward)
}

fn reply_table(ctx: &mut Ctx<'_>, direction: Direction) -> CmdResult {
    let keys = non_negative(ctx.args.get(1)).filter(|keys| *keys > 0);
    let keys = keys.ok_or_else(|| fail("numkeys must be a positive integer"))? as usize;
    if keys > ctx.args.len() - 4 {
        return Err(error::wrong_arity(ctx.name));
    }
    let mut options = parse_range(Words::new(ctx, 2 + keys), direction, keys)?;
    let (mut lists, mut columns) = (options.aggregators.into_iter(), Vec::new());
    for at in 2..2 + keys {
        if let (Some(aggregation), Some(list)) = (&mut options.query.aggregation, lists.next()) {
            aggregation.aggregators = list;
        }
        let (key, mut result) = (ctx.key(at), Vec::new());
        touch(ctx, key)?;
        query_key(ctx, key, &options.query, options.includes_latest, &mut result)?;
        columns.push(Column { result, width: options.query.width() });
    }
    write_table(ctx.reply, &columns, &options.query, ctx.budget)?;
    Ok(Outcome::Done)
}

/// Writes one row for each timestamp that occurs in at least one column.
fn write_table(
    reply: &mut Reply,
    columns: &[Column],
    query: &RangeQuery,
    budget: &Budget,
) -> Result<(), Exceeded> {
    let width: usize = columns.iter().map(|column| column.width).sum();
    let mut cursors: Vec<_> =
        columns.iter().map(|column| rows(&column.result, column.width).peekable()).collect();
    let (mark, mut len) = (reply.mark(), 0);
    while len < query.max_rows {
        let heads = cursors.iter_mut().filter_map(|cursor| cursor.peek().map(|row| row.timestamp()));
        let next = if query.direction == Direction::Forward { heads.min() } else { heads.max() };
        let Some(timestamp) = next else { break };
        budget.charge(width * STEPS_PER_CELL)?;
        reply.array(2);
        reply.int(timestamp as i64);
        reply.array(width);
        for (cursor, column) in cursors.iter_mut().zip(columns) {
            match cursor.next_if(|row| row.timestamp() == timestamp) {
                Some(row) => {
                    for value in row.values() {
                        reply.simple_double(value);
                    }
                }
                None => {
                    for _ in 0..column.width {
                        reply.simple_double(f64::NAN);
                    }
                }
            }
        }
        len += 1;
    }
    reply.insert_header(mark, |reply| reply.array(len));
    Ok(())
}

// ---- TS.READ ----

#[derive(Clone, Copy)]
struct Wait {
    timeout_ms: u64,
    min_count: u64,
}

/// Returns the `BLOCK` option and the value of `MAX_COUNT`.
fn parse_read_options(words: Words<'_>) -> Result<(Option<Wait>, u64), CmdError> {
    let (block, max_count) = (words.find("BLOCK"), words.find("MAX_COUNT"));
    if words.len() != block.map_or(0, |_| BLOCKING_ARGS) + max_count.map_or(0, |_| 2) {
        return Err(words.wrong_arity());
    }
    let number = |at: usize, min: u64, error: &'static str| {
        words.get(at).and_then(non_negative).filter(|number| *number >= min).ok_or(CmdError::new(error))
    };
    let parse_wait = |at: usize| -> Result<Wait, CmdError> {
        let timeout_ms = number(at + 1, 0, "TSDB: BLOCK milliseconds must be a non-negative integer")?;
        Ok(Wait {
            timeout_ms,
            min_count: number(at + 2, 1, "TSDB: BLOCK min_count must be a positive integer")?,
        })
    };
    let wait = block.map(parse_wait).transpose()?;
    let parse_max = |at: usize| number(at + 1, 1, "TSDB: MAX_COUNT must be a positive integer");
    let max_count = max_count.map_or(Ok(MAX_TIMESTAMP), parse_max)?;
    if wait.is_some_and(|wait| wait.min_count > max_count) {
        return Err(CmdError::new("TSDB: BLOCK min_count must be <= MAX_COUNT"));
    }
    Ok((wait, max_count))
}

pub(super) fn read(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, (wait, max_count)) = (ctx.key(1), parse_read_options(Words::new(ctx, 3))?);
    let entry = ctx.ks.read(ctx.db, key);
    let series =
        entry.as_deref().map(|entry| timeseries::view(entry).ok_or(error::WRONG_TYPE)).transpose()?;
    let last = series.and_then(Series::last).map(|last| last.timestamp);
    let from = match ctx.args.get(2) {
        b"-" => 0,
        b"+" => last.unwrap_or(0),
        b"$" => last.map_or(0, |last| last + 1),
        text => non_negative(text).ok_or(CmdError::new("TSDB: invalid timestamp"))?,
    };
    let query = RangeQuery { max_rows: max_count as usize, ..RangeQuery::new(Span { from, ..Span::ALL }) };
    let mut result = Vec::new();
    if let Some(series) = series {
        query.run(series, None, &mut result, ctx.budget)?;
    }
    let is_short = |wait: &Wait| (rows(&result, 1).len() as u64) < wait.min_count && from <= MAX_TIMESTAMP;
    let Some(Wait { timeout_ms, min_count }) = wait.filter(is_short) else {
        reply::result(ctx.reply, &result, 1);
        return Ok(Outcome::Done);
    };
    // Block with the resolved timestamp, so that a retry does not evaluate `+` or `$` again.
    let rest = format!("{from} MAX_COUNT {max_count} BLOCK {timeout_ms} {min_count}");
    let argv: Vec<&[u8]> =
        [ctx.args.get(0), key.bytes].into_iter().chain(rest.split(' ').map(str::as_bytes)).collect();
    Ok(Outcome::Block(Box::new(BlockOn {
        keys: vec![key.bytes.to_vec()],
        kind: Some(ValueType::TimeSeries),
        timeout_ms: timeout_ms as i64,
        args: Some(Box::new(OwnedArgs::from_slices(&argv))),
        retry_after_ms: None,
    })))
}
