//! The source side of an atomic slot migration: streams keys and writes, and starts or aborts the cutover.

use super::export_state::CutoverStep;
use super::key_command::{LargeKey, restore_command};
use super::state::SlotExport;
use crate::cluster::ClusterCtx;
use crate::cluster::state::ClusterState;
use crate::cluster::state::proposals::Purpose;
use aikv_cluster::ids::{MigrationId, NodeId};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{Cutover, ImportStatus, SlotMigration};
use aikv_db::budget::scale_buffer;
use aikv_db::command::key_specs::{KeyRef, find_keys};
use aikv_db::keyspace::cold::Fetch;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::{QueryBuffer, RequestLimits, push_request};
use aikv_db::value::timeseries;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::util::hash_slot::key_slot;
use aikv_timeseries::Series;
use bytes::Bytes;
use std::sync::Arc;

/// Key data that each event loop iteration adds to the stream, regardless of its deadline.
const BYTES_PER_ITERATION: usize = 128 * 1024;
/// The export restarts if this many bytes of forwarded commands are unacknowledged. The target is then
/// unreachable, because writers would otherwise have been slowed down.
const LAG_BYTES_MAX: usize = 256 * 1024 * 1024;
const READ_AHEAD_KEYS: usize = 63;

/// Returns the time series that compaction rules link to `key`. A write to `key` can change these series,
/// although the command does not name them. The result also includes series that were changed through a rule
/// earlier in this event loop iteration, even if that rule has since been deleted.
fn linked_series(keyspace: &Keyspace, key: &[u8]) -> Vec<Vec<u8>> {
    let entry = keyspace.peek(0, HashedKey::new(key));
    let linked = entry
        .as_ref()
        .and_then(|entry| timeseries::view(entry.hot()?))
        .into_iter()
        .flat_map(Series::linked_keys);
    let linked = linked.chain(keyspace.logged_linked_writes(key));
    linked.filter(|other| key_slot(other) == key_slot(key)).map(Vec::from).collect()
}

impl ClusterState {
    fn export_mut(&mut self) -> Option<&mut SlotExport> {
        self.migrations_mut()?.export.as_deref_mut()
    }

    /// Starts or advances the export. Called once per event loop iteration, after the iteration's writes have
    /// been tracked. Adds keys to the stream until the monotonic time `deadline_ns`.
    pub(crate) fn advance_slot_export(&mut self, ctx: &mut ClusterCtx<'_>, deadline_ns: u64) {
        if !self.is_primary() || self.topology().migrations.is_empty() {
            return ctx.keyspace.stop_linked_write_log();
        }
        if ctx.is_script_suspended {
            return;
        }
        let running = self.migrations_mut().and_then(|running| running.export.take());
        let Some(mut export) = running.or_else(|| self.start_slot_export(ctx.time.now.mono())) else {
            return ctx.keyspace.stop_linked_write_log();
        };
        ctx.keyspace.restart_linked_write_log();
        export_next_keys(ctx.keyspace, &mut export, || ctx.time.clock.mono_ns() < deadline_ns);
        let (now, timing) = (ctx.time.now.mono(), self.raft_status.timing());
        let is_outrun = export.window.check_write_credit(export.has_keys_left(), now, timing);
        export.is_throttling =
            !export.state.has_failed() && (is_outrun || (export.is_resending && !export.cursor.is_done()));
        if let Some(reason) = export.state.failure() {
            self.slot_migrations.errors.insert(export.id, reason.to_owned());
            self.propose_cancel_export(ctx, &mut export);
        } else {
            export.export_libraries(ctx.functions);
            self.send_export_chunks(ctx, &mut export);
            // A target that responds gets the full limit, so that one large write restarts nothing.
            let is_silent = export.window.is_target_silent(now, timing);
            let lag_bytes_max =
                if is_silent { scale_buffer(ctx.config, LAG_BYTES_MAX) } else { LAG_BYTES_MAX };
            if export.window.lag_bytes() >= lag_bytes_max as u64 && export.state.is_streaming() {
                let id = export.id;
                return log::warn!(
                    "Restarting slot migration {id:040x}, because its target is too far behind"
                );
            }
        }
        self.expect_migrations().export = Some(export);
    }

    /// Proposes canceling the migration. Repeats the proposal periodically until the topology shows that the
    /// migration has ended.
    fn propose_cancel_export(&mut self, ctx: &ClusterCtx<'_>, export: &mut SlotExport) {
        if export.state.take_cancel_due(ctx.time.now.mono()) {
            self.propose(TopologyChange::CancelMigrations {
                migration_ids: vec![export.id],
                time: ctx.time.now.unix(),
            });
        }
    }

