//! The data that an index keeps for one field of its schema.

use aikv_sys::budget::Budget;
use roaring::RoaringBitmap;

use super::column::Column;
use super::postings::FieldMask;
use super::record::{self, ENTRY_WORK, IndexingError, Text, charge_entry};
use super::shape::{Shape, ShapeIndex};
use super::small_bytes::SmallBytes;
use super::suffixes::SuffixIndex;
use super::value_index::{Tag, ValueIndex, decode_number};
use super::vector::{Vector, VectorField, decode_blob, decode_doubles};
use super::{ColumnValue, DocId, Failures, Index};
use crate::analysis::fold_case;
use crate::document::Value;
use crate::schema::{Field, FieldFlags, FieldKind, KeyType, VectorType};
use crate::work::MAX_DOCUMENT_STEPS;

/// The structure that indexes the values of one field.
pub(crate) enum Store {
    /// The field is NOINDEX and not SORTABLE, so its values are not even read.
    Ignored,
    /// The bit of the field in the shared text index, or zero with NOINDEX.
    Text(FieldMask),
    Tags(ValueIndex<Tag>),
    Numbers(ValueIndex<u64>),
    Points(ValueIndex<u64>),
    Shapes(Box<ShapeIndex>),
    Vectors(Box<VectorField>),
}

/// The validated values of a field in one document.
#[derive(Default)]
pub(super) enum Content<'a> {
    #[default]
    None,
    Texts(Vec<Text<'a>>),
    Tags(Vec<Tag>),
    /// Encoded numbers or geohashes.
    Keys(Vec<u64>),
    Shape(Box<Shape>),
    Vectors(Vec<Vector>),
}

/// The validated value of one field in one document, ready to be indexed.
#[derive(Default)]
pub(super) struct FieldRecord<'a> {
    pub(super) content: Content<'a>,
    sort_key: Option<SmallBytes>,
    /// Set only with INDEXMISSING.
    is_missing: bool,
    /// See [`Index::has_plain_value`].
    is_converted: bool,
}

/// Everything that the index keeps for one field of the schema.
pub(crate) struct FieldIndex {
    pub(super) store: Store,
    /// The strings to sort by. In a TAG field, a document has no entry here if its sort string equals its
    /// first tag. That tag is then used for sorting.
    sort_keys: Column<Option<SmallBytes>>,
    sort_key_heap_bytes: usize,
    missing: RoaringBitmap,
    /// The documents without a [plain value](Index::has_plain_value).
    converted: RoaringBitmap,
    pub(super) failures: Failures,
}

impl FieldIndex {
    /// `text_mask` is the next unused bit of the text index.
    pub(super) fn new(field: &Field, text_mask: FieldMask, seed: u64) -> FieldIndex {
        let store = match &field.kind {
            _ if !field.is_indexed() && !field.is_sortable() => Store::Ignored,
            FieldKind::Text(_) => Store::Text(if field.is_indexed() { text_mask } else { 0 }),
            FieldKind::Tag(_) if field.flags.contains(FieldFlags::WITH_SUFFIX_TRIE) => {
                Store::Tags(ValueIndex::with_suffixes(seed))
            }
            FieldKind::Tag(_) => Store::Tags(ValueIndex::new()),
            FieldKind::Numeric => Store::Numbers(ValueIndex::new()),
            FieldKind::Geo => Store::Points(ValueIndex::new()),
            FieldKind::GeoShape(_) => Store::Shapes(Box::default()),
            FieldKind::Vector(options) => Store::Vectors(Box::new(VectorField::new(options, seed))),
        };
        FieldIndex {
            store,
            sort_keys: Column::default(),
            sort_key_heap_bytes: 0,
            missing: RoaringBitmap::new(),
            converted: RoaringBitmap::new(),
            failures: Failures::default(),
        }
    }

    pub(crate) fn text_mask(&self) -> FieldMask {
        if let Store::Text(mask) = self.store { mask } else { 0 }
    }

    pub(crate) fn tags(&self) -> Option<&ValueIndex<Tag>> {
        if let Store::Tags(tags) = &self.store { Some(tags) } else { None }
    }

    pub(super) fn suffixes_mut(&mut self) -> Option<&mut SuffixIndex> {
        if let Store::Tags(tags) = &mut self.store { tags.suffixes_mut() } else { None }
    }

    /// Returns the index of a numeric or geo field.
    pub(crate) fn keys(&self) -> Option<&ValueIndex<u64>> {
        if let Store::Numbers(keys) | Store::Points(keys) = &self.store { Some(keys) } else { None }
    }

