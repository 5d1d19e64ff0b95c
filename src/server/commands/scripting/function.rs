//! FCALL, FCALL_RO and the FUNCTION subcommands. Libraries are stored in [`Functions`].

use super::eval::{EVAL_RO_SPEC, EVAL_SPEC, ScriptMode, feed_monitors_early, flush_is_async, key_count};
use crate::cluster::libraries::to_shared;
use crate::cluster::state::ClusterState;
use crate::scripting::ScriptTarget;
use crate::scripting::functions::{FunctionInfo, Functions, Library, RestorePolicy};
use crate::server::scripting::should_interrupt_scripts;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::info::quoted_name;
use aikv_clients::client::{Client, ClientRole};
use aikv_cluster::topology::libraries::{Libraries, LibraryChange};
use aikv_db::client_id::ClientIndex;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, OnReaderPort, SPEC, Spec};
use aikv_db::command::table::ScriptSource;
use aikv_db::command::{Outcome, Propagate};
use aikv_db::keyspace::Keyspace;
use aikv_db::resp::{OwnedArgs, Reply};
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::util::glob::{self, Case};

const USAGE: &str = "function numkeys [key [key ...]] [arg [arg ...]]";
const COMPLEXITY: &str = "Depends on the function that is executed.";
const TO_ALL_SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];
/// Time limit for a library's code to register its functions.
const LOAD_TIMEOUT_MS: u64 = 500;

const SUBCOMMAND: Spec =
    Spec { flags: Flags::NOSCRIPT, acl: Acl::SCRIPTING, group: "scripting", since: "7.0.0", ..SPEC };

/// Flags of the subcommands that return libraries. A reply to one of these subcommands is held until the
/// writes that changed the libraries are durable.
const READS_LIBRARIES: Flags = Flags::NOSCRIPT.with(Flags::REVEALS_DATA);

/// Base spec for subcommands that modify libraries.
const WRITE_SUBCOMMAND: Spec =
    Spec { flags: Flags::NOSCRIPT.with(Flags::WRITE), tips: TO_ALL_SHARDS, ..SUBCOMMAND };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "fcall",
            summary: "Runs a function.",
            usage: USAGE,
            since: "7.0.0",
            complexity: COMPLEXITY,
            ..EVAL_SPEC
        },
        ServerHandler::Script(fcall, ScriptSource::Function),
    ),
    (
        Spec {
            name: "fcall_ro",
            summary: "Runs a read-only function.",
            usage: USAGE,
            complexity: COMPLEXITY,
            ..EVAL_RO_SPEC
        },
        ServerHandler::Script(fcall_ro, ScriptSource::Function),
    ),
    (
        Spec {
            name: "function",
            arity: -2,
            flags: Flags::CONTAINER,
            acl: Acl(0),
            summary: "Loads, lists and removes libraries of functions.",
            complexity: "Depends on subcommand.",
            ..SUBCOMMAND
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "function|delete",
            arity: 3,
            summary: "Removes a library and its functions.",
            usage: "library-name",
            ..WRITE_SUBCOMMAND
        },
        ServerHandler::Server(delete),
    ),
    (
        Spec {
            name: "function|dump",
            arity: 2,
            flags: READS_LIBRARIES,
            summary: "Returns all libraries serialized for FUNCTION RESTORE.",
            complexity: "O(N) where N is the number of functions",
            ..SUBCOMMAND
        },
        ServerHandler::Server(dump_all),
    ),
    (
        Spec {
            name: "function|flush",
            arity: -2,
            summary: "Removes all libraries.",
            complexity: "O(N) where N is the number of functions deleted",
            usage: "[ASYNC | SYNC]",
            ..WRITE_SUBCOMMAND
        },
        ServerHandler::Server(flush),
    ),
    (
        Spec {
            name: "function|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            summary: "Returns help for the subcommands.",
            ..SUBCOMMAND
        },
        ServerHandler::Server(help),
    ),
    (
        Spec {
            name: "function|kill",
            on_reader_port: OnReaderPort::Refused,
            arity: 2,
            flags: Flags::NOSCRIPT.with(Flags::ALLOW_BUSY),
            summary: "Terminates the running function.",
            tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
            ..SUBCOMMAND
        },
        ServerHandler::Server(kill),
    ),
    (
        Spec {
            name: "function|list",
            arity: -2,
            flags: READS_LIBRARIES,
            summary: "Returns the libraries and their functions.",
            complexity: "O(N) where N is the number of functions",
            usage: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
            tips: &["nondeterministic_output_order"],
            ..SUBCOMMAND
        },
        ServerHandler::Server(list),
    ),
    (
        Spec {
            name: "function|load",
            arity: -3,
            flags: Flags::NOSCRIPT.with(Flags::WRITE).with(Flags::DENYOOM),
            summary: "Loads a library.",
            complexity: "O(1) (considering compilation time is redundant)",
            usage: "[REPLACE] function-code",
            ..WRITE_SUBCOMMAND
        },
        ServerHandler::Server(load),
    ),
    (
        Spec {
            name: "function|restore",
            arity: -3,
            flags: Flags::NOSCRIPT.with(Flags::WRITE).with(Flags::DENYOOM),
            summary: "Restores libraries from a FUNCTION DUMP payload.",
            complexity: "O(N) where N is the number of functions on the payload",
            usage: "serialized-value [FLUSH | APPEND | REPLACE]",
            ..WRITE_SUBCOMMAND
        },
        ServerHandler::Server(restore),
    ),
    (
        Spec {
            name: "function|stats",
            arity: 2,
            flags: Flags::NOSCRIPT.with(Flags::ALLOW_BUSY),
            summary: "Returns information about the running function and the loaded libraries.",
            tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
            ..SUBCOMMAND
        },
        ServerHandler::Server(stats),
    ),
];

