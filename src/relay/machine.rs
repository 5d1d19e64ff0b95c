//! All sessions of a node's relay, with their deadlines and limits.

use super::notice::{Notice, NoticeSender};
use super::origin::{ClientOrigin, Preamble};
use super::pipe::{Direction, ParkedLink, PipeState, Socket};
use super::session::{DialError, Session, Stage};
use super::trailer::{Trailer, new_marker};
use super::{
    BATCH_MAX, BUFFER_BYTES, DetachedSession, Leader, LeaderChange, Link, LinkId, MainThreadState, Network,
    Readiness, Response, Route, ServiceConn,
};
use crate::cluster::ha::relay_status::RelayStatus;
use crate::cluster::ha::session_move::{CloseReason, MOVE_SILENCE_MS, MOVE_WAIT_MS};
use crate::server::Server;
use crate::server::connections::MAXCLIENTS_REACHED;
use crate::server::ha::sessions::PendingBytes;
use aikv_clients::client::ConnInfo;
use aikv_cluster::ids::{RelayDrops, Term};
use aikv_cluster::timing::Timing;
use aikv_db::handle::{Handle, HandleIssuer, HandleTable};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_tls::describe_error;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Fewer ready sessions than this are cheaper without a batch.
const BATCH_MIN: usize = 3;
/// How long a new connection waits for a leader.
const LEADER_WAIT_MS: u64 = 2_000;
pub(super) const TLS_HANDSHAKE_TIMEOUT_MS: u64 = 10_000;
/// Time limit for connecting to the leader and completing the node handshake.
const DIAL_TIMEOUT_MS: u64 = 2_000;
/// Pause after a failed dial. A new leader refuses clients until it has applied its log.
const REDIAL_INTERVAL_MS: u64 = 10;
/// After an unplanned change, the connections to the former leader are closed once it has sent nothing for
/// this long.
const LEADER_CHANGE_DRAIN_MS: u64 = 250;
/// Maximum time that shutdown waits for the replies to relayed requests.
const SHUTDOWN_DRAIN_MS: u64 = 1_000;
/// Maximum time that shutdown waits for all connections to close.
const SHUTDOWN_MS: u64 = 3_000;
/// How long a closing connection discards input after its last reply has been delivered.
const LINGER_MS: u64 = 1_000;
/// How long a draining or closing connection waits for a peer that takes none of its remaining replies.
const STALLED_CLOSE_MS: u64 = 10_000;
/// The number of connections that may be closing although `maxclients` is reached.
const CLOSING_RESERVE: usize = 4;
/// Maximum time that shutdown waits for the leader to confirm a [`Notice::Moved`].
const SHUTDOWN_REPORT_MS: u64 = 250;
/// Interval at which deadlines are checked.
const TIMER_INTERVAL_MS: u64 = 10;
const WARNING_INTERVAL_MS: u64 = 5_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OfSession {}

type SessionKey = Handle<OfSession>;

/// The drain notices of a stopping node.
struct Drain<N: Network> {
    /// When the first notice was started.
    since: MonoMs,
    sender: NoticeSender<N>,
}

/// The [`Notice::Moved`] that the relay owes to a new leader. The relay does not know whether that leader
/// waits for it, and so reports after each leader change.
struct Report<N: Network> {
    term: Term,
    /// When the relay gives up.
    deadline: MonoMs,
    sender: NoticeSender<N>,
}

/// The last dial, if it has failed.
struct FailedDial {
    retry_at: MonoMs,
    reason: String,
}

