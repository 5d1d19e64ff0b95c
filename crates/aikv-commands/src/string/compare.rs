//! DELEX and DELIFEQ, which delete a string if it meets a condition, and DIGEST. A digest lets a client
//! compare a long value without sending it.

use super::STRING;
use super::condition::{ValueCondition, digest_of};
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult, wrong_arity};
use aikv_db::command::spec::{Flags, READS_FAST, READS_KEY, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::DeleteReason;
use aikv_db::keyspace::change_log::event;
use aikv_db::resp::Args;
use aikv_db::value::string::{self, Digits};
use aikv_db::value::{ValueType, entry_type};

const DELETES: Spec = Spec {
    flags: Flags::WRITE.with(Flags::FAST),
    keys: &[key(1, access::RW | access::DELETE)],
    complexity: "O(N) where N is the length of the compared value.",
    ..STRING
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "digest",
            arity: 2,
            flags: READS_FAST,
            keys: READS_KEY,
            since: "8.4.0",
            summary: "Returns the XXH3 hash of a string in hexadecimal.",
            complexity: "O(N) for a value of N bytes.",
            usage: "key",
            ..STRING
        },
        digest,
    ),
    (
        Spec {
            name: "delex",
            arity: -2,
            keys: &[key(1, access::RW | access::DELETE | access::VARIABLE_FLAGS)],
            since: "8.4.0",
            summary: "Deletes a key, optionally only if its value meets a condition.",
            usage: "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]",
            get_keys: Some(delex_keys),
            ..DELETES
        },
        delex,
    ),
    (
        Spec {
            name: "delifeq",
            arity: 3,
            since: "valkey 9.0.0",
            summary: "Deletes a key if its value equals the given string.",
            usage: "key value",
            ..DELETES
        },
        |ctx| {
            let compare = ValueCondition::equal_to(ctx.args.get(2));
            delete_if(ctx, compare, error::WRONG_TYPE)
        },
    ),
];

fn digest(ctx: &mut Ctx<'_>) -> CmdResult {
    match check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)? {
        Some(entry) => ctx.reply.bulk_str(&digest_of(string::bytes(&entry, &mut Digits::default()))),
        None => ctx.reply.null(),
    }
    Ok(Outcome::Done)
}

// ---- deleting ----

const NOT_A_STRING: CmdError = CmdError::new("ERR Key should be of string type if conditions are specified");
const BAD_CONDITION: CmdError = CmdError::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");

fn delex(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() == 2 {
        let key = ctx.key(1);
        let removed = ctx.ks.remove(ctx.db, key, DeleteReason::User);
        return finish_delete(ctx, removed);
    }
    if ctx.args.len() != 4 {
        return Err(wrong_arity(ctx.name));
    }
    let compare = ValueCondition::take(&mut ArgCursor::new(ctx.args, 2)).map_err(|_| BAD_CONDITION)?;
    delete_if(ctx, compare, NOT_A_STRING)
}

/// Deletes the key if its value meets the condition. Returns the error `wrong_type` if the value is not a
/// string.
fn delete_if(ctx: &mut Ctx<'_>, compare: ValueCondition<'_>, wrong_type: CmdError) -> CmdResult {
    let key = ctx.key(1);
    let condition_met = match ctx.ks.read(ctx.db, key) {
        None => false,
        Some(entry) if entry_type(&entry) != ValueType::String => return Err(wrong_type),
        Some(entry) => compare.is_met(&entry)?,
    };
    let removed = condition_met && ctx.ks.remove(ctx.db, key, DeleteReason::User);
    finish_delete(ctx, removed)
}

fn finish_delete(ctx: &mut Ctx<'_>, removed: bool) -> CmdResult {
    if removed {
        let key = ctx.args.get(1);
        ctx.ks.record_write(ctx.db, key, event::DEL);
        ctx.propagate_as(&[b"DEL", key]);
    }
    ctx.reply.int(i64::from(removed));
    Ok(Outcome::Done)
}

/// Finds the key of DELEX. Without a condition the command reveals nothing about the value and needs no read
/// access.
fn delex_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    let flags = if args.len() > 2 { access::RW | access::ACCESS } else { access::RM };
    out.push((1, flags | access::DELETE));
    true
}
