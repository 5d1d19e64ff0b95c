//! The string type. Integers and short strings are stored in the entry, and long strings in a shared blob.
//! The encoding names match `OBJECT ENCODING` in Redis: `int`, `embstr` (up to 44 bytes) and `raw`.

use super::loan::{change_shared_string, wait_unless_pages_fit};
use super::string_view::{Extent, StringMut};
use super::{Entry, ValueType};
use crate::resp::Reply;
use crate::resp::reply::SHARED_BYTES_MIN;
use aikv_collections::blob::Blob;
use aikv_collections::dict::DictRef;
use aikv_collections::entry::{EntryFlag, NewPayload, Payload, PayloadMut};
use aikv_collections::prefetch_bytes;
use aikv_sys::alloc::headroom::{self, Pressure};
use aikv_sys::util::num;

/// Maximum length of a string stored inline in its entry. Inline storage saves one allocation per string and
/// one cache miss per access.
pub(crate) const INLINE_MAX: usize = 192;
/// The part of a long string that is prefetched. The hardware prefetcher takes over after that.
const PREFETCH_BYTES: usize = 1024;
/// Maximum length reported as `embstr`.
const EMBSTR_MAX: usize = 44;
/// Maximum length of an `i64` in decimal.
const INT_DIGITS_MAX: usize = 20;
/// Marks a string that was modified in place. As in Redis, its encoding is then `raw` regardless of length.
pub(super) const MODIFIED_IN_PLACE: EntryFlag = EntryFlag::A;

/// A buffer for formatting an integer-encoded string as bytes.
#[derive(Default)]
pub struct Digits(itoa::Buffer);

/// Returns the bytes of a string value. The entry must hold a string.
#[inline]
pub fn bytes<'a>(entry: &'a Entry, digits: &'a mut Digits) -> &'a [u8] {
    match entry.payload() {
        Payload::Inline(bytes) => bytes,
        Payload::Blob(blob) => blob.as_slice(),
        Payload::Int(n) => digits.0.format(n).as_bytes(),
        Payload::Object(_) => unreachable!("a string is never stored as an object"),
    }
}

/// Writes the string as a bulk reply. Long strings are shared with the reply instead of copied.
#[inline]
pub fn reply(entry: &Entry, reply: &mut Reply) {
    match entry.payload() {
        Payload::Inline(bytes) => reply.bulk(bytes),
        Payload::Int(n) => reply.bulk_int(n),
        Payload::Blob(blob) if blob.len() >= SHARED_BYTES_MIN => reply_shared(blob, 0..blob.len(), reply),
        Payload::Blob(blob) => reply.bulk(blob.as_slice()),
        Payload::Object(_) => unreachable!("a string is never stored as an object"),
    }
}

/// Returns true if the first of `entries` holds a string outside the entry. The values of a batch are usually
/// alike, so this one check spares small values the cost of [`prefetch_all`].
#[inline]
pub fn is_worth_prefetching(entries: &[Option<DictRef<'_, Entry>>]) -> bool {
    entries.first().copied().flatten().and_then(long_string).is_some()
}

#[inline]
fn long_string(entry: DictRef<'_, Entry>) -> Option<&Blob> {
    if entry.is_cold() || super::entry_type(&entry) != ValueType::String {
        return None;
    }
    if let Payload::Blob(blob) = entry.into_payload() { Some(blob) } else { None }
}

/// Prefetches the strings that are stored outside their entries. The headers come first, because they hold
/// the lengths. A write gains too, because its new value usually takes the memory of the old one.
#[inline(never)]
pub fn prefetch_all<'a>(entries: impl Iterator<Item = DictRef<'a, Entry>> + Clone) {
    let strings = entries.filter_map(long_string);
    for blob in strings.clone() {
        blob.prefetch();
    }
    for bytes in strings.map(Blob::as_slice).filter(|bytes| bytes.len() < SHARED_BYTES_MIN) {
        prefetch_bytes(&bytes[..bytes.len().min(PREFETCH_BYTES)]);
    }
}

/// Returns the length in bytes.
pub fn len(entry: &Entry) -> usize {
    bytes(entry, &mut Digits::default()).len()
}

