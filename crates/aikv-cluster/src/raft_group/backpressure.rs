//! Handling of slow, stalled or full disks and of lagging replicas.
//!
//! - A follower whose disk is stalled does not campaign, and responds only to renew the lease. The
//!   follower also queues no new WAL writes, because the messages that wait for those writes would be
//!   obsolete by the time they could be sent. A primary with a stalled disk invites replicas to take over.
//! - The primary stalls writes so that a slow replica can keep up, as long as that replica makes progress. A
//!   witness retains only a bounded log. If the replica fell so far behind that it needed entries that the
//!   witness had discarded, the replica could not take over.
//! - A replica drops append messages while its state machine is far behind its log. The primary then treats
//!   that replica as slow too.
//! - A replica whose data lags by several seconds stops serving reads.

use super::compaction::LogSize;
use super::leader::{Rank, Successor};
use super::{Follower, GroupReady, MemberKind, RaftGroup};
use crate::ids::{LogIndex, MemberId, Term};
use aikv_sys::alloc::headroom::{self, Pressure};
use raft::eraftpb::{Message, MessageType};
use raft::{ReadState, StateRole};
use std::mem::take;

/// Minimum throughput expected of a disk, even a slow one. Used to extend the stall timeout for large writes.
const DISK_BYTES_PER_TICK: u64 = 100 << 10;

/// The unwritten entries that a follower may have while its container is short of memory. With none, it would
/// drop pipelined appends even on a fast disk.
const SHORT_PENDING_BYTES: u64 = 1 << 20;

/// The number of consecutive fsyncs that a write or an election may have to wait for. A vote takes two, and
/// the other groups of the node write to the same disk.
const FSYNCS_IN_A_ROW: u64 = 6;

/// A reachable replica that is allowed to become primary. The primary stalls writes if even the most advanced
/// candidate lags too far.
#[derive(Clone, Copy)]
pub(crate) struct FailoverCandidate {
    id: MemberId,
    /// The candidate's Raft match index.
    match_index: LogIndex,
    /// The tick at which the candidate last made progress or was caught up.
    progress_tick: u64,
    /// The part of the lag that does not stall writes. `None` while the candidate makes no progress.
    allowed_lag_bytes: Option<u64>,
}

/// Measures how stale a replica is. The replica samples the leader's last index from a heartbeat. The replica
/// then measures the time until it has applied the log up to that index.
#[derive(Default)]
pub(crate) struct StalenessProbe {
    /// The term of the sampled leader.
    term: Term,
    /// The sampled last index, or 0 if there is no sample yet.
    last_index: LogIndex,
    /// The tick at which the sample was taken.
    sample_tick: u64,
    /// True if the replica applied the log up to the previously sampled index within the stall timeout.
    was_on_time: bool,
}

impl RaftGroup {
    /// Returns the stall timeout. A disk counts as stalled if it makes no progress for this long. A replica
    /// counts as stale if its data lags by more than this time.
    pub(super) fn stall_timeout_ticks(&self) -> u64 {
        10 * self.election_ticks()
    }

    /// Records the duration of the latest fsync on this node. The limit keeps one hiccup from hiding a later
    /// stall for minutes.
    pub(crate) fn set_fsync_time(&mut self, duration_us: u64) {
        self.fsync_ticks = (duration_us / self.config.tick_us).min(self.stall_timeout_ticks());
    }

    /// Records the longest fsync that any node has reported.
    pub(crate) fn set_slowest_fsync_time(&mut self, duration_us: u64) {
        self.slowest_fsync_ticks = duration_us / self.config.tick_us;
    }

    /// Returns the time to allow for another member to persist a vote.
    pub(super) fn vote_allowance_ticks(&self) -> u64 {
        (FSYNCS_IN_A_ROW * self.fsync_ticks.max(self.slowest_fsync_ticks)).min(self.stall_timeout_ticks())
    }

    /// Returns the time to add to a timeout that covers fsyncs, so that a slow disk does not count as broken.
    pub(crate) fn disk_allowance_ticks(&self) -> u64 {
        FSYNCS_IN_A_ROW * self.fsync_ticks
    }

