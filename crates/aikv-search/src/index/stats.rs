//! The sizes and counters that FT.INFO reports.

use super::Index;
use super::field::Store;
use super::record::IndexingError;
use crate::schema::FieldId;

/// The documents that were left out of an index because of an invalid value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    pub count: u64,
    pub last_error: Option<String>,
    pub last_key: Option<Vec<u8>>,
}

impl Failures {
    pub(super) fn record(&mut self, key: &[u8], error: &IndexingError) {
        self.count += 1;
        self.last_error = Some(error.to_string());
        self.last_key = Some(key.to_vec());
    }
}

/// Counts of terms and postings include dead documents until a sweep. Sizes are estimates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexStats {
    pub documents: u64,
    /// The number of IDs in use or awaiting reuse.
    pub max_doc_id: u64,
    pub terms: u64,
    /// The number of text postings, tags, numbers and points.
    pub records: u64,
    pub posting_blocks: u64,
    pub positions: u64,
    pub(crate) unlinked_vectors: u64,
    pub text_bytes: usize,
    /// The part of `text_bytes` that holds positions, at one byte each.
    pub position_bytes: usize,
    pub tag_bytes: usize,
    /// Includes geo fields.
    pub numeric_bytes: usize,
    pub vector_bytes: usize,
    pub geoshape_bytes: usize,
    pub sortable_bytes: usize,
    pub doc_table_bytes: usize,
    pub key_table_bytes: usize,
    pub sweeps: u64,
    pub swept_bytes: u64,
}

impl Index {
    /// Takes time proportional to the number of fields.
    pub fn stats(&self) -> IndexStats {
        let text = self.text.counters();
        let mut stats = IndexStats {
            documents: self.documents.live().len(),
            max_doc_id: u64::from(self.documents.id_count()),
            terms: self.text.term_count() as u64,
            records: text.records,
            posting_blocks: text.blocks,
            positions: text.positions,
            text_bytes: self.text.memory_bytes() + self.synonyms.memory_bytes(),
            position_bytes: text.positions as usize,
            doc_table_bytes: self.documents.table_bytes(),
            key_table_bytes: self.documents.key_table_bytes(),
            sweeps: self.garbage.finished_sweeps,
            swept_bytes: text.swept_bytes,
            ..IndexStats::default()
        };
        for field in &self.fields {
            stats.sortable_bytes += field.sortable_bytes();
            match &field.store {
                Store::Ignored | Store::Text(_) => {}
                Store::Tags(tags) => {
                    stats.records += tags.records();
                    stats.tag_bytes += tags.memory_bytes();
                }
                Store::Numbers(keys) | Store::Points(keys) => {
                    stats.records += keys.records();
                    stats.numeric_bytes += keys.memory_bytes();
                }
                Store::Shapes(shapes) => stats.geoshape_bytes += shapes.memory_bytes(),
                Store::Vectors(vectors) => {
                    stats.unlinked_vectors += vectors.index().unlinked_len() as u64;
                    stats.vector_bytes += vectors.memory_bytes();
                }
            }
        }
        stats
    }

    pub fn memory_bytes(&self) -> usize {
        let stats = self.stats();
        stats.text_bytes
            + stats.tag_bytes
            + stats.numeric_bytes
            + stats.vector_bytes
            + stats.geoshape_bytes
            + stats.sortable_bytes
            + stats.doc_table_bytes
            + stats.key_table_bytes
    }

    /// Returns zero if `field` is not a VECTOR field.
    pub(crate) fn vector_bytes(&self, field: FieldId) -> usize {
        self.field(field).vectors().map_or(0, |vectors| vectors.memory_bytes())
    }

    pub fn failures(&self) -> &Failures {
        &self.failures
    }

    pub fn field_failures(&self, field: FieldId) -> &Failures {
        &self.field(field).failures
    }
}
