//! The identity of a cluster, and the topology change that admits a new node. The new node has discovered the
//! cluster through the addresses in `cluster-seeds`. The discovery protocol is in [`crate::formation`].

use super::merge::NodeSecret;
use super::{ClusterNode, JoiningNode, Shard, Topology, TopologyError};
use crate::ids::{ClusterId, MemberId, NodeId};
use aikv_sys::util::checksum::crc64;
use serde::{Deserialize, Serialize};

/// How a cluster came to exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    /// An operator built the cluster with commands, and no node has joined through `cluster-seeds`.
    #[default]
    Manual,
    Founded(ClusterId),
    /// This is the provisional topology of a node that has been admitted to the given cluster.
    Joining(ClusterId),
}

/// The fields of a [`ClusterNode`] that a [`JoiningNode`] lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeDetails {
    pub(crate) machine: String,
    pub(crate) zone: String,
    pub(crate) secret: NodeSecret,
}

/// The contents of [`super::TopologyChange::AdmitNode`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The new node, with a shard of its own. The node keeps that shard only if the cluster has unassigned
    /// slots or too few shards, and `predecessor` is `None`. Otherwise the node becomes a replica.
    pub(crate) node: JoiningNode,
    pub(crate) details: NodeDetails,
    /// The node's member ID if it becomes a replica in an existing shard.
    pub(crate) replica_member_id: MemberId,
    /// The ID that this node had before it lost its disk.
    pub(crate) predecessor: Option<NodeId>,
    /// The value of [`Topology::last_joined_version`] when `predecessor` was determined. The admission is
    /// rejected if that value has changed since.
    pub(crate) last_joined_version: u64,
    /// The node's `cluster-shards`, if fewer shards than that own slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) grow_to_shards: Option<usize>,
}

impl Topology {
    /// Returns the unique ID of this cluster. In a cluster that was built with commands, the ID is derived
    /// from the lowest node ID. The ID becomes permanent when the first node joins through `cluster-seeds`.
    pub fn cluster_id(&self) -> ClusterId {
        match self.origin {
            Origin::Founded(id) | Origin::Joining(id) => id,
            Origin::Manual => ClusterId(self.nodes.keys().next().map_or(0, |id| crc64(id.as_bytes()))),
        }
    }

    /// Returns true if this node has been admitted to a cluster, but does not have its topology yet.
    pub fn is_provisional(&self) -> bool {
        matches!(self.origin, Origin::Joining(_))
    }

    /// Returns the topology version at which the newest node joined.
    pub(crate) fn last_joined_version(&self) -> u64 {
        self.nodes.values().map(|node| node.joined_version).max().unwrap_or(0)
    }

    /// Returns true if the node is the only data member of a shard that may have keys.
    pub(crate) fn has_only_copy(&self, node_id: &NodeId) -> bool {
        self.shard_of(node_id).is_some_and(|(id, shard)| shard.members.len() == 1 && self.may_have_keys(id))
    }

    /// Completes the entry of a node that has just been added.
    pub(crate) fn describe_node(&mut self, node_id: &NodeId, details: NodeDetails) {
        if let Some(node) = self.nodes.get_mut(node_id) {
            NodeDetails { machine: node.machine, zone: node.zone, secret: node.secret } = details;
        }
    }

    pub(super) fn admit_node(&mut self, version: u64, admission: &Admission) -> Result<(), TopologyError> {
        let Admission { node, details, replica_member_id, predecessor, last_joined_version, .. } = admission;
        let node_id = &node.node_id;
        let is_replaceable = |old: &NodeId| self.nodes.contains_key(old) && !self.has_only_copy(old);
        if self.nodes.contains_key(node_id)
            || self.forgotten.contains(node_id)
            || *last_joined_version != self.last_joined_version()
            || !predecessor.as_ref().is_none_or(is_replaceable)
        {
            return Err(TopologyError::OutdatedAdmission);
        }
        let cluster_id = self.cluster_id();
        let neighbor = predecessor.clone().or_else(|| self.member_of_weakest_shard(admission));
        self.add_node(version, node)?;
        self.origin = Origin::Founded(cluster_id);
        self.describe_node(node_id, details.clone());
        if let Some(neighbor) = &neighbor {
            self.add_replica(node_id, neighbor, *replica_member_id)?;
        }
        predecessor.as_ref().map_or(Ok(()), |old| self.forget_node(old))
    }

    /// Returns a member of the shard that most needs another replica, which is the shard with the fewest
    /// healthy members. Ties go to the shard with the fewest members in the new node's zone. Remaining ties
    /// go to the shard with the fewest members on the new node's host. Returns `None` if a slot is
    /// unassigned, because the operator then needs a primary for that slot. A growing cluster first gets its
    /// missing shards, and then its shards without slots get replicas too.
    fn member_of_weakest_shard(&self, admission: &Admission) -> Option<NodeId> {
        let Admission { node, details, grow_to_shards, .. } = admission;
        if self.slot_owners.contains(&None) || grow_to_shards.is_some_and(|count| self.shards.len() < count) {
            return None;
        }
        let strength = |shard: &&Shard| {
            let members = || shard.members.values().filter_map(|node_id| self.nodes.get(node_id));
            let count = |is_counted: &dyn Fn(&ClusterNode) -> bool| {
                members().filter(|member| !member.failed && is_counted(member)).count()
            };
            let in_zone = count(&|member| member.zone == details.zone);
            (count(&|_| true), in_zone, count(&|member| member.address.host == node.address.host))
        };
        let in_use = self.shards.iter().filter(|(id, _)| grow_to_shards.is_some() || self.has_slots(**id));
        in_use.map(|(_, shard)| shard).min_by_key(strength)?.members.values().next().cloned()
    }
}