const NOT_FOUND: CmdError = CmdError::new("ERR Function not found");
const BAD_KEY_COUNT: CmdError = CmdError::new("ERR Bad number of keys provided");

fn fcall(ctx: &mut ServerCtx<'_>) -> CmdResult {
    call(ctx, ScriptMode::ReadWrite)
}

fn fcall_ro(ctx: &mut ServerCtx<'_>) -> CmdResult {
    call(ctx, ScriptMode::ReadOnly)
}

fn call(ctx: &mut ServerCtx<'_>, mode: ScriptMode) -> CmdResult {
    feed_monitors_early(ctx);
    let args = ctx.args;
    let function = ctx.server.scripting.scripts.functions.find(args.get(1)).ok_or(NOT_FOUND)?;
    let (name, flags) = (function.name.clone(), function.flags);
    let key_count = key_count(ctx, BAD_KEY_COUNT)?;
    let read_only = mode == ScriptMode::ReadOnly;
    let server = &mut *ctx.server;
    server.check_script(flags, read_only)?;
    let interruptible = should_interrupt_scripts(&server.config);
    let (first, last) = (3, 3 + key_count);
    let (keys, rest) = ((first..last).map(|i| args.get(i)), (last..args.len()).map(|i| args.get(i)));
    let prepared = server.scripting.scripts.functions.prepare_call(&name, keys, rest, interruptible);
    assert!(prepared, "the function was looked up above");
    server.run_script(ctx.client, ctx.command, args, ScriptTarget::Function(name), flags, read_only)
}

/// Returns true once a library's code has exceeded its load timeout.
type LoadTimer = Box<dyn FnMut() -> bool>;

fn load(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let last = ctx.args.len() - 1;
    let mut policy = RestorePolicy::Append;
    for arg in (2..last).map(|i| ctx.args.get(i)) {
        if !is_keyword(arg, "replace") {
            return Err(CmdError::text([&b"ERR Unknown option given: "[..], arg].concat()));
        }
        policy = RestorePolicy::Replace;
    }
    let code = ctx.args.get(last);
    let (name, change) =
        load_libraries(ctx, policy, |functions, start_timer| functions.load(code, policy, start_timer()))?;
    if let Some(change) = change {
        return ctx.propose_libraries(change, Some(&name));
    }
    libraries_changed(&mut ctx.server.keyspace);
    ctx.client.reply.bulk(&name);
    Ok(Outcome::Done)
}

