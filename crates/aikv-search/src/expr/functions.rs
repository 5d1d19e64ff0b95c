//! The built-in functions of expressions.

use super::ExprError;
use super::eval::Evaluation;
use super::time::{self, DateTime};
use crate::aggregate::Value;
use crate::query::lossy;
use aikv_sys::util::num::parse_f64;
use aikv_sys::util::text::lowercase_chars;
use std::ops::RangeInclusive;

/// Redis ignores the pieces of `split` beyond this number.
const MAX_SPLIT_PIECES: usize = 1024;
const DEFAULT_MATCHED_TERMS: usize = 100;
/// The radius that Redis uses for all distances.
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;

keyword_enum! {
    /// A function that an expression can call.
    pub enum Function {
        Abs = "abs",
        Case = "case",
        Ceil = "ceil",
        Contains = "contains",
        Day = "day",
        DayOfMonth = "dayofmonth",
        DayOfWeek = "dayofweek",
        DayOfYear = "dayofyear",
        Exists = "exists",
        Exp = "exp",
        Floor = "floor",
        Format = "format",
        GeoDistance = "geodistance",
        Hour = "hour",
        Log = "log",
        Log2 = "log2",
        Lower = "lower",
        MatchedTerms = "matched_terms",
        Minute = "minute",
        Month = "month",
        MonthOfYear = "monthofyear",
        ParseTime = "parsetime",
        Split = "split",
        Sqrt = "sqrt",
        StartsWith = "startswith",
        StrLen = "strlen",
        SubStr = "substr",
        TimeFormat = "timefmt",
        ToNumber = "to_number",
        ToStr = "to_str",
        Upper = "upper",
        Year = "year",
    }
}

impl Function {
    pub(super) fn arity(self) -> RangeInclusive<usize> {
        match self {
            Function::MatchedTerms => 0..=1,
            Function::TimeFormat => 1..=2,
            Function::Split => 1..=3,
            Function::Format => 1..=u16::MAX as usize,
            Function::Contains | Function::StartsWith | Function::ParseTime => 2..=2,
            Function::GeoDistance => 2..=4,
            Function::Case | Function::SubStr => 3..=3,
            _ => 1..=1,
        }
    }

    /// The parser has checked the number of arguments. `values` is never empty, because the parser gives even
    /// `matched_terms()` a hidden first argument.
    pub(super) fn call(self, values: &[Value], evaluation: &mut Evaluation<'_>) -> Result<Value, ExprError> {
        evaluation
            .count(values.iter().filter_map(Value::as_bytes).map(|it| self.slowness(it) * it.len()).sum())?;
        let args = Arguments { function: self, values };
        let first = &values[0];
        Ok(match self {
            Function::Lower => change_case(first, lowercase_chars, <[u8]>::to_ascii_lowercase),
            Function::Upper => change_case(first, str::to_uppercase, <[u8]>::to_ascii_uppercase),
            Function::Contains => {
                Value::Number(count_occurrences(args.string(0)?, args.string(1)?, evaluation)? as f64)
            }
            Function::StartsWith => Value::from_bool(args.string(0)?.starts_with(args.string(1)?)),
            Function::StrLen => Value::Number(args.string(0)?.len() as f64),
            Function::SubStr => Value::string(substring(args.string(0)?, args.integer(1)?, args.integer(2)?)),
            Function::Split => split(args.string(0)?, args.string_or(1, ",")?, args.string_or(2, " ")?),
            Function::Format => format(args.string(0)?, &values[1..])?,
            Function::ToStr => Value::string(first.to_text().unwrap_or_default()),
            Function::ToNumber => Value::Number(
                first
                    .to_number()
                    .ok_or_else(|| ExprError::ToNumber(lossy(first.as_bytes().unwrap_or_default())))?,
            ),
            Function::GeoDistance => geo_distance(values).ok_or(ExprError::GeoString)?,
            Function::MatchedTerms => matched_terms(first, values.get(1)),
            Function::TimeFormat => {
                let pattern = args.string_or(1, "%FT%TZ")?;
                let time = first.to_number().and_then(DateTime::from_seconds);
                time.and_then(|time| time.format(pattern)).map_or(Value::Null, Value::string)
            }
            Function::ParseTime => optional_integer(time::parse(args.string(0)?, args.string(1)?)),
            _ => self.calculate(first.to_number().unwrap_or(f64::NAN)).map_or(Value::Null, Value::Number),
        })
    }

    /// Returns `None` unless the function takes one number, and has a number as its result for this one.
    #[inline]
    pub(super) fn calculate(self, number: f64) -> Option<f64> {
        Some(match self {
            Function::Abs => number.abs(),
            Function::Ceil => number.ceil(),
            Function::Exp => number.exp(),
            Function::Floor => number.floor(),
            Function::Log => number.ln(),
            Function::Log2 => number.log2(),
            Function::Sqrt => number.sqrt(),
            _ => self.time_part(&DateTime::from_seconds(number).filter(|_| number >= 0.0)?)? as f64,
        })
    }

    /// Returns how many times longer the function takes for an argument than a scan of that argument.
    fn slowness(self, argument: &[u8]) -> usize {
        match self {
            Function::Lower | Function::Upper if !argument.is_ascii() => 8,
            Function::TimeFormat | Function::ParseTime => 32,
            _ => 0,
        }
    }

