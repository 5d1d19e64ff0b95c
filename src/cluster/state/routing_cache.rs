//! The state that request routing reads for every command.

use aikv_cluster::ids::ShardId;
use aikv_cluster::topology::Topology;
use aikv_sys::util::hash_slot::SLOTS;
use std::num::NonZeroU32;

/// Per-slot facts derived from the topology, and the slot of the current request.
pub struct RoutingCache {
    /// Argument index of the next request's first key, if the slot of that key is known.
    first_key_index: Option<NonZeroU32>,
    first_key_slot: u16,
    /// Hash slot of the keys of the last routed request. A script started by that request is bound to this
    /// slot.
    script_slot: Option<u16>,
    /// Indexed by hash slot: true if this shard owns the slot and the slot is not `MIGRATING`. A primary
    /// serves such slots without further checks.
    stable_slots: Box<[bool]>,
    has_full_coverage: bool,
}

impl RoutingCache {
    pub(super) fn new() -> RoutingCache {
        RoutingCache {
            first_key_index: None,
            first_key_slot: 0,
            script_slot: None,
            stable_slots: vec![false; usize::from(SLOTS)].into_boxed_slice(),
            has_full_coverage: false,
        }
    }

    /// Recomputes everything that derives from the topology.
    pub(super) fn rebuild(&mut self, topology: &Topology, shard_id: Option<ShardId>) {
        self.stable_slots =
            topology.slot_owners.iter().map(|owner| owner.is_some() && *owner == shard_id).collect();
        for slot in topology.migrating.keys() {
            self.stable_slots[usize::from(*slot)] = false;
        }
        self.has_full_coverage =
            topology.failed_slot_count() == 0 && topology.slot_owners.iter().all(Option::is_some);
    }

    /// Caches the slot of the next request's first key, so that routing does not hash the key again. `index`
    /// is the key's argument index, or 0 if no key was hashed.
    #[inline]
    pub(crate) fn set_first_key(&mut self, index: u32, slot: u16) {
        self.first_key_index = NonZeroU32::new(index);
        self.first_key_slot = slot;
    }

    /// Returns the argument index and the slot of the request's first key, if they are cached.
    #[inline]
    pub(crate) fn first_key(&self) -> Option<(usize, u16)> {
        self.first_key_index.map(|index| (index.get() as usize, self.first_key_slot))
    }

    #[inline]
    pub(crate) fn set_script_slot(&mut self, slot: Option<u16>) {
        self.script_slot = slot;
    }

    #[inline]
    pub(crate) fn script_slot(&self) -> Option<u16> {
        self.script_slot
    }

    /// Returns true if this shard owns `slot` and the slot is not `MIGRATING`.
    #[inline]
    pub(crate) fn is_slot_stable(&self, slot: u16) -> bool {
        self.stable_slots[usize::from(slot)]
    }

    /// Returns true if every slot is assigned to a shard whose primary has not failed.
    #[inline]
    pub(crate) fn has_full_coverage(&self) -> bool {
        self.has_full_coverage
    }
}
