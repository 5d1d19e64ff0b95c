//! FT.PROFILE, which runs a query command and reports its duration and the selectivity of each clause.
//!
//! The engine keeps no statistics per clause, because every query would pay for them. Instead, each clause
//! runs again as a query of its own after the command has finished.

use crate::search::options::{QueryOptions, engine_error, query_error};
use crate::search::{
    OldError, READ_ACL, READS_INDEX, TIMEOUT_WARNING, aggregate, allow_partial_result, find_index, hybrid,
    index_entry, prepare_index, query,
};
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::Spec;
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::resp::{OwnedArgs, Proto, Reply};
use aikv_db::search::{IndexId, Readiness};
use aikv_search::args::Arguments;
use aikv_search::exec::{Execution, Order, Request};
use aikv_search::query::{Node, NodeKind, PatternKind, Query};
use aikv_sys::clock::boot_time_us;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.profile",
        acl: READ_ACL,
        arity: -5,
        since: "2.2.0",
        summary: "Runs a query, and also returns its duration and the matches of each clause.",
        complexity: "That of the query, plus that of each clause on its own",
        usage: "index <SEARCH | AGGREGATE | HYBRID> [LIMITED] QUERY query [option [option ...]]",
        ..READS_INDEX
    },
    profile,
)];

fn profile(ctx: &mut Ctx<'_>) -> CmdResult {
    let start_us = boot_time_us();
    let args: Vec<_> = ctx.args.skip(2).iter().collect();
    let mut cursor = Arguments::new(&args);
    let handler: DataFn = match cursor.take().unwrap_or_default().to_ascii_uppercase().as_slice() {
        b"SEARCH" => query::search,
        b"AGGREGATE" => aggregate::aggregate,
        b"HYBRID" => hybrid::hybrid,
        _ => return Err(CmdError::new("No `SEARCH`, `AGGREGATE`, or `HYBRID` provided")),
    };
    // Accept and ignore LIMITED. In Redis, it hides the words that a pattern expands to, but AiKv never lists
    // those words.
    cursor.take_keyword("LIMITED");
    if !cursor.take_keyword("QUERY") || cursor.is_done() {
        return Err(CmdError::new("The QUERY keyword is expected"));
    }
    let rest = ctx.args.skip(ctx.args.len() - cursor.rest().len());
    let options = scan_options(cursor.rest()[0], Arguments::new(&cursor.rest()[1..]))?;
    // The text query of FT.HYBRID follows the keyword SEARCH. Only the clauses of that text query are
    // profiled, not the vector query.
    let is_hybrid = is_keyword(ctx.args.get(2), "HYBRID");
    let keyword = rest.iter().position(|arg| is_hybrid && is_keyword(arg, "SEARCH"));
    let text = rest.try_get(keyword.map_or(0, |at| at + 1)).unwrap_or_default();
    let id = find_index(ctx, ctx.args.get(1), OldError::AboutQuery)?;
    let query = options.parse_query(text, index_entry(ctx, id)?.index(), ctx.config);
    let mut args = OwnedArgs::from_slices(&[ctx.args.get(0), ctx.args.get(1)]);
    args.extend(&rest);
    let Outcome::Continue(command) = ctx.with_args(args.as_args(), handler)? else {
        return Err(CmdError::new("The query cannot be profiled"));
    };
    // Ignore a syntax error in the query here, because the profiled command reports it.
    let clauses = query.map_or(Ok(Vec::new()), |query| Clause::list(query, ctx.budget))?;
    let parsing_us = boot_time_us() - start_us;
    let (result, execution, counted) = (None, None, 0);
    let report = Report { parsing_us, total_us: parsing_us, clauses };
    continue_with(Profile {
        id,
        command: *command,
        options,
        result,
        execution,
        counted,
        report,
        warning: None,
    })
}

