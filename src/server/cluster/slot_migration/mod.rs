//! The steps of atomic slot migration that run commands: applying an import and deleting the keys of slots.
//! The protocol is in [`crate::cluster::slot_migration`].

#[cfg(test)]
mod tests;

use crate::cluster::slot_migration::import::{AdmittedChunk, SlotImport};
use crate::cluster::state::ClusterState;
use crate::server::Server;
use crate::server::memory::MemoryStatus;
use aikv_cluster::ids::NodeId;
use aikv_cluster::topology::slot_migration::MigrationChunk;
use aikv_db::keyspace::room::Eviction;
use aikv_db::resp::OwnedArgs;
use aikv_sys::alloc;
use aikv_sys::alloc::headroom::Pressure;
use aikv_sys::log;

/// Except in a cache, an import is rejected if it would fill more than this percentage of `maxmemory`.
const IMPORT_MEMORY_PERCENT: usize = 95;

impl Server {
    /// Reconciles the migration state with the topology, and applies buffered chunks.
    pub(super) fn reconcile_slot_migrations(&mut self) {
        for (from, chunk) in self.with_node(ClusterState::reconcile_migration_state) {
            self.handle_import_chunk(&from, chunk);
        }
    }

    /// Deletes the remaining keys of migrated slots. Runs once the trim barrier has been applied, so the
    /// deletion is not based on stale slot owners.
    pub(super) fn trim_migrated_slots(&mut self) {
        let slots = self.cluster.expect_node().take_slots_to_trim();
        if slots.is_empty() {
            return;
        }
        for slot in &slots {
            self.stats.slots.reset_slot(*slot);
        }
        let keys: usize = slots.iter().map(|slot| self.keyspace.db(0).slot_len(*slot)).sum();
        if keys > 0 {
            let count = slots.len();
            log::info!("Deleting {keys} keys in {count} slots now owned by another shard");
        }
        self.trim_slots(&slots);
        self.reconcile_slot_migrations();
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
        if chunk.offset == import.received_offset()
            && let Err(reason) = self.apply_import_chunk(&mut import, &chunk)
        {
            return self.cluster.expect_node().reject_import(from, &chunk, reason);
        }
        self.with_node(|node, ctx| node.continue_import(ctx, import, from, &chunk));
    }

    /// Applies the next chunk of the stream.
    ///
    /// # Errors
    /// Returns the reason why the migration must be rejected.
    fn apply_import_chunk(&mut self, import: &mut SlotImport, chunk: &MigrationChunk) -> Result<(), String> {
        if !chunk.bytes.is_empty() {
            self.import_within_limits(import, chunk)?;
        }
        if let Some(cutover) = chunk.cutover {
            if self.scripting.scripts.functions.has_name_conflict() {
                return Err("two libraries on this node have a function of the same name. Find them with \
                            FUNCTION LIST, and delete the outdated one"
                    .to_owned());
            }
            import.schedule_cutover(self.repl_stream.end_offset(), cutover);
        }
        Ok(())
    }

    fn import_within_limits(
        &mut self,
        import: &mut SlotImport,
        chunk: &MigrationChunk,
    ) -> Result<(), String> {
        if self.cluster.is_out_of_space() {
            return Err("this shard needs more disk space".to_owned());
        }
        if self.memory.eviction.can_evict_any_key(&self.keyspace, &self.config) {
            self.check_import_pressure(Pressure::Exhausted)?;
            let old_bytes = self.keyspace.counted_bytes();
            self.run_import_commands(import, chunk)?;
            return self.evict_for_import(old_bytes);
        }
        self.check_import_memory(chunk.bytes.len())?;
        // After its first chunk, an import may use the memory up to the margin.
        self.check_import_pressure(if chunk.offset == 0 { Pressure::Short } else { Pressure::Out })?;
        self.run_import_commands(import, chunk)?;
        // Values arrive serialized, so their size in memory is known only now.
        self.check_import_memory(0)
    }

    fn run_import_commands(&mut self, import: &mut SlotImport, chunk: &MigrationChunk) -> Result<(), String> {
        let used_before = alloc::used_memory();
        import.append_chunk(chunk);
        let is_applied = self.try_apply_all(&mut import.client, &mut import.input);
        let chunk_bytes = alloc::used_memory().saturating_sub(used_before);
        self.cluster.expect_node().expect_migrations().reserve_import_headroom(chunk_bytes);
        if !is_applied {
            // Keys may be missing here, and a cutover would make the source delete its copies of them.
            return Err("an imported command has failed; see the server log".to_owned());
        }
        Ok(())
    }

    /// Evicts until the counted memory is within its limit or back at `old_bytes`, so that the import cannot
    /// outrun eviction. Imported keys stay until the cutover, because the source still forwards their writes.
    fn evict_for_import(&mut self, old_bytes: usize) -> Result<(), String> {
        while self.run_eviction_round() != MemoryStatus::Exhausted {
            if !self.memory.eviction.is_evicting() || self.keyspace.counted_bytes() <= old_bytes {
                return Ok(());
            }
        }
        Err("the keys alone exceed maxmemory. Raise maxmemory on this node or migrate fewer slots".to_owned())
    }

    fn check_import_pressure(&self, limit: Pressure) -> Result<(), String> {
        if self.memory.guard.has_caused(limit) {
            return Err("this node's container needs more memory".to_owned());
        }
        Ok(())
    }

    /// Checks that `more_bytes` fit without eviction, and leave some memory for this node's own slots.
    fn check_import_memory(&self, more_bytes: usize) -> Result<(), String> {
        let maxmemory = self.config.maxmemory.bytes() as usize;
        let spare_bytes = maxmemory / 100 * (100 - IMPORT_MEMORY_PERCENT);
        if self.keyspace.has_room(more_bytes + spare_bytes, Eviction::Forbidden) {
            return Ok(());
        }
        Err(format!(
            "the keys would fill more than {IMPORT_MEMORY_PERCENT}% of maxmemory ({maxmemory} bytes). Raise \
             maxmemory on this node or migrate fewer slots"
        ))
    }
}
