//! The cluster topology: nodes, shards and slot ownership.
//!
//! [`Topology`] is the state machine of the metadata Raft group. Every node applies the same
//! [`TopologyChange`]s in the same order, so applying a change must be deterministic, including its error.

pub mod codec;
pub mod merge;
pub mod slot_migration;
#[cfg(test)]
mod tests;

use aikv_sys::util::hash_slot::SLOTS;
use slot_migration::{Cutover, SlotMigration};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of voters in the metadata group. All other nodes are learners.
const MAX_META_VOTERS: usize = 5;
/// Number of forgotten node IDs to remember, so that repeating `CLUSTER FORGET` succeeds.
const MAX_FORGOTTEN_NODES: usize = 100;

/// A node ID: 40 hexadecimal digits, as in Redis Cluster.
pub type NodeId = String;

/// The network addresses that a node announces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// Returns the TLS or the plaintext client port, falling back to the other if that one is disabled.
    pub fn port_for(&self, tls: bool) -> u16 {
        let (preferred, other) = if tls { (self.tls_port, self.port) } else { (self.port, self.tls_port) };
        if preferred > 0 { preferred } else { other }
    }
}

/// A node's entry in the topology.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterNode {
    pub address: NodeAddress,
    /// The node's member ID in the metadata group.
    pub meta_member_id: u64,
    pub shard_id: u64,
    /// The metadata leader has had no sign of the node for `cluster-node-timeout` (the `fail` flag).
    pub failed: bool,
    /// The node becomes primary only on `CLUSTER FAILOVER` (`cluster-replica-no-failover`).
    pub no_failover: bool,
    /// The topology version at which the node joined.
    pub joined_version: u64,
    /// Sequence number of the node's last applied proposal, used to ignore retries.
    pub last_proposal_seq: u64,
}

/// A primary and its replicas. Each shard is one Raft group whose group ID is the shard ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shard {
    /// Nodes that hold the shard's data, by member ID.
    pub members: BTreeMap<u64, NodeId>,
    /// Nodes that vote and store the Raft log but hold no data, by member ID.
    pub witnesses: BTreeMap<u64, NodeId>,
    /// Member ID of the primary.
    pub primary: u64,
    /// The Raft term in which the primary was elected.
    pub term: u64,
    /// The topology version at which `primary` or `term` last changed. Reported as the config epoch.
    pub epoch: u64,
    /// After a forced takeover, the member of the old shard whose log seeded this shard. Otherwise 0.
    pub seeded_from: u64,
    /// Slots whose keys all exist on another shard, so that this shard may delete its leftover copies. Keys
    /// of any other slot that the shard does not own are kept until an operator moves them.
    pub migrated_slots: BTreeSet<u16>,
}

impl Shard {
    /// Returns the node that hosts a data member or witness.
    pub fn node_of(&self, id: u64) -> Option<&NodeId> {
        self.members.get(&id).or_else(|| self.witnesses.get(&id))
    }
}

/// The nodes, shards and slot assignments of the cluster, replicated by the metadata Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Sequence number of the last change that was applied or rejected.
    pub version: u64,
    /// All nodes, by node ID.
    pub nodes: BTreeMap<NodeId, ClusterNode>,
    /// All shards, by shard ID.
    pub shards: BTreeMap<u64, Shard>,
    /// The owning shard ID, indexed by slot. 0 means unassigned.
    pub slot_owners: Vec<u64>,
    /// Slots in `CLUSTER SETSLOT MIGRATING` state, with the target node.
    pub migrating: BTreeMap<u16, NodeId>,
    /// Slots in `CLUSTER SETSLOT IMPORTING` state, with the target node and the source node.
    pub importing: BTreeMap<u16, (NodeId, NodeId)>,
    /// Atomic slot migrations that are in progress or have recently finished.
    pub migrations: Vec<SlotMigration>,
    /// Recently forgotten nodes, oldest first.
    pub forgotten: Vec<NodeId>,
    /// Set once this cluster has committed to merging into another one. The topology is then frozen.
    pub merging_into: Option<JoinTarget>,
}

