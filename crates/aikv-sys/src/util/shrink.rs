//! Shrinks hash maps that have become sparse after many removals.

use std::collections::HashMap;
use std::hash::Hash;

/// Maps with at most this capacity are never shrunk.
const MIN_SHRINK_CAPACITY: usize = 1024;

/// Shrinks the map if it is less than one eighth full, and returns whether it did. Call this after each
/// removal. As with growth, the cost is amortized O(1).
#[inline]
pub fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V>) -> bool {
    let is_sparse = map.capacity() > MIN_SHRINK_CAPACITY && map.len() < map.capacity() / 8;
    if is_sparse {
        map.shrink_to((2 * map.len()).max(MIN_SHRINK_CAPACITY / 2));
    }
    is_sparse
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_shrinks_as_entries_are_removed() {
        let mut map: HashMap<u32, ()> = (0..100_000).map(|i| (i, ())).collect();
        for i in 0..100_000 {
            map.remove(&i);
            shrink_if_sparse(&mut map);
            assert!(
                map.capacity() <= MIN_SHRINK_CAPACITY.max(16 * map.len()),
                "{} for {}",
                map.capacity(),
                map.len()
            );
        }
    }
}
