//! Finds the largest keys without a client-side scan. A slow background scan visits a few hundred keys at a
//! time and keeps the largest. A pass over a million keys takes a few minutes. To find a new big key sooner,
//! the server also checks the keys of slow commands, and of the commands that it samples for the dashboard.
//! This scan also feeds the totals of `breakdown`.

use super::breakdown::{CompletePass, PassTotals};
use aikv_config::Config;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::value::Entry;
use aikv_db::value::cold::{StoredEntry, StoredRef};
use aikv_db::value::{self, ValueType};
use aikv_metrics::dashboard::KeyUsage;
use aikv_sys::clock::{Clock, MonoMs};
use std::ops::Deref;

/// Number of keys tracked.
const MAX_TRACKED: usize = 20;
/// Number of keys reported.
const MAX_REPORTED: usize = 10;
/// Keys visited between clock reads.
const KEYS_PER_STEP: usize = 32;
/// Pause between two passes.
const PASS_INTERVAL_MS: u64 = 30_000;
/// Only keys larger than this many bytes are tracked.
const MIN_BYTES: usize = 1024;

/// Keys with names longer than this many bytes are not tracked, because the names of the reported keys are
/// copied once per second for the metrics.
const MAX_KEY_LEN: usize = 1024;

/// If a tracked value has more elements than this, its size is estimated instead of being measured again.
const MAX_REMEASURED_ELEMENTS: usize = 4096;

/// A key found by the big-key scan.
#[derive(Clone, Debug)]
pub(crate) struct BigKey {
    pub db: usize,
    pub key: Box<[u8]>,
    pub kind: ValueType,
    /// Memory usage in bytes.
    pub bytes: usize,
    /// Number of elements, or the length of a string in bytes. `None` if the type has no length, or if the
    /// value is cold.
    pub len: Option<usize>,
}

/// The state of the big-key scan and the largest keys found so far.
#[derive(Default)]
pub struct BigKeys {
    db: usize,
    cursor: u64,
    /// The largest keys from this pass and the previous one, largest first.
    largest: Vec<BigKey>,
    totals: PassTotals,
    last_pass: Option<CompletePass>,
    next_pass_ms: u64,
    is_due: bool,
}

impl BigKeys {
    /// Requests one slice if the metrics port is enabled and the pause between passes has ended. `now_ms` is
    /// monotonic time.
    pub(crate) fn schedule(&mut self, config: &Config, now_ms: u64) {
        self.is_due = config.metrics_port != 0 && now_ms >= self.next_pass_ms;
    }

    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Continues the scan for one time slice. The scan deletes expired keys, so it must run in an execution
    /// unit.
    pub(crate) fn scan_slice(&mut self, keyspace: &mut Keyspace, clock: &Clock, deadline_ns: u64) {
        self.is_due = false;
        loop {
            let db = self.db;
            let step = keyspace.scan(db, self.cursor, KEYS_PER_STEP, &mut |entry| {
                let bytes = entry.memory_bytes();
                let persistent_bytes = if entry.expiry().is_none() { bytes } else { 0 };
                self.totals.add_key(db, entry.key(), KeyUsage { keys: 1, bytes, persistent_bytes });
                self.check_entry(db, &entry, bytes);
            });
            self.cursor = step.next_cursor;
            if self.cursor == 0 {
                self.totals.finish_database(db);
                self.db += 1;
                if self.db >= keyspace.databases() {
                    return self.finish_pass(keyspace, clock.mono_ns() / 1_000_000);
                }
            }
            if clock.mono_ns() >= deadline_ns {
                return;
            }
        }
    }

    /// Checks the size of a key that a command accessed.
    pub(crate) fn check_key(&mut self, keyspace: &Keyspace, db: usize, key: &[u8]) {
        let rank = self.largest.iter().position(|big| big.db == db && *big.key == *key);
        // `top` measures the reported keys anyway, and counting the samples of a time series is not cheap.
        if rank.is_none_or(|rank| rank >= MAX_REPORTED)
            && let Some(entry) = keyspace.peek(db, HashedKey::new(key))
        {
            let known = || self.largest.get(rank?);
            self.check_entry(db, &entry, estimate_bytes(&entry, known));
        }
    }

