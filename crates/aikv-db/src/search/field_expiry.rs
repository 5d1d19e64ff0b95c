//! Tracks the indexed hashes that have fields with a TTL, ordered by the time at which their next field
//! expires.
//!
//! A field can expire long before it is deleted, especially on a replica. The change log reports only the
//! deletion. The first query after the expire time must not see the field, so the hash is indexed again
//! before that query runs.

use foldhash::HashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct FieldExpiry {
    by_key: HashMap<Arc<[u8]>, i64>,
    by_time: BTreeSet<(i64, Arc<[u8]>)>,
}

impl FieldExpiry {
    /// Sets or clears the Unix time in ms at which the next field of a hash expires.
    pub(super) fn set(&mut self, key: &[u8], at_ms: Option<i64>) {
        if !self.by_key.is_empty()
            && let Some((key, old_ms)) = self.by_key.remove_entry(key)
        {
            self.by_time.remove(&(old_ms, key));
            if self.by_key.len() < self.by_key.capacity() / 8 {
                self.by_key.shrink_to_fit();
            }
        }
        if let Some(at_ms) = at_ms {
            let key: Arc<[u8]> = key.into();
            self.by_key.insert(key.clone(), at_ms);
            self.by_time.insert((at_ms, key));
        }
    }

    /// Returns a hash with a field that expires at or before `cutoff_ms`.
    pub(super) fn next_due(&self, cutoff_ms: i64) -> Option<Arc<[u8]>> {
        self.by_time.first().filter(|(at_ms, _)| *at_ms <= cutoff_ms).map(|(_, key)| key.clone())
    }
}
