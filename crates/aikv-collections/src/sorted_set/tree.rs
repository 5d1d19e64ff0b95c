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
/// Enough for 2^32 leaves, outside of tests.
const MAX_DEPTH: usize = 12;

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
    steps: [u8; MAX_DEPTH],
    pub(super) leaf: LeafId,
    /// The rank of the leaf's first member.
    pub(super) rank: usize,
}

impl Node {
    /// `choose` returns the index of a span, and the number of members in the spans before it.
    #[inline(always)]
    fn descend(&self, mut choose: impl FnMut(&[Span], usize) -> (usize, usize)) -> Path {
        let (mut node, mut steps, mut rank) = (self, [0; MAX_DEPTH], 0);
        for step in &mut steps {
            let (at, before) = choose(&node.spans, rank);
            (*step, rank) = (at as u8, rank + before);
            match node.children.get(at) {
                Some(child) => node = child,
                None => return Path { steps, leaf: node.spans[at].leaf, rank },
            }
        }
        unreachable!("the tree exceeds its maximum depth")
    }

    /// Finds the last leaf that starts before `probe`, or else the first leaf. The tree must not be empty.
    #[inline(always)]
    pub(super) fn find<'a>(&self, probe: Probe<'_>, first_member: impl Fn(LeafId) -> &'a [u8]) -> Path {
        self.descend(
            #[inline(always)]
            |spans, _| {
                let later = &spans[1..];
                let at =
                    probe.count_before(later.len(), |at| later[at].key, |at| first_member(later[at].leaf));
                (at, spans[..at].iter().map(|span| span.len).sum::<u32>() as usize)
            },
        )
    }

    /// Finds the leaf with this rank, which must exist.
    pub(super) fn find_rank(&self, rank: usize) -> Path {
        self.descend(|spans, start| {
            let (mut at, mut before) = (0, 0);
            while start + before + spans[at].len as usize <= rank {
                before += spans[at].len as usize;
                at += 1;
            }
            (at, before)
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Replaces the span of the leaf at `path` with up to two others. `self` must be the root.
    pub(super) fn replace(&mut self, path: &Path, new: &[Span]) {
        self.replace_below(&path.steps, new);
        if self.spans.len() > MAX_SPANS {
            let old = take(self);
            *self = Node { spans: vec![old.summary()], children: vec![Shared::new(old)] };
            self.split_child(0);
        } else if let [only] = &mut self.children[..] {
            *self = take(only.make_mut());
        }
    }

    /// Returns the root of a tree with one leaf.
    pub(super) fn with_leaf(span: Span) -> Node {
        Node { spans: vec![span], children: Vec::new() }
    }

    /// Returns the change in the number of members, modulo 2^32.
    fn replace_below(&mut self, steps: &[u8], new: &[Span]) -> u32 {
        let at = usize::from(steps[0]);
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
        let change = child.replace_below(&steps[1..], new);
        self.spans[at] = Span { len: self.spans[at].len.wrapping_add(change), ..child.spans[0] };
        if child.spans.len() > MAX_SPANS {
            self.split_child(at);
        } else if child.spans.len() < MIN_SPANS {
            self.merge_children(at.saturating_sub(1));
        }
        change
    }

    pub(super) fn summary(&self) -> Span {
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
    pub(super) fn defrag(&mut self, path: &Path, defragger: &mut Defragger) {
        let mut node = self;
        for depth in 0..MAX_DEPTH {
            let starts_here = |depth: usize| path.steps[depth..].iter().all(|step| *step == 0);
            if starts_here(depth) {
                defrag_vec(&mut node.spans, defragger);
                defrag_vec(&mut node.children, defragger);
            }
            let Some(child) = node.children.get_mut(usize::from(path.steps[depth])) else { return };
            let child = if starts_here(depth + 1) { child.defrag(defragger) } else { child.get_mut() };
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
