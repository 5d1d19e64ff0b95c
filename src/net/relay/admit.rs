//! Moves the sockets of the service port between the main thread and the relay thread.

use super::{MainThreadMsg, RelayMsg};
use crate::net::connection::{Connection, Stream};
use crate::net::{Reactor, client_token};
use crate::relay::{self, Admission, DetachedSession, ServiceConn};
use aikv_clients::client::CloseMode;
use aikv_db::client_id::ClientIndex;
use aikv_sys::log;

impl Reactor {
    /// Handles the connections from the relay thread and from the Raft thread.
    pub(in crate::net) fn receive_service_connections(&mut self) {
        while let Some(relay) = &mut self.relay
            && let Ok(MainThreadMsg { arrival, duplicate }) = relay.incoming.try_recv()
        {
            match relay::admit(&mut self.server, arrival) {
                Admission::Serve(index, stream) => {
                    relay.duplicates.extend(duplicate.map(|duplicate| (index, duplicate)));
                    self.attach_client(index, stream);
                }
                Admission::Return(conn) => self.return_to_relay(*conn),
                Admission::Closed => {}
            }
        }
    }

    fn attach_client(&mut self, index: ClientIndex, stream: Stream) {
        let token = client_token(index, self.server.clients.get(index).expect("the client was admitted").id);
        if self.io_threads.is_active() {
            self.assign_to_worker(stream, token);
            return self.io_threads.enqueue(index);
        }
        match Connection::register(stream, token, &self.server.config, self.poll.registry()) {
            Ok(connection) => self.connections.insert(index, connection),
            Err(error) => {
                log::limited!(Warn, "failed accepts", "Failed to register client connection: {error}");
                return self.server.close_client(index, CloseMode::Now);
            }
        }
        self.enqueue_next(index);
    }

    /// Passes the sessions that leave this leader to the relay thread. That takes several iterations if I/O
    /// threads have their sockets.
    pub(in crate::net) fn move_sessions(&mut self) {
        let are_due = self.server.cluster.are_departures_due();
        if are_due {
            self.send_replies();
            for (index, session) in relay::take_departures(&mut self.server) {
                self.detach_client(index, session);
            }
        }
        if let Some(relay) = self.relay.as_mut().filter(|relay| are_due || relay.is_moving_sessions) {
            relay.is_moving_sessions = self.io_threads.has_moving_sessions();
            if !relay.is_moving_sessions {
                relay.wait_until_received();
            }
        }
    }

    /// Passes a client's socket to the relay thread, unless it is already there.
    pub(in crate::net) fn detach_client(&mut self, index: ClientIndex, session: DetachedSession) {
        match self.remove_connection(index) {
            Some(mut connection) => {
                connection.detach(self.poll.registry());
                self.return_to_relay(ServiceConn { link: connection.into_stream(), session });
            }
            None => self.release_moving_session(index, session),
        }
    }

    pub(in crate::net) fn return_to_relay(&mut self, conn: ServiceConn<Stream>) {
        if let Some(relay) = &mut self.relay {
            // Otherwise the relay thread would return the connection at once.
            relay.publish(&self.server);
            relay.link.send(RelayMsg::Returned(Box::new(conn)));
        }
    }
}
