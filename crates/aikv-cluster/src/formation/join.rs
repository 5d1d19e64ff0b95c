//! How an empty node enters an existing cluster.
//!
//! 1. A member proposes [`TopologyChange::AdmitNode`], which adds the node. If the node has lost its disk and
//!    returned with a new ID, the change also removes its old topology entry, the *predecessor*.
//! 2. When the node learns that the change is committed, it starts a provisional cluster that contains only
//!    itself.
//! 3. The metadata leader contacts the node, which follows that leader as it would after a merge. In each
//!    group, the node catches up as a learner before it takes over its predecessor's vote.

use super::{JoinRequest, JoinStatus, NodeProfile, NodeState, ProbeRequest, Settings, WaitReason};
use crate::ids::{ClusterId, ClusterVersion, MemberId, NodeId, ShardId};
use crate::multi_raft::{RecoveredMember, bootstrap_members};
use crate::topology::{Admission, ClusterNode, JoiningNode, NodeDetails, Origin, Topology, TopologyChange};
use aikv_sys::util::checksum::crc64;
use aikv_sys::util::rng::Rng;

/// How long a new node waits for a possible predecessor to stop. The wait applies if the topology lists a
/// node with the new node's host name but another address. If the listed node still sends health reports
/// after this time, it is a different node and not the predecessor. The health reports of a dead node time
/// out much sooner, even on an overloaded member.
const NAMESAKE_WAIT_MS: u64 = 30_000;

/// A member's view of its cluster.
#[derive(Clone, Copy)]
pub struct Membership<'a> {
    /// The ID of this node.
    pub node_id: &'a NodeId,
    /// The topology that this node has applied.
    pub topology: &'a Topology,
    /// The member is in contact with a leader of its metadata group.
    pub has_leader: bool,
    /// The nodes that have sent the member a health report in the last few seconds.
    pub running_nodes: &'a [NodeId],
}

/// A member's reaction to a probe.
pub struct JoinDecision {
    /// The state to report to the prober.
    pub state: NodeState,
    /// A change that the member must propose.
    pub proposal: Option<TopologyChange>,
}

/// How closely a node in the topology resembles a new node. Every variant also requires equal ports. The
/// variants are ordered from the weakest match to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resemblance {
    Address,
    Machine,
    MachineAndAddress,
}

impl Membership<'_> {
    /// Answers a probe, and decides whether to propose the prober's admission.
    pub fn respond(&self, request: &ProbeRequest) -> JoinDecision {
        let cluster_id = self.topology.cluster_id();
        let has_quorum = self.has_leader && !self.topology.is_provisional();
        let mut proposal = None;
        let join = request.join.as_ref().filter(|_| has_quorum).map(|join| {
            if self.topology.nodes.contains_key(&join.profile.node_id) {
                return JoinStatus::Admitted;
            }
            match self.admission(join) {
                Ok(change) => {
                    proposal = Some(change).filter(|_| join.sponsor == *self.node_id);
                    JoinStatus::Waiting(WaitReason::Admission(cluster_id))
                }
                Err(reason) => JoinStatus::Waiting(reason),
            }
        });
        JoinDecision { state: NodeState::Member { cluster_id, has_quorum, join }, proposal }
    }

    fn admission(&self, join: &JoinRequest) -> Result<TopologyChange, WaitReason> {
        let topology = self.topology;
        if topology.forgotten.contains(&join.profile.node_id) {
            return Err(WaitReason::Forgotten);
        }
        if join.protocol_version < topology.cluster_version() {
            return Err(WaitReason::TooOld);
        }
        let predecessor = self.find_predecessor(join)?;
        if let Some(node_id) = predecessor.filter(|node_id| topology.has_only_copy(node_id)) {
            return Err(WaitReason::OnlyCopyLost(node_id.clone()));
        }
        let ids = FirstIds::of(&join.profile, join.protocol_version);
        let meta_member_id = ids.provisional.meta_member_id.successor();
        let shards = topology.shard_slots().owners().len();
        Ok(TopologyChange::AdmitNode(Box::new(Admission {
            node: JoiningNode { meta_member_id, ..ids.provisional },
            details: join.profile.details(),
            replica_member_id: ids.replica_member_id,
            predecessor: predecessor.cloned(),
            last_joined_version: topology.last_joined_version(),
            grow_to_shards: (shards < join.shards).then_some(join.shards),
        })))
    }

    /// Returns the new node's predecessor: the topology entry that the node had before it lost its disk.
    /// Returns `None` if the new node replaces no entry.
    fn find_predecessor(&self, join: &JoinRequest) -> Result<Option<&NodeId>, WaitReason> {
        let is_running = |node_id: &NodeId| node_id == self.node_id || self.running_nodes.contains(node_id);
        let nodes = self.topology.nodes.iter().filter(|(node_id, _)| !join.responders.contains(*node_id));
        let candidates = nodes.filter_map(|(node_id, node)| {
            let resemblance = resemblance(node, &join.profile)?;
            if resemblance == Resemblance::Machine
                && is_running(node_id)
                && join.waited_ms >= NAMESAKE_WAIT_MS
            {
                return None;
            }
            // If only the address matches, wait until the listed node is marked as failed. The listed node
            // may just be restarting, and another machine may have received its address in the meantime.
            let needs_fail_flag = resemblance == Resemblance::Address && !node.machine.is_empty();
            let is_gone = !is_running(node_id) && (node.failed || !needs_fail_flag);
            Some((resemblance, is_gone, node_id))
        });
        match candidates.max() {
            Some((_, false, node_id)) => Err(WaitReason::Predecessor(node_id.clone())),
            best => Ok(best.map(|(_, _, node_id)| node_id)),
        }
    }
}

