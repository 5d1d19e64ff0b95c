//! The `CLUSTER MEET` handshake. The node that receives the command connects to the other server's client
//! port, authenticates with `masteruser` and `masterauth`, and sends `CLUSTER INVITE` with its cluster
//! secret.
//!
//! If only one of the two nodes is alone in its cluster, that node joins the other's cluster. If both are
//! alone, the one with the greater node ID joins. If both clusters have several nodes, the smaller cluster
//! merges into the larger.

use crate::client::blocked::WatchedKeys;
use crate::client::{BlockReason, Client, CloseMode};
use crate::client_id::ClientIndex;
use crate::config::PrimaryAddress;
use crate::memory::big_keys::BigKeys;
use crate::server::Server;
use crate::server::cluster::ClusterModeSource;
use crate::server::cluster::state::ClusterState;
use crate::server::environment::{MeetRequest, NetOp, RemoteAddress};
use aikv_cluster::ids::{MemberId, ProposalId};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::{JoinTarget, JoiningNode, NodeAddress, Topology, TopologyChange, TopologyError};
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_cluster::wal::{self, ResetMode};
use aikv_sys::clock::MonoMs;
use std::sync::atomic::Ordering;

/// How long `CLUSTER MEET` waits for the other node to appear in the topology.
const MEET_TIMEOUT_MS: u64 = 10_000;
/// The reply when [`MEET_TIMEOUT_MS`] expires.
const MEET_TIMED_OUT: &str =
    "ERR CLUSTER MEET timed out: check that the nodes can reach each other's cluster ports";

impl Server {
    /// Switches a standalone server to cluster mode on behalf of `client`. Does nothing in cluster mode.
    ///
    /// # Errors
    /// Fails if the server has keys, because cluster mode stores keys by slot. Also fails inside a
    /// transaction, on a replica, during FAILOVER, or if the cluster directory cannot be set up.
    pub(crate) fn try_enable_cluster_mode(&mut self, client: &mut Client) -> Result<(), String> {
        if self.cluster.is_some() {
            return Ok(());
        }
        let has_keys = (0..self.keyspace.databases()).any(|db| !self.keyspace.db(db).is_empty());
        let reasons: [(bool, &str); 4] = [
            (self.unit.deny_blocking, "ERR Cannot switch to cluster mode inside a transaction"),
            (self.config.replicaof.is_some(), "ERR This server is a replica; run REPLICAOF NO ONE first"),
            (self.replication.failover.is_some(), "ERR FAILOVER in progress."),
            (
                has_keys,
                "ERR Cannot switch to cluster mode: this server has keys. Start an empty server with \
                'cluster-enabled yes' and move the keys with 'redis-cli --cluster import'",
            ),
        ];
        if let Some((_, reason)) = reasons.iter().find(|(applies, _)| *applies) {
            return Err((*reason).to_owned());
        }
        let bootstrap = self
            .prepare_node_bootstrap(ClusterModeSource::Command)
            .map_err(|error| format!("ERR {error}"))?;
        self.disconnect_other_databases(client);
        self.enable_cluster_mode(bootstrap);
        Ok(())
    }

    /// Disconnects the clients that use or watch a database other than 0, because cluster mode has only
    /// database 0. They get an error if they reconnect and select another database. The calling client is
    /// switched to database 0 instead.
    fn disconnect_other_databases(&mut self, client: &mut Client) {
        let watches_others = |watching: &WatchedKeys| watching.databases().any(|db| db != 0);
        let uses_others =
            |other: &&Client| other.db != 0 || self.blocked.watching(other.id).is_some_and(watches_others);
        let indexes: Vec<ClientIndex> =
            self.clients.iter().filter(uses_others).map(|other| other.index).collect();
        indexes.into_iter().for_each(|index| self.close_client(index, CloseMode::Now));
        client.db = 0;
        self.blocked.unwatch(client.id);
        self.memory.big_keys = BigKeys::default();
    }

