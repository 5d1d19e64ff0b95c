//! Starts a cluster node: recovers its identity and Raft members from disk, chooses its cluster port and
//! announces its address.

use crate::server::Server;
use crate::server::cluster::state::ClusterState;
use crate::server::environment::{NetOp, RaftStartParams};
use crate::server::lifecycle::PauseReason;
use aikv_cluster::formation::plan_file;
use aikv_cluster::ids::{MemberId, NodeId, ShardId};
use aikv_cluster::multi_raft::{
    ClusterRequest, MultiRaft, MultiRaftParams, RecoveredMember, bootstrap_members, recover_topology,
};
use aikv_cluster::node_file::{self, DiskIntegrity, NodeIdentity};
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::raft_group::{self, RaftConfig};
use aikv_cluster::topology::merge::NodeSecret;
use aikv_cluster::topology::{JoiningNode, NodeAddress, Topology};
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_cluster::wal::{self, ResetMode};
use aikv_persistence::persistence::Persistence;
use aikv_sys::log;
use aikv_sys::process::{os_random, os_random_u64};
use aikv_sys::util::digest::hex;
use aikv_sys::util::rng::Rng;
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The default cluster port is the client port plus this offset, so 6379 maps to 50051. If the sum exceeds
/// 65535, [`REDIS_BUS_PORT_OFFSET`] is used instead.
const CLUSTER_PORT_OFFSET: u32 = 43_672;
/// The offset of the cluster bus port in Redis.
const REDIS_BUS_PORT_OFFSET: u32 = 10_000;

/// Name of the file in the node directory that holds a new node's first Raft snapshot. Only a node that
/// starts with functions or initial data has one.
const INITIAL_SNAPSHOT: &str = "initial.rdb";

/// Returns `length` random bytes from the OS, in hex.
pub(super) fn random_hex(length: usize) -> String {
    let mut bytes = vec![0; length];
    os_random(&mut bytes);
    hex(&bytes)
}

/// Returns the default cluster port for a client port.
pub(super) fn default_cluster_port(port: u16) -> u16 {
    let port = u32::from(port);
    let fits = |port: &u32| *port <= u32::from(u16::MAX);
    let first_fit = [port + CLUSTER_PORT_OFFSET, port + REDIS_BUS_PORT_OFFSET].into_iter().find(fits);
    first_fit.map_or(port.saturating_sub(REDIS_BUS_PORT_OFFSET) as u16, |port| port as u16)
}

/// Returns the members of a new node. Its shard starts from [`INITIAL_SNAPSHOT`] if that file exists.
fn first_members(node_id: &NodeId, topology: &Topology, dir: &Path) -> Vec<RecoveredMember> {
    let mut members = bootstrap_members(node_id, topology);
    let path = dir.join(INITIAL_SNAPSHOT);
    for member in members.iter_mut().filter(|member| !member.group_id.is_meta() && path.exists()) {
        Arc::make_mut(&mut member.log.snapshot).data = path.as_os_str().as_encoded_bytes().to_vec().into();
    }
    members
}

/// Everything that a server needs to start as a cluster node.
pub struct NodeBootstrap {
    /// The identity under which the node runs.
    pub identity: NodeIdentity,
    /// The members recovered from disk. If empty, the node bootstraps a single-node cluster.
    pub recovered: Vec<RecoveredMember>,
    /// Directory that holds the node file, the WAL and the Raft snapshots.
    pub dir: PathBuf,
    /// The settings of the node's Raft groups.
    pub raft_config: RaftConfig,
    /// The enabled safety rules. Only tests disable any.
    pub rules: SafetyRules,
    /// Seed for the node's random choices, so that simulations are reproducible.
    pub seed: u64,
}

impl NodeBootstrap {
    pub(super) fn initial_snapshot_path(&self) -> PathBuf {
        self.dir.join(INITIAL_SNAPSHOT)
    }

