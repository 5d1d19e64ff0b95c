//! The B+ tree that orders a large sorted set by (score, bytes). Inner nodes store the size of each subtree,
//! so one descent is enough to compute a member's rank, to find the member at a rank, or to remove that
//! member. The tree points to members that the hash table owns.
//!
//! Invariants, verified by `check`:
//!
//! - Leaves are in order, and no leaf is empty.
//! - An inner node has at least two children. For each child, it stores the exact first member, first score
//!   and member count.
//!
//! Insertion needs only one pass, because it makes space on the way down. A full child either passes members
//! to a sibling or is split. Removal climbs back up to merge nodes.

use super::barrier::NodeMut;
use super::member::{MemberPtr, ScoredMember};
use super::node::{ChildEntry, INNER_CAPACITY, Inner, LEAF_CAPACITY, Leaf, NodePtr};
use super::{BoundSide, SortedBound};
use crate::dict::Link;
use crate::size_class;
use std::cmp::Ordering;
use std::ptr::NonNull;
use std::sync::Arc;

/// A full leaf moves members to a sibling only if the sibling has at most this many members. A fuller sibling
/// would soon be full too. This limit is also the maximum size of a merged leaf.
const LEAF_FILL_LIMIT: usize = LEAF_CAPACITY * 7 / 8;
/// A node with fewer entries than this minimum is merged with a sibling or takes some of the sibling's
/// entries.
const LEAF_MIN: usize = LEAF_CAPACITY / 3;
const INNER_MIN: usize = INNER_CAPACITY / 3;
/// Upper bound on the height of a tree with fewer than 2^32 members.
const MAX_HEIGHT: usize = 12;

/// A B+ tree with subtree counts. Does not own the members. `SortedSet` drops the nodes, unless it is a
/// read view.
#[derive(Default)]
pub(super) struct BTree {
    pub(super) root: Option<NodePtr>,
    /// Number of levels above the leaves.
    pub(super) height: usize,
    pub(super) len: usize,
    pub(super) leaves: u32,
    pub(super) inners: u32,
    /// The table's link, for as long as read views may reach nodes of this tree.
    pub(super) link: Option<Arc<Link<ScoredMember>>>,
}

// SAFETY: the tree writes only to nodes that no other tree reaches, and the members belong to the table in
// the same `SortedSet`.
unsafe impl Send for BTree {}
// SAFETY: a shared tree is only read.
unsafe impl Sync for BTree {}

/// A position in a leaf, with the path of (inner node, child index) pairs from the root.
pub(super) struct TreePosition {
    pub(super) path: [Option<(NonNull<Inner>, usize)>; MAX_HEIGHT],
    pub(super) leaf: NonNull<Leaf>,
    pub(super) slot: usize,
}

/// Returns true if `one` sorts before `other`.
///
/// # Safety
/// Both members must be alive.
pub(super) unsafe fn is_before(one: MemberPtr, other: MemberPtr) -> bool {
    // SAFETY: the caller guarantees that both members are alive.
    let (bound, score) = unsafe { (SortedBound::Member(other.score(), other.bytes()), one.score()) };
    bound.is_after(score, one)
}

/// # Safety
/// `node` must be a live leaf of a tree that the caller has borrowed.
unsafe fn leaf_ref<'a>(node: NodePtr) -> &'a Leaf {
    // SAFETY: the caller guarantees a live leaf and a borrow of the tree.
    unsafe { node.cast().as_ref() }
}

/// # Safety
/// As for `leaf_ref`, but `node` must be an inner node.
unsafe fn inner_ref<'a>(node: NodePtr) -> &'a Inner {
    // SAFETY: the caller guarantees a live inner node and a borrow of the tree.
    unsafe { node.cast().as_ref() }
}

