//! BITFIELD and BITFIELD_RO: integers of arbitrary width at arbitrary bit offsets in a string.

use super::{BITMAP, SETBIT_EVENT, len_for_bit, parse_bit_offset};
use crate::string::range::{LengthChange, modify_padded};
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, KeySpec, READS_KEY, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::resp::{Args, Reply};
use aikv_db::value::ValueType;
use aikv_db::value::string::{self, Digits};
use aikv_db::value::string_view::{Extent, StringMut};
use aikv_sys::util::bits;
use aikv_sys::util::num::parse_i64;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "bitfield",
            arity: -2,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            keys: &[KeySpec {
                notes: "This command allows both access and modification of the key",
                ..key(1, access::RW | access::UPDATE | access::ACCESS | access::VARIABLE_FLAGS)
            }],
            since: "3.2.0",
            summary: "Reads, writes and increments integers of up to 64 bits inside a string.",
            complexity: "O(1) for each subcommand specified",
            usage: "key [<GET encoding offset | [OVERFLOW <WRAP | SAT | FAIL>] \
                    <SET encoding offset value | INCRBY encoding offset increment>> ...]",
            get_keys: Some(bitfield_keys),
            padded_len: Some(|args, len_max| parse(*args, len_max).ok()?.1.map(len_for_bit)),
            ..BITMAP
        },
        |ctx| bitfield(ctx, Access::ReadWrite),
    ),
    (
        Spec {
            name: "bitfield_ro",
            arity: -2,
            flags: Flags::READONLY.with(Flags::FAST),
            keys: READS_KEY,
            since: "6.0.0",
            summary: "Reads integers of up to 64 bits from a string.",
            complexity: "O(1) for each subcommand specified",
            usage: "key [GET encoding offset [GET encoding offset ...]]",
            ..BITMAP
        },
        |ctx| bitfield(ctx, Access::ReadOnly),
    ),
];

const BAD_TYPE: CmdError = CmdError::new(
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
);
const BAD_OVERFLOW: CmdError = CmdError::new("ERR Invalid OVERFLOW type specified");
const ONLY_GET: CmdError = CmdError::new("ERR BITFIELD_RO only supports the GET subcommand");

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    ReadOnly,
    ReadWrite,
}

/// The OVERFLOW mode: how to handle a result that does not fit in the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overflow {
    /// Keep the low bits.
    Wrap,
    /// Clamp to the range of the field.
    Saturate,
    /// Leave the field unchanged and reply with null.
    Fail,
}

const OVERFLOWS: &[(&str, Overflow)] =
    &[("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];

/// An integer type: `i1` to `i64`, `u1` to `u63`.
#[derive(Clone, Copy, Debug)]
struct FieldType {
    signed: bool,
    width: u32,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64),
    IncrBy(i64),
}

struct Op {
    action: Action,
    field: FieldType,
    at: u64,
    overflow: Overflow,
}

impl FieldType {
    fn parse(text: &[u8]) -> Result<FieldType, CmdError> {
        let (signed, digits) = match text {
            [b'i', digits @ ..] => (true, digits),
            [b'u', digits @ ..] => (false, digits),
            _ => return Err(BAD_TYPE),
        };
        // RESP integers are signed, so a `u64` could not be returned.
        let width_max = if signed { 64 } else { 63 };
        match parse_i64(digits) {
            Some(width) if (1..=width_max).contains(&width) => Ok(FieldType { signed, width: width as u32 }),
            _ => Err(BAD_TYPE),
        }
    }

    fn min(self) -> i128 {
        if self.signed { -(1 << (self.width - 1)) } else { 0 }
    }

    fn max(self) -> i128 {
        (1 << (self.width - u32::from(self.signed))) - 1
    }

    /// Interprets raw bits as a value of this type, extending the sign if needed.
    fn value_of(self, bits: u64) -> i64 {
        let unused = bits::MAX_WIDTH - self.width;
        if self.signed { (bits << unused) as i64 >> unused } else { bits as i64 }
    }

    fn read(self, bytes: &[u8], at: u64) -> i64 {
        self.value_of(bits::get(bytes, at, self.width))
    }

    /// Returns the number to store for `value`, or `None` if it overflows in FAIL mode.
    fn fit(self, value: i128, overflow: Overflow) -> Option<i64> {
        if (self.min()..=self.max()).contains(&value) {
            return Some(value as i64);
        }
        match overflow {
            Overflow::Wrap => {
                Some(self.value_of(value as u64 & (u64::MAX >> (bits::MAX_WIDTH - self.width))))
            }
            Overflow::Saturate => Some(value.clamp(self.min(), self.max()) as i64),
            Overflow::Fail => None,
        }
    }
}

/// Parses the operations. Also returns the offset of the highest bit written, or `None` if all are GETs.
fn parse(args: Args<'_>, len_max: usize) -> Result<(Vec<Op>, Option<u64>), CmdError> {
    let (mut ops, mut last) = (Vec::new(), None);
    let mut overflow = Overflow::Wrap;
    let mut cursor = ArgCursor::new(args, 2);
    while !cursor.is_done() {
        let arg = cursor.take()?;
        let operands = cursor.remaining();
        let write = match arg {
            arg if is_keyword(arg, "get") && operands >= 2 => None,
            arg if is_keyword(arg, "set") && operands >= 3 => Some(Action::Set as fn(i64) -> Action),
            arg if is_keyword(arg, "incrby") && operands >= 3 => Some(Action::IncrBy as fn(i64) -> Action),
            arg if is_keyword(arg, "overflow") && operands >= 1 => {
                let name = cursor.take()?;
                let found = OVERFLOWS.iter().find(|(arg, _)| is_keyword(name, arg));
                overflow = found.ok_or(BAD_OVERFLOW)?.1;
                continue;
            }
            _ => return Err(error::SYNTAX),
        };
        let field = FieldType::parse(cursor.take()?)?;
        let at = parse_offset(cursor.take()?, field, len_max)?;
        let action = match write {
            Some(action) => {
                last = last.max(Some(at + u64::from(field.width) - 1));
                action(cursor.int()?)
            }
            None => Action::Get,
        };
        ops.push(Op { action, field, at, overflow });
    }
    Ok((ops, last))
}

/// Parses an offset in bits or, with a `#` prefix, in multiples of the field width.
fn parse_offset(text: &[u8], field: FieldType, len_max: usize) -> Result<u64, CmdError> {
    match text.strip_prefix(b"#") {
        Some(digits) => parse_bit_offset(digits, i64::from(field.width), len_max),
        None => parse_bit_offset(text, 1, len_max),
    }
}

fn bitfield(ctx: &mut Ctx<'_>, access: Access) -> CmdResult {
    let (ops, last) = parse(ctx.args, ctx.max_value_bytes())?;
    let key = ctx.key(1);
    let Some(last) = last else {
        let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::String)?;
        let mut digits = Digits::default();
        let bytes = entry.as_ref().map_or(&b""[..], |entry| string::bytes(entry, &mut digits));
        ctx.reply.array(ops.len());
        for op in &ops {
            ctx.reply.int(op.field.read(bytes, op.at));
        }
        return Ok(Outcome::Done);
    };
    if access == Access::ReadOnly {
        return Err(ONLY_GET);
    }
    let reply = &mut *ctx.reply;
    let extent = Extent { end: len_for_bit(last), ranges: ops.len(), range_bytes: size_of::<u64>() + 1 };
    let changes = modify_padded(ctx.ks, ctx.budget, ctx.db, key, extent, |string, length| {
        reply.array(ops.len());
        let changed = ops.iter().filter(|op| op.run(string, reply) == Change::Written);
        // Growing the string is a change too, and must be propagated.
        let grown = usize::from(length == LengthChange::Grown);
        changed.count().max(grown)
    })?;
    if changes > 0 {
        ctx.ks.record_writes(ctx.db, key.bytes, SETBIT_EVENT, changes);
    }
    Ok(Outcome::Done)
}

