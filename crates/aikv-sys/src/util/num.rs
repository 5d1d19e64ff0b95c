//! Number parsing and formatting with the exact rules of Redis, which clients depend on: which integer
//! spellings are accepted, and how doubles are printed.

pub use crate::longdouble::LongDouble;
use std::num::NonZeroU32;

/// Maximum length of an `i64` in decimal: a sign and 19 digits.
const MAX_I64_TEXT: usize = 20;

/// Parses a signed 64-bit integer strictly: an optional `-`, but no `+`, leading zeros, whitespace or `-0`.
/// Accepted text is therefore exactly what [`push_i64`] writes, so a string that parses can be stored as an
/// integer and read back unchanged.
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    if text.len() > MAX_I64_TEXT {
        return None;
    }
    let Some(digits) = text.strip_prefix(b"-") else {
        return i64::try_from(parse_u64(text)?).ok();
    };
    match parse_u64(digits)? {
        0 => None,
        magnitude if magnitude <= 1 << 63 => Some((magnitude as i64).wrapping_neg()),
        _ => None,
    }
}

/// Parses an unsigned 64-bit integer strictly: digits only, no leading zeros.
pub fn parse_u64(text: &[u8]) -> Option<u64> {
    match text {
        [] => None,
        [b'0'] => Some(0),
        [b'0', ..] => None,
        _ => digits_value(text),
    }
}

/// Parses an unsigned integer like `strtoull`, which Redis uses for stream IDs. Accepts leading whitespace,
/// `+` and leading zeros, but not a minus sign.
pub fn parse_u64_lax(text: &[u8]) -> Option<u64> {
    let text = &text[text.iter().take_while(|byte| is_space(**byte)).count()..];
    digits_value(text.strip_prefix(b"+").unwrap_or(text))
}

fn digits_value(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }
    let digit = |byte: &u8| Some(u64::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit <= 9);
    // Nineteen digits cannot overflow.
    let (head, tail) = digits.split_at(digits.len().min(19));
    let value = head.iter().try_fold(0u64, |value, byte| Some(value * 10 + digit(byte)?))?;
    tail.iter().try_fold(value, |value, byte| value.checked_mul(10)?.checked_add(digit(byte)?))
}

/// Equivalent to `isspace` in the C locale. Rust's `is_ascii_whitespace` excludes the vertical tab.
pub fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// Parses a double like `strtod` with strict checks. Accepts decimal and hex (`0x1p-3`) notation, and the
/// case-insensitive words `inf` and `infinity`, all with an optional sign. Rejects leading whitespace,
/// trailing characters, NaN, overflow and underflow to zero.
pub fn parse_f64(text: &[u8]) -> Option<f64> {
    let (negative, body) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    // The sign was removed above. Reject a second sign here, because Rust's parser would accept it.
    if matches!(body, [] | [b'-' | b'+', ..]) {
        return None;
    }
    let magnitude = match body {
        [b'0', b'x' | b'X', hex @ ..] => parse_hex_float(hex)?,
        [b'0'..=b'9' | b'.', ..] => parse_decimal(body)?,
        _ if body.eq_ignore_ascii_case(b"inf") || body.eq_ignore_ascii_case(b"infinity") => f64::INFINITY,
        _ => return None,
    };
    Some(if negative { -magnitude } else { magnitude })
}

/// Like [`parse_f64`], but an empty string is 0, leading whitespace is skipped, and out-of-range values
/// become infinity or zero. This matches C code that calls `strtod` and checks only that the entire text was
/// consumed.
pub fn parse_f64_lax(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let text = &text[text.iter().take_while(|byte| is_space(**byte)).count()..];
    let is_decimal = |byte: &u8| matches!(byte, b'0'..=b'9' | b'.' | b'-' | b'+' | b'e' | b'E');
    parse_f64(text).or_else(|| {
        let all_decimal = text.iter().all(is_decimal);
        std::str::from_utf8(text).ok().filter(|_| all_decimal)?.parse().ok()
    })
}

