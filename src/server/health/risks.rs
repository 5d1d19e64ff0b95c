//! The warnings about a cluster. CLUSTER RAFT prints the risks among them.

use crate::cluster::state::ClusterState;
use aikv_cluster::health::{Link, MemberState, group_name, node_name};
use aikv_cluster::ids::GroupId;
use aikv_cluster::topology::{FailureRisk, Topology};
use aikv_metrics::health::{Warning, WarningKind};
use std::collections::BTreeMap;

/// A warning names this many Raft groups, and counts the others.
const MAX_NAMED_GROUPS: usize = 3;

/// Returns a warning for each zone or host whose loss would stop a group. Visits all hash slots.
pub(crate) fn placement_risks(topology: &Topology) -> Vec<Warning> {
    let shard_count = topology.shard_slots().owners().len();
    let warn = |risk: FailureRisk| {
        let groups = describe_stopped_groups(&risk, shard_count);
        WarningKind::CriticalFailureDomain.warn(format!(
            "the loss of {} would stop {groups}; spread the nodes over at least three hosts and zones",
            risk.domain
        ))
    };
    topology.failure_risks().into_iter().map(warn).collect()
}

/// `shard_count` is the number of shards that have slots.
fn describe_stopped_groups(risk: &FailureRisk, shard_count: usize) -> String {
    if risk.shards.len() == shard_count {
        return "the cluster".to_owned();
    }
    let meta = risk.stops_meta_group.then_some(GroupId::INITIAL_META);
    let mut ids = meta.into_iter().chain(risk.shards.iter().map(|id| id.group_id()));
    let names = Vec::from_iter(ids.by_ref().take(MAX_NAMED_GROUPS).map(group_name)).join(", ");
    match ids.count() {
        0 => names,
        others => format!("{names} and {others} more"),
    }
}

/// Returns a warning for each broken link, each unfit node, each setting in which a node differs from this
/// one, and each shard with its own function libraries.
pub(crate) fn node_risks(node: &ClusterState) -> Vec<Warning> {
    let mut risks = Vec::new();
    let health = node.raft_status.health();
    for Link { receiver, sender } in &health.broken_links {
        let [receiver, sender] = [receiver, sender].map(|node_id| node_name(node.topology(), node_id));
        risks.push(WarningKind::BrokenLink.warn(format!(
            "node {receiver} gets no messages from node {sender}; check the path to its cluster-port"
        )));
    }
    for (Link { receiver, sender }, error) in health.failed_dials() {
        let [receiver, sender] = [receiver, sender].map(|node_id| node_name(node.topology(), &node_id));
        risks.push(WarningKind::BrokenLink.warn(format!(
            "node {sender} cannot connect to the cluster-port of node {receiver}: {error}; check the \
             firewall, the MTU and the certificates"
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
    for (shard_id, shard) in &node.topology().shards {
        if let Some((name, _)) = shard.own_libraries.as_ref().and_then(|own| own.iter().next()) {
            let (group, name) = (group_name(shard_id.group_id()), name.escape_ascii());
            risks.push(WarningKind::SettingDiffers.warn(format!(
                "the function library '{name}' of {group} conflicts with that of another shard; run \
                 FUNCTION LOAD REPLACE or FUNCTION DELETE"
            )));
        }
    }
    risks
}

/// Returns a warning for each node that is not online in one of its groups.
pub(super) fn impaired_nodes(node: &ClusterState) -> Vec<Warning> {
    let health = node.raft_status.health();
    let members = health.groups.values().flat_map(|group| &group.members);
    let impaired: BTreeMap<String, MemberState> = members
        .filter(|member| member.state != MemberState::Online)
        .map(|member| (node_name(node.topology(), &member.node_id), member.state))
        .collect();
    let warn = |(name, state): (String, MemberState)| {
        let advice = match state {
            MemberState::Starved => {
                "it gets heartbeats but no entries, so check the MTU on its path to the leader"
            }
            _ => "see its server log",
        };
        WarningKind::NodeImpaired.warn(format!("node {name} is {}; {advice}", state.name()))
    };
    impaired.into_iter().map(warn).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::ids::ShardId;
    use aikv_cluster::topology::FailureDomain;

    #[test]
    fn risk_names_the_cluster_or_a_few_shards() {
        let shards = (0..30).map(|index| ShardId::new(2 * index + 1)).collect();
        let risk =
            FailureRisk { domain: FailureDomain::Zone("east".to_owned()), shards, stops_meta_group: true };
        assert_eq!(describe_stopped_groups(&risk, 30), "the cluster");
        assert_eq!(describe_stopped_groups(&risk, 40), "the metadata group, shard 1, shard 3 and 28 more");
    }
}
