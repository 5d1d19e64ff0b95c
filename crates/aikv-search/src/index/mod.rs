//! An index over hashes or JSON documents. The index is updated in place. A write is visible to the next
//! query.
//!
//! The index stores keys and IDs but no pointers into the keyspace, and no second copy of the documents.

mod column;
pub(crate) mod dictionary;
pub(crate) mod documents;
mod field;
mod id_table;
pub(crate) mod postings;
pub(crate) mod record;
mod saved_graph;
pub(crate) mod shape;
pub(crate) mod small_bytes;
mod sphere;
mod stats;
pub(crate) mod suffixes;
pub(crate) mod text;
mod update;
pub(crate) mod value_index;
pub(crate) mod vector;

pub use record::IndexingError;
pub use saved_graph::{CorruptGraph, SavedGraph};
pub use shape::ShapeError;
pub use stats::{Failures, IndexStats};

use aikv_sys::budget::Budget;
use std::collections::BTreeMap;
use std::ops::Bound;

use self::documents::{Documents, Snapshot};
use self::field::{FieldIndex, Store};
use self::postings::Posting;
use self::text::TextIndex;
use self::update::Garbage;
use crate::analysis::{Language, StopWords, Synonyms};
use crate::exec::KeyFilter;
use crate::schema::{Field, FieldId, Schema};
use crate::work::Progress;

/// Identifies one version of a document. IDs are reused. An ID is not reused while a running query or its
/// results could still contain that ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DocId(pub(crate) u32);

impl DocId {
    #[inline]
    fn index(self) -> usize {
        self.0 as usize
    }
}

/// The server options that affect indexing. They are fixed for the life of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexSettings {
    /// Must be random, so that a client cannot construct colliding keys or fingerprints.
    pub seed: u64,
    /// Words with fewer bytes are not stemmed.
    pub min_stem_len: usize,
    /// Words with fewer bytes get no phonetic code.
    pub min_phonetic_len: usize,
    /// The distance in words between the elements of a JSON array.
    pub multi_text_slop: u32,
}

impl Default for IndexSettings {
    fn default() -> IndexSettings {
        IndexSettings { seed: 0, min_stem_len: 4, min_phonetic_len: 3, multi_text_slop: 100 }
    }
}

/// The effect of [`Index::update`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// No indexed value changed. The expire time may have changed.
    Unchanged,
    /// The key was already indexed, and an indexed value changed.
    Updated,
    /// The key was not in the index before.
    Added,
}

/// A value that the index can provide without opening the key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ColumnValue<'a> {
    /// The value of a NUMERIC field.
    Number(f64),
    /// A text or a tag, in the form that the index stores.
    String(&'a [u8]),
}

/// The documents whose words and tags a command lists, as they were at one moment.
pub struct Vocabulary {
    snapshot: Snapshot,
    expiry_cutoff_ms: i64,
    /// `None` accepts all keys.
    keys: Option<KeyFilter>,
}

/// The documents of one FT.CREATE, with the structures that find them by text, value and vector.
pub struct Index {
    schema: Schema,
    settings: IndexSettings,
    stop_words: StopWords,
    synonyms: Synonyms,
    documents: Documents,
    text: TextIndex,
    /// Parallel to the fields of the schema.
    fields: Vec<FieldIndex>,
    garbage: Garbage,
    failures: Failures,
    /// The number of calls to `Index::clear`.
    epoch: u64,
    /// See [`Index::set_expiry_cutoff`].
    expiry_cutoff_ms: i64,
}

impl Index {
    /// The schema must respect the limits in [`crate::schema`].
    pub fn new(mut schema: Schema, settings: IndexSettings) -> Index {
        let fields = std::mem::take(&mut schema.fields);
        let mut index = Index {
            stop_words: StopWords::new(schema.stop_words.as_deref()),
            schema,
            settings,
            synonyms: Synonyms::default(),
            documents: Documents::new(settings.seed),
            text: TextIndex::new(settings.seed),
            fields: Vec::new(),
            garbage: Garbage::default(),
            failures: Failures::default(),
            epoch: 0,
            expiry_cutoff_ms: i64::MIN,
        };
        for field in fields {
            index.add_field(field);
        }
        index
    }

    /// Returns the schema, including the fields that were added later.
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the settings that come from the server and not from FT.CREATE.
    pub fn settings(&self) -> &IndexSettings {
        &self.settings
    }

    /// Returns the schema's stop words, or the default list.
    pub fn stop_words(&self) -> &StopWords {
        &self.stop_words
    }

    /// Appends a field. For an existing document, the field is indexed at the document's next update.
    pub fn add_field(&mut self, field: Field) {
        let used_bits = self.fields.iter().fold(0, |mask, field| mask | field.text_mask());
        let index = FieldIndex::new(&field, used_bits.wrapping_add(1), self.settings.seed);
        self.text.add_field(index.text_mask(), field.flags);
        self.fields.push(index);
        self.schema.fields.push(field);
    }

