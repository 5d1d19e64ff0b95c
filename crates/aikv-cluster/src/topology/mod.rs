//! The cluster topology: nodes, shards and slot ownership.
//!
//! [`Topology`] is the state machine of the metadata Raft group. Every node applies the same
//! [`TopologyChange`]s in the same order, so applying a change must be deterministic. A rejected change must
//! produce the same error on every node.

mod change;
mod client_address;
mod codec;
pub mod definitions;
mod failure_domain;
pub mod libraries;
pub mod merge;
mod mode;
mod new_node;
mod placement;
pub mod settings;
pub mod shared_map;
pub mod slot_migration;
mod slots;
#[cfg(test)]
mod tests;

use crate::ids::{ClusterVersion, MemberId, MergeId, NodeId, ShardId, SlotRange, Term};
use crate::version::FIRST_VERSION;
use aikv_sys::util::hash_slot::SLOTS;
pub use change::{SlotState, TopologyChange, TopologyError};
pub use client_address::{ClientAddress, PortPair};
use definitions::Definitions;
pub use failure_domain::{FailureDomain, FailureRisk};
use libraries::Libraries;
use merge::{NodeSecret, PendingMerge};
pub use mode::TopologyMode;
pub use new_node::Admission;
pub(crate) use new_node::{NodeDetails, Origin};
use serde::{Deserialize, Serialize};
use settings::SharedSettings;
use slot_migration::SlotMigration;
pub use slots::ShardSlots;
use std::collections::{BTreeMap, BTreeSet};

/// Number of forgotten node IDs to remember, so that repeating `CLUSTER FORGET` succeeds.
const MAX_FORGOTTEN_NODES: usize = 100;

/// The network addresses that a node announces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// IP address. Empty until the node learns the address under which other nodes see it.
    pub host: String,
    /// Plaintext client port, or 0 if disabled.
    pub port: u16,
    /// TLS client port, or 0 if disabled.
    pub tls_port: u16,
    /// Port for node-to-node connections.
    pub cluster_port: u16,
    /// Announced hostname, or empty.
    pub hostname: String,
}

impl NodeAddress {
    /// Replaces this address with `new`, but keeps the current host if `new` has none. A node may propose an
    /// address before it has learned its own host.
    fn update(&mut self, new: &NodeAddress) {
        let host = if new.host.is_empty() { &self.host } else { &new.host };
        *self = NodeAddress { host: host.clone(), ..new.clone() };
    }

    /// Returns the client port for the given kind of connection; see [`PortPair::port_for`].
    pub fn port_for(&self, tls: bool) -> u16 {
        PortPair { plain: self.port, tls: self.tls_port }.port_for(tls)
    }
}

/// A node's entry in the topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// Where clients and other nodes reach the node.
    pub address: NodeAddress,
    /// The parts of `address` that differ for clients.
    #[serde(default, skip_serializing_if = "ClientAddress::is_unset")]
    pub client_address: ClientAddress,
    /// The node's member ID in the metadata group.
    pub(crate) meta_member_id: MemberId,
    /// The shard whose dataset the node holds.
    pub shard_id: ShardId,
    /// The metadata leader has seen no sign of life from the node for `cluster-node-timeout` (the `fail`
    /// flag).
    pub failed: bool,
    /// The node becomes primary only on `CLUSTER FAILOVER` (`cluster-replica-no-failover`).
    pub no_failover: bool,
    /// The node's `cluster-zone`, or empty.
    pub zone: String,
    /// The topology version at which the node joined.
    pub(crate) joined_version: u64,
    /// Sequence number of the node's last applied proposal, used to ignore retries.
    pub(crate) last_proposal_seq: u64,
    /// The secret that other nodes need to connect to the node.
    pub secret: NodeSecret,
    /// The host name that the node had when it entered the cluster through `cluster-seeds`, or empty. If the
    /// node returns with an empty disk and another IP address, it is recognized by this name.
    pub machine: String,
}

