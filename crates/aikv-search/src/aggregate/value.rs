//! The values that expressions and the aggregation pipeline work with.

use crate::index::small_bytes::Compact;
use aikv_sys::util::num::{parse_f64, push_fixed};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The precision of numbers in replies, which Redis formats with `%.12g`.
const SIGNIFICANT_DIGITS: i32 = 12;

/// The values of one document or group, by column. `None` means that the row does not have that property.
pub type Row = Vec<Option<Value>>;

/// A value that is cheap to clone. Values have a total order. Null sorts first, followed by numbers, strings,
/// arrays and maps.
#[derive(Clone, Debug)]
pub enum Value {
    /// An explicit null, which differs from a missing cell.
    Null,
    /// A number. Booleans are 0 and 1.
    Number(f64),
    /// Bytes that need not be valid UTF-8.
    String(Compact<Arc<[u8]>>),
    /// Several values, such as the result of TOLIST.
    Array(Arc<[Value]>),
    /// Named values, such as the fields of `LOAD *`.
    Map(Arc<[MapEntry]>),
    /// The matches of a JSON path, from dialect 3 on.
    Json(Arc<JsonMatches>),
}

/// A reply shows all matches of a JSON path, but the pipeline computes, sorts and groups with the first.
#[derive(Debug)]
pub struct JsonMatches {
    /// The first match, or the first element of that match if it is an array. Never a [`Value::Json`].
    pub first: Value,
    /// The JSON array of all matches.
    pub text: Compact<Arc<[u8]>>,
}

/// One named value of a [`Value::Map`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MapEntry {
    /// The name of a field or property.
    pub name: Arc<[u8]>,
    /// The value under that name.
    pub value: Value,
}

impl Value {
    /// Copies `bytes` into a string value.
    #[inline]
    pub fn string(bytes: impl AsRef<[u8]>) -> Value {
        Value::String(Compact::new(bytes.as_ref()))
    }

    /// Returns the value to compute with, which is never a [`Value::Json`].
    #[inline]
    pub(crate) fn plain(&self) -> &Value {
        if let Value::Json(matches) = self { &matches.first } else { self }
    }

    pub(crate) fn from_bool(value: bool) -> Value {
        Value::Number(f64::from(value))
    }

    pub(crate) fn is_true(&self) -> bool {
        match self {
            Value::Null => false,
            Value::Number(number) => *number != 0.0,
            Value::String(bytes) => !bytes.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Map(entries) => !entries.is_empty(),
            Value::Json(matches) => matches.first.is_true(),
        }
    }

