//! TS.ADD, TS.MADD, TS.INCRBY, TS.DECRBY and TS.DEL.
//!
//! A write is propagated verbatim only if its effect depends on neither the clock nor the configuration.

use super::create::{create_implicitly, parse_policy, propagate_also};
use super::options::{Words, fail, non_negative, parse_span};
use super::{NO_SUCH_KEY, WRONG_TYPE, event, rules, series_of, series_of_mut};
use aikv_config::Choice;
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, Propagate};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::module_type;
use aikv_sys::util::num::{parse_f64, parse_i64};
use aikv_timeseries::{AddError, Added, Compaction, DuplicatePolicy, Sample, Series};

const ADD: KeyspaceEvent = event("ts.add");

const NOT_A_SERIES: CmdError = CmdError::new("ERR TSDB: the key is not a TSDB key");
const INVALID_VALUE: CmdError = CmdError::new("ERR TSDB: invalid value");
const INVALID_TIMESTAMP: CmdError = CmdError::new("ERR TSDB: invalid timestamp");
const TOO_OLD: CmdError = CmdError::new("ERR TSDB: Timestamp is older than retention");
const DUPLICATE: CmdError = CmdError::new(
    "ERR TSDB: Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode, or \
     either current or new value is NaN and DUPLICATE_POLICY is MAX/MIN/SUM",
);
const NOT_NEWEST: CmdError =
    CmdError::new("TSDB: timestamp must be equal to or higher than the maximum existing timestamp");
const DELETES_BEYOND_RETENTION: CmdError = CmdError::new(
    "ERR TSDB: When a series has compactions, deleting samples or compaction buckets beyond the series \
     retention period is not possible",
);

/// The result of adding a sample.
struct Written {
    added: Added,
    /// The duplicate policy that was applied.
    policy: DuplicatePolicy,
    /// True if that policy came from the configuration.
    has_default_policy: bool,
}

impl Written {
    /// Returns the timestamp to reply with. If the new sample was ignored, this is the timestamp of the
    /// series' last sample.
    fn timestamp(&self, sample: Sample) -> i64 {
        (if let Added::Ignored(last) = self.added { last } else { sample.timestamp }) as i64
    }
}

/// Adds a sample, applies the rules and records the write. Returns `None` if the key is missing.
#[inline]
fn add_sample(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    sample: Sample,
    policy: Option<DuplicatePolicy>,
    event: KeyspaceEvent,
) -> Result<Option<Written>, CmdError> {
    let mut compaction = Compaction::default();
    let written = {
        let Some(mut entry) = ctx.ks.write(ctx.db, key) else { return Ok(None) };
        let series: &mut Series = module_type::view_mut(&mut entry).ok_or(NOT_A_SERIES)?;
        let chosen = policy.or(series.settings().duplicate_policy);
        let policy = chosen.unwrap_or(ctx.config.ts_duplicate_policy);
        let added = series.add(sample, policy, &mut compaction).map_err(|error| match error {
            AddError::TooOld => TOO_OLD,
            AddError::Duplicate => DUPLICATE,
        })?;
        Written { added, policy, has_default_policy: chosen.is_none() }
    };
    if written.added == Added::Stored {
        for update in &compaction.updates {
            rules::update_destination(ctx, key.bytes, update);
        }
        ctx.ks.record_write(ctx.db, key.bytes, event);
    }
    Ok(Some(written))
}

/// Parses the timestamp at argument `at`, and the value after it.
#[inline]
fn parse_sample(ctx: &Ctx<'_>, at: usize) -> Result<Sample, CmdError> {
    let value = parse_value(ctx.args.get(at + 1)).ok_or(INVALID_VALUE)?;
    let timestamp = match ctx.args.get(at) {
        b"*" => ctx.now_ms(),
        text => parse_i64(text).ok_or(INVALID_TIMESTAMP)?,
    };
    let timestamp =
        u64::try_from(timestamp).map_err(|_| fail("invalid timestamp, must be a nonnegative integer"))?;
    Ok(Sample { timestamp, value })
}

/// Parses a sample value. Like Redis, accepts only NaN and numbers in JSON syntax.
#[inline]
fn parse_value(text: &[u8]) -> Option<f64> {
    match text.strip_prefix(b"-").unwrap_or(text) {
        [b'0', b'0'..=b'9' | b'x' | b'X', ..] => None,
        digits @ [b'0'..=b'9', ..] => {
            let mut fraction = digits.iter().skip_while(|byte| **byte != b'.');
            let is_complete = fraction.next().is_none() || fraction.next().is_some_and(u8::is_ascii_digit);
            parse_f64(text).filter(|_| is_complete)
        }
        other => {
            (other.eq_ignore_ascii_case(b"nan") || text.eq_ignore_ascii_case(b"+nan")).then_some(f64::NAN)
        }
    }
}

/// Propagates a sample as a TS.ADD with an explicit timestamp and duplicate policy. `at` is the index of the
/// key argument.
fn propagate_sample(ctx: &mut Ctx<'_>, at: usize, sample: Sample, policy: DuplicatePolicy) {
    let (key, value, mut digits) = (ctx.args.get(at), ctx.args.get(at + 2), itoa::Buffer::new());
    let timestamp = digits.format(sample.timestamp).as_bytes();
    propagate_also(ctx, &[b"TS.ADD", key, timestamp, value, b"ON_DUPLICATE", policy.name().as_bytes()]);
}

