//! [`KeyView`], which shows a query in time slices the keys as they were at its start.
//!
//! The write barrier copies a key into each open view before its first change. A view borrows no values,
//! because a write may wait for a borrower, and a query runs on the thread of that write.

use crate::budget::{Budget, NoTemporaryMemory, TemporaryMemory};
use crate::keyspace::lazy_free::WeakFreeHandle;
use crate::keyspace::{Db, HashedKey, Keyspace};
use crate::value::cold::StoredEntry;
use crate::value::{self, Entry, Object, ValueType, timeseries};
use aikv_collections::dict::DictRef;
use aikv_collections::entry::NewPayload;
use aikv_timeseries::Span;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A view with more copies than this frees them in the background.
const MAX_INLINE_FREES: usize = 64;
/// The memory that a view needs to list one copy.
const LISTING_BYTES: usize = 128;

/// The keys that a view keeps. A query must read no others, and none that was missing at its start.
pub enum ViewScope {
    /// The documents of a search index.
    Documents {
        /// Hash or JSON.
        value_type: ValueType,
        /// Each key starts with one of these.
        prefixes: Arc<[Vec<u8>]>,
    },
    /// The time series of a query by label.
    Series {
        /// The sorted key hashes that [`KeyView::next_series`] has yet to return.
        unread: Vec<u64>,
        /// The samples that the query reads, besides the newest one.
        span: Option<Span>,
        /// True if the query also reads the open buckets of compaction rules, which are in their sources.
        reads_sources: bool,
    },
}

/// A copy of a key from before a change.
pub struct OldEntry {
    entry: Entry,
    _memory: TemporaryMemory,
}

struct ViewState {
    scope: ViewScope,
    /// By the hash of the key.
    old: BTreeMap<u64, Vec<Arc<OldEntry>>>,
    /// The limit for the temporary memory of all clients.
    max_bytes: usize,
    /// True if a key has changed without a copy, because the copy would have exceeded `max_bytes`.
    is_incomplete: bool,
}

/// A database as it was at [`Keyspace::open_view`]. Only the main thread takes the lock, which lets a flushed
/// database move to the thread that frees it.
pub struct KeyView {
    state: Arc<Mutex<ViewState>>,
    expiry_cutoff_ms: i64,
    free_thread: WeakFreeHandle,
}

/// A key as a view shows it.
pub enum EntryVersion<'a> {
    /// The key has not changed.
    Current(DictRef<'a, Entry>),
    /// The key has been changed or removed.
    Old(Arc<OldEntry>),
}

/// The views of one database, which may include closed ones.
#[derive(Default)]
pub(in crate::keyspace) struct OpenViews(Vec<Weak<Mutex<ViewState>>>);

fn lock(state: &Mutex<ViewState>) -> MutexGuard<'_, ViewState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Deref for EntryVersion<'_> {
    type Target = Entry;

    #[inline]
    fn deref(&self) -> &Entry {
        match self {
            EntryVersion::Current(entry) => entry,
            EntryVersion::Old(old) => &old.entry,
        }
    }
}

impl ViewState {
    fn find(&self, key: HashedKey<'_>) -> Option<&Arc<OldEntry>> {
        self.old.get(&key.hash)?.iter().find(|old| old.entry.key() == key.bytes)
    }

    /// Keeps `entry` if it is in the scope. `document` is the copy that all views share.
    fn capture(&mut self, hash: u64, entry: &Entry, document: &mut Option<Arc<OldEntry>>) {
        if self.is_incomplete || self.find(HashedKey { bytes: entry.key(), hash }).is_some() {
            return;
        }
        let old = match &self.scope {
            ViewScope::Documents { value_type, prefixes } => {
                let has_prefix = || prefixes.iter().any(|prefix| entry.key().starts_with(prefix));
                if value::entry_type(entry) != *value_type || !has_prefix() {
                    return;
                }
                if document.is_none() {
                    let stored = StoredEntry::new(entry);
                    *document = self.copy(stored.memory_bytes(), || value::duplicate(&stored, entry.key()));
                }
                document.clone()
            }
            ViewScope::Series { unread, span, reads_sources } => {
                let Some(series) = timeseries::view(entry) else { return };
                let excerpt = match unread.binary_search(&hash) {
                    Ok(_) => series.excerpt(*span),
                    Err(_) if *reads_sources && !series.rules().is_empty() => series.excerpt(None),
                    Err(_) => return,
                };
                self.copy(entry.key().len() + excerpt.memory_bytes(), || {
                    let object = Box::new(Object::Module(Box::new(excerpt)));
                    Entry::new(entry.key(), entry.kind(), NewPayload::Object(object), entry.expiry())
                })
            }
        };
        match old {
            Some(old) => self.old.entry(hash).or_default().push(old),
            None => self.is_incomplete = true,
        }
    }

