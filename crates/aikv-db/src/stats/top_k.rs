//! A top-k sketch using the Space-Saving algorithm. The sketch has a fixed number of counters. A key that has
//! no counter takes over the counter with the smallest weight. Any key with more than `1 / capacity` of the
//! total weight is guaranteed to be present, and weights are never underestimated.

use aikv_collections::hash::hash_key;
use std::collections::HashMap;

/// Longer key names are truncated to this many bytes.
const NAME_MAX: usize = 1024;

/// A key and its estimated weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WeightedKey {
    /// The index of the key's database.
    pub db: usize,
    /// The key name, truncated to 1 KiB.
    pub key: Box<[u8]>,
    /// The estimated sum of the weights that were added for the key.
    pub weight: u64,
    /// The part of `weight` that the key took over with its counter, and that may belong to other keys.
    pub(crate) inherited: u64,
}

/// The key that owns a counter.
#[derive(Clone, Debug)]
struct KeyName {
    /// Hash of the database and the complete name.
    hash: u64,
    db: usize,
    key: Box<[u8]>,
    /// See [`WeightedKey::inherited`].
    inherited: u64,
}

/// Estimates the keys with the highest total weight in bounded memory.
#[derive(Clone, Debug, Default)]
pub struct TopK {
    /// Stored separately from `names`, so that the scan for the minimum is fast.
    weights: Vec<u64>,
    names: Vec<KeyName>,
    indexes: HashMap<u64, usize>,
    capacity: usize,
    total: u64,
}

impl TopK {
    /// Creates a sketch with `capacity` counters.
    pub(crate) fn new(capacity: usize) -> TopK {
        TopK { capacity, ..TopK::default() }
    }

    /// Returns the sum of all weights added, after decay.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Adds to the weight of a key.
    pub(crate) fn add(&mut self, db: usize, key: &[u8], weight: u64) {
        self.total += weight;
        let hash = hash_key(key) ^ (db as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if let Some(index) = self.indexes.get(&hash) {
            self.weights[*index] += weight;
            return;
        }
        let name = KeyName { hash, db, key: key[..key.len().min(NAME_MAX)].into(), inherited: 0 };
        let index = if self.weights.len() < self.capacity {
            self.weights.push(weight);
            self.names.push(name);
            self.weights.len() - 1
        } else {
            let smallest = self.weights.iter().enumerate().min_by_key(|(_, weight)| **weight);
            let Some((index, &inherited)) = smallest else { return };
            let name = KeyName { inherited, ..name };
            self.weights[index] += weight;
            self.indexes.remove(&std::mem::replace(&mut self.names[index], name).hash);
            index
        };
        self.indexes.insert(hash, index);
    }

    /// Returns up to `count` keys in order of descending weight.
    pub(crate) fn top(&self, count: usize) -> Vec<WeightedKey> {
        let mut order: Vec<usize> =
            (0..self.weights.len()).filter(|index| self.weights[*index] > 0).collect();
        order.sort_by_key(|index| std::cmp::Reverse(self.weights[*index]));
        let to_entry = |index: usize| {
            let KeyName { db, key, inherited, .. } = &self.names[index];
            WeightedKey { db: *db, key: key.clone(), weight: self.weights[index], inherited: *inherited }
        };
        order.into_iter().take(count).map(to_entry).collect()
    }

    /// Halves all weights, so that recent activity dominates.
    pub(crate) fn decay(&mut self) {
        for (weight, name) in self.weights.iter_mut().zip(&mut self.names) {
            *weight /= 2;
            name.inherited /= 2;
        }
        self.total /= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::Rng;

    #[test]
    fn finds_top_keys_among_many() {
        let (mut top_k, mut rng) = (TopK::new(64), Rng::from_seed(1));
        for _ in 0..200_000 {
            // Four keys with shares of 5%, 4%, 3% and 2%, and 10,000 others.
            let key = match rng.below(100) {
                0..5 => 0,
                5..9 => 1,
                9..12 => 2,
                12..14 => 3,
                _ => 4 + rng.below(10_000),
            };
            top_k.add(0, format!("key:{key}").as_bytes(), 1);
        }
        let top = top_k.top(4);
        let names: Vec<_> =
            top.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect();
        assert_eq!(names, ["key:0", "key:1", "key:2", "key:3"]);
        assert!((9_500..14_000).contains(&top[0].weight), "{top:?}");
        top_k.decay();
        assert_eq!((top_k.total, top_k.top(1)[0].weight), (100_000, top[0].weight / 2));
    }

    #[test]
    fn distinguishes_databases_and_allows_zero_capacity() {
        let mut top_k = TopK::new(8);
        for db in 0..3 {
            top_k.add(db, b"a", db as u64 + 1);
        }
        assert_eq!(top_k.top(9).iter().map(|entry| entry.db).collect::<Vec<_>>(), [2, 1, 0]);
        let mut none = TopK::new(0);
        none.add(0, b"a", 1);
        assert!(none.top(1).is_empty());
    }
}
