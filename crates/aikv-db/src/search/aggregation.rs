//! A running aggregation: reads the documents that a query has matched, and passes them through a pipeline.
//!
//! Documents are read when the pipeline needs them, as they were at the start of the query. A cursor can stay
//! open for long, so it keeps no copies of keys after its first page. Its later pages skip a document that
//! has been deleted. For a changed one, they show the old version if the index has all values of the row.
//! Otherwise the new version is tested, and skipped unless it matches.

use super::{CatalogEntry, IndexId, JsonFormat, KeyDocument, ReturnedField};
use crate::budget::{BYTES_PER_STEP, Budget, NoTemporaryMemory, TemporaryMemory};
use crate::keyspace::Keyspace;
use crate::keyspace::snapshot::KeyView;
use crate::value::json::{JsonView, NodeExt, parse};
use aikv_search::aggregate::{
    AggregateError, JsonMatches, Layout, Limits, MapEntry, Output, Pipeline, Plan, Row, RowSource, Source,
    Value,
};
use aikv_search::analysis;
use aikv_search::exec::{ExecError, Hit, Results, Retest};
use aikv_search::index::{ColumnValue, DocId};
use aikv_search::schema::{FieldKind, KeyType, Schema};
use aikv_sys::util::num::parse_f64;
use std::cell::OnceCell;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// The units of work charged for reading one value.
const VALUE_WORK: usize = 8;
/// The units of work charged for opening a key.
const KEY_WORK: usize = 40;
/// The units of work charged for tokenizing and stemming one byte.
const ANALYSIS_WORK: usize = 4;
/// A retest plans the query and expands its patterns again, so it takes many changed documents at once: up to
/// this many, from the next `RETEST_LOOKAHEAD` hits. Both limits keep the retest short, as it cannot pause.
const RETEST_DOCUMENTS: usize = 512;
const RETEST_LOOKAHEAD: usize = 16_384;

/// The state of the server that is needed to read the documents of an index.
#[derive(Clone, Copy)]
pub struct Dataset<'a> {
    /// The index that was queried.
    pub entry: &'a CatalogEntry,
    /// The source of the values that the index does not store.
    pub ks: &'a Keyspace,
    /// The request budget, which pays for reading the keys.
    pub budget: &'a Budget,
    /// A document that expires at or before this Unix time counts as expired.
    pub expiry_cutoff_ms: i64,
}

impl Dataset<'_> {
    /// Returns the ID that the key of a hit has now, or `None` if the key is no longer a visible document.
    fn current_id(&self, hit: &Hit) -> Option<DocId> {
        let index = self.entry.index();
        index.doc_id(index.key(hit.id)).filter(|id| index.is_visible(*id, self.expiry_cutoff_ms))
    }
}

/// The version of a document that a row shows.
#[derive(Clone, Copy)]
struct Version {
    hit: Hit,
    /// Either `hit.id`, or the ID of a newer version that has passed the last retest.
    id: DocId,
}

/// The matches of a query that have not been read yet.
pub struct Hits {
    results: Results,
    /// The keys at the start of the query. `None` after the first page of a cursor.
    view: Option<KeyView>,
    retest: Option<Box<Retest>>,
    position: usize,
    format: JsonFormat,
    /// Maps a position in the `distance_names` argument of `new` to the position of the same name in
    /// `results.distance_names()`. An element is `None` if the query does not yield that distance.
    distances: Vec<Option<usize>>,
    /// The words and stems of the query. The set is built when `matched_terms()` first needs it.
    terms: OnceCell<HashSet<Vec<u8>>>,
}

/// The input row of one match.
pub struct HitRow<'a> {
    /// The values of the plan's inputs.
    pub row: Row,
    /// The key of the matching document.
    pub key: &'a [u8],
    /// Zero if the query needed no scores.
    pub score: f64,
    /// The first distance that the query yields. If the query has a KNN clause, this is the KNN distance.
    pub distance: Option<f64>,
}

impl Hits {
    /// `distance_names` lists the distances that the plan reads. [`Source::Yielded`] holds a position in that
    /// list.
    pub fn new(results: Results, view: KeyView, distance_names: &[String], format: JsonFormat) -> Hits {
        let position = |name: &String| results.distance_names().iter().position(|it| it == name.as_bytes());
        let distances = distance_names.iter().map(position).collect();
        Hits {
            results,
            view: Some(view),
            retest: None,
            position: 0,
            format,
            distances,
            terms: OnceCell::new(),
        }
    }

    fn distance(&self, position: usize, version: Version) -> Option<f64> {
        let name_index = (*self.distances.get(position)?)?;
        if version.id == version.hit.id {
            self.results.distance(name_index, version.id)
        } else {
            self.retest.as_ref()?.distance(name_index, version.id)
        }
    }

