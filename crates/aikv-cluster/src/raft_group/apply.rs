//! Keeps a member's state machine consistent with its Raft log.
//!
//! A shard's state machine is the keyspace on the main thread. It processes [`ApplyTask`]s in order and
//! reports [`ApplyResult`]s. Unlike in standard Raft, a primary executes commands *before* they are
//! committed. After the primary steps down, its data may therefore contain the effects of uncommitted
//! entries, called its tail. This module compares that tail with the entries that are later committed. If the
//! two differ, the module reloads the state machine from the last snapshot.
//!
//! ```text
//! Loading --SnapshotLoaded--> Following --elected, earlier terms applied--> Leading
//!    ^                          |   ^                                          | leadership lost
//!    +---- tail conflicts ------+   +------------ SteppedDown ----------- Stopping
//! ```
//!
//! An entry that cannot be applied leads to `Halted`, which only `Loading` ends; see `halt`.

mod halt;

pub(super) use halt::RequestedSnapshot;

use super::compaction::LogSize;
use super::safety_rules::SafetyRule;
use super::storage::{GroupSnapshot, LogId, MAX_ENTRY_BYTES, MemberLog};
use super::{GroupReady, MemberKind, RaftGroup, ReadIndex};
use crate::ids::{LogIndex, Term};
use aikv_sys::alloc::ledger::Buffer;
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use std::collections::VecDeque;
use std::sync::Arc;

/// An [`ApplyTask::Apply`] batch ends once it reaches this many payload bytes.
const MAX_APPLY_BATCH_BYTES: usize = 1 << 20;

/// A replica that no client observes collects this many bytes of committed entries before it wakes its state
/// machine. No entry waits beyond the next tick.
const UNOBSERVED_APPLY_BYTES: u64 = 256 << 10;
/// Limit for an entry that [`ApplyResult::try_merge`] creates. Copying more costs more than an entry does.
const MAX_MERGED_BYTES: usize = 16 << 10;

/// Delay before retrying a failed snapshot. Each attempt starts a thread or forks a child process.
const SNAPSHOT_RETRY_TICKS: u64 = 100;
/// Number of recent entries whose replication offset the primary remembers. A replica that lags by more
/// entries is reported at offset 0.
const MAX_TRACKED_OFFSETS: usize = 4096;

/// A committed entry that has commands for the state machine.
#[derive(Clone, Debug)]
pub struct Payload {
    /// The position of the entry in the log.
    pub index: LogIndex,
    /// The commands. Never empty.
    pub data: Bytes,
}

/// An instruction from the Raft thread to the state machine. Tasks must be processed in order.
#[derive(Clone, Debug)]
pub enum ApplyTask {
    /// Apply these committed entries, the last of which has index `last_index`. A replica then reports
    /// [`ApplyResult::Applied`].
    Apply {
        /// The data of the entries, in log order.
        payloads: Vec<Payload>,
        /// The applied index after this task.
        last_index: LogIndex,
    },
    /// The primary's writes up to this replication offset are committed, so their replies can be sent.
    Committed(u64),
    /// A read round has ended, and the earlier tasks have applied its index.
    ServeReads(ReadIndex),
    /// Serve as primary. Report [`ApplyResult::BecamePrimary`] before any write.
    BecomePrimary(Term),
    /// Pause execution for a leadership transfer. Report all executed writes, then
    /// [`ApplyResult::Paused`].
    Pause(Term),
    /// Stop serving as primary. Report all executed writes, then [`ApplyResult::SteppedDown`].
    StepDown(Term),
    /// Replace all data with this snapshot and report [`ApplyResult::SnapshotLoaded`]. The entries after the
    /// snapshot follow as separate tasks.
    LoadSnapshot(Arc<GroupSnapshot>),
    /// Take the snapshot with this sequence number. Report [`ApplyResult::SnapshotStarted`] at the moment
    /// when the snapshot captures the state, and [`ApplyResult::SnapshotFinished`] when the snapshot is
    /// complete.
    SaveSnapshot(u64),
}