    /// Returns `None` if there is no room for a copy of `bytes`.
    fn copy(&self, bytes: usize, make: impl FnOnce() -> Entry) -> Option<Arc<OldEntry>> {
        let bytes = bytes + LISTING_BYTES;
        (TemporaryMemory::total_bytes() + bytes <= self.max_bytes)
            .then(|| Arc::new(OldEntry { entry: make(), _memory: TemporaryMemory::new(bytes) }))
    }
}

impl OpenViews {
    #[inline(always)]
    pub(in crate::keyspace) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The write barrier. `entry` may be cold.
    #[cold]
    pub(in crate::keyspace) fn before_change(&mut self, hash: u64, entry: &Entry) {
        let mut document = None;
        for state in self.0.iter().filter_map(Weak::upgrade) {
            lock(&state).capture(hash, entry, &mut document);
        }
    }

    pub(in crate::keyspace) fn forget_closed(&mut self) {
        self.0.retain(|state| state.strong_count() > 0);
    }
}

impl KeyView {
    /// Returns [`Keyspace::expiry_cutoff_ms`] as of the start of the view.
    pub fn expiry_cutoff_ms(&self) -> i64 {
        self.expiry_cutoff_ms
    }

    /// Call this in each step of a query, before it reads a key.
    ///
    /// # Errors
    /// Fails if the view lacks a key, because there was no memory to keep it.
    pub fn status(&self) -> Result<(), NoTemporaryMemory> {
        if lock(&self.state).is_incomplete { Err(NoTemporaryMemory) } else { Ok(()) }
    }

    /// Removes and returns the key hash of a series, which the caller must read in the same step.
    /// `prefetch` gets the hashes that follow, last one first in line.
    pub fn next_series(&self, prefetch: impl FnOnce(&[u64])) -> Option<u64> {
        let ViewScope::Series { unread, .. } = &mut lock(&self.state).scope else { return None };
        let hash = unread.pop()?;
        prefetch(unread);
        Some(hash)
    }

    fn is_in(&self, db: &Db) -> bool {
        db.views.0.iter().any(|state| state.as_ptr() == Arc::as_ptr(&self.state))
    }
}

impl Drop for KeyView {
    fn drop(&mut self) {
        let old = std::mem::take(&mut lock(&self.state).old);
        if old.len() > MAX_INLINE_FREES {
            self.free_thread.drop_later(Box::new(old));
        }
    }
}

impl Db {
    /// Like [`Db::find`], at the start of `view`, which must belong to this database. Without a view,
    /// returns the current version.
    #[inline]
    pub fn find_version(
        &self,
        view: Option<&KeyView>,
        key: HashedKey<'_>,
    ) -> Option<StoredEntry<EntryVersion<'_>>> {
        let old = view.and_then(|view| lock(&view.state).find(key).cloned()).map(EntryVersion::Old);
        old.or_else(|| self.get(key).map(EntryVersion::Current)).map(StoredEntry::new)
    }

    /// Visits the entries with this key hash, at the start of `view`. They may be cold.
    pub(in crate::keyspace) fn visit_versions(
        &self,
        view: &KeyView,
        hash: u64,
        mut visit: impl FnMut(&Entry),
    ) {
        let old = lock(&view.state).old.get(&hash).cloned().unwrap_or_default();
        for old in &old {
            visit(&old.entry);
        }
        self.get_by_hash(hash, |entry| {
            if old.iter().all(|old| old.entry.key() != entry.key()) {
                visit(entry);
            }
            false
        });
    }
}

impl Keyspace {
    /// Opens a view of a database. Its copies count toward the memory limit of `budget`.
    pub fn open_view(&mut self, db: usize, scope: ViewScope, budget: &Budget) -> KeyView {
        let max_bytes = budget.client_memory_limit();
        let state = ViewState { scope, old: BTreeMap::new(), max_bytes, is_incomplete: false };
        let (state, views) = (Arc::new(Mutex::new(state)), &mut self.dbs[db].views);
        views.forget_closed();
        views.0.push(Arc::downgrade(&state));
        KeyView {
            state,
            expiry_cutoff_ms: self.expiry_cutoff_ms(),
            free_thread: self.free_thread.downgrade(),
        }
    }

    /// Returns the number of the database that has `view`, which is `db` unless SWAPDB has moved it. Returns
    /// `None` if that database has been flushed or replaced.
    pub fn db_of_view(&self, view: &KeyView, db: usize) -> Option<usize> {
        if view.is_in(&self.dbs[db]) { Some(db) } else { self.dbs.iter().position(|db| view.is_in(db)) }
    }
}
