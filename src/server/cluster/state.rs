//! The main thread's view of the cluster: the topology, this node's role in its shard, pending apply tasks
//! and proposals, and the queue of requests for the Raft thread.

use crate::client_id::ClientId;
use crate::config::PrimaryAddress;
use crate::propagation::{ReplOffset, SinkId};
use aikv_cluster::multi_raft::{ClusterRequest, SharedRaftStatus};
use aikv_cluster::raft_group::ApplyTask;
use aikv_cluster::topology::slot_migration::ranges_contain;
use aikv_cluster::topology::{NodeId, Topology, TopologyChange};
use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::rng::Rng;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// This node's role in its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShardRole {
    /// Applies committed entries from the shard's Raft log.
    #[default]
    Replica,
    /// Serves clients as the primary in the given term.
    Primary(u64),
    /// Primary in the given term, with clients paused while leadership is transferred.
    Transferring(u64),
}

/// A client blocked until its topology proposal is applied or rejected.
#[derive(Clone, Debug)]
pub struct PendingProposal {
    pub id: u64,
    /// ID of the blocked client, or [`ClientId::INTERNAL`] if no client expects a reply.
    pub client: ClientId,
    /// For `CLUSTER MEET`: the node that must appear in the topology before the client gets its reply, and
    /// the deadline for that in monotonic milliseconds. Takes precedence over `deadline_ms`.
    pub awaited_node: Option<(NodeId, u64)>,
    /// When the client gets a timeout error, in monotonic milliseconds. `None` sets no deadline here.
    pub deadline_ms: Option<u64>,
}

/// Cluster state owned by the main thread. Exists only in cluster mode.
pub struct ClusterState {
    pub my_id: NodeId,
    /// Shared secret that authenticates node-to-node connections.
    pub cluster_secret: String,
    pub topology: Arc<Topology>,
    /// ID of this node's shard according to the topology.
    pub shard: u64,
    /// Argument index and hash slot of the next request's first key, cached to avoid hashing the key again.
    /// Index 0 means that nothing is cached.
    pub first_key: (u32, u16),
    /// Hash slot of the keys of the last routed request. A script started by that request is bound to it.
    pub script_slot: Option<u16>,
    /// Slots that have migrated to another shard and whose remaining keys must be deleted here.
    pub slots_to_trim: Vec<u16>,
    /// ID of the no-op proposal that must be applied before `slots_to_trim` can be trusted, or 0 if none is
    /// in flight.
    pub trim_barrier_id: u64,
    /// The shard that received this shard's last slot. Replica migration moves this node there.
    pub last_slot_target: Option<u64>,
    /// When this node was first selected for replica migration, in monotonic milliseconds.
    pub replica_migration_since_ms: Option<u64>,
    /// When the first request arrived that found the shard without a primary, in monotonic milliseconds.
    pub leaderless_since_ms: Option<u64>,
    /// True if requests were postponed until an election or a slot cutover completes.
    pub has_postponed_clients: bool,
    /// Indexed by hash slot: true if this shard owns the slot and it is not `MIGRATING`. A primary serves
    /// such slots without further checks.
    pub stable_slots: Box<[bool]>,
    /// True if every slot is assigned to a shard whose primary has not failed.
    pub has_full_coverage: bool,
    /// Inclusive slot ranges in the cutover phase of an export. Requests for them are postponed.
    pub paused_slots: Vec<(u16, u16)>,
    /// True while the cutover of an import is proposed and its result is unknown. Writes that affect all
    /// keys, such as `FLUSHALL`, are postponed.
    pub import_cutover_pending: bool,
    /// Raft member ID of the data group member whose data is in the keyspace.
    pub member: u64,
    pub role: ShardRole,
    /// True if this node was primary and may hold writes that its shard never committed. Replica reads are
    /// not served until that is resolved.
    pub has_uncommitted_writes: bool,
    /// `(term, proposal ID)`: this node becomes primary in that term once the proposal is applied.
    pub pending_promotion: Option<(u64, u64)>,
    /// The replication stream sink that feeds the shard's Raft log. Set only on a primary.
    pub sink: Option<SinkId>,
    /// Replication offset at which this node became primary.
    pub term_start_offset: ReplOffset,
    /// Apply tasks from the Raft thread. They queue up while data is loading or a busy script is suspended.
    pub apply_queue: VecDeque<ApplyTask>,
    /// Index of the last applied Raft entry. `None` if the data has changed by other means since then.
    pub applied_index: Option<u64>,
    /// Request ID of a Raft snapshot that has been requested but not started.
    pub pending_snapshot: Option<u64>,
    /// Request ID and file of the Raft snapshot that is being written.
    pub snapshot_in_progress: Option<(u64, PathBuf)>,
    /// Number of Raft snapshots started. Makes their file names unique.
    pub snapshot_count: u64,
    /// Status published by the Raft thread.
    pub raft_status: Arc<SharedRaftStatus>,
    /// True if the WAL must be fsynced before entries are acknowledged (`appendfsync always`). Read by the
    /// WAL writer thread.
    pub fsync_always: Arc<AtomicBool>,
    pub pending_proposals: Vec<PendingProposal>,
    /// `CLUSTER MEET` handshakes in progress: proposal ID and the other server's client address.
    pub pending_meets: Vec<(u64, PrimaryAddress)>,
    /// Scheduled `CLUSTER MEET` retries: proposal ID and time in monotonic milliseconds.
    pub meet_retries: Vec<(u64, u64)>,
    /// This node has agreed to join a cluster and rejects other `CLUSTER MEET` requests until this time, in
    /// monotonic milliseconds.
    pub joining_until_ms: u64,
    /// Directory that holds this node's WAL and Raft snapshots.
    pub dir: PathBuf,
    rng: Rng,
    last_proposal_id: u64,
    outbox: Vec<ClusterRequest>,
}

