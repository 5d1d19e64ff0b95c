//! The reactor: the main thread's epoll loop, which moves bytes between sockets and the [`Server`]. Only
//! `net` uses mio.
//!
//! mio is edge-triggered and reports readiness only once, so each connection records its readiness in flags.
//! Only `WouldBlock` or a short read clears a flag. The work done for each client in one iteration is
//! limited. A client with work left is put on the next iteration's ready list, and the next poll does not
//! sleep.
//!
//! Connections are closed at the end of an iteration. Tokens include the client ID, so an event for a closed
//! connection never reaches a new client that reuses its index.

mod blocking_conn;
mod cluster;
mod connection;
mod http;
mod io_threads;
mod listener;
mod read;
mod relay;
mod resolver;
mod tls_handshake;
mod write;

use crate::cluster::address::has_fixed_cluster_port;
use crate::environment::{NetOp, RaftStartParams};
use crate::server::Server;
use aikv_clients::client::{CloseMode, ConnInfo};
use aikv_config::Config;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_sys::blocking_socket::BlockingSocket;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::process;
use aikv_sys::signals::{Signal, Signals};
use aikv_sys::uring::UringBatch;
use aikv_sys::util::text::io_error_text;
pub use blocking_conn::dial;
use cluster::{ClusterListener, ClusterTls, MeetClient, MeetResult, PortChoice, RaftThreadHandle};
use connection::{Connection, Connections, Stream};
use http::MetricsHandle;
use io_threads::IoThreads;
use listener::Listeners;
pub(crate) use listener::probe as probe_listeners;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use relay::RelayHandle;
use resolver::{Resolved, Resolver};
use std::io;
use std::time::Duration;
use tls_handshake::TlsHandshakes;

/// Base of the token range reserved for event sources other than clients.
const RESERVED_TOKENS: usize = usize::MAX - 64;
const SIGNALS: Token = Token(RESERVED_TOKENS);
const BACKGROUND: Token = Token(RESERVED_TOKENS + 1);
/// The shared waker: a DNS lookup has finished, or the Raft thread or an I/O thread has sent events.
const WAKER: Token = Token(RESERVED_TOKENS + 2);
/// The RDB pipe of a diskless full resync is readable.
const RDB_PIPE: Token = Token(RESERVED_TOKENS + 3);
/// The HTTP thread requests a metrics snapshot.
const METRICS: Token = Token(RESERVED_TOKENS - 1);
/// Listener `i` has token `FIRST_LISTENER_TOKEN + i`.
const FIRST_LISTENER_TOKEN: usize = RESERVED_TOKENS + 4;
/// Maximum number of events per poll.
const EVENTS_MAX: usize = 1024;
/// The low bits of a client token hold the client index. The remaining bits hold part of the client ID, so
/// that an event for an earlier client with the same index can be recognized.
const INDEX_BITS: u32 = 24;

/// The main thread's event loop. Owns the [`Server`] and the client sockets that no I/O thread owns.
pub(crate) struct Reactor {
    /// `None` unless `cluster-mode` is `single`. Dropped first, so that the service port closes before its
    /// clients are disconnected.
    relay: Option<RelayHandle>,
    poll: Poll,
    server: Server,
    listeners: Listeners,
    connections: Connections,
    signals: Signals,
    /// Indexes of the clients to serve in this iteration.
    ready: Vec<ClientIndex>,
    /// Indexes of the clients to serve in the next iteration.
    next_ready: Vec<ClientIndex>,
    /// The bytes that this iteration may still read.
    read_budget_left: usize,
    /// The ready clients for which no bytes were left. The next iteration serves them first.
    unserved: Vec<ClientIndex>,
    /// The clients that have received more requests than their batch in this iteration could run.
    pipelines: Vec<ClientIndex>,
    /// The time that those batches took.
    pipelines_ns: u64,
    /// Reusable allocation for the list of clients with pending output.
    pending_write: Vec<ClientIndex>,
    /// Batches the reads and writes of several clients into one system call. `None` without io_uring.
    uring: Option<UringBatch>,
    /// Receive buffers for batched reads, one per client in the batch.
    batch_buffers: Vec<u8>,
    /// Clients whose short requests have been read but not yet run. The requests are deferred so that the
    /// keys of all these clients can be prefetched together.
    prefetch_batch: Vec<ClientIndex>,
    /// The shared query buffer, used by each client in turn while it is being served.
    shared_query_buffer: Vec<u8>,
    /// Listeners on which `accept` failed.
    accept_retries: Vec<usize>,
    /// When those listeners are next retried.
    accept_retry_at: MonoMs,
    /// Connections with a raised receive low-water mark.
    low_water_clients: Vec<ClientIndex>,
    /// When those marks are next reset.
    low_water_reset_at: MonoMs,
    /// Resolves the hostnames of outgoing connections.
    resolver: Resolver,
    /// `None` outside cluster mode.
    raft_thread: Option<RaftThreadHandle>,
    meet_client: MeetClient,
    seed_prober: cluster::SeedProber,
    /// Handle to the HTTP thread. `None` if the metrics port is not open.
    metrics: Option<MetricsHandle>,
    /// TLS handshakes in progress.
    handshakes: TlsHandshakes,
    io_threads: IoThreads,
    /// Set to stop the loop: the exit status, or a fatal error.
    exit: Option<Result<i32, String>>,
}

