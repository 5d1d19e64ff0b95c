//! Runs one event loop iteration of a simulated server, in place of the `net` module, and simulates its
//! outgoing connections for MIGRATE and to the source of a standby.

use crate::service_port::ServicePort;
use crate::world::relay::RelayInput;
use crate::world::tcp::TcpLink;
use crate::world::{self, ConnOwner, SimNode, world};
use aikv::testing::config_with;
use aikv::testing::relay::Arrival;
use aikv::testing::server::Server;
use aikv::testing::server::cluster::{MeetId, NodeBootstrap};
use aikv::testing::server::environment::NetOp;
use aikv::testing::server::exec::request::BatchResult;
use aikv::testing::server::migrate_conn::MigrateTransport;
use aikv_clients::client::{CloseMode, ConnInfo, PortKind};
use aikv_cluster::meet::{MeetError, MeetResponse};
use aikv_cluster::multi_raft::{ClusterEvent, ClusterRequest};
use aikv_config::{ClusterMode, YesNoLocal};
use aikv_db::client_id::ClientIndex;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_tls::TlsContext;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The client port of every node. Each node has its own IP address.
pub const PORT: u16 = 7000;
/// The value of `cluster-stuck-timeout`.
pub const STUCK_TIMEOUT_MS: u64 = 3_000;

thread_local! {
    /// The nodes that have moved. This map is not part of the `World`, so that [`host`] works while the
    /// `World` is borrowed.
    static MOVED_HOSTS: RefCell<BTreeMap<usize, String>> = const { RefCell::new(BTreeMap::new()) };
}

/// Returns the IP address of a node.
pub fn host(idx: usize) -> String {
    let moved = MOVED_HOSTS.with_borrow(|hosts| hosts.get(&idx).cloned());
    moved.unwrap_or_else(|| format!("10.{}.0.{}", idx / 250, idx % 250 + 1))
}

/// Returns the node that has `address` unless nodes have moved. That saves a large cluster a search.
pub fn original_index(address: &str) -> Option<usize> {
    let [_, high, _, low] = address.parse::<std::net::Ipv4Addr>().ok()?.octets().map(usize::from);
    (high * 250 + low).checked_sub(1)
}

/// Gives a stopped node another IP address.
pub fn set_host(idx: usize, host: String) {
    MOVED_HOSTS.with_borrow_mut(|hosts| hosts.insert(idx, host));
}

/// Moves all nodes back to their original addresses.
pub fn reset_hosts() {
    MOVED_HOSTS.take();
}

/// Everything that arrived for a server since its last iteration.
#[derive(Default)]
pub struct LoopInput {
    pub events: Vec<ClusterEvent>,
    pub meet_responses: Vec<(MeetId, Result<MeetResponse, MeetError>)>,
    pub requests: Vec<(u64, Vec<u8>)>,
    pub disconnected: Vec<u64>,
    pub arrivals: Vec<Arrival<TcpLink>>,
}

impl LoopInput {
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
            && self.meet_responses.is_empty()
            && self.requests.is_empty()
            && self.disconnected.is_empty()
            && self.arrivals.is_empty()
    }
}

/// Everything that one iteration produced.
#[derive(Default)]
pub struct LoopOutput {
    pub cluster_requests: Vec<ClusterRequest>,
    pub net_ops: Vec<NetOp>,
    pub replies: Vec<(u64, Vec<u8>)>,
    pub closed: Vec<u64>,
    pub relay_input: Option<RelayInput>,
    /// Time until the server needs its next iteration even without input.
    pub next_us: u64,
}

/// A server and its client connections.
pub struct SimServer {
    pub server: Server,
    client_indexes: BTreeMap<u64, ClientIndex>,
    ready_again: Vec<ClientIndex>,
    /// The connections to the source of a standby, which are also in `client_indexes`.
    source_links: Vec<u64>,
    host: String,
    service_port: Option<ServicePort>,
}

