//! The commands of the query engine (FT.*). Replies and errors follow Redis 8.8.
//!
//! A query has three parts: a request is parsed, a `Task` runs it on the local index and
//! produces plain data, and a reply is written from that data. If the index is still scanning the existing
//! keys, the query waits, so that it does not miss the keys that the scan has yet to reach. A query that
//! cannot wait long enough fails.

pub(crate) mod aggregate;
mod deletion;
mod distributed;
mod distributed_pipeline;
pub(crate) mod explain;
pub(crate) mod extras;
pub(crate) mod hybrid;
pub(crate) mod info;
pub(crate) mod manage;
mod merge;
pub(crate) mod options;
mod pipeline;
pub(crate) mod query;
pub(crate) mod reply;
pub(crate) mod request;
mod rows;

use aikv_config::{Config, OnTimeout};
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec};
use aikv_db::command::task::{Progress, TIMED_OUT, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx};
use aikv_db::keyspace::snapshot::KeyView;
use aikv_db::search::{CatalogEntry, Goal, IndexId, Readiness, SearchError};
use aikv_search::args::quoted;

/// Spec defaults for all search commands.
pub const SEARCH: Spec = Spec { flags: Flags::MODULE, acl: Acl::SEARCH, group: "search", ..SPEC };
/// The categories of the commands that Redis also puts in `@read` or `@write`. Most are only in `@search`.
pub(crate) const READ_ACL: Acl = Acl::SEARCH.with(Acl::READ);
pub(crate) const WRITE_ACL: Acl = Acl::SEARCH.with(Acl::WRITE);
pub(crate) const READS: Spec = Spec { flags: SEARCH.flags.with(Flags::READONLY), ..SEARCH };
/// Spec defaults for commands that change definitions, such as index schemas and aliases.
pub(crate) const WRITES: Spec = Spec {
    flags: SEARCH.flags.with(Flags::WRITE),
    cluster_scope: ClusterScope::Definitions { prepare: |_| None },
    ..SEARCH
};
/// Spec defaults for commands whose first argument is an index or an alias. By default, a sharded cluster
/// rejects such a command, which could otherwise return the result of only one shard by mistake. A command
/// that supports sharding overrides `cluster_scope`.
pub(crate) const READS_INDEX: Spec = Spec {
    flags: READS.flags.with(Flags::NAMES_INDEX).with(Flags::YIELDS),
    cluster_scope: ClusterScope::Unsupported,
    ..SEARCH
};
pub(crate) const WRITES_INDEX: Spec = Spec { flags: WRITES.flags.with(Flags::NAMES_INDEX), ..WRITES };

/// The RESP3 warning of a partial result.
pub(crate) const TIMEOUT_WARNING: &str = "Timeout limit was reached";
/// The error for an index that a command has found before.
pub(crate) const UNKNOWN_INDEX: CmdError = CmdError::new("SEARCH_INDEX_NOT_FOUND Index not found");
const INDEX_DROPPED: CmdError =
    CmdError::new("SEARCH_INDEX_DROPPED_BG The index was dropped while the query was running");

/// The error for a missing index in Redis before 8.8, which depended on the command. Programs compare the
/// text to decide whether to create their index.
#[derive(Clone, Copy)]
pub(crate) enum OldError {
    /// FT.SEARCH, FT.AGGREGATE and FT.HYBRID.
    Query,
    /// FT.EXPLAIN, FT.PROFILE and FT.CURSOR.
    AboutQuery,
    /// FT.INFO, FT.ALTER and the commands for synonyms.
    Definition,
    /// FT.GET and FT.DEL.
    Document,
    /// FT.DROPINDEX and the remaining commands.
    Other,
}

impl OldError {
    /// Returns the error of the announced version.
    fn for_version(self, config: &Config, name: &[u8]) -> CmdError {
        let name = quoted(name);
        if config.is_announced_at_least(8, 8) {
            return CmdError::text(format!("SEARCH_INDEX_NOT_FOUND Index not found: {name}"));
        }
        match (self, config.is_announced_at_least(8, 0)) {
            (OldError::Query, true) => CmdError::text(format!("No such index {name}")),
            (OldError::Definition, false) => CmdError::new("Unknown index name"),
            (OldError::Document, _) | (OldError::Other, false) => CmdError::new("Unknown Index name"),
            _ => CmdError::text(format!("{name}: no such index")),
        }
    }
}

