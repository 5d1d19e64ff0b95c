//! Expiry of hash fields and set members, which are both called fields here. Fields and keys share the timing
//! wheel of their database. A wheel item stands for the earliest expire time among a key and its fields.
//!
//! A command changes a hash or set in place only through [`Keyspace::modify_fields`] or
//! [`Keyspace::modify_live_set`], which update the wheel. So does inserting, removing or replacing an entry.

use super::change_log::{ChangeKind, Subscribers, event};
use super::keys::is_hash_in_slots;
use super::{DeleteReason, ExpirePolicy, HashedKey, Keyspace, free_entry};
use crate::resp::{Args, OwnedArgs};
use crate::value::{Entry, ValueType, entry_type, fields, has_type, hash, next_field_expiry, set};
use aikv_collections::dict::DictMut;

/// Interval at which an expired key is checked again while its slot is pinned by a migration.
pub(super) const PINNED_RECHECK_MS: i64 = 1_000;

/// Maximum number of fields that one expire cycle deletes per database. The limit keeps cycles
/// short even for huge hashes.
pub(super) const FIELD_EXPIRE_BUDGET: usize = 1000;

/// The shortest and longest interval between two batches in which active expiry deletes fields of a small
/// key. The shortest is the expire cycle of Redis.
const BATCH_INTERVAL_MIN_MS: i64 = 100;
const BATCH_INTERVAL_MAX_MS: i64 = PINNED_RECHECK_MS;
/// The interval grows once fields expire faster than this, which is 10,000 per second.
const BATCH_US_PER_FIELD: i64 = 100;

/// Returns the earliest expire time of an entry or any of its fields.
pub(super) fn earliest_expiry(entry: &Entry) -> Option<i64> {
    match (entry.expiry(), next_field_expiry(entry)) {
        (Some(key), Some(field)) => Some(key.min(field)),
        (key, field) => key.or(field),
    }
}

/// Returns true if the entry or any of its fields has a TTL.
#[inline]
pub(super) fn has_any_ttl(entry: &Entry) -> bool {
    entry.expiry().is_some() || next_field_expiry(entry).is_some()
}

/// Deletes expired fields from an entry, and passes the name of each to the callback.
type Removal<'a> = &'a mut dyn FnMut(&mut Entry, &mut dyn FnMut(&[u8]));

fn remove_if_expired<'f>(
    entry: &mut Entry,
    cutoff_ms: i64,
    names: impl Iterator<Item = &'f [u8]>,
    on_removed: &mut dyn FnMut(&[u8]),
) {
    for name in names {
        if fields::item(entry, i64::MIN, name).and_then(|item| item.expiry).is_some_and(|at| at <= cutoff_ms)
        {
            fields::remove(entry, name);
            on_removed(name);
        }
    }
}

/// The effect of [`Keyspace::modify_fields`] on a key that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfMissing {
    /// The change starts from an empty value.
    Create,
    /// The change does not run.
    Skip,
}

/// The key holds a value of another type.
#[derive(Debug)]
pub struct WrongType;

/// The outcome of a change to a hash or set.
pub struct Modified<R> {
    /// The return value of the change.
    pub result: R,
    /// True if no field remained, so that the key was deleted.
    pub is_deleted: bool,
}

/// A change to a hash or set that its database does not reflect yet.
#[must_use = "pass the change to `Keyspace::commit_change`"]
struct FieldsChange<R> {
    result: R,
    /// The earliest expire time of the fields, before and after the change.
    old_expiry: Option<i64>,
    new_expiry: Option<i64>,
    is_empty: bool,
}

impl<R> FieldsChange<R> {
    #[inline]
    fn apply(mut entry: DictMut<'_, Entry>, change: impl FnOnce(&mut Entry) -> R) -> Self {
        let old_expiry = next_field_expiry(&entry);
        let result = change(&mut entry);
        let (new_expiry, is_empty) = if has_type(&entry, ValueType::Hash) {
            let hash = hash::view_with_expired(&entry);
            (hash.next_expiry(), hash.is_empty())
        } else {
            (set::next_expiry(&entry), set::view(&entry).is_empty())
        };
        FieldsChange { result, old_expiry, new_expiry, is_empty }
    }
}

