//! The probe that a node sends to each of its seeds, and the result of one round of probes. A probe travels
//! like a `CLUSTER MEET` request, so both sides have authenticated and the contents are encrypted.

use super::{Plan, WaitReason};
use crate::ids::{ClusterId, ClusterVersion, NodeId};
use crate::meet::MeetError;
use crate::topology::merge::{NodeContact, NodeSecret};
use crate::topology::{NodeAddress, TopologyMode};
use aikv_sys::util::text::host_and_port;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of failed probes that are listed in a message for the operator.
const MAX_LISTED_FAILURES: usize = 3;

/// The options that must be equal on all nodes that create a cluster together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The `cluster-mode` of the cluster.
    pub mode: TopologyMode,
    /// 0 if the node never creates a cluster.
    pub initial_nodes: usize,
    /// Number of shards that the new cluster starts with.
    pub shards: usize,
    /// Must be equal, because every founder must derive the same first topology from the plan.
    pub protocol_version: ClusterVersion,
}

/// An option that differs between two nodes.
pub(super) struct Difference {
    pub(crate) option: &'static str,
    pub(crate) mine: String,
    pub(crate) theirs: String,
}

impl Settings {
    /// Returns the first option that keeps two nodes from being in one cluster.
    pub(super) fn difference_for_joining(&self, other: &Settings) -> Option<Difference> {
        differ("cluster-mode", self.mode.name(), other.mode.name())
            .or_else(|| differ("databases", self.mode.databases(), other.mode.databases()))
    }

    /// Returns the first option that keeps two nodes from creating a cluster together.
    pub(super) fn difference_for_founding(&self, other: &Settings) -> Option<Difference> {
        self.difference_for_joining(other)
            .or_else(|| differ("cluster-initial-nodes", self.initial_nodes, other.initial_nodes))
            .or_else(|| differ("cluster-shards", self.shards, other.shards))
            .or_else(|| differ("the protocol version", self.protocol_version, other.protocol_version))
    }
}

fn differ<T: PartialEq + ToString>(option: &'static str, mine: T, theirs: T) -> Option<Difference> {
    (mine != theirs).then(|| Difference { option, mine: mine.to_string(), theirs: theirs.to_string() })
}

/// The properties of a node that a cluster needs in order to include it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProfile {
    /// The ID that `CLUSTER MYID` returns on the node.
    pub node_id: NodeId,
    /// In a response, the host is empty unless `cluster-announce-ip` is set.
    pub address: NodeAddress,
    /// See [`crate::topology::ClusterNode::machine`].
    pub machine: String,
    /// The node's `cluster-zone`, or empty.
    pub zone: String,
    /// The secret that other nodes need to connect to the node.
    pub secret: NodeSecret,
    /// The node is empty, and has an RDB file that must become the cluster's first snapshot.
    pub has_data: bool,
}

/// Asks a seed for its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// Set by an empty node whose previous round found a cluster.
    pub(crate) join: Option<JoinRequest>,
}

/// Asks a cluster to admit an empty node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    /// The member that proposes the admission. The others only report its status.
    pub(crate) sponsor: NodeId,
    pub(crate) profile: NodeProfile,
    pub(crate) protocol_version: ClusterVersion,
    /// The nodes that responded in the previous round. They are still running, so the sender cannot be a
    /// replacement for any of them.
    pub(crate) responders: BTreeSet<NodeId>,
    /// Time since the sender's first round as an empty node, in milliseconds.
    pub(crate) waited_ms: u64,
    /// The sender's `cluster-shards`.
    pub(crate) shards: usize,
}

/// A seed's answer to a [`ProbeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResponse {
    /// The responding node.
    pub profile: NodeProfile,
    /// The options with which the responding node would create a cluster.
    pub settings: Settings,
    /// Whether the probed node belongs to a cluster.
    pub state: NodeState,
    /// The IP address from which the probe came.
    pub prober_host: String,
}

/// Whether the probed node belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node has no Raft members. `plan` is the latest plan that the node has durably accepted.
    Empty {
        /// `None` if the node has accepted no plan.
        plan: Option<Plan>,
    },
    /// The node belongs to a cluster.
    Member {
        /// Distinguishes that cluster from others among the seeds.
        cluster_id: ClusterId,
        /// The node is in contact with a leader of the cluster's metadata group.
        has_quorum: bool,
        /// The response to [`ProbeRequest::join`].
        join: Option<JoinStatus>,
    },
}

/// The progress of a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinStatus {
    /// The cluster has committed the admission.
    Admitted,
    /// The node is not admitted yet, and must ask again.
    Waiting(WaitReason),
}

/// The result of probing one address of a seed.
#[derive(Clone, Debug)]
pub struct SeedReply {
    /// The position in `cluster-seeds` of the entry that has this address.
    pub seed_index: usize,
    /// An IP address, or the seed's name if the lookup failed.
    pub host: String,
    /// The port that was probed.
    pub port: u16,
    /// The seed's response, or the reason why there is none.
    pub result: Result<ProbeResponse, MeetError>,
}

/// A node that responded to a probe.
pub(super) struct Peer {
    /// The IP address at which it responded.
    pub(crate) host: String,
    /// That address with the port, for messages.
    pub(crate) name: String,
    pub(crate) response: ProbeResponse,
}

impl Peer {
    pub(super) fn cluster_id(&self) -> Option<ClusterId> {
        match self.response.state {
            NodeState::Member { cluster_id, .. } => Some(cluster_id),
            NodeState::Empty { .. } => None,
        }
    }