impl SortedBound<'_> {
    /// Returns true if this bound comes after the member.
    #[inline(always)]
    fn is_after(&self, score: f64, link: MemberPtr) -> bool {
        // SAFETY: links in the tree point to live members.
        let bytes = || unsafe { link.bytes() };
        match self {
            SortedBound::Score(bound, BoundSide::Before) => score < *bound,
            SortedBound::Score(bound, BoundSide::After) => score <= *bound,
            SortedBound::Lex(bound, BoundSide::Before) => bytes() < *bound,
            SortedBound::Lex(bound, BoundSide::After) => bytes() <= *bound,
            SortedBound::Member(bound, member) => match score.partial_cmp(bound) {
                Some(Ordering::Equal) => bytes() < *member,
                order => order == Some(Ordering::Less),
            },
        }
    }

    /// Returns true if this bound falls within or after the child at `at`.
    #[inline(always)]
    fn is_in_or_after_child(&self, inner: &Inner, at: usize) -> bool {
        let score = inner.entries.scores[at];
        match self {
            // A bound that equals the first member of a child belongs to that child. Compare the scores
            // first: they usually differ, which saves the cache miss of reading the member.
            SortedBound::Member(bound, member) => match score.partial_cmp(bound) {
                // SAFETY: links in the tree point to live members.
                Some(Ordering::Equal) => unsafe { inner.first(at).bytes() <= *member },
                order => order == Some(Ordering::Less),
            },
            SortedBound::Score(bound, BoundSide::Before) => score < *bound,
            SortedBound::Score(bound, BoundSide::After) => score <= *bound,
            SortedBound::Lex(..) => self.is_after(score, inner.first(at)),
        }
    }

    /// Returns the bound's score rounded to `f32` like the scores in leaves, or `None` for a lexicographic
    /// bound.
    #[inline(always)]
    fn rounded_score(&self) -> Option<f32> {
        match self {
            SortedBound::Score(score, _) | SortedBound::Member(score, _) => Some(*score as f32),
            SortedBound::Lex(..) => None,
        }
    }

    /// Returns the number of members in `leaf` that come before this bound.
    #[inline]
    fn slot_in(&self, leaf: &Leaf) -> usize {
        // SAFETY: links in the tree point to live members.
        let exact = |link: MemberPtr| self.is_after(unsafe { link.score() }, link);
        let rounded_score = self.rounded_score();
        let (mut low, mut high) = (0, leaf.len());
        while low < high {
            let middle = (low + high) / 2;
            let is_after = match rounded_score {
                Some(bound) if leaf.rounded_scores[middle] < bound => true,
                Some(bound) if leaf.rounded_scores[middle] > bound => false,
                _ => exact(leaf.link(middle)),
            };
            if is_after {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the index of the child that contains this bound.
    #[inline]
    fn child_in(&self, inner: &Inner) -> usize {
        let (mut low, mut high) = (0, inner.len() - 1);
        while low < high {
            let middle = (low + high).div_ceil(2);
            if self.is_in_or_after_child(inner, middle) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        low
    }
}

impl BTree {
    /// Returns the bytes allocated for the nodes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.leaves as usize * size_class(size_of::<Leaf>())
            + self.inners as usize * size_class(size_of::<Inner>())
    }

    /// Returns the number of members before `bound`.
    pub(super) fn count_before(&self, bound: &SortedBound<'_>) -> usize {
        let Some(mut node) = self.root else { return 0 };
        let mut before = 0;
        for _ in 0..self.height {
            // SAFETY: nodes above height 0 are inner nodes, and the tree is borrowed.
            let inner = unsafe { inner_ref(node) };
            let at = bound.child_in(inner);
            before += inner.entries.counts[..at].iter().map(|count| *count as usize).sum::<usize>();
            node = inner.node(at);
        }
        // SAFETY: nodes at height 0 are leaves, and the tree is borrowed.
        before + bound.slot_in(unsafe { leaf_ref(node) })
    }

    /// Returns the position of a member, which must be in the tree.
    pub(super) fn locate(&self, member: &ScoredMember) -> TreePosition {
        let bound = SortedBound::Member(member.score(), member.bytes());
        let mut pos = self.descend(|inner| bound.child_in(inner)).expect("member must be in the tree");
        // SAFETY: the leaf belongs to this tree, which is borrowed.
        let leaf = unsafe { pos.leaf.as_ref() };
        pos.slot = bound.slot_in(leaf);
        assert!(leaf.link(pos.slot) == member.link(), "tree position holds a different member");
        pos
    }

    /// Returns the position of the member with this rank.
    pub(super) fn locate_rank(&self, rank: usize) -> Option<TreePosition> {
        if rank >= self.len {
            return None;
        }
        let mut rest = rank;
        let mut pos = self.descend(|inner| {
            let counts = &inner.entries.counts[..inner.len()];
            let mut at = 0;
            while rest >= counts[at] as usize {
                rest -= counts[at] as usize;
                at += 1;
            }
            at
        })?;
        pos.slot = rest;
        Some(pos)
    }

    fn descend(&self, mut choose: impl FnMut(&Inner) -> usize) -> Option<TreePosition> {
        let mut node = self.root?;
        let mut path = [None; MAX_HEIGHT];
        for step in path.iter_mut().take(self.height) {
            // SAFETY: nodes above height 0 are inner nodes, and the tree is borrowed.
            let inner = unsafe { inner_ref(node) };
            let at = choose(inner);
            *step = Some((node.cast(), at));
            node = inner.node(at);
        }
        Some(TreePosition { path, leaf: node.cast(), slot: 0 })
    }

    // ---- insertion ----

    /// Adds a member that is not in the tree.
    pub(super) fn insert(&mut self, link: MemberPtr, score: f64, bytes: &[u8]) {
        assert!(self.len < u32::MAX as usize, "sorted set length exceeds u32");
        self.len += 1;
        let bound = SortedBound::Member(score, bytes);
        let mut node = self.ensure_root_capacity();
        for height in (0..self.height).rev() {
            // SAFETY: nodes above height 0 are inner nodes, and the tree is mutably borrowed.
            let inner = unsafe { node.inner() };
            let mut at = bound.child_in(inner);
            if self.is_full(inner.node(at), height) {
                self.make_space(inner, at, height, &bound, link);
                at = bound.child_in(inner);
            }
            inner.entries.counts[at] += 1;
            if at == 0 && !bound.is_in_or_after_child(inner, 0) {
                inner.entries.scores[0] = score;
                inner.entries.firsts[0] = Some(link);
            }
            node = self.child_mut(inner, at, height);
        }
        // SAFETY: nodes at height 0 are leaves, and the tree is mutably borrowed.
        let leaf = unsafe { node.leaf() };
        leaf.insert(bound.slot_in(leaf), link, score);
    }

    pub(super) fn first(&self) -> Option<MemberPtr> {
        // SAFETY: the leaf belongs to this tree, which is borrowed.
        Some(unsafe { self.locate_rank(0)?.leaf.as_ref() }.link(0))
    }

    /// Adds members that sort before all existing ones. `run` holds (member, score) pairs and must be in
    /// descending order.
    pub(super) fn prepend(&mut self, mut run: &[(MemberPtr, f64)]) {
        while let Some(&(last, score)) = run.first() {
            let mut pos = self.locate_rank(0);
            let pos = pos.as_mut().map(|pos| self.position_mut(pos));
            // SAFETY: this is a live leaf of the tree, which is mutably borrowed.
            let leaf = pos.map(|pos| unsafe { pos.leaf().leaf() });
            let Some((pos, leaf)) = pos.zip(leaf).filter(|(_, leaf)| leaf.len() < LEAF_CAPACITY) else {
                // SAFETY: callers pass links to live members.
                self.insert(last, score, unsafe { last.bytes() });
                run = &run[1..];
                continue;
            };
            let (now, later) = run.split_at(run.len().min(LEAF_CAPACITY - leaf.len()));
            leaf.prepend(now);
            self.len += now.len();
            let (first, score) = now[now.len() - 1];
            for level in 0..self.height {
                // SAFETY: the path consists of live inner nodes, and the tree is mutably borrowed.
                let entries = &mut unsafe { pos.step(level).0.inner() }.entries;
                entries.counts[0] += now.len() as u32;
                entries.scores[0] = score;
                entries.firsts[0] = Some(first);
            }
            run = later;
        }
    }

    fn ensure_root_capacity(&mut self) -> NodeMut {
        let Some(root) = self.root_mut() else {
            let first = self.new_leaf();
            self.root = Some(first.as_ptr());
            return first;
        };
        if !self.is_full(root.as_ptr(), self.height) {
            return root;
        }
        assert!(self.height < MAX_HEIGHT, "tree exceeds the maximum height");
        let child = self.child_entry(root.as_ptr(), self.height);
        let above = self.new_inner();
        // SAFETY: the inner node was just allocated and has no other references.
        unsafe { above.inner() }.insert(0, child);
        self.height += 1;
        self.root = Some(above.as_ptr());
        above
    }

    fn is_full(&self, node: NodePtr, height: usize) -> bool {
        // SAFETY: callers pass a live node of this tree with its correct height.
        unsafe {
            if height == 0 {
                leaf_ref(node).len() == LEAF_CAPACITY
            } else {
                inner_ref(node).len() == INNER_CAPACITY
            }
        }
    }

    /// Builds the parent's entry for a non-empty node.
    fn child_entry(&self, node: NodePtr, height: usize) -> ChildEntry {
        // SAFETY: callers pass a live node of this tree with its correct height, and its links point to live
        // members.
        unsafe {
            if height == 0 {
                let leaf = leaf_ref(node);
                let first = leaf.link(0);
                ChildEntry { score: first.score(), first, count: leaf.len, node }
            } else {
                let inner = inner_ref(node);
                ChildEntry { count: inner.total() as u32, node, ..inner.child(0) }
            }
        }
    }

    /// Makes space for `new` in the full child at `at`. `parent` must not be full.
    fn make_space(
        &mut self,
        parent: &mut Inner,
        at: usize,
        height: usize,
        bound: &SortedBound<'_>,
        new: MemberPtr,
    ) {
        let last = at + 1 == parent.len();
        let child = self.child_mut(parent, at, height);
        if height > 0 {
            // SAFETY: a child above height 0 is an inner node, and the tree is mutably borrowed.
            let child = unsafe { child.inner() };
            let at_end = last && bound.is_in_or_after_child(child, child.len() - 1);
            self.split_inner(parent, at, child, if at_end { INNER_CAPACITY - 2 } else { INNER_CAPACITY / 2 });
            return;
        }
        // SAFETY: a child at height 0 is a leaf, and the tree is mutably borrowed.
        let child = unsafe { child.leaf() };
        let slot = bound.slot_in(child);
        // If the new member goes before or after all members under `parent`, start a new leaf instead of
        // splitting. Insertion in sorted order then produces full leaves.
        if (last && slot == LEAF_CAPACITY) || (at == 0 && slot == 0) {
            self.add_leaf(parent, at + usize::from(slot > 0), new);
            return;
        }
        for (left, right) in [(at.checked_sub(1), Some(at)), (Some(at), Some(at + 1).filter(|_| !last))] {
            if let (Some(left), Some(right)) = (left, right) {
                let other = if left == at { right } else { left };
                if parent.entries.counts[other] as usize <= LEAF_FILL_LIMIT {
                    self.redistribute(parent, left, right, 0);
                    return;
                }
            }
        }
        let right = self.new_leaf();
        // SAFETY: the leaf was just allocated and has no other references.
        unsafe { right.leaf() }.take_back_of(child, LEAF_CAPACITY / 2);
        parent.insert(at + 1, self.child_entry(right.as_ptr(), 0));
        parent.entries.counts[at] = (LEAF_CAPACITY - LEAF_CAPACITY / 2) as u32;
    }

    /// Adds an empty leaf as the first or the last child of `parent`, at index `at`. `first` is the member
    /// that is about to be inserted into that leaf.
    fn add_leaf(&mut self, parent: &mut Inner, at: usize, first: MemberPtr) {
        let new = self.new_leaf();
        // SAFETY: the member that is about to be inserted is alive.
        let score = unsafe { first.score() };
        parent.insert(at, ChildEntry { score, first, count: 0, node: new.as_ptr() });
    }

    fn split_inner(&mut self, parent: &mut Inner, at: usize, child: &mut Inner, keep: usize) {
        let right = self.new_inner();
        // SAFETY: the inner node was just allocated and has no other references.
        unsafe { right.inner() }.take_back_of(child, INNER_CAPACITY - keep);
        let entry = self.child_entry(right.as_ptr(), 1);
        parent.entries.counts[at] -= entry.count;
        parent.insert(at + 1, entry);
    }

    // ---- removal ----

    /// Removes up to `max` members from `pos` onward within one leaf. Returns how many were removed.
    /// Afterward, no node of this tree points to them. They must stay alive until then.
    pub(super) fn remove_run(
        &mut self,
        pos: &mut TreePosition,
        max: usize,
        each: &mut dyn FnMut(MemberPtr),
    ) -> usize {
        let pos = self.position_mut(pos);
        // SAFETY: the position was just located in this tree, which is mutably borrowed.
        let node = unsafe { pos.leaf().leaf() };
        let n = max.min(node.len() - pos.slot());
        for link in node.links[pos.slot()..pos.slot() + n].iter().flatten() {
            each(*link);
        }
        node.remove(pos.slot(), n);
        self.len -= n;
        for height in 0..self.height {
            let (parent, at) = pos.step(self.height - 1 - height);
            // SAFETY: the path consists of live inner nodes, and the tree is mutably borrowed.
            let parent = unsafe { parent.inner() };
            parent.entries.counts[at] -= n as u32;
            self.rebalance(parent, at, height);
        }
        self.collapse_root();
        n
    }

    /// Updates `parent` after removals under its child at `at`. Merges or refills the child if it is
    /// underfull or empty.
    fn rebalance(&mut self, parent: &mut Inner, at: usize, height: usize) {
        // SAFETY: `height` is the height of this live child, and the tree is mutably borrowed.
        let len = unsafe {
            let node = parent.node(at);
            if height == 0 { leaf_ref(node).len() } else { inner_ref(node).len() }
        };
        if len > 0 {
            self.refresh_first(parent, at, height);
        }
        let min = if height == 0 { LEAF_MIN } else { INNER_MIN };
        if len >= min || parent.len() == 1 {
            return;
        }
        let left = at.saturating_sub(1);
        let right = left + 1;
        if self.merge(parent, left, right, height) {
            return;
        }
        self.redistribute(parent, left, right, height);
    }

    /// Updates the parent's entry if the first member of the child at `at` has changed.
    fn refresh_first(&mut self, parent: &mut Inner, at: usize, height: usize) {
        // SAFETY: `height` is the height of this live child, and the tree is mutably borrowed.
        let first = unsafe {
            let node = parent.node(at);
            if height == 0 { leaf_ref(node).link(0) } else { inner_ref(node).first(0) }
        };
        if first != parent.first(at) {
            // SAFETY: links in the tree point to live members.
            parent.entries.scores[at] = unsafe { first.score() };
            parent.entries.firsts[at] = Some(first);
        }
    }

    /// Merges two siblings if the result has spare capacity. One of them may be empty. Returns true if they
    /// were merged.
    fn merge(&mut self, parent: &mut Inner, left: usize, right: usize, height: usize) -> bool {
        let (left_node, right_node) =
            (self.child_mut(parent, left, height), self.child_mut(parent, right, height));
        if height == 0 {
            // SAFETY: these are two distinct live leaves, and the tree is mutably borrowed.
            let (a, b) = unsafe { (left_node.leaf(), right_node.leaf()) };
            if a.len() + b.len() > LEAF_FILL_LIMIT {
                return false;
            }
            a.take_front_of(b, b.len());
        } else {
            // SAFETY: these are two distinct live inner nodes, and the tree is mutably borrowed.
            let (a, b) = unsafe { (left_node.inner(), right_node.inner()) };
            if a.len() + b.len() > INNER_CAPACITY * 7 / 8 {
                return false;
            }
            a.take_front_of(b, b.len());
        }
        self.drop_node(right_node.as_ptr(), height);
        parent.entries.counts[left] += parent.entries.counts[right];
        parent.remove(right);
        // The merged node can be empty only if the entire tree is empty. `collapse_root` handles that case.
        if parent.entries.counts[left] > 0 {
            self.refresh_first(parent, left, height);
        }
        true
    }

    /// Splits the entries of two siblings evenly. The siblings must have enough entries in total that neither
    /// ends up empty.
    fn redistribute(&mut self, parent: &mut Inner, left: usize, right: usize, height: usize) {
        let (left_node, right_node) =
            (self.child_mut(parent, left, height), self.child_mut(parent, right, height));
        if height == 0 {
            // SAFETY: these are two distinct live leaves, and the tree is mutably borrowed.
            let (a, b) = unsafe { (left_node.leaf(), right_node.leaf()) };
            let half = (a.len() + b.len()) / 2;
            if a.len() > half {
                b.take_back_of(a, a.len() - half);
            } else {
                a.take_front_of(b, half - a.len());
            }
        } else {
            // SAFETY: these are two distinct live inner nodes, and the tree is mutably borrowed.
            let (a, b) = unsafe { (left_node.inner(), right_node.inner()) };
            let half = (a.len() + b.len()) / 2;
            if a.len() > half {
                b.take_back_of(a, a.len() - half);
            } else {
                a.take_front_of(b, half - a.len());
            }
        }
        parent.set(left, self.child_entry(left_node.as_ptr(), height));
        parent.set(right, self.child_entry(right_node.as_ptr(), height));
    }

    /// Replaces the root with its child for as long as the root has only one child. If the tree is empty,
    /// also frees the last leaf.
    fn collapse_root(&mut self) {
        while let Some(root) = self.root {
            if self.height > 0 {
                // SAFETY: a root above height 0 is an inner node, and the tree is mutably borrowed.
                let top = unsafe { inner_ref(root) };
                if top.len() > 1 {
                    return;
                }
                self.root = Some(top.node(0));
                self.drop_node(root, self.height);
                self.height -= 1;
            } else {
                if self.len == 0 {
                    self.root = None;
                    self.drop_node(root, 0);
                }
                return;
            }
        }
    }

    /// Updates a member's score in its leaf, without moving the member. Returns false and changes nothing if
    /// the new score would change the order, or if the member is the first or last of its leaf. On success,
    /// the caller must also store the score in the member.
    pub(super) fn rescore_in_place(&mut self, pos: &mut TreePosition, bytes: &[u8], new: f64) -> bool {
        let pos = self.position_mut(pos);
        // SAFETY: the position was just located in this tree, which is mutably borrowed.
        let (leaf, slot) = (unsafe { pos.leaf().leaf() }, pos.slot());
        // Do not update the first or the last member of a leaf in place. One neighbor of such a member is in
        // another leaf, and inner nodes may hold a copy of the first member's score.
        if slot == 0 || slot + 1 == leaf.len() {
            return false;
        }
        let bound = SortedBound::Member(new, bytes);
        let (before, after) = (leaf.link(slot - 1), leaf.link(slot + 1));
        // SAFETY: links in the tree point to live members.
        let fits = unsafe { bound.is_after(before.score(), before) && !bound.is_after(after.score(), after) };
        if fits {
            leaf.rounded_scores[slot] = new as f32;
        }
        fits
    }

    /// Checks all invariants.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let Some(root) = self.root else {
            return assert_eq!((self.len, self.leaves, self.inners), (0, 0, 0));
        };
        let mut leaves = vec![];
        let (count, inners) = self.check_subtree(root, self.height, &mut leaves);
        assert_eq!((count, leaves.len(), inners), (self.len, self.leaves as usize, self.inners as usize));
        let mut before: Option<(f64, &[u8])> = None;
        for node in leaves {
            // SAFETY: a live leaf of this tree.
            let leaf = unsafe { leaf_ref(node) };
            for slot in 0..leaf.len() {
                // SAFETY: links in the tree point to live members.
                let (score, bytes) = unsafe { (leaf.link(slot).score(), leaf.link(slot).bytes()) };
                assert_eq!(leaf.rounded_scores[slot], score as f32);
                assert!(before.is_none_or(|(s, b)| s < score || (s == score && b < bytes)));
                before = Some((score, bytes));
            }
        }
    }

    #[cfg(test)]
    fn check_subtree(&self, node: NodePtr, height: usize, leaves: &mut Vec<NodePtr>) -> (usize, usize) {
        if height == 0 {
            leaves.push(node);
            // SAFETY: a live leaf of this tree.
            return (unsafe { leaf_ref(node) }.len(), 0);
        }
        // SAFETY: a live inner node of this tree.
        let inner = unsafe { inner_ref(node) };
        assert!(inner.len() > 1, "inner node must have at least two children");
        let (mut total, mut inners) = (0, 1);
        for at in 0..inner.len() {
            let stored = inner.child(at);
            let (count, below) = self.check_subtree(stored.node, height - 1, leaves);
            let actual = self.child_entry(stored.node, height - 1);
            assert_eq!((stored.count as usize, stored.first), (count, actual.first));
            // SAFETY: links in the tree point to live members.
            assert_eq!(stored.score, unsafe { actual.first.score() });
            total += count;
            inners += below;
        }
        (total, inners)
    }
}
