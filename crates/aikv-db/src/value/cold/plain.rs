//! The values that can become cold, and their conversion to and from bytes. The bytes never leave the
//! process, so they may contain the shape ID of a hash or the layout of a table.

use crate::value::hash::FieldTable;
use crate::value::json::{parse::parse_stored, print::to_json_text};
use crate::value::module_type::ModuleValue;
use crate::value::{Entry, Object, free_effort_exceeds, memory_bytes, next_field_expiry};
use aikv_collections::blob::Blob;
use aikv_collections::dict::Dict;
use aikv_collections::element::HashField;
use aikv_collections::entry::{NewPayload, Payload};
use aikv_collections::hash::hash_bytes;

/// Maximum length of the plain form. A command that needs the value decompresses this much in about 0.3 ms.
pub(crate) const MAX_PLAIN_BYTES: usize = 256 << 10;
/// Limits for tables and JSON documents, which the main thread converts element by element.
const MAX_OBJECT_BYTES: usize = 64 << 10;
const MAX_OBJECT_ELEMENTS: usize = 4096;

/// The payload that a plain form stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Inline,
    Blob,
    /// The layout of a hash table, then its names and values. Each part follows its 16-bit length.
    Fields,
    Json,
}

impl Format {
    pub(super) const ALL: [Format; 4] = [Format::Inline, Format::Blob, Format::Fields, Format::Json];
}

/// Returns the approximate size of a hot value, or `None` if it cannot become cold.
#[inline]
pub(crate) fn eligible_bytes(entry: &Entry) -> Option<usize> {
    match entry.payload() {
        _ if next_field_expiry(entry).is_some() => None,
        Payload::Inline(bytes) => Some(bytes.len()),
        Payload::Blob(blob) => Some(blob.len()).filter(|len| *len <= MAX_PLAIN_BYTES),
        Payload::Object(Object::Hash(_) | Object::Json(_))
            if !free_effort_exceeds(entry, MAX_OBJECT_ELEMENTS) =>
        {
            Some(memory_bytes(entry)).filter(|bytes| *bytes <= MAX_OBJECT_BYTES)
        }
        Payload::Int(_) | Payload::Object(_) => None,
    }
}

/// A value as uncompressed bytes.
#[derive(Clone)]
pub(crate) struct Plain {
    pub(super) format: Format,
    pub(super) bytes: Blob,
    /// The memory of the hot entry, without the key.
    pub(super) hot_bytes: usize,
}

impl Plain {
    /// Converts a hot value. A blob is shared, not copied. Returns `None` if the value cannot become cold.
    pub(crate) fn of(entry: &Entry) -> Option<Plain> {
        eligible_bytes(entry)?;
        let (format, bytes) = match entry.payload() {
            Payload::Inline(bytes) => (Format::Inline, Blob::from_slice(bytes)),
            Payload::Blob(blob) => (Format::Blob, blob.clone()),
            Payload::Object(Object::Hash(table)) => (Format::Fields, encode_fields(table)?),
            // Objects share their keys, so the text can be much larger than the document.
            Payload::Object(Object::Json(root)) if root.saved_bytes() <= MAX_PLAIN_BYTES => {
                (Format::Json, Blob::from_slice(&to_json_text(root)))
            }
            Payload::Int(_) | Payload::Object(_) => return None,
        };
        // Spare capacity is not restored, and could exceed the width of the stub's field.
        let hot_bytes = (memory_bytes(entry) - entry.key().len()).min(4 * MAX_PLAIN_BYTES);
        (bytes.len() <= MAX_PLAIN_BYTES).then_some(Plain { format, bytes, hot_bytes })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.bytes.as_slice()
    }

    pub(crate) fn hot_bytes(&self) -> usize {
        self.hot_bytes
    }

    /// Returns true if `entry` is hot and has this value.
    pub(crate) fn is_in(&self, entry: &Entry) -> bool {
        let is_same = |other: Plain| {
            self.format == other.format
                && (std::ptr::eq(self.bytes(), other.bytes()) || self.bytes() == other.bytes())
        };
        !entry.is_cold() && Plain::of(entry).is_some_and(is_same)
    }

    /// Makes this the value of `entry`, in its original encoding.
    pub(crate) fn store_in(self, entry: &mut Entry) {
        let object = |object| NewPayload::Object(Box::new(object));
        let payload = match self.format {
            Format::Inline => NewPayload::Inline(self.bytes.as_slice()),
            Format::Blob => NewPayload::Blob(self.bytes),
            Format::Fields => object(Object::Hash(decode_fields(self.bytes()))),
            Format::Json => {
                let root = str::from_utf8(self.bytes()).ok().and_then(|text| parse_stored(text).ok());
                object(Object::Json(root.expect("the text was printed from a document")))
            }
        };
        entry.set_payload(entry.kind(), payload);
    }

    /// Returns a hot entry with this value, and with the key and metadata of `model`.
    pub(crate) fn into_entry(self, model: &Entry) -> Entry {
        let mut entry = model.without_value(model.key());
        self.store_in(&mut entry);
        entry
    }
}

/// Keeps the layout, so that HSCAN cursors stay valid, and HVALS lines up with an earlier HKEYS.
fn encode_fields(table: &FieldTable) -> Option<Blob> {
    let mut layout = Vec::new();
    let fields = table.save_layout(&mut layout)?;
    // The estimate of `eligible_bytes` may have missed a large field.
    let len = fields.iter().map(|field| 4 + field.name().len() + field.value().len()).sum::<usize>();
    if len > MAX_OBJECT_BYTES {
        return None;
    }
    let mut bytes = Blob::with_capacity(2 + layout.len() + len);
    for part in
        std::iter::once(&layout[..]).chain(fields.iter().flat_map(|field| [field.name(), field.value()]))
    {
        bytes.extend_from_slice(&u16::try_from(part.len()).ok()?.to_le_bytes());
        bytes.extend_from_slice(part);
    }
    Some(bytes)
}

fn decode_fields(mut rest: &[u8]) -> FieldTable {
    let mut next_part = || {
        let (len, tail) = rest.split_first_chunk()?;
        rest = tail;
        rest.split_off(..usize::from(u16::from_le_bytes(*len)))
    };
    let mut table =
        FieldTable::with_layout_of(Dict::with_layout(next_part().expect("the layout comes first")));
    while let Some((name, value)) = next_part().zip(next_part()) {
        table.insert_new(hash_bytes(name), HashField::new(name, value, None));
    }
    table
}
