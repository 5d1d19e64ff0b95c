//! HINCRBY and HINCRBYFLOAT.

use super::{HASH, STORES, get_field_for_write, modify_or_create};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{KeySpec, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::resp::OwnedArgs;
use aikv_db::value::DigitBuffer;
use aikv_db::value::hash::{self, FieldTtl};
use aikv_sys::util::num::LongDouble;

const HINCRBY: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hincrby");
const HINCRBYFLOAT: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hincrbyfloat");

const INCR_KEY: &[KeySpec] = &[key(1, access::RW | access::ACCESS | access::UPDATE)];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "hincrby",
            member: 2,
            arity: 4,
            flags: STORES,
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
            flags: STORES,
            keys: INCR_KEY,
            since: "2.6.0",
            summary: "Increments the floating-point value of a field. A missing field counts as 0.",
            usage: "key field increment",
            ..HASH
        },
        hincrbyfloat,
    ),
];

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
        hash::view_with_expired(entry).item(field).and_then(|item| item.expiry)
    })?;
    ctx.ks.record_write(ctx.db, key.bytes, HINCRBYFLOAT);
    ctx.ks.record_field_event(ctx.db, key.bytes, HINCRBYFLOAT, [field]);
    ctx.reply.bulk(&text);
    ctx.propagate_as(&[b"HSET", key.bytes, field, &text]);
    // HINCRBYFLOAT keeps the field's TTL, but the propagated HSET clears it. Propagate a second command that
    // restores the TTL.
    if let (Some(at), aikv_db::command::Propagate::As(commands)) = (expiry.result, &mut ctx.propagate) {
        let at = at.to_string();
        let expire_argv: &[&[u8]] = &[b"HPEXPIREAT", key.bytes, at.as_bytes(), b"FIELDS", b"1", field];
        commands.push(OwnedArgs::from_slices(expire_argv));
    }
    Ok(Outcome::Done)
}