/// A report from the state machine to the Raft thread.
#[derive(Clone, Debug)]
pub enum ApplyResult {
    /// Appends writes to the log. The primary has already executed them.
    ProposeWrites {
        /// The term from [`ApplyTask::BecomePrimary`].
        term: Term,
        /// The propagated commands, which become the payload of one entry.
        commands: Bytes,
        /// The replication offset after these commands.
        end_offset: u64,
    },
    /// A replica has applied the log up to this index.
    Applied(LogIndex),
    /// An entry could not be applied, and may have changed the data in part. The state machine ignores
    /// [`ApplyTask::Apply`] and [`ApplyTask::BecomePrimary`] until it has loaded a snapshot.
    Halted {
        /// The position of the entry in the log.
        index: LogIndex,
        /// Names the failed command, for the server log.
        cause: String,
    },
    /// The operator has let the state machine skip a failed command of this entry.
    Skipped(LogIndex),
    /// The halted state machine could now pass its entry, if it started again from the last snapshot.
    RetryRequested,
    /// The primary of this term has executed writes that it will never report, and has stopped serving. The
    /// member steps down once the reported writes are committed, and reloads the state machine.
    Diverged(Term),
    /// The state machine is serving as primary.
    BecamePrimary(Term),
    /// Execution is paused, and all writes were reported.
    Paused(Term),
    /// The state machine is no longer primary, and all writes were reported.
    SteppedDown(Term),
    /// [`ApplyTask::LoadSnapshot`] has completed.
    SnapshotLoaded,
    /// The snapshot `seq` has started. It contains every write that was reported before this result, and no
    /// later write.
    SnapshotStarted {
        /// Identifies the snapshot.
        seq: u64,
        /// The point in the log that the snapshot represents.
        source: SnapshotSource,
    },
    /// The snapshot `seq` is complete. `data` is `None` if it failed.
    SnapshotFinished {
        /// Identifies the snapshot.
        seq: u64,
        /// The value for [`GroupSnapshot::data`].
        data: Option<Bytes>,
    },
}

impl ApplyResult {
    /// Appends the writes of `next` to those of this result, so that they share a log entry. Returns false,
    /// and changes nothing, unless both results are small batches of writes from one term.
    pub(crate) fn try_merge(&mut self, next: &ApplyResult) -> bool {
        let ApplyResult::ProposeWrites { term, commands, end_offset } = self else { return false };
        let ApplyResult::ProposeWrites { term: next_term, commands: more, end_offset: next_offset } = next
        else {
            return false;
        };
        // A barrier must be at the end of its entry.
        let can_merge = term == next_term
            && commands.len() + more.len() <= MAX_MERGED_BYTES
            && !commands.ends_with(super::FSYNC_BARRIER);
        if can_merge {
            *commands = Buffer::from([&commands[..], more].concat()).into();
            *end_offset = *next_offset;
        }
        can_merge
    }
}

/// Identifies the log position that a new snapshot captures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotSource {
    /// All writes that the primary of this term has reported so far, committed or not.
    Primary(Term),
    /// The log up to the last applied entry. A former primary does not know this index until it has processed
    /// an `Apply` task, and cannot take a snapshot before then.
    Applied(LogIndex),
}

/// The role of the state machine, as the Raft thread tracks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ApplyPhase {
    /// The newest snapshot must be loaded. `wait_for_ready` is the WAL batch that must be written first,
    /// if any. `task_sent` is true once [`ApplyTask::LoadSnapshot`] was issued.
    Loading { wait_for_ready: Option<u64>, task_sent: bool },
    /// Applies committed entries.
    Following,
    /// Executes commands as primary of `term`. `confirmed` is true once [`ApplyResult::BecamePrimary`]
    /// arrived.
    Leading { term: Term, confirmed: bool },
    /// Waiting for [`ApplyResult::SteppedDown`].
    Stopping(Term),
    /// The entry after `applied_index` could not be applied.
    Halted,
}

/// The replication offset after the writes in the entry at `index`.
#[derive(Clone, Copy)]
struct EntryOffset {
    index: LogIndex,
    end_offset: u64,
}

/// Tracks which part of the Raft log the state machine reflects, including any uncommitted tail.
pub(crate) struct ApplyState {
    kind: MemberKind,
    phase: ApplyPhase,
    /// Last index sent to the state machine. On a primary, the index of the last entry, because a primary
    /// executes writes before it appends them.
    applied_index: LogIndex,
    /// The tick at which committed entries were last sent to the state machine.
    last_apply_tick: u64,
    /// Last index that the state machine is known to have executed. Not maintained on a primary.
    executed_index: LogIndex,
    /// Last index up to which the state machine is known to match the committed log.
    verified_index: LogIndex,
    /// Term of the former primary's tail, which consists of the entries after `verified_index`. `None` if no
    /// tail remains to be verified.
    tail_term: Option<Term>,
    /// The state machine executed writes that never became a log entry, so it must be reloaded.
    diverged: bool,
    /// This leader has got [`ApplyResult::Diverged`], and only waits for its entries to be committed.
    is_resigning: bool,
    /// The first committed entry that the state machine has failed to apply in full. While there is one, this
    /// member takes no snapshot, and `pending_snapshot` can only come from the leader.
    gap: Option<LogIndex>,
    snapshot_backoff: halt::SnapshotBackoff,
    /// The number of times that this primary was told to resume and has not confirmed that. Until it has, an
    /// [`ApplyResult::Paused`] belongs to an abandoned transfer, and further writes can follow it.
    unconfirmed_resumes: u32,
    /// This primary's uncommitted entries.
    uncommitted: VecDeque<EntryOffset>,
    /// This primary's most recent entries, committed or not.
    recent_offsets: VecDeque<EntryOffset>,
    /// A snapshot that cannot be used yet, because it is still being written or its last entry is not
    /// committed. Holds the ID of that last entry and the snapshot's data. The data is `None` until the
    /// snapshot is complete.
    pending_snapshot: Option<(LogId, Option<Bytes>)>,
    /// Sequence number of the latest [`ApplyTask::SaveSnapshot`].
    snapshot_seq: u64,
    /// The result of the latest [`ApplyTask::SaveSnapshot`] is still expected.
    snapshot_requested: bool,
    /// See [`RaftGroup::schedule_snapshot`].
    is_snapshot_scheduled: bool,
    /// After a snapshot has failed, the earliest tick at which the next one may be requested.
    snapshot_retry_tick: u64,
    /// Payload bytes since the newest snapshot.
    bytes_since_snapshot: u64,
}