    fn time_part(self, time: &DateTime) -> Option<i64> {
        Some(match self {
            Function::Minute => time.rounded_down(60),
            Function::Hour => time.rounded_down(3600),
            Function::Day => time.rounded_down(time::SECONDS_PER_DAY),
            Function::Month => time.start_of_month(),
            Function::DayOfWeek => time.day_of_week(),
            Function::DayOfMonth => time.civil().day.into(),
            Function::DayOfYear => time.day_of_year(),
            Function::MonthOfYear => i64::from(time.civil().month) - 1,
            Function::Year => time.civil().year,
            _ => return None,
        })
    }
}

/// The evaluated arguments of a function call.
struct Arguments<'a> {
    function: Function,
    values: &'a [Value],
}

impl<'a> Arguments<'a> {
    fn wrong_type(&self, position: usize) -> ExprError {
        ExprError::ArgumentType { position, function: self.function.name() }
    }

    fn string(&self, position: usize) -> Result<&'a [u8], ExprError> {
        self.values[position].as_bytes().ok_or_else(|| self.wrong_type(position))
    }

    fn string_or(&self, position: usize, default: &'static str) -> Result<&'a [u8], ExprError> {
        if position < self.values.len() { self.string(position) } else { Ok(default.as_bytes()) }
    }

    fn integer(&self, position: usize) -> Result<i64, ExprError> {
        match *self.values[position].plain() {
            Value::Number(number) => Ok(number as i64),
            _ => Err(self.wrong_type(position)),
        }
    }
}

fn optional_integer(number: Option<i64>) -> Value {
    number.map_or(Value::Null, |number| Value::Number(number as f64))
}

fn change_case(value: &Value, of_text: fn(&str) -> String, of_bytes: fn(&[u8]) -> Vec<u8>) -> Value {
    value.as_bytes().map_or(Value::Null, |bytes| match (!bytes.is_ascii()).then(|| str::from_utf8(bytes)) {
        Some(Ok(text)) => Value::string(of_text(text)),
        _ => Value::string(of_bytes(bytes)),
    })
}

/// Counts overlapping occurrences. The worst case is quadratic, so every compared byte is counted.
fn count_occurrences(text: &[u8], part: &[u8], evaluation: &mut Evaluation<'_>) -> Result<usize, ExprError> {
    if part.is_empty() {
        return Ok(text.len() + 1);
    }
    let mut count = 0;
    for window in text.windows(part.len()) {
        let common = window.iter().zip(part).take_while(|(left, right)| left == right).count();
        count += usize::from(common == part.len());
        evaluation.count(common)?;
    }
    Ok(count)
}

/// A negative offset counts from the end. A negative length leaves out that many bytes at the end.
fn substring(text: &[u8], offset: i64, len: i64) -> &[u8] {
    let clamp = |index: i64, size: usize| {
        (if index < 0 { index + size as i64 } else { index }).clamp(0, size as i64) as usize
    };
    let tail = &text[clamp(offset, text.len())..];
    &tail[..clamp(len, tail.len())]
}

fn byte_set(bytes: &[u8]) -> [bool; 256] {
    let mut set = [false; 256];
    for byte in bytes {
        set[usize::from(*byte)] = true;
    }
    set
}

fn split(text: &[u8], separators: &[u8], padding: &[u8]) -> Value {
    let (separators, padding) = (byte_set(separators), byte_set(padding));
    let is_content = |byte: &u8| !padding[usize::from(*byte)];
    let pieces = text.split(|byte| separators[usize::from(*byte)]).filter_map(|piece| {
        Some(Value::string(&piece[piece.iter().position(is_content)?..=piece.iter().rposition(is_content)?]))
    });
    Value::Array(pieces.take(MAX_SPLIT_PIECES).collect())
}

fn format(pattern: &[u8], args: &[Value]) -> Result<Value, ExprError> {
    let (mut bytes, mut args, mut result) = (pattern.iter(), args.iter(), Vec::with_capacity(64));
    while let Some(&byte) = bytes.next() {
        if byte != b'%' {
            result.push(byte);
            continue;
        }
        match bytes.next() {
            Some(b'%') => result.push(b'%'),
            Some(b's') => {
                let text = args.next().ok_or(ExprError::FormatArguments)?.to_text();
                result.extend_from_slice(text.as_deref().unwrap_or(b"(null)"));
            }
            _ => return Err(ExprError::FormatSpecifier),
        }
    }
    Ok(Value::string(result))
}

fn matched_terms(terms: &Value, limit: Option<&Value>) -> Value {
    let limit = limit.and_then(Value::to_number).filter(|limit| *limit >= 1.0);
    let limit = limit.map_or(DEFAULT_MATCHED_TERMS, |limit| limit as usize);
    match terms {
        Value::Array(terms) if !terms.is_empty() => Value::Array(terms.iter().take(limit).cloned().collect()),
        _ => Value::Null,
    }
}

/// Returns the haversine distance in meters. Each point is a string `"lon,lat"` or two numbers.
fn geo_distance(args: &[Value]) -> Option<Value> {
    let mut radians = Vec::new();
    for arg in args {
        if let Some(degrees) = arg.to_number() {
            radians.push(degrees.to_radians());
            continue;
        }
        let parts = arg.as_bytes()?.split(|byte| b", ".contains(byte)).filter(|part| !part.is_empty());
        for part in parts.take(3) {
            radians.push(parse_f64(part)?.to_radians());
        }
    }
    let [lon1, lat1, lon2, lat2] = radians[..] else { return None };
    let haversine = |angle: f64| (angle / 2.0).sin().powi(2);
    let chord = haversine(lat2 - lat1) + lat1.cos() * lat2.cos() * haversine(lon2 - lon1);
    let meters = 2.0 * EARTH_RADIUS_METERS * chord.sqrt().min(1.0).asin();
    Some(Value::Number((meters * 100.0).round() / 100.0))
}
