//! The reactor's [`Host`] in a real process: listeners, signals, outgoing connections and the other threads.

use super::cluster::{
    self, ClusterListener, ClusterTls, MeetClient, MeetResult, PortChoice, RaftThreadHandle,
};
use super::connection::Connection;
use super::http::{self, MetricsHandle};
use super::listener::{self, Listeners};
use super::poller::{ClientSocket, Epoll, Poller};
use super::relay::{RelayHandle, with_ports};
use super::resolver::{Resolved, Resolver};
use super::stream::Stream;
use super::{FIRST_LISTENER_TOKEN, Host, RESERVED_TOKENS, Reactor, TLS_IS_OFF, WAKER, blocking_conn};
use crate::cluster::address::has_fixed_cluster_port;
use crate::cluster::ha::reader_port::Closure;
use crate::environment::{NetOp, RaftStartParams};
use crate::relay::ServiceConn;
use crate::server::Server;
use aikv_clients::client::{ConnInfo, PortKind};
use aikv_cluster::multi_raft::LocalInput;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_sys::blocking_socket::BlockingSocket;
use aikv_sys::signals::{Signal, Signals};
use aikv_sys::uring::UringBatch;
use aikv_sys::util::text::{host_and_port, io_error_text};
use aikv_sys::{log, process};
use mio::unix::SourceFd;
use mio::{Interest, Token};
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

const SIGNALS: Token = Token(RESERVED_TOKENS);
const BACKGROUND: Token = Token(RESERVED_TOKENS + 1);
/// The RDB pipe of a diskless full resync is readable.
const RDB_PIPE: Token = Token(RESERVED_TOKENS + 3);
/// The HTTP thread requests a metrics snapshot.
const METRICS: Token = Token(RESERVED_TOKENS + 4);
/// The listeners from this number on belong to the reader port.
const FIRST_READER_LISTENER: usize = 60;

/// The event sources of the main thread, other than its clients.
pub(crate) struct System {
    /// `None` unless `cluster-mode` is `ha`.
    pub(super) relay: Option<RelayHandle>,
    listeners: Listeners,
    /// Empty while the reader port is closed.
    reader_listeners: Listeners,
    signals: Signals,
    /// Resolves the hostnames of outgoing connections.
    resolver: Resolver,
    /// `None` outside cluster mode.
    raft_thread: Option<RaftThreadHandle>,
    meet_client: MeetClient,
    seed_prober: cluster::SeedProber,
    /// Handle to the HTTP thread. `None` if the metrics port is not open.
    metrics: Option<MetricsHandle>,
    /// Set to stop the loop: the exit status, or a fatal error.
    exit: Option<Result<i32, String>>,
}

impl Host for System {
    type Socket = Stream;
    type Poller = Epoll;

    fn accept(&self, listener: usize) -> io::Result<(Stream, ConnInfo)> {
        let Some(listener) = listener.checked_sub(FIRST_READER_LISTENER) else {
            return self.listeners.accept(listener);
        };
        let (stream, conn) = self.reader_listeners.accept(listener)?;
        Ok((stream, ConnInfo { port: PortKind::Reader, ..conn }))
    }

    fn is_tls(&self, listener: usize) -> bool {
        match listener.checked_sub(FIRST_READER_LISTENER) {
            Some(listener) => self.reader_listeners.is_tls(listener),
            None => self.listeners.is_tls(listener),
        }
    }

    fn handle_event(reactor: &mut Reactor<System>, token: usize) {
        match Token(token) {
            SIGNALS => reactor.handle_signals(),
            BACKGROUND => reactor.server.on_background_jobs_done(),
            WAKER => {
                for resolved in reactor.host.resolver.take_resolved() {
                    reactor.connect(resolved);
                }
                reactor.receive_cluster_events();
                if reactor.server.config.has_reader_port() {
                    // The requests whose read round has ended need not wait for the next iteration.
                    reactor.resume_clients();
                }
                reactor.receive_service_connections();
            }
            RDB_PIPE => reactor.server.replication.on_rdb_pipe_readable(),
            METRICS => reactor.publish_metrics(),
            _ => unreachable!("no source has the token {token}"),
        }
    }

