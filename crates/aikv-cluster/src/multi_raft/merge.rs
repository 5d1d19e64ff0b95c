//! Coordinates the switch to another cluster during a merge, so that no healthy node is left behind.

use super::{MERGE_DELAY_US, MergeState, MultiRaft};

impl MultiRaft {
    /// Returns true if this node should switch to the other cluster now. The leader switches once all healthy
    /// nodes have the merge entry, and followers switch once the leader has left.
    pub(super) fn should_switch_cluster(&mut self) -> bool {
        let MergeState::Waiting { switch_at_us, leader, index, deadline_us } = &mut self.merge_state else {
            return false;
        };
        let group = &self.meta.group;
        let same_leader = *leader != 0 && group.live_leader_id() == *leader;
        if same_leader && !group.is_leader() {
            return false;
        }
        let mut healthy = self.meta.topology.nodes.values().filter(|node| !node.failed);
        let may_wait = same_leader && self.now_us < *deadline_us;
        if may_wait && !healthy.all(|node| group.has_replicated(node.meta_member_id, *index)) {
            *switch_at_us = self.now_us + MERGE_DELAY_US;
        }
        self.now_us >= *switch_at_us
    }
}
