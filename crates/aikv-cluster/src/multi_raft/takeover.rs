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

use super::{ClusterEvent, MetaGroup, MultiRaft, MultiRaftReady};
use crate::message::{ClusterMessage, next_meta_group_id};
use crate::raft_group::{GroupParams, GroupSnapshot, MemberKind, MemberLog, RaftGroup};
use crate::topology::{Topology, TopologyChange};
use std::sync::Arc;

/// Time to wait for a regular election before forcing a takeover.
const TAKEOVER_GRACE_US: u64 = 3_000_000;
/// For this long after its promotion, a primary replies OK to a takeover. A takeover on another node may have
/// restored the metadata quorum and thereby let this node fail over on its own.
const RECENT_PROMOTION_US: u64 = 30_000_000;
/// Error for a takeover on a node that is already the primary.
const ALREADY_PRIMARY: &str = "ERR You should send CLUSTER FAILOVER to a replica";
/// Error for a takeover while another member remains the leader.
const PRIMARY_REACHABLE: &str =
    "ERR Failover rejected: the primary is reachable and did not transfer leadership";
/// Error for a takeover on a replica with an empty log.
const NO_DATA: &str = "ERR Failover rejected: this node has not received any data from its shard yet";

impl MultiRaft {
    /// Schedules a forced takeover after the grace period, or reports the result at once if none is needed or
    /// possible.
    pub(super) fn schedule_takeover(&mut self, proposal_id: u64, ready: &mut MultiRaftReady) {
        let is_leader = self.data_group.1.is_leader() && self.meta.group.has_leader();
        let result = match () {
            () if is_leader
                && self.last_replica_us.is_some_and(|us| self.now_us < us + RECENT_PROMOTION_US) =>
            {
                Ok(())
            }
            () if is_leader => Err(ALREADY_PRIMARY.to_owned()),
            () if self.data_group.1.log().last_id().index == 0 => Err(NO_DATA.to_owned()),
            () => {
                self.pending_takeover = Some((proposal_id, self.now_us + TAKEOVER_GRACE_US));
                return;
            }
        };
        ready.events.push(ClusterEvent::ProposalResult(proposal_id, result));
    }

    /// Postpones this node's takeover if a node with a lower ID is planning one. If both created a metadata
    /// group, the changes made in one of them would be lost.
    pub(super) fn on_takeover_intent(&mut self, node_id: &str) {
        if let Some((_, due_us)) = self.pending_takeover.as_mut().filter(|_| *node_id < *self.node_id) {
            *due_us = self.now_us + TAKEOVER_GRACE_US;
        }
    }

    /// Advances a pending takeover: announces it during the grace period, then replaces each group that still
    /// has no leader.
    pub(super) fn advance_takeover(&mut self, ready: &mut MultiRaftReady) {
        let Some((proposal_id, due_us)) = self.pending_takeover else { return };
        let (is_leader, has_leader) = (self.data_group.1.is_leader(), self.data_group.1.has_leader());
        let has_meta_leader = self.meta.group.has_leader();
        if self.now_us < due_us {
            if !is_leader || !has_meta_leader {
                let others = self.meta.topology.nodes.keys().filter(|node_id| **node_id != self.node_id);
                ready
                    .messages
                    .extend(others.map(|node_id| (node_id.clone(), ClusterMessage::TakeoverIntent)));
            } else if proposal_id > 0 {
                // The failover has succeeded. Stay armed in case the metadata leader was lost at the same
                // time.
                self.propose(proposal_id, &TopologyChange::NOOP);
                self.pending_takeover = Some((0, due_us));
            }
            return;
        }
        self.pending_takeover = None;
        if !has_meta_leader {
            self.force_new_meta_group(ready);
        }
        if proposal_id == 0 {
            return;
        }
        let (shard, node_id) = (self.data_group.0, self.node_id.clone());
        let member_id = self.rng.next_u64() | 1;
        match () {
            () if is_leader => self.propose(proposal_id, &TopologyChange::NOOP),
            () if has_leader => ready
                .events
                .push(ClusterEvent::ProposalResult(proposal_id, Err(PRIMARY_REACHABLE.to_owned()))),
            () => {
                ready.log_lines.push(format!(
                    "Forced takeover of shard {shard:x}, which has no reachable quorum; acknowledged writes \
                     that never reached this node are lost"
                ));
                let id = self.rng.next_u64() | 1;
                self.propose(proposal_id, &TopologyChange::ForceNewShard(node_id, shard, (id, member_id)));
            }
        }
    }

    /// Replaces the metadata group with a new one that starts from the local topology and has this node as
    /// its only voter.
    fn force_new_meta_group(&mut self, ready: &mut MultiRaftReady) {
        let mut topology = Topology { merging_into: None, ..Topology::clone(&self.meta.topology) };
        topology.nodes.values_mut().for_each(|node| node.meta_member_id = self.rng.next_u64() | 1);
        let Some(member) = topology.nodes.get(&self.node_id).map(|node| node.meta_member_id) else { return };
        let mut log = MemberLog::bootstrap(&[member]);
        log.snapshot =
            Arc::new(GroupSnapshot { data: topology.encode().into(), ..GroupSnapshot::clone(&log.snapshot) });
        let id = next_meta_group_id(self.meta.id, self.rng.next_u64());
        ready.log_lines.push(
            "Forced takeover of the metadata group, which has no reachable quorum; continuing with the \
             topology known to this node"
                .to_owned(),
        );
        let group = self.create_persisted_member(id, (member, MemberKind::Meta), log, ready);
        let new = MetaGroup { topology: Arc::new(topology), ..MetaGroup::new(id, group) };
        let old = std::mem::replace(&mut self.meta, new);
        ready.dropped_members.push((old.id, old.group.id()));
        self.next_meta = None;
        self.announced_term = 0;
    }

    /// Returns true if `shard` must be seeded from the log of this node's current data member.
    pub(super) fn should_seed_shard(&self, shard: u64) -> bool {
        self.meta.topology.shards.get(&shard).is_some_and(|shard| shard.seeded_from == self.data_group.1.id())
    }

    /// Creates the first member of a forced shard from a copy of the current data member's log.
    pub(super) fn seed_shard(&mut self, shard: u64, member: u64, ready: &mut MultiRaftReady) -> RaftGroup {
        let log = self.data_group.1.log().fork_for_takeover(member);
        self.create_persisted_member(shard, (member, MemberKind::Data), log, ready)
    }

    /// Creates a member and queues its log for writing. The log is written before the replaced member's files
    /// are deleted, so at least one of the two survives a crash.
    pub(super) fn create_persisted_member(
        &mut self,
        group: u64,
        (id, kind): (u64, MemberKind),
        log: MemberLog,
        ready: &mut MultiRaftReady,
    ) -> RaftGroup {
        ready.wal_batches.push((group, id, kind, log.to_wal_batch()));
        self.create_member(id, kind, log)
    }

    pub(super) fn create_member(&mut self, id: u64, kind: MemberKind, log: MemberLog) -> RaftGroup {
        let (config, rules, seed) = (self.config, self.rules, self.rng.next_u64());
        RaftGroup::new(GroupParams { id, kind, log, incarnation: self.incarnation, config, rules, seed })
    }
}