impl ClusterState {
    /// Creates the state of a node that starts as a replica with the given topology.
    pub fn new(
        (my_id, cluster_secret): (NodeId, String),
        topology: Arc<Topology>,
        raft_status: Arc<SharedRaftStatus>,
        (dir, rng): (PathBuf, Rng),
    ) -> ClusterState {
        let member = topology
            .shard_of(&my_id)
            .and_then(|(_, shard)| shard.members.keys().next().copied())
            .unwrap_or(0);
        let shard = topology.nodes.get(&my_id).map_or(0, |node| node.shard_id);
        ClusterState {
            my_id,
            cluster_secret,
            topology,
            shard,
            stable_slots: vec![false; usize::from(SLOTS)].into_boxed_slice(),
            has_full_coverage: false,
            paused_slots: Vec::new(),
            import_cutover_pending: false,
            first_key: (0, 0),
            script_slot: None,
            slots_to_trim: Vec::new(),
            trim_barrier_id: 0,
            last_slot_target: None,
            replica_migration_since_ms: None,
            leaderless_since_ms: None,
            has_postponed_clients: false,
            member,
            role: ShardRole::Replica,
            has_uncommitted_writes: false,
            pending_promotion: None,
            sink: None,
            term_start_offset: ReplOffset(0),
            apply_queue: VecDeque::new(),
            applied_index: None,
            pending_snapshot: None,
            snapshot_in_progress: None,
            snapshot_count: 0,
            raft_status,
            fsync_always: Arc::default(),
            pending_proposals: Vec::new(),
            pending_meets: Vec::new(),
            meet_retries: Vec::new(),
            joining_until_ms: 0,
            dir,
            rng,
            last_proposal_id: 0,
            outbox: Vec::new(),
        }
    }

    /// Returns a random nonzero ID, for example for a member or a slot migration. IDs are unique across the
    /// cluster with overwhelming probability.
    pub fn random_id(&mut self) -> u64 {
        self.rng.next_u64() | 1
    }

    /// Installs a new topology and recomputes the per-slot caches and the list of slots to trim.
    pub fn set_topology(&mut self, topology: Arc<Topology>) {
        let my_shard = topology.nodes.get(&self.my_id).map_or(0, |node| node.shard_id);
        if my_shard == self.shard {
            let was_owned = |slot: &u16| self.topology.slot_owners[usize::from(*slot)] == my_shard;
            let is_migrated = |slot: &u16| topology.can_trim_slot(*slot, my_shard);
            self.slots_to_trim.extend((0..SLOTS).filter(was_owned).filter(is_migrated));
            // Also trim the keys received by an import that has been aborted.
            let needs_trim = |slot: &u16| is_migrated(slot) && !topology.is_migrating_to(*slot, my_shard);
            let previous_imports =
                self.topology.active_migrations().filter(|migration| migration.target.0 == my_shard);
            self.slots_to_trim
                .extend(previous_imports.flat_map(|migration| migration.iter_slots()).filter(needs_trim));
            self.slots_to_trim.retain(needs_trim);
            self.slots_to_trim.sort_unstable();
            self.slots_to_trim.dedup();
            if self.topology.has_slots(my_shard) && !topology.has_slots(my_shard) {
                self.last_slot_target =
                    self.slots_to_trim.last().map(|slot| topology.slot_owners[usize::from(*slot)]);
            }
        } else {
            self.slots_to_trim.clear();
        }
        if topology.primary_of(my_shard).is_some_and(|name| *name != self.my_id) {
            // Another node is primary, so requests can be redirected instead of postponed.
            self.leaderless_since_ms = None;
        }
        self.shard = my_shard;
        self.stable_slots = topology.slot_owners.iter().map(|owner| *owner == my_shard).collect();
        topology.migrating.keys().for_each(|slot| self.stable_slots[usize::from(*slot)] = false);
        self.has_full_coverage =
            topology.failed_slot_count() == 0 && topology.slot_owners.iter().all(|owner| *owner != 0);
        self.topology = topology;
    }

