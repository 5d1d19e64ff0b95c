//! Propagation of writes. Every write is encoded as a RESP command and appended once to the [`ReplStream`],
//! in which each byte has a replication offset. The AOF, each replica and the shard's Raft group are *sinks*:
//! each sink reads the same bytes at its own pace and acknowledges how durably it has stored them.
//!
//! A write passes through these steps:
//!
//! 1. [`ReplStream::propagate`] encodes the command while its execution unit runs. An execution unit is a
//!    single command, a transaction or a script.
//! 2. [`ReplStream::flush_pending`] appends the unit's commands to the stream when the unit ends.
//! 3. Sinks consume the bytes with [`ReplStream::read_chunk`] and report progress with [`ReplStream::ack`].
//! 4. The reply is sent once [`ReplStream::durable_offset`] has reached the end of the write.
//!
//! Submodules: `pending` holds the commands of the running unit, `backlog` stores the bytes, `durability`
//! tracks the guarantee that each range of offsets must meet, and `dependencies` finds the writes that a
//! reply depends on, with the table in `unsynced_keys`.

mod backlog;
mod dependencies;
mod durability;
mod pending;
#[cfg(test)]
mod tests;
mod unsynced_keys;

use crate::command::Propagate;
use crate::command::table::Command;
use crate::keyspace::change_log::ChangeLog;
use crate::resp::{Args, OwnedArgs};
pub use aikv_collections::append_block::BlockSlice;
use backlog::ReplBuffer;
pub use dependencies::OtherReads;
use dependencies::{Dependencies, UnitKind};
use durability::PolicyHistory;
pub use durability::{Durability, DurabilityPolicy};
pub use pending::{Atomicity, CommandCount};
use pending::{MAX_RETAINED_CAPACITY, PendingCommands};
use std::collections::VecDeque;
use std::ops::{Add, AddAssign, Sub};

/// A replication offset: the number of stream bytes before a given point (`master_repl_offset` in Redis).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplOffset(pub u64);

impl ReplOffset {
    /// An offset past every real one.
    pub const MAX: ReplOffset = ReplOffset(u64::MAX);
}

impl Add<u64> for ReplOffset {
    type Output = ReplOffset;

    fn add(self, bytes: u64) -> ReplOffset {
        ReplOffset(self.0.saturating_add(bytes))
    }
}

impl AddAssign<u64> for ReplOffset {
    fn add_assign(&mut self, bytes: u64) {
        self.0 += bytes;
    }
}

impl Sub for ReplOffset {
    type Output = u64;

    fn sub(self, before: ReplOffset) -> u64 {
        self.0 - before.0
    }
}

/// A replication ID: 40 hex digits that identify one history of writes.
pub type ReplId = String;

/// How far before the retained part of the stream a replica may start reading, if the bytes are still in
/// memory. The retained part consists of the bytes that a sink or the backlog still needs.
const BACKLOG_SLACK_BYTES: u64 = 64 * 1024;

/// A replica can resume after this many changes of the replication ID, such as the terms of a cluster.
const MAX_EARLIER_IDS: usize = 16;

/// The current and previous replication IDs. An offset is meaningful only together with an ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplIds {
    /// The current ID (`master_replid`).
    pub replid: ReplId,
    /// The previous ID (`master_replid2`), and the offset up to which both histories are identical.
    pub previous: Option<(ReplId, ReplOffset)>,
}

/// The kind of consumer that reads the replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkKind {
    /// The local AOF.
    Aof,
    /// A replica. The stream keeps all bytes that a replica has not read yet, without a limit. `replica_cron`
    /// enforces the output buffer limit.
    Replica,
    /// The shard's Raft group, which acknowledges bytes once a quorum has committed them.
    RaftGroup,
}

/// Identifies a sink registered with [`ReplStream::add_sink`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SinkId(u64);

/// Progress of one consumer of the stream. Invariant: `fsynced <= written <= read_offset`.
struct Sink {
    id: SinkId,
    kind: SinkKind,
    read_offset: ReplOffset,
    written: ReplOffset,
    fsynced: ReplOffset,
}

