//! [`CatalogEntry`], one index together with the state that ties it to a database.
//!
//! Every update reads the current value of a key, whatever the change was. Updates are therefore idempotent,
//! and the scan of the existing keys can overlap with writes in any order.

use super::document::{KeyDocument, KeyDocuments, SchemaPaths};
use super::field_expiry::FieldExpiry;
use super::{Definition, IndexId, SearchError, definition};
use crate::budget::{Budget, TemporaryMemory};
use crate::keyspace::Keyspace;
use aikv_search::aggregate;
use aikv_search::document::{Attribute, Document, Value};
use aikv_search::expr::Expr;
use aikv_search::index::{DocId, Index, IndexSettings};
use aikv_search::schema::{Field, FieldKind, IndexFlags, Schema};
use aikv_search::work::Progress;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::num;

/// The work that is charged for indexing one document. The real cost varies from 1 to 200 µs.
const DOCUMENT_WORK: usize = 5_000;
/// The work that is charged for looking at one key without indexing it.
const KEY_WORK: usize = 20;
/// Number of keys to take from the database at a time.
const SCAN_BATCH_KEYS: usize = 64;

/// A pass over the keys of the database.
#[derive(Default)]
struct KeyScan {
    /// `None` once the last batch has been taken.
    cursor: Option<u64>,
    /// The keys of the current batch that start with one of the index's prefixes.
    batch: Vec<Box<[u8]>>,
    visited_keys: usize,
    /// The number of keys in the database when the most recent batch was taken.
    total_keys: usize,
}

/// A pass over the indexed documents. The pass removes each document whose key no longer exists.
#[derive(Default)]
struct DocumentSweep {
    last: Option<DocId>,
}

/// An index with its name, its definition and its database.
pub struct CatalogEntry {
    pub(super) id: IndexId,
    name: Vec<u8>,
    pub(super) db: usize,
    pub(super) aliases: Vec<Vec<u8>>,
    definition: Definition,
    index: Index,
    paths: SchemaPaths,
    filter: Option<Expr>,
    scan: Option<KeyScan>,
    sweep: Option<DocumentSweep>,
    field_expiry: FieldExpiry,
    usage: IndexUsage,
    /// The old versions of documents that the index keeps for queries and cursors.
    retired: TemporaryMemory,
}

/// Counters for FT.INFO, and the timer of a TEMPORARY index.
#[derive(Default)]
struct IndexUsage {
    commands: u64,
    /// Bit `n` is set once a query has used dialect `n`.
    dialects: u8,
    background_ns: u64,
    /// The time of the first cron run after the last use of the index. `None` until that run.
    idle_since: Option<MonoMs>,
}

impl CatalogEntry {
    pub(super) fn new(
        id: IndexId,
        db: usize,
        name: &[u8],
        definition: Definition,
        settings: IndexSettings,
    ) -> Result<CatalogEntry, SearchError> {
        let schema = definition::parse(&definition)?;
        let filter = schema.filter.as_deref().map(Expr::parse_index_filter).transpose()?;
        let mut entry = CatalogEntry {
            id,
            name: name.to_vec(),
            db,
            aliases: Vec::new(),
            definition,
            paths: SchemaPaths::new(&schema),
            index: Index::new(schema, settings),
            filter,
            scan: None,
            sweep: None,
            field_expiry: FieldExpiry::default(),
            usage: IndexUsage::default(),
            retired: TemporaryMemory::default(),
        };
        if !entry.schema().flags.contains(IndexFlags::SKIP_INITIAL_SCAN) {
            entry.start_scan();
        }
        Ok(entry)
    }

    /// Returns the ID by which tasks and cursors refer to this index.
    pub fn id(&self) -> IndexId {
        self.id
    }

    /// Returns the name given to FT.CREATE.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the database whose keys are indexed.
    pub fn db(&self) -> usize {
        self.db
    }

    /// Returns the names added by FT.ALIASADD and FT.ALIASUPDATE.
    pub fn aliases(&self) -> &[Vec<u8>] {
        &self.aliases
    }

    /// Returns the arguments that recreate the schema (see [`Definition`]).
    pub fn definition(&self) -> &[Vec<u8>] {
        &self.definition
    }

    /// Returns the engine's index, which lacks the writes that the catalog has not applied yet.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns the engine's index for changes that do not come from keys, such as synonyms.
    pub fn index_mut(&mut self) -> &mut Index {
        &mut self.index
    }

    /// Returns the parsed definition.
    pub fn schema(&self) -> &Schema {
        self.index.schema()
    }

