//! The simulated system calls of the event loop: sockets with real TLS, polls and listeners.

use crate::world::tcp::{Faults, SocketRef, TcpLink};
use aikv::testing::net::{ClientSocket, Event, FIRST_LISTENER_TOKEN, Host, PeerState, Poller, Wake};
use aikv::testing::relay::Link;
use aikv_clients::client::ConnInfo;
use aikv_sys::uring::{SOCKETS_MAX, TransferLengths};
use aikv_sys::util::rng::Rng;
use aikv_tls::{TlsContext, TlsStream};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind, IoSlice};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// A descriptor, through which a batch can transfer bytes without exclusive access to the socket.
#[derive(Clone)]
struct Descriptor(Rc<RefCell<TcpLink>>);

impl io::Read for Descriptor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.borrow_mut().read(buffer)
    }
}

impl io::Write for Descriptor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct SimSocket {
    tcp: Descriptor,
    tls: Option<TlsStream<Descriptor>>,
}

impl SimSocket {
    pub fn new(link: TcpLink) -> SimSocket {
        SimSocket { tcp: Descriptor(Rc::new(RefCell::new(link))), tls: None }
    }

    fn tcp(&self) -> std::cell::RefMut<'_, TcpLink> {
        self.tcp.0.borrow_mut()
    }
}

impl Link for SimSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(tls) = &mut self.tls { tls.read(buffer) } else { self.tcp().read(buffer) }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(tls) = &mut self.tls { tls.write(bytes) } else { self.tcp().write(bytes) }
    }

    fn end_writes(&mut self) {
        self.tcp().end_writes();
    }

    fn reset_on_drop(&mut self) {
        self.tcp().reset_on_drop();
    }

    fn has_peer_closed(&self) -> bool {
        self.tcp().has_peer_closed()
    }

    fn undelivered_bytes(&self) -> usize {
        self.tcp().undelivered_bytes()
    }

    fn fd(&self) -> i32 {
        self.tcp().fd()
    }

    fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    fn may_have_more(&self) -> bool {
        self.tls.as_ref().is_some_and(TlsStream::may_have_more)
    }

    fn handshake(&mut self) -> io::Result<bool> {
        self.tls.as_mut().filter(|tls| tls.is_handshaking()).map_or(Ok(true), TlsStream::handshake)
    }
}

impl ClientSocket for SimSocket {
    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match (&mut self.tls, slices) {
            (Some(tls), _) => tls.write_vectored(slices),
            (None, [first, second, ..]) => self.write(&[&first[..], second].concat()),
            (None, _) => self.write(&slices[0]),
        }
    }

    fn into_tls(self, context: &TlsContext, host: Option<&str>) -> io::Result<SimSocket> {
        let tls = match host {
            Some(host) => TlsStream::connect(self.tcp.clone(), context, host),
            None => TlsStream::accept(self.tcp.clone(), context),
        };
        Ok(SimSocket { tls: Some(tls?), ..self })
    }

    fn needs_handshake(&self) -> bool {
        self.tls.as_ref().is_some_and(TlsStream::is_handshaking)
    }

    fn end_tls(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.close();
        }
    }

    fn set_low_water_mark(&self, bytes: usize) -> bool {
        if !self.is_tls() {
            self.tcp().set_low_water_mark(bytes);
        }
        !self.is_tls()
    }
}

struct PollState {
    rng: Rng,
    sockets: BTreeMap<usize, SocketRef>,
    /// The listeners that have an event.
    listeners: BTreeSet<usize>,
}

/// A poll that never blocks. The scheduler keeps a clone, to see whether the thread would wake up.
#[derive(Clone)]
pub struct SimPoller {
    state: Rc<RefCell<PollState>>,
    is_woken: Arc<AtomicBool>,
    can_batch: bool,
}

impl SimPoller {
    pub fn new(mut rng: Rng) -> SimPoller {
        let can_batch = rng.below(4) > 0;
        let state = PollState { rng, sockets: BTreeMap::new(), listeners: BTreeSet::new() };
        SimPoller { state: Rc::new(RefCell::new(state)), is_woken: Arc::default(), can_batch }
    }

