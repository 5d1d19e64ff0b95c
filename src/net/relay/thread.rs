//! The relay thread's event loop. It accepts the clients of the service port, and either passes each one to
//! the main thread or connects it to the leader.

use super::pipe::{ParkedLink, PipeState, Socket};
use super::session::{Session, Side, Stage};
use super::trailer::new_marker;
use super::{
    ClientOrigin, DrainNotice, MainThreadMsg, MainThreadSender, MainThreadState, Preamble, RelayMsg,
    Response, Route, ServiceConn,
};
use crate::cluster::service::RelayStatus;
use crate::cluster::session_move::CloseReason;
use crate::net::cluster::{RelayDial, RelayTarget};
use crate::net::connection::{self, Stream, set_keepalive};
use crate::net::listener::Listeners;
use crate::net::{EVENTS_MAX, FIRST_LISTENER_TOKEN, TLS_IS_OFF, WAKER};
use crate::server::cluster::sessions::PendingBytes;
use crate::server::connections::MAXCLIENTS_REACHED;
use aikv_cluster::timing::Timing;
use aikv_config::Config;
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
/// How long a moving session waits for the next leader, whose election may depend on a slow disk.
const MOVE_WAIT_MS: u64 = 10_000;
const TLS_HANDSHAKE_TIMEOUT_MS: u64 = 10_000;
/// Time limit for connecting to the leader and completing the node handshake.
const DIAL_TIMEOUT_MS: u64 = 2_000;
/// Pause after a failed dial. A new leader refuses clients until it has applied its log.
const REDIAL_INTERVAL_MS: u64 = 10;
/// The connections to a former leader are closed once it has sent nothing for this long.
const LEADER_CHANGE_DRAIN_MS: u64 = 250;
/// Maximum time that shutdown waits for the replies to relayed requests.
const SHUTDOWN_DRAIN_MS: u64 = 1_000;
/// Interval between the drain notices of a stopping node.
const NOTICE_INTERVAL_MS: u64 = 100;
/// The connection of the latest drain notice.
const NOTICE: Token = Token(FIRST_LISTENER_TOKEN - 1);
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

/// The drain notices of a stopping node.
struct Drain {
    /// When the first notice was started.
    since: MonoMs,
    next_at: MonoMs,
    /// The connection of the latest notice. It stays open, so that the leader does not read EOF first.
    dial: Option<RelayDial>,
}

