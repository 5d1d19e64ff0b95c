//! The relay thread's event loop. It accepts the clients of the service port, and either passes each one to
//! the main thread or connects it to the leader.

use super::pipe::{Pipe, Socket};
use super::session::{Session, Side, Stage};
use super::{ClientOrigin, MainThreadState, RelayMsg, ServiceConn, ServiceConnSender};
use crate::cluster::service::RelayStatus;
use crate::net::cluster::{RelayDial, RelayTarget};
use crate::net::connection::{self, Stream, set_keepalive};
use crate::net::listener::Listeners;
use crate::net::{EVENTS_MAX, FIRST_LISTENER_TOKEN, TLS_IS_OFF, WAKER};
use crate::server::connections::MAXCLIENTS_REACHED;
use aikv_cluster::timing::Timing;
use aikv_sys::clock::{MonoMs, boot_time_us};
use aikv_sys::{alloc, log};
use aikv_tls::{TlsContext, describe_error};
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};
use slab::Slab;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Size of one read. A connection buffers at most this many bytes in each direction.
const BUFFER_BYTES: usize = 32 * 1024;
/// How long a new connection waits for a leader.
const LEADER_WAIT_MS: u64 = 2_000;
const TLS_HANDSHAKE_TIMEOUT_MS: u64 = 10_000;
/// Time limit for connecting to the leader and completing the node handshake.
const DIAL_TIMEOUT_MS: u64 = 2_000;
/// Pause after a failed dial. A new leader refuses clients until it has applied its log.
const REDIAL_INTERVAL_MS: u64 = 10;
/// How long a former leader's last replies are still forwarded. After a handover, the former leader closes
/// the connections before this time is up.
const LEADER_CHANGE_DRAIN_MS: u64 = 250;
/// Maximum time that shutdown waits for the replies to relayed requests.
const SHUTDOWN_DRAIN_MS: u64 = 1_000;
/// Interval at which deadlines are checked.
const TIMER_INTERVAL_MS: u64 = 10;
/// Maximum number of connections accepted per listener and iteration.
const ACCEPTS_MAX: usize = 32;
const WARNING_INTERVAL_MS: u64 = 5_000;

/// The state of the listeners after the last attempt to accept connections.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backlog {
    Empty,
    More,
    /// The process is probably out of file descriptors.
    Failed,
}

pub(super) struct RelayThread {
    poll: Poll,
    /// `None` once the process is exiting.
    listeners: Option<Listeners>,
    listener_count: usize,
    backlog: Backlog,
    inbox: Receiver<RelayMsg>,
    main_thread: ServiceConnSender,
    main_state: MainThreadState,
    status: Arc<RelayStatus>,
    tls: Option<TlsContext>,
    target: Option<RelayTarget>,
    /// The timing of the last target.
    timing: Timing,
    /// After a failed dial, the earliest time to retry and the error message. `None` if the last dial
    /// succeeded.
    dial_failure: Option<(MonoMs, String)>,
    sessions: Slab<Session>,
    /// The clients that were passed to the main thread; see [`ServiceConn::duplicate`].
    direct_clients: Vec<Weak<socket2::Socket>>,
    /// The sessions that are not in [`Stage::Relaying`]. While there are none, the thread reads no clock.
    unsettled: BTreeSet<usize>,
    /// When the unsettled sessions are next examined.
    settle_at: MonoMs,
    ready: Vec<usize>,
    buffer: Box<[u8]>,
    next_warning: MonoMs,
}

fn now() -> MonoMs {
    MonoMs::from_ms(boot_time_us() / 1000)
}

fn token(key: usize, side: Side) -> Token {
    Token(2 * key + usize::from(side == Side::Leader))
}

impl RelayThread {
    pub(super) fn new(
        poll: Poll,
        listeners: Listeners,
        inbox: Receiver<RelayMsg>,
        main_thread: ServiceConnSender,
        status: Arc<RelayStatus>,
        tls: Option<TlsContext>,
    ) -> RelayThread {
        RelayThread {
            poll,
            listener_count: listeners.tcp_addresses().len(),
            listeners: Some(listeners),
            backlog: Backlog::Empty,
            inbox,
            main_thread,
            main_state: MainThreadState::default(),
            status,
            tls,
            target: None,
            timing: Timing::default(),
            dial_failure: None,
            sessions: Slab::new(),
            direct_clients: Vec::new(),
            unsettled: BTreeSet::new(),
            settle_at: MonoMs::default(),
            ready: Vec::new(),
            buffer: vec![0; BUFFER_BYTES].into_boxed_slice(),
            next_warning: MonoMs::default(),
        }
    }

