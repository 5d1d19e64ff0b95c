//! Applies writes to an index, and does the deferred work: purging old documents, sweeping their postings,
//! linking new vectors and encoding vectors again.
//!
//! Tags, numbers, shapes and vectors are updated in place. A document gets a new ID in two cases. One is a
//! change of its text, because the old postings cannot be found without the old text. The other is a change
//! while a query can read the document.

use aikv_sys::budget::{Budget, Exceeded};
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::documents::Metadata;
use super::field::{Content, FieldIndex, FieldRecord};
use super::record::{self, IndexingError};
use super::suffixes::SuffixIndex;
use super::text::{Analyzer, DocumentTerms, SweepCursor};
use super::vector::{VectorField, read_blobs};
use super::{Change, DocId, Index};
use crate::document::{Attribute, Document, DocumentSource};
use crate::schema::{FieldId, FieldKind};
use crate::work::{DocumentLimit, Progress};

/// A sweep reads all postings, so a sweep starts only when the number of purged IDs reaches the number of
/// live IDs divided by this constant, or when the sizes of their postings have that ratio.
const LIVE_PER_PURGED: u64 = 4;
/// The minimum number of purged IDs for a sweep while the index has live documents. Purged IDs are not reused
/// before a sweep, so a small index assigns IDs in ascending order. Documents with equal scores therefore
/// stay in insertion order.
const MIN_PURGED: u64 = 256;

/// The IDs that only text postings still mention.
#[derive(Default)]
pub(super) struct Garbage {
    purged: RoaringBitmap,
    sweep: Option<Sweep>,
    pub(super) finished_sweeps: u64,
}

impl Garbage {
    pub(super) fn is_empty(&self) -> bool {
        self.purged.is_empty() && self.sweep.is_none()
    }
}

/// A resumable pass that removes the postings of the dead documents `ids`.
struct Sweep {
    ids: RoaringBitmap,
    cursor: SweepCursor,
}

/// Everything that the index stores about a document.
struct Record<'a> {
    fields: Vec<FieldRecord<'a>>,
    metadata: Metadata,
    /// A hash of all inputs of text analysis: the texts, the language and the version of the synonyms. Zero
    /// if there is no text.
    text_fingerprint: u64,
}

/// The reason why a document cannot be indexed.
struct Failure {
    error: IndexingError,
    /// The position of the field that has caused the error, if one has.
    field: Option<usize>,
}

impl From<Exceeded> for Failure {
    fn from(limit: Exceeded) -> Failure {
        Failure { error: limit.into(), field: None }
    }
}

impl Index {
    /// Indexes the current value of a key. If no indexed value has changed, only the expire time is updated.
    /// Spends the cost on `work`, which does not affect the result.
    ///
    /// # Errors
    /// If a value is invalid or the document is too expensive, the whole document is left out of the index
    /// and the failure is counted.
    pub fn update(
        &mut self,
        key: &[u8],
        document: &dyn Document,
        work: &Budget,
    ) -> Result<Change, IndexingError> {
        let mut result = self.try_update(key, document, DocumentLimit::BASE, work);
        // Measuring the document takes a pass over it, which an ordinary write must not pay for.
        if let Err(Failure { error: IndexingError::TooMuchWork | IndexingError::TooMuchMemory, .. }) = result
            && let limit = DocumentLimit::for_content(document.content_bytes(work))
            && limit != DocumentLimit::BASE
        {
            let (limit, retry_bytes) = limit.within_headroom();
            result = self.try_update(key, document, limit, work);
            if let (Err(Failure { error, .. }), Some(retry_bytes)) = (&mut result, retry_bytes)
                && *error == IndexingError::TooMuchMemory
            {
                *error = IndexingError::NoHeadroom { retry_bytes };
            }
        }
        result.map_err(|Failure { error, field }| {
            if let Some(field) = field {
                self.fields[field].failures.record(key, &error);
            }
            self.reject(key, &error, work);
            error
        })
    }

    /// Sets the Unix time at which a live document expires.
    pub fn set_expire_ms(&mut self, id: DocId, expire_ms: Option<i64>) {
        self.documents.set_expire_ms(id, expire_ms);
    }

    /// Leaves a key out of the index and counts an indexing failure.
    pub fn reject(&mut self, key: &[u8], error: &IndexingError, work: &Budget) {
        self.failures.record(key, error);
        self.remove(key, work);
    }

