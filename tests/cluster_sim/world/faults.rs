//! Injects and heals faults, and inspects the state of all nodes.

use super::{Network, SimEvent, SimNode, World};
use aikv_cluster::multi_raft::MultiRaft;
use aikv_cluster::topology::Topology;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Which of an isolated node's messages are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Incoming,
    Outgoing,
    Both,
}

/// A short fault, or the end of the partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Isolate(Direction),
    Partition,
    ClosedPort,
    /// The node can neither dial nor be dialed, as with a wrong CA.
    NoNewConnections,
    SmallMtu,
    Reconnect,
    Kill,
    PowerLoss,
    /// Needs `appendfsync always`, or acknowledged writes would be lost.
    PowerLossOfMajority,
    Pause,
    SlowCommand,
    SlowDisk,
    LossyNetwork,
    ClockJump,
}

/// The faults of most scenarios. Those that are listed several times are more likely.
#[rustfmt::skip]
pub const COMMON_FAULTS: [Fault; 20] = {
    use {Direction::*, Fault::*};
    [
        Isolate(Both), Isolate(Both), Isolate(Incoming), Isolate(Outgoing), Partition,
        Reconnect, Reconnect, Reconnect, Reconnect,
        Kill, Kill, Kill, PowerLoss, Pause, Pause, SlowCommand, SlowCommand, SlowDisk, LossyNetwork, ClockJump,
    ]
};

impl World {
    /// Returns the newest topology that any running node has.
    pub fn newest_topology(&self) -> Option<Arc<Topology>> {
        self.newest_topology_around(0)
    }

    /// Like [`World::newest_topology`], in the region of node `idx`.
    pub fn newest_topology_around(&self, idx: usize) -> Option<Arc<Topology>> {
        let topologies = self.region_of(idx).filter_map(|idx| self.topology_of(idx));
        topologies.max_by_key(|topology| topology.version).cloned()
    }

    pub fn topology_of(&self, idx: usize) -> Option<&Arc<Topology>> {
        self.nodes[idx].raft.as_deref().map(MultiRaft::topology)
    }

    /// Returns the remaining time of a node's lease.
    pub fn lease_us(&self, idx: usize) -> u64 {
        self.nodes[idx].status.lease_expiry_us.load(Ordering::Relaxed).saturating_sub(self.local_us(idx))
    }

    /// Returns the status of all Raft groups on all nodes.
    pub fn describe(&self) -> String {
        let lines = |(idx, node): (usize, &SimNode)| {
            let groups = node.raft.as_ref().map(|peer| peer.describe().join("\n")).unwrap_or_default();
            format!("node {idx}\n{groups}\n")
        };
        self.nodes.iter().enumerate().map(lines).collect()
    }

    /// Injects or heals a random fault, and schedules the next one.
    pub fn inject_fault(&mut self) {
        if self.healed {
            return;
        }
        // A standalone server would lose its data.
        let size = self.cluster_nodes().len();
        let victim = self.rng.below(size as u64) as usize;
        let fault = self.faults[self.rng.below(self.faults.len() as u64) as usize];
        self.log_trace(|| format!("fault {fault:?} for node {victim}"));
        self.stats.faults += u64::from(fault != Fault::Reconnect);
        match fault {
            Fault::Isolate(direction) => self.isolate(victim, direction),
            Fault::Partition => {
                let side = self.rng.next_u64();
                for (a, b) in (0..size).flat_map(|a| (0..size).map(move |b| (a, b))) {
                    if (side >> a) & 1 != (side >> b) & 1 {
                        self.network.cut_links.insert((a, b));
                    }
                }
            }
            Fault::ClosedPort => self.close_cluster_port(victim),
            Fault::NoNewConnections => self.block_new_connections(victim),
            Fault::SmallMtu => self.network.small_mtu = Some(victim),
            Fault::Reconnect => {
                self.network.cut_links.clear();
                self.network.blocked_dials.clear();
                self.network.small_mtu = None;
            }
            Fault::Kill => {
                self.kill(victim);
                self.boot_after(victim, 700_000);
            }
            Fault::PowerLoss
                if !self.any_lost_tail() && self.nodes[victim].up && !self.holds_only_copy(victim) =>
            {
                self.cut_power(victim);
                self.boot_after(victim, 300_000);
            }
            Fault::PowerLossOfMajority => {
                assert!(!self.everysec, "the scenario uses appendfsync always");
                let count = size / 2 + 1 + self.rng.below(size.div_ceil(2) as u64) as usize;
                for idx in (victim..victim + count).map(|idx| idx % size) {
                    self.cut_power(idx);
                    self.boot_after(idx, 700_000);
                }
            }
            Fault::Pause => {
                let max_us = [100_000, 500_000, 2_000_000][self.rng.below(3) as usize];
                self.nodes[victim].paused_until = self.now + self.rng.below(max_us);
            }
            Fault::SlowCommand => self.nodes[victim].busy_until = self.now + self.rng.below(2_000_000),
            Fault::SlowDisk => self.nodes[victim].slow_disk_until = self.now + 800_000,
            Fault::LossyNetwork => {
                self.network.loss_rate = [0, 20, 150][self.rng.below(3) as usize];
                self.network.delay_rate = [0, 20, 150][self.rng.below(3) as usize];
            }
            // The clock jump also replaces a power loss that could destroy acknowledged writes.
            Fault::ClockJump | Fault::PowerLoss => {
                let ms = self.rng.below(7_200_000) as i64 - 3_600_000;
                self.nodes[victim].jump_clock(ms);
            }
        }
        let after = 50_000 + self.rng.below(500_000);
        self.schedule(after, SimEvent::Fault);
    }

    /// Returns true if a power loss on this node could destroy the only copy of acknowledged writes.
    pub fn holds_only_copy(&self, idx: usize) -> bool {
        self.everysec && self.nodes[idx].raft.as_deref().is_none_or(MultiRaft::has_single_voter)
    }

    pub fn boot_after(&mut self, idx: usize, max_us: u64) {
        let after = 5_000 + self.rng.below(max_us);
        self.schedule(after, SimEvent::Boot(idx));
    }

    pub fn isolate(&mut self, idx: usize, direction: Direction) {
        for other in (0..self.nodes.len()).filter(|other| *other != idx) {
            if direction != Direction::Incoming {
                self.network.cut_links.insert((idx, other));
            }
            if direction != Direction::Outgoing {
                self.network.cut_links.insert((other, idx));
            }
        }
    }

    /// Must run before the nodes start. Within minutes, drifting clocks would cause a warning.
    pub fn stop_clock_drift(&mut self) {
        for node in &mut self.nodes {
            node.clock_rate = 1000;
        }
    }

    pub fn close_cluster_port(&mut self, idx: usize) {
        self.network.blocked_dials.extend((0..self.nodes.len()).map(|other| (other, idx)));
    }

    pub fn block_new_connections(&mut self, idx: usize) {
        self.close_cluster_port(idx);
        self.network.blocked_dials.extend((0..self.nodes.len()).map(|other| (idx, other)));
    }

    pub fn heal(&mut self) {
        self.log_trace(|| "all faults healed".to_owned());
        self.healed = true;
        self.network = Network::default();
        for idx in 0..self.nodes.len() {
            self.clear_node_faults(idx);
            self.boot(idx);
        }
    }
}
