//! The HNSW graph (Malkov and Yashunin, 2016). This file stores the links, and [`linking`] chooses them.
//!
//! Unlike in the paper, every link exists in both directions. The RDB format of vector sets requires this
//! symmetry. The symmetry also lets a removal find every node that links to the removed node.

mod linking;
mod upper;

use crate::rows::Rows;
use crate::{NodeId, mix};
use aikv_collections::shared::Share;
use aikv_sys::prefetch::prefetch;
use upper::UpperLevels;

/// The highest level, as in Redis.
pub(crate) const MAX_LEVEL: usize = 16;
const MIN_M: usize = 2;
/// Upper limit for `GraphOptions::m`. Each node reserves space for its maximum number of links, so a larger
/// value would waste memory. A larger value would not improve recall either.
const MAX_M: usize = 128;

/// The parameters of a graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GraphOptions {
    /// The maximum number of links per node and level. Level 0 allows twice as many.
    pub m: usize,
    /// The number of candidates from which the links of a new node are chosen.
    pub ef_construction: usize,
}

#[derive(Clone, Copy, Default)]
struct Node {
    /// The number of levels that the node is part of, which is 0 if it is not in the graph.
    levels: u8,
    /// The number of links on level 0.
    degree: u16,
}

impl Share for Node {}

#[derive(Clone)]
pub(crate) struct Graph {
    m: usize,
    nodes: Rows<Node>,
    base_links: Rows<NodeId>,
    upper_links: UpperLevels,
}

impl Share for Graph {
    fn share(&self) -> Graph {
        Graph {
            m: self.m,
            nodes: self.nodes.share(),
            base_links: self.base_links.share(),
            upper_links: self.upper_links.share(),
        }
    }
}

impl Graph {
    pub(crate) fn new(m: usize) -> Graph {
        let m = m.clamp(MIN_M, MAX_M);
        Graph { m, nodes: Rows::new(1), base_links: Rows::new(2 * m), upper_links: UpperLevels::new(m) }
    }

    /// Returns the links as they are now, without copying them.
    pub(crate) fn read_view(&self) -> Graph {
        Graph {
            m: self.m,
            nodes: self.nodes.read_view(),
            base_links: self.base_links.read_view(),
            upper_links: self.upper_links.read_view(),
        }
    }

    /// Appends a row for a node that is not in the graph yet.
    pub(crate) fn push(&mut self) {
        self.nodes.push();
        self.base_links.push();
    }

    #[inline]
    fn node(&self, id: NodeId) -> Node {
        if self.nodes.contains(id) { self.nodes.row(id)[0] } else { Node::default() }
    }

    pub(crate) fn levels(&self, id: NodeId) -> usize {
        usize::from(self.node(id).levels)
    }

    pub(crate) fn capacity(&self, level: usize) -> usize {
        if level == 0 { 2 * self.m } else { self.m }
    }

    /// Returns the links of a node on one level. A node that is not on that level has none.
    #[inline]
    pub(crate) fn links(&self, id: NodeId, level: usize) -> &[NodeId] {
        if level > 0 {
            return self.upper_links.links(id, level);
        }
        match usize::from(self.node(id).degree) {
            0 => &[],
            degree => &self.base_links.row(id)[..degree],
        }
    }

    /// Starts to load the links of a node on level 0.
    #[inline]
    pub(crate) fn prefetch_links(&self, id: NodeId) {
        if self.nodes.contains(id) {
            let links = self.base_links.row(id);
            prefetch(self.nodes.row(id).as_ptr());
            prefetch(links.as_ptr());
            prefetch(links[self.m..].as_ptr());
        }
    }

