//! HINCRBY, HINCRBYFLOAT, HRANDFIELD and HSCAN.

use super::{HASH, READS, WRITE_DENYOOM_FAST, get_field_for_write, modify_or_create};
use crate::command::args::ArgCursor;
use crate::command::error::{self, CmdError, CmdResult};
use crate::command::generic::scan::{ScanOptions, ScanTarget, parse_cursor, reply_empty_scan, reply_scan};
use crate::command::spec::{Flags, KeySpec, Spec, access, key};
use crate::command::{Ctx, DataFn, Outcome, args, check_type};
use crate::keyspace::change_log::{KeyspaceEvent, class};
use crate::resp::{OwnedArgs, Proto, Reply};
use crate::value::hash::{self, FieldEntry, FieldTtl};
use crate::value::{self, DigitBuffer, ListpackValue, ValueType};
use aikv_sys::util::num::LongDouble;

const HINCRBY: KeyspaceEvent = KeyspaceEvent::new(class::HASH, "hincrby");
const HINCRBYFLOAT: KeyspaceEvent = KeyspaceEvent::new(class::HASH, "hincrbyfloat");

const INCR_KEY: &[KeySpec] = &[key(1, access::RW | access::ACCESS | access::UPDATE)];

pub const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "hincrby",
            member: 2,
            arity: 4,
            flags: WRITE_DENYOOM_FAST,
            keys: INCR_KEY,
            summary: "Increments the integer value of a field. A missing field counts as 0.",
            usage: "key field increment",
            ..HASH
        },
        hincrby,
    ),
    (
        Spec {
            name: "hincrbyfloat",
            member: 2,
            arity: 4,
            flags: WRITE_DENYOOM_FAST,
            keys: INCR_KEY,
            since: "2.6.0",
            summary: "Increments the floating-point value of a field. A missing field counts as 0.",
            usage: "key field increment",
            ..HASH
        },
        hincrbyfloat,
    ),
    (
        Spec {
            name: "hrandfield",
            arity: -2,
            flags: Flags::READONLY,
            keys: READS,
            since: "6.2.0",
            summary: "Returns random fields of a hash.",
            complexity: "O(N) for N fields returned.",
            usage: "key [count [WITHVALUES]]",
            tips: &["nondeterministic_output"],
            ..HASH
        },
        hrandfield,
    ),
    (
        Spec {
            name: "hscan",
            arity: -3,
            flags: Flags::READONLY,
            keys: READS,
            since: "2.8.0",
            summary: "Iterates incrementally over the fields of a hash.",
            complexity: "O(1) per call; O(N) for a full iteration over N fields.",
            usage: "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
            tips: &["nondeterministic_output"],
            ..HASH
        },
        hscan,
    ),
];

// ---- increments ----

const NOT_INTEGER: CmdError = CmdError::new("ERR hash value is not an integer");
const NOT_FLOAT: CmdError = CmdError::new("ERR hash value is not a float");
/// The increment of HINCRBYFLOAT is NaN or infinite.
const NAN_OR_INFINITY: CmdError = CmdError::new("ERR value is NaN or Infinity");

fn hincrby(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, field, delta) = (ctx.key(1), ctx.args.get(2), ctx.int(3)?);
    let old = get_field_for_write(ctx, key, field, |value| match value {
        None => Some(0),
        Some(value) => value.as_int(),
    })?;
    let old = old.ok_or(NOT_INTEGER)?;
    let sum = old.checked_add(delta).ok_or(error::OVERFLOW)?;
    let mut digits = itoa::Buffer::new();
    let text = digits.format(sum).as_bytes();
    modify_or_create(ctx, key, |entry, limits| hash::set(entry, limits, field, text, FieldTtl::Keep))?;
    ctx.ks.record_write(ctx.db, key.bytes, HINCRBY);
    ctx.ks.record_field_event(ctx.db, key.bytes, HINCRBY, [field]);
    ctx.reply.int(sum);
    Ok(Outcome::Done)
}

/// Adds in `long double` precision. Propagates the result as HSET, because other platforms may round
/// differently.
fn hincrbyfloat(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, field) = (ctx.key(1), ctx.args.get(2));
    let delta = LongDouble::parse(ctx.args.get(3)).ok_or(error::NOT_FLOAT)?;
    if delta.is_nan_or_inf() {
        return Err(NAN_OR_INFINITY);
    }
    let sum = get_field_for_write(ctx, key, field, |value| match value {
        None => Some(delta),
        Some(value) => LongDouble::parse(value.bytes(&mut DigitBuffer::default())).map(|old| old.add(delta)),
    })?;
    let sum = sum.ok_or(NOT_FLOAT)?;
    if sum.is_nan_or_inf() {
        return Err(error::NAN_OR_INFINITY);
    }
    let text = sum.to_string_human();
    let expiry = modify_or_create(ctx, key, |entry, limits| {
        hash::set(entry, limits, field, &text, FieldTtl::Keep);
        hash::view(entry, i64::MIN).item(field).and_then(|item| item.expiry)
    })?;
    ctx.ks.record_write(ctx.db, key.bytes, HINCRBYFLOAT);
    ctx.ks.record_field_event(ctx.db, key.bytes, HINCRBYFLOAT, [field]);
    ctx.reply.bulk(&text);
    ctx.propagate_as(&[b"HSET", key.bytes, field, &text]);
    // HSET clears the TTL of the field but HINCRBYFLOAT keeps it, so set it again.
    if let (Some(at), crate::command::Propagate::As(commands)) = (expiry, &mut ctx.propagate) {
        let at = at.to_string();
        let expire_argv: &[&[u8]] = &[b"HPEXPIREAT", key.bytes, at.as_bytes(), b"FIELDS", b"1", field];
        commands.push(OwnedArgs::from_slices(expire_argv));
    }
    Ok(Outcome::Done)
}

