//! The target side of an atomic slot migration: accepts the stream and proposes the cutover.

use crate::cluster::ClusterCtx;
use crate::cluster::state::ClusterState;
use crate::cluster::state::proposals::Purpose;
use crate::lifecycle::PauseReason;
use aikv_clients::client::{Client, ClientRole, Clients};
use aikv_cluster::ids::{MigrationId, NodeId};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{Cutover, ImportStatus, MigrationChunk, SlotMigration};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::QueryBuffer;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::sync::Arc;

/// The target side of an atomic slot migration.
pub(crate) struct SlotImport {
    id: MigrationId,
    stream_id: u64,
    /// Number of stream bytes received.
    received_offset: u64,
    /// The internal client that applies the stream.
    pub client: Box<Client>,
    pub input: QueryBuffer,
    /// The cutover to propose once this shard has committed its writes up to the given offset.
    pending_cutover: Option<(ReplOffset, Cutover)>,
    /// The cutover proposal in flight.
    proposed_cutover: Option<Cutover>,
}

impl SlotImport {
    pub(super) fn migration_id(&self) -> MigrationId {
        self.id
    }

    /// Schedules the cutover for when this shard has committed `offset`. Does nothing if the cutover is
    /// already proposed.
    pub(crate) fn schedule_cutover(&mut self, offset: ReplOffset, cutover: Cutover) {
        if self.proposed_cutover.is_none() {
            self.pending_cutover = Some((offset, cutover));
        }
    }

    pub(crate) fn received_offset(&self) -> u64 {
        self.received_offset
    }

    /// Appends the next chunk of the stream to `input`.
    pub(crate) fn append_chunk(&mut self, chunk: &MigrationChunk) {
        assert_eq!(chunk.offset, self.received_offset, "chunks are applied in order");
        self.received_offset += chunk.bytes.len() as u64;
        self.input.feed(&chunk.bytes);
    }
}

/// A chunk that the target can apply now.
pub(crate) struct AdmittedChunk {
    pub chunk: MigrationChunk,
    /// Set if the chunk starts a new stream. Keys from earlier streams must first be deleted in these slots.
    pub slots_to_clear: Option<Vec<u16>>,
}

impl ClusterState {
    /// Checks a chunk from node `from`. Returns `None` if the chunk was dropped, buffered or refused.
    pub(crate) fn admit_chunk(
        &mut self,
        ctx: &ClusterCtx<'_>,
        from: &NodeId,
        chunk: MigrationChunk,
    ) -> Option<AdmittedChunk> {
        let topology = Arc::clone(self.topology());
        let migration =
            topology.active_migrations().find(|migration| Some(migration.target.shard_id) == self.shard_id());
        let migration =
            migration.filter(|migration| self.is_primary() && migration.id == chunk.migration_id)?;
        if ctx.is_script_suspended || ctx.lifecycle.is_paused_for(PauseReason::Backpressure) {
            // The source will retransmit the chunk.
            return None;
        }
        let running = self.migrations_mut()?;
        running.reserve_import_headroom(0);
        let is_same_stream =
            |import: &SlotImport| (import.id, import.stream_id) == (chunk.migration_id, chunk.stream_id);
        if running.import.as_deref().is_some_and(is_same_stream) {
            return Some(AdmittedChunk { chunk, slots_to_clear: None });
        }
        if running.is_import_cutover_pending {
            // The cutover may already have succeeded. Do not restart the import until its result is
            // known.
            return None;
        }
        let slots: Vec<u16> = migration.iter_slots().collect();
        let is_new = |slot: &u16| !self.can_trim_slot(*slot);
        let new_slots: Vec<u16> = slots.iter().copied().filter(is_new).collect();
        if !new_slots.is_empty() {
            self.propose_begin_import(ctx.keyspace, from, chunk, &new_slots);
            return None;
        }
        if chunk.offset > 0 {
            self.send_import_ack(from, &chunk, ImportStatus::Restart);
            return None;
        }
        Some(AdmittedChunk { chunk, slots_to_clear: Some(slots) })
    }

    /// Takes the import to apply a chunk. It ends unless it is passed to [`ClusterState::continue_import`].
    pub(crate) fn take_import(&mut self) -> Option<Box<SlotImport>> {
        self.migrations_mut()?.import.take()
    }

    /// Puts the import back after a chunk, and acknowledges the stream up to the received offset.
    pub(crate) fn continue_import(
        &mut self,
        ctx: &ClusterCtx<'_>,
        import: Box<SlotImport>,
        from: &NodeId,
        chunk: &MigrationChunk,
    ) {
        self.send_import_ack(from, chunk, ImportStatus::Received(import.received_offset));
        self.expect_migrations().import = Some(import);
        self.maybe_propose_cutover(ctx);
    }