    /// Returns the `data` field of the first Raft snapshot. The field holds only the path of the RDB file,
    /// [`NodeBootstrap::initial_snapshot_path`].
    pub(super) fn initial_snapshot_data(&self) -> Bytes {
        self.initial_snapshot_path().into_os_string().into_encoded_bytes().into()
    }
}

/// The origin of a request for cluster mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterModeSource {
    /// The `cluster-enabled` option.
    Config,
    /// A command such as `CLUSTER MEET`, in this run or an earlier one.
    Command,
}

/// The ports on which clients connect. As in the configuration, 0 means disabled.
struct ClientPorts {
    plain: u16,
    tls: u16,
}

impl Server {
    /// Returns true if the server must start in cluster mode: either because `cluster-enabled` is set, or
    /// because the server was a cluster node when it last ran. The second reason does not apply if
    /// `replicaof` is set.
    pub(crate) fn should_start_in_cluster_mode(&self) -> bool {
        self.config.cluster_enabled
            || (self.config.replicaof.is_none() && node_file::has_node_file(self.identifying_port()))
    }

    /// Starts this server in cluster mode.
    ///
    /// # Errors
    /// Fails if the node directory is unusable. Also fails if the node is new and the data directory holds a
    /// standalone server's data, which the node would not load.
    pub(crate) fn start_as_node(&mut self) -> Result<(), String> {
        if !self.config.cluster_seeds.is_empty() {
            return self.start_with_seeds();
        }
        self.check_files_of_standalone_server()?;
        let source =
            if self.config.cluster_enabled { ClusterModeSource::Config } else { ClusterModeSource::Command };
        self.prepare_node_bootstrap(source).map(|bootstrap| self.enable_cluster_mode(bootstrap))
    }

    /// Claims the cluster directory and recovers its contents.
    ///
    /// This is the only step of entering cluster mode that can fail. After an error, the server keeps its
    /// previous mode, including at its next start.
    pub(crate) fn prepare_node_bootstrap(
        &mut self,
        source: ClusterModeSource,
    ) -> Result<NodeBootstrap, String> {
        let is_configured = source == ClusterModeSource::Config;
        let was_node = node_file::has_node_file(self.identifying_port());
        let dir = node_file::lock_node_dir(self.identifying_port(), is_configured);
        let dir = dir.map_err(|error| format!("{}: {error}", self.config.dir.display()))?;
        self.recover_node_bootstrap(dir.clone()).inspect_err(|_| {
            if !is_configured && !was_node {
                node_file::abandon_node_dir(&dir);
            }
        })
    }

    /// Switches this server to cluster mode.
    pub(crate) fn enable_cluster_mode(&mut self, bootstrap: NodeBootstrap) {
        self.prepare_for_cluster_mode(&bootstrap.dir);
        self.start_cluster_node(bootstrap);
    }

    /// Adapts the keyspace and persistence to a node whose directory is `dir`.
    pub(super) fn prepare_for_cluster_mode(&mut self, dir: &Path) {
        self.prepare_keyspace_for_cluster();
        // The Raft log makes the data durable, so an RDB file is saved only on request (SAVE, BGSAVE).
        self.persistence.rdb.automatic = false;
        self.persistence.store_rdb_list_at(dir.join(node_file::RDB_LIST_FILE));
    }

    /// Recovers the node identity and Raft members from `dir`. Creates a new identity if the directory has
    /// none.
    pub(super) fn recover_node_bootstrap(&mut self, dir: PathBuf) -> Result<NodeBootstrap, String> {
        let path = self.config.dir.join(&dir);
        let describe = |error: io::Error| format!("{}: {error}", path.display());
        let (mut bootstrap, _) = self.load_node_dir(dir).map_err(describe)?;
        let NodeBootstrap { identity, recovered, dir, .. } = &mut bootstrap;
        plan_file::remove(dir).map_err(describe)?;
        if recovered.is_empty() {
            // After a reset, the nodes of the former cluster must be unable to connect to this one.
            identity.cluster_secret = random_hex(32);
            identity.write(dir).map_err(describe)?;
            self.save_initial_snapshot(dir).map_err(describe)?;
        }
        Ok(bootstrap)
    }

