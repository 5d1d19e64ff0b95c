//! This node's member of one Raft group, which is either a shard or the metadata group.
//!
//! The `raft` crate implements the consensus algorithm. [`RaftGroup`] adds what that crate leaves to the
//! application: leader leases, recovery after losing an unsynced WAL tail, witnesses, snapshots and
//! membership changes. A `RaftGroup` has no I/O, threads or clock. The caller passes in messages, completions
//! and ticks, calls [`RaftGroup::handle_ready`], and acts on the resulting [`GroupReady`].
//!
//! - `storage`: the in-memory log and the batches that persist it.
//! - `message`: messages between members.
//! - `apply`: keeps the state machine, which runs on another thread, consistent with the log.
//! - `compaction`: the snapshot interval, log retention and erasure.
//! - `commit_notice`: sends the commit index to replicas promptly, and collects their reports for `WAIT`.
//! - `leader`, `lease`: leader duties, the pacing of appends, leadership transfer and the read lease.
//! - `lease::read_index`: linearizable reads on a follower.
//! - `timers`: the election timer, and the pace of heartbeats.
//! - `election`, `recovery`: voting and catch-up when members may have lost acknowledged entries.
//! - `membership`: configuration changes.
//! - `backpressure`: slow or stalled disks and lagging replicas.
//! - `disk_space`: early snapshots and the rejection of new data before a disk is full.
//! - `validation`, `invariants`: errors for invalid messages, and assertions on the local state.
//! - `safety_rules`: mechanisms that the simulator can disable one at a time.

mod apply;
mod backpressure;
mod commit_notice;
mod compaction;
mod disk_space;
mod election;
mod fsync_barrier;
mod invariants;
mod leader;
mod lease;
mod logger;
mod membership;
pub mod message;
mod recovery;
mod report;
pub mod safety_rules;
pub mod storage;
mod timers;
mod validation;

use crate::ids::{LogIndex, MemberId, Term};
use crate::timing::Timing;
use crate::topology::settings::SettingsChange;
use aikv_sys::util::rng::Rng;
use apply::ApplyState;
pub use apply::{ApplyResult, ApplyTask, Payload, SnapshotSource};
use backpressure::StalenessProbe;
use commit_notice::{ReceivedNotices, Unobserved};
pub(crate) use disk_space::DiskUsage;
use disk_space::SpaceGuard;
use election::VoteTally;
pub(crate) use fsync_barrier::FSYNC_BARRIER;
pub use fsync_barrier::FsyncedOffsets;
use leader::LeaderState;
pub use leader::ManualFailover;
pub(crate) use leader::{MainThread, MemberRanks};
pub use lease::read_index::{LeaderView, ReadIndex};
pub(crate) use membership::DesiredMembership;
pub use membership::Follower;
use membership::Membership;
pub use message::RaftMessage;
pub(crate) use message::{MessageBody, SenderStatus};
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, MessageType};
use raft::{Config, RawNode};
use recovery::{RecoveryState, RequestBackoff};
use safety_rules::{SafetyRule, SafetyRules};
use std::collections::BTreeSet;
use std::sync::Arc;
pub use storage::{Chunk, GroupSnapshot, LogId, MemberKind, MemberLog, WalBatch};
pub(crate) use validation::InvalidMessage;

/// Timing and size limits of a Raft group. The timeouts are those for the default [`Timing`]. All members
/// must use the same `tick_us` and `election_ticks`, because the leader computes its lease from its own
/// values. The `Timing` may differ between members, and so may the size limits, some of which a node scales
/// to its memory.
#[derive(Clone, Copy, Debug)]
pub struct RaftConfig {
    /// Duration of one tick.
    pub tick_us: u64,
    /// Heartbeat interval, which the leader scales by the shortest `Timing` that it knows in the group. An
    /// idle group doubles the interval.
    pub heartbeat_ticks: usize,
    /// Minimum election timeout.
    pub election_ticks: usize,
    /// Upper bound of the election timeout for a member that is able to serve. A member that cannot serve,
    /// such as a witness, waits longer, and so does a member on an unfit node.
    pub max_election_ticks: usize,
    /// Maximum size of the entries in one append message.
    pub max_message_bytes: u64,
    /// Maximum number of unacknowledged append messages per follower.
    pub max_inflight_messages: usize,
    /// Number of entries that compaction keeps even though a snapshot covers them. With these entries, a
    /// member that lags slightly can catch up without a snapshot. The total size of these entries is limited
    /// to half of `snapshot_threshold_bytes`. A member that is short of disk space keeps none of them.
    pub retained_entries: u64,
    /// Minimum number of bytes by which the log grows between two snapshots. A large snapshot lengthens this
    /// interval.
    pub snapshot_threshold_bytes: u64,
    /// Maximum log size that a witness retains for a lagging or absent data member. A member that lags
    /// further can catch up only from another data member. A leader retains as much for its reachable
    /// followers, or the size of its snapshot if that is more.
    pub max_witness_log_bytes: u64,
    /// Maximum bytes that may be unpersisted or uncommitted before the primary stalls writes. The primary
    /// also stalls writes if the failover candidates lag by a quarter of this, and a follower drops appends
    /// while it has more than this unpersisted.
    pub max_pending_bytes: u64,
    /// Maximum size of the entries that have been sent to a replica's state machine but are not applied yet.
    pub max_apply_queue_bytes: u64,
    /// A shard that commits more often in one tick is busy. Its leader paces the appends.
    pub max_idle_commits_per_tick: u32,
    /// Appends are not paced while a commit takes longer than this.
    pub max_paced_commit_us: u64,
}

