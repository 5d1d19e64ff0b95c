//! The JSON type, compatible with RedisJSON. A document is a tree of 8-byte nodes (`json_node` in the
//! collections). Numbers, short strings and other small values are stored in the node itself. Each array or
//! object is one allocation, and objects with the same keys share their key list. An update touches only the
//! affected node, unless it unpacks a packed array of floats.
//!
//! - `text`, `keys`: strings and object keys.
//! - `parse`, `print`: conversion from and to JSON text.
//! - `path`: JSONPath evaluation. `path_parser`: JSONPath syntax. `regex`: regular expressions in filters.
//! - `cost`: what operations take from the request budget.
//! - `module_type`: RDB encoding, memory usage, copying and defragmentation. `rdb_formats`: other RDB
//!   encoding versions.

pub mod cost;
pub mod keys;
pub(super) mod module_type;
pub mod parse;
pub mod path;
mod path_parser;
pub mod print;
#[cfg(any(test, feature = "test-util"))]
pub mod random;
mod rdb_formats;
mod regex;
#[cfg(test)]
mod tests;
pub mod text;

pub use json_node::Elements;
pub(crate) use module_type::TYPE;
pub use parse::parse;
pub use path::{JsonPath, NodeLocation, PathSegment};
pub use print::{PrintOptions, print};
pub use text::JsonString;

use crate::budget::{BYTES_PER_STEP, Exceeded};
use aikv_collections::json_node;
use aikv_collections::thin_vec::ThinVec;
use keys::ObjectKeys;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// Maximum nesting depth of a document. Text from a client is limited to 128 levels, but inserting such text
/// at a nested path can make a document deeper than that. A document that is loaded from an RDB can also be
/// deeper.
pub const DEPTH_MAX: usize = 256;

/// A JSON or JSONPath error, holding the error text for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonError(pub Cow<'static, str>);

impl JsonError {
    pub(crate) const fn new(text: &'static str) -> JsonError {
        JsonError(Cow::Borrowed(text))
    }
}

impl From<Exceeded> for JsonError {
    fn from(limit: Exceeded) -> JsonError {
        JsonError::new(limit.message())
    }
}

/// A JSON value in a document.
pub type Node = json_node::JsonNode<Arc<ObjectKeys>>;
/// A value that a path has found. Only the element of a packed array is owned.
pub type Found<'a> = Cow<'a, Node>;
/// A borrowed view of a JSON value, for matching on its type.
pub type JsonView<'a> = json_node::JsonNodeView<'a, Arc<ObjectKeys>>;
/// A borrowed view of a JSON object, whose values are in the same order as its key list.
pub(crate) type JsonObject<'a> = json_node::JsonObjectView<'a, Arc<ObjectKeys>>;

/// Access to the members of a JSON object by key.
pub trait ObjectExt<'a> {
    /// Returns the number of members.
    fn len(self) -> usize;
    /// Returns true for `{}`.
    fn is_empty(&self) -> bool
    where
        Self: Copy,
    {
        self.len() == 0
    }

    /// Returns the member names, in the order of the values.
    fn keys(self) -> &'a [JsonString];

    /// Iterates over the keys and values.
    fn members(self) -> impl ExactSizeIterator<Item = (&'a JsonString, &'a Node)>;

    /// Returns the value of the member `key`, if there is one.
    fn get(self, key: &[u8]) -> Option<&'a Node>;
}

impl<'a> ObjectExt<'a> for JsonObject<'a> {
    fn len(self) -> usize {
        self.values.len()
    }

    fn keys(self) -> &'a [JsonString] {
        self.extra.names()
    }

    fn members(self) -> impl ExactSizeIterator<Item = (&'a JsonString, &'a Node)> {
        self.keys().iter().zip(self.values)
    }

    fn get(self, key: &[u8]) -> Option<&'a Node> {
        self.extra.position(key).map(|at| &self.values[at])
    }
}

/// JSON operations on a node. `aikv-collections` defines only the memory layout.
pub trait NodeExt {
    /// Creates `[]`.
    fn empty_array() -> Node;

    /// Creates `{}`.
    fn empty_object() -> Node;

    /// Returns the name that `JSON.TYPE` reports.
    fn type_name(&self) -> &'static str;

    /// Returns true for an array or an object.
    fn is_container(&self) -> bool;

    /// Returns true for an array of any length.
    fn is_array(&self) -> bool;

    /// Returns the result of `JSON.CLEAR`: an empty container for containers, zero for numbers, and a copy
    /// otherwise.
    fn cleared(&self) -> Node;

    /// Returns the value as a double, or `None` if it is not a number.
    fn as_f64(&self) -> Option<f64>;

    /// Returns the nesting depth, which is 0 for a scalar.
    fn depth(&self) -> usize;

    /// Returns the value of `key`, or `None` if the key is missing or this is not an object.
    fn member_mut(&mut self, key: &[u8]) -> Option<&mut Node>;

    /// Inserts or replaces an object member. Returns false if this is not an object.
    fn insert(&mut self, key: &[u8], value: Node) -> bool;

    /// Removes an object member. As in RedisJSON, the last member moves into the gap, so no other members are
    /// shifted.
    fn remove(&mut self, key: &[u8]) -> Option<Node>;

