//! How the server looks after its memory: room before commands that need some, defragmentation between them,
//! figures. The work itself is done by `upkeep`.

use super::Server;
use crate::upkeep::defrag::{Defrag, Parts, Situation};
use std::sync::atomic::Ordering;

impl Server {
    /// Lets keys go while used memory is above `maxmemory`. False if it stays above and nothing more may go.
    pub fn make_room(&mut self) -> bool {
        self.upkeep.room.uncounted_bytes = self.uncounted_bytes();
        if !self.upkeep.room.begin(&self.keyspace, &self.config, &self.time.clock) {
            return true;
        }
        let evicted = self.keyspace.stats.evicted;
        self.enter_unit();
        let enough = self.upkeep.room.evict(&mut self.keyspace, &self.config, &self.time.clock);
        self.leave_unit();
        if self.life.follows() && self.keyspace.stats.evicted != evicted {
            // The log, which is the primary's, still has them.
            self.replication.wrote_itself = true;
        }
        let ms = self.upkeep.room.end(&self.keyspace, &self.config, &self.time.clock);
        self.note_latency("eviction-cycle", ms);
        enough
    }

    /// Bytes that wait for replicas, beyond the backlog, or for the log, and the logs of a node's groups:
    /// letting keys go makes them greater.
    pub fn uncounted_bytes(&self) -> usize {
        let clients = self.replication.replicas.iter().filter_map(|(_, r)| self.clients.get(r.slot));
        let output: usize = clients.map(|client| client.reply.memory_bytes()).sum();
        let logs = self.seat.as_ref().map_or(0, |seat| seat.gauges.log_bytes.load(Ordering::Relaxed));
        let effects = self.effects.memory_bytes().saturating_sub(self.effects.backlog() as usize);
        effects + self.persist.log.unwritten() + output + logs as usize
    }

    /// A slice of active defragmentation, if it is on and due. Called by the cron at each turn.
    #[inline]
    pub(super) fn defragment_if_due(&mut self) {
        if self.config.activedefrag || self.upkeep.defrag.running > 0 {
            self.defragment();
        }
    }

    #[cold]
    fn defragment(&mut self) {
        let situation = Situation { saving: self.persist.has_child(), replaying: self.life.is_replaying() };
        let (defrag, mut parts) = self.defrag_parts();
        if let Some(ms) = defrag.run(&mut parts, situation) {
            self.note_latency("active-defrag-cycle", ms);
        }
    }

    /// Closes some holes that tables of keys have left.
    pub(super) fn pack_tables(&mut self) {
        if !self.persist.has_child() {
            self.upkeep.packing.go_on(&mut self.keyspace);
        }
    }

    /// Active defragmentation, and what it moves.
    pub(super) fn defrag_parts(&mut self) -> (&mut Defrag, Parts<'_>) {
        let parts = Parts {
            keyspace: &mut self.keyspace,
            clients: &mut self.clients,
            pubsub: &mut self.pubsub,
            scripts: &mut self.runner.scripts.cache,
            config: &self.config,
            clock: &self.time.clock,
        };
        (&mut self.upkeep.defrag, parts)
    }

    /// Tells the latency monitor of something that has held up clients.
    pub(super) fn note_latency(&mut self, event: &'static str, ms: u64) {
        self.stats.latency.note(event, &self.config, self.time.now, ms);
    }

    /// Bytes that are not data: clients, tables, the server itself.
    pub fn overhead_bytes(&self) -> usize {
        let tables: usize =
            (0..self.keyspace.databases()).map(|db| self.keyspace.db(db).overhead_bytes()).sum();
        let scripts = &self.runner.scripts;
        let scripts = scripts.cache.memory_bytes() + scripts.functions.memory_bytes();
        self.stats.memory.startup + self.clients.memory.bytes + tables + scripts + self.effects.memory_bytes()
    }
}
