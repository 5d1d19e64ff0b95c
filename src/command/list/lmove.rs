//! LMOVE, RPOPLPUSH, LMPOP and the blocking list commands.
//!
//! A blocking command returns [`Outcome::Block`] and runs again when a key is ready. The command is
//! propagated as its non-blocking equivalent.

use super::{Removal, finish_removal, pop_command, pop_elements, pop_event, push_event};
use crate::command::args::{ArgCursor, is_keyword, non_negative, timeout_ms};
use crate::command::error::{self, CmdError, CmdResult};
use crate::command::spec::{
    Acl, Deprecated, Flags, KeySpec, OnTimeout, SPEC, Spec, access, key, keynum, range,
};
use crate::command::{BlockOn, Ctx, DataFn, Outcome, check_type};
use crate::value::list::{self, ListEnd};
use crate::value::{Entry, ValueType, reply};
use std::ops::Range;

pub(crate) const GROUP: &str = "list";
const POPPED: u32 = access::RW | access::ACCESS | access::DELETE;
pub(crate) const MOVE_KEYS: &[KeySpec] = &[key(1, POPPED), key(2, access::RW | access::INSERT)];
pub(crate) const WRITE_OOM: Flags = Flags::WRITE.with(Flags::DENYOOM);
const WRITE_BLOCKING: Flags = Flags::WRITE.with(Flags::BLOCKING);
const TIMEOUT_HISTORY: &[(&str, &str)] =
    &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")];

pub const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "lmove",
            arity: 5,
            flags: WRITE_OOM,
            acl: Acl::LIST,
            keys: MOVE_KEYS,
            group: GROUP,
            since: "6.2.0",
            summary: "Pops an element from one list, pushes it to another and returns it.",
            usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT>",
            ..SPEC
        },
        lmove,
    ),
    (
        Spec {
            name: "rpoplpush",
            arity: 3,
            flags: WRITE_OOM,
            acl: Acl::LIST,
            keys: MOVE_KEYS,
            group: GROUP,
            since: "1.2.0",
            summary: "Moves the last element of a list to the head of another and returns it.",
            usage: "source destination",
            deprecated: Some(Deprecated {
                since: "6.2.0",
                replaced_by: "`LMOVE` with the `RIGHT` and `LEFT` arguments",
            }),
            ..SPEC
        },
        rpoplpush,
    ),
    (
        Spec {
            name: "lmpop",
            arity: -4,
            flags: Flags::WRITE,
            acl: Acl::LIST,
            keys: &[keynum(1, POPPED)],
            group: GROUP,
            since: "7.0.0",
            summary: "Pops elements from the first non-empty list.",
            complexity: "O(N+M) for N keys and M elements returned.",
            usage: "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
            ..SPEC
        },
        lmpop,
    ),
    (
        Spec {
            name: "blpop",
            arity: -3,
            flags: WRITE_BLOCKING,
            acl: Acl::LIST,
            keys: &[range(1, -2, 1, POPPED)],
            group: GROUP,
            since: "2.0.0",
            summary: "Pops the first element of the first non-empty list. Blocks until one is available.",
            complexity: "O(N) for N keys.",
            usage: "key [key ...] timeout",
            history: TIMEOUT_HISTORY,
            on_timeout: OnTimeout::NullArray,
            ..SPEC
        },
        blpop,
    ),
    (
        Spec {
            name: "brpop",
            arity: -3,
            flags: WRITE_BLOCKING,
            acl: Acl::LIST,
            keys: &[range(1, -2, 1, POPPED)],
            group: GROUP,
            since: "2.0.0",
            summary: "Pops the last element of the first non-empty list. Blocks until one is available.",
            complexity: "O(N) for N keys.",
            usage: "key [key ...] timeout",
            history: TIMEOUT_HISTORY,
            on_timeout: OnTimeout::NullArray,
            ..SPEC
        },
        brpop,
    ),
    (
        Spec {
            name: "blmove",
            arity: 6,
            flags: WRITE_OOM.with(Flags::BLOCKING),
            acl: Acl::LIST,
            keys: MOVE_KEYS,
            group: GROUP,
            since: "6.2.0",
            summary: "Moves an element between lists, like LMOVE. Blocks until one is available.",
            usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
            on_timeout: OnTimeout::NullArrayOrNull,
            ..SPEC
        },
        blmove,
    ),
    (
        Spec {
            name: "brpoplpush",
            arity: 4,
            flags: WRITE_OOM.with(Flags::BLOCKING),
            acl: Acl::LIST,
            keys: MOVE_KEYS,
            group: GROUP,
            since: "2.2.0",
            summary: "Moves an element between lists, like RPOPLPUSH. Blocks until one is available.",
            usage: "source destination timeout",
            deprecated: Some(Deprecated {
                since: "6.2.0",
                replaced_by: "`BLMOVE` with the `RIGHT` and `LEFT` arguments",
            }),
            history: TIMEOUT_HISTORY,
            on_timeout: OnTimeout::NullArrayOrNull,
            ..SPEC
        },
        brpoplpush,
    ),
    (
        Spec {
            name: "blmpop",
            arity: -5,
            flags: WRITE_BLOCKING,
            acl: Acl::LIST,
            keys: &[keynum(2, POPPED)],
            group: GROUP,
            since: "7.0.0",
            summary: "Pops elements from the first non-empty list. Blocks until one is available.",
            complexity: "O(N+M) for N keys and M elements returned.",
            usage: "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
            on_timeout: OnTimeout::NullArray,
            ..SPEC
        },
        blmpop,
    ),
];

