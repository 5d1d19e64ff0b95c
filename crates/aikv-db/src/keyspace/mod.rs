//! The databases: typed access to entries, expiry, eviction and the change log. The keyspace never reads the
//! clock; each execution unit passes its time to [`Keyspace::begin`].

pub mod blessed;
pub mod change_log;
pub mod cold;
mod databases;
pub mod dataset;
mod db;
pub mod defrag;
pub mod evict;
mod expire;
mod expire_window;
mod field_expire;
mod keys;
mod lazy_free;
pub mod listing;
mod load;
pub mod lru_lfu;
pub mod reads;
pub mod room;
mod series;
mod slot_tables;
pub mod snapshot;

use crate::value::cold::{StoredEntry, StoredRef};
use crate::value::{Entry, Object, ValueType};
use crate::value::{entry_type, free_effort_exceeds, memory_bytes, next_field_expiry};
use aikv_collections::dict::{DictMut, DictRef, PREFETCH_BATCH_SIZE};
use aikv_collections::entry::{Mark, NewPayload, Payload};
use aikv_collections::hash::hash_key;
use aikv_config::ClusterVersion;
use aikv_config::Config;
use aikv_sys::util::rng::Rng;
use change_log::{ChangeKind, ChangeLog, KeyspaceEvent, Subscribers, event};
use databases::Databases;
pub use db::Db;
pub use field_expire::{IfMissing, Modified, WrongType};
pub use keys::ScanStep;
use keys::is_hash_in_slots;
pub use lazy_free::LazyFreeHandle;
use listing::ListingState;
use lru_lfu::{AccessClock, AccessPolicy};
use reads::ReadSet;
use snapshot::{Barrier, Snapshots};

/// A key with its precomputed hash.
#[derive(Clone, Copy, Debug)]
pub struct HashedKey<'a> {
    /// The name of the key.
    pub bytes: &'a [u8],
    /// [`hash_key`] of `bytes`.
    pub(crate) hash: u64,
}

impl<'a> HashedKey<'a> {
    /// Hashes a key once, for any number of lookups.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        HashedKey { bytes, hash: hash_key(bytes) }
    }
}

/// How to update a key's TTL when its value is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlUpdate {
    /// Keep the current TTL (KEEPTTL).
    Keep,
    /// Remove the TTL.
    Clear,
    /// Expire at this Unix time in ms.
    At(i64),
}

/// How the keyspace treats expired keys and hash fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpirePolicy {
    /// Delete them on access and in the active expire cycle.
    Active,
    /// Delete them only on access.
    LazyOnly,
    /// Treat them as missing, but do not delete them. Used while writes are paused. Also used on a replica,
    /// because the primary decides when to delete them.
    Hide,
    /// Treat them as live. Used when applying an AOF or a replication stream, which contains the deletions.
    Ignore,
}

impl ExpirePolicy {
    /// Returns true if accessing an expired key deletes it.
    pub fn deletes_on_access(self) -> bool {
        matches!(self, ExpirePolicy::Active | ExpirePolicy::LazyOnly)
    }
}

/// The `lazyfree-lazy-*` options, which select the values that are freed on the background thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LazyFreeOptions {
    /// `lazyfree-lazy-eviction`.
    pub(crate) eviction: bool,
    /// `lazyfree-lazy-expire`.
    pub(crate) expire: bool,
    /// `lazyfree-lazy-server-del`: keys that a command deletes as a side effect.
    pub server_del: bool,
    /// `lazyfree-lazy-user-del`: values deleted by DEL.
    pub(crate) user_del: bool,
}

impl LazyFreeOptions {
    /// Reads the `lazyfree-lazy-*` options.
    pub fn from_config(config: &Config) -> LazyFreeOptions {
        LazyFreeOptions {
            eviction: config.lazyfree_lazy_eviction,
            expire: config.lazyfree_lazy_expire,
            server_del: config.lazyfree_lazy_server_del,
            user_del: config.lazyfree_lazy_user_del,
        }
    }
}

