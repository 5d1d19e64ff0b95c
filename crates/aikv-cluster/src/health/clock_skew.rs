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
/// The estimate of a node that has sent no report for this long is outdated.
const EXPIRY_US: u64 = 10_000_000;
const REPEAT_WARNING_US: u64 = 60_000_000;

/// The differences are positive if the other node's clock is ahead.
struct PeerClock {
    window_start_us: u64,
    smallest_ms: i64,
    /// The result of the last complete window.
    skew_ms: Option<i64>,
}

impl PeerClock {
    /// Returns an estimate that is available from the first report on, and follows a correction at once.
    fn latest_skew_ms(&self) -> i64 {
        std::cmp::min_by_key(self.smallest_ms, self.skew_ms.unwrap_or(i64::MAX), |ms| ms.unsigned_abs())
    }

    fn is_outdated(&self, now_us: u64) -> bool {
        now_us >= self.window_start_us + EXPIRY_US
    }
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
        let peer = self.peers.entry(node_id.clone()).or_insert(window(None));
        if peer.is_outdated(now_us) {
            *peer = window(None);
        }
        peer.smallest_ms = std::cmp::min_by_key(peer.smallest_ms, ahead_ms, |ms| ms.unsigned_abs());
        if now_us >= peer.window_start_us + WINDOW_US {
            *peer = window(Some(peer.smallest_ms));
        }
    }

    /// Returns the nodes whose clock agrees with no majority, if another node's clock does. The last estimate
    /// of a node that is down still counts, because the choice of its successor needs it.
    pub(crate) fn skewed_nodes(&self, topology: &Topology, my_id: &NodeId) -> Vec<NodeId> {
        let peers = self.peers.iter().filter(|(id, _)| topology.nodes.contains_key(*id));
        let clocks: Vec<_> =
            peers.map(|(id, peer)| (id, peer.latest_skew_ms())).chain([(my_id, 0)]).collect();
        if clocks.iter().all(|(_, ms)| ms.unsigned_abs() <= MAX_SKEW_MS / 2) {
            return Vec::new();
        }
        let has_majority = |own_ms: i64| {
            clocks.iter().filter(|(_, ms)| ms.abs_diff(own_ms) <= MAX_SKEW_MS).count()
                > topology.nodes.len() / 2
        };
        let (agreeing, skewed): (Vec<_>, Vec<_>) = clocks.iter().partition(|(_, ms)| has_majority(*ms));
        skewed
            .into_iter()
            .filter(|_| !agreeing.is_empty())
            .map(|(id, _): &(&NodeId, i64)| (*id).clone())
            .collect()
    }

    /// Returns the largest skew in milliseconds, and logs it if it is too large.
    pub(crate) fn assess(&mut self, topology: &Topology, now_us: u64, log: &mut HealthLog) -> u64 {
        self.peers.retain(|id, peer| topology.nodes.contains_key(id) || !peer.is_outdated(now_us));
        let current = self.peers.iter().filter(|(_, peer)| !peer.is_outdated(now_us));
        let skews = current.map(|(id, peer)| (id, peer.skew_ms.unwrap_or(0)));
        let Some((node_id, ahead_ms)) = skews.max_by_key(|(_, ms)| ms.unsigned_abs()) else { return 0 };
        let skew_ms = ahead_ms.unsigned_abs();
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
                if ahead_ms > 0 { "ahead of" } else { "behind" }
            ));
        }
        skew_ms
    }
}
