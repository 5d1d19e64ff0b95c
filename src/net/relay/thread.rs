//! The relay thread's event loop. It accepts the clients of the service port, and runs the [`Relay`] on real
//! sockets.

use super::{MainThreadMsg, MainThreadSender, RelayMsg};
use crate::cluster::service::RelayStatus;
use crate::net::cluster::{RelayDial, RelayTarget};
use crate::net::connection::{Stream, set_keepalive};
use crate::net::listener::Listeners;
use crate::net::{EVENTS_MAX, FIRST_LISTENER_TOKEN, TLS_IS_OFF, WAKER};
use crate::relay::{
    Arrival, BUFFER_BYTES, Forwarded, LinkId, Network, Readiness, Relay, ServiceConn, Transfer,
};
use crate::server::Server;
use aikv_config::Config;
use aikv_sys::clock::{MonoMs, boot_time_us};
use aikv_sys::uring::UringBatch;
use aikv_sys::{alloc, log};
use aikv_tls::TlsContext;
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::Duration;

const NOTICE: Token = Token(FIRST_LISTENER_TOKEN - 1);
/// Maximum number of connections accepted per listener and iteration.
const ACCEPTS_MAX: usize = 32;
/// Pause after a failure to accept or to listen.
const RETRY_INTERVAL_MS: u64 = 10;

/// The state of the listeners after the last attempt to accept connections.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backlog {
    Empty,
    More,
    /// The process is probably out of file descriptors, or another one has taken the port.
    Failed,
}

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

fn socket_of(stream: &Stream) -> BorrowedFd<'_> {
    stream.tcp().expect("the relay uses only TCP").as_fd()
}

impl Network for Sockets {
    type Link = Stream;
    type Dial = RelayDial;

    fn now(&self) -> MonoMs {
        MonoMs::from_ms(boot_time_us() / 1000)
    }

    fn watch(&mut self, stream: &mut Stream, id: LinkId) -> io::Result<()> {
        if let Some(tcp) = stream.tcp() {
            // These fail if the peer has already disconnected. The first read will detect that.
            let _gone = tcp.set_nodelay(true);
            let _gone = set_keepalive(tcp, self.keepalive_s);
        }
        let token = match id {
            LinkId::Client(key) => Token(2 * key),
            LinkId::Leader(key) => Token(2 * key + 1),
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

    fn can_batch(&self) -> bool {
        self.uring.is_some()
    }

    fn forward(&mut self, transfers: &[Transfer<'_, Stream>]) -> Vec<Forwarded<'_>> {
        let Some(uring) = self.uring.as_mut().filter(|_| !transfers.is_empty()) else { return Vec::new() };
        self.buffers.resize_with(self.buffers.len().max(transfers.len()), || vec![0; BUFFER_BYTES].into());
        let sources = transfers.iter().map(|transfer| socket_of(transfer.source));
        let lengths = uring.receive(sources.zip(self.buffers.iter_mut().map(|buffer| &mut buffer[..])));
        let received = |index: usize| &self.buffers[index][..lengths[index]];
        let sinks = transfers.iter().map(|transfer| socket_of(transfer.sink));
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
    backlog: Backlog,
    inbox: Receiver<RelayMsg>,
    status: Arc<RelayStatus>,
    tls: Option<TlsContext>,
}

impl RelayThread {
    /// `config` has the addresses of the service port in place of the node's own.
    pub(super) fn new(
        server: &Server,
        poll: Poll,
        config: Config,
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
            backlog: Backlog::Empty,
            inbox,
            status,
            tls: server.env.tls.clone(),
        }
    }

    pub(super) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_MAX);
        while !self.relay.has_stopped() {
            let timeout_ms = match self.backlog {
                Backlog::Empty => self.relay.sleep_ms(),
                Backlog::More => Some(0),
                Backlog::Failed => Some(self.relay.sleep_ms().unwrap_or(RETRY_INTERVAL_MS)),
            };
            if let Err(error) =
                self.relay.network().poll.poll(&mut events, timeout_ms.map(Duration::from_millis))
                && error.kind() != ErrorKind::Interrupted
            {
                log::error!("poll failed: {error}");
            }
            for event in &events {
                self.handle_event(event);
            }
            if self.backlog != Backlog::Empty {
                self.accept();
            }
            if self.relay.accepts_clients() != self.listeners.is_some() {
                self.open_or_close_port();
            }
            self.relay.run();
            alloc::publish();
        }
    }

    fn handle_event(&mut self, event: &Event) {
        match event.token() {
            WAKER => {
                while let Ok(message) = self.inbox.try_recv() {
                    self.handle_message(message);
                }
            }
            NOTICE => {}
            Token(token) if token >= FIRST_LISTENER_TOKEN => self.backlog = Backlog::More,
            Token(token) => {
                let id = if token % 2 == 0 { LinkId::Client(token / 2) } else { LinkId::Leader(token / 2) };
                let readiness = match event.is_readable() {
                    _ if event.is_read_closed() || event.is_error() => Readiness::Closed,
                    true => Readiness::Readable,
                    false => Readiness::NoInput,
                };
                self.relay.on_event(id, readiness);
            }
        }
    }

    fn handle_message(&mut self, message: RelayMsg) {
        match message {
            RelayMsg::MainThreadState(state) => {
                self.relay.network().keepalive_s = state.keepalive_s;
                self.relay.set_main_state(state);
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
                self.relay.shut_down();
            }
        }
    }

    fn open_or_close_port(&mut self) {
        if self.listeners.is_some() {
            // Closing a listener resets the connections in its backlog.
            self.accept();
            self.listeners = None;
        } else if let Err(error) = self.listen() {
            self.backlog = Backlog::Failed;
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
        self.backlog = Backlog::Empty;
        for listener in 0..self.listeners.as_ref().map_or(0, Listeners::count) {
            match self.accept_from(listener) {
                Ok(Backlog::Empty) => {}
                Ok(backlog) => self.backlog = backlog,
                Err(error) => {
                    self.backlog = Backlog::Failed;
                    self.relay.warn(&format!("Accepting a connection on the service port: {error}"));
                }
            }
        }
    }

    fn accept_from(&mut self, listener: usize) -> io::Result<Backlog> {
        for _ in 0..ACCEPTS_MAX {
            let accepted = self.listeners.as_ref().map_or(Ok(None), |all| all.accept(listener))?;
            let Some((mut stream, conn)) = accepted else { return Ok(Backlog::Empty) };
            if conn.is_tls {
                let context = self.tls.as_ref().ok_or_else(|| io::Error::other(TLS_IS_OFF))?;
                stream = stream.into_tls(context, None)?;
            }
            self.relay.accept(stream, conn);
        }
        Ok(Backlog::More)
    }
}
