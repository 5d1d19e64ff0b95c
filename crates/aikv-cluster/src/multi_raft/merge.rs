//! Sends and handles merge requests. One cluster seals its topology and requests a merge, and the other
//! cluster accepts or rejects the request. The steps are described in [`crate::topology::merge`]. Both sides
//! work from their topologies alone, so a merge continues after any restart.

use super::{MultiRaft, MultiRaftReady};
use crate::ids::{MergeId, NodeId};
use crate::message::ClusterMessage;
use crate::topology::{Topology, TopologyChange};

/// Interval at which a sealed cluster repeats its merge request.
const MERGE_RETRY_US: u64 = 250_000;

impl MultiRaft {
    /// Requests a pending merge by sending the sealed topology to the *contact node*. That node belongs to
    /// the other cluster and was chosen when the merge was arranged. Every node sends the request, because
    /// some nodes may be unable to reach the contact node. A node that has no metadata leader sends nothing.
    /// Its topology may be outdated and still show a merge that the cluster aborted long ago.
    pub(super) fn send_merge_request(&mut self, ready: &mut MultiRaftReady) {
        let meta = self.groups.meta();
        if let Some(merge) = &meta.topology().merging_into
            && meta.group.has_leader()
            && self.now_us >= self.next_merge_request_us
        {
            self.next_merge_request_us = self.now_us + MERGE_RETRY_US;
            let request = ClusterMessage::MergeRequest(Box::new(Topology::clone(meta.topology())));
            ready.messages.push((merge.contact.node_id.clone(), request));
        }
    }

    /// Handles another cluster's merge request. Proposes the merge, or replies with a rejection if this
    /// cluster has already rejected it. An accepted merge needs no reply, because the metadata leader
    /// contacts the new nodes.
    pub(super) fn on_merge_request(
        &mut self,
        from: &NodeId,
        incoming: Box<Topology>,
        ready: &mut MultiRaftReady,
    ) {
        let Some(id) = incoming.merging_into.as_ref().map(|merge| merge.id) else { return };
        let topology = self.topology();
        let is_same_merge = |change: &TopologyChange| match change {
            TopologyChange::MergeIn(other) => other.merging_into == incoming.merging_into,
            _ => false,
        };
        if topology.has_same_node(&incoming, from) {
            return;
        }
        if topology.decided_merges.contains(&id) {
            ready.messages.push((from.clone(), ClusterMessage::MergeRejected(id)));
        } else if topology.merging_into.is_none() && !self.proposals.any(is_same_merge) {
            self.propose(None, &TopologyChange::MergeIn(incoming));
        }
    }

    pub(super) fn on_merge_rejected(&mut self, id: MergeId, ready: &mut MultiRaftReady) {
        let abort = TopologyChange::AbortMerge(id);
        if let Some(merge) = self.topology().merging_into.as_ref().filter(|merge| merge.id == id)
            && !self.proposals.any(|change| *change == abort)
        {
            let contact = &merge.contact.node_id;
            ready.log_lines.push(format!("The cluster of node {contact} rejected a merge with this cluster"));
            self.propose(None, &abort);
        }
    }

    /// Sets the last-seen time of each newly joined node to the current time, so that the node gets a full
    /// `cluster-node-timeout` to respond.
    pub(super) fn watch_joined_nodes(&mut self) {
        let meta = self.groups.meta();
        let topology = meta.topology();
        if meta.group.is_serving() {
            let joined = topology.nodes.iter().filter(|(_, node)| node.joined_version == topology.version);
            for (node_id, _) in joined.filter(|(_, node)| !node.failed) {
                self.detector.record_message(node_id, self.now_us);
            }
        }
    }
}
