//! A replica's connection to its primary: connecting, timeouts and acknowledgments. The input of that
//! connection runs commands, and is therefore handled by the whole server.

use super::link_of;
use crate::environment::{Environment, NetOp, RemoteAddress};
use crate::lifecycle::Lifecycle;
use crate::server::Server;
use crate::server::effects::Effects;
use crate::server::exec::acks::aof_fsynced_offset;
use crate::server::exec::held_replies::hold_output;
use aikv_clients::client::{Client, ClientRole, Clients, CloseMode, ConnInfo, HeldReply};
use aikv_cluster::topology::PortPair;
use aikv_config::{Config, PrimaryAddress};
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::propagation::{ReplOffset, ReplStream};
use aikv_persistence::manager::Persistence;
use aikv_persistence::replication::handshake::HandshakeParams;
use aikv_persistence::replication::primary_link::{LinkState, PrimaryLink};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

/// Interval between `REPLCONF ACK` messages.
const ACK_INTERVAL_MS: u64 = 1000;
/// A standby sends this request on its second connection.
pub(in crate::server) const OFFSET_REQUEST: &[u8] = b"*2\r\n$4\r\nINFO\r\n$11\r\nreplication\r\n";

/// The parts of the server that the connection to the primary can access.
pub(crate) struct PrimaryConn<'a> {
    link: Option<&'a mut PrimaryLink>,
    probe_client: Option<ClientId>,
    clients: &'a mut Clients,
    env: &'a mut Environment,
    repl_stream: &'a ReplStream,
    persistence: &'a Persistence,
    lifecycle: &'a Lifecycle,
    config: &'a Config,
    /// The result of [`Server::is_replica_stalled_on_disk`].
    is_stalled_on_disk: bool,
    /// A `FAILOVER` has made this server a replica of its target, which the handshake promotes.
    is_promoting: bool,
    now: MonoMs,
    effects: &'a mut Effects,
}

impl Server {
    /// Returns the second connection of a standby's leader to its source.
    pub(super) fn probe_client(&self) -> Option<ClientId> {
        self.cluster.primary_term()?.standby.probe.client
    }

