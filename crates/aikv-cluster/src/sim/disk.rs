//! A machine's disk: the real [`Wal`] on simulated files. After each crash, the replayed log is compared with
//! the batches that the WAL had reported as written.

use super::files::{SimFiles, WriteFault};
use crate::ids::LogIndex;
use crate::node_file::DiskIntegrity;
use crate::raft_group::{Chunk, LogId, MemberKind, MemberLog, WalBatch};
use crate::wal::file_system::FileSystem;
use crate::wal::{FsyncPolicy, SnapshotJob, Wal, load_member, snapshot_data_path};
use aikv_sys::util::rng::Rng;
use raft::eraftpb::HardState;
use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

const MEMBER_DIR: &str = "node/member";

#[derive(Default)]
pub(super) struct Disk {
    kind: MemberKind,
    files: Rc<SimFiles>,
    /// `None` while the process is down.
    wal: Option<Wal<Rc<SimFiles>>>,
    rdb_count: u64,
    /// The snapshots that the background thread has yet to store.
    snapshot_jobs: VecDeque<SnapshotJob<Rc<SimFiles>>>,
    /// The index of the last snapshot that the background thread has stored, until the member learns of it.
    pub(super) stored_snapshot: Option<LogIndex>,
    /// The batch during which the process has crashed.
    interrupted: WalBatch,
    /// The log that the completed batches describe.
    pub(super) written: MemberLog,
    /// The commit index at the last fsync. No power loss may remove the entries up to this index.
    pub(super) synced_commit: LogIndex,
    pub(super) queue: VecDeque<WalBatch>,
    pub(super) free_at: u64,
    pub(super) slow_until: u64,
}

impl Disk {
    /// Creates the files of a member that has `log`.
    pub(super) fn new(kind: MemberKind, log: &MemberLog) -> Disk {
        let mut disk = Disk { kind, ..Disk::default() };
        disk.written.was_discarded = log.was_discarded;
        disk.open();
        disk.persist(&log.to_wal_batch(), FsyncPolicy::Always, None);
        disk.written = log.clone();
        disk.replay(DiskIntegrity::Intact);
        disk
    }

    pub(super) fn open(&mut self) {
        let wal = Wal::open_in(Rc::clone(&self.files), MEMBER_DIR.into(), self.kind, &self.written);
        self.wal = Some(wal.expect("the WAL opens"));
        (self.free_at, self.slow_until) = (0, 0);
    }

    /// Moves the data of a batch's snapshots to files, as in a real shard.
    fn store_snapshots(&mut self, batch: &WalBatch) -> WalBatch {
        let mut batch = batch.clone();
        let snapshots = batch.snapshot.iter_mut().chain(&mut batch.install_snapshot);
        for snapshot in snapshots.filter(|new| self.kind == MemberKind::Data && !new.data.is_empty()) {
            self.rdb_count += 1;
            let path = format!("node/{}.rdb", self.rdb_count);
            self.files.write_atomically(Path::new(&path), &snapshot.data).expect("no fault is set");
            Arc::make_mut(snapshot).data = path.into();
        }
        batch
    }

    fn try_write(&mut self, batch: &WalBatch, policy: FsyncPolicy, fault: Option<WriteFault>) -> bool {
        self.files.fault.set(fault);
        let result = self.write(batch, policy);
        self.files.fault.set(None);
        result.is_ok()
    }

    fn write(&mut self, batch: &WalBatch, policy: FsyncPolicy) -> std::io::Result<()> {
        if batch.install_snapshot.is_some() {
            self.run_snapshot_jobs()?;
        }
        let wal = self.wal.as_mut().expect("the process is running");
        self.snapshot_jobs.extend(wal.write(batch)?);
        wal.prepare_acks(policy)
    }

    fn run_snapshot_jobs(&mut self) -> std::io::Result<()> {
        while let Some(job) = self.snapshot_jobs.front() {
            self.stored_snapshot = Some(job.run()?);
            self.snapshot_jobs.pop_front();
        }
        Ok(())
    }

