//! A consumer group: its read position, its consumers, and its pending entries list (PEL) of delivered but
//! unacknowledged IDs. An ID can stay pending after its entry is deleted from the stream. An ID released by
//! `XNACK` (*nacked*) stays pending without an owner.
//!
//! Pending entries refer to their owner by [`ConsumerId`].

use super::COUNTER_MAX;
use super::id::StreamId;
use crate::value::CorruptValue;
use aikv_collections::defrag::defrag_vec;
use aikv_collections::shared::{Share, SharedBytes, SharedMap, SharedSet, SharedVec};
use aikv_sys::defrag::Defragger;
use std::ops::Bound;

/// Identifies a consumer within its group. The ID may be reused after the consumer is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(u32);

impl Share for ConsumerId {}

impl ConsumerId {
    /// Marks an entry without an owner: one that was nacked, or that was loaded but not yet assigned to a
    /// consumer.
    const NO_OWNER: ConsumerId = ConsumerId(u32::MAX);
}

/// A consumer in a consumer group, with the IDs that are pending for it.
#[derive(Clone, Debug)]
pub struct Consumer {
    name: SharedBytes,
    /// Unix time in ms of the last attempted read or claim.
    pub seen_ms: i64,
    /// Unix time in ms of the last successful read or claim, or `None` if there was none.
    pub active_ms: Option<i64>,
    pending: SharedSet<StreamId>,
}

impl Share for Consumer {
    fn share(&self) -> Consumer {
        Consumer { name: self.name.share(), pending: self.pending.share(), ..*self }
    }

    fn retire(&self) -> usize {
        self.name.retire() + self.pending.retire()
    }
}

impl Consumer {
    /// Returns the name, which is unique within the group.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the number of PEL entries that the consumer owns.
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Iterates over the consumer's pending IDs, starting at `from`.
    pub fn pending(&self, from: StreamId) -> impl Iterator<Item = StreamId> + '_ {
        self.pending.range(from..).map(|(id, ())| *id)
    }
}

/// The delivery state of an ID in a group's PEL. Redis: `streamNACK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// The current owner.
    consumer: ConsumerId,
    /// Unix time in ms of the last delivery. Nacked entries use increasing negative numbers, so that they
    /// sort first and in the order in which they were nacked.
    delivered_ms: i64,
    /// Number of times the entry was delivered.
    pub deliveries: u64,
}

impl Share for PendingEntry {}

impl PendingEntry {
    /// Returns the owner, or `None` if the entry was nacked.
    pub fn consumer(&self) -> Option<ConsumerId> {
        (self.consumer != ConsumerId::NO_OWNER).then_some(self.consumer)
    }

    /// Returns the Unix time in ms of the last delivery, or 0 if the entry was nacked.
    pub fn delivered_ms(&self) -> i64 {
        self.delivered_ms.max(0)
    }

    /// Returns the time since the last delivery, or `i64::MAX` if the entry was nacked.
    pub fn idle_ms(&self, now_ms: i64) -> i64 {
        if self.consumer == ConsumerId::NO_OWNER {
            i64::MAX
        } else {
            now_ms.saturating_sub(self.delivered_ms)
        }
    }
}

/// The effect of a claim on the delivery count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryCountUpdate {
    /// Counts the claim as a delivery.
    Increment,
    /// Leaves the count unchanged (`JUSTID`).
    Keep,
    /// Replaces the count (`RETRYCOUNT`).
    Set(u64),
}

/// A consumer group of a stream. Redis: `streamCG`.
#[derive(Clone, Debug)]
pub struct ConsumerGroup {
    name: SharedBytes,
    /// The last delivered ID.
    pub last_id: StreamId,
    /// Number of entries ever added to the stream with an ID of at most `last_id`, including deleted entries.
    /// `None` if the number is unknown.
    pub entries_read: Option<u64>,
    pending: SharedMap<StreamId, PendingEntry>,
    /// Pending IDs ordered by delivery time. Built on first use and maintained from then on.
    by_time: Option<SharedSet<(i64, StreamId)>>,
    /// Total number of nacks, used to order nacked entries.
    nack_count: i64,
    slots: SharedVec<Option<Consumer>>,
    by_name: SharedMap<SharedBytes, ConsumerId>,
    /// IDs of vacant slots.
    free: Vec<ConsumerId>,
}

