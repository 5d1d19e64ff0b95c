//! The encoding of large sorted sets, which replaces the skiplist of Redis. Lookup by member takes O(1);
//! lookup by score, lexicographic bound or rank takes O(log n).
//!
//! A hash table owns the members, and each member is one allocation. A B+ tree holds non-owning pointers to
//! the members (*links*), ordered by score and then by the member's bytes. [`SortedSet`] always updates the
//! table and the tree together, which keeps the links valid.
//!
//! Every range query becomes a range of ranks: a [`SortedBound`] is converted to the number of members before
//! it.

mod barrier;
mod btree;
mod defrag;
mod member;
mod node;
#[cfg(test)]
mod tests;

pub use member::ScoredMember;

use crate::dict::{CursorScope, Dict, DictRef};
use crate::hash::hash_bytes;
use crate::prefetch;
use btree::BTree;
use member::MemberPtr;
use node::{Inner, Leaf};
use std::ops::Range;

/// Prefetch distance of an iteration, in members.
const PREFETCH_DISTANCE: usize = 8;

/// Whether a [`SortedBound`] falls before or after the members that equal it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BoundSide {
    /// Equal members come after the bound.
    Before,
    /// Equal members come before the bound.
    After,
}

/// A position between two members of a sorted set, used as the start or end of a range.
#[derive(Clone, Copy, Debug)]
pub enum SortedBound<'a> {
    /// Before or after all members with this score.
    Score(f64, BoundSide),
    /// Before or after the member with these bytes. Meaningful only if all scores are equal.
    Lex(&'a [u8], BoundSide),
    /// Just before the member with this score and these bytes, whether or not it exists.
    Member(f64, &'a [u8]),
}

/// The direction of an iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending.
    Forward,
    /// Descending.
    Backward,
}

/// A sorted set made of a hash table and a B+ tree. Scores are never NaN. Every `hash` argument must be
/// `hash_bytes` of the member.
#[derive(Default)]
pub struct SortedSet {
    tree: BTree,
    members: Dict<ScoredMember>,
}

impl Drop for SortedSet {
    fn drop(&mut self) {
        if let Some(root) = self.tree.root
            && !self.members.is_read_view()
        {
            self.tree.drop_subtree(root, self.tree.height);
        }
    }
}

