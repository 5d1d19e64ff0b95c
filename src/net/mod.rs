//! The reactor: the main thread's epoll loop, which moves bytes between sockets and the [`Server`]. Only
//! `net` uses mio.
//!
//! mio is edge-triggered and reports readiness only once, so each connection records its readiness in flags.
//! Only `WouldBlock` or a short read clears a flag. The work done for each client in one iteration is
//! limited. A client with work left is put on the next iteration's ready list, and the next poll does not
//! sleep.
//!
//! Connections are closed at the end of an iteration. Lists, events and messages may still hold the index of
//! a closed client. That is safe, because an index includes a reuse count, and so never finds a later client.
//!
//! The loop makes its system calls through [`Poller`] and [`Host`], so that a test can replace them with a
//! deterministic simulation.

mod accept;
mod batch;
mod blocking_conn;
mod cluster;
mod connection;
mod http;
mod io_threads;
mod listener;
mod low_water;
mod poller;
mod read;
mod relay;
mod resolver;
mod stream;
mod system;
mod tls_handshake;
mod write;

use crate::relay::{DetachedSession, Link, ServiceConn};
use crate::server::Server;
use accept::Acceptor;
use aikv_clients::client::{CloseMode, ConnInfo};
use aikv_db::client_id::{ClientIndex, ClientTable};
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use aikv_tls::TlsContext;
pub use blocking_conn::{dial, dial_with_name};
pub use cluster::Ticker;
use connection::Connection;
use io_threads::IoThreads;
pub use io_threads::Worker;
pub(crate) use listener::probe as probe_listeners;
use low_water::LowWaterMarks;
use mio::Token;
pub use poller::{ClientSocket, Event, Poller, Wake};
use std::io;
use system::System;
use tls_handshake::TlsHandshakes;

/// Base of the token range reserved for event sources other than clients.
const RESERVED_TOKENS: usize = usize::MAX - 129;
/// The shared waker: a DNS lookup has finished, or the Raft thread or an I/O thread has sent events.
const WAKER: Token = Token(RESERVED_TOKENS + 2);
/// Listener `i` has token `FIRST_LISTENER_TOKEN + i`.
pub const FIRST_LISTENER_TOKEN: usize = RESERVED_TOKENS + 5;
/// Maximum number of events per poll.
const EVENTS_MAX: usize = 1024;
/// Error for a connection that needs TLS after TLS was disabled. Such a connection never falls back to
/// plaintext.
const TLS_IS_OFF: &str = "TLS has been disabled";
/// Lower bound on the number of connections accepted per event.
const ACCEPTS_MIN: u32 = 10;

/// Everything around a [`Reactor`] that is not a client connection: the listeners and, in a real server, the
/// signals and the other threads. The default methods do nothing, which suits a test that has only listeners.
pub trait Host: Sized {
    /// The socket of a client.
    type Socket: ClientSocket;
    /// The readiness poller, of which the main thread and each I/O thread have one.
    type Poller: Poller<Socket = Self::Socket>;

    /// Takes a connection from a listener's backlog.
    ///
    /// # Errors
    /// Fails with `WouldBlock` if the backlog is empty.
    fn accept(&self, listener: usize) -> io::Result<(Self::Socket, ConnInfo)>;

    /// Returns true if the listener's clients use TLS.
    fn is_tls(&self, listener: usize) -> bool;

    /// Handles an event that belongs to neither a client nor a listener.
    fn handle_event(_reactor: &mut Reactor<Self>, _token: usize) {}

    /// Runs after the requests and background jobs of an iteration, before the replies are sent.
    fn before_replies(_reactor: &mut Reactor<Self>) {}

    /// Passes a connection of the service port to the relay thread, which closes it or moves it to a new
    /// leader.
    fn return_to_relay(&mut self, _server: &Server, _conn: ServiceConn<Self::Socket>) {}

    /// Runs before a client is removed.
    fn on_client_closed(&mut self, _index: ClientIndex) {}

    /// Runs last in an iteration.
    fn end_iteration(&mut self, _server: &Server) {}
}

