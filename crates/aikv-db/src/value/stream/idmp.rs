//! Idempotent production for streams (`XADD ... IDMP`). For each producer, the stream maps recent message IDs
//! to the entries that they created, so that a retried message is not added twice. The age of a record is
//! derived from the timestamp in its entry ID.

use super::id::StreamId;
use aikv_collections::shared::{Share, SharedMap, SharedSet};
use std::sync::Arc;

type Name = Arc<[u8]>;

/// Limits on the age and the number of idempotency records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdmpRetention {
    /// Maximum age of a record.
    pub seconds: u64,
    /// Maximum number of records per producer.
    pub messages: u64,
}

impl Default for IdmpRetention {
    fn default() -> IdmpRetention {
        IdmpRetention { seconds: 100, messages: 100 }
    }
}

/// The idempotency records of one producer.
#[derive(Clone, Debug, Default)]
struct Producer {
    entries: SharedMap<Name, StreamId>,
    /// The records of `entries`, oldest first.
    order: SharedSet<(StreamId, Name)>,
}

impl Share for Producer {
    fn share(&self) -> Producer {
        Producer { entries: self.entries.share(), order: self.order.share() }
    }

    fn retire(&self) -> usize {
        self.entries.retire() + self.order.retire()
    }
}

fn first_record(records: &SharedSet<(StreamId, Name)>) -> Option<&(StreamId, Name)> {
    records.first().map(|(record, ())| record)
}

/// The idempotency records and counters of a stream.
#[derive(Clone, Debug)]
pub struct IdmpState {
    /// The limits on the age and number of records.
    pub retention: IdmpRetention,
    producers: SharedMap<Name, Producer>,
    /// Each producer's name, keyed by the entry ID of its oldest record.
    oldest: SharedSet<(StreamId, Name)>,
    messages: usize,
    bytes: usize,
    /// Number of idempotent messages ever added.
    pub added: u64,
    /// Number of duplicate messages detected.
    pub duplicates: u64,
}

impl Share for IdmpState {
    fn share(&self) -> IdmpState {
        IdmpState { producers: self.producers.share(), oldest: self.oldest.share(), ..*self }
    }
}

impl IdmpState {
    /// Creates a state without records.
    pub fn new(retention: IdmpRetention) -> IdmpState {
        IdmpState {
            retention,
            producers: SharedMap::new(),
            oldest: SharedSet::new(),
            messages: 0,
            bytes: 0,
            added: 0,
            duplicates: 0,
        }
    }

    /// Returns true if no message is recorded. The counters may still be above 0.
    pub fn is_empty(&self) -> bool {
        self.messages == 0
    }

    /// Returns the lowest entry ID that is still within the retention period.
    pub fn retention_cutoff(&self, now_ms: i64) -> StreamId {
        let age_ms = self.retention.seconds.saturating_mul(1000);
        StreamId::new((now_ms.max(0) as u64).saturating_sub(age_ms), 0)
    }

    /// Removes the records that are older than the retention period.
    pub fn expire(&mut self, now_ms: i64) {
        let cutoff = self.retention_cutoff(now_ms);
        while let Some((_, name)) = first_record(&self.oldest).filter(|(id, _)| *id < cutoff) {
            let name = name.clone();
            self.evict_oldest(&name);
        }
    }

    /// Returns the ID of the entry that a message created, if it is still recorded.
    pub fn find(&self, producer: &[u8], message: &[u8]) -> Option<StreamId> {
        self.producers.get(producer)?.entries.get(message).copied()
    }

    /// Records the entry that a message created. If the producer then has more records than the retention
    /// allows, evicts the producer's oldest records.
    pub fn record(&mut self, producer: &[u8], message: &[u8], id: StreamId) {
        let name = match self.producers.get_key_value(producer) {
            Some((name, _)) => name.clone(),
            None => {
                let name = Name::from(producer);
                self.producers.insert(name.clone(), Producer::default());
                name
            }
        };
        let records = self.producers.get_mut(&name).expect("the producer was just found or inserted");
        let before = first_record(&records.order).cloned();
        let message = Name::from(message);
        if let Some(old) = records.entries.insert(message.clone(), id) {
            records.order.remove(&(old, message.clone()));
        } else {
            self.messages += 1;
            self.bytes += message.len();
        }
        records.order.insert((id, message), ());
        let (count, after) = (records.order.len() as u64, first_record(&records.order).cloned());
        self.reindex_oldest(&name, before, after);
        for _ in self.retention.messages..count {
            self.evict_oldest(&name);
        }
    }

