//! The state of `cluster-mode ha`: which node serves the clients of the service port, and when those clients
//! are disconnected. A follower relays the connections on its service port to the leader. The connections are
//! in `relay`, and the steps that need the whole server in `server::ha`.
//!
//! - `leader_change`: `FAILOVER` on the service port.
//! - `reader_port`: the state of that port, and the commands that it accepts.
//! - `relay_status`: what the relay thread and the main thread share.
//! - `session_move`: the state of the sessions during a planned leader change.
//! - `standby`, `standby_link` and `standby_copy`: the role of the whole cluster, and a standby's link.

mod leader_change;
pub(crate) mod reader_port;
pub(crate) mod relay_status;
pub(crate) mod session_move;
pub(crate) mod standby;
pub(crate) mod standby_copy;
pub(crate) mod standby_link;

use self::reader_port::{ReaderPort, reader_clients};
use self::relay_status::RelayStatus;
use self::session_move::{CloseReason, SessionMoves};
use super::Cluster;
use super::address::ShownAddress;
use super::shard_replicas::unknown_primary;
use super::state::ClusterState;
use crate::lifecycle::Lifecycle;
use aikv_clients::client::{Client, Clients, ConnInfo};
use aikv_cluster::health::ClusterHealth;
use aikv_cluster::ids::{NodeId, RelayDrops};
use aikv_cluster::topology::{PortPair, Topology, TopologyMode};
use aikv_config::{Config, PrimaryAddress};
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::CmdError;
use aikv_metrics::info::{Info, InfoValue, field};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Grace period for a newly relayed client. During this time, the client stays connected even if the follower
/// that relays it is not known to be running. A follower that has just started can relay clients before its
/// first status report arrives. Until then, the last report can also have a higher [`RelayDrops`], if the
/// follower's clock was set back.
const FIRST_REPORT_MS: u64 = 2_000;

/// The TCP keepalive of a connection between a follower and the leader, in place of `tcp-keepalive`. It keeps
/// the connection in the tables of firewalls, and closes it if only one end has forgotten it.
pub(crate) const RELAY_KEEPALIVE_S: u32 = 15;

/// The follower through which a client is connected.
pub(crate) struct RelayedBy {
    pub node_id: NodeId,
    /// The secret with which that follower recognizes a returned session.
    pub marker: String,
    /// The count in the preamble.
    pub drops: RelayDrops,
    /// When this node accepted the client.
    pub since: MonoMs,
}

impl RelayedBy {
    /// Returns true if the follower reports that it has closed its end, even if no FIN has arrived.
    fn is_dropped(&self, health: &ClusterHealth) -> bool {
        health.relay_drops(&self.node_id).is_some_and(|reported| self.drops < reported)
    }
}

/// The state of the service and reader ports. Unlike [`ClusterState`], it outlives `CLUSTER RESET`.
#[derive(Default)]
pub(crate) struct ServiceState {
    relay_status: Arc<RelayStatus>,
    /// The follower through which each relayed client is connected. Closed clients are removed lazily.
    relayed: HashMap<ClientId, RelayedBy>,
    pub moves: SessionMoves,
    pub reader: ReaderPort,
    /// The closing clients whose remaining output the relay must send.
    pub owed_replies: HashSet<ClientId>,
}

impl ServiceState {
    pub(crate) fn relay_status(&self) -> &Arc<RelayStatus> {
        &self.relay_status
    }

    /// Returns the number of connections that the relay thread holds. These connections count toward
    /// `maxclients`.
    pub(crate) fn relay_connections(&self) -> usize {
        self.relay_status.connections.load(Relaxed)
    }

    pub(crate) fn record_relayed_client(&mut self, id: ClientId, by: RelayedBy) {
        self.relayed.insert(id, by);
    }

    /// Returns `None` for a client that has connected to this node.
    pub(crate) fn relayed_by(&self, id: ClientId) -> Option<&RelayedBy> {
        self.relayed.get(&id)
    }

    /// Returns the TCP keepalive of a client's socket.
    pub(crate) fn keepalive_s(&self, client: Option<&Client>, config: &Config) -> u32 {
        let is_relayed = client.is_some_and(|client| self.relayed.contains_key(&client.id));
        if is_relayed { RELAY_KEEPALIVE_S } else { config.tcp_keepalive }
    }

