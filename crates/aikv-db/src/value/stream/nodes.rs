//! The nodes of a stream, ordered by master ID. Full nodes are shrunk to fit and stored in a B-tree, and the
//! growing last node is stored separately. A short stream therefore needs no tree, and an append needs no
//! lookup.

use super::id::StreamId;
use super::node::{self, NodeCursor, StreamEntry};
use crate::value::Direction;
use aikv_collections::defrag::defrag_vec;
use aikv_collections::shared::{Share, SharedBytes, SharedMap, map};
use aikv_sys::defrag::Defragger;

/// Maximum capacity preallocated for a new node, in bytes. Full nodes are rarely larger.
const PREALLOC_MAX: usize = 4096;
/// Number of nodes moved in one defragmentation step.
const NODES_PER_DEFRAG_STEP: usize = 64;

/// The nodes of a stream, keyed by master ID. Every node has at least one live entry.
#[derive(Clone, Default)]
pub(super) struct NodeTree {
    full: SharedMap<StreamId, SharedBytes>,
    /// The last node. `None` only if there are no nodes at all.
    tail: Option<(StreamId, SharedBytes<Vec<u8>>)>,
}

impl Share for NodeTree {
    fn share(&self) -> NodeTree {
        NodeTree { full: self.full.share(), tail: self.tail.share() }
    }
}

impl NodeTree {
    pub(super) fn len(&self) -> usize {
        self.full.len() + usize::from(self.tail.is_some())
    }

    #[inline]
    pub(crate) fn tail(&self) -> Option<(StreamId, &[u8])> {
        self.tail.as_ref().map(|(id, lp)| (*id, &**lp))
    }

    #[inline]
    pub(crate) fn tail_mut(&mut self) -> Option<(StreamId, &mut SharedBytes<Vec<u8>>)> {
        self.tail.as_mut().map(|(id, lp)| (*id, lp))
    }

    /// Returns the capacity to preallocate for the next node, based on the size of the current one. The first
    /// node grows on demand.
    pub(crate) fn next_node_capacity(&self) -> usize {
        self.tail.as_ref().map_or(0, |(_, lp)| lp.len().min(PREALLOC_MAX))
    }

    /// Appends a node. The previous last node is shrunk to fit and moved into the tree.
    pub(super) fn push(&mut self, id: StreamId, lp: Vec<u8>) {
        if let Some((id, lp)) = self.tail.replace((id, SharedBytes::new(lp))) {
            self.full.insert(id, SharedBytes::new(lp.into_buffer().into_boxed_slice()));
        }
    }

    pub(super) fn first(&self) -> Option<(StreamId, &[u8])> {
        self.full.first().map(|(id, lp)| (*id, &**lp)).or_else(|| self.tail())
    }

    /// Removes the node with this master ID.
    pub(super) fn remove(&mut self, id: StreamId) {
        if self.tail.as_ref().is_some_and(|(tail, _)| *tail == id) {
            let last = self.full.last().map(|(id, _)| *id);
            let lp = last.and_then(|id| self.full.remove(&id));
            self.tail = last.zip(lp.map(|lp| SharedBytes::new(lp.into_buffer().into_vec())));
        } else {
            self.full.remove(&id);
        }
    }

    /// Returns the node whose range contains `id`.
    fn node_for(&self, id: StreamId) -> Option<(StreamId, &[u8])> {
        let tail = self.tail().filter(|(master, _)| *master <= id);
        tail.or_else(|| self.full.floor(&id).map(|(master, lp)| (*master, &**lp)))
    }