    /// Returns the number of matches that have not been read yet.
    pub fn remaining(&self) -> usize {
        self.results.hits().len() - self.position
    }

    /// Reads the next match. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if there was no memory to keep a changed document.
    pub fn read<'a>(
        &mut self,
        plan: &Plan,
        dataset: Dataset<'a>,
        work: &Budget,
    ) -> Result<Option<HitRow<'a>>, ExecError> {
        let mut row = Row::new();
        let Some(version) = self.read_into(&mut row, plan, dataset, work)? else { return Ok(None) };
        let key = dataset.entry.index().key(version.id);
        Ok(Some(HitRow { row, key, score: version.hit.score, distance: self.distance(0, version) }))
    }

    #[inline]
    fn read_into(
        &mut self,
        row: &mut Row,
        plan: &Plan,
        dataset: Dataset<'_>,
        work: &Budget,
    ) -> Result<Option<Version>, ExecError> {
        let Some(&hit) = self.results.hits().get(self.position) else { return Ok(None) };
        work.spend(VALUE_WORK * (1 + plan.inputs().len()));
        let is_readable = self.view.is_some()
            || self.results.is_visible(dataset.entry.index(), hit.id, dataset.expiry_cutoff_ms);
        let id =
            if is_readable { Some(hit.id) } else { self.find_matching_version(hit, plan, dataset, work)? };
        self.position += 1;
        let Some(version) = id.map(|id| Version { hit, id }) else { return Ok(None) };
        let reader = DocumentReader { hits: self, dataset, version, document: OnceCell::new() };
        let steps_left = dataset.budget.steps_left();
        plan.read_row(row, |source, cell| match reader.column_value(source) {
            Some(Some(ColumnValue::Number(number))) => *cell = Some(Value::Number(number)),
            Some(Some(ColumnValue::String(bytes))) if reader.can_copy(bytes) => {
                *cell = Some(Value::string(bytes))
            }
            None if dataset.budget.status().is_ok() => *cell = reader.read(source),
            _ => {}
        });
        if let Some(document) = reader.document.get() {
            document.as_ref().map_err(|_| ExecError::OutOfMemory)?;
            work.spend(KEY_WORK + steps_left.saturating_sub(dataset.budget.steps_left()));
        }
        Ok(Some(version))
    }

    /// Returns the ID to read for the hit at `self.position`, whose document has changed or is gone.
    #[cold]
    fn find_matching_version(
        &mut self,
        hit: Hit,
        plan: &Plan,
        dataset: Dataset<'_>,
        work: &Budget,
    ) -> Result<Option<DocId>, ExecError> {
        let Some(id) = dataset.current_id(&hit) else { return Ok(None) };
        if plan.sources().all(|source| self.is_in_index(dataset.entry, hit.id, source)) {
            return Ok(Some(hit.id));
        }
        let retest = match self.retest.take().filter(|retest| retest.has_tested(id)) {
            Some(retest) => retest,
            None => Box::new(self.retest_next_hits(dataset, work)?),
        };
        Ok(self.retest.insert(retest).is_match(id).then_some(id))
    }

    fn retest_next_hits(&self, dataset: Dataset<'_>, work: &Budget) -> Result<Retest, ExecError> {
        let index = dataset.entry.index();
        let next = self.results.hits()[self.position..].iter().take(RETEST_LOOKAHEAD);
        let changed =
            next.inspect(|_| work.spend(1)).filter(|hit| !index.is_visible(hit.id, dataset.expiry_cutoff_ms));
        let ids = changed.take(RETEST_DOCUMENTS).filter_map(|hit| dataset.current_id(hit));
        Retest::new(&self.results, ids, index, &dataset.entry.documents(dataset.ks), work)
    }

    /// Returns true if a value is read without opening the key.
    #[inline(always)]
    fn is_in_index(&self, entry: &CatalogEntry, document: DocId, source: &Source) -> bool {
        let id = match source {
            Source::Key | Source::Score | Source::Yielded(_) => return true,
            Source::MatchedTerms | Source::Path(_) | Source::AllFields => return false,
            Source::Field(id) | Source::SortValue(id) => *id,
        };
        let (is_implicit, field) = (matches!(source, Source::SortValue(_)), entry.schema().field(id));
        // After FT.ALTER with SKIPINITIALSCAN, a key can have a value that is missing from the column.
        let has_value = || entry.index().value(document, id).is_some();
        let is_equivalent = match entry.schema().key_type {
            KeyType::Json => {
                self.format == JsonFormat::FirstValue
                    && entry.index().has_plain_value(document, id)
                    && (is_implicit || has_value())
            }
            // Only the string of a SORTABLE field is normalized.
            KeyType::Hash => {
                is_implicit || field.kind == FieldKind::Numeric || (!field.is_sortable() && has_value())
            }
        };
        is_equivalent && entry.index().has_column(id)
    }
}

