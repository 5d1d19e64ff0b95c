//! The `CLUSTER MEET` handshake. The node that receives the command connects to the other server's client
//! port, authenticates with `masteruser` and `masterauth`, and sends `CLUSTER INVITE` with its cluster
//! secret.
//!
//! A single node joins the other side's cluster. If both are single nodes, the one with the greater node ID
//! joins. If both clusters have several nodes, the smaller one merges into the larger.

use crate::client::blocked::WatchedKeys;
use crate::client::{BlockReason, Client, CloseMode};
use crate::client_id::{ClientId, ClientIndex};
use crate::config::PrimaryAddress;
use crate::memory::big_keys::BigKeys;
use crate::server::Server;
use crate::server::cluster::state::ClusterState;
use crate::server::environment::{NetOp, RemoteAddress};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::merge::JOIN_IN_PROGRESS;
use aikv_cluster::topology::{JoinTarget, JoiningNode, NodeAddress, Topology, TopologyChange, TopologyError};
use std::sync::atomic::Ordering;

/// After agreeing to join a cluster, a node rejects other handshakes for this long.
const JOIN_EXCLUSION_MS: u64 = 5_000;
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
        let bootstrap = self.prepare_node_bootstrap(false).map_err(|error| format!("ERR {error}"))?;
        self.disconnect_other_databases(client);
        self.enable_cluster_mode(bootstrap);
        Ok(())
    }

    /// Disconnects the clients that use or watch a database other than 0, because cluster mode has only that
    /// one. They get an error if they select it again. The calling client is switched to database 0 instead.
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

    /// Switches the keyspace to one database with a table per hash slot, and turns the AOF off.
    pub fn partition_keyspace_by_slot(&mut self) {
        aikv_collections::hash::enable_slot_hashes();
        (self.config.cluster_enabled, self.config.appendonly) = (true, false);
        self.keyspace.set_databases(1);
        self.keyspace.use_slot_tables();
        self.set_process_title();
    }

    /// Starts a `CLUSTER MEET` handshake with the server at `to` and blocks the client until it completes.
    /// Inside a transaction or script, replies OK at once.
    pub(crate) fn start_meet(&mut self, client: &mut Client, to: PrimaryAddress) {
        let can_block = !self.unit.deny_blocking;
        let Some(cluster) = &mut self.cluster else { return };
        let proposal_id =
            cluster.add_pending_proposal(if can_block { client.id } else { ClientId::INTERNAL });
        let deadline_ms = Some(self.time.now.mono_ms() + MEET_TIMEOUT_MS);
        cluster
            .pending_proposals
            .iter_mut()
            .filter(|pending| pending.id == proposal_id)
            .for_each(|pending| pending.deadline_ms = deadline_ms);
        cluster.pending_meets.push((proposal_id, to));
        if can_block {
            self.blocked.block(client, BlockReason::Cluster);
        } else {
            client.reply.ok();
        }
        self.send_meet_request(proposal_id);
    }

    pub(crate) fn send_meet_request(&mut self, proposal_id: u64) {
        let Some(cluster) = &mut self.cluster else { return };
        let member = cluster.random_id();
        let to = cluster.pending_meets.iter().find(|(id, _)| *id == proposal_id).map(|(_, to)| to.clone());
        let Some(PrimaryAddress { host, port }) = to else { return };
        let Ok(joining_node) = cluster.to_joining_node(member) else { return };
        let nodes = cluster.topology.nodes.len();
        let args = ["CLUSTER", "INVITE", &joining_node.encode(), &cluster.cluster_secret, &nodes.to_string()];
        let mut args = args.map(|word| word.as_bytes().to_vec()).to_vec();
        if nodes > 1 {
            args.push(cluster.topology_for_merge().encode().into_bytes());
        }
        let address = RemoteAddress {
            host,
            port,
            source_addr: self.config.bind_source_addr.clone(),
            tls: self.config.tls_cluster,
        };
        self.env.request(NetOp::Meet(proposal_id, address, self.handshake_params().auth_args, args));
    }

    /// Handles the other server's response to `CLUSTER INVITE`:
    ///
    /// - `join`: the other node joins this cluster. Its description follows.
    /// - `come`: this side must join the other cluster. That cluster's secret and contact node follow.
    /// - `unite`: this cluster must first add the other cluster's nodes. Their topology follows.
    /// - `known`: the other node already has this one in its topology. Its ID and cluster port follow.
    pub(crate) fn on_meet_response(&mut self, proposal_id: u64, result: Result<String, String>) {
        let Some(cluster) = &mut self.cluster else { return };
        let Some(index) = cluster.pending_meets.iter().position(|(id, _)| *id == proposal_id) else { return };
        let (_, to) = cluster.pending_meets.swap_remove(index);
        let result = match result {
            Err(error) if error.starts_with("TRYAGAIN") => {
                cluster.pending_meets.push((proposal_id, to));
                let delay_ms = 100 + cluster.random_id() % 200;
                return cluster.meet_retries.push((proposal_id, self.time.now.mono_ms() + delay_ms));
            }
            Err(error) => Err(format!("ERR CLUSTER MEET with {}:{} failed: {error}", to.host, to.port)),
            Ok(response) => {
                let is_final = response.starts_with("come ") && cluster.topology.nodes.len() == 1;
                if !is_final && !response.starts_with("known ") {
                    // Repeat the handshake until the other node has this one in its topology too.
                    cluster.pending_meets.push((proposal_id, to.clone()));
                }
                let deadline_ms = self.time.now.mono_ms() + MEET_TIMEOUT_MS;
                cluster.handle_meet_response(proposal_id, &response, &to.host, deadline_ms)
            }
        };
        match result {
            Ok(Some(joining)) => self.env.request(NetOp::JoinCluster(joining)),
            Ok(None) => {}
            Err(error) => self.complete_proposals(Some(proposal_id), &Err(error)),
        }
        self.complete_proposals(None, &Ok(()));
    }

    /// Handles the result of a proposal made for a handshake. Returns true if the handshake is repeated and
    /// the client stays blocked, which continues until each node is in the other's topology.
    pub(crate) fn maybe_retry_meet(&mut self, proposal_id: u64, result: &Result<(), String>) -> bool {
        let now_ms = self.time.now.mono_ms();
        let Some(cluster) = &mut self.cluster else { return false };
        let is_meet = cluster.pending_meets.iter().any(|(id, _)| *id == proposal_id);
        let should_retry = is_meet && result.as_ref().err().is_none_or(|error| error.starts_with("TRYAGAIN"));
        if should_retry {
            cluster.meet_retries.push((proposal_id, now_ms));
        } else {
            cluster.pending_meets.retain(|(id, _)| *id != proposal_id);
        }
        should_retry
    }

    /// Sends the scheduled handshake retries and fails the handshakes that have timed out.
    pub(crate) fn meet_cron(&mut self) {
        let now_ms = self.time.now.mono_ms();
        let Some(cluster) = &mut self.cluster else { return };
        let due: Vec<u64> = cluster
            .meet_retries
            .extract_if(.., |(_, retry_at_ms)| *retry_at_ms <= now_ms)
            .map(|(proposal_id, _)| proposal_id)
            .collect();
        let timed_out = cluster.take_timed_out(now_ms);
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
        let now_ms = self.time.now.mono_ms();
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
        if cluster.topology.nodes.contains_key(&other.node_id)
            && (nodes == 1 || *cluster_secret == cluster.cluster_secret)
        {
            return Ok(format!("known {} {cluster_port}", cluster.my_id));
        }
        let host = client.conn.addr.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
        if other.address.host.is_empty() {
            other.address.host = host.to_owned();
        }
        let (is_single, other_is_single) = (cluster.topology.nodes.len() == 1, nodes == 1);
        if is_single && cluster.joining_until_ms > now_ms {
            return Err(JOIN_IN_PROGRESS.to_owned());
        }
        if is_single && (!other_is_single || cluster.my_id > other.node_id) {
            let member = cluster.random_id();
            let joining_node = cluster.to_joining_node(member)?;
            cluster.joining_until_ms = now_ms + JOIN_EXCLUSION_MS;
            cluster.send(ClusterRequest::JoinPending);
            cluster.cluster_secret = cluster_secret.clone();
            let (node, cluster_port) = (other.node_id.clone(), other.address.cluster_port);
            let other_host = other.address.host.clone();
            self.env.request(NetOp::JoinCluster(JoinTarget {
                cluster_secret: cluster_secret.clone(),
                node_id: node,
                host: other_host,
                cluster_port,
            }));
            return Ok(format!(
                "join {} {}",
                if host.is_empty() { "-" } else { host },
                joining_node.encode()
            ));
        }
        let my_host = client.conn.laddr.rsplit_once(':').map_or("", |(host, _)| host);
        cluster.learn_my_host(my_host.trim_matches(['[', ']']));
        let come_response = format!("come {} {} {cluster_port}", cluster.cluster_secret, cluster.my_id);
        if other_is_single {
            cluster.send(ClusterRequest::Propose(0, TopologyChange::AddNode(other)));
            return Ok(format!("{come_response} 0"));
        }
        let other_topology = topology
            .and_then(|topology| Topology::decode(&topology))
            .ok_or("ERR Invalid CLUSTER INVITE: missing topology")?;
        let (host, cluster_port) = (other.address.host, other.address.cluster_port);
        let joining =
            JoinTarget { cluster_secret: cluster_secret.clone(), node_id: other.node_id, host, cluster_port };
        cluster.handle_merge_request(other_topology, joining, &come_response)
    }

    /// Completes `CLUSTER RESET`: deletes this node's data and cluster state and restarts it as a single-node
    /// cluster, with a new node ID if `hard` is set. The Raft thread must have exited.
    ///
    /// The client that waits on `proposal_id` gets OK. All other clients that wait for a proposal get an
    /// error.
    pub fn reset_cluster_state(&mut self, hard: bool, proposal_id: u64) {
        self.step_down(None);
        self.resume_postponed_clients();
        let Some(mut cluster) = self.cluster.take() else { return };
        self.empty_for_full_resync();
        let removed = aikv_cluster::wal::reset_cluster_state(&cluster.dir, hard);
        let bootstrap = removed
            .map_err(|error| error.to_string())
            .and_then(|()| self.recover_node_bootstrap(cluster.dir.clone()));
        match bootstrap {
            Ok(bootstrap) => self.start_cluster_node(bootstrap),
            Err(error) => self.exit_with_error(format!("CLUSTER RESET failed: {error}")),
        }
        self.end_moved_subscriptions();
        for pending in std::mem::take(&mut cluster.pending_proposals) {
            let left = "ERR The node has left its cluster";
            let result = if pending.id == proposal_id { Ok(()) } else { Err(left.to_owned()) };
            self.reply_to_proposer(pending.client, &result);
        }
    }
}

