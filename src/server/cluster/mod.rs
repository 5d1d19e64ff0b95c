//! Connects the server to the Raft thread: starts the node, handles cluster events, applies committed entries
//! and snapshots to the keyspace, and submits a primary's writes to its shard's Raft log. Consensus is in
//! `aikv_cluster`, and key routing is in `server::cluster::routing`.

pub mod meet;
pub mod replica_migration;
pub mod routing;
pub mod shard_replicas;
pub mod slot_migration;
pub mod state;

use super::Server;
use super::environment::{NetOp, RaftStartParams};
use super::exec::held_replies::reveals_data;
use super::lifecycle::{LoadSource, Pause, PauseReason};
use super::persistence::state::{LoadInput, LoadJob, LoadRequester};
use super::replication::primary::new_repl_id;
use crate::client::Clients;
use crate::client::state::{BlockReason, Client, ClientId, ClientRole, CloseMode, HeldReply};
use crate::command::error::CmdError;
use crate::command::table::Command;
use crate::config::{PrimaryAddress, WriteAcks};
use crate::persistence::rdb::load::RdbLoad;
use crate::propagation::{ReplIds, ReplOffset, SinkAck, SinkKind};
use crate::pubsub::SubscriptionKind as Subscribed;
use crate::resp::QueryBuffer;
use crate::server::cluster::state::{ClusterState, ShardRole};
use aikv_cluster::multi_raft::{
    ClusterEvent, ClusterRequest, MultiRaft, MultiRaftParams, RecoveredMember, SharedRaftStatus,
    bootstrap_members, recover_topology,
};
use aikv_cluster::node_file::{self, DiskIntegrity, NodeIdentity};
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::raft_group::{self, ApplyResult, ApplyTask, GroupSnapshot, RaftConfig, SnapshotSource};
use aikv_cluster::topology::{JoiningNode, NodeAddress, Topology, TopologyChange};
use aikv_cluster::wal;
use aikv_sys::log;
use aikv_sys::process::{os_random, os_random_u64};
use aikv_sys::util::digest::hex;
use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::rng::Rng;
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The default cluster port is the client port plus this offset, so 6379 maps to 50051. If the sum is too
/// high, [`REDIS_BUS_PORT_OFFSET`] is used instead.
const CLUSTER_PORT_OFFSET: u32 = 43_672;
/// The offset of the cluster bus port in Redis.
const REDIS_BUS_PORT_OFFSET: u32 = 10_000;
/// Target size of a Raft entry. Entries are split only between execution units, so they can be larger.
const ENTRY_BYTES: usize = 1 << 20;
/// The error for a busy script that is aborted because this node becomes or stops being the primary.
const PRIMARY_CHANGED: &str = "Script aborted: the primary of this shard has changed";
/// Maximum time for which clients are paused during a leadership transfer.
const LEADER_TRANSFER_PAUSE_MS: u64 = 2_000;

/// Returns the default cluster port for a client port.
pub fn default_cluster_port(port: u16) -> u16 {
    let port = u32::from(port);
    let fits = |port: &u32| *port <= u32::from(u16::MAX);
    let first_fit = [port + CLUSTER_PORT_OFFSET, port + REDIS_BUS_PORT_OFFSET].into_iter().find(fits);
    first_fit.map_or(port.saturating_sub(REDIS_BUS_PORT_OFFSET) as u16, |port| port as u16)
}

/// Everything that a server needs to start as a cluster node.
pub struct NodeBootstrap {
    pub identity: NodeIdentity,
    /// The members recovered from disk. If empty, the node bootstraps a single-node cluster.
    pub recovered: Vec<RecoveredMember>,
    /// Directory that holds the node file, the WAL and the Raft snapshots.
    pub dir: PathBuf,
    pub settings: RaftConfig,
    /// The enabled safety rules. Only tests disable any.
    pub rules: SafetyRules,
    /// Seed for the node's random choices, so that simulations are reproducible.
    pub seed: u64,
}

impl Server {
    // ---- bootstrap ----