    /// Switches the keyspace to one database with a table per hash slot.
    pub fn partition_keyspace_by_slot(&mut self) {
        aikv_collections::hash::enable_slot_hashes();
        self.config.cluster_enabled = true;
        self.keyspace.set_databases(1);
        self.keyspace.use_slot_tables();
        self.set_process_title();
    }

    /// Starts a `CLUSTER MEET` handshake with the server at `to` and blocks the client until it completes.
    /// Inside a transaction or script, replies OK at once.
    pub(crate) fn start_meet(&mut self, client: &mut Client, to: PrimaryAddress) {
        let can_block = !self.unit.deny_blocking;
        let Some(cluster) = &mut self.cluster else { return };
        let deadline = self.time.now.mono().plus_ms(MEET_TIMEOUT_MS);
        let proposal_id = cluster.proposals.add_with_deadline(can_block.then_some(client.id), deadline);
        cluster.meet.begin(proposal_id, to);
        if can_block {
            self.blocked.block(client, BlockReason::Cluster);
        } else {
            client.reply.ok();
        }
        self.send_meet_request(proposal_id);
    }

    fn send_meet_request(&mut self, proposal_id: ProposalId) {
        let Some(cluster) = &mut self.cluster else { return };
        let meta_member_id = cluster.random_member_id();
        let Some(PrimaryAddress { host, port }) = cluster.meet.address(proposal_id).cloned() else { return };
        let Ok(joining_node) = cluster.to_joining_node(meta_member_id) else { return };
        let nodes = cluster.topology().nodes.len();
        let args =
            ["CLUSTER", "INVITE", &joining_node.encode(), cluster.cluster_secret(), &nodes.to_string()];
        let mut args = args.map(|word| word.as_bytes().to_vec()).to_vec();
        if nodes > 1 {
            args.push(cluster.topology_for_merge().encode().into_bytes());
        }
        let to = RemoteAddress {
            host,
            port,
            source_addr: self.config.bind_source_addr.clone(),
            tls: self.config.tls_cluster,
        };
        let auth_args = self.handshake_params().auth_args;
        self.env.request(NetOp::Meet(MeetRequest { proposal_id, to, auth_args, args }));
    }

    /// Handles the other server's response to `CLUSTER INVITE`:
    ///
    /// - `join`: the other node joins this cluster. Its description follows.
    /// - `come`: this side must join the other cluster. That cluster's secret and contact node follow.
    /// - `unite`: this cluster must first add the other cluster's nodes. Their topology follows.
    /// - `known`: the other node already has this one in its topology. Its ID and cluster port follow.
    pub(super) fn on_meet_response(&mut self, proposal_id: ProposalId, result: Result<String, String>) {
        let Some(cluster) = &mut self.cluster else { return };
        let Some(to) = cluster.meet.address(proposal_id).cloned() else { return };
        let now = self.time.now.mono();
        let result = match result {
            Err(error) if error.starts_with("TRYAGAIN") => {
                let delay_ms = 100 + cluster.random_id() % 200;
                return cluster.meet.schedule_retry(proposal_id, now.plus_ms(delay_ms));
            }
            Err(error) => {
                cluster.meet.end(proposal_id);
                Err(format!("ERR CLUSTER MEET with {}:{} failed: {error}", to.host, to.port))
            }
            Ok(response) => {
                // The handshake ends if this node joins as a single node or the other node already knows it.
                // Otherwise the handshake is repeated until this node is in the other node's topology.
                let joins_alone = response.starts_with("come ") && cluster.topology().nodes.len() == 1;
                if joins_alone || response.starts_with("known ") {
                    cluster.meet.end(proposal_id);
                }
                cluster.handle_meet_response(proposal_id, &response, &to.host, now.plus_ms(MEET_TIMEOUT_MS))
            }
        };
        match result {
            Ok(Some(target)) => self.env.request(NetOp::JoinCluster(target)),
            Ok(None) => {}
            Err(error) => self.complete_proposals(Some(proposal_id), &Err(error)),
        }
        self.complete_proposals(None, &Ok(()));
    }