pub(crate) fn parse_end(bytes: &[u8]) -> Result<ListEnd, CmdError> {
    match bytes {
        _ if is_keyword(bytes, "left") => Ok(ListEnd::Front),
        _ if is_keyword(bytes, "right") => Ok(ListEnd::Back),
        _ => Err(error::SYNTAX),
    }
}

/// Blocks the client until one of the keys at the given argument indexes holds a list.
pub(crate) fn block_on_lists(ctx: &Ctx<'_>, keys: Range<usize>, timeout_ms: i64) -> CmdResult {
    let keys = keys.map(|i| ctx.args.get(i).to_vec()).collect();
    Ok(Outcome::Block(Box::new(BlockOn {
        keys,
        kind: Some(ValueType::List),
        timeout_ms,
        args: None,
        retry_after_ms: None,
    })))
}

// ---- moving between lists ----

fn lmove(ctx: &mut Ctx<'_>) -> CmdResult {
    let (from, to) = (parse_end(ctx.args.get(3))?, parse_end(ctx.args.get(4))?);
    if !move_element(ctx, from, to)? {
        ctx.reply.null();
    }
    Ok(Outcome::Done)
}

fn rpoplpush(ctx: &mut Ctx<'_>) -> CmdResult {
    if !move_element(ctx, ListEnd::Back, ListEnd::Front)? {
        ctx.reply.null();
    }
    Ok(Outcome::Done)
}

fn blmove(ctx: &mut Ctx<'_>) -> CmdResult {
    let (from, to) = (parse_end(ctx.args.get(3))?, parse_end(ctx.args.get(4))?);
    let timeout_ms = timeout_ms(ctx.args.get(5))?;
    if !move_element(ctx, from, to)? {
        return block_on_lists(ctx, 1..2, timeout_ms);
    }
    let args = ctx.args;
    ctx.propagate_as(&[b"LMOVE", args.get(1), args.get(2), args.get(3), args.get(4)]);
    Ok(Outcome::Done)
}

fn brpoplpush(ctx: &mut Ctx<'_>) -> CmdResult {
    let timeout_ms = timeout_ms(ctx.args.get(3))?;
    if !move_element(ctx, ListEnd::Back, ListEnd::Front)? {
        return block_on_lists(ctx, 1..2, timeout_ms);
    }
    let args = ctx.args;
    ctx.propagate_as(&[b"RPOPLPUSH", args.get(1), args.get(2)]);
    Ok(Outcome::Done)
}

/// Moves an element from the list at argument 1 to the list at argument 2, which may be the same list, and
/// replies with the element. Returns false if the source does not exist.
fn move_element(ctx: &mut Ctx<'_>, from: ListEnd, to: ListEnd) -> Result<bool, CmdError> {
    let (db, source, target, limits) = (ctx.db, ctx.key(1), ctx.key(2), ctx.list_limits());
    if check_type(ctx.ks.write(db, source), ValueType::List)?.is_none() {
        return Ok(false);
    }
    check_type(ctx.ks.write(db, target), ValueType::List)?;
    let mut entry = ctx.ks.write(db, source).expect("the source key exists");
    let len = list::view(&entry).len();
    let index = if from == ListEnd::Front { 0 } else { len - 1 };
    let mut scratch = Vec::new();
    let value = list::view(&entry).get(index, &mut scratch).expect("a stored list is never empty");
    reply(value, ctx.reply);
    let element = value.to_vec();
    let is_rotation = source.bytes == target.bytes;
    let remaining = if is_rotation { len } else { len - 1 };
    if len > 1 {
        list::remove_range(&mut entry, &limits, index, 1);
        if is_rotation {
            list::push(&mut entry, &limits, to, std::iter::once(&element[..]));
        }
    }
    drop(entry);
    if !is_rotation {
        let add = |entry: &mut Entry| list::push(entry, &limits, to, std::iter::once(&element[..]));
        let exists = ctx.ks.write(db, target).map(|mut entry| add(&mut entry)).is_some();
        if !exists {
            add(&mut ctx.ks.insert(db, target, ValueType::List, list::empty(), None));
        }
    }
    ctx.ks.record_related_write(db, target.bytes, push_event(to));
    finish_removal(ctx, source, pop_event(from), Removal { count: 1, remaining });
    Ok(true)
}

