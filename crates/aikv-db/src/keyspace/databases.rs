//! The databases of a keyspace, with an index that saves requests and the event loop from visiting them all.

use super::reads::ReadSet;
use super::{Db, HashedKey};
use std::collections::BTreeSet;
use std::ops::{Deref, Index, IndexMut};

/// The numbers of databases, ordered by a Unix time in ms.
#[derive(Default)]
struct Schedule {
    entries: BTreeSet<(i64, usize)>,
    /// The time in the entry of the open database, which may be outdated. `None` if it has no entry.
    open_ms: Option<i64>,
}

impl Schedule {
    fn close(&mut self, db: usize, at_ms: Option<i64>) {
        if self.open_ms == at_ms {
            return;
        }
        if let Some(old_ms) = self.open_ms {
            let was_listed = self.entries.remove(&(old_ms, db));
            debug_assert!(was_listed, "only the open database changes");
        }
        self.entries.extend(at_ms.map(|at_ms| (at_ms, db)));
    }

    /// Visits the databases other than `open` whose time is at most `until_ms`, and the first one after them.
    fn visit_earliest(&self, open: usize, until_ms: i64, visit: &mut impl FnMut(usize)) {
        for &(at_ms, db) in self.entries.iter().filter(|(_, db)| *db != open) {
            visit(db);
            if at_ms > until_ms {
                break;
            }
        }
    }
}

/// The databases of a keyspace. An access that does not name its key records a read of all keys, so that no
/// access can go unrecorded.
///
/// The database that was last borrowed mutably is *open*. No other database can change, so the index is
/// updated only when another one is opened, and each query looks at the open database itself.
pub(super) struct Databases {
    dbs: Vec<Db>,
    pub(super) reads: ReadSet,
    open: usize,
    /// The open database, and all that have keys.
    used: BTreeSet<usize>,
    /// The number of keys outside the open database.
    closed_keys: usize,
    /// By [`Db::next_deletion_ms`].
    deletions: Schedule,
    /// By [`earliest_maintenance_ms`].
    maintenance: Schedule,
}

/// Returns a time that is not after [`Db::next_maintenance_ms`], whatever the clock shows.
fn earliest_maintenance_ms(db: &Db) -> Option<i64> {
    db.next_maintenance_ms(i64::MIN)
}

impl Databases {
    pub(super) fn new(count: usize) -> Databases {
        assert!(count > 0, "one database is always open");
        Databases {
            dbs: (0..count).map(|_| Db::default()).collect(),
            reads: ReadSet::default(),
            open: 0,
            used: BTreeSet::from([0]),
            closed_keys: 0,
            deletions: Schedule::default(),
            maintenance: Schedule::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.dbs.len()
    }

    /// Returns a database in which the caller accesses only `key`.
    #[inline(always)]
    pub(super) fn for_key(&self, db: usize, key: HashedKey<'_>) -> &Db {
        self.reads.record(db, key);
        &self.dbs[db]
    }

    #[inline(always)]
    pub(super) fn for_key_mut(&mut self, db: usize, key: HashedKey<'_>) -> &mut Db {
        self.reads.record(db, key);
        self.open(db)
    }

    /// Returns the databases for a prefetch, which reveals nothing, and so counts as no read.
    #[inline(always)]
    pub(super) fn for_prefetch(&self) -> &[Db] {
        &self.dbs
    }

    pub(super) fn get_mut(&mut self, db: usize) -> Option<&mut Db> {
        (db < self.len()).then(|| &mut self[db])
    }

    /// Returns a database without recording a read. The caller must reveal nothing that it has not looked up
    /// before, as when it overwrites a key.
    #[inline(always)]
    pub(super) fn open(&mut self, db: usize) -> &mut Db {
        if db != self.open {
            self.switch_to(db);
        }
        &mut self.dbs[db]
    }

    #[cold]
    #[inline(never)]
    fn switch_to(&mut self, db: usize) {
        let (old, new) = (&self.dbs[self.open], &self.dbs[db]);
        self.deletions.close(self.open, old.next_deletion_ms());
        self.maintenance.close(self.open, earliest_maintenance_ms(old));
        self.closed_keys += old.len();
        if old.is_empty() {
            self.used.remove(&self.open);
        }

        self.open = db;
        self.deletions.open_ms = new.next_deletion_ms();
        self.maintenance.open_ms = earliest_maintenance_ms(new);
        self.closed_keys -= new.len();
        if new.is_empty() {
            self.used.insert(db);
        }
    }

    pub(super) fn swap(&mut self, a: usize, b: usize) {
        if a != b {
            let first = std::mem::take(&mut self[a]);
            self[a] = std::mem::replace(&mut self[b], first);
        }
    }

    /// Appends empty databases, or drops the last ones.
    pub(super) fn resize(&mut self, count: usize) {
        let old = std::mem::replace(self, Databases::new(count));
        for (number, db) in old.dbs.into_iter().take(count).enumerate() {
            self[number] = db;
        }
    }

    pub(super) fn into_vec(self) -> Vec<Db> {
        self.dbs
    }

    pub(super) fn total_keys(&self) -> usize {
        self.closed_keys + self.dbs[self.open].len()
    }

    /// Returns the numbers of the databases that have keys, in ascending order, from `first` onward.
    pub(super) fn used_from(&self, first: usize) -> impl Iterator<Item = usize> {
        self.reads.record_all();
        self.used.range(first..).copied().filter(|db| !self.dbs[*db].is_empty())
    }

    /// Visits the databases with a deletion up to `until_ms`, the one with the next deletion, and the open
    /// one.
    pub(super) fn visit_next_deletions(&self, until_ms: i64, mut visit: impl FnMut(usize)) {
        visit(self.open);
        self.deletions.visit_earliest(self.open, until_ms, &mut visit);
    }

    /// Like [`Databases::visit_next_deletions`], for [`Db::next_maintenance_ms`].
    pub(super) fn visit_next_maintenance(&self, until_ms: i64, mut visit: impl FnMut(usize)) {
        visit(self.open);
        self.maintenance.visit_earliest(self.open, until_ms, &mut visit);
    }
}

impl Deref for Databases {
    type Target = [Db];

