//! Divides the nodes into two regions, and connects clients to the service port of a region.

use super::{ConnOwner, World};
use aikv_clients::client::PortKind;
use std::ops::Range;

impl World {
    /// Returns the nodes that are in the same region as node `idx`.
    pub fn region_of(&self, idx: usize) -> Range<usize> {
        let border = self.second_region.unwrap_or(0);
        if idx < border { 0..border } else { border..self.nodes.len() }
    }

    /// Returns all nodes but a standalone server.
    pub fn cluster_nodes(&self) -> Range<usize> {
        0..self.nodes.len() - usize::from(self.is_standalone(self.nodes.len() - 1))
    }

    pub fn is_standalone(&self, idx: usize) -> bool {
        self.second_region == Some(idx) && idx + 1 == self.nodes.len()
    }

    /// Returns the node that serves a new client of the region of node `idx`. The load balancer picks any node,
    /// which relays to the leader that it knows. That leader may be deposed.
    pub fn pick_leader(&mut self, idx: usize) -> Option<usize> {
        if self.is_standalone(idx) {
            return Some(idx);
        }
        let region = self.region_of(idx);
        let relay = region.start + self.rng.below(region.len() as u64) as usize;
        let leader_id = self.nodes[relay].raft.as_ref()?.shard_leader()?;
        let leader = self.nodes.iter().position(|node| node.node_id == *leader_id)?;
        self.server(leader)?.cluster.node()?.shard.term().map(|_| leader)
    }

    /// Connects the running node to its source. The address of any node selects the load balancer of its
    /// region. Returns `None` if the attempt fails.
    pub fn connect_to_source(&mut self, host: &str) -> Option<u64> {
        let to = self.pick_leader(self.node_at(host)?)?;
        Some(self.connect_to_port(to, self.service_port_of(to), ConnOwner::Standby(self.running())))
    }

    /// Returns true if a node port cannot stand in for the service port, because it has other roles.
    pub fn needs_service_port(&self, conn_id: u64) -> bool {
        self.second_region.is_some() && !matches!(self.connections[&conn_id].owner, ConnOwner::Worker(_))
    }

    pub fn service_port_of(&self, idx: usize) -> PortKind {
        if self.is_standalone(idx) { PortKind::Node } else { PortKind::Service }
    }
}
