//! Reads hashes and JSON values for the engine and for the replies of queries. Reading a key here has no side
//! effects: it counts no hit, does not change the LRU or LFU field, and deletes nothing.

use super::path_budget::{BASE_STEPS, content_bytes, extended_steps};
use crate::budget::{BYTES_PER_STEP, Budget, Exceeded, NoTemporaryMemory};
use crate::keyspace::snapshot::{EntryVersion, KeyView};
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::cold::StoredEntry;
use crate::value::hash::{self, HashView};
use crate::value::json::{self, Elements, Found, JsonPath, JsonView, Node, NodeExt, PrintOptions};
use crate::value::{self, Object, PrefetchStage, ValueType};
use aikv_collections::dict::PREFETCH_BATCH_SIZE;
use aikv_collections::entry::Payload;
use aikv_collections::hash::hash_bytes;
use aikv_collections::listpack::ListpackValue;
use aikv_search::document::{Attribute, Document, DocumentSource, Value};
use aikv_search::exec::Hit;
use aikv_search::index::Index;
use aikv_search::schema::{KeyType, Schema};
use aikv_search::work::MAX_DOCUMENT_BYTES;
use aikv_sys::util::num;
use std::borrow::Cow;
use std::cell::Cell;

const MAX_INTEGER_DIGITS: usize = 20;

/// How a reply shows the matches of a JSON path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonFormat {
    /// The first match, without quotes if it is a string (dialects 1 and 2).
    FirstValue,
    /// A JSON array of all matches.
    AllValues,
}

/// A field of a document in a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReturnedField {
    /// The name that the reply shows.
    pub name: Vec<u8>,
    /// `None` is the JSON value `null`.
    pub value: Option<Vec<u8>>,
}

/// The parsed JSON paths of a schema. An invalid path, which an older definition may have, matches nothing.
#[derive(Default)]
pub(super) struct SchemaPaths {
    fields: Vec<Option<JsonPath>>,
    language: Option<JsonPath>,
    score: Option<JsonPath>,
    payload: Option<JsonPath>,
}

impl SchemaPaths {
    pub(super) fn new(schema: &Schema) -> SchemaPaths {
        if schema.key_type == KeyType::Hash {
            return SchemaPaths::default();
        }
        SchemaPaths {
            fields: schema.fields.iter().map(|field| parse_path(&field.path)).collect(),
            language: schema.language_field.as_deref().and_then(parse_path),
            score: schema.score_field.as_deref().and_then(parse_path),
            payload: schema.payload_field.as_deref().and_then(parse_path),
        }
    }

    pub(super) fn add_field(&mut self, key_type: KeyType, path: &[u8]) {
        if key_type == KeyType::Json {
            self.fields.push(parse_path(path));
        }
    }

    fn get(&self, attribute: Attribute) -> Option<&JsonPath> {
        match attribute {
            Attribute::Field(id) => self.fields.get(id.0)?.as_ref(),
            Attribute::Language => self.language.as_ref(),
            Attribute::Score => self.score.as_ref(),
            Attribute::Payload => self.payload.as_ref(),
        }
    }
}

/// Parses a JSONPath or a path in the legacy syntax. Unlike in JSON commands, `$name` means `$.name`.
pub(super) fn parse_path(bytes: &[u8]) -> Option<JsonPath> {
    parse_path_within(bytes, None)
}

/// Like [`parse_path`], but also returns `None` if the path exceeds the memory of the budget.
pub(super) fn parse_path_within(bytes: &[u8], budget: Option<&Budget>) -> Option<JsonPath> {
    let text = std::str::from_utf8(bytes).ok()?;
    let path = if text.starts_with('$') { text.into() } else { json::path::from_any_syntax(text) };
    JsonPath::parse_within(&path, budget).ok()
}

#[derive(Clone, Copy)]
enum Content<'a> {
    Hash(HashView<'a>),
    Json(&'a Node),
}

/// The value of a key whose type (hash or JSON) matches that of an index.
pub struct KeyDocument<'a> {
    entry: StoredEntry<EntryVersion<'a>>,
    /// Hash fields that expire at or before this time are hidden.
    cutoff_ms: i64,
    paths: &'a SchemaPaths,
    budget: Option<&'a Budget>,
    /// Limits the work of evaluating JSON paths when that work is not charged to `budget`.
    path_budget: Budget,
    /// True once `path_budget` has been extended according to the size of the document.
    is_extended: Cell<bool>,
}

