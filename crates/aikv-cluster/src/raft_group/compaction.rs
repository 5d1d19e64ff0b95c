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
        let compact_index = index.min(self.reported_applied_index());
        self.raft.mut_store().is_snapshot_corrupt = false;
        let log = &mut self.raft.mut_store().log;
        log.snapshot = Arc::clone(&snapshot);
        log.compact(compact_index);
        self.membership.compact(snapshot.last_included.index);
        self.stagger_next_snapshot();
        out.wal_batches.push(WalBatch { snapshot: Some(snapshot), compact_index, ..WalBatch::default() });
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
        let min_needed = self.raft.raft.prs().iter().filter_map(next_needed).min();
        let limit =
            self.log().first_index_within(index, self.config.max_witness_log_bytes.max(self.snapshot_bytes));
        min_needed.filter(|_| self.is_leader()).map_or(baseline, |first| baseline.min(first.max(limit)))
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
        if index <= self.log().base.index + MIN_COMPACTION_ENTRIES || applied != self.applied_index {
            return;
        }
        let Some(term) = self.log().term_of(applied) else { return };
        let last_included = LogId { term, index: applied };
        let snapshot = GroupSnapshot {
            last_included,
            conf_state: self.membership.current().clone(),
            data: bytes::Bytes::new(),
        };
        self.compact(index, Arc::new(snapshot), out);
    }
}