    /// Returns true if the server must start in cluster mode: either `cluster-enabled` is set, or it was a
    /// cluster node when it last ran and is not configured as a replica.
    pub(super) fn should_start_in_cluster_mode(&self) -> bool {
        self.config.cluster_enabled
            || (self.config.replicaof.is_none() && node_file::has_node_file(self.identifying_port()))
    }

    /// Claims the cluster directory and recovers its contents. `is_configured` is true if `cluster-enabled`
    /// requested cluster mode, and false if a command did.
    ///
    /// This is the only step of entering cluster mode that can fail. After an error, the server keeps its
    /// previous mode, including at its next start.
    pub fn prepare_node_bootstrap(&mut self, is_configured: bool) -> Result<NodeBootstrap, String> {
        let was_node = node_file::has_node_file(self.identifying_port());
        let dir = node_file::lock_node_dir(self.identifying_port(), is_configured);
        let dir = dir.map_err(|error| format!("{}: {error}", self.config.dir.display()))?;
        self.recover_node_bootstrap(dir.clone()).inspect_err(|_| {
            if !is_configured && !was_node {
                node_file::remove_node_file(&dir);
            }
        })
    }

    /// Switches this server to cluster mode.
    pub fn enable_cluster_mode(&mut self, bootstrap: NodeBootstrap) {
        self.partition_keyspace_by_slot();
        // The Raft log makes the data durable, so an RDB file is saved only on request (SAVE, BGSAVE).
        self.persistence.rdb.automatic = false;
        self.start_cluster_node(bootstrap);
    }

    /// Recovers the node identity and Raft members from `dir`. Creates a new identity if the directory has
    /// none.
    pub(super) fn recover_node_bootstrap(&mut self, dir: PathBuf) -> Result<NodeBootstrap, String> {
        let describe = |error: std::io::Error| format!("{}: {error}", self.config.dir.join(&dir).display());
        let random = |length: usize| {
            let mut bytes = vec![0; length];
            os_random(&mut bytes);
            hex(&bytes)
        };
        let (wall_ms, new) = (self.time.clock.wall_ms(), || (random(20), random(32)));
        let (identity, durability) = NodeIdentity::open(&dir, wall_ms, new).map_err(describe)?;
        let mut recovered = wal::load_members(&dir, durability).map_err(describe)?;
        let has = |kind: raft_group::MemberKind| recovered.iter().any(|member| member.kind == kind);
        let is_complete = has(raft_group::MemberKind::Meta) && has(raft_group::MemberKind::Data);
        if !recovered.is_empty() && !is_complete {
            log::warn!("Discarding cluster state of an interrupted first start or reset");
            wal::reset_cluster_state(&dir, false).map_err(describe)?;
            recovered.clear();
        }
        wal::remove_orphan_snapshots(&dir, &recovered).map_err(describe)?;
        if durability != DiskIntegrity::Intact && !recovered.is_empty() {
            log::warn!(
                "Detected a power loss or a copied data directory. This node will recover committed entries \
                from other nodes before it votes again"
            );
        }
        let (settings, rules, seed) = (RaftConfig::default(), SafetyRules::default(), os_random_u64());
        Ok(NodeBootstrap { identity, recovered, dir, settings, rules, seed })
    }