    /// Changes nothing if it fails.
    fn try_update(
        &mut self,
        key: &[u8],
        document: &dyn Document,
        limit: DocumentLimit,
        work: &Budget,
    ) -> Result<Change, Failure> {
        let current = self.documents.find(key);
        let record = limit.run(work, |limit| self.read(key, document, current, limit))?;
        // A query that has started after a document expired must not see the key's next value under its ID.
        let same_text = current.filter(|id| {
            self.documents.text_fingerprint(*id) == record.text_fingerprint
                && self.documents.expire_ms(*id).is_none_or(|at_ms| at_ms > self.expiry_cutoff_ms)
        });
        let id = match same_text {
            Some(id) if self.has_record(id, &record) => {
                self.documents.set_expire_ms(id, document.expire_ms());
                return Ok(Change::Unchanged);
            }
            Some(id) if !self.documents.is_in_snapshot(id) => id,
            _ => self.assign_id(key, current, &record, limit, work)?,
        };
        for (field, values) in self.fields.iter_mut().zip(record.fields) {
            field.set(id, values, work);
        }
        for suffixes in self.suffix_indexes_mut() {
            suffixes.finish_write(work);
        }
        self.documents.set_metadata(id, record.metadata);
        self.documents.set_expire_ms(id, document.expire_ms());
        Ok(if current.is_some() { Change::Updated } else { Change::Added })
    }

    /// Returns false if the key is not in the index.
    pub fn remove(&mut self, key: &[u8], work: &Budget) -> bool {
        let Some(id) = self.documents.find(key) else { return false };
        // Remove the vectors now, even if a running query can still see the document. That query reads them
        // from its view of the key.
        for field in self.vector_fields_mut() {
            field.set(id, &[], work);
        }
        if let Some(id) = self.documents.retire(id) {
            self.purge(id, work);
        }
        for suffixes in self.suffix_indexes_mut() {
            suffixes.finish_write(work);
        }
        true
    }

