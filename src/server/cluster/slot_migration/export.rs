//! The source side of an atomic slot migration: streams keys and writes, and starts or aborts the cutover.

use super::state::{ExportState, SlotExport, WINDOW_BYTES};
use crate::command::key_specs::{KeyRef, find_keys};
use crate::keyspace::HashedKey;
use crate::rdb::{Compression, dump};
use crate::resp::{QueryBuffer, RequestLimits};
use crate::server::Server;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{
    ACK_REJECTED, ACK_RESTART, Cutover, MigrationChunk, SlotMigration,
};
use aikv_sys::log;
use bytes::Buf;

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
pub(super) const CUTOVER_TIMEOUT_MS: u64 = 1_000;
/// Maximum number of times that the delay between cutover attempts doubles.
pub(super) const BACKOFF_DOUBLINGS_MAX: u64 = 6;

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
    pub(super) fn abort_cutover(&mut self, export: &mut SlotExport) {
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