impl Sink {
    /// Returns the offset up to which this sink has stored the stream with the given durability.
    fn stored_offset(&self, durability: Durability) -> ReplOffset {
        if durability == Durability::Fsynced { self.fsynced } else { self.written }
    }
}

/// A sink's report of its progress, passed to [`ReplStream::ack`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkAck {
    /// The sink has written or received everything before this offset.
    Written(ReplOffset),
    /// The sink has fsynced everything before this offset.
    Fsynced(ReplOffset),
    /// The sink has stopped reading and is removed.
    Closed,
}

/// A contiguous range of the replication stream, shared with the buffer instead of copied.
#[derive(Clone, Debug)]
pub struct StreamChunk {
    /// RESP commands. The range need not end at a command boundary.
    pub bytes: BlockSlice,
    /// True if an execution unit is known to end here, so that an AOF annotation may follow.
    pub ends_unit: bool,
}

/// The stream of propagated commands that feeds the AOF, the replicas and the Raft log.
#[derive(Default)]
pub struct ReplStream {
    pending: PendingCommands,
    buffer: ReplBuffer,
    repl_ids: ReplIds,
    /// The IDs before `repl_ids.previous`, newest first, each with the offset at which it ended.
    older_ids: VecDeque<(ReplId, ReplOffset)>,
    sinks: Vec<Sink>,
    last_sink_id: u64,
    /// Size of the backlog retained for partial resyncs; 0 disables the backlog.
    backlog_bytes: u64,
    /// A larger size for an active backlog. The difference does not count toward `maxmemory`.
    extended_backlog_bytes: u64,
    /// The database selected at the end of the stream.
    selected_db: usize,
    /// True if the stream is forwarded from a primary. A forwarded stream must not be changed, so no `SELECT`
    /// can be inserted for a new reader.
    forwarding: bool,
    /// Incremented each time the replication IDs are set.
    id_changes: u64,
    /// True if another server may know the current replication ID.
    replid_shared: bool,
    skipped_writes: u64,
    policies: PolicyHistory,
    dependencies: Dependencies,
    /// The offset up to which writes are durable. A reply may be sent if it depends on no later offset.
    durable_offset: ReplOffset,
    /// True if each reply must be held until the offset that it depends on is durable.
    holding_replies: bool,
    /// True while the fsync thread has a batch to write to the AOF. The event loop normally writes the AOF
    /// before it sends replies. Until the batch is done, the event loop cannot write the AOF, so replies are
    /// held.
    aof_write_deferred: bool,
}

// ---- appending commands ----

impl ReplStream {
    /// Queues a command for propagation. If `changes` holds deletions caused by expiry or eviction, they are
    /// queued immediately before the command.
    #[inline]
    pub fn propagate(
        &mut self,
        changes: &mut ChangeLog,
        db: usize,
        command: &Command,
        args: Args<'_>,
        how: Propagate,
    ) {
        self.pending.propagate(changes, db, command, args, how);
    }

    /// Queues a command that no client executed, as `DEBUG REPLICATE` does.
    pub fn also_propagate(&mut self, db: usize, args: OwnedArgs) {
        self.pending.kind = UnitKind::ChangesDefinitions;
        self.pending.push(db, args.as_args());
    }

