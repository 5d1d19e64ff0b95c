//! The listpack: a sequence of strings and integers in contiguous bytes, exactly as Redis writes it to RDB
//! files. It encodes small collections and the nodes of quicklists. The functions here work on byte slices or
//! any [`Buffer`] and identify an element by its byte offset.
//!
//! Layout, all little endian: total bytes (`u32`), element count (`u16`, 65535 if unknown), the elements, and
//! the terminator 0xff. Each element ends with its own length (*backlen*), which allows backward traversal.
//!
//! `entry` encodes single elements, `validate` checks untrusted bytes, and `headerless` stores elements
//! without a header or backlen. The functions that read a listpack assume that it is valid, so check external
//! data with [`is_valid`] first. On corrupt input, those functions may panic, but they never read out of
//! bounds.

mod entry;
pub mod headerless;
#[cfg(test)]
mod tests;
mod validate;

pub use entry::{DigitBuffer, ListpackValue};
pub use validate::{is_valid, validate_and_normalize, validate_and_normalize_with};

use crate::buffer::Buffer;
use crate::keys_equal;
use entry::{
    STRING_6, backlen_byte, backlen_size, decode, decode_backlen, element_size, encoded_length, write,
};

/// An empty listpack.
pub const EMPTY: [u8; 7] = [7, 0, 0, 0, 0, 0, END];
/// Maximum size to which a listpack may grow, in bytes (`LISTPACK_MAX_SAFETY_SIZE` in Redis).
pub(crate) const MAX_BYTES: usize = 1 << 30;

/// Offset of the first element.
const HEADER_BYTES: usize = 6;
/// The terminator after the last element.
const END: u8 = 0xff;
/// A marker that the header stores in place of the element count. The elements must then be counted by
/// traversal.
const UNKNOWN_COUNT: u16 = u16::MAX;

/// Returns the number of elements. Takes linear time if the header count is unknown, which happens above
/// 65,534 elements.
#[inline]
pub fn len(lp: &[u8]) -> usize {
    match u16::from_le_bytes([lp[4], lp[5]]) {
        UNKNOWN_COUNT => offsets(lp).count(),
        count => usize::from(count),
    }
}

/// Returns the element count that the header declares, or 0 if `bytes` is shorter than a header. `bytes` need
/// not be a valid listpack.
#[inline]
pub fn declared_len(bytes: &[u8]) -> u16 {
    bytes.get(4..HEADER_BYTES).map_or(0, |count| u16::from_le_bytes([count[0], count[1]]))
}

/// Returns the total size that the listpack's header declares. `bytes` must start with the listpack and may
/// extend past its end.
#[inline]
pub fn total_bytes(bytes: &[u8]) -> usize {
    u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize
}

/// Returns true if there are no elements.
#[inline]
pub fn is_empty(lp: &[u8]) -> bool {
    lp[HEADER_BYTES] == END
}

/// Returns the offset of the terminator. Inserting there appends.
#[inline]
pub fn end(lp: &[u8]) -> usize {
    lp.len() - 1
}

/// Returns the offset of the first element.
#[inline]
pub fn first(lp: &[u8]) -> Option<usize> {
    (!is_empty(lp)).then_some(HEADER_BYTES)
}

/// Returns the offset of the last element.
#[inline]
pub fn last(lp: &[u8]) -> Option<usize> {
    prev(lp, end(lp))
}

/// Returns the offset of the element after the one at `at`.
#[inline]
pub(crate) fn next(lp: &[u8], at: usize) -> Option<usize> {
    let at = after(lp, at);
    (lp[at] != END).then_some(at)
}

/// Returns the offset of the element before the one at `at`. If `at` is the offset of the terminator, returns
/// the offset of the last element.
#[inline]
pub fn prev(lp: &[u8], at: usize) -> Option<usize> {
    if at <= HEADER_BYTES {
        return None;
    }
    let (length, bytes) = decode_backlen(lp, at);
    Some(at - bytes - length)
}

/// Returns the offset just past the element at `at`: the next element or the terminator.
#[inline]
pub fn after(lp: &[u8], at: usize) -> usize {
    at + element_size(lp, at)
}

/// Decodes the element at offset `at`.
#[inline]
pub fn get(lp: &[u8], at: usize) -> ListpackValue<'_> {
    decode(lp, at).0
}

