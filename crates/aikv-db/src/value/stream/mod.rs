//! The stream type: entries ordered by ID and packed into listpack nodes, and the consumer groups that read
//! them. Unlike other collections, an empty stream is not deleted.
//!
//! - `id`: entry IDs. `node`: the format of one node. `nodes`: the ordered set of nodes.
//! - `group`: consumer groups. `refs`: the `KEEPREF`, `DELREF` and `ACKED` policies. `idmp`: idempotent
//!   producers.
//!
//! Access a stream through [`view`] and [`view_mut`]. The RDB loader builds one with [`Stream::load_node`]
//! and [`Stream::load_meta`].

mod group;
mod id;
mod idmp;
mod node;
mod nodes;
mod refs;
#[cfg(test)]
mod tests;

pub use group::{Consumer, ConsumerGroup, ConsumerId, DeliveryCountUpdate, PendingEntry};
pub use id::StreamId;
pub use idmp::{IdmpRetention, IdmpState};
pub use node::StreamEntry;
pub use nodes::EntryRange;
pub use refs::{RefPolicy, RemovedIds};

use super::{CorruptValue, DigitBuffer, Direction, Entry, ListpackValue, Object};
use aikv_collections::defrag::defrag_vec;
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::shared::{Share, SharedBytes, SharedMap};
use aikv_collections::{listpack, size_class};
use aikv_config::Config;
use aikv_sys::defrag::Defragger;
use nodes::NodeTree;
use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum total size of an entry's fields and values, in bytes.
pub const ENTRY_BYTES_MAX: usize = 1 << 30;
/// Maximum value of the counters of a stream, which commands represent as signed integers.
const COUNTER_MAX: u64 = i64::MAX as u64;
/// The usual size of the flags, ID and lengths of an entry.
const ENTRY_OVERHEAD_BYTES: usize = 24;
/// Hard limit on the size of a node in bytes, regardless of the configuration.
const NODE_BYTES_MAX: usize = 1 << 30;

/// The thresholds at which a stream starts a new node (the `stream-node-max-*` options).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamLimits {
    /// Zero means no limit.
    pub node_max_bytes: usize,
    /// Includes deleted entries. Zero means no limit.
    pub node_max_entries: u64,
}

impl StreamLimits {
    /// Reads the `stream-node-max-*` options.
    pub fn from_config(config: &Config) -> StreamLimits {
        StreamLimits {
            node_max_bytes: config.stream_node_max_bytes,
            node_max_entries: config.stream_node_max_entries as u64,
        }
    }

    fn is_full(&self, lp: &[u8], adding: usize) -> bool {
        let max_bytes = match self.node_max_bytes {
            0 => NODE_BYTES_MAX,
            bytes => bytes.min(NODE_BYTES_MAX),
        };
        if lp.len() + adding >= max_bytes {
            return true;
        }
        let head = node::header(lp);
        self.node_max_entries != 0 && head.live + head.deleted >= self.node_max_entries
    }
}

/// A stream's length, boundary IDs and counters, as shown by `XINFO STREAM`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamMeta {
    /// Number of entries, without deleted ones.
    pub len: u64,
    /// The ID of the first entry, or `0-0` if the stream is empty.
    pub first_id: StreamId,
    /// The highest ID ever added, or the ID set by `XSETID`.
    pub last_id: StreamId,
    /// The highest ID deleted by `XDEL`, or by a trim that kept an older entry.
    pub max_deleted_id: StreamId,
    /// Number of entries ever added. Never less than `len`, or than the `entries_read` of any group.
    pub entries_added: u64,
}

impl StreamMeta {
    /// Returns true if an entry after a group's last ID may have been deleted. Unlike in Redis
    /// (`streamRangeHasTombstones`), the entry with that ID does not count: the group has read it, so its
    /// deletion leaves the read counter valid. `ACKED` and `XACKDEL` often delete exactly that entry.
    fn has_tombstones_after(&self, last_id: StreamId) -> bool {
        self.len > 0 && self.first_id <= self.max_deleted_id && last_id < self.max_deleted_id
    }