impl ApplyState {
    pub(crate) fn new(kind: MemberKind, snapshot_index: LogIndex) -> ApplyState {
        let phase = match kind {
            MemberKind::Data | MemberKind::Meta => {
                ApplyPhase::Loading { wait_for_ready: None, task_sent: false }
            }
            MemberKind::Witness => ApplyPhase::Following,
        };
        ApplyState {
            kind,
            phase,
            applied_index: snapshot_index,
            last_apply_tick: 0,
            executed_index: LogIndex::ZERO,
            verified_index: snapshot_index,
            tail_term: None,
            diverged: false,
            is_resigning: false,
            gap: None,
            snapshot_backoff: halt::SnapshotBackoff::default(),
            unconfirmed_resumes: 0,
            uncommitted: VecDeque::new(),
            recent_offsets: VecDeque::new(),
            pending_snapshot: None,
            snapshot_seq: 0,
            snapshot_requested: false,
            is_snapshot_scheduled: false,
            snapshot_retry_tick: 0,
            bytes_since_snapshot: 0,
        }
    }

    /// `led_term` is the term in which the member is the leader now, if any.
    pub(super) fn assert_consistent(&self, commit_index: LogIndex, led_term: Option<Term>) {
        assert!(self.verified_index <= commit_index.min(self.applied_index), "{}", self.describe());
        match self.phase {
            ApplyPhase::Leading { term, .. } => assert_eq!(Some(term), led_term, "only a leader is primary"),
            ApplyPhase::Stopping(term) => assert_eq!(Some(term), self.tail_term, "the tail will be verified"),
            ApplyPhase::Following if self.kind != MemberKind::Witness && self.tail_term.is_none() => {
                assert!(self.applied_index <= commit_index, "a replica applies only committed entries")
            }
            ApplyPhase::Halted => assert!(self.gap.is_some(), "a halted member asks for a snapshot"),
            ApplyPhase::Following | ApplyPhase::Loading { .. } => {}
        }
    }

    pub(crate) fn describe(&self) -> String {
        format!("{:?} at {}, verified to {}", self.phase, self.applied_index, self.verified_index)
    }

    /// Returns true if the state machine has confirmed that it is serving as primary.
    pub(crate) fn is_primary(&self) -> bool {
        matches!(self.phase, ApplyPhase::Leading { confirmed: true, .. })
    }

    /// Like [`ApplyState::is_primary`], but also true while the confirmation is outstanding.
    pub(super) fn has_been_promoted(&self) -> bool {
        matches!(self.phase, ApplyPhase::Leading { .. })
    }

    /// Returns true if the state machine matches the committed log up to `index`, once it has run its tasks.
    pub(crate) fn has_applied(&self, index: LogIndex) -> bool {
        self.verified_index >= index
    }

    /// Like [`ApplyState::has_applied`], but false unless the data consists of exactly the committed entries.
    pub(super) fn can_read_at(&self, index: LogIndex) -> bool {
        let is_exact = self.phase == ApplyPhase::Following && self.tail_term.is_none() && self.gap.is_none();
        is_exact && self.has_applied(index)
    }

    /// Like [`ApplyState::has_applied`], but false while the entries still wait for the main thread.
    pub(crate) fn has_executed(&self, index: LogIndex) -> bool {
        match self.kind {
            MemberKind::Data => self.readable_index() >= index,
            MemberKind::Meta | MemberKind::Witness => self.has_applied(index),
        }
    }

