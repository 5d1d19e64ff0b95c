//! FT.AGGREGATE and FT.CURSOR.

use super::options::QueryOptions;
use super::pipeline::{
    Completeness, LocalQuery, Page, PipelineRequest, new_aggregation, write_aggregate_row,
};
use super::{
    OldError, READ_ACL, READS, READS_INDEX, allow_partial_result, find_index, index_entry, start_query,
};
use aikv_db::command::args;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::error::SYNTAX;
use aikv_db::command::spec::{Flags, SPEC, Spec};
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome};
use aikv_db::search::IndexId;
use aikv_db::search::aggregation::PipelineInput;
use aikv_db::search::cursors::{Cursor, CursorId};
use aikv_search::aggregate::{Layout, Plan, Property, SCORE_PROPERTY, Source, Steps};
use aikv_search::args::{ArgError, Arguments, parse_count, quoted};
use aikv_search::exec::{Order, Request};
use aikv_search::query::Query;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "ft.aggregate",
            acl: READ_ACL,
            arity: -3,
            summary: "Groups, sorts and transforms the documents that match a query.",
            complexity: "O(N) where N is the number of matches, or O(N log M) to sort them and keep M.",
            usage: "index query [VERBATIM] [ADDSCORES] [SCORER scorer] [LOAD count field [field ...]] \
                [APPLY expression AS name] [FILTER expression] [GROUPBY count property [property ...] \
                [REDUCE function count arg [arg ...] [AS name]]] [SORTBY count property [property ...] \
                [MAX count]] [LIMIT offset count] [WITHCURSOR [COUNT count] [MAXIDLE milliseconds]] \
                [TIMEOUT milliseconds] [PARAMS count name value [name value ...]] [DIALECT dialect]",
            cluster_scope: ClusterScope::Shards(&super::distributed_pipeline::AGGREGATE),
            ..READS_INDEX
        },
        aggregate,
    ),
    (
        Spec {
            name: "ft.cursor",
            acl: READ_ACL,
            arity: -2,
            flags: Flags::CONTAINER.with(Flags::MODULE),
            group: READS.group,
            summary: "Manages the cursors of aggregations.",
            complexity: "Depends on subcommand.",
            ..SPEC
        },
        aikv_db::command::container,
    ),
    (
        Spec {
            name: "ft.cursor|help",
            acl: READ_ACL,
            arity: 2,
            summary: "Lists the subcommands.",
            complexity: "O(1)",
            ..READS
        },
        cursor_help,
    ),
    (
        Spec {
            name: "ft.cursor|read",
            acl: READ_ACL,
            arity: -4,
            summary: "Returns the next rows of an aggregation.",
            complexity: "O(N) where N is the number of rows that are read.",
            usage: "index cursor [COUNT count]",
            cluster_scope: ClusterScope::Node,
            ..READS_INDEX
        },
        read_cursor,
    ),
    (
        Spec {
            name: "ft.cursor|del",
            acl: READ_ACL,
            arity: 4,
            summary: "Closes the cursor of an aggregation.",
            complexity: "O(N) where N is the number of rows that the cursor holds.",
            usage: "index cursor",
            cluster_scope: ClusterScope::Node,
            ..READS_INDEX
        },
        delete_cursor,
    ),
    (
        Spec {
            name: "ft.cursor|gc",
            acl: READ_ACL,
            arity: -3,
            summary: "Closes the cursors that have been idle for too long, and returns their number.",
            complexity: "O(N) where N is the number of cursors.",
            usage: "index [cursor]",
            ..READS
        },
        collect_cursors,
    ),
];

/// A parsed FT.AGGREGATE command.
pub(super) struct AggregateCall {
    pub(crate) id: IndexId,
    pub(crate) query: Query,
    pub(crate) request: PipelineRequest,
    pub(crate) plan: Plan,
}

