//! Merging two clusters, which is also how a single node joins one. Shard groups are not affected.
//!
//! 1. The cluster with the lower [`MergeRank`] commits `JoinCluster`. This seals its topology, so the
//!    cluster takes part in only one merge at a time. A cluster waits only for a cluster with a higher rank,
//!    and ranks only grow, so clusters never wait for each other in a cycle.
//! 2. The nodes of the sealed cluster send their topology to one node of the other cluster, the *contact
//!    node*. The other cluster commits `MergeIn`. That entry decides the merge once and for all.
//! 3. If the merge is accepted, each node of the sealed cluster switches to the other cluster's metadata
//!    group once that group's leader reaches the node. The nodes wait for that leader without a time limit.
//!    If the merge is rejected, the sealed cluster commits `AbortMerge`.

use super::libraries::LibraryChange;
use super::settings::{MergeSide, SharedSettings};
use super::{Origin, Topology, TopologyError};
use crate::ids::{MemberId, MergeId, NodeId};
use serde::{Deserialize, Serialize};

/// Number of decided merges to remember, so that a delayed copy of a request has no effect.
const MAX_DECIDED_MERGES: usize = 100;

/// The secret that other nodes must know to connect to a node. `CLUSTER RESET` replaces it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSecret {
    /// Empty if the node has the same secret as all other nodes of its cluster.
    pub value: String,
    /// The node's incarnation when it created its single-node cluster. The incarnation is a number that
    /// increases with every start of the node. If two topologies list the same node ID with different
    /// incarnations, the entry with the lower one dates from before a `CLUSTER RESET SOFT`.
    pub incarnation: u64,
}

impl std::fmt::Debug for NodeSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeSecret({})", self.incarnation)
    }
}

/// Everything needed to connect to a node that may not be in the topology.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeContact {
    /// The ID that `CLUSTER MYID` returns on the node.
    pub node_id: NodeId,
    /// The node's IP address or host name.
    pub host: String,
    /// The port for node-to-node traffic.
    pub cluster_port: u16,
    /// The secret that other nodes need to connect to the node.
    pub secret: NodeSecret,
}

/// This cluster's commitment to merge into another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMerge {
    /// Distinguishes this merge from other attempts.
    pub id: MergeId,
    /// A node of the other cluster.
    pub contact: NodeContact,
}

/// Decides the direction of a merge: the cluster with the higher rank absorbs the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MergeRank {
    pub(crate) nodes: usize,
    /// A random number that breaks ties.
    pub(crate) first_member: MemberId,
}

impl Topology {
    /// Returns the rank with which this cluster enters a merge.
    pub fn merge_rank(&self) -> MergeRank {
        let first_member = self.nodes.values().next().map(|node| node.meta_member_id).unwrap_or_default();
        MergeRank { nodes: self.nodes.len(), first_member }
    }

    /// Returns how to connect to a node of this cluster, or to the contact node of a pending merge.
    pub fn contact(&self, node_id: &str) -> Option<NodeContact> {
        if let Some(merge) = self.merging_into.as_ref().filter(|merge| *merge.contact.node_id == *node_id) {
            return Some(merge.contact.clone());
        }
        let node = self.nodes.get(node_id)?;
        let (host, cluster_port) = (node.address.host.clone(), node.address.cluster_port);
        Some(NodeContact { node_id: node_id.into(), host, cluster_port, secret: node.secret.clone() })
    }

    /// Returns true if both topologies list the node with the same secret. Different secrets mean that the
    /// node was reset after the older entry was made.
    pub(crate) fn has_same_node(&self, other: &Topology, node_id: &NodeId) -> bool {
        let entries = self.nodes.get(node_id).zip(other.nodes.get(node_id));
        entries.is_some_and(|(mine, theirs)| mine.secret == theirs.secret)
    }

    /// Returns true if the two topologies have a node in common, and thus a common history.
    pub(crate) fn shares_node_with(&self, other: &Topology) -> bool {
        self.nodes.keys().any(|node_id| self.has_same_node(other, node_id))
    }

    /// Checks that the two clusters can merge, in either direction.
    ///
    /// # Errors
    /// Fails if the cluster versions or modes differ, both clusters own the same slot, or their
    /// definitions, libraries or settings conflict.
    pub(crate) fn check_merge(&self, other: &Topology) -> Result<(), TopologyError> {
        self.merged_with(other, self.version).map(drop)
    }

    /// Commits this cluster to merging into another cluster. `target_rank` is the other cluster's rank at the
    /// time when the merge was proposed.
    pub(super) fn join_cluster(
        &mut self,
        merge: &PendingMerge,
        target_rank: MergeRank,
    ) -> Result<(), TopologyError> {
        let contact = self.nodes.get(&merge.contact.node_id);
        if self.merge_rank() >= target_rank || contact.is_some_and(|node| node.secret == merge.contact.secret)
        {
            return Err(TopologyError::ChangedDuringMerge);
        }
        self.merging_into = Some(merge.clone());
        Ok(())
    }

