//! The parts that FT.AGGREGATE, FT.HYBRID and FT.CURSOR share: parsing the options, running a query, and
//! splitting a result into pages.

use super::options::{QueryOptions, ValueFormat, engine_error, query_error};
use super::reply::{format_sort_key, write_json, write_number};
use super::rows::EncodedRows;
use super::{TIMEOUT_WARNING, index_entry, open_view, prepare_index, timeout_ms};
use aikv_config::Config;
use aikv_db::budget::BYTES_PER_STEP;
use aikv_db::budget::Exceeded;
use aikv_db::command::task::Progress;
use aikv_db::command::{CmdError, Ctx};
use aikv_db::keyspace::snapshot::KeyView;
use aikv_db::resp::{Proto, Reply};
use aikv_db::search::aggregation::{Aggregation, Dataset, HitRow, Hits};
use aikv_db::search::cursors::{Cursor, CursorId, CursorOptions};
use aikv_db::search::{IndexId, JsonFormat, Readiness};
use aikv_search::aggregate::{
    AggregateError, Layout, Limits, Output, Plan, Property, Row, Steps, Value, format_number, row_bytes,
};
use aikv_search::args::{ArgError, Arguments, Code};
use aikv_search::exec::{Execution, Request, SortKey};
use aikv_search::schema::KeyType;

/// Upper bound for the size of the task of FT.CURSOR READ, which must not add up over many reads.
const TASK_BYTES_MAX: usize = 8192;

/// The arguments that follow the query.
#[derive(Default)]
pub(super) struct PipelineRequest {
    pub(crate) options: QueryOptions,
    pub(crate) steps: Steps,
    pub(crate) adds_scores: bool,
    pub(crate) cursor: Option<CursorOptions>,
}

impl PipelineRequest {
    /// Parses the remaining arguments. The cursor must have started at the query. `parse_own` consumes one of
    /// the options that only this command has, or returns false.
    pub(super) fn parse(
        mut rest: Arguments<'_>,
        config: &Config,
        options: QueryOptions,
        steps: Steps,
        mut parse_own: impl FnMut(&mut Arguments<'_>, &mut Steps) -> Result<bool, ArgError>,
    ) -> Result<PipelineRequest, CmdError> {
        let mut request = PipelineRequest { options, steps, ..PipelineRequest::default() };
        while !rest.is_done() {
            if rest.take_keyword("ADDSCORES") {
                request.adds_scores = true;
            } else if rest.take_keyword("WITHCURSOR") {
                request.cursor = Some(parse_cursor_options(&mut rest, config)?);
            } else if !parse_own(&mut rest, &mut request.steps)?
                && !request.options.parse_option(&mut rest)?
                && !request.steps.parse_step(&mut rest).map_err(engine_error)?
            {
                return Err(rest.unknown_option().into());
            }
        }
        let timeout_ms = request.timeout_ms(config);
        request.cursor = request.cursor.map(|options| CursorOptions { timeout_ms, ..options });
        Ok(request)
    }

    pub(super) fn timeout_ms(&self, config: &Config) -> Option<u64> {
        timeout_ms(config, self.options.timeout_ms)
    }

    pub(super) fn plan(
        &mut self,
        ctx: &Ctx<'_>,
        id: IndexId,
        properties: &[Property],
    ) -> Result<Plan, CmdError> {
        let schema = index_entry(ctx, id)?.schema();
        self.options.check_format(ctx.reply.proto, schema)?;
        if schema.key_type == KeyType::Json && self.options.json_format(ctx.config) == JsonFormat::AllValues {
            self.steps.add_layout(Layout::JSON_ARRAYS);
        }
        if self.options.format == ValueFormat::Expand {
            self.steps.add_layout(Layout::EXPAND);
        }
        Plan::new(&self.steps, schema, properties).map_err(engine_error)
    }

    /// Counts the query in the statistics.
    pub(super) fn record(&self, ctx: &mut Ctx<'_>, id: IndexId) {
        ctx.search.stats.queries += 1;
        if let Some(entry) = ctx.search.get_mut(id) {
            entry.record_dialect(self.options.dialect_number(ctx.config));
        }
    }
}

fn parse_cursor_options(args: &mut Arguments<'_>, config: &Config) -> Result<CursorOptions, CmdError> {
    let (mut page_rows, mut max_idle_ms) = (config.search_cursor_read_size, config.search_cursor_max_idle);
    loop {
        if args.take_keyword("COUNT") {
            page_rows = args.count("COUNT", 1)?;
        } else if args.take_keyword("MAXIDLE") {
            max_idle_ms = max_idle_ms.min(args.count("MAXIDLE", 1)? as u64);
        } else {
            return Ok(CursorOptions { page_rows, max_idle_ms, timeout_ms: None });
        }
    }
}

pub(super) fn new_aggregation(
    ctx: &Ctx<'_>,
    id: IndexId,
    plan: Plan,
    request: &PipelineRequest,
) -> Result<Aggregation, CmdError> {
    let limits = Limits {
        // As in Redis, a cursor is the way to read more rows than one reply may have.
        max_rows: request.cursor.map_or(ctx.config.search_max_aggregate_results, |_| usize::MAX),
        max_groups: ctx.config.search_max_aggregate_groups,
        max_memory_bytes: ctx.budget.bytes_left(),
        seed: ctx.now_ms().cast_unsigned() ^ ctx.search.stats.queries,
    };
    Aggregation::new(id, plan, &limits).map_err(engine_error)
}

fn dataset<'c>(ctx: &'c Ctx<'_>, id: IndexId) -> Result<Dataset<'c>, CmdError> {
    let entry = index_entry(ctx, id)?;
    Ok(Dataset { entry, ks: ctx.ks, budget: ctx.budget, expiry_cutoff_ms: ctx.expiry_cutoff_ms() })
}

/// A query on the keys that this server holds.
pub(super) struct LocalQuery {
    id: IndexId,
    format: JsonFormat,
    distance_names: Vec<String>,
    /// The request waits here until the index is ready.
    request: Option<Request>,
    execution: Option<(Execution, KeyView)>,
    hits: Option<Hits>,
}

impl LocalQuery {
    pub(super) fn new(id: IndexId, request: Request, format: JsonFormat) -> LocalQuery {
        let distance_names = request.query.distance_names();
        LocalQuery { id, format, distance_names, request: Some(request), execution: None, hits: None }
    }