impl SimServer {
    /// Starts a cluster node or, without a `mode`, a standalone server.
    pub fn start(
        idx: usize,
        node: &SimNode,
        mode: Option<ClusterMode>,
        options: &[(&str, &str)],
        clock: Clock,
        bootstrap: NodeBootstrap,
    ) -> SimServer {
        let mut config = config_with(options);
        config.cluster_mode = mode.unwrap_or(config.cluster_mode);
        let is_node = if mode.is_some() { "yes" } else { "no" };
        let options = [("save", ""), ("cluster-enabled", is_node), ("cluster-node-timeout", "1500")];
        let options = options.map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        config.set(&options).expect("known options");
        // Shorten the failover timeout. A failover blocks the operator, who would otherwise have little time
        // for other actions during the faults.
        let options = [("cluster-zone", &node.zone[..]), ("cluster-manual-failover-timeout", "2000")];
        config.set(&options.map(|(name, value)| (name.as_bytes(), value.as_bytes()))).expect("known options");
        // With `thread`, the scan of a Raft snapshot spans many iterations, so that faults and writes hit it.
        let method = std::env::var("AIKV_SNAPSHOT_METHOD").unwrap_or_else(|_| "thread".to_owned());
        config.set(&[(&b"snapshot-method"[..], method.as_bytes())]).expect("a snapshot method");
        config.debug_cold_values = std::env::var("AIKV_DEBUG_COLD_VALUES").is_ok_and(|value| value == "yes");
        config.tier_dir = std::env::temp_dir().display().to_string();
        config.port = PORT;
        // A script does not count as a local client.
        config.enable_debug_command = YesNoLocal::Yes;
        config.repl_diskless_sync_delay = 0;
        config.cluster_stuck_timeout = STUCK_TIMEOUT_MS;
        config.cluster_election_timeout = node.election_timeout_ms;
        config.debug.release = Some(node.release);
        config.renamed_commands.clone_from(&node.renamed_commands);
        let seed = bootstrap.seed;
        // Half of the nodes defer every read that can be large, so that faults and writes hit those reads.
        config.debug_large_read_elements *= (seed % 2) as usize;
        let mut server =
            Server::new(config, clock, seed, Background::inline()).expect("the options are valid");
        // A new name then enters the log, and stands for a command of a newer release.
        server.has_renamed_commands = false;
        server.persistence.inline_child = true;
        server.env.process.port = PORT;
        server.env.dial = dial;
        if mode.is_some() {
            server.with_mode_switch(|switch| switch.prepare_keyspace());
            server.start_cluster_node(bootstrap);
        }
        let (client_indexes, ready_again, source_links) = Default::default();
        SimServer { server, client_indexes, ready_again, source_links, host: host(idx), service_port: None }
    }

    pub fn open_service_port(&mut self, seed: u64) {
        self.server.clients.randomize_ids(seed);
        self.service_port = Some(ServicePort::default());
    }

    /// See [`ServicePort::take_events`].
    pub fn take_service_events(&self) -> bool {
        self.service_port.as_ref().is_some_and(ServicePort::take_events)
    }

    fn client_index(&mut self, connection: u64) -> ClientIndex {
        let (server, host) = (&mut self.server, &self.host);
        *self.client_indexes.entry(connection).or_insert_with(|| {
            let remote_host = world(|world| world.connections.get(&connection)?.remote_host.clone());
            let is_local = remote_host.is_none();
            let from = remote_host.unwrap_or_else(|| world(|world| world.client_host(connection)));
            let (addr, laddr) =
                (format!("{from}:{}", 10_000 + connection % 50_000), format!("{host}:{PORT}"));
            // Workers bypass the relay, so only a primary has them on its service port.
            let is_primary = server.cluster.node().is_some_and(|cluster| cluster.shard.term().is_some());
            let port = world(|world| world.connections.get(&connection).map(|connection| connection.port));
            let is_misrouted = !is_primary && port == Some(PortKind::Service);
            let port = port.filter(|_| !is_misrouted).unwrap_or_default();
            let index = server
                .accept(ConnInfo { addr, laddr, port, is_local, ..ConnInfo::default() })
                .expect("maxclients is not reached");
            if is_misrouted && world(|world| world.needs_service_port(connection)) {
                server.close_client(index, CloseMode::Now);
            }
            index
        })
    }

