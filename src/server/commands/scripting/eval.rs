//! EVAL, EVALSHA, their read-only variants and the SCRIPT subcommands. Execution is in `server::scripting`,
//! and compiled scripts are stored in `ScriptCache`.

use crate::scripting::ScriptTarget;
use crate::scripting::cache::ScriptId;
use crate::server::memory_guard::refuse_if;
use crate::server::scripting::debugger::debug_script;
use crate::server::scripting::{NOT_ALLOWED, should_interrupt_scripts};
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::DebugMode;
use aikv_db::command::Outcome;
use aikv_db::command::Propagate;
use aikv_db::command::args::{self, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{
    Acl, BeginSearch, FindKeys, Flags, KeySpec, OnReaderPort, SPEC, Scope, Spec, access,
};
use aikv_db::command::table::ScriptSource;
use aikv_sys::alloc::headroom::MemoryGuard;

/// Flags shared by all commands that run scripts.
const EVAL_FLAGS: Flags = Flags::NOSCRIPT
    .with(Flags::SKIP_MONITOR)
    .with(Flags::NO_MANDATORY_KEYS)
    .with(Flags::STALE)
    .with(Flags::SCRIPT_RUNNER);

/// Builds the key spec of a command whose argument 2 is `numkeys` and whose keys start at argument 3. `notes`
/// appears in COMMAND INFO.
pub(crate) const fn keys(access: u32, notes: &'static str) -> KeySpec {
    let find = FindKeys::KeyNum { at: 0, first: 1, step: 1 };
    KeySpec { begin: BeginSearch::Index(2), find, access, notes }
}

const RW: u32 = access::RW | access::ACCESS | access::UPDATE;
const RO: u32 = access::RO | access::ACCESS;
const RW_NOTES: &str = "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE";
const RO_NOTES: &str = "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS";

/// Base spec for commands that run scripts that may write.
pub(crate) const EVAL_SPEC: Spec = Spec {
    arity: -3,
    flags: EVAL_FLAGS.with(Flags::MAY_REPLICATE),
    acl: Acl::SCRIPTING,
    keys: &[keys(RW, RW_NOTES)],
    group: "scripting",
    since: "2.6.0",
    complexity: "Depends on the script that is executed.",
    ..SPEC
};

/// Base spec for commands that run read-only scripts.
pub(crate) const EVAL_RO_SPEC: Spec = Spec {
    flags: EVAL_FLAGS.with(Flags::READONLY),
    keys: &[keys(RO, RO_NOTES)],
    since: "7.0.0",
    ..EVAL_SPEC
};

const BODY_USAGE: &str = "script numkeys [key [key ...]] [arg [arg ...]]";
const SHA_USAGE: &str = "sha1 numkeys [key [key ...]] [arg [arg ...]]";
const TO_ALL_SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:one_succeeded"];
const TO_ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

const SUBCOMMAND: Spec =
    Spec { flags: Flags::NOSCRIPT, acl: Acl::SCRIPTING, group: "scripting", since: "2.6.0", ..SPEC };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec { name: "eval", summary: "Runs a script.", usage: BODY_USAGE, ..EVAL_SPEC },
        ServerHandler::Script(eval, ScriptSource::Body),
    ),
    (
        Spec {
            name: "evalsha",
            summary: "Runs a cached script by its SHA1 digest.",
            usage: SHA_USAGE,
            keys: &[keys(RW, "")],
            ..EVAL_SPEC
        },
        ServerHandler::Script(evalsha, ScriptSource::Sha),
    ),
    (
        Spec { name: "eval_ro", summary: "Runs a read-only script.", usage: BODY_USAGE, ..EVAL_RO_SPEC },
        ServerHandler::Script(eval_ro, ScriptSource::Body),
    ),
    (
        Spec {
            name: "evalsha_ro",
            summary: "Runs a cached read-only script by its SHA1 digest.",
            usage: SHA_USAGE,
            keys: &[keys(RO, "")],
            ..EVAL_RO_SPEC
        },
        ServerHandler::Script(evalsha_ro, ScriptSource::Sha),
    ),
    (
        Spec {
            name: "script",
            arity: -2,
            flags: Flags::CONTAINER,
            acl: Acl(0),
            summary: "Manages the cache of Lua scripts, and the script that is running.",
            complexity: "Depends on subcommand.",
            ..SUBCOMMAND
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "script|debug",
            on_reader_port: OnReaderPort::Refused,
            arity: 3,
            since: "3.2.0",
            summary: "Sets the debug mode for EVAL: in a forked process (YES), in the server (SYNC) or off.",
            usage: "<YES | SYNC | NO>",
            ..SUBCOMMAND
        },
        ServerHandler::Server(debug),
    ),
    (
        Spec {
            name: "script|exists",
            scope: Some(Scope::Cluster),
            arity: -3,
            summary: "Returns whether scripts exist in the script cache.",
            complexity: "O(N) with N being the number of scripts to check (so checking a single script is an \
                         O(1) operation).",
            usage: "sha1 [sha1 ...]",
            tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
            ..SUBCOMMAND
        },
        ServerHandler::Server(exists),
    ),
    (
        Spec {
            name: "script|flush",
            flags: Flags::NOSCRIPT.with(Flags::WRITE_IN_CLUSTER),
            scope: Some(Scope::Cluster),
            arity: -2,
            summary: "Empties the script cache.",
            complexity: "O(N) with N being the number of scripts in cache",
            usage: "[ASYNC | SYNC]",
            tips: TO_ALL_NODES,
            history: &[("6.2.0", "Added the `ASYNC` and `SYNC` flushing mode modifiers.")],
            ..SUBCOMMAND
        },
        ServerHandler::Server(flush),
    ),
    (
        Spec {
            name: "script|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            since: "5.0.0",
            summary: "Returns help for the subcommands.",
            ..SUBCOMMAND
        },
        ServerHandler::Server(help),
    ),
    (
        Spec {
            name: "script|kill",
            on_reader_port: OnReaderPort::Refused,
            arity: 2,
            flags: Flags::NOSCRIPT.with(Flags::ALLOW_BUSY),
            summary: "Terminates the running script.",
            tips: TO_ALL_SHARDS,
            ..SUBCOMMAND
        },
        ServerHandler::Server(kill),
    ),
    (
        Spec {
            name: "script|load",
            on_reader_port: OnReaderPort::Allowed,
            scope: Some(Scope::Cluster),
            arity: 3,
            flags: Flags::NOSCRIPT.with(Flags::STALE).with(Flags::WRITE_IN_CLUSTER),
            summary: "Loads a script into the script cache.",
            complexity: "O(N) with N being the length in bytes of the script body.",
            usage: "script",
            tips: TO_ALL_NODES,
            ..SUBCOMMAND
        },
        ServerHandler::Server(load),
    ),
    (
        Spec {
            name: "script|show",
            scope: Some(Scope::Cluster),
            arity: 3,
            since: "valkey 8.0.0",
            summary: "Returns the source code of a cached script.",
            usage: "sha1",
            ..SUBCOMMAND
        },
        ServerHandler::Server(show),
    ),
];