    fn evict_oldest(&mut self, name: &Name) {
        let records = self.producers.get_mut(name).expect("the producer exists");
        let before = first_record(&records.order).cloned().expect("every producer has at least one record");
        records.order.remove(&before);
        records.entries.remove(&before.1);
        self.messages -= 1;
        self.bytes -= before.1.len();
        let after = first_record(&records.order).cloned();
        if after.is_none() {
            self.producers.remove(name);
        }
        self.reindex_oldest(name, Some(before), after);
    }

    fn reindex_oldest(
        &mut self,
        name: &Name,
        before: Option<(StreamId, Name)>,
        after: Option<(StreamId, Name)>,
    ) {
        if let Some((id, _)) = before {
            self.oldest.remove(&(id, name.clone()));
        }
        if let Some((id, _)) = after {
            self.oldest.insert((id, name.clone()), ());
        }
    }

    /// Removes all records but keeps the counters.
    pub fn clear(&mut self) {
        *self =
            IdmpState { added: self.added, duplicates: self.duplicates, ..IdmpState::new(self.retention) };
    }

    /// Returns the number of producers and the number of records. Ignores records that are older than the
    /// retention period, and producers that have only such records.
    pub fn counts(&self, now_ms: i64) -> (usize, usize) {
        let cutoff = self.retention_cutoff(now_ms);
        let (mut producers, mut messages) = (self.producers.len(), self.messages);
        for (_, name) in self.oldest.keys().take_while(|(id, _)| *id < cutoff) {
            let order = &self.producers.get(name).expect("the producer exists").order;
            let old = order.keys().take_while(|(id, _)| *id < cutoff).count();
            producers -= usize::from(old == order.len());
            messages -= old;
        }
        (producers, messages)
    }

    /// Iterates over the producers. Each producer's records are ordered oldest first.
    pub fn producers(&self) -> impl Iterator<Item = (&[u8], &SharedSet<(StreamId, Name)>)> {
        self.producers.iter().map(|(name, producer)| (&**name, &producer.order))
    }

    /// Returns the approximate number of allocations to free.
    pub(crate) fn free_effort(&self) -> usize {
        self.messages + self.producers.len()
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        /// Size of the two reference counts of each `Arc`.
        const COUNTERS: usize = 16;
        let each = 2 * size_of::<(StreamId, Name)>() + COUNTERS;
        size_of::<IdmpState>()
            + self.bytes
            + self.messages * each
            + self.producers.len() * (each + size_of::<Producer>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(ms: u64) -> StreamId {
        StreamId::new(ms, 0)
    }

    #[test]
    fn records_are_evicted_by_age_and_count() {
        let mut idmp = IdmpState::new(IdmpRetention { seconds: 10, messages: 2 });
        idmp.record(b"p", b"a", id(1_000));
        idmp.record(b"p", b"b", id(2_000));
        idmp.record(b"q", b"a", id(3_000));
        assert_eq!((idmp.find(b"p", b"a"), idmp.find(b"q", b"a")), (Some(id(1_000)), Some(id(3_000))));
        idmp.record(b"p", b"c", id(4_000));
        assert_eq!((idmp.find(b"p", b"a"), idmp.counts(5_000)), (None, (2, 3)));
        assert_eq!(idmp.counts(13_001), (1, 1));
        idmp.expire(13_001);
        assert_eq!((idmp.counts(13_001), idmp.find(b"q", b"a")), ((1, 1), None));
        idmp.expire(15_000);
        assert!(idmp.is_empty() && idmp.oldest.is_empty() && idmp.bytes == 0);
    }
}