impl Reactor {
    /// Loads the TLS certificates, binds the configured addresses and opens the metrics port.
    ///
    /// # Errors
    /// Fails if a certificate cannot be loaded or an address cannot be bound. The error names the file or
    /// address.
    pub(crate) fn new(mut server: Server, signals: Signals) -> io::Result<Reactor> {
        server.env.load_tls(&server.config).map_err(io::Error::other)?;
        let poll = Poll::new()?;
        let mut listeners = Listeners::default();
        listeners.bind(&server.config, poll.registry())?;
        poll.registry().register(&mut SourceFd(&signals.fd()), SIGNALS, Interest::READABLE)?;
        let wake_fd = server.background.wake_fd();
        poll.registry().register(&mut SourceFd(&wake_fd), BACKGROUND, Interest::READABLE)?;
        let resolver = Resolver::new(poll.registry(), WAKER)?;
        let uring = open_uring(&server.config);
        let mut reactor = Reactor {
            io_threads: IoThreads::start(&mut server, &resolver.waker(), uring.is_some())?,
            relay: RelayHandle::start(&server, resolver.waker())?,
            meet_client: MeetClient::new(resolver.waker()),
            seed_prober: cluster::SeedProber::new(resolver.waker()),
            resolver,
            uring,
            batch_buffers: vec![0; read::BATCH_BUFFERS_BYTES],
            prefetch_batch: Vec::new(),
            metrics: None,
            handshakes: TlsHandshakes::default(),
            poll,
            server,
            listeners,
            connections: Connections::default(),
            signals,
            ready: Vec::new(),
            next_ready: Vec::new(),
            read_budget_left: 0,
            unserved: Vec::new(),
            pipelines: Vec::new(),
            pipelines_ns: 0,
            pending_write: Vec::new(),
            shared_query_buffer: vec![0; read::READ_BUDGET],
            accept_retries: Vec::new(),
            accept_retry_at: MonoMs::default(),
            low_water_clients: Vec::new(),
            low_water_reset_at: MonoMs::default(),
            raft_thread: None,
            exit: None,
        };
        reactor.describe_listeners();
        reactor.server.env.listen_check = listener::probe;
        reactor.server.env.reserve_port = cluster::reserve_port;
        reactor.server.env.open_blocking_socket = Some(|fd| Box::new(BlockingSocket::new(fd)));
        reactor.server.env.shutdown_socket = process::shutdown_socket;
        reactor.server.env.dial = blocking_conn::dial;
        reactor.server.env.process.set_process_title(&reactor.server.config);
        reactor.start_http_server();
        Ok(reactor)
    }

    /// Returns the server, for initialization before the loop starts.
    pub(crate) fn server_mut(&mut self) -> &mut Server {
        &mut self.server
    }