fn resemblance(old: &ClusterNode, new: &NodeProfile) -> Option<Resemblance> {
    let is_same_machine = !old.machine.is_empty() && old.machine == new.machine;
    match (is_same_machine, old.address.host == new.address.host) {
        _ if old.address.port_for(false) != new.address.port_for(false) => None,
        (true, true) => Some(Resemblance::MachineAndAddress),
        (true, false) => Some(Resemblance::Machine),
        (false, true) => Some(Resemblance::Address),
        (false, false) => None,
    }
}

/// The member and shard IDs with which a node joins, all derived from the node ID. An empty node has never
/// used its node ID in a cluster, so the derived IDs are unused too. The node and the members that admit it
/// can each compute them without storing anything.
struct FirstIds {
    /// The node's entry in its provisional topology.
    provisional: JoiningNode,
    replica_member_id: MemberId,
}

impl FirstIds {
    fn of(profile: &NodeProfile, protocol_version: ClusterVersion) -> FirstIds {
        let mut rng = first_id_source(&profile.node_id);
        let member_id = MemberId::random(&mut rng);
        let provisional = JoiningNode {
            node_id: profile.node_id.clone(),
            address: profile.address.clone(),
            meta_member_id: MemberId::random(&mut rng),
            shard_id: ShardId::random(&mut rng),
            member_id,
            slots: Vec::new(),
            protocol_version,
        };
        FirstIds { provisional, replica_member_id: MemberId::random(&mut rng) }
    }
}

fn first_id_source(node_id: &NodeId) -> Rng {
    Rng::from_seed(crc64(node_id.as_bytes()))
}

/// Returns the ID that a node's data member gets in the node's provisional topology. If the node never had
/// such a topology, no member has this ID.
pub(crate) fn provisional_member_id(node_id: &NodeId) -> MemberId {
    MemberId::random(&mut first_id_source(node_id))
}

impl NodeProfile {
    pub(super) fn details(&self) -> NodeDetails {
        NodeDetails { machine: self.machine.clone(), zone: self.zone.clone(), secret: self.secret.clone() }
    }

    /// Returns a topology that has only this node, and no slots.
    pub fn lone_topology(&self, settings: &Settings) -> Topology {
        let mut topology = Topology::single_node(FirstIds::of(self, settings.protocol_version).provisional);
        topology.mode = settings.mode;
        topology.describe_node(&self.node_id, self.details());
        topology
    }
}

/// Returns the Raft members with which a node starts after the cluster `cluster_id` has admitted it.
pub fn provisional_members(
    profile: &NodeProfile,
    settings: &Settings,
    cluster_id: ClusterId,
) -> Vec<RecoveredMember> {
    let topology = Topology { origin: Origin::Joining(cluster_id), ..profile.lone_topology(settings) };
    bootstrap_members(&profile.node_id, &topology)
}
