//! Connects the keyspace to the shard's Raft log. A primary submits the writes that it has executed, and a
//! replica applies committed entries. Role changes and Raft snapshots are handled here too.

use crate::server::Server;
use crate::server::cluster::state::ClusterState;
use crate::server::exec::held_replies::reveals_data;
use crate::server::lifecycle::{LoadSource, Pause, PauseReason};
use crate::server::persistence::state::{LoadInput, LoadJob, LoadRequester};
use crate::server::replication::primary::new_repl_id;
use aikv_clients::acl::ReplicatedUsers;
use aikv_clients::client::{Client, ClientRole, Clients, CloseMode, HeldReply};
use aikv_cluster::ids::{ProposalId, Term};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::raft_group::{ApplyResult, ApplyTask, GroupSnapshot};
use aikv_config::WriteAcks;
use aikv_db::command::table::Command;
use aikv_db::propagation::{ReplIds, ReplOffset, SinkAck, SinkKind};
use aikv_db::resp::QueryBuffer;
use aikv_persistence::persistence::rdb::load::RdbLoad;
use aikv_sys::log;
use aikv_sys::util::hash_slot::SLOTS;
use bytes::Bytes;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

/// Target size of a Raft entry. An entry can be larger, because an execution unit is never split across
/// entries.
const ENTRY_BYTES: usize = 1 << 20;
/// Maximum time for which clients are paused during a leadership transfer.
const LEADER_TRANSFER_PAUSE_MS: u64 = 2_000;

impl Server {
    /// Runs the queued apply tasks. Stops while data is loading or a busy script is suspended.
    pub(crate) fn run_apply_tasks(&mut self) {
        while !self.lifecycle.is_loading()
            && !self.scripting.is_suspended()
            && let Some(task) = self.cluster.as_mut().and_then(|cluster| cluster.shard.pop_apply_task())
        {
            match task {
                ApplyTask::Apply { payloads, last_index } => {
                    payloads.iter().for_each(|entry| self.apply_entry(entry));
                    self.with_cluster(|cluster| cluster.shard.record_applied(last_index));
                    self.send_apply_result(ApplyResult::Applied(last_index));
                }
                ApplyTask::Committed(offset) => self.on_writes_committed(ReplOffset(offset)),
                ApplyTask::BecomePrimary(term) => {
                    if self.cluster.as_mut().is_some_and(|cluster| !cluster.propose_promotion(term)) {
                        self.become_shard_primary(term);
                    }
                }
                ApplyTask::Pause(term) => {
                    self.with_cluster(|cluster| cluster.shard.begin_transfer(term));
                    let until = self.time.now.mono().plus_ms(LEADER_TRANSFER_PAUSE_MS);
                    self.begin_pause(PauseReason::Failover, Pause { all: true, until });
                    self.submit_executed_writes();
                    self.maybe_report_pause();
                }
                ApplyTask::StepDown(term) => self.step_down(Some(term)),
                ApplyTask::LoadSnapshot(snapshot) => self.load_raft_snapshot(&snapshot),
                ApplyTask::SaveSnapshot(request_id) => {
                    self.with_cluster(|cluster| cluster.snapshots.request(request_id))
                }
            }
        }
        self.update_stored_users();
    }

    fn send_apply_result(&mut self, result: ApplyResult) {
        self.with_cluster(|cluster| {
            cluster.send(ClusterRequest::ApplyResult { member_id: cluster.shard.member_id(), result })
        });
    }

    // ---- primary ----

    pub(super) fn become_shard_primary(&mut self, term: Term) {
        let is_new = self.cluster.as_ref().is_some_and(|cluster| cluster.shard.term() != Some(term));
        if is_new {
            self.lifecycle.set_replica(false);
            let old_id = self.repl_stream.repl_ids().replid.clone();
            let end = self.repl_stream.end_offset();
            self.close_replicas();
            self.repl_stream
                .set_repl_ids(ReplIds { replid: new_repl_id(), previous: Some((old_id, end)) }, end);
            let sink = self.add_sink(SinkKind::RaftGroup);
            self.with_cluster(|cluster| cluster.shard.begin_term(sink, end));
            self.update_quorum_durability();
        }
        self.with_cluster(|cluster| cluster.shard.become_primary(term));
        if is_new {
            self.find_slots_to_trim();
            self.update_stored_users();
        }
        self.refresh_derived_state();
        self.end_pause(PauseReason::Failover);
        self.resume_postponed_clients();
        self.send_apply_result(ApplyResult::BecamePrimary(term));
    }

