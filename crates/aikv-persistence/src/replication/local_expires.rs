//! The keys with a TTL that clients wrote to a writable replica. The primary will never delete them, so the
//! replica must (`slaveKeysWithExpire` in Redis).

use aikv_db::keyspace::Keyspace;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LocalKey {
    db: usize,
    name: Arc<[u8]>,
}

/// One expire time per key, as Unix time in ms, however often the key is written.
#[derive(Default)]
pub struct LocalExpires {
    by_key: BTreeMap<LocalKey, i64>,
    by_time: BTreeSet<(i64, LocalKey)>,
}

impl LocalExpires {
    /// Returns the number of tracked keys.
    pub fn key_count(&self) -> usize {
        self.by_time.len()
    }

    /// Records the expire time of a key that a client has changed or deleted.
    pub fn track(&mut self, keyspace: &Keyspace, db: usize, name: &[u8]) {
        let key = LocalKey { db, name: name.into() };
        if let Some(old_ms) = self.by_key.remove(&key) {
            self.by_time.remove(&(old_ms, key.clone()));
        }
        if let Some(at_ms) = keyspace.expire_time(db, name) {
            self.by_key.insert(key.clone(), at_ms);
            self.by_time.insert((at_ms, key));
        }
    }

    /// Returns true if a key has reached its expire time.
    pub fn is_due(&self, now_ms: i64) -> bool {
        self.by_time.first().is_some_and(|(at_ms, _)| *at_ms <= now_ms)
    }

    /// Deletes the expired keys. Must run inside an execution unit.
    pub fn expire(&mut self, keyspace: &mut Keyspace, now_ms: i64) {
        while self.is_due(now_ms)
            && let Some((_, key)) = self.by_time.pop_first()
        {
            self.by_key.remove(&key);
            keyspace.force_expire(key.db, &key.name);
        }
    }
}