    pub(super) fn run(mut self) {
        let (mut events, mut serving) = (Events::with_capacity(EVENTS_MAX), Vec::new());
        while self.listeners.is_some() || !self.sessions.is_empty() {
            let timeout = self.poll_timeout();
            if let Err(error) = self.poll.poll(&mut events, timeout)
                && error.kind() != ErrorKind::Interrupted
            {
                log::error!("poll failed: {error}");
            }
            events.iter().for_each(|event| self.handle_event(event));
            std::mem::swap(&mut serving, &mut self.ready);
            serving.drain(..).for_each(|key| self.serve(key));
            if self.backlog != Backlog::Empty {
                self.accept();
            }
            if !self.unsettled.is_empty() && now() >= self.settle_at {
                self.settle();
            }
            alloc::publish();
        }
    }

    fn poll_timeout(&self) -> Option<Duration> {
        if !self.ready.is_empty() || self.backlog == Backlog::More {
            return Some(Duration::ZERO);
        }
        let has_timers = !self.unsettled.is_empty() || self.backlog == Backlog::Failed;
        has_timers.then_some(Duration::from_millis(TIMER_INTERVAL_MS))
    }

    fn handle_event(&mut self, event: &Event) {
        match event.token() {
            WAKER => {
                while let Ok(message) = self.inbox.try_recv() {
                    self.handle_message(message);
                }
            }
            Token(token) if token >= FIRST_LISTENER_TOKEN => self.backlog = Backlog::More,
            Token(token) => {
                let side = if token % 2 == 0 { Side::Client } else { Side::Leader };
                if let Some(session) = self.sessions.get_mut(token / 2) {
                    session.on_event(side, event);
                    self.enqueue(token / 2);
                }
            }
        }
    }

    fn enqueue(&mut self, key: usize) {
        if !std::mem::replace(&mut self.sessions[key].is_queued, true) {
            self.ready.push(key);
        }
    }

    fn handle_message(&mut self, message: RelayMsg) {
        match message {
            RelayMsg::MainThreadState(state) => self.main_state = state,
            RelayMsg::Tls(tls) => self.tls = tls,
            RelayMsg::Target(target) => self.set_target(target),
            RelayMsg::Declined(conn) if self.listeners.is_some() => {
                self.add_session(conn.stream, conn.origin, Stage::Waiting)
            }
            RelayMsg::Declined(_) => {}
            RelayMsg::DisconnectDirectClients => {
                for socket in self.direct_clients.drain(..).filter_map(|socket| socket.upgrade()) {
                    let _already_closed = socket.shutdown(std::net::Shutdown::Both);
                }
            }
            RelayMsg::Shutdown => self.shut_down(),
        }
        self.settle_soon();
    }

    /// Switches to another leader, or to none. A request is never sent again, because the former leader may
    /// have executed it. This thread disconnects the clients that were relayed to the former leader. It does
    /// not wait for their connections to fail, because TCP is slow to notice a network partition.
    fn set_target(&mut self, target: Option<RelayTarget>) {
        let is_same = target.as_ref().zip(self.target.as_ref()).is_some_and(|(new, old)| new.continues(old));
        self.status.has_leader.store(target.is_some(), Relaxed);
        self.timing = target.as_ref().map_or(self.timing, RelayTarget::timing);
        self.target = target;
        if is_same {
            return;
        }
        self.dial_failure = None;
        for key in self.keys() {
            match self.sessions[key].stage {
                Stage::Dialing(..) | Stage::Confirming(_) => self.disconnect_leader(key),
                Stage::Relaying(_) => {
                    self.drain(key, Pipe::discard_requests, self.timing.scale(LEADER_CHANGE_DRAIN_MS))
                }
                Stage::Handshaking | Stage::Waiting | Stage::Draining(_) => {}
            }
        }
    }

    /// Closes the service port, and lets the relayed requests finish.
    fn shut_down(&mut self) {
        self.listeners = None;
        for key in self.keys() {
            match self.sessions[key].stage {
                Stage::Relaying(_) => {
                    self.drain(key, Pipe::end_requests, self.timing.scale(SHUTDOWN_DRAIN_MS))
                }
                Stage::Draining(_) => {}
                _ => self.close(key),
            }
        }
    }

    fn keys(&self) -> Vec<usize> {
        self.sessions.iter().map(|(key, _)| key).collect()
    }

    fn drain(&mut self, key: usize, stop_requests: fn(&mut Pipe), limit_ms: u64) {
        self.sessions[key].drain(stop_requests, now().plus_ms(limit_ms));
        self.unsettled.insert(key);
        self.enqueue(key);
    }

    // ---- accepting ----

    fn accept(&mut self) {
        self.backlog = Backlog::Empty;
        for listener in 0..self.listener_count {
            match self.accept_from(listener) {
                Ok(Backlog::Empty) => {}
                Ok(backlog) => self.backlog = backlog,
                Err(error) => {
                    self.backlog = Backlog::Failed;
                    self.warn(&format!("Accepting a connection on the service port: {error}"));
                }
            }
        }
    }

