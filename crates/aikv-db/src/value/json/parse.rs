//! Parses JSON text with `serde_json`, building document nodes directly.

use super::keys::{KeyBuffer, intern};
use super::{DEPTH_MAX, JsonError, JsonView, Node};
use aikv_collections::json_node::MIN_PACKED_LEN;
use aikv_collections::thin_vec::ThinVec;
use serde_json::Deserializer;
use serde_json::de::StrRead;
use std::fmt;

use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};

/// Parses `text` as exactly one value and rejects trailing text.
///
/// # Errors
/// Fails if the value is malformed, nested too deeply or followed by more text.
pub fn parse(text: &str) -> Result<Node, JsonError> {
    let mut source = Deserializer::from_str(text);
    let node = read(&mut source)?;
    source.end().map_err(|error| JsonError(error.to_string().into()))?;
    Ok(node)
}

/// Parses a document from an RDB, an AOF or a primary. Such a document may be nested more deeply than client
/// input. Text after the value is ignored, because Redis Stack 7.4 accepts and propagates such text.
///
/// # Errors
/// Fails if the value is malformed or nested too deeply.
pub fn parse_stored(text: &str) -> Result<Node, JsonError> {
    let mut source = Deserializer::from_str(text);
    source.disable_recursion_limit();
    read(&mut source)
}

fn read(source: &mut Deserializer<StrRead<'_>>) -> Result<Node, JsonError> {
    let mut stack = ParseStack::default();
    let node = NodeSeed { stack: &mut stack, depth: 0 }.deserialize(source);
    node.map(Parsed::into_node).map_err(|error| JsonError(error.to_string().into()))
}

/// The elements and keys of containers that are still being parsed, with the innermost container on top.
#[derive(Default)]
pub(super) struct ParseStack {
    pub(crate) nodes: Vec<Node>,
    pub(crate) names: KeyBuffer,
    /// The elements of the arrays that have had only floats so far.
    floats: Vec<f64>,
}

impl ParseStack {
    /// Pops the nodes from index `first` on and returns them as an array.
    pub(super) fn array(&mut self, first: usize) -> Node {
        let float = |node: &Node| if let JsonView::Float(value) = node.view() { Some(value) } else { None };
        if self.nodes.len() - first >= MIN_PACKED_LEN
            && let Some(floats) = self.nodes[first..].iter().map(float).collect::<Option<Vec<f64>>>()
        {
            self.nodes.truncate(first);
            return Node::floats(&floats);
        }
        Node::array(ThinVec::split_off((), &mut self.nodes, first))
    }

    /// Pops the nodes from index `first` on, and the names from index `first_name` on. Returns them as an
    /// object. A duplicate key keeps the position of its first occurrence and the value of its last
    /// occurrence.
    pub(crate) fn object(&mut self, first: usize, first_name: usize) -> Node {
        let ParseStack { nodes, names, .. } = self;
        let keys = intern(names, first_name, &mut |number, pos| nodes.swap(first + number, first + pos));
        names.truncate(first_name);
        nodes.truncate(first + keys.names().len());
        Node::object(ThinVec::split_off(keys, nodes, first))
    }
}

/// A parsed value. A float gets no node at first, because it may become part of a packed array.
enum Parsed {
    Float(f64),
    Node(Node),
}

impl Parsed {
    fn into_node(self) -> Node {
        match self {
            Parsed::Float(value) => Node::float(value),
            Parsed::Node(node) => node,
        }
    }
}

struct NodeSeed<'s> {
    stack: &'s mut ParseStack,
    depth: usize,
}

impl NodeSeed<'_> {
    fn inner<E: Error>(&mut self) -> Result<NodeSeed<'_>, E> {
        if self.depth >= DEPTH_MAX {
            return Err(E::custom("recursion limit exceeded"));
        }
        Ok(NodeSeed { stack: self.stack, depth: self.depth + 1 })
    }
}

impl<'de> DeserializeSeed<'de> for NodeSeed<'_> {
    type Value = Parsed;

    fn deserialize<D: serde::Deserializer<'de>>(self, source: D) -> Result<Parsed, D::Error> {
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NodeSeed<'_> {
    type Value = Parsed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Parsed, E> {
        Ok(Parsed::Node(Node::NULL))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Parsed, E> {
        Ok(Parsed::Node(Node::bool(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Parsed, E> {
        Ok(Parsed::Node(Node::int(value)))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Parsed, E> {
        Ok(Parsed::Node(Node::uint(value)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Parsed, E> {
        Ok(Parsed::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Parsed, E> {
        Ok(Parsed::Node(Node::text(value.as_bytes())))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Parsed, A::Error> {
        let (first, first_float) = (self.stack.nodes.len(), self.stack.floats.len());
        let mut next = elements.next_element_seed(self.inner()?)?;
        while let Some(Parsed::Float(value)) = next {
            self.stack.floats.push(value);
            next = elements.next_element_seed(self.inner()?)?;
        }
        if next.is_none() {
            let array = Node::floats(&self.stack.floats[first_float..]);
            self.stack.floats.truncate(first_float);
            return Ok(Parsed::Node(array));
        }
        self.stack.nodes.extend(self.stack.floats.drain(first_float..).map(Node::float));
        while let Some(element) = next {
            self.stack.nodes.push(element.into_node());
            next = elements.next_element_seed(self.inner()?)?;
        }
        Ok(Parsed::Node(self.stack.array(first)))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Parsed, A::Error> {
        let (first, first_name) = (self.stack.nodes.len(), self.stack.names.count());
        while members.next_key_seed(KeySeed(&mut self.stack.names))?.is_some() {
            let node = members.next_value_seed(self.inner()?)?.into_node();
            self.stack.nodes.push(node);
        }
        Ok(Parsed::Node(self.stack.object(first, first_name)))
    }
}

struct KeySeed<'s>(&'s mut KeyBuffer);

impl<'de> DeserializeSeed<'de> for KeySeed<'_> {
    type Value = ();

    fn deserialize<D: serde::Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for KeySeed<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.0.push(value.as_bytes());
        Ok(())
    }
}
