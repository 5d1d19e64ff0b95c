//! Decides whether and when a node may leave its cluster (`CLUSTER FORGET` and `CLUSTER RESET`).
//!
//! A reset deletes the node's votes. The node therefore first removes itself from the topology, and waits
//! until its Raft groups have removed it too. No series of such resets can destroy a quorum.

use super::ClusterCtx;
use super::data_files::standalone_data_files;
use super::state::ClusterState;
use super::state::proposals::Purpose;
use crate::environment::NetOp;
use aikv_cluster::health::{Departure, DepartureError, GroupHealth, LeaveError};
use aikv_cluster::ids::{MemberId, NodeId, ProposalId, ShardId};
use aikv_cluster::multi_raft::GroupMember;
use aikv_cluster::node_file::FORGOTTEN_FILE;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::wal::ResetMode;
use aikv_config::Config;
use aikv_db::client_id::ClientId;
use aikv_db::keyspace::Keyspace;
use aikv_sys::clock::MonoMs;
use aikv_sys::{file, log};
use std::sync::atomic::Ordering;

/// In a two-node cluster, a node keeps running for at least this long after `CLUSTER RESET`. The other node
/// may need this node's vote: this node may be about to become a voter, or may already be a voter without
/// knowing it.
const LEAVE_GRACE_MS: u64 = 1_000;
/// A reset is refused only after this time, because the health reports lag behind a node that has returned.
const CHECK_TIMEOUT_MS: u64 = 2_000;
/// The maximum time for which `CLUSTER RESET` waits for the other nodes to take over this node's votes.
const LEAVE_TIMEOUT_MS: u64 = 10_000;
/// The maximum time for which `CLUSTER FORGET` waits for the Raft groups to remove the node. A group that
/// still needs the node's vote keeps it for longer.
const FORGET_TIMEOUT_MS: u64 = 3_000;

/// The arguments of `CLUSTER RESET`.
#[derive(Clone, Copy)]
pub(crate) struct ResetRequest {
    pub mode: ResetMode,
    /// `FORCE`: the node leaves at once, whether or not the other nodes need it.
    pub is_forced: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResetStage {
    /// Waits for [`Purpose::ResetBarrier`].
    Syncing,
    /// Waits until the health reports allow the removal.
    Checking,
    /// This node has proposed its own removal.
    Leaving,
}

/// A `CLUSTER RESET` that waits for the other nodes to take over this node's votes.
#[derive(Clone, Copy)]
pub(crate) struct PendingReset {
    pub mode: ResetMode,
    pub proposal_id: ProposalId,
    stage: ResetStage,
    since: MonoMs,
}

#[derive(Default)]
pub(super) struct LeaveState {
    reset: Option<PendingReset>,
    /// The clients of `CLUSTER FORGET` whose reply waits for the Raft groups, with the time at which the
    /// topology has applied their change.
    forgets: Vec<(ClientId, MonoMs)>,
    /// The removal of this node by an operator has been logged and stored.
    is_removal_recorded: bool,
}

impl ClusterState {
    /// Returns true if the cluster has removed this node. The node may never receive that topology change.
    pub(super) fn is_forgotten(&self) -> bool {
        self.raft_status.is_forgotten.load(Ordering::Relaxed)
            || !self.topology().nodes.contains_key(self.my_id())
    }

    /// Checks that `CLUSTER FORGET` would destroy neither a quorum nor the last available copy of a shard.
    pub(crate) fn check_can_forget(&self, node_id: &NodeId) -> Result<(), LeaveError> {
        let (health, topology) = (self.raft_status.health(), self.topology());
        if topology.nodes.contains_key(node_id) {
            health.check_quorums(topology, node_id, Departure::Removal)?;
            health.check_copies(topology, node_id)?;
        }
        Ok(())
    }

    /// Delays the reply to this `CLUSTER FORGET` until the node no longer counts toward any quorum. Before
    /// that, a stopped node is a failed voter, and the operator's next step could stop the cluster.
    pub(crate) fn on_forget_applied(&mut self, client_id: ClientId, now: MonoMs) {
        self.leave.forgets.push((client_id, now));
    }

