//! The server's side of declarative bootstrap (`cluster-seeds`). The decisions are made in
//! [`aikv_cluster::formation`].
//!
//! An *empty node* is a node that has no Raft members yet. Such a node has a
//! [`ClusterState`](super::state::ClusterState) but no Raft thread, and serves no data.
//!
//! - This file schedules the probe rounds and acts on their results. In each round, the node sends a request
//!   (a *probe*) to every seed address.
//! - `startup`: creates an empty node, and later its first Raft members.
//! - `initial_data`: prepares an RDB file as the first snapshot of a new cluster.
//! - `responder`: answers probes, and rejects commands while the node waits.

pub(crate) mod initial_data;
mod responder;
mod startup;

use super::bootstrap::NodeBootstrap;
use super::meet::responder::meet_credentials;
use super::{Cluster, ClusterCtx};
use crate::environment::{NetOp, SeedRound, loopback_alias};
use aikv_cluster::formation::{
    Decision, EmptyNode, ProbeRequest, Round, SeedReply, WaitReason, plan_file, provisional_members,
};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use responder::formation_settings;
use std::net::SocketAddr;

/// Interval between probe rounds during the first [`PROGRESS_WINDOW_MS`] after the node's wait reason
/// changes.
const FAST_INTERVAL_MS: u64 = 50;
const PROGRESS_WINDOW_MS: u64 = 3_000;
/// Interval between the probe rounds of a waiting node whose wait reason has not changed recently.
const WAITING_INTERVAL_MS: u64 = 400;
/// Minimum interval between a cluster member's probe rounds while some node in the topology is not known to
/// be running.
const SEARCH_INTERVAL_MS: u64 = 500;
/// While some node is not known to be running, the interval between rounds is also at least this value times
/// the number of seed addresses. The interval grows with the number of addresses because every member probes
/// all of them.
const SEARCH_INTERVAL_PER_ADDRESS_MS: u64 = 100;
/// Interval between a cluster member's probe rounds while all nodes are running. These rounds only detect
/// mistakes in `cluster-seeds`.
const IDLE_INTERVAL_MS: u64 = 60_000;
/// Minimum time before logging a line that differs from the previous one.
const LOG_CHANGE_INTERVAL_MS: u64 = 1_000;
/// Minimum time before repeating the same line.
const LOG_REPEAT_INTERVAL_MS: u64 = 60_000;

/// The state of declarative bootstrap. It stays at its default without `cluster-seeds`.
#[derive(Default)]
pub(crate) struct Formation {
    /// `Some` until this node has Raft members.
    empty: Option<Box<EmptyState>>,
    /// `Some` until this node belongs to a cluster.
    waiting: Option<Waiting>,
    /// True while a round is in progress. Rounds never overlap, so each decision is based on replies that are
    /// newer than the previous decision.
    is_probing: bool,
    /// `None` before the first round.
    last_round: Option<FinishedRound>,
    last_log: Option<LoggedLine>,
}

struct EmptyState {
    node: EmptyNode,
    /// The node's identity and directory, without members.
    bootstrap: NodeBootstrap,
    /// The node directory has a copy of the RDB file, for the cluster's first snapshot.
    has_data: bool,
    /// When the first round started. `CLUSTER RESET` sets this to `None` again, possibly while a round is in
    /// progress. The replies of that round are outdated, so replies are ignored while this is `None`.
    first_round: Option<MonoMs>,
}

pub(super) struct Waiting {
    reason: WaitReason,
    since: MonoMs,
}

#[derive(Clone, Copy)]
struct FinishedRound {
    time: MonoMs,
    addresses: usize,
}

struct LoggedLine {
    text: String,
    time: MonoMs,
}

