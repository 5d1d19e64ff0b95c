//! The writes of a sorted set, which keep the leaves, the tree and the index in agreement.

use super::index::Bucket;
use super::leaf::{Leaf, LeafCursor, MAX_MEMBERS, ScoreKey, external_bytes};
use super::tree::{Node, Path, Span};
use super::{LeafId, SortedSet};
use crate::hash::hash_bytes;
use crate::shared::Shared;
use std::mem::take;
use std::ops::Range;

/// A smaller set is likely to be in the CPU's cache.
const MIN_PREFETCHED_LEN: usize = 20_000;
/// A pop prefetches for this many later ones at once, so that their cache misses overlap.
const POP_BATCH: usize = 8;
/// A sparse leaf looks for a neighbor with room once in this many removals.
const MERGE_INTERVAL: usize = 4;
/// Removing one pair from the index takes about as long as filtering this many.
const PAIRS_PER_REMOVAL: usize = 8;

impl SortedSet {
    /// Adds a member or updates its score. Returns the previous score, or `None` if the member is new.
    pub fn insert(&mut self, hash: u64, bytes: &[u8], score: f64) -> Option<f64> {
        debug_assert!(!score.is_nan());
        let ((bucket, found), key) = (self.find(hash, bytes), ScoreKey::new(score));
        let Some((id, leaf, at)) = found else {
            self.insert_new(bucket, hash, bytes, key);
            return None;
        };
        let old = leaf.key(at.slot);
        if old == key {
            return Some(old.score());
        }
        if leaf.can_rescore(at.slot, key) {
            self.edit_leaf(id, |leaf| leaf.rescore(at.slot, bytes, key));
        } else {
            // The member's pair stays in the index, with an ID that is not read until it is replaced.
            self.prefetch_write(leaf);
            self.remove_members(self.path_to(old, bytes), at..leaf.after(at));
            let new_id = self.place(bucket.print.tag(), hash, bytes, key);
            if new_id != id {
                self.index.relocate(bucket, id, new_id);
            }
            self.compact_ids();
        }
        Some(old.score())
    }

