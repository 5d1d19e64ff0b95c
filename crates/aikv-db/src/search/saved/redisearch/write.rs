//! Writes index definitions as `ft_index0`, so that Redis can load them. When AiKv loads the file, it prefers
//! its own aux fields. Those also contain the indexes and options that `ft_index0` cannot express.

use super::{
    COORDINATE_SYSTEMS, DEFAULT_EF_RUNTIME, FIELD_OPTIONS, LANGUAGES, METRICS, TAG_CASE_SENSITIVE,
    TEXT_NO_STEM, TEXT_PHONETIC, VECTOR_TYPES, algorithm, field_type, index_bit,
};
use crate::search::definition;
use crate::search::saved::{SavedIndex, SynonymGroups};
use crate::value::module_type::{ModuleField, terminated};
use aikv_search::schema::{
    Field, FieldFlags, FieldKind, IndexFlags, KeyType, Schema, VectorAlgorithm, VectorOptions, VectorType,
};
use std::collections::BTreeMap;

/// The sort position of a field that is not sortable.
const NOT_SORTABLE: u64 = u64::MAX;
/// The text ID of a field with NOINDEX.
const NO_TEXT_ID: u64 = 0xffff;
/// An index with more text fields than this needs MAXTEXTFIELDS.
const NARROW_TEXT_FIELDS: usize = 32;
/// The options that every tag field has: spaces are trimmed and accents are removed.
const TAG_DEFAULTS: u64 = 0x6;
/// The default of both INITIAL_CAP and BLOCK_SIZE.
const VECTOR_BLOCK: u64 = 1024;
/// The timeout of an index that is not temporary.
const NO_TIMEOUT_MS: i64 = -1000;

/// Returns the fields of the module data. Indexes that the format cannot express are left out. Returns `None`
/// if no index remains.
pub fn save(indexes: &[SavedIndex]) -> Option<Vec<ModuleField<'static>>> {
    let encoded: Vec<Vec<ModuleField<'static>>> = indexes.iter().filter_map(encode_index).collect();
    let count = ModuleField::Unsigned(encoded.len() as u64);
    (!encoded.is_empty()).then(|| std::iter::once(count).chain(encoded.into_iter().flatten()).collect())
}

/// Returns `None` if the format cannot express the index.
fn encode_index(index: &SavedIndex) -> Option<Vec<ModuleField<'static>>> {
    let schema = definition::parse(&index.definition).ok().filter(|_| index.db == 0)?;
    let mut writer = Writer::default();
    writer.name(&index.name)?;
    writer.number(index_bits(&schema, &index.synonyms));
    writer.number(schema.fields.len() as u64);
    schema.fields.iter().try_for_each(|field| writer.field(field, schema.key_type))?;
    writer.rule(&schema)?;
    if let Some(words) = &schema.stop_words {
        writer.number(words.len() as u64);
        writer.fields.extend(words.iter().map(|word| ModuleField::String(word.clone().into())));
    }
    if !index.synonyms.is_empty() {
        writer.synonyms(&index.synonyms)?;
    }
    writer.number(schema.idle_timeout_s.map_or(NO_TIMEOUT_MS as u64, |seconds| seconds.saturating_mul(1000)));
    writer.names(index.aliases.iter())?;
    Some(writer.fields)
}

fn bit_if(condition: bool, bit: u64) -> u64 {
    if condition { bit } else { 0 }
}

fn index_bits(schema: &Schema, synonyms: &SynonymGroups) -> u64 {
    let has_none_of = |flags| !schema.flags.intersects(flags);
    let is_text = |field: &&Field| matches!(field.kind, FieldKind::Text(_));
    let is_wide = schema.fields.iter().filter(is_text).count() > NARROW_TEXT_FIELDS;
    let own_bits = bit_if(has_none_of(IndexFlags::NO_OFFSETS), index_bit::OFFSETS)
        | bit_if(has_none_of(IndexFlags::NO_OFFSETS | IndexFlags::NO_HIGHLIGHT), index_bit::HIGHLIGHT)
        | bit_if(has_none_of(IndexFlags::NO_FIELDS), index_bit::FIELDS)
        | bit_if(has_none_of(IndexFlags::NO_FREQS), index_bit::FREQUENCIES)
        | bit_if(is_wide || !has_none_of(IndexFlags::MAX_TEXT_FIELDS), index_bit::MAX_TEXT_FIELDS)
        | bit_if(schema.stop_words.is_some(), index_bit::STOP_WORDS)
        | bit_if(schema.idle_timeout_s.is_some(), index_bit::TEMPORARY)
        | bit_if(!synonyms.is_empty(), index_bit::SYNONYMS);
    schema.fields.iter().fold(own_bits, |bits, field| bits | index_bits_of_field(field))
}

fn index_bits_of_field(field: &Field) -> u64 {
    let non_empty = bit_if(!field.flags.contains(FieldFlags::INDEX_EMPTY), index_bit::HAS_NON_EMPTY);
    let of_kind = match &field.kind {
        FieldKind::Text(text) => non_empty | bit_if(text.phonetic, index_bit::HAS_PHONETIC),
        FieldKind::Tag(_) => non_empty,
        FieldKind::Vector(_) => index_bit::HAS_VECTOR,
        FieldKind::GeoShape(_) => index_bit::HAS_SHAPE,
        FieldKind::Numeric | FieldKind::Geo => 0,
    };
    of_kind
        | bit_if(field.name != field.path, index_bit::HAS_FIELD_ALIAS)
        | bit_if(field.flags.contains(FieldFlags::WITH_SUFFIX_TRIE), index_bit::HAS_SUFFIX_TRIE)
}

