//! The encoding of large sorted sets, which replaces the skiplist of Redis. Lookup by member takes O(1);
//! lookup by score, lexicographic bound or rank takes O(log n).
//!
//! Members and scores are packed into *leaves* (`leaf`), ordered by score and then by the member's bytes.
//! A B+ tree (`tree`) orders the leaves, and an index (`index`) finds the leaf of a member. Both refer to a
//! leaf by its ID, so a leaf can be copied for a read view, or moved, without changing either.
//!
//! Every range query becomes a range of ranks: a [`SortedBound`] is converted to the number of members before
//! it.

mod index;
mod leaf;
mod packed;
#[cfg(test)]
mod tests;
mod tree;
mod write;

use crate::defrag::defrag_box;
use crate::dict::{CursorFormat, CursorScope, DictStats, PREFETCH_BATCH_SIZE};
use crate::hash::hash_bytes;
use crate::shared::{Share, Shared, SharedVec};
use crate::{keys_equal, prefetch};
use aikv_sys::defrag::Defragger;
use index::{Bucket, FINGERPRINT_BITS, Fingerprint, MemberIndex};
use leaf::{Leaf, LeafCursor, ScoreKey};
use packed::partition_point;
use std::cmp::Ordering;
use std::ops::Range;
use tree::{Node, Path};

/// The average memory of the tree for each leaf.
const TREE_BYTES_PER_LEAF: usize = 22;
/// A scan looks up at most about this many members together.
const SCAN_BATCH_SIZE: usize = 64;
/// Defrag cursors below this value are ranks. Any other is this value plus a segment of the index.
const INDEX_CURSOR_BASE: u64 = 1 << 63;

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

/// A [`SortedBound`] in the form that comparisons need. A part that is `None` equals that of any member.
#[derive(Clone, Copy)]
struct Probe<'a> {
    key: Option<ScoreKey>,
    member: Option<&'a [u8]>,
    side: BoundSide,
}

impl<'a> Probe<'a> {
    #[inline(always)]
    fn after_member(key: ScoreKey, member: &'a [u8]) -> Probe<'a> {
        Probe { key: Some(key), member: Some(member), side: BoundSide::After }
    }

    /// Returns the first of the ordered `members` that comes after the probe, or their end. None of them may
    /// have a lower score. Reads the bytes only of members with the probe's score.
    #[inline(always)]
    fn skip_ties<'b>(
        self,
        members: Range<usize>,
        key: impl Fn(usize) -> ScoreKey,
        member: impl Fn(usize) -> &'b [u8],
    ) -> usize {
        let Range { start, end } = members;
        if start == end || self.key.is_some_and(|own| key(start) != own) {
            return start;
        }
        std::hint::cold_path();
        let ties =
            self.key.map_or(end - start, |own| partition_point(end - start, |at| key(start + at) == own));
        let is_after = |at| {
            let order = self.member.map_or(Ordering::Equal, |own| own.cmp(member(start + at)));
            order.is_gt() || (order.is_eq() && self.side == BoundSide::After)
        };
        start + partition_point(ties, is_after)
    }
}

/// A leaf's place in the [`LeafTable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LeafId(u32);

/// The leaves by ID. No leaf is empty.
#[derive(Default)]
struct LeafTable(SharedVec<Option<Shared<Leaf>>>);

impl LeafTable {
    #[inline(always)]
    fn get(&self, id: LeafId) -> &Leaf {
        self.0[id.0 as usize].as_ref().expect("the ID is in use")
    }
}

/// A large sorted set. Scores are never NaN, and -0 is stored as 0. Every `hash` argument must be
/// `hash_bytes` of the member.
#[derive(Default)]
pub struct SortedSet {
    root: Box<Node>,
    index: MemberIndex,
    leaves: LeafTable,
    /// The unused IDs, and some past the end of `leaves`, which grows only when this list is empty.
    free_ids: Box<SharedVec<u32>>,
    leaf_count: u32,
    /// The memory of the leaves and their external members.
    leaf_bytes: usize,
}

