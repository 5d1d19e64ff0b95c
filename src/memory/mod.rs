//! Memory management that runs between commands: eviction under `maxmemory`, active defragmentation,
//! the memory guard, compaction of the key tables and the scan for big keys. If a task deletes keys, the
//! caller must run it inside an execution unit, so that the change log records the deletions.

pub(crate) mod big_keys;
pub(crate) mod breakdown;
pub(crate) mod cache_limit;
pub(crate) mod defrag;
pub(crate) mod eviction;
mod forced_defrag;
pub(crate) mod table_compaction;

use aikv_db::keyspace::lru_lfu::ClockSweep;
use aikv_sys::alloc::headroom::MemoryGuard;
use aikv_sys::clock::MonoMs;
use big_keys::BigKeys;
use cache_limit::{CacheLimit, UncountedInput};
use defrag::DefragState;
use eviction::EvictionState;
use table_compaction::TableCompaction;

/// The `memory_guard_*` counters of INFO.
#[derive(Default)]
pub(crate) struct GuardStats {
    pub disconnections: u64,
    pub refusals: u64,
}

/// The state of all memory management tasks.
#[derive(Default)]
pub struct MemoryState {
    pub eviction: EvictionState,
    pub defrag: DefragState,
    pub(crate) guard: MemoryGuard,
    pub(crate) guard_stats: GuardStats,
    /// The actions of the guard that the log has named recently, and when each last applied.
    pub(crate) logged_actions: Vec<(&'static str, MonoMs)>,
    pub(crate) cache_limit: CacheLimit,
    pub(crate) uncounted_input: UncountedInput,
    pub table_compaction: TableCompaction,
    pub big_keys: BigKeys,
    pub clock_sweep: ClockSweep,
}

impl MemoryState {
    /// Resets the statistics (CONFIG RESETSTAT).
    pub(crate) fn reset_stats(&mut self, now_ns: u64) {
        self.eviction.reset_stats();
        self.guard_stats = GuardStats::default();
        self.defrag.reset_stats(now_ns);
    }
}
