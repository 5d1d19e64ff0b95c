//! Keeps the latest report of each node, and logs the changes in the health and in the topology.

use super::assess::{GroupView, REPORT_TIMEOUT_US, ReceivedReport, members_by_group};
use super::{ClusterHealth, Dialability, GroupHealth, Link, NodeReport, group_name, node_name};
use crate::ids::{GroupId, NodeId, Term};
use crate::timing::Timing;
use crate::topology::Topology;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Interval at which the warning about a group that is down is repeated.
const REPEAT_WARNING_US: u64 = 30_000_000;
/// A link counts as broken after this much silence. The links of a node that has just started are silent too,
/// until the other nodes have reconnected.
const BROKEN_LINK_US: u64 = 3_000_000;
/// An undialable leader that has a successor has handed over after this time.
const HANDOVER_US: u64 = 10_000_000;

/// Lines for the server log.
#[derive(Debug, Default)]
pub(crate) struct HealthLog {
    pub(crate) notices: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// The history of one group.
#[derive(Default)]
struct GroupHistory {
    last_served_us: Option<u64>,
    /// When the group was last up. If the group has never been up, this is when the monitor first saw it.
    last_up_us: u64,
    /// The last warning that the group is down. `None` if the group has been up since.
    outage: Option<Outage>,
    /// The last term in which a leader was seen.
    leader_term: Term,
    failures_tolerated: usize,
    undialable_since_us: BTreeMap<NodeId, u64>,
}

struct Outage {
    waiting_for: String,
    logged_us: u64,
}

#[derive(Default)]
pub(crate) struct HealthMonitor {
    timing: Timing,
    reports: BTreeMap<NodeId, ReceivedReport>,
    groups: BTreeMap<GroupId, GroupHistory>,
    silent_since_us: BTreeMap<Link, u64>,
    /// The topology at the last call to `log_topology`, which logs the changes since then.
    logged_topology: Option<Arc<Topology>>,
    shard_leader_changes: u64,
    meta_leader_changes: u64,
}

impl HealthMonitor {
    pub(crate) fn set_timing(&mut self, timing: Timing) {
        self.timing = timing;
    }

    /// Stores a node's report. Returns true if there was no recent report from that node, because the node is
    /// new or was down. A changed default user counts too, because it shows even a quick restart, after which
    /// the node must learn whether others need a password before it serves.
    pub(crate) fn record(&mut self, node_id: &NodeId, report: Arc<NodeReport>, now_us: u64) -> bool {
        let default_user = report.default_user;
        let old = self.reports.insert(node_id.clone(), ReceivedReport { report, received_us: now_us });
        let old = old.filter(|old| old.report.default_user == default_user);
        old.is_none_or(|old| now_us >= old.received_us + self.timing.scale(REPORT_TIMEOUT_US))
    }

    /// Returns a node's report, if it arrived after `since_us` and has not timed out.
    pub(crate) fn recent_report(&self, node_id: &NodeId, since_us: u64, now_us: u64) -> Option<&NodeReport> {
        let ReceivedReport { report, received_us } = self.reports.get(node_id)?;
        (since_us < *received_us && now_us < received_us + self.timing.scale(REPORT_TIMEOUT_US))
            .then_some(report)
    }

    /// Compensates for a pause of this thread, so that the pause does not make the reports of other nodes
    /// time out.
    pub(crate) fn skip_pause(&mut self, pause_us: u64, now_us: u64) {
        let shift = |at_us: &mut u64| *at_us = (*at_us + pause_us).min(now_us);
        for report in self.reports.values_mut() {
            shift(&mut report.received_us);
        }
        for served_us in self.groups.values_mut().filter_map(|history| history.last_served_us.as_mut()) {
            shift(served_us);
        }
        for since_us in self.silent_since_us.values_mut() {
            shift(since_us);
        }
    }

