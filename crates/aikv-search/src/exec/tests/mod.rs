//! Tests of indexing and execution together, and the in-memory database that they share.

mod features;
mod guarantees;
mod model;
mod pauses;
mod shortcuts;
mod sphere;

use std::collections::BTreeMap;

use aikv_sys::budget::Exceeded;

use super::*;
use crate::document::{Attribute, Document, Value};
use crate::index::{Change, IndexSettings};
use crate::query::{self, Dialect, Params, ParseOptions};
use crate::schema::*;

/// Runs a query to completion.
fn search(index: &Index, source: &dyn DocumentSource, request: Request) -> Result<Results, ExecError> {
    let mut execution = Execution::new(index, request)?;
    while execution.step(index, source, &Budget::unlimited())? == Progress::Pending {}
    Ok(execution.finish())
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Doc {
    values: BTreeMap<Vec<u8>, Vec<Value<'static>>>,
    expire_ms: Option<i64>,
}

impl Doc {
    fn new(fields: &[(&str, &str)]) -> Doc {
        fields.iter().fold(Doc::default(), |doc, (name, text)| doc.with(name, vec![string(text)]))
    }

    fn with(mut self, name: &str, values: Vec<Value<'static>>) -> Doc {
        self.values.insert(name.into(), values);
        self
    }
}

impl Document for &Doc {
    fn values(&self, _: Attribute, path: &[u8], _: &Budget) -> Result<Vec<Value<'_>>, Exceeded> {
        Ok(self.values.get(path).cloned().unwrap_or_default())
    }

    fn content_bytes(&self, _: &Budget) -> usize {
        let len = |value: &Value<'_>| if let Value::String(text) = value { text.len() } else { 0 };
        self.values.values().flatten().map(len).sum()
    }

    fn expire_ms(&self) -> Option<i64> {
        self.expire_ms
    }
}

fn string(text: impl AsRef<[u8]>) -> Value<'static> {
    Value::String(text.as_ref().to_vec().into())
}

fn blob(vector: &[f32]) -> Vec<u8> {
    vector.iter().flat_map(|component| component.to_le_bytes()).collect()
}

fn text(name: &str) -> Field {
    Field::new(name.as_bytes(), FieldKind::Text(TextOptions::default()))
}

fn tag(name: &str) -> Field {
    Field::new(name.as_bytes(), FieldKind::Tag(TagOptions::new(KeyType::Hash)))
}

fn numeric(name: &str) -> Field {
    Field::new(name.as_bytes(), FieldKind::Numeric)
}

fn vector(name: &str, algorithm: VectorAlgorithm, dimensions: usize) -> Field {
    let options = VectorOptions::new(algorithm, VectorType::Float32, dimensions, DistanceMetric::L2);
    Field::new(name.as_bytes(), FieldKind::Vector(VectorOptions { ef_construction: 40, ..options }))
}

struct Db {
    index: Index,
    docs: BTreeMap<String, Doc>,
}

/// A copy of [`Db::docs`] serves as the view of a query.
impl DocumentSource for BTreeMap<String, Doc> {
    fn document(&self, key: &[u8]) -> Option<Box<dyn Document + '_>> {
        Some(Box::new(self.get(str::from_utf8(key).unwrap())?))
    }
}

impl DocumentSource for Db {
    fn document(&self, key: &[u8]) -> Option<Box<dyn Document + '_>> {
        self.docs.document(key)
    }
}

impl Db {
    fn new(fields: Vec<Field>) -> Db {
        Db::with_schema(Schema { fields, ..Schema::default() })
    }

    fn with_schema(schema: Schema) -> Db {
        Db { index: Index::new(schema, IndexSettings::default()), docs: BTreeMap::new() }
    }

    fn put(&mut self, key: impl ToString, doc: Doc) -> Change {
        let change = self.index.update(key.to_string().as_bytes(), &&doc, &Budget::unlimited()).unwrap();
        self.docs.insert(key.to_string(), doc);
        change
    }

    fn set(&mut self, key: impl ToString, fields: &[(&str, &str)]) -> Change {
        self.put(key, Doc::new(fields))
    }

    fn delete(&mut self, key: impl ToString) {
        let key = key.to_string();
        assert_eq!(self.index.remove(key.as_bytes(), &Budget::unlimited()), self.docs.remove(&key).is_some());
    }

    fn maintain(&mut self) {
        while self.index.maintain(&Budget::unlimited()) == Progress::Pending {}
    }

    /// Parses a query in dialect 2, where `$p` is `parameter`.
    fn request_with(&self, text: &str, parameter: &[u8]) -> Request {
        let options = ParseOptions {
            dialect: Dialect::V2,
            params: &Params::from_pairs(&[b"p", parameter]).unwrap(),
            is_stop_word: &|word| self.index.stop_words().contains(word.as_bytes()),
            max_depth: 32,
        };
        Request { dialect: Dialect::V2, ..Request::new(query::parse(text.as_bytes(), &options).unwrap()) }
    }

    fn request(&self, text: &str) -> Request {
        self.request_with(text, b"")
    }

    fn run(&self, request: Request) -> Results {
        search(&self.index, self, request).unwrap()
    }

    fn error(&self, request: Request) -> ExecError {
        search(&self.index, self, request).err().unwrap()
    }

    fn keys(&self, results: &Results) -> Vec<String> {
        results.hits().iter().map(|hit| String::from_utf8(self.index.key(hit.id).into()).unwrap()).collect()
    }

    /// Returns the keys of the hits in order, separated by spaces.
    fn ranked(&self, request: Request) -> String {
        self.keys(&self.run(request)).join(" ")
    }

    /// Returns the keys of the matches in the order of their IDs.
    fn find(&self, text: &str) -> String {
        self.ranked(Request { order: Order::Unordered, ..self.request(text) })
    }
}
