//! Failure detection, performed by the metadata leader.
//!
//! The leader normally receives Raft responses from every node. A node that has no contact with the leader
//! sends a probe to all other nodes, which relay the probe to the leader. A single broken link therefore does
//! not cause a node to be marked as failed. The probes also let the cluster find a node that has restarted at
//! a new address.
//!
//! The leader transfers leadership if it cannot reach a node that others can reach, or if its own disk is
//! stalled. A node with a stalled disk stops sending Raft responses and is marked as failed. The exception is
//! a node that is still the primary of its shard, because a primary keeps sending probes.

use super::{MultiRaft, MultiRaftReady};
use crate::ids::{MemberId, NodeId};
use crate::message::ClusterMessage;
use crate::raft_group::GroupReady;
use crate::timing::Timing;
use crate::topology::{Topology, TopologyChange};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Interval between leader probes. Must be shorter than any node timeout.
const PROBE_INTERVAL_US: u64 = 500_000;

/// A link counts as broken after this time without a message. Also the minimum node timeout.
const SILENCE_TIMEOUT_US: u64 = 2 * PROBE_INTERVAL_US;

/// Records when each node was last known to be alive.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    /// Time without contact after which a node is marked as failed (`cluster-node-timeout`).
    node_timeout_us: u64,
    /// [`SILENCE_TIMEOUT_US`] for the timing in effect.
    silence_timeout_us: u64,
    /// When this node last received a message from each node.
    last_seen_us: BTreeMap<NodeId, u64>,
    /// When this node, as metadata leader, last received a relayed probe from each node.
    last_relayed_us: BTreeMap<NodeId, u64>,
    /// When this node last sent a probe.
    last_probe_us: u64,
    /// When this node became the metadata leader. Silence before that time does not indicate a failure,
    /// because this node was a follower, and followers do not exchange messages.
    leader_since_us: u64,
    /// Minimum time that this node must have been the leader before it transfers leadership because of a
    /// broken link. The time grows with each attempt. Otherwise leadership would move constantly if no node
    /// can reach all the others.
    transfer_backoff_us: u64,
}

impl FailureDetector {
    pub(crate) fn new(node_timeout_us: u64, now_us: u64) -> FailureDetector {
        FailureDetector {
            node_timeout_us,
            silence_timeout_us: SILENCE_TIMEOUT_US,
            last_seen_us: BTreeMap::new(),
            last_relayed_us: BTreeMap::new(),
            last_probe_us: now_us,
            leader_since_us: now_us,
            transfer_backoff_us: 0,
        }
    }

    pub(crate) fn node_timeout_us(&self) -> u64 {
        self.node_timeout_us
    }

    pub(crate) fn set_node_timeout(&mut self, node_timeout_us: u64) {
        self.node_timeout_us = node_timeout_us;
    }

    pub(crate) fn set_timing(&mut self, timing: Timing) {
        self.silence_timeout_us = timing.scale(SILENCE_TIMEOUT_US);
    }

    /// Records a direct message from a node.
    pub(crate) fn record_message(&mut self, from: &NodeId, now_us: u64) {
        self.last_seen_us.insert(from.clone(), now_us);
    }

    /// Advances the last-seen times by `pause_us`. A pause of this thread must not count toward the timeouts
    /// of other nodes.
    pub(crate) fn skip_pause(&mut self, pause_us: u64) {
        for seen_us in self.last_seen_us.values_mut() {
            *seen_us += pause_us;
        }
    }

    /// Records that this node became the metadata leader.
    pub(crate) fn on_meta_elected(&mut self, now_us: u64) {
        self.leader_since_us = now_us;
    }

    /// Returns the time of the last direct message from any node that satisfies `is_included`.
    pub(crate) fn last_contact_us(&self, is_included: impl Fn(&NodeId) -> bool) -> Option<u64> {
        self.last_seen_us
            .iter()
            .filter(|(node_id, _)| is_included(node_id))
            .map(|(_, seen_us)| *seen_us)
            .max()
    }

    /// Returns the time that has passed since a node's last direct message or since `since_us`, whichever is
    /// later.
    fn direct_silence_us(&self, node_id: &NodeId, since_us: u64, now_us: u64) -> u64 {
        let seen_us = self.last_seen_us.get(node_id).copied().unwrap_or(0);
        now_us.saturating_sub(seen_us.max(since_us))
    }

    /// Like `direct_silence_us`, but a relayed probe also counts as contact.
    fn silence_us(&self, node_id: &NodeId, since_us: u64, now_us: u64) -> u64 {
        let seen_us = self.last_relayed_us.get(node_id).copied().unwrap_or(0);
        self.direct_silence_us(node_id, since_us.max(seen_us), now_us)
    }

    /// Returns true if a node should have the `fail` flag. `is_failed` is the current value of the flag.
    fn has_timed_out(&self, node_id: &NodeId, is_failed: bool, now_us: u64) -> bool {
        // A failed node stays failed until it is actually seen, even if the leader has changed.
        let since_us = if is_failed { 0 } else { self.leader_since_us };
        self.silence_us(node_id, since_us, now_us) > self.node_timeout_us.max(self.silence_timeout_us)
    }

    /// Returns true if a node is alive according to relayed probes, but has no direct contact with this node.
    fn has_broken_link(&self, node_id: &NodeId, now_us: u64) -> bool {
        let is_alive = self.silence_us(node_id, self.leader_since_us, now_us) < self.silence_timeout_us;
        is_alive && self.direct_silence_us(node_id, self.leader_since_us, now_us) > self.silence_timeout_us
    }

