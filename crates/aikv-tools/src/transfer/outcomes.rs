//! Counts what has become of the keys, and names those that `--skip-existing` has left out.

use super::target::show;
use super::{count, report};
use aikv_db::value::{self, Entry, ValueType};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Number of skipped keys, and of skipped collections, that are named.
pub(crate) const SHOWN_KEYS: usize = 10;

/// A value with elements. Unlike a newer string, a newer collection does not supersede the old one.
#[derive(Clone, Copy)]
pub(crate) struct Collection {
    kind: ValueType,
    length: usize,
}

impl Collection {
    pub(crate) fn of(entry: &Entry) -> Option<Collection> {
        let kind = Some(value::entry_type(entry)).filter(|kind| *kind != ValueType::String)?;
        Some(Collection { kind, length: value::reported_len(entry)? })
    }
}

#[derive(Clone)]
struct SkippedCollection {
    length: usize,
    line: String,
}

/// A hash of the database and the name of a key, which takes less memory than the name.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct KeyId(u128);

impl KeyId {
    pub(crate) fn new(db: u64, name: &[u8]) -> KeyId {
        KeyId(xxh3_128_with_seed(name, db))
    }
}

/// Numbers of keys.
#[derive(Default)]
pub(crate) struct Outcomes {
    pub restored: u64,
    /// The restored keys that have overwritten another.
    pub replaced: u64,
    pub failed: u64,
    /// The existing keys that have no TTL in the source. Only the undo fills this list, which grows with the
    /// data.
    pub skipped_without_ttl: Vec<KeyId>,
    existing: u64,
    /// The existing keys that are collections in the source.
    collections: u64,
    first_existing: Vec<String>,
    /// Longest first.
    largest: Vec<SkippedCollection>,
}

impl Outcomes {
    pub(crate) fn existing(&self) -> u64 {
        self.existing
    }

    pub(crate) fn collections(&self) -> u64 {
        self.collections
    }

    /// Records that the target has a key of this name.
    pub(crate) fn record_skipped(&mut self, db: u64, name: &[u8], collection: Option<Collection>) {
        self.existing += 1;
        if self.first_existing.len() < SHOWN_KEYS {
            self.first_existing.push(show(name));
        }
        let Some(Collection { kind, length }) = collection else { return };
        self.collections += 1;
        let line = format!("'{}' in database {db}: {} of length {length}", show(name), kind.name());
        self.rank(SkippedCollection { length, line });
    }

    fn rank(&mut self, collection: SkippedCollection) {
        let rank = self.largest.partition_point(|other| other.length >= collection.length);
        self.largest.insert(rank, collection);
        self.largest.truncate(SHOWN_KEYS);
    }

    pub(crate) fn add(&mut self, other: &Outcomes) {
        self.restored += other.restored;
        self.replaced += other.replaced;
        self.failed += other.failed;
        self.existing += other.existing;
        self.collections += other.collections;
        self.first_existing.extend_from_slice(&other.first_existing);
        self.skipped_without_ttl.extend_from_slice(&other.skipped_without_ttl);
        self.first_existing.truncate(SHOWN_KEYS);
        for collection in &other.largest {
            self.rank(collection.clone());
        }
    }

    pub(crate) fn report_skipped(&self) {
        if self.existing > 0 {
            let (keys, names) = (count(self.existing, "key"), self.first_existing.join("', '"));
            report(&format!("Skipped {keys} that the target already has, starting with '{names}'."));
        }
        self.report_collections();
    }

    pub(crate) fn report_collections(&self) {
        if self.collections > 0 {
            let collections = count(self.collections, "collection");
            report(&format!("These keys include {collections}. The largest, by their old contents:"));
        }
        for collection in &self.largest {
            report(&format!("    {}", collection.line));
        }
    }
}
