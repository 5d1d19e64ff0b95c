//! Copies bytes between a client and the leader. A request and its reply each take one `recv` and one `send`
//! through a buffer that all connections share. If the receiver does not accept all bytes at once, the
//! connection saves the rest in a buffer of its own. Reading in that direction resumes only after those bytes
//! have been sent.

use super::origin::ClientOrigin;
use super::trailer::{Trailer, reply_len};
use super::{BUFFER_BYTES, Forwarded, Link, Peer, Readiness, Transfer};
use crate::server::ha::sessions::PendingBytes;
use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::io::ErrorKind;

/// A link and its read readiness. A spurious event only causes a read that would block.
pub(super) struct Socket<L> {
    pub link: L,
    is_readable: bool,
    /// True if an event has reported EOF or an error. That event is not repeated, so a short read must not
    /// clear `is_readable`.
    is_read_closed: bool,
}

impl<L: Link> Socket<L> {
    pub(super) fn new(link: L) -> Socket<L> {
        Socket { link, is_readable: true, is_read_closed: false }
    }

    pub(super) fn on_event(&mut self, readiness: Readiness) {
        self.is_read_closed |= readiness == Readiness::Closed;
        self.is_readable |= readiness == Readiness::Readable || self.is_read_closed;
    }

    /// A short read means that the socket is drained. Clearing the flag then saves a read that would only
    /// return `WouldBlock`.
    fn on_read(&mut self, len: usize) {
        self.is_readable = len == BUFFER_BYTES || self.is_read_closed || self.link.may_have_more();
    }

