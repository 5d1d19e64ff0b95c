//! The election timer and the pace of heartbeats. They replace the timers of `raft`, which is never ticked,
//! because its timeouts are fixed at startup and run while a vote waits for the disk.
//!
//! A group is *idle* if it has exchanged nothing but heartbeats, and served no request, for an election
//! timeout. An idle group sends half as many heartbeats, and lets the Raft thread sleep between them.

use super::leader::Rank;
use super::{RaftGroup, SenderStatus};
use crate::ids::{MemberId, Term};
use crate::timing::Timing;
use raft::eraftpb::Message;
use raft::eraftpb::MessageType::{MsgAppend, MsgCheckQuorum, MsgHeartbeat, MsgHeartbeatResponse};
use raft::eraftpb::MessageType::{MsgRequestPreVote, MsgRequestVote, MsgRequestVoteResponse};
use raft::{Ready, StateRole};

/// The election timeout doubles at most this many times.
const MAX_BACKOFF_DOUBLINGS: u32 = 6;
/// The context of a PreVote request that CLUSTER FAILOVER has caused.
const MANUAL_CAMPAIGN: &[u8] = b"manual";

/// The inputs of the election timeout. The elapsed time is `election_elapsed` in `raft`, which resets it.
#[derive(Default)]
pub(super) struct ElectionTimer {
    /// The term and the role for which `offset_ticks` was drawn.
    drawn_for: Option<(Term, StateRole)>,
    /// The random part of the timeout.
    offset_ticks: u64,
    /// The number of terms that have begun since this member last had a leader.
    leaderless_terms: u32,
    /// The last WAL batch that holds up a vote or a vote request, until that batch is written.
    vote_ready_number: Option<u64>,
    /// The time for which the timer has waited for such batches in this term.
    disk_ticks: u64,
    /// The timer has expired since this member voted in this term. The role does not show that, because a
    /// lost PreVote makes the member a follower again.
    has_vote_expired: bool,
    /// The first member to get a PreVote from this one in this term, and until which tick no other gets one.
    favorite: Option<(MemberId, u64)>,
    /// Until this tick, PreVote requests count as caused by CLUSTER FAILOVER.
    manual_until_tick: u64,
    /// Until this tick, the timer starts no campaign.
    abstain_until_tick: u64,
}

impl ElectionTimer {
    pub(super) fn abstain_until(&mut self, tick: u64) {
        self.abstain_until_tick = tick;
    }

    /// Records that `messages` wait for the batch `ready_number`.
    pub(super) fn on_queued(&mut self, messages: &[Message], ready_number: u64) {
        if messages.iter().any(|message| matches!(message.msg_type, MsgRequestVote | MsgRequestVoteResponse))
        {
            self.vote_ready_number = Some(ready_number);
        }
    }

    pub(super) fn on_persisted(&mut self, ready_number: u64) {
        self.vote_ready_number.take_if(|awaited| *awaited <= ready_number);
    }
}

#[derive(Default)]
pub(super) struct HeartbeatPace {
    /// Counts ticks. A heartbeat is due whenever the count is a multiple of the interval.
    phase: u64,
    /// The last tick at which the group was in use.
    active_tick: u64,
}

impl RaftGroup {
    pub(crate) fn set_timing(&mut self, timing: Timing) {
        self.timing = timing;
    }

    /// Returns the minimum election timeout.
    pub(super) fn election_ticks(&self) -> u64 {
        self.timing.scale(self.config.election_ticks as u64)
    }

    pub(super) fn tick_timers(&mut self) {
        self.pace.phase += 1;
        self.update_election_timer();
        if !self.is_leader() {
            return self.tick_election_timer();
        }
        // A leader's `election_elapsed` stays 0, so that `raft` ignores vote requests.
        if self.is_quorum_check_due() {
            let check = Message { msg_type: MsgCheckQuorum, from: self.id.0, ..Message::default() };
            let _local_message = self.raft.raft.step(check);
        }
    }

    // ---- elections ----

    /// Draws a new election timeout when the term or role has changed (Raft paper, section 5.2).
    fn update_election_timer(&mut self) {
        let (term, role) = (self.term(), self.raft.raft.state);
        let previous = self.timer.drawn_for.replace((term, role));
        if previous != Some((term, role)) {
            self.timer.offset_ticks = self.draw_offset(self.election_spread_ticks());
        }
        if previous.is_some_and(|(previous_term, _)| previous_term != term) {
            self.timer.leaderless_terms = self.timer.leaderless_terms.saturating_add(1);
            (self.timer.disk_ticks, self.timer.has_vote_expired, self.timer.favorite) = (0, false, None);
        }
        if self.leader_id().is_some() {
            (self.timer.leaderless_terms, self.timer.disk_ticks, self.timer.favorite) = (0, 0, None);
        }
    }