    #[inline]
    fn before_replies(reactor: &mut Reactor<System>) {
        // If CONFIG SET changes a port, the new port is open before the client gets its reply.
        reactor.process_net_requests();
        if reactor.host.relay.is_some() {
            reactor.move_sessions();
        }
        // The report of the pause waits for the sessions; see `relay::take_departures`.
        if reactor.server.cluster.is_enabled()
            && !reactor.host.relay.as_ref().is_some_and(|r| r.is_moving_sessions)
        {
            reactor.send_cluster_requests();
        }
    }

    fn return_to_relay(&mut self, server: &Server, conn: ServiceConn<Stream>) {
        if let Some(relay) = &mut self.relay {
            relay.take_back(server, conn);
        }
    }

    fn on_client_closed(&mut self, index: ClientIndex) {
        if let Some(relay) = &mut self.relay {
            relay.on_client_closed(index);
        }
    }

    #[inline]
    fn end_iteration(&mut self, server: &Server) {
        if let Some(relay) = &mut self.relay {
            relay.publish(server);
        }
    }
}

impl Reactor<System> {
    /// Loads the TLS certificates, binds the configured addresses and opens the metrics port.
    ///
    /// # Errors
    /// Fails if a certificate cannot be loaded or an address cannot be bound. The error names the file or
    /// address.
    pub(crate) fn start(mut server: Server, signals: Signals) -> io::Result<Reactor<System>> {
        server.env.load_tls(&server.config, aikv_tls::TlsContext::load).map_err(io::Error::other)?;
        let poller = Epoll::new(open_uring(&server.config))?;
        let mut listeners = Listeners::default();
        listeners.bind(&server.config, poller.registry())?;
        listener::probe(&reader_config(&server.config), &[])?;
        poller.registry().register(&mut SourceFd(&signals.fd()), SIGNALS, Interest::READABLE)?;
        if let Some(wake_fd) = server.background.wake_fd() {
            poller.registry().register(&mut SourceFd(&wake_fd), BACKGROUND, Interest::READABLE)?;
        }
        let system = System {
            relay: RelayHandle::start(&server, poller.waker())?,
            listeners,
            reader_listeners: Listeners::default(),
            signals,
            resolver: Resolver::new(poller.waker()),
            raft_thread: None,
            meet_client: MeetClient::new(poller.waker()),
            seed_prober: cluster::SeedProber::new(poller.waker()),
            metrics: None,
            exit: None,
        };
        let mut reactor = Reactor::new(server, poller, system);
        reactor.start_workers()?;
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

    /// Returns the listening addresses, formatted for the server log.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.host.listeners.addresses()
    }

    /// Returns the names of the active transports (`tcp`, `unix`, `tls`), for the server log.
    pub(crate) fn transports(&self) -> String {
        let descriptions = self.host.listeners.descriptions();
        let name = |d: &String| d.trim_start_matches("name=").split(',').next().unwrap_or("").to_string();
        descriptions.iter().map(name).collect::<Vec<_>>().join(" ")
    }

    /// Runs until shutdown and returns the exit status or a fatal error. The keyspace is leaked, because the
    /// process is about to exit.
    pub(crate) fn run(mut self) -> Result<i32, String> {
        while self.host.exit.is_none() {
            let mut timeout_ms = self.prepare_sleep();
            // A batch of the AOF usually waits for less than the millisecond to which a poll would round up.
            if let Some(deadline_ns) =
                self.server.persistence.aof.batch_deadline_ns().filter(|_| timeout_ms > 0)
            {
                let left = Duration::from_nanos(deadline_ns.saturating_sub(self.server.time.clock.mono_ns()));
                let limit = Duration::from_millis(std::mem::take(&mut timeout_ms));
                process::wait_readable(self.poller.registry().as_raw_fd(), left.min(limit));
            }
            self.run_iteration(timeout_ms);
        }
        // The service port closes before its clients are disconnected.
        self.host.relay = None;
        self.stop_workers();
        self.server.keyspace.leak_on_exit();
        self.host.exit.unwrap_or(Ok(0))
    }

    // ---- outgoing connections ----

