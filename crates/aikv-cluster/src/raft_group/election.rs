//! Elections in which some voters may have lost acknowledged entries.
//!
//! The vote of a recovering member (see `recovery`) does not prove that a candidate has all committed
//! entries.
//!
//! If a majority is recovering, no such proof is possible. A candidate then wins only after **all** voters
//! have responded, and only if it has the most up-to-date usable log. A witness's log is unusable if every
//! data member's log ends before the witness's log starts.
//!
//! Such an election loses only writes that no fsync had covered. A member whose log was discarded never wins
//! one, because that member may lack any number of writes, even if some of its files have been put back.

use super::safety_rules::SafetyRule;
use super::{GroupEvent, LogId, MemberKind, RaftGroup, SenderStatus};
use crate::ids::{MemberId, Term};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};

/// The responses to one round of PreVote or RequestVote. Granted votes are withheld from `raft` until they
/// are safe to count.
#[derive(Default)]
pub(crate) struct VoteTally {
    /// Number of PreVote rounds started. PreVote does not increase the term, so this distinguishes its
    /// rounds.
    pub(crate) pre_vote_rounds: u64,
    /// The round being tallied.
    round: VoteRound,
    responses: BTreeMap<MemberId, SenderStatus>,
    granted: BTreeSet<MemberId>,
    /// Granted votes that have not been passed to `raft` yet.
    withheld: Vec<Message>,
    /// The term whose election relied on recovering voters, and so may have lost committed entries.
    lossy_term: Option<Term>,
}

/// Identifies one round of PreVote or RequestVote.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct VoteRound {
    term: Term,
    /// The number of the PreVote round, or `None` for RequestVote.
    pre_vote_round: Option<u64>,
}

/// Whether the votes received so far may be counted.
#[derive(PartialEq, Eq)]
enum VoteResult {
    /// More responses are needed.
    Pending,
    /// The candidate has every committed entry.
    Safe,
    /// The candidate has the most up-to-date surviving log, but committed entries may have been lost.
    Lossy,
}

/// Returns true if a log that ends at `last_id` can be continued, without a gap, by a log that starts after
/// `base`.
pub(super) fn reaches(last_id: LogId, base: LogId) -> bool {
    last_id.index >= base.index && last_id.term >= base.term
}

impl RaftGroup {
    /// Lets a recovering witness vote for a data member whose log ends before the witness's log starts. The
    /// function changes the vote request so that the candidate's log looks up to date. Without this
    /// exception, several recovering witnesses could block every election by rejecting all data members. The
    /// exception is safe, because the vote of a recovering member proves nothing, and the candidate still
    /// compares its log with the voters' logs.
    pub(super) fn waive_log_check(&self, request: &mut Message, candidate: SenderStatus) {
        let is_recovering_witness = self.kind == MemberKind::Witness && self.log().lost_tail;
        let is_cut_off = candidate.witness_base.is_none() && !reaches(candidate.last_id, self.log().base);
        let LogId { term, index } = self.last_log_id();
        // Require the election's term to be later than the term of this witness's last entry. A candidate
        // that was restored from a backup may have forgotten that it was already the leader in the term of
        // that entry. If the candidate won the term again, two different entries could have the same term and
        // index.
        let is_new_term = Term(request.term) > term;
        if is_recovering_witness && is_cut_off && is_new_term {
            (request.log_term, request.index) = (term.0, index.0);
        }
    }

    /// Lets a `no_failover` member campaign if it must reject a data member's outdated log. Neither could be
    /// elected otherwise. Like a witness, the winner only passes on its log and then the leadership.
    pub(super) fn maybe_campaign_as_caretaker(&mut self, candidate: SenderStatus) {
        if self.membership.is_no_failover(self.id)
            && self.raft.raft.state == StateRole::Follower
            && self.leader_id().is_none()
            && candidate.witness_base.is_none()
            && candidate.last_id < self.last_log_id()
        {
            self.campaign();
            self.is_caretaker = true;
        }
    }

