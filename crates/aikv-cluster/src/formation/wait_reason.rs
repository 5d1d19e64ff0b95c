//! The reasons for which a node does not belong to a cluster yet.

use crate::ids::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

/// The reason why a node is waiting. The `Display` text completes a sentence that starts with "Waiting for",
/// and gives the next step if the operator must act.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    #[error("the first replies from cluster-seeds")]
    FirstRound,
    #[error(
        "a seed that belongs to a cluster{}. To found a new cluster, set cluster-initial-nodes",
        in_parentheses(.failures)
    )]
    NoCluster { failures: Vec<String> },
    #[error(
        "{needed} empty nodes to found a cluster, but the seeds show {found}{}",
        in_parentheses(.failures)
    )]
    MissingNodes { needed: usize, found: usize, failures: Vec<String> },
    #[error(
        "exactly {needed} empty nodes to found a cluster, but the seeds show {found}. Stop the extra nodes \
         until the cluster exists, or change cluster-initial-nodes on all nodes"
    )]
    TooManyNodes { needed: usize, found: usize },
    #[error("the other nodes to found a cluster, because cluster-seeds does not include this node")]
    NotInSeeds,
    #[error(
        "the other seeds, which may have a cluster of their own{}. To found a cluster, list only its \
         founders in cluster-seeds, or raise cluster-initial-nodes from {needed} to more than half of the \
         seeds",
        in_parentheses(.failures)
    )]
    MinorityOfSeeds { needed: usize, failures: Vec<String> },
    #[error("equal settings on all nodes: {option} is {mine} here and {theirs} on {peer}")]
    Mismatch { option: String, mine: String, theirs: String, peer: String },
    #[error(
        "at most one founder with data, but {first} and {second} both have an RDB file. Move all but one \
         away, and restart those nodes"
    )]
    SeveralDatasets { first: String, second: String },
    #[error("all nodes to accept the plan for a new cluster")]
    Acceptance,
    #[error(
        "the nodes with which this node began to found cluster {0:016x}. At least half of them have lost \
         their disks, so that cluster may have accepted writes. To found a new cluster, stop this node and \
         delete its node directory"
    )]
    LostFounders(ClusterId),
    #[error(
        "the seeds to show only one cluster, but {first} belongs to cluster {first_id:016x} and {second} to \
         cluster {second_id:016x}. Correct cluster-seeds, or empty the nodes of the unwanted cluster"
    )]
    TwoClusters { first: String, first_id: ClusterId, second: String, second_id: ClusterId },
    #[error(
        "the RDB file to be moved out of the data directory, because cluster {0:016x} already exists and \
         will not load it. Then restart this node, and copy the data with aikv --import if it is needed"
    )]
    UnwantedData(ClusterId),
    #[error(
        "the RDB file with which this node founded cluster {0:016x}. Put it back into the data directory, \
         and restart this node"
    )]
    MissingData(ClusterId),
    #[error("cluster {0:016x} to admit this node")]
    Admission(ClusterId),
    #[error(
        "a majority of cluster {0:016x}, which must admit this node. Start the missing nodes. If their disks \
         are lost, run CLUSTER FAILOVER TAKEOVER on a node that has data"
    )]
    NoQuorum(ClusterId),
    #[error("node {0} to time out, because this node has its address or host name and will replace it")]
    Predecessor(NodeId),
    #[error(
        "the data of node {0}, which this node replaces and which had the only copy of its slots. Restore \
         its directory from a backup, or give up the data with CLUSTER FORGET {0} on another node"
    )]
    OnlyCopyLost(NodeId),
    #[error(
        "a new node ID, because the cluster has forgotten this node. Stop it and delete its node directory"
    )]
    Forgotten,
    #[error("an upgrade, because this node runs an older AiKv release than its cluster")]
    TooOld,
    #[error("cluster {0:016x} to connect to this node's cluster port")]
    FirstContact(ClusterId),
}

fn in_parentheses(failures: &[String]) -> String {
    if failures.is_empty() { String::new() } else { format!(" ({})", failures.join("; ")) }
}

impl WaitReason {
    /// Returns true if the wait is a normal step of startup and needs no action from the operator.
    pub fn is_routine(&self) -> bool {
        use WaitReason::{Acceptance, Admission, FirstContact, FirstRound, Predecessor};
        matches!(self, FirstRound | Acceptance | Admission(_) | Predecessor(_) | FirstContact(_))
    }
}
