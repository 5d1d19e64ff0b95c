//! FT.SEARCH on the local index. A search has two phases: it finds the hits, and then reads and encodes their
//! documents. Each phase takes as many steps as it needs. The result shows the documents as they were when
//! the first phase began.

use super::options::{ValueFormat, engine_error, query_error};
use super::reply::{FOR_CLIENT, PageFormat};
use super::request::{Content, SearchRequest};
use super::rows::EncodedRows;
use super::{
    OldError, READ_ACL, READS_INDEX, allow_partial_result, find_index, index_entry, open_view, prepare_index,
    start_query, timeout_ms,
};
use aikv_db::budget::BYTES_PER_STEP;
use aikv_db::budget::Budget;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::spec::Spec;
use aikv_db::command::task::{Progress, Task};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn};
use aikv_db::keyspace::snapshot::KeyView;
use aikv_db::search::{
    CatalogEntry, IndexId, JsonFormat, KeyDocument, KeyDocuments, Readiness, ReturnedField, SearchError,
};
use aikv_search::aggregate::format_number;
use aikv_search::args::quoted;
use aikv_search::exec::{Counting, Execution, Explanation, Hit, Order, Request, Results, SortKey};
use aikv_search::highlight::Highlighter;
use aikv_search::query::{Node, NodeKind, Query};
use aikv_search::schema::{KeyType, Schema};
use std::ops::Range;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.search",
        acl: READ_ACL,
        arity: -3,
        summary: "Returns the documents that match a query.",
        complexity: "O(N) where N is the number of documents that match a part of the query.",
        usage: "index query [NOCONTENT] [VERBATIM] [NOSTOPWORDS] [WITHSCORES] [WITHPAYLOADS] [WITHSORTKEYS] \
            [FILTER field min max] [GEOFILTER field longitude latitude radius unit] \
            [INKEYS count name [name ...]] [INFIELDS count field [field ...]] \
            [RETURN count field [field ...]] \
            [SUMMARIZE [FIELDS count field [field ...]] [FRAGS count] [LEN count] [SEPARATOR separator]] \
            [HIGHLIGHT [FIELDS count field [field ...]] [TAGS open close]] \
            [SLOP slop] [TIMEOUT milliseconds] [INORDER] [LANGUAGE language] [SCORER scorer] [EXPLAINSCORE] \
            [PAYLOAD payload] [SORTBY field [ASC | DESC]] [LIMIT offset count] [WITHCOUNT | WITHOUTCOUNT] \
            [PARAMS count name value [name value ...]] [DIALECT dialect] [FORMAT <STRING | EXPAND>]",
        cluster_scope: ClusterScope::Shards(&super::distributed::SEARCH),
        ..READS_INDEX
    },
    search,
)];

/// The work of looking up one field of a document.
const FIELD_STEPS: usize = 4;
/// The work of opening a key and filling its row.
const ROW_WORK: usize = 80;

/// The requested part of a result.
pub(crate) struct SearchPage {
    /// Number of matches, including those outside the page.
    pub(crate) total: u64,
    pub(crate) rows: EncodedRows,
    /// True if the query ran out of time.
    pub(crate) is_partial: bool,
}

/// One document of a result.
#[derive(Debug, Default)]
pub(crate) struct SearchRow {
    pub(crate) key: Vec<u8>,
    pub(crate) score: f64,
    /// The vector distance that the KNN clause computed. Meaningless if the query has no KNN clause.
    pub(crate) knn_distance: f64,
    pub(crate) explanation: Option<Explanation>,
    pub(crate) payload: Option<Vec<u8>>,
    pub(crate) sort_key: Option<SortKey>,
    pub(crate) fields: Vec<ReturnedField>,
}

pub(super) fn search(ctx: &mut Ctx<'_>) -> CmdResult {
    let (id, request) = parse_search(ctx)?;
    start_search(ctx, id, request, &FOR_CLIENT)
}

pub(super) fn parse_search(ctx: &mut Ctx<'_>) -> Result<(IndexId, SearchRequest), CmdError> {
    let id = find_index(ctx, ctx.args.get(1), OldError::Query)?;
    let request = SearchRequest::parse(ctx.args.skip(2), ctx.config)?;
    request.options.check_format(ctx.reply.proto, index_entry(ctx, id)?.schema())?;
    Ok((id, request))
}

