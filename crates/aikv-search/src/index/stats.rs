//! The sizes and counters that FT.INFO reports.

use super::Index;
use super::field::Store;
use super::record::IndexingError;
use crate::schema::FieldId;

/// The documents that were left out of an index because of an invalid value or their cost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// The number of failed attempts, which can include one key several times.
    pub count: u64,
    /// The reason for the latest failure.
    pub last_error: Option<String>,
    /// The key of the latest failure.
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
    /// The number of live documents.
    pub documents: u64,
    /// The number of IDs in use or awaiting reuse.
    pub max_doc_id: u64,
    /// The number of distinct terms, including derived ones such as stems.
    pub terms: u64,
    /// The number of text postings, tags, numbers and points.
    pub records: u64,
    /// The number of blocks in the posting lists of all terms.
    pub posting_blocks: u64,
    /// The number of stored word positions.
    pub positions: u64,
    pub(crate) unlinked_vectors: u64,
    /// The terms, their posting lists and the synonyms.
    pub text_bytes: usize,
    /// The part of `text_bytes` that holds positions, at one byte each.
    pub position_bytes: usize,
    /// The indexes of all TAG fields.
    pub tag_bytes: usize,
    /// Includes geo fields.
    pub numeric_bytes: usize,
    /// The codes and graphs of all VECTOR fields.
    pub vector_bytes: usize,
    /// The shapes and R-trees of all GEOSHAPE fields.
    pub geoshape_bytes: usize,
    /// The sort keys of all fields.
    pub sortable_bytes: usize,
    /// The data that is kept per document ID.
    pub doc_table_bytes: usize,
    /// The table that maps keys to document IDs.
    pub key_table_bytes: usize,
    /// The number of finished sweeps, which remove the postings of dead documents.
    pub sweeps: u64,
    /// The bytes of postings that sweeps have removed.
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
            doc_table_bytes: self.documents.table_bytes() + self.text.size_table_bytes(),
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

    /// Returns the estimated size of the whole index.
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

    /// Estimates the memory of the old versions of documents that only queries and cursors can still read.
    pub fn retired_bytes(&self) -> usize {
        match self.documents.retired_count() {
            0 => 0,
            retired => (self.memory_bytes() - self.stats().vector_bytes) / (retired + self.len()) * retired,
        }
    }

    /// Counts the documents that expire after the cutoff.
    pub fn visible_len(&self, expiry_cutoff_ms: i64) -> usize {
        let expired = self.documents.expiries(None).take_while(|expiry| expiry.at_ms <= expiry_cutoff_ms);
        self.len() - expired.filter(|expiry| self.is_live(expiry.id)).count()
    }

    /// Returns the indexing failures of all fields.
    pub fn failures(&self) -> &Failures {
        &self.failures
    }

    /// Returns the indexing failures that one field has caused.
    pub fn field_failures(&self, field: FieldId) -> &Failures {
        &self.field(field).failures
    }
}
