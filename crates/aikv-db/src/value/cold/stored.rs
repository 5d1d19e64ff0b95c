//! Read-only access to an entry that may be cold.

use super::ColdValue;
use crate::value::{self, Entry, ValueType};
use aikv_collections::dict::DictRef;
use std::cell::OnceCell;
use std::ops::Deref;

/// A [`StoredEntry`] that a lookup has found.
pub type StoredRef<'a> = StoredEntry<DictRef<'a, Entry>>;

/// An entry that may be cold. Dereferencing always yields a hot entry, so no caller can misread a cold one.
/// For a cold value, that makes a temporary copy and may wait for the disk. The methods here never do.
pub struct StoredEntry<E> {
    stored: E,
    decoded: OnceCell<Entry>,
}

impl<E: Deref<Target = Entry>> StoredEntry<E> {
    #[inline]
    pub(crate) fn new(stored: E) -> Self {
        StoredEntry { stored, decoded: OnceCell::new() }
    }

    /// Returns the name of the key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.stored.key()
    }

    /// Returns the expire time as Unix time in ms.
    #[inline]
    pub fn expiry(&self) -> Option<i64> {
        self.stored.expiry()
    }

    /// Returns true if eviction must spare the key.
    pub fn is_blessed(&self) -> bool {
        self.stored.is_blessed()
    }

    /// Returns the LRU or LFU field.
    pub fn clock(&self) -> u32 {
        self.stored.clock()
    }

    /// Returns the type of the value.
    #[inline]
    pub fn value_type(&self) -> ValueType {
        value::entry_type(&self.stored)
    }

    /// Returns the entry unless it is cold. Streams and the module types other than JSON are always hot.
    #[inline]
    pub fn hot(&self) -> Option<&Entry> {
        Some(&*self.stored).filter(|entry| !entry.is_cold())
    }

    /// Returns the memory that the entry needs while it is hot. The compressed size is not offered, because
    /// it reveals whether a value resembles those of other users.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes_sampled(value::DEFAULT_MEMORY_SAMPLES)
    }

    /// See [`value::memory_bytes_sampled`]. A cold value has the size that was recorded when it became cold.
    pub fn memory_bytes_sampled(&self, samples: usize) -> usize {
        match ColdValue::of(&self.stored) {
            Some(value) => value.hot_bytes() + self.key().len(),
            None => value::memory_bytes_sampled(&self.stored, samples),
        }
    }
}

impl<E: Deref<Target = Entry>> Deref for StoredEntry<E> {
    type Target = Entry;

    #[inline]
    fn deref(&self) -> &Entry {
        self.hot().unwrap_or_else(|| decode_once(&self.stored, &self.decoded))
    }
}

#[cold]
fn decode_once<'a>(stored: &Entry, decoded: &'a OnceCell<Entry>) -> &'a Entry {
    decoded.get_or_init(|| ColdValue::of(stored).expect("the entry is cold").load().into_entry(stored))
}
