//! The databases: typed access to entries, expiry, eviction and the change log. It knows no client, no
//! command and no clock: the unit's time is handed in by [`Keyspace::begin`].

pub mod access;
mod adopt;
pub mod change;
mod db;
pub mod evict;
mod expire;
mod horizon;
mod keys;
mod parts;
pub mod relocate;
mod tables;

use crate::collections::dict::{LOOKUPS_AHEAD, Mut, Ref};
use crate::collections::entry::NewPayload;
use crate::collections::hash::hash_key;
use crate::config::Config;
use crate::sys::background::Background;
use crate::util::rng::Rng;
use crate::value::{Entry, Kind, Object};
use crate::value::{has_more_parts, kind, memory_bytes, next_part_expiry};
use access::AccessClock;
use change::{ChangeLog, Effect, Event, event};
pub use db::Db;
pub use tables::Table;

/// A key and its hash.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    /// The key.
    pub bytes: &'a [u8],
    /// [`hash_key`] of it.
    pub hash: u64,
}

impl<'a> Key<'a> {
    /// Hashes a key.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Key { bytes, hash: hash_key(bytes) }
    }
}

/// What becomes of a key's expiry when its value is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// It stays.
    Keep,
    /// It goes.
    Clear,
    /// It is set, in milliseconds since 1970.
    At(i64),
}

/// What becomes of keys whose time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// They are removed when found or when due.
    Remove,
    /// They are removed when found.
    WhenFound,
    /// They are hidden but stay (writes are paused, or somebody else decides).
    Hide,
    /// They are as alive as others: a log is replayed, in which their removal comes by itself.
    Ignore,
}

impl Expiry {
    /// Whether keys that are found to be over are removed.
    pub fn removes_found(self) -> bool {
        matches!(self, Expiry::Remove | Expiry::WhenFound)
    }
}

/// Which frees are handed to the background thread: the `lazyfree-lazy-...` options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LazyFree {
    /// Evicted keys.
    pub eviction: bool,
    /// Expired keys.
    pub expire: bool,
    /// Values overwritten or removed as a side effect.
    pub server_del: bool,
    /// DEL.
    pub user_del: bool,
}

impl LazyFree {
    /// As the options say.
    pub fn from_config(config: &Config) -> LazyFree {
        LazyFree {
            eviction: config.lazyfree_lazy_eviction,
            expire: config.lazyfree_lazy_expire,
            server_del: config.lazyfree_lazy_server_del,
            user_del: config.lazyfree_lazy_user_del,
        }
    }
}

/// Counters that INFO shows.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyspaceStats {
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Keys removed because their time was over.
    pub expired: u64,
    /// Fields of hashes removed because their time was over.
    pub expired_parts: u64,
    /// Keys removed to make room.
    pub evicted: u64,
    /// Microseconds spent on active expiry.
    pub expire_us: u64,
    /// Turns of active expiry that ended at their budget.
    pub expire_cap_reached: u64,
}

/// All databases of a server.
pub struct Keyspace {
    dbs: Vec<Db>,
    /// What changed in this unit.
    pub changes: ChangeLog,
    /// Counters.
    pub stats: KeyspaceStats,
    /// Ages entries.
    pub access: AccessClock,
    /// Random choices; seeded, so that runs can be repeated.
    pub rng: Rng,
    /// What becomes of keys whose time is over.
    pub expiry: Expiry,
    /// Whether reads update access clocks.
    pub touching: bool,
    /// Which frees go to the background thread.
    pub lazy_free: LazyFree,
    /// Bytes from which on an element of a list gets a node of its own (for tests); 0: when it fills one.
    pub list_plain_from: usize,
    /// Slots whose keys are there and not shown: they come from another shard, or are its already. Their keys
    /// do not go by themselves either.
    hidden: Option<Box<[bool]>>,
    background: Background,
    pool: evict::Pool,
    now_ms: i64,
}

/// A value with more parts than this is freed in the background where that is wanted.
const LAZY_FREE_PARTS: usize = 64;
/// A value with more parts than this is freed in the background whatever the options say: nobody is to wait
/// for it.
const FREE_PARTS_MAX: usize = 1024;