    /// Returns the last index that was sent to the state machine. On a primary, returns the index of the last
    /// entry, which the state machine has already executed.
    pub(crate) fn sent_index(&self) -> LogIndex {
        self.applied_index
    }

    /// Returns the index up to which reads on this replica reflect the committed log.
    pub(crate) fn readable_index(&self) -> LogIndex {
        if self.phase == ApplyPhase::Following {
            self.executed_index.min(self.verified_index)
        } else {
            LogIndex::ZERO
        }
    }

    /// Returns true if committed entries may have to wait until the state machine has applied earlier ones.
    pub(super) fn is_queue_full(&self, log: &MemberLog, max_queue_bytes: u64) -> bool {
        (self.kind, self.phase) == (MemberKind::Data, ApplyPhase::Following)
            && log.bytes_after(self.executed_index) >= max_queue_bytes
    }

    /// Returns the replication offset after this primary's writes up to `index`. Returns 0 if `index`
    /// precedes all remembered entries, and `None` if this primary has not written anything.
    pub(crate) fn offset_at(&self, index: LogIndex) -> Option<u64> {
        let count = self.recent_offsets.partition_point(|entry| entry.index <= index);
        match count.checked_sub(1) {
            Some(last) => Some(self.recent_offsets[last].end_offset),
            None => self.recent_offsets.front().map(|_| 0),
        }
    }

    pub(crate) fn demote_to_witness(&mut self) {
        self.kind = MemberKind::Witness;
        self.gap = None;
        self.phase = ApplyPhase::Following;
    }

    /// Returns true if the state machine cannot serve now: it is loading a snapshot, has halted, or has not
    /// yet confirmed `ApplyTask::StepDown`.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.phase, ApplyPhase::Loading { .. } | ApplyPhase::Stopping(_) | ApplyPhase::Halted)
    }

    pub(super) fn is_saving_snapshot(&self) -> bool {
        self.snapshot_requested || self.pending_snapshot.is_some()
    }

    pub(crate) fn step_down(&mut self, out: &mut GroupReady) {
        if let ApplyPhase::Leading { term, .. } = self.phase {
            self.phase = ApplyPhase::Stopping(term);
            self.tail_term = Some(term);
            out.apply_tasks.push(ApplyTask::StepDown(term));
        }
        self.is_resigning = false;
        self.uncommitted.clear();
        self.abandon_snapshot();
    }

    /// In any other phase, a snapshot is about to replace the data anyway.
    fn on_diverged(&mut self, diverged_term: Term) {
        if let ApplyPhase::Leading { term, .. } | ApplyPhase::Stopping(term) = self.phase
            && term == diverged_term
        {
            self.diverged = true;
            self.is_resigning = self.has_been_promoted();
        }
    }

    /// Returns true if this leader's state machine has diverged, and all its entries are committed.
    pub(super) fn must_resign(&self) -> bool {
        self.is_resigning && self.uncommitted.is_empty()
    }

    fn abandon_snapshot(&mut self) {
        self.pending_snapshot = None;
        self.snapshot_requested = false;
    }

    fn set_position(&mut self, index: LogIndex) {
        self.executed_index = index;
        self.applied_index = index;
        self.verified_index = index;
    }

    /// Requests that the primary pause execution. Returns false if the state machine is not serving.
    pub(crate) fn pause(&mut self, out: &mut GroupReady) -> bool {
        let ApplyPhase::Leading { term, confirmed: true } = self.phase else { return false };
        out.apply_tasks.push(ApplyTask::Pause(term));
        true
    }

    /// Resumes execution after [`ApplyState::pause`].
    pub(crate) fn resume(&mut self, out: &mut GroupReady) {
        if let ApplyPhase::Leading { term, .. } = self.phase {
            self.unconfirmed_resumes += 1;
            out.apply_tasks.push(ApplyTask::BecomePrimary(term));
        }
    }

    /// Makes the state machine load the leader's snapshot, which ends at `index`. The load starts after the
    /// WAL batch `wait_for_ready` is written.
    pub(crate) fn install_snapshot(&mut self, index: LogIndex, wait_for_ready: u64) {
        self.abandon_snapshot();
        self.bytes_since_snapshot = 0;
        match self.kind {
            MemberKind::Data | MemberKind::Meta => self.schedule_load(Some(wait_for_ready)),
            MemberKind::Witness => {
                self.applied_index = index;
                self.verified_index = index;
            }
        }
    }

    fn schedule_load(&mut self, wait_for_ready: Option<u64>) {
        assert!(!self.is_primary(), "a primary steps down before it loads a snapshot");
        // If this interrupts `Stopping`, the `SteppedDown` result still arrives and is ignored.
        self.phase = ApplyPhase::Loading { wait_for_ready, task_sent: false };
        self.tail_term = None;
        self.diverged = false;
        if self.gap.take().is_some() {
            self.abandon_snapshot();
        }
    }

    /// Unblocks a pending snapshot load once its WAL batch is written.
    pub(crate) fn on_persisted(&mut self, ready_number: u64) {
        if let ApplyPhase::Loading { wait_for_ready, .. } = &mut self.phase
            && wait_for_ready.is_some_and(|awaited| ready_number >= awaited)
        {
            *wait_for_ready = None;
        }
    }

    fn maybe_send_load_task(&mut self, snapshot: &Arc<GroupSnapshot>, out: &mut GroupReady) {
        if let ApplyPhase::Loading { wait_for_ready: None, task_sent } = &mut self.phase
            && !*task_sent
        {
            *task_sent = true;
            self.bytes_since_snapshot = 0;
            self.set_position(snapshot.last_included.index);
            out.apply_tasks.push(ApplyTask::LoadSnapshot(Arc::clone(snapshot)));
        }
    }

    /// Checks a former primary's tail against newly committed entries. Returns false on a conflict. Comparing
    /// terms is enough, by the Log Matching Property (Raft paper, section 5.3).
    fn verify_tail(&mut self, log: &MemberLog, commit_index: LogIndex) -> bool {
        while self.verified_index < commit_index.min(self.applied_index) {
            let next = self.verified_index + 1;
            if self.tail_term.is_some() && log.term_of(next) != self.tail_term {
                return false;
            }
            self.verified_index = next;
        }
        if self.verified_index == self.applied_index {
            self.tail_term = None;
        }
        true
    }

    /// Sends the committed entries after `applied_index` to the state machine, and stops once its queue holds
    /// `max_queue_bytes`. The remaining entries wait in the log, where their payloads can be moved from the
    /// heap to memory-mapped WAL files.
    fn send_committed(
        &mut self,
        log: &MemberLog,
        commit_index: LogIndex,
        max_queue_bytes: u64,
        out: &mut GroupReady,
    ) {
        let unexecuted_bytes = log.bytes_after(self.executed_index);
        // The metadata group applies its tasks at once, on this thread.
        let is_meta = self.kind == MemberKind::Meta;
        let can_send_after = |index: LogIndex| {
            let queued_bytes = unexecuted_bytes.saturating_sub(log.bytes_after(index));
            index < commit_index && (is_meta || queued_bytes < max_queue_bytes)
        };
        let (mut payloads, mut bytes) = (Vec::new(), 0);
        while can_send_after(self.applied_index) {
            let entry = log.entry(self.applied_index + 1).expect("unapplied entries are never compacted");
            self.applied_index = self.applied_index + 1;
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                bytes += entry.data.len();
                payloads.push(Payload { index: self.applied_index, data: entry.data });
            }
            if bytes >= MAX_APPLY_BATCH_BYTES || !can_send_after(self.applied_index) {
                self.bytes_since_snapshot += bytes as u64;
                out.apply_tasks.push(ApplyTask::Apply {
                    payloads: std::mem::take(&mut payloads),
                    last_index: self.applied_index,
                });
                bytes = 0;
            }
        }
        self.verified_index = self.applied_index;
    }
}