    /// Returns the size of the commands that the running execution unit has queued.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.pending.bytes()
    }

    /// Counts the commands of [`ReplStream::queued_bytes`].
    #[inline]
    pub fn queued_count(&self) -> CommandCount {
        self.pending.count
    }

    /// Returns the unused capacity of the buffer for [`ReplStream::queued_bytes`].
    #[inline]
    pub fn spare_queue_bytes(&self) -> usize {
        self.pending.spare_bytes()
    }

    /// Returns true if the running execution unit has queued no commands.
    #[inline]
    pub fn is_pending_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Ends an execution unit: appends its queued commands, and any later keyspace deletions, to the stream.
    /// Returns the new end offset. Without a sink or a backlog, the commands are discarded and the offset
    /// does not advance.
    pub fn flush_pending(&mut self, changes: &mut ChangeLog, atomicity: Atomicity) -> ReplOffset {
        let kind = self.pending.flush(changes, atomicity, |bytes, db| {
            if !self.sinks.is_empty() || self.backlog_bytes > 0 {
                if bytes.len() > MAX_RETAINED_CAPACITY {
                    self.buffer.adopt(bytes.edit(std::mem::take));
                } else {
                    self.buffer.append(bytes);
                }
                self.selected_db = db;
            }
        });
        if let Some(kind) = kind {
            self.on_unit_appended(kind, changes);
        }
        self.buffer.end()
    }

    /// Ends an execution unit that will be undone, and appends nothing to the stream.
    pub fn discard_pending(&mut self, changes: &mut ChangeLog) {
        self.pending.discard(changes);
    }

    /// Appends complete execution units received from the primary, byte for byte. `db` is the database
    /// selected after them. Returns the new end offset.
    pub fn forward(&mut self, bytes: &[u8], db: usize) -> ReplOffset {
        assert!(self.pending.is_empty(), "a replica must not propagate commands of its own");
        if bytes.len() > MAX_RETAINED_CAPACITY && !self.has_sinks() {
            // Nothing would read the copy.
            self.buffer.restart_at(self.buffer.end() + bytes.len() as u64);
        } else {
            self.buffer.append(bytes);
        }
        self.selected_db = db;
        self.forwarding = true;
        self.dependencies.on_strict_bytes(self.buffer.end());
        self.buffer.end()
    }

    /// Appends a command that changes no data, such as `PING` or `REPLCONF GETACK`. The command advances the
    /// offset like any other.
    pub fn append_control_command(&mut self, args: &[&[u8]]) {
        let mut bytes = Vec::new();
        crate::resp::push_request(&mut bytes, args.iter().copied());
        self.buffer.append(&bytes);
        self.dependencies.on_strict_bytes(self.buffer.end());
    }

    /// Returns the database selected at the end of the stream.
    pub fn selected_db(&self) -> usize {
        self.selected_db
    }

    /// Returns true if the stream is forwarded from a primary. In that case, no `SELECT` can be inserted for
    /// a new reader.
    pub fn is_forwarding(&self) -> bool {
        self.forwarding
    }

    /// Forces a `SELECT` before the next command, so that a new reader can start there.
    pub fn reset_selected_db(&mut self) {
        self.pending.selected_db = None;
    }

    /// Switches to new replication IDs at the given offset. If the offset is the current end, the buffered
    /// bytes remain available for partial resyncs. Otherwise they are discarded and all sinks move to the
    /// offset.
    pub fn set_repl_ids(&mut self, repl_ids: ReplIds, offset: ReplOffset) {
        let end = self.buffer.end();
        self.id_changes += 1;
        self.forwarding = false;
        self.replid_shared = false;
        self.repl_ids = repl_ids;
        self.older_ids.clear();
        if offset != end {
            self.restart_at(offset);
        }
        self.pending.selected_db = None;
        self.update_durable_offset();
    }

    /// Continues the stream under a new ID. The earlier ones stay valid up to their last offsets.
    pub fn push_repl_id(&mut self, replid: ReplId) {
        let (end, mut older_ids) = (self.end_offset(), std::mem::take(&mut self.older_ids));
        if let Some(previous) = self.repl_ids.previous.take() {
            older_ids.push_front(previous);
            older_ids.truncate(MAX_EARLIER_IDS - 1);
        }
        let previous = Some((self.repl_ids.replid.clone(), end));
        self.set_repl_ids(ReplIds { replid, previous }, end);
        self.older_ids = older_ids;
    }

    /// Returns the earlier IDs, each with the offset up to which its history is that of this stream.
    pub fn earlier_ids(&self) -> impl Iterator<Item = &(ReplId, ReplOffset)> {
        self.repl_ids.previous.iter().chain(&self.older_ids)
    }

    /// Switches to an unrelated history, as after a full resync. Discards the buffered bytes even if the
    /// offset is unchanged.
    pub fn reset(&mut self, repl_ids: ReplIds, offset: ReplOffset) {
        self.restart_at(offset);
        self.set_repl_ids(repl_ids, offset);
    }

    fn restart_at(&mut self, offset: ReplOffset) {
        self.buffer.restart_at(offset);
        self.dependencies.restart_at(offset);
        for sink in &mut self.sinks {
            sink.read_offset = offset;
            sink.written = offset;
            sink.fsynced = offset;
        }
        self.policies.abandon_before(offset);
    }

    /// Returns the replication IDs against which PSYNC is checked.
    pub fn repl_ids(&self) -> &ReplIds {
        &self.repl_ids
    }

    /// Returns a counter that changes with every call to [`ReplStream::set_repl_ids`].
    pub fn id_changes(&self) -> u64 {
        self.id_changes
    }

    /// Records that another server knows the current replication ID.
    pub fn mark_shared(&mut self) {
        self.replid_shared = true;
    }

    /// Returns true if another server may know the current or the previous replication ID.
    pub fn is_shared(&self) -> bool {
        self.replid_shared || self.repl_ids.previous.is_some()
    }

    /// Returns the replication ID and offset to send in `PSYNC`. Uses the previous ID if no other server
    /// knows the current ID and nothing has been written under the current ID. Returns `None` if the stream
    /// has neither a sink nor a backlog. Writes are not appended in that state, so the offset may not
    /// describe the dataset.
    pub fn psync_point(&self) -> Option<(ReplId, ReplOffset)> {
        let end = self.end_offset();
        match &self.repl_ids.previous {
            _ if !self.has_sinks() => None,
            Some((id, at)) if *at == end && !self.replid_shared => Some((id.clone(), end)),
            _ => Some((self.repl_ids.replid.clone(), end)),
        }
    }

    /// Returns the number of the primary's writes that this stream has passed, but the dataset lacks.
    pub fn skipped_writes(&self) -> u64 {
        self.skipped_writes
    }

    /// Counts a command or transaction of the primary that is unknown here or has failed.
    pub fn record_skipped_write(&mut self) {
        self.skipped_writes = self.skipped_writes.saturating_add(1);
    }

    /// Replaces the count after the dataset was replaced or has become that of a primary.
    pub fn set_skipped_writes(&mut self, count: u64) {
        self.skipped_writes = count;
    }

    /// Returns the offset after the last command.
    #[inline]
    pub fn end_offset(&self) -> ReplOffset {
        self.buffer.end()
    }

    /// Returns the memory that the stream's buffer uses.
    pub fn memory_bytes(&self) -> usize {
        self.buffer.memory_bytes()
    }

    /// Returns the oldest offset that is still in memory.
    pub fn start_offset(&self) -> ReplOffset {
        self.buffer.start()
    }
}

