//! Releases a forgotten node from its shards. Such a node receives no newer topology, and may even have
//! missed its own removal, so its topology cannot tell it what has become of those shards.

use super::{MultiRaft, MultiRaftReady};
use crate::ids::{GroupId, NodeId};
use crate::message::ClusterMessage;

impl MultiRaft {
    /// Returns true if this node still votes in a group that has other members.
    pub(super) fn has_shared_vote(&self) -> bool {
        self.groups.current().any(|(group_id, group)| {
            let is_removed = if group_id.is_meta() {
                self.is_forgotten
            } else {
                self.removed_data_member == Some(group.id()) || self.dissolved_groups.contains(&group_id)
            };
            !is_removed && group.votes_for_others()
        })
    }

    /// Transfers the leadership of the shard to a node that knows the shard's desired membership.
    pub(super) fn hand_over_if_forgotten(&mut self, ready: &mut MultiRaftReady) {
        if self.is_forgotten
            && self.is_shard_leader()
            && let Some(successor) = self.groups.data().best_successor()
        {
            self.with_data_group(ready, |group, out| group.transfer_leadership(successor, out));
        }
    }

    /// Responds to a forgotten node's message for a shard that has no leader left to send a removal notice.
    /// A topology that has the node's removal is newer than the creation of each of the node's shards.
    pub(super) fn report_dissolved_shard(
        &self,
        from: &NodeId,
        group_id: GroupId,
        ready: &mut MultiRaftReady,
    ) {
        let topology = self.topology();
        if group_id.shard_id().is_some_and(|id| !topology.shards.contains_key(&id))
            && topology.forgotten.contains(from)
        {
            ready.messages.push((from.clone(), ClusterMessage::ShardDissolved(group_id)));
        }
    }

    /// Releases this node's vote in the group. The member's files stay, because they may be the last copy.
    pub(super) fn on_shard_dissolved(&mut self, group_id: GroupId) {
        if self.groups.current().any(|(id, _)| id == group_id) {
            self.dissolved_groups.insert(group_id);
        }
    }
}