    #[inline(always)]
    fn deref(&self) -> &[Db] {
        self.reads.record_all();
        &self.dbs
    }
}

impl Index<usize> for Databases {
    type Output = Db;

    #[inline(always)]
    fn index(&self, db: usize) -> &Db {
        self.reads.record_db(db);
        &self.dbs[db]
    }
}

impl IndexMut<usize> for Databases {
    #[inline(always)]
    fn index_mut(&mut self, db: usize) -> &mut Db {
        self.reads.record_db(db);
        self.open(db)
    }
}

#[cfg(test)]
mod tests {
    use crate::keyspace::evict::{EvictionOrder, EvictionScope};
    use crate::keyspace::expire::tests::{keyspace, run_expire_cycles, set};
    use crate::keyspace::expire_window::{MIN_VOLATILE_KEYS, WINDOW_MS};
    use crate::keyspace::{Db, ExpirePolicy, TtlUpdate};
    use aikv_sys::util::rng::{Rng, test_seed};

    #[test]
    fn index_agrees_with_a_visit_to_every_database() {
        const COUNT: usize = 8;
        let (mut rng, mut ks) = (Rng::from_seed(test_seed()), keyspace(COUNT));
        for step in 0..4000 {
            let [db, other] = [(); 2].map(|()| rng.below(COUNT as u64) as usize);
            let (name, now_ms) = (rng.below(4).to_string(), ks.now_ms());
            match rng.below(40) {
                _ if step % 1000 == 0 => {
                    for i in 0..MIN_VOLATILE_KEYS + 10 {
                        set(&mut ks, db, &i.to_string(), TtlUpdate::At(now_ms + 2 * WINDOW_MS));
                    }
                }
                0 => drop(ks.flush(Some(db))),
                1..4 => ks.swap(db, other),
                4 => ks.expire_policy = [ExpirePolicy::Active, ExpirePolicy::Hide][db % 2],
                5..10 => drop(ks.evict_one(EvictionScope::AllKeys, EvictionOrder::Random, 1)),
                10..16 => ks.begin(now_ms + (1 << rng.below(20)) - 16),
                16..22 => drop(run_expire_cycles(&mut ks)),
                22..25 => set(&mut ks, db, &name, TtlUpdate::Clear),
                _ => set(&mut ks, db, &name, TtlUpdate::At(now_ms + (1 << rng.below(24)))),
            }
            assert_eq!(ks.next_expiry_ms(), (0..COUNT).filter_map(|db| ks.next_expiry_in(db)).min());
            assert_eq!(ks.total_keys(), ks.dbs.iter().map(Db::len).sum::<usize>());
            assert!(ks.dbs.used_from(db).eq((db..COUNT).filter(|db| !ks.db(*db).is_empty())));
        }
    }

    #[test]
    fn databases_without_due_work_are_not_visited() {
        let mut ks = keyspace(100);
        let now_ms = ks.now_ms();
        for db in 0..100 {
            set(&mut ks, db, "key", TtlUpdate::At(now_ms + if db == 7 { 1 } else { WINDOW_MS }));
        }
        let mut visited = Vec::new();
        ks.dbs.visit_next_deletions(now_ms + 1, |db| visited.push(db));
        ks.dbs.visit_next_maintenance(now_ms + 1, |db| visited.push(db));
        assert_eq!(visited, [99, 7, 0, 99]);
    }
}
