//! The main thread's side of the service port. The main thread receives connections while it is the leader,
//! and gives them back at a planned leader change.

use super::{ClientOrigin, MainThreadMsg, MovingSession, RelayMsg, Response, Route, ServiceConn};
use crate::cluster::service::RelayedBy;
use crate::net::connection::{Connection, Stream};
use crate::net::{Reactor, client_token};
use crate::server::cluster::sessions::Departure;
use aikv_clients::client::CloseMode;
use aikv_clients::client::session::FirstRequest;
use aikv_db::client_id::ClientIndex;
use aikv_sys::log;

impl Reactor {
    /// Handles the messages of the relay thread, and the preambles that the Raft thread has received.
    pub(in crate::net) fn receive_service_connections(&mut self) {
        while let Some(relay) = &mut self.relay
            && let Ok(message) = relay.incoming.try_recv()
        {
            let is_serving = self.server.cluster.is_serving_service(&self.server.config);
            match message {
                MainThreadMsg::Serve(conn) if is_serving => self.admit_service_connection(*conn),
                // Close the connection, because relaying it again could create a loop.
                MainThreadMsg::Serve(conn) if matches!(conn.route, Route::Dialed(_)) => {}
                MainThreadMsg::Serve(conn) => self.decline(conn),
                MainThreadMsg::Drain(node_id, notice) => {
                    self.server.close_quiet_clients(&node_id, notice.drain_ms)
                }
            }
        }
    }

    fn decline(&mut self, conn: Box<ServiceConn>) {
        if let Some(relay) = &mut self.relay {
            // Otherwise the relay thread would return the connection at once.
            relay.publish(&self.server);
            relay.link.send(RelayMsg::Declined(conn));
        }
    }

    fn admit_service_connection(&mut self, mut conn: ServiceConn) {
        let index = match conn.origin.session.take() {
            None => self.start_session(&mut conn),
            Some(session) => self.resume_session(&mut conn, &session),
        };
        let Some(client) = index.and_then(|index| self.server.clients.get(index)) else { return };
        let (index, id) = (client.index, client.id);
        if let Route::Dialed(node_id) | Route::Accepted(node_id) = conn.route {
            let by = RelayedBy { node_id, marker: conn.origin.marker, since: self.server.time.now.mono() };
            self.server.cluster.service_mut().record_relayed_client(id, by);
        }
        if let Some((relay, duplicate)) = self.relay.as_mut().zip(conn.duplicate) {
            relay.duplicates.insert(index, duplicate);
        }
        self.attach_client(index, conn.stream, client_token(index, id));
    }

    fn start_session(&mut self, conn: &mut ServiceConn) -> Option<ClientIndex> {
        // Respond first, so that the follower forwards a rejection to the client.
        if !conn.respond(Response::Accepted) {
            return None;
        }
        self.add_service_client(conn).map_err(|rejection| drop(conn.stream.write(rejection))).ok()
    }

    fn resume_session(&mut self, conn: &mut ServiceConn, session: &str) -> Option<ClientIndex> {
        let Ok(index) = self.add_service_client(conn) else {
            conn.respond(Response::Refused);
            return None;
        };
        let response = match self.server.resume_session(index, session, &conn.pending) {
            Some(FirstRequest::New) => Response::Resumed,
            Some(FirstRequest::Blocked) if !conn.stream.has_peer_closed() => Response::ResumedBlocked,
            Some(FirstRequest::Blocked) | None => Response::Refused,
        };
        if !conn.respond(response) || response == Response::Refused {
            self.server.close_client(index, CloseMode::Now);
            return None;
        }
        Some(index)
    }

    /// Fails with the reply for the client if `maxclients` or protected mode rejects it.
    fn add_service_client(&mut self, conn: &ServiceConn) -> Result<ClientIndex, &'static [u8]> {
        let index = self.server.accept(conn.origin.conn_info(&conn.stream))?;
        if conn.stream.is_tls() {
            let names = conn.origin.certificate_names(self.server.config.tls_auth_clients_user);
            self.server.on_tls_established(index, names);
        }
        Ok(index)
    }

    fn attach_client(&mut self, index: ClientIndex, stream: Stream, token: usize) {
        if self.io_threads.is_active() {
            self.assign_to_worker(stream, token);
            return self.io_threads.enqueue(index);
        }
        match Connection::register(stream, token, &self.server.config, self.poll.registry()) {
            Ok(connection) => self.connections.insert(index, connection),
            Err(error) => {
                log::warn!("Failed to register client connection: {error}");
                return self.server.close_client(index, CloseMode::Now);
            }
        }
        self.enqueue_next(index);
    }

    /// Passes the sessions that leave this leader to the relay thread. Must run before the Raft thread hears
    /// of the pause, because followers wait only a short time for their sessions once the term has changed.
    pub(in crate::net) fn move_sessions(&mut self) {
        if !self.server.are_departures_due() {
            return;
        }
        self.send_replies();
        for Departure { index, session, pending } in self.server.take_departures() {
            let client = self.server.clients.get(index).expect("the client has not been removed yet");
            let by = self.server.cluster.service().relayed_by(client.id);
            let mut origin = ClientOrigin::new(client.conn.clone());
            origin.session = Some(session);
            origin.marker = by.and_then(|by| by.marker.clone());
            let route = by.map_or(Route::Direct, |by| Route::Accepted(by.node_id.clone()));
            let session = MovingSession { origin, route, pending };
            match self.connections.remove(index) {
                Some(mut connection) => {
                    connection.detach(self.poll.registry());
                    self.send_to_relay(session, connection);
                }
                None => self.release_moving_session(index, session),
            }
        }
    }

    /// Passes a session and its detached connection to the relay thread.
    pub(in crate::net) fn send_to_relay(&mut self, session: MovingSession, connection: Connection) {
        let MovingSession { origin, route, pending } = session;
        let stream = connection.into_stream();
        self.decline(Box::new(ServiceConn { stream, origin, route, pending, duplicate: None }));
    }
}

impl ServiceConn {
    /// Responds if a follower waits for that. Returns false if the connection is broken.
    fn respond(&mut self, response: Response) -> bool {
        !matches!(self.route, Route::Dialed(_)) || matches!(self.stream.write(&[response as u8]), Ok(1))
    }
}
