//! The sockets of the Sentinel port, on the relay thread, which outlasts a stuck main thread.

use crate::cluster::ha::relay_status::RelayStatus;
use crate::net::accept::{ACCEPTS_MAX, Acceptor};
use crate::net::listener::{self, Listeners};
use crate::net::stream::Stream;
use crate::net::{RESERVED_TOKENS, secure};
use crate::relay::sentinel::Responder;
use crate::relay::{LinkId, Network};
use aikv_config::Config;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_tls::TlsContext;
use mio::Registry;
use std::io::{self, ErrorKind};

/// The tokens from here up to [`RESERVED_TOKENS`] belong to the listeners of the Sentinel port.
pub(super) const FIRST_SENTINEL_TOKEN: usize = RESERVED_TOKENS - 64;
/// Pause after a failure to listen.
const RETRY_INTERVAL_MS: u64 = 1_000;

enum PortState {
    Closed,
    Open(Listeners),
    /// Another program has taken the port. The next attempt is at this time.
    Failed(MonoMs),
}

pub(super) struct SentinelPort {
    pub responder: Responder<Stream>,
    pub acceptor: Acceptor,
    /// The addresses of the Sentinel port.
    config: Box<Config>,
    state: PortState,
}

impl SentinelPort {
    /// # Errors
    /// Fails if the port is in use. Clients would otherwise ask an old Sentinel, and write to its Redis.
    pub(super) fn new(config: &Config) -> io::Result<SentinelPort> {
        let config = Box::new(super::with_ports(config, config.sentinel_port, config.sentinel_tls_port));
        listener::probe(&config, &[]).map_err(|error| io::Error::other(describe_failure(&error)))?;
        let (responder, acceptor) = (Responder::new(&config), Acceptor::new("Sentinel port"));
        Ok(SentinelPort { responder, acceptor, config, state: PortState::Closed })
    }

    /// Shortens a sleep of `sleep_ms`, so that it ends when there is work. Reads no clock while idle.
    pub(super) fn limit_sleep_ms(&self, sleep_ms: u64, now: impl Fn() -> MonoMs) -> u64 {
        let retry_at = if let PortState::Failed(at) = self.state { Some(at) } else { None };
        let times = self.responder.next_due().into_iter().chain(retry_at);
        times.map(|at| at.ms_since(now())).fold(self.acceptor.limit_sleep_ms(sleep_ms, &now), u64::min)
    }

    /// Accepts and serves clients.
    pub(super) fn run(&mut self, net: &mut impl Network<Link = Stream>, tls: Option<&TlsContext>) {
        if !self.acceptor.has_backlog() && self.responder.next_due().is_none() {
            return;
        }
        let now = net.now();
        let accept = |i| match &self.state {
            PortState::Open(listeners) => listeners.accept(i),
            PortState::Closed | PortState::Failed(_) => Err(ErrorKind::WouldBlock.into()),
        };
        while let Some((stream, conn)) = self.acceptor.accept(now, |_| ACCEPTS_MAX, accept) {
            let added = secure(stream, &conn, tls).and_then(|stream| {
                self.responder.accept(stream, conn, now, |link, id| net.watch(link, LinkId::Sentinel(id.0)))
            });
            if let Err(error) = added {
                log::limited!(Warn, "failed accepts", "Accepting Sentinel port connection: {error}");
            }
        }
        self.responder.run(now);
    }

    /// Opens or closes the port, as the responder requires.
    pub(super) fn update(&mut self, registry: &Registry, status: &RelayStatus, now: impl Fn() -> MonoMs) {
        let mut failure = None;
        self.state = match (&self.state, self.responder.accepts_clients()) {
            (PortState::Open(_), true) | (PortState::Closed, false) => return,
            (PortState::Failed(retry_at), true) if now() < *retry_at => return,
            (_, true) => self.listen(registry).unwrap_or_else(|error| {
                let text = failure.insert(describe_failure(&error));
                if !matches!(self.state, PortState::Failed(_)) {
                    log::warn!("{text}");
                }
                PortState::Failed(now().plus_ms(RETRY_INTERVAL_MS))
            }),
            (_, false) => {
                log::info!("The Sentinel port is closed until this node knows a leader");
                PortState::Closed
            }
        };
        status.set_sentinel_failure(failure);
    }

    fn listen(&self, registry: &Registry) -> io::Result<PortState> {
        let mut listeners = Listeners::starting_at(FIRST_SENTINEL_TOKEN);
        listeners.bind(&self.config, registry)?;
        log::info!("Sentinel port open on {}", listeners.addresses().join(", "));
        Ok(PortState::Open(listeners))
    }
}

fn describe_failure(error: &io::Error) -> String {
    format!("Cannot open the Sentinel port. If an old Sentinel still has it, stop that Sentinel. {error}")
}
