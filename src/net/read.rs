//! The read half of an event loop iteration. Each ready client is read once and runs one batch of requests,
//! in event order. When several clients have short requests, one system call reads from all of them, and
//! their keys are prefetched together, as if the requests formed one pipeline. Replies are sent later, by
//! `net::write`. After all clients have run their batch, long pipelines and the link to the primary continue
//! in proportion to the time of those batches.

use super::batch::{self, BATCH_READ_BYTES, SHORT_INPUT};
use super::connection::Connection;
use super::{Host, Reactor};
use crate::server::Server;
use crate::server::ending::PeerState;
use crate::server::exec::prefetch::PREFETCH_CLIENTS;
use crate::server::exec::request::BatchResult;
use aikv_clients::client::{Client, ClientRole, DebugMode};
use aikv_db::client_id::ClientIndex;

/// Maximum bytes per read from a client, as in Redis. The rest waits in the socket, which slows down the
/// sender.
pub(super) const READ_BUDGET: usize = 16 * 1024;
/// Once an iteration has read this many bytes, the remaining clients wait for the next one. A replica or
/// subscriber is sent only what its socket takes at the end of an iteration, a few MiB at most. With more
/// input than that per iteration, it would fall behind, however fast it reads.
const ITERATION_READ_BUDGET: usize = 1024 * 1024;
/// Maximum bytes per read from the primary, which sends in bulk. An iteration can have many such reads.
const PRIMARY_READ_BUDGET: usize = 256 * 1024;
pub(super) const BATCH_BUFFERS_BYTES: usize = BATCH_READ_BYTES * PREFETCH_CLIENTS;

/// Returns true if the client's requests may run without another visit to its connection.
fn can_continue(client: &Client) -> bool {
    client.role == ClientRole::Normal && client.debug == DebugMode::Off && client.blocked.is_none()
}

/// A blocked client is still read, to detect a disconnect.
#[inline]
fn wants_input(client: &Client) -> bool {
    client.close.is_none() && client.wants_input()
}

/// Counts the input, and disconnects the client if it exceeds `client-query-buffer-limit`.
#[inline]
fn account_read(server: &mut Server, budget_left: &mut usize, index: ClientIndex, bytes: usize) {
    *budget_left = budget_left.saturating_sub(bytes);
    server.stats.counters.net_input_bytes += bytes as u64;
    server.stats.counters.reads += 1;
    server.clients.check_query_buffer(index, server.config.client_query_buffer_limit);
}

impl<H: Host> Reactor<H> {
    /// Serves the ready clients of the I/O threads, and then those of the main thread, which are `ready`.
    #[inline]
    pub(super) fn process_ready_clients(&mut self, ready: &[ClientIndex]) {
        let start_ns = self.server.time.now.mono_ns;
        if self.io_threads.is_active() {
            self.process_worker_clients();
        }
        self.read_budget_left = ITERATION_READ_BUDGET;
        for indexes in ready.chunks(PREFETCH_CLIENTS) {
            if self.read_budget_left > 0 {
                self.process_chunk(indexes);
            } else {
                self.unserved.extend_from_slice(indexes);
            }
        }
        while let Some(index) = self.unserved.pop() {
            self.connections.enqueue_first(index);
        }
        if !self.pipelines.is_empty() {
            self.continue_pipelines(start_ns);
        }
    }

    /// Runs more of the requests that pipelines have sent, for as long as the other clients have taken since
    /// `start_ns`. With one batch per iteration, a few slow requests would slow a pipeline far more than in
    /// Redis, which runs all that it has read. The clients are on the next ready list already.
    fn continue_pipelines(&mut self, start_ns: u64) {
        let (server, pipelines_ns) = (&self.server, std::mem::take(&mut self.pipelines_ns));
        let others_ns = (server.time.now.mono_ns - start_ns).saturating_sub(pipelines_ns);
        let deadline_ns = server.time.now.mono_ns + others_ns;
        let mut pipelines = std::mem::take(&mut self.pipelines);
        while !pipelines.is_empty() {
            pipelines
                .retain(|it| self.server.time.clock.mono_ns() < deadline_ns && self.continue_pipeline(*it));
        }
        self.pipelines = pipelines;
    }