    /// Returns the number of entries ever added up to and including `id`, or `None` if it cannot be
    /// determined. Redis: `streamEstimateDistanceFromFirstEverEntry`.
    pub fn entries_up_to(&self, id: StreamId) -> Option<u64> {
        if self.entries_added == 0 {
            return Some(0);
        }
        if id == self.last_id || (self.len == 0 && id < self.last_id) {
            return Some(self.entries_added);
        }
        let has_tombstones = self.max_deleted_id != StreamId::MIN && self.max_deleted_id >= self.first_id;
        if id > self.last_id || has_tombstones || id > self.first_id {
            return None;
        }
        let before = self.entries_added.wrapping_sub(self.len);
        Some(before.wrapping_add(u64::from(id == self.first_id)))
    }

    /// Returns the number of entries that a group has not read yet, or `None` if it cannot be determined.
    pub fn lag(&self, group: &ConsumerGroup) -> Option<i64> {
        if self.entries_added == 0 || self.len == 0 {
            return Some(0);
        }
        if group.last_id < self.first_id && self.max_deleted_id < self.first_id {
            // Every entry is still unread, regardless of the group's `entries_read`.
            return Some(self.len as i64);
        }
        let read = match group.entries_read {
            Some(read) if !self.has_tombstones_after(group.last_id) => read,
            _ => self.entries_up_to(group.last_id)?,
        };
        Some(self.entries_added.wrapping_sub(read) as i64)
    }

    /// Updates a group's last ID and read counter for a delivered entry.
    fn advance(&self, group: &mut ConsumerGroup, id: StreamId) {
        match &mut group.entries_read {
            Some(read) if group.last_id >= self.first_id && !self.has_tombstones_after(group.last_id) => {
                *read = self.entries_added.min(*read + 1)
            }
            read if self.entries_added > 0 => *read = self.entries_up_to(id),
            _ => {}
        }
        group.last_id = id;
    }
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdSpec {
    /// `*`: an ID made from the current time. If that ID would not exceed the last ID, the successor of the
    /// last ID is used instead.
    Auto,
    /// `<ms>-*`: the next sequence number in this millisecond.
    AutoSeq(u64),
    /// An explicit ID.
    Explicit(StreamId),
}

/// The `MAXLEN` or `MINID` argument of a trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimStrategy {
    /// Keep this many of the newest entries.
    MaxLen(u64),
    /// Keep the entries with at least this ID.
    MinId(StreamId),
}

/// Whether a trim is exact (`=`) or approximate (`~`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimPrecision {
    /// Removes every entry beyond the threshold, even from part of a node.
    Exact,
    /// Remove only entire nodes, and at most this many entries (`LIMIT`; 0 means no limit).
    Approximate(u64),
}

/// A stream value: its entries, consumer groups and idempotency records.
#[derive(Clone, Default)]
pub struct Stream {
    nodes: NodeTree,
    meta: StreamMeta,
    /// In no order.
    groups: Vec<ConsumerGroup>,
    /// The position in `groups` for each name.
    group_indexes: SharedMap<SharedBytes, u64>,
    /// Idempotency state, allocated on first use.
    pub idmp: Option<Box<IdmpState>>,
}

impl Share for Stream {
    fn share(&self) -> Stream {
        Stream {
            nodes: self.nodes.share(),
            meta: self.meta,
            groups: self.groups.share(),
            group_indexes: self.group_indexes.share(),
            idmp: self.idmp.share(),
        }
    }
}

/// Returns the stream in `entry`, which must hold a stream.
#[inline]
pub fn view(entry: &Entry) -> &Stream {
    match entry.payload() {
        Payload::Object(Object::Stream(stream)) => stream,
        _ => unreachable!("the entry holds a stream"),
    }
}

/// Mutable version of [`view`].
#[inline]
pub fn view_mut(entry: &mut Entry) -> &mut Stream {
    match entry.payload_mut() {
        PayloadMut::Object(Object::Stream(stream)) => stream,
        _ => unreachable!("the entry holds a stream"),
    }
}

