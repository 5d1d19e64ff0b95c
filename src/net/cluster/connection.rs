//! A non-blocking connection between two nodes. It starts with a challenge-response handshake between the
//! dialer, which opened the connection, and the acceptor. Both sides prove that they know the acceptor's
//! secret. The dialer takes that secret from the topology:
//!
//! ```text
//! dialer:   AIKV/<versions> <node ID> <nonce> <cluster port, or "-" for a one-way connection>
//! acceptor: AIKV/<versions> <node ID> <nonce> <auth tag>
//! dialer:   <auth tag>
//! ```
//!
//! A nonce has the form `<process ID>.<random>`, so the auth tags also cover the [`ProcessId`].
//!
//! Frames follow, each with a 32-bit little-endian length, a type byte and the payload. With `tls-cluster`,
//! the connection runs over TLS.

use super::send_queue::SendQueue;
use crate::net::poller::ClientSocket;
use crate::net::resolver::start_connect;
use crate::net::stream::Stream;
use crate::relay::Link;
use aikv_cluster::ids::NodeId;
use aikv_cluster::meet::auth::tags_match;
use aikv_cluster::message::{EncodedMessage, EntrySpan, MAX_MESSAGE_BYTES, ZERO_COPY_MIN_BYTES};
use aikv_cluster::version::{check_greeting, greeting};
use aikv_sys::alloc::ledger::BufferMemory;
use aikv_sys::alloc::size_class;
use aikv_sys::clock::boot_time_us;
use aikv_sys::process::os_random;
use aikv_sys::util::digest::{hex, hmac_sha256_hex};
use aikv_tls::{TlsContext, describe_error};
use bytes::{Buf, Bytes, BytesMut};
use mio::net::TcpStream;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

/// Maximum length of a handshake line in bytes.
pub(super) const LINE_MAX: usize = 1024;
/// Maximum bytes read from one connection per iteration.
const READ_MAX: usize = 1 << 20;
/// A frame of at least this size gets a buffer of its own.
const LARGE_FRAME_BYTES: usize = 64 << 10;
/// The TLS record type of a handshake, which is the first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// TLS settings for node-to-node connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterTls {
    /// The loaded certificates. If there are any, incoming TLS connections are accepted even when TLS is not
    /// required.
    pub context: Option<TlsContext>,
    /// The value of `tls-cluster`: dial with TLS and reject plaintext connections.
    pub required: bool,
}

impl ClusterTls {
    /// Returns the TLS context for outgoing connections, or `None` if they use plaintext.
    pub(crate) fn outgoing(&self) -> Option<&TlsContext> {
        self.context.as_ref().filter(|_| self.required)
    }
}

/// Progress of the node handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnState {
    /// Accepted, and waiting for the first byte to detect TLS.
    Accepted,
    /// The TCP connect or TLS handshake of an outgoing connection is in progress.
    Connecting,
    /// Waiting for the other node's `AIKV` line.
    AwaitingHello,
    /// The acceptor is waiting for the dialer to send this auth tag.
    AwaitingAuthTag(String),
    /// Both sides are authenticated, and frames can be exchanged.
    Open,
}

/// A random value that distinguishes the processes that use one node ID.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct ProcessId(String);

impl ProcessId {
    fn from_nonce(nonce: &str) -> ProcessId {
        ProcessId(nonce.split_once('.').map_or("", |(process_id, _)| process_id).to_owned())
    }
}

