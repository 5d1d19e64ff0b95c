//! Background threads for work that must not block the event loop: freeing large values, and file I/O such as
//! fsync. This is the counterpart of `bio.c` in Redis. Each kind of work has its own thread, so that freeing
//! a large value does not delay a reply that is waiting for an fsync. Results are collected in lists, and a
//! pipe wakes the event loop.
//!
//! Each thread's queue holds [`QUEUE_LIMIT`] jobs. If the lazy-free queue is full, the caller frees the value
//! itself, which slows the caller down. If the fsync queue is full, the caller blocks until there is space. A
//! fork child must not use this module.

mod pool;

pub use pool::{PoolHost, WorkerPool};

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{JoinHandle, Thread};

use crate::alloc::ledger::{DeletedMemory, Ledger};
use crate::signals::WakePipe;
use crate::{alloc, throttle};

/// Capacity of each job queue. Its memory (about 100 KiB) is allocated at startup.
pub(crate) const QUEUE_LIMIT: usize = 2_048;

/// Handle to the lazy-free and fsync threads. Dropping it waits for all queued jobs.
#[derive(Debug)]
pub struct Background {
    shared: Arc<Shared>,
    /// `None` runs every job inline in the caller.
    workers: Option<Workers>,
}

/// The result of a job on the fsync thread.
#[derive(Debug)]
pub struct Completion {
    /// The token that was passed when the job was submitted.
    pub token: u64,
    /// The outcome of the job's file operations.
    pub result: io::Result<()>,
}

#[derive(Debug)]
struct Workers {
    free: Worker,
    sync: Worker,
}

#[derive(Debug)]
struct Worker {
    /// `None` only during drop.
    queue: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

/// State shared between the workers and the [`Background`] handle.
#[derive(Debug)]
struct Shared {
    pending_objects: AtomicU64,
    freed_objects: AtomicU64,
    pending_syncs: AtomicU64,
    completions: Mutex<Vec<Completion>>,
    /// Tokens passed to [`Background::notify_when_freed`]. A token is added once all jobs queued before it
    /// have finished.
    freed_tokens: Mutex<Vec<u64>>,
    /// `None` without threads, whose results are ready when their job has been submitted.
    pipe: Option<WakePipe>,
}

enum Job {
    Free {
        value: Box<dyn Any + Send>,
        weight: u64,
        memory: DeletedMemory,
    },
    /// File I/O that produces a [`Completion`].
    Work {
        work: Box<dyn FnOnce() -> io::Result<()> + Send>,
        token: u64,
    },
    /// Reports the token once all earlier jobs in the queue have finished.
    Notify(u64),
    /// Signals the channel once all earlier jobs in the queue have finished.
    Barrier(SyncSender<()>),
}

impl Shared {
    fn run(&self, job: Job) {
        match job {
            Job::Free { value, weight, memory } => {
                drop(value);
                alloc::publish();
                drop(memory);
                // A thread that sees no pending objects must also see that their memory is free.
                self.pending_objects.fetch_sub(weight, Ordering::Release);
                self.freed_objects.fetch_add(weight, Ordering::Relaxed);
            }
            Job::Work { work, token } => self.complete(token, work()),
            Job::Notify(token) => {
                self.freed_tokens.lock().unwrap_or_else(PoisonError::into_inner).push(token);
                self.wake();
            }
            // The receiver may already be gone, which is harmless.
            Job::Barrier(done) => drop(done.send(())),
        }
    }
}

impl Shared {
    /// Records the result of a job on the fsync thread and wakes the event loop.
    fn complete(&self, token: u64, result: io::Result<()>) {
        let mut completions = self.completions.lock().unwrap_or_else(PoisonError::into_inner);
        completions.push(Completion { token, result });
        drop(completions);
        self.pending_syncs.fetch_sub(1, Ordering::Release);
        self.wake();
    }
}

impl Worker {
    /// The thread has the priority of the event loop. With less, a busy server would allocate faster than
    /// this thread frees, and hold two datasets during a full resync.
    fn start(name: &str, shared: &Arc<Shared>) -> io::Result<Worker> {
        let (sender, receiver): (SyncSender<Job>, Receiver<Job>) = sync_channel(QUEUE_LIMIT);
        let (shared, ledger) = (Arc::clone(shared), Ledger::current());
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            ledger.join();
            block_signals();
            if std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1) {
                throttle::enable_throttling();
            }
            let mut has_freed_values = false;
            while let Some(job) = next_job(&receiver, &mut has_freed_values) {
                has_freed_values |= matches!(job, Job::Free { .. });
                shared.run(job);
                alloc::publish();
            }
        })?;
        Ok(Worker { queue: Some(sender), thread: Some(thread) })
    }

    fn queue(&self) -> &SyncSender<Job> {
        self.queue.as_ref().expect("the queue is closed only during drop")
    }

    /// Queues a job without blocking. Returns the job if the queue is full.
    fn try_submit(&self, job: Job) -> Result<(), Job> {
        self.queue().try_send(job).map_err(|error| match error {
            TrySendError::Full(job) => job,
            TrySendError::Disconnected(_) => panic!("a background thread exited unexpectedly"),
        })
    }
}

