//! Starts a cluster from a plan, as `cluster-seeds` does. MEETs would take too long for hundreds of nodes.

use super::{MemberDisk, World};
use crate::node::{PORT, host};
use aikv_cluster::formation::{NodeProfile, Plan, Settings};
use aikv_cluster::multi_raft::RecoveredMember;
use aikv_cluster::topology::merge::NodeSecret;
use aikv_cluster::topology::{NodeAddress, TopologyMode};

impl World {
    /// Writes the first Raft members to the disk of each node, and starts the nodes.
    pub fn found_cluster(&mut self, shards: usize) {
        self.options.push(("cluster-port", "17000"));
        let (mode, initial_nodes) = (TopologyMode::default(), self.nodes.len());
        let plan = serde_json::json!({
            "cluster_id": self.rng.next_u64(),
            "settings": Settings { mode, initial_nodes, shards, protocol_version: self.nodes[0].release },
            "founders": Vec::from_iter((0..initial_nodes).map(|idx| self.profile_of(idx))),
        });
        let plan: Plan = serde_json::from_value(plan).unwrap();
        let topology = plan.topology();
        for idx in 0..initial_nodes {
            let node = &mut self.nodes[idx];
            for member in plan.members_in(&topology, &node.node_id, Default::default()) {
                let RecoveredMember { group_id, member_id, kind, log } = member;
                node.disk
                    .members
                    .insert(member_id, MemberDisk { group_id, kind, written: log.clone(), synced: log });
            }
            self.boot(idx);
        }
    }

    fn profile_of(&self, idx: usize) -> NodeProfile {
        let node = &self.nodes[idx];
        NodeProfile {
            node_id: node.node_id.clone(),
            address: NodeAddress {
                host: host(idx),
                port: PORT,
                cluster_port: 17000,
                ..NodeAddress::default()
            },
            machine: String::new(),
            zone: node.zone.clone(),
            secret: NodeSecret { value: node.cluster_secret.clone(), incarnation: 1 },
            has_data: false,
        }
    }
}
