//! The links on level 1 and above. Only about one in M nodes reaches those levels, where M is
//! `GraphOptions::m`. The links are stored in shared rows instead of one allocation per node, which makes it
//! cheap to clone a graph for a snapshot.

use crate::NodeId;
use crate::rows::SharedRows;
use hashbrown::HashMap;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    id: NodeId,
    level: u32,
}

impl Key {
    fn new(id: NodeId, level: usize) -> Key {
        Key { id, level: level as u32 }
    }
}

/// Locates the links that one node has on one level.
#[derive(Clone, Copy)]
struct Slot {
    row: NodeId,
    degree: u16,
}

#[derive(Clone)]
pub(super) struct UpperLevels {
    slots: HashMap<Key, Slot>,
    links: SharedRows<NodeId>,
    /// The key of each row of `links`.
    keys: Vec<Key>,
}

impl UpperLevels {
    pub(super) fn new(m: usize) -> UpperLevels {
        UpperLevels { slots: HashMap::new(), links: SharedRows::new(m), keys: Vec::new() }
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
        self.slots.insert(Key::new(id, level), Slot { row: self.links.push(), degree: 0 });
        self.keys.push(Key::new(id, level));
    }

    pub(super) fn remove(&mut self, id: NodeId, level: usize) {
        let Some(Slot { row, .. }) = self.slots.remove(&Key::new(id, level)) else { return };
        self.links.swap_remove(row);
        self.keys.swap_remove(row.index());
        if let Some(moved) = self.keys.get(row.index()).and_then(|key| self.slots.get_mut(key)) {
            moved.row = row;
        }
        if self.keys.len() < self.keys.capacity() / 4 {
            self.keys.shrink_to_fit();
            self.slots.shrink_to_fit();
        }
    }

    /// Moves the links of node `from` to node `to`, which must not be on this level.
    pub(super) fn rename(&mut self, from: NodeId, to: NodeId, level: usize) {
        let Some(slot) = self.slots.remove(&Key::new(from, level)) else { return };
        self.slots.insert(Key::new(to, level), slot);
        self.keys[slot.row.index()].id = to;
    }

    pub(super) fn memory_bytes(&self) -> usize {
        // Assume that the hash table is half full. Its real capacity is not reproducible, because it depends
        // on the table's random seed.
        let slot_bytes = 2 * (size_of::<Key>() + size_of::<Slot>());
        self.keys.len() * (slot_bytes + size_of::<Key>()) + self.links.memory_bytes()
    }
}