    /// Returns a random number below `range` that differs from those of the next voters. The voters are
    /// ranked by member ID, and each one draws from the third of the range that `rank % 3` selects.
    pub(super) fn draw_offset(&mut self, range: u64) -> u64 {
        let third = (range / 3).max(1);
        let rank = self.membership.current().voters.iter().filter(|id| **id < self.id.0).count() as u64;
        (rank % 3 * third + self.rng.below(third)).min(range - 1)
    }

    fn election_spread_ticks(&self) -> u64 {
        (self.config.max_election_ticks - self.config.election_ticks) as u64
    }

    /// Members that cannot serve, such as witnesses, and members of a lower rank time out after all others.
    ///
    /// A member that has voted waits for the votes of the others. It allows for the slowest disk, and doubles
    /// the timeout with each term that fails. PreVote rounds do not back off: they abort nothing, and a long
    /// partition must not delay the election that follows it.
    fn election_timeout_ticks(&self) -> u64 {
        let timer = &self.timer;
        let is_last = self.cannot_serve() || self.leader_rank(self.id) < Rank::Preferred;
        let handicap = if is_last { self.election_spread_ticks() } else { 0 };
        let ticks = self.timing.scale(self.config.election_ticks as u64 + timer.offset_ticks + handicap);
        if !self.is_election_running() {
            return ticks;
        }
        let disk_ticks =
            (2 * timer.disk_ticks).min(self.stall_timeout_ticks()).max(self.vote_allowance_ticks());
        // Only the random part separates two rivals, so doubling the time for the disk would just delay them.
        (ticks << timer.leaderless_terms.saturating_sub(1).min(MAX_BACKOFF_DOUBLINGS)) + disk_ticks
    }

    /// Returns true if this member has voted in an election that may still succeed. A campaign would abort
    /// that election.
    pub(crate) fn is_election_running(&self) -> bool {
        let (raft, timer) = (&self.raft.raft, &self.timer);
        let has_voted = raft.vote != raft::INVALID_ID && raft.state != StateRole::PreCandidate;
        has_voted && timer.leaderless_terms > 0 && !timer.has_vote_expired
    }

    /// Returns true for a PreVote request whose success would abort a running election.
    pub(super) fn would_abort_election(&mut self, message: &Message) -> bool {
        if message.msg_type != MsgRequestPreVote {
            return false;
        }
        self.update_election_timer();
        if message.context == MANUAL_CAMPAIGN {
            self.reset_backoff();
        }
        let is_rival = |(id, until_tick)| id != MemberId(message.from) && self.ticks < until_tick;
        self.is_election_running() || self.timer.favorite.is_some_and(is_rival)
    }

    /// Returns true for a PreVote request that has crossed this member's own, and has to give way. If both
    /// members got their PreVote, they would split the vote. Requests cross only within a round trip, which
    /// is at most a third of the timeout, so this member cannot block the other one for long.
    pub(super) fn would_split_vote(&self, message: &Message, sender: SenderStatus) -> bool {
        message.msg_type == MsgRequestPreVote
            && self.raft.raft.state == StateRole::PreCandidate
            && self.raft.raft.election_elapsed as u64 <= self.election_ticks() / 3
            && sender.last_id == self.last_log_id()
            && self.id.0 < message.from
    }

    /// Returns true if this candidate would respond to the leader of an earlier term. The response could
    /// overtake the vote request. The leader would then persist the term and its vote separately, which takes
    /// twice as long as the candidate expects.
    pub(super) fn would_delay_vote(&self, message: &Message) -> bool {
        self.raft.raft.state == StateRole::Candidate
            && Term(message.term) < self.term()
            && matches!(message.msg_type, MsgHeartbeat | MsgAppend)
    }

    /// Campaigns for CLUSTER FAILOVER, without the backoff of this member and of the voters. An election that
    /// is within its first timeout continues.
    pub(crate) fn campaign_manually(&mut self) {
        self.timer.manual_until_tick = self.ticks + 2 * self.election_ticks();
        self.reset_backoff();
        self.accept_leadership();
        if !self.is_election_running() {
            self.campaign();
        }
    }

    pub(super) fn mark_manual_campaign(&self, message: &mut Message) {
        if message.msg_type == MsgRequestPreVote && self.ticks < self.timer.manual_until_tick {
            message.context = MANUAL_CAMPAIGN.into();
        }
    }

    fn reset_backoff(&mut self) {
        if self.timer.leaderless_terms > 1 {
            (self.timer.leaderless_terms, self.timer.favorite) = (1, None);
        }
    }

