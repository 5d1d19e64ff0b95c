//! A member's in-memory Raft log, with its snapshot and hard state. The `raft` crate reads the log through
//! [`RaftStorage`]. Each change is described by a [`WalBatch`], which the WAL persists.

mod chunk;
mod entries;

use super::message::RaftMessage;
use crate::ids::{LogIndex, MemberId, Term};
use crate::timing::Timing;
use bytes::Bytes;
pub use chunk::Chunk;
pub(crate) use chunk::EntryLocation;
use entries::Entries;
pub(crate) use entries::OFFLOAD_BATCH_ENTRIES;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot as RaftSnapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::Cell;
use std::sync::Arc;

/// Maximum payload of one entry, just under the maximum size of a node-to-node message.
pub const MAX_ENTRY_BYTES: usize = (1 << 30) - (1 << 20);

/// A read of the log returns at most one entry per this many bytes of its size limit. A small entry is
/// several times larger in memory than in a message, and a leader reads a follower's whole window at once.
const READ_BYTES_PER_ENTRY: u64 = 1024;
/// Any size limit allows this many entries, if they fit.
const MIN_READ_ENTRIES: u64 = 16;

/// The term and index of a log entry. The derived order is Raft's "more up to date" comparison (Raft paper,
/// section 5.4.1), so the order of the fields matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId {
    pub(crate) term: Term,
    /// The position of the entry in the log.
    pub index: LogIndex,
}

impl LogId {
    pub(crate) fn of(entry: &Entry) -> LogId {
        LogId { term: Term(entry.term), index: LogIndex(entry.index) }
    }
}

/// A Raft snapshot, which replaces the log up to and including `last_included` (Raft paper, section 7).
#[derive(Clone, Debug, Default)]
pub struct GroupSnapshot {
    /// The last entry whose effect the snapshot contains.
    pub last_included: LogId,
    /// The membership as of `last_included`.
    pub(crate) conf_state: ConfState,
    /// Opaque to Raft. In the metadata group, this is the encoded topology. In a shard, this is the path of
    /// an RDB file. Empty for a witness and for a new shard.
    pub data: Bytes,
}

/// The Raft state of one member: hard state, newest snapshot and the entries that have not been compacted.
#[derive(Clone, Debug, Default)]
pub struct MemberLog {
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// The last compacted entry. May be older than the snapshot.
    pub(crate) base: LogId,
    /// The entries after `base`.
    entries: Entries,
    /// The newest snapshot.
    pub snapshot: Arc<GroupSnapshot>,
    /// Entries that this member acknowledged may be missing from the end of the log.
    pub lost_tail: bool,
    /// The whole log was discarded as corrupt and has not been refetched completely. Implies `lost_tail`.
    pub(crate) was_discarded: bool,
    /// No promise to a leader that is still running is longer than this election timeout.
    pub(crate) promise: Timing,
}

/// One update of a member's persistent state. Batches must be written in the order in which they are
/// produced.
#[derive(Clone, Debug, Default)]
pub struct WalBatch {
    /// The number to report on completion, from `raft::Ready::number`. `None` if no `Ready` produced this
    /// batch.
    pub ready_number: Option<u64>,
    /// Term and vote must be durable before `messages` are sent. The commit index may be persisted later.
    pub hard_state: Option<HardState>,
    /// Entries to append. Existing entries at or after the index of the first new entry are overwritten.
    pub entries: Vec<Entry>,
    /// A snapshot from the leader that replaces the whole log.
    pub install_snapshot: Option<Arc<GroupSnapshot>>,
    /// Entries to copy from another WAL. They follow `install_snapshot`, and precede `entries`.
    pub copied_chunks: Vec<Chunk>,
    /// A new local snapshot. The batch does not wait for it, but it must be durable before entries are
    /// deleted. Report that to `on_snapshot_durable`.
    pub snapshot: Option<Arc<GroupSnapshot>>,
    /// Entries up to this index may be deleted.
    pub compact_index: LogIndex,
    /// The entry at `compact_index`, if no file may keep that entry or an earlier one. The `snapshot` of a
    /// data member is then not new.
    pub last_erased: Option<LogId>,
    /// A new value for the lost-tail flag, persisted immediately. The log must be fsynced before the flag is
    /// cleared.
    pub lost_tail: Option<bool>,
    /// A new limit for the promises on which leases rest, persisted immediately.
    pub promise: Option<Timing>,
    /// The log and the commit index must be fsynced before the batch counts as written.
    pub must_sync: bool,
    /// Messages to send after the batch is written.
    pub messages: Vec<RaftMessage>,
}