    /// Takes the clients of `CLUSTER FORGET` that may be answered now.
    pub(crate) fn take_due_forgets(&mut self, now: MonoMs) -> Vec<ClientId> {
        if self.leave.forgets.is_empty() {
            return Vec::new();
        }
        let health = self.raft_status.health();
        let mut voters = health.groups.values().flat_map(GroupHealth::voters);
        let is_removed = voters.all(|voter| self.topology().nodes.contains_key(&voter.node_id));
        let timeout_ms = self.raft_status.timing().scale(FORGET_TIMEOUT_MS);
        let is_due = |since: MonoMs| is_removed || now.ms_since(since) >= timeout_ms;
        self.leave.forgets.extract_if(.., |(_, since)| is_due(*since)).map(|(id, _)| id).collect()
    }

    /// Checks that another available node has this node's keys, if there are any.
    pub(crate) fn check_other_copy(&self, keyspace: &Keyspace) -> Result<(), DepartureError> {
        if keyspace.has_keys() {
            self.raft_status.health().check_copies(self.topology(), self.my_id())
        } else {
            Ok(())
        }
    }

    /// Returns the data member if a reset must keep its files, because they may be the last copy of its keys.
    ///
    /// Only a serving primary or a removed node can rule that out. After a restart, any other may have an
    /// outdated topology, keys in an unapplied log, and no news of the nodes that are down.
    pub(crate) fn member_to_keep(&self, keyspace: &Keyspace) -> Option<GroupMember> {
        let is_certain = self.is_primary() || self.is_forgotten();
        let may_be_last_copy = !is_certain || (self.has_primary_copy() && keyspace.has_keys());
        let has_member = self.shard.member_id() != MemberId::default();
        (has_member && may_be_last_copy).then(|| GroupMember {
            group_id: ShardId::new(self.raft_status.shard_id.load(Ordering::Relaxed)).group_id(),
            member_id: self.shard.member_id(),
        })
    }

    /// Logs that the cluster has removed this node, and keeps the node from rejoining through its seeds.
    pub(crate) fn record_removal(&mut self, config: &Config) {
        let is_leaving = self.leave.reset.is_some_and(|reset| reset.stage == ResetStage::Leaving);
        let is_removed = self.is_forgotten() && !is_leaving;
        if std::mem::replace(&mut self.leave.is_removal_recorded, is_removed) == is_removed {
            return;
        }
        let path = self.dir().join(FORGOTTEN_FILE);
        if !is_removed {
            return file::remove_if_exists(&path);
        }
        // Write the file first. An operator may stop the node as soon as the log says so.
        if !config.cluster_seeds.is_empty()
            && let Err(error) = file::write_atomically(&path, b"")
        {
            log::warn!("Failed to write {}: {error}. This node may join again", path.display());
        }
        log::warn!(
            "This node was removed from its cluster, by CLUSTER FORGET or because an empty node has replaced \
             it, such as one that ran with another directory. Stop it, or run CLUSTER RESET HARD so that it \
             can join again"
        );
    }

    pub(crate) fn has_pending_reset(&self) -> bool {
        self.leave.reset.is_some()
    }

    fn other_node_count(&self) -> usize {
        self.topology().nodes.keys().filter(|node_id| *node_id != self.my_id()).count()
    }

    /// Starts `CLUSTER RESET` for the client of `purpose`.
    pub(crate) fn begin_reset(&mut self, ctx: &mut ClusterCtx<'_>, request: ResetRequest, purpose: Purpose) {
        let proposal_id = self.proposals.add(purpose);
        let ResetRequest { mode, is_forced } = request;
        if is_forced || self.other_node_count() == 0 {
            return ctx.env.request(NetOp::LeaveCluster { mode, proposal_id });
        }
        self.propose_for(Purpose::ResetBarrier, TopologyChange::Noop);
        let stage = ResetStage::Syncing;
        self.leave.reset = Some(PendingReset { mode, proposal_id, stage, since: ctx.time.now.mono() });
    }

    pub(crate) fn on_reset_barrier(&mut self) {
        if let Some(reset) = self.leave.reset.as_mut().filter(|reset| reset.stage == ResetStage::Syncing) {
            reset.stage = ResetStage::Checking;
        }
    }

