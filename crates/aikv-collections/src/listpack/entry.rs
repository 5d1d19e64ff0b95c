//! Encoding of one listpack element: an encoding byte and data (the *body*), followed by the length of the
//! body (*backlen*), which is read backward.
//!
//! The first byte selects the encoding:
//!
//! - `0xxxxxxx`: 7-bit unsigned integer.
//! - `10xxxxxx`: string of up to 63 bytes.
//! - `110xxxxx` and one more byte: 13-bit signed integer.
//! - `1110xxxx` and one more byte: string of up to 4095 bytes.
//! - `0xf0`: string with a 4-byte length.
//! - `0xf1` to `0xf4`: integer of 2, 3, 4 or 8 bytes.

use aikv_sys::util::num::parse_i64;

/// A string of up to 63 bytes. The low six bits hold the length.
pub(super) const STRING_6: u8 = 0x80;
const INT_13: u8 = 0xc0;
const STRING_12: u8 = 0xe0;
const STRING_32: u8 = 0xf0;
const INT_16: u8 = 0xf1;
const INT_24: u8 = 0xf2;
const INT_32: u8 = 0xf3;
const INT_64: u8 = 0xf4;
/// Maximum length of an `i64` in decimal.
const MAX_INT_DIGITS: usize = 20;

/// A collection element: an integer or a byte string. A string that is the canonical form of an integer is
/// always stored as an integer, so two values are equal exactly when Redis considers their string forms
/// equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ListpackValue<'a> {
    /// An integer, which clients see as its decimal digits.
    Int(i64),
    /// A string that is not the canonical form of an integer. In a listpack that has not passed through
    /// `validate_and_normalize`, this can also be the text of an integer.
    Str(&'a [u8]),
}

/// Scratch space for formatting an integer, so that any [`ListpackValue`] can be viewed as bytes.
#[derive(Default)]
pub struct DigitBuffer(itoa::Buffer);

impl<'a> ListpackValue<'a> {
    /// Returns the canonical representation of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> ListpackValue<'a> {
        // The first byte rules out most non-numeric strings.
        match bytes.first() {
            Some(b'0'..=b'9' | b'-') if bytes.len() <= MAX_INT_DIGITS => {
                parse_i64(bytes).map_or(ListpackValue::Str(bytes), ListpackValue::Int)
            }
            _ => ListpackValue::Str(bytes),
        }
    }

    /// Returns the value as bytes, formatting an integer into `digits`.
    #[inline]
    pub fn bytes(self, digits: &'a mut DigitBuffer) -> &'a [u8] {
        match self {
            ListpackValue::Int(n) => digits.0.format(n).as_bytes(),
            ListpackValue::Str(bytes) => bytes,
        }
    }

    /// Copies the string form of the value.
    pub fn to_vec(self) -> Vec<u8> {
        self.bytes(&mut DigitBuffer::default()).to_vec()
    }

    /// Returns the length of the string form in bytes.
    pub fn len(self) -> usize {
        match self {
            ListpackValue::Int(_) => self.bytes(&mut DigitBuffer::default()).len(),
            ListpackValue::Str(bytes) => bytes.len(),
        }
    }

    /// Returns true for the empty string.
    pub fn is_empty(self) -> bool {
        matches!(self, ListpackValue::Str(b""))
    }

    /// Returns the integer if the value is the canonical form of one.
    #[inline]
    pub fn as_int(self) -> Option<i64> {
        match self {
            ListpackValue::Int(n) => Some(n),
            ListpackValue::Str(bytes) => match ListpackValue::new(bytes) {
                ListpackValue::Int(n) => Some(n),
                ListpackValue::Str(_) => None,
            },
        }
    }
}

