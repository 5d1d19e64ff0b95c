//! FT.HYBRID, which runs a text query and a vector query and fuses their rankings. The syntax and the replies
//! follow Redis 8.8.

use super::options::{QueryOptions, engine_error};
use super::pipeline::{
    LocalQuery, Page, PipelineRequest, allocate_cursor_id, new_aggregation, store_cursor, write_cells,
};
use super::{
    OldError, READ_ACL, READS_INDEX, TIMEOUT_WARNING, allow_partial_result, find_index, index_entry,
    start_query,
};
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::spec::Spec;
use aikv_db::command::task::{Progress, Task};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn};
use aikv_db::search::cursors::{Cursor, CursorOptions};
use aikv_db::search::{IndexId, Readiness};
use aikv_search::aggregate::{Hybrid, Plan, Ranking, Row, Steps};
use aikv_search::args::Arguments;
use aikv_search::exec::{Direction, Order, Request, Scorer};
use aikv_search::schema::{DistanceMetric, FieldKind};
use aikv_sys::clock;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.hybrid",
        acl: READ_ACL,
        arity: -7,
        summary: "Combines the results of a text query and a vector query.",
        complexity: "The sum of the complexities of both queries.",
        usage: "index SEARCH query [SCORER scorer] [YIELD_SCORE_AS name] VSIM field vector \
            [KNN count K k [EF_RUNTIME ef] | RANGE count RADIUS radius [EPSILON epsilon]] [FILTER query] \
            [YIELD_SCORE_AS name] [COMBINE <RRF | LINEAR> count [CONSTANT constant] [ALPHA alpha] \
            [BETA beta] [WINDOW window] [YIELD_SCORE_AS name]] [LOAD count field [field ...]] \
            [APPLY expression AS name] [FILTER expression] [GROUPBY count property [property ...] \
            [REDUCE function count arg [arg ...] [AS name]]] [SORTBY count property [property ...]] \
            [LIMIT offset count] [PARAMS count name value [name value ...]] [TIMEOUT milliseconds]",
        cluster_scope: ClusterScope::Shards(&super::distributed_pipeline::HYBRID),
        ..READS_INDEX
    },
    hybrid,
)];

/// The work of sorting, fusing and freeing one candidate. A candidate is a hit of the text query or the
/// vector query.
const FUSION_STEPS: usize = 50;

pub(super) fn hybrid(ctx: &mut Ctx<'_>) -> CmdResult {
    let call = HybridCall::parse(ctx)?;
    let queries = call.local_queries(ctx)?;
    call.start(ctx, Candidates::new(queries, Vec::new()))
}

/// A parsed FT.HYBRID command.
pub(super) struct HybridCall {
    pub(super) id: IndexId,
    clauses: Hybrid,
    pub(super) request: PipelineRequest,
    plan: Plan,
    metric: DistanceMetric,
}

impl HybridCall {
    pub(super) fn parse(ctx: &mut Ctx<'_>) -> Result<HybridCall, CmdError> {
        let id = find_index(ctx, ctx.args.get(1), OldError::Query)?;
        let args: Vec<&[u8]> = ctx.args.skip(2).iter().collect();
        let mut rest = Arguments::new(&args);
        let mut clauses = Hybrid::parse(&mut rest).map_err(engine_error)?;
        let options = QueryOptions::default();
        let mut request =
            PipelineRequest::parse(rest, ctx.config, options, Steps::for_hybrid(), |args, _| {
                clauses.parse_option(args)
            })?;
        // Use at least dialect 2, because dialect 1 does not support query parameters. The scorer defaults to
        // BM25STD, as in Redis 8, which introduced this command.
        request.options.dialect = Some(request.options.dialect_number(ctx.config).max(2));
        let configured = Scorer::parse(ctx.config.search_default_scorer.as_bytes());
        request.options.scorer =
            clauses.scorer().or(request.options.scorer).or(configured).or(Some(Scorer::Bm25Std));
        if request.cursor.is_none() {
            clauses.limit_by_default(&mut request.steps)?;
        }
        let plan = request.plan(ctx, id, &clauses.properties(&request.steps))?;
        let (schema, name) = (index_entry(ctx, id)?.schema(), clauses.vector_field());
        let metric = match schema.field_id(name.as_bytes()).map(|field| &schema.field(field).kind) {
            Some(FieldKind::Vector(options)) => options.metric,
            Some(_) => return Err(CmdError::text(format!("SEARCH_SYNTAX Expected a VECTOR field `{name}`"))),
            None => return Err(CmdError::text(format!("SEARCH_SYNTAX Unknown field `{name}`"))),
        };
        Ok(HybridCall { id, clauses, request, plan, metric })
    }

