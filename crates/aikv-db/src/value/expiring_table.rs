//! The hash table encoding of sets and hashes, with an ordered index of the expire times of their elements.

use aikv_collections::dict::Dict;
use aikv_collections::element::{ExpiringElement, HashField};
use aikv_collections::hash::hash_bytes;
use aikv_collections::shared::{Share, SharedSet};
use aikv_sys::defrag::Defragger;
use std::ops::Deref;

/// One pair of an expire time and a hash code for each element with a TTL. Elements that agree in both share
/// a pair. A pair takes eight bytes: the lower half of the time, and the upper half of the hash code, which
/// is all that the table needs to find the element.
#[derive(Clone, Default)]
struct ExpireIndex {
    /// The pairs by the upper half of their time, which changes every 50 days. Sorted, and none is empty.
    eras: Vec<(i64, SharedSet<u64>)>,
}

impl ExpireIndex {
    /// Returns the position of the pair's era as a binary search does, and the stored form of the pair.
    fn locate(&self, at_ms: i64, hash: u64) -> (Result<usize, usize>, u64) {
        (self.eras.binary_search_by_key(&(at_ms >> 32), |era| era.0), (at_ms as u64) << 32 | hash >> 32)
    }

    fn decode(era: i64, pair: u64) -> (i64, u64) {
        (era << 32 | (pair >> 32) as i64, pair << 32)
    }

    fn insert(&mut self, at_ms: i64, hash: u64) {
        let (found, pair) = self.locate(at_ms, hash);
        let position = found.unwrap_or_else(|position| {
            self.eras.reserve_exact(1);
            self.eras.insert(position, (at_ms >> 32, SharedSet::new()));
            position
        });
        self.eras[position].1.insert(pair, ());
    }

    fn remove(&mut self, at_ms: i64, hash: u64) {
        let (Ok(position), pair) = self.locate(at_ms, hash) else { return };
        let pairs = &mut self.eras[position].1;
        pairs.remove(&pair);
        if pairs.is_empty() {
            self.eras.remove(position);
        }
    }

    #[inline]
    fn first(&self) -> Option<(i64, u64)> {
        let (era, pairs) = self.eras.first()?;
        pairs.first().map(|(pair, ())| Self::decode(*era, *pair))
    }

    fn iter(&self) -> impl Iterator<Item = (i64, u64)> {
        self.eras.iter().flat_map(|(era, pairs)| pairs.keys().map(|pair| Self::decode(*era, *pair)))
    }
}

/// The elements of a large set or hash, and an index of those with a TTL. Dereferences to all stored
/// elements, including expired ones. Times are Unix time in ms.
pub struct ExpiringTable<E: ExpiringElement> {
    elements: Dict<E>,
    expire_index: ExpireIndex,
}

impl<E: ExpiringElement> Default for ExpiringTable<E> {
    fn default() -> Self {
        Self::with_layout_of(Dict::new())
    }
}

impl<E: ExpiringElement> Deref for ExpiringTable<E> {
    type Target = Dict<E>;

    #[inline(always)]
    fn deref(&self) -> &Dict<E> {
        &self.elements
    }
}

impl<E: ExpiringElement> ExpiringTable<E> {
    /// `elements` must be empty; see [`Dict::with_layout`].
    pub(crate) fn with_layout_of(elements: Dict<E>) -> Self {
        ExpiringTable { elements, expire_index: ExpireIndex::default() }
    }

