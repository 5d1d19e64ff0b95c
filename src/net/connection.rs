//! A non-blocking client connection: its socket (TCP, Unix or TLS), its readiness flags, and reads and
//! writes.

use aikv_clients::client::ConnInfo;
use aikv_collections::blob::zeroed;
use aikv_config::Config;
use aikv_config::TlsAuthClientsUser;
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::request::ByteSource;
use aikv_db::resp::{QueryBuffer, Reply};
use aikv_sys::blocking_socket;
use aikv_sys::log;
use aikv_tls::{TlsContext, TlsStream, describe_error};
use mio::event::{Event, Source};
use mio::net::{TcpStream, UnixStream};
use mio::{Interest, Registry, Token};
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

/// Maximum number of slices per `writev` call.
const SLICES_MAX: usize = 64;
/// Maximum bytes written to one connection per iteration, so that a huge reply does not delay other clients.
/// Output cannot pile up: a slow reader is paused, and replicas and subscribers have no such limit.
pub(super) const WRITE_BUDGET: usize = 1024 * 1024;

/// Returns true if a write has failed because the peer is gone. What the peer has sent can still be read.
pub(super) fn is_reset(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}
/// Minimum receive low-water mark in bytes. For fewer bytes, the system call that sets the mark would cost as
/// much as the event loop iteration that it saves.
const LOW_WATER_MIN: usize = 64 * 1024;
/// Maximum receive low-water mark in bytes.
const LOW_WATER_MAX: usize = 1024 * 1024;

/// A non-blocking socket: TCP, Unix domain, or TLS over TCP.
pub(crate) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Returns the underlying socket, for registration with mio.
    pub(crate) fn source(&mut self) -> &mut dyn Source {
        match self {
            Stream::Tcp(s) => s,
            Stream::Unix(s) => s,
            Stream::Tls(s) => s.stream_mut(),
        }
    }

    /// Returns the underlying TCP socket, or `None` for a Unix socket.
    pub(crate) fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Tcp(s) => Some(s),
            Stream::Unix(_) => None,
            Stream::Tls(s) => Some(s.stream()),
        }
    }

    /// Returns the user names in `field` of the peer's TLS certificate. The list is empty if the peer
    /// presented no certificate.
    pub(super) fn peer_names(&self, field: TlsAuthClientsUser) -> Vec<Vec<u8>> {
        if let Stream::Tls(tls) = self { tls.peer_names(field).unwrap_or_default() } else { Vec::new() }
    }

    /// Wraps a TCP stream in TLS: as the client if `host` is given, otherwise as the server. Other streams
    /// are returned unchanged.
    pub(crate) fn into_tls(self, context: &TlsContext, host: Option<&str>) -> io::Result<Stream> {
        let Stream::Tcp(stream) = self else { return Ok(self) };
        let tls = match host {
            None => TlsStream::accept(stream, context),
            Some(host) => TlsStream::connect(stream, context, host),
        };
        Ok(Stream::Tls(Box::new(tls?)))
    }

    /// Logs TLS protocol errors. Ordinary disconnects are not logged.
    #[cold]
    fn log_tls_error(&self, error: &io::Error) {
        if let Stream::Tls(tls) = self
            && error.kind() == io::ErrorKind::InvalidData
        {
            let peer =
                tls.stream().peer_addr().map_or_else(|_| "a client".to_owned(), |peer| peer.to_string());
            log::limited!(Info, "TLS errors", "TLS connection with {peer} failed: {}", describe_error(error));
        }
    }

    /// Returns true if the TLS layer may have data to read that epoll will not report.
    pub(super) fn may_have_more(&self) -> bool {
        matches!(self, Stream::Tls(s) if s.may_have_more())
    }

    pub(crate) fn is_tls(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Advances the TLS handshake. Returns true once it is complete, and always for a plaintext stream.
    pub(crate) fn handshake(&mut self) -> io::Result<bool> {
        match self {
            Stream::Tls(tls) if tls.is_handshaking() => tls.handshake(),
            _ => Ok(true),
        }
    }

    pub(crate) fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.read(buf),
            Stream::Unix(s) => s.read(buf),
            Stream::Tls(s) => s.read(buf),
        }
    }

    /// Writes to the socket. After `WouldBlock`, the caller must retry with the same bytes (see
    /// [`TlsStream`]).
    pub(crate) fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.write(buf),
            Stream::Unix(s) => s.write(buf),
            Stream::Tls(s) => s.write(buf),
        }
    }

    pub(crate) fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.write_vectored(slices),
            Stream::Unix(s) => s.write_vectored(slices),
            Stream::Tls(s) => s.write_vectored(slices),
        }
    }
}

