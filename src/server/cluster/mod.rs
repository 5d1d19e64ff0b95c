//! The main thread's side of cluster mode. Consensus is in `aikv_cluster`, and the Raft thread is in
//! `net::cluster`. The entry points are:
//!
//! - `bootstrap`: [`Server::prepare_node_bootstrap`] and [`Server::enable_cluster_mode`] start the node, and
//!   [`Server::announce`] keeps its address current in the topology.
//! - `events`: [`Server::handle_cluster_event`] receives everything that the Raft thread reports.
//! - `apply`: `run_apply_tasks` applies committed entries, snapshots and role changes.
//!   `submit_executed_writes` passes a primary's writes to the Raft log once per event loop iteration, and
//!   `hold_reply_without_lease` keeps reads linearizable.
//! - `routing`: `route` is the admission check for clients, and `route_in_script` is the one for scripts.
//! - `meet`: `start_meet`, the `invite_` functions and `meet_cron` run the `CLUSTER MEET` handshake.
//! - `formation`: `start_with_seeds` and `formation_cron` create or join a cluster through `cluster-seeds`.
//! - `mode_switch`: `try_enable_cluster_mode` turns a standalone server into a node, and `begin_reset` resets
//!   a node.
//! - `slot_migration`: `advance_slot_export` drives atomic slot migration once per event loop iteration.
//! - `fan_out`: `call_cluster_wide` starts a command that involves all shards, such as a search.
//! - `replica_migration`: `replica_migration_cron` moves this node to a shard that needs a replica.
//! - `service`: the service port of `cluster-mode single`. `replicated_acl`: ACL changes on that port.
//! - `shard_replicas`: reports the shard's members for INFO, ROLE and WAIT.
//! - `health`: `cluster_state`, readiness and the Raft statistics.
//! - `data_files`: checks at startup for data files from the other mode (standalone or cluster).
//! - `wal_fsync`: WAITAOF.
//! - `stray_keys`: reports keys in slots that this node does not serve.
//! - `transaction`: `exec_topology_transaction` runs an EXEC that may change the topology.

mod apply;
mod bootstrap;
mod data_files;
mod events;
pub(crate) mod fan_out;
pub(crate) mod formation;
mod health;
pub(crate) mod meet;
mod mode_switch;
pub(crate) mod replica_migration;
pub(crate) mod replicated_acl;
pub(crate) mod route_error;
pub(crate) mod routing;
pub(crate) mod service;
pub(crate) mod shard_replicas;
pub(crate) mod slot_migration;
pub(crate) mod state;
mod stray_keys;
mod transaction;
mod wal_fsync;

pub(crate) use bootstrap::ClusterModeSource;
pub use bootstrap::NodeBootstrap;

use crate::server::Server;
use crate::server::cluster::state::ClusterState;
use aikv_clients::pubsub::SubscriptionKind;
use aikv_cluster::ids::NodeId;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::PrimaryAddress;

impl Server {
    fn with_cluster(&mut self, change: impl FnOnce(&mut ClusterState)) {
        if let Some(cluster) = &mut self.cluster {
            change(cluster);
        }
    }

    /// Returns the client address of this shard's primary if this node is a replica and the primary is known.
    pub(super) fn shard_primary(&self) -> Option<PrimaryAddress> {
        let cluster = self.cluster.as_ref().filter(|cluster| cluster.shard.term().is_none())?;
        // A node with a full disk cannot apply topology changes, so its topology may still list the node
        // itself as the primary. Use the Raft leader in that case.
        let health = cluster.raft_status.health();
        let leader = || health.groups.get(&cluster.shard_id()?.group_id())?.leader.as_ref();
        let is_other = |name: &&NodeId| *name != cluster.my_id();
        let primary = cluster.recorded_primary().filter(is_other).or_else(|| leader().filter(is_other))?;
        let address = &cluster.topology().nodes.get(primary)?.address;
        Some(PrimaryAddress {
            host: address.host.clone(),
            port: address.port_for(self.config.tls_replication),
        })
    }

    /// Forwards a published message to all other nodes or, for a shard channel, to the nodes of this shard.
    pub(super) fn publish_to_nodes(&mut self, kind: SubscriptionKind, channel: &[u8], message: &[u8]) {
        let (channel, message) = (channel.to_vec(), message.to_vec());
        let is_sharded = kind == SubscriptionKind::Shard;
        self.with_cluster(|cluster| cluster.send(ClusterRequest::Publish { channel, message, is_sharded }));
    }
}