    /// Runs one more batch, after another read if necessary. Returns false if the client cannot continue.
    fn continue_pipeline(&mut self, index: ClientIndex) -> bool {
        let client =
            self.server.clients.get(index).filter(|it| can_continue(it) && !it.has_delayed_requests());
        let Some(client) = client else { return false };
        if client.query_buf.has_more() {
            return self.server.process_input(index) == BatchResult::More || self.has_unread_requests(index);
        }
        if !self.has_unread_requests(index) {
            return false;
        }
        self.read_client(index);
        self.serve_client(index)
    }

    /// Returns true if a client of the main thread has more in its socket, and this iteration may read it.
    fn has_unread_requests(&self, index: ClientIndex) -> bool {
        let is_idle = |it: &Client| wants_input(it) && !it.is_paused() && !self.is_reading_big_arg(index);
        self.read_budget_left > 0
            && self.connections.get(index).is_some_and(|it| it.is_readable())
            && self.server.clients.get(index).is_some_and(is_idle)
    }

    /// Reads and applies more of the primary's input, in proportion to the requests of this iteration. The
    /// primary's commands create background work too, so their time counts as that of requests afterward.
    pub(super) fn continue_primary_link(&mut self) {
        // A link with input left is on the next ready list, and stays there.
        let has_input = |index: &ClientIndex| self.connections.is_queued(*index);
        let Some(index) = self.server.primary_link_index().filter(has_input) else { return };
        let deadline_ns = self.server.proportional_deadline_ns();
        let progress =
            |server: &Server| server.stats.counters.net_input_bytes + server.replication.stats.input_bytes;
        while self.server.time.clock.mono_ns() < deadline_ns {
            let before = progress(&self.server);
            self.server.continue_diskless_load(deadline_ns);
            self.read_client(index);
            if !self.serve_client(index) || progress(&self.server) == before {
                break;
            }
        }
        self.server.time.refresh();
    }

    fn process_chunk(&mut self, indexes: &[ClientIndex]) {
        let has_data = self.batch_read(indexes);
        for (&index, was_read) in indexes.iter().zip(has_data) {
            if !was_read && self.read_budget_left == 0 {
                self.unserved.push(index);
                continue;
            }
            if !was_read {
                self.read_client(index);
            }
            if indexes.len() > 1 && self.defer_for_prefetch(index) {
                continue;
            }
            if !self.prefetch_batch.is_empty() {
                self.run_prefetch_batch();
            }
            let start_ns = self.server.time.now.mono_ns;
            let mut has_more_work = self.serve_client(index);
            if was_read && let Some(client) = self.server.clients.get_mut(index) {
                // A batched read fills the client's own buffer. Shrink that buffer to the size of the
                // remaining input. The client then keeps no more memory than if it had used the shared query
                // buffer.
                client.query_buf.return_shared(&mut Vec::new());
            }
            // The rest of a big argument has probably arrived already. Reading it now saves an iteration.
            if has_more_work && self.read_budget_left > 0 && self.is_reading_big_arg(index) {
                self.read_client(index);
                has_more_work = self.serve_client(index);
            }
            if has_more_work {
                self.connections.enqueue(index);
                self.note_pipeline(index, start_ns);
            }
        }
        if !self.prefetch_batch.is_empty() {
            self.run_prefetch_batch();
        }
    }

    /// Queues a client for [`Reactor::continue_pipelines`] if its batch since `start_ns` has left requests.
    pub(super) fn note_pipeline(&mut self, index: ClientIndex, start_ns: u64) {
        let has_requests = |client: &Client| client.query_buf.has_more() || self.has_unread_requests(index);
        if self.server.clients.get(index).is_some_and(|client| can_continue(client) && has_requests(client)) {
            self.pipelines.push(index);
            self.pipelines_ns += self.server.time.now.mono_ns - start_ns;
        }
    }

    /// Uses one system call to read from all clients in `indexes` that have probably sent only a short
    /// request. Returns, for each position in `indexes`, whether data was read.
    fn batch_read(&mut self, indexes: &[ClientIndex]) -> [bool; PREFETCH_CLIENTS] {
        let mut has_data = [false; PREFETCH_CLIENTS];
        let is_between_requests = |client: &Client| {
            client.role == ClientRole::Normal && client.close.is_none() && !client.has_pending_input()
        };
        let find = |index| {
            self.connections
                .get(index)
                .filter(|_| self.server.clients.get(index).is_some_and(is_between_requests))
        };
        let inputs =
            batch::receive::<_, PREFETCH_CLIENTS>(&mut self.poller, indexes, &mut self.batch_buffers, find);
        let Some(inputs) = &inputs else { return has_data };
        for ((&index, input), has_data) in indexes.iter().zip(inputs).zip(&mut has_data) {
            let Some(client) = self.server.clients.get_mut(index).filter(|_| !input.is_empty()) else {
                continue;
            };
            let (connection, mut n) = (&mut self.connections[index], input.len());
            connection.record_read(n, BATCH_READ_BYTES);
            client.query_buf.feed(input);
            if n == BATCH_READ_BYTES {
                n += connection.read(&mut client.query_buf, READ_BUDGET - n);
            }
            client.record_read(n);
            account_read(&mut self.server, &mut self.read_budget_left, index, n);
            *has_data = true;
        }
        has_data
    }

