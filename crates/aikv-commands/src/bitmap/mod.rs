//! Bitmap commands: SETBIT, GETBIT, BITCOUNT, BITPOS, BITRANGEINTARRAY and BITOP. The bit manipulation itself
//! is in [`bits`].

pub(crate) mod bitfield;

use crate::string::range::{LengthChange, modify_padded};
use aikv_collections::blob::Blob;
use aikv_collections::entry::NewPayload;
use aikv_db::command::args::{ArgCursor, int, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, READS_KEY, SPEC, Spec, access, key, range};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey, TtlUpdate};
use aikv_db::resp::OwnedArgs;
use aikv_db::value::string::{self, Digits};
use aikv_db::value::string_view::Extent;
use aikv_db::value::{Entry, ValueType, entry_type};
use aikv_sys::util::bits::{self, Bit, BitOp};
use aikv_sys::util::num::parse_i64;

/// The keyspace event for SETBIT and BITFIELD.
pub(super) const SETBIT_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "setbit");
const SET_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "set");

/// Spec defaults for bitmap commands.
pub(super) const BITMAP: Spec = Spec { group: "bitmap", acl: Acl::BITMAP, ..SPEC };

const UNIT_HISTORY: &[(&str, &str)] = &[("7.0.0", "Added the `BYTE|BIT` option.")];

const BITOP: Spec = Spec {
    name: "bitop",
    arity: -4,
    flags: Flags::WRITE.with(Flags::DENYOOM),
    keys: &[key(2, access::OW | access::UPDATE), range(3, -1, 1, access::RO | access::ACCESS)],
    since: "2.6.0",
    summary: "Combines strings bit by bit into a destination key.",
    complexity: "O(N)",
    usage: "<AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE> destkey key [key ...]",
    history: &[("8.2.0", "Added the `DIFF`, `DIFF1`, `ANDOR` and `ONE` operations.")],
    ..BITMAP
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "setbit",
            arity: 4,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            keys: &[key(1, access::RW | access::ACCESS | access::UPDATE)],
            since: "2.2.0",
            summary: "Writes one bit of a string, which grows as needed.",
            usage: "key offset value",
            padded_len: Some(|args, len_max| parse_bit_offset(args.get(2), 1, len_max).ok().map(len_for_bit)),
            ..BITMAP
        },
        setbit,
    ),
    (
        Spec {
            name: "getbit",
            arity: 3,
            flags: Flags::READONLY.with(Flags::FAST),
            keys: READS_KEY,
            since: "2.2.0",
            summary: "Reads one bit of a string.",
            usage: "key offset",
            ..BITMAP
        },
        getbit,
    ),
    (
        Spec {
            name: "bitcount",
            arity: -2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            since: "2.6.0",
            summary: "Counts the 1 bits in a string, or in a range of it.",
            complexity: "O(N)",
            usage: "key [start [end [BYTE | BIT]]]",
            history: &[UNIT_HISTORY[0], ("valkey 8.0.0", "The `end` argument became optional.")],
            ..BITMAP
        },
        bitcount,
    ),
    (
        Spec {
            name: "bitpos",
            arity: -3,
            flags: Flags::READONLY,
            keys: READS_KEY,
            since: "2.8.7",
            summary: "Returns the offset of the first bit of a string that has the given value.",
            complexity: "O(N)",
            usage: "key bit [start [end [BYTE | BIT]]]",
            history: UNIT_HISTORY,
            ..BITMAP
        },
        bitpos,
    ),
    (
        Spec {
            name: "bitrangeintarray",
            arity: -4,
            flags: Flags::READONLY,
            keys: READS_KEY,
            since: "8.12.0",
            summary: "Returns the offsets of the set or clear bits in a range of a string.",
            complexity: "O(N+M) where N is the number of bytes in the range and M is the number of offsets.",
            usage: "key start end [BYTE | BIT] [LIMIT count] [ZEROS]",
            ..BITMAP
        },
        bitrangeintarray,
    ),
    (BITOP, bitop),
    (
        Spec {
            name: "bitroarop",
            since: "8.12.0",
            summary: "An internal form of BITOP that a Redis primary replicates. The result is a string.",
            flags: BITOP.flags.with(Flags::NOSCRIPT),
            history: &[],
            ..BITOP
        },
        bitroarop,
    ),
    (
        Spec {
            name: "bitconvert",
            arity: 2,
            keys: &[key(1, access::RW | access::ACCESS | access::UPDATE)],
            since: "8.12.0",
            summary: "An internal command that a Redis primary replicates. Creates a missing string.",
            usage: "key",
            flags: BITOP.flags.with(Flags::NOSCRIPT),
            ..BITMAP
        },
        bitconvert,
    ),
];