impl Default for Topology {
    fn default() -> Topology {
        Topology {
            version: 0,
            nodes: BTreeMap::new(),
            shards: BTreeMap::new(),
            slot_owners: vec![0; SLOTS as usize],
            migrating: BTreeMap::new(),
            importing: BTreeMap::new(),
            migrations: Vec::new(),
            forgotten: Vec::new(),
            merging_into: None,
        }
    }
}

/// The secret and a contact node of a cluster that this node is about to join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinTarget {
    /// The shared secret of that cluster.
    pub cluster_secret: String,
    /// ID of the contact node.
    pub node_id: NodeId,
    /// Host of the contact node.
    pub host: String,
    /// Cluster port of the contact node.
    pub cluster_port: u16,
}

/// The state that a single node contributes when it joins a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoiningNode {
    pub node_id: NodeId,
    pub address: NodeAddress,
    /// The member ID that the node will have in the metadata group.
    pub meta_member_id: u64,
    /// The ID of the node's single-member shard, and its member ID in that shard.
    pub shard: (u64, u64),
    /// The shard's slots, as inclusive ranges.
    pub slots: Vec<(u16, u16)>,
}

/// The subcommand of `CLUSTER SETSLOT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// `MIGRATING`: the slot moves key by key to the given node.
    Migrating(NodeId),
    /// `IMPORTING`: the slot arrives key by key from the given node.
    Importing(NodeId),
    /// `NODE`: assigns the slot to the given node's shard.
    Owner(NodeId),
    /// `STABLE`: clears the migrating and importing states.
    Stable,
}

/// One entry of the metadata Raft log. Slot lists are inclusive ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopologyChange {
    /// Adds a single node with its shard and slots.
    AddNode(JoiningNode),
    /// First step of a cluster merge: adds all nodes and shards of the incoming topology.
    MergeIn(Box<Topology>),
    /// `(target, checksum)`. Second step of a merge: commits this cluster to joining `target`. Rejected
    /// unless `checksum` still matches this topology, which proves that the target has an up-to-date copy.
    JoinCluster(JoinTarget, u64),
    /// Removes a node (`CLUSTER FORGET`).
    ForgetNode(NodeId),
    /// `(shard_id, slots)`: assigns unassigned slots to a shard (`CLUSTER ADDSLOTS`).
    AddSlots(u64, Vec<(u16, u16)>),
    /// `(shard_id, slots)`: unassigns slots of a shard (`CLUSTER DELSLOTS`).
    DelSlots(u64, Vec<(u16, u16)>),
    /// `(slot, node_id, state)`: `CLUSTER SETSLOT`, as executed on `node_id`.
    SetSlot(u16, NodeId, SlotState),
    /// `(shard_id, member_id, term)`: records the primary that a shard elected.
    SetPrimary(u64, u64, u64),
    /// `(node_id, primary_node_id, member_id)`: moves a node into the shard of another node, under a new
    /// member ID (`CLUSTER REPLICATE`).
    AddReplica(NodeId, NodeId, u64),
    /// `(node_id, old_shard_id, (new_shard_id, member_id))`: replaces a shard that lost its quorum with a new
    /// shard, seeded from the log of `node_id` (`CLUSTER FAILOVER TAKEOVER`).
    ForceNewShard(NodeId, u64, (u64, u64)),
    /// `(shard_id, node_id, member_id)`: makes a node a witness of a shard.
    AddWitness(u64, NodeId, u64),
    /// `(shard_id, member_id)`: removes a witness.
    RemoveWitness(u64, u64),
    /// `(shard_id, old_member_id, new_member_id)`: re-adds a replica or witness with a new ID and an empty
    /// log.
    ReplaceMember(u64, u64, u64),
    /// `(node_id, failed)`: sets or clears a node's `fail` flag.
    SetFailed(NodeId, bool),
    /// `(node_id, address)`: updates a node's address.
    SetAddress(NodeId, NodeAddress),
    /// `(node_id, no_failover)`: updates a node's `cluster-replica-no-failover` setting.
    SetNoFailover(NodeId, bool),
    /// Starts atomic slot migrations, either all of them or none.
    StartMigrations(Vec<SlotMigration>),
    /// `(migration_id)`: records that the target starts importing. Its keys in these slots are from now on
    /// copies that may be deleted if the migration fails.
    BeginImport(u64),
    /// `(migration_id, cutover, unix_ms)`: switches ownership of the migration's slots to the target.
    Cutover(u64, Cutover, i64),
    /// `(migration_id, attempt)`: invalidates all earlier cutover attempts.
    NewCutoverAttempt(u64, u64),
    /// `(migration_ids, unix_ms)`: cancels migrations. Their slots stay with the source.
    CancelMigrations(Vec<u64>, i64),
}