    /// Gives a member the time to persist its candidacy. No other member learns of the candidacy until then,
    /// so a rival would split the vote. Happens once per term, so that the member cannot block the others.
    pub(super) fn on_pre_vote_granted(&mut self, to: MemberId) {
        let backoff = (1 << self.timer.leaderless_terms.min(MAX_BACKOFF_DOUBLINGS)) - 1;
        let disk_ticks = self.disk_allowance_ticks().min(self.stall_timeout_ticks());
        let until_tick = self.ticks + disk_ticks + backoff * self.election_ticks();
        self.timer.favorite.get_or_insert((to, until_tick));
    }

    /// Shortens the election timeout if another member campaigns with an older log. That member cannot get
    /// this one's vote, so the random part of the timeout only has to separate this member from further ones.
    pub(super) fn on_outdated_pre_vote(&mut self) {
        // The last append may have arrived here a little later than at the other member.
        let is_leader_silent = self.raft.raft.election_elapsed as u64 + 2 >= self.election_ticks();
        let is_waiting = self.raft.raft.state == StateRole::Follower && !self.is_election_running();
        if is_waiting && is_leader_silent && !self.cannot_serve() {
            let has_rivals = self.membership.current().voters.len() > 3;
            let wait_ticks = if has_rivals { self.timing.scale(self.timer.offset_ticks) / 2 } else { 0 };
            let elapsed = (self.election_timeout_ticks() - wait_ticks) as usize;
            self.raft.raft.election_elapsed = self.raft.raft.election_elapsed.max(elapsed);
        }
    }

    fn tick_election_timer(&mut self) {
        if self.timer.vote_ready_number.is_some() && self.leader_id().is_none() {
            self.timer.disk_ticks += 1;
            return;
        }
        self.raft.raft.election_elapsed += 1;
        if (self.raft.raft.election_elapsed as u64) < self.election_timeout_ticks()
            || self.is_bound_by_promise()
        {
            return;
        }
        self.timer.has_vote_expired = self.raft.raft.vote != raft::INVALID_ID;
        if self.raft.raft.state == StateRole::Follower && !self.can_campaign_unasked() {
            // Forget the leader, so that this member can vote for others.
            self.raft.raft.leader_id = raft::INVALID_ID;
        } else if self.raft.raft.promotable() {
            self.raft.raft.election_elapsed = 0;
            self.tally.pre_vote_rounds += 1;
            // If `raft` rejects the campaign, the timer expires again.
            let _ignored = self.raft.campaign();
        }
    }

    /// A stalled disk could not persist the member's own vote.
    fn can_campaign_unasked(&self) -> bool {
        !(self.membership.is_no_failover(self.id)
            || self.ticks < self.timer.abstain_until_tick
            || self.is_stuck()
            || self.is_incomplete_sole_voter()
            || self.is_disk_stalled())
    }

    // ---- heartbeats ----

    pub(crate) fn mark_active(&mut self) {
        self.pace.active_tick = self.ticks;
    }

    pub(super) fn track_activity(&mut self, ready: &Ready) {
        let mut messages = ready.messages().iter().chain(ready.persisted_messages());
        let has_changed = ready.ss().is_some() || ready.hs().is_some() || !ready.entries().is_empty();
        if has_changed
            || messages.any(|message| !matches!(message.msg_type, MsgHeartbeat | MsgHeartbeatResponse))
        {
            self.mark_active();
        }
    }

    fn is_idle(&self) -> bool {
        self.ticks >= self.pace.active_tick + self.election_ticks() && self.recovery.is_none()
    }

    fn heartbeat_interval_ticks(&self) -> u64 {
        // A follower with a shorter election timeout must not time out.
        let promises = self.leader_state.iter().flat_map(|state| state.promises.values());
        let timing = promises.map(|promise| promise.timing).fold(self.timing, Timing::min);
        timing.scale(self.config.heartbeat_ticks as u64) * if self.is_idle() { 2 } else { 1 }
    }

    pub(super) fn is_heartbeat_due(&self) -> bool {
        self.pace.phase.is_multiple_of(self.heartbeat_interval_ticks())
    }

    /// Makes this member send its heartbeats together with those of `other`, so that they share packets.
    pub(crate) fn align_heartbeats(&mut self, other: &RaftGroup) {
        self.pace.phase = other.pace.phase;
    }

    /// Returns the number of ticks up to and including the next one that must be on time.
    pub(crate) fn ticks_until_due(&self) -> u64 {
        if !self.is_idle() || self.pending_write.is_some() {
            return 1;
        }
        let interval = self.heartbeat_interval_ticks();
        if self.is_leader() {
            interval - self.pace.phase % interval
        } else {
            // The next heartbeat normally ends the sleep. If it is overdue, the election timer must be exact.
            (interval * 3 / 2).saturating_sub(self.raft.raft.election_elapsed as u64).max(1)
        }
    }
}
