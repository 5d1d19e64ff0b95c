//! Runs the reads that return `Outcome::Defer`; see [`aikv_db::command::large_read`]. For a read such as
//! HGETALL, a background thread borrows the value and writes the reply, in the order of arrival. KEYS and a
//! large SCAN need the keyspace itself, so the main thread runs such a *listing* in time slices, for one
//! client at a time. No write waits for either.

use super::request::RequestResult;
use crate::server::Server;
use crate::server::scheduler::Due;
use aikv_clients::client::large_read::{BlockedRead, FirstByte};
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{AdmissionFlags, BlockReason, Client, ClientRole, ReplyMode};
use aikv_db::client_id::ClientId;
use aikv_db::command::large_read::{
    self, LargeRead, ReadFailure, ReadJob, ReadLimits, ReadResult, ReadSource,
};
use aikv_db::command::table::Command;
use aikv_db::command::{KeyHashHint, Outcome};
use aikv_db::resp::Args;
use aikv_sys::alloc::headroom;
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::alloc::used_memory;
use aikv_sys::background::{PoolHost, WorkerPool};
use bytes::Buf;
use std::collections::VecDeque;
use std::sync::Arc;

/// Tests and simulations have no read thread, and run a job after this many event-loop iterations on average.
const SIMULATED_ITERATIONS: u64 = 4;
/// Each job can keep its own old version of a value alive. More jobs would only wait for the thread, so
/// further reads wait before they take effect.
const MAX_JOBS: usize = 8;

/// The large reads in progress.
pub(in crate::server) struct LargeReads {
    /// The read thread. A canceled job returns `None`.
    thread: WorkerPool<Option<FinishedRead>>,
    /// The jobs that tests and simulations have not run yet. `None` if there is a thread.
    simulated: Option<VecDeque<QueuedRead>>,
    /// The number of jobs that are queued or running.
    jobs: usize,
    /// The client whose KEYS or SCAN is running.
    listing_client: Option<ClientId>,
    /// False only if no read is in progress or waiting. Saves an idle server from checking that.
    is_active: bool,
}

struct QueuedRead {
    client_id: ClientId,
    job: Arc<ReadJob>,
}

struct FinishedRead {
    client_id: ClientId,
    result: ReadResult,
    /// The time that the read took on the read thread.
    background_ns: u64,
}

impl LargeReads {
    pub(in crate::server) fn new(host: PoolHost) -> LargeReads {
        LargeReads {
            simulated: (!host.has_threads()).then(VecDeque::new),
            thread: WorkerPool::new("aikv-read", 1, host),
            jobs: 0,
            listing_client: None,
            is_active: false,
        }
    }

    fn has_simulated_jobs(&self) -> bool {
        self.simulated.as_ref().is_some_and(|jobs| !jobs.is_empty())
    }

    fn submit(&mut self, QueuedRead { client_id, job }: QueuedRead) {
        self.thread.submit(move || {
            Some(FinishedRead { client_id, result: job.run()?, background_ns: job.duration_ns()? })
        });
    }

    /// Returns true if a read that would wait for `cause` can start.
    fn has_room(&self, cause: WaitCause) -> bool {
        if cause == WaitCause::Listing { self.listing_client.is_none() } else { self.jobs < MAX_JOBS }
    }
}

/// Returns false if a push could overtake the reply, such as an invalidation of its key, or if the reply is
/// not sent.
fn can_reply_later(client: &Client) -> bool {
    !client.flags.is_tracking
        && client.subscriptions.is_none()
        && client.reply_mode == ReplyMode::On
        && client.role == ClientRole::Normal
}