impl TopologyChange {
    /// A change without effect, used as a read barrier: once its result arrives, the local topology includes
    /// every change that was committed before it was proposed.
    pub const NOOP: TopologyChange = TopologyChange::RemoveWitness(0, 0);
}

/// The reason for rejecting a change, as a RESP error text that starts with the error code.
pub type TopologyError = String;

impl Topology {
    /// Creates the topology of a single-node cluster.
    pub fn single_node(joining: JoiningNode) -> Topology {
        let mut topology = Topology::default();
        topology.apply(1, &TopologyChange::AddNode(joining)).expect("an empty topology accepts any node");
        topology
    }

    // ---- queries ----

    /// Returns the ID and the entry of a node's shard.
    pub fn shard_of(&self, node_id: &str) -> Option<(u64, &Shard)> {
        let id = self.nodes.get(node_id)?.shard_id;
        Some((id, self.shards.get(&id)?))
    }

    /// Returns the node ID of a shard's primary.
    pub fn primary_of(&self, shard: u64) -> Option<&NodeId> {
        let shard = self.shards.get(&shard)?;
        shard.members.get(&shard.primary)
    }

    /// Returns true if the node is the primary of its shard.
    pub fn is_primary(&self, node_id: &str) -> bool {
        self.nodes
            .get(node_id)
            .is_some_and(|node| self.primary_of(node.shard_id).is_some_and(|primary| primary == node_id))
    }

    /// Returns the slots of a shard as inclusive ranges.
    pub fn slot_ranges(&self, shard: u64) -> Vec<(u16, u16)> {
        ranges((0..SLOTS).filter(|slot| self.slot_owners[usize::from(*slot)] == shard))
    }

    /// Returns true if a shard may delete its keys in `slot`, because another shard owns the slot and has all
    /// of those keys.
    pub fn can_trim_slot(&self, slot: u16, shard: u64) -> bool {
        let has_owner = ![shard, 0].contains(&self.slot_owners[usize::from(slot)]);
        has_owner && self.shards.get(&shard).is_some_and(|shard| shard.migrated_slots.contains(&slot))
    }

    /// Returns true if a shard is importing `slot` key by key (`CLUSTER SETSLOT IMPORTING`).
    pub fn is_importing(&self, slot: u16, shard: u64) -> bool {
        let importer = self.importing.get(&slot).and_then(|(importer, _)| self.nodes.get(importer));
        importer.is_some_and(|node| node.shard_id == shard)
    }

    pub fn has_slots(&self, shard: u64) -> bool {
        self.slot_owners.contains(&shard)
    }

    /// Returns true if a shard may hold keys: it owns slots or is importing some key by key.
    pub fn may_have_keys(&self, shard: u64) -> bool {
        self.has_slots(shard) || self.importing.keys().any(|slot| self.is_importing(*slot, shard))
    }

    /// Returns true if a shard can be dissolved: it holds no keys and is not the target of a migration.
    pub fn is_idle(&self, shard: u64) -> bool {
        !self.may_have_keys(shard) && self.active_migrations().all(|migration| migration.target.0 != shard)
    }

