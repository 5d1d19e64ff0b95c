//! Memory management that runs between commands: eviction under `maxmemory`, active defragmentation,
//! the memory guard, compaction of the key tables and the scan for big keys. If a task deletes keys, the
//! caller must run it inside an execution unit, so that the change log records the deletions.

pub(crate) mod big_keys;
mod breakdown;
pub(crate) mod cache_limit;
pub(crate) mod defrag;
pub(crate) mod eviction;
mod forced_defrag;
pub(crate) mod guard;
pub(crate) mod table_compaction;

use aikv_db::keyspace::lru_lfu::ClockSweep;
use big_keys::BigKeys;
use cache_limit::{CacheLimit, InputAllowance};
use defrag::DefragState;
use eviction::EvictionState;
use guard::MemoryGuard;
use table_compaction::TableCompaction;

/// The state of all memory management tasks.
#[derive(Default)]
pub struct MemoryState {
    pub eviction: EvictionState,
    pub defrag: DefragState,
    pub(crate) guard: MemoryGuard,
    pub(crate) cache_limit: CacheLimit,
    pub(crate) input_allowance: InputAllowance,
    pub table_compaction: TableCompaction,
    pub big_keys: BigKeys,
    pub clock_sweep: ClockSweep,
}

impl MemoryState {
    /// Resets the statistics (CONFIG RESETSTAT).
    pub(crate) fn reset_stats(&mut self, now_ns: u64) {
        self.eviction.reset_stats();
        self.guard.stats = guard::GuardStats::default();
        self.defrag.reset_stats(now_ns);
    }
}