    fn accept_from(&mut self, listener: usize) -> io::Result<Backlog> {
        for _ in 0..ACCEPTS_MAX {
            let accepted = self.listeners.as_ref().map_or(Ok(None), |all| all.accept(listener))?;
            let Some((stream, conn)) = accepted else { return Ok(Backlog::Empty) };
            if self.is_serving() && !conn.is_tls {
                self.pass_to_main_thread(stream, ClientOrigin::new(conn));
            } else if self.sessions.len() >= self.status.client_room.load(Relaxed) {
                self.status.refused.fetch_add(1, Relaxed);
                connection::reject(stream, &conn, MAXCLIENTS_REACHED);
            } else if conn.is_tls {
                let context = self.tls.as_ref().ok_or_else(|| io::Error::other(TLS_IS_OFF))?;
                self.add_session(
                    stream.into_tls(context, None)?,
                    ClientOrigin::new(conn),
                    Stage::Handshaking,
                );
            } else {
                self.add_session(stream, ClientOrigin::new(conn), Stage::Waiting);
            }
        }
        Ok(Backlog::More)
    }

    fn add_session(&mut self, mut stream: Stream, origin: ClientOrigin, stage: Stage) {
        if let Err(error) = self.register(&mut stream, token(self.sessions.vacant_key(), Side::Client)) {
            return self.warn(&format!("Failed to register a connection to the service port: {error}"));
        }
        let limit_ms = if matches!(stage, Stage::Handshaking) {
            TLS_HANDSHAKE_TIMEOUT_MS
        } else {
            self.timing.scale(LEADER_WAIT_MS)
        };
        let (client, deadline) = (Socket::new(stream), now().plus_ms(limit_ms));
        let key = self.sessions.insert(Session { client, origin, stage, deadline, is_queued: false });
        self.status.connections.store(self.sessions.len(), Relaxed);
        self.unsettled.insert(key);
        self.settle_soon();
    }

    fn register(&self, stream: &mut Stream, token: Token) -> io::Result<()> {
        if let Some(tcp) = stream.tcp() {
            // These fail if the peer has already disconnected. The first read will detect that.
            let _gone = tcp.set_nodelay(true);
            let _gone = set_keepalive(tcp, self.main_state.keepalive_s);
        }
        self.poll.registry().register(stream.source(), token, Interest::READABLE | Interest::WRITABLE)
    }

    // ---- serving ----

