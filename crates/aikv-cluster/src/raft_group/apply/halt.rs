//! A member whose state machine could not apply a committed entry.
//!
//! Such a member *halts*: it applies nothing more, but votes and stores the log like a witness. Its data has
//! a *gap*, as does the data of a member that was told to skip the entry. A snapshot from the primary closes
//! the gap. `RawNode::request_snapshot` would reject all appends until that snapshot arrives, although the
//! primary may need this member to commit it. The snapshot therefore travels beside the log, and the member
//! adopts it like one of its own.

use super::ApplyPhase;
use crate::ids::{LogIndex, MemberId, Term};
use crate::raft_group::{GroupReady, LogId, MessageBody, RaftGroup};
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Storage};

/// The interval between two requests for a snapshot doubles from the first value to the second.
const MIN_REQUEST_INTERVAL_US: u64 = 1_000_000;
const MAX_REQUEST_INTERVAL_US: u64 = 600_000_000;

/// Spaces out a member's requests. A snapshot does not remove the cause, so the next entry may fail too.
#[derive(Default)]
pub(super) struct SnapshotBackoff {
    /// The term and the time of the last request.
    term: Term,
    sent_us: u64,
    interval_us: u64,
}

impl SnapshotBackoff {
    /// Returns true, and records the request, if one may be sent now. A new leader gets one at once, because
    /// it does not know the earlier ones.
    fn try_request(&mut self, term: Term, now_us: u64, max_wait_us: u64) -> bool {
        let waited_us = now_us - self.sent_us;
        if term == self.term && waited_us < self.interval_us.min(max_wait_us) {
            return false;
        }
        let is_repeat = waited_us <= self.interval_us + MAX_REQUEST_INTERVAL_US;
        let interval_us = if is_repeat { self.interval_us + waited_us.min(self.interval_us) } else { 0 };
        let interval_us = interval_us.clamp(MIN_REQUEST_INTERVAL_US, MAX_REQUEST_INTERVAL_US);
        *self = SnapshotBackoff { term, sent_us: now_us, interval_us };
        true
    }
}

/// The leader's progress with the request of one member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::raft_group) enum RequestedSnapshot {
    /// No snapshot covers this index yet.
    Waiting(LogIndex),
    Sending,
}

impl RaftGroup {
    /// Returns the entry at which this member has halted.
    pub(crate) fn halted_index(&self) -> Option<LogIndex> {
        (self.apply_state.phase == ApplyPhase::Halted).then(|| self.apply_state.applied_index + 1)
    }

    /// Records that the data lacks the entry at `index`. Returns false if that data is being replaced anyway.
    pub(super) fn record_gap(&mut self, index: LogIndex) -> bool {
        let is_covered = index <= self.log().snapshot.last_included.index;
        let state = &mut self.apply_state;
        if is_covered || matches!(state.phase, ApplyPhase::Loading { .. }) {
            return false;
        }
        if state.gap.is_none() {
            state.gap = Some(index);
            state.abandon_snapshot();
        }
        true
    }

    /// The state machine drops the tasks that were sent after the entry, including a promotion.
    pub(super) fn halt(&mut self, index: LogIndex) {
        if self.record_gap(index) {
            let state = &mut self.apply_state;
            assert!(!state.is_primary(), "a primary applies no entries");
            state.phase = ApplyPhase::Halted;
            state.tail_term = None;
            state.set_position(index - 1);
        }
    }

    /// Makes the data of a new primary that has skipped entries the shard's data. Its snapshot spares the
    /// other members, and its own next start, those entries.
    pub(super) fn accept_gap(&mut self) {
        if self.apply_state.gap.take().is_some() {
            self.apply_state.abandon_snapshot();
            self.raft.store().snapshot_needed.set(true);
        }
    }

    /// Asks for a snapshot that covers all committed entries, because later ones may fail too. Only a
    /// snapshot lets this member compact its log, so a full backlog ends the backoff.
    pub(in crate::raft_group) fn maybe_request_snapshot(&mut self, out: &mut GroupReady) {
        if self.apply_state.gap.is_none() || self.is_leader() {
            return;
        }
        let Some(leader) = self.live_leader_id() else { return };
        let max_wait_us =
            if self.is_apply_backlog_full() { MIN_REQUEST_INTERVAL_US } else { MAX_REQUEST_INTERVAL_US };
        let (term, now_us) = (self.term(), self.ticks * self.config.tick_us);
        if self.apply_state.snapshot_backoff.try_request(term, now_us, max_wait_us) {
            out.messages.push(self.envelope_to(leader, MessageBody::SnapshotRequest(self.commit_index())));
        }
    }

