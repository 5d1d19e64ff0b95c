//! The WAL writer thread, and a second thread that fsyncs the WAL once per second. The Raft thread therefore
//! never waits for WAL I/O.

use super::{RaftThreadMsg, RaftThreadSender};
use crate::server::environment::RaftStartParams;
use aikv_cluster::ids::{GroupId, MemberId};
use aikv_cluster::multi_raft::RecoveredMember;
use aikv_cluster::raft_group::{LogId, MemberKind, MemberLog, RaftMessage, WalBatch};
use aikv_cluster::wal::{self, FsyncPolicy, Wal};
use aikv_sys::clock::boot_time_us;
use aikv_sys::log;
use aikv_sys::{alloc, background};
use bytes::Bytes;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Interval between background fsyncs, and between retries after a disk error.
const FSYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for collecting jobs that share one fsync and one completion message. The limit matters because
/// the Raft thread treats a long time without completions as a disk stall.
const BATCH_WINDOW_US: u64 = 10_000;

/// The completion of one WAL batch.
pub(crate) struct WalCompletion {
    pub member_id: MemberId,
    /// See [`WalBatch::ready_number`].
    pub number: Option<u64>,
    /// Messages that had to wait for this batch, each with its group ID.
    pub messages: Vec<(GroupId, RaftMessage)>,
    /// Entry payloads backed by the mapped WAL file, which can replace the copies on the heap.
    pub offloaded: Vec<(LogId, Bytes)>,
}

/// Work for the WAL writer thread.
pub(super) enum WalJob {
    /// Write a batch to a member's WAL.
    Write { group_id: GroupId, member_id: MemberId, kind: MemberKind, batch: Box<WalBatch> },
    /// Delete all files of a member.
    RemoveMember { group_id: GroupId, member_id: MemberId },
    /// Delete an obsolete snapshot file.
    RemoveSnapshot(Bytes),
}

/// The Raft thread's handle to the WAL writer thread.
pub(super) struct WalWriter {
    jobs: Sender<WalJob>,
    thread: JoinHandle<bool>,
    shutting_down: Arc<AtomicBool>,
}

impl WalWriter {
    /// Queues a job. Jobs run in submission order.
    pub(crate) fn submit(&self, job: WalJob) {
        self.jobs.send(job).expect("the WAL writer runs until shutdown");
    }

    /// Stops the thread and returns true if everything was written and fsynced. A failing disk is not retried
    /// further.
    pub(super) fn shutdown(self) -> bool {
        self.shutting_down.store(true, Ordering::Relaxed);
        drop(self.jobs);
        self.thread.join().unwrap_or(false)
    }
}

/// Opens the WAL of every recovered member and starts the writer thread. The recovered state is on disk when
/// this returns.
pub(super) fn start(params: &RaftStartParams, thread_sender: RaftThreadSender) -> io::Result<WalWriter> {
    let mut files = HashMap::new();
    for RecoveredMember { group_id, member_id, kind, log } in &params.recovered {
        files.insert(*member_id, Wal::open(&params.dir, *group_id, *member_id, *kind, log)?);
    }
    let (sender, jobs) = channel();
    let fsync_always = Arc::clone(&params.fsync_always);
    let fsyncer = Fsyncer::start(&params.dir)?;
    let shutting_down = Arc::new(AtomicBool::new(false));
    let disk = WalDisk { dir: params.dir.clone(), shutting_down: Arc::clone(&shutting_down) };
    let work = move || run_writer(&disk, files, &jobs, &fsync_always, fsyncer, &thread_sender).is_some();
    let thread = std::thread::Builder::new().name("aikv-log".to_owned()).spawn(work)?;
    Ok(WalWriter { jobs: sender, thread, shutting_down })
}

/// The WAL directory, and the flag that stops retries at shutdown.
struct WalDisk {
    dir: PathBuf,
    shutting_down: Arc<AtomicBool>,
}

impl WalDisk {
    /// Retries `work` until it succeeds. Returns `None` if shutdown is requested first.
    fn retry_forever<T>(&self, context: &str, mut work: impl FnMut() -> io::Result<T>) -> Option<T> {
        loop {
            match work() {
                Ok(done) => return Some(done),
                Err(error) => {
                    log::error!("{context}: {error}. Retrying; writes are not acknowledged");
                }
            }
            if self.shutting_down.load(Ordering::Relaxed) {
                return None;
            }
            std::thread::sleep(FSYNC_INTERVAL);
        }
    }
}

/// Handle to the thread that fsyncs once per second, so that writes continue during an fsync.
struct Fsyncer {
    /// A rendezvous channel: sending succeeds only when the previous fsyncs have finished.
    files: SyncSender<Vec<Arc<File>>>,
    /// When files were last submitted.
    submitted_us: u64,
}

impl Fsyncer {
    fn start(dir: &Path) -> io::Result<Fsyncer> {
        let dir = dir.to_owned();
        let (files, unsynced) = sync_channel::<Vec<Arc<File>>>(0);
        let work = move || unsynced.iter().flatten().for_each(|file| wal::sync_or_exit(&file, &dir));
        background::spawn_thread("aikv-log-sync", work)?;
        Ok(Fsyncer { files, submitted_us: boot_time_us() })
    }