/// Whether an operation changed the value of its field.
#[derive(PartialEq, Eq)]
enum Change {
    None,
    Written,
}

impl Op {
    /// Executes the operation and writes its reply.
    fn run(&self, string: &mut StringMut<'_>, reply: &mut Reply) -> Change {
        let old = self.field.read(string.as_slice(), self.at);
        let requested = match self.action {
            Action::Get => {
                reply.int(old);
                return Change::None;
            }
            // For an unsigned field, a negative argument is reinterpreted as a `u64`, as in Redis.
            Action::Set(value) if !self.field.signed => i128::from(value as u64),
            Action::Set(value) => i128::from(value),
            Action::IncrBy(delta) => i128::from(old) + i128::from(delta),
        };
        let Some(new) = self.field.fit(requested, self.overflow) else {
            reply.null();
            return Change::None;
        };
        reply.int(if matches!(self.action, Action::Set(_)) { old } else { new });
        let range = (self.at / 8) as usize..len_for_bit(self.at + u64::from(self.field.width) - 1);
        bits::put(string.range_mut(range), self.at % 8, self.field.width, new as u64);
        if new == old { Change::None } else { Change::Written }
    }
}

/// Finds the key of BITFIELD. Access is read-only if there are only GET and OVERFLOW operations.
fn bitfield_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    let mut cursor = ArgCursor::new(*args, 2);
    let mut reads_only = true;
    while let (true, Ok(arg)) = (reads_only, cursor.take()) {
        let skip = match arg {
            arg if is_keyword(arg, "get") => 2,
            arg if is_keyword(arg, "overflow") => 1,
            _ => usize::MAX,
        };
        reads_only = skip <= cursor.remaining();
        for _ in 0..skip.min(cursor.remaining()) {
            drop(cursor.take());
        }
    }
    let flags = if reads_only { access::RO } else { access::RW | access::UPDATE };
    out.push((1, flags | access::ACCESS));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_wraps_saturates_or_fails() {
        let u8 = FieldType { signed: false, width: 8 };
        let i8 = FieldType { signed: true, width: 8 };
        let i64 = FieldType { signed: true, width: 64 };
        for (field, value, want) in [
            (u8, 256, [Some(0), Some(255), None]),
            (u8, -1, [Some(255), Some(0), None]),
            (i8, 128, [Some(-128), Some(127), None]),
            (i8, -129, [Some(127), Some(-128), None]),
            (i8, -128, [Some(-128); 3]),
            (i64, 1 << 63, [Some(i64::MIN), Some(i64::MAX), None]),
        ] {
            for ((_, overflow), want) in OVERFLOWS.iter().zip(want) {
                assert_eq!(field.fit(value, *overflow), want, "{field:?} {value} {overflow:?}");
            }
        }
    }

    #[test]
    fn field_type_parser_enforces_width_limits() {
        for good in ["i1", "u1", "i64", "u63"] {
            assert!(FieldType::parse(good.as_bytes()).is_ok(), "{good}");
        }
        for bad in ["i0", "u0", "i65", "u64", "x8", "i", "u-1", "i 8", ""] {
            assert!(FieldType::parse(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