/// A connection to another node, with its handshake state and buffers.
pub(crate) struct NodeConn {
    pub stream: Stream,
    /// When the connection was dialed or accepted, as the time since boot.
    pub created_us: u64,
    /// True if this node initiated the connection.
    pub dialed: bool,
    /// True for an outgoing bulk connection, on which the other node sends only acknowledgments.
    pub one_way: bool,
    /// True for an outgoing link probe, which carries no messages.
    pub is_probe: bool,
    pub state: ConnState,
    /// ID of the other node. Empty on an incoming connection until its first line arrives.
    pub node_id: NodeId,
    /// The process at the other end. Empty until its first line arrives.
    pub process_id: ProcessId,
    /// When the last message arrived, as the time since boot. `None` before the first one.
    pub last_message_us: Option<u64>,
    nonce: String,
    /// epoll has reported a close or an error, and will not report it again.
    is_read_closed: bool,
    input: BytesMut,
    /// Bytes have arrived since the last [`NodeConn::take_partial_progress`].
    has_received: bool,
    output: SendQueue,
    /// `Some` while new frames must wait; see [`NodeConn::hold_frames`].
    held: Option<SendQueue>,
    /// The other node's cluster address, if it announced its port in the handshake.
    pub listen_address: Option<SocketAddr>,
    /// Set if a node other than the dialed one responded. Holds the ID of the responding node.
    pub unexpected_node: Option<NodeId>,
    /// The log entries in the last queued message, or `None` if it had none. Used to avoid queuing the same
    /// entries twice.
    pub last_span: Option<EntrySpan>,
    /// An upper bound of the published messages in the send queue, in bytes.
    pub published_bytes: usize,
}

/// One side's contribution to the node handshake.
#[derive(Clone, Copy)]
pub(super) struct Hello<'a> {
    pub node_id: &'a str,
    pub nonce: &'a str,
}

/// Computes the HMAC that proves knowledge of the acceptor's secret. The tag covers the role, both nonces and
/// both node IDs, so it cannot be replayed or reflected.
pub(super) fn auth_tag(cluster_secret: &str, role: &str, dialer: Hello<'_>, acceptor: Hello<'_>) -> String {
    let text = format!("{role} {} {} {} {}", dialer.nonce, acceptor.nonce, dialer.node_id, acceptor.node_id);
    hmac_sha256_hex(cluster_secret.as_bytes(), text.as_bytes())
}

/// Returns the node ID in an `AIKV` line, or an empty string.
pub(super) fn sender_of_hello(line: &str) -> &str {
    line.split(' ').nth(1).unwrap_or_default()
}

/// Returns a nonce for one handshake of this process.
pub(super) fn new_nonce() -> String {
    static PROCESS_ID: LazyLock<String> = LazyLock::new(random_token);
    format!("{}.{}", *PROCESS_ID, random_token())
}

/// Returns 128 random bits from the OS, in hex.
pub(super) fn random_token() -> String {
    let mut bytes = [0; 16];
    os_random(&mut bytes);
    hex(&bytes)
}

impl NodeConn {
    /// Wraps an incoming connection.
    pub(crate) fn accepted(stream: TcpStream) -> NodeConn {
        NodeConn::new(Stream::Tcp(stream), ConnState::Accepted, NodeId::default())
    }

    /// Starts a non-blocking connect to the node at `to`. If `source` is `None`, the kernel chooses the
    /// source address.
    pub(crate) fn dial(
        to: SocketAddr,
        source: Option<IpAddr>,
        node_id: NodeId,
        tls: &ClusterTls,
    ) -> io::Result<NodeConn> {
        let stream = Stream::Tcp(start_connect(to, &source.map(|ip| ip.to_string()).unwrap_or_default())?);
        let stream = match tls.outgoing() {
            Some(context) => stream.into_tls(context, Some(&to.ip().to_string()))?,
            None => stream,
        };
        Ok(NodeConn::new(stream, ConnState::Connecting, node_id))
    }

