//! The plan for a new cluster. Every founder derives the same first topology from it, and starts its Raft
//! members with all founders as voters. The cluster thus tolerates failures from its first write on.

use super::{NodeProfile, Round, Settings};
use crate::ids::{ClusterId, GroupId, MemberId, NodeId, ShardId, SlotRange};
use crate::multi_raft::RecoveredMember;
use crate::raft_group::{MemberKind, MemberLog};
use crate::topology::{JoiningNode, Origin, Shard, Topology, TopologyChange};
use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::rng::Rng;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A proposed cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    cluster_id: ClusterId,
    settings: Settings,
    /// Ordered by node ID.
    founders: Vec<NodeProfile>,
}

impl Plan {
    /// Creates a plan for all responders of a round. `proposer` describes the node that ran the round.
    pub(super) fn new(
        cluster_id: ClusterId,
        proposer: &NodeProfile,
        settings: &Settings,
        round: &Round,
    ) -> Plan {
        let mut founders = Vec::new();
        for (node_id, peer) in &round.peers {
            let mut profile = peer.response.profile.clone();
            profile.address.host = peer.reachable_host().to_owned();
            founders.push(if *node_id == proposer.node_id { round.locate_prober(proposer) } else { profile });
        }
        Plan { cluster_id, settings: *settings, founders }
    }

    /// Returns the ID of the cluster that the plan creates.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the number of nodes that create the cluster.
    pub fn founder_count(&self) -> usize {
        self.founders.len()
    }

    /// Returns the founder whose RDB file becomes the first snapshot, if there is one.
    pub(crate) fn data_source(&self) -> Option<&NodeId> {
        self.founders.iter().find(|founder| founder.has_data).map(|founder| &founder.node_id)
    }

    /// Returns true if this plan describes exactly the responders of a round. Addresses are not compared,
    /// because the cluster corrects a changed address once it runs.
    pub(super) fn fits(&self, settings: &Settings, round: &Round) -> bool {
        let planned = self.founders.iter().map(|founder| (&founder.node_id, founder.has_data));
        let found = round.peers.iter().map(|(node_id, peer)| (node_id, peer.response.profile.has_data));
        self.settings == *settings && planned.eq(found)
    }

    pub(super) fn has_majority_in(&self, round: &Round) -> bool {
        let present = self.founders.iter().filter(|founder| round.peers.contains_key(&founder.node_id));
        2 * present.count() > self.founders.len()
    }

    /// Returns the founders of each shard, with the shard's intended primary first. The founders are sorted
    /// by zone and host, and then assigned to the shards in turn. Shard 0 takes its first founder as the
    /// primary, shard 1 its second, and so on, which spreads the primaries over the zones.
    fn shard_members(&self) -> Vec<Vec<&NodeProfile>> {
        let mut founders: Vec<&NodeProfile> = self.founders.iter().collect();
        founders.sort_by_key(|founder| (&founder.zone, &founder.address.host, founder.address.port));
        let count = self.settings.shards.min(founders.len());
        let members_of = |index: usize| {
            let mut members: Vec<&NodeProfile> =
                founders.iter().copied().skip(index).step_by(count).collect();
            let primary = index % members.len();
            members.rotate_left(primary);
            members
        };
        (0..count).map(members_of).collect()
    }

