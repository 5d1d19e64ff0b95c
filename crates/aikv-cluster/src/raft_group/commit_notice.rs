//! Sends a shard's commit index to its replicas. For `WAIT`, the replicas also report how far they have
//! applied the log.
//!
//! Replicas learn from each append that the earlier entries are committed. No append follows the last write
//! of a burst, so the leader sends a commit notice for that write within two ticks. A replica that a client
//! observes gets a notice of every commit at once, because that client may be about to read its own write.
//!
//! The notice names the committed entry by term and index. A replica that has this entry also has all earlier
//! ones (Raft paper, section 5.3). The leader can therefore send the notice without waiting for that
//! replica's acknowledgment. If a notice or report is lost, the next heartbeat exchange carries the same
//! information.

use super::leader::LeaderState;
use super::{GroupReady, LogId, MemberKind, MessageBody, RaftConfig, RaftGroup};
use crate::ids::{LogIndex, MemberId};
use std::collections::BTreeSet;

/// The members that have reported that no client would notice if they applied the log late.
pub(crate) type Unobserved = BTreeSet<MemberId>;

/// The leader's record of the notices in its term.
#[derive(Default)]
pub(crate) struct SentNotices {
    /// The value of the commit index at the last check.
    seen_commit: LogIndex,
    /// The commit index in the last notice or append that all replicas were sent.
    announced_commit: LogIndex,
    /// The commit index at the latest tick.
    tick_commit: LogIndex,
    /// The commit index at the tick before that one.
    previous_tick_commit: LogIndex,
    commits_this_tick: u32,
    commits_last_tick: u32,
    /// A client waits until replicas have applied the log up to this index.
    awaited_index: LogIndex,
    /// The commit index in the last notice that requested a report.
    requested_index: LogIndex,
}

impl SentNotices {
    pub(crate) fn start_tick(&mut self, committed: LogIndex) {
        self.commits_last_tick = std::mem::take(&mut self.commits_this_tick);
        self.previous_tick_commit = std::mem::replace(&mut self.tick_commit, committed);
    }

    /// Records that all replicas are being sent this commit index.
    pub(crate) fn on_announced(&mut self, committed: LogIndex) {
        self.announced_commit = committed;
    }

    pub(super) fn is_busy(&self, config: &RaftConfig) -> bool {
        self.commits_this_tick.max(self.commits_last_tick) > config.max_idle_commits_per_tick
    }
}

/// A replica's record of the notices that it has received.
#[derive(Default)]
pub(crate) struct ReceivedNotices {
    /// The newest entry known to be committed. A notice can overtake the append that carries its entry.
    committed: LogId,
    /// This replica must keep sending reports until it has applied the log up to this index.
    requested_index: LogIndex,
    /// The applied index in the last report.
    reported_index: LogIndex,
}

impl ReceivedNotices {
    /// Returns true if the leader has requested a report for an entry after `index`.
    pub(crate) fn is_awaited_after(&self, index: LogIndex) -> bool {
        self.requested_index > index
    }
}

impl RaftGroup {
    /// Makes each replica send a report as soon as it has applied all entries that are now in the log.
    pub(crate) fn request_apply_reports(&mut self) {
        let last_index = self.last_index();
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.notices.awaited_index = last_index;
        }
    }

    /// Records whether a client of a member's node would notice if that member applied the log late.
    pub(crate) fn set_member_observed(&mut self, id: MemberId, is_observed: bool) {
        if is_observed {
            self.unobserved.remove(&id);
        } else {
            self.unobserved.insert(id);
        }
    }

    pub(super) fn is_observed(&self, id: MemberId) -> bool {
        !self.unobserved.contains(&id) && !self.membership.is_witness(id)
    }

    /// Sends the observed replicas a notice of a new commit. Sends one to all replicas if no other message
    /// has carried the commit index in time, or if a client waits for the replicas.
    pub(super) fn send_commit_notices(&mut self, out: &mut GroupReady) {
        let index = self.commit_index();
        let is_committing = |state: &LeaderState| self.kind == MemberKind::Data && index >= state.first_index;
        if !self.leader_state.as_ref().is_some_and(is_committing) {
            return;
        }
        let leader_state = self.leader_state.as_mut().expect("this member is the leader");
        let sent = &mut leader_state.notices;
        let is_new = index > std::mem::replace(&mut sent.seen_commit, index);
        sent.commits_this_tick += u32::from(is_new);
        let wants_report = sent.requested_index < sent.awaited_index.min(index);
        if wants_report {
            sent.requested_index = index;
        }
        let is_for_all = wants_report || sent.previous_tick_commit > sent.announced_commit;
        if is_for_all {
            sent.on_announced(index);
        } else if !is_new {
            return;
        }
        let committed = LogId { term: leader_state.term, index };
        let members = self.raft.raft.prs().iter().map(|(id, _)| MemberId(*id));
        let replicas = members.filter(|id| *id != self.id && !self.membership.is_witness(*id));
        for id in replicas.filter(|id| is_for_all || self.is_observed(*id)) {
            out.messages.push(self.envelope_to(id, MessageBody::CommitNotice { committed, wants_report }));
        }
    }

    pub(super) fn on_commit_notice(&mut self, committed: LogId, wants_report: bool) {
        if committed >= self.notices.committed {
            self.notices.committed = committed;
        }
        if wants_report {
            self.notices.requested_index = committed.index;
            self.notices.reported_index = LogIndex::ZERO;
        }
    }

    /// Advances the commit index to the entry named in the newest notice, once the log has that entry. As
    /// with a heartbeat, only the leader of the current term is trusted. A candidate waits, because its
    /// configuration must not change during an election.
    pub(super) fn commit_noticed_entries(&mut self) {
        let LogId { term, index } = self.notices.committed;
        if term == self.term() && self.raft.raft.state == raft::StateRole::Follower && self.recovery.is_none()
        {
            self.raft.raft.raft_log.maybe_commit(index.0, term.0);
        }
    }

    /// Reports this replica's applied index if the leader is waiting for it.
    pub(super) fn send_apply_report(&mut self, out: &mut GroupReady) {
        let ReceivedNotices { requested_index, reported_index, .. } = self.notices;
        let applied = self.apply_state.readable_index();
        if reported_index < requested_index.min(applied)
            && let Some(leader) = self.leader_id().filter(|id| *id != self.id)
        {
            self.notices.reported_index = applied;
            out.messages.push(self.envelope_to(leader, MessageBody::ApplyReport));
        }
    }
}