    /// Reserves capacity for `count` elements in a table that has never held any.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.elements.reserve(count);
    }

    /// Returns the earliest expire time of any element.
    #[inline]
    pub(crate) fn next_expiry(&self) -> Option<i64> {
        self.expire_index.first().map(|(expire_ms, _)| expire_ms)
    }

    /// Returns the number of elements that are expired at `now_ms`.
    pub(crate) fn count_expired(&self, now_ms: i64) -> usize {
        let expired = self.expire_index.iter().take_while(|(expire_ms, _)| *expire_ms <= now_ms);
        expired.map(|(expire_ms, hash)| self.count_matching(expire_ms, hash)).sum()
    }

    /// Inserts an element that must not exist yet.
    #[inline]
    pub(crate) fn insert_new(&mut self, hash: u64, element: E) {
        if let Some(expire_ms) = element.expire_time() {
            self.expire_index.insert(expire_ms, hash);
        }
        self.elements.insert_new(hash, element);
    }

    /// See [`Dict::extend_distinct`]. Neither the table nor the new elements may have a TTL.
    pub(crate) fn extend_persistent(&mut self, mut elements: Vec<E>) {
        if elements.len() > 2 * self.len() {
            // Filling a table of the final size is faster than growing this one.
            elements.extend(std::mem::take(&mut self.elements).iter().map(|element| E::clone(&element)));
        }
        self.elements.extend_distinct(elements.len(), elements);
    }

    /// Sets or removes an element's expire time. Returns the old one, or `None` if there is no such element.
    pub(crate) fn set_expiry(&mut self, hash: u64, name: &[u8], expiry: Option<i64>) -> Option<Option<i64>> {
        let mut element = self.elements.get_mut(hash, name)?;
        let old = element.expire_time();
        if old != expiry {
            element.set_expire_time(expiry);
            drop(element);
            self.reindex_expiry(hash, old, expiry);
        }
        Some(old)
    }

    /// Removes an element. Returns false if it does not exist.
    #[inline]
    pub(crate) fn remove(&mut self, hash: u64, name: &[u8]) -> bool {
        let Some(expiry) = self.elements.delete(hash, name, E::expire_time) else { return false };
        self.reindex_expiry(hash, expiry, None);
        true
    }

    /// Removes up to `max` elements that are expired at `now_ms`, passing each name to `each`. Returns the
    /// number removed.
    pub(crate) fn remove_expired(&mut self, now_ms: i64, max: usize, each: &mut dyn FnMut(&[u8])) -> usize {
        let mut removed = 0;
        while removed < max
            && let Some((expire_ms, hash)) = self.expire_index.first().filter(|pair| pair.0 <= now_ms)
        {
            let is_match = |it: &E| it.expire_time() == Some(expire_ms) && Dict::has_hash(it, hash);
            let deleted = self.elements.delete_matching(hash, is_match, |element| each(element.key()));
            deleted.expect("every indexed expire time belongs to an element");
            self.reindex_expiry(hash, Some(expire_ms), None);
            removed += 1;
        }
        removed
    }

    /// Returns the memory used by the table and the expire index, excluding the elements themselves.
    pub(crate) fn memory_bytes(&self) -> usize {
        let index = self.expire_index.eras.iter().map(|era| size_of_val(era) + era.1.memory_bytes());
        self.elements.memory_bytes() + index.sum::<usize>()
    }

    /// Defragments one bucket of elements; see `Dict::defrag_step`. If the expire index is small, the first
    /// step also moves its earliest era. The index refers to an element by the hash code of its name, so the
    /// index stays valid when an element moves.
    pub(crate) fn defrag_step(
        &mut self,
        cursor: u64,
        defragger: &mut Defragger,
        each: &mut dyn FnMut(&mut E, &mut Defragger),
    ) -> u64 {
        if let (0, Some((_, pairs))) = (cursor, self.expire_index.eras.first_mut()) {
            pairs.defrag(defragger);
            aikv_collections::defrag::defrag_vec(&mut self.expire_index.eras, defragger);
        }
        self.elements.defrag_step(cursor, defragger, each)
    }

    /// Returns a successor, and makes this table a read view; see [`Dict::share`].
    pub(crate) fn share(&self) -> Self {
        let expire_index = ExpireIndex { eras: self.expire_index.eras.share() };
        ExpiringTable { elements: self.elements.share(), expire_index }
    }

    pub(crate) fn duplicate(&self) -> Self {
        let mut elements = Dict::new();
        elements.extend_distinct(self.len(), self.iter().map(|element| E::clone(&element)));
        ExpiringTable { elements, expire_index: self.expire_index.clone() }
    }

    /// Updates the expire index. Call this after changing the element's expire time or removing the element.
    #[inline]
    fn reindex_expiry(&mut self, hash: u64, old: Option<i64>, new: Option<i64>) {
        if let Some(new) = new {
            self.expire_index.insert(new, hash);
        }
        if let Some(old) = old
            && self.count_matching(old, hash) == 0
        {
            self.expire_index.remove(old, hash);
        }
    }

    /// Counts the elements with this name hash and expire time. More than one means a hash collision.
    fn count_matching(&self, expire_ms: i64, hash: u64) -> usize {
        let mut count = 0;
        // The predicate always returns false, so that the lookup visits every element with this hash.
        self.elements.get_by_hash(hash, |element| {
            count += usize::from(element.expire_time() == Some(expire_ms));
            false
        });
        count
    }
}

impl ExpiringTable<HashField> {
    /// Sets a field and returns true if it is new. If `expiry` is `None`, an existing field keeps its TTL.
    /// `Some(None)` removes the TTL, and `Some(Some(time))` sets the expire time.
    pub(crate) fn set(&mut self, name: &[u8], value: &[u8], expiry: Option<Option<i64>>) -> bool {
        let hash = hash_bytes(name);
        let without_value = |field: &HashField| HashField::new(name, b"", field.expiry());
        let Some(mut field) = self.elements.get_mut_with(hash, name, without_value) else {
            self.insert_new(hash, HashField::new(name, value, expiry.flatten()));
            return true;
        };
        field.set_value(value);
        let old = field.expiry();
        if let Some(new) = expiry
            && new != old
        {
            field.set_expiry(new);
            drop(field);
            self.reindex_expiry(hash, old, new);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_collections::element::SetMember;
    use std::collections::HashMap;

    #[test]
    fn members_that_share_an_index_pair_expire_one_by_one() {
        let mut seen = HashMap::new();
        let collide =
            |name: String| Some([seen.insert(hash_bytes(name.as_bytes()) >> 32, name.clone())?, name]);
        let names = (0..).map(|number: u64| number.to_string()).find_map(collide).unwrap();
        let mut table = ExpiringTable::default();
        for name in names.iter().map(String::as_bytes) {
            table.insert_new(hash_bytes(name), SetMember::with_expiry(name, Some(5 << 32 | 7)));
        }
        for left in [2, 1] {
            assert_eq!((table.next_expiry(), table.count_expired(i64::MAX)), (Some(5 << 32 | 7), left));
            assert_eq!(table.remove_expired(i64::MAX, 1, &mut |_| ()), 1);
        }
        assert_eq!((table.next_expiry(), table.len()), (None, 0));
    }
}