impl RaftGroup {
    /// Handles a report from the state machine.
    pub(crate) fn on_apply_result(&mut self, result: ApplyResult, out: &mut GroupReady) {
        match result {
            ApplyResult::ProposeWrites { term, commands, end_offset } => {
                self.propose_executed(term, commands, end_offset, out)
            }
            ApplyResult::Applied(index) => {
                // Ignore the report while a snapshot loads, because the report refers to the data that the
                // snapshot replaces.
                if !matches!(self.apply_state.phase, ApplyPhase::Loading { .. }) {
                    self.apply_state.executed_index = index;
                }
            }
            ApplyResult::Halted { index, .. } => self.halt(index),
            ApplyResult::Skipped(index) => _ = self.record_gap(index),
            ApplyResult::RetryRequested if self.halted_index().is_some() => self.reload_state_machine(),
            ApplyResult::RetryRequested => {}
            ApplyResult::Diverged(term) => self.apply_state.on_diverged(term),
            ApplyResult::BecamePrimary(result_term) => {
                if let ApplyPhase::Leading { term, confirmed } = &mut self.apply_state.phase
                    && *term == result_term
                {
                    *confirmed = true;
                    self.apply_state.unconfirmed_resumes =
                        self.apply_state.unconfirmed_resumes.saturating_sub(1);
                    self.accept_gap();
                }
            }
            ApplyResult::Paused(_) if self.apply_state.unconfirmed_resumes > 0 => {}
            ApplyResult::Paused(term) => self.on_paused(term, out),
            ApplyResult::SteppedDown(term) => {
                if self.apply_state.phase == ApplyPhase::Stopping(term) {
                    self.apply_state.phase = ApplyPhase::Following;
                    self.apply_state.executed_index = self.apply_state.applied_index;
                    if std::mem::take(&mut self.apply_state.diverged)
                        && self.rules.is_enabled(SafetyRule::UndoUncommitted)
                    {
                        self.apply_state.schedule_load(None);
                    }
                }
            }
            ApplyResult::SnapshotLoaded => {
                if matches!(self.apply_state.phase, ApplyPhase::Loading { task_sent: true, .. }) {
                    self.apply_state.phase = ApplyPhase::Following;
                }
            }
            ApplyResult::SnapshotStarted { seq, source } => {
                if seq == self.apply_state.snapshot_seq && self.apply_state.snapshot_requested {
                    self.on_snapshot_started(source);
                }
            }
            ApplyResult::SnapshotFinished { seq, data } => {
                if seq != self.apply_state.snapshot_seq
                    || !std::mem::take(&mut self.apply_state.snapshot_requested)
                {
                    return;
                }
                if data.is_none() {
                    self.apply_state.pending_snapshot = None;
                    self.apply_state.snapshot_retry_tick = self.ticks + SNAPSHOT_RETRY_TICKS;
                } else if let Some((_, saved)) = &mut self.apply_state.pending_snapshot {
                    *saved = data;
                }
            }
        }
    }

