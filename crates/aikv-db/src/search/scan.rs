//! [`KeyPass`], a pass over the keys of a database, and [`Builder`], which advances it.
//!
//! All indexes that wait for a scan at the same time share one pass, so a start reads each key once. Any of
//! those indexes can advance the pass, and then indexes the keys of the others too. A queue of keys for each
//! index would avoid that work, but its memory would have no limit. Instead, an index that has caused as much
//! work as a whole pass continues with a pass of its own. That at most doubles its cost, and a small index
//! waits for no large one.

use super::prefixes::PrefixTable;
use super::throttle::Throttle;
use super::{CatalogEntry, Goal, IndexId, Pause, Readiness};
use crate::budget::Budget;
use crate::keyspace::Keyspace;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The work that is charged for looking at one key without indexing it.
pub(super) const KEY_WORK: usize = 20;
/// Number of keys to take from the database at a time.
const BATCH_KEYS: usize = 64;

/// A key that starts with one of the prefixes of an index.
struct Match {
    index: IndexId,
    key: Rc<[u8]>,
}

/// The progress of a scan.
pub(super) struct KeyPass {
    /// `None` once the last batch has been taken.
    cursor: Option<u64>,
    /// The matches of the current batch that have yet to be indexed.
    batch: Vec<Match>,
    visited_keys: usize,
    /// The number of keys in the database when the most recent batch was taken.
    total_keys: usize,
}

pub(super) type SharedPass = Rc<RefCell<KeyPass>>;

impl KeyPass {
    pub(super) fn is_finished(&self) -> bool {
        self.cursor.is_none() && self.batch.is_empty()
    }

    pub(super) fn fraction(&self) -> f64 {
        self.visited_keys as f64 / self.total_keys.max(1) as f64
    }

    /// Returns a pass that continues from the same place, and takes over the matches of `index`.
    fn split_off(&mut self, index: IndexId) -> SharedPass {
        let batch = self.batch.extract_if(.., |it| it.index == index).collect();
        Rc::new(RefCell::new(KeyPass { batch, ..*self }))
    }
}

/// The reason why [`CatalogEntry::build`] has returned.
pub(super) enum BuildStop {
    At(Readiness),
    /// The next work is to advance the pass of the index, which can involve other indexes.
    NeedsKeys,
}

/// The parts of the catalog that bring an index up to date.
pub(super) struct Builder<'a> {
    pub entries: &'a mut BTreeMap<IndexId, CatalogEntry>,
    pub prefixes: &'a PrefixTable,
    pub throttle: &'a mut Throttle,
}

impl Builder<'_> {
    /// Works on an existing index until it has reached `goal` or `work` is used up.
    pub(super) fn build(
        &mut self,
        ks: &Keyspace,
        id: IndexId,
        goal: Goal,
        work: &Budget,
    ) -> Result<Readiness, Pause> {
        loop {
            let entry = self.entries.get_mut(&id).expect("the index exists");
            if let BuildStop::At(readiness) = entry.build(ks, goal, self.throttle, work)? {
                return Ok(readiness);
            }
            let (db, spent_before) = (entry.db, work.spent_steps());
            let pass = entry.backlog.pass().cloned().unwrap_or_else(|| self.start_pass(id, work));
            self.take_batch(ks, db, &pass, work);
            self.index_batch(ks, &pass, work);
            self.entries.entry(id).and_modify(|it| it.backlog.record_work(work.spent_steps() - spent_before));
        }
    }

    /// Starts the pass of an index. The other indexes of its database join if their scans have not begun. A
    /// rescan for a new field or synonym stays alone, so that no query waits for it in another index.
    fn start_pass(&mut self, id: IndexId, work: &Budget) -> SharedPass {
        let pass = KeyPass { cursor: Some(0), batch: Vec::new(), visited_keys: 0, total_keys: 0 };
        let pass = Rc::new(RefCell::new(pass));
        let (db, is_shared) = (self.entries[&id].db, self.entries[&id].backlog.awaits_full_scan());
        work.spend(self.entries.len());
        for entry in self.entries.values_mut() {
            if entry.id == id || (is_shared && entry.db == db && entry.backlog.awaits_full_scan()) {
                entry.backlog.join(&pass);
            }
        }
        pass
    }

    /// Takes the next keys from the database, unless the current batch is unfinished.
    fn take_batch(&self, ks: &Keyspace, db: usize, shared: &SharedPass, work: &Budget) {
        let pass = &mut *shared.borrow_mut();
        let Some(cursor) = pass.cursor.filter(|_| pass.batch.is_empty()) else { return };
        let next = ks.db(db).scan(cursor, BATCH_KEYS, &mut |stored| {
            pass.visited_keys += 1;
            let mut key = None;
            for index in self.prefixes.matches(stored.key()) {
                work.spend(1);
                if self.entries[&index].backlog.is_in(shared) {
                    let key = Rc::clone(key.get_or_insert_with(|| stored.key().into()));
                    pass.batch.push(Match { index, key });
                }
            }
        });
        work.spend(BATCH_KEYS * (KEY_WORK + self.prefixes.max_lookups()));
        (pass.cursor, pass.total_keys) = ((next != 0).then_some(next), ks.db(db).len());
    }

    /// Indexes the current batch until `work` is used up or indexing pauses.
    fn index_batch(&mut self, ks: &Keyspace, shared: &SharedPass, work: &Budget) {
        let pass = &mut *shared.borrow_mut();
        let pass_work = pass.total_keys * (KEY_WORK + self.prefixes.max_lookups());
        while let Some(next) = pass.batch.pop() {
            // Since the batch was taken, the index may have been dropped or have started another scan.
            let entry = self.entries.get_mut(&next.index).filter(|entry| entry.backlog.is_in(shared));
            let Some(entry) = entry else { continue };
            let spent_before = work.spent_steps();
            if !entry.try_refresh(ks, &next.key, self.throttle, work) {
                return pass.batch.push(next);
            }
            // The caller and this index hold two of the references.
            if entry.backlog.add_indexing_work(work.spent_steps() - spent_before) > pass_work
                && Rc::strong_count(shared) > 2
            {
                entry.backlog.join(&pass.split_off(next.index));
            }
        }
    }
}
