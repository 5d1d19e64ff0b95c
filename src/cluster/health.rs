//! The state of the cluster for CLUSTER INFO and the health checks, and the Raft statistics that the main
//! thread collects. The Raft thread determines the health of each Raft group; see [`aikv_cluster::health`].

use super::route_error::halt_reason;
use super::state::ClusterState;
use super::{Cluster, ClusterCtx};
use crate::lifecycle::Lifecycle;
use aikv_cluster::health::{ClusterHealth, MemberHealth, MemberState, SLOW_FSYNC_MS, group_name};
use aikv_cluster::ids::ShardId;
use aikv_config::Config;
use aikv_db::propagation::ReplOffset;
use aikv_db::stats::histogram::Durations;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

const FORGOTTEN: &str = "the cluster has forgotten this node";
const FSYNC_WARNING_INTERVAL_MS: u64 = 60_000;
/// The part of a shutdown's wait that a running command leaves for the election of a successor.
const ELECTION_RESERVE_MS: u64 = 2_000;
/// A stopping node's main thread is not taken for stuck after less than this.
const MIN_BLOCKED_MS: u64 = 400;

#[derive(Default)]
pub(crate) struct RaftStats {
    /// Time from the submission of an entry to the report of its commit.
    pub commits: Durations,
    pub wal_fsyncs: Durations,
    pub snapshots_saved: u64,
    pub snapshots_failed: u64,
    pub snapshots_loaded: u64,
    /// The value of `snapshots_saved + snapshots_loaded` at the last failure.
    successes_at_failure: Option<u64>,
    /// Whether the cluster state that was last logged is `ok`. `None` before the first check.
    was_ok: Option<bool>,
    next_fsync_warning: MonoMs,
    /// `None` on a primary, and while the link to the primary is up.
    link_down_since: Option<MonoMs>,
}

struct SubmittedEntry {
    end_offset: ReplOffset,
    submitted_ns: u64,
}

/// The submission times of a primary's uncommitted entries.
#[derive(Default)]
pub(crate) struct CommitTimes(VecDeque<SubmittedEntry>);

impl CommitTimes {
    pub(super) fn on_submitted(&mut self, end_offset: ReplOffset, now_ns: u64) {
        self.0.push_back(SubmittedEntry { end_offset, submitted_ns: now_ns });
    }

    /// Records the commit of the entries up to `offset`, and returns the longest latency in nanoseconds.
    pub(crate) fn on_committed(&mut self, offset: ReplOffset, now_ns: u64, commits: &mut Durations) -> u64 {
        let mut longest_ns = 0;
        while let Some(entry) = self.0.pop_front_if(|entry| entry.end_offset <= offset) {
            let latency_ns = now_ns.saturating_sub(entry.submitted_ns);
            commits.record(latency_ns);
            longest_ns = longest_ns.max(latency_ns);
        }
        longest_ns
    }
}

impl RaftStats {
    pub(crate) fn record_failed_snapshot(&mut self) {
        self.snapshots_failed += 1;
        self.successes_at_failure = Some(self.snapshots_saved + self.snapshots_loaded);
    }

    /// Returns true if no snapshot has compacted the log since one failed.
    pub(crate) fn is_snapshot_failing(&self) -> bool {
        self.successes_at_failure == Some(self.snapshots_saved + self.snapshots_loaded)
    }

    fn warn_if_fsync_is_slow(&mut self, ms: u64, now: MonoMs) {
        if ms >= SLOW_FSYNC_MS && now >= self.next_fsync_warning {
            self.next_fsync_warning = now.plus_ms(FSYNC_WARNING_INTERVAL_MS);
            log::warn!(
                "An fsync of the Raft log took {ms} ms. Slow fsyncs delay failovers, and above 1000 ms also \
                 writes. Check the disk's load and its IOPS limit"
            );
        }
    }
}

impl ClusterState {
    /// Shows the Raft thread that the main thread made progress `blocked_ms` ago. If a shutdown may wait for
    /// another `shutdown_ms`, no command may block it so long that the successor's election would not fit.
    pub(crate) fn report_progress(&self, config: &Config, blocked_ms: u64, shutdown_ms: Option<u64>) {
        let (timeout_ms, sleep_ms) = (config.cluster_stuck_timeout, u64::from(1000 / config.hz.max(1)));
        let stuck_ms = (timeout_ms > 0).then(|| timeout_ms.saturating_sub(blocked_ms));
        let shutdown_ms = shutdown_ms.map(|ms| ms.saturating_sub(ELECTION_RESERVE_MS).max(MIN_BLOCKED_MS));
        let limit_ms = stuck_ms.into_iter().chain(shutdown_ms).min();
        self.raft_status.vitals.report_progress(limit_ms.map(|ms| (ms + sleep_ms) * 1000));
    }

    pub(crate) fn set_stopping(&self, is_stopping: bool) {
        self.raft_status.is_stopping.store(is_stopping, Ordering::Relaxed);
    }