impl<'a> KeyDocument<'a> {
    fn content(&self) -> Content<'_> {
        match self.entry.payload() {
            Payload::Object(Object::Json(root)) => Content::Json(root),
            _ => Content::Hash(hash::view(&self.entry, self.cutoff_ms)),
        }
    }

    /// Returns true for a hash in which all fields have expired.
    fn is_empty(&self) -> bool {
        // A cold hash has no field TTLs.
        let Some(Content::Hash(view)) = self.entry.hot().map(|_| self.content()) else { return false };
        view.has_expired_fields() && view.iter().next().is_none()
    }

    /// Charges the evaluation of JSON paths and the printing of JSON text to the budget of a request. The
    /// caller must check [`Budget::status`], because a value is missing or incomplete once the budget is
    /// exceeded.
    pub fn with_budget(self, budget: &'a Budget) -> KeyDocument<'a> {
        KeyDocument { budget: Some(budget), ..self }
    }

    /// Returns the earliest expire time of the hash fields that have not expired yet.
    pub(super) fn next_field_expiry(&self, work: &Budget) -> Option<i64> {
        let Content::Hash(view) = self.content() else { return None };
        if view.has_expired_fields() {
            return view.iter().inspect(|_| work.spend(2)).filter_map(|field| field.expiry).min();
        }
        view.next_expiry()
    }

    /// Returns a hash field or the matches of a JSON path, or `None` if there is no value or only `null`.
    pub(crate) fn load(&self, identifier: &[u8], format: JsonFormat) -> Option<Vec<u8>> {
        self.load_as(identifier, b"", format)?.value
    }

    /// Like [`KeyDocument::load`], but returns the value as a field named `name`. A JSON `null` is returned
    /// as a field without a value.
    pub fn load_as(&self, identifier: &[u8], name: &[u8], format: JsonFormat) -> Option<ReturnedField> {
        let value = match self.content() {
            Content::Hash(view) => Some(view.get(identifier)?.to_vec()),
            Content::Json(root) => {
                let matches = self.select(&parse_path_within(identifier, self.budget)?, root).ok()?;
                let first = matches.first()?;
                match format {
                    JsonFormat::FirstValue => self.format_value(first),
                    JsonFormat::AllValues => Some(self.format_array(&matches)),
                }
            }
        };
        Some(ReturnedField { name: name.to_vec(), value })
    }

    /// For a hash, returns all fields. For a JSON document, returns one field named `$` that contains the
    /// whole document.
    pub fn load_all(&self, format: JsonFormat) -> Vec<ReturnedField> {
        let Content::Hash(view) = self.content() else {
            return self.load_as(b"$", b"$", format).into_iter().collect();
        };
        let returned = |entry: hash::FieldEntry<'_>| ReturnedField {
            name: entry.field.to_vec(),
            value: Some(entry.value.to_vec()),
        };
        view.iter().map(returned).collect()
    }

    fn select<'n>(&self, path: &JsonPath, root: &'n Node) -> Result<Vec<Found<'n>>, Exceeded> {
        match self.budget {
            Some(budget) => path.select(root, budget),
            None => self.within_path_budget(root, &Budget::unlimited(), |budget| path.select(root, budget)),
        }
    }

    fn format_value(&self, node: &Node) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match node.view() {
            JsonView::Null => return None,
            JsonView::Bool(value) => num::push_i64(&mut out, value.into()),
            JsonView::Float(number) => num::push_f64(&mut out, number),
            JsonView::Text(text) => out.extend_from_slice(text),
            _ => self.print(node, &mut out),
        }
        Some(out)
    }

    fn format_array(&self, nodes: &[Found<'_>]) -> Vec<u8> {
        let mut out = vec![b'['];
        for (position, node) in nodes.iter().enumerate() {
            out.extend((position > 0).then_some(b','));
            self.print(node, &mut out);
        }
        out.push(b']');
        out
    }

    fn print(&self, node: &Node, out: &mut Vec<u8>) {
        json::print(node, &PrintOptions { budget: self.budget, ..PrintOptions::default() }, 0, out);
    }

    /// Returns the values of a hash field or JSON path that is not part of the schema.
    pub(super) fn other_values(&self, identifier: &[u8], work: &Budget) -> Result<Vec<Value<'_>>, Exceeded> {
        match self.content() {
            Content::Hash(view) => Ok(hash_values(view, identifier, work)),
            Content::Json(root) => self.json_values(parse_path(identifier).as_ref(), root, work),
        }
    }

    /// Runs `read` within `path_budget`. The first time that the budget runs out, it is extended according to
    /// the size of the document `root`, and `read` runs again. Spends the cost on `work`.
    fn within_path_budget<T>(
        &self,
        root: &Node,
        work: &Budget,
        read: impl Fn(&Budget) -> Result<T, Exceeded>,
    ) -> Result<T, Exceeded> {
        let attempt = || {
            let steps_left = self.path_budget.steps_left();
            let result = read(&self.path_budget);
            work.spend(steps_left - self.path_budget.steps_left());
            result
        };
        let mut result = attempt();
        if result.is_err() && !self.is_extended.replace(true) {
            self.path_budget.reset_steps(extended_steps(root, work));
            result = attempt();
        }
        self.path_budget.reset_steps(if result.is_ok() { self.path_budget.steps_left() } else { 0 });
        result
    }

    fn json_values<'n>(
        &self,
        path: Option<&JsonPath>,
        root: &'n Node,
        work: &Budget,
    ) -> Result<Vec<Value<'n>>, Exceeded> {
        let Some(path) = path else { return Ok(Vec::new()) };
        // Charge the budget for converting the matched values, not only for evaluating the path. A path such
        // as `$..*` matches nested values as well as their containers, so the same array or string can be
        // converted many times.
        let value = |found: Found<'n>, budget: &Budget| match found {
            Cow::Borrowed(node) => convert(node, budget),
            Cow::Owned(element) => Ok(element.as_f64().map_or(Value::Null, Value::Number)),
        };
        let read =
            |budget: &Budget| path.select(root, budget)?.into_iter().map(|it| value(it, budget)).collect();
        self.within_path_budget(root, work, read)
    }
}

