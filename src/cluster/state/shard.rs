//! This node's role in its shard, and its progress in the shard's Raft log.

use aikv_cluster::ids::{LogIndex, MemberId, Term};
use aikv_cluster::raft_group::{ApplyTask, SnapshotSource};
use aikv_db::propagation::{ReplOffset, SinkId};
use aikv_sys::clock::MonoMs;
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardRole {
    /// Applies committed entries from the shard's Raft log.
    Replica,
    /// Serves clients as the primary.
    Primary { term: Term },
    /// Primary with clients paused while leadership is transferred.
    Transferring { term: Term, is_pause_reported: bool },
}

/// The main thread's view of this node's membership in the data group, which is the shard's Raft group.
pub struct ShardState {
    member_id: MemberId,
    role: ShardRole,
    has_uncommitted_writes: bool,
    /// The primary stepped down before its last writes were committed, and it is still unknown whether they
    /// will commit.
    has_unresolved_writes: bool,
    pending_promotion: Option<Term>,
    leaderless_since: Option<MonoMs>,
    sink: Option<SinkId>,
    term_start_offset: ReplOffset,
    /// Where the replication stream must end for as long as a leadership transfer lasts.
    sealed_offset: Option<ReplOffset>,
    /// Apply tasks from the Raft thread. Tasks queue up while data is loading or a busy script is suspended.
    apply_queue: VecDeque<ApplyTask>,
    /// The last snapshot could not be loaded, so no task may run before the next one arrives.
    is_snapshot_missing: bool,
    /// Index of the last applied Raft entry. `None` if the data has changed by other means since then.
    applied_index: Option<LogIndex>,
    /// The commit index at the last load of a snapshot, which can be older than the data that it replaced.
    replay_end: Option<LogIndex>,
    /// The entry that could not be applied. The keyspace may contain a part of it.
    halted_index: Option<LogIndex>,
    /// The keyspace contains a part of a transaction or script that is being undone.
    has_partial_unit: bool,
    /// A client has blocked in WAIT or WAITAOF during this iteration.
    has_new_replica_wait: bool,
}

impl ShardState {
    /// Creates the state of a replica that has applied nothing yet.
    pub(super) fn new(member_id: MemberId) -> ShardState {
        ShardState {
            member_id,
            role: ShardRole::Replica,
            has_uncommitted_writes: false,
            has_unresolved_writes: false,
            pending_promotion: None,
            leaderless_since: None,
            sink: None,
            term_start_offset: ReplOffset(0),
            sealed_offset: None,
            apply_queue: VecDeque::new(),
            is_snapshot_missing: false,
            applied_index: None,
            replay_end: None,
            halted_index: None,
            has_partial_unit: false,
            has_new_replica_wait: false,
        }
    }

    /// Returns this node's Raft ID in its data group. The keyspace holds the data of the member with this ID.
    pub fn member_id(&self) -> MemberId {
        self.member_id
    }

    /// Switches to a new member ID after this node has moved to another shard. Drops the queued apply tasks,
    /// because they belong to the old shard.
    pub(crate) fn switch_member(&mut self, member_id: MemberId) {
        assert_ne!(self.member_id, member_id, "the queued tasks belong to another member");
        self.member_id = member_id;
        self.applied_index = None;
        self.replay_end = None;
        self.apply_queue.clear();
    }

    // ---- role ----

    /// Returns true if this node serves as primary. Returns false during a leadership transfer.
    #[inline]
    pub(crate) fn is_primary(&self) -> bool {
        matches!(self.role, ShardRole::Primary { .. })
    }

    /// Returns the term in which this node is primary, including during a leadership transfer. Returns
    /// `None` on a replica.
    #[inline]
    pub fn term(&self) -> Option<Term> {
        match self.role {
            ShardRole::Primary { term } | ShardRole::Transferring { term, .. } => Some(term),
            ShardRole::Replica => None,
        }
    }

    pub(super) fn begin_promotion(&mut self, term: Term) {
        assert_eq!(self.role, ShardRole::Replica, "a primary steps down before its next term");
        self.pending_promotion = Some(term);
    }

    pub(super) fn promotion_term(&self) -> Option<Term> {
        self.pending_promotion
    }

    pub(super) fn end_promotion(&mut self) {
        assert!(self.is_promotion_pending(), "a promotion has begun");
        self.pending_promotion = None;
    }

    pub(crate) fn is_promotion_pending(&self) -> bool {
        self.pending_promotion.is_some()
    }