/// The connections of the service port that the main thread does not serve.
pub struct Relay<N: Network> {
    net: N,
    status: Arc<RelayStatus>,
    main_state: MainThreadState,
    /// `None` if there is no leader, or if this node is the leader.
    leader: Option<Leader>,
    /// The timing of the last leader.
    timing: Timing,
    /// The count for new preambles. Every session with a lower one is draining or has left its leader.
    drops: RelayDrops,
    failed_dial: Option<FailedDial>,
    drain: Option<Drain<N>>,
    report: Option<Report<N>>,
    /// When a former leader last sent bytes.
    drained_at: MonoMs,
    /// How long that leader may send nothing, for the default timing.
    silence_limit_ms: u64,
    /// When the remaining connections are abandoned. Set by [`Relay::shut_down`].
    exit_at: Option<MonoMs>,
    /// The queue has the sessions to serve.
    sessions: HandleTable<OfSession, Session<N>>,
    issuer: HandleIssuer<OfSession>,
    /// The sessions that are neither relaying nor closing.
    unsettled: BTreeSet<SessionKey>,
    /// When the unsettled sessions are next examined.
    settle_at: MonoMs,
    /// The sessions in [`Stage::Closing`].
    closing: BTreeSet<SessionKey>,
    /// When the closing sessions are next examined.
    linger_at: MonoMs,
    /// Reusable allocation for the queue of `sessions`.
    spare_ready: Vec<SessionKey>,
    buffer: Box<[u8]>,
    next_warning: MonoMs,
}

impl<N: Network> Relay<N> {
    /// Creates a relay that reports its statistics to `server`.
    pub fn new(net: N, server: &Server) -> Relay<N> {
        Relay {
            net,
            status: Arc::clone(server.cluster.service().relay_status()),
            main_state: MainThreadState::default(),
            leader: None,
            timing: Timing::default(),
            drops: RelayDrops(server.time.clock.wall_ms().unsigned_abs()),
            failed_dial: None,
            drain: None,
            report: None,
            drained_at: MonoMs::default(),
            silence_limit_ms: LEADER_CHANGE_DRAIN_MS,
            exit_at: None,
            sessions: HandleTable::default(),
            issuer: HandleIssuer::default(),
            unsettled: BTreeSet::new(),
            settle_at: MonoMs::default(),
            closing: BTreeSet::new(),
            linger_at: MonoMs::default(),
            spare_ready: Vec::new(),
            buffer: vec![0; BUFFER_BYTES].into_boxed_slice(),
            next_warning: MonoMs::default(),
        }
    }

    /// Returns the argument of [`Relay::new`].
    pub fn network(&mut self) -> &mut N {
        &mut self.net
    }

    /// Does the work that is due. Reads no clock while all sessions are relaying.
    pub fn run(&mut self) {
        let mut ready = self.sessions.take_queue(std::mem::take(&mut self.spare_ready));
        if ready.len() >= BATCH_MIN && self.net.can_batch() {
            for keys in ready.chunks(BATCH_MAX) {
                self.forward_batch(keys);
            }
        }
        for key in ready.drain(..) {
            self.serve(key);
        }
        self.spare_ready = ready;
        if !self.unsettled.is_empty() && self.net.now() >= self.settle_at {
            self.settle();
        }
        if !self.closing.is_empty() && self.net.now() >= self.linger_at {
            self.linger();
        }
        self.limit_closing();
        self.publish_drops();
        self.send_report();
        if self.main_state.is_draining {
            self.send_drain_notice();
        }
    }

    /// Returns how long the caller may wait before the next [`Relay::run`], or `None` for any time.
    pub(crate) fn sleep_ms(&self) -> Option<u64> {
        let has_notices = self.main_state.is_draining || self.report.is_some();
        let has_timers = !self.unsettled.is_empty() || !self.closing.is_empty() || has_notices;
        if self.sessions.has_queued() { Some(0) } else { has_timers.then_some(TIMER_INTERVAL_MS) }
    }

    /// Returns true if the service port should be open.
    pub fn accepts_clients(&self) -> bool {
        self.main_state.accepts_clients() && self.exit_at.is_none()
    }

    /// Returns true once [`Relay::shut_down`] is complete.
    pub fn has_stopped(&self) -> bool {
        self.exit_at
            .is_some_and(|at| (self.sessions.is_empty() && self.report.is_none()) || self.net.now() >= at)
    }

    // ---- input ----

    /// Notes an event of a watched link. A spurious event is harmless.
    pub fn on_event(&mut self, id: LinkId, readiness: Readiness) {
        let (LinkId::Client(token) | LinkId::Leader(token)) = id else { return };
        if let Some((key, session)) = self.sessions.find_token(token) {
            session.on_event(id, readiness);
            self.sessions.enqueue(key);
        }
    }

