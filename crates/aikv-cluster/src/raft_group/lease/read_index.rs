//! Linearizable reads on a follower (Raft dissertation, section 6.4). The follower asks the leader for its
//! commit index, the *read index*, and serves the reads that were waiting once it has applied that index.
//! One such exchange is a *round*. Unlike with the ReadIndex of `raft`, a leader that has a lease responds
//! without contacting a quorum.

use crate::ids::{LogIndex, MemberId, Term};
use crate::raft_group::safety_rules::SafetyRule;
use crate::raft_group::{ApplyTask, GroupReady, LogId, MessageBody, RaftGroup, request_id_base};
use aikv_sys::clock::UnixMs;

/// The leader's response in one round.
#[derive(Clone, Copy, Debug)]
pub struct ReadIndex {
    /// The number of the round, which the state machine counts from the start of its process.
    pub round: u64,
    /// The log up to here has every write that was acknowledged before the round started.
    pub index: LogIndex,
    /// The other state on which the reads of this round depend.
    pub leader: LeaderView,
}

/// The state of the leader's node, outside the shard's log, when it responded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderView {
    /// Its wall clock, which decides whether a key has expired.
    pub time: UnixMs,
    /// The version of its topology, which decides who owns a slot.
    pub topology_version: u64,
}

/// A follower's side of the rounds.
pub(in crate::raft_group) struct ReadRounds {
    /// Is added to the number of a round, so that a response to an earlier process cannot match.
    id_base: u64,
    current: Option<Round>,
}

struct Round {
    number: u64,
    /// The term whose leader was sent the request. `None` if the request is due.
    sent_in: Option<Term>,
    response: Option<ReadIndex>,
}

/// A request to which the leader has not responded yet.
pub(in crate::raft_group) struct ReadRequest {
    id: u64,
    /// The send time of the last heartbeat round before the request arrived.
    last_heartbeat_us: u64,
}

impl ReadRounds {
    pub(in crate::raft_group) fn new(incarnation: u64) -> ReadRounds {
        ReadRounds { id_base: request_id_base(incarnation), current: None }
    }

    /// Returns the response whose index the state machine must still reach.
    pub(in crate::raft_group) fn response(&self) -> Option<ReadIndex> {
        self.current.as_ref()?.response
    }
}

impl RaftGroup {
    // ---- follower ----

    /// Starts a round, or repeats its request. The round ends with [`ApplyTask::ServeReads`].
    pub(crate) fn request_read_index(&mut self, round: u64) {
        let response = self.reads.response().filter(|response| response.round == round);
        self.reads.current = Some(Round { number: round, sent_in: None, response });
    }

    pub(in crate::raft_group) fn on_read_response(&mut self, id: u64, committed: LogId, leader: LeaderView) {
        self.on_commit_notice(committed, false);
        let ReadRounds { id_base, current: Some(round) } = &mut self.reads else { return };
        // Each response to a repeated request is valid. A lagging follower might never reach the latest one.
        let is_lowest = round.response.is_none_or(|earlier| committed.index < earlier.index);
        if id == *id_base + round.number && is_lowest {
            round.response = Some(ReadIndex { round: round.number, index: committed.index, leader });
        }
    }

    /// Ends the round if the state machine has been given its entries. Otherwise sends the request, once to
    /// each new leader.
    pub(in crate::raft_group) fn advance_read_round(&mut self, out: &mut GroupReady) {
        let (term, leader) = (self.term(), self.leader_id().filter(|id| *id != self.id));
        let Some(round) = &mut self.reads.current else { return };
        if let Some(response) = round.response
            && self.apply_state.can_read_at(response.index)
            && !self.log_conflict
        {
            self.reads.current = None;
            out.apply_tasks.push(ApplyTask::ServeReads(response));
        } else if let Some(leader) = leader.filter(|_| round.sent_in != Some(term)) {
            round.sent_in = Some(term);
            let request = MessageBody::ReadRequest(self.reads.id_base + round.number);
            out.messages.push(self.envelope_to(leader, request));
        }
    }

    // ---- leader ----

    pub(in crate::raft_group) fn on_read_request(&mut self, from: MemberId, id: u64) {
        // A repeated request keeps its place, so that a slow heartbeat round can confirm it.
        if let Some(state) = self.leader_state.as_mut().filter(|_| self.membership.contains(from))
            && state.read_requests.get(&from).is_none_or(|earlier| earlier.id < id)
        {
            state.read_requests.insert(from, ReadRequest { id, last_heartbeat_us: state.round_sent_us });
        }
    }

    /// Responds to each request that arrived while no other leader could exist. Either the lease proves that,
    /// or a quorum's response to a later heartbeat. `now_us` must have been read after the requests arrived.
    pub(crate) fn respond_to_reads(&mut self, now_us: u64, leader: LeaderView, out: &mut GroupReady) {
        let committed = LogId { term: self.term(), index: self.commit_index() };
        // Until a leader has committed an entry, its commit index can be below that of its predecessor.
        let state = self.leader_state.as_ref();
        if state.is_none_or(|state| state.read_requests.is_empty() || committed.index < state.first_index) {
            return;
        }
        let has_lease = self.lease_expiry_us().is_some_and(|expiry_us| now_us < expiry_us)
            || !self.rules.is_enabled(SafetyRule::ReadIndexLease);
        let state = self.leader_state.as_mut().expect("this member is the leader");
        let confirmed = state.read_requests.extract_if(.., |_, request| {
            has_lease || state.confirmed_round_us > Some(request.last_heartbeat_us)
        });
        for (to, ReadRequest { id, .. }) in Vec::from_iter(confirmed) {
            out.messages.push(self.envelope_to(to, MessageBody::ReadResponse { id, committed, leader }));
        }
    }
}