impl Keyspace {
    /// Looks up a hash or set as [`Keyspace::write`] does, and runs `change` on it. Then schedules the expiry
    /// of its fields, or deletes the key if no field remains. Returns `None` if `change` did not run. The
    /// caller must record the write.
    ///
    /// # Errors
    /// Fails before any change if the key holds another type.
    #[inline]
    pub fn modify_fields<R>(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        kind: ValueType,
        if_missing: IfMissing,
        change: impl FnOnce(&mut Entry) -> R,
    ) -> Result<Option<Modified<R>>, WrongType> {
        self.modify(db, key, (kind, if_missing), (i64::MIN, None), change)
    }

    /// Like [`Keyspace::modify_fields`] for a set, but first deletes its expired members. A replica, for
    /// which nothing is expired, then applies the write to the same set. Under `ExpirePolicy::Hide`, only
    /// those in `touched` are deleted, which are the members that `change` uses. `None` stands for all.
    ///
    /// # Errors
    /// Fails before any change if the key holds another type.
    #[inline]
    pub fn modify_live_set<R>(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        if_missing: IfMissing,
        touched: Option<Args<'_>>,
        change: impl FnOnce(&mut Entry) -> R,
    ) -> Result<Option<Modified<R>>, WrongType> {
        self.modify(db, key, (ValueType::Set, if_missing), (self.expiry_cutoff_ms(), touched), change)
    }

    /// Deletes the fields that are expired at `purge_ms` before the change.
    #[inline(always)]
    fn modify<R>(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        (kind, if_missing): (ValueType, IfMissing),
        (mut purge_ms, touched): (i64, Option<Args<'_>>),
        change: impl FnOnce(&mut Entry) -> R,
    ) -> Result<Option<Modified<R>>, WrongType> {
        let entry = loop {
            if let Some(entry) = self.write(db, key) {
                if !has_type(&entry, kind) {
                    return Err(WrongType);
                }
                if purge_ms == i64::MIN || next_field_expiry(&entry).is_none_or(|at| at > purge_ms) {
                    break entry;
                }
            } else if if_missing == IfMissing::Create {
                let empty = if kind == ValueType::Set { set::empty() } else { hash::empty() };
                break self.insert(db, key, kind, empty, None);
            } else {
                return Ok(None);
            }
            let touched = touched.filter(|_| self.expire_policy_for(key) == ExpirePolicy::Hide);
            self.purge_fields(db, key, &mut |entry, on_removed| match touched {
                Some(names) => remove_if_expired(entry, purge_ms, names.iter(), on_removed),
                None => fields::remove_expired(entry, purge_ms, usize::MAX, on_removed),
            });
            purge_ms = i64::MIN;
        };
        let change = FieldsChange::apply(entry, change);
        Ok(Some(self.commit_change(db, key, change, DeleteReason::Server)))
    }

    #[inline(always)]
    fn commit_change<R>(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        change: FieldsChange<R>,
        reason: DeleteReason,
    ) -> Modified<R> {
        // The removal subtracts the counts of the changed value, so they must be updated first.
        if change.old_expiry.is_some() || change.new_expiry.is_some() {
            let database = self.dbs.for_key_mut(db, key);
            database.update_field_expiry(key.hash, change.old_expiry, change.new_expiry, self.now_ms);
        }
        if change.is_empty {
            self.remove(db, key, reason);
        }
        Modified { result: change.result, is_deleted: change.is_empty }
    }

    /// Deletes each field in `names` that has expired (lazy expiry), and the key if no field remains. Does
    /// nothing under `ExpirePolicy::Hide`.
    pub fn expire_fields<'f>(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        names: impl IntoIterator<Item = &'f [u8]>,
    ) {
        let (cutoff_ms, mut names) = (self.expiry_cutoff_ms(), names.into_iter());
        self.expire_fields_with(db, key, &mut |entry, on_removed| {
            remove_if_expired(entry, cutoff_ms, &mut names, on_removed);
        });
    }

    /// Like [`Keyspace::expire_fields`], for any `max` of the expired fields. Returns their number.
    pub fn expire_any_fields(&mut self, db: usize, key: HashedKey<'_>, max: usize) -> usize {
        let cutoff_ms = self.expiry_cutoff_ms();
        self.expire_fields_with(db, key, &mut |entry, on_removed| {
            fields::remove_expired(entry, cutoff_ms, max, on_removed);
        })
    }

    fn expire_fields_with(&mut self, db: usize, key: HashedKey<'_>, remove: Removal<'_>) -> usize {
        if self.expire_policy_for(key) == ExpirePolicy::Hide { 0 } else { self.purge_fields(db, key, remove) }
    }