    /// Reads the identity and the Raft members in `dir`. The result has either two members (the metadata
    /// member and the data member) or none.
    pub(super) fn load_node_dir(&self, dir: PathBuf) -> io::Result<(NodeBootstrap, DiskIntegrity)> {
        let new_credentials = || (random_hex(20).into(), random_hex(32));
        let (identity, integrity) = NodeIdentity::open(&dir, self.time.clock.wall_ms(), new_credentials)?;
        let mut recovered = wal::load_members(&dir, integrity)?;
        if let Some(topology) = recover_topology(&recovered) {
            self.check_topology_mode(&topology).map_err(io::Error::other)?;
        }
        let has = |kind: raft_group::MemberKind| recovered.iter().any(|member| member.kind == kind);
        let is_complete = has(raft_group::MemberKind::Meta) && has(raft_group::MemberKind::Data);
        if !recovered.is_empty() && !is_complete {
            log::warn!("Discarding cluster state of an interrupted first start or reset");
            wal::reset_cluster_state(&dir, ResetMode::Soft)?;
            recovered.clear();
        }
        wal::remove_orphan_snapshots(&dir, &recovered)?;
        if integrity != DiskIntegrity::Intact && recovered.iter().any(|member| member.log.lost_tail) {
            log::warn!(
                "Detected a power loss or a copied data directory. This node will recover committed entries \
                from other nodes before it votes again"
            );
        }
        let (raft_config, rules) = (RaftConfig::default(), SafetyRules::default());
        Ok((NodeBootstrap { identity, recovered, dir, raft_config, rules, seed: os_random_u64() }, integrity))
    }

    /// Saves the functions and search indexes of a server that becomes a new node. A node loads only its Raft
    /// snapshot and log, so the functions and indexes would otherwise be lost.
    fn save_initial_snapshot(&mut self, dir: &Path) -> io::Result<()> {
        if self.scripting.scripts.functions.is_empty() && !self.search.has_definitions() {
            return Ok(());
        }
        self.with_persistence(|_, ctx| {
            Persistence::save_first_raft_snapshot(ctx, &dir.join(INITIAL_SNAPSHOT))
        })
    }

    /// Creates the [`ClusterState`] and the Raft groups, and requests that the network layer start the Raft
    /// thread. The node starts as a replica.
    pub fn start_cluster_node(&mut self, bootstrap: NodeBootstrap) {
        let NodeBootstrap { identity, recovered, dir, raft_config, rules, seed } = bootstrap;
        let my_id = &identity.node_id;
        let mut rng = Rng::from_seed(seed);
        let last_topology =
            recover_topology(&recovered).filter(|topology| topology.nodes.contains_key(my_id));
        self.restore_cluster_port(
            &dir,
            last_topology.as_ref().map(|topology| &topology.nodes[my_id].address),
        );
        let cluster_port = self.cluster_port();

        let mut single_node = Topology::single_node(JoiningNode {
            node_id: my_id.clone(),
            address: self.my_address(),
            meta_member_id: MemberId::random(&mut rng),
            shard_id: ShardId::random(&mut rng),
            member_id: MemberId::random(&mut rng),
            slots: Vec::new(),
            protocol_version: PROTOCOL_VERSION,
        });
        let secret = NodeSecret { value: identity.cluster_secret.clone(), incarnation: identity.incarnation };
        single_node.set_secret(my_id, secret);
        single_node.mode = self.configured_topology_mode();
        let recovered =
            if recovered.is_empty() { first_members(my_id, &single_node, &dir) } else { recovered };
        let multi_raft = MultiRaft::new(MultiRaftParams {
            node_id: my_id.clone(),
            incarnation: identity.incarnation,
            members: recovered.clone(),
            config: raft_config,
            node_timeout_us: self.node_timeout_us(),
            rules,
            seed: rng.next_u64(),
            now_us: self.time.clock.boot_time_us(),
        });
        let mut cluster =
            ClusterState::new(&identity, multi_raft.data_member_id(), single_node, dir.clone(), rng);
        if let Some(mut topology) = last_topology {
            let myself = topology.nodes.get_mut(my_id).expect("the topology contains this node");
            myself.address.hostname.clone_from(&self.config.cluster_announce_hostname);
            cluster.set_provisional_topology(topology);
        }
        let raft_status = Arc::clone(&cluster.raft_status);
        multi_raft.publish_shard_id(&raft_status);
        let fsync_always = Arc::clone(&cluster.fsync_always);
        log::info!("Starting in cluster mode with node ID {my_id}");
        self.cluster = Some(Box::new(cluster));
        self.recover_stored_users(&dir);
        // End any write stall left from before a CLUSTER RESET.
        self.end_pause(PauseReason::Backpressure);
        self.lifecycle.set_replica(true);
        self.update_waiting_for_topology();
        self.refresh_derived_state();
        let params =
            RaftStartParams { multi_raft, identity, recovered, dir, cluster_port, raft_status, fsync_always };
        self.env.request(NetOp::StartRaftThread(Box::new(params)));
    }

