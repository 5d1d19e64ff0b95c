//! Link probes. Old connections and heartbeats can work while the next failure would need a new connection or
//! a large message that does not. So each node regularly dials its fellow voters, authenticates, and
//! exchanges [`PROBE_BYTES`] each way. This module schedules the probes and counts their failures.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The payload of a probe, which needs full-sized packets at the usual MTU.
pub const PROBE_BYTES: usize = 4096;
/// Interval between two probes of one link.
const PROBE_INTERVAL_US: u64 = 10_000_000;
/// The links of a node with many peers are probed less often, so that on average it starts at most one probe
/// in this time, and accepts at most one. With TLS, a probe transfers about 12 kB.
const INTERVAL_PER_PEER_US: u64 = 3_000_000;
/// The first probe of a peer waits, so that it adds nothing to a starting node's burst of connections.
const FIRST_PROBE_DELAY_US: u64 = 2_000_000;
/// A link is broken after this many failures in a row. A restart or a lost packet causes fewer.
const FAILURES_UNTIL_BROKEN: u32 = 3;

/// The failures of one link since its last successful probe. The default value stands for a link that has not
/// been probed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeFailure {
    count: u32,
    /// The error of the last probe.
    pub error: String,
}

impl ProbeFailure {
    pub(super) fn is_lasting(&self) -> bool {
        self.count >= FAILURES_UNTIL_BROKEN
    }
}

/// The state of a voter of an HA cluster, by the probes of the other running voters. One passed probe
/// outweighs all failures, because their cause can lie with the dialers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialability {
    /// The last probe of some voter has passed. Also the value for learners and in a sharded cluster.
    Dialable,
    /// No voter's last probe has passed, but no link is broken yet.
    Unproven,
    /// A link was broken while the node was unproven, and no probe has passed since. As the leader, the node
    /// would get no relayed clients.
    Undialable,
}

#[derive(Default)]
pub(crate) struct LinkProbes {
    /// When each peer is probed next.
    due_us: BTreeMap<NodeId, u64>,
    /// The peers that have been probed. `None` if the last probe has passed.
    results: BTreeMap<NodeId, Option<ProbeFailure>>,
}

impl LinkProbes {
    /// Returns those of `peers` that must be probed now, and forgets all other nodes. `count_dialers` returns
    /// how many nodes probe a peer.
    pub(crate) fn take_due(
        &mut self,
        peers: &BTreeSet<NodeId>,
        count_dialers: impl Fn(&NodeId) -> usize,
        now_us: u64,
    ) -> Vec<NodeId> {
        self.due_us.retain(|node_id, _| peers.contains(node_id));
        self.results.retain(|node_id, _| peers.contains(node_id));
        let mut due = Vec::new();
        for node_id in peers {
            let due_us = self.due_us.entry(node_id.clone()).or_insert(now_us + FIRST_PROBE_DELAY_US);
            if now_us >= *due_us {
                let links = peers.len().max(count_dialers(node_id)) as u64;
                *due_us = now_us + PROBE_INTERVAL_US.max(links * INTERVAL_PER_PEER_US);
                due.push(node_id.clone());
            }
        }
        due
    }

    pub(crate) fn record(&mut self, node_id: NodeId, result: Result<(), String>) {
        let last = self.results.entry(node_id).or_default();
        let count = FAILURES_UNTIL_BROKEN.min(last.as_ref().map_or(0, |failure| failure.count) + 1);
        *last = result.err().map(|error| ProbeFailure { count, error });
    }

    /// Returns the links whose last probe has failed, and those to `listed` nodes that have had no probe.
    pub(crate) fn failures<'a>(
        &self,
        listed: impl Iterator<Item = &'a NodeId>,
    ) -> BTreeMap<NodeId, ProbeFailure> {
        let failed = self.results.iter().filter_map(|(id, last)| Some((id.clone(), last.clone()?)));
        let unprobed = listed.filter(|id| !self.results.contains_key(*id));
        failed.chain(unprobed.map(|id| (id.clone(), ProbeFailure::default()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many probes a node starts in five minutes.
    fn count_probes(peers: usize, dialers: usize) -> usize {
        let peers = (0..peers).map(|index| NodeId::from(index.to_string())).collect();
        let mut probes = LinkProbes::default();
        (0..300).map(|second| probes.take_due(&peers, |_| dialers, second * 1_000_000).len()).sum()
    }

    #[test]
    fn busier_end_of_a_link_limits_its_probes() {
        assert_eq!(count_probes(2, 2), 2 * 30);
        assert_eq!(count_probes(10, 2), 100);
        assert_eq!(20 * count_probes(1, 20), 100);
    }
}
