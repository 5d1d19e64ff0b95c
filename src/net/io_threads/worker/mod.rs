//! A worker's event loop. Each iteration reads from the ready sockets and posts the input to the main thread.
//! While the main thread processes that input, the worker writes the output that it has received. A worker
//! without ready sockets sleeps in its poll. That poll has a timeout only while a TLS handshake is in
//! progress or a big argument is being received.

mod read;
mod write;

use super::mailbox::{Batch, Mailbox};
use super::message::{Adoption, FromWorker, InputWindow, PeerState, Report, ToWorker};
use crate::net::connection::{ClientTable, Connection};
use crate::net::tls_handshake::{HANDSHAKE_BUDGET_NS, TlsHandshakes};
use crate::net::{EVENTS_MAX, LOW_WATER_RESET_INTERVAL_MS, WAKER, token_index};
use aikv_config::TlsAuthClientsUser;
use aikv_db::client_id::ClientIndex;
use aikv_sys::clock::{Clock, MonoMs};
use aikv_sys::uring::UringBatch;
use aikv_sys::{alloc, log};
use mio::event::Event;
use mio::{Events, Poll, Waker};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use write::QueuedOutput;

/// A connection, and the offsets up to which it has been read and written.
struct Socket {
    connection: Connection,
    /// Total bytes read.
    received: u64,
    window: InputWindow,
    /// Total bytes written.
    written: u64,
    /// The state that was last reported to the main thread.
    peer: PeerState,
    user_field: TlsAuthClientsUser,
}

impl Socket {
    fn report(&self, report: Report, outgoing: &mut Batch<FromWorker>) {
        outgoing.push(FromWorker { token: self.connection.token(), report });
    }

    /// Reports the state of the peer to the main thread if that state has advanced since the last report.
    fn report_peer(&mut self, state: PeerState, outgoing: &mut Batch<FromWorker>) {
        if state > self.peer {
            self.peer = state;
            self.report(Report::Peer(state), outgoing);
        }
    }

    /// Reports that the client has reset the connection.
    fn report_reset(&mut self, outgoing: &mut Batch<FromWorker>) {
        let has_read_all = self.peer == PeerState::Finished;
        self.report_peer(if has_read_all { PeerState::Broken } else { PeerState::Reset }, outgoing);
    }
}

/// A worker's connections.
#[derive(Default)]
struct Sockets(ClientTable<Socket>);

impl Sockets {
    fn get(&self, token: usize) -> Option<&Socket> {
        self.0.get(token_index(token)).filter(|socket| socket.connection.token() == token)
    }

    fn get_mut(&mut self, token: usize) -> Option<&mut Socket> {
        self.0.get_mut(token_index(token)).filter(|socket| socket.connection.token() == token)
    }

    fn insert(&mut self, index: ClientIndex, socket: Socket) {
        debug_assert!(self.0.get(index).is_none(), "an index is reused only after its close");
        self.0.insert(index, socket);
    }

    fn remove(&mut self, token: usize) -> Option<Connection> {
        self.get(token)?;
        self.0.remove(token_index(token)).map(|socket| socket.connection)
    }
}

/// An I/O thread. The lists in this struct identify connections by their tokens.
pub(super) struct Worker {
    poll: Poll,
    clock: Clock,
    from_main: Arc<Mailbox<ToWorker>>,
    to_main: Arc<Mailbox<FromWorker>>,
    outgoing: Batch<FromWorker>,
    sockets: Sockets,
    /// Connections to read from.
    ready: Vec<usize>,
    /// Reusable allocation for `ready`.
    spare_ready: Vec<usize>,
    read_buffer: Vec<u8>,
    /// Consecutive output messages, which are written together.
    outputs: Vec<QueuedOutput>,
    uring: Option<UringBatch>,
    handshakes: TlsHandshakes,
    /// Connections with a raised receive low-water mark.
    low_water_sockets: Vec<usize>,
    /// When those marks are next reset.
    low_water_reset_at: MonoMs,
    is_stopping: bool,
}

impl Worker {
    pub(super) fn new(
        to_main: Arc<Mailbox<FromWorker>>,
        clock: Clock,
        has_uring: bool,
    ) -> io::Result<Worker> {
        let poll = Poll::new()?;
        Ok(Worker {
            from_main: Mailbox::new(Arc::new(Waker::new(poll.registry(), WAKER)?)),
            poll,
            clock,
            to_main,
            outgoing: Batch::default(),
            sockets: Sockets::default(),
            ready: Vec::new(),
            spare_ready: Vec::new(),
            read_buffer: vec![0; read::READ_BUFFER_BYTES],
            outputs: Vec::new(),
            uring: has_uring.then(UringBatch::new).and_then(Result::ok),
            handshakes: TlsHandshakes::default(),
            low_water_sockets: Vec::new(),
            low_water_reset_at: MonoMs::default(),
            is_stopping: false,
        })
    }

    /// Returns the mailbox for messages to this worker.
    pub(super) fn mailbox(&self) -> Arc<Mailbox<ToWorker>> {
        Arc::clone(&self.from_main)
    }