// ---- sinks and the backlog ----

impl ReplStream {
    /// Removes all sinks, the backlog and the durability policy. Called in a forked script debugging session,
    /// whose writes must not be propagated.
    pub fn detach_sinks(&mut self) {
        self.sinks.clear();
        self.backlog_bytes = 0;
        self.policies = PolicyHistory::default();
        self.update_durable_offset();
    }

    /// Returns true if there is a sink or a backlog. Otherwise commands need not be propagated.
    pub fn has_sinks(&self) -> bool {
        !self.sinks.is_empty() || self.backlog_bytes > 0
    }

    /// Registers a sink that starts reading at `from`, and forces a `SELECT` before the next command. Returns
    /// `None` if that offset is not in memory.
    pub fn add_sink(&mut self, kind: SinkKind, from: ReplOffset) -> Option<SinkId> {
        // An oversized block can keep bytes in memory long after they have left the backlog. A replica may
        // start in those old bytes, but at most `BACKLOG_SLACK_BYTES` before the retained part of the stream.
        let too_old = kind == SinkKind::Replica && from + BACKLOG_SLACK_BYTES < self.retained_from();
        if from < self.start_offset() || from > self.end_offset() || too_old {
            return None;
        }
        self.reset_selected_db();
        self.replid_shared |= kind == SinkKind::Replica;
        self.last_sink_id += 1;
        let id = SinkId(self.last_sink_id);
        // A replica's acknowledged offsets are 0 until it sends `REPLCONF ACK`.
        let acked = if kind == SinkKind::Replica { ReplOffset::default() } else { from };
        self.sinks.push(Sink { id, kind, read_offset: from, written: acked, fsynced: acked });
        self.update_durable_offset();
        Some(id)
    }