    /// Returns the host at which to connect to this node.
    pub(super) fn reachable_host(&self) -> &str {
        let announced = &self.response.profile.address.host;
        if announced.is_empty() { &self.host } else { announced }
    }
}

/// The results of probing every seed once. All probes were sent after the prober's previous decision.
pub struct Round {
    /// By node ID, because a node may have several addresses.
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// The addresses of servers whose secret differs from this node's.
    strangers: Vec<String>,
    /// The other addresses without a response, each with the cause.
    failures: Vec<String>,
    /// Number of addresses that were probed.
    size: usize,
    /// An entry of `cluster-seeds` has responded at none of its addresses. One address is enough, because a
    /// name often also resolves to a stale address, or to an IPv6 address on which no node listens.
    pub(super) has_silent_seed: bool,
}

impl Round {
    /// Groups the replies by node. The result does not depend on their order of arrival.
    pub fn new(mut replies: Vec<SeedReply>) -> Round {
        // Sort the replies, so that their arrival order affects neither which address is kept for a node nor
        // the text of the operator's messages.
        replies.sort_by_key(|reply| (reply.host.parse::<IpAddr>().ok(), reply.host.clone(), reply.port));
        let size = replies.len();
        let answered: BTreeSet<usize> =
            replies.iter().filter(|reply| reply.result.is_ok()).map(|reply| reply.seed_index).collect();
        let mut round = Round {
            peers: BTreeMap::new(),
            strangers: Vec::new(),
            failures: Vec::new(),
            size,
            has_silent_seed: replies.iter().any(|reply| !answered.contains(&reply.seed_index)),
        };
        for SeedReply { host, port, result, .. } in replies {
            let name = host_and_port(&host, port);
            match result {
                Ok(response) => {
                    let node_id = response.profile.node_id.clone();
                    round.peers.entry(node_id).or_insert(Peer { host, name, response });
                }
                Err(MeetError::WrongCredential(_)) => round.strangers.push(name),
                Err(error) => round.failures.push(format!("{name}: {error}")),
            }
        }
        round
    }

    /// Returns the number of addresses that were probed.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Describes the probes that failed. The result is empty if all addresses responded.
    pub(super) fn describe_failures(&self) -> Vec<String> {
        let shown = self.failures.iter().take(MAX_LISTED_FAILURES).cloned();
        let hidden = self.failures.len().saturating_sub(MAX_LISTED_FAILURES);
        let rest = (hidden > 0).then(|| format!("{hidden} more addresses do not respond"));
        self.describe_strangers().into_iter().chain(shown).chain(rest).collect()
    }

    fn describe_strangers(&self) -> Option<String> {
        let names = self.strangers[..self.strangers.len().min(MAX_LISTED_FAILURES)].join(", ");
        (!names.is_empty())
            .then(|| format!("the secret differs on {names}: give every node the same cluster-secret-file"))
    }

    /// Returns a responder that belongs to a cluster other than `cluster_id`.
    pub(super) fn member_of_other_cluster(&self, cluster_id: ClusterId) -> Option<(&Peer, ClusterId)> {
        self.peers.values().find_map(|peer| Some((peer, peer.cluster_id().filter(|id| *id != cluster_id)?)))
    }

    /// Returns a warning if this round reveals a misconfiguration. The prober is a member of the cluster
    /// `cluster_id`.
    pub fn warning_for_member(&self, cluster_id: ClusterId) -> Option<String> {
        let Some((peer, other_id)) = self.member_of_other_cluster(cluster_id) else {
            return self.describe_strangers();
        };
        Some(format!(
            "{} belongs to cluster {other_id:016x}, and this node to cluster {cluster_id:016x}. The two are \
             never merged automatically; correct cluster-seeds, or empty the nodes of the unwanted cluster",
            peer.name
        ))
    }

    /// Returns how to connect to the responders that belong to the cluster `cluster_id`.
    pub fn contacts(&self, cluster_id: ClusterId) -> impl Iterator<Item = NodeContact> {
        self.peers.values().filter(move |peer| peer.cluster_id() == Some(cluster_id)).map(|peer| {
            let profile = &peer.response.profile;
            NodeContact {
                node_id: profile.node_id.clone(),
                host: peer.reachable_host().to_owned(),
                cluster_port: profile.address.cluster_port,
                secret: profile.secret.clone(),
            }
        })
    }

    /// Returns a copy of the prober's own `profile`, with the host set to one at which other nodes can reach
    /// the prober.
    pub(super) fn locate_prober(&self, profile: &NodeProfile) -> NodeProfile {
        let is_loopback = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let dialed = self.peers.get(&profile.node_id).map(|peer| peer.host.as_str());
        let other = self.peers.iter().find(|(node_id, _)| **node_id != profile.node_id);
        let observed = other.map(|(_, peer)| peer.response.prober_host.as_str());
        let host = match (dialed, observed) {
            _ if !profile.address.host.is_empty() => &profile.address.host,
            // Prefer the address that another node saw, because other nodes cannot use a loopback address.
            // Debian, for example, maps a machine's own name to 127.0.1.1.
            (Some(dialed), Some(observed)) if is_loopback(dialed) && !is_loopback(observed) => observed,
            _ => dialed.or(observed).unwrap_or_default(),
        };
        let address = NodeAddress { host: host.to_owned(), ..profile.address.clone() };
        NodeProfile { address, ..profile.clone() }
    }
}