impl SortedSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        SortedSet::default()
    }

    /// Returns a successor, and makes this set a read view; see [`Share::share`].
    pub fn share(&self) -> SortedSet {
        SortedSet {
            root: self.root.share(),
            index: self.index.share(),
            leaves: LeafTable(self.leaves.0.share()),
            free_ids: self.free_ids.share(),
            ..*self
        }
    }

    /// Returns the number of members.
    #[inline]
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns true if there are no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline(always)]
    fn leaf(&self, id: LeafId) -> &Leaf {
        self.leaves.get(id)
    }

    /// Returns the bucket of a member, and its leaf and its place there if it exists.
    #[inline(always)]
    fn find(&self, hash: u64, bytes: &[u8]) -> (Bucket, Option<(LeafId, &Leaf, LeafCursor)>) {
        let (bucket, ids) = self.index.find(hash);
        for id in ids {
            let leaf = self.leaf(id);
            if let Some(at) = leaf.find(bucket.print.tag(), bytes) {
                return (bucket, Some((id, leaf, at)));
            }
        }
        (bucket, None)
    }

    /// Finds the leaf that has the last member before `probe`, or else the first leaf.
    #[inline(always)]
    fn descend(&self, probe: Probe<'_>) -> Path {
        self.root.find(probe, |id| self.leaf(id).first_member())
    }

    /// Finds the leaf that has this member, or should get it. There must be a leaf.
    #[inline(always)]
    fn path_to(&self, key: ScoreKey, bytes: &[u8]) -> Path {
        self.descend(Probe::after_member(key, bytes))
    }

    /// Returns the score of a member, or `None` if it is absent.
    pub fn score(&self, hash: u64, bytes: &[u8]) -> Option<f64> {
        let (_, leaf, at) = self.find(hash, bytes).1?;
        Some(leaf.key(at.slot).score())
    }

    /// Passes the score of each member to `each`. Works on several members in stages, so that their cache
    /// misses overlap.
    pub fn scores<'a>(&self, mut members: impl Iterator<Item = &'a [u8]>, mut each: impl FnMut(Option<f64>)) {
        let mut batch = [(&[][..], 0, None::<&Leaf>, LeafCursor::default()); PREFETCH_BATCH_SIZE];
        while let len @ 1.. = batch.iter_mut().zip(&mut members).map(|(row, member)| row.0 = member).count() {
            for (member, hash, ..) in &mut batch[..len] {
                *hash = hash_bytes(member);
                self.prefetch_segment(*hash);
            }
            for (_, hash, ..) in &batch[..len] {
                self.prefetch_pairs(*hash);
            }
            for (_, hash, leaf, _) in &mut batch[..len] {
                let id = self.index.find(*hash).1.next();
                *leaf = id.map(|id| self.leaf(id)).inspect(|leaf| prefetch::<Leaf>(*leaf));
            }
            for leaf in batch[..len].iter().filter_map(|row| row.2) {
                leaf.prefetch_lookup();
            }
            for (member, hash, leaf, at) in &mut batch[..len] {
                *at = leaf.map_or(*at, |leaf| leaf.guess(self.index.fingerprint(*hash).tag(), member));
            }
            for (member, hash, leaf, mut at) in batch[..len].iter().copied() {
                each(leaf.and_then(|leaf| match leaf.next(&mut at) {
                    (guess, score) if keys_equal(guess, member) => Some(score),
                    _ => self.score(hash, member),
                }));
            }
        }
    }

    /// Returns the zero-based rank and the score of a member.
    pub fn rank(&self, hash: u64, bytes: &[u8]) -> Option<(usize, f64)> {
        let (_, leaf, at) = self.find(hash, bytes).1?;
        let key = leaf.key(at.slot);
        Some((self.root.rank_of(self.path_to(key, bytes)) + at.slot, key.score()))
    }

    /// Returns the number of members before `bound`.
    pub fn count_before(&self, bound: SortedBound<'_>) -> usize {
        if self.is_empty() {
            return 0;
        }
        let (score, member, side) = match bound {
            SortedBound::Score(score, side) => (Some(score), None, side),
            SortedBound::Lex(member, side) => (None, Some(member), side),
            SortedBound::Member(score, member) => (Some(score), Some(member), BoundSide::Before),
        };
        let probe = Probe { key: score.map(ScoreKey::new), member, side };
        let path = self.descend(probe);
        self.root.rank_of(path) + self.leaf(path.leaf).count_before(probe)
    }

    /// Iterates over the members with these ranks in `direction`. The range is clamped to the length of the
    /// set.
    pub fn range(&self, ranks: Range<usize>, direction: Direction) -> SortedSetIter<'_> {
        let ranks = ranks.start..ranks.end.min(self.len());
        SortedSetIter { set: self, ranks, direction, leaf: None, at: LeafCursor::default(), in_leaf: 0 }
    }

    /// Visits about `count` members in the order of their fingerprints, with the cursors and the guarantees
    /// of [`Dict::scan_checked`](crate::dict::Dict::scan_checked).
    pub fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&[u8], f64)) -> u64 {
        const UNUSED_BITS: u32 = CursorFormat::BITS - FINGERPRINT_BITS;
        let format = self.index.cursor_format();
        let start = format.decode(cursor, CursorScope::Table);
        let step = 1 << FINGERPRINT_BITS.saturating_sub(format.position_bits(CursorScope::Table));
        let (mut at, mut remaining) = ((start.cursor >> UNUSED_BITS) as u32, start.count(count).max(1));
        let mut pairs = Vec::with_capacity(2 * SCAN_BATCH_SIZE);
        while remaining > 0 && at < 1 << FINGERPRINT_BITS {
            // Even the densest fingerprints have fewer than the wanted members in this distance, on average.
            let distance = (remaining.min(SCAN_BATCH_SIZE) as u64 * 5) << (FINGERPRINT_BITS - 3);
            let distance = (distance / self.len().max(1) as u64).clamp(1, 1 << FINGERPRINT_BITS) as u32;
            let end = (at + distance).next_multiple_of(step).min(1 << FINGERPRINT_BITS);
            pairs.clear();
            self.index.collect(at..end, &mut pairs);
            (at, remaining) = (end, remaining.saturating_sub(pairs.len()));
            // Members with one fingerprint in one leaf are all found through the first of their pairs.
            pairs.sort_unstable();
            pairs.dedup();
            self.visit_pairs(&pairs, visit);
        }
        format.encode(start.at(u64::from(at % (1 << FINGERPRINT_BITS)) << UNUSED_BITS), CursorScope::Table)
    }

    /// Visits the members of distinct pairs. Works in stages, so that their cache misses overlap.
    fn visit_pairs(&self, pairs: &[(u32, LeafId)], visit: &mut dyn FnMut(&[u8], f64)) {
        for (_, id) in pairs {
            self.leaf(*id).prefetch_lookup();
        }
        let mut candidates = Vec::with_capacity(2 * pairs.len());
        for &(print, id) in pairs {
            let (leaf, print) = (self.leaf(id), Fingerprint(print));
            // The only member of the leaf with this tag needs no check of its fingerprint.
            let slots = leaf.slots_with(print.tag());
            let is_alone = slots.clone().nth(1).is_none();
            for slot in slots {
                candidates.push((leaf, leaf.prefetch_slot(slot), print, is_alone));
            }
        }
        for (leaf, at, print, is_alone) in candidates {
            if is_alone || self.index.fingerprint(leaf.hash_at(at)) == print {
                let (member, score) = leaf.next(&mut { at });
                visit(member, score);
            }
        }
    }

    /// See [`Dict::is_last_restart`](crate::dict::Dict::is_last_restart).
    pub fn is_last_restart(&self, cursor: u64) -> bool {
        self.index.cursor_format().is_last_restart(cursor)
    }

    /// The first stage of prefetching a lookup. Each stage reads what the one before it has fetched.
    #[inline]
    pub fn prefetch_segment(&self, hash: u64) {
        self.index.prefetch_segment(self.index.fingerprint(hash));
    }

    /// The second stage of prefetching a lookup.
    #[inline]
    pub fn prefetch_pairs(&self, hash: u64) {
        self.index.prefetch_pairs(self.index.fingerprint(hash));
    }

    /// The last stage of prefetching a lookup.
    #[inline]
    pub fn prefetch_leaf(&self, hash: u64) {
        if let Some(id) = self.index.find(hash).1.next() {
            self.leaf(id).prefetch_lookup();
        }
    }

    /// Returns the statistics of the index.
    pub fn stats(&self) -> DictStats {
        self.index.stats()
    }

    /// Returns the bytes allocated for the set and its members. Two small parts are estimates: the tree, and
    /// each leaf's list of external members.
    pub fn memory_bytes(&self) -> usize {
        let tree = size_of::<Node>() + self.leaf_count as usize * TREE_BYTES_PER_LEAF;
        let ids = self.leaves.0.memory_bytes() + size_of_val(&*self.free_ids) + self.free_ids.memory_bytes();
        self.leaf_bytes + self.index.memory_bytes() + tree + ids
    }

    /// Makes a deep copy by inserting every member into a new set, which has its own scan cursors. Unlike
    /// [`Self::copy_range`], needs no temporary memory.
    pub fn duplicate(&self) -> SortedSet {
        let mut copy = SortedSet::new();
        assert!(copy.load(self.range(0..self.len(), Direction::Backward)), "members are distinct");
        copy
    }

    /// Defragments one leaf, or one segment of the index. Start with cursor 0. Returns the next cursor, or
    /// `None` when done. The set may change between calls. Skips what a read view has too.
    pub fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> Option<u64> {
        if let Some(segment) = cursor.checked_sub(INDEX_CURSOR_BASE) {
            return self.index.defrag(segment as usize, defragger).then_some(cursor + 1);
        }
        if cursor >= self.len() as u64 {
            defrag_box(&mut self.root, defragger);
            defrag_box(&mut self.free_ids, defragger);
            self.free_ids.defrag(defragger);
            self.leaves.0.defrag(defragger);
            return Some(INDEX_CURSOR_BASE);
        }
        let (path, slot) = self.root.find_rank(cursor as usize);
        self.root.defrag(path, defragger);
        let shared = self.leaves.0.get_unshared(path.leaf.0 as usize).and_then(Option::as_mut);
        if let Some(leaf) = shared.and_then(|shared| shared.defrag(defragger)) {
            leaf.defrag(defragger);
        }
        Some(cursor + (self.leaf(path.leaf).len() - slot) as u64)
    }
}

