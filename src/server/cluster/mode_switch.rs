//! Switches a standalone server to cluster mode at run time, and resets a node (`CLUSTER RESET`).

use super::node_dir::ClusterModeSource;
use crate::cluster::Cluster;
use crate::cluster::reset::PendingReset;
use crate::environment::{NetOp, ProcessInfo};
use crate::memory::big_keys::BigKeys;
use crate::server::Server;
use crate::server::effects::Effects;
use crate::server::exec::state::ExecutionUnit;
use aikv_clients::client::blocked::WatchedKeys;
use aikv_clients::client::{BlockedClients, Client, Clients, CloseMode};
use aikv_cluster::ids::ProposalId;
use aikv_cluster::node_file;
use aikv_cluster::wal::{self, ResetMode};
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::keyspace::Keyspace;
use aikv_db::search::{Catalog, FlushPolicy};
use aikv_persistence::manager::Persistence;
use aikv_persistence::replication::Replication;
use aikv_sys::util::text::io_error_text;
use std::path::{Path, PathBuf};

/// The parts of the server that differ between a standalone server and a node.
pub struct ModeSwitch<'a> {
    config: &'a mut Config,
    keyspace: &'a mut Keyspace,
    search: &'a mut Catalog,
    persistence: &'a mut Persistence,
    clients: &'a mut Clients,
    blocked: &'a mut BlockedClients,
    big_keys: &'a mut BigKeys,
    process: &'a mut ProcessInfo,
    cluster: &'a Cluster,
    replication: &'a Replication,
    unit: &'a ExecutionUnit,
    effects: &'a mut Effects,
}

impl ModeSwitch<'_> {
    /// Checks that this server is a cluster node or could become one now.
    ///
    /// # Errors
    /// Fails if the server has keys, because cluster mode stores keys by slot. Also fails inside a
    /// transaction, on a replica, during FAILOVER, or if the disk is full.
    fn check_can_become_node(&self) -> Result<(), String> {
        if self.cluster.is_enabled() {
            return Ok(());
        }
        let has_keys = self.keyspace.has_keys();
        let reasons: [(bool, &str); 5] = [
            (self.unit.deny_blocking, "ERR Cannot switch to cluster mode inside a transaction"),
            (self.config.replicaof.is_some(), "ERR This server is a replica; run REPLICAOF NO ONE first"),
            (self.replication.failover.is_some(), "ERR FAILOVER in progress."),
            (
                has_keys,
                "ERR Cannot switch to cluster mode: this server has keys. If you do not need them, run \
                FLUSHALL and repeat the command. Otherwise start an empty server with 'cluster-enabled yes' \
                and move the keys with 'aikv import'",
            ),
            (
                !self.config.is_ha_mode() && self.search.has_definitions(),
                "ERR Cannot switch to cluster mode: this server has search indexes or dictionaries. Drop \
                them, and create them again in the cluster",
            ),
        ];
        if let Some((_, reason)) = reasons.iter().find(|(applies, _)| *applies) {
            return Err((*reason).to_owned());
        }
        node_file::check_free_space().map_err(|error| {
            let (dir, reason) = (self.config.dir.display(), io_error_text(&error));
            format!("ERR Cannot switch to cluster mode: cannot write to {dir}: {reason}")
        })
    }

    /// Disconnects the clients that use or watch a database other than 0, because cluster mode has only
    /// database 0. Those clients get an error if they reconnect and select another database. The calling
    /// client stays connected and is switched to database 0.
    fn disconnect_other_databases(&mut self, client: &mut Client) {
        let watches_others = |watching: &WatchedKeys| watching.databases().any(|db| db != 0);
        let uses_others =
            |other: &&Client| other.db != 0 || self.blocked.watching(other.id).is_some_and(watches_others);
        let indexes: Vec<ClientIndex> =
            self.clients.iter().filter(uses_others).map(|other| other.index).collect();
        for index in indexes {
            self.effects.close_client(self.clients, index, CloseMode::Now);
        }
        client.db = 0;
        self.blocked.unwatch(client.id);
        *self.big_keys = BigKeys::default();
    }

    /// Switches the keyspace to one database with a table per hash slot, unless `cluster-mode` is `ha`.
    pub fn prepare_keyspace(&mut self) {
        self.config.cluster_enabled = true;
        if self.config.uses_slots() {
            aikv_collections::hash::enable_slot_hashes();
            self.keyspace.set_databases(1);
            self.keyspace.use_slot_tables();
            self.search.set_flush_policy(FlushPolicy::KeepDefinitions);
        }
        self.process.set_process_title(self.config);
    }

    /// Adapts the keyspace and persistence to a node whose directory is `dir`.
    pub(super) fn enter_cluster_mode(&mut self, dir: &Path) {
        self.prepare_keyspace();
        // The Raft log makes the data durable, so an RDB file is saved only on request (SAVE, BGSAVE).
        self.persistence.rdb.automatic = false;
        self.persistence.store_rdb_list_at(dir.join(node_file::RDB_LIST_FILE));
        self.persistence.decline_rdb(self.config);
    }
}