    /// Computes the health of all groups and logs the changes. `my_id` must have a recorded report.
    pub(crate) fn assess(
        &mut self,
        topology: &Topology,
        my_id: &NodeId,
        now_us: u64,
        log: &mut HealthLog,
    ) -> ClusterHealth {
        let timeout_us = self.timing.scale(REPORT_TIMEOUT_US);
        let is_recent = |at_us: u64| now_us < at_us + timeout_us;
        let local = self.reports.get(my_id).map_or(&[][..], |received| &received.report.members);
        let meta_id = local.first().map_or(GroupId::INITIAL_META, |meta| meta.group_id);
        let my_shard = topology.nodes.get(my_id).map(|node| node.shard_id.group_id());
        let (mut groups, mut histories, mut is_meta_up) = (BTreeMap::new(), BTreeMap::new(), true);
        let mut reported = members_by_group(&self.reports);
        for id in std::iter::once(meta_id).chain(topology.shards.keys().map(|shard| shard.group_id())) {
            let new = || GroupHistory { last_up_us: now_us, ..GroupHistory::default() };
            let mut history = self.groups.remove(&id).unwrap_or_else(new);
            let members = reported.remove(&id).unwrap_or_default();
            let view = GroupView::new(topology, id, &self.reports, members, is_recent);
            history.last_served_us = history.last_served_us.max(view.last_served_us());
            let is_up = history.last_served_us.is_some_and(is_recent);
            is_meta_up &= is_up || !id.is_meta();
            let mut health = view.health(is_up, is_meta_up);
            history.track_undialable(&mut health, self.timing, now_us);
            if let Some(leader) = health.leader.as_ref().filter(|_| health.term > history.leader_term) {
                history.leader_term = health.term;
                self.meta_leader_changes += u64::from(id.is_meta());
                self.shard_leader_changes += u64::from(my_shard == Some(id));
                // Log the leader only if it is another node and this node belongs to the group. This node
                // logs its own election elsewhere, and `log_topology` logs the primaries of other shards.
                if leader != my_id && local.iter().any(|member| member.group_id == id) {
                    let (leader, group, term) = (node_name(topology, leader), group_name(id), health.term);
                    log.notices.push(format!("Node {leader} is the leader of {group} in term {term}"));
                }
            }
            history.log_outage(topology, id, &health, now_us, log);
            history.log_tolerance(id, &health, log);
            groups.insert(id, health);
            histories.insert(id, history);
        }
        self.groups = histories;
        // Keep a recent report even if the topology does not list its sender. The sender may be about to
        // join.
        self.reports
            .retain(|id, received| topology.nodes.contains_key(id) || is_recent(received.received_us));
        ClusterHealth {
            broken_links: self.track_silent_links(&groups, now_us),
            groups,
            nodes: self
                .reports
                .iter()
                .map(|(id, received)| (id.clone(), Arc::clone(&received.report)))
                .collect(),
            unfit_nodes: BTreeMap::new(),
            shard_leader_changes: self.shard_leader_changes,
            meta_leader_changes: self.meta_leader_changes,
        }
    }

    /// Returns the links that count as broken.
    fn track_silent_links(&mut self, groups: &BTreeMap<GroupId, GroupHealth>, now_us: u64) -> Vec<Link> {
        let before = std::mem::take(&mut self.silent_since_us);
        for link in groups.values().flat_map(GroupHealth::silent_links) {
            let since_us = before.get(&link).copied().unwrap_or(now_us);
            self.silent_since_us.insert(link, since_us);
        }
        let limit_us = self.timing.scale(BROKEN_LINK_US);
        let broken = self.silent_since_us.iter().filter(|(_, since_us)| now_us >= *since_us + limit_us);
        broken.map(|(link, _)| link.clone()).collect()
    }