    /// Returns true if this leader should now transfer leadership because of a broken link to one of the
    /// `others`, and updates the backoff.
    fn check_links<'a>(&mut self, mut others: impl Iterator<Item = &'a NodeId>, now_us: u64) -> bool {
        let tenure_us = now_us.saturating_sub(self.leader_since_us);
        if !others.any(|node_id| self.has_broken_link(node_id, now_us)) {
            if tenure_us > self.node_timeout_us {
                self.transfer_backoff_us = 0;
            }
            return false;
        }
        let is_due = tenure_us >= self.transfer_backoff_us;
        if is_due {
            self.transfer_backoff_us = (2 * tenure_us).min(2 * self.node_timeout_us);
        }
        is_due
    }
}

impl MultiRaft {
    /// Sends a probe to all nodes if no metadata leader is reachable. The probe carries the oldest pending
    /// proposal.
    ///
    /// A node that leads its shard sends probes even while the metadata leader is reachable, but then only to
    /// that leader. If the shard leader's disk stalls, its node stops responding in the metadata group but
    /// still serves clients. Only the probes then keep the node from being marked as failed.
    pub(super) fn send_leader_probe(&mut self, ready: &mut MultiRaftReady) {
        let is_early = self.now_us < self.detector.last_probe_us + PROBE_INTERVAL_US;
        let has_leader = self.groups.meta().group.has_leader();
        if is_early || self.is_forgotten || (has_leader && !self.groups.data().is_leader()) {
            return;
        }
        self.detector.last_probe_us = self.now_us;
        let proposal = self.proposals.oldest_entry().unwrap_or_default().to_owned();
        let probe = ClusterMessage::LeaderProbe { node_id: self.node_id.clone(), proposal };
        let leader = self.groups.meta().leader_node();
        let is_recipient =
            |node_id: &&NodeId| **node_id != self.node_id && (!has_leader || leader == Some(*node_id));
        let others = self.groups.meta().topology().nodes.keys().filter(is_recipient);
        ready.messages.extend(others.map(|node_id| (node_id.clone(), probe.clone())));
    }

    /// Handles a probe that originated at `node_id`. The metadata leader records the probe. Any other node
    /// relays the probe to the leader, but only if the probe came directly from `node_id`.
    pub(super) fn on_leader_probe(
        &mut self,
        from: &NodeId,
        node_id: NodeId,
        proposal: String,
        ready: &mut MultiRaftReady,
    ) {
        if !self.groups.meta().topology().nodes.contains_key(&node_id) {
            return;
        }
        if self.groups.meta().group.is_leader() {
            if !proposal.is_empty() {
                // If the proposal is dropped, its sender retries.
                let _proposed = self.groups.meta_mut().group.propose(proposal.as_bytes());
            }
            if node_id != *from {
                self.detector.last_relayed_us.insert(node_id, self.now_us);
            }
        } else if node_id == *from
            && let Some(leader) = self.groups.meta().leader_node()
        {
            ready.messages.push((leader.clone(), ClusterMessage::LeaderProbe { node_id, proposal }));
        }
    }

    /// Runs the metadata leader's periodic checks: `fail` flags, witness placement and broken links. Proposes
    /// at most one change at a time.
    pub(super) fn meta_leader_cron(&mut self) {
        let topology = Arc::clone(self.groups.meta().topology());
        if self.groups.meta().group.is_leader() && self.groups.meta().group.is_disk_stalled() {
            // With a stalled disk, this leader cannot apply the changes that the group commits.
            return self.transfer_meta_leadership(&topology);
        }
        if !self.groups.meta().group.is_serving() || self.proposals.has_background_proposal() {
            return;
        }
        for (node_id, node) in &topology.nodes {
            // The leader always clears its own `fail` flag. A node can become the leader while it still has
            // that flag, for example through a takeover.
            let failed =
                *node_id != self.node_id && self.detector.has_timed_out(node_id, node.failed, self.now_us);
            if failed != node.failed {
                return self.propose(None, &TopologyChange::SetFailed { node_id: node_id.clone(), failed });
            }
        }
        let is_placed = self.placed_topology.as_ref().is_some_and(|placed| Arc::ptr_eq(placed, &topology));
        let witness_id = MemberId::random(&mut self.rng);
        if !is_placed && let Some(change) = topology.next_placement_change(witness_id) {
            return self.propose(None, &change);
        }
        self.placed_topology = Some(Arc::clone(&topology));
        let others = topology.nodes.keys().filter(|node_id| **node_id != self.node_id);
        if self.detector.check_links(others, self.now_us) {
            self.transfer_meta_leadership(&topology);
        }
    }

    /// Transfers metadata leadership to a reachable voter. The choice is random, because a fixed choice could
    /// keep picking a voter that has a broken link too.
    fn transfer_meta_leadership(&mut self, topology: &Topology) {
        let voters = &self.groups.meta().group.conf_state().voters;
        let is_reachable = |(node_id, _): &(&NodeId, MemberId)| {
            **node_id != self.node_id
                && self.detector.direct_silence_us(node_id, 0, self.now_us)
                    < self.detector.silence_timeout_us / 2
        };
        let nodes = topology.nodes.iter().map(|(node_id, node)| (node_id, node.meta_member_id));
        let candidates: Vec<MemberId> = nodes
            .filter(is_reachable)
            .map(|(_, member)| member)
            .filter(|member| voters.contains(&member.0))
            .collect();
        if !candidates.is_empty() {
            let to = candidates[self.rng.below(candidates.len() as u64) as usize];
            self.groups.meta_mut().group.transfer_leadership(to, &mut GroupReady::default());
        }
    }
}
