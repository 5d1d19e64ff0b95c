//! Finds nodes whose address has changed. The topology normally has each node's address, but any subset of
//! the nodes may restart elsewhere, and the metadata group may then have no quorum with which to record the
//! new addresses.
//!
//! When this node observes another node at a new address, it sends a probe. The probe checks that the other
//! node responds at the new address and no longer at the recorded one. This node then connects to the new
//! address and reports that address to the moved node, which proposes the topology change. Until that change
//! is applied, this node also reports the address to all other nodes. They verify the address with a probe of
//! their own. As long as the nodes can reach each other indirectly, every node thus learns the address of
//! every other.
//!
//! A node without a host in the topology is found in the same way. A node learns its own host from the
//! `CLUSTER MEET` handshake, and it may crash, or its topology may be sealed for a merge, before that host is
//! recorded. Such a node reads its host from the report that all nodes receive. It ignores that report once
//! it has a host, because the reporting node may have an outdated topology.

use crate::ids::NodeId;
use crate::message::ClusterMessage;
use crate::topology::Topology;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Interval between comparisons of the observed addresses with the topology.
const RECONCILE_INTERVAL_US: u64 = 1_000_000;
/// Delay before a probe is repeated.
const PROBE_RETRY_INTERVAL_US: u64 = 5_000_000;
/// Extra delay before a probe is repeated, if the node responded at its recorded address.
const PROBE_BACKOFF_US: u64 = 60_000_000;

/// Node addresses learned from sources other than the topology.
#[derive(Default)]
pub struct AddressBook {
    /// The latest address of each node according to node handshakes, `CLUSTER MEET` and probes.
    observed: BTreeMap<NodeId, SocketAddr>,
    /// Addresses that other nodes have reported since the last reconciliation.
    reported: Vec<(NodeId, SocketAddr)>,
    /// Recent probes, each with the time at which it may be repeated.
    probes: BTreeMap<AddressChange, u64>,
    /// Nodes that a probe confirmed as moved.
    moved: BTreeMap<NodeId, AddressChange>,
    reconcile_at_us: u64,
}

/// A node was observed at an address that the topology does not have for it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressChange {
    /// The node that was observed.
    pub node_id: NodeId,
    /// The address in the topology.
    pub recorded: RecordedAddress,
    /// The address at which the node was found.
    pub observed: SocketAddr,
}

/// The address that the topology has for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordedAddress {
    /// The node has not announced a host yet.
    Unknown,
    /// The IP address and port at which the node is expected.
    Known(SocketAddr),
}

impl RecordedAddress {
    /// Returns the address, if it is known.
    pub fn socket_addr(self) -> Option<SocketAddr> {
        match self {
            RecordedAddress::Unknown => None,
            RecordedAddress::Known(address) => Some(address),
        }
    }
}

/// The address at which a node answered a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The address that the topology has.
    AtRecorded,
    /// The node answered only at the observed address.
    AtObserved,
}

/// The work that a reconciliation produced.
#[derive(Default)]
pub struct AddressWork {
    /// Address changes to verify with a probe. Pass each probe's result to [`AddressBook::on_probe_result`].
    pub probes: Vec<AddressChange>,
    /// The messages to send, each with its receiver.
    pub messages: Vec<(NodeId, ClusterMessage)>,
}

/// Returns a node's address in the topology. Returns `None` if the node is not listed or its host is a DNS
/// name.
fn recorded_address(topology: &Topology, node_id: &NodeId) -> Option<RecordedAddress> {
    let contact = topology.contact(node_id)?;
    if contact.host.is_empty() {
        return Some(RecordedAddress::Unknown);
    }
    Some(RecordedAddress::Known(SocketAddr::new(contact.host.parse().ok()?, contact.cluster_port)))
}

/// Returns the host of an address in the form that the topology uses.
pub(crate) fn host_of(address: SocketAddr) -> String {
    address.ip().to_canonical().to_string()
}