    /// Runs an operation on the connection to the primary, and applies its [`Effects`].
    pub(crate) fn with_primary_conn<R>(&mut self, work: impl FnOnce(&mut PrimaryConn<'_>) -> R) -> R {
        let mut effects = Effects::default();
        let result = work(&mut PrimaryConn {
            is_stalled_on_disk: self.is_replica_stalled_on_disk(),
            is_promoting: self.replication.failover.as_ref().is_some_and(|failover| failover.promoting),
            probe_client: self.probe_client(),
            link: link_of(&mut self.replication, &mut self.cluster),
            clients: &mut self.clients,
            env: &mut self.env,
            repl_stream: &self.repl_stream,
            persistence: &self.persistence,
            lifecycle: &self.lifecycle,
            config: &self.config,
            now: self.time.now.mono(),
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }
}

impl PrimaryConn<'_> {
    /// Returns the credentials and announced address for the handshake.
    pub(crate) fn handshake_params(&self) -> HandshakeParams {
        let config = self.config;
        let (user, password) = (config.masteruser.reveal().as_bytes(), config.masterauth.as_bytes());
        let auth_args = [user, password].into_iter().filter(|arg| !arg.is_empty()).map(<[u8]>::to_vec);
        HandshakeParams {
            auth_args: if password.is_empty() { Vec::new() } else { auth_args.collect() },
            port: match config.replica_announce_port {
                // Only the service port shows a standby as a replica, which Sentinel must not promote.
                0 if self.lifecycle.is_standby() => {
                    let ports = PortPair { plain: config.service_port, tls: config.service_tls_port };
                    ports.port_for(config.tls_replication)
                }
                0 if config.tls_replication && config.tls_port > 0 => self.env.process.tls_port,
                0 => self.env.process.port,
                port => port,
            },
            address: config.replica_announce_ip.clone(),
            failover: self.is_promoting,
            standby_token: None,
        }
    }

    /// Creates the client that represents the primary and requests a non-blocking connect.
    pub(in crate::server) fn connect_to_primary(&mut self) {
        let Some(PrimaryAddress { host, port }) = self.address() else { return };
        log::info!("Connecting to MASTER {host}:{port}");
        let (Some(id), Some(link)) = (self.open_connection(), &mut self.link) else { return };
        link.start_connecting(id, self.now);
        log::info!("MASTER <-> REPLICA sync started");
    }

    fn address(&self) -> Option<PrimaryAddress> {
        self.link.as_ref()?.standby_source.as_ref().or(self.config.replicaof.as_ref()).cloned()
    }

    /// Creates a client, and requests a non-blocking connect to the primary.
    pub(in crate::server) fn open_connection(&mut self) -> Option<ClientId> {
        let (PrimaryAddress { host, port }, now) = (self.address()?, self.now);
        let index =
            self.clients.add(ConnInfo { addr: format!("{host}:{port}"), fd: -1, ..ConnInfo::default() }, now);
        let mut client = self.clients.check_out(index).expect("just added");
        client.role = ClientRole::Primary;
        client.set_authenticated(true);
        let id = client.id;
        self.clients.check_in(client);
        let source_addr = self.config.bind_source_addr.clone();
        self.env.request(NetOp::Connect(
            index,
            RemoteAddress { host, port, source_addr, tls: self.config.tls_replication },
        ));
        Some(id)
    }

    /// Starts the handshake. The network layer calls this when the connection to the primary is established.
    pub(crate) fn on_primary_connected(&mut self, index: ClientIndex, peer: ConnInfo) {
        let Some(mut client) = self.clients.check_out(index) else { return };
        client.conn = peer;
        if let Some(link) = &mut self.link
            && link.client == Some(client.id)
        {
            log::info!("Non blocking connect for SYNC fired the event.");
            client.reply.raw(&link.start_handshake());
        } else if self.probe_client == Some(client.id) {
            let (credentials, mut bytes) = (self.handshake_params().auth_args, Vec::new());
            if !credentials.is_empty() {
                let mut args: Vec<&[u8]> = vec![b"AUTH"];
                args.extend(credentials.iter().map(Vec::as_slice));
                aikv_db::resp::push_request(&mut bytes, args.iter().copied());
            }
            bytes.extend_from_slice(OFFSET_REQUEST);
            client.reply.raw(&bytes);
        }
        self.clients.check_in(client);
    }

    /// Closes the client that represents the primary. The network layer calls this when the connection
    /// attempt fails.
    pub(crate) fn on_primary_connect_failed(&mut self, index: ClientIndex, error: &str) {
        log::warn!("Error condition on socket for SYNC: {error}");
        self.effects.close_client(self.clients, index, CloseMode::Now);
    }

    /// Runs the replica's periodic tasks: reconnecting, detecting timeouts and sending acknowledgments.
    pub(crate) fn primary_link_cron(&mut self) {
        let now = self.now;
        let timeout_ms = u64::from(self.config.repl_timeout) * 1000;
        let can_write = !self.is_stalled_on_disk;
        let is_paused = self.lifecycle.current_pause().is_some();
        let Some(link) = &mut self.link else { return };
        if link.stalled_on_disk && (can_write || !link.is_up()) {
            link.stalled_on_disk = false;
            link.last_io_at = now;
            if let Some(mut client) = link.client.and_then(|id| self.clients.check_out_by_id(id)) {
                client.wake();
                self.clients.check_in(client);
            }
        }
        // Suspend the timeout while this server is not reading from the connection.
        let is_reading = !link.stalled_on_disk && !is_paused;
        let timed_out = is_reading && now.ms_since(link.last_io_at) > timeout_ms;
        let message = match link.state() {
            LinkState::Down(at) if now >= *at => return self.connect_to_primary(),
            LinkState::Connecting | LinkState::Handshake(_) if timed_out => {
                "Timeout connecting to the MASTER..."
            }
            LinkState::Receiving(_) if timed_out => {
                "Timeout receiving bulk data from MASTER... If the problem persists try to set the \
                 'repl-timeout' parameter to a larger value."
            }
            LinkState::Up if timed_out => "MASTER timeout: no data nor PING received...",
            LinkState::Up if now.ms_since(link.last_ack_at) >= ACK_INTERVAL_MS => {
                return self.send_ack_to_primary();
            }
            // Redis overlooks an acknowledgment that arrives before its child process has exited.
            LinkState::Loading => return self.send_ack_to_primary(),
            _ => return,
        };
        log::warn!("{message}");
        if let Some(index) = link.client.and_then(|id| self.clients.index_of(id)) {
            self.effects.close_client(self.clients, index, CloseMode::Now);
        }
    }

    pub(crate) fn send_ack_to_primary(&mut self) {
        let id = self.link.as_ref().and_then(|link| link.client);
        let Some(mut client) = id.and_then(|id| self.clients.check_out_by_id(id)) else {
            return drop(self.take_ack());
        };
        self.write_ack(&mut client);
        self.clients.check_in(client);
    }

    /// Appends an acknowledgment to the link's output. A standby holds it until its writes have committed.
    pub(in crate::server) fn write_ack(&mut self, client: &mut Client) {
        let (ack, output_offset) = (self.take_ack(), client.output_end());
        if client.close.is_some() {
            return;
        }
        client.reply.seal();
        client.reply.raw(&ack);
        if self.lifecycle.is_standby() {
            let held = HeldReply { output_offset, repl_offset: self.repl_stream.end_offset(), wrote: false };
            hold_output(self.clients, self.repl_stream, client, held);
        }
    }

    /// Encodes `REPLCONF ACK <offset>`, followed by `FACK <fsynced offset>` if the AOF is on. The caller must
    /// send the result. During the load, the offset is 0: that makes the primary start the stream after a
    /// diskless transfer, and satisfies no `WAIT`.
    fn take_ack(&mut self) -> Vec<u8> {
        let fsynced = aof_fsynced_offset(self.persistence, self.repl_stream);
        let mut bytes = Vec::new();
        let Some(link) = &mut self.link else { return bytes };
        let (written, fsynced) = match link.resume_from() {
            _ if !link.is_up() => (ReplOffset(0), None),
            Some((_, offset)) if link.is_standby() => (*offset, fsynced),
            _ => (self.repl_stream.end_offset(), fsynced),
        };
        (link.last_ack_at, link.ack_requested, link.acked_fsync) = (self.now, false, fsynced);
        let (written, fsynced) = (written.0.to_string(), fsynced.map(|offset| offset.0.to_string()));
        let mut args = vec!["REPLCONF", "ACK", &written];
        if let Some(fsynced) = &fsynced {
            args.extend(["FACK", fsynced]);
        }
        aikv_db::resp::push_request(&mut bytes, args.into_iter().map(str::as_bytes));
        bytes
    }
}
