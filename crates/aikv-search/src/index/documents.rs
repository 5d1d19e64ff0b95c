//! The document table: IDs, keys and the data that belongs to no field.
//!
//! An ID passes through four states:
//!
//! 1. *Live*: the ID identifies the current version of a key.
//! 2. *Retired*: the key was deleted or got a new ID, but an older [`Snapshot`] can still read the document.
//! 3. *Purged*: the columns are cleared, and only text postings mention the ID.
//! 4. *Free*: a sweep has removed the postings, and the ID can be assigned again.
//!
//! Reusing free IDs keeps the range of IDs dense. If many documents are deleted, those with the highest IDs
//! are indexed again under free IDs, so that the columns can shrink.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use roaring::RoaringBitmap;

use super::DocId;
use super::column::{Column, btree_bytes};
use super::id_table::IdTable;
use super::small_bytes::SmallBytes;
use crate::analysis::Language;

/// The statistics of a document's text that scorers use to normalize a score.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Norms {
    /// The weighted word count: each word counts with the weight of its field.
    pub(crate) length: u32,
    pub(crate) max_frequency: u32,
}

/// The values of SCORE_FIELD, LANGUAGE_FIELD and PAYLOAD_FIELD.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Metadata {
    pub(super) score: Option<f32>,
    pub(super) language: Option<Language>,
    pub(super) payload: Option<Box<[u8]>>,
}

impl Metadata {
    fn heap_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, |payload| payload.len())
    }
}

/// The documents that were live at one moment. These documents do not change, and stay readable while the
/// snapshot exists.
pub(crate) struct Snapshot {
    pub(crate) live: Arc<RoaringBitmap>,
    pub(crate) average_length: f64,
}

/// One version of the live set. It tracks the snapshots of that version, and lists retired
/// IDs that this version contains.
struct LiveSetVersion {
    snapshots: Weak<RoaringBitmap>,
    retired: Vec<DocId>,
}

impl LiveSetVersion {
    fn has_snapshots(&self) -> bool {
        self.snapshots.strong_count() > 0
    }

    fn can_read(&self, id: DocId) -> bool {
        self.snapshots.upgrade().is_some_and(|live| live.contains(id.0))
    }
}

/// A document's expire time in Unix ms. Sorts by time first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    pub(crate) at_ms: i64,
    pub(crate) id: DocId,
}

/// The document table, which assigns IDs to keys and holds the data that belongs to no field.
pub(crate) struct Documents {
    live: Arc<RoaringBitmap>,
    /// Oldest first. A retired ID is purged when no snapshot contains it.
    versions: VecDeque<LiveSetVersion>,
    free: RoaringBitmap,
    next_id: u32,
    ids_by_key: IdTable,
    keys: Column<SmallBytes>,
    text_fingerprints: Column<u64>,
    norms: Column<Norms>,
    metadata: Column<Metadata>,
    expire_times: Column<Option<i64>>,
    /// Includes retired documents. A query that started earlier can still see such a document, and needs its
    /// expire time to decide whether to count it.
    expiries: BTreeSet<Expiry>,
    total_length: u64,
    heap_bytes: usize,
}

fn key_of(keys: &Column<SmallBytes>, id: DocId) -> &[u8] {
    keys.get(id).map_or(&[], |key| key)
}

impl Documents {
    pub(super) fn new(seed: u64) -> Documents {
        Documents {
            live: Arc::default(),
            versions: VecDeque::new(),
            free: RoaringBitmap::new(),
            next_id: 0,
            ids_by_key: IdTable::new(seed),
            keys: Column::default(),
            text_fingerprints: Column::default(),
            norms: Column::default(),
            metadata: Column::default(),
            expire_times: Column::default(),
            expiries: BTreeSet::new(),
            total_length: 0,
            heap_bytes: 0,
        }
    }

    pub(crate) fn live(&self) -> &RoaringBitmap {
        &self.live
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let average_length = self.total_length as f64 / self.live.len().max(1) as f64;
        Snapshot { live: Arc::clone(&self.live), average_length }
    }

    /// Returns true if no document is retired and none was added or removed since `snapshot`.
    pub(super) fn is_exactly(&self, snapshot: &Snapshot) -> bool {
        Arc::ptr_eq(&self.live, &snapshot.live) && self.versions.is_empty()
    }

    /// Returns those of `ids`, which are in `snapshot`, whose documents have been changed or removed since.
    pub(crate) fn retired_among(&self, ids: &RoaringBitmap, snapshot: &Snapshot) -> RoaringBitmap {
        if Arc::ptr_eq(&self.live, &snapshot.live) { RoaringBitmap::new() } else { ids - &*self.live }
    }

    /// Returns true if a snapshot contains this live document, which therefore must not change.
    pub(super) fn is_in_snapshot(&self, id: DocId) -> bool {
        Arc::strong_count(&self.live) > 1 || self.versions.iter().rev().any(|it| it.can_read(id))
    }

    pub(super) fn retired_count(&self) -> usize {
        self.versions.iter().map(|version| version.retired.len()).sum()
    }

