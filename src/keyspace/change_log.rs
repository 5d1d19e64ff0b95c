//! The change log of an execution unit. Every write is recorded once through
//! [`Keyspace::record_write`](super::Keyspace::record_write). At the end of the unit, the log is read once on
//! behalf of all subscribers: WATCH, tracking, keyspace notifications, blocked clients and propagation.
//! Changes without a subscriber are not stored, so an ordinary write only increments a counter.

use crate::resp::OwnedArgs;

/// Keyspace event classes, one per flag character of `notify-keyspace-events`.
pub mod class {
    use crate::config::NotifyFlags;
    /// `g`: commands on keys of any type.
    pub const GENERIC: u32 = NotifyFlags::GENERIC.bits();
    /// `$`: strings.
    pub const STRING: u32 = NotifyFlags::STRING.bits();
    /// `l`: lists.
    pub const LIST: u32 = NotifyFlags::LIST.bits();
    /// `s`: sets.
    pub const SET: u32 = NotifyFlags::SET.bits();
    /// `h`: hashes.
    pub const HASH: u32 = NotifyFlags::HASH.bits();
    /// `z`: sorted sets.
    pub const ZSET: u32 = NotifyFlags::ZSET.bits();
    /// `x`: a key expired.
    pub const EXPIRED: u32 = NotifyFlags::EXPIRED.bits();
    /// `e`: a key was evicted.
    pub const EVICTED: u32 = NotifyFlags::EVICTED.bits();
    /// `t`: streams.
    pub const STREAM: u32 = NotifyFlags::STREAM.bits();
    /// `m`: a key was not found.
    pub const KEY_MISS: u32 = NotifyFlags::KEY_MISS.bits();
    /// `d`: module types.
    pub const MODULE: u32 = NotifyFlags::MODULE.bits();
    /// `n`: a key was created.
    pub const NEW: u32 = NotifyFlags::NEW.bits();
}

/// A keyspace notification event, such as `expired` or `hset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceEvent {
    /// One of the bits in [`class`].
    pub class: u32,
    /// The name published to subscribers.
    pub name: &'static str,
}

impl KeyspaceEvent {
    pub const fn new(class: u32, name: &'static str) -> Self {
        KeyspaceEvent { class, name }
    }
}

/// Events that the keyspace itself generates.
pub mod event {
    use super::{KeyspaceEvent, class};
    pub const EXPIRED: KeyspaceEvent = KeyspaceEvent::new(class::EXPIRED, "expired");
    pub const EVICTED: KeyspaceEvent = KeyspaceEvent::new(class::EVICTED, "evicted");
    pub const KEY_MISS: KeyspaceEvent = KeyspaceEvent::new(class::KEY_MISS, "keymiss");
    pub const NEW: KeyspaceEvent = KeyspaceEvent::new(class::NEW, "new");
    pub const FIELDS_EXPIRED: KeyspaceEvent = KeyspaceEvent::new(class::HASH, "hexpired");
    /// No event. Has no class, so it is never published.
    pub const NONE: KeyspaceEvent = KeyspaceEvent::new(0, "");
    pub const DEL: KeyspaceEvent = KeyspaceEvent::new(class::GENERIC, "del");
}

/// Subscribers of the change log, as bits that do not overlap the event classes.
pub mod subscriber {
    /// A client is watching a key.
    pub const WATCH: u32 = 1 << 20;
    /// A client has enabled tracking.
    pub const TRACKING: u32 = 1 << 21;
    /// A client is blocked on a key.
    pub const BLOCKED_CLIENTS: u32 = 1 << 22;
    /// Writes are propagated to the AOF or to replicas.
    pub const PROPAGATION: u32 = 1 << 23;
    /// Replies are held until the writes that they reveal are durable.
    pub const DURABILITY: u32 = 1 << 24;
    /// A writable replica must expire the keys that its own clients write.
    pub const WRITABLE_REPLICA: u32 = 1 << 25;
    /// Notifications for hash fields are enabled.
    pub const FIELDS: u32 = 1 << 26;
    /// All subscribers that need to know which keys were modified.
    pub const MODIFIED: u32 = WATCH | TRACKING | BLOCKED_CLIENTS | DURABILITY | WRITABLE_REPLICA;
}

