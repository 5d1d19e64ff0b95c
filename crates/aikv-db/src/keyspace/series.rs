//! Finds time series by their labels, and logs the writes that compaction rules make to other keys.
//!
//! Each [`Db`](super::Db) owns its label index and updates it whenever a series enters or leaves its tables.
//! The index therefore stays correct during loading, flushes, SWAPDB and slot migration, even though the
//! change log does not list the keys that these operations affect. Because the index does not subscribe to
//! the change log, it adds no cost to writing a sample. Without series, the cost is one comparison per new or
//! deleted key.

use super::snapshot::KeyView;
use super::{HashedKey, Keyspace};
use crate::value::{Entry, module_type, timeseries};
use aikv_collections::hash::hash_key;
use aikv_timeseries::{LabelFilter, LabelIndex, Labels, Series};
use std::collections::{BTreeMap, BTreeSet};

/// Records the keys that commands changed through compaction rules. Each entry maps a key argument of a
/// command to the other keys that the command changed.
///
/// A slot export examines the commands of an event-loop iteration only after all of them have run. By then, a
/// later command may have deleted the series and its rules, so the export cannot rely on the series alone.
pub(super) type LinkedWrites = BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>;

/// Call this for every entry that enters a database.
#[inline]
pub(super) fn index_entry(index: &mut LabelIndex, entry: &Entry) {
    if let Some(series) = timeseries::view(entry) {
        index.insert(hash_key(entry.key()), series.labels());
    }
}

/// Call this for every entry that leaves a database.
#[inline]
pub(super) fn unindex_entry(index: &mut LabelIndex, entry: &Entry) {
    if !index.is_empty()
        && let Some(series) = timeseries::view(entry)
    {
        index.remove(hash_key(entry.key()), series.labels());
    }
}

/// Returns the labels to remove from the index when the value of an entry is replaced. The new value has no
/// labels to add, because a series never replaces another value in place.
pub(super) fn copy_labels(entry: &Entry) -> Option<Labels> {
    Some(timeseries::view(entry)?.labels().iter().collect())
}

impl Keyspace {
    /// Returns the sorted key hashes of all series that match the filter, and possibly others.
    pub fn series_candidates(&self, db: usize, filter: &LabelFilter) -> Vec<u64> {
        self.dbs[db].labels.candidates(filter)
    }

    /// Visits the visible series whose key has this hash, at the start of `view`. There is rarely more than
    /// one.
    pub fn visit_series(&self, db: usize, view: &KeyView, hash: u64, mut visit: impl FnMut(&[u8], &Series)) {
        self.dbs[db].visit_versions(view, hash, |entry| {
            let is_live = entry.expiry().is_none_or(|at| at > view.expiry_cutoff_ms());
            if let Some(series) =
                timeseries::view(entry).filter(|_| is_live && !self.is_key_invisible(entry.key()))
            {
                visit(entry.key(), series);
            }
        });
    }

    /// Starts an empty log of linked writes, which replaces the previous log.
    pub fn restart_linked_write_log(&mut self) {
        self.linked_writes = Some(LinkedWrites::new());
    }

    /// Stops recording writes to linked time series, and discards the records.
    pub fn stop_linked_write_log(&mut self) {
        self.linked_writes = None;
    }

    /// Logs that a command on `key` has also changed `linked_key`. Does nothing unless the log is started.
    pub fn log_linked_write(&mut self, key: &[u8], linked_key: &[u8]) {
        if let Some(log) = &mut self.linked_writes {
            log.entry(key.to_vec()).or_default().insert(linked_key.to_vec());
        }
    }

    /// Returns the other keys that the logged commands on `key` have changed.
    pub fn logged_linked_writes(&self, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.linked_writes.as_ref().and_then(|log| log.get(key)).into_iter().flatten().map(Vec::as_slice)
    }

    /// Replaces the labels of a series. The caller must record the change.
    pub fn relabel_series(&mut self, db: usize, key: HashedKey<'_>, labels: Labels) {
        let database = &mut self.dbs[db];
        let replace =
            |entry: &mut Entry| Some(module_type::view_mut::<Series>(entry)?.replace_labels(labels.clone()));
        if let Some(old) = database.get_mut(key).and_then(|mut entry| replace(&mut entry)) {
            database.labels.remove(key.hash, old.view());
            database.labels.insert(key.hash, labels.view());
        }
    }
}