    /// Returns true if this node's own disk has no room for new data.
    pub(crate) fn is_disk_full(&self) -> bool {
        let health = self.raft_status.health();
        health.nodes.get(self.my_id()).is_some_and(|node| node.members.iter().any(|own| own.is_disk_full))
    }

    /// Returns true if this node's WAL writes fail or do not complete.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        let health = self.raft_status.health();
        health.nodes.get(self.my_id()).is_some_and(|node| node.members.iter().any(|own| own.is_disk_stalled))
    }

    /// Returns for how long this replica's link to its primary has been down.
    pub(crate) fn link_down_ms(&self, now: MonoMs) -> u64 {
        self.stats.link_down_since.map_or(0, |since| now.ms_since(since))
    }

    /// Returns why a shard serves no requests, or `None` if it is up.
    pub(super) fn shard_outage(&self, health: &ClusterHealth, id: ShardId) -> Option<String> {
        let name = || group_name(id.group_id());
        let primary = self.topology().primary_of(id).and_then(|node_id| self.topology().nodes.get(node_id));
        match health.groups.get(&id.group_id()) {
            // `health` can be 100 ms old, so it may not show yet that this node has become primary.
            _ if self.shard_id() == Some(id) && self.is_writable_primary(health) => None,
            None => Some(format!("{} is starting", name())),
            Some(group) => match &group.waiting_for {
                Some(cause) => Some(format!("{} is waiting for {cause}", name())),
                None if primary.is_none_or(|node| node.failed) => {
                    Some(format!("the primary of {} has failed", name()))
                }
                None => None,
            },
        }
    }

    fn is_writable_primary(&self, health: &ClusterHealth) -> bool {
        let group = self.shard_id().and_then(|id| health.groups.get(&id.group_id()));
        let is_stalled = |voter: &MemberHealth| voter.state == MemberState::DiskStalled;
        self.is_primary() && !group.is_some_and(|group| group.voters().any(is_stalled))
    }

    /// Returns the shards that own slots and serve no requests.
    fn outages(&self) -> Vec<ShardOutage> {
        let health = self.raft_status.health();
        let shard_slots = std::cell::LazyCell::new(|| self.topology().shard_slots());
        let outage = |id: &ShardId| {
            let reason = self.shard_outage(&health, *id)?;
            let slots = shard_slots.count(*id);
            (slots > 0).then_some(ShardOutage { reason, slots })
        };
        self.topology().shards.keys().filter_map(outage).collect()
    }

    /// Returns the number of slots whose shard serves no requests.
    pub(crate) fn failed_slot_count(&self) -> usize {
        self.outages().iter().map(|outage| outage.slots).sum()
    }

    /// Returns the number of nodes that have the `fail` flag. No node can be given that flag while the
    /// metadata group is down, so the count then also includes the unreachable members of that group.
    pub(crate) fn failed_node_count(&self) -> usize {
        let health = self.raft_status.health();
        let down_meta = health.groups.iter().filter(|(id, group)| id.is_meta() && !group.is_up());
        let unreachable: Vec<_> = down_meta
            .flat_map(|(_, group)| &group.members)
            .filter(|member| member.state == MemberState::Unreachable)
            .map(|member| &member.node_id)
            .collect();
        self.topology().nodes.iter().filter(|(id, node)| node.failed || unreachable.contains(id)).count()
    }
}

struct ShardOutage {
    reason: String,
    slots: usize,
}