    /// Must be called whenever [`MainThreadState::update`] returns a different state.
    pub fn set_main_state(&mut self, state: MainThreadState) {
        let former = std::mem::replace(&mut self.main_state, state);
        if state.serving_term != former.serving_term && self.leader.is_none() {
            self.begin_report();
        }
        if !state.is_draining {
            self.drain = None;
        }
        self.settle_soon();
    }

    /// Switches to another leader, or to none, and requests the sessions from the former leader. A request is
    /// sent again only if that leader returns it. The other connections are closed once that leader is
    /// silent, because TCP is slow to notice a network partition.
    pub fn set_leader(&mut self, leader: Option<Leader>, change: LeaderChange) {
        let is_same = leader.as_ref().zip(self.leader.as_ref()).is_some_and(|(new, old)| new.continues(old));
        self.status.has_leader.store(leader.is_some(), Relaxed);
        self.timing = leader.as_ref().map_or(self.timing, |leader| leader.timing);
        let former = std::mem::replace(&mut self.leader, leader);
        self.settle_soon();
        if is_same {
            return;
        }
        self.drops.0 += 1;
        self.failed_dial = None;
        self.begin_report();
        if former.is_some() {
            self.silence_limit_ms = match change {
                LeaderChange::Planned => MOVE_SILENCE_MS,
                LeaderChange::Unplanned => LEADER_CHANGE_DRAIN_MS,
            };
        }
        for key in self.keys() {
            match self.sessions[key].stage {
                Stage::Dialing(..) | Stage::Confirming(_) => self.disconnect_leader(key),
                Stage::Relaying(_) => self.drain(key, self.silence_limit_ms),
                _ => {}
            }
        }
    }

    /// Adds a new client. A TLS link must be before its handshake.
    pub fn accept(&mut self, mut link: N::Link, conn: ConnInfo) {
        let origin = ClientOrigin::new(conn);
        if self.is_serving() && !link.is_tls() {
            let session = DetachedSession { origin, route: Route::Direct, pending: PendingBytes::default() };
            self.net.serve(ServiceConn { link, session });
        } else if self.connection_count() < self.status.client_room() {
            let stage = if link.is_tls() { Stage::Handshaking } else { Stage::Waiting };
            self.add_session(link, origin, stage, PendingBytes::default());
        } else {
            self.status.count_limit_refusal();
            let _best_effort = (!link.is_tls()).then(|| link.write(MAXCLIENTS_REACHED));
        }
    }

    /// Adds a connection that the main thread does not serve any more.
    pub fn take_back(&mut self, conn: ServiceConn<N::Link>) {
        let ServiceConn { link, session: DetachedSession { origin, route, pending } } = conn;
        let (stage, pending) = match route {
            Route::Direct => (Stage::Waiting, pending),
            Route::Dialed(_) => unreachable!("the main thread responds to a follower or disconnects it"),
            Route::Accepted(follower) => (Stage::Parked(ParkedLink::new(pending), follower), <_>::default()),
            Route::Closed(closing) => (Stage::Closing(closing), pending),
        };
        self.add_session(link, origin, stage, pending);
    }

    /// Lets the relayed requests finish, and closes all connections.
    pub fn shut_down(&mut self) {
        let limit_ms = self.timing.scale(SHUTDOWN_MS).min(self.main_state.exit_within_ms.unwrap_or(u64::MAX));
        self.exit_at = Some(self.net.now().plus_ms(limit_ms));
        if let Some(report) = &mut self.report {
            report.deadline = self.net.now().plus_ms(self.timing.scale(SHUTDOWN_REPORT_MS));
        }
        self.silence_limit_ms = LEADER_CHANGE_DRAIN_MS;
        for key in self.keys() {
            match self.sessions[key].stage {
                Stage::Relaying(_) => self.drain(key, SHUTDOWN_DRAIN_MS),
                Stage::Draining(_) | Stage::Closing(_) => {}
                _ => self.close(key),
            }
        }
    }

