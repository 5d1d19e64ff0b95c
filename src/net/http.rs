//! The HTTP server on `metrics-port`. It has its own thread and poll, so no request, however large, slow or
//! malformed, can delay the event loop. Once per second it requests a snapshot from the main thread, and
//! [`Router`] renders all responses from the latest snapshot. The cost to the main thread is therefore
//! independent of the request rate.
//!
//! Limits: [`CONNECTIONS_MAX`] connections, with the oldest closed to admit a new one; 8 KiB per request
//! head; and [`REQUEST_TIMEOUT_MS`] per connection.

use super::accept::{ACCEPTS_MAX, Acceptor};
use super::cluster::PortChoice;
use super::listener::{open_dual_stack, resolve_bind_address};
use aikv_config::Config;
use aikv_metrics::MetricsSnapshot;
use aikv_metrics::routes::Router;
use aikv_sys::clock::{Clock, MonoMs};
use aikv_sys::log;
use aikv_sys::{alloc, background};
use mio::net::{TcpListener, TcpStream};
use mio::unix::pipe;
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const CONNECTIONS_MAX: usize = 16;
/// Limit from accepting a connection to the end of its response.
const REQUEST_TIMEOUT_MS: u64 = 10_000;
/// Maximum bytes that are read and discarded after the request head.
const TRAILING_BYTES_MAX: usize = 1024 * 1024;
/// Interval between snapshot requests.
const SNAPSHOT_INTERVAL_MS: u64 = 1_000;

const SNAPSHOT_READY: Token = Token(usize::MAX - 1);
const LISTENER: Token = Token(usize::MAX - 2);

/// State shared by the main thread and the HTTP thread.
struct Shared {
    snapshot: Mutex<Option<MetricsSnapshot>>,
    /// True while a dashboard is polling.
    dashboard_open: AtomicBool,
    waker: Waker,
}

/// Binds the metrics port.
pub(super) fn bind(config: &Config, choice: PortChoice) -> io::Result<TcpListener> {
    let address = resolve_bind_address(&config.metrics_host, config.metrics_port)?;
    let open = |address| open_dual_stack(address, config.tcp_backlog).map(TcpListener::from_std);
    match open(address) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && choice == PortChoice::AnyIfInUse => {
            // Let the kernel choose a port. Trying the next port number could take the port of another server
            // that has not started yet.
            let listener = open(SocketAddr::new(address.ip(), 0))?;
            log::warn!(
                "The metrics port {} is in use, so this node uses port {} until it restarts. For a fixed \
                 port, give each node on this host its own metrics-port.",
                address.port(),
                listener.local_addr()?.port()
            );
            Ok(listener)
        }
        result => result,
    }
}

/// The main thread's handle to the HTTP thread. `request_rx` becomes readable when the HTTP thread requests a
/// snapshot.
pub(super) struct MetricsHandle {
    request_rx: pipe::Receiver,
    shared: Arc<Shared>,
    pub address: SocketAddr,
}

impl MetricsHandle {
    /// Starts the HTTP thread on `listener`. `token` is registered in the main thread's `registry` and fires
    /// when a snapshot is requested.
    pub(super) fn start(
        mut listener: TcpListener,
        clock: Clock,
        registry: &Registry,
        token: Token,
    ) -> io::Result<MetricsHandle> {
        let poll = Poll::new()?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        let shared = Arc::new(Shared {
            snapshot: Mutex::new(None),
            dashboard_open: AtomicBool::new(false),
            waker: Waker::new(poll.registry(), SNAPSHOT_READY)?,
        });
        let (request_tx, mut request_rx) = pipe::new()?;
        registry.register(&mut request_rx, token, Interest::READABLE)?;
        let address = listener.local_addr()?;
        let thread_shared = Arc::clone(&shared);
        let server = HttpServer {
            poll,
            listener,
            acceptor: Acceptor::new("HTTP"),
            connections: (0..CONNECTIONS_MAX).map(|_| None).collect(),
            router: Router::default(),
            shared: thread_shared,
            request_tx,
            clock,
            requested_at: None,
        };
        background::spawn_thread("aikv-http", move || server.run())?;
        Ok(MetricsHandle { request_rx, shared, address })
    }

    /// Returns true while a dashboard is polling.
    pub(crate) fn is_dashboard_open(&self) -> bool {
        self.shared.dashboard_open.load(Ordering::Relaxed)
    }

    /// Drains the request pipe and returns true if a snapshot was requested.
    pub(crate) fn take_request(&mut self) -> bool {
        let (mut buf, mut requested) = ([0; 64], false);
        while matches!(self.request_rx.read(&mut buf), Ok(1..)) {
            requested = true;
        }
        requested
    }

    /// Passes a snapshot to the HTTP thread.
    pub(super) fn publish(&self, snapshot: MetricsSnapshot) {
        *self.shared.snapshot.lock().unwrap_or_else(PoisonError::into_inner) = Some(snapshot);
        // The wake-up fails only if the thread has exited.
        let _gone = self.shared.waker.wake();
    }
}

/// One HTTP connection. It serves a single request.
struct HttpConn {
    stream: TcpStream,
    is_local: bool,
    accepted_at: MonoMs,
    request: Vec<u8>,
    /// The encoded response and the number of bytes already sent.
    response: Option<(Vec<u8>, usize)>,
    /// Bytes received after the request head.
    trailing_bytes: usize,
}

/// Whether a connection stays open after it has been served.
#[derive(PartialEq, Eq)]
enum ConnStatus {
    Open,
    Closed,
}

