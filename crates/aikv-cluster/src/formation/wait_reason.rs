//! The reasons for which a node does not belong to a cluster yet.

use crate::ids::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

/// The reason why a node is waiting. The `Display` text completes a sentence that starts with "Waiting for",
/// and gives the next step if the operator must act.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    /// The first round of probes has not finished.
    #[error("the first replies from cluster-seeds")]
    FirstRound,
    /// No seed belongs to a cluster, and this node is not configured to found one.
    #[error(
        "a seed that belongs to a cluster{}. To found a new cluster, set cluster-initial-nodes",
        in_parentheses(.failures)
    )]
    NoCluster {
        /// Descriptions of the probes that failed.
        failures: Vec<String>,
    },
    /// No seed belongs to a cluster, and the founders could not give each shard a primary.
    #[error(
        "a seed that belongs to a cluster{}. To found a new cluster, cluster-shards must not exceed \
         cluster-initial-nodes",
        in_parentheses(.failures)
    )]
    TooManyShards {
        /// Descriptions of the probes that failed.
        failures: Vec<String>,
    },
    /// The seeds show too few empty nodes to found a cluster.
    #[error(
        "{needed} empty nodes to found a cluster, but the seeds show {found}{}",
        in_parentheses(.failures)
    )]
    MissingNodes {
        /// The value of `cluster-initial-nodes`.
        needed: usize,
        /// Number of empty nodes that the seeds show.
        found: usize,
        /// Descriptions of the probes that failed.
        failures: Vec<String>,
    },
    /// The seeds show more empty nodes than a new cluster may start with.
    #[error(
        "exactly {needed} empty nodes to found a cluster, but the seeds show {found}. Keep the extra nodes \
         out of cluster-seeds until the cluster exists, or change cluster-initial-nodes on all nodes"
    )]
    TooManyNodes {
        /// The value of `cluster-initial-nodes`.
        needed: usize,
        /// Number of empty nodes that the seeds show.
        found: usize,
    },
    /// This node cannot be a founder, because it is not a seed.
    #[error("the other nodes to found a cluster, because cluster-seeds does not include this node")]
    NotInSeeds,
    /// Some seeds do not respond, so they could belong to a cluster.
    #[error(
        "an answer from every seed, because a silent one may belong to a cluster{}. Start those nodes. To \
         found a new cluster without them, remove them from cluster-seeds",
        in_parentheses(.failures)
    )]
    SilentSeeds {
        /// Descriptions of the probes that failed.
        failures: Vec<String>,
    },
    /// Two nodes disagree on a setting that must be equal.
    #[error("equal settings on all nodes: {option} is {mine} here and {theirs} on {peer}")]
    Mismatch {
        /// The name of the setting.
        option: String,
        /// The value on this node.
        mine: String,
        /// The value on `peer`.
        theirs: String,
        /// The name of the other node.
        peer: String,
    },
    /// More than one founder has an RDB file.
    #[error(
        "at most one founder with data, but {first} and {second} both have an RDB file. Move all but one \
         away, and restart those nodes"
    )]
    SeveralDatasets {
        /// The name of one founder with data.
        first: String,
        /// The name of another one.
        second: String,
    },
    /// Some founders have not accepted the plan yet.
    #[error("all nodes to accept the plan for a new cluster")]
    Acceptance,
    /// At least half of this cluster's founders have lost their disks.
    #[error(
        "the nodes with which this node began to found cluster {0:016x}. At least half of them have lost \
         their disks, so that cluster may have accepted writes. To found a new cluster, stop this node and \
         delete its node directory"
    )]
    LostFounders(ClusterId),
    /// The seeds belong to different clusters.
    #[error(
        "the seeds to show only one cluster, but {first} belongs to cluster {first_id:016x} and {second} to \
         cluster {second_id:016x}. Correct cluster-seeds, or empty the nodes of the unwanted cluster"
    )]
    TwoClusters {
        /// The name of one seed.
        first: String,
        /// The cluster of `first`.
        first_id: ClusterId,
        /// The name of a seed in another cluster.
        second: String,
        /// The cluster of `second`.
        second_id: ClusterId,
    },
    /// This node has an RDB file that the existing cluster would not load.
    #[error(
        "the RDB file to be moved out of the data directory, because cluster {0:016x} already exists and \
         will not load it. Then restart this node, and copy the data with aikv import if it is needed"
    )]
    UnwantedData(ClusterId),
    /// The RDB file with which this node founded the cluster is missing.
    #[error(
        "the RDB file with which this node founded cluster {0:016x}. Put it back into the data directory, \
         and restart this node"
    )]
    MissingData(ClusterId),
    /// The cluster has not committed this node's admission yet.
    #[error("cluster {0:016x} to admit this node")]
    Admission(ClusterId),
    /// The cluster lacks the majority that an admission needs.
    #[error(
        "a majority of cluster {0:016x} to elect a leader, which must admit this node. CLUSTER RAFT on a \
         member shows the cause. Start any missing nodes. Only if a majority has lost its disks, run CLUSTER \
         FAILOVER TAKEOVER on a node that has data"
    )]
    NoQuorum(ClusterId),
    /// The node that this node will replace has not timed out yet.
    #[error("node {0} to time out, because this node has its address or host name and will replace it")]
    Predecessor(NodeId),
    /// The node that this node would replace had the only copy of its slots.
    #[error(
        "the data of node {0}, which this node replaces and which had the only copy of its slots. Restore \
         its directory from a backup, or give up the data with CLUSTER FORGET {0} on another node"
    )]
    OnlyCopyLost(NodeId),
    /// This node's ID was removed from the cluster.
    #[error("a new node ID, because the cluster has forgotten this node. Run CLUSTER RESET HARD on it")]
    Forgotten,
    /// This node runs an older release than the cluster requires.
    #[error("an upgrade, because this node runs an older AiKv release than its cluster")]
    TooOld,
    /// The cluster has not connected to this node's cluster port yet.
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