pub(super) fn start_search(
    ctx: &mut Ctx<'_>,
    id: IndexId,
    request: SearchRequest,
    format: &'static PageFormat,
) -> CmdResult {
    ctx.search.stats.queries += 1;
    if let Some(entry) = ctx.search.get_mut(id) {
        entry.record_dialect(request.options.dialect_number(ctx.config));
    }
    let timeout_ms = timeout_ms(ctx.config, request.options.timeout_ms);
    let phase = Phase::Waiting;
    start_query(ctx, id, SearchTask { id, request, timeout_ms, format, phase, is_partial: false })
}

/// A search of the keys that this server holds.
struct SearchTask {
    id: IndexId,
    request: SearchRequest,
    timeout_ms: Option<u64>,
    format: &'static PageFormat,
    phase: Phase,
    is_partial: bool,
}

enum Phase {
    /// The query starts when the index is ready.
    Waiting,
    Matching(Box<Execution>, KeyView),
    Loading(Box<PageLoader>),
}

impl Task for SearchTask {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if matches!(self.phase, Phase::Waiting) && prepare_index(ctx, self.id)? == Readiness::Building {
            return Ok(Progress::Pending);
        }
        loop {
            let progress = match &mut self.phase {
                Phase::Waiting => Progress::Done,
                Phase::Matching(execution, view) => {
                    let entry = index_entry(ctx, self.id)?;
                    let documents = entry.documents(ctx.ks).at(view)?;
                    let progress = execution.step(entry.index(), &documents, &ctx.search.work());
                    progress.map_err(|error| query_error(ctx.budget, error))?
                }
                Phase::Loading(loader) => {
                    if loader.step(ctx, index_entry(ctx, self.id)?, &self.request, self.format)?
                        == Progress::Pending
                    {
                        return Ok(Progress::Pending);
                    }
                    (self.format.write_page)(ctx.reply, &self.request, &loader.page);
                    return Ok(Progress::Done);
                }
            };
            if progress == Progress::Pending {
                return Ok(Progress::Pending);
            }
            self.enter_next_phase(ctx)?;
        }
    }

    fn timeout_ms(&self) -> Option<u64> {
        self.timeout_ms
    }

    /// Ends the matching. The hits that are known by then are still read and written.
    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        allow_partial_result(ctx)?;
        self.is_partial = true;
        match &mut self.phase {
            Phase::Waiting => return Err(SearchError::Building.into()),
            Phase::Matching(..) => self.enter_next_phase(ctx)?,
            Phase::Loading(loader) => (loader.unread, loader.page.is_partial) = (0..0, true),
        }
        Ok(Progress::Pending)
    }
}

impl SearchTask {
    fn enter_next_phase(&mut self, ctx: &mut Ctx<'_>) -> Result<(), CmdError> {
        match std::mem::replace(&mut self.phase, Phase::Waiting) {
            Phase::Waiting => {
                let entry = index_entry(ctx, self.id)?;
                let execution = Execution::new(entry.index(), self.engine_request(ctx, entry)?);
                self.phase =
                    Phase::Matching(Box::new(execution.map_err(engine_error)?), open_view(ctx, self.id)?);
            }
            Phase::Matching(execution, view) => {
                self.phase = Phase::Loading(self.loader(ctx, *execution, view)?)
            }
            loading @ Phase::Loading(_) => self.phase = loading,
        }
        Ok(())
    }

    fn loader(
        &self,
        ctx: &Ctx<'_>,
        execution: Execution,
        view: KeyView,
    ) -> Result<Box<PageLoader>, CmdError> {
        let (request, index) = (&self.request, index_entry(ctx, self.id)?.index());
        let mut highlighter = None;
        if request.markup.is_active() {
            request.markup.validate(index.schema()).map_err(engine_error)?;
            let query = request.options.parse_query(&request.query, index, ctx.config)?;
            let language = request.options.language.unwrap_or(index.schema().language);
            let language = (!request.options.verbatim).then_some(language);
            highlighter = Some(Highlighter::new(request.markup.clone(), query, language));
        }
        let results = execution.finish();
        let unread = request.offset..results.hits().len();
        let page =
            SearchPage { total: results.total(), rows: EncodedRows::new(ctx), is_partial: self.is_partial };
        Ok(Box::new(PageLoader { results, view, highlighter, unread, page }))
    }