    /// Logs the changes since the last call: new primaries, and nodes that joined, left, failed or returned.
    pub(crate) fn log_topology(&mut self, topology: &Arc<Topology>, log: &mut HealthLog) {
        let Some(old) = self.logged_topology.replace(Arc::clone(topology)) else { return };
        if Arc::ptr_eq(&old, topology) {
            return;
        }
        for (id, node) in &topology.nodes {
            let name = node_name(topology, id);
            match (old.nodes.get(id).map(|old| old.failed), node.failed) {
                (None, _) => log.notices.push(format!("Node {id} ({name}) joined the cluster")),
                (Some(false), true) => log.warnings.push(format!(
                    "Marking node {id} ({name}) as failing: no contact within cluster-node-timeout"
                )),
                (Some(true), false) => log
                    .notices
                    .push(format!("Clear FAIL state for node {id} ({name}): it is reachable again")),
                (Some(_), _) => {}
            }
        }
        for id in old.nodes.keys().filter(|id| !topology.nodes.contains_key(*id)) {
            log.notices.push(format!("Node {id} ({}) left the cluster", node_name(&old, id)));
        }
        for (id, shard) in &topology.shards {
            if let (Some(before), Some(now)) = (old.primary_of(*id), topology.primary_of(*id))
                && before != now
            {
                let (before, now, term) = (node_name(&old, before), node_name(topology, now), shard.term);
                log.notices.push(format!("Failover of shard {id:x} from {before} to {now} in term {term}"));
            }
        }
    }
}

impl GroupHistory {
    /// Keeps a node undialable until a probe passes. Dialers that restart have forgotten their failures.
    fn track_undialable(&mut self, health: &mut GroupHealth, timing: Timing, now_us: u64) {
        let before = std::mem::take(&mut self.undialable_since_us);
        for member in &mut health.members {
            let since_us = match member.dialability {
                Dialability::Dialable => None,
                Dialability::Unproven => before.get(&member.node_id).copied(),
                Dialability::Undialable => before.get(&member.node_id).copied().or(Some(now_us)),
            };
            if let Some(since_us) = since_us {
                member.dialability = Dialability::Undialable;
                self.undialable_since_us.insert(member.node_id.clone(), since_us);
            }
        }
        let since_us = health.leader.as_ref().and_then(|leader| self.undialable_since_us.get(leader));
        health.keeps_undialable_leader = since_us.is_some_and(|us| now_us >= us + timing.scale(HANDOVER_US));
    }

    fn log_outage(
        &mut self,
        topology: &Topology,
        id: GroupId,
        health: &GroupHealth,
        now_us: u64,
        log: &mut HealthLog,
    ) {
        let Some(waiting_for) = &health.waiting_for else {
            if self.outage.take().is_some() {
                log.notices.push(format!("Recovered: {} is up again", group_name(id)));
            }
            self.last_up_us = now_us;
            return;
        };
        let is_due = match &self.outage {
            Some(outage) if outage.waiting_for == *waiting_for => {
                now_us >= outage.logged_us + REPEAT_WARNING_US
            }
            Some(outage) => now_us >= outage.logged_us + REPORT_TIMEOUT_US,
            // Delay the first warning about a group that has never served, because its reports may still be
            // on their way.
            None => self.last_served_us.is_some() || now_us >= self.last_up_us + REPORT_TIMEOUT_US,
        };
        if is_due && id.shard_id().is_none_or(|shard_id| topology.has_slots(shard_id)) {
            log.warnings.push(format!("Outage: {} is waiting for {waiting_for}", group_name(id)));
            self.outage = Some(Outage { waiting_for: waiting_for.clone(), logged_us: now_us });
        }
    }

    fn log_tolerance(&mut self, id: GroupId, health: &GroupHealth, log: &mut HealthLog) {
        let now = health.failures_tolerated();
        let before = std::mem::replace(&mut self.failures_tolerated, now);
        if before > 0 && now == 0 && health.is_up() {
            let (available, voters) = (health.dependable_voters().len(), health.voters().count());
            log.warnings.push(format!(
                "One more failure would stop {}: {available} of {voters} voters are available. See \
                 aikv status",
                group_name(id)
            ));
        }
    }
}