    /// Removes all documents. Executions in progress fail, and existing results become meaningless.
    #[cfg(test)]
    pub(crate) fn clear(&mut self) {
        let empty = Index::new(self.schema.clone(), self.settings);
        *self = Index { synonyms: std::mem::take(&mut self.synonyms), epoch: self.epoch + 1, ..empty };
    }

    /// Returns the groups of FT.SYNUPDATE.
    pub fn synonyms(&self) -> &Synonyms {
        &self.synonyms
    }

    /// Adds words to a synonym group. An existing document is indexed with the new synonyms at the document's
    /// next update.
    pub fn add_synonyms(&mut self, group: &[u8], words: &[&[u8]]) {
        for word in words {
            self.synonyms.add(group, word);
        }
    }

    /// Returns the number of documents, including expired ones whose keys still exist.
    pub fn len(&self) -> usize {
        self.documents.live().len() as usize
    }

    /// Returns true if the index has no live document.
    pub fn is_empty(&self) -> bool {
        self.documents.live().is_empty()
    }

    /// Returns the current ID of a key, or `None` if the key is not indexed. An update can change the ID.
    pub fn doc_id(&self, key: &[u8]) -> Option<DocId> {
        self.documents.find(key)
    }

    /// Returns the key of a document that is live or still visible to a query.
    pub fn key(&self, id: DocId) -> &[u8] {
        self.documents.key(id)
    }

    /// Returns false if the document was removed, or if an update gave its key a new ID.
    pub(crate) fn is_live(&self, id: DocId) -> bool {
        self.documents.live().contains(id.0)
    }

    /// Returns true if the document is live and expires after the cutoff.
    pub fn is_visible(&self, id: DocId, expiry_cutoff_ms: i64) -> bool {
        self.is_live(id) && self.documents.expire_ms(id).is_none_or(|at_ms| at_ms > expiry_cutoff_ms)
    }

    /// Hides the words and tags of the documents that expire at or before this Unix time.
    pub fn set_expiry_cutoff(&mut self, expiry_cutoff_ms: i64) {
        self.expiry_cutoff_ms = expiry_cutoff_ms;
    }

    /// Returns the documents that are visible now and pass `keys`. The index keeps them readable while the
    /// result exists.
    pub fn vocabulary(&self, keys: Option<KeyFilter>) -> Vocabulary {
        Vocabulary { snapshot: self.documents.snapshot(), expiry_cutoff_ms: self.expiry_cutoff_ms, keys }
    }

    fn is_in_vocabulary(&self, id: u32, vocabulary: &Vocabulary) -> bool {
        vocabulary.snapshot.live.contains(id)
            && self.documents.expire_ms(DocId(id)).is_none_or(|at_ms| at_ms > vocabulary.expiry_cutoff_ms)
            && vocabulary.keys.as_ref().is_none_or(|accepts| accepts(self.key(DocId(id))))
    }

    /// Returns the number of documents in `vocabulary`. A key filter takes a visit to each.
    pub(crate) fn vocabulary_len(&self, vocabulary: &Vocabulary) -> u64 {
        let live = &vocabulary.snapshot.live;
        match vocabulary.keys {
            None => live.len(),
            Some(_) => live.range(0..).filter(|id| self.is_in_vocabulary(*id, vocabulary)).count() as u64,
        }
    }

    /// Returns the live document with the lowest ID above `after`.
    pub fn next_document(&self, after: Option<DocId>) -> Option<DocId> {
        self.documents.live().range(after.map_or(0, |id| id.0 + 1)..).next().map(DocId)
    }

    /// Returns the value of the document's PAYLOAD_FIELD, if there is one.
    pub fn payload(&self, id: DocId) -> Option<&[u8]> {
        self.documents.metadata(id).payload.as_deref()
    }

    /// Returns the document's own language, or else that of the schema.
    pub fn language(&self, id: DocId) -> Language {
        self.documents.metadata(id).language.unwrap_or(self.schema.language)
    }

    /// Returns the score rounded to single precision. Redis rounds it in the same way, and replies would
    /// otherwise differ from those of Redis.
    #[inline]
    pub(crate) fn document_score(&self, id: DocId) -> f64 {
        f64::from(self.documents.metadata(id).score.unwrap_or(self.schema.score as f32))
    }

    /// Returns true if [`Index::value`] knows the values of a field.
    #[inline]
    pub fn has_column(&self, field: FieldId) -> bool {
        match self.field(field).store {
            Store::Tags(_) | Store::Numbers(_) => true,
            Store::Text(_) | Store::Points(_) | Store::Shapes(_) => self.schema.field(field).is_sortable(),
            Store::Ignored | Store::Vectors(_) => false,
        }
    }

