//! The costs of operations on documents, in steps and bytes of the request budget (`crate::budget`). A write
//! command adds up its costs before it changes anything.

use super::{Elements, JsonView, Node, ObjectExt};
use crate::budget::{BYTES_PER_STEP, Budget, Estimate, Exceeded};

/// The work of printing, measuring or copying one node.
pub const NODE_STEPS: usize = 3;
/// The work of looking up a short key in an object.
const LOOKUP_STEPS: usize = 5;
/// Approximate size of a number or a keyword as text, including its separator.
const SCALAR_TEXT_BYTES: usize = 8;

/// The cost of one copy of some values.
#[derive(Clone, Copy, Default)]
pub struct CopyCost {
    /// The work, in steps of the request budget.
    pub steps: usize,
    /// The memory that the copy allocates.
    pub bytes: usize,
}

impl CopyCost {
    /// Computes the cost by visiting `values` and all their descendants.
    pub fn of(values: &[Node]) -> CopyCost {
        values.iter().fold(CopyCost::default(), |total, node| {
            let (children, block_bytes) = (CopyCost::of(node.children()), node.block_bytes());
            let steps = if block_bytes == 0 { 1 } else { 2 * NODE_STEPS };
            CopyCost {
                steps: total.steps + steps + children.steps,
                bytes: total.bytes + block_bytes + children.bytes,
            }
        })
    }
}

/// Returns the work of looking up `key` in an object.
pub fn lookup_steps(key: &[u8]) -> usize {
    LOOKUP_STEPS + key.len() / BYTES_PER_STEP
}

/// Charges for visiting every node of a subtree.
///
/// # Errors
/// Fails if the request budget is exhausted.
pub fn charge_traversal(node: &Node, budget: &Budget) -> Result<(), Exceeded> {
    budget.charge(2 * NODE_STEPS)?;
    node.children().iter().try_for_each(|child| charge_traversal(child, budget))
}

/// Estimates the number of nodes in the top levels of a document. The middle child stands for all children of
/// a wide node.
pub fn estimate_nodes(document: &Node) -> usize {
    const LEVELS: usize = 4;
    const WIDE: usize = 16;
    fn descendants(node: &Node, levels: usize) -> usize {
        match node.children() {
            children if levels == 1 => children.len(),
            children if children.len() >= WIDE => {
                children.len() * (1 + descendants(&children[children.len() / 2], levels - 1)).min(1 << 20)
            }
            children => children.iter().map(|child| 1 + descendants(child, levels - 1)).sum(),
        }
    }
    descendants(document, LEVELS)
}

/// Returns the approximate size of a node's text. Objects share their keys, so the text can be far larger
/// than the node.
pub fn text_bytes(node: &Node) -> usize {
    let own = match node.view() {
        JsonView::Text(text) => text.len(),
        JsonView::JsonObjectView(object) => object.keys().iter().map(|key| key.bytes().len()).sum(),
        JsonView::Array(Elements::Packed(floats)) => floats.count() * SCALAR_TEXT_BYTES,
        _ => 0,
    };
    SCALAR_TEXT_BYTES + own + node.children().iter().map(text_bytes).sum::<usize>()
}

/// Adds the cost of inserting or removing the member `key` of `node`. `added` is the number of members that
/// will be inserted into `node` before this change.
///
/// # Errors
/// Fails if the estimate exceeds the request budget.
pub fn add_member_change(
    estimate: &mut Estimate<'_>,
    node: &Node,
    added: usize,
    key: &[u8],
) -> Result<(), Exceeded> {
    let keys = match node.view() {
        JsonView::JsonObjectView(object) => Some(object.extra),
        _ => None,
    };
    let cost = super::keys::change_cost(keys, added);
    estimate.add(cost.steps + lookup_steps(key), cost.bytes + key.len())
}

/// Adds the cost of applying a merge patch to `target`.
///
/// # Errors
/// Fails if the estimate exceeds the request budget.
pub fn add_merge(estimate: &mut Estimate<'_>, target: &Node, patch: &Node) -> Result<(), Exceeded> {
    let JsonView::JsonObjectView(members) = patch.view() else {
        let copy = CopyCost::of(std::slice::from_ref(patch));
        return estimate.add(copy.steps, copy.bytes);
    };
    estimate.add(2 * NODE_STEPS, patch.block_bytes())?;
    let (mut added, mut added_bytes) = (0, 0);
    for (key, value) in members.members() {
        let old = match target.view() {
            JsonView::JsonObjectView(object) => object.get(key.bytes()),
            _ => None,
        };
        let is_removal = matches!(value.view(), JsonView::Null);
        estimate.add(lookup_steps(key.bytes()), 0)?;
        if old.is_some() == is_removal {
            add_member_change(estimate, target, added, key.bytes())?;
            estimate.add(super::keys::recopy_steps(added, added_bytes), 0)?;
        }
        if !is_removal {
            add_merge(estimate, old.unwrap_or(&Node::NULL), value)?;
        }
        if !is_removal && old.is_none() {
            added += 1;
            added_bytes += key.bytes().len();
        }
    }
    Ok(())
}