/// Returns the offset of the element at `index`, traversing from the nearer end.
pub fn seek(lp: &[u8], index: usize) -> Option<usize> {
    let count = len(lp);
    if index >= count {
        return None;
    }
    if index <= count / 2 {
        let mut at = HEADER_BYTES;
        for _ in 0..index {
            at = after(lp, at);
        }
        return Some(at);
    }
    let mut at = last(lp)?;
    for _ in index + 1..count {
        at = prev(lp, at)?;
    }
    Some(at)
}

/// Skips up to `count` elements from `at`. Returns the resulting offset and the number skipped.
pub fn advance(lp: &[u8], mut at: usize, count: usize) -> (usize, usize) {
    let mut skipped = 0;
    while skipped < count && lp[at] != END {
        at = after(lp, at);
        skipped += 1;
    }
    (at, skipped)
}

/// Returns the offset of the first element at or after `from` that equals `needle`. Compares only every
/// `stride`th element, so a stride of 2 searches the fields of a hash.
pub fn find(lp: &[u8], from: usize, needle: ListpackValue<'_>, stride: usize) -> Option<usize> {
    match (needle, stride) {
        (ListpackValue::Str(text), 1) if text.len() <= MAX_SHORT_STRING => find_short(lp, from, text, 1),
        (ListpackValue::Str(text), 2) if text.len() <= MAX_SHORT_STRING => find_short(lp, from, text, 2),
        (ListpackValue::Str(text), _) if text.len() <= MAX_SHORT_STRING => find_short(lp, from, text, stride),
        _ => find_any(lp, from, needle, stride),
    }
}

/// Strings up to this length encode their length in the first byte.
const MAX_SHORT_STRING: usize = 63;

/// Implements `find` for a short string by comparing encoded bytes. The strings in a listpack, such as field
/// names, usually differ near the end, so comparing the last eight bytes as one word rejects most elements
/// without a full comparison.
#[inline(always)]
fn find_short(lp: &[u8], mut at: usize, needle: &[u8], stride: usize) -> Option<usize> {
    let (first, len) = (STRING_6 | needle.len() as u8, needle.len());
    let shift_in = |tail: u64, byte: &u8| tail >> 8 | u64::from(*byte) << 56;
    let (mask, needle_tail) = match needle.last_chunk() {
        Some(tail) => (u64::MAX, u64::from_le_bytes(*tail)),
        None => (!(u64::MAX >> (8 * len)), needle.iter().fold(0, shift_in)),
    };
    loop {
        if lp[at] == first {
            let end = at + 1 + len;
            if tail(lp, end) & mask == needle_tail
                && (len <= TAIL_BYTES || keys_equal(&lp[at + 1..end], needle))
            {
                return Some(at);
            }
            // The next offset is computed from the needle's length and not from a byte loaded from the
            // listpack. As long as consecutive elements have that length, the CPU can therefore start on the
            // next element without waiting for a load.
            at = end + 1;
        } else if lp[at] == END {
            return None;
        } else {
            at += element_size(lp, at);
        }
        for _ in 1..stride {
            at += element_size(lp, at);
        }
    }
}

const TAIL_BYTES: usize = size_of::<u64>();

/// Returns the eight bytes before `end`, or 0 if there are fewer.
#[inline(always)]
fn tail(bytes: &[u8], end: usize) -> u64 {
    bytes[..end].last_chunk().map_or(0, |tail| u64::from_le_bytes(*tail))
}

fn find_any(lp: &[u8], from: usize, needle: ListpackValue<'_>, stride: usize) -> Option<usize> {
    let mut at = from;
    while lp[at] != END {
        let (value, size) = decode(lp, at);
        if value == needle {
            return Some(at);
        }
        at += size;
        for _ in 1..stride {
            at += element_size(lp, at);
        }
    }
    None
}

/// Returns the element at `at` and the offset just past it.
#[inline]
pub fn get_with_end_offset(lp: &[u8], at: usize) -> (ListpackValue<'_>, usize) {
    let (value, size) = decode(lp, at);
    (value, at + size)
}

/// Iterates over the offsets of all elements.
pub fn offsets(lp: &[u8]) -> impl Iterator<Item = usize> {
    std::iter::successors(first(lp), |&at| next(lp, at))
}