impl ByteSource for &mut Stream {
    type Error = io::Error;

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        Stream::read(self, buf)
    }

    fn read_uninit<'a>(&mut self, spare: &'a mut [MaybeUninit<u8>]) -> io::Result<&'a mut [u8]> {
        match self {
            Stream::Tcp(s) => blocking_socket::receive(s.as_fd(), spare),
            Stream::Unix(s) => blocking_socket::receive(s.as_fd(), spare),
            Stream::Tls(s) => {
                let buf = zeroed(spare);
                let n = s.read(buf)?;
                Ok(&mut buf[..n])
            }
        }
    }
}

/// A [`Stream`] registered with epoll, plus the readiness state that edge-triggered polling requires.
pub(super) struct Connection {
    stream: Stream,
    token: usize,
    /// The socket may have data to read.
    readable: bool,
    /// The socket may have send buffer space.
    writable: bool,
    /// The peer has closed its write side. Reading continues until EOF.
    read_closed: bool,
    /// The connection is broken, so nothing more can be sent.
    failed: bool,
    /// The connection is on a ready list or in the handshake queue.
    queued: bool,
    /// Output is waiting for the socket to become writable.
    pub blocked_on_write: bool,
    /// The TCP connect or the TLS handshake is still in progress.
    connecting: bool,
    /// Size of the last read in bytes.
    pub last_read: usize,
    /// Current receive low-water mark (`SO_RCVLOWAT`) in bytes.
    low_water_mark: usize,
}

/// The result of a non-blocking read.
pub(super) enum ReadResult {
    /// This many bytes were read.
    Bytes(usize),
    /// No data is available now.
    WouldBlock,
    /// The peer closed the connection, or the read failed.
    Closed,
}

/// A table that holds at most one value for each client index.
pub(super) struct ClientTable<T>(Vec<Option<T>>);

/// The connections that the main thread serves.
pub(super) type Connections = ClientTable<Connection>;

impl<T> Default for ClientTable<T> {
    fn default() -> Self {
        ClientTable(Vec::new())
    }
}

impl<T> ClientTable<T> {
    #[inline]
    pub(super) fn get(&self, index: ClientIndex) -> Option<&T> {
        self.0.get(index.get())?.as_ref()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, index: ClientIndex) -> Option<&mut T> {
        self.0.get_mut(index.get())?.as_mut()
    }

    pub(super) fn insert(&mut self, index: ClientIndex, value: T) {
        if self.0.len() <= index.get() {
            self.0.resize_with(index.get() + 1, || None);
        }
        self.0[index.get()] = Some(value);
    }

    pub(super) fn remove(&mut self, index: ClientIndex) -> Option<T> {
        self.0.get_mut(index.get())?.take()
    }
}

impl Connection {
    /// Returns true if the socket may have data to read.
    #[inline]
    pub(super) fn is_readable(&self) -> bool {
        self.readable
    }

    /// Returns true if the socket may have send buffer space.
    #[inline]
    pub(super) fn is_writable(&self) -> bool {
        self.writable
    }

    /// Returns true if the peer has closed its write side.
    #[inline]
    pub(super) fn is_read_closed(&self) -> bool {
        self.read_closed
    }

    /// Returns true if the connection is broken.
    #[inline]
    pub(super) fn has_failed(&self) -> bool {
        self.failed
    }

