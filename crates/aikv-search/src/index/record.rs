//! Reads and validates the values of a document before the index changes.

use std::borrow::Cow;

use aikv_collections::packed_floats::{FloatFormat, PackedFloats};
use aikv_sys::budget::{Budget, Exceeded};
use aikv_sys::util::geohash::{self, LATITUDE_MAX, LONGITUDE_MAX, Point};
use aikv_sys::util::num::{parse_f64, parse_f64_lax};

use super::documents::Metadata;
use super::shape::ShapeError;
use super::value_index::{Tag, encode_number};
use super::vector::push_component;
use crate::analysis::{Language, fold_case};
use crate::document::{Attribute, Document, Value};
use crate::schema::{Field, FieldFlags, FieldKind, KeyType, Schema, TagOptions, VectorOptions, VectorType};

const MAX_GEO_BYTES: usize = 128;
/// The most bytes of a value that an error message quotes.
const MAX_QUOTED_BYTES: usize = 128;
/// The work of adding an entry to an index structure, or of removing one.
pub(super) const ENTRY_WORK: usize = 60;
/// The memory of such an entry, without its content.
const ENTRY_BYTES: usize = 96;

/// The reason why a document is left out of an index. FT.INFO reports the `Display` text.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum IndexingError {
    /// A NUMERIC field holds this text, which is not a number.
    #[error("SEARCH_NUMERIC_VALUE_INVALID Invalid numeric value: '{0}'")]
    Number(String),
    /// A GEO field does not hold a longitude and a latitude.
    #[error("SEARCH_PARSE_ARGS Invalid geo string")]
    GeoString,
    /// A GEO field is too long to hold a point.
    #[error("SEARCH_PARSE_ARGS Geo string cannot be longer than {MAX_GEO_BYTES} bytes")]
    GeoLength,
    /// The only value of a JSON path has the wrong type for its field.
    #[error("SEARCH_JSON_TYPE_INVALID Invalid JSON type: {0}")]
    JsonType(&'static str),
    /// A point is outside the area that a geohash covers.
    #[error("SEARCH_GEO_COORDINATES_INVALID Invalid geo coordinates: {longitude:.6}, {latitude:.6}")]
    GeoCoordinates {
        /// Degrees east.
        longitude: f64,
        /// Degrees north.
        latitude: f64,
    },
    /// A GEOSHAPE field holds an invalid shape.
    #[error("SEARCH_VALUE_BAD Error indexing geoshape: {0}")]
    Shape(#[from] ShapeError),
    /// A GEOSHAPE field has several values.
    #[error("SEARCH_VALUE_BAD GEOSHAPE fields can only contain one shape")]
    MultipleShapes,
    /// A binary vector does not fit the field's type and dimension.
    #[error(
        "SEARCH_VECTOR_BLOB_SIZE_MISMATCH Could not add vector with blob size {actual} (expected size \
         {expected})"
    )]
    BlobSize {
        /// The bytes given.
        actual: usize,
        /// The bytes of one vector.
        expected: usize,
    },
    /// A JSON vector does not fit the field's dimension.
    #[error("SEARCH_VECTOR_LEN_BAD Invalid vector length. Expected {expected}, got {actual}")]
    VectorLength {
        /// The components given.
        actual: usize,
        /// The DIM of the field.
        expected: usize,
    },
    /// A component of a vector is not a finite number.
    #[error("SEARCH_VALUE_BAD VECTOR fields can only contain arrays of finite numbers")]
    VectorComponent,
    /// A component of a FLOAT64 vector is finite, but too large for the float in which the index holds it.
    #[error("SEARCH_VALUE_BAD VECTOR fields can only contain numbers within the range of FLOAT32")]
    VectorRange,
    /// A JSON vector for an INT8 or UINT8 field has a fraction at this position.
    #[error("SEARCH_GENERIC Invalid vector element at index {0}")]
    VectorFraction(usize),
    /// A JSON value does not suit a TEXT or TAG field.
    #[error("SEARCH_VALUE_BAD TEXT/TAG fields can only contain strings or nulls")]
    NotString,
    /// A JSON value does not suit a NUMERIC field.
    #[error("SEARCH_VALUE_BAD NUMERIC fields can only contain numeric or nulls")]
    NotNumber,
    /// The document exceeds the limit on work.
    #[error("The document needs too much work to index")]
    TooMuchWork,
    /// The document exceeds the limit on memory.
    #[error("The document needs too much memory to index")]
    TooMuchMemory,
    /// The document may be within the limits, but this node has too little memory to index it.
    #[error("The document needs more memory to index than this server has free")]
    NoHeadroom {
        /// The headroom from which another attempt is worthwhile.
        retry_bytes: usize,
    },
}

