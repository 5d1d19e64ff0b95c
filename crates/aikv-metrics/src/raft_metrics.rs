//! The Prometheus metrics of a cluster node, which are modeled on etcd's metrics. The values come from INFO
//! raft and from the INFO cluster fields that describe the service port.

use super::info::{InfoField, InfoValue};
use super::prometheus::MetricType::{self, Counter, Gauge};
use super::prometheus::MetricsWriter;

/// An INFO field that is exported as a metric without labels.
struct RaftMetric {
    field: &'static str,
    name: &'static str,
    kind: MetricType,
    help: &'static str,
}

const fn metric(field: &'static str, name: &'static str, kind: MetricType, help: &'static str) -> RaftMetric {
    RaftMetric { field, name, kind, help }
}

#[rustfmt::skip]
const RAFT_METRICS: &[RaftMetric] = &[
    metric("raft_role", "aikv_raft_is_leader", Gauge, "1 if this node leads its shard, otherwise 0."),
    metric("raft_term", "aikv_raft_term", Gauge, "Current Raft term of this node's shard."),
    metric("raft_has_leader", "aikv_raft_has_leader", Gauge,
        "1 if this node is in contact with a leader of its shard, otherwise 0."),
    metric("raft_leader_changes", "aikv_raft_leader_changes_seen_total", Counter,
        "Number of leaders that this node has seen in its shard."),
    metric("raft_commit_index", "aikv_raft_commit_index", Gauge, "Index of the last committed log entry."),
    metric("raft_applied_index", "aikv_raft_applied_index", Gauge, "Index of the last applied log entry."),
    metric("raft_commit_lag", "aikv_raft_commit_lag_entries", Gauge,
        "Number of entries in this node's log that are not committed."),
    metric("raft_apply_lag", "aikv_raft_apply_lag_entries", Gauge,
        "Number of committed entries that this node has not applied."),
    metric("raft_recovering", "aikv_raft_recovering", Gauge,
        "1 while this node recovers entries that it may have lost, otherwise 0."),
    metric("raft_cluster_version", "aikv_raft_cluster_version", Gauge,
        "The version whose features the cluster uses."),
    metric("raft_node_version", "aikv_raft_node_version", Gauge,
        "The highest cluster version that this node's release supports."),
    metric("raft_halted_index", "aikv_raft_halted_index", Gauge,
        "The committed entry that this node cannot apply, or 0."),
    metric("raft_disk_stalled", "aikv_raft_disk_stalled", Gauge,
        "1 while WAL writes fail or do not complete, otherwise 0."),
    metric("raft_disk_full", "aikv_raft_disk_full", Gauge,
        "1 while this node's disk has no room for new data, otherwise 0."),
    metric("raft_meta_role", "aikv_raft_meta_is_leader", Gauge,
        "1 if this node leads the metadata group, otherwise 0."),
    metric("raft_meta_term", "aikv_raft_meta_term", Gauge, "Current Raft term of the metadata group."),
    metric("raft_meta_has_leader", "aikv_raft_meta_has_leader", Gauge,
        "1 if this node is in contact with a leader of the metadata group, otherwise 0."),
    metric("raft_meta_leader_changes", "aikv_raft_meta_leader_changes_seen_total", Counter,
        "Number of leaders that this node has seen in the metadata group."),
    metric("raft_snapshot_bytes", "aikv_raft_snapshot_bytes", Gauge,
        "Size of the last Raft snapshot that this node saved or loaded, in bytes."),
    metric("raft_snapshots_saved", "aikv_raft_snapshots_saved_total", Counter,
        "Number of Raft snapshots that this node has saved."),
    metric("raft_snapshots_failed", "aikv_raft_snapshots_failed_total", Counter,
        "Number of Raft snapshots that this node failed to save."),
    metric("raft_snapshots_loaded", "aikv_raft_snapshots_loaded_total", Counter,
        "Number of Raft snapshots that this node has loaded, from its disk or from a leader."),
    metric("raft_failed_nodes", "aikv_cluster_failed_nodes", Gauge, "Number of nodes that have failed."),
    metric("raft_clock_skew_seconds", "aikv_cluster_clock_skew_seconds", Gauge,
        "Largest difference between the clocks of this node and a reachable node."),
    metric("raft_election_timeout_seconds", "aikv_raft_election_timeout_seconds", Gauge,
        "Election timeout in effect, which is the largest cluster-election-timeout of any node."),
    metric("raft_critical_domains", "aikv_cluster_critical_domains", Gauge,
        "Number of zones and hosts whose loss would stop a shard or the metadata group."),
    metric("raft_nodes_without_zone", "aikv_cluster_nodes_without_zone", Gauge,
        "Number of nodes on which cluster-zone is not set."),
    metric("raft_unfit_nodes", "aikv_cluster_unfit_nodes", Gauge,
        "Number of nodes that should not lead, because of their clock or a missing password."),
    metric("service_state", "aikv_service_up", Gauge,
        "1 if the service port serves or relays clients, otherwise 0."),
    metric("service_clients", "aikv_service_clients", Gauge,
        "Number of clients of any service port that this node serves as the leader."),
    metric("service_connections_moved", "aikv_service_connections_moved_total", Counter,
        "Number of connections that this node has taken over from the previous leader."),
    metric("relay_connections", "aikv_relay_connections", Gauge,
        "Number of connections that this node relays to the leader, or holds until there is one."),
    metric("relay_connections_total", "aikv_relay_connections_received_total", Counter,
        "Number of connections that this node has relayed to a leader."),
    metric("relay_connections_refused", "aikv_relay_connections_refused_total", Counter,
        "Number of connections that the relay closed because it had no leader or reached maxclients."),
    metric("relay_dial_failures", "aikv_relay_dial_failures_total", Counter,
        "Number of failed attempts to connect a client to the leader."),
    metric("relay_input_bytes", "aikv_relay_input_bytes_total", Counter,
        "Data that this node has relayed from clients, in bytes."),
    metric("relay_output_bytes", "aikv_relay_output_bytes_total", Counter,
        "Data that this node has relayed to clients, in bytes."),
    metric("reader_state", "aikv_reader_up", Gauge, "1 if the reader port is open, otherwise 0."),
    metric("reader_clients", "aikv_reader_clients", Gauge, "Number of clients of this node's reader port."),
    metric("reader_requests", "aikv_reader_requests_total", Counter,
        "Number of requests that the reader port has run on current data."),
    metric("reader_rounds", "aikv_reader_rounds_total", Counter,
        "Number of times that this node has asked the leader for its commit index."),
];