    /// Returns the cluster's first topology, with all slots, replicas and witnesses assigned.
    pub fn topology(&self) -> Topology {
        let mut rng = Rng::from_seed(self.cluster_id.0);
        // Assign member IDs in ascending order, so that the intended primary has the lowest ID in its shard.
        // The voter with the lowest ID tends to win the first election.
        let mut last_member_id = MemberId((rng.next_u64() >> 1) | 1);
        let mut next_member_id = || {
            last_member_id = MemberId(last_member_id.0 + 2);
            last_member_id
        };
        let (mode, origin) = (self.settings.mode, Origin::Founded(self.cluster_id));
        let mut topology = Topology { mode, origin, ..Topology::default() };
        let shards = self.shard_members();
        let first_slot = |index: usize| (usize::from(SLOTS) * index / shards.len()) as u16;
        for (index, members) in shards.iter().enumerate() {
            let range = SlotRange::new(first_slot(index), first_slot(index + 1) - 1);
            for (position, founder) in members.iter().enumerate() {
                let (node_id, member_id) = (founder.node_id.clone(), next_member_id());
                let joining = JoiningNode {
                    node_id: node_id.clone(),
                    address: founder.address.clone(),
                    meta_member_id: MemberId::random(&mut rng),
                    shard_id: ShardId::random(&mut rng),
                    member_id,
                    slots: Vec::from_iter((position == 0).then_some(range)),
                    protocol_version: self.settings.protocol_version,
                };
                apply(&mut topology, &TopologyChange::AddNode(joining));
                topology.describe_node(&node_id, founder.details());
                let primary_id = members[0].node_id.clone();
                apply(&mut topology, &TopologyChange::AddReplica { node_id, primary_id, member_id });
            }
        }
        while let Some(change) = topology.next_placement_change(next_member_id()) {
            apply(&mut topology, &change);
        }
        topology
    }

    /// Returns the Raft members with which a founder starts. `rdb_path` is the path of the first snapshot's
    /// file, and is used only on the [`Plan::data_source`].
    ///
    /// The data member is last in the result. Once that member is on disk, the node counts as a member of the
    /// cluster.
    ///
    /// # Panics
    /// Panics if the node is not a founder.
    pub fn members(&self, node_id: &NodeId, rdb_path: Bytes) -> Vec<RecoveredMember> {
        self.members_in(&self.topology(), node_id, rdb_path)
    }

    /// Like [`Plan::members`], for a caller that already has the plan's topology.
    pub fn members_in(&self, topology: &Topology, node_id: &NodeId, rdb_path: Bytes) -> Vec<RecoveredMember> {
        let voters = topology.meta_voters();
        let all = topology.nodes.values().map(|node| node.meta_member_id);
        let mut log = first_log(&voters, topology.encode().into());
        Arc::make_mut(&mut log.snapshot).conf_state.learners =
            all.filter(|id| !voters.contains(id)).map(|id| id.0).collect();
        let (group_id, member_id) = (GroupId::INITIAL_META, topology.nodes[node_id].meta_member_id);
        let mut members = vec![RecoveredMember { group_id, member_id, kind: MemberKind::Meta, log }];
        for kind in [MemberKind::Witness, MemberKind::Data] {
            for (shard_id, shard) in &topology.shards {
                let listed = if kind == MemberKind::Data { &shard.members } else { &shard.witnesses };
                for (&member_id, _) in listed.iter().filter(|(_, listed)| *listed == node_id) {
                    let log = self.first_shard_log(shard, node_id, &rdb_path);
                    members.push(RecoveredMember { group_id: shard_id.group_id(), member_id, kind, log });
                }
            }
        }
        members
    }

    /// Returns the first log of a data member or witness. If the cluster starts from an RDB file, only the
    /// founder with that file gets a log. That founder is thus the only possible leader, and cannot commit
    /// anything before a majority has received its snapshot.
    fn first_shard_log(&self, shard: &Shard, node_id: &NodeId, rdb_path: &Bytes) -> MemberLog {
        let voters: Vec<MemberId> = shard.members.keys().chain(shard.witnesses.keys()).copied().collect();
        match self.data_source() {
            None => first_log(&voters, Bytes::new()),
            Some(source) if source == node_id => first_log(&voters, rdb_path.clone()),
            Some(_) => MemberLog::default(),
        }
    }
}

fn apply(topology: &mut Topology, change: &TopologyChange) {
    topology.apply(1, change).expect("the founders and their slots are distinct");
}

fn first_log(voters: &[MemberId], data: Bytes) -> MemberLog {
    let mut log = MemberLog::bootstrap(voters);
    Arc::make_mut(&mut log.snapshot).data = data;
    log
}
