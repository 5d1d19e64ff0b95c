//! The write barrier of the tree: the only way to write to a node or to free one. A node that a read view
//! reaches is copied and retired like a segment of the table; see `dict::read_views`. The copy of a node is
//! stored in its parent, so write access is always gained from the root downward.
//!
//! The tree does not know whether it belongs to a read view. `SortedSet` calls `Dict::begin_write` first.

use super::btree::{BTree, TreePosition};
use super::node::{Inner, Leaf, NodePtr};
use crate::dict::{Block, TableVersion};
use aikv_sys::throttle;
use std::alloc::Layout;
use std::ptr::NonNull;

/// A node that no read view reaches.
#[derive(Clone, Copy)]
pub(super) struct NodeMut(NodePtr);

impl NodeMut {
    pub(super) fn as_ptr(self) -> NodePtr {
        self.0
    }

    /// # Safety
    /// The node must be a live leaf of a tree that the caller has borrowed mutably.
    pub(super) unsafe fn leaf<'a>(self) -> &'a mut Leaf {
        // SAFETY: the caller guarantees a live leaf, and no other thread reads it.
        unsafe { self.0.cast().as_mut() }
    }

    /// # Safety
    /// As for `leaf`, but the node must be an inner node.
    pub(super) unsafe fn inner<'a>(self) -> &'a mut Inner {
        // SAFETY: the caller guarantees a live inner node, and no other thread reads it.
        unsafe { self.0.cast().as_mut() }
    }
}

/// A position whose nodes no read view reaches.
#[derive(Clone, Copy)]
pub(super) struct PositionMut<'a>(&'a TreePosition);

impl PositionMut<'_> {
    pub(super) fn leaf(self) -> NodeMut {
        NodeMut(self.0.leaf.cast())
    }

    pub(super) fn slot(self) -> usize {
        self.0.slot
    }

    /// Returns the inner node at `level` below the root, and the index of the child on the path.
    pub(super) fn step(self, level: usize) -> (NodeMut, usize) {
        let (node, at) = self.0.path[level].expect("path must cover every level");
        (NodeMut(node.cast()), at)
    }
}

impl BTree {
    #[inline(always)]
    pub(super) fn root_mut(&mut self) -> Option<NodeMut> {
        if self.link.is_some() {
            self.root = Some(self.unshare(self.root?, self.height));
        }
        self.root.map(NodeMut)
    }

    /// Gives write access to the child at `at`, whose height is `height`.
    #[inline(always)]
    pub(super) fn child_mut(&mut self, parent: &mut Inner, at: usize, height: usize) -> NodeMut {
        let mut node = parent.node(at);
        if self.link.is_some() {
            node = self.unshare(node, height);
            parent.entries.children[at] = Some(node);
        }
        NodeMut(node)
    }

    /// Gives write access to the nodes of a position that has just been located.
    #[inline(always)]
    pub(super) fn position_mut<'a>(&mut self, pos: &'a mut TreePosition) -> PositionMut<'a> {
        if self.link.is_some() {
            self.unshare_path(pos);
        }
        PositionMut(pos)
    }

    #[cold]
    #[inline(never)]
    fn unshare_path(&mut self, pos: &mut TreePosition) {
        let mut node = self.root_mut().expect("a tree with a position has a root");
        for (height, (parent, at)) in (0..self.height).rev().zip(pos.path.iter_mut().flatten()) {
            *parent = node.0.cast();
            // SAFETY: nodes above height 0 are inner nodes, and the tree is mutably borrowed.
            node = self.child_mut(unsafe { node.inner() }, *at, height);
        }
        pos.leaf = node.0.cast();
    }

    /// Returns `node` or a copy, which the caller must store in place of `node`.
    #[cold]
    #[inline(never)]
    fn unshare(&mut self, node: NodePtr, height: usize) -> NodePtr {
        self.link.take_if(|link| !link.has_read_views());
        // SAFETY: callers pass a live node of this tree with its correct height.
        if !self.link.as_ref().is_some_and(|link| link.is_shared(unsafe { born(node, height) })) {
            return node;
        }
        let born = self.version();
        // SAFETY: as above. The node has not been retired yet.
        let copy = unsafe {
            if height == 0 {
                self.add_node(Box::new(Leaf { born, ..*node.cast().as_ref() }), height)
            } else {
                self.add_node(Box::new(Inner { born, ..*node.cast().as_ref() }), height)
            }
        };
        self.drop_node(node, height);
        copy.0
    }

    pub(super) fn new_leaf(&mut self) -> NodeMut {
        self.add_node(Leaf::new(self.version()), 0)
    }

    pub(super) fn new_inner(&mut self) -> NodeMut {
        self.add_node(Inner::new(self.version()), 1)
    }

    fn add_node<T>(&mut self, node: Box<T>, height: usize) -> NodeMut {
        *self.node_count(height) += 1;
        NodeMut(NonNull::from(Box::leak(node)).cast())
    }

    /// Frees or retires a node that is being removed from the tree, but not its children.
    pub(super) fn drop_node(&mut self, node: NodePtr, height: usize) {
        *self.node_count(height) -= 1;
        let layout = if height == 0 { Layout::new::<Leaf>() } else { Layout::new::<Inner>() };
        // SAFETY: callers pass a live node with its correct height, and do not use it again. Every node is a
        // leaked box.
        let (born, block) = unsafe { (born(node, height), Block::new(node, layout)) };
        match &self.link {
            Some(link) => link.retire_block(block, born),
            None => drop(block),
        }
    }

    /// Frees or retires all nodes of a subtree. Does not read the members.
    pub(super) fn drop_subtree(&mut self, node: NodePtr, height: usize) {
        if height > 0 {
            // SAFETY: nodes above height 0 are inner nodes, and this one is dropped only afterward.
            let inner: &Inner = unsafe { node.cast().as_ref() };
            for at in 0..inner.len() {
                self.drop_subtree(inner.node(at), height - 1);
            }
            throttle::record_work(inner.len());
        }
        self.drop_node(node, height);
    }

    fn node_count(&mut self, height: usize) -> &mut u32 {
        if height == 0 { &mut self.leaves } else { &mut self.inners }
    }

    fn version(&self) -> TableVersion {
        self.link.as_ref().map(|link| link.version).unwrap_or_default()
    }
}

/// # Safety
/// `node` must be a live node of this height.
unsafe fn born(node: NodePtr, height: usize) -> TableVersion {
    // SAFETY: the height determines the type of the node.
    unsafe {
        if height == 0 { node.cast::<Leaf>().as_ref().born } else { node.cast::<Inner>().as_ref().born }
    }
}
