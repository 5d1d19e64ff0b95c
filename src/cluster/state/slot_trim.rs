//! Slots that have migrated to another shard and whose remaining keys must be deleted here.

use aikv_cluster::ids::ShardId;
use aikv_cluster::topology::Topology;

/// The slots whose keys must be deleted ("trimmed"). The local topology may be stale, so the node first
/// proposes a no-op as a read barrier. The node deletes keys only after that no-op has been applied.
#[derive(Default)]
pub(super) struct SlotTrim {
    slots: Vec<u16>,
}

impl SlotTrim {
    pub(crate) fn slots(&self) -> &[u16] {
        &self.slots
    }

    pub(super) fn set_slots(&mut self, slots: Vec<u16>) {
        self.slots = slots;
    }

    pub(super) fn take_slots(&mut self) -> Vec<u16> {
        std::mem::take(&mut self.slots)
    }

    /// Updates the slots for a topology change that leaves this node in the same shard.
    pub(crate) fn on_topology_change(
        &mut self,
        old: &Topology,
        new: &Topology,
        shard_id: ShardId,
        lost_slots: &[u16],
    ) {
        let is_migrated = |slot: &u16| new.can_trim_slot(*slot, shard_id);
        self.slots.extend(lost_slots.iter().copied().filter(is_migrated));
        // Also trim the keys received by an import that has been aborted.
        let needs_trim = |slot: &u16| is_migrated(slot) && !new.is_migrating_to(*slot, shard_id);
        let old_imports = old.active_migrations().filter(|migration| migration.target.shard_id == shard_id);
        self.slots.extend(old_imports.flat_map(|migration| migration.iter_slots()).filter(needs_trim));
        self.slots.retain(needs_trim);
        self.slots.sort_unstable();
        self.slots.dedup();
    }
}
