//! Accepting and closing client connections.

use super::Server;
use super::effects::Effects;
use aikv_clients::acl::Acl;
use aikv_clients::client::{ClientRole, CloseMode, ConnInfo, PortKind};
use aikv_config::{Config, TlsAuthClients};
use aikv_db::client_id::ClientIndex;
use aikv_sys::log;
use std::net::SocketAddr;

/// The error reply to send before closing a rejected connection.
pub(super) type RejectionReply = &'static [u8];

pub(crate) const MAXCLIENTS_REACHED: &[u8] = b"-ERR max number of clients reached\r\n";

/// Connections that the service port leaves to the node port, up to a tenth of `maxclients`.
const NODE_PORT_CONNECTIONS: u32 = 32;

/// Sent to a remote client when `protected-mode` is on and the default user has no password.
pub(crate) const PROTECTED_MODE: &[u8] =
    b"-DENIED Redis is running in protected mode because protected mode is enabled \
and no password is set for the default user. In this mode connections are only accepted from the loopback \
interface. To connect from other computers, either set a password (requirepass), or allow it from this \
machine with CONFIG SET protected-mode no, or in the configuration file, or start the server with \
--protected-mode no.\r\n";

impl Server {
    /// Registers a new connection and returns its client index.
    ///
    /// # Errors
    /// Returns the reply to send if `maxclients` or protected mode rejects the connection.
    pub fn accept(&mut self, conn: ConnInfo) -> Result<ClientIndex, RejectionReply> {
        let clients = self.clients.len() + self.cluster.service().relay_connections();
        if clients >= client_limit(&self.config, &conn) && !self.close_lingering_client() {
            self.stats.counters.rejected_connections += 1;
            log_client_limit(&self.config, &format!("a connection from {}", conn.addr));
            return Err(MAXCLIENTS_REACHED);
        }
        // A TLS client cannot receive a reply before its handshake, so `on_tls_established` checks protected
        // mode for TLS clients.
        if !conn.is_tls && is_denied_by_protected_mode(&self.config, &self.acl, &conn) {
            self.stats.counters.rejected_connections += 1;
            return Err(PROTECTED_MODE);
        }
        self.stats.counters.connections += u64::from(!conn.is_tls);
        log::limited!(Debug, "new connections", "New connection from {}", conn.addr);
        let index = self.clients.add(conn, self.time.now.mono());
        let mut client = self.clients.check_out(index).expect("just added");
        self.auth().set_default_user(&mut client);
        self.clients.check_in(client);
        Ok(index)
    }

    /// Counts and logs the connections that the relay thread has refused since the last call.
    pub(super) fn record_relay_refusals(&mut self) {
        if let count @ 1.. = self.cluster.service().relay_status().take_limit_refusals() {
            self.stats.counters.rejected_connections += count;
            log_client_limit(&self.config, &format!("{count} connections on the service port"));
        }
    }

    /// Makes room for a new connection by closing a lingering client: one that is marked for closing but
    /// whose reply is still held until a write becomes durable. The other end of that connection may already
    /// have disconnected. Returns false if no client is lingering.
    fn close_lingering_client(&mut self) -> bool {
        self.clients.take_lingering().is_some_and(|index| {
            self.close_client(index, CloseMode::Now);
            true
        })
    }

    /// Finishes accepting a TLS client after its handshake. `names` are the names in the client's
    /// certificate. The client is logged in under the first name that matches an enabled ACL user.
    pub(crate) fn on_tls_established(&mut self, index: ClientIndex, names: &[Vec<u8>]) {
        let Some(mut client) = self.clients.check_out(index) else { return };
        if is_denied_by_protected_mode(&self.config, &self.acl, &client.conn) {
            self.stats.counters.rejected_connections += 1;
            client.reply.raw(PROTECTED_MODE);
            client.close_after_reply();
        } else {
            self.stats.counters.connections += 1;
        }
        if let Some(user) = names.iter().filter_map(|name| self.acl.user(name)).find(|user| user.enabled) {
            self.clients.set_user(&mut client, user.clone());
            client.set_authenticated(true);
        } else if !names.is_empty() {
            self.stats.counters.denied_certificate += 1;
        }
        self.clients.check_in(client);
    }

    /// Marks a client for closing. Does nothing if the client is checked out, for example while its own
    /// command runs. If `mode` is `Now` or no reply is left to send, the client is unblocked and unsubscribed
    /// immediately. Unblocking prevents a closing client that waits in a command such as BLPOP from consuming
    /// an element that another blocked client should get.
    pub fn close_client(&mut self, index: ClientIndex, mode: CloseMode) {
        let mut effects = Effects::default();
        effects.close_client(&mut self.clients, index, mode);
        self.apply_effects(effects);
    }

    /// Removes a client, and every reference to it, after its connection has been closed.
    pub fn on_connection_closed(&mut self, index: ClientIndex) {
        let Some(mut client) = self.clients.check_out(index) else { return };
        log::limited!(Debug, "closed connections", "Closed connection from {}", client.conn.addr);
        self.clear_blocked_state(&mut client);
        self.end_observing(&mut client);
        match client.role {
            ClientRole::Primary => self.on_primary_disconnected(&client),
            // This also covers a client that only sent REPLCONF and never became a replica.
            _ => self.with_primary(|primary| primary.remove_replica(client.id)),
        }
        self.clients.remove(client);
        self.refresh_change_observers();
    }