    fn new(stream: Stream, state: ConnState, node_id: NodeId) -> NodeConn {
        NodeConn {
            stream,
            created_us: boot_time_us(),
            dialed: state == ConnState::Connecting,
            one_way: false,
            is_probe: false,
            state,
            node_id,
            process_id: ProcessId::default(),
            last_message_us: None,
            nonce: new_nonce(),
            is_read_closed: false,
            input: BytesMut::new(),
            has_received: false,
            output: SendQueue::default(),
            held: None,
            listen_address: None,
            unexpected_node: None,
            last_span: None,
            published_bytes: 0,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state == ConnState::Open
    }

    /// Returns true if the connection is open and both nodes may send on it. Bulk and snapshot connections
    /// are one-way.
    pub(crate) fn is_bidirectional(&self) -> bool {
        self.state == ConnState::Open && ((self.dialed && !self.one_way) || self.listen_address.is_some())
    }

    /// Returns the latest time at which the other process is known to have been running.
    pub(crate) fn last_contact_us(&self) -> u64 {
        self.last_message_us.unwrap_or(self.created_us)
    }

    /// Queues a frame. Large payloads are shared, not copied.
    pub(crate) fn push_frame(&mut self, kind: u8, message: &EncodedMessage) {
        let EncodedMessage { bytes, large_payloads } = message;
        let length = bytes.len() + large_payloads.iter().map(|(_, value)| value.len()).sum::<usize>();
        let queue = self.held.as_mut().unwrap_or(&mut self.output);
        queue.push_copy(&(length as u32 + 1).to_le_bytes());
        queue.push_copy(&[kind]);
        let mut copied = 0;
        for (offset, value) in large_payloads {
            queue.push_copy(&bytes[copied..*offset]);
            queue.push_shared(value.clone());
            copied = *offset;
        }
        queue.push_copy(&bytes[copied..]);
    }

    /// Keeps the frames that are queued from now on unsent until [`NodeConn::release_frames`].
    pub(crate) fn hold_frames(&mut self) {
        self.held.get_or_insert_default();
    }

    pub(crate) fn release_frames(&mut self) {
        if let Some(mut held) = self.held.take() {
            self.output.append(&mut held);
        }
    }

    /// Moves the queued frames of `other` to this connection. `other` must never have reached the `Open`
    /// state.
    pub(crate) fn take_queue_from(&mut self, other: &mut NodeConn) {
        self.output.append(&mut other.output);
        self.published_bytes += std::mem::take(&mut other.published_bytes);
        self.last_span = None;
    }

    /// Returns the number of bytes in the send queue.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.output.len() + self.held.as_ref().map_or(0, SendQueue::len)
    }

    /// Returns the remote address, or `None` if the socket is not connected.
    pub(crate) fn peer_addr(&self) -> Option<SocketAddr> {
        self.stream.tcp()?.peer_addr().ok()
    }

