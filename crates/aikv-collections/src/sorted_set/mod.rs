//! The encoding of large sorted sets, which replaces the skiplist of Redis. Lookup by member takes O(1);
//! lookup by score, lexicographic bound or rank takes O(log n).
//!
//! A hash table owns the members, and each member is one allocation. A B+ tree holds non-owning pointers to
//! the members (*links*), ordered by score and then by the member's bytes. [`SortedSet`] always updates the
//! table and the tree together, which keeps the links valid.
//!
//! Every range query becomes a range of ranks: a [`SortedBound`] is converted to the number of members before
//! it.

mod btree;
mod defrag;
mod member;
mod node;
#[cfg(test)]
mod tests;

pub use member::ScoredMember;

use crate::dict::{CLIENT_CURSOR_BITS, Dict, DictRef};
use crate::hash::hash_bytes;
use crate::prefetch;
use btree::BTree;
use member::MemberPtr;
use node::Leaf;
use std::marker::PhantomData;
use std::ops::Range;
use std::ptr::NonNull;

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
    /// The tree is dropped before `members`. The order does not matter, because dropping one of these fields
    /// never accesses the other.
    tree: BTree,
    members: Dict<ScoredMember>,
}

impl SortedSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        SortedSet::default()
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
        let Some(mut member) = self.members.get_mut(hash, bytes) else {
            let member = self.members.insert_new(hash, ScoredMember::new(bytes, score));
            self.tree.insert(member.link(), score, bytes);
            return None;
        };
        let (old, link) = (member.score(), member.link());
        if old == score {
            // Nothing to update. 0.0 and -0.0 compare equal, so an existing zero score keeps its sign.
        } else if self.tree.rescore_in_place(link, bytes, old, score) {
            member.set_score(score);
        } else {
            self.tree.remove(old, bytes, link);
            member.set_score(score);
            self.tree.insert(link, score, bytes);
        }
        Some(old)
    }

    /// Adds members from an RDB file. An RDB file normally lists the members in descending order, so each
    /// member can be prepended without a tree search. Any other order also works. Returns false at the first
    /// duplicate, without adding the rest.
    pub fn load<'a>(&mut self, members: impl Iterator<Item = (&'a [u8], f64)>) -> bool {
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
        let (score, link) = {
            let member = self.members.get(hash, bytes)?;
            (member.score(), member.link())
        };
        self.tree.remove(score, bytes, link);
        self.members.remove(hash, bytes);
        Some(score)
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
        let remaining = end.saturating_sub(ranks.start);
        let first = match direction {
            Direction::Forward => ranks.start,
            Direction::Backward => end.wrapping_sub(1),
        };
        let pos = if remaining > 0 { self.tree.locate_rank(first) } else { None };
        let (leaf, slot) = pos.map_or((None, 0), |pos| (Some(pos.leaf), pos.slot));
        SortedSetIter { leaf, slot, remaining, direction, set: PhantomData }
    }

    /// Removes the members with these ranks, and passes every member to `each` before freeing it. Returns how
    /// many were removed.
    pub fn remove_range(&mut self, ranks: Range<usize>, each: &mut dyn FnMut(&[u8], f64)) -> usize {
        let to_remove = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut removed = 0;
        while removed < to_remove {
            let pos = self.tree.locate_rank(ranks.start).expect("range was clamped to the set");
            let mut unlinked = Vec::with_capacity(node::LEAF_CAPACITY);
            removed += self.tree.remove_run(pos, to_remove - removed, &mut |link| {
                prefetch(link.address());
                unlinked.push((link, 0));
            });
            for (link, hash) in &mut unlinked {
                // SAFETY: the table still owns the member.
                *hash = hash_bytes(unsafe { link.bytes() });
                self.members.prefetch_insertion(*hash);
            }
            for (link, hash) in unlinked {
                // SAFETY: the table still owns the member.
                let (bytes, score) = unsafe { (link.bytes(), link.score()) };
                each(bytes, score);
                let member = self.members.remove(hash, bytes);
                debug_assert!(member.is_some_and(|member| member.link() == link));
            }
        }
        removed
    }

    /// Visits members incrementally in hash table order; see [`Dict::scan_checked`].
    pub fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&[u8], f64)) -> u64 {
        self.members.scan_checked(cursor, CLIENT_CURSOR_BITS, count, &mut |member| {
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
    leaf: Option<NonNull<Leaf>>,
    slot: usize,
    remaining: usize,
    direction: Direction,
    set: PhantomData<&'a SortedSet>,
}

impl<'a> Iterator for SortedSetIter<'a> {
    type Item = (&'a [u8], f64);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining == 0 {
            return None;
        }
        self.remaining -= 1;
        // SAFETY: leaves stay alive and unchanged as long as the set is borrowed.
        let leaf = unsafe { self.leaf?.as_ref() };
        let link = leaf.link(self.slot);
        match self.direction {
            Direction::Forward => {
                prefetch_link(leaf, self.slot + PREFETCH_DISTANCE);
                self.slot += 1;
                if self.slot == leaf.len() {
                    self.leaf = leaf.next;
                    self.slot = 0;
                }
            }
            Direction::Backward => {
                prefetch_link(leaf, self.slot.wrapping_sub(PREFETCH_DISTANCE));
                if self.slot == 0 {
                    self.leaf = leaf.prev;
                    // SAFETY: as above.
                    self.slot = self.leaf.map_or(0, |prev| unsafe { prev.as_ref() }.len() - 1);
                } else {
                    self.slot -= 1;
                }
            }
        }
        // SAFETY: links in the tree point to members of the table, which is borrowed for `'a`.
        Some(unsafe { (link.bytes(), link.score()) })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for SortedSetIter<'_> {}

#[inline(always)]
fn prefetch_link(leaf: &Leaf, slot: usize) {
    if let Some(Some(link)) = leaf.links.get(slot) {
        prefetch(MemberPtr::address(*link));
    }
}