/// Parses a number of up to 15 characters without an exponent. Its digits and their power of ten are exact
/// doubles, so the quotient is correctly rounded (Clinger, 1990).
fn parse_short_decimal(text: &[u8]) -> Option<f64> {
    if text.len() > 15 {
        return None;
    }
    let (mut digits, mut places) = (0, None);
    for (at, byte) in text.iter().enumerate() {
        match byte {
            b'0'..=b'9' => digits = digits * 10 + i64::from(byte - b'0'),
            b'.' if places.is_none() && at > 0 => places = Some(text.len() - at - 1),
            _ => return None,
        }
    }
    Some(digits as f64 / 10_i64.pow(places.unwrap_or(0) as u32) as f64)
}

fn parse_decimal(text: &[u8]) -> Option<f64> {
    if let Some(value) = parse_short_decimal(text) {
        return Some(value);
    }
    let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let mut mantissa = text.iter().take_while(|byte| !matches!(byte, b'e' | b'E'));
    let underflow = value == 0.0 && mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    (value.is_finite() && !underflow).then_some(value)
}

/// Parses a C99 hexadecimal float after its `0x` prefix, rounding to nearest even.
fn parse_hex_float(text: &[u8]) -> Option<f64> {
    let (digits, exponent) = match text.iter().position(|byte| matches!(byte, b'p' | b'P')) {
        Some(at) => (&text[..at], parse_exponent(&text[at + 1..])?),
        None => (text, 0),
    };
    let (mut mantissa, mut scale, mut sticky) = (0u64, exponent, false);
    let (mut seen_point, mut count) = (false, 0);
    for &byte in digits {
        if byte == b'.' && !seen_point {
            seen_point = true;
            continue;
        }
        let digit = u64::from((byte as char).to_digit(16)?);
        count += 1;
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | digit;
            scale -= if seen_point { 4 } else { 0 };
        } else {
            sticky |= digit != 0;
            scale += if seen_point { 0 } else { 4 };
        }
    }
    if count == 0 {
        return None;
    }
    scale_to_f64(mantissa, sticky, scale)
}

/// Parses a decimal exponent with an optional sign. Saturates far outside the range of a double.
fn parse_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let value = digits_value(digits).unwrap_or(u64::MAX).min(1 << 40) as i64;
    Some(if negative { -value } else { value })
}

/// Returns `mantissa * 2^scale` with a single rounding, or `None` on overflow or underflow to zero. `sticky`
/// is true if non-zero bits below the mantissa were dropped.
fn scale_to_f64(mantissa: u64, sticky: bool, scale: i64) -> Option<f64> {
    if mantissa == 0 {
        return Some(0.0);
    }
    let shift = mantissa.leading_zeros();
    let mantissa = mantissa << shift;
    let exponent = scale - i64::from(shift) + 63; // of the leading bit
    if exponent > 1023 {
        return None;
    }
    // A normal double keeps 53 bits. A subnormal keeps fewer, because its lowest bit represents 2^-1074.
    let keep = (exponent + 1075).min(53);
    if keep < 0 {
        return None;
    }
    let drop = (64 - keep) as u32;
    let kept = mantissa.checked_shr(drop).unwrap_or(0);
    let rest = u128::from(mantissa) & ((1u128 << drop) - 1);
    let half = 1u128 << (drop - 1);
    let up = rest > half || (rest == half && (sticky || kept & 1 == 1));
    let rounded = kept + u64::from(up);
    // The exponent and the mantissa are added instead of ORed, so that a carry from rounding the mantissa
    // increments the exponent.
    let biased = if exponent >= -1022 { (exponent + 1022) as u64 } else { 0 };
    let value = f64::from_bits((biased << 52) + rounded);
    (value != 0.0 && value.is_finite()).then_some(value)
}

