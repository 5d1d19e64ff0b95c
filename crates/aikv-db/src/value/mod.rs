//! The data types. Each type has its own module, which owns its encodings. Values are read through views such
//! as `list::view(&entry)`. The functions that modify a value take the entry and the current
//! `EncodingLimits`. These functions convert the value when it outgrows its encoding.

pub mod array;
pub mod cold;
pub(crate) mod defrag;
pub mod digest;
mod expiring_table;
pub mod fields;
pub mod hash;
pub mod hyperloglog;
pub mod json;
pub mod list;
mod listpack_ex;
pub(crate) mod loan;
pub mod module_type;
mod murmur;
mod packed;
pub mod set;
#[cfg(test)]
mod share_tests;
pub mod sketch;
pub mod stream;
pub mod string;
pub mod string_view;
pub mod suggestions;
#[cfg(test)]
mod tests;
pub mod timeseries;
pub mod vectorset;
pub mod zset;

pub use aikv_collections::listpack::DigitBuffer;
pub use aikv_collections::listpack::ListpackValue;
pub use aikv_collections::sorted_set::Direction;

use module_type::{Module, ModuleType, ModuleValue};

use crate::resp::Reply;
use aikv_collections::blob::Blob;
use aikv_collections::dict::{Dict, DictElement, DictStats};
use aikv_collections::element::{HashField, SetMember};
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::shared::Share;
use aikv_collections::{listpack, prefetch, prefetch_bytes, size_class};
use aikv_config::Config;
use aikv_sys::util::rng::Rng;
use std::fmt;

/// A data type, as reported by `TYPE`. The discriminant of a core type is the tag stored in its entries.
/// The tag has only four bits, so all module types share [`MODULE_TAG`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ValueType {
    /// A string, which may hold a bitmap or a HyperLogLog.
    String = 0,
    /// A list (`LPUSH`).
    List = 1,
    /// An unordered set (`SADD`).
    Set = 2,
    /// A sorted set, which may hold a geospatial index.
    Zset = 3,
    /// A map from fields to values (`HSET`).
    Hash = 4,
    /// A stream with its consumer groups.
    Stream = 5,
    /// A sparse array (`AR*`).
    Array = 6,
    /// A JSON document (`JSON.*`).
    Json = MODULE_TAG,
    /// A set of named vectors (`VADD`).
    VectorSet,
    /// An autocomplete dictionary (`FT.SUG*`).
    Suggestions,
    /// A time series (`TS.*`).
    TimeSeries,
    /// A Bloom filter (`BF.*`).
    BloomFilter,
    /// A cuckoo filter (`CF.*`).
    CuckooFilter,
    /// A count-min sketch (`CMS.*`).
    CountMinSketch,
    /// A sketch of the most frequent items (`TOPK.*`).
    TopK,
    /// A sketch for quantiles (`TDIGEST.*`).
    TDigest,
}

/// The tag of all module types. Their variants of [`ValueType`] start at this number.
const MODULE_TAG: u8 = 15;

/// The core types, indexed by tag.
const CORE_TYPES: &[ValueType] = &[
    ValueType::String,
    ValueType::List,
    ValueType::Set,
    ValueType::Zset,
    ValueType::Hash,
    ValueType::Stream,
    ValueType::Array,
];

/// The built-in types that Redis ships as modules.
pub const MODULE_TYPES: &[&ModuleType] = &[
    &json::TYPE,
    &vectorset::TYPE,
    &suggestions::TYPE,
    &timeseries::TYPE,
    &sketch::bloom::TYPE,
    &sketch::cuckoo::TYPE,
    &sketch::count_min::TYPE,
    &sketch::top_k::TYPE,
    &sketch::t_digest::TYPE,
];

/// The modules that `MODULE LIST` reports.
pub const MODULES: &[Module] = &[
    Module { name: "ReJSON", version: 80800, command_groups: &["json"] },
    Module { name: "search", version: 80800, command_groups: &["search"] },
    Module { name: "vectorset", version: 1, command_groups: &["vector-set"] },
    Module { name: "bf", version: 80800, command_groups: &["bf", "cf", "cms", "topk", "tdigest"] },
    Module { name: "timeseries", version: 80800, command_groups: &["timeseries"] },
];