const NO_SCRIPT: CmdError = CmdError::new("NOSCRIPT No matching script. Please use EVAL.");
pub(crate) const TOO_MANY_KEYS: CmdError =
    CmdError::new("ERR Number of keys can't be greater than number of args");
pub(crate) const NEGATIVE_KEYS: CmdError = CmdError::new("ERR Number of keys can't be negative");

/// Distinguishes the `_RO` commands from those whose scripts may write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScriptMode {
    ReadWrite,
    ReadOnly,
}

/// Parses and validates `numkeys` in argument 2. Returns the error `not_a_number` if the argument is not an
/// integer.
#[inline]
pub(crate) fn key_count(ctx: &ServerCtx<'_>, not_a_number: CmdError) -> Result<usize, CmdError> {
    let count = args::int(ctx.args.get(2)).map_err(|_| not_a_number)?;
    let remaining = ctx.args.len() - 3;
    match usize::try_from(count) {
        Err(_) => Err(NEGATIVE_KEYS),
        Ok(count) if count > remaining => Err(TOO_MANY_KEYS),
        Ok(count) => Ok(count),
    }
}

/// Feeds the current command to MONITOR clients. Call this before the script runs, so that EVAL or FCALL
/// appears ahead of the commands that the script calls, and appears even if the script fails.
pub(crate) fn feed_monitors_early(ctx: &mut ServerCtx<'_>) {
    if ctx.server.clients.has_monitors() {
        ctx.server.notifier().show_to_monitors(ctx.client, ctx.command, ctx.args);
    }
}

