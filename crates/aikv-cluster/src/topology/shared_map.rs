//! A map for the parts of the topology that grow with the application. Every topology change copies the
//! topology, and every node then looks for what has changed. Copies of this map share their entries, so both
//! steps cost little more than the change.

use crate::byte_string::ByteString;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A change copies the pointers of one chunk, and a clone copies one pointer for each chunk.
const MAX_CHUNK_LEN: usize = 256;

/// Sorted by name, and never empty.
type Chunk<V> = Arc<Vec<Arc<(ByteString, V)>>>;

/// An ordered map from names to values. It is encoded like a `BTreeMap`.
#[derive(Clone, Debug)]
pub struct SharedMap<V> {
    chunks: Vec<Chunk<V>>,
}

impl<V> Default for SharedMap<V> {
    fn default() -> SharedMap<V> {
        SharedMap { chunks: Vec::new() }
    }
}

impl<V> SharedMap<V> {
    /// Returns the index of the only chunk that can hold `name`.
    fn chunk_index(&self, name: &[u8]) -> usize {
        self.chunks.partition_point(|chunk| &chunk[0].0.0[..] <= name).saturating_sub(1)
    }

    /// Returns the index of the chunk for `name`, and the result of a binary search in that chunk.
    fn find(&self, name: &[u8]) -> (usize, Result<usize, usize>) {
        let index = self.chunk_index(name);
        let search = |chunk: &Chunk<V>| chunk.binary_search_by(|entry| entry.0.0[..].cmp(name));
        (index, self.chunks.get(index).map_or(Err(0), search))
    }

    /// Returns the value of `name`.
    pub fn get(&self, name: &[u8]) -> Option<&V> {
        let (index, position) = self.find(name);
        position.ok().map(|position| &self.chunks[index][position].1)
    }

    /// Returns true if the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Iterates over the entries in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &V)> {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|entry| (&entry.0.0[..], &entry.1))
    }

    /// Adds an entry, or replaces its value.
    pub fn insert(&mut self, name: &[u8], value: V) {
        let ((index, position), entry) = (self.find(name), Arc::new((name.into(), value)));
        let Some(chunk) = self.chunks.get_mut(index).map(Arc::make_mut) else {
            return self.chunks.push(Arc::new(vec![entry]));
        };
        match position {
            Ok(position) => chunk[position] = entry,
            Err(position) => chunk.insert(position, entry),
        }
        if chunk.len() > MAX_CHUNK_LEN {
            let upper = chunk.split_off(MAX_CHUNK_LEN / 2);
            self.chunks.insert(index + 1, Arc::new(upper));
        }
    }

    /// Removes the entry `name`, if there is one.
    pub fn remove(&mut self, name: &[u8]) {
        match self.find(name) {
            (index, Ok(_)) if self.chunks[index].len() == 1 => _ = self.chunks.remove(index),
            (index, Ok(position)) => _ = Arc::make_mut(&mut self.chunks[index]).remove(position),
            (_, Err(_)) => {}
        }
    }

    /// Iterates over the entries that `other` does not share, which include all that differ.
    fn unshared<'a>(&'a self, other: &'a SharedMap<V>) -> impl Iterator<Item = (&'a [u8], &'a V)> {
        let counterpart = |chunk: &Chunk<V>| other.chunks.get(other.chunk_index(&chunk[0].0.0));
        let chunks = self.chunks.iter().map(move |chunk| (chunk, counterpart(chunk)));
        let chunks = chunks.filter(|(own, theirs)| !theirs.is_some_and(|theirs| Arc::ptr_eq(own, theirs)));
        let entries = chunks.flat_map(|(own, _)| own.iter()).map(|entry| (&entry.0.0[..], &entry.1));
        entries.filter(|(name, value)| !other.get(name).is_some_and(|theirs| std::ptr::eq(theirs, *value)))
    }
}

impl<V: PartialEq> SharedMap<V> {
    /// Iterates over the names whose entries differ from those in `old`, each with its value in this map.
    pub fn changes_since<'a>(
        &'a self,
        old: &'a SharedMap<V>,
    ) -> impl Iterator<Item = (&'a [u8], Option<&'a V>)> {
        let set = self.unshared(old).filter(|(name, value)| old.get(name) != Some(value));
        let removed = old.unshared(self).filter(|(name, _)| self.get(name).is_none());
        set.map(|(name, value)| (name, Some(value))).chain(removed.map(|(name, _)| (name, None)))
    }
}

impl<V: PartialEq> PartialEq for SharedMap<V> {
    fn eq(&self, other: &SharedMap<V>) -> bool {
        self.changes_since(other).next().is_none()
    }
}

impl<V: Eq> Eq for SharedMap<V> {}

impl<V> FromIterator<(ByteString, V)> for SharedMap<V> {
    fn from_iter<I: IntoIterator<Item = (ByteString, V)>>(entries: I) -> SharedMap<V> {
        let mut map = SharedMap::default();
        for (name, value) in entries {
            map.insert(&name.0, value);
        }
        map
    }
}

impl<V: Serialize> Serialize for SharedMap<V> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        // Postcard needs the length first.
        let entries = Vec::from_iter(self.chunks.iter().flat_map(|chunk| chunk.iter()));
        output.collect_map(entries.iter().map(|entry| (&entry.0, &entry.1)))
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for SharedMap<V> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<SharedMap<V>, D::Error> {
        Ok(BTreeMap::<ByteString, V>::deserialize(input)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_differ_exactly_in_the_changes_of_a_model() {
        let (mut map, mut model) = (SharedMap::default(), BTreeMap::new());
        let mut state = 1_u32;
        for round in 0..120 {
            let (old_map, old_model) = (map.clone(), model.clone());
            for _ in 0..round * 3 {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                let (name, value) = (ByteString(((state >> 8) % 1500).to_string().into()), state >> 30);
                // The last rounds only remove, so that chunks become empty.
                if value == 0 || round > 70 {
                    map.remove(&name.0);
                    model.remove(&name);
                } else {
                    map.insert(&name.0, value);
                    model.insert(name, value);
                }
            }
            let names = model.keys().chain(old_model.keys());
            let changed = names.filter(|name| model.get(name) != old_model.get(name));
            let expected = BTreeMap::from_iter(changed.map(|name| (&name.0[..], model.get(name))));
            let mut found = Vec::from_iter(map.changes_since(&old_map));
            found.sort();
            assert_eq!(found, Vec::from_iter(expected));
            let text = serde_json::to_string(&map).unwrap();
            assert_eq!(text, serde_json::to_string(&model).unwrap());
            assert_eq!(serde_json::from_str::<SharedMap<u32>>(&text).unwrap(), map);
        }
    }

    #[test]
    fn one_change_leaves_all_other_entries_shared() {
        let old = SharedMap::from_iter((0..5000).map(|number| (ByteString(number.to_string().into()), 0)));
        let mut new = old.clone();
        new.insert(b"77", 1);
        assert_eq!(Vec::from_iter(new.unshared(&old)), [(&b"77"[..], &1)]);
    }
}
