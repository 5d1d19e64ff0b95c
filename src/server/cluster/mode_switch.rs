//! Switches a standalone server to cluster mode at run time, and resets a node (`CLUSTER RESET`).

use crate::memory::big_keys::BigKeys;
use crate::server::Server;
use crate::server::cluster::ClusterModeSource;
use crate::server::environment::NetOp;
use aikv_clients::client::blocked::WatchedKeys;
use aikv_clients::client::{Client, CloseMode};
use aikv_cluster::ids::ProposalId;
use aikv_cluster::node_file;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::wal::{self, ResetMode};
use aikv_db::client_id::ClientIndex;
use aikv_db::search::FlushPolicy;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::text::io_error_text;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

/// In a two-node cluster, a node keeps running for at least this long after `CLUSTER RESET`. The other node
/// may need this node's vote: this node may be about to become a voter, or may already be a voter without
/// knowing it.
const LEAVE_GRACE_MS: u64 = 1_000;
/// The maximum time for which `CLUSTER RESET` waits for the other nodes to take over this node's votes.
const LEAVE_TIMEOUT_MS: u64 = 10_000;

/// A `CLUSTER RESET` that waits for the other nodes to take over this node's votes.
pub(crate) struct PendingReset {
    mode: ResetMode,
    proposal_id: ProposalId,
    earliest: MonoMs,
    deadline: MonoMs,
}

impl Server {
    /// Checks that this server is a cluster node or could become one now.
    ///
    /// # Errors
    /// Fails if the server has keys, because cluster mode stores keys by slot. Also fails inside a
    /// transaction, on a replica, during FAILOVER, or if the disk is full.
    pub(super) fn check_can_become_node(&self) -> Result<(), String> {
        if self.cluster.is_some() {
            return Ok(());
        }
        let has_keys = self.keyspace.has_keys();
        let reasons: [(bool, &str); 5] = [
            (self.unit.deny_blocking, "ERR Cannot switch to cluster mode inside a transaction"),
            (self.config.replicaof.is_some(), "ERR This server is a replica; run REPLICAOF NO ONE first"),
            (self.replication.failover.is_some(), "ERR FAILOVER in progress."),
            (
                has_keys,
                "ERR Cannot switch to cluster mode: this server has keys. Start an empty server with \
                'cluster-enabled yes' and move the keys with 'aikv --import'",
            ),
            (
                !self.config.is_single_mode() && self.search.has_definitions(),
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

    /// Switches a standalone server to cluster mode on behalf of `client`. Does nothing in cluster mode.
    ///
    /// # Errors
    /// See [`Server::check_can_become_node`]. Also fails if the cluster directory cannot be set up. The
    /// server is unchanged after an error.
    pub(crate) fn try_enable_cluster_mode(&mut self, client: &mut Client) -> Result<(), String> {
        if self.cluster.is_some() {
            return Ok(());
        }
        self.check_can_become_node()?;
        let bootstrap = self
            .prepare_node_bootstrap(ClusterModeSource::Command)
            .map_err(|error| format!("ERR {error}"))?;
        self.disconnect_other_databases(client);
        self.meets.release_port();
        self.enable_cluster_mode(bootstrap);
        Ok(())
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
        indexes.into_iter().for_each(|index| self.close_client(index, CloseMode::Now));
        client.db = 0;
        self.blocked.unwatch(client.id);
        self.memory.big_keys = BigKeys::default();
    }

    /// Switches the keyspace to one database with a table per hash slot, unless `cluster-mode` is `single`.
    pub fn prepare_keyspace_for_cluster(&mut self) {
        self.config.cluster_enabled = true;
        if self.config.uses_slots() {
            aikv_collections::hash::enable_slot_hashes();
            self.keyspace.set_databases(1);
            self.keyspace.use_slot_tables();
            self.search.set_flush_policy(FlushPolicy::KeepDefinitions);
        }
        self.env.process.set_process_title(&self.config);
    }

    /// Starts `CLUSTER RESET` for the client that waits on `proposal_id`.
    ///
    /// If a node simply left a two-node cluster, the other node would lose its quorum. In a two-node cluster,
    /// a node that serves no slots therefore first removes itself from the topology. In a larger cluster, the
    /// remaining nodes can replace this node without its help. In a cluster of any size, a node that has been
    /// removed from the topology keeps voting until its Raft groups have also removed it.
    pub(crate) fn begin_reset(&mut self, mode: ResetMode, proposal_id: ProposalId) {
        let Some(cluster) = &mut self.cluster else { return };
        let topology = cluster.topology();
        let serves_slots = topology.is_primary(cluster.my_id())
            && cluster.shard_id().is_some_and(|shard_id| !topology.is_idle(shard_id));
        let is_listed = topology.nodes.contains_key(cluster.my_id());
        let is_pair = topology.nodes.len() - usize::from(is_listed) == 1;
        if (is_listed && !is_pair) || serves_slots || cluster.pending_reset.is_some() {
            return self.env.request(NetOp::LeaveCluster { mode, proposal_id });
        }
        if is_listed {
            cluster.propose(TopologyChange::ForgetNode(cluster.my_id().clone()));
        }
        let now = self.time.now.mono();
        let earliest = if is_pair { now.plus_ms(LEAVE_GRACE_MS) } else { now };
        let deadline = now.plus_ms(LEAVE_TIMEOUT_MS);
        cluster.pending_reset = Some(PendingReset { mode, proposal_id, earliest, deadline });
    }

    /// Continues a `CLUSTER RESET` once the other nodes no longer need this one.
    pub(crate) fn reset_cron(&mut self) {
        let now = self.time.now.mono();
        let Some(cluster) = &mut self.cluster else { return };
        let is_needed = cluster.raft_status.is_vote_in_use.load(Ordering::Relaxed);
        let is_due =
            |reset: &mut PendingReset| now >= if is_needed { reset.deadline } else { reset.earliest };
        let Some(PendingReset { mode, proposal_id, .. }) = cluster.pending_reset.take_if(is_due) else {
            return;
        };
        match self.check_can_reset(mode) {
            Ok(()) => self.env.request(NetOp::LeaveCluster { mode, proposal_id }),
            Err(error) => self.fail_reset(proposal_id, error),
        }
    }

    fn fail_reset(&mut self, proposal_id: ProposalId, error: &str) {
        let Some(cluster) = &mut self.cluster else { return };
        let exec_reply = cluster.transactions.take_deferred(proposal_id);
        if let Some(client_id) = cluster.proposals.take(proposal_id) {
            self.reply_to_reset(client_id, exec_reply, &Err(error.to_owned()));
        }
    }

    /// Checks that `CLUSTER RESET` would not delete the keys of a primary. As an exception, a hard reset is
    /// allowed on a node that was removed with `CLUSTER FORGET` and accepts no writes. FLUSHALL cannot run on
    /// such a node, so the reset is the only way to delete the keys.
    pub(crate) fn check_can_reset(&self, mode: ResetMode) -> Result<(), &'static str> {
        if !self.config.cluster_seeds.is_empty() && !self.standalone_data_files().is_empty() {
            return Err("ERR An empty node must not have data files; move the RDB file out of the data \
                directory first");
        }
        if !self.has_primary_copy() || !self.keyspace.has_keys() {
            return Ok(());
        }
        match mode {
            _ if !self.has_stranded_keys() => {
                Err("ERR CLUSTER RESET can't be called with master nodes containing keys")
            }
            ResetMode::Soft => {
                Err("ERR This node was removed from its cluster and may have the only copy of \
                its keys. Run SAVE to keep them in an RDB file, then CLUSTER RESET HARD to delete them")
            }
            ResetMode::Hard => Ok(()),
        }
    }

    /// Returns true if this node has keys, was removed with `CLUSTER FORGET`, and is not serving as primary.
    /// Such a node will never accept a write, because only the metadata group can promote it to primary.
    fn has_stranded_keys(&self) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.raft_status.is_forgotten.load(Ordering::Relaxed)
            && !cluster.is_primary()
            && self.keyspace.has_keys()
    }

    /// Returns true if the topology records this node as its shard's primary. Also returns true for a
    /// forgotten node that still leads its shard because no replica could take over.
    fn has_primary_copy(&self) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        if cluster.topology().nodes.contains_key(cluster.my_id()) {
            return cluster.topology().is_primary(cluster.my_id());
        }
        cluster.raft_status.leader_id() == Some(cluster.shard.member_id())
    }