impl Server {
    /// Blocks the client until its reply is written, or postpones the request.
    #[inline(never)]
    pub(super) fn start_large_read(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        read: LargeRead,
    ) -> RequestResult {
        if !can_reply_later(client) || self.tracking.is_redirect_target(client.id) {
            read.withdraw(&mut self.keyspace.stats);
            self.unit.deny_blocking = true;
            let outcome = self.call(client, command, args, KeyHashHint::default());
            self.unit.deny_blocking = false;
            assert!(matches!(outcome, Outcome::Done), "a read that may not defer completes");
            return RequestResult::Consumed;
        }
        let cause = match read.source {
            ReadSource::Values(_) => WaitCause::LargeRead,
            ReadSource::Keys(_) => WaitCause::Listing,
        };
        if !self.large_reads.has_room(cause) {
            read.withdraw(&mut self.keyspace.stats);
            return self.postpone(client, cause);
        }
        self.large_reads.is_active = true;
        self.stats.counters.large_reads += 1;
        let first_byte = read.first_byte(client.reply.proto).map_or(FirstByte::Unknown, FirstByte::Known);
        let (limits, mut job) = (self.read_limits(client), None);
        let (max_reply_bytes, busy_ns) = (limits.memory_bytes, self.time.now.mono_ns - self.unit.time_ns);
        match read.source {
            ReadSource::Values(read) => {
                let clock = self.time.clock.clone();
                let started =
                    ReadJob::new(read, |key| self.keyspace.lend(client.db, key), args, limits, clock);
                let job = Arc::clone(job.insert(started));
                self.queue_read(QueuedRead { client_id: client.id, job });
            }
            ReadSource::Keys(query) => {
                limits.start_listing(&mut self.keyspace, client.db, query);
                self.large_reads.listing_client = Some(client.id);
            }
        }
        let blocked =
            BlockedRead { command, args: args.to_owned(), job, busy_ns, max_reply_bytes, first_byte };
        self.blocked.block(client, BlockReason::LargeRead(Box::new(blocked)));
        RequestResult::Consumed
    }

    fn read_limits(&self, client: &Client) -> ReadLimits {
        self.budget.refresh_memory_limit();
        ReadLimits {
            proto: client.reply.proto,
            reply_bytes: self.budget.memory_limit().min(client.output_max(&self.clients.limits.output)),
            memory_bytes: self.budget.bytes_left(),
            steps: self.budget.work_limit(),
            used_bytes: used_memory(),
            total_output_bytes: OutputMemory::total_bytes() + headroom::for_request(0),
        }
    }

    fn queue_read(&mut self, read: QueuedRead) {
        match &mut self.large_reads.simulated {
            Some(jobs) => jobs.push_back(read),
            None => self.large_reads.submit(read),
        }
        self.large_reads.jobs += 1;
        self.active_checks.set(AdmissionFlags::READERS, self.keyspace.has_readers());
    }

    /// Stops the read of a client that is closing. The read is counted, so that the slow log shows a command
    /// that its client has given up on.
    pub(super) fn cancel_large_read(&mut self, client: &mut Client, read: &BlockedRead) {
        match &read.job {
            Some(job) => job.cancel(),
            None => {
                self.keyspace.end_listing();
                self.large_reads.listing_client = None;
            }
        }
        self.stats.counters.large_reads_canceled += 1;
        let ns = read.busy_ns + read.job.as_ref().map_or(0, |job| job.elapsed_ns(self.time.clock.mono_ns()));
        self.count_call(client, read.command, read.args.as_args(), client.reply.mark(), ns);
    }

    /// Returns when [`Server::advance_large_reads`] must run.
    #[inline]
    pub(in crate::server) fn large_reads_due(&self) -> Due {
        if self.large_reads.is_active { self.active_reads_due() } else { Due::Never }
    }

    #[inline(never)]
    fn active_reads_due(&self) -> Due {
        let reads = &self.large_reads;
        let has_listing = reads.listing_client.is_some() || self.blocked.waiting().has(WaitCause::Listing);
        let can_start = reads.jobs < MAX_JOBS && self.blocked.waiting().has(WaitCause::LargeRead);
        if has_listing || can_start || reads.has_simulated_jobs() || reads.thread.has_inline_result() {
            Due::Now
        } else if reads.jobs > 0 {
            Due::POLLED
        } else {
            Due::Never
        }
    }