const BAD_OFFSET: CmdError = CmdError::new("ERR bit offset is not an integer or out of range");
const BAD_BIT: CmdError = CmdError::new("ERR bit is not an integer or out of range");
const NOT_A_BIT: CmdError = CmdError::new("ERR The bit argument must be 1 or 0.");
const NOT_NEEDS_ONE_KEY: CmdError = CmdError::new("ERR BITOP NOT must be called with a single source key.");

// ---- single bits ----

/// Parses a bit offset given in multiples of `step` bits. The bit must lie within the maximum string length.
pub(super) fn parse_bit_offset(text: &[u8], step: i64, len_max: usize) -> Result<u64, CmdError> {
    let offset = parse_i64(text).and_then(|n| n.checked_mul(step)).and_then(|n| u64::try_from(n).ok());
    offset.filter(|offset| offset / 8 < len_max as u64).ok_or(BAD_OFFSET)
}

/// Returns the string length in bytes needed to hold the bit at offset `last`.
pub(super) fn len_for_bit(last: u64) -> usize {
    (last / 8) as usize + 1
}

fn setbit(ctx: &mut Ctx<'_>) -> CmdResult {
    let at = parse_bit_offset(ctx.args.get(2), 1, ctx.max_value_bytes())?;
    let value = match ctx.args.get(3) {
        b"0" => Bit::Clear,
        b"1" => Bit::Set,
        _ => return Err(BAD_BIT),
    };
    let key = ctx.key(1);
    let extent = Extent { end: len_for_bit(at), ranges: 1, range_bytes: 1 };
    let (old, length) = modify_padded(ctx.ks, ctx.budget, ctx.db, key, extent, |string, length| {
        let byte = string.range_mut((at / 8) as usize..len_for_bit(at));
        let old = bits::bit(byte, at % 8);
        bits::put_bit(byte, at % 8, value);
        (old, length)
    })?;
    if old != value || length == LengthChange::Grown {
        ctx.ks.record_write(ctx.db, key.bytes, SETBIT_EVENT);
    }
    ctx.reply.int(i64::from(old == Bit::Set));
    Ok(Outcome::Done)
}

fn getbit(ctx: &mut Ctx<'_>) -> CmdResult {
    let at = parse_bit_offset(ctx.args.get(2), 1, ctx.max_value_bytes())?;
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)?;
    let set = entry.is_some_and(|e| bits::bit(string::bytes(&e, &mut Digits::default()), at) == Bit::Set);
    ctx.reply.int(i64::from(set));
    Ok(Outcome::Done)
}

// ---- ranges ----

/// The unit of a range: the BYTE or BIT option.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Byte,
    Bit,
}

fn parse_unit(arg: &[u8]) -> Result<Unit, CmdError> {
    match arg {
        arg if is_keyword(arg, "bit") => Ok(Unit::Bit),
        arg if is_keyword(arg, "byte") => Ok(Unit::Byte),
        _ => Err(error::SYNTAX),
    }
}

/// Converts an inclusive range to the offsets of its first and last bit in a string of `len` bytes. Negative
/// indexes count from the end. Returns `None` if the range is empty.
fn resolve(start: i64, end: i64, unit: Unit, len: usize) -> Option<(u64, u64)> {
    let bits_each = if unit == Unit::Byte { 8 } else { 1 };
    let total = len as i64 * 8 / bits_each;
    let normalize = |i: i64| if i < 0 { (total + i).max(0) } else { i };
    let (start, end) = (normalize(start), normalize(end).min(total - 1));
    (start <= end).then(|| ((start * bits_each) as u64, ((end + 1) * bits_each - 1) as u64))
}

fn bitcount(ctx: &mut Ctx<'_>) -> CmdResult {
    let arg = |i: usize| ctx.args.get(i);
    let (start, end, unit) = match ctx.args.len() {
        2 => (0, -1, Unit::Byte),
        3 => (int(arg(2))?, -1, Unit::Byte),
        4 => (int(arg(2))?, int(arg(3))?, Unit::Byte),
        5 => (int(arg(2))?, int(arg(3))?, parse_unit(arg(4))?),
        _ => return Err(error::SYNTAX),
    };
    let backwards = start < 0 && end < 0 && start > end;
    let count = |entry: &Entry| {
        let mut digits = Digits::default();
        let bytes = string::bytes(entry, &mut digits);
        let range = resolve(start, end, unit, bytes.len()).filter(|_| !backwards);
        range.map_or(0, |(first, last)| bits::count_range(bytes, first, last))
    };
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)?;
    let ones = entry.map_or(0, |entry| count(&entry));
    ctx.reply.int(ones as i64);
    Ok(Outcome::Done)
}

