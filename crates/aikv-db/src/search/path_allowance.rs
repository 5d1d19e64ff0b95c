//! Limits the work of evaluating a schema's JSON paths on one document.
//!
//! A limit is needed because a path such as `$..*..*..*` takes time that grows exponentially with its length.
//! Indexing is part of a write, and an index must not make a write fail or pause. The limit depends only on
//! the document, so that a replica indexes the same documents as its primary.

use crate::budget::{Budget, BudgetLimits, Exceeded};
use crate::value::json::{JsonView, Node};
use std::cell::Cell;

/// The base allowance: the steps that are allowed regardless of the document's size. Ordinary paths need only
/// a small part of this allowance.
const BASE_STEPS: usize = 50_000;
/// Additional steps for each node of the document. This is enough for about a hundred paths that each visit
/// the entire document.
const STEPS_PER_NODE: usize = 1_000;
const MAX_NODE_STEPS: usize = 30_000_000;
/// Additional steps for each byte of text. Matching a byte costs one step, so the paths together may match
/// all text of the document this many times.
const STEPS_PER_TEXT_BYTE: usize = 16;

/// The work that all paths may still do in one document.
pub(super) struct PathAllowance {
    steps: Cell<usize>,
    /// True once the allowance has been extended according to the size of the document.
    is_extended: Cell<bool>,
}

impl PathAllowance {
    pub(super) fn new() -> PathAllowance {
        PathAllowance { steps: Cell::new(BASE_STEPS), is_extended: Cell::new(false) }
    }

    /// Runs `read` within the remaining allowance. The first time that the allowance runs out, it is extended
    /// according to the size of the document `root`, and `read` runs again.
    ///
    /// # Errors
    /// Fails if the allowance for this document is used up.
    pub(super) fn spend<T>(
        &self,
        root: &Node,
        read: impl Fn(&Budget) -> Result<T, Exceeded>,
    ) -> Result<T, Exceeded> {
        loop {
            let budget = Budget::new(BudgetLimits { memory_bytes: usize::MAX, steps: self.steps.get() });
            let result = read(&budget);
            self.steps.set(if result.is_ok() { budget.steps_left() } else { 0 });
            if result.is_ok() || self.is_extended.replace(true) {
                return result;
            }
            let mut size = Size::default();
            size.add(root);
            let node_steps = (size.nodes * STEPS_PER_NODE).min(MAX_NODE_STEPS);
            self.steps.set(BASE_STEPS + node_steps + size.text_bytes * STEPS_PER_TEXT_BYTE);
        }
    }
}

#[derive(Default)]
struct Size {
    nodes: usize,
    text_bytes: usize,
}

impl Size {
    /// The recursion is limited by the maximum depth of a JSON document.
    fn add(&mut self, node: &Node) {
        self.nodes += 1;
        if let JsonView::Text(text) = node.view() {
            self.text_bytes += text.len();
        }
        node.children().iter().for_each(|child| self.add(child));
    }
}