impl WalBatch {
    /// Returns true if the batch stores nothing and holds up no message, as after a heartbeat.
    pub fn is_empty(&self) -> bool {
        self.hard_state.is_none() && self.entries.is_empty() && self.is_plain_append()
    }

    /// Returns true if the batch stores only entries and a hard state, and holds up no message or fsync.
    pub fn is_plain_append(&self) -> bool {
        self.messages.is_empty() && self.is_quick()
    }

    /// Returns true if the batch stores nothing but entries and a hard state, and demands no fsync.
    pub(crate) fn is_quick(&self) -> bool {
        matches!(
            self,
            WalBatch {
                ready_number: Some(_),
                hard_state: _,
                entries: _,
                install_snapshot: None,
                copied_chunks: _,
                snapshot: None,
                compact_index: _,
                last_erased: _,
                lost_tail: None,
                promise: None,
                must_sync: false,
                messages: _,
            }
        )
    }
}

impl MemberLog {
    /// Creates the initial log of a new group with these voters: an empty snapshot at term 1, index 1.
    pub(crate) fn bootstrap(voters: &[MemberId]) -> MemberLog {
        let conf_state = ConfState { voters: voters.iter().map(|id| id.0).collect(), ..ConfState::default() };
        let last_included = LogId { term: Term(1), index: LogIndex(1) };
        let mut log = MemberLog::default();
        log.install_snapshot(Arc::new(GroupSnapshot { last_included, conf_state, data: Bytes::new() }));
        log.hard_state.term = last_included.term.0;
        log.hard_state.commit = last_included.index.0;
        log
    }

    /// Copies this log for a forced takeover, with `member` as the only voter. Configuration changes become
    /// no-ops, and all entries count as committed, even those that the old group never committed.
    /// The copy keeps the old member's segments mapped until it is compacted.
    pub(crate) fn fork_for_takeover(&self, member: MemberId) -> MemberLog {
        let (old, conf_state) =
            (&self.snapshot, ConfState { voters: vec![member.0], ..ConfState::default() });
        let mut log = MemberLog::default();
        log.install_snapshot(Arc::new(GroupSnapshot {
            last_included: old.last_included,
            conf_state,
            data: old.data.clone(),
        }));
        log.entries = self.entries.without_conf_changes();
        log.entries.remove_before(old.last_included.index + 1);
        log.hard_state.term = self.hard_state.term;
        log.hard_state.commit = log.last_id().index.0;
        log
    }

    /// Iterates over the commands of the entries after the snapshot, including the uncommitted entries.
    pub fn payloads(&self) -> impl Iterator<Item = Bytes> {
        let first = self.snapshot.last_included.index.0 + 1;
        let later = (first..).map_while(|index| self.entry(LogIndex(index)));
        let normal = later.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
        normal.map(|entry| entry.data).filter(|data| !data.is_empty())
    }

    /// Returns a batch that replaces a member's persistent state with this log.
    pub(crate) fn to_wal_batch(&self) -> WalBatch {
        WalBatch {
            hard_state: Some(self.hard_state.clone()),
            copied_chunks: self.entries.chunks().cloned().collect(),
            entries: self.entries.recent().cloned().collect(),
            install_snapshot: Some(Arc::clone(&self.snapshot)),
            lost_tail: self.lost_tail.then_some(true),
            promise: Some(self.promise),
            must_sync: true,
            ..WalBatch::default()
        }
    }

