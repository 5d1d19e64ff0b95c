//! The server's side of `cluster-mode single`: which node serves the clients of the service port, and when
//! those clients are disconnected. A follower relays the connections on its service port to the leader. The
//! sockets are in `net::relay`.

use crate::server::Server;
use crate::server::cluster::state::ClusterState;
use aikv_clients::client::{Client, CloseMode};
use aikv_cluster::ids::NodeId;
use aikv_cluster::topology::{Topology, TopologyMode};
use aikv_db::client_id::{ClientId, ClientIndex};
use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// Grace period for a newly relayed client. During this time, the client stays connected even if the follower
/// that relays it is not known to be running. A follower that has just started can relay clients before its
/// first status report arrives.
const FIRST_REPORT_MS: u64 = 2_000;

/// Status that the relay thread and the main thread share. The relay thread writes all fields unless noted
/// otherwise.
#[derive(Default)]
pub(crate) struct RelayStatus {
    /// `maxclients` minus the number of clients on the main thread. Written by the main thread.
    pub client_room: AtomicUsize,
    /// Another node is known to be the leader.
    pub has_leader: AtomicBool,
    /// Connections that are relayed or waiting.
    pub connections: AtomicUsize,
    /// Connections that a leader has accepted from this node.
    pub connections_total: AtomicU64,
    /// Connections that were closed because there was no leader or `maxclients` was reached.
    pub refused: AtomicU64,
    /// Bytes relayed from clients.
    pub input_bytes: AtomicU64,
    /// Bytes relayed to clients.
    pub output_bytes: AtomicU64,
}

/// The state of the service port. Unlike [`ClusterState`], it outlives `CLUSTER RESET`.
#[derive(Default)]
pub(crate) struct ServiceState {
    relay_status: Arc<RelayStatus>,
    /// The follower through which each relayed client is connected. Closed clients are removed lazily.
    relayed: HashMap<ClientId, NodeId>,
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

    pub(crate) fn record_relayed_client(&mut self, id: ClientId, node_id: NodeId) {
        self.relayed.insert(id, node_id);
    }
}

impl ClusterState {
    /// Returns true if this node belongs to the shard that holds the data of a single-mode cluster. In single
    /// mode, a shard owns either all slots or none, so checking slot 0 is enough.
    pub(super) fn is_in_data_shard(&self) -> bool {
        self.routing.is_slot_stable(0)
    }
}

impl Server {
    /// Returns true if this server is a cluster node that divides its keys into hash slots.
    #[inline]
    pub(crate) fn is_sharded(&self) -> bool {
        self.cluster.is_some() && !self.config.is_single_mode()
    }

    /// Returns true if this node is the primary of a single-mode cluster. That primary executes every
    /// request.
    #[inline]
    pub(crate) fn is_serving_service(&self) -> bool {
        let serves_data = |cluster: &ClusterState| cluster.is_primary() && cluster.is_in_data_shard();
        self.config.is_single_mode() && self.cluster.as_deref().is_some_and(serves_data)
    }

    /// Returns the mode that the configuration selects.
    pub(crate) fn configured_topology_mode(&self) -> TopologyMode {
        if self.config.is_single_mode() {
            TopologyMode::Single { databases: self.config.databases }
        } else {
            TopologyMode::Sharded
        }
    }

    /// Checks that this server is configured for the cluster with the given topology.
    ///
    /// # Errors
    /// Returns a message for the operator if `cluster-mode` or `databases` differs.
    pub(super) fn check_topology_mode(&self, topology: &Topology) -> Result<(), String> {
        let (recorded, configured) = (topology.mode, self.configured_topology_mode());
        if recorded == configured {
            return Ok(());
        }
        Err(format!(
            "This node belongs to a cluster that was created with {recorded}, but this server has \
             {configured}. Restore those settings. To change them, create a new cluster and copy the data \
             with aikv --import"
        ))
    }

    /// Disconnects the clients of the service port. Their pending replies are sent first, except for replies
    /// that are held back, for example until a write commits. The clients must reconnect, because their
    /// transactions, subscriptions and tracked keys do not exist on the next leader.
    pub(super) fn close_service_clients(&mut self) {
        let is_open = |client: &&Client| client.conn.is_service && client.close.is_none();
        let indexes: Vec<ClientIndex> =
            self.clients.iter().filter(is_open).map(|client| client.index).collect();
        indexes.into_iter().for_each(|index| self.close_client(index, CloseMode::AfterReply));
    }

    /// Disconnects the clients that this node can no longer serve or reach. Called once per second.
    pub(crate) fn service_cron(&mut self) {
        self.update_stored_users();
        let Some(cluster) = self.cluster.as_ref().filter(|_| self.config.is_single_mode()) else { return };
        let running_nodes = cluster.raft_status.health().running_nodes();
        if cluster.shard.term().is_none() || !cluster.is_in_data_shard() {
            self.close_service_clients();
        }
        // Disconnect the clients that were relayed by a follower that is no longer running. TCP would take
        // minutes to notice the loss. In that time, a client blocked in a command such as BLPOP would pop
        // elements that no application receives.
        let (mut unreachable, now) = (Vec::new(), self.time.now.mono());
        let is_old = |client: &Client| now.ms_since(client.info.created_at) >= FIRST_REPORT_MS;
        self.service.relayed.retain(|id, node_id| {
            let Some(index) = self.clients.index_of(*id) else { return false };
            if !running_nodes.contains(node_id) && self.clients.get(index).is_some_and(is_old) {
                unreachable.push(index);
            }
            true
        });
        unreachable.into_iter().for_each(|index| self.close_client(index, CloseMode::Now));
    }

    /// Returns why the service port can neither serve nor relay a client. Returns `None` if the port can do
    /// either, or if the cluster is sharded.
    pub(super) fn service_failure(&self) -> Option<String> {
        let cluster = self.cluster.as_ref().filter(|_| self.config.is_single_mode())?;
        let reason = if !cluster.is_in_data_shard() {
            "this node is not a member of the shard that holds the data"
        } else if !cluster.is_primary() && !self.service.relay_status.has_leader.load(Relaxed) {
            "this node is not in contact with a leader"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Passes the INFO fields of the service port to `add`.
    pub(crate) fn service_info_fields(&self, add: &mut dyn FnMut(&str, &dyn Display)) {
        let relay = &self.service.relay_status;
        let state = if self.is_serving_service() {
            "serving"
        } else if self.cluster.is_some() && self.service_failure().is_none() {
            "relaying"
        } else {
            "waiting"
        };
        add("cluster_mode", &"single");
        add("service_port", &self.config.service_port);
        add("service_tls_port", &self.config.service_tls_port);
        add("service_state", &state);
        add("service_clients", &self.clients.iter().filter(|client| client.conn.is_service).count());
        add("relay_connections", &relay.connections.load(Relaxed));
        add("relay_connections_total", &relay.connections_total.load(Relaxed));
        add("relay_connections_refused", &relay.refused.load(Relaxed));
        add("relay_input_bytes", &relay.input_bytes.load(Relaxed));
        add("relay_output_bytes", &relay.output_bytes.load(Relaxed));
    }
}
