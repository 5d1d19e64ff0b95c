//! The attributes of an element. They are parsed once, so that a filter does not have to scan JSON text.

use aikv_collections::defrag::defrag_slice;
use aikv_collections::shared::Share;
use aikv_collections::size_class;
use aikv_sys::defrag::Defragger;
use serde_json::Value as Json;
use std::ops::Deref;

/// The value of an attribute or of a literal in a filter. Booleans are the numbers 0 and 1.
#[derive(Clone)]
pub(super) enum Value {
    Null,
    Number(f64),
    Text(Box<[u8]>),
    List(Box<[Value]>),
}

impl Value {
    /// Returns `None` for a value that contains an object, which filters cannot use. The JSON parser limits
    /// the depth of the recursion.
    fn from_json(json: Json) -> Option<Value> {
        Some(match json {
            Json::Null => Value::Null,
            Json::Bool(flag) => Value::Number(f64::from(flag)),
            Json::Number(number) => Value::Number(number.as_f64()?),
            Json::String(text) => Value::Text(text.into_bytes().into()),
            Json::Array(items) => {
                Value::List(items.into_iter().map(Value::from_json).collect::<Option<_>>()?)
            }
            Json::Object(_) => return None,
        })
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Value::Null | Value::Number(_) => 0,
            Value::Text(text) => slice_bytes(text),
            Value::List(items) => slice_bytes(items) + items.iter().map(Value::heap_bytes).sum::<usize>(),
        }
    }
}

fn slice_bytes<T>(slice: &[T]) -> usize {
    if slice.is_empty() { 0 } else { size_class(size_of_val(slice)) }
}

#[derive(Clone)]
struct Field {
    name: Box<[u8]>,
    value: Value,
}

/// Dereferences to the JSON text.
#[derive(Clone, Default)]
pub(super) struct Attributes {
    text: Box<[u8]>,
    /// The top-level fields, sorted by name.
    fields: Box<[Field]>,
}

impl Deref for Attributes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.text
    }
}

impl Share for Attributes {
    fn retire(&self) -> usize {
        self.memory_bytes() - size_of::<Attributes>()
    }
}

impl Attributes {
    /// Accepts any text. Text that is not a JSON object has no fields.
    pub(super) fn parse(text: &[u8]) -> Attributes {
        let object: serde_json::Map<String, Json> = serde_json::from_slice(text).unwrap_or_default();
        let field = |(name, json): (String, Json)| {
            Some(Field { name: name.into_bytes().into(), value: Value::from_json(json)? })
        };
        let mut fields: Vec<Field> = object.into_iter().filter_map(field).collect();
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        Attributes { text: text.into(), fields: fields.into() }
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&Value> {
        let position = self.fields.binary_search_by(|field| (*field.name).cmp(name)).ok()?;
        Some(&self.fields[position].value)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let contents: usize = self.fields.iter().map(|f| slice_bytes(&f.name) + f.value.heap_bytes()).sum();
        size_of::<Attributes>() + slice_bytes(&self.text) + slice_bytes(&self.fields) + contents
    }

    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        defrag_slice(&mut self.text, defragger);
        defrag_slice(&mut self.fields, defragger);
    }
}
