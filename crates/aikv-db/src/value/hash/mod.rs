//! The hash type. A small hash with short fields is stored either as a listpack or as a *shaped* hash. A
//! shaped hash stores only its values and shares its field names with other hashes. Setting a TTL on a field
//! converts a small hash to `listpackex`. A larger hash uses a hash table and never converts back.
//! Each packed encoding can stand in for a small table; see [`packed`].
//!
//! Read hashes through [`view`], which hides fields that are expired at the given time; [`remove_expired`]
//! deletes them. The functions that modify a hash treat expired fields like any other, so a write command
//! must remove the expired fields first. A stored hash changes only inside `Keyspace::modify_fields`.
//!
//! `shape` has the shared lists of field names, and `shaped` the encoding that uses them. A shaped hash is
//! reported and saved as a listpack, unless it is a stand-in.

mod shape;
mod shaped;
#[cfg(test)]
mod tests;

pub use shape::shape_count;
pub use shaped::ShapedHash;

use super::expiring_table::ExpiringTable;
use super::listpack_ex::{self, HASH};
use super::packed::{self, DuplicateChecker, Tag, TaggedBuffer};
use super::{CorruptValue, Entry, ListpackValue, NewKey, Object, ValueType};
use crate::resp::Args;
use aikv_collections::dict;
use aikv_collections::dict::CursorScope;
use aikv_collections::element::HashField;
use aikv_collections::entry::{NewPayload, PayloadMut};
use aikv_collections::hash::hash_bytes;
use aikv_collections::listpack::{self, DigitBuffer, headerless};
use aikv_sys::util::rng::Rng;
use shape::Shape;
use shaped::ShapedBuilder;
use std::collections::HashSet;

/// The latest field expire time that an RDB file can store. The format allows 48 bits of Unix time in ms,
/// which last until the year 10889.
pub const EXPIRY_MAX: i64 = (1 << 48) - 1;
/// Maximum number of attempts to pick an unexpired field at random. If every attempt hits an expired field,
/// `HashView::random` falls back to a linear scan.
pub(super) const RANDOM_TRIES: u32 = 100;
/// [`set_expiries`] encodes a whole packed hash for at least this many fields, and this fraction (1/n) of it.
const REPACK_MIN_FIELDS: usize = 4;

/// The hash table encoding of a hash.
pub type FieldTable = ExpiringTable<HashField>;

/// The thresholds at which a hash converts to a hash table (the `hash-max-listpack-*` options).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashLimits {
    /// The most fields that a compact hash may have.
    pub max_listpack_entries: usize,
    /// Maximum length of a listpack field or value, in bytes.
    pub max_listpack_value: usize,
}

/// The effect on a field's TTL when its value is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldTtl {
    /// The field keeps its expire time, if it has one.
    Keep,
    /// The field becomes persistent, as with HSET.
    Clear,
    /// Expire at this Unix time in ms.
    At(i64),
}

impl FieldTtl {
    /// Returns the expire time that the field gets, or `None` if the field keeps its own.
    pub(super) fn new_expiry(self) -> Option<Option<i64>> {
        match self {
            FieldTtl::Keep => None,
            FieldTtl::Clear => Some(None),
            FieldTtl::At(at) => Some(Some(at)),
        }
    }
}

/// A hash field with its value and expire time, or a set member, whose value is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FieldEntry<'a> {
    /// The name of the field.
    pub field: ListpackValue<'a>,
    /// The value that is stored under the name.
    pub value: ListpackValue<'a>,
    /// Unix time in ms, or `None` if the field has no TTL.
    pub expiry: Option<i64>,
}

impl FieldEntry<'_> {
    #[inline]
    pub(super) fn is_expired(&self, now_ms: i64) -> bool {
        self.expiry.is_some_and(|at| at <= now_ms)
    }
}