impl Share for ConsumerGroup {
    fn share(&self) -> ConsumerGroup {
        ConsumerGroup {
            name: self.name.share(),
            pending: self.pending.share(),
            by_time: self.by_time.share(),
            slots: self.slots.share(),
            by_name: self.by_name.share(),
            free: self.free.share(),
            ..*self
        }
    }
}

impl ConsumerGroup {
    pub(super) fn new(name: &[u8], last_id: StreamId, entries_read: Option<u64>) -> ConsumerGroup {
        ConsumerGroup {
            name: name.into(),
            last_id,
            entries_read,
            pending: SharedMap::new(),
            by_time: None,
            nack_count: 0,
            slots: SharedVec::default(),
            by_name: SharedMap::new(),
            free: Vec::new(),
        }
    }

    /// Returns the name, which is unique within the stream.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    // ---- consumers ----

    fn slot(&self, id: ConsumerId) -> &Consumer {
        self.slots[id.0 as usize].as_ref().expect("the consumer ID is valid")
    }

    /// Returns a consumer. `id` must refer to an existing consumer of this group.
    pub fn consumer(&self, id: ConsumerId) -> &Consumer {
        self.slot(id)
    }

    /// Like [`ConsumerGroup::consumer`], but allows changes.
    pub fn consumer_mut(&mut self, id: ConsumerId) -> &mut Consumer {
        self.slots[id.0 as usize].as_mut().expect("the consumer ID is valid")
    }

    /// Returns the number of consumers.
    pub fn consumers_len(&self) -> usize {
        self.by_name.len()
    }