    /// Registers an outgoing connection whose address has been resolved. A later event reports the result of
    /// the connect.
    fn connect(&mut self, resolved: Resolved) {
        let Resolved { index, tls, result } = resolved;
        if self.server.clients.get(index).is_none_or(|client| client.close.is_some()) {
            return;
        }
        let watched = result.map(Stream::Tcp).and_then(|stream| {
            let mut stream = match (tls, &self.server.env.tls) {
                (Some(host), Some(context)) => stream.into_tls(context, Some(&host))?,
                (Some(_), None) => return Err(io::Error::other(TLS_IS_OFF)),
                (None, _) => stream,
            };
            stream.set_tcp_options(self.server.config.tcp_keepalive);
            self.poller.watch(&mut stream, index.token()).map(|()| stream)
        });
        match watched {
            Ok(stream) => {
                if stream.needs_handshake() {
                    self.handshakes.start(index);
                }
                self.connections.insert(index, Connection::outgoing(stream));
            }
            Err(error) => self
                .server
                .with_primary_conn(|conn| conn.on_primary_connect_failed(index, &io_error_text(&error))),
        }
    }

    // ---- metrics, signals and requests from the server ----

    /// Starts the HTTP thread on `metrics-port`, unless the thread is already running. A failure is logged
    /// and is not fatal.
    fn start_http_server(&mut self) {
        let config = &self.server.config;
        if config.metrics_port == 0 || self.host.metrics.is_some() {
            return;
        }
        // Nodes on one host often share a configuration file, so a node takes another port if its metrics
        // port is in use. An operator can still find the new port, because the nodes' dashboards link to each
        // other.
        let is_node = config.cluster_enabled || self.server.cluster.is_enabled();
        let choice = if is_node { PortChoice::AnyIfInUse } else { PortChoice::Fixed };
        let (clock, registry) = (self.server.time.clock.clone(), self.poller.registry());
        let listener = match http::bind(config, choice) {
            Ok(listener) => listener,
            Err(error) => {
                return log::warn!(
                    "Metrics disabled: cannot listen on {}: {}. Change metrics-port, or set it to 0.",
                    host_and_port(&config.metrics_host, config.metrics_port),
                    io_error_text(&error)
                );
            }
        };
        match MetricsHandle::start(listener, clock, registry, METRICS) {
            Ok(metrics) => {
                log::info!("Dashboard, metrics and health at http://{}/", metrics.address);
                self.server.env.process.metrics_address = Some(metrics.address);
                self.host.metrics = Some(metrics);
            }
            Err(error) => {
                log::limited!(Warn, "HTTP thread", "Failed to start the HTTP thread; retrying: {error}");
                self.server.env.process.is_http_pending = true;
            }
        }
    }

    fn publish_metrics(&mut self) {
        if let Some(metrics) = self.host.metrics.as_mut()
            && metrics.take_request()
        {
            metrics.publish(self.server.metrics_snapshot(metrics.is_dashboard_open()));
        }
    }

