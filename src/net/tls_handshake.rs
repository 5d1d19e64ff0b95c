//! Scheduling of TLS handshakes. A handshake takes up to a millisecond of CPU time, mostly to compute a
//! signature. Handshakes are therefore queued, and get a fixed time budget per event-loop iteration. The
//! budget keeps a connection storm from stalling established clients. Clients that do not finish their
//! handshake in time are disconnected.

use super::connection::Connection;
use super::{Reactor, token_index};
use aikv_clients::client::{ClientRole, CloseMode};
use aikv_db::client_id::ClientIndex;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_tls::describe_error;
use std::collections::VecDeque;
use std::io;

/// The least time for handshakes per iteration. No further step starts once the time is used up. An I/O
/// thread needs no more, because it runs no commands and its iterations stay short.
pub(super) const HANDSHAKE_BUDGET_NS: u64 = 500_000;
/// Time that a client has to complete its handshake.
const HANDSHAKE_TIMEOUT_MS: u64 = 10_000;

/// One thread's TLS handshakes in progress, identified by their connection tokens.
#[derive(Default)]
pub(super) struct TlsHandshakes {
    /// Handshakes that can make progress.
    ready: VecDeque<usize>,
    /// Incoming handshakes, oldest first, each with the start of its timeout.
    incoming: VecDeque<(usize, MonoMs)>,
}

impl TlsHandshakes {
    /// Returns true if any handshake can make progress.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns true if an incoming handshake may still time out.
    pub(super) fn has_timeouts(&self) -> bool {
        !self.incoming.is_empty()
    }

    /// Starts the timeout for a newly accepted client.
    pub(super) fn start_timeout(&mut self, token: usize, now: MonoMs) {
        self.incoming.push_back((token, now));
    }

    /// Queues a handshake after an event on its socket.
    pub(super) fn queue(&mut self, connection: &mut Connection) {
        if connection.try_mark_queued() {
            self.ready.push_back(connection.token());
        }
    }

    /// Takes the token of the next handshake that can make progress.
    pub(super) fn take_ready(&mut self) -> Option<usize> {
        self.ready.pop_front()
    }

    /// Takes the token of the next handshake that has timed out. `find` looks up a connection by token.
    #[inline]
    pub(super) fn take_timed_out<'a>(
        &mut self,
        now: MonoMs,
        find: impl Fn(usize) -> Option<&'a Connection>,
    ) -> Option<usize> {
        while let Some((token, since)) = self.incoming.front().copied() {
            let connection = find(token).filter(|known| known.token() == token && known.is_connecting());
            if connection.is_some() && now.ms_since(since) < HANDSHAKE_TIMEOUT_MS {
                return None;
            }
            self.incoming.pop_front();
            match connection {
                None => {}
                // The handshake is waiting in this server's queue, so the delay is not the client's fault.
                // Restart the timeout.
                Some(connection) if connection.is_queued() => self.start_timeout(token, now),
                Some(_) => return Some(token),
            }
        }
        None
    }
}

impl Reactor {
    /// Starts the handshake timeout for a newly accepted client.
    pub(super) fn start_handshake_timeout(&mut self, token: usize) {
        self.handshakes.start_timeout(token, self.server.time.now.mono());
    }

    /// Queues a handshake after an event on its socket.
    pub(super) fn queue_handshake(&mut self, index: ClientIndex) {
        if let Some(connection) = self.connections.get_mut(index) {
            self.handshakes.queue(connection);
        }
    }

    /// Advances queued handshakes until the time budget is used up. Always advances at least one.
    pub(super) fn process_handshakes(&mut self) {
        self.time_out_handshakes();
        if !self.handshakes.has_ready() {
            return;
        }
        let min_deadline_ns = self.server.time.clock.mono_ns() + HANDSHAKE_BUDGET_NS;
        let deadline_ns = self.server.proportional_deadline_ns().max(min_deadline_ns);
        while let Some(token) = self.handshakes.take_ready() {
            self.advance_handshake(token);
            if self.server.time.clock.mono_ns() >= deadline_ns {
                break;
            }
        }
    }

    fn advance_handshake(&mut self, token: usize) {
        let index = token_index(token);
        let Some(connection) = self.connections.get_mut(index) else { return };
        if connection.token() != token {
            return;
        }
        connection.mark_dequeued();
        match connection.handshake() {
            Ok(true) => self.finish_handshake(index),
            Ok(false) => {}
            Err(error) => self.fail_handshake(index, &error),
        }
    }

    /// Finishes a successful handshake and puts the connection into normal service.
    fn finish_handshake(&mut self, index: ClientIndex) {
        let Some(connection) = self.connections.get_mut(index) else { return };
        connection.mark_established();
        let has_blocked_output = std::mem::take(&mut connection.blocked_on_write);
        match self.server.clients.get(index).map(|client| client.role) {
            Some(ClientRole::Primary) => match connection.connect_result() {
                Some(Ok(conn_info)) => {
                    self.server.with_primary_conn(|conn| conn.on_primary_connected(index, conn_info))
                }
                _ => self.server.with_primary_conn(|conn| {
                    conn.on_primary_connect_failed(index, "the peer closed the connection")
                }),
            },
            _ => {
                let names = connection.peer_names(self.server.config.tls_auth_clients_user);
                self.server.on_tls_established(index, &names);
            }
        }
        if has_blocked_output {
            self.server.clients.schedule_write(index);
        }
        self.enqueue_next(index);
    }

    pub(super) fn fail_handshake(&mut self, index: ClientIndex, error: &io::Error) {
        let Some(client) = self.server.clients.get(index) else { return };
        if client.role == ClientRole::Primary {
            return self.server.with_primary_conn(|conn| {
                conn.on_primary_connect_failed(
                    index,
                    &format!("TLS handshake failed: {}", describe_error(error)),
                )
            });
        }
        if error.kind() != io::ErrorKind::ConnectionAborted {
            let addr = &client.conn.addr;
            log::limited!(
                Info,
                "TLS handshakes",
                "TLS handshake with {addr} failed: {}",
                describe_error(error)
            );
        }
        self.server.close_client(index, CloseMode::Now);
    }

    fn time_out_handshakes(&mut self) {
        let now = self.server.time.now.mono();
        while let Some(token) =
            self.handshakes.take_timed_out(now, |token| self.connections.get(token_index(token)))
        {
            self.fail_handshake(token_index(token), &io::ErrorKind::TimedOut.into());
        }
    }
}
