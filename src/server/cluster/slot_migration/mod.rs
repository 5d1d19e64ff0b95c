//! Atomic slot migration: the server moves whole slots to another shard, without ASK redirects.
//!
//! 1. The source primary streams each key as a RESTORE command, followed by later writes to the keys it has
//!    sent. It keeps serving the slots.
//! 2. The target primary records `BeginImport` in the topology and applies the stream. Its shard commits
//!    these writes like any others, but the keys are hidden from clients.
//! 3. When little is left to send, the source postpones requests for the slots and sends a final chunk.
//! 4. Once its shard has committed the whole stream, the target proposes the cutover. The topology accepts it
//!    only if the attempt is still current and the source's primary has not changed.
//!
//! A failure before the cutover is applied leaves the slots with the source. If the cutover takes too long,
//! the source invalidates the attempt in the topology before it resumes serving, so the two shards never
//! serve a slot at the same time. The topology's side is in `aikv_cluster::topology::slot_migration`.

pub mod state;

use crate::client::Clients;
use crate::client::state::ClientRole;
use crate::command::key_specs::{KeyRef, find_keys};
use crate::keyspace::HashedKey;
use crate::keyspace::change_log::KeyspaceChange as DataChange;
use crate::propagation::ReplOffset;
use crate::rdb::{Compression, dump};
use crate::resp::{OwnedArgs, QueryBuffer, RequestLimits};
use crate::server::Server;
use crate::server::lifecycle::PauseReason;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::{ClusterRequest, NO_QUORUM};
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{
    ACK_REJECTED, ACK_RESTART, Cutover, MigrationChunk, SlotMigration,
};
use aikv_sys::log;
use bytes::Buf;
use state::{ExportState, SlotExport, SlotImport, SlotMigrationState, WINDOW_BYTES};

/// Maximum size of one chunk of the stream.
const CHUNK_BYTES: usize = 64 * 1024;
/// Key data added to the stream per event loop iteration.
const BYTES_PER_ITERATION: usize = 128 * 1024;
/// If the target lags by this many bytes of forwarded commands, it is too slow or unreachable, and the export
/// restarts.
const LAG_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The cutover starts when at most this many bytes are unacknowledged. The threshold doubles for each second
/// in which it is not reached.
const CUTOVER_THRESHOLD_BYTES: u64 = 64 * 1024;
/// Interval between repeated proposals to cancel a migration.
const CANCEL_RETRY_INTERVAL_MS: u64 = 10_000;
/// Upper bound on the size of a RESTORE command without its key and payload.
const RESTORE_OVERHEAD_BYTES: usize = 4096;
/// Unacknowledged chunks are retransmitted after this long.
const RETRANSMIT_INTERVAL_MS: u64 = 300;
/// Maximum time for which requests are postponed before a cutover attempt is aborted.
const CUTOVER_TIMEOUT_MS: u64 = 1_000;
/// Maximum number of times that the delay between cutover attempts doubles.
const BACKOFF_DOUBLINGS_MAX: u64 = 6;

// ---- source and target ----

impl Server {
    /// Reconciles the migration state with the topology: drops migrations that have ended, hides the slots
    /// that are not served here and applies buffered chunks.
    pub(crate) fn reconcile_slot_migrations(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let is_moving = |id: u64| cluster.topology.active_migrations().any(|migration| migration.id == id);
        if self.slot_migrations.export.as_ref().is_some_and(|export| !is_moving(export.id)) {
            self.slot_migrations.export = None;
            cluster.paused_slots.clear();
        }
        if self.slot_migrations.import.as_ref().is_some_and(|import| !is_moving(import.id)) {
            self.slot_migrations.import = None;
            cluster.import_cutover_pending = false;
        }
        let migration_of = |import: &SlotImport| {
            cluster.topology.active_migrations().find(|migration| migration.id == import.id)
        };
        let is_new = |slot: u16| !cluster.topology.can_trim_slot(slot, cluster.shard);
        if let Some(migration) = self.slot_migrations.import.as_deref().and_then(migration_of)
            && migration.iter_slots().any(is_new)
        {
            // This cluster merged into another one, which copied the topology before `BeginImport` was
            // applied.
            let change = TopologyChange::BeginImport(migration.id);
            cluster.send(ClusterRequest::Propose(0, change));
        }
        self.keyspace.set_invisible_slots(&cluster.invisible_slots());
        for (from, chunk) in std::mem::take(&mut self.slot_migrations.early_chunks) {
            self.handle_import_chunk(&from, chunk);
        }
    }

