//! Forced recovery after the permanent loss of a quorum (`CLUSTER FAILOVER TAKEOVER`), in a shard or in the
//! metadata group.
//!
//! Writes that were acknowledged but never reached this node are lost. A takeover therefore requires an
//! operator's command, and proceeds only if the group still has no leader after a grace period.
//!
//! A takeover creates a new shard from a copy of this node's log. The new shard has a new group ID, and this
//! node is its only voter. When the other nodes of the shard return, they get new member IDs and start with
//! an empty log. Messages of the old group therefore cannot affect the new group. The metadata group is
//! replaced in the same way, and every node follows the metadata group with the highest group ID.
//!
//! During the grace period, this node collects the newest topology from the nodes that it can reach. An
//! older topology would assign slots to shards that no longer have their keys.

use super::{ClusterEvent, MemberBatch, MetaGroup, MultiRaft, MultiRaftReady};
use crate::ids::{GroupId, LogIndex, MemberId, NodeId, ProposalId, ShardId, Term};
use crate::message::{ClusterMessage, MetaPosition};
use crate::raft_group::{GroupParams, GroupSnapshot, MemberKind, MemberLog, RaftGroup};
use crate::topology::{Topology, TopologyChange, TopologyError};
use std::sync::Arc;

/// Time to wait for a regular election before forcing a takeover.
const TAKEOVER_GRACE_US: u64 = 3_000_000;
/// For this many grace periods after its promotion, a primary replies OK to `CLUSTER FAILOVER TAKEOVER`. The
/// node may have failed over automatically while the operator waited for the takeovers of other shards.
const RECENT_PROMOTION_GRACE_PERIODS: u64 = 10;

/// After another node reports contact with a metadata leader, this node waits this long before it may replace
/// the metadata group.
const LEADER_REPORT_US: u64 = 500_000;

/// A forced takeover that is waiting for its grace period to end.
pub(super) struct PendingTakeover {
    /// `None` if no client waits for the result. The takeover then leaves the shard alone, but still replaces
    /// the metadata group if necessary.
    proposal_id: Option<ProposalId>,
    due_us: u64,
    /// The newest topology that another node has sent.
    offer: Option<OfferedTopology>,
    /// When another node last reported contact with a metadata leader.
    leader_reported_us: Option<u64>,
}

struct OfferedTopology {
    position: MetaPosition,
    topology: Topology,
}

impl MultiRaft {
    /// Schedules a forced takeover for the end of the grace period. If a takeover is unnecessary or
    /// impossible, reports the result at once instead.
    pub(super) fn schedule_takeover(&mut self, proposal_id: ProposalId, ready: &mut MultiRaftReady) {
        let is_leader = self.groups.data().is_leader() && self.groups.meta().group.has_leader();
        let result = if is_leader {
            let recent_us = RECENT_PROMOTION_GRACE_PERIODS * self.extend_timeout_us(TAKEOVER_GRACE_US);
            let is_recent = self.last_replica_us.is_some_and(|us| self.now_us < us + recent_us);
            if is_recent { Ok(()) } else { Err(TopologyError::AlreadyPrimary) }
        } else if self.groups.data().log().last_id().index == LogIndex::ZERO {
            Err(TopologyError::NoData)
        } else if self.pending_takeover.as_ref().is_some_and(|takeover| takeover.proposal_id.is_some()) {
            Err(TopologyError::TakeoverInProgress)
        } else {
            self.pending_takeover = Some(PendingTakeover {
                proposal_id: Some(proposal_id),
                due_us: self.now_us + self.extend_timeout_us(TAKEOVER_GRACE_US),
                offer: None,
                leader_reported_us: None,
            });
            return;
        };
        ready.events.push(ClusterEvent::ProposalResult { proposal_id, result });
    }

    /// Responds to a node that plans a takeover. `position` identifies the newest topology that the sender
    /// has.
    ///
    /// This node postpones its own takeover if the other node has a lower ID. If each node created its own
    /// metadata group, the changes made in one of the two groups would be lost.
    pub(super) fn on_takeover_intent(
        &mut self,
        from: &NodeId,
        position: MetaPosition,
        ready: &mut MultiRaftReady,
    ) {
        let due_us = self.now_us + self.extend_timeout_us(TAKEOVER_GRACE_US);
        if let Some(takeover) = self.pending_takeover.as_mut().filter(|_| *from < self.node_id) {
            takeover.due_us = due_us;
        }
        let meta = self.groups.meta();
        if meta.group.has_leader() {
            ready.messages.push((from.clone(), ClusterMessage::MetaLeaderAlive(meta.id)));
        }
        if meta.position() > position
            && let Some(topology) = meta.topology_at_end_of_log()
        {
            let offer =
                ClusterMessage::TopologyOffer { position: meta.position(), topology: topology.encode() };
            ready.messages.push((from.clone(), offer));
        }
    }

    pub(super) fn on_topology_offer(&mut self, position: MetaPosition, text: &str) {
        if position > self.newest_position()
            && let Some(takeover) = &mut self.pending_takeover
            && let Some(topology) = Topology::decode(text)
        {
            takeover.offer = Some(OfferedTopology { position, topology });
        }
    }

    pub(super) fn on_meta_leader_alive(&mut self, group_id: GroupId) {
        if group_id >= self.newest_position().group_id
            && let Some(takeover) = &mut self.pending_takeover
        {
            takeover.leader_reported_us = Some(self.now_us);
        }
    }