/// The main thread's event loop. Owns the [`Server`] and the client sockets that no I/O thread owns.
pub struct Reactor<H: Host> {
    poller: H::Poller,
    server: Server,
    /// Dropped before the connections, so that the ports close before their clients are disconnected.
    host: H,
    acceptor: Acceptor,
    /// The open connections. The table's queue holds those that are ready to be served.
    connections: ClientTable<Connection<H::Socket>>,
    /// Reusable allocation for the events of a poll.
    events: Vec<Event>,
    /// Reusable allocation for the clients that an iteration serves.
    spare_ready: Vec<ClientIndex>,
    /// The bytes that this iteration may still read. The limit keeps writers from producing more data in one
    /// iteration than a replica's socket can take.
    read_budget_left: usize,
    /// The ready clients that were skipped because the read budget was used up. The next iteration serves
    /// them first.
    unserved: Vec<ClientIndex>,
    /// The clients that have received more requests than their batch in this iteration could run.
    pipelines: Vec<ClientIndex>,
    /// The time that this iteration has spent on the clients in `pipelines`.
    pipelines_ns: u64,
    /// Reusable allocation for the list of clients with pending output.
    pending_write: Vec<ClientIndex>,
    /// Receive buffers for batched reads, one per client in the batch.
    batch_buffers: Vec<u8>,
    /// Clients whose short requests have been read but not yet run. The requests are deferred so that the
    /// keys of all these clients can be prefetched together.
    prefetch_batch: Vec<ClientIndex>,
    /// The shared query buffer, used by each client in turn while it is being served.
    shared_query_buffer: Vec<u8>,
    low_water_marks: LowWaterMarks,
    handshakes: TlsHandshakes,
    io_threads: IoThreads<H::Socket>,
}

impl<H: Host> Reactor<H> {
    /// Creates a loop without I/O threads. `poller` must watch the listeners of `host`.
    pub fn new(server: Server, poller: H::Poller, host: H) -> Reactor<H> {
        Reactor {
            poller,
            server,
            host,
            acceptor: Acceptor::new("client"),
            connections: ClientTable::default(),
            events: Vec::new(),
            spare_ready: Vec::new(),
            read_budget_left: 0,
            unserved: Vec::new(),
            pipelines: Vec::new(),
            pipelines_ns: 0,
            pending_write: Vec::new(),
            batch_buffers: vec![0; read::BATCH_BUFFERS_BYTES],
            prefetch_batch: Vec::new(),
            shared_query_buffer: vec![0; read::READ_BUDGET],
            low_water_marks: LowWaterMarks::default(),
            handshakes: TlsHandshakes::default(),
            io_threads: IoThreads::new(),
        }
    }

    /// Returns the server, for use between iterations.
    pub fn server_mut(&mut self) -> &mut Server {
        &mut self.server
    }

    /// Returns the timeout of the next poll in milliseconds. If that is above 0, also marks this thread as
    /// sleeping, so that the I/O threads wake it when they have input.
    #[inline]
    pub fn prepare_sleep(&self) -> u64 {
        if self.connections.has_queued() || self.handshakes.has_ready() {
            return 0;
        }
        let sleep_ms = self.acceptor.limit_sleep_ms(self.server.sleep_ms(), || self.server.time.now.mono());
        if sleep_ms > 0 && self.io_threads.try_sleep() { sleep_ms } else { 0 }
    }

    /// Runs one iteration: polls, serves the ready clients, runs cron and sends replies.
    #[inline]
    pub fn run_iteration(&mut self, timeout_ms: u64) {
        self.events.clear();
        self.poller.poll(&mut self.events, Some(timeout_ms));
        self.server.begin_iteration();
        let start_ns = self.server.time.now.mono_ns;
        for i in 0..self.events.len() {
            self.handle_event(self.events[i]);
        }
        if self.io_threads.is_active() {
            self.receive_from_workers();
        }
        // New clients are served in the next iteration, by when their first request has probably arrived.
        let ready = self.connections.take_queue(std::mem::take(&mut self.spare_ready));
        if self.acceptor.has_backlog() {
            self.accept();
        }
        self.process_ready_clients(&ready);
        self.spare_ready = ready;
        self.continue_primary_link();
        if self.low_water_marks.has_raised() {
            self.reset_low_water_marks();
        }
        self.server.run_cron();
        self.server.before_sleep();
        self.resume_clients();
        H::before_replies(self);
        self.send_replies();
        self.send_rdb_transfers();
        // Handshakes are expensive, so they run after the replies are sent.
        if self.handshakes.is_active() {
            self.process_handshakes();
        }
        self.close_clients();
        self.io_threads.post();
        self.host.end_iteration(&self.server);
        self.server.end_iteration(start_ns);
    }

    #[inline]
    fn handle_event(&mut self, event: Event) {
        let Some((index, connection)) = self.connections.find_token(event.token) else {
            return match event.token {
                FIRST_LISTENER_TOKEN.. => self.acceptor.on_event(event.token - FIRST_LISTENER_TOKEN),
                RESERVED_TOKENS..FIRST_LISTENER_TOKEN => H::handle_event(self, event.token),
                _ => {}
            };
        };
        if connection.is_connecting() {
            connection.on_event_while_connecting(event);
            return if connection.stream().is_tls() {
                self.handshakes.on_event(index)
            } else {
                self.finish_connecting(index)
            };
        }
        if event.is_writable && connection.on_writable() {
            self.server.clients.schedule_write(index);
        }
        if connection.on_input_event(event) {
            self.connections.enqueue(index);
        }
    }

    /// Schedules the clients that have been unblocked.
    #[inline]
    fn resume_clients(&mut self) {
        for index in self.server.clients.take_woken() {
            self.connections.enqueue(index);
            self.io_threads.enqueue(index);
        }
    }