impl ClusterState {
    /// Handles the other server's response in a `CLUSTER MEET` handshake.
    /// Returns the node that the Raft thread must connect to, with the secret of its cluster, if there is
    /// one.
    ///
    /// # Errors
    /// Returns an error reply for the client if the response is malformed.
    pub fn handle_meet_response(
        &mut self,
        proposal_id: u64,
        response: &str,
        host: &str,
        deadline_ms: u64,
    ) -> Result<Option<JoinTarget>, TopologyError> {
        let invalid = || format!("ERR Invalid CLUSTER MEET response from {host}");
        let (verb, rest) = response.split_once(' ').ok_or_else(invalid)?;
        let joining;
        let node = match verb {
            "join" => {
                let (observed_host, text) = rest.split_once(' ').ok_or_else(invalid)?;
                let mut joining_node = JoiningNode::decode(text).ok_or_else(invalid)?;
                if joining_node.address.host.is_empty() {
                    joining_node.address.host = host.to_owned();
                }
                self.learn_my_host(observed_host);
                self.send(ClusterRequest::Propose(proposal_id, TopologyChange::AddNode(joining_node)));
                return Ok(None);
            }
            "come" => {
                let tokens: Vec<&str> = rest.split(' ').collect();
                let [cluster_secret, node, cluster_port, checksum] = tokens[..] else {
                    return Err(invalid());
                };
                let cluster_port = cluster_port.parse().map_err(|_| invalid())?;
                let (cluster_secret, host) = (cluster_secret.to_owned(), host.to_owned());
                let target = JoinTarget { cluster_secret, node_id: node.to_owned(), host, cluster_port };
                if self.topology.nodes.len() > 1 {
                    let checksum = checksum.parse().map_err(|_| invalid())?;
                    self.send(ClusterRequest::Propose(
                        proposal_id,
                        TopologyChange::JoinCluster(target, checksum),
                    ));
                    return Ok(None);
                }
                self.cluster_secret.clone_from(&target.cluster_secret);
                joining = Some(target);
                node
            }
            "unite" => {
                let incoming_topology = Topology::decode(&rest.replace('\t', "\n")).ok_or_else(invalid)?;
                self.send(ClusterRequest::Propose(
                    proposal_id,
                    TopologyChange::MergeIn(Box::new(incoming_topology)),
                ));
                return Ok(None);
            }
            "known" => {
                // The node may have moved to an address that the topology does not have yet.
                let (name, cluster_port) = rest.split_once(' ').ok_or_else(invalid)?;
                let (cluster_secret, node, host) =
                    (self.cluster_secret.clone(), name.to_owned(), host.to_owned());
                let cluster_port = cluster_port.parse().map_err(|_| invalid())?;
                let is_other = name != self.my_id && self.topology.nodes.contains_key(name);
                joining =
                    is_other.then_some(JoinTarget { cluster_secret, node_id: node, host, cluster_port });
                name
            }
            _ => return Err(invalid()),
        };
        let pending = self.pending_proposals.iter_mut().find(|pending| pending.id == proposal_id);
        pending.into_iter().for_each(|pending| pending.awaited_node = Some((node.to_owned(), deadline_ms)));
        Ok(joining)
    }

