//! The change log of an execution unit. Every write is recorded once through
//! [`Keyspace::record_write`](super::Keyspace::record_write). At the end of the unit, the log is read once on
//! behalf of all subscribers: WATCH, tracking, keyspace notifications, blocked clients, search indexes and
//! propagation. Changes without a subscriber are not stored, so an ordinary write only increments a
//! counter.

use crate::resp::{Args, OwnedArgs};
use aikv_config::NotifyFlags;

/// If the name of a hash key has at most this many bytes, each expired field is propagated as its own HDEL,
/// as in Redis. With a longer name, the expired fields share one HDEL, because repeating the name for each
/// field could exhaust memory.
pub const REPEATED_KEY_BYTES_MAX: usize = 64;

bitflags::bitflags! {
    /// Keyspace event classes, one per flag character of `notify-keyspace-events`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct EventClass: u32 {
        /// `g`: commands on keys of any type.
        const GENERIC = NotifyFlags::GENERIC.bits();
        /// `$`: strings.
        const STRING = NotifyFlags::STRING.bits();
        /// `l`: lists.
        const LIST = NotifyFlags::LIST.bits();
        /// `s`: sets.
        const SET = NotifyFlags::SET.bits();
        /// `h`: hashes.
        const HASH = NotifyFlags::HASH.bits();
        /// `z`: sorted sets.
        const ZSET = NotifyFlags::ZSET.bits();
        /// `x`: a key expired.
        const EXPIRED = NotifyFlags::EXPIRED.bits();
        /// `e`: a key was evicted.
        const EVICTED = NotifyFlags::EVICTED.bits();
        /// `t`: streams.
        const STREAM = NotifyFlags::STREAM.bits();
        /// `a`: arrays.
        const ARRAY = NotifyFlags::ARRAY.bits();
        /// `m`: a key was not found.
        const KEY_MISS = NotifyFlags::KEY_MISS.bits();
        /// `d`: module types.
        const MODULE = NotifyFlags::MODULE.bits();
        /// `n`: a key was created.
        const NEW = NotifyFlags::NEW.bits();
        /// `o`: a value was replaced.
        const OVERWRITTEN = NotifyFlags::OVERWRITTEN.bits();
        /// `c`: a value was replaced by one of another type.
        const TYPE_CHANGED = NotifyFlags::TYPE_CHANGED.bits();
    }
}

impl EventClass {
    /// Returns the event classes that are published under `flags`. The set is empty if `flags` enables no
    /// channel type, such as `K` or `E`.
    #[inline]
    pub const fn published(flags: NotifyFlags) -> Self {
        Self::from_bits_retain(flags.published())
    }
}

/// A keyspace notification event, such as `expired` or `hset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceEvent {
    /// The class that `notify-keyspace-events` must enable for the event to be published.
    pub class: EventClass,
    /// The name published to subscribers.
    pub name: &'static str,
}

impl KeyspaceEvent {
    /// Declares an event that subscribers see as `name`.
    pub const fn new(class: EventClass, name: &'static str) -> Self {
        KeyspaceEvent { class, name }
    }
}

/// Events that the keyspace itself generates.
pub mod event {
    use super::{EventClass, KeyspaceEvent};
    pub(crate) const EXPIRED: KeyspaceEvent = KeyspaceEvent::new(EventClass::EXPIRED, "expired");
    pub(crate) const EVICTED: KeyspaceEvent = KeyspaceEvent::new(EventClass::EVICTED, "evicted");
    pub(crate) const KEY_MISS: KeyspaceEvent = KeyspaceEvent::new(EventClass::KEY_MISS, "keymiss");
    /// A key was created.
    pub const NEW: KeyspaceEvent = KeyspaceEvent::new(EventClass::NEW, "new");
    pub(crate) const OVERWRITTEN: KeyspaceEvent = KeyspaceEvent::new(EventClass::OVERWRITTEN, "overwritten");
    pub(crate) const TYPE_CHANGED: KeyspaceEvent =
        KeyspaceEvent::new(EventClass::TYPE_CHANGED, "type_changed");
    /// Hash fields were deleted because their expire times had passed.
    pub const FIELDS_EXPIRED: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hexpired");
    /// Set members were deleted because their expire times had passed.
    pub const MEMBERS_EXPIRED: KeyspaceEvent = KeyspaceEvent::new(EventClass::SET, "sexpired");
    /// No event. Has no class, so it is never published.
    pub const NONE: KeyspaceEvent = KeyspaceEvent::new(EventClass::empty(), "");
    /// A key was deleted.
    pub const DEL: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "del");
}

