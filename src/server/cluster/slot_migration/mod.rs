//! The steps of atomic slot migration that run commands: applying an import and deleting the keys of slots.
//! The protocol is in [`crate::cluster::slot_migration`].

#[cfg(test)]
mod tests;

use crate::cluster::slot_migration::import::{AdmittedChunk, SlotImport};
use crate::cluster::state::ClusterState;
use crate::memory::guard::Pressure;
use crate::server::Server;
use aikv_cluster::ids::{MigrationId, NodeId, ProposalId};
use aikv_cluster::topology::TopologyError;
use aikv_cluster::topology::slot_migration::{ImportStatus, MigrationChunk};
use aikv_db::keyspace::room::Eviction;
use aikv_db::resp::OwnedArgs;
use aikv_sys::{alloc, log};

/// An import is rejected if it would raise this node's memory usage above this percentage of `maxmemory`.
const IMPORT_MEMORY_PERCENT: usize = 95;

impl Server {
    /// Reconciles the migration state with the topology, and applies buffered chunks.
    pub(super) fn reconcile_slot_migrations(&mut self) {
        for (from, chunk) in self.with_node(ClusterState::reconcile_migration_state) {
            self.handle_import_chunk(&from, chunk);
        }
    }

    /// Handles the result of a cutover proposal (on the target) or an abort proposal (on the source).
    pub(super) fn on_migration_proposal_result(
        &mut self,
        proposal_id: ProposalId,
        result: &Result<(), TopologyError>,
    ) {
        // Without a quorum, the proposal may or may not have been applied.
        let is_unknown = *result == Err(TopologyError::NoQuorum);
        let has_ended = self.with_node(|node, ctx| node.on_cutover_result(ctx, proposal_id, is_unknown));
        if self.cluster.expect_node().on_abort_result(self.time.now.mono(), proposal_id, is_unknown)
            || has_ended
        {
            self.waits().resume_postponed_clients();
        }
    }

    /// Deletes all keys in `slots` and propagates the deletion as `CLUSTER TRIMSLOTS`.
    pub(super) fn trim_slots(&mut self, slots: &[u16]) {
        let has_keys = |slot: &&u16| self.keyspace.db(0).slot_len(**slot) > 0;
        let slots: Vec<u16> = slots.iter().filter(has_keys).copied().collect();
        if slots.is_empty() {
            return;
        }
        self.enter_unit();
        self.with_node(|node, ctx| node.delete_slot_keys(ctx, &slots));
        let numbers = slots.iter().flat_map(|slot| [slot, slot]).map(u16::to_string);
        let head = ["CLUSTER", "TRIMSLOTS", "RANGES"].map(str::to_owned);
        let args: Vec<String> = head.into_iter().chain([slots.len().to_string()]).chain(numbers).collect();
        let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
        self.repl_stream.also_propagate(0, OwnedArgs::from_slices(&args));
        self.leave_unit();
    }

    /// Applies a chunk of a migration stream from node `from` and acknowledges it.
    pub(super) fn handle_import_chunk(&mut self, from: &NodeId, chunk: MigrationChunk) {
        let admitted = self.with_node(|node, ctx| node.admit_chunk(ctx, from, chunk));
        let Some(AdmittedChunk { chunk, slots_to_clear }) = admitted else { return };
        if let Some(slots) = slots_to_clear {
            self.trim_slots(&slots);
            self.cluster.expect_node().start_slot_import(self.time.now.mono(), &chunk);
        }
        let Some(mut import) = self.cluster.expect_node().take_import() else { return };
        if chunk.offset == import.received_offset() && !self.apply_import_chunk(&mut import, &chunk) {
            return self.cluster.expect_node().send_import_ack(from, &chunk, ImportStatus::Rejected);
        }
        self.with_node(|node, ctx| node.continue_import(ctx, import, from, &chunk));
    }

    /// Runs the commands in the next chunk of the stream. Returns false if the migration must be rejected.
    fn apply_import_chunk(&mut self, import: &mut SlotImport, chunk: &MigrationChunk) -> bool {
        if !chunk.bytes.is_empty() && !self.check_import_memory(chunk.migration_id, chunk.bytes.len()) {
            return false;
        }
        if !chunk.bytes.is_empty() && self.cluster.is_out_of_space() {
            let id = chunk.migration_id;
            log::error!("Rejecting slot migration {id:040x}: this shard needs more disk space");
            return false;
        }
        // An import that has begun may use the memory up to the margin.
        let limit = if chunk.offset == 0 { Pressure::Short } else { Pressure::Out };
        if !chunk.bytes.is_empty() && self.memory.guard.has_caused(limit) {
            let id = chunk.migration_id;
            log::error!("Rejecting slot migration {id:040x}: this node's container needs more memory");
            return false;
        }
        let errors = self.stats.counters.unexpected_error_replies;
        let used_before = alloc::used_memory();
        import.append_chunk(chunk);
        while !chunk.bytes.is_empty() {
            self.apply_replicated_batch(&mut import.client, &mut import.input);
            if import.client.close.is_some() || !import.input.has_more() {
                break;
            }
        }
        let chunk_bytes = alloc::used_memory().saturating_sub(used_before);
        self.cluster.expect_node().slot_migrations.reserve_import_headroom(chunk_bytes);
        // Values arrive serialized, so their size in memory is known only now.
        if !chunk.bytes.is_empty() && !self.check_import_memory(chunk.migration_id, 0) {
            return false;
        }
        if import.client.close.is_some() || errors != self.stats.counters.unexpected_error_replies {
            // A command of the stream has failed, so keys may be missing here. Reject the migration,
            // because a cutover would make the source delete its copies of those keys.
            return false;
        }
        if let Some(cutover) = chunk.cutover {
            if self.scripting.scripts.functions.has_name_conflict() {
                log::error!(
                    "Rejecting slot migration {:040x}: two libraries on this node have a function of the \
                     same name. Find them with FUNCTION LIST, and delete the outdated one",
                    chunk.migration_id
                );
                return false;
            }
            import.schedule_cutover(self.repl_stream.end_offset(), cutover);
        }
        true
    }

    /// Returns true if `more_bytes` of an import fit within `maxmemory`, and logs the reason if not.
    /// An import never evicts keys, and leaves some memory for the writes to this node's own slots.
    fn check_import_memory(&mut self, id: MigrationId, more_bytes: usize) -> bool {
        let maxmemory = self.config.maxmemory.bytes() as usize;
        let spare_bytes = maxmemory / 100 * (100 - IMPORT_MEMORY_PERCENT);
        let fits = self.keyspace.has_room(more_bytes + spare_bytes, Eviction::Forbidden);
        if !fits {
            log::error!(
                "Rejecting slot migration {id:040x}: the keys would fill more than {IMPORT_MEMORY_PERCENT}% \
                 of maxmemory ({maxmemory} bytes). Raise maxmemory on this node or migrate fewer slots"
            );
        }
        fits
    }
}