    /// Returns the heap memory that the log's owner must enter in the ledger.
    pub(crate) fn list_bytes(&self) -> usize {
        self.entries.list_bytes()
    }

    /// Returns the size of the entries that are not offloaded.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.entries.recent().map(entries::entry_size).sum()
    }

    /// Replaces entries on the heap with their locations in the WAL. Skips entries that were compacted or
    /// overwritten since they were written.
    pub(crate) fn offload(&mut self, chunks: Vec<Chunk>) {
        for chunk in chunks {
            self.entries.offload(chunk);
        }
    }

    pub(crate) fn is_offloaded(&self, index: LogIndex) -> bool {
        self.entries.is_offloaded(index)
    }

    /// Returns the total size of the entries after `index`, including offloaded ones.
    pub(crate) fn bytes_after(&self, index: LogIndex) -> u64 {
        self.entries.bytes_from(index + 1)
    }

    /// Returns the lowest index such that the entries from there through `last` fit in `max_bytes`.
    pub(crate) fn first_index_within(&self, last: LogIndex, max_bytes: u64) -> LogIndex {
        let end = last.min(self.last_id().index) + 1;
        self.entries.first_index_within(end, max_bytes).unwrap_or(self.base.index + 1)
    }

    /// Returns the ID of the last entry, or `base` if there are no entries.
    pub(crate) fn last_id(&self) -> LogId {
        self.entries.last_id().unwrap_or(self.base)
    }

    /// Returns the term at `index`, or `None` if the index is before `base` or after the last entry.
    pub(crate) fn term_of(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entries.term_of(index)
    }

    /// Returns the entry at `index`, or `None` if it was compacted or does not exist.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<Entry> {
        self.entries.get(index)
    }

    /// Appends `entries`, and overwrites any existing entries at or after the index of the first new entry.
    /// Does nothing if that index is in the compacted part of the log.
    ///
    /// # Panics
    /// Panics if the entries would leave a gap.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        if entries.first().is_some_and(|first| self.prepare_append(LogIndex(first.index))) {
            for entry in entries {
                self.entries.push(entry.clone());
            }
        }
    }

    /// Like [`MemberLog::append`], for an entry that replay has found in `records`, and that stays there.
    pub(crate) fn append_record(&mut self, records: &Bytes, entry: &EntryLocation) {
        if self.prepare_append(entry.log_id.index) {
            self.entries.push_record(records, entry);
        }
    }

    /// Makes the log end before `index`. Returns false if that index is compacted.
    fn prepare_append(&mut self, index: LogIndex) -> bool {
        if index <= self.base.index {
            return false;
        }
        let end = self.last_id().index + 1;
        assert!(index <= end, "appended entries must not leave a gap");
        if index < end {
            self.entries.remove_from(index);
        }
        true
    }

    /// Replaces the whole log with a snapshot.
    pub(crate) fn install_snapshot(&mut self, snapshot: Arc<GroupSnapshot>) {
        self.base = snapshot.last_included;
        self.entries = Entries::default();
        self.snapshot = snapshot;
    }

    /// Discards the entries up to `index`, which becomes the new `base`.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        if index <= self.base.index || index > self.last_id().index {
            return;
        }
        let term = self.term_of(index).expect("the index is within the log");
        self.entries.remove_before(index + 1);
        self.base = LogId { term, index };
    }

    /// Applies a batch to this log. The result is the same as writing the batch to the WAL and replaying the
    /// WAL.
    pub fn apply_batch(&mut self, batch: &WalBatch) {
        if let Some(snapshot) = &batch.install_snapshot {
            self.install_snapshot(Arc::clone(snapshot));
        }
        for chunk in &batch.copied_chunks {
            self.entries.push_chunk(chunk.clone());
        }
        self.append(&batch.entries);
        self.lost_tail = batch.lost_tail.unwrap_or(self.lost_tail);
        self.was_discarded &= self.lost_tail;
        self.promise = batch.promise.unwrap_or(self.promise);
        if let Some(hard_state) = &batch.hard_state {
            self.hard_state = hard_state.clone();
        }
        if let Some(snapshot) =
            batch.snapshot.as_ref().filter(|s| s.last_included.index >= self.snapshot.last_included.index)
        {
            self.snapshot = Arc::clone(snapshot);
        }
        self.compact(batch.compact_index.min(self.snapshot.last_included.index));
    }

    /// Restores the log's invariants after a restart. Discards all entries if the log ends before the
    /// snapshot's index or conflicts with the snapshot. Clamps the commit index to the log.
    pub fn recover(&mut self) {
        let snapshot = Arc::clone(&self.snapshot);
        let matches_snapshot =
            self.term_of(snapshot.last_included.index).is_none_or(|term| term == snapshot.last_included.term);
        if self.last_id().index < snapshot.last_included.index || !matches_snapshot {
            self.install_snapshot(snapshot);
        }
        // The WAL stores a batch's term after its entries, and a crash can come between the two.
        if self.hard_state.term < self.last_id().term.0 {
            (self.hard_state.term, self.hard_state.vote) = (self.last_id().term.0, raft::INVALID_ID);
        }
        let min_commit = self.snapshot.last_included.index.max(self.base.index);
        self.hard_state.commit = LogIndex(self.hard_state.commit).max(min_commit).min(self.last_id().index).0;
    }
}