/// Returns all types.
pub fn value_types() -> impl Iterator<Item = ValueType> {
    CORE_TYPES.iter().copied().chain(MODULE_TYPES.iter().map(|module_type| module_type.kind))
}

impl ValueType {
    /// Returns the name that `TYPE` reports.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::List => "list",
            ValueType::Set => "set",
            ValueType::Zset => "zset",
            ValueType::Hash => "hash",
            ValueType::Stream => "stream",
            ValueType::Array => "array",
            _ => {
                let module_type = MODULE_TYPES.iter().find(|module_type| module_type.kind == self);
                module_type.expect("every other type is in MODULE_TYPES").name
            }
        }
    }

    /// Returns the tag that entries of this type store.
    #[inline]
    pub(crate) fn tag(self) -> u8 {
        (self as u8).min(MODULE_TAG)
    }

    /// Parses a type name, ignoring case, as in `SCAN ... TYPE`.
    pub fn from_name(name: &[u8]) -> Option<ValueType> {
        value_types().find(|k| name.eq_ignore_ascii_case(k.name().as_bytes()))
    }
}

/// A value in a large encoding, which needs its own allocation. Strings and small collections are stored
/// inline in the entry or in a blob instead.
pub enum Object {
    /// A list that is divided into nodes.
    List(list::Quicklist),
    /// A set in a hash table.
    Set(set::SetTable),
    /// A sorted set in packed leaves, with a tree and an index.
    Zset(zset::SortedSet),
    /// A hash in a hash table.
    Hash(hash::FieldTable),
    /// A stream with its consumer groups.
    Stream(Box<stream::Stream>),
    /// An array that is divided into slices.
    Array(Box<array::SlicedArray>),
    /// JSON is the most common module type. Giving JSON its own variant saves an allocation per document.
    Json(json::Node),
    /// A value of a type that Redis provides through a module.
    Module(Box<dyn ModuleValue>),
}

impl Object {
    /// Returns the value as a [`ModuleValue`], or `None` if it is not of a module type.
    pub(crate) fn as_module_value(&self) -> Option<&dyn ModuleValue> {
        match self {
            Object::Json(document) => Some(document),
            Object::Module(value) => Some(&**value),
            _ => None,
        }
    }

    /// Mutable version of [`Object::as_module_value`].
    pub(crate) fn as_module_value_mut(&mut self) -> Option<&mut dyn ModuleValue> {
        match self {
            Object::Json(document) => Some(document),
            Object::Module(value) => Some(&mut **value),
            _ => None,
        }
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Object::List(_) => "List",
            Object::Set(_) => "Set",
            Object::Zset(_) => "Zset",
            Object::Hash(_) => "Hash",
            Object::Stream(_) => "Stream",
            Object::Array(_) => "Array",
            Object::Json(_) => "Json",
            Object::Module(value) => value.module_type().name,
        })
    }
}

/// A key with its value, expire time and LRU/LFU clock.
pub type Entry = aikv_collections::entry::Entry<Object>;

/// Returns the type of an entry's value.
#[inline]
pub fn entry_type(entry: &Entry) -> ValueType {
    CORE_TYPES.get(usize::from(entry.kind())).copied().unwrap_or_else(|| module_entry_type(entry))
}

/// Returns true if an entry's value has this type. For a core type, this compares only the tag.
#[inline]
pub(crate) fn has_type(entry: &Entry, kind: ValueType) -> bool {
    entry.kind() == kind.tag() && (kind.tag() != MODULE_TAG || module_entry_type(entry) == kind)
}

#[inline(never)]
fn module_entry_type(entry: &Entry) -> ValueType {
    if entry.is_cold() {
        return ValueType::Json;
    }
    module_type::module_value(entry).expect("the tag denotes a module type").module_type().kind
}

