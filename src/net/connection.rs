//! One connection: its stream, its ready flags, reading and writing until the kernel has no more.

use crate::collections::blob::zeroed;
use crate::config::Config;
use crate::resp::request::Feed;
use crate::resp::{Input, Reply};
use crate::session::client::Peer;
use crate::sys::wire;
use crate::tls::{Context, Tls, explain};
use mio::event::Source;
use mio::net::{TcpStream, UnixStream};
use mio::{Interest, Registry, Token};
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

/// Slices given to one writev.
const SLICES_MAX: usize = 64;
/// Bytes written to one connection in one turn; a slow reader of a huge reply must not hold up others.
const WRITE_BUDGET: usize = 1024 * 1024;
/// Fewer bytes are not waited for: to say so costs as much as a turn of the loop.
const AWAITED_MIN: usize = 64 * 1024;
/// Most bytes that an event waits for.
const AWAITED_MAX: usize = 1024 * 1024;

/// A TCP or Unix stream, or an encrypted one.
pub enum Stream {
    /// TCP.
    Tcp(TcpStream),
    /// Unix domain.
    Unix(UnixStream),
    /// TLS over TCP.
    Tls(Box<Tls<TcpStream>>),
}

impl Stream {
    /// What is registered for events.
    pub fn source(&mut self) -> &mut dyn Source {
        match self {
            Stream::Tcp(s) => s,
            Stream::Unix(s) => s,
            Stream::Tls(s) => s.stream_mut(),
        }
    }

    /// The socket, if it is one of TCP.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Tcp(s) => Some(s),
            Stream::Unix(_) => None,
            Stream::Tls(s) => Some(s.stream()),
        }
    }

    /// The same stream, encrypted: a connection that came in, or one to a host.
    pub fn encrypt(self, context: &Context, host: Option<&str>) -> io::Result<Stream> {
        let Stream::Tcp(stream) = self else { return Ok(self) };
        let tls = match host {
            None => Tls::accept(stream, context),
            Some(host) => Tls::connect(stream, context, host),
        };
        Ok(Stream::Tls(Box::new(tls?)))
    }

    /// Names a fault of encryption in the log. That a connection has broken is nothing to tell.
    #[cold]
    fn tell_of(&self, error: &io::Error) {
        if let Stream::Tls(tls) = self
            && error.kind() == io::ErrorKind::InvalidData
        {
            let peer =
                tls.stream().peer_addr().map_or_else(|_| "a client".to_owned(), |peer| peer.to_string());
            log::info!(target: "aikv", "TLS connection with {peer} failed: {}", explain(error));
        }
    }

    /// Whether there may be bytes to read although no event will tell.
    fn may_have_more(&self) -> bool {
        matches!(self, Stream::Tls(s) if s.may_have_more())
    }

    /// Whether it is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Goes on with the handshake of an encrypted connection: whether it is over.
    pub fn shake_hands(&mut self) -> io::Result<bool> {
        match self {
            Stream::Tls(tls) if tls.is_shaking() => tls.shake_hands(),
            _ => Ok(true),
        }
    }

    /// Reads as from a socket.
    pub fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.read(buf),
            Stream::Unix(s) => s.read(buf),
            Stream::Tls(s) => s.read(buf),
        }
    }

    /// Writes as to a socket; what gave `WouldBlock` is to be given again.
    pub fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.write(buf),
            Stream::Unix(s) => s.write(buf),
            Stream::Tls(s) => s.write(buf),
        }
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => s.write_vectored(slices),
            Stream::Unix(s) => s.write_vectored(slices),
            Stream::Tls(s) => s.write_vectored(slices),
        }
    }
}

impl Feed for &mut Stream {
    type Error = io::Error;

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        Stream::read(self, buf)
    }

    fn read_new<'a>(&mut self, room: &'a mut [MaybeUninit<u8>]) -> io::Result<&'a mut [u8]> {
        match self {
            Stream::Tcp(s) => wire::receive(s.as_fd(), room),
            Stream::Unix(s) => wire::receive(s.as_fd(), room),
            Stream::Tls(s) => {
                let buf = zeroed(room);
                let n = s.read(buf)?;
                Ok(&mut buf[..n])
            }
        }
    }
}

/// A registered stream.
pub struct Connection {
    stream: Stream,
    token: usize,
    /// There may be bytes to read.
    pub readable: bool,
    /// There may be room to write.
    pub writable: bool,
    /// The peer has ended its side: read on to the end.
    pub ended: bool,
    /// The connection is broken: nothing can be sent any more.
    pub failed: bool,
    /// The connection is on a round's list.
    pub queued: bool,
    /// Output waits for room.
    pub blocked_on_write: bool,
    /// It is not connected yet, or its handshake is not over.
    pub connecting: bool,
    /// Bytes of the last read.
    pub last_read: usize,
    /// Bytes that have to be there before an event tells of them.
    awaited: usize,
}

/// What a read gave.
pub enum Flow {
    /// So many bytes.
    Bytes(usize),
    /// None now.
    Nothing,
    /// None ever again.
    End,
}

impl Connection {
    /// Lets the kernel send full packets only, as long as it waits for an answer.
    pub fn gather(&self) {
        if let Some(tcp) = self.stream.tcp() {
            let _gone = tcp.set_nodelay(false);
        }
    }

