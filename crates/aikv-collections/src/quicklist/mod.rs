//! The quicklist: a long list stored as a sequence of size-limited listpacks. Each listpack is a *node*.
//! Nodes are grouped into *chunks* that track their element counts, so a lookup by index can skip whole
//! chunks. Both ends are accessible in constant time. Interior nodes can be compressed with LZF.
//!
//! Read views share the chunks. A write copies a chunk with its nodes of up to 3 KiB. Larger nodes, which
//! by default are all full ones, are shared by themselves.
//!
//! Elements are identified by index. Every operation that modifies the list takes the current
//! [`QuicklistLimits`].

mod node;
#[cfg(test)]
mod tests;

pub use node::{QuicklistLimits, QuicklistNode};

use crate::buffer::Buffer;
use crate::defrag::defrag_deque;
use crate::listpack::{self, ListpackValue};
use crate::shared::{Share, Shared};
use crate::size_class;
use crate::sorted_set::Direction;
use aikv_sys::defrag::Defragger;
use aikv_sys::throttle;
use std::collections::VecDeque;

/// Maximum nodes per chunk. A smaller value speeds up the search within a chunk and slows the search for the
/// chunk.
const MAX_CHUNK_NODES: usize = 128;

/// One end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListEnd {
    /// The head, at index 0.
    Front,
    /// The tail.
    Back,
}

/// A list of strings stored in listpack nodes, like the quicklist in Redis.
#[derive(Clone, Debug, Default)]
pub struct Quicklist {
    chunks: VecDeque<Chunk>,
    len: usize,
    nodes: usize,
}

/// A group of consecutive nodes.
#[derive(Clone, Debug, Default)]
struct Chunk {
    nodes: Shared<VecDeque<QuicklistNode>>,
    /// Total number of elements in the nodes.
    len: usize,
}

impl Share for Quicklist {
    fn share(&self) -> Quicklist {
        Quicklist { chunks: self.chunks.share(), ..*self }
    }
}

impl Share for Chunk {
    fn share(&self) -> Chunk {
        Chunk { nodes: self.nodes.share(), len: self.len }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        /// Freeing the pages of one node costs about as much as freeing this many small allocations.
        const WORK_PER_NODE: usize = 8;
        throttle::record_work(WORK_PER_NODE * self.nodes.len());
    }
}

/// The position of a node: a chunk index and an index within the chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodePosition {
    chunk: usize,
    node: usize,
}