impl Keyspace {
    /// `databases` empty databases.
    pub fn new(databases: usize, access: AccessClock, seed: u64, background: Background) -> Self {
        Keyspace {
            dbs: (0..databases).map(|_| Db::default()).collect(),
            changes: ChangeLog::default(),
            stats: KeyspaceStats::default(),
            access,
            rng: Rng::from_seed(seed),
            expiry: Expiry::Remove,
            touching: true,
            lazy_free: LazyFree::default(),
            list_plain_from: 0,
            hidden: None,
            background,
            pool: evict::Pool::default(),
            now_ms: 0,
        }
    }

    /// Begins a unit: one `now` for all its commands, in milliseconds since 1970.
    #[inline]
    pub fn begin(&mut self, now_ms: i64) {
        if now_ms / 1000 != self.now_ms / 1000 {
            self.access.set_now(now_ms);
        }
        self.now_ms = now_ms;
    }

    /// The unit's time.
    #[inline]
    pub fn now_ms(&self) -> i64 {
        self.now_ms
    }

    /// What has a deadline up to this time is over: keys, and fields of hashes. While a log is replayed
    /// nothing is, however late it has become; see [`Expiry::Ignore`].
    #[inline]
    pub fn over_ms(&self) -> i64 {
        if self.expiry == Expiry::Ignore { i64::MIN } else { self.now_ms }
    }

    /// Whether what is given this deadline now is removed at once. A replica leaves that to its primary.
    pub fn is_past(&self, at_ms: i64) -> bool {
        at_ms <= self.now_ms && self.expiry.removes_found()
    }

    /// Number of databases.
    pub fn databases(&self) -> usize {
        self.dbs.len()
    }

    /// One database.
    pub fn db(&self, db: usize) -> &Db {
        &self.dbs[db]
    }

    /// One database, for what concerns its slots only.
    pub fn db_mut(&mut self, db: usize) -> &mut Db {
        &mut self.dbs[db]
    }

    /// Makes room for so many keys in a database that has held none.
    pub fn expect(&mut self, db: usize, keys: usize) {
        self.dbs[db].expect(keys);
    }

    /// Brings the memory of up to [`LOOKUPS_AHEAD`] keys, each a database and a hash, into the cache. Gives
    /// the entries that are most likely meant: good for fetching more, and for nothing else.
    #[inline(always)]
    pub fn prefetch(
        &self,
        keys: impl Iterator<Item = (usize, u64)> + Clone,
    ) -> [Option<Ref<'_, Entry>>; LOOKUPS_AHEAD] {
        Db::prefetch(keys.map(|(db, hash)| (&self.dbs[db], hash)))
    }

    /// Brings the memory that a key which is not there yet will touch into the cache.
    #[inline]
    pub fn prefetch_insertion(&self, db: usize, hash: u64) {
        self.dbs[db].prefetch_insertion(hash);
    }

    // ---- looking up ----

