//! The B+ tree that orders the leaves and counts their members. The tree knows a leaf only by its ID.
//!
//! All nodes without children are at the same depth. A node other than the root has at least
//! [`MIN_SPANS`] spans, and each span is exact.

use super::leaf::ScoreKey;
use super::{LeafId, Probe};
use crate::defrag::defrag_vec;
use crate::shared::{Share, Shared};
use aikv_sys::defrag::Defragger;
use std::mem::take;

/// Tests get deep trees from few members.
const MAX_SPANS: usize = if cfg!(test) { 8 } else { 48 };
const MIN_SPANS: usize = MAX_SPANS / 4;
/// The bits of a [`Path`] for each level. Outside of tests, ten levels hold 2^32 leaves.
const STEP_BITS: u32 = MAX_SPANS.next_power_of_two().ilog2();

/// The summary of a leaf or a subtree.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Span {
    /// The lowest score.
    pub(super) key: ScoreKey,
    /// The first leaf, whose first member decides a comparison between equal scores.
    pub(super) leaf: LeafId,
    /// The number of members.
    pub(super) len: u32,
}

impl Share for Span {}

#[derive(Clone, Default)]
pub(super) struct Node {
    spans: Vec<Span>,
    /// One for each span, or none if the spans describe leaves.
    children: Vec<Shared<Node>>,
}

impl Share for Node {
    fn share(&self) -> Node {
        Node { spans: self.spans.share(), children: self.children.share() }
    }

    fn retire(&self) -> usize {
        self.spans.retire() + self.children.retire()
    }
}

/// The way to a leaf, which is valid until the tree changes.
#[derive(Clone, Copy)]
pub(super) struct Path {
    steps: Steps,
    pub(super) leaf: LeafId,
    pub(super) is_last: bool,
}

impl Path {
    pub(super) fn is_first(self) -> bool {
        self.steps.0 == 0
    }
}

/// The index of the span at each level, from the root in the lowest bits.
#[derive(Clone, Copy)]
struct Steps(u64);

impl Steps {
    #[inline(always)]
    fn take(&mut self) -> usize {
        let at = self.0 % (1 << STEP_BITS);
        self.0 >>= STEP_BITS;
        at as usize
    }
}

impl Node {
    /// `choose` returns the index of a span.
    #[inline(always)]
    fn descend(&self, mut choose: impl FnMut(&[Span]) -> usize) -> Path {
        let (mut node, mut steps, mut shift, mut is_last) = (self, 0, 0, true);
        loop {
            let at = choose(&node.spans);
            steps |= (at as u64) << shift;
            shift += STEP_BITS;
            debug_assert!(shift <= u64::BITS);
            is_last &= at + 1 == node.spans.len();
            match node.children.get(at) {
                Some(child) => node = child,
                None => return Path { steps: Steps(steps), leaf: node.spans[at].leaf, is_last },
            }
        }
    }