    pub(super) fn abort_merge(&mut self, id: MergeId) -> Result<(), TopologyError> {
        self.merging_into.take_if(|merge| merge.id == id).map(drop).ok_or(TopologyError::ChangedDuringMerge)
    }

    /// Decides the merge of the sealed topology `incoming`. A rejection is recorded too, so that a delayed
    /// copy of the request cannot succeed after the other cluster has unsealed its topology.
    pub(super) fn merge_in(&mut self, version: u64, incoming: &Topology) -> Result<(), TopologyError> {
        let undecided =
            incoming.merging_into.as_ref().filter(|merge| !self.decided_merges.contains(&merge.id));
        let merge = undecided.ok_or(TopologyError::ChangedDuringMerge)?;
        if let Ok(merged) = self.merged_with(incoming, version) {
            *self = merged;
        }
        self.decided_merges.push(merge.id);
        let surplus = self.decided_merges.len().saturating_sub(MAX_DECIDED_MERGES);
        self.decided_merges.drain(..surplus);
        Ok(())
    }

    fn merged_with(&self, incoming: &Topology, version: u64) -> Result<Topology, TopologyError> {
        if self.shares_node_with(incoming) {
            return Err(TopologyError::ChangedDuringMerge);
        }
        // The nodes of each cluster must support the protocol version of the other cluster, because the other
        // cluster may already use the features of that version.
        incoming.check_version(self.cluster_version)?;
        self.check_version(incoming.cluster_version)?;
        let mut merged = self.without_reset_nodes(incoming)?;
        let (incoming_side, incoming) = (incoming.merge_side(), incoming.without_reset_nodes(self)?);
        merged.check_mode_allows_merge(&incoming)?;
        merged.settings = SharedSettings::merge(self.merge_side(), incoming_side)?;
        merged.change_libraries(&LibraryChange::Append(incoming.libraries)).map_err(|error| match error {
            TopologyError::LibraryExists(name) | TopologyError::FunctionExists(name) => {
                TopologyError::DefinitionInBothClusters(name)
            }
            other => other,
        })?;
        for (slot, (local, other)) in (0..).zip(merged.slot_owners.iter_mut().zip(&incoming.slot_owners)) {
            if local.is_some() && other.is_some() {
                return Err(TopologyError::SlotInBothClusters(slot));
            }
            *local = local.or(*other);
        }
        for (node_id, mut node) in incoming.nodes {
            node.meta_member_id = node.meta_member_id.successor();
            node.joined_version = version;
            merged.nodes.insert(node_id, node);
        }
        for (shard_id, mut shard) in incoming.shards {
            shard.epoch = version;
            merged.shards.insert(shard_id, shard);
        }
        merged.definitions.merge(incoming.definitions)?;
        if merged.origin == Origin::Manual {
            merged.origin = incoming.origin;
        }
        merged.migrating.extend(incoming.migrating);
        merged.migrations.extend(incoming.migrations);
        // Keep the incoming cluster's record of decided merges. A third cluster that tried to merge into the
        // incoming cluster may still be waiting for the decision, and will request it from one of the
        // incoming nodes.
        merged.decided_merges.extend(incoming.decided_merges);
        merged.forgotten.retain(|node_id| !merged.nodes.contains_key(node_id));
        Ok(merged)
    }

