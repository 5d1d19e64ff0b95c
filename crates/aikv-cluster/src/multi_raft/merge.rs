//! Coordinates the switch to another cluster during a merge, so that no healthy node is left behind.

use super::MultiRaft;
use crate::ids::{LogIndex, MemberId};

/// Delay before switching clusters in a merge, so that all nodes learn that the decision is committed.
const MERGE_DELAY_US: u64 = 500_000;

/// Progress of merging this cluster into another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeState {
    Idle,
    /// The merge is committed, but all nodes must learn of it first: the two clusters use different secrets,
    /// so a node that misses it would be left behind. The leader waits until every healthy node has the log
    /// up to `index`, and the followers wait until the leader has left.
    Waiting {
        switch_at_us: u64,
        leader: Option<MemberId>,
        index: LogIndex,
        /// The leader stops waiting for other nodes at this time, because a node with a full disk may never
        /// catch up.
        deadline_us: u64,
    },
    /// The main thread was notified, and this node accepts the other cluster's metadata group.
    Switching,
}

impl MultiRaft {
    /// Starts waiting for the other nodes if the topology has just committed this cluster to a merge.
    pub(super) fn maybe_begin_merge_wait(&mut self) {
        let meta = self.groups.meta();
        if meta.topology().merging_into.is_some() && self.merge_state == MergeState::Idle {
            self.merge_state = MergeState::Waiting {
                switch_at_us: self.now_us + MERGE_DELAY_US,
                leader: meta.group.live_leader_id(),
                index: meta.applied_index(),
                deadline_us: self.now_us + 2 * self.detector.node_timeout_us(),
            };
        }
    }

    /// Returns true if this node should switch to the other cluster now. The leader switches once all healthy
    /// nodes have the merge entry, and followers switch once the leader has left.
    pub(super) fn should_switch_cluster(&mut self) -> bool {
        let MergeState::Waiting { switch_at_us, leader, index, deadline_us } = &mut self.merge_state else {
            return false;
        };
        let group = &self.groups.meta().group;
        let same_leader = leader.is_some() && group.live_leader_id() == *leader;
        if same_leader && !group.is_leader() {
            return false;
        }
        let mut healthy = self.groups.meta().topology().nodes.values().filter(|node| !node.failed);
        let may_wait = same_leader && self.now_us < *deadline_us;
        if may_wait && !healthy.all(|node| group.has_replicated(node.meta_member_id, *index)) {
            *switch_at_us = self.now_us + MERGE_DELAY_US;
        }
        self.now_us >= *switch_at_us
    }
}
