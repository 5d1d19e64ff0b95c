//! The `CLUSTER MEET` protocol. The server that receives the command, the initiator, sends requests to the
//! client port of the other server, because a standalone server has no cluster port yet.
//!
//! 1. [`MeetRequest::Check`] changes nothing. This request detects operator mistakes, such as a MEET of a
//!    server with itself.
//! 2. [`MeetRequest::Join`] exchanges topologies, and both sides evaluate [`Introduction::next_step`]. The
//!    initiator repeats the request until each node's topology lists the other node.
//!
//! The handshake only starts a merge. The metadata groups of the two clusters decide whether the merge
//! happens; see [`crate::topology::merge`]. [`auth`] authenticates and encrypts each request.

pub mod auth;

use crate::formation::{ProbeRequest, ProbeResponse};
use crate::ids::NodeId;
use crate::topology::{Topology, TopologyError};
use serde::{Deserialize, Serialize};

/// A request from the initiator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeetRequest {
    /// Asks whether the receiver can take part in a MEET.
    Check {
        /// Identifies the initiator's process, so that a server detects a MEET with itself.
        process_id: String,
        /// False for a standalone server.
        is_node: bool,
    },
    /// Carries the initiator's view of its cluster. If the receiver is a standalone server, this request
    /// makes it switch to cluster mode.
    Join(Box<Introduction>),
    /// Not part of a `CLUSTER MEET`; see [`crate::formation`].
    Probe(Box<ProbeRequest>),
}

/// The answer to a [`MeetRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeetResponse {
    /// The receiver is the initiator itself.
    Myself,
    /// The check has passed.
    Ready {
        /// False for a standalone server.
        is_node: bool,
        /// The value of `cluster-announce-ip`, which may be empty.
        announced_host: String,
        /// The port that the initiator must be able to reach. `None` if it has not been chosen yet.
        cluster_port: Option<u16>,
    },
    /// Answers [`MeetRequest::Join`] with the receiver's view of its cluster.
    Joining(Box<Introduction>),
    /// Answers [`MeetRequest::Probe`].
    Probed(Box<ProbeResponse>),
    /// The receiver did not carry out the request.
    Failed(MeetError),
}

/// The reason why a request did not succeed. The texts continue the sentence "CLUSTER MEET failed:".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum MeetError {
    /// The obstacle may go away, so the initiator retries until its deadline.
    #[error("{0}")]
    NotReady(String),
    /// The connection to the client port failed.
    #[error("{0}")]
    Disconnected(String),
    /// The two servers have no credential in common.
    #[error("{0}")]
    WrongCredential(String),
    /// The request was refused, and a retry would not help.
    #[error("{0}")]
    Rejected(String),
}

impl MeetError {
    /// Converts the text of an error reply, with or without the code `ERR`.
    pub fn rejected(error: &impl ToString) -> MeetError {
        MeetError::Rejected(error.to_string().trim_start_matches("ERR ").to_owned())
    }
}

/// A node's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The node that introduces itself.
    pub node_id: NodeId,
    /// The topology that the node has applied.
    pub topology: Topology,
    /// The node is in contact with a leader of its metadata group.
    pub has_quorum: bool,
    /// The nodes of the topology that have sent this node a health report in the last few seconds.
    pub running_nodes: Vec<NodeId>,
    /// The IP address of the server that receives this introduction, as seen from the sending node.
    pub receiver_host: String,
}

/// What a node does after it has received the other node's [`Introduction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MeetStep {
    /// Each node lists the other.
    Done,
    /// This node proposes that its cluster merge into the other one.
    StartMerge,
    /// A merge is in progress, or the other node must start one.
    Wait,
}

