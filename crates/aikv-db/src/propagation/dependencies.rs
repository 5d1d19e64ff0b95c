//! Finds the offset that a reply depends on, and decides which execution units are *relaxed*.
//!
//! A unit is relaxed if it has read and changed nothing but `cache-databases`. All other bytes of the stream
//! are *strict*. Relaxed units are logged in order like any other, but no output waits for them. A relaxed
//! unit that has read a strict write passes that dependency on to its reply and to the keys that it changes.
//! The unit does not become strict itself, because a busy key would then never stop being held.

use super::unsynced_keys::UnsyncedKeys;
use super::{ReplOffset, ReplStream, SinkId};
use crate::keyspace::change_log::{ChangeLog, KeyspaceChange};
use crate::keyspace::reads::ReadSet;

/// The state besides the keyspace that a command can see.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OtherReads {
    /// The reply depends only on keys.
    None,
    /// Functions, scripts, search indexes, and the users and options of a cluster.
    Definitions,
}

/// The positions of the writes that output may have to wait for.
#[derive(Default)]
pub(super) struct Dependencies {
    /// In ascending order.
    cache_databases: Vec<usize>,
    keys: UnsyncedKeys,
    /// The end of the last strict bytes.
    strict_end: ReplOffset,
    /// The end of the last relaxed unit.
    relaxed_end: ReplOffset,
    /// The end of the last change to [`OtherReads::Definitions`].
    definitions_end: ReplOffset,
    /// The offset that the reads of a unit of the kind [`UnitKind::ReadsCache`] depend on.
    of_running_unit: ReplOffset,
    /// The offset that the readers of the last unit's changes wait for.
    of_last_changes: ReplOffset,
    /// The end of the last change to `cache_databases`, on which every reply about data depends.
    option_end: ReplOffset,
    /// True until the record that replicates that change has been appended, if there is one.
    has_new_databases: bool,
}

/// The class of a unit that has queued a command, before its changes are examined.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum UnitKind {
    #[default]
    Strict,
    /// The unit has read only cache databases.
    ReadsCache,
    ChangesDefinitions,
}

impl Dependencies {
    fn is_cache(&self, db: usize) -> bool {
        self.cache_databases.binary_search(&db).is_ok()
    }

    fn is_in_cache(&self, change: &KeyspaceChange) -> bool {
        match *change {
            KeyspaceChange::Key { db, .. }
            | KeyspaceChange::Fields { db, .. }
            | KeyspaceChange::Flush(Some(db)) => self.is_cache(db),
            KeyspaceChange::Swap(a, b) => self.is_cache(a) && self.is_cache(b),
            KeyspaceChange::Flush(None) | KeyspaceChange::Trim(_) => false,
        }
    }

    pub(super) fn on_strict_bytes(&mut self, end: ReplOffset) {
        (self.strict_end, self.of_last_changes) = (end, end);
    }

    /// Forgets all writes, because the stream now starts at `offset`.
    pub(super) fn restart_at(&mut self, offset: ReplOffset) {
        let cache_databases = std::mem::take(&mut self.cache_databases);
        *self = Dependencies { cache_databases, strict_end: offset, ..Dependencies::default() };
    }
}

impl ReplStream {
    /// Applies `cache-databases`. A change counts as a strict write to all keys, so that no read of a
    /// database that has stopped being a cache reveals a relaxed write.
    pub fn set_cache_databases(&mut self, databases: &[usize]) {
        let (end, state) = (self.buffer.end(), &mut self.dependencies);
        if state.cache_databases != databases {
            state.cache_databases = databases.to_vec();
            (state.option_end, state.has_new_databases) = (end, true);
            state.on_strict_bytes(end);
        }
    }

    /// Returns true if units can be relaxed.
    #[inline]
    pub fn has_cache(&self) -> bool {
        !self.dependencies.cache_databases.is_empty()
    }

    /// Returns true if the sink must write what it has read before the iteration's replies are sent, because
    /// some of those may be relaxed.
    pub fn needs_immediate_write(&self, sink: SinkId) -> bool {
        self.has_cache() || self.dependencies.relaxed_end > self.written_offset(sink)
    }

    /// Returns the offset that "all writes" stands for when output is held.
    #[inline]
    pub fn strict_end(&self) -> ReplOffset {
        self.dependencies.strict_end
    }

    /// Returns the offset that the reply of the running unit must wait for because of what it has read.
    #[inline]
    pub fn read_dependency(&self, reads: &mut ReadSet, other: OtherReads) -> ReplOffset {
        let state = &self.dependencies;
        let Some(reads) = reads.list() else { return state.strict_end };
        let least = match other {
            OtherReads::None => state.option_end,
            OtherReads::Definitions => state.option_end.max(state.definitions_end),
        };
        reads.iter().map(|read| state.keys.last_write(*read)).fold(least, ReplOffset::max)
    }

    /// Lets the running unit be relaxed if it has read only cache databases. `dependency` is the result of
    /// [`ReplStream::read_dependency`].
    pub fn relax_if_cached(&mut self, reads: &mut ReadSet, dependency: ReplOffset) {
        let is_cached =
            reads.list().is_some_and(|all| all.iter().all(|it| self.dependencies.is_cache(it.db())));
        if is_cached && !self.pending.is_empty() && self.pending.kind == UnitKind::Strict {
            (self.pending.kind, self.dependencies.of_running_unit) = (UnitKind::ReadsCache, dependency);
        }
    }

    /// Classifies the unit that has just been appended. `changes` must still have all of its changes.
    #[inline]
    pub(super) fn on_unit_appended(&mut self, kind: UnitKind, changes: &ChangeLog) {
        if kind == UnitKind::Strict {
            self.dependencies.on_strict_bytes(self.buffer.end());
        } else {
            self.on_other_unit_appended(kind, changes);
        }
    }

    #[inline(never)]
    fn on_other_unit_appended(&mut self, kind: UnitKind, changes: &ChangeLog) {
        let (end, state) = (self.buffer.end(), &mut self.dependencies);
        let dependency = std::mem::take(&mut state.of_running_unit);
        match kind {
            UnitKind::ReadsCache
                if !state.cache_databases.is_empty()
                    && self.holding_replies
                    && !self.aof_write_deferred
                    && changes.entries().iter().all(|change| state.is_in_cache(change)) =>
            {
                state.has_new_databases = false;
                (state.relaxed_end, state.of_last_changes) = (end, dependency);
                return;
            }
            UnitKind::ChangesDefinitions => {
                state.definitions_end = end;
                if std::mem::take(&mut state.has_new_databases) {
                    state.option_end = end;
                }
            }
            _ => {}
        }
        state.on_strict_bytes(end);
    }

    /// Records a change made by the unit that was just flushed. If a client then reads the changed key, its
    /// reply is held until that unit is durable, unless the unit is relaxed.
    #[inline]
    pub fn record_change(&mut self, change: &KeyspaceChange) {
        let offset = self.dependencies.of_last_changes;
        if offset > self.durable_offset {
            self.dependencies.keys.record(change, offset);
        }
    }
}
