//! The dashboard's cluster view. The main thread does no extra work for this view: it only shares its
//! existing topology and health assessment. The HTTP thread builds the view from them when a dashboard polls.

use aikv_cluster::health::{ClusterHealth, GroupHealth, MemberHealth, node_name};
use aikv_cluster::ids::{GroupId, NodeId, SlotRange, Term};
use aikv_cluster::topology::{ShardSlots, Topology};
use serde::Serialize;
use std::net::IpAddr;
use std::sync::Arc;

/// The state of the cluster, as this node knows it.
pub struct ClusterSnapshot {
    /// The node that serves the dashboard.
    pub my_id: NodeId,
    /// Contains the secrets of the nodes, and so must never be serialized as a whole.
    pub topology: Arc<Topology>,
    /// The latest reports of the nodes.
    pub health: Arc<ClusterHealth>,
}

#[derive(Serialize)]
pub(super) struct ClusterView<'a> {
    /// `None` until the Raft thread has assessed the cluster.
    metadata: Option<GroupView<'a>>,
    /// Ordered by their first slot. Shards without slots are last.
    shards: Vec<GroupView<'a>>,
    /// The zones and hosts whose loss would stop a Raft group.
    critical_domains: Vec<String>,
}

#[derive(Serialize)]
struct GroupView<'a> {
    /// The shard ID as in CLUSTER RAFT. `None` for the metadata group.
    id: Option<String>,
    slots: Vec<SlotRange>,
    term: Term,
    has_leader: bool,
    voters: usize,
    voters_available: usize,
    quorum: usize,
    failures_tolerated: usize,
    waiting_for: Option<&'a str>,
    members: Vec<MemberView<'a>>,
}

#[derive(Serialize)]
struct MemberView<'a> {
    node_id: &'a NodeId,
    /// The client address.
    address: String,
    host: &'a str,
    /// The name that the node announces or that its machine has. May be empty.
    hostname: &'a str,
    zone: &'a str,
    is_myself: bool,
    role: &'static str,
    state: &'static str,
    lag_entries: Option<u64>,
    /// `None` if the member has no metrics port, or has sent no report since the local node started.
    dashboard: Option<DashboardAddress>,
}

/// The address on which a node's metrics port listens. The IP address may be a wildcard or a loopback one.
#[derive(Serialize)]
struct DashboardAddress {
    ip: IpAddr,
    port: u16,
}

impl<'a> ClusterView<'a> {
    pub(super) fn new(snapshot: &'a ClusterSnapshot) -> ClusterView<'a> {
        let slots = snapshot.topology.shard_slots();
        let groups =
            snapshot.health.groups.iter().map(|(id, group)| GroupView::new(snapshot, &slots, *id, group));
        let (mut shards, mut metadata): (Vec<_>, Vec<_>) = groups.partition(|group| group.id.is_some());
        shards.sort_by_key(|shard| shard.slots.first().map_or(u16::MAX, |range| range.first));
        let risks = snapshot.topology.failure_risks();
        let critical_domains = risks.iter().map(|risk| risk.domain.to_string()).collect();
        ClusterView { metadata: metadata.pop(), shards, critical_domains }
    }

    /// Describes a shard that has slots and no leader. The dashboard shows this at once, whereas
    /// `cluster_state` reports it only after two seconds.
    pub(super) fn leaderless_shard(&self) -> Option<String> {
        let shard = self.shards.iter().find(|shard| !shard.has_leader && !shard.slots.is_empty())?;
        Some(format!("shard {} has no leader", shard.id.as_ref()?))
    }
}

impl<'a> GroupView<'a> {
    fn new(
        snapshot: &'a ClusterSnapshot,
        slots: &ShardSlots,
        id: GroupId,
        group: &'a GroupHealth,
    ) -> GroupView<'a> {
        let mut members: Vec<_> =
            group.members.iter().map(|member| MemberView::new(snapshot, group, member)).collect();
        // Sort by address, so that the rows keep their places during a failover.
        members.sort_by(|a, b| a.address.cmp(&b.address));
        GroupView {
            id: id.shard_id().map(|id| format!("{id:x}")),
            slots: id.shard_id().map(|id| slots.ranges(id).to_vec()).unwrap_or_default(),
            term: group.term,
            has_leader: group.leader.is_some(),
            voters: group.voters().count(),
            voters_available: group.available_voters().count(),
            quorum: group.quorum(),
            failures_tolerated: group.failures_tolerated(),
            waiting_for: group.waiting_for.as_deref(),
            members,
        }
    }
}

impl<'a> MemberView<'a> {
    fn new(snapshot: &'a ClusterSnapshot, group: &GroupHealth, member: &'a MemberHealth) -> MemberView<'a> {
        let node_id = &member.node_id;
        let node = snapshot.topology.nodes.get(node_id);
        let metrics_address = snapshot.health.nodes.get(node_id).and_then(|report| report.metrics_address);
        MemberView {
            node_id,
            address: node_name(&snapshot.topology, node_id),
            host: node.map_or("", |node| &node.address.host),
            hostname: node.map_or("", |node| {
                if node.address.hostname.is_empty() { &node.machine } else { &node.address.hostname }
            }),
            zone: node.map_or("", |node| &node.zone),
            is_myself: *node_id == snapshot.my_id,
            role: role_name(group, member),
            state: member.state.name(),
            lag_entries: member.lag_entries,
            dashboard: metrics_address
                .map(|address| DashboardAddress { ip: address.ip(), port: address.port() }),
        }
    }
}

fn role_name(group: &GroupHealth, member: &MemberHealth) -> &'static str {
    if member.is_witness {
        "witness"
    } else if group.leader.as_ref() == Some(&member.node_id) {
        "primary"
    } else if member.is_voter {
        "replica"
    } else {
        "learner"
    }
}