impl Introduction {
    /// Decides how this node continues a handshake with `other`.
    ///
    /// # Errors
    /// Fails if the two clusters cannot merge.
    pub fn next_step(&self, other: &Introduction) -> Result<MeetStep, MeetError> {
        if self.lists(other) && other.lists(self) {
            return Ok(MeetStep::Done);
        }
        let (mine, theirs) = (&self.topology, &other.topology);
        if mine.shares_node_with(theirs) {
            // Both nodes come from the same cluster, and have different versions of its topology.
            let is_forgotten = |id: &&NodeId| mine.forgotten.contains(id) || theirs.forgotten.contains(id);
            let is_merging = self.is_joining(other) || other.is_joining(self);
            return match [&self.node_id, &other.node_id].into_iter().find(is_forgotten) {
                Some(node_id) if !is_merging => {
                    Err(MeetError::rejected(&TopologyError::NodeForgotten(node_id.clone())))
                }
                _ => Ok(MeetStep::Wait),
            };
        }
        for side in [self, other] {
            side.check_can_merge()?;
        }
        self.check_no_running_twin(other)?;
        other.check_no_running_twin(self)?;
        mine.check_merge(theirs).map_err(|error| MeetError::rejected(&error))?;
        Ok(if mine.merge_rank() < theirs.merge_rank() { MeetStep::StartMerge } else { MeetStep::Wait })
    }

    /// Returns true during a merge, even if this introduction predates the merge and only `other` shows it.
    fn is_joining(&self, other: &Introduction) -> bool {
        let entry = other.topology.nodes.get(&self.node_id);
        self.topology.merging_into.is_some()
            || entry.is_some_and(|node| node.joined_version > self.topology.version)
    }

    /// Checks that this node's cluster can start a merge now.
    ///
    /// # Errors
    /// Fails if the cluster has forgotten the node, is merging already or has no quorum.
    pub(crate) fn check_can_merge(&self) -> Result<(), MeetError> {
        let node_id = &self.node_id;
        if !self.topology.nodes.contains_key(node_id) {
            return Err(MeetError::rejected(&TopologyError::NodeForgotten(node_id.clone())));
        }
        if let Some(merge) = &self.topology.merging_into {
            let contact = &merge.contact.node_id;
            return Err(MeetError::NotReady(format!(
                "node {node_id} is waiting to join the cluster of node {contact}; if that node is gone for \
                 good, run CLUSTER FORGET {contact} on the waiting node"
            )));
        }
        if !self.has_quorum {
            return Err(MeetError::NotReady(format!(
                "node {node_id} cannot reach a majority of its cluster; start the missing nodes, or run \
                 CLUSTER RESET on it if it has left that cluster"
            )));
        }
        Ok(())
    }

    /// Checks that a standalone server can become a node and join this node's cluster now.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Introduction::check_can_merge`]. Also fails if this cluster has
    /// `cluster-mode ha`, because the standalone server must first be restarted in that mode.
    pub fn check_can_add_standalone(&self) -> Result<(), MeetError> {
        if self.topology.mode.is_sharded() {
            return self.check_can_merge();
        }
        Err(MeetError::Rejected(format!(
            "a standalone server cannot join this cluster; restart it with {}",
            self.topology.mode
        )))
    }

    /// Checks that the merge would not replace a node of this cluster that is still running. A node ID that
    /// appears in both topologies belongs to a node that was either reset or copied. The health reports tell
    /// the two cases apart. A node that was reset stops sending reports to this cluster within seconds. If a
    /// second server was started from a copy of the node's directory and then reset, the original node keeps
    /// sending reports.
    fn check_no_running_twin(&self, other: &Introduction) -> Result<(), MeetError> {
        let is_replaced = |node_id: &&NodeId| {
            let entries = self.topology.nodes.get(*node_id).zip(other.topology.nodes.get(*node_id));
            entries.is_some_and(|(old, new)| old.secret.incarnation <= new.secret.incarnation)
        };
        match self.running_nodes.iter().find(is_replaced) {
            Some(node_id) => Err(MeetError::NotReady(format!(
                "two running servers have the node ID {node_id}; run CLUSTER RESET HARD on the one with the \
                 copied data directory"
            ))),
            None => Ok(()),
        }
    }

    /// Returns true if this topology lists the other node, and that node has not been reset since it was
    /// listed.
    fn lists(&self, other: &Introduction) -> bool {
        self.topology.has_same_node(&other.topology, &other.node_id)
    }
}
