//! This node's role in its shard, and its progress in the shard's Raft log.

use super::data_state::{DataState, DataUse};
use super::primary_term::{EndedTerm, PrimaryTerm};
use crate::cluster::Cluster;
use aikv_cluster::ids::{LogIndex, MemberId, Term};
use aikv_cluster::raft_group::{ApplyTask, SnapshotSource};
use aikv_config::WriteAcks;
use aikv_db::propagation::{ReplOffset, ReplStream, SinkId};
use aikv_sys::clock::MonoMs;
use std::collections::VecDeque;

#[derive(Default)]
enum ShardRole {
    /// Applies committed entries from the shard's Raft log.
    #[default]
    Replica,
    /// Leads the Raft group in this term, and waits until the topology records that.
    Promoting(Term),
    /// Serves clients, unless it is transferring its leadership.
    Primary(Box<PrimaryTerm>),
}

/// The right to change a node's role. A server has one key, in a private field of `server::cluster::role`.
pub(crate) struct RoleKey(());

impl Cluster {
    /// Returns the state of a standalone server, and the one key to the roles of the nodes that it becomes.
    pub(crate) fn with_role_key() -> (Cluster, RoleKey) {
        (Cluster::default(), RoleKey(()))
    }
}

/// The main thread's view of this node's membership in the data group, which is the shard's Raft group.
pub struct ShardState {
    member_id: MemberId,
    role: ShardRole,
    data: DataState,
    leaderless_since: Option<MonoMs>,
    /// Apply tasks from the Raft thread. Tasks queue up while data is loading or a busy script is suspended.
    apply_queue: VecDeque<ApplyTask>,
    /// The last snapshot could not be loaded, so no task may run before the next one arrives.
    is_snapshot_missing: bool,
    /// Index of the last applied Raft entry. `None` if the data has changed by other means since then.
    applied_index: Option<LogIndex>,
    /// The commit index at the last load of a snapshot, which can be older than the data that it replaced.
    replay_end: Option<LogIndex>,
}

impl ShardState {
    /// Creates the state of a replica that has applied nothing yet.
    pub(super) fn new(member_id: MemberId) -> ShardState {
        ShardState {
            member_id,
            role: ShardRole::Replica,
            data: DataState::Committed,
            leaderless_since: None,
            apply_queue: VecDeque::new(),
            is_snapshot_missing: false,
            applied_index: None,
            replay_end: None,
        }
    }

    /// Returns this node's Raft ID in its data group. The keyspace holds the data of the member with this ID.
    pub fn member_id(&self) -> MemberId {
        self.member_id
    }

    // ---- role ----

    /// Returns true if this node serves as primary. Returns false during a leadership transfer.
    #[inline]
    pub(crate) fn is_primary(&self) -> bool {
        self.primary_term().is_some_and(|primary| !primary.is_transferring())
    }

    /// Returns the state of this node's term as primary, which lasts through a leadership transfer.
    #[inline]
    pub(crate) fn primary_term(&self) -> Option<&PrimaryTerm> {
        match &self.role {
            ShardRole::Primary(primary) => Some(primary),
            ShardRole::Replica | ShardRole::Promoting(_) => None,
        }
    }

    #[inline]
    pub(crate) fn primary_term_mut(&mut self) -> Option<&mut PrimaryTerm> {
        match &mut self.role {
            ShardRole::Primary(primary) => Some(primary),
            ShardRole::Replica | ShardRole::Promoting(_) => None,
        }
    }

    /// Returns the number of [`ShardState::primary_term`].
    #[inline]
    pub fn term(&self) -> Option<Term> {
        self.primary_term().map(PrimaryTerm::term)
    }

    /// Returns the sink of [`ShardState::primary_term`].
    pub(crate) fn sink(&self) -> Option<SinkId> {
        self.primary_term().map(PrimaryTerm::sink)
    }

    /// Returns the term in which this node becomes primary once the topology records that.
    pub(crate) fn promotion_term(&self) -> Option<Term> {
        if let ShardRole::Promoting(term) = self.role { Some(term) } else { None }
    }

    // ---- changes of role ----