    /// Returns false if the first match of a field's JSON path is an array, a boolean or null, for which
    /// [`Index::value`] returns something else than the document has.
    #[inline]
    pub fn has_plain_value(&self, id: DocId, field: FieldId) -> bool {
        self.field(field).has_plain_value(id)
    }

    /// Returns the first value of a field. In an index of hashes, the string of a SORTABLE field is in
    /// lowercase, unless the field is UNF or CASESENSITIVE. A TAG value such as `a,b` is returned whole, not
    /// split into tags.
    #[inline]
    pub fn value(&self, id: DocId, field: FieldId) -> Option<ColumnValue<'_>> {
        self.field(field).value(id)
    }

    /// Returns the number of live documents that have the word in any field, or 0 if no document has the word
    /// in one of `fields`.
    pub(crate) fn term_document_count(
        &self,
        word: &[u8],
        fields: Option<&[FieldId]>,
        vocabulary: &Vocabulary,
        work: &Budget,
    ) -> u64 {
        let is_exact = self.has_exact_counts(&vocabulary.snapshot) && !self.documents.has_expiries();
        let count = || match self.text.postings(word) {
            Some(postings) if is_exact && vocabulary.keys.is_none() => postings.len(),
            _ => self.live_postings(word, vocabulary, work).count() as u64,
        };
        let Some(fields) = fields else { return count() };
        work.spend(fields.len());
        let mask = fields.iter().fold(0, |mask, field| mask | self.field(*field).text_mask());
        let is_in_fields =
            self.live_postings(word, vocabulary, work).any(|posting| posting.fields & mask != 0);
        if is_in_fields { count() } else { 0 }
    }

    /// Returns true if a live document has the word.
    pub(crate) fn has_word(&self, word: &[u8], vocabulary: &Vocabulary, work: &Budget) -> bool {
        self.live_postings(word, vocabulary, work).next().is_some()
    }

    fn live_postings(
        &self,
        word: &[u8],
        vocabulary: &Vocabulary,
        work: &Budget,
    ) -> impl Iterator<Item = Posting<'_>> {
        let entries = self.text.postings(word).into_iter().flat_map(|postings| postings.iter());
        entries
            .inspect(|_| work.spend(2))
            .filter(|it| self.is_in_vocabulary(it.id, vocabulary))
            .map(|it| Posting::decode(it.body))
    }

    /// Returns the distinct tags of the live documents in byte order, starting at `from`.
    pub fn tag_values<'a>(
        &'a self,
        field: FieldId,
        from: &'a [u8],
        vocabulary: &'a Vocabulary,
    ) -> impl Iterator<Item = &'a [u8]> {
        let range = (Bound::Included(from), Bound::Unbounded);
        let tags = self.field(field).tags();
        let sets = tags.into_iter().flat_map(move |tags| tags.sets().range::<[u8], _>(range));
        sets.filter(|(_, ids)| ids.any(|id| self.is_in_vocabulary(id, vocabulary))).map(|(tag, _)| &**tag)
    }

    /// Returns the graph of each HNSW field. A returned graph shares its links with the index, which copies
    /// them on write.
    pub fn save_graphs(&self) -> BTreeMap<FieldId, SavedGraph> {
        let fields = (0..self.fields.len()).map(FieldId);
        fields.filter_map(|field| Some((field, self.field(field).vectors()?.save_graph()?))).collect()
    }

    /// Stores a saved graph, which [`Index::finish_loading`] applies later. Until then, new vectors of the
    /// field are not linked into its graph.
    ///
    /// # Errors
    /// Fails without a change if the data is damaged, or if the field has no graph or already has vectors.
    pub fn load_graph(&mut self, field: FieldId, graph: &SavedGraph) -> Result<(), CorruptGraph> {
        self.fields.get_mut(field.0).and_then(FieldIndex::vectors_mut).ok_or(CorruptGraph)?.load_graph(graph)
    }

    /// Continues to apply the loaded graphs. Call this when all keys have been indexed, and run no query
    /// until it is done.
    pub fn finish_loading(&mut self, work: &Budget) -> Progress {
        let is_done = self.vector_fields_mut().all(|field| field.finish_loading(work) == Progress::Done);
        if is_done { Progress::Done } else { Progress::Pending }
    }

    #[inline]
    pub(crate) fn field(&self, field: FieldId) -> &FieldIndex {
        &self.fields[field.0]
    }

    pub(crate) fn documents(&self) -> &Documents {
        &self.documents
    }

    pub(crate) fn text(&self) -> &TextIndex {
        &self.text
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns true if the posting lists and tag sets contain only documents in `snapshot`. The length of
    /// such a list or set is then an exact document count.
    pub(crate) fn has_exact_counts(&self, snapshot: &Snapshot) -> bool {
        self.documents.is_exactly(snapshot) && self.garbage.is_empty()
    }
}
