//! Best-first traversal of one level of the graph, which both linking and searching use.

use crate::code::{Code, Codes};
use crate::graph::Graph;
use crate::{Neighbor, NodeId};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The nearest of the nodes that were offered.
pub(crate) struct Nearest {
    heap: BinaryHeap<Neighbor>,
    limit: usize,
}

impl Nearest {
    pub(crate) fn new(limit: usize) -> Nearest {
        Nearest { heap: BinaryHeap::with_capacity(limit.min(256)), limit }
    }

    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.heap.len() >= self.limit
    }

    /// Returns the distance beyond which an offer has no effect.
    #[inline]
    pub(crate) fn threshold(&self) -> f32 {
        match self.heap.peek() {
            Some(farthest) if self.is_full() => farthest.distance,
            _ => f32::INFINITY,
        }
    }

    #[inline]
    pub(crate) fn offer(&mut self, neighbor: Neighbor) {
        if !self.is_full() {
            self.heap.push(neighbor);
        } else if let Some(mut farthest) = self.heap.peek_mut()
            && neighbor < *farthest
        {
            *farthest = neighbor;
        }
    }

    /// Removes all nodes and returns them, nearest first.
    pub(crate) fn take_sorted(&mut self) -> Vec<Neighbor> {
        let mut neighbors = std::mem::take(&mut self.heap).into_vec();
        neighbors.sort_unstable();
        neighbors
    }
}

/// The state of a traversal. The graph may change between calls.
pub(crate) struct Traversal {
    level: usize,
    /// A bitmap of the nodes whose distance is known.
    seen: Vec<u64>,
    frontier: BinaryHeap<Reverse<Neighbor>>,
    /// Scratch space for the unseen neighbors of one node.
    batch: Vec<NodeId>,
}

impl Traversal {
    pub(crate) fn new(codes: &Codes, level: usize) -> Traversal {
        let seen = vec![0; codes.rows().div_ceil(64)];
        Traversal { level, seen, frontier: BinaryHeap::with_capacity(256), batch: Vec::with_capacity(32) }
    }

    /// Marks a node as seen, and returns true if it was unseen. Newer nodes count as seen.
    #[inline]
    pub(crate) fn mark(&mut self, id: NodeId) -> bool {
        let Some(word) = self.seen.get_mut(id.index() / 64) else { return false };
        let bit = 1 << (id.index() % 64);
        let is_unseen = *word & bit == 0;
        *word |= bit;
        is_unseen
    }

    pub(crate) fn start_at(&mut self, start: Neighbor) {
        if self.mark(start.id) {
            self.frontier.push(Reverse(start));
        }
    }

    /// Removes the nearest node of the frontier if it is closer than `threshold`. Ties end the traversal,
    /// which would otherwise visit every copy of a repeated vector.
    #[inline]
    pub(crate) fn next_within(&mut self, threshold: f32) -> Option<Neighbor> {
        let Reverse(nearest) = self.frontier.pop()?;
        (nearest.distance < threshold || threshold == f32::INFINITY).then_some(nearest)
    }

    /// Adds the unseen neighbors of a node to the frontier, unless they are beyond `threshold`. Returns the
    /// number of distances computed.
    pub(crate) fn expand(
        &mut self,
        graph: &Graph,
        codes: &Codes,
        query: Code<'_>,
        id: NodeId,
        threshold: f32,
    ) -> usize {
        self.batch.clear();
        for &link in graph.links(id, self.level) {
            if self.mark(link) {
                codes.prefetch(link);
                self.batch.push(link);
            }
        }
        for &link in &self.batch {
            let neighbor = codes.neighbor(query, link);
            if neighbor.distance <= threshold {
                self.frontier.push(Reverse(neighbor));
            }
        }
        self.batch.len()
    }
}