impl Default for RaftConfig {
    /// Fails over in about 500 ms, and tolerates a process pause of 250 ms without an election.
    fn default() -> RaftConfig {
        RaftConfig {
            tick_us: 10_000,
            heartbeat_ticks: 5,
            election_ticks: 40,
            max_election_ticks: 61,
            max_message_bytes: 1 << 20,
            max_inflight_messages: 128,
            retained_entries: 10_000,
            snapshot_threshold_bytes: 64 << 20,
            max_witness_log_bytes: 256 << 20,
            max_pending_bytes: 256 << 20,
            max_apply_queue_bytes: 8 << 20,
            max_idle_commits_per_tick: 8,
            max_paced_commit_us: 500,
        }
    }
}

/// Returns the number from which this run of the node counts its request IDs. The IDs must exceed those of
/// earlier runs. An incarnation number identifies a run, and grows with the Unix time in milliseconds. A run
/// can therefore use about a million IDs per millisecond of uptime without reaching the IDs of the next run.
pub(crate) const fn request_id_base(incarnation: u64) -> u64 {
    incarnation << 20
}

/// Returns the settings of `raft` for a member whose log is applied up to `applied`.
fn library_config(config: &RaftConfig, id: MemberId, kind: MemberKind, applied: LogIndex) -> Config {
    Config {
        id: id.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied: applied.0,
        max_size_per_msg: config.max_message_bytes,
        max_inflight_msgs: config.max_inflight_messages,
        max_committed_size_per_ready: config.max_apply_queue_bytes.max(config.max_message_bytes),
        check_quorum: true,
        pre_vote: true,
        // A shard does not broadcast a new commit index, because the next append or a commit notice
        // carries it. The metadata group does broadcast it, so that topology changes take effect on all
        // nodes immediately.
        skip_bcast_commit: kind != MemberKind::Meta,
        ..Config::default()
    }
}

/// Parameters for [`RaftGroup::new`].
pub(crate) struct GroupParams {
    pub(crate) id: MemberId,
    pub(crate) kind: MemberKind,
    /// The log as recovered from disk.
    pub(crate) log: MemberLog,
    /// The node's incarnation, which is 1 on its first start. See [`request_id_base`].
    pub(crate) incarnation: u64,
    pub(crate) config: RaftConfig,
    pub(crate) rules: SafetyRules,
    /// Random seed, which makes election timeouts reproducible.
    pub(crate) seed: u64,
}

/// The work that a [`RaftGroup`] produced, like `raft::Ready`. Each list must be processed in order.
#[derive(Debug, Default)]
pub(crate) struct GroupReady {
    /// Messages to send immediately. Those that must wait for the disk are in [`WalBatch::messages`].
    pub(crate) messages: Vec<RaftMessage>,
    /// Batches to persist. Report each completion to [`RaftGroup::on_persisted`].
    pub(crate) wal_batches: Vec<WalBatch>,
    /// Tasks for the state machine.
    pub(crate) apply_tasks: Vec<ApplyTask>,
    pub(crate) events: Vec<GroupEvent>,
    /// Set if a message was ignored because no correct member sends it.
    pub(crate) invalid_message: Option<InvalidMessage>,
}

/// A change in a member's role or membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupEvent {
    /// This member won an election.
    Elected {
        term: Term,
        /// A majority of the voters had lost their unsynced WAL tails, so acknowledged writes may be missing.
        may_have_lost_writes: bool,
    },
    /// This member is no longer the leader.
    SteppedDown {
        /// The term in which it was the leader.
        term: Term,
    },
    /// This primary has paused for a transfer, and has stopped serving its sessions.
    Paused { term: Term },
    /// A transfer has failed after `MsgTimeoutNow`, so this leader starts an election itself.
    SeeksReelection,
    /// This member was removed, and all remaining voters have persisted the removal. The member's files can
    /// be deleted.
    Removed,
}

