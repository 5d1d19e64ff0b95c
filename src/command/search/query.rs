//! FT.SEARCH on the local index. The documents are read in the last step, so their contents are consistent
//! with each other and with the result.

use super::options::{ValueFormat, engine_error};
use super::request::{Content, SearchRequest};
use super::{READS_INDEX, allow_partial_result, find_index, index_entry, prepare_index, reply, timeout_ms};
use crate::budget::BYTES_PER_STEP;
use crate::command::cluster_scope::ClusterScope;
use crate::command::spec::Spec;
use crate::command::task::{Progress, Task, continue_with};
use crate::command::{CmdError, CmdResult, Ctx, DataFn};
use crate::resp::{Proto, Reply};
use crate::search::{CatalogEntry, IndexId, JsonFormat, KeyDocument, Readiness, ReturnedField, quoted};
use aikv_search::aggregate::format_number;
use aikv_search::exec::{Execution, Explanation, Hit, Order, Request, Results, SortKey};
use aikv_search::highlight::{Allowance, Highlighter};
use aikv_search::query::{Node, NodeKind, Query};
use aikv_search::schema::{KeyType, Schema};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.search",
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
            [PAYLOAD payload] [SORTBY field [ASC | DESC]] [LIMIT offset count] \
            [PARAMS count name value [name value ...]] [DIALECT dialect] [FORMAT <STRING | EXPAND>]",
        cluster_scope: ClusterScope::Shards(&super::distributed::SEARCH),
        ..READS_INDEX
    },
    search,
)];

/// The work of looking up one field of a document.
const FIELD_STEPS: usize = 4;

/// The requested part of a result.
#[derive(Debug, Default)]
pub(crate) struct SearchPage {
    /// Number of matches, including those outside the page.
    pub total: u64,
    pub rows: Vec<SearchRow>,
    /// True if the query ran out of time.
    pub is_partial: bool,
}

/// One document of a result.
#[derive(Debug, Default)]
pub(crate) struct SearchRow {
    pub key: Vec<u8>,
    pub score: f64,
    /// The distance in the KNN clause. Meaningless if the query has none.
    pub knn_distance: f64,
    pub explanation: Option<Explanation>,
    pub payload: Option<Vec<u8>>,
    pub sort_key: Option<SortKey>,
    pub fields: Vec<ReturnedField>,
}

/// Writes a page for the client, or for the coordinator of a cluster.
type PageWriter = fn(&mut Reply, &SearchRequest, &SearchPage);

pub(super) fn search(ctx: &mut Ctx<'_>) -> CmdResult {
    let (id, request) = parse_search(ctx)?;
    start_search(ctx, id, request, reply::write_page)
}

pub(super) fn parse_search(ctx: &mut Ctx<'_>) -> Result<(IndexId, SearchRequest), CmdError> {
    let id = find_index(ctx, ctx.args.get(1))?;
    let request = SearchRequest::parse(ctx.args.skip(2), ctx.config)?;
    if request.options.format == ValueFormat::Expand {
        if ctx.reply.proto != Proto::Resp3 {
            return Err(CmdError::new("EXPAND format is only supported with RESP3"));
        }
        if index_entry(ctx, id)?.schema().key_type != KeyType::Json {
            return Err(CmdError::new("EXPAND format is only supported with JSON"));
        }
    }
    Ok((id, request))
}

pub(super) fn start_search(
    ctx: &mut Ctx<'_>,
    id: IndexId,
    request: SearchRequest,
    write: PageWriter,
) -> CmdResult {
    ctx.search.stats.queries += 1;
    if let Some(entry) = ctx.search.get_mut(id) {
        entry.record_dialect(request.options.dialect_number(ctx.config));
    }
    let timeout_ms = timeout_ms(ctx.config, request.options.timeout_ms);
    continue_with(SearchTask { search: LocalSearch::new(id, request), timeout_ms, write })
}

struct SearchTask {
    search: LocalSearch,
    timeout_ms: Option<u64>,
    write: PageWriter,
}

