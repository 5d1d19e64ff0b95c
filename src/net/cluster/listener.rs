//! The cluster port. It is open on the same IP addresses as the client port.

use crate::environment::PortReservation;
use crate::net::accept::{ACCEPTS_MAX, Acceptor};
use crate::net::listener::open_tcp;
use aikv_sys::clock::{MonoMs, boot_time_us};
use aikv_sys::log;
use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};
use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const BACKLOG: u32 = 1024;
/// Interval between attempts to open a port that is in use.
const RETRY_INTERVAL_US: u64 = 1_000_000;

/// Whether a node may listen on another port if its cluster port or metrics port is in use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortChoice {
    Fixed,
    /// The node may use any free port. Other nodes learn that port from the topology or from the node's
    /// reports.
    AnyIfInUse,
}

/// The listening sockets for node-to-node connections.
pub(crate) struct ClusterListener {
    ips: Vec<IpAddr>,
    port: u16,
    /// One for each IP address, or none if binding failed.
    sockets: Vec<TcpListener>,
    acceptor: Acceptor,
    /// When to bind again. `None` until a retry has failed.
    retry_at_us: Option<u64>,
}

impl ClusterListener {
    /// Binds `port` on the IP addresses of the client listeners. Binding can fail because the kernel has
    /// assigned that port to an outgoing connection. [`ClusterListener::maybe_retry`] then keeps trying.
    pub(crate) fn bind(client_addresses: &[SocketAddr], port: u16, choice: PortChoice) -> ClusterListener {
        let ips = distinct_ips(client_addresses);
        let mut sockets = bind_all(&ips, port);
        if choice == PortChoice::AnyIfInUse
            && sockets.as_ref().is_err_and(|e| e.kind() == ErrorKind::AddrInUse)
        {
            sockets = bind_all(&ips, 0);
        }
        let sockets = sockets.unwrap_or_default();
        let bound = sockets.first().and_then(|socket| socket.local_addr().ok()).map_or(port, |at| at.port());
        if bound != port {
            log::warn!(
                "Cluster port {port} is in use; listening on {bound} instead. Set cluster-port to use a \
                 fixed port"
            );
        }
        ClusterListener { ips, port: bound, sockets, acceptor: Acceptor::new("cluster"), retry_at_us: None }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn ips(&self) -> &[IpAddr] {
        &self.ips
    }

    /// Registers all sockets under one token.
    pub(super) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        for (socket, ip) in self.sockets.iter_mut().zip(&self.ips) {
            registry.register(socket, token, Interest::READABLE)?;
            log::info!("Listening for cluster connections on {}", SocketAddr::new(*ip, self.port));
        }
        Ok(())
    }

    /// Retries binding the port if it was in use. In the meantime, this node can still dial other nodes.
    pub(super) fn maybe_retry(&mut self, registry: &Registry, token: Token, now_us: u64) {
        if !self.sockets.is_empty() || self.retry_at_us.is_some_and(|at_us| now_us < at_us) {
            return;
        }
        let bound = bind_all(&self.ips, self.port).map(|sockets| self.sockets = sockets);
        if let Err(error) = bound.and_then(|()| self.register(registry, token)) {
            if self.retry_at_us.is_none() {
                log::warn!("Cannot listen on cluster port {}: {error}; retrying", self.port);
            }
            self.sockets.clear();
            self.retry_at_us = Some(now_us + RETRY_INTERVAL_US);
        }
    }

    pub(super) fn on_event(&mut self) {
        for listener in 0..self.sockets.len() {
            self.acceptor.on_event(listener);
        }
    }

    /// Returns the time until [`ClusterListener::accept`] must be called without an event.
    pub(super) fn sleep_us(&self) -> u64 {
        self.acceptor.limit_sleep_ms(u64::MAX, now).saturating_mul(1000)
    }

    /// See [`Acceptor::accept`].
    pub(super) fn accept(&mut self) -> Option<TcpStream> {
        let now = self.acceptor.has_backlog().then(now)?;
        self.acceptor.accept(now, |_| ACCEPTS_MAX, |i| self.sockets[i].accept()).map(|(stream, _)| stream)
    }
}

fn now() -> MonoMs {
    MonoMs::from_ms(boot_time_us() / 1000)
}

/// Listens on a port without accepting connections. Another server can still test that the port is reachable,
/// because the kernel completes the TCP handshake.
pub(crate) fn reserve_port(client_addresses: &[SocketAddr], port: u16) -> io::Result<PortReservation> {
    Ok(Box::new(bind_all(&distinct_ips(client_addresses), port)?))
}

/// Returns the IP addresses without duplicates, or the loopback address if the server has only a Unix socket.
fn distinct_ips(addresses: &[SocketAddr]) -> Vec<IpAddr> {
    let mut seen = HashSet::new();
    let ips: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).filter(|ip| seen.insert(*ip)).collect();
    if ips.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { ips }
}

/// Binds the same port on all addresses. If `port` is 0, the kernel chooses it.
fn bind_all(ips: &[IpAddr], mut port: u16) -> io::Result<Vec<TcpListener>> {
    let bind = |ip: &IpAddr| {
        let socket = open_tcp(SocketAddr::new(*ip, port), BACKLOG)?;
        port = socket.local_addr()?.port();
        Ok(TcpListener::from_std(socket))
    };
    ips.iter().map(bind).collect()
}