/// A borrowed hash in its internal encoding. [`HashView::is_table`] can be true for each of them.
#[derive(Clone, Copy)]
pub enum HashRepr<'a> {
    /// Alternating fields and values.
    Listpack(&'a [u8]),
    /// Values only. Reported and saved as a listpack.
    Shaped(ShapedHash<'a>),
    /// Triples of field, value and expire time, sorted by that time. Fields without a TTL store 0 and come
    /// last.
    ListpackEx(&'a [u8]),
    /// A hash table of fields.
    Table(&'a FieldTable),
}

/// A read-only view of a hash. The view hides the fields that are expired at a given time.
#[derive(Clone, Copy)]
pub struct HashView<'a> {
    repr: HashRepr<'a>,
    tag: Tag,
    now_ms: i64,
}

/// Returns a view of the hash in `entry`, which must hold a hash, as of `now_ms` (Unix time in ms).
#[inline]
pub fn view(entry: &Entry, now_ms: i64) -> HashView<'_> {
    if let Some(Object::Hash(table)) = entry.object() {
        return HashView { repr: HashRepr::Table(table), tag: Tag::empty(), now_ms };
    }
    let bytes = packed::bytes(entry).expect("a hash is packed or a table");
    if let Some(shaped) = ShapedHash::new(bytes) {
        let tag = if shaped.is_stand_in() { Tag::STAND_IN } else { Tag::empty() };
        return HashView { repr: HashRepr::Shaped(shaped), tag, now_ms };
    }
    let (lp, tag) = packed::split_tag(bytes);
    let repr = if tag.contains(Tag::FIELD_TTLS) { HashRepr::ListpackEx(lp) } else { HashRepr::Listpack(lp) };
    HashView { repr, tag, now_ms }
}

/// Like [`view`], but hides no field.
#[inline]
pub fn view_with_expired(entry: &Entry) -> HashView<'_> {
    view(entry, i64::MIN)
}