impl Formation {
    /// Returns true if `text` may be logged now, and records that it was.
    fn should_log(&mut self, text: &str, now: MonoMs) -> bool {
        let is_due = self.last_log.as_ref().is_none_or(|last| {
            let interval_ms = if last.text == text { LOG_REPEAT_INTERVAL_MS } else { LOG_CHANGE_INTERVAL_MS };
            now.ms_since(last.time) >= interval_ms
        });
        if is_due {
            self.last_log = Some(LoggedLine { text: text.to_owned(), time: now });
        }
        is_due
    }
}

impl Cluster {
    /// Returns true while this node is waiting to create or join a cluster.
    pub(crate) fn is_waiting_for_cluster(&self) -> bool {
        self.formation.waiting.is_some()
    }

    /// Returns what this server is waiting for, or `None` if it already belongs to a cluster or is
    /// standalone.
    pub(crate) fn wait_reason(&self) -> Option<&WaitReason> {
        self.formation.waiting.as_ref().map(|waiting| &waiting.reason)
    }

    /// Returns true if this node was removed from its cluster, even if it has since been emptied.
    pub(super) fn is_forgotten(&self) -> bool {
        self.wait_reason() == Some(&WaitReason::Forgotten)
            || self.node().is_some_and(|node| node.is_forgotten())
    }

    /// Starts a round if one is due, and logs what this node is waiting for.
    pub(crate) fn formation_cron(&mut self, ctx: &mut ClusterCtx<'_>) {
        let now = ctx.time.now.mono();
        if let Some(reason) = self.wait_reason().filter(|reason| **reason != WaitReason::FirstRound) {
            let level = if reason.is_routine() { log::Level::Info } else { log::Level::Warn };
            let line = format!("Waiting for {reason}");
            if self.formation.should_log(&line, now) {
                log::log!(level, "{line}");
            }
        }
        if ctx.config.cluster_seeds.is_empty() || self.formation.is_probing || self.is_forgotten() {
            return;
        }
        if self
            .formation
            .last_round
            .is_none_or(|last| now.ms_since(last.time) >= self.round_interval_ms(ctx.time.now.mono(), last))
        {
            self.start_round(ctx);
        }
    }

    fn round_interval_ms(&self, now: MonoMs, last: FinishedRound) -> u64 {
        let is_recent = |time: MonoMs| now.ms_since(time) < PROGRESS_WINDOW_MS;
        match &self.formation.waiting {
            Some(waiting) if is_recent(waiting.since) => FAST_INTERVAL_MS,
            Some(_) => WAITING_INTERVAL_MS,
            None if self.has_silent_node() => {
                SEARCH_INTERVAL_MS.max(SEARCH_INTERVAL_PER_ADDRESS_MS * last.addresses as u64)
            }
            None => IDLE_INTERVAL_MS,
        }
    }

    fn has_silent_node(&self) -> bool {
        self.node
            .as_ref()
            .is_some_and(|node| node.raft_status.health().running_nodes().len() < node.topology().nodes.len())
    }

    fn start_round(&mut self, ctx: &mut ClusterCtx<'_>) {
        assert!(!self.formation.is_probing, "rounds never overlap");
        let now = ctx.time.now.mono();
        let request = self.formation.empty.as_mut().map_or_else(ProbeRequest::default, |empty| {
            let waited_ms = now.ms_since(*empty.first_round.get_or_insert(now));
            empty.node.request(waited_ms)
        });
        let round = SeedRound {
            seeds: ctx.config.cluster_seeds.clone(),
            default_port: ctx.config.seed_port(),
            timing: super::bootstrap::own_timing(ctx.config),
            tls: ctx.config.tls_cluster,
            credentials: meet_credentials(ctx),
            request,
        };
        self.formation.is_probing = true;
        ctx.env.request(NetOp::ProbeSeeds(Box::new(round)));
    }

