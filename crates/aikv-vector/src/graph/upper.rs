//! The links on level 1 and above. Only about one in M nodes reaches those levels, where M is
//! `GraphOptions::m`. The links are stored in shared rows instead of one allocation per node, which makes it
//! cheap to share a graph for a snapshot.

use crate::NodeId;
use crate::rows::Rows;
use aikv_collections::shared::{Share, SharedMap};

/// A level in the high half and a node ID in the low half, so that keys are compared in one step.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Key(u64);

impl Share for Key {}

impl Key {
    fn new(id: NodeId, level: usize) -> Key {
        Key((level as u64) << 32 | u64::from(id.get()))
    }
}

/// Locates the links that one node has on one level.
#[derive(Clone, Copy)]
struct Slot {
    row: NodeId,
    degree: u16,
}

impl Share for Slot {}

#[derive(Clone)]
pub(super) struct UpperLevels {
    slots: SharedMap<Key, Slot>,
    links: Rows<NodeId>,
    /// The key of each row of `links`.
    keys: Rows<Key>,
}

impl Share for UpperLevels {
    fn share(&self) -> UpperLevels {
        UpperLevels { slots: self.slots.share(), links: self.links.share(), keys: self.keys.share() }
    }
}

impl UpperLevels {
    pub(super) fn new(m: usize) -> UpperLevels {
        UpperLevels { slots: SharedMap::new(), links: Rows::new(m), keys: Rows::new(1) }
    }

    pub(super) fn read_view(&self) -> UpperLevels {
        UpperLevels {
            slots: self.slots.read_view(),
            links: self.links.read_view(),
            keys: self.keys.read_view(),
        }
    }

    /// Returns the node with the highest ID on the highest level.
    pub(super) fn highest(&self) -> Option<NodeId> {
        self.slots.last().map(|(key, _)| NodeId(key.0 as u32))
    }

    /// Returns no links if the node is not on this level.
    #[inline]
    pub(super) fn links(&self, id: NodeId, level: usize) -> &[NodeId] {
        let slot = self.slots.get(&Key::new(id, level));
        slot.map_or(&[], |slot| &self.links.row(slot.row)[..usize::from(slot.degree)])
    }

    /// Returns the whole row of a node and the number of links in it.
    pub(super) fn row_mut(&mut self, id: NodeId, level: usize) -> (&mut [NodeId], &mut u16) {
        let slot = self.slots.get_mut(&Key::new(id, level)).expect("the node is on this level");
        (self.links.row_mut(slot.row), &mut slot.degree)
    }

    pub(super) fn add(&mut self, id: NodeId, level: usize) {
        let row = self.links.push();
        self.slots.insert(Key::new(id, level), Slot { row, degree: 0 });
        self.keys.set(row, &[Key::new(id, level)]);
    }

    pub(super) fn remove(&mut self, id: NodeId, level: usize) {
        let Some(Slot { row, .. }) = self.slots.remove(&Key::new(id, level)) else { return };
        self.links.swap_remove(row);
        self.keys.swap_remove(row);
        if self.keys.contains(row) {
            self.slots.get_mut(&self.keys.row(row)[0]).expect("every row has a slot").row = row;
        }
    }

    /// Moves the links of node `from` to node `to`, which must not be on this level.
    pub(super) fn rename(&mut self, from: NodeId, to: NodeId, level: usize) {
        let Some(slot) = self.slots.remove(&Key::new(from, level)) else { return };
        self.slots.insert(Key::new(to, level), slot);
        self.keys.set(slot.row, &[Key::new(to, level)]);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.slots.memory_bytes() + self.keys.memory_bytes() + self.links.memory_bytes()
    }
}
