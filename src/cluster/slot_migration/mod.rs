//! Atomic slot migration: the server moves whole slots to another shard, without ASK redirects.
//!
//! 1. The source primary streams each key as a RESTORE command, followed by later writes to the keys it has
//!    sent. The source keeps serving the slots, and sends only data that its shard has committed. A target
//!    without slots gets the function libraries last.
//! 2. The target primary records `BeginImport` in the topology and applies the stream. Its shard commits
//!    these writes like any others, but the keys are hidden from clients.
//! 3. When little is left to send, the source postpones requests for the slots, suspends their expiry and
//!    eviction, and sends a final chunk.
//! 4. Once its shard has committed the whole stream, the target proposes the *cutover*, the topology change
//!    that gives it the slots. The topology accepts the cutover only if the source has not invalidated this
//!    cutover attempt and still has the same primary.
//!
//! A failure before the cutover is applied leaves the slots with the source. If the cutover takes too long,
//! the source invalidates the attempt in the topology before it resumes serving, so the two shards never
//! serve a slot at the same time. The topology's side is in `aikv_cluster::topology::slot_migration`.

mod export;
pub(crate) mod export_state;
pub(crate) mod import;
pub(super) mod key_command;
pub(crate) mod key_cursor;
mod libraries;
mod send_window;
pub(crate) mod state;

use super::ClusterCtx;
use super::state::ClusterState;
use aikv_cluster::ids::{MigrationId, NodeId};
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{MigrationChunk, SlotMigration};
use aikv_db::keyspace::Keyspace;
use aikv_db::keyspace::change_log::KeyspaceChange;
use import::SlotImport;
use std::sync::Arc;

impl ClusterState {
    /// Drops migrations that have ended, and hides the keys that are being imported or await deletion.
    /// Returns the buffered chunks, each with its sender.
    pub(crate) fn reconcile_migration_state(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
    ) -> Vec<(NodeId, MigrationChunk)> {
        let topology = Arc::clone(self.topology());
        if let Some(running) = self.migrations_mut() {
            running.follow_topology(&topology, ctx.keyspace);
        }
        let migration_of = |import: &SlotImport| {
            topology.active_migrations().find(|migration| migration.id == import.migration_id())
        };
        let is_new = |slot: u16| !self.can_trim_slot(slot);
        if let Some(migration) =
            self.migrations().and_then(|running| running.import.as_deref()).and_then(migration_of)
            && migration.iter_slots().any(is_new)
        {
            // Propose `BeginImport` again, because the topology has lost it. This happens when this cluster
            // merges into another one, and the other cluster copied this cluster's topology before
            // `BeginImport` was applied.
            let change = TopologyChange::BeginImport(migration.id);
            self.propose(change);
        }
        ctx.keyspace.set_invisible_slots(&self.invisible_slots());
        self.release_import_headroom();
        self.slot_migrations.errors.retain(|id, _| topology.migrations.iter().any(|it| it.id == *id));
        self.migrations_mut().map(|running| std::mem::take(&mut running.early_chunks)).unwrap_or_default()
    }

    /// Proposes recording the end time of each migration that has just failed. Only the primaries of the
    /// migration's source and target shards do so.
    pub(crate) fn record_failed_migrations(&mut self, ctx: &ClusterCtx<'_>) {
        if !self.is_primary() {
            return;
        }
        let is_local = |migration: &&SlotMigration| {
            [&migration.source, &migration.target].iter().any(|end| Some(end.shard_id) == self.shard_id())
        };
        let failed = self.topology().migrations.iter().filter(|migration| migration.needs_end_time());
        let migration_ids: Vec<MigrationId> = failed.filter(is_local).map(|migration| migration.id).collect();
        if !migration_ids.is_empty() {
            self.propose(TopologyChange::CancelMigrations { migration_ids, time: ctx.time.now.unix() });
        }
    }

    /// Restarts the migrations after the keyspace was flushed.
    pub(crate) fn on_flush_restart_migrations(&mut self, keyspace: &mut Keyspace) {
        debug_assert!(!self.is_in_cutover(), "a flush waits for the end of a cutover");
        if let Some(running) = self.migrations_mut() {
            std::mem::take(running).end(keyspace);
        }
    }

    /// Deletes all keys in `slots` without propagating. For WATCH, this counts as a flush of the database.
    pub(crate) fn delete_slot_keys(&mut self, ctx: &mut ClusterCtx<'_>, slots: &[u16]) {
        ctx.search.sync(ctx.keyspace);
        for slot in slots {
            let key_count = ctx.keyspace.db(0).slot_len(*slot);
            ctx.keyspace.drop_slot(0, *slot);
            ctx.keyspace.record_keyless_writes(key_count);
        }
        ctx.keyspace.changes.record_db_change(KeyspaceChange::Trim(slots.into()));
        ctx.search.sweep_all();
    }
}
