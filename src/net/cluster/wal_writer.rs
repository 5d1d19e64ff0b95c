//! The WAL writer thread. It runs the jobs of all Raft groups in order, so that the Raft thread never waits
//! for the disk.

use super::disk_gauge::DiskGauge;
use super::wal_sync::{Fsyncer, Retrier, SnapshotStorer, Wals};
use super::{RaftThreadMsg, RaftThreadSender};
use crate::environment::RaftStartParams;
use aikv_cluster::ids::NodeId;
use aikv_cluster::multi_raft::{
    GroupMember, LocalInput, MemberBatch, RecoveredMember, SharedRaftStatus, WalCompletion, WalJob,
};
use aikv_cluster::node_file;
use aikv_cluster::raft_group::MemberLog;
use aikv_cluster::wal::{self, LogEndRecorder, SharedFsyncPolicy, Wal};
use aikv_sys::clock::boot_time_us;
use aikv_sys::{alloc, file, log};
use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

/// The batch window: the time limit for collecting jobs that share one fsync and one completion message. The
/// limit matters because the Raft thread treats a long time without completions as a disk stall.
const BATCH_WINDOW_US: u64 = 10_000;

/// How queued jobs get started. The variants are in order of urgency, and the most urgent job decides for the
/// whole queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scheduling {
    /// The WAL thread has been woken for all queued jobs.
    Done,
    /// No entry or message depends on the jobs, so they can wait for another job or the next tick.
    Deferred,
    /// The WAL thread must run the jobs now.
    Now,
}

impl Scheduling {
    fn of(job: &WalJob) -> Scheduling {
        match job {
            WalJob::Write(write) if write.batch.entries.is_empty() && write.batch.is_plain_append() => {
                Scheduling::Deferred
            }
            _ => Scheduling::Now,
        }
    }
}

/// The Raft thread's handle to the WAL writer thread.
pub(super) struct WalWriter {
    jobs: Sender<WalJob>,
    scheduling: Scheduling,
    thread: JoinHandle<bool>,
    retrier: Retrier,
}

impl WalWriter {
    /// Queues a job without starting it. Jobs run in submission order.
    pub(super) fn submit(&mut self, job: WalJob) {
        self.scheduling = self.scheduling.max(Scheduling::of(&job));
        self.jobs.send(job).expect("the WAL writer runs until shutdown");
    }

    /// Makes the next [`WalWriter::wake_if_needed`] start the deferred jobs. Call this on every tick.
    /// Otherwise a deferred batch could wait so long that the Raft thread would report a disk stall.
    pub(super) fn expedite_deferred_jobs(&mut self) {
        if self.scheduling == Scheduling::Deferred {
            self.scheduling = Scheduling::Now;
        }
    }

    /// Wakes the WAL thread if a queued job cannot wait.
    pub(super) fn wake_if_needed(&mut self) {
        if self.scheduling == Scheduling::Now {
            self.scheduling = Scheduling::Done;
            self.thread.thread().unpark();
        }
    }

    /// Stops the thread and returns true if everything was written and fsynced. A failing disk is not retried
    /// further.
    pub(super) fn shutdown(self) -> bool {
        self.retrier.stop();
        drop(self.jobs);
        self.thread.thread().unpark();
        self.thread.join().unwrap_or(false)
    }
}

/// Opens the WAL of every recovered member and starts the writer thread. The recovered state is on disk when
/// this returns.
pub(super) fn start(params: &RaftStartParams, thread_sender: RaftThreadSender) -> io::Result<WalWriter> {
    let node_id = params.identity.node_id.clone();
    if params.is_new {
        wal::create_members(&params.dir, &node_id, &params.recovered)?;
    }
    let mut files = Wals::new();
    for RecoveredMember { group_id, member_id, kind, log } in &params.recovered {
        let wal = Wal::open(&params.dir, *group_id, *member_id, *kind, log)?;
        wal.record_owner(&node_id)?;
        files.insert(*member_id, wal);
    }
    let (sender, jobs) = channel();
    let retrier = Retrier::default();
    let runner = JobRunner {
        dir: params.dir.clone(),
        log_ends: LogEndRecorder::new(&params.dir, node_id.clone()),
        node_id,
        retrier: retrier.clone(),
        status: Arc::clone(&params.raft_status),
        files,
        jobs,
        fsync_policy: Arc::clone(&params.fsync_policy),
        fsyncer: Fsyncer::start(retrier.clone())?,
        snapshots: SnapshotStorer::start(retrier.clone(), params.history.clone(), thread_sender.clone())?,
        gauge: DiskGauge::open(&params.dir, Arc::clone(&params.raft_status))?,
        thread_sender,
    };
    let thread = std::thread::Builder::new().name("aikv-log".to_owned()).spawn(move || {
        alloc::ledger::mark_background_thread();
        runner.run().is_some()
    })?;
    Ok(WalWriter { jobs: sender, scheduling: Scheduling::Done, thread, retrier })
}