/// A double-ended iterator over the elements of a listpack.
#[derive(Clone, Debug)]
pub struct ListpackIter<'a> {
    lp: &'a [u8],
    front: usize,
    back: usize,
}

/// Iterates over all elements.
pub fn iter(lp: &[u8]) -> ListpackIter<'_> {
    ListpackIter { lp, front: HEADER_BYTES, back: end(lp) }
}

/// Iterates over the elements in the byte range `front..back`.
pub fn iter_between(lp: &[u8], front: usize, back: usize) -> ListpackIter<'_> {
    ListpackIter { lp, front, back }
}

impl<'a> Iterator for ListpackIter<'a> {
    type Item = ListpackValue<'a>;

    #[inline]
    fn next(&mut self) -> Option<ListpackValue<'a>> {
        if self.front >= self.back {
            return None;
        }
        let (value, size) = decode(self.lp, self.front);
        self.front += size;
        Some(value)
    }
}

impl DoubleEndedIterator for ListpackIter<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.front >= self.back {
            return None;
        }
        self.back = prev(self.lp, self.back)?;
        Some(get(self.lp, self.back))
    }
}

/// Deletes up to `removed` elements starting at offset `at`, and inserts `values` in their place.
pub fn splice(lp: &mut impl Buffer, at: usize, removed: usize, values: &[ListpackValue<'_>]) {
    let bytes = lp.bytes();
    let (tail, removed) = advance(bytes, at, removed);
    let inserted: usize = values.iter().map(encoded_length).sum();
    let bytes = resize_range(lp, at, tail, inserted, removed, values.len());
    let mut to = at;
    for value in values {
        to += write(&mut bytes[to..], value);
    }
}

/// Replaces the byte range `at..tail` with `raw`, which holds encoded elements of another listpack. `removed`
/// is the number of elements in the range, and `count` is the number of elements in `raw`.
pub(crate) fn splice_raw(
    lp: &mut impl Buffer,
    at: usize,
    tail: usize,
    removed: usize,
    raw: &[u8],
    count: usize,
) {
    resize_range(lp, at, tail, raw.len(), removed, count)[at..at + raw.len()].copy_from_slice(raw);
}

/// Returns the encoded elements without header and terminator, as [`splice_raw`] expects them.
pub(crate) fn raw(lp: &[u8]) -> &[u8] {
    &lp[HEADER_BYTES..end(lp)]
}

/// Inserts before the element at `at`, or appends if `at` is [`end`].
pub fn insert(lp: &mut impl Buffer, at: usize, value: ListpackValue<'_>) {
    splice(lp, at, 0, &[value]);
}

/// Adds `value` after the last element.
pub fn append(lp: &mut impl Buffer, value: ListpackValue<'_>) {
    let at = end(lp.bytes());
    splice(lp, at, 0, &[value]);
}

/// Inserts `values` before the first element.
pub fn prepend(lp: &mut impl Buffer, values: &[ListpackValue<'_>]) {
    splice(lp, HEADER_BYTES, 0, values);
}

/// Replaces the element at `at`, in place if the encoded size is unchanged.
#[inline]
pub fn replace(lp: &mut impl Buffer, at: usize, value: ListpackValue<'_>) {
    if encoded_length(&value) == element_size(lp.bytes(), at) {
        write(&mut lp.bytes_mut()[at..], &value);
    } else {
        splice(lp, at, 1, &[value]);
    }
}

/// Appends several values. Cheaper than calling [`append`] for each.
pub(crate) fn extend<'a>(lp: &mut Vec<u8>, values: impl IntoIterator<Item = ListpackValue<'a>>) {
    let mut appender = Appender::new(lp);
    for value in values {
        appender.push(value);
    }
    appender.finish();
}

/// Appends many values to a listpack in a vector and writes the terminator and header only once. The bytes
/// are not a valid listpack until [`Appender::finish`] is called.
#[must_use = "the listpack is invalid until `finish` is called"]
pub struct Appender<'a> {
    lp: &'a mut Vec<u8>,
    count: usize,
}

impl<'a> Appender<'a> {
    /// Removes the terminator and starts appending.
    #[inline]
    pub fn new(lp: &'a mut Vec<u8>) -> Self {
        // An unknown count stays unknown: its marker is the largest `u16`, and `write_header` writes the
        // marker for any count that is at least that large.
        let count = usize::from(u16::from_le_bytes([lp[4], lp[5]]));
        lp.pop();
        Appender { lp, count }
    }