    /// Returns true if the connection is on a ready list or in the handshake queue.
    #[inline]
    pub(super) fn is_queued(&self) -> bool {
        self.queued
    }

    /// Returns true during the TCP connect and the TLS handshake.
    #[inline]
    pub(super) fn is_connecting(&self) -> bool {
        self.connecting
    }

    /// Marks the connection as queued. Returns false if it already was, so that it is never queued twice.
    #[inline]
    pub(super) fn try_mark_queued(&mut self) -> bool {
        !std::mem::replace(&mut self.queued, true)
    }

    /// Records that the connection was taken off its queue.
    #[inline]
    pub(super) fn mark_dequeued(&mut self) {
        self.queued = false;
    }

    /// Keeps an accepted connection out of service until its TLS handshake is complete.
    pub(super) fn await_handshake(&mut self) {
        self.connecting = true;
    }

    /// Keeps an outgoing connection out of service until it is connected.
    pub(super) fn await_connect(&mut self) {
        self.connecting = true;
        self.readable = false;
    }

    /// Remembers whether an event during the TLS handshake reports a close. epoll is edge-triggered and will
    /// not report that close again.
    pub(super) fn on_event_while_connecting(&mut self, event: &Event) {
        self.read_closed |= event.is_read_closed() && self.is_tls();
    }

    /// Records a writable event. Returns true if output was waiting for it.
    #[inline]
    pub(super) fn on_writable(&mut self) -> bool {
        self.writable = true;
        std::mem::take(&mut self.blocked_on_write)
    }

    /// Records an event that reports input, a close or an error.
    #[inline]
    pub(super) fn on_readable(&mut self, event: &Event) {
        self.readable = true;
        self.read_closed |= event.is_read_closed() || event.is_error();
        // When the peer closes a Unix socket, epoll reports no error. A closed write side therefore counts as
        // a failure on such a socket.
        self.failed |= event.is_error() || (event.is_write_closed() && self.is_unix());
    }

    /// Puts the connection into normal service once it is connected and any TLS handshake is complete.
    pub(crate) fn mark_established(&mut self) {
        self.connecting = false;
        self.writable = true;
        self.readable = true;
    }

    /// Enables Nagle's algorithm, so that the kernel coalesces small writes while earlier data is
    /// unacknowledged.
    pub(crate) fn enable_coalescing(&self) {
        if let Some(tcp) = self.stream.tcp() {
            let _gone = tcp.set_nodelay(false);
        }
    }

    /// Sets the TCP options and registers the stream for both read and write events.
    pub(super) fn register(
        stream: Stream,
        token: usize,
        config: &Config,
        registry: &Registry,
    ) -> io::Result<Connection> {
        let mut connection = Connection::new(stream, token);
        connection.set_tcp_options(config.tcp_keepalive);
        connection.attach(registry)?;
        Ok(connection)
    }

    /// Creates a connection that is not registered with any poll.
    pub(super) fn new(stream: Stream, token: usize) -> Connection {
        Connection {
            stream,
            token,
            readable: true,
            writable: true,
            read_closed: false,
            failed: false,
            queued: false,
            blocked_on_write: false,
            connecting: false,
            last_read: usize::MAX,
            low_water_mark: 1,
        }
    }

    pub(super) fn set_tcp_options(&self, keepalive_s: u32) {
        if let Some(tcp) = self.stream.tcp() {
            // These fail if the client has already disconnected. The first read will detect that.
            let _gone = tcp.set_nodelay(true);
            let _gone = set_keepalive(tcp, keepalive_s);
        }
    }

    /// Registers the stream for both read and write events.
    pub(super) fn attach(&mut self, registry: &Registry) -> io::Result<()> {
        registry.register(self.stream.source(), Token(self.token), Interest::READABLE | Interest::WRITABLE)
    }

    /// Deregisters an established connection, so that another thread can attach it.
    pub(super) fn detach(&mut self, registry: &Registry) {
        let _not_registered = registry.deregister(self.stream.source());
        self.set_low_water_mark(None);
        self.mark_dequeued();
        self.mark_established();
    }