    /// Handles the result of a proposal made for a handshake. Returns true if the handshake will be repeated,
    /// in which case the client stays blocked. Retries continue until each node is in the other's topology.
    pub(super) fn maybe_retry_meet(
        &mut self,
        proposal_id: ProposalId,
        result: &Result<(), TopologyError>,
    ) -> bool {
        let now = self.time.now.mono();
        let Some(cluster) = &mut self.cluster else { return false };
        let is_meet = cluster.meet.address(proposal_id).is_some();
        let should_retry = is_meet && result.as_ref().err().is_none_or(TopologyError::is_retryable);
        if should_retry {
            cluster.meet.schedule_retry(proposal_id, now);
        } else {
            cluster.meet.end(proposal_id);
        }
        should_retry
    }

    /// Sends the scheduled handshake retries and fails the handshakes that have timed out.
    pub(crate) fn meet_cron(&mut self) {
        let now = self.time.now.mono();
        let Some(cluster) = &mut self.cluster else { return };
        let due = cluster.meet.take_due_retries(now);
        let timed_out = cluster.proposals.time_out(now);
        timed_out.iter().for_each(|proposal_id| cluster.meet.end(*proposal_id));
        due.into_iter().for_each(|proposal_id| self.send_meet_request(proposal_id));
        for proposal_id in timed_out {
            self.complete_proposals(Some(proposal_id), &Err(MEET_TIMED_OUT.to_owned()));
        }
    }

    /// Handles `CLUSTER INVITE` from another server and returns the response. `args` holds that node's
    /// description, its cluster secret and its cluster's node count. `topology` is present if that cluster
    /// has more than one node.
    pub(crate) fn handle_meet_request(
        &mut self,
        client: &Client,
        args: &[String; 3],
        topology: Option<String>,
    ) -> Result<String, String> {
        let now = self.time.now.mono();
        let cluster_port = self.my_address().cluster_port;
        let Some(cluster) = &mut self.cluster else {
            return Err("ERR This server is not a cluster node".to_owned());
        };
        let [text, cluster_secret, nodes] = args;
        let (Some(mut other), Ok(nodes)) = (JoiningNode::decode(text), nodes.parse::<usize>()) else {
            return Err("ERR Invalid CLUSTER INVITE: check that both nodes run the same version".to_owned());
        };
        if cluster.raft_status.is_forgotten.load(Ordering::Relaxed) {
            return Err(
                "ERR This node was removed from its cluster; run CLUSTER RESET on it first".to_owned()
            );
        }
        if cluster.topology().nodes.contains_key(&other.node_id)
            && (nodes == 1 || *cluster_secret == cluster.cluster_secret())
        {
            return Ok(format!("known {} {cluster_port}", cluster.my_id()));
        }
        let host = host_of(&client.conn.addr);
        if other.address.host.is_empty() {
            other.address.host = host.to_owned();
        }
        let is_single = cluster.topology().nodes.len() == 1;
        let other_is_single = nodes == 1;
        if is_single && cluster.meet.is_joining(now) {
            return Err(TopologyError::JoinInProgress.to_string());
        }
        let requester = JoinTarget {
            cluster_secret: cluster_secret.clone(),
            node_id: other.node_id.clone(),
            host: other.address.host.clone(),
            cluster_port: other.address.cluster_port,
        };
        if is_single && (!other_is_single || *cluster.my_id() > other.node_id) {
            let meta_member_id = cluster.random_member_id();
            let joining_node = cluster.to_joining_node(meta_member_id)?;
            cluster.meet.begin_join(now);
            cluster.send(ClusterRequest::JoinPending);
            cluster.set_cluster_secret(cluster_secret);
            self.env.request(NetOp::JoinCluster(requester));
            let observed_host = if host.is_empty() { "-" } else { host };
            return Ok(format!("join {observed_host} {}", joining_node.encode()));
        }
        cluster.learn_my_host(host_of(&client.conn.laddr));
        let come_response = format!("come {} {} {cluster_port}", cluster.cluster_secret(), cluster.my_id());
        if other_is_single {
            cluster.propose(TopologyChange::AddNode(other));
            return Ok(format!("{come_response} 0"));
        }
        let other_topology = topology
            .and_then(|topology| Topology::decode(&topology))
            .ok_or("ERR Invalid CLUSTER INVITE: missing topology")?;
        cluster
            .handle_merge_request(other_topology, requester, &come_response)
            .map_err(|error| error.to_string())
    }