/// An iterator over all fields, including expired ones.
enum FieldIter<'a> {
    Listpack(listpack::ListpackIter<'a>),
    Shaped(headerless::HeaderlessIter<'a>, headerless::HeaderlessIter<'a>),
    ListpackEx(listpack::ListpackIter<'a>),
    Table(dict::DictIter<'a, HashField>),
}

impl<'a> Iterator for FieldIter<'a> {
    type Item = FieldEntry<'a>;

    #[inline]
    fn next(&mut self) -> Option<FieldEntry<'a>> {
        match self {
            FieldIter::Listpack(values) => {
                let field = values.next()?;
                Some(FieldEntry { field, value: values.next()?, expiry: None })
            }
            FieldIter::Shaped(names, values) => {
                let field = names.next()?;
                Some(FieldEntry { field, value: values.next()?, expiry: None })
            }
            FieldIter::ListpackEx(values) => listpack_ex::next_item::<HASH>(values),
            FieldIter::Table(fields) => {
                let field = fields.next()?;
                let (expiry, (name, value)) = (field.expiry(), field.into_pair());
                Some(FieldEntry { field: ListpackValue::Str(name), value: ListpackValue::Str(value), expiry })
            }
        }
    }
}

impl<'a> HashView<'a> {
    /// Returns the internal encoding, for serialization.
    pub fn repr(self) -> HashRepr<'a> {
        self.repr
    }

    /// Returns the number of fields, including expired ones, as `HLEN` does.
    #[inline]
    pub fn len(self) -> usize {
        match self.repr {
            HashRepr::Listpack(bytes) => listpack::len(bytes) / 2,
            HashRepr::Shaped(shaped) => shaped.shape().len(),
            HashRepr::ListpackEx(bytes) => listpack::len(bytes) / 3,
            HashRepr::Table(table) => table.len(),
        }
    }

    /// Returns true if there are no fields, not even expired ones.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the number of unexpired fields.
    pub fn live_len(self) -> usize {
        let expired = match self.repr {
            _ if !self.has_expired_fields() => 0,
            HashRepr::Listpack(_) | HashRepr::Shaped(_) => 0,
            HashRepr::ListpackEx(_) => self.items().take_while(|item| self.is_expired(item)).count(),
            HashRepr::Table(table) => table.count_expired(self.now_ms),
        };
        self.len() - expired
    }

    /// Returns true if the hash is reported and saved as a hash table, as it would be in Redis.
    #[inline]
    pub fn is_table(self) -> bool {
        matches!(self.repr, HashRepr::Table(_)) || self.is_stand_in()
    }

    #[inline]
    fn is_stand_in(self) -> bool {
        self.tag.contains(Tag::STAND_IN)
    }

    /// Returns the bytes that the hash itself stores, or `None` for a real table.
    #[inline]
    fn packed_bytes(self) -> Option<&'a [u8]> {
        match self.repr {
            HashRepr::Listpack(bytes) | HashRepr::ListpackEx(bytes) => Some(bytes),
            HashRepr::Shaped(shaped) => Some(shaped.values()),
            HashRepr::Table(_) => None,
        }
    }

    /// Returns the name for `OBJECT ENCODING`.
    pub(crate) fn encoding(self) -> &'static str {
        match self.repr {
            _ if self.is_table() => "hashtable",
            HashRepr::ListpackEx(_) => "listpackex",
            _ => "listpack",
        }
    }

    /// Returns the earliest expire time of any field, including expired ones.
    #[inline]
    pub fn next_expiry(self) -> Option<i64> {
        match self.repr {
            HashRepr::Listpack(_) | HashRepr::Shaped(_) => None,
            HashRepr::ListpackEx(bytes) => listpack_ex::next_expiry::<HASH>(bytes),
            HashRepr::Table(table) => table.next_expiry(),
        }
    }

    /// Returns true if the earliest expire time among the stored fields has passed.
    #[inline]
    pub fn has_expired_fields(self) -> bool {
        self.next_expiry().is_some_and(|at| at <= self.now_ms)
    }

    /// Returns the value of a field, or `None` if it is missing or expired.
    #[inline]
    pub fn get(self, field: &[u8]) -> Option<ListpackValue<'a>> {
        match self.repr {
            HashRepr::Shaped(shaped) => shaped.position(field).map(|field_index| shaped.value(field_index)),
            _ => self.item(field).map(|item| item.value),
        }
    }

    /// Returns a field with its value and expire time, or `None` if it is missing or expired.
    #[inline]
    pub fn item(self, field: &[u8]) -> Option<FieldEntry<'a>> {
        let item = match self.repr {
            HashRepr::Listpack(bytes) => {
                let at = find(bytes, field, 2)?;
                let value = listpack::get(bytes, listpack::after(bytes, at));
                FieldEntry { field: listpack::get(bytes, at), value, expiry: None }
            }
            HashRepr::Shaped(shaped) => {
                let field_index = shaped.position(field)?;
                FieldEntry { field: shaped.name(field_index), value: shaped.value(field_index), expiry: None }
            }
            HashRepr::ListpackEx(bytes) => listpack_ex::item::<HASH>(bytes, find(bytes, field, 3)?),
            HashRepr::Table(table) => {
                let found = table.get(hash_bytes(field), field)?;
                let (expiry, (name, value)) = (found.expiry(), found.into_pair());
                FieldEntry { field: ListpackValue::Str(name), value: ListpackValue::Str(value), expiry }
            }
        };
        (!self.is_expired(&item)).then_some(item)
    }

    /// Returns [`HashView::item`] of each field. Clients often name fields in the order in which they are
    /// stored, so a lookup in a `listpackex` first tries the field after the previous one.
    pub fn items_of<'f>(
        self,
        fields: impl Iterator<Item = &'f [u8]>,
    ) -> impl Iterator<Item = Option<FieldEntry<'a>>> {
        let mut next = None;
        fields.map(move |field| {
            let HashRepr::ListpackEx(bytes) = self.repr else { return self.item(field) };
            let is_match = |at: &usize| {
                *at < listpack::end(bytes) && listpack::get(bytes, *at) == ListpackValue::new(field)
            };
            let at = next.filter(is_match).or_else(|| find(bytes, field, 3))?;
            next = Some(listpack::advance(bytes, at, 3).0);
            Some(listpack_ex::item::<HASH>(bytes, at)).filter(|item| !self.is_expired(item))
        })
    }

    /// Iterates over the unexpired fields.
    pub fn iter(self) -> impl Iterator<Item = FieldEntry<'a>> {
        let hiding = self.has_expired_fields();
        self.items().filter(move |item| !hiding || !self.is_expired(item))
    }

    /// Returns a uniformly random unexpired field.
    pub fn random(self, rng: &mut Rng) -> Option<FieldEntry<'a>> {
        let tries = if self.has_expired_fields() { RANDOM_TRIES } else { 1 };
        for _ in 0..tries {
            let item = self.random_including_expired(rng)?;
            if !self.is_expired(&item) {
                return Some(item);
            }
        }
        let index = rng.below(self.live_len() as u64) as usize;
        self.iter().nth(index)
    }

    /// Calls `each` for `count` distinct random fields, or for all fields if there are fewer.
    pub fn sample(self, count: usize, rng: &mut Rng, each: &mut dyn FnMut(FieldEntry<'a>)) {
        let len = self.live_len();
        match self.repr {
            HashRepr::Table(_) if count < len / 3 => {
                let mut seen = HashSet::with_capacity(count);
                while seen.len() < count {
                    let Some(item) = self.random(rng) else { return };
                    let ListpackValue::Str(name) = item.field else { return };
                    if seen.insert(name.as_ptr()) {
                        each(item);
                    }
                }
            }
            _ => super::sample_in_order(self.iter(), len, count, rng, each),
        }
    }

    /// Calls `each` for some fields from `cursor` and returns the next cursor; see `Dict::scan_checked`.
    /// Unless the hash is a hash table, one call visits all fields.
    pub fn scan(self, cursor: u64, count: usize, each: &mut dyn FnMut(FieldEntry<'_>)) -> u64 {
        let HashRepr::Table(table) = self.repr else {
            for item in self.iter() {
                each(item);
            }
            return 0;
        };
        table.scan_checked(cursor, CursorScope::Table, count, &mut |field| {
            let (name, value) = (ListpackValue::Str(field.name()), ListpackValue::Str(field.value()));
            let item = FieldEntry { field: name, value, expiry: field.expiry() };
            if !self.is_expired(&item) {
                each(item);
            }
        })
    }

    #[inline]
    fn is_expired(self, item: &FieldEntry<'_>) -> bool {
        item.is_expired(self.now_ms)
    }

    fn items(self) -> FieldIter<'a> {
        match self.repr {
            HashRepr::Listpack(bytes) => FieldIter::Listpack(listpack::iter(bytes)),
            HashRepr::Shaped(shaped) => {
                let (names, values) = shaped.names_and_values();
                FieldIter::Shaped(names, values)
            }
            HashRepr::ListpackEx(bytes) => FieldIter::ListpackEx(listpack::iter(bytes)),
            HashRepr::Table(table) => FieldIter::Table(table.iter()),
        }
    }

    fn random_including_expired(self, rng: &mut Rng) -> Option<FieldEntry<'a>> {
        match self.repr {
            HashRepr::Table(table) => {
                let found = table.random(&mut || rng.next_u64())?;
                let (expiry, (name, value)) = (found.expiry(), found.into_pair());
                Some(FieldEntry { field: ListpackValue::Str(name), value: ListpackValue::Str(value), expiry })
            }
            _ => {
                let index = rng.below(self.len() as u64) as usize;
                self.items().nth(index)
            }
        }
    }
}

