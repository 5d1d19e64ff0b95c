//! The reactor: one epoll loop that moves bytes between sockets and the server. The only user of mio.
//!
//! mio is edge-triggered: readiness is kept in flags that only `WouldBlock` (or a short read) clears. A
//! turn stops at a budget; what is left waits on the next-round list and the next poll does not sleep.
//! Closing is deferred to the end of a round, and tokens carry the client's number, so that an event for
//! a closed connection never reaches its successor.

mod connection;
mod handshakes;
mod http;
mod listener;
mod names;
mod outgoing;
mod peers;
mod round;
mod send;

use crate::config::Config;
use crate::server::Server;
use crate::server::host::{Begun, NetOp};
use crate::session::client::{Close, Peer};
use crate::sys::process;
use crate::sys::ring::Ring;
use crate::sys::signals::{Signal, Signals};
use crate::sys::wire::Wire;
use crate::util::text::plain_error;
use connection::{Connection, Stream};
use handshakes::Handshakes;
use http::Asker;
use listener::Listeners;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use names::{Found, Names};
use peers::{Peers, Secrecy};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

/// Tokens from here on are not clients.
const SPECIAL: usize = usize::MAX - 64;
const SIGNALS: Token = Token(SPECIAL);
const BACKGROUND: Token = Token(SPECIAL + 1);
/// Another thread has something: a name was looked up, or a cluster's groups have said something.
const OTHERS: Token = Token(SPECIAL + 2);
/// A snapshot for replicas has come through its pipe.
const SNAPSHOT: Token = Token(SPECIAL + 3);
/// The thread of `metrics-port` wants figures.
const FIGURES: Token = Token(SPECIAL - 1);
/// Listener `i` has token `LISTENERS + i`.
const LISTENERS: usize = SPECIAL + 4;
/// Events taken from one poll.
const EVENTS_MAX: usize = 1024;
/// Low bits of a token: the slot; above them low bits of the client's number, to tell stale events.
const SLOT_BITS: u32 = 24;

/// The event loop.
pub struct Reactor {
    poll: Poll,
    server: Server,
    listeners: Listeners,
    connections: Vec<Option<Connection>>,
    signals: Signals,
    /// Slots whose turn comes in this round.
    round: Vec<usize>,
    /// Slots whose turn comes in the next round.
    next_round: Vec<usize>,
    /// Room for the list of clients with something to send.
    senders: Vec<usize>,
    /// Sends and reads for many at once.
    ring: Option<Ring>,
    /// Where it reads to.
    rooms: Vec<u8>,
    /// Clients of this round whose short requests are read, and wait for those of others.
    gathered: Vec<usize>,
    /// The buffer lent to clients that have no input of their own.
    scratch: Vec<u8>,
    /// Listeners at which accepting failed, and when it is tried again (monotonic milliseconds).
    accept_again: Vec<usize>,
    accept_again_ms: u64,
    /// Connections whose next event waits for many bytes, and when they are looked at (monotonic
    /// milliseconds).
    awaiting: Vec<usize>,
    look_again_ms: u64,
    /// Looks up the names of servers to connect to.
    names: Names,
    /// The thread that talks to the other nodes of a cluster.
    peers: Option<Peers>,
    /// Who wants to know how the server is doing.
    asker: Option<Asker>,
    /// Connections that begin to be encrypted.
    handshakes: Handshakes,
    /// How the process ends: its status, or why it failed.
    exit: Option<Result<i32, String>>,
}

impl Reactor {
    /// Binds the configured addresses. The error names the address.
    pub fn new(mut server: Server, signals: Signals) -> io::Result<Reactor> {
        server.load_tls().map_err(io::Error::other)?;
        let poll = Poll::new()?;
        let mut listeners = Listeners::default();
        listeners.bind(&server.config, poll.registry())?;
        poll.registry().register(&mut SourceFd(&signals.fd()), SIGNALS, Interest::READABLE)?;
        let wake_fd = server.keyspace.background().wake_fd();
        poll.registry().register(&mut SourceFd(&wake_fd), BACKGROUND, Interest::READABLE)?;
        let names = Names::new(poll.registry(), OTHERS)?;
        let mut reactor = Reactor {
            names,
            ring: ring(&server.config),
            rooms: vec![0; round::ROOMS_BYTES],
            gathered: Vec::new(),
            asker: None,
            handshakes: Handshakes::default(),
            poll,
            server,
            listeners,
            connections: Vec::new(),
            signals,
            round: Vec::new(),
            next_round: Vec::new(),
            senders: Vec::new(),
            scratch: vec![0; round::READ_BUDGET],
            accept_again: Vec::new(),
            accept_again_ms: 0,
            awaiting: Vec::new(),
            look_again_ms: 0,
            peers: None,
            exit: None,
        };
        reactor.describe_listeners();
        reactor.server.host.listen_check = listener::probe;
        reactor.server.host.open_wire = Some(|fd| Box::new(Wire::new(fd)));
        reactor.server.host.cut = process::shut_connection;
        reactor.server.host.dial = outgoing::dial;
        reactor.server.set_process_title();
        reactor.open_site();
        Ok(reactor)
    }

