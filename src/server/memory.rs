//! Connects eviction and active defrag, which the `memory` module implements, to the rest of the server, and
//! computes memory overhead.

use super::Server;
use crate::memory::defrag::{DefragConditions, DefragCtx, DefragState};
use aikv_clients::client::CloseMode;
use aikv_db::budget::TemporaryMemory;
use aikv_sys::alloc::{headroom, output};
use std::sync::atomic::Ordering;

/// The Lua heaps count toward `maxmemory` up to this size. Beyond it, they hold the garbage of scripts.
const COUNTED_LUA_BYTES: usize = 1 << 20;

/// Whether commands can get more memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MemoryStatus {
    Available,
    /// Memory may be over the limit, but values can still become cold.
    Freezing,
    /// Memory is over the limit, and nothing more can be evicted.
    Exhausted,
}

impl Server {
    /// Evicts keys while used memory exceeds `maxmemory`, like `performEvictions` in Redis.
    #[inline]
    pub(super) fn perform_evictions(&mut self) -> MemoryStatus {
        self.keyspace.track_usage_between_commands();
        if aikv_sys::alloc::used_memory() as u64 <= self.config.maxmemory {
            self.memory.eviction.mark_within_limit(&self.time.clock);
            return MemoryStatus::Available;
        }
        self.evict_excess()
    }

    #[inline(never)]
    fn evict_excess(&mut self) -> MemoryStatus {
        self.refresh_uncounted_bytes();
        if self.keyspace.can_make_room() && !self.is_loading() {
            return MemoryStatus::Freezing;
        }
        if !self.memory.eviction.start_round(&mut self.keyspace, &self.time.clock) {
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
        self.record_latency("eviction-cycle", ms);
        if enough { MemoryStatus::Available } else { MemoryStatus::Exhausted }
    }

    /// Reports the server's buffers to the keyspace, which measures the memory against `maxmemory`.
    pub(super) fn refresh_uncounted_bytes(&mut self) {
        self.keyspace.other_memory.uncounted_bytes = self.buffer_bytes();
        self.memory.eviction.import_bytes =
            self.cluster.node().map_or(0, |node| node.slot_migrations.import_headroom_bytes());
    }

    pub(super) fn memory_cron(&mut self) {
        self.stats.memory.sample();
        headroom::expire(self.time.now.mono());
        self.refresh_uncounted_bytes();
        self.keyspace.other_memory.index_bytes =
            self.search.iter().map(|entry| entry.index().memory_bytes()).sum();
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

    /// Returns the memory that does not count toward `maxmemory`: replica output, the replication buffer
    /// beyond the backlog, unwritten AOF data and the Raft logs. If these buffers counted, they could trigger
    /// evictions. Each eviction is propagated as a deletion, so the buffers would grow further.
    /// Unsent output and the temporary memory of scripts, tasks, cursors and cold values do not count either,
    /// so that a read evicts nothing.
    pub(crate) fn uncounted_bytes(&self) -> usize {
        self.buffer_bytes() + output::total_bytes() + self.keyspace.cold_allowance_bytes()
    }

    fn buffer_bytes(&self) -> usize {
        let clients = self.replication.replicas.iter().filter_map(|(_, r)| self.clients.get(r.client_index));
        let output: usize =
            clients.map(|client| client.reply.shared_bytes() + client.reply.fixed_bytes()).sum();
        let raft_logs =
            self.cluster.node().map_or(0, |cluster| cluster.raft_status.log_bytes.load(Ordering::Relaxed));
        let stream_bytes =
            self.repl_stream.memory_bytes().saturating_sub(self.repl_stream.backlog_size() as usize);
        let buffers = stream_bytes + self.persistence.aof.unwritten_bytes() + output + raft_logs as usize;
        let queue_bytes = match self.repl_stream.queued_bytes() {
            0 => 0,
            bytes => bytes + self.repl_stream.spare_queue_bytes(),
        };
        let lua_bytes = self.scripting.scripts.used_bytes().saturating_sub(COUNTED_LUA_BYTES);
        buffers + queue_bytes + lua_bytes + TemporaryMemory::total_bytes()
    }

    /// Runs a slice of active defrag if one is due.
    #[cold]
    pub(super) fn defragment(&mut self) {
        let situation = DefragConditions {
            has_child: self.persistence.has_child(),
            is_loading_aof: self.lifecycle.is_replaying(),
        };
        let (defrag, mut targets) = self.defrag_targets();
        if let Some(ms) = defrag.run(&mut targets, situation) {
            self.record_latency("active-defrag-cycle", ms);
        }
    }

    /// Runs a step of hash-table compaction, unless a snapshot is being written.
    pub(super) fn compact_tables(&mut self) {
        if !self.persistence.has_child() {
            self.memory.table_compaction.maybe_compact(&mut self.keyspace);
        }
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