    /// Returns the stream of a detached connection.
    pub(super) fn into_stream(self) -> Stream {
        self.stream
    }

    /// Returns the result of a non-blocking connect, or `None` while it is still in progress.
    pub(crate) fn connect_result(&mut self) -> Option<io::Result<ConnInfo>> {
        let stream = self.stream.tcp()?;
        match (stream.take_error(), stream.peer_addr()) {
            (Ok(Some(error)) | Err(error), _) => Some(Err(error)),
            (Ok(None), Ok(address)) => Some(Ok(ConnInfo {
                addr: address.to_string(),
                laddr: stream.local_addr().map_or_else(|_| String::new(), |local| local.to_string()),
                fd: stream.as_raw_fd(),
                is_unix: false,
                is_tls: self.is_tls(),
                is_local: address.ip().is_loopback(),
                is_service: false,
            })),
            (Ok(None), Err(_)) => None,
        }
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.stream.is_tls()
    }

    /// Returns true if the stream's TLS handshake is not complete.
    pub(super) fn needs_handshake(&self) -> bool {
        matches!(&self.stream, Stream::Tls(tls) if tls.is_handshaking())
    }

    pub(crate) fn is_unix(&self) -> bool {
        matches!(self.stream, Stream::Unix(_))
    }

    /// Advances the TLS handshake. Returns true once it is complete.
    pub(super) fn handshake(&mut self) -> io::Result<bool> {
        self.stream.handshake()
    }

    /// See [`Stream::peer_names`].
    pub(super) fn peer_names(&self, field: TlsAuthClientsUser) -> Vec<Vec<u8>> {
        self.stream.peer_names(field)
    }

    pub(super) fn token(&self) -> usize {
        self.token
    }

    /// Reads once into the client's query buffer. `budget` limits the bytes read, but does not apply while a
    /// big argument is being received.
    pub(super) fn read(&mut self, input: &mut QueryBuffer, budget: usize) -> ReadResult {
        self.read_with(|stream| input.read_from(budget, stream))
    }

    /// Reads once into `buffer`, which must not be empty.
    pub(super) fn read_into(&mut self, buffer: &mut [u8]) -> ReadResult {
        self.read_with(|stream| Ok((stream.read(buffer)?, buffer.len())))
    }

    /// Reads once by calling `read`, which returns the number of bytes read and the number of bytes
    /// requested.
    #[inline]
    fn read_with(&mut self, mut read: impl FnMut(&mut Stream) -> io::Result<(usize, usize)>) -> ReadResult {
        loop {
            match read(&mut self.stream) {
                Ok((0, _)) => return ReadResult::Closed,
                Ok((n, requested)) => {
                    self.record_read(n, requested);
                    return ReadResult::Bytes(n);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readable = false;
                    return ReadResult::WouldBlock;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.stream.log_tls_error(&error);
                    return ReadResult::Closed;
                }
            }
        }
    }

    /// Updates the readiness flag after a read that returned `n` of the `requested` bytes.
    pub(crate) fn record_read(&mut self, n: usize, requested: usize) {
        // A short read means that the socket is drained, and new data will trigger a new event. No event
        // follows the peer's close, so in that case keep reading until EOF.
        self.readable = n == requested || self.read_closed || self.stream.may_have_more();
        self.last_read = n;
    }

    /// Sets the receive low-water mark, so that epoll does not report the socket as readable until `missing`
    /// more bytes have arrived or the receive buffer is full. Otherwise each chunk of a big argument would
    /// cost one iteration. `None` or a small value restores the default. Returns true if this call raised the
    /// mark from its default.
    pub(crate) fn set_low_water_mark(&mut self, missing: Option<usize>) -> bool {
        let bytes =
            missing.filter(|bytes| *bytes >= LOW_WATER_MIN).map_or(1, |bytes| bytes.min(LOW_WATER_MAX));
        if bytes != self.low_water_mark
            && let Stream::Tcp(tcp) = &self.stream
            && blocking_socket::set_receive_low_watermark(tcp.as_fd(), bytes).is_ok()
        {
            return std::mem::replace(&mut self.low_water_mark, bytes) == 1;
        }
        false
    }