    pub fn has_events(&self) -> bool {
        let state = self.state.borrow();
        self.is_woken.load(Relaxed)
            || !state.listeners.is_empty()
            || state.sockets.values().any(SocketRef::has_edge)
    }

    pub fn socket_count(&self) -> usize {
        self.state.borrow().sockets.len()
    }
}

fn run_batch<'a, B>(
    transfers: impl Iterator<Item = (&'a SimSocket, B)>,
    transfer: impl Fn(&mut TcpLink, B) -> io::Result<usize>,
) -> TransferLengths {
    let (mut lengths, mut sockets) = ([0; SOCKETS_MAX], BTreeSet::new());
    for (i, (socket, bytes)) in transfers.enumerate() {
        assert!(sockets.insert(std::ptr::from_ref(socket)), "a client is in a batch twice");
        lengths[i] = transfer(&mut socket.tcp(), bytes).unwrap_or(0);
    }
    lengths
}

impl Poller for SimPoller {
    type Socket = SimSocket;

    fn poll(&mut self, events: &mut Vec<Event>, _timeout_ms: Option<u64>) {
        let PollState { rng, sockets, listeners } = &mut *self.state.borrow_mut();
        self.is_woken.store(false, Relaxed);
        for listener in std::mem::take(listeners) {
            let token = FIRST_LISTENER_TOKEN + listener;
            events.push(Event { token, is_readable: true, is_writable: false, peer: PeerState::Open });
        }
        for (token, socket) in sockets {
            // A later poll reports a change that happens in the middle of this iteration.
            if socket.has_edge() && rng.below(8) > 0 {
                events.insert(rng.below(events.len() as u64 + 1) as usize, socket.take_edge(*token).unwrap());
            }
        }
    }

    fn watch(&mut self, socket: &mut SimSocket, token: usize) -> io::Result<()> {
        socket.tcp().faults().as_mut().map_or(Ok(()), Faults::fatal_error)?;
        assert!(self.state.borrow_mut().sockets.insert(token, socket.tcp().watch()).is_none());
        Ok(())
    }

    fn unwatch(&mut self, socket: &mut SimSocket) {
        self.state.borrow_mut().sockets.retain(|_, watched| !socket.tcp().is(watched));
    }

    fn wake_fn(&self) -> Wake {
        let is_woken = Arc::clone(&self.is_woken);
        Box::new(move || is_woken.store(true, Relaxed))
    }

    fn can_batch(&self) -> bool {
        self.can_batch
    }

    fn receive<'a>(&mut self, reads: impl Iterator<Item = (&'a SimSocket, &'a mut [u8])>) -> TransferLengths {
        run_batch(reads, TcpLink::read)
    }

    fn send<'a>(&mut self, sends: impl Iterator<Item = (&'a SimSocket, &'a [u8])>) -> TransferLengths {
        run_batch(sends, TcpLink::write)
    }
}

type Backlog = VecDeque<(SimSocket, ConnInfo)>;

/// Listener 0 is the plaintext port, and listener 1 the TLS port.
#[derive(Clone)]
pub struct SimListeners {
    backlogs: Rc<RefCell<[Backlog; 2]>>,
    poller: SimPoller,
}

impl SimListeners {
    pub fn new(poller: SimPoller) -> SimListeners {
        SimListeners { backlogs: Rc::default(), poller }
    }

    pub fn push(&self, link: TcpLink, conn: ConnInfo) {
        let listener = usize::from(conn.is_tls);
        self.backlogs.borrow_mut()[listener].push_back((SimSocket::new(link), conn));
        self.poller.state.borrow_mut().listeners.insert(listener);
    }
}

impl Host for SimListeners {
    type Socket = SimSocket;
    type Poller = SimPoller;

    fn accept(&self, listener: usize) -> io::Result<(SimSocket, ConnInfo)> {
        match self.poller.state.borrow_mut().rng.below(30) {
            0 => Err(io::Error::from_raw_os_error(libc::EMFILE)),
            1 => Err(ErrorKind::Interrupted.into()),
            2 => Err(ErrorKind::ConnectionAborted.into()),
            _ => self.backlogs.borrow_mut()[listener].pop_front().ok_or(ErrorKind::WouldBlock.into()),
        }
    }

    fn is_tls(&self, listener: usize) -> bool {
        listener == 1
    }
}