    /// Returns the number of slots whose primary is missing or marked as failed.
    pub fn failed_slot_count(&self) -> usize {
        let is_down = |shard: &u64| {
            let primary = self.primary_of(*shard).and_then(|node_id| self.nodes.get(node_id));
            primary.is_none_or(|node| node.failed)
        };
        let down: Vec<u64> = self.shards.keys().copied().filter(is_down).collect();
        if down.is_empty() { 0 } else { self.slot_owners.iter().filter(|owner| down.contains(owner)).count() }
    }

    /// Returns the member IDs that should vote in the metadata group.
    ///
    /// The count is odd and at most [`MAX_META_VOTERS`]. Healthy nodes come first, then one node per host
    /// before a second node of any host, then the oldest nodes. A smaller count is chosen if that keeps any
    /// single host from holding a majority.
    pub fn meta_voters(&self) -> Vec<u64> {
        let mut nodes: Vec<&ClusterNode> = self.nodes.values().collect();
        nodes.sort_by_key(|node| (node.failed, node.joined_version, node.meta_member_id));
        let mut nodes_per_host: BTreeMap<&str, usize> = BTreeMap::new();
        let mut rank = |node: &ClusterNode, host| {
            let nth = nodes_per_host.entry(host).or_default();
            *nth += 1;
            (node.failed, *nth, node.meta_member_id)
        };
        let mut ranked: Vec<_> = nodes.iter().map(|node| rank(node, &node.address.host)).collect();
        ranked.sort_by_key(|(failed, nth, _)| (*failed, *nth));
        let is_spread = |count: &usize| ranked[..*count].iter().all(|(_, nth, _)| 2 * nth < *count);
        let mut counts =
            (1..=ranked.len().min(MAX_META_VOTERS)).rev().filter(|count| !count.is_multiple_of(2));
        let count = counts.clone().find(is_spread).or_else(|| counts.next()).unwrap_or(0);
        ranked[..count].iter().map(|(_, _, member)| *member).collect()
    }

    // ---- changes ----

    /// Applies a change and sets the topology version to `version`.
    ///
    /// # Errors
    /// Returns the error for the client if the change is rejected. The version advances even then, but the
    /// change has no effect.
    pub fn apply(&mut self, version: u64, change: &TopologyChange) -> Result<(), TopologyError> {
        let result = if self.merging_into.is_some() && !is_allowed_while_merging(change) {
            // The target cluster has already copied this topology and would miss the change.
            Err("TRYAGAIN The cluster is merging into another cluster".to_owned())
        } else {
            self.apply_change(version, change)
        };
        if !self.migrations.is_empty() {
            self.reconcile_migrations();
        }
        self.version = version;
        result
    }