    // ---- disk stalls ----

    /// Restarts the disk stall timer after a write was submitted or completed. The write may belong to
    /// another group on the same disk. The timeout grows with the amount of unpersisted data.
    pub(crate) fn reset_disk_stall_timer(&mut self) {
        (self.disk_wait_tick, self.disk_stall_tick) = (self.ticks, 0);
        self.allow_for_write(self.unpersisted_bytes());
    }

    /// Gives the disk enough time for a write of this size, which may belong to another group.
    pub(crate) fn allow_for_write(&mut self, bytes: u64) {
        let deadline_tick = self.disk_wait_tick + self.stall_timeout_ticks() + bytes / DISK_BYTES_PER_TICK;
        self.disk_stall_tick = self.disk_stall_tick.max(deadline_tick);
    }

    pub(crate) fn has_pending_write(&self) -> bool {
        self.pending_write.is_some()
    }

    pub(crate) fn unpersisted_bytes(&self) -> u64 {
        self.log().bytes_after(self.persisted_index())
    }

    /// Returns true if a pending write has made no progress for so long that the disk is presumably full or
    /// broken.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.is_disk_stalled_for(0)
    }

    fn is_disk_stalled_for(&self, ticks: u64) -> bool {
        self.pending_write.is_some()
            && self.ticks >= self.disk_stall_tick + self.disk_allowance_ticks() + ticks
    }

    /// Drains outgoing messages without creating a `Ready`, so that no batches pile up for a stalled disk. A
    /// leader's messages need no persistence and are sent. A follower's messages are dropped, because they
    /// would be obsolete by the time they could be sent. The exception is a heartbeat response in a shard.
    pub(super) fn drain_without_disk(&mut self, out: &mut GroupReady) {
        let messages = take(&mut self.raft.raft.msgs);
        if self.raft.raft.state == StateRole::Leader {
            out.messages.extend(messages.into_iter().map(|message| self.envelope(message)));
            for state in take(&mut self.raft.raft.read_states) {
                self.on_heartbeat_quorum(&state.request_ctx);
            }
        } else if self.kind != MemberKind::Meta {
            let is_response = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
            for mut response in messages.into_iter().filter(is_response) {
                self.make_promise(&mut response);
                out.messages.push(self.envelope(Message { reject: true, ..response }));
            }
        }
    }

    /// Counts the heartbeat response of a member with a stalled disk toward the lease, which needs no disk.
    /// For all other purposes the member is down. Given the response, `raft` would send it more entries.
    pub(super) fn on_stalled_response(&mut self, message: &Message) {
        let raft = &mut self.raft.raft;
        let leader_state = self.leader_state.as_mut().filter(|state| state.term == Term(message.term));
        let Some((leader_state, progress)) = leader_state.zip(raft.mut_prs().get_mut(message.from)) else {
            return;
        };
        progress.recent_active = true;
        leader_state.stalled_ticks.insert(MemberId(message.from), self.ticks);
        let acks = raft.read_only.recv_ack(message.from, &message.context).cloned();
        if acks.is_some_and(|acks| raft.prs().has_quorum(&acks)) {
            raft.r.read_only.advance(&message.context, &super::logger::raft_logger());
            raft.read_states.push(ReadState { index: 0, request_ctx: message.context.to_vec() });
        }
    }

    /// If this primary's disk is slow or full, returns the members to invite to take over. The
    /// disk is slow if it is stalled, or if the persisted index is far behind the commit index. The result is
    /// empty if the disk keeps up, or if an election would need this member's vote.
    pub(crate) fn faster_successors(&self) -> Vec<MemberId> {
        let bytes_after = |index| self.log().bytes_after(index);
        let disk_lag = bytes_after(self.persisted_index()).saturating_sub(bytes_after(self.commit_index()));
        // Act on a stall only after two more election timeouts. Another voter may share the stalled disk. The
        // delay ensures that such a voter has stopped responding, so that `has_quorum_without_self` does not
        // count it.
        let lags = disk_lag > self.config.max_pending_bytes / 4
            || self.is_disk_stalled_for(2 * self.election_ticks());
        if !(lags || self.should_yield_for_space()) || !self.is_serving() || !self.has_quorum_without_self() {
            return Vec::new();
        }
        self.caught_up_successors().into_iter().filter(|id| lags || !self.is_member_full(*id)).collect()
    }

    /// Returns the members that this primary can transfer leadership to. A successor must be nearly up to
    /// date, because writes are paused while it catches up. A last choice qualifies only without
    /// alternatives.
    pub(crate) fn caught_up_successors(&self) -> Vec<MemberId> {
        let mut successors = self.most_current(self.successors());
        successors.retain(|successor| self.is_close(successor));
        if successors.iter().any(|successor| successor.rank == Rank::LastChoice) {
            let fit = self.close_fit_successors();
            if !fit.is_empty() {
                return fit;
            }
        }
        successors.into_iter().map(|successor| successor.id).collect()
    }

    /// Returns the reachable successors that are nearly up to date and no last choice. They may miss
    /// committed entries, because under load a paced follower is rarely current.
    pub(super) fn close_fit_successors(&self) -> Vec<MemberId> {
        let fit = self.successors_above(Rank::LastChoice).into_iter();
        fit.filter(|successor| self.is_close(successor)).map(|successor| successor.id).collect()
    }

    pub(super) fn is_close(&self, successor: &Successor) -> bool {
        self.log().bytes_after(successor.match_index) <= self.config.max_pending_bytes / 32
    }

    // ---- backpressure ----

    /// Returns true if this primary should stall writes, because too much of its log is unpersisted,
    /// uncommitted or missing on the failover candidates. If writes are `already_stalled`, the limits are
    /// halved for hysteresis.
    pub(crate) fn should_stall_writes(&self, already_stalled: bool) -> bool {
        let limit = self.config.max_pending_bytes / if already_stalled { 2 } else { 1 };
        let over_limit = self.log().bytes_after(self.reported_applied_index()) > limit;
        self.is_serving() && (over_limit || self.candidate_lag_bytes() > limit / 4)
    }

    /// Returns the smallest lag of a failover candidate beyond its allowance, or 0 if no candidate makes
    /// progress.
    fn candidate_lag_bytes(&self) -> u64 {
        let candidates = self.leader_state.iter().flat_map(|leader_state| &leader_state.failover_candidates);
        let excess = |candidate: &FailoverCandidate| {
            Some(self.log().bytes_after(candidate.match_index).saturating_sub(candidate.allowed_lag_bytes?))
        };
        candidates.filter_map(excess).min().unwrap_or(0)
    }

    /// Updates the failover candidates. A replica that returns may keep the lag with which it starts. That
    /// allowance shrinks by half of what the replica stores, so writes continue and the replica catches up.
    pub(super) fn update_failover_candidates(&mut self) {
        let Some(leader_state) = &self.leader_state else { return };
        let (now, stall_timeout_ticks, followers) =
            (self.ticks, self.stall_timeout_ticks(), self.followers());
        let timeout_us = self.election_ticks() * self.config.tick_us;
        let candidate = |Successor { match_index, id, .. }| {
            let is_reachable = |follower: &&Follower| follower.id == id && follower.idle_us <= timeout_us;
            let follower = followers.iter().find(is_reachable)?;
            let previous = leader_state.failover_candidates.iter().find(|candidate| candidate.id == id);
            let (lag_bytes, mut progress_tick) = (self.log().bytes_after(match_index), now);
            let allowed_lag_bytes = match previous {
                _ if follower.is_online => Some(0),
                Some(old) if old.match_index < match_index && match_index >= self.log().base.index => {
                    let stored_bytes = self.log().bytes_after(old.match_index) - lag_bytes;
                    let allowed = old.allowed_lag_bytes.map(|bytes| bytes.saturating_sub(stored_bytes / 2));
                    Some(allowed.unwrap_or(lag_bytes).min(lag_bytes))
                }
                Some(old) => {
                    progress_tick = old.progress_tick;
                    old.allowed_lag_bytes.filter(|_| now <= progress_tick + stall_timeout_ticks)
                }
                None => None,
            };
            Some(FailoverCandidate { id, match_index, progress_tick, allowed_lag_bytes })
        };
        let candidates = self.successors().into_iter().filter_map(candidate).collect();
        self.leader_state.as_mut().expect("this member is the leader").failover_candidates = candidates;
    }

    /// Returns true if this follower's disk or state machine is so far behind that it must drop further
    /// appends. A halted member bounds its log with snapshots instead, because the primary may need it for
    /// every commit.
    pub(super) fn must_drop_appends(&self) -> bool {
        let is_short = headroom::pressure() >= Pressure::Short;
        let max_bytes = if is_short { SHORT_PENDING_BYTES } else { self.config.max_pending_bytes };
        (!self.is_leader() && self.unpersisted_bytes() > max_bytes)
            || (self.is_apply_backlog_full() && self.halted_index().is_none())
    }

    /// Returns the size of the committed entries that this follower has not yet sent to its state machine.
    fn apply_backlog(&self) -> LogSize {
        let (log, committed) = (self.log(), self.commit_index());
        let sent = if self.kind == MemberKind::Data { self.apply_state.sent_index() } else { committed };
        let bytes = log.bytes_after(sent).saturating_sub(log.bytes_after(committed));
        LogSize { bytes, entries: committed.entries_since(sent) }
    }

    /// Returns true if the state machine needs seconds to catch up with the log, as it may after a restart.
    pub(super) fn is_replaying(&self) -> bool {
        self.apply_backlog().bytes > self.config.max_pending_bytes
    }

    /// Returns true if this follower must drop further appends until its state machine has applied more. A
    /// snapshot covers only applied entries, so the log would otherwise grow without limit. The limit is two
    /// snapshot intervals, because a normal restart can already leave a backlog of one interval.
    pub(super) fn is_apply_backlog_full(&self) -> bool {
        let (backlog, interval) = (self.apply_backlog(), self.snapshot_interval());
        self.is_replaying() && (backlog.bytes / 2 > interval.bytes || backlog.entries / 2 > interval.entries)
    }

    // ---- replica staleness ----

    /// Handles the leader's last index from a heartbeat. Takes a new sample once the log has been applied up
    /// to the previously sampled index.
    pub(super) fn sample_leader_index(&mut self, term: Term, last_index: LogIndex) {
        if term > self.staleness.term {
            // A new leader's log may end before the sampled index, so cap the sample at the end of that log.
            self.staleness.term = term;
            self.staleness.last_index = self.staleness.last_index.min(last_index);
        }
        let previous = self.staleness.last_index;
        if self.apply_state.has_executed(previous) {
            let was_on_time = previous > LogIndex::ZERO && !self.is_sample_overdue();
            self.staleness = StalenessProbe { term, last_index, sample_tick: self.ticks, was_on_time };
        }
    }

    /// Takes the first sample of a primary that has handed over, and so has all data of its successor.
    pub(super) fn assume_caught_up(&mut self, term: Term) {
        let last_index = self.commit_index();
        self.staleness = StalenessProbe { term, last_index, sample_tick: self.ticks, was_on_time: true };
    }

    fn is_sample_overdue(&self) -> bool {
        self.ticks > self.staleness.sample_tick + self.stall_timeout_ticks()
    }

    /// Returns true if this member is the leader, or its data lags by at most the stall timeout. Returns
    /// false for a halted member.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.halted_index().is_none()
            && (self.is_leader() || (self.staleness.was_on_time && !self.is_sample_overdue()))
    }

    /// Returns true if the member has applied the log as far as its leader knew it a moment ago.
    pub(crate) fn is_current(&self) -> bool {
        if self.is_leader() { self.is_serving() } else { self.has_caught_up() }
    }

    /// Discards the staleness sample after contact with the leader was lost. The old sample no longer shows
    /// how far this replica lags.
    pub(crate) fn reset_staleness_probe(&mut self) {
        self.staleness = StalenessProbe::default();
    }
}