    /// Runs `remove` if the key has expired fields. Counts, propagates and publishes each field that `remove`
    /// reports. Returns their number. Leaves the dirty counter alone, so that a read that finds expired
    /// fields is not propagated itself.
    fn purge_fields(&mut self, db: usize, key: HashedKey<'_>, remove: Removal<'_>) -> usize {
        let cutoff_ms = self.expiry_cutoff_ms();
        let Some(entry) = self.dbs.for_key_mut(db, key).get_mut(key) else { return 0 };
        if next_field_expiry(&entry).is_none_or(|at| at > cutoff_ms) {
            // Modifying a value that is lent to another thread creates a successor, and a read should not pay
            // for that copy.
            return 0;
        }
        let (kind, mut removed, mut count) = (entry_type(&entry), OwnedArgs::default(), 0);
        let needs_names =
            self.changes.subscriptions.intersects(Subscribers::PROPAGATION | Subscribers::FIELDS);
        let mut on_removed = |field: &[u8]| {
            count += 1;
            if needs_names {
                removed.push(field);
            }
        };
        let change = FieldsChange::apply(entry, |entry| remove(entry, &mut on_removed));
        if count > 0 {
            self.stats.expired_fields += count as u64;
            let names = removed.as_args();
            for field in names.iter() {
                self.changes.record_field_removal(db, fields::words(kind).remove, key.bytes, field);
            }
            let event = if kind == ValueType::Set { event::MEMBERS_EXPIRED } else { event::FIELDS_EXPIRED };
            self.changes.record(db, key.bytes, event, ChangeKind::Modified);
            self.record_field_event(db, key.bytes, event, names.iter());
        }
        if self.commit_change(db, key, change, DeleteReason::Expired).is_deleted {
            self.record_event(db, key.bytes, event::DEL);
        }
        count
    }

    /// Handles the wheel item for the key hash `hash`. Deletes the key if it has expired. Otherwise deletes
    /// up to `field_budget` expired fields and subtracts their number from the budget. Returns the time at
    /// which the entry must be checked next, or `None` to discard the item.
    pub(super) fn resolve_due(&mut self, db: usize, hash: u64, field_budget: &mut usize) -> Option<i64> {
        let now_ms = self.now_ms;
        let is_pinned = is_hash_in_slots(&self.pinned_slots, hash);
        let database = &mut self.dbs[db];
        let entry = database.get_by_hash(hash, has_any_ttl)?;
        let due = earliest_expiry(&entry)?;
        if due <= now_ms && is_pinned {
            return Some(now_ms + PINNED_RECHECK_MS);
        }
        if due > now_ms || (*field_budget == 0 && entry.expiry().is_none_or(|at| at > now_ms)) {
            return Some(due);
        }
        if entry.expiry().is_some_and(|at| at <= now_ms) {
            let is_expired = |e: &Entry| e.expiry().is_some_and(|at| at <= now_ms);
            let entry = database.remove_by_hash(hash, is_expired)?;
            super::record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
            free_entry(&self.free_thread, entry, self.lazy_free.expire);
            return None;
        }
        let name = entry.key().to_vec();
        let key = HashedKey { bytes: &name, hash };
        let deleted = self.expire_any_fields(db, key, *field_budget);
        *field_budget -= deleted;
        let batch_ms = self.next_batch_ms(deleted);
        let entry = self.dbs.for_key(db, key).get(key)?;
        // A large value is exempt, because a command may have to skip or delete all its expired fields.
        let can_wait = |at| at > now_ms && crate::value::len(&entry) <= FIELD_EXPIRE_BUDGET;
        let field_ms = next_field_expiry(&entry).map(|at| if can_wait(at) { at.max(batch_ms) } else { at });
        field_ms.into_iter().chain(entry.expiry()).min()
    }

