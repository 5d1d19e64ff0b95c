//! The main thread's side of a connection that a worker owns.
//!
//! Output stays in the client's buffer until the worker reports that it was written. The worker gets a copy
//! of the next part, up to a size limit called the output window. Output limits, memory accounting and
//! closing after a reply therefore work as they do without workers.

use super::IoThreads;
use super::mailbox::Batch;
use super::message::{
    Adoption, FromWorker, INPUT_WINDOW_BYTES, InputWindow, Output, Payload, Report, ToWorker,
};
use crate::net::connection::Connection;
use crate::net::{ClientSocket, Host, Reactor};
use crate::relay::{DetachedSession, ServiceConn};
use crate::server::ending::PeerState;
use crate::server::exec::prefetch::PREFETCH_CLIENTS;
use aikv_clients::client::{Client, ClientRole, CloseMode, DebugMode};
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::reply::OutputPart;
use aikv_sys::alloc::headroom::MemoryGuard;

/// Minimum size of the output window. The window limits how many bytes of a client's output the worker may
/// hold.
const OUTPUT_WINDOW_BYTES_MIN: usize = 32 * 1024;
const OUTPUT_WINDOW_BYTES_MAX: usize = 2 * 1024 * 1024;
const INITIAL_OUTPUT_WINDOW_BYTES: usize = 256 * 1024;
/// Once a batch holds this many bytes, further clients get the minimum output window.
const LARGE_BATCH_BYTES: usize = 8 * 1024 * 1024;
/// The output window at exit. The main thread then has only one chance to hand over the remaining output.
/// This size exceeds that of a typical socket buffer.
const FINAL_OUTPUT_WINDOW_BYTES: usize = 8 * 1024 * 1024;
/// Maximum bytes by which the input window is extended while a big argument is being received.
const BIG_ARG_WINDOW_BYTES: u64 = 1024 * 1024;
/// The size up to which a query buffer is kept between requests.
const KEPT_QUERY_BYTES: usize = 2048;

/// The main thread's record of a connection that a worker owns.
pub(super) struct Link {
    /// The worker's position in `IoThreads::workers`.
    worker: usize,
    /// The main thread has sent `Release`. No request runs until the worker has returned the connection.
    is_releasing: bool,
    peer: PeerState,
    /// Input that arrived while the client was checked out, that is, taken out of the client registry while
    /// its busy script runs.
    stashed_input: Vec<u8>,
    /// The end of the input window that the worker was last given.
    window_end: u64,
    /// The output offset up to which the worker has written. `Client::bytes_out` lags behind it while the
    /// client is checked out.
    written: u64,
    /// The output offset up to which the worker has been given output.
    handed_over: u64,
    /// The current size of the output window. The window grows with each write, so that large replies reach a
    /// fast reader quickly. The window falls to the minimum when the socket is full, because the worker drops
    /// output that it cannot write, and copying that output is wasted work.
    output_window: usize,
    /// The value of `handed_over` at the last `RequestAck`.
    ack_requested: u64,
}

/// A session that has left the server while a worker still owns its connection.
pub(super) struct MovingLink {
    session: DetachedSession,
    /// The bytes at the start of the session's output that the worker has written.
    written: usize,
}

/// The main thread needs the socket in two cases: it sends to a replica whenever the socket has space, and
/// the Lua debugger uses the socket directly.
#[inline]
fn needs_main_thread(client: &Client) -> bool {
    (client.role == ClientRole::Replica || client.debug != DebugMode::Off) && client.close.is_none()
}

impl Link {
    /// Returns a new input window, which is the range of input that the worker may read. Returns `None` if
    /// the window has moved too little to be worth a message.
    fn advance_window(
        &mut self,
        client: &Client,
        guard: &MemoryGuard,
        client_count: usize,
    ) -> Option<InputWindow> {
        let (input, received) = (&client.query_buf, client.bytes_in);
        let missing = input.big_arg_remaining().unwrap_or(0) as u64;
        // Requests that are waiting for their turn occupy the window. An incomplete request does not.
        // Otherwise a request larger than the window could never be read completely.
        let start = if !client.wants_input() {
            received.saturating_sub(input.pending_bytes() as u64)
        } else if missing > 0 {
            let share_bytes = guard.read_ahead_bytes() / client_count.max(1);
            received + missing.min(BIG_ARG_WINDOW_BYTES).min(share_bytes as u64)
        } else {
            received
        };
        let end = start + INPUT_WINDOW_BYTES;
        (end >= self.window_end + INPUT_WINDOW_BYTES / 2).then(|| {
            self.window_end = end;
            InputWindow { end, big_arg_end: received + missing }
        })
    }

