//! Active defragmentation of values. Large collections are processed incrementally. Only addresses change,
//! never encodings or contents.

use super::stream::StreamId;
use super::{Entry, Object};
use aikv_collections::defrag::defrag_box;
use aikv_collections::element::{HashField, SetMember};
use aikv_collections::entry::PayloadMut;
use aikv_sys::defrag::Defragger;

/// The position at which incremental defragmentation of a value resumes. Any cursor is safe with any value,
/// so the value may change between steps; at worst, some elements are skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueDefragCursor {
    Start,
    /// A chunk index in a quicklist.
    Chunk(usize),
    /// A scan cursor in the table of a set or hash.
    Bucket(u64),
    /// A cursor in a sorted set.
    Sorted(u64),
    /// The master ID of a stream node.
    Node(StreamId),
    /// A consumer group index and a consumer slot.
    Group {
        group: usize,
        slot: usize,
    },
    /// The number of an array slice.
    Slice(u64),
    /// A cursor defined by a module type.
    Module(u64),
}

/// Defragments the entry and the top-level allocation of its value, but not the elements of a collection.
pub(crate) fn defrag_entry(entry: &mut Entry, defragger: &mut Defragger) {
    entry.defrag(defragger);
    if entry.is_cold() {
        return;
    }
    match entry.payload_mut() {
        PayloadMut::Object(Object::Stream(stream)) => defrag_box(stream, defragger),
        PayloadMut::Object(Object::Array(array)) => defrag_box(array, defragger),
        _ => {}
    }
}

/// Defragments about a hundred elements of a collection. Returns the next cursor, or `None` if the value is
/// finished or has no separate elements. See [`super::free_effort_exceeds`].
pub(crate) fn defrag_step(
    entry: &mut Entry,
    at: ValueDefragCursor,
    defragger: &mut Defragger,
) -> Option<ValueDefragCursor> {
    entry.object()?;
    let PayloadMut::Object(object) = entry.payload_mut() else { return None };
    let bucket = |next| if next == 0 { None } else { Some(ValueDefragCursor::Bucket(next)) };
    match (object, at) {
        (Object::List(list), at) => {
            let at = if let ValueDefragCursor::Chunk(at) = at { at } else { 0 };
            list.defrag_step(at, defragger).map(ValueDefragCursor::Chunk)
        }
        (Object::Set(table), at) => {
            let at = if let ValueDefragCursor::Bucket(at) = at { at } else { 0 };
            bucket(table.defrag_step(at, defragger, &mut SetMember::defrag))
        }
        (Object::Hash(table), at) => {
            let at = if let ValueDefragCursor::Bucket(at) = at { at } else { 0 };
            bucket(table.defrag_step(at, defragger, &mut HashField::defrag))
        }
        (Object::Zset(set), at) => {
            let at = if let ValueDefragCursor::Sorted(at) = at { at } else { 0 };
            set.defrag_step(at, defragger).map(ValueDefragCursor::Sorted)
        }
        (Object::Stream(stream), ValueDefragCursor::Group { group, slot }) => {
            let (group, slot) = stream.defrag_group(group, slot, defragger)?;
            Some(ValueDefragCursor::Group { group, slot })
        }
        (Object::Stream(stream), at) => {
            let from = if let ValueDefragCursor::Node(from) = at { from } else { StreamId::MIN };
            let next = stream.defrag_nodes(from, defragger).map(ValueDefragCursor::Node);
            next.or((stream.groups_len() > 0).then_some(ValueDefragCursor::Group { group: 0, slot: 0 }))
        }
        (Object::Array(array), at) => {
            let from = if let ValueDefragCursor::Slice(from) = at { from } else { 0 };
            array.defrag_step(from, defragger).map(ValueDefragCursor::Slice)
        }
        (object, at) => {
            let at = if let ValueDefragCursor::Module(at) = at { at } else { 0 };
            object.as_module_value_mut()?.defrag_step(at, defragger).map(ValueDefragCursor::Module)
        }
    }
}

/// Defragments an entry and all its elements in one call.
#[cfg(test)]
pub(crate) fn defrag_all(entry: &mut Entry, defragger: &mut Defragger) {
    defrag_entry(entry, defragger);
    let mut at = Some(ValueDefragCursor::Start);
    while let Some(cursor) = at {
        at = defrag_step(entry, cursor, defragger);
    }
}
