//! Copies bytes between a client and the leader. A request and its reply each take one `recv` and one `send`
//! through a buffer that all connections share. If the receiver does not accept all bytes at once, the
//! connection saves the rest in a buffer of its own. Reading in that direction resumes only after those bytes
//! have been sent.

use crate::net::connection::Stream;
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
    /// Bytes that the sink has not accepted yet. Never larger than the shared buffer.
    unsent: Vec<u8>,
}

impl Flow {
    /// Sends the unsent bytes, and then forwards one read. Returns the number of bytes read.
    fn pump(&mut self, source: &mut Socket, sink: &mut Socket, buffer: &mut [u8]) -> usize {
        if !self.unsent.is_empty() {
            match sink.send(&self.unsent) {
                Some(sent) if sent < self.unsent.len() => drop(self.unsent.drain(..sent)),
                Some(_) => self.unsent = Vec::new(),
                None => self.abort(),
            }
        }
        let received = if self.can_read(source) { self.forward(source, sink, buffer) } else { 0 };
        if self.state == FlowState::Ending && self.unsent.is_empty() {
            self.state = FlowState::Ended;
            if let Stream::Tls(tls) = &mut sink.stream {
                tls.close();
            }
            let _already_closed = sink.stream.tcp().map(|tcp| tcp.shutdown(Shutdown::Write));
        }
        received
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
        *self = Flow { state: FlowState::Ended, unsent: Vec::new() };
    }
}

/// The bytes that one call of [`Pipe::pump`] has read.
pub(super) struct Traffic {
    pub request_bytes: usize,
    pub reply_bytes: usize,
}

/// A client's connection to the leader.
pub(super) struct Pipe {
    pub leader: Socket,
    requests: Flow,
    replies: Flow,
}

impl Pipe {
    pub(super) fn new(leader: Socket) -> Pipe {
        Pipe { leader, requests: Flow::default(), replies: Flow::default() }
    }

    /// Forwards at most one buffer in each direction.
    pub(super) fn pump(&mut self, client: &mut Socket, buffer: &mut [u8]) -> Traffic {
        Traffic {
            request_bytes: self.requests.pump(client, &mut self.leader, buffer),
            reply_bytes: self.replies.pump(&mut self.leader, client, buffer),
        }
    }

    /// Returns true if [`Pipe::pump`] can make progress without a new event.
    pub(super) fn has_work(&self, client: &Socket) -> bool {
        self.requests.can_read(client) || self.replies.can_read(&self.leader)
    }

    /// Returns true once no reply can follow. EOF from the client does not finish the pipe, because a client
    /// may half-close its connection and still expect replies.
    pub(super) fn is_finished(&self) -> bool {
        self.replies.state == FlowState::Ended
    }

    /// Stops forwarding requests, without notice to the leader.
    pub(super) fn discard_requests(&mut self) {
        self.requests.abort();
    }

    /// Half-closes the connection to the leader. The leader then replies to the requests it has received, and
    /// closes the connection.
    pub(super) fn end_requests(&mut self) {
        if self.requests.state == FlowState::Open {
            self.requests.state = FlowState::Ending;
        }
    }
}