    fn restart_node(&mut self, dir: PathBuf) -> Result<(), String> {
        if !self.config.cluster_seeds.is_empty() {
            return self.open_node_with_seeds(dir);
        }
        self.recover_node_bootstrap(dir).map(|bootstrap| self.start_cluster_node(bootstrap))
    }

    /// Completes `CLUSTER RESET`: deletes this node's cluster state and restarts it as a single-node cluster,
    /// with a new node ID after a hard reset. As in Redis, a replica loses its data, and a primary keeps its
    /// functions. With `cluster-seeds`, the node instead restarts empty, with a new ID and without a cluster.
    /// The Raft thread must have exited.
    ///
    /// The client that waits on `proposal_id` gets OK. All other clients that wait for a proposal get an
    /// error.
    pub(crate) fn reset_cluster_state(&mut self, mode: ResetMode, proposal_id: ProposalId) {
        let was_primary = self.has_primary_copy() && !self.has_stranded_keys();
        self.step_down(None);
        self.resume_postponed_clients();
        let Some(mut cluster) = self.cluster.take() else { return };
        let mut exec_reply = cluster.transactions.take_deferred(proposal_id);
        if !was_primary || !self.config.cluster_seeds.is_empty() {
            self.empty_for_full_resync();
        }
        let removed = wal::reset_cluster_state(cluster.dir(), mode).map_err(|error| error.to_string());
        if let Err(error) = removed.and_then(|()| self.restart_node(cluster.dir().to_owned())) {
            self.exit_with_error(format!("CLUSTER RESET failed: {error}"));
        }
        self.end_moved_subscriptions();
        self.cancel_meets();
        for (pending_id, client_id) in cluster.proposals.blocked_clients() {
            if pending_id == proposal_id {
                self.reply_to_reset(client_id, exec_reply.take(), &Ok(()));
            } else {
                self.reply_to_proposer(client_id, &Err("ERR The node has left its cluster".to_owned()));
            }
        }
    }
}