impl SortedSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        SortedSet::default()
    }

    /// Returns a successor, and makes this set a read view; see [`Dict::share`].
    pub fn share(&self) -> SortedSet {
        let (members, link) = self.members.share_with_link();
        SortedSet { tree: BTree { link: Some(link), ..self.tree }, members }
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns true if there are no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the hash table of members, for lookups by hash.
    #[inline]
    pub fn table(&self) -> &Dict<ScoredMember> {
        &self.members
    }

    /// Returns the score of a member, or `None` if it is absent. `hash` must be the hash of `bytes`.
    #[inline]
    pub fn score(&self, hash: u64, bytes: &[u8]) -> Option<f64> {
        Some(self.members.get(hash, bytes)?.score())
    }

    /// Pre-sizes the hash table for `count` members. Does nothing if the table is already in use.
    pub fn reserve(&mut self, count: usize) {
        self.members.reserve(count);
    }

    /// Adds a member or updates its score. Returns the previous score, or `None` if the member is new.
    pub fn insert(&mut self, hash: u64, bytes: &[u8], score: f64) -> Option<f64> {
        debug_assert!(!score.is_nan());
        if self.members.begin_write() {
            return self.insert_shared(hash, bytes, score);
        }
        let Some(mut member) = self.members.get_mut(hash, bytes) else {
            self.insert_new(hash, bytes, score);
            return None;
        };
        let old = member.score();
        // 0.0 and -0.0 compare equal, so an existing zero score keeps its sign.
        if old == score {
            return Some(old);
        }
        let mut pos = self.tree.locate(&member);
        if self.tree.rescore_in_place(&mut pos, bytes, score) {
            member.set_score(score);
        } else {
            self.tree.remove_run(&mut pos, 1, &mut |_| {});
            member.set_score(score);
            self.tree.insert(member.link(), score, bytes);
        }
        Some(old)
    }

    /// The trees of read views point to the existing member, so a new score needs a new member.
    /// `Dict::get_mut` must not make it, because that would retire the old member while this tree still
    /// points to it.
    #[cold]
    #[inline(never)]
    fn insert_shared(&mut self, hash: u64, bytes: &[u8], score: f64) -> Option<f64> {
        let old = self.score(hash, bytes);
        if old != Some(score) {
            self.remove(hash, bytes);
            self.insert_new(hash, bytes, score);
        }
        old
    }

    #[inline(always)]
    fn insert_new(&mut self, hash: u64, bytes: &[u8], score: f64) {
        let member = self.members.insert_new(hash, ScoredMember::new(bytes, score));
        self.tree.insert(member.link(), score, bytes);
    }

    /// Adds members from an RDB file. An RDB file normally lists the members in descending order, so each
    /// member can be prepended without a tree search. Any other order also works. Returns false at the first
    /// duplicate, without adding the rest.
    pub fn load<'a>(&mut self, members: impl Iterator<Item = (&'a [u8], f64)>) -> bool {
        self.members.begin_write();
        let (mut run, mut first) =
            (Vec::with_capacity(members.size_hint().1.unwrap_or(0)), self.tree.first());
        let mut all_new = true;
        for (bytes, score) in members {
            let hash = hash_bytes(bytes);
            all_new = self.members.get(hash, bytes).is_none();
            if !all_new {
                break;
            }
            let link = self.members.insert_new(hash, ScoredMember::new(bytes, score)).link();
            // SAFETY: both links point to members that the table owns.
            if first.is_none_or(|first| unsafe { btree::is_before(link, first) }) {
                first = Some(link);
                run.push((link, score));
                continue;
            }
            self.tree.prepend(&run);
            run.clear();
            self.tree.insert(link, score, bytes);
        }
        self.tree.prepend(&run);
        all_new
    }

    /// Removes a member and returns its score.
    pub fn remove(&mut self, hash: u64, bytes: &[u8]) -> Option<f64> {
        self.members.delete(hash, bytes, |member| {
            self.tree.remove_run(&mut self.tree.locate(member), 1, &mut |_| {});
            member.score()
        })
    }

    /// Returns the zero-based rank and the score of a member.
    pub fn rank(&self, hash: u64, bytes: &[u8]) -> Option<(usize, f64)> {
        let score = self.score(hash, bytes)?;
        Some((self.tree.count_before(&SortedBound::Member(score, bytes)), score))
    }

    /// Returns the number of members before `bound`.
    pub fn count_before(&self, bound: SortedBound<'_>) -> usize {
        self.tree.count_before(&bound)
    }

    /// Iterates over the members with these ranks in `direction`. The range is clamped to the length of the
    /// set.
    pub fn range(&self, ranks: Range<usize>, direction: Direction) -> SortedSetIter<'_> {
        let end = ranks.end.min(self.len());
        let (tree, ranks) = (&self.tree, ranks.start..end);
        let mut iter = SortedSetIter { tree, ranks, direction, parent: None, leaf: None, slot: 0 };
        iter.seek();
        iter
    }

    /// Removes the members with these ranks, and passes every member to `each` before freeing it. Returns how
    /// many were removed.
    pub fn remove_range(&mut self, ranks: Range<usize>, each: &mut dyn FnMut(&[u8], f64)) -> usize {
        self.members.begin_write();
        let to_remove = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut removed = 0;
        while removed < to_remove {
            let mut pos = self.tree.locate_rank(ranks.start).expect("range was clamped to the set");
            let mut unlinked = Vec::with_capacity(node::LEAF_CAPACITY);
            removed += self.tree.remove_run(&mut pos, to_remove - removed, &mut |link| {
                prefetch(link.address());
                unlinked.push((link, 0));
            });
            for (link, hash) in &mut unlinked {
                // SAFETY: the table still owns the member.
                *hash = hash_bytes(unsafe { link.bytes() });
                self.members.prefetch_insertion(*hash);
            }
            for (link, hash) in unlinked {
                let is_match = |member: &ScoredMember| member.link() == link;
                let deleted = self
                    .members
                    .delete_matching(hash, is_match, |member| each(member.bytes(), member.score()));
                debug_assert!(deleted.is_some());
            }
        }
        removed
    }

    /// Visits members incrementally in hash table order; see [`Dict::scan_checked`].
    pub fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&[u8], f64)) -> u64 {
        self.members.scan_checked(cursor, CursorScope::Table, count, &mut |member| {
            visit(member.bytes(), member.score())
        })
    }

    /// Returns a random member. `random` must return 64 random bits per call.
    pub fn random(&self, random: &mut dyn FnMut() -> u64) -> Option<DictRef<'_, ScoredMember>> {
        self.members.random(random)
    }

    /// Returns the hash table of members.
    pub fn members(&self) -> &Dict<ScoredMember> {
        &self.members
    }

    /// Returns the bytes allocated for the table and the tree, excluding the members.
    pub fn memory_bytes(&self) -> usize {
        self.members.memory_bytes() + self.tree.memory_bytes()
    }

    /// Makes a deep copy by inserting every member into a new set.
    pub fn duplicate(&self) -> SortedSet {
        let mut copy = SortedSet::new();
        copy.reserve(self.len());
        assert!(copy.load(self.range(0..self.len(), Direction::Backward)), "members are distinct");
        copy
    }

    /// Checks that the tree is valid and agrees with the table.
    #[cfg(test)]
    fn check(&self) {
        self.tree.check();
        assert_eq!(self.tree.len, self.members.len());
    }
}