struct DocumentReader<'a> {
    hits: &'a Hits,
    dataset: Dataset<'a>,
    version: Version,
    /// The hash or JSON document. The key is opened only when a value cannot be read from a column of the
    /// index.
    document: OnceCell<Result<Option<KeyDocument<'a>>, NoTemporaryMemory>>,
}

impl<'a> DocumentReader<'a> {
    fn key(&self) -> &'a [u8] {
        self.dataset.entry.index().key(self.version.id)
    }

    /// Returns `None` unless a column of the index has the value of `source`, or tells that there is none.
    #[inline]
    fn column_value(&self, source: &Source) -> Option<Option<ColumnValue<'a>>> {
        let (Source::Field(field) | Source::SortValue(field)) = source else { return None };
        let (entry, id) = (self.dataset.entry, self.version.id);
        self.hits.is_in_index(entry, id, source).then(|| entry.index().value(id, *field))
    }

    #[inline(never)]
    fn read(&self, source: &Source) -> Option<Value> {
        match source {
            Source::Key => self.can_copy(self.key()).then(|| Value::string(self.key())),
            Source::Score => Some(Value::Number(self.version.hit.score)),
            Source::Yielded(position) => self.hits.distance(*position, self.version).map(Value::Number),
            Source::MatchedTerms => Some(self.matched_terms()),
            Source::Field(field) | Source::SortValue(field) => {
                self.load(&self.dataset.entry.schema().field(*field).path)
            }
            Source::Path(path) => self.load(path.as_bytes()),
            Source::AllFields => {
                let entry = |field: ReturnedField| MapEntry {
                    name: field.name.into(),
                    value: field.value.map_or(Value::Null, Value::string),
                };
                Some(Value::Map(self.document()?.load_all(self.hits.format).into_iter().map(entry).collect()))
            }
        }
    }

    /// Charges the budget for a copy of `bytes`.
    #[inline]
    fn can_copy(&self, bytes: &[u8]) -> bool {
        self.dataset.budget.charge(bytes.len() / BYTES_PER_STEP).is_ok()
    }

    fn is_json(&self) -> bool {
        self.dataset.entry.schema().key_type == KeyType::Json
    }

    fn document(&self) -> Option<&KeyDocument<'a>> {
        let open = || {
            let current = self.dataset.entry.documents(self.dataset.ks);
            current.prefetch_hits(
                self.dataset.entry.index(),
                self.hits.results.hits(),
                self.hits.position - 1,
            );
            let documents = self.hits.view.as_ref().map_or(Ok(current), |view| current.at(view))?;
            Ok(documents.get(self.key()).map(|document| document.with_budget(self.dataset.budget)))
        };
        self.document.get_or_init(open).as_ref().ok()?.as_ref()
    }

    fn load(&self, identifier: &[u8]) -> Option<Value> {
        let document = self.document()?;
        let Some(text) = document.load_as(identifier, b"", self.hits.format)?.value else {
            return Some(Value::Null);
        };
        self.dataset.budget.reserve(text.len()).ok()?;
        // A JSON number must sort as a number, but a JSON string of digits must not.
        let is_quoted =
            || document.load(identifier, JsonFormat::AllValues).is_some_and(|it| it.starts_with(b"[\""));
        let number = self.is_json().then(|| parse_f64(&text)).flatten().filter(|_| !is_quoted());
        Some(number.map_or_else(|| Value::string(text), Value::Number))
    }

    fn matched_terms(&self) -> Value {
        let terms =
            self.hits.terms.get_or_init(|| self.hits.results.matched_terms().iter().cloned().collect());
        let index = self.dataset.entry.index();
        let fields = index.schema().fields.iter().filter(|it| matches!(it.kind, FieldKind::Text(_)));
        let texts = fields.filter_map(|field| self.document()?.load(&field.path, JsonFormat::AllValues));
        let mut matched = BTreeSet::new();
        for text in texts.take_while(|text| self.dataset.budget.charge(text.len() * ANALYSIS_WORK).is_ok()) {
            for word in analysis::tokenize(&text).map(|token| token.text) {
                let stem = analysis::stem(&word, index.language(self.version.id));
                let stem = [b"+", stem.as_deref().unwrap_or(&word)].concat();
                matched.extend(terms.get(&*word).or_else(|| terms.get(&stem)));
            }
        }
        Value::Array(matched.into_iter().map(Value::string).collect())
    }
}

struct InputSource<'a> {
    input: &'a mut PipelineInput,
    plan: &'a Plan,
    dataset: Dataset<'a>,
}

