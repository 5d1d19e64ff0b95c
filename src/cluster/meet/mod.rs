//! The server's side of `CLUSTER MEET`. The protocol is in [`aikv_cluster::meet`].
//!
//! - `initiator`: runs the handshake for the client that sent the command.
//! - `responder`: answers `CLUSTER INVITE`, and lists the valid credentials.

pub(crate) mod initiator;
pub(super) mod responder;

use super::ClusterCtx;
use super::bootstrap::random_hex;
use super::state::ClusterState;
use crate::environment::{NetOp, PortReservation, loopback_alias};
use aikv_cluster::ids::MergeId;
use aikv_cluster::meet::{Introduction, MeetError, MeetStep};
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::merge::PendingMerge;
use aikv_sys::clock::MonoMs;
use initiator::PendingMeet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;

/// How long `CLUSTER MEET` tries before it fails.
const MEET_TIMEOUT_MS: u64 = 10_000;

/// The handshakes of this server. A standalone server can start a handshake too. Such a server switches to
/// cluster mode during the handshake, after the other server has passed all checks.
pub(crate) struct Meets {
    /// Random, and different for each process.
    process_id: String,
    pending: Vec<PendingMeet>,
    last_id: u64,
    /// The port that this standalone server will use as its cluster port. The port is kept open until the
    /// given time, so that the initiator of the handshake can test whether the port is reachable.
    reserved_port: Option<(PortReservation, MonoMs)>,
    /// When the next failed authentication may be logged. `None` before the first one.
    next_warning: Option<MonoMs>,
}

impl Default for Meets {
    fn default() -> Meets {
        Meets {
            process_id: random_hex(16),
            pending: Vec::new(),
            last_id: 0,
            reserved_port: None,
            next_warning: None,
        }
    }
}

impl Meets {
    /// Closes the reserved cluster port, so that the Raft thread can open it.
    pub(crate) fn release_port(&mut self) {
        self.reserved_port = None;
    }
}

impl ClusterState {
    /// Describes this node for another server. `receiver_host` is that server's host as seen from here.
    pub(crate) fn introduction(&self, receiver_host: &str) -> Introduction {
        let mut topology = self.topology().as_ref().clone();
        // The merge may still be refused, so the other server gets no password hashes yet.
        topology.settings.hide_rules();
        if self.raft_status.is_forgotten.load(Ordering::Relaxed) {
            // This node has been removed from the cluster, but may never receive the log entry for its
            // removal. Apply the removal to this copy of the topology.
            topology.nodes.remove(self.my_id());
            topology.forgotten.push(self.my_id().clone());
        }
        Introduction {
            node_id: self.my_id().clone(),
            topology,
            has_quorum: !self.raft_status.is_topology_stale.load(Ordering::Relaxed),
            running_nodes: self.raft_status.health().running_nodes(),
            receiver_host: receiver_host.to_owned(),
        }
    }

    /// Takes this node's next step in a handshake with the node `other`, which this node sees at `host`.
    pub(crate) fn advance_handshake(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        other: &Introduction,
        host: &str,
    ) -> Result<MeetStep, MeetError> {
        let mine = self.introduction(host);
        if other.node_id == mine.node_id {
            return Err(MeetError::Rejected(format!(
                "both servers have the node ID {}; run CLUSTER RESET HARD on the one with the copied data \
                 directory",
                mine.node_id
            )));
        }
        let step = mine.next_step(other);
        if matches!(step, Err(MeetError::Rejected(_))) {
            return step;
        }
        let Some(mut contact) = other.topology.contact(&other.node_id) else { return step };
        let announced_host = std::mem::replace(&mut contact.host, host.to_owned());
        // Connect to the other node, because its address may have changed, or it may be unable to connect to
        // this node.
        ctx.env.request(NetOp::ConnectToNode(contact.clone()));
        let bound = ctx.env.process.addresses.iter().map(SocketAddr::ip);
        let alias = other.receiver_host.parse().ok().and_then(|ip| loopback_alias(bound, ip));
        self.announce_first_host(ctx, alias.map_or_else(|| other.receiver_host.clone(), |ip| ip.to_string()));
        if step == Ok(MeetStep::StartMerge) {
            if !announced_host.is_empty() {
                contact.host = announced_host;
            }
            let merge = PendingMerge { id: MergeId(self.random_id()), contact };
            self.propose(TopologyChange::JoinCluster { merge, target_rank: other.topology.merge_rank() });
        }
        step
    }
}