/// Returns the element at `at` and its total encoded size. Decodes the common cases inline: short strings and
/// small integers, whose backlen is one byte.
#[inline(always)]
pub(super) fn decode(lp: &[u8], at: usize) -> (ListpackValue<'_>, usize) {
    let byte = lp[at];
    if byte & 0xc0 == STRING_6 {
        let len = usize::from(byte & 0x3f);
        return (ListpackValue::Str(&lp[at + 1..at + 1 + len]), len + 2);
    }
    if byte < STRING_6 {
        return (ListpackValue::Int(i64::from(byte)), 2);
    }
    if byte & 0xe0 == INT_13 {
        // The highest of the 13 bits is the sign. Shift it to the top of a byte, so that the cast extends it.
        let high = i64::from((byte << 3) as i8) << 5;
        return (ListpackValue::Int(high | i64::from(lp[at + 1])), 3);
    }
    decode_slow(&lp[at..])
}

fn decode_slow(entry: &[u8]) -> (ListpackValue<'_>, usize) {
    let string = |start: usize, len: usize| ListpackValue::Str(&entry[start..start + len]);
    let (value, length) = match entry[0] {
        byte @ STRING_12..STRING_32 => {
            let len = usize::from(byte & 0x0f) << 8 | usize::from(entry[1]);
            (string(2, len), 2 + len)
        }
        STRING_32 => {
            let len = little_endian(&entry[1..5]) as usize;
            (string(5, len), 5 + len)
        }
        byte @ INT_16..=INT_64 => {
            let width = int_width(byte);
            let shift = 64 - 8 * width as u32;
            // One load is faster than a loop, and the shift drops the bytes of the next element.
            let word = entry[1..].first_chunk().map(|word| u64::from_le_bytes(*word));
            let word = word.unwrap_or_else(|| little_endian(&entry[1..1 + width]));
            return (ListpackValue::Int((word << shift) as i64 >> shift), width + 2);
        }
        byte => panic!("invalid listpack encoding byte {byte:#x}"),
    };
    (value, length + backlen_size(length))
}

/// Returns the total encoded size of the element at `at`.
#[inline(always)]
pub(super) fn element_size(lp: &[u8], at: usize) -> usize {
    let byte = lp[at];
    if byte & 0xc0 == STRING_6 {
        return usize::from(byte & 0x3f) + 2;
    }
    if byte < STRING_6 {
        return 2;
    }
    if (INT_13..STRING_12).contains(&byte) {
        return 3;
    }
    if (INT_16..=INT_64).contains(&byte) {
        return 2 + int_width(byte);
    }
    element_size_slow(&lp[at..])
}

fn element_size_slow(entry: &[u8]) -> usize {
    let length = read_body_len(entry).expect("corrupt listpack element");
    length + backlen_size(length)
}

/// Returns the body length of the element at the start of `entry`, or `None` if its encoding is invalid or
/// truncated.
#[inline]
pub(super) fn read_body_len(entry: &[u8]) -> Option<usize> {
    let byte = *entry.first()?;
    Some(match byte {
        0..0x80 => 1,
        STRING_6..INT_13 => 1 + usize::from(byte & 0x3f),
        INT_13..STRING_12 => 2,
        STRING_12..STRING_32 => 2 + (usize::from(byte & 0x0f) << 8 | usize::from(*entry.get(1)?)),
        STRING_32 => 5 + little_endian(entry.get(1..5)?) as usize,
        INT_16..=INT_64 => 1 + int_width(byte),
        _ => return None,
    })
}