    /// Starts a new version if snapshots share the live set.
    fn live_mut(&mut self) -> &mut RoaringBitmap {
        if Arc::strong_count(&self.live) > 1 {
            self.versions
                .push_back(LiveSetVersion { snapshots: Arc::downgrade(&self.live), retired: Vec::new() });
        }
        Arc::make_mut(&mut self.live)
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<DocId> {
        self.ids_by_key.find(key, |id| self.key(DocId(id))).map(DocId)
    }

    /// Assigns the lowest free ID to a key that has none.
    pub(super) fn add(&mut self, key: &[u8]) -> DocId {
        let id = DocId(self.free.min().unwrap_or(self.next_id));
        if !self.free.remove(id.0) {
            self.next_id += 1;
        }
        self.live_mut().insert(id.0);
        let stored = SmallBytes::new(key);
        self.heap_bytes += stored.heap_bytes();
        self.keys.set(id, stored);
        self.ids_by_key.insert(id.0, |id| key_of(&self.keys, DocId(id)));
        id
    }

    /// Removes a live document. If no snapshot contains it, returns its ID, and the caller must purge
    /// the document now. Otherwise, queues the ID for `next_to_purge` and returns `None`.
    pub(super) fn retire(&mut self, id: DocId) -> Option<DocId> {
        self.ids_by_key.remove(id.0, |id| key_of(&self.keys, DocId(id)));
        self.total_length -= u64::from(self.norms(id).length);
        self.live_mut().remove(id.0);
        self.keep_for_snapshot(id)
    }

    /// Lists a retired ID in the newest version that can read it. Returns the ID if there is none.
    fn keep_for_snapshot(&mut self, id: DocId) -> Option<DocId> {
        let Some(reader) = self.versions.iter_mut().rfind(|it| it.can_read(id)) else { return Some(id) };
        reader.retired.push(id);
        None
    }

    pub(super) fn can_purge(&self) -> bool {
        !self.versions.iter().all(LiveSetVersion::has_snapshots)
    }

    /// Examines one retired ID of a version without snapshots. Returns the ID if no other snapshot
    /// contains it, and the caller must then purge it.
    pub(super) fn next_to_purge(&mut self) -> Option<DocId> {
        let at = self.versions.iter().position(|version| !version.has_snapshots())?;
        let Some(id) = self.versions[at].retired.pop() else {
            self.versions.remove(at);
            return None;
        };
        self.keep_for_snapshot(id)
    }

    pub(super) fn purge(&mut self, id: DocId) {
        self.heap_bytes -= self.keys.take(id).heap_bytes() + self.metadata.take(id).heap_bytes();
        self.text_fingerprints.take(id);
        self.norms.take(id);
        self.set_expire_ms(id, None);
    }

    pub(super) fn recycle(&mut self, ids: RoaringBitmap) {
        self.free |= ids;
    }

    /// Returns a document that should move to a lower ID. A snapshot would keep both versions.
    pub(super) fn misplaced(&self) -> Option<DocId> {
        let (lowest_free, highest) = (self.free.min()?, self.live.max()?);
        let is_sparse = lowest_free < highest && self.keys.is_sparse_for(self.live.len() as usize);
        (is_sparse && !self.is_in_snapshot(DocId(highest))).then_some(DocId(highest))
    }

    /// Makes the next update of a document assign a new ID, as if its text had changed.
    pub(super) fn invalidate_text(&mut self, id: DocId) {
        self.text_fingerprints.set(id, self.text_fingerprint(id).wrapping_add(1));
    }

    pub(super) fn key(&self, id: DocId) -> &[u8] {
        key_of(&self.keys, id)
    }

    #[inline]
    pub(crate) fn norms(&self, id: DocId) -> Norms {
        self.norms.copied(id)
    }

    pub(super) fn text_fingerprint(&self, id: DocId) -> u64 {
        self.text_fingerprints.copied(id)
    }

    /// Records the text of a new document.
    pub(super) fn set_text(&mut self, id: DocId, fingerprint: u64, norms: Norms) {
        self.text_fingerprints.set(id, fingerprint);
        self.norms.set(id, norms);
        self.total_length += u64::from(norms.length);
    }

    #[inline]
    pub(super) fn metadata(&self, id: DocId) -> &Metadata {
        static NONE: Metadata = Metadata { score: None, language: None, payload: None };
        self.metadata.get(id).unwrap_or(&NONE)
    }

    pub(super) fn set_metadata(&mut self, id: DocId, metadata: Metadata) {
        self.heap_bytes += metadata.heap_bytes();
        self.heap_bytes -= self.metadata.set(id, metadata).heap_bytes();
    }

    pub(super) fn expire_ms(&self, id: DocId) -> Option<i64> {
        self.expire_times.copied(id)
    }

    pub(super) fn set_expire_ms(&mut self, id: DocId, expire_ms: Option<i64>) {
        if self.expire_ms(id) == expire_ms {
            return;
        }
        if let Some(at_ms) = self.expire_times.set(id, expire_ms) {
            self.expiries.remove(&Expiry { at_ms, id });
        }
        self.expiries.extend(expire_ms.map(|at_ms| Expiry { at_ms, id }));
    }

    pub(crate) fn has_expiries(&self) -> bool {
        !self.expiries.is_empty()
    }

    /// Returns the expiries after `after`, earliest first.
    pub(crate) fn expiries(&self, after: Option<Expiry>) -> impl Iterator<Item = Expiry> {
        self.expiries.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)).copied()
    }

    /// Returns the total number of live, retired, purged and free IDs.
    pub(crate) fn id_count(&self) -> u32 {
        self.next_id
    }

    pub(super) fn key_table_bytes(&self) -> usize {
        self.ids_by_key.memory_bytes()
    }

    pub(super) fn table_bytes(&self) -> usize {
        self.keys.memory_bytes()
            + self.text_fingerprints.memory_bytes()
            + self.norms.memory_bytes()
            + self.metadata.memory_bytes()
            + self.expire_times.memory_bytes()
            + btree_bytes::<Expiry>(self.expiries.len())
            + self.live.serialized_size()
            + self.heap_bytes
    }
}
