//! Leader duties: checking for a quorum and choosing a successor.

mod pacing;
mod preference;
mod starvation;
mod transfer;

pub(crate) use preference::MemberRanks;
pub(super) use preference::{LeaderPreference, Rank};

use super::apply::RequestedSnapshot;
use super::backpressure::FailoverCandidate;
use super::commit_notice::SentNotices;
use super::fsync_barrier::Barriers;
use super::lease::ReceivedPromise;
use super::lease::read_index::ReadRequest;
use super::safety_rules::SafetyRule;
use super::{GroupEvent, GroupReady, MemberKind, RaftGroup};
use crate::ids::{LogIndex, MemberId, Term};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use transfer::LeaderTransfer;
pub use transfer::ManualFailover;

/// Interval at which the leader compares the current membership with the desired one.
const MEMBERSHIP_CHECK_TICKS: u64 = 5;

/// State that exists only while this member is the leader of one term.
pub(crate) struct LeaderState {
    pub(crate) term: Term,
    /// Index of the no-op entry that this leader appended on election. All earlier entries are from older
    /// terms.
    pub(crate) first_index: LogIndex,
    /// The tick at which this member was elected.
    pub(super) elected_tick: u64,
    /// Send time of the newest heartbeat round that a quorum acknowledged.
    pub(crate) confirmed_round_us: Option<u64>,
    pub(crate) promises: BTreeMap<MemberId, ReceivedPromise>,
    /// This leader has asked another member to campaign, so no lease is valid in this term.
    pub(crate) has_sent_timeout_now: bool,
    /// This leader has started a transfer to itself, which it does only once.
    has_tried_reelection: bool,
    /// The tick at which `raft` last checked for a quorum.
    quorum_check_tick: u64,
    /// Send time of the newest heartbeat round.
    pub(crate) round_sent_us: u64,
    pub(crate) notices: SentNotices,
    pub(super) read_requests: BTreeMap<MemberId, ReadRequest>,
    pacer: pacing::Pacer,
    /// Members outside the configuration that may need a removal notice. The value is `round_sent_us` at the
    /// time when the member contacted this leader.
    pub(crate) unknown_members: BTreeMap<MemberId, u64>,
    /// The commit index at each recent heartbeat, oldest first. See [`RaftGroup::keeps_pace`].
    recent_commits: VecDeque<CommitSample>,
    /// The members that lack an entry.
    waits: BTreeMap<MemberId, starvation::Wait>,
    /// The leadership transfer in progress.
    transfer: Option<LeaderTransfer>,
    /// The members that this leader has invited to take over.
    invited: BTreeSet<MemberId>,
    /// After a failed transfer, clients are not paused for another one before this tick.
    next_pause_tick: u64,
    /// Number of automatic transfers attempted, used to rotate through the candidates.
    transfer_attempts: usize,
    /// The replicas whose lag can stall writes.
    pub(crate) failover_candidates: Vec<FailoverCandidate>,
    /// For each member, the tick of its last heartbeat response that reported a stalled disk.
    pub(crate) stalled_ticks: BTreeMap<MemberId, u64>,
    pub(crate) barriers: Barriers,
    pub(super) requested_snapshots: BTreeMap<MemberId, RequestedSnapshot>,
    /// The last index that this leader committed alone. See [`RaftGroup::commit_for_repair`].
    pub(crate) repair_commit: LogIndex,
}

struct CommitSample {
    tick: u64,
    index: LogIndex,
}

/// Whether the thread that runs a data member's state machine makes progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MainThread {
    Running,
    /// One command has been running for seconds. A primary stays, but elections prefer other members.
    Blocked,
    /// The command has exceeded `cluster-stuck-timeout`. The member only votes and stores the log.
    Stuck,
}

/// Another voter that may become primary. The derived order compares the fields from the top.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Successor {
    pub(crate) match_index: LogIndex,
    /// See [`RaftGroup::set_member_ranks`].
    pub(crate) rank: Rank,
    pub(crate) id: MemberId,
}