    pub(crate) fn shapes(&self) -> Option<&ShapeIndex> {
        if let Store::Shapes(shapes) = &self.store { Some(shapes) } else { None }
    }

    pub(crate) fn vectors(&self) -> Option<&VectorField> {
        if let Store::Vectors(vectors) = &self.store { Some(vectors) } else { None }
    }

    pub(super) fn vectors_mut(&mut self) -> Option<&mut VectorField> {
        if let Store::Vectors(vectors) = &mut self.store { Some(vectors) } else { None }
    }

    pub(crate) fn missing(&self) -> &RoaringBitmap {
        &self.missing
    }

    #[inline]
    pub(super) fn has_plain_value(&self, id: DocId) -> bool {
        !self.converted.contains(id.0)
    }

    fn sort_key(&self, id: DocId) -> Option<&[u8]> {
        self.sort_keys.get(id)?.as_deref()
    }

    #[inline]
    pub(super) fn value(&self, id: DocId) -> Option<ColumnValue<'_>> {
        if let Store::Numbers(numbers) = &self.store {
            return numbers.values(id).first().map(|key| ColumnValue::Number(decode_number(*key)));
        }
        let first_tag = || self.tags()?.values(id).first().map(|tag| &**tag);
        self.sort_key(id).or_else(first_tag).map(ColumnValue::String)
    }

    /// Validates `values`, and charges `limit` for storing them. `current` is the document's ID, if it has
    /// one.
    pub(super) fn read<'a>(
        &self,
        index: &Index,
        field: &Field,
        values: Vec<Value<'a>>,
        current: Option<DocId>,
        limit: &Budget,
    ) -> Result<FieldRecord<'a>, IndexingError> {
        let key_type = index.schema.key_type;
        let is_converted = !matches!(values.first(), None | Some(Value::String(_) | Value::Number(_)));
        let is_missing = values.is_empty() && field.flags.contains(FieldFlags::INDEX_MISSING);
        if !matches!(self.store, Store::Ignored) {
            limit.charge(1 + record::reading_steps(&values))?;
        }
        let mut sort_key = None;
        let mut strings = |values| -> Result<Vec<Text<'a>>, IndexingError> {
            let texts = record::strings(values, field)?;
            sort_key = texts.first().and_then(|text| make_sort_key(field, key_type, text));
            Ok(texts)
        };
        let content = match (&field.kind, &self.store) {
            (_, Store::Ignored) => Content::None,
            (FieldKind::Text(_), _) => Content::Texts(strings(values)?),
            (FieldKind::Tag(options), _) => {
                Content::Tags(record::tags(&strings(values)?, *options, field.flags, limit)?)
            }
            (FieldKind::Numeric, _) => Content::Keys(record::numbers(values, key_type)?),
            (FieldKind::Geo, _) => Content::Keys(
                strings(values)?.iter().map(|it| record::geohash(it)).collect::<Result<_, _>>()?,
            ),
            (FieldKind::GeoShape(system), _) => match &strings(values)?[..] {
                [] => Content::None,
                [text] => self.read_shape(Shape::parse(text, *system)?, current, limit)?,
                _ => return Err(IndexingError::MultipleShapes),
            },
            (FieldKind::Vector(options), Store::Vectors(store)) => {
                let mut vectors = Vec::new();
                for blob in record::blobs(values, options, key_type)? {
                    charge_entry(limit, options.dimensions * size_of::<f32>() + store.index().link_bytes())?;
                    let components = decode_blob(&blob, options.element_type);
                    if !components.iter().all(|component| component.is_finite()) {
                        return Err(component_error(&blob, options.element_type));
                    }
                    vectors.push(Vector { components, fingerprint: store.fingerprint(&blob) });
                }
                Content::Vectors(vectors)
            }
            (FieldKind::Vector(_), _) => Content::None,
        };
        if let Content::Tags(tags) = &content
            && tags.first().map(|tag| &**tag) == sort_key.as_deref()
        {
            sort_key = None;
        }
        if let Content::Keys(keys) = &content {
            keys.iter().try_for_each(|_| charge_entry(limit, 0))?;
        }
        limit.allocate(sort_key.as_ref().map_or(0, SmallBytes::heap_bytes))?;
        Ok(FieldRecord { content, sort_key, is_missing, is_converted })
    }

    fn read_shape(
        &self,
        shape: Shape,
        current: Option<DocId>,
        limit: &Budget,
    ) -> Result<Content<'static>, IndexingError> {
        // An unchanged shape is charged too, because a node that rebuilds the index must validate it.
        let steps = shape.validation_steps().inspect_err(|_| limit.spend(MAX_DOCUMENT_STEPS))?;
        limit.charge(steps).inspect_err(|_| limit.spend(steps))?;
        charge_entry(limit, shape.memory_bytes())?;
        if current.and_then(|id| self.shapes()?.get(id)) != Some(&shape) {
            shape.validate()?;
        }
        Ok(Content::Shape(Box::new(shape)))
    }

    /// Returns true if storing `record` would change nothing. Text is compared by the caller.
    pub(super) fn has_record(&self, id: DocId, record: &FieldRecord<'_>) -> bool {
        let has_content = match (&self.store, &record.content) {
            (Store::Tags(store), Content::Tags(tags)) => store.values(id) == tags,
            (Store::Numbers(store) | Store::Points(store), Content::Keys(keys)) => {
                store.values(id).iter().eq(keys)
            }
            (Store::Shapes(store), Content::Shape(shape)) => store.get(id) == Some(shape),
            (Store::Shapes(store), _) => store.get(id).is_none(),
            (Store::Vectors(store), Content::Vectors(vectors)) => store.has_vectors(id, vectors),
            _ => true,
        };
        has_content
            && self.sort_key(id) == record.sort_key.as_deref()
            && self.missing.contains(id.0) == record.is_missing
            && self.converted.contains(id.0) == record.is_converted
    }

    /// Replaces everything but the text postings. Passing `FieldRecord::default()` removes the document's
    /// values from this field.
    pub(super) fn set(&mut self, id: DocId, record: FieldRecord<'_>, work: &Budget) {
        let old_tags = self.tags().map_or(0, |tags| tags.values(id).len());
        work.spend(4 + ENTRY_WORK * (old_tags + self.keys().map_or(0, |keys| keys.values(id).len())));
        match (&mut self.store, record.content) {
            (Store::Ignored | Store::Text(_), _) => {}
            (Store::Tags(store), Content::Tags(tags)) => store.set(id, tags),
            (Store::Tags(store), _) => store.set(id, Vec::new()),
            (Store::Numbers(store) | Store::Points(store), Content::Keys(keys)) => store.set(id, keys),
            (Store::Numbers(store) | Store::Points(store), _) => store.set(id, Vec::new()),
            (Store::Shapes(store), Content::Shape(shape)) => store.set(id, Some(shape), work),
            (Store::Shapes(store), _) => store.set(id, None, work),
            (Store::Vectors(store), Content::Vectors(vectors)) => store.set(id, &vectors, work),
            (Store::Vectors(store), _) => store.set(id, &[], work),
        }
        self.sort_key_heap_bytes += record.sort_key.as_ref().map_or(0, SmallBytes::heap_bytes);
        self.sort_key_heap_bytes -= self.sort_keys.set(id, record.sort_key).map_or(0, |key| key.heap_bytes());
        for (set, is_member) in
            [(&mut self.missing, record.is_missing), (&mut self.converted, record.is_converted)]
        {
            if is_member {
                set.insert(id.0);
            } else {
                set.remove(id.0);
            }
        }
    }

    pub(super) fn sortable_bytes(&self) -> usize {
        self.sort_keys.memory_bytes() + self.sort_key_heap_bytes
    }
}

/// Returns the error for a vector with a component that is not a finite float.
fn component_error(blob: &[u8], element_type: VectorType) -> IndexingError {
    if element_type == VectorType::Float64 && decode_doubles(blob).iter().all(|it| it.is_finite()) {
        IndexingError::VectorRange
    } else {
        IndexingError::VectorComponent
    }
}

/// Returns the string to sort by, or `None` if the field has no column of strings.
fn make_sort_key(field: &Field, key_type: KeyType, text: &[u8]) -> Option<SmallBytes> {
    let keeps_case = match &field.kind {
        FieldKind::Tag(options) => options.case_sensitive || !field.is_sortable(),
        _ if field.is_sortable() => false,
        _ => return None,
    };
    if keeps_case || key_type == KeyType::Json || field.flags.contains(FieldFlags::UNNORMALIZED) {
        return Some(SmallBytes::new(text));
    }
    let folded = fold_case(text);
    let spelled = str::from_utf8(&folded).ok().filter(|it| it.contains('ß')).map(|it| it.replace('ß', "ss"));
    Some(SmallBytes::new(spelled.as_ref().map_or(&folded[..], String::as_bytes)))
}