fn hash_values<'a>(view: HashView<'a>, field: &[u8], work: &Budget) -> Vec<Value<'a>> {
    work.spend(8 + field.len() / BYTES_PER_STEP);
    let bytes = view.get(field).map(|value| match value {
        ListpackValue::Str(bytes) => Cow::Borrowed(bytes),
        ListpackValue::Int(_) => Cow::Owned(value.to_vec()),
    });
    bytes.map(Value::String).into_iter().collect()
}

/// The recursion is limited by the maximum depth of a JSON document.
fn convert<'a>(node: &'a Node, budget: &Budget) -> Result<Value<'a>, Exceeded> {
    const STEPS_PER_ELEMENT: usize = 4;
    Ok(match node.view() {
        JsonView::Null => Value::Null,
        JsonView::Bool(value) => Value::Bool(value),
        JsonView::Int(number) => Value::Number(number as f64),
        JsonView::UInt(number) => Value::Number(number as f64),
        JsonView::Float(number) => Value::Number(number),
        JsonView::Text(text) => {
            budget.charge(text.len())?;
            Value::String(Cow::Borrowed(text))
        }
        JsonView::Array(elements) => {
            // A packed array has the same charge, because a replica may have unpacked it.
            budget.charge(elements.len() * STEPS_PER_ELEMENT)?;
            budget.allocate(elements.len() * size_of::<Value<'_>>())?;
            if let Elements::Packed(floats) = elements {
                return Ok(Value::Floats(floats));
            }
            let mut values = Vec::with_capacity(elements.len());
            for element in node.children() {
                values.push(convert(element, budget)?);
            }
            Value::Array(values)
        }
        JsonView::JsonObjectView(_) => Value::Object,
    })
}

impl Document for KeyDocument<'_> {
    fn values(&self, attribute: Attribute, path: &[u8], work: &Budget) -> Result<Vec<Value<'_>>, Exceeded> {
        match self.content() {
            Content::Hash(view) => Ok(hash_values(view, path, work)),
            Content::Json(root) => self.json_values(self.paths.get(attribute), root, work),
        }
    }

    fn content_bytes(&self, work: &Budget) -> usize {
        match self.content() {
            Content::Hash(view) => {
                let len = |value| if let ListpackValue::Str(bytes) = value { bytes.len() } else { 0 };
                // A short value may be stored as an integer, depending on the encoding of the hash.
                view.iter().inspect(|_| work.spend(2)).map(|it| len(it.value).max(MAX_INTEGER_DIGITS)).sum()
            }
            Content::Json(root) => content_bytes(root, work),
        }
    }

    /// Returns only the expire time of the key. The expire times of hash fields are handled separately: when
    /// a field expires, the document is indexed again without it.
    fn expire_ms(&self) -> Option<i64> {
        self.entry.expiry()
    }
}

