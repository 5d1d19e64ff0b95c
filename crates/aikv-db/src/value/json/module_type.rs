//! Implements JSON as a module type: the RedisJSON RDB encoding, memory usage, copying and defragmentation.

use super::parse::parse_stored;
use super::print::to_json_text;
use super::rdb_formats::{from_cbor, from_v0_fields};
use super::{JsonView, Node};
use crate::value::module_type::{FieldReader, ModuleField, ModuleType, ModuleValue};
use crate::value::{Object, ValueType};
use aikv_sys::defrag::Defragger;
use std::sync::Arc;

/// The JSON module type.
pub(crate) static TYPE: ModuleType =
    ModuleType { kind: ValueType::Json, name: "ReJSON-RL", newest_version: 4, load };

fn load(version: u16, input: &mut dyn FieldReader) -> Option<Object> {
    // Collecting all fields first is cheap, because only the obsolete version 0 has more than a few.
    let fields: Vec<_> = std::iter::from_fn(|| input.next_field()).collect();
    let node = match (version, &fields[..]) {
        (0, fields) => {
            let mut fields = fields.iter();
            from_v0_fields(&mut fields, 0).filter(|_| fields.next().is_none())
        }
        // In version 2, fields for a search index follow the text.
        (3, [ModuleField::String(text)]) | (2, [ModuleField::String(text), ModuleField::Unsigned(_), ..]) => {
            parse_stored(std::str::from_utf8(text).ok()?).ok()
        }
        (4, [ModuleField::String(bytes)]) => from_cbor(bytes),
        _ => None,
    };
    node.map(Object::Json)
}

/// Approximate number of nodes that are measured. The size of a larger document is extrapolated.
const MEASURED_MAX: usize = 1 << 14;
/// Number of nodes visited in one defragmentation step.
const NODES_PER_DEFRAG_STEP: usize = 200;

impl ModuleValue for Node {
    fn module_type(&self) -> &'static ModuleType {
        &TYPE
    }

    fn duplicate(&self) -> Object {
        Object::Json(self.clone())
    }

    fn memory_bytes(&self) -> usize {
        measure(self, Some(MEASURED_MAX))
    }

    fn free_effort_exceeds(&self, threshold: usize) -> bool {
        fn exceeds(node: &Node, budget: &mut usize) -> bool {
            let Some(remaining) = budget.checked_sub(1) else { return true };
            *budget = remaining;
            node.children().iter().any(|child| exceeds(child, budget))
        }
        exceeds(self, &mut { threshold })
    }

    fn defrag_step(&mut self, mut cursor: u64, defragger: &mut Defragger) -> Option<u64> {
        (!defrag_subtree(self, &mut cursor, u64::MAX, &mut { NODES_PER_DEFRAG_STEP }, defragger))
            .then_some(cursor)
    }

    /// Version 3 of RedisJSON stores the document as JSON text.
    fn encoding_version(&self) -> u16 {
        3
    }

    fn save(&self, _key: &[u8], emit: &mut dyn FnMut(ModuleField<'_>)) {
        emit(ModuleField::String(to_json_text(self).into()));
    }

    fn saved_bytes(&self) -> usize {
        super::cost::text_bytes(self)
    }

    fn rewrite(&self, key: &[u8], emit: &mut dyn FnMut(&[&[u8]])) {
        emit(&[b"JSON.SET", key, b"$", &to_json_text(self)]);
    }
}

/// Estimates the memory of a subtree in bytes, measuring about `nodes` nodes, or all for `None`.
pub(crate) fn measure(node: &Node, nodes: Option<usize>) -> usize {
    // A shared key list is divided evenly among its users.
    let keys = match node.view() {
        JsonView::JsonObjectView(object) => object.extra.memory_bytes() / Arc::strong_count(object.extra),
        _ => 0,
    };
    let children = node.children();
    let measured = nodes.map_or(children.len(), |nodes| children.len().min(nodes.max(1)));
    // Most children are scalars, which need neither a call nor a division.
    let child_bytes = |child: &Node| match child.children() {
        [] if child.block_bytes() == 0 => 0,
        _ => measure(child, nodes.map(|nodes| nodes / measured)),
    };
    let mut bytes: usize = children[..measured].iter().map(child_bytes).sum();
    if measured < children.len() {
        bytes = (bytes as f64 * children.len() as f64 / measured as f64) as usize;
    }
    keys + node.block_bytes() + bytes
}

/// Defragments a subtree from `cursor`. Returns true when it is finished, or false with `cursor` set to the
/// resume position.
///
/// The cursor is the mixed-radix number `child_index + radix * child_cursor`. `radix` is the number of
/// children plus one, and `child_cursor` is the cursor within that child. The cursor must stay below
/// `cursor_limit`. A position in a very deep subtree would exceed that limit, so such a subtree is processed
/// without pausing.
fn defrag_subtree(
    node: &mut Node,
    cursor: &mut u64,
    cursor_limit: u64,
    budget: &mut usize,
    defragger: &mut Defragger,
) -> bool {
    *budget = budget.saturating_sub(1);
    if *cursor == 0 {
        node.defrag(defragger);
    }
    let radix = node.children().len() as u64 + 1;
    let cursor_limit = cursor_limit / radix;
    let (mut child, mut child_cursor) = (*cursor % radix, *cursor / radix);
    while let Some(next) = node.children_mut().get_mut(child as usize) {
        if !defrag_subtree(next, &mut child_cursor, cursor_limit, budget, defragger) {
            *cursor = child + radix * child_cursor;
            return false;
        }
        child += 1;
        child_cursor = 0;
        if *budget == 0 && cursor_limit > 0 {
            *cursor = child;
            return false;
        }
    }
    true
}