    /// Adds the client's output to `batch`, up to the offset `end`.
    fn copy_output<S>(&mut self, client: &Client, end: u64, batch: &mut Batch<ToWorker<S>>) {
        let range = (self.handed_over - client.bytes_out) as usize..(end - client.bytes_out) as usize;
        let start = self.handed_over;
        client.reply.for_each_part(range, |part| {
            let (offset, len) = (self.handed_over, part.len());
            self.handed_over += len as u64;
            let payload = match part {
                OutputPart::Shared(bytes) => Payload::Shared(bytes),
                OutputPart::Borrowed(bytes) => {
                    batch.bytes.extend_from_slice(bytes);
                    if offset > start
                        && let Some(ToWorker::Output(previous)) = batch.messages.last_mut()
                        && let Payload::Copied(copied) = &mut previous.payload
                    {
                        *copied += len;
                        return;
                    }
                    Payload::Copied(len)
                }
            };
            batch.push(ToWorker::Output(Output { index: client.index, offset, payload }));
        });
    }
}

impl<S> IoThreads<S> {
    /// Adds a client to the ready list, if a worker owns its connection.
    pub(in crate::net) fn enqueue(&mut self, index: ClientIndex) {
        self.links.enqueue(index);
    }
}

impl<H: Host> Reactor<H> {
    /// Gives a new connection to the worker with the fewest clients.
    pub(in crate::net) fn assign_to_worker(
        &mut self,
        index: ClientIndex,
        stream: H::Socket,
        keepalive_s: u32,
    ) {
        let workers = self.server.stats.io_workers.iter_mut().enumerate();
        let (worker, stats) = workers.min_by_key(|(_, stats)| stats.clients).expect("there are workers");
        stats.clients += 1;
        let Some(client) = self.server.clients.get_mut(index) else { return };
        client.io_thread = worker as u8 + 1;
        // The worker counts input and output offsets from 0, so the client's byte counters must be 0 too.
        debug_assert_eq!((client.bytes_in, client.bytes_out), (0, 0));
        let link = Link {
            worker,
            is_releasing: false,
            peer: PeerState::Open,
            stashed_input: Vec::new(),
            window_end: InputWindow::INITIAL.end,
            written: 0,
            handed_over: 0,
            output_window: INITIAL_OUTPUT_WINDOW_BYTES,
            ack_requested: 0,
        };
        self.io_threads.links.insert(index, link);
        let adoption =
            Adoption { index, stream, keepalive_s, user_field: self.server.config.tls_auth_clients_user };
        self.io_threads.workers[worker].outgoing.push(ToWorker::Adopt(Box::new(adoption)));
    }

    /// Makes the client's worker, if it has one, close the connection.
    pub(in crate::net) fn close_on_worker(&mut self, index: ClientIndex) {
        if let Some(link) = self.remove_link(index) {
            self.io_threads.workers[link.worker].outgoing.push(ToWorker::Close { index });
        }
    }

    /// Asks the client's worker for the connection, and passes `session` to the relay thread once it arrives.
    pub(in crate::net) fn release_moving_session(
        &mut self,
        index: ClientIndex,
        mut session: DetachedSession,
    ) {
        let Some(link) = self.remove_link(index) else { return };
        let Some(client) = self.server.clients.get(index) else { return };
        session.pending.input.extend_from_slice(&link.stashed_input);
        let written = link.written.saturating_sub(client.bytes_out) as usize;
        self.io_threads.moving.insert(index, MovingLink { session, written });
        self.io_threads.workers[link.worker].outgoing.push(ToWorker::Release { index });
    }

    #[cold]
    fn handle_moving_report(&mut self, message: FromWorker<H::Socket>, bytes: &mut &[u8]) {
        let link = self.io_threads.moving.get_mut(&message.index).expect("the session is moving");
        match message.report {
            Report::Input(len) => {
                let input = bytes.split_off(..len).expect("the batch holds the payload");
                link.session.pending.input.extend_from_slice(input);
            }
            Report::Written(len) => link.written += len,
            Report::Released(connection) => {
                let MovingLink { mut session, written } =
                    self.io_threads.moving.remove(&message.index).expect("the session is moving");
                session.skip_output(written);
                self.host
                    .return_to_relay(&self.server, ServiceConn { link: connection.into_stream(), session });
            }
            Report::Writable | Report::Peer(_) | Report::Handshake(_) => {}
        }
    }

    fn remove_link(&mut self, index: ClientIndex) -> Option<Link> {
        let link = self.io_threads.links.remove(index)?;
        self.server.stats.io_workers[link.worker].clients -= 1;
        Some(link)
    }

    // ---- messages from workers ----

