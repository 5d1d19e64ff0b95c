//! Failure detection, performed by the metadata leader.
//!
//! The leader normally receives Raft responses from every node. A node that has no contact with the leader
//! sends a probe to all other nodes, which relay it. A single broken link therefore does not mark a node as
//! failed, and a node that restarts at a new address is found.
//!
//! The leader transfers leadership if it cannot reach a node that others can reach, or if its own disk is
//! stalled. A node with a stalled disk stops responding and is marked as failed, unless it is still a
//! primary.

use super::{MultiRaft, MultiRaftReady};
use crate::message::ClusterMessage;
use crate::raft_group::GroupReady;
use crate::topology::{NodeId, Topology, TopologyChange};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Interval between leader probes. Must be shorter than any node timeout.
const PROBE_INTERVAL_US: u64 = 500_000;

/// Records when each node was last known to be alive.
#[derive(Debug)]
pub struct FailureDetector {
    /// When this node last received a message from each node.
    pub last_seen_us: BTreeMap<NodeId, u64>,
    /// When this node, as metadata leader, last received a relayed probe from each node.
    last_relayed_us: BTreeMap<NodeId, u64>,
    /// When this node last sent a probe.
    last_probe_us: u64,
    /// When this node became the metadata leader. Earlier silence means nothing, because followers do not
    /// exchange messages.
    pub leader_since_us: u64,
    /// Minimum time as leader before transferring leadership because of a broken link. Grows with each
    /// attempt, because no node may be able to reach all others.
    transfer_backoff_us: u64,
}

impl FailureDetector {
    pub fn new(now_us: u64) -> FailureDetector {
        let (last_seen_us, last_relayed_us) = (BTreeMap::new(), BTreeMap::new());
        FailureDetector {
            last_seen_us,
            last_relayed_us,
            last_probe_us: now_us,
            leader_since_us: now_us,
            transfer_backoff_us: 0,
        }
    }
}

impl MultiRaft {
    /// Sends a probe, with the oldest pending proposal, to all nodes if no metadata leader is reachable. A
    /// shard leader always probes the metadata leader, so that it is not marked as failed while it still
    /// serves with a stalled disk.
    pub(super) fn send_leader_probe(&mut self, ready: &mut MultiRaftReady) {
        let is_early = self.now_us < self.detector.last_probe_us + PROBE_INTERVAL_US;
        let has_leader = self.meta.group.has_leader();
        if is_early || self.is_forgotten || (has_leader && !self.data_group.1.is_leader()) {
            return;
        }
        self.detector.last_probe_us = self.now_us;
        let proposal =
            self.proposals.iter().min_by_key(|pending| pending.seq).map(|pending| pending.entry.clone());
        let probe = ClusterMessage::LeaderProbe(self.node_id.clone(), proposal.unwrap_or_default());
        let leader = self.meta.leader_node();
        let is_recipient =
            |node_id: &&NodeId| **node_id != self.node_id && (!has_leader || leader == Some(*node_id));
        let others = self.meta.topology.nodes.keys().filter(is_recipient);
        ready.messages.extend(others.map(|node_id| (node_id.clone(), probe.clone())));
    }

    /// Handles a probe that originated at `node_id`. The metadata leader records it, and other nodes relay it
    /// at most once.
    pub(super) fn on_leader_probe(
        &mut self,
        from: &str,
        node_id: NodeId,
        proposal: String,
        ready: &mut MultiRaftReady,
    ) {
        if !self.meta.topology.nodes.contains_key(&node_id) {
            return;
        }
        if self.meta.group.is_leader() {
            if !proposal.is_empty() {
                // If the proposal is dropped, its sender retries.
                let _proposed = self.meta.group.propose(proposal.as_bytes());
            }
            if node_id != from {
                self.detector.last_relayed_us.insert(node_id, self.now_us);
            }
        } else if node_id == from
            && let Some(leader) = self.meta.leader_node()
        {
            ready.messages.push((leader.clone(), ClusterMessage::LeaderProbe(node_id, proposal)));
        }
    }

