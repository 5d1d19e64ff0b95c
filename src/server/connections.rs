//! Accepting and closing client connections.

use super::Server;
use aikv_clients::acl::Acl;
use aikv_clients::client::{Client, ClientRole, CloseMode, ConnInfo};
use aikv_config::{Config, TlsAuthClients};
use aikv_db::client_id::ClientIndex;
use aikv_sys::log;

/// The error reply to send before closing a rejected connection.
pub(super) type RejectionReply = &'static [u8];

pub(crate) const MAXCLIENTS_REACHED: &[u8] = b"-ERR max number of clients reached\r\n";

/// Sent to a remote client when `protected-mode` is on and the default user has no password.
const PROTECTED_MODE: &[u8] =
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
        if clients >= self.config.maxclients as usize && !self.close_lingering_client() {
            self.stats.counters.rejected_connections += 1;
            return Err(MAXCLIENTS_REACHED);
        }
        // A TLS client cannot receive a reply before its handshake, so `on_tls_established` checks protected
        // mode for TLS clients.
        if !conn.is_tls && is_denied_by_protected_mode(&self.config, &self.acl, &conn) {
            self.stats.counters.rejected_connections += 1;
            return Err(PROTECTED_MODE);
        }
        self.stats.counters.connections += u64::from(!conn.is_tls);
        log::debug!("New connection from {}", conn.addr);
        let index = self.clients.add(conn, self.time.now.mono());
        let mut client = self.clients.check_out(index).expect("just added");
        self.set_default_user(&mut client);
        self.clients.check_in(client);
        Ok(index)
    }

    /// Makes room for a new connection by closing a lingering client: one that is marked for closing but
    /// whose reply is still held until a write becomes durable. The other end of that connection may already
    /// have disconnected. Returns false if no client is lingering.
    fn close_lingering_client(&mut self) -> bool {
        let is_lingering =
            |client: &&Client| client.close == Some(CloseMode::AfterReply) && client.has_held_output();
        let index = self.clients.iter().find(is_lingering).map(|client| client.index);
        index.is_some_and(|index| {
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
        }
        self.clients.check_in(client);
    }

    /// Marks a client for closing. Does nothing if the client is checked out, for example while its own
    /// command runs. If `mode` is `Now` or no reply is left to send, the client is unblocked and unsubscribed
    /// immediately. Unblocking prevents a closing client that waits in a command such as BLPOP from consuming
    /// an element that another blocked client should get.
    pub fn close_client(&mut self, index: ClientIndex, mode: CloseMode) {
        let Some(mut client) = self.clients.check_out(index) else { return };
        client.close = Some(mode);
        if mode == CloseMode::Now || client.reply.is_empty() {
            client.close_now();
            self.clear_blocked_state(&mut client);
            self.end_monitoring(&mut client);
            self.end_subscriptions(&mut client);
        }
        self.clients.check_in(client);
    }

    /// Removes a client, and every reference to it, after its connection has been closed.
    pub fn on_connection_closed(&mut self, index: ClientIndex) {
        let Some(mut client) = self.clients.check_out(index) else { return };
        log::debug!("Closed connection from {}", client.conn.addr);
        self.clear_blocked_state(&mut client);
        self.blocked.unwatch(client.id);
        self.end_monitoring(&mut client);
        self.end_subscriptions(&mut client);
        self.end_tracking(&mut client);
        match client.role {
            ClientRole::Primary => self.on_primary_disconnected(&client),
            // This also covers a client that only sent REPLCONF and never became a replica.
            _ => self.remove_replica(client.id),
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
        let needs_certificate =
            config.tls_auth_clients == TlsAuthClients::Yes && process.port == 0 && config.service_port == 0;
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

fn is_denied_by_protected_mode(config: &Config, acl: &Acl, conn: &ConnInfo) -> bool {
    config.protected_mode && acl.default_user().nopass && !conn.is_local && !conn.is_unix
}