    /// Runs one event loop iteration.
    pub fn run_iteration(&mut self, input: LoopInput) -> LoopOutput {
        self.server.begin_iteration();
        let start_ns = self.server.time.now.mono_ns;
        for event in input.events {
            self.server.handle_cluster_event(event);
        }
        for (id, response) in input.meet_responses {
            self.server.on_meet_response(id, response);
        }
        for connection in input.disconnected {
            if let Some(index) = self.client_indexes.get(&connection) {
                self.server.close_client(*index, CloseMode::Now);
            }
        }
        let mut ready = std::mem::take(&mut self.ready_again);
        for (connection, bytes) in input.requests {
            let index = self.client_index(connection);
            if let Some(client) = self.server.clients.get_mut(index) {
                client.query_buf.feed(&bytes);
                client.record_read(bytes.len());
                ready.push(index);
            }
        }
        ready.extend(self.read_source_links());
        let served = self.service_port.as_mut().map(|port| port.receive(&mut self.server, input.arrivals));
        // More input may follow without an event.
        let has_read = served.as_ref().is_some_and(|indexes| !indexes.is_empty());
        ready.extend(served.into_iter().flatten());
        for index in ready {
            let result = match self.service_port.as_ref().and_then(|port| port.peer(index)) {
                Some(peer) => self.server.wind_down(index, peer),
                None => self.server.process_input(index),
            };
            if result == BatchResult::More {
                self.ready_again.push(index);
            }
        }
        self.server.replication.on_rdb_pipe_readable();
        self.server.run_cron();
        self.server.before_sleep();
        self.ready_again.extend(self.server.clients.take_woken());
        let net_ops = self.server.env.take_net_requests();
        for op in &net_ops {
            if let NetOp::Connect(index, address) = op {
                self.connect_to_source(*index, &address.host);
            }
        }
        if let Some(port) = &mut self.service_port {
            port.send(&mut self.server);
            port.move_sessions(&mut self.server);
        }
        let cluster_requests =
            self.server.cluster.node_mut().map(|cluster| cluster.take_outbox()).unwrap_or_default();
        let replies = self.replies();
        let closed = self.close();
        let relay_input = self.service_port.as_mut().and_then(|port| port.take_relay_input(&self.server));
        self.server.end_iteration(start_ns);
        let has_unread = self.source_links.iter().any(|conn_id| self.can_read(*conn_id));
        let busy = has_read || has_unread || !self.ready_again.is_empty() || self.server.has_urgent_work();
        let next_us = if busy { 50 } else { self.server.sleep_ms().clamp(1, 100) * 1000 };
        LoopOutput { cluster_requests, net_ops, replies, closed, relay_input, next_us }
    }

    fn connect_to_source(&mut self, index: ClientIndex, host: &str) {
        let Some(conn_id) = world(|world| world.connect_to_source(host)) else {
            return self.server.close_client(index, CloseMode::Now);
        };
        self.client_indexes.insert(conn_id, index);
        self.source_links.push(conn_id);
        self.server.on_primary_connected(index);
    }

    /// Returns true if a link to the source has input or has ended, and its client wants to read.
    fn can_read(&self, conn_id: u64) -> bool {
        let client = self.client_indexes.get(&conn_id).and_then(|index| self.server.clients.get(*index));
        client.is_some_and(|client| client.close.is_none() && client.wants_input())
            && world(|world| {
                world.connections[&conn_id].ended || !world.connections[&conn_id].input.is_empty()
            })
    }

