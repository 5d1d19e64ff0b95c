//! TCP for the service port, with the behavior of Linux that decides whether a close loses bytes: limited
//! buffers, half-close, and a reset when a closed socket has or receives input.

use aikv::testing::relay::{Link, Readiness};
use aikv_sys::util::rng::Rng;
use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::rc::Rc;

/// The size of each send and receive buffer.
const BUFFER_BYTES: usize = 4096;

/// The packet that follows the data of a socket.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Ending {
    #[default]
    Open,
    Eof,
    Reset,
}

/// The kernel's state of one socket.
#[derive(Default)]
struct Socket {
    unsent: VecDeque<u8>,
    received: VecDeque<u8>,
    sends: Ending,
    has_received_eof: bool,
    is_broken: bool,
    is_dropped: bool,
    resets_on_drop: bool,
    has_event: bool,
    /// When the next packet of this socket arrives.
    next_packet_at: u64,
}

impl Socket {
    fn send_reset(&mut self) {
        self.unsent.clear();
        self.sends = Ending::Reset;
    }

    fn has_packet_for(&self, peer: &Socket) -> bool {
        let has_eof = self.sends == Ending::Eof && !peer.has_received_eof;
        !self.is_broken && (!self.unsent.is_empty() || has_eof || self.sends == Ending::Reset)
    }

    fn send_packet(&mut self, peer: &mut Socket, max_bytes: usize) {
        if self.sends == Ending::Reset {
            peer.unsent.clear();
            (self.is_broken, peer.is_broken, peer.has_event) = (true, true, true);
        } else if peer.is_dropped && !self.unsent.is_empty() {
            peer.send_reset();
        } else {
            let len = self.unsent.len().min(BUFFER_BYTES - peer.received.len()).min(max_bytes);
            peer.received.extend(self.unsent.drain(..len));
            let ends = self.unsent.is_empty() && self.sends == Ending::Eof;
            peer.has_received_eof |= ends;
            peer.has_event |= len > 0 || ends;
            self.has_event |= len > 0;
        }
    }
}

/// The two sockets of a connection.
type Ends = Rc<RefCell<[Socket; 2]>>;

/// Refers to one end of a connection, without keeping it open.
#[derive(Clone)]
pub struct SocketRef {
    ends: Ends,
    side: usize,
}

impl SocketRef {
    fn get(&self) -> RefMut<'_, Socket> {
        RefMut::map(self.ends.borrow_mut(), |ends| &mut ends[self.side])
    }

    /// Like an edge-triggered poll, reports each change only once.
    pub fn take_event(&self) -> Option<Readiness> {
        let mut socket = self.get();
        std::mem::take(&mut socket.has_event).then(|| match socket.received.is_empty() {
            _ if socket.has_received_eof || socket.is_broken => Readiness::Closed,
            true => Readiness::NoInput,
            false => Readiness::Readable,
        })
    }
}

/// An open socket.
pub struct TcpLink(SocketRef);

impl TcpLink {
    /// Starts to watch the socket. The first event reports its current state.
    pub fn watch(&self) -> SocketRef {
        self.0.get().has_event = true;
        self.0.clone()
    }

    pub fn is(&self, other: &SocketRef) -> bool {
        Rc::ptr_eq(&self.0.ends, &other.ends) && self.0.side == other.side
    }

    pub fn take_event(&self) -> Option<Readiness> {
        self.0.take_event()
    }
}

impl Link for TcpLink {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut socket = self.0.get();
        let len = socket.received.len().min(buffer.len());
        match len {
            0 if socket.has_received_eof => Ok(0),
            0 if socket.is_broken => Err(ErrorKind::ConnectionReset.into()),
            0 => Err(ErrorKind::WouldBlock.into()),
            _ => io::Read::read_exact(&mut socket.received, &mut buffer[..len]).map(|()| len),
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut socket = self.0.get();
        match bytes.len().min(BUFFER_BYTES - socket.unsent.len()) {
            _ if socket.is_broken || socket.sends != Ending::Open => Err(ErrorKind::BrokenPipe.into()),
            0 => Err(ErrorKind::WouldBlock.into()),
            len => {
                socket.unsent.extend(&bytes[..len]);
                Ok(len)
            }
        }
    }

    fn end_writes(&mut self) {
        self.0.get().sends = Ending::Eof;
    }

    fn reset_on_drop(&mut self) {
        self.0.get().resets_on_drop = true;
    }

    fn has_peer_closed(&self) -> bool {
        let socket = self.0.get();
        socket.has_received_eof || socket.is_broken
    }

    fn undelivered_bytes(&self) -> usize {
        self.0.get().unsent.len()
    }

    fn fd(&self) -> i32 {
        -1
    }
}

impl Drop for TcpLink {
    fn drop(&mut self) {
        let mut socket = self.0.get();
        (socket.is_dropped, socket.sends) = (true, Ending::Eof);
        if socket.resets_on_drop || !socket.received.is_empty() {
            socket.send_reset();
        }
    }
}

/// All connections. Clones refer to the same ones.
#[derive(Clone, Default)]
pub struct Tcp(Rc<RefCell<Vec<Ends>>>);

impl Tcp {
    /// Returns the two ends of a new connection.
    pub fn connect(&self) -> [TcpLink; 2] {
        let ends = Rc::default();
        self.0.borrow_mut().push(Rc::clone(&ends));
        [0, 1].map(|side| TcpLink(SocketRef { ends: Rc::clone(&ends), side }))
    }

    /// Delivers the packets that are due. One in a hundred delays the next by up to `max_delay_us`.
    pub fn transmit(&self, now: u64, rng: &mut Rng, max_delay_us: u64) {
        let mut send = |from: &mut Socket, to: &mut Socket| {
            if now >= from.next_packet_at && from.has_packet_for(to) {
                from.send_packet(to, 1 + rng.below(2 * BUFFER_BYTES as u64) as usize);
                from.next_packet_at = now + if rng.below(100) == 0 { rng.below(max_delay_us + 1) } else { 0 };
            }
        };
        self.0.borrow_mut().retain(|ends| {
            let [a, b] = &mut *ends.borrow_mut();
            send(a, b);
            send(b, a);
            !(a.is_dropped && b.is_dropped)
        });
    }
}