impl IndexingError {
    /// Returns true if the document is valid, and Redis would index it.
    pub fn is_due_to_limit(&self) -> bool {
        use IndexingError::{NoHeadroom, Shape, TooMuchMemory, TooMuchWork, VectorRange};
        matches!(self, TooMuchWork | TooMuchMemory | NoHeadroom { .. } | VectorRange)
            || *self == Shape(ShapeError::TooLarge)
    }
}

impl From<Exceeded> for IndexingError {
    fn from(limit: Exceeded) -> IndexingError {
        match limit {
            Exceeded::Work => IndexingError::TooMuchWork,
            Exceeded::Memory | Exceeded::Maxmemory => IndexingError::TooMuchMemory,
        }
    }
}

/// Pays for one entry in an index structure, such as a tag or a vector, that has `bytes` of content.
pub(super) fn charge_entry(limit: &Budget, bytes: usize) -> Result<(), Exceeded> {
    limit.allocate(ENTRY_BYTES + bytes)?;
    limit.charge(ENTRY_WORK + bytes / 8)
}

/// Returns the work of parsing or hashing `values`, or of converting them to lowercase.
pub(crate) fn reading_steps(values: &[Value<'_>]) -> usize {
    let steps = |value: &Value<'_>| match value {
        Value::String(text) => 4 + text.len() / if text.is_ascii() { 4 } else { 1 },
        Value::Array(elements) => reading_steps(elements),
        Value::Floats(floats) => floats.count(),
        _ => 1,
    };
    values.iter().map(steps).sum()
}

pub(crate) type Text<'a> = Cow<'a, [u8]>;

/// Replaces arrays with their elements, and drops nulls.
fn flatten(values: Vec<Value<'_>>) -> impl Iterator<Item = Value<'_>> {
    let elements = values.into_iter().flat_map(|value| {
        let (scalar, array) = match value {
            Value::Array(elements) => (None, elements),
            Value::Floats(floats) => (None, floats.iter().map(Value::Number).collect()),
            scalar => (Some(scalar), Vec::new()),
        };
        scalar.into_iter().chain(array)
    });
    elements.filter(|value| !matches!(value, Value::Null))
}

/// Returns the error for a JSON value that does not suit its field.
fn wrong_type(value: &Value<'_>) -> IndexingError {
    IndexingError::JsonType(match value {
        Value::String(_) => "String type can represent only TEXT, TAG, GEO or GEOMETRY field",
        Value::Number(_) => "Numeric type can represent only NUMERIC field",
        Value::Bool(_) => "Boolean type can be represent only TAG field",
        Value::Array(_) | Value::Floats(_) => "Array type cannot represent GEOMETRY field",
        Value::Object => "Object type can represent only GEOMETRY fields",
        Value::Null => "Null type is not supported",
    })
}

pub(crate) fn strings<'a>(values: Vec<Value<'a>>, field: &Field) -> Result<Vec<Text<'a>>, IndexingError> {
    if let ([Value::Bool(value)], FieldKind::Tag(_)) = (&values[..], &field.kind) {
        return Ok(vec![Cow::Borrowed(if *value { &b"true"[..] } else { b"false" })]);
    }
    if let ([value @ (Value::Number(_) | Value::Bool(_) | Value::Object)], _)
    | ([value @ (Value::Array(_) | Value::Floats(_))], FieldKind::GeoShape(_)) = (&values[..], &field.kind)
    {
        return Err(wrong_type(value));
    }
    let string = |value| match value {
        Value::String(text) => Ok(text),
        _ => Err(IndexingError::NotString),
    };
    flatten(values).map(string).collect()
}

pub(super) fn tags(
    texts: &[Text<'_>],
    options: TagOptions,
    flags: FieldFlags,
    limit: &Budget,
) -> Result<Vec<Tag>, Exceeded> {
    let parts = texts.iter().flat_map(|text| text.split(move |byte| Some(*byte) == options.separator));
    parts
        .map(|tag| if options.separator.is_some() { tag.trim_ascii() } else { tag })
        .filter(|tag| !tag.is_empty() || flags.contains(FieldFlags::INDEX_EMPTY))
        .map(|tag| {
            charge_entry(limit, tag.len())?;
            Ok(if options.case_sensitive { Tag::from(tag) } else { Tag::from(&*fold_case(tag)) })
        })
        .collect()
}

/// Returns the values of a numeric field, each encoded as a `u64` that sorts like the number.
pub(crate) fn numbers(values: Vec<Value<'_>>, key_type: KeyType) -> Result<Vec<u64>, IndexingError> {
    if let ([value @ (Value::String(_) | Value::Bool(_) | Value::Object)], KeyType::Json) =
        (&values[..], key_type)
    {
        return Err(wrong_type(value));
    }
    let number = |value| match value {
        Value::Number(number) => Ok(number),
        Value::String(text) if key_type == KeyType::Hash => parse_f64(&text).ok_or_else(|| {
            IndexingError::Number(String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_BYTES)]).into())
        }),
        _ => Err(IndexingError::NotNumber),
    };
    flatten(values).map(|value| number(value).map(encode_number)).collect()
}