fn bitpos(ctx: &mut Ctx<'_>) -> CmdResult {
    let arg = |i: usize| ctx.args.get(i);
    let wanted = match int(arg(2))? {
        0 => Bit::Clear,
        1 => Bit::Set,
        _ => return Err(NOT_A_BIT),
    };
    let argc = ctx.args.len();
    if argc > 6 {
        return Err(error::SYNTAX);
    }
    let start = if argc > 3 { int(arg(3))? } else { 0 };
    let unit = if argc == 6 { parse_unit(arg(5))? } else { Unit::Byte };
    let end = if argc > 4 { Some(int(arg(4))?) } else { None };
    let find = |entry: &Entry| {
        let mut digits = Digits::default();
        let bytes = string::bytes(entry, &mut digits);
        let (first, last) = resolve(start, end.unwrap_or(-1), unit, bytes.len())?;
        // Without an explicit end, the string is treated as padded with zeros.
        let past_end = (wanted == Bit::Clear && end.is_none()).then_some(last + 1);
        bits::find(bytes, wanted, first, last).or(past_end)
    };
    let position = match check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)? {
        Some(entry) => find(&entry),
        // A missing key is treated as an infinite run of zeros.
        None if wanted == Bit::Clear => Some(0),
        None => None,
    };
    ctx.reply.int(position.map_or(-1, |bit| bit as i64));
    Ok(Outcome::Done)
}

fn bitrangeintarray(ctx: &mut Ctx<'_>) -> CmdResult {
    let (start, end) = (int(ctx.args.get(2))?, int(ctx.args.get(3))?);
    let (mut range_unit, mut limit, mut wanted) = (Unit::Byte, u64::MAX, Bit::Set);
    let mut cursor = ArgCursor::new(ctx.args, 4);
    while !cursor.is_done() {
        if cursor.take_keyword("zeros") {
            wanted = Bit::Clear;
        } else if cursor.take_keyword("limit") {
            let negative = CmdError::new("ERR LIMIT can't be negative");
            limit = u64::try_from(cursor.int()?).map_err(|_| negative)?;
        } else {
            range_unit = parse_unit(cursor.take()?)?;
        }
    }
    let Some(entry) = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)? else {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    };
    let mut digits = Digits::default();
    let bytes = string::bytes(&entry, &mut digits);
    let Some((mut from, last)) = resolve(start, end, range_unit, bytes.len()) else {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    };
    let count_until = |last| {
        let ones = bits::count_range(bytes, from, last);
        if wanted == Bit::Set { ones } else { last - from + 1 - ones }
    };
    let total = count_until(last);
    let mut count = total.min(limit);
    if matches!(range_unit, Unit::Byte) && (1..total).contains(&limit) {
        // A page ends with a whole byte, because the next page can start only at a byte.
        let next = |at| bits::find(bytes, wanted, at, last).expect("the bits were counted above") + 1;
        count = count_until(((0..limit).fold(from, |at, _| next(at)) - 1) | 7);
    }
    ctx.reply.array(count as usize);
    for _ in 0..count {
        if ctx.reply.is_full() {
            break;
        }
        let at = bits::find(bytes, wanted, from, last).expect("the bits were counted above");
        ctx.reply.int(at as i64);
        from = at + 1;
    }
    Ok(Outcome::Done)
}

// ---- BITOP ----

/// How BITOP combines its source strings.
#[derive(Clone, Copy)]
enum BitopKind {
    /// AND, OR and XOR: fold all sources with the operation.
    All(BitOp),
    /// Invert the only source.
    Not,
    /// DIFF, DIFF1 and ANDOR: combine the first source with the union of the others.
    First(BitOp),
    /// Keep the bits that are set in exactly one source.
    One,
}

const OPS: &[(&str, BitopKind)] = &[
    ("and", BitopKind::All(BitOp::And)),
    ("or", BitopKind::All(BitOp::Or)),
    ("xor", BitopKind::All(BitOp::Xor)),
    ("not", BitopKind::Not),
    ("diff", BitopKind::First(BitOp::NotAnd)),
    ("diff1", BitopKind::First(BitOp::AndNot)),
    ("andor", BitopKind::First(BitOp::And)),
    ("one", BitopKind::One),
];

