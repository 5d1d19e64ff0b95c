//! TCP with the behavior of Linux that decides whether a close loses bytes: limited buffers, half-close, and
//! a reset when a closed socket has or receives input. Events are edge-triggered, and a socket can have
//! [`Faults`].

use aikv::testing::net::{Event, PeerState};
use aikv::testing::relay::{Link, Readiness};
use aikv_sys::util::rng::Rng;
use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::rc::Rc;

/// The default size of each send and receive buffer.
const BUFFER_BYTES: usize = 4096;

/// The packet that follows the data of a socket.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Ending {
    #[default]
    Open,
    Eof,
    Reset,
}

/// Makes some of a socket's calls fail, or transfer fewer bytes than they could.
pub struct Faults {
    pub rng: Rng,
    /// Also injects errors after which the connection may be closed.
    pub are_fatal: bool,
}

impl Faults {
    pub fn fatal_error(&mut self) -> io::Result<()> {
        if self.are_fatal && self.rng.below(20) == 0 { Err(ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }
}

/// The kernel's state of one socket.
#[derive(Default)]
struct Socket {
    buffer_bytes: usize,
    faults: Option<Faults>,
    unsent: VecDeque<u8>,
    received: VecDeque<u8>,
    sends: Ending,
    has_received_eof: bool,
    is_broken: bool,
    is_dropped: bool,
    resets_on_drop: bool,
    /// A firewall drops all packets of this socket.
    is_filtered: bool,
    /// Any packet has arrived or been acknowledged.
    has_event: bool,
    /// Like `has_event`, but only for the changes that epoll must report.
    has_edge: bool,
    /// A write has found the buffer full, so the next free space is an edge.
    awaits_space: bool,
    /// All writes would block until the next edge is taken, as when the kernel is short of memory.
    is_congested: bool,
    low_water_mark: usize,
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
        !self.is_broken
            && !self.is_filtered
            && (!self.unsent.is_empty() || has_eof || self.sends == Ending::Reset)
    }

    fn can_send_to(&self, peer: &Socket) -> bool {
        let has_window = peer.is_dropped || peer.received.len() < peer.buffer_bytes;
        self.has_packet_for(peer) && (has_window || self.unsent.is_empty())
    }

    fn is_readable(&self) -> bool {
        self.received.len() >= self.low_water_mark.clamp(1, self.buffer_bytes)
    }

    /// Returns how many of `len` possible bytes a call transfers.
    fn inject_fault(&mut self, len: usize) -> io::Result<usize> {
        let Some(faults) = &mut self.faults else { return Ok(len) };
        faults.fatal_error()?;
        match faults.rng.below(12) {
            0 => Err(ErrorKind::Interrupted.into()),
            1 if !self.is_broken => {
                self.has_edge = true;
                Err(ErrorKind::WouldBlock.into())
            }
            2 => Ok(1 + faults.rng.below(len.min(40) as u64) as usize),
            3 => Ok(1 + faults.rng.below(len as u64) as usize),
            _ => Ok(len),
        }
    }

    fn send_packet(&mut self, peer: &mut Socket, max_bytes: usize) {
        if self.sends == Ending::Reset {
            peer.unsent.clear();
            (self.is_broken, peer.is_broken, peer.has_event) = (true, true, true);
            peer.has_edge = true;
        } else if peer.is_dropped && !self.unsent.is_empty() {
            peer.send_reset();
        } else {
            let len = self.unsent.len().min(peer.buffer_bytes - peer.received.len()).min(max_bytes);
            let mut packet = vec![0; len];
            io::Read::read_exact(&mut self.unsent, &mut packet).unwrap();
            peer.received.extend(&packet);
            let ends = self.unsent.is_empty() && self.sends == Ending::Eof;
            peer.has_received_eof |= ends;
            peer.has_event |= len > 0 || ends;
            self.has_event |= len > 0;
            peer.has_edge |= (len > 0 && peer.is_readable()) || ends;
            self.has_edge |= len > 0 && std::mem::take(&mut self.awaits_space);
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

    /// Drops the connection's packets from now on, in both directions.
    pub fn filter(&self) {
        for socket in self.ends.borrow_mut().iter_mut() {
            socket.is_filtered = true;
        }
    }

    pub fn has_edge(&self) -> bool {
        self.get().has_edge
    }

    /// Like [`SocketRef::take_event`], without any spurious event that could hide a lost one.
    pub fn take_edge(&self, token: usize) -> Option<Event> {
        let mut socket = self.get();
        std::mem::take(&mut socket.has_edge).then_some(())?;
        socket.is_congested = false;
        let closing = if socket.has_received_eof { PeerState::Closing } else { PeerState::Open };
        let peer = if socket.is_broken { PeerState::Reset } else { closing };
        let is_writable = socket.unsent.len() < socket.buffer_bytes;
        socket.awaits_space |= !is_writable;
        Some(Event { token, is_readable: socket.is_readable(), is_writable, peer })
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
        self.0.get().has_edge = true;
        self.0.clone()
    }

    pub fn faults(&self) -> RefMut<'_, Option<Faults>> {
        RefMut::map(self.0.get(), |socket| &mut socket.faults)
    }

    pub fn set_low_water_mark(&self, bytes: usize) {
        let mut socket = self.0.get();
        socket.low_water_mark = bytes;
        socket.has_edge |= socket.is_readable();
    }

    pub fn peer_state(&self) -> PeerState {
        let socket = self.0.get();
        match (socket.is_broken, socket.received.is_empty()) {
            (true, true) => PeerState::Broken,
            (true, false) => PeerState::Reset,
            _ if !socket.has_received_eof => PeerState::Open,
            (false, true) => PeerState::HalfClosed,
            (false, false) => PeerState::Closing,
        }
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
            _ => {
                let short = socket.inject_fault(len)?;
                // The rest seems to arrive after this read.
                socket.has_edge |= short < len;
                io::Read::read_exact(&mut socket.received, &mut buffer[..short]).map(|()| short)
            }
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut socket = self.0.get();
        if socket.faults.as_mut().is_some_and(|faults| faults.rng.below(4) == 0) {
            (socket.is_congested, socket.has_edge) = (true, true);
        }
        let space = if socket.is_congested { 0 } else { socket.buffer_bytes - socket.unsent.len() };
        match bytes.len().min(space) {
            _ if socket.is_broken || socket.sends != Ending::Open => Err(ErrorKind::BrokenPipe.into()),
            0 => {
                socket.awaits_space = true;
                Err(ErrorKind::WouldBlock.into())
            }
            len => {
                let len = socket.inject_fault(len)?;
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
        self.connect_with_buffers(BUFFER_BYTES)
    }

    pub fn connect_with_buffers(&self, buffer_bytes: usize) -> [TcpLink; 2] {
        let ends = Rc::new(RefCell::new([(); 2].map(|()| Socket { buffer_bytes, ..Socket::default() })));
        self.0.borrow_mut().push(Rc::clone(&ends));
        [0, 1].map(|side| TcpLink(SocketRef { ends: Rc::clone(&ends), side }))
    }

    /// Returns true if [`Tcp::transmit`] has anything to deliver.
    pub fn has_packets(&self) -> bool {
        self.0.borrow().iter().any(|ends| {
            let [a, b] = &*ends.borrow();
            a.can_send_to(b) || b.can_send_to(a)
        })
    }

    /// Delivers the packets that are due. One in a hundred delays the next by up to `max_delay_us`.
    pub fn transmit(&self, now: u64, rng: &mut Rng, max_delay_us: u64) {
        let mut send = |from: &mut Socket, to: &mut Socket| {
            if now >= from.next_packet_at && from.has_packet_for(to) {
                from.send_packet(to, 1 + rng.below(2 * to.buffer_bytes as u64) as usize);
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