/// Keyspace counters reported by INFO.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceStats {
    /// Reads that found their key (`keyspace_hits`).
    pub hits: u64,
    /// Reads that did not find their key (`keyspace_misses`).
    pub misses: u64,
    /// Keys deleted because they expired (`expired_keys`).
    pub expired: u64,
    /// Hash fields and set members deleted because they expired (`expired_subkeys`).
    pub expired_fields: u64,
    /// Keys evicted because of `maxmemory` (`evicted_keys`).
    pub evicted: u64,
    /// The parts of `evicted`, by the number of the database.
    pub evicted_by_db: std::collections::BTreeMap<usize, u64>,
    /// Microseconds spent on active expiry.
    pub expire_us: u64,
    /// Active expire cycles that ran out of budget (`expired_time_cap_reached_count`).
    pub expire_cap_reached: u64,
}

/// All databases of a server, with their expiry, eviction and change-tracking state.
pub struct Keyspace {
    dbs: Databases,
    /// The changes made by the current execution unit.
    pub changes: ChangeLog,
    /// The counters for INFO.
    pub stats: KeyspaceStats,
    /// Computes the LRU or LFU field of entries.
    pub access: AccessClock,
    /// Seeded, so that runs are reproducible.
    pub rng: Rng,
    /// How expired keys are currently treated.
    pub expire_policy: ExpirePolicy,
    /// The version whose writes all copies of this keyspace can apply.
    pub cluster_version: ClusterVersion,
    /// True if propagated writes are also copied into Raft entries.
    pub has_raft_log: bool,
    /// Whether lookups update the LRU or LFU field of an entry.
    pub touch_on_access: bool,
    /// True while a fork child shares the keyspace's memory. Reads then leave the LRU or LFU field unchanged,
    /// because updating it would make the kernel copy the page.
    pub has_fork_child: bool,
    /// Which values are freed on the background thread.
    pub lazy_free: LazyFreeOptions,
    /// List elements of at least this many bytes get a plain node (for tests). If the value is 0, only
    /// elements above the node size limit get a plain node.
    pub list_plain_threshold: usize,
    /// Hash slots whose keys are stored but invisible to clients. Such a slot is being imported or already
    /// belongs to another shard.
    invisible_slots: Option<Box<[bool]>>,
    /// Hash slots in the cutover of an export, which ends only if nothing is written to them.
    paused_slots: Option<Box<[bool]>>,
    /// The invisible and the paused slots. Their keys are neither actively expired nor evicted.
    pinned_slots: Option<Box<[bool]>>,
    /// `None` unless this server is exporting slots.
    linked_writes: Option<series::LinkedWrites>,
    free_thread: LazyFreeHandle,
    pool: evict::EvictionPool,
    snapshots: Snapshots,
    listing: ListingState,
    cold: Box<cold::ColdState>,
    uses_cold_values: bool,
    has_held_keys: bool,
    /// Unix time in µs. Moves ahead with each field that expires; see [`Keyspace::next_batch_ms`].
    field_batch_end_us: i64,
    now_ms: i64,
    /// The argument of the last [`Keyspace::begin`].
    local_ms: i64,
}

/// With lazy free enabled, a value is freed in the background if its free effort (roughly its number of
/// allocations) exceeds this. Matches `LAZYFREE_THRESHOLD` in Redis.
const LAZY_FREE_THRESHOLD: usize = 64;
/// A value whose free effort exceeds this is always freed in the background, regardless of the options, so
/// that freeing it does not block clients.
const MAX_SYNC_FREE_EFFORT: usize = 1024;
/// So is a blob above this size, whose pages the allocator returns to the kernel at once.
const MAX_SYNC_FREE_BYTES: usize = 8 << 20;

impl Keyspace {
    /// Creates a keyspace with `databases` empty databases.
    pub fn new(databases: usize, access: AccessClock, seed: u64, free_thread: LazyFreeHandle) -> Self {
        Keyspace {
            dbs: Databases::new(databases),
            changes: ChangeLog::default(),
            stats: KeyspaceStats::default(),
            access,
            rng: Rng::from_seed(seed),
            expire_policy: ExpirePolicy::Active,
            cluster_version: ClusterVersion::STANDALONE,
            has_raft_log: false,
            touch_on_access: true,
            has_fork_child: false,
            lazy_free: LazyFreeOptions::default(),
            list_plain_threshold: 0,
            invisible_slots: None,
            paused_slots: None,
            pinned_slots: None,
            linked_writes: None,
            cold: cold::ColdState::new(free_thread.pool_host()),
            uses_cold_values: false,
            has_held_keys: false,
            field_batch_end_us: 0,
            snapshots: Snapshots::new(free_thread.pool_host().has_threads()),
            listing: ListingState::default(),
            free_thread,
            pool: evict::EvictionPool::default(),
            now_ms: 0,
            local_ms: 0,
        }
    }