impl RaftGroup {
    /// Detects that leadership was won or lost. Must run after every `step` and `tick` of `raft`, so that no
    /// role change is missed.
    pub(super) fn check_role_change(&mut self, out: &mut GroupReady) {
        self.assert_transition();
        let (is_leader, term) = (self.raft.raft.state == StateRole::Leader, self.term());
        if let Some(leader_state) = &self.leader_state
            && (!is_leader || leader_state.term != term)
        {
            let term = leader_state.term;
            if leader_state.has_sent_timeout_now && self.apply_state.is_primary() {
                self.assume_caught_up(term);
            }
            self.record_yield();
            self.leader_state = None;
            out.events.push(GroupEvent::SteppedDown { term });
            self.apply_state.step_down(out);
            self.resume_recovery_after_leading();
        }
        self.is_caretaker &= self.raft.raft.state != StateRole::Follower;
        if is_leader && self.leader_state.is_none() {
            self.leader_state = Some(LeaderState {
                term,
                first_index: self.last_index(),
                elected_tick: self.ticks,
                confirmed_round_us: None,
                promises: BTreeMap::new(),
                has_sent_timeout_now: false,
                has_tried_reelection: false,
                quorum_check_tick: self.ticks,
                round_sent_us: 0,
                notices: SentNotices::default(),
                read_requests: BTreeMap::new(),
                pacer: pacing::Pacer::default(),
                unknown_members: BTreeMap::new(),
                recent_commits: VecDeque::new(),
                waits: BTreeMap::new(),
                transfer: None,
                invited: BTreeSet::new(),
                next_pause_tick: 0,
                transfer_attempts: 0,
                failover_candidates: Vec::new(),
                stalled_ticks: BTreeMap::new(),
                barriers: Barriers::default(),
                requested_snapshots: BTreeMap::new(),
                repair_commit: LogIndex::ZERO,
            });
            let event = self.on_elected();
            out.events.push(event);
        }
    }

    /// Becomes a follower in the current term.
    pub(super) fn step_down(&mut self, out: &mut GroupReady) {
        assert!(self.is_leader(), "only a leader steps down");
        let term = self.raft.raft.term;
        self.raft.raft.become_follower(term, raft::INVALID_ID);
        self.check_role_change(out);
    }

    /// Runs the leader's periodic work.
    pub(super) fn tick_leader(&mut self, now_us: u64, out: &mut GroupReady) {
        if !self.has_quorum() {
            return self.step_down_without_quorum(out);
        }
        if self.is_stuck()
            && let Some(successor) = self.electable_successor()
        {
            return self.step_down_for(Some(successor), out);
        }
        if self.is_caretaker && !self.successors().iter().any(|other| self.can_store_entries(other.id)) {
            return self.step_down(out);
        }
        let (committed, is_heartbeat_due) = (self.commit_index(), self.is_heartbeat_due());
        let Some(leader_state) = &mut self.leader_state else { return };
        leader_state.notices.start_tick(committed);
        if is_heartbeat_due {
            leader_state.promises.retain(|id, _| self.membership.contains(*id));
            self.sample_commit_index();
            self.start_lease_round(now_us);
            self.min_snapshot_index = self
                .min_snapshot_index
                .max(self.membership.min_snapshot_index(self.id, self.durable_snapshot_index));
            self.update_failover_candidates();
        }
        self.tick_waits();
        self.notify_removed_members(out);
        self.send_requested_snapshots(out);
        self.check_transfer_timeout(out);
        self.maybe_transfer_to_self(out);
        if self.cannot_serve() && self.rules.is_enabled(SafetyRule::WitnessTransfers) {
            return self.transfer_to_data_member();
        }
        if self.should_yield_to_better_member() {
            return self.transfer_to_next_of(&self.successors_above(self.leader_rank(self.id)));
        }
        if self.ticks.is_multiple_of(MEMBERSHIP_CHECK_TICKS) {
            self.reconcile_membership(out);
        }
    }

    /// Records the commit index, and keeps only one sample that is half an election timeout old.
    fn sample_commit_index(&mut self) {
        let (tick, index, age_ticks) = (self.ticks, self.commit_index(), self.election_ticks() / 2);
        // Until a leader has committed an entry, its commit index can be below that of its predecessor.
        let Some(state) = self.leader_state.as_mut().filter(|state| index >= state.first_index) else {
            return;
        };
        state.recent_commits.push_back(CommitSample { tick, index });
        while state.recent_commits.get(1).is_some_and(|next| next.tick + age_ticks <= tick) {
            state.recent_commits.pop_front();
        }
    }