/// Prefetches the memory that a lookup of `field` touches in a packed hash. This function reads the end of
/// `bytes` to identify the encoding, so that part should already be in the CPU cache.
#[inline]
pub(super) fn prefetch(bytes: &[u8], field: &[u8]) {
    match ShapedHash::new(bytes) {
        Some(shaped) => shaped.prefetch(field),
        None => packed::prefetch(bytes),
    }
}

fn find(lp: &[u8], field: &[u8], stride: usize) -> Option<usize> {
    listpack::find(lp, listpack::first(lp)?, ListpackValue::new(field), stride)
}

/// Returns the payload of an empty hash.
pub fn empty() -> NewPayload<'static, Object> {
    NewPayload::Inline(&listpack::EMPTY)
}

/// Converts to a hash table or its stand-in in advance if the new fields would not fit in a listpack.
/// `fields` is their number, and `strings` yields their names and values. Redis: `hashTypeTryConversion`.
pub fn prepare<'a>(
    entry: &mut Entry,
    limits: &HashLimits,
    fields: usize,
    strings: impl Iterator<Item = &'a [u8]>,
) {
    let Some(bytes) = view_with_expired(entry).packed_bytes() else { return };
    let (sum, longest) =
        strings.fold((0, 0), |(sum, longest), text| (sum + text.len(), text.len().max(longest)));
    if fields <= limits.max_listpack_entries
        && longest <= limits.max_listpack_value
        && listpack::can_grow_by(bytes, sum)
    {
        return;
    }
    if packed::can_stand_in(limits.max_listpack_entries, fields, sum) {
        make_stand_in_or_table(entry, limits);
    } else {
        make_table(entry);
    }
}

