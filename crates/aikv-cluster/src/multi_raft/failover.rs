//! `CLUSTER FAILOVER`: makes this replica the primary of its shard, or reports why that was impossible.
//!
//! One attempt is not enough, because the request can be lost and another member can win the election. The
//! node therefore repeats the attempt with each new leader until the node is the primary, a leader reports
//! that its transfer has failed, or the failover times out.

use super::{ClusterEvent, FailoverMode, FailoverOverride, FailoverWait, MultiRaft, MultiRaftReady};
use crate::health::group_name;
use crate::ids::{GroupId, MemberId, ProposalId, Term};
use crate::message::ClusterMessage;
use crate::raft_group::ManualFailover;
use crate::topology::{TopologyError, TopologyMode};

/// Interval between attempts while the shard's leader stays the same.
const RETRY_INTERVAL_US: u64 = 500_000;
/// How long `CLUSTER FAILOVER TAKEOVER` tries to win a regular election. This attempt must end before the
/// forced takeover starts.
const TAKEOVER_ATTEMPT_US: u64 = 2_000_000;
/// A leader can start its transfer just before the deadline. That transfer gets this long to succeed or fail,
/// so that an error is not followed by the leader change.
const LATE_TRANSFER_US: u64 = 2_500_000;
/// An announced handover, including the move of the sessions, has ended after this time.
const HANDOVER_ANNOUNCEMENT_US: u64 = 15_000_000;

/// A failover that has not succeeded yet.
#[derive(Default)]
pub(super) struct PendingFailover {
    /// The requests that wait for the result.
    proposal_ids: Vec<ProposalId>,
    /// The time of the last request. It serves as [`ManualFailover::id`].
    started_us: u64,
    deadline_us: u64,
    overrides: FailoverOverride,
    /// The failover is part of a takeover. A takeover can replace a metadata group that has no quorum, so the
    /// failover need not wait for a metadata leader.
    is_takeover: bool,
    /// The shard's leader at the last attempt, unless that leader has been lost since.
    last_leader: Option<MemberId>,
    retry_us: u64,
}

impl PendingFailover {
    fn finish(self, result: &Result<(), TopologyError>, ready: &mut MultiRaftReady) {
        if let Err(error) = result.as_ref().map_err(ToString::to_string)
            && !self.is_takeover
        {
            ready.log_lines.push(error.trim_start_matches("ERR ").to_owned());
        }
        let report = |proposal_id| ClusterEvent::ProposalResult { proposal_id, result: result.clone() };
        ready.events.extend(self.proposal_ids.into_iter().map(report));
    }
}