// ---- random fields ----

/// The `count` and WITHVALUES arguments of HRANDFIELD.
struct RandFieldArgs {
    count: i64,
    with_values: bool,
}

/// Maximum number of elements for a negative count. Clients cannot read longer arrays.
const MAX_REPEATED_PICKS: u64 = u32::MAX as u64;

/// Parses the count of HRANDFIELD or SRANDMEMBER. Rejects `i64::MIN`, which cannot be negated.
pub(crate) fn parse_random_count(bytes: &[u8]) -> Result<i64, CmdError> {
    match args::int(bytes)? {
        i64::MIN => Err(RANDOM_COUNT),
        count => Ok(count),
    }
}

const RANDOM_COUNT: CmdError = CmdError::new(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);

/// Returns the number of elements to pick for a negative count, which allows duplicates.
pub(crate) fn repeated_count(count: i64) -> Result<usize, CmdError> {
    let picks = count.unsigned_abs();
    if picks > MAX_REPEATED_PICKS { Err(error::OUT_OF_RANGE) } else { Ok(picks as usize) }
}

fn parse_rand_field_args(ctx: &Ctx<'_>) -> Result<Option<RandFieldArgs>, CmdError> {
    if ctx.args.len() == 2 {
        return Ok(None);
    }
    let count = parse_random_count(ctx.args.get(2))?;
    let mut cursor = ArgCursor::new(ctx.args, 3);
    let with_values = cursor.take_keyword("withvalues");
    if !cursor.is_done() {
        return Err(error::SYNTAX);
    }
    if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(error::OUT_OF_RANGE);
    }
    Ok(Some(RandFieldArgs { count, with_values }))
}

fn hrandfield(ctx: &mut Ctx<'_>) -> CmdResult {
    let (request, key, cutoff_ms) = (parse_rand_field_args(ctx)?, ctx.key(1), ctx.expiry_cutoff_ms());
    let reply_empty = |reply: &mut Reply| if request.is_some() { reply.array(0) } else { reply.null() };
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)? else {
        reply_empty(ctx.reply);
        return Ok(Outcome::Done);
    };
    let has_expired = hash::view(&entry, cutoff_ms).has_expired_fields();
    drop(entry);
    let key_exists = !has_expired || ctx.ks.expire_all_fields(ctx.db, key);
    let (mut rng, bytes_max) = (ctx.ks.rng.clone(), ctx.max_reply_bytes());
    let entry = ctx.ks.peek(ctx.db, key).filter(|_| key_exists);
    let Some(hash) = entry.as_ref().map(|entry| hash::view(entry, cutoff_ms)) else {
        reply_empty(ctx.reply);
        return Ok(Outcome::Done);
    };
    match &request {
        None => match hash.random(&mut rng) {
            Some(item) => value::reply(item.field, ctx.reply),
            None => ctx.reply.null(),
        },
        Some(RandFieldArgs { count: count @ 0.., with_values: values }) => {
            let count = usize::try_from(*count).unwrap_or(usize::MAX).min(hash.live_len());
            reply_header(ctx.reply, count, *values);
            hash.sample(count, &mut rng, &mut |item| reply_item(ctx.reply, item, *values));
        }
        Some(RandFieldArgs { count, with_values: values }) => {
            let picks = if hash.live_len() == 0 { 0 } else { repeated_count(*count)? };
            reply_header(ctx.reply, picks, *values);
            for _ in 0..picks {
                if ctx.reply.pending_bytes() > bytes_max {
                    break;
                }
                let item = hash.random(&mut rng).expect("the hash is not empty");
                reply_item(ctx.reply, item, *values);
            }
        }
    }
    ctx.ks.rng = rng;
    Ok(Outcome::Done)
}

/// Writes the array header. With values, RESP3 uses nested pairs and RESP2 uses a flat list.
fn reply_header(reply: &mut Reply, count: usize, with_values: bool) {
    let flat = with_values && reply.proto == Proto::Resp2;
    reply.array(if flat { 2 * count } else { count });
}

fn reply_item(reply: &mut Reply, item: FieldEntry<'_>, with_values: bool) {
    if with_values && reply.proto == Proto::Resp3 {
        reply.array(2);
    }
    value::reply(item.field, reply);
    if with_values {
        value::reply(item.value, reply);
    }
}

// ---- HSCAN ----

fn hscan(ctx: &mut Ctx<'_>) -> CmdResult {
    let (cursor, key, cutoff_ms) = (parse_cursor(ctx.args.get(2))?, ctx.key(1), ctx.expiry_cutoff_ms());
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)? else {
        reply_empty_scan(ctx.reply);
        return Ok(Outcome::Done);
    };
    let options = ScanOptions::parse(ctx.args, 3, ScanTarget::HashFields)?;
    reply_scan(ctx.reply, |reply| {
        let mut found = 0;
        let is_match = |field: ListpackValue<'_>| options.is_match(field.bytes(&mut DigitBuffer::default()));
        let next = hash::view(&entry, cutoff_ms).scan(cursor, options.count, &mut |item| {
            if is_match(item.field) {
                value::reply(item.field, reply);
                found += 1;
                if !options.no_values {
                    value::reply(item.value, reply);
                    found += 1;
                }
            }
        });
        (next, found)
    });
    Ok(Outcome::Done)
}
