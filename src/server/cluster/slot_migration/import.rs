//! The target side of an atomic slot migration: applies the stream and proposes the cutover.

use crate::server::Server;
use crate::server::lifecycle::PauseReason;
use aikv_clients::client::{Client, ClientRole, Clients};
use aikv_cluster::ids::{MigrationId, NodeId, ProposalId};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{Cutover, ImportStatus, MigrationChunk};
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::QueryBuffer;
use aikv_sys::{alloc, log};

/// An import is rejected if it would raise this node's memory usage above this percentage of `maxmemory`.
const IMPORT_MEMORY_PERCENT: usize = 95;

/// The target side of an atomic slot migration.
pub(super) struct SlotImport {
    id: MigrationId,
    stream_id: u64,
    /// Number of stream bytes received.
    received_offset: u64,
    /// The internal client that applies the stream.
    client: Box<Client>,
    input: QueryBuffer,
    /// The cutover to propose once this shard has committed its writes up to the given offset.
    pending_cutover: Option<(ReplOffset, Cutover)>,
    /// The cutover proposal in flight, and its ID.
    proposed_cutover: Option<(ProposalId, Cutover)>,
}

impl SlotImport {
    pub(super) fn migration_id(&self) -> MigrationId {
        self.id
    }

    /// Schedules the cutover for when this shard has committed `offset`. Does nothing if the cutover is
    /// already proposed.
    pub(super) fn schedule_cutover(&mut self, offset: ReplOffset, cutover: Cutover) {
        if self.proposed_cutover.is_none() {
            self.pending_cutover = Some((offset, cutover));
        }
    }
}