    /// Restarts the migrations after the keyspace was flushed. Flushes are postponed during a cutover, so
    /// none can be in progress here.
    pub(crate) fn on_flush_restart_migrations(&mut self) {
        if !std::mem::take(&mut self.slot_migrations.is_trimming) {
            self.reset_slot_migrations();
        }
    }

    /// Discards all local migration state, because this node is no longer primary or its data was flushed.
    pub(crate) fn reset_slot_migrations(&mut self) {
        self.slot_migrations = SlotMigrationState::default();
        if let Some(cluster) = &mut self.cluster {
            cluster.paused_slots.clear();
            cluster.import_cutover_pending = false;
        }
    }

    /// Handles the result of a cutover proposal (on the target) or an abort proposal (on the source).
    pub(crate) fn on_migration_proposal_result(&mut self, proposal_id: u64, result: &Result<(), String>) {
        let is_unknown = result.as_ref().is_err_and(|error| error == NO_QUORUM);
        let Some(cluster) = &mut self.cluster else { return };
        if let Some(import) = self.slot_migrations.import.as_mut()
            && let Some((_, cutover)) =
                import.proposed_cutover.take_if(|(cutover_id, _)| *cutover_id == proposal_id)
        {
            // Without a quorum the outcome is unknown, so propose the cutover again.
            import.pending_cutover = is_unknown.then(|| (ReplOffset::default(), cutover));
            cluster.import_cutover_pending = is_unknown;
            self.maybe_propose_cutover();
        }
        let is_aborted = |export: &mut Box<SlotExport>| matches!(export.state, ExportState::Aborting(pending_id) if pending_id == proposal_id);
        let Some(mut export) = self.slot_migrations.export.take_if(is_aborted) else { return };
        if is_unknown {
            self.abort_cutover(&mut export);
            self.slot_migrations.export = Some(export);
            return;
        }
        export.attempt += 1;
        // Back off exponentially, because the target may remain unable to finish for a long time.
        export.state = ExportState::Streaming(
            self.time.now.mono_ms() + (CUTOVER_TIMEOUT_MS << export.attempt.min(BACKOFF_DOUBLINGS_MAX)),
        );
        if !export.needs_restart {
            self.slot_migrations.export = Some(export);
        }
        if let Some(cluster) = &mut self.cluster {
            cluster.paused_slots.clear();
        }
        self.resume_postponed_clients();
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
        for slot in slots {
            let key_count = self.keyspace.db(0).slot_len(*slot);
            let table = self.keyspace.db_mut(0).take_slot(*slot);
            self.keyspace.drop_later(Box::new(table), key_count);
            self.keyspace.changes.dirty += key_count as u64;
        }
        self.slot_migrations.is_trimming = true;
        self.keyspace.changes.record_db_change(DataChange::Flush(Some(0)));
    }
}

// ---- export ----