impl std::fmt::Debug for SortedSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SortedSet({} members)", self.len())
    }
}

/// An iterator over members and their scores in rank order, ascending or descending.
pub struct SortedSetIter<'a> {
    set: &'a SortedSet,
    /// The ranks that remain after those in `leaf`.
    ranks: Range<usize>,
    direction: Direction,
    leaf: Option<&'a Leaf>,
    at: LeafCursor,
    /// The number of members that remain in `leaf`.
    in_leaf: usize,
}

impl SortedSetIter<'_> {
    /// Descends from the root to the next member. Returns `None` at the end.
    #[inline(never)]
    fn next_leaf(&mut self) -> Option<()> {
        let is_forward = self.direction == Direction::Forward;
        let rank = if is_forward { self.ranks.clone().next() } else { self.ranks.clone().next_back() }?;
        let (path, slot) = self.set.root.find_rank(rank);
        let leaf = self.set.leaf(path.leaf);
        if is_forward {
            self.in_leaf = self.ranks.len().min(leaf.len() - slot);
            self.ranks.start += self.in_leaf;
        } else {
            self.in_leaf = self.ranks.len().min(slot + 1);
            self.ranks.end -= self.in_leaf;
        }
        (self.leaf, self.at) = (Some(leaf), leaf.cursor(slot + usize::from(!is_forward)));
        Some(())
    }
}

impl<'a> Iterator for SortedSetIter<'a> {
    type Item = (&'a [u8], f64);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.in_leaf == 0 {
            self.next_leaf()?;
        }
        self.in_leaf -= 1;
        Some(match self.direction {
            Direction::Forward => self.leaf?.next(&mut self.at),
            Direction::Backward => self.leaf?.previous(&mut self.at),
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.in_leaf + self.ranks.len();
        (len, Some(len))
    }
}

impl ExactSizeIterator for SortedSetIter<'_> {}
