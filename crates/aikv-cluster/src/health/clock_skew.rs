//! Compares the wall clocks of the nodes. Raft does not depend on them, but expiry does: a primary whose
//! clock is ahead deletes keys early.

use super::{HealthLog, node_name};
use crate::ids::NodeId;
use crate::topology::Topology;
use std::collections::BTreeMap;

/// A larger skew is logged. etcd has the same limit.
const MAX_SKEW_MS: u64 = 1_000;
/// A delayed report looks like skew, so the estimate is the smallest difference within this time.
const WINDOW_US: u64 = 3_000_000;
/// A node that has sent no report for this long has no estimate.
const EXPIRY_US: u64 = 10_000_000;
const REPEAT_WARNING_US: u64 = 60_000_000;

/// The differences are positive if the other node's clock is ahead.
struct PeerClock {
    window_start_us: u64,
    smallest_ms: i64,
    /// The result of the last complete window.
    skew_ms: i64,
}

#[derive(Default)]
pub(crate) struct ClockSkew {
    peers: BTreeMap<NodeId, PeerClock>,
    /// When the last warning was logged. `None` while the clocks agree.
    warned_us: Option<u64>,
}

impl ClockSkew {
    /// Records that the time in a node's report was `ahead_ms` later than the local time of its arrival.
    pub(crate) fn record(&mut self, node_id: &NodeId, ahead_ms: i64, now_us: u64) {
        let window = |skew_ms| PeerClock { window_start_us: now_us, smallest_ms: ahead_ms, skew_ms };
        let peer = self.peers.entry(node_id.clone()).or_insert(window(0));
        peer.smallest_ms = std::cmp::min_by_key(peer.smallest_ms, ahead_ms, |ms| ms.unsigned_abs());
        if now_us >= peer.window_start_us + WINDOW_US {
            *peer = window(peer.smallest_ms);
        }
    }

    /// Returns the largest skew in milliseconds, and logs it if it is too large.
    pub(crate) fn assess(&mut self, topology: &Topology, now_us: u64, log: &mut HealthLog) -> u64 {
        self.peers.retain(|_, peer| now_us < peer.window_start_us + EXPIRY_US);
        let worst = self.peers.iter().max_by_key(|(_, peer)| peer.skew_ms.unsigned_abs());
        let Some((node_id, peer)) = worst else { return 0 };
        let skew_ms = peer.skew_ms.unsigned_abs();
        if skew_ms <= MAX_SKEW_MS {
            log.notices.extend(
                self.warned_us.take().map(|_| "The clocks of the reachable nodes agree again".to_owned()),
            );
        } else if self.warned_us.is_none_or(|at_us| now_us >= at_us + REPEAT_WARNING_US) {
            self.warned_us = Some(now_us);
            log.warnings.push(format!(
                "Clock skew: the clock of node {} is {:.1} seconds {} this node's. Keys expire by the clock \
                 of their primary; synchronize the clocks with NTP",
                node_name(topology, node_id),
                skew_ms as f64 / 1000.0,
                if peer.skew_ms > 0 { "ahead of" } else { "behind" }
            ));
        }
        skew_ms
    }
}
