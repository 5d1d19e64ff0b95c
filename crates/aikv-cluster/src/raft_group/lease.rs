//! The leader lease, which lets a primary serve reads without contacting a quorum (Raft dissertation, section
//! 6.4.1).
//!
//! With each heartbeat response, a follower *promises* not to vote for one election timeout. The members can
//! have different timeouts, so the response names the one that applies. A follower promises no more than its
//! state file records, because it must keep the promise across a restart.

pub(super) mod read_index;

use super::safety_rules::SafetyRule;
use super::{RaftGroup, WalBatch};
use crate::ids::{MemberId, Term};
use crate::timing::Timing;
use raft::eraftpb::{Message, MessageType};

/// The promises that this member makes.
pub(super) struct OwnPromise {
    /// Until this tick, the member neither votes nor campaigns, except in a leadership transfer.
    end_tick: u64,
    /// The state file records at least this timing.
    durable: Timing,
    /// The WAL batch that changes the state file to [`super::MemberLog::promise`], until it is written.
    ready_number: Option<u64>,
}

impl OwnPromise {
    pub(super) fn new(durable: Timing) -> OwnPromise {
        OwnPromise { end_tick: 0, durable, ready_number: None }
    }
}

/// The promises that a leader has received from one follower.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReceivedPromise {
    /// The timing in the latest response.
    pub(super) timing: Timing,
    /// Until when the lease can count on the follower, on the leader's clock.
    expiry_us: u64,
}

/// Returns the send time in the context of a heartbeat round, if the round is from `term`.
fn round_sent_us(context: &[u8], term: Term) -> Option<u64> {
    let (sent_us, round_term) = context.split_first_chunk()?;
    (round_term == term.0.to_le_bytes()).then(|| u64::from_le_bytes(*sent_us))
}

impl RaftGroup {
    // ---- follower ----

    pub(super) fn is_bound_by_promise(&self) -> bool {
        self.ticks < self.promise.end_tick
    }

    /// Returns true if a promise forbids answering this message. In a leadership transfer, the leader has
    /// given up its lease.
    pub(super) fn would_break_promise(&self, message: &Message) -> bool {
        matches!(message.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
            && self.is_bound_by_promise()
            && message.context != raft::CAMPAIGN_TRANSFER
    }

    fn promise_ticks(&self, timing: Timing) -> u64 {
        timing.scale(self.config.election_ticks as u64)
    }

    fn extend_promise(&mut self, ticks: u64) {
        self.promise.end_tick = self.promise.end_tick.max(self.ticks + ticks);
    }

    /// Keeps any promise that an earlier run of this member may have made.
    pub(super) fn keep_forgotten_promise(&mut self) {
        self.extend_promise(self.promise_ticks(self.log().promise.max(self.timing)) + 1);
    }

    /// Adds a promise to a heartbeat response. `raft` ignores `reject_hint` in this message.
    pub(super) fn make_promise(&mut self, response: &mut Message) {
        let timing = self.timing.min(self.promise.durable);
        self.extend_promise(self.promise_ticks(timing));
        response.reject_hint = timing.as_ms();
    }

    /// Adds a changed timing to `batch`. A shorter one waits until it covers the promises already made.
    pub(super) fn maybe_store_promise(&mut self, batch: &mut WalBatch) {
        let (timing, stored) = (self.timing, self.log().promise);
        let is_covered = self.promise.end_tick <= self.ticks + self.promise_ticks(timing);
        if timing > stored || (timing < stored && is_covered) {
            self.promise.durable = self.promise.durable.min(timing);
            self.promise.ready_number = batch.ready_number;
            self.raft.mut_store().log.promise = timing;
            batch.promise = Some(timing);
        }
    }

    pub(super) fn on_promise_persisted(&mut self, ready_number: u64) {
        if self.promise.ready_number.take_if(|awaited| *awaited <= ready_number).is_some() {
            self.promise.durable = self.log().promise;
        }
    }

    // ---- leader ----

    /// Starts a heartbeat round whose acknowledgment by a quorum will extend the lease.
    pub(super) fn start_lease_round(&mut self, now_us: u64) {
        let Some(leader_state) = &mut self.leader_state else { return };
        // The send time is the ReadIndex context, so it must be unique.
        leader_state.round_sent_us = now_us.max(leader_state.round_sent_us + 1);
        let mut context = leader_state.round_sent_us.to_le_bytes().to_vec();
        context.extend(leader_state.term.0.to_le_bytes());
        let queued = self.raft.raft.msgs.len();
        self.raft.read_index(context);
        // `raft` starts no round for a sole voter, or before the first commit of the term.
        if self.raft.raft.msgs.len() == queued {
            self.raft.ping();
        }
    }

    /// Records that a quorum has acknowledged the heartbeat round with this `context`.
    pub(super) fn on_heartbeat_quorum(&mut self, context: &[u8]) {
        if let Some(state) = &mut self.leader_state {
            state.confirmed_round_us = state.confirmed_round_us.max(round_sent_us(context, state.term));
        }
    }

    /// A promise supports the lease for one tick less than its duration, reduced by 6% for clock drift.
    fn lease_us(&self, timing: Timing) -> u64 {
        (self.promise_ticks(timing) - 1) * self.config.tick_us * 94 / 100
    }

    /// Records the promise in a heartbeat response. It counts from the send time of the heartbeat.
    pub(super) fn record_promise(&mut self, response: &Message) {
        let (from, timing) = (MemberId(response.from), Timing::from_ms(response.reject_hint));
        let (lease_us, is_member) = (self.lease_us(timing), self.membership.contains(from));
        let state = self.leader_state.as_mut().filter(|state| state.term == Term(response.term) && is_member);
        let Some(state) = state else { return };
        let promise = state.promises.entry(from).or_default();
        promise.timing = timing;
        if let Some(sent_us) = round_sent_us(&response.context, state.term) {
            let is_enabled = self.rules.is_enabled(SafetyRule::LeaseFromSendTime);
            let start_us = if is_enabled { sent_us } else { state.round_sent_us };
            promise.expiry_us = promise.expiry_us.max(start_us.saturating_add(lease_us));
        }
    }

    /// Ends the lease for this term if `raft` is about to send `MsgTimeoutNow`. That message can arrive
    /// arbitrarily late, and starts an election that overrides all promises.
    pub(super) fn check_for_timeout_now(&mut self) {
        let is_timeout_now = |message: &Message| message.msg_type == MessageType::MsgTimeoutNow;
        if let Some(state) = &mut self.leader_state
            && self.rules.is_enabled(SafetyRule::NoLeaseAfterTransfer)
        {
            state.has_sent_timeout_now |= self.raft.raft.msgs.iter().any(is_timeout_now);
        }
    }

    /// Returns when the leader lease expires, in microseconds on the clock passed to `tick`. Until then, a
    /// quorum of the current voters has promised not to vote, so reads need no round trip.
    ///
    /// Returns `None` if this member is not serving as primary, if no quorum has made a promise yet, or if
    /// this member has sent `MsgTimeoutNow` in this term.
    pub(crate) fn lease_expiry_us(&self) -> Option<u64> {
        let state = self.leader_state.as_ref()?;
        if !self.apply_state.is_primary() || state.has_sent_timeout_now {
            return None;
        }
        let own_us = state.round_sent_us + self.lease_us(self.timing);
        let is_promised = |us: &u64| {
            self.is_quorum(|id| id == self.id || state.promises.get(&id).is_some_and(|p| p.expiry_us >= *us))
        };
        let others = state.promises.values().map(|promise| promise.expiry_us.min(own_us));
        others.chain([own_us]).filter(is_promised).max()
    }
}
