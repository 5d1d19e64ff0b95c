//! The operations that the TTLs of hash fields and of set members have in common. Code that serves both calls
//! a member a *field*. Every entry here must hold a hash or a set.

use super::hash::{self, FieldEntry};
use super::set::{self, Probe};
use super::{Entry, ListpackValue, ValueType, has_type, next_field_expiry};

/// The words with which the commands of a type refer to its fields.
pub struct FieldWords {
    /// The keyword before the number of fields.
    pub keyword: &'static str,
    /// The command that deletes fields.
    pub remove: &'static [u8],
    /// The command that sets the expire time of fields, as Unix time in ms.
    pub expire_at: &'static [u8],
    /// The command that removes the TTLs of fields.
    pub persist: &'static [u8],
}

/// Returns the words for a set or a hash.
pub const fn words(kind: ValueType) -> &'static FieldWords {
    match kind {
        ValueType::Set => &FieldWords {
            keyword: "MEMBERS",
            remove: b"SREM",
            expire_at: b"SPEXPIREAT",
            persist: b"SPERSIST",
        },
        _ => {
            &FieldWords { keyword: "FIELDS", remove: b"HDEL", expire_at: b"HPEXPIREAT", persist: b"HPERSIST" }
        }
    }
}

#[inline]
fn is_set(entry: &Entry) -> bool {
    has_type(entry, ValueType::Set)
}

/// Returns a field, or `None` if it is missing or expired at `now_ms`.
#[inline]
pub fn item<'a>(entry: &'a Entry, now_ms: i64, name: &[u8]) -> Option<FieldEntry<'a>> {
    if is_set(entry) {
        set::view_at(entry, now_ms).item(&Probe::new(name))
    } else {
        hash::view(entry, now_ms).item(name)
    }
}

/// Returns the number of fields that are not expired at `now_ms`.
pub fn live_len(entry: &Entry, now_ms: i64) -> usize {
    if is_set(entry) { set::view_at(entry, now_ms).live_len() } else { hash::view(entry, now_ms).live_len() }
}

/// Iterates over the fields that have a TTL, each with its expire time. Accepts an entry of any type.
pub fn expiries(entry: &Entry) -> impl Iterator<Item = (ListpackValue<'_>, i64)> {
    let items: Box<dyn Iterator<Item = FieldEntry<'_>>> = match next_field_expiry(entry) {
        None => Box::new(std::iter::empty()),
        Some(_) if is_set(entry) => Box::new(set::view(entry).items()),
        Some(_) => Box::new(hash::view_with_expired(entry).iter()),
    };
    items.filter_map(|item| Some((item.field, item.expiry?)))
}

/// Removes a field. Returns false if it does not exist.
pub fn remove(entry: &mut Entry, name: &[u8]) -> bool {
    if is_set(entry) { set::remove(entry, &Probe::new(name)) } else { hash::remove(entry, name) }
}

/// Removes up to `max` fields that are expired at `now_ms`, passing each name to `each`.
pub(crate) fn remove_expired(entry: &mut Entry, now_ms: i64, max: usize, each: &mut dyn FnMut(&[u8])) {
    let remove = if is_set(entry) { set::remove_expired } else { hash::remove_expired };
    remove(entry, now_ms, max, each);
}