/// This node's member of one Raft group: a `raft::RawNode` plus the extensions listed in the module
/// documentation.
pub(crate) struct RaftGroup {
    id: MemberId,
    kind: MemberKind,
    raft: RawNode<storage::RaftStorage>,
    config: RaftConfig,
    rules: SafetyRules,
    rng: Rng,
    timing: Timing,
    membership: Membership,
    apply_state: ApplyState,
    /// Index of the last committed entry taken from `raft`. The state machine may lag; see [`ApplyState`].
    applied_index: LogIndex,
    /// `Some` while this member is the leader.
    leader_state: Option<LeaderState>,
    promise: lease::OwnPromise,
    /// `Some` while this member may be missing entries that it acknowledged.
    recovery: Option<RecoveryState>,
    /// The leader's log conflicts with an entry committed here. Possible only after a majority lost power.
    log_conflict: bool,
    /// ID of the latest recovery request.
    recovery_request_id: u64,
    recovery_backoff: RequestBackoff,
    /// `Some` if this member started from a copy of its directory, such as a backup. Holds the members that
    /// have since answered a recovery request with `NotVoter`.
    known_non_voters: Option<BTreeSet<MemberId>>,
    notices: ReceivedNotices,
    reads: lease::read_index::ReadRounds,
    unobserved: Unobserved,
    tally: VoteTally,
    checked: invariants::CheckedState,
    timer: timers::ElectionTimer,
    pace: timers::HeartbeatPace,
    /// The lowest snapshot index among the data members, as computed by the leader. A witness may compact its
    /// log up to this index.
    min_snapshot_index: LogIndex,
    /// Index of the newest snapshot that is known to be durable.
    durable_snapshot_index: LogIndex,
    /// The ready number of the WAL batch being waited for. While this is `Some`, the disk stall timer runs.
    pending_write: Option<u64>,
    /// The ready number of the batch that stores the leader's snapshot, and the snapshot's index.
    pending_install: Option<(u64, LogIndex)>,
    /// The duration of the latest fsync on this node.
    fsync_ticks: u64,
    /// The duration of an fsync on the slowest node, or 0 if no node is slow.
    slowest_fsync_ticks: u64,
    /// The deadline, as a tick, for the disk to complete its next write. A disk that misses the deadline
    /// counts as stalled.
    disk_stall_tick: u64,
    /// The tick at which the disk stall timer was last restarted.
    disk_wait_tick: u64,
    staleness: StalenessProbe,
    space: SpaceGuard,
    main_thread: MainThread,
    /// `cluster-stuck-timeout`, or 0 if it is off.
    starvation_ticks: u64,
    has_meta_leader: bool,
    /// This `no_failover` member campaigns or leads only to pass on its log.
    is_caretaker: bool,
    preference: leader::LeaderPreference,
    /// The target and the ID of the last [`ManualFailover`] for which this member has paused.
    last_failover: Option<(MemberId, u64)>,
    /// Size of the newest snapshot's data, or 0 if unknown.
    snapshot_bytes: u64,
    /// The percentage by which the next snapshot comes early, so that the members take turns.
    snapshot_lead_percent: u64,
    erasure: compaction::Erasure,
    /// This member may have changed since [`RaftGroup::handle_ready`] last ran.
    is_dirty: bool,
    ticks: u64,
}

impl RaftGroup {
    /// Creates a member from its recovered log.
    pub(crate) fn new(params: GroupParams) -> RaftGroup {
        let GroupParams { id, kind, mut log, incarnation, config, rules, seed } = params;
        log.recover();
        let snapshot = Arc::clone(&log.snapshot);
        let lost_tail = log.lost_tail && rules.is_enabled(SafetyRule::RecoverLostTail);
        let promise = lease::OwnPromise::new(log.promise);
        let raft_config = library_config(&config, id, kind, snapshot.last_included.index);
        let raft = RawNode::new(&raft_config, storage::RaftStorage::new(log, kind), &logger::raft_logger())
            .expect("the Raft configuration is valid");
        // Start above the request IDs of earlier incarnations, so that a delayed response cannot match.
        let recovery_request_id = request_id_base(incarnation);
        let mut group = RaftGroup {
            id,
            kind,
            raft,
            config,
            rules,
            rng: Rng::from_seed(seed),
            timing: Timing::default(),
            membership: Membership::new(snapshot.last_included.index, snapshot.conf_state.clone()),
            apply_state: ApplyState::new(kind, snapshot.last_included.index),
            applied_index: snapshot.last_included.index,
            leader_state: None,
            promise,
            log_conflict: false,
            recovery: lost_tail.then(|| RecoveryState::new(recovery_request_id)),
            recovery_request_id,
            recovery_backoff: RequestBackoff::default(),
            known_non_voters: None,
            notices: ReceivedNotices::default(),
            reads: lease::read_index::ReadRounds::new(incarnation),
            unobserved: Unobserved::default(),
            tally: VoteTally::default(),
            checked: invariants::CheckedState::default(),
            pace: timers::HeartbeatPace::default(),
            timer: timers::ElectionTimer::default(),
            min_snapshot_index: LogIndex::ZERO,
            durable_snapshot_index: snapshot.last_included.index,
            pending_write: None,
            pending_install: None,
            fsync_ticks: 0,
            slowest_fsync_ticks: 0,
            disk_stall_tick: 0,
            disk_wait_tick: 0,
            staleness: StalenessProbe::default(),
            space: SpaceGuard::default(),
            main_thread: MainThread::Running,
            starvation_ticks: 0,
            has_meta_leader: true,
            is_caretaker: false,
            preference: leader::LeaderPreference::default(),
            last_failover: None,
            snapshot_bytes: 0,
            snapshot_lead_percent: 0,
            erasure: compaction::Erasure::default(),
            is_dirty: true,
            ticks: 0,
        };
        if incarnation > 1 && rules.is_enabled(SafetyRule::VoteBlackout) {
            group.keep_forgotten_promise();
        }
        group.stagger_next_snapshot();
        group
    }

