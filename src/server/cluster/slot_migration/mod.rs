//! Atomic slot migration: the server moves whole slots to another shard, without ASK redirects.
//!
//! 1. The source primary streams each key as a RESTORE command, followed by later writes to the keys it has
//!    sent. The source keeps serving the slots, and sends only data that its shard has committed.
//! 2. The target primary records `BeginImport` in the topology and applies the stream. Its shard commits
//!    these writes like any others, but the keys are hidden from clients.
//! 3. When little is left to send, the source postpones requests for the slots and sends a final chunk.
//! 4. Once its shard has committed the whole stream, the target proposes the *cutover*, the topology change
//!    that gives it the slots. The topology accepts the cutover only if the source has not invalidated this
//!    cutover attempt and still has the same primary.
//!
//! A failure before the cutover is applied leaves the slots with the source. If the cutover takes too long,
//! the source invalidates the attempt in the topology before it resumes serving, so the two shards never
//! serve a slot at the same time. The topology's side is in `aikv_cluster::topology::slot_migration`.

mod export;
mod export_state;
mod import;
mod key_cursor;
mod send_window;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use crate::server::Server;
use aikv_cluster::ids::{MigrationId, ProposalId};
use aikv_cluster::topology::slot_migration::SlotMigration;
use aikv_cluster::topology::{TopologyChange, TopologyError};
use aikv_db::keyspace::change_log::KeyspaceChange;
use aikv_db::resp::OwnedArgs;
use import::SlotImport;
use state::SlotMigrationState;
use std::sync::Arc;

impl Server {
    /// Reconciles the migration state with the topology: drops migrations that have ended, hides the keys
    /// that are being imported or await deletion, and applies buffered chunks.
    pub(super) fn reconcile_slot_migrations(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let topology = Arc::clone(cluster.topology());
        let is_moving = |id: MigrationId| topology.active_migrations().any(|migration| migration.id == id);
        if self.slot_migrations.export.as_ref().is_some_and(|export| !is_moving(export.id)) {
            self.slot_migrations.export = None;
            cluster.routing.unpause_slots();
        }
        if self.slot_migrations.import.as_ref().is_some_and(|import| !is_moving(import.migration_id())) {
            self.slot_migrations.import = None;
            cluster.routing.set_import_cutover_pending(false);
        }
        let migration_of = |import: &SlotImport| {
            topology.active_migrations().find(|migration| migration.id == import.migration_id())
        };
        let is_new = |slot: u16| !cluster.can_trim_slot(slot);
        if let Some(migration) = self.slot_migrations.import.as_deref().and_then(migration_of)
            && migration.iter_slots().any(is_new)
        {
            // Propose `BeginImport` again, because the topology has lost it. This happens when this cluster
            // merges into another one, and the other cluster copied this cluster's topology before
            // `BeginImport` was applied.
            let change = TopologyChange::BeginImport(migration.id);
            cluster.propose(change);
        }
        self.keyspace.set_invisible_slots(&cluster.invisible_slots());
        self.release_import_headroom();
        for (from, chunk) in std::mem::take(&mut self.slot_migrations.early_chunks) {
            self.handle_import_chunk(&from, chunk);
        }
    }

    /// Proposes recording the end time of each migration that has just failed. Only the primaries of the
    /// migration's source and target shards do so.
    pub(super) fn record_failed_migrations(&mut self) {
        let time = self.time.now.unix();
        let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.is_primary()) else { return };
        let is_local = |migration: &&SlotMigration| {
            [&migration.source, &migration.target].iter().any(|end| Some(end.shard_id) == cluster.shard_id())
        };
        let failed = cluster.topology().migrations.iter().filter(|migration| migration.needs_end_time());
        let migration_ids: Vec<MigrationId> = failed.filter(is_local).map(|migration| migration.id).collect();
        if !migration_ids.is_empty() {
            cluster.propose(TopologyChange::CancelMigrations { migration_ids, time });
        }
    }

    /// Restarts the migrations after the keyspace was flushed. No cutover can be in progress here, because
    /// flushes are postponed during a cutover.
    pub(crate) fn on_flush_restart_migrations(&mut self) {
        if !std::mem::take(&mut self.slot_migrations.is_trimming) {
            self.reset_slot_migrations();
        }
    }

    /// Discards all local migration state, because this node is no longer primary or its data was flushed.
    pub(super) fn reset_slot_migrations(&mut self) {
        self.slot_migrations = SlotMigrationState::default();
        if let Some(cluster) = &mut self.cluster {
            cluster.routing.unpause_slots();
            cluster.routing.set_import_cutover_pending(false);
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
        self.on_cutover_result(proposal_id, is_unknown);
        self.on_abort_result(proposal_id, is_unknown);
    }

    /// Deletes all keys in `slots` and propagates the deletion as `CLUSTER TRIMSLOTS`.
    pub(crate) fn trim_slots(&mut self, slots: &[u16]) {
        let has_keys = |slot: &&u16| self.keyspace.db(0).slot_len(**slot) > 0;
        let slots: Vec<u16> = slots.iter().filter(has_keys).copied().collect();
        if slots.is_empty() {
            return;
        }
        self.enter_unit();
        self.delete_slot_keys(&slots);
        let numbers = slots.iter().flat_map(|slot| [slot, slot]).map(u16::to_string);
        let head = ["CLUSTER", "TRIMSLOTS", "RANGES"].map(str::to_owned);
        let args: Vec<String> = head.into_iter().chain([slots.len().to_string()]).chain(numbers).collect();
        let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
        self.repl_stream.also_propagate(0, OwnedArgs::from_slices(&args));
        self.leave_unit();
    }

    /// Deletes all keys in `slots` without propagating. For client tracking and WATCH, this counts as a flush
    /// of the database.
    pub(crate) fn delete_slot_keys(&mut self, slots: &[u16]) {
        self.search.sync(&mut self.keyspace);
        for slot in slots {
            let key_count = self.keyspace.db(0).slot_len(*slot);
            self.keyspace.drop_slot(0, *slot);
            self.keyspace.changes.dirty += key_count as u64;
        }
        self.slot_migrations.is_trimming = true;
        self.keyspace.changes.record_db_change(KeyspaceChange::Flush(Some(0)));
        // Hide the flush from the search indexes, which must keep the documents of all other slots.
        self.keyspace.changes.mark_indexed();
        self.search.sweep_all();
    }
}