    /// Returns the file descriptor if the connection is eligible for batched I/O. The connection must be
    /// plaintext and established, and its send buffer must not be known to be full.
    pub(crate) fn batchable_socket(&self) -> Option<BorrowedFd<'_>> {
        match &self.stream {
            _ if !self.writable || self.connecting => None,
            Stream::Tcp(s) => Some(s.as_fd()),
            Stream::Unix(s) => Some(s.as_fd()),
            Stream::Tls(_) => None,
        }
    }

    /// Writes up to `sendable` bytes of pending output, stopping early if the socket is full or `budget`
    /// is used up. The first `already_sent` bytes were sent by a batched write. Returns the total
    /// bytes written, including `already_sent`.
    pub(super) fn write(
        &mut self,
        reply: &mut Reply,
        sendable: usize,
        budget: usize,
        already_sent: usize,
    ) -> io::Result<usize> {
        if already_sent > 0 {
            reply.advance(already_sent);
        }
        let mut total = already_sent;
        while !reply.is_empty() && self.writable && total < budget.min(sendable) {
            let left = sendable - total;
            let result = match reply.as_contiguous() {
                Some(bytes) => self.stream.write(&bytes[..bytes.len().min(left)]),
                None => {
                    let mut slices = Vec::with_capacity(SLICES_MAX);
                    reply.slices(SLICES_MAX, left, &mut slices);
                    self.stream.write_vectored(&slices)
                }
            };
            let n = self.record_write(result)?;
            reply.advance(n);
            total += n;
        }
        Ok(total)
    }

    /// Writes `slices`, which must not be empty, until the socket is full. The first `already_sent` bytes
    /// were sent by a batched write. Returns the total bytes written, including `already_sent`.
    pub(super) fn write_slices(
        &mut self,
        mut slices: &mut [IoSlice<'_>],
        already_sent: usize,
    ) -> io::Result<usize> {
        IoSlice::advance_slices(&mut slices, already_sent);
        let mut total = already_sent;
        while !slices.is_empty() && self.writable {
            let result = match &*slices {
                [only] => self.stream.write(only),
                several => self.stream.write_vectored(several),
            };
            let n = self.record_write(result)?;
            IoSlice::advance_slices(&mut slices, n);
            total += n;
        }
        self.blocked_on_write = !slices.is_empty();
        Ok(total)
    }

    /// Updates the readiness flag after a write. Returns the number of bytes written, which can be 0.
    #[inline]
    fn record_write(&mut self, result: io::Result<usize>) -> io::Result<usize> {
        match result {
            Ok(0) => Err(io::ErrorKind::WriteZero.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.writable = false;
                Ok(0)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
            result => result,
        }
    }

    /// Closes the connection, after sending a TLS `close_notify` if applicable.
    pub(super) fn close(mut self, registry: &Registry) {
        if let Stream::Tls(tls) = &mut self.stream {
            tls.close();
        }
        // Failing to deregister is harmless: closing the descriptor does it too.
        let _closed_anyway = registry.deregister(self.stream.source());
    }
}

/// Sends an error to a rejected client on a best-effort basis and closes the socket. A TLS client gets no
/// message, because its handshake has not happened yet.
pub(super) fn reject(mut stream: Stream, conn_info: &ConnInfo, text: &[u8]) {
    if !conn_info.is_tls {
        let _best_effort = stream.write(text);
    }
}

/// Enables TCP keepalive as Redis does. Probing starts after `seconds` of idle time, and up to three probes
/// are sent, `seconds / 3` apart. If `seconds` is 0, keepalive stays off.
pub(super) fn set_keepalive(tcp: &TcpStream, seconds: u32) -> io::Result<()> {
    if seconds == 0 {
        return Ok(());
    }
    let third = Duration::from_secs(u64::from(seconds / 3).max(1));
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(u64::from(seconds)))
        .with_interval(third)
        .with_retries(3);
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}
