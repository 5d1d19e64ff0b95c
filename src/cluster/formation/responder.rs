//! Answers probes from other nodes. Also checks the client commands that arrive before this node has a
//! cluster.

use crate::cluster::address::{my_address, zone};
use crate::cluster::ha::configured_topology_mode;
use crate::cluster::version::release_version;
use crate::cluster::{Cluster, ClusterCtx};
use crate::rejection::Rejection;
use aikv_cluster::formation::{
    JoinDecision, Membership, NodeProfile, ProbeRequest, ProbeResponse, Settings, WaitReason,
};
use aikv_cluster::meet::MeetError;
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::topology::merge::NodeSecret;
use aikv_config::Config;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_sys::process;

pub(super) fn formation_settings(config: &Config) -> Settings {
    let mode = configured_topology_mode(config);
    let (initial_nodes, shards) = (config.cluster_initial_nodes, config.cluster_shards);
    Settings { mode, initial_nodes, shards, protocol_version: release_version(config) }
}

/// Describes an empty node. The profile must be the same after a restart, so the incarnation in the
/// profile's `secret` field is a constant.
pub(super) fn profile_of(ctx: &ClusterCtx<'_>, identity: &NodeIdentity, has_data: bool) -> NodeProfile {
    let announced = &ctx.config.cluster_announce_hostname;
    NodeProfile {
        node_id: identity.node_id.clone(),
        address: my_address(ctx),
        machine: if announced.is_empty() { process::hostname() } else { announced.clone() },
        zone: zone(ctx.config).to_owned(),
        secret: NodeSecret { value: identity.cluster_secret.clone(), incarnation: 1 },
        has_data,
    }
}

impl Cluster {
    /// Describes this node. Returns `None` for a standalone server or a node that CLUSTER FORGET has removed.
    pub(super) fn node_profile(&self, ctx: &ClusterCtx<'_>) -> Option<NodeProfile> {
        if let Some(empty) = &self.formation.empty {
            return Some(profile_of(ctx, &empty.bootstrap.identity, empty.has_data));
        }
        let node = self.node.as_ref()?;
        let myself = node.topology().nodes.get(node.my_id())?;
        Some(NodeProfile {
            node_id: node.my_id().clone(),
            address: my_address(ctx),
            machine: myself.machine.clone(),
            zone: myself.zone.clone(),
            secret: myself.secret.clone(),
            has_data: false,
        })
    }

    /// Handles the probe of an authenticated node at `prober_host`.
    pub(crate) fn handle_probe(
        &mut self,
        ctx: &ClusterCtx<'_>,
        request: &ProbeRequest,
        prober_host: &str,
    ) -> Result<ProbeResponse, MeetError> {
        let (profile, settings) = (self.node_profile(ctx), formation_settings(ctx.config));
        let is_forgotten = self.is_forgotten();
        let Some(node) = &mut self.node else {
            return Err(MeetError::Rejected("that server is standalone; give it cluster-seeds".to_owned()));
        };
        let profile = profile.filter(|_| !is_forgotten).ok_or_else(|| {
            MeetError::Rejected("that node was removed from its cluster; run CLUSTER RESET on it".to_owned())
        })?;
        let JoinDecision { state, proposal } = match &self.formation.empty {
            Some(empty) => JoinDecision { state: empty.node.state(), proposal: None },
            None => Membership {
                node_id: node.my_id(),
                topology: node.topology(),
                has_leader: node.has_current_topology(),
                running_nodes: &node.raft_status.health().running_nodes(),
            }
            .respond(request),
        };
        if let Some(change) = proposal {
            node.propose(change);
        }
        Ok(ProbeResponse { profile, settings, state, prober_host: prober_host.to_owned() })
    }

    /// The admission check of a node that is waiting to create or join a cluster. Like a server that is
    /// loading data, the node rejects every command that needs the dataset.
    pub(crate) fn check_membership(&self, command: &Command) -> Result<(), Rejection> {
        let mut allowed = Flags::LOADING | Flags::HEALTH_CHECK | Flags::NO_AUTH;
        if self.formation.empty.is_none() {
            // Allow admin commands. If the cluster that this node is joining no longer exists, the node needs
            // CLUSTER RESET to stop waiting.
            allowed = allowed.with(Flags::ADMIN);
        }
        match self.wait_reason() {
            // The log has advised this reset, possibly before a restart that has emptied the node.
            Some(WaitReason::Forgotten) if command.spec.flags.any(Flags::RESETS_NODE) => Ok(()),
            Some(reason) if !command.spec.flags.any(allowed) => Err(Rejection::Error(CmdError::text(
                format!("CLUSTERDOWN This node is waiting for {reason}"),
            ))),
            _ => Ok(()),
        }
    }
}