    /// Completes `CLUSTER RESET`: deletes this node's data and cluster state and restarts it as a single-node
    /// cluster, with a new node ID after a hard reset. The Raft thread must have exited.
    ///
    /// The client that waits on `proposal_id` gets OK. All other clients that wait for a proposal get an
    /// error.
    pub(crate) fn reset_cluster_state(&mut self, mode: ResetMode, proposal_id: ProposalId) {
        self.step_down(None);
        self.resume_postponed_clients();
        let Some(cluster) = self.cluster.take() else { return };
        self.empty_for_full_resync();
        let removed = wal::reset_cluster_state(cluster.dir(), mode);
        let bootstrap = removed
            .map_err(|error| error.to_string())
            .and_then(|()| self.recover_node_bootstrap(cluster.dir().to_owned()));
        match bootstrap {
            Ok(bootstrap) => self.start_cluster_node(bootstrap),
            Err(error) => self.exit_with_error(format!("CLUSTER RESET failed: {error}")),
        }
        self.end_moved_subscriptions();
        for (pending_id, client_id) in cluster.proposals.blocked_clients() {
            let left = "ERR The node has left its cluster";
            let result = if pending_id == proposal_id { Ok(()) } else { Err(left.to_owned()) };
            self.reply_to_proposer(client_id, &result);
        }
    }
}

impl ClusterState {
    /// Handles the other server's response in a `CLUSTER MEET` handshake. If the Raft thread must connect to
    /// a node, returns that node and the secret of its cluster.
    ///
    /// # Errors
    /// Returns an error reply for the client if the response is malformed.
    fn handle_meet_response(
        &mut self,
        proposal_id: ProposalId,
        response: &str,
        host: &str,
        deadline: MonoMs,
    ) -> Result<Option<JoinTarget>, String> {
        let invalid = || format!("ERR Invalid CLUSTER MEET response from {host}");
        let (verb, rest) = response.split_once(' ').ok_or_else(invalid)?;
        let propose = |change| ClusterRequest::Propose { proposal_id: Some(proposal_id), change };
        match verb {
            "join" => {
                let (observed_host, text) = rest.split_once(' ').ok_or_else(invalid)?;
                let mut joining_node = JoiningNode::decode(text).ok_or_else(invalid)?;
                if joining_node.address.host.is_empty() {
                    joining_node.address.host = host.to_owned();
                }
                self.learn_my_host(observed_host);
                self.send(propose(TopologyChange::AddNode(joining_node)));
                Ok(None)
            }
            "come" => {
                let tokens: Vec<&str> = rest.split(' ').collect();
                let [cluster_secret, node_id, cluster_port, checksum] = tokens[..] else {
                    return Err(invalid());
                };
                let target = join_target(cluster_secret, node_id, host, cluster_port).ok_or_else(invalid)?;
                if self.topology().nodes.len() > 1 {
                    let checksum = checksum.parse().map_err(|_| invalid())?;
                    self.send(propose(TopologyChange::JoinCluster { target, checksum }));
                    return Ok(None);
                }
                self.set_cluster_secret(cluster_secret);
                self.proposals.await_node(proposal_id, node_id.into(), deadline);
                Ok(Some(target))
            }
            "unite" => {
                let incoming_topology = Topology::decode(rest).ok_or_else(invalid)?;
                self.send(propose(TopologyChange::MergeIn(Box::new(incoming_topology))));
                Ok(None)
            }
            "known" => {
                // The node may have moved to an address that the topology does not have yet.
                let (node_id, cluster_port) = rest.split_once(' ').ok_or_else(invalid)?;
                let target =
                    join_target(self.cluster_secret(), node_id, host, cluster_port).ok_or_else(invalid)?;
                self.proposals.await_node(proposal_id, node_id.into(), deadline);
                let is_other = target.node_id != *self.my_id() && self.topology().nodes.contains_key(node_id);
                Ok(is_other.then_some(target))
            }
            _ => Err(invalid()),
        }
    }