/// The parts of a `raft_groupN` field that are exported with the label `group`.
#[rustfmt::skip]
const GROUP_METRICS: &[RaftMetric] = &[
    metric("state", "aikv_raft_group_up", Gauge, "1 if the group has a leader that serves, otherwise 0."),
    metric("slots", "aikv_raft_group_slots", Gauge, "Number of hash slots that the group owns."),
    metric("term", "aikv_raft_group_term", Gauge, "Highest Raft term that a member of the group reports."),
    metric("voters", "aikv_raft_group_voters", Gauge, "Number of voters of the group, including witnesses."),
    metric("voters_available", "aikv_raft_group_voters_available", Gauge,
        "Number of voters of the group that are reachable and can write to disk."),
    metric("failures_tolerated", "aikv_raft_group_failures_tolerated", Gauge,
        "Number of further node failures that the group is certain to survive."),
];

/// Adds the metrics for one field of INFO raft.
pub(super) fn add_raft_field(text: &mut MetricsWriter, name: &str, value: &InfoValue) {
    if let Some(metric) = RAFT_METRICS.iter().find(|metric| metric.field == name) {
        text.add_value(metric.name, metric.kind, metric.help, &[], Some(value));
    } else if name == "service_connections_closed" {
        let help = "Number of connections that this node has closed for a leader change or a shutdown.";
        for InfoField { name: reason, value: count } in value.parts() {
            text.add_value(
                "aikv_service_connections_closed_total",
                Counter,
                help,
                &[("reason", reason)],
                Some(count),
            );
        }
    } else if let Some((node, setting)) = value.part("node").zip(value.part("setting")) {
        let help = "1 for each setting in which another node has differed from this one for minutes.";
        let labels = [("node", &node.to_string()[..]), ("setting", &setting.to_string())];
        text.add_value("aikv_cluster_setting_differs", Gauge, help, &labels, Some(&InfoValue::from(1u8)));
    } else if let Some(group) = value.part("group").map(InfoValue::to_string) {
        for metric in GROUP_METRICS {
            text.add_value(
                metric.name,
                metric.kind,
                metric.help,
                &[("group", &group)],
                value.part(metric.field),
            );
        }
    }
}
