//! The main thread's view of the cluster: the topology, this node's role in its shard, pending apply tasks
//! and proposals, and the queue of requests for the Raft thread.

pub(crate) mod data_state;
mod history;
pub(crate) mod messages;
pub(crate) mod primary_term;
pub(crate) mod proposals;
mod replica_migration;
mod routing_cache;
pub(crate) mod shard;
mod slot_trim;
mod snapshot;
pub(crate) mod transactions;

use super::replay_cost::ReplayCost;
use crate::cluster::fan_out::definitions::DefinitionState;
use crate::cluster::reset::LeaveState;
use crate::cluster::settings::changes::SettingsState;
use crate::cluster::slot_migration::state::SlotMigrationState;
use aikv_cluster::ids::{MemberId, NodeId, ShardId};
use aikv_cluster::multi_raft::{ClusterRequest, SharedRaftStatus};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::topology::{ClientAddress, NodeAddress, Topology, TopologyChange};
use aikv_cluster::version::NodeVersions;
use aikv_cluster::wal::SharedFsyncPolicy;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::rng::Rng;
use aikv_sys::{file, journal};
use history::NodeHistory;
use proposals::{PendingProposals, Purpose};
use replica_migration::ReplicaMigrationState;
use routing_cache::RoutingCache;
use shard::ShardState;
use slot_trim::SlotTrim;
use snapshot::SnapshotState;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use transactions::Transactions;

/// Cluster state owned by the main thread. Exists only in cluster mode.
pub struct ClusterState {
    pub routing: RoutingCache,
    /// True if the server started as a node because it found a node directory, without `cluster-enabled`.
    is_resumed_implicitly: bool,
    /// The Raft thread is running a `FAILOVER` of the service port.
    pub(super) is_changing_leader: bool,
    /// A client of the node port has written a key in HA mode, and the warning has been logged.
    pub(super) has_logged_node_port_write: bool,
    pub shard: ShardState,
    pub(crate) proposals: PendingProposals,
    pub(crate) transactions: Transactions,
    pub(super) definitions: DefinitionState,
    pub(super) settings: SettingsState,
    pub(super) leave: LeaveState,
    pub(super) drift: super::settings::drift::SettingDrift,
    pub snapshots: SnapshotState,
    pub(crate) replay_cost: ReplayCost,
    pub replica_migration: ReplicaMigrationState,
    pub(crate) slot_migrations: SlotMigrationState,
    /// Status published by the Raft thread.
    pub raft_status: Arc<SharedRaftStatus>,
    /// The result of [`ClusterState::wanted_fsync_policy`], for the WAL writer thread.
    pub fsync_policy: Arc<SharedFsyncPolicy>,
    pub(super) suits_journal: bool,
    pub(crate) history: NodeHistory,
    /// The value of the last `ClusterEvent::OutOfSpace`.
    pub(crate) is_out_of_space: bool,
    /// Until this time, the node counts as observed; see [`SharedRaftStatus::is_unobserved`].
    pub(super) observed_until: MonoMs,
    pub(crate) stats: super::health::RaftStats,
    pub(super) versions: NodeVersions,
    my_id: NodeId,
    /// The last host that a topology had for this node, or empty. Outlasts the node's removal.
    last_host: String,
    topology: Arc<Topology>,
    /// `None` after the cluster has forgotten this node.
    shard_id: Option<ShardId>,
    trim: SlotTrim,
    /// The slots with stray keys, as last logged.
    stray_slots: Vec<u16>,
    dir: PathBuf,
    rng: Rng,
    outbox: Vec<ClusterRequest>,
    messages: messages::MessageState,
}

impl ClusterState {
    pub(crate) fn mark_resumed_implicitly(&mut self) {
        self.is_resumed_implicitly = true;
    }

