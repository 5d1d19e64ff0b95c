//! Connects the keyspace to the shard's Raft log. A primary submits the writes that it has executed, and a
//! replica applies committed entries. Raft snapshots are handled here too.

use super::settings;
use crate::cluster::handover::Handover;
use crate::cluster::options::OptionValues;
use crate::cluster::state::ClusterState;
use crate::cluster::state::data_state::DataState;
use crate::lifecycle::LoadSource;
use crate::server::Server;
use crate::server::persistence::state::{LoadInput, LoadJob, LoadRequester};
use crate::server::replication::primary::new_repl_id;
use aikv_clients::acl::ReplicatedUsers;
use aikv_clients::client::{Client, ClientRole, Clients};
use aikv_cluster::ids::LogIndex;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::raft_group::{ApplyResult, ApplyTask, FsyncedOffsets, GroupSnapshot, Payload};
use aikv_cluster::wal;
use aikv_db::propagation::ReplStream;
use aikv_db::propagation::{ReplOffset, SinkAck};
use aikv_db::resp::QueryBuffer;
use aikv_persistence::manager::rdb::load::RdbLoad;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::sync::atomic::Ordering;

/// A larger Raft entry goes to the parser in parts.
const PARSED_PART_BYTES: usize = 256 << 10;

impl Server {
    /// Runs the queued apply tasks. Stops while data is loading or a busy script is suspended.
    pub(crate) fn run_apply_tasks(&mut self) {
        // No event reports that a follower has caught up. Without this check, a new change of a user would
        // count as one that the node has missed while it was down, and a read round would not end.
        self.with_users(|users| users.update_stored_users());
        while !self.lifecycle.is_loading()
            && !self.scripting.is_suspended()
            && let Some(task) = self.cluster.node_mut().and_then(|node| node.shard.pop_apply_task())
        {
            match task {
                ApplyTask::Apply { .. } | ApplyTask::BecomePrimary(_) | ApplyTask::Pause(_)
                    if self.cluster.is_halted() => {}
                ApplyTask::Apply { payloads, last_index } => self.apply_entries(&payloads, last_index),
                ApplyTask::Committed(offset) => self.on_writes_committed(ReplOffset(offset)),
                ApplyTask::ServeReads(result) => self.end_read_round(result),
                ApplyTask::BecomePrimary(term) => self.on_elected(term),
                ApplyTask::Pause(term) => self.pause_for_transfer(term),
                ApplyTask::StepDown(term) => self.on_deposed(term),
                ApplyTask::LoadSnapshot(snapshot) => self.load_raft_snapshot(&snapshot),
                ApplyTask::SaveSnapshot(request_id) => {
                    self.cluster.expect_node().snapshots.request(request_id)
                }
            }
        }
        self.with_users(|users| users.update_stored_users());
    }

    // ---- primary ----

    /// Submits newly executed writes to the Raft thread as log entries, and starts a requested Raft snapshot.
    /// Called once per event loop iteration, and only in cluster mode.
    pub(crate) fn submit_executed_writes(&mut self) {
        self.forward_unit_messages();
        self.with_node(|node, ctx| {
            node.submit_writes(ctx);
            node.release_messages(ctx);
        });
        let node = self.cluster.expect_node();
        node.replay_cost.add_writes(std::mem::take(&mut self.unit.write_ns));
        if node.snapshots.is_requested() && !self.persistence.has_child() && !self.scripting.is_suspended() {
            self.start_raft_snapshot();
        }
    }

    /// Releases the replies that were waiting for the replication stream to commit up to `offset`.
    fn on_writes_committed(&mut self, offset: ReplOffset) {
        let node = self.cluster.expect_node();
        let Some(primary) = node.shard.primary_term_mut() else { return };
        let latency_ns =
            primary.commit_times.on_committed(offset, self.time.now.mono_ns, &mut node.stats.commits);
        self.repl_stream.ack(primary.sink(), SinkAck::Fsynced(offset));
        self.record_latency("raft-commit", latency_ns / 1_000_000);
        self.clients.release_held_replies(self.repl_stream.durable_offset());
        self.process_aof_waits();
        self.with_node(|node, ctx| {
            node.release_messages(ctx);
            node.maybe_propose_cutover(ctx);
            node.maybe_report_pause(ctx);
        });
    }