    /// Resets the import headroom, which is the amount by which an import may exceed `maxmemory`. Does
    /// nothing while an import is active, or while the keys of a failed import still await deletion.
    pub(super) fn release_import_headroom(&mut self) {
        let is_import = |migration: &SlotMigration| Some(migration.target.shard_id) == self.shard_id();
        if !self.topology().active_migrations().any(is_import)
            && !self.has_slots_to_trim()
            && let Some(running) = self.migrations_mut()
        {
            running.import_headroom_bytes = 0;
        }
    }

    /// Proposes `BeginImport`, and buffers the chunks until the proposal is applied. `BeginImport` records in
    /// the topology that this shard's keys in these slots are only copies. This record must exist before any
    /// key is stored, because it allows the keys to be deleted if the migration fails or restarts. The
    /// migration is rejected if this node already has keys in `new_slots`. Those keys may exist nowhere else,
    /// and deleting the copies would delete them too.
    fn propose_begin_import(
        &mut self,
        keyspace: &Keyspace,
        from: &NodeId,
        chunk: MigrationChunk,
        new_slots: &[u16],
    ) {
        if chunk.offset == 0 {
            self.expect_migrations().early_chunks.clear();
            if let Some(slot) = new_slots.iter().find(|slot| keyspace.db(0).slot_len(**slot) > 0) {
                let reason = format!(
                    "cannot import slot {slot}: this node has keys in it that may exist nowhere else. Move \
                    them to the slot's owner first (see Recover stray keys in \
                    docs/guides/cluster-recovery.md)"
                );
                return self.reject_import(from, &chunk, reason);
            }
            self.propose(TopologyChange::BeginImport(chunk.migration_id));
        } else if self.expect_migrations().early_chunks.is_empty() {
            // The first chunk is missing. Drop this chunk; the source will retransmit the chunks in order.
            return;
        }
        self.expect_migrations().early_chunks.push((from.clone(), chunk));
    }

    pub(crate) fn start_slot_import(&mut self, now: MonoMs, chunk: &MigrationChunk) {
        let mut client = Clients::internal(now);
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
        self.expect_migrations().import = Some(Box::new(import));
    }

    /// Makes the source cancel the migration, and records why.
    pub(crate) fn reject_import(&mut self, from: &NodeId, chunk: &MigrationChunk, reason: String) {
        log::error!("Rejecting slot migration {:040x}: {reason}", chunk.migration_id);
        self.slot_migrations.errors.insert(chunk.migration_id, reason);
        self.send_import_ack(from, chunk, ImportStatus::Rejected);
    }

    fn send_import_ack(&mut self, to: &NodeId, chunk: &MigrationChunk, status: ImportStatus) {
        self.send(ClusterRequest::Send {
            to: to.clone(),
            message: ClusterMessage::MigrationAck {
                migration_id: chunk.migration_id,
                stream_id: chunk.stream_id,
                status,
            },
        });
    }

    /// Proposes the cutover once this shard has committed all imported keys.
    pub(crate) fn maybe_propose_cutover(&mut self, ctx: &ClusterCtx<'_>) {
        let Some(primary) = self.shard.primary_term_mut() else { return };
        // A suspended script may have flushed the imported keys, which restarts the import only at its end.
        if ctx.is_script_suspended && !primary.migrations.is_import_cutover_pending {
            return;
        }
        let committed = ctx.repl_stream.fsynced_offset(primary.sink());
        if let Some(import) = &mut primary.migrations.import
            && let Some((_, cutover)) = import.pending_cutover.take_if(|(offset, _)| *offset <= committed)
        {
            let change =
                TopologyChange::Cutover { migration_id: import.id, cutover, time: ctx.time.now.unix() };
            import.proposed_cutover = Some(cutover);
            primary.migrations.is_import_cutover_pending = true;
            self.propose_for(Purpose::Cutover, change);
        }
    }

    /// Handles the result of the cutover proposal. If the outcome is unknown, the cutover is proposed again.
    /// Returns true if the requests that wait for it must be routed again.
    #[must_use]
    pub(crate) fn on_cutover_result(&mut self, ctx: &ClusterCtx<'_>, is_unknown: bool) -> bool {
        let Some(running) = self.migrations_mut() else { return false };
        let Some(import) = &mut running.import else { return false };
        let Some(cutover) = import.proposed_cutover.take() else {
            return false;
        };
        import.pending_cutover = is_unknown.then(|| (ReplOffset::default(), cutover));
        running.is_import_cutover_pending = is_unknown;
        self.maybe_propose_cutover(ctx);
        !is_unknown
    }
}