    /// Lets the background thread store snapshots, until `fault` stops it.
    pub(super) fn store_queued_snapshots(&mut self, fault: Option<WriteFault>) {
        self.files.fault.set(fault);
        assert!(self.run_snapshot_jobs().is_ok() || fault.is_some());
        self.files.fault.set(None);
    }

    /// Writes a batch. If `fault` makes the first attempt fail, retries as the WAL thread does.
    pub(super) fn persist(&mut self, batch: &WalBatch, policy: FsyncPolicy, fault: Option<WriteFault>) {
        let stored = self.store_snapshots(batch);
        assert!(self.try_write(&stored, policy, fault) || self.try_write(&stored, policy, None));
        self.written.apply_batch(batch);
        if policy != FsyncPolicy::EverySecond || batch.must_sync {
            self.synced_commit = LogIndex(self.written.hard_state.commit);
        }
    }

    /// Writes a batch until `fault` ends the process. [`Disk::replay`] or [`Disk::cut_power`] must follow.
    pub(super) fn interrupt(&mut self, batch: WalBatch, policy: FsyncPolicy, fault: WriteFault) {
        let stored = self.store_snapshots(&batch);
        self.try_write(&stored, policy, Some(fault));
        self.interrupted = batch;
    }

    pub(super) fn take_offloaded(&mut self) -> Vec<Chunk> {
        self.wal.as_mut().expect("the process is running").take_offloaded()
    }

    /// Runs the background fsync.
    pub(super) fn sync(&mut self) {
        self.wal.as_mut().expect("the process is running").sync().expect("no fault is set");
        self.synced_commit = LogIndex(self.written.hard_state.commit);
    }

    /// Returns the term and the vote with which the member would start after a power loss.
    pub(super) fn durable_hard_state(&self) -> HardState {
        let files = Rc::new(self.files.durable_copy());
        let log = load_member(&files, Path::new(MEMBER_DIR), DiskIntegrity::PowerLoss);
        log.expect("nothing is corrupt").hard_state
    }

    /// Returns true if no power loss can remove a written entry.
    pub(super) fn is_durable(&self) -> bool {
        self.files.is_synced() || self.files.is_journaled(Path::new(MEMBER_DIR))
    }

    /// See [`SimFiles::cut_power`].
    pub(super) fn cut_power(&mut self, rng: Option<&mut Rng>) {
        self.files.cut_power(rng);
        self.replay(DiskIntegrity::PowerLoss);
    }

    /// Closes the WAL, and replaces `written` with the log that the next process starts from.
    pub(super) fn replay(&mut self, integrity: DiskIntegrity) {
        let mut log = load_member(&self.files, Path::new(MEMBER_DIR), integrity).expect("nothing is corrupt");
        if self.kind == MemberKind::Data && !log.snapshot.data.is_empty() {
            let data = self.files.read(&snapshot_data_path(&log.snapshot.data)).expect("the file exists");
            Arc::make_mut(&mut log.snapshot).data = data.into();
        }
        let last_included = log.snapshot.last_included;
        assert_eq!(log.term_of(last_included.index), Some(last_included.term), "the log fits the snapshot");
        assert!(log.last_id().index >= self.synced_commit, "fsynced entries are lost");
        if self.wal.take().is_some() {
            self.check_acknowledged(&log, integrity);
        }
        self.written = log;
        self.interrupted = WalBatch::default();
        self.queue.clear();
        self.snapshot_jobs.clear();
        self.stored_snapshot = None;
    }