impl Quicklist {
    /// Creates a list without nodes.
    pub fn new() -> Self {
        Quicklist::default()
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of nodes, each of which holds one or more elements.
    pub fn node_count(&self) -> usize {
        self.nodes
    }

    /// Iterates over the nodes from head to tail.
    pub fn nodes(&self) -> impl Iterator<Item = &QuicklistNode> {
        self.chunks.iter().flat_map(|chunk| chunk.nodes.iter())
    }

    /// Returns the allocated bytes. For very long lists, extrapolates from the first 50 chunks.
    pub fn memory_bytes(&self) -> usize {
        const MAX_SAMPLED_CHUNKS: usize = 50;
        let chunk = |chunk: &Chunk| {
            let data: usize = chunk.nodes.iter().map(QuicklistNode::allocated_bytes).sum();
            let headers = size_class(chunk.nodes.capacity() * size_of::<QuicklistNode>());
            data + headers + Shared::<VecDeque<QuicklistNode>>::BLOCK_BYTES
        };
        let measured = || self.chunks.iter().take(MAX_SAMPLED_CHUNKS);
        let bytes: usize = measured().map(chunk).sum();
        let nodes: usize = measured().map(|chunk| chunk.nodes.len()).sum();
        let all = (bytes as f64 * self.nodes as f64 / nodes.max(1) as f64) as usize;
        size_class(self.chunks.capacity() * size_of::<Chunk>()) + all
    }

    /// Returns the element at `index`. A compressed node is decompressed into `scratch`.
    pub fn get<'a>(&'a self, index: usize, scratch: &'a mut Vec<u8>) -> Option<ListpackValue<'a>> {
        let (pos, index) = self.locate(index)?;
        let node = self.node(pos);
        let bytes = node.contents(scratch);
        if node.is_plain() {
            return Some(ListpackValue::new(bytes));
        }
        listpack::seek(bytes, index).map(|at| listpack::get(bytes, at))
    }

    /// Visits elements from `index` in `direction` until `each` returns false.
    pub fn visit_from(
        &self,
        index: usize,
        direction: Direction,
        each: &mut impl FnMut(ListpackValue<'_>) -> bool,
    ) {
        let Some((mut pos, mut index)) = self.locate(index) else { return };
        let mut scratch = Vec::new();
        loop {
            let node = self.node(pos);
            if !visit_node(node, node.contents(&mut scratch), index, direction, each) {
                return;
            }
            let next = match direction {
                Direction::Forward => self.next_position(pos),
                Direction::Backward => self.prev_position(pos),
            };
            let Some(next) = next else { return };
            pos = next;
            index = match direction {
                Direction::Forward => 0,
                Direction::Backward => self.node(pos).len() - 1,
            };
        }
    }

    /// Adds an element at the head or tail.
    pub fn push(&mut self, end: ListEnd, element: &[u8], limits: &QuicklistLimits) {
        let edge = match end {
            ListEnd::Front => {
                self.chunks.front_mut().map(|chunk| (&mut chunk.len, chunk.nodes.make_mut().front_mut()))
            }
            ListEnd::Back => {
                self.chunks.back_mut().map(|chunk| (&mut chunk.len, chunk.nodes.make_mut().back_mut()))
            }
        };
        if let Some((chunk_len, Some(node))) = edge
            && node.can_fit(element.len(), limits)
        {
            let value = ListpackValue::new(element);
            match end {
                ListEnd::Front => listpack::prepend(node.listpack_mut(), &[value]),
                ListEnd::Back => listpack::append(node.listpack_mut(), value),
            }
            node.count += 1;
            *chunk_len += 1;
            self.len += 1;
            return;
        }
        self.push_node(end, QuicklistNode::from_element(element, limits));
        self.recompress(None, limits);
    }

    /// Appends `listpack` unchanged as a new node, unless it is empty.
    pub fn push_listpack(&mut self, listpack: Vec<u8>) {
        if !listpack::is_empty(&listpack) {
            self.push_node(ListEnd::Back, QuicklistNode::from_listpack(listpack.into_boxed_slice()));
        }
    }

    /// Appends an element as a plain node.
    pub fn push_plain(&mut self, element: &[u8]) {
        self.push_node(ListEnd::Back, QuicklistNode::plain(element));
    }

    /// Inserts before the element at `index`, or at the tail if `index` equals the length.
    pub fn insert(&mut self, index: usize, element: &[u8], limits: &QuicklistLimits) {
        if index == 0 {
            return self.push(ListEnd::Front, element, limits);
        }
        // Locate the previous element and insert after it, because there is no element at `index` when
        // inserting at the tail.
        let Some((pos, before)) = self.locate(index - 1) else {
            return self.push(ListEnd::Back, element, limits);
        };
        let (at, next) = (before + 1, self.next_position(pos));
        let (node, len) = (self.node(pos), element.len());
        let touched = if node.can_fit(len, limits) {
            self.insert_into(pos, at, element);
            pos
        } else if at < node.len() {
            self.split(pos, at);
            // Splitting the node may also have split its chunk, so look up the position again.
            let (pos, _) = self.locate(index - 1).expect("index must be in the list");
            self.add_node(
                NodePosition { node: pos.node + 1, ..pos },
                QuicklistNode::from_element(element, limits),
            );
            return self.merge_and_recompress(index, limits);
        } else if let Some(next) = next.filter(|next| self.node(*next).can_fit(len, limits)) {
            self.insert_into(next, 0, element);
            next
        } else {
            self.add_node(
                NodePosition { node: pos.node + 1, ..pos },
                QuicklistNode::from_element(element, limits),
            );
            return self.merge_and_recompress(index, limits);
        };
        self.recompress(Some(touched), limits);
    }

    /// Replaces the element at `index`.
    ///
    /// # Panics
    /// Panics if `index` is out of range.
    pub fn replace(&mut self, index: usize, element: &[u8], limits: &QuicklistLimits) {
        let (pos, at) = self.locate(index).expect("index must be in the list");
        let (plain, large) = (self.node(pos).is_plain(), limits.is_large(element.len()));
        if plain != large {
            self.remove_range(index, 1, limits);
            return self.insert(index, element, limits);
        }
        let node = self.node_mut(pos);
        if plain {
            *node = QuicklistNode::plain(element);
        } else {
            let listpack = node.listpack_mut();
            let at = listpack::seek(listpack.bytes(), at).expect("index must be in the node");
            listpack::replace(listpack, at, ListpackValue::new(element));
        }
        self.recompress(Some(pos), limits);
    }

    /// Removes up to `count` elements starting at `index` and returns how many were removed.
    pub fn remove_range(&mut self, index: usize, count: usize, limits: &QuicklistLimits) -> usize {
        let Some((mut pos, mut at)) = self.locate(index) else { return 0 };
        let count = count.min(self.len - index);
        let mut remaining = count;
        while remaining > 0 {
            let node_len = self.node(pos).len();
            let mut n = remaining.min(node_len - at);
            if n == node_len && pos.node == 0 && remaining >= self.chunks[pos.chunk].len {
                n = self.drop_chunk(pos.chunk);
            } else if n == node_len {
                self.drop_node(pos);
            } else {
                let listpack = self.node_mut(pos).listpack_mut();
                let offset = listpack::seek(listpack.bytes(), at).expect("index must be in the node");
                listpack::delete(listpack, offset, n);
                self.decrease_count(pos, n);
                pos.node += 1;
            }
            remaining -= n;
            at = 0;
            if self.chunks.get(pos.chunk).is_some_and(|chunk| pos.node == chunk.nodes.len()) {
                pos = NodePosition { chunk: pos.chunk + 1, node: 0 };
            }
        }
        self.merge_and_recompress(index, limits);
        count
    }

    /// Removes up to `max` elements equal to `element`, searching in `direction` (LREM). Returns how many
    /// were removed.
    pub fn remove_equal(
        &mut self,
        element: &[u8],
        max: usize,
        direction: Direction,
        limits: &QuicklistLimits,
    ) -> usize {
        let mut removed = 0;
        let mut pos = match direction {
            Direction::Forward => (self.nodes > 0).then_some(NodePosition { chunk: 0, node: 0 }),
            Direction::Backward => self.last_position(),
        };
        let mut scratch = Vec::new();
        while let Some(current) = pos.filter(|_| removed < max) {
            let node = self.node(current);
            let mut found = matches_in(node, node.contents(&mut scratch), element);
            let keep = max - removed;
            match direction {
                Direction::Forward => found.truncate(keep),
                Direction::Backward => drop(found.drain(..found.len().saturating_sub(keep))),
            }
            removed += found.len();
            pos = self.remove_in_node(current, &found, direction, limits);
        }
        self.recompress(None, limits);
        removed
    }

    /// Compresses or decompresses every node as `limits` requires. Call this after building a list from
    /// nodes.
    pub fn recompress_all(&mut self, limits: &QuicklistLimits) {
        let (depth, nodes) = (limits.compress_depth as usize, self.nodes);
        let all = self.chunks.iter_mut().flat_map(|chunk| chunk.nodes.make_mut());
        for (i, node) in all.enumerate() {
            if depth == 0 || i < depth || nodes - 1 - i < depth {
                node.decompress();
            } else {
                node.compress();
            }
        }
    }

    /// Defragments one chunk of up to 128 nodes. Start with cursor 0. Returns the next cursor, or `None` when
    /// done. The allocations can be moved safely, because nothing outside the list points to them.
    pub fn defrag_step(&mut self, cursor: usize, defragger: &mut Defragger) -> Option<usize> {
        if cursor == 0 {
            defrag_deque(&mut self.chunks, defragger);
        }
        if let Some(nodes) = self.chunks.get_mut(cursor)?.nodes.defrag(defragger) {
            defrag_deque(nodes, defragger);
            for node in nodes {
                node.defrag(defragger);
            }
        }
        (cursor + 1 < self.chunks.len()).then_some(cursor + 1)
    }

    /// Returns the listpack if the list consists of exactly one uncompressed listpack node.
    pub fn single_listpack(&self) -> Option<&[u8]> {
        let node = self.chunks.front()?.nodes.front()?;
        (self.nodes == 1 && !node.is_plain() && node.lzf().is_none()).then(|| Buffer::bytes(node))
    }

    // ---- navigation ----

    fn node(&self, pos: NodePosition) -> &QuicklistNode {
        &self.chunks[pos.chunk].nodes[pos.node]
    }

    #[inline(always)]
    fn node_mut(&mut self, pos: NodePosition) -> &mut QuicklistNode {
        &mut self.chunks[pos.chunk].nodes.make_mut()[pos.node]
    }

    /// Returns the node that holds the element at `index` and the index within that node. Searches from the
    /// nearer end.
    fn locate(&self, index: usize) -> Option<(NodePosition, usize)> {
        if index >= self.len {
            return None;
        }
        if index < self.len / 2 {
            let (chunk, rest) = find_group(self.chunks.iter().map(|chunk| chunk.len), index);
            let (node, rest) = find_group(self.chunks[chunk].nodes.iter().map(QuicklistNode::len), rest);
            return Some((NodePosition { chunk, node }, rest));
        }
        let (back, rest) = find_group(self.chunks.iter().rev().map(|chunk| chunk.len), self.len - 1 - index);
        let chunk = self.chunks.len() - 1 - back;
        let nodes = &self.chunks[chunk].nodes;
        let (back, rest) = find_group(nodes.iter().rev().map(QuicklistNode::len), rest);
        let node = nodes.len() - 1 - back;
        Some((NodePosition { chunk, node }, nodes[node].len() - 1 - rest))
    }

    fn next_position(&self, pos: NodePosition) -> Option<NodePosition> {
        if pos.node + 1 < self.chunks[pos.chunk].nodes.len() {
            return Some(NodePosition { node: pos.node + 1, ..pos });
        }
        (pos.chunk + 1 < self.chunks.len()).then_some(NodePosition { chunk: pos.chunk + 1, node: 0 })
    }

    fn prev_position(&self, pos: NodePosition) -> Option<NodePosition> {
        if pos.node > 0 {
            return Some(NodePosition { node: pos.node - 1, ..pos });
        }
        let chunk = pos.chunk.checked_sub(1)?;
        Some(NodePosition { chunk, node: self.chunks[chunk].nodes.len() - 1 })
    }

    fn last_position(&self) -> Option<NodePosition> {
        let chunk = self.chunks.len().checked_sub(1)?;
        Some(NodePosition { chunk, node: self.chunks[chunk].nodes.len() - 1 })
    }

    // ---- nodes ----

    fn push_node(&mut self, end: ListEnd, node: QuicklistNode) {
        let full = |chunk: Option<&Chunk>| chunk.is_none_or(|chunk| chunk.nodes.len() == MAX_CHUNK_NODES);
        let (len, nodes) = (node.len(), 1);
        let chunk = match end {
            ListEnd::Front => {
                if full(self.chunks.front()) {
                    self.chunks.push_front(Chunk::default());
                }
                let chunk = self.chunks.front_mut().expect("list must have a chunk");
                chunk.nodes.make_mut().push_front(node);
                chunk
            }
            ListEnd::Back => {
                if full(self.chunks.back()) {
                    self.chunks.push_back(Chunk::default());
                }
                let chunk = self.chunks.back_mut().expect("list must have a chunk");
                chunk.nodes.make_mut().push_back(node);
                chunk
            }
        };
        chunk.len += len;
        self.len += len;
        self.nodes += nodes;
    }

    /// Inserts a node before the one at `pos`. If `pos.node` equals the number of nodes in the chunk, appends
    /// the node to that chunk. Splits a full chunk first.
    fn add_node(&mut self, mut pos: NodePosition, node: QuicklistNode) {
        if self.chunks[pos.chunk].nodes.len() == MAX_CHUNK_NODES {
            let half = self.chunks[pos.chunk].split();
            self.chunks.insert(pos.chunk + 1, half);
            if pos.node > MAX_CHUNK_NODES / 2 {
                pos = NodePosition { chunk: pos.chunk + 1, node: pos.node - MAX_CHUNK_NODES / 2 };
            }
        }
        let chunk = &mut self.chunks[pos.chunk];
        chunk.len += node.len();
        self.len += node.len();
        self.nodes += 1;
        chunk.nodes.make_mut().insert(pos.node, node);
    }

    fn drop_node(&mut self, pos: NodePosition) {
        let chunk = &mut self.chunks[pos.chunk];
        let node = chunk.nodes.make_mut().remove(pos.node).expect("node must exist");
        chunk.len -= node.len();
        self.len -= node.len();
        self.nodes -= 1;
        if chunk.nodes.is_empty() {
            self.chunks.remove(pos.chunk);
        }
    }

    /// Removes a whole chunk, which does not copy it if it is shared. Returns its number of elements.
    fn drop_chunk(&mut self, index: usize) -> usize {
        let chunk = self.chunks.remove(index).expect("chunk must exist");
        self.len -= chunk.len;
        self.nodes -= chunk.nodes.len();
        chunk.len
    }

    #[inline(always)]
    fn decrease_count(&mut self, pos: NodePosition, n: usize) {
        self.node_mut(pos).count -= n as u32;
        self.chunks[pos.chunk].len -= n;
        self.len -= n;
    }

    fn insert_into(&mut self, pos: NodePosition, at: usize, element: &[u8]) {
        let node = self.node_mut(pos);
        let listpack = node.listpack_mut();
        let bytes = listpack.bytes();
        let offset = listpack::seek(bytes, at).unwrap_or(listpack::end(bytes));
        listpack::insert(listpack, offset, ListpackValue::new(element));
        node.count += 1;
        self.chunks[pos.chunk].len += 1;
        self.len += 1;
    }

    /// Splits the listpack node at `pos`. The element at index `at` and all later elements move to a new
    /// node, which directly follows the original node.
    fn split(&mut self, pos: NodePosition, at: usize) {
        let node = self.node_mut(pos);
        let moved = node.len() - at;
        let listpack = node.listpack_mut();
        let bytes = listpack.bytes();
        let offset = listpack::seek(bytes, at).expect("index must be in the node");
        let tail = listpack::from_values(listpack::iter_between(bytes, offset, listpack::end(bytes)));
        let tail = QuicklistNode::from_listpack(tail.into_boxed_slice());
        listpack::delete(listpack, offset, moved);
        self.decrease_count(pos, moved);
        self.add_node(NodePosition { node: pos.node + 1, ..pos }, tail);
    }

    /// Removes the elements at `offsets` from a node. Returns the next node in `direction`.
    fn remove_in_node(
        &mut self,
        pos: NodePosition,
        offsets: &[usize],
        direction: Direction,
        limits: &QuicklistLimits,
    ) -> Option<NodePosition> {
        let before = self.prev_position(pos);
        if offsets.len() == self.node(pos).len() {
            let chunks = self.chunks.len();
            let last = self.next_position(pos).is_none();
            let last_of_chunk = pos.node + 1 == self.chunks[pos.chunk].nodes.len();
            self.drop_node(pos);
            return match direction {
                Direction::Backward => before,
                Direction::Forward if last => None,
                // The next node has moved into this position. If the whole chunk was removed, the next chunk
                // has taken its index.
                Direction::Forward if !last_of_chunk => Some(pos),
                Direction::Forward if self.chunks.len() < chunks => {
                    Some(NodePosition { chunk: pos.chunk, node: 0 })
                }
                Direction::Forward => Some(NodePosition { chunk: pos.chunk + 1, node: 0 }),
            };
        }
        if !offsets.is_empty() {
            let listpack = self.node_mut(pos).listpack_mut();
            listpack::delete_each(listpack, offsets);
            self.decrease_count(pos, offsets.len());
            if limits.compress_depth > 0 && !self.is_edge(pos, limits) {
                self.node_mut(pos).compress();
            }
        }
        match direction {
            Direction::Forward => self.next_position(pos),
            Direction::Backward => before,
        }
    }

    // ---- merging and compression ----

    /// Merges small nodes around `index` after a modification, then recompresses them.
    fn merge_and_recompress(&mut self, index: usize, limits: &QuicklistLimits) {
        let Some((pos, _)) = self.locate(index.min(self.len.saturating_sub(1))) else { return };
        // Try to merge with both neighbors, because they may be the halves of a node that was just split.
        let pos =
            self.prev_position(pos).map_or(pos, |before| self.merge_with_next(before, limits).unwrap_or(pos));
        let pos = self.merge_with_next(pos, limits).unwrap_or(pos);
        let next = self.next_position(pos);
        self.recompress(Some(pos), limits);
        for other in [self.prev_position(pos), next].into_iter().flatten() {
            self.recompress(Some(other), limits);
        }
    }

    /// Merges a node with the next one if they fit in a single node. Returns the position of the merged node.
    fn merge_with_next(&mut self, pos: NodePosition, limits: &QuicklistLimits) -> Option<NodePosition> {
        let next = self.next_position(pos)?;
        if !self.node(pos).can_merge(self.node(next), limits) {
            return None;
        }
        let (mut scratch, count) = (Vec::new(), self.node(next).len());
        let raw = listpack::raw(self.node(next).contents(&mut scratch)).to_vec();
        self.drop_node(next);
        let node = self.node_mut(pos);
        let listpack = node.listpack_mut();
        let end = listpack::end(listpack.bytes());
        listpack::splice_raw(listpack, end, end, 0, &raw, count);
        node.count += count as u32;
        self.chunks[pos.chunk].len += count;
        self.len += count;
        Some(pos)
    }

    /// Decompresses the nodes within the compress depth of either end. Compresses the first node past that
    /// depth at each end, because a change can push an uncompressed node there. `touched` is a node that the
    /// caller has modified. That node is compressed too, unless it is within the compress depth of an end.
    fn recompress(&mut self, touched: Option<NodePosition>, limits: &QuicklistLimits) {
        let depth = limits.compress_depth as usize;
        if depth == 0 || self.nodes == 0 {
            return;
        }
        if let Some(pos) = touched.filter(|pos| !self.is_edge(*pos, limits)) {
            self.node_mut(pos).compress();
        }
        let mut front = Some(NodePosition { chunk: 0, node: 0 });
        let mut back = self.last_position();
        for i in 0..=depth.min(self.nodes) {
            let inner = i == depth && self.nodes > 2 * depth;
            for pos in [front, back].into_iter().flatten() {
                if inner {
                    self.node_mut(pos).compress();
                } else if i < depth {
                    self.node_mut(pos).decompress();
                }
            }
            front = front.and_then(|pos| self.next_position(pos));
            back = back.and_then(|pos| self.prev_position(pos));
        }
    }

    /// Returns true if the node is within the compress depth of either end.
    fn is_edge(&self, pos: NodePosition, limits: &QuicklistLimits) -> bool {
        let nodes_before: usize = self.chunks.iter().take(pos.chunk).map(|chunk| chunk.nodes.len()).sum();
        let index = nodes_before + pos.node;
        let depth = limits.compress_depth as usize;
        index < depth || self.nodes - 1 - index < depth
    }

    /// Checks the counts and node invariants.
    #[cfg(test)]
    fn check(&self, limits: &QuicklistLimits) {
        assert_eq!(self.nodes().map(QuicklistNode::len).sum::<usize>(), self.len);
        assert_eq!(self.nodes().count(), self.nodes);
        for chunk in &self.chunks {
            assert!(!chunk.nodes.is_empty() && chunk.nodes.len() <= MAX_CHUNK_NODES);
            assert_eq!(chunk.nodes.iter().map(QuicklistNode::len).sum::<usize>(), chunk.len);
        }
        let depth = limits.compress_depth as usize;
        for (i, node) in self.nodes().enumerate() {
            let mut scratch = vec![];
            let bytes = node.contents(&mut scratch);
            assert!(node.is_plain() || (listpack::is_valid(bytes) && listpack::len(bytes) == node.len()));
            let edge = i < depth || self.nodes - 1 - i < depth;
            assert!(node.lzf().is_none() || !edge, "nodes near the ends must be uncompressed");
        }
    }
}

impl Chunk {
    /// Splits off the second half of a full chunk.
    fn split(&mut self) -> Chunk {
        let nodes = self.nodes.make_mut().split_off(MAX_CHUNK_NODES / 2);
        let len = nodes.iter().map(QuicklistNode::len).sum();
        self.len -= len;
        Chunk { nodes: Shared::new(nodes), len }
    }
}

/// Treats `counts` as the sizes of consecutive groups. Returns the group that contains `index` and the index
/// within that group.
#[inline]
fn find_group(counts: impl Iterator<Item = usize>, mut index: usize) -> (usize, usize) {
    for (i, count) in counts.enumerate() {
        if index < count {
            return (i, index);
        }
        index -= count;
    }
    unreachable!("index must be below the sum of the counts")
}

/// Visits the elements of a node from `index` in `direction`. Returns false if `each` returned false.
#[inline]
fn visit_node(
    node: &QuicklistNode,
    bytes: &[u8],
    index: usize,
    direction: Direction,
    each: &mut impl FnMut(ListpackValue<'_>) -> bool,
) -> bool {
    if node.is_plain() {
        return each(ListpackValue::new(bytes));
    }
    let at = listpack::seek(bytes, index).expect("index must be in the node");
    match direction {
        Direction::Forward => listpack::iter_between(bytes, at, listpack::end(bytes)).all(each),
        Direction::Backward => {
            let (front, _) = listpack::advance(bytes, at, 1);
            listpack::iter_between(bytes, listpack::first(bytes).unwrap_or(at), front).rev().all(each)
        }
    }
}

/// Returns the offsets of the elements in a node that equal `element`.
fn matches_in(node: &QuicklistNode, bytes: &[u8], element: &[u8]) -> Vec<usize> {
    if node.is_plain() {
        return if bytes == element { vec![0] } else { vec![] };
    }
    let needle = ListpackValue::new(element);
    listpack::offsets(bytes).filter(|at| listpack::get(bytes, *at) == needle).collect()
}