    /// Returns true if a log that ends at `matched` has what this leader had committed half an election
    /// timeout ago, or at its first heartbeat if it is newer. A busy group always has entries in flight, so a
    /// distant member is never current. But a round trip takes at most a third of the timeout.
    ///
    /// Such a member may lack committed entries, so no safety rule may rely on this.
    pub(super) fn keeps_pace(&self, matched: LogIndex) -> bool {
        let oldest = self.leader_state.as_ref().and_then(|state| state.recent_commits.front());
        oldest.is_some_and(|sample| matched >= sample.index)
    }

    /// Returns true once per election timeout.
    pub(super) fn is_quorum_check_due(&mut self) -> bool {
        let (now, interval) = (self.ticks, self.election_ticks());
        let due = self.leader_state.as_mut().filter(|state| now >= state.quorum_check_tick + interval);
        due.map(|state| state.quorum_check_tick = now).is_some()
    }

    /// Returns true if a quorum responded within the election timeout (Raft dissertation, section 6.2).
    /// Members with stalled disks count, so that reads continue, unless the remaining voters could elect
    /// another leader.
    fn has_quorum(&self) -> bool {
        let is_working = |id| id == self.id || self.can_store_entries(id);
        let is_replaceable = || self.is_quorum(|id| id != self.id && !self.has_stalled_disk(id));
        self.is_quorum(is_working)
            || (self.is_quorum(|id| is_working(id) || self.has_stalled_disk(id)) && !is_replaceable())
    }

    /// Returns true if the other reachable voters could elect a leader without this member's vote.
    pub(super) fn has_quorum_without_self(&self) -> bool {
        self.is_quorum(|id| id != self.id && self.can_store_entries(id))
    }

    fn is_within_election_timeout(&self, tick: u64) -> bool {
        tick + self.election_ticks() >= self.ticks
    }

    /// Returns true if this member leads, and has been elected within the election timeout.
    pub(super) fn is_newly_elected(&self) -> bool {
        self.leader_state.as_ref().is_some_and(|state| self.is_within_election_timeout(state.elected_tick))
    }

    /// Returns true if a member is in contact with this leader and has a working disk.
    pub(super) fn can_store_entries(&self, id: MemberId) -> bool {
        let Some(leader_state) = &self.leader_state else { return false };
        let seen_tick = self.membership.last_seen_tick(id).max(leader_state.elected_tick);
        if id == self.id { !self.is_disk_stalled() } else { self.is_within_election_timeout(seen_tick) }
    }

    fn has_stalled_disk(&self, id: MemberId) -> bool {
        let tick = self.leader_state.as_ref().and_then(|leader_state| leader_state.stalled_ticks.get(&id));
        tick.is_some_and(|tick| self.is_within_election_timeout(*tick))
    }

    /// Returns true if the included voters form a quorum. During joint consensus, both configurations must
    /// have one.
    pub(super) fn is_quorum(&self, is_included: impl Fn(MemberId) -> bool) -> bool {
        let count = |ids: &[u64]| ids.iter().filter(|id| is_included(MemberId(**id))).count();
        let conf_state = self.membership.current();
        let configs = [&conf_state.voters, &conf_state.voters_outgoing];
        configs.iter().all(|ids| ids.is_empty() || count(ids) > ids.len() / 2)
    }

    pub(crate) fn set_main_thread(&mut self, state: MainThread) {
        self.main_thread = state;
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.main_thread == MainThread::Stuck
    }

    /// Returns the most up-to-date member that could be elected if this leader stepped down now.
    pub(crate) fn electable_successor(&self) -> Option<MemberId> {
        let best = self.successors().into_iter().find(|successor| self.can_store_entries(successor.id))?;
        (best.match_index == self.last_index() || self.has_quorum_without_self()).then_some(best.id)
    }