    /// Reads once. Returns an empty slice if no bytes are available, and `None` at EOF or after an error.
    fn receive<'a>(&mut self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        match self.link.read(buffer) {
            Ok(0) => None,
            Ok(n) => {
                self.on_read(n);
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
    pub(super) fn send(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut sent = 0;
        while sent < bytes.len() {
            match self.link.write(&bytes[sent..]) {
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
    fn pump(
        &mut self,
        source: &mut Socket<impl Link>,
        sink: &mut Socket<impl Link>,
        buffer: &mut [u8],
    ) -> usize {
        self.flush(sink);
        let received = if self.can_read(source) { self.forward(source, sink, buffer) } else { 0 };
        self.maybe_end(sink);
        received
    }

    fn flush(&mut self, sink: &mut Socket<impl Link>) {
        if !self.unsent.is_empty() {
            match sink.send(&self.unsent) {
                Some(sent) if sent < self.unsent.len() => self.unsent.advance(sent),
                Some(_) => self.unsent = BytesMut::new(),
                None => self.abort(),
            }
        }
    }

    fn maybe_end(&mut self, sink: &mut Socket<impl Link>) {
        if self.state == FlowState::Ending && self.unsent.is_empty() {
            self.state = FlowState::Ended;
            sink.link.end_writes();
        }
    }

    fn forward(
        &mut self,
        source: &mut Socket<impl Link>,
        sink: &mut Socket<impl Link>,
        buffer: &mut [u8],
    ) -> usize {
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

    fn can_read(&self, source: &Socket<impl Link>) -> bool {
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

/// Names one of the flows of a pipe.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Requests,
    Replies,
}

/// The state of a session after its bytes have been copied.
pub(super) enum PipeState {
    /// Only a new event allows progress.
    Idle,
    HasWork,
    /// No reply can follow. EOF from the client does not finish the pipe, because a client may half-close its
    /// connection and still expect replies.
    Finished,
    /// The connection can be dropped without losing a reply.
    Closed,
    /// The leader has returned the session. The client has not received `output` yet.
    Returned {
        trailer: Trailer,
        output: Vec<u8>,
    },
}

/// A client's connection to the leader.
pub(super) struct Pipe<L> {
    pub leader: Socket<L>,
    requests: Flow,
    replies: Flow,
    /// The leader's bytes from the possible start of its trailer on.
    tail: Vec<u8>,
    /// Replies are read only while fewer bytes than this wait for the client.
    backlog_max: usize,
    has_leader_closed: bool,
}

impl<L: Link> Pipe<L> {
    pub(super) fn new(leader: Socket<L>, pending: PendingBytes) -> Pipe<L> {
        let (requests, replies) = (Flow::new(pending.input), Flow::new(pending.output));
        Pipe { leader, requests, replies, tail: Vec::new(), backlog_max: 1, has_leader_closed: false }
    }

    /// Forwards at most one buffer in each direction.
    pub(super) fn pump(&mut self, client: &mut Socket<L>, buffer: &mut [u8], marker: &str) -> Traffic {
        let request_bytes = self.requests.pump(client, &mut self.leader, buffer);
        let reply_bytes = if self.requests.state == FlowState::Open {
            self.replies.pump(&mut self.leader, client, buffer)
        } else {
            self.pump_last_replies(client, buffer, marker)
        };
        Traffic { request_bytes, reply_bytes }
    }

    /// Returns the links of a flow if its next read can be part of a batch.
    pub(super) fn transfer<'a>(&'a self, client: &'a Socket<L>, of: Direction) -> Option<Transfer<'a, L>> {
        let (flow, source, sink) = match of {
            Direction::Requests => (&self.requests, client, &self.leader),
            Direction::Replies => (&self.replies, &self.leader, client),
        };
        let is_plain = self.requests.state == FlowState::Open && !source.link.is_tls() && !sink.link.is_tls();
        (is_plain && flow.can_read(source)).then_some(Transfer { source: &source.link, sink: &sink.link })
    }

    /// Completes a [`Pipe::transfer`]. The next [`Pipe::pump`] repeats what has failed, and so finds the
    /// cause.
    pub(super) fn on_forwarded(&mut self, client: &mut Socket<L>, of: Direction, result: &Forwarded<'_>) {
        let (flow, source) = match of {
            Direction::Requests => (&mut self.requests, client),
            Direction::Replies => (&mut self.replies, &mut self.leader),
        };
        if !result.received.is_empty() {
            source.on_read(result.received.len());
            flow.unsent.extend_from_slice(&result.received[result.sent..]);
        }
    }

    /// Forwards replies after the half-close, when a trailer may follow them.
    #[cold]
    fn pump_last_replies(&mut self, client: &mut Socket<L>, buffer: &mut [u8], marker: &str) -> usize {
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
        is_open && self.leader.is_readable && !self.is_waiting_for_client()
    }

    /// Returns true if no more replies are read until the client has taken some.
    pub(super) fn is_waiting_for_client(&self) -> bool {
        self.replies.unsent.len() >= self.backlog_max
    }

    /// Must be called after each [`Pipe::pump`].
    pub(super) fn state(&mut self, client: &Socket<L>, marker: &str) -> PipeState {
        if self.has_leader_closed
            && self.replies.state == FlowState::Open
            && let Some(trailer) = Trailer::decode(&self.tail, marker)
        {
            return PipeState::Returned { trailer, output: self.take_replies() };
        }
        if self.has_leader_closed || self.replies.state != FlowState::Open {
            PipeState::Finished
        } else if self.requests.can_read(client) || self.can_read_replies() {
            PipeState::HasWork
        } else {
            PipeState::Idle
        }
    }

    /// Half-closes the connection to the leader. A leader that has paused for a handover then returns the
    /// session. Any other leader replies to the requests that it has received, and closes the connection.
    pub(super) fn end_requests(&mut self, backlog_max: usize) {
        if self.requests.state == FlowState::Open {
            self.requests.state = FlowState::Ending;
        }
        // A slow reader should not delay its trailer.
        self.backlog_max = backlog_max;
    }

    /// Removes the replies that the client has not taken yet.
    pub(super) fn take_replies(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.replies.unsent).into()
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
        link: &mut Socket<impl Link>,
        buffer: &mut [u8],
        origin: &mut ClientOrigin,
        input_max: usize,
    ) -> PipeState {
        if self.is_collecting() && link.is_readable {
            match link.receive(buffer) {
                Some(bytes) => self.input.extend_from_slice(bytes),
                None => self.push_trailer(origin),
            }
        }
        self.replies.flush(link);
        self.replies.maybe_end(link);
        if self.replies.state == FlowState::Ended {
            PipeState::Closed
        } else if self.input.len() > input_max {
            PipeState::Finished
        } else if self.is_collecting() && link.is_readable {
            PipeState::HasWork
        } else {
            PipeState::Idle
        }
    }

    fn push_trailer(&mut self, origin: &mut ClientOrigin) {
        let session = origin.session.take().expect("a parked link has a session");
        let trailer =
            Trailer { session, is_awaited: origin.is_awaited, input: std::mem::take(&mut self.input) };
        self.replies.unsent.extend_from_slice(&trailer.encode(&origin.marker));
        self.replies.state = FlowState::Ending;
    }

    /// Returns true until the follower has requested the session. Until then, this node can resume it.
    pub(super) fn is_collecting(&self) -> bool {
        self.replies.state == FlowState::Open
    }

    pub(super) fn take_pending(&mut self) -> PendingBytes {
        let output = std::mem::take(&mut self.replies.unsent).into();
        PendingBytes { input: std::mem::take(&mut self.input), output }
    }
}

/// A lingering close: sends the last replies and EOF, and discards input until the peer closes too. If a
/// closed socket has or receives input, the kernel resets it and drops the replies that it has not delivered.
pub(super) struct Closing {
    replies: Flow,
    /// The replies that follow those in `replies`. Large values are shared with the keyspace.
    queued: VecDeque<Bytes>,
    peer: Peer,
    has_peer_closed: bool,
    /// The result of the last [`Closing::poll_progress`].
    undelivered: Option<usize>,
}

impl Closing {
    pub(super) fn new(replies: impl Into<VecDeque<Bytes>>, peer: Peer) -> Closing {
        Closing {
            replies: Flow::default(),
            queued: replies.into(),
            peer,
            has_peer_closed: false,
            undelivered: None,
        }
    }

    /// Drops up to `len` bytes from the start of the replies.
    pub(super) fn skip(&mut self, len: usize) {
        take_bytes(&mut self.queued, len, |_| {});
    }

    /// Sends at most one buffer. Returns true if more can be sent at once.
    fn send(&mut self, socket: &mut Socket<impl Link>, buffer_len: usize) -> bool {
        if self.replies.state == FlowState::Open && self.replies.unsent.is_empty() {
            take_bytes(&mut self.queued, buffer_len, |part| self.replies.unsent.extend_from_slice(part));
            if self.queued.is_empty() {
                self.replies.state = FlowState::Ending;
            }
        }
        self.replies.flush(socket);
        self.replies.state == FlowState::Open && self.replies.unsent.is_empty()
    }

    pub(super) fn pump(&mut self, socket: &mut Socket<impl Link>, buffer: &mut [u8]) -> PipeState {
        if !self.has_peer_closed && socket.is_readable {
            self.has_peer_closed = socket.receive(buffer).is_none();
        }
        if self.send(socket, buffer.len()) {
            return PipeState::HasWork;
        }
        // EOF would leave a follower that has closed first in `TIME_WAIT`, and it has one connection for each
        // of its clients. It would run out of ports at 470 connections per second.
        if self.has_peer_closed && self.peer == Peer::Follower && self.replies.state == FlowState::Ending {
            if !self.replies.unsent.is_empty() || socket.link.undelivered_bytes() > 0 {
                return PipeState::Idle;
            }
            socket.link.reset_on_drop();
            return PipeState::Closed;
        }
        self.replies.maybe_end(socket);
        match self.has_peer_closed {
            true if self.replies.state == FlowState::Ended => PipeState::Closed,
            false if socket.is_readable => PipeState::HasWork,
            _ => PipeState::Idle,
        }
    }

    /// Returns the number of bytes that the peer does not have yet, if that has changed since the last call.
    pub(super) fn poll_progress(&mut self, socket: &Socket<impl Link>) -> Option<usize> {
        if self.undelivered == Some(0) {
            return None;
        }
        let queued: usize = self.queued.iter().map(Bytes::len).sum();
        let undelivered = queued + self.replies.unsent.len() + socket.link.undelivered_bytes();
        (self.undelivered.replace(undelivered) != Some(undelivered)).then_some(undelivered)
    }
}

/// Removes up to `len` bytes from the front of `queue`, and passes them to `visit`.
fn take_bytes(queue: &mut VecDeque<Bytes>, mut len: usize, mut visit: impl FnMut(&[u8])) {
    while let Some(first) = queue.front_mut().filter(|_| len > 0) {
        let part = first.split_to(len.min(first.len()));
        len -= part.len();
        visit(&part);
        queue.pop_front_if(|first| first.is_empty());
    }
}
