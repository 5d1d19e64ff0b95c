//! The main thread's side of cluster mode. Consensus is in `aikv_cluster`, and the Raft thread is in
//! `net::cluster`.
//!
//! Every server has a [`Cluster`], but only a node has a [`ClusterState`], so the methods of that type need
//! no check for cluster mode. Both types reach the other subsystems through a [`ClusterCtx`]. The steps that
//! open an execution unit, load data or unblock a client are in `server::cluster`.
//!
//! - `state`: the topology, this node's role, and the queues to and from the Raft thread.
//! - `bootstrap` and `reset`: start a node, and let it leave its cluster.
//! - `address`: chooses the cluster port, and keeps the node's address current in the topology.
//! - `raft_log`: passes a primary's writes to the Raft log, and keeps reads linearizable.
//! - `routing`: `route` is the admission check for clients, and `route_in_script` is the one for scripts.
//! - `meet`: the `CLUSTER MEET` handshake.
//! - `formation`: creates or joins a cluster through `cluster-seeds`.
//! - `slot_migration`: `advance_slot_export` drives atomic slot migration once per event loop iteration.
//! - `fan_out`: commands that involve all shards, such as a search.
//! - `replica_migration`: `replica_migration_cron` moves this node to a shard that needs a replica.
//! - `ha`: the service port and the reader port of `cluster-mode ha`.
//! - `settings`: the options and users that are set for the whole cluster.
//! - `libraries`: the function libraries that all shards share.
//! - `read_rounds`: how a follower confirms that its data is current.
//! - `handover`: what a primary passes to its successor.
//! - `shard_replicas`: reports the shard's members for INFO, ROLE and WAIT.
//! - `health`: `cluster_state`, readiness and the Raft statistics.
//! - `data_files`: checks at startup for data files from the other mode (standalone or cluster).
//! - `private_record`: AiKv's own `REPLCONF` records in the replication stream.
//! - `version`: the features that a cluster may use during a rolling upgrade.
//! - `wal_fsync`: WAITAOF.
//! - `stray_keys`: reports keys in slots that this node does not serve.

pub(crate) mod address;
pub(crate) mod bootstrap;
pub(crate) mod data_files;
pub(crate) mod fan_out;
pub(crate) mod formation;
pub(crate) mod ha;
pub(crate) mod handover;
mod health;
pub(crate) mod libraries;
pub(crate) mod meet;
pub(crate) mod private_record;
pub(crate) mod raft_log;
pub(crate) mod read_rounds;
mod replay_cost;
mod replica_migration;
pub(crate) mod reset;
pub(crate) mod route_error;
pub(crate) mod routing;
pub(crate) mod settings;
pub(crate) mod shard_replicas;
pub(crate) mod slot_migration;
pub(crate) mod state;
mod stray_keys;
pub(crate) mod version;
mod wal_fsync;

use crate::environment::Environment;
use crate::lifecycle::Lifecycle;
use crate::scripting::functions::Functions;
use aikv_clients::acl::Acl;
use aikv_clients::client::Clients;
use aikv_clients::client::multi::MultiQueue;
use aikv_config::Config;
use aikv_db::budget::Budget;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::CommandTable;
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::ReplStream;
use aikv_db::search::Catalog;
use aikv_db::stats::Stats;
use aikv_sys::clock::CachedClock;
use fan_out::FanOutState;
use formation::Formation;
use ha::ServiceState;
use ha::session_move::SessionPause;
use ha::standby::StandbyState;
use handover::Handover;
use meet::Meets;
use read_rounds::ReadRounds;
use settings::options::ClusterOptions;
use slot_migration::state::RunningMigrations;
use state::ClusterState;
use state::primary_term::PrimaryTerm;

/// The cluster subsystem: the node, and the state that exists before the node or outlives `CLUSTER RESET`.
#[derive(Default)]
pub struct Cluster {
    /// `None` unless the server is a cluster node.
    node: Option<Box<ClusterState>>,
    /// The state of the service port. With `cluster-mode ha`, clients use that port as if the cluster
    /// were a standalone server.
    service: ServiceState,
    options: ClusterOptions,
    standby_state: StandbyState,
    handover: Handover,
    read_rounds: ReadRounds,
    /// The `CLUSTER MEET` handshakes in progress.
    meets: Meets,
    /// The state of creating or joining a cluster through `cluster-seeds`.
    formation: Formation,
    /// The commands that involve all shards.
    fan_out: FanOutState,
}

