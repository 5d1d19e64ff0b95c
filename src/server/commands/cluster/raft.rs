//! CLUSTER RAFT and INFO raft, which report the Raft groups.

use super::cluster_state;
use crate::cluster::address::ShownAddress;
use crate::cluster::state::ClusterState;
use crate::server::ServerCtx;
use crate::server::health::risks::{node_risks, placement_risks};
use aikv_clients::client::ConnInfo;
use aikv_cluster::health::{ClusterHealth, GroupHealth, MemberHealth, MemberState, RaftRole, node_name};
use aikv_cluster::ids::GroupId;
use aikv_cluster::topology::{ShardSlots, Topology};
use aikv_cluster::version::NodeVersions;
use aikv_db::command::Outcome;
use aikv_db::command::error::CmdResult;
use aikv_db::stats::histogram::Durations;
use aikv_metrics::info::{Info, InfoField, InfoValue, field};
use aikv_sys::util::text::host_and_port;
use std::sync::atomic::Ordering;

/// Returns the groups worth reporting: the metadata group first, and then the shards.
fn groups(health: &ClusterHealth) -> impl Iterator<Item = (GroupId, &GroupHealth)> {
    let of_kind = |is_meta| health.groups.iter().filter(move |(id, _)| id.is_meta() == is_meta);
    of_kind(true).chain(of_kind(false)).map(|(id, group)| (*id, group))
}

fn group_label(id: GroupId) -> String {
    id.shard_id().map_or_else(|| "metadata".to_owned(), |shard_id| format!("{shard_id:x}"))
}

/// Returns the `name=value` pairs that describe a group.
fn group_summary(
    topology: &Topology,
    slots: &ShardSlots,
    id: GroupId,
    group: &GroupHealth,
) -> [InfoField; 8] {
    let slots = id.shard_id().map_or(0, |shard_id| slots.count(shard_id));
    let leader = group.leader.as_ref().map_or_else(|| "-".to_owned(), |id| node_name(topology, id));
    [
        field("group", group_label(id)),
        field("state", InfoValue::state(group.is_up(), "ok", "fail")),
        field("slots", slots),
        field("leader", leader),
        field("term", group.term.0),
        field("voters", group.voters().count()),
        field("voters_available", group.available_voters().count()),
        field("failures_tolerated", group.failures_tolerated()),
    ]
}

/// Returns the fields with which `aikv status` reaches a member, where those differ from the member's name.
fn other_addresses(topology: &Topology, member: &MemberHealth, conn: &ConnInfo) -> String {
    let mut fields = String::new();
    let Some(node) = topology.nodes.get(&member.node_id) else { return fields };
    let (internal, client) = (ShownAddress::internal(node, conn), ShownAddress::for_client(node, conn));
    let client_host = if client.hostname.is_empty() { client.ip } else { client.hostname };
    for (name, address) in [
        ("address", host_and_port(internal.ip, internal.port)),
        ("client_address", host_and_port(client_host, client.port)),
    ] {
        if address != node_name(topology, &member.node_id) {
            fields += &format!(" {name}={address}");
        }
    }
    fields
}

fn member_line(topology: &Topology, member: &MemberHealth, conn: &ConnInfo) -> String {
    let kind = match (member.is_witness, member.is_voter) {
        (true, true) => "witness",
        (true, false) => "joining-witness",
        (false, true) => "voter",
        (false, false) => "learner",
    };
    let (address, state) = (node_name(topology, &member.node_id), member.state.name());
    let progress = member.report.as_ref().map_or_else(String::new, |report| {
        let role = if member.state == MemberState::Unreachable { "-" } else { report.role.name() };
        format!(" role={role} last_index={} commit_index={}", report.last_index, report.commit_index)
    });
    let lag = member.lag_entries.map_or_else(String::new, |entries| format!(" lag={entries}"));
    let priority = member.priority.map_or_else(String::new, |priority| format!(" priority={priority}"));
    let addresses = other_addresses(topology, member, conn);
    format!("  {} {address} {kind} {state}{progress}{lag}{priority}{addresses}\n", member.node_id)
}

/// Returns the cluster version, and during an upgrade the last reported versions of each node.
fn version_lines(topology: &Topology, health: &ClusterHealth) -> String {
    let current = topology.cluster_version();
    let mut text = format!("cluster_version={current}\n");
    let versions_of = |node_id| health.nodes.get(node_id).and_then(|report| report.versions);
    if topology.nodes.keys().filter_map(versions_of).all(|versions| versions.release == current) {
        return text;
    }
    for node_id in topology.nodes.keys() {
        let versions = match versions_of(node_id) {
            Some(NodeVersions { release, format }) => {
                format!("node_version={release} directory_format={format}")
            }
            None => "node_version=unknown".to_owned(),
        };
        text += &format!("  {} {versions}\n", node_name(topology, node_id));
    }
    text
}

