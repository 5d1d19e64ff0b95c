//! Commands on entire databases: DBSIZE, SWAPDB, FLUSHDB and FLUSHALL.

use aikv_db::command::args::{self, db_index};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, DbAccess, Flags, SPEC, Spec};
use aikv_db::command::{Ctx, DataFn, Garbage, Outcome, Propagate};
use aikv_db::keyspace::Db;

const FLUSH: Spec = Spec {
    arity: -1,
    flags: Flags::WRITE.with(Flags::LOGS_CALLER).with(Flags::WRITES_ALL_KEYS),
    acl: Acl::KEYSPACE.with(Acl::DANGEROUS),
    group: "server",
    complexity: "O(N) where N is the number of keys. Runs in a background thread, except in MULTI.",
    usage: "[ASYNC | SYNC]",
    tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
    history: &[
        ("4.0.0", "Added the `ASYNC` flushing mode modifier."),
        ("6.2.0", "Added the `SYNC` flushing mode modifier."),
    ],
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "dbsize",
            arity: 1,
            flags: Flags::READONLY.with(Flags::FAST),
            acl: Acl::KEYSPACE,
            group: "server",
            summary: "Counts the keys of the selected database.",
            tips: &["request_policy:all_shards", "response_policy:agg_sum"],
            ..SPEC
        },
        dbsize,
    ),
    (
        Spec {
            name: "swapdb",
            arity: 3,
            // As with MOVE, the keys could reach a database in which the user may read them.
            flags: FLUSH.flags.with(Flags::FAST).with(Flags::READS_ALL_KEYS),
            acl: Acl::KEYSPACE.with(Acl::DANGEROUS),
            group: "server",
            since: "4.0.0",
            summary: "Swaps the contents of two databases.",
            complexity: "O(N) where N is the number of clients watching or blocked on their keys.",
            usage: "index1 index2",
            databases: DbAccess::Pair,
            ..SPEC
        },
        swapdb,
    ),
    (Spec { name: "flushdb", summary: "Deletes all keys in the current database.", ..FLUSH }, flushdb),
    (
        Spec {
            name: "flushall",
            databases: DbAccess::All,
            summary: "Deletes all keys in all databases.",
            ..FLUSH
        },
        flushall,
    ),
];

const FIRST_INDEX: CmdError = CmdError::new("ERR invalid first DB index");
const SECOND_INDEX: CmdError = CmdError::new("ERR invalid second DB index");

fn dbsize(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.reply.len_int(ctx.ks.visible_len(ctx.db));
    Ok(Outcome::Done)
}

fn swapdb(ctx: &mut Ctx<'_>) -> CmdResult {
    // As in Redis, check that both arguments are integers before checking either range.
    args::int32(ctx.args.get(1)).map_err(|_| FIRST_INDEX)?;
    args::int32(ctx.args.get(2)).map_err(|_| SECOND_INDEX)?;
    let a = db_index(ctx.args.get(1), ctx.ks.databases())?;
    let b = db_index(ctx.args.get(2), ctx.ks.databases())?;
    if a != b {
        // Update the search indexes before the swap. The change log may have entries that are not indexed
        // yet. Those entries contain database numbers, which would be wrong after the swap.
        ctx.search.sync(ctx.ks);
        ctx.ks.swap(a, b);
    }
    ctx.ks.record_keyless_writes(1);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn flushdb(ctx: &mut Ctx<'_>) -> CmdResult {
    flush(ctx, Some(ctx.db))
}

fn flushall(ctx: &mut Ctx<'_>) -> CmdResult {
    flush(ctx, None)
}

/// Whether a flush replies before or after the memory is freed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlushMode {
    /// Reply after the memory is freed.
    Sync,
    /// Reply immediately.
    Async,
}

fn flush(ctx: &mut Ctx<'_>, db: Option<usize>) -> CmdResult {
    let mode = match ctx.args.try_get(1) {
        None if ctx.config.lazyfree_lazy_user_flush => FlushMode::Async,
        None => FlushMode::Sync,
        Some(arg) if ctx.args.len() == 2 && args::is_keyword(arg, "sync") => FlushMode::Sync,
        Some(arg) if ctx.args.len() == 2 && args::is_keyword(arg, "async") => FlushMode::Async,
        Some(_) => return Err(error::SYNTAX),
    };
    let range = db.map_or(0..ctx.ks.databases(), |db| db..db + 1);
    ctx.ks.record_keyless_writes(range.map(|db| ctx.ks.db(db).len()).sum());
    let flushed = ctx.ks.flush(db);
    // FLUSHALL also clears the spell-check dictionaries, except in a sharded cluster, where the dictionaries
    // are stored in the topology.
    if db.is_none() && !ctx.config.uses_slots() {
        ctx.search.dictionaries = Default::default();
    }
    let key_count = flushed.iter().map(Db::len).sum();
    ctx.propagate = Propagate::Always;
    if mode == FlushMode::Sync && key_count > 0 {
        return Ok(Outcome::FreeThenReply(Box::new(Garbage {
            value: Box::new(flushed),
            free_effort: key_count,
        })));
    }
    if key_count > 0 {
        ctx.ks.drop_later(Box::new(flushed), key_count);
    }
    ctx.reply.ok();
    Ok(Outcome::Done)
}