    /// Starts exporting the next migration from this shard. A target imports one migration at a time, so a
    /// migration must wait while an earlier migration to the same target is active.
    fn start_slot_export(&mut self, now: MonoMs) -> Option<Box<SlotExport>> {
        let topology = Arc::clone(self.topology());
        let is_first = |migration: &&SlotMigration| {
            Some(migration.source.shard_id) == self.shard_id()
                && topology
                    .active_migrations()
                    .find(|other| other.target.shard_id == migration.target.shard_id)
                    .is_some_and(|first| first.id == migration.id)
        };
        let migration = topology.active_migrations().find(is_first)?;
        let mut export = Box::new(SlotExport::new(migration, self.random_id(), now));
        export.check_target(&topology);
        Some(export)
    }

    /// Passes newly propagated commands to the export. The export forwards a command to the target if all
    /// keys of the command were already sent and none is marked for resending.
    pub(crate) fn track_writes_for_export(&mut self, ctx: &ClusterCtx<'_>, commands: &[u8]) {
        let Some(export) = self.export_mut() else { return };
        let mut input = QueryBuffer::new();
        let mut found: Vec<KeyRef> = Vec::new();
        input.feed(commands);
        loop {
            input.parse(RequestLimits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false });
            while let Some(request) = input.next_request() {
                let args = input.args(request);
                let command = ctx.table.resolve_in_cluster(&args);
                let Some(command) = command else { continue };
                found.clear();
                find_keys(command.spec, &args, &mut found);
                let mut keys: Vec<&[u8]> = found.iter().map(|(index, _)| args.get(*index)).collect();
                let linked: Vec<Vec<u8>> =
                    keys.iter().flat_map(|key| linked_series(ctx.keyspace, key)).collect();
                keys.extend(linked.iter().map(Vec::as_slice));
                export.track_write(&keys, args.iter());
            }
            if !input.has_more() {
                break;
            }
        }
    }

    /// Sends as many chunks as the window allows, and starts, repeats or aborts the cutover.
    fn send_export_chunks(&mut self, ctx: &mut ClusterCtx<'_>, export: &mut SlotExport) {
        let (now, timing) = (ctx.time.now.mono(), self.raft_status.timing());
        let topology = Arc::clone(self.topology());
        let to = topology.active_migrations().find(|migration| migration.id == export.id);
        let Some(to) = to.and_then(|migration| topology.primary_of(migration.target.shard_id)) else {
            return;
        };
        let Some(sink) = self.shard.sink() else { return };
        export.window.release_committed(ctx.repl_stream.end_offset(), ctx.repl_stream.fsynced_offset(sink));
        export.window.maybe_rewind(now, timing);
        if export.window.take_ping_due(now) {
            self.send(ClusterRequest::Send { to: to.clone(), message: ClusterMessage::Ping(now) });
        }
        while let Some((offset, bytes)) = export.window.next_chunk() {
            self.send(ClusterRequest::Send { to: to.clone(), message: export.chunk(offset, bytes, None) });
        }
        while let Some(step) = export.state.advance(export.has_keys_left(), &export.window, now, timing) {
            match step {
                CutoverStep::Start => self.expect_migrations().pause_slots(ctx.keyspace, &export.ranges),
                CutoverStep::SendFinalChunk => self.send_final_chunk(export, to),
                CutoverStep::Abort => self.propose_for(Purpose::CutoverAbort, abort_cutover(export)),
            }
        }
    }

    /// Sends the empty final chunk, which allows the target to propose the cutover.
    fn send_final_chunk(&mut self, export: &SlotExport, to: &NodeId) {
        assert!(!export.state.is_streaming(), "the slots are paused before the target may take them");
        assert!(export.window.is_released(), "the whole stream is committed");
        let Some(term) = self.shard.term() else { return };
        let cutover = Cutover { attempt: export.state.attempt(), member: self.shard.member_id(), term };
        let chunk = export.chunk(export.window.end_offset(), Bytes::new(), Some(cutover));
        self.send(ClusterRequest::Send { to: to.clone(), message: chunk });
    }

    /// Resumes serving the slots after the abort of a cutover attempt. If the proposal's outcome is unknown,
    /// proposes the abort again. Returns true if the slots are served again.
    #[must_use]
    pub(crate) fn on_abort_result(&mut self, ctx: &mut ClusterCtx<'_>, is_unknown: bool) -> bool {
        let Some(running) = self.migrations_mut() else { return false };
        let Some(export) = running.export.as_mut().filter(|export| export.state.is_aborting()) else {
            return false;
        };
        if is_unknown {
            let change = abort_cutover(export);
            self.propose_for(Purpose::CutoverAbort, change);
            return false;
        }
        export.state.finish_abort(ctx.time.now.mono());
        if export.state.needs_restart() {
            running.export = None;
        }
        running.pause_slots(ctx.keyspace, &[]);
        true
    }

    pub(crate) fn handle_pong(&mut self, round_trip_ms: u64) {
        if let Some(export) = self.export_mut() {
            export.window.record_round_trip(round_trip_ms);
        }
    }

    /// Handles the target's response to a chunk.
    pub(crate) fn handle_import_ack(
        &mut self,
        now: MonoMs,
        id: MigrationId,
        stream_id: u64,
        status: ImportStatus,
    ) {
        let Some(export) =
            self.export_mut().filter(|export| (export.id, export.stream_id) == (id, stream_id))
        else {
            return;
        };
        if export.state.has_failed() {
            // The export has failed, but some chunks may still be in flight. The target requests a restart
            // when it receives them. Ignore those requests.
            return;
        }
        match status {
            ImportStatus::Restart => {
                export.state.request_restart();
                if export.state.is_streaming() {
                    self.expect_migrations().export = None;
                }
            }
            ImportStatus::Rejected => {
                log::error!("Slot migration {id:040x} rejected; see the target's server log");
                export
                    .state
                    .fail("rejected by the target; run CLUSTER MIGRATION STATUS ALL there".to_owned());
            }
            ImportStatus::Received(offset) => export.window.ack(offset, now),
        }
    }
}