impl MultiRaft {
    pub(super) fn start_failover(&mut self, mode: FailoverMode, ready: &mut MultiRaftReady) {
        let (timing, failover) = (self.timing, self.pending_failover.get_or_insert_default());
        failover.started_us = self.now_us;
        let timeout_us = match mode {
            FailoverMode::Elect(FailoverWait { proposal_id, timeout_us, overrides }) => {
                failover.proposal_ids.push(proposal_id);
                failover.overrides = failover.overrides.max(overrides);
                timeout_us
            }
            FailoverMode::Takeover(_) => {
                failover.is_takeover = true;
                failover.overrides = FailoverOverride::RunningCommand;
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
        if group.is_serving() {
            return failover.finish(&Ok(()), ready);
        }
        let is_refused = match obstacle {
            Some(TopologyError::Unfit(_)) => self.health.latest.unfit_nodes.contains_key(&self.node_id),
            Some(TopologyError::Halted(_) | TopologyError::Stopping) => true,
            _ => false,
        };
        if leader.is_none() && self.now_us < failover.deadline_us {
            failover.last_leader = None;
        }
        let may_be_transferring =
            (failover.last_leader.is_some() || group.is_leader()) && !failover.is_takeover;
        let grace_us = if may_be_transferring { self.timing.scale(LATE_TRANSFER_US) } else { 0 };
        if is_refused || self.now_us >= failover.deadline_us + grace_us {
            let timeout = if leader.is_some() && !group.is_leader() {
                TopologyError::PrimaryReachable
            } else {
                self.explain_outage(self.groups.shard_id().group_id(), TopologyError::NoShardQuorum)
            };
            return failover.finish(&Err(obstacle.unwrap_or(timeout)), ready);
        }
        let is_due = self.now_us >= failover.retry_us || (leader.is_some() && leader != failover.last_leader);
        // After the deadline, a request only asks the same leader for the result.
        let is_allowed = self.now_us < failover.deadline_us || leader == failover.last_leader;
        if is_due && is_allowed && obstacle.is_none() {
            failover.last_leader = leader;
            failover.retry_us = self.now_us + RETRY_INTERVAL_US;
            self.attempt_failover(&failover, ready);
        }
        self.pending_failover = Some(failover);
    }

    pub(super) fn on_transfer_failed(&mut self, id: u64, ready: &mut MultiRaftReady) {
        if let Some(failover) = self.pending_failover.take_if(|failover| failover.started_us == id) {
            // At the deadline, the leader stops waiting for its running command.
            let is_late = self.now_us >= failover.deadline_us;
            let error = if is_late { TopologyError::PrimaryReachable } else { TopologyError::TransferFailed };
            failover.finish(&Err(error), ready);
        }
    }

    /// Lets the followers know that they will get their relayed sessions back, so that they wait for them.
    pub(super) fn announce_handover(&self, term: Term, ready: &mut MultiRaftReady) {
        if self.topology().mode != TopologyMode::Sharded {
            let others = self.topology().nodes.keys().filter(|id| **id != self.node_id);
            ready.messages.extend(others.map(|id| (id.clone(), ClusterMessage::HandoverStarted(term))));
        }
    }

    /// Returns true if the leader of `term` has announced that it returns the relayed sessions.
    pub fn is_handover_announced(&self, term: Term) -> bool {
        let is_recent = |at_us| self.now_us < at_us + self.timing.scale(HANDOVER_ANNOUNCEMENT_US);
        self.announced_handover.is_some_and(|(announced, at_us)| announced == term && is_recent(at_us))
    }

    /// Returns the reason, if any, why this node could not or should not serve now even if it won an
    /// election. While there is such a reason, an attempt would only interrupt the current primary.
    fn failover_obstacle(&self, failover: &PendingFailover) -> Option<TopologyError> {
        let group = self.groups.data();
        if let Some(index) = group.halted_index() {
            return Some(TopologyError::Halted(index));
        }
        if self.health.is_stopping && !group.is_leader() {
            return Some(TopologyError::Stopping);
        }
        if !failover.is_takeover && !self.groups.meta().group.has_leader() {
            return Some(self.explain_outage(self.groups.meta().id, TopologyError::NoMetaQuorum));
        }
        if let Some(reason) = self.health.fitness.suspicion(&self.node_id)
            && failover.overrides < FailoverOverride::Unfitness
            && !group.is_leader()
        {
            return Some(TopologyError::Unfit(reason.to_string()));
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

    fn attempt_failover(&mut self, failover: &PendingFailover, ready: &mut MultiRaftReady) {
        // Campaign only if there is no leader. Otherwise, ask the leader to transfer leadership. Doing both
        // would not work, because a candidate ignores a leadership transfer.
        let Some(leader) = failover.last_leader else { return self.groups.data_mut().campaign_manually() };
        self.groups.data_mut().accept_leadership();
        let (shard_id, member_id) = (self.groups.shard_id(), self.data_member_id());
        let node_id = self.topology().shards.get(&shard_id).and_then(|shard| shard.node_of(leader));
        let failover = Some(ManualFailover {
            id: failover.started_us,
            timeout_us: failover.deadline_us.saturating_sub(self.now_us),
            is_forced: failover.overrides == FailoverOverride::RunningCommand,
        });
        let request = ClusterMessage::TransferLeadership { shard_id, member_id, failover };
        ready.messages.extend(node_id.or(self.routes.get(&leader)).map(|node_id| (node_id.clone(), request)));
    }
}