/// Makes a small hash a stand-in, and any other a table. Must follow each change that sets a field of a
/// stand-in, which may have grown.
fn make_stand_in_or_table(entry: &mut Entry, limits: &HashLimits) {
    let hash = view_with_expired(entry);
    let Some(bytes) = hash.packed_bytes() else { return };
    if !packed::can_stand_in(limits.max_listpack_entries, hash.len(), bytes.len()) {
        make_table(entry);
    } else if !hash.is_stand_in() {
        tag_as_stand_in(entry);
    }
}

fn tag_as_stand_in(entry: &mut Entry) {
    match view_with_expired(entry).repr {
        HashRepr::Shaped(_) => shaped::tag_as_stand_in(entry),
        _ => packed::tag_as_stand_in(entry),
    }
}

/// Gives a packed hash other bytes, in any packed encoding. A stand-in stays one.
fn replace_packed(entry: &mut Entry, bytes: &[u8]) {
    let is_stand_in = view_with_expired(entry).is_stand_in();
    entry.set_payload(ValueType::Hash as u8, packed::payload(bytes));
    if is_stand_in {
        tag_as_stand_in(entry);
    }
}

/// Sets fields from alternating field and value arguments. Returns the number of new fields.
pub fn set_all(entry: &mut Entry, limits: &HashLimits, fields: Args<'_>) -> usize {
    set_pairs(entry, limits, (0..fields.len() / 2).map(|i| [fields.get(2 * i), fields.get(2 * i + 1)]))
}

/// Like [`set_all`], for pairs of a field and its value.
#[inline]
pub fn set_pairs<'a>(
    entry: &mut Entry,
    limits: &HashLimits,
    pairs: impl ExactSizeIterator<Item = [&'a [u8]; 2]> + Clone,
) -> usize {
    if pairs.len() > 1 {
        prepare(entry, limits, pairs.len(), pairs.clone().flatten());
        if is_empty_listpack(entry)
            && let Some(bytes) = pack(pairs.clone())
        {
            replace_packed(entry, &bytes);
            if view_with_expired(entry).is_stand_in() {
                make_stand_in_or_table(entry, limits);
            }
            return pairs.len();
        }
    }
    pairs.filter(|[field, value]| set(entry, limits, field, value, FieldTtl::Clear)).count()
}

/// Encodes a whole hash, with a shape if its names have one. Returns `None` if a name is repeated.
fn pack<'a>(pairs: impl Iterator<Item = [&'a [u8]; 2]> + Clone) -> Option<Vec<u8>> {
    let names = pairs.clone().map(|[name, _]| ListpackValue::new(name));
    let values = pairs.map(|[_, value]| ListpackValue::new(value));
    if let Some(bytes) = shape::for_names(names.clone()).and_then(|shape| shaped::pack(shape, values.clone()))
    {
        return Some(bytes);
    }
    let mut seen = DuplicateChecker::new();
    let lp = packed::build_listpack(|lp| {
        for (name, value) in names.clone().zip(values) {
            seen.add(name);
            lp.push(name);
            lp.push(value);
        }
    });
    seen.are_all_distinct(names).then_some(lp)
}

