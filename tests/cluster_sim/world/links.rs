//! Connections between nodes, in place of the transport: a node reaches another only if one of the two knows
//! the other's address and secret. Also carries the `CLUSTER MEET` exchanges.

use super::{ConnOwner, SimEvent, World};
use crate::client::RespReply;
use crate::node::host;
use aikv::testing::server::cluster::MeetId;
use aikv::testing::server::environment::MeetExchange;
use aikv_cluster::address_book::{AddressBook, AddressChange, ProbeResult};
use aikv_cluster::ids::NodeId;
use aikv_cluster::meet::auth::{Initiator, Progress};
use aikv_cluster::meet::{MeetError, MeetResponse};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::topology::merge::{NodeContact, NodeSecret};
use aikv_testkit::encode_request;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Time after which an unanswered `CLUSTER MEET` exchange fails.
const EXCHANGE_TIMEOUT_US: u64 = 2_000_000;

/// The transport state of one process.
#[derive(Default)]
pub struct Links {
    /// The index of each node to which a connection is open.
    open: BTreeMap<NodeId, usize>,
    addresses: AddressBook,
    introduced: BTreeMap<NodeId, NodeSecret>,
    /// The `CLUSTER MEET` exchanges in progress, by connection ID.
    exchanges: BTreeMap<u64, Initiator>,
    pub cluster_port: u16,
}

impl World {
    /// Returns the index of the node with the ID `node_id`, if node `idx` has a connection to it or can open
    /// one.
    pub(super) fn link_to(&mut self, idx: usize, node_id: &NodeId) -> Option<usize> {
        let links = &self.nodes[idx].links;
        if let Some(to) = links.open.get(node_id) {
            return Some(*to);
        }
        let known = links.addresses.known_address(self.topology_of(idx)?, node_id);
        let address = known.or(links.addresses.observed_address(node_id))?;
        let to = self.authenticate(idx, address)?;
        let (from_id, to_id) = (self.nodes[idx].node_id.clone(), self.nodes[to].node_id.clone());
        if to_id != *node_id {
            self.nodes[idx].links.addresses.observe(to_id, address);
            return None;
        }
        let source = SocketAddr::new(host(idx).parse().ok()?, self.nodes[idx].links.cluster_port);
        self.nodes[idx].links.open.insert(to_id, to);
        self.nodes[to].links.open.insert(from_id.clone(), idx);
        self.nodes[to].links.addresses.observe(from_id, source);
        Some(to)
    }

    /// Returns true if a connection between the cluster ports of two nodes is open.
    pub fn has_link(&self, idx: usize, other: usize) -> bool {
        self.nodes[idx].links.open.contains_key(&self.nodes[other].node_id)
    }

    /// Returns the node that listens at `address`, if `idx` knows its secret.
    fn authenticate(&self, idx: usize, address: SocketAddr) -> Option<usize> {
        let to = self.node_at(&address.ip().to_string()).filter(|to| self.nodes[*to].raft.is_some());
        let to = to.filter(|to| self.can_dial(idx, *to))?;
        let node_id = &self.nodes[to].node_id;
        let listed = self.topology_of(idx)?.contact(node_id).map(|contact| contact.secret);
        let secret = listed.or_else(|| self.nodes[idx].links.introduced.get(node_id).cloned())?;
        (secret.value == self.nodes[to].cluster_secret).then_some(to)
    }

    /// Closes all connections of a process that has ended.
    pub(super) fn close_links(&mut self, idx: usize) {
        self.nodes[idx].links = Links::default();
        for node in &mut self.nodes {
            node.links.open.retain(|_, to| *to != idx);
        }
    }

    pub(super) fn connect_to_node(&mut self, idx: usize, contact: NodeContact) {
        let links = &mut self.nodes[idx].links;
        let address = SocketAddr::new(contact.host.parse().expect("an IP address"), contact.cluster_port);
        links.addresses.observe(contact.node_id.clone(), address);
        links.introduced.insert(contact.node_id.clone(), contact.secret);
        self.link_to(idx, &contact.node_id);
    }

