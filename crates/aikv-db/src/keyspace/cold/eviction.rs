//! Decides whether a cache moves values to disk or evicts keys. `maxmemory-policy` chooses its victims among
//! all keys, wherever their values are, so that a tier never lowers the hit rate.

use super::scan::is_movable;
use crate::keyspace::Keyspace;
use crate::value::cold::ColdValue;

/// The memory of a key whose value is on disk, without its name: its entry and its share of the table.
const DISK_KEY_BYTES: usize = 56;
/// The length of a name is averaged over this many random keys, of which each cron call replaces a few.
const NAME_WINDOW: usize = 1024;
const NAME_SAMPLES: usize = 64;
/// Keeps one huge name from dominating the average.
const MAX_SAMPLED_NAME_BYTES: usize = 4096;
/// The keys on disk are what fills the memory if they take this percentage of it.
const FILLING_PERCENT: usize = 75;
/// The keys that are examined for a movable value after each eviction.
const MOVABLE_SAMPLES: usize = 5;

#[derive(Default)]
pub(super) struct DiskKeys {
    /// The moving average of the length of their names, and the number of samples in it.
    name_bytes: f64,
    name_samples: usize,
}

impl DiskKeys {
    fn record_name(&mut self, name: &[u8]) {
        self.name_samples = (self.name_samples + 1).min(NAME_WINDOW);
        let bytes = name.len().min(MAX_SAMPLED_NAME_BYTES) as f64;
        self.name_bytes += (bytes - self.name_bytes) / self.name_samples as f64;
    }
}

impl Keyspace {
    /// Samples the names of keys on disk, from each database in proportion to its size.
    pub(super) fn sample_disk_keys(&mut self) {
        if !self.cold.can_evict() || self.cold_stats().tier_keys.get() == 0 {
            return;
        }
        let total_keys = self.total_keys().max(1);
        for db in self.dbs.iter().filter(|db| !db.is_empty()) {
            db.sample(&mut self.rng, (NAME_SAMPLES * db.len()).div_ceil(total_keys), &mut |entry| {
                if ColdValue::of(entry).is_some_and(|value| value.is_on_disk()) {
                    self.cold.disk_keys.record_name(entry.key());
                }
            });
        }
    }

    fn do_keys_fill_memory(&self) -> bool {
        let bytes_each = DISK_KEY_BYTES + self.cold.disk_keys.name_bytes as usize;
        let bytes = self.cold_stats().tier_keys.get() * bytes_each + self.index_bytes;
        bytes >= self.counted_bytes() / 100 * FILLING_PERCENT
    }

    /// Returns true if the tier takes values, so that a cache must move them before it evicts.
    pub(super) fn must_move_before_evicting(&self) -> bool {
        (self.cold.tier.has_room(0) || self.cold.awaits_compaction()) && !self.do_keys_fill_memory()
    }

    /// Called after a key of `db` was evicted, which has freed `disk_bytes` and `memory_bytes`.
    pub(in crate::keyspace) fn on_evicted(&mut self, db: usize, disk_bytes: usize, memory_bytes: usize) {
        if disk_bytes > 0
            && !(self.cold.tier.is_full() || self.cold.tier.has_room(0) || self.cold.is_compacting)
        {
            // The room may need a compaction, without which more keys would be evicted.
            self.maintain_tier();
        }
        // Eviction keeps the hot data from growing, so it must report the movable values that new writes add.
        if self.cold.scan.is_resting() && self.must_move_before_evicting() {
            let mut has_movable = false;
            self.dbs[db]
                .sample(&mut self.rng, MOVABLE_SAMPLES, &mut |entry| has_movable |= is_movable(entry));
            self.cold.scan.record_eviction(memory_bytes, has_movable);
        }
    }
}
