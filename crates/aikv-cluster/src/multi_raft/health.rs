//! Sends this node's report to the other nodes, and publishes the health of the cluster to the main thread.

mod links;

use super::{MultiRaft, MultiRaftReady, SharedRaftStatus};
use crate::health::{
    ClockSkew, ClusterHealth, Dialability, Fitness, HealthLog, HealthMonitor, MemberHealth, MemberReport,
    MemberState, NodeReport, SLOW_FSYNC_MS,
};
use crate::ids::{MemberId, NodeId, Term};
use crate::message::ClusterMessage;
use crate::raft_group::MemberRanks;
use crate::timing::Timing;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

/// Maximum size of a small cluster. Computing the health of a larger cluster is expensive, so that is done
/// only once per `REPORT_INTERVAL_US`.
const SMALL_CLUSTER_NODES: usize = 32;
/// Interval at which the health of a small cluster is computed. A topology change triggers the computation at
/// once.
const ASSESS_INTERVAL_US: u64 = 100_000;
/// Interval between reports while the roles of this node do not change.
const REPORT_INTERVAL_US: u64 = 500_000;

#[derive(Default)]
pub(super) struct HealthState {
    pub(crate) monitor: HealthMonitor,
    /// The result of the last assessment.
    pub(crate) latest: Arc<ClusterHealth>,
    assessed_us: u64,
    /// The topology version at the last assessment. `None` if a node has appeared since.
    assessed_version: Option<u64>,
    /// The term and the leader of this node's shard at the last assessment.
    leadership: (Term, Option<MemberId>),
    /// The report that was last sent.
    sent: Arc<NodeReport>,
    sent_us: u64,
    clock_skew: ClockSkew,
    pub(crate) fitness: Fitness,
    links: links::LinkState,
    /// See [`SharedRaftStatus::boot_wall_ms`].
    boot_wall_ms: Option<i64>,
    /// See [`SharedRaftStatus::is_stopping`].
    pub(super) is_stopping: bool,
    /// See [`SharedRaftStatus::has_local_acks`].
    pub(super) has_local_acks: bool,
}

impl HealthState {
    /// See [`NodeReport::silent_nodes`].
    fn silent_nodes(&self, my_id: &NodeId, now_us: u64) -> BTreeSet<NodeId> {
        let own_groups =
            self.latest.groups.values().filter(|group| group.voters().any(|voter| voter.node_id == *my_id));
        let voters = own_groups.flat_map(|group| group.voters()).map(|voter| &voter.node_id);
        voters
            .filter(|id| *id != my_id && self.monitor.recent_report(id, 0, now_us).is_none())
            .cloned()
            .collect()
    }

    pub(super) fn wall_ms(&self, now_us: u64) -> Option<i64> {
        self.boot_wall_ms.map(|ms| ms.saturating_add_unsigned(now_us / 1000))
    }
}

/// Returns true if the other nodes should learn of the change without waiting for the next report.
fn has_role_changed(old: &NodeReport, new: &NodeReport) -> bool {
    let role = |member: &MemberReport| {
        (
            member.member_id,
            member.term,
            member.leader,
            member.is_serving,
            member.is_disk_full,
            member.halted_index,
        )
    };
    !old.members.iter().map(role).eq(new.members.iter().map(role))
        || old.election_timeout_ms != new.election_timeout_ms
        || old.is_unobserved != new.is_unobserved
        || old.default_user != new.default_user
        || old.priority != new.priority
        || old.is_stopping != new.is_stopping
        || old.is_behind != new.is_behind
        || !old.silent_nodes.is_subset(&new.silent_nodes)
        || old.wall_ms.is_none() != new.wall_ms.is_none()
}