/// Parses a longitude and a latitude, separated by a comma or a space.
pub(super) fn geohash(text: &[u8]) -> Result<u64, IndexingError> {
    if text.len() > MAX_GEO_BYTES {
        return Err(IndexingError::GeoLength);
    }
    let mut parts = text.split(|byte| matches!(byte, b',' | b' ')).filter(|part| !part.is_empty());
    let mut next = || parts.next().map(parse_f64_lax);
    let (Some(Some(longitude)), Some(Some(latitude)), None) = (next(), next(), next()) else {
        return Err(IndexingError::GeoString);
    };
    if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
        return Err(IndexingError::GeoCoordinates { longitude, latitude });
    }
    // If a coordinate equals its upper limit, reduce the coordinate slightly. The limit itself lies just
    // outside the last cell of the geohash grid.
    let point =
        Point { longitude: longitude.min(LONGITUDE_MAX - 1e-9), latitude: latitude.min(LATITUDE_MAX - 1e-9) };
    Ok(geohash::score(point) as u64)
}

/// Returns the vectors of a field in their binary form.
pub(crate) fn blobs<'a>(
    values: Vec<Value<'a>>,
    options: &VectorOptions,
    key_type: KeyType,
) -> Result<Vec<Text<'a>>, IndexingError> {
    let blob = |value| match value {
        Value::String(blob) if key_type == KeyType::Hash => {
            let (actual, expected) = (blob.len(), options.blob_bytes());
            if actual == expected { Ok(blob) } else { Err(IndexingError::BlobSize { actual, expected }) }
        }
        Value::Array(elements) => {
            let number = |it: &Value<'_>| if let Value::Number(number) = it { Some(*number) } else { None };
            array_to_blob(elements.iter().map(number), options)
        }
        Value::Floats(floats) if is_blob(floats, options) => Ok(Cow::Borrowed(floats.bytes())),
        Value::Floats(floats) => array_to_blob(floats.iter().map(Some), options),
        _ => Err(IndexingError::VectorComponent),
    };
    // `collect` would shrink the allocation of `values`, which is slower than a new one.
    let mut blobs = Vec::with_capacity(values.len());
    for value in values.into_iter().filter(|value| !matches!(value, Value::Null)) {
        blobs.push(blob(value)?);
    }
    Ok(blobs)
}

/// Returns true if a packed array is stored exactly as the binary form of a field's vector.
fn is_blob(floats: &PackedFloats, options: &VectorOptions) -> bool {
    let stored =
        if floats.format() == FloatFormat::Double { VectorType::Float64 } else { VectorType::Float32 };
    stored == options.element_type && floats.count() == options.dimensions
}

/// An element that is not a number is `None`.
fn array_to_blob(
    elements: impl ExactSizeIterator<Item = Option<f64>>,
    options: &VectorOptions,
) -> Result<Text<'static>, IndexingError> {
    if elements.len() != options.dimensions {
        return Err(IndexingError::VectorLength { actual: elements.len(), expected: options.dimensions });
    }
    let mut blob = Vec::with_capacity(options.blob_bytes());
    let needs_integers = matches!(options.element_type, VectorType::Int8 | VectorType::Uint8);
    for (position, element) in elements.enumerate() {
        let number = element.ok_or(IndexingError::VectorComponent)?;
        if needs_integers && number.fract() != 0.0 {
            return Err(IndexingError::VectorFraction(position));
        }
        push_component(&mut blob, number, options.element_type);
    }
    Ok(Cow::Owned(blob))
}

/// Reads the score, language and payload. As in Redis, an invalid value selects the default.
pub(super) fn metadata(
    schema: &Schema,
    document: &dyn Document,
    limit: &Budget,
) -> Result<Metadata, Exceeded> {
    let first = |attribute, path: &Option<Vec<u8>>| -> Result<_, Exceeded> {
        let Some(path) = path else { return Ok(None) };
        let value = document.values(attribute, path, limit)?.into_iter().next();
        if let Some(Value::String(text)) = &value {
            charge_entry(limit, text.len())?;
        }
        Ok(value)
    };
    let string = |value| if let Some(Value::String(text)) = value { Some(text) } else { None };
    let score = match first(Attribute::Score, &schema.score_field)? {
        Some(Value::Number(score)) => Some(score),
        Some(Value::String(text)) => parse_f64(&text),
        _ => None,
    };
    Ok(Metadata {
        score: score.map(|score| score as f32).filter(|score| score.is_finite()),
        language: string(first(Attribute::Language, &schema.language_field)?)
            .and_then(|it| Language::parse(&it)),
        payload: string(first(Attribute::Payload, &schema.payload_field)?).map(|payload| payload.into()),
    })
}