fn bitop(ctx: &mut Ctx<'_>) -> CmdResult {
    let arg = ctx.args.get(1);
    let &(name, op) = OPS.iter().find(|(name, _)| is_keyword(arg, name)).ok_or(error::SYNTAX)?;
    let sources = (3..ctx.args.len()).filter_map(|at| ctx.ks.peek(ctx.db, ctx.key(at)));
    let lengths = sources.filter(|entry| entry_type(entry) == ValueType::String).map(|it| string::len(&it));
    ctx.budget.reserve(lengths.max().unwrap_or(0) * if matches!(op, BitopKind::One) { 2 } else { 1 })?;
    let mut result = match op {
        BitopKind::All(op) => combine_keys(ctx, 3, op)?,
        BitopKind::Not if ctx.args.len() != 4 => return Err(NOT_NEEDS_ONE_KEY),
        BitopKind::Not => {
            let mut result = combine_keys(ctx, 3, BitOp::Or)?;
            bits::invert(result.make_mut());
            result
        }
        BitopKind::First(_) if ctx.args.len() < 5 => {
            let name = name.to_uppercase();
            let text = format!("ERR BITOP {name} must be called with at least two source keys.");
            return Err(CmdError::text(text));
        }
        BitopKind::First(op) => {
            let mut others = combine_keys(ctx, 4, BitOp::Or)?;
            let first = ctx.key(3);
            with_string(ctx, first, |bytes| {
                others.resize(others.len().max(bytes.len()));
                bits::combine(op, others.make_mut(), bytes);
            })?;
            others
        }
        BitopKind::One => bits_set_once(ctx)?,
    };
    result.shrink_to_fit();
    let is_propagated_by_value = !matches!(op, BitopKind::All(_) | BitopKind::Not) && ctx.is_propagating();
    if is_propagated_by_value {
        ctx.budget.reserve(result.len() * ctx.rewritten_copies())?;
    }
    let (key, len) = (ctx.key(2), result.len());
    if len > 0 {
        ctx.ks.set(ctx.db, key, ValueType::String, NewPayload::Blob(result), TtlUpdate::Clear);
        ctx.ks.record_write(ctx.db, key.bytes, SET_EVENT);
    } else if ctx.ks.remove(ctx.db, key, DeleteReason::Server) {
        ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
    }
    if is_propagated_by_value {
        propagate_result(ctx, key);
    }
    ctx.reply.len_int(len);
    Ok(Outcome::Done)
}

/// Propagates only what BITOP does, so that any replica can apply it.
fn bitroarop(ctx: &mut Ctx<'_>) -> CmdResult {
    let args = ctx.args;
    ctx.propagate_as(&Vec::from_iter([&b"BITOP"[..]].into_iter().chain(args.iter().skip(1))));
    bitop(ctx)
}

/// Redis converts a string to a Roaring bitmap here. In AiKv, the two are one type.
fn bitconvert(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    if check_type(ctx.ks.write(ctx.db, key), ValueType::String)?.is_none() {
        ctx.ks.set(ctx.db, key, ValueType::String, NewPayload::Inline(b""), TtlUpdate::Clear);
        ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
        ctx.propagate_as(&[b"SET", key.bytes, b""]);
    }
    ctx.reply.ok();
    Ok(Outcome::Done)
}

/// Propagates the result as SET or DEL. Used for DIFF, DIFF1, ANDOR and ONE, because a Redis replica older
/// than 8.2 cannot run these operations.
fn propagate_result(ctx: &mut Ctx<'_>, key: HashedKey<'_>) {
    let mut digits = Digits::default();
    let command = match ctx.ks.peek(ctx.db, key) {
        Some(entry) => OwnedArgs::from_slices(&[b"SET", key.bytes, string::bytes(&entry, &mut digits)]),
        None => OwnedArgs::from_slices(&[b"DEL", key.bytes]),
    };
    ctx.propagate = Propagate::As(vec![command]);
}

/// Calls the closure with the string at `key`. A missing key counts as an empty string.
fn with_string<R>(ctx: &mut Ctx<'_>, key: HashedKey<'_>, f: impl FnOnce(&[u8]) -> R) -> Result<R, CmdError> {
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::String)?;
    let mut digits = Digits::default();
    Ok(f(entry.as_ref().map_or(&b""[..], |entry| string::bytes(entry, &mut digits))))
}

/// Folds the source strings, starting at argument `first`. The result has the length of the longest source,
/// and missing keys count as empty strings.
fn combine_keys(ctx: &mut Ctx<'_>, first: usize, op: BitOp) -> Result<Blob, CmdError> {
    let mut result: Option<Blob> = None;
    ctx.for_each_key(first, 1, |ctx, _, key| {
        with_string(ctx, key, |bytes| match &mut result {
            None => result = Some(Blob::from_slice(bytes)),
            Some(result) => {
                result.resize(result.len().max(bytes.len()));
                bits::combine(op, result.make_mut(), bytes);
            }
        })
    })?;
    Ok(result.unwrap_or_default())
}

/// Returns the bits that are set in exactly one of the source strings.
fn bits_set_once(ctx: &mut Ctx<'_>) -> Result<Blob, CmdError> {
    let (mut once, mut more) = (Blob::default(), Blob::default());
    ctx.for_each_key(3, 1, |ctx, _, key| {
        with_string(ctx, key, |bytes| {
            once.resize(once.len().max(bytes.len()));
            more.resize(once.len());
            bits::accumulate_repeats(once.make_mut(), more.make_mut(), bytes);
        })
    })?;
    bits::combine(BitOp::AndNot, once.make_mut(), more.as_slice());
    Ok(once)
}