    // ---- status ----

    pub(crate) fn id(&self) -> MemberId {
        self.id
    }

    pub(crate) fn kind(&self) -> MemberKind {
        self.kind
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.raft.raft.term)
    }

    /// Returns the member ID of the last known leader, if any.
    pub(crate) fn leader_id(&self) -> Option<MemberId> {
        MemberId::from_raw(self.raft.raft.leader_id)
    }

    /// Returns true if this member is the leader or has had contact with one within the election timeout. The
    /// leader ID alone is not enough: a learner never campaigns, so it keeps the ID of a leader that is gone.
    pub(crate) fn has_leader(&self) -> bool {
        let timeout_ticks = self.timing.scale(self.config.max_election_ticks as u64);
        let is_recent = self.raft.raft.election_elapsed as u64 <= timeout_ticks;
        self.is_leader() || (self.leader_id().is_some() && is_recent)
    }

    /// Returns the leader's member ID if the leader is in contact.
    pub(crate) fn live_leader_id(&self) -> Option<MemberId> {
        self.leader_id().filter(|_| self.has_leader())
    }

    /// Returns true if this member is the Raft leader. A leader may not be serving yet; see
    /// [`RaftGroup::is_serving`].
    pub(crate) fn is_leader(&self) -> bool {
        self.leader_state.is_some()
    }

    /// Returns true if this member is the leader and its state machine has applied the entries of all earlier
    /// terms. In a shard, this means that the node is the primary.
    pub(crate) fn is_serving(&self) -> bool {
        match (&self.leader_state, self.kind) {
            (Some(leader_state), MemberKind::Meta) => self.apply_state.has_applied(leader_state.first_index),
            (leader_state, _) => leader_state.is_some() && self.apply_state.is_primary(),
        }
    }

    /// Returns a one-line status for debugging.
    pub(crate) fn describe(&self) -> String {
        let (raft, members) = (&self.raft.raft, self.membership.current());
        let (last, committed, base) =
            (raft.raft_log.last_index(), self.commit_index(), self.log().base.index);
        format!(
            "member {} {:?} {:?} term {} leader {} log {base}..{last} committed {committed} recovering {} \
             voters {:?} \
             learners {:?} data {}",
            self.id,
            self.kind,
            raft.state,
            raft.term,
            raft.leader_id,
            self.recovery.is_some(),
            members.voters,
            members.learners,
            self.apply_state.describe(),
        )
    }

    /// Returns the in-memory log.
    pub(crate) fn log(&self) -> &MemberLog {
        &self.raft.store().log
    }

    /// Returns the membership as of the last applied configuration change.
    pub(crate) fn conf_state(&self) -> &raft::eraftpb::ConfState {
        self.membership.current()
    }

    /// Returns the index of the last committed entry taken from `raft`. [`RaftGroup::conf_state`] reflects
    /// all configuration changes up to this index.
    #[cfg(test)]
    pub(crate) fn applied_index(&self) -> LogIndex {
        self.applied_index
    }

    /// Returns true if the leader's log conflicts with an entry committed here. The member cannot recover
    /// from this and must be replaced under a new member ID.
    pub(crate) fn has_log_conflict(&self) -> bool {
        self.log_conflict
    }

    /// Returns the highest index that this member knows to be committed.
    pub(crate) fn commit_index(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.committed)
    }

    /// Returns the last index of the log, including entries that no [`WalBatch`] contains yet.
    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.last_index())
    }

    fn last_log_id(&self) -> LogId {
        LogId { term: Term(self.raft.raft.raft_log.last_term()), index: self.last_index() }
    }

    /// Returns the last index that the WAL has written.
    fn persisted_index(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.persisted)
    }

    /// Returns the applied index as reported to `raft`. See [`RaftGroup::advance_applied`].
    fn reported_applied_index(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.applied)
    }

    /// Returns the last index that a member has acknowledged to this leader, or `None` for a non-member.
    fn match_index(&self, id: MemberId) -> Option<LogIndex> {
        self.raft.raft.prs().get(id.0).map(|progress| LogIndex(progress.matched))
    }

    // ---- inputs ----

    /// Advances the logical clock by one tick. `now_us` must come from the clock against which the lease is
    /// checked.
    pub(crate) fn tick(&mut self, now_us: u64, out: &mut GroupReady) {
        self.ticks += 1;
        self.send_recovery_requests(out);
        self.maybe_request_snapshot(out);
        if self.ticks == 1 && self.membership.current().voters == [self.id.0] {
            // A sole voter need not wait for an election timeout. Take the recovered entries from `raft`
            // first. Its campaign would copy all of them at once (raft-rs pull request 530).
            self.handle_ready(out);
            self.mark_dirty();
            if self.membership.current().voters == [self.id.0] {
                self.campaign();
            }
        }
        self.check_role_change(out);
        self.tick_timers();
        self.check_role_change(out);
        if self.is_leader() {
            self.tick_leader(now_us, out);
        }
    }

    /// Returns true if this member is the sole voter but must not campaign. A sole voter wins any election at
    /// once, which is a problem in two cases. If the member's log is not fully persisted, an assertion in
    /// `raft` fails. If the member has lost part of its log, its configuration may be outdated, and the group
    /// may have other voters.
    fn is_incomplete_sole_voter(&self) -> bool {
        // `raft` uses the membership of a snapshot as soon as the snapshot arrives.
        let received = self.raft.snap().map(|snapshot| snapshot.get_metadata().get_conf_state());
        let (members, log) = (received.unwrap_or(self.membership.current()), &self.raft.raft.raft_log);
        let is_sole_voter =
            members.voters == [self.id.0] && members.voters_outgoing.iter().all(|id| *id == self.id.0);
        is_sole_voter && (log.persisted < log.last_index() || self.may_have_old_configuration())
    }

    /// Returns true if this follower could serve immediately after a leadership transfer.
    pub(crate) fn is_ready_to_lead(&self) -> bool {
        !self.is_leader() && !self.cannot_serve() && self.recovery.is_none() && !self.is_disk_stalled()
    }

    /// Returns true if this member could win an election but not serve: it is a witness, or its state machine
    /// is not ready.
    fn cannot_serve(&self) -> bool {
        let is_blocked = self.main_thread != MainThread::Running && !self.apply_state.is_primary();
        self.kind == MemberKind::Witness
            || self.apply_state.is_busy()
            || self.is_replaying()
            || is_blocked
            || self.is_caretaker
    }

    /// Handles a message from another member.
    pub(crate) fn step(&mut self, envelope: RaftMessage, out: &mut GroupReady) {
        if let Err(error) = self.validate(&envelope) {
            out.invalid_message = Some(error);
            return;
        }
        let RaftMessage { from, status, body, .. } = envelope;
        match body {
            MessageBody::Raft(message) => self.handle_raft_message(*message, status, out),
            MessageBody::RecoveryRequest(request_id) => self.on_recovery_request(from, request_id, out),
            MessageBody::RecoveryResponse { request_id, term, last_index } => {
                self.on_recovery_response(from, request_id, term, last_index)
            }
            MessageBody::MemberRemoved if self.is_outdated_removal(status) => {}
            MessageBody::MemberRemoved => out.events.push(GroupEvent::Removed),
            MessageBody::CommitNotice { committed, wants_report } => {
                self.on_commit_notice(committed, wants_report)
            }
            MessageBody::ApplyReport if self.is_leader() => {
                self.membership.record_status(from, status, self.ticks)
            }
            MessageBody::ApplyReport => {}
            MessageBody::NotVoter => self.on_not_voter(from),
            MessageBody::SnapshotRequest(index) => self.on_snapshot_request(from, index),
            MessageBody::ReadRequest(id) => self.on_read_request(from, id),
            MessageBody::ReadResponse { id, committed, leader } => {
                self.on_read_response(id, committed, leader)
            }
        }
    }

    fn handle_raft_message(&mut self, mut message: Message, status: SenderStatus, out: &mut GroupReady) {
        use MessageType::{MsgRequestPreVote, MsgRequestPreVoteResponse};
        use MessageType::{MsgRequestVote, MsgRequestVoteResponse};
        let msg_type = message.get_msg_type();
        let (from, term) = (MemberId(message.from), Term(message.term));
        let is_vote_request = matches!(msg_type, MsgRequestVote | MsgRequestPreVote);
        if msg_type == MsgRequestPreVote && status.last_id < self.last_log_id() {
            self.on_outdated_pre_vote();
        }
        if self.would_break_promise(&message)
            || self.would_abort_election(&message)
            || self.would_split_vote(&message, status)
            || self.would_delay_vote(&message)
            || self.could_elect_too_early(&message)
        {
            return;
        }
        if is_vote_request && self.is_leader() && !self.membership.contains(from) {
            return self.on_unknown_member(from);
        }
        if msg_type == MessageType::MsgHeartbeatResponse {
            self.record_promise(&message);
        }
        if message::is_stalled_response(&message) {
            return self.on_stalled_response(&message);
        }
        if !self.should_accept(&mut message) || (msg_type == MessageType::MsgTimeoutNow && self.is_stuck()) {
            return;
        }
        if self.handle_rejection_below_match(&message) {
            return;
        }
        if self.conflicts_with_committed(&message) {
            // Drop the message. `raft` would acknowledge it, because `raft` assumes that committed entries
            // match the leader's.
            self.log_conflict = true;
            return;
        }
        self.min_snapshot_index = self.min_snapshot_index.max(status.min_snapshot_index);
        if self.is_leader() {
            self.membership.record_status(from, status, self.ticks);
        }
        if msg_type == MessageType::MsgHeartbeat && term >= self.term() {
            // To measure this replica's staleness, take the leader's last index only from heartbeats. Appends
            // use the bulk connection and may be arbitrarily old.
            self.sample_leader_index(term, status.last_id.index);
        }
        if msg_type == MessageType::MsgAppend && self.must_drop_appends() {
            // Drop the append to bound memory use. The leader will resend it.
            return;
        }
        if is_vote_request {
            self.waive_log_check(&mut message, status);
            self.maybe_campaign_as_caretaker(status);
        }
        if matches!(msg_type, MsgRequestVoteResponse | MsgRequestPreVoteResponse) {
            self.on_vote_response(message, status);
        } else if msg_type == MessageType::MsgSnapshot {
            self.receive_snapshot(message);
        } else {
            self.step_raft(message);
        }
        self.restart_recovery_on_new_term();
        self.check_role_change(out);
    }

    /// Returns true if a message from a current leader conflicts with an entry committed here. This is
    /// impossible in standard Raft, and happens here only after an election that lost committed entries.
    fn conflicts_with_committed(&self, message: &Message) -> bool {
        let prev = match message.get_msg_type() {
            MessageType::MsgAppend => LogId { term: Term(message.log_term), index: LogIndex(message.index) },
            MessageType::MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                LogId { term: Term(metadata.term), index: LogIndex(metadata.index) }
            }
            _ => return false,
        };
        // Use the log of `raft`, not the `MemberLog`. The `MemberLog` does not yet have the entries that
        // arrived since the last `Ready`, and may still have the old entries at those indexes. The commit
        // index already refers to the new entries.
        let log = &self.raft.raft.raft_log;
        let term_of = |index: LogIndex| Term(log.term(index.0).unwrap_or_default());
        let base_index = LogIndex(log.first_index() - 1);
        let differs = |log_id: LogId| {
            if log_id.index < base_index {
                // The local entry is compacted, so its term is unknown. Terms never decrease along a log, so
                // the local entry's term is at most the term at `base_index`. A later term in the message
                // therefore proves a conflict.
                log_id.term > term_of(base_index)
            } else {
                log_id.index <= self.commit_index() && log_id.term != term_of(log_id.index)
            }
        };
        let entries = message.entries.iter().map(LogId::of);
        Term(message.term) >= self.term() && entries.chain([prev]).any(differs)
    }

    fn step_raft(&mut self, message: Message) {
        // Ignore errors. `raft` rejects only messages that are obsolete, such as a response from a removed
        // member.
        let _ignored = self.raft.step(message);
    }

    /// Reports that the [`WalBatch`] with this ready number was written.
    pub(crate) fn on_persisted(&mut self, ready_number: Option<u64>, out: &mut GroupReady) {
        if let Some(ready_number) = ready_number {
            self.raft.on_persist_ready(ready_number);
            self.membership.on_persisted(ready_number);
            self.timer.on_persisted(ready_number);
            self.on_promise_persisted(ready_number);
            self.pending_write.take_if(|awaited| *awaited <= ready_number);
            if let Some((_, index)) = self.pending_install.take_if(|(awaited, _)| *awaited <= ready_number) {
                self.on_snapshot_durable(index);
            }
            self.advance_applied();
            self.check_role_change(out);
            self.apply_state.on_persisted(ready_number);
        }
        self.reset_disk_stall_timer();
    }

    /// Reports that the snapshot at `index` is durable. See [`WalBatch::snapshot`].
    pub(crate) fn on_snapshot_durable(&mut self, index: LogIndex) {
        // A witness may have discarded its log meanwhile.
        let index = index.min(self.log().snapshot.last_included.index);
        self.durable_snapshot_index = self.durable_snapshot_index.max(index);
    }

    /// Replaces entries on the heap with their locations in the WAL.
    pub(crate) fn offload(&mut self, chunks: Vec<Chunk>) {
        self.raft.mut_store().log.offload(chunks);
    }

    /// Records the size of the newest snapshot. That size determines the snapshot interval, and limits how
    /// much log is retained for a member that is catching up.
    pub(crate) fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.snapshot_bytes = bytes;
    }

    /// Reports whether a snapshot transfer succeeded. Must be called for every transfer, because the leader
    /// sends no entries to the member `to` until the result is reported.
    pub(crate) fn report_snapshot(&mut self, to: MemberId, succeeded: bool) {
        use raft::SnapshotStatus::{Failure, Finish};
        self.raft.report_snapshot(to.0, if succeeded { Finish } else { Failure });
        self.on_snapshot_sent(to);
    }

    // ---- outputs ----

    pub(crate) fn mark_dirty(&mut self) -> &mut RaftGroup {
        self.is_dirty = true;
        self
    }

    /// Returns false if [`RaftGroup::handle_ready`] would do nothing.
    pub(crate) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Returns true if the next completed append or [`ApplyResult::Applied`] may lead to a message or a task.
    /// Otherwise such a report can stay unread until the next other input.
    pub(crate) fn awaits_local_progress(&self) -> bool {
        if self.is_leader() && self.persisted_index() < self.last_index() {
            let committed = self.commit_index().0;
            let mut members = self.raft.raft.prs().iter();
            // With fewer than three voters, a leader may commit alone; see `commit_for_repair`.
            return !self.is_serving()
                || self.membership.current().voters.len() < 3
                || self.raft.raft.has_pending_conf()
                || members.any(|(id, progress)| *id != self.id.0 && progress.matched > committed);
        }
        self.notices.is_awaited_after(self.apply_state.readable_index())
            || self.apply_state.is_queue_full(self.log(), self.config.max_apply_queue_bytes)
    }

    /// Collects all pending work into `out`. Call this after each batch of inputs.
    pub(crate) fn handle_ready(&mut self, out: &mut GroupReady) {
        self.check_role_change(out);
        self.check_for_timeout_now();
        self.commit_noticed_entries();
        self.commit_for_repair();
        if self.is_disk_stalled() {
            self.drain_without_disk(out);
        }
        while self.raft.has_ready() {
            self.process_one_ready(out);
        }
        self.compact_witness_log(out);
        self.maybe_finish_leader_recovery(out);
        self.drive_state_machine(out);
        self.advance_read_round(out);
        self.maybe_snapshot(out);
        self.advance_erasure(out);
        self.send_commit_notices(out);
        self.send_apply_report(out);
        self.assert_consistent();
        // Any other batch marks a rare change, such as the end of a recovery, which may allow further work.
        self.is_dirty = !out.wal_batches.iter().all(WalBatch::is_quick);
        if self.is_leader() && !self.membership.contains(self.id) {
            self.mark_dirty().step_down(out);
        }
        self.maybe_resign(out);
    }

    fn process_one_ready(&mut self, out: &mut GroupReady) {
        let mut ready = self.raft.ready();
        self.track_activity(&ready);
        let ready_number = ready.number();
        let mut batch = WalBatch { ready_number: Some(ready_number), ..WalBatch::default() };
        for message in ready.take_messages() {
            out.messages.push(self.envelope(message));
        }
        if !ready.snapshot().is_empty() {
            batch.install_snapshot = Some(self.install_snapshot(ready.snapshot(), ready_number));
        }
        if !ready.entries().is_empty() {
            batch.entries = ready.take_entries();
            assert!(batch.entries[0].index > self.applied_index.0, "applied entries are never overwritten");
            self.raft.mut_store().log.append(&batch.entries);
        }
        let mut is_vote_changed = false;
        if let Some(state) = ready.hs() {
            let old = std::mem::replace(&mut self.raft.mut_store().log.hard_state, state.clone());
            is_vote_changed = (old.term, old.vote) != (state.term, state.vote);
        }
        for state in ready.take_read_states() {
            self.on_heartbeat_quorum(&state.request_ctx);
        }
        for entry in ready.take_committed_entries() {
            // A node starts with the options of the committed part of its log.
            batch.must_sync |= self.kind == MemberKind::Meta && SettingsChange::is_in_entry(&entry.data);
            if self.apply_conf_change(&entry) {
                // Fsync the commit index, so that a power loss cannot undo the configuration change on this
                // member. A removed member may be deleted only after the remaining voters have made its
                // removal durable in this way.
                self.membership.mark_durable_after(ready_number);
                batch.must_sync = true;
            }
        }
        let is_conf_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        batch.must_sync |=
            self.rules.is_enabled(SafetyRule::SyncConfChanges) && batch.entries.iter().any(is_conf_change);
        // Always fsync topology changes. Such changes are rare, and their effects on the disks of other nodes
        // cannot be undone.
        batch.must_sync |= self.kind == MemberKind::Meta && !batch.entries.is_empty();
        batch.must_sync |= batch.entries.iter().any(fsync_barrier::is_barrier);
        let messages = ready.take_persisted_messages();
        self.maybe_finish_recovery(&messages, &mut batch);
        self.maybe_store_promise(&mut batch);
        self.timer.on_queued(&messages, ready_number);
        for message in messages {
            self.send_or_hold(message, &mut batch, out);
        }
        // The WAL records a new commit index only together with something else.
        if is_vote_changed || !batch.is_empty() {
            batch.hard_state = Some(self.raft.raft.hard_state());
        }
        if self.pending_write.is_none() {
            self.pending_write = Some(ready_number);
            self.reset_disk_stall_timer();
        }
        let installs_snapshot = batch.install_snapshot.is_some();
        self.raft.advance_append_async(ready);
        if installs_snapshot {
            // `raft` requires a snapshot to be reported as persisted before the next tick.
            self.raft.on_persist_ready(ready_number);
        }
        out.wal_batches.push(batch);
        self.advance_applied();
    }

    /// Sends a message of a member that does not lead, or holds the message until `batch` is written.
    fn send_or_hold(&mut self, mut message: Message, batch: &mut WalBatch, out: &mut GroupReady) {
        if message.msg_type == MessageType::MsgRequestPreVoteResponse && !message.reject {
            self.on_pre_vote_granted(MemberId(message.to));
        }
        let queue = match message.msg_type {
            // A heartbeat response proves liveness, not persistence.
            MessageType::MsgHeartbeatResponse => {
                self.make_promise(&mut message);
                &mut out.messages
            }
            // PreVote binds no member. If it waited for other groups' writes, the requests of all members
            // would leave together and split the vote.
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => &mut out.messages,
            _ => &mut batch.messages,
        };
        queue.push(self.envelope(message));
    }

    /// Advances the applied index of `raft`, which must not exceed the committed or the persisted index.
    fn advance_applied(&mut self) {
        let index = self.applied_index.min(self.persisted_index()).min(self.commit_index());
        if index > self.reported_applied_index() {
            self.raft.advance_apply_to(index.0);
        }
    }

    fn envelope(&self, mut message: Message) -> RaftMessage {
        self.mark_manual_campaign(&mut message);
        self.envelope_to(MemberId(message.to), MessageBody::Raft(Box::new(message)))
    }

    fn envelope_to(&self, to: MemberId, body: MessageBody) -> RaftMessage {
        RaftMessage { from: self.id, to, status: self.sender_status(), body }
    }

    fn sender_status(&self) -> SenderStatus {
        SenderStatus {
            last_id: self.last_log_id(),
            lost_tail: self.log().lost_tail,
            conf_index: self.membership.durable_conf_index,
            // For a witness, the snapshot index shows which entries it can supply. Its log has the entries
            // after that index, and may be missing the earlier ones.
            snapshot_index: if self.kind == MemberKind::Witness {
                self.log().snapshot.last_included.index
            } else {
                self.durable_snapshot_index
            },
            min_snapshot_index: if self.is_leader() { self.min_snapshot_index } else { LogIndex::ZERO },
            applied_index: self.apply_state.readable_index(),
            witness_base: (self.kind == MemberKind::Witness).then_some(self.log().base),
        }
    }

    /// Replaces the log with a snapshot from the leader. The state machine loads the snapshot after the batch
    /// `ready_number` is written.
    fn install_snapshot(
        &mut self,
        received: &raft::eraftpb::Snapshot,
        ready_number: u64,
    ) -> Arc<GroupSnapshot> {
        let metadata = received.get_metadata();
        let last_included = LogId { term: Term(metadata.term), index: LogIndex(metadata.index) };
        assert!(last_included.index >= self.applied_index, "a snapshot undoes no applied entry");
        let conf_state = metadata.get_conf_state().clone();
        self.membership.reset(last_included.index, conf_state.clone());
        let snapshot = Arc::new(GroupSnapshot { last_included, conf_state, data: received.data.clone() });
        self.raft.mut_store().log.install_snapshot(Arc::clone(&snapshot));
        self.raft.mut_store().is_snapshot_corrupt = false;
        self.applied_index = last_included.index;
        self.pending_install = Some((ready_number, last_included.index));
        self.apply_state.install_snapshot(last_included.index, ready_number);
        snapshot
    }

    /// Applies a committed entry if it is a configuration change, and returns true in that case. Normal
    /// entries reach the state machine through `ApplyState`.
    fn apply_conf_change(&mut self, entry: &Entry) -> bool {
        assert_eq!(LogIndex(entry.index), self.applied_index + 1, "entries are applied in order");
        let changed = match entry.get_entry_type() {
            EntryType::EntryNormal => None,
            EntryType::EntryConfChange => {
                parse::<ConfChange>(&entry.data).map(|c| self.raft.apply_conf_change(&c))
            }
            EntryType::EntryConfChangeV2 => {
                parse::<ConfChangeV2>(&entry.data).map(|change| self.raft.apply_conf_change(&change))
            }
        };
        self.applied_index = LogIndex(entry.index);
        let Some(Ok(members)) = changed else { return false };
        self.membership.push_change(LogIndex(entry.index), members, self.ticks);
        true
    }
}

fn parse<M: protobuf::Message>(bytes: &[u8]) -> Option<M> {
    let mut message = M::new();
    message.merge_from_bytes(bytes).ok().map(|()| message)
}