    fn merge_side(&self) -> MergeSide<'_> {
        MergeSide { settings: &self.settings, is_single_node: self.nodes.len() == 1 }
    }

    /// Returns a copy without the nodes that were reset and now belong to `other`. A node that was reset has
    /// no data. If it was the only member of its shard, that shard's slots become unassigned.
    fn without_reset_nodes(&self, other: &Topology) -> Result<Topology, TopologyError> {
        let mut topology = self.clone();
        for (node_id, node) in &self.nodes {
            if other.nodes.get(node_id).is_none_or(|new| new.secret.incarnation < node.secret.incarnation) {
                continue;
            }
            topology.node_mut(node_id)?.failed = true;
            topology.forget_node(node_id)?;
        }
        Ok(topology)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ShardId, SlotRange};
    use crate::meet::{Introduction, MeetStep};
    use crate::topology::{JoiningNode, TopologyChange};

    fn single(name: &str, n: u64, slots: &[SlotRange]) -> Topology {
        let mut topology = Topology::single_node(JoiningNode::example(name, n, slots.to_vec()));
        topology.set_secret(&name.into(), NodeSecret { value: format!("secret {n}"), incarnation: n });
        topology
    }

    fn apply(topology: &mut Topology, change: TopologyChange) -> Result<(), TopologyError> {
        topology.apply(topology.version + 1, &change)
    }

    fn join(id: u64, target: &Topology) -> TopologyChange {
        let contact = target.contact(target.nodes.keys().next().expect("a node")).expect("a contact");
        let merge = PendingMerge { id: MergeId(id), contact };
        TopologyChange::JoinCluster { merge, target_rank: target.merge_rank() }
    }

    /// Runs both steps of a merge, and returns the second.
    fn merge(id: u64, source: &mut Topology, target: &mut Topology) -> TopologyChange {
        assert_eq!(apply(source, join(id, target)), Ok(()));
        let change = TopologyChange::MergeIn(Box::new(source.clone()));
        assert_eq!(apply(target, change.clone()), Ok(()));
        change
    }

    #[test]
    fn merge_adds_nodes_and_slots_once() {
        let mut source = single("a", 1, &[SlotRange::new(0, 9)]);
        let mut target = single("b", 2, &[SlotRange::new(10, 19)]);
        source.version = 50;
        let request = merge(7, &mut source, &mut target);
        assert_eq!(target.slot_ranges(ShardId::new(10)), [SlotRange::new(0, 9)]);
        assert!(target.nodes["a"].meta_member_id.succeeds(source.nodes["a"].meta_member_id));
        assert!(target.version > source.version, "config epochs must not decrease");
        target.slot_owners.fill(None);
        assert_eq!(apply(&mut target, TopologyChange::ForgetNode("a".into())), Ok(()));
        assert_eq!(apply(&mut target, request), Err(TopologyError::ChangedDuringMerge));
        assert_eq!(target.nodes.len(), 1, "a delayed request must not add the node again");
    }

    #[test]
    fn cluster_commits_to_one_merge_toward_a_higher_rank() {
        let (low, mut middle, high) = (single("a", 1, &[]), single("b", 2, &[]), single("c", 3, &[]));
        assert_eq!(apply(&mut middle, join(1, &low)), Err(TopologyError::ChangedDuringMerge));
        assert_eq!(apply(&mut middle, join(2, &high)), Ok(()));
        let merging = Err(TopologyError::Merging("c".into()));
        assert_eq!(apply(&mut middle, join(3, &single("d", 4, &[]))), merging);
        assert!(apply(&mut middle, TopologyChange::AbortMerge(MergeId(1))).is_err());
        assert_eq!(apply(&mut middle, TopologyChange::Noop), merging);
        assert_eq!(apply(&mut middle, TopologyChange::ForgetNode("c".into())), Ok(()));
        assert_eq!(middle.merging_into, None);
    }

    #[test]
    fn rejected_merge_stays_rejected() {
        let slot = [SlotRange::new(5, 5)];
        let (mut source, mut target) = (single("a", 1, &slot), single("b", 2, &slot));
        assert_eq!(source.check_merge(&target), Err(TopologyError::SlotInBothClusters(5)));
        let request = merge(7, &mut source, &mut target);
        target.slot_owners.fill(None);
        assert_eq!(apply(&mut target, request), Err(TopologyError::ChangedDuringMerge));
        assert_eq!((target.nodes.len(), &target.decided_merges[..]), (1, &[MergeId(7)][..]));
    }

    #[test]
    fn reset_node_replaces_its_old_entry() {
        let mut target = single("b", 2, &[]);
        merge(1, &mut single("a", 1, &[SlotRange::new(0, 9)]), &mut target);
        merge(2, &mut single("a", 5, &[SlotRange::new(9, 9)]), &mut target);
        assert_eq!(target.shards.keys().copied().collect::<Vec<_>>(), [20, 50].map(ShardId::new));
        assert_eq!((target.owner_of(0), target.owner_of(9)), (None, Some(ShardId::new(50))));
        assert!(target.forgotten.is_empty());
    }

    #[test]
    fn meet_ignores_a_removal_from_before_the_merge() {
        let introduce = |name: &str, topology: &Topology| Introduction {
            node_id: name.into(),
            topology: topology.clone(),
            has_quorum: true,
            running_nodes: Vec::new(),
            receiver_host: String::new(),
        };
        let (mut source, mut target) = (single("a", 1, &[]), single("b", 2, &[]));
        source.forgotten.extend([NodeId::from("b")]);
        let outdated = introduce("a", &source);
        merge(7, &mut source, &mut target);
        let merged = introduce("b", &target);
        assert_eq!(
            [outdated.next_step(&merged).ok(), merged.next_step(&outdated).ok()],
            [Some(MeetStep::Wait); 2]
        );
    }
}