/// Returns the encoding name that `OBJECT ENCODING` reports.
pub fn encoding(entry: &Entry) -> &'static str {
    match entry_type(entry) {
        ValueType::String => string::encoding(entry),
        ValueType::List => list::view(entry).encoding(),
        ValueType::Set => set::encoding(entry),
        ValueType::Zset if zset::is_skiplist(entry) => "skiplist",
        ValueType::Zset => "listpack",
        ValueType::Hash => hash::view_with_expired(entry).encoding(),
        ValueType::Stream => "stream",
        ValueType::Array => "sliced-array",
        _ => "raw",
    }
}

/// Returns the number of elements in a collection. Returns 1 for other types. A stream also counts as 1,
/// because an empty stream must not be deleted like an empty collection.
pub fn len(entry: &Entry) -> usize {
    match entry_type(entry) {
        ValueType::List => list::view(entry).len(),
        ValueType::Set => set::view(entry).len(),
        ValueType::Zset => zset::view(entry).len(),
        ValueType::Hash => hash::view_with_expired(entry).len(),
        ValueType::Array => array::view(entry).count(),
        _ => 1,
    }
}

/// Returns the length as a command such as STRLEN, XLEN or VCARD reports it. JSON documents and sketches have
/// no length.
pub fn reported_len(entry: &Entry) -> Option<usize> {
    if let Payload::Object(object) = entry.payload()
        && let Some(value) = object.as_module_value()
    {
        return value.element_count();
    }
    match entry_type(entry) {
        ValueType::String => Some(string::len(entry)),
        ValueType::Stream => Some(stream::view(entry).len() as usize),
        ValueType::Json => None,
        _ => Some(len(entry)),
    }
}

/// Returns true if the value is an empty collection, which must not remain in a database.
pub fn is_empty(entry: &Entry) -> bool {
    len(entry) == 0
}

/// Returns the earliest expire time of a hash field or set member (Unix time in ms), or `None` if the value
/// has no such TTLs.
#[inline]
pub fn next_field_expiry(entry: &Entry) -> Option<i64> {
    // A value with such TTLs never becomes cold.
    match entry.kind() {
        tag if tag == ValueType::Hash.tag() && !entry.is_cold() => {
            hash::view_with_expired(entry).next_expiry()
        }
        tag if tag == ValueType::Set.tag() && !entry.is_cold() => set::next_expiry(entry),
        _ => None,
    }
}