#[inline]
fn int_width(byte: u8) -> usize {
    match byte {
        INT_16 => 2,
        INT_24 => 3,
        INT_32 => 4,
        _ => 8,
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

/// Returns the size of the backlen for a body of `length` bytes. As in Redis, a length of 16,383 takes three
/// bytes, although it would fit in two.
#[inline]
pub(super) fn backlen_size(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..16_383 => 2,
        16_383..2_097_151 => 3,
        2_097_151..268_435_455 => 4,
        _ => 5,
    }
}

/// Returns byte `i`, counted from the end, of the backlen that encodes `length`. `bytes` is the size of that
/// backlen.
#[inline]
pub(super) fn backlen_byte(length: usize, bytes: usize, i: usize) -> u8 {
    let more = if i + 1 < bytes { 0x80 } else { 0 };
    (length >> (7 * i) & 0x7f) as u8 | more
}

/// Decodes the backlen that ends at `end`. Returns the body length and the size of the backlen. Each byte of
/// the backlen holds 7 bits of the length, and the last byte holds the lowest bits. Every byte except the
/// first has its top bit set.
#[inline]
pub(super) fn decode_backlen(lp: &[u8], end: usize) -> (usize, usize) {
    let last = lp[end - 1];
    if last & 0x80 == 0 {
        return (usize::from(last), 1);
    }
    let (mut length, mut bytes) = (0, 0);
    loop {
        let byte = lp[end - 1 - bytes];
        length |= usize::from(byte & 0x7f) << (7 * bytes);
        bytes += 1;
        if byte & 0x80 == 0 || bytes == 5 {
            return (length, bytes);
        }
    }
}

/// Returns the total encoded size of a value.
#[inline]
pub(super) fn encoded_length(value: &ListpackValue<'_>) -> usize {
    let length = body_len(value);
    length + backlen_size(length)
}

/// Returns the encoded size of a value without its backlen.
#[inline]
pub(super) fn body_len(value: &ListpackValue<'_>) -> usize {
    match value {
        ListpackValue::Int(n) => match *n {
            0..=127 => 1,
            -4_096..=4_095 => 2,
            -32_768..=32_767 => 3,
            -8_388_608..=8_388_607 => 4,
            -2_147_483_648..=2_147_483_647 => 5,
            _ => 9,
        },
        ListpackValue::Str(bytes) => match bytes.len() {
            len @ 0..64 => 1 + len,
            len @ 64..4_096 => 2 + len,
            len => 5 + len,
        },
    }
}

/// Writes an element at the start of `to` and returns the number of bytes written.
#[inline]
pub(super) fn write(to: &mut [u8], value: &ListpackValue<'_>) -> usize {
    let length = write_body(to, value);
    let bytes = backlen_size(length);
    for i in 0..bytes {
        to[length + bytes - 1 - i] = backlen_byte(length, bytes, i);
    }
    length + bytes
}

/// Writes an element without its backlen and returns the number of bytes written.
#[inline]
pub(super) fn write_body(to: &mut [u8], value: &ListpackValue<'_>) -> usize {
    match value {
        ListpackValue::Int(n) => write_int(to, *n),
        ListpackValue::Str(bytes) => write_string(to, bytes),
    }
}

fn write_int(to: &mut [u8], n: i64) -> usize {
    let (byte, width) = match n {
        0..=127 => {
            to[0] = n as u8;
            return 1;
        }
        -4_096..=4_095 => {
            to[0] = INT_13 | (n >> 8 & 0x1f) as u8;
            to[1] = n as u8;
            return 2;
        }
        -32_768..=32_767 => (INT_16, 2),
        -8_388_608..=8_388_607 => (INT_24, 3),
        -2_147_483_648..=2_147_483_647 => (INT_32, 4),
        _ => (INT_64, 8),
    };
    to[0] = byte;
    to[1..1 + width].copy_from_slice(&n.to_le_bytes()[..width]);
    1 + width
}

fn write_string(to: &mut [u8], bytes: &[u8]) -> usize {
    let len = bytes.len();
    let start = match len {
        0..64 => {
            to[0] = STRING_6 | len as u8;
            1
        }
        64..4_096 => {
            to[0] = STRING_12 | (len >> 8) as u8;
            to[1] = len as u8;
            2
        }
        _ => {
            let len = u32::try_from(len).expect("listpack element size exceeds u32");
            to[0] = STRING_32;
            to[1..5].copy_from_slice(&len.to_le_bytes());
            5
        }
    };
    to[start..start + len].copy_from_slice(bytes);
    start + len
}