/// Waits for the next job. Returns `None` when the queue is closed. Before blocking, flushes the allocator's
/// thread cache if values were freed. This thread never reuses their blocks, which would otherwise stay in
/// the cache and keep their slabs from being released. A flush after each commit would only slow the commits.
fn next_job(queue: &Receiver<Job>, has_freed_values: &mut bool) -> Option<Job> {
    match queue.try_recv() {
        Err(TryRecvError::Empty) => {
            if std::mem::take(has_freed_values) {
                alloc::flush_thread_cache();
            }
            queue.recv().ok()
        }
        job => job.ok(),
    }
}

/// Spawns a detached thread with the server's signals blocked and memory accounting enabled.
///
/// # Errors
/// Fails if the OS cannot create the thread.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let ledger = Ledger::current();
    let run = move || {
        ledger.join();
        block_signals();
        // This thread frees memory that other threads allocated. Calling `publish` once makes the thread
        // publish again when it exits, so that those frees are subtracted from the used memory.
        alloc::publish();
        work();
        retire_thread_handle();
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// Leaves the handle of an exiting thread for a later thread to free. The standard library would free it
/// after the last [`alloc::publish`], so that the used memory would grow with every thread.
fn retire_thread_handle() {
    /// A thread has almost certainly exited when this many others have finished their work.
    const RETIRED_MAX: usize = 64;
    static RETIRED: Mutex<VecDeque<Thread>> = Mutex::new(VecDeque::new());
    let mut retired = RETIRED.lock().unwrap_or_else(PoisonError::into_inner);
    if retired.len() == RETIRED_MAX {
        retired.pop_front();
    }
    retired.push_back(std::thread::current());
}

/// Blocks the server's signals in the calling thread. The kernel then delivers them to the main thread, where
/// they interrupt system calls.
fn block_signals() {
    // SAFETY: all-zero is a valid `sigset_t`, and the set is initialized before use. Only this thread's mask
    // changes. Fault signals such as SIGSEGV are not in the set and still reach the faulting thread.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGUSR1, libc::SIGALRM] {
            libc::sigaddset(&mut set, signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut());
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            // `join` fails only if the worker panicked. Outside of tests, a panic aborts the process, so the
            // error can be ignored.
            let _ = thread.join();
        }
    }
}

impl Background {
    /// Starts the `aikv-free` and `aikv-sync` threads. Call this after daemonizing.
    ///
    /// # Errors
    /// Fails if a thread or the descriptor that signals completions cannot be created.
    pub fn start() -> io::Result<Background> {
        let shared = Arc::new(Shared::new(Some(WakePipe::new()?)));
        let workers = Workers {
            free: Worker::start("aikv-free", &shared)?,
            sync: Worker::start("aikv-sync", &shared)?,
        };
        Ok(Background { shared, workers: Some(workers) })
    }

    /// Creates a handle without threads or descriptors, which runs every job before returning.
    pub fn inline() -> Background {
        Background { shared: Arc::new(Shared::new(None)), workers: None }
    }

    /// Drops a value in the background. `weight` is the number of keys in the value. That number is added to
    /// [`Background::pending_objects`], and moves to [`Background::freed_objects`] once the value has been
    /// dropped.
    pub fn drop_later(&self, value: Box<dyn Any + Send>, weight: usize) {
        self.free(value, weight as u64, DeletedMemory::default());
    }

