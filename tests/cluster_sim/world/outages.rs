//! Faults of one node that last until the scenario ends them, and thus outlast the cluster's timeouts.

use super::World;
use super::faults::Direction;

const FOREVER: u64 = u64::MAX / 2;
/// The size of each disk. An eighth of it is the reserve.
pub const DISK_BYTES: u64 = 8 << 20;

#[derive(Clone, Copy, Debug)]
pub enum Outage {
    Absent,
    Paused,
    Isolated(Direction),
    StuckMainThread,
    /// The disk has room only for deletions.
    NearlyFullDisk,
    /// No write completes.
    FullDisk,
}

impl World {
    pub fn random_outage(&mut self) -> Outage {
        self.stats.faults += 1;
        match self.rng.below(12) {
            0..=2 => Outage::Absent,
            3 => Outage::Paused,
            4 => Outage::Isolated(Direction::Both),
            5 => Outage::Isolated(Direction::Incoming),
            6 => Outage::Isolated(Direction::Outgoing),
            7 | 8 => Outage::StuckMainThread,
            9 => Outage::NearlyFullDisk,
            _ => Outage::FullDisk,
        }
    }

    /// Breaks a node until [`World::heal`].
    pub fn begin_outage(&mut self, idx: usize, outage: Outage) {
        self.log_trace(|| format!("outage of node {idx}: {outage:?}"));
        match outage {
            Outage::Absent => {
                self.kill(idx);
                self.nodes[idx].is_absent = true;
            }
            Outage::Paused => self.nodes[idx].paused_until = FOREVER,
            Outage::Isolated(direction) => self.isolate(idx, direction),
            Outage::StuckMainThread => self.nodes[idx].busy_until = FOREVER,
            Outage::NearlyFullDisk => self.nodes[idx].free_bytes = DISK_BYTES / 16,
            Outage::FullDisk => {
                self.nodes[idx].free_bytes = 0;
                self.stall_disk(idx);
            }
        }
    }
}