    /// Proposes a no-op as a read barrier if there are slots to trim. The local topology may be stale, so no
    /// key is deleted before the no-op is applied. See [`ClusterState::take_slots_to_trim`].
    pub fn propose_trim_barrier(&mut self) {
        if self.is_primary() && !self.slots_to_trim.is_empty() && self.trim_barrier_id == 0 {
            self.last_proposal_id += 1;
            self.trim_barrier_id = self.last_proposal_id;
            self.send(ClusterRequest::Propose(self.trim_barrier_id, TopologyChange::NOOP));
        }
    }

    /// Proposes recording this node as the shard's primary for `term`. Returns false, without proposing, if
    /// this node is already primary in that term.
    ///
    /// A new leader must wait for this proposal before it serves clients, for two reasons. Its topology may
    /// be older than the entries that its shard has committed. And once the proposal is applied, a previous
    /// primary can no longer give slots away.
    pub fn propose_promotion(&mut self, term: u64) -> bool {
        let is_new = self.term() != Some(term);
        if is_new {
            self.last_proposal_id += 1;
            self.pending_promotion = Some((term, self.last_proposal_id));
            self.send(ClusterRequest::Propose(
                self.last_proposal_id,
                TopologyChange::SetPrimary(self.shard, self.member, term),
            ));
        }
        is_new
    }

    /// Handles a proposal result for the pending promotion. Returns the term in which this node may now serve
    /// as primary, or `None` if the result is for another proposal. A failed promotion is proposed again and
    /// also returns `None`.
    pub fn on_promotion_result(&mut self, proposal_id: u64, is_applied: bool) -> Option<u64> {
        let (term, _) = self.pending_promotion.filter(|(_, pending_id)| *pending_id == proposal_id)?;
        if !is_applied {
            self.propose_promotion(term);
            return None;
        }
        self.pending_promotion = None;
        Some(term)
    }

    /// Returns the slots whose keys can now be deleted. The list is empty unless the given proposal is the
    /// trim barrier, it was applied, and this node is still primary.
    pub fn take_slots_to_trim(&mut self, proposal_id: u64, is_applied: bool) -> Vec<u16> {
        if self.trim_barrier_id != proposal_id || proposal_id == 0 {
            return Vec::new();
        }
        self.trim_barrier_id = 0;
        if !is_applied || !self.is_primary() {
            return Vec::new();
        }
        let slots_to_trim = std::mem::take(&mut self.slots_to_trim).into_iter();
        slots_to_trim.filter(|slot| !self.may_hold_keys(*slot)).collect()
    }

    /// Returns true if this node is the primary for `slot` and the slot is not `MIGRATING`. This is the
    /// routing fast path.
    #[inline]
    pub fn serves_stable_slot(&self, slot: u16) -> bool {
        self.stable_slots[usize::from(slot)] && self.is_primary()
    }

    /// Returns true if this shard owns `slot` or is `IMPORTING` it key by key.
    pub fn owns_or_imports(&self, slot: u16) -> bool {
        self.topology.slot_owners[usize::from(slot)] == self.shard
            || self.topology.is_importing(slot, self.shard)
    }

    /// Returns true if this shard owns `slot` or imports it, either key by key or by atomic slot migration.
    pub fn may_hold_keys(&self, slot: u16) -> bool {
        self.owns_or_imports(slot) || self.topology.is_migrating_to(slot, self.shard)
    }

    /// Returns true if requests for `slot` must wait for the result of a cutover.
    pub fn is_slot_paused(&self, slot: u16) -> bool {
        ranges_contain(&self.paused_slots, slot)
    }

    /// Returns true if a cutover is in progress in either direction. Writes that affect all keys must wait.
    pub fn is_in_cutover(&self) -> bool {
        self.import_cutover_pending || !self.paused_slots.is_empty()
    }