/// Appends the decimal text of a signed integer.
pub fn push_i64(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Appends the decimal text of an unsigned integer.
pub fn push_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Integers up to this magnitude are printed with all digits. Larger ones use the shortest round-trip form.
const EXACT_INTEGER_LIMIT: f64 = 4_611_686_018_427_387_904.0; // 2^62

/// A double in the format that Redis 7.2 and later use in replies and sorted sets: `nan`, `inf`, `-inf`,
/// `-0`, integers in full, and other values in the shortest round-trip form.
#[derive(Default)]
pub struct DoubleText {
    /// The longest text has a sign, 17 digits and 7 zeros.
    bytes: [u8; 25],
    len: usize,
}

impl DoubleText {
    /// Formats `value` without allocating.
    #[inline]
    pub fn new(value: f64) -> DoubleText {
        let mut text = DoubleText::default();
        text.push_double(value);
        text
    }

    /// Returns the text, which is ASCII.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn push_double(&mut self, value: f64) {
        if value.is_nan() {
            self.push(b"nan");
        } else if value.is_infinite() {
            self.push(if value < 0.0 { b"-inf" } else { b"inf" });
        } else if value == 0.0 {
            self.push(if value.is_sign_negative() { b"-0" } else { b"0" });
        } else if value.abs() <= EXACT_INTEGER_LIMIT && value.trunc() == value {
            self.push(itoa::Buffer::new().format(value as i64).as_bytes());
        } else {
            push_shortest(self, value);
        }
    }

    #[inline]
    fn push(&mut self, part: &[u8]) {
        self.bytes[self.len..][..part.len()].copy_from_slice(part);
        self.len += part.len();
    }

    fn push_zeros(&mut self, count: usize) {
        self.bytes[self.len..][..count].fill(b'0');
        self.len += count;
    }
}

/// Appends the [`DoubleText`] of `value`.
pub fn push_f64(out: &mut Vec<u8>, value: f64) {
    out.extend_from_slice(DoubleText::new(value).as_bytes());
}

/// Like [`push_f64`], but a round integer also gets an exponent, as in `5e+9`, like `fpconv_dtoa` in Redis.
pub fn push_f64_shortest(out: &mut Vec<u8>, value: f64) {
    if !value.is_finite() || value == 0.0 {
        return push_f64(out, value);
    }
    let mut text = DoubleText::default();
    push_shortest(&mut text, value);
    out.extend_from_slice(text.as_bytes());
}

/// Appends a double with `decimals` fractional digits, rounding half to even, like `fixedpoint_d2string` in
/// Redis. Saturates if the scaled value exceeds 64 bits.
pub fn push_fixed(out: &mut Vec<u8>, value: f64, decimals: u32) {
    let unit = 10u64.pow(decimals);
    let scaled = (value * unit as f64).round_ties_even() as i64;
    if scaled < 0 {
        out.push(b'-');
    }
    push_u64(out, scaled.unsigned_abs() / unit);
    push_fraction(out, scaled.unsigned_abs() % unit, unit);
}

/// Appends a decimal point and `fraction / unit`, where `unit` is a power of ten.
fn push_fraction(out: &mut Vec<u8>, fraction: u64, unit: u64) {
    // The leading 1 keeps the zeros after it.
    let point = out.len();
    push_u64(out, unit + fraction);
    out[point] = b'.';
}

/// Appends `mantissa / 2^shift` with at most 17 fractional digits, rounding half to even, and without
/// trailing zeros or an exponent, like `LD_STR_HUMAN` in Redis.
pub(crate) fn push_human(out: &mut Vec<u8>, is_negative: bool, mantissa: u64, shift: NonZeroU32) {
    const UNIT: u128 = 10u128.pow(17);
    // The product is below 2^121, so it rounds to 0 with a shift of 127 as with any larger one.
    let shift = shift.get().min(127);
    let product = u128::from(mantissa) * UNIT;
    let is_odd = product >> shift & 1;
    let scaled = (product + (1 << (shift - 1)) - 1 + is_odd) >> shift;
    if is_negative && scaled > 0 {
        out.push(b'-');
    }
    push_u64(out, (scaled / UNIT) as u64);
    if let fraction @ 1.. = (scaled % UNIT) as u64 {
        push_fraction(out, fraction, UNIT as u64);
        while out.pop_if(|digit| *digit == b'0').is_some() {}
    }
}