    fn reset_low_water_marks(&mut self) {
        for index in self.low_water_marks.take_due(self.server.time.now.mono()) {
            if let Some(connection) = self.connections.get_mut(index) {
                connection.set_low_water_mark(None);
            }
        }
    }

    // ---- new connections ----

    fn accept(&mut self) {
        let (now, config) = (self.server.time.now.mono(), &self.server.config);
        let (tls, plain) = (config.max_new_tls_connections_per_cycle, config.max_new_connections_per_cycle);
        loop {
            let limit = |listener| ACCEPTS_MIN.max(if self.host.is_tls(listener) { tls } else { plain });
            let accepted = self.acceptor.accept(now, limit, |listener| self.host.accept(listener));
            let Some((stream, conn_info)) = accepted else { return };
            self.admit(stream, &conn_info);
        }
    }

    fn admit(&mut self, mut stream: H::Socket, conn_info: &ConnInfo) {
        match self.server.accept(conn_info.clone()) {
            Ok(index) => match secure(stream, conn_info, self.server.env.tls.as_ref()) {
                Ok(stream) => self.attach_client(index, stream),
                Err(error) => {
                    log::limited!(Warn, "failed accepts", "Accepting client connection: {error}");
                    self.server.close_client(index, CloseMode::Now);
                }
            },
            // A TLS client gets no message, because its handshake has not happened yet.
            Err(_) if conn_info.is_tls => {}
            Err(rejection) => {
                let _best_effort = stream.write(rejection);
            }
        }
    }

    /// Starts to serve a new client, on an I/O thread if there is one.
    fn attach_client(&mut self, index: ClientIndex, stream: H::Socket) {
        let Server { cluster, clients, config, .. } = &self.server;
        let keepalive_s = cluster.service().keepalive_s(clients.get(index), config);
        if self.io_threads.is_active() {
            return self.assign_to_worker(index, stream, keepalive_s);
        }
        stream.set_tcp_options(keepalive_s);
        self.attach_connection(index, Connection::new(stream));
    }

    fn attach_connection(&mut self, index: ClientIndex, mut connection: Connection<H::Socket>) {
        connection.attach(&mut self.poller, index);
        if connection.is_connecting() {
            self.handshakes.start_incoming(index, self.server.time.now.mono());
        }
        self.connections.insert(index, connection);
        self.connections.enqueue(index);
    }

    fn finish_connecting(&mut self, index: ClientIndex) {
        let Some(connection) = self.connections.get_mut(index) else { return };
        match connection.stream().connect_result() {
            None => {}
            Some(Ok(conn_info)) => {
                self.server.with_primary_conn(|conn| conn.on_primary_connected(index, conn_info));
                self.establish(index);
            }
            Some(Err(error)) => self
                .server
                .with_primary_conn(|conn| conn.on_primary_connect_failed(index, &io_error_text(&error))),
        }
    }

    /// Puts a connection into service after its connect or its TLS handshake.
    fn establish(&mut self, index: ClientIndex) {
        if self.connections[index].mark_established() {
            self.server.clients.schedule_write(index);
        }
        self.connections.enqueue(index);
    }

    // ---- closing ----

    /// Repeats until no client is left, because closing one client can close others.
    #[inline]
    fn close_clients(&mut self) {
        while let closing @ [_, ..] = &self.server.clients.take_closing()[..] {
            for index in closing {
                self.close_connection(*index);
            }
        }
    }

    fn close_connection(&mut self, index: ClientIndex) {
        // The client is already gone, or a busy script has taken it out of the registry. In that case, it is
        // listed for closing again when it is put back.
        if self.server.clients.get(index).is_none() {
            return;
        }
        if let Some(session) = crate::relay::closed_session(&mut self.server, index) {
            self.detach_client(index, session);
        } else if let Some(connection) = self.connections.remove(index) {
            self.handshakes.end(index);
            connection.close(&mut self.poller);
        } else {
            self.close_on_worker(index);
        }
        self.host.on_client_closed(index);
        self.server.on_connection_closed(index);
    }

    /// Passes a client's socket to the relay thread, unless it is already there.
    fn detach_client(&mut self, index: ClientIndex, session: DetachedSession) {
        match self.connections.remove(index) {
            Some(mut connection) => {
                connection.detach(&mut self.poller);
                self.host
                    .return_to_relay(&self.server, ServiceConn { link: connection.into_stream(), session });
            }
            None => self.release_moving_session(index, session),
        }
    }
}

/// Wraps an accepted socket in TLS if its listener requires that.
fn secure<S: ClientSocket>(stream: S, conn_info: &ConnInfo, tls: Option<&TlsContext>) -> io::Result<S> {
    if !conn_info.is_tls {
        return Ok(stream);
    }
    stream.into_tls(tls.ok_or_else(|| io::Error::other(TLS_IS_OFF))?, None)
}