impl MultiRaft {
    pub(super) fn on_node_report(
        &mut self,
        from: &NodeId,
        report: Arc<NodeReport>,
        ready: &mut MultiRaftReady,
    ) {
        let group_id = self.groups.shard_id().group_id();
        for member in report.members.iter().filter(|member| member.group_id == group_id) {
            self.groups.data_mut().set_member_full(member.member_id, member.is_disk_full);
            self.groups.data_mut().set_member_observed(member.member_id, !report.is_unobserved);
        }
        let is_receiving = |id: &MemberId| report.links.receiving_members.contains(id);
        for member_id in report.members.iter().map(|member| member.member_id).filter(is_receiving) {
            for (_, group) in self.groups.iter_mut() {
                group.on_member_receiving(member_id);
            }
        }
        if let Some((theirs, mine)) = report.wall_ms.zip(self.health.wall_ms(self.now_us)) {
            self.health.clock_skew.record(from, theirs.saturating_sub(mine), self.now_us);
        }
        if self.health.monitor.record(from, report, self.now_us) && !self.is_forgotten {
            // The sender has just joined or returned, and has no report from this node yet.
            ready.messages.push((from.clone(), ClusterMessage::NodeReport(Arc::clone(&self.health.sent))));
            self.health.assessed_version = None;
        }
    }

    /// Stores the ID of this node's shard in `status`, for other threads to read.
    pub fn publish_shard_id(&self, status: &SharedRaftStatus) {
        status.shard_id.store(self.groups.shard_id().get(), Ordering::Relaxed);
    }

