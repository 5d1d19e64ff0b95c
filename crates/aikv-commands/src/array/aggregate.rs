//! AROP, which aggregates a range of an array. As in Redis, arithmetic has the precision of `long double`.

use super::parse_range;
use super::read::with_array;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Ctx, args::is_keyword};
use aikv_db::resp::Reply;
use aikv_db::value::ListpackValue;
use aikv_db::value::array::{self, ArrayView, IndexRange};
use aikv_sys::longdouble::LongDouble;
use aikv_sys::util::num;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Sum,
    Min,
    Max,
    And,
    Or,
    Xor,
    Match,
    Used,
}

const OPERATIONS: &[(&str, Operation)] = &[
    ("sum", Operation::Sum),
    ("min", Operation::Min),
    ("max", Operation::Max),
    ("and", Operation::And),
    ("or", Operation::Or),
    ("xor", Operation::Xor),
    ("match", Operation::Match),
    ("used", Operation::Used),
];

/// A numeric element or result. A `long double` holds every `i64` exactly, so `i64` arithmetic gives the same
/// results as `long double` arithmetic. A sum switches to `Float` if it overflows an `i64`.
#[derive(Clone, Copy)]
enum Number {
    Int(i64),
    Float(LongDouble),
}

impl Number {
    #[inline]
    fn parse(value: ListpackValue<'_>) -> Option<Number> {
        match value {
            ListpackValue::Int(number) => Some(Number::Int(number)),
            ListpackValue::Str(text) => parse_float(text).map(Number::Float),
        }
    }

    fn to_float(self) -> LongDouble {
        match self {
            Number::Int(number) => LongDouble::from(number),
            Number::Float(number) => number,
        }
    }

    /// Rounds toward zero. Returns `None` if the result does not fit.
    #[inline]
    fn to_int(self) -> Option<i64> {
        match self {
            Number::Int(number) => Some(number),
            Number::Float(number) => number.to_i64(),
        }
    }

    #[inline]
    fn plus(self, other: Number) -> Number {
        if let (Number::Int(a), Number::Int(b)) = (self, other)
            && let Some(sum) = a.checked_add(b)
        {
            return Number::Int(sum);
        }
        Number::Float(self.to_float().add(other.to_float()))
    }

    #[inline]
    fn is_less(self, other: Number) -> bool {
        match (self, other) {
            (Number::Int(a), Number::Int(b)) => a < b,
            _ => self.to_float().is_less(&other.to_float()),
        }
    }
}

/// Parses an element with the precision that it would have in Redis. Redis stores a decimal as a double if
/// two conditions are both met: the two lowest bits of the double are zero, so they can hold a type tag, and
/// printing the double reproduces the original text. Any other number is parsed as a `long double`. A double
/// is less precise than a `long double`, and the difference shows in the last digits of a sum.
fn parse_float(text: &[u8]) -> Option<LongDouble> {
    let is_decimal = text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-'));
    let double = if is_decimal { num::parse_f64(text) } else { None };
    match double {
        Some(double) if double.to_bits().trailing_zeros() >= 2 && array::double_text(double) == text => {
            Some(LongDouble::from(double))
        }
        _ => LongDouble::parse(text),
    }
}

/// The elements to aggregate.
#[derive(Clone, Copy)]
struct Selection<'a> {
    /// `None` if the key is missing.
    array: Option<ArrayView<'a>>,
    range: IndexRange,
}

impl Selection<'_> {
    /// Combines the elements for which `convert` returns a value. Returns `None` if there are none.
    #[inline]
    fn reduce<T: Copy>(
        self,
        convert: impl Fn(ListpackValue<'_>) -> Option<T>,
        combine: impl Fn(T, T) -> T,
    ) -> Option<T> {
        let mut result = None;
        self.array?.visit(self.range, |_, value| {
            if let Some(item) = convert(value) {
                result = Some(result.map_or(item, |result| combine(result, item)));
            }
            true
        });
        result
    }

    fn reply_number(self, reply: &mut Reply, combine: impl Fn(Number, Number) -> Number) {
        match self.reduce(Number::parse, combine) {
            Some(number) => reply.bulk(&number.to_float().to_string_general()),
            None => reply.null(),
        }
    }

    fn reply_bits(self, reply: &mut Reply, combine: impl Fn(i64, i64) -> i64) {
        match self.reduce(|value| Number::parse(value)?.to_int(), combine) {
            Some(bits) => reply.int(bits),
            None => reply.null(),
        }
    }

    fn reply_count(self, reply: &mut Reply, is_counted: impl Fn(ListpackValue<'_>) -> bool) {
        reply.len_int(self.reduce(|value| Some(usize::from(is_counted(value))), |a, b| a + b).unwrap_or(0));
    }
}

pub(super) fn arop(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, range) = (ctx.args, parse_range(ctx.args)?);
    let known = OPERATIONS.iter().find(|(name, _)| is_keyword(args.get(4), name));
    let &(_, operation) = known.ok_or(CmdError::new("ERR unknown operation"))?;
    match (operation == Operation::Match, args.len()) {
        (true, 6) | (false, 5) => {}
        (true, _) => return Err(CmdError::new("ERR MATCH requires a value argument")),
        (false, _) => return Err(error::wrong_arity(ctx.name)),
    }
    with_array(ctx, |array, reply| {
        let selection = Selection { array, range };
        match operation {
            Operation::Sum => selection.reply_number(reply, Number::plus),
            Operation::Min => selection.reply_number(reply, |a, b| if b.is_less(a) { b } else { a }),
            Operation::Max => selection.reply_number(reply, |a, b| if a.is_less(b) { b } else { a }),
            Operation::And => selection.reply_bits(reply, |a, b| a & b),
            Operation::Or => selection.reply_bits(reply, |a, b| a | b),
            Operation::Xor => selection.reply_bits(reply, |a, b| a ^ b),
            Operation::Match => {
                let wanted = ListpackValue::new(args.get(5));
                selection.reply_count(reply, |value| value == wanted);
            }
            Operation::Used => selection.reply_count(reply, |_| true),
        }
        Ok(())
    })
}
