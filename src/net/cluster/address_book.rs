//! Finds nodes whose address has changed. The topology normally has each node's address, but one node or all
//! of them may restart elsewhere. When a node is observed at another address, a probe checks that the node
//! responds there and not at its recorded address. This node then dials the new address and sends an
//! `ObservedAddress` message, which makes the moved node propose the topology change.

use super::{RaftThread, RaftThreadMsg, blocking};
use aikv_cluster::ids::NodeId;
use aikv_cluster::message::ClusterMessage;
use aikv_sys::log;
use aikv_sys::{background, interfaces};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// Interval between comparisons of the observed addresses with the topology.
const RECONCILE_INTERVAL_US: u64 = 1_000_000;
/// Delay before a probe is repeated. If the node responded at its recorded address, [`PROBE_BACKOFF_US`] is
/// added to the delay.
const PROBE_RETRY_INTERVAL_US: u64 = 5_000_000;
const PROBE_BACKOFF_US: u64 = 60_000_000;

/// Node addresses learned from sources other than the topology.
#[derive(Default)]
pub(super) struct AddressBook {
    /// Unverified addresses, from node handshakes and `CLUSTER MEET`.
    observed: HashMap<NodeId, SocketAddr>,
    last_probe: HashMap<NodeId, Probe>,
    /// Nodes that a probe confirmed as moved.
    moved: HashMap<NodeId, AddressChange>,
    reconcile_at_us: u64,
    dns_cache: HashMap<String, DnsEntry>,
}

/// A node was observed at an address other than the one in the topology.
#[derive(Clone, Copy, PartialEq, Eq)]
struct AddressChange {
    recorded: SocketAddr,
    observed: SocketAddr,
}

struct Probe {
    change: AddressChange,
    retry_at_us: u64,
}

#[derive(Default)]
struct DnsEntry {
    /// The result of the last successful lookup.
    ip: Option<IpAddr>,
    is_resolving: bool,
}

impl RaftThread {
    /// Returns the address at which to dial a node. A confirmed move takes precedence over the topology, and
    /// an unverified address is the last resort.
    pub(super) fn address_of(&mut self, node_id: &NodeId) -> Option<SocketAddr> {
        let recorded = self.recorded_address(node_id);
        let moved = self.address_book.moved.get(node_id).filter(|moved| recorded == Some(moved.recorded));
        let observed = self.address_book.observed.get(node_id).copied();
        moved.map(|moved| moved.observed).or(recorded).or_else(|| self.resolved_address(node_id)).or(observed)
    }

    /// Returns the node's address in the topology, unless its host is not an IP address.
    fn recorded_address(&self, node_id: &NodeId) -> Option<SocketAddr> {
        let address = &self.multi_raft.topology().nodes.get(node_id)?.address;
        Some(SocketAddr::new(address.host.parse().ok()?, address.cluster_port))
    }

    fn resolved_address(&mut self, node_id: &NodeId) -> Option<SocketAddr> {
        let address = &self.multi_raft.topology().nodes.get(node_id)?.address;
        let (host, port) = (address.host.clone(), address.cluster_port);
        Some(SocketAddr::new(self.resolve_host(host)?, port))
    }

    /// Returns the cached address of `host` and starts a refresh on a separate thread, because a DNS lookup
    /// can take seconds.
    fn resolve_host(&mut self, host: String) -> Option<IpAddr> {
        if host.is_empty() {
            return None;
        }
        let entry = self.address_book.dns_cache.entry(host.clone()).or_default();
        let thread_sender = self.thread_sender.clone();
        let work = move || {
            let resolved = (host.as_str(), 0).to_socket_addrs().ok().and_then(|mut all| all.next());
            thread_sender.send(RaftThreadMsg::HostResolved(host, resolved.map(|address| address.ip())));
        };
        if !entry.is_resolving {
            entry.is_resolving = background::spawn_thread("aikv-host", work).is_ok();
        }
        entry.ip
    }