    /// Returns true if a snapshot with this `data` is about to become the log's current snapshot. Such a
    /// snapshot either waits for its last entry to be committed, or has just arrived from the leader.
    pub(crate) fn is_snapshot_pending(&self, data: &Bytes) -> bool {
        let saved = self.apply_state.pending_snapshot.as_ref().and_then(|(_, saved)| saved.as_ref());
        let received = self.raft.raft.raft_log.unstable.snapshot.as_ref().map(|snapshot| &snapshot.data);
        [saved, received].contains(&Some(data))
    }

    /// Forces the state machine to reload the newest snapshot.
    pub(crate) fn reload_state_machine(&mut self) {
        self.apply_state.schedule_load(None);
    }

    /// Loads the newest snapshot instead of the one with this `data`, whose file is gone. Returns false if
    /// there is no newer snapshot, or if the state machine was already told to serve.
    #[must_use]
    pub(crate) fn replace_missing_snapshot(&mut self, data: &Bytes) -> bool {
        let wait_for_ready = match self.apply_state.phase {
            _ if self.log().snapshot.data == data => return false,
            ApplyPhase::Leading { .. } | ApplyPhase::Stopping(_) => return false,
            ApplyPhase::Loading { wait_for_ready, .. } => wait_for_ready,
            ApplyPhase::Following | ApplyPhase::Halted => None,
        };
        self.apply_state.schedule_load(wait_for_ready);
        true
    }

    /// Proposes an entry in the metadata group, where entries take effect only after commit. Returns false if
    /// this member is not the leader or `raft` dropped the proposal.
    pub(crate) fn propose(&mut self, payload: &[u8]) -> bool {
        self.kind == MemberKind::Meta
            && self.is_leader()
            && (self.is_unapplied(payload) || self.raft.propose(Vec::new(), payload.to_vec()).is_ok())
    }

    /// Returns true if the log already has this proposal. Its sender repeats it until it is applied, and on a
    /// slow disk the fsyncs of the copies would delay everything else.
    fn is_unapplied(&self, payload: &[u8]) -> bool {
        let log = &self.raft.raft.raft_log;
        let entries = log.entries(self.applied_index.0 + 1, None, raft::GetEntriesContext::empty(false));
        entries.is_ok_and(|entries| entries.iter().any(|entry| entry.data == payload))
    }