    pub(super) fn local_queries(&self, ctx: &Ctx<'_>) -> Result<Vec<RankingQuery>, CmdError> {
        let (options, index) = (&self.request.options, index_entry(ctx, self.id)?.index());
        let mut queries = Vec::new();
        for ranking in Ranking::ALL {
            let query =
                options.with_parse_options(index, ctx.config, |it| self.clauses.query(ranking, it))?;
            let order = match query.distance_names().into_iter().next() {
                Some(name) => Order::Distance { name: name.into_bytes(), direction: Direction::Ascending },
                None => Order::Score,
            };
            let request = Request {
                in_fields: options.in_fields(index.schema()),
                order,
                limit: self.clauses.limit(ranking),
                ..options.engine_request(query, ctx)
            };
            let query = LocalQuery::new(self.id, request, options.json_format(ctx.config));
            queries.push(RankingQuery { ranking, query });
        }
        Ok(queries)
    }

    /// Returns the task that runs any pending queries in `candidates`, fuses the two rankings and writes the
    /// reply.
    pub(super) fn start(self, ctx: &mut Ctx<'_>, candidates: Candidates) -> CmdResult {
        let timeout_ms = self.request.timeout_ms(ctx.config);
        start_query(
            ctx,
            self.id,
            HybridTask { call: self, candidates, page: None, timeout_ms, start_us: clock::boot_time_us() },
        )
    }
}

pub(super) struct RankingQuery {
    ranking: Ranking,
    query: LocalQuery,
}

/// Collects the hits of both rankings.
pub(super) struct Candidates {
    /// The queries that are not complete, in the order in which they run.
    pending: Vec<RankingQuery>,
    rows: Vec<Row>,
}

impl Candidates {
    pub(super) fn new(pending: Vec<RankingQuery>, rows: Vec<Row>) -> Candidates {
        Candidates { pending, rows }
    }

    pub(super) fn step(&mut self, ctx: &mut Ctx<'_>, call: &HybridCall) -> Result<Progress, CmdError> {
        // Both queries start in the same step, so that they see the same moment.
        for RankingQuery { query, .. } in &mut self.pending {
            if query.start(ctx)? == Readiness::Building {
                return Ok(Progress::Pending);
            }
        }
        if let Some(current) = self.pending.first_mut()
            && current.query.step(ctx)? == Progress::Done
        {
            self.read(ctx, call)?;
        }
        Ok(if self.pending.is_empty() { Progress::Done } else { Progress::Pending })
    }

    /// Does one step of reading the hits of the current query.
    fn read(&mut self, ctx: &Ctx<'_>, call: &HybridCall) -> Result<(), CmdError> {
        let Some(RankingQuery { ranking, query }) = self.pending.first_mut() else { return Ok(()) };
        let progress = query.read_rows(ctx, &call.plan, |hit| {
            let score = hit.distance.map_or(hit.score, |distance| Hybrid::similarity(call.metric, distance));
            self.rows.push(Hybrid::candidate(hit.row, *ranking, hit.key, score));
        })?;
        if progress == Progress::Done {
            self.pending.remove(0);
        }
        Ok(())
    }

    pub(super) fn take_rows(&mut self) -> Vec<Row> {
        std::mem::take(&mut self.rows)
    }
}

struct HybridTask {
    call: HybridCall,
    candidates: Candidates,
    /// `None` until the rankings are fused.
    page: Option<Page>,
    timeout_ms: Option<u64>,
    start_us: u64,
}