impl AggregateCall {
    pub(super) fn parse(ctx: &mut Ctx<'_>) -> Result<AggregateCall, CmdError> {
        let id = find_index(ctx, ctx.args.get(1), OldError::Query)?;
        let args: Vec<_> = ctx.args.skip(2).iter().collect();
        let mut rest = Arguments::new(&args);
        let text = rest.take().ok_or(SYNTAX)?;
        let options = QueryOptions::for_query(text);
        let mut request = PipelineRequest::parse(rest, ctx.config, options, Steps::default(), parse_layout)?;
        let query = request.options.parse_query(text, index_entry(ctx, id)?.index(), ctx.config)?;
        let returned = |name, source| Property { name, source, is_returned: true };
        let distances = query.distance_names().into_iter().enumerate();
        let mut properties: Vec<_> =
            distances.map(|(at, name)| returned(name, Source::Yielded(at))).collect();
        properties.extend(request.adds_scores.then(|| returned(SCORE_PROPERTY.to_owned(), Source::Score)));
        let plan = request.plan(ctx, id, &properties)?;
        Ok(AggregateCall { id, query, request, plan })
    }

    pub(super) fn engine_request(&self, ctx: &Ctx<'_>) -> Request {
        Request {
            order: Order::Unordered,
            limit: usize::MAX,
            with_scores: self.request.adds_scores || self.plan.layout().contains(Layout::SCORES),
            in_fields: ctx.search.get(self.id).and_then(|it| self.request.options.in_fields(it.schema())),
            ..self.request.options.engine_request(self.query.clone(), ctx)
        }
    }

    /// Returns the task that runs the pipeline. The pipeline reads `input`. If `input` is `None`, the task
    /// runs the query on the local index and passes the matches to the pipeline.
    pub(super) fn start(self, ctx: &mut Ctx<'_>, input: Option<PipelineInput>) -> CmdResult {
        let format = self.request.options.json_format(ctx.config);
        let query = input.is_none().then(|| LocalQuery::new(self.id, self.engine_request(ctx), format));
        let mut aggregation = new_aggregation(ctx, self.id, self.plan, &self.request)?;
        if let Some(input) = input {
            aggregation.set_input(input);
        }
        self.request.record(ctx, self.id);
        let page = Some(Page::first(ctx, aggregation, self.request.cursor));
        let timeout_ms = self.request.timeout_ms(ctx.config);
        start_query(ctx, self.id, PageTask { query, page, timeout_ms })
    }
}

fn parse_layout(args: &mut Arguments<'_>, steps: &mut Steps) -> Result<bool, ArgError> {
    if let Some(option) = args.take_one_of(&["RETURN", "HIGHLIGHT", "SUMMARIZE"]) {
        return Err(ArgError::Invalid(format!("{option} is not supported on FT.AGGREGATE")));
    }
    let options = [
        ("WITHSCORES", Layout::SCORES),
        ("WITHSORTKEYS", Layout::SORT_KEYS),
        ("NOCONTENT", Layout::NO_CONTENT),
    ];
    let found = options.into_iter().find(|(keyword, _)| args.take_keyword(keyword));
    Ok(found.inspect(|(_, layout)| steps.add_layout(*layout)).is_some())
}

pub(super) fn aggregate(ctx: &mut Ctx<'_>) -> CmdResult {
    AggregateCall::parse(ctx)?.start(ctx, None)
}

/// Produces one reply of FT.AGGREGATE or FT.CURSOR READ.
struct PageTask {
    /// `None` once the pipeline has its input.
    query: Option<LocalQuery>,
    /// `None` once the reply is written.
    page: Option<Page>,
    timeout_ms: Option<u64>,
}

impl PageTask {
    /// Passes the hits of the query to the pipeline, and does one step of the pipeline.
    fn fill(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        let Some(page) = &mut self.page else { return Ok(Progress::Done) };
        if let Some(hits) = self.query.take().and_then(LocalQuery::into_hits) {
            page.aggregation.set_input(PipelineInput::Hits(Box::new(hits)));
        }
        page.fill(ctx, write_aggregate_row)
    }

