//! `CLUSTER FAILOVER`: makes this replica the primary of its shard, or reports why that was impossible.
//!
//! One attempt is not enough, because the request can be lost and another member can win the election. The
//! node therefore repeats the attempt with each new leader until the node is the primary or the failover
//! times out.

use super::{ClusterEvent, FailoverMode, FailoverWait, MultiRaft, MultiRaftReady};
use crate::health::group_name;
use crate::ids::{GroupId, MemberId, ProposalId};
use crate::message::ClusterMessage;
use crate::topology::TopologyError;

/// Interval between attempts while the shard's leader stays the same.
const RETRY_INTERVAL_US: u64 = 500_000;
/// How long `CLUSTER FAILOVER TAKEOVER` tries to win a regular election. This attempt must end before the
/// forced takeover starts.
const TAKEOVER_ATTEMPT_US: u64 = 2_000_000;

/// A failover that has not succeeded yet.
#[derive(Default)]
pub(super) struct PendingFailover {
    /// The requests that wait for the result.
    proposal_ids: Vec<ProposalId>,
    deadline_us: u64,
    /// The failover is part of a takeover. A takeover can replace a metadata group that has no quorum, so the
    /// failover need not wait for a metadata leader.
    is_takeover: bool,
    /// The shard's leader at the last attempt.
    last_leader: Option<MemberId>,
    retry_us: u64,
}

impl MultiRaft {
    pub(super) fn start_failover(&mut self, mode: FailoverMode, ready: &mut MultiRaftReady) {
        let (timing, failover) = (self.timing, self.pending_failover.get_or_insert_default());
        let timeout_us = match mode {
            FailoverMode::Elect(FailoverWait { proposal_id, timeout_us }) => {
                failover.proposal_ids.push(proposal_id);
                timeout_us
            }
            FailoverMode::Takeover(_) => {
                failover.is_takeover = true;
                timing.scale(TAKEOVER_ATTEMPT_US)
            }
        };
        failover.deadline_us = failover.deadline_us.max(self.now_us + timeout_us);
        self.advance_failover(ready);
        if let FailoverMode::Takeover(proposal_id) = mode {
            self.schedule_takeover(proposal_id, ready);
        }
    }

    /// Reports the result of the pending failover if it has succeeded or timed out. Otherwise, repeats the
    /// attempt when a retry is due.
    pub(super) fn advance_failover(&mut self, ready: &mut MultiRaftReady) {
        let Some(mut failover) = self.pending_failover.take() else { return };
        let (group, obstacle) = (self.groups.data(), self.failover_obstacle(&failover));
        let leader = group.live_leader_id();
        if group.is_serving() || self.now_us >= failover.deadline_us {
            let timeout = if leader.is_some() && !group.is_leader() {
                TopologyError::PrimaryReachable
            } else {
                self.explain_outage(self.groups.shard_id().group_id(), TopologyError::NoShardQuorum)
            };
            let result = if group.is_serving() { Ok(()) } else { Err(obstacle.unwrap_or(timeout)) };
            if let Err(error) = result.as_ref().map_err(ToString::to_string)
                && !failover.is_takeover
            {
                ready.log_lines.push(error.trim_start_matches("ERR ").to_owned());
            }
            let report = |proposal_id| ClusterEvent::ProposalResult { proposal_id, result: result.clone() };
            return ready.events.extend(failover.proposal_ids.into_iter().map(report));
        }
        let is_due = self.now_us >= failover.retry_us || (leader.is_some() && leader != failover.last_leader);
        if is_due && obstacle.is_none() {
            failover.last_leader = leader;
            failover.retry_us = self.now_us + RETRY_INTERVAL_US;
            self.attempt_failover(leader, ready);
        }
        self.pending_failover = Some(failover);
    }

    /// Returns the reason, if any, why this node could not serve now even if it won an election. While there
    /// is such a reason, an attempt would only interrupt the current primary.
    fn failover_obstacle(&self, failover: &PendingFailover) -> Option<TopologyError> {
        let group = self.groups.data();
        if !failover.is_takeover && !self.groups.meta().group.has_leader() {
            return Some(self.explain_outage(self.groups.meta().id, TopologyError::NoMetaQuorum));
        }
        // If the shard has no leader, do not check whether this member is up to date. The election decides
        // that.
        let is_ready = group.is_voter() && (!group.has_leader() || group.is_ready_to_lead());
        (!is_ready).then_some(TopologyError::ReplicaNotReady)
    }

    /// Returns the error for a group that does not serve. `no_quorum` suggests a takeover, which can lose
    /// writes, so that error is used only if a majority of the voters is unreachable.
    fn explain_outage(&self, group_id: GroupId, no_quorum: TopologyError) -> TopologyError {
        let health = self.health.latest.groups.get(&group_id);
        let Some(health) = health.filter(|health| health.has_reachable_majority()) else { return no_quorum };
        let cause = health.waiting_for.as_deref().unwrap_or("an election");
        TopologyError::NotServingYet(format!("{} is waiting for {cause}", group_name(group_id)))
    }

    fn attempt_failover(&mut self, leader: Option<MemberId>, ready: &mut MultiRaftReady) {
        // Campaign only if there is no leader. Otherwise, ask the leader to transfer leadership. Doing both
        // would not work, because a candidate ignores a leadership transfer.
        let Some(leader) = leader else { return self.groups.data_mut().campaign_manually() };
        let (shard_id, member_id) = (self.groups.shard_id(), self.data_member_id());
        let node_id = self.topology().shards.get(&shard_id).and_then(|shard| shard.node_of(leader));
        let request = ClusterMessage::TransferLeadership { shard_id, member_id };
        ready.messages.extend(node_id.or(self.routes.get(&leader)).map(|node_id| (node_id.clone(), request)));
    }
}