    /// Fixes the moment that the query sees, as soon as the index is ready.
    pub(super) fn start(&mut self, ctx: &mut Ctx<'_>) -> Result<Readiness, CmdError> {
        if self.request.is_some() && prepare_index(ctx, self.id)? == Readiness::Building {
            return Ok(Readiness::Building);
        }
        if let Some(request) = self.request.take() {
            let request = Request { expiry_cutoff_ms: ctx.expiry_cutoff_ms(), ..request };
            let execution =
                Execution::new(index_entry(ctx, self.id)?.index(), request).map_err(engine_error)?;
            self.execution = Some((execution, open_view(ctx, self.id)?));
        }
        Ok(Readiness::Ready)
    }

    /// Does one step of matching. Returns `Done` when the hits are known.
    pub(super) fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if self.start(ctx)? == Readiness::Building {
            return Ok(Progress::Pending);
        }
        if let Some((execution, view)) = &mut self.execution {
            let entry = index_entry(ctx, self.id)?;
            let progress =
                execution.step(entry.index(), &entry.documents(ctx.ks).at(view)?, &ctx.search.work());
            if progress.map_err(|error| query_error(ctx.budget, error))? == Progress::Pending {
                return Ok(Progress::Pending);
            }
        }
        self.stop();
        Ok(Progress::Done)
    }

    /// Ends the matching and keeps the hits found so far.
    pub(super) fn stop(&mut self) {
        if let Some((execution, view)) = self.execution.take() {
            self.hits = Some(Hits::new(execution.finish(), view, &self.distance_names, self.format));
        }
    }

    /// Returns `None` if the query was stopped before it had started.
    pub(super) fn into_hits(self) -> Option<Hits> {
        self.hits
    }

