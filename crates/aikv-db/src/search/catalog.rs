//! [`Catalog`], the search indexes of all databases.
//!
//! The catalog subscribes to the change log only while an index exists. [`Catalog::sync`] applies the changes
//! at the end of each execution unit and before each search command, so a write is visible to the next query.
//! Two kinds of change bypass the log and need an explicit call: loading keys needs [`Catalog::rescan_all`],
//! and dropping hash slots needs [`Catalog::sweep_all`].
//!
//! An execution unit may spend a limited amount of work on indexing. Its other changes go to the backlog of
//! each index, for which queries wait.

use super::backlog::{ScanReason, queued_bytes};
use super::cursors::Cursors;
use super::prefixes::PrefixTable;
use super::scan::Builder;
use super::throttle::Throttle;
use super::{CatalogEntry, Definition, Pause, SearchError, definition};
use crate::budget::Budget;
use crate::keyspace::change_log::{ChangeKind, KeyspaceChange, Subscribers, event};
use crate::keyspace::{DeleteReason, HashedKey, Keyspace};
use aikv_config::Config;
use aikv_search::index::{Index, IndexSettings};
use aikv_search::spelling::Dictionaries;
use aikv_search::work::QUANTUM;
use aikv_sys::clock::MonoMs;
use aikv_sys::crash::with_activity;
use aikv_sys::log;
use foldhash::HashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The indexing work after which an execution unit defers its changes: about 0.2 s, and a little for each
/// changed key.
const UNIT_WORK: usize = 20_000_000;
const UNIT_WORK_PER_KEY: usize = 300;
/// The indexing work for each byte of a large transaction. Ordinary text and vectors need about half of it.
const UNIT_WORK_PER_QUEUED_BYTE: usize = 48;
/// The work of scanning for which queries may make all clients wait: about 50 ms.
const BLOCKING_SCAN_WORK: usize = 5_000_000;
/// Beyond this size of all backlogs, an index that cannot apply a change scans all keys again.
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// Beyond this size of the deferred changes, all indexes do so. Even finding the indexes of each key could
/// take too long.
const MAX_DEFERRED_BYTES: usize = 8 * MAX_BACKLOG_BYTES;

/// Identifies an index for as long as it exists. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexId(u64);

/// The state of an index as a query finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The index has reached the [`Goal`].
    Ready,
    /// Some keys have not been indexed yet.
    Building,
}

/// The state that a command needs an index to be in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The index has every write. A rescan for a new field or synonym may be running.
    Answer,
    /// Like `Answer`, for a query that cannot pause. Deferred writes are indexed, which Redis would have done
    /// without a pause too. A scan gets only a limited amount of work.
    AnswerAtOnce,
    /// No scan is running.
    Complete,
}

/// The effect of FLUSHDB and FLUSHALL on the indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FlushPolicy {
    /// The indexes are dropped, as in Redis.
    #[default]
    DropIndexes,
    /// Only the documents are removed, because the definitions belong to the whole cluster.
    KeepDefinitions,
}

/// Counters for INFO and the metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct CatalogStats {
    /// Queries that were started.
    pub queries: u64,
    /// Queries that reached their TIMEOUT.
    pub timeouts: u64,
}

/// Maps a name to the indexes that use it. There can be several, because each database has its own names.
#[derive(Default)]
struct NameTable(HashMap<Vec<u8>, Vec<IndexId>>);

impl NameTable {
    fn insert(&mut self, name: &[u8], id: IndexId) {
        self.0.entry(name.to_vec()).or_default().push(id);
    }

    fn remove(&mut self, name: &[u8], id: IndexId) {
        let Some(ids) = self.0.get_mut(name) else { return };
        ids.retain(|other| *other != id);
        if ids.is_empty() {
            self.0.remove(name);
        }
    }
}

