//! Connects eviction and active defrag, which the `memory` module implements, to the rest of the server, and
//! computes memory overhead.

use super::Server;
use crate::memory::defrag::{DefragConditions, DefragCtx, DefragState};
use aikv_clients::client::CloseMode;
use aikv_persistence::manager::child::Child;

/// Whether commands can get more memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MemoryStatus {
    Available,
    /// Memory may be over the limit, but freezing or eviction is reclaiming memory in the background.
    Reclaiming,
    /// Memory is over the limit, and nothing more can be evicted.
    Exhausted,
}

impl Server {
    /// Evicts keys while used memory exceeds `maxmemory`, like `performEvictions` in Redis.
    #[inline]
    pub(super) fn perform_evictions(&mut self) -> MemoryStatus {
        self.keyspace.track_usage_between_commands();
        if aikv_sys::alloc::used_memory() <= self.keyspace.maxmemory_bytes().unwrap_or(0) {
            self.memory.eviction.mark_within_limit(&self.time.clock);
            return MemoryStatus::Available;
        }
        self.evict_excess()
    }

    #[inline(never)]
    fn evict_excess(&mut self) -> MemoryStatus {
        if self.memory.eviction.is_evicting_in_background(&self.keyspace)
            || (self.keyspace.can_free_by_freezing() && !self.is_loading())
        {
            return MemoryStatus::Reclaiming;
        }
        self.run_eviction_round()
    }

    /// Continues an eviction that has reached its time limit.
    pub(super) fn continue_evictions(&mut self, deadline_ns: u64) {
        self.run_eviction_round();
        while self.memory.eviction.is_evicting_in_background(&self.keyspace)
            && self.time.clock.mono_ns() < deadline_ns
        {
            self.run_eviction_round();
        }
    }

    pub(super) fn run_eviction_round(&mut self) -> MemoryStatus {
        let Some(usage) = self.memory.guard.usage() else { return self.evict_keys() };
        self.memory.uncounted_input.before_eviction(usage, &self.clients, &self.keyspace);
        let mut status = self.evict_keys();
        // Only the configured `maxmemory` may cause an error.
        if status == MemoryStatus::Exhausted
            && self.memory.cache_limit.restore(&mut self.keyspace, &self.config)
        {
            self.memory.guard.request_measurement();
            status = self.evict_keys();
        }
        self.memory.uncounted_input.after_eviction(&self.keyspace);
        status
    }

    fn evict_keys(&mut self) -> MemoryStatus {
        self.memory.eviction.import_bytes =
            self.cluster.migrations().map_or(0, |running| running.import_headroom_bytes());
        if !self.memory.eviction.start_round(&self.keyspace, &self.time.clock) {
            return MemoryStatus::Available;
        }
        let evicted = self.keyspace.stats.evicted;
        self.enter_unit();
        let enough = self.memory.eviction.perform_evictions(
            &mut self.keyspace,
            &mut self.search,
            &self.config,
            &self.time.clock,
        );
        self.leave_unit();
        if self.lifecycle.is_replica() && self.keyspace.stats.evicted != evicted {
            // Record that this replica has local writes, because its dataset no longer matches its AOF. The
            // AOF mirrors the primary's stream, so it still contains the evicted keys.
            self.replication.has_local_writes = true;
        }
        let ms = self.memory.eviction.finish_round(&self.keyspace, &self.time.clock);
        self.time.refresh();
        self.record_latency("eviction-cycle", ms);
        if enough || self.is_eviction_delayed() { MemoryStatus::Available } else { MemoryStatus::Exhausted }
    }

    /// Returns true if the keys that eviction needs may be in slots that are paused or wait to be trimmed.
    /// Those keys are soon deleted or evictable again, so they must not cause an OOM error. But only the
    /// metadata group can end either state, so memory would grow without limit while it is unreachable.
    fn is_eviction_delayed(&self) -> bool {
        let Some(node) = self.cluster.node() else { return false };
        (node.has_slots_to_trim() || self.keyspace.has_paused_slots())
            && node.has_current_topology()
            && self.keyspace.has_evictable_keys()
    }

    pub(super) fn memory_cron(&mut self) {
        self.stats.memory.record_peak(self.time.now.unix());
        self.scripting.record_lua_memory();
    }

    pub(super) fn cold_values_cron(&mut self) {
        if self.keyspace.uses_cold_values() {
            self.keyspace.cold_cron(self.time.now.mono());
            // This starts a pass if one is needed. The scheduler then runs its slices.
            self.defragment();
        }
    }

    /// Disconnects the clients with the most unsent output if it would exhaust the memory of the process.
    #[inline]
    pub(super) fn limit_unsent_output(&mut self) {
        if self.clients.is_output_excessive() {
            for index in self.clients.release_largest_outputs() {
                self.close_client(index, CloseMode::Now);
            }
        }
    }

    /// Runs a slice of active defrag if one is due.
    #[cold]
    pub(super) fn defragment(&mut self) {
        let conditions = DefragConditions {
            has_child: self.persistence.has_child(),
            has_fork: self.persistence.child.as_ref().is_some_and(Child::is_fork),
            is_loading_aof: self.lifecycle.is_replaying(),
        };
        let (defrag, mut targets) = self.defrag_targets();
        if let Some(ms) = defrag.run(&mut targets, conditions) {
            self.record_latency("active-defrag-cycle", ms);
        }
    }

    /// Runs a step of hash-table compaction, unless a snapshot is being written.
    pub(super) fn compact_tables(&mut self) {
        if !self.persistence.has_child() {
            self.memory.table_compaction.maybe_compact(&mut self.keyspace);
        }
    }

    pub(super) fn sweep_access_clocks(&mut self) {
        let now = self.time.now.mono();
        if self.memory.clock_sweep.is_due(&self.keyspace, now) && !self.is_loading() {
            self.enter_unit();
            self.memory.clock_sweep.run_slice(&mut self.keyspace, now);
            self.leave_unit();
        }
    }

    /// Continues the background scan for big keys.
    pub(super) fn scan_big_keys(&mut self, deadline_ns: u64) {
        self.enter_unit();
        self.memory.big_keys.scan_slice(&mut self.keyspace, &self.time.clock, deadline_ns);
        self.leave_unit();
    }

    /// Borrows the defrag state and the structures that it works on.
    pub(super) fn defrag_targets(&mut self) -> (&mut DefragState, DefragCtx<'_>) {
        let targets = DefragCtx {
            keyspace: &mut self.keyspace,
            clients: &mut self.clients,
            pubsub: &mut self.pubsub,
            scripts: &mut self.scripting.scripts.cache,
            config: &self.config,
            clock: &self.time.clock,
        };
        (&mut self.memory.defrag, targets)
    }

    /// Reports an event's duration to the latency monitor.
    pub(super) fn record_latency(&mut self, event: &'static str, ms: u64) {
        self.stats.latency.record(event, &self.config, self.time.now, ms);
    }

    /// Returns the memory used by everything except the dataset: startup allocations, clients, hash tables,
    /// scripts and the replication buffer.
    pub(super) fn overhead_bytes(&self) -> usize {
        let tables: usize =
            (0..self.keyspace.databases()).map(|db| self.keyspace.db(db).overhead_bytes()).sum();
        let scripts = &self.scripting.scripts;
        let scripts = scripts.cache.memory_bytes() + scripts.functions.memory_bytes();
        self.stats.memory.startup
            + self.clients.memory.bytes
            + tables
            + scripts
            + self.repl_stream.memory_bytes()
    }
}
