//! The HNSW graph (Malkov and Yashunin, 2016). This file stores the links, and [`linking`] chooses them.
//!
//! Unlike in the paper, every link exists in both directions. The RDB format of vector sets requires that,
//! and it lets a removal find every node that needs repair.

mod linking;

use crate::rows::Rows;
use crate::{NodeId, mix};
use hashbrown::HashMap;
use std::collections::BTreeSet;

/// The highest level, as in Redis.
pub(crate) const MAX_LEVEL: usize = 16;
const MIN_M: usize = 2;
/// Rows of links have a fixed size, so a larger M would waste memory. It would not improve recall either.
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

#[derive(Clone)]
pub(crate) struct Graph {
    m: usize,
    nodes: Rows<Node>,
    base_links: Rows<NodeId>,
    /// The links on level 1 and above, for the one in M nodes that reaches those levels.
    upper_links: HashMap<NodeId, Box<[Vec<NodeId>]>>,
    /// The keys of `upper_links`, ordered by their number of levels.
    upper_nodes: BTreeSet<(u8, NodeId)>,
}

impl Graph {
    pub(crate) fn new(m: usize) -> Graph {
        let m = m.clamp(MIN_M, MAX_M);
        Graph {
            m,
            nodes: Rows::new(1),
            base_links: Rows::new(2 * m),
            upper_links: HashMap::new(),
            upper_nodes: BTreeSet::new(),
        }
    }

    /// Appends a row for a node that is not in the graph yet.
    pub(crate) fn push(&mut self) {
        self.nodes.push();
        self.base_links.push();
    }

    #[inline]
    fn node(&self, id: NodeId) -> Node {
        if id.index() < self.nodes.len() { self.nodes.row(id)[0] } else { Node::default() }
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
            return self
                .upper_links
                .get(&id)
                .and_then(|levels| levels.get(level - 1))
                .map_or(&[], |links| links);
        }
        match usize::from(self.node(id).degree) {
            0 => &[],
            degree => &self.base_links.row(id)[..degree],
        }
    }

    /// Returns the node at which searches start. The choice does not depend on the order of earlier
    /// operations, so a loaded graph behaves like the one that was saved.
    pub(crate) fn entry(&self) -> Option<NodeId> {
        let highest = self.upper_nodes.last().map(|(_, id)| *id);
        highest.or_else(|| (0..self.nodes.len() as u32).map(NodeId).find(|id| self.levels(*id) > 0))
    }

    /// Derives a number of levels from a seed. Each further level has a probability of 1/M.
    fn levels_for(&self, seed: u64) -> usize {
        let is_promoted = |level: &u64| mix(mix(seed) ^ level).is_multiple_of(self.m as u64);
        1 + (0..MAX_LEVEL as u64).take_while(is_promoted).count()
    }

    /// Adds a node without links.
    pub(crate) fn add_node(&mut self, id: NodeId, levels: usize) {
        self.nodes.row_mut(id)[0] = Node { levels: levels as u8, degree: 0 };
        if levels > 1 {
            self.upper_links.insert(id, vec![Vec::new(); levels - 1].into());
            self.upper_nodes.insert((levels as u8, id));
        }
    }

    /// Removes a node, but not the links that point to it.
    fn remove_node(&mut self, id: NodeId) {
        let node = std::mem::take(&mut self.nodes.row_mut(id)[0]);
        if node.levels > 1 {
            self.upper_links.remove(&id);
            self.upper_nodes.remove(&(node.levels, id));
            if self.upper_links.len() < self.upper_links.capacity() / 4 {
                self.upper_links.shrink_to_fit();
            }
        }
    }

    fn upper_links_mut(&mut self, id: NodeId, level: usize) -> &mut Vec<NodeId> {
        &mut self.upper_links.get_mut(&id).expect("the node is on this level")[level - 1]
    }

    fn links_mut(&mut self, id: NodeId, level: usize) -> &mut [NodeId] {
        if level > 0 {
            return self.upper_links_mut(id, level);
        }
        let degree = usize::from(self.node(id).degree);
        &mut self.base_links.row_mut(id)[..degree]
    }

    pub(crate) fn has_room(&self, id: NodeId, level: usize) -> bool {
        self.links(id, level).len() < self.capacity(level)
    }

    /// Adds one direction of a link. `from` must have room.
    pub(crate) fn push_link(&mut self, from: NodeId, to: NodeId, level: usize) {
        if level > 0 {
            return self.upper_links_mut(from, level).push(to);
        }
        let degree = &mut self.nodes.row_mut(from)[0].degree;
        self.base_links.row_mut(from)[usize::from(*degree)] = to;
        *degree += 1;
    }

    /// Removes one direction of a link, which must exist.
    pub(crate) fn remove_link(&mut self, from: NodeId, to: NodeId, level: usize) {
        let links = self.links_mut(from, level);
        let position = links.iter().position(|link| *link == to).expect("links are symmetric");
        links[position] = links[links.len() - 1];
        if level > 0 {
            self.upper_links_mut(from, level).pop();
        } else {
            self.nodes.row_mut(from)[0].degree -= 1;
        }
    }

    fn connect(&mut self, a: NodeId, b: NodeId, level: usize) {
        self.push_link(a, b, level);
        self.push_link(b, a, level);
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
                let links = self.links_mut(neighbor, level);
                links.iter_mut().filter(|link| **link == last).for_each(|link| *link = hole);
            }
        }
        if let Some(links) = self.upper_links.remove(&last) {
            let levels = self.node(last).levels;
            self.upper_links.insert(hole, links);
            self.upper_nodes.remove(&(levels, last));
            self.upper_nodes.insert((levels, hole));
        }
        self.nodes.swap_remove(hole);
        self.base_links.swap_remove(hole);
    }

    /// Returns the memory used, with an estimate for the upper levels.
    pub(crate) fn memory_bytes(&self) -> usize {
        const UPPER_NODE_OVERHEAD_BYTES: usize = 88;
        let upper_node_bytes = UPPER_NODE_OVERHEAD_BYTES + self.m * size_of::<NodeId>();
        self.nodes.memory_bytes() + self.base_links.memory_bytes() + self.upper_links.len() * upper_node_bytes
    }
}