    /// Iterates over the consumers, sorted by name.
    pub fn consumers(&self) -> impl Iterator<Item = &Consumer> + '_ {
        self.by_name.values().map(|id| self.slot(*id))
    }

    /// Looks up a consumer by name, without creating it.
    pub fn find_consumer(&self, name: &[u8]) -> Option<ConsumerId> {
        self.by_name.get(name).copied()
    }

    /// Creates a consumer that has never been active. Returns `None` if the name is already in use.
    pub fn create_consumer(&mut self, name: &[u8], seen_ms: i64) -> Option<ConsumerId> {
        if self.find_consumer(name).is_some() {
            return None;
        }
        let consumer = Consumer { name: name.into(), seen_ms, active_ms: None, pending: SharedSet::new() };
        let id = match self.free.pop() {
            Some(id) => {
                self.slots[id.0 as usize] = Some(consumer);
                id
            }
            None => {
                self.slots.push(Some(consumer));
                ConsumerId(u32::try_from(self.slots.len() - 1).expect("fewer consumers than 4 billion"))
            }
        };
        self.by_name.insert(name.into(), id);
        Some(id)
    }

    /// Removes a consumer and its pending entries. Returns the number of entries that were pending.
    pub fn remove_consumer(&mut self, id: ConsumerId) -> usize {
        let consumer = self.slots[id.0 as usize].take().expect("the consumer ID is valid");
        self.by_name.remove(consumer.name()).expect("every consumer is in the name index");
        self.free.push(id);
        for entry in consumer.pending.keys() {
            self.remove_pending(*entry);
        }
        consumer.pending.len()
    }

    // ---- pending IDs ----

    /// Returns the number of entries in the group's PEL.
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Returns the PEL entry of `id`, or `None` if the ID is not pending.
    pub fn get_pending(&self, id: StreamId) -> Option<&PendingEntry> {
        self.pending.get(&id)
    }

    /// Iterates over the PEL, starting at `from`.
    pub fn pending(&self, from: StreamId) -> impl Iterator<Item = (StreamId, &PendingEntry)> + '_ {
        self.pending.range(from..).map(|(id, pending)| (*id, pending))
    }

    /// Returns the lowest and highest pending IDs.
    pub fn pending_bounds(&self) -> Option<(StreamId, StreamId)> {
        Some((*self.pending.first()?.0, *self.pending.last()?.0))
    }

    /// Returns the first pending ID in the range that starts at `from`.
    pub fn next_pending(&self, from: Bound<StreamId>) -> Option<StreamId> {
        self.pending.range((from, Bound::Unbounded)).next().map(|(id, _)| *id)
    }

    /// Inserts or replaces a PEL entry and returns the old one. Removes the ID from its previous owner; the
    /// caller adds it to the new owner.
    fn upsert_pending(&mut self, id: StreamId, new: PendingEntry) -> Option<PendingEntry> {
        let old = self.pending.insert(id, new);
        if let Some(by_time) = &mut self.by_time {
            if let Some(old) = &old {
                by_time.remove(&(old.delivered_ms, id));
            }
            by_time.insert((new.delivered_ms, id), ());
        }
        if let Some(old) = old.filter(|old| old.consumer != new.consumer) {
            self.remove_from_owner(old, id);
        }
        old
    }

    fn remove_pending(&mut self, id: StreamId) -> Option<PendingEntry> {
        let old = self.pending.remove(&id)?;
        if let Some(by_time) = &mut self.by_time {
            by_time.remove(&(old.delivered_ms, id));
        }
        Some(old)
    }

    /// Removes an ID from the pending set of its previous owner.
    fn remove_from_owner(&mut self, old: PendingEntry, id: StreamId) {
        if let Some(consumer) = old.consumer() {
            self.consumer_mut(consumer).pending.remove(&id);
        }
    }

    /// Returns the name of an entry's owner, or an empty name if the entry was nacked.
    pub fn owner(&self, pending: &PendingEntry) -> &[u8] {
        pending.consumer().map_or(b"", |consumer| self.consumer(consumer).name())
    }

    /// Counts the pending entries that have been idle for at least `min_ms`.
    pub fn count_idle(&self, min_ms: i64, now_ms: i64) -> usize {
        self.pending.values().filter(|pending| pending.idle_ms(now_ms) >= min_ms).count()
    }

    /// Iterates over the PEL in order of delivery time, with nacked entries first.
    pub(crate) fn pending_by_time(&mut self) -> impl Iterator<Item = (StreamId, &PendingEntry)> + '_ {
        let pending = &self.pending;
        let by_time = self.by_time.get_or_insert_with(|| {
            let mut times: Vec<_> = pending.iter().map(|(id, pending)| (pending.delivered_ms, *id)).collect();
            // Inserting in order leaves the pages full.
            times.sort();
            let mut by_time = SharedSet::new();
            for time in times {
                by_time.insert(time, ());
            }
            by_time
        });
        by_time.keys().map(|(_, id)| (*id, pending.get(id).expect("every indexed ID is pending")))
    }

    /// Releases an ID (`XNACK`). It stays pending without an owner until a consumer claims it.
    pub fn nack(&mut self, id: StreamId, deliveries: u64) {
        super::record_idmp_or_xnack_use();
        let delivered_ms = i64::MIN + self.nack_count;
        self.nack_count += 1;
        self.upsert_pending(id, PendingEntry { consumer: ConsumerId::NO_OWNER, delivered_ms, deliveries });
    }

    /// Returns the nacked IDs in the order in which they were nacked.
    pub fn nacked_ids(&self) -> Vec<StreamId> {
        if self.nack_count == 0 {
            return Vec::new();
        }
        let nacked = self.pending.iter().filter(|(_, pending)| pending.consumer().is_none());
        let mut nacked: Vec<(i64, StreamId)> =
            nacked.map(|(id, pending)| (pending.delivered_ms, *id)).collect();
        nacked.sort();
        nacked.into_iter().map(|(_, id)| id).collect()
    }

    /// Records the first delivery of an entry. If the ID is already pending because the group's last ID was
    /// moved back, this consumer takes it over.
    pub(crate) fn deliver(&mut self, id: StreamId, consumer: ConsumerId, now_ms: i64) {
        let new = PendingEntry { consumer, delivered_ms: now_ms, deliveries: 1 };
        self.upsert_pending(id, new);
        let consumer = self.consumer_mut(consumer);
        consumer.pending.insert(id, ());
        consumer.active_ms = Some(now_ms);
    }

    /// Updates the delivery time and count of an ID that is delivered to its owner again.
    pub(crate) fn redeliver(&mut self, id: StreamId, now_ms: i64) {
        if let Some(old) = self.pending.get(&id).copied() {
            self.upsert_pending(
                id,
                PendingEntry {
                    delivered_ms: now_ms,
                    deliveries: old.deliveries.saturating_add(1).min(COUNTER_MAX),
                    ..old
                },
            );
        }
    }

    /// Assigns an ID to `consumer` and returns the new PEL entry. If the ID was not pending, its delivery
    /// count starts at 1 before `deliveries` is applied.
    pub fn claim(
        &mut self,
        id: StreamId,
        consumer: ConsumerId,
        delivered_ms: i64,
        deliveries: DeliveryCountUpdate,
        now_ms: i64,
    ) -> PendingEntry {
        let old = self.pending.get(&id).copied();
        let before = old.map_or(1, |old| old.deliveries);
        let deliveries = match deliveries {
            DeliveryCountUpdate::Increment => before.saturating_add(1).min(COUNTER_MAX),
            DeliveryCountUpdate::Keep => before,
            DeliveryCountUpdate::Set(n) => n,
        };
        let new = PendingEntry { consumer, delivered_ms, deliveries };
        self.upsert_pending(id, new);
        let consumer = self.consumer_mut(consumer);
        consumer.pending.insert(id, ());
        consumer.active_ms = Some(now_ms);
        new
    }

    /// Removes an ID from the PEL and returns its entry, or `None` if it was not pending.
    pub fn acknowledge(&mut self, id: StreamId) -> Option<PendingEntry> {
        let pending = self.remove_pending(id)?;
        self.remove_from_owner(pending, id);
        Some(pending)
    }

    // ---- loading from an RDB ----

    /// Adds an unowned PEL entry for a later [`ConsumerGroup::assign`]. An RDB lists the group's PEL before
    /// the consumers.
    ///
    /// # Errors
    /// Fails if the ID is a duplicate.
    pub fn load_pending(
        &mut self,
        id: StreamId,
        delivered_ms: i64,
        deliveries: u64,
    ) -> Result<(), CorruptValue> {
        let (delivered_ms, deliveries) = (delivered_ms.max(0), deliveries.min(COUNTER_MAX));
        let pending = PendingEntry { consumer: ConsumerId::NO_OWNER, delivered_ms, deliveries };
        self.pending.insert(id, pending).map_or(Ok(()), |_| Err(CorruptValue))
    }

    /// Assigns a loaded PEL entry to a consumer.
    ///
    /// # Errors
    /// Fails if the ID is not pending or already has an owner.
    pub fn assign(&mut self, id: StreamId, consumer: ConsumerId) -> Result<(), CorruptValue> {
        let pending = self.pending.get_mut(&id).ok_or(CorruptValue)?;
        if pending.consumer != ConsumerId::NO_OWNER {
            return Err(CorruptValue);
        }
        pending.consumer = consumer;
        self.consumer_mut(consumer).pending.insert(id, ());
        Ok(())
    }

    /// Marks a loaded PEL entry as nacked.
    ///
    /// # Errors
    /// Fails if the ID is not pending, has an owner or is already nacked.
    pub fn load_nacked(&mut self, id: StreamId) -> Result<(), CorruptValue> {
        let unowned = self
            .pending
            .get(&id)
            .filter(|pending| pending.consumer == ConsumerId::NO_OWNER && pending.delivered_ms >= 0);
        let deliveries = unowned.ok_or(CorruptValue)?.deliveries;
        self.nack(id, deliveries);
        Ok(())
    }

    /// Returns true if every pending ID has an owner or was nacked, which must hold after loading.
    pub fn is_fully_assigned(&self) -> bool {
        self.pending.values().all(|pending| pending.consumer().is_some() || pending.delivered_ms < 0)
    }

    /// Defragments some consumers, starting at slot `from`. The first step also defragments the group's own
    /// allocations. Small PEL trees are moved, and large ones stay in place. Returns the slot at which to
    /// resume, or `None` when done.
    pub(super) fn defrag_step(&mut self, from: usize, defragger: &mut Defragger) -> Option<usize> {
        /// Number of consumers and pending IDs processed per step.
        const ELEMENTS_PER_STEP: usize = 256;
        if from == 0 {
            self.name.defrag(defragger);
            self.pending.defrag(defragger);
            if let Some(by_time) = &mut self.by_time {
                by_time.defrag(defragger);
            }
            self.slots.defrag(defragger);
            self.by_name.defrag(defragger);
            defrag_vec(&mut self.free, defragger);
        }
        let mut elements = 0;
        for slot in from..self.slots.len() {
            if elements >= ELEMENTS_PER_STEP {
                return Some(slot);
            }
            elements += 1;
            let Some(Some(consumer)) = self.slots.get_unshared(slot) else { continue };
            consumer.name.defrag(defragger);
            consumer.pending.defrag(defragger);
            elements += consumer.pending.len();
        }
        None
    }

    // ---- memory usage ----

    /// Returns the approximate number of allocations to free.
    pub(super) fn free_effort(&self) -> usize {
        self.pending.len() + self.by_name.len()
    }

    /// Returns the heap memory used by the group, in bytes. Measures at most `samples` consumers.
    pub(super) fn memory_bytes(&self, samples: usize) -> usize {
        let (mut name_bytes, mut pending_bytes, mut other_pending) = (0, 0, self.pending.len());
        for consumer in self.consumers().take(samples) {
            name_bytes += 2 * consumer.name.len();
            pending_bytes += consumer.pending.memory_bytes();
            other_pending -= consumer.pending.len();
        }
        if self.consumers_len() > samples {
            name_bytes = name_bytes * self.consumers_len() / samples;
            pending_bytes += other_pending * size_of::<StreamId>();
        }
        self.name.len()
            + self.pending.memory_bytes()
            + self.by_time.as_ref().map_or(0, SharedSet::memory_bytes)
            + self.slots.memory_bytes()
            + self.by_name.memory_bytes()
            + self.free.capacity() * size_of::<ConsumerId>()
            + name_bytes
            + pending_bytes
    }

    /// Asserts that the group's PEL, its indexes and the consumers' pending sets are consistent.
    #[cfg(test)]
    pub(super) fn assert_invariants(&self) {
        let of_consumers: usize = self.consumers().map(Consumer::pending_len).sum();
        assert_eq!(of_consumers + self.nacked_ids().len(), self.pending.len());
        for (id, pending) in self.pending.iter() {
            assert!(pending.consumer().is_none_or(|consumer| self.slot(consumer).pending.get(id).is_some()));
        }
        if let Some(by_time) = &self.by_time {
            let times: std::collections::BTreeSet<_> =
                self.pending.iter().map(|(id, p)| (p.delivered_ms, *id)).collect();
            assert!(by_time.keys().eq(&times));
        }
        assert!(self.by_name.iter().all(|(name, id)| *name == self.slot(*id).name));
    }
}