impl Task for SearchTask {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        let Some(page) = self.search.step(ctx)? else { return Ok(Progress::Pending) };
        (self.write)(ctx.reply, &self.search.request, &page);
        Ok(Progress::Done)
    }

    fn timeout_ms(&self) -> Option<u64> {
        self.timeout_ms
    }

    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<(), CmdError> {
        allow_partial_result(ctx)?;
        let page = self.search.partial(ctx)?;
        (self.write)(ctx.reply, &self.search.request, &page);
        Ok(())
    }
}

/// A search of the keys that this server holds.
pub(crate) struct LocalSearch {
    id: IndexId,
    request: SearchRequest,
    /// `None` until the index is ready.
    execution: Option<Execution>,
}

impl LocalSearch {
    pub(crate) fn new(id: IndexId, request: SearchRequest) -> LocalSearch {
        LocalSearch { id, request, execution: None }
    }

    /// Does one step of work. Returns the page when the search is complete.
    pub(crate) fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Option<SearchPage>, CmdError> {
        if prepare_index(ctx, self.id)? == Readiness::Building {
            return Ok(None);
        }
        let entry = index_entry(ctx, self.id)?;
        let mut execution = match self.execution.take() {
            Some(execution) => execution,
            None => Execution::new(entry.index(), self.engine_request(ctx, entry)?).map_err(engine_error)?,
        };
        execution.set_expiry_cutoff(ctx.expiry_cutoff_ms());
        let progress = execution.step(entry.index(), &entry.documents(ctx.ks), &mut ctx.search.work());
        if progress.map_err(engine_error)? == Progress::Pending {
            self.execution = Some(execution);
            return Ok(None);
        }
        self.load_page(ctx, entry, &execution.finish(entry.index())).map(Some)
    }

    /// Ends the search right after a step, and returns what it has found so far.
    pub(crate) fn partial(&mut self, ctx: &mut Ctx<'_>) -> Result<SearchPage, CmdError> {
        let entry = index_entry(ctx, self.id)?;
        let page = match self.execution.take() {
            Some(execution) => self.load_page(ctx, entry, &execution.finish(entry.index()))?,
            None => SearchPage::default(),
        };
        Ok(SearchPage { is_partial: true, ..page })
    }

    fn engine_request(&self, ctx: &Ctx<'_>, entry: &CatalogEntry) -> Result<Request, CmdError> {
        let (request, schema) = (&self.request, entry.schema());
        let mut query = request.options.parse_query(&request.query, entry.index(), ctx.config)?;
        if !request.filters.is_empty() && query.root.kind != NodeKind::Empty {
            let clauses = std::iter::once(query.root).chain(request.filters.iter().cloned());
            query.root = Node::new(NodeKind::And(clauses.collect()));
        }
        let field_ids =
            |names: &Vec<Vec<u8>>| names.iter().filter_map(|name| schema.field_id(name)).collect();
        Ok(Request {
            order: self.order(&query, schema)?,
            limit: if request.limit == 0 { 0 } else { request.offset + request.limit },
            with_scores: request.with_scores,
            explain_scores: request.explains_scores,
            in_keys: request.in_keys.clone(),
            in_fields: request.in_fields.as_ref().filter(|names| !names.is_empty()).map(field_ids),
            payload: request.payload.clone(),
            ..request.options.engine_request(query, ctx)
        })
    }

    fn order(&self, query: &Query, schema: &Schema) -> Result<Order, CmdError> {
        let Some(sort_by) = &self.request.sort_by else { return Ok(Order::Score) };
        let (name, direction) = (&sort_by.name, sort_by.direction);
        if let Some(field) = schema.field_id(name) {
            Ok(Order::Field { field, direction })
        } else if query.distance_names().iter().any(|distance| distance.as_bytes() == name) {
            Ok(Order::Distance { name: name.clone(), direction })
        } else {
            Err(CmdError::text(format!("Property `{}` not loaded nor in schema", quoted(name))))
        }
    }