/// The role that a member's state machine has in its Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberKind {
    /// A shard member that holds the data. As primary, it executes commands before they are committed.
    #[default]
    Data,
    /// A member of the metadata group. Applies only committed entries, even as leader, as in standard Raft.
    Meta,
    /// A shard member that votes and stores the log but has no data. With a witness, a shard with two data
    /// members survives the loss of either one (compare Raft dissertation, section 11.7.2).
    Witness,
}

/// Implements `raft::Storage` on top of a [`MemberLog`].
pub(crate) struct RaftStorage {
    pub(crate) log: MemberLog,
    pub(crate) kind: MemberKind,
    /// The file of the current snapshot cannot be read, so the snapshot must not be sent.
    pub(crate) is_snapshot_corrupt: bool,
    /// A follower needs a snapshot, but the current snapshot cannot be sent to that follower.
    pub(crate) snapshot_needed: Cell<bool>,
}

impl RaftStorage {
    pub(crate) fn new(log: MemberLog, kind: MemberKind) -> RaftStorage {
        RaftStorage { log, kind, is_snapshot_corrupt: false, snapshot_needed: Cell::new(false) }
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.log.hard_state.clone(), self.log.snapshot.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.log.base.index.0 {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.log.last_id().index.0 + 1, "requested entries must exist");
        // Stop at the limit, because the range may have millions of entries. The first entry is returned even
        // if it exceeds the limit.
        let (max_bytes, mut bytes) = (max_size.into().unwrap_or(u64::MAX), 0);
        let count = (high - low).min((max_bytes / READ_BYTES_PER_ENTRY).max(MIN_READ_ENTRIES));
        let mut entries = Vec::new();
        for entry in (low..low + count).map_while(|index| self.log.entry(LogIndex(index))) {
            bytes += u64::from(protobuf::Message::compute_size(&entry));
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let index = LogIndex(index);
        if index < self.log.base.index {
            return Err(StorageError::Compacted.into());
        }
        self.log.term_of(index).map(|term| term.0).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.base.index.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_id().index.0)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<RaftSnapshot> {
        let snapshot = &self.log.snapshot;
        let (conf_state, index) = (&snapshot.conf_state, snapshot.last_included.index);
        // `raft` ignores a snapshot whose membership does not include the receiver.
        let id_lists = [&conf_state.voters, &conf_state.learners, &conf_state.voters_outgoing];
        let includes_receiver = id_lists.iter().any(|ids| ids.contains(&to));
        let is_old = index < LogIndex(request_index) || index < self.log.base.index;
        // Never send a witness's snapshot, which has no data. Check for empty data as well as the member's
        // kind: after a restart, a member that was demoted to witness is loaded as a data member again, but
        // its snapshot may have no data.
        let is_empty = self.kind == MemberKind::Witness || (snapshot.data.is_empty() && index > LogIndex(1));
        if is_empty || is_old || self.is_snapshot_corrupt || !includes_receiver {
            self.snapshot_needed.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let mut raft_snapshot = RaftSnapshot { data: snapshot.data.clone(), ..RaftSnapshot::default() };
        let metadata = raft_snapshot.mut_metadata();
        metadata.index = index.0;
        metadata.term = snapshot.last_included.term.0;
        metadata.set_conf_state(conf_state.clone());
        Ok(raft_snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_without_data_is_not_sent_to_followers() {
        let mut log = MemberLog::bootstrap(&[MemberId(1), MemberId(2)]);
        let can_send =
            |log: &MemberLog| RaftStorage::new(log.clone(), MemberKind::Data).snapshot(0, 2).is_ok();
        assert!(can_send(&log), "the initial snapshot is legitimately empty");
        let conf_state = log.snapshot.conf_state.clone();
        for data in ["", "saved-1.rdb"] {
            let last_included = LogId { term: Term(1), index: LogIndex(9) };
            log.install_snapshot(Arc::new(GroupSnapshot {
                last_included,
                conf_state: conf_state.clone(),
                data: data.into(),
            }));
            assert_eq!(can_send(&log), !data.is_empty());
        }
    }

    #[test]
    fn append_of_small_entries_takes_less_memory_than_its_size_limit() {
        const MAX_BYTES: usize = 128 << 10;
        let mut log = MemberLog::bootstrap(&[MemberId(1)]);
        log.append(&(2..9_000).map(|index| Entry { index, ..Entry::default() }).collect::<Vec<_>>());
        let storage = RaftStorage::new(log, MemberKind::Data);
        let read =
            |limit| storage.entries(2, 9_000, limit, GetEntriesContext::empty(false)).expect("entries");
        assert!(read(Some(MAX_BYTES as u64)).capacity() * size_of::<Entry>() < MAX_BYTES / 4);
        assert_eq!(read(None).len(), 8_998);
    }

    #[test]
    fn first_index_within_respects_byte_limit() {
        let mut log = MemberLog::bootstrap(&[MemberId(1)]);
        let entry = |index: u64, bytes: u64| Entry {
            index,
            data: vec![0; bytes as usize].into(),
            ..Entry::default()
        };
        let size_at =
            |log: &MemberLog, index: u64| log.entry(LogIndex(index)).as_ref().map_or(0, entries::entry_size);
        let (mut next, mut compacted) = (2, 1);
        for round in 0..200 {
            // Overwrite some of the last entries, and occasionally compact.
            next = (next - round % 4).max(compacted + 1);
            log.append(&[entry(next, 37 * round % 500), entry(next + 1, 0)]);
            next += 2;
            if round % 9 == 0 {
                compacted = (next - 4).max(compacted);
                log.compact(LogIndex(compacted));
            }
            let all = compacted + 1..next;
            assert_eq!(log.heap_bytes(), all.clone().map(|index| size_at(&log, index)).sum::<u64>());
            for (last, limit) in [(next - 1, 0), (next - 1, 700), (next - 3, 300), (next + 9, u64::MAX)] {
                let first = log.first_index_within(LogIndex(last), limit).0;
                let last = last.min(next - 1);
                let sum = |from: u64| (from..=last).map(|index| size_at(&log, index)).sum::<u64>();
                assert!(sum(first) <= limit && (first == compacted + 1 || sum(first - 1) > limit));
            }
        }
    }
}