    /// Submits the files with unsynced writes if the interval has passed and the fsync thread is idle.
    fn maybe_submit(&mut self, files: &mut HashMap<MemberId, Wal>) {
        let now_us = boot_time_us();
        if now_us < self.submitted_us + FSYNC_INTERVAL.as_micros() as u64 {
            return;
        }
        let unsynced: Vec<_> = files.values().filter_map(Wal::file_to_sync).collect();
        if unsynced.is_empty() || self.files.try_send(unsynced).is_ok() {
            self.submitted_us = now_us;
            files.values_mut().for_each(Wal::mark_sync_submitted);
        }
    }
}

/// Runs jobs until the channel closes. Returns `None` if shutdown was requested while the disk was failing.
fn run_writer(
    disk: &WalDisk,
    mut files: HashMap<MemberId, Wal>,
    jobs: &Receiver<WalJob>,
    fsync_always: &AtomicBool,
    mut fsyncer: Fsyncer,
    thread_sender: &RaftThreadSender,
) -> Option<()> {
    loop {
        match jobs.recv_timeout(FSYNC_INTERVAL) {
            Ok(first) => {
                let mut written = Vec::new();
                let until_us = boot_time_us() + BATCH_WINDOW_US;
                let next = || if boot_time_us() < until_us { jobs.try_recv().ok() } else { None };
                for job in std::iter::once(first).chain(std::iter::from_fn(next)) {
                    match job {
                        WalJob::Write { group_id, member_id, kind, batch } => {
                            let wal = match files.entry(member_id) {
                                Entry::Occupied(wal) => wal.into_mut(),
                                Entry::Vacant(vacant) => {
                                    let make = || {
                                        Wal::open(&disk.dir, group_id, member_id, kind, &MemberLog::default())
                                    };
                                    vacant.insert(disk.retry_forever("Failed to create WAL files", make)?)
                                }
                            };
                            disk.retry_forever("Failed to write the WAL", || wal.write(&batch))?;
                            let messages =
                                batch.messages.into_iter().map(|message| (group_id, message)).collect();
                            written.push(WalCompletion {
                                member_id,
                                number: batch.ready_number,
                                messages,
                                offloaded: wal.take_offloaded(),
                            });
                        }
                        WalJob::RemoveMember { group_id, member_id } => {
                            files.remove(&member_id);
                            if let Err(error) = wal::remove_member_files(&disk.dir, group_id, member_id) {
                                log::warn!("Failed to remove WAL files: {error}");
                            }
                        }
                        WalJob::RemoveSnapshot(path) => wal::remove_rdb_file(&wal::snapshot_data_path(&path)),
                    }
                }
                let always = fsync_always.load(Ordering::Relaxed);
                let policy = if always { FsyncPolicy::Always } else { FsyncPolicy::EverySecond };
                for wal in files.values_mut() {
                    disk.retry_forever("Failed to write the WAL", || wal.prepare_acks(policy))?;
                }
                thread_sender.send(RaftThreadMsg::WalWritten(written));
                alloc::publish();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                files.values_mut().for_each(Wal::sync);
                return Some(());
            }
        }
        fsyncer.maybe_submit(&mut files);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use mio::{Poll, Token, Waker};
    use raft::eraftpb;

    /// Runs the writer until the job channel closes and returns the messages that it sent.
    fn write_all(job_rx: &Receiver<WalJob>, files: SyncSender<Vec<Arc<File>>>) -> Vec<RaftThreadMsg> {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let poll = Poll::new().expect("epoll");
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).expect("an eventfd"));
        let (sender, messages) = channel();
        let disk = WalDisk { dir: dir.path().to_owned(), shutting_down: Arc::default() };
        let fsync_always = AtomicBool::new(false);
        let fsyncer = Fsyncer { files, submitted_us: boot_time_us() };
        let result = run_writer(
            &disk,
            HashMap::new(),
            job_rx,
            &fsync_always,
            fsyncer,
            &RaftThreadSender { sender, waker },
        );
        assert!(result.is_some());
        messages.try_iter().collect()
    }

    fn entry(index: u64) -> WalJob {
        let entries = vec![eraftpb::Entry { index, term: 1, ..eraftpb::Entry::default() }];
        let batch = Box::new(WalBatch { ready_number: Some(index), entries, ..WalBatch::default() });
        WalJob::Write { group_id: GroupId(1), member_id: MemberId(1), kind: MemberKind::Witness, batch }
    }

    /// Heartbeats produce a job every 50 ms, so the fsync cannot wait for an idle second.
    #[test]
    fn continuous_writes_are_still_fsynced() {
        let (files, unsynced) = sync_channel(0);
        let (jobs, job_rx) = channel();
        let written = std::thread::spawn(move || {
            let is_submitted = || unsynced.recv_timeout(Duration::from_millis(20)).is_ok();
            (1..1000).find(|index| {
                jobs.send(entry(*index)).expect("the writer is running");
                is_submitted()
            })
        });
        write_all(&job_rx, files);
        assert!(written.join().expect("no panic").is_some(), "nothing was synced in 20 s");
    }

    #[test]
    fn busy_writer_reports_completions_in_batches() {
        let (jobs, job_rx) = channel();
        (1..30_000).for_each(|index| jobs.send(entry(index)).expect("the receiver is alive"));
        drop(jobs);
        assert!(write_all(&job_rx, sync_channel(0).0).len() > 1);
    }
}
