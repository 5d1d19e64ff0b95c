//! Finds the integers in strings, hash fields and JSON documents. Any of them can be a counter of IDs.

use super::Existing;
use aikv_collections::entry::Payload;
use aikv_db::value::json::{JsonView, Node, ObjectExt};
use aikv_db::value::{self, Entry, ListpackValue, Object, ValueType, hash, string};
use std::collections::BTreeMap;

/// Where an integer is within its key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    String,
    Field(Vec<u8>),
    JsonPath(String),
}

/// An integer that the undo leaves at the lower of its two values. `None` is a missing hash field, which
/// HINCRBY would start at 0.
pub(super) struct Fall {
    pub place: Place,
    pub old: Option<i64>,
    pub current: Option<i64>,
    pub deficit: i64,
}

pub(super) fn list(entry: &Entry) -> BTreeMap<Place, i64> {
    let mut integers = BTreeMap::new();
    match (value::entry_type(entry), entry.payload()) {
        (ValueType::String, _) => integers.extend(string::as_int(entry).map(|it| (Place::String, it))),
        (ValueType::Hash, _) => {
            for item in hash::view_with_expired(entry).iter() {
                if let ListpackValue::Int(integer) = ListpackValue::new(&item.value.to_vec()) {
                    integers.insert(Place::Field(item.field.to_vec()), integer);
                }
            }
        }
        (_, Payload::Object(Object::Json(root))) => add_json(root, "$".to_owned(), &mut integers),
        _ => {}
    }
    integers
}

fn add_json(node: &Node, path: String, integers: &mut BTreeMap<Place, i64>) {
    match node.view() {
        JsonView::Int(integer) => drop(integers.insert(Place::JsonPath(path), integer)),
        JsonView::Array(elements) => {
            for (index, element) in elements.iter().enumerate() {
                add_json(&element, format!("{path}[{index}]"), integers);
            }
        }
        JsonView::JsonObjectView(object) => {
            for (name, member) in object.members() {
                let name = serde_json::Value::from(String::from_utf8_lossy(name.bytes()));
                add_json(member, format!("{path}[{name}]"), integers);
            }
        }
        _ => {}
    }
}

pub(super) fn find_falls(old: &Entry, current: &Entry, existing: Existing) -> Vec<Fall> {
    let is_replacing = existing == Existing::Replace;
    let (lost, kept) = if is_replacing { (current, old) } else { (old, current) };
    let (kept_integers, is_hash) = (list(kept), value::entry_type(kept) == ValueType::Hash);
    let compare = |(place, high): (Place, i64)| {
        let low = match &place {
            Place::Field(name) if is_hash && hash::view_with_expired(kept).get(name).is_none() => None,
            _ => Some(*kept_integers.get(&place)?),
        };
        let (old, current) = if is_replacing { (low, Some(high)) } else { (Some(high), low) };
        let deficit = high.saturating_sub(low.unwrap_or(0));
        (deficit > 0).then_some(Fall { place, old, current, deficit })
    };
    list(lost).into_iter().filter_map(compare).collect()
}