    /// Returns the clients whose relaying follower is not running or has dropped them, and forgets the closed
    /// clients.
    pub(crate) fn unreachable_clients(
        &mut self,
        clients: &Clients,
        now: MonoMs,
        health: &ClusterHealth,
    ) -> Vec<ClientIndex> {
        let (running_nodes, mut unreachable) = (health.running_nodes(), Vec::new());
        self.relayed.retain(|id, by| {
            let Some(index) = clients.index_of(*id) else { return false };
            let is_lost = !running_nodes.contains(&by.node_id) || by.is_dropped(health);
            if is_lost && now.ms_since(by.since) >= FIRST_REPORT_MS {
                unreachable.push(index);
            }
            true
        });
        unreachable
    }
}

impl ClusterState {
    /// Returns true if this node belongs to the shard that holds the data of an HA cluster. In HA
    /// mode, a shard owns either all slots or none, so checking slot 0 is enough.
    pub(crate) fn is_in_data_shard(&self) -> bool {
        self.routing.is_slot_stable(0)
    }

    /// Returns true if this node has applied the changes that its cluster committed before the node started.
    pub(crate) fn has_applied_acl_changes(&self, lifecycle: &Lifecycle) -> bool {
        self.is_in_data_shard() && self.has_applied_log() && (self.is_primary() || !lifecycle.is_loading())
    }

    /// Returns true if the default user of another running node needs a password. A minority cannot tell
    /// which nodes run, so there the last report of each node counts. A peer without data that is not
    /// current may have a password that the cluster has removed. A peer with data always counts, because it
    /// is briefly not current whenever it is elected.
    pub(crate) fn has_peer_with_password(&self) -> bool {
        let health = self.raft_status.health();
        let running = health.running_nodes();
        let is_minority = 2 * running.len() <= self.topology().nodes.len();
        let is_peer = |id: &NodeId| id != self.my_id() && (is_minority || running.contains(id));
        let topology = self.topology();
        let has_data =
            |id: &NodeId| topology.shard_of(id).is_some_and(|(shard, _)| topology.has_slots(shard));
        health.nodes.iter().filter(|(id, _)| is_peer(id)).any(|(id, report)| {
            report.default_user.is_some_and(|user| user.needs_password && (user.is_current || has_data(id)))
        })
    }

    /// Returns true if this node is the primary of the shard that holds the data of an HA cluster.
    #[inline]
    pub(crate) fn serves_data(&self) -> bool {
        self.is_primary() && self.is_in_data_shard()
    }

    /// Returns true if this node serves as a primary in its mode.
    pub(crate) fn serves_clients(&self, config: &Config) -> bool {
        if config.is_ha_mode() { self.serves_data() } else { self.is_primary() }
    }
}

impl Cluster {
    /// Returns true if this node is the primary of an HA cluster. That primary executes every
    /// request.
    #[inline]
    pub(crate) fn is_serving_service(&self, config: &Config) -> bool {
        config.is_ha_mode() && self.node.as_deref().is_some_and(ClusterState::serves_data)
    }

    /// Returns true if this node is a follower whose service port or reader port has clients.
    pub(crate) fn has_clients_to_drain(&self, clients: &Clients) -> bool {
        // An import needs a reply to each write that it has sent, and then leaves by itself.
        let has_import = || clients.iter().any(|client| client.flags.is_import_source);
        (self.service.relay_connections() > 0 || reader_clients(clients).next().is_some() || has_import())
            && self.node.as_ref().is_some_and(|node| !node.is_primary())
    }

    /// Returns the leader's service port, which the reader port names to `conn` as its primary.
    pub(crate) fn primary_for_reader(&self, config: &Config, conn: &ConnInfo) -> PrimaryAddress {
        let leader = self.node().and_then(|node| node.topology().nodes.get(node.recorded_primary()?));
        leader.map_or_else(unknown_primary, |leader| PrimaryAddress {
            host: ShownAddress::for_client(leader, conn)
                .host(config.cluster_preferred_endpoint_type)
                .to_owned(),
            port: leader.client_address.service.port_for(conn.is_tls),
        })
    }

