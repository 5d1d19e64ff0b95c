//! The DEBUG command: introspection and switches for tests. Subcommands are declared in one table. The
//! `enable-debug-command` option decides which clients may run DEBUG.

pub(crate) mod inspect;
pub(crate) mod persistence;

use crate::cluster::ha::require_node_port;
use crate::server::replication::primary;
use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_db::command::{Outcome, args};
use aikv_sys::log;
use aikv_sys::util::{memsize, num};
use std::ops::RangeInclusive;

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[(
    Spec {
        name: "debug",
        scope: Some(Scope::Cluster),
        arity: -2,
        flags: Flags::ADMIN
            .with(Flags::NOSCRIPT)
            .with(Flags::LOADING)
            .with(Flags::STALE)
            .with(Flags::PROTECTED),
        group: "server",
        summary: "A container for debugging and testing commands.",
        complexity: "Depends on subcommand.",
        usage: "subcommand [argument [argument ...]]",
        ..SPEC
    },
    ServerHandler::Server(debug),
)];

/// A DEBUG subcommand.
struct Subcommand {
    name: &'static str,
    /// Allowed number of arguments after the subcommand name.
    argc: RangeInclusive<usize>,
    run: fn(&mut ServerCtx<'_>) -> CmdResult,
    /// The argument syntax shown by HELP.
    usage: &'static str,
    help: &'static str,
    scope: Scope,
}

impl Subcommand {
    /// Marks a subcommand that stops a node, or changes its files or only its copy of the data.
    const fn for_node(self) -> Subcommand {
        Subcommand { scope: Scope::Node, ..self }
    }
}

const fn sub(
    name: &'static str,
    argc: RangeInclusive<usize>,
    run: fn(&mut ServerCtx<'_>) -> CmdResult,
    usage: &'static str,
    help: &'static str,
) -> Subcommand {
    Subcommand { name, argc, run, usage, help, scope: Scope::Leader }
}

/// No upper bound.
const ANY: usize = usize::MAX;

/// All subcommands except HELP, in the order in which HELP lists them.
const SUBCOMMANDS: &[Subcommand] = &[
    sub("AOF-FLUSH-SLEEP", 1..=1, aof_flush_sleep, "<microseconds>", "Sleep in each AOF flush."),
    sub("ASSERT", 0..=ANY, assert, "", "Crash with a failed assertion.").for_node(),
    sub(
        "CHANGE-REPL-ID",
        0..=0,
        change_repl_id,
        "",
        "Assign a new replication ID, which forces full resyncs.",
    ),
    sub("CLIENT-EVICTION", 0..=0, inspect::client_eviction, "", "Show the memory used by clients."),
    sub("CLIENT-ENFORCE-REPLY-LIST", 1..=1, reply_ok, "<0|1>", "No effect; a client has one output buffer."),
    sub(
        "CONFIG-REWRITE-FORCE-ALL",
        0..=0,
        super::config::rewrite_all,
        "",
        "Run CONFIG REWRITE with all options.",
    )
    .for_node(),
    sub("DICT-RESIZING", 1..=1, reply_ok, "<0|1>", "No effect; hash tables grow incrementally."),
    sub("DIGEST", 0..=0, inspect::digest, "", "Return a digest of the whole dataset."),
    sub("DIGEST-VALUE", 0..=ANY, inspect::digest_value, "<key> [<key> ...]", "Digest of each key's value."),
    sub(
        "DISK-FAULT",
        1..=3,
        persistence::disk_fault,
        "NONE | <WRITE|SYNC|RENAME> <SHORT|ENOSPC|EIO|EACCES> [<bytes>]",
        "Inject a disk error.",
    )
    .for_node(),
    sub("DROP-CLUSTER-PACKET-FILTER", 1..=1, reply_ok, "<type>", "No effect; nodes do not gossip."),
    sub("ERROR", 1..=1, error_reply, "<text>", "Reply with this error."),
    sub("HTSTATS", 1..=2, inspect::htstats, "<db> [full]", "Show statistics of a database's hash table."),
    sub(
        "HTSTATS-KEY",
        1..=2,
        inspect::htstats_key,
        "<key> [full]",
        "Show statistics of a value's hash table.",
    ),
    sub("LEAK", 1..=1, leak, "<text>", "Leak an allocation of the size of <text>."),
    sub("LISTPACK", 1..=1, inspect::listpack, "<key>", "Write a listpack's elements to the server log."),
    sub("LOADAOF", 0..=0, load_aof, "", "Flush the dataset and reload it from the AOF."),
    sub("LOG", 1..=1, log_line, "<text>", "Write <text> to the server log."),
    sub("MALLCTL", 1..=1, inspect::mallctl, "<name>", "Read a numeric jemalloc control."),
    sub("MALLCTL-STR", 2..=2, inspect::mallctl_action, "<name> VOID", "Run a jemalloc control action."),
    sub("OBJECT", 1..=1, inspect::object, "<key>", "Show low-level details of a key's value."),
    sub("OOM", 0..=ANY, out_of_memory, "", "Crash with an out-of-memory error.").for_node(),
    sub("PANIC", 0..=ANY, panic, "", "Crash with a panic.").for_node(),
    sub("PAUSE-CRON", 1..=1, pause_cron, "<0|1>", "Pause or resume periodic jobs."),
    sub("POPULATE", 1..=3, populate, "<count> [<prefix>] [<size>]", "Create strings <prefix>:<n>.")
        .for_node(),
    sub("PROTOCOL", 1..=1, inspect::protocol, "<type>", "Reply with a sample of a protocol type."),
    sub("QUICKLIST", 1..=2, inspect::quicklist, "<key> [<0|1>]", "Log the nodes of a quicklist."),
    sub(
        "QUICKLIST-PACKED-THRESHOLD",
        1..=1,
        quicklist_packed_threshold,
        "<size>",
        "Set the size from which a list element gets a plain node.",
    ),
    sub(
        "RELOAD",
        0..=ANY,
        persistence::reload,
        "[MERGE] [NOFLUSH] [NOSAVE]",
        "Save an RDB file and reload it.",
    ),
    sub("REPLICATE", 1..=ANY, replicate, "<argument> [...]", "Send a command to the replicas."),
    sub(
        "REPLYBUFFER",
        2..=2,
        reply_buffer,
        "<setting> <value>",
        "PEAK-RESET-TIME <NEVER|RESET|ms>, RESIZING <0|1>.",
    ),
    sub("SDSLEN", 1..=1, inspect::sdslen, "<key>", "Show the lengths of a key and its string value."),
    sub("SEGFAULT", 0..=ANY, segfault, "", "Crash with a segmentation fault.").for_node(),
    sub("SET-ACTIVE-EXPIRE", 1..=1, set_active_expire, "<0|1>", "Disable or enable active expiry."),
    sub(
        "SET-DISABLE-DENY-SCRIPTS",
        1..=1,
        set_disable_deny_scripts,
        "<0|1>",
        "Allow scripts to run any command.",
    ),
    sub(
        "SET-SKIP-CHECKSUM-VALIDATION",
        1..=1,
        set_skip_checksums,
        "<0|1>",
        "Skip checksum validation when loading data.",
    ),
    sub("SLEEP", 1..=1, sleep, "<seconds>", "Block the server for this time."),
    sub(
        "SNAPSHOT",
        1..=2,
        persistence::snapshot,
        "PAUSE | STEP | RESUME | SKIP-BARRIER <name> | HEADROOM <bytes>",
        "Control the scan, the write barriers and the memory limit of threaded snapshots.",
    )
    .for_node(),
    sub(
        "STRINGMATCH-LEN",
        2..=2,
        inspect::string_match,
        "<pattern> <text>",
        "Test whether a glob pattern matches.",
    ),
    sub("STRINGMATCH-TEST", 0..=0, inspect::string_match_test, "", "Fuzz the glob pattern matcher."),
    sub("STRUCTSIZE", 0..=0, inspect::struct_size, "", "Show the sizes of the main structs."),
];

fn debug(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::check_protected(ctx, ctx.server.config.enable_debug_command, "debug")?;
    let (name, argc) = (ctx.args.get(1), ctx.args.len() - 2);
    if args::is_keyword(name, "help") && argc == 0 {
        return help(ctx);
    }
    let found = SUBCOMMANDS.iter().find(|sub| args::is_keyword(name, sub.name) && sub.argc.contains(&argc));
    let sub = found.ok_or_else(|| error::wrong_subcommand(&ctx.args))?;
    if sub.scope == Scope::Node {
        require_node_port(ctx.client, &format!("DEBUG {}", sub.name))?;
    }
    (sub.run)(ctx)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let lines = SUBCOMMANDS.iter().flat_map(|sub| {
        [format!("{} {}", sub.name, sub.usage).trim_end().to_string(), format!("    {}", sub.help)]
    });
    let lines: Vec<String> = lines.collect();
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    super::help(ctx, "DEBUG", &lines);
    Ok(Outcome::Done)
}

// ---- Switches ----

/// Parses an integer like C's `atoi`: trailing characters are ignored, and input that does not start with a
/// number yields 0.
fn atoi(bytes: &[u8]) -> i64 {
    let sign = usize::from(matches!(bytes.first(), Some(b'-' | b'+')));
    let digits = bytes[sign..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    num::parse_i64(&bytes[..sign + digits]).unwrap_or(0)
}

/// Parses argument 2 as an on/off switch.
fn switch_arg(ctx: &ServerCtx<'_>) -> bool {
    atoi(ctx.args.get(2)) != 0
}

/// Replies OK. Also the handler of subcommands that have no effect.
fn reply_ok(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn change_repl_id(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.server.cluster.is_enabled() {
        return Err(CmdError::new(
            "ERR The nodes of a shard share their replication ID through the Raft log",
        ));
    }
    log::info!("Changing replication IDs after receiving DEBUG change-repl-id");
    primary::change_repl_id(&mut ctx.server.repl_stream);
    reply_ok(ctx)
}

fn set_active_expire(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.config.debug.active_expire = switch_arg(ctx);
    ctx.server.refresh_derived_state();
    reply_ok(ctx)
}

fn pause_cron(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.config.debug.pause_cron = switch_arg(ctx);
    reply_ok(ctx)
}

fn set_disable_deny_scripts(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.config.debug.allow_denied_in_scripts = switch_arg(ctx);
    reply_ok(ctx)
}

fn set_skip_checksums(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.config.debug.skip_checksums = switch_arg(ctx);
    reply_ok(ctx)
}

fn aof_flush_sleep(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.config.debug.aof_flush_sleep_us = atoi(ctx.args.get(2)).max(0) as u64;
    reply_ok(ctx)
}

const BAD_THRESHOLD: CmdError =
    CmdError::new("ERR argument must be a memory value bigger than 1 and smaller than 4gb");

fn quicklist_packed_threshold(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let max = u64::from(u32::MAX);
    let size = memsize::parse_memory(ctx.args.get(2)).filter(|size| *size <= max).ok_or(BAD_THRESHOLD)?;
    // 0 restores the default.
    ctx.server.keyspace.list_plain_threshold = size as usize;
    reply_ok(ctx)
}

fn reply_buffer(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (setting, value) = (ctx.args.get(2), ctx.args.get(3));
    if args::is_keyword(setting, "peak-reset-time") {
        ctx.server.config.debug.reply_peak_reset_ms = match value {
            _ if args::is_keyword(value, "never") => None,
            _ if args::is_keyword(value, "reset") => Some(aikv_config::REPLY_PEAK_RESET_MS),
            _ => Some(args::int(value)?.max(0) as u64),
        };
    } else if args::is_keyword(setting, "resizing") {
        ctx.server.config.debug.keep_reply_buffers = atoi(value) == 0;
    } else {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    ctx.server.refresh_derived_state();
    reply_ok(ctx)
}

// ---- Actions ----

fn sleep(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let seconds = num::parse_f64(ctx.args.get(2)).unwrap_or(0.0).clamp(0.0, 1e9);
    ctx.server.time.clock.sleep((seconds * 1e9) as u64);
    reply_ok(ctx)
}

fn log_line(ctx: &mut ServerCtx<'_>) -> CmdResult {
    log::warn!("DEBUG LOG: {}", String::from_utf8_lossy(ctx.args.get(2)));
    reply_ok(ctx)
}

fn error_reply(ctx: &mut ServerCtx<'_>) -> CmdResult {
    Err(CmdError::text(ctx.args.get(2)))
}

fn leak(ctx: &mut ServerCtx<'_>) -> CmdResult {
    Box::leak(ctx.args.get(2).to_vec().into_boxed_slice());
    reply_ok(ctx)
}

fn replicate(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.repl_stream.also_propagate(ctx.client.db, ctx.args.skip(2).to_owned());
    reply_ok(ctx)
}

fn populate(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let positive = |i: usize| match args::int(ctx.args.get(i))? {
        n @ 0.. => Ok(n as usize),
        _ => Err(error::OUT_OF_RANGE_POSITIVE),
    };
    let count = positive(2)?;
    let size = if ctx.args.len() == 5 { Some(positive(4)?).filter(|size| *size > 0) } else { None };
    let prefix = ctx.args.try_get(3).unwrap_or(b"key");
    inspect::populate(&mut ctx.server.keyspace, ctx.client.db, prefix, count, size);
    ctx.server.unit_undo.record_unlogged_write(&ctx.server.persistence.aof.rewrite);
    reply_ok(ctx)
}

fn assert(_: &mut ServerCtx<'_>) -> CmdResult {
    panic!("DEBUG ASSERT was called");
}

fn panic(ctx: &mut ServerCtx<'_>) -> CmdResult {
    panic!("DEBUG PANIC called at Unix time {}", ctx.server.time.now.wall_ms / 1000);
}

fn segfault(ctx: &mut ServerCtx<'_>) -> CmdResult {
    aikv_sys::crash::segfault();
    reply_ok(ctx)
}

fn out_of_memory(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let huge: Vec<u8> = Vec::with_capacity(isize::MAX as usize);
    std::hint::black_box(&huge);
    reply_ok(ctx)
}

/// The error for a reload on a cluster node, whose dataset must always match its shard's Raft log.
pub(super) const NO_RELOAD_IN_CLUSTER: CmdError =
    CmdError::new("ERR Reloading the dataset is not allowed in cluster mode");

fn load_aof(ctx: &mut ServerCtx<'_>) -> CmdResult {
    use aikv_clients::client::BlockReason;
    if ctx.server.cluster.is_enabled() {
        return Err(NO_RELOAD_IN_CLUSTER);
    }
    if ctx.server.is_loading() || ctx.server.lifecycle.is_async_loading() {
        return Err(crate::server::exec::checks::LOADING);
    }
    if let Err(failure) = ctx.server.reload_aof(ctx.client.id) {
        ctx.server.exit_with_error(failure.to_string());
        return Ok(Outcome::Done);
    }
    ctx.server.blocked.block(ctx.client, BlockReason::Loading);
    Ok(Outcome::Done)
}