    /// Does one step of reading the hits. Returns `Done` when all hits have been passed to `visit`.
    pub(super) fn read_rows(
        &mut self,
        ctx: &Ctx<'_>,
        plan: &Plan,
        mut visit: impl FnMut(HitRow<'_>),
    ) -> Result<Progress, CmdError> {
        let Some(hits) = &mut self.hits else { return Ok(Progress::Done) };
        let (dataset, work) = (dataset(ctx, self.id)?, ctx.search.work());
        while hits.remaining() > 0 && !work.is_exhausted() {
            if let Some(hit) =
                hits.read(plan, dataset, &work).map_err(|error| query_error(ctx.budget, error))?
            {
                work.spend(row_bytes(&hit.row) / BYTES_PER_STEP);
                visit(hit);
            }
            ctx.budget.status()?;
        }
        Ok(if hits.remaining() == 0 { Progress::Done } else { Progress::Pending })
    }
}

/// The results of an aggregation for one reply.
pub(super) struct Page {
    pub(crate) aggregation: Aggregation,
    pub(crate) rows: EncodedRows,
    /// The WITHCURSOR options. `None` if there is no cursor, in which case this page holds the entire result.
    cursor: Option<CursorOptions>,
    /// The ID of the cursor that is being read, or `None` for the first page.
    cursor_id: Option<CursorId>,
    is_last: bool,
}

impl Page {
    pub(super) fn first(ctx: &Ctx<'_>, aggregation: Aggregation, cursor: Option<CursorOptions>) -> Page {
        Page { aggregation, rows: EncodedRows::new(ctx), cursor, cursor_id: None, is_last: false }
    }

    pub(super) fn next(ctx: &Ctx<'_>, id: CursorId, cursor: Cursor) -> Page {
        Page { cursor_id: Some(id), ..Page::first(ctx, cursor.aggregation, Some(cursor.options)) }
    }

    /// Does one step of work. Returns `Done` when the page is complete.
    pub(super) fn fill(
        &mut self,
        ctx: &mut Ctx<'_>,
        write: fn(&mut Reply, &Plan, &Row),
    ) -> Result<Progress, CmdError> {
        // Only the later pages of a cursor read the current documents.
        if self.cursor_id.is_some() && prepare_index(ctx, self.aggregation.index())? == Readiness::Building {
            return Ok(Progress::Pending);
        }
        let (dataset, work) = (dataset(ctx, self.aggregation.index())?, ctx.search.work());
        while self.rows.len() < self.cursor.map_or(usize::MAX, |options| options.page_rows) && !self.is_last {
            let output = self.aggregation.poll(dataset, &work);
            ctx.budget.status()?;
            if let Err(AggregateError::Retest(error)) = output {
                return Err(query_error(ctx.budget, *error));
            }
            if matches!(output, Err(AggregateError::OutOfMemory)) {
                ctx.budget.exceed(Exceeded::Memory)?;
            }
            match output.map_err(engine_error)? {
                Output::Row(row) => {
                    self.rows.push(ctx.budget, &work, |reply| write(reply, self.aggregation.plan(), &row))?;
                }
                Output::Pending => return Ok(Progress::Pending),
                Output::Done => self.is_last = true,
            }
        }
        Ok(Progress::Done)
    }

    /// Writes the reply of FT.AGGREGATE or FT.CURSOR READ, and stores the cursor if there are more pages.
    pub(super) fn reply(mut self, ctx: &mut Ctx<'_>, completeness: Completeness) -> Result<(), CmdError> {
        let Some(options) = self.cursor else {
            self.write_rows(ctx.reply, self.aggregation.total(), completeness);
            return Ok(());
        };
        let id = match self.cursor_id {
            _ if self.is_last => None,
            Some(id) => Some(id),
            None => Some(allocate_cursor_id(ctx, self.aggregation.index(), 1)?),
        };
        if id.is_some() {
            // The cursor keeps all that this command has allocated, except for the page and the task.
            let freed_bytes = self.rows.memory_bytes() + self.cursor_id.map_or(0, |_| TASK_BYTES_MAX);
            let kept_bytes = ctx.budget.command_bytes().saturating_sub(freed_bytes);
            ctx.search.cursors.reserve(&mut self.aggregation, kept_bytes, ctx.budget)?;
        }
        ctx.reply.array(2);
        // A sort or a grouping has counted all its rows by the first page.
        let total = if self.cursor_id.is_none() { self.aggregation.total() } else { self.rows.len() };
        self.write_rows(ctx.reply, total, completeness);
        ctx.reply.int(id.map_or(0, |id| id.0));
        if let Some(id) = id {
            store_cursor(ctx, id, Cursor { aggregation: self.aggregation, options });
        }
        Ok(())
    }