impl RowSource for InputSource<'_> {
    fn remaining(&self) -> usize {
        match &*self.input {
            PipelineInput::Hits(hits) => hits.remaining(),
            PipelineInput::Rows(rows) => rows.len(),
        }
    }

    #[inline]
    fn next_row(&mut self, row: &mut Row, work: &Budget) -> Result<bool, AggregateError> {
        let has_row = match self.input {
            PipelineInput::Hits(hits) => {
                let version = hits.read_into(row, self.plan, self.dataset, work);
                version.map_err(|error| AggregateError::Retest(Box::new(error)))?.is_some()
            }
            PipelineInput::Rows(rows) => rows.next_row(row, work)?,
        };
        if has_row && self.plan.layout().contains(Layout::JSON_ARRAYS) {
            self.plan
                .visit_inputs(row, |source, value| decode_json(self.dataset.entry.schema(), source, value));
        }
        Ok(has_row)
    }
}

/// Replaces the text of JSON matches with a [`Value::Json`]. Shards exchange only the text.
fn decode_json(schema: &Schema, source: &Source, value: &mut Value) {
    match (source, &mut *value) {
        (Source::AllFields, Value::Map(entries)) => {
            for it in Arc::make_mut(entries).iter_mut() {
                decode_json(schema, source, &mut it.value);
            }
        }
        (Source::Key, _) => {}
        (_, Value::String(text)) => {
            let Some(list) = str::from_utf8(text).ok().and_then(|it| it.strip_prefix('[')?.strip_suffix(']'))
            else {
                return;
            };
            let first = first_scalar(list.strip_prefix('[').unwrap_or(list));
            // As in Redis, the only value of a SORTABLE field has no brackets, unless LOAD names the field.
            let is_bare = matches!(source, Source::SortValue(id) if schema.field(*id).is_sortable())
                && !list.starts_with('[')
                && parse(list).is_ok();
            let first = first.unwrap_or_else(|| Value::String(text.clone()));
            *value = if is_bare {
                first
            } else {
                Value::Json(Arc::new(JsonMatches { first, text: text.clone() }))
            };
        }
        _ => {}
    }
}

/// Returns the first of several JSON values, unless that value is an array or an object.
fn first_scalar(list: &str) -> Option<Value> {
    if list.starts_with(['[', '{']) {
        return None;
    }
    let node = parse::parse_stored(list).ok()?;
    Some(match node.view() {
        JsonView::Text(text) => Value::string(text),
        JsonView::Bool(value) => Value::Number(value.into()),
        _ => node.as_f64().map_or(Value::Null, Value::Number),
    })
}

/// The rows that enter a pipeline.
pub enum PipelineInput {
    /// The matches of a local query, whose documents are read on demand.
    Hits(Box<Hits>),
    /// Rows that have been read already: either by other shards, or by FT.HYBRID to fuse the results of its
    /// queries.
    Rows(std::vec::IntoIter<Row>),
}

impl From<Vec<Row>> for PipelineInput {
    fn from(rows: Vec<Row>) -> PipelineInput {
        PipelineInput::Rows(rows.into_iter())
    }
}

/// A pipeline with its plan and its input. A cursor keeps an aggregation between commands.
pub struct Aggregation {
    index: IndexId,
    plan: Plan,
    pipeline: Pipeline,
    input: PipelineInput,
    /// Zero until a cursor keeps the aggregation. Until then, its task accounts for the memory.
    pub(super) memory: TemporaryMemory,
}

impl Aggregation {
    /// Returns an aggregation without input rows.
    ///
    /// # Errors
    /// Fails if the plan exceeds `limits`.
    pub fn new(index: IndexId, plan: Plan, limits: &Limits) -> Result<Aggregation, AggregateError> {
        let (pipeline, memory) = (Pipeline::new(&plan, limits)?, TemporaryMemory::default());
        Ok(Aggregation { index, pipeline, plan, input: Vec::new().into(), memory })
    }

    /// Supplies the input rows. This must precede the first [`Aggregation::poll`].
    pub fn set_input(&mut self, input: PipelineInput) {
        self.input = input;
    }

    /// Stops keeping the old versions of keys.
    pub(super) fn close_view(&mut self) {
        if let PipelineInput::Hits(hits) = &mut self.input {
            hits.view = None;
        }
    }

    /// Returns the index that was queried, which may have been dropped since.
    pub fn index(&self) -> IndexId {
        self.index
    }

    /// Returns the plan, which names the columns of the output rows.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the total for the reply, as defined by [`Pipeline::total`].
    pub fn total(&self) -> usize {
        self.pipeline.total()
    }

    /// Runs the pipeline until there is a result or `work` is used up.
    ///
    /// # Errors
    /// Fails if an expression fails or a limit is exceeded.
    pub fn poll(&mut self, dataset: Dataset<'_>, work: &Budget) -> Result<Output, AggregateError> {
        self.pipeline.poll(&mut InputSource { input: &mut self.input, plan: &self.plan, dataset }, work)
    }
}