    /// Stores the result of a DNS lookup. A failed lookup keeps the previous address.
    pub(super) fn on_host_resolved(&mut self, host: String, ip: Option<IpAddr>) {
        let entry = self.address_book.dns_cache.entry(host).or_default();
        entry.ip = ip.or(entry.ip);
        entry.is_resolving = false;
    }

    /// Records an address at which a node may be listening.
    pub(super) fn record_observed_address(&mut self, node_id: NodeId, address: SocketAddr) {
        if self.address_book.observed.insert(node_id, address) != Some(address) {
            self.address_book.reconcile_at_us = 0;
        }
    }

    /// Probes the nodes that were observed at an address other than the recorded one, and notifies those
    /// confirmed as moved.
    pub(super) fn reconcile_addresses(&mut self, now_us: u64) {
        if now_us < self.address_book.reconcile_at_us {
            return;
        }
        self.address_book.reconcile_at_us = now_us + RECONCILE_INTERVAL_US;
        for (node_id, observed) in self.address_book.observed.clone() {
            let Some(recorded) = self.recorded_address(&node_id) else { continue };
            if recorded == observed {
                self.address_book.moved.remove(&node_id);
                continue;
            }
            let moved = self.address_book.moved.get(&node_id);
            if let Some(moved) = moved.filter(|moved| moved.recorded == recorded) {
                let host = moved.observed.ip().to_canonical().to_string();
                self.send(&node_id, ClusterMessage::ObservedAddress(host));
            }
            let change = AddressChange { recorded, observed };
            let last_probe = self.address_book.last_probe.get(&node_id);
            if last_probe.is_none_or(|last| last.change != change || now_us >= last.retry_at_us) {
                let probe = Probe { change, retry_at_us: now_us + PROBE_RETRY_INTERVAL_US };
                self.address_book.last_probe.insert(node_id.clone(), probe);
                self.probe_node(node_id, recorded, observed);
            }
        }
    }

    fn probe_node(&self, node_id: NodeId, recorded: SocketAddr, observed: SocketAddr) {
        let old_target = self.dial_params(&node_id, recorded);
        let new_target = self.dial_params(&node_id, observed);
        let thread_sender = self.thread_sender.clone();
        let work = move || {
            if blocking::probe(&old_target) {
                thread_sender.send(RaftThreadMsg::AddressProbed { node_id, recorded, address: recorded });
            } else if blocking::probe(&new_target) && !blocking::probe(&old_target) {
                // The recorded address is probed twice. The node may have just started, and clients may be
                // able to reach it only there.
                thread_sender.send(RaftThreadMsg::AddressProbed { node_id, recorded, address: observed });
            }
        };
        // If the thread cannot start, the probe is repeated later.
        let _later = background::spawn_thread("aikv-look", work);
    }

    /// Handles a probe result: the node responded at `address`, which may be the `recorded` one.
    pub(super) fn on_address_probed(&mut self, node_id: NodeId, recorded: SocketAddr, address: SocketAddr) {
        let change = AddressChange { recorded, observed: address };
        if address == recorded {
            self.address_book.moved.remove(&node_id);
            if let Some(probe) = self.address_book.last_probe.get_mut(&node_id) {
                probe.retry_at_us += PROBE_BACKOFF_US;
            }
        } else if self.address_book.moved.insert(node_id.clone(), change) != Some(change) {
            log::info!("Node {node_id} moved from {recorded} to {address}");
            self.address_book.reconcile_at_us = 0;
        }
    }

    /// Returns true if this node listens on the IP address that the topology has for it. In that case, a peer
    /// that cannot reach this node at that address has a network problem, and the peer's `ObservedAddress`
    /// message is ignored.
    pub(super) fn is_at_recorded_address(&self) -> bool {
        let my_ip =
            self.multi_raft.topology().nodes.get(&self.my_id).and_then(|node| node.address.host.parse().ok());
        let listen_ip = self.listen_address.ip();
        my_ip.is_some_and(|my_ip: IpAddr| {
            if listen_ip.is_unspecified() { interfaces::is_local_ip(my_ip) } else { my_ip == listen_ip }
        })
    }
}