    /// Ends the round in progress with the replies of the seeds.
    pub(crate) fn finish_round(&mut self, ctx: &ClusterCtx<'_>, mut replies: Vec<SeedReply>) -> Round {
        for response in replies.iter_mut().filter_map(|reply| reply.result.as_mut().ok()) {
            let bound = ctx.env.process.addresses.iter().map(SocketAddr::ip);
            if let Some(alias) = response.prober_host.parse().ok().and_then(|ip| loopback_alias(bound, ip)) {
                response.prober_host = alias.to_string();
            }
        }
        let round = Round::new(replies);
        self.formation.is_probing = false;
        self.formation.last_round =
            Some(FinishedRound { time: ctx.time.now.mono(), addresses: round.size() });
        round
    }

    /// Lets an empty node take its next step. Returns the node to start if it now has Raft members.
    pub(crate) fn decide(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        round: &Round,
    ) -> std::io::Result<Option<NodeBootstrap>> {
        let (Some(profile), settings) = (self.node_profile(ctx), formation_settings(ctx.config)) else {
            return Ok(None);
        };
        let Some(empty) = self.formation.empty.as_mut().filter(|empty| empty.first_round.is_some()) else {
            return Ok(None);
        };
        match empty.node.on_round(&profile, &settings, round) {
            Decision::Wait(reason) => self.set_wait_reason(ctx.time.now.mono(), Some(reason)),
            Decision::Accept => {
                // If the plan cannot be stored, the process will exit, but this node may still answer probes
                // until then. Forget the accepted plans in that case, so that those answers list only plans
                // that are on disk.
                let stored = plan_file::store(&empty.bootstrap.dir, empty.node.accepted_plans());
                stored.inspect_err(|_| empty.node = EmptyNode::new(Vec::new(), 0))?;
                self.set_wait_reason(ctx.time.now.mono(), Some(WaitReason::Acceptance));
                self.start_round(ctx);
            }
            Decision::Found(plan) => {
                let members = plan.members(&profile.node_id, empty.bootstrap.initial_snapshot_data());
                log::info!("Founding cluster {:016x} with {} nodes", plan.cluster_id(), plan.founder_count());
                return self.create_first_members(members);
            }
            Decision::Join(cluster_id) => {
                log::info!("Admitted to cluster {cluster_id:016x}");
                return self.create_first_members(provisional_members(&profile, &settings, cluster_id));
            }
        }
        Ok(None)
    }

    /// Connects to each member that answered a probe but has not recently reported to the metadata group.
    /// Such a member may have a new address. Does nothing on an empty node.
    pub(crate) fn find_members(&mut self, ctx: &mut ClusterCtx<'_>, round: &Round) {
        let Some(node) = self.node().filter(|_| self.formation.empty.is_none()) else { return };
        let cluster_id = node.topology().cluster_id();
        let running = node.raft_status.health().running_nodes();
        for contact in round.contacts(cluster_id) {
            if contact.node_id != *node.my_id() && !running.contains(&contact.node_id) {
                ctx.env.request(NetOp::ConnectToNode(contact));
            }
        }
        if let Some(warning) = round.warning_for_member(cluster_id)
            && self.formation.should_log(&warning, ctx.time.now.mono())
        {
            log::warn!("Ignoring some of cluster-seeds: {warning}");
        }
    }

    /// Updates the wait reason of a node that has Raft members. Such a node keeps waiting as long as its
    /// topology is provisional, that is, until its first contact with the cluster.
    pub(crate) fn update_waiting_for_topology(&mut self, ctx: &ClusterCtx<'_>) {
        let Some(topology) = self.node.as_ref().map(|node| node.topology()) else { return };
        let reason = topology.is_provisional().then(|| WaitReason::FirstContact(topology.cluster_id()));
        self.set_wait_reason(ctx.time.now.mono(), reason);
    }

    fn set_wait_reason(&mut self, now: MonoMs, reason: Option<WaitReason>) {
        if self.wait_reason() != reason.as_ref() {
            self.formation.waiting = reason.map(|reason| Waiting { reason, since: now });
        }
    }
}
