//! The `FAILOVER` and `SAFE` modifiers of a shutdown. A primary hands its role over to a replica before it
//! exits: in a cluster by a Raft leadership transfer, and otherwise as the FAILOVER command does.

use crate::lifecycle::{Pause, PauseReason, PendingShutdown, ShutdownWait};
use crate::server::Server;
use aikv_cluster::health::Departure;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::ShutdownFlags;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::sync::atomic::Ordering;

/// The time allowed for a handover if the shutdown is configured not to wait for replicas.
const MIN_HANDOVER_MS: u64 = 2_000;

impl Server {
    /// Starts the handover and defers the shutdown within its timeout. Returns false if this server is
    /// loading or halted, is not a primary, or has no replica that could take over.
    pub(in crate::server) fn begin_handover(&mut self, flags: ShutdownFlags) -> bool {
        if self.is_loading() || self.cluster.is_halted() || !self.is_recorded_as_primary() {
            return false;
        }
        if !self.has_successor() {
            log::warn!("No replica can take over, so the shutdown continues without a failover.");
            return false;
        }
        let timing = self.cluster.node().map(|node| node.raft_status.timing()).unwrap_or_default();
        let wait_ms = self.lifecycle.shutdown_wait_ms(&self.config, self.time.now.mono());
        let wait_ms = wait_ms.filter(|_| !flags.contains(ShutdownFlags::NOW));
        let wait_ms = wait_ms.unwrap_or(timing.scale(MIN_HANDOVER_MS));
        if !self.cluster.is_enabled() {
            // This fails only if a FAILOVER is already in progress, which serves the same purpose.
            let _ = self.start_failover(None, 0, false);
            // Writes must stay paused until the exit even if the failover is aborted.
            self.begin_pause(PauseReason::Shutdown, Pause { all: false, until: MonoMs::MAX });
        }
        let until = self.time.now.mono().plus_ms(wait_ms);
        self.lifecycle.defer_shutdown(PendingShutdown { flags, wait: ShutdownWait::Handover, until });
        log::info!("Failing over to a replica before shutting down.");
        true
    }

    /// Returns true while the handover is in progress. A cluster node repeats its request for a leadership
    /// transfer as long as it is primary. After stepping down, the node keeps running until the topology
    /// names the new primary, because both the election and that topology change may need this node's votes.
    pub(in crate::server) fn continue_handover(&mut self) -> bool {
        let Some(cluster) = self.cluster.node_mut() else { return self.replication.failover.is_some() };
        if cluster.is_primary() {
            cluster.send(ClusterRequest::HandOver);
        }
        // Stop waiting if no other node is reachable, or if all replicas are stopping too. When all nodes are
        // shut down together, no node is left to take over.
        let is_isolated = cluster.is_stale() && cluster.raft_status.is_partitioned.load(Ordering::Relaxed);
        !is_isolated && self.is_recorded_as_primary() && self.has_successor()
    }

    /// Logs the result of the handover.
    pub(in crate::server) fn end_handover(&mut self) {
        self.abort_handover();
        if self.is_recorded_as_primary() {
            log::warn!("No replica took over in time, so the shutdown continues without a failover.");
        } else if self.replication.failover.is_some() {
            log::warn!("The replica has not confirmed the failover. Check its role with ROLE.");
        } else {
            log::info!("A replica has taken over as primary.");
        }
    }

    /// Stops waiting for a replica to catch up. A promotion that has begun is not undone, because the replica
    /// may already accept writes.
    pub(in crate::server) fn abort_handover(&mut self) {
        if self.replication.failover.as_ref().is_some_and(|failover| !failover.promoting) {
            self.cancel_failover("the shutdown no longer waits for it");
        }
    }

    /// Returns true if `SAFE` forbids the exit, because a Raft group would lose its quorum.
    pub(in crate::server) fn must_stay_for_quorum(&self, flags: ShutdownFlags) -> bool {
        let is_guarded = flags.contains(ShutdownFlags::SAFE) && !flags.contains(ShutdownFlags::FORCE);
        let Some(node) = self.cluster.node().filter(|_| is_guarded) else { return false };
        let checked = node.raft_status.health().check_quorums(node.topology(), node.my_id(), Departure::Loss);
        if let Err(error) = &checked {
            log::warn!("The shutdown is not safe. {error}. Start the unavailable nodes first, or add FORCE.");
        }
        checked.is_err()
    }

    /// Returns false if `SAFE` forbids the exit, because slots would lose their primary.
    pub(in crate::server) fn is_safe_to_exit(&self, flags: ShutdownFlags) -> bool {
        let has_slots = self.cluster.node().is_some_and(|cluster| {
            cluster.shard_id().is_some_and(|shard_id| cluster.topology().has_slots(shard_id))
        });
        if !flags.contains(ShutdownFlags::SAFE) || !has_slots || !self.is_recorded_as_primary() {
            return true;
        }
        let is_forced = flags.contains(ShutdownFlags::FORCE);
        let outcome = if is_forced {
            "Exiting anyway."
        } else {
            "Run CLUSTER FAILOVER on a replica first, or add FORCE."
        };
        log::warn!("The shutdown is not safe, because this node is the primary of hash slots. {outcome}");
        is_forced
    }

    /// Returns true if this server is a primary. A cluster node checks the topology. After the node has
    /// stepped down as Raft leader, the topology still lists it as primary for a short time.
    fn is_recorded_as_primary(&self) -> bool {
        match self.cluster.node() {
            Some(cluster) => cluster.topology().is_primary(cluster.my_id()),
            None => !self.lifecycle.is_replica(),
        }
    }

    fn has_successor(&self) -> bool {
        let Some(cluster) = self.cluster.node() else {
            // A tool such as `aikv import` announces no port.
            return self.replication.replicas.listed().any(|(_, it)| it.is_online() && it.port != 0);
        };
        let health = cluster.raft_status.health();
        cluster.topology().nodes.iter().any(|(id, node)| {
            id != cluster.my_id()
                && Some(node.shard_id) == cluster.shard_id()
                && !node.failed
                && !node.no_failover
                && !health.nodes.get(id).is_some_and(|report| report.is_stopping)
        })
    }
}
