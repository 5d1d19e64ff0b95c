//! The threads that wait for the disk on behalf of the WAL thread: one fsyncs the WALs once per second, and
//! one stores snapshots.

use super::{RaftThreadMsg, RaftThreadSender};
use aikv_cluster::ids::MemberId;
use aikv_cluster::multi_raft::LocalInput;
use aikv_cluster::wal::{self, ReplacedLog, SnapshotJob, SyncTarget, Wal, WalPosition};
use aikv_persistence::history::History;
use aikv_sys::clock::boot_time_us;
use aikv_sys::mmap::AppendOnlyFile;
use aikv_sys::{alloc, background, log};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

/// Interval between background fsyncs, and between retries after a disk error.
const FSYNC_INTERVAL: Duration = Duration::from_secs(1);
/// While a write has waited this long for its fsync, this node acknowledges no further entries. Every commit
/// needs a quorum, and quorums overlap, so a power failure loses the writes of at most this time span.
const MAX_UNSYNCED_US: u64 = 2_000_000;
/// If more snapshots than this wait for the disk, the WAL thread waits too.
const MAX_QUEUED_SNAPSHOTS: usize = 4;

pub(super) type Wals = BTreeMap<MemberId, Wal>;
type Targets = Vec<SyncTarget<AppendOnlyFile>>;

/// Repeats failed disk operations until shutdown.
#[derive(Clone, Default)]
pub(super) struct Retrier {
    is_shutting_down: Arc<AtomicBool>,
}

impl Retrier {
    pub(super) fn stop(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
    }

    /// Retries `work` until it succeeds. Returns `None` if shutdown is requested first.
    pub(super) fn run<T>(&self, context: &str, mut work: impl FnMut() -> io::Result<T>) -> Option<T> {
        loop {
            match work() {
                Ok(done) => return Some(done),
                Err(error) => log::error!("{context}: {error}. Retrying; writes are not acknowledged"),
            }
            if self.is_shutting_down.load(Ordering::Relaxed) {
                return None;
            }
            std::thread::sleep(FSYNC_INTERVAL);
        }
    }
}

/// The ends of the WALs at some time.
struct Mark {
    positions: Vec<(MemberId, WalPosition)>,
    time_us: u64,
}

impl Mark {
    fn is_synced(&self, wals: &Wals) -> bool {
        self.positions.iter().all(|(id, position)| wals.get(id).is_none_or(|wal| wal.is_synced(*position)))
    }
}

/// Handle to the thread that fsyncs once per second, so that writes continue during an fsync.
pub(super) struct Fsyncer {
    rounds: Sender<Targets>,
    completions: Receiver<()>,
    /// The writes that the running round makes durable, with the time of the oldest one.
    running: Option<Mark>,
    /// When the oldest write that no round covers was made.
    waiting_since_us: Option<u64>,
    /// When the last round was started.
    started_us: u64,
}

impl Fsyncer {
    pub(super) fn start(retrier: Retrier) -> io::Result<Fsyncer> {
        let (fsyncer, rounds, completions) = Fsyncer::new(boot_time_us());
        background::spawn_thread("aikv-log-sync", move || {
            for targets in rounds {
                let synced = retrier.run("Failed to fsync the WAL", || wal::sync_or_exit(&targets));
                drop(targets);
                alloc::publish();
                if synced.is_none_or(|()| completions.send(()).is_err()) {
                    return;
                }
            }
        })?;
        Ok(fsyncer)
    }

    /// Also returns the thread's ends of the channels.
    pub(super) fn new(now_us: u64) -> (Fsyncer, Receiver<Targets>, Sender<()>) {
        let ((rounds, receiver), (sender, completions)) = (channel(), channel());
        (
            Fsyncer { rounds, completions, running: None, waiting_since_us: None, started_us: now_us },
            receiver,
            sender,
        )
    }

    /// Returns the time until the next round, or until the next check if the fsync thread is busy.
    pub(super) fn time_until_due(&self, now_us: u64) -> Duration {
        let elapsed = Duration::from_micros(now_us - self.started_us);
        FSYNC_INTERVAL.saturating_sub(elapsed).max(FSYNC_INTERVAL / 20)
    }

    /// Starts a round if the fsync thread is idle, and the interval has passed or a journal needs room.
    pub(super) fn poll(&mut self, wals: &mut Wals, now_us: u64) {
        if self.running.is_some() && self.completions.try_recv().is_ok() {
            self.finish_round(wals);
        }
        let is_due = now_us >= self.started_us + FSYNC_INTERVAL.as_micros() as u64;
        if self.running.is_none() && (is_due || wals.values().any(Wal::is_sync_urgent)) {
            self.start_round(wals, now_us);
        }
    }

    fn start_round(&mut self, wals: &Wals, now_us: u64) {
        self.started_us = now_us;
        let time_us = self.waiting_since_us.take().unwrap_or(now_us);
        let targets: Targets = wals.values().flat_map(Wal::sync_targets).collect();
        if !targets.is_empty() {
            let positions = wals.iter().map(|(id, wal)| (*id, wal.position())).collect();
            self.running = Some(Mark { positions, time_us });
            // The thread ends only at shutdown, which `wait_if_behind` detects.
            let _gone = self.rounds.send(targets);
        }
    }

    fn finish_round(&mut self, wals: &mut Wals) {
        for (id, position) in self.running.take().into_iter().flat_map(|round| round.positions) {
            wals.entry(id).and_modify(|wal| wal.on_synced(position));
        }
    }

