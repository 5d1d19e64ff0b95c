//! Reacts to links that carry heartbeats, but no new connections or no large messages.

use crate::health::{LinkProbes, LinkReport};
use crate::ids::{MemberId, NodeId, RelayDrops};
use crate::multi_raft::{MultiRaft, MultiRaftReady, SharedRaftStatus};
use crate::raft_group::RaftGroup;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

/// A leader that its peers cannot dial hands over at most once in this time, in case the fault follows the
/// leadership.
const HANDOVER_INTERVAL_US: u64 = 600_000_000;
/// Received bytes count for this long, so that at least one report shows them.
const RECEIVING_US: u64 = 1_000_000;

#[derive(Default)]
pub(in crate::multi_raft) struct LinkState {
    probes: LinkProbes,
    /// When each node last delivered a part of a message or snapshot.
    received_us: BTreeMap<NodeId, u64>,
    next_handover_us: u64,
}

impl MultiRaft {
    /// Reports the result of a probe that [`MultiRaftReady::probes`] has requested.
    pub fn on_probe_result(&mut self, node_id: NodeId, result: Result<(), String>) {
        self.health.links.probes.record(node_id, result);
    }

    /// Reports that a message or a snapshot from `node_id` is arriving, but is not complete yet.
    pub fn on_partial_delivery(&mut self, node_id: &NodeId) {
        self.health.links.received_us.insert(node_id.clone(), self.now_us);
    }

    pub(super) fn link_report(&self, status: &SharedRaftStatus) -> LinkReport {
        let links = &self.health.links;
        let is_receiving = |group: &&RaftGroup| {
            let leader = group.leader_id().and_then(|id| self.routes.get(&id));
            !group.is_leader()
                && (group.is_digesting() || leader.is_some_and(|it| links.received_us.contains_key(it)))
        };
        let groups = || self.groups.current().map(|(_, group)| group);
        // In HA mode, the absence of a failure vouches for a node, so it must stand for a passed probe.
        let topology = self.topology();
        let listed = topology.nodes.keys().filter(|id| !topology.mode.is_sharded() && **id != self.node_id);
        LinkReport {
            probe_failures: links.probes.failures(listed),
            receiving_members: groups().filter(is_receiving).map(RaftGroup::id).collect(),
            starved_members: groups().flat_map(RaftGroup::starved_members).collect(),
            relay_drops: RelayDrops(status.relay_drops.load(Relaxed)),
        }
    }

    pub(in crate::multi_raft) fn links_cron(&mut self, ready: &mut MultiRaftReady) {
        let (peers, links) = (self.nodes_to_probe(), &mut self.health.links);
        links.received_us.retain(|_, at_us| self.now_us < *at_us + RECEIVING_US);
        let count_dialers = |node_id: &NodeId| self.health.latest.count_dialers(node_id);
        ready.probes.extend(links.probes.take_due(&peers, count_dialers, self.now_us));
        self.hand_over_if_undialable(ready);
        self.step_down_if_starving(ready);
    }

    /// Returns the running voters of the groups in which this node votes. A node that only follows its shard
    /// also needs the leader, to which it relays.
    fn nodes_to_probe(&self) -> BTreeSet<NodeId> {
        let own_shard = self.groups.shard_id().group_id();
        let groups = self.health.latest.groups.iter().filter(|(id, group)| {
            **id == own_shard || group.voters().any(|voter| voter.node_id == self.node_id)
        });
        let voters = groups.flat_map(|(_, group)| group.voters()).map(|voter| &voter.node_id);
        let is_running = |id: &&NodeId| self.health.monitor.recent_report(id, 0, self.now_us).is_some();
        voters.filter(|id| **id != self.node_id).filter(is_running).cloned().collect()
    }

    fn hand_over_if_undialable(&mut self, ready: &mut MultiRaftReady) {
        if self.groups.data().is_serving()
            && self.now_us >= self.health.links.next_handover_us
            && self.groups.meta().group.has_leader()
            && self.health.latest.is_undialable(&self.node_id)
        {
            let successors = self.groups.data_mut().preferred_successors();
            self.invite(successors, ready);
        }
    }

    /// Must run when this primary has paused its clients for a handover.
    pub(in crate::multi_raft) fn record_handover(&mut self, ready: &mut MultiRaftReady) {
        if self.health.latest.is_undialable(&self.node_id) {
            self.health.links.next_handover_us = self.now_us + HANDOVER_INTERVAL_US;
            self.groups.data_mut().withdraw_invitations();
            ready
                .log_warnings
                .push("Handing over, because no node can connect to this cluster-port".to_owned());
        }
    }

    /// Returns the members that a stopping primary invites now. Those that no node can dial are left out
    /// while there is any other.
    pub(in crate::multi_raft) fn successors_before_stop(&mut self) -> Vec<MemberId> {
        let mut ids = self.groups.data_mut().successors_to_invite();
        if let Some(group) = self.health.latest.groups.get(&self.groups.shard_id().group_id()) {
            ids.retain(|id| !group.has_dialable_alternative_to(*id));
        }
        ids
    }

    fn step_down_if_starving(&mut self, ready: &mut MultiRaftReady) {
        let can_be_replaced =
            |id| self.health.latest.groups.get(&id).is_some_and(|it| it.can_replace_leader());
        let starving = self
            .groups
            .current()
            .filter(|(id, group)| group.lacks_receiving_quorum() && can_be_replaced(*id));
        for member_id in Vec::from_iter(starving.map(|(_, group)| group.id())) {
            ready.log_warnings.push(
                "Stepping down, because no quorum has received this leader's entries for \
                 cluster-stuck-timeout. Heartbeats arrive, so check the MTU on the paths to the other nodes"
                    .to_owned(),
            );
            self.with_member(member_id, ready, RaftGroup::step_down_for_starvation);
        }
    }
}
