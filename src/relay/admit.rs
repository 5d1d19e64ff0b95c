//! The main thread's side of the service port. The main thread receives connections while it is the leader,
//! and returns them to the relay at a planned leader change, or to be closed.

use super::notice::Notice;
use super::origin::{ClientOrigin, Preamble};
use super::pipe::Closing;
use super::{DetachedSession, Follower, Link, Peer, Response, Route, ServiceConn};
use crate::cluster::ha::RelayedBy;
use crate::server::Server;
use crate::server::connections::{is_protected, service_client_limit};
use crate::server::ha::sessions::{OutgoingSession, PendingBytes, moved_bytes_max};
use aikv_clients::client::CloseMode;
use aikv_clients::client::session::FirstRequest;
use aikv_cluster::ids::{NodeId, Term};
use aikv_config::EndpointType;
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::reply::OutputPart;
use aikv_sys::log;
use bytes::Bytes;

/// The part of the main thread's state that the relay needs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct MainThreadState {
    /// The term in which this node serves clients.
    pub(super) serving_term: Option<Term>,
    /// The node has been ready once.
    pub(super) has_started: bool,
    /// The node is shutting down, and its clients must go to other nodes.
    pub(super) is_draining: bool,
    /// What remains of `shutdown-timeout`. `None` until the process exits, or without such a timeout.
    pub(super) exit_within_ms: Option<u64>,
    /// The limit of the bytes that a moving session may buffer.
    pub(super) moved_bytes_max: usize,
    /// The value of `tcp-keepalive`.
    pub(crate) keepalive_s: u32,
    /// The value of `cluster-preferred-endpoint-type`. `None` before the first update.
    pub(super) endpoint_type: Option<EndpointType>,
    /// Protected mode rejects the remote clients of the Sentinel port.
    pub(super) is_protected: bool,
    /// The value of `maxclients`. `None` before the first update.
    pub(super) maxclients: Option<usize>,
}

impl MainThreadState {
    /// Returns the state that follows `self`. Also publishes the room for clients.
    #[must_use]
    pub fn update(self, server: &Server) -> MainThreadState {
        let room = service_client_limit(server.max_clients()).saturating_sub(server.clients.len());
        server.cluster.service().relay_status().set_client_room(room);
        let serving_term = serving_term(server);
        let is_ready = || server.cluster.node().is_some() && server.unready_reason().is_none();
        MainThreadState {
            serving_term,
            has_started: self.has_started || serving_term.is_some() || is_ready(),
            is_draining: server.lifecycle.is_draining(),
            exit_within_ms: server.lifecycle.exit_within_ms(&server.config, server.time.now.mono()),
            moved_bytes_max: moved_bytes_max(&server.config),
            maxclients: Some(server.max_clients() as usize),
            keepalive_s: server.config.tcp_keepalive,
            endpoint_type: Some(server.config.cluster_preferred_endpoint_type),
            is_protected: server.config.has_sentinel_port() && is_protected(&server.config, &server.acl),
        }
    }

    /// Returns true if the service port should be open. A load balancer may still count a restarted node as
    /// up, and would cut its connections when the next readiness check fails.
    pub fn accepts_clients(self) -> bool {
        self.has_started && !self.is_draining
    }
}

fn serving_term(server: &Server) -> Option<Term> {
    server.cluster.node().filter(|_| server.cluster.is_serving_service(&server.config))?.shard.term()
}

/// A connection or a report that reaches the main thread.
pub enum Arrival<L> {
    /// This node's relay has accepted the connection, or returns it.
    FromRelay(Box<ServiceConn<L>>),
    /// This node's relay has no awaited session left to move to this leader of the given term.
    Report(Term),
    /// The Raft thread has authenticated the follower, and has not decoded the preamble, which can be large.
    FromFollower {
        /// The follower.
        node_id: NodeId,
        /// The connection from the follower.
        link: L,
        /// The encoded description of the client, or a notice.
        preamble: Vec<u8>,
    },
}

/// The next step for the caller of [`admit`].
pub enum Admission<L> {
    /// Serve the client with this index on it.
    Serve(ClientIndex, L),
    /// Give it to [`Relay::take_back`](super::Relay::take_back), after the current [`MainThreadState`].
    Return(Box<ServiceConn<L>>),
    /// Nothing. The link is closed.
    Closed,
}

/// Starts or continues the session of a connection, or handles its notice.
pub fn admit<L: Link>(server: &mut Server, arrival: Arrival<L>) -> Admission<L> {
    let conn = match arrival {
        Arrival::FromRelay(conn) => *conn,
        Arrival::Report(term) => {
            if let Some(node) = server.cluster.node() {
                let my_id = node.my_id().clone();
                on_relay_report(server, my_id, term);
            }
            return Admission::Closed;
        }
        Arrival::FromFollower { node_id, mut link, preamble } => match Preamble::decode(&preamble) {
            Some(Preamble::Client(origin)) => {
                let (route, pending) = (Route::Dialed(node_id), PendingBytes::default());
                ServiceConn { link, session: DetachedSession { origin, route, pending } }
            }
            Some(Preamble::Notice(notice)) => {
                match notice {
                    Notice::Drain { drain_ms } => {
                        server.with_sessions(|sessions| sessions.close_quiet_clients(&node_id, drain_ms))
                    }
                    Notice::Moved { term } => on_relay_report(server, node_id, term),
                }
                let _repeated_if_lost = link.write(&[Response::Accepted as u8]);
                return Admission::Closed;
            }
            None => {
                log::warn!("Node {node_id} has sent an invalid relay preamble");
                return Admission::Closed;
            }
        },
    };
    match (&conn.session.route, serving_term(server)) {
        // Relaying the connection again could create a loop.
        (Route::Dialed(_), None) => Admission::Closed,
        (Route::Accepted(follower), Some(term)) if follower.term != term => Admission::Return(Box::new(conn)),
        (_, None) => Admission::Return(Box::new(conn)),
        (_, Some(_)) => serve(server, conn),
    }
}