bitflags::bitflags! {
    /// Subscribers of the change log. The unnamed bits hold the [`EventClass`]es that have a subscriber, so a
    /// single bit test decides whether a change is recorded.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Subscribers: u32 {
        /// A client is watching a key.
        const WATCH = 1 << 20;
        /// A client has enabled tracking.
        const TRACKING = 1 << 21;
        /// A client is blocked on a key.
        const BLOCKED_CLIENTS = 1 << 22;
        /// Writes are propagated to the AOF or to replicas.
        const PROPAGATION = 1 << 23;
        /// A reply is held until the writes that it would reveal to the client are durable.
        const DURABILITY = 1 << 24;
        /// A writable replica must expire the keys that its own clients write.
        const WRITABLE_REPLICA = 1 << 25;
        /// Notifications for hash fields are enabled.
        const FIELDS = 1 << 26;
        /// A search index exists.
        const SEARCH = 1 << 27;
        /// All subscribers that need to know which keys were modified.
        const MODIFIED = Self::WATCH.bits()
            | Self::TRACKING.bits()
            | Self::BLOCKED_CLIENTS.bits()
            | Self::DURABILITY.bits()
            | Self::WRITABLE_REPLICA.bits()
            | Self::SEARCH.bits();
    }
}

impl Subscribers {
    /// Returns the subscribers of the keyspace events in `classes`.
    #[inline]
    pub const fn of_events(classes: EventClass) -> Self {
        Self::from_bits_retain(classes.bits())
    }
}

/// The kind of a key change, which determines the subscribers that see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The value or its expire time changed.
    Modified,
    /// Only the expire time of the key changed.
    ExpireTime,
    /// The key was deleted because it expired. Does not invalidate a WATCH that started after the key had
    /// expired.
    Expired,
    /// A keyspace event that leaves the key unchanged.
    EventOnly,
    /// The value changed, but there is no keyspace event.
    Silent,
    /// Metadata such as a consumer group changed. No client is notified, but reads wait until the change is
    /// durable.
    MetadataOnly,
}

/// One entry of the [`ChangeLog`].
#[derive(Debug)]
pub enum KeyspaceChange {
    /// A change to a key, or an event for it.
    Key {
        /// The index of the key's database.
        db: usize,
        /// The name of the key.
        key: Box<[u8]>,
        /// The keyspace event to publish.
        event: KeyspaceEvent,
        /// Determines which subscribers see the change.
        kind: ChangeKind,
    },
    /// An event for hash fields. Comes after the `Key` entry of the same hash in the log.
    Fields {
        /// The index of the key's database.
        db: usize,
        /// The key of the hash.
        key: Box<[u8]>,
        /// The event to publish.
        event: KeyspaceEvent,
        /// The names of the affected fields.
        fields: Vec<Box<[u8]>>,
    },
    /// A database was flushed, or all of them if `None`.
    Flush(Option<usize>),
    /// The keys of these hash slots were deleted from database 0.
    Trim(Box<[u16]>),
    /// Two databases were swapped (SWAPDB).
    Swap(usize, usize),
}

/// The changes made by the current execution unit.
#[derive(Default)]
pub struct ChangeLog {
    /// The event classes and subscribers for which changes are recorded.
    pub subscriptions: Subscribers,
    dirty: u64,
    entries: Vec<KeyspaceChange>,
    /// Number of entries that the search indexes have already applied.
    indexed: usize,
    /// Deletions caused by expiry or eviction. They must be propagated before the command that triggered
    /// them.
    implicit_deletes: Vec<(usize, OwnedArgs)>,
}

impl ChangeLog {
    /// Returns the dirty counter: the number of changes since the start. A command has written if the counter
    /// has grown, and its growth since the last save is `rdb_changes_since_last_save` in INFO.
    #[inline]
    pub fn dirty(&self) -> u64 {
        self.dirty
    }

    #[inline]
    pub(super) fn add_dirty(&mut self, count: usize) {
        self.dirty += count as u64;
    }

