//! Key lists of JSON objects. An application's documents usually have the same structure, so objects with the
//! same keys in the same order share one list, and an object needs memory only for its values. Lists are
//! interned in a small direct-mapped cache; an evicted list stays valid, but new objects no longer share it.
//! Long lists are not interned and are modified in place.

use super::cost::CopyCost;
use super::text::JsonString;
use crate::budget::BYTES_PER_STEP;
use aikv_collections::hash::hash_bytes;
use aikv_collections::size_class;
use hashbrown::HashTable;
use std::cell::RefCell;
use std::sync::Arc;

/// Maximum number of keys in an interned list.
const SHARED_MAX: usize = 64;
/// Maximum total size of the keys in an interned list, in bytes.
const SHARED_BYTES_MAX: usize = 2048;
/// A list with at least this many keys has a hash index.
const INDEX_THRESHOLD: usize = 24;
/// Number of slots in the interning cache.
const CACHE_SLOTS: usize = 2048;
/// The work of copying one key into a new list and interning it.
const KEY_COPY_STEPS: usize = 5;
/// The work of changing a list, apart from copying its keys.
const CHANGE_STEPS: usize = 15;
/// Number of times that [`change`] copies or hashes the keys of a short list.
const PASSES_PER_CHANGE: usize = 3;

thread_local! {
    static SHARED: RefCell<Vec<Option<Arc<ObjectKeys>>>> = const { RefCell::new(Vec::new()) };
}

/// The distinct keys of a JSON object, in order.
#[derive(Clone, Default)]
pub struct ObjectKeys {
    names: Vec<JsonString>,
    /// Maps key hashes to positions. Present only for long lists.
    index: Option<Box<HashTable<u32>>>,
}

/// A stack of key names in one buffer, collected before they become an [`ObjectKeys`].
#[derive(Default)]
pub(crate) struct KeyBuffer {
    bytes: Vec<u8>,
    /// Offset of each name in `bytes`.
    starts: Vec<usize>,
}

impl KeyBuffer {
    pub(crate) fn push(&mut self, name: &[u8]) {
        self.starts.push(self.bytes.len());
        self.bytes.extend_from_slice(name);
    }

    pub(crate) fn count(&self) -> usize {
        self.starts.len()
    }

    /// Removes the names from index `first` on.
    pub(crate) fn truncate(&mut self, first: usize) {
        if let Some(start) = self.starts.get(first) {
            self.bytes.truncate(*start);
            self.starts.truncate(first);
        }
    }

    /// Iterates over the names from index `first` on.
    fn iter_from(&self, first: usize) -> impl Iterator<Item = &[u8]> {
        (first..self.count()).map(|at| {
            let end = self.starts.get(at + 1).copied().unwrap_or(self.bytes.len());
            &self.bytes[self.starts[at]..end]
        })
    }
}

impl ObjectKeys {
    pub(crate) fn names(&self) -> &[JsonString] {
        &self.names
    }

    /// Returns the position of a key.
    pub(crate) fn position(&self, name: &[u8]) -> Option<usize> {
        match &self.index {
            None => self.names.iter().position(|key| key.bytes() == name),
            Some(index) => {
                let same = |at: &u32| self.names[*at as usize].bytes() == name;
                index.find(hash_bytes(name), same).map(|at| *at as usize)
            }
        }
    }

    /// Returns the work of [`ObjectKeys::position`], in steps of the request budget.
    pub(super) fn position_steps(&self, name: &[u8]) -> usize {
        let comparisons = if self.index.is_some() { 4 } else { self.names.len() };
        comparisons * (1 + name.len() / (2 * BYTES_PER_STEP)) / 3
    }

    /// Appends a key that must not be in the list yet.
    pub(crate) fn push(&mut self, name: &[u8]) {
        self.names.push(JsonString::new(name));
        let hash = |at: &u32| hash_bytes(self.names[*at as usize].bytes());
        if let Some(index) = &mut self.index {
            index.insert_unique(hash_bytes(name), self.names.len() as u32 - 1, hash);
        } else if self.names.len() >= INDEX_THRESHOLD {
            let mut index = HashTable::with_capacity(2 * INDEX_THRESHOLD);
            for at in 0..self.names.len() as u32 {
                index.insert_unique(hash(&at), at, hash);
            }
            self.index = Some(Box::new(index));
        }
    }

    /// Removes the key at position `at` and moves the last key there.
    pub(crate) fn swap_remove(&mut self, at: usize) {
        let last = self.names.len() - 1;
        if let Some(index) = &mut self.index {
            let hash = hash_bytes(self.names[at].bytes());
            if let Ok(entry) = index.find_entry(hash, |other| *other as usize == at) {
                entry.remove();
            }
            let hash = hash_bytes(self.names[last].bytes());
            if let Some(moved) = index.find_mut(hash, |other| *other as usize == last) {
                *moved = at as u32;
            }
        }
        self.names.swap_remove(at);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let index = self.index.as_ref().map_or(0, |index| size_class(index.capacity() * 5) + 32);
        let external: usize = self.names.iter().map(JsonString::heap_bytes).sum();
        size_class(size_of::<ObjectKeys>() + 16) + size_class(self.names.capacity() * 16) + external + index
    }