impl Server {
    /// Runs a step of the switch to cluster mode.
    pub fn with_mode_switch<R>(&mut self, work: impl FnOnce(&mut ModeSwitch<'_>) -> R) -> R {
        let mut effects = Effects::default();
        let result = work(&mut ModeSwitch {
            config: &mut self.config,
            keyspace: &mut self.keyspace,
            search: &mut self.search,
            persistence: &mut self.persistence,
            clients: &mut self.clients,
            blocked: &mut self.blocked,
            big_keys: &mut self.memory.big_keys,
            process: &mut self.env.process,
            cluster: &self.cluster,
            replication: &self.replication,
            unit: &self.unit,
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }

    /// Adds the check of the overrides to [`ModeSwitch::check_can_become_node`].
    pub(super) fn check_can_become_node(&mut self) -> Result<(), String> {
        self.with_mode_switch(|switch| switch.check_can_become_node())?;
        self.check_overrides_are_saved().map_err(|why| format!("ERR Cannot switch to cluster mode: {why}"))
    }

    /// Switches a standalone server to cluster mode on behalf of `client`. Does nothing in cluster mode.
    ///
    /// # Errors
    /// See [`Server::check_can_become_node`]. Also fails if the cluster directory cannot be set up. The
    /// server is unchanged after an error.
    pub(crate) fn try_enable_cluster_mode(&mut self, client: &mut Client) -> Result<(), String> {
        if self.cluster.is_enabled() {
            return Ok(());
        }
        self.check_can_become_node()?;
        let bootstrap = self.with_node_dir(|dir| dir.claim(ClusterModeSource::Command));
        let bootstrap = bootstrap.map_err(|error| format!("ERR {error}"))?;
        self.with_mode_switch(|switch| switch.disconnect_other_databases(client));
        self.cluster.meets_mut().release_port();
        self.with_mode_switch(|switch| switch.enter_cluster_mode(&bootstrap.dir));
        self.start_cluster_node(bootstrap);
        Ok(())
    }

    /// Continues a `CLUSTER RESET` once the other nodes no longer need this one.
    pub(crate) fn reset_cron(&mut self) {
        let now = self.time.now.mono();
        let Some(node) = self.cluster.node_mut() else { return };
        node.record_removal(&self.config);
        let Some((PendingReset { mode, proposal_id, .. }, result)) = node.take_due_reset(&self.keyspace, now)
        else {
            return;
        };
        if let Err(error) = result {
            return self.fail_reset(proposal_id, &error.to_string());
        }
        match node.check_can_reset(&self.config, &self.keyspace, mode) {
            Ok(()) => self.env.request(NetOp::LeaveCluster { mode, proposal_id }),
            Err(error) => self.fail_reset(proposal_id, error),
        }
    }

    fn fail_reset(&mut self, proposal_id: ProposalId, error: &str) {
        let purpose = self.cluster.expect_node().proposals.take(proposal_id);
        self.reply_to_reset(purpose, &Err(error.to_owned()));
    }

    fn restart_node(&mut self, dir: PathBuf) -> Result<(), String> {
        if !self.config.cluster_seeds.is_empty() {
            return self.open_node_with_seeds(dir);
        }
        self.with_node_dir(|node_dir| node_dir.recover(dir))
            .map(|bootstrap| self.start_cluster_node(bootstrap))
    }

    /// Completes `CLUSTER RESET`: deletes this node's cluster state and restarts it as a single-node cluster,
    /// with a new node ID after a hard reset. As in Redis, a replica loses its data, and a primary keeps its
    /// functions. With `cluster-seeds`, the node instead restarts empty, with a new ID and without a cluster.
    /// The Raft thread must have exited.
    ///
    /// The client that waits on `proposal_id` gets the result. All other clients that wait for a proposal get
    /// an error. After a failure the process exits, because some files may have been deleted.
    pub(crate) fn reset_cluster_state(&mut self, mode: ResetMode, proposal_id: ProposalId) {
        let Some(node) = self.cluster.node() else { return };
        let was_primary = node.has_primary_copy() && !node.has_stranded_keys(&self.keyspace);
        let last_copy = node.member_to_keep(&self.keyspace);
        self.step_down();
        self.adopt_standby_state(Default::default());
        self.waits().resume_postponed_clients();
        let Some(mut node) = self.cluster.take_node() else { return };
        if !was_primary || !self.config.cluster_seeds.is_empty() {
            self.empty_for_full_resync();
        }
        let result = last_copy
            .filter(|member| !wal::is_member_empty(node.dir(), *member))
            .map_or(Ok(()), |member| wal::keep_member(node.dir(), member))
            .and_then(|()| wal::reset_cluster_state(node.dir(), mode))
            .map_err(|error| {
                format!("{}: {}", self.config.dir.join(node.dir()).display(), io_error_text(&error))
            })
            .and_then(|()| self.restart_node(node.dir().to_owned()))
            .inspect_err(|error| self.exit_with_error(format!("CLUSTER RESET failed: {error}")))
            .map_err(|error| format!("ERR CLUSTER RESET failed, and the server is exiting: {error}"));
        self.if_node(|new, ctx| {
            new.inherit_host(&node);
            new.announce(ctx);
        });
        self.notifier().end_moved_subscriptions();
        for meet in self.cluster.meets_mut().cancel_meets() {
            self.reply_to_proposer(meet.client, &meet.result);
        }
        self.reply_to_reset(node.proposals.take(proposal_id), &result);
        for client_id in node.waiting_clients() {
            self.reply_to_proposer(client_id, &Err("ERR The node has left its cluster".to_owned()));
        }
    }
}