/// Appends a finite non-zero double in its shortest round-trip form. An integer uses positional notation if
/// it needs at most 7 trailing zeros. A fraction uses positional notation if it has at most 6 decimals or
/// lies between 10^-3 and 10^4. All other values use scientific notation, such as `1.5e+21`.
fn push_shortest(out: &mut DoubleText, value: f64) {
    if value.is_sign_negative() {
        out.push(b"-");
    }
    let mut buffer = [0u8; 24];
    let (count, scale) = shortest_digits(value.abs(), &mut buffer);
    let digits = &buffer[..count];
    let exponent = scale + count as i32 - 1;
    if scale >= 0 && exponent.abs() < count as i32 + 7 {
        out.push(digits);
        out.push_zeros(scale as usize);
    } else if scale < 0 && (scale > -7 || exponent.abs() < 4) {
        match usize::try_from(count as i32 + scale) {
            Ok(integer_digits) if integer_digits > 0 => {
                out.push(&digits[..integer_digits]);
                out.push(b".");
                out.push(&digits[integer_digits..]);
            }
            _ => {
                out.push(b"0.");
                out.push_zeros((-scale) as usize - count);
                out.push(digits);
            }
        }
    } else {
        out.push(&digits[..1]);
        if count > 1 {
            out.push(b".");
            out.push(&digits[1..]);
        }
        out.push(if exponent < 0 { b"e-" } else { b"e+" });
        out.push(itoa::Buffer::new().format(exponent.unsigned_abs()).as_bytes());
    }
}