fn eval(ctx: &mut ServerCtx<'_>) -> CmdResult {
    debug_or_run_body(ctx, ScriptMode::ReadWrite)
}

fn eval_ro(ctx: &mut ServerCtx<'_>) -> CmdResult {
    debug_or_run_body(ctx, ScriptMode::ReadOnly)
}

fn evalsha(ctx: &mut ServerCtx<'_>) -> CmdResult {
    run_sha(ctx, ScriptMode::ReadWrite)
}

fn evalsha_ro(ctx: &mut ServerCtx<'_>) -> CmdResult {
    run_sha(ctx, ScriptMode::ReadOnly)
}

fn debug_or_run_body(ctx: &mut ServerCtx<'_>, mode: ScriptMode) -> CmdResult {
    feed_monitors_early(ctx);
    match ctx.client.debug {
        DebugMode::Off => run_body(ctx, mode),
        _ => debug_script(ctx, |ctx| run_body(ctx, mode)),
    }
}

fn run_body(ctx: &mut ServerCtx<'_>, mode: ScriptMode) -> CmdResult {
    let key_count = key_count(ctx, error::NOT_INTEGER)?;
    let body = ctx.args.get(1);
    let server = &mut *ctx.server;
    let scripts = &mut server.scripting.scripts;
    if scripts.is_running() {
        return Err(NOT_ALLOWED);
    }
    let id = scripts.cache.find_or_add(body, &mut server.stats.counters.evicted_scripts)?;
    ctx.client.flags.has_sent_eval = true;
    run(ctx, id, key_count, mode)
}

fn run_sha(ctx: &mut ServerCtx<'_>, mode: ScriptMode) -> CmdResult {
    feed_monitors_early(ctx);
    let id = ctx.server.scripting.scripts.cache.find_sha(ctx.args.get(1));
    if id.is_none() && ctx.args.get(1).len() != 40 {
        return Err(NO_SCRIPT);
    }
    if ctx.client.debug != DebugMode::Off {
        return Err(CmdError::new("ERR Please use EVAL instead of EVALSHA for debugging"));
    }
    let key_count = key_count(ctx, error::NOT_INTEGER)?;
    run(ctx, id.ok_or(NO_SCRIPT)?, key_count, mode)
}

fn run(ctx: &mut ServerCtx<'_>, id: ScriptId, key_count: usize, mode: ScriptMode) -> CmdResult {
    let (server, args) = (&mut *ctx.server, ctx.args);
    let flags = server.scripting.scripts.cache.get(id).flags;
    let read_only = mode == ScriptMode::ReadOnly;
    server.check_script(flags, read_only)?;
    let interruptible = should_interrupt_scripts(&server.config);
    let (first, last) = (3, 3 + key_count);
    let cache = &mut server.scripting.scripts.cache;
    let (keys, rest) = ((first..last).map(|i| args.get(i)), (last..args.len()).map(|i| args.get(i)));
    cache.prepare_call(id, keys, rest, interruptible);
    cache.touch(id);
    server.run_script(ctx.client, ctx.command, args, ScriptTarget::Script(id), flags, read_only)
}