/// The keys of the database that an index belongs to.
#[derive(Clone, Copy)]
pub struct KeyDocuments<'a> {
    ks: &'a Keyspace,
    db: usize,
    value_type: ValueType,
    paths: &'a SchemaPaths,
    /// `None` shows the current keys.
    view: Option<&'a KeyView>,
}

pub(super) fn value_type(key_type: KeyType) -> ValueType {
    match key_type {
        KeyType::Hash => ValueType::Hash,
        KeyType::Json => ValueType::Json,
    }
}

impl<'a> KeyDocuments<'a> {
    pub(super) fn new(ks: &'a Keyspace, db: usize, key_type: KeyType, paths: &'a SchemaPaths) -> Self {
        KeyDocuments { ks, db, value_type: value_type(key_type), paths, view: None }
    }

    /// Shows the keys as they were at the start of `view`.
    ///
    /// # Errors
    /// Fails if the view has had no memory to keep a key.
    pub fn at(self, view: &'a KeyView) -> Result<KeyDocuments<'a>, NoTemporaryMemory> {
        view.status().map(|()| KeyDocuments { view: Some(view), ..self })
    }

    fn cutoff_ms(&self) -> i64 {
        self.view.map_or_else(|| self.ks.expiry_cutoff_ms(), KeyView::expiry_cutoff_ms)
    }

    /// Returns the document even if the key has expired. The index compares expire times itself.
    pub(super) fn get_stored(&self, key: &[u8]) -> Option<KeyDocument<'a>> {
        let entry = self.ks.db(self.db).find_version(self.view, HashedKey::new(key))?;
        let document = KeyDocument {
            entry,
            cutoff_ms: self.cutoff_ms(),
            paths: self.paths,
            budget: None,
            path_budget: Budget::with_quota(BASE_STEPS, 2 * MAX_DOCUMENT_BYTES),
            is_extended: Cell::new(false),
        };
        (document.entry.value_type() == self.value_type && !document.is_empty()).then_some(document)
    }

    /// Call this before reading the key of `hits[position]`, so that the cache misses of a batch overlap.
    pub fn prefetch_hits(&self, index: &Index, hits: &[Hit], position: usize) {
        if position.is_multiple_of(PREFETCH_BATCH_SIZE) && position + 1 < hits.len() {
            let batch = hits[position..].iter().take(PREFETCH_BATCH_SIZE);
            self.prefetch(&Vec::from_iter(batch.map(|hit| index.key(hit.id))), b"");
        }
    }

    /// Returns `None` if the key is missing, has expired or has another type.
    pub fn get(&self, key: &[u8]) -> Option<KeyDocument<'a>> {
        let cutoff_ms = self.cutoff_ms();
        self.get_stored(key).filter(|document| document.expire_ms().is_none_or(|at_ms| at_ms > cutoff_ms))
    }
}

impl DocumentSource for KeyDocuments<'_> {
    fn document(&self, key: &[u8]) -> Option<Box<dyn Document + '_>> {
        Some(Box::new(self.get(key)?))
    }

    fn prefetch(&self, keys: &[&[u8]], path: &[u8]) {
        let hash = hash_bytes(path);
        for keys in keys.chunks(PREFETCH_BATCH_SIZE) {
            let mut lookups = [(self.db, 0); PREFETCH_BATCH_SIZE];
            for (lookup, key) in lookups.iter_mut().zip(keys) {
                lookup.1 = HashedKey::new(key).hash;
            }
            let tables = self.ks.prefetch(lookups[..keys.len()].iter().copied()).map(|entry| {
                let entry = entry.filter(|entry| !entry.is_cold())?;
                value::member_table(value::entry_type(&entry), entry.into_payload())
            });
            for stage in [PrefetchStage::Directory, PrefetchStage::Bucket, PrefetchStage::Member] {
                for table in tables.iter().flatten() {
                    table.prefetch(stage, path, hash);
                }
            }
        }
    }
}
