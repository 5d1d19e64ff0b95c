//! State of replica migration. The policy is in `cluster::replica_migration`.

use aikv_cluster::ids::ShardId;
use aikv_sys::clock::MonoMs;

/// State that determines whether this node moves to another shard.
#[derive(Default)]
pub struct ReplicaMigrationState {
    /// The shard that received this shard's last slot.
    last_slot_target: Option<ShardId>,
    /// When this node was first selected to replicate an orphaned primary.
    selected_since: Option<MonoMs>,
}

impl ReplicaMigrationState {
    pub(crate) fn set_last_slot_target(&mut self, shard_id: Option<ShardId>) {
        self.last_slot_target = shard_id;
    }

    pub(crate) fn take_last_slot_target(&mut self) -> Option<ShardId> {
        self.last_slot_target.take()
    }

    /// Records that this node is selected to replicate an orphaned primary. Returns the milliseconds since it
    /// was first selected.
    pub(crate) fn select(&mut self, now: MonoMs) -> u64 {
        now.ms_since(*self.selected_since.get_or_insert(now))
    }

    pub(crate) fn deselect(&mut self) {
        self.selected_since = None;
    }
}