    /// Returns why the service port can neither serve nor relay a client. Returns `None` if the port can do
    /// either, or if the cluster is sharded.
    pub(super) fn service_failure(&self, config: &Config) -> Option<String> {
        let node = self.node.as_ref().filter(|_| config.is_ha_mode())?;
        let reason = if !node.is_in_data_shard() {
            "this node is not a member of the shard that holds the data"
        } else if !node.is_primary() && !self.service.relay_status.has_leader.load(Relaxed) {
            "this node is not in contact with a leader"
        } else if node
            .shard_id()
            .is_some_and(|id| node.raft_status.health().should_shed_clients(id, node.my_id()))
        {
            // A balancer cuts the sessions of an unready node, so that helps only if they can go elsewhere.
            "this node cannot connect to the cluster-port of the leader"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Adds the INFO fields of the service port.
    pub(crate) fn service_info_fields(&self, config: &Config, clients: &Clients, info: &mut Info) {
        let relay = &self.service.relay_status;
        let is_open = relay.port_failure().is_none();
        let state = if is_open && self.is_serving_service(config) {
            InfoValue::State { word: "serving", is_on: true }
        } else {
            InfoValue::state(
                is_open && self.is_enabled() && self.service_failure(config).is_none(),
                "relaying",
                "waiting",
            )
        };
        info.add("cluster_mode", "ha");
        info.add("service_port", config.service_port);
        info.add("service_tls_port", config.service_tls_port);
        info.add("service_state", state);
        info.add("service_clients", clients.iter().filter(|client| client.conn.is_service()).count());
        info.add("service_connections_moved", self.service.moves.resumed);
        let closed =
            CloseReason::ALL.map(|reason| field(reason.name(), relay.closed[reason as usize].load(Relaxed)));
        info.add("service_connections_closed", closed);
        info.add("relay_connections", relay.connections.load(Relaxed));
        info.add("relay_connections_total", relay.connections_total.load(Relaxed));
        info.add("relay_connections_refused", relay.refused.load(Relaxed));
        info.add("relay_dial_failures", relay.dial_failures.load(Relaxed));
        info.add("relay_input_bytes", relay.input_bytes.load(Relaxed));
        info.add("relay_output_bytes", relay.output_bytes.load(Relaxed));
        if config.has_reader_port() {
            self.service.reader.add_info_fields(config, clients, &self.read_rounds, info);
        }
    }
}

/// Checks that `client` may use the command or option `name`, whose scope is one node.
///
/// # Errors
/// Fails on the service port, even on the leader's, so that a mistake shows before the first failover.
pub(crate) fn require_node_port(client: &Client, name: &str) -> Result<(), CmdError> {
    if !client.conn.is_service() {
        return Ok(());
    }
    Err(CmdError::text(format!(
        "ERR '{name}' concerns one node and is not allowed on the service port. Connect to its node \
         port (the option 'port') instead. For backups, use aikv backup"
    )))
}

#[cold]
pub(super) fn log_node_port_write(config: &Config, client: &Client) {
    let ports = PortPair { plain: config.service_port, tls: config.service_tls_port };
    let advice = match ports.port_for(client.conn.is_tls) {
        0 => "Set service-port, and connect applications to that port".to_owned(),
        port => format!("Connect applications to the service port, {port}"),
    };
    let label = client.log_label();
    log::warn!(
        "A client ({label}) writes to the node port, which works only while this node leads. {advice}"
    );
}

/// Returns the mode that the configuration selects.
pub(super) fn configured_topology_mode(config: &Config) -> TopologyMode {
    if config.is_ha_mode() { TopologyMode::Ha { databases: config.databases } } else { TopologyMode::Sharded }
}

/// Checks that this server is configured for the cluster with the given topology.
///
/// # Errors
/// Returns a message for the operator if `cluster-mode` or `databases` differs.
pub(crate) fn check_topology_mode(config: &Config, topology: &Topology) -> Result<(), String> {
    let (recorded, configured) = (topology.mode, configured_topology_mode(config));
    if recorded == configured {
        return Ok(());
    }
    Err(format!(
        "This node belongs to a cluster that was created with {recorded}, but this server has \
         {configured}. Restore those settings. To change them, create a new cluster and copy the data \
         with aikv import"
    ))
}