pub(super) struct RelayThread {
    poll: Poll,
    /// The addresses of the service port.
    config: Box<Config>,
    /// `None` while the node is draining or exiting.
    listeners: Option<Listeners>,
    is_exiting: bool,
    drain: Option<Drain>,
    /// When a former leader last sent bytes.
    drained_at: MonoMs,
    listener_count: usize,
    backlog: Backlog,
    inbox: Receiver<RelayMsg>,
    main_thread: MainThreadSender,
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
        config: Config,
        listeners: Listeners,
        inbox: Receiver<RelayMsg>,
        main_thread: MainThreadSender,
        status: Arc<RelayStatus>,
        tls: Option<TlsContext>,
    ) -> RelayThread {
        RelayThread {
            poll,
            listener_count: listeners.tcp_addresses().len(),
            config: Box::new(config),
            listeners: Some(listeners),
            is_exiting: false,
            drain: None,
            drained_at: MonoMs::default(),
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
        while !self.is_exiting || !self.sessions.is_empty() {
            let timeout = self.poll_timeout();
            if let Err(error) = self.poll.poll(&mut events, timeout)
                && error.kind() != ErrorKind::Interrupted
            {
                log::error!("poll failed: {error}");
            }
            for event in &events {
                self.handle_event(event);
            }
            std::mem::swap(&mut serving, &mut self.ready);
            for key in serving.drain(..) {
                self.serve(key);
            }
            if self.backlog != Backlog::Empty {
                self.accept();
            }
            if !self.unsettled.is_empty() && now() >= self.settle_at {
                self.settle();
            }
            if self.main_state.is_draining {
                self.send_drain_notice();
            }
            alloc::publish();
        }
    }

    fn poll_timeout(&self) -> Option<Duration> {
        if !self.ready.is_empty() || self.backlog == Backlog::More {
            return Some(Duration::ZERO);
        }
        let has_timers =
            !self.unsettled.is_empty() || self.backlog == Backlog::Failed || self.main_state.is_draining;
        has_timers.then_some(Duration::from_millis(TIMER_INTERVAL_MS))
    }

    fn handle_event(&mut self, event: &Event) {
        match event.token() {
            WAKER => {
                while let Ok(message) = self.inbox.try_recv() {
                    self.handle_message(message);
                }
            }
            NOTICE => {}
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
            RelayMsg::MainThreadState(state) => self.set_main_state(state),
            RelayMsg::Tls(tls) => self.tls = tls,
            RelayMsg::Target(target) => self.set_target(target),
            RelayMsg::Declined(_) if self.is_exiting => {}
            RelayMsg::Declined(conn) => self.take_back(*conn),
            RelayMsg::DisconnectDirectClients => {
                for socket in self.direct_clients.drain(..).filter_map(|socket| socket.upgrade()) {
                    let _already_closed = socket.shutdown(std::net::Shutdown::Both);
                }
            }
            RelayMsg::Shutdown => self.shut_down(),
        }
        self.settle_soon();
    }

    /// Closes the service port when a drain starts, and opens it again if the shutdown is canceled.
    fn set_main_state(&mut self, state: MainThreadState) {
        let was_draining = std::mem::replace(&mut self.main_state, state).is_draining;
        if state.is_draining && !was_draining {
            // Closing a listener resets the connections in its backlog.
            self.accept();
            self.listeners = None;
        } else if was_draining && !state.is_draining {
            self.drain = None;
            let mut listeners = Listeners::default();
            match listeners.bind(&self.config, self.poll.registry()) {
                Ok(()) => self.listeners = Some(listeners),
                Err(error) => log::error!("Failed to reopen the service port: {error}. Restart this node"),
            }
        }
    }

    fn take_back(&mut self, conn: ServiceConn) {
        let (stage, pending) = match conn.route {
            Route::Direct => (Stage::Waiting, conn.pending),
            Route::Dialed(node_id) | Route::Accepted(node_id) => {
                (Stage::Parked(ParkedLink::new(conn.pending), node_id), PendingBytes::default())
            }
        };
        if let Some(key) = self.add_session(conn.stream, conn.origin, stage) {
            self.sessions[key].pending = pending;
        }
    }

    /// Switches to another leader, or to none, and asks the former leader for the sessions. A request is sent
    /// again only if that leader returns it. This thread closes the other connections after a short time. It
    /// does not wait for them to fail, because TCP is slow to notice a network partition.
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
                Stage::Relaying(_) => self.drain(key, LEADER_CHANGE_DRAIN_MS),
                _ => {}
            }
        }
    }

    /// Closes the service port, and lets the relayed requests finish.
    fn shut_down(&mut self) {
        self.listeners = None;
        self.is_exiting = true;
        for key in self.keys() {
            match self.sessions[key].stage {
                Stage::Relaying(_) => self.drain(key, SHUTDOWN_DRAIN_MS),
                Stage::Draining(_) => {}
                _ => self.close(key),
            }
        }
    }

    fn keys(&self) -> Vec<usize> {
        self.sessions.iter().map(|(key, _)| key).collect()
    }

    fn drain(&mut self, key: usize, limit_ms: u64) {
        self.sessions[key].drain(now().plus_ms(self.timing.scale(limit_ms)));
        self.unsettled.insert(key);
        self.enqueue(key);
    }

    /// Advances the current drain notice, or starts the next one. A failed notice is simply repeated.
    fn send_drain_notice(&mut self) {
        let (Some(target), now) = (&self.target, now()) else { return };
        let drain = self.drain.get_or_insert(Drain { since: now, next_at: now, dial: None });
        if now >= drain.next_at {
            let notice = DrainNotice { drain_ms: now.ms_since(drain.since) };
            drain.next_at = now.plus_ms(self.timing.scale(DIAL_TIMEOUT_MS));
            drain.dial = RelayDial::start(target, Preamble::encode(&notice)).ok().and_then(|mut dial| {
                let interest = Interest::READABLE | Interest::WRITABLE;
                self.poll.registry().register(dial.stream_mut().source(), NOTICE, interest).ok()?;
                Some(dial)
            });
        }
        if drain.dial.as_mut().is_none_or(|dial| dial.advance(target).unwrap_or(true)) {
            drain.next_at = drain.next_at.min(now.plus_ms(NOTICE_INTERVAL_MS));
        }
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
                let (origin, pending) = (ClientOrigin::new(conn), PendingBytes::default());
                let route = Route::Direct;
                self.pass_to_main_thread(ServiceConn { stream, origin, route, pending, duplicate: None });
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

    /// Returns the key of the new session.
    fn add_session(&mut self, mut stream: Stream, origin: ClientOrigin, stage: Stage) -> Option<usize> {
        if let Err(error) = self.register(&mut stream, token(self.sessions.vacant_key(), Side::Client)) {
            self.warn(&format!("Failed to register a connection to the service port: {error}"));
            return None;
        }
        let limit_ms = match stage {
            Stage::Handshaking => TLS_HANDSHAKE_TIMEOUT_MS,
            _ if origin.session.is_some() => self.timing.scale(MOVE_WAIT_MS),
            _ => self.timing.scale(LEADER_WAIT_MS),
        };
        let (client, deadline) = (Socket::new(stream), now().plus_ms(limit_ms));
        let pending = PendingBytes::default();
        let key =
            self.sessions.insert(Session { client, origin, stage, pending, deadline, is_queued: false });
        self.status.connections.store(self.sessions.len(), Relaxed);
        self.unsettled.insert(key);
        self.settle_soon();
        Some(key)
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
        let is_draining = matches!(session.stage, Stage::Draining(_));
        let state = match &mut session.stage {
            Stage::Relaying(pipe) | Stage::Draining(pipe) => {
                let marker = session.origin.marker.as_deref().expect("each dial sets a marker");
                let traffic = pipe.pump(&mut session.client, &mut self.buffer, marker);
                self.status.input_bytes.fetch_add(traffic.request_bytes as u64, Relaxed);
                self.status.output_bytes.fetch_add(traffic.reply_bytes as u64, Relaxed);
                if is_draining && traffic.reply_bytes > 0 && !self.is_exiting {
                    self.drained_at = now();
                }
                pipe.state(&mut session.client, marker)
            }
            Stage::Parked(link, _) => link.pump(&mut session.client, &mut self.buffer, &mut session.origin),
            Stage::Handshaking => return self.advance_tls_handshake(key),
            Stage::Dialing(..) | Stage::Confirming(_) => return self.advance_dial(key),
            Stage::Waiting | Stage::Refused(_) => return,
        };
        match state {
            PipeState::Idle => {}
            PipeState::HasWork => self.enqueue(key),
            PipeState::Returned { session, pending } if !self.is_exiting => {
                self.on_session_returned(key, session, pending)
            }
            _ if is_draining => self.close_unmoved(key),
            _ => self.close(key),
        }
    }

    fn on_session_returned(&mut self, key: usize, record: String, pending: PendingBytes) {
        self.disconnect_leader(key);
        let session = &mut self.sessions[key];
        session.origin.session = Some(record);
        session.pending = pending;
        session.deadline = now().plus_ms(self.timing.scale(MOVE_WAIT_MS));
        self.unsettled.insert(key);
        self.settle_soon();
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
        match session.stage {
            Stage::Relaying(_) => {
                self.dial_failure = None;
                self.status.connections_total.fetch_add(1, Relaxed);
                self.unsettled.remove(&key);
                self.enqueue(key);
            }
            // The leader has counted its reason, or the client is gone.
            Stage::Refused(Response::Refused | Response::ResumedBlocked) => self.close(key),
            Stage::Refused(_) => self.close_unmoved(key),
            _ => {}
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
        let is_former_leader_silent =
            now.ms_since(self.drained_at) >= self.timing.scale(LEADER_CHANGE_DRAIN_MS);
        for key in keys {
            let is_late = now >= self.sessions[key].deadline;
            // A session that is past its deadline is refused only if no leader is reachable. A session that
            // is merely held back by `dials_max` keeps waiting.
            let has_no_leader = self.target.is_none() || self.dial_failure.is_some();
            let can_dial = self.dial_failure.as_ref().is_none_or(|(retry_at, _)| now >= *retry_at);
            match &self.sessions[key].stage {
                Stage::Waiting if self.is_serving() => self.serve_here(key),
                // The leadership transfer has failed.
                Stage::Parked(link, _) if self.is_serving() && link.is_collecting() => self.serve_here(key),
                Stage::Waiting if is_late && has_no_leader => self.refuse(key),
                Stage::Waiting if can_dial && dials < dials_max => {
                    dials += 1;
                    self.dial(key, now).unwrap_or_else(|error| self.on_dial_failed(key, &error));
                }
                Stage::Dialing(_, timeout) if now >= *timeout => {
                    self.on_dial_failed(key, &ErrorKind::TimedOut.into())
                }
                Stage::Handshaking | Stage::Parked(..) if is_late => self.close(key),
                Stage::Draining(_) if is_late && is_former_leader_silent => self.close_unmoved(key),
                _ => {}
            }
        }
    }

    fn dial(&mut self, key: usize, now: MonoMs) -> io::Result<()> {
        let Some(target) = &self.target else { return Ok(()) };
        let origin = &mut self.sessions[key].origin;
        if origin.is_tls() && !target.is_tls() {
            return Err(io::Error::other("a TLS client cannot be relayed while tls-cluster is off"));
        }
        origin.marker = Some(new_marker());
        let mut dial = RelayDial::start(target, Preamble::encode(origin))?;
        self.register(dial.stream_mut(), token(key, Side::Leader))?;
        self.sessions[key].stage = Stage::Dialing(dial, now.plus_ms(self.timing.scale(DIAL_TIMEOUT_MS)));
        Ok(())
    }

    /// A blocked main thread cannot report that it was deposed, so the Raft thread's target has priority.
    fn is_serving(&self) -> bool {
        self.main_state.is_serving && self.target.is_none()
    }

    fn serve_here(&mut self, key: usize) {
        let session = self.remove(key);
        self.pass_to_main_thread(session.into_service_conn());
    }

    fn pass_to_main_thread(&mut self, mut conn: ServiceConn) {
        if self.direct_clients.len() == self.direct_clients.capacity() {
            self.direct_clients.retain(|socket| socket.strong_count() > 0);
            self.direct_clients.reserve(self.direct_clients.len());
        }
        let tcp = conn.stream.tcp().filter(|_| matches!(conn.route, Route::Direct));
        conn.duplicate = tcp.and_then(|tcp| socket2::SockRef::from(tcp).try_clone().ok()).map(Arc::new);
        self.direct_clients.extend(conn.duplicate.iter().map(Arc::downgrade));
        self.main_thread.send(MainThreadMsg::Serve(Box::new(conn)));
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

    fn close_unmoved(&mut self, key: usize) {
        self.status.count_closed(CloseReason::LeaderChange);
        self.close(key);
    }

    fn close(&mut self, key: usize) {
        self.disconnect_leader(key);
        drop(self.remove(key));
    }

    /// Removes a session that has no connection to a leader.
    fn remove(&mut self, key: usize) -> Session {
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