    /// Reports to the Raft thread that clients are paused, which lets a leadership transfer proceed. In
    /// single mode, the transfer disconnects the clients. The primary therefore delays the report until all
    /// its writes are committed, so that every executed request gets its reply first.
    fn maybe_report_pause(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let is_uncommitted = |sink| self.repl_stream.fsynced_offset(sink) < self.repl_stream.end_offset();
        if self.config.is_single_mode() && cluster.shard.sink().is_some_and(is_uncommitted) {
            return;
        }
        if let Some(term) = cluster.shard.take_unreported_pause() {
            self.send_apply_result(ApplyResult::Paused(term));
        }
    }

    /// Makes replies to writes wait for a quorum if this node is primary and `cluster-write-acks` is
    /// `quorum`.
    pub(super) fn update_quorum_durability(&mut self) {
        let has_sink = self.cluster.as_ref().is_some_and(|cluster| cluster.shard.sink().is_some());
        self.repl_stream.set_quorum_required(has_sink && self.config.cluster_write_acks == WriteAcks::Quorum);
    }

    /// Schedules the deletion of keys in slots that have migrated to another shard. A previous primary may
    /// have left such keys behind.
    fn find_slots_to_trim(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let is_migrated = |slot: &u16| cluster.can_trim_slot(*slot) && !cluster.may_hold_keys(*slot);
        let keyspace = &self.keyspace;
        let migrated = (0..SLOTS).filter(|slot| keyspace.db(0).slot_len(*slot) > 0).filter(is_migrated);
        cluster.schedule_trim(migrated.collect());
    }

    /// Handles a proposal result. If the proposal is the *trim barrier* and was applied, deletes the
    /// remaining keys of migrated slots. The trim barrier is a no-op proposal. Once it is applied, the local
    /// topology is known to be current, so the deletion is not based on stale slot owners.
    pub(super) fn trim_migrated_slots(&mut self, proposal_id: ProposalId, is_applied: bool) {
        let slots = self
            .cluster
            .as_mut()
            .map_or(Vec::new(), |cluster| cluster.take_slots_to_trim(proposal_id, is_applied));
        if slots.is_empty() {
            return;
        }
        slots.iter().for_each(|slot| self.stats.slots.reset_slot(*slot));
        let keys: usize = slots.iter().map(|slot| self.keyspace.db(0).slot_len(*slot)).sum();
        if keys > 0 {
            let count = slots.len();
            log::info!("Deleting {keys} keys in {count} slots now owned by another shard");
        }
        self.trim_slots(&slots);
        self.reconcile_slot_migrations();
    }

    /// Makes this node a replica. Clients with held replies are disconnected, because it is unknown whether
    /// their writes will commit. If `term` is given, the Raft thread is notified that this node has stopped
    /// executing in that term.
    pub(crate) fn step_down(&mut self, term: Option<Term>) {
        self.submit_executed_writes();
        self.reset_slot_migrations();
        let Some(cluster) = &mut self.cluster else { return };
        cluster.stats.on_step_down();
        if let Some(sink) = cluster.shard.step_down() {
            let waits_for_quorum = self.config.cluster_write_acks == WriteAcks::Quorum;
            if waits_for_quorum && self.repl_stream.fsynced_offset(sink) < self.repl_stream.end_offset() {
                cluster.shard.mark_unresolved_writes();
            }
            for index in self.clients.held_indexes() {
                self.close_client(index, CloseMode::Now);
            }
            self.repl_stream.ack(sink, SinkAck::Closed);
            self.update_quorum_durability();
        }
        self.close_service_clients();
        self.lifecycle.set_replica(true);
        self.refresh_derived_state();
        self.unblock_clients_on_role_change();
        if let Some(term) = term {
            self.send_apply_result(ApplyResult::SteppedDown(term));
        }
        // Clients paused for a leadership transfer are now redirected to the new primary.
        self.end_pause(PauseReason::Failover);
    }