    /// Handles one message, and removes its payload from the front of `bytes`.
    #[inline]
    pub(super) fn handle_report(&mut self, worker: usize, message: FromWorker<H::Socket>, bytes: &mut &[u8]) {
        if !self.io_threads.moving.is_empty() && self.io_threads.moving.contains_key(&message.index) {
            return self.handle_moving_report(message, bytes);
        }
        let index = message.index;
        let link = self.io_threads.links.get_mut(index);
        let stats = &mut self.server.stats;
        match (message.report, link) {
            (Report::Input(len), link) => {
                let input = bytes.split_off(..len).expect("the batch holds the payload");
                if link.is_some() {
                    stats.io_workers[worker].reads += 1;
                    stats.counters.reads += 1;
                    stats.counters.net_input_bytes += len as u64;
                    self.deliver_input(index, input);
                    self.io_threads.enqueue(index);
                }
            }
            (Report::Written(len), link) => {
                stats.io_workers[worker].writes += 1;
                stats.counters.writes += 1;
                stats.counters.net_output_bytes += len as u64;
                if let Some(link) = link {
                    link.written += len as u64;
                    link.output_window = (link.output_window + len).min(OUTPUT_WINDOW_BYTES_MAX);
                    self.discard_written_output(index);
                }
            }
            (Report::Released(connection), None) => connection.close(&mut self.poller),
            (_, None) => {}
            (Report::Released(connection), Some(_)) => self.take_back(index, *connection),
            (Report::Writable, Some(link)) => {
                (link.handed_over, link.ack_requested) = (link.written, link.written);
                link.output_window = OUTPUT_WINDOW_BYTES_MIN;
                self.server.clients.schedule_write(index);
            }
            (Report::Peer(state), Some(link)) => {
                link.peer = state;
                self.io_threads.enqueue(index);
            }
            (Report::Handshake(result), Some(_)) => match *result {
                Ok(names) => self.server.on_tls_established(index, &names),
                Err(error) => self.fail_handshake(index, &error),
            },
        }
    }

    /// Appends any stashed input and then `input` to the client's query buffer.
    fn deliver_input(&mut self, index: ClientIndex, input: &[u8]) {
        let Some(link) = self.io_threads.links.get_mut(index) else { return };
        let Some(client) = self.server.clients.get_mut(index) else {
            return link.stashed_input.extend_from_slice(input);
        };
        if client.close.is_some() {
            return;
        }
        let stashed = std::mem::take(&mut link.stashed_input);
        for bytes in [&stashed[..], input].into_iter().filter(|bytes| !bytes.is_empty()) {
            client.query_buf.feed(bytes);
            client.record_read(bytes.len());
        }
        // The input of all ready clients arrives before any of them runs, so another client may evict first.
        if client.needs_auth(&self.server.acl) {
            self.server.clients.count_anonymous_backlog(index);
        }
        self.server.clients.check_query_buffer(index, self.server.config.client_query_buffer_limit);
    }

    /// Removes the output that the worker has written from the client's buffer.
    fn discard_written_output(&mut self, index: ClientIndex) {
        let Some(link) = self.io_threads.links.get(index) else { return };
        // Skip a client that is about to be closed with `CloseMode::Now`, because its buffer may have been
        // cleared.
        let is_open = |client: &&mut Client| client.close != Some(CloseMode::Now);
        let Some(client) = self.server.clients.get_mut(index).filter(is_open) else { return };
        client.reply.advance((link.written - client.bytes_out) as usize);
        client.bytes_out = link.written;
        client.info.last_active_at = self.server.time.now.mono();
        let has_more = client.output_end() > link.handed_over;
        let should_close = client.close == Some(CloseMode::AfterReply) && client.reply.is_empty();
        if client.is_paused() {
            self.io_threads.enqueue(index);
        }
        if client.buffer_stats.is_over_soft_limit() {
            self.server.clients.on_output_written(index);
        }
        if has_more {
            self.server.clients.schedule_write(index);
        } else if should_close {
            self.server.close_client(index, CloseMode::Now);
        }
    }

    /// Moves a released connection to the main thread's poll. Output that the worker did not write is still
    /// in the client's buffer.
    #[cold]
    fn take_back(&mut self, index: ClientIndex, connection: Connection<H::Socket>) {
        self.discard_written_output(index);
        self.remove_link(index);
        if let Some(client) = self.server.clients.get_mut(index) {
            client.io_thread = 0;
            if client.role == ClientRole::Replica {
                connection.stream().tune_for_replica(&self.server.config);
            }
        }
        self.attach_connection(index, connection);
        self.server.clients.schedule_write(index);
    }

    // ---- requests ----

