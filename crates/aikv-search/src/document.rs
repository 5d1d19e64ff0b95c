//! The traits through which the engine reads hashes and JSON values.

use std::borrow::Cow;

use aikv_collections::packed_floats::PackedFloats;
use aikv_sys::budget::{Budget, Exceeded};

use crate::schema::FieldId;

/// The value of a hash field, or one match of a JSON path. The value of a hash field is always a string.
#[derive(Clone, Debug, PartialEq)]
pub enum Value<'a> {
    /// A hash value or a JSON string.
    String(Cow<'a, [u8]>),
    /// A JSON number.
    Number(f64),
    /// A JSON boolean.
    Bool(bool),
    /// JSON `null`.
    Null,
    /// A JSON array.
    Array(Vec<Value<'a>>),
    /// A packed JSON array, which must have the same effect as an `Array` of its numbers.
    Floats(&'a PackedFloats),
    /// A JSON object, which no field type accepts.
    Object,
}

/// The purpose for which the engine reads a path. An implementation of `Document` can use the attribute to
/// find a precompiled JSON path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// A field of the schema.
    Field(FieldId),
    /// The LANGUAGE_FIELD.
    Language,
    /// The SCORE_FIELD.
    Score,
    /// The PAYLOAD_FIELD.
    Payload,
}

/// The current value of one key.
pub trait Document {
    /// Returns the value of the hash field `path`, or all matches of the JSON path `path`. The result is
    /// empty if there is no such value. Spends the cost of reading on `work`.
    ///
    /// # Errors
    /// Fails if the JSON paths exceed their limit for this document, which does not depend on `work`.
    fn values(&self, attribute: Attribute, path: &[u8], work: &Budget) -> Result<Vec<Value<'_>>, Exceeded>;

    /// Returns about the size of all values, which must not depend on how they are stored. Spends the cost
    /// of measuring on `work`.
    fn content_bytes(&self, work: &Budget) -> usize;

    /// Returns the Unix time from which queries must ignore the document. This is when the key expires, or
    /// when a hash field that is in the schema expires, whichever comes first.
    fn expire_ms(&self) -> Option<i64>;
}

/// The keys of the database that an index belongs to. A query reads a key to compute an exact vector
/// distance, or to sort by a field whose values the index does not store in a column.
pub trait DocumentSource {
    /// Returns `None` if the key does not exist, or if it does not have the type (hash or JSON) that the
    /// index covers.
    fn document(&self, key: &[u8]) -> Option<Box<dyn Document + '_>>;

    /// Announces that `path` will probably be read from each of a few keys, so that their cache misses can
    /// overlap.
    fn prefetch(&self, _keys: &[&[u8]], _path: &[u8]) {}
}
