//! Makes the data members of a shard look like Redis replicas in INFO, ROLE and WAIT. The replication itself
//! is done by Raft.

use super::Cluster;
use crate::lifecycle::Lifecycle;
use aikv_cluster::ids::NodeId;
use aikv_cluster::raft_group::Follower;
use aikv_config::{Config, PrimaryAddress};
use aikv_db::propagation::ReplOffset;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

/// A replica that has not responded for this long is no longer listed.
const REPLICA_TIMEOUT_MS: u64 = 2000;

/// A replica of this node's shard, as reported to clients.
pub(crate) struct ShardReplica {
    pub host: String,
    /// The replica's client port.
    pub port: u16,
    /// Replication offset up to which the replica has stored and applied this primary's writes.
    pub offset: ReplOffset,
    /// Time since the replica's last response.
    pub idle_ms: u64,
    /// True if the replica is a voter and could take over.
    pub is_online: bool,
}

/// Returns the address that ROLE and INFO show while a replica knows no primary.
pub(crate) fn unknown_primary() -> PrimaryAddress {
    PrimaryAddress { host: "?".to_owned(), port: 0 }
}

impl Cluster {
    /// Returns `master_link_status`.
    pub(crate) fn is_shard_link_up(&self, config: &Config, lifecycle: &Lifecycle) -> bool {
        self.shard_link_state(lifecycle) == "connected" && self.shard_primary(config).is_some()
    }

    /// Returns the client address of this shard's primary if this node is a replica and the primary is known.
    pub(crate) fn shard_primary(&self, config: &Config) -> Option<PrimaryAddress> {
        let node = self.node.as_ref().filter(|node| node.shard.term().is_none())?;
        // A node with a full disk cannot apply topology changes, so its topology may still list the node
        // itself as the primary. Use the Raft leader in that case.
        let health = node.raft_status.health();
        let leader = || health.groups.get(&node.shard_id()?.group_id())?.leader.as_ref();
        let is_other = |name: &&NodeId| *name != node.my_id();
        let primary = node.recorded_primary().filter(is_other).or_else(|| leader().filter(is_other))?;
        let address = &node.topology().nodes.get(primary)?.address;
        Some(PrimaryAddress { host: address.host.clone(), port: address.port_for(config.tls_replication) })
    }

    /// Returns the reachable replicas of this node's shard. The list is empty unless this node is a cluster
    /// primary.
    pub(crate) fn shard_replicas(&self, config: &Config) -> Vec<ShardReplica> {
        let Some(node) = self.node.as_ref().filter(|node| node.is_primary()) else {
            return Vec::new();
        };
        let followers = node.raft_status.followers.lock().unwrap_or_else(PoisonError::into_inner);
        let members =
            node.shard_id().and_then(|id| node.topology().shards.get(&id)).map(|shard| &shard.members);
        let replica = |follower: &Follower| {
            let address = &node.topology().nodes.get(members?.get(&follower.id)?)?.address;
            let host = address.host.clone();
            let port = address.port_for(config.tls_replication);
            let offset = follower.acked_offset.map_or(node.shard.primary_term()?.start_offset(), ReplOffset);
            let (idle_ms, is_online) = (follower.idle_us / 1000, follower.is_online);
            (idle_ms < node.raft_status.timing().scale(REPLICA_TIMEOUT_MS)).then_some(ShardReplica {
                host,
                port,
                offset,
                idle_ms,
                is_online,
            })
        };
        followers.iter().filter_map(replica).collect()
    }

    /// Sets whether the Raft thread notifies the main thread of replica progress, as WAIT requires.
    pub(crate) fn watch_followers(&self, watch: bool) {
        if let Some(node) = &self.node {
            node.raft_status.watch_followers.store(watch, Ordering::SeqCst);
        }
    }

    /// Returns this replica's link state as ROLE reports it: `connect` if no leader is reachable, `connected`
    /// if the replica could take over, and `sync` otherwise.
    pub(crate) fn shard_link_state(&self, lifecycle: &Lifecycle) -> &'static str {
        let Some(node) = self.node.as_ref().filter(|node| !node.is_stale()) else {
            return "connect";
        };
        let is_voter = node.raft_status.is_voter.load(Ordering::Relaxed);
        if lifecycle.is_loading() || !is_voter || !node.has_caught_up() { "sync" } else { "connected" }
    }
}