/// The search indexes of a server.
pub struct Catalog {
    entries: BTreeMap<IndexId, CatalogEntry>,
    names: NameTable,
    aliases: NameTable,
    prefixes: PrefixTable,
    /// The indexes that may have background work.
    busy: BTreeSet<IndexId>,
    /// The TEMPORARY indexes.
    temporary: BTreeSet<IndexId>,
    /// The cron runs since the last one that has looked at all indexes.
    runs_since_sweep: usize,
    /// The index that did the last step of background work. The next step goes to the next busy index, so
    /// that the indexes take turns.
    last_served: IndexId,
    last_id: IndexId,
    flush_policy: FlushPolicy,
    step_work: usize,
    /// The budget of the current step.
    step: Rc<Budget>,
    /// The indexing work that the current execution unit may still do.
    unit_work: Budget,
    /// The scanning work that is left for [`Goal::AnswerAtOnce`]. Background work renews it, so the queries
    /// of a transaction or a pipeline cannot add up to a whole scan.
    blocking_scan_work: usize,
    /// The size of the backlogs at the last cron run, plus that of all changes deferred since.
    deferred_bytes: usize,
    throttle: Throttle,
    logged_pause: Option<Pause>,
    /// A scan for this reason or a later one keeps the server from being ready.
    unready_from: ScanReason,
    /// Counters that the query commands update.
    pub stats: CatalogStats,
    /// The open cursors of all indexes.
    pub cursors: Cursors,
    /// The word lists of FT.DICTADD, which belong to no index or database.
    pub dictionaries: Dictionaries,
}

impl Default for Catalog {
    fn default() -> Catalog {
        Catalog {
            entries: BTreeMap::new(),
            names: NameTable::default(),
            aliases: NameTable::default(),
            prefixes: PrefixTable::default(),
            busy: BTreeSet::new(),
            temporary: BTreeSet::new(),
            runs_since_sweep: 0,
            last_served: IndexId(0),
            last_id: IndexId(0),
            flush_policy: FlushPolicy::default(),
            step_work: QUANTUM,
            step: Rc::new(Budget::with_steps(QUANTUM)),
            unit_work: Budget::with_steps(UNIT_WORK),
            blocking_scan_work: BLOCKING_SCAN_WORK,
            deferred_bytes: 0,
            throttle: Throttle::UNLIMITED,
            logged_pause: None,
            unready_from: ScanReason::Loaded,
            stats: CatalogStats::default(),
            cursors: Cursors::default(),
            dictionaries: Dictionaries::default(),
        }
    }
}

