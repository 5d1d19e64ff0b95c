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
--protected-mode no. If the server runs in a container, its host counts as another computer too: create the \
container again with docker run -e AIKV_REQUIREPASS=PASSWORD.\r\n";

/// A node reserves descriptors for a cluster of at least this size, which leaves room to grow.
const RESERVED_NODES: usize = 16;

/// Returns the number of file descriptors that clients must leave to the server. `nodes` is the size of its
/// cluster, or 0 if the server is not a node yet.
pub(crate) fn reserved_files(config: &Config, nodes: usize) -> u64 {
    // Each additional I/O thread has a poll instance, a waker and an io_uring instance.
    let thread_files = 3 * (config.io_threads as usize - 1);
    let tier_files = if config.tier_max_size > 0 { aikv_db::keyspace::cold::SEGMENTS } else { 0 };
    // The constant covers the Raft logs, HTTP and connections that have not been admitted yet. Two nodes can
    // have a control and a bulk connection in each direction.
    let node_files = if config.cluster_enabled || nodes > 0 { 64 + 4 * nodes.max(RESERVED_NODES) } else { 0 };
    (32 + thread_files + tier_files + node_files) as u64
}

/// Returns the number of clients that fit into `open_files` descriptors.
pub(crate) fn clients_within(open_files: u64, config: &Config, nodes: usize) -> u32 {
    let clients = open_files.saturating_sub(reserved_files(config, nodes)) / config.files_per_client();
    u32::try_from(clients).unwrap_or(u32::MAX).max(1)
}

/// Returns the open file limit that `maxclients` needs.
pub(crate) fn wanted_files(config: &Config, nodes: usize) -> u64 {
    u64::from(config.maxclients) * config.files_per_client() + reserved_files(config, nodes)
}

impl Server {
    /// Returns `maxclients`, or less if the cluster has outgrown the descriptors that were reserved for it.
    pub(crate) fn max_clients(&self) -> u32 {
        let fitting = |open_files| clients_within(open_files, &self.config, self.node_count());
        self.config.maxclients.min(self.env.process.open_files.map_or(u32::MAX, fitting))
    }

    fn node_count(&self) -> usize {
        self.cluster.node().map_or(0, |node| node.topology().nodes.len())
    }

    /// Raises the open file limit to cover `maxclients`.
    pub(super) fn apply_maxclients(&mut self) -> Result<(), String> {
        let wanted = wanted_files(&self.config, self.node_count());
        let open_files = aikv_sys::process::raise_open_files(wanted);
        self.env.process.open_files = Some(open_files);
        if open_files >= wanted {
            return Ok(());
        }
        Err("The operating system is not able to handle the specified number of clients, try with a lower \
             number"
            .to_string())
    }

    /// Registers a new connection and returns its client index.
    ///
    /// # Errors
    /// Returns the reply to send if `maxclients` or protected mode rejects the connection.
    pub fn accept(&mut self, conn: ConnInfo) -> Result<ClientIndex, RejectionReply> {
        let clients = self.clients.len() + self.cluster.service().relay_connections();
        if clients >= client_limit(self.max_clients(), &self.config, &conn) && !self.close_lingering_client()
        {
            self.stats.counters.rejected_connections += 1;
            log_client_limit(self.max_clients(), &format!("a connection from {}", conn.addr));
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
            log_client_limit(self.max_clients(), &format!("{count} connections on the service port"));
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
        self.on_client_ending(index);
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
pub(crate) fn service_client_limit(max_clients: u32) -> usize {
    (max_clients - NODE_PORT_CONNECTIONS.min(max_clients / 10)) as usize
}

/// Returns the number of connections at which `conn` is refused.
pub(super) fn client_limit(max_clients: u32, config: &Config, conn: &ConnInfo) -> usize {
    let limit =
        if conn.port == PortKind::Node { max_clients as usize } else { service_client_limit(max_clients) };
    let subnets = &config.priority_subnets;
    let has_priority = |addr: SocketAddr| subnets.iter().any(|subnet| subnet.contains(addr.ip()));
    if subnets.is_empty() || conn.addr.parse().is_ok_and(has_priority) {
        limit
    } else {
        limit.saturating_sub(config.maxclients_reserved as usize)
    }
}

fn log_client_limit(max_clients: u32, refused: &str) {
    log::limited!(
        Warn,
        "refused connections",
        "Refused {refused}, because the unreserved part of maxclients ({max_clients}) is in use. Look for \
         leaked connections with CLIENT LIST, or raise maxclients"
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
    fn clients_leave_descriptors_according_to_the_size_of_the_cluster() {
        let config = Config::default();
        assert_eq!([0, 1, 16, 100].map(|nodes| clients_within(1024, &config, nodes)), [992, 864, 864, 528]);
        let mut server = TestServer::new(config);
        server.env.process.open_files = Some(40);
        assert_eq!(fill(&mut server, "10.0.0.1:5", PortKind::Node), 8);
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