    /// Appends a log entry for writes that the primary has already executed. If that is impossible, marks the
    /// state machine as diverged.
    fn propose_executed(&mut self, term: Term, commands: Bytes, end_offset: u64, out: &mut GroupReady) {
        let is_primary =
            matches!(self.apply_state.phase, ApplyPhase::Leading { term: led, .. } if led == term);
        if !is_primary || !self.is_leader() || self.term() != term {
            self.apply_state.diverged = true;
            return;
        }
        let (length, is_barrier) = (commands.len(), commands.ends_with(super::FSYNC_BARRIER));
        let mut message = Message { from: self.id.0, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.entries.push(Entry { data: commands, ..Entry::default() });
        if length > MAX_ENTRY_BYTES || self.raft.raft.step(message).is_err() {
            // The writes were executed but have no entry. Step down, which reloads the state machine.
            self.apply_state.diverged = true;
            return self.step_down(out);
        }
        if is_barrier {
            self.record_barrier(end_offset);
        }
        let (index, committed) = (self.last_index(), self.commit_index());
        self.leader_state.as_mut().expect("this member is the leader").notices.on_announced(committed);
        self.apply_state.applied_index = index;
        self.apply_state.uncommitted.push_back(EntryOffset { index, end_offset });
        if self.apply_state.recent_offsets.len() == MAX_TRACKED_OFFSETS {
            self.apply_state.recent_offsets.pop_front();
        }
        self.apply_state.recent_offsets.push_back(EntryOffset { index, end_offset });
        self.apply_state.bytes_since_snapshot += length as u64;
    }

    /// Issues the tasks that bring the state machine up to date with the log.
    pub(super) fn drive_state_machine(&mut self, out: &mut GroupReady) {
        if self.kind == MemberKind::Witness {
            return;
        }
        let commit_index = self.commit_index();
        match self.apply_state.phase {
            ApplyPhase::Leading { .. } => {
                // A primary executes every entry before appending it.
                self.apply_state.applied_index = self.last_index();
                self.apply_state.verified_index = commit_index;
                let (replicated, mut end_offset) = (self.replicated_index(), None);
                while self.apply_state.uncommitted.front().is_some_and(|entry| entry.index <= replicated) {
                    end_offset = self.apply_state.uncommitted.pop_front().map(|entry| entry.end_offset);
                }
                out.apply_tasks.extend(end_offset.map(ApplyTask::Committed));
            }
            ApplyPhase::Following => {
                let had_tail = self.apply_state.tail_term.is_some();
                let tail_matches = self.apply_state.verify_tail(&self.raft.store().log, commit_index);
                if !tail_matches && self.rules.is_enabled(SafetyRule::UndoUncommitted) {
                    self.apply_state.schedule_load(None);
                } else if self.apply_state.applied_index < commit_index {
                    self.apply_committed(out);
                } else if had_tail && self.apply_state.tail_term.is_none() {
                    // The former primary's tail is now verified. Send an empty task, which gives the state
                    // machine its position in the log. Without a position, it cannot take a snapshot. The
                    // next committed entry would also supply the position, but waiting for that entry could
                    // deadlock. Another member may have lost its log and be waiting for a snapshot from this
                    // member, and the entry may be unable to commit without that other member.
                    let last_index = self.apply_state.applied_index;
                    out.apply_tasks.push(ApplyTask::Apply { payloads: Vec::new(), last_index });
                }
                self.maybe_become_primary(out);
            }
            ApplyPhase::Loading { .. } | ApplyPhase::Stopping(_) | ApplyPhase::Halted => {}
        }
        self.apply_state.maybe_send_load_task(&self.raft.store().log.snapshot, out);
    }

    /// Sends the committed entries to the state machine, unless they can wait and be sent with later entries.
    fn apply_committed(&mut self, out: &mut GroupReady) {
        if !self.can_defer_apply() {
            let (commit_index, max_bytes) = (self.commit_index(), self.config.max_apply_queue_bytes);
            self.apply_state.last_apply_tick = self.ticks;
            self.apply_state.send_committed(&self.raft.store().log, commit_index, max_bytes, out);
        }
    }

    /// Returns true if the committed entries can wait for a larger batch, at most until the next tick.
    fn can_defer_apply(&self) -> bool {
        let sent = self.apply_state.applied_index;
        !self.is_observed(self.id)
            && self.log().bytes_after(sent) < UNOBSERVED_APPLY_BYTES
            && self.kind == MemberKind::Data
            && !self.is_leader()
            && self.apply_state.last_apply_tick == self.ticks
            && !self.notices.is_awaited_after(sent)
            && self.reads.response().is_none_or(|response| response.index <= sent)
    }

    /// Promotes a new leader to primary once its first entry is committed and all earlier entries are applied
    /// (Raft paper, section 8).
    fn maybe_become_primary(&mut self, out: &mut GroupReady) {
        let Some(leader_state) = &self.leader_state else { return };
        let up_to_date = self.replicated_index() >= leader_state.first_index
            && self.apply_state.applied_index >= leader_state.first_index
            && self.apply_state.tail_term.is_none();
        if self.kind == MemberKind::Data
            && !self.is_caretaker
            // `raft` drops writes during a transfer.
            && !self.is_transferring()
            && !self.should_yield_to_better_member()
            && self.apply_state.phase == ApplyPhase::Following
            && (up_to_date || !self.rules.is_enabled(SafetyRule::ApplyBeforeServing))
        {
            self.apply_state.phase = ApplyPhase::Leading { term: leader_state.term, confirmed: false };
            self.apply_state.unconfirmed_resumes = 0;
            self.apply_state.uncommitted.clear();
            self.apply_state.recent_offsets.clear();
            out.apply_tasks.push(ApplyTask::BecomePrimary(leader_state.term));
        }
    }

    // ---- snapshots ----

    /// Makes a snapshot due for a reason that only the state machine knows, unless one is in progress.
    pub(crate) fn schedule_snapshot(&mut self) {
        self.apply_state.is_snapshot_scheduled = !self.apply_state.is_saving_snapshot();
    }

    /// Requests a snapshot if a follower needs one or the log has grown past the threshold (Raft paper,
    /// section 7).
    pub(super) fn maybe_snapshot(&mut self, out: &mut GroupReady) {
        self.maybe_adopt_snapshot(out);
        let entries = self.apply_state.verified_index.entries_since(self.log().snapshot.last_included.index);
        let needed = self.raft.store().snapshot_needed.get()
            || self.apply_state.is_snapshot_scheduled
            || self.is_snapshot_due(LogSize { bytes: self.apply_state.bytes_since_snapshot, entries })
            || self.needs_snapshot_for_erasure()
            || self.needs_snapshot_for_space();
        // Do not start another snapshot while the previous one waits for its last entry to be committed. If
        // the group has no quorum, the new snapshot would have to wait too.
        let can_start = matches!(self.apply_state.phase, ApplyPhase::Following | ApplyPhase::Leading { .. })
            && self.apply_state.gap.is_none()
            && self.apply_state.pending_snapshot.is_none();
        let can_start = can_start && self.ticks >= self.apply_state.snapshot_retry_tick;
        if needed
            && can_start
            && !self.apply_state.snapshot_requested
            && self.kind != MemberKind::Witness
            && self.apply_state.tail_term.is_none()
        {
            self.apply_state.snapshot_requested = true;
            self.apply_state.is_snapshot_scheduled = false;
            self.raft.store().snapshot_needed.set(false);
            self.apply_state.snapshot_seq += 1;
            out.apply_tasks.push(ApplyTask::SaveSnapshot(self.apply_state.snapshot_seq));
        }
    }

    fn on_snapshot_started(&mut self, source: SnapshotSource) {
        let index = match source {
            SnapshotSource::Applied(index) => Some(index),
            SnapshotSource::Primary(term) => match self.apply_state.phase {
                ApplyPhase::Leading { term: current_term, .. } if current_term == term => {
                    Some(self.last_index())
                }
                _ => None,
            },
        };
        let log_id = index.and_then(|index| Some(LogId { term: self.log_term(index)?, index }));
        self.apply_state.pending_snapshot = log_id.map(|log_id| (log_id, None));
    }

    fn log_term(&self, index: LogIndex) -> Option<Term> {
        self.raft.raft.raft_log.term(index.0).ok().filter(|term| *term > 0).map(Term)
    }

    /// Makes a finished snapshot the log's current snapshot, and compacts the log. A primary's snapshot may
    /// contain uncommitted writes, so nothing happens until the snapshot's last entry is committed.
    fn maybe_adopt_snapshot(&mut self, out: &mut GroupReady) {
        let commit_index = self.commit_index().min(self.applied_index);
        let skip_commit_check = !self.rules.is_enabled(SafetyRule::SnapshotAfterCommit);
        let Some((last_included, Some(_))) = &self.apply_state.pending_snapshot else { return };
        if last_included.index > commit_index && !skip_commit_check {
            return;
        }
        let Some((last_included, Some(data))) = self.apply_state.pending_snapshot.take() else { return };
        let current = self.log().snapshot.last_included.index;
        let replaces_corrupt = last_included.index == current && self.raft.store().is_snapshot_corrupt;
        if last_included.index <= current && !replaces_corrupt {
            return;
        }
        let conf_state = if self.rules.is_enabled(SafetyRule::SnapshotMembership) {
            self.membership.at_index(last_included.index)
        } else {
            self.membership.current()
        };
        let snapshot = Arc::new(GroupSnapshot { last_included, conf_state: conf_state.clone(), data });
        self.apply_state.bytes_since_snapshot = 0;
        // Clear `snapshot_needed`, which indicates that a follower is waiting for a snapshot. The flag may
        // have been set while this snapshot was being written. If the follower cannot use this snapshot,
        // `raft` will request another one.
        self.raft.store().snapshot_needed.set(false);
        let compact_index = self.first_retained_index(last_included.index) - 1;
        if self.apply_state.gap.is_some() {
            self.apply_state.schedule_load(None);
            self.apply_state.maybe_send_load_task(&snapshot, out);
        }
        self.compact(compact_index.min(self.apply_state.verified_index), snapshot, out);
    }
}