    /// Returns the clients that would wait forever once this node has left its cluster.
    pub(crate) fn waiting_clients(&self) -> impl Iterator<Item = ClientId> {
        let forgets = self.leave.forgets.iter().map(|(client_id, _)| *client_id);
        self.proposals.purposes().filter_map(Purpose::client_id).chain(forgets).chain(self.settings.clients())
    }

    /// Advances the pending reset, and takes it once it may complete or must fail.
    pub(crate) fn take_due_reset(
        &mut self,
        keyspace: &Keyspace,
        now: MonoMs,
    ) -> Option<(PendingReset, Result<(), LeaveError>)> {
        let reset = self.leave.reset?;
        let has_waited = |ms| now.ms_since(reset.since) >= self.raft_status.timing().scale(ms);
        let check = |departure| {
            self.raft_status.health().check_quorums(self.topology(), self.my_id(), departure)?;
            Ok(self.check_other_copy(keyspace)?)
        };
        let is_overdue = has_waited(LEAVE_TIMEOUT_MS);
        let result = if self.is_forgotten() {
            if self.raft_status.is_vote_in_use.load(Ordering::Relaxed) {
                is_overdue.then_some(Err(LeaveError::VoteInUse))
            } else {
                (self.other_node_count() > 1 || has_waited(LEAVE_GRACE_MS)).then_some(Ok(()))
            }
        } else if is_overdue || !self.has_current_topology() {
            // The metadata group cannot remove this node, but the shards may still be serving.
            Some(check(Departure::Loss))
        } else if reset.stage != ResetStage::Checking {
            None
        } else if let Err(error) = check(Departure::Removal) {
            has_waited(CHECK_TIMEOUT_MS).then_some(Err(error))
        } else {
            self.propose_own_removal(keyspace);
            self.leave.reset = Some(PendingReset { stage: ResetStage::Leaving, since: now, ..reset });
            None
        }?;
        self.leave.reset = None;
        Some((reset, result))
    }

    /// Proposes removing this node. The last node of a shard without keys also releases the shard's slots.
    fn propose_own_removal(&mut self, keyspace: &Keyspace) {
        let topology = self.topology();
        let shard = topology
            .shard_of(self.my_id())
            .filter(|(_, shard)| shard.members.len() == 1 && !keyspace.has_keys());
        let release = shard.map(|(shard_id, _)| TopologyChange::DelSlots {
            shard_id,
            slots: topology.slot_ranges(shard_id),
        });
        let forget = TopologyChange::ForgetNode(self.my_id().clone());
        self.propose(TopologyChange::Batch(release.into_iter().chain([forget]).collect()));
    }

    /// Checks that `CLUSTER RESET` would not delete the keys of a primary. As an exception, a hard reset is
    /// allowed on a node that was removed with `CLUSTER FORGET` and accepts no writes. FLUSHALL cannot run on
    /// such a node, so the reset is the only way to delete the keys.
    pub(crate) fn check_can_reset(
        &self,
        config: &Config,
        keyspace: &Keyspace,
        mode: ResetMode,
    ) -> Result<(), &'static str> {
        if !config.cluster_seeds.is_empty() && !standalone_data_files(config).is_empty() {
            return Err("ERR An empty node must not have data files; move the RDB file out of the data \
                directory first");
        }
        if !self.has_primary_copy() || !keyspace.has_keys() {
            return Ok(());
        }
        match mode {
            _ if !self.has_stranded_keys(keyspace) => {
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
    pub(crate) fn has_stranded_keys(&self, keyspace: &Keyspace) -> bool {
        self.raft_status.is_forgotten.load(Ordering::Relaxed) && !self.is_primary() && keyspace.has_keys()
    }

    /// Returns true if the topology records this node as its shard's primary. Also returns true for a
    /// forgotten node that still leads its shard because no replica could take over.
    pub(crate) fn has_primary_copy(&self) -> bool {
        if self.topology().nodes.contains_key(self.my_id()) {
            return self.topology().is_primary(self.my_id());
        }
        self.raft_status.leader_id() == Some(self.shard.member_id())
    }
}