fn is_empty_listpack(entry: &Entry) -> bool {
    matches!(view_with_expired(entry).repr, HashRepr::Listpack(bytes) if listpack::is_empty(bytes))
}

/// Appends a new field to a listpack hash.
fn append(entry: &mut Entry, field: ListpackValue<'_>, value: ListpackValue<'_>) {
    let end = view_with_expired(entry).packed_bytes().map_or(0, listpack::end);
    listpack::splice(&mut TaggedBuffer::new(entry), end, 0, &[field, value]);
}

/// Adds a new field to a shaped or empty hash. `old` is the current shape, or `None` for an empty hash. Falls
/// back to a listpack if the resulting field list has no shape.
fn add_field_with_shape(
    entry: &mut Entry,
    old: Option<&Shape>,
    field: ListpackValue<'_>,
    value: ListpackValue<'_>,
) {
    let new = shape::with_name(old, field);
    if let (Some(new), Some(_)) = (new, old) {
        shaped::push(entry, new, value);
    } else if let Some(bytes) = new.and_then(|new| shaped::pack(new, std::iter::once(value))) {
        replace_packed(entry, &bytes);
    } else {
        shaped::make_listpack(entry);
        append(entry, field, value);
    }
}

/// Sets a field. Returns true if the field is new.
pub fn set(entry: &mut Entry, limits: &HashLimits, field: &[u8], value: &[u8], ttl: FieldTtl) -> bool {
    let hash = view_with_expired(entry);
    let is_large = hash.is_stand_in() || field.len().max(value.len()) > limits.max_listpack_value;
    let new_bytes = field.len() + value.len();
    let can_be_packed = hash.packed_bytes().is_some_and(|bytes| listpack::can_grow_by(bytes, new_bytes))
        && (!is_large || packed::can_stand_in(limits.max_listpack_entries, hash.len(), new_bytes));
    if !can_be_packed {
        return make_table(entry).set(field, value, ttl.new_expiry());
    }
    let created = set_packed(entry, field, value, ttl);
    if is_large || (created && view_with_expired(entry).len() > limits.max_listpack_entries) {
        make_stand_in_or_table(entry, limits);
    }
    created
}

/// Like [`set`] for a packed hash, but ignores the limits.
fn set_packed(entry: &mut Entry, field: &[u8], value: &[u8], ttl: FieldTtl) -> bool {
    if let FieldTtl::At(_) = ttl {
        make_listpack_ex(entry);
    }
    match view_with_expired(entry).repr {
        HashRepr::Shaped(shaped) if !shaped.has_capacity(value.len()) => {
            shaped::make_listpack(entry);
            set_packed(entry, field, value, ttl)
        }
        HashRepr::Shaped(shaped) => match shaped.position(field) {
            Some(field_index) => {
                shaped::replace(entry, field_index, ListpackValue::new(value));
                false
            }
            None => {
                add_field_with_shape(
                    entry,
                    Some(shaped.shape()),
                    ListpackValue::new(field),
                    ListpackValue::new(value),
                );
                true
            }
        },
        HashRepr::Listpack(bytes) if listpack::is_empty(bytes) => {
            add_field_with_shape(entry, None, ListpackValue::new(field), ListpackValue::new(value));
            true
        }
        HashRepr::Listpack(bytes) => match find(bytes, field, 2).map(|at| listpack::after(bytes, at)) {
            Some(at) => {
                listpack::replace(&mut TaggedBuffer::new(entry), at, ListpackValue::new(value));
                false
            }
            None => {
                append(entry, ListpackValue::new(field), ListpackValue::new(value));
                true
            }
        },
        HashRepr::ListpackEx(bytes) => {
            let at = find(bytes, field, 3);
            listpack_ex::set(&mut TaggedBuffer::new(entry), at, field, value, ttl);
            at.is_none()
        }
        HashRepr::Table(_) => unreachable!("the hash is packed"),
    }
}