/// A primary and its replicas. Each shard is one Raft group whose group ID is the shard ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// Nodes that hold the shard's data, by member ID.
    pub members: BTreeMap<MemberId, NodeId>,
    /// Nodes that vote and store the Raft log but hold no data, by member ID.
    pub(crate) witnesses: BTreeMap<MemberId, NodeId>,
    /// Member ID of the primary.
    pub primary: MemberId,
    /// The Raft term in which the primary was elected.
    pub(crate) term: Term,
    /// The topology version at which `primary` or `term` last changed. Reported as the config epoch.
    pub epoch: u64,
    /// Set if a forced takeover created this shard from the log of one member. Holds the ID that this member
    /// had in the old shard.
    pub(crate) seeded_from: Option<MemberId>,
    /// Slots whose keys all exist on another shard, so that this shard may delete its leftover copies. If
    /// this shard has keys in a slot that it does not own and that is not listed here, the shard keeps those
    /// keys until an operator moves them.
    #[serde(with = "codec::slot_set")]
    pub migrated_slots: BTreeSet<u16>,
    /// Slots in `CLUSTER SETSLOT IMPORTING` state, with the source node. Several shards may import a slot.
    #[serde(deserialize_with = "codec::slot_map")]
    pub importing: BTreeMap<u16, NodeId>,
    /// The shard's earlier libraries that conflict with shared ones. `None` until the topology has adopted
    /// the shard's libraries; see [`libraries::LibraryChange::Adopt`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_libraries: Option<Libraries>,
}

impl Shard {
    /// Returns the node that hosts a data member or witness.
    pub(crate) fn node_of(&self, id: MemberId) -> Option<&NodeId> {
        self.members.get(&id).or_else(|| self.witnesses.get(&id))
    }
}

/// The nodes, shards and slot assignments of the cluster, replicated by the metadata Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Sequence number of the last change that was applied or rejected.
    pub version: u64,
    /// All nodes, by node ID.
    pub nodes: BTreeMap<NodeId, ClusterNode>,
    /// All shards, by shard ID.
    pub shards: BTreeMap<ShardId, Shard>,
    /// The owning shard ID, indexed by slot. `None` means unassigned.
    #[serde(with = "codec::slot_owners")]
    pub slot_owners: Vec<Option<ShardId>>,
    /// Slots in `CLUSTER SETSLOT MIGRATING` state, with the target node.
    #[serde(deserialize_with = "codec::slot_map")]
    pub migrating: BTreeMap<u16, NodeId>,
    /// Atomic slot migrations that are in progress or have recently finished.
    pub migrations: Vec<SlotMigration>,
    /// Recently forgotten nodes, oldest first.
    pub forgotten: Vec<NodeId>,
    /// Set once this cluster has committed to merging into another one. The topology is then sealed.
    pub merging_into: Option<PendingMerge>,
    /// Recently accepted or rejected merges of other clusters into this one, oldest first.
    pub(crate) decided_merges: Vec<MergeId>,
    /// The `cluster-mode` of the cluster.
    pub mode: TopologyMode,
    pub(crate) origin: Origin,
    /// The search definitions that all shards share.
    #[serde(default, skip_serializing_if = "Definitions::is_initial")]
    pub definitions: Definitions,
    /// The function libraries that all shards share. The revision of `definitions` covers them too.
    #[serde(default, skip_serializing_if = "Libraries::is_empty")]
    pub libraries: Libraries,
    /// The users and options that all nodes of a sharded cluster share.
    #[serde(default, skip_serializing_if = "SharedSettings::is_initial")]
    pub settings: SharedSettings,
    /// The version whose features may be used; see [`crate::version`].
    pub(crate) cluster_version: ClusterVersion,
}

impl Default for Topology {
    fn default() -> Topology {
        Topology {
            version: 0,
            nodes: BTreeMap::new(),
            shards: BTreeMap::new(),
            slot_owners: vec![None; SLOTS as usize],
            migrating: BTreeMap::new(),
            migrations: Vec::new(),
            forgotten: Vec::new(),
            merging_into: None,
            decided_merges: Vec::new(),
            mode: TopologyMode::default(),
            origin: Origin::default(),
            definitions: Definitions::default(),
            libraries: Libraries::default(),
            settings: SharedSettings::default(),
            cluster_version: FIRST_VERSION,
        }
    }
}

