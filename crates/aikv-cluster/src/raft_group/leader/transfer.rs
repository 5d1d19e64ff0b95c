//! Leadership transfer (Raft dissertation, section 3.10).
//!
//! A primary pauses, and resumes only if no vote request of the target can depose it later. See "Planned
//! leader changes" in `docs/design/cluster.md`.

use super::{LeaderState, Successor};
use crate::ids::{MemberId, Term};
use crate::raft_group::{GroupEvent, GroupReady, MemberKind, RaftGroup};
use raft::eraftpb::MessageType;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// A primary's clients wait for a successor for this many election timeouts, which are 2 s by default.
const HANDOVER_ELECTION_TIMEOUTS: u64 = 5;

/// The `CLUSTER FAILOVER` on whose behalf a member requests the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualFailover {
    /// Stays the same when the member repeats the request.
    pub(crate) id: u64,
    /// The time after which the command times out.
    pub(crate) timeout_us: u64,
    /// The primary's running command need not finish.
    pub(crate) is_forced: bool,
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderTransfer {
    to: MemberId,
    stage: TransferStage,
    /// The tick from which the timeout of the stage counts.
    since_tick: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferStage {
    /// The state machine has not reported its pause yet.
    Pausing(CommandWait),
    /// The state machine is paused, and all of its writes are in the log.
    Paused,
    /// This leader serves no clients, so there is nothing to pause.
    WithoutPause,
}

/// How long a transfer waits for the primary's running command. `cluster-stuck-timeout` always applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandWait {
    Unlimited,
    /// The transfer is abandoned at this tick.
    AbandonAt(u64),
    /// The leader steps down at this tick, as if it had crashed.
    StepDownAt(u64),
}

impl RaftGroup {
    /// Starts transferring leadership to the voter `to`. A primary first pauses execution, so that all of its
    /// writes are in the log.
    ///
    /// Does nothing if this member is not the leader or a transfer is in progress. Also does nothing if this
    /// member's disk is stalled and the election would need this member's vote, because a stalled disk cannot
    /// persist a vote.
    pub(crate) fn transfer_leadership(&mut self, to: MemberId, out: &mut GroupReady) {
        let Some(state) = self.leader_state.as_ref().filter(|state| state.transfer.is_none()) else { return };
        if !self.can_transfer_to(to) {
            return;
        }
        // A new leader is about to execute writes, which `raft` would drop during a transfer.
        let is_starting = self.kind == MemberKind::Data
            && !self.cannot_serve()
            && self.ticks < state.elected_tick + self.vote_timeout_ticks();
        if !self.apply_state.is_primary() {
            if !is_starting {
                self.set_transfer(to, TransferStage::WithoutPause);
            }
        } else if self.ticks >= state.next_pause_tick && self.apply_state.pause(out) {
            self.set_transfer(to, TransferStage::Pausing(CommandWait::Unlimited));
        }
    }

    pub(crate) fn record_invitations(&mut self, members: &[MemberId]) {
        if let Some(state) = &mut self.leader_state {
            state.invited.extend(members);
        }
    }

    pub(crate) fn withdraw_invitations(&mut self) {
        self.preference.invitations = None;
        if let Some(state) = &mut self.leader_state {
            state.invited.clear();
        }
    }

    /// Handles an accepted invitation. A slow member may accept one that was withdrawn, or that dates from an
    /// earlier term, and must not cause another leader change then.
    pub(crate) fn transfer_if_invited(&mut self, to: MemberId, out: &mut GroupReady) {
        if self.leader_state.as_ref().is_some_and(|state| state.invited.contains(&to)) {
            self.transfer_leadership(to, out);
        }
    }

    fn can_transfer_to(&self, to: MemberId) -> bool {
        let needs_stalled_disk = self.is_disk_stalled() && !self.has_quorum_without_self();
        !needs_stalled_disk && to != self.id && self.membership.is_voter(to)
    }

    /// Like [`RaftGroup::transfer_leadership`], but pauses the clients at most once for each `failover`.
    pub(crate) fn transfer_manually(&mut self, to: MemberId, failover: ManualFailover, out: &mut GroupReady) {
        if self.last_failover == Some((to, failover.id))
            || failover.timeout_us == 0
            || !self.can_transfer_to(to)
        {
            return;
        }
        let was_transferring = self.is_transferring();
        self.transfer_leadership(to, out);
        let Some(LeaderTransfer { stage: TransferStage::Pausing(_), .. }) = self.transfer() else { return };
        // FORCE does not queue behind a transfer that waits for the running command.
        let wait = match (failover.is_forced, was_transferring) {
            (true, _) => CommandWait::StepDownAt(self.ticks + self.vote_timeout_ticks()),
            (false, false) => CommandWait::AbandonAt(self.ticks + failover.timeout_us / self.config.tick_us),
            (false, true) => return,
        };
        self.last_failover = Some((to, failover.id));
        self.set_transfer(to, TransferStage::Pausing(wait));
    }