    /// Creates an empty keyspace with as many databases as this one, in which keys do not expire.
    pub fn new_temp(&self, config: &Config, wall_ms: i64) -> Box<Keyspace> {
        let access = AccessClock::new(AccessPolicy::from_config(config), wall_ms);
        // This keyspace only receives inserts, so it needs no lazy-free thread.
        let free_thread = LazyFreeHandle::inline();
        let seed = aikv_sys::process::os_random_u64();
        let mut temp_keyspace = Keyspace::new(self.databases(), access, seed, free_thread);
        temp_keyspace.expire_policy = ExpirePolicy::Ignore;
        temp_keyspace.cold = self.cold.for_temp_keyspace();
        temp_keyspace.begin(wall_ms);
        Box::new(temp_keyspace)
    }

    /// Starts an execution unit. All of its commands see `now_ms` (Unix time in ms) as the current time.
    #[inline]
    pub fn begin(&mut self, now_ms: i64) {
        // Most units start in the same millisecond as the previous one, and can skip the divisions.
        if now_ms != self.local_ms && now_ms / 1000 != self.local_ms / 1000 {
            self.access.set_now(now_ms);
            self.snapshots.set_now(now_ms);
        }
        (self.now_ms, self.local_ms) = (now_ms, now_ms);
    }

    /// Makes the current unit decide by the clock of another server what has expired. The unit must not
    /// write. Access times keep following the local clock.
    pub fn use_remote_time(&mut self, now_ms: i64) {
        self.now_ms = now_ms;
    }

    /// Returns the time of the current execution unit as Unix time in ms.
    #[inline]
    pub fn now_ms(&self) -> i64 {
        self.now_ms
    }

    /// Returns the cutoff for expiry: a key or hash field has expired if its expire time is at or before the
    /// cutoff. Under [`ExpirePolicy::Ignore`] this is `i64::MIN`, so no key expires during an AOF replay, no
    /// matter how old the AOF is.
    #[inline]
    pub fn expiry_cutoff_ms(&self) -> i64 {
        if self.expire_policy == ExpirePolicy::Ignore { i64::MIN } else { self.now_ms }
    }

    /// Returns the policy for one key. A command can reach a paused slot without naming a key, as SCAN does.
    #[inline(always)]
    fn expire_policy_for(&self, key: HashedKey<'_>) -> ExpirePolicy {
        if is_hash_in_slots(&self.paused_slots, key.hash) { ExpirePolicy::Hide } else { self.expire_policy }
    }

    /// Returns true if setting this expire time should delete the key or field immediately. A replica leaves
    /// the deletion to its primary.
    pub fn should_expire_now(&self, at_ms: i64) -> bool {
        at_ms <= self.now_ms && self.expire_policy.deletes_on_access()
    }

    /// Returns the number of databases.
    pub fn databases(&self) -> usize {
        self.dbs.len()
    }

    /// Returns a database. `db` must be less than [`Keyspace::databases`].
    pub fn db(&self, db: usize) -> &Db {
        &self.dbs[db]
    }

    /// Returns a database for operations on entire hash slots.
    pub fn db_mut(&mut self, db: usize) -> &mut Db {
        &mut self.dbs[db]
    }

    /// Pre-sizes a database that has never held keys.
    pub fn reserve(&mut self, db: usize, keys: usize) {
        self.dbs[db].reserve(keys);
    }

    /// Prefetches up to [`PREFETCH_BATCH_SIZE`] keys, each given as a database index and a hash. Returns the
    /// entry that probably matches each hash. The key bytes have not been compared, so use these entries only
    /// for further prefetching. They may be cold.
    #[inline(always)]
    pub fn prefetch(
        &self,
        keys: impl Iterator<Item = (usize, u64)> + Clone,
    ) -> [Option<DictRef<'_, Entry>>; PREFETCH_BATCH_SIZE] {
        let dbs = self.dbs.for_prefetch();
        Db::prefetch(keys.map(move |(db, hash)| (&dbs[db], hash)))
    }