    fn handle_signals(&mut self) {
        for signal in self.host.signals.take() {
            match signal {
                Signal::Hangup => {
                    aikv_sys::logging::request_reopen();
                    log::warn!(
                        "Received SIGHUP, which reloads the log file and the TLS certificates, but not \
                         the configuration. To change an option, use CONFIG SET or restart the server"
                    );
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
                    self.host.listeners.remove_socket_files();
                    self.host.listeners = Listeners::default();
                    self.host.reader_listeners = Listeners::default();
                    self.host.exit = Some(Ok(status));
                }
                NetOp::Fail(failure) => self.host.exit = Some(Err(failure)),
                NetOp::Rebind => {
                    self.rebind();
                    self.server.if_node(|node, ctx| node.announce(ctx));
                }
                NetOp::UpdateReaderPort => self.update_reader_port(),
                NetOp::StartHttp => self.start_http_server(),
                NetOp::ReloadClusterTls => self.reload_cluster_tls(),
                NetOp::Connect(index, address) => {
                    if let Some(resolved) = self.host.resolver.resolve(index, address) {
                        self.connect(resolved);
                    }
                }
                NetOp::StartRaftThread(params) => self.start_raft_thread(*params),
                NetOp::ConnectToNode(contact) => {
                    if let Some(raft_thread) = &self.host.raft_thread {
                        raft_thread.send([cluster::RaftThreadMsg::Connect(contact)].into_iter());
                    }
                }
                NetOp::LeaveCluster { mode, proposal_id } => {
                    // Stop the Raft thread first, because its files are about to be removed.
                    self.host.raft_thread = None;
                    self.server.env.process.cluster_port = 0;
                    self.server.reset_cluster_state(mode, proposal_id);
                    self.process_net_requests();
                }
                NetOp::Meet(exchange) => {
                    let tls = self.server.env.tls.clone().filter(|_| exchange.to.tls);
                    self.host.meet_client.start(*exchange, tls);
                }
                NetOp::ProbeSeeds(round) => {
                    let tls = self.server.env.tls.clone().filter(|_| round.tls);
                    self.host.seed_prober.start(*round, tls);
                }
                // The connection of an I/O thread is tuned when the main thread takes it back.
                NetOp::TuneForReplica(index) => {
                    if let Some(connection) = self.connections.get(index) {
                        connection.stream().tune_for_replica(&self.server.config);
                    }
                }
                NetOp::WatchFd(fd) => {
                    let registry = self.poller.registry();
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
        match RaftThreadHandle::start(params, listener, self.cluster_tls(), self.poller.waker()) {
            Ok(raft_thread) => {
                raft_thread
                    .send(self.host.relay.iter().map(|relay| cluster::RaftThreadMsg::SetRelay(relay.link())));
                self.host.raft_thread = Some(raft_thread);
            }
            Err(error) => self.host.exit = Some(Err(format!("Failed to start the cluster node: {error}"))),
        }
        // Try the metrics port again. If the port was in use while this server was standalone, the server has
        // been running without metrics. As a cluster node, it may choose another port.
        self.start_http_server();
        self.server.if_node(|node, ctx| node.announce(ctx));
    }

    /// After a failure, the server's cron requests the port again.
    fn update_reader_port(&mut self) {
        self.host.reader_listeners = Listeners::default();
        let reader = &mut self.server.cluster.service_mut().reader;
        if reader.closure().is_some() {
            return;
        }
        let mut listeners = Listeners::starting_at(FIRST_LISTENER_TOKEN + FIRST_READER_LISTENER);
        match listeners.bind(&reader_config(&self.server.config), self.poller.registry()) {
            Ok(()) => {
                log::info!("Reader port open on {}", listeners.addresses().join(", "));
                self.host.reader_listeners = listeners;
            }
            Err(error) => {
                let reason = Closure::BindFailed(error.to_string());
                log::limited!(
                    Warn,
                    "failures of the reader port",
                    "The reader port is closed, because {reason}"
                );
                reader.set_closure(Some(reason));
            }
        }
    }

    fn reload_cluster_tls(&self) {
        if let Some(raft_thread) = &self.host.raft_thread {
            raft_thread.send([cluster::RaftThreadMsg::SetTls(self.cluster_tls())].into_iter());
        }
        if let Some(relay) = &self.host.relay {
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
        while let Some(MeetResult { id, response }) = self.host.meet_client.take_result() {
            self.server.on_meet_response(id, response);
        }
        if let Some(replies) = self.host.seed_prober.take_result() {
            self.server.on_seed_replies(replies);
        }
        while let Some(event) =
            self.host.raft_thread.as_ref().and_then(|raft_thread| raft_thread.events.try_recv().ok())
        {
            self.server.handle_cluster_event(event);
        }
    }

    /// Sends the queued cluster requests to the Raft thread.
    fn send_cluster_requests(&mut self) {
        let requests =
            self.server.cluster.node_mut().map(|cluster| cluster.take_outbox()).unwrap_or_default();
        if let Some(raft_thread) = self.host.raft_thread.as_ref().filter(|_| !requests.is_empty()) {
            raft_thread
                .send(requests.into_iter().map(LocalInput::Request).map(cluster::RaftThreadMsg::Local));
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
        let result = fresh.rebind(&mut self.host.listeners, &config, self.poller.registry());
        self.host.listeners = fresh;
        result
    }

    fn describe_listeners(&mut self) {
        let process = &mut self.server.env.process;
        process.listeners = self.host.listeners.descriptions();
        process.addresses = self.host.listeners.tcp_addresses();
        process.port = self.server.config.port;
        process.tls_port = self.server.config.tls_port;
        process.bind = self.server.config.bind.clone();
    }
}

fn reader_config(config: &Config) -> Config {
    with_ports(config, config.reader_port, config.reader_tls_port)
}

/// Sets up io_uring if it is enabled and the kernel allows it.
fn open_uring(config: &Config) -> Option<UringBatch> {
    let log_error = |error: &_| {
        log::info!("No io_uring ({}); socket I/O is not batched", io_error_text(error));
    };
    config.io_uring.then(UringBatch::new)?.inspect_err(log_error).ok()
}