/// A new node and its shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoiningNode {
    /// The ID that `CLUSTER MYID` returns on the node.
    pub node_id: NodeId,
    /// Where clients and other nodes reach the node.
    pub address: NodeAddress,
    /// The member ID that the node will have in the metadata group.
    pub meta_member_id: MemberId,
    /// The ID of the node's single-member shard.
    pub shard_id: ShardId,
    /// The node's member ID in that shard.
    pub member_id: MemberId,
    /// The shard's slots.
    pub slots: Vec<SlotRange>,
    /// The newest protocol version that the node supports.
    pub protocol_version: ClusterVersion,
}

impl Topology {
    /// Creates the topology of a single-node cluster.
    pub fn single_node(joining: JoiningNode) -> Topology {
        let mut topology = Topology::default();
        topology.apply(1, &TopologyChange::AddNode(joining)).expect("an empty topology accepts any node");
        topology
    }

    /// Records a node's secret. A new node calls this on its initial single-node topology.
    pub fn set_secret(&mut self, node_id: &NodeId, secret: NodeSecret) {
        if let Some(node) = self.nodes.get_mut(node_id) {
            node.secret = secret;
        }
    }

    // ---- queries ----

    /// Returns the ID and the entry of a node's shard.
    pub fn shard_of(&self, node_id: &NodeId) -> Option<(ShardId, &Shard)> {
        let id = self.nodes.get(node_id)?.shard_id;
        Some((id, self.shards.get(&id)?))
    }

    /// Returns the node ID of a shard's primary.
    pub fn primary_of(&self, shard: ShardId) -> Option<&NodeId> {
        let shard = self.shards.get(&shard)?;
        shard.members.get(&shard.primary)
    }

    /// Returns the primary of the shard that owns `slot`.
    pub fn primary_of_slot(&self, slot: u16) -> Option<&NodeId> {
        self.primary_of(self.owner_of(slot)?)
    }

    /// Returns true if the node is the primary of its shard.
    pub fn is_primary(&self, node_id: &NodeId) -> bool {
        self.nodes
            .get(node_id)
            .is_some_and(|node| self.primary_of(node.shard_id).is_some_and(|primary| primary == node_id))
    }

    /// Returns the shard that owns `slot`, or `None` if the slot is unassigned.
    #[inline]
    pub fn owner_of(&self, slot: u16) -> Option<ShardId> {
        self.slot_owners[usize::from(slot)]
    }

    fn set_owner(&mut self, slot: u16, owner: Option<ShardId>) {
        self.slot_owners[usize::from(slot)] = owner;
    }

    /// Returns the slots of a shard.
    pub fn slot_ranges(&self, shard: ShardId) -> Vec<SlotRange> {
        to_ranges((0..SLOTS).filter(|slot| self.owner_of(*slot) == Some(shard)))
    }

    /// Returns true if a shard may delete its keys in `slot`, because another shard owns the slot and has all
    /// of those keys.
    pub fn can_trim_slot(&self, slot: u16, shard: ShardId) -> bool {
        let has_owner = self.owner_of(slot).is_some_and(|owner| owner != shard);
        has_owner && self.shards.get(&shard).is_some_and(|shard| shard.migrated_slots.contains(&slot))
    }

