//! Answers probes from other nodes. Also checks the client commands that arrive before this node has a
//! cluster.

use crate::server::Server;
use crate::server::exec::admission::Rejection;
use aikv_clients::client::Client;
use aikv_cluster::formation::{JoinDecision, Membership, NodeProfile, ProbeRequest, ProbeResponse, Settings};
use aikv_cluster::meet::MeetError;
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::topology::merge::NodeSecret;
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_db::command::error::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::process;
use std::sync::atomic::Ordering;

/// The admission check of a node that is waiting to create or join a cluster. Like a server that is loading
/// data, the node rejects every command that needs the dataset.
pub(crate) fn check_membership(
    server: &mut Server,
    _: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let mut allowed = Flags::LOADING | Flags::HEALTH_CHECK | Flags::NO_AUTH;
    if server.formation.empty.is_none() {
        // Allow admin commands. If the cluster that this node is joining no longer exists, the node needs
        // CLUSTER RESET to stop waiting.
        allowed = allowed.with(Flags::ADMIN);
    }
    match server.wait_reason() {
        Some(reason) if !command.spec.flags.any(allowed) => {
            Err(Rejection::Error(CmdError::text(format!("CLUSTERDOWN This node is waiting for {reason}"))))
        }
        _ => Ok(()),
    }
}

impl Server {
    pub(super) fn formation_settings(&self) -> Settings {
        let config = &self.config;
        let mode = self.configured_topology_mode();
        let (initial_nodes, shards) = (config.cluster_initial_nodes, config.cluster_shards);
        Settings { mode, initial_nodes, shards, protocol_version: PROTOCOL_VERSION }
    }

    /// Describes an empty node. The profile must be the same after a restart, so the incarnation in the
    /// profile's `secret` field is a constant.
    pub(super) fn profile_of(&self, identity: &NodeIdentity, has_data: bool) -> NodeProfile {
        let announced = &self.config.cluster_announce_hostname;
        NodeProfile {
            node_id: identity.node_id.clone(),
            address: self.my_address(),
            machine: if announced.is_empty() { process::hostname() } else { announced.clone() },
            zone: self.zone().to_owned(),
            secret: NodeSecret { value: identity.cluster_secret.clone(), incarnation: 1 },
            has_data,
        }
    }

    /// Describes this node. Returns `None` for a standalone server or a node that CLUSTER FORGET has removed.
    pub(super) fn node_profile(&self) -> Option<NodeProfile> {
        if let Some(empty) = &self.formation.empty {
            return Some(self.profile_of(&empty.bootstrap.identity, empty.has_data));
        }
        let cluster = self.cluster.as_ref()?;
        let myself = cluster.topology().nodes.get(cluster.my_id())?;
        Some(NodeProfile {
            node_id: cluster.my_id().clone(),
            address: self.my_address(),
            machine: myself.machine.clone(),
            zone: myself.zone.clone(),
            secret: myself.secret.clone(),
            has_data: false,
        })
    }

    /// Handles the probe of an authenticated node at `prober_host`.
    pub(in crate::server::cluster) fn handle_probe(
        &mut self,
        request: &ProbeRequest,
        prober_host: &str,
    ) -> Result<ProbeResponse, MeetError> {
        let (profile, settings) = (self.node_profile(), self.formation_settings());
        let Some(cluster) = &mut self.cluster else {
            return Err(MeetError::Rejected("that server is standalone; give it cluster-seeds".to_owned()));
        };
        let is_forgotten = cluster.raft_status.is_forgotten.load(Ordering::Relaxed);
        let profile = profile.filter(|_| !is_forgotten).ok_or_else(|| {
            MeetError::Rejected("that node was removed from its cluster; run CLUSTER RESET on it".to_owned())
        })?;
        let JoinDecision { state, proposal } = match &self.formation.empty {
            Some(empty) => JoinDecision { state: empty.node.state(), proposal: None },
            None => Membership {
                node_id: cluster.my_id(),
                topology: cluster.topology(),
                has_leader: cluster.has_current_topology(),
                running_nodes: &cluster.raft_status.health().running_nodes(),
            }
            .respond(request),
        };
        proposal.into_iter().for_each(|change| cluster.propose(change));
        Ok(ProbeResponse { profile, settings, state, prober_host: prober_host.to_owned() })
    }
}