    fn apply_change(&mut self, version: u64, change: &TopologyChange) -> Result<(), TopologyError> {
        match change {
            TopologyChange::AddNode(joining) => self.add_node(version, joining),
            TopologyChange::MergeIn(incoming) => self.merge_in(version, incoming),
            TopologyChange::JoinCluster(target, checksum) => self.join_cluster(target, *checksum),
            TopologyChange::ForgetNode(node_id) => self.forget_node(node_id),
            TopologyChange::AddSlots(shard, ranges) => self.add_slots(*shard, ranges),
            TopologyChange::DelSlots(shard, ranges) => {
                if let Some(slot) = slots(ranges).find(|slot| self.slot_owners[*slot] != *shard) {
                    return Err(format!("ERR Slot {slot} is already unassigned"));
                }
                slots(ranges).for_each(|slot| self.slot_owners[slot] = 0);
                self.clear_slot_states(ranges);
                Ok(())
            }
            TopologyChange::SetSlot(slot, node_id, state) => self.set_slot(*slot, node_id, state),
            TopologyChange::SetPrimary(shard, member, term) => {
                if let Some(shard) = self.shards.get_mut(shard)
                    // A shard restored from a backup continues from an older term.
                    && (*term >= shard.term || *member == shard.primary)
                    && shard.members.contains_key(member)
                {
                    if (shard.primary, shard.term) != (*member, *term) {
                        shard.epoch = version;
                    }
                    (shard.primary, shard.term) = (*member, *term);
                }
                Ok(())
            }
            TopologyChange::AddReplica(node_id, primary_id, member) => {
                self.add_replica(node_id, primary_id, *member)
            }
            TopologyChange::ForceNewShard(node_id, old_shard_id, new) => {
                self.force_new_shard(version, node_id, *old_shard_id, *new)
            }
            TopologyChange::AddWitness(shard, node_id, member) => {
                let known = self.nodes.contains_key(node_id);
                let shard = self.shards.get_mut(shard).filter(|_| known).ok_or("ERR Unknown shard")?;
                shard.witnesses.insert(*member, node_id.clone());
                Ok(())
            }
            TopologyChange::RemoveWitness(shard, member) => {
                if let Some(shard) = self.shards.get_mut(shard) {
                    shard.witnesses.remove(member);
                }
                Ok(())
            }
            TopologyChange::ReplaceMember(shard, old, new) => {
                self.replace_member(*shard, *old, *new);
                Ok(())
            }
            TopologyChange::SetFailed(node_id, failed) => {
                self.node_mut(node_id).map(|node| node.failed = *failed)
            }
            TopologyChange::SetAddress(node_id, address) => {
                self.node_mut(node_id)?.address = address.clone();
                Ok(())
            }
            TopologyChange::SetNoFailover(node_id, no_failover) => {
                self.node_mut(node_id).map(|node| node.no_failover = *no_failover)
            }
            TopologyChange::StartMigrations(migrations) => self.start_migrations(migrations),
            TopologyChange::BeginImport(id) => self.begin_import(*id),
            TopologyChange::Cutover(id, cutover, unix_ms) => self.apply_cutover(*id, *cutover, *unix_ms),
            TopologyChange::NewCutoverAttempt(id, attempt) => self.start_cutover_attempt(*id, *attempt),
            TopologyChange::CancelMigrations(ids, unix_ms) => {
                self.cancel_migrations(ids, *unix_ms);
                Ok(())
            }
        }
    }

    fn add_slots(&mut self, shard: u64, ranges: &[(u16, u16)]) -> Result<(), TopologyError> {
        if !self.shards.contains_key(&shard) {
            return Err("ERR The node has moved to another shard".to_owned());
        }
        if let Some(slot) = slots(ranges).find(|slot| self.slot_owners[*slot] != 0) {
            return Err(format!("ERR Slot {slot} is already busy"));
        }
        slots(ranges).for_each(|slot| self.slot_owners[slot] = shard);
        self.clear_slot_states(ranges);
        slots(ranges).for_each(|slot| self.set_migrated(slot as u16, shard, false));
        Ok(())
    }

    /// Records whether another shard has all the keys that this shard may hold in `slot`.
    pub(super) fn set_migrated(&mut self, slot: u16, shard: u64, is_migrated: bool) {
        let Some(shard) = self.shards.get_mut(&shard) else { return };
        let _known =
            if is_migrated { shard.migrated_slots.insert(slot) } else { shard.migrated_slots.remove(&slot) };
    }

    /// Clears the migrating and importing states of the given slots.
    fn clear_slot_states(&mut self, ranges: &[(u16, u16)]) {
        for slot in slots(ranges) {
            self.importing.remove(&(slot as u16));
            self.migrating.remove(&(slot as u16));
        }
    }

    fn replace_member(&mut self, shard: u64, old: u64, new: u64) {
        let Some(shard) = self.shards.get_mut(&shard).filter(|shard| shard.primary != old) else { return };
        for members in [&mut shard.members, &mut shard.witnesses] {
            members.remove(&old).into_iter().for_each(|node_id| drop(members.insert(new, node_id)));
        }
    }

    fn node_mut(&mut self, node_id: &str) -> Result<&mut ClusterNode, TopologyError> {
        self.nodes.get_mut(node_id).ok_or_else(|| unknown_node_error(node_id))
    }

