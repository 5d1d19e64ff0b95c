//! Checks whether the cluster can do without a node, before `CLUSTER FORGET`, `RESET`, `REPLICATE` or
//! `SHUTDOWN SAFE`.
//!
//! The reports can be two seconds old. A removal that passes wrongly still keeps the quorum, because a leader
//! removes no voter that its group needs (`RaftGroup::reconcile_membership`).

use super::{ClusterHealth, GroupHealth, MemberHealth, group_name, node_name};
use crate::ids::{GroupId, NodeId};
use crate::topology::Topology;

/// How a node leaves its Raft groups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The groups remove the node, so their quorums shrink.
    Removal,
    /// The node stops or deletes its logs, and still counts as a voter.
    Loss,
}

/// The reason why a node must stay.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DepartureError {
    /// The other voters of the group, with the named node excluded, are no quorum.
    #[error("Without node {0}, {group} would have no quorum", group = group_name(*.1))]
    Quorum(String, GroupId),
    /// No data member of the shard but the named node is available.
    #[error("Node {0} has the only available copy of the keys of {group}", group = group_name(*.1))]
    LastCopy(String, GroupId),
}

/// A refusal that FORCE overrides. `Display` gives the RESP error text.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    /// The cluster needs the node.
    #[error("ERR {0}. Restart or forget the unavailable nodes first (see CLUSTER RAFT), or add FORCE")]
    Needed(#[from] DepartureError),
    /// The topology no longer lists the node, but a Raft group could not remove it.
    #[error(
        "ERR This node is leaving its cluster, but the other nodes still need its vote. Restart or forget \
         the unavailable nodes (see CLUSTER RAFT) and repeat the command, or add FORCE"
    )]
    VoteInUse,
}

impl GroupHealth {
    /// Returns true if the group has a quorum, and would have none after the departure. A sole voter is never
    /// removed before it has a successor.
    fn needs_vote_of(&self, topology: &Topology, node_id: &NodeId, departure: Departure) -> bool {
        let stays =
            |voter: &&MemberHealth| voter.node_id != *node_id && topology.nodes.contains_key(&voter.node_id);
        let remaining = match departure {
            Departure::Removal => self.voters().filter(stays).count(),
            Departure::Loss => self.voters().count(),
        };
        self.voters().any(|voter| stays(&voter))
            && self.available_voters().any(|voter| voter.node_id == *node_id)
            && self.available_voters().count() >= self.quorum()
            && self.available_voters().filter(|voter| stays(voter) && !voter.is_stopping).count()
                <= remaining / 2
    }
}

impl ClusterHealth {
    /// Checks the metadata group, and each shard that may have keys.
    ///
    /// # Errors
    /// Fails if the departure of `node_id` would destroy a quorum.
    pub fn check_quorums(
        &self,
        topology: &Topology,
        node_id: &NodeId,
        departure: Departure,
    ) -> Result<(), DepartureError> {
        let is_lost = |(id, group): &(&GroupId, &GroupHealth)| {
            group.needs_vote_of(topology, node_id, departure)
                && id.shard_id().is_none_or(|shard_id| topology.may_have_keys(shard_id))
        };
        match self.groups.iter().find(is_lost) {
            Some((id, _)) => Err(DepartureError::Quorum(node_name(topology, node_id), *id)),
            None => Ok(()),
        }
    }

    /// Checks the copies of a node's keys. The topology itself protects a shard with only one data member.
    ///
    /// # Errors
    /// Fails if `node_id` is the only available one of several data members.
    pub fn check_copies(&self, topology: &Topology, node_id: &NodeId) -> Result<(), DepartureError> {
        let Some((id, shard)) = topology.shard_of(node_id) else { return Ok(()) };
        let members = self.groups.get(&id.group_id()).into_iter().flat_map(|group| &group.members);
        let copies = members.filter(|member| member.is_voter && member.is_applying());
        if shard.members.len() > 1
            && topology.may_have_keys(id)
            && copies.map(|copy| &copy.node_id).eq([node_id])
        {
            return Err(DepartureError::LastCopy(node_name(topology, node_id), id.group_id()));
        }
        Ok(())
    }
}
