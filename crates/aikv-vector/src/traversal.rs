//! Best-first traversal of one level of the graph. Both linking and searching use this traversal.

use crate::code::Codes;
use crate::code::estimate::Probe;
use crate::graph::Graph;
use crate::{Neighbor, NodeId, set_bits};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hint::select_unpredictable;

/// A [`Neighbor`] packed into an integer that sorts in the same order. A heap can compare two such integers
/// in one instruction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Packed(i64);

impl Packed {
    /// Converts the bits of a float to an integer that sorts like [`f32::total_cmp`]. The function is its own
    /// inverse.
    #[inline]
    fn flip(bits: i32) -> i32 {
        bits ^ ((bits >> 31) & i32::MAX)
    }

    #[inline]
    pub(crate) fn new(neighbor: Neighbor) -> Packed {
        Packed((i64::from(Packed::flip(neighbor.distance.to_bits() as i32)) << 32) | i64::from(neighbor.id.0))
    }

    #[inline]
    pub(crate) fn unpack(self) -> Neighbor {
        Neighbor {
            id: NodeId(self.0 as u32),
            distance: f32::from_bits(Packed::flip((self.0 >> 32) as i32) as u32),
        }
    }
}

/// Keeps the `limit` nearest of the nodes that were passed to `offer`.
pub(crate) struct Nearest {
    heap: BinaryHeap<Packed>,
    limit: usize,
}

impl Nearest {
    pub(crate) fn new(limit: usize) -> Nearest {
        Nearest { heap: BinaryHeap::with_capacity(limit.min(256)), limit }
    }

    pub(crate) fn len(&self) -> usize {
        self.heap.len()
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.heap.len() >= self.limit
    }

    /// Returns the distance beyond which an offer has no effect.
    #[inline]
    pub(crate) fn threshold(&self) -> f32 {
        match self.heap.peek() {
            Some(farthest) if self.is_full() => farthest.unpack().distance,
            _ => f32::INFINITY,
        }
    }

    #[inline]
    pub(crate) fn offer(&mut self, neighbor: Neighbor) {
        let neighbor = Packed::new(neighbor);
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
        neighbors.into_iter().map(Packed::unpack).collect()
    }
}

/// The state of a traversal. The graph may change between calls.
pub(crate) struct Traversal {
    level: usize,
    /// A bitmap of the nodes whose distance is known.
    seen: Vec<u64>,
    /// The nodes to visit, in one *run* per expansion. Most are never visited, so they are not ordered.
    runs: Vec<Packed>,
    /// The nearest node of each run, and the range of the others in `runs`.
    frontier: BinaryHeap<Reverse<(Packed, u32, u32)>>,
    /// Scratch space for the unseen neighbors of one node.
    batch: Vec<NodeId>,
}

impl Traversal {
    pub(crate) fn new(codes: &Codes, level: usize) -> Traversal {
        let seen = vec![0; codes.rows().div_ceil(64)];
        let (runs, frontier) = (Vec::with_capacity(1_024), BinaryHeap::with_capacity(256));
        Traversal { level, seen, runs, frontier, batch: Vec::with_capacity(64) }
    }

    /// Marks a node as seen, and returns true if it was unseen. A node that was added after the traversal
    /// started counts as seen if its ID is beyond the bitmap.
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
            self.frontier.push(Reverse((Packed::new(start), 0, 0)));
        }
    }

    /// Moves the nearest node of a run to the frontier.
    #[inline]
    fn advance(&mut self, start: u32, end: u32) {
        let run = &mut self.runs[start as usize..end as usize];
        let Some(&last) = run.last() else { return };
        let mut nearest = (last, run.len() - 1);
        for (position, node) in run.iter().enumerate() {
            nearest = select_unpredictable(*node < nearest.0, (*node, position), nearest);
        }
        run[nearest.1] = last;
        self.frontier.push(Reverse((nearest.0, start, end - 1)));
    }

    /// Removes the nearest node of the frontier, and returns it if it is closer than `threshold`. `None` ends
    /// the traversal. The comparison is strict, so that a traversal does not visit every copy of a vector
    /// that was inserted many times.
    #[inline]
    pub(crate) fn next_within(&mut self, threshold: f32) -> Option<Neighbor> {
        let Reverse((nearest, start, end)) = self.frontier.pop()?;
        self.advance(start, end);
        let nearest = nearest.unpack();
        (nearest.distance < threshold || threshold == f32::INFINITY).then_some(nearest)
    }

    /// Adds the unseen neighbors of a node to the frontier, unless they are beyond the probe's cutoff.
    /// Returns the number of distances computed.
    pub(crate) fn expand(&mut self, graph: &Graph, codes: &Codes, probe: Probe<'_>, id: NodeId) -> usize {
        let links = graph.links(id, self.level);
        self.batch.clear();
        // About half of the nodes are unseen, so a branch for each node would often be mispredicted.
        for links in links.chunks(64) {
            let unseen = links.iter().rfold(0, |bits, link| 2 * bits + u64::from(self.mark(*link)));
            self.batch.extend(set_bits(unseen).map(|position| links[position]));
        }
        if let Some(Reverse((likely_next, ..))) = self.frontier.peek() {
            graph.prefetch_links(likely_next.unpack().id);
        }
        let start = self.runs.len() as u32;
        codes.probe_list(probe, &self.batch, &mut self.runs);
        self.advance(start, self.runs.len() as u32);
        self.batch.len()
    }
}