/// Extracts the options that determine which documents match. Skips other options, because the profiled
/// command validates them.
fn scan_options(query: &[u8], mut cursor: Arguments<'_>) -> Result<QueryOptions, CmdError> {
    let mut options = QueryOptions::for_query(query);
    while !cursor.is_done() {
        if cursor.take_keyword("WITHCURSOR") {
            return Err(CmdError::new("FT.PROFILE does not support cursor"));
        }
        if options.parse_option(&mut cursor) == Ok(false) {
            cursor.take();
        }
    }
    Ok(options)
}

/// One node of the query, with its measurements.
struct Clause {
    query: Query,
    /// The number of direct children. In `Report::clauses`, their subtrees come right after this clause.
    children: usize,
    time_us: u64,
    matches: u64,
    /// The number of words that the clause has looked up.
    words: usize,
}

impl Clause {
    /// Maximum number of clauses in a profile. This also limits memory, because each clause holds a copy of
    /// its subtree.
    const MAX_CLAUSES: usize = 256;

    fn new(query: Query, children: usize) -> Clause {
        Clause { query, children, time_us: 0, matches: 0, words: 0 }
    }

    /// Returns all clauses of a query, each before its children.
    fn list(query: Query, budget: &Budget) -> Result<Vec<Clause>, Exceeded> {
        let mut clauses = Vec::new();
        let has_filter = query.root.kind != NodeKind::All;
        if query.knn.is_some() {
            clauses.push(Clause::new(query.clone(), has_filter.into()));
        }
        if query.knn.is_none() || has_filter {
            Clause::push(&query.root, &mut clauses, &mut { Clause::MAX_CLAUSES }, budget)?;
        }
        Ok(clauses)
    }

    fn push(
        node: &Node,
        clauses: &mut Vec<Clause>,
        allowance: &mut usize,
        budget: &Budget,
    ) -> Result<(), Exceeded> {
        // Treat a field restriction as a leaf. If its children ran as separate queries, they would lose the
        // restriction and match different documents.
        let is_leaf = matches!(node.kind, NodeKind::InFields { .. }) || node.children().len() > *allowance;
        let children = if is_leaf { &[] } else { node.children() };
        *allowance -= children.len();
        clauses.push(Clause::new(Query { root: node.clone(), knn: None }, children.len()));
        // The clause above holds a copy of its whole subtree, so check that memory is still within the
        // budget.
        budget.reserve(0)?;
        children.iter().try_for_each(|child| Clause::push(child, clauses, allowance, budget))
    }

    /// Returns the name of the corresponding iterator in Redis, and the detail that Redis shows with it.
    fn describe(&self) -> (&'static str, Option<Detail>) {
        let detail = |name, value| Some(Detail { name, value });
        match &self.query.root.kind {
            _ if self.query.knn.is_some() => ("VECTOR", None),
            NodeKind::Empty => ("EMPTY", None),
            NodeKind::All => ("WILDCARD", None),
            NodeKind::Term(word) => ("TEXT", detail("Term", word.clone())),
            NodeKind::Phrase(words) => ("TEXT", detail("Term", words.join(" "))),
            NodeKind::InFields { .. } => ("TEXT", None),
            NodeKind::Pattern(pattern) => {
                let kind = if pattern.kind == PatternKind::Wildcard { "WILDCARD" } else { "PREFIX" };
                ("UNION", detail("Query type", format!("{kind} - {}", pattern.text)))
            }
            NodeKind::Fuzzy { term, .. } => ("UNION", detail("Query type", format!("FUZZY - {term}"))),
            NodeKind::And(_) => ("INTERSECT", None),
            NodeKind::Or(_) => ("UNION", detail("Query type", "UNION".to_owned())),
            NodeKind::Not(_) => ("NOT", None),
            NodeKind::Optional(_) => ("OPTIONAL", None),
            NodeKind::Tags { field, .. } => ("TAG", detail("Field", field.name.clone())),
            NodeKind::Numeric { field, .. } => ("NUMERIC", detail("Field", field.name.clone())),
            NodeKind::Geo { field, .. } => ("GEO", detail("Field", field.name.clone())),
            NodeKind::Shape { field, .. } => ("GEO-SHAPE", detail("Field", field.name.clone())),
            NodeKind::Missing(field) => ("MISSING", detail("Field", field.name.clone())),
            NodeKind::VectorRange(_) => ("VECTOR", None),
        }
    }