    fn check_acknowledged(&self, log: &MemberLog, integrity: DiskIntegrity) {
        let (old, new) = (&self.written.hard_state, &log.hard_state);
        assert!(new.term > old.term || (new.term == old.term && [0, new.vote].contains(&old.vote)));
        assert!(log.promise == self.written.promise || Some(log.promise) == self.interrupted.promise);
        assert!(
            integrity != DiskIntegrity::Crashed
                || !log.lost_tail
                || self.written.lost_tail
                || self.interrupted.lost_tail.is_some()
        );
        let may_lose_tail = log.lost_tail && integrity == DiskIntegrity::PowerLoss;
        let is_overwritten = |id: LogId| {
            let WalBatch { install_snapshot, entries, .. } = &self.interrupted;
            install_snapshot.is_some() || entries.first().is_some_and(|first| first.index <= id.index.0)
        };
        let first = log.snapshot.last_included.index.0 + 1;
        for entry in (first..).map_while(|index| self.written.entry(LogIndex(index))) {
            let id = LogId::of(&entry);
            if entry.index <= new.commit.min(old.commit) || !(may_lose_tail || is_overwritten(id)) {
                assert_eq!(log.entry(id.index), Some(entry), "an acknowledged entry is lost");
            }
        }
    }
}

mod tests {
    use super::*;
    use crate::ids::{MemberId, Term};
    use crate::raft_group::GroupSnapshot;
    use raft::eraftpb::Entry;

    const POLICY: FsyncPolicy = FsyncPolicy::Always;

    fn entries(term: u64, indexes: std::ops::Range<u64>, commit: u64) -> WalBatch {
        let entries = indexes.map(|index| Entry { term, index, ..Entry::default() }).collect();
        let hard_state = Some(HardState { term, commit, ..HardState::default() });
        WalBatch { entries, hard_state, ..WalBatch::default() }
    }

    /// Returns an open disk with the uncommitted entries 2 to 29 of term 2, in several segments.
    fn disk_with_tail(kind: MemberKind) -> Disk {
        let mut disk = Disk::new(kind, &MemberLog::bootstrap(&[MemberId(1)]));
        for indexes in [2..20, 20..30] {
            disk.open();
            disk.persist(&entries(2, indexes, 1), POLICY, None);
        }
        disk
    }

    #[test]
    fn snapshot_replaces_a_longer_log_despite_a_fault_at_any_point() {
        for seed in 0..600 {
            println!("seed {seed}");
            let mut rng = Rng::from_seed(seed);
            let mut disk = disk_with_tail([MemberKind::Data, MemberKind::Witness][rng.below(2) as usize]);
            disk.persist(&entries(3, 0..0, 1), POLICY, None);
            let last_included = LogId { term: Term(3), index: LogIndex(10) };
            let snapshot = Arc::new(GroupSnapshot { last_included, ..GroupSnapshot::default() });
            let batch = WalBatch { install_snapshot: Some(snapshot), ..entries(3, 11..13, 10) };
            let fault = WriteFault { after_changes: rng.below(12), written_percent: 70 };
            match seed % 2 {
                0 => disk.interrupt(batch, POLICY, fault),
                _ => disk.persist(&batch, POLICY, Some(fault)),
            }
            disk.cut_power(Some(&mut rng));
        }
    }

    /// Two local snapshots start two segments. The power fails at each step of storing them.
    #[test]
    fn unsynced_tail_that_spans_segments_survives_a_power_loss_at_each_step() {
        let mut spanning_tails = 0;
        for seed in 0..1200 {
            println!("seed {seed}");
            let (mut rng, policy) = (Rng::from_seed(seed), FsyncPolicy::EverySecond);
            let mut disk = disk_with_tail([MemberKind::Data, MemberKind::Witness][rng.below(2) as usize]);
            for first in [30, 40] {
                disk.persist(&entries(2, first..first + 10, first + 5), policy, None);
                let last_included = LogId { term: Term(2), index: LogIndex(first + 5) };
                let snapshot =
                    GroupSnapshot { last_included, data: "data".into(), ..GroupSnapshot::default() };
                let (snapshot, compact_index) = (Some(Arc::new(snapshot)), last_included.index);
                disk.persist(&WalBatch { snapshot, compact_index, ..WalBatch::default() }, policy, None);
            }
            disk.persist(&entries(2, 50..60, 55), policy, None);
            disk.store_queued_snapshots(Some(WriteFault { after_changes: seed % 20, written_percent: 0 }));
            let stored = disk.stored_snapshot.unwrap_or_default();
            disk.cut_power(Some(&mut rng));
            let last = disk.written.last_id();
            assert!(last.index >= LogIndex(29) && disk.written.snapshot.last_included.index >= stored);
            spanning_tails += u64::from(last.index < LogIndex(39));
            disk.open();
            disk.persist(&entries(3, last.index.0 + 1..70, 0), POLICY, None);
            disk.cut_power(Some(&mut rng));
            assert_eq!(disk.written.last_id().index, LogIndex(69));
        }
        assert!(spanning_tails > 0);
    }