    /// Submits newly executed writes to the Raft thread as log entries, and starts a requested Raft snapshot.
    /// Called once per event loop iteration.
    pub(crate) fn submit_executed_writes(&mut self) {
        self.append_fsync_barrier();
        let Some(cluster) = &mut self.cluster else { return };
        if let (Some(sink), Some(term)) = (cluster.shard.sink(), cluster.shard.term()) {
            let mut entry = Vec::new();
            while let Some(chunk) = self.repl_stream.read_chunk(sink, usize::MAX) {
                entry.extend_from_slice(&chunk.bytes);
                let offset = self.repl_stream.read_offset(sink);
                if (chunk.ends_unit && entry.len() >= ENTRY_BYTES) || offset == self.repl_stream.end_offset()
                {
                    let commands = Bytes::from(std::mem::take(&mut entry));
                    self.track_writes_for_export(&commands);
                    let now_ns = self.time.now.mono_ns;
                    self.with_cluster(|cluster| cluster.stats.on_submitted(offset, now_ns));
                    self.send_apply_result(ApplyResult::Executed { term, commands, end_offset: offset.0 });
                }
            }
            self.repl_stream.trim();
            self.with_cluster(ClusterState::request_replica_reports);
        }
        let is_snapshot_requested =
            self.cluster.as_ref().is_some_and(|cluster| cluster.snapshots.is_requested());
        if is_snapshot_requested && !self.persistence.has_child() && !self.scripting.is_suspended() {
            self.start_raft_snapshot();
        }
    }

    /// Releases the replies that were waiting for the replication stream to commit up to `offset`.
    fn on_writes_committed(&mut self, offset: ReplOffset) {
        let now_ns = self.time.now.mono_ns;
        let latency_ns =
            self.cluster.as_mut().map_or(0, |cluster| cluster.stats.on_committed(offset, now_ns));
        self.record_latency("raft-commit", latency_ns / 1_000_000);
        if let Some(sink) = self.cluster.as_ref().and_then(|cluster| cluster.shard.sink()) {
            self.repl_stream.ack(sink, SinkAck::Fsynced(offset));
            self.clients.release_held_replies(self.repl_stream.durable_offset());
            self.process_aof_waits();
            self.maybe_propose_cutover();
            self.maybe_report_pause();
        }
    }

    /// If the leader lease has expired, holds back the client's replies from output offset `start` onward,
    /// provided that they depend on data. Without a lease, another node may already be primary, and the
    /// replies could be stale. The replies are released once a later entry commits. If there is no
    /// uncommitted entry, a PING is appended to create one.
    pub(crate) fn hold_reply_without_lease(
        &mut self,
        client: &mut Client,
        start: u64,
        mut commands: impl Iterator<Item = &'static Command>,
    ) {
        let Some(cluster) =
            self.cluster.as_ref().filter(|_| self.config.cluster_write_acks == WriteAcks::Quorum)
        else {
            return;
        };
        if !cluster.is_primary()
            || client.output_end() <= start
            || cluster.has_valid_lease(self.time.clock.boot_time_us())
        {
            return;
        }
        // Commands that do not depend on data, such as CLUSTER INFO, must work during an outage.
        if !commands.any(reveals_data) {
            return;
        }
        self.append_lease_probe();
        let repl_offset = self.repl_stream.end_offset();
        self.clients.hold(client, HeldReply { output_offset: start, repl_offset, wrote: false });
    }

    /// Ensures that the stream ends with an uncommitted command, by appending a PING if necessary. The commit
    /// of that command proves that this node was still the leader, and so takes the place of a valid lease.
    pub(super) fn append_lease_probe(&mut self) {
        if self.repl_stream.durable_offset() >= self.repl_stream.end_offset() {
            self.repl_stream.append_control_command(&[b"PING"]);
        }
    }

    // ---- replica ----

    /// Applies the commands in a committed Raft entry and forwards them to this node's replication stream.
    fn apply_entry(&mut self, entry: &Bytes) {
        let mut client = Clients::internal(self.time.now.mono());
        client.role = ClientRole::Primary;
        // Continue in the database that the previous entry selected, because an entry need not start with a
        // SELECT.
        client.db = self.repl_stream.selected_db();
        let mut input = QueryBuffer::new();
        input.feed(entry);
        loop {
            self.apply_replicated_batch(&mut client, &mut input);
            if client.close.is_some() || !input.has_more() {
                break;
            }
        }
        self.repl_stream.forward(entry, client.db);
        self.repl_stream.trim();
    }

    // ---- snapshots ----