    fn is_expansion(&self) -> bool {
        let is_inexact = matches!(self.query.root.kind, NodeKind::Pattern(_) | NodeKind::Fuzzy { .. });
        is_inexact && self.query.knn.is_none()
    }
}

struct Detail {
    name: &'static str,
    value: String,
}

struct Report {
    parsing_us: u64,
    total_us: u64,
    clauses: Vec<Clause>,
}

struct Profile {
    id: IndexId,
    command: Box<dyn Task>,
    options: QueryOptions,
    /// The encoded reply of the command, once it has finished.
    result: Option<Vec<u8>>,
    /// The running query that counts the matches of `report.clauses[counted]`.
    execution: Option<Execution>,
    counted: usize,
    report: Report,
    warning: Option<&'static str>,
}

impl Profile {
    /// Runs `step` on the profiled command. If the command finishes, moves its reply from the output buffer
    /// to `result`.
    fn run_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        step: impl FnOnce(&mut dyn Task, &mut Ctx<'_>) -> Result<Progress, CmdError>,
    ) -> Result<(), CmdError> {
        let (mark, start_us) = (ctx.reply.mark(), boot_time_us());
        let progress = step(&mut *self.command, ctx)?;
        self.report.total_us += boot_time_us() - start_us;
        if ctx.reply.is_full() {
            return Err(Exceeded::Memory.into());
        }
        if progress == Progress::Done {
            self.result = Some(ctx.reply.copy_since(mark));
            ctx.reply.rewind(mark);
        }
        Ok(())
    }

    fn count_clause(&mut self, ctx: &mut Ctx<'_>) -> Result<(), CmdError> {
        if prepare_index(ctx, self.id)? == Readiness::Building {
            return Ok(());
        }
        let (entry, start_us) = (index_entry(ctx, self.id)?, boot_time_us());
        let clause = &mut self.report.clauses[self.counted];
        let mut execution = match self.execution.take() {
            Some(execution) => execution,
            None => {
                let request = self.options.engine_request(clause.query.clone(), ctx);
                let request = Request { order: Order::Unordered, limit: 0, ..request };
                Execution::new(entry.index(), request).map_err(engine_error)?
            }
        };
        let progress = execution.step(entry.index(), &entry.documents(ctx.ks), &ctx.search.work());
        if progress.map_err(|error| query_error(ctx.budget, error))? == Progress::Pending {
            self.execution = Some(execution);
        } else {
            let results = execution.finish();
            (clause.matches, clause.words) = (results.total(), results.matched_terms().len());
            self.counted += 1;
        }
        clause.time_us += boot_time_us() - start_us;
        Ok(())
    }

    fn write_reply(&self, ctx: &mut Ctx<'_>) {
        let (reply, result) = (&mut *ctx.reply, self.result.as_deref().unwrap_or_default());
        let layout = match (ctx.config.is_announced_at_least(8, 0), reply.proto) {
            (false, Proto::Resp2) => Layout::Pairs,
            (false, Proto::Resp3) => Layout::InResult,
            (true, _) => Layout::Shards,
        };
        match (layout, reply.proto) {
            (Layout::InResult, _) => write_with_extra_entry(reply, result, "profile"),
            (_, Proto::Resp2) => {
                reply.array(2);
                reply.raw(result);
            }
            (_, Proto::Resp3) => {
                reply.map(2);
                reply.simple("Results");
                reply.raw(result);
                reply.simple("Profile");
            }
        }
        if layout == Layout::Shards {
            reply.map(2);
            reply.simple("Shards");
            reply.array(1);
        }
        self.report.write(reply, layout, self.warning);
        if layout == Layout::Shards {
            reply.simple("Coordinator");
            reply.map(0);
        }
    }
}