    /// Returns the nodes that are in the graph, in ascending order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> {
        (0..self.nodes.len() as u32).map(NodeId).filter(|id| self.levels(*id) > 0)
    }

    /// Returns the node at which searches start. The choice does not depend on the order of earlier
    /// operations, so a loaded graph behaves like the one that was saved.
    pub(crate) fn entry(&self) -> Option<NodeId> {
        self.upper_links.highest().or_else(|| self.ids().next())
    }

    /// Derives a number of levels from a seed. A node on one level also reaches the next level with a
    /// probability of `1 / m`.
    fn levels_for(&self, seed: u64) -> usize {
        let is_promoted = |level: &u64| mix(mix(seed) ^ level).is_multiple_of(self.m as u64);
        1 + (0..MAX_LEVEL as u64).take_while(is_promoted).count()
    }

    /// Adds a node without links.
    pub(crate) fn add_node(&mut self, id: NodeId, levels: usize) {
        self.nodes.row_mut(id)[0] = Node { levels: levels as u8, degree: 0 };
        for level in 1..levels {
            self.upper_links.add(id, level);
        }
    }

    /// Removes a node, but not the links that point to it.
    fn remove_node(&mut self, id: NodeId) {
        let node = std::mem::take(&mut self.nodes.row_mut(id)[0]);
        for level in 1..usize::from(node.levels) {
            self.upper_links.remove(id, level);
        }
    }

    /// Returns the whole row of a node and the number of links in it.
    fn row_mut(&mut self, id: NodeId, level: usize) -> (&mut [NodeId], &mut u16) {
        if level > 0 {
            return self.upper_links.row_mut(id, level);
        }
        (self.base_links.row_mut(id), &mut self.nodes.row_mut(id)[0].degree)
    }

    /// Compares all links, which is faster than a search whose end the CPU cannot predict.
    #[inline]
    pub(crate) fn has_link(&self, from: NodeId, to: NodeId, level: usize) -> bool {
        self.links(from, level).iter().fold(false, |is_found, link| is_found | (*link == to))
    }

    pub(crate) fn has_room(&self, id: NodeId, level: usize) -> bool {
        self.links(id, level).len() < self.capacity(level)
    }

    /// Adds one direction of as many links as `from` has room for.
    pub(crate) fn push_links(&mut self, from: NodeId, to: impl IntoIterator<Item = NodeId>, level: usize) {
        let (row, degree) = self.row_mut(from, level);
        for (slot, link) in row[usize::from(*degree)..].iter_mut().zip(to) {
            *slot = link;
            *degree += 1;
        }
    }

    fn position(&self, from: NodeId, to: NodeId, level: usize) -> usize {
        self.links(from, level).iter().position(|link| *link == to).expect("links are symmetric")
    }

    /// Removes one direction of a link, which must exist.
    pub(crate) fn remove_link(&mut self, from: NodeId, to: NodeId, level: usize) {
        let position = self.position(from, to, level);
        let (row, degree) = self.row_mut(from, level);
        *degree -= 1;
        row[position] = row[usize::from(*degree)];
    }

    pub(crate) fn connect(&mut self, a: NodeId, b: NodeId, level: usize) {
        debug_assert!(self.has_room(a, level) && self.has_room(b, level));
        self.push_links(a, [b], level);
        self.push_links(b, [a], level);
    }

    fn disconnect(&mut self, a: NodeId, b: NodeId, level: usize) {
        self.remove_link(a, b, level);
        self.remove_link(b, a, level);
    }

    /// Moves the last node to `hole`, which must not be in the graph, and drops the last row.
    pub(crate) fn swap_remove(&mut self, hole: NodeId) {
        let last = NodeId(self.nodes.len() as u32 - 1);
        for level in 0..self.levels(last) {
            for neighbor in self.links(last, level).to_vec() {
                let position = self.position(neighbor, last, level);
                self.row_mut(neighbor, level).0[position] = hole;
            }
        }
        for level in 1..self.levels(last) {
            self.upper_links.rename(last, hole, level);
        }
        self.nodes.swap_remove(hole);
        self.base_links.swap_remove(hole);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.nodes.memory_bytes() + self.base_links.memory_bytes() + self.upper_links.memory_bytes()
    }
}