/// Removes a field. Returns false if it does not exist.
pub fn remove(entry: &mut Entry, field: &[u8]) -> bool {
    let (bytes, stride) = match view_with_expired(entry).repr {
        HashRepr::Listpack(bytes) => (bytes, 2),
        HashRepr::Shaped(shaped) => {
            let Some(field_index) = shaped.position(field) else { return false };
            if let Some(shape) = shape::without_name(shaped.shape(), field_index) {
                shaped::remove(entry, field_index, shape);
            } else {
                shaped::make_listpack(entry);
                remove(entry, field);
            }
            return true;
        }
        HashRepr::ListpackEx(bytes) => (bytes, 3),
        HashRepr::Table(_) => return make_table(entry).remove(hash_bytes(field), field),
    };
    let Some(at) = find(bytes, field, stride) else { return false };
    listpack::delete(&mut TaggedBuffer::new(entry), at, stride);
    true
}

/// Sets a field's expire time (Unix time in ms), or removes it with `None`. Returns false if the field does
/// not exist.
pub fn set_expiry(entry: &mut Entry, field: &[u8], expiry: Option<i64>) -> bool {
    if expiry.is_some() {
        make_listpack_ex(entry);
    }
    match view_with_expired(entry).repr {
        HashRepr::Listpack(bytes) => find(bytes, field, 2).is_some(),
        HashRepr::Shaped(shaped) => shaped.position(field).is_some(),
        HashRepr::ListpackEx(bytes) => {
            let found = find(bytes, field, 3);
            found
                .inspect(|at| listpack_ex::set_expiry::<HASH>(&mut TaggedBuffer::new(entry), *at, expiry))
                .is_some()
        }
        HashRepr::Table(_) => make_table(entry).set_expiry(hash_bytes(field), field, expiry).is_some(),
    }
}

/// Passes each of `fields` to `select`, with its [`HashView::item`] at `now_ms`, and gives the selected
/// fields the expire time `at`. Stores the same as [`set_expiry`] for each, which moves most of a listpack
/// each time.
pub fn set_expiries<'f>(
    entry: &mut Entry,
    now_ms: i64,
    fields: Args<'f>,
    at: i64,
    mut select: impl FnMut(&'f [u8], Option<FieldEntry<'_>>) -> bool,
) {
    struct Row<'a> {
        item: FieldEntry<'a>,
        /// Orders the fields of one expire time: the unchanged ones, and then the others as they changed.
        change_number: usize,
    }
    let hash = view(entry, now_ms);
    if hash.packed_bytes().is_none() || fields.len() < REPACK_MIN_FIELDS.max(hash.len() / REPACK_MIN_FIELDS) {
        for field in fields.iter() {
            if select(field, view(entry, now_ms).item(field)) {
                set_expiry(entry, field, Some(at));
            }
        }
        return;
    }
    let mut rows = Vec::with_capacity(hash.len());
    rows.extend(hash.items().map(|item| Row { item, change_number: 0 }));
    let (mut next, mut changes) = (0, 0);
    for field in fields.iter() {
        // Clients often name fields in the order in which they are stored.
        let name = ListpackValue::new(field);
        let found = (next..rows.len()).chain(0..next).find(|index| rows[*index].item.field == name);
        next = found.map_or(next, |index| index + 1);
        let row = found.map(|index| &mut rows[index]).filter(|row| !hash.is_expired(&row.item));
        if select(field, row.as_ref().map(|row| row.item))
            && let Some(row) = row
            && row.item.expiry != Some(at)
        {
            changes += 1;
            row.item.expiry = Some(at);
            row.change_number = changes;
        }
    }
    if changes > 0 {
        rows.sort_by_key(|row| (listpack_ex::sort_key(row.item.expiry), row.change_number));
        let bytes = listpack_ex::with_tag(listpack_ex::pack::<HASH>(rows.iter().map(|row| row.item)));
        replace_packed(entry, &bytes);
    }
}