    /// Applies a merge patch (RFC 7396): null deletes a member, objects are merged recursively, and other
    /// values replace the target.
    fn merge(&mut self, patch: &Node);

    /// Compares two values. Numbers are compared by value regardless of representation, and member order is
    /// ignored. The work is subtracted from `budget`. If `budget` reaches zero, the result is meaningless.
    fn equals_within_budget(&self, other: &Node, budget: &mut usize) -> bool;
}

impl NodeExt for Node {
    fn empty_array() -> Node {
        Node::array(ThinVec::with_capacity((), 0))
    }

    fn empty_object() -> Node {
        Node::object(ThinVec::with_capacity(Arc::default(), 0))
    }

    fn type_name(&self) -> &'static str {
        match self.view() {
            JsonView::Null => "null",
            JsonView::Bool(_) => "boolean",
            JsonView::Int(_) | JsonView::UInt(_) => "integer",
            JsonView::Float(_) => "number",
            JsonView::Text(_) => "string",
            JsonView::Array(_) => "array",
            JsonView::JsonObjectView(_) => "object",
        }
    }

    fn is_container(&self) -> bool {
        matches!(self.view(), JsonView::Array(_) | JsonView::JsonObjectView(_))
    }

    fn is_array(&self) -> bool {
        matches!(self.view(), JsonView::Array(_))
    }

    fn cleared(&self) -> Node {
        match self.view() {
            JsonView::Array(_) => Node::empty_array(),
            JsonView::JsonObjectView(_) => Node::empty_object(),
            JsonView::Int(_) | JsonView::UInt(_) | JsonView::Float(_) => Node::int(0),
            _ => self.clone(),
        }
    }

    fn as_f64(&self) -> Option<f64> {
        match self.view() {
            JsonView::Int(n) => Some(n as f64),
            JsonView::UInt(n) => Some(n as f64),
            JsonView::Float(n) => Some(n),
            _ => None,
        }
    }

    fn depth(&self) -> usize {
        let below = self.children().iter().filter(|child| child.is_container()).map(Node::depth).max();
        usize::from(self.is_container()) + below.unwrap_or(0)
    }

    fn member_mut(&mut self, key: &[u8]) -> Option<&mut Node> {
        let JsonView::JsonObjectView(object) = self.view() else { return None };
        let at = object.extra.position(key)?;
        self.children_mut().get_mut(at)
    }

    fn insert(&mut self, key: &[u8], value: Node) -> bool {
        if let Some(old) = self.member_mut(key) {
            *old = value;
            return true;
        }
        let Some(mut members) = self.members_mut() else { return false };
        keys::change(members.extra_mut(), |keys| keys.push(key));
        members.push(value);
        true
    }

    fn remove(&mut self, key: &[u8]) -> Option<Node> {
        let mut members = self.members_mut()?;
        let at = members.extra().position(key)?;
        keys::change(members.extra_mut(), |keys| keys.swap_remove(at));
        members.swap_remove(at)
    }

    fn merge(&mut self, patch: &Node) {
        let JsonView::JsonObjectView(patch) = patch.view() else {
            *self = patch.clone();
            return;
        };
        if !matches!(self.view(), JsonView::JsonObjectView(_)) {
            *self = Node::empty_object();
        }
        for (key, value) in patch.members() {
            if matches!(value.view(), JsonView::Null) {
                self.remove(key.bytes());
            } else if let Some(old) = self.member_mut(key.bytes()) {
                old.merge(value);
            } else {
                let mut new = Node::NULL;
                new.merge(value);
                self.insert(key.bytes(), new);
            }
        }
    }

    fn equals_within_budget(&self, other: &Node, budget: &mut usize) -> bool {
        *budget = budget.saturating_sub(self.count() * cost::NODE_STEPS);
        match (self.view(), other.view()) {
            (JsonView::Null, JsonView::Null) => true,
            (JsonView::Bool(a), JsonView::Bool(b)) => a == b,
            (JsonView::Int(a), JsonView::Int(b)) => a == b,
            (JsonView::UInt(a), JsonView::UInt(b)) => a == b,
            (JsonView::Text(a), JsonView::Text(b)) => {
                *budget = budget.saturating_sub(a.len().min(b.len()) / BYTES_PER_STEP);
                a == b
            }
            (JsonView::Array(a), JsonView::Array(b)) => {
                a.len() == b.len()
                    && a.iter().zip(b.iter()).all(|(a, b)| *budget > 0 && a.equals_within_budget(&b, budget))
            }
            (JsonView::JsonObjectView(a), JsonView::JsonObjectView(b)) => {
                let mut same = |key: &JsonString, value: &Node| {
                    *budget = budget.saturating_sub(cost::lookup_steps(key.bytes()));
                    *budget > 0
                        && b.get(key.bytes()).is_some_and(|other| value.equals_within_budget(other, budget))
                };
                a.len() == b.len() && a.members().all(|(key, value)| same(key, value))
            }
            _ => self.as_f64().is_some_and(|a| other.as_f64() == Some(a)),
        }
    }
}

impl json_node::KeySet for ObjectKeys {
    fn nodes_equal(a: &Node, b: &Node) -> bool {
        let mut budget = usize::MAX;
        a.equals_within_budget(b, &mut budget)
    }

    fn fmt_node(node: &Node, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&print::to_json_text(node)))
    }
}