    fn client_ports(&self) -> ClientPorts {
        let (config, process) = (&self.config, &self.env.process);
        ClientPorts { plain: process.port.max(config.port), tls: process.tls_port.max(config.tls_port) }
    }

    /// Returns the port that identifies this server among those that share a data directory.
    pub(super) fn identifying_port(&self) -> u16 {
        let ClientPorts { plain, tls } = self.client_ports();
        if plain == 0 { tls } else { plain }
    }

    /// Returns true if this node must listen on exactly [`Server::cluster_port`], because other nodes depend
    /// on that port.
    pub(crate) fn has_fixed_cluster_port(&self) -> bool {
        self.config.cluster_port != 0 || self.config.cluster_announce_bus_port != 0
    }

    /// Returns the cluster port for a client port. If `cluster-announce-bus-port` is set, the result is the
    /// bus port that Redis would use, which is the client port plus 10000. That option indicates a deployment
    /// that was set up for Redis. Such a deployment forwards traffic from the announced port to the port on
    /// which Redis would listen.
    fn derive_cluster_port(&self, port: u16) -> u16 {
        let redis_port = u16::try_from(u32::from(port) + REDIS_BUS_PORT_OFFSET).ok();
        redis_port
            .filter(|_| self.config.cluster_announce_bus_port != 0)
            .unwrap_or(default_cluster_port(port))
    }

    pub(super) fn cluster_port(&self) -> u16 {
        match (self.config.cluster_port, self.env.process.cluster_port) {
            (0, 0) => {
                let ClientPorts { plain, tls } = self.client_ports();
                let uses_tls_port = plain == 0 || (self.config.tls_cluster && tls > 0);
                self.derive_cluster_port(if uses_tls_port { tls } else { plain })
            }
            (0, port) | (port, _) => port,
        }
    }

    /// Keeps the cluster port of the previous run, provided that it derives from the current plaintext or TLS
    /// client port. Normally, `tls-cluster` decides which of those two ports the cluster port derives from.
    /// Without this function, changing that option would move every node to another cluster port at its next
    /// restart, and the nodes could not find each other.
    fn restore_cluster_port(&mut self, dir: &Path, recorded: Option<&NodeAddress>) {
        // Older versions did not persist the port, so fall back to the topology. Skip the fallback if
        // `cluster-announce-bus-port` is set, because the announced port may differ from the listening port.
        let recorded = recorded.filter(|_| self.config.cluster_announce_bus_port == 0);
        let last_port = node_file::last_cluster_port(dir).or(recorded.map(|address| address.cluster_port));
        let ClientPorts { plain, tls } = self.client_ports();
        let is_derived = |candidate: &u16| {
            [plain, tls].iter().any(|port| *port > 0 && self.derive_cluster_port(*port) == *candidate)
        };
        if let Some(port) = last_port.filter(is_derived) {
            self.env.process.cluster_port = port;
        }
    }