    /// Prefetches the memory needed to insert a new key.
    #[inline]
    pub fn prefetch_insertion(&self, db: usize, hash: u64) {
        self.dbs.for_prefetch()[db].prefetch_insertion(hash);
    }

    // ---- lookups ----

    /// Returns the record of what the running unit has read.
    #[inline]
    pub fn reads(&mut self) -> &mut ReadSet {
        &mut self.dbs.reads
    }

    /// Looks up a key for reading, like `lookupKeyRead` in Redis. Counts a hit or miss, updates the LRU or
    /// LFU field, thaws a cold value, and records a `keymiss` event on a miss.
    #[inline]
    pub fn read(&mut self, db: usize, key: HashedKey<'_>) -> Option<DictRef<'_, Entry>> {
        self.read_as(db, key, LookupMode::Full).map(DictMut::into_ref)
    }

    /// Like [`Keyspace::read`], for a command that counts as a read but may modify the value (XACK, PFCOUNT).
    pub fn read_mut(&mut self, db: usize, key: HashedKey<'_>) -> Option<DictMut<'_, Entry>> {
        self.dbs.for_key_mut(db, key).before_change(key, Barrier::ReadMut);
        self.read_as(db, key, LookupMode::Full)
    }

    /// Like [`Keyspace::read`], but leaves the entry unchanged (TTL, TYPE, EXISTS).
    pub fn read_untouched(&mut self, db: usize, key: HashedKey<'_>) -> Option<StoredRef<'_>> {
        self.read_as(db, key, LookupMode::NoTouch).map(|entry| StoredEntry::new(entry.into_ref()))
    }

    /// Like [`Keyspace::read_untouched`], but also records no `keymiss` event (OBJECT).
    pub fn inspect(&mut self, db: usize, key: HashedKey<'_>) -> Option<StoredRef<'_>> {
        self.read_as(db, key, LookupMode::Quiet).map(|entry| StoredEntry::new(entry.into_ref()))
    }

    #[inline]
    fn read_as(&mut self, db: usize, key: HashedKey<'_>, mode: LookupMode) -> Option<DictMut<'_, Entry>> {
        let touch_on_access = self.touch_on_access && !self.has_fork_child && mode == LookupMode::Full;
        let (cutoff_ms, policy) = (self.expiry_cutoff_ms(), self.expire_policy_for(key));
        match self.dbs.for_key_mut(db, key).lookup_for_read(key, cutoff_ms, policy) {
            db::EntryLookup::Found(mut entry) => {
                self.stats.hits += 1;
                if mode == LookupMode::Full {
                    self.cold.on_access(db, &mut entry);
                }
                if touch_on_access {
                    let old = entry.clock();
                    set_clock(&mut entry, old, self.access.after_read(old, &mut self.rng));
                }
                return Some(entry);
            }
            db::EntryLookup::Expired(entry) => {
                record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
                free_entry(&self.free_thread, entry, self.lazy_free.expire);
            }
            db::EntryLookup::Missing => {}
        }
        self.stats.misses += 1;
        if mode != LookupMode::Quiet {
            self.changes.record(db, key.bytes, event::KEY_MISS, ChangeKind::EventOnly);
        }
        None
    }

    /// Looks up a key for writing, like `lookupKeyWrite` in Redis. Does not count a hit or miss.
    #[inline]
    pub fn write(&mut self, db: usize, key: HashedKey<'_>) -> Option<DictMut<'_, Entry>> {
        self.write_with(db, key, |cold, entry| cold.on_access(db, entry))
    }

    /// Like [`Keyspace::write`], for a command that does not need the value. A cold value stays cold.
    pub fn touch(&mut self, db: usize, key: HashedKey<'_>) -> Option<StoredRef<'_>> {
        self.write_with(db, key, |_, _| {}).map(|entry| StoredEntry::new(entry.into_ref()))
    }

    #[inline(always)]
    fn write_with(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        prepare: impl FnOnce(&mut cold::ColdState, &mut Entry),
    ) -> Option<DictMut<'_, Entry>> {
        let (touch_on_access, cutoff_ms) = (self.touch_on_access, self.expiry_cutoff_ms());
        let policy = self.expire_policy_for(key);
        match self.dbs.for_key_mut(db, key).lookup(key, cutoff_ms, policy) {
            db::EntryLookup::Found(mut entry) => {
                prepare(&mut self.cold, &mut entry);
                if touch_on_access {
                    let old = entry.clock();
                    set_clock(&mut entry, old, self.access.after_write(old, &mut self.rng));
                }
                Some(entry)
            }
            db::EntryLookup::Expired(entry) => {
                record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
                free_entry(&self.free_thread, entry, self.lazy_free.expire);
                None
            }
            db::EntryLookup::Missing => None,
        }
    }

    /// Looks up a key without any side effects. Returns `None` if it has expired.
    pub fn peek(&self, db: usize, key: HashedKey<'_>) -> Option<StoredRef<'_>> {
        let cutoff_ms = self.expiry_cutoff_ms();
        self.dbs.for_key(db, key).find(key).filter(|e| e.expiry().is_none_or(|t| t > cutoff_ms))
    }

    /// Returns true if the key is still stored but has expired. WATCH needs this distinction.
    pub fn is_expired(&self, db: usize, key: HashedKey<'_>) -> bool {
        let cutoff_ms = self.expiry_cutoff_ms();
        self.dbs.for_key(db, key).get(key).is_some_and(|e| e.expiry().is_some_and(|t| t <= cutoff_ms))
    }

    /// Returns true if the key exists. May delete an expired key, but does not count a hit or miss.
    pub fn exists(&mut self, db: usize, key: HashedKey<'_>) -> bool {
        let touch_on_access = std::mem::replace(&mut self.touch_on_access, false);
        let found = self.touch(db, key).is_some();
        self.touch_on_access = touch_on_access;
        found
    }

    // ---- writes ----

    /// Creates a key or replaces its value. Returns true if the key existed. The caller must record the
    /// change.
    #[inline]
    pub fn set(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        new_kind: ValueType,
        payload: NewPayload<'_, Object>,
        ttl: TtlUpdate,
    ) -> bool {
        let old_kind = self.update(db, key, new_kind, payload, ttl);
        if old_kind.is_some() && self.has_overwrite_subscribers() {
            self.record_overwrite(db, key, old_kind);
        }
        old_kind.is_some()
    }

    /// Like [`Keyspace::set`], but records no `overwritten` or `type_changed` event. Used by commands that
    /// modify a value instead of overwriting it. Returns the type of the old value.
    #[inline]
    pub fn update(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        new_kind: ValueType,
        payload: NewPayload<'_, Object>,
        ttl: TtlUpdate,
    ) -> Option<ValueType> {
        let (now_ms, cutoff_ms) = (self.now_ms, self.expiry_cutoff_ms());
        let mut payload = Some(payload);
        let mut take_payload = || payload.take().expect("payload must be used only once");
        let database = self.dbs.open(db);
        let (mut field_expiry, mut old_labels) = ((None, None), None);
        // Look up with `ExpirePolicy::Active`, so that an expired key is removed even if the current policy
        // would only hide it.
        let found = match database.lookup(key, cutoff_ms, ExpirePolicy::Active) {
            db::EntryLookup::Found(mut entry) => {
                let clock = self.access.after_write(entry.clock(), &mut self.rng);
                entry.set_clock(clock);
                entry.set_mark(Mark::New);
                let old_kind = entry_type(&entry);
                if new_kind == ValueType::String && old_kind == ValueType::String && !is_huge_blob(&entry) {
                    crate::value::string::set(&mut entry, take_payload());
                } else {
                    let is_big = is_freed_in_background(&entry, self.lazy_free.server_del);
                    let bytes = if is_big { memory_bytes(&entry) } else { 0 };
                    field_expiry.0 = next_field_expiry(&entry);
                    old_labels = series::copy_labels(&entry);
                    let old = entry.replace_payload(new_kind.tag(), take_payload());
                    field_expiry.1 = next_field_expiry(&entry);
                    crate::value::string::clear_modified_flag(&mut entry);
                    if is_big {
                        self.free_thread.drop_measured(Box::new(old), bytes);
                    }
                }
                let old = entry.expiry();
                match ttl {
                    TtlUpdate::Clear if old.is_some() => entry.set_expiry(None),
                    TtlUpdate::At(at) => entry.set_expiry(Some(at)),
                    TtlUpdate::Keep | TtlUpdate::Clear => {}
                }
                Some((old_kind, old))
            }
            db::EntryLookup::Expired(entry) => {
                record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
                free_entry(&self.free_thread, entry, self.lazy_free.expire);
                None
            }
            db::EntryLookup::Missing => None,
        };
        if let Some((old_kind, old)) = found {
            if let Some(labels) = old_labels {
                database.labels.remove(key.hash, labels.view());
            }
            database.update_field_expiry(key.hash, field_expiry.0, field_expiry.1, now_ms);
            match ttl {
                TtlUpdate::At(at) => database.update_key_expiry(key.hash, old, Some(at), now_ms),
                TtlUpdate::Clear => database.update_key_expiry(key.hash, old, None, now_ms),
                TtlUpdate::Keep => {}
            }
            return Some(old_kind);
        }
        let expiry = match ttl {
            TtlUpdate::At(at) => Some(at),
            TtlUpdate::Keep | TtlUpdate::Clear => None,
        };
        let payload = take_payload();
        self.insert(db, key, new_kind, payload, expiry);
        None
    }

    /// Adds a key that must not exist yet.
    pub fn insert(
        &mut self,
        db: usize,
        key: HashedKey<'_>,
        new_kind: ValueType,
        payload: NewPayload<'_, Object>,
        expiry: Option<i64>,
    ) -> DictMut<'_, Entry> {
        let mut entry = Entry::new(key.bytes, new_kind.tag(), payload, expiry);
        entry.set_clock(self.access.initial());
        self.insert_entry(db, key.hash, entry)
    }

    /// Adds an entry whose key must not exist yet, and records a `new` event.
    fn insert_entry(&mut self, db: usize, hash: u64, entry: Entry) -> DictMut<'_, Entry> {
        self.remove_hidden_entry(db, HashedKey { bytes: entry.key(), hash });
        self.changes.record(db, entry.key(), event::NEW, ChangeKind::EventOnly);
        self.has_held_keys = true;
        let now_ms = self.now_ms;
        self.dbs.open(db).insert(hash, entry, now_ms)
    }

    /// Under `ExpirePolicy::Hide`, an expired entry may still be stored under `key`. Deletes that entry, so
    /// that the key can be inserted.
    fn remove_hidden_entry(&mut self, db: usize, key: HashedKey<'_>) {
        if self.expire_policy_for(key) == ExpirePolicy::Hide
            && let Some(old) = self.dbs.for_key_mut(db, key).remove(key)
        {
            record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &old);
        }
    }

    /// Deletes a key and returns true if it existed. The caller must record the change.
    pub fn remove(&mut self, db: usize, key: HashedKey<'_>, reason: DeleteReason) -> bool {
        let Some(entry) = self.take(db, key) else { return false };
        let lazy = match reason {
            DeleteReason::User => self.lazy_free.user_del,
            DeleteReason::Server => self.lazy_free.server_del,
            DeleteReason::Expired => self.lazy_free.expire,
            DeleteReason::Unlink => true,
        };
        free_entry(&self.free_thread, entry, lazy);
        true
    }

    /// Returns the command that propagates the deletion of an expired key: DEL or UNLINK.
    pub fn expire_command(&self) -> &'static [u8] {
        removal_command(self.lazy_free.expire)
    }

    /// Removes and returns an entry. Returns `None` if the key is missing or has expired.
    fn take(&mut self, db: usize, key: HashedKey<'_>) -> Option<Entry> {
        if self.expire_policy_for(key) == ExpirePolicy::Hide && !self.exists(db, key) {
            return None;
        }
        let cutoff_ms = self.expiry_cutoff_ms();
        let entry = self.dbs.for_key_mut(db, key).remove(key)?;
        if entry.expiry().is_some_and(|at| at <= cutoff_ms) {
            record_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
            free_entry(&self.free_thread, entry, self.lazy_free.expire);
            return None;
        }
        Some(entry)
    }

    /// Sets or clears the expire time of a key, which must exist. The caller must record the change.
    pub fn set_expiry(&mut self, db: usize, key: HashedKey<'_>, expiry: Option<i64>) {
        let now_ms = self.now_ms;
        let database = self.dbs.open(db);
        let mut entry = database.get_mut(key).expect("key must exist");
        let old = entry.expiry();
        entry.set_expiry(expiry);
        drop(entry);
        database.update_key_expiry(key.hash, old, expiry, now_ms);
    }

    // ---- recording changes ----

    /// Records a write and increments the dirty counter. WATCH, tracking, keyspace notifications, blocked
    /// clients and propagation all depend on this call.
    #[inline]
    pub fn record_write(&mut self, db: usize, key: &[u8], event: KeyspaceEvent) {
        self.changes.add_dirty(1);
        self.changes.record(db, key, event, ChangeKind::Modified);
    }

    /// Like [`Keyspace::record_write`], for a write that has changed only the expire time or the blessing.
    pub fn record_expiry_write(&mut self, db: usize, key: &[u8], event: KeyspaceEvent) {
        self.changes.add_dirty(1);
        self.changes.record(db, key, event, ChangeKind::ExpireTime);
    }

    /// Records a write and adds `count` to the dirty counter. `count` may be 0. It is typically the number of
    /// elements that were changed.
    #[inline]
    pub fn record_writes(&mut self, db: usize, key: &[u8], event: KeyspaceEvent, count: usize) {
        self.changes.add_dirty(count);
        self.changes.record(db, key, event, ChangeKind::Modified);
    }

    /// Records an additional key that a write modified, such as the destination of RENAME. Does not increment
    /// the dirty counter, because the write was already counted.
    pub fn record_related_write(&mut self, db: usize, key: &[u8], event: KeyspaceEvent) {
        self.changes.record(db, key, event, ChangeKind::Modified);
    }

    /// Records an additional keyspace event for a write that was already recorded.
    pub fn record_event(&mut self, db: usize, key: &[u8], event: KeyspaceEvent) {
        self.changes.record(db, key, event, ChangeKind::EventOnly);
    }

    #[inline]
    fn has_overwrite_subscribers(&self) -> bool {
        let classes = change_log::EventClass::OVERWRITTEN | change_log::EventClass::TYPE_CHANGED;
        self.changes.subscriptions.intersects(Subscribers::of_events(classes))
    }

    /// Returns the type of a key that is about to be replaced, for [`Keyspace::record_overwrite`]. Returns
    /// `None` without a lookup if the `overwritten` and `type_changed` events have no subscriber.
    pub fn type_before_overwrite(&self, db: usize, key: HashedKey<'_>) -> Option<ValueType> {
        self.has_overwrite_subscribers().then(|| self.peek(db, key)).flatten().map(|entry| entry.value_type())
    }

    /// Records the `overwritten` event for a key whose value was replaced, and also `type_changed` if the new
    /// type differs from `old_kind`. Does nothing if `old_kind` is `None`.
    pub fn record_overwrite(&mut self, db: usize, key: HashedKey<'_>, old_kind: Option<ValueType>) {
        let Some(old_kind) = old_kind else { return };
        self.record_event(db, key.bytes, event::OVERWRITTEN);
        if self.dbs.for_key(db, key).get(key).is_some_and(|entry| entry_type(&entry) != old_kind) {
            self.record_event(db, key.bytes, event::TYPE_CHANGED);
        }
    }

    /// Records an event for hash fields. Call this after recording the event for their key.
    #[inline]
    pub fn record_field_event<'a>(
        &mut self,
        db: usize,
        key: &[u8],
        event: KeyspaceEvent,
        fields: impl IntoIterator<Item = &'a [u8]>,
    ) {
        self.changes.record_fields(db, key, event, fields);
    }

    /// Adds `count` to the dirty counter for writes that name no single key, such as a flush or a new index.
    /// The running command is then propagated, and the next save point applies. Notifies no client.
    pub fn record_keyless_writes(&mut self, count: usize) {
        self.changes.add_dirty(count);
    }

    /// Like [`Keyspace::record_writes`], without a keyspace event.
    pub fn record_silent_writes(&mut self, db: usize, key: &[u8], count: usize) {
        self.changes.add_dirty(count);
        self.changes.record(db, key, event::NONE, ChangeKind::Silent);
    }

    /// Records `count` changes to metadata, such as a consumer group. These changes do not affect WATCH or
    /// tracking.
    pub fn record_metadata_writes(&mut self, db: usize, key: &[u8], count: usize) {
        if count > 0 {
            self.changes.add_dirty(count);
            self.changes.record(db, key, event::NONE, ChangeKind::MetadataOnly);
        }
    }

    /// Drops flushed or replaced databases on the background thread.
    pub fn drop_databases(&self, databases: Vec<Db>) {
        let weight = databases.iter().map(Db::len).sum();
        self.drop_later(Box::new(databases), weight);
    }

    /// Drops `garbage` on the background thread. `weight` is its free effort, which is roughly its number of
    /// allocations.
    pub fn drop_later(&self, garbage: Box<dyn std::any::Any + Send>, weight: usize) {
        self.free_thread.drop_later(garbage, weight);
    }

    /// Returns the handle to the lazy-free thread.
    pub fn free_thread(&self) -> &LazyFreeHandle {
        &self.free_thread
    }

    /// Replaces the lazy-free handle and returns the old one. A fork child needs this, because the lazy-free
    /// thread does not exist in the child.
    pub fn replace_free_thread(&mut self, free_thread: LazyFreeHandle) -> LazyFreeHandle {
        std::mem::replace(&mut self.free_thread, free_thread)
    }

    /// Leaks all databases just before the process exits. The kernel reclaims the memory faster than freeing
    /// each key would.
    pub fn leak_on_exit(&mut self) {
        std::mem::forget(std::mem::replace(&mut self.dbs, Databases::new(1)));
    }

    /// Checks the key counts. Runs after execution units in tests and debug builds.
    pub fn check_invariants(&self) {
        for database in self.dbs.iter() {
            database.check_invariants();
        }
    }

    /// Returns the number of keys in all databases.
    pub fn total_keys(&self) -> usize {
        self.dbs.total_keys()
    }

    /// Returns true if writes are being propagated.
    #[inline]
    pub fn is_propagating(&self) -> bool {
        self.changes.subscriptions.contains(Subscribers::PROPAGATION)
    }
}

/// The reason for a deletion, which determines whether the value is freed in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteReason {
    /// DEL. Follows `lazyfree-lazy-user-del`.
    User,
    /// A side effect of another command. Follows `lazyfree-lazy-server-del`.
    Server,
    /// Expiry detected by a command. Follows `lazyfree-lazy-expire`.
    Expired,
    /// UNLINK. Always uses lazy free.
    Unlink,
}

/// The side effects of a read in addition to counting a hit or miss.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupMode {
    /// Updates the LRU or LFU field and thaws the value on a hit, and records a `keymiss` event on a miss.
    Full,
    /// Only records a `keymiss` event on a miss.
    NoTouch,
    /// No other side effects.
    Quiet,
}