    /// Creates the [`ClusterState`] and the Raft groups, and requests that the network layer start the Raft
    /// thread. The node starts as a replica.
    pub fn start_cluster_node(&mut self, bootstrap: NodeBootstrap) {
        let NodeBootstrap { identity, recovered: found, dir, settings, rules, seed } = bootstrap;
        let (name, incarnation) = (identity.node_id.clone(), identity.incarnation);
        let mut rng = Rng::from_seed(seed);
        let last_topology = recover_topology(&found).filter(|topology| topology.nodes.contains_key(&name));
        self.restore_cluster_port(
            &dir,
            last_topology.as_ref().map(|topology| &topology.nodes[&name].address),
        );
        let cluster_port = self.cluster_port();
        let mut random_id = || rng.next_u64() | 1;
        let single_node = Topology::single_node(JoiningNode {
            node_id: name.clone(),
            address: self.my_address(),
            meta_member_id: random_id(),
            shard: (random_id(), random_id()),
            slots: Vec::new(),
        });
        let node_timeout_us = self.node_timeout_us();
        let recovered = if found.is_empty() { bootstrap_members(&name, &single_node) } else { found };
        let params = MultiRaftParams {
            node_id: name.clone(),
            incarnation,
            members: recovered.clone(),
            config: settings,
            node_timeout_us,
            rules,
            seed: rng.next_u64(),
            now_us: self.time.clock.boot_time_us(),
        };
        let (multi_raft, raft_status) = (MultiRaft::new(params), Arc::<SharedRaftStatus>::default());
        let credentials = (name.clone(), identity.cluster_secret.clone());
        let mut cluster = ClusterState::new(
            credentials,
            Arc::new(single_node),
            Arc::clone(&raft_status),
            (dir.clone(), rng),
        );
        cluster.member = multi_raft.data_member_id();
        // Serve the last persisted topology to clients that arrive before the Raft groups have started.
        if let Some(mut topology) = last_topology {
            let myself = topology.nodes.get_mut(&name).expect("the topology contains this node");
            myself.address.hostname.clone_from(&self.config.cluster_announce_hostname);
            cluster.topology = Arc::new(topology);
        }
        let fsync_always = Arc::clone(&cluster.fsync_always);
        log::info!("Starting in cluster mode with node ID {name}");
        self.cluster = Some(Box::new(cluster));
        // End any write stall left from before a CLUSTER RESET.
        self.end_pause(PauseReason::Backpressure);
        self.lifecycle.set_replica(true);
        self.refresh_derived_state();
        self.env.request(NetOp::StartRaftThread(Box::new(RaftStartParams {
            multi_raft,
            identity,
            recovered,
            dir,
            cluster_port,
            status: raft_status,
            fsync_always,
        })));
    }

    /// Returns the client address of this shard's primary if this node is a replica and the primary is known.
    pub(super) fn shard_primary(&self) -> Option<PrimaryAddress> {
        let cluster = self.cluster.as_ref().filter(|cluster| cluster.role == ShardRole::Replica)?;
        let primary = cluster.topology.primary_of(cluster.shard).filter(|name| **name != cluster.my_id)?;
        let address = &cluster.topology.nodes.get(primary)?.address;
        Some(PrimaryAddress {
            host: address.host.clone(),
            port: address.port_for(self.config.tls_replication),
        })
    }

    /// Returns the plaintext and TLS client ports. 0 means disabled.
    fn client_ports(&self) -> (u16, u16) {
        let (config, process) = (&self.config, &self.env.process);
        (process.port.max(config.port), process.tls_port.max(config.tls_port))
    }

    /// Returns the port that identifies this server among those that share a data directory.
    fn identifying_port(&self) -> u16 {
        let (plain, tls) = self.client_ports();
        if plain == 0 { tls } else { plain }
    }

    fn cluster_port(&self) -> u16 {
        match (self.config.cluster_port, self.env.process.cluster_port) {
            (0, 0) => {
                let (plain, tls) = self.client_ports();
                let uses_tls_port = plain == 0 || (self.config.tls_cluster && tls > 0);
                default_cluster_port(if uses_tls_port { tls } else { plain })
            }
            (0, port) | (port, _) => port,
        }
    }

    /// Keeps the previous default cluster port if it derives from either current client port. The default
    /// would otherwise change with `tls-cluster`, and after a restart of all nodes none of them could find
    /// the others.
    fn restore_cluster_port(&mut self, dir: &Path, recorded: Option<&NodeAddress>) {
        // Older versions did not persist the port, so fall back to the topology. An announced port there may
        // differ from the listening port and cannot be used.
        let recorded = recorded.filter(|_| self.config.cluster_announce_bus_port == 0);
        let last_port = node_file::last_cluster_port(dir).or(recorded.map(|address| address.cluster_port));
        let (plain, tls) = self.client_ports();
        let is_derived = |candidate: &u16| {
            [plain, tls].iter().any(|port| *port > 0 && default_cluster_port(*port) == *candidate)
        };
        if let Some(port) = last_port.filter(is_derived) {
            self.env.process.cluster_port = port;
        }
    }

