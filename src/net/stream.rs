//! The real sockets behind [`Link`] and [`ClientSocket`].

use super::poller::{ClientSocket, read_zeroed};
use crate::relay::Link;
use aikv_clients::client::{ConnInfo, PortKind};
use aikv_config::TlsAuthClientsUser;
use aikv_sys::alloc::{headroom, thresholds};
use aikv_sys::{blocking_socket, log};
use aikv_tls::{TlsContext, TlsStream, describe_error};
use mio::event::Source;
use mio::net::{TcpStream, UnixStream};
use socket2::SockRef;
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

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

    #[inline]
    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Tcp(s) => s.as_fd(),
            Stream::Unix(s) => s.as_fd(),
            Stream::Tls(s) => s.stream().as_fd(),
        }
    }
}

impl Link for Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.read(buf),
            Stream::Unix(s) => s.read(buf),
            Stream::Tls(s) => s.read(buf),
        }
    }

    /// After `WouldBlock`, the caller must retry with the same bytes (see [`TlsStream`]).
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.write(buf),
            Stream::Unix(s) => s.write(buf),
            Stream::Tls(s) => s.write(buf),
        }
    }

    fn is_tls(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    fn may_have_more(&self) -> bool {
        matches!(self, Stream::Tls(s) if s.may_have_more())
    }

    fn handshake(&mut self) -> io::Result<bool> {
        match self {
            Stream::Tls(tls) if tls.is_handshaking() => tls.handshake(),
            _ => Ok(true),
        }
    }

    fn peer_names(&self, field: TlsAuthClientsUser) -> Vec<Vec<u8>> {
        if let Stream::Tls(tls) = self { tls.peer_names(field).unwrap_or_default() } else { Vec::new() }
    }

    fn end_writes(&mut self) {
        self.end_tls();
        let _already_closed = self.tcp().map(|tcp| tcp.shutdown(Shutdown::Write));
    }

    fn reset_on_drop(&mut self) {
        let _already_closed = self.tcp().map(|tcp| SockRef::from(tcp).set_linger(Some(Duration::ZERO)));
    }

    fn has_peer_closed(&self) -> bool {
        self.tcp().is_some_and(|tcp| blocking_socket::has_peer_closed(tcp.as_fd()))
    }

    fn undelivered_bytes(&self) -> usize {
        // The kernel's count stays as it was after a reset.
        let connected = self.tcp().filter(|tcp| tcp.peer_addr().is_ok());
        connected.map_or(0, |tcp| blocking_socket::unacknowledged_bytes(tcp.as_fd()))
    }

    fn fd(&self) -> i32 {
        self.tcp().map_or(-1, AsRawFd::as_raw_fd)
    }
}

impl ClientSocket for Stream {
    fn read_uninit<'a>(&mut self, spare: &'a mut [MaybeUninit<u8>]) -> io::Result<&'a mut [u8]> {
        if self.is_tls() { read_zeroed(self, spare) } else { blocking_socket::receive(self.socket(), spare) }
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.write_vectored(slices),
            Stream::Unix(s) => s.write_vectored(slices),
            Stream::Tls(s) => s.write_vectored(slices),
        }
    }

    fn into_tls(self, context: &TlsContext, host: Option<&str>) -> io::Result<Stream> {
        let Stream::Tcp(stream) = self else { return Ok(self) };
        let tls = match host {
            None => TlsStream::accept(stream, context),
            Some(host) => TlsStream::connect(stream, context, host),
        };
        Ok(Stream::Tls(Box::new(tls?)))
    }

    fn needs_handshake(&self) -> bool {
        matches!(self, Stream::Tls(tls) if tls.is_handshaking())
    }

    fn set_tcp_options(&self, keepalive_s: u32) {
        if let Some(tcp) = self.tcp() {
            // These fail if the client has already disconnected. The first read will detect that.
            let _gone = tcp.set_nodelay(true);
            let _gone = set_keepalive(tcp, keepalive_s);
            if headroom::is_charged_for_sockets() {
                blocking_socket::limit_unsent_bytes(self.socket(), thresholds::SOCKET_BACKLOG_BYTES);
            }
        }
    }

    fn tune_for_replica(&self, config: &aikv_config::Config) {
        if let Some(tcp) = self.tcp() {
            let _gone = tcp.set_nodelay(!config.repl_disable_tcp_nodelay);
            blocking_socket::limit_unsent_bytes(self.socket(), 0);
        }
    }

    fn connect_result(&self) -> Option<io::Result<ConnInfo>> {
        let stream = self.tcp()?;
        match (stream.take_error(), stream.peer_addr()) {
            (Ok(Some(error)) | Err(error), _) => Some(Err(error)),
            (Ok(None), Ok(address)) => Some(Ok(ConnInfo {
                addr: address.to_string(),
                laddr: stream.local_addr().map_or_else(|_| String::new(), |local| local.to_string()),
                fd: stream.as_raw_fd(),
                is_unix: false,
                is_tls: self.is_tls(),
                is_local: address.ip().is_loopback(),
                port: PortKind::Node,
            })),
            (Ok(None), Err(_)) => None,
        }
    }

    #[cold]
    fn log_read_error(&self, error: &io::Error) {
        if let Stream::Tls(tls) = self
            && error.kind() == io::ErrorKind::InvalidData
        {
            let peer =
                tls.stream().peer_addr().map_or_else(|_| "a client".to_owned(), |peer| peer.to_string());
            log::limited!(Info, "TLS errors", "TLS connection with {peer} failed: {}", describe_error(error));
        }
    }

    fn end_tls(&mut self) {
        if let Stream::Tls(tls) = self {
            tls.close();
        }
    }

    fn set_low_water_mark(&self, bytes: usize) -> bool {
        matches!(self, Stream::Tcp(_))
            && blocking_socket::set_receive_low_watermark(self.socket(), bytes).is_ok()
    }
}

/// Enables TCP keepalive as Redis does. Probing starts after `seconds` of idle time, and up to three probes
/// are sent, `seconds / 3` apart. If `seconds` is 0, keepalive stays off.
fn set_keepalive(tcp: &TcpStream, seconds: u32) -> io::Result<()> {
    if seconds == 0 {
        return Ok(());
    }
    let third = Duration::from_secs(u64::from(seconds / 3).max(1));
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(u64::from(seconds)))
        .with_interval(third)
        .with_retries(3);
    SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}