    /// Finds the last leaf that starts before `probe`, or else the first leaf. The tree must not be empty.
    #[inline(always)]
    pub(super) fn find<'a>(&self, probe: Probe<'_>, first_member: impl Fn(LeafId) -> &'a [u8]) -> Path {
        self.descend(
            #[inline(always)]
            |spans| {
                let later = &spans[1..];
                // Scores that are times go to the last leaf.
                if later.last().is_none_or(|last| probe.key.is_some_and(|own| last.key < own)) {
                    return later.len();
                }
                let start = probe.key.map_or(0, |own| later.partition_point(|span| span.key < own));
                let first_member = &first_member;
                probe.skip_ties(
                    start..later.len(),
                    move |at| later[at].key,
                    move |at| first_member(later[at].leaf),
                )
            },
        )
    }

    /// Finds the leaf and the slot with this rank, which must exist.
    pub(super) fn find_rank(&self, mut rank: usize) -> (Path, usize) {
        let path = self.descend(|spans| {
            let mut at = 0;
            while let Some(rest) = rank.checked_sub(spans[at].len as usize) {
                (rank, at) = (rest, at + 1);
            }
            at
        });
        (path, rank)
    }

    /// Returns the rank of the first member of the leaf at `path`.
    pub(super) fn rank_of(&self, Path { mut steps, .. }: Path) -> usize {
        let mut rank = 0;
        self.descend(|spans| {
            let at = steps.take();
            rank += spans[..at].iter().map(|span| span.len).sum::<u32>();
            at
        });
        rank as usize
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Replaces the span of the leaf at `path` with up to two others. `self` must be the root.
    pub(super) fn replace(&mut self, path: Path, new: &[Span]) {
        self.replace_below(path.steps, new);
        if self.spans.len() > MAX_SPANS {
            let old = take(self);
            *self = Node { spans: vec![old.summary()], children: vec![Shared::new(old)] };
            self.split_child(0);
        } else if let [only] = &mut self.children[..] {
            *self = take(only.make_mut());
        }
    }

    /// Records a change in the length of the leaf at `path`, whose first member has not changed.
    #[inline(always)]
    pub(super) fn add_len(&mut self, path: Path, change: i32) {
        let (mut node, mut steps) = (self, path.steps);
        loop {
            let at = steps.take();
            node.spans[at].len = node.spans[at].len.wrapping_add_signed(change);
            let Some(child) = node.children.get_mut(at) else { return };
            node = child.make_mut();
        }
    }

    /// Returns the root of a tree with one leaf.
    pub(super) fn with_leaf(span: Span) -> Node {
        Node { spans: vec![span], children: Vec::new() }
    }

    /// Returns the change in the number of members, modulo 2^32.
    fn replace_below(&mut self, mut steps: Steps, new: &[Span]) -> u32 {
        let at = steps.take();
        let Some(child) = self.children.get_mut(at) else {
            let change = new.iter().map(|span| span.len).sum::<u32>().wrapping_sub(self.spans[at].len);
            if let [only] = new {
                self.spans[at] = *only;
            } else {
                self.spans.reserve_exact(new.len().saturating_sub(1));
                self.spans.splice(at..=at, new.iter().copied());
            }
            return change;
        };
        let child = child.make_mut();
        let change = child.replace_below(steps, new);
        self.spans[at] = Span { len: self.spans[at].len.wrapping_add(change), ..child.spans[0] };
        if child.spans.len() > MAX_SPANS {
            self.split_child(at);
        } else if child.spans.len() < MIN_SPANS {
            self.merge_children(at.saturating_sub(1));
        }
        change
    }

    fn summary(&self) -> Span {
        Span { len: self.spans.iter().map(|span| span.len).sum(), ..self.spans[0] }
    }

    #[cold]
    fn split_child(&mut self, at: usize) {
        let left = self.children[at].make_mut();
        let half = left.spans.len() / 2;
        let children = left.children.split_off(half.min(left.children.len()));
        let right = Node { spans: left.spans.split_off(half), children };
        left.spans.shrink_to_fit();
        self.spans[at] = left.summary();
        self.spans.insert(at + 1, right.summary());
        self.children.insert(at + 1, Shared::new(right));
    }

    /// Merges the child at `at` with the next one, and splits the result if it is too large.
    #[cold]
    fn merge_children(&mut self, at: usize) {
        let right = take(self.children.remove(at + 1).make_mut());
        self.spans[at].len += self.spans.remove(at + 1).len;
        let left = self.children[at].make_mut();
        left.spans.extend(right.spans);
        left.children.extend(right.children);
        if left.spans.len() > MAX_SPANS {
            self.split_child(at);
        }
    }

    /// Moves the nodes whose subtree starts with the leaf at `path`.
    pub(super) fn defrag(&mut self, Path { mut steps, .. }: Path, defragger: &mut Defragger) {
        let mut node = self;
        loop {
            if steps.0 == 0 {
                defrag_vec(&mut node.spans, defragger);
                defrag_vec(&mut node.children, defragger);
            }
            let Some(child) = node.children.get_mut(steps.take()) else { return };
            let child = if steps.0 == 0 { child.defrag(defragger) } else { child.get_mut() };
            let Some(child) = child else { return };
            node = child;
        }
    }

    /// Checks the invariants, appends the spans of the leaves, and returns the height.
    #[cfg(test)]
    pub(super) fn check(&self, leaves: &mut Vec<Span>) -> usize {
        assert!(self.spans.len() <= MAX_SPANS);
        if self.children.is_empty() {
            leaves.extend(&self.spans);
            return 0;
        }
        assert!(self.children.iter().all(|child| child.spans.len() >= MIN_SPANS));
        assert_eq!(Vec::from_iter(self.children.iter().map(|child| child.summary())), self.spans);
        let heights = Vec::from_iter(self.children.iter().map(|child| child.check(leaves)));
        assert!(heights.len() > 1 && heights.iter().all(|height| *height == heights[0]));
        heights[0] + 1
    }
}