    fn serve(&mut self, key: usize) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        session.is_queued = false;
        match &mut session.stage {
            Stage::Relaying(pipe) | Stage::Draining(pipe) => {
                let traffic = pipe.pump(&mut session.client, &mut self.buffer);
                self.status.input_bytes.fetch_add(traffic.request_bytes as u64, Relaxed);
                self.status.output_bytes.fetch_add(traffic.reply_bytes as u64, Relaxed);
                if pipe.is_finished() {
                    self.close(key);
                } else if pipe.has_work(&session.client) {
                    self.enqueue(key);
                }
            }
            Stage::Handshaking => self.advance_tls_handshake(key),
            Stage::Dialing(..) | Stage::Confirming(_) => self.advance_dial(key),
            Stage::Waiting => {}
        }
    }

    fn advance_tls_handshake(&mut self, key: usize) {
        let session = &mut self.sessions[key];
        match session.client.stream.handshake() {
            Ok(false) => {}
            Ok(true) => {
                session.origin.record_certificate(&session.client.stream);
                session.stage = Stage::Waiting;
                session.deadline = now().plus_ms(self.timing.scale(LEADER_WAIT_MS));
                self.settle_soon();
            }
            // A peer that closes without sending anything was only checking that the port is open.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => self.close(key),
            Err(error) => {
                let (addr, reason) = (session.origin.addr(), describe_error(&error));
                let warning = format!("TLS handshake with {addr} failed: {reason}");
                self.warn(&warning);
                self.close(key);
            }
        }
    }

    fn advance_dial(&mut self, key: usize) {
        let (session, Some(target)) = (&mut self.sessions[key], &self.target) else { return };
        if let Err(error) = session.connect(target) {
            return self.on_dial_failed(key, &error);
        }
        if matches!(session.stage, Stage::Relaying(_)) {
            self.dial_failure = None;
            self.status.connections_total.fetch_add(1, Relaxed);
            self.unsettled.remove(&key);
            self.enqueue(key);
        }
        self.settle_soon();
    }

    fn on_dial_failed(&mut self, key: usize, error: &io::Error) {
        self.dial_failure = Some((now().plus_ms(REDIAL_INTERVAL_MS), describe_error(error)));
        self.disconnect_leader(key);
    }

    // ---- sessions that are not relaying ----

    fn settle_soon(&mut self) {
        self.settle_at = MonoMs::default();
    }

    /// Passes each waiting session to the main thread or connects it to the leader. Also enforces all
    /// deadlines.
    fn settle(&mut self) {
        let now = now();
        self.settle_at = now.plus_ms(TIMER_INTERVAL_MS);
        let keys: Vec<usize> = self.unsettled.iter().copied().collect();
        let mut dials =
            keys.iter().filter(|key| matches!(self.sessions[**key].stage, Stage::Dialing(..))).count();
        // Without a target, a dial fails at once.
        let dials_max = self.target.as_ref().map_or(usize::MAX, RelayTarget::dials_max);
        for key in keys {
            let is_late = now >= self.sessions[key].deadline;
            // A session that is past its deadline is refused only if no leader is reachable. A session that
            // is merely held back by `dials_max` keeps waiting.
            let has_no_leader = self.target.is_none() || self.dial_failure.is_some();
            let can_dial = self.dial_failure.as_ref().is_none_or(|(retry_at, _)| now >= *retry_at);
            match self.sessions[key].stage {
                Stage::Waiting if self.is_serving() => {
                    let Session { client, origin, .. } = self.remove(key);
                    self.pass_to_main_thread(client.stream, origin);
                }
                Stage::Waiting if is_late && has_no_leader => self.refuse(key),
                Stage::Waiting if can_dial && dials < dials_max => {
                    dials += 1;
                    self.dial(key, now).unwrap_or_else(|error| self.on_dial_failed(key, &error));
                }
                Stage::Dialing(_, timeout) if now >= timeout => {
                    self.on_dial_failed(key, &ErrorKind::TimedOut.into())
                }
                Stage::Handshaking | Stage::Draining(_) if is_late => self.close(key),
                _ => {}
            }
        }
    }

    fn dial(&mut self, key: usize, now: MonoMs) -> io::Result<()> {
        let Some(target) = &self.target else { return Ok(()) };
        let origin = &self.sessions[key].origin;
        if origin.is_tls() && !target.is_tls() {
            return Err(io::Error::other("a TLS client cannot be relayed while tls-cluster is off"));
        }
        let mut dial = RelayDial::start(target, origin)?;
        self.register(dial.stream_mut(), token(key, Side::Leader))?;
        self.sessions[key].stage = Stage::Dialing(dial, now.plus_ms(self.timing.scale(DIAL_TIMEOUT_MS)));
        Ok(())
    }

    /// A blocked main thread cannot report that it was deposed, so the Raft thread's target has priority.
    fn is_serving(&self) -> bool {
        self.main_state.is_serving && self.target.is_none()
    }

    fn pass_to_main_thread(&mut self, stream: Stream, origin: ClientOrigin) {
        if self.direct_clients.len() == self.direct_clients.capacity() {
            self.direct_clients.retain(|socket| socket.strong_count() > 0);
            self.direct_clients.reserve(self.direct_clients.len());
        }
        let duplicate =
            stream.tcp().and_then(|tcp| socket2::SockRef::from(tcp).try_clone().ok()).map(Arc::new);
        self.direct_clients.extend(duplicate.iter().map(Arc::downgrade));
        self.main_thread.send(ServiceConn { stream, origin, relay_node: None, duplicate });
    }

    fn refuse(&mut self, key: usize) {
        let reason = match self.target.as_ref().zip(self.dial_failure.as_ref()) {
            Some((target, (_, error))) => {
                format!("cannot relay to the leader {} at {}: {error}", target.node_id(), target.address())
            }
            None => "this node knows no leader; see CLUSTER RAFT".to_owned(),
        };
        self.warn(&format!("Closing connections to the service port: {reason}"));
        self.status.refused.fetch_add(1, Relaxed);
        self.close(key);
    }

    // ---- closing ----

    fn close(&mut self, key: usize) {
        drop(self.remove(key));
    }

    fn remove(&mut self, key: usize) -> Session {
        self.disconnect_leader(key);
        let mut session = self.sessions.remove(key);
        self.unsettled.remove(&key);
        self.status.connections.store(self.sessions.len(), Relaxed);
        let _closed_anyway = self.poll.registry().deregister(session.client.stream.source());
        session
    }

    fn disconnect_leader(&mut self, key: usize) {
        if let Some(mut stream) = self.sessions[key].take_leader_stream() {
            let _closed_anyway = self.poll.registry().deregister(stream.source());
        }
    }

    /// Logs a warning unless there has been one recently. The rate is limited because every client connection
    /// can cause a warning.
    fn warn(&mut self, message: &str) {
        let now = now();
        if now >= self.next_warning {
            self.next_warning = now.plus_ms(WARNING_INTERVAL_MS);
            log::warn!("{message}");
        }
    }
}