    /// The entry for reading: counts a hit or miss, ages the entry, and gives the miss event.
    #[inline]
    pub fn read(&mut self, db: usize, key: Key<'_>) -> Option<Mut<'_, Entry>> {
        self.read_as(db, key, Trace::Full)
    }

    /// The same without ageing the entry (TTL, TYPE, EXISTS).
    pub fn read_untouched(&mut self, db: usize, key: Key<'_>) -> Option<Mut<'_, Entry>> {
        self.read_as(db, key, Trace::Counted)
    }

    /// The same without the miss event either (OBJECT).
    pub fn inspect(&mut self, db: usize, key: Key<'_>) -> Option<Mut<'_, Entry>> {
        self.read_as(db, key, Trace::Quiet)
    }

    #[inline]
    fn read_as(&mut self, db: usize, key: Key<'_>, trace: Trace) -> Option<Mut<'_, Entry>> {
        let touching = self.touching && trace == Trace::Full;
        let over_ms = self.over_ms();
        match self.dbs[db].live(key, over_ms, self.expiry) {
            db::Live::Found(mut entry) => {
                self.stats.hits += 1;
                if touching {
                    let old = entry.clock();
                    set_clock(&mut entry, old, self.access.touched(old, &mut self.rng));
                }
                return Some(entry);
            }
            db::Live::Expired(entry) => {
                note_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
                dispose(&self.background, entry, self.lazy_free.expire);
            }
            db::Live::Missing => {}
        }
        self.stats.misses += 1;
        if trace != Trace::Quiet {
            self.changes.record(db, key.bytes, event::KEY_MISS, Effect::EventOnly);
        }
        None
    }

    /// The entry for writing: no statistics.
    #[inline]
    pub fn write(&mut self, db: usize, key: Key<'_>) -> Option<Mut<'_, Entry>> {
        let (touching, over_ms) = (self.touching, self.over_ms());
        match self.dbs[db].live(key, over_ms, self.expiry) {
            db::Live::Found(mut entry) => {
                if touching {
                    let old = entry.clock();
                    set_clock(&mut entry, old, self.access.changed(old, &mut self.rng));
                }
                Some(entry)
            }
            db::Live::Expired(entry) => {
                note_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
                dispose(&self.background, entry, self.lazy_free.expire);
                None
            }
            db::Live::Missing => None,
        }
    }

    /// The entry for looking at, without any trace.
    pub fn peek(&self, db: usize, key: Key<'_>) -> Option<Ref<'_, Entry>> {
        let over_ms = self.over_ms();
        self.dbs[db].get(key).filter(|e| e.expiry().is_none_or(|t| t > over_ms))
    }

    /// Whether the key is there and its time is over (WATCH needs to know).
    pub fn is_expired(&self, db: usize, key: Key<'_>) -> bool {
        let over_ms = self.over_ms();
        self.dbs[db].get(key).is_some_and(|e| e.expiry().is_some_and(|t| t <= over_ms))
    }

    /// Whether a key exists, removing it if its time is over; no statistics.
    pub fn exists(&mut self, db: usize, key: Key<'_>) -> bool {
        let touching = std::mem::replace(&mut self.touching, false);
        let found = self.write(db, key).is_some();
        self.touching = touching;
        found
    }

    // ---- changing ----

    /// Creates a key or replaces its value. True if the key was there. The caller reports the change.
    #[inline]
    pub fn set(
        &mut self,
        db: usize,
        key: Key<'_>,
        new_kind: Kind,
        payload: NewPayload<'_, Object>,
        ttl: Ttl,
    ) -> bool {
        let (now_ms, over_ms) = (self.now_ms, self.over_ms());
        let mut payload = Some(payload);
        let mut taken = || payload.take().expect("the payload is used once");
        let d = &mut self.dbs[db];
        let mut parts = (None, None);
        // What is hidden is replaced as well.
        let found = match d.live(key, over_ms, Expiry::Remove) {
            db::Live::Found(mut entry) => {
                let clock = self.access.changed(entry.clock(), &mut self.rng);
                entry.set_clock(clock);
                if new_kind == Kind::String && kind(&entry) == Kind::String {
                    crate::value::string::set(&mut entry, taken());
                } else {
                    let is_big = has_more_parts(&entry, LAZY_FREE_PARTS);
                    let bytes = if is_big { memory_bytes(&entry) } else { 0 };
                    parts.0 = next_part_expiry(&entry);
                    let old = entry.replace_payload(new_kind as u8, taken());
                    parts.1 = next_part_expiry(&entry);
                    crate::value::string::clear_changed(&mut entry);
                    if is_big {
                        self.background.drop_measured(Box::new(old), bytes);
                    }
                }
                let old = entry.expiry();
                match ttl {
                    Ttl::Clear if old.is_some() => entry.set_expiry(None),
                    Ttl::At(at) => entry.set_expiry(Some(at)),
                    Ttl::Keep | Ttl::Clear => {}
                }
                Some(old)
            }
            db::Live::Expired(entry) => {
                note_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
                dispose(&self.background, entry, self.lazy_free.expire);
                None
            }
            db::Live::Missing => None,
        };
        if let Some(old) = found {
            d.refile_parts(key.hash, parts.0, parts.1, now_ms);
            match ttl {
                Ttl::At(at) => d.file(key.hash, old, Some(at), now_ms),
                Ttl::Clear => d.file(key.hash, old, None, now_ms),
                Ttl::Keep => {}
            }
            return true;
        }
        let expiry = match ttl {
            Ttl::At(at) => Some(at),
            Ttl::Keep | Ttl::Clear => None,
        };
        let payload = taken();
        self.insert(db, key, new_kind, payload, expiry);
        false
    }

    /// Adds a key that is known to be absent.
    pub fn insert(
        &mut self,
        db: usize,
        key: Key<'_>,
        new_kind: Kind,
        payload: NewPayload<'_, Object>,
        expiry: Option<i64>,
    ) -> Mut<'_, Entry> {
        let mut entry = Entry::new(key.bytes, new_kind as u8, payload, expiry);
        entry.set_clock(self.access.fresh());
        self.insert_entry(db, key.hash, entry)
    }

    /// Adds a complete entry under a key that is known to be absent, and reports that the key is new.
    fn insert_entry(&mut self, db: usize, hash: u64, entry: Entry) -> Mut<'_, Entry> {
        self.clear_place(db, Key { bytes: entry.key(), hash });
        self.changes.record(db, entry.key(), event::NEW, Effect::EventOnly);
        let now_ms = self.now_ms;
        self.dbs[db].insert(hash, entry, now_ms)
    }

    /// Makes sure that a key's place is free: one that is over may still be there, hidden; elsewhere, too.
    fn clear_place(&mut self, db: usize, key: Key<'_>) {
        if self.expiry == Expiry::Hide
            && let Some(old) = self.dbs[db].remove(key)
        {
            note_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &old);
        }
    }

    /// Removes a key. True if it was there. The caller reports the change.
    pub fn remove(&mut self, db: usize, key: Key<'_>, free: Free) -> bool {
        let Some(entry) = self.take(db, key) else { return false };
        let lazy = match free {
            Free::User => self.lazy_free.user_del,
            Free::Server => self.lazy_free.server_del,
            Free::Expired => self.lazy_free.expire,
            Free::Lazy => true,
        };
        dispose(&self.background, entry, lazy);
        true
    }

    /// The command by which the removal of a key whose time is over is propagated.
    pub fn expire_command(&self) -> &'static [u8] {
        removal_command(self.lazy_free.expire)
    }

    /// Takes a key out of its database.
    fn take(&mut self, db: usize, key: Key<'_>) -> Option<Entry> {
        if self.expiry == Expiry::Hide && !self.exists(db, key) {
            return None;
        }
        let over_ms = self.over_ms();
        let entry = self.dbs[db].remove(key)?;
        if entry.expiry().is_some_and(|at| at <= over_ms) {
            note_expired(&mut self.stats, &mut self.changes, self.lazy_free, db, &entry);
            dispose(&self.background, entry, self.lazy_free.expire);
            return None;
        }
        Some(entry)
    }

    /// Sets or clears the expiry of a key that exists. The caller reports the change.
    pub fn set_expiry(&mut self, db: usize, key: Key<'_>, expiry: Option<i64>) {
        let now_ms = self.now_ms;
        let d = &mut self.dbs[db];
        let mut entry = d.get_mut(key).expect("the caller found the key");
        let old = entry.expiry();
        entry.set_expiry(expiry);
        drop(entry);
        d.file(key.hash, old, expiry, now_ms);
    }

    // ---- reporting ----

    /// Reports a write: the one call that WATCH, tracking, notifications, blocked clients and the log
    /// depend on.
    #[inline]
    pub fn changed(&mut self, db: usize, key: &[u8], event: Event) {
        self.changes.dirty += 1;
        self.changes.record(db, key, event, Effect::Modified);
    }

    /// Reports a write that counts as `count` changes (elements added or removed), perhaps as none.
    #[inline]
    pub fn changed_by(&mut self, db: usize, key: &[u8], event: Event, count: usize) {
        self.changes.dirty += count as u64;
        self.changes.record(db, key, event, Effect::Modified);
    }

    /// Reports that the write of another key, which was counted, changed this key too (RENAME's new name).
    pub fn changed_too(&mut self, db: usize, key: &[u8], event: Event) {
        self.changes.record(db, key, event, Effect::Modified);
    }

    /// Reports a further event of a write that was already counted.
    pub fn also(&mut self, db: usize, key: &[u8], event: Event) {
        self.changes.record(db, key, event, Effect::EventOnly);
    }

    /// Reports what happened to fields of a hash, behind the event of their key.
    #[inline]
    pub fn fields_changed<'a>(
        &mut self,
        db: usize,
        key: &[u8],
        event: Event,
        fields: impl IntoIterator<Item = &'a [u8]>,
    ) {
        self.changes.record_fields(db, key, event, fields);
    }

    /// Reports that a key was modified, without an event of its own.
    pub fn modified(&mut self, db: usize, key: &[u8]) {
        self.changes.record(db, key, event::NONE, Effect::Silent);
    }

    /// Reports `count` changes, perhaps none, that watchers and caches do not see: those of consumer groups.
    pub fn changed_aside(&mut self, db: usize, key: &[u8], count: usize) {
        if count > 0 {
            self.changes.dirty += count as u64;
            self.changes.record(db, key, event::NONE, Effect::Aside);
        }
    }

    /// Hands something to the background thread to be dropped there; `weight` is its number of parts.
    pub fn drop_later(&self, garbage: Box<dyn std::any::Any + Send>, weight: usize) {
        self.background.drop_later(garbage, weight);
    }

    /// The worker that frees and syncs.
    pub fn background(&self) -> &Background {
        &self.background
    }

    /// Changes who drops things: a fork has no threads. Gives back who did.
    pub fn replace_background(&mut self, background: Background) -> Background {
        std::mem::replace(&mut self.background, background)
    }

    /// The process ends: the system takes its memory back at once, which is faster than key by key.
    pub fn abandon(&mut self) {
        std::mem::forget(std::mem::take(&mut self.dbs));
    }

    /// Checks what must always hold; called at the end of units in tests and debug builds.
    pub fn check_invariants(&self) {
        for d in &self.dbs {
            d.check_invariants();
        }
    }
}

/// Who frees a removed value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Free {
    /// DEL: in the background if `lazyfree-lazy-user-del`.
    User,
    /// A side effect: in the background if `lazyfree-lazy-server-del`.
    Server,
    /// A command that found the key's time over: in the background if `lazyfree-lazy-expire`.
    Expired,
    /// UNLINK: in the background.
    Lazy,
}