/// The kind of a key change, which determines the subscribers that see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The value or its expire time changed.
    Modified,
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
        db: usize,
        key: Box<[u8]>,
        /// The keyspace event to publish.
        event: KeyspaceEvent,
        /// Determines which subscribers see the change.
        kind: ChangeKind,
    },
    /// An event for hash fields. Follows the entry for their key.
    Fields { db: usize, key: Box<[u8]>, event: KeyspaceEvent, fields: Vec<Box<[u8]>> },
    /// A database was flushed, or all of them if `None`.
    Flush(Option<usize>),
    /// Two databases were swapped (SWAPDB).
    Swap(usize, usize),
}

/// The changes made by the current execution unit.
#[derive(Default)]
pub struct ChangeLog {
    /// Bit mask of the event classes and subscribers for which changes are recorded.
    pub subscriptions: u32,
    /// Changes since the last RDB save (`rdb_changes_since_last_save` in INFO).
    pub dirty: u64,
    entries: Vec<KeyspaceChange>,
    /// Deletions caused by expiry or eviction. They must be propagated before the command that triggered
    /// them.
    implicit_deletes: Vec<(usize, OwnedArgs)>,
}

impl ChangeLog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.implicit_deletes.is_empty()
    }

    #[inline]
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Records a change to a key if it has a subscriber.
    #[inline]
    pub fn record(&mut self, db: usize, key: &[u8], event: KeyspaceEvent, kind: ChangeKind) {
        let subscribers = match kind {
            ChangeKind::EventOnly => 0,
            ChangeKind::MetadataOnly => subscriber::DURABILITY,
            ChangeKind::Modified | ChangeKind::Expired | ChangeKind::Silent => subscriber::MODIFIED,
        };
        if self.subscriptions & (event.class | subscribers) != 0 {
            self.entries.push(KeyspaceChange::Key { db, key: key.into(), event, kind });
        }
    }

    /// Records an event for hash fields if it has a subscriber.
    #[inline]
    pub fn record_fields<'a>(
        &mut self,
        db: usize,
        key: &[u8],
        event: KeyspaceEvent,
        fields: impl IntoIterator<Item = &'a [u8]>,
    ) {
        if self.subscriptions & subscriber::FIELDS == 0 || self.subscriptions & event.class == 0 {
            return;
        }
        let fields: Vec<Box<[u8]>> = fields.into_iter().map(Box::from).collect();
        if !fields.is_empty() {
            self.entries.push(KeyspaceChange::Fields { db, key: key.into(), event, fields });
        }
    }

    /// Records a flush or swap if it has a subscriber. A flush of all databases is always recorded.
    pub fn record_db_change(&mut self, change: KeyspaceChange) {
        if self.subscriptions & subscriber::MODIFIED != 0 || matches!(change, KeyspaceChange::Flush(None)) {
            self.entries.push(change);
        }
    }

    /// Queues `command` (DEL or UNLINK) for propagation after a key expired or was evicted.
    pub fn record_removal(&mut self, db: usize, key: &[u8], command: &[u8]) {
        if self.subscriptions & subscriber::PROPAGATION != 0 {
            self.implicit_deletes.push((db, OwnedArgs::from_slices(&[command, key])));
        }
    }

    /// Queues an HDEL for propagation after a hash field expired.
    pub fn record_field_removal(&mut self, db: usize, key: &[u8], field: &[u8]) {
        if self.subscriptions & subscriber::PROPAGATION != 0 {
            self.implicit_deletes.push((db, OwnedArgs::from_slices(&[b"HDEL", key, field])));
        }
    }

    /// Removes and returns the recorded changes, oldest first.
    pub fn take(&mut self) -> Vec<KeyspaceChange> {
        std::mem::take(&mut self.entries)
    }

    /// Puts back the vector returned by [`ChangeLog::take`]. The vector may still hold its changes, or the
    /// caller may have emptied it so that only the allocation is reused.
    ///
    /// # Panics
    /// Panics if a change was recorded in between.
    pub fn put_back(&mut self, changes: Vec<KeyspaceChange>) {
        assert!(self.entries.is_empty(), "change recorded while the change log was taken");
        self.entries = changes;
    }

    /// Drains the deletions caused by expiry or eviction, each with its database index.
    #[inline]
    pub fn take_implicit_deletes(&mut self) -> impl Iterator<Item = (usize, OwnedArgs)> {
        self.implicit_deletes.drain(..)
    }
}
