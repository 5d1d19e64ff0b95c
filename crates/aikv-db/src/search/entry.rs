//! [`CatalogEntry`], one index together with the state that ties it to a database.
//!
//! Every update reads the current value or expire time of a key. Updates are therefore idempotent,
//! and the scan of the existing keys can overlap with writes in any order.

use super::backlog::{Backlog, ScanReason};
use super::document::{KeyDocument, KeyDocuments, SchemaPaths, value_type};
use super::field_expiry::FieldExpiry;
use super::scan::{BuildStop, KEY_WORK};
use super::throttle::Throttle;
use super::{Definition, Goal, IndexId, Pause, Readiness, SearchError, definition};
use crate::budget::{BYTES_PER_STEP, Budget, Exceeded, TemporaryMemory};
use crate::keyspace::snapshot::{KeyView, ViewScope};
use crate::keyspace::{HashedKey, Keyspace};
use aikv_search::aggregate;
use aikv_search::document::{Attribute, Document, Value};
use aikv_search::expr::Expr;
use aikv_search::index::{Index, IndexSettings, IndexingError};
use aikv_search::schema::{Field, FieldKind, IndexFlags, Schema};
use aikv_search::work::{DocumentLimit, Progress, next_attempt_bytes};
use aikv_sys::alloc::headroom;
use aikv_sys::clock::MonoMs;
use aikv_sys::crash::{Excerpt, Report, with_activity, with_key};
use aikv_sys::util::num;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An index with its name, its definition and its database.
pub struct CatalogEntry {
    pub(super) id: IndexId,
    name: Vec<u8>,
    pub(super) db: usize,
    pub(super) aliases: BTreeSet<Vec<u8>>,
    definition: Definition,
    index: Index,
    paths: SchemaPaths,
    /// The prefixes of the schema, which each query shares with its view.
    prefixes: Arc<[Vec<u8>]>,
    /// The keys that the index lacks only because of its limits. May include keys of dropped hash slots.
    left_out: BTreeSet<Box<[u8]>>,
    /// The keys in `left_out` that only the memory of this node keeps out, each with the headroom in bytes at
    /// which it is tried again. Other nodes may have these documents, so queries fail meanwhile.
    starved: BTreeMap<Box<[u8]>, usize>,
    filter: Option<Expr>,
    pub(super) backlog: Backlog,
    field_expiry: FieldExpiry,
    usage: IndexUsage,
    /// A flush has kept the definition, and no document has been added since.
    pub(super) is_flushed: bool,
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
    /// The value of `commands` at the last [`CatalogEntry::take_new_use`].
    reported_commands: u64,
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
            aliases: BTreeSet::new(),
            definition,
            paths: SchemaPaths::new(&schema),
            prefixes: schema.prefixes.clone().into(),
            left_out: BTreeSet::new(),
            starved: BTreeMap::new(),
            index: Index::new(schema, settings),
            filter,
            backlog: Backlog::default(),
            field_expiry: FieldExpiry::default(),
            usage: IndexUsage::default(),
            is_flushed: false,
            retired: TemporaryMemory::default(),
        };
        if !entry.skips_initial_scan() {
            entry.backlog.start_scan(ScanReason::Incomplete);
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

    /// Returns an activity that names this index in a crash report.
    pub(super) fn activity(&self) -> impl Fn(&Report) + Sync + use<> {
        let (name, db) = (Excerpt::new(&self.name), self.db);
        move |report| report.line(format_args!("Index: {name} db={db}"))
    }

    /// Returns the database whose keys are indexed.
    pub fn db(&self) -> usize {
        self.db
    }

    /// Returns the names added by FT.ALIASADD and FT.ALIASUPDATE.
    pub fn aliases(&self) -> &BTreeSet<Vec<u8>> {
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
        KeyDocuments::new(ks, self.db, self.schema().key_type, &self.paths)
    }

    /// Opens a view of the documents. Together with a query that starts in the same step, when the index is
    /// ready, the view shows one moment.
    pub fn open_view(&self, ks: &mut Keyspace, budget: &Budget) -> KeyView {
        let (value_type, prefixes) = (value_type(self.schema().key_type), Arc::clone(&self.prefixes));
        ks.open_view(self.db, ViewScope::Documents { value_type, prefixes }, budget)
    }

    /// Returns true if a key is missing from the index only because of the limits of indexing.
    pub(super) fn has_left_out_key(&mut self, ks: &Keyspace) -> bool {
        while self.left_out.first().is_some_and(|key| !self.is_stored(ks, key)) {
            self.left_out.pop_first();
        }
        let documents = KeyDocuments::new(ks, self.db, self.index.schema().key_type, &self.paths);
        self.starved.retain(|key, _| documents.get_stored(key).is_some());
        !self.left_out.is_empty()
    }

    /// Returns the existing keys that the index lacks only because of this node's memory.
    pub(super) fn starved_keys<'a>(&'a self, ks: &'a Keyspace) -> impl Iterator<Item = &'a [u8]> {
        self.starved.keys().map(|key| &**key).filter(move |key| self.document(ks, key).is_some())
    }

    /// Returns true if queries fail, because this node has too little memory to index a document.
    pub fn is_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Appends fields that [`definition::parse_added_fields`] has returned for `args`.
    pub(super) fn add_fields(&mut self, args: &[Vec<u8>], fields: Vec<Field>) {
        definition::append_fields(&mut self.definition, args);
        for field in fields {
            self.paths.add_field(self.index.schema().key_type, &field.path);
            self.index.add_field(field);
        }
    }

    /// Replaces the index with an empty one that has the same schema and synonyms. Returns the old one.
    pub(super) fn take_documents(&mut self) -> Index {
        let mut empty = Index::new(self.schema().clone(), *self.index.settings());
        for (word, groups) in self.index.synonyms().iter() {
            for group in groups {
                empty.add_synonyms(group, &[word]);
            }
        }
        self.field_expiry = FieldExpiry::default();
        self.left_out.clear();
        self.starved.clear();
        self.is_flushed = true;
        std::mem::replace(&mut self.index, empty)
    }

    /// Returns true if a flush has emptied the index of a shard, and it has stayed empty.
    pub fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    /// Returns true if the index was created with SKIPINITIALSCAN.
    pub fn skips_initial_scan(&self) -> bool {
        self.schema().flags.contains(IndexFlags::SKIP_INITIAL_SCAN)
    }

    /// Call this after documents were changed or purged.
    pub(super) fn account_for_retired(&mut self) {
        self.retired.set(self.index.retired_bytes());
    }

    pub(super) fn into_index(self) -> Index {
        self.index
    }

    // ---- Updates ----

    /// Applies a change to `key`, which must start with one of the index's prefixes. Returns false without
    /// doing so if `work` is used up or indexing is paused.
    pub(super) fn try_refresh(
        &mut self,
        ks: &Keyspace,
        key: &[u8],
        throttle: &mut Throttle,
        work: &Budget,
    ) -> bool {
        let is_allowed = !work.is_exhausted() && (throttle.pause().is_none() || !self.is_stored(ks, key));
        if is_allowed {
            throttle.measure(|| self.refresh(ks, key, work));
        }
        is_allowed
    }

    /// Like [`CatalogEntry::try_refresh`], if only the expire time has changed. Does not read the value.
    pub(super) fn try_refresh_expiry(
        &mut self,
        ks: &Keyspace,
        key: &[u8],
        throttle: &mut Throttle,
        work: &Budget,
    ) -> bool {
        if work.is_exhausted() {
            return false;
        }
        work.spend(KEY_WORK + key.len() / BYTES_PER_STEP);
        let stored = ks.db(self.db).find(HashedKey::new(key));
        if let (Some(stored), Some(id)) = (stored, self.index.doc_id(key)) {
            self.usage.idle_since = None;
            throttle.measure(|| self.index.set_expire_ms(id, stored.expiry()));
        }
        true
    }

    /// Leaves a change to `key` to the background task or the next query.
    pub(super) fn defer(&mut self, ks: &Keyspace, key: &[u8]) {
        if self.is_stored(ks, key) { self.backlog.add_written(key) } else { self.backlog.add_deleted(key) }
    }

    fn is_stored(&self, ks: &Keyspace, key: &[u8]) -> bool {
        self.documents(ks).get_stored(key).is_some()
    }

    /// Makes the index agree with the current value of `key`. Must run inside [`Throttle::measure`].
    fn refresh(&mut self, ks: &Keyspace, key: &[u8], work: &Budget) {
        with_activity(&self.activity(), || with_key(key, || self.update_document(ks, key, work)))
    }

    fn update_document(&mut self, ks: &Keyspace, key: &[u8], work: &Budget) {
        let key_type = self.schema().key_type;
        let document = KeyDocuments::new(ks, self.db, key_type, &self.paths).get_stored(key);
        work.spend(KEY_WORK + key.len() / BYTES_PER_STEP);
        self.backlog.mark_read(key);
        self.field_expiry.set(key, document.as_ref().and_then(|it| it.next_field_expiry(work)));
        // The write has already succeeded, so an error is only counted for FT.INFO and the warnings.
        let error = match document.as_ref().map(|it| (it, self.passes_filter(key, it, work))) {
            Some((document, Ok(true))) => {
                self.usage.idle_since = None;
                self.is_flushed = false;
                self.index.update(key, document, work).err()
            }
            Some((_, Err(limit))) => {
                Some(IndexingError::from(limit)).inspect(|error| self.index.reject(key, error, work))
            }
            _ => {
                self.index.remove(key, work);
                None
            }
        };
        match error {
            Some(IndexingError::NoHeadroom { retry_bytes }) => self.starved.insert(key.into(), retry_bytes),
            _ => self.starved.remove(key),
        };
        if error.is_some_and(|error| error.is_due_to_limit()) {
            self.left_out.insert(key.into());
        } else {
            self.left_out.remove(key);
        }
        self.account_for_retired();
    }

    fn passes_filter(&self, key: &[u8], document: &KeyDocument<'_>, work: &Budget) -> Result<bool, Exceeded> {
        let Some(filter) = &self.filter else { return Ok(true) };
        DocumentLimit::BASE.run(work, |limit| {
            let lookup = |position: usize| {
                let value =
                    self.filter_property(filter.properties()[position].as_bytes(), key, document, limit);
                value.inspect_err(|_| limit.reset_steps(0)).ok()?
            };
            filter.matches(&lookup, limit)
        })
    }

    fn filter_property(
        &self,
        name: &[u8],
        key: &[u8],
        document: &KeyDocument<'_>,
        limit: &Budget,
    ) -> Result<Option<aggregate::Value>, Exceeded> {
        limit.charge(self.schema().fields.len() + name.len())?;
        if name == b"__key" {
            return Ok(Some(aggregate::Value::string(key)));
        }
        let Some(id) = self.schema().field_id(name) else {
            return Ok(document.other_values(name, limit)?.first().and_then(filter_operand));
        };
        let field = self.schema().field(id);
        Ok(match document.values(Attribute::Field(id), &field.path, limit)?.first() {
            Some(Value::String(text)) if field.kind == FieldKind::Numeric => {
                limit.charge(text.len())?;
                num::parse_f64(text).map(aggregate::Value::Number)
            }
            value => value.and_then(filter_operand),
        })
    }

    // ---- Background work ----

    /// Returns true while the index may disagree with the keyspace.
    pub fn is_building(&self) -> bool {
        self.backlog.has_removals() || self.backlog.has_updates()
    }

    /// Returns false if a query would have to wait or would fail, because the index lacks some writes.
    pub fn can_answer(&self) -> bool {
        !self.backlog.blocks_queries()
    }

    /// Returns false if a query would have to wait or would fail, for any reason.
    pub fn is_available(&self) -> bool {
        self.can_answer() && !self.is_starved()
    }

    /// Returns the fraction of the keys that has been scanned, from 0 to 1.
    pub fn scan_fraction(&self) -> f64 {
        self.backlog.scan_fraction()
    }

    pub(super) fn has_background_work(&self, throttle: &Throttle) -> bool {
        self.backlog.has_removals()
            || self.index.needs_maintenance()
            || (self.has_keys_to_read() && throttle.pause().is_none())
    }

    fn has_keys_to_read(&self) -> bool {
        self.backlog.has_updates()
            || self.index.has_misplaced()
            || self.index.needs_encoding()
            || self.next_retry().is_some()
    }

    /// Returns a starved key for which there may be enough memory now.
    fn next_retry(&self) -> Option<(&[u8], usize)> {
        let due = self.starved.iter().find(|(_, bytes)| headroom::for_buffers() >= **bytes);
        due.map(|(key, bytes)| (&**key, *bytes))
    }

    fn retry_next(&mut self, ks: &Keyspace, work: &Budget) {
        let Some((key, due_bytes)) = self.next_retry().map(|(key, bytes)| (key.to_vec(), bytes)) else {
            return;
        };
        self.refresh(ks, &key, work);
        // The attempt measures the headroom again, and may find less. The retries must end even then.
        if let Some(bytes) = self.starved.get_mut(&key[..]) {
            *bytes = next_attempt_bytes(due_bytes).max(*bytes);
        }
    }

    /// Continues to encode the vectors of a field whose axis has changed.
    pub(super) fn encode_vectors_again(&mut self, ks: &Keyspace, throttle: &mut Throttle, work: &Budget) {
        if self.index.needs_encoding() && throttle.pause().is_none() {
            let keys = KeyDocuments::new(ks, self.db, self.schema().key_type, &self.paths);
            throttle.measure(|| self.index.encode_vectors_again(&keys, work));
        }
    }

    /// Works on the backlog until the index has reached `goal`, `work` is used up, or the scan must advance.
    pub(super) fn build(
        &mut self,
        ks: &Keyspace,
        goal: Goal,
        throttle: &mut Throttle,
        work: &Budget,
    ) -> Result<BuildStop, Pause> {
        self.index.set_expiry_cutoff(ks.expiry_cutoff_ms());
        loop {
            let expired = self.field_expiry.next_due(ks.expiry_cutoff_ms());
            let is_behind = match goal {
                Goal::Answer | Goal::AnswerAtOnce => {
                    !self.can_answer() || (self.backlog.has_young_scan() && throttle.pause().is_none())
                }
                Goal::Complete => self.is_building(),
            };
            let can_retry = self.next_retry().is_some() && throttle.pause().is_none();
            if expired.is_none() && !is_behind && !can_retry {
                return Ok(BuildStop::At(Readiness::Ready));
            }
            if work.is_exhausted() {
                return Ok(BuildStop::At(Readiness::Building));
            }
            match (self.backlog.has_removals(), throttle.pause(), expired) {
                (true, _, _) => throttle.measure(|| self.remove_next(ks, work)),
                (_, Some(pause), _) => return Err(pause),
                (_, _, Some(key)) => throttle.measure(|| self.refresh(ks, &key, work)),
                (_, _, None) if !is_behind => throttle.measure(|| self.retry_next(ks, work)),
                (_, _, None) if self.backlog.needs_keys() => return Ok(BuildStop::NeedsKeys),
                (_, _, None) => throttle.measure(|| self.update_next(ks, work)),
            }
        }
    }

    fn remove_next(&mut self, ks: &Keyspace, work: &Budget) {
        let Some(key) = self.backlog.next_removal(&self.index) else { return };
        work.spend(KEY_WORK + key.len() / BYTES_PER_STEP);
        if !self.is_stored(ks, &key) {
            self.refresh(ks, &key, work);
        }
    }

    /// Indexes a written key. If there is none, the scan has read all keys, and this function continues to
    /// apply the vector graphs that were loaded from a file.
    fn update_next(&mut self, ks: &Keyspace, work: &Budget) {
        let spent_before = work.spent_steps();
        if let Some(key) = self.backlog.next_written() {
            self.refresh(ks, &key, work);
        } else if self.index.finish_loading(work) == Progress::Done {
            self.backlog.end_scan();
        }
        self.backlog.record_work(work.spent_steps() - spent_before);
    }

    /// Frees memory that deleted keys have left behind. Returns false if there was none.
    pub(super) fn reclaim(&mut self, ks: &Keyspace, throttle: &mut Throttle, work: &Budget) -> bool {
        if self.backlog.has_removals() {
            throttle.measure(|| self.remove_next(ks, work));
        } else if self.index.has_garbage() {
            throttle.measure(|| self.index.collect_garbage(work));
            self.account_for_retired();
        } else if throttle.pause().is_none()
            && let Some(key) = self.index.take_misplaced()
        {
            throttle.measure(|| self.refresh(ks, &key, work));
        } else {
            return false;
        }
        true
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

    /// Returns true if this is a TEMPORARY index that a command has used since the last call.
    pub(super) fn take_new_use(&mut self) -> bool {
        let reported = std::mem::replace(&mut self.usage.reported_commands, self.usage.commands);
        reported != self.usage.commands
    }

    pub(super) fn restart_idle_timer(&mut self) {
        self.usage.idle_since = None;
    }

    /// Advances the timer of a TEMPORARY index. Returns true if the index has been idle for long enough,
    /// and knows all the documents that must be deleted with it.
    pub(super) fn check_idle_timeout(&mut self, now: MonoMs) -> bool {
        let Some(timeout_s) = self.schema().idle_timeout_s else { return false };
        now.ms_since(*self.usage.idle_since.get_or_insert(now)) >= timeout_s.saturating_mul(1000)
            && !self.is_building()
    }
}

fn filter_operand(value: &Value<'_>) -> Option<aggregate::Value> {
    match value {
        Value::String(text) => Some(aggregate::Value::string(text)),
        Value::Number(number) => Some(aggregate::Value::Number(*number)),
        Value::Bool(value) => Some(aggregate::Value::Number(u8::from(*value).into())),
        Value::Array(values) => filter_operand(values.first()?),
        Value::Floats(floats) => floats.iter().next().map(aggregate::Value::Number),
        Value::Null | Value::Object => None,
    }
}