    /// Returns the live entry with this ID.
    pub(super) fn get(&self, id: StreamId) -> Option<StreamEntry<'_>> {
        let (master, lp) = self.node_for(id)?;
        node::find(lp, master, id)
    }

    /// Deletes an entry. Returns false if it does not exist.
    pub(crate) fn delete(&mut self, id: StreamId) -> bool {
        let Some((master, _)) = self.node_for(id) else { return false };
        let left = match &mut self.tail {
            Some((tail, lp)) if *tail == master => node::delete(lp.make_mut(), master, id),
            _ => self.full.get_mut(&master).and_then(|lp| node::delete(lp.make_mut(), master, id)),
        };
        if left == Some(0) {
            self.remove(master);
        }
        left.is_some()
    }

    /// Deletes entries from the front of one node. See [`node::delete_front`].
    pub(crate) fn delete_front(&mut self, master: StreamId, stop: impl FnMut(StreamId, u64) -> bool) -> u64 {
        let (deleted, left) = match &mut self.tail {
            Some((tail, lp)) if *tail == master => {
                (node::delete_front(lp.make_mut(), master, stop), node::header(lp).live)
            }
            _ => {
                let lp = self.full.get_mut(&master).expect("the node exists");
                (node::delete_front(lp.make_mut(), master, stop), node::header(lp).live)
            }
        };
        if left == 0 {
            self.remove(master);
        }
        deleted
    }

    /// Iterates over the nodes, starting with the one whose range contains `start`.
    pub(super) fn iter(&self, start: StreamId) -> NodeIter<'_> {
        let full = match &self.tail {
            Some((master, _)) if *master <= start => map::Range::default(),
            _ => self.full.range(self.full.floor(&start).map_or(start, |(master, _)| *master)..),
        };
        NodeIter { full, tail: self.tail() }
    }

    /// Returns the nodes up to the one whose range contains `end`, for iterating backward.
    pub(crate) fn iter_back(&self, end: StreamId) -> NodeIter<'_> {
        NodeIter { full: self.full.range(..=end), tail: self.tail().filter(|(id, _)| *id <= end) }
    }

    /// Iterates over the live entries from `start` to `end`, inclusive.
    pub(super) fn range(&self, start: StreamId, end: StreamId, direction: Direction) -> EntryRange<'_> {
        let nodes = match direction {
            // An inverted range selects no nodes.
            _ if start > end => NodeIter { full: map::Range::default(), tail: None },
            Direction::Forward => self.iter(start),
            Direction::Backward => self.iter_back(end),
        };
        EntryRange { nodes, cursor: None, start, end, direction }
    }

    /// Defragments some nodes, starting at master ID `from`. The first step also defragments the last node
    /// and, if the tree is small, its pages. Returns the ID at which to resume, or `None` when done.
    pub(super) fn defrag_step(&mut self, from: StreamId, defragger: &mut Defragger) -> Option<StreamId> {
        if from == StreamId::MIN {
            self.full.defrag(defragger);
            if let Some(lp) = self.tail.as_mut().and_then(|(_, lp)| lp.get_mut()) {
                defrag_vec(lp, defragger);
            }
        }
        self.full.defrag_values(from, NODES_PER_DEFRAG_STEP, |lp| lp.defrag(defragger))
    }

    /// Returns the memory used by the nodes, in bytes. Node sizes are extrapolated from the first `samples`
    /// nodes; 0 measures all of them.
    pub(crate) fn memory_bytes(&self, samples: usize) -> usize {
        let count = self.full.len();
        let taken = if samples == 0 { count } else { samples.min(count) };
        let sum: usize = self.full.values().take(taken).map(|lp| lp.len()).sum();
        let full = (sum as f64 / taken.max(1) as f64 * count as f64) as usize;
        full + self.full.memory_bytes() + self.tail.as_ref().map_or(0, |(_, lp)| lp.buffer().capacity())
    }
}

/// A double-ended iterator over the master ID and listpack of each node.
#[derive(Clone)]
pub(super) struct NodeIter<'a> {
    full: map::Range<'a, StreamId, SharedBytes>,
    tail: Option<(StreamId, &'a [u8])>,
}

impl<'a> Iterator for NodeIter<'a> {
    type Item = (StreamId, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        self.full.next().map(|(id, lp)| (*id, &**lp)).or_else(|| self.tail.take())
    }
}

impl DoubleEndedIterator for NodeIter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.tail.take().or_else(|| self.full.next_back().map(|(id, lp)| (*id, &**lp)))
    }
}

/// An iterator over the live entries of a stream in an ID range.
#[derive(Clone)]
pub struct EntryRange<'a> {
    nodes: NodeIter<'a>,
    cursor: Option<NodeCursor<'a>>,
    start: StreamId,
    end: StreamId,
    direction: Direction,
}

impl<'a> Iterator for EntryRange<'a> {
    type Item = StreamEntry<'a>;

    #[inline]
    fn next(&mut self) -> Option<StreamEntry<'a>> {
        let forward = self.direction == Direction::Forward;
        loop {
            let Some(cursor) = &mut self.cursor else {
                self.cursor = Some(if forward {
                    self.nodes.next().map(|(id, lp)| NodeCursor::forward(lp, id))?
                } else {
                    self.nodes.next_back().map(|(id, lp)| NodeCursor::backward(lp, id))?
                });
                continue;
            };
            let item = if forward { cursor.next_live() } else { cursor.prev_live() };
            match item {
                None => self.cursor = None,
                Some(item) if (self.start..=self.end).contains(&item.id) => return Some(item),
                Some(item) if forward == (item.id > self.end) => return None,
                Some(_) => {}
            }
        }
    }
}