    /// Runs until the main thread sends `Stop`.
    pub(super) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut incoming = Batch::default();
        while !self.is_stopping {
            let timeout = self.poll_timeout();
            if let Err(error) = self.poll.poll(&mut events, timeout)
                && error.kind() != io::ErrorKind::Interrupted
            {
                log::error!("poll failed on an I/O thread: {error}");
            }
            self.from_main.take(&mut incoming);
            for event in &events {
                self.handle_event(event);
            }
            self.read_ready_sockets();
            self.to_main.post(&mut self.outgoing);
            self.handle_messages(&mut incoming);
            self.process_handshakes();
            self.reset_low_water_marks();
            self.to_main.post(&mut self.outgoing);
            alloc::publish();
        }
    }

    /// Returns how long the next poll may sleep. `None` sets no limit.
    fn poll_timeout(&self) -> Option<Duration> {
        if !self.ready.is_empty() || self.handshakes.has_ready() || !self.from_main.try_sleep() {
            return Some(Duration::ZERO);
        }
        let has_timer = self.handshakes.has_timeouts() || !self.low_water_sockets.is_empty();
        has_timer.then_some(Duration::from_millis(LOW_WATER_RESET_INTERVAL_MS))
    }

    fn now(&self) -> MonoMs {
        MonoMs::from_ms(self.clock.mono_ns() / 1_000_000)
    }

    fn handle_event(&mut self, event: &Event) {
        let token = event.token().0;
        let Some(socket) = self.sockets.get_mut(token) else { return };
        let connection = &mut socket.connection;
        if connection.is_connecting() {
            connection.on_event_while_connecting(event);
            if socket.peer == PeerState::Open {
                self.handshakes.queue(connection);
            }
            return;
        }
        if event.is_writable() && connection.on_writable() {
            socket.report(Report::Writable, &mut self.outgoing);
        }
        if event.is_readable() || event.is_read_closed() || event.is_error() {
            socket.connection.on_readable(event);
            self.enqueue(token);
        }
    }

    /// Adds an established connection to the ready list unless it is already queued.
    fn enqueue(&mut self, token: usize) {
        if let Some(Socket { connection, .. }) = self.sockets.get_mut(token)
            && !connection.is_connecting()
            && connection.try_mark_queued()
        {
            self.ready.push(token);
        }
    }

    fn handle_messages(&mut self, batch: &mut Batch<ToWorker>) {
        let mut position = 0;
        for message in batch.messages.drain(..) {
            // A connection's output must be written before it is released or closed.
            if matches!(message, ToWorker::Release { .. } | ToWorker::Close { .. }) {
                self.write_outputs(&batch.bytes);
            }
            match message {
                ToWorker::Output(output) => self.outputs.push(QueuedOutput::new(output, &mut position)),
                ToWorker::Adopt(adoption) => self.adopt(*adoption),
                ToWorker::Credit { token, window } => {
                    if let Some(socket) = self.sockets.get_mut(token) {
                        socket.window = window;
                        self.enqueue(token);
                    }
                }
                ToWorker::RequestAck => self.outgoing.mark_urgent(),
                ToWorker::Release { token } => self.release(token),
                ToWorker::Close { token } => {
                    if let Some(connection) = self.sockets.remove(token) {
                        connection.close(self.poll.registry());
                    }
                }
                ToWorker::Stop => self.is_stopping = true,
            }
        }
        self.write_outputs(&batch.bytes);
        batch.recycle();
    }

    fn adopt(&mut self, adoption: Adoption) {
        let Adoption { connection, keepalive_s, user_field } = adoption;
        let (token, window) = (connection.token(), InputWindow::INITIAL);
        let mut socket =
            Socket { connection, received: 0, window, written: 0, peer: PeerState::Open, user_field };
        socket.connection.set_tcp_options(keepalive_s);
        if let Err(error) = socket.connection.attach(self.poll.registry()) {
            log::limited!(Warn, "failed accepts", "Failed to register client connection: {error}");
            socket.report_peer(PeerState::Broken, &mut self.outgoing);
        } else if socket.connection.needs_handshake() {
            socket.connection.await_handshake();
            self.handshakes.start_timeout(token, self.now());
        }
        self.sockets.insert(token_index(token), socket);
        self.enqueue(token);
    }

    fn release(&mut self, token: usize) {
        if let Some(mut connection) = self.sockets.remove(token) {
            connection.detach(self.poll.registry());
            self.outgoing.push(FromWorker { token, report: Report::Released(Box::new(connection)) });
        }
    }

    /// Ends the handshakes that have timed out, and advances others until the time budget is used up.
    fn process_handshakes(&mut self) {
        if !self.handshakes.has_timeouts() && !self.handshakes.has_ready() {
            return;
        }
        let (now, start_ns) = (self.now(), self.clock.mono_ns());
        while let Some(token) = self.handshakes.take_timed_out(now, |token| {
            let socket = self.sockets.get(token).filter(|socket| socket.peer == PeerState::Open)?;
            Some(&socket.connection)
        }) {
            self.finish_handshake(token, Err(io::ErrorKind::TimedOut.into()));
        }
        while let Some(token) = self.handshakes.take_ready() {
            let Some(Socket { connection, .. }) = self.sockets.get_mut(token) else { continue };
            connection.mark_dequeued();
            match connection.handshake() {
                Ok(false) => {}
                result => self.finish_handshake(token, result.map(drop)),
            }
            if self.clock.mono_ns().saturating_sub(start_ns) >= HANDSHAKE_BUDGET_NS {
                break;
            }
        }
    }

    fn finish_handshake(&mut self, token: usize, result: io::Result<()>) {
        let Some(socket) = self.sockets.get_mut(token) else { return };
        match result {
            Ok(()) => socket.connection.mark_established(),
            Err(_) => socket.peer = PeerState::Broken,
        }
        let names = result.map(|()| socket.connection.peer_names(socket.user_field));
        socket.report(Report::Handshake(Box::new(names)), &mut self.outgoing);
        if socket.connection.on_writable() {
            socket.report(Report::Writable, &mut self.outgoing);
        }
        self.enqueue(token);
    }
}