    /// The server, for what has to be done before the loop runs.
    pub fn server_mut(&mut self) -> &mut Server {
        &mut self.server
    }

    /// Addresses that are listened on, for the log.
    pub fn addresses(&self) -> Vec<String> {
        self.listeners.addresses()
    }

    /// Kinds of transport that are served, for the log.
    pub fn transports(&self) -> String {
        let descriptions = self.listeners.descriptions();
        let name = |d: &String| d.trim_start_matches("name=").split(',').next().unwrap_or("").to_string();
        descriptions.iter().map(name).collect::<Vec<_>>().join(" ")
    }

    /// Runs until the server ends, with which the process does; returns the exit status, or why it failed.
    pub fn run(mut self) -> Result<i32, String> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        while self.exit.is_none() {
            self.turn(&mut events);
        }
        self.server.keyspace.abandon();
        self.exit.unwrap_or(Ok(0))
    }

    /// One turn: wait, take events, run the clients that are ready, do what falls due, send.
    fn turn(&mut self, events: &mut Events) {
        let waits = !self.next_round.is_empty() || self.handshakes.is_busy();
        let busy = waits || self.server.has_urgent_work();
        let timeout_ms = if busy { 0 } else { self.server.sleep_ms() };
        if let Err(error) = self.poll.poll(events, Some(Duration::from_millis(timeout_ms)))
            && error.kind() != io::ErrorKind::Interrupted
        {
            log::error!(target: "aikv", "poll failed: {error}");
        }
        self.server.begin_turn();
        let begin_ns = self.server.time.now.mono_ns;
        std::mem::swap(&mut self.round, &mut self.next_round);
        for event in events.iter() {
            self.take_event(event);
        }
        self.run_round();
        self.retry_accepts();
        self.look_at_slow_senders();
        self.server.run_cron();
        self.server.before_sleep();
        self.resume_clients();
        // Before the replies: who is told that a port was changed finds it changed.
        self.do_net_ops();
        if self.server.seat.is_some() {
            self.tell_peers();
        }
        self.send_replies();
        // Behind the replies, which would have to wait for it.
        self.shake_hands();
        self.close_clients();
        self.server.end_turn(begin_ns);
    }

    fn take_event(&mut self, event: &mio::event::Event) {
        match event.token() {
            SIGNALS => self.take_signals(),
            BACKGROUND => self.server.background_woke(),
            OTHERS => {
                self.connect_found();
                self.hear_peers();
            }
            SNAPSHOT => self.server.snapshot_readable(),
            FIGURES => self.tell_figures(),
            Token(token) if token >= LISTENERS => self.accept(token - LISTENERS),
            Token(token) => {
                let slot = token & ((1 << SLOT_BITS) - 1);
                let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut) else {
                    return;
                };
                if connection.token() != token {
                    return;
                }
                if connection.connecting {
                    // This will not be told again.
                    connection.ended |= event.is_read_closed() && connection.is_tls();
                    return match connection.is_tls() {
                        true => self.queue_handshake(slot),
                        false => self.finish_connecting(slot),
                    };
                }
                if event.is_writable() {
                    connection.writable = true;
                    if connection.blocked_on_write {
                        connection.blocked_on_write = false;
                        self.server.clients.send_on(slot);
                    }
                }
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    connection.readable = true;
                    connection.ended |= event.is_read_closed() || event.is_error();
                    // Of a Unix socket that was closed no error is told.
                    connection.failed |=
                        event.is_error() || (event.is_write_closed() && connection.is_unix());
                    self.enqueue(slot);
                }
            }
        }
    }

    /// Puts a client on this round's list once.
    fn enqueue(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut)
            && !connection.queued
        {
            connection.queued = true;
            self.round.push(slot);
        }
    }

    /// Puts a client on the next round's list once. One that is still to be connected has no turn: it may
    /// have the slot of another that has just gone.
    fn enqueue_next(&mut self, slot: usize) {
        if let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut)
            && !connection.queued
            && !connection.connecting
        {
            connection.queued = true;
            self.next_round.push(slot);
        }
    }

    /// Lets clients go on whose wait has ended.
    fn resume_clients(&mut self) {
        for slot in self.server.clients.take_woken() {
            self.enqueue_next(slot);
        }
    }

    fn close_clients(&mut self) {
        for slot in self.server.clients.take_closing() {
            if self.server.clients.get(slot).is_none_or(|c| c.close != Some(Close::Now)) {
                continue;
            }
            if let Some(connection) = self.connections.get_mut(slot).and_then(Option::take) {
                connection.close(self.poll.registry());
            }
            self.server.closed(slot);
        }
    }

    // ---- connecting ----

    fn accept(&mut self, listener: usize) {
        let config = &self.server.config;
        let budget = match self.listeners.is_tls(listener) {
            true => config.max_new_tls_connections_per_cycle,
            false => config.max_new_connections_per_cycle,
        };
        let budget = budget.max(ACCEPTS_MIN);
        for _ in 0..budget {
            match self.listeners.accept(listener) {
                Ok(Some((stream, peer))) => self.admit(stream, peer),
                Ok(None) => return,
                Err(error) => {
                    log::warn!(target: "aikv", "Accepting client connection: {error}");
                    // Descriptors or memory ran out: those who wait are asked again a little later.
                    if !self.accept_again.contains(&listener) {
                        self.accept_again.push(listener);
                    }
                    return;
                }
            }
        }
        // More may be waiting, and the edge will not come again.
        self.listeners.rearm(listener, self.poll.registry());
    }

    /// Accepts again where that failed.
    fn retry_accepts(&mut self) {
        let now_ms = self.server.time.now.mono_ms();
        if self.accept_again.is_empty() || now_ms < self.accept_again_ms {
            return;
        }
        self.accept_again_ms = now_ms + ACCEPT_RETRY_MS;
        for listener in std::mem::take(&mut self.accept_again) {
            self.accept(listener);
        }
    }

    /// Takes what has come of big arguments now and then: their senders are not idle, and older kernels do
    /// not tell of bytes that are fewer than awaited where the socket has no room for more.
    fn look_at_slow_senders(&mut self) {
        let now_ms = self.server.time.now.mono_ms();
        if self.awaiting.is_empty() || now_ms < self.look_again_ms {
            return;
        }
        self.look_again_ms = now_ms + LOOK_AT_SENDERS_MS;
        for slot in std::mem::take(&mut self.awaiting) {
            if let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut) {
                connection.await_bytes(None);
            }
        }
    }

    fn admit(&mut self, stream: Stream, peer: Peer) {
        let slot = match self.server.accept(peer.clone()) {
            Ok(slot) => slot,
            Err(refused) => return connection::refuse(stream, &peer, refused),
        };
        let token = token_of(slot, self.server.clients.get(slot).map_or(0, |c| c.id));
        let stream = match (peer.is_tls, &self.server.host.tls) {
            (true, Some(context)) => stream.encrypt(context, None),
            (true, None) => Err(io::Error::other(TLS_IS_OFF)),
            (false, _) => Ok(stream),
        };
        let register =
            |stream| Connection::register(stream, token, &self.server.config, self.poll.registry());
        match stream.and_then(register) {
            Ok(mut connection) if peer.is_tls => {
                connection.connecting = true;
                self.keep(slot, connection);
                self.await_handshake(token);
            }
            Ok(connection) => {
                self.keep(slot, connection);
                // Data may have come with the connection; the edge tells, but asking now saves a poll.
                self.enqueue_next(slot);
            }
            Err(error) => {
                log::warn!(target: "aikv", "Registering a connection: {error}");
                self.server.close_client(slot, Close::Now);
            }
        }
    }

    // ---- outgoing connections ----

    fn connect_found(&mut self) {
        for found in self.names.found() {
            self.connect(found);
        }
    }

    /// Begins to connect a client whose server was found; the end is told by an event.
    fn connect(&mut self, found: Found) {
        let Found { slot, id, tls, result } = found;
        if self.server.clients.get(slot).is_none_or(|client| client.id != id || client.close.is_some()) {
            return;
        }
        let registered = result.map(Stream::Tcp).and_then(|stream| {
            let stream = match (tls, &self.server.host.tls) {
                (Some(host), Some(context)) => stream.encrypt(context, Some(&host))?,
                (Some(_), None) => return Err(io::Error::other(TLS_IS_OFF)),
                (None, _) => stream,
            };
            Connection::register(stream, token_of(slot, id), &self.server.config, self.poll.registry())
        });
        match registered {
            Ok(mut connection) => {
                (connection.connecting, connection.readable) = (true, false);
                self.keep(slot, connection);
            }
            Err(error) => self.server.not_connected(slot, &plain_error(&error)),
        }
    }

    fn keep(&mut self, slot: usize, connection: Connection) {
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        self.connections[slot] = Some(connection);
    }

    fn finish_connecting(&mut self, slot: usize) {
        let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut) else { return };
        match connection.is_connected() {
            None => {}
            Some(Ok(peer)) => {
                (connection.connecting, connection.writable, connection.readable) = (false, true, true);
                self.server.connected(slot, peer);
                self.enqueue_next(slot);
            }
            Some(Err(error)) => self.server.not_connected(slot, &plain_error(&error)),
        }
    }

    // ---- the rest ----

    /// Opens `metrics-port`. Clients are served without it, too.
    fn open_site(&mut self) {
        let config = &self.server.config;
        if config.metrics_port == 0 {
            return;
        }
        match Asker::start(config, self.server.time.clock.clone(), self.poll.registry(), FIGURES) {
            Ok(asker) => {
                log::info!(target: "aikv", "Page, metrics and health on http://{}/", asker.address);
                self.asker = Some(asker);
            }
            Err(error) => log::warn!(
                target: "aikv",
                "No page and no metrics: metrics-port {}:{}: {}. Set another one, or 0.",
                config.metrics_host,
                config.metrics_port,
                plain_error(&error)
            ),
        }
    }

    fn tell_figures(&mut self) {
        if let Some(asker) = self.asker.as_mut()
            && asker.is_asked()
        {
            asker.tell(self.server.figures(asker.is_watched()));
        }
    }

    fn take_signals(&mut self) {
        for signal in self.signals.take() {
            match signal {
                Signal::Hangup => {
                    crate::sys::log::request_reopen();
                    self.server.renew_certificates();
                }
                Signal::User1 => crate::sys::log::request_reopen(),
                Signal::Interrupt | Signal::Terminate => self.server.shutdown_by_signal(signal),
            }
        }
    }

    fn do_net_ops(&mut self) {
        for op in self.server.host.asked() {
            match op {
                NetOp::Exit(status) => {
                    // Before its clients notice: who comes again finds nobody.
                    self.listeners.remove_socket_files();
                    self.listeners = Listeners::default();
                    self.exit = Some(Ok(status));
                }
                NetOp::Fail(failure) => self.exit = Some(Err(failure)),
                NetOp::Rebind => {
                    self.rebind();
                    self.server.announce();
                }
                NetOp::Secrecy => {
                    let secrecy = self.secrecy();
                    if let Some(peers) = &self.peers {
                        peers.tell([peers::Word::Secrecy(secrecy)].into_iter());
                    }
                }
                NetOp::Connect(slot, address) => {
                    let id = self.server.clients.get(slot).map_or(0, |client| client.id);
                    if let Some(found) = self.names.look_up(slot, id, address) {
                        self.connect(found);
                    }
                }
                NetOp::Cluster(begun) => self.begin_cluster(*begun),
                NetOp::JoinCluster(joining) => {
                    if let Some(peers) = &self.peers {
                        peers.tell([peers::Word::Joins(joining)].into_iter());
                    }
                }
                NetOp::LeaveCluster(hard, token) => {
                    // Its thread ends first: nobody else may touch the files.
                    self.peers = None;
                    self.server.host.process.link_port = 0;
                    self.server.begin_anew(hard, token);
                    self.do_net_ops();
                }
                NetOp::Invite(token, address, login, words) => {
                    let tls = self.server.host.tls.as_ref().filter(|_| address.tls);
                    let to = (&address, tls);
                    self.peers.iter().for_each(|peers| peers.invite(token, to, &login, &words));
                }
                NetOp::Gather(slot) => {
                    if let Some(connection) = self.connections.get(slot).and_then(Option::as_ref) {
                        connection.gather();
                    }
                }
                NetOp::Watch(fd) => {
                    let registry = self.poll.registry();
                    if let Err(error) = registry.register(&mut SourceFd(&fd), SNAPSHOT, Interest::READABLE) {
                        log::error!(target: "aikv", "Watching a pipe: {error}");
                    }
                }
            }
        }
    }

    // ---- the cluster ----

    fn begin_cluster(&mut self, begun: Begun) {
        let Begun { peer, identity, found, dir, link_port, gauges, syncs_always } = begun;
        let ip = self.server.config.bind.iter().find_map(|bind| bind.trim_start_matches('-').parse().ok());
        let wanted = SocketAddr::new(ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), link_port);
        let listening = peers::listen(wanted, self.server.config.cluster_port == 0);
        self.server.host.process.link_port = listening.at.port();
        let (always, secrecy) = (syncs_always, self.secrecy());
        let setup = peers::Setup { peer, identity, found, dir, listening, gauges, always, secrecy };
        match Peers::start(setup, self.names.waker()) {
            Ok(peers) => self.peers = Some(peers),
            Err(error) => self.exit = Some(Err(format!("Starting as a node of a cluster: {error}"))),
        }
        self.server.announce();
    }

    /// How nodes of a cluster speak with each other.
    fn secrecy(&self) -> Secrecy {
        Secrecy { context: self.server.host.tls.clone(), always: self.server.config.tls_cluster }
    }

    /// What the cluster wants done here.
    fn hear_peers(&mut self) {
        while let Some(says) = self.peers.as_ref().and_then(|peers| peers.says.try_recv().ok()) {
            self.server.hear_peer(says);
        }
    }

    /// What was done here, for the cluster.
    fn tell_peers(&mut self) {
        let mail = self.server.seat.as_mut().map(|seat| seat.mail()).unwrap_or_default();
        if let Some(peers) = self.peers.as_ref().filter(|_| !mail.is_empty()) {
            peers.tell(mail.into_iter().map(peers::Word::Told));
        }
    }

    /// Listens on the addresses that are configured now (CONFIG SET has tried them). If that fails all the
    /// same, the old ones and their options are taken again.
    fn rebind(&mut self) {
        let result = self.listen(self.server.config.clone());
        if let Err(error) = result {
            log::error!(target: "aikv", "Changing listeners: {error}");
            let config = &mut self.server.config;
            let process = &self.server.host.process;
            (config.port, config.tls_port) = (process.port, process.tls_port);
            config.bind = process.bind.clone();
            if let Err(error) = self.listen(self.server.config.clone()) {
                log::error!(target: "aikv", "Listening again: {error}");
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
        let process = &mut self.server.host.process;
        process.listeners = self.listeners.descriptions();
        process.addresses = self.listeners.tcp_addresses();
        process.port = self.server.config.port;
        process.tls_port = self.server.config.tls_port;
        process.bind = self.server.config.bind.clone();
    }
}

/// The ring, if it is wanted and to be had.
fn ring(config: &Config) -> Option<Ring> {
    let tell = |error: &_| {
        log::info!(target: "aikv", "No io_uring ({}): sockets are served one by one", plain_error(error));
    };
    config.io_uring.then(Ring::new)?.inspect_err(tell).ok()
}

/// The token of a client's connection.
fn token_of(slot: usize, id: u64) -> usize {
    assert!(slot < 1 << SLOT_BITS, "slots fit their bits");
    slot | (id as usize & ((1 << (62 - SLOT_BITS)) - 1)) << SLOT_BITS
}

/// Nothing goes out plain that was meant to be encrypted.
const TLS_IS_OFF: &str = "TLS was turned off meanwhile";
/// Connections accepted per event at least.
const ACCEPTS_MIN: u32 = 10;
/// Milliseconds between looks at senders of big arguments: so few that none of them counts as idle.
const LOOK_AT_SENDERS_MS: u64 = 500;
/// Milliseconds after which a failed accept is tried again.
const ACCEPT_RETRY_MS: u64 = 100;