/// The structure in which a collection looks up its members. Used for prefetching.
#[derive(Clone, Copy)]
pub enum MemberTable<'a> {
    /// A packed encoding that is short enough to be prefetched entirely.
    Short(&'a [u8]),
    /// A packed encoding stored inline in the entry.
    Inline(ValueType, &'a [u8]),
    /// A packed encoding in a blob. The blob's length is not in the CPU cache yet.
    Blob(ValueType, &'a Blob),
    /// The members of a set.
    Set(&'a Dict<SetMember>),
    /// The fields of a hash.
    Hash(&'a Dict<HashField>),
    /// The members of a sorted set.
    Zset(&'a zset::SortedSet),
    /// The bit arrays of a Bloom filter.
    Bloom(&'a sketch::bloom::BloomFilter),
}

impl MemberTable<'_> {
    /// Returns true if lookups use a hash table.
    #[inline]
    pub fn is_hashed(self) -> bool {
        matches!(self, MemberTable::Set(_) | MemberTable::Hash(_) | MemberTable::Zset(_))
    }

    /// Prefetches one stage of the memory that a lookup of `member` will touch. `hash` is used only by hash
    /// tables. Each stage reads what the previous one fetched, so callers should work on other members
    /// between stages.
    #[inline(always)] // Callers pass a constant stage, so inlining removes most of the match.
    pub fn prefetch(self, stage: PrefetchStage, member: &[u8], hash: u64) {
        match (self, stage) {
            (MemberTable::Short(bytes), PrefetchStage::Directory) => {
                prefetch(bytes.as_ptr_range().end.wrapping_sub(1))
            }
            (MemberTable::Inline(kind, bytes), PrefetchStage::Directory) => prefetch_packed(kind, bytes),
            (MemberTable::Inline(ValueType::Hash, bytes), PrefetchStage::Member) => {
                hash::prefetch(bytes, member)
            }
            (MemberTable::Blob(_, blob), PrefetchStage::Directory) => blob.prefetch(),
            (MemberTable::Blob(ValueType::Hash, blob), PrefetchStage::Member) => {
                hash::prefetch(blob.as_slice(), member)
            }
            (MemberTable::Bloom(filter), PrefetchStage::Member) => filter.prefetch(member),
            (MemberTable::Short(_) | MemberTable::Inline(..) | MemberTable::Bloom(_), _)
            | (MemberTable::Blob(..), PrefetchStage::Member) => {}
            (MemberTable::Blob(kind, blob), _) => prefetch_packed(kind, blob.as_slice()),
            (MemberTable::Set(table), stage) => stage.prefetch(table, hash),
            (MemberTable::Hash(table), stage) => stage.prefetch(table, hash),
            (MemberTable::Zset(set), PrefetchStage::Directory) => set.prefetch_segment(hash),
            (MemberTable::Zset(set), PrefetchStage::Member) => set.prefetch_leaf(hash),
            (MemberTable::Zset(set), _) => set.prefetch_pairs(hash),
        }
    }
}

/// Number of bytes prefetched per member. Most members are short, and prefetching an unneeded cache line
/// slows `HSET` by 2%.
const MEMBER_PREFETCH_BYTES: usize = 32;

/// Upper bound on the size of a shaped hash's trailer, which holds the value offsets and the shape ID.
const HASH_TRAILER_BYTES: usize = 34;
/// For inline values up to this size, prefetching the entry covers all but the last cache line.
const SHORT_INLINE_MAX: usize = 104;

/// Prefetches the bytes that a search of a packed collection reads first.
#[inline]
fn prefetch_packed(kind: ValueType, bytes: &[u8]) {
    match kind {
        ValueType::Hash => prefetch_bytes(&bytes[bytes.len().saturating_sub(HASH_TRAILER_BYTES)..]),
        _ => packed::prefetch(bytes),
    }
}

/// The stages of prefetching a hash table lookup, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrefetchStage {
    /// The directory entry that locates the bucket.
    Directory,
    /// Fetches the bucket that the hash selects.
    Bucket,
    /// Used instead of `Bucket` for a new member. Prefetches the bucket and the other memory that an
    /// insertion touches.
    Insertion,
    /// Fetches the member to which the bucket points.
    Member,
}

impl PrefetchStage {
    #[inline(always)]
    fn prefetch<E: DictElement>(self, table: &Dict<E>, hash: u64) {
        match self {
            PrefetchStage::Directory => table.prefetch_directory(hash),
            PrefetchStage::Bucket => table.prefetch_bucket(hash),
            PrefetchStage::Insertion => table.prefetch_insertion(hash),
            PrefetchStage::Member => table.prefetch_entry(hash, MEMBER_PREFETCH_BYTES),
        }
    }
}

/// Returns the structure in which a value looks up its members, or `None` if it has no member lookup.
#[inline]
pub fn member_table(kind: ValueType, value: Payload<'_, Object>) -> Option<MemberTable<'_>> {
    match value {
        Payload::Inline(bytes) if bytes.len() > SHORT_INLINE_MAX => Some(MemberTable::Inline(kind, bytes)),
        Payload::Inline(bytes) => Some(MemberTable::Short(bytes)),
        Payload::Blob(blob) => Some(MemberTable::Blob(kind, blob)),
        Payload::Object(Object::Set(table)) => Some(MemberTable::Set(table)),
        Payload::Object(Object::Hash(table)) => Some(MemberTable::Hash(table)),
        Payload::Object(Object::Zset(set)) => Some(MemberTable::Zset(set)),
        Payload::Object(Object::Module(value)) if kind == ValueType::BloomFilter => {
            (&**value as &dyn std::any::Any).downcast_ref().map(MemberTable::Bloom)
        }
        _ => None,
    }
}

/// Returns [`Dict::is_last_restart`] for the table of a collection. The scan of a packed one never restarts.
pub fn is_last_scan_restart(entry: &Entry, cursor: u64) -> bool {
    match member_table(entry_type(entry), entry.payload()) {
        Some(MemberTable::Set(table)) => table.is_last_restart(cursor),
        Some(MemberTable::Hash(table)) => table.is_last_restart(cursor),
        Some(MemberTable::Zset(table)) => table.is_last_restart(cursor),
        _ => false,
    }
}

/// Returns the statistics of a collection's table, or of the table that a stand-in replaces.
pub fn table_stats(entry: &Entry) -> Option<DictStats> {
    let copy = || duplicate(entry, b"");
    Some(match (entry.object(), entry_type(entry)) {
        (Some(Object::Set(table)), _) => table.stats(),
        (Some(Object::Zset(set)), _) => set.stats(),
        (Some(Object::Hash(table)), _) => table.stats(),
        (_, ValueType::Set) if set::is_table(entry) => set::make_table(&mut copy()).stats(),
        (_, ValueType::Zset) if zset::is_skiplist(entry) => zset::make_tree(&mut copy()).stats(),
        (_, ValueType::Hash) if hash::view_with_expired(entry).is_table() => {
            hash::make_table(&mut copy()).stats()
        }
        _ => return None,
    })
}

/// Reserves capacity for `count` members in a new collection that uses a hash table. Does nothing otherwise.
pub fn reserve_members(entry: &mut Entry, count: usize) {
    match entry.payload_mut() {
        PayloadMut::Object(Object::Set(table)) => table.reserve(count),
        PayloadMut::Object(Object::Hash(table)) => table.reserve(count),
        _ => {}
    }
}

/// Returns an empty value under an empty key, for building a result before it is stored. See
/// [`Entry::take_payload`].
pub fn empty_entry(kind: ValueType) -> Entry {
    let payload = match kind {
        ValueType::Set => set::empty(),
        ValueType::List | ValueType::Zset | ValueType::Hash => NewPayload::Inline(&listpack::EMPTY),
        ValueType::Stream => stream::payload(stream::Stream::default()),
        ValueType::Array => array::empty(),
        _ => NewPayload::Inline(b""),
    };
    Entry::new(b"", kind.tag(), payload, None)
}

/// Returns the memory used by a key and its value, in bytes. For large collections, the element sizes are
/// extrapolated from `samples` elements. If `samples` is 0, every element is measured.
pub fn memory_bytes_sampled(entry: &Entry, samples: usize) -> usize {
    if entry.is_cold() {
        return entry.allocated_bytes();
    }
    let external = match entry.payload() {
        Payload::Inline(_) | Payload::Int(_) => 0,
        Payload::Blob(blob) => blob.allocated_bytes(),
        Payload::Object(object) => size_class(size_of::<Object>()) + object_bytes(object, samples),
    };
    entry.allocated_bytes() + external
}

/// The default of `SAMPLES` in `MEMORY USAGE`.
pub const DEFAULT_MEMORY_SAMPLES: usize = 5;

/// Calls [`memory_bytes_sampled`] with [`DEFAULT_MEMORY_SAMPLES`].
pub fn memory_bytes(entry: &Entry) -> usize {
    memory_bytes_sampled(entry, DEFAULT_MEMORY_SAMPLES)
}

fn object_bytes(object: &Object, samples: usize) -> usize {
    let estimate = |len: usize, sizes: &mut dyn Iterator<Item = usize>| {
        let samples = if samples == 0 { len } else { samples.min(len) };
        let sum: usize = sizes.take(samples).sum();
        (sum as f64 / samples.max(1) as f64 * len as f64) as usize
    };
    match object {
        Object::List(list) => list.memory_bytes(),
        Object::Set(table) => {
            table.memory_bytes() + estimate(table.len(), &mut table.iter().map(|m| m.allocated_bytes()))
        }
        Object::Zset(set) => set.memory_bytes(),
        Object::Hash(table) => {
            table.memory_bytes() + estimate(table.len(), &mut table.iter().map(|f| f.allocated_bytes()))
        }
        Object::Stream(stream) => stream.memory_bytes(samples),
        Object::Array(array) => array.memory_bytes(samples),
        Object::Json(document) if samples == 0 => json::module_type::measure(document, None),
        other => other.as_module_value().map_or(0, ModuleValue::memory_bytes),
    }
}

/// Returns true if the value has more than `threshold` separate allocations. The number of allocations
/// determines the cost of freeing or defragmenting the value. Redis: `lazyfreeGetFreeEffort`.
pub fn free_effort_exceeds(entry: &Entry, threshold: usize) -> bool {
    let effort = match entry.object() {
        Some(Object::List(list)) => list.node_count(),
        Some(Object::Set(table)) => table.len(),
        Some(Object::Zset(set)) => set.len(),
        Some(Object::Hash(table)) => table.len(),
        Some(Object::Stream(stream)) => stream.free_effort(),
        Some(Object::Array(array)) => array.free_effort(),
        Some(object) => {
            return object.as_module_value().is_some_and(|value| value.free_effort_exceeds(threshold));
        }
        None => 1,
    };
    effort > threshold
}

/// Copies a value, its expire time and its blessing to a new key. Blobs are shared and copied on write.
pub fn duplicate(entry: &Entry, key: &[u8]) -> Entry {
    let payload = match entry.payload() {
        Payload::Inline(bytes) => NewPayload::Inline(bytes),
        Payload::Int(n) => NewPayload::Int(n),
        Payload::Blob(blob) => NewPayload::Blob(blob.clone()),
        Payload::Object(object) => NewPayload::Object(Box::new(duplicate_object(object))),
    };
    let mut copy = Entry::new(key, entry.kind(), payload, entry.expiry());
    copy.set_flag(string::MODIFIED_IN_PLACE, entry.flag(string::MODIFIED_IN_PLACE));
    copy.set_blessed(entry.is_blessed());
    copy
}

/// Returns a deep copy.
pub(crate) fn duplicate_object(object: &Object) -> Object {
    match object {
        Object::List(list) => Object::List(list.clone()),
        Object::Set(table) => Object::Set(table.duplicate()),
        Object::Zset(set) => Object::Zset(set.duplicate()),
        Object::Hash(table) => Object::Hash(table.duplicate()),
        Object::Stream(stream) => Object::Stream(stream.clone()),
        Object::Array(array) => Object::Array(array.clone()),
        Object::Json(document) => document.duplicate(),
        Object::Module(value) => value.duplicate(),
    }
}

/// Returns the successor of an object that readers have borrowed. The keyspace keeps the successor,
/// and `object` becomes a *read view*, which must never be changed or shared again. The two have their
/// large parts in common until the successor changes them. Either may be dropped first, on any thread.
pub(crate) fn share_object(object: &Object) -> Object {
    match object {
        Object::Set(table) => Object::Set(table.share()),
        Object::Zset(set) => Object::Zset(set.share()),
        Object::Hash(table) => Object::Hash(table.share()),
        Object::Json(document) => document.duplicate(),
        Object::Module(value) => value.share(),
        Object::List(list) => Object::List(list.share()),
        Object::Stream(stream) => Object::Stream(stream.share()),
        Object::Array(array) => Object::Array(array.share()),
    }
}

/// The error for serialized value data that fails validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptValue;

/// The kind of value that a packed string in an RDB holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackedKind {
    /// A list or a quicklist node.
    List,
    /// A sorted array of integers.
    Intset,
    /// A listpack of members.
    Set,
    /// A listpack of alternating members and scores.
    Zset,
    /// A listpack of alternating fields and values.
    Hash,
    /// A listpack hash with field TTLs.
    HashWithExpiry,
    /// A listpack set with member TTLs.
    SetWithExpiry,
}

/// The key and expire time of an entry whose value is being loaded.
#[derive(Clone, Copy, Debug)]
pub struct NewKey<'a> {
    /// The name of the key.
    pub key: &'a [u8],
    /// Unix time in ms.
    pub expiry: Option<i64>,
}

impl NewKey<'_> {
    /// Creates the entry with the given value.
    pub fn entry(self, kind: ValueType, payload: NewPayload<'_, Object>) -> Entry {
        Entry::new(self.key, kind.tag(), payload, self.expiry)
    }
}

/// Creates an entry from a packed RDB value, converting it if it exceeds `limits`.
///
/// # Errors
/// Returns [`CorruptValue`] if the structure or ordering is invalid, or a member is duplicated.
pub fn load(
    new_key: NewKey<'_>,
    limits: &EncodingLimits,
    kind: PackedKind,
    bytes: &[u8],
) -> Result<Entry, CorruptValue> {
    match kind {
        PackedKind::List => list::load(new_key, &limits.list, bytes),
        PackedKind::Intset => set::load_intset(new_key, &limits.set, bytes),
        PackedKind::Set => set::load_listpack(new_key, &limits.set, bytes),
        PackedKind::SetWithExpiry => set::load_listpack_ex(new_key, &limits.set, bytes),
        PackedKind::Zset => zset::load(new_key, &limits.zset, bytes),
        PackedKind::Hash => hash::load(new_key, &limits.hash, bytes, 2),
        PackedKind::HashWithExpiry => hash::load(new_key, &limits.hash, bytes, 3),
    }
}

/// The thresholds at which collections convert to their large encodings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodingLimits {
    /// From the `list-*` options.
    pub list: list::QuicklistLimits,
    /// From the `set-max-*` options.
    pub set: set::SetLimits,
    /// From the `zset-max-*` options.
    pub zset: zset::ZsetLimits,
    /// From the `hash-max-*` options.
    pub hash: hash::HashLimits,
    /// From the `array-*` options.
    pub array: array::ArrayLimits,
}

impl EncodingLimits {
    /// Reads the options of all collection types.
    pub fn from_config(config: &Config) -> EncodingLimits {
        EncodingLimits {
            list: list::QuicklistLimits {
                fill: config.list_max_listpack_size,
                compress_depth: config.list_compress_depth,
                plain_threshold: 0,
            },
            set: set::SetLimits {
                max_intset_entries: config.set_max_intset_entries,
                max_listpack_entries: config.set_max_listpack_entries,
                max_listpack_value: config.set_max_listpack_value,
            },
            zset: zset::ZsetLimits {
                max_listpack_entries: config.zset_max_listpack_entries,
                max_listpack_value: config.zset_max_listpack_value,
            },
            hash: hash::HashLimits {
                max_listpack_entries: config.hash_max_listpack_entries,
                max_listpack_value: config.hash_max_listpack_value,
            },
            array: array::ArrayLimits::from_config(config),
        }
    }
}

/// Writes an element as a bulk string reply.
#[inline]
pub fn reply(value: ListpackValue<'_>, reply: &mut Reply) {
    match value {
        ListpackValue::Int(n) => reply.bulk_int(n),
        ListpackValue::Str(bytes) => reply.bulk(bytes),
    }
}

/// Returns the approximate number of bytes that [`reply`] writes.
pub fn reply_bytes(value: ListpackValue<'_>) -> usize {
    const FRAME_BYTES: usize = 8;
    value.bytes(&mut DigitBuffer::default()).len() + FRAME_BYTES
}

/// Calls `each` for a uniformly random subset of `count` out of `len` items, in their original order. Uses
/// selection sampling (Knuth, The Art of Computer Programming, 3.4.2, algorithm S).
fn sample_in_order<T>(
    items: impl Iterator<Item = T>,
    len: usize,
    count: usize,
    rng: &mut Rng,
    each: &mut dyn FnMut(T),
) {
    let (mut needed, mut remaining) = (count.min(len), len);
    for item in items {
        if needed == 0 {
            return;
        }
        if (rng.below(remaining as u64) as usize) < needed {
            each(item);
            needed -= 1;
        }
        remaining -= 1;
    }
}