impl Server {
    /// Starts or advances the export. Called once per event loop iteration, after the iteration's writes have
    /// been tracked.
    pub(crate) fn advance_slot_export(&mut self) {
        let has_migrations = self
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.is_primary() && !cluster.topology.migrations.is_empty());
        if !has_migrations || self.scripting.is_suspended() {
            return;
        }
        if self.slot_migrations.export.is_none() {
            self.start_slot_export();
        }
        let Some(mut export) = self.slot_migrations.export.take() else { return };
        let target_len = (export.stream.len() + BYTES_PER_ITERATION).min(WINDOW_BYTES);
        while export.stream.len() < target_len
            && !export.has_failed
            && let Some(key) = self.next_export_key(&mut export)
        {
            self.export_key(&mut export, &key);
        }
        if export.has_sent_all_keys() && export.stream.len() < WINDOW_BYTES {
            // Resend these keys in one step. Otherwise multi-key commands could keep marking them again
            // forever.
            for key in std::mem::take(&mut export.keys_to_resend) {
                if !export.has_failed {
                    self.export_key(&mut export, &key);
                }
            }
        }
        if export.has_failed {
            self.propose_cancel_export(&mut export);
            self.slot_migrations.export = Some(export);
            return;
        }
        self.send_export_chunks(&mut export);
        if export.lag_bytes() < LAG_BYTES_MAX || !matches!(export.state, ExportState::Streaming(_)) {
            self.slot_migrations.export = Some(export);
        }
    }

    /// Proposes canceling the migration. Repeats the proposal periodically until the topology shows that the
    /// migration has ended.
    fn propose_cancel_export(&mut self, export: &mut SlotExport) {
        let now = self.time.now;
        if let Some(cluster) = &mut self.cluster
            && export.cancel_proposed_ms.is_none_or(|ms| now.mono_ms() >= ms + CANCEL_RETRY_INTERVAL_MS)
        {
            export.cancel_proposed_ms = Some(now.mono_ms());
            cluster.send(ClusterRequest::Propose(
                0,
                TopologyChange::CancelMigrations(vec![export.id], now.wall_ms),
            ));
        }
    }

    /// Starts the first migration from this shard that is also first in line at its target.
    fn start_slot_export(&mut self) {
        let now_ms = self.time.now.mono_ms();
        let Some(cluster) = &mut self.cluster else { return };
        let topology = std::sync::Arc::clone(&cluster.topology);
        let is_first = |migration: &&SlotMigration| {
            migration.source.0 == cluster.shard
                && topology
                    .active_migrations()
                    .find(|other| other.target.0 == migration.target.0)
                    .is_some_and(|t| t.id == migration.id)
        };
        if let Some(migration) = topology.active_migrations().find(is_first) {
            self.slot_migrations.export =
                Some(Box::new(SlotExport::new(migration, cluster.random_id(), now_ms)));
        }
    }

    fn next_export_key(&self, export: &mut SlotExport) -> Option<Box<[u8]>> {
        while export.sent_keys == export.keys.len() {
            let slot = export.pending_slots.pop_front()?;
            export.keys = self.keyspace.db(0).slot_keys(slot, usize::MAX);
            export.keys.sort_unstable();
            (export.current_slot, export.sent_keys) = (Some(slot), 0);
        }
        export.sent_keys += 1;
        Some(export.keys[export.sent_keys - 1].clone())
    }

    /// Appends a command that recreates the current state of `key` on the target: RESTORE, or DEL if the key
    /// no longer exists.
    fn export_key(&self, export: &mut SlotExport, key: &[u8]) {
        let Some(entry) = self.keyspace.peek(0, HashedKey::new(key)) else {
            return export.push_key([&b"DEL"[..], key].into_iter());
        };
        let expiry = entry.expiry().unwrap_or(0).to_string();
        let payload = dump::dump(&entry, Compression::from_enabled(false));
        if payload.len() + key.len() > MAX_ENTRY_BYTES - RESTORE_OVERHEAD_BYTES {
            let name = String::from_utf8_lossy(key);
            log::error!("Cannot migrate slots: key {name} exceeds the Raft entry size limit");
            return export.has_failed = true;
        }
        let args: [&[u8]; 6] = [b"RESTORE", key, expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"];
        export.push_key(args.into_iter());
    }

    /// Passes newly propagated commands to the export, which forwards those that affect keys it has already
    /// sent.
    pub(crate) fn track_writes_for_export(&mut self, commands: &[u8]) {
        let Some(export) = &mut self.slot_migrations.export else { return };
        let (mut input, mut found) = (QueryBuffer::new(), Vec::<KeyRef>::new());
        input.feed(commands);
        loop {
            input.parse(RequestLimits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false });
            while let Some(request) = input.next_request() {
                let args = input.args(request);
                let command = self.table.resolve(&args).or_else(|| self.table.resolve_original(&args));
                let Some(command) = command else { continue };
                found.clear();
                find_keys(command.spec, &args, &mut found);
                let keys: Vec<&[u8]> = found.iter().map(|(index, _)| args.get(*index)).collect();
                export.track_write(&keys, args.iter());
            }
            if !input.has_more() {
                break;
            }
        }
    }

    /// Sends as many chunks as the window allows, and starts, repeats or aborts the cutover.
    fn send_export_chunks(&mut self, export: &mut SlotExport) {
        let now_ms = self.time.now.mono_ms();
        let Some(cluster) = &mut self.cluster else { return };
        let topology = std::sync::Arc::clone(&cluster.topology);
        let to = topology.active_migrations().find(|migration| migration.id == export.id);
        let Some(to) = to.and_then(|migration| topology.primary_of(migration.target.0)) else { return };
        if export.sent_offset > export.acked_offset
            && now_ms >= export.last_progress_ms + RETRANSMIT_INTERVAL_MS
        {
            (export.sent_offset, export.last_progress_ms) = (export.acked_offset, now_ms);
        }
        while export.sent_offset < export.end_offset()
            && export.sent_offset < export.acked_offset + WINDOW_BYTES as u64
        {
            let from = (export.sent_offset - export.acked_offset) as usize;
            let bytes = export.stream[from..(from + CHUNK_BYTES).min(export.stream.len())].to_vec();
            let chunk = MigrationChunk {
                migration_id: export.id,
                stream_id: export.stream_id,
                offset: export.sent_offset,
                bytes,
                cutover: None,
            };
            export.sent_offset += chunk.bytes.len() as u64;
            cluster.send(ClusterRequest::Send(to.clone(), ClusterMessage::MigrationChunk(chunk)));
        }
        let (left, has_sent_all_keys) = (export.stream.len() as u64, export.has_sent_all_keys());
        match &mut export.state {
            ExportState::Streaming(from_ms) => {
                let waited_s = now_ms.saturating_sub(*from_ms) / 1_000;
                if !has_sent_all_keys || !export.keys_to_resend.is_empty() {
                    *from_ms = now_ms.max(*from_ms);
                } else if now_ms >= *from_ms && left <= CUTOVER_THRESHOLD_BYTES << waited_s.min(20) {
                    export.state = ExportState::Paused(now_ms, 0);
                    cluster.paused_slots.clone_from(&export.ranges);
                    self.send_final_chunk(export, to);
                }
            }
            ExportState::Paused(since_ms, _)
                if export.needs_restart || now_ms > *since_ms + CUTOVER_TIMEOUT_MS =>
            {
                self.abort_cutover(export);
            }
            ExportState::Paused(_, final_sent_ms) if now_ms >= *final_sent_ms + RETRANSMIT_INTERVAL_MS => {
                self.send_final_chunk(export, to)
            }
            ExportState::Paused(..) | ExportState::Aborting(_) => {}
        }
    }

    /// Sends the empty final chunk, which allows the target to propose the cutover.
    fn send_final_chunk(&mut self, export: &mut SlotExport, to: &str) {
        let now_ms = self.time.now.mono_ms();
        let Some(cluster) = &mut self.cluster else { return };
        let (ExportState::Paused(_, final_sent_ms), Some(term)) = (&mut export.state, cluster.term()) else {
            return;
        };
        *final_sent_ms = now_ms;
        let last = Some(Cutover { attempt: export.attempt, member: cluster.member, term });
        let chunk = MigrationChunk {
            migration_id: export.id,
            stream_id: export.stream_id,
            offset: export.end_offset(),
            bytes: Vec::new(),
            cutover: last,
        };
        cluster.send(ClusterRequest::Send(to.to_owned(), ClusterMessage::MigrationChunk(chunk)));
    }

    /// Proposes invalidating the current cutover attempt. Requests stay postponed until the result is known,
    /// because the target's cutover may still win.
    fn abort_cutover(&mut self, export: &mut SlotExport) {
        if let Some(cluster) = &mut self.cluster {
            let proposal_id = cluster.next_proposal_id();
            export.state = ExportState::Aborting(proposal_id);
            cluster.send(ClusterRequest::Propose(
                proposal_id,
                TopologyChange::NewCutoverAttempt(export.id, export.attempt + 1),
            ));
        }
    }

    /// Handles the target's acknowledgment. `offset` is the number of stream bytes received, or a special
    /// value that requests a restart or rejects the migration.
    pub(crate) fn handle_import_ack(&mut self, id: u64, stream_id: u64, offset: u64) {
        let now_ms = self.time.now.mono_ms();
        let Some(export) = self
            .slot_migrations
            .export
            .as_mut()
            .filter(|export| (export.id, export.stream_id) == (id, stream_id))
        else {
            return;
        };
        if export.has_failed {
            // The target responds to the chunks that were still in flight with restart requests. Ignore them.
            return;
        }
        if offset == ACK_RESTART {
            export.needs_restart = true;
            if matches!(export.state, ExportState::Streaming(_)) {
                self.slot_migrations.export = None;
            }
        } else if offset == ACK_REJECTED {
            log::error!("Slot migration {id:040x} rejected; see the target's server log");
            export.has_failed = true;
        } else if (export.acked_offset + 1..=export.end_offset()).contains(&offset) {
            export.stream.advance((offset - export.acked_offset) as usize);
            (export.acked_offset, export.sent_offset, export.last_progress_ms) =
                (offset, export.sent_offset.max(offset), now_ms);
        }
    }
}

