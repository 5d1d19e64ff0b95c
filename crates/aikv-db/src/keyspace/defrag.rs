//! Active defragmentation of all databases: an incremental pass over tables, entries, values and timing
//! wheels. The data may change arbitrarily between steps. A pass changes only addresses; it does not touch
//! LRU or LFU fields, keyspace counters or events. The caller decides when and how long to run it.

use super::{HashedKey, Keyspace};
use crate::value::defrag::{ValueDefragCursor, defrag_entry, defrag_step};
use crate::value::{Entry, free_effort_exceeds};
use aikv_collections::timing_wheel::WheelDefragCursor;
use aikv_sys::defrag::Defragger;
use std::collections::VecDeque;

/// The progress of a defrag pass over the keyspace. Holds positions and keys but never pointers.
#[derive(Debug, Default)]
pub struct KeyspaceDefrag {
    db: usize,
    position: DefragPosition,
    /// Large values from the most recently visited bucket. They are processed in separate steps
    /// (`defragLater` in Redis).
    deferred: VecDeque<DeferredValue>,
    /// Keys with at least one moved allocation since the caller last reset this counter.
    pub key_hits: u64,
    /// Keys with no moved allocation.
    pub key_misses: u64,
}

#[derive(Debug)]
enum DefragPosition {
    /// Cursor of the next table bucket.
    Table(u64),
    Wheel(WheelDefragCursor),
}

impl Default for DefragPosition {
    fn default() -> DefragPosition {
        DefragPosition::Table(0)
    }
}

/// A large value that is defragmented incrementally.
#[derive(Debug)]
struct DeferredValue {
    key: Box<[u8]>,
    cursor: ValueDefragCursor,
    hit: bool,
}

impl KeyspaceDefrag {
    fn count_key(&mut self, hit: bool) {
        self.key_hits += u64::from(hit);
        self.key_misses += u64::from(!hit);
    }
}

impl Keyspace {
    /// Runs one defrag step. A step processes one table bucket, part of a large value, or part of a timing
    /// wheel. A value with up to `max_fields` elements is processed with its bucket. A larger value gets
    /// steps of its own. Returns false when the pass is complete; the next call starts a new one.
    pub fn defrag_step(
        &mut self,
        pass: &mut KeyspaceDefrag,
        max_fields: usize,
        defragger: &mut Defragger,
    ) -> bool {
        if let Some(value) = pass.deferred.pop_front() {
            self.defrag_deferred(pass, value, defragger);
            return true;
        }
        let Some(db) = self.dbs.get_mut(pass.db) else {
            pass.db = 0;
            pass.position = DefragPosition::default();
            return false;
        };
        match pass.position {
            DefragPosition::Table(cursor) => {
                let next = db.step_with(cursor, |table, at| {
                    table.defrag_step(at, defragger, &mut |entry, defragger| {
                        pass.defrag_entry(entry, max_fields, defragger)
                    })
                });
                pass.position = if next == 0 {
                    DefragPosition::Wheel(WheelDefragCursor::default())
                } else {
                    DefragPosition::Table(next)
                };
            }
            DefragPosition::Wheel(cursor) => {
                let next = db.wheel.as_mut().and_then(|wheel| wheel.defrag_step(cursor, defragger));
                match next {
                    Some(next) => pass.position = DefragPosition::Wheel(next),
                    None => {
                        pass.db += 1;
                        pass.position = DefragPosition::default();
                    }
                }
            }
        }
        true
    }

    /// Defragments one segment of a database's tables and returns the next cursor. A traversal starts with
    /// cursor 0 and is complete when 0 is returned.
    pub fn defrag_segment(&mut self, db: usize, cursor: u64, defragger: &mut Defragger) -> u64 {
        self.dbs[db].step_with(cursor, |table, at| table.defrag_segment(at, defragger))
    }

    /// Runs one step on a deferred value if its key still exists. If the value has been replaced, the stale
    /// cursor is harmless.
    fn defrag_deferred(
        &mut self,
        pass: &mut KeyspaceDefrag,
        mut value: DeferredValue,
        defragger: &mut Defragger,
    ) {
        let entry = self.dbs[pass.db].get_unchanged(HashedKey::new(&value.key));
        let Some(mut entry) = entry.filter(|entry| !entry.is_shared()) else {
            return pass.count_key(value.hit);
        };
        let hits = defragger.hits;
        let next = defrag_step(&mut entry, value.cursor, defragger);
        value.hit |= defragger.hits > hits;
        match next {
            Some(cursor) => pass.deferred.push_front(DeferredValue { cursor, ..value }),
            None => pass.count_key(value.hit),
        }
    }
}