    /// Logs a warning when the server becomes usable from the network without credentials. This is a periodic
    /// job, because options, ACL commands and the Raft log can all cause that state.
    pub(super) fn warn_if_exposed(&mut self) {
        // A node gets the cluster's password from the Raft log.
        if self.cluster.node().is_some_and(|node| !node.has_applied_log()) {
            return;
        }
        let (config, process) = (&self.config, &self.env.process);
        let is_open = !config.protected_mode && !self.acl.must_authenticate();
        let needs_certificate = config.tls_auth_clients == TlsAuthClients::Yes
            && [process.port, config.service_port, config.reader_port] == [0; 3];
        let remote = process.addresses.iter().find(|address| !address.ip().is_loopback());
        let exposed = remote.filter(|_| is_open && !needs_certificate);
        let was_exposed = std::mem::replace(&mut self.cron.is_exposed, exposed.is_some());
        if let Some(address) = exposed.filter(|_| !was_exposed) {
            log::warn!(
                "No password is set and protected mode is off, so anyone who can reach {address} can read \
                 and delete all data. Set a password with requirepass or AIKV_REQUIREPASS."
            );
        }
    }
}

/// Returns the number of connections at which the service port refuses all clients.
pub(crate) fn service_client_limit(config: &Config) -> usize {
    (config.maxclients - NODE_PORT_CONNECTIONS.min(config.maxclients / 10)) as usize
}

/// Returns the number of connections at which `conn` is refused.
pub(super) fn client_limit(config: &Config, conn: &ConnInfo) -> usize {
    let limit =
        if conn.port == PortKind::Node { config.maxclients as usize } else { service_client_limit(config) };
    let subnets = &config.priority_subnets;
    let has_priority = |addr: SocketAddr| subnets.iter().any(|subnet| subnet.contains(addr.ip()));
    if subnets.is_empty() || conn.addr.parse().is_ok_and(has_priority) {
        limit
    } else {
        limit.saturating_sub(config.maxclients_reserved as usize)
    }
}

fn log_client_limit(config: &Config, refused: &str) {
    log::limited!(
        Warn,
        "refused connections",
        "Refused {refused}, because the unreserved part of maxclients ({}) is in use. Look for leaked \
         connections with CLIENT LIST, or raise maxclients",
        config.maxclients
    );
}

fn is_denied_by_protected_mode(config: &Config, acl: &Acl, conn: &ConnInfo) -> bool {
    is_protected(config, acl) && !conn.is_local && !conn.is_unix
}

/// Returns true if protected mode rejects remote clients.
pub(crate) fn is_protected(config: &Config, acl: &Acl) -> bool {
    config.protected_mode && acl.default_user().nopass
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestServer, config_with};

    /// Connects from `addr` until the server refuses, and returns the number of accepted connections.
    fn fill(server: &mut TestServer, addr: &str, port: PortKind) -> usize {
        let conn = ConnInfo { addr: addr.to_owned(), is_local: true, port, ..ConnInfo::default() };
        std::iter::repeat_with(|| server.accept(conn.clone())).take_while(Result::is_ok).count()
    }

    #[test]
    fn reserved_connections_admit_only_priority_subnets() {
        for priority in ["10.127.0.1:5", "[::ffff:10.0.0.1]:5", "[2001:db8::7]:5", "192.168.0.1:5"] {
            let subnets = ("priority-subnets", "10.0.0.0/9,2001:db8::/32 192.168.0.1");
            let mut server =
                TestServer::new(config_with(&[("maxclients", "10"), ("maxclients-reserved", "3"), subnets]));
            assert_eq!(fill(&mut server, "10.128.0.1:5", PortKind::Node), 7);
            for other in ["192.168.0.2:5", "[2001:db9::7]:5", "/run/aikv.sock:0"] {
                assert_eq!(fill(&mut server, other, PortKind::Node), 0, "{other}");
            }
            assert_eq!(fill(&mut server, priority, PortKind::Node), 3, "{priority}");
            assert_eq!(server.unready_reason(), None);
        }
        let mut server = TestServer::new(config_with(&[("maxclients", "10"), ("maxclients-reserved", "3")]));
        assert_eq!(
            fill(&mut server, "10.0.0.1:5", PortKind::Node),
            10,
            "nothing is reserved without subnets"
        );
        for invalid in ["10.0.0.0/33", "10.0.0/8", "::/", "host"] {
            assert!(
                Config::default().set(&[(b"priority-subnets", invalid.as_bytes())]).is_err(),
                "{invalid}"
            );
        }
    }

    #[test]
    fn service_port_leaves_connections_to_the_node_port() {
        for (maxclients, left) in [(9, 0), (100, 10), (400, 32)] {
            let mut server = TestServer::new(Config { maxclients, ..Config::default() });
            assert_eq!(fill(&mut server, "10.0.0.1:5", PortKind::Service), maxclients as usize - left);
            assert_eq!(fill(&mut server, "10.0.0.1:5", PortKind::Node), left);
        }
    }
}
