//! The read half of an event loop iteration. Each ready client is read once and runs one batch of requests,
//! in event order. When several clients have short requests, one system call reads from all of them, and
//! their keys are prefetched together, as if the requests formed one pipeline. Replies are sent later, by
//! `net::write`. After all clients have run their batch, long pipelines and the link to the primary continue
//! in proportion to the time of those batches.

use super::Reactor;
use super::connection::{Connection, ReadResult};
use crate::server::Server;
use crate::server::exec::prefetch::PREFETCH_CLIENTS;
use crate::server::exec::request::BatchResult;
use aikv_clients::client::{BlockReason, Client, ClientRole, CloseMode};
use aikv_db::client_id::ClientIndex;
use std::os::fd::BorrowedFd;

/// Maximum bytes read from one connection per iteration, as in Redis. The rest waits in the socket, which
/// slows down the sender.
pub(super) const READ_BUDGET: usize = 16 * 1024;
/// Once an iteration has read this many bytes, the remaining clients wait for the next one. A replica or
/// subscriber is sent only what its socket takes at the end of an iteration, a few MiB at most. With more
/// input than that per iteration, it would fall behind, however fast it reads.
const ITERATION_READ_BUDGET: usize = 1024 * 1024;
/// Maximum bytes per read from the primary, which sends in bulk. An iteration can have many such reads.
const PRIMARY_READ_BUDGET: usize = 256 * 1024;
/// Input of up to this many bytes counts as short. A short input holds too few requests to overlap their
/// cache misses, so prefetching the keys of just one such input gains little.
pub(super) const SHORT_INPUT: usize = 256;
/// Buffer size per client in a batched read.
pub(super) const BATCH_READ_BYTES: usize = 2048;
pub(super) const BATCH_BUFFERS_BYTES: usize = BATCH_READ_BYTES * PREFETCH_CLIENTS;

/// Returns the socket if the client is eligible for a batched read: a normal plaintext client that is between
/// requests and whose last read was short.
fn batch_read_socket<'a>(connection: &'a Connection, client: &Client) -> Option<BorrowedFd<'a>> {
    let is_normal = client.role == ClientRole::Normal && client.close.is_none();
    let is_between_requests = !client.has_pending_input();
    let was_short = connection.is_readable() && connection.last_read <= SHORT_INPUT;
    connection.batchable_socket().filter(|_| is_normal && is_between_requests && was_short)
}

/// Returns true if a blocked client that has sent EOF must still be served.
fn must_stay_open(connection: &Connection, client: &Client) -> bool {
    let survives_half_close = client.blocked.as_deref().is_some_and(BlockReason::survives_half_close);
    client.outlives_connection() || (survives_half_close && !connection.has_failed())
}

impl Reactor {
    pub(super) fn process_ready_clients(&mut self) {
        let (mut ready, start_ns) = (std::mem::take(&mut self.ready), self.server.time.now.mono_ns);
        self.read_budget_left = ITERATION_READ_BUDGET;
        for indexes in ready.chunks(PREFETCH_CLIENTS) {
            if self.read_budget_left > 0 {
                self.process_chunk(indexes);
            } else {
                self.unserved.extend_from_slice(indexes);
            }
        }
        if !self.unserved.is_empty() {
            self.next_ready.splice(..0, self.unserved.drain(..));
        }
        ready.clear();
        self.ready = ready;
        if !self.pipelines.is_empty() {
            self.continue_pipelines(start_ns);
        }
    }

    /// Runs more of the requests that pipelines have sent, for as long as the other clients have taken since
    /// `start_ns`. With one batch per iteration, a few slow requests would slow a pipeline far more than in
    /// Redis, which runs all that it has read. The clients are on the next ready list already.
    fn continue_pipelines(&mut self, start_ns: u64) {
        let (server, pipelines_ns) = (&mut self.server, std::mem::take(&mut self.pipelines_ns));
        let others_ns = (server.time.now.mono_ns - start_ns).saturating_sub(pipelines_ns);
        let deadline_ns = server.time.now.mono_ns + others_ns;
        while !self.pipelines.is_empty() {
            self.pipelines.retain(|index| {
                server.time.clock.mono_ns() < deadline_ns
                    && server.clients.get(*index).is_some_and(|client| !client.has_delayed_requests())
                    && server.process_input(*index) == BatchResult::More
            });
        }
    }