    /// Proposes `observed_host`, the address at which another node sees this one, if the topology has no host
    /// for this node yet.
    pub fn learn_my_host(&mut self, observed_host: &str) {
        if let Some(node) = self
            .topology
            .nodes
            .get(&self.my_id)
            .filter(|node| node.address.host.is_empty() && !observed_host.is_empty())
        {
            let address = NodeAddress { host: observed_host.to_owned(), ..node.address.clone() };
            let change = TopologyChange::SetAddress(self.my_id.clone(), address);
            self.send(ClusterRequest::Propose(0, change));
        }
    }

    /// Returns the description that this node presents when it joins another cluster as `member`.
    pub fn to_joining_node(&self, member: u64) -> Result<JoiningNode, TopologyError> {
        let (id, shard) = self
            .topology
            .shard_of(&self.my_id)
            .ok_or("ERR This node is missing from its cluster topology")?;
        let shard_member = shard
            .members
            .iter()
            .find(|(_, name)| **name == self.my_id)
            .map_or(0, |(shard_member, _)| *shard_member);
        let address = self.topology.nodes[&self.my_id].address.clone();
        Ok(JoiningNode {
            node_id: self.my_id.clone(),
            address,
            meta_member_id: member,
            shard: (id, shard_member),
            slots: self.topology.slot_ranges(id),
        })
    }

