//! Validation of untrusted listpacks from RDB files and RESTORE. The other listpack functions may be used
//! only on bytes that pass this validation.

use super::entry::{
    ListpackValue, STRING_6, backlen_byte, backlen_size, decode, encoded_length, read_body_len,
};
use super::{END, HEADER_BYTES, UNKNOWN_COUNT, from_values, iter};
use std::borrow::Cow;

/// Returns true if the total size, every element and its backlen, the terminator and the element count are
/// valid.
pub fn is_valid(lp: &[u8]) -> bool {
    validate_elements(lp, |_| {}).is_some()
}

/// Validates untrusted bytes and returns them in canonical form, or `None` if they are corrupt. Re-encodes
/// the listpack if it stores an integer as a string, because value comparison relies on the integer encoding.
pub fn validate_and_normalize(lp: &[u8]) -> Option<Cow<'_, [u8]>> {
    validate_and_normalize_with(lp, |_| {})
}

/// Like [`validate_and_normalize`], but also calls `each` with every normalized element. If the listpack is
/// corrupt, `each` may already have been called for the elements before the corruption.
#[inline]
pub fn validate_and_normalize_with<'a>(
    lp: &'a [u8],
    mut each: impl FnMut(ListpackValue<'a>),
) -> Option<Cow<'a, [u8]>> {
    let mut is_canonical = true;
    validate_elements(lp, |value| {
        let value = match value {
            ListpackValue::Str(bytes) => ListpackValue::new(bytes),
            int => {
                each(int);
                return;
            }
        };
        is_canonical &= matches!(value, ListpackValue::Str(_));
        each(value);
    })?;
    if is_canonical {
        return Some(Cow::Borrowed(lp));
    }
    let normalize = |value| match value {
        ListpackValue::Int(n) => ListpackValue::Int(n),
        ListpackValue::Str(bytes) => ListpackValue::new(bytes),
    };
    Some(Cow::Owned(from_values(iter(lp).map(normalize))))
}

/// Traverses untrusted bytes and calls `each` for every element. Returns `None` at the first corruption.
#[inline(always)]
fn validate_elements<'a>(lp: &'a [u8], mut each: impl FnMut(ListpackValue<'a>)) -> Option<()> {
    let (header, rest) = lp.split_first_chunk::<HEADER_BYTES>()?;
    let (&last, elements) = rest.split_last()?;
    if header[..4] != (lp.len() as u64).to_le_bytes()[..4] || last != END {
        return None;
    }
    let (mut at, mut count) = (0, 0usize);
    while at < elements.len() {
        let byte = elements[at];
        // Fast path: nearly all elements are short strings with a one-byte backlen.
        if byte & 0xc0 == STRING_6 {
            let end = at + 1 + usize::from(byte & 0x3f);
            if usize::from(*elements.get(end)?) != end - at {
                return None;
            }
            each(ListpackValue::Str(&elements[at + 1..end]));
            at = end + 1;
        } else {
            at = validate_element(elements, at, &mut each)?;
        }
        count += 1;
    }
    let header_count = u16::from_le_bytes([header[4], header[5]]);
    (header_count == UNKNOWN_COUNT || usize::from(header_count) == count).then_some(())
}

/// Validates and visits an element other than a short string. Returns the offset just past it.
fn validate_element<'a>(
    elements: &'a [u8],
    at: usize,
    each: &mut impl FnMut(ListpackValue<'a>),
) -> Option<usize> {
    let length = read_body_len(&elements[at..])?;
    let bytes = backlen_size(length);
    let after = at.checked_add(length + bytes).filter(|after| *after <= elements.len())?;
    if (0..bytes).any(|i| elements[after - 1 - i] != backlen_byte(length, bytes, i)) {
        return None;
    }
    let value = decode(elements, at).0;
    // Reject an element that does not use the shortest encoding, because replacement and comparison rely on
    // that encoding. No server writes a longer encoding than necessary.
    if encoded_length(&value) != length + bytes {
        return None;
    }
    each(value);
    Some(after)
}