    /// Logs a warning unless there has been one recently, because every connection can cause one.
    pub(crate) fn warn(&mut self, message: &str) {
        let now = self.net.now();
        if now >= self.next_warning {
            self.next_warning = now.plus_ms(WARNING_INTERVAL_MS);
            log::warn!("{message}");
        }
    }

    fn add_session(
        &mut self,
        mut link: N::Link,
        origin: ClientOrigin,
        stage: Stage<N>,
        pending: PendingBytes,
    ) {
        let key = self.issuer.issue();
        if let Err(error) = self.net.watch(&mut link, LinkId::Client(key.token())) {
            self.issuer.retire(key);
            return self.warn(&format!("Failed to register a connection to the service port: {error}"));
        }
        let limit_ms = match stage {
            Stage::Handshaking => TLS_HANDSHAKE_TIMEOUT_MS,
            _ if origin.session.is_some() => self.timing.scale(MOVE_WAIT_MS),
            _ => self.timing.scale(LEADER_WAIT_MS),
        };
        if matches!(stage, Stage::Closing(_)) {
            self.closing.insert(key);
        } else {
            self.unsettled.insert(key);
            self.settle_soon();
        }
        let (client, waiting_since) = (Socket::new(link), self.net.now());
        let deadline = waiting_since.plus_ms(limit_ms);
        self.sessions.insert(key, Session { client, origin, stage, pending, deadline, waiting_since });
        self.publish_connection_count();
    }

    fn keys(&self) -> Vec<SessionKey> {
        self.sessions.handles_from(0).collect()
    }

    fn connection_count(&self) -> usize {
        self.sessions.len() - self.closing.len()
    }

    fn publish_connection_count(&self) {
        self.status.connections.store(self.connection_count(), Relaxed);
    }

    /// Waits for the end of the drain, because the leader would discard the replies that it still owes.
    fn publish_drops(&self) {
        let is_draining = |key: &SessionKey| matches!(self.sessions[*key].stage, Stage::Draining(_));
        if self.status.drops.load(Relaxed) != self.drops.0 && !self.unsettled.iter().any(is_draining) {
            self.status.drops.store(self.drops.0, Relaxed);
        }
    }

    fn drain(&mut self, key: SessionKey, limit_ms: u64) {
        let deadline = self.net.now().plus_ms(self.timing.scale(limit_ms));
        // All sessions drain at once, and share the limit.
        let backlog_max = self.main_state.moved_bytes_max / self.sessions.len();
        self.sessions[key].drain(deadline, backlog_max.max(1));
        self.unsettled.insert(key);
        self.sessions.enqueue(key);
    }

    fn send_drain_notice(&mut self) {
        let (Some(_), now) = (&self.leader, self.net.now()) else { return };
        let drain = self.drain.get_or_insert(Drain { since: now, sender: NoticeSender::new() });
        let notice = Notice::Drain { drain_ms: now.ms_since(drain.since) };
        drain.sender.poll(&mut self.net, notice, self.timing.scale(DIAL_TIMEOUT_MS));
    }

    /// Must be called whenever another leader, or none, gets the sessions.
    fn begin_report(&mut self) {
        let term = self.leader.as_ref().map(|leader| leader.term).or(self.main_state.serving_term);
        let deadline = self.net.now().plus_ms(self.timing.scale(MOVE_WAIT_MS));
        self.report = term.map(|term| Report { term, deadline, sender: NoticeSender::new() });
    }

    /// Reports once the leader has all awaited sessions, in whichever way the others have ended.
    fn send_report(&mut self) {
        self.report.take_if(|report| self.net.now() >= report.deadline);
        let Some(Report { term, sender, .. }) = &mut self.report else { return };
        if self.unsettled.iter().any(|key| self.sessions[*key].may_be_awaited()) {
            return;
        }
        if self.leader.is_none() {
            self.net.report(*term);
            self.report = None;
        } else if sender.poll(
            &mut self.net,
            Notice::Moved { term: *term },
            self.timing.scale(DIAL_TIMEOUT_MS),
        ) {
            self.report = None;
        }
    }

    // ---- serving ----