    /// Returns the document in a key, or `None` if the key is missing, has expired or has another type.
    pub fn document<'a>(&'a self, ks: &'a Keyspace, key: &[u8]) -> Option<KeyDocument<'a>> {
        self.documents(ks).get(key)
    }

    /// Returns the view of the keyspace through which the engine reads this index's documents.
    pub fn documents<'a>(&'a self, ks: &'a Keyspace) -> KeyDocuments<'a> {
        KeyDocuments { ks, db: self.db, key_type: self.schema().key_type, paths: &self.paths }
    }

    /// Appends fields that [`definition::parse_added_fields`] has returned for `args`.
    pub(super) fn add_fields(&mut self, args: &[Vec<u8>], fields: Vec<Field>) {
        definition::append_fields(&mut self.definition, args);
        fields.into_iter().for_each(|field| self.index.add_field(field));
        self.paths = SchemaPaths::new(self.schema());
    }

    /// Replaces the index with an empty one that has the same schema and synonyms. Returns the old one.
    pub(super) fn take_documents(&mut self) -> Index {
        let mut empty = Index::new(self.schema().clone(), *self.index.settings());
        for (word, groups) in self.index.synonyms().iter() {
            groups.iter().for_each(|group| empty.add_synonyms(group, &[word]));
        }
        (self.sweep, self.field_expiry) = (None, FieldExpiry::default());
        std::mem::replace(&mut self.index, empty)
    }

    /// Call this after documents were changed or purged.
    pub(super) fn account_for_retired(&mut self) {
        self.retired.set(self.index.retired_bytes());
    }

    pub(super) fn into_index(self) -> Index {
        self.index
    }

    // ---- Updates ----

    /// Makes the index agree with the current value of `key`, which must start with one of the index's
    /// prefixes.
    pub(super) fn refresh(&mut self, ks: &Keyspace, key: &[u8]) {
        let key_type = self.schema().key_type;
        let document = KeyDocuments { ks, db: self.db, key_type, paths: &self.paths }.get_stored(key);
        self.field_expiry.set(key, document.as_ref().and_then(KeyDocument::next_field_expiry));
        match document.filter(|document| self.passes_filter(key, document)) {
            Some(document) => {
                self.usage.idle_since = None;
                // Ignore an indexing error, because the write itself has already succeeded. The index counts
                // the failure for FT.INFO.
                let _ = self.index.update(key, &document);
            }
            None => {
                self.index.remove(key);
            }
        }
    }

    /// Returns true if the index has a document for `key`, even an expired one. A running scan may not have
    /// reached the key yet. During a scan, a key without a document is therefore indexed first.
    pub fn has_indexed(&mut self, ks: &Keyspace, key: &[u8]) -> bool {
        if self.scan.is_some() && self.schema().covers_key(key) && self.index.doc_id(key).is_none() {
            self.refresh(ks, key);
        }
        self.index.doc_id(key).is_some()
    }

    fn passes_filter(&self, key: &[u8], document: &KeyDocument<'_>) -> bool {
        let Some(filter) = &self.filter else { return true };
        filter.matches(&|position: usize| {
            let name = filter.properties()[position].as_bytes();
            if name == b"__key" {
                return Some(aggregate::Value::string(key));
            }
            let Some(id) = self.schema().field_id(name) else {
                return filter_operand(document.other_values(name).first()?);
            };
            let field = self.schema().field(id);
            match document.values(Attribute::Field(id), &field.path).first()? {
                Value::String(text) if field.kind == FieldKind::Numeric => {
                    num::parse_f64(text).map(aggregate::Value::Number)
                }
                value => filter_operand(value),
            }
        })
    }

    // ---- Background work ----

    /// Starts to index all keys of the database, from the beginning.
    pub(super) fn start_scan(&mut self) {
        self.scan = Some(KeyScan { cursor: Some(0), ..KeyScan::default() });
    }

    /// Starts to remove the documents whose keys were deleted without an entry in the change log.
    pub(super) fn start_sweep(&mut self) {
        self.sweep = Some(DocumentSweep::default());
    }

    /// Returns true while the index may disagree with the keyspace.
    pub fn is_building(&self) -> bool {
        self.scan.is_some() || self.sweep.is_some()
    }

    /// Returns the fraction of the keys that has been scanned, from 0 to 1.
    pub fn scan_fraction(&self) -> f64 {
        let fraction = |scan: &KeyScan| (scan.visited_keys as f64 / scan.total_keys.max(1) as f64).min(0.99);
        self.scan.as_ref().map_or(1.0, fraction)
    }