    /// Reads and applies more of the primary's input, in proportion to the requests of this iteration. The
    /// primary's commands create background work too, so their time counts as that of requests afterward.
    pub(super) fn continue_primary_link(&mut self) {
        // A link with input left is on the next ready list, and stays there.
        let has_input = |index: &ClientIndex| self.connections.get(*index).is_some_and(Connection::is_queued);
        let Some(index) = self.server.primary_link_index().filter(has_input) else { return };
        let deadline_ns = self.server.proportional_deadline_ns();
        let progress =
            |server: &Server| server.stats.counters.net_input_bytes + server.replication.stats.input_bytes;
        while self.server.time.clock.mono_ns() < deadline_ns {
            let before = progress(&self.server);
            self.server.continue_diskless_load(deadline_ns);
            let has_more = self.read_client(index) && self.run_client(index);
            if !has_more || progress(&self.server) == before {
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
            let Some(connection) = self.connections.get_mut(index) else { continue };
            connection.mark_dequeued();
            if !(was_read || self.read_client(index)) || (indexes.len() > 1 && self.defer_for_prefetch(index))
            {
                continue;
            }
            self.run_prefetch_batch();
            let start_ns = self.server.time.now.mono_ns;
            let mut has_more_work = self.run_client(index);
            if was_read && let Some(client) = self.server.clients.get_mut(index) {
                // A batched read fills the client's own buffer. Shrink that buffer to the size of the
                // remaining input. The client then keeps no more memory than if it had used the shared query
                // buffer.
                client.query_buf.return_shared(&mut Vec::new());
            }
            // The rest of a big argument has probably arrived already. Reading it now saves an iteration.
            if has_more_work && self.read_budget_left > 0 && self.is_reading_big_arg(index) {
                has_more_work = self.read_client(index) && self.run_client(index);
            }
            if has_more_work {
                self.enqueue_next(index);
                self.note_pipeline(index, start_ns);
            }
        }
        self.run_prefetch_batch();
    }

    /// Queues a client for [`Reactor::continue_pipelines`] if its batch since `start_ns` has left requests.
    fn note_pipeline(&mut self, index: ClientIndex, start_ns: u64) {
        let is_pipeline = |client: &Client| client.role == ClientRole::Normal && client.query_buf.has_more();
        if self.server.clients.get(index).is_some_and(is_pipeline) {
            self.pipelines.push(index);
            self.pipelines_ns += self.server.time.now.mono_ns - start_ns;
        }
    }

    /// Uses one system call to read from all clients in `indexes` that have probably sent only a short
    /// request. Returns, for each position in `indexes`, whether data was read.
    fn batch_read(&mut self, indexes: &[ClientIndex]) -> [bool; PREFETCH_CLIENTS] {
        let mut has_data = [false; PREFETCH_CLIENTS];
        let Some(uring) = self.uring.as_mut().filter(|_| indexes.len() > 1) else { return has_data };
        let sockets: [_; PREFETCH_CLIENTS] = std::array::from_fn(|i| {
            let index = *indexes.get(i)?;
            batch_read_socket(self.connections.get(index)?, self.server.clients.get(index)?)
        });
        if sockets.iter().flatten().count() < 2 {
            return has_data;
        }
        let lengths =
            uring.receive(sockets.into_iter().flatten().zip(self.batch_buffers.chunks_mut(BATCH_READ_BYTES)));
        let submitted = sockets.map(|socket| socket.is_some());
        for (buffer, i) in (0..indexes.len()).filter(|i| submitted[*i]).enumerate() {
            let (index, mut n) = (indexes[i], lengths[buffer]);
            if n > 0
                && let Some(connection) = self.connections.get_mut(index)
                && let Some(client) = self.server.clients.get_mut(index)
            {
                connection.record_read(n, BATCH_READ_BYTES);
                client.query_buf.feed(&self.batch_buffers[buffer * BATCH_READ_BYTES..][..n]);
                // If the batch buffer was filled, continue reading up to the normal budget. A client that
                // disconnects right after sending may not be served again, so its requests must be read now.
                // An EOF can be ignored here, because the next read reports it again.
                if n == BATCH_READ_BYTES
                    && let ReadResult::Bytes(more) = connection.read(&mut client.query_buf, READ_BUDGET - n)
                {
                    n += more;
                }
                self.account_read(index, n);
                has_data[i] = true;
            }
        }
        has_data
    }

    /// Counts the input, and disconnects the client if it exceeds `client-query-buffer-limit`.
    fn account_read(&mut self, index: ClientIndex, bytes: usize) {
        if let Some(client) = self.server.clients.get_mut(index) {
            client.bytes_in += bytes as u64;
        }
        self.read_budget_left = self.read_budget_left.saturating_sub(bytes);
        self.server.stats.counters.net_input_bytes += bytes as u64;
        self.server.stats.counters.reads += 1;
        self.server.limit_input(index);
    }

    /// Defers a client with a short request, so that its cache misses overlap with those of the following
    /// clients. This saves about a twelfth of the cost of a single GET. Returns false if the client is not
    /// eligible.
    fn defer_for_prefetch(&mut self, index: ClientIndex) -> bool {
        let is_drained = self.connections.get(index).is_some_and(|connection| !connection.is_readable());
        let Some(client) = self.server.clients.get_mut(index) else { return false };
        if !is_drained || client.query_buf.pending_bytes() > SHORT_INPUT {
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
                self.enqueue_next(index);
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

    /// Reads once from a client. Returns false if the client is closing and its requests must not run.
    fn read_client(&mut self, index: ClientIndex) -> bool {
        let Some(connection) = self.connections.get_mut(index) else { return false };
        let Some(client) = self.server.clients.get_mut(index) else { return false };
        if client.close.is_some() {
            // Remaining output is still flushed, unless the connection is broken.
            if connection.has_failed() {
                self.server.close_client(index, CloseMode::Now);
            }
            return false;
        }
        // A blocked client is still read, to detect a disconnect.
        if connection.is_readable() && client.wants_input() {
            let budget = if client.role == ClientRole::Primary { PRIMARY_READ_BUDGET } else { READ_BUDGET };
            client.query_buf.borrow_shared(&mut self.shared_query_buffer);
            let result = connection.read(&mut client.query_buf, budget);
            // Update the low-water mark before any request runs. A request can start the Lua debugger, which
            // reads from this socket and must not be delayed by a stale mark.
            if connection.set_low_water_mark(
                client.query_buf.big_arg_remaining().filter(|_| !connection.is_readable()),
            ) {
                self.low_water_clients.push(index);
            }
            match result {
                ReadResult::Bytes(n) => self.account_read(index, n),
                ReadResult::WouldBlock => {}
                // The EOF is read again after the delayed requests have run.
                ReadResult::Closed if client.is_paused() => self.server.clients.end_backpressure(index),
                ReadResult::Closed if self.server.replication.has_buffered_stream(client.id) => {}
                ReadResult::Closed => {
                    client.query_buf.return_shared(&mut self.shared_query_buffer);
                    if must_stay_open(connection, client) {
                        // The EOF is read again when the client is unblocked.
                        self.server.clients.probe_after_eof(index);
                        return false;
                    }
                    let close = if connection.has_failed() {
                        CloseMode::Now
                    } else {
                        self.server.clients.close_mode_at_eof(index)
                    };
                    self.server.close_client(index, close);
                    return false;
                }
            }
        } else if connection.is_read_closed()
            && client.blocked.is_some()
            && !must_stay_open(connection, client)
        {
            // The client disconnected while blocked. Its remaining requests are dropped.
            self.server.close_client(index, CloseMode::Now);
            return false;
        }
        true
    }

    /// Runs one batch of a client's requests. Returns true if the client must be served again without a new
    /// event.
    pub(super) fn run_client(&mut self, index: ClientIndex) -> bool {
        let result = self.server.process_input(index);
        if let Some(client) = self.server.clients.get_mut(index) {
            client.query_buf.return_shared(&mut self.shared_query_buffer);
        }
        if self.shared_query_buffer.is_empty() {
            // Allocate a new shared buffer, because a client kept the old one for its unfinished batch.
            self.shared_query_buffer = vec![0; READ_BUDGET];
        }
        result == BatchResult::More || self.should_read_again(index)
    }

    /// Returns true if the socket may have more data and the client should be read again. epoll will not
    /// repeat the event for that data or for EOF. A client is not read while its earlier requests are waiting
    /// to run. The exception is a client that has disconnected while blocked, if its command may block
    /// forever, as BLPOP can.
    fn should_read_again(&self, index: ClientIndex) -> bool {
        let Some(connection) = self.connections.get(index).filter(|c| c.is_readable()) else { return false };
        let is_blocked = |c: &Client| c.blocked.as_deref().is_some_and(BlockReason::is_indefinite);
        let can_read = |c: &Client| c.wants_input() || (connection.is_read_closed() && is_blocked(c));
        self.server.clients.get(index).is_some_and(|c| c.close.is_none() && can_read(c))
    }
}