/// The open WALs and the job queue.
struct JobRunner {
    dir: PathBuf,
    node_id: NodeId,
    retrier: Retrier,
    status: Arc<SharedRaftStatus>,
    files: Wals,
    log_ends: LogEndRecorder,
    jobs: Receiver<WalJob>,
    fsync_policy: Arc<SharedFsyncPolicy>,
    fsyncer: Fsyncer,
    snapshots: SnapshotStorer,
    gauge: DiskGauge,
    thread_sender: RaftThreadSender,
}

impl JobRunner {
    /// Runs jobs until the queue closes, and then fsyncs all files. Returns `None` if shutdown was requested
    /// while the disk was failing.
    fn run(mut self) -> Option<()> {
        loop {
            self.fsyncer.poll(&mut self.files, boot_time_us());
            match self.jobs.try_recv() {
                Ok(first) => {
                    let written = self.run_batch(first)?;
                    self.log_ends.update(self.files.values());
                    self.thread_sender.send(RaftThreadMsg::Local(LocalInput::WalWritten(written)));
                    alloc::publish();
                    self.gauge.maybe_measure();
                }
                Err(TryRecvError::Empty) => {
                    // A background fsync may have made a new segment durable.
                    self.log_ends.update(self.files.values());
                    self.gauge.maybe_measure();
                    std::thread::park_timeout(self.fsyncer.time_until_due(boot_time_us()));
                }
                Err(TryRecvError::Disconnected) => return self.make_all_durable(),
            }
        }
    }

    /// Runs `first` and the jobs after it, for at most one batch window.
    fn run_batch(&mut self, first: WalJob) -> Option<Vec<WalCompletion>> {
        let (mut written, start_us, mut next) = (Vec::new(), boot_time_us(), Some(first));
        while let Some(job) = next {
            self.run_job(job, &mut written)?;
            next = (boot_time_us() < start_us + BATCH_WINDOW_US).then(|| self.jobs.try_recv().ok()).flatten();
        }
        let policy = self.fsync_policy.get();
        for wal in self.files.values_mut() {
            write_or_retry(&self.retrier, &self.dir, || wal.prepare_acks(policy))?;
        }
        self.fsyncer.wait_if_behind(&mut self.files, boot_time_us)?;
        super::warn_if_stalled("A WAL write", start_us, boot_time_us(), self.status.timing());
        Some(written)
    }

    fn run_job(&mut self, job: WalJob, written: &mut Vec<WalCompletion>) -> Option<()> {
        match job {
            WalJob::Write(write) => written.push(self.write(*write)?),
            WalJob::KeepMember(member) => {
                self.make_all_durable()?;
                self.retrier
                    .run("Failed to keep a copy of discarded data", || wal::keep_member(&self.dir, member))?;
            }
            WalJob::RemoveMember(GroupMember { group_id, member_id }) => {
                // The member that replaces this one must be durable first.
                self.make_all_durable()?;
                self.retrier.run("Failed to remove WAL files", || self.log_ends.withdraw())?;
                self.files.remove(&member_id);
                if let Err(error) = wal::remove_member_files(&self.dir, group_id, member_id) {
                    log::warn!("Failed to remove WAL files: {error}");
                }
            }
            WalJob::RemoveSnapshot(path) => wal::remove_rdb_file(&wal::snapshot_data_path(&path)),
        }
        Some(())
    }

    fn write(&mut self, write: MemberBatch) -> Option<WalCompletion> {
        let MemberBatch { group_id, member_id, kind, ref batch } = write;
        if let Some(replaced) = self.files.get(&member_id).and_then(|wal| wal.log_replaced_by(batch)) {
            self.snapshots.keep(replaced)?;
        }
        if batch.install_snapshot.is_some() {
            self.snapshots.wait_until_idle()?;
        }
        let wal = match self.files.entry(member_id) {
            Entry::Occupied(wal) => wal.into_mut(),
            Entry::Vacant(vacant) => {
                let open = || {
                    let wal = Wal::open(&self.dir, group_id, member_id, kind, &MemberLog::default())?;
                    wal.record_owner(&self.node_id).map(|()| wal)
                };
                vacant.insert(self.retrier.run("Failed to create WAL files", open)?)
            }
        };
        if let Some(job) = write_or_retry(&self.retrier, &self.dir, || wal.write(batch))? {
            self.snapshots.submit(member_id, job)?;
        }
        self.gauge.record_write(batch);
        Some(WalCompletion::new(write, wal.take_offloaded()))
    }