/// State of the HTTP thread.
struct HttpServer {
    poll: Poll,
    listener: TcpListener,
    acceptor: Acceptor,
    connections: Vec<Option<HttpConn>>,
    router: Router,
    shared: Arc<Shared>,
    request_tx: pipe::Sender,
    clock: Clock,
    /// When the last snapshot was requested.
    requested_at: Option<MonoMs>,
}

impl HttpServer {
    fn now(&self) -> MonoMs {
        MonoMs::from_ms(self.clock.mono_ns() / 1_000_000)
    }

    fn run(mut self) {
        let mut events = Events::with_capacity(CONNECTIONS_MAX + 2);
        loop {
            let now = self.now();
            self.maybe_request_snapshot(now);
            let elapsed_ms = self.requested_at.map_or(0, |requested_at| now.ms_since(requested_at));
            let sleep_ms = SNAPSHOT_INTERVAL_MS.saturating_sub(elapsed_ms).max(1);
            let wait = Duration::from_millis(self.acceptor.limit_sleep_ms(sleep_ms, || now));
            if let Err(error) = self.poll.poll(&mut events, Some(wait))
                && error.kind() != io::ErrorKind::Interrupted
            {
                log::error!("HTTP thread for metrics-port exiting: poll failed: {error}");
                return;
            }
            for event in &events {
                match event.token() {
                    SNAPSHOT_READY => self.receive_snapshot(),
                    LISTENER => self.acceptor.on_event(0),
                    Token(index) => self.serve(index),
                }
            }
            self.accept();
            self.close_timed_out();
            self.clock.recalibrate();
            alloc::publish();
        }
    }

    /// Requests a snapshot once per interval. Requests that pile up while the main thread is busy produce a
    /// single snapshot.
    fn maybe_request_snapshot(&mut self, now: MonoMs) {
        if self.requested_at.is_none_or(|requested_at| now.ms_since(requested_at) >= SNAPSHOT_INTERVAL_MS) {
            self.requested_at = Some(now);
            self.shared.dashboard_open.store(self.router.is_dashboard_open(now), Ordering::Relaxed);
            // If the pipe is full, a request is already pending.
            let _full = self.request_tx.write(&[1]);
        }
    }

    fn receive_snapshot(&mut self) {
        let latest = self.shared.snapshot.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(snapshot) = latest {
            self.router.update(snapshot);
        }
    }

    fn accept(&mut self) {
        let now = self.now();
        while let Some((stream, peer)) =
            self.acceptor.accept(now, |_| ACCEPTS_MAX, |_| self.listener.accept())
        {
            self.admit(stream, peer);
        }
    }

    fn admit(&mut self, mut stream: TcpStream, peer: SocketAddr) {
        let free = self.connections.iter().position(Option::is_none);
        let oldest = || {
            (0..CONNECTIONS_MAX)
                .min_by_key(|index| self.connections[*index].as_ref().map(|conn| conn.accepted_at))
        };
        let index = free.or_else(oldest).expect("CONNECTIONS_MAX is not zero");
        self.connections[index] = None;
        let interest = Interest::READABLE | Interest::WRITABLE;
        if self.poll.registry().register(&mut stream, Token(index), interest).is_ok() {
            let is_local = peer.ip().to_canonical().is_loopback();
            self.connections[index] = Some(HttpConn {
                stream,
                is_local,
                accepted_at: self.now(),
                request: Vec::new(),
                response: None,
                trailing_bytes: 0,
            });
            self.serve(index);
        }
    }

    fn serve(&mut self, index: usize) {
        let Some(conn) = &mut self.connections[index] else { return };
        let now_ns = self.clock.mono_ns();
        if conn.process(&mut self.router, now_ns) == ConnStatus::Closed {
            self.connections[index] = None;
        }
    }

    fn close_timed_out(&mut self) {
        let now = self.now();
        for conn in &mut self.connections {
            let _slow = conn.take_if(|conn| now.ms_since(conn.accepted_at) >= REQUEST_TIMEOUT_MS);
        }
    }
}

impl HttpConn {
    /// Reads the available input and sends as much of the response as the socket accepts.
    fn process(&mut self, router: &mut Router, now_ns: u64) -> ConnStatus {
        let (mut buf, mut eof) = ([0; 4096], false);
        loop {
            match self.stream.read(&mut buf) {
                Ok(0) => {
                    eof = true;
                    break;
                }
                // Discard input after the request. Closing with unread data would reset the connection and
                // could destroy the response in flight.
                Ok(n) if self.response.is_some() => {
                    self.trailing_bytes += n;
                    if self.trailing_bytes > TRAILING_BYTES_MAX {
                        return ConnStatus::Closed;
                    }
                }
                Ok(n) => {
                    self.request.extend_from_slice(&buf[..n]);
                    let response = router.respond(&self.request, self.is_local, now_ns);
                    self.response = response.map(|bytes| (bytes, 0));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return ConnStatus::Closed,
            }
        }
        match self.send() {
            Ok(true) if eof => ConnStatus::Closed,
            Ok(_) => ConnStatus::Open,
            Err(_) => ConnStatus::Closed,
        }
    }

    /// Sends pending response bytes. Returns true if nothing is left to send.
    fn send(&mut self) -> io::Result<bool> {
        let Some((bytes, sent)) = &mut self.response else { return Ok(true) };
        while *sent < bytes.len() {
            match self.stream.write(&bytes[*sent..]) {
                Ok(n) => *sent += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        // The half-close marks the end of the response. The connection is dropped when the peer closes too.
        let _gone = self.stream.shutdown(Shutdown::Write);
        Ok(true)
    }
}
