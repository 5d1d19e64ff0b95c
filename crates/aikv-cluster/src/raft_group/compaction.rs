//! When a member takes a snapshot, and how much of its log it keeps afterward (Raft paper, section 7).

use super::safety_rules::SafetyRule;
use super::{DiskUsage, GroupReady, GroupSnapshot, LogId, MemberKind, RaftGroup, WalBatch};
use crate::ids::{LogIndex, MemberId};
use raft::eraftpb::Entry;
use raft::{Progress, ProgressState};
use std::sync::Arc;

/// The next snapshot is taken when the log has grown to this multiple of the last snapshot's size. This
/// bounds the extra disk writes. If the dataset keeps its size, snapshots write 0.5 bytes for each byte of
/// log. If every write enlarges the dataset, snapshots write 1.5 bytes for each byte of log.
const LOG_TO_SNAPSHOT_RATIO: u64 = 2;

/// A snapshot comes up to this many percent early.
const MAX_LEAD_PERCENT: u64 = 30;

/// The size of a run of log entries.
#[derive(Clone, Copy)]
pub(super) struct LogSize {
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
}

/// The progress of removing entries from the disk. An ordinary compaction retains some entries, and deletes
/// only whole segments.
#[derive(Default)]
pub(super) struct Erasure {
    /// The entries up to this index must go.
    target: LogIndex,
    /// The WAL has been told to erase the entries up to this index.
    erased: LogIndex,
}

impl RaftGroup {
    /// Returns the amount of log that triggers a snapshot. The snapshot is due when either the number of
    /// bytes or the number of entries is reached.
    ///
    /// Each entry has a header in the WAL and a slot in the index, and takes time to replay, however small
    /// its payload is. The limit on entries bounds these costs. The index stays at about 2% of the snapshot's
    /// size, or 4% of `max_pending_bytes` if that is more.
    pub(super) fn snapshot_interval(&self) -> LogSize {
        let overhead_bytes = (self.snapshot_bytes / 2).max(self.config.max_pending_bytes);
        LogSize {
            bytes: (LOG_TO_SNAPSHOT_RATIO * self.snapshot_bytes).max(self.config.snapshot_threshold_bytes),
            entries: overhead_bytes / size_of::<Entry>() as u64,
        }
    }

    /// The members have the same log, so they would all take each snapshot at the same moment. No quorum
    /// would then be free of that load.
    pub(super) fn stagger_next_snapshot(&mut self) {
        self.snapshot_lead_percent = self.draw_offset(MAX_LEAD_PERCENT);
    }

    /// Returns true if a log of this size after the last snapshot calls for the next one.
    pub(super) fn is_snapshot_due(&self, log: LogSize) -> bool {
        let (interval, early) =
            (self.snapshot_interval(), |size| size - size / 100 * self.snapshot_lead_percent);
        log.bytes >= early(interval.bytes) || log.entries >= early(interval.entries)
    }

    /// Stops sending the snapshot with this `data`, because its file is missing or corrupt. The next follower
    /// that needs a snapshot triggers a new one.
    pub(crate) fn reject_snapshot(&mut self, data: &[u8]) {
        if self.log().snapshot.data == data {
            self.raft.mut_store().is_snapshot_corrupt = true;
        }
    }

    /// Makes `snapshot` the current snapshot and compacts the log up to `index`, but not past the applied
    /// index.
    pub(super) fn compact(&mut self, index: LogIndex, snapshot: Arc<GroupSnapshot>, out: &mut GroupReady) {
        self.raft.mut_store().is_snapshot_corrupt = false;
        self.stagger_next_snapshot();
        out.wal_batches.push(self.compact_log(index, snapshot));
    }

    fn compact_log(&mut self, index: LogIndex, snapshot: Arc<GroupSnapshot>) -> WalBatch {
        let compact_index = index.min(self.reported_applied_index());
        let log = &mut self.raft.mut_store().log;
        log.snapshot = Arc::clone(&snapshot);
        log.compact(compact_index);
        self.membership.compact(snapshot.last_included.index);
        WalBatch { snapshot: Some(snapshot), compact_index, ..WalBatch::default() }
    }

    /// Returns the first index to retain when a snapshot covers the log up to `index`.
    ///
    /// Some entries are usually kept for members that lag slightly. A leader also keeps the entries that
    /// reachable members still need. In particular, while a snapshot is being transferred, the leader keeps
    /// the entries that follow that snapshot. Otherwise the receiver would need another snapshot right away.
    /// The entries kept for reachable members are limited to the size of a snapshot or
    /// `max_witness_log_bytes`, whichever is larger.
    pub(super) fn first_retained_index(&self, index: LogIndex) -> LogIndex {
        let retained = if self.disk_usage() == DiskUsage::Normal { self.config.retained_entries } else { 0 };
        let baseline = index.saturating_sub(retained) + 1;
        let baseline =
            baseline.max(self.log().first_index_within(index, self.config.snapshot_threshold_bytes / 2));
        let limit =
            self.log().first_index_within(index, self.config.max_witness_log_bytes.max(self.snapshot_bytes));
        self.first_needed_index().map_or(baseline, |first| baseline.min(first.max(limit)))
    }

