//! Decides whether and when a node may leave its cluster (`CLUSTER RESET`).

use super::ClusterCtx;
use super::data_files::standalone_data_files;
use super::state::ClusterState;
use crate::environment::NetOp;
use aikv_cluster::ids::ProposalId;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::wal::ResetMode;
use aikv_config::Config;
use aikv_db::keyspace::Keyspace;
use aikv_sys::clock::MonoMs;
use std::sync::atomic::Ordering;

/// In a two-node cluster, a node keeps running for at least this long after `CLUSTER RESET`. The other node
/// may need this node's vote: this node may be about to become a voter, or may already be a voter without
/// knowing it.
const LEAVE_GRACE_MS: u64 = 1_000;
/// The maximum time for which `CLUSTER RESET` waits for the other nodes to take over this node's votes.
const LEAVE_TIMEOUT_MS: u64 = 10_000;

/// A `CLUSTER RESET` that waits for the other nodes to take over this node's votes.
pub(crate) struct PendingReset {
    pub mode: ResetMode,
    pub proposal_id: ProposalId,
    earliest: MonoMs,
    deadline: MonoMs,
}

impl ClusterState {
    /// Starts `CLUSTER RESET` for the client that waits on `proposal_id`.
    ///
    /// If a node simply left a two-node cluster, the other node would lose its quorum. In a two-node cluster,
    /// a node that serves no slots therefore first removes itself from the topology. In a larger cluster, the
    /// remaining nodes can replace this node without its help. In a cluster of any size, a node that has been
    /// removed from the topology keeps voting until its Raft groups have also removed it.
    pub(crate) fn begin_reset(&mut self, ctx: &mut ClusterCtx<'_>, mode: ResetMode, proposal_id: ProposalId) {
        let topology = self.topology();
        let serves_slots = topology.is_primary(self.my_id())
            && self.shard_id().is_some_and(|shard_id| !topology.is_idle(shard_id));
        let is_listed = topology.nodes.contains_key(self.my_id());
        let is_pair = topology.nodes.len() - usize::from(is_listed) == 1;
        if (is_listed && !is_pair) || serves_slots || self.pending_reset.is_some() {
            return ctx.env.request(NetOp::LeaveCluster { mode, proposal_id });
        }
        if is_listed {
            self.propose(TopologyChange::ForgetNode(self.my_id().clone()));
        }
        let now = ctx.time.now.mono();
        let earliest = if is_pair { now.plus_ms(LEAVE_GRACE_MS) } else { now };
        let deadline = now.plus_ms(LEAVE_TIMEOUT_MS);
        self.pending_reset = Some(PendingReset { mode, proposal_id, earliest, deadline });
    }

    /// Takes the pending reset once the other nodes no longer need this one, or the wait has timed out.
    pub(crate) fn take_due_reset(&mut self, now: MonoMs) -> Option<PendingReset> {
        let is_needed = self.raft_status.is_vote_in_use.load(Ordering::Relaxed);
        let is_due =
            |reset: &mut PendingReset| now >= if is_needed { reset.deadline } else { reset.earliest };
        self.pending_reset.take_if(is_due)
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