pub(super) fn raft(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let (topology, health) = (cluster.topology(), cluster.raft_status.health());
    let mut text = String::new();
    let slots = topology.shard_slots();
    for (id, group) in groups(&health) {
        let summary =
            group_summary(topology, &slots, id, group).map(|part| format!("{}={}", part.name, part.value));
        text += &(summary.join(" ") + "\n");
        text.extend(group.waiting_for.iter().map(|cause| format!("  waiting for {cause}\n")));
        text.extend(group.members.iter().map(|member| member_line(topology, member, &ctx.client.conn)));
    }
    text += &version_lines(topology, &health);
    for risk in placement_risks(topology).into_iter().chain(node_risks(cluster)) {
        text += &format!("risk: {}\n", risk.text);
    }
    if let count @ 1.. = topology.nodes_without_zone() {
        text +=
            &format!("risk: cluster-zone is not set on {count} nodes, so zones are not checked for them\n");
    }
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Adds the fields of INFO raft.
pub(crate) fn info_fields(cluster: &ClusterState, info: &mut Info) {
    let (health, stats) = (cluster.raft_status.health(), &cluster.stats);
    let members = health.nodes.get(cluster.my_id()).map_or(&[][..], |node| &node.members);
    if let [meta, data, witnesses @ ..] = members {
        // A primary does not apply entries from the log, because it executes its writes before they are
        // committed.
        let applied = cluster.shard.applied_index().filter(|_| !cluster.is_primary());
        let applied = applied.unwrap_or(data.commit_index);
        info.add("raft_shard", group_label(data.group_id));
        info.add("raft_role", role(data.role));
        info.add("raft_term", data.term.0);
        info.add("raft_has_leader", u8::from(data.leader.is_some()));
        info.add("raft_leader_changes", health.shard_leader_changes);
        info.add("raft_last_index", data.last_index.0);
        info.add("raft_commit_index", data.commit_index.0);
        info.add("raft_applied_index", applied.0);
        info.add("raft_commit_lag", data.last_index.entries_since(data.commit_index));
        info.add("raft_apply_lag", data.commit_index.entries_since(applied));
        info.add("raft_recovering", u8::from(data.is_recovering));
        info.add("raft_halted_index", cluster.shard.halted_index().unwrap_or_default().0);
        info.add("raft_disk_stalled", u8::from(cluster.is_disk_stalled()));
        info.add("raft_disk_full", u8::from(data.is_disk_full));
        info.add("raft_witness_of_shards", witnesses.len());
        info.add("raft_meta_role", role(meta.role));
        info.add("raft_meta_term", meta.term.0);
        info.add("raft_meta_has_leader", u8::from(meta.leader.is_some()));
        info.add("raft_meta_leader_changes", health.meta_leader_changes);
        info.add("raft_snapshot_index", data.snapshot_index.0);
    }
    info.add("raft_node_id", cluster.my_id().to_string());
    info.add("raft_cluster_version", cluster.topology().cluster_version().0);
    info.add("raft_node_version", cluster.versions().release.0);
    info.add("raft_directory_format", cluster.versions().format.0);
    info.add("raft_snapshot_bytes", cluster.raft_status.snapshot_bytes.load(Ordering::Relaxed));
    info.add("raft_snapshots_saved", stats.snapshots_saved);
    info.add("raft_snapshots_failed", stats.snapshots_failed);
    info.add("raft_snapshots_loaded", stats.snapshots_loaded);
    info.add("raft_commit_latency_usec", percentiles(&stats.commits));
    info.add("raft_wal_fsync_usec", percentiles(&stats.wal_fsyncs));
    info.add("raft_failed_nodes", cluster.failed_node_count());
    let skew_ms = cluster.raft_status.clock_skew_ms.load(Ordering::Relaxed);
    info.add("raft_clock_skew_seconds", skew_ms as f64 / 1000.0);
    info.add("raft_election_timeout_seconds", cluster.raft_status.timing().as_ms() as f64 / 1000.0);
    info.add("raft_critical_domains", cluster.topology().failure_risks().len());
    info.add("raft_nodes_without_zone", cluster.topology().nodes_without_zone());
    info.add("raft_unfit_nodes", health.unfit_nodes.len());
    for (index, difference) in cluster.setting_differences().iter().enumerate() {
        let node = field("node", node_name(cluster.topology(), &difference.node_id));
        info.add(format!("raft_difference{index}"), [node, field("setting", difference.setting.clone())]);
    }
    let slots = cluster.topology().shard_slots();
    for (index, (id, group)) in groups(&health).enumerate() {
        info.add(format!("raft_group{index}"), group_summary(cluster.topology(), &slots, id, group));
    }
}

fn role(role: RaftRole) -> InfoValue {
    InfoValue::State { word: role.name(), is_on: role == RaftRole::Leader }
}

fn percentiles(durations: &Durations) -> [InfoField; 4] {
    let us = |name, percent| field(name, durations.counts.percentile(percent) / 1000);
    [field("count", durations.counts.count()), us("p50", 50.0), us("p99", 99.0), us("p99.9", 99.9)]
}
