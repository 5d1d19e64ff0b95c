//! The index of a tag, numeric or geo field: an ordered map from values to documents, and a column that maps
//! each document to its values.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use roaring::RoaringBitmap;

use super::DocId;
use super::column::{Column, Values, btree_bytes};
use super::suffixes::SuffixIndex;

/// An `IdSet` with more IDs than this becomes a bitmap.
const MAX_ARRAY_LEN: usize = 64;

/// A tag is reference-counted, so that the ordered map and the column share one copy.
pub(crate) type Tag = Arc<[u8]>;

/// A value that a [`ValueIndex`] can hold: a tag, an encoded number or a geohash.
pub(crate) trait Key: Ord + Clone {
    fn heap_bytes(&self) -> usize;

    /// Returns the bytes that patterns are compared with.
    fn text(&self) -> &[u8] {
        &[]
    }
}

impl Key for Tag {
    fn heap_bytes(&self) -> usize {
        (self.len() + 2 * size_of::<usize>()).next_multiple_of(16)
    }

    fn text(&self) -> &[u8] {
        self
    }
}

/// A geohash, or the result of [`encode_number`].
impl Key for u64 {
    fn heap_bytes(&self) -> usize {
        0
    }
}

const SIGN_BIT: u64 = 1 << 63;

/// Maps a number to an integer with the same order. `0.0` and `-0.0` map to the same integer.
pub(crate) fn encode_number(number: f64) -> u64 {
    let bits = (number + 0.0).to_bits();
    if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits }
}

#[inline]
pub(crate) fn decode_number(key: u64) -> f64 {
    f64::from_bits(if key & SIGN_BIT == 0 { !key } else { key & !SIGN_BIT })
}

/// The IDs of all documents that contain a particular value.
pub(crate) enum IdSet {
    One(u32),
    /// In ascending order.
    Array(Box<[u32]>),
    Bitmap(Box<RoaringBitmap>),
}

impl IdSet {
    pub(crate) fn len(&self) -> u64 {
        match self {
            IdSet::One(_) => 1,
            IdSet::Array(ids) => ids.len() as u64,
            IdSet::Bitmap(ids) => ids.len(),
        }
    }

    /// Returns `None` for a large set.
    pub(crate) fn as_slice(&self) -> Option<&[u32]> {
        match self {
            IdSet::One(id) => Some(std::slice::from_ref(id)),
            IdSet::Array(ids) => Some(ids),
            IdSet::Bitmap(_) => None,
        }
    }

    pub(crate) fn contains(&self, id: DocId) -> bool {
        match self {
            IdSet::One(only) => *only == id.0,
            IdSet::Array(ids) => ids.binary_search(&id.0).is_ok(),
            IdSet::Bitmap(ids) => ids.contains(id.0),
        }
    }

    pub(crate) fn intersection_len(&self, other: &RoaringBitmap) -> u64 {
        match self {
            IdSet::One(id) => u64::from(other.contains(*id)),
            IdSet::Array(ids) => ids.iter().filter(|id| other.contains(**id)).count() as u64,
            IdSet::Bitmap(ids) => ids.intersection_len(other),
        }
    }

    pub(crate) fn any(&self, predicate: impl Fn(u32) -> bool) -> bool {
        match self {
            IdSet::One(id) => predicate(*id),
            IdSet::Array(ids) => ids.iter().copied().any(predicate),
            IdSet::Bitmap(ids) => ids.iter().any(predicate),
        }
    }

    /// Adds the IDs that are also in `within` to `out`, and returns the work done.
    pub(crate) fn add_to(&self, out: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
        let ids = match self {
            IdSet::One(id) => std::slice::from_ref(id),
            IdSet::Array(ids) => ids,
            IdSet::Bitmap(ids) => {
                *out |= &**ids & within;
                return 100 + ids.serialized_size() / 16;
            }
        };
        out.extend(ids.iter().filter(|id| within.contains(**id)));
        4 * ids.len()
    }

    fn from_sorted(ids: Vec<u32>) -> IdSet {
        match ids[..] {
            [id] => IdSet::One(id),
            _ if ids.len() <= MAX_ARRAY_LEN => IdSet::Array(ids.into()),
            _ => IdSet::Bitmap(Box::new(ids.into_iter().collect())),
        }
    }

    fn to_vec(&self) -> Vec<u32> {
        match self {
            IdSet::One(id) => vec![*id],
            IdSet::Array(ids) => ids.to_vec(),
            IdSet::Bitmap(ids) => ids.iter().collect(),
        }
    }

    pub(crate) fn to_bitmap(&self) -> RoaringBitmap {
        match self {
            IdSet::Bitmap(ids) => RoaringBitmap::clone(ids),
            _ => self.as_slice().unwrap_or_default().iter().collect(),
        }
    }