    /// Returns true if a shard is importing `slot` key by key (`CLUSTER SETSLOT IMPORTING`).
    pub fn is_importing(&self, slot: u16, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|shard| shard.importing.contains_key(&slot))
    }

    /// Returns true if `shard` owns a slot. Scans the slot table.
    pub fn has_slots(&self, shard: ShardId) -> bool {
        self.slot_owners.contains(&Some(shard))
    }

    /// Returns true if a shard may hold keys: it owns slots or is importing a slot key by key.
    pub(crate) fn may_have_keys(&self, shard: ShardId) -> bool {
        self.has_slots(shard) || self.shards.get(&shard).is_some_and(|shard| !shard.importing.is_empty())
    }

    /// Returns true if a shard can be dissolved: it holds no keys and is not the target of a migration.
    pub fn is_idle(&self, shard: ShardId) -> bool {
        !self.may_have_keys(shard)
            && self.active_migrations().all(|migration| migration.target.shard_id != shard)
    }

    /// Returns true if a shard's primary is missing or marked as failed.
    fn has_failed_primary(&self, shard: ShardId) -> bool {
        let primary = self.primary_of(shard).and_then(|node_id| self.nodes.get(node_id));
        primary.is_none_or(|node| node.failed)
    }

    /// Returns the number of slots whose primary is missing or marked as failed.
    pub fn failed_slot_count(&self) -> usize {
        let slots = self.shard_slots();
        slots.owners().filter(|shard| self.has_failed_primary(*shard)).map(|shard| slots.count(shard)).sum()
    }

    /// Returns the version whose features may be used. It never decreases.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Fails if the cluster version is below `required`.
    pub(crate) fn check_version(&self, required: ClusterVersion) -> Result<(), TopologyError> {
        let current = self.cluster_version;
        if current < required { Err(TopologyError::ClusterTooOld { current, required }) } else { Ok(()) }
    }

    // ---- changes ----

    /// Applies a change and sets the topology version to `version`.
    ///
    /// # Errors
    /// Returns the error for the client if the change is rejected. The version advances even then, but the
    /// rejected change has no effect. In a batch, the other changes still take effect.
    pub fn apply(&mut self, version: u64, change: &TopologyChange) -> Result<(), TopologyError> {
        let version = match change {
            // The config epochs of the incoming shards must not decrease.
            TopologyChange::MergeIn(incoming) => version.max(incoming.version.saturating_add(1)),
            _ => version,
        };
        let result = match &self.merging_into {
            Some(merge) if !is_allowed_while_merging(change) => {
                self.apply_while_merging(merge.clone(), change)
            }
            _ => self.apply_change(version, change),
        };
        if !self.migrations.is_empty() {
            self.reconcile_migrations();
        }
        self.version = version;
        result
    }

    /// Rejects a change during a merge, because the sealed topology that the other cluster receives would not
    /// include the change. The exception is `CLUSTER FORGET` of the contact node, which is the node of the
    /// other cluster that receives the merge requests. That command aborts the merge. An operator runs the
    /// command if the other cluster's decision will never arrive.
    fn apply_while_merging(
        &mut self,
        merge: PendingMerge,
        change: &TopologyChange,
    ) -> Result<(), TopologyError> {
        if !matches!(change, TopologyChange::ForgetNode(node_id) if *node_id == merge.contact.node_id) {
            return Err(TopologyError::Merging(merge.contact.node_id));
        }
        self.abort_merge(merge.id)
    }

    fn apply_change(&mut self, version: u64, change: &TopologyChange) -> Result<(), TopologyError> {
        self.check_mode_allows(change)?;
        match change {
            TopologyChange::Noop => Ok(()),
            TopologyChange::Batch(changes) => self.apply_batch(version, changes),
            TopologyChange::AddNode(joining) => self.add_node(version, joining),
            TopologyChange::AdmitNode(admission) => self.admit_node(version, admission),
            TopologyChange::JoinCluster { merge, target_rank } => self.join_cluster(merge, *target_rank),
            TopologyChange::MergeIn(incoming) => self.merge_in(version, incoming),
            TopologyChange::AbortMerge(id) => self.abort_merge(*id),
            TopologyChange::ForgetNode(node_id) => self.forget_node(node_id),
            TopologyChange::AddSlots { shard_id, slots } => self.add_slots(*shard_id, slots, &[]),
            TopologyChange::DelSlots { shard_id, slots } => self.del_slots(*shard_id, slots),
            TopologyChange::SetSlot { slot, node_id, state } => self.set_slot(*slot, node_id, state),
            TopologyChange::SetPrimary { shard_id, member_id, term } => {
                self.set_primary(version, *shard_id, *member_id, *term);
                Ok(())
            }
            TopologyChange::AddReplica { node_id, primary_id, member_id } => {
                self.add_replica(node_id, primary_id, *member_id)
            }
            TopologyChange::ForceNewShard { node_id, old_shard_id, new_shard_id, member_id } => {
                self.force_new_shard(version, node_id, *old_shard_id, *new_shard_id, *member_id)
            }
            TopologyChange::AddWitness { shard_id, node_id, member_id } => {
                self.add_witness(*shard_id, node_id, *member_id)
            }
            TopologyChange::RemoveWitness { shard_id, member_id } => {
                self.shards.entry(*shard_id).and_modify(|shard| drop(shard.witnesses.remove(member_id)));
                Ok(())
            }
            TopologyChange::ReplaceMember { shard_id, old_member_id, new_member_id } => {
                self.replace_member(*shard_id, *old_member_id, *new_member_id);
                Ok(())
            }
            TopologyChange::ReplaceMetaMember { old_member_id, new_member_id } => {
                self.replace_meta_member(*old_member_id, *new_member_id)
            }
            TopologyChange::SetZone { node_id, zone } => {
                self.node_mut(node_id).map(|node| node.zone.clone_from(zone))
            }
            TopologyChange::SetFailed { node_id, failed } => {
                self.node_mut(node_id).map(|node| node.failed = *failed)
            }
            TopologyChange::SetAddress { node_id, address } => {
                self.node_mut(node_id).map(|node| node.address.update(address))
            }
            TopologyChange::SetClientAddress { node_id, address } => {
                self.node_mut(node_id).map(|node| node.client_address.clone_from(address))
            }
            TopologyChange::SetNoFailover { node_id, no_failover } => {
                self.node_mut(node_id).map(|node| node.no_failover = *no_failover)
            }
            TopologyChange::StartMigrations(migrations) => self.start_migrations(migrations),
            TopologyChange::BeginImport(id) => self.begin_import(*id),
            TopologyChange::Cutover { migration_id, cutover, time } => {
                self.apply_cutover(*migration_id, *cutover, *time)
            }
            TopologyChange::NewCutoverAttempt { migration_id, attempt } => {
                self.start_cutover_attempt(*migration_id, *attempt)
            }
            TopologyChange::CancelMigrations { migration_ids, time } => {
                self.cancel_migrations(migration_ids, *time);
                Ok(())
            }
            TopologyChange::Define(change) => self.definitions.apply(change),
            TopologyChange::Libraries(change) => self.change_libraries(change),
            TopologyChange::Configure(change) => self.settings.apply(change),
            TopologyChange::RaiseVersion { version, nodes } => self.raise_version(*version, nodes),
        }
    }

    fn raise_version(&mut self, version: ClusterVersion, confirmed: &[NodeId]) -> Result<(), TopologyError> {
        if let Some(newcomer) = self.nodes.keys().find(|node_id| !confirmed.contains(node_id)) {
            return Err(TopologyError::NodeTooOld(newcomer.clone()));
        }
        self.cluster_version = self.cluster_version.max(version);
        Ok(())
    }

    fn set_primary(&mut self, version: u64, shard_id: ShardId, member_id: MemberId, term: Term) {
        if let Some(shard) = self.shards.get_mut(&shard_id)
            // Accept an older term from the recorded primary, because a shard restored from a backup
            // continues from an older term.
            && (term >= shard.term || member_id == shard.primary)
            && let Some(node_id) = shard.members.get(&member_id)
        {
            // Only the elected node proposes this change, so that node is running.
            if let Some(node) = self.nodes.get_mut(node_id) {
                node.failed = false;
            }
            if (shard.primary, shard.term) != (member_id, term) {
                shard.epoch = version;
            }
            shard.primary = member_id;
            shard.term = term;
        }
    }

    fn add_witness(&mut self, shard: ShardId, node_id: &NodeId, id: MemberId) -> Result<(), TopologyError> {
        let known = self.nodes.contains_key(node_id);
        let shard = self.shards.get_mut(&shard).filter(|_| known).ok_or(TopologyError::UnknownShard)?;
        shard.witnesses.insert(id, node_id.clone());
        Ok(())
    }

    fn replace_meta_member(&mut self, old: MemberId, new: MemberId) -> Result<(), TopologyError> {
        let node = self.nodes.values_mut().find(|node| node.meta_member_id == old);
        node.map(|node| node.meta_member_id = new).ok_or(TopologyError::NodeMoved)
    }

    fn replace_member(&mut self, shard: ShardId, old: MemberId, new: MemberId) {
        let Some(shard) = self.shards.get_mut(&shard).filter(|shard| shard.primary != old) else { return };
        for members in [&mut shard.members, &mut shard.witnesses] {
            if let Some(node_id) = members.remove(&old) {
                members.insert(new, node_id);
            }
        }
    }

    fn node_mut(&mut self, node_id: &NodeId) -> Result<&mut ClusterNode, TopologyError> {
        self.nodes.get_mut(node_id).ok_or_else(|| unknown_node_error(node_id))
    }

    fn add_node(&mut self, version: u64, joining: &JoiningNode) -> Result<(), TopologyError> {
        let JoiningNode { node_id, address, meta_member_id, shard_id, member_id, slots: ranges, .. } =
            joining;
        if let Some(node) = self.nodes.get_mut(node_id) {
            // A repeated join only updates the node.
            node.meta_member_id = *meta_member_id;
            node.address = address.clone();
            return Ok(());
        }
        if let Some(slot) = slots_in(ranges).find(|slot| self.owner_of(*slot).is_some()) {
            return Err(TopologyError::SlotOnBothNodes(slot));
        }
        if self.nodes.is_empty() {
            self.cluster_version = self.cluster_version.max(joining.protocol_version);
        }
        if joining.protocol_version < self.cluster_version {
            return Err(TopologyError::NodeTooOld(node_id.clone()));
        }
        let node = ClusterNode {
            address: address.clone(),
            client_address: ClientAddress::default(),
            meta_member_id: *meta_member_id,
            shard_id: *shard_id,
            failed: false,
            no_failover: false,
            zone: String::new(),
            joined_version: version,
            last_proposal_seq: 0,
            secret: NodeSecret::default(),
            machine: String::new(),
        };
        self.nodes.insert(node_id.clone(), node);
        let members = BTreeMap::from([(*member_id, node_id.clone())]);
        self.shards
            .insert(*shard_id, Shard { members, primary: *member_id, epoch: version, ..Shard::default() });
        for slot in slots_in(ranges) {
            self.set_owner(slot, Some(*shard_id));
        }
        self.forgotten.retain(|forgotten| forgotten != node_id);
        Ok(())
    }

    fn forget_node(&mut self, node_id: &NodeId) -> Result<(), TopologyError> {
        if self.forgotten.contains(node_id) {
            return Ok(());
        }
        let (id, shard) = self.shard_of(node_id).ok_or_else(|| unknown_node_error(node_id))?;
        let is_up = |member: &NodeId| self.nodes.get(member).is_some_and(|node| !node.failed);
        let has_successor = shard.members.values().any(|member| member != node_id && is_up(member));
        if is_up(node_id) && !has_successor && self.may_have_keys(id) {
            return Err(TopologyError::NodeHasSlots(node_id.clone()));
        }
        if shard.members.len() == 1 && self.may_have_keys(id) {
            // As in Redis, the slots of a lost primary become unassigned.
            self.del_slots(id, &self.slot_ranges(id))?;
        }
        self.leave_shard(node_id);
        for shard in self.shards.values_mut() {
            shard.witnesses.retain(|_, witness| witness != node_id);
        }
        self.nodes.remove(node_id);
        self.forgotten.push(node_id.clone());
        let surplus = self.forgotten.len().saturating_sub(MAX_FORGOTTEN_NODES);
        self.forgotten.drain(..surplus);
        Ok(())
    }

    fn leave_shard(&mut self, node_id: &NodeId) {
        let Some(id) = self.nodes.get(node_id).map(|node| node.shard_id) else { return };
        if let Some(shard) = self.shards.get_mut(&id) {
            shard.members.retain(|_, member| member != node_id);
            // If the removed node is the target of a key-by-key migration, another member of its shard
            // becomes the target. That shard has the keys that have already moved.
            let successor = shard.members.get(&shard.primary).or(shard.members.values().next()).cloned();
            match successor {
                Some(successor) => {
                    for to in self.migrating.values_mut().filter(|to| **to == *node_id) {
                        to.clone_from(&successor);
                    }
                }
                None => {
                    self.shards.remove(&id);
                    self.migrating.retain(|_, to| to != node_id);
                }
            }
        }
    }

    fn add_replica(
        &mut self,
        node_id: &NodeId,
        primary_id: &NodeId,
        member: MemberId,
    ) -> Result<(), TopologyError> {
        let (id, shard) = self.shard_of(node_id).ok_or_else(|| unknown_node_error(node_id))?;
        let to = self.nodes.get(primary_id).ok_or_else(|| unknown_node_error(primary_id))?.shard_id;
        if id == to {
            return Ok(());
        }
        if shard.members.len() == 1 && !self.is_idle(id) {
            return Err(TopologyError::NodeNotEmpty);
        }
        self.leave_shard(node_id);
        self.node_mut(node_id)?.shard_id = to;
        if let Some(shard) = self.shards.get_mut(&to) {
            shard.witnesses.retain(|_, witness| witness != node_id);
            shard.members.insert(member, node_id.clone());
        }
        Ok(())
    }

    /// Replaces a shard with a new one whose primary is `node_id`. The other data members get new member IDs,
    /// so they start with an empty log when they return. The witnesses are dropped.
    fn force_new_shard(
        &mut self,
        version: u64,
        node_id: &NodeId,
        old_shard_id: ShardId,
        new_shard_id: ShardId,
        member: MemberId,
    ) -> Result<(), TopologyError> {
        let is_member = self.nodes.get(node_id).is_some_and(|node| node.shard_id == old_shard_id);
        let old = self.shards.get(&old_shard_id).filter(|_| is_member).ok_or(TopologyError::NodeMoved)?;
        let seeded_from =
            old.members.iter().find(|(_, candidate)| *candidate == node_id).map(|(candidate, _)| *candidate);
        let migrated_slots = old.migrated_slots.clone();
        let others = old.members.values().filter(|other| *other != node_id);
        let new_ids = (1..).map(|i| MemberId(member.0.wrapping_add(2 * i)));
        let members = new_ids.zip(others.cloned()).chain([(member, node_id.clone())]).collect();
        // Reset the recorded term: the new group continues from this node's term, which may be older.
        let new = Shard {
            members,
            primary: member,
            epoch: version,
            seeded_from,
            migrated_slots,
            importing: old.importing.clone(),
            own_libraries: old.own_libraries.clone(),
            ..Shard::default()
        };
        self.shards.remove(&old_shard_id);
        for node in self.nodes.values_mut().filter(|node| node.shard_id == old_shard_id) {
            node.shard_id = new_shard_id;
        }
        for owner in self.slot_owners.iter_mut().filter(|owner| **owner == Some(old_shard_id)) {
            *owner = Some(new_shard_id);
        }
        self.shards.insert(new_shard_id, new);
        Ok(())
    }
}