impl HybridTask {
    /// Does one step of the pipeline. `warnings` is non-empty only after a timeout. In that case, the reply
    /// is written even if the pipeline has not finished.
    fn finish(&mut self, ctx: &mut Ctx<'_>, warnings: &[String]) -> Result<Progress, CmdError> {
        let HybridCall { id, clauses, request, plan, .. } = &self.call;
        if self.page.is_none() {
            request.record(ctx, *id);
        }
        // The fusion cannot be interrupted, so charge for it in advance. The fusion empties `candidates`, so
        // later calls charge nothing here.
        ctx.budget.charge(self.candidates.rows.len() * FUSION_STEPS)?;
        if let Some(options) = request.cursor {
            return self.reply_with_cursors(ctx, options, warnings).map(|()| Progress::Done);
        }
        let page = match &mut self.page {
            Some(page) => page,
            empty => {
                let mut aggregation = new_aggregation(ctx, *id, plan.clone(), request)?;
                aggregation.set_input(clauses.fuse(self.candidates.take_rows(), plan).into());
                empty.insert(Page::first(ctx, aggregation, None))
            }
        };
        if page.fill(ctx, write_cells)? == Progress::Pending && warnings.is_empty() {
            return Ok(Progress::Pending);
        }
        ctx.reply.map(4);
        ctx.reply.simple("total_results");
        ctx.reply.len_int(page.aggregation.total());
        ctx.reply.simple("results");
        ctx.reply.array(page.rows.len());
        page.rows.write(ctx.reply);
        write_warnings(ctx, warnings);
        ctx.reply.simple("execution_time");
        ctx.reply.double(clock::boot_time_us().saturating_sub(self.start_us).max(1) as f64 / 1000.0);
        Ok(Progress::Done)
    }

    /// With WITHCURSOR, the rankings are not fused. Each ranking gets its own cursor.
    fn reply_with_cursors(
        &mut self,
        ctx: &mut Ctx<'_>,
        options: CursorOptions,
        warnings: &[String],
    ) -> Result<(), CmdError> {
        let HybridCall { id, clauses, request, plan, .. } = &self.call;
        let mut cursors = Vec::new();
        let bytes_per_cursor = ctx.budget.command_bytes() / Ranking::ALL.len();
        for rows in clauses.separate(self.candidates.take_rows(), plan) {
            let mut aggregation = new_aggregation(ctx, *id, plan.clone(), request)?;
            aggregation.set_input(rows.into());
            ctx.search.cursors.reserve(&mut aggregation, bytes_per_cursor, ctx.budget)?;
            cursors
                .push((allocate_cursor_id(ctx, *id, Ranking::ALL.len())?, Cursor { aggregation, options }));
        }
        ctx.reply.map(cursors.len() + 1);
        for ((id, cursor), ranking) in cursors.into_iter().zip(Ranking::ALL) {
            ctx.reply.simple(ranking.name());
            ctx.reply.int(id.0);
            store_cursor(ctx, id, cursor);
        }
        write_warnings(ctx, warnings);
        Ok(())
    }
}

impl Task for HybridTask {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        match self.candidates.step(ctx, &self.call)? {
            Progress::Pending => Ok(Progress::Pending),
            Progress::Done => self.finish(ctx, &[]),
        }
    }

    fn timeout_ms(&self) -> Option<u64> {
        self.timeout_ms
    }

    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        allow_partial_result(ctx)?;
        let pending = self.candidates.pending.iter();
        let mut warnings: Vec<_> =
            pending.map(|it| format!("{TIMEOUT_WARNING} ({})", it.ranking.name())).collect();
        match self.candidates.pending.first_mut() {
            Some(current) => current.query.stop(),
            None => warnings.push(TIMEOUT_WARNING.to_owned()),
        }
        self.candidates.read(ctx, &self.call)?;
        self.finish(ctx, &warnings)
    }
}

fn write_warnings(ctx: &mut Ctx<'_>, warnings: &[String]) {
    ctx.reply.simple("warnings");
    ctx.reply.array(warnings.len());
    for warning in warnings {
        ctx.reply.simple(warning);
    }
}
