//! Operations on whole keys and databases: rename, move, copy, random, scan, flush, swap.

use super::change::Change;
use super::evict::sample_volatile;
use super::{Db, Expiry, Free, Key, Keyspace};
use crate::collections::dict::Ref;
use crate::collections::hash::slot_in;
use crate::util::crc::{SLOTS, key_slot};
use crate::value::{Entry, duplicate};

/// A random key that is over but stays ([`Expiry::Hide`]) is passed over this often before it is taken
/// anyway: there may be no other.
pub(super) const RANDOM_TRIES_MAX: usize = 100;

/// Whether a key's slot is among these.
fn is_in(slots: &Option<Box<[bool]>>, key: &[u8]) -> bool {
    slots.as_ref().is_some_and(|slots| slots[usize::from(key_slot(key))])
}

/// The same by the key's hash, which carries the slot.
pub(super) fn is_hash_in(slots: &Option<Box<[bool]>>, hash: u64) -> bool {
    slots.as_ref().is_some_and(|slots| slots[slot_in(hash)])
}

impl Keyspace {
    /// Gives the value and expiry of one key to another, which may be in another database; what was there
    /// goes. Both keys must differ and the source exist. The caller reports the changes.
    pub fn transfer(&mut self, from: (usize, Key<'_>), to: (usize, Key<'_>)) {
        let entry = self.take(from.0, from.1).expect("the caller found the source");
        self.remove(to.0, to.1, Free::Server);
        let entry = entry.renamed(to.1.bytes);
        self.insert_entry(to.0, to.1.hash, entry);
    }

    /// Copies value and expiry of a key that exists to a key that does not.
    pub fn copy(&mut self, from: (usize, Key<'_>), to: (usize, Key<'_>)) {
        let source = self.peek(from.0, from.1).expect("the caller found the source");
        let mut entry = duplicate(&source, to.1.bytes);
        entry.set_clock(self.access.fresh());
        self.insert_entry(to.0, to.1.hash, entry);
    }

    /// A random key, if there is any.
    pub fn random_key(&mut self, db: usize) -> Option<Vec<u8>> {
        let mut tries = 0;
        loop {
            let (over_ms, rng) = (self.over_ms(), &mut self.rng);
            let entry = self.dbs[db].random(rng)?;
            let (over, key) = (entry.expiry().is_some_and(|t| t <= over_ms), entry.key().to_vec());
            tries += 1;
            if self.hides(&key) {
                if tries > RANDOM_TRIES_MAX {
                    return self.entries(db).next().map(|entry| entry.key().to_vec());
                }
                continue;
            }
            if !over || (self.expiry == Expiry::Hide && tries > RANDOM_TRIES_MAX) {
                return Some(key);
            }
            // Removes it, so that this ends.
            self.exists(db, Key::new(&key));
        }
    }

    /// Visits about `count` entries from `cursor` on and returns where to go on; 0 is start and end. Keys
    /// whose time is over are removed instead of visited.
    pub fn scan(&mut self, db: usize, cursor: u64, count: usize, visit: &mut dyn FnMut(&Entry)) -> u64 {
        let over_ms = self.over_ms();
        let mut over: Vec<Vec<u8>> = Vec::new();
        let hidden = &self.hidden;
        let next = self.dbs[db].scan(cursor, count, &mut |entry| {
            if is_in(hidden, entry.key()) {
                return;
            }
            if entry.expiry().is_some_and(|t| t <= over_ms) {
                over.push(entry.key().to_vec());
            } else {
                visit(entry);
            }
        });
        for key in over {
            self.exists(db, Key::new(&key));
        }
        next
    }

