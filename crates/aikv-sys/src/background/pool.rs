//! A pool of threads whose jobs return a result to the event loop.

use super::{Background, Shared, spawn_thread};
use crate::{alloc, log};
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

type Job<T> = Box<dyn FnOnce() -> T + Send>;

/// The jobs that no thread has taken yet. `None` ends one thread. A channel behind a mutex would wake two
/// threads for each job.
struct Queue<T> {
    jobs: Mutex<VecDeque<Option<Job<T>>>>,
    added: Condvar,
}

impl<T> Queue<T> {
    fn push(&self, job: Option<Job<T>>) {
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner).push_back(job);
        self.added.notify_one();
    }

    fn pop(&self) -> Option<Job<T>> {
        self.added.wait_while(self.jobs.lock().ok()?, |jobs| jobs.is_empty()).ok()?.pop_front()?
    }
}

/// The event loop that a pool wakes. The pools of [`Background::inline`] have no threads either.
#[derive(Clone)]
pub struct PoolHost(Option<Arc<Shared>>);

impl PoolHost {
    /// Returns false in tests and simulations, whose jobs run on the main thread.
    pub fn has_threads(&self) -> bool {
        self.0.is_some()
    }
}

impl Background {
    /// Returns a host whose pools signal their results through [`Background::wake_fd`].
    pub fn pool_host(&self) -> PoolHost {
        PoolHost(self.workers.as_ref().map(|_| Arc::clone(&self.shared)))
    }
}

/// Starts jobs in the order of their arrival. Threads start when they are first needed, and end after the
/// pool is dropped. The caller must limit the number of jobs.
pub struct WorkerPool<T> {
    name: &'static str,
    host: PoolHost,
    threads: usize,
    max_threads: usize,
    /// Jobs whose results have not been taken.
    pending: usize,
    queue: Arc<Queue<T>>,
    result_sender: Sender<T>,
    results: Receiver<T>,
}

impl<T: Send + 'static> WorkerPool<T> {
    /// Creates a pool without starting a thread.
    pub fn new(name: &'static str, max_threads: usize, host: PoolHost) -> Self {
        let (result_sender, results) = channel();
        let queue = Arc::new(Queue { jobs: Mutex::default(), added: Condvar::new() });
        WorkerPool { name, host, threads: 0, max_threads, pending: 0, queue, result_sender, results }
    }

    /// Queues a job. Without threads, runs it before returning.
    pub fn submit(&mut self, job: impl FnOnce() -> T + Send + 'static) {
        self.pending += 1;
        if self.threads < self.pending.min(self.max_threads) {
            self.add_thread();
        }
        match self.threads {
            0 => self.result_sender.send(job()).expect("the pool holds the receiver"),
            _ => self.queue.push(Some(Box::new(job))),
        }
    }

    fn add_thread(&mut self) {
        let Some(shared) = self.host.0.clone() else { return };
        let (queue, results) = (Arc::clone(&self.queue), self.result_sender.clone());
        let started = spawn_thread(self.name, move || {
            while let Some(job) = queue.pop() {
                let result = job();
                alloc::publish();
                let _pool_may_be_gone = results.send(result);
                shared.wake();
            }
        });
        match started {
            Ok(()) => self.threads += 1,
            // The next job tries again.
            Err(error) => {
                log::limited!(Warn, self.name, "Failed to start a thread {}; retrying: {error}", self.name)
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

impl<T> Drop for WorkerPool<T> {
    fn drop(&mut self) {
        for _ in 0..self.threads {
            self.queue.push(None);
        }
    }
}
