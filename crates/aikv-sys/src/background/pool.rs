//! A pool of threads whose jobs return a result to the event loop.

use super::{Background, Shared, spawn_thread};
use crate::{alloc, log, signals};
use std::os::fd::AsRawFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

type Job<T> = Box<dyn FnOnce() -> T + Send>;

/// The event loop that a pool wakes. The pools of [`Background::inline`] have no threads either.
#[derive(Clone)]
pub struct PoolHost(Option<Arc<Shared>>);

impl Background {
    /// Returns a host whose pools signal their results through [`Background::wake_fd`].
    pub fn pool_host(&self) -> PoolHost {
        PoolHost(self.workers.as_ref().map(|_| Arc::clone(&self.shared)))
    }
}

/// Runs jobs in any order. Threads start when they are first needed, and end after the pool is dropped. The
/// caller must limit the number of jobs.
pub struct WorkerPool<T> {
    name: &'static str,
    host: PoolHost,
    threads: usize,
    max_threads: usize,
    /// Jobs whose results have not been taken.
    pending: usize,
    job_sender: Sender<Job<T>>,
    jobs: Arc<Mutex<Receiver<Job<T>>>>,
    result_sender: Sender<T>,
    results: Receiver<T>,
}

impl<T: Send + 'static> WorkerPool<T> {
    /// Creates a pool without starting a thread.
    pub fn new(name: &'static str, max_threads: usize, host: PoolHost) -> Self {
        let ((job_sender, jobs), (result_sender, results)) = (channel(), channel());
        let jobs = Arc::new(Mutex::new(jobs));
        WorkerPool {
            name,
            host,
            threads: 0,
            max_threads,
            pending: 0,
            job_sender,
            jobs,
            result_sender,
            results,
        }
    }

    /// Queues a job. Without threads, runs it before returning.
    pub fn submit(&mut self, job: impl FnOnce() -> T + Send + 'static) {
        self.pending += 1;
        if self.threads < self.pending.min(self.max_threads) {
            self.add_thread();
        }
        let is_sent = match self.threads {
            0 => self.result_sender.send(job()).is_ok(),
            _ => self.job_sender.send(Box::new(job)).is_ok(),
        };
        assert!(is_sent, "the pool holds both receivers");
    }

    fn add_thread(&mut self) {
        let Some(shared) = self.host.0.clone() else { return };
        let (jobs, results) = (Arc::clone(&self.jobs), self.result_sender.clone());
        let next_job = move || jobs.lock().ok()?.recv().ok();
        let started = spawn_thread(self.name, move || {
            while let Some(job) = next_job() {
                let result = job();
                alloc::publish();
                let _pool_may_be_gone = results.send(result);
                signals::wake(shared.wake.as_raw_fd());
            }
        });
        match started {
            Ok(()) => self.threads += 1,
            Err(error) => {
                log::warn!("Failed to start a thread {}; continuing without it: {error}", self.name);
                self.max_threads = self.threads;
            }
        }
    }

    /// Returns true if the results of all jobs have been taken.
    pub fn is_idle(&self) -> bool {
        self.pending == 0
    }

    /// Returns true if a result is ready for which the event loop will not be woken.
    pub fn has_inline_result(&self) -> bool {
        self.threads == 0 && !self.is_idle()
    }

    /// Takes a result if one is ready.
    pub fn try_take(&mut self) -> Option<T> {
        let result = if self.is_idle() { None } else { self.results.try_recv().ok() };
        result.inspect(|_| self.pending -= 1)
    }

    /// Waits for a result. Returns `None` if the pool is idle.
    pub fn take(&mut self) -> Option<T> {
        self.pending = self.pending.checked_sub(1)?;
        self.results.recv().ok()
    }
}
