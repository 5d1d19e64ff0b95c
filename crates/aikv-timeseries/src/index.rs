//! [`LabelIndex`], which finds the series that may match a filter.
//!
//! The index stores only hashes, so it needs no copies of keys or labels. The caller looks up each candidate
//! series by the hash of its key, and then tests the filter on the labels of that series. This test also
//! removes the candidates that result from hash collisions.

use crate::{Label, LabelFilter, Labels};
use foldhash::quality::RandomState;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::hash::BuildHasher;

/// The memory of one `Posting`, assuming that the B-tree nodes are two thirds full.
const POSTING_BYTES: usize = 36;
/// A lookup chooses among this many expressions of a filter, because it may read the candidates of each.
const MAX_COMPARED_LISTS: usize = 8;

/// States that a series has a label. Sorts by label, so that the series of one label are adjacent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Posting {
    label_hash: u64,
    key_hash: u64,
}

/// Finds series by label. The index holds only hashes, so the caller must check each candidate's labels.
#[derive(Default)]
pub struct LabelIndex {
    /// The number of times that each pair of label hash and key hash was inserted. The number exceeds 1 if a
    /// series repeats a label or if hashes collide.
    postings: BTreeMap<Posting, u32>,
    hasher: RandomState,
}

impl LabelIndex {
    /// Returns true if no series with a label is indexed.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.postings.is_empty()
    }

    /// Counts the labels of all series, by traversing the index.
    pub fn label_count(&self) -> usize {
        self.postings.values().map(|count| *count as usize).sum()
    }

    /// Returns an estimate.
    pub fn memory_bytes(&self) -> usize {
        self.postings.len() * POSTING_BYTES
    }

    fn posting(&self, label: Label<'_>, key_hash: u64) -> Posting {
        Posting { label_hash: self.hasher.hash_one(label), key_hash }
    }

    /// Adds the labels of the series whose key has this hash.
    pub fn insert(&mut self, key_hash: u64, labels: Labels<&[u8]>) {
        for label in labels.iter() {
            *self.postings.entry(self.posting(label, key_hash)).or_default() += 1;
        }
    }

    /// Undoes one [`LabelIndex::insert`] with the same arguments.
    pub fn remove(&mut self, key_hash: u64, labels: Labels<&[u8]>) {
        for label in labels.iter() {
            match self.postings.entry(self.posting(label, key_hash)) {
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(count) => drop(count.remove()),
                Entry::Vacant(_) => {}
            }
        }
    }

    fn keys_with(&self, label: Label<'_>) -> impl Iterator<Item = u64> {
        let range = self.posting(label, 0)..=self.posting(label, u64::MAX);
        self.postings.range(range).map(|(posting, _)| posting.key_hash)
    }

    /// Returns the distinct key hashes of all series that match the filter. The result may also include
    /// series that do not match. For an empty filter, the result covers every series that has a label.
    pub fn candidates(&self, filter: &LabelFilter) -> Vec<u64> {
        // Look up only one of the filter's expressions, preferably the one with the fewest candidates. To
        // find that expression without reading long lists in full, read at most `limit` candidates per
        // expression. Raise `limit` until some expression has fewer than `limit` candidates.
        let lists = || {
            filter.matchers.iter().filter_map(|matcher| matcher.required_labels()).take(MAX_COMPARED_LISTS)
        };
        let mut limit = if lists().count() == 1 { usize::MAX } else { 16 };
        let mut hashes = Vec::new();
        if lists().next().is_none() {
            hashes.extend(self.postings.keys().map(|posting| posting.key_hash));
        } else {
            while !lists().any(|labels| self.collect_within(labels, limit, &mut hashes)) {
                limit *= 4;
            }
        }
        hashes.sort_unstable();
        hashes.dedup();
        hashes
    }

    /// Replaces `hashes` with the key hashes of the series that have one of the labels. Returns false if
    /// `limit` was reached.
    fn collect_within<'a>(
        &self,
        labels: impl Iterator<Item = Label<'a>>,
        limit: usize,
        hashes: &mut Vec<u64>,
    ) -> bool {
        hashes.clear();
        hashes.extend(labels.flat_map(|label| self.keys_with(label)).take(limit));
        hashes.len() < limit
    }
}
