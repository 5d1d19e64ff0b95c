//! Connects the server to [`Cluster`]: the steps that open an execution unit, load data or unblock a client.
//! Each entry point that needs a node checks for cluster mode once, and the functions that it calls rely on
//! that check.
//!
//! - `bootstrap`: [`Server::start_as_node`] and [`Server::start_cluster_node`] start the node.
//! - `node_dir`: claims and recovers the node's directory.
//! - `events`: [`Server::handle_cluster_event`] receives everything that the Raft thread reports.
//! - `apply`: `run_apply_tasks` runs the tasks of the Raft thread, and applies committed entries.
//! - `commit`: submits a primary's writes, and releases their replies.
//! - `snapshot`: saves and loads Raft snapshots.
//! - `read_rounds`: confirms that a follower's data is current.
//! - `role`: every change of this node's role, and so what a failover does.
//! - `private_records`: applies AiKv's own records in the replication stream.
//! - `clients`: routes, redirects and disconnects clients.
//! - `meet`: `start_meet`, `invite_request` and `meet_cron` run the `CLUSTER MEET` handshake.
//! - `mode_switch`: `try_enable_cluster_mode` turns a standalone server into a node, and
//!   `reset_cluster_state` resets a node.
//! - `slot_migration`: applies imported keys, and deletes exported ones.
//! - `fan_out`: `call_cluster_wide` starts a command that involves all shards, such as a search.
//! - `libraries`: `follow_libraries` gives a shard the function libraries of the topology.
//! - `transaction`: `exec_topology_transaction` runs an EXEC that may change the topology.

mod apply;
mod bootstrap;
mod clients;
mod commit;
mod events;
mod fan_out;
mod libraries;
mod meet;
mod mode_switch;
mod node_dir;
pub(super) mod private_records;
pub(super) mod read_rounds;
pub(super) mod role;
mod slot_migration;
mod snapshot;
mod transaction;

use crate::cluster::state::ClusterState;
use crate::cluster::{Cluster, ClusterCtx};
use crate::server::Server;

impl Server {
    /// Runs a cluster operation. Updates the admission checks if the node starts or stops waiting for a
    /// cluster.
    #[inline]
    pub(crate) fn with_cluster<R>(&mut self, work: impl FnOnce(&mut Cluster, &mut ClusterCtx<'_>) -> R) -> R {
        let was_waiting = self.cluster.is_waiting_for_cluster();
        let mut ctx = ClusterCtx {
            config: &self.config,
            time: &mut self.time,
            env: &mut self.env,
            keyspace: &mut self.keyspace,
            search: &mut self.search,
            repl_stream: &mut self.repl_stream,
            stats: &mut self.stats,
            clients: &mut self.clients,
            budget: &mut self.budget,
            lifecycle: &self.lifecycle,
            acl: &self.acl,
            functions: &self.scripting.scripts.functions,
            table: &self.table,
            is_script_suspended: self.scripting.is_suspended(),
        };
        let result = work(&mut self.cluster, &mut ctx);
        if was_waiting != self.cluster.is_waiting_for_cluster() {
            self.refresh_derived_state();
        }
        result
    }

    /// Runs an operation on the node in cluster mode. Does nothing on a standalone server.
    #[inline]
    pub(crate) fn if_node(&mut self, work: impl FnOnce(&mut ClusterState, &mut ClusterCtx<'_>)) {
        if self.cluster.is_enabled() {
            self.with_node(work);
        }
    }

    /// Runs an operation on the node, which must exist; see [`Cluster::expect_node`].
    #[inline]
    pub(super) fn with_node<R>(
        &mut self,
        work: impl FnOnce(&mut ClusterState, &mut ClusterCtx<'_>) -> R,
    ) -> R {
        self.with_cluster(|cluster, ctx| work(cluster.expect_node(), ctx))
    }
}