    /// Tallies a vote response. A rejection is passed to `raft` immediately. A granted vote is withheld until
    /// it is safe to count.
    pub(super) fn on_vote_response(&mut self, message: Message, status: SenderStatus) {
        let (term, state) = (self.term(), self.raft.raft.state);
        let (from, response_term) = (MemberId(message.from), Term(message.term));
        let msg_type = message.get_msg_type();
        let expected = match state {
            StateRole::PreCandidate if msg_type == MessageType::MsgRequestPreVoteResponse => {
                if message.reject { response_term <= term } else { response_term == Term(term.0 + 1) }
            }
            StateRole::Candidate => msg_type == MessageType::MsgRequestVoteResponse && response_term == term,
            _ => false,
        };
        if !expected {
            return self.step_raft(message);
        }
        let is_pre_vote = state == StateRole::PreCandidate;
        let round = VoteRound { term, pre_vote_round: is_pre_vote.then_some(self.tally.pre_vote_rounds) };
        if self.tally.round != round {
            self.tally =
                VoteTally { round, pre_vote_rounds: self.tally.pre_vote_rounds, ..VoteTally::default() };
        }
        self.tally.responses.insert(from, status);
        if message.reject {
            self.step_raft(message);
            if self.raft.raft.state != state {
                return;
            }
        } else {
            self.tally.granted.insert(from);
            self.tally.withheld.push(message);
        }
        match self.evaluate_votes() {
            VoteResult::Pending => return,
            VoteResult::Safe => self.tally.lossy_term = None,
            VoteResult::Lossy => self.tally.lossy_term = Some(term),
        }
        for vote in std::mem::take(&mut self.tally.withheld) {
            self.step_raft(vote);
        }
    }

    /// Decides whether the tallied votes preserve the Leader Completeness Property (Raft paper, section 5.4).
    /// This is an extra condition: `raft` still requires a majority.
    fn evaluate_votes(&self) -> VoteResult {
        if !self.rules.is_enabled(SafetyRule::RecoveringVotes) {
            return VoteResult::Safe;
        }
        let (responses, members) = (&self.tally.responses, self.membership.current());
        let local_lost_tail = self.log().lost_tail;
        let is_recovering = |id: MemberId| {
            if id == self.id {
                local_lost_tail
            } else {
                responses.get(&id).is_some_and(|status| status.lost_tail)
            }
        };
        let has_granted = |id: MemberId| id == self.id || self.tally.granted.contains(&id);
        let mut result = VoteResult::Safe;
        for voters in [&members.voters, &members.voters_outgoing] {
            let ids = || voters.iter().copied().map(MemberId);
            let quorum = voters.len() / 2 + 1;
            // Any set of this many voters overlaps every quorum. If no voter in such a set is recovering,
            // each committed entry is on at least one voter in the set.
            let min_intact = (voters.len() + 1).saturating_sub(quorum);
            if ids().filter(|id| has_granted(*id) && !is_recovering(*id)).count() >= min_intact {
                continue;
            }
            let recovering = ids().filter(|id| is_recovering(*id)).count();
            let all_responded = ids().all(|id| id == self.id || responses.contains_key(&id));
            if recovering < quorum || !all_responded {
                return VoteResult::Pending;
            }
            result = VoteResult::Lossy;
        }
        if result == VoteResult::Lossy && (self.log().was_discarded || !self.has_best_usable_log()) {
            return VoteResult::Pending;
        }
        result
    }

    /// Returns true if this candidate's log is usable and no voter has a usable log that is more up to date.
    ///
    /// A witness cannot send a snapshot. Its log is therefore usable only if some data member's log extends
    /// at least to the point where the witness's log starts. There can be a gap between the two logs if the
    /// nodes were restored from backups taken at different times.
    fn has_best_usable_log(&self) -> bool {
        let own = self.sender_status();
        let voters = || self.tally.responses.values().chain([&own]);
        let is_usable = |status: &SenderStatus| {
            let Some(base) = status.witness_base else { return true };
            let mut data_members = voters().filter(|other| other.witness_base.is_none());
            data_members.any(|data| reaches(data.last_id, base))
        };
        is_usable(&own) && !voters().any(|other| other.last_id > own.last_id && is_usable(other))
    }

    /// Ends recovery for a newly elected leader and returns the election event.
    pub(super) fn on_elected(&mut self) -> GroupEvent {
        let term = self.term();
        assert!(self.raft.raft.promotable(), "only a voter wins an election");
        self.recovery = None;
        GroupEvent::Elected { term, may_have_lost_writes: self.tally.lossy_term == Some(term) }
    }
}
