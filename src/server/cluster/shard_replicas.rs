//! Makes the data members of a shard look like Redis replicas in INFO, ROLE and WAIT. The replication itself
//! is done by Raft.

use crate::server::Server;
use aikv_cluster::raft_group::Follower;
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

impl Server {
    /// Returns the reachable replicas of this node's shard. The list is empty unless this node is a cluster
    /// primary.
    pub(crate) fn shard_replicas(&self) -> Vec<ShardReplica> {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.is_primary()) else {
            return Vec::new();
        };
        let followers = cluster.raft_status.followers.lock().unwrap_or_else(PoisonError::into_inner);
        let members =
            cluster.shard_id().and_then(|id| cluster.topology().shards.get(&id)).map(|shard| &shard.members);
        let replica = |follower: &Follower| {
            let address = &cluster.topology().nodes.get(members?.get(&follower.id)?)?.address;
            let host = address.host.clone();
            let port = address.port_for(self.config.tls_replication);
            let offset = follower.acked_offset.map_or(cluster.shard.term_start_offset(), ReplOffset);
            let (idle_ms, is_online) = (follower.idle_us / 1000, follower.is_online);
            (idle_ms < REPLICA_TIMEOUT_MS).then_some(ShardReplica { host, port, offset, idle_ms, is_online })
        };
        followers.iter().filter_map(replica).collect()
    }

    /// Sets whether the Raft thread notifies the main thread of replica progress, as WAIT requires.
    pub(crate) fn watch_followers(&self, watch: bool) {
        if let Some(cluster) = &self.cluster {
            cluster.raft_status.watch_followers.store(watch, Ordering::SeqCst);
        }
    }

    /// Returns this replica's link state as ROLE reports it: `connect` if no leader is reachable, `connected`
    /// if the replica could take over, and `sync` otherwise.
    pub(crate) fn shard_link_state(&self) -> &'static str {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| !cluster.is_stale()) else {
            return "connect";
        };
        let is_voter = cluster.raft_status.is_voter.load(Ordering::Relaxed);
        if self.is_loading() || !is_voter || !cluster.has_caught_up() { "sync" } else { "connected" }
    }
}