/// Returns true for the changes that are still allowed while the topology is sealed for a merge.
fn is_allowed_while_merging(change: &TopologyChange) -> bool {
    matches!(
        change,
        TopologyChange::AbortMerge(_) | TopologyChange::SetPrimary { .. } | TopologyChange::SetFailed { .. }
    )
}

fn unknown_node_error(node_id: &NodeId) -> TopologyError {
    TopologyError::UnknownNode(node_id.clone())
}

/// Groups ascending slots into ranges.
pub(crate) fn to_ranges(slots: impl Iterator<Item = u16>) -> Vec<SlotRange> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some(range) if range.last + 1 == slot => range.last = slot,
            _ => ranges.push(SlotRange::new(slot, slot)),
        }
    }
    ranges
}

/// Returns all slots of the ranges, in order.
pub fn slots_in(ranges: &[SlotRange]) -> impl Iterator<Item = u16> + '_ {
    ranges.iter().flat_map(|range| range.slots())
}

#[cfg(any(test, feature = "test-util"))]
impl JoiningNode {
    /// Creates a test node with metadata member ID `n`, shard ID `10 * n` and shard member ID `100 * n`.
    /// The node has the first protocol version, so that a new version changes no test encoding.
    pub fn example(name: &str, n: u64, slots: Vec<SlotRange>) -> JoiningNode {
        let address = NodeAddress {
            host: "10.0.0.1".to_owned(),
            port: 7000,
            cluster_port: 50672,
            ..NodeAddress::default()
        };
        JoiningNode {
            node_id: name.into(),
            address,
            meta_member_id: MemberId(n),
            shard_id: ShardId::new(n * 10),
            member_id: MemberId(n * 100),
            slots,
            protocol_version: FIRST_VERSION,
        }
    }
}
