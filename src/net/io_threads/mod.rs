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

use super::Reactor;
use super::connection::ClientTable;
use crate::server::Server;
use aikv_db::client_id::ClientIndex;
use aikv_db::stats::IoThreadStats;
use aikv_sys::background::spawn_thread;
use aikv_sys::log;
use link::{Link, MovingLink};
use mailbox::{Batch, Mailbox};
use message::{FromWorker, ToWorker};
use mio::Waker;
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, mpsc};
use worker::Worker;

/// The main thread's handle to a worker.
struct WorkerHandle {
    to_worker: Arc<Mailbox<ToWorker>>,
    from_worker: Arc<Mailbox<FromWorker>>,
    /// The messages to send to the worker at the end of this iteration.
    outgoing: Batch<ToWorker>,
    /// Disconnects when the thread has ended.
    stopped: mpsc::Receiver<()>,
}

/// The workers, and the clients that they serve. Empty with `io-threads 1`.
#[derive(Default)]
pub(super) struct IoThreads {
    workers: Vec<WorkerHandle>,
    links: ClientTable<Link>,
    /// The connections of moving sessions that the workers have yet to release, by token.
    moving: HashMap<usize, MovingLink>,
    /// Clients whose requests can run.
    ready: Vec<ClientIndex>,
    /// Reusable allocation for `ready`.
    spare_ready: Vec<ClientIndex>,
    /// Reusable allocation for the messages of one worker.
    incoming: Batch<FromWorker>,
}

impl IoThreads {
    /// Starts `io-threads - 1` workers, because the option also counts the main thread. The number of workers
    /// is capped at the number of CPUs that the affinity mask and the CPU quota allow. `waker` wakes the main
    /// thread.
    ///
    /// # Errors
    /// Fails if a thread or its poll cannot be created.
    pub(super) fn start(server: &mut Server, waker: &Arc<Waker>, has_uring: bool) -> io::Result<IoThreads> {
        let wanted = server.config.io_threads as usize - 1;
        if wanted == 0 {
            return Ok(IoThreads::default());
        }
        let count = std::thread::available_parallelism().map_or(wanted, |cpus| wanted.min(cpus.get()));
        if count < wanted {
            log::warn!(
                "Starting {count} of {wanted} I/O worker threads, one for each available CPU. Set io-threads \
                 to {} or less, or allow more CPUs.",
                count + 1
            );
        }
        let start_worker = |number: usize| -> io::Result<WorkerHandle> {
            let from_worker = Mailbox::new(Arc::clone(waker));
            let worker = Worker::new(Arc::clone(&from_worker), server.time.clock.clone(), has_uring)?;
            let to_worker = worker.mailbox();
            let (running, stopped) = mpsc::channel();
            spawn_thread(&format!("aikv-io-{number}"), move || {
                worker.run();
                drop(running);
            })?;
            Ok(WorkerHandle { to_worker, from_worker, outgoing: Batch::default(), stopped })
        };
        let workers = (1..=count).map(start_worker).collect::<io::Result<_>>().map_err(|error| {
            io::Error::other(format!("Failed to start an I/O thread: {error}. Lower io-threads."))
        })?;
        server.stats.io_workers = vec![IoThreadStats::default(); count];
        Ok(IoThreads { workers, ..IoThreads::default() })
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
        self.ready.is_empty() && self.workers.iter().all(|worker| worker.from_worker.try_sleep())
    }

    /// Sends each worker the messages of this iteration.
    #[inline]
    pub(super) fn post(&mut self) {
        for worker in &mut self.workers {
            worker.to_worker.post(&mut worker.outgoing);
        }
    }
}

impl Reactor {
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
