//! The mode of a cluster, and the changes that `cluster-mode ha` rules out.
//!
//! In HA mode, one shard owns all slots. Slot ownership then only identifies the shard that holds the
//! data. The nodes of that shard do not store keys by slot, so no slot can ever move.

use super::{Topology, TopologyChange, TopologyError, slots_in};
use crate::ids::SlotRange;
use aikv_sys::util::hash_slot::SLOTS;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The `cluster-mode` with which a cluster was created. It never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopologyMode {
    /// The slots are distributed over shards, and there is one database.
    #[default]
    Sharded,
    /// All nodes must have the same `databases`, because every node applies every write.
    #[serde(rename = "single")]
    Ha {
        /// The value of the `databases` option.
        databases: u32,
    },
}

impl TopologyMode {
    /// Returns true unless the mode is `ha`.
    pub fn is_sharded(&self) -> bool {
        *self == TopologyMode::Sharded
    }

    /// Returns the value of `cluster-mode`.
    pub(crate) fn name(self) -> &'static str {
        if self.is_sharded() { "sharded" } else { "ha" }
    }

    pub(crate) fn databases(self) -> u32 {
        match self {
            TopologyMode::Sharded => 1,
            TopologyMode::Ha { databases } => databases,
        }
    }
}

/// Formats the options that select this mode.
impl fmt::Display for TopologyMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopologyMode::Sharded => f.write_str("cluster-mode sharded"),
            TopologyMode::Ha { databases } => write!(f, "cluster-mode ha with databases {databases}"),
        }
    }
}

impl Topology {
    /// In HA mode, rejects a change that would take slots from the shard that owns them.
    pub(super) fn check_mode_allows(&self, change: &TopologyChange) -> Result<(), TopologyError> {
        let moves_slots = matches!(
            change,
            TopologyChange::DelSlots { .. }
                | TopologyChange::SetSlot { .. }
                | TopologyChange::StartMigrations(_)
        );
        if moves_slots && !self.mode.is_sharded() { Err(TopologyError::SingleShard) } else { Ok(()) }
    }

    /// In HA mode, rejects a slot assignment unless it is the first one and covers all slots. Any other
    /// assignment could lead to a second shard with slots.
    pub(super) fn check_mode_allows_slots(&self, ranges: &[SlotRange]) -> Result<(), TopologyError> {
        let is_only_shard = || slots_in(ranges).count() == usize::from(SLOTS) && !self.has_assigned_slots();
        if self.mode.is_sharded() || is_only_shard() { Ok(()) } else { Err(TopologyError::SingleShard) }
    }

    /// Rejects a merge of clusters with different modes, or of two HA clusters that hold data.
    pub(super) fn check_mode_allows_merge(&self, other: &Topology) -> Result<(), TopologyError> {
        if self.mode != other.mode {
            return Err(TopologyError::ModeMismatch(self.mode, other.mode));
        }
        if !self.mode.is_sharded() && self.has_assigned_slots() && other.has_assigned_slots() {
            return Err(TopologyError::DataInBothClusters);
        }
        Ok(())
    }

    fn has_assigned_slots(&self) -> bool {
        self.slot_owners.iter().any(Option::is_some)
    }
}