fn delete(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (name, is_shared) = (ctx.args.get(2), is_for_all_shards(ctx));
    if !is_shared && !ctx.server.scripting.scripts.functions.delete(name) {
        return Err(CmdError::new("ERR Library not found"));
    }
    ctx.log_change(&[&quoted_name(name)]);
    if is_shared {
        return ctx.propose_libraries(LibraryChange::Delete(name.into()), None);
    }
    libraries_changed(&mut ctx.server.keyspace);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn flush(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.len() > 3 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let Some(is_async) = flush_is_async(ctx) else {
        return Err(CmdError::new("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    };
    ctx.log_change(&[]);
    if is_for_all_shards(ctx) {
        return ctx.propose_libraries(LibraryChange::Flush(Libraries::default()), None);
    }
    let (old, object_count) = ctx.server.scripting.scripts.functions.flush();
    if is_async {
        ctx.server.background.drop_later(old, object_count)
    } else {
        drop(old)
    }
    libraries_changed(&mut ctx.server.keyspace);
    ctx.propagate = Propagate::Always;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn dump_all(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let compression = if ctx.server.config.rdbcompression { Compression::Lzf } else { Compression::Off };
    let payload = ctx.server.scripting.scripts.functions.dump(compression);
    ctx.client.reply.bulk(&payload);
    Ok(Outcome::Done)
}

fn restore(ctx: &mut ServerCtx<'_>) -> CmdResult {
    const POLICIES: [(&str, RestorePolicy); 3] = [
        ("flush", RestorePolicy::Flush),
        ("append", RestorePolicy::Append),
        ("replace", RestorePolicy::Replace),
    ];
    if ctx.args.len() > 4 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let policy = match ctx.args.try_get(3) {
        None => RestorePolicy::Append,
        Some(arg) => {
            POLICIES.iter().find(|(name, _)| is_keyword(arg, name)).map(|(_, policy)| *policy).ok_or(
                CmdError::new(
                    "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
                ),
            )?
        }
    };
    let payload = ctx.args.get(2);
    let checksum = if ctx.server.config.debug.skip_checksums {
        dump::PayloadChecksum::Skip
    } else {
        dump::PayloadChecksum::Verify
    };
    if !dump::verify(payload, checksum) {
        return Err(CmdError::new("ERR DUMP payload version or checksum are wrong"));
    }
    let ((), change) = load_libraries(ctx, policy, |functions, start_timer| {
        functions.restore(payload, policy, start_timer)
    })?;
    ctx.log_change(&[]);
    if let Some(change) = change {
        return ctx.propose_libraries(change, None);
    }
    if let Some(portable) = dump::portable_libraries(payload) {
        let mut rewritten: Vec<&[u8]> = ctx.args.iter().collect();
        rewritten[2] = &portable;
        ctx.propagate = Propagate::As(vec![OwnedArgs::from_slices(&rewritten)]);
    }
    libraries_changed(&mut ctx.server.keyspace);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn kill(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.scripting.kill_script(ScriptSource::Function)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn list(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (mut with_code, mut pattern) = (false, None);
    let mut index = 2;
    while let Some(arg) = ctx.args.try_get(index) {
        index += 1;
        if !with_code && is_keyword(arg, "withcode") {
            with_code = true;
        } else if pattern.is_none() && is_keyword(arg, "libraryname") {
            pattern = Some(
                ctx.args.try_get(index).ok_or(CmdError::new("ERR library name argument was not given"))?,
            );
            index += 1;
        } else {
            return Err(CmdError::text([&b"ERR Unknown argument "[..], arg].concat()));
        }
    }
    let is_match =
        |name: &[u8]| pattern.is_none_or(|pattern| glob::matches(pattern, name, Case::Insensitive));
    let libraries = &ctx.server.scripting.scripts.functions;
    let matching: Vec<_> = libraries.libraries().filter(|(name, _)| is_match(name)).collect();
    let reply = &mut ctx.client.reply;
    reply.array(matching.len());
    for (name, library) in matching {
        write_library(reply, name, library, with_code);
    }
    Ok(Outcome::Done)
}

fn write_library(reply: &mut Reply, name: &[u8], library: &Library, with_code: bool) {
    reply.map(3 + usize::from(with_code));
    reply.bulk_str("library_name");
    reply.bulk(name);
    reply.bulk_str("engine");
    reply.bulk_str("LUA");
    reply.bulk_str("functions");
    reply.array(library.functions.len());
    for function in &library.functions {
        write_function(reply, function);
    }
    if with_code {
        reply.bulk_str("library_code");
        reply.bulk(&library.code);
    }
}

fn write_function(reply: &mut Reply, function: &FunctionInfo) {
    reply.map(3);
    reply.bulk_str("name");
    reply.bulk(&function.name);
    reply.bulk_str("description");
    match &function.description {
        Some(text) => reply.bulk(text),
        None => reply.null(),
    }
    reply.bulk_str("flags");
    let flags: Vec<_> = function.flags.names().collect();
    reply.set(flags.len());
    for flag in flags {
        reply.simple(flag);
    }
}

fn stats(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let runner = &ctx.server.scripting;
    let run = runner.scripts.run.as_ref();
    if run.is_some_and(|run| matches!(run.target, ScriptTarget::Script(_))) {
        return Err(runner.busy_error());
    }
    // The arguments after the name of the function hold the keys and values of another client.
    let hides_keys = ctx.hides_other_keys();
    let shown_args = if hides_keys { 2 } else { usize::MAX };
    let reply = &mut ctx.client.reply;
    reply.map(2);
    reply.bulk_str("running_script");
    match run {
        None => reply.null(),
        Some(run) => {
            reply.map(3);
            reply.bulk_str("name");
            reply.bulk(&runner.scripts.running_name());
            reply.bulk_str("command");
            let args: Vec<&[u8]> =
                runner.suspended_args().map_or(Vec::new(), |args| args.iter().take(shown_args).collect());
            reply.array(args.len());
            for arg in args {
                reply.bulk(arg);
            }
            reply.bulk_str("duration_ms");
            reply.int(((ctx.server.time.now.mono_ns - run.start_ns) / 1_000_000) as i64);
        }
    }
    reply.bulk_str("engines");
    reply.map(1);
    reply.bulk_str("LUA");
    reply.map(2);
    reply.bulk_str("libraries_count");
    reply.len_int(runner.scripts.functions.len());
    reply.bulk_str("functions_count");
    reply.len_int(runner.scripts.functions.function_count());
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    const LINES: &[&str] = &[
        "DELETE <library-name>",
        "    Remove a library and its functions.",
        "DUMP",
        "    Return all libraries serialized for RESTORE.",
        "FLUSH [ASYNC|SYNC]",
        "    Remove all libraries, asynchronously or synchronously. The default mode is set by",
        "    lazyfree-lazy-user-flush.",
        "KILL",
        "    Terminate the running function, unless it has already written.",
        "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
        "    Return the matching libraries with their engine, their functions and optionally their code.",
        "LOAD [REPLACE] <code>",
        "    Load a library from source code. REPLACE overwrites a library with the same name.",
        "RESTORE <payload> [FLUSH|APPEND|REPLACE]",
        "    Restore libraries from a DUMP payload. FLUSH removes existing libraries first, APPEND (the",
        "    default) fails on a name collision, and REPLACE overwrites libraries with the same name.",
        "STATS",
        "    Return the running function with its command and duration, and statistics for each engine.",
    ];
    crate::server::commands::help(ctx, "FUNCTION", LINES);
    Ok(Outcome::Done)
}

/// Returns true if the command comes from the AOF, a primary or a Raft log.
fn is_accepted(client: &Client) -> bool {
    client.index == ClientIndex::INTERNAL || client.role == ClientRole::Primary
}

/// Returns true if the command must change the topology instead of this node's libraries.
fn is_for_all_shards(ctx: &ServerCtx<'_>) -> bool {
    !is_accepted(ctx.client) && ctx.server.cluster.node().is_some_and(ClusterState::shares_libraries)
}

/// Calls `load` with two arguments: the libraries, and a function that starts the load timer for one library.
/// Libraries that were already accepted once load without a time or memory limit. If the command is for all
/// shards, `load` runs on an empty registry, and the result includes the change to propose.
fn load_libraries<T>(
    ctx: &mut ServerCtx<'_>,
    policy: RestorePolicy,
    load: impl FnOnce(&mut Functions, &dyn Fn() -> LoadTimer) -> Result<T, CmdError>,
) -> Result<(T, Option<LibraryChange>), CmdError> {
    let (is_shared, clock) = (is_for_all_shards(ctx), ctx.server.time.clock.clone());
    // Whatever a primary runs enters its log, also the stream of a standby's source.
    let version = ctx.server.cluster.primary_term().is_some().then(|| ctx.server.cluster.version());
    let load = |functions: &mut Functions, start_timer: &dyn Fn() -> LoadTimer| {
        functions.for_log(version, |functions| load(functions, start_timer))
    };
    let functions = &mut ctx.server.scripting.scripts.functions;
    if is_accepted(ctx.client) {
        return Ok((functions.as_accepted(|functions| load(functions, &|| Box::new(|| false)))?, None));
    }
    let mut draft = is_shared.then(|| functions.new_draft());
    let loaded = load(draft.as_mut().unwrap_or(functions), &|| {
        let (clock, start_ns) = (clock.clone(), clock.mono_ns());
        Box::new(move || clock.mono_ns() - start_ns > LOAD_TIMEOUT_MS * 1_000_000)
    })?;
    let to_change = match policy {
        RestorePolicy::Append => LibraryChange::Append,
        RestorePolicy::Replace => LibraryChange::Replace,
        RestorePolicy::Flush => LibraryChange::Flush,
    };
    Ok((loaded, draft.as_ref().map(to_shared).map(to_change)))
}

/// Counts a change to the libraries as a write, although no key changed.
fn libraries_changed(keyspace: &mut Keyspace) {
    keyspace.record_keyless_writes(1);
}