/// Returns the change that invalidates the current cutover attempt. Requests stay postponed until its result
/// is known, because the target's cutover proposal may still be applied first.
fn abort_cutover(export: &mut SlotExport) -> TopologyChange {
    assert!(!export.state.is_streaming(), "a cutover is in progress");
    export.state.begin_abort();
    TopologyChange::NewCutoverAttempt { migration_id: export.id, attempt: export.state.attempt() + 1 }
}

/// Adds keys to the stream, as far as the window and the budget of one iteration allow.
fn export_next_keys(keyspace: &mut Keyspace, export: &mut SlotExport, has_time: impl Fn() -> bool) {
    if let Some(command) = export.large_key.as_ref().and_then(LargeKey::poll) {
        export.large_key = None;
        push_key(export, command);
    }
    let min_len = export.window.len() + BYTES_PER_ITERATION;
    while export.window.has_space()
        && (export.window.len() < min_len || has_time())
        && export.can_add_key()
        && let Some(key) = export.cursor.next_key(|slot| keyspace.db(0).slot_keys(slot, usize::MAX))
    {
        read_ahead(keyspace, &key, export.cursor.upcoming_keys());
        export_key(keyspace, export, &key);
    }
    // Some keys are marked for resending, because a write to them could not be forwarded. Resend them all
    // before the next write. If they were resent gradually, the export might never finish, because a
    // multi-key write to a marked key marks the other keys of that write again.
    export.is_resending |= export.cursor.has_sent_all_keys() && export.window.has_space();
    while export.is_resending && export.can_add_key() {
        match export.cursor.next_key_to_resend() {
            Some(key) => {
                // RESTORE would keep a blessing that the key has lost since it was sent.
                push_deletion(export, &key);
                export_key(keyspace, export, &key);
            }
            None => export.is_resending = false,
        }
    }
}

/// If the value of `key` is on disk, reads it together with those of the next keys.
fn read_ahead(keyspace: &mut Keyspace, key: &[u8], upcoming: &[Box<[u8]>]) {
    let mut fetch = Fetch::default();
    fetch.add(keyspace, 0, HashedKey::new(key));
    if fetch.needs_disk() {
        fetch.start_reading_ahead(keyspace);
        for key in upcoming.iter().take(READ_AHEAD_KEYS) {
            fetch.add(keyspace, 0, HashedKey::new(key));
        }
        keyspace.wait_for_freezing();
        keyspace.fetch_now(fetch);
    }
}

/// Appends the commands that recreate the current state of `key` on the target: RESTORE, or DEL if the key
/// no longer exists.
fn export_key(keyspace: &mut Keyspace, export: &mut SlotExport, key: &[u8]) {
    let hashed = HashedKey::new(key);
    if let Some(lent) = keyspace.lend_if_large(0, hashed) {
        export.window.reserve_key();
        export.large_key = Some(LargeKey::serialize(lent));
        export.large_key_count += 1;
    } else if let Some(entry) = keyspace.peek(0, hashed) {
        push_key(export, restore_command(&entry));
    } else {
        push_deletion(export, key);
    }
}

fn push_deletion(export: &mut SlotExport, key: &[u8]) {
    let mut command = Vec::new();
    push_request(&mut command, [&b"DEL"[..], key].into_iter());
    export.window.push_key(command.into());
}

fn push_key(export: &mut SlotExport, command: Result<Bytes, String>) {
    match command {
        Ok(command) => export.window.push_key(command),
        Err(reason) => {
            log::error!("Cannot migrate slots: {reason}");
            // The reason names the key, which the reader of the status may have no right to see.
            export.state.fail("a key cannot be sent; see the server log".to_owned());
        }
    }
}