    /// Adds `value` after the last element.
    #[inline]
    pub fn push(&mut self, value: ListpackValue<'_>) {
        let at = self.lp.len();
        self.lp.resize(at + encoded_length(&value), 0);
        write(&mut self.lp[at..], &value);
        self.count += 1;
    }

    /// Writes the terminator and updates the header.
    #[inline]
    pub fn finish(self) {
        self.lp.push(END);
        write_header(self.lp, self.count);
    }
}

/// Replaces the element at `at` by an integer.
#[inline]
pub fn set_int(lp: &mut impl Buffer, at: usize, n: i64) {
    replace(lp, at, ListpackValue::Int(n));
}

/// Deletes `count` elements starting at offset `at`.
pub fn delete(lp: &mut impl Buffer, at: usize, count: usize) {
    splice(lp, at, count, &[]);
}

/// Deletes the elements at the given ascending offsets in a single pass.
pub(crate) fn delete_each(lp: &mut impl Buffer, offsets: &[usize]) {
    let Some(first) = offsets.first() else { return };
    let bytes = lp.bytes();
    let end = end(bytes);
    let mut kept = Vec::new();
    for (i, at) in offsets.iter().enumerate() {
        kept.extend_from_slice(&bytes[after(bytes, *at)..*offsets.get(i + 1).unwrap_or(&end)]);
    }
    splice_raw(lp, *first, end, offsets.len(), &kept, 0);
}

/// Returns true if `additional` bytes can be added without exceeding [`MAX_BYTES`].
pub fn can_grow_by(lp: &[u8], additional: usize) -> bool {
    lp.len().saturating_add(additional) <= MAX_BYTES
}

/// Builds a listpack from `values`.
pub fn from_values<'a>(values: impl IntoIterator<Item = ListpackValue<'a>>) -> Vec<u8> {
    let mut lp = EMPTY.to_vec();
    extend(&mut lp, values);
    lp
}

/// Builds a listpack that alternates between the elements of `firsts` and `seconds`. Each of the two slices
/// holds `pairs` headerless elements.
pub fn from_pairs(firsts: &[u8], seconds: &[u8], pairs: usize) -> Vec<u8> {
    const BACK_LENGTH: usize = 2;
    let mut lp = Vec::with_capacity(EMPTY.len() + firsts.len() + seconds.len() + 2 * pairs * BACK_LENGTH);
    lp.extend_from_slice(&EMPTY[..EMPTY.len() - 1]);
    let (mut first, mut second) = (0, 0);
    for _ in 0..pairs {
        for (from, at) in [(firsts, &mut first), (seconds, &mut second)] {
            let end = headerless::after(from, *at);
            let length = end - *at;
            lp.extend_from_slice(&from[*at..end]);
            let bytes = backlen_size(length);
            for i in (0..bytes).rev() {
                lp.push(backlen_byte(length, bytes, i));
            }
            *at = end;
        }
    }
    lp.push(END);
    write_header(&mut lp, 2 * pairs);
    lp
}

/// Resizes the byte range `at..tail` to `inserted` bytes and updates the header. The element count decreases
/// by `removed` and increases by `added`.
fn resize_range<B: Buffer>(
    lp: &mut B,
    at: usize,
    tail: usize,
    inserted: usize,
    removed: usize,
    added: usize,
) -> &mut [u8] {
    let header = lp.bytes();
    let header_count = u16::from_le_bytes([header[4], header[5]]);
    let bytes = lp.splice(at, tail - at, inserted);
    let count = match header_count {
        // As in Redis, an unknown count stays unknown even if elements are removed.
        UNKNOWN_COUNT => usize::MAX,
        header_count => usize::from(header_count) + added - removed,
    };
    write_header(bytes, count);
    bytes
}

fn write_header(lp: &mut [u8], count: usize) {
    let total = u32::try_from(lp.len()).expect("listpack size exceeds u32");
    lp[..4].copy_from_slice(&total.to_le_bytes());
    lp[4..HEADER_BYTES].copy_from_slice(&u16::try_from(count).unwrap_or(UNKNOWN_COUNT).to_le_bytes());
}