    pub(crate) fn as_bytes(&self) -> Option<&[u8]> {
        match self.plain() {
            Value::String(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns the value as a number. A string is parsed.
    pub(crate) fn to_number(&self) -> Option<f64> {
        match self.plain() {
            Value::Number(number) => Some(*number),
            Value::String(bytes) => parse_f64(bytes),
            _ => None,
        }
    }

    /// Returns the value as text. A number is formatted as it would be in a reply.
    pub(crate) fn to_text(&self) -> Option<Cow<'_, [u8]>> {
        match self.plain() {
            Value::Number(number) => Some(format_number(*number).into_bytes().into()),
            Value::String(bytes) => Some(Cow::Borrowed(bytes)),
            _ => None,
        }
    }

    /// Returns the size that the value would have if none of its parts were shared.
    #[inline]
    pub(crate) fn size_bytes(&self) -> usize {
        match self {
            Value::Null | Value::Number(_) => size_of::<Value>(),
            Value::String(bytes) => size_of::<Value>() + bytes.len(),
            _ => size_of::<Value>() + self.nested_bytes(),
        }
    }

    #[inline(never)]
    fn nested_bytes(&self) -> usize {
        match self {
            Value::Null | Value::Number(_) | Value::String(_) => 0,
            Value::Array(items) => items.iter().map(Value::size_bytes).sum(),
            Value::Map(entries) => entries.iter().map(|it| it.name.len() + it.value.size_bytes()).sum(),
            Value::Json(matches) => matches.first.size_bytes() + matches.text.len(),
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Value::Null => 0,
            Value::Number(_) => 1,
            Value::String(_) => 2,
            Value::Array(_) => 3,
            Value::Map(_) => 4,
            Value::Json(matches) => matches.first.rank(),
        }
    }
}

/// Returns the sum of [`Value::size_bytes`] over a row, including its empty cells.
pub fn row_bytes(row: &[Option<Value>]) -> usize {
    let cells = row.iter().map(|cell| cell.as_ref().map_or(size_of::<Value>(), Value::size_bytes));
    size_of::<Row>() + cells.sum::<usize>()
}

pub(super) fn cell(row: &[Option<Value>], column: usize) -> Option<&Value> {
    row.get(column)?.as_ref()
}

pub(super) fn set_cell(row: &mut Row, column: usize, value: Option<Value>) {
    if row.len() <= column {
        row.resize(column + 1, None);
    }
    row[column] = value;
}

/// Replaces -0 with +0, and every NaN with the same NaN, so that equal values have equal bits.
fn canonical(number: f64) -> f64 {
    if number.is_nan() { f64::NAN } else { number + 0.0 }
}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        match (self.plain(), other.plain()) {
            (Value::Number(left), Value::Number(right)) => canonical(*left).total_cmp(&canonical(*right)),
            (Value::String(left), Value::String(right)) => left.cmp(right),
            (Value::Array(left), Value::Array(right)) => left.cmp(right),
            (Value::Map(left), Value::Map(right)) => left.cmp(right),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    #[inline(always)]
    fn eq(&self, other: &Value) -> bool {
        match (self, other) {
            (Value::Number(left), Value::Number(right)) if left == right => true,
            (Value::String(left), Value::String(right)) => left == right,
            _ => self.cmp(other).is_eq(),
        }
    }
}

impl Eq for Value {}

impl Hash for Value {
    #[inline(always)]
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Value::Null => state.write_u8(0),
            Value::Number(number) => canonical(*number).to_bits().hash(state),
            Value::String(bytes) => state.write(bytes),
            Value::Array(items) => hash_nested(items, state),
            Value::Map(entries) => hash_nested(entries, state),
            Value::Json(matches) => hash_nested(&matches.first, state),
        }
    }
}

/// Keeps the recursion out of [`Value::hash`], so that the compiler can inline that method.
#[inline(never)]
fn hash_nested(items: &impl Hash, state: &mut impl Hasher) {
    items.hash(state);
}

/// Formats a number as Redis does in query results. A whole number that fits in an `i64` keeps all its
/// digits. Any other number is formatted as with `%.12g`.
pub fn format_number(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        return (number as i64).to_string();
    }
    if !number.is_finite() {
        return number.to_string().to_ascii_lowercase();
    }
    // The product is off by less than 0.001, so it rounds like the exact one unless it is near a half.
    let decimals = (SIGNIFICANT_DIGITS - 1 - number.abs().log10().floor() as i32).clamp(0, 15) as u32;
    let digits = number.abs() * 10u64.pow(decimals) as f64;
    if (1e11..1e12 - 1.0).contains(&digits) && (digits.fract() - 0.5).abs() > 0.001 {
        let mut text = Vec::with_capacity(24);
        push_fixed(&mut text, number, decimals);
        let mut text = String::from_utf8(text).expect("a number is ASCII");
        text.truncate(trim_fraction(&text).len());
        return text;
    }
    let scientific = format!("{number:.*e}", SIGNIFICANT_DIGITS as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..SIGNIFICANT_DIGITS).contains(&exponent) {
        trim_fraction(&format!("{number:.*}", (SIGNIFICANT_DIGITS - 1 - exponent) as usize)).to_owned()
    } else {
        format!("{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

fn trim_fraction(decimal: &str) -> &str {
    if decimal.contains('.') { decimal.trim_end_matches('0').trim_end_matches('.') } else { decimal }
}