    /// Drops one object in the background and keeps its estimated size in the ledger until then.
    pub fn drop_measured(&self, value: Box<dyn Any + Send>, bytes: usize) {
        self.free(value, 1, DeletedMemory::new(bytes));
    }

    fn free(&self, value: Box<dyn Any + Send>, weight: u64, memory: DeletedMemory) {
        self.shared.pending_objects.fetch_add(weight, Ordering::Relaxed);
        self.submit_or_run(|workers| &workers.free, Job::Free { value, weight, memory });
    }

    /// Makes [`Background::take_freed_tokens`] return `token` once all values submitted so far have been
    /// dropped. If the queue is full, the token is reported immediately.
    pub fn notify_when_freed(&self, token: u64) {
        self.submit_or_run(|workers| &workers.free, Job::Notify(token));
    }

    /// Returns the tokens that have become ready since the last call, in order. The tokens come from
    /// [`Background::notify_when_freed`].
    pub fn take_freed_tokens(&self) -> Vec<u64> {
        std::mem::take(&mut *self.shared.freed_tokens.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the number of objects waiting to be freed (INFO `lazyfree_pending_objects`).
    pub fn pending_objects(&self) -> u64 {
        self.shared.pending_objects.load(Ordering::Acquire)
    }

    /// Returns the number of objects freed so far (INFO `lazyfreed_objects`).
    pub fn freed_objects(&self) -> u64 {
        self.shared.freed_objects.load(Ordering::Relaxed)
    }

    /// Resets the count of freed objects (`CONFIG RESETSTAT`).
    pub fn reset_freed_objects(&self) {
        self.shared.freed_objects.store(0, Ordering::Relaxed);
    }

    /// Queues file I/O, such as a write followed by an fsync, on the fsync thread. Jobs run in submission
    /// order, and [`Background::take_completions`] returns the result with `token`.
    pub fn submit_io(&self, work: Box<dyn FnOnce() -> io::Result<()> + Send>, token: u64) {
        self.queue_sync(Job::Work { work, token });
    }

    fn queue_sync(&self, job: Job) {
        self.shared.pending_syncs.fetch_add(1, Ordering::Relaxed);
        match &self.workers {
            None => self.shared.run(job),
            Some(workers) => {
                let sent = workers.sync.queue().send(job);
                assert!(sent.is_ok(), "a background thread exited unexpectedly");
            }
        }
    }

    /// Returns the number of fsync and file I/O jobs that are queued or running.
    pub fn pending_syncs(&self) -> u64 {
        self.shared.pending_syncs.load(Ordering::Acquire)
    }

    /// Returns the completions since the last call, in order, and clears [`Background::wake_fd`].
    pub fn take_completions(&self) -> Vec<Completion> {
        if let Some(pipe) = &self.shared.pipe {
            pipe.drain();
        }
        let mut completions = self.shared.completions.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *completions)
    }

    /// Returns a descriptor that becomes readable when there are completions or freed tokens. A handle
    /// without threads has none.
    pub fn wake_fd(&self) -> Option<RawFd> {
        self.shared.pipe.as_ref().map(WakePipe::fd)
    }

    /// Blocks until all jobs submitted so far have finished. Used at shutdown and before a file is reused.
    pub fn wait_idle(&self) {
        self.wait_freed();
        self.wait_synced();
    }

    /// Blocks until the lazy-free thread has finished all jobs submitted so far.
    pub fn wait_freed(&self) {
        self.wait_for(|workers| &workers.free);
    }

    /// Blocks until the fsync thread has finished all jobs submitted so far.
    pub fn wait_synced(&self) {
        self.wait_for(|workers| &workers.sync);
    }

    fn wait_for(&self, which: impl FnOnce(&Workers) -> &Worker) {
        let Some(workers) = &self.workers else { return };
        let (done, wait) = sync_channel(1);
        let sent = which(workers).queue().send(Job::Barrier(done));
        assert!(sent.is_ok() && wait.recv().is_ok(), "a background thread exited unexpectedly");
    }

    /// Queues a job, or runs it inline if there are no threads or the queue is full.
    fn submit_or_run(&self, which: impl FnOnce(&Workers) -> &Worker, job: Job) {
        let submitted = match &self.workers {
            None => Err(job),
            Some(workers) => which(workers).try_submit(job),
        };
        if let Err(job) = submitted {
            self.shared.run(job);
        }
    }
}

impl Shared {
    fn new(pipe: Option<WakePipe>) -> Shared {
        Shared {
            pending_objects: AtomicU64::new(0),
            freed_objects: AtomicU64::new(0),
            pending_syncs: AtomicU64::new(0),
            completions: Mutex::new(Vec::new()),
            freed_tokens: Mutex::new(Vec::new()),
            pipe,
        }
    }