    fn load_page(
        &self,
        ctx: &Ctx<'_>,
        entry: &CatalogEntry,
        results: &Results,
    ) -> Result<SearchPage, CmdError> {
        let (request, index) = (&self.request, entry.index());
        let columns = plan_columns(request, entry.schema(), results.distance_names());
        let loader = RowLoader { ctx, entry, results, format: request.options.json_format(ctx.config) };
        // The KNN clause has the first name.
        let knn_position = (!results.distance_names().is_empty()).then_some(0);
        let mut rows = Vec::new();
        for (position, hit) in results.hits().iter().enumerate().skip(request.offset) {
            rows.push(SearchRow {
                key: index.key(hit.id).to_vec(),
                score: hit.score,
                knn_distance: knn_position.and_then(|at| results.distance(at, hit.id)).unwrap_or_default(),
                explanation: request.explains_scores.then(|| results.explain(index, hit.id)),
                payload: index.payload(hit.id).filter(|_| request.with_payloads).map(<[u8]>::to_vec),
                sort_key: results.sort_key(position).cloned(),
                fields: loader.load_fields(hit, &columns)?,
            });
        }
        if request.markup.is_active() {
            self.apply_markup(ctx, entry, &mut rows)?;
        }
        Ok(SearchPage { total: results.total(), rows, is_partial: false })
    }

    fn apply_markup(
        &self,
        ctx: &Ctx<'_>,
        entry: &CatalogEntry,
        rows: &mut [SearchRow],
    ) -> Result<(), CmdError> {
        let (request, index) = (&self.request, entry.index());
        request.markup.validate(index.schema()).map_err(engine_error)?;
        let query = request.options.parse_query(&request.query, index, ctx.config)?;
        let language = request.options.language.unwrap_or(index.schema().language);
        let language = (!request.options.verbatim).then_some(language);
        let allowance = Allowance { work: ctx.budget.steps_left(), bytes: ctx.budget.bytes_left() };
        let mut highlighter = Highlighter::new(&request.markup, index, &query, language, allowance);
        for field in rows.iter_mut().flat_map(|row| &mut row.fields) {
            if let Some(text) = &mut field.value {
                highlighter.apply(&field.name, text).map_err(engine_error)?;
            }
        }
        Ok(ctx.budget.charge(allowance.work - highlighter.allowance().work)?)
    }
}

/// The source of some fields in each row.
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
            fields.sort_by_key(|field| (!distances.contains(&field.name), Some(&field.name) != sort_name));
            fields.iter().filter_map(|field| resolve(&field.source, &field.name)).collect()
        }
    }
}

/// Reads the fields of the documents on a page.
struct RowLoader<'a> {
    ctx: &'a Ctx<'a>,
    entry: &'a CatalogEntry,
    results: &'a Results,
    format: JsonFormat,
}

impl RowLoader<'_> {
    fn load_fields(&self, hit: &Hit, columns: &[Column<'_>]) -> Result<Vec<ReturnedField>, CmdError> {
        let (mut fields, budget) = (Vec::new(), self.ctx.budget);
        if columns.is_empty() {
            return Ok(fields);
        }
        let key = self.entry.index().key(hit.id);
        let document = self.entry.document(self.ctx.ks, key).map(|it| it.with_budget(budget));
        for column in columns {
            let loaded = fields.len();
            let field =
                |name: &[u8], value: Vec<u8>| ReturnedField { name: name.to_vec(), value: Some(value) };
            match *column {
                Column::Distance { position, name } => {
                    let distance = self.results.distance(position, hit.id);
                    fields.extend(distance.map(|distance| field(name, format_number(distance).into_bytes())));
                }
                Column::Key { name } => fields.push(field(name, key.to_vec())),
                Column::Value { identifier, name } => {
                    fields.extend(
                        document.and_then(|document| document.load_as(identifier, name, self.format)),
                    );
                }
                Column::Remaining => document.iter().for_each(|it| self.load_remaining(it, &mut fields)),
            }
            let size = |field: &ReturnedField| field.name.len() + field.value.as_ref().map_or(0, Vec::len);
            budget.charge(FIELD_STEPS + fields[loaded..].iter().map(size).sum::<usize>() / BYTES_PER_STEP)?;
            budget.status()?;
        }
        Ok(fields)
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
