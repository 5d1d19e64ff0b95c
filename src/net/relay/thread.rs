//! The relay thread's event loop. It accepts the clients of the service port, and runs the [`Relay`] on real
//! sockets.

use super::sentinel::{FIRST_SENTINEL_TOKEN, SentinelPort};
use super::{MainThreadMsg, MainThreadSender, RelayMsg};
use crate::cluster::ha::RELAY_KEEPALIVE_S;
use crate::cluster::ha::relay_status::RelayStatus;
use crate::net::accept::{ACCEPTS_MAX, Acceptor};
use crate::net::cluster::{RelayDial, RelayTarget};
use crate::net::listener::Listeners;
use crate::net::poller::ClientSocket;
use crate::net::stream::Stream;
use crate::net::{EVENTS_MAX, FIRST_LISTENER_TOKEN, WAKER, secure};
use crate::relay::sentinel::AskerId;
use crate::relay::{
    Arrival, BUFFER_BYTES, Forwarded, LinkId, Network, Readiness, Relay, ServiceConn, Transfer,
};
use crate::server::Server;
use aikv_cluster::ids::Term;
use aikv_config::Config;
use aikv_sys::clock::{MonoMs, boot_time_us};
use aikv_sys::uring::UringBatch;
use aikv_sys::{alloc, log};
use aikv_tls::TlsContext;
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The number of variants of [`LinkId`] that have a number.
const LINK_KINDS: usize = 3;
const NOTICE: Token = Token(FIRST_LISTENER_TOKEN - 1);
/// Pause after a failure to listen.
const RETRY_INTERVAL_MS: u64 = 10;

/// The relay's access to the system.
struct Sockets {
    poll: Poll,
    target: Option<RelayTarget>,
    keepalive_s: u32,
    main_thread: MainThreadSender,
    /// The clients that were passed to the main thread; see [`MainThreadMsg::duplicate`].
    direct_clients: Vec<Weak<socket2::Socket>>,
    uring: Option<UringBatch>,
    /// One buffer for each transfer of the largest batch so far.
    buffers: Vec<Box<[u8]>>,
}

impl Network for Sockets {
    type Link = Stream;
    type Dial = RelayDial;

    fn now(&self) -> MonoMs {
        MonoMs::from_ms(boot_time_us() / 1000)
    }

    fn watch(&mut self, stream: &mut Stream, id: LinkId) -> io::Result<()> {
        stream.set_tcp_options(if matches!(id, LinkId::Leader(_)) {
            RELAY_KEEPALIVE_S
        } else {
            self.keepalive_s
        });
        let token = match id {
            LinkId::Client(key) => Token(LINK_KINDS * key),
            LinkId::Leader(key) => Token(LINK_KINDS * key + 1),
            LinkId::Sentinel(id) => Token(LINK_KINDS * id + 2),
            LinkId::Notice => NOTICE,
        };
        self.poll.registry().register(stream.source(), token, Interest::READABLE | Interest::WRITABLE)
    }

    fn unwatch(&mut self, stream: &mut Stream) {
        let _closed_anyway = self.poll.registry().deregister(stream.source());
    }

    fn dial(&mut self, preamble: Vec<u8>, id: LinkId) -> io::Result<RelayDial> {
        let mut dial = RelayDial::start(self.target.as_ref().ok_or(ErrorKind::NotConnected)?, preamble)?;
        self.watch(dial.stream_mut(), id)?;
        Ok(dial)
    }

    fn advance(&mut self, dial: &mut RelayDial) -> io::Result<bool> {
        dial.advance(self.target.as_ref().ok_or(ErrorKind::NotConnected)?)
    }

    fn serve(&mut self, conn: ServiceConn<Stream>) {
        if self.direct_clients.len() == self.direct_clients.capacity() {
            self.direct_clients.retain(|socket| socket.strong_count() > 0);
            self.direct_clients.reserve(self.direct_clients.len());
        }
        let tcp = conn.link.tcp().filter(|_| conn.is_direct());
        let duplicate = tcp.and_then(|tcp| socket2::SockRef::from(tcp).try_clone().ok()).map(Arc::new);
        self.direct_clients.extend(duplicate.iter().map(Arc::downgrade));
        self.main_thread.send(MainThreadMsg { arrival: Arrival::FromRelay(Box::new(conn)), duplicate });
    }