/// Returns true if a replica can repeat the write from the same arguments. `at` is the index of the key
/// argument.
fn is_repeatable(ctx: &Ctx<'_>, at: usize, written: &Written) -> bool {
    !written.has_default_policy && ctx.args.get(at + 1) != b"*"
}

pub(super) fn add(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, sample, words) = (ctx.key(1), parse_sample(ctx, 2)?, Words::new(ctx, 4));
    let policy = parse_policy(words, "ON_DUPLICATE")?;
    let written = loop {
        match add_sample(ctx, key, sample, policy, ADD)? {
            Some(written) => break written,
            None => create_implicitly(ctx, key, words)?,
        }
    };
    if ctx.is_propagating()
        && !(matches!(ctx.propagate, Propagate::Verbatim) && is_repeatable(ctx, 1, &written))
    {
        propagate_sample(ctx, 1, sample, written.policy);
    }
    ctx.reply.int(written.timestamp(sample));
    Ok(Outcome::Done)
}

pub(super) fn madd(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() % 3 != 1 {
        return Err(Words::new(ctx, 0).wrong_arity());
    }
    rules::reserve_updates(ctx, (1..ctx.args.len()).step_by(3))?;
    ctx.reply.array(ctx.args.len() / 3);
    let (mut stored, mut is_verbatim) = (Vec::new(), true);
    ctx.for_each_key(1, 3, |ctx, at, key| {
        match add_listed_sample(ctx, at, key) {
            Ok((sample, written)) => {
                ctx.reply.int(written.timestamp(sample));
                is_verbatim &= is_repeatable(ctx, at, &written);
                if ctx.is_propagating() && written.added == Added::Stored {
                    stored.push((at, sample, written.policy));
                }
            }
            Err(error) => {
                ctx.reply.error(error.as_bytes());
                is_verbatim = false;
            }
        }
        Ok(())
    })?;
    if !is_verbatim {
        for (at, sample, policy) in stored {
            propagate_sample(ctx, at, sample, policy);
        }
    }
    Ok(Outcome::Done)
}

/// Adds one sample of TS.MADD.
fn add_listed_sample(
    ctx: &mut Ctx<'_>,
    at: usize,
    key: HashedKey<'_>,
) -> Result<(Sample, Written), CmdError> {
    let sample = parse_sample(ctx, at + 1)?;
    let written = add_sample(ctx, key, sample, None, ADD)?.ok_or(NOT_A_SERIES)?;
    Ok((sample, written))
}

pub(super) fn incrby(ctx: &mut Ctx<'_>) -> CmdResult {
    increment(ctx, 1.0, KeyspaceEvent::new(EventClass::GENERIC, "ts.incrby"))
}

pub(super) fn decrby(ctx: &mut Ctx<'_>) -> CmdResult {
    increment(ctx, -1.0, KeyspaceEvent::new(EventClass::GENERIC, "ts.decrby"))
}

fn increment(ctx: &mut Ctx<'_>, sign: f64, event: KeyspaceEvent) -> CmdResult {
    let (key, words) = (ctx.key(1), Words::new(ctx, 3));
    let last = match ctx.ks.write(ctx.db, key) {
        Some(entry) => {
            Some(module_type::view::<Series>(&entry).ok_or(WRONG_TYPE)?.last().unwrap_or_default())
        }
        None => None,
    };
    let delta = parse_f64(ctx.args.get(2)).ok_or_else(|| fail("invalid increase/decrease value"))?;
    let timestamp = match words.value("TIMESTAMP", || INVALID_TIMESTAMP)? {
        None | Some(b"*") => ctx.now_ms().max(0) as u64,
        Some(text) => non_negative(text).ok_or(INVALID_TIMESTAMP)?,
    };
    match last {
        Some(last) if timestamp < last.timestamp => return Err(NOT_NEWEST),
        Some(last) if last.value.is_nan() => return Err(fail("cannot increment/decrement NaN value")),
        Some(_) => {}
        None => create_implicitly(ctx, key, words)?,
    }
    let sample = Sample { timestamp, value: last.unwrap_or_default().value + sign * delta };
    let written = add_sample(ctx, key, sample, Some(DuplicatePolicy::Last), event)?.ok_or(NO_SUCH_KEY)?;
    let (name, delta, mut digits) = (ctx.name.as_bytes(), ctx.args.get(2), itoa::Buffer::new());
    propagate_also(ctx, &[name, key.bytes, delta, b"TIMESTAMP", digits.format(timestamp).as_bytes()]);
    ctx.reply.int(written.timestamp(sample));
    Ok(Outcome::Done)
}

pub(super) fn del(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, span) = (ctx.key(1), parse_span(Words::new(ctx, 2))?);
    if !ctx.is_applying {
        // A deletion recomputes the affected buckets of each compaction rule. Reject the deletion if such a
        // bucket starts before the retention period, because some of its samples may be gone.
        let entry = ctx.ks.peek(ctx.db, key);
        let series = series_of(entry.as_deref())?;
        let mut starts =
            rules::active_rules(ctx, key.bytes, series).map(|rule| rule.buckets().containing(span.from).from);
        if starts.any(|start| !series.retained().contains(start)) {
            return Err(DELETES_BEYOND_RETENTION);
        }
    }
    let mut compaction = Compaction::default();
    let deleted = series_of_mut(ctx.ks.write(ctx.db, key).as_deref_mut())?.delete(span, &mut compaction);
    for update in &compaction.updates {
        rules::update_destination(ctx, key.bytes, update);
    }
    ctx.ks.record_writes(ctx.db, key.bytes, event("ts.del"), deleted);
    ctx.reply.len_int(deleted);
    Ok(Outcome::Done)
}