    /// Adds members in any order, and fastest in the descending order of an RDB file. Returns false at the
    /// first duplicate, without adding the rest.
    pub fn load<'a>(&mut self, members: impl Iterator<Item = (&'a [u8], f64)>) -> bool {
        let mut run = Vec::with_capacity(members.size_hint().1.unwrap_or(0).min(MAX_MEMBERS));
        let mut members = members.map(|(bytes, score)| (ScoreKey::new(score), bytes)).peekable();
        while let Some((key, bytes)) = members.next() {
            let hash = hash_bytes(bytes);
            let (bucket, None) = self.find(hash, bytes) else { return false };
            self.insert_new(bucket, hash, bytes, key);
            // The members that follow enter the first leaf together. A known fingerprint ends the run, so
            // that the next round compares the member with all earlier ones.
            let (path, _) = self.root.find_rank(0);
            let leaf = self.leaves.get(path.leaf);
            let (mut lowest, mut run_bytes) = ((leaf.key(0), leaf.first_member()), 0);
            while let Some(&(key, bytes)) = members.peek()
                && (key, bytes) < lowest
                && leaf.has_room(run.len(), run_bytes, bytes)
                && let Some(bucket) = self.index.find_unused(hash_bytes(bytes))
            {
                self.index.insert(bucket, path.leaf);
                run.push((bucket.print.tag(), bytes, key));
                (lowest, run_bytes) = ((key, bytes), run_bytes + bytes.len());
                members.next();
            }
            if !run.is_empty() {
                self.edit_leaf(path.leaf, |leaf| leaf.prepend(&run));
                self.root.replace(path, &[self.span(path.leaf)]);
                run.clear();
            }
        }
        true
    }

    /// Copies the members with these ranks, which must exist, leaf by leaf. The copy has its own scan
    /// cursors. Needs 8 bytes of temporary memory per member.
    pub fn copy_range(&self, mut ranks: Range<usize>) -> SortedSet {
        let (mut copy, mut pairs) = (SortedSet::new(), Vec::with_capacity(ranks.len()));
        while !ranks.is_empty() {
            let ((path, last), id) = (self.root.find_rank(ranks.end - 1), LeafId(copy.leaf_count));
            let slots = (last + 1).saturating_sub(ranks.len())..last + 1;
            ranks.end -= slots.len();
            let leaf = self.leaf(path.leaf).copy(slots, |hash| {
                let print = copy.index.fingerprint(hash);
                pairs.push((print.0, id));
                print.tag()
            });
            copy.leaf_bytes += leaf.external_bytes();
            copy.add_leaf(leaf);
            if copy.root.is_empty() {
                *copy.root = Node::with_leaf(copy.span(id));
            } else {
                let (first, _) = copy.root.find_rank(0);
                copy.root.replace(first, &[copy.span(id), copy.span(first.leaf)]);
            }
        }
        copy.index.fill(pairs);
        copy
    }

    /// Removes a member and returns its score.
    pub fn remove(&mut self, hash: u64, bytes: &[u8]) -> Option<f64> {
        let (bucket, Some((id, leaf, at))) = self.find(hash, bytes) else { return None };
        let (key, member) = (leaf.key(at.slot), at..leaf.after(at));
        self.prefetch_write(leaf);
        self.index.remove(bucket, id);
        self.leaf_bytes -= external_bytes(bytes);
        self.remove_members(self.path_to(key, bytes), member);
        self.compact_ids();
        Some(key.score())
    }

    /// Removes the members with these ranks, and returns their number.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        let count = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut remaining = count;
        // A large range leaves the pairs of whole leaves to one pass at the end. No ID is reused until then.
        let filters_index = count >= MAX_MEMBERS.max(self.len() / PAIRS_PER_REMOVAL);
        while remaining > 0 {
            let (path, start) = self.root.find_rank(ranks.start);
            let leaf = self.leaves.get(path.leaf);
            let slots = start..leaf.len().min(start + remaining);
            if filters_index && slots.len() == leaf.len() {
                self.leaf_bytes -= leaf.external_bytes();
            } else {
                if leaf.len() % POP_BATCH < slots.len() {
                    let end = leaf.len().min(slots.end + POP_BATCH);
                    self.prefetch_pairs_of(leaf, start.saturating_sub(POP_BATCH)..end);
                }
                for (hash, member) in leaf.rows(slots.clone()) {
                    self.index.remove(self.index.bucket(hash), path.leaf);
                    self.leaf_bytes -= external_bytes(member);
                }
            }
            remaining -= slots.len();
            self.remove_members(path, leaf.cursor(slots.start)..leaf.cursor(slots.end));
        }
        if filters_index {
            self.index.retain(|id| self.leaves.0[id.0 as usize].is_some());
        }
        self.compact_ids();
        count
    }

    #[inline(always)]
    fn prefetch_write(&self, leaf: &Leaf) {
        if self.len() >= MIN_PREFETCHED_LEN {
            leaf.prefetch_all();
        }
    }

    fn prefetch_pairs_of(&self, leaf: &Leaf, slots: Range<usize>) {
        if self.len() >= MIN_PREFETCHED_LEN {
            for (hash, _) in leaf.rows(slots) {
                self.index.prefetch_pairs(self.index.fingerprint(hash));
            }
        }
    }

    fn insert_new(&mut self, bucket: Bucket, hash: u64, bytes: &[u8], key: ScoreKey) {
        let id = self.place(bucket.print.tag(), hash, bytes, key);
        self.index.insert(bucket, id);
        self.leaf_bytes += external_bytes(bytes);
    }

    /// Puts a member into a leaf and returns that leaf. The caller updates the member's pair in the index.
    fn place(&mut self, tag: u8, hash: u64, bytes: &[u8], key: ScoreKey) -> LeafId {
        let (id, slot) = loop {
            if self.root.is_empty() {
                let id = self.add_leaf(Leaf::default());
                *self.root = Node::with_leaf(Span { key, leaf: id, len: 1 });
                break (id, 0);
            }
            let path = self.path_to(key, bytes);
            let leaf = self.leaf(path.leaf);
            // Writes in order keep hitting a leaf at one end, which is in the cache.
            if !path.is_last && !path.is_first() {
                self.prefetch_write(leaf);
            }
            let slot = leaf.slot_for(key, bytes);
            if leaf.is_full() {
                match self.add_neighbor(path, slot, key) {
                    Some(id) => break (id, 0),
                    None => continue,
                }
            } else if slot == 0 {
                self.root.replace(path, &[Span { key, leaf: path.leaf, len: leaf.len() as u32 + 1 }]);
            } else {
                self.root.add_len(path, 1);
            }
            break (path.leaf, slot);
        };
        self.edit_leaf(
            id,
            #[inline(always)]
            |leaf| leaf.insert(slot, tag, hash, bytes, key),
        );
        id
    }

    /// Splits a full leaf that should get a member at `slot`. At either end of the set, returns an empty leaf
    /// for that member instead, which the tree already counts. Insertion in order thus fills its leaves.
    #[cold]
    fn add_neighbor(&mut self, path: Path, slot: usize, key: ScoreKey) -> Option<LeafId> {
        let full = self.span(path.leaf);
        if slot == 0 || (path.is_last && slot == full.len as usize) {
            let new = Span { key, leaf: self.add_leaf(Leaf::default()), len: 1 };
            self.root.replace(path, &if slot == 0 { [new, full] } else { [full, new] });
            return Some(new.leaf);
        }
        let right = self.edit_leaf(path.leaf, Leaf::split_off);
        let right = self.add_leaf(right);
        self.relocate_members(right, path.leaf, right);
        self.root.replace(path, &[self.span(path.leaf), self.span(right)]);
        None
    }

    /// Takes members out of a leaf. The caller updates their pairs in the index, and then compacts the IDs.
    #[inline(always)]
    fn remove_members(&mut self, path: Path, members: Range<LeafCursor>) {
        let (slot, count) = (members.start.slot, members.end.slot - members.start.slot);
        if slot == 0 && count == self.leaf(path.leaf).len() {
            self.root.replace(path, &[]);
            return self.free_leaf(path.leaf);
        }
        let should_merge = self.edit_leaf(
            path.leaf,
            #[inline(always)]
            |leaf| {
                leaf.remove(members);
                leaf.len() % MERGE_INTERVAL < count && leaf.is_sparse()
            },
        );
        if slot == 0 {
            self.root.replace(path, &[self.span(path.leaf)]);
        } else {
            self.root.add_len(path, -(count as i32));
        }
        // The leaves at the ends are left alone, because popping soon empties them.
        if should_merge && !path.is_first() && !path.is_last {
            self.merge_leaf(path);
        }
    }

    /// Moves the members of a leaf to one of its two neighbors, if that has room.
    #[cold]
    fn merge_leaf(&mut self, path: Path) {
        let (rank, leaf) = (self.root.rank_of(path), self.leaf(path.leaf));
        let mut neighbors =
            [rank - 1, rank + leaf.len()].into_iter().map(|at| (self.root.find_rank(at).0, at));
        let Some((other, other_rank)) =
            neighbors.find(|(other, _)| self.leaf(other.leaf).can_merge_with(leaf))
        else {
            return;
        };
        self.relocate_members(path.leaf, path.leaf, other.leaf);
        let mut moved = self.edit_leaf(path.leaf, take);
        let is_left = rank < other_rank;
        self.edit_leaf(other.leaf, |leaf| {
            *leaf = if is_left { Leaf::merge(&mut moved, leaf) } else { Leaf::merge(leaf, &mut moved) };
        });
        self.root.replace(path, &[]);
        let ((merged, _), span) = (self.root.find_rank(rank.min(other_rank)), self.span(other.leaf));
        self.root.replace(merged, &[span]);
        self.free_leaf(path.leaf);
    }

    /// Changes the pairs of all members of the leaf `id`.
    fn relocate_members(&mut self, id: LeafId, from: LeafId, to: LeafId) {
        let leaf = self.leaves.get(id);
        self.prefetch_pairs_of(leaf, 0..leaf.len());
        for (hash, _) in leaf.rows(0..leaf.len()) {
            self.index.relocate(self.index.bucket(hash), from, to);
        }
    }

    fn span(&self, id: LeafId) -> Span {
        let leaf = self.leaf(id);
        Span { key: leaf.key(0), leaf: id, len: leaf.len() as u32 }
    }

    #[inline(always)]
    fn edit_leaf<T>(&mut self, id: LeafId, change: impl FnOnce(&mut Leaf) -> T) -> T {
        let leaf = self.leaves.0[id.0 as usize].as_mut().expect("the ID is in use").make_mut();
        self.leaf_bytes -= leaf.memory_bytes();
        let result = change(leaf);
        self.leaf_bytes += leaf.memory_bytes();
        result
    }

    fn add_leaf(&mut self, leaf: Leaf) -> LeafId {
        self.leaf_bytes += leaf.memory_bytes();
        self.leaf_count += 1;
        self.store_leaf(Shared::new(leaf))
    }

    fn store_leaf(&mut self, leaf: Shared<Leaf>) -> LeafId {
        while let Some(id) = self.free_ids.pop() {
            if (id as usize) < self.leaves.0.len() {
                self.leaves.0[id as usize] = Some(leaf);
                return LeafId(id);
            }
        }
        self.leaves.0.push(Some(leaf));
        LeafId(self.leaves.0.len() as u32 - 1)
    }

    /// Frees a leaf that the tree no longer has.
    fn free_leaf(&mut self, id: LeafId) {
        self.leaf_bytes -= self.leaf(id).memory_bytes();
        self.leaf_count -= 1;
        self.leaves.0[id.0 as usize] = None;
        self.free_ids.push(id.0);
    }

    /// Gives up the highest IDs while under a quarter are in use: at most four for each freed leaf. The
    /// index must be up to date.
    #[inline(always)]
    fn compact_ids(&mut self) {
        while self.leaves.0.len() > 4 * self.leaf_count as usize {
            self.give_up_last_id();
        }
    }

    #[cold]
    fn give_up_last_id(&mut self) {
        let last = LeafId(self.leaves.0.len() as u32 - 1);
        let path = self.leaves.0[last.0 as usize]
            .as_ref()
            .map(|leaf| self.path_to(leaf.key(0), leaf.first_member()));
        if let Some((leaf, path)) = self.leaves.0.pop().flatten().zip(path) {
            let new = self.store_leaf(leaf);
            self.relocate_members(new, last, new);
            self.root.replace(path, &[self.span(new)]);
        }
    }
}