    fn report(&mut self, term: Term) {
        self.main_thread.send(MainThreadMsg { arrival: Arrival::Report(term), duplicate: None });
    }

    fn can_batch(&self) -> bool {
        self.uring.is_some()
    }

    fn forward(&mut self, transfers: &[Transfer<'_, Stream>]) -> Vec<Forwarded<'_>> {
        let Some(uring) = self.uring.as_mut().filter(|_| !transfers.is_empty()) else { return Vec::new() };
        self.buffers.resize_with(self.buffers.len().max(transfers.len()), || vec![0; BUFFER_BYTES].into());
        let sources = transfers.iter().map(|transfer| transfer.source.socket());
        let lengths = uring.receive(sources.zip(self.buffers.iter_mut().map(|buffer| &mut buffer[..])));
        let received = |index: usize| &self.buffers[index][..lengths[index]];
        let sinks = transfers.iter().map(|transfer| transfer.sink.socket());
        let sent = uring.send(sinks.enumerate().map(|(index, sink)| (sink, received(index))));
        (0..transfers.len()).map(|index| Forwarded { received: received(index), sent: sent[index] }).collect()
    }
}

pub(super) struct RelayThread {
    relay: Relay<Sockets>,
    /// The addresses of the service port.
    config: Box<Config>,
    /// `None` until the node is ready, and while it is draining or exiting.
    listeners: Option<Listeners>,
    acceptor: Acceptor,
    /// `None` if that port is disabled, and while the node is exiting.
    sentinel: Option<SentinelPort>,
    inbox: Receiver<RelayMsg>,
    status: Arc<RelayStatus>,
    tls: Option<TlsContext>,
}

impl RelayThread {
    /// `config` has the addresses of the service port in place of the node port.
    pub(super) fn new(
        server: &Server,
        poll: Poll,
        config: Config,
        sentinel: Option<SentinelPort>,
        inbox: Receiver<RelayMsg>,
        main_thread: MainThreadSender,
    ) -> RelayThread {
        let sockets = Sockets {
            poll,
            target: None,
            keepalive_s: 0,
            main_thread,
            direct_clients: Vec::new(),
            // The event loop logs why io_uring is not available.
            uring: config.io_uring.then(UringBatch::new).and_then(Result::ok),
            buffers: Vec::new(),
        };
        let status = Arc::clone(server.cluster.service().relay_status());
        status.is_port_closed.store(true, Relaxed);
        RelayThread {
            relay: Relay::new(sockets, server),
            config: Box::new(config),
            listeners: None,
            acceptor: Acceptor::new("service port"),
            sentinel,
            inbox,
            status,
            tls: server.env.tls.clone(),
        }
    }

    pub(super) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_MAX);
        while !self.relay.has_stopped() {
            let timeout_ms = self.sleep_ms();
            if let Err(error) =
                self.relay.network().poll.poll(&mut events, timeout_ms.map(Duration::from_millis))
                && error.kind() != ErrorKind::Interrupted
            {
                log::error!("poll failed: {error}");
            }
            for event in &events {
                self.handle_event(event);
            }
            if self.acceptor.has_backlog() {
                self.accept();
            }
            if self.relay.accepts_clients() != self.listeners.is_some() {
                self.open_or_close_port();
            }
            self.relay.run();
            if let Some(sentinel) = &mut self.sentinel {
                let sockets = self.relay.network();
                sentinel.run(sockets, self.tls.as_ref());
                sentinel.update(sockets.poll.registry(), &self.status, || sockets.now());
            }
            alloc::publish();
        }
    }

    /// Returns how long the next poll may sleep. `None` sets no limit.
    fn sleep_ms(&mut self) -> Option<u64> {
        let must_listen = self.relay.accepts_clients() && self.listeners.is_none();
        let sleep_ms = self.relay.sleep_ms().or(must_listen.then_some(RETRY_INTERVAL_MS));
        let sockets = self.relay.network();
        let sleep_ms = self.acceptor.limit_sleep_ms(sleep_ms.unwrap_or(u64::MAX), || sockets.now());
        let sleep_ms =
            self.sentinel.as_ref().map_or(sleep_ms, |it| it.limit_sleep_ms(sleep_ms, || sockets.now()));
        (sleep_ms < u64::MAX).then_some(sleep_ms)
    }