/// Returns the value as an integer, or `None` if it is not one.
#[inline]
pub fn as_int(entry: &Entry) -> Option<i64> {
    match entry.payload() {
        Payload::Int(n) => Some(n),
        Payload::Inline(bytes) => num::parse_i64(bytes),
        Payload::Blob(blob) => num::parse_i64(blob.as_slice()),
        Payload::Object(_) => unreachable!("a string is never stored as an object"),
    }
}

/// Parses a string that is the canonical decimal form of an `i64`.
#[inline]
pub fn parse_canonical_int(bytes: &[u8]) -> Option<i64> {
    // Most strings are not numbers, and the first byte rejects nearly all of them.
    match bytes.first() {
        Some(b'0'..=b'9' | b'-') if bytes.len() <= INT_DIGITS_MAX => num::parse_i64(bytes),
        _ => None,
    }
}

/// Returns the payload for a new string in its smallest encoding. If `blob` already holds the bytes, a long
/// string shares it instead of copying.
#[inline]
pub fn payload<'a>(bytes: &'a [u8], blob: Option<&Blob>) -> NewPayload<'a, super::Object> {
    if let Some(n) = parse_canonical_int(bytes) {
        return NewPayload::Int(n);
    }
    if bytes.len() <= INLINE_MAX {
        return NewPayload::Inline(bytes);
    }
    NewPayload::Blob(blob.cloned().unwrap_or_else(|| Blob::from_slice(bytes)))
}

/// Returns a payload that never uses the integer encoding, as `INCRBYFLOAT` requires.
pub fn text_payload(bytes: &[u8]) -> NewPayload<'_, super::Object> {
    if bytes.len() <= INLINE_MAX {
        return NewPayload::Inline(bytes);
    }
    NewPayload::Blob(Blob::from_slice(bytes))
}

/// Returns the name for `OBJECT ENCODING`.
pub(crate) fn encoding(entry: &Entry) -> &'static str {
    match entry.payload() {
        Payload::Int(_) => "int",
        Payload::Inline(bytes) if bytes.len() <= EMBSTR_MAX && !entry.flag(MODIFIED_IN_PLACE) => "embstr",
        _ => "raw",
    }
}

/// Replaces the entry's value with a string payload.
#[inline]
pub fn set(entry: &mut Entry, payload: NewPayload<'_, super::Object>) {
    clear_modified_flag(entry);
    entry.set_payload(ValueType::String as u8, payload);
}

/// Clears the modified-in-place flag after the value was replaced.
pub(crate) fn clear_modified_flag(entry: &mut Entry) {
    if entry.flag(MODIFIED_IN_PLACE) {
        entry.set_flag(MODIFIED_IN_PLACE, false);
    }
}

/// Replaces the value with an integer. If the old value has the integer encoding, overwrites it in place.
#[inline]
pub fn set_int(entry: &mut Entry, n: i64) {
    if let PayloadMut::Int(old) = entry.payload_mut() {
        *old = n;
        return;
    }
    set(entry, NewPayload::Int(n));
}

/// Writes a byte range as a bulk reply. A long range is shared with the reply instead of copied, if it covers
/// at least half of the string. A write must copy all of a shared string, which costs more than a small part.
pub fn reply_range(entry: &Entry, range: std::ops::Range<usize>, reply: &mut Reply) {
    match entry.payload() {
        Payload::Blob(blob) if range.len() >= SHARED_BYTES_MIN.max(blob.len() / 2) => {
            reply_shared(blob, range, reply)
        }
        _ => reply.bulk(&bytes(entry, &mut Digits::default())[range]),
    }
}

fn reply_shared(blob: &Blob, range: std::ops::Range<usize>, reply: &mut Reply) {
    match blob.to_output() {
        Some(shared) => reply.bulk_shared(shared.slice(range)),
        None => reply.bulk(&blob.as_slice()[range]),
    }
}

/// Blocks while a snapshot has the string, if there is no room for the pages that a change would save.
#[inline]
pub fn wait_for_room(entry: &Entry, extent: Extent) {
    if !headroom::is_small(extent.max_saved_bytes())
        && let Payload::Blob(blob) = entry.payload()
    {
        wait_unless_pages_fit(blob, extent.max_saved_bytes());
    }
}