    /// Returns the clients that have new input.
    fn read_source_links(&mut self) -> Vec<ClientIndex> {
        self.source_links.retain(|conn_id| self.client_indexes.contains_key(conn_id));
        let mut ready = Vec::new();
        for conn_id in Vec::from_iter(self.source_links.iter().copied().filter(|id| self.can_read(*id))) {
            let index = self.client_indexes[&conn_id];
            let bytes =
                world(|world| std::mem::take(&mut world.connections.get_mut(&conn_id).unwrap().input));
            if bytes.is_empty() {
                self.server.close_client(index, CloseMode::Now);
            } else {
                self.server.clients.get_mut(index).unwrap().query_buf.feed(&bytes);
                ready.push(index);
            }
        }
        ready
    }

    fn replies(&mut self) -> Vec<(u64, Vec<u8>)> {
        let by_index: BTreeMap<ClientIndex, u64> =
            self.client_indexes.iter().map(|(conn_id, index)| (*index, *conn_id)).collect();
        let (durable_offset, mut replies) = (self.server.repl_stream.durable_offset(), Vec::new());
        for index in self.server.clients.take_pending_writes(Vec::new()) {
            let Some(client) = self.server.clients.get_mut(index) else { continue };
            let is_relayed = self.service_port.as_ref().is_some_and(|port| port.has_link(index));
            if is_relayed || client.close == Some(CloseMode::Now) {
                continue;
            }
            let sendable = client.sendable_bytes(durable_offset).min(client.reply.pending_bytes());
            let mut slices = Vec::new();
            client.reply.slices(1000, sendable, &mut slices);
            let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
            client.reply.advance(sendable);
            client.bytes_out += sendable as u64;
            let should_close = client.reply.is_empty() && client.close == Some(CloseMode::AfterReply);
            if should_close {
                self.server.close_client(index, CloseMode::Now);
            }
            if !bytes.is_empty() {
                replies.push((by_index[&index], bytes));
            }
        }
        replies
    }

    fn close(&mut self) -> Vec<u64> {
        let mut closed = Vec::new();
        for index in self.server.clients.take_closing() {
            if self.server.clients.get(index).is_some_and(|client| client.close == Some(CloseMode::Now)) {
                if let Some(port) = &mut self.service_port {
                    port.close(&mut self.server, index);
                }
                self.server.on_connection_closed(index);
                closed.extend(
                    self.client_indexes
                        .iter()
                        .find(|(_, other)| **other == index)
                        .map(|(conn_id, _)| *conn_id),
                );
                self.client_indexes.retain(|_, other| *other != index);
            }
        }
        closed
    }
}

/// A blocking outgoing connection. While the server waits on it, the rest of the simulation keeps running.
struct SimLink(u64);

fn dial(
    host: &str,
    _port: u16,
    timeout: Duration,
    _tls: Option<&TlsContext>,
) -> io::Result<Box<dyn MigrateTransport>> {
    let (from, to) = world(|world| (world.running(), world.node_at(host)));
    let to = to.ok_or(io::ErrorKind::AddrNotAvailable)?;
    if !world(|world| world.can_reach(from, to)) {
        world::step_until(timeout, || false);
        return Err(io::ErrorKind::TimedOut.into());
    }
    if !world(|world| world.nodes[to].up) {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(Box::new(SimLink(world(|world| world.connect(to, ConnOwner::Node(from))))))
}

impl MigrateTransport for SimLink {
    fn send(&mut self, bytes: &[u8], _idle: Duration) -> io::Result<()> {
        world(|world| world.send_request(self.0, bytes.to_vec()));
        Ok(())
    }

    fn receive(&mut self, buffer: &mut [u8], idle: Duration) -> io::Result<usize> {
        let conn_id = self.0;
        let has_more =
            || world(|world| world.connections.get(&conn_id).is_none_or(|c| c.ended || !c.input.is_empty()));
        if !world::step_until(idle, has_more) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        world(|world| {
            let Some(connection) = world.connections.get_mut(&conn_id) else { return Ok(0) };
            let length = buffer.len().min(connection.input.len());
            buffer[..length].copy_from_slice(&connection.input[..length]);
            connection.input.drain(..length);
            Ok(length)
        })
    }
}

impl Drop for SimLink {
    fn drop(&mut self) {
        world::close_connection(self.0);
    }
}