    fn read<'a>(
        &self,
        key: &[u8],
        document: &'a dyn Document,
        current: Option<DocId>,
        limit: &Budget,
    ) -> Result<Record<'a>, Failure> {
        record::charge_entry(limit, key.len())?;
        let mut fields = Vec::with_capacity(self.fields.len());
        for (number, (field, index)) in self.schema.fields.iter().zip(&self.fields).enumerate() {
            let values = document.values(Attribute::Field(FieldId(number)), &field.path, limit);
            let record = values
                .map_err(IndexingError::from)
                .and_then(|values| index.read(self, field, values, current, limit));
            fields.push(record.map_err(|error| Failure { error, field: Some(number) })?);
        }
        let metadata = record::metadata(&self.schema, document, limit)?;
        let language = metadata.language.unwrap_or(self.schema.language);
        let context = self.settings.seed ^ (self.synonyms.version() << 20) ^ ((language as u64) << 12);
        let mut text_fingerprint = 0;
        for (number, (record, index)) in fields.iter().zip(&self.fields).enumerate() {
            if let (Content::Texts(texts), 1..) = (&record.content, index.text_mask()) {
                for text in texts {
                    text_fingerprint = xxh3_64_with_seed(text, text_fingerprint ^ context ^ number as u64);
                }
            }
        }
        Ok(Record { fields, metadata, text_fingerprint })
    }

    fn has_record(&self, id: DocId, record: &Record<'_>) -> bool {
        *self.documents.metadata(id) == record.metadata
            && self.fields.iter().zip(&record.fields).all(|(field, values)| field.has_record(id, values))
    }

    /// Assigns a new ID to a key and indexes its text. The key's vectors keep their graph nodes.
    fn assign_id(
        &mut self,
        key: &[u8],
        previous: Option<DocId>,
        record: &Record<'_>,
        limit: DocumentLimit,
        work: &Budget,
    ) -> Result<DocId, Exceeded> {
        let terms = limit.run(work, |limit| self.analyze(record, limit))?;
        let unreferenced = previous.and_then(|previous| self.documents.retire(previous));
        let id = self.documents.add(key);
        if let Some(previous) = previous {
            for field in self.vector_fields_mut() {
                field.transfer(previous, id);
            }
        }
        if let Some(previous) = unreferenced {
            self.purge(previous, work);
        }
        let norms = self.text.insert(id, terms, self.schema.flags);
        self.documents.set_text(id, record.text_fingerprint, norms);
        Ok(id)
    }

    fn analyze(&self, record: &Record<'_>, limit: &Budget) -> Result<DocumentTerms, Exceeded> {
        let mut analyzer = Analyzer {
            settings: &self.settings,
            stop_words: &self.stop_words,
            synonyms: &self.synonyms,
            language: record.metadata.language.unwrap_or(self.schema.language),
            cjk_runs: self.schema.cjk_runs(),
            output: DocumentTerms::default(),
            limit,
        };
        for ((field, index), values) in self.schema.fields.iter().zip(&self.fields).zip(&record.fields) {
            if let (FieldKind::Text(options), Content::Texts(texts), mask @ 1..) =
                (&field.kind, &values.content, index.text_mask())
            {
                analyzer.add_field(field, *options, mask, texts)?;
            }
        }
        Ok(analyzer.output)
    }

    fn purge(&mut self, id: DocId, work: &Budget) {
        work.spend(record::ENTRY_WORK);
        self.text.purge(id);
        for field in &mut self.fields {
            field.set(id, FieldRecord::default(), work);
        }
        self.documents.purge(id);
        self.garbage.purged.insert(id.0);
    }

    pub(super) fn vector_fields_mut(&mut self) -> impl Iterator<Item = &mut VectorField> {
        self.fields.iter_mut().filter_map(FieldIndex::vectors_mut)
    }

    fn suffix_indexes(&self) -> impl Iterator<Item = &SuffixIndex> {
        self.fields.iter().filter_map(|field| field.tags()?.suffixes()).chain([self.text.suffixes()])
    }

    fn suffix_indexes_mut(&mut self) -> impl Iterator<Item = &mut SuffixIndex> {
        self.fields.iter_mut().filter_map(FieldIndex::suffixes_mut).chain([self.text.suffixes_mut()])
    }

    /// Returns true if [`Index::maintain`] has work. Dropping an execution or its results can create such
    /// work, because retired documents can then be purged.
    pub fn needs_maintenance(&self) -> bool {
        self.has_garbage()
            || self.suffix_indexes().any(SuffixIndex::has_unlisted)
            || self.fields.iter().filter_map(FieldIndex::vectors).any(VectorField::can_link)
    }

    /// Returns true if [`Index::take_misplaced`] has a key.
    pub fn has_misplaced(&self) -> bool {
        self.documents.misplaced().is_some()
    }

    /// Returns a key whose high ID keeps the columns from shrinking. The caller must update the key, which
    /// then gets a lower ID.
    pub fn take_misplaced(&mut self) -> Option<Vec<u8>> {
        let id = self.documents.misplaced()?;
        self.documents.invalidate_text(id);
        Some(self.key(id).to_vec())
    }

    /// Returns true if [`Index::collect_garbage`] has work.
    pub fn has_garbage(&self) -> bool {
        self.documents.can_purge()
            || self.garbage.sweep.is_some()
            || self.is_sweep_due()
            || self.suffix_indexes().any(SuffixIndex::has_garbage)
            || self.fields.iter().filter_map(FieldIndex::vectors).any(VectorField::has_garbage)
    }

    fn is_sweep_due(&self) -> bool {
        let (purged, live) = (self.garbage.purged.len(), self.documents.live().len());
        purged >= MIN_PURGED.max(live / LIVE_PER_PURGED)
            || (purged > 0 && live == 0)
            || self.text.has_dead_share(LIVE_PER_PURGED as usize)
    }

    /// Purges retired documents, sweeps their postings, lists suffixes and links vectors. Queries return
    /// correct results even if this function never runs, but the memory of old documents is then not freed.
    pub fn maintain(&mut self, work: &Budget) -> Progress {
        self.collect_garbage(work);
        for suffixes in self.suffix_indexes_mut() {
            suffixes.list_new(work);
        }
        for field in self.vector_fields_mut() {
            while !work.is_exhausted() && field.can_link() {
                field.link_next(work);
            }
        }
        if self.needs_maintenance() { Progress::Pending } else { Progress::Done }
    }

    /// Returns true if [`Index::encode_vectors_again`] has work. A query can create such work.
    pub fn needs_encoding(&self) -> bool {
        self.fields.iter().filter_map(FieldIndex::vectors).any(VectorField::needs_encoding)
    }

    /// Reads the vectors whose codes refer to an earlier axis from their keys, and replaces those codes.
    /// Queries return the same results even if this function never runs, but take longer.
    pub fn encode_vectors_again(&mut self, source: &dyn DocumentSource, work: &Budget) {
        for (number, field) in self.fields.iter_mut().enumerate() {
            let Some(field) = field.vectors_mut() else { continue };
            while !work.is_exhausted()
                && let Some(node) = field.next_outdated(work)
            {
                let document = field.document(node).and_then(|id| source.document(self.documents.key(id)));
                let blobs =
                    document.as_deref().and_then(|it| read_blobs(it, &self.schema, FieldId(number), work));
                field.encode_again(node, &blobs.unwrap_or_default(), work);
            }
        }
    }

    /// Does the part of the maintenance that frees memory.
    pub fn collect_garbage(&mut self, work: &Budget) {
        while !work.is_exhausted() && self.documents.can_purge() {
            if let Some(id) = self.documents.next_to_purge() {
                self.purge(id, work);
            }
            work.spend(20);
        }
        if self.garbage.sweep.is_none() && self.is_sweep_due() {
            let ids = std::mem::take(&mut self.garbage.purged);
            self.garbage.sweep = Some(Sweep { ids, cursor: self.text.start_sweep() });
        }
        if let Some(mut sweep) = self.garbage.sweep.take() {
            match self.text.sweep(&sweep.ids, &mut sweep.cursor, work) {
                Progress::Pending => self.garbage.sweep = Some(sweep),
                Progress::Done => {
                    self.documents.recycle(sweep.ids);
                    self.garbage.finished_sweeps += 1;
                }
            }
        }
        for suffixes in self.suffix_indexes_mut() {
            suffixes.collect_garbage(work);
        }
        for field in self.vector_fields_mut() {
            field.collect_garbage(work);
        }
    }
}