    fn add_node(&mut self, version: u64, joining: &JoiningNode) -> Result<(), TopologyError> {
        let JoiningNode { node_id, address, meta_member_id, shard: (shard, member_id), slots: ranges } =
            joining;
        if let Some(node) = self.nodes.get_mut(node_id) {
            // A repeated join only updates the node.
            (node.meta_member_id, node.address) = (*meta_member_id, address.clone());
            return Ok(());
        }
        if let Some(slot) = slots(ranges).find(|slot| self.slot_owners[*slot] != 0) {
            return Err(format!(
                "ERR Slot {slot} is assigned on both nodes; delete it from one of them first"
            ));
        }
        let node = ClusterNode {
            address: address.clone(),
            meta_member_id: *meta_member_id,
            shard_id: *shard,
            joined_version: version,
            ..ClusterNode::default()
        };
        self.nodes.insert(node_id.clone(), node);
        let members = BTreeMap::from([(*member_id, node_id.clone())]);
        self.shards
            .insert(*shard, Shard { members, primary: *member_id, epoch: version, ..Shard::default() });
        slots(ranges).for_each(|slot| self.slot_owners[slot] = *shard);
        self.forgotten.retain(|forgotten| forgotten != node_id);
        Ok(())
    }

    fn forget_node(&mut self, node_id: &NodeId) -> Result<(), TopologyError> {
        if self.forgotten.contains(node_id) {
            return Ok(());
        }
        let (id, shard) = self.shard_of(node_id).ok_or_else(|| unknown_node_error(node_id))?;
        if shard.members.len() == 1 && self.may_have_keys(id) {
            return Err("ERR The node still has slots; move them to other nodes first".to_owned());
        }
        self.leave_shard(node_id);
        for shard in self.shards.values_mut() {
            shard.witnesses.retain(|_, witness| witness != node_id);
        }
        self.nodes.remove(node_id);
        self.migrating.retain(|_, to| to != node_id);
        self.importing.retain(|_, (importer, from)| importer != node_id && from != node_id);
        self.forgotten.push(node_id.clone());
        let surplus = self.forgotten.len().saturating_sub(MAX_FORGOTTEN_NODES);
        self.forgotten.drain(..surplus);
        Ok(())
    }

    fn leave_shard(&mut self, node_id: &str) {
        let Some(id) = self.nodes.get(node_id).map(|node| node.shard_id) else { return };
        if let Some(shard) = self.shards.get_mut(&id) {
            shard.members.retain(|_, member| member != node_id);
            if shard.members.is_empty() {
                self.shards.remove(&id);
            }
        }
    }