    fn matches<'n>(&self, mut names: impl Iterator<Item = &'n [u8]>) -> bool {
        self.names.iter().all(|key| names.next() == Some(key.bytes()))
    }
}

/// Returns a key list for the names from index `first` on, reusing an interned list if one matches. If a new
/// list is built, `on_position` is called for each name with two arguments: the name's index in `names`
/// relative to `first`, and the name's position in the new list. A duplicate name gets the position of its
/// first occurrence.
pub(crate) fn intern(
    names: &KeyBuffer,
    first: usize,
    on_position: &mut dyn FnMut(usize, usize),
) -> Arc<ObjectKeys> {
    let count = names.count() - first;
    let start = names.starts.get(first).copied().unwrap_or(names.bytes.len());
    let bytes = &names.bytes[start..];
    let may_share = count <= SHARED_MAX && bytes.len() <= SHARED_BYTES_MAX;
    let slot = (hash_bytes(bytes) as usize ^ count) % CACHE_SLOTS;
    if may_share && let Some(keys) = find_interned(slot, count, names, first) {
        return keys;
    }
    let mut keys = ObjectKeys { names: Vec::with_capacity(count), index: None };
    for (number, name) in names.iter_from(first).enumerate() {
        let known = keys.position(name);
        on_position(number, known.unwrap_or(keys.names.len()));
        if known.is_none() {
            keys.push(name);
        }
    }
    let keys = Arc::new(keys);
    if may_share && keys.names.len() == count {
        SHARED.with_borrow_mut(|shared| {
            shared.resize(CACHE_SLOTS, None);
            shared[slot] = Some(Arc::clone(&keys));
        });
    }
    keys
}

fn find_interned(slot: usize, count: usize, names: &KeyBuffer, first: usize) -> Option<Arc<ObjectKeys>> {
    SHARED.with_borrow(|shared| {
        let keys = shared.get(slot)?.as_ref()?;
        (keys.names.len() == count && keys.matches(names.iter_from(first))).then(|| Arc::clone(keys))
    })
}

/// Applies `change` to an object's key list. A short list is interned again afterwards, so that objects keep
/// sharing.
pub(crate) fn change(keys: &mut Arc<ObjectKeys>, change: impl FnOnce(&mut ObjectKeys)) {
    if keys.names.len() > SHARED_MAX {
        return change(Arc::make_mut(keys));
    }
    let mut new = ObjectKeys::clone(keys);
    change(&mut new);
    let mut names = KeyBuffer::default();
    for name in &new.names {
        names.push(name.bytes());
    }
    *keys = intern(&names, 0, &mut |_, _| {});
}

/// Returns the cost of [`change`] for the list `keys`, assuming that `added` more keys are appended to it
/// first. `None` is an empty list.
pub(super) fn change_cost(keys: Option<&Arc<ObjectKeys>>, added: usize) -> CopyCost {
    let names = keys.map_or(&[][..], |keys| keys.names());
    let is_shared = added == 0 && keys.is_some_and(|keys| Arc::strong_count(keys) > 1);
    if names.len() + added > SHARED_MAX && !is_shared {
        return CopyCost { steps: CHANGE_STEPS, bytes: size_of::<JsonString>() };
    }
    let bytes: usize = names.iter().map(|name| name.bytes().len()).sum();
    let steps = CHANGE_STEPS + names.len() * KEY_COPY_STEPS + PASSES_PER_CHANGE * bytes / BYTES_PER_STEP;
    // Memory grows only when a long, shared list is copied. The copy of a short list is interned again, so
    // objects that receive the same change share one copy. The copy of an unshared list replaces the
    // original, which is freed.
    let is_duplicated = is_shared && (names.len() >= SHARED_MAX || bytes > SHARED_BYTES_MAX / 2);
    let copy_bytes = if is_duplicated { bytes + size_of_val(names) } else { 0 };
    CopyCost { steps, bytes: size_of::<JsonString>() + copy_bytes }
}

/// Returns the extra work that `change` spends on copying the keys that earlier changes appended.
/// [`change_cost`] does not include this work. `added` is the number of those keys, and `bytes` is their
/// total size.
pub(super) fn recopy_steps(added: usize, bytes: usize) -> usize {
    if added > SHARED_MAX { 0 } else { added * KEY_COPY_STEPS + PASSES_PER_CHANGE * bytes / BYTES_PER_STEP }
}