fn debug(ctx: &mut ServerCtx<'_>) -> CmdResult {
    const MODES: [(&str, DebugMode); 3] =
        [("no", DebugMode::Off), ("yes", DebugMode::Forked), ("sync", DebugMode::Sync)];
    if !ctx.client.reply.is_empty() {
        return Err(CmdError::new("ERR SCRIPT DEBUG must be called outside a pipeline"));
    }
    let mode = MODES.iter().find(|(name, _)| is_keyword(ctx.args.get(2), name));
    let (_, mode) = mode.ok_or(CmdError::new("ERR Use SCRIPT DEBUG YES/SYNC/NO"))?;
    ctx.client.debug = *mode;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn exists(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.array(ctx.args.len() - 2);
    for sha in ctx.args.iter().skip(2) {
        let found = ctx.server.scripting.scripts.cache.find_sha(sha);
        ctx.client.reply.int(i64::from(found.is_some()));
    }
    Ok(Outcome::Done)
}

/// Returns whether a FLUSH subcommand is asynchronous. Argument 2 (SYNC or ASYNC) decides; without it,
/// `lazyfree-lazy-user-flush` decides. Returns `None` if the arguments are invalid.
pub(crate) fn flush_is_async(ctx: &ServerCtx<'_>) -> Option<bool> {
    match (ctx.args.len(), ctx.args.try_get(2)) {
        (2, _) => Some(ctx.server.config.lazyfree_lazy_user_flush),
        (3, Some(arg)) if is_keyword(arg, "sync") => Some(false),
        (3, Some(arg)) if is_keyword(arg, "async") => Some(true),
        _ => None,
    }
}

fn flush(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let Some(is_async) = flush_is_async(ctx) else {
        return Err(CmdError::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    };
    let (old, object_count) = ctx.server.scripting.scripts.cache.flush();
    if is_async {
        ctx.server.background.drop_later(old, object_count)
    } else {
        drop(old)
    }
    propagate_in_cluster(ctx);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn kill(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.scripting.kill_script(ScriptSource::Body)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn load(ctx: &mut ServerCtx<'_>) -> CmdResult {
    /// The scripts that even a full container admits, because a queue's consumer may need them.
    const GUARANTEED_SCRIPT_BYTES: usize = 1 << 20;
    let (cache, body) = (&ctx.server.scripting.scripts.cache, ctx.args.get(2));
    let is_growth =
        cache.memory_bytes() + body.len() > GUARANTEED_SCRIPT_BYTES && cache.find_body(body).is_none();
    if is_growth {
        refuse_if(ctx.server, MemoryGuard::is_full)?;
    }
    let cache = &mut ctx.server.scripting.scripts.cache;
    if ctx.server.lifecycle.is_applying() {
        // The primary has accepted the script. The next scripting command sets the limit again.
        cache.set_limit(0);
    }
    let id = cache.load(ctx.args.get(2))?;
    ctx.client.reply.bulk(&cache.get(id).sha);
    propagate_in_cluster(ctx);
    Ok(Outcome::Done)
}

/// Replicates a change of a cluster primary's script cache, so that the change survives a failover.
fn propagate_in_cluster(ctx: &mut ServerCtx<'_>) {
    if ctx.server.cluster.is_enabled() && !ctx.client.conn.is_reader() {
        ctx.propagate = Propagate::Always;
    }
}

fn show(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cache = &ctx.server.scripting.scripts.cache;
    let id = cache.find_sha(ctx.args.get(2)).ok_or(NO_SCRIPT)?;
    ctx.client.reply.bulk(&cache.get(id).body);
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    const LINES: &[&str] = &[
        "DEBUG (YES|SYNC|NO)",
        "    Set the debug mode for EVAL on this connection: debug in a forked process and",
        "    discard the writes (YES), debug in the server and block all other clients (SYNC),",
        "    or disable debugging (NO).",
        "EXISTS <sha1> [<sha1> ...]",
        "    Return whether each script exists in the cache.",
        "FLUSH [ASYNC|SYNC]",
        "    Empty the script cache, asynchronously or synchronously. The default mode is set by",
        "    lazyfree-lazy-user-flush.",
        "KILL",
        "    Terminate the running script, unless it has already written.",
        "LOAD <script>",
        "    Load a script into the cache without running it.",
        "SHOW <sha1>",
        "    Return the source code of a cached script.",
    ];
    crate::server::commands::help(ctx, "SCRIPT", LINES);
    Ok(Outcome::Done)
}