    /// Combines the remote IP address with the cluster port from the handshake. Returns `None` if `port` is
    /// `-`, which marks a one-way connection.
    fn announced_address(&self, port: &str) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.peer_addr()?.ip(), port.parse().ok()?))
    }

    /// Peeks at the first byte of an incoming connection and switches to TLS if the peer uses it. Does
    /// nothing if no byte has arrived yet.
    ///
    /// # Errors
    /// Fails if the peer uses TLS and no certificate is loaded, or uses plaintext and TLS is required.
    pub(crate) fn detect_tls(mut self, tls: &ClusterTls) -> io::Result<NodeConn> {
        let mut first = [0];
        let Some(tcp) = self.stream.tcp().filter(|_| self.state == ConnState::Accepted) else {
            return Ok(self);
        };
        match (tcp.peek(&mut first), &tls.context) {
            (Err(error), _) if error.kind() == ErrorKind::WouldBlock => return Ok(self),
            (Err(error), _) => return Err(error),
            (Ok(0), _) => return Err(ErrorKind::UnexpectedEof.into()),
            (Ok(_), Some(context)) if first[0] == TLS_HANDSHAKE => {
                self.stream = self.stream.into_tls(&context.for_cluster_port(), None)?;
            }
            (Ok(_), None) if first[0] == TLS_HANDSHAKE => {
                return Err(io::Error::other("the peer uses TLS, but this node has no tls-cert-file"));
            }
            (Ok(_), _) if tls.required => {
                return Err(io::Error::other("the peer uses plaintext, but tls-cluster requires TLS"));
            }
            (Ok(_), _) => {}
        }
        self.state = ConnState::AwaitingHello;
        Ok(self)
    }

    /// Advances the TCP connect and the TLS handshake. Returns true once data can be exchanged.
    pub(crate) fn poll_connected(&mut self) -> io::Result<bool> {
        match self.state {
            ConnState::Open => Ok(true),
            ConnState::Accepted => Ok(false),
            ConnState::Connecting if self.peer_addr().is_none() => {
                // Check for a failed connect now, because no further event will report it.
                let failed = self.stream.tcp().and_then(|tcp| tcp.take_error().transpose());
                failed.map_or(Ok(false), |error| Err(error.unwrap_or_else(|error| error)))
            }
            _ => self.stream.handshake().map_err(explain_tls_error),
        }
    }

    /// Sends the dialer's `AIKV` line if it has not been sent yet. Queued frames wait until the other node
    /// has authenticated.
    pub(crate) fn send_hello(&mut self, my_id: &str, port: u16) -> io::Result<()> {
        if self.state == ConnState::Connecting {
            let port = if self.one_way { "-".to_owned() } else { port.to_string() };
            let line = format!("{} {my_id} {} {port}\n", greeting(), self.nonce);
            // This is the first write, so the socket buffer has space for it.
            if self.stream.write(line.as_bytes())? < line.len() {
                return Err(ErrorKind::WriteZero.into());
            }
            self.state = ConnState::AwaitingHello;
        }
        Ok(())
    }

    /// Sends queued data. Returns true if the write budget ran out and more could be sent.
    pub(crate) fn flush(&mut self) -> io::Result<bool> {
        let write = |slices: &[IoSlice<'_>]| match slices {
            [bytes] => self.stream.write(bytes),
            _ => self.stream.write_vectored(slices),
        };
        self.output.send(write).map_err(explain_tls_error)
    }

    /// Makes [`NodeConn::read`] continue after a short read, until it reaches the EOF or the error.
    pub(crate) fn mark_read_closed(&mut self) {
        self.is_read_closed = true;
    }

    /// Reads the available data from the socket, using `buffer` as scratch space. Returns true if there may
    /// be more. Each call reads only a limited amount. Without the limit, a snapshot that arrives as fast as
    /// it is read would keep the call from returning. EOF is an error.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<bool> {
        let mut left = READ_MAX;
        while left > 0 && self.prepare_read() > 0 {
            let max_len = self.prepare_read().min(buffer.len());
            match self.receive(buffer) {
                // A short read has drained the socket, and more data will cause a new event.
                Ok(n)
                    if (1..max_len).contains(&n) && !self.is_read_closed && !self.stream.may_have_more() =>
                {
                    return Ok(false);
                }
                Ok(n) => left = left.saturating_sub(n),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Returns the length of the next frame once its length prefix has arrived.
    fn next_frame_length(&self) -> Option<usize> {
        let length = self.input.first_chunk().filter(|_| self.state == ConnState::Open)?;
        Some(u32::from_le_bytes(*length) as usize)
    }

    /// Returns how many bytes the next read may take. A large frame gets a buffer of exactly its size, and
    /// reading stops at the end of the frame. The buffer can then be passed on without a copy.
    fn prepare_read(&mut self) -> usize {
        let Some(length) = self
            .next_frame_length()
            .filter(|length| (LARGE_FRAME_BYTES..=MAX_MESSAGE_BYTES).contains(length))
        else {
            return usize::MAX;
        };
        if self.input.capacity() < 4 + length {
            let mut frame_buffer = BytesMut::with_capacity(4 + length);
            frame_buffer.extend_from_slice(&self.input);
            self.input = frame_buffer;
        }
        (4 + length).saturating_sub(self.input.len())
    }

    /// Switches the socket to blocking mode, so that [`NodeConn::receive`] waits up to `timeout` for data.
    pub(crate) fn set_blocking(&self, timeout: Duration) -> io::Result<()> {
        let Some(tcp) = self.stream.tcp() else { return Ok(()) };
        let socket = socket2::SockRef::from(tcp);
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(timeout))
    }

    /// Performs one read from the socket, using `buffer` as scratch space. Returns the number of bytes read.
    /// EOF is an error.
    pub(crate) fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max_len = self.prepare_read().min(buffer.len());
        match self.stream.read(&mut buffer[..max_len]) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(n) => {
                self.input.extend_from_slice(&buffer[..n]);
                self.has_received = true;
                Ok(n)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(0),
            Err(error) => Err(explain_tls_error(error)),
        }
    }

    /// Returns the next line of the node handshake, or `None` if it is incomplete.
    pub(crate) fn take_line(&mut self) -> io::Result<Option<String>> {
        let Some(end) = self.input.iter().position(|byte| *byte == b'\n') else {
            let too_long = self.input.len() > LINE_MAX;
            return if too_long { Err(io::Error::other("the handshake line is too long")) } else { Ok(None) };
        };
        let line = self.input.split_to(end + 1);
        Ok(Some(String::from_utf8_lossy(&line[..end]).into_owned()))
    }

    /// Processes one line of the node handshake. `secret` is the acceptor's secret, or `None` if this node
    /// does not know it.
    pub(crate) fn advance_handshake(
        &mut self,
        line: &str,
        my_id: &str,
        secret: Option<&str>,
    ) -> io::Result<()> {
        let tokens: Vec<&str> = line.split(' ').collect();
        if self.state == ConnState::AwaitingHello {
            check_greeting(tokens[0])?;
        }
        let auth_error =
            || io::Error::other("authentication failed: the peer does not belong to this cluster");
        let cluster_secret = secret.ok_or_else(auth_error)?;
        match (&self.state, &tokens[..]) {
            (ConnState::AwaitingHello, [_, node_id, nonce, port]) if !self.dialed => {
                self.listen_address = self.announced_address(port);
                let dialer = Hello { node_id, nonce };
                let acceptor = Hello { node_id: my_id, nonce: &self.nonce };
                let my_tag = auth_tag(cluster_secret, "accept", dialer, acceptor);
                let expected_tag = auth_tag(cluster_secret, "dial", dialer, acceptor);
                let reply = format!("{} {my_id} {} {my_tag}\n", greeting(), self.nonce);
                self.output.push_copy(reply.as_bytes());
                self.node_id = (*node_id).into();
                self.process_id = ProcessId::from_nonce(nonce);
                self.state = ConnState::AwaitingAuthTag(expected_tag);
            }
            (ConnState::AwaitingHello, [_, node_id, nonce, their_tag]) if self.dialed => {
                let dialer = Hello { node_id: my_id, nonce: &self.nonce };
                let acceptor = Hello { node_id, nonce };
                if !tags_match(their_tag, &auth_tag(cluster_secret, "accept", dialer, acceptor)) {
                    return Err(auth_error());
                }
                if **node_id != *self.node_id {
                    self.unexpected_node = Some((*node_id).into());
                    return Err(io::Error::other("a different node of this cluster is at this address"));
                }
                let my_tag = auth_tag(cluster_secret, "dial", dialer, acceptor);
                // The auth tag must precede the frames that are already queued.
                self.output.push_front(format!("{my_tag}\n").into_bytes());
                self.process_id = ProcessId::from_nonce(nonce);
                self.state = ConnState::Open;
            }
            (ConnState::AwaitingAuthTag(expected_tag), [their_tag])
                if tags_match(expected_tag, their_tag) =>
            {
                self.state = ConnState::Open
            }
            _ => return Err(auth_error()),
        }
        Ok(())
    }

    /// Returns the type of the incomplete frame, if that frame has grown since the last call.
    pub(crate) fn take_partial_progress(&mut self) -> Option<u8> {
        let has_received = std::mem::take(&mut self.has_received);
        self.input.get(4).copied().filter(|_| has_received)
    }

    /// Returns the type and payload of the next frame, or `None` if it is incomplete.
    pub(crate) fn take_frame(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        let Some(length) = self.next_frame_length() else { return Ok(None) };
        if length == 0 || length > MAX_MESSAGE_BYTES {
            return Err(io::Error::other("invalid frame length"));
        }
        let total_len = 4 + length;
        if self.input.len() < total_len {
            return Ok(None);
        }
        // The payloads of a decoded message keep its frame alive, unless they are small enough to be copied.
        let mut frame = if length >= LARGE_FRAME_BYTES && self.input.len() == total_len {
            let heap_bytes = size_class(self.input.capacity());
            BufferMemory::share(std::mem::take(&mut self.input), heap_bytes)
        } else if length >= ZERO_COPY_MIN_BYTES {
            BufferMemory::share(self.input.split_to(total_len), total_len)
        } else {
            self.input.split_to(total_len).freeze()
        };
        let kind = frame[4];
        frame.advance(5);
        Ok(Some((kind, frame)))
    }
}

