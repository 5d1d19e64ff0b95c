//! I/O threads (`io-threads`). Each I/O thread, called a worker, has its own poll and performs the system
//! calls and TLS processing for its connections. The main thread accepts connections, parses requests and
//! runs commands. Only bytes cross threads, in one batch per iteration and direction. See "I/O threads" in
//! `docs/design/request-handling.md`.
//!
//! This file starts and stops the workers and exchanges batches with them. `link` is the main thread's side
//! of a connection, and `worker` is the other side.

mod link;
mod mailbox;
mod message;
mod wake;
mod worker;

use super::poller::{Epoll, Poller};
use super::{Host, Reactor, System};
use aikv_db::client_id::{ClientIndex, ClientTable};
use aikv_db::stats::IoThreadStats;
use aikv_sys::background::spawn_thread;
use aikv_sys::log;
use aikv_sys::uring::UringBatch;
use link::{Link, MovingLink};
use mailbox::{Batch, Mailbox};
use message::{FromWorker, ToWorker};
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, mpsc};
pub use worker::Worker;

/// The main thread's handle to a worker.
struct WorkerHandle<S> {
    to_worker: Arc<Mailbox<ToWorker<S>>>,
    from_worker: Arc<Mailbox<FromWorker<S>>>,
    /// The messages to send to the worker at the end of this iteration.
    outgoing: Batch<ToWorker<S>>,
    /// Disconnects when the thread has ended.
    stopped: mpsc::Receiver<()>,
}

/// The workers, and the clients that they serve. Empty with `io-threads 1`.
pub(super) struct IoThreads<S> {
    workers: Vec<WorkerHandle<S>>,
    /// The queue has the clients whose requests can run.
    links: ClientTable<Link>,
    /// The connections of moving sessions that the workers have yet to release.
    moving: HashMap<ClientIndex, MovingLink>,
    /// Reusable allocation for the queue of `links`.
    spare_ready: Vec<ClientIndex>,
    /// Reusable allocation for the messages of one worker.
    incoming: Batch<FromWorker<S>>,
}

impl<S> IoThreads<S> {
    pub(super) fn new() -> IoThreads<S> {
        IoThreads {
            workers: Vec::new(),
            links: ClientTable::default(),
            moving: HashMap::new(),
            spare_ready: Vec::new(),
            incoming: Batch::default(),
        }
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !self.workers.is_empty()
    }

    pub(super) fn has_moving_sessions(&self) -> bool {
        !self.moving.is_empty()
    }

    /// Returns true if the main thread may sleep in its next poll. The workers then wake it when necessary.
    #[inline]
    pub(super) fn try_sleep(&self) -> bool {
        !self.links.has_queued() && self.workers.iter().all(|worker| worker.from_worker.try_sleep())
    }

    /// Sends each worker the messages of this iteration.
    #[inline]
    pub(super) fn post(&mut self) {
        for worker in &mut self.workers {
            worker.to_worker.post(&mut worker.outgoing);
        }
    }
}

impl Reactor<System> {
    /// Starts `io-threads - 1` workers, because the option also counts the main thread. The number of workers
    /// is capped at the number of CPUs that the affinity mask and the CPU quota allow.
    ///
    /// # Errors
    /// Fails if a thread or its poll cannot be created.
    pub(super) fn start_workers(&mut self) -> io::Result<()> {
        let wanted = self.server.config.io_threads as usize - 1;
        if wanted == 0 {
            return Ok(());
        }
        let count = std::thread::available_parallelism().map_or(wanted, |cpus| wanted.min(cpus.get()));
        if count < wanted {
            log::warn!(
                "Starting {count} of {wanted} I/O worker threads, one for each available CPU. Set io-threads \
                 to {} or less, or allow more CPUs.",
                count + 1
            );
        }
        let start_worker = |number: usize| {
            let uring = self.poller.can_batch().then(UringBatch::new).and_then(Result::ok);
            let worker = self.add_worker(Epoll::new(uring)?);
            spawn_thread(&format!("aikv-io-{number}"), move || worker.run())
        };
        (1..=count).try_for_each(start_worker).map_err(|error| {
            io::Error::other(format!("Failed to start an I/O thread: {error}. Lower io-threads."))
        })
    }
}

impl<H: Host> Reactor<H> {
    /// Returns a new worker, which the caller must run.
    pub fn add_worker(&mut self, poller: H::Poller) -> Worker<H::Poller> {
        let from_worker = Mailbox::new(self.poller.wake_fn());
        let (running, stopped) = mpsc::channel();
        let worker = Worker::new(poller, Arc::clone(&from_worker), self.server.time.clock.clone(), running);
        let to_worker = worker.mailbox();
        self.io_threads.workers.push(WorkerHandle {
            to_worker,
            from_worker,
            outgoing: Batch::default(),
            stopped,
        });
        self.server.stats.io_workers.push(IoThreadStats::default());
        worker
    }

    /// Handles the messages of all workers. Runs no request.
    pub(super) fn receive_from_workers(&mut self) {
        let mut batch = std::mem::take(&mut self.io_threads.incoming);
        for worker in 0..self.io_threads.workers.len() {
            self.io_threads.workers[worker].from_worker.take(&mut batch);
            let mut bytes = &batch.bytes[..];
            for message in batch.messages.drain(..) {
                self.handle_report(worker, message, &mut bytes);
            }
            batch.recycle();
        }
        self.io_threads.incoming = batch;
    }

    /// Stops the workers and waits for their threads to end. Each worker first writes as much of the
    /// remaining output as its sockets accept. A worker never waits for a client, so a slow reader does not
    /// delay the exit.
    pub(super) fn stop_workers(&mut self) {
        if !self.io_threads.is_active() {
            return;
        }
        self.receive_from_workers();
        self.hand_over_final_output();
        for worker in &mut self.io_threads.workers {
            worker.outgoing.push(ToWorker::Stop);
        }
        self.io_threads.post();
        for worker in &self.io_threads.workers {
            let _disconnected = worker.stopped.recv();
        }
    }
}