    /// Defers a client with a short request, so that its cache misses overlap with those of the following
    /// clients. This saves about a twelfth of the cost of a single GET. Returns false if the client is not
    /// eligible.
    fn defer_for_prefetch(&mut self, index: ClientIndex) -> bool {
        let is_drained = |it: &Connection<_>| !it.is_readable() && it.peer() == PeerState::Open;
        let Some(client) = self.server.clients.get_mut(index) else { return false };
        if client.query_buf.pending_bytes() > SHORT_INPUT
            || !self.connections.get(index).is_some_and(is_drained)
        {
            return false;
        }
        client.query_buf.return_shared(&mut self.shared_query_buffer);
        self.prefetch_batch.push(index);
        true
    }

    /// Prefetches the keys of the deferred clients, then runs their requests. None of these clients holds the
    /// shared query buffer, because another client may be using it now.
    fn run_prefetch_batch(&mut self) {
        let mut batch = std::mem::take(&mut self.prefetch_batch);
        self.server.prefetch_for(&batch);
        for index in batch.drain(..) {
            if self.server.process_input(index) == BatchResult::More {
                self.connections.enqueue(index);
            }
            if let Some(client) = self.server.clients.get_mut(index) {
                client.query_buf.compact();
            }
        }
        self.prefetch_batch = batch;
    }

    /// Returns true if the client is in the middle of sending a big argument.
    fn is_reading_big_arg(&self, index: ClientIndex) -> bool {
        self.server.clients.get(index).is_some_and(|client| client.query_buf.big_arg_remaining().is_some())
    }

    /// Reads once from a client, unless its earlier requests are waiting to run.
    fn read_client(&mut self, index: ClientIndex) {
        let Some(connection) = self.connections.get_mut(index).filter(|it| it.is_readable()) else { return };
        let Some(client) = self.server.clients.get_mut(index).filter(|it| wants_input(it)) else { return };
        let budget = if client.role == ClientRole::Primary { PRIMARY_READ_BUDGET } else { READ_BUDGET };
        client.query_buf.borrow_shared(&mut self.shared_query_buffer);
        let n = connection.read(&mut client.query_buf, budget);
        // Update the low-water mark before any request runs. A request can start the Lua debugger, which
        // reads from this socket and must not be delayed by a stale mark.
        self.low_water_marks.update(index, connection, client.query_buf.big_arg_remaining().unwrap_or(0));
        if n > 0 {
            client.record_read(n);
            account_read(&mut self.server, &mut self.read_budget_left, index, n);
        }
    }

    /// Runs one batch for a client of the main thread. Returns true if the client must be served again
    /// without a new event.
    fn serve_client(&mut self, index: ClientIndex) -> bool {
        let Some(connection) = self.connections.get(index) else { return false };
        let (peer, is_readable) = (connection.peer(), connection.is_readable());
        self.run_client(index, peer)
            || (is_readable && self.server.clients.get(index).is_some_and(wants_input))
    }

    /// Runs one batch of a client's requests. Returns true if more of them can run now.
    #[inline]
    pub(super) fn run_client(&mut self, index: ClientIndex, peer: PeerState) -> bool {
        let result = match peer {
            PeerState::Open => self.server.process_input(index),
            _ => self.server.wind_down(index, peer),
        };
        if let Some(client) = self.server.clients.get_mut(index) {
            client.query_buf.return_shared(&mut self.shared_query_buffer);
        }
        if self.shared_query_buffer.is_empty() {
            // Allocate a new shared buffer, because a client kept the old one for its unfinished batch.
            self.shared_query_buffer = vec![0; READ_BUDGET];
        }
        result == BatchResult::More
    }
}