    pub(super) fn publish_health(&mut self, status: &SharedRaftStatus, ready: &mut MultiRaftReady) {
        self.publish_shard_id(status);
        let (topology, now_us) = (self.groups.meta().topology(), self.now_us);
        let state = &mut self.health;
        if state.is_stopping != status.is_stopping.load(Ordering::Relaxed) {
            // The process may exit before the next regular report.
            (state.is_stopping, state.assessed_us) = (!state.is_stopping, 0);
        }
        let data = self.groups.data();
        let leadership = (data.term(), data.live_leader_id());
        if std::mem::replace(&mut state.leadership, leadership) != leadership {
            // The report must precede the topology that names the new primary, which would otherwise list a
            // dead node as a healthy replica, or a live one as failed.
            state.assessed_us = 0;
        }
        state.has_local_acks = status.has_local_acks.load(Ordering::Relaxed);
        let is_small = topology.nodes.len() <= SMALL_CLUSTER_NODES;
        let interval_us = if is_small { ASSESS_INTERVAL_US } else { REPORT_INTERVAL_US };
        if now_us < state.assessed_us + interval_us
            && (!is_small || state.assessed_version == Some(topology.version))
        {
            return;
        }
        let topology = Arc::clone(topology);
        let (own_id, is_unobserved) = (self.groups.data().id(), status.is_unobserved.load(Ordering::Relaxed));
        self.groups.data_mut().set_member_observed(own_id, !is_unobserved);
        state.assessed_us = now_us;
        state.assessed_version = Some(topology.version);
        state.boot_wall_ms = Some(status.boot_wall_ms.load(Ordering::Relaxed)).filter(|ms| *ms != 0);
        let report = Arc::new(self.node_report(status));
        let state = &mut self.health;
        let is_due = now_us >= state.sent_us + REPORT_INTERVAL_US || has_role_changed(&state.sent, &report);
        if is_due && !self.is_forgotten {
            let others = topology.nodes.keys().filter(|id| **id != self.node_id);
            ready
                .messages
                .extend(others.map(|id| (id.clone(), ClusterMessage::NodeReport(Arc::clone(&report)))));
            state.sent = Arc::clone(&report);
            state.sent_us = now_us;
        }
        state.monitor.record(&self.node_id, report, now_us);
        let mut log = HealthLog::default();
        // Log topology changes only once the topology is current. Otherwise the replay of the metadata log
        // after a restart would log old events again.
        if self.topology_is_current {
            state.monitor.log_topology(&topology, &mut log);
        }
        let health = state.monitor.assess(&topology, &self.node_id, now_us, &mut log);
        state.fitness.update(&health, &state.clock_skew.skewed_nodes(&topology, &self.node_id), now_us);
        let unfit_nodes = state.fitness.assess(&topology, now_us, &mut log);
        state.latest = Arc::new(ClusterHealth { unfit_nodes, ..health });
        *status.health.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&state.latest);
        status.clock_skew_ms.store(state.clock_skew.assess(&topology, now_us, &mut log), Ordering::Relaxed);
        self.adopt_largest_timing(status, ready);
        self.allow_for_slowest_disk();
        self.rank_members();
        if self.is_forgotten {
            // A forgotten node receives no reports, so all groups appear to be down.
            return;
        }
        ready.log_lines.append(&mut log.notices);
        ready.log_warnings.append(&mut log.warnings);
    }

    fn node_report(&self, status: &SharedRaftStatus) -> NodeReport {
        let state = &self.health;
        NodeReport {
            versions: self.upgrade.own,
            wall_ms: state.wall_ms(self.now_us),
            election_timeout_ms: self.own_timing.as_ms(),
            is_unobserved: status.is_unobserved.load(Ordering::Relaxed),
            default_user: *status.default_user.lock().unwrap_or_else(PoisonError::into_inner),
            priority: *status.priority.lock().unwrap_or_else(PoisonError::into_inner),
            fsync_ms: status.vitals.fsync_us() / 1000,
            members: self.groups.current().map(|(id, group)| group.report(id)).collect(),
            silent_nodes: state.silent_nodes(&self.node_id, self.now_us),
            repl_offset: status.repl_offset.load(Ordering::Relaxed),
            is_loading: status.is_loading.load(Ordering::Relaxed),
            is_stopping: state.is_stopping,
            is_behind: !self.groups.data().has_caught_up(),
            metrics_address: status.metrics_address.get().copied(),
            links: self.link_report(status),
        }
    }

    /// Passes the last choices to the local members of shards. A member that is not working counts as one
    /// too, so that no leader waits for it while an unfit member could serve.
    fn rank_members(&mut self) {
        let state = &self.health;
        // Ports that close together are detected some seconds apart. So an undialable node takes another
        // node as better only if some probe of that node passes.
        let is_undialable = state.latest.is_undialable(&self.node_id);
        let is_unfit = |member: &MemberHealth| {
            member.is_stopping
                || state.fitness.suspicion(&member.node_id).is_some()
                || (is_undialable && member.dialability != Dialability::Dialable)
        };
        let is_unavailable =
            |member: &MemberHealth| member.state != MemberState::Online && member.node_id != self.node_id;
        for local in self.groups.shards_mut() {
            let health = state.latest.groups.get(&local.shard_id.group_id());
            let members = || health.iter().flat_map(|health| &health.members);
            let id_of = |member: &MemberHealth| Some(member.report.as_ref()?.member_id);
            let ids_where = |accepts: &dyn Fn(&MemberHealth) -> bool| {
                members().filter(|member| accepts(member)).filter_map(id_of).collect()
            };
            local.group.set_member_ranks(MemberRanks {
                unfit: ids_where(&is_unfit),
                unavailable: ids_where(&is_unavailable),
                halted: ids_where(&|member| is_unavailable(member) && member.state == MemberState::Halted),
                priorities: members().filter_map(|member| id_of(member).zip(member.priority)).collect(),
            });
        }
    }

    fn allow_for_slowest_disk(&mut self) {
        let reported_ms = self.health.latest.nodes.values().map(|report| report.fsync_ms);
        let slowest_ms = reported_ms.filter(|ms| *ms >= SLOW_FSYNC_MS).max().unwrap_or(0);
        for (_, group) in self.groups.iter_mut() {
            group.set_slowest_fsync_time(slowest_ms.saturating_mul(1000));
        }
    }

    /// The last report of a node that is down still counts, because a failover may need that node's value.
    fn adopt_largest_timing(&mut self, status: &SharedRaftStatus, ready: &mut MultiRaftReady) {
        let reported_ms = self.health.latest.nodes.values().map(|report| report.election_timeout_ms);
        let timing = reported_ms.map(Timing::from_ms).fold(self.own_timing, Timing::max);
        if std::mem::replace(&mut self.timing, timing) != timing {
            let ms = timing.as_ms();
            ready.log_lines.push(format!("The largest cluster-election-timeout of any node is now {ms} ms"));
        }
        self.detector.set_timing(timing);
        self.health.monitor.set_timing(timing);
        status.election_timeout_ms.store(timing.as_ms(), Ordering::Relaxed);
    }
}