    /// Afterward, the segments stand alone, and no other thread uses the files.
    fn make_all_durable(&mut self) -> Option<()> {
        self.fsyncer.wait_until_idle(&mut self.files)?;
        self.snapshots.wait_until_idle()?;
        self.files.values_mut().try_for_each(|wal| {
            self.retrier.run("Failed to fsync the WAL", || wal.sync().and_then(|()| wal.remove_journal()))
        })
    }
}

/// Repeats a write to a WAL. After `EIO`, the volume may return without the unsynced entries and without a
/// reboot, so the next start must assume that loss. The marker is on the same volume, and may fail too.
fn write_or_retry<T>(retrier: &Retrier, dir: &Path, mut write: impl FnMut() -> io::Result<T>) -> Option<T> {
    let mark_failed_volume = |error: &io::Error| {
        if file::cause_of(error).raw_os_error() == Some(libc::EIO)
            && let Err(error) = node_file::mark_possible_loss(dir)
        {
            log::error!("Failed to record the write failure in {}: {error}", dir.display());
        }
    };
    retrier.run("Failed to write the WAL", || write().inspect_err(mark_failed_volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::net::cluster::inbox::Inbox;
    use aikv_cluster::ids::{GroupId, MemberId};
    use aikv_cluster::raft_group::{MemberKind, WalBatch};
    use mio::{Poll, Token, Waker};
    use raft::eraftpb;
    use std::time::Duration;

    /// Runs the writer until the job channel closes and returns the messages that it sent. Returns `None` if
    /// the writer waits for an fsync thread that has ended.
    fn write_all(jobs: Receiver<WalJob>, fsyncer: Fsyncer) -> Option<Vec<RaftThreadMsg>> {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let poll = Poll::new().expect("epoll");
        let (thread_sender, inbox) = Inbox::new(Waker::new(poll.registry(), Token(0)).expect("an eventfd"));
        let runner = JobRunner {
            dir: dir.path().to_owned(),
            node_id: NodeId::default(),
            retrier: Retrier::default(),
            status: Arc::default(),
            files: Wals::new(),
            log_ends: LogEndRecorder::new(dir.path(), NodeId::default()),
            jobs,
            fsync_policy: Arc::default(),
            gauge: DiskGauge::open(dir.path(), Arc::default()).expect("open the directory"),
            fsyncer,
            snapshots: SnapshotStorer::start(Retrier::default(), Default::default(), thread_sender.clone())
                .expect("a thread"),
            thread_sender,
        };
        runner.run().map(|()| inbox.messages().collect())
    }

    fn entry(index: u64) -> WalJob {
        let entries = vec![eraftpb::Entry { index, term: 1, ..eraftpb::Entry::default() }];
        let batch = WalBatch { ready_number: Some(index), entries, ..WalBatch::default() };
        let (group_id, member_id) = (GroupId(1), MemberId(1));
        WalJob::Write(Box::new(MemberBatch { group_id, member_id, kind: MemberKind::Witness, batch }))
    }

    /// Under load, the writer is never idle for a second. The periodic fsync must start anyway, and the
    /// writer must wait for it in the end.
    #[test]
    fn continuous_writes_are_fsynced_and_stop_if_the_fsync_hangs() {
        let (fsyncer, rounds, _) = Fsyncer::new(boot_time_us());
        let (jobs, job_rx) = channel();
        let writer = std::thread::current();
        std::thread::spawn(move || {
            for _ in (1..1000).map_while(|index| jobs.send(entry(index)).ok()) {
                writer.unpark();
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        assert!(write_all(job_rx, fsyncer).is_none() && rounds.try_recv().is_ok());
    }

    #[test]
    fn busy_writer_reports_completions_in_batches() {
        let (jobs, job_rx) = channel();
        for index in 1..30_000 {
            jobs.send(entry(index)).expect("the receiver is alive");
        }
        drop(jobs);
        assert!(
            write_all(job_rx, Fsyncer::start(Retrier::default()).expect("a thread"))
                .is_some_and(|sent| sent.len() > 1)
        );
    }
}