impl Cluster {
    /// Returns true if this node leads a shard that rejects new data for lack of disk space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.is_out_of_space)
    }

    /// Returns true on a primary that no follower could replace, because they have halted.
    pub(crate) fn lacks_applying_follower(&self) -> bool {
        let Some(node) = self.node.as_ref().filter(|node| node.is_primary()) else { return false };
        let health = node.raft_status.health();
        let group = node.shard_id().and_then(|id| health.groups.get(&id.group_id()));
        group.is_some_and(|group| group.lacks_applying_follower())
    }

    /// Returns true if [`Cluster::lacks_applying_follower`] has held since this node became the primary. Each
    /// snapshot repairs the followers for a moment, and the report of their next halt arrives with a delay.
    pub(crate) fn has_had_halted_followers(&self) -> bool {
        let has_noticed = |node: &ClusterState| {
            node.is_primary()
                && node.shard.primary_term().is_some_and(|primary| primary.has_had_halted_followers)
        };
        self.node().is_some_and(has_noticed) || self.lacks_applying_follower()
    }

    /// Returns true on a primary none of whose followers has reported data that reaches `offset`.
    pub(crate) fn are_followers_behind(&self, offset: ReplOffset) -> bool {
        let Some(node) = self.node.as_ref().filter(|node| node.is_primary()) else { return false };
        let health = node.raft_status.health();
        let has_applied = |member: &MemberHealth| {
            let report = health.nodes.get(&member.node_id).filter(|_| member.node_id != *node.my_id());
            !member.is_witness && report.is_some_and(|it| !it.is_loading && it.repl_offset >= offset.0)
        };
        let group = node.shard_id().and_then(|id| health.groups.get(&id.group_id()));
        group.is_some_and(|group| !group.members.iter().any(has_applied))
    }

    /// Returns true if this server is a node that could not apply a committed entry.
    pub(crate) fn is_halted(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.shard.is_halted())
    }

    /// Returns why `cluster_state` is `fail`, or `None` if it is `ok` or this server is not a node.
    pub(crate) fn cluster_failure(&self, config: &Config) -> Option<String> {
        let node = self.node.as_ref()?;
        if let Some(reason) = self.wait_reason() {
            return Some(format!("waiting for {reason}"));
        }
        if node.is_forgotten() {
            return Some(FORGOTTEN.to_owned());
        }
        if let Some(outage) = node.outages().into_iter().next() {
            return Some(outage.reason);
        }
        if node.raft_status.is_topology_stale.load(Ordering::Relaxed) {
            let health = node.raft_status.health();
            let meta = health.groups.iter().find(|(id, _)| id.is_meta());
            return Some(match meta.and_then(|(_, group)| group.waiting_for.as_ref()) {
                Some(cause) => format!("the metadata group is waiting for {cause}"),
                None => "this node receives no topology changes, or cannot write them to disk".to_owned(),
            });
        }
        (!node.is_cluster_up(config)).then(|| "not all slots are served".to_owned())
    }

    /// Returns why this node cannot serve its own shard, or `None` if there is no failure or this server is
    /// not a node.
    pub(crate) fn node_failure(&self, config: &Config, lifecycle: &Lifecycle) -> Option<String> {
        let node = self.node.as_ref()?;
        if self.is_waiting_for_cluster() {
            return self.cluster_failure(config);
        }
        let Some(shard_id) = node.shard_id().filter(|_| !node.is_forgotten()) else {
            return Some(FORGOTTEN.to_owned());
        };
        if let Some(reason) =
            node.shard.halted_index().map(halt_reason).or_else(|| self.service_failure(config))
        {
            return Some(reason);
        }
        let is_behind = !node.is_primary() && self.shard_link_state(lifecycle) != "connected";
        node.shard_outage(&node.raft_status.health(), shard_id)
            .or_else(|| is_behind.then(|| "this replica is not in sync with its primary".to_owned()))
    }

    /// Exchanges statistics with the Raft and WAL threads, and logs a change of `cluster_state`.
    pub(crate) fn cluster_health_cron(&mut self, ctx: &mut ClusterCtx<'_>) {
        let (failure, is_loading) = (self.cluster_failure(ctx.config), ctx.lifecycle.is_loading());
        let is_link_up = self.is_shard_link_up(ctx.config, ctx.lifecycle);
        let has_had_halted_followers = self.has_had_halted_followers();
        let Some(node) = &mut self.node else { return };
        if let Some(primary) = node.shard.primary_term_mut() {
            primary.has_had_halted_followers = has_had_halted_followers;
        }
        if is_link_up || node.is_primary() {
            node.stats.link_down_since = None;
        } else {
            node.stats.link_down_since.get_or_insert(ctx.time.now.mono());
        }
        if node.has_applied_log() && !is_loading {
            ctx.search.maybe_end_catch_up();
        }
        node.raft_status.repl_offset.store(ctx.repl_stream.end_offset().0, Ordering::Relaxed);
        let relay_drops = self.service.relay_status().drops.load(Ordering::Relaxed);
        node.raft_status.relay_drops.store(relay_drops, Ordering::Relaxed);
        node.raft_status.is_loading.store(is_loading, Ordering::Relaxed);
        node.limit_queued_messages(ctx.config);
        node.raft_status.set_priority(ctx.config.replica_priority);
        node.raft_status.vitals.set_disk_reserve(ctx.config.cluster_disk_reserve);
        node.raft_status.vitals.set_stuck_timeout(ctx.config.cluster_stuck_timeout * 1000);
        let boot_wall_ms =
            ctx.time.clock.wall_ms().saturating_sub_unsigned(ctx.time.clock.boot_time_us() / 1000);
        node.raft_status.boot_wall_ms.store(boot_wall_ms, Ordering::Relaxed);
        if let Some(address) = ctx.env.process.metrics_address {
            node.raft_status.metrics_address.get_or_init(|| address);
        }
        let fsync_times_us = aikv_cluster::wal::take_fsync_times_us();
        for us in &fsync_times_us {
            node.stats.wal_fsyncs.record(us * 1000);
        }
        match (node.stats.was_ok.replace(failure.is_none()), failure) {
            (Some(true), Some(reason)) => log::warn!("Cluster state changed: fail ({reason})"),
            (Some(false) | None, None) => log::info!("Cluster state changed: ok"),
            _ => {}
        }
        if let Some(longest_us) = fsync_times_us.into_iter().max() {
            ctx.stats.latency.record("raft-wal-fsync", ctx.config, ctx.time.now, longest_us / 1000);
            node.stats.warn_if_fsync_is_slow(longest_us / 1000, ctx.time.now.mono());
        }
    }
}