    fn engine_request(&self, ctx: &Ctx<'_>, entry: &CatalogEntry) -> Result<Request, CmdError> {
        let (request, schema) = (&self.request, entry.schema());
        let mut query = request.options.parse_query(&request.query, entry.index(), ctx.config)?;
        if !request.filters.is_empty() && query.root.kind != NodeKind::Empty {
            let clauses = std::iter::once(query.root).chain(request.filters.iter().cloned());
            query.root = Node::new(NodeKind::And(clauses.collect()));
        }
        Ok(Request {
            order: self.order(&query, schema)?,
            limit: if request.limit == 0 { 0 } else { request.offset + request.limit },
            counting: request.options.counting,
            with_scores: request.with_scores,
            explain_scores: request.explains_scores,
            in_fields: request.options.in_fields(schema),
            ..request.options.engine_request(query, ctx)
        })
    }

    fn order(&self, query: &Query, schema: &Schema) -> Result<Order, CmdError> {
        let SearchRequest { options, with_scores, .. } = &self.request;
        let Some(sort_by) = &self.request.sort_by else {
            // As in Redis, WITHOUTCOUNT does not rank the matches of a mere filter.
            let is_ranked = options.counting == Counting::All
                || *with_scores
                || options.scorer.is_some()
                || query.has_text_clause();
            return Ok(if is_ranked { Order::Score } else { Order::Unordered });
        };
        let (name, direction) = (&sort_by.name, sort_by.direction);
        if let Some(field) = schema.field_id(name) {
            Ok(Order::Field { field, direction })
        } else if query.distance_names().iter().any(|distance| distance.as_bytes() == name) {
            Ok(Order::Distance { name: name.clone(), direction })
        } else {
            Err(CmdError::text(format!(
                "SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in schema",
                quoted(name)
            )))
        }
    }
}

/// Reads and encodes the documents of a page in steps.
struct PageLoader {
    results: Results,
    view: KeyView,
    highlighter: Option<Highlighter>,
    /// The positions in `results` of the hits that `page` still lacks.
    unread: Range<usize>,
    page: SearchPage,
}

impl PageLoader {
    fn step(
        &mut self,
        ctx: &Ctx<'_>,
        entry: &CatalogEntry,
        request: &SearchRequest,
        format: &PageFormat,
    ) -> Result<Progress, CmdError> {
        let (results, work) = (&self.results, ctx.search.work());
        let columns = plan_columns(request, entry.schema(), results.distance_names());
        let loader = RowLoader {
            ctx,
            entry,
            documents: entry.documents(ctx.ks).at(&self.view)?,
            results,
            format: request.options.json_format(ctx.config),
            value_format: request.options.format,
        };
        let mut row = SearchRow::default();
        while !work.is_exhausted()
            && let Some(position) = self.unread.next()
        {
            let steps_left = ctx.budget.steps_left();
            work.spend(ROW_WORK);
            loader.load_row(&mut row, position, request, &columns, &work)?;
            if let Some(highlighter) = &mut self.highlighter {
                loader.highlight(highlighter, &mut row)?;
            }
            work.spend(steps_left.saturating_sub(ctx.budget.steps_left()));
            self.page.rows.push(ctx.budget, &work, |reply| (format.write_row)(reply, request, &row))?;
        }
        Ok(if self.unread.is_empty() { Progress::Done } else { Progress::Pending })
    }
}

/// Specifies where one field of each row comes from. `Remaining` can produce several fields.
enum Column<'a> {
    /// The distance at this position of [`Results::distance_names`].
    Distance {
        position: usize,
        name: &'a [u8],
    },
    Key {
        name: &'a [u8],
    },
    /// A hash field or a JSON path.
    Value {
        identifier: &'a [u8],
        name: &'a [u8],
    },
    /// All fields that no earlier column has produced.
    Remaining,
}

/// Returns the columns in the order that Redis uses: distances, the SORTBY field, and then the others.
fn plan_columns<'a>(
    request: &'a SearchRequest,
    schema: &'a Schema,
    distances: &'a [Vec<u8>],
) -> Vec<Column<'a>> {
    let resolve = |source: &'a [u8], name: &'a [u8]| {
        if let Some(position) = distances.iter().position(|distance| distance == source) {
            Some(Column::Distance { position, name })
        } else if let Some(id) = schema.field_id(source) {
            Some(Column::Value { identifier: &schema.field(id).path, name })
        } else if source == b"__key" {
            Some(Column::Key { name })
        } else {
            let is_path = schema.key_type == KeyType::Hash || source.starts_with(b"$");
            is_path.then_some(Column::Value { identifier: source, name })
        }
    };
    let sort_name = request.sort_by.as_ref().map(|sort_by| &sort_by.name);
    match &request.content {
        Content::None => Vec::new(),
        Content::All => {
            let names = distances.iter().chain(sort_name.filter(|name| !distances.contains(name)));
            names.filter_map(|name| resolve(name, name)).chain([Column::Remaining]).collect()
        }
        Content::Fields(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|field| {
                (
                    distances.iter().take_while(|name| **name != field.name).count(),
                    Some(&field.name) != sort_name,
                )
            });
            fields.iter().filter_map(|field| resolve(&field.source, &field.name)).collect()
        }
    }
}