    pub(super) fn insert(&mut self, id: u32) {
        if let IdSet::Bitmap(ids) = self {
            ids.insert(id);
            return;
        }
        let mut ids = self.to_vec();
        if let Err(position) = ids.binary_search(&id) {
            ids.insert(position, id);
            *self = IdSet::from_sorted(ids);
        }
    }

    pub(super) fn remove(&mut self, id: u32) {
        if let IdSet::Bitmap(ids) = self {
            ids.remove(id);
            if ids.len() > MAX_ARRAY_LEN as u64 / 2 {
                return;
            }
        }
        let mut ids = self.to_vec();
        ids.retain(|other| *other != id);
        *self = IdSet::from_sorted(ids);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            IdSet::One(_) => 0,
            IdSet::Array(ids) => size_of_val(&**ids),
            IdSet::Bitmap(ids) => 64 + ids.serialized_size(),
        }
    }
}

/// Maps each value of a field to its documents, and each document to its values.
pub(crate) struct ValueIndex<K> {
    sets: BTreeMap<K, IdSet>,
    column: Column<Values<K>>,
    /// The keys of `sets`, for a TAG field with WITHSUFFIXTRIE.
    suffixes: Option<Box<SuffixIndex>>,
    /// The number of documents with several values.
    lists: usize,
    heap_bytes: usize,
    records: u64,
}

impl<K: Key> ValueIndex<K> {
    pub(crate) fn new() -> ValueIndex<K> {
        ValueIndex {
            sets: BTreeMap::new(),
            column: Column::default(),
            suffixes: None,
            lists: 0,
            heap_bytes: 0,
            records: 0,
        }
    }

    pub(crate) fn with_suffixes(seed: u64) -> ValueIndex<K> {
        ValueIndex { suffixes: Some(Box::new(SuffixIndex::new(seed))), ..ValueIndex::new() }
    }

    pub(crate) fn suffixes(&self) -> Option<&SuffixIndex> {
        self.suffixes.as_deref()
    }

    pub(super) fn suffixes_mut(&mut self) -> Option<&mut SuffixIndex> {
        self.suffixes.as_deref_mut()
    }

    /// Returns true if a live or retired document has several values.
    pub(crate) fn has_lists(&self) -> bool {
        self.lists > 0
    }

    /// The sets include retired documents, which were deleted or replaced but are still visible to older
    /// snapshots. A query must therefore intersect each set with the query's snapshot.
    pub(crate) fn sets(&self) -> &BTreeMap<K, IdSet> {
        &self.sets
    }

    /// Returns the values of a document, in the order in which they appear in that document.
    #[inline]
    pub(crate) fn values(&self, id: DocId) -> &[K] {
        self.column.get(id).map_or(&[], Values::as_slice)
    }

    pub(crate) fn set(&mut self, id: DocId, mut keys: Vec<K>) {
        if self.values(id).iter().eq(&keys) {
            return;
        }
        let previous = self.column.take(id);
        for key in previous.as_slice() {
            self.remove_from_set(key, id);
        }
        for key in &mut keys {
            *key = self.add_to_set(key.clone(), id);
        }
        self.lists = self.lists + usize::from(keys.len() > 1) - usize::from(previous.as_slice().len() > 1);
        let values = Values::new(keys);
        self.heap_bytes = self.heap_bytes + values.heap_bytes() - previous.heap_bytes();
        self.records = self.records + values.as_slice().len() as u64 - previous.as_slice().len() as u64;
        self.column.set(id, values);
    }

    /// Returns the copy of the key that is stored in `sets`.
    fn add_to_set(&mut self, key: K, id: DocId) -> K {
        let entry = self.sets.entry(key);
        let key = entry.key().clone();
        match entry {
            Entry::Vacant(entry) => {
                self.heap_bytes += key.heap_bytes();
                entry.insert(IdSet::One(id.0));
                if let Some(suffixes) = &mut self.suffixes {
                    suffixes.insert(key.text());
                }
            }
            Entry::Occupied(mut entry) => {
                self.heap_bytes -= entry.get().heap_bytes();
                entry.get_mut().insert(id.0);
                self.heap_bytes += entry.get().heap_bytes();
            }
        }
        key
    }

    fn remove_from_set(&mut self, key: &K, id: DocId) {
        // If a document has the same value twice, this function is called twice for that value. The first
        // call may already have removed the set.
        let Some(set) = self.sets.get_mut(key) else { return };
        self.heap_bytes -= set.heap_bytes();
        set.remove(id.0);
        self.heap_bytes += set.heap_bytes();
        if set.len() == 0 {
            self.heap_bytes -= key.heap_bytes();
            self.sets.remove(key);
            if let Some(suffixes) = &mut self.suffixes {
                suffixes.remove(key.text());
            }
        }
    }

    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let suffix_bytes = self.suffixes().map_or(0, SuffixIndex::memory_bytes);
        btree_bytes::<(K, IdSet)>(self.sets.len())
            + suffix_bytes
            + self.column.memory_bytes()
            + self.heap_bytes
    }
}