    /// Prepares a new term as primary. Writes from `offset` on reach the Raft log through `sink`.
    pub(crate) fn begin_term(&mut self, sink: SinkId, offset: ReplOffset) {
        assert!(self.sink.is_none(), "the previous term has ended");
        assert!(!self.is_halted(), "a primary has applied every committed entry");
        self.sink = Some(sink);
        self.term_start_offset = offset;
        self.applied_index = None;
    }

    /// Starts serving as primary, after [`ShardState::begin_term`] or after a failed leadership transfer.
    pub(crate) fn become_primary(&mut self, term: Term) {
        assert!(self.term().is_none_or(|own| own == term), "{:?} cannot serve in term {term}", self.role);
        assert!(!self.is_promotion_pending(), "the topology has recorded this primary");
        self.role = ShardRole::Primary { term };
        self.sealed_offset = None;
        self.leaderless_since = None;
        self.has_uncommitted_writes = false;
        self.has_unresolved_writes = false;
    }

    /// Stops serving while leadership is transferred.
    pub(crate) fn begin_transfer(&mut self, term: Term) {
        assert_eq!(self.role, ShardRole::Primary { term }, "only a serving primary pauses");
        self.role = ShardRole::Transferring { term, is_pause_reported: false };
    }

    /// Records that the last record of a leadership transfer ends at `offset`. Raft could drop a later entry,
    /// after which this node would reload its dataset.
    pub(crate) fn seal_log(&mut self, offset: ReplOffset) {
        self.sealed_offset = Some(offset);
    }

    pub(crate) fn can_log_reach(&self, offset: ReplOffset) -> bool {
        self.sealed_offset.is_none_or(|sealed| offset <= sealed)
    }

    /// During a leadership transfer, the first call returns the term, so that the caller reports the client
    /// pause only once. All other calls return `None`.
    pub(crate) fn take_unreported_pause(&mut self) -> Option<Term> {
        let ShardRole::Transferring { term, is_pause_reported } = &mut self.role else { return None };
        (!std::mem::replace(is_pause_reported, true)).then_some(*term)
    }

    /// Returns true during a leadership transfer, once the clients' pause has been reported.
    pub(crate) fn is_pause_reported(&self) -> bool {
        matches!(self.role, ShardRole::Transferring { is_pause_reported: true, .. })
    }

    /// Becomes a replica. On a former primary, returns the sink, which the caller must close.
    pub(crate) fn step_down(&mut self) -> Option<SinkId> {
        assert!(self.sink.is_none() || self.term().is_some(), "only a primary feeds the Raft log");
        self.has_uncommitted_writes |= self.term().is_some();
        self.pending_promotion = None;
        self.leaderless_since = None;
        self.role = ShardRole::Replica;
        self.sink.take()
    }

    /// Returns the replication stream sink that feeds the shard's Raft log. Only a primary has one.
    #[inline]
    pub fn sink(&self) -> Option<SinkId> {
        self.sink
    }

    /// Returns the replication offset at which this node became primary.
    pub(crate) fn term_start_offset(&self) -> ReplOffset {
        self.term_start_offset
    }

    /// Returns true if the keyspace equals a prefix of the committed log, as replica reads require. A former
    /// primary may hold writes that its shard never committed, and a halted node a part of an entry.
    #[inline]
    pub(crate) fn has_committed_state(&self) -> bool {
        !self.has_uncommitted_writes && !self.is_halted()
    }

    /// Lets a primary that has handed over serve replica reads before it has applied an entry.
    pub(crate) fn mark_writes_committed(&mut self) {
        assert_eq!(self.role, ShardRole::Replica, "this node has stepped down");
        self.has_uncommitted_writes = false;
    }

    pub(crate) fn mark_unresolved_writes(&mut self) {
        assert_eq!(self.role, ShardRole::Replica, "this node has stepped down");
        self.has_unresolved_writes = true;
    }

    /// Returns true if this node stepped down before its last writes were committed, and those writes may
    /// still be undone. Commands such as KEYS and FUNCTION LIST are then rejected, because they name no key
    /// and so cannot be redirected.
    pub(crate) fn has_unresolved_writes(&self) -> bool {
        self.has_unresolved_writes
    }

    /// Returns true if the keyspace may hold writes that never commit, or a part of an entry. Unlike
    /// [`ShardState::has_committed_state`], this is not affected by a planned leader change.
    pub(crate) fn may_have_wrong_data(&self) -> bool {
        self.has_unresolved_writes || self.is_halted()
    }