/// Finds an index of the selected database by its name or an alias, and counts the use.
///
/// # Errors
/// Fails if there is no such index.
pub(crate) fn find_index(ctx: &mut Ctx<'_>, name: &[u8], old_error: OldError) -> Result<IndexId, CmdError> {
    ctx.budget.without_counting_memory(|| ctx.search.sync(ctx.ks));
    let Some(entry) = ctx.search.find(ctx.db, name).and_then(|id| ctx.search.get_mut(id)) else {
        return Err(old_error.for_version(ctx.config, name));
    };
    entry.record_use();
    Ok(entry.id())
}

/// Brings an index up to date. Each step of a query must start with this call, and must return at once if the
/// index is still building.
///
/// # Errors
/// Fails if the index has been dropped, or is incomplete while indexing is paused. In a transaction or
/// script, also fails instead of finishing a long scan.
pub(crate) fn prepare_index(ctx: &mut Ctx<'_>, id: IndexId) -> Result<Readiness, CmdError> {
    let goal = if ctx.is_nested_task { Goal::AnswerAtOnce } else { Goal::Answer };
    build_index(ctx, id, goal)
}

/// Returns the task of a query that can have a time limit.
fn start_query(ctx: &mut Ctx<'_>, id: IndexId, query: impl Task + 'static) -> CmdResult {
    let timeout_ms = query.timeout_ms();
    start_with_timeout(ctx, id, query, timeout_ms)
}

/// Applies `timeout_ms` if the query must wait for its index, even if the task has no limit of its own.
fn start_with_timeout(
    ctx: &mut Ctx<'_>,
    id: IndexId,
    query: impl Task + 'static,
    timeout_ms: Option<u64>,
) -> CmdResult {
    if let Some(timeout_ms) = timeout_ms
        && prepare_index(ctx, id)? == Readiness::Building
    {
        return continue_with(DelayedQuery { query, timeout_ms });
    }
    continue_with(query)
}

/// A query that must first wait for its index. The wait can take all or nearly all of the time limit, so such
/// a query has no partial result, which would look as if nothing matched.
struct DelayedQuery<T> {
    query: T,
    timeout_ms: u64,
}

impl<T: Task> Task for DelayedQuery<T> {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        self.query.step(ctx)
    }

    fn timeout_ms(&self) -> Option<u64> {
        Some(self.timeout_ms)
    }

    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        ctx.search.stats.timeouts += 1;
        Err(SearchError::Building.into())
    }
}

fn build_index(ctx: &mut Ctx<'_>, id: IndexId, goal: Goal) -> Result<Readiness, CmdError> {
    ctx.budget.without_counting_memory(|| ctx.search.prepare(ctx.ks, id, goal))?.ok_or(INDEX_DROPPED)
}

/// # Errors
/// Fails if the index has been dropped.
pub(crate) fn index_entry<'c>(ctx: &'c Ctx<'_>, id: IndexId) -> Result<&'c CatalogEntry, CmdError> {
    ctx.search.get(id).ok_or(INDEX_DROPPED)
}

/// Opens the view through which a query reads keys. The query must start in the same step.
fn open_view(ctx: &mut Ctx<'_>, id: IndexId) -> Result<KeyView, CmdError> {
    Ok(ctx.search.get(id).ok_or(INDEX_DROPPED)?.open_view(ctx.ks, ctx.budget))
}

/// Returns the time limit of a query. `explicit` is the TIMEOUT argument, which overrides the configured
/// default. A value of 0 means no limit and is returned as `None`.
pub(crate) fn timeout_ms(config: &Config, explicit: Option<u64>) -> Option<u64> {
    Some(explicit.unwrap_or(config.search_timeout)).filter(|ms| *ms > 0)
}

/// Records in the statistics that a query has run out of time.
///
/// # Errors
/// Fails if `search-on-timeout` forbids partial results.
pub(crate) fn allow_partial_result(ctx: &mut Ctx<'_>) -> Result<(), CmdError> {
    ctx.search.stats.timeouts += 1;
    match ctx.config.search_on_timeout {
        OnTimeout::Return | OnTimeout::ReturnStrict => Ok(()),
        OnTimeout::Fail => Err(TIMED_OUT),
    }
}
