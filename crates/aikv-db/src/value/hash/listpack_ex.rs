//! The `listpackex` encoding of Redis 7.4: a listpack of (field, value, expire time) triples, sorted by
//! expire time. Fields without a TTL come last and store 0.

use super::{EXPIRY_MAX, FieldEntry, FieldTtl};
use crate::value::{CorruptValue, ListpackValue};
use aikv_collections::listpack;

const STRIDE: usize = 3;
/// The stored expire time of a field without a TTL.
const NO_TTL: i64 = 0;

/// Decodes the third element of a triple.
#[inline]
pub(super) fn decode_expiry(value: ListpackValue<'_>) -> Option<i64> {
    value.as_int().filter(|at| *at != NO_TTL)
}

/// Returns the field at byte offset `at`.
#[inline]
pub(super) fn item(bytes: &[u8], at: usize) -> FieldEntry<'_> {
    let mut values = listpack::iter_between(bytes, at, listpack::end(bytes));
    let mut next = || values.next().expect("the listpack holds complete triples");
    FieldEntry { field: next(), value: next(), expiry: decode_expiry(next()) }
}

/// Returns the earliest expire time.
#[inline]
pub(super) fn next_expiry(bytes: &[u8]) -> Option<i64> {
    item(bytes, listpack::first(bytes)?).expiry
}

/// Validates that the expire times are in range and sorted.
pub(super) fn validate(bytes: &[u8]) -> Result<(), CorruptValue> {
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

/// Converts a listpack of (field, value) pairs to triples in which no field has a TTL.
pub(super) fn from_pairs(pairs: &[u8]) -> Box<[u8]> {
    let mut triples = Vec::with_capacity(listpack::len(pairs) / 2 * STRIDE);
    let mut values = listpack::iter(pairs);
    while let (Some(field), Some(value)) = (values.next(), values.next()) {
        triples.extend([field, value, ListpackValue::Int(NO_TTL)]);
    }
    listpack::from_values(triples).into_boxed_slice()
}

/// Updates the field at offset `at`, or inserts a new field if `at` is `None`.
pub(super) fn set(bytes: &mut Box<[u8]>, at: Option<usize>, field: &[u8], value: &[u8], ttl: FieldTtl) {
    let new_expiry = match ttl {
        FieldTtl::Keep => None,
        FieldTtl::Clear => Some(None),
        FieldTtl::At(at) => Some(Some(at)),
    };
    let Some(at) = at else {
        return insert(bytes, ListpackValue::new(field), ListpackValue::new(value), new_expiry.flatten());
    };
    let value_at = listpack::after(bytes, at);
    listpack::replace(bytes, value_at, ListpackValue::new(value));
    if let Some(expiry) = new_expiry {
        set_expiry(bytes, at, expiry);
    }
}

/// Sets or removes the expire time of the field at offset `at`, and moves the field to keep the order.
pub(super) fn set_expiry(bytes: &mut Box<[u8]>, at: usize, expiry: Option<i64>) {
    let expiry_at = listpack::advance(bytes, at, STRIDE - 1).0;
    let old = decode_expiry(listpack::get(bytes, expiry_at));
    if old == expiry {
        return;
    }
    listpack::set_int(bytes, expiry_at, expiry.unwrap_or(NO_TTL));
    let end = listpack::after(bytes, expiry_at);
    if sort_key(expiry) < sort_key(old) {
        let to = insertion_offset(bytes, at, expiry);
        bytes[to..end].rotate_right(end - at);
    } else {
        // The search stops at this field at the latest.
        let to = insertion_offset(bytes, listpack::end(bytes), expiry);
        bytes[at..to].rotate_left(end - at);
    }
}

fn sort_key(expiry: Option<i64>) -> i64 {
    expiry.unwrap_or(i64::MAX)
}

/// Returns the end of the last field before the offset `before` that expires no later than `expiry`. The
/// search runs backward, because a new expire time is usually the latest.
fn insertion_offset(bytes: &[u8], mut before: usize, expiry: Option<i64>) -> usize {
    while let Some(expiry_at) = listpack::prev(bytes, before)
        && sort_key(decode_expiry(listpack::get(bytes, expiry_at))) > sort_key(expiry)
    {
        let field_at = listpack::prev(bytes, expiry_at).and_then(|value_at| listpack::prev(bytes, value_at));
        before = field_at.expect("the listpack holds complete triples");
    }
    before
}

/// Inserts a field in expire time order, after fields with the same time.
fn insert(bytes: &mut Box<[u8]>, field: ListpackValue<'_>, value: ListpackValue<'_>, expiry: Option<i64>) {
    let at = insertion_offset(bytes, listpack::end(bytes), expiry);
    listpack::splice(bytes, at, 0, &[field, value, ListpackValue::Int(expiry.unwrap_or(NO_TTL))]);
}

/// Removes up to `max` fields that are expired at `now_ms`, passing each name to `each`. Returns the number
/// removed.
pub(super) fn remove_expired(
    bytes: &mut Box<[u8]>,
    now_ms: i64,
    max: usize,
    each: &mut dyn FnMut(&[u8]),
) -> usize {
    let Some(first) = listpack::first(bytes) else { return 0 };
    let mut expired = 0;
    let mut values = listpack::iter(bytes);
    while expired < max
        && let (Some(field), Some(_), Some(at)) = (values.next(), values.next(), values.next())
        && decode_expiry(at).is_some_and(|at| at <= now_ms)
    {
        each(field.bytes(&mut listpack::DigitBuffer::default()));
        expired += 1;
    }
    listpack::delete(bytes, first, expired * STRIDE);
    expired
}