    /// Returns the offered topology if it is newer than this node's own.
    fn newer_offer(&self) -> Option<&OfferedTopology> {
        let offer = self.pending_takeover.as_ref()?.offer.as_ref();
        offer.filter(|offer| offer.position > self.groups.meta().position())
    }

    fn newest_position(&self) -> MetaPosition {
        self.newer_offer().map_or(self.groups.meta().position(), |offer| offer.position)
    }

    /// Advances a pending takeover: announces it during the grace period, then replaces each group that still
    /// has no leader.
    pub(super) fn advance_takeover(&mut self, ready: &mut MultiRaftReady) {
        let Some(PendingTakeover { proposal_id, due_us, leader_reported_us, .. }) = self.pending_takeover
        else {
            return;
        };
        let has_meta_leader = self.groups.meta().group.has_leader();
        if self.now_us < due_us {
            if !self.groups.data().is_leader() || !has_meta_leader {
                let topology = self.newer_offer().map_or(&**self.topology(), |offer| &offer.topology);
                let others = topology.nodes.keys().filter(|node_id| **node_id != self.node_id);
                let intent = ClusterMessage::TakeoverIntent(self.newest_position());
                ready.messages.extend(others.map(|node_id| (node_id.clone(), intent.clone())));
            } else if let Some(proposal_id) =
                self.pending_takeover.as_mut().and_then(|takeover| takeover.proposal_id.take())
            {
                // The failover has succeeded. Keep the takeover pending in case the metadata leader was lost
                // at the same time.
                self.propose(Some(proposal_id), &TopologyChange::Noop);
            }
            return;
        }
        // Keep the metadata group if another node can reach its leader. Such a group still commits changes,
        // and replacing it would discard those changes.
        let works_elsewhere =
            leader_reported_us.is_some_and(|us| self.now_us < us + self.timing.scale(LEADER_REPORT_US));
        let result =
            if has_meta_leader || works_elsewhere { Ok(()) } else { self.force_new_meta_group(ready) };
        self.pending_takeover = None;
        let Some(proposal_id) = proposal_id else { return };
        match result.and_then(|()| self.shard_takeover_change(ready)) {
            Ok(change) => self.propose(Some(proposal_id), &change),
            Err(error) => ready.events.push(ClusterEvent::ProposalResult { proposal_id, result: Err(error) }),
        }
    }

    /// Returns the change that completes the takeover of this node's shard.
    fn shard_takeover_change(&mut self, ready: &mut MultiRaftReady) -> Result<TopologyChange, TopologyError> {
        let (data, old_shard_id) = (self.groups.data(), self.groups.shard_id());
        if data.is_leader() {
            return Ok(TopologyChange::Noop);
        }
        if data.has_leader() {
            return Err(TopologyError::PrimaryReachable);
        }
        // The cluster may have replaced this node's data member while the node was down. The replacement has
        // no data, so it cannot seed a new shard.
        if !self
            .topology()
            .shards
            .get(&old_shard_id)
            .is_some_and(|shard| shard.members.contains_key(&data.id()))
        {
            return Err(TopologyError::NoData);
        }
        ready.log_warnings.push(format!(
            "Forced takeover of shard {old_shard_id:x}, which has no reachable quorum; acknowledged writes \
             that never reached this node are lost"
        ));
        let (member_id, new_shard_id) = (MemberId::random(&mut self.rng), ShardId::random(&mut self.rng));
        Ok(TopologyChange::ForceNewShard {
            node_id: self.node_id.clone(),
            old_shard_id,
            new_shard_id,
            member_id,
        })
    }

    /// Replaces the metadata group with a new one that starts from the newest known topology and has this
    /// node as its only voter.
    ///
    /// # Errors
    /// Fails if that topology does not list this node.
    fn force_new_meta_group(&mut self, ready: &mut MultiRaftReady) -> Result<(), TopologyError> {
        let offered = self.newer_offer().map(|offer| offer.topology.clone());
        let newest = offered.or_else(|| self.groups.meta().topology_at_end_of_log());
        let mut topology = newest.unwrap_or_else(|| Topology::clone(self.topology()));
        topology.merging_into = None;
        topology.protect_all_keys();
        for node in topology.nodes.values_mut() {
            node.meta_member_id = MemberId::random(&mut self.rng);
        }
        let myself = topology.nodes.get_mut(&self.node_id);
        let myself = myself.ok_or_else(|| TopologyError::UnknownNode(self.node_id.clone()))?;
        myself.failed = false;
        let member = myself.meta_member_id;
        let mut log = MemberLog::bootstrap(&[member]);
        log.snapshot =
            Arc::new(GroupSnapshot { data: topology.encode().into(), ..GroupSnapshot::clone(&log.snapshot) });
        let id = self.newest_position().group_id.next_meta(&mut self.rng);
        ready.log_warnings.push(format!(
            "Forced takeover of the metadata group, which has no reachable quorum; continuing with topology \
             version {}, the newest that a reachable node has",
            topology.version
        ));
        let group = self.create_persisted_member(id, member, MemberKind::Meta, log, ready);
        ready.dropped_members.push(self.groups.replace_meta(MetaGroup::with_topology(id, group, topology)));
        self.announced_term = Term::default();
        Ok(())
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

    /// Creates the first member of the new shard after a forced takeover. The member's log is a copy of the
    /// current data member's log.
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