    /// Runs the address book of a node. Probes are answered at once.
    pub(super) fn reconcile_addresses(&mut self, idx: usize) {
        let (now_us, node) = (self.now, &mut self.nodes[idx]);
        let Some(raft) = &node.raft else { return };
        let work = node.links.addresses.reconcile(raft.topology(), &node.node_id, now_us);
        for change in work.probes {
            if let Some(result) = self.probe(idx, &change) {
                self.nodes[idx].links.addresses.on_probe_result(&change, result);
            }
        }
        for (node_id, message) in work.messages {
            self.send(idx, &node_id, message);
        }
    }

    fn probe(&self, idx: usize, change: &AddressChange) -> Option<ProbeResult> {
        let answers = |address| {
            let to = self.authenticate(idx, address);
            to.is_some_and(|to| self.nodes[to].node_id == change.node_id && self.can_reach(idx, to))
        };
        if change.recorded.socket_addr().is_some_and(answers) {
            return Some(ProbeResult::AtRecorded);
        }
        answers(change.observed).then_some(ProbeResult::AtObserved)
    }

    pub(super) fn can_dial(&self, from: usize, to: usize) -> bool {
        !self.network.blocked_dials.contains(&(from, to))
    }

    pub(super) fn loses_large_packets(&self, from: usize, to: usize) -> bool {
        self.network.small_mtu.is_some_and(|idx| idx == from || idx == to)
    }

    /// Answers a link probe at once.
    pub(super) fn probe_link(&mut self, idx: usize, node_id: NodeId) {
        let to = self.nodes.iter().position(|node| node.node_id == node_id && node.raft.is_some());
        let passes =
            |to| self.can_dial(idx, to) && self.can_reach(idx, to) && !self.loses_large_packets(idx, to);
        let result = if to.is_some_and(passes) { Ok(()) } else { Err("timed out".to_owned()) };
        self.nodes[idx].raft.as_mut().expect("the Raft thread runs").on_probe_result(node_id, result);
    }

    /// Passes a message to the address book and to the Raft groups of a node.
    pub(super) fn receive(&mut self, idx: usize, from: NodeId, message: ClusterMessage) {
        self.nodes[idx].links.addresses.on_message(&message);
        self.nodes[idx].inbox.push((from, message));
    }

    // ---- CLUSTER MEET ----

    pub(super) fn start_exchange(&mut self, idx: usize, exchange: MeetExchange) {
        let to = self.node_at(&exchange.to.host).expect("meet with a known node");
        let conn_id = self.connect(to, ConnOwner::Meet(idx, exchange.id));
        self.schedule(EXCHANGE_TIMEOUT_US, SimEvent::ServerClosed(conn_id));
        self.send_exchange_command(idx, conn_id, exchange.initiator);
    }

    fn send_exchange_command(&mut self, idx: usize, conn_id: u64, initiator: Initiator) {
        let command = initiator.command();
        self.send_request(conn_id, encode_request(&command.iter().map(String::as_str).collect::<Vec<_>>()));
        self.nodes[idx].links.exchanges.insert(conn_id, initiator);
    }

    pub(super) fn on_exchange_input(&mut self, idx: usize, id: MeetId, conn_id: u64) {
        let Some(connection) = self.connections.get_mut(&conn_id) else { return };
        let Some(reply) = RespReply::parse(&mut &connection.input[..]) else { return };
        connection.input.clear();
        let Some(initiator) = self.nodes[idx].links.exchanges.get_mut(&conn_id) else { return };
        let progress = match reply {
            RespReply::Error(error) => initiator.on_reply(Err(&error)),
            other => initiator.on_reply(Ok(&other.text())),
        };
        match progress {
            Ok(Progress::Continue) => {
                let initiator = self.nodes[idx].links.exchanges.remove(&conn_id).expect("found above");
                self.send_exchange_command(idx, conn_id, initiator);
            }
            Ok(Progress::Finished(response)) => self.finish_exchange(idx, id, conn_id, Ok(response)),
            Err(error) => self.finish_exchange(idx, id, conn_id, Err(error)),
        }
    }

    /// Reports the result of an exchange, unless the process that started it has ended.
    pub(super) fn finish_exchange(
        &mut self,
        idx: usize,
        id: MeetId,
        conn_id: u64,
        response: Result<MeetResponse, MeetError>,
    ) {
        self.close_connection(conn_id);
        if self.nodes[idx].links.exchanges.remove(&conn_id).is_some() {
            self.nodes[idx].input.meet_responses.push((id, response));
            self.wake_main_thread(idx, 0);
        }
    }
}