    /// Returns true if this member has paused for `failover`, and still leads after that transfer.
    pub(crate) fn has_failed_to_transfer(&self, to: MemberId, failover: ManualFailover) -> bool {
        self.last_failover == Some((to, failover.id)) && self.is_leader() && !self.is_transferring()
    }

    /// Starts a transfer or advances it to `stage`. From then on, `raft` sends `MsgTimeoutNow` as soon as the
    /// target has the whole log, unless the stage is [`TransferStage::Pausing`].
    fn set_transfer(&mut self, to: MemberId, stage: TransferStage) {
        let Some(state) = &mut self.leader_state else { return };
        state.transfer = Some(LeaderTransfer { to, stage, since_tick: self.ticks });
        if !matches!(stage, TransferStage::Pausing(_)) {
            self.raft.transfer_leader(to.0);
        }
    }

    fn transfer(&self) -> Option<LeaderTransfer> {
        self.leader_state.as_ref()?.transfer
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.transfer().is_some()
    }

    /// Returns the time that the target of a transfer needs to persist its vote and request the others.
    fn vote_timeout_ticks(&self) -> u64 {
        self.election_ticks() + self.vote_allowance_ticks()
    }

    /// Returns how long clients may wait for a successor.
    pub(in crate::raft_group) fn handover_timeout_ticks(&self) -> u64 {
        self.vote_timeout_ticks().max(HANDOVER_ELECTION_TIMEOUTS * self.election_ticks())
    }

    pub(in crate::raft_group) fn on_paused(&mut self, term: Term, out: &mut GroupReady) {
        let transfer = self.transfer().filter(|_| term == self.term());
        let Some(LeaderTransfer { to, stage: TransferStage::Pausing(_), .. }) = transfer else { return };
        out.events.push(GroupEvent::Paused { term });
        self.set_transfer(to, TransferStage::Paused);
        if to == self.id {
            self.abandon_transfer(out);
        }
    }

    /// A leader that had to resume after `MsgTimeoutNow` has no lease for the rest of its term. Once it can,
    /// it starts a new term in the same way as a transfer does, so its clients keep their sessions.
    pub(super) fn maybe_transfer_to_self(&mut self, out: &mut GroupReady) {
        let is_due = |state: &LeaderState| {
            let has_failed = state.has_sent_timeout_now && state.transfer.is_none();
            has_failed && !state.has_tried_reelection && self.ticks >= state.next_pause_tick
        };
        if self.leader_state.as_ref().is_some_and(is_due)
            && self.can_win_reelection()
            && self.apply_state.pause(out)
        {
            self.leader_state.as_mut().expect("this member is the leader").has_tried_reelection = true;
            self.set_transfer(self.id, TransferStage::Pausing(CommandWait::Unlimited));
        }
    }

    /// Returns true if this leader would very likely win a new election at once, and could then serve.
    fn can_win_reelection(&self) -> bool {
        let has_whole_log = |id| self.membership.status_of(id).is_some_and(|status| !status.lost_tail);
        let would_vote = |id| {
            self.can_store_entries(id) && !self.has_stalled_disk(id) && (id == self.id || has_whole_log(id))
        };
        self.has_meta_leader
            && would_vote(self.id)
            && self.is_quorum(would_vote)
            && !self.raft.raft.has_pending_conf()
    }

    /// Records whether the metadata group has a leader, without which a new primary cannot serve.
    pub(crate) fn set_has_meta_leader(&mut self, has_meta_leader: bool) {
        self.has_meta_leader = has_meta_leader;
    }

    /// Ends a transfer that takes too long.
    pub(super) fn check_transfer_timeout(&mut self, out: &mut GroupReady) {
        let Some(LeaderTransfer { to, stage, since_tick }) = self.transfer() else { return };
        let has_whole_log = self.match_index(to) == Some(self.last_index());
        let timeout_ticks = match stage {
            TransferStage::Pausing(CommandWait::StepDownAt(tick)) if self.ticks >= tick && has_whole_log => {
                return self.step_down_for(Some(to), out);
            }
            TransferStage::Pausing(CommandWait::AbandonAt(tick)) if self.ticks >= tick => 0,
            TransferStage::Pausing(CommandWait::Unlimited | CommandWait::AbandonAt(_))
                if self.replicated_index() == self.last_index() =>
            {
                // The pause waits for no commit, so it waits for the running command.
                return self.set_transfer(to, stage);
            }
            TransferStage::Pausing(_) | TransferStage::Paused => self.handover_timeout_ticks(),
            TransferStage::WithoutPause => self.vote_timeout_ticks(),
        };
        if self.ticks >= since_tick + timeout_ticks {
            self.abandon_transfer(out);
        }
    }

