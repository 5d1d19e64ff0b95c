//! Finds the address and the secret that are needed to dial a node. This module does the I/O for
//! [`AddressBook`]: DNS lookups and probes, each on a helper thread. A probe tests whether a node completes
//! the handshake at a given address.

use super::{CONTROL, RaftThread, RaftThreadMsg, blocking};
use crate::net::resolver::connect_to_any;
use aikv_cluster::address_book::{AddressBook, AddressChange, ProbeResult, RecordedAddress};
use aikv_cluster::ids::NodeId;
use aikv_cluster::topology::merge::{NodeContact, NodeSecret};
use aikv_sys::log;
use aikv_sys::{background, interfaces};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// The addresses and secrets of other nodes, as learned from sources other than the topology.
#[derive(Default)]
pub(super) struct Discovery {
    pub addresses: AddressBook,
    /// The secrets of the nodes that were discovered by `CLUSTER MEET` or through `cluster-seeds`.
    introduced: HashMap<NodeId, NodeSecret>,
    /// Several nodes can share a host, and listen on different addresses of it.
    dns_cache: HashMap<NodeId, DnsEntry>,
}

#[derive(Default)]
struct DnsEntry {
    host: String,
    /// The result of the last successful lookup.
    ip: Option<IpAddr>,
    is_resolving: bool,
}

/// Chooses the address of a name on which its node listens. While none accepts, the `current` one stays.
fn choose_address(mut all: Vec<SocketAddr>, current: Option<IpAddr>) -> Option<IpAddr> {
    all.sort_by_key(|address| Some(address.ip()) != current);
    let first = all.first()?.ip();
    if all.len() == 1 {
        return Some(first);
    }
    let accepting = connect_to_any(all, "", blocking::PROBE_TIMEOUT).and_then(|stream| stream.peer_addr());
    Some(accepting.map_or(first, |address| address.ip()))
}

impl RaftThread {
    /// Returns the secret that is needed to authenticate when dialing `node_id`.
    pub(super) fn secret_of(&self, node_id: &str) -> Option<String> {
        let listed = self.multi_raft.topology().contact(node_id).map(|contact| contact.secret);
        let secret = listed.or_else(|| self.discovery.introduced.get(node_id).cloned())?.value;
        Some(if secret.is_empty() { self.identity.cluster_secret.clone() } else { secret })
    }

    /// Dials a node that was discovered by `CLUSTER MEET` or through `cluster-seeds`, instead of waiting for
    /// that node to connect.
    pub(super) fn connect_to_node(&mut self, contact: NodeContact) {
        let NodeContact { node_id, host, cluster_port, secret } = contact;
        if let Ok(ip) = host.parse() {
            self.discovery.addresses.observe(node_id.clone(), SocketAddr::new(ip, cluster_port));
        }
        self.discovery.introduced.insert(node_id.clone(), secret);
        self.connection_to(&node_id, CONTROL);
    }

    /// Returns the address at which to dial a node. An unverified address is the last resort.
    pub(super) fn address_of(&mut self, node_id: &NodeId) -> Option<SocketAddr> {
        let known = self.discovery.addresses.known_address(self.multi_raft.topology(), node_id);
        let observed = self.discovery.addresses.observed_address(node_id);
        known.or_else(|| self.resolved_address(node_id)).or(observed)
    }

    /// Returns the cached address of the node's host name, and starts a refresh on a separate thread, because
    /// a DNS lookup can take seconds.
    fn resolved_address(&mut self, node_id: &NodeId) -> Option<SocketAddr> {
        let NodeContact { host, cluster_port, .. } = self.multi_raft.topology().contact(node_id)?;
        if host.is_empty() {
            return None;
        }
        let entry = self.discovery.dns_cache.entry(node_id.clone()).or_default();
        if entry.host != host {
            *entry = DnsEntry { host: host.clone(), ..DnsEntry::default() };
        }
        let (node_id, current, thread_sender) = (node_id.clone(), entry.ip, self.thread_sender.clone());
        let work = move || {
            let all = (host.as_str(), cluster_port).to_socket_addrs().map(Vec::from_iter).unwrap_or_default();
            thread_sender.send(RaftThreadMsg::HostResolved(node_id, choose_address(all, current)));
        };
        if !entry.is_resolving {
            entry.is_resolving = background::spawn_thread("aikv-host", work).is_ok();
        }
        Some(SocketAddr::new(entry.ip?, cluster_port))
    }

    /// Stores the result of a DNS lookup. A failed lookup keeps the previous address.
    pub(super) fn on_host_resolved(&mut self, node_id: NodeId, ip: Option<IpAddr>) {
        let entry = self.discovery.dns_cache.entry(node_id).or_default();
        entry.ip = ip.or(entry.ip);
        entry.is_resolving = false;
    }

    /// Probes the nodes that may have moved to a new address, and reports each confirmed move to the other
    /// nodes.
    pub(super) fn reconcile_addresses(&mut self, now_us: u64) {
        let work = self.discovery.addresses.reconcile(self.multi_raft.topology(), &self.my_id, now_us);
        for change in work.probes {
            self.probe_node(change);
        }
        for (node_id, message) in work.messages {
            self.send(&node_id, message);
        }
    }

    fn probe_node(&self, change: AddressChange) {
        let old_target =
            change.recorded.socket_addr().map(|address| self.dial_params(&change.node_id, address));
        let new_target = self.dial_params(&change.node_id, change.observed);
        let thread_sender = self.thread_sender.clone();
        let work = move || {
            // Probe the recorded address (the one in the topology) last. A node that listens on both
            // addresses may start up between the two probes. If the recorded address were probed first, that
            // node would respond only at the observed address and would wrongly count as moved. Its clients
            // would then be sent to an address that they may be unable to reach.
            let is_at_observed = blocking::probe(&new_target);
            if old_target.is_some_and(|target| blocking::probe(&target)) {
                thread_sender.send(RaftThreadMsg::AddressProbed(change, ProbeResult::AtRecorded));
            } else if is_at_observed {
                thread_sender.send(RaftThreadMsg::AddressProbed(change, ProbeResult::AtObserved));
            }
        };
        // If the thread cannot start, the probe is repeated later.
        let _later = background::spawn_thread("aikv-look", work);
    }

    pub(super) fn on_address_probed(&mut self, change: &AddressChange, result: ProbeResult) {
        if self.discovery.addresses.on_probe_result(change, result) {
            let AddressChange { node_id, recorded, observed } = change;
            match recorded {
                RecordedAddress::Known(old) => log::info!("Node {node_id} moved from {old} to {observed}"),
                RecordedAddress::Unknown => log::info!("Found node {node_id} at {observed}"),
            }
            self.abandon_dials(node_id);
        }
    }

    /// Returns true if this node listens on the IP address that the topology has for it. In that case, this
    /// node has not moved, so it ignores `ObservedAddress` messages. If a peer cannot reach the recorded
    /// address, the cause is a network problem rather than a move.
    pub(super) fn is_at_recorded_address(&self) -> bool {
        let my_ip =
            self.multi_raft.topology().nodes.get(&self.my_id).and_then(|node| node.address.host.parse().ok());
        my_ip.is_some_and(|my_ip: IpAddr| {
            let covers =
                |ip: &IpAddr| if ip.is_unspecified() { interfaces::is_local_ip(my_ip) } else { my_ip == *ip };
            self.listener.ips().iter().any(covers)
        })
    }
}