    /// All entries that are not over.
    pub fn entries(&self, db: usize) -> impl Iterator<Item = Ref<'_, Entry>> {
        let over_ms = self.over_ms();
        let hidden = &self.hidden;
        let is_shown = move |e: &Ref<'_, Entry>| e.expiry().is_none_or(|t| t > over_ms);
        self.dbs[db].iter().filter(is_shown).filter(move |e| !is_in(hidden, e.key()))
    }

    /// Shows all keys but those of these slots.
    pub fn hide_slots(&mut self, slots: &[u16]) {
        self.hidden = (!slots.is_empty()).then(|| {
            let mut hidden = vec![false; usize::from(SLOTS)].into_boxed_slice();
            slots.iter().for_each(|slot| hidden[usize::from(*slot)] = true);
            hidden
        });
    }

    /// Whether a key is there and not shown.
    pub fn hides(&self, key: &[u8]) -> bool {
        is_in(&self.hidden, key)
    }

    /// Whether the keys of a slot are not shown.
    pub fn hides_slot(&self, slot: u16) -> bool {
        self.hidden.as_ref().is_some_and(|hidden| hidden[usize::from(slot)])
    }

    /// Number of keys that are shown.
    pub fn shown(&self, db: usize) -> usize {
        let db = &self.dbs[db];
        if self.hidden.is_none() {
            return db.len();
        }
        let hidden = (0..SLOTS).filter(|slot| self.hides_slot(*slot));
        db.len() - hidden.map(|slot| db.slot_len(slot)).sum::<usize>()
    }

    /// Mean time to live of some volatile keys, in milliseconds (INFO's avg_ttl).
    pub fn average_ttl_ms(&self, db: usize) -> i64 {
        const SAMPLES: usize = 64;
        let (mut sum, mut count) = (0i128, 0);
        sample_volatile(&self.dbs[db], &mut self.rng.clone(), SAMPLES, &mut |_, entry| {
            sum += i128::from(entry.expiry().map_or(0, |at| at.saturating_sub(self.now_ms).max(0)));
            count += 1;
        });
        if count == 0 { 0 } else { (sum / count) as i64 }
    }

    /// Empties a database, or all. Gives what was in them: dropping it takes long.
    pub fn flush(&mut self, db: Option<usize>) -> Vec<Db> {
        let range = db.map_or(0..self.dbs.len(), |db| db..db + 1);
        let flushed = self.dbs[range].iter_mut().filter(|db| !db.is_empty()).map(Db::take_all).collect();
        self.changes.record_other(Change::Flush(db));
        flushed
    }

    /// Takes the data of another keyspace, which was filled beside this one; gives back its own.
    pub fn take_over(&mut self, mut other: Keyspace) -> Vec<Db> {
        std::mem::swap(&mut self.dbs, &mut other.dbs);
        self.clear_eviction_pool();
        self.changes.record_other(Change::Flush(None));
        other.dbs
    }

    /// The deadline of a key, if it has one.
    pub fn deadline(&self, db: usize, key: &[u8]) -> Option<i64> {
        self.dbs[db].get(Key::new(key))?.expiry()
    }

    /// Removes a key whose time is over though such keys are only hidden: nobody else will.
    pub fn remove_hidden(&mut self, db: usize, key: &[u8]) {
        let key = Key::new(key);
        if self.is_expired(db, key)
            && let Some(entry) = self.dbs[db].remove(key)
        {
            super::note_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
        }
    }

    /// Exchanges two databases.
    pub fn swap(&mut self, a: usize, b: usize) {
        self.dbs.swap(a, b);
        self.changes.record_other(Change::Swap(a, b));
    }

    /// Keeps the keys of all databases by slot, before there are any.
    pub fn keep_by_slot(&mut self) {
        assert!(self.dbs.iter().all(Db::is_empty), "only an empty keyspace is divided");
        self.dbs.fill_with(Db::by_slot);
    }

    /// Changes the number of databases before there are any keys.
    pub fn set_databases(&mut self, databases: usize) {
        assert!(self.dbs.iter().all(Db::is_empty), "only an empty keyspace is resized");
        self.dbs.resize_with(databases, Db::default);
    }
}
