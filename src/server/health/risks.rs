//! The warnings about a cluster. CLUSTER RAFT prints the risks among them.

use crate::cluster::state::ClusterState;
use crate::server::commands::cluster::raft::group_label;
use aikv_cluster::health::{GroupHealth, MemberState, node_name};
use aikv_cluster::ids::GroupId;
use aikv_cluster::topology::{FailureRisk, Topology};
use aikv_metrics::health::{Warning, WarningKind};
use std::collections::{BTreeMap, BTreeSet};

/// Returns a warning for each zone or host whose loss would stop a group. Visits all hash slots.
pub(crate) fn placement_risks(topology: &Topology) -> Vec<Warning> {
    let warn = |risk: FailureRisk| {
        let meta = risk.stops_meta_group.then_some(GroupId::INITIAL_META);
        let ids = meta.into_iter().chain(risk.shards.iter().map(|id| id.group_id()));
        let groups = Vec::from_iter(ids.map(group_label)).join(", ");
        WarningKind::CriticalFailureDomain.warn(format!(
            "the loss of {} would stop {groups}; spread the nodes over at least three hosts and zones",
            risk.domain
        ))
    };
    topology.failure_risks().into_iter().map(warn).collect()
}

/// Returns a warning for each broken link, each unfit node, and each setting in which a node differs from
/// this one.
pub(crate) fn node_risks(node: &ClusterState) -> Vec<Warning> {
    let mut risks = Vec::new();
    let health = node.raft_status.health();
    let links: BTreeSet<_> = health.groups.values().flat_map(GroupHealth::broken_links).collect();
    for (receiver, sender) in links {
        let [receiver, sender] = [receiver, sender].map(|node_id| node_name(node.topology(), node_id));
        risks.push(WarningKind::BrokenLink.warn(format!(
            "node {receiver} gets no messages from node {sender}; check the path to its cluster-port"
        )));
    }
    for (node_id, reason) in &health.unfit_nodes {
        let name = node_name(node.topology(), node_id);
        let text = format!("node {name} is unfit to lead, because {reason}; correct that on the node");
        risks.push(WarningKind::UnfitNode.warn(text));
    }
    for difference in node.setting_differences() {
        let text = format!("{}; give both the same value", node.describe_difference(difference));
        risks.push(WarningKind::SettingDiffers.warn(text));
    }
    risks
}

/// Returns a warning for each node that is not online in one of its groups.
pub(super) fn impaired_nodes(node: &ClusterState) -> Vec<Warning> {
    let health = node.raft_status.health();
    let members = health.groups.values().flat_map(|group| &group.members);
    let impaired: BTreeMap<String, &str> = members
        .filter(|member| member.state != MemberState::Online)
        .map(|member| (node_name(node.topology(), &member.node_id), member.state.name()))
        .collect();
    let texts = impaired.iter().map(|(name, state)| format!("node {name} is {state}; see its server log"));
    texts.map(|text| WarningKind::NodeImpaired.warn(text)).collect()
}