#[inline]
fn set_clock(entry: &mut Entry, old: u32, new: u32) {
    if new != old {
        entry.set_clock(new);
    }
}

#[inline]
fn is_huge_blob(entry: &Entry) -> bool {
    !entry.is_cold() && matches!(entry.payload(), Payload::Blob(blob) if blob.len() > MAX_SYNC_FREE_BYTES)
}

/// Returns true if `lazy` is set and the value is large enough to benefit from the background thread. Even
/// without `lazy`, returns true if freeing the value would take long enough to block clients.
fn is_freed_in_background(entry: &Entry, lazy: bool) -> bool {
    let max_effort = if lazy { LAZY_FREE_THRESHOLD } else { MAX_SYNC_FREE_EFFORT };
    free_effort_exceeds(entry, max_effort) || is_huge_blob(entry)
}

fn free_entry(free_thread: &LazyFreeHandle, entry: Entry, lazy: bool) {
    if is_freed_in_background(&entry, lazy) {
        let bytes = memory_bytes(&entry);
        free_thread.drop_measured(Box::new(entry), bytes);
    }
}

/// Counts an expired key, queues its deletion for propagation and records the `expired` event.
fn record_expired(
    stats: &mut KeyspaceStats,
    changes: &mut ChangeLog,
    lazy_free: LazyFreeOptions,
    db: usize,
    entry: &Entry,
) {
    stats.expired += 1;
    changes.record_removal(db, entry.key(), removal_command(lazy_free.expire));
    changes.record(db, entry.key(), event::EXPIRED, ChangeKind::Expired);
}

/// Returns the command that propagates a deletion caused by expiry or eviction.
fn removal_command(lazy: bool) -> &'static [u8] {
    if lazy { b"UNLINK" } else { b"DEL" }
}
