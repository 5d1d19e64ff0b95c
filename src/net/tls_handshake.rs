//! Scheduling of TLS handshakes. A handshake takes up to a millisecond of CPU time, mostly to compute a
//! signature. Handshakes are therefore queued, and get a fixed time budget per event-loop iteration. The
//! budget keeps a connection storm from stalling established clients. Clients that do not finish their
//! handshake in time are disconnected.

use super::{ClientSocket, Host, Reactor};
use crate::relay::Link;
use aikv_clients::client::{ClientRole, CloseMode};
use aikv_db::client_id::{ClientIndex, ClientTable};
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

/// One thread's TLS handshakes in progress.
#[derive(Default)]
pub(super) struct TlsHandshakes {
    /// The queue has the handshakes that can make progress.
    pending: ClientTable<()>,
    /// Incoming handshakes, oldest first, each with the start of its timeout.
    incoming: VecDeque<(ClientIndex, MonoMs)>,
}

impl TlsHandshakes {
    /// Returns true if any handshake can make progress.
    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        self.pending.has_queued()
    }

    /// Returns true if any handshake can make progress or may still time out.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.has_ready() || !self.incoming.is_empty()
    }

    pub(super) fn start(&mut self, index: ClientIndex) {
        self.pending.insert(index, ());
    }

    /// Like [`TlsHandshakes::start`], with a timeout.
    pub(super) fn start_incoming(&mut self, index: ClientIndex, now: MonoMs) {
        self.start(index);
        self.incoming.push_back((index, now));
    }

    /// Must be called when a handshake has a result, and when its connection is closed.
    pub(super) fn end(&mut self, index: ClientIndex) {
        self.pending.remove(index);
    }

    pub(super) fn on_event(&mut self, index: ClientIndex) {
        self.pending.enqueue(index);
    }

    /// Takes the next handshake that can make progress.
    pub(super) fn take_ready(&mut self) -> Option<ClientIndex> {
        self.pending.dequeue()
    }

    /// Takes the next handshake that has timed out.
    pub(super) fn take_timed_out(&mut self, now: MonoMs) -> Option<ClientIndex> {
        loop {
            let (index, since) = *self.incoming.front()?;
            let is_pending = self.pending.get(index).is_some();
            if is_pending && now.ms_since(since) < HANDSHAKE_TIMEOUT_MS {
                return None;
            }
            self.incoming.pop_front();
            if self.pending.is_queued(index) {
                // The handshake is waiting in this server's queue, so the delay is not the client's fault.
                self.incoming.push_back((index, now));
            } else if is_pending {
                return Some(index);
            }
        }
    }
}

impl<H: Host> Reactor<H> {
    /// Advances queued handshakes until the time budget is used up. Always advances at least one.
    pub(super) fn process_handshakes(&mut self) {
        while let Some(index) = self.handshakes.take_timed_out(self.server.time.now.mono()) {
            self.fail_handshake(index, &io::ErrorKind::TimedOut.into());
        }
        if !self.handshakes.has_ready() {
            return;
        }
        let min_deadline_ns = self.server.time.clock.mono_ns() + HANDSHAKE_BUDGET_NS;
        let deadline_ns = self.server.proportional_deadline_ns().max(min_deadline_ns);
        while let Some(index) = self.handshakes.take_ready() {
            match self.connections[index].handshake() {
                Ok(true) => self.finish_handshake(index),
                Ok(false) => {}
                Err(error) => self.fail_handshake(index, &error),
            }
            if self.server.time.clock.mono_ns() >= deadline_ns {
                break;
            }
        }
    }

    /// Finishes a successful handshake and puts the connection into normal service.
    fn finish_handshake(&mut self, index: ClientIndex) {
        self.handshakes.end(index);
        let stream = self.connections[index].stream();
        match self.server.clients.get(index).map(|client| client.role) {
            Some(ClientRole::Primary) => match stream.connect_result() {
                Some(Ok(conn_info)) => {
                    self.server.with_primary_conn(|conn| conn.on_primary_connected(index, conn_info))
                }
                _ => self.server.with_primary_conn(|conn| {
                    conn.on_primary_connect_failed(index, "the peer closed the connection")
                }),
            },
            _ => {
                let names = stream.peer_names(self.server.config.tls_auth_clients_user);
                self.server.on_tls_established(index, &names);
            }
        }
        self.establish(index);
    }

    pub(super) fn fail_handshake(&mut self, index: ClientIndex, error: &io::Error) {
        self.handshakes.end(index);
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
}
