//! Listpack elements without a header, terminator or backlen. For callers that track offsets and counts
//! themselves and never traverse backward.

use super::entry::{ListpackValue, STRING_6, body_len, decode, read_body_len, write_body};

/// Returns the encoded size of an element in bytes.
#[inline]
pub fn size(value: ListpackValue<'_>) -> usize {
    body_len(&value)
}

/// Decodes the element at offset `at`.
#[inline]
pub fn get(bytes: &[u8], at: usize) -> ListpackValue<'_> {
    decode(bytes, at).0
}

/// Returns the offset just past the element at `at`.
#[inline]
pub fn after(bytes: &[u8], at: usize) -> usize {
    at + read_body_len(&bytes[at..]).expect("offset must point to an element")
}

/// Writes an element at offset `at`. The caller must have made space for it.
#[inline]
pub fn put(bytes: &mut [u8], at: usize, value: ListpackValue<'_>) {
    write_body(&mut bytes[at..], &value);
}

/// Appends an element.
#[inline]
pub fn push(bytes: &mut Vec<u8>, value: ListpackValue<'_>) {
    match value {
        // Fast path: nearly all elements are short strings.
        ListpackValue::Str(text) if text.len() < 64 => {
            bytes.push(STRING_6 | text.len() as u8);
            bytes.extend_from_slice(text);
        }
        _ => {
            let at = bytes.len();
            bytes.resize(at + size(value), 0);
            put(bytes, at, value);
        }
    }
}

/// Encodes `values` back to back.
pub fn pack<'a>(values: impl Iterator<Item = ListpackValue<'a>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for value in values {
        push(&mut bytes, value);
    }
    bytes
}

/// An iterator over headerless listpack elements.
#[derive(Clone)]
pub struct HeaderlessIter<'a>(&'a [u8]);

/// Iterates over `bytes`, which must contain only headerless elements.
pub fn iter(bytes: &[u8]) -> HeaderlessIter<'_> {
    HeaderlessIter(bytes)
}

impl<'a> Iterator for HeaderlessIter<'a> {
    type Item = ListpackValue<'a>;

    #[inline]
    fn next(&mut self) -> Option<ListpackValue<'a>> {
        if self.0.is_empty() {
            return None;
        }
        let value = get(self.0, 0);
        self.0 = &self.0[after(self.0, 0)..];
        Some(value)
    }
}