/// Records that the relay of `node_id` has moved its awaited sessions to the leader of `term`.
fn on_relay_report(server: &mut Server, node_id: NodeId, term: Term) {
    server.cluster.service_mut().moves.reports.insert(node_id, term);
    server.check_session_pause();
}

fn serve<L: Link>(server: &mut Server, mut conn: ServiceConn<L>) -> Admission<L> {
    let index = match conn.session.origin.session.take() {
        None => conn.start_session(server),
        Some(session) => conn.resume_session(server, &session),
    };
    let Some(client) = index.and_then(|index| server.clients.get(index)) else {
        let peer = if conn.is_direct() { Peer::Client } else { Peer::Follower };
        conn.session.route =
            Route::Closed(Closing::new([std::mem::take(&mut conn.session.pending.output).into()], peer));
        return Admission::Return(Box::new(conn));
    };
    let (index, id) = (client.index, client.id);
    if let Route::Dialed(node_id) | Route::Accepted(Follower { node_id, .. }) = conn.session.route {
        let ClientOrigin { marker, drops, .. } = conn.session.origin;
        let by = RelayedBy { node_id, marker, drops, since: server.time.now.mono() };
        server.cluster.service_mut().record_relayed_client(id, by);
    }
    Admission::Serve(index, conn.link)
}

impl<L: Link> ServiceConn<L> {
    fn start_session(&mut self, server: &mut Server) -> Option<ClientIndex> {
        // Respond first, so that the follower forwards a rejection to the client.
        if !self.respond(Response::Accepted) {
            return None;
        }
        self.add_client(server).map_err(|rejection| self.session.pending.output.extend(rejection)).ok()
    }

    fn resume_session(&mut self, server: &mut Server, session: &str) -> Option<ClientIndex> {
        let Ok(index) = self.add_client(server) else {
            self.respond(Response::Refused);
            return None;
        };
        let first = server.with_sessions(|sessions| sessions.resume(index, session, &self.session.pending));
        let response = match first {
            Some(FirstRequest::New) => Response::Resumed,
            Some(FirstRequest::Blocked) if !self.link.has_peer_closed() => Response::ResumedBlocked,
            Some(FirstRequest::Blocked) | None => Response::Refused,
        };
        if !self.respond(response) || response == Response::Refused {
            server.close_client(index, CloseMode::Now);
            return None;
        }
        Some(index)
    }

    /// Fails with the reply for the client if `maxclients` or protected mode rejects it.
    fn add_client(&self, server: &mut Server) -> Result<ClientIndex, &'static [u8]> {
        let origin = &self.session.origin;
        let index = server.accept(origin.conn_info(&self.link))?;
        if let Some(client) = server.clients.get_mut(index).filter(|_| origin.hangup_after_ms.is_some()) {
            client.record_hangup_after(origin.hangup_after_ms);
        }
        if self.link.is_tls() {
            server.on_tls_established(index, origin.certificate_names(server.config.tls_auth_clients_user));
        }
        Ok(index)
    }

    /// Responds if a follower waits for that. Returns false if the connection is broken.
    fn respond(&mut self, response: Response) -> bool {
        !matches!(self.session.route, Route::Dialed(_)) || matches!(self.link.write(&[response as u8]), Ok(1))
    }
}

/// Removes the sessions that leave this leader, once they are due. The relay must have them before the
/// Raft thread gets the report of the pause, because the followers do not wait for a silent former leader.
pub fn take_departures(server: &mut Server) -> Vec<(ClientIndex, DetachedSession)> {
    let Some(term) = server.cluster.node().and_then(|node| node.shard.term()) else { return Vec::new() };
    let departures = server.with_sessions(|sessions| sessions.take_departures());
    departures.into_iter().map(|session| (session.index, detach(server, term, session))).collect()
}

fn detach(server: &Server, term: Term, outgoing: OutgoingSession) -> DetachedSession {
    let OutgoingSession { index, session, is_awaited, pending } = outgoing;
    let client = server.clients.get(index).expect("the client has not been removed yet");
    let by = server.cluster.service().relayed_by(client.id);
    let mut origin = ClientOrigin::new(client.conn.clone());
    origin.session = Some(session);
    origin.is_awaited = is_awaited;
    origin.marker = by.map(|by| by.marker.clone()).unwrap_or_default();
    origin.drops = by.map(|by| by.drops).unwrap_or_default();
    let follower = by.map(|by| Follower { node_id: by.node_id.clone(), term });
    DetachedSession { origin, route: follower.map_or(Route::Direct, Route::Accepted), pending }
}

/// Returns the session with which the relay closes a client's connection, or `None` unless the client belongs
/// to the service port.
pub fn closed_session(server: &mut Server, index: ClientIndex) -> Option<DetachedSession> {
    let client = server.clients.get(index).filter(|client| client.conn.is_service())?;
    let peer = server.cluster.service().relayed_by(client.id).map_or(Peer::Client, |_| Peer::Follower);
    let mut replies = Vec::new();
    if server.cluster.service_mut().owed_replies.remove(&client.id) {
        client.reply.for_each_part(0..client.reply.pending_bytes(), |part| match part {
            OutputPart::Shared(bytes) => replies.push(bytes),
            OutputPart::Borrowed(bytes) => replies.push(Bytes::copy_from_slice(bytes)),
        });
    }
    let (origin, pending) = (ClientOrigin::default(), PendingBytes::default());
    Some(DetachedSession { origin, route: Route::Closed(Closing::new(replies, peer)), pending })
}