/// The parts of the server that cluster operations can access.
pub(crate) struct ClusterCtx<'a> {
    pub config: &'a Config,
    pub time: &'a mut CachedClock,
    pub env: &'a mut Environment,
    pub keyspace: &'a mut Keyspace,
    pub search: &'a mut Catalog,
    pub repl_stream: &'a mut ReplStream,
    pub stats: &'a mut Stats,
    pub clients: &'a mut Clients,
    pub budget: &'a mut Budget,
    pub lifecycle: &'a Lifecycle,
    pub acl: &'a Acl,
    pub functions: &'a Functions,
    pub table: &'a CommandTable,
    /// True while a busy script is suspended. The keyspace may then hold part of the script's writes.
    pub is_script_suspended: bool,
}

impl Cluster {
    /// Returns true if this server is a cluster node.
    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.node.is_some()
    }

    /// Returns true if this server is a cluster node that divides its keys into hash slots.
    #[inline]
    pub(crate) fn is_sharded(&self, config: &Config) -> bool {
        self.is_enabled() && !config.is_ha_mode()
    }

    /// Returns the node's state, or `None` on a standalone server.
    #[inline]
    pub fn node(&self) -> Option<&ClusterState> {
        self.node.as_deref()
    }

    /// Like [`Cluster::node`], with mutable access.
    #[inline]
    pub fn node_mut(&mut self) -> Option<&mut ClusterState> {
        self.node.as_deref_mut()
    }

    /// Returns the node's state to code whose entry point has checked for cluster mode.
    ///
    /// # Panics
    /// Panics on a standalone server.
    pub(crate) fn expect_node(&mut self) -> &mut ClusterState {
        self.node_mut().expect("the entry point has checked for cluster mode")
    }

    /// Removes the node to complete `CLUSTER RESET`. Nothing else ends cluster mode, and only the event loop
    /// completes a reset, so a check for cluster mode holds for a whole command or event.
    pub(crate) fn take_node(&mut self) -> Option<Box<ClusterState>> {
        self.node.take()
    }

    pub(crate) fn options(&self) -> &ClusterOptions {
        &self.options
    }

    pub(crate) fn options_mut(&mut self) -> &mut ClusterOptions {
        &mut self.options
    }

    pub(crate) fn standby_state(&self) -> &StandbyState {
        &self.standby_state
    }

    pub(crate) fn standby_state_mut(&mut self) -> &mut StandbyState {
        &mut self.standby_state
    }

    pub(crate) fn handover_mut(&mut self) -> &mut Handover {
        &mut self.handover
    }

    pub(crate) fn service(&self) -> &ServiceState {
        &self.service
    }

    pub(crate) fn service_mut(&mut self) -> &mut ServiceState {
        &mut self.service
    }

    /// Returns the state of this node's term as primary, which lasts through a leadership transfer.
    #[inline]
    pub(crate) fn primary_term(&self) -> Option<&PrimaryTerm> {
        self.node()?.shard.primary_term()
    }

    pub(crate) fn primary_term_mut(&mut self) -> Option<&mut PrimaryTerm> {
        self.node_mut()?.shard.primary_term_mut()
    }

    /// # Panics
    /// Panics unless this node has a term as primary.
    pub(crate) fn expect_primary_term(&mut self) -> &mut PrimaryTerm {
        self.primary_term_mut().expect("the caller runs within a term")
    }

    pub(crate) fn session_pause_mut(&mut self) -> Option<&mut SessionPause> {
        self.primary_term_mut()?.session_pause.as_mut()
    }

    #[inline]
    pub(crate) fn migrations(&self) -> Option<&RunningMigrations> {
        self.node()?.migrations()
    }

    pub(crate) fn are_departures_due(&self) -> bool {
        self.primary_term().is_some_and(PrimaryTerm::are_departures_due)
    }

    pub(crate) fn meets_mut(&mut self) -> &mut Meets {
        &mut self.meets
    }

    #[inline]
    pub(crate) fn fan_out(&self) -> &FanOutState {
        &self.fan_out
    }

    pub(crate) fn fan_out_mut(&mut self) -> &mut FanOutState {
        &mut self.fan_out
    }

    /// Returns true if a transaction must run through `Server::exec_topology_transaction`. Always returns
    /// false for a transaction with a script. If the script ran long enough to become busy, the server would
    /// send the first part of the EXEC reply, and the results of the topology changes could no longer be
    /// inserted into it.
    #[inline]
    pub(crate) fn may_change_topology(&self, queue: &MultiQueue) -> bool {
        let has = |flag| queue.iter().any(|(command, _)| command.has_flag(flag));
        self.is_enabled() && has(Flags::ADMIN) && !has(Flags::SCRIPT_RUNNER)
    }
}