    fn check_entry(&mut self, db: usize, entry: &StoredEntry<impl Deref<Target = Entry>>, bytes: usize) {
        let threshold = self.largest.get(MAX_TRACKED - 1).map_or(MIN_BYTES, |smallest| smallest.bytes);
        if bytes > threshold && entry.key().len() <= MAX_KEY_LEN {
            let (kind, len) = (entry.value_type(), entry.hot().and_then(value::reported_len));
            self.track(BigKey { db, key: entry.key().into(), kind, bytes, len });
        }
    }

    fn track(&mut self, big: BigKey) {
        self.largest.retain(|other| other.db != big.db || other.key != big.key);
        let index = self.largest.partition_point(|other| other.bytes >= big.bytes);
        self.largest.insert(index, big);
        self.largest.truncate(MAX_TRACKED);
    }

    /// Ends a pass and drops tracked keys that have become small, which frees their places for the next pass.
    fn finish_pass(&mut self, keyspace: &Keyspace, now_ms: u64) {
        self.db = 0;
        self.next_pass_ms = now_ms + PASS_INTERVAL_MS;
        self.largest = remeasure(&self.largest, keyspace);
        self.last_pass = Some(std::mem::take(&mut self.totals).finish(MonoMs::from_ms(now_ms)));
    }

    pub(crate) fn last_pass(&self) -> Option<&CompletePass> {
        self.last_pass.as_ref()
    }

    /// Returns the largest keys with their current sizes, largest first.
    pub(crate) fn top(&self, keyspace: &Keyspace) -> Vec<BigKey> {
        let mut keys = remeasure(&self.largest[..self.largest.len().min(MAX_REPORTED)], keyspace);
        keys.sort_by_key(|big| std::cmp::Reverse(big.bytes));
        keys
    }
}

/// Returns the memory usage of an entry. Measuring a list takes time proportional to its number of nodes. For
/// a large tracked value, the result is therefore an estimate: the last known size, scaled by the change in
/// length. The scan measures the value again when it next reaches the key.
fn estimate_bytes<'a>(stored: &StoredRef<'_>, known: impl FnOnce() -> Option<&'a BigKey>) -> usize {
    let Some(entry) = stored.hot() else { return stored.memory_bytes() };
    let Some(big) = value::free_effort_exceeds(entry, MAX_REMEASURED_ELEMENTS).then(known).flatten() else {
        return value::memory_bytes(entry);
    };
    match (big.len, value::reported_len(entry)) {
        (Some(old @ 1..), Some(new @ 1..)) => (big.bytes as f64 * new as f64 / old as f64) as usize,
        _ => big.bytes,
    }
}

/// Returns the keys with their current sizes, omitting those that no longer exist or have become small.
fn remeasure(largest: &[BigKey], keyspace: &Keyspace) -> Vec<BigKey> {
    let measure = |big: &BigKey| {
        let entry = keyspace.peek(big.db, HashedKey::new(&big.key))?;
        let (kind, bytes, len) = (
            entry.value_type(),
            estimate_bytes(&entry, || Some(big)),
            entry.hot().and_then(value::reported_len),
        );
        (bytes > MIN_BYTES).then(|| BigKey { kind, bytes, len, ..big.clone() })
    };
    largest.iter().filter_map(measure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_collections::blob::Blob;
    use aikv_collections::entry::NewPayload;
    use aikv_db::keyspace::LazyFreeHandle;
    use aikv_db::keyspace::lru_lfu::{AccessClock, AccessPolicy};

    #[test]
    fn key_with_long_name_is_not_tracked() {
        let access = AccessClock::new(AccessPolicy::Lru, 0);
        let mut keyspace = Keyspace::new(1, access, 1, LazyFreeHandle::inline());
        for name in [&b"short"[..], &[b'k'; 1 << 20]] {
            let value = NewPayload::Blob(Blob::from_slice(&[b'v'; 5000]));
            keyspace.set(
                0,
                HashedKey::new(name),
                ValueType::String,
                value,
                aikv_db::keyspace::TtlUpdate::Clear,
            );
        }
        let mut big = BigKeys::default();
        big.scan_slice(&mut keyspace, &Clock::fake(0), u64::MAX);
        let names: Vec<_> = big.top(&keyspace).into_iter().map(|big| big.key).collect();
        assert_eq!(names, [b"short"[..].into()]);
    }
}