    /// Sets the backlog size in bytes (`repl-backlog-size`); 0 disables the backlog.
    pub fn set_backlog_size(&mut self, bytes: u64) {
        self.backlog_bytes = bytes;
        self.buffer.fit_blocks_to_backlog(bytes);
        self.trim();
    }

    /// Makes an active backlog keep at least `bytes`. Returns true if that frees memory.
    pub fn set_extended_backlog_size(&mut self, bytes: u64) -> bool {
        let old_bytes = self.memory_bytes();
        if bytes < std::mem::replace(&mut self.extended_backlog_bytes, bytes) {
            self.trim();
        }
        self.memory_bytes() < old_bytes
    }

    /// Returns the backlog size in bytes, or 0 if there is no backlog.
    pub fn backlog_size(&self) -> u64 {
        if self.backlog_bytes == 0 { 0 } else { self.backlog_bytes.max(self.extended_backlog_bytes) }
    }

    fn sink(&self, id: SinkId) -> &Sink {
        self.sinks.iter().find(|sink| sink.id == id).expect("sink ID must be registered")
    }

    fn sink_mut(&mut self, id: SinkId) -> &mut Sink {
        self.sinks.iter_mut().find(|sink| sink.id == id).expect("sink ID must be registered")
    }

    /// Returns the offset of the next byte that the sink will read.
    pub fn read_offset(&self, id: SinkId) -> ReplOffset {
        self.sink(id).read_offset
    }

    /// Returns the offset up to which the sink has fsynced the stream.
    pub fn fsynced_offset(&self, id: SinkId) -> ReplOffset {
        self.sink(id).fsynced
    }

    /// Returns the offset up to which the sink has written or received the stream.
    pub fn written_offset(&self, id: SinkId) -> ReplOffset {
        self.sink(id).written
    }

    /// Returns the sink's next chunk of at most `max` bytes and advances its read offset. Returns `None` at
    /// the end of the stream.
    pub fn read_chunk(&mut self, id: SinkId, max: usize) -> Option<StreamChunk> {
        let from = self.read_offset(id);
        assert!(from >= self.start_offset(), "unread bytes must be retained");
        let (bytes, ends_unit) = self.buffer.read(from, max)?;
        self.sink_mut(id).read_offset = from + bytes.len() as u64;
        Some(StreamChunk { bytes, ends_unit })
    }

    /// Moves the sink's read offset to the end of the stream without reading.
    pub fn skip_to_end(&mut self, id: SinkId) {
        let end = self.end_offset();
        self.sink_mut(id).read_offset = end;
    }

    /// Frees the blocks that every sink has read and that are outside the backlog.
    pub fn trim(&mut self) {
        let from = self.retained_from();
        self.buffer.trim(from);
        self.buffer.cut_first_block(from, self.oldest_unread());
    }

    /// Returns the bytes before `end` that a replica's sink keeps in memory, and that neither the backlog nor
    /// a sink of another kind needs.
    pub fn held_back_bytes(&self, id: SinkId, end: ReplOffset) -> u64 {
        let others = self.sinks.iter().filter(|sink| sink.kind != SinkKind::Replica);
        let needed_from =
            others.map(|sink| sink.read_offset.0).fold(end.0.saturating_sub(self.backlog_size()), u64::min);
        needed_from.saturating_sub(self.read_offset(id).0)
    }

    /// Returns the oldest offset that a sink or the backlog still needs.
    fn retained_from(&self) -> ReplOffset {
        self.oldest_unread().min(ReplOffset(self.end_offset().0.saturating_sub(self.backlog_size())))
    }

    fn oldest_unread(&self) -> ReplOffset {
        self.sinks.iter().map(|sink| sink.read_offset).min().unwrap_or(self.end_offset())
    }

    /// Records a sink's progress and recomputes the durable offset.
    pub fn ack(&mut self, id: SinkId, ack: SinkAck) {
        match ack {
            SinkAck::Written(offset) => {
                let sink = self.sink_mut(id);
                sink.written = sink.written.max(offset);
            }
            SinkAck::Fsynced(offset) => {
                let sink = self.sink_mut(id);
                sink.written = sink.written.max(offset);
                sink.fsynced = sink.fsynced.max(offset);
            }
            SinkAck::Closed => {
                let Sink { kind, read_offset, .. } = *self.sink(id);
                // Only the bytes that it has read show the Raft group that the data differs from its log.
                debug_assert!(
                    kind != SinkKind::RaftGroup || read_offset == self.end_offset(),
                    "a term ends with unread bytes"
                );
                self.sinks.retain(|sink| sink.id != id);
                if kind != SinkKind::Replica {
                    self.policies.abandon_before(self.buffer.end());
                }
            }
        }
        self.update_durable_offset();
    }
}