    /// Proposes `observed_host`, the address at which another node sees this one, if the topology has no host
    /// for this node yet.
    fn learn_my_host(&mut self, observed_host: &str) {
        if let Some(node) = self
            .topology()
            .nodes
            .get(self.my_id())
            .filter(|node| node.address.host.is_empty() && !observed_host.is_empty())
        {
            let address = NodeAddress { host: observed_host.to_owned(), ..node.address.clone() };
            let change = TopologyChange::SetAddress { node_id: self.my_id().clone(), address };
            self.propose(change);
        }
    }

    /// Returns the description that this node presents when it joins another cluster.
    fn to_joining_node(&self, meta_member_id: MemberId) -> Result<JoiningNode, String> {
        let (shard_id, shard) = self
            .topology()
            .shard_of(self.my_id())
            .ok_or("ERR This node is missing from its cluster topology")?;
        let member_id = shard
            .members
            .iter()
            .find(|(_, name)| *name == self.my_id())
            .map_or(MemberId::default(), |(member_id, _)| *member_id);
        let address = self.topology().nodes[self.my_id()].address.clone();
        Ok(JoiningNode {
            node_id: self.my_id().clone(),
            address,
            meta_member_id,
            shard_id,
            member_id,
            slots: self.topology().slot_ranges(shard_id),
            protocol_version: PROTOCOL_VERSION,
        })
    }

    /// Handles a meet request from another multi-node cluster and returns the response.
    ///
    /// The requester retries until both steps of the merge are done. First, the larger cluster copies the
    /// smaller one's topology. Then, once that copy is current, the smaller cluster commits to joining.
    /// `requester` identifies the other cluster. `come` is the response that directs the other cluster's
    /// nodes to this node.
    fn handle_merge_request(
        &mut self,
        theirs: Topology,
        requester: JoinTarget,
        come: &str,
    ) -> Result<String, TopologyError> {
        if self.topology().merging_into.is_some() || theirs.merging_into.is_some() {
            return Err(TopologyError::JoinInProgress);
        }
        if self.topology().merge_rank() < theirs.merge_rank() {
            theirs.check_merge(self.topology())?;
            if !theirs.includes(self.topology()) {
                return Ok(format!("unite {}", self.topology_for_merge().encode()));
            }
            self.propose(TopologyChange::JoinCluster {
                target: requester,
                checksum: self.topology().checksum(),
            });
            return Err(TopologyError::JoinInProgress);
        }
        self.topology().check_merge(&theirs)?;
        if self.topology().includes(&theirs) {
            return Ok(format!("{come} {}", theirs.checksum()));
        }
        self.propose(TopologyChange::MergeIn(Box::new(theirs)));
        Err(TopologyError::JoinInProgress)
    }
}

/// Returns the host of a `host:port` address, without the brackets of an IPv6 address.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']'])
}

/// Builds a join target from the tokens of a response. Returns `None` if the port is malformed.
fn join_target(cluster_secret: &str, node_id: &str, host: &str, cluster_port: &str) -> Option<JoinTarget> {
    Some(JoinTarget {
        cluster_secret: cluster_secret.to_owned(),
        node_id: node_id.into(),
        host: host.to_owned(),
        cluster_port: cluster_port.parse().ok()?,
    })
}
