//! Incremental active defragmentation of a large sorted set: first the tree nodes and members, leaf by leaf,
//! and then the hash table.
//!
//! A member's address is stored in the table and in a leaf. If the member is the first of a subtree, the
//! parent's entry for that subtree also stores the address. A leaf's address is stored only in its parent.
//!
//! A set that shares pieces with read views is skipped, so this module writes to nodes without the barrier.

use super::SortedSet;
use super::btree::BTree;
use super::hash_bytes;
use super::member::MemberPtr;
use aikv_sys::defrag::Defragger;
use std::alloc::Layout;

/// Cursors below this value are ranks in the tree. Any other cursor is this value plus a hash table cursor.
const TABLE_CURSOR_BASE: u64 = 1 << 63;

impl SortedSet {
    /// Defragments one leaf with its members (up to 62), or one bucket of the table. Start with cursor 0.
    /// Returns the next cursor, or `None` when done. The set may change between calls.
    ///
    /// Moving members and nodes is safe because only the tree and the table hold their addresses, and every
    /// stored address is updated before the call returns. No iterator can exist while the set is mutably
    /// borrowed.
    pub fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> Option<u64> {
        if self.members.is_shared() {
            return None;
        }
        if cursor < TABLE_CURSOR_BASE {
            let members = &mut self.members;
            let next = self.tree.defrag_leaf(cursor as usize, defragger, &mut |link, defragger| {
                // SAFETY: links in the tree point to live members.
                if !unsafe { defragger.should_move(link.address()) } {
                    defragger.misses += 1;
                    return link;
                }
                // SAFETY: links in the tree point to live members, and `bytes` is not used after the move.
                let bytes = unsafe { link.bytes() };
                let member = members.get_mut(hash_bytes(bytes), bytes);
                let mut member = member.expect("tree member must be in the table");
                member.defrag(defragger);
                member.link()
            });
            return Some(next.map_or(TABLE_CURSOR_BASE, |rank| rank as u64));
        }
        // The members themselves were moved with their leaves.
        match self.members.defrag_step(cursor - TABLE_CURSOR_BASE, defragger, &mut |_, _| ()) {
            0 => None,
            next => Some(TABLE_CURSOR_BASE + next),
        }
    }
}

impl BTree {
    /// Moves the leaf that contains `rank`, and every inner node whose subtree starts with that leaf. Calls
    /// `member` to move each member of the leaf. Returns the first rank after the leaf, if any.
    fn defrag_leaf(
        &mut self,
        rank: usize,
        defragger: &mut Defragger,
        member: &mut dyn FnMut(MemberPtr, &mut Defragger) -> MemberPtr,
    ) -> Option<usize> {
        let mut pos = self.locate_rank(rank)?;
        let first_above = pos.path[..self.height]
            .iter()
            .rposition(|step| step.is_some_and(|(_, at)| at > 0))
            .map_or(0, |level| level + 1);
        for level in first_above..self.height {
            let (node, at) = pos.path[level].expect("path must cover every level");
            // SAFETY: this is a live inner node of the tree, which is mutably borrowed. Only its parent (or
            // `root`) holds its address, and that is updated below.
            let moved = unsafe { defragger.maybe_move(node.cast(), Layout::new::<super::node::Inner>()) };
            if let Some(new) = moved {
                self.replace_child(&pos, level, new);
                pos.path[level] = Some((new.cast(), at));
            }
        }
        // SAFETY: as above, for a leaf.
        let moved = unsafe { defragger.maybe_move(pos.leaf.cast(), Layout::new::<super::node::Leaf>()) };
        if let Some(new) = moved {
            self.replace_child(&pos, self.height, new);
            pos.leaf = new.cast();
        }
        // SAFETY: the leaf is alive, and the tree is mutably borrowed.
        let leaf = unsafe { pos.leaf.as_mut() };
        for slot in 0..leaf.len() {
            let old = leaf.link(slot);
            let new = member(old, defragger);
            if new != old {
                leaf.links[slot] = Some(new);
                if slot == 0 {
                    self.replace_first(&pos, new);
                }
            }
        }
        let next_rank = rank - pos.slot + leaf.len();
        (next_rank < self.len).then_some(next_rank)
    }

    /// Updates the parent of a moved node to point to `new`. `level` is the moved node's index in the path.
    /// The leaf is at level `height`.
    fn replace_child(&mut self, pos: &super::btree::TreePosition, level: usize, new: super::node::NodePtr) {
        match level.checked_sub(1).and_then(|above| pos.path[above]) {
            None => self.root = Some(new),
            // SAFETY: the parent is a live inner node of this tree, which is mutably borrowed.
            Some((mut parent, at)) => unsafe { parent.as_mut() }.entries.children[at] = Some(new),
        }
    }

    /// Updates the ancestors of a leaf after the leaf's first member has moved to `new`. An ancestor needs
    /// the update only if one of its children starts with that member.
    fn replace_first(&mut self, pos: &super::btree::TreePosition, new: MemberPtr) {
        for (mut node, at) in pos.path[..self.height].iter().rev().flatten().copied() {
            // SAFETY: the path consists of live inner nodes of this tree, which is mutably borrowed.
            unsafe { node.as_mut() }.entries.firsts[at] = Some(new);
            if at > 0 {
                return;
            }
        }
    }
}