    /// Passes a snapshot to `raft`, which ignores one whose last entry is in the log. Keeps such a snapshot
    /// if it closes the gap.
    pub(in crate::raft_group) fn receive_snapshot(&mut self, message: Message) {
        let (data, metadata) = (message.get_snapshot().data.clone(), message.get_snapshot().get_metadata());
        let last = LogId { term: Term(metadata.term), index: LogIndex(metadata.index) };
        self.step_raft(message);
        let closes_gap = self.apply_state.gap.is_some_and(|gap| gap <= last.index) && !data.is_empty();
        let is_committed = last.index <= self.commit_index() && self.log_term(last.index) == Some(last.term);
        if closes_gap && is_committed && !self.is_leader() && self.raft.snap().is_none() {
            self.apply_state.pending_snapshot = Some((last, Some(data)));
        }
    }

    // ---- leader ----

    pub(in crate::raft_group) fn on_snapshot_request(&mut self, from: MemberId, index: LogIndex) {
        let request = RequestedSnapshot::Waiting(index.min(self.last_index()));
        if let Some(state) = self.leader_state.as_mut().filter(|_| self.membership.contains(from)) {
            state.requested_snapshots.entry(from).or_insert(request);
        }
    }

    /// Sends each halted member a snapshot of the whole log, without waiting for its next request.
    pub(crate) fn repair_halted_members(&mut self) {
        let request = RequestedSnapshot::Waiting(self.last_index());
        if let Some(state) = &mut self.leader_state {
            state.requested_snapshots.extend(self.preference.halted_members().map(|id| (id, request)));
        }
    }

    /// Serves the requests for which a snapshot exists. For the others, the storage asks for a new one.
    pub(in crate::raft_group) fn send_requested_snapshots(&mut self, out: &mut GroupReady) {
        let Some(state) = self.leader_state.as_mut().filter(|_| self.apply_state.is_primary()) else {
            return;
        };
        let mut requests = std::mem::take(&mut state.requested_snapshots);
        // Drop the requests of removed members, and of those to which `raft` sends a snapshot itself.
        let members = self.raft.raft.prs();
        requests.retain(|id, _| members.get(id.0).is_some_and(|it| it.state != ProgressState::Snapshot));
        for (id, request) in &mut requests {
            let RequestedSnapshot::Waiting(index) = *request else { continue };
            let Ok(snapshot) = self.raft.store().snapshot(index.0, id.0) else { continue };
            let mut message = self.message_to(*id, MessageType::MsgSnapshot);
            message.set_snapshot(snapshot);
            out.messages.push(self.envelope(message));
            *request = RequestedSnapshot::Sending;
        }
        self.leader_state.as_mut().expect("this member is the leader").requested_snapshots = requests;
    }

    /// Ends a request. If the transfer has failed, the member asks again.
    pub(in crate::raft_group) fn on_snapshot_sent(&mut self, to: MemberId) {
        if let Some(state) = &mut self.leader_state
            && state.requested_snapshots.get(&to) == Some(&RequestedSnapshot::Sending)
        {
            state.requested_snapshots.remove(&to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_back_off_up_to_ten_minutes_and_start_again_after_a_quiet_time() {
        let mut backoff = SnapshotBackoff::default();
        let mut requests = |term, seconds: std::ops::Range<u64>, max_wait_us| -> Vec<u64> {
            seconds.filter(|s| backoff.try_request(Term(term), s * 1_000_000, max_wait_us)).collect()
        };
        let expected = [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 1623, 2223];
        assert_eq!(requests(1, 0..2300, MAX_REQUEST_INTERVAL_US), expected);
        assert_eq!(requests(2, 2300..2400, MAX_REQUEST_INTERVAL_US), [2300]);
        assert_eq!(requests(2, 2400..2402, MIN_REQUEST_INTERVAL_US), [2400, 2401]);
        assert_eq!(requests(2, 4000..4005, MAX_REQUEST_INTERVAL_US), [4000, 4001, 4003]);
    }
}
