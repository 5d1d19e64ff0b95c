//! The hash table encoding of a hash, with an ordered index of field expire times.

use aikv_collections::dict::{Dict, DictElement};
use aikv_collections::element::HashField;
use aikv_collections::hash::hash_bytes;
use aikv_collections::shared::{Share, SharedSet};
use aikv_sys::defrag::Defragger;

/// The fields of a large hash, and an index of those with a TTL.
#[derive(Default)]
pub struct FieldTable {
    fields: Dict<HashField>,
    /// One (expire time, hash code of the field name) pair for each field with a TTL. The time is Unix time
    /// in ms. If two fields have the same expire time and their hash codes collide, they share one pair.
    expire_index: SharedSet<(i64, u64)>,
}

impl FieldTable {
    /// See [`Dict::with_layout`].
    pub(crate) fn with_layout(layout: &[u8]) -> FieldTable {
        FieldTable { fields: Dict::with_layout(layout), expire_index: SharedSet::new() }
    }

    /// Returns all stored fields, including expired ones.
    #[inline]
    pub fn fields(&self) -> &Dict<HashField> {
        &self.fields
    }

    /// Reserves capacity for `count` fields in a table that has never held any.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.fields.reserve(count);
    }

    /// Returns the earliest expire time of any field.
    #[inline]
    pub(crate) fn next_expiry(&self) -> Option<i64> {
        self.expire_index.first().map(|(&(expire_ms, _), ())| expire_ms)
    }

    /// Returns the number of fields that are expired at `now_ms`.
    pub(crate) fn count_expired(&self, now_ms: i64) -> usize {
        let expired = self.expire_index.range(..=(now_ms, u64::MAX));
        expired.map(|(&(expire_ms, hash), ())| self.count_matching(expire_ms, hash)).sum()
    }

    /// Sets a field and returns true if it is new. If `expiry` is `None`, an existing field keeps its TTL.
    /// `Some(None)` removes the TTL, and `Some(Some(time))` sets the expire time.
    pub(crate) fn set(&mut self, name: &[u8], value: &[u8], expiry: Option<Option<i64>>) -> bool {
        let hash = hash_bytes(name);
        let without_value = |field: &HashField| HashField::new(name, b"", field.expiry());
        let Some(mut field) = self.fields.get_mut_with(hash, name, without_value) else {
            self.insert_new(hash, name, value, expiry.flatten());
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

    /// Inserts a field that must not exist yet.
    pub(crate) fn insert_new(&mut self, hash: u64, name: &[u8], value: &[u8], expiry: Option<i64>) {
        self.fields.insert_new(hash, HashField::new(name, value, expiry));
        self.reindex_expiry(hash, None, expiry);
    }

    /// Sets or removes a field's expire time. Returns false if the field does not exist.
    pub(crate) fn set_expiry(&mut self, name: &[u8], expiry: Option<i64>) -> bool {
        let hash = hash_bytes(name);
        let Some(mut field) = self.fields.get_mut(hash, name) else { return false };
        let old = field.expiry();
        field.set_expiry(expiry);
        drop(field);
        self.reindex_expiry(hash, old, expiry);
        true
    }

    /// Removes a field. Returns false if it does not exist.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let hash = hash_bytes(name);
        let Some(expiry) = self.fields.delete(hash, name, HashField::expiry) else { return false };
        self.reindex_expiry(hash, expiry, None);
        true
    }

    /// Removes up to `max` fields that are expired at `now_ms`, passing each name to `each`. Returns the
    /// number removed.
    pub(crate) fn remove_expired(&mut self, now_ms: i64, max: usize, each: &mut dyn FnMut(&[u8])) -> usize {
        let mut removed = 0;
        while removed < max {
            let Some((&(expire_ms, hash), ())) = self.expire_index.first() else { break };
            if expire_ms > now_ms {
                break;
            }
            let is_match = |field: &HashField| field.expiry() == Some(expire_ms) && field.hash() == hash;
            let deleted = self.fields.delete_matching(hash, is_match, |field| each(field.name()));
            deleted.expect("every indexed expire time belongs to a field");
            self.reindex_expiry(hash, Some(expire_ms), None);
            removed += 1;
        }
        removed
    }

    /// Returns the memory used by the table and the expire index, excluding the fields themselves.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.fields.memory_bytes() + self.expire_index.memory_bytes()
    }

    /// Defragments one bucket of fields; see `Dict::defrag_step`. If the expire index is small, the
    /// first step also moves the index. The index refers to a field by the hash code of its name, so the
    /// index stays valid when a field moves.
    pub(crate) fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> u64 {
        if cursor == 0 {
            self.expire_index.defrag(defragger);
        }
        self.fields.defrag_step(cursor, defragger, &mut HashField::defrag)
    }

    /// Returns a successor, and makes this table a read view; see [`Dict::share`].
    pub(crate) fn share(&self) -> FieldTable {
        FieldTable { fields: self.fields.share(), expire_index: self.expire_index.share() }
    }

    pub(crate) fn duplicate(&self) -> FieldTable {
        let mut fields = Dict::new();
        let copies =
            self.fields.iter().map(|field| HashField::new(field.name(), field.value(), field.expiry()));
        fields.extend_distinct(self.fields.len(), copies);
        FieldTable { fields, expire_index: self.expire_index.clone() }
    }

    /// Updates the expire index. Call this after changing the field's expire time or removing the field.
    fn reindex_expiry(&mut self, hash: u64, old: Option<i64>, new: Option<i64>) {
        if let Some(old) = old
            && self.count_matching(old, hash) == 0
        {
            self.expire_index.remove(&(old, hash));
        }
        if let Some(new) = new {
            self.expire_index.insert((new, hash), ());
        }
    }

    /// Counts the fields with this name hash and expire time. More than one means a hash collision.
    fn count_matching(&self, expire_ms: i64, hash: u64) -> usize {
        let mut count = 0;
        // The predicate always returns false, so that the lookup visits every field with this hash.
        self.fields.get_by_hash(hash, |field| {
            count += usize::from(field.expiry() == Some(expire_ms));
            false
        });
        count
    }
}