    fn node_timeout_us(&self) -> u64 {
        self.config.cluster_node_timeout.max(1000).saturating_mul(1000)
    }

    /// Applies changed cluster options.
    pub(crate) fn apply_cluster_options(&mut self) {
        let timeout_us = self.node_timeout_us();
        self.with_cluster(|cluster| cluster.send(ClusterRequest::SetNodeTimeout(timeout_us)));
        self.announce();
        self.update_quorum_durability();
    }

    /// Proposes a topology update if this node's address, zone or `cluster-replica-no-failover` has changed.
    pub(crate) fn announce(&mut self) {
        self.announce_at(None);
    }

    /// Like [`Server::announce`], but announces `observed_host`, the host at which other nodes have reached
    /// this node. If `cluster-announce-ip` is set, `observed_host` is ignored.
    pub(super) fn announce_at(&mut self, observed_host: Option<String>) {
        let (mut address, zone) = (self.my_address(), self.zone().to_owned());
        let Some(cluster) = &mut self.cluster else { return };
        let Some(myself) = cluster.topology().nodes.get(cluster.my_id()) else { return };
        if address.host.is_empty() {
            // No IP address is configured, so use the one that other nodes observed.
            address.host = observed_host.unwrap_or_else(|| myself.address.host.clone());
        }
        cluster.announce(address, self.config.cluster_replica_no_failover);
        cluster.announce_zone(&zone);
    }

    /// Announces `host`, unless the topology already has a host for this node.
    pub(super) fn announce_first_host(&mut self, host: String) {
        let myself = self.cluster.as_ref().and_then(|cluster| cluster.topology().nodes.get(cluster.my_id()));
        if myself.is_some_and(|myself| myself.address.host.is_empty()) {
            self.announce_at(Some(host));
        }
    }

    pub(super) fn zone(&self) -> &str {
        let zone = &self.config.cluster_zone;
        if zone.is_empty() { &self.config.availability_zone } else { zone }
    }

    /// Returns the address that this node announces. The host is empty unless `cluster-announce-ip` is set.
    pub(super) fn my_address(&self) -> NodeAddress {
        let config = &self.config;
        let ClientPorts { plain, tls } = self.client_ports();
        let or = |announced: u16, actual: u16| if announced == 0 { actual } else { announced };
        NodeAddress {
            host: config.cluster_announce_ip.clone(),
            port: or(config.cluster_announce_port, plain),
            tls_port: or(config.cluster_announce_tls_port, tls),
            cluster_port: or(config.cluster_announce_bus_port, self.cluster_port()),
            hostname: config.cluster_announce_hostname.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestServer;
    use aikv_config::Config;

    /// `tls-cluster` was enabled at runtime on all nodes. After a restart, each node must keep its cluster
    /// port.
    #[test]
    fn cluster_port_survives_enabling_tls_cluster() {
        let name = NodeId::from("a".repeat(40));
        let port_of = |tls_cluster: bool, recovered: Vec<RecoveredMember>| {
            let config = Config { port: 7000, tls_port: 7100, tls_cluster, ..Config::default() };
            let mut server = TestServer::new(config).into_inner();

            let identity = NodeIdentity {
                node_id: name.clone(),
                cluster_secret: String::new(),
                incarnation: 1,
                boot_id: String::new(),
            };
            let (raft_config, rules, dir) = (RaftConfig::default(), SafetyRules::default(), PathBuf::new());
            server.start_cluster_node(NodeBootstrap {
                identity,
                recovered,
                dir,
                raft_config,
                rules,
                seed: 7,
            });
            (server.cluster_port(), bootstrap_members(&name, server.cluster.unwrap().topology()))
        };
        let (port, recovered) = port_of(false, Vec::new());
        assert_eq!(
            (port, port_of(true, recovered).0),
            (default_cluster_port(7000), default_cluster_port(7000))
        );
        assert_eq!(port_of(true, Vec::new()).0, default_cluster_port(7100));
    }
}