    /// Handles a meet request from another multi-node cluster and returns the response.
    ///
    /// The requester retries until both steps of the merge are done: the larger cluster copies the smaller
    /// one's topology, and once that copy is current, the smaller cluster commits to joining. `requester`
    /// identifies the other cluster, and `come` is the response that directs its nodes to this node.
    pub fn handle_merge_request(
        &mut self,
        theirs: Topology,
        requester: JoinTarget,
        come: &str,
    ) -> Result<String, TopologyError> {
        if self.topology.merging_into.is_some() || theirs.merging_into.is_some() {
            return Err(JOIN_IN_PROGRESS.to_owned());
        }
        if self.topology.merge_rank() < theirs.merge_rank() {
            theirs.check_merge(&self.topology)?;
            if !theirs.includes(&self.topology) {
                return Ok(format!("unite {}", self.topology_for_merge().encode().replace('\n', "\t")));
            }
            self.send(ClusterRequest::Propose(
                0,
                TopologyChange::JoinCluster(requester, self.topology.checksum()),
            ));
            return Err(JOIN_IN_PROGRESS.to_owned());
        }
        self.topology.check_merge(&theirs)?;
        if self.topology.includes(&theirs) {
            return Ok(format!("{come} {}", theirs.checksum()));
        }
        self.send(ClusterRequest::Propose(0, TopologyChange::MergeIn(Box::new(theirs))));
        Err(JOIN_IN_PROGRESS.to_owned())
    }
}