    fn node_timeout_us(&self) -> u64 {
        self.config.cluster_node_timeout.max(1000).saturating_mul(1000)
    }

    /// Applies changed cluster options.
    pub fn apply_cluster_options(&mut self) {
        let timeout_us = self.node_timeout_us();
        self.with_cluster(|cluster| cluster.send(ClusterRequest::SetNodeTimeout(timeout_us)));
        self.announce();
        self.update_quorum_durability();
    }

    /// Proposes a topology update if this node's address or `cluster-replica-no-failover` has changed.
    pub fn announce(&mut self) {
        self.announce_at(None);
    }

    /// Like [`Server::announce`], but `observed_host` is the host at which other nodes have found this one.
    /// `cluster-announce-ip` takes precedence.
    fn announce_at(&mut self, observed_host: Option<String>) {
        let mut address = self.my_address();
        let Some(cluster) = &mut self.cluster else { return };
        let Some(node) = cluster.topology.nodes.get(&cluster.my_id) else { return };
        let (recorded, no_failover) = (&node.address, self.config.cluster_replica_no_failover);
        let no_failover_changed = node.no_failover != no_failover;
        if address.host.is_empty() {
            // No IP address is configured, so use the one that other nodes observed.
            address.host = observed_host.unwrap_or_else(|| recorded.host.clone());
        }
        if *recorded != address {
            let change = TopologyChange::SetAddress(cluster.my_id.clone(), address.clone());
            cluster.send(ClusterRequest::Propose(0, change));
            // Update the local copy now, without waiting for the proposal.
            let name = cluster.my_id.clone();
            if let Some(node) = Arc::make_mut(&mut cluster.topology).nodes.get_mut(&name) {
                node.address = address;
            }
        }
        if no_failover_changed {
            let name = cluster.my_id.clone();
            cluster
                .send(ClusterRequest::Propose(0, TopologyChange::SetNoFailover(name.clone(), no_failover)));
            if let Some(node) = Arc::make_mut(&mut cluster.topology).nodes.get_mut(&name) {
                node.no_failover = no_failover;
            }
        }
    }

    /// Returns the address that this node announces. The host is empty unless `cluster-announce-ip` is set.
    pub(super) fn my_address(&self) -> NodeAddress {
        let (config, (plain, tls)) = (&self.config, self.client_ports());
        let or = |announced: u16, actual: u16| if announced == 0 { actual } else { announced };
        NodeAddress {
            host: config.cluster_announce_ip.clone(),
            port: or(config.cluster_announce_port, plain),
            tls_port: or(config.cluster_announce_tls_port, tls),
            cluster_port: or(config.cluster_announce_bus_port, self.cluster_port()),
            hostname: config.cluster_announce_hostname.clone(),
        }
    }

    // ---- events from the Raft thread ----