/// Element 0 is true if this process has ever created a stream. Element 1 is true if it has ever created
/// stream data that needs the RDB format of Redis 8.6 or later.
static FEATURES_USED: [AtomicBool; 2] = [AtomicBool::new(false), AtomicBool::new(false)];

/// Returns true if this process has ever stored a stream. An RDB file then needs a format version that has
/// the newer stream types.
pub fn were_streams_used() -> bool {
    FEATURES_USED[0].load(Ordering::Relaxed)
}

/// Returns true if any stream in this process has ever had idempotency state or nacked entries.
pub fn were_idmp_or_xnack_used() -> bool {
    FEATURES_USED[1].load(Ordering::Relaxed)
}

/// Records that a stream now has data that only newer RDB versions can represent.
pub fn record_idmp_or_xnack_use() {
    FEATURES_USED[1].store(true, Ordering::Relaxed);
}

/// Wraps a stream in an entry payload.
pub fn payload(stream: Stream) -> NewPayload<'static, Object> {
    FEATURES_USED[0].store(true, Ordering::Relaxed);
    NewPayload::Object(Box::new(Object::Stream(Box::new(stream))))
}

impl Stream {
    /// Returns a copy of the length, boundary IDs and counters.
    #[inline]
    pub fn meta(&self) -> StreamMeta {
        self.meta
    }

    /// Returns the number of entries (XLEN).
    #[inline]
    pub fn len(&self) -> u64 {
        self.meta.len
    }

    /// Returns true if there are no entries. The stream may still have groups.
    pub fn is_empty(&self) -> bool {
        self.meta.len == 0
    }

    // ---- entries ----

    /// Returns the ID for a new entry, or `None` if the requested ID is not greater than the last ID.
    #[inline]
    pub fn next_id(&self, spec: IdSpec, now_ms: i64) -> Option<StreamId> {
        let last = self.meta.last_id;
        let id = match spec {
            IdSpec::Auto if now_ms as u64 > last.ms => StreamId::new(now_ms as u64, 0),
            IdSpec::Auto => last.next()?,
            IdSpec::AutoSeq(ms) if ms == last.ms => StreamId::new(ms, last.seq.checked_add(1)?),
            IdSpec::AutoSeq(ms) => StreamId::new(ms, 0),
            IdSpec::Explicit(id) => id,
        };
        (id > last).then_some(id)
    }