/// Reads the fields of the documents on a page.
struct RowLoader<'a> {
    ctx: &'a Ctx<'a>,
    entry: &'a CatalogEntry,
    documents: KeyDocuments<'a>,
    results: &'a Results,
    format: JsonFormat,
    value_format: ValueFormat,
}

impl RowLoader<'_> {
    /// Replaces `row` with the hit at `position`, and charges the request budget for reading its fields.
    fn load_row(
        &self,
        row: &mut SearchRow,
        position: usize,
        request: &SearchRequest,
        columns: &[Column<'_>],
        work: &Budget,
    ) -> Result<(), CmdError> {
        let (index, results) = (self.entry.index(), self.results);
        let hit = &results.hits()[position];
        // If the query has a KNN clause, its distance comes first in `distance_names`.
        let knn_position = (!results.distance_names().is_empty()).then_some(0);
        index.key(hit.id).clone_into(&mut row.key);
        row.score = hit.score;
        row.knn_distance = knn_position.and_then(|at| results.distance(at, hit.id)).unwrap_or_default();
        row.explanation = request.explains_scores.then(|| results.explain(index, hit.id, work));
        row.payload = request.with_payloads.then(|| index.payload(hit.id)).flatten().map(<[u8]>::to_vec);
        row.sort_key = results.sort_key(position).cloned();
        row.fields.clear();
        if columns.is_empty() {
            return Ok(());
        }
        self.documents.prefetch_hits(index, results.hits(), position);
        self.load_fields(hit, columns, &mut row.fields)
    }

    fn highlight(&self, highlighter: &mut Highlighter, row: &mut SearchRow) -> Result<(), CmdError> {
        let (budget, index) = (self.ctx.budget, self.entry.index());
        // Highlighting has its own error reply, which the server would replace if the request budget failed.
        let allowance = Budget::with_quota(budget.steps_left(), budget.bytes_left());
        for field in &mut row.fields {
            if let Some(text) = &mut field.value {
                highlighter.apply(index, &field.name, text, &allowance).map_err(engine_error)?;
            }
        }
        Ok(budget.charge(budget.steps_left() - allowance.steps_left())?)
    }

    fn load_fields(
        &self,
        hit: &Hit,
        columns: &[Column<'_>],
        fields: &mut Vec<ReturnedField>,
    ) -> Result<(), CmdError> {
        let (key, budget) = (self.entry.index().key(hit.id), self.ctx.budget);
        let document = self.documents.get(key).map(|it| it.with_budget(budget));
        for column in columns {
            let loaded = fields.len();
            let field =
                |name: &[u8], value: Vec<u8>| ReturnedField { name: name.to_vec(), value: Some(value) };
            match *column {
                Column::Distance { position, name } => {
                    let distance = self.results.distance(position, hit.id);
                    let text = distance.map(|distance| match self.value_format {
                        ValueFormat::String => format_number(distance),
                        ValueFormat::Expand => distance.to_string(),
                    });
                    fields.extend(text.map(|text| field(name, text.into_bytes())));
                }
                Column::Key { name } => fields.push(field(name, key.to_vec())),
                Column::Value { identifier, name } => {
                    fields.extend(
                        document
                            .as_ref()
                            .and_then(|document| document.load_as(identifier, name, self.format)),
                    );
                }
                Column::Remaining => {
                    if let Some(it) = &document {
                        self.load_remaining(it, fields);
                    }
                }
            }
            let size = |field: &ReturnedField| field.name.len() + field.value.as_ref().map_or(0, Vec::len);
            budget.charge(FIELD_STEPS + fields[loaded..].iter().map(size).sum::<usize>() / BYTES_PER_STEP)?;
            budget.status()?;
        }
        Ok(())
    }

    fn load_remaining(&self, document: &KeyDocument<'_>, fields: &mut Vec<ReturnedField>) {
        let schema = self.entry.schema();
        let mut remaining = document.load_all(self.format);
        remaining.retain(|field| {
            !schema.is_metadata_field(&field.name) && fields.iter().all(|earlier| earlier.name != field.name)
        });
        fields.append(&mut remaining);
    }
}