    /// Returns the listening addresses, formatted for the server log.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.listeners.addresses()
    }

    /// Returns the names of the active transports (`tcp`, `unix`, `tls`), for the server log.
    pub(crate) fn transports(&self) -> String {
        let descriptions = self.listeners.descriptions();
        let name = |d: &String| d.trim_start_matches("name=").split(',').next().unwrap_or("").to_string();
        descriptions.iter().map(name).collect::<Vec<_>>().join(" ")
    }

    /// Runs until shutdown and returns the exit status or a fatal error. The keyspace is leaked, because the
    /// process is about to exit.
    pub(crate) fn run(mut self) -> Result<i32, String> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        while self.exit.is_none() {
            self.run_iteration(&mut events);
        }
        // The service port closes before its clients are disconnected.
        self.relay = None;
        self.stop_workers();
        self.server.keyspace.leak_on_exit();
        self.exit.unwrap_or(Ok(0))
    }

    /// Runs one iteration: polls, serves the ready clients, runs cron and sends replies.
    fn run_iteration(&mut self, events: &mut Events) {
        let has_ready_clients = !self.next_ready.is_empty() || self.handshakes.has_ready();
        let sleep_ms = if has_ready_clients { 0 } else { self.server.sleep_ms() };
        let timeout_ms = if sleep_ms > 0 && self.io_threads.try_sleep() { sleep_ms } else { 0 };
        if let Err(error) = self.poll.poll(events, Some(Duration::from_millis(timeout_ms)))
            && error.kind() != io::ErrorKind::Interrupted
        {
            log::error!("poll failed: {error}");
        }
        self.server.begin_iteration();
        let start_ns = self.server.time.now.mono_ns;
        std::mem::swap(&mut self.ready, &mut self.next_ready);
        for event in events.iter() {
            self.handle_event(event);
        }
        if self.io_threads.is_active() {
            self.receive_from_workers();
            self.process_worker_clients();
        }
        self.process_ready_clients();
        self.continue_primary_link();
        self.retry_accepts();
        self.reset_low_water_marks();
        self.server.run_cron();
        self.server.before_sleep();
        self.resume_clients();
        // Process the server's network requests before sending replies. If CONFIG SET changes a port, the new
        // port is then open before the client gets its reply.
        self.process_net_requests();
        if self.relay.is_some() {
            self.move_sessions();
        }
        // The report of the pause waits for the sessions; see `relay::take_departures`.
        if self.server.cluster.is_enabled() && !self.relay.as_ref().is_some_and(|r| r.is_moving_sessions) {
            self.send_cluster_requests();
        }
        self.send_replies();
        self.send_rdb_transfers();
        // Handshakes are expensive, so they run after the replies are sent.
        self.process_handshakes();
        self.close_clients();
        self.io_threads.post();
        if let Some(relay) = &mut self.relay {
            relay.publish(&self.server);
        }
        self.server.end_iteration(start_ns);
    }

    fn handle_event(&mut self, event: &mio::event::Event) {
        match event.token() {
            SIGNALS => self.handle_signals(),
            BACKGROUND => self.server.on_background_jobs_done(),
            WAKER => {
                self.connect_resolved();
                self.receive_cluster_events();
                self.receive_service_connections();
            }
            RDB_PIPE => self.server.replication.on_rdb_pipe_readable(),
            METRICS => self.publish_metrics(),
            Token(token) if token >= FIRST_LISTENER_TOKEN => self.accept(token - FIRST_LISTENER_TOKEN),
            Token(token) => {
                let index = token_index(token);
                let Some(connection) = self.connections.get_mut(index) else {
                    return;
                };
                if connection.token() != token {
                    return;
                }
                if connection.is_connecting() {
                    connection.on_event_while_connecting(event);
                    return if connection.is_tls() {
                        self.queue_handshake(index)
                    } else {
                        self.finish_connecting(index)
                    };
                }
                if event.is_writable() && connection.on_writable() {
                    self.server.clients.schedule_write(index);
                }
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    connection.on_readable(event);
                    self.enqueue(index);
                }
            }
        }
    }

    /// Adds a client to the current ready list unless it is already queued.
    fn enqueue(&mut self, index: ClientIndex) {
        if let Some(connection) = self.connections.get_mut(index)
            && connection.try_mark_queued()
        {
            self.ready.push(index);
        }
    }

    /// Adds a client to the next iteration's ready list unless it is already queued. Skips a client that is
    /// still connecting. Such a client may have reused the index of a closed client, and the caller may have
    /// meant that closed client.
    fn enqueue_next(&mut self, index: ClientIndex) {
        if let Some(connection) = self.connections.get_mut(index)
            && !connection.is_connecting()
            && connection.try_mark_queued()
        {
            self.next_ready.push(index);
        }
    }

    /// Removes a connection, and its entry on a ready list. A client that reuses the index could otherwise be
    /// listed twice, and two reads of one socket in the same batch would reorder its input.
    fn remove_connection(&mut self, index: ClientIndex) -> Option<Connection> {
        let connection = self.connections.remove(index)?;
        if connection.is_queued() {
            self.ready.retain(|other| *other != index);
            self.next_ready.retain(|other| *other != index);
        }
        Some(connection)
    }

    /// Schedules the clients that have been unblocked.
    fn resume_clients(&mut self) {
        for index in self.server.clients.take_woken() {
            self.enqueue_next(index);
            self.io_threads.enqueue(index);
        }
    }

    fn close_clients(&mut self) {
        for index in self.server.clients.take_closing() {
            if self.server.clients.get(index).is_none_or(|c| c.close != Some(CloseMode::Now)) {
                continue;
            }
            if let Some(session) = crate::relay::closed_session(&mut self.server, index) {
                self.detach_client(index, session);
            } else if let Some(connection) = self.remove_connection(index) {
                connection.close(self.poll.registry());
            } else {
                self.close_on_worker(index);
            }
            if let Some(relay) = &mut self.relay {
                relay.on_client_closed(index);
            }
            self.server.on_connection_closed(index);
        }
    }

    // ---- incoming connections ----

    fn accept(&mut self, listener: usize) {
        let config = &self.server.config;
        let budget = if self.listeners.is_tls(listener) {
            config.max_new_tls_connections_per_cycle
        } else {
            config.max_new_connections_per_cycle
        };
        let budget = budget.max(ACCEPTS_MIN);
        for _ in 0..budget {
            match self.listeners.accept(listener) {
                Ok(Some((stream, conn_info))) => self.admit(stream, conn_info),
                Ok(None) => return,
                Err(error) => {
                    log::limited!(Warn, "failed accepts", "Accepting client connection: {error}");
                    // The process is probably out of file descriptors or memory. Retry shortly.
                    if !self.accept_retries.contains(&listener) {
                        self.accept_retries.push(listener);
                    }
                    return;
                }
            }
        }
        // The backlog may hold more connections, and epoll reports them again only if the listener is
        // re-armed.
        self.listeners.rearm(listener, self.poll.registry());
    }

    /// Retries the listeners on which `accept` failed.
    fn retry_accepts(&mut self) {
        let now = self.server.time.now.mono();
        if self.accept_retries.is_empty() || now < self.accept_retry_at {
            return;
        }
        self.accept_retry_at = now.plus_ms(ACCEPT_RETRY_INTERVAL_MS);
        for listener in std::mem::take(&mut self.accept_retries) {
            self.accept(listener);
        }
    }

    /// Periodically resets the low-water mark of clients that are sending a big argument, so that the server
    /// reads the bytes that have arrived so far. Without the reset, a slow sender would look idle. The reset
    /// also works around older kernels, which report no event if the socket buffer becomes full before the
    /// low-water mark is reached.
    fn reset_low_water_marks(&mut self) {
        let now = self.server.time.now.mono();
        if self.low_water_clients.is_empty() || now < self.low_water_reset_at {
            return;
        }
        self.low_water_reset_at = now.plus_ms(LOW_WATER_RESET_INTERVAL_MS);
        for index in std::mem::take(&mut self.low_water_clients) {
            if let Some(connection) = self.connections.get_mut(index) {
                connection.set_low_water_mark(None);
            }
        }
    }

    fn admit(&mut self, stream: Stream, conn_info: ConnInfo) {
        let index = match self.server.accept(conn_info.clone()) {
            Ok(index) => index,
            Err(rejection) => return connection::reject(stream, &conn_info, rejection),
        };
        let token = client_token(index, self.server.clients.get(index).map_or(ClientId::INTERNAL, |c| c.id));
        let stream = match (conn_info.is_tls, &self.server.env.tls) {
            (true, Some(context)) => stream.into_tls(context, None),
            (true, None) => Err(io::Error::other(TLS_IS_OFF)),
            (false, _) => Ok(stream),
        };
        let stream = match stream {
            Ok(stream) if self.io_threads.is_active() => return self.assign_to_worker(stream, token),
            stream => stream,
        };
        let register =
            |stream| Connection::register(stream, token, &self.server.config, self.poll.registry());
        match stream.and_then(register) {
            Ok(mut connection) if conn_info.is_tls => {
                connection.await_handshake();
                self.connections.insert(index, connection);
                self.start_handshake_timeout(token);
            }
            Ok(connection) => {
                self.connections.insert(index, connection);
                // The first request may have arrived already. Reading without waiting for its event saves a
                // poll.
                self.enqueue_next(index);
            }
            Err(error) => {
                log::limited!(Warn, "failed accepts", "Failed to register client connection: {error}");
                self.server.close_client(index, CloseMode::Now);
            }
        }
    }

    // ---- outgoing connections ----

    fn connect_resolved(&mut self) {
        for resolved in self.resolver.take_resolved() {
            self.connect(resolved);
        }
    }

    /// Registers an outgoing connection whose address has been resolved. A later event reports the result of
    /// the connect.
    fn connect(&mut self, resolved: Resolved) {
        let Resolved { index, id, tls, result } = resolved;
        if self.server.clients.get(index).is_none_or(|client| client.id != id || client.close.is_some()) {
            return;
        }
        let registered = result.map(Stream::Tcp).and_then(|stream| {
            let stream = match (tls, &self.server.env.tls) {
                (Some(host), Some(context)) => stream.into_tls(context, Some(&host))?,
                (Some(_), None) => return Err(io::Error::other(TLS_IS_OFF)),
                (None, _) => stream,
            };
            Connection::register(stream, client_token(index, id), &self.server.config, self.poll.registry())
        });
        match registered {
            Ok(mut connection) => {
                connection.await_connect();
                self.connections.insert(index, connection);
            }
            Err(error) => self
                .server
                .with_primary_conn(|conn| conn.on_primary_connect_failed(index, &io_error_text(&error))),
        }
    }

    fn finish_connecting(&mut self, index: ClientIndex) {
        let Some(connection) = self.connections.get_mut(index) else { return };
        match connection.connect_result() {
            None => {}
            Some(Ok(conn_info)) => {
                connection.mark_established();
                self.server.with_primary_conn(|conn| conn.on_primary_connected(index, conn_info));
                self.enqueue_next(index);
            }
            Some(Err(error)) => self
                .server
                .with_primary_conn(|conn| conn.on_primary_connect_failed(index, &io_error_text(&error))),
        }
    }

    // ---- metrics, signals and requests from the server ----

    /// Starts the HTTP thread on `metrics-port`, unless the thread is already running. A failure is logged
    /// and is not fatal.
    fn start_http_server(&mut self) {
        let config = &self.server.config;
        if config.metrics_port == 0 || self.metrics.is_some() {
            return;
        }
        // Nodes on one host often share a configuration file, so a node takes another port if its metrics
        // port is in use. An operator can still find the new port, because the nodes' dashboards link to each
        // other.
        let is_node = config.cluster_enabled || self.server.cluster.is_enabled();
        let choice = if is_node { PortChoice::AnyIfInUse } else { PortChoice::Fixed };
        let (clock, registry) = (self.server.time.clock.clone(), self.poll.registry());
        let start = |listener| MetricsHandle::start(listener, clock, registry, METRICS);
        match http::bind(config, choice).and_then(start) {
            Ok(metrics) => {
                log::info!("Dashboard, metrics and health at http://{}/", metrics.address);
                self.server.env.process.metrics_address = Some(metrics.address);
                self.metrics = Some(metrics);
            }
            Err(error) => log::warn!(
                "Metrics disabled: cannot listen on {}:{}: {}. Change metrics-port, or set it to 0.",
                config.metrics_host,
                config.metrics_port,
                io_error_text(&error)
            ),
        }
    }

    fn publish_metrics(&mut self) {
        if let Some(metrics) = self.metrics.as_mut()
            && metrics.take_request()
        {
            metrics.publish(self.server.metrics_snapshot(metrics.is_dashboard_open()));
        }
    }

    fn handle_signals(&mut self) {
        for signal in self.signals.take() {
            match signal {
                Signal::Hangup => {
                    aikv_sys::logging::request_reopen();
                    self.server.env.reload_certificates(&self.server.config);
                }
                Signal::User1 => aikv_sys::logging::request_reopen(),
                Signal::Interrupt | Signal::Terminate => self.server.shutdown_by_signal(signal),
            }
        }
    }

    fn process_net_requests(&mut self) {
        for op in self.server.env.take_net_requests() {
            match op {
                NetOp::Exit(status) => {
                    // Close the listeners before the client connections, so that a client that reconnects at
                    // once is refused.
                    self.listeners.remove_socket_files();
                    self.listeners = Listeners::default();
                    self.exit = Some(Ok(status));
                }
                NetOp::Fail(failure) => self.exit = Some(Err(failure)),
                NetOp::Rebind => {
                    self.rebind();
                    self.server.if_node(|node, ctx| node.announce(ctx));
                }
                NetOp::ReloadClusterTls => self.reload_cluster_tls(),
                NetOp::Connect(index, address) => {
                    let id = self.server.clients.get(index).map_or(ClientId::INTERNAL, |client| client.id);
                    if let Some(resolved) = self.resolver.resolve(index, id, address) {
                        self.connect(resolved);
                    }
                }
                NetOp::StartRaftThread(params) => self.start_raft_thread(*params),
                NetOp::ConnectToNode(contact) => {
                    if let Some(raft_thread) = &self.raft_thread {
                        raft_thread.send([cluster::RaftThreadMsg::Connect(contact)].into_iter());
                    }
                }
                NetOp::LeaveCluster { mode, proposal_id } => {
                    // Stop the Raft thread first, because its files are about to be removed.
                    self.raft_thread = None;
                    self.server.env.process.cluster_port = 0;
                    self.server.reset_cluster_state(mode, proposal_id);
                    self.process_net_requests();
                }
                NetOp::Meet(exchange) => {
                    let tls = self.server.env.tls.clone().filter(|_| exchange.to.tls);
                    self.meet_client.start(*exchange, tls);
                }
                NetOp::ProbeSeeds(round) => {
                    let tls = self.server.env.tls.clone().filter(|_| round.tls);
                    self.seed_prober.start(*round, tls);
                }
                NetOp::DisableTcpNoDelay(index) => match self.connections.get(index) {
                    Some(connection) => connection.enable_coalescing(),
                    None => self.io_threads.enable_coalescing(index),
                },
                NetOp::WatchFd(fd) => {
                    let registry = self.poll.registry();
                    if let Err(error) = registry.register(&mut SourceFd(&fd), RDB_PIPE, Interest::READABLE) {
                        log::error!("Failed to register the RDB pipe: {error}");
                    }
                }
            }
        }
    }

    // ---- cluster ----

    fn start_raft_thread(&mut self, params: RaftStartParams) {
        let choice = if has_fixed_cluster_port(&self.server.config) {
            PortChoice::Fixed
        } else {
            PortChoice::AnyIfInUse
        };
        let listener = ClusterListener::bind(&self.server.env.process.addresses, params.cluster_port, choice);
        self.server.env.process.cluster_port = listener.port();
        match RaftThreadHandle::start(params, listener, self.cluster_tls(), self.resolver.waker()) {
            Ok(raft_thread) => {
                raft_thread
                    .send(self.relay.iter().map(|relay| cluster::RaftThreadMsg::SetRelay(relay.link())));
                self.raft_thread = Some(raft_thread);
            }
            Err(error) => self.exit = Some(Err(format!("Failed to start the cluster node: {error}"))),
        }
        // Try the metrics port again. If the port was in use while this server was standalone, the server has
        // been running without metrics. As a cluster node, it may choose another port.
        self.start_http_server();
        self.server.if_node(|node, ctx| node.announce(ctx));
    }

    fn reload_cluster_tls(&self) {
        if let Some(raft_thread) = &self.raft_thread {
            raft_thread.send([cluster::RaftThreadMsg::SetTls(self.cluster_tls())].into_iter());
        }
        if let Some(relay) = &self.relay {
            relay.set_tls(self.server.env.tls.clone());
        }
    }

    /// Returns the current TLS settings for node-to-node connections.
    fn cluster_tls(&self) -> ClusterTls {
        ClusterTls { context: self.server.env.tls.clone(), required: self.server.config.tls_cluster }
    }

    /// Passes all pending cluster input to the server: `CLUSTER MEET` results, seed replies and the Raft
    /// thread's events.
    fn receive_cluster_events(&mut self) {
        while let Some(MeetResult { id, response }) = self.meet_client.take_result() {
            self.server.on_meet_response(id, response);
        }
        if let Some(replies) = self.seed_prober.take_result() {
            self.server.on_seed_replies(replies);
        }
        while let Some(event) =
            self.raft_thread.as_ref().and_then(|raft_thread| raft_thread.events.try_recv().ok())
        {
            self.server.handle_cluster_event(event);
        }
    }

    /// Sends the queued cluster requests to the Raft thread.
    fn send_cluster_requests(&mut self) {
        let requests =
            self.server.cluster.node_mut().map(|cluster| cluster.take_outbox()).unwrap_or_default();
        if let Some(raft_thread) = self.raft_thread.as_ref().filter(|_| !requests.is_empty()) {
            raft_thread.send(requests.into_iter().map(cluster::RaftThreadMsg::Request));
        }
    }

    /// Switches the listeners to the configured addresses. CONFIG SET has already probed them; if binding
    /// fails anyway, the previous addresses and option values are restored.
    fn rebind(&mut self) {
        let result = self.listen(self.server.config.clone());
        if let Err(error) = result {
            log::error!("Failed to bind the new listening addresses: {error}");
            let config = &mut self.server.config;
            let process = &self.server.env.process;
            config.port = process.port;
            config.tls_port = process.tls_port;
            config.bind = process.bind.clone();
            if let Err(error) = self.listen(self.server.config.clone()) {
                log::error!("Failed to restore the previous listening addresses: {error}");
            }
        }
        self.describe_listeners();
    }

    fn listen(&mut self, config: Config) -> io::Result<()> {
        let mut fresh = Listeners::default();
        let result = fresh.rebind(&mut self.listeners, &config, self.poll.registry());
        self.listeners = fresh;
        result
    }

    fn describe_listeners(&mut self) {
        let process = &mut self.server.env.process;
        process.listeners = self.listeners.descriptions();
        process.addresses = self.listeners.tcp_addresses();
        process.port = self.server.config.port;
        process.tls_port = self.server.config.tls_port;
        process.bind = self.server.config.bind.clone();
    }
}