    /// Records that a client has blocked until replicas have applied its writes.
    pub(crate) fn record_replica_wait(&mut self) {
        self.has_new_replica_wait = true;
    }

    pub(super) fn take_new_replica_wait(&mut self) -> bool {
        std::mem::take(&mut self.has_new_replica_wait)
    }

    // ---- elections ----

    /// Records that a request found the shard without a primary. Returns the time at which the first such
    /// request arrived.
    pub(crate) fn mark_leaderless(&mut self, now: MonoMs) -> MonoMs {
        *self.leaderless_since.get_or_insert(now)
    }

    /// Returns the time at which a request first found the shard without a primary.
    pub(crate) fn leaderless_since(&self) -> Option<MonoMs> {
        self.leaderless_since
    }

    pub(super) fn clear_leaderless(&mut self) {
        self.leaderless_since = None;
    }

    // ---- applying the log ----

    pub(crate) fn push_apply_task(&mut self, task: ApplyTask) {
        if let ApplyTask::LoadSnapshot(_) = task {
            // Drop the queued entries and snapshots, because the new snapshot supersedes them. The file of an
            // older snapshot may already have been deleted.
            self.apply_queue
                .retain(|old| !matches!(old, ApplyTask::LoadSnapshot(_) | ApplyTask::Apply { .. }));
            self.is_snapshot_missing = false;
        }
        self.apply_queue.push_back(task);
    }

    pub(crate) fn pop_apply_task(&mut self) -> Option<ApplyTask> {
        let task = self.apply_queue.pop_front_if(|_| !self.is_snapshot_missing)?;
        if let ApplyTask::Apply { last_index, .. } = task {
            assert!(self.applied_index <= Some(last_index), "entries are applied in order");
        }
        Some(task)
    }

    /// Stops the apply tasks until the next snapshot, because they continue one that was not loaded.
    pub(crate) fn wait_for_next_snapshot(&mut self) {
        self.is_snapshot_missing = true;
    }

    /// Records that the keyspace reflects the log up to `index`. Any writes that this node made as a primary
    /// have by now been committed, or undone by loading a snapshot.
    pub(crate) fn record_applied(&mut self, index: LogIndex) {
        assert!(!self.is_halted(), "no entry is applied onto partly changed data");
        assert_eq!(self.role, ShardRole::Replica, "a primary applies no entries");
        self.applied_index = Some(index);
        self.has_uncommitted_writes = false;
        self.has_unresolved_writes = false;
    }

    /// Records that the snapshot at `index` replaces the keyspace, which is the only end of a halt.
    pub(crate) fn record_snapshot_load(&mut self, index: LogIndex, commit_index: LogIndex) {
        self.halted_index = None;
        self.has_partial_unit = false;
        self.replay_end = Some(commit_index);
        self.record_applied(index);
    }

    /// Returns true while the node may be passing through states that it has had before.
    pub(crate) fn is_replaying(&self) -> bool {
        self.applied_index.zip(self.replay_end).is_some_and(|(applied, end)| applied < end)
    }

    pub(crate) fn halt(&mut self, index: LogIndex) {
        self.halted_index = Some(index);
    }

    /// Returns the committed entry that this node could not apply.
    pub fn halted_index(&self) -> Option<LogIndex> {
        self.halted_index
    }

    /// Halts this node, because its keyspace has writes that will never reach the log.
    pub(crate) fn mark_partial_unit(&mut self) {
        self.has_partial_unit = true;
    }

    pub(crate) fn has_partial_unit(&self) -> bool {
        self.has_partial_unit
    }

    /// Returns true if the keyspace is unusable until a snapshot has replaced it.
    #[inline]
    pub(crate) fn is_halted(&self) -> bool {
        self.halted_index.is_some() || self.has_partial_unit
    }

    /// Returns the index of the last applied entry, or `None` if this node has executed writes since then.
    pub(crate) fn applied_index(&self) -> Option<LogIndex> {
        self.applied_index
    }

    /// Returns the log position that a snapshot of the keyspace would have, or `None` if it is unknown.
    pub(crate) fn snapshot_source(&self) -> Option<SnapshotSource> {
        let source =
            self.term().map(SnapshotSource::Primary).or(self.applied_index.map(SnapshotSource::Applied));
        source.filter(|_| !self.is_halted())
    }
}