impl Task for Profile {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if self.result.is_none() {
            self.run_command(ctx, |command, ctx| command.step(ctx))?;
        } else if self.counted < self.report.clauses.len() {
            self.count_clause(ctx)?;
        } else {
            self.write_reply(ctx);
            return Ok(Progress::Done);
        }
        Ok(Progress::Pending)
    }

    fn timeout_ms(&self) -> Option<u64> {
        self.command.timeout_ms()
    }

    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if self.result.is_none() {
            self.run_command(ctx, |command, ctx| command.on_timeout(ctx))?;
        } else {
            allow_partial_result(ctx)?;
        }
        self.report.clauses.clear();
        self.warning = Some(TIMEOUT_WARNING);
        Ok(Progress::Pending)
    }
}

/// The shape of the reply, which depends on the protocol and on the announced Redis version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// RESP2 before Redis 8: each entry of the profile is an array.
    Pairs,
    /// RESP3 before Redis 8: the profile is an entry in the map of the result.
    InResult,
    /// Redis 8: the profile has one map per shard.
    Shards,
}

/// Writes an encoded RESP3 map, extended by one entry with the key `name`. The caller must write the value of
/// that entry.
fn write_with_extra_entry(reply: &mut Reply, map: &[u8], name: &str) {
    let header = map.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    let digits = header.iter().filter(|byte| byte.is_ascii_digit());
    reply.map(1 + digits.fold(0, |count, digit| count * 10 + usize::from(digit - b'0')));
    reply.raw(&map[header.len()..]);
    reply.simple(name);
}

fn write_milliseconds(reply: &mut Reply, us: u64) {
    reply.double(us as f64 / 1000.0);
}

impl Report {
    fn write(&self, reply: &mut Reply, layout: Layout, warning: Option<&str>) {
        const ENTRIES: usize = 6;
        if layout == Layout::Pairs {
            reply.array(ENTRIES)
        } else {
            reply.map(ENTRIES)
        }
        let begin_entry = |reply: &mut Reply, name| {
            if layout == Layout::Pairs {
                reply.array(2);
            }
            reply.simple(name);
        };
        // The pipeline creation time is reported as 0, because it is included in the parsing time.
        let times = [
            ("Total profile time", self.total_us),
            ("Parsing time", self.parsing_us),
            ("Pipeline creation time", 0),
        ];
        for (name, us) in times {
            begin_entry(reply, name);
            write_milliseconds(reply, us);
        }
        begin_entry(reply, "Warning");
        reply.simple(warning.unwrap_or("None"));
        begin_entry(reply, "Iterators profile");
        if self.clauses.is_empty() {
            reply.array(0);
        } else if layout == Layout::InResult {
            reply.array(1);
        }
        write_clause(reply, layout, &mut self.clauses.iter());
        begin_entry(reply, "Result processors profile");
        reply.array(0);
    }
}

/// Writes the next clause, if there is one, and its descendants.
fn write_clause(reply: &mut Reply, layout: Layout, clauses: &mut std::slice::Iter<'_, Clause>) {
    let Some(clause) = clauses.next() else { return };
    let (kind, detail) = clause.describe();
    let has_children = clause.children > 0 || clause.is_expansion();
    let entries = 3 + usize::from(detail.is_some()) + usize::from(has_children);
    // `Layout::Pairs` appends the children directly to their parent's array.
    match layout {
        Layout::Pairs => reply.array(2 * entries + clause.children.saturating_sub(1)),
        Layout::InResult | Layout::Shards => reply.map(entries),
    }
    reply.simple("Type");
    reply.simple(kind);
    if let Some(Detail { name, value }) = detail {
        reply.simple(name);
        reply.bulk_str(&value);
    }
    reply.simple("Time");
    write_milliseconds(reply, clause.time_us);
    reply.simple("Counter");
    reply.int(clause.matches as i64);
    if has_children {
        reply.simple("Child iterators");
    }
    if clause.is_expansion() {
        reply.simple(&format!("The number of iterators in the union is {}", clause.words));
    } else if has_children && layout != Layout::Pairs {
        reply.array(clause.children);
    }
    for _ in 0..clause.children {
        write_clause(reply, layout, clauses);
    }
}