/// Returns true if a JSON path can select several values.
fn is_multi_value_path(path: &[u8]) -> bool {
    path.iter().any(|byte| b"*?,:".contains(byte)) || path.windows(2).any(|pair| pair == b"..")
}

/// The methods that return an `Option` give `None` for something that the format cannot express.
#[derive(Default)]
struct Writer {
    fields: Vec<ModuleField<'static>>,
    sortable_fields: u64,
    text_fields: u64,
}

impl Writer {
    fn number(&mut self, number: u64) {
        self.fields.push(ModuleField::Unsigned(number));
    }

    fn numbers(&mut self, numbers: &[u64]) {
        self.fields.extend(numbers.iter().copied().map(ModuleField::Unsigned));
    }

    fn choice<T: PartialEq>(&mut self, choices: impl IntoIterator<Item = T>, chosen: T) -> Option<()> {
        choices.into_iter().position(|choice| choice == chosen).map(|position| self.number(position as u64))
    }

    fn name(&mut self, name: &[u8]) -> Option<()> {
        (!name.contains(&0)).then(|| self.fields.push(terminated(name)))
    }

    fn optional_name(&mut self, name: Option<&[u8]>) -> Option<()> {
        self.number(u64::from(name.is_some()));
        name.map_or(Some(()), |name| self.name(name))
    }

    fn names<'a>(&mut self, mut names: impl ExactSizeIterator<Item = &'a Vec<u8>>) -> Option<()> {
        self.number(names.len() as u64);
        names.try_for_each(|name| self.name(name))
    }

    /// Writes the options that select the keys.
    fn rule(&mut self, schema: &Schema) -> Option<()> {
        self.name(if schema.key_type == KeyType::Json { b"JSON" } else { b"HASH" })?;
        self.names(schema.prefixes.iter())?;
        for text in [&schema.filter, &schema.language_field, &schema.score_field, &schema.payload_field] {
            self.optional_name(text.as_deref())?;
        }
        self.fields.push(ModuleField::Double(schema.score));
        self.choice(LANGUAGES.split(' '), schema.language.name())
    }

    fn synonyms(&mut self, groups: &SynonymGroups) -> Option<()> {
        let mut groups_by_word = BTreeMap::<&[u8], Vec<&Vec<u8>>>::new();
        for (group, words) in groups {
            for word in words {
                groups_by_word.entry(word).or_default().push(group);
            }
        }
        self.number(groups_by_word.len() as u64);
        for (word, groups) in groups_by_word {
            self.name(word)?;
            self.names(groups.into_iter())?;
        }
        Some(())
    }

    fn field(&mut self, field: &Field, key_type: KeyType) -> Option<()> {
        self.name(&field.name)?;
        self.optional_name((field.path != field.name).then_some(&field.path))?;
        let options =
            FIELD_OPTIONS.iter().map(|option| bit_if(field.flags.contains(option.flag), option.bit));
        let bits: u64 = options.sum();
        let sort_position = if field.is_sortable() { self.sortable_fields } else { NOT_SORTABLE };
        self.sortable_fields += u64::from(field.is_sortable());
        match &field.kind {
            FieldKind::Text(text) => {
                let bits = bits | bit_if(text.no_stem, TEXT_NO_STEM) | bit_if(text.phonetic, TEXT_PHONETIC);
                let text_id = if field.is_indexed() { self.text_fields } else { NO_TEXT_ID };
                self.text_fields += u64::from(field.is_indexed());
                self.numbers(&[field_type::TEXT, bits, sort_position, text_id]);
                self.fields.push(ModuleField::Double(text.weight));
            }
            FieldKind::Tag(tag) => {
                let tag_bits = TAG_DEFAULTS | bit_if(tag.case_sensitive, TAG_CASE_SENSITIVE);
                self.numbers(&[field_type::TAG, bits, sort_position, tag_bits]);
                self.fields.push(ModuleField::String(vec![tag.separator.unwrap_or(0)].into()));
            }
            FieldKind::Numeric => self.numbers(&[field_type::NUMERIC, bits, sort_position]),
            FieldKind::Geo => self.numbers(&[field_type::GEO, bits, sort_position]),
            FieldKind::GeoShape(system) => {
                self.numbers(&[field_type::SHAPE, bits, sort_position]);
                self.choice(COORDINATE_SYSTEMS, *system)?;
            }
            FieldKind::Vector(vector) => {
                self.numbers(&[field_type::VECTOR, bits, sort_position, vector.blob_bytes() as u64]);
                self.vector(vector, key_type, &field.path)?;
            }
        }
        Some(())
    }

    fn vector(&mut self, vector: &VectorOptions, key_type: KeyType, path: &[u8]) -> Option<()> {
        match vector.algorithm {
            _ if matches!(vector.element_type, VectorType::Int8 | VectorType::Uint8) => return None,
            VectorAlgorithm::SvsVamana => return None,
            VectorAlgorithm::Flat => self.number(algorithm::FLAT),
            VectorAlgorithm::Hnsw => self.numbers(&[algorithm::TIERED, algorithm::HNSW, 0]),
        }
        self.choice(VECTOR_TYPES, vector.element_type)?;
        self.number(vector.dimensions as u64);
        self.choice(METRICS, vector.metric)?;
        self.numbers(&[u64::from(key_type == KeyType::Json && is_multi_value_path(path)), VECTOR_BLOCK]);
        if vector.algorithm == VectorAlgorithm::Flat {
            self.number(VECTOR_BLOCK);
        } else {
            let ef_runtime = vector.ef_runtime.map_or(DEFAULT_EF_RUNTIME, |ef| ef as u64);
            self.numbers(&[vector.m as u64, vector.ef_construction as u64, ef_runtime]);
        }
        Some(())
    }
}