    fn reply(&mut self, ctx: &mut Ctx<'_>, completeness: Completeness) -> Result<(), CmdError> {
        self.page.take().map_or(Ok(()), |page| page.reply(ctx, completeness))
    }
}

impl Task for PageTask {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if let Some(query) = &mut self.query
            && query.step(ctx)? == Progress::Pending
        {
            return Ok(Progress::Pending);
        }
        if self.fill(ctx)? == Progress::Pending {
            return Ok(Progress::Pending);
        }
        self.reply(ctx, Completeness::Complete).map(|()| Progress::Done)
    }

    fn timeout_ms(&self) -> Option<u64> {
        self.timeout_ms
    }

    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        allow_partial_result(ctx)?;
        if let Some(query) = &mut self.query {
            query.stop();
        }
        // Run one more step, and then reply with the rows found so far, even if the page is incomplete.
        self.fill(ctx).and_then(|_| self.reply(ctx, Completeness::TimedOut)).map(|()| Progress::Done)
    }
}

fn cursor_id(ctx: &Ctx<'_>) -> Result<CursorId, CmdError> {
    args::int(ctx.args.get(3)).map(CursorId).map_err(|_| CmdError::new("Bad cursor ID"))
}

fn take_cursor(ctx: &mut Ctx<'_>, id: CursorId) -> Result<Option<Cursor>, CmdError> {
    match find_index(ctx, ctx.args.get(2), OldError::AboutQuery) {
        Ok(index) => Ok(ctx.search.cursors.take(id, index, ctx.ks.now_ms())),
        Err(error) if ctx.config.is_announced_at_least(8, 0) => Err(error),
        // Earlier versions report the missing cursor instead.
        Err(_) => Ok(None),
    }
}

fn read_cursor(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = cursor_id(ctx)?;
    let args: Vec<_> = ctx.args.skip(4).iter().collect();
    let mut options = Arguments::new(&args);
    let mut page_rows = None;
    // Ignore MAXIDLE, which redis-py can send.
    while let Some(option) = options.take() {
        let value = options.take().ok_or(SYNTAX)?;
        if args::is_keyword(option, "COUNT") {
            let rows = parse_count(value, 0)
                .map_err(|_| CmdError::text(format!("Bad value for COUNT: `{}`", quoted(value))))?;
            page_rows = Some(rows).filter(|rows| *rows > 0);
        } else if !args::is_keyword(option, "MAXIDLE") {
            return Err(CmdError::text(format!("Unknown argument `{}`", quoted(option))));
        }
    }
    let mut cursor =
        take_cursor(ctx, id)?.ok_or_else(|| CmdError::text(format!("Cursor not found, id: {}", id.0)))?;
    cursor.options.page_rows = page_rows.unwrap_or(cursor.options.page_rows);
    let timeout_ms = cursor.options.timeout_ms;
    continue_with(PageTask { query: None, page: Some(Page::next(ctx, id, cursor)), timeout_ms })
}

fn delete_cursor(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = cursor_id(ctx)?;
    take_cursor(ctx, id)?.ok_or(CmdError::new("Cursor does not exist"))?;
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn cursor_help(ctx: &mut Ctx<'_>) -> CmdResult {
    let lines = [
        "READ <index> <cursor> [COUNT <count>]",
        "    Return the next rows of an aggregation.",
        "DEL <index> <cursor>",
        "    Close a cursor.",
        "GC <index>",
        "    Close the cursors that have been idle for too long.",
    ];
    aikv_db::command::help(ctx.reply, "FT.CURSOR", &lines);
    Ok(Outcome::Done)
}

fn collect_cursors(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.reply.len_int(ctx.search.cursors.expire(ctx.ks.now_ms()));
    Ok(Outcome::Done)
}