/// What a read leaves behind besides the count of hits and misses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trace {
    /// The entry is aged; a miss gives an event.
    Full,
    /// A miss gives an event.
    Counted,
    /// Nothing.
    Quiet,
}

#[inline]
fn set_clock(entry: &mut Entry, old: u32, new: u32) {
    if new != old {
        entry.set_clock(new);
    }
}

/// Frees an entry here, or in the background when that is wanted and worth it, or when it would keep clients
/// waiting.
fn dispose(background: &Background, entry: Entry, lazy: bool) {
    if has_more_parts(&entry, if lazy { LAZY_FREE_PARTS } else { FREE_PARTS_MAX }) {
        let bytes = memory_bytes(&entry);
        background.drop_measured(Box::new(entry), bytes);
    }
}

/// Counts and reports a key that was removed because its time was over.
fn note_expired(
    stats: &mut KeyspaceStats,
    changes: &mut ChangeLog,
    lazy_free: LazyFree,
    db: usize,
    entry: &Entry,
) {
    stats.expired += 1;
    changes.record_removal(db, entry.key(), removal_command(lazy_free.expire));
    changes.record(db, entry.key(), event::EXPIRED, Effect::Expired);
}

/// The command by which a removal of the keyspace's own is propagated.
fn removal_command(lazy: bool) -> &'static [u8] {
    if lazy { b"UNLINK" } else { b"DEL" }
}