    /// Handles one event from the Raft thread.
    pub fn handle_cluster_event(&mut self, event: ClusterEvent) {
        match event {
            ClusterEvent::Topology(topology) => {
                self.with_cluster(|cluster| {
                    cluster.set_topology(topology);
                    cluster.propose_trim_barrier();
                });
                self.reconcile_slot_migrations();
                self.announce();
                self.end_moved_subscriptions();
                self.redirect_blocked_clients();
                self.complete_proposals(None, &Ok(()));
                self.resume_postponed_clients();
            }
            ClusterEvent::ProposalResult(proposal_id, result) => {
                if let Some(term) = self
                    .cluster
                    .as_mut()
                    .and_then(|cluster| cluster.on_promotion_result(proposal_id, result.is_ok()))
                {
                    self.become_shard_primary(term);
                }
                self.trim_migrated_slots(proposal_id, result.is_ok());
                self.on_migration_proposal_result(proposal_id, &result);
                if !self.maybe_retry_meet(proposal_id, &result) {
                    self.complete_proposals(Some(proposal_id), &result);
                }
            }
            ClusterEvent::JoinCluster(joining) => {
                self.with_cluster(|cluster| cluster.cluster_secret.clone_from(&joining.cluster_secret));
                self.env.request(NetOp::JoinCluster(joining));
            }
            ClusterEvent::MeetResponse(proposal_id, result) => self.on_meet_response(proposal_id, result),
            ClusterEvent::ObservedAddress(host) => self.announce_at(Some(host)),
            ClusterEvent::Publish(channel, message, is_sharded) => {
                let kind = if is_sharded { Subscribed::Shard } else { Subscribed::Channel };
                self.publish_from_node(kind, &channel, &message);
            }
            ClusterEvent::MigrationChunk(from, chunk) => self.handle_import_chunk(&from, chunk),
            ClusterEvent::MigrationAck(id, stream_id, offset) => {
                self.handle_import_ack(id, stream_id, offset)
            }
            ClusterEvent::FollowersAdvanced => self.process_replica_waits(),
            ClusterEvent::WriteStall(true) => {
                self.begin_pause(PauseReason::Backpressure, Pause { all: false, until_ms: u64::MAX });
            }
            ClusterEvent::WriteStall(false) => self.end_pause(PauseReason::Backpressure),
            ClusterEvent::ApplyTask(member, task) => {
                let Some(cluster) = &mut self.cluster else { return };
                let changes_primary = match task {
                    ApplyTask::BecomePrimary(_) => !cluster.is_primary(),
                    ApplyTask::StepDown(_) | ApplyTask::LoadSnapshot(_) => true,
                    _ => false,
                };
                if cluster.member != member || changes_primary {
                    self.scripting.kill_suspended(PRIMARY_CHANGED);
                }
                if cluster.member != member {
                    // The node has joined another shard, so queued tasks for the old member are obsolete.
                    (cluster.member, cluster.applied_index) = (member, None);
                    cluster.apply_queue.clear();
                    self.step_down(None);
                }
                if let Some(cluster) = &mut self.cluster {
                    if let ApplyTask::LoadSnapshot(_) = task {
                        // The snapshot supersedes these tasks, and an older snapshot file may already be
                        // deleted.
                        cluster
                            .apply_queue
                            .retain(|old| !matches!(old, ApplyTask::LoadSnapshot(_) | ApplyTask::Apply(..)));
                    }
                    cluster.apply_queue.push_back(task);
                }
                self.run_apply_tasks();
            }
        }
    }

    /// Runs the queued apply tasks. Stops while data is loading or a busy script is suspended.
    pub(super) fn run_apply_tasks(&mut self) {
        while !self.lifecycle.is_loading()
            && !self.scripting.is_suspended()
            && let Some(task) = self.cluster.as_mut().and_then(|cluster| cluster.apply_queue.pop_front())
        {
            match task {
                ApplyTask::Apply(entries, index) => {
                    entries.iter().for_each(|entry| self.apply_entry(entry));
                    // Earlier local writes are now known to be committed. Otherwise a snapshot would have
                    // been loaded first.
                    self.with_cluster(|cluster| {
                        (cluster.applied_index, cluster.has_uncommitted_writes) = (Some(index), false)
                    });
                }
                ApplyTask::Committed(offset) => self.on_writes_committed(ReplOffset(offset)),
                ApplyTask::BecomePrimary(term) => {
                    if self.cluster.as_mut().is_some_and(|cluster| !cluster.propose_promotion(term)) {
                        self.become_shard_primary(term);
                    }
                }
                ApplyTask::Pause(term) => {
                    self.with_cluster(|cluster| cluster.role = ShardRole::Transferring(term));
                    let until_ms = self.time.now.mono_ms() + LEADER_TRANSFER_PAUSE_MS;
                    self.begin_pause(PauseReason::Failover, Pause { all: true, until_ms });
                    self.submit_executed_writes();
                    self.send_apply_result(ApplyResult::Paused(term));
                }
                ApplyTask::StepDown(term) => self.step_down(Some(term)),
                ApplyTask::LoadSnapshot(snapshot) => self.load_raft_snapshot(&snapshot),
                ApplyTask::SaveSnapshot(request_id) => {
                    self.with_cluster(|cluster| cluster.pending_snapshot = Some(request_id))
                }
            }
        }
    }