/// Writes the shortest round-trip digits of a positive finite double, without leading or trailing zeros.
/// Returns their count and the decimal exponent of the last digit.
fn shortest_digits(value: f64, digits: &mut [u8; 24]) -> (usize, i32) {
    let mut printer = zmij::Buffer::new();
    let text = printer.format_finite(value).as_bytes();
    let (mantissa, exponent) = match text.iter().position(|byte| *byte == b'e') {
        Some(at) => (&text[..at], parse_exponent(&text[at + 1..]).unwrap_or(0) as i32),
        None => (text, 0),
    };
    let (mut count, mut decimals, mut seen_point) = (0, 0, false);
    for &byte in mantissa {
        if byte == b'.' {
            seen_point = true;
            continue;
        }
        decimals += i32::from(seen_point);
        if count > 0 || byte != b'0' {
            digits[count] = byte;
            count += 1;
        }
    }
    let zeros = digits[..count].iter().rev().take_while(|byte| **byte == b'0').count();
    (count - zeros, exponent - decimals + zeros as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::Rng;

    fn text(value: f64) -> String {
        let mut out = Vec::new();
        push_f64(&mut out, value);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn integers_are_strict() {
        for (input, want) in [
            ("0", Some(0)),
            ("-1", Some(-1)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("-9223372036854775809", None),
            ("18446744073709551616", None),
            ("99999999999999999999999", None),
            ("", None),
            ("-", None),
            ("-0", None),
            ("+1", None),
            ("01", None),
            (" 1", None),
            ("1 ", None),
            ("1a", None),
            ("--1", None),
        ] {
            assert_eq!(parse_i64(input.as_bytes()), want, "{input:?}");
        }
        assert_eq!(parse_u64(b"18446744073709551615"), Some(u64::MAX));
        assert_eq!(parse_u64(b"18446744073709551616"), None);
        assert_eq!(parse_u64_lax(b" +007"), Some(7));
        assert_eq!(parse_u64_lax(b"-7"), None);
    }

    #[test]
    fn short_decimals_match_the_general_parser() {
        let mut rng = Rng::from_seed(7);
        for _ in 0..50_000 {
            let text = Vec::from_iter((0..=rng.below(19)).map(|_| b"0012345678999."[rng.below(14) as usize]));
            let text = String::from_utf8(text).unwrap();
            assert_eq!(parse_f64(text.as_bytes()), text.parse().ok(), "{text}");
        }
    }

    #[test]
    fn integers_round_trip() {
        let mut rng = Rng::from_seed(7);
        for _ in 0..10_000 {
            let value = (rng.next_u64() >> rng.below(64)) as i64;
            let mut out = Vec::new();
            push_i64(&mut out, value);
            assert_eq!(parse_i64(&out), Some(value));
        }
    }

    #[test]
    fn doubles_are_read_like_strtod() {
        for (input, want) in [
            ("1", Some(1.0)),
            ("+1.5", Some(1.5)),
            ("-.5", Some(-0.5)),
            ("5.", Some(5.0)),
            ("1e3", Some(1000.0)),
            ("inf", Some(f64::INFINITY)),
            ("-Infinity", Some(f64::NEG_INFINITY)),
            ("+INF", Some(f64::INFINITY)),
            ("0x10", Some(16.0)),
            ("0x1.8p1", Some(3.0)),
            ("-0x.8", Some(-0.5)),
            ("0x1p-1074", Some(5e-324)),
            ("0x0", Some(0.0)),
            ("0x1.fffffffffffff8p0", Some(2.0)),
            ("0x1p1024", None),
            ("0x1p-1076", None),
            ("0x", None),
            ("0x1p", None),
            ("5e-324", Some(5e-324)),
            ("1e-400", None),
            ("1e400", None),
            ("0e999", Some(0.0)),
            ("nan", None),
            (" 1", None),
            ("1 ", None),
            ("", None),
            (".", None),
            ("1e", None),
            ("--1", None),
            ("infx", None),
            ("1_0", None),
        ] {
            assert_eq!(parse_f64(input.as_bytes()), want, "{input:?}");
        }
        assert!(parse_f64(b"-0").unwrap().is_sign_negative());
    }

    #[test]
    fn lax_parser_accepts_empty_and_out_of_range_input() {
        for (input, want) in [
            ("", Some(0.0)),
            ("  1.5", Some(1.5)),
            ("1e400", Some(f64::INFINITY)),
            ("-1e400", Some(f64::NEG_INFINITY)),
            ("1e-400", Some(0.0)),
            ("+inf", Some(f64::INFINITY)),
            ("0x10", Some(16.0)),
            (" ", None),
            ("1 ", None),
            ("nan", None),
            ("--1", None),
            ("e", None),
        ] {
            assert_eq!(parse_f64_lax(input.as_bytes()), want, "{input:?}");
        }
    }

    #[test]
    fn hex_floats_round_once() {
        let mut rng = Rng::from_seed(11);
        for _ in 0..5_000 {
            let mantissa = rng.next_u64() >> rng.below(40);
            // The conversion from `u64` rounds once, and scaling by a power of two is exact.
            let want = mantissa as f64 * 0.25;
            let got = parse_f64(format!("0x{mantissa:x}p-2").as_bytes()).unwrap();
            assert_eq!(got.to_bits(), want.to_bits(), "{mantissa:x}");
        }
    }

    #[test]
    fn doubles_are_written_like_redis() {
        for (value, want) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (-17.25, "-17.25"),
            (0.1, "0.1"),
            (1e-7, "1e-7"),
            (1.5e-7, "1.5e-7"),
            (0.000001, "0.000001"),
            (0.00012345678, "1.2345678e-4"),
            (0.0012345678, "0.0012345678"),
            (1234.12345678, "1234.12345678"),
            (12345.12345678, "1.234512345678e+4"),
            (12345.123456, "12345.123456"),
            (1e18, "1000000000000000000"),
            (4611686018427387904.0, "4611686018427387904"),
            (1e19, "1e+19"),
            (1e21, "1e+21"),
            (12345678901234567e4, "123456789012345670000"),
            (1.7976931348623157e308, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
            (-1.2345678901234567e23, "-123456789012345670000000"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
            (2.2250738585072014, "2.2250738585072014"),
        ] {
            assert_eq!(text(value), want);
        }
    }

    #[test]
    fn fixed_and_human_forms() {
        let fixed = |value| {
            let mut out = Vec::new();
            push_fixed(&mut out, value, 4);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(fixed(0.0), "0.0000");
        assert_eq!(fixed(166_274.151_56), "166274.1516");
        assert_eq!(fixed(0.775), "0.7750");
        assert_eq!(fixed(-1.5), "-1.5000");
        let human = |value: f64| String::from_utf8(LongDouble::from(value).to_string_human()).unwrap();
        assert_eq!(human(13.361_389_338_970_184), "13.36138933897018433");
        assert_eq!(human(0.5), "0.5");
        assert_eq!(human(100.0), "100");
        assert_eq!(human(-0.0), "0");
        assert_eq!(human(-180.0), "-180");
        // Ties round to even, as in the C library.
        assert_eq!(human(f64::powi(2.0, -18)), "0.00000381469726562");
    }

    #[test]
    fn doubles_round_trip() {
        let mut rng = Rng::from_seed(3);
        for _ in 0..20_000 {
            let value = f64::from_bits(rng.next_u64());
            if value.is_finite() {
                let written = text(value);
                assert_eq!(parse_f64(written.as_bytes()), Some(value), "{written}");
            }
        }
    }
}