impl Catalog {
    /// Returns true if there is no index. Dictionaries do not count.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Iterates over the indexes of all databases, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &CatalogEntry> {
        self.entries.values()
    }

    /// Returns `None` if the index has been dropped.
    pub fn get(&self, id: IndexId) -> Option<&CatalogEntry> {
        self.entries.get(&id)
    }

    /// Returns `None` if the index has been dropped.
    pub fn get_mut(&mut self, id: IndexId) -> Option<&mut CatalogEntry> {
        self.entries.get_mut(&id)
    }

    /// Finds an index by its name or, failing that, by an alias.
    pub fn find(&self, db: usize, name: &[u8]) -> Option<IndexId> {
        self.find_name(db, name).or_else(|| self.find_alias(db, name))
    }

    /// Finds an index by its own name, ignoring aliases.
    pub fn find_name(&self, db: usize, name: &[u8]) -> Option<IndexId> {
        self.find_in(&self.names, db, name)
    }

    /// Finds the index that an alias refers to.
    pub fn find_alias(&self, db: usize, alias: &[u8]) -> Option<IndexId> {
        self.find_in(&self.aliases, db, alias)
    }

    fn find_in(&self, table: &NameTable, db: usize, name: &[u8]) -> Option<IndexId> {
        table.0.get(name)?.iter().copied().find(|id| self.get(*id).is_some_and(|entry| entry.db == db))
    }

    /// Returns the units of work in one step of a query or a background task.
    pub fn step_work(&self) -> usize {
        self.step_work
    }

    /// Returns the amount of work that one step may do.
    pub fn work(&self) -> Rc<Budget> {
        self.step.reset_steps(self.step_work);
        Rc::clone(&self.step)
    }

    /// Reads `search-indexing` and `maxmemory`, toward which `uncounted_bytes` of used memory do not count.
    pub fn set_limits(&mut self, config: &Config, uncounted_bytes: usize) {
        self.throttle.configure(config, uncounted_bytes);
    }

    /// Pauses indexing while the container is full, or else while the headroom is exhausted.
    pub fn set_container_full(&mut self, is_full: bool) {
        self.throttle.set_container_full(is_full);
    }

    /// Returns why no documents are indexed at the moment.
    pub fn pause(&self) -> Option<Pause> {
        self.throttle.pause()
    }

    /// Returns why queries keep the server from being ready. A new index is no such reason, because one
    /// FT.CREATE would take all nodes out of service. Neither is a pause, under which other requests work,
    /// and the operator must be able to reach the server.
    pub fn unready_reason(&self) -> Option<&'static str> {
        (self.has_unready_scan() && self.pause().is_none()).then_some("building the search indexes")
    }

    /// Returns true if the queries of an index fail until memory is free.
    pub fn lacks_memory(&self) -> bool {
        self.iter().any(CatalogEntry::is_starved)
            || (!self.iter().all(CatalogEntry::can_answer) && self.pause() == Some(Pause::OutOfMemory))
    }

    fn has_unready_scan(&self) -> bool {
        self.iter().any(|entry| entry.backlog.scan_reason() >= Some(self.unready_from))
    }

    /// Makes new indexes count as loaded in [`Catalog::unready_reason`]. A cluster node that catches up
    /// creates existing indexes again, from its Raft log or the topology.
    pub fn begin_catch_up(&mut self) {
        self.unready_from = ScanReason::Incomplete;
    }

    /// Ends the effect of [`Catalog::begin_catch_up`], unless a scan is still running.
    pub fn maybe_end_catch_up(&mut self) {
        if self.unready_from != ScanReason::Loaded && !self.has_unready_scan() {
            self.unready_from = ScanReason::Loaded;
        }
    }

    /// Sets the amount that [`Catalog::work`] grants. Zero is treated as 1.
    pub fn set_step_work(&mut self, units: usize) {
        self.step_work = units.max(1);
    }

    /// Sets what a later flush does to the indexes.
    pub fn set_flush_policy(&mut self, policy: FlushPolicy) {
        self.flush_policy = policy;
    }

    /// Makes [`CatalogEntry::is_flushed`] false for all indexes.
    pub fn forget_flushes(&mut self) {
        for entry in self.entries.values_mut() {
            entry.is_flushed = false;
        }
    }

    // ---- Definitions ----

    /// Creates an index and schedules the scan of the existing keys.
    ///
    /// # Errors
    /// Fails if the name is taken or the definition is invalid.
    pub fn create(
        &mut self,
        ks: &mut Keyspace,
        db: usize,
        name: &[u8],
        definition: Definition,
        config: &Config,
    ) -> Result<IndexId, SearchError> {
        // Apply the pending changes first. Otherwise a flush that preceded this command would drop the new
        // index.
        self.sync(ks);
        if self.find_name(db, name).is_some() {
            return Err(SearchError::IndexExists);
        }
        let settings = IndexSettings {
            seed: ks.rng.next_u64(),
            min_stem_len: config.search_min_stem_len,
            min_phonetic_len: config.search_min_phonetic_term_len,
            multi_text_slop: config.search_multi_text_slop,
        };
        let entry = CatalogEntry::new(self.next_id(), db, name, definition, settings)?;
        ks.changes.subscriptions |= Subscribers::SEARCH;
        Ok(self.register(entry))
    }

    fn next_id(&mut self) -> IndexId {
        self.last_id.0 += 1;
        self.last_id
    }

    fn register(&mut self, entry: CatalogEntry) -> IndexId {
        let id = entry.id;
        self.names.insert(entry.name(), id);
        for alias in &entry.aliases {
            self.aliases.insert(alias, id);
        }
        self.prefixes.insert(&entry.schema().prefixes, id);
        self.busy.insert(id);
        self.temporary.extend(entry.schema().idle_timeout_s.map(|_| id));
        self.entries.insert(id, entry);
        id
    }

    fn unregister(&mut self, id: IndexId) -> Option<CatalogEntry> {
        let entry = self.entries.remove(&id)?;
        self.temporary.remove(&id);
        self.names.remove(entry.name(), id);
        for alias in &entry.aliases {
            self.aliases.remove(alias, id);
        }
        self.prefixes.remove(&entry.schema().prefixes, id);
        self.busy.remove(&id);
        // No background work may follow.
        self.blocking_scan_work = BLOCKING_SCAN_WORK;
        self.throttle.release(entry.index().memory_bytes());
        self.cursors.close_all_of(id);
        Some(entry)
    }

    /// Adds fields to an index. The new fields of existing documents are indexed only after
    /// [`Catalog::rescan`].
    ///
    /// # Errors
    /// Fails without a change if a field is invalid.
    pub fn alter(&mut self, id: IndexId, args: &[Vec<u8>]) -> Result<(), SearchError> {
        let entry = self.entries.get_mut(&id).ok_or(SearchError::UnknownIndex)?;
        let fields = definition::parse_added_fields(entry.schema(), args)?;
        entry.add_fields(args, fields);
        Ok(())
    }

    /// Drops an index and its aliases, and frees the index in the background.
    pub fn remove(&mut self, ks: &mut Keyspace, id: IndexId) {
        if let Some(entry) = self.unregister(id) {
            free_later(ks, entry.into_index());
        }
        self.update_subscription(ks);
    }

    /// Drops an index and deletes the keys of its documents. Returns those keys, whose deletion the caller
    /// must propagate.
    pub fn remove_with_documents(&mut self, ks: &mut Keyspace, id: IndexId) -> Vec<Vec<u8>> {
        let keys = self.document_keys(ks, id);
        let Some(db) = self.get(id).map(CatalogEntry::db) else { return Vec::new() };
        self.remove(ks, id);
        delete_keys(ks, db, keys)
    }

    /// Returns the keys of all documents. An unfinished scan is completed first, without any limit. That
    /// is for commands from a Redis primary or its AOF. Other callers must first reach [`Goal::Complete`].
    pub fn document_keys(&mut self, ks: &mut Keyspace, id: IndexId) -> Vec<Vec<u8>> {
        self.sync(ks);
        if self.get(id).is_none() {
            return Vec::new();
        }
        let mut unlimited = Throttle::UNLIMITED;
        let mut builder = Builder { throttle: &mut unlimited, ..self.builder() };
        while builder.build(ks, id, Goal::Complete, &Budget::unlimited()) == Ok(Readiness::Building) {}
        let index = self.entries[&id].index();
        let ids = std::iter::successors(index.next_document(None), |last| index.next_document(Some(*last)));
        // The result must not depend on the memory of this node.
        ids.map(|id| index.key(id)).chain(self.entries[&id].starved_keys(ks)).map(<[u8]>::to_vec).collect()
    }

    fn builder(&mut self) -> Builder<'_> {
        Builder { entries: &mut self.entries, prefixes: &self.prefixes, throttle: &mut self.throttle }
    }

    fn update_subscription(&self, ks: &mut Keyspace) {
        ks.changes.subscriptions.set(Subscribers::SEARCH, !self.is_empty());
    }

    /// # Errors
    /// Fails if the database of the index already has this alias.
    pub fn add_alias(&mut self, id: IndexId, alias: &[u8]) -> Result<(), SearchError> {
        let db = self.get(id).ok_or(SearchError::UnknownIndex)?.db;
        if self.find_alias(db, alias).is_some() {
            return Err(SearchError::AliasExists);
        }
        self.entries.entry(id).and_modify(|entry| _ = entry.aliases.insert(alias.to_vec()));
        self.aliases.insert(alias, id);
        Ok(())
    }

    /// Returns false if there is no such alias.
    pub fn remove_alias(&mut self, db: usize, alias: &[u8]) -> bool {
        let Some(id) = self.find_alias(db, alias) else { return false };
        self.entries.entry(id).and_modify(|entry| _ = entry.aliases.remove(alias));
        self.aliases.remove(alias, id);
        true
    }

    // ---- Following the keyspace ----

    /// Applies the entries of the change log that are new since the last call.
    pub fn sync(&mut self, ks: &mut Keyspace) {
        if !self.is_empty() && !ks.changes.unindexed().is_empty() {
            self.apply_changes(ks);
            self.update_subscription(ks);
        }
        ks.changes.mark_indexed();
    }

    /// Gives the next execution unit its amount of indexing work.
    pub fn renew_unit_work(&mut self) {
        self.unit_work.reset_steps(UNIT_WORK);
    }

    /// Lets a large transaction index its own writes. A bulk load would otherwise fill the backlogs faster
    /// than they drain, and queries would wait until the load has ended.
    pub fn begin_transaction(&mut self, queued_bytes: usize) {
        self.unit_work.reset_steps(UNIT_WORK.max(queued_bytes * UNIT_WORK_PER_QUEUED_BYTE));
    }

    /// Returns true if the current execution unit has used up its indexing work.
    pub fn is_deferring(&self) -> bool {
        self.unit_work.is_exhausted()
    }

    fn apply_changes(&mut self, ks: &Keyspace) {
        // Skip consecutive entries for the same key. One command often records a key several times, and a
        // script may write one key in a loop.
        let mut previous = None;
        for change in ks.changes.unindexed() {
            match change {
                KeyspaceChange::Key { kind: ChangeKind::EventOnly | ChangeKind::MetadataOnly, .. }
                | KeyspaceChange::Fields { .. } => {}
                KeyspaceChange::Key { db, key, kind, .. } => {
                    if previous != Some((db, key)) && self.deferred_bytes <= MAX_DEFERRED_BYTES {
                        self.refresh_key(ks, *db, key, *kind);
                    }
                    if *kind != ChangeKind::ExpireTime {
                        previous = Some((db, key));
                    }
                }
                KeyspaceChange::Flush(db) => {
                    previous = None;
                    self.flush(ks, *db);
                }
                // The indexes keep the documents of all other slots, and a sweep removes the rest.
                KeyspaceChange::Trim(_) => previous = None,
                KeyspaceChange::Swap(a, b) => {
                    previous = None;
                    self.swap(*a, *b);
                }
            }
        }
        if self.deferred_bytes > MAX_DEFERRED_BYTES {
            self.start_over(ScanReason::Incomplete);
        }
    }

    fn refresh_key(&mut self, ks: &Keyspace, db: usize, key: &[u8], kind: ChangeKind) {
        if !self.is_deferring() {
            self.unit_work.reset_steps(self.unit_work.steps_left() + UNIT_WORK_PER_KEY);
        }
        for id in self.prefixes.matches(key) {
            let Some(entry) = self.entries.get_mut(&id).filter(|entry| entry.db == db) else { continue };
            let is_applied = match kind {
                ChangeKind::ExpireTime => {
                    entry.try_refresh_expiry(ks, key, &mut self.throttle, &self.unit_work)
                }
                _ => entry.try_refresh(ks, key, &mut self.throttle, &self.unit_work),
            };
            if !is_applied {
                self.deferred_bytes += queued_bytes(key);
                if self.deferred_bytes <= MAX_BACKLOG_BYTES {
                    entry.defer(ks, key);
                } else {
                    if self.unit_work.is_exhausted() && !entry.backlog.has_blocking_scan() {
                        // This scan replaces the writes of the unit, which must be able to query them.
                        self.blocking_scan_work = usize::MAX;
                    }
                    entry.backlog.start_over(ScanReason::Incomplete);
                }
            }
            if !is_applied || entry.has_background_work(&self.throttle) {
                self.busy.insert(id);
            }
        }
    }

    fn flush(&mut self, ks: &Keyspace, db: Option<usize>) {
        let is_flushed = |entry: &&CatalogEntry| db.is_none_or(|db| entry.db == db);
        let ids: Vec<IndexId> = self.iter().filter(is_flushed).map(CatalogEntry::id).collect();
        for id in ids {
            let Some(mut entry) = self.unregister(id) else { continue };
            if self.flush_policy == FlushPolicy::DropIndexes {
                free_later(ks, entry.into_index());
                continue;
            }
            free_later(ks, entry.take_documents());
            // Running queries and cursors refer to the old documents. Give the index a new ID, so that they
            // no longer find the index.
            entry.id = self.next_id();
            self.register(entry);
        }
    }

    /// Moves the indexes of two databases along with their keys.
    fn swap(&mut self, a: usize, b: usize) {
        for entry in self.entries.values_mut().filter(|entry| entry.db == a || entry.db == b) {
            entry.db = if entry.db == a { b } else { a };
        }
    }

    /// Schedules a scan that indexes all keys again. Call this after changing the schema or the synonyms of
    /// the index. Queries keep running during the scan.
    pub fn rescan(&mut self, id: IndexId) {
        self.start_scan(id, ScanReason::Redefined);
    }

    /// Counts the indexes that lack a valid document, because that document exceeds the limits of indexing.
    pub fn count_incomplete(&mut self, ks: &Keyspace) -> usize {
        self.entries.values_mut().map(|entry| usize::from(entry.has_left_out_key(ks))).sum()
    }

    /// Returns true if the key has a prefix of an index in its database.
    pub fn covers(&self, db: usize, key: &[u8]) -> bool {
        self.prefixes.matches(key).any(|id| self.get(id).is_some_and(|entry| entry.db == db))
    }

    pub(super) fn start_scan(&mut self, id: IndexId, reason: ScanReason) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.backlog.start_scan(reason);
            self.busy.insert(id);
        }
    }

    /// Schedules a scan of all keys for each index. Call this after loading keys.
    pub fn rescan_all(&mut self) {
        self.start_over(ScanReason::Loaded);
        self.deferred_bytes = 0;
        self.renew_unit_work();
    }

    fn start_over(&mut self, reason: ScanReason) {
        for entry in self.entries.values_mut() {
            entry.backlog.start_over(reason);
        }
        self.busy.extend(self.entries.keys());
    }

    /// Schedules the removal of the documents whose keys are gone. Call this after dropping hash slots.
    pub fn sweep_all(&mut self) {
        for entry in self.entries.values_mut() {
            entry.backlog.start_sweep();
        }
        self.busy.extend(self.entries.keys());
    }

    /// Does at most one step of work to bring an index up to date, and returns whether the index is ready.
    /// Returns `None` if the index has been dropped.
    ///
    /// # Errors
    /// Fails if the index cannot reach `goal`, because indexing is paused or a scan would block too long.
    /// For a query, also fails if the memory of this node keeps a document out.
    pub fn prepare(
        &mut self,
        ks: &mut Keyspace,
        id: IndexId,
        goal: Goal,
    ) -> Result<Option<Readiness>, SearchError> {
        self.sync(ks);
        let work = self.work();
        let Some(entry) = self.get(id) else { return Ok(None) };
        // An earlier query may have found that the codes of a vector field are imprecise.
        if entry.index().needs_encoding() {
            self.busy.insert(id);
        }
        let spent_before = work.spent_steps();
        let readiness = self.builder().build(ks, id, goal, &work)?;
        if goal == Goal::AnswerAtOnce && self.entries[&id].backlog.has_blocking_scan() {
            self.blocking_scan_work =
                self.blocking_scan_work.saturating_sub(work.spent_steps() - spent_before);
            if self.blocking_scan_work == 0 {
                return Err(SearchError::Building);
            }
        }
        if goal != Goal::Complete
            && readiness == Readiness::Ready
            && let Some(key) = self.entries[&id].starved_keys(ks).next()
        {
            return Err(SearchError::Starved(key.to_vec()));
        }
        Ok(Some(readiness))
    }

    /// Returns true if an index has a document for `key`, even an expired one. If the index may not have
    /// read the key yet, the key is indexed first.
    ///
    /// # Errors
    /// Fails if the key cannot be indexed, because indexing is paused or this node has too little memory.
    pub fn has_indexed(&mut self, ks: &Keyspace, id: IndexId, key: &[u8]) -> Result<bool, SearchError> {
        let work = self.work();
        let entry = self.entries.get_mut(&id).ok_or(SearchError::UnknownIndex)?;
        if entry.backlog.may_contain(key) && self.prefixes.matches(key).any(|other| other == id) {
            self.throttle.pause().map_or(Ok(()), Err)?;
            entry.try_refresh(ks, key, &mut self.throttle, &work);
        }
        if entry.starved_keys(ks).any(|starved| starved == key) {
            return Err(SearchError::Starved(key.to_vec()));
        }
        Ok(entry.index().doc_id(key).is_some())
    }

    // ---- Background work ----

    /// Returns true if an index may have keys to scan or maintenance to do.
    #[inline]
    pub fn has_background_work(&self) -> bool {
        !self.busy.is_empty()
    }

    /// Does one step of background work for the next index that has any, and returns that index.
    pub fn step_background_work(&mut self, ks: &mut Keyspace) -> Option<&mut CatalogEntry> {
        self.sync(ks);
        let work = self.work();
        self.blocking_scan_work = BLOCKING_SCAN_WORK;
        let next = self.busy.range(IndexId(self.last_served.0 + 1)..).next();
        let id = *next.or(self.busy.first())?;
        self.last_served = id;
        with_activity(&self.get(id)?.activity(), || {
            // A scan leaves garbage and outdated codes behind, so the three kinds of work run side by side,
            // each with a step of its own.
            let entry = self.entries.get_mut(&id)?;
            entry.encode_vectors_again(ks, &mut self.throttle, &work);
            work.reset_steps(self.step_work);
            while !work.is_exhausted() && entry.reclaim(ks, &mut self.throttle, &work) {}
            work.reset_steps(self.step_work);
            if self.builder().build(ks, id, Goal::Complete, &work) != Ok(Readiness::Building) {
                let entry = self.entries.get_mut(&id)?;
                let _ = self.throttle.measure(|| entry.index_mut().maintain(&work));
            }
            Some(())
        });
        let entry = self.entries.get_mut(&id)?;
        if !entry.has_background_work(&self.throttle) {
            self.busy.remove(&entry.id);
        }
        entry.account_for_retired();
        Some(entry)
    }

    /// Applies the deletions so far, and does one step of freeing the index memory of deleted keys. Returns
    /// false if there is nothing to free. Eviction takes the next key only then.
    pub fn reclaim(&mut self, ks: &mut Keyspace) -> bool {
        self.sync(ks);
        let work = self.work();
        let reclaim =
            |id| self.entries.get_mut(id).is_some_and(|it| it.reclaim(ks, &mut self.throttle, &work));
        self.busy.iter().any(reclaim)
    }

    /// Schedules background work that arose without a write. For example, a deleted document can be purged
    /// once the last query that could read it has ended.
    pub fn schedule_maintenance(&mut self) {
        /// With more indexes, a sweep is rarer, so that an idle server stays idle.
        const INDEXES_PER_RUN: usize = 256;
        self.runs_since_sweep += 1;
        if self.deferred_bytes > 0 || self.runs_since_sweep * INDEXES_PER_RUN >= self.entries.len() {
            self.runs_since_sweep = 0;
            let busy = self.entries.values().filter(|entry| entry.has_background_work(&self.throttle));
            self.busy.extend(busy.map(|entry| entry.id));
            self.deferred_bytes = self.iter().map(|entry| entry.backlog.key_bytes()).sum();
        }
        self.log_pause();
    }

    fn log_pause(&mut self) {
        let pause = self.pause();
        match pause {
            _ if pause == self.logged_pause => {}
            None => log::info!("Search indexing has resumed"),
            Some(Pause::Disabled) => {
                log::warn!("Search indexing is off. To resume, set search-indexing to yes")
            }
            Some(Pause::OutOfMemory) => log::warn!(
                "Search indexing is paused for lack of memory. Add memory, raise maxmemory, delete keys or \
                 drop an index; INFO indexes shows their sizes"
            ),
        }
        self.logged_pause = pause;
    }

    /// Restarts the timers of the TEMPORARY indexes. Call this while the server may not see their queries.
    pub fn restart_idle_timers(&mut self) {
        for id in &self.temporary {
            if let Some(entry) = self.entries.get_mut(id) {
                entry.restart_idle_timer();
            }
        }
    }

    /// Restarts the timer of a TEMPORARY index that another node has used.
    pub fn restart_idle_timer(&mut self, db: usize, name: &[u8]) {
        if let Some(entry) = self.find_name(db, name).and_then(|id| self.get_mut(id)) {
            entry.restart_idle_timer();
        }
    }

    /// Returns the database and the name of each TEMPORARY index that was used since the last call.
    pub fn take_used_temporary_indexes(&mut self) -> Vec<(usize, Vec<u8>)> {
        let used = |entry: &mut CatalogEntry| entry.take_new_use().then(|| (entry.db, entry.name().to_vec()));
        self.temporary.iter().filter_map(|id| self.entries.get_mut(id).and_then(used)).collect()
    }

    /// Closes the cursors of the index that keeps the most memory in old versions of documents. Writes make
    /// that memory grow, and a write must not fail because of a cursor.
    pub fn release_retired_documents(&mut self) {
        let retaining = self.iter().filter(|entry| entry.index().retired_bytes() > 0);
        let Some(entry) = retaining.max_by_key(|entry| entry.index().retired_bytes()) else { return };
        if let count @ 1.. = self.cursors.count_of(entry.id) {
            log::warn!(
                "Closing {count} cursors of index '{}': the old documents that they keep exceed \
                 request-memory-limit. Delete unused cursors or raise the limit",
                entry.name().escape_ascii()
            );
            self.cursors.close_all_of(entry.id);
        }
    }

    /// Advances the timers of the TEMPORARY indexes, and returns the indexes whose idle timeout has passed.
    pub fn idle_indexes(&mut self, now: MonoMs) -> Vec<IndexId> {
        let is_idle = |id: &IndexId| self.entries.get_mut(id).is_some_and(|it| it.check_idle_timeout(now));
        self.temporary.iter().copied().filter(is_idle).collect()
    }
}

/// Deletes keys and returns those that existed.
pub fn delete_keys(ks: &mut Keyspace, db: usize, mut keys: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    keys.retain(|key| !ks.is_key_invisible(key) && ks.remove(db, HashedKey::new(key), DeleteReason::Server));
    for key in &keys {
        ks.record_write(db, key, event::DEL);
    }
    keys
}

fn free_later(ks: &Keyspace, index: Index) {
    let weight = index.len();
    ks.drop_later(Box::new(index), weight);
}