    /// Forwards one read of each relaying session. [`Relay::serve`] must follow for each key.
    fn forward_batch(&mut self, keys: &[SessionKey]) {
        let (mut flows, mut transfers) = (Vec::with_capacity(keys.len()), Vec::with_capacity(keys.len()));
        for key in keys {
            let Some(Session { client, stage: Stage::Relaying(pipe), .. }) = self.sessions.get(*key) else {
                continue;
            };
            let ready = |direction| Some((direction, pipe.transfer(client, direction)?));
            if let Some((direction, transfer)) = ready(Direction::Replies).or(ready(Direction::Requests)) {
                flows.push((*key, direction));
                transfers.push(transfer);
            }
        }
        let results = self.net.forward(&transfers);
        for ((key, direction), result) in flows.into_iter().zip(results) {
            let Session { client, stage: Stage::Relaying(pipe), .. } = &mut self.sessions[key] else {
                unreachable!("the session is still relaying")
            };
            pipe.on_forwarded(client, direction, &result);
            let counter = match direction {
                Direction::Requests => &self.status.input_bytes,
                Direction::Replies => &self.status.output_bytes,
            };
            counter.fetch_add(result.received.len() as u64, Relaxed);
        }
    }

    fn serve(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        let is_draining = matches!(session.stage, Stage::Draining(_));
        let (client, buffer) = (&mut session.client, &mut self.buffer[..]);
        let state = match &mut session.stage {
            Stage::Relaying(pipe) | Stage::Draining(pipe) => {
                let marker = &session.origin.marker;
                let traffic = pipe.pump(client, buffer, marker);
                self.status.input_bytes.fetch_add(traffic.request_bytes as u64, Relaxed);
                self.status.output_bytes.fetch_add(traffic.reply_bytes as u64, Relaxed);
                if is_draining && traffic.reply_bytes > 0 {
                    self.drained_at = self.net.now();
                    session.deadline = session.deadline.max(self.drained_at);
                }
                pipe.state(client, marker)
            }
            Stage::Parked(link, _) => {
                link.pump(client, buffer, &mut session.origin, self.main_state.moved_bytes_max)
            }
            Stage::Closing(closing) => closing.pump(client, buffer),
            Stage::Handshaking => return self.advance_tls_handshake(key),
            Stage::Dialing(..) | Stage::Confirming(_) => return self.advance_dial(key),
            Stage::Waiting | Stage::Refused(_) => return,
        };
        match state {
            PipeState::Idle => {}
            PipeState::HasWork => self.sessions.enqueue(key),
            PipeState::Returned { trailer, output } => self.on_session_returned(key, trailer, output),
            PipeState::Finished if is_draining => self.close_unmoved(key),
            PipeState::Finished => self.close(key),
            PipeState::Closed => drop(self.remove(key)),
        }
    }

    fn on_session_returned(&mut self, key: SessionKey, trailer: Trailer, output: Vec<u8>) {
        self.disconnect_leader(key);
        let session = &mut self.sessions[key];
        session.origin.session = Some(trailer.session);
        session.origin.is_awaited = trailer.is_awaited;
        session.pending = PendingBytes { input: trailer.input, output };
        if self.exit_at.is_some() {
            return self.close_unmoved(key);
        }
        session.waiting_since = self.net.now();
        session.deadline = session.waiting_since.plus_ms(self.timing.scale(MOVE_WAIT_MS));
        self.unsettled.insert(key);
        self.settle_soon();
    }