    /// Runs one batch of requests for each ready client of the workers.
    pub(in crate::net) fn process_worker_clients(&mut self) {
        let spare = std::mem::take(&mut self.io_threads.spare_ready);
        let ready = self.io_threads.links.take_queue(spare);
        for indexes in ready.chunks(PREFETCH_CLIENTS) {
            self.server.prefetch_for(indexes);
            for index in indexes {
                self.run_worker_client(*index, ready.len());
            }
        }
        self.io_threads.spare_ready = ready;
    }

    /// Runs one batch of requests for a client. `ready_count` is the number of clients that were on the ready
    /// list, including this one.
    fn run_worker_client(&mut self, index: ClientIndex, ready_count: usize) {
        let Some(link) = self.io_threads.links.get(index) else { return };
        let peer = link.peer;
        if !link.stashed_input.is_empty() {
            self.deliver_input(index, &[]);
        }
        if self.release_if_needed(index) {
            return;
        }
        // If this is the only ready client, it borrows the shared query buffer and keeps no buffer of its
        // own, as clients do without I/O threads. If several clients are ready, each client keeps its own
        // small buffer, so that its next request needs no allocation.
        if ready_count == 1
            && let Some(client) = self.server.clients.get_mut(index)
        {
            client.query_buf.borrow_shared(&mut self.shared_query_buffer);
        }
        let start_ns = self.server.time.now.mono_ns;
        if self.run_client(index, peer) {
            self.io_threads.enqueue(index);
            self.note_pipeline(index, start_ns);
        }
        let client_count = self.server.clients.len();
        let Some(link) = self.io_threads.links.get_mut(index) else { return };
        // A client that is checked out for a busy script is scheduled again when the script ends.
        let Some(client) = self.server.clients.get_mut(index) else { return };
        if client.close.is_some() {
            return;
        }
        if !peer.can_write() {
            // The output has been discarded.
            (link.written, link.handed_over) = (client.bytes_out, client.bytes_out);
        }
        client.query_buf.release_spare(KEPT_QUERY_BYTES);
        if needs_main_thread(client) {
            self.release_if_needed(index);
        } else if let Some(window) = link.advance_window(client, &self.server.memory.guard, client_count) {
            self.io_threads.workers[link.worker].outgoing.push(ToWorker::Credit { index, window });
        }
    }

    /// Returns true if the connection is on its way to the main thread.
    #[inline]
    fn release_if_needed(&mut self, index: ClientIndex) -> bool {
        let link = &mut self.io_threads.links[index];
        if !link.is_releasing && self.server.clients.get(index).is_some_and(needs_main_thread) {
            link.is_releasing = true;
            self.io_threads.workers[link.worker].outgoing.push(ToWorker::Release { index });
        }
        link.is_releasing
    }

    // ---- output ----

    /// Hands the next window of the client's output to its worker, if it has one.
    pub(in crate::net) fn hand_over_output(&mut self, index: ClientIndex) {
        let Some(link) = self.io_threads.links.get(index) else { return };
        let is_large = self.io_threads.workers[link.worker].outgoing.bytes.len() >= LARGE_BATCH_BYTES;
        let window = if is_large { OUTPUT_WINDOW_BYTES_MIN } else { link.output_window };
        if self.server.clients.get(index).is_some_and(|client| client.bytes_out < link.written) {
            self.discard_written_output(index);
        }
        self.hand_over(index, window);
    }

    /// Hands over the remaining output of all clients before the process exits.
    pub(super) fn hand_over_final_output(&mut self) {
        for index in self.server.clients.indexes() {
            self.hand_over(index, FINAL_OUTPUT_WINDOW_BYTES);
        }
    }

    /// Hands over the first `window` bytes of the client's pending output, except for held replies and for
    /// bytes that the worker already has.
    fn hand_over(&mut self, index: ClientIndex, window: usize) {
        let Some(link) = self.io_threads.links.get_mut(index) else { return };
        let Some(client) = self.server.clients.get_mut(index) else { return };
        if client.close == Some(CloseMode::Now) || link.is_releasing {
            return;
        }
        let outgoing = &mut self.io_threads.workers[link.worker].outgoing;
        let durable = self.server.repl_stream.durable_offset();
        let sendable = client.sendable_bytes(durable).min(client.reply.pending_bytes());
        let end = client.bytes_out + sendable.min(window) as u64;
        if end > link.handed_over {
            link.copy_output(client, end, outgoing);
        }
        // Ask the worker to acknowledge the write at once only if more output, a close or a pause waits for
        // that acknowledgment. Otherwise the acknowledgment arrives with the next input, which saves a
        // wake-up per request.
        let awaits_ack = sendable > window || client.close.is_some() || client.is_paused();
        if awaits_ack && link.ack_requested < link.handed_over {
            link.ack_requested = link.handed_over;
            outgoing.push(ToWorker::RequestAck);
        }
    }
}
