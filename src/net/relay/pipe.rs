//! Copies bytes between a client and the leader. A request and its reply each take one `recv` and one `send`
//! through a buffer that all connections share. If the receiver does not accept all bytes at once, the
//! connection saves the rest in a buffer of its own. Reading in that direction resumes only after those bytes
//! have been sent.

use super::ClientOrigin;
use super::trailer::{Trailer, reply_len};
use crate::net::connection::Stream;
use crate::server::cluster::sessions::{MOVED_BYTES_MAX, PendingBytes};
use bytes::{Buf, Bytes, BytesMut};
use mio::event::Event;
use std::io::ErrorKind;
use std::net::Shutdown;

/// A stream and its read readiness. A spurious event only causes a read that would block.
pub(super) struct Socket {
    pub stream: Stream,
    is_readable: bool,
    /// True if an event has reported EOF or an error. That event is not repeated, so a short read must not
    /// clear `is_readable`.
    is_read_closed: bool,
}

impl Socket {
    pub(super) fn new(stream: Stream) -> Socket {
        Socket { stream, is_readable: true, is_read_closed: false }
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        self.is_read_closed |= event.is_read_closed() || event.is_error();
        self.is_readable |= event.is_readable() || self.is_read_closed;
    }

    /// Reads once. Returns an empty slice if no bytes are available, and `None` at EOF or after an error.
    fn receive<'a>(&mut self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        match self.stream.read(buffer) {
            Ok(0) => None,
            Ok(n) => {
                // A short read means that the socket is drained. Clearing the flag then saves a read that
                // would only return `WouldBlock`.
                self.is_readable = n == buffer.len() || self.is_read_closed || self.stream.may_have_more();
                Some(&buffer[..n])
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.is_readable = false;
                Some(&[])
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Some(&[]),
            Err(_) => None,
        }
    }

    /// Writes as much as the socket accepts, and returns that length. Returns `None` after an error.
    fn send(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut sent = 0;
        while sent < bytes.len() {
            match self.stream.write(&bytes[sent..]) {
                Ok(0) => return None,
                Ok(n) => sent += n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
        Some(sent)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum FlowState {
    #[default]
    Open,
    /// Nothing more is read. The sink gets the unsent bytes and then EOF.
    Ending,
    Ended,
}

/// One direction of a pipe. Bytes are read from the source socket and written to the sink socket.
#[derive(Default)]
struct Flow {
    state: FlowState,
    /// Bytes that the sink has not accepted yet. Larger than the shared buffer only if the session moves.
    unsent: BytesMut,
}

impl Flow {
    fn new(unsent: Vec<u8>) -> Flow {
        Flow { state: FlowState::Open, unsent: Bytes::from(unsent).into() }
    }

    /// Sends the unsent bytes, and then forwards one read. Returns the number of bytes read.
    fn pump(&mut self, source: &mut Socket, sink: &mut Socket, buffer: &mut [u8]) -> usize {
        self.flush(sink);
        let received = if self.can_read(source) { self.forward(source, sink, buffer) } else { 0 };
        self.maybe_end(sink);
        received
    }

    fn flush(&mut self, sink: &mut Socket) {
        if !self.unsent.is_empty() {
            match sink.send(&self.unsent) {
                Some(sent) if sent < self.unsent.len() => self.unsent.advance(sent),
                Some(_) => self.unsent = BytesMut::new(),
                None => self.abort(),
            }
        }
    }

    fn maybe_end(&mut self, sink: &mut Socket) {
        if self.state == FlowState::Ending && self.unsent.is_empty() {
            self.state = FlowState::Ended;
            if let Stream::Tls(tls) = &mut sink.stream {
                tls.close();
            }
            let _already_closed = sink.stream.tcp().map(|tcp| tcp.shutdown(Shutdown::Write));
        }
    }

    fn forward(&mut self, source: &mut Socket, sink: &mut Socket, buffer: &mut [u8]) -> usize {
        let Some(bytes) = source.receive(buffer) else {
            self.state = FlowState::Ending;
            return 0;
        };
        match sink.send(bytes) {
            Some(sent) => self.unsent.extend_from_slice(&bytes[sent..]),
            None => self.abort(),
        }
        bytes.len()
    }

    fn can_read(&self, source: &Socket) -> bool {
        self.state == FlowState::Open && source.is_readable && self.unsent.is_empty()
    }

    fn abort(&mut self) {
        *self = Flow { state: FlowState::Ended, unsent: BytesMut::new() };
    }
}

/// The bytes that one call of [`Pipe::pump`] has read.
pub(super) struct Traffic {
    pub request_bytes: usize,
    pub reply_bytes: usize,
}

/// The state of a [`Pipe`] after a call of [`Pipe::pump`].
pub(super) enum PipeState {
    /// Only a new event allows progress.
    Idle,
    HasWork,
    /// No reply can follow. EOF from the client does not finish the pipe, because a client may half-close its
    /// connection and still expect replies.
    Finished,
    /// The leader has returned the session.
    Returned {
        session: String,
        pending: PendingBytes,
    },
}

/// A client's connection to the leader.
pub(super) struct Pipe {
    pub leader: Socket,
    requests: Flow,
    replies: Flow,
    /// The leader's bytes from the possible start of its trailer on.
    tail: Vec<u8>,
    /// Replies are read only while fewer bytes than this wait for the client.
    backlog_max: usize,
    has_leader_closed: bool,
}

impl Pipe {
    pub(super) fn new(leader: Socket, pending: PendingBytes) -> Pipe {
        let (requests, replies) = (Flow::new(pending.input), Flow::new(pending.output));
        Pipe { leader, requests, replies, tail: Vec::new(), backlog_max: 1, has_leader_closed: false }
    }

    /// Forwards at most one buffer in each direction.
    pub(super) fn pump(&mut self, client: &mut Socket, buffer: &mut [u8], marker: &str) -> Traffic {
        let request_bytes = self.requests.pump(client, &mut self.leader, buffer);
        let reply_bytes = if self.requests.state == FlowState::Open {
            self.replies.pump(&mut self.leader, client, buffer)
        } else {
            self.pump_last_replies(client, buffer, marker)
        };
        Traffic { request_bytes, reply_bytes }
    }

    /// Forwards replies after the half-close, when a trailer may follow them.
    #[cold]
    fn pump_last_replies(&mut self, client: &mut Socket, buffer: &mut [u8], marker: &str) -> usize {
        self.replies.flush(client);
        let received = if self.can_read_replies() { self.leader.receive(buffer) } else { Some(&[][..]) };
        self.has_leader_closed |= received.is_none();
        let bytes = received.unwrap_or_default();
        self.tail.extend_from_slice(bytes);
        let len = reply_len(&self.tail, marker);
        self.replies.unsent.extend_from_slice(&self.tail[..len]);
        self.tail.drain(..len);
        self.replies.flush(client);
        bytes.len()
    }

    fn can_read_replies(&self) -> bool {
        let is_open = self.replies.state == FlowState::Open && !self.has_leader_closed;
        is_open && self.leader.is_readable && self.replies.unsent.len() < self.backlog_max
    }

    /// Must be called after each [`Pipe::pump`].
    pub(super) fn state(&mut self, client: &mut Socket, marker: &str) -> PipeState {
        if self.has_leader_closed && self.replies.state == FlowState::Open {
            if let Some(Trailer { session, input }) = Trailer::decode(&self.tail, marker) {
                let output = std::mem::take(&mut self.replies.unsent).into();
                return PipeState::Returned { session, pending: PendingBytes { input, output } };
            }
            self.replies.state = FlowState::Ending;
        }
        self.replies.maybe_end(client);
        if self.replies.state == FlowState::Ended {
            PipeState::Finished
        } else if self.requests.can_read(client) || self.can_read_replies() {
            PipeState::HasWork
        } else {
            PipeState::Idle
        }
    }

    /// Half-closes the connection to the leader. A leader that has paused for a handover then returns the
    /// session. Any other leader replies to the requests that it has received, and closes the connection.
    pub(super) fn end_requests(&mut self) {
        if self.requests.state == FlowState::Open {
            self.requests.state = FlowState::Ending;
        }
        // A slow reader must not delay its trailer. This node holds no more than the leader did.
        self.backlog_max = MOVED_BYTES_MAX;
    }
}

/// On the old leader, the connection from a follower whose client's session has left the main thread.
pub(super) struct ParkedLink {
    replies: Flow,
    input: Vec<u8>,
}

impl ParkedLink {
    pub(super) fn new(pending: PendingBytes) -> ParkedLink {
        ParkedLink { replies: Flow::new(pending.output), input: pending.input }
    }

    /// Sends replies, and collects the requests that are still arriving. Responds to EOF with the trailer.
    pub(super) fn pump(
        &mut self,
        link: &mut Socket,
        buffer: &mut [u8],
        origin: &mut ClientOrigin,
    ) -> PipeState {
        if self.is_collecting() && link.is_readable {
            match link.receive(buffer) {
                Some(bytes) => self.input.extend_from_slice(bytes),
                None => self.push_trailer(origin),
            }
        }
        self.replies.flush(link);
        self.replies.maybe_end(link);
        if self.replies.state == FlowState::Ended || self.input.len() > MOVED_BYTES_MAX {
            PipeState::Finished
        } else if self.is_collecting() && link.is_readable {
            PipeState::HasWork
        } else {
            PipeState::Idle
        }
    }

    fn push_trailer(&mut self, origin: &mut ClientOrigin) {
        let session = origin.session.take().expect("a parked link has a session");
        let marker = origin.marker.as_ref().expect("only a follower with a marker gets its sessions back");
        let trailer = Trailer { session, input: std::mem::take(&mut self.input) };
        self.replies.unsent.extend_from_slice(&trailer.encode(marker));
        self.replies.state = FlowState::Ending;
    }

    /// Returns true until the follower has asked for the session. Until then, this node can resume it.
    pub(super) fn is_collecting(&self) -> bool {
        self.replies.state == FlowState::Open
    }

    pub(super) fn into_pending(self) -> PendingBytes {
        PendingBytes { input: self.input, output: self.replies.unsent.into() }
    }
}