    /// Returns true if there are neither entries nor implicit deletes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.implicit_deletes.is_empty()
    }

    /// Returns the number of entries, without the implicit deletes.
    #[inline]
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Records a change to a key, unless the change has no subscriber.
    #[inline]
    pub(crate) fn record(&mut self, db: usize, key: &[u8], event: KeyspaceEvent, kind: ChangeKind) {
        let subscribers = match kind {
            ChangeKind::EventOnly => Subscribers::empty(),
            ChangeKind::MetadataOnly => Subscribers::DURABILITY,
            ChangeKind::Modified | ChangeKind::ExpireTime | ChangeKind::Expired | ChangeKind::Silent => {
                Subscribers::MODIFIED
            }
        };
        if self.subscriptions.intersects(Subscribers::of_events(event.class) | subscribers) {
            self.entries.push(KeyspaceChange::Key { db, key: key.into(), event, kind });
        }
    }

    /// Records an event for hash fields if it has a subscriber.
    #[inline]
    pub(crate) fn record_fields<'a>(
        &mut self,
        db: usize,
        key: &[u8],
        event: KeyspaceEvent,
        fields: impl IntoIterator<Item = &'a [u8]>,
    ) {
        if !self.subscriptions.contains(Subscribers::FIELDS)
            || !self.subscriptions.intersects(Subscribers::of_events(event.class))
        {
            return;
        }
        let fields: Vec<Box<[u8]>> = fields.into_iter().map(Box::from).collect();
        if !fields.is_empty() {
            self.entries.push(KeyspaceChange::Fields { db, key: key.into(), event, fields });
        }
    }

    /// Records a trim or swap if it has a subscriber. A flush is always recorded, because it restarts slot
    /// migrations.
    pub fn record_db_change(&mut self, change: KeyspaceChange) {
        if self.subscriptions.intersects(Subscribers::MODIFIED) || matches!(change, KeyspaceChange::Flush(_))
        {
            self.entries.push(change);
        }
    }

    /// Queues `command` (DEL or UNLINK) for propagation after a key expired or was evicted, or was replaced
    /// in another database than that of the running command.
    pub fn record_removal(&mut self, db: usize, key: &[u8], command: &[u8]) {
        if self.subscriptions.contains(Subscribers::PROPAGATION) {
            self.implicit_deletes.push((db, OwnedArgs::from_slices(&[command, key])));
        }
    }

    /// Queues `command` (HDEL or SREM) for propagation after a hash field or set member expired.
    pub(crate) fn record_field_removal(&mut self, db: usize, command: &[u8], key: &[u8], field: &[u8]) {
        if !self.subscriptions.contains(Subscribers::PROPAGATION) {
            return;
        }
        let is_same_key = |args: Args<'_>| args.len() > 2 && args.get(1) == key;
        match self.implicit_deletes.last_mut() {
            Some((last_db, last))
                if key.len() > REPEATED_KEY_BYTES_MAX && *last_db == db && is_same_key(last.as_args()) =>
            {
                last.push(field);
            }
            _ => self.implicit_deletes.push((db, OwnedArgs::from_slices(&[command, key, field]))),
        }
    }

    pub(crate) fn entries(&self) -> &[KeyspaceChange] {
        &self.entries
    }

    /// Returns the changes that the search indexes have not applied yet.
    pub(crate) fn unindexed(&self) -> &[KeyspaceChange] {
        &self.entries[self.indexed..]
    }

    /// Marks all changes so far as handled by the search indexes.
    pub(crate) fn mark_indexed(&mut self) {
        self.indexed = self.entries.len();
    }

    /// Removes and returns the recorded changes, oldest first. The search indexes must have applied them.
    pub fn take(&mut self) -> Vec<KeyspaceChange> {
        self.indexed = 0;
        std::mem::take(&mut self.entries)
    }

    /// Puts back the vector returned by [`ChangeLog::take`]. The vector may still hold its changes, or the
    /// caller may have emptied it so that only the allocation is reused.
    ///
    /// # Panics
    /// Panics if a change was recorded in between.
    pub fn put_back(&mut self, changes: Vec<KeyspaceChange>) {
        assert!(self.entries.is_empty(), "change recorded while the change log was taken");
        self.indexed = changes.len();
        self.entries = changes;
    }

    /// Drains the deletions caused by expiry or eviction, each with its database index.
    #[inline]
    pub(crate) fn take_implicit_deletes(&mut self) -> impl Iterator<Item = (usize, OwnedArgs)> {
        self.implicit_deletes.drain(..)
    }
}