impl Server {
    /// Applies a chunk of a migration stream from node `from` and acknowledges it.
    pub(crate) fn handle_import_chunk(&mut self, from: &NodeId, chunk: MigrationChunk) {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.is_primary()) else { return };
        let migration = cluster
            .topology()
            .active_migrations()
            .find(|migration| Some(migration.target.shard_id) == cluster.shard_id());
        let Some(migration) = migration.filter(|migration| migration.id == chunk.migration_id) else {
            return;
        };
        if self.scripting.is_suspended() || self.lifecycle.is_paused_for(PauseReason::Backpressure) {
            // The source will retransmit the chunk.
            return;
        }
        self.slot_migrations.reserve_import_headroom(0);
        let is_same_stream =
            |import: &SlotImport| (import.id, import.stream_id) == (chunk.migration_id, chunk.stream_id);
        if !self.slot_migrations.import.as_deref().is_some_and(is_same_stream) {
            if cluster.routing.is_import_cutover_pending() {
                // The cutover may already have succeeded. Do not restart the import until its result is
                // known.
                return;
            }
            let slots: Vec<u16> = migration.iter_slots().collect();
            let is_new = |slot: &u16| !cluster.can_trim_slot(*slot);
            let new_slots: Vec<u16> = slots.iter().copied().filter(is_new).collect();
            if !new_slots.is_empty() {
                return self.propose_begin_import(from, chunk, &new_slots);
            }
            if chunk.offset > 0 {
                return self.send_import_ack(from, &chunk, ImportStatus::Restart);
            }
            self.trim_slots(&slots);
            self.start_slot_import(&chunk);
        }
        let Some(mut import) = self.slot_migrations.import.take() else { return };
        if chunk.offset == import.received_offset {
            if !chunk.bytes.is_empty() && !self.check_import_memory(chunk.migration_id, chunk.bytes.len()) {
                return self.send_import_ack(from, &chunk, ImportStatus::Rejected);
            }
            let errors = self.stats.counters.unexpected_error_replies;
            let used_before = alloc::used_memory();
            import.received_offset += chunk.bytes.len() as u64;
            import.input.feed(&chunk.bytes);
            while !chunk.bytes.is_empty() {
                self.apply_replicated_batch(&mut import.client, &mut import.input);
                if import.client.close.is_some() || !import.input.has_more() {
                    break;
                }
            }
            self.slot_migrations.reserve_import_headroom(alloc::used_memory().saturating_sub(used_before));
            // Values arrive serialized, so their size in memory is known only now.
            if !chunk.bytes.is_empty() && !self.check_import_memory(chunk.migration_id, 0) {
                return self.send_import_ack(from, &chunk, ImportStatus::Rejected);
            }
            if import.client.close.is_some() || errors != self.stats.counters.unexpected_error_replies {
                // A command of the stream has failed, so keys may be missing here. Reject the migration,
                // because a cutover would make the source delete its copies of those keys.
                return self.send_import_ack(from, &chunk, ImportStatus::Rejected);
            }
            if let Some(cutover) = chunk.cutover {
                import.schedule_cutover(self.repl_stream.end_offset(), cutover);
            }
        }
        self.send_import_ack(from, &chunk, ImportStatus::Received(import.received_offset));
        self.slot_migrations.import = Some(import);
        self.maybe_propose_cutover();
    }

    /// Returns true if `more_bytes` of an import fit within `maxmemory`, and logs the reason if not.
    /// An import never evicts keys, and leaves some memory for the writes to this node's own slots.
    fn check_import_memory(&self, id: MigrationId, more_bytes: usize) -> bool {
        let maxmemory = self.config.maxmemory as usize;
        let needed = (alloc::used_memory() + more_bytes).saturating_sub(self.uncounted_bytes());
        let fits = maxmemory == 0 || needed <= maxmemory / 100 * IMPORT_MEMORY_PERCENT;
        if !fits {
            log::error!(
                "Rejecting slot migration {id:040x}: the keys would fill more than {IMPORT_MEMORY_PERCENT}% \
                 of maxmemory ({maxmemory} bytes). Raise maxmemory on this node or migrate fewer slots"
            );
        }
        fits
    }

    /// Resets the import headroom, which is the amount by which an import may exceed `maxmemory`. Does
    /// nothing while an import is active, or while the keys of a failed import still await deletion.
    pub(super) fn release_import_headroom(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let mut targets = cluster.topology().active_migrations().map(|migration| migration.target.shard_id);
        if !targets.any(|target| Some(target) == cluster.shard_id()) && !cluster.has_slots_to_trim() {
            self.slot_migrations.import_headroom_bytes = 0;
        }
    }

    /// Proposes `BeginImport`, and buffers the chunks until the proposal is applied. `BeginImport` records in
    /// the topology that this shard's keys in these slots are only copies. This record must exist before any
    /// key is stored, because it allows the keys to be deleted if the migration fails or restarts. The
    /// migration is rejected if this node already has keys in `new_slots`. Those keys may exist nowhere else,
    /// and deleting the copies would delete them too.
    fn propose_begin_import(&mut self, from: &NodeId, chunk: MigrationChunk, new_slots: &[u16]) {
        if chunk.offset == 0 {
            self.slot_migrations.early_chunks.clear();
            if let Some(slot) = new_slots.iter().find(|slot| self.keyspace.db(0).slot_len(**slot) > 0) {
                log::error!(
                    "Cannot import slot {slot}: this node has keys in it that may exist nowhere else. Move \
                    them to the slot's owner first (see Moving slots in docs/cluster.md)"
                );
                return self.send_import_ack(from, &chunk, ImportStatus::Rejected);
            }
            if let Some(cluster) = &mut self.cluster {
                cluster.propose(TopologyChange::BeginImport(chunk.migration_id));
            }
        } else if self.slot_migrations.early_chunks.is_empty() {
            // The first chunk is missing. Drop this chunk; the source will retransmit the chunks in order.
            return;
        }
        self.slot_migrations.early_chunks.push((from.clone(), chunk));
    }

    pub(super) fn start_slot_import(&mut self, chunk: &MigrationChunk) {
        let mut client = Clients::internal(self.time.now.mono());
        client.role = ClientRole::Primary;
        let import = SlotImport {
            id: chunk.migration_id,
            stream_id: chunk.stream_id,
            received_offset: 0,
            client,
            input: QueryBuffer::new(),
            pending_cutover: None,
            proposed_cutover: None,
        };
        self.slot_migrations.import = Some(Box::new(import));
    }

    fn send_import_ack(&mut self, to: &NodeId, chunk: &MigrationChunk, status: ImportStatus) {
        if let Some(cluster) = &mut self.cluster {
            cluster.send(ClusterRequest::Send {
                to: to.clone(),
                message: ClusterMessage::MigrationAck {
                    migration_id: chunk.migration_id,
                    stream_id: chunk.stream_id,
                    status,
                },
            });
        }
    }

    /// Proposes the cutover once this shard has committed all imported keys.
    pub(crate) fn maybe_propose_cutover(&mut self) {
        let (Some(cluster), Some(import)) = (&mut self.cluster, &mut self.slot_migrations.import) else {
            return;
        };
        let Some(sink) = cluster.shard.sink() else { return };
        let committed = self.repl_stream.fsynced_offset(sink);
        if let Some((_, cutover)) = import.pending_cutover.take_if(|(offset, _)| *offset <= committed) {
            let change =
                TopologyChange::Cutover { migration_id: import.id, cutover, time: self.time.now.unix() };
            import.proposed_cutover = Some((cluster.propose_tracked(change), cutover));
            cluster.routing.set_import_cutover_pending(true);
        }
    }

    /// Handles the result of the cutover proposal and ignores other proposals. If the outcome is unknown, the
    /// cutover is proposed again.
    pub(super) fn on_cutover_result(&mut self, proposal_id: ProposalId, is_unknown: bool) {
        let (Some(cluster), Some(import)) = (&mut self.cluster, &mut self.slot_migrations.import) else {
            return;
        };
        if let Some((_, cutover)) = import.proposed_cutover.take_if(|(id, _)| *id == proposal_id) {
            import.pending_cutover = is_unknown.then(|| (ReplOffset::default(), cutover));
            cluster.routing.set_import_cutover_pending(is_unknown);
            self.maybe_propose_cutover();
        }
    }
}