/// Sets up io_uring if it is enabled and the kernel allows it.
fn open_uring(config: &Config) -> Option<UringBatch> {
    let log_error = |error: &_| {
        log::info!("No io_uring ({}); socket I/O is not batched", io_error_text(error));
    };
    config.io_uring.then(UringBatch::new)?.inspect_err(log_error).ok()
}

/// Builds the mio token for a client from its index and ID.
fn client_token(index: ClientIndex, id: ClientId) -> usize {
    assert!(index.get() < 1 << INDEX_BITS, "the client index must fit in its token bits");
    index.get() | (id.get() as usize & ((1 << (62 - INDEX_BITS)) - 1)) << INDEX_BITS
}

/// Extracts the client index from a token built by [`client_token`].
#[inline]
fn token_index(token: usize) -> ClientIndex {
    ClientIndex::new(token & ((1 << INDEX_BITS) - 1))
}

/// Error for a connection that needs TLS after TLS was disabled. Such a connection never falls back to
/// plaintext.
const TLS_IS_OFF: &str = "TLS has been disabled";
/// Lower bound on the number of connections accepted per event.
const ACCEPTS_MIN: u32 = 10;
/// Interval between low-water mark resets. Short enough that a slow sender never hits the idle `timeout`.
const LOW_WATER_RESET_INTERVAL_MS: u64 = 500;
const ACCEPT_RETRY_INTERVAL_MS: u64 = 100;
