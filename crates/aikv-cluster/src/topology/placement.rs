//! Placement of voters and witnesses: which nodes vote in the metadata group and in each shard, so that a
//! quorum survives the loss of one host where possible.

use super::{ClusterNode, Shard, Topology, TopologyChange};
use crate::ids::{MemberId, NodeId};
use std::collections::BTreeMap;

/// Maximum number of voters in the metadata group. All other nodes are learners.
const MAX_META_VOTERS: usize = 5;

impl Topology {
    /// Returns the member IDs that should vote in the metadata group.
    ///
    /// The count is odd and at most [`MAX_META_VOTERS`]. Healthy nodes are preferred. Among those, every host
    /// gets one voter before any host gets a second. Remaining ties go to the oldest node. A smaller count is
    /// chosen if that keeps any single host from holding a majority.
    pub fn meta_voters(&self) -> Vec<MemberId> {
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

    /// Returns the next automatic witness change, if one is needed. A shard with an even number of data
    /// voters gets one witness, so that it keeps a quorum when half of them fail. `new_member_id` is the ID
    /// for a new witness.
    pub fn next_placement_change(&self, new_member_id: MemberId) -> Option<TopologyChange> {
        for (id, shard) in &self.shards {
            // Of several witnesses, keep the one that is healthy and shares its host with the fewest data
            // members.
            let colocated = self.colocated_members(shard);
            let rank = |(member, node_id): (&MemberId, &NodeId)| {
                (self.is_failed(node_id), self.nodes.get(node_id).map(&colocated), *member)
            };
            let mut witnesses: Vec<_> = shard.witnesses.iter().map(rank).collect();
            witnesses.sort_unstable();
            if let Some((_, _, member)) = witnesses.get(usize::from(self.needs_witness(shard))) {
                return Some(TopologyChange::RemoveWitness { shard_id: *id, member_id: *member });
            }
            if let Some(node_id) = self.next_witness(shard) {
                return Some(TopologyChange::AddWitness {
                    shard_id: *id,
                    node_id: node_id.clone(),
                    member_id: new_member_id,
                });
            }
        }
        None
    }

    /// Returns true if a node is unknown or marked as failed.
    fn is_failed(&self, node_id: &NodeId) -> bool {
        self.nodes.get(node_id).is_none_or(|node| node.failed)
    }

    /// Returns the data members of a shard that should vote: all healthy ones, but at least two. Failed
    /// members become learners, so that the remaining voters can tolerate another failure.
    pub fn data_voters(&self, shard: &Shard) -> Vec<MemberId> {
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

    /// Returns the node to add as witness, if the shard needs a witness and has none. Also returns a node if
    /// the current witness should be replaced: either that witness has failed, or another node shares its
    /// host with fewer of the shard's data members.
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