    /// Switches to a new member ID after this node has moved to another shard. Drops the queued apply tasks,
    /// because they belong to the old shard.
    pub(crate) fn switch_member(&mut self, _: &RoleKey, member_id: MemberId) {
        assert_ne!(self.member_id, member_id, "the queued tasks belong to another member");
        self.member_id = member_id;
        self.applied_index = None;
        self.replay_end = None;
        self.apply_queue.clear();
    }

    pub(crate) fn begin_promotion(&mut self, _: &RoleKey, term: Term) {
        assert!(self.term().is_none(), "a primary steps down before its next term");
        self.role = ShardRole::Promoting(term);
    }

    /// Starts serving as primary. Writes from `offset` on reach the Raft log through `sink`.
    pub(crate) fn begin_term(&mut self, _: &RoleKey, term: Term, sink: SinkId, offset: ReplOffset) {
        assert_eq!(self.promotion_term(), Some(term), "the topology has recorded this primary");
        assert!(!self.is_halted(), "a primary has applied every committed entry");
        self.role = ShardRole::Primary(Box::new(PrimaryTerm::new(term, sink, offset)));
        self.applied_index = None;
        self.leaderless_since = None;
        self.data = DataState::Committed;
    }

    /// Stops serving while leadership is transferred.
    pub(crate) fn begin_transfer(&mut self, _: &RoleKey, term: Term) {
        let primary = self.primary_term_mut().filter(|primary| primary.term() == term);
        primary.expect("only the primary of a term hands it over").begin_transfer();
    }

    /// Serves again after a failed leadership transfer.
    pub(crate) fn cancel_transfer(&mut self, _: &RoleKey) {
        self.primary_term_mut().expect("a transfer fails within its term").cancel_transfer();
        self.leaderless_since = None;
    }

    /// Becomes a replica. Returns `None` unless this node was primary.
    #[must_use]
    pub(crate) fn end_term(
        &mut self,
        _: &RoleKey,
        repl_stream: &ReplStream,
        acks: WriteAcks,
    ) -> Option<EndedTerm> {
        self.leaderless_since = None;
        let ShardRole::Primary(primary) = std::mem::take(&mut self.role) else { return None };
        let is_committed = !primary.has_uncommitted_writes(repl_stream);
        let has_unresolved_writes = acks == WriteAcks::Quorum && !is_committed;
        self.data = match self.data {
            DataState::PartialUnit => DataState::PartialUnit,
            _ if has_unresolved_writes => DataState::Unresolved,
            // A primary that has handed over may serve replica reads before it has applied an entry.
            _ if is_committed && primary.is_pause_reported() => DataState::Committed,
            _ => DataState::AwaitingLog,
        };
        Some(primary.end(has_unresolved_writes))
    }

    // ---- the state of the data ----

    #[inline]
    pub(crate) fn data(&self) -> DataState {
        self.data
    }

    /// Returns true if the keyspace is unusable until a snapshot has replaced it.
    #[inline]
    pub(crate) fn is_halted(&self) -> bool {
        !self.data.allows(DataUse::Maintenance)
    }

    /// Returns the committed entry that this node could not apply.
    pub fn halted_index(&self) -> Option<LogIndex> {
        if let DataState::Halted(index) = self.data { Some(index) } else { None }
    }

    pub(crate) fn halt(&mut self, index: LogIndex) {
        self.data = DataState::Halted(index);
    }

    /// Halts this node, because its keyspace has writes that will never reach the log.
    pub(crate) fn mark_partial_unit(&mut self) {
        self.data = DataState::PartialUnit;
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
        assert!(self.term().is_none(), "a primary applies no entries");
        self.applied_index = Some(index);
        self.data = DataState::Committed;
    }

    /// Records that the snapshot at `index` replaces the keyspace, which is the only end of a halt.
    pub(crate) fn record_snapshot_load(&mut self, index: LogIndex, commit_index: LogIndex) {
        self.data = DataState::Committed;
        self.replay_end = Some(commit_index);
        self.record_applied(index);
    }

    /// Returns true while the node may be passing through states that it has had before.
    pub(crate) fn is_replaying(&self) -> bool {
        self.applied_index.zip(self.replay_end).is_some_and(|(applied, end)| applied < end)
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
