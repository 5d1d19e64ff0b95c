//! CPU time and network bytes per hash slot, collected while `cluster-slot-stats-enabled` is on.

use aikv_sys::util::hash_slot::SLOTS;

/// The resources used by the commands on one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotUsage {
    /// Execution time.
    pub ns: u64,
    /// `network-bytes-in` of CLUSTER SLOT-STATS.
    pub bytes_in: u64,
    /// `network-bytes-out` of CLUSTER SLOT-STATS.
    pub bytes_out: u64,
}

/// Usage of all slots. Allocates nothing until the first command is recorded.
#[derive(Debug, Default)]
pub struct SlotStats {
    slots: Vec<SlotUsage>,
}

impl SlotStats {
    /// Adds the usage of one command.
    pub fn record(&mut self, slot: u16, usage: SlotUsage) {
        if self.slots.is_empty() {
            self.slots.resize(usize::from(SLOTS), SlotUsage::default());
        }
        let total = &mut self.slots[usize::from(slot)];
        total.ns += usage.ns;
        total.bytes_in += usage.bytes_in;
        total.bytes_out += usage.bytes_out;
    }

    /// Returns the usage of a slot, which is zero if nothing was recorded.
    pub fn get(&self, slot: u16) -> SlotUsage {
        self.slots.get(usize::from(slot)).copied().unwrap_or_default()
    }

    /// Resets a slot that has moved to another node.
    pub fn reset_slot(&mut self, slot: u16) {
        if let Some(total) = self.slots.get_mut(usize::from(slot)) {
            *total = SlotUsage::default();
        }
    }
}