    fn wake(&self) {
        if let Some(pipe) = &self.pipe {
            pipe.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::io::Write;
    use std::os::fd::OwnedFd;

    fn is_readable(fd: RawFd, timeout_ms: i32) -> bool {
        let mut poll = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        // SAFETY: `poll` is one valid `pollfd`.
        unsafe { libc::poll(&mut poll, 1, timeout_ms) == 1 }
    }

    fn fsync_later(background: &Background, file: Arc<File>, token: u64) {
        background.submit_io(Box::new(move || crate::file::fdatasync(&file)), token);
    }

    fn exercise(background: &Background) {
        let file = Arc::new(tempfile::tempfile().unwrap());
        (&*file).write_all(b"x").unwrap();
        for token in [7, 8] {
            fsync_later(background, Arc::clone(&file), token);
        }
        background.drop_later(Box::new(vec![vec![1u8; 100]; 1_000]), 1_000);
        background.notify_when_freed(5);
        background.wait_idle();
        assert!(background.wake_fd().is_none_or(|fd| is_readable(fd, 1_000)));
        let completions = background.take_completions();
        assert_eq!(
            completions.iter().map(|end| (end.token, end.result.is_ok())).collect::<Vec<_>>(),
            [(7, true), (8, true)]
        );
        assert!(background.wake_fd().is_none_or(|fd| !is_readable(fd, 0)));
        assert!(background.take_completions().is_empty());
        assert_eq!((background.pending_objects(), background.freed_objects()), (0, 1_000));
        assert_eq!((background.pending_syncs(), background.take_freed_tokens()), (0, vec![5]));
        background.reset_freed_objects();
        assert_eq!(background.freed_objects(), 0);
    }

    #[test]
    fn threaded_and_inline_modes_behave_the_same() {
        let _guard = crate::file::exclusive();
        exercise(&Background::start().unwrap());
        exercise(&Background::inline());
        assert_eq!(Background::inline().wake_fd(), None);
    }

    #[test]
    fn full_queue_frees_inline() {
        let _guard = crate::file::exclusive();
        struct Gate(Receiver<()>);
        impl Drop for Gate {
            fn drop(&mut self) {
                let _ = self.0.recv();
            }
        }
        let background = Background::start().unwrap();
        let (open, gate) = sync_channel(1);
        background.drop_later(Box::new(Gate(gate)), 1);
        for _ in 0..2 * QUEUE_LIMIT {
            background.drop_later(Box::new(1u64), 1);
        }
        let freed = background.freed_objects();
        assert!(freed >= QUEUE_LIMIT as u64 - 1, "{freed}");
        // The fsync thread is not blocked.
        fsync_later(&background, Arc::new(tempfile::tempfile().unwrap()), 1);
        assert!(is_readable(background.wake_fd().unwrap(), 5_000));
        open.send(()).unwrap();
        background.wait_idle();
        assert_eq!(background.freed_objects(), 2 * QUEUE_LIMIT as u64 + 1);
    }

    #[test]
    fn failed_fsync_is_reported() {
        let _guard = crate::file::exclusive();
        let background = Background::start().unwrap();
        // fsync fails on a pipe.
        let (reader, _writer) = std::io::pipe().unwrap();
        fsync_later(&background, Arc::new(File::from(OwnedFd::from(reader))), 3);
        background.wait_idle();
        let completions = background.take_completions();
        assert!(completions.len() == 1 && completions[0].result.is_err());
    }
}
