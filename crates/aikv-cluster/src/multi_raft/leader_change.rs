//! `FAILOVER` on the service port: the leader invites successors as before a shutdown, but keeps running.
//!
//! The request belongs to one term and pauses the clients at most once, so it cannot change the leader twice.

use super::{ClusterEvent, MultiRaft, MultiRaftReady};
use crate::ids::{MemberId, Term};

/// An invitation is repeated, because it can be lost, and a busy follower ignores it.
const INVITATION_INTERVAL_US: u64 = 100_000;

pub(super) struct PendingLeaderChange {
    to: Option<MemberId>,
    term: Term,
    deadline_us: u64,
    invite_at_us: u64,
    has_started_transfer: bool,
}

impl MultiRaft {
    pub(super) fn start_leader_change(
        &mut self,
        to: Option<MemberId>,
        timeout_us: u64,
        ready: &mut MultiRaftReady,
    ) {
        self.pending_leader_change = Some(PendingLeaderChange {
            to,
            term: self.groups.data().term(),
            deadline_us: self.now_us + timeout_us,
            invite_at_us: 0,
            has_started_transfer: false,
        });
        self.advance_leader_change(ready);
    }

    pub(super) fn advance_leader_change(&mut self, ready: &mut MultiRaftReady) {
        let Some(change) = &mut self.pending_leader_change else { return };
        let (group, is_overdue) = (self.groups.data(), self.now_us >= change.deadline_us);
        if !group.is_leader() || group.term() != change.term {
            if group.has_leader() || is_overdue {
                // A leader whose transfer has failed starts the next term itself.
                let is_reelected = group.is_leader() && group.term().0 == change.term.0 + 1;
                let has_failed = is_reelected || !group.has_leader();
                self.end_leader_change(has_failed.then_some("no follower was elected in time"), ready);
            }
        } else if group.is_transferring() {
            change.has_started_transfer = true;
        } else if change.has_started_transfer || is_overdue {
            self.end_leader_change(Some("no follower was ready in time"), ready);
        } else if self.now_us >= change.invite_at_us && self.groups.meta().group.has_leader() {
            // Without a metadata leader, the successor could not serve.
            change.invite_at_us = self.now_us + INVITATION_INTERVAL_US;
            let group = self.groups.data_mut();
            let mut successors = match change.to {
                Some(to) => vec![to],
                None => group.apply_priorities(group.caught_up_successors()),
            };
            successors.retain(|id| !group.is_last_choice(*id));
            self.invite(successors, ready);
        }
    }

    fn end_leader_change(&mut self, failure: Option<&str>, ready: &mut MultiRaftReady) {
        self.pending_leader_change = None;
        self.groups.data_mut().withdraw_invitations();
        ready.events.push(ClusterEvent::LeaderChangeEnded);
        if let Some(reason) = failure {
            ready.log_warnings.push(format!("FAILOVER aborted: {reason}. Check the nodes with CLUSTER RAFT"));
        }
    }
}