    fn add_replica(
        &mut self,
        node_id: &NodeId,
        primary_id: &NodeId,
        member: u64,
    ) -> Result<(), TopologyError> {
        let (id, shard) = self.shard_of(node_id).ok_or_else(|| unknown_node_error(node_id))?;
        let to = self.nodes.get(primary_id).ok_or_else(|| unknown_node_error(primary_id))?.shard_id;
        if id == to {
            return Ok(());
        }
        if shard.members.len() == 1 && !self.is_idle(id) {
            return Err("ERR To set a master the node must be empty and without assigned slots.".to_owned());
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
        old_shard_id: u64,
        (id, member): (u64, u64),
    ) -> Result<(), TopologyError> {
        let is_member = self.nodes.get(node_id).is_some_and(|node| node.shard_id == old_shard_id);
        let old = self
            .shards
            .get(&old_shard_id)
            .filter(|_| is_member)
            .ok_or("ERR The node has moved to another shard")?;
        let seeded_from = old
            .members
            .iter()
            .find(|(_, candidate)| *candidate == node_id)
            .map_or(0, |(candidate, _)| *candidate);
        let migrated_slots = old.migrated_slots.clone();
        let others = old.members.values().filter(|other| *other != node_id);
        let new_ids = (1..).map(|i| member.wrapping_add(2 * i));
        let members = new_ids.zip(others.cloned()).chain([(member, node_id.clone())]).collect();
        // Reset the recorded term: the new group continues from this node's term, which may be older.
        let new = Shard {
            members,
            primary: member,
            epoch: version,
            seeded_from,
            migrated_slots,
            ..Shard::default()
        };
        self.shards.remove(&old_shard_id);
        self.nodes
            .values_mut()
            .filter(|node| node.shard_id == old_shard_id)
            .for_each(|node| node.shard_id = id);
        self.slot_owners.iter_mut().filter(|owner| **owner == old_shard_id).for_each(|owner| *owner = id);
        self.shards.insert(id, new);
        Ok(())
    }

    fn set_slot(&mut self, slot: u16, node_id: &NodeId, state: &SlotState) -> Result<(), TopologyError> {
        let local_shard = self.nodes.get(node_id).ok_or_else(|| unknown_node_error(node_id))?.shard_id;
        let owner = self.slot_owners[slot as usize];
        let shard_id_of = |other: &NodeId| {
            self.nodes.get(other).map(|node| node.shard_id).ok_or_else(|| unknown_node_error(other))
        };
        let starts_migration = matches!(state, SlotState::Migrating(_) | SlotState::Importing(_));
        if starts_migration && self.active_migrations().any(|migration| migration.contains(slot)) {
            return Err(format!("ERR Slot {slot} is already being migrated"));
        }
        match state {
            SlotState::Migrating(to) => {
                if owner != local_shard {
                    return Err(format!("ERR I'm not the owner of hash slot {slot}"));
                }
                if to == node_id {
                    // Redis accepts a migration to the node itself, and some tools send one. Nothing has to
                    // move.
                    return Ok(());
                }
                if shard_id_of(to)? == local_shard {
                    return Err("ERR Target node is not a master".to_owned());
                }
                self.migrating.insert(slot, to.clone());
            }
            SlotState::Importing(from) => {
                if owner == local_shard {
                    return Err(format!("ERR I'm already the owner of hash slot {slot}"));
                }
                shard_id_of(from)?;
                self.importing.insert(slot, (node_id.clone(), from.clone()));
                // The imported keys will exist only on this shard.
                self.set_migrated(slot, local_shard, false);
            }
            SlotState::Owner(new) => {
                let new = shard_id_of(new)?;
                self.slot_owners[slot as usize] = new;
                if owner != new {
                    self.set_migrated(slot, owner, true);
                    self.set_migrated(slot, new, false);
                    self.migrating.remove(&slot);
                    self.importing.remove(&slot);
                }
            }
            SlotState::Stable => {
                self.migrating.remove(&slot);
                self.importing.remove(&slot);
            }
        }
        Ok(())
    }

    /// Returns the next automatic witness change, if one is needed. A shard with an even number of data
    /// voters gets one witness, so that it keeps a quorum when half of them fail. `new_member_id` is the ID
    /// for a new witness.
    pub fn next_placement_change(&self, new_member_id: u64) -> Option<TopologyChange> {
        for (id, shard) in &self.shards {
            // Of several witnesses, keep the one that is healthy and shares its host with the fewest data
            // members.
            let colocated = self.colocated_members(shard);
            let rank = |(member, node_id): (&u64, &NodeId)| {
                (self.is_failed(node_id), self.nodes.get(node_id).map(&colocated), *member)
            };
            let mut witnesses: Vec<_> = shard.witnesses.iter().map(rank).collect();
            witnesses.sort_unstable();
            if let Some((_, _, member)) = witnesses.get(usize::from(self.needs_witness(shard))) {
                return Some(TopologyChange::RemoveWitness(*id, *member));
            }
            if let Some(node_id) = self.next_witness(shard) {
                return Some(TopologyChange::AddWitness(*id, node_id.clone(), new_member_id));
            }
        }
        None
    }

    /// Returns true if a node is unknown or marked as failed.
    fn is_failed(&self, node_id: &str) -> bool {
        self.nodes.get(node_id).is_none_or(|node| node.failed)
    }

    /// Returns the data members of a shard that should vote: all healthy ones, but at least two. Failed
    /// members become learners, so that the remaining voters can tolerate another failure.
    pub fn data_voters(&self, shard: &Shard) -> Vec<u64> {
        let mut members: Vec<_> =
            shard.members.iter().map(|(id, node_id)| (self.is_failed(node_id), *id)).collect();
        members.sort_unstable();
        let healthy = members.iter().filter(|(failed, _)| !failed).count();
        members.into_iter().take(healthy.max(2)).map(|(_, id)| id).collect()
    }

    /// Returns true if the number of data voters is even, so that neither half has a majority.
    fn needs_witness(&self, shard: &Shard) -> bool {
        self.data_voters(shard).len().is_multiple_of(2)
    }

    /// Returns a function that counts the shard's data members on the same host as a given node.
    fn colocated_members(&self, shard: &Shard) -> impl Fn(&ClusterNode) -> usize {
        let members = shard.members.values().filter_map(|node_id| self.nodes.get(node_id));
        let hosts: Vec<&String> = members.map(|node| &node.address.host).collect();
        move |node| hosts.iter().filter(|host| **host == &node.address.host).count()
    }

    /// Returns the node to add as witness, if the shard needs one and has none, has a failed one, or has one
    /// for which a node with fewer colocated data members is available.
    ///
    /// This runs for every shard four times per second, so it must be cheap for a shard with a well-placed
    /// witness.
    pub fn next_witness(&self, shard: &Shard) -> Option<&NodeId> {
        if !self.needs_witness(shard) {
            return None;
        }
        let (colocated, witnesses) = (self.colocated_members(shard), || shard.witnesses.values());
        let is_other =
            |node_id: &NodeId| !shard.members.values().chain(witnesses()).any(|other| other == node_id);
        let candidates = || self.nodes.iter().filter(|(node_id, node)| !node.failed && is_other(node_id));
        let worst = witnesses().filter_map(|node_id| self.nodes.get(node_id)).map(&colocated).max();
        let is_best = |worst| worst == 0 || !candidates().any(|(_, node)| colocated(node) < worst);
        // A new witness can start voting only when all data members are up to date, so do not replace a
        // working one while a member is down.
        let can_replace = !shard.members.values().any(|node_id| self.is_failed(node_id));
        let all_healthy = !witnesses().any(|node_id| self.is_failed(node_id));
        if all_healthy && worst.is_some_and(|worst| !can_replace || is_best(worst)) {
            return None;
        }
        let mut witness_counts = BTreeMap::<&NodeId, usize>::new();
        let all = self.shards.values().flat_map(|shard| shard.witnesses.values());
        all.for_each(|node_id| *witness_counts.entry(node_id).or_default() += 1);
        let best = candidates()
            .min_by_key(|(node_id, node)| (colocated(node), witness_counts.get(node_id).copied(), *node_id));
        best.map(|(node_id, _)| node_id)
    }
}

/// Returns true for the changes that are still allowed while the topology is frozen for a merge.
fn is_allowed_while_merging(change: &TopologyChange) -> bool {
    matches!(
        change,
        TopologyChange::JoinCluster(..) | TopologyChange::SetPrimary(..) | TopologyChange::SetFailed(..)
    )
}

fn unknown_node_error(node_id: &str) -> TopologyError {
    format!("ERR Unknown node {node_id}")
}

/// Groups ascending slots into inclusive ranges.
pub(super) fn ranges(slots: impl Iterator<Item = u16>) -> Vec<(u16, u16)> {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == slot => *last = slot,
            _ => ranges.push((slot, slot)),
        }
    }
    ranges
}

fn slots(ranges: &[(u16, u16)]) -> impl Iterator<Item = usize> + '_ {
    ranges.iter().flat_map(|(first, last)| usize::from(*first)..=usize::from(*last))
}

#[cfg(any(test, feature = "test-util"))]
impl JoiningNode {
    /// Creates a test node with metadata member ID `n`, shard ID `10 * n` and shard member ID `100 * n`.
    pub fn example(node_id: &str, n: u64, slots: Vec<(u16, u16)>) -> JoiningNode {
        let address = NodeAddress {
            host: "10.0.0.1".to_owned(),
            port: 7000,
            cluster_port: 50672,
            ..NodeAddress::default()
        };
        JoiningNode {
            node_id: node_id.to_owned(),
            address,
            meta_member_id: n,
            shard: (n * 10, n * 100),
            slots,
        }
    }
}