    /// Returns the Unix time in ms before which a key that has just lost `deleted` fields need not be visited
    /// again. A visit costs many times as much as deleting one more field, and reads hide expired fields.
    fn next_batch_ms(&mut self, deleted: usize) -> i64 {
        let end_us = self.field_batch_end_us.max(self.now_ms * 1000) + deleted as i64 * BATCH_US_PER_FIELD;
        self.field_batch_end_us = end_us.min((self.now_ms + BATCH_INTERVAL_MAX_MS) * 1000);
        (self.field_batch_end_us / 1000).max(self.now_ms + BATCH_INTERVAL_MIN_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::expire::tests::run_expire_cycles;
    use crate::keyspace::lru_lfu::{AccessClock, AccessPolicy};
    use crate::keyspace::{LazyFreeHandle, TtlUpdate};
    use crate::value::hash::{FieldTtl, HashLimits};
    use aikv_collections::entry::NewPayload;
    use aikv_sys::util::rng::{Rng, test_seed};
    use std::collections::{BTreeMap, HashMap};

    const START_MS: i64 = 1_767_225_600_000;

    fn keyspace() -> Keyspace {
        let mut ks =
            Keyspace::new(2, AccessClock::new(AccessPolicy::Lru, START_MS), 5, LazyFreeHandle::inline());
        ks.begin(START_MS);
        ks
    }

    fn set(ks: &mut Keyspace, db: usize, name: &[u8], field: &[u8], ttl: FieldTtl) {
        // Database 0 creates listpacks and stand-ins, and database 1 tables.
        let limits = HashLimits { max_listpack_entries: [4, 0][db], max_listpack_value: 64 };
        let change = |entry: &mut Entry| hash::set(entry, &limits, field, b"v", ttl);
        ks.modify_fields(db, HashedKey::new(name), ValueType::Hash, IfMissing::Create, change).unwrap();
    }

    #[test]
    fn unchanged_hash_counts_as_read_of_its_key_only() {
        let mut ks = keyspace();
        set(&mut ks, 0, b"h", b"f", FieldTtl::Clear);
        ks.reads().begin();
        ks.modify_fields(0, HashedKey::new(b"h"), ValueType::Hash, IfMissing::Skip, |_| ()).unwrap();
        assert!(ks.reads().list().unwrap().iter().all(|read| read.key.is_some()));
    }

    /// Fields and their expire times by database and key. String keys are omitted.
    type Model = HashMap<(usize, String), BTreeMap<String, Option<i64>>>;

    fn check(ks: &Keyspace, model: &Model) {
        for db in 0..2 {
            let hashes = ks.db(db).iter().filter(|e| entry_type(e) == ValueType::Hash);
            let mut count = 0;
            for entry in hashes {
                let name = String::from_utf8(entry.key().to_vec()).unwrap();
                let items = hash::view_with_expired(&entry);
                let text =
                    |value: crate::value::ListpackValue<'_>| String::from_utf8(value.to_vec()).unwrap();
                let seen: BTreeMap<_, _> = items.iter().map(|item| (text(item.field), item.expiry)).collect();
                assert_eq!(Some(&seen), model.get(&(db, name)));
                count += 1;
            }
            assert_eq!(count, model.keys().filter(|(d, _)| *d == db).count());
        }
        ks.check_invariants();
    }

    #[test]
    fn random_field_operations_match_model() {
        let mut rng = Rng::from_seed(test_seed());
        let (mut ks, mut model, mut now_ms) = (keyspace(), Model::new(), START_MS);
        for _ in 0..20_000 {
            let (db, name) = (rng.below(2) as usize, format!("k{}", rng.below(20)));
            let field = format!("f{}", rng.below(12));
            let key = HashedKey::new(name.as_bytes());
            let at = now_ms + (1 << rng.below(20));
            let is_string = ks.peek(db, key).is_some_and(|e| entry_type(&e) == ValueType::String);
            match rng.below(12) {
                0..=4 if !is_string => {
                    set(&mut ks, db, name.as_bytes(), field.as_bytes(), FieldTtl::At(at));
                    model.entry((db, name)).or_default().insert(field, Some(at));
                }
                5 if !is_string => {
                    set(&mut ks, db, name.as_bytes(), field.as_bytes(), FieldTtl::Clear);
                    model.entry((db, name)).or_default().insert(field, None);
                }
                6 => {
                    ks.remove(db, key, DeleteReason::User);
                    model.remove(&(db, name));
                }
                7 => {
                    ks.set(db, key, ValueType::String, NewPayload::Int(1), TtlUpdate::Keep);
                    model.remove(&(db, name));
                }
                8 if ks.exists(db, key) => {
                    let (to_db, to_name) = (rng.below(2) as usize, format!("k{}", rng.below(20)));
                    let to = HashedKey::new(to_name.as_bytes());
                    if (to_db, &to_name) == (db, &name) {
                        continue;
                    }
                    let fields = model.get(&(db, name.clone())).cloned();
                    if rng.below(2) == 0 {
                        ks.move_key((db, key), (to_db, to));
                        model.remove(&(db, name));
                    } else {
                        ks.remove(to_db, to, DeleteReason::Server);
                        ks.copy((db, key), (to_db, to));
                    }
                    model.remove(&(to_db, to_name.clone()));
                    model.extend(fields.map(|fields| ((to_db, to_name), fields)));
                }
                9..=11 => {
                    now_ms += BATCH_INTERVAL_MAX_MS + (1 << rng.below(14));
                    ks.begin(now_ms);
                    let is_expired = |at: &Option<i64>| at.is_some_and(|at| at <= now_ms);
                    if rng.below(3) == 0 && model.contains_key(&(db, name.clone())) {
                        // A command accesses a field before active expiry does.
                        ks.expire_fields(db, key, [field.as_bytes()]);
                        let exists = ks.exists(db, key);
                        let fields = model.get_mut(&(db, name)).unwrap();
                        if fields.get(&field).is_some_and(is_expired) {
                            fields.remove(&field);
                        }
                        assert_eq!(exists, !fields.is_empty());
                    }
                    run_expire_cycles(&mut ks);
                    for fields in model.values_mut() {
                        fields.retain(|_, at| !is_expired(at));
                    }
                    model.retain(|_, fields| !fields.is_empty());
                }
                _ => {}
            }
            check(&ks, &model);
        }
        assert!(ks.stats.expired_fields > 1000);
    }

    #[test]
    fn large_hash_expires_over_several_cycles() {
        let mut ks = keyspace();
        ks.changes.subscriptions = Subscribers::PROPAGATION;
        for i in 0..5000 {
            set(&mut ks, 0, b"h", format!("f{i}").as_bytes(), FieldTtl::At(START_MS + 10));
        }
        ks.begin(START_MS + 9);
        run_expire_cycles(&mut ks);
        assert_eq!(ks.db(0).with_volatile_fields(), 1);
        for cycle in 1..=5 {
            // The remaining fields are due in the next millisecond.
            ks.begin(START_MS + 9 + cycle);
            run_expire_cycles(&mut ks);
            assert_eq!(ks.changes.take_implicit_deletes().count(), FIELD_EXPIRE_BUDGET);
        }
        assert_eq!((ks.db(0).len(), ks.db(0).with_volatile_fields()), (0, 0));
        assert_eq!(ks.stats.expired_fields, 5000);
    }

    /// Runs active expiry in each millisecond of a range, counted from `START_MS`.
    fn run_during(ks: &mut Keyspace, range_ms: std::ops::RangeInclusive<i64>) {
        for ms in range_ms {
            ks.begin(START_MS + ms);
            run_expire_cycles(ks);
        }
    }

    #[test]
    fn later_fields_of_small_hash_expire_in_one_batch_and_its_key_on_time() {
        let mut ks = keyspace();
        for (field, ms) in [(b"a", 10), (b"b", 20), (b"c", 30), (b"d", 120)] {
            set(&mut ks, 0, b"h", field, FieldTtl::At(START_MS + ms));
        }
        ks.set_expiry(0, HashedKey::new(b"h"), Some(START_MS + 150));
        for (range_ms, expected) in
            [(1..=10, (1, 0)), (11..=109, (1, 0)), (110..=110, (3, 0)), (111..=150, (3, 1))]
        {
            run_during(&mut ks, range_ms);
            assert_eq!((ks.stats.expired_fields, ks.stats.expired), expected);
        }
    }

    #[test]
    fn batches_grow_under_mass_expiry_up_to_a_limit() {
        let mut ks = keyspace();
        for (i, (field, ms)) in (0..20_000).flat_map(|i| [(i, (b"a", 10)), (i, (b"b", 100))]) {
            set(&mut ks, 0, format!("h{i}").as_bytes(), field, FieldTtl::At(START_MS + ms));
        }
        run_during(&mut ks, 1..=300);
        assert!((20_000..30_000).contains(&ks.stats.expired_fields), "{}", ks.stats.expired_fields);
        run_during(&mut ks, 301..=100 + BATCH_INTERVAL_MAX_MS);
        assert!(ks.db(0).is_empty());
    }

    #[test]
    fn replaced_field_ttls_do_not_accumulate_in_wheel() {
        let mut ks = keyspace();
        for round in 0..20_000 {
            set(&mut ks, 0, b"h", b"f", FieldTtl::Clear);
            set(&mut ks, 0, b"h", b"f", FieldTtl::At(START_MS + 100_000 + round));
            run_expire_cycles(&mut ks);
        }
        let wheel = ks.dbs[0].wheel.as_ref().unwrap();
        assert!(wheel.len() <= 1100, "{} items", wheel.len());
    }
}