    fn load_raft_snapshot(&mut self, snapshot: &GroupSnapshot) {
        self.empty_for_full_resync();
        self.with_cluster(|cluster| cluster.shard.record_applied(snapshot.last_included.index));
        if snapshot.data.is_empty() {
            self.restore_replicated_users(ReplicatedUsers::default());
            self.impose_definitions();
            self.restart_aof_if_stopped();
            return self.send_apply_result(ApplyResult::SnapshotLoaded);
        }
        let path = PathBuf::from(String::from_utf8_lossy(&snapshot.data).into_owned());
        match self.with_persistence(|_, world| RdbLoad::open(&path, world)) {
            Ok(loading) => {
                self.record_snapshot_size(loading.total_bytes);
                let load =
                    LoadJob { input: LoadInput::Rdb(Box::new(loading)), requester: LoadRequester::RaftGroup };
                self.start_load(LoadSource::FullResync, load);
                // Start loading now, so that a small snapshot finishes before any client sees `LOADING`.
                self.step_load(u64::MAX);
            }
            Err(error) => {
                self.exit_with_error(format!("Failed to load the Raft snapshot {}: {error}", path.display()))
            }
        }
    }

    /// Resumes normal operation after a Raft snapshot has been loaded.
    pub(crate) fn on_raft_snapshot_loaded(&mut self, snapshot: &RdbLoad) {
        let position = snapshot.repl_position();
        let repl_id = if position.replid.is_empty() { new_repl_id() } else { position.replid };
        self.reset_repl_stream(repl_id, ReplOffset(position.offset));
        // If the cluster was created from an RDB file, that file may select a database that does not exist
        // here. No Raft entry depends on that selection, so fall back to database 0.
        let db = snapshot.stream_db();
        self.repl_stream.forward(&[], if db < self.keyspace.databases() { db } else { 0 });
        self.restore_replicated_users(ReplicatedUsers::decode(snapshot.replicated_users()));
        self.impose_definitions();
        self.with_cluster(|cluster| cluster.stats.snapshots_loaded += 1);
        self.repl_stream.mark_shared();
        self.restart_aof_if_stopped();
        self.refresh_derived_state();
        self.serve_blocked_after_load();
        self.send_apply_result(ApplyResult::SnapshotLoaded);
        self.run_apply_tasks();
    }

    /// Publishes the size of the latest snapshot, from which the Raft thread derives the snapshot interval.
    fn record_snapshot_size(&mut self, bytes: u64) {
        self.with_cluster(|cluster| cluster.raft_status.snapshot_bytes.store(bytes, Ordering::Relaxed));
    }

    fn start_raft_snapshot(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let Some(request_id) = cluster.snapshots.take_request() else { return };
        let source = cluster.shard.snapshot_source();
        let name = cluster.snapshots.next_file_name(self.time.clock.boot_time_us());
        let file = cluster.dir().join(name);
        self.repl_stream.mark_shared();
        let users = self.acl.replicated.encode();
        let started = source.filter(|_| {
            let saving =
                self.with_persistence(|persist, world| persist.save_raft_snapshot(world, &file, &users));
            if let Err(error) = &saving {
                log::warn!("Failed to start a Raft snapshot: {error}");
                self.with_cluster(|cluster| cluster.stats.snapshots_failed += 1);
            }
            saving.is_ok()
        });
        match started {
            Some(source) => {
                self.send_apply_result(ApplyResult::SnapshotStarted { seq: request_id, source });
                self.with_cluster(|cluster| cluster.snapshots.start(request_id, file));
            }
            None => self.send_apply_result(ApplyResult::SnapshotFinished { seq: request_id, data: None }),
        }
    }

    /// Reports to the Raft thread that the child process writing a Raft snapshot has exited.
    pub(crate) fn on_raft_snapshot_saved(&mut self, saved: bool) {
        if let Some((request_id, file)) = self.cluster.as_mut().and_then(|cluster| cluster.snapshots.finish())
        {
            self.with_cluster(|cluster| {
                cluster.stats.snapshots_saved += u64::from(saved);
                cluster.stats.snapshots_failed += u64::from(!saved);
            });
            if let Some(metadata) = file.metadata().ok().filter(|_| saved) {
                self.record_snapshot_size(metadata.len());
            }
            self.send_apply_result(ApplyResult::SnapshotFinished {
                seq: request_id,
                data: saved.then(|| file.into_os_string().into_encoded_bytes().into()),
            });
        }
    }
}