    /// Waits for the running round. Returns `None` if shutdown was requested while the disk was failing.
    pub(super) fn wait_until_idle(&mut self, wals: &mut Wals) -> Option<()> {
        if self.running.is_some() {
            self.completions.recv().ok()?;
            self.finish_round(wals);
        }
        Some(())
    }

    /// Enforces [`MAX_UNSYNCED_US`]. Call this after writing and before acknowledging. Returns `None` if
    /// shutdown was requested while the disk was failing.
    pub(super) fn wait_if_behind(&mut self, wals: &mut Wals, clock_us: impl Fn() -> u64) -> Option<()> {
        let is_synced = wals.values().all(|wal| wal.is_synced(wal.position()));
        self.waiting_since_us = self.waiting_since_us.or_else(|| Some(clock_us())).filter(|_| !is_synced);
        loop {
            let running = self.running.as_ref().filter(|round| !round.is_synced(wals));
            let oldest_us = running.map(|round| round.time_us).or(self.waiting_since_us);
            if oldest_us.is_none_or(|oldest_us| clock_us() < oldest_us + MAX_UNSYNCED_US) {
                return Some(());
            }
            self.wait_until_idle(wals)?;
            self.start_round(wals, clock_us());
        }
    }
}

enum SnapshotTask {
    Store(MemberId, SnapshotJob),
    /// Adds a log to the history.
    Keep(ReplacedLog),
    /// Confirms that all earlier tasks are finished.
    Confirm(Sender<()>),
}

/// Handle to the thread that stores snapshots. Each takes three fsyncs in a row, which must delay neither the
/// writes nor the periodic fsync. The methods return `None` if shutdown was requested while the disk was
/// failing.
pub(super) struct SnapshotStorer(SyncSender<SnapshotTask>);

impl SnapshotStorer {
    pub(super) fn start(
        retrier: Retrier,
        history: History,
        raft_thread: RaftThreadSender,
    ) -> io::Result<SnapshotStorer> {
        // A snapshot takes up to two tasks.
        let (sender, tasks) = sync_channel(2 * MAX_QUEUED_SNAPSHOTS);
        background::spawn_thread("aikv-log-snap", move || {
            for task in tasks {
                match task {
                    SnapshotTask::Store(member_id, job) => {
                        let Some(index) = retrier.run("Failed to store a snapshot", || job.run()) else {
                            return;
                        };
                        raft_thread.send(RaftThreadMsg::Local(LocalInput::SnapshotDurable(member_id, index)));
                    }
                    SnapshotTask::Keep(replaced) => {
                        history.keep(replaced.last_index.map(|index| index.0), |dir| replaced.link_into(dir));
                    }
                    SnapshotTask::Confirm(waiter) => drop(waiter.send(())),
                }
                alloc::publish();
            }
        })?;
        Ok(SnapshotStorer(sender))
    }

    pub(super) fn submit(&self, member_id: MemberId, job: SnapshotJob) -> Option<()> {
        self.0.send(SnapshotTask::Store(member_id, job)).ok()
    }

    pub(super) fn keep(&self, replaced: ReplacedLog) -> Option<()> {
        self.0.send(SnapshotTask::Keep(replaced)).ok()
    }

    pub(super) fn wait_until_idle(&self) -> Option<()> {
        let (waiter, confirmation) = channel();
        self.0.send(SnapshotTask::Confirm(waiter)).ok()?;
        confirmation.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::ids::GroupId;
    use aikv_cluster::raft_group::{MemberKind, MemberLog, WalBatch};
    use raft::eraftpb::Entry;

    fn open_wals(dir: &tempfile::TempDir) -> Wals {
        let wal = Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Witness, &MemberLog::default());
        Wals::from([(MemberId(1), wal.expect("open"))])
    }

    fn write_entry(wals: &mut Wals, index: u64) {
        let entries = vec![Entry { index, term: 1, ..Entry::default() }];
        let wal = wals.get_mut(&MemberId(1)).expect("the member");
        wal.write(&WalBatch { entries, ..WalBatch::default() }).expect("write");
    }

    #[test]
    fn write_during_an_fsync_gets_another_one() {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut wals = open_wals(&dir);
        let (mut fsyncer, rounds, completions) = Fsyncer::new(0);
        // The WAL fsyncs its first write by itself.
        write_entry(&mut wals, 1);
        write_entry(&mut wals, 2);
        fsyncer.poll(&mut wals, 1_000_000);
        write_entry(&mut wals, 3);
        for now_us in [2_000_000, 3_000_000] {
            completions.send(()).expect("the round finishes");
            fsyncer.poll(&mut wals, now_us);
        }
        assert_eq!(rounds.try_iter().count(), 2, "one round for each write, and none without a write");
    }

    /// The test plays an fsync thread that has ended, so a wait for it returns `None` instead of blocking.
    #[test]
    fn entries_are_acknowledged_only_while_the_oldest_unsynced_write_is_recent() {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut wals = open_wals(&dir);
        let (mut fsyncer, rounds, completions) = Fsyncer::new(0);
        completions.send(()).expect("the first round finishes");
        drop(completions);
        let mut index = 0;
        let mut is_acknowledged_at = |ms: u64| {
            index += 1;
            fsyncer.poll(&mut wals, ms * 1000);
            write_entry(&mut wals, index);
            fsyncer.wait_if_behind(&mut wals, || ms * 1000).is_some()
        };
        // The round at 2000 ms never finishes, and its oldest write is from 1000 ms.
        let acknowledged = [0, 500, 1000, 1500, 2000, 2999, 3000].map(&mut is_acknowledged_at);
        assert_eq!(acknowledged, [true, true, true, true, true, true, false]);
        assert_eq!(rounds.try_iter().count(), 2, "one round per second, although the writes never pause");
    }
}