// ---- popping from the first non-empty list ----

/// The arguments of LMPOP and BLMPOP: `numkeys key [key ...] <LEFT | RIGHT> [COUNT count]`.
struct MpopArgs {
    keys: Range<usize>,
    end: ListEnd,
    count: usize,
}

const BAD_NUMKEYS: CmdError = CmdError::new("ERR numkeys should be greater than 0");
pub(crate) const BAD_COUNT: CmdError = CmdError::new("ERR count should be greater than 0");

fn parse_mpop(ctx: &Ctx<'_>, numkeys_at: usize) -> Result<MpopArgs, CmdError> {
    let positive = |bytes, error: CmdError| match non_negative(bytes, error.clone())? {
        0 => Err(error),
        n => Ok(n),
    };
    let numkeys = positive(ctx.args.get(numkeys_at), BAD_NUMKEYS)?;
    let first = numkeys_at + 1;
    let keys = first..first.checked_add(numkeys).ok_or(error::SYNTAX)?;
    let mut cursor = ArgCursor::new(ctx.args, keys.end);
    let (end, mut count) = (parse_end(cursor.take()?)?, None);
    while !cursor.is_done() {
        if count.is_some() || cursor.remaining() < 2 || !cursor.take_keyword("count") {
            return Err(error::SYNTAX);
        }
        count = Some(positive(cursor.take()?, BAD_COUNT)?);
    }
    Ok(MpopArgs { keys, end, count: count.unwrap_or(1) })
}

/// The format of the popped elements, which follow the key in the reply.
#[derive(Clone, Copy)]
enum PopFormat {
    /// A single element.
    One,
    /// An array of at most this many elements.
    Array(usize),
}

/// Pops from the first existing list among the given arguments and replies with its key and the elements.
/// Returns false if none of the keys exists.
fn pop_first(
    ctx: &mut Ctx<'_>,
    keys: Range<usize>,
    end: ListEnd,
    format: PopFormat,
) -> Result<bool, CmdError> {
    let limits = ctx.list_limits();
    for i in keys {
        let key = ctx.key(i);
        let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::List)? else { continue };
        ctx.reply.array(2);
        ctx.reply.bulk(key.bytes);
        let count = match format {
            PopFormat::One => 1,
            PopFormat::Array(count) => {
                let count = count.min(list::view(&entry).len());
                ctx.reply.array(count);
                count
            }
        };
        let popped = pop_elements(&mut entry, &limits, end, count, ctx.reply);
        drop(entry);
        finish_removal(ctx, key, pop_event(end), popped);
        match format {
            PopFormat::One => ctx.propagate_as(&[pop_command(end), key.bytes]),
            PopFormat::Array(_) => {
                let mut digits = itoa::Buffer::new();
                ctx.propagate_as(&[pop_command(end), key.bytes, digits.format(count).as_bytes()]);
            }
        }
        return Ok(true);
    }
    Ok(false)
}

fn lmpop(ctx: &mut Ctx<'_>) -> CmdResult {
    let MpopArgs { keys, end, count } = parse_mpop(ctx, 1)?;
    if !pop_first(ctx, keys, end, PopFormat::Array(count))? {
        ctx.reply.null_array();
    }
    Ok(Outcome::Done)
}

fn blmpop(ctx: &mut Ctx<'_>) -> CmdResult {
    let MpopArgs { keys, end, count } = parse_mpop(ctx, 2)?;
    let timeout_ms = timeout_ms(ctx.args.get(1))?;
    if pop_first(ctx, keys.clone(), end, PopFormat::Array(count))? {
        return Ok(Outcome::Done);
    }
    block_on_lists(ctx, keys, timeout_ms)
}

fn blpop(ctx: &mut Ctx<'_>) -> CmdResult {
    pop_or_block(ctx, ListEnd::Front)
}

fn brpop(ctx: &mut Ctx<'_>) -> CmdResult {
    pop_or_block(ctx, ListEnd::Back)
}

fn pop_or_block(ctx: &mut Ctx<'_>, end: ListEnd) -> CmdResult {
    let last = ctx.args.len() - 1;
    let timeout_ms = timeout_ms(ctx.args.get(last))?;
    if pop_first(ctx, 1..last, end, PopFormat::One)? {
        return Ok(Outcome::Done);
    }
    block_on_lists(ctx, 1..last, timeout_ms)
}