    /// Returns the slots whose keys are stored here but hidden from clients: those in an atomic import and
    /// those waiting to be trimmed.
    pub fn invisible_slots(&self) -> Vec<u16> {
        let imports = self.topology.active_migrations().filter(|migration| migration.target.0 == self.shard);
        imports
            .flat_map(|migration| migration.iter_slots())
            .chain(self.slots_to_trim.iter().copied())
            .collect()
    }

    /// Allocates an ID for a proposal whose result the caller will handle.
    pub fn next_proposal_id(&mut self) -> u64 {
        self.last_proposal_id += 1;
        self.last_proposal_id
    }

    /// Returns true if this node serves as primary. Returns false during a leadership transfer.
    pub fn is_primary(&self) -> bool {
        matches!(self.role, ShardRole::Primary(_))
    }

    /// Returns the term in which this node is primary, including during a leadership transfer.
    pub fn term(&self) -> Option<u64> {
        match self.role {
            ShardRole::Primary(term) | ShardRole::Transferring(term) => Some(term),
            ShardRole::Replica => None,
        }
    }

    /// Returns true if this replica's data is at most slightly older than the primary's.
    pub fn has_caught_up(&self) -> bool {
        self.raft_status.has_caught_up.load(Ordering::Relaxed)
    }

    /// Returns true if the shard's leader has been unreachable for several seconds, so local data may be
    /// stale.
    pub fn is_stale(&self) -> bool {
        self.raft_status.is_stale.load(Ordering::Relaxed)
    }

    /// Returns true if the leader lease is valid at `now_us` (the `machine_us` clock). A read that completed
    /// before that time is then linearizable.
    pub fn has_valid_lease(&self, now_us: u64) -> bool {
        now_us < self.raft_status.lease_expiry_us.load(Ordering::Acquire)
    }

    /// Returns true if the main thread still acts as primary but the Raft thread reports no lease.
    pub fn has_lost_lease(&self) -> bool {
        self.is_primary() && self.raft_status.lease_expiry_us.load(Ordering::Acquire) == 0
    }

    /// Queues a request for the Raft thread. The queue is flushed once per event loop iteration.
    pub fn send(&mut self, request: ClusterRequest) {
        self.outbox.push(request);
    }

    /// Takes all queued requests for the Raft thread.
    pub fn take_outbox(&mut self) -> Vec<ClusterRequest> {
        std::mem::take(&mut self.outbox)
    }

    /// Registers `client` as waiting for a proposal result and returns the new proposal ID.
    pub fn add_pending_proposal(&mut self, client: ClientId) -> u64 {
        self.last_proposal_id += 1;
        self.pending_proposals.push(PendingProposal {
            id: self.last_proposal_id,
            client,
            awaited_node: None,
            deadline_ms: None,
        });
        self.last_proposal_id
    }

    /// Removes the pending proposals that are complete and returns their client IDs. A proposal that waits
    /// for a node is complete once that node is in the topology. Any other is complete if its ID matches.
    pub fn take_completed(&mut self, proposal_id: Option<u64>) -> Vec<ClientId> {
        let topology = &self.topology;
        let is_complete = |pending: &mut PendingProposal| match (&pending.awaited_node, proposal_id) {
            (Some((node, _)), _) => topology.nodes.contains_key(node),
            (None, proposal_id) => proposal_id == Some(pending.id),
        };
        self.pending_proposals.extract_if(.., is_complete).map(|pending| pending.client).collect()
    }

    /// Returns the IDs of pending proposals whose deadline has passed and cancels their `CLUSTER MEET`
    /// handshakes. The caller must reply to the clients.
    pub fn take_timed_out(&mut self, now_ms: u64) -> Vec<u64> {
        let has_timed_out = |pending: &&mut PendingProposal| {
            let deadline_ms =
                pending.awaited_node.as_ref().map(|(_, deadline_ms)| *deadline_ms).or(pending.deadline_ms);
            deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms)
        };
        let timed_out = self.pending_proposals.iter_mut().filter(has_timed_out);
        let proposal_ids: Vec<u64> =
            timed_out.map(|pending| (pending.awaited_node = None, pending.id).1).collect();
        self.pending_meets.retain(|(proposal_id, _)| !proposal_ids.contains(proposal_id));
        proposal_ids
    }

    /// Returns this cluster's topology in the form that another cluster needs for a merge.
    pub fn topology_for_merge(&mut self) -> Topology {
        self.topology.with_new_meta_ids(&mut self.rng)
    }
}