    // ---- replica ----

    /// Applies the commands in committed Raft entries and forwards them to this node's replication stream.
    /// Stops at an entry that halts the node.
    fn apply_entries(&mut self, entries: &[Payload], last_index: LogIndex) {
        let (mut client, mut input) =
            (new_log_client(&self.repl_stream, self.time.now.mono()), QueryBuffer::new());
        for entry in entries {
            self.cluster.expect_node().shard.record_applied(entry.index - 1);
            *self.cluster.handover_mut() = Handover::default();
            // In parts, a transaction is not buffered twice, and a big argument becomes the value itself.
            let mut parts = entry.data.chunks(PARSED_PART_BYTES);
            while client.close.is_none() {
                if !input.has_more() {
                    let Some(part) = parts.next() else { break };
                    input.feed(part);
                }
                self.apply_replicated_batch(&mut client, &mut input);
            }
            let is_complete = client.close.is_none() && client.multi.is_none() && !input.needs_processing();
            if !is_complete && !self.cluster.is_halted() {
                let cause = "a command or a transaction is incomplete".to_owned();
                self.with_cluster(|cluster, ctx| cluster.try_skip_write(ctx, cause));
            }
            if self.cluster.is_halted() {
                return self.with_primary(|primary| primary.close_replicas());
            }
            self.repl_stream.forward(&entry.data, client.db);
            if !is_complete {
                // The rest of a skipped entry must not affect the next one.
                (client, input) =
                    (new_log_client(&self.repl_stream, self.time.now.mono()), QueryBuffer::new());
            }
        }
        self.repl_stream.trim();
        let node = self.cluster.expect_node();
        node.shard.record_applied(last_index);
        node.send_apply_result(ApplyResult::Applied(last_index));
    }

    /// Reports to the Raft thread whether a client would notice if this node applied the log late.
    pub(in crate::server) fn observers_cron(&mut self) {
        let Some(node) = self.cluster.node_mut() else { return };
        let has_observer = self.pubsub.client_count() > 0
            || self.tracking.client_count() > 0
            || !self.replication.replicas.is_empty()
            || (self.lifecycle.is_replica() && !self.blocked.has_no_blocked_keys())
            || self.clients.iter().any(|client| client.flags.readonly);
        if has_observer {
            node.record_observer(self.time.now.mono());
        } else {
            node.expire_observers(self.time.now.mono());
        }
    }

    // ---- snapshots ----