impl AddressBook {
    /// Returns a node's new address if a probe has confirmed a move. Otherwise, returns the address in the
    /// topology.
    pub fn known_address(&self, topology: &Topology, node_id: &NodeId) -> Option<SocketAddr> {
        let recorded = recorded_address(topology, node_id)?;
        let moved = self.moved.get(node_id).filter(|moved| moved.recorded == recorded);
        moved.map(|moved| moved.observed).or(recorded.socket_addr())
    }

    /// Returns the address at which a node was last observed, which may be unverified.
    pub fn observed_address(&self, node_id: &NodeId) -> Option<SocketAddr> {
        self.observed.get(node_id).copied()
    }

    /// Records an address at which a node may be listening.
    pub fn observe(&mut self, node_id: NodeId, address: SocketAddr) {
        if self.observed.insert(node_id, address) != Some(address) {
            self.reconcile_at_us = 0;
        }
    }

    /// Records the addresses in a [`ClusterMessage::MovedNodes`]. Ignores all other messages.
    pub fn on_message(&mut self, message: &ClusterMessage) {
        let ClusterMessage::MovedNodes(addresses) = message else { return };
        let is_new = |(node_id, address): &&(NodeId, SocketAddr)| self.observed.get(node_id) != Some(address);
        self.reported.extend(addresses.iter().filter(is_new).cloned());
    }

    /// Compares the learned addresses with the topology. This runs at most once per
    /// [`RECONCILE_INTERVAL_US`], unless a new address has been observed or confirmed.
    pub fn reconcile(&mut self, topology: &Topology, my_id: &NodeId, now_us: u64) -> AddressWork {
        let mut work = AddressWork::default();
        if now_us < self.reconcile_at_us {
            return work;
        }
        self.reconcile_at_us = now_us + RECONCILE_INTERVAL_US;
        self.probes.retain(|_, retry_at_us| now_us < *retry_at_us);
        self.moved.retain(|node_id, moved| {
            recorded_address(topology, node_id) == Some(moved.recorded)
                && self.observed.get(node_id).copied() != moved.recorded.socket_addr()
        });
        let candidates = self.observed.clone().into_iter().chain(std::mem::take(&mut self.reported));
        for (node_id, observed) in candidates.filter(|(node_id, _)| node_id != my_id) {
            let Some(recorded) = recorded_address(topology, &node_id) else { continue };
            let change = AddressChange { node_id, recorded, observed };
            if recorded.socket_addr() != Some(observed) && !self.probes.contains_key(&change) {
                self.probes.insert(change.clone(), now_us + PROBE_RETRY_INTERVAL_US);
                work.probes.push(change);
            }
        }
        let moves: Vec<_> =
            self.moved.values().map(|moved| (moved.node_id.clone(), moved.observed)).collect();
        for moved in self.moved.values().filter(|moved| moved.recorded != RecordedAddress::Unknown) {
            let message = ClusterMessage::ObservedAddress(host_of(moved.observed));
            work.messages.push((moved.node_id.clone(), message));
        }
        for node_id in topology.nodes.keys().filter(|node_id| *node_id != my_id && !moves.is_empty()) {
            work.messages.push((node_id.clone(), ClusterMessage::MovedNodes(moves.clone())));
        }
        work
    }

    /// Handles the answer to a probe. Returns true if it confirms a move that was not known.
    pub fn on_probe_result(&mut self, change: &AddressChange, result: ProbeResult) -> bool {
        if result == ProbeResult::AtRecorded {
            self.moved.remove(&change.node_id);
            if let Some(retry_at_us) = self.probes.get_mut(change) {
                *retry_at_us += PROBE_BACKOFF_US;
            }
            return false;
        }
        self.observed.insert(change.node_id.clone(), change.observed);
        let is_new = self.moved.insert(change.node_id.clone(), change.clone()).as_ref() != Some(change);
        if is_new {
            self.reconcile_at_us = 0;
        }
        is_new
    }
}