    fn advance_tls_handshake(&mut self, key: SessionKey) {
        let session = &mut self.sessions[key];
        match session.client.link.handshake() {
            Ok(false) => {}
            Ok(true) => {
                session.origin.record_certificate(&session.client.link);
                session.stage = Stage::Waiting;
                session.waiting_since = self.net.now();
                session.deadline = session.waiting_since.plus_ms(self.timing.scale(LEADER_WAIT_MS));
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

    fn advance_dial(&mut self, key: SessionKey) {
        if let Err(error) = self.sessions[key].connect(&mut self.net) {
            return self.on_dial_failed(key, error);
        }
        match self.sessions[key].stage {
            Stage::Relaying(_) => {
                self.failed_dial = None;
                self.status.connections_total.fetch_add(1, Relaxed);
                self.unsettled.remove(&key);
                self.sessions.enqueue(key);
            }
            // The leader has counted its reason, or the client is gone.
            Stage::Refused(Response::Refused | Response::ResumedBlocked) => self.close(key),
            Stage::Refused(_) => self.close_unmoved(key),
            _ => {}
        }
        self.settle_soon();
    }

    fn on_dial_failed(&mut self, key: SessionKey, error: DialError) {
        self.disconnect_leader(key);
        let now = self.net.now();
        let reason = match &error {
            DialError::NotServing => "that node does not serve clients now".to_owned(),
            DialError::Io(error) => describe_error(error),
        };
        self.failed_dial =
            Some(FailedDial { retry_at: now.plus_ms(REDIAL_INTERVAL_MS), reason: reason.clone() });
        if matches!(error, DialError::Io(_)) {
            self.status.report_dial_failure(now, reason);
            self.warn(&format!("Clients of the service port must wait: {}", self.obstacle()));
        }
    }

    /// Returns why no client reaches a leader.
    fn obstacle(&self) -> String {
        match self.leader.as_ref().zip(self.failed_dial.as_ref()) {
            Some((Leader { node_id, address, .. }, FailedDial { reason, .. })) => {
                format!("cannot relay to the leader {node_id} at {address}: {reason}")
            }
            None => "this node knows no leader; see CLUSTER RAFT".to_owned(),
        }
    }

    // ---- sessions that are not relaying ----

    fn settle_soon(&mut self) {
        self.settle_at = MonoMs::default();
    }

    /// Passes each waiting session to the main thread or connects it to the leader. Also enforces the
    /// deadlines.
    fn settle(&mut self) {
        let now = self.net.now();
        self.settle_at = now.plus_ms(TIMER_INTERVAL_MS);
        // The next leader pauses all commands until the awaited sessions have arrived, so they go first.
        let (mut keys, others): (Vec<SessionKey>, Vec<SessionKey>) =
            self.unsettled.iter().partition(|key| self.sessions[**key].origin.is_awaited);
        keys.extend(others);
        let mut dials =
            keys.iter().filter(|key| matches!(self.sessions[**key].stage, Stage::Dialing(..))).count();
        let dials_max = self.leader.as_ref().map_or(0, |leader| leader.dials_max);
        let is_former_leader_silent =
            now.ms_since(self.drained_at) >= self.timing.scale(self.silence_limit_ms);
        let serving_term = self.main_state.serving_term.filter(|_| self.is_serving());
        for key in keys {
            let deadline = self.sessions[key].deadline;
            let (is_late, is_stalled) = (now >= deadline, now >= deadline.plus_ms(STALLED_CLOSE_MS));
            // A session that is past its deadline is refused only if no leader is reachable. A session that
            // is merely held back by `dials_max` keeps waiting.
            let has_no_leader = self.leader.is_none() || self.failed_dial.is_some();
            let can_dial = self.failed_dial.as_ref().is_none_or(|failed| now >= failed.retry_at);
            match &self.sessions[key].stage {
                Stage::Waiting if serving_term.is_some() => self.serve_here(key),
                // The leadership transfer has failed. In a later term, the follower requests the session.
                Stage::Parked(link, by) if serving_term == Some(by.term) && link.is_collecting() => {
                    self.serve_here(key)
                }
                Stage::Waiting if is_late && has_no_leader => self.refuse(key),
                Stage::Waiting if can_dial && dials < dials_max => {
                    dials += 1;
                    self.dial(key, now).unwrap_or_else(|error| self.on_dial_failed(key, error.into()));
                }
                Stage::Dialing(_, timeout) if now >= *timeout => {
                    self.on_dial_failed(key, DialError::Io(ErrorKind::TimedOut.into()))
                }
                Stage::Handshaking | Stage::Parked(..) if is_late => self.close(key),
                // The leader only seems silent.
                Stage::Draining(pipe) if pipe.is_waiting_for_client() && !is_stalled => {}
                Stage::Draining(_) if is_late && is_former_leader_silent => self.close_unmoved(key),
                _ => {}
            }
        }
    }

    fn dial(&mut self, key: SessionKey, now: MonoMs) -> io::Result<()> {
        let session = &mut self.sessions[key];
        if session.origin.is_tls() && !self.leader.as_ref().is_some_and(|leader| leader.is_tls) {
            return Err(io::Error::other("a TLS client cannot be relayed while tls-cluster is off"));
        }
        session.check_for_hangup(now);
        session.origin.marker = new_marker();
        session.origin.drops = self.drops;
        let dial = self.net.dial(Preamble::encode(&session.origin), LinkId::Leader(key.token()))?;
        session.stage = Stage::Dialing(dial, now.plus_ms(self.timing.scale(DIAL_TIMEOUT_MS)));
        Ok(())
    }

    /// A blocked main thread cannot report that it was deposed, so the Raft thread's leader has priority.
    fn is_serving(&self) -> bool {
        self.main_state.serving_term.is_some() && self.leader.is_none()
    }

    fn serve_here(&mut self, key: SessionKey) {
        let mut session = self.remove(key);
        session.check_for_hangup(self.net.now());
        self.net.serve(session.into_service_conn());
    }

    fn refuse(&mut self, key: SessionKey) {
        self.warn(&format!("Closing connections to the service port: {}", self.obstacle()));
        self.status.refused.fetch_add(1, Relaxed);
        self.close(key);
    }

    // ---- closing ----

    fn close_unmoved(&mut self, key: SessionKey) {
        self.status.count_closed(CloseReason::LeaderChange);
        self.close(key);
    }

    /// Ends a session. Its connection stays open until the peer has the remaining replies.
    fn close(&mut self, key: SessionKey) {
        if matches!(self.sessions[key].stage, Stage::Handshaking) {
            return drop(self.remove(key));
        }
        let closing = self.sessions[key].take_last_replies();
        self.disconnect_leader(key);
        self.sessions[key].stage = Stage::Closing(closing);
        self.unsettled.remove(&key);
        self.closing.insert(key);
        self.publish_connection_count();
        self.sessions.enqueue(key);
    }

    /// Enforces the deadlines of the closing sessions. No event reports that bytes have been delivered.
    fn linger(&mut self) {
        let now = self.net.now();
        self.linger_at = now.plus_ms(TIMER_INTERVAL_MS);
        for key in self.closing.iter().copied().collect::<Vec<_>>() {
            let session = &mut self.sessions[key];
            let Stage::Closing(closing) = &mut session.stage else { unreachable!("the session is closing") };
            if let Some(undelivered) = closing.poll_progress(&session.client) {
                session.deadline = now.plus_ms(if undelivered == 0 { LINGER_MS } else { STALLED_CLOSE_MS });
                self.sessions.enqueue(key);
            } else if now >= session.deadline {
                drop(self.remove(key));
            }
        }
    }

    /// Closing sessions may use only the descriptors that `maxclients` reserves and no client uses, which are
    /// two per client. Drops those that are nearest to their deadline.
    fn limit_closing(&mut self) {
        if self.closing.len() <= CLOSING_RESERVE {
            return;
        }
        let limit = CLOSING_RESERVE + 2 * self.status.client_room().saturating_sub(self.connection_count());
        if self.closing.len() > limit {
            let mut keys: Vec<SessionKey> = self.closing.iter().copied().collect();
            keys.sort_by_key(|key| Reverse(self.sessions[*key].deadline));
            // Some more are dropped, so that not every close needs a sort.
            for key in keys.split_off(limit - limit / 8) {
                drop(self.remove(key));
            }
        }
    }

    /// Removes a session that has no connection to a leader.
    fn remove(&mut self, key: SessionKey) -> Session<N> {
        let mut session = self.sessions.remove(key).expect("the session exists");
        self.issuer.retire(key);
        self.unsettled.remove(&key);
        self.closing.remove(&key);
        self.publish_connection_count();
        self.net.unwatch(&mut session.client.link);
        session
    }

    fn disconnect_leader(&mut self, key: SessionKey) {
        if let Some(mut link) = self.sessions[key].take_leader_link() {
            self.net.unwatch(&mut link);
        }
    }
}