    fn load_raft_snapshot(&mut self, snapshot: &GroupSnapshot) {
        let path = wal::snapshot_data_path(&snapshot.data);
        // Open the file only once, and before the data changes. The WAL thread can delete it at any time.
        let file = match (!snapshot.data.is_empty()).then(|| File::open(&path)).transpose() {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let node = self.cluster.expect_node();
                node.shard.wait_for_next_snapshot();
                let (member_id, data) = (node.shard.member_id(), snapshot.data.clone());
                return node.send(ClusterRequest::SnapshotMissing { member_id, data });
            }
            Err(error) => return self.exit_with_error(load_failure(&path, &error)),
        };
        // The writes in the snapshot cause no keyspace events.
        self.close_reader_subscribers();
        self.empty_for_full_resync();
        if self.cluster.expect_node().shard.data() == DataState::PartialUnit {
            self.wait_for_freed_dataset();
        }
        *self.cluster.handover_mut() = Handover::default();
        self.search.begin_catch_up();
        let node = self.cluster.expect_node();
        let commit_index = LogIndex(node.raft_status.commit_index.load(Ordering::Relaxed));
        node.shard.record_snapshot_load(snapshot.last_included.index, commit_index);
        let Some(mut file) = file else {
            // The whole log follows, so the offsets must start where they did on the other members.
            self.reset_repl_stream(new_repl_id(), ReplOffset(0));
            self.with_primary(|primary| primary.apply_backlog_change(false));
            self.with_users(|users| users.restore_replicated_users(ReplicatedUsers::default()));
            settings::adopt_options(self, OptionValues::default());
            self.with_node(ClusterState::impose_definitions);
            self.restart_aof_if_stopped();
            return self.cluster.expect_node().send_apply_result(ApplyResult::SnapshotLoaded);
        };
        settings::restore_from_snapshot(self, &file, &path);
        match file
            .rewind()
            .and_then(|()| self.with_persistence(|_, ctx| RdbLoad::from_file(file, &path, ctx)))
        {
            Ok(loading) => {
                self.cluster.expect_node().record_snapshot_size(loading.total_bytes);
                let load =
                    LoadJob { input: LoadInput::Rdb(Box::new(loading)), requester: LoadRequester::RaftGroup };
                self.start_load(LoadSource::FullResync, load);
                // Start loading now, so that a small snapshot finishes before any client sees `LOADING`.
                self.step_load(u64::MAX);
            }
            Err(error) => self.exit_with_error(load_failure(&path, &error)),
        }
    }

    /// Resumes normal operation after a Raft snapshot has been loaded.
    pub(crate) fn on_raft_snapshot_loaded(&mut self, snapshot: &RdbLoad) {
        if !self.cluster.is_enabled() {
            return;
        }
        let position = snapshot.repl_position();
        let repl_id = if position.replid.is_empty() { new_repl_id() } else { position.replid };
        self.reset_repl_stream(repl_id, ReplOffset(position.offset));
        // If the cluster was created from an RDB file, that file may select a database that does not exist
        // here. No Raft entry depends on that selection, so fall back to database 0.
        let db = snapshot.stream_db();
        self.repl_stream.forward(&[], if db < self.keyspace.databases() { db } else { 0 });
        self.with_users(|users| {
            users.restore_replicated_users(ReplicatedUsers::decode(snapshot.replicated_users()))
        });
        self.with_node(ClusterState::impose_definitions);
        self.cluster.expect_node().stats.snapshots_loaded += 1;
        self.cluster.expect_node().replay_cost.on_snapshot_loaded();
        self.repl_stream.mark_shared();
        self.restart_aof_if_stopped();
        self.refresh_derived_state();
        self.serve_blocked_after_load();
        self.cluster.expect_node().send_apply_result(ApplyResult::SnapshotLoaded);
        self.run_apply_tasks();
    }

    fn start_raft_snapshot(&mut self) {
        let node = self.cluster.expect_node();
        let Some(request_id) = node.snapshots.take_request() else { return };
        let source = node.shard.snapshot_source();
        let name = node.snapshots.next_file_name(self.time.clock.boot_time_us());
        let file = node.dir().join(name);
        self.repl_stream.mark_shared();
        let fields = settings::snapshot_fields(self);
        let started = source.filter(|_| {
            let saving = self.with_persistence(|persist, ctx| persist.save_raft_snapshot(ctx, &file, fields));
            if let Err(error) = &saving {
                log::warn!("Failed to start a Raft snapshot: {error}");
                self.cluster.expect_node().stats.snapshots_failed += 1;
            }
            saving.is_ok()
        });
        let node = self.cluster.expect_node();
        match started {
            Some(source) => {
                node.send_apply_result(ApplyResult::SnapshotStarted { seq: request_id, source });
                node.snapshots.start(request_id, file);
                node.history.handle().record_base_start();
                node.replay_cost.on_snapshot_started(self.time.now.mono(), node.data_bytes());
            }
            None => node.send_apply_result(ApplyResult::SnapshotFinished { seq: request_id, data: None }),
        }
    }

    // ---- WAITAOF ----

    pub(super) fn on_wal_fsynced(&mut self, offsets: FsyncedOffsets) {
        self.cluster.record_wal_fsync(offsets);
        self.process_aof_waits();
        self.process_replica_waits();
    }
}

fn load_failure(path: &Path, error: &io::Error) -> String {
    format!("Failed to load the Raft snapshot {}: {error}", path.display())
}

/// Returns a client for the commands of the Raft log. It continues in the database that the previous
/// entry selected, because an entry need not start with a SELECT.
fn new_log_client(stream: &ReplStream, now: MonoMs) -> Box<Client> {
    let mut client = Clients::internal(now);
    client.role = ClientRole::Primary;
    client.db = stream.selected_db();
    client
}