// ---- durability of replies ----

impl ReplStream {
    /// Sets the durability that future writes must reach in the local AOF. Earlier writes keep the policy
    /// under which they were made.
    pub fn set_local_durability(&mut self, local: Durability) {
        self.set_policy(DurabilityPolicy { local, ..self.policies.current() });
    }

    /// Sets whether future writes must be committed by a Raft quorum before they are acknowledged.
    pub fn set_quorum_required(&mut self, quorum: bool) {
        self.set_policy(DurabilityPolicy { quorum, ..self.policies.current() });
    }

    fn set_policy(&mut self, policy: DurabilityPolicy) {
        self.policies.set(self.buffer.end(), policy);
        self.update_durable_offset();
    }

    /// Stops waiting for all writes made so far, because their policies can no longer be met. The caller must
    /// disconnect the clients that wait for such a write, instead of replying to them.
    pub fn abandon_pending_writes(&mut self) {
        self.policies.abandon_before(self.buffer.end());
        self.update_durable_offset();
    }

    /// Sets whether the AOF write that normally ends each event-loop iteration is deferred. While `deferred`
    /// is true, replies are held under every policy.
    pub fn set_aof_write_deferred(&mut self, deferred: bool) {
        self.aof_write_deferred = deferred;
        self.update_durable_offset();
    }

    /// Returns the offset up to which the sinks satisfy a policy.
    pub fn satisfied_offset(&self, policy: DurabilityPolicy) -> ReplOffset {
        satisfied_offset(&self.sinks, policy)
    }

    /// Returns the offset up to which held replies may be sent.
    #[inline]
    pub fn durable_offset(&self) -> ReplOffset {
        self.durable_offset
    }

    /// Returns true if each reply must be held until the offset that it depends on is durable.
    #[inline]
    pub fn is_holding_replies(&self) -> bool {
        self.holding_replies
    }

    /// Returns true if writes made under an earlier `appendfsync always` still wait for an fsync.
    pub fn needs_fsync_for_old_policy(&self) -> bool {
        self.policies.needs_fsync_for_old_policy()
    }

    /// Recomputes the durable offset, and whether replies are held, from the sinks and policies.
    fn update_durable_offset(&mut self) {
        let sinks = &self.sinks;
        self.durable_offset = self.policies.durable_offset(|policy| satisfied_offset(sinks, policy));
        // After a switch to a weaker policy, keep holding replies until all earlier writes are durable.
        self.holding_replies = self.policies.should_hold_replies()
            || self.aof_write_deferred
            || (self.holding_replies && self.durable_offset < self.buffer.end());
    }
}

/// Returns the offset up to which `sinks` satisfy every requirement of a policy.
fn satisfied_offset(sinks: &[Sink], policy: DurabilityPolicy) -> ReplOffset {
    let of_kind = |kind: SinkKind| sinks.iter().filter(move |sink| sink.kind == kind);
    let mut offset = ReplOffset::MAX;
    if policy.local != Durability::Memory {
        offset = of_kind(SinkKind::Aof).map(|aof| aof.stored_offset(policy.local)).min().unwrap_or_default();
    }
    if policy.replicas > 0 {
        let mut replica_offsets: Vec<ReplOffset> =
            of_kind(SinkKind::Replica).map(|r| r.stored_offset(policy.on_replicas)).collect();
        replica_offsets.sort_unstable_by(|a, b| b.cmp(a));
        offset = offset.min(replica_offsets.get(policy.replicas as usize - 1).copied().unwrap_or_default());
    }
    if policy.quorum {
        offset =
            offset.min(of_kind(SinkKind::RaftGroup).map(|group| group.fsynced).min().unwrap_or_default());
    }
    offset
}
