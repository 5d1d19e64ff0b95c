//! Moves the sockets of the service port between the main thread and the relay thread.

use super::MainThreadMsg;
use crate::net::{Host, Reactor, System};
use crate::relay::{self, Admission};

impl Reactor<System> {
    /// Handles the connections from the relay thread and from the Raft thread.
    pub(in crate::net) fn receive_service_connections(&mut self) {
        while let Some(relay) = &mut self.host.relay
            && let Ok(MainThreadMsg { arrival, duplicate }) = relay.incoming.try_recv()
        {
            match relay::admit(&mut self.server, arrival) {
                Admission::Serve(index, stream) => {
                    relay.duplicates.extend(duplicate.map(|duplicate| (index, duplicate)));
                    self.attach_client(index, stream);
                    // A session that has moved can bring requests.
                    self.io_threads.enqueue(index);
                }
                Admission::Return(conn) => self.host.return_to_relay(&self.server, *conn),
                Admission::Closed => {}
            }
        }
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
        if let Some(relay) = self.host.relay.as_mut().filter(|relay| are_due || relay.is_moving_sessions) {
            relay.is_moving_sessions = self.io_threads.has_moving_sessions();
            if !relay.is_moving_sessions {
                relay.wait_until_received();
            }
        }
    }
}
