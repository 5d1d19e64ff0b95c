//! Under load, the leader sends each entry at once only to the followers that its quorum needs. The others
//! get one merged append per millisecond, which saves most of their wakeups.
//!
//! Pacing only delays messages, which Raft tolerates. If a needed follower pauses, another one gets the entry
//! within that millisecond, overtakes the paused one, and so takes its place.

use crate::ids::{LogIndex, MemberId};
use crate::raft_group::{GroupReady, RaftGroup, RaftMessage};
use raft::ProgressState;

/// The longest delay of an append.
const INTERVAL_US: u64 = 1_000;
/// An append of this size is never delayed.
const MAX_DELAYED_BYTES: usize = 128 << 10;

/// An entry whose commit is being timed.
#[derive(Clone, Copy)]
struct Sample {
    index: LogIndex,
    /// A later commit is slow.
    deadline_us: u64,
}

#[derive(Default)]
pub(super) struct Pacer {
    /// At most one append per member.
    delayed: Vec<RaftMessage>,
    /// When the delayed appends must be sent.
    due_us: u64,
    sample: Option<Sample>,
    /// With slow commits, all followers get each entry at once, so that the fastest ones form the quorum.
    has_fast_commits: bool,
}

/// Orders the followers by how soon they should get an entry. The greatest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    match_index: LogIndex,
    may_be_primary: bool,
    id: MemberId,
}

impl Pacer {
    fn time_commits(&mut self, committed: LogIndex, newest: Sample, now_us: u64) {
        if let Some(Sample { index, deadline_us }) = self.sample
            && (committed >= index || now_us > deadline_us)
        {
            (self.has_fast_commits, self.sample) = (now_us <= deadline_us, None);
        }
        if committed < newest.index {
            self.sample.get_or_insert(newest);
        }
    }

    /// Merges the delayed append for the receiver of `message` into `message`. Returns that append if the two
    /// cannot be merged.
    fn merge_into(&mut self, message: &mut RaftMessage) -> Option<RaftMessage> {
        let position = self.delayed.iter().position(|delayed| delayed.to == message.to)?;
        let mut earlier = self.delayed.swap_remove(position);
        (!message.try_prepend(&mut earlier)).then_some(earlier)
    }
}

impl RaftGroup {
    /// Removes the appends that can wait from `out`, and adds those that are due. Call this after
    /// [`RaftGroup::handle_ready`], with the clock of [`RaftGroup::tick`].
    pub(crate) fn pace_appends(&mut self, now_us: u64, out: &mut GroupReady) {
        let Some(state) = &mut self.leader_state else { return };
        let is_busy = state.notices.is_busy(&self.config) && state.transfer.is_none();
        if !is_busy && state.pacer.delayed.is_empty() {
            return;
        }
        let mut pacer = std::mem::take(&mut state.pacer);
        let newest =
            Sample { index: self.last_index(), deadline_us: now_us + self.config.max_paced_commit_us };
        pacer.time_commits(self.commit_index(), newest, now_us);
        let is_due = now_us >= pacer.due_us;
        let is_own_wal_behind = self.persisted_index() < self.commit_index();
        let may_delay = is_busy && pacer.has_fast_commits && !is_due && !is_own_wal_behind;
        for mut message in std::mem::take(&mut out.messages) {
            // No message overtakes a delayed append.
            out.messages.extend(pacer.merge_into(&mut message));
            if may_delay && self.can_delay(&message) {
                pacer.delayed.push(message);
            } else {
                out.messages.push(message);
            }
        }
        if is_due {
            out.messages.append(&mut pacer.delayed);
            pacer.due_us = now_us + INTERVAL_US;
        }
        self.leader_state.as_mut().expect("this member is the leader").pacer = pacer;
    }

    /// Returns when [`RaftGroup::pace_appends`] must be called again, or `None` if no append waits.
    pub(crate) fn appends_due_us(&self) -> Option<u64> {
        let pacer = &self.leader_state.as_ref()?.pacer;
        (!pacer.delayed.is_empty()).then_some(pacer.due_us)
    }

    /// Returns true for a small append that the quorum does not need, because enough followers are ahead of
    /// its receiver. Only followers that may be primary count, so that one of them has the newest log.
    fn can_delay(&self, message: &RaftMessage) -> bool {
        let Some(receiver) = self.rank(message.to) else { return false };
        let is_ahead = |id| self.rank(id).is_some_and(|other| other.may_be_primary && other > receiver);
        let bytes: usize = message.payloads().map(|payload| payload.len()).sum();
        (1..MAX_DELAYED_BYTES).contains(&bytes) && self.is_quorum(|id| id == self.id || is_ahead(id))
    }

    /// Returns `None` for a member that is not getting new entries.
    fn rank(&self, id: MemberId) -> Option<Rank> {
        let progress = self.raft.raft.prs().get(id.0)?;
        let (match_index, may_be_primary) = (LogIndex(progress.matched), self.may_be_primary(id));
        (progress.state == ProgressState::Replicate).then_some(Rank { match_index, may_be_primary, id })
    }
}