    pub(super) fn has_background_work(&self) -> bool {
        self.is_building() || self.index.needs_maintenance()
    }

    /// Continues the sweep and the scan. Returns `Done` when the index agrees with the keyspace.
    pub(super) fn build(&mut self, ks: &Keyspace, work: &Budget) -> Progress {
        self.index.set_expiry_cutoff(ks.expiry_cutoff_ms());
        loop {
            let expired = self.field_expiry.next_due(ks.expiry_cutoff_ms());
            if expired.is_none() && !self.is_building() {
                return Progress::Done;
            }
            if work.is_exhausted() {
                return Progress::Pending;
            }
            if let Some(key) = expired {
                self.refresh(ks, &key);
                work.spend(DOCUMENT_WORK);
            } else if let Some(sweep) = self.sweep.take() {
                self.sweep = self.sweep_next(sweep, ks, work);
            } else if let Some(scan) = self.scan.take() {
                self.scan = self.scan_next(scan, ks, work);
            }
        }
    }

    fn sweep_next(&mut self, sweep: DocumentSweep, ks: &Keyspace, work: &Budget) -> Option<DocumentSweep> {
        let id = self.index.next_document(sweep.last)?;
        work.spend(KEY_WORK);
        if self.documents(ks).get_stored(self.index.key(id)).is_none() {
            let key = self.index.key(id).to_vec();
            self.refresh(ks, &key);
            work.spend(DOCUMENT_WORK);
        }
        Some(DocumentSweep { last: Some(id) })
    }

    /// Does the next step of the scan: indexes one key or takes the next batch of keys. After the last key,
    /// applies any vector graphs that were loaded from a file. Returns `None` when the scan is complete.
    fn scan_next(&mut self, mut scan: KeyScan, ks: &Keyspace, work: &Budget) -> Option<KeyScan> {
        if let Some(key) = scan.batch.pop() {
            self.refresh(ks, &key);
            work.spend(DOCUMENT_WORK);
            return Some(scan);
        }
        let Some(cursor) = scan.cursor else {
            return (self.index.finish_loading(work) == Progress::Pending).then_some(scan);
        };
        let (database, schema) = (ks.db(self.db), self.schema());
        let next = database.scan(cursor, SCAN_BATCH_KEYS, &mut |entry| {
            scan.visited_keys += 1;
            if schema.covers_key(entry.key()) {
                scan.batch.push(entry.key().into());
            }
        });
        work.spend(SCAN_BATCH_KEYS * KEY_WORK);
        Some(KeyScan { cursor: (next != 0).then_some(next), total_keys: database.len(), ..scan })
    }

    // ---- Usage ----

    /// Counts a command that names the index, and restarts the timer of a TEMPORARY index.
    pub fn record_use(&mut self) {
        self.usage.commands += 1;
        self.usage.idle_since = None;
    }

    /// Returns the number of commands that have used the index, for FT.INFO.
    pub fn uses(&self) -> u64 {
        self.usage.commands
    }

    /// Records that a query has used a dialect from 1 to 4.
    pub fn record_dialect(&mut self, dialect: u8) {
        self.usage.dialects |= 1 << dialect;
    }

    /// Returns true if a query has used this dialect, from 1 to 4.
    pub fn has_used_dialect(&self, dialect: u8) -> bool {
        self.usage.dialects & (1 << dialect) != 0
    }

    /// Adds to the time that background work has spent on this index.
    pub fn record_background_time(&mut self, ns: u64) {
        self.usage.background_ns += ns;
    }

    /// Returns the time that background tasks have spent on the index.
    pub fn background_ns(&self) -> u64 {
        self.usage.background_ns
    }

    /// Advances the timer of a TEMPORARY index. Returns true if the index has been idle for long enough.
    pub(super) fn check_idle_timeout(&mut self, now: MonoMs) -> bool {
        let Some(timeout_s) = self.schema().idle_timeout_s else { return false };
        now.ms_since(*self.usage.idle_since.get_or_insert(now)) >= timeout_s.saturating_mul(1000)
    }
}

fn filter_operand(value: &Value<'_>) -> Option<aggregate::Value> {
    match value {
        Value::String(text) => Some(aggregate::Value::string(text)),
        Value::Number(number) => Some(aggregate::Value::Number(*number)),
        Value::Bool(value) => Some(aggregate::Value::Number(u8::from(*value).into())),
        Value::Array(values) => filter_operand(values.first()?),
        Value::Null | Value::Object => None,
    }
}