/// Returns the bytes that a change in place copies, because another key or a reply shares the string.
#[inline]
pub fn copied_bytes(entry: &Entry) -> usize {
    match entry.payload() {
        Payload::Blob(blob) if blob.is_shared() && blob.readers() == 0 => blob.len(),
        _ => 0,
    }
}

/// Zero-pads the string to at least `len` bytes and calls `change` to modify it in place.
pub fn change<R>(entry: &mut Entry, len: usize, change: impl FnOnce(&mut StringMut<'_>) -> R) -> R {
    let old = self::len(entry);
    let len = len.max(old);
    if len > INLINE_MAX {
        if !matches!(entry.payload(), Payload::Blob(_)) && headroom::pressure() == Pressure::Off {
            // The kernel provides large allocations already zeroed, so the padding need not be written. But
            // a restart writes it, so the memory guard must see it from the start.
            let mut blob = Blob::zeroed(len);
            blob.make_mut()[..old].copy_from_slice(bytes(entry, &mut Digits::default()));
            entry.set_payload(ValueType::String as u8, NewPayload::Blob(blob));
        }
        let blob = make_blob(entry, len);
        if blob.is_shared() {
            return change_shared_string(blob, len, change);
        }
        blob.resize(len);
        return change(&mut StringMut::new(blob.make_mut()));
    }
    if !matches!(entry.payload(), Payload::Inline(bytes) if bytes.len() == len) {
        let mut text = [0u8; INLINE_MAX];
        text[..old].copy_from_slice(bytes(entry, &mut Digits::default()));
        entry.set_payload(ValueType::String as u8, NewPayload::Inline(&text[..len]));
    }
    entry.set_flag(MODIFIED_IN_PLACE, true);
    match entry.payload_mut() {
        PayloadMut::Inline(bytes) => change(&mut StringMut::new(bytes)),
        _ => unreachable!("the string was made inline"),
    }
}

/// Replaces the value with a modified copy. The encoding becomes `raw`, as for an in-place change.
pub fn replace_raw(entry: &mut Entry, bytes: &[u8]) {
    entry.set_payload(ValueType::String as u8, text_payload(bytes));
    entry.set_flag(MODIFIED_IN_PLACE, true);
}

/// Appends to the string and returns the new length.
pub fn append(entry: &mut Entry, tail: &[u8]) -> usize {
    let old = self::len(entry);
    let len = old + tail.len();
    let write_tail = move |string: &mut StringMut<'_>| string.range_mut(old..len).copy_from_slice(tail);
    if len <= INLINE_MAX {
        change(entry, len, write_tail);
        return len;
    }
    let blob = make_blob(entry, len);
    if blob.is_shared() {
        change_shared_string(blob, len, write_tail);
    } else {
        blob.extend_from_slice(tail);
    }
    len
}

/// Returns the string as a blob, converting it to one with the given capacity if necessary.
fn make_blob(entry: &mut Entry, capacity: usize) -> &mut Blob {
    if !matches!(entry.payload(), Payload::Blob(_)) {
        let mut blob = Blob::with_capacity(capacity);
        blob.extend_from_slice(bytes(entry, &mut Digits::default()));
        entry.set_payload(ValueType::String as u8, NewPayload::Blob(blob));
    }
    entry.set_flag(MODIFIED_IN_PLACE, true);
    let PayloadMut::Blob(blob) = entry.payload_mut() else { unreachable!("the string was made a blob") };
    blob
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_copies_the_string_only_if_a_reply_holds_half_of_it() {
        let len = 8 * SHARED_BYTES_MIN;
        for (read_len, is_copied) in [(len / 2 - 1, false), (len / 2, true)] {
            let payload = NewPayload::Blob(Blob::zeroed(len));
            let mut entry = Entry::new(b"key", ValueType::String as u8, payload, None);
            let before = change(&mut entry, 0, |string| string.as_slice().as_ptr());
            let mut reply = Reply::default();
            reply_range(&entry, 0..read_len, &mut reply);
            assert_eq!(
                change(&mut entry, 0, |string| string.as_slice().as_ptr()) != before,
                is_copied,
                "{read_len}"
            );
        }
    }
}
