//! Forced recovery after the permanent loss of a quorum (`CLUSTER FAILOVER TAKEOVER`), in a shard or in the
//! metadata group.
//!
//! Writes that were acknowledged but never reached this node are lost. A takeover therefore requires an
//! operator's command, and proceeds only if the group still has no leader after a grace period.
//!
//! This node's log seeds a new shard, with a new group ID and this node as the only voter. The other members
//! get new member IDs and start with an empty log when they return, so messages of the old group cannot
//! affect the new one. The metadata group is replaced in the same way, and every node follows the one with
//! the highest group ID.

use super::{ClusterEvent, MemberBatch, MetaGroup, MultiRaft, MultiRaftReady};
use crate::ids::{GroupId, LogIndex, MemberId, NodeId, ProposalId, ShardId, Term};
use crate::message::ClusterMessage;
use crate::raft_group::{GroupParams, GroupSnapshot, MemberKind, MemberLog, RaftGroup};
use crate::topology::{Topology, TopologyChange, TopologyError};
use std::sync::Arc;

/// Time to wait for a regular election before forcing a takeover.
const TAKEOVER_GRACE_US: u64 = 3_000_000;
/// For this long after its promotion, a primary replies OK to `CLUSTER FAILOVER TAKEOVER`. The node may have
/// been promoted just before the command arrived: a takeover on another node can restore the metadata quorum,
/// which lets this node fail over automatically.
const RECENT_PROMOTION_US: u64 = 30_000_000;

/// A forced takeover that is waiting for its grace period to end.
#[derive(Clone, Copy)]
pub(super) struct PendingTakeover {
    /// `None` means that no client waits for the result, and only the metadata group may still need to be
    /// replaced.
    proposal_id: Option<ProposalId>,
    due_us: u64,
}

impl MultiRaft {
    /// Schedules a forced takeover after the grace period, or reports the result at once if none is needed or
    /// possible.
    pub(super) fn schedule_takeover(&mut self, proposal_id: Option<ProposalId>, ready: &mut MultiRaftReady) {
        let is_leader = self.groups.data().is_leader() && self.groups.meta().group.has_leader();
        let result = if is_leader {
            let is_recent = self.last_replica_us.is_some_and(|us| self.now_us < us + RECENT_PROMOTION_US);
            if is_recent { Ok(()) } else { Err(TopologyError::AlreadyPrimary) }
        } else if self.groups.data().log().last_id().index == LogIndex::ZERO {
            Err(TopologyError::NoData)
        } else {
            self.pending_takeover =
                Some(PendingTakeover { proposal_id, due_us: self.now_us + TAKEOVER_GRACE_US });
            return;
        };
        ready
            .events
            .extend(proposal_id.map(|proposal_id| ClusterEvent::ProposalResult { proposal_id, result }));
    }

    /// Postpones this node's takeover if a node with a lower ID is planning one. If both created a metadata
    /// group, the changes made in one of them would be lost.
    pub(super) fn on_takeover_intent(&mut self, node_id: &NodeId) {
        if let Some(takeover) = self.pending_takeover.as_mut().filter(|_| *node_id < self.node_id) {
            takeover.due_us = self.now_us + TAKEOVER_GRACE_US;
        }
    }