impl KeyspaceDefrag {
    /// Defragments an entry and its value. Defers the value if it has more than `max_fields` elements.
    fn defrag_entry(&mut self, entry: &mut Entry, max_fields: usize, defragger: &mut Defragger) {
        if entry.is_shared() {
            // Moving the value would copy it, because another thread reads it. The next pass tries again.
            return self.count_key(false);
        }
        let hits = defragger.hits;
        defrag_entry(entry, defragger);
        if free_effort_exceeds(entry, max_fields) {
            let (key, hit) = (entry.key().into(), defragger.hits > hits);
            return self.deferred.push_back(DeferredValue { key, cursor: ValueDefragCursor::Start, hit });
        }
        let mut at = Some(ValueDefragCursor::Start);
        while let Some(cursor) = at {
            at = defrag_step(entry, cursor, defragger);
        }
        self.count_key(defragger.hits > hits);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::expire::tests::run_expire_cycles;
    use crate::keyspace::lru_lfu::{AccessClock, AccessPolicy};
    use crate::keyspace::{DeleteReason, LazyFreeHandle, TtlUpdate};
    use crate::value::{self, ValueType, digest, set, zset};
    use aikv_collections::entry::NewPayload;
    use aikv_sys::defrag::DefragSelection;
    use aikv_sys::util::rng::{Rng, test_seed};
    use std::collections::HashMap;

    const START_MS: i64 = 1_767_225_600_000;

    /// Maps each key to a pair: the number used to generate the key's value, and the key's expire time.
    type Model = HashMap<(usize, String), (u64, Option<i64>)>;

    /// Stores a value derived from `number`: an integer, a long string, a set or a sorted set.
    fn fill(ks: &mut Keyspace, db: usize, key: HashedKey<'_>, number: u64, expiry: Option<i64>) {
        let ttl = expiry.map_or(TtlUpdate::Clear, TtlUpdate::At);
        match number % 4 {
            0 => drop(ks.set(db, key, ValueType::String, NewPayload::Int(number as i64), ttl)),
            1 => {
                let text = vec![number as u8; 250 + number as usize % 500];
                ks.set(db, key, ValueType::String, value::string::payload(&text, None), ttl);
            }
            _ => {
                let mut draft =
                    value::empty_entry(if number % 4 == 2 { ValueType::Set } else { ValueType::Zset });
                for i in 0..number % 400 {
                    let member = format!("member:{number}:{i}").into_bytes();
                    if number % 4 == 2 {
                        let limits = set::SetLimits {
                            max_intset_entries: 8,
                            max_listpack_entries: 8,
                            max_listpack_value: 64,
                        };
                        set::add(&mut draft, &limits, &set::Probe::new(&member));
                    } else {
                        let limits = zset::ZsetLimits { max_listpack_entries: 8, max_listpack_value: 64 };
                        zset::set(&mut draft, &limits, &member, (i * 7 % 13) as f64);
                    }
                }
                let kind = value::entry_type(&draft);
                let mut inline = Vec::new();
                ks.set(db, key, kind, draft.take_payload().into_new_payload(&mut inline), ttl);
            }
        }
    }

    fn check(ks: &Keyspace, model: &Model) {
        for ((db, name), (number, expiry)) in model {
            let key = HashedKey::new(name.as_bytes());
            let entry = ks.peek(*db, key).expect("model key must exist");
            let mut other =
                Keyspace::new(1, AccessClock::new(AccessPolicy::Lru, START_MS), 5, LazyFreeHandle::inline());
            fill(&mut other, 0, key, *number, *expiry);
            let expected = other.peek(0, key).expect("key was just created");
            assert_eq!(digest::value_digest(&entry), digest::value_digest(&expected), "{name}");
            assert_eq!(entry.expiry(), *expiry);
        }
        assert_eq!(ks.db(0).len() + ks.db(1).len(), model.len());
        ks.check_invariants();
    }

    #[test]
    fn defrag_preserves_data_during_concurrent_changes() {
        let mut rng = Rng::from_seed(test_seed());
        let mut ks =
            Keyspace::new(2, AccessClock::new(AccessPolicy::Lru, START_MS), 5, LazyFreeHandle::inline());
        let (mut model, mut now_ms, mut passes) = (Model::new(), START_MS, 0);
        let (mut pass, mut defragger) = (KeyspaceDefrag::default(), Defragger::new(DefragSelection::All));
        ks.begin(now_ms);
        for round in 0..12_000 {
            passes += usize::from(!ks.defrag_step(&mut pass, 100, &mut defragger));
            // The key count alternates between growing to a few hundred and shrinking.
            let keys = [500, 30][round / 3_000 % 2];
            let (db, name) = (rng.below(2) as usize, format!("k{}", rng.below(keys)));
            let key = HashedKey::new(name.as_bytes());
            match rng.below(10) {
                0..=4 => {
                    let number = rng.below(10_000);
                    let expiry = (rng.below(3) == 0).then(|| now_ms + (1 << rng.below(22)));
                    fill(&mut ks, db, key, number, expiry);
                    // The server never stores an empty collection.
                    if number % 4 >= 2 && number.is_multiple_of(400) {
                        ks.remove(db, key, DeleteReason::Server);
                        model.remove(&(db, name));
                    } else {
                        model.insert((db, name), (number, expiry));
                    }
                }
                5..=7 => {
                    assert_eq!(ks.remove(db, key, DeleteReason::User), model.remove(&(db, name)).is_some());
                }
                8 => {
                    now_ms += 1 << rng.below(12);
                    ks.begin(now_ms);
                    run_expire_cycles(&mut ks);
                    model.retain(|_, (_, expiry)| expiry.is_none_or(|at| at > now_ms));
                }
                _ if rng.below(500) == 0 => {
                    ks.flush(Some(db));
                    model.retain(|(other, _), _| *other != db);
                }
                _ => {}
            }
            if round % 500 == 0 {
                check(&ks, &model);
            }
        }
        check(&ks, &model);
        assert!(passes > 1 && pass.key_hits > 500 && pass.key_misses == 0, "{passes} passes, {pass:?}");
    }
}
