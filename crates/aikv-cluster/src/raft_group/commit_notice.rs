//! Sends a shard's commit index to its replicas promptly. For `WAIT`, the replicas also report how far they
//! have applied the log.
//!
//! Under load, replicas learn from each append that the earlier entries are committed. No append follows the
//! last write of a burst, so the leader sends a commit notice for that write. The notice names the committed
//! entry by term and index. A replica that has this entry also has all earlier ones (Raft paper, section
//! 5.3). The leader can therefore send the notice without waiting for that replica's acknowledgment. If a
//! notice or report is lost, the next heartbeat exchange carries the same information.

use super::{GroupReady, LogId, MemberKind, MessageBody, RaftGroup};
use crate::ids::LogIndex;

/// A shard that commits more often than this in one tick counts as busy. A busy shard sends notices only when
/// a client waits for the replicas.
const MAX_IDLE_COMMITS_PER_TICK: u32 = 8;

/// The leader's record of the notices in its term.
#[derive(Default)]
pub(crate) struct SentNotices {
    /// The value of the commit index at the last check.
    seen_commit: LogIndex,
    /// The commit index that was last announced, either by a notice or by a heartbeat sent instead of a
    /// notice.
    announced_commit: LogIndex,
    commits_this_tick: u32,
    commits_last_tick: u32,
    /// A client waits until replicas have applied the log up to this index.
    awaited_index: LogIndex,
    /// The commit index in the last notice that requested a report.
    requested_index: LogIndex,
}

impl SentNotices {
    /// Starts a new tick. Returns true if `committed` was not announced yet, in which case a heartbeat must
    /// announce it.
    pub(crate) fn start_tick(&mut self, committed: LogIndex) -> bool {
        self.commits_last_tick = std::mem::take(&mut self.commits_this_tick);
        committed > std::mem::replace(&mut self.announced_commit, committed)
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

    /// Sends a notice to each replica if the shard has become idle or a client waits for the replicas.
    pub(super) fn send_commit_notices(&mut self, out: &mut GroupReady) {
        let (index, last_index) = (self.commit_index(), self.last_index());
        let Some(leader_state) = &mut self.leader_state else { return };
        if self.kind != MemberKind::Data || index < leader_state.first_index {
            return;
        }
        let sent = &mut leader_state.notices;
        sent.commits_this_tick += u32::from(index > std::mem::replace(&mut sent.seen_commit, index));
        let is_loaded = sent.commits_this_tick.max(sent.commits_last_tick) > MAX_IDLE_COMMITS_PER_TICK;
        let wants_report = sent.requested_index < sent.awaited_index.min(index);
        if wants_report {
            sent.requested_index = index;
        } else if is_loaded || index < last_index || index <= sent.announced_commit {
            return;
        }
        sent.announced_commit = index;
        let committed = LogId { term: leader_state.term, index };
        let others = self.membership.all_ids().into_iter().filter(|id| *id != self.id);
        for id in others.filter(|id| !self.membership.is_witness(*id)) {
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