    fn with_cluster(&mut self, change: impl FnOnce(&mut ClusterState)) {
        if let Some(cluster) = &mut self.cluster {
            change(cluster);
        }
    }

    fn send_apply_result(&mut self, result: ApplyResult) {
        self.with_cluster(|cluster| cluster.send(ClusterRequest::ApplyResult(cluster.member, result)));
    }

    // ---- primary ----

    fn become_shard_primary(&mut self, term: u64) {
        let is_new = self.cluster.as_ref().is_some_and(|cluster| cluster.term() != Some(term));
        if is_new {
            self.lifecycle.set_replica(false);
            let (old, end) = (self.repl_stream.repl_ids().replid.clone(), self.repl_stream.end_offset());
            self.close_replicas();
            self.repl_stream.set_repl_ids(ReplIds { replid: new_repl_id(), previous: Some((old, end)) }, end);
            let sink = self.add_sink(SinkKind::RaftGroup);
            self.with_cluster(|cluster| {
                (cluster.sink, cluster.term_start_offset, cluster.applied_index) = (Some(sink), end, None)
            });
            self.update_quorum_durability();
        }
        self.with_cluster(|cluster| {
            (cluster.role, cluster.leaderless_since_ms, cluster.has_uncommitted_writes) =
                (ShardRole::Primary(term), None, false);
        });
        if is_new {
            self.find_slots_to_trim();
        }
        self.refresh_derived_state();
        self.end_pause(PauseReason::Failover);
        self.resume_postponed_clients();
        self.send_apply_result(ApplyResult::BecamePrimary(term));
    }

    /// Makes replies to writes wait for a quorum if this node is primary and `cluster-write-acks` is
    /// `quorum`.
    pub(super) fn update_quorum_durability(&mut self) {
        let has_sink = self.cluster.as_ref().is_some_and(|cluster| cluster.sink.is_some());
        self.repl_stream.set_quorum_required(has_sink && self.config.cluster_write_acks == WriteAcks::Quorum);
    }

    /// Schedules trimming of migrated slots whose keys a previous primary may have left behind.
    fn find_slots_to_trim(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let is_migrated = |slot: &u16| {
            cluster.topology.can_trim_slot(*slot, cluster.shard) && !cluster.may_hold_keys(*slot)
        };
        let keyspace = &self.keyspace;
        let migrated = (0..SLOTS).filter(|slot| keyspace.db(0).slot_len(*slot) > 0).filter(is_migrated);
        cluster.slots_to_trim = migrated.collect();
        cluster.propose_trim_barrier();
    }

