//! Accepts connections, for the client port, the service port, the cluster port and the metrics port.
//!
//! An edge-triggered poll reports a backlog only once. A listener therefore stays due until `accept` has
//! returned `WouldBlock`.

use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::io::{self, ErrorKind};

/// The connections per listener and iteration, on the ports that have no option for it.
pub(super) const ACCEPTS_MAX: u32 = 32;
/// Pause after a failure, which usually means that the process is out of file descriptors or memory.
const RETRY_INTERVAL_MS: u64 = 20;

/// A listener on which connections may be waiting.
struct Backlog {
    listener: usize,
    due: MonoMs,
    /// The calls of `accept` in this iteration.
    attempts: u32,
}

/// Tracks the backlogs of one thread's listeners, which the caller numbers.
pub(super) struct Acceptor {
    /// The kind of the connections, for the server log.
    kind: &'static str,
    backlogs: Vec<Backlog>,
}

impl Acceptor {
    pub(super) fn new(kind: &'static str) -> Acceptor {
        Acceptor { kind, backlogs: Vec::new() }
    }

    pub(super) fn on_event(&mut self, listener: usize) {
        self.backlogs.retain(|backlog| backlog.listener != listener);
        self.backlogs.push(Backlog { listener, due: MonoMs::default(), attempts: 0 });
    }

    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        !self.backlogs.is_empty()
    }

    /// Shortens a sleep of `sleep_ms`, so that it ends when a listener is due.
    #[inline]
    pub(super) fn limit_sleep_ms(&self, sleep_ms: u64, now: impl Fn() -> MonoMs) -> u64 {
        self.backlogs.iter().map(|backlog| backlog.due.ms_since(now())).fold(sleep_ms, u64::min)
    }

    /// Returns the next connection. Must be called in each iteration until it returns `None`, which it does
    /// after at most `limit` connections for each listener.
    pub(super) fn accept<T>(
        &mut self,
        now: MonoMs,
        limit: impl Fn(usize) -> u32,
        accept: impl Fn(usize) -> io::Result<T>,
    ) -> Option<T> {
        let is_due = |backlog: &Backlog| backlog.due <= now && backlog.attempts < limit(backlog.listener);
        while let Some(at) = self.backlogs.iter().position(is_due) {
            self.backlogs[at].attempts += 1;
            let error = match accept(self.backlogs[at].listener) {
                Ok(connection) => return Some(connection),
                Err(error) => error,
            };
            match error.kind() {
                ErrorKind::WouldBlock => _ = self.backlogs.remove(at),
                // Other clients may be queued behind one that has already disconnected.
                ErrorKind::ConnectionAborted | ErrorKind::Interrupted => {}
                _ => {
                    log::limited!(Warn, "failed accepts", "Accepting {} connection: {error}", self.kind);
                    self.backlogs[at].due = now.plus_ms(RETRY_INTERVAL_MS);
                }
            }
        }
        for backlog in &mut self.backlogs {
            backlog.attempts = 0;
        }
        None
    }
}