    /// Returns an explanation for an operator who may have expected a standalone server.
    pub(crate) fn implicit_mode_hint(&self) -> Option<&'static str> {
        self.is_resumed_implicitly.then_some(
            "This server is a cluster node because of an earlier CLUSTER command. Start the other nodes, \
             or use another --data-dir for a standalone server",
        )
    }

    /// Creates the state of a node that starts as a replica. `member_id` is the node's ID in its shard's Raft
    /// group.
    pub fn new(
        identity: &NodeIdentity,
        member_id: MemberId,
        topology: Topology,
        dir: PathBuf,
        rng: Rng,
    ) -> ClusterState {
        ClusterState {
            routing: RoutingCache::new(),
            is_resumed_implicitly: false,
            is_changing_leader: false,
            has_logged_node_port_write: false,
            shard: ShardState::new(member_id),
            proposals: PendingProposals::default(),
            transactions: Transactions::default(),
            definitions: DefinitionState::default(),
            settings: SettingsState::default(),
            leave: LeaveState::default(),
            drift: Default::default(),
            snapshots: SnapshotState::default(),
            replay_cost: ReplayCost::default(),
            replica_migration: ReplicaMigrationState::default(),
            slot_migrations: SlotMigrationState::default(),
            raft_status: Arc::default(),
            fsync_policy: Arc::default(),
            suits_journal: journal::suits_journal(file::directory_of(&dir)),
            history: NodeHistory::default(),
            is_out_of_space: false,
            observed_until: MonoMs::default(),
            stats: Default::default(),
            versions: NodeVersions {
                release: topology.cluster_version(),
                format: topology.cluster_version(),
            },
            my_id: identity.node_id.clone(),
            last_host: String::new(),
            shard_id: topology.nodes.get(&identity.node_id).map(|node| node.shard_id),
            topology: Arc::new(topology),
            trim: SlotTrim::default(),
            stray_slots: Vec::new(),
            dir,
            rng,
            outbox: Vec::new(),
            messages: messages::MessageState::default(),
        }
    }

    #[inline]
    pub(crate) fn my_id(&self) -> &NodeId {
        &self.my_id
    }

    pub(super) fn last_host(&self) -> &str {
        &self.last_host
    }

    /// Keeps the host that this server had learned as the node `former`, before `CLUSTER RESET`.
    pub(crate) fn inherit_host(&mut self, former: &ClusterState) {
        self.last_host.clone_from(&former.last_host);
    }

    /// Returns the directory that holds this node's WAL and Raft snapshots.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a random nonzero ID, for example for a slot migration or its stream. IDs are unique across the
    /// cluster with overwhelming probability.
    pub(crate) fn random_id(&mut self) -> u64 {
        self.rng.next_u64() | 1
    }

    pub(crate) fn random_member_id(&mut self) -> MemberId {
        MemberId::random(&mut self.rng)
    }

    // ---- topology ----

    #[inline]
    pub fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    /// Gives tests access to the topology without updating the state that derives from it.
    #[cfg(test)]
    pub(crate) fn topology_mut(&mut self) -> &mut Topology {
        Arc::make_mut(&mut self.topology)
    }

    /// Returns the ID of this node's shard according to the topology, or `None` if the cluster has forgotten
    /// this node.
    #[inline]
    pub fn shard_id(&self) -> Option<ShardId> {
        self.shard_id
    }

    /// Returns the node that the topology records as the primary of this node's shard.
    pub(super) fn recorded_primary(&self) -> Option<&NodeId> {
        self.topology.primary_of(self.shard_id?)
    }

    /// Returns true if the recorded primary of this node's shard has the `fail` flag.
    pub(crate) fn has_failed_primary(&self) -> bool {
        self.recorded_primary().and_then(|id| self.topology.nodes.get(id)).is_some_and(|node| node.failed)
    }

    /// Returns true if this node is in contact with the metadata group, the Raft group that stores the
    /// topology.
    pub(crate) fn has_current_topology(&self) -> bool {
        !self.raft_status.is_topology_stale.load(Ordering::Relaxed)
    }

    /// Installs a new topology and recomputes the routing cache and the slots to trim (the slots whose
    /// leftover keys must be deleted). Returns the slots that this node's shard no longer owns.
    pub(crate) fn set_topology(&mut self, topology: Arc<Topology>) -> Vec<u16> {
        let shard_id = topology.nodes.get(&self.my_id).map(|node| node.shard_id);
        let mut lost_slots = Vec::new();
        if shard_id == self.shard_id
            && let Some(shard_id) = shard_id
        {
            lost_slots = self.topology.slots_lost_in(&topology, shard_id);
            self.trim.on_topology_change(&self.topology, &topology, shard_id, &lost_slots);
            if let Some(last) = lost_slots.last().filter(|_| !topology.has_slots(shard_id)) {
                self.replica_migration.set_last_slot_target(topology.owner_of(*last));
            }
        } else {
            self.trim.set_slots(Vec::new());
        }
        if shard_id.and_then(|id| topology.primary_of(id)).is_some_and(|primary| *primary != self.my_id) {
            // Another node is primary, so requests can be redirected instead of postponed.
            self.shard.clear_leaderless();
        }
        self.messages.forget_removed_nodes(&self.topology, &topology);
        self.shard_id = shard_id;
        self.routing.rebuild(&topology, shard_id);
        if let Some(myself) = topology.nodes.get(&self.my_id).filter(|node| !node.address.host.is_empty()) {
            self.last_host.clone_from(&myself.address.host);
        }
        self.topology = topology;
        lost_slots
    }

    /// Installs the last persisted topology, so that it is available to clients that connect before the Raft
    /// groups have started. The shard ID and the routing cache do not change until
    /// [`ClusterState::set_topology`].
    pub(super) fn set_provisional_topology(&mut self, topology: Topology) {
        self.topology = Arc::new(topology);
    }

    /// Proposes a topology update for this node's address and for its `cluster-replica-no-failover` setting,
    /// if they have changed. The local copy of the topology is updated at once, without waiting for the
    /// proposals.
    pub(super) fn announce_address(&mut self, address: NodeAddress, no_failover: bool) {
        let Some(myself) = self.topology.nodes.get(&self.my_id) else { return };
        if myself.address == address && myself.no_failover == no_failover {
            return;
        }
        let Some(myself) = Arc::make_mut(&mut self.topology).nodes.get_mut(&self.my_id) else { return };
        let old_address = std::mem::replace(&mut myself.address, address.clone());
        let old_no_failover = std::mem::replace(&mut myself.no_failover, no_failover);
        if address != old_address {
            self.propose(TopologyChange::SetAddress { node_id: self.my_id.clone(), address });
        }
        if no_failover != old_no_failover {
            self.propose(TopologyChange::SetNoFailover { node_id: self.my_id.clone(), no_failover });
        }
    }

    /// Proposes recording `zone` as this node's zone, if the topology has a different one. Like
    /// [`ClusterState::announce_address`], updates the local copy at once.
    pub(super) fn announce_zone(&mut self, zone: &str) {
        if self.topology.nodes.get(&self.my_id).is_some_and(|myself| myself.zone != zone)
            && let Some(myself) = Arc::make_mut(&mut self.topology).nodes.get_mut(&self.my_id)
        {
            zone.clone_into(&mut myself.zone);
            self.propose(TopologyChange::SetZone { node_id: self.my_id.clone(), zone: zone.to_owned() });
        }
    }

    /// Like [`ClusterState::announce_zone`].
    pub(super) fn announce_client_address(&mut self, address: ClientAddress) {
        if self.topology.nodes.get(&self.my_id).is_some_and(|myself| myself.client_address != address)
            && let Some(myself) = Arc::make_mut(&mut self.topology).nodes.get_mut(&self.my_id)
        {
            myself.client_address.clone_from(&address);
            self.propose(TopologyChange::SetClientAddress { node_id: self.my_id.clone(), address });
        }
    }

    // ---- slots ----

    /// Returns true if this node is the primary for `slot` and the slot is not `MIGRATING`. This is the
    /// routing fast path.
    #[inline]
    pub(super) fn serves_stable_slot(&self, slot: u16) -> bool {
        self.routing.is_slot_stable(slot) && self.is_primary()
    }

    /// Returns true if this shard owns `slot`. A forgotten node has no shard, and so owns nothing.
    pub(crate) fn owns_slot(&self, slot: u16) -> bool {
        self.shard_id.is_some() && self.topology.owner_of(slot) == self.shard_id
    }

    /// Returns true if this shard owns `slot` or is `IMPORTING` it key by key.
    pub(crate) fn owns_or_imports(&self, slot: u16) -> bool {
        self.owns_slot(slot) || self.is_importing(slot)
    }

    /// Returns true if this shard is `IMPORTING` the slot key by key.
    pub(crate) fn is_importing(&self, slot: u16) -> bool {
        self.shard_id.is_some_and(|id| self.topology.is_importing(slot, id))
    }

    /// Returns true if this shard may delete its keys in `slot`, because another shard owns the slot and has
    /// all of those keys.
    pub(super) fn can_trim_slot(&self, slot: u16) -> bool {
        self.shard_id.is_some_and(|id| self.topology.can_trim_slot(slot, id))
    }

    /// Returns true if this shard owns `slot` or imports it, either key by key or by atomic slot migration.
    pub(super) fn may_hold_keys(&self, slot: u16) -> bool {
        self.owns_or_imports(slot) || self.shard_id.is_some_and(|id| self.topology.is_migrating_to(slot, id))
    }

    /// Returns the slots whose keys are stored here but hidden from clients: the slots that an atomic
    /// migration is importing, and the slots that wait to be trimmed.
    pub(crate) fn invisible_slots(&self) -> Vec<u16> {
        let imports = self
            .topology
            .active_migrations()
            .filter(|migration| Some(migration.target.shard_id) == self.shard_id);
        imports
            .flat_map(|migration| migration.iter_slots())
            .chain(self.trim.slots().iter().copied())
            .collect()
    }

    /// Records the slots that have stray keys, and returns true if that list has changed.
    pub(super) fn update_stray_slots(&mut self, slots: &[u16]) -> bool {
        std::mem::replace(&mut self.stray_slots, slots.to_vec()) != slots
    }

    /// Replaces the slots to trim and proposes the read barrier that must precede their trimming.
    pub(super) fn schedule_trim(&mut self, slots: Vec<u16>) {
        assert!(self.is_primary(), "only a primary deletes keys");
        self.trim.set_slots(slots);
        self.propose_trim_barrier();
    }

    pub(crate) fn has_slots_to_trim(&self) -> bool {
        !self.trim.slots().is_empty()
    }

    /// Proposes a no-op as a read barrier if there are slots to trim. The local topology may be stale, so no
    /// key is deleted before the no-op is applied. See [`ClusterState::take_slots_to_trim`].
    pub(crate) fn propose_trim_barrier(&mut self) {
        let is_barrier = |purpose: &Purpose| matches!(purpose, Purpose::TrimBarrier);
        if self.is_primary() && self.has_slots_to_trim() && !self.proposals.purposes().any(is_barrier) {
            self.propose_for(Purpose::TrimBarrier, TopologyChange::Noop);
        }
    }

    /// Returns the slots whose keys can be deleted, now that the trim barrier has been applied.
    pub(crate) fn take_slots_to_trim(&mut self) -> Vec<u16> {
        if !self.is_primary() {
            return Vec::new();
        }
        self.trim.take_slots().into_iter().filter(|slot| !self.may_hold_keys(*slot)).collect()
    }

    // ---- role ----

    /// Returns true if this node serves as primary. Returns false during a leadership transfer.
    #[inline]
    pub(crate) fn is_primary(&self) -> bool {
        self.shard.is_primary()
    }

    /// Returns true if this replica's data is at most slightly older than the primary's.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.raft_status.has_caught_up.load(Ordering::Relaxed)
    }

    /// Returns true if the shard's leader has been unreachable for several seconds, so local data may be
    /// stale.
    pub(crate) fn is_stale(&self) -> bool {
        self.raft_status.is_stale.load(Ordering::Relaxed)
    }

    /// See [`SharedRaftStatus::has_stale_users`].
    pub(crate) fn has_stale_users(&self) -> bool {
        self.raft_status.has_stale_users.load(Ordering::Relaxed)
    }

    /// Returns true if a reason why this node should not lead has lasted for a second.
    pub(crate) fn is_unfit(&self) -> bool {
        self.raft_status.health().unfit_nodes.contains_key(&self.my_id)
    }

    /// Returns true if the leader lease is valid at `now_us`, the time since boot. If the lease is valid, a
    /// read that completed before `now_us` is linearizable.
    pub(super) fn has_valid_lease(&self, now_us: u64) -> bool {
        if !self.raft_status.is_lease_used.load(Ordering::Relaxed) {
            self.raft_status.is_lease_used.store(true, Ordering::Relaxed);
        }
        now_us < self.raft_status.lease_expiry_us.load(Ordering::Acquire)
    }

    /// Returns true if the main thread still acts as primary but the Raft thread reports no lease.
    pub(crate) fn has_lost_lease(&self) -> bool {
        self.is_primary() && self.raft_status.lease_expiry_us.load(Ordering::Acquire) == 0
    }

    // ---- requests to the Raft thread ----

    /// Queues a request for the Raft thread. The queue is flushed once per event loop iteration.
    pub fn send(&mut self, request: ClusterRequest) {
        self.outbox.push(request);
    }

    /// Asks the replicas to report their progress if a client has just blocked in WAIT or WAITAOF. Call this
    /// after the client's writes have been submitted.
    pub(super) fn request_replica_reports(&mut self) {
        if self
            .shard
            .primary_term_mut()
            .is_some_and(|primary| std::mem::take(&mut primary.has_new_replica_wait))
        {
            self.send(ClusterRequest::AwaitReplicas);
        }
    }

    /// Takes all queued requests for the Raft thread.
    pub fn take_outbox(&mut self) -> Vec<ClusterRequest> {
        self.flush_messages();
        std::mem::take(&mut self.outbox)
    }

    /// Proposes a topology change whose result is not needed.
    pub(crate) fn propose(&mut self, change: TopologyChange) {
        self.send(ClusterRequest::Propose { proposal_id: None, change });
    }

    /// Proposes a topology change whose result the server handles according to `purpose`.
    pub(crate) fn propose_for(&mut self, purpose: Purpose, change: TopologyChange) {
        let proposal_id = Some(self.proposals.add(purpose));
        self.send(ClusterRequest::Propose { proposal_id, change });
    }
}
