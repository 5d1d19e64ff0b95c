//! Slots that have migrated to another shard and whose remaining keys must be deleted here.

use aikv_cluster::ids::{ProposalId, ShardId};
use aikv_cluster::topology::Topology;

/// The slots whose keys must be deleted ("trimmed"). The local topology may be stale, so the node first
/// proposes a no-op as a read barrier. The node deletes keys only after that no-op has been applied.
#[derive(Default)]
pub(super) struct SlotTrim {
    slots: Vec<u16>,
    /// Proposal ID of the barrier in flight.
    barrier_id: Option<ProposalId>,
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

    /// Returns true if there are slots to trim and no barrier is in flight.
    pub(super) fn needs_barrier(&self) -> bool {
        !self.slots.is_empty() && self.barrier_id.is_none()
    }

    pub(super) fn begin_barrier(&mut self, proposal_id: ProposalId) {
        assert!(self.needs_barrier(), "there are slots to trim, and no other barrier is in flight");
        self.barrier_id = Some(proposal_id);
    }

    /// If `proposal_id` identifies the barrier in flight, ends the barrier and returns true.
    pub(super) fn end_barrier(&mut self, proposal_id: ProposalId) -> bool {
        self.barrier_id.take_if(|id| *id == proposal_id).is_some()
    }
}