    /// Steps down after losing contact with the quorum. Also sends `MsgTimeoutNow` to the best successor, so
    /// that an election starts at once. This helps in a one-way partition, where the followers still receive
    /// this leader's heartbeats and therefore have not started an election.
    fn step_down_without_quorum(&mut self, out: &mut GroupReady) {
        self.step_down_for(self.successors().first().map(|successor| successor.id), out);
    }

    /// Lets another member take over from a leader that must reload its state machine.
    pub(super) fn maybe_resign(&mut self, out: &mut GroupReady) {
        if self.is_leader() && self.apply_state.must_resign() {
            let successor = self.electable_successor();
            self.mark_dirty().step_down_for(successor, out);
        }
    }

    /// Steps down and sends `MsgTimeoutNow` to `successor`, which then campaigns at once. This leader's lease
    /// ends before that message is sent.
    fn step_down_for(&mut self, successor: Option<MemberId>, out: &mut GroupReady) {
        if let Some(successor) = successor {
            out.messages.push(self.envelope(self.message_to(successor, MessageType::MsgTimeoutNow)));
        }
        self.step_down(out);
    }

    pub(super) fn message_to(&self, to: MemberId, msg_type: MessageType) -> Message {
        let (to, from, term) = (to.0, self.id.0, self.term().0);
        Message { msg_type, to, from, term, ..Message::default() }
    }

    /// If this member is the leader and `term` is later than its term, steps down and adopts `term`. The
    /// caller passes the shard's term as recorded in the topology. That term can be later than the leader's
    /// term if the shard was restored from old backups.
    pub(crate) fn observe_term(&mut self, term: Term, out: &mut GroupReady) {
        if self.is_leader() && term > self.term() {
            self.raft.raft.become_follower(term.0, raft::INVALID_ID);
            self.check_role_change(out);
        }
    }

    fn may_be_primary(&self, id: MemberId) -> bool {
        !self.membership.is_witness(id) && !self.membership.is_no_failover(id) && !self.is_member_halted(id)
    }

    /// Returns the other voters that may become primary, most up to date first.
    pub(super) fn successors(&self) -> Vec<Successor> {
        let is_eligible =
            |id: MemberId| id != self.id && self.membership.is_voter(id) && self.may_be_primary(id);
        let members = self.raft.raft.prs().iter().map(|(id, progress)| Successor {
            match_index: LogIndex(progress.matched),
            rank: self.leader_rank(MemberId(*id)),
            id: MemberId(*id),
        });
        let mut candidates: Vec<Successor> = members.filter(|member| is_eligible(member.id)).collect();
        candidates.sort_by(|a, b| b.cmp(a));
        candidates
    }

    /// Returns those of `successors` that have every committed entry. If none has, returns those that keep
    /// pace and are close, because a nearer witness may complete every commit.
    pub(super) fn most_current(&self, mut successors: Vec<Successor>) -> Vec<Successor> {
        let is_current = |successor: &Successor| successor.match_index >= self.commit_index();
        if successors.iter().any(is_current) {
            successors.retain(is_current);
        } else {
            successors.retain(|successor| self.keeps_pace(successor.match_index) && self.is_close(successor));
        }
        successors
    }

    /// Turns a data member into a witness, after its node has moved to another shard. The member keeps voting
    /// and storing the log until the group removes it.
    pub(crate) fn demote_to_witness(&mut self) {
        assert_ne!(self.kind, MemberKind::Meta, "the metadata group has no witnesses");
        self.kind = MemberKind::Witness;
        self.raft.mut_store().kind = MemberKind::Witness;
        self.apply_state.demote_to_witness();
        self.main_thread = MainThread::Running;
    }

    /// Starts an election now. Does nothing if this member is not a voter, is stuck, has promised a leader
    /// not to vote, or is a sole voter with an incomplete log.
    pub(crate) fn campaign(&mut self) {
        // `raft` would let a member with an empty configuration win without any votes. A snapshot that has
        // just arrived may have taken this member's vote.
        if self.is_voter()
            && self.raft.raft.promotable()
            && !self.is_stuck()
            && (!self.is_bound_by_promise() || self.is_quorum(|id| id == self.id))
            && !self.is_incomplete_sole_voter()
        {
            self.is_caretaker = false;
            // If `raft` rejects the campaign, there is nothing else to do.
            let _ignored = self.raft.campaign();
        }
    }
}