    /// Deletes the remaining keys of migrated slots if the given proposal is the applied trim barrier.
    fn trim_migrated_slots(&mut self, proposal_id: u64, is_applied: bool) {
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
    pub(super) fn step_down(&mut self, term: Option<u64>) {
        self.submit_executed_writes();
        self.reset_slot_migrations();
        let Some(cluster) = &mut self.cluster else { return };
        cluster.has_uncommitted_writes |= cluster.term().is_some();
        (cluster.pending_promotion, cluster.leaderless_since_ms) = (None, None);
        cluster.role = ShardRole::Replica;
        if let Some(sink) = cluster.sink.take() {
            for index in self.clients.held_indexes() {
                self.close_client(index, CloseMode::Now);
            }
            self.repl_stream.ack(sink, SinkAck::Closed);
            self.update_quorum_durability();
        }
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
    pub(super) fn submit_executed_writes(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        if let (Some(sink), Some(term)) = (cluster.sink, cluster.term()) {
            let mut entry = Vec::new();
            while let Some(chunk) = self.repl_stream.read_chunk(sink, usize::MAX) {
                entry.extend_from_slice(&chunk.bytes);
                let offset = self.repl_stream.read_offset(sink);
                if (chunk.ends_unit && entry.len() >= ENTRY_BYTES) || offset == self.repl_stream.end_offset()
                {
                    let effects = Bytes::from(std::mem::take(&mut entry));
                    self.track_writes_for_export(&effects);
                    self.send_apply_result(ApplyResult::Executed {
                        term,
                        commands: effects,
                        end_offset: offset.0,
                    });
                }
            }
            self.repl_stream.trim();
        }
        let is_snapshot_requested =
            self.cluster.as_ref().is_some_and(|cluster| cluster.pending_snapshot.is_some());
        if is_snapshot_requested && !self.persistence.has_child() && !self.scripting.is_suspended() {
            self.start_raft_snapshot();
        }
    }

    /// Releases the replies that were waiting for the replication stream to commit up to `offset`.
    fn on_writes_committed(&mut self, offset: ReplOffset) {
        if let Some(sink) = self.cluster.as_ref().and_then(|cluster| cluster.sink) {
            self.repl_stream.ack(sink, SinkAck::Fsynced(offset));
            self.clients.release_held_replies(self.repl_stream.durable_offset());
            self.process_aof_waits();
            self.maybe_propose_cutover();
        }
    }

    /// Holds the client's replies from output offset `start` if they depend on data and the leader lease has
    /// expired. Without a lease, another node may already be primary, and the replies could be stale. They
    /// are released once a later entry commits; a PING is appended if no uncommitted entry exists.
    pub(super) fn hold_reply_without_lease(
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
        if self.repl_stream.durable_offset() >= self.repl_stream.end_offset() {
            self.repl_stream.append_control_command(&[b"PING"]);
        }
        let position = self.repl_stream.end_offset();
        self.clients.hold(client, HeldReply { output_offset: start, repl_offset: position, wrote: false });
    }

    // ---- replica ----

    /// Applies the commands in a committed Raft entry and forwards them to this node's replication stream.
    fn apply_entry(&mut self, entry: &Bytes) {
        let mut client = Clients::internal(self.time.now.mono_ms());
        client.role = ClientRole::Primary;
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
        self.with_cluster(|cluster| {
            (cluster.applied_index, cluster.has_uncommitted_writes) =
                (Some(snapshot.last_included.index), false)
        });
        if snapshot.data.is_empty() {
            self.restart_aof_if_stopped();
            return self.send_apply_result(ApplyResult::SnapshotLoaded);
        }
        let path = PathBuf::from(String::from_utf8_lossy(&snapshot.data).into_owned());
        match self.with_persistence(|_, world| RdbLoad::open(&path, world)) {
            Ok(loading) => {
                let load =
                    LoadJob { input: LoadInput::Rdb(Box::new(loading)), requester: LoadRequester::RaftGroup };
                self.start_load(LoadSource::FullResync, load);
                // Start loading now, so that a small snapshot finishes before any client sees `LOADING`.
                self.step_load();
            }
            Err(error) => {
                self.exit_with_error(format!("Failed to load the Raft snapshot {}: {error}", path.display()))
            }
        }
    }

    /// Resumes normal operation after a Raft snapshot has been loaded. The argument is the snapshot's
    /// replication ID and offset.
    pub(super) fn on_raft_snapshot_loaded(&mut self, (id, offset): (String, u64)) {
        let id = if id.is_empty() { new_repl_id() } else { id };
        self.reset_repl_stream(id, ReplOffset(offset));
        self.repl_stream.mark_shared();
        self.restart_aof_if_stopped();
        self.refresh_derived_state();
        self.serve_blocked_after_load();
        self.send_apply_result(ApplyResult::SnapshotLoaded);
        self.run_apply_tasks();
    }

    fn start_raft_snapshot(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let Some(request_id) = cluster.pending_snapshot.take() else { return };
        let source = cluster
            .term()
            .map(SnapshotSource::Primary)
            .or(cluster.applied_index.map(SnapshotSource::Applied));
        cluster.snapshot_count += 1;
        let name = format!("saved-{}-{}.rdb", self.time.clock.boot_time_us(), cluster.snapshot_count);
        let file = cluster.dir.join(name);
        self.repl_stream.mark_shared();
        let started = source.filter(|_| {
            let saving = self.with_persistence(|persist, world| persist.save_raft_snapshot(world, &file));
            if let Err(error) = &saving {
                log::warn!("Failed to start a Raft snapshot: {error}");
            }
            saving.is_ok()
        });
        match started {
            Some(source) => {
                self.send_apply_result(ApplyResult::SnapshotStarted(request_id, source));
                self.with_cluster(|cluster| cluster.snapshot_in_progress = Some((request_id, file)));
            }
            None => self.send_apply_result(ApplyResult::SnapshotFinished(request_id, None)),
        }
    }

    /// Reports to the Raft thread that the child process writing a Raft snapshot has exited.
    pub(super) fn on_raft_snapshot_saved(&mut self, saved: bool) {
        if let Some(cluster) = &mut self.cluster
            && let Some((request_id, file)) = cluster.snapshot_in_progress.take()
        {
            if let Some(metadata) = file.metadata().ok().filter(|_| saved) {
                cluster.raft_status.snapshot_bytes.store(metadata.len(), Ordering::Relaxed);
            }
            self.send_apply_result(ApplyResult::SnapshotFinished(
                request_id,
                saved.then(|| file.into_os_string().into_encoded_bytes().into()),
            ));
        }
    }

    // ---- Pub/Sub ----

    /// Forwards a published message to all other nodes or, for a shard channel, to the nodes of this shard.
    pub(super) fn publish_to_nodes(&mut self, kind: Subscribed, channel: &[u8], message: &[u8]) {
        let (channel, message) = (channel.to_vec(), message.to_vec());
        let is_sharded = kind == Subscribed::Shard;
        self.with_cluster(|cluster| cluster.send(ClusterRequest::Publish { channel, message, is_sharded }));
    }

    // ---- proposal results ----

    /// Replies to the clients that were waiting for the given proposal, or for a node that is now in the
    /// topology.
    pub(super) fn complete_proposals(&mut self, proposal_id: Option<u64>, result: &Result<(), String>) {
        let clients = self.cluster.as_mut().map_or(Vec::new(), |cluster| cluster.take_completed(proposal_id));
        clients.into_iter().for_each(|id| self.reply_to_proposer(id, result));
    }

    pub(super) fn reply_to_proposer(&mut self, id: ClientId, result: &Result<(), String>) {
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| match result {
            Ok(()) => client.reply.ok(),
            Err(error) => server.reply_error(client, &CmdError::text(error.clone())),
        };
        self.unblock_with_reply(id, |reason| matches!(reason, BlockReason::Cluster), write);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use aikv_sys::background::Background;
    use aikv_sys::clock::Clock;

    /// `tls-cluster` was enabled at runtime on all nodes. After a restart, they must listen on the same
    /// ports.
    #[test]
    fn cluster_port_survives_enabling_tls_cluster() {
        let name = "a".repeat(40);
        let port_of = |tls_cluster: bool, recovered: Vec<RecoveredMember>| {
            let config = Config { port: 7000, tls_port: 7100, tls_cluster, ..Config::default() };
            let mut server = Server::new(config, Clock::fake(1), 7, Background::inline()).unwrap();
            let (key, machine) = (String::new(), String::new());
            let identity =
                NodeIdentity { node_id: name.clone(), cluster_secret: key, incarnation: 1, boot_id: machine };
            let (settings, rules, dir) = (RaftConfig::default(), SafetyRules::default(), PathBuf::new());
            server.start_cluster_node(NodeBootstrap { identity, recovered, dir, settings, rules, seed: 7 });
            (server.cluster_port(), bootstrap_members(&name, &server.cluster.unwrap().topology))
        };
        let (port, recovered) = port_of(false, Vec::new());
        assert_eq!(
            (port, port_of(true, recovered).0),
            (default_cluster_port(7000), default_cluster_port(7000))
        );
        assert_eq!(port_of(true, Vec::new()).0, default_cluster_port(7100));
    }
}