// ---- import ----

impl Server {
    /// Applies a chunk of a migration stream from node `from` and acknowledges it.
    pub(crate) fn handle_import_chunk(&mut self, from: &str, chunk: MigrationChunk) {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.is_primary()) else { return };
        let migration =
            cluster.topology.active_migrations().find(|migration| migration.target.0 == cluster.shard);
        let Some(migration) = migration.filter(|migration| migration.id == chunk.migration_id) else {
            return;
        };
        if self.scripting.is_suspended() || self.lifecycle.is_paused_for(PauseReason::Backpressure) {
            // The source will retransmit the chunk.
            return;
        }
        let is_same_stream =
            |import: &SlotImport| (import.id, import.stream_id) == (chunk.migration_id, chunk.stream_id);
        if !self.slot_migrations.import.as_deref().is_some_and(is_same_stream) {
            if cluster.import_cutover_pending {
                // The cutover may already have succeeded. Do not restart the import until its result is
                // known.
                return;
            }
            let slots: Vec<u16> = migration.iter_slots().collect();
            let is_new = |slot: &u16| !cluster.topology.can_trim_slot(*slot, cluster.shard);
            let new_slots: Vec<u16> = slots.iter().copied().filter(is_new).collect();
            if !new_slots.is_empty() {
                return self.propose_begin_import(from, chunk, &new_slots);
            }
            if chunk.offset > 0 {
                return self.send_import_ack(from, &chunk, ACK_RESTART);
            }
            self.trim_slots(&slots);
            self.start_slot_import(&chunk);
        }
        let Some(mut import) = self.slot_migrations.import.take() else { return };
        if chunk.offset == import.received_offset {
            let errors = self.stats.counters.unexpected_error_replies;
            import.received_offset += chunk.bytes.len() as u64;
            import.input.feed(&chunk.bytes);
            while !chunk.bytes.is_empty() {
                self.apply_replicated_batch(&mut import.client, &mut import.input);
                if import.client.close.is_some() || !import.input.has_more() {
                    break;
                }
            }
            if import.client.close.is_some() || errors != self.stats.counters.unexpected_error_replies {
                // Reject the migration. After a cutover, the source would delete keys that are missing here.
                return self.send_import_ack(from, &chunk, ACK_REJECTED);
            }
            if chunk.cutover.is_some() && import.proposed_cutover.is_none() {
                import.pending_cutover =
                    chunk.cutover.map(|cutover| (self.repl_stream.end_offset(), cutover));
            }
        }
        self.send_import_ack(from, &chunk, import.received_offset);
        self.slot_migrations.import = Some(import);
        self.maybe_propose_cutover();
    }

    /// Proposes `BeginImport` and buffers chunks until it is applied. Imported keys are deleted if the
    /// migration fails or restarts, so the topology must first record that they are only copies. The
    /// migration is rejected if `new_slots` already have keys here, because those may exist nowhere else.
    fn propose_begin_import(&mut self, from: &str, chunk: MigrationChunk, new_slots: &[u16]) {
        if chunk.offset == 0 {
            self.slot_migrations.early_chunks.clear();
            if let Some(slot) = new_slots.iter().find(|slot| self.keyspace.db(0).slot_len(**slot) > 0) {
                log::error!(
                    "Cannot import slot {slot}: this node has keys in it that may exist nowhere else. Move \
                    them to the slot's owner first (see Moving slots in docs/cluster.md)"
                );
                return self.send_import_ack(from, &chunk, ACK_REJECTED);
            }
            if let Some(cluster) = &mut self.cluster {
                cluster.send(ClusterRequest::Propose(0, TopologyChange::BeginImport(chunk.migration_id)));
            }
        } else if self.slot_migrations.early_chunks.is_empty() {
            // The first chunk is missing. The source will retransmit both in order.
            return;
        }
        self.slot_migrations.early_chunks.push((from.to_owned(), chunk));
    }

    fn start_slot_import(&mut self, chunk: &MigrationChunk) {
        let mut client = Clients::internal(self.time.now.mono_ms());
        client.role = ClientRole::Primary;
        let (id, stream_id) = (chunk.migration_id, chunk.stream_id);
        let import = SlotImport {
            id,
            stream_id,
            received_offset: 0,
            client,
            input: QueryBuffer::new(),
            pending_cutover: None,
            proposed_cutover: None,
        };
        self.slot_migrations.import = Some(Box::new(import));
    }

    fn send_import_ack(&mut self, to: &str, chunk: &MigrationChunk, offset: u64) {
        if let Some(cluster) = &mut self.cluster {
            cluster.send(ClusterRequest::Send(
                to.to_owned(),
                ClusterMessage::MigrationAck(chunk.migration_id, chunk.stream_id, offset),
            ));
        }
    }

    /// Proposes the cutover once this shard has committed all imported keys.
    pub(crate) fn maybe_propose_cutover(&mut self) {
        let (Some(cluster), Some(import)) = (&mut self.cluster, &mut self.slot_migrations.import) else {
            return;
        };
        let Some(committed) = cluster.sink.map(|sink| self.repl_stream.fsynced_offset(sink)) else { return };
        if let Some((_, cutover)) = import.pending_cutover.take_if(|(offset, _)| *offset <= committed) {
            let proposal_id = cluster.next_proposal_id();
            (import.proposed_cutover, cluster.import_cutover_pending) = (Some((proposal_id, cutover)), true);
            cluster.send(ClusterRequest::Propose(
                proposal_id,
                TopologyChange::Cutover(import.id, cutover, self.time.now.wall_ms),
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, WriteAcks};
    use crate::propagation::{SinkAck, SinkKind};
    use crate::resp::push_request;
    use crate::server::cluster::NodeBootstrap;
    use crate::server::cluster::state::ShardRole;
    use aikv_cluster::node_file::NodeIdentity;
    use aikv_cluster::raft_group::RaftConfig;
    use aikv_cluster::raft_group::safety_rules::SafetyRules;
    use aikv_cluster::topology::slot_migration::MigrationState;
    use aikv_sys::background::Background;
    use aikv_sys::clock::Clock;
    use aikv_sys::util::hash_slot::SLOTS;
    use std::collections::VecDeque;
    use std::sync::Arc;

    fn node(config: Config) -> Server {
        let clock = Clock::fake(1_767_225_600_000);
        let mut server = Server::new(config, clock, 7, Background::inline()).unwrap();
        let identity = NodeIdentity {
            node_id: "a".to_owned(),
            cluster_secret: String::new(),
            incarnation: 1,
            boot_id: String::new(),
        };
        let (settings, rules, dir) = (RaftConfig::default(), SafetyRules::default(), "none".into());
        server.start_cluster_node(NodeBootstrap {
            identity,
            recovered: Vec::new(),
            dir,
            settings,
            rules,
            seed: 7,
        });
        server
    }

    fn requests(lines: &[&str]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let args = |line: &&str| line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        for args in lines.iter().map(args) {
            push_request(&mut bytes, args.iter().map(Vec::as_slice));
        }
        bytes
    }

    /// Returns a migration of all slots between two shards.
    fn all_slots_migration(from: u64, to: u64) -> SlotMigration {
        let (from, to, slots) = ((from, "a".to_owned()), (to, "b".to_owned()), vec![(0, SLOTS - 1)]);
        SlotMigration {
            id: 1,
            source: from,
            target: to,
            slots,
            attempt: 0,
            state: MigrationState::InProgress,
            start_ms: 0,
            end_ms: 0,
        }
    }

    /// Makes the server a primary that is the target of a migration of all slots.
    fn prepare_import(server: &mut Server) -> SlotMigration {
        let cluster = server.cluster.as_mut().unwrap();
        let migration = all_slots_migration(cluster.shard + 2, cluster.shard);
        let topology = Arc::make_mut(&mut cluster.topology);
        topology.slot_owners.fill(migration.source.0);
        topology.migrations.push(migration.clone());
        cluster.role = ShardRole::Primary(1);
        migration
    }

    /// Applies `BeginImport` to the topology.
    fn apply_begin_import(server: &mut Server) {
        let topology = Arc::make_mut(&mut server.cluster.as_mut().unwrap().topology);
        topology
            .apply(topology.version + 1, &TopologyChange::BeginImport(1))
            .expect("the migration is in progress");
        server.reconcile_slot_migrations();
    }

    fn has_acked(server: &mut Server, offset: u64) -> bool {
        let outbox = server.cluster.as_mut().unwrap().take_outbox();
        outbox.iter().any(|request| matches!(request, ClusterRequest::Send(_, ClusterMessage::MigrationAck(1, _, at)) if *at == offset))
    }

    #[test]
    fn import_waits_for_begin_import_in_topology() {
        let mut server = node(Config::default());
        prepare_import(&mut server);
        let bytes = requests(&["SET a 1", "SET b 1"]);
        let chunk = |from: usize, upto: usize| MigrationChunk {
            migration_id: 1,
            stream_id: 1,
            offset: from as u64,
            bytes: bytes[from..upto].to_vec(),
            cutover: None,
        };
        server.handle_import_chunk("b", chunk(10, bytes.len()));
        assert!(server.cluster.as_mut().unwrap().take_outbox().is_empty(), "the first chunk is missing");
        server.handle_import_chunk("b", chunk(0, 10));
        server.handle_import_chunk("b", chunk(10, bytes.len()));
        let outbox = server.cluster.as_mut().unwrap().take_outbox();
        assert!(
            matches!(outbox[..], [ClusterRequest::Propose(_, TopologyChange::BeginImport(1))]),
            "{outbox:?}"
        );
        assert!(server.slot_migrations.import.is_none());
        apply_begin_import(&mut server);
        assert!(has_acked(&mut server, bytes.len() as u64));
        assert!(server.keyspace.peek(0, HashedKey::new(b"b")).is_some());
    }

    /// The larger cluster copied the topology before the smaller one recorded `BeginImport`.
    #[test]
    fn begin_import_is_proposed_again_after_cluster_merge() {
        let mut server = node(Config::default());
        prepare_import(&mut server);
        apply_begin_import(&mut server);
        server.handle_import_chunk(
            "b",
            MigrationChunk {
                migration_id: 1,
                stream_id: 1,
                offset: 0,
                bytes: requests(&["SET a 1"]),
                cutover: None,
            },
        );
        let proposes = |server: &mut Server| {
            server.reconcile_slot_migrations();
            let outbox = server.cluster.as_mut().unwrap().take_outbox();
            outbox
                .iter()
                .any(|request| matches!(request, ClusterRequest::Propose(_, TopologyChange::BeginImport(1))))
        };
        assert!(!proposes(&mut server));
        let cluster = server.cluster.as_mut().unwrap();
        Arc::make_mut(&mut cluster.topology).shards.get_mut(&cluster.shard).unwrap().migrated_slots.clear();
        assert!(proposes(&mut server));
        apply_begin_import(&mut server);
        assert!(!proposes(&mut server));
    }

    #[test]
    fn cutover_is_proposed_only_after_keys_are_committed() {
        let mut server = node(Config { cluster_write_acks: WriteAcks::Local, ..Config::default() });
        let sink = server.add_sink(SinkKind::RaftGroup);
        server.start_slot_import(&MigrationChunk {
            migration_id: 1,
            stream_id: 1,
            offset: 0,
            bytes: Vec::new(),
            cutover: None,
        });
        server.repl_stream.append_control_command(&[b"SET", b"key", b"value"]);
        let end = server.repl_stream.end_offset();
        server.cluster.as_mut().unwrap().sink = Some(sink);
        server.slot_migrations.import.as_mut().unwrap().pending_cutover = Some((end, Cutover::default()));
        let proposes = |server: &mut Server| {
            server.maybe_propose_cutover();
            let outbox = server.cluster.as_mut().unwrap().take_outbox();
            outbox
                .iter()
                .any(|request| matches!(request, ClusterRequest::Propose(_, TopologyChange::Cutover(..))))
        };
        assert!(!proposes(&mut server), "the key is not committed yet");
        server.repl_stream.ack(sink, SinkAck::Fsynced(end));
        assert!(proposes(&mut server));
    }

    #[test]
    fn rejected_key_cancels_migration() {
        let mut server = node(Config::default());
        let migration = prepare_import(&mut server);
        apply_begin_import(&mut server);
        for (stream_id, payload, is_rejected) in
            [(1, "SET key 1", false), (2, "RESTORE key 0 damaged REPLACE", true)]
        {
            let bytes = requests(&[payload]);
            let (upto, last) = (bytes.len() as u64, Some(Cutover::default()));
            server.handle_import_chunk(
                "b",
                MigrationChunk { migration_id: 1, stream_id, offset: 0, bytes, cutover: last },
            );
            assert!(has_acked(&mut server, if is_rejected { ACK_REJECTED } else { upto }), "{payload}");
            assert_eq!(server.slot_migrations.import.is_none(), is_rejected);
        }
        // The source does not resend the stream and cancels the migration.
        let export = SlotExport::new(&migration, 2, 0);
        server.slot_migrations.export = Some(Box::new(export));
        server.handle_import_ack(1, 2, ACK_REJECTED);
        // The response to a chunk that was still in flight.
        server.handle_import_ack(1, 2, ACK_RESTART);
        server.advance_slot_export();
        let outbox = server.cluster.as_mut().unwrap().take_outbox();
        assert!(
            outbox.iter().any(|request| matches!(
                request,
                ClusterRequest::Propose(_, TopologyChange::CancelMigrations(..))
            )),
            "{outbox:?}"
        );
    }

    /// Without backoff, requests for the slots would be postponed every other second.
    #[test]
    fn aborted_cutover_backs_off_exponentially() {
        let mut server = node(Config::default());
        server.slot_migrations.export = Some(Box::new(SlotExport::new(&all_slots_migration(1, 3), 1, 0)));
        let now_ms = server.time.now.mono_ms();
        let pauses = (1..9).map(|proposal_id| {
            let export = server.slot_migrations.export.as_mut().unwrap();
            export.state = ExportState::Aborting(proposal_id);
            server.on_migration_proposal_result(proposal_id, &Ok(()));
            match server.slot_migrations.export.as_ref().unwrap().state {
                ExportState::Streaming(from_ms) => (from_ms - now_ms) / CUTOVER_TIMEOUT_MS,
                _ => 0,
            }
        });
        assert_eq!(pauses.collect::<Vec<_>>(), [2, 4, 8, 16, 32, 64, 64, 64]);
    }

    /// The server itself propagates DEL when a key expires, even if `rename-command` has disabled it.
    #[test]
    fn disabled_commands_are_still_applied_and_forwarded() {
        let renamed_commands = vec![("DEL".to_owned(), String::new())];
        let mut server = node(Config { renamed_commands, ..Config::default() });
        let mut client = Clients::internal(0);
        client.role = ClientRole::Primary;
        let mut input = QueryBuffer::new();
        input.feed(&requests(&["SET a 1", "SET b 1", "DEL a"]));
        server.apply_replicated_batch(&mut client, &mut input);
        let has = |key: &[u8]| server.keyspace.peek(0, HashedKey::new(key)).is_some();
        assert!(!has(b"a") && has(b"b"));
        let export = SlotExport {
            pending_slots: VecDeque::new(),
            ..SlotExport::new(&all_slots_migration(1, 3), 1, 0)
        };
        server.slot_migrations.export = Some(Box::new(export));
        server.track_writes_for_export(&requests(&["DEL a"]));
        assert_eq!(server.slot_migrations.export.unwrap().stream, requests(&["DEL a"]));
    }
}