    /// Appends an entry. `id` must be greater than the last ID, and the fields and values must not exceed
    /// [`ENTRY_BYTES_MAX`] in total.
    pub fn append<'a>(
        &mut self,
        limits: &StreamLimits,
        id: StreamId,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) {
        debug_assert!(id > self.meta.last_id);
        let adding: usize = pairs.clone().map(|(field, value)| field.len() + value.len()).sum();
        match self.nodes.tail_mut().filter(|(_, lp)| !limits.is_full(lp, adding)) {
            Some((master, lp)) => lp.grow(|lp| {
                // A vector that doubles would leave up to half of a short stream's only node unused.
                lp.reserve_exact(size_class(lp.len() + adding + ENTRY_OVERHEAD_BYTES) - lp.len());
                node::append(lp, master, id, pairs)
            }),
            None => self.nodes.push(id, node::create(id, pairs, self.nodes.next_node_capacity())),
        }
        self.meta.len += 1;
        self.meta.entries_added = COUNTER_MAX.min(self.meta.entries_added + 1);
        self.meta.last_id = id;
        if self.meta.len == 1 {
            self.meta.first_id = id;
        }
    }

    /// Returns the entry with exactly this ID, unless it has been deleted.
    pub fn get(&self, id: StreamId) -> Option<StreamEntry<'_>> {
        self.nodes.get(id)
    }

    /// Iterates over the entries from `start` to `end`, inclusive.
    pub fn range(&self, start: StreamId, end: StreamId, direction: Direction) -> EntryRange<'_> {
        self.nodes.range(start, end, direction)
    }

    /// Returns true if the nodes that hold the range from `start` to `end` have at least `count` entries.
    #[inline]
    pub fn spans(&self, start: StreamId, end: StreamId, count: usize) -> bool {
        let mut total = 0;
        let has_enough = |(_, lp)| {
            total += node::header(lp).live;
            total >= count as u64
        };
        self.len() >= count as u64
            && self.nodes.iter(start).take_while(|(master, _)| *master <= end).any(has_enough)
    }

    /// Returns the ID of the last live entry.
    pub fn last_entry_id(&self) -> Option<StreamId> {
        self.range(StreamId::MIN, StreamId::MAX, Direction::Backward).next().map(|item| item.id)
    }

    /// Returns the ID of the first stored entry, even if it is marked as deleted.
    pub fn first_stored_id(&self) -> Option<StreamId> {
        let (master, lp) = self.nodes.first()?;
        node::NodeCursor::forward(lp, master).next().map(|item| item.id)
    }

    /// Returns the ID of the last stored entry, even if it is marked as deleted. New IDs must be greater.
    fn last_stored_id(&self) -> Option<StreamId> {
        let (master, lp) = self.nodes.tail()?;
        node::NodeCursor::backward(lp, master).prev().map(|item| item.id)
    }

    /// Deletes an entry. Returns false if it does not exist. Call [`Stream::update_first_id`] afterwards.
    pub fn delete(&mut self, id: StreamId) -> bool {
        let found = self.nodes.delete(id);
        if found {
            self.meta.len -= 1;
            self.meta.max_deleted_id = self.meta.max_deleted_id.max(id);
        }
        found
    }

    /// Recomputes the first ID after deletions.
    pub fn update_first_id(&mut self) {
        if self.meta.len == 0 || self.nodes.get(self.meta.first_id).is_none() {
            let first = self.range(StreamId::MIN, StreamId::MAX, Direction::Forward).next();
            self.meta.first_id = first.map_or(StreamId::MIN, |item| item.id);
        }
    }

    /// Removes entries from the front and returns the number removed.
    pub fn trim(&mut self, strategy: TrimStrategy, precision: TrimPrecision) -> u64 {
        let mut deleted = 0;
        while let Some((master, lp)) = self.nodes.first() {
            if matches!(strategy, TrimStrategy::MaxLen(max) if self.meta.len <= max) {
                break;
            }
            let live = node::header(lp).live;
            if matches!(precision, TrimPrecision::Approximate(limit) if limit != 0 && deleted + live > limit)
            {
                break;
            }
            let whole_node = match strategy {
                TrimStrategy::MaxLen(max) => self.meta.len - live >= max,
                TrimStrategy::MinId(id) => {
                    node::NodeCursor::backward(lp, master).prev().is_none_or(|last| last.id < id)
                }
            };
            if !whole_node && precision != TrimPrecision::Exact {
                break;
            }
            if whole_node {
                self.nodes.remove(master);
                self.meta.len -= live;
                deleted += live;
                continue;
            }
            let len = self.meta.len;
            let from_node = self.nodes.delete_front(master, |id, deleted| match strategy {
                TrimStrategy::MaxLen(max) => len - deleted <= max,
                TrimStrategy::MinId(min) => id >= min,
            });
            self.meta.len -= from_node;
            deleted += from_node;
            break;
        }
        if deleted > 0 {
            self.update_first_id();
        }
        deleted
    }

    /// Sets the last ID and, if they are given, `entries_added` and `max_deleted_id` (`XSETID`). `last_id`
    /// must not be less than the ID of the last live entry.
    pub fn set_id(
        &mut self,
        last_id: StreamId,
        entries_added: Option<u64>,
        max_deleted_id: Option<StreamId>,
    ) {
        if self.last_stored_id().is_some_and(|stored| stored > last_id) {
            self.compact_last_node();
        }
        let added = entries_added.unwrap_or(self.meta.entries_added);
        self.meta.last_id = last_id;
        self.meta.entries_added = added;
        self.meta.max_deleted_id = max_deleted_id.unwrap_or(self.meta.max_deleted_id);
        for group in &mut self.groups {
            group.entries_read = group.entries_read.map(|read| read.min(added));
        }
    }

    /// Rebuilds the last node without its deleted entries, so that their IDs can be used again. An ID cannot
    /// be reused while its deleted entry is still stored. How long a deleted entry stays stored depends on
    /// the node size, which can differ on a replica. Without this rebuild, reusing an ID could therefore have
    /// different results on the primary and the replica.
    fn compact_last_node(&mut self) {
        let Some((master, _)) = self.nodes.tail() else { return };
        let bytes = |value: ListpackValue<'_>| value.bytes(&mut DigitBuffer::default()).to_vec();
        let mut scratch = Stream::default();
        let unlimited = StreamLimits { node_max_bytes: 0, node_max_entries: 0 };
        for item in self.nodes.range(master, StreamId::MAX, Direction::Forward) {
            let pairs: Vec<_> = item.fields().map(|(field, value)| (bytes(field), bytes(value))).collect();
            scratch.append(&unlimited, item.id, pairs.iter().map(|(field, value)| (&field[..], &value[..])));
        }
        self.nodes.remove(master);
        for (master, lp) in scratch.nodes() {
            self.nodes.push(master, lp.to_vec());
        }
    }

    // ---- groups ----

    /// Iterates over the consumer groups, sorted by name.
    pub fn groups(&self) -> impl Iterator<Item = &ConsumerGroup> {
        self.group_indexes.values().map(|at| &self.groups[*at as usize])
    }

    /// Returns the number of consumer groups.
    pub fn groups_len(&self) -> usize {
        self.groups.len()
    }

    /// Returns the argument for [`Stream::group_at`], which is valid until a group is removed.
    pub fn group_index(&self, name: &[u8]) -> Option<usize> {
        self.group_indexes.get(name).map(|at| *at as usize)
    }

    /// Returns the group with an index from [`Stream::group_index`] or [`RemovedIds`].
    pub fn group_at(&self, index: usize) -> &ConsumerGroup {
        &self.groups[index]
    }

    /// Looks up a consumer group by name.
    pub fn group(&self, name: &[u8]) -> Option<&ConsumerGroup> {
        self.group_index(name).map(|at| &self.groups[at])
    }

    /// Like [`Stream::group`], but allows changes.
    pub fn group_mut(&mut self, name: &[u8]) -> Option<&mut ConsumerGroup> {
        self.group_index(name).map(|at| &mut self.groups[at])
    }

    /// Creates a consumer group. Returns `None` if the name is already in use. As in Redis, `entries_read` is
    /// capped at the number of entries added.
    pub fn create_group(
        &mut self,
        name: &[u8],
        last_id: StreamId,
        entries_read: Option<u64>,
    ) -> Option<&mut ConsumerGroup> {
        if self.group_index(name).is_some() {
            return None;
        }
        let entries_read = entries_read.map(|read| read.min(self.meta.entries_added));
        self.group_indexes.insert(name.into(), self.groups.len() as u64);
        self.groups.push(ConsumerGroup::new(name, last_id, entries_read));
        self.groups.last_mut()
    }

    /// Removes a consumer group and returns it.
    pub fn remove_group(&mut self, name: &[u8]) -> Option<ConsumerGroup> {
        let at = self.group_indexes.remove(name)?;
        let removed = self.groups.swap_remove(at as usize);
        if let Some(moved) = self.groups.get(at as usize) {
            self.group_indexes.insert(moved.name().into(), at);
        }
        Some(removed)
    }

    /// Returns up to `count` IDs that have been pending in `group` for at least `min_ms`, longest idle first.
    /// IDs of deleted entries are ignored. The second result is the time in ms until the next pending ID will
    /// have been idle for `min_ms`. That time is 0 if the next ID is already idle long enough, or if all
    /// pending IDs were returned. It is `None` if no ID is pending.
    pub fn idle_pending_ids(
        &mut self,
        group: &[u8],
        min_ms: i64,
        now_ms: i64,
        count: usize,
    ) -> (Vec<StreamId>, Option<i64>) {
        let Some(at) = self.group_index(group) else { return (Vec::new(), None) };
        let (mut idle, mut left_ms) = (Vec::new(), None);
        for (id, pending) in self.groups[at].pending_by_time() {
            if self.nodes.get(id).is_none() {
                continue;
            }
            left_ms = Some(min_ms.saturating_sub(pending.idle_ms(now_ms)).max(0));
            if left_ms != Some(0) || idle.len() == count {
                break;
            }
            idle.push(id);
        }
        (idle, left_ms)
    }

    /// Delivers up to `count` new entries (0 means all) to a group, and calls `each` for every entry, after
    /// the group's last ID has advanced to that entry. If `consumer` is `None` (`NOACK`), the entries do not
    /// become pending.
    pub fn deliver(
        &mut self,
        group: &[u8],
        consumer: Option<ConsumerId>,
        count: usize,
        now_ms: i64,
        each: &mut dyn FnMut(&StreamEntry<'_>, &ConsumerGroup),
    ) {
        let Some(at) = self.group_index(group) else { return };
        let Stream { nodes, meta, groups, .. } = self;
        let group = &mut groups[at];
        let Some(start) = group.last_id.next() else { return };
        let limit = if count == 0 { usize::MAX } else { count };
        for item in nodes.range(start, StreamId::MAX, Direction::Forward).take(limit) {
            meta.advance(group, item.id);
            if let Some(consumer) = consumer {
                group.deliver(item.id, consumer, now_ms);
            }
            each(&item, group);
        }
    }

    /// Redelivers up to `count` (0 means all) of a consumer's pending IDs, starting at `start`. `each`
    /// receives `None` for an entry that was deleted.
    pub fn redeliver(
        &mut self,
        group: &[u8],
        consumer: ConsumerId,
        start: StreamId,
        count: usize,
        now_ms: i64,
        each: &mut dyn FnMut(StreamId, Option<StreamEntry<'_>>),
    ) {
        let Some(at) = self.group_index(group) else { return };
        let group = &mut self.groups[at];
        let limit = if count == 0 { usize::MAX } else { count };
        let ids: Vec<StreamId> = group.consumer(consumer).pending(start).take(limit).collect();
        for id in ids {
            let item = self.nodes.get(id);
            if item.is_some() {
                group.redeliver(id, now_ms);
            }
            each(id, item);
        }
    }

    // ---- RDB access to nodes ----

    /// Returns the number of listpack nodes.
    pub fn nodes_len(&self) -> usize {
        self.nodes.len()
    }

    /// Iterates over the master ID and listpack of each node. The `node` module describes the format.
    pub fn nodes(&self) -> impl Iterator<Item = (StreamId, &[u8])> + '_ {
        self.nodes.iter(StreamId::MIN)
    }

    /// Like [`Stream::nodes`], for a file or a payload, which must not have the data of deleted entries.
    pub fn nodes_to_save(&self) -> impl Iterator<Item = (StreamId, Cow<'_, [u8]>)> + '_ {
        self.nodes().map(|(master, lp)| (master, node::without_deleted_data(lp)))
    }

    /// Validates a node from an RDB and appends it. Its IDs must be greater than those of all earlier nodes.
    /// A node without live entries is skipped. The metadata is updated provisionally until
    /// [`Stream::load_meta`] is called.
    ///
    /// # Errors
    /// Fails if the node is malformed or out of order.
    pub fn load_node(&mut self, master: StreamId, bytes: &[u8]) -> Result<(), CorruptValue> {
        let lp = listpack::validate_and_normalize(bytes).ok_or(CorruptValue)?;
        let last = node::validate(&lp, master).ok_or(CorruptValue)?;
        let is_ordered = match self.nodes.tail() {
            Some(_) => master > self.meta.last_id,
            None => true,
        };
        if !is_ordered {
            return Err(CorruptValue);
        }
        let live = node::header(&lp).live;
        self.meta.last_id = last;
        if live == 0 {
            return Ok(());
        }
        self.nodes.push(master, Cow::into_owned(lp));
        self.meta.len += live;
        self.meta.entries_added += live;
        if self.meta.len == live {
            self.update_first_id();
        }
        Ok(())
    }

    /// Sets the metadata from an RDB, except for the first ID and the length, which are derived from the
    /// loaded nodes. The saved length can be too high in files from old Redis versions.
    ///
    /// # Errors
    /// Fails if the loaded nodes contradict `meta`: they have no entries although `meta.len` is positive,
    /// they have more entries than `meta.len`, or they have an entry after `meta.last_id`.
    pub fn load_meta(&mut self, meta: StreamMeta) -> Result<(), CorruptValue> {
        let is_len_plausible = if self.is_empty() { meta.len == 0 } else { meta.len >= self.meta.len };
        let fits = is_len_plausible && self.last_entry_id().is_none_or(|id| id <= meta.last_id);
        if !fits {
            return Err(CorruptValue);
        }
        let entries_added = meta.entries_added.clamp(self.meta.len, COUNTER_MAX);
        self.set_id(meta.last_id, Some(entries_added), Some(meta.max_deleted_id));
        Ok(())
    }

    // ---- active defragmentation ----

    /// Defragments some nodes. See [`NodeTree::defrag_step`].
    pub(super) fn defrag_nodes(&mut self, from: StreamId, defragger: &mut Defragger) -> Option<StreamId> {
        self.nodes.defrag_step(from, defragger)
    }

    /// Defragments some consumers of a group, starting at `slot`. The first step also defragments the list of
    /// groups. Returns the group and slot at which to resume, or `None` when done.
    pub(super) fn defrag_group(
        &mut self,
        group: usize,
        slot: usize,
        defragger: &mut Defragger,
    ) -> Option<(usize, usize)> {
        if (group, slot) == (0, 0) {
            defrag_vec(&mut self.groups, defragger);
            self.group_indexes.defrag(defragger);
        }
        match self.groups.get_mut(group)?.defrag_step(slot, defragger) {
            Some(slot) => Some((group, slot)),
            None => (group + 1 < self.groups.len()).then_some((group + 1, 0)),
        }
    }

    // ---- memory usage ----

    /// Returns the approximate number of allocations.
    pub(crate) fn free_effort(&self) -> usize {
        self.nodes.len()
            + self.groups.iter().map(ConsumerGroup::free_effort).sum::<usize>()
            + self.idmp.as_ref().map_or(0, |idmp| idmp.free_effort())
    }

    /// Returns the memory used outside the entry, in bytes. Extrapolates from `samples` nodes, and from at
    /// least as many groups and consumers; 0 measures all of them.
    pub(crate) fn memory_bytes(&self, samples: usize) -> usize {
        /// Groups differ more than nodes do.
        const MIN_GROUP_SAMPLES: usize = 32;
        let measured = if samples == 0 { usize::MAX } else { samples.max(MIN_GROUP_SAMPLES) };
        let groups = self.groups.iter().step_by(self.groups.len().div_ceil(measured).max(1));
        let taken = groups.len().max(1);
        let group_bytes: usize = groups.map(|group| group.memory_bytes(measured)).sum();
        size_of::<Stream>()
            + self.nodes.memory_bytes(samples)
            + self.group_indexes.memory_bytes()
            + self.groups.capacity() * size_of::<ConsumerGroup>()
            + group_bytes * self.groups.len() / taken
            + self.idmp.as_ref().map_or(0, |idmp| idmp.memory_bytes())
    }

    /// Asserts the stream's invariants.
    #[cfg(test)]
    fn assert_invariants(&self) {
        let mut live = 0;
        for (master, lp) in self.nodes() {
            assert!(listpack::is_valid(lp));
            let last = node::validate(lp, master).expect("stored nodes are valid");
            assert!(last <= self.meta.last_id && node::header(lp).live > 0);
            live += node::header(lp).live;
        }
        assert_eq!(live, self.meta.len);
        let first = self.range(StreamId::MIN, StreamId::MAX, Direction::Forward).next();
        assert_eq!(first.map_or(StreamId::MIN, |item| item.id), self.meta.first_id);
        for (at, group) in self.groups.iter().enumerate() {
            assert_eq!(self.group_index(group.name()), Some(at));
            group.assert_invariants();
        }
    }
}