    /// Runs the metadata leader's periodic checks: `fail` flags, witness placement and broken links. Proposes
    /// at most one change at a time.
    pub(super) fn meta_leader_cron(&mut self) {
        let topology = Arc::clone(&self.meta.topology);
        if self.meta.group.is_leader() && self.meta.group.is_disk_stalled() {
            // With a stalled disk, this leader cannot apply the changes that the group commits.
            return self.transfer_meta_leadership(&topology);
        }
        if !self.meta.group.is_serving() || self.proposals.iter().any(|pending| pending.proposal_id == 0) {
            return;
        }
        for (node_id, node) in topology.nodes.iter().filter(|(node_id, _)| **node_id != self.node_id) {
            // A failed node stays failed until it is actually seen, even if the leader has changed.
            let since_us = if node.failed { 0 } else { self.detector.leader_since_us };
            let silent = self.silence_us(node_id, since_us) > self.node_timeout_us;
            if silent != node.failed {
                return self.propose(0, &TopologyChange::SetFailed(node_id.clone(), silent));
            }
        }
        if let Some(change) = topology.next_placement_change(self.rng.next_u64() | 1) {
            return self.propose(0, &change);
        }
        let tenure_us = self.now_us.saturating_sub(self.detector.leader_since_us);
        if !topology.nodes.keys().any(|node_id| self.has_broken_link(node_id)) {
            if tenure_us > self.node_timeout_us {
                self.detector.transfer_backoff_us = 0;
            }
        } else if tenure_us >= self.detector.transfer_backoff_us {
            self.detector.transfer_backoff_us = (2 * tenure_us).min(2 * self.node_timeout_us);
            self.transfer_meta_leadership(&topology);
        }
    }

    /// Returns the time since the last direct message from a node, or since `since_us` if that is later.
    fn direct_silence_us(&self, node_id: &str, since_us: u64) -> u64 {
        let seen_us = self.detector.last_seen_us.get(node_id).copied().unwrap_or(0);
        self.now_us.saturating_sub(seen_us.max(since_us))
    }

    /// Like `direct_silence_us`, but a relayed probe also counts as contact.
    fn silence_us(&self, node_id: &str, since_us: u64) -> u64 {
        let seen_us = self.detector.last_relayed_us.get(node_id).copied().unwrap_or(0);
        self.direct_silence_us(node_id, since_us.max(seen_us))
    }

    /// Returns true if a node is alive according to relayed probes, but has no direct contact with this node.
    fn has_broken_link(&self, node_id: &str) -> bool {
        let since_us = self.detector.leader_since_us;
        let is_alive = self.silence_us(node_id, since_us) < 2 * PROBE_INTERVAL_US;
        *node_id != *self.node_id
            && self.direct_silence_us(node_id, since_us) > 2 * PROBE_INTERVAL_US
            && is_alive
    }

    /// Transfers metadata leadership to a reachable voter. The choice is random, because several links may be
    /// broken.
    fn transfer_meta_leadership(&mut self, topology: &Topology) {
        let voters = &self.meta.group.conf_state().voters;
        let is_reachable = |(node_id, _): &(&NodeId, u64)| {
            **node_id != self.node_id && self.direct_silence_us(node_id, 0) < PROBE_INTERVAL_US
        };
        let nodes = topology.nodes.iter().map(|(node_id, node)| (node_id, node.meta_member_id));
        let candidates: Vec<u64> = nodes
            .filter(is_reachable)
            .map(|(_, member)| member)
            .filter(|member| voters.contains(member))
            .collect();
        if !candidates.is_empty() {
            let to = candidates[self.rng.below(candidates.len() as u64) as usize];
            self.meta.group.transfer_leadership(to, &mut GroupReady::default());
        }
    }
}
