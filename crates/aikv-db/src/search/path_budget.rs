//! Limits the work of evaluating a schema's JSON paths on one document.
//!
//! A limit is needed because a path such as `$..*..*..*` takes time that grows exponentially with its length.
//! Indexing is part of a write, and an index must not make a write fail or pause. The limit depends only on
//! the document, so that a replica indexes the same documents as its primary.

use crate::budget::Budget;
use crate::value::json::{JsonView, Node};
use aikv_search::work::MAX_DOCUMENT_STEPS;

/// The base allowance: the steps that are allowed regardless of the document's size. Ordinary paths need only
/// a small part of this allowance.
pub(super) const BASE_STEPS: usize = 50_000;
/// Additional steps for each node of the document. This is enough for about a hundred paths that each visit
/// the entire document.
const STEPS_PER_NODE: usize = 1_000;
const MAX_NODE_STEPS: usize = 30_000_000;
/// Additional steps for each byte of text. Matching a byte costs one step, so the paths together may match
/// all text of the document this many times.
const STEPS_PER_TEXT_BYTE: usize = 16;

/// Returns the steps that all paths may take in the document `root` after [`BASE_STEPS`] have run out.
pub(super) fn extended_steps(root: &Node, work: &Budget) -> usize {
    let mut size = Size::default();
    size.add(root);
    work.spend(size.nodes);
    let steps = (size.nodes * STEPS_PER_NODE).min(MAX_NODE_STEPS) + size.text_bytes * STEPS_PER_TEXT_BYTE;
    (BASE_STEPS + steps).min(MAX_DOCUMENT_STEPS)
}

/// Returns the bytes of all strings in the document `root`, and a few for each node.
pub(super) fn content_bytes(root: &Node, work: &Budget) -> usize {
    let mut size = Size::default();
    size.add(root);
    work.spend(size.nodes);
    size.text_bytes + 2 * size.nodes
}

#[derive(Default)]
struct Size {
    nodes: usize,
    text_bytes: usize,
}

impl Size {
    /// The recursion is limited by the maximum depth of a JSON document.
    fn add(&mut self, node: &Node) {
        // The elements of a packed array count as nodes.
        self.nodes += 1 + node.count() - node.children().len();
        if let JsonView::Text(text) = node.view() {
            self.text_bytes += text.len();
        }
        for child in node.children() {
            self.add(child);
        }
    }
}