    /// After `MsgTimeoutNow`, the target can start an election at any time, which would depose a serving
    /// primary like a crash. A paused primary therefore starts that term itself if it can win.
    fn abandon_transfer(&mut self, out: &mut GroupReady) {
        self.raft.raft.abort_leader_transfer();
        let next_pause_tick = self.ticks + self.vote_timeout_ticks();
        let state = self.leader_state.as_mut().expect("this member is the leader");
        let stage = state.transfer.take().expect("a transfer is in progress").stage;
        if stage == TransferStage::WithoutPause {
            return;
        }
        state.next_pause_tick = next_pause_tick;
        if stage == TransferStage::Paused && state.has_sent_timeout_now && self.can_win_reelection() {
            out.events.push(GroupEvent::SeeksReelection);
            self.step_down(out);
            self.accept_leadership();
            self.step_raft(self.message_to(self.id, MessageType::MsgTimeoutNow));
            self.check_role_change(out);
        } else {
            self.apply_state.resume(out);
        }
    }

    /// Transfers leadership away from a leader that cannot serve. Tries the best reachable member first, then
    /// the others in turn. If this leader is a witness whose log starts too late for every data member, it
    /// transfers leadership to a witness with older entries instead, or to a halted member, which has a
    /// snapshot.
    pub(super) fn transfer_to_data_member(&mut self) {
        let is_new = self
            .leader_state
            .as_ref()
            .is_some_and(|leader_state| self.ticks < leader_state.elected_tick + self.election_ticks());
        if self.is_transferring() || (self.kind != MemberKind::Witness && is_new) {
            // Wait for the current transfer. Also wait for one election timeout if this is a new leader that
            // is still loading its data. The other members may be loading too, and would then transfer
            // leadership right back.
            return;
        }
        let mut candidates = self.successors();
        // A new leader does not know the match indexes yet.
        let best = candidates.iter().find(|candidate| self.is_active(candidate.id));
        let is_stuck = self.kind == MemberKind::Witness
            && !is_new
            && best.is_some_and(|best| best.match_index < self.log().base.index);
        let halted_voter = || {
            self.preference.halted_members().find(|id| self.membership.is_voter(*id) && self.is_active(*id))
        };
        if is_stuck && let Some(source) = self.witness_with_older_entries().or_else(halted_voter) {
            return self.set_transfer(source, TransferStage::WithoutPause);
        }
        candidates.sort_by_key(|candidate| Reverse((candidate.rank, *candidate)));
        self.transfer_to_next_of(&candidates);
    }

    /// Lets a leader that serves no clients try those of `candidates` that respond, one after the other.
    pub(super) fn transfer_to_next_of(&mut self, candidates: &[Successor]) {
        let active: Vec<_> = candidates.iter().filter(|candidate| self.is_active(candidate.id)).collect();
        if let Some(state) = self.leader_state.as_mut().filter(|state| state.transfer.is_none())
            && !active.is_empty()
        {
            let to = active[state.transfer_attempts % active.len()].id;
            state.transfer_attempts += 1;
            self.set_transfer(to, TransferStage::WithoutPause);
        }
    }

    /// Returns true if the member has responded to this leader since `raft` last checked for a quorum.
    fn is_active(&self, id: MemberId) -> bool {
        self.raft.raft.prs().get(id.0).is_some_and(|progress| progress.recent_active)
            && !self.has_stalled_disk(id)
    }

    /// Returns the reachable witness whose log starts earliest, if that log starts before this member's. A
    /// witness that has caught up from a snapshot can be missing entries that other witnesses still have.
    fn witness_with_older_entries(&self) -> Option<MemberId> {
        let log_base = |id: MemberId| {
            let status = self.membership.status_of(id).filter(|status| !status.lost_tail)?;
            status.witness_base.map(|base| base.index)
        };
        let is_reachable_voter = |id: &MemberId| self.membership.is_voter(*id) && self.is_active(*id);
        let voters = self.membership.all_ids().into_iter().filter(is_reachable_voter);
        let (base, id) = voters.filter_map(|id| Some((log_base(id)?, id))).min()?;
        (base < self.log().base.index).then_some(id)
    }
}