impl<'a> DictRef<'a, ScoredMember> {
    /// Returns the bytes and score with the lifetime of the table borrow.
    #[inline]
    pub fn into_pair(self) -> (&'a [u8], f64) {
        // SAFETY: the table is borrowed for `'a`, so the block stays alive and unchanged.
        unsafe { (self.link().bytes(), self.score()) }
    }
}

impl std::fmt::Debug for SortedSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SortedSet({} members)", self.len())
    }
}

/// An iterator over members and their scores in rank order, ascending or descending.
pub struct SortedSetIter<'a> {
    tree: &'a BTree,
    /// The ranks that remain.
    ranks: Range<usize>,
    direction: Direction,
    /// The parent of `leaf`, and the index of `leaf` in it.
    parent: Option<(&'a Inner, usize)>,
    leaf: Option<&'a Leaf>,
    /// The slot of the next member. Out of range once `leaf` is exhausted.
    slot: usize,
}

impl<'a> SortedSetIter<'a> {
    /// Descends from the root to the next member.
    #[inline]
    fn seek(&mut self) -> Option<&'a Leaf> {
        let rank = match self.direction {
            Direction::Forward => self.ranks.clone().next(),
            Direction::Backward => self.ranks.clone().next_back(),
        };
        let pos = self.tree.locate_rank(rank?)?;
        let parent = self.tree.height.checked_sub(1).and_then(|level| pos.path[level]);
        // SAFETY: nodes stay alive and unchanged as long as the tree is borrowed.
        unsafe {
            self.parent = parent.map(|(node, at)| (node.as_ref(), at));
            self.leaf = Some(pos.leaf.as_ref());
        }
        self.slot = pos.slot;
        self.leaf
    }

    /// Moves to the neighboring leaf, which usually has the same parent.
    #[inline(never)]
    fn next_leaf(&mut self) -> Option<&'a Leaf> {
        let (parent, at) = self.parent?;
        let is_forward = self.direction == Direction::Forward;
        let at = if is_forward { at + 1 } else { at.wrapping_sub(1) };
        if at >= parent.len() {
            return self.seek();
        }
        // SAFETY: the children of this node are leaves, and the tree is borrowed.
        let leaf: &Leaf = unsafe { parent.node(at).cast().as_ref() };
        (self.parent, self.leaf) = (Some((parent, at)), Some(leaf));
        self.slot = if is_forward { 0 } else { leaf.len() - 1 };
        self.leaf
    }
}

impl<'a> Iterator for SortedSetIter<'a> {
    type Item = (&'a [u8], f64);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.ranks.is_empty() {
            return None;
        }
        let mut leaf = self.leaf?;
        if self.slot >= leaf.len() {
            leaf = self.next_leaf()?;
        }
        let link = leaf.link(self.slot);
        match self.direction {
            Direction::Forward => {
                prefetch_link(leaf, self.slot + PREFETCH_DISTANCE);
                self.slot += 1;
                self.ranks.start += 1;
            }
            Direction::Backward => {
                prefetch_link(leaf, self.slot.wrapping_sub(PREFETCH_DISTANCE));
                self.slot = self.slot.wrapping_sub(1);
                self.ranks.end -= 1;
            }
        }
        // SAFETY: links in the tree point to members of the table, which is borrowed for `'a`.
        Some(unsafe { (link.bytes(), link.score()) })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl ExactSizeIterator for SortedSetIter<'_> {}

#[inline(always)]
fn prefetch_link(leaf: &Leaf, slot: usize) {
    if let Some(Some(link)) = leaf.links.get(slot) {
        prefetch(MemberPtr::address(*link));
    }
}