    /// Registers a stream once for both directions.
    pub fn register(
        mut stream: Stream,
        token: usize,
        config: &Config,
        registry: &Registry,
    ) -> io::Result<Connection> {
        if let Some(tcp) = stream.tcp() {
            // A client that has gone already makes these fail; reading will tell.
            let _gone = tcp.set_nodelay(true);
            let _gone = set_keepalive(tcp, config.tcp_keepalive);
        }
        registry.register(stream.source(), Token(token), Interest::READABLE | Interest::WRITABLE)?;
        Ok(Connection {
            stream,
            token,
            readable: true,
            writable: true,
            ended: false,
            failed: false,
            queued: false,
            blocked_on_write: false,
            connecting: false,
            last_read: usize::MAX,
            awaited: 1,
        })
    }

    /// Whether an outgoing connection is there: none as long as it is not decided.
    pub fn is_connected(&mut self) -> Option<io::Result<Peer>> {
        let stream = self.stream.tcp()?;
        match (stream.take_error(), stream.peer_addr()) {
            (Ok(Some(error)) | Err(error), _) => Some(Err(error)),
            (Ok(None), Ok(address)) => Some(Ok(Peer {
                addr: address.to_string(),
                laddr: stream.local_addr().map_or_else(|_| String::new(), |local| local.to_string()),
                fd: stream.as_raw_fd(),
                is_unix: false,
                is_tls: self.is_tls(),
                is_local: address.ip().is_loopback(),
            })),
            (Ok(None), Err(_)) => None,
        }
    }

    /// Whether it is encrypted.
    pub fn is_tls(&self) -> bool {
        self.stream.is_tls()
    }

    /// Whether it is a Unix socket.
    pub fn is_unix(&self) -> bool {
        matches!(self.stream, Stream::Unix(_))
    }

    /// Goes on with the handshake of an encrypted connection: whether it is over.
    pub fn shake_hands(&mut self) -> io::Result<bool> {
        self.stream.shake_hands()
    }

    /// The common name in the certificate that the other side has shown.
    pub fn peer_name(&self) -> Option<Vec<u8>> {
        if let Stream::Tls(tls) = &self.stream { tls.peer_name() } else { None }
    }

    /// Its token.
    pub fn token(&self) -> usize {
        self.token
    }

    /// Reads once into the client's input.
    pub fn read(&mut self, input: &mut Input, budget: usize) -> Flow {
        loop {
            match input.read_from(budget, &mut self.stream) {
                Ok((0, _)) => return Flow::End,
                Ok((n, asked)) => {
                    self.note_read(n, asked);
                    return Flow::Bytes(n);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readable = false;
                    return Flow::Nothing;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.stream.tell_of(&error);
                    return Flow::End;
                }
            }
        }
    }

    /// Notes that a read has given `n` of the bytes that were asked for.
    pub fn note_read(&mut self, n: usize, asked: usize) {
        // A short read means the socket is drained: new bytes make a new edge. After the peer's end there is
        // no further edge, so reading goes on to the end.
        self.readable = n == asked || self.ended || self.stream.may_have_more();
        self.last_read = n;
    }

    /// Asks for no event before so many more bytes are there, or all that the socket holds: a big argument
    /// comes in many pieces, each of which would cost a turn of the loop. `None`, or few: for each piece.
    /// Whether many are awaited that were not before.
    pub fn await_bytes(&mut self, missing: Option<usize>) -> bool {
        let bytes = missing.filter(|bytes| *bytes >= AWAITED_MIN).map_or(1, |bytes| bytes.min(AWAITED_MAX));
        if bytes != self.awaited
            && let Stream::Tcp(tcp) = &self.stream
            && wire::await_bytes(tcp.as_fd(), bytes).is_ok()
        {
            return std::mem::replace(&mut self.awaited, bytes) == 1;
        }
        false
    }

    /// The socket, if bytes go through it as they are and it is not known to be full.
    pub fn plain_socket(&self) -> Option<BorrowedFd<'_>> {
        match &self.stream {
            _ if !self.writable || self.connecting => None,
            Stream::Tcp(s) => Some(s.as_fd()),
            Stream::Unix(s) => Some(s.as_fd()),
            Stream::Tls(_) => None,
        }
    }

    /// Writes pending output, the first `open` bytes of it, until it is sent, the socket is full, or the
    /// budget ends. The socket has been given `early` of them already. Returns the bytes written, with those.
    pub fn write(&mut self, reply: &mut Reply, open: usize, early: usize) -> io::Result<usize> {
        if early > 0 {
            reply.advance(early);
        }
        let mut total = early;
        while !reply.is_empty() && self.writable && total < WRITE_BUDGET.min(open) {
            let left = open - total;
            let result = match reply.plain() {
                Some(bytes) => self.stream.write(&bytes[..bytes.len().min(left)]),
                None => {
                    let mut slices = Vec::with_capacity(SLICES_MAX);
                    reply.slices(SLICES_MAX, left, &mut slices);
                    self.stream.write_vectored(&slices)
                }
            };
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    reply.advance(n);
                    total += n;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.writable = false,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(total)
    }

    /// Ends the connection.
    pub fn close(mut self, registry: &Registry) {
        if let Stream::Tls(tls) = &mut self.stream {
            tls.end();
        }
        // Failing to deregister is harmless: closing the descriptor does it too.
        let _closed_anyway = registry.deregister(self.stream.source());
    }
}

/// Tells a client why it is not admitted, as far as the socket takes it, and closes. Over TLS nothing can be
/// said before the handshake.
pub fn refuse(mut stream: Stream, peer: &Peer, text: &[u8]) {
    if !peer.is_tls {
        let _best_effort = stream.write(text);
    }
}

/// Probes an idle peer after `seconds`, then three times at a third of it. 0: never.
fn set_keepalive(tcp: &TcpStream, seconds: u32) -> io::Result<()> {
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