    fn handle_event(&mut self, event: &Event) {
        match event.token() {
            WAKER => {
                while let Ok(message) = self.inbox.try_recv() {
                    self.handle_message(message);
                }
            }
            NOTICE => {}
            Token(token) if token >= FIRST_LISTENER_TOKEN => {
                self.acceptor.on_event(token - FIRST_LISTENER_TOKEN)
            }
            Token(token @ FIRST_SENTINEL_TOKEN..) => {
                if let Some(sentinel) = &mut self.sentinel {
                    sentinel.acceptor.on_event(token - FIRST_SENTINEL_TOKEN);
                }
            }
            Token(token) => {
                let number = token / LINK_KINDS;
                let readiness = match event.is_readable() {
                    _ if event.is_read_closed() || event.is_error() => Readiness::Closed,
                    true => Readiness::Readable,
                    false => Readiness::NoInput,
                };
                match (token % LINK_KINDS, &mut self.sentinel) {
                    (0, _) => self.relay.on_event(LinkId::Client(number), readiness),
                    (1, _) => self.relay.on_event(LinkId::Leader(number), readiness),
                    (_, Some(sentinel)) => sentinel.responder.on_event(AskerId(number)),
                    (_, None) => {}
                }
            }
        }
    }

    fn handle_message(&mut self, message: RelayMsg) {
        match message {
            RelayMsg::MainThreadState(state) => {
                self.relay.network().keepalive_s = state.keepalive_s;
                self.relay.set_main_state(state);
                if let Some(sentinel) = &mut self.sentinel {
                    sentinel.responder.set_main_state(state);
                }
            }
            RelayMsg::Directory(directory) => {
                if let Some(sentinel) = &mut self.sentinel {
                    sentinel.responder.set_directory(directory, self.relay.network().now());
                }
            }
            RelayMsg::Tls(tls) => self.tls = tls,
            RelayMsg::Target(target, change) => {
                self.relay.set_leader(target.as_ref().map(|target| target.leader().clone()), change);
                self.relay.network().target = target;
            }
            RelayMsg::Returned(conn) => self.relay.take_back(*conn),
            RelayMsg::DisconnectDirectClients => {
                let clients = self.relay.network().direct_clients.drain(..);
                for socket in clients.filter_map(|socket| socket.upgrade()) {
                    let _already_closed = socket.shutdown(std::net::Shutdown::Both);
                }
            }
            RelayMsg::Barrier(sender) => drop(sender),
            RelayMsg::Shutdown => {
                self.listeners = None;
                self.sentinel = None;
                self.relay.shut_down();
            }
        }
    }

    fn open_or_close_port(&mut self) {
        if let Some(listeners) = &self.listeners {
            // Closing a listener resets the connections in its backlog.
            for listener in 0..listeners.count() {
                self.acceptor.on_event(listener);
            }
            self.accept();
            self.listeners = None;
        } else if let Err(error) = self.listen() {
            self.relay.warn(&format!("Failed to open the service port: {error}"));
        }
        self.status.is_port_closed.store(self.listeners.is_none(), Relaxed);
    }

    fn listen(&mut self) -> io::Result<()> {
        let mut listeners = Listeners::default();
        listeners.bind(&self.config, self.relay.network().poll.registry())?;
        for address in &listeners.addresses() {
            log::info!("Service port open on {address}");
        }
        self.listeners = Some(listeners);
        Ok(())
    }

    fn accept(&mut self) {
        let now = self.relay.network().now();
        let accept = |i| self.listeners.as_ref().ok_or(ErrorKind::WouldBlock)?.accept(i);
        while let Some((stream, conn)) = self.acceptor.accept(now, |_| ACCEPTS_MAX, accept) {
            match secure(stream, &conn, self.tls.as_ref()) {
                Ok(stream) => self.relay.accept(stream, conn),
                Err(error) => self.relay.warn(&format!("Accepting service port connection: {error}")),
            }
        }
    }
}