    /// Advances a pending takeover: announces it during the grace period, then replaces each group that still
    /// has no leader.
    pub(super) fn advance_takeover(&mut self, ready: &mut MultiRaftReady) {
        let Some(PendingTakeover { proposal_id, due_us }) = self.pending_takeover else { return };
        let (is_leader, has_leader) = (self.groups.data().is_leader(), self.groups.data().has_leader());
        let has_meta_leader = self.groups.meta().group.has_leader();
        if self.now_us < due_us {
            if !is_leader || !has_meta_leader {
                let others =
                    self.groups.meta().topology().nodes.keys().filter(|node_id| **node_id != self.node_id);
                ready
                    .messages
                    .extend(others.map(|node_id| (node_id.clone(), ClusterMessage::TakeoverIntent)));
            } else if proposal_id.is_some() {
                // The failover has succeeded. Keep the takeover pending in case the metadata leader was lost
                // at the same time.
                self.propose(proposal_id, &TopologyChange::Noop);
                self.pending_takeover = Some(PendingTakeover { proposal_id: None, due_us });
            }
            return;
        }
        self.pending_takeover = None;
        if !has_meta_leader {
            self.force_new_meta_group(ready);
        }
        let Some(proposal_id) = proposal_id else { return };
        let member_id = MemberId::random(&mut self.rng);
        if is_leader {
            self.propose(Some(proposal_id), &TopologyChange::Noop);
        } else if has_leader {
            let result = Err(TopologyError::PrimaryReachable);
            ready.events.push(ClusterEvent::ProposalResult { proposal_id, result });
        } else {
            let old_shard_id = self.groups.shard_id();
            ready.log_lines.push(format!(
                "Forced takeover of shard {old_shard_id:x}, which has no reachable quorum; acknowledged \
                 writes that never reached this node are lost"
            ));
            let new_shard_id = ShardId::random(&mut self.rng);
            let node_id = self.node_id.clone();
            self.propose(
                Some(proposal_id),
                &TopologyChange::ForceNewShard { node_id, old_shard_id, new_shard_id, member_id },
            );
        }
    }

    /// Replaces the metadata group with a new one that starts from the local topology and has this node as
    /// its only voter.
    fn force_new_meta_group(&mut self, ready: &mut MultiRaftReady) {
        let mut topology = Topology { merging_into: None, ..Topology::clone(self.groups.meta().topology()) };
        topology.nodes.values_mut().for_each(|node| node.meta_member_id = MemberId::random(&mut self.rng));
        let Some(member) = topology.nodes.get(&self.node_id).map(|node| node.meta_member_id) else { return };
        let mut log = MemberLog::bootstrap(&[member]);
        log.snapshot =
            Arc::new(GroupSnapshot { data: topology.encode().into(), ..GroupSnapshot::clone(&log.snapshot) });
        let id = self.groups.meta().id.next_meta(&mut self.rng);
        ready.log_lines.push(
            "Forced takeover of the metadata group, which has no reachable quorum; continuing with the \
             topology known to this node"
                .to_owned(),
        );
        let group = self.create_persisted_member(id, member, MemberKind::Meta, log, ready);
        ready.dropped_members.push(self.groups.replace_meta(MetaGroup::with_topology(id, group, topology)));
        self.announced_term = Term::default();
    }

    /// Returns true if `shard` must be seeded from the log of this node's current data member.
    pub(super) fn should_seed_shard(&self, shard: ShardId) -> bool {
        self.groups
            .meta()
            .topology()
            .shards
            .get(&shard)
            .is_some_and(|shard| shard.seeded_from == Some(self.data_member_id()))
    }

    /// Creates the first member of a forced shard from a copy of the current data member's log.
    pub(super) fn seed_shard(
        &mut self,
        shard: ShardId,
        member: MemberId,
        ready: &mut MultiRaftReady,
    ) -> RaftGroup {
        let log = self.groups.data().log().fork_for_takeover(member);
        self.create_persisted_member(shard.group_id(), member, MemberKind::Data, log, ready)
    }

    /// Creates a member and queues its log for writing. The log is written before the replaced member's files
    /// are deleted, so at least one of the two survives a crash.
    pub(super) fn create_persisted_member(
        &mut self,
        group_id: GroupId,
        member_id: MemberId,
        kind: MemberKind,
        log: MemberLog,
        ready: &mut MultiRaftReady,
    ) -> RaftGroup {
        ready.wal_batches.push(MemberBatch { group_id, member_id, kind, batch: log.to_wal_batch() });
        self.create_member(member_id, kind, log)
    }

    pub(super) fn create_member(&mut self, id: MemberId, kind: MemberKind, log: MemberLog) -> RaftGroup {
        let (config, rules, seed) = (self.config, self.rules, self.rng.next_u64());
        RaftGroup::new(GroupParams { id, kind, log, incarnation: self.incarnation, config, rules, seed })
    }
}