/// Removes up to `max` fields that are expired at `now_ms`, passing each name to `each`. Returns the number
/// removed.
pub(crate) fn remove_expired(
    entry: &mut Entry,
    now_ms: i64,
    max: usize,
    each: &mut dyn FnMut(&[u8]),
) -> usize {
    match view(entry, now_ms).repr {
        HashRepr::ListpackEx(_) => {
            listpack_ex::remove_expired::<HASH>(&mut TaggedBuffer::new(entry), now_ms, max, each)
        }
        HashRepr::Table(_) => make_table(entry).remove_expired(now_ms, max, each),
        _ => 0,
    }
}

/// Builds a hash from an RDB listpack. `stride` is 2 for pairs, or 3 for triples with expire times. See
/// [`super::load`].
pub(super) fn load(
    new_key: NewKey<'_>,
    limits: &HashLimits,
    bytes: &[u8],
    stride: usize,
) -> Result<Entry, CorruptValue> {
    let (mut names, mut count, mut next_name) = (DuplicateChecker::new(), 0, 0);
    let (mut key, mut packer) = (0, None);
    let lp = listpack::validate_and_normalize_with(bytes, |value| {
        if count == 0 && stride == 2 {
            key = packed::hash_value(value) ^ u64::from(listpack::declared_len(bytes));
            packer = ShapedBuilder::new(key, bytes.len());
        }
        if count < next_name {
            if let Some(packer) = &mut packer {
                packer.push_value(value);
            }
        } else {
            next_name += stride;
            if !packer.as_mut().is_some_and(|packer| packer.match_field(value)) {
                for name in packer.take().iter().flat_map(ShapedBuilder::matched_fields) {
                    names.add(name);
                }
                names.add(value);
            }
        }
        count += 1;
    });
    let lp = lp.filter(|_| count == next_name).ok_or(CorruptValue)?;
    if !names.are_all_distinct(listpack::iter(&lp).step_by(stride)) {
        return Err(CorruptValue);
    }
    let mut entry = match (packer.and_then(ShapedBuilder::finish), stride) {
        (Some(shaped), _) => new_key.entry(ValueType::Hash, packed::payload(&shaped)),
        (None, 2) => {
            let shape = shape::for_names(listpack::iter(&lp).step_by(2));
            if let Some(shape) = &shape {
                shape::record_recent_shape(key, shape);
            }
            let shaped = shape.and_then(|shape| shaped::pack(shape, listpack::iter(&lp).skip(1).step_by(2)));
            new_key.entry(ValueType::Hash, packed::payload(shaped.as_deref().unwrap_or(&lp)))
        }
        _ => {
            listpack_ex::validate::<HASH>(&lp)?;
            new_key.entry(ValueType::Hash, packed::payload(&listpack_ex::with_tag(lp.into_owned())))
        }
    };
    if count / stride > limits.max_listpack_entries {
        make_stand_in_or_table(&mut entry, limits);
    }
    Ok(entry)
}

/// Converts a listpack or shaped hash so that it can hold field TTLs.
fn make_listpack_ex(entry: &mut Entry) {
    let hash = view_with_expired(entry);
    if let HashRepr::Listpack(_) | HashRepr::Shaped(_) = hash.repr {
        let bytes = listpack_ex::with_tag(listpack_ex::pack::<HASH>(hash.items()));
        replace_packed(entry, &bytes);
    }
}

/// Converts the hash to the hash table encoding if necessary, and returns the table.
pub(crate) fn make_table(entry: &mut Entry) -> &mut FieldTable {
    let all = view_with_expired(entry);
    if !matches!(all.repr, HashRepr::Table(_)) {
        let mut table = FieldTable::default();
        let (mut name, mut value) = (DigitBuffer::default(), DigitBuffer::default());
        for item in all.items() {
            let (name, value) = (item.field.bytes(&mut name), item.value.bytes(&mut value));
            table.insert_new(hash_bytes(name), HashField::new(name, value, item.expiry));
        }
        entry.set_payload(ValueType::Hash as u8, NewPayload::Object(Box::new(Object::Hash(table))));
    }
    match entry.payload_mut() {
        PayloadMut::Object(Object::Hash(table)) => table,
        _ => unreachable!("the hash was made a table"),
    }
}