    /// Runs a slice of the listing, delivers the finished replies, and retries the postponed requests.
    pub(in crate::server) fn advance_large_reads(&mut self, deadline_ns: u64) {
        if let Some(client_id) = self.large_reads.listing_client {
            self.run_listing(client_id, deadline_ns);
        }
        let is_due =
            self.large_reads.has_simulated_jobs() && self.keyspace.rng.below(SIMULATED_ITERATIONS) == 0;
        if let Some(read) =
            self.large_reads.simulated.as_mut().filter(|_| is_due).and_then(VecDeque::pop_front)
        {
            self.large_reads.submit(read);
        }
        while let Some(finished) = self.large_reads.thread.try_take() {
            self.large_reads.jobs -= 1;
            if let Some(finished) = finished {
                self.finish_large_read(finished);
            }
        }
        self.start_waiting_reads(WaitCause::Listing);
        self.start_waiting_reads(WaitCause::LargeRead);
        self.large_reads.is_active = self.active_reads_due() != Due::Never;
    }

    fn run_listing(&mut self, client_id: ClientId, deadline_ns: u64) {
        let (clock, start_ns) = (&self.time.clock, self.time.clock.mono_ns());
        // A fake clock does not advance, so a simulation takes one step per iteration.
        let is_simulated = self.large_reads.simulated.is_some();
        let result = large_read::advance_listing(&mut self.keyspace, &mut || {
            is_simulated || clock.mono_ns() >= deadline_ns
        });
        let client = self.clients.index_of(client_id).and_then(|index| self.clients.get_mut(index));
        if let Some(BlockReason::LargeRead(read)) = client.and_then(|client| client.blocked.as_deref_mut()) {
            read.busy_ns += clock.mono_ns() - start_ns;
        }
        if let Some(result) = result {
            self.large_reads.listing_client = None;
            self.finish_large_read(FinishedRead { client_id, result, background_ns: 0 });
        }
    }

    /// Appends the reply. The command has already held the output from this point, as far as durability and
    /// the leader lease require.
    fn finish_large_read(&mut self, FinishedRead { client_id, result, background_ns }: FinishedRead) {
        let Some(mut client) = self.clients.check_out_by_id(client_id) else { return };
        if client.awaits_large_read()
            && let Some(BlockReason::LargeRead(read)) = self.blocked.unblock(&mut client)
        {
            let mark = client.reply.mark();
            self.append_large_reply(&mut client, &read, result);
            self.count_call(&client, read.command, read.args.as_args(), mark, read.busy_ns + background_ns);
            client.complete_request();
            client.info.last_active_at = self.time.now.mono();
            if client.has_pending_input() {
                client.delay_requests();
            }
        }
        self.clients.check_in(client);
        self.limit_unsent_output();
    }

    fn append_large_reply(&mut self, client: &mut Client, read: &BlockedRead, result: ReadResult) {
        let has_sent_first_byte = read.first_byte == FirstByte::Sent;
        let error = match result {
            Ok(mut chunks) => {
                chunks[0].advance(usize::from(has_sent_first_byte));
                for chunk in &chunks {
                    client.reply.encoded(chunk);
                }
                return;
            }
            Err(ReadFailure::Error(error)) => error,
            Err(ReadFailure::TooLarge) => self.limits().drop_deferred_reply(client, read.max_reply_bytes),
        };
        self.stats.commands.record_failure(read.command.id);
        self.reply_error(client, &error);
        if has_sent_first_byte {
            client.close_now();
        }
    }

    /// Runs postponed reads here, in their order. If their clients were only woken, a new read could take the
    /// free capacity first.
    fn start_waiting_reads(&mut self, cause: WaitCause) {
        while self.large_reads.has_room(cause) && !self.scripting.is_suspended() {
            let Some(waiter) = self.blocked.waiting().of(cause).next() else { return };
            let Some(index) = self.waits().wake_client(waiter.client_id, cause) else { return };
            if let Some(client) = self.clients.get_mut(index).filter(|client| client.has_hung_up()) {
                client.record_hangup(self.time.now.mono());
            }
            self.process_input(index);
        }
    }
}