    fn write_rows(&self, reply: &mut Reply, total: usize, completeness: Completeness) {
        let layout = self.aggregation.plan().layout();
        if reply.proto != Proto::Resp3 {
            reply.array(1 + self.rows.len() * row_parts(layout).count());
            reply.len_int(total);
            return self.rows.write(reply);
        }
        reply.map(5);
        reply.simple("attributes");
        reply.array(0);
        reply.simple("total_results");
        reply.len_int(total);
        reply.simple("format");
        reply.simple(if layout.contains(Layout::EXPAND) { "EXPAND" } else { "STRING" });
        reply.simple("results");
        reply.array(self.rows.len());
        self.rows.write(reply);
        reply.simple("warning");
        reply.array(usize::from(completeness == Completeness::TimedOut));
        if completeness == Completeness::TimedOut {
            reply.simple(TIMEOUT_WARNING);
        }
    }
}

/// One element of a row of FT.AGGREGATE.
struct RowPart {
    /// The name of the element in RESP3.
    name: &'static str,
    write: fn(&mut Reply, &Plan, &Row),
}

fn row_parts(layout: Layout) -> impl Iterator<Item = RowPart> {
    let score = RowPart { name: "score", write: |reply, plan, row| reply.double(plan.score(row)) };
    let parts = [
        layout.contains(Layout::SCORES).then_some(score),
        layout.contains(Layout::SORT_KEYS).then_some(RowPart { name: "sortkey", write: write_sort_key }),
        (!layout.contains(Layout::NO_CONTENT))
            .then_some(RowPart { name: "extra_attributes", write: write_cells }),
    ];
    parts.into_iter().flatten()
}

/// Writes a row of FT.AGGREGATE or FT.CURSOR READ.
pub(super) fn write_aggregate_row(reply: &mut Reply, plan: &Plan, row: &Row) {
    if reply.proto != Proto::Resp3 {
        for part in row_parts(plan.layout()) {
            (part.write)(reply, plan, row);
        }
        return;
    }
    reply.map(row_parts(plan.layout()).count() + 1);
    for part in row_parts(plan.layout()) {
        reply.simple(part.name);
        (part.write)(reply, plan, row);
    }
    reply.simple("values");
    reply.array(0);
}

fn write_sort_key(reply: &mut Reply, plan: &Plan, row: &Row) {
    match plan.sort_key(row) {
        Some(Value::Number(number)) => reply.bulk(&format_sort_key(&SortKey::Number(*number))),
        Some(Value::String(text)) => reply.bulk(&format_sort_key(&SortKey::String(text.to_vec()))),
        _ => reply.null(),
    }
}

pub(super) fn write_cells(reply: &mut Reply, plan: &Plan, row: &Row) {
    let cells = plan.cells(row);
    reply.map(cells.len());
    for cell in cells {
        reply.bulk(cell.name);
        write_value(reply, cell.value, plan.layout());
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Completeness {
    Complete,
    TimedOut,
}

/// Returns the ID of a new cursor, if the index has room for `needed` more cursors.
pub(super) fn allocate_cursor_id(
    ctx: &mut Ctx<'_>,
    index: IndexId,
    needed: usize,
) -> Result<CursorId, CmdError> {
    if ctx.search.cursors.count_of(index) + needed > ctx.config.search_index_cursor_limit {
        let limit = ctx.config.search_index_cursor_limit;
        return Err(Code::Limit
            .error(format!("INDEX_CURSOR_LIMIT of {limit} has been reached for an index"))
            .into());
    }
    let now_ms = ctx.now_ms();
    Ok(ctx.search.cursors.allocate_id(now_ms))
}

pub(super) fn store_cursor(ctx: &mut Ctx<'_>, id: CursorId, cursor: Cursor) {
    ctx.search.cursors.insert(id, cursor, ctx.ks.now_ms());
}

/// The recursion is limited by the number of steps in a pipeline.
fn write_value(reply: &mut Reply, value: &Value, layout: Layout) {
    match value {
        Value::Null => reply.null(),
        Value::Json(matches) if layout.contains(Layout::EXPAND) => write_json(reply, &matches.text),
        Value::Json(matches) => reply.bulk(&matches.text),
        Value::Number(number) if layout.contains(Layout::EXPAND) => write_number(reply, *number),
        Value::Number(number) => reply.bulk_str(&format_number(*number)),
        Value::String(bytes) => reply.bulk(bytes),
        Value::Array(items) => {
            reply.array(items.len());
            for item in items.iter() {
                write_value(reply, item, layout);
            }
        }
        Value::Map(entries) => {
            reply.map(entries.len());
            for entry in entries.iter() {
                reply.bulk(&entry.name);
                write_value(reply, &entry.value, layout);
            }
        }
    }
}
