//! INCR, DECR, INCRBY, DECRBY and INCRBYFLOAT.

use super::{STRING, UPDATES_KEY};
use aikv_collections::entry::NewPayload;
use aikv_db::command::args::int;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, Spec, WRITE_DENYOOM};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::string::{self, Digits};
use aikv_db::value::{Entry, ValueType};
use aikv_sys::util::num::LongDouble;

pub(crate) const INCRBY_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "incrby");
pub(crate) const INCRBYFLOAT_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "incrbyfloat");

/// Spec defaults for the commands in this file.
const COUNTER: Spec = Spec { flags: WRITE_DENYOOM.with(Flags::FAST), keys: UPDATES_KEY, ..STRING };

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "incr",
            arity: 2,
            summary: "Adds 1 to an integer. A missing key counts as 0.",
            usage: "key",
            ..COUNTER
        },
        |ctx| add(ctx, 1),
    ),
    (
        Spec {
            name: "decr",
            arity: 2,
            summary: "Subtracts 1 from an integer. A missing key counts as 0.",
            usage: "key",
            ..COUNTER
        },
        |ctx| add(ctx, -1),
    ),
    (
        Spec {
            name: "incrby",
            arity: 3,
            summary: "Adds an amount to an integer. A missing key counts as 0.",
            usage: "key increment",
            ..COUNTER
        },
        incrby,
    ),
    (
        Spec {
            name: "decrby",
            arity: 3,
            summary: "Subtracts an amount from an integer. A missing key counts as 0.",
            usage: "key decrement",
            ..COUNTER
        },
        decrby,
    ),
    (
        Spec {
            name: "incrbyfloat",
            arity: 3,
            since: "2.6.0",
            summary: "Adds an amount to a decimal number. A missing key counts as 0.",
            usage: "key increment",
            ..COUNTER
        },
        incrbyfloat,
    ),
];

fn incrby(ctx: &mut Ctx<'_>) -> CmdResult {
    let delta = ctx.int(2)?;
    add(ctx, delta)
}

fn decrby(ctx: &mut Ctx<'_>) -> CmdResult {
    let delta = int(ctx.args.get(2))?.checked_neg().ok_or(error::DECR_OVERFLOW)?;
    add(ctx, delta)
}

/// Adds `delta` to the integer stored at the command's key, in place.
fn add(ctx: &mut Ctx<'_>, delta: i64) -> CmdResult {
    let key = ctx.key(1);
    let sum = if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::String)? {
        let old = string::as_int(&entry).ok_or(error::NOT_INTEGER)?;
        let sum = old.checked_add(delta).ok_or(error::OVERFLOW)?;
        string::set_int(&mut entry, sum);
        sum
    } else {
        ctx.ks.insert(ctx.db, key, ValueType::String, NewPayload::Int(delta), None);
        delta
    };
    ctx.ks.record_write(ctx.db, key.bytes, INCRBY_EVENT);
    ctx.reply.int(sum);
    Ok(Outcome::Done)
}

/// Adds in `long double` precision. Propagates the result as SET, because other platforms may round
/// differently.
fn incrbyfloat(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let delta = ctx.args.get(2);
    let text;
    if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::String)? {
        text = sum_of(&entry, delta)?;
        string::set(&mut entry, string::text_payload(&text));
    } else {
        text = format_finite(parse(delta)?)?;
        ctx.ks.insert(ctx.db, key, ValueType::String, string::text_payload(&text), None);
    }
    ctx.ks.record_write(ctx.db, key.bytes, INCRBYFLOAT_EVENT);
    ctx.reply.bulk(&text);
    ctx.propagate_as(&[b"SET", key.bytes, &text, b"KEEPTTL"]);
    Ok(Outcome::Done)
}

fn sum_of(entry: &Entry, delta: &[u8]) -> Result<Vec<u8>, CmdError> {
    let mut digits = Digits::default();
    let old = parse(string::bytes(entry, &mut digits))?;
    format_finite(old.add(parse(delta)?))
}

fn parse(text: &[u8]) -> Result<LongDouble, CmdError> {
    LongDouble::parse(text).ok_or(error::NOT_FLOAT)
}

/// Formats a result, or returns an error if it is NaN or infinite.
fn format_finite(value: LongDouble) -> Result<Vec<u8>, CmdError> {
    if value.is_nan_or_inf() { Err(error::NAN_OR_INFINITY) } else { Ok(value.to_string_human()) }
}