    /// Each life of the member ends at another step, and the power also fails again during the next start.
    #[test]
    fn journal_keeps_every_acknowledged_entry_through_power_losses_in_a_row() {
        let mut unsynced_cuts = 0;
        for seed in 0..60 {
            println!("seed {seed}");
            let (mut rng, mut disk) = (Rng::from_seed(seed), disk_with_tail(MemberKind::Data));
            for _ in 0..4 {
                let next = |disk: &Disk| {
                    let first = disk.written.last_id().index.0 + 1;
                    entries(2, first..first + 1 + first % 3, first - 1)
                };
                for _ in 0..rng.below(40) {
                    let policy = if rng.below(20) == 0 { POLICY } else { FsyncPolicy::Journal };
                    disk.persist(&next(&disk), policy, None);
                    if rng.below(12) == 0 {
                        disk.sync();
                    }
                }
                unsynced_cuts += u64::from(!disk.files.is_synced());
                if rng.below(2) == 0 {
                    let fault = WriteFault { after_changes: rng.below(3), written_percent: 60 };
                    disk.interrupt(next(&disk), FsyncPolicy::Journal, fault);
                    disk.cut_power(Some(&mut rng));
                } else {
                    let had_lost_tail = disk.written.lost_tail;
                    disk.cut_power(Some(&mut rng));
                    assert_eq!(disk.written.lost_tail, had_lost_tail, "the journal has the whole tail");
                }
                disk.cut_power(None);
                disk.open();
            }
        }
        assert!(unsynced_cuts > 100, "the journal must replace most fsyncs of the segment");
    }

    #[test]
    fn member_whose_journal_is_missing_or_damaged_sets_its_lost_tail_flag() {
        for contents in [None, Some(Vec::new()), Some(vec![b'x'; 64 << 10])] {
            let (mut disk, ring) = (disk_with_tail(MemberKind::Data), Path::new(MEMBER_DIR).join("journal"));
            for index in 30..33 {
                disk.persist(&entries(2, index..index + 1, 1), FsyncPolicy::Journal, None);
            }
            disk.files.remove(&ring).expect("the ring exists");
            contents.inspect(|bytes| disk.files.write_atomically(&ring, bytes).expect("no fault is set"));
            disk.files.fsync_dir(Path::new(MEMBER_DIR)).expect("no fault is set");
            disk.cut_power(None);
            assert_eq!((disk.written.last_id().index, disk.written.lost_tail), (LogIndex(30), true));
        }
    }

    #[test]
    fn torn_batch_raises_the_term_and_commits_only_its_surviving_entries() {
        let mut disk = disk_with_tail(MemberKind::Data);
        disk.interrupt(entries(3, 30..40, 39), POLICY, WriteFault { after_changes: 0, written_percent: 55 });
        disk.replay(DiskIntegrity::Crashed);
        let term = disk.written.hard_state.term;
        disk.open();
        disk.persist(&entries(4, 35..40, 34), POLICY, None);
        disk.replay(DiskIntegrity::Intact);
        assert_eq!((term, disk.written.hard_state.commit), (3, 34));
    }
}
