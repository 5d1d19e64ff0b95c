//! The `listpackex` encoding of Redis: a listpack of (field, value, expire time) triples for a hash, or of
//! (member, expire time) pairs for a set, sorted by expire time. Those without a TTL come last and store 0.
//! A member is treated as a field with an empty value, and `STRIDE` is [`HASH`] or [`SET`].

use super::hash::{EXPIRY_MAX, FieldEntry, FieldTtl};
use crate::value::packed::{self, Tag};
use crate::value::{CorruptValue, ListpackValue};
use aikv_collections::buffer::Buffer;
use aikv_collections::listpack;

/// The number of listpack elements per field, and per member.
pub(super) const HASH: usize = 3;
pub(super) const SET: usize = 2;
/// The stored expire time of a field without a TTL.
const NO_TTL: i64 = 0;

#[inline]
fn decode_expiry(value: ListpackValue<'_>) -> Option<i64> {
    value.as_int().filter(|at| *at != NO_TTL)
}

/// Decodes the field at which `values` stands.
#[inline]
pub(super) fn next_item<'a, const STRIDE: usize>(
    values: &mut listpack::ListpackIter<'a>,
) -> Option<FieldEntry<'a>> {
    let field = values.next()?;
    let value = if STRIDE == HASH { values.next()? } else { ListpackValue::Str(b"") };
    Some(FieldEntry { field, value, expiry: decode_expiry(values.next()?) })
}

/// Returns the field at byte offset `at`.
#[inline]
pub(super) fn item<const STRIDE: usize>(bytes: &[u8], at: usize) -> FieldEntry<'_> {
    let mut values = listpack::iter_between(bytes, at, listpack::end(bytes));
    next_item::<STRIDE>(&mut values).expect("the listpack holds complete fields")
}

/// Returns the earliest expire time.
#[inline]
pub(super) fn next_expiry<const STRIDE: usize>(bytes: &[u8]) -> Option<i64> {
    item::<STRIDE>(bytes, listpack::first(bytes)?).expiry
}

/// Validates that the expire times are in range and sorted.
pub(super) fn validate<const STRIDE: usize>(bytes: &[u8]) -> Result<(), CorruptValue> {
    let mut before = i64::MIN;
    for value in listpack::iter(bytes).skip(STRIDE - 1).step_by(STRIDE) {
        let rank = match value {
            ListpackValue::Int(NO_TTL) => i64::MAX,
            ListpackValue::Int(at @ 1..=EXPIRY_MAX) => at,
            _ => return Err(CorruptValue),
        };
        if rank < before {
            return Err(CorruptValue);
        }
        before = rank;
    }
    Ok(())
}

/// Encodes fields that are sorted by expire time, without a tag.
pub(super) fn pack<'a, const STRIDE: usize>(items: impl Iterator<Item = FieldEntry<'a>>) -> Vec<u8> {
    packed::build_listpack(|lp| {
        for item in items {
            lp.push(item.field);
            if STRIDE == HASH {
                lp.push(item.value);
            }
            lp.push(ListpackValue::Int(item.expiry.unwrap_or(NO_TTL)));
        }
    })
}

/// Appends the tag of this encoding to a listpack.
pub(super) fn with_tag(mut lp: Vec<u8>) -> Vec<u8> {
    lp.push((Tag::LISTPACK | Tag::FIELD_TTLS).bits());
    lp
}

/// Updates the hash field at offset `at`, or inserts a new field if `at` is `None`.
pub(super) fn set(lp: &mut impl Buffer, at: Option<usize>, field: &[u8], value: &[u8], ttl: FieldTtl) {
    let new_expiry = ttl.new_expiry();
    let Some(at) = at else {
        return insert::<HASH>(
            lp,
            ListpackValue::new(field),
            ListpackValue::new(value),
            new_expiry.flatten(),
        );
    };
    let value_at = listpack::after(lp.bytes(), at);
    listpack::replace(lp, value_at, ListpackValue::new(value));
    if let Some(expiry) = new_expiry {
        set_expiry::<HASH>(lp, at, expiry);
    }
}

/// Sets or removes the expire time of the field at offset `at`, and moves the field to keep the order.
pub(super) fn set_expiry<const STRIDE: usize>(lp: &mut impl Buffer, at: usize, expiry: Option<i64>) {
    let bytes = lp.bytes();
    let expiry_at = listpack::advance(bytes, at, STRIDE - 1).0;
    let old = decode_expiry(listpack::get(bytes, expiry_at));
    if old == expiry {
        return;
    }
    listpack::set_int(lp, expiry_at, expiry.unwrap_or(NO_TTL));
    let bytes = lp.bytes_mut();
    let end = listpack::after(bytes, expiry_at);
    if sort_key(expiry) < sort_key(old) {
        let to = insertion_offset::<STRIDE>(bytes, at, expiry);
        bytes[to..end].rotate_right(end - at);
    } else {
        // The search stops at this field at the latest.
        let to = insertion_offset::<STRIDE>(bytes, listpack::end(bytes), expiry);
        bytes[at..to].rotate_left(end - at);
    }
}

pub(super) fn sort_key(expiry: Option<i64>) -> i64 {
    expiry.unwrap_or(i64::MAX)
}

/// Returns the end of the last field before the offset `before` that expires no later than `expiry`. The
/// search runs backward, because a new expire time is usually the latest.
fn insertion_offset<const STRIDE: usize>(bytes: &[u8], mut before: usize, expiry: Option<i64>) -> usize {
    while let Some(expiry_at) = listpack::prev(bytes, before)
        && sort_key(decode_expiry(listpack::get(bytes, expiry_at))) > sort_key(expiry)
    {
        let field_at = (1..STRIDE).try_fold(expiry_at, |at, _| listpack::prev(bytes, at));
        before = field_at.expect("the listpack holds complete fields");
    }
    before
}

/// Inserts a field in expire time order, after fields with the same time.
pub(super) fn insert<const STRIDE: usize>(
    lp: &mut impl Buffer,
    field: ListpackValue<'_>,
    value: ListpackValue<'_>,
    expiry: Option<i64>,
) {
    let at = insertion_offset::<STRIDE>(lp.bytes(), listpack::end(lp.bytes()), expiry);
    let mut values = [field, value, value];
    values[STRIDE - 1] = ListpackValue::Int(expiry.unwrap_or(NO_TTL));
    listpack::splice(lp, at, 0, &values[..STRIDE]);
}

/// Removes up to `max` fields that are expired at `now_ms`, passing each name to `each`. Returns the number
/// removed.
pub(super) fn remove_expired<const STRIDE: usize>(
    lp: &mut impl Buffer,
    now_ms: i64,
    max: usize,
    each: &mut dyn FnMut(&[u8]),
) -> usize {
    let bytes = lp.bytes();
    let Some(first) = listpack::first(bytes) else { return 0 };
    let mut expired = 0;
    let mut values = listpack::iter(bytes);
    while expired < max
        && let Some(item) = next_item::<STRIDE>(&mut values).filter(|item| item.is_expired(now_ms))
    {
        each(item.field.bytes(&mut listpack::DigitBuffer::default()));
        expired += 1;
    }
    listpack::delete(lp, first, expired * STRIDE);
    expired
}