/// Replaces a TLS error with an explanation for the operator.
fn explain_tls_error(error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::InvalidData { io::Error::other(describe_error(&error)) } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::cluster::blocking::{DialParams, connect_authenticated};
    use std::io::{BufRead, BufReader, Write};

    /// Reads from a connection whose peer has sent a few bytes and closed it.
    fn read_after_close(prepare: fn(&mut NodeConn)) -> io::Result<bool> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        std::net::TcpStream::connect(listener.local_addr()?)?.write_all(b"data")?;
        let mut conn = NodeConn::accepted(TcpStream::from_std(listener.accept()?.0));
        prepare(&mut conn);
        conn.read(&mut [0; 64])
    }

    #[test]
    fn short_read_ends_reading_unless_a_close_was_reported() {
        assert!(read_after_close(|_| {}).is_ok_and(|more| !more));
        let closed = read_after_close(NodeConn::mark_read_closed);
        assert!(closed.is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof));
    }

    #[test]
    fn both_dialers_accept_only_the_whole_tag_of_the_expected_node() {
        let good = ("b", "secret", 64);
        for case in [good, ("b", "other", 64), ("b", "secret", 63), ("b", "secret", 0), ("c", "secret", 64)] {
            let (node_id, secret, tag_len) = case;
            let reply_to = |nonce: &str| {
                let (dialer, acceptor) = (Hello { node_id: "a", nonce }, Hello { node_id, nonce: "n" });
                let tag = auth_tag(secret, "accept", dialer, acceptor);
                format!("{} {node_id} n {}", greeting(), &tag[..tag_len])
            };
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let (address, cluster_secret) = (listener.local_addr().unwrap(), "secret".to_owned());
            let params =
                DialParams { my_id: "a".into(), node_id: "b".into(), address, cluster_secret, tls: None };
            let blocking =
                std::thread::spawn(move || connect_authenticated(&params, Duration::from_secs(600)).is_ok());
            let mut stream = listener.accept().unwrap().0;
            let hello = BufReader::new(&stream).lines().next().unwrap().unwrap();
            writeln!(stream, "{}", reply_to(hello.split(' ').nth(2).unwrap())).unwrap();

            let plaintext = ClusterTls { context: None, required: false };
            let mut conn = NodeConn::dial(address, None, "b".into(), &plaintext).unwrap();
            conn.state = ConnState::AwaitingHello;
            let is_accepted = conn.advance_handshake(&reply_to(&conn.nonce), "a", Some("secret")).is_ok();
            assert_eq!([is_accepted, blocking.join().unwrap()], [case == good; 2], "{case:?}");
        }
    }
}