    /// Returns the first entry that this leader has yet to deliver to a reachable member.
    fn first_needed_index(&self) -> Option<LogIndex> {
        let since = self.ticks.saturating_sub(self.election_ticks());
        let next_needed = |(id, progress): (&u64, &Progress)| {
            let id = MemberId(*id);
            let is_reachable = id != self.id && self.membership.last_seen_tick(id) >= since;
            let next = match progress.state {
                ProgressState::Snapshot => progress.pending_snapshot + 1,
                ProgressState::Probe => progress.next_idx,
                ProgressState::Replicate => progress.matched + 1,
            };
            is_reachable.then_some(LogIndex(next))
        };
        self.raft.raft.prs().iter().filter_map(next_needed).min().filter(|_| self.is_leader())
    }

    /// A witness must not use up the reserve of its node. On a full disk, the witness therefore keeps less
    /// log, provided that a data member leads and thus has another copy.
    fn witness_log_limit_bytes(&self) -> u64 {
        let has_primary = || self.live_leader_id().is_some_and(|id| self.membership.is_data_voter(id));
        let divisor = if self.disk_usage() == DiskUsage::Full && has_primary() { 4 } else { 1 };
        self.config.max_witness_log_bytes / divisor
    }

    /// Compacts a witness's log. Normally, an entry is removed only if every data member has it in a
    /// snapshot. If the log exceeds `max_witness_log_bytes`, the oldest entries are removed even if a data
    /// member still needs them. A witness's snapshot holds only a log ID and the membership.
    pub(super) fn compact_witness_log(&mut self, out: &mut GroupReady) {
        const MIN_COMPACTION_ENTRIES: u64 = 16;
        if self.kind != MemberKind::Witness {
            return;
        }
        let applied = self.reported_applied_index();
        let index = if self.rules.is_enabled(SafetyRule::WitnessKeepsLog) {
            // Compaction should be infrequent, because each one starts a new WAL segment. A log that exceeds
            // the limit is therefore reduced to seven eighths of the limit.
            let max_bytes = self.witness_log_limit_bytes();
            let keep_bytes = if self.log().bytes_after(LogIndex::ZERO) > max_bytes {
                max_bytes - max_bytes / 8
            } else {
                max_bytes
            };
            // Always keep the newest entries, even if a single entry is larger than the limit.
            let too_old = self.log().first_index_within(applied, keep_bytes).saturating_sub(2);
            (self.first_retained_index(self.min_snapshot_index) - 1).max(too_old).min(applied)
        } else {
            applied
        };
        if index > self.log().base.index + MIN_COMPACTION_ENTRIES
            && let Some(snapshot) = self.witness_snapshot()
        {
            self.compact(index, snapshot, out);
        }
    }

    /// Returns `None` while the WAL has yet to write a committed entry.
    fn witness_snapshot(&self) -> Option<Arc<GroupSnapshot>> {
        let index = Some(self.reported_applied_index()).filter(|index| *index == self.applied_index)?;
        Some(Arc::new(GroupSnapshot {
            last_included: LogId { term: self.log().term_of(index)?, index },
            conf_state: self.membership.current().clone(),
            data: bytes::Bytes::new(),
        }))
    }

    // ---- erasure ----

    /// Removes the entries that the log has now from the disk. A data member takes a snapshot for that. A
    /// witness waits for the snapshots of the data members.
    pub(crate) fn erase_log(&mut self) {
        self.erasure.target = self.last_index();
    }

    /// Like [`RaftGroup::erase_log`], but a data member erases only what its snapshot already covers.
    pub(crate) fn sweep_log(&mut self) {
        if self.kind == MemberKind::Witness {
            return self.erase_log();
        }
        self.erasure.target = self.erasure.target.max(self.log().snapshot.last_included.index);
    }

    pub(crate) fn is_erasing(&self) -> bool {
        self.erasure.erased < self.erasure_target()
    }

    /// A new leader can have shortened the log.
    fn erasure_target(&self) -> LogIndex {
        self.erasure.target.min(self.last_index())
    }

    pub(super) fn needs_snapshot_for_erasure(&self) -> bool {
        let target = self.erasure_target();
        self.log().snapshot.last_included.index < target && self.apply_state.has_applied(target)
    }

    /// Erases the entries that must go, as far as snapshots cover them and no reachable member needs them.
    pub(super) fn advance_erasure(&mut self, out: &mut GroupReady) {
        if !self.is_erasing() {
            return;
        }
        let (covered, snapshot) = if self.kind == MemberKind::Witness {
            (self.min_snapshot_index, self.witness_snapshot())
        } else {
            let snapshot = &self.log().snapshot;
            let index = snapshot.last_included.index;
            (index, self.apply_state.has_applied(index).then(|| Arc::clone(snapshot)))
        };
        let index = self.erasure_target().min(covered).max(self.log().base.index);
        let is_due = self.erasure.erased < index
            && index <= self.reported_applied_index()
            && self.first_needed_index().is_none_or(|first| index < first);
        if let Some(snapshot) = snapshot.filter(|_| is_due) {
            let batch = self.compact_log(index, snapshot);
            self.erasure.erased = index;
            out.wal_batches.push(WalBatch { last_erased: Some(self.log().base), ..batch });
        }
    }
}
