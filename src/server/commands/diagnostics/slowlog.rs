//! SLOWLOG, and Valkey's COMMANDLOG, which adds logs of large requests and large replies.

use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_db::resp::Args;
use aikv_db::stats::{SlowLog, Stats};
use aikv_sys::util::num;

const ADMIN: Flags = Flags::ADMIN.with(Flags::LOADING).with(Flags::STALE);
/// Default number of entries returned by SLOWLOG GET.
const DEFAULT_COUNT: usize = 10;

const COMMANDLOG: Spec =
    Spec { scope: Some(Scope::Leader), flags: ADMIN, group: "server", since: "valkey 8.1.0", ..SPEC };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "slowlog",
            arity: -2,
            flags: Flags::CONTAINER,
            group: "server",
            since: "2.2.12",
            summary: "Reads and clears the log of slow commands.",
            complexity: "Depends on subcommand.",
            ..SPEC
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "slowlog|get",
            scope: Some(Scope::Leader),
            arity: -2,
            flags: ADMIN,
            group: "server",
            since: "2.2.12",
            summary: "Returns the newest entries of the slow log.",
            complexity: "O(N) where N is the number of entries returned",
            usage: "[count]",
            tips: &["request_policy:all_nodes", "nondeterministic_output"],
            history: &[
                ("4.0.0", "Added client IP address, port and name to the reply."),
                ("8.10.0", "Added the number of arguments to the reply."),
                ("8.12.0", "Added the CPU time to the reply."),
            ],
            ..SPEC
        },
        ServerHandler::Server(|ctx| {
            if ctx.args.len() > 3 {
                return Err(error::wrong_arity("slowlog|get"));
            }
            let announces = |minor| ctx.server.config.is_announced_at_least(8, minor);
            let extra_fields = usize::from(announces(10)) + usize::from(announces(12));
            get(ctx, |stats| &mut stats.slowlog, extra_fields)
        }),
    ),
    (
        Spec {
            name: "slowlog|len",
            scope: Some(Scope::Leader),
            arity: 2,
            flags: ADMIN,
            group: "server",
            since: "2.2.12",
            summary: "Counts the entries of the slow log.",
            tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
            ..SPEC
        },
        ServerHandler::Server(|ctx| len(ctx, |stats| &mut stats.slowlog)),
    ),
    (
        Spec {
            name: "slowlog|reset",
            scope: Some(Scope::Leader),
            arity: 2,
            flags: ADMIN,
            group: "server",
            since: "2.2.12",
            summary: "Clears the slow log.",
            complexity: "O(N) where N is the number of entries in the slowlog",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            ..SPEC
        },
        ServerHandler::Server(|ctx| reset(ctx, |stats| &mut stats.slowlog)),
    ),
    (
        Spec {
            name: "slowlog|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            group: "server",
            since: "6.2.0",
            summary: "Returns help for the subcommands.",
            ..SPEC
        },
        ServerHandler::Server(help),
    ),
    (
        Spec {
            name: "commandlog",
            flags: Flags::CONTAINER,
            arity: -2,
            summary: "A container for the logs of slow commands, large requests and large replies.",
            complexity: "Depends on subcommand.",
            ..COMMANDLOG
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "commandlog|get",
            arity: -4,
            summary: "Returns the newest entries of a command log.",
            complexity: "O(N) where N is the number of entries returned",
            usage: "count <SLOW | LARGE-REQUEST | LARGE-REPLY> [RECENCY]",
            history: RECENCY_ADDED,
            tips: &["request_policy:all_nodes", "nondeterministic_output"],
            ..COMMANDLOG
        },
        ServerHandler::Server(|ctx| {
            let log = log_named(ctx.args.get(3))?;
            check_recency_option(&ctx.args, 4)?;
            get(ctx, log, 0)
        }),
    ),
    (
        Spec {
            name: "commandlog|len",
            arity: -3,
            summary: "Counts the entries of a command log.",
            usage: "<SLOW | LARGE-REQUEST | LARGE-REPLY> [RECENCY]",
            history: RECENCY_ADDED,
            tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
            ..COMMANDLOG
        },
        ServerHandler::Server(|ctx| {
            let log = log_named(ctx.args.get(2))?;
            check_recency_option(&ctx.args, 3)?;
            len(ctx, log)
        }),
    ),
    (
        Spec {
            name: "commandlog|reset",
            arity: 3,
            summary: "Clears a command log.",
            complexity: "O(N) where N is the number of entries in the log",
            usage: "<SLOW | LARGE-REQUEST | LARGE-REPLY>",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            ..COMMANDLOG
        },
        ServerHandler::Server(|ctx| {
            let log = log_named(ctx.args.get(2))?;
            reset(ctx, log)
        }),
    ),
    (
        Spec {
            name: "commandlog|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            summary: "Returns help for the subcommands.",
            ..COMMANDLOG
        },
        ServerHandler::Server(commandlog_help),
    ),
];

/// Selects one of the three command logs.
type LogSelector = fn(&mut Stats) -> &mut SlowLog;

const NO_TYPE: CmdError =
    CmdError::new("ERR type should be one of the following: slow, large-request, large-reply");

fn log_named(name: &[u8]) -> Result<LogSelector, CmdError> {
    match name {
        _ if is_keyword(name, "slow") => Ok(|stats| &mut stats.slowlog),
        _ if is_keyword(name, "large-request") => Ok(|stats| &mut stats.large_requests),
        _ if is_keyword(name, "large-reply") => Ok(|stats| &mut stats.large_replies),
        _ => Err(NO_TYPE),
    }
}

/// The command history entry that mentions the RECENCY option. RECENCY selects the log that keeps the newest
/// entries. AiKv does not support Valkey's other option, MAGNITUDE, because a log of the largest entries must
/// examine every command.
const RECENCY_ADDED: &[(&str, &str)] = &[("valkey 9.2.0", "Added the `RECENCY` option.")];

/// Checks the arguments after the log type. Only an optional RECENCY is allowed.
fn check_recency_option(args: &Args<'_>, at: usize) -> Result<(), CmdError> {
    let is_valid = args.len() == at || (args.len() == at + 1 && is_keyword(args.get(at), "recency"));
    if is_valid { Ok(()) } else { Err(error::SYNTAX) }
}

const COUNT_RANGE: CmdError = CmdError::new("ERR count should be greater than or equal to -1");

/// An entry has six fields, and then `extra_fields` of these: the argument count and the CPU time.
fn get(ctx: &mut ServerCtx<'_>, log: LogSelector, extra_fields: usize) -> CmdResult {
    let count = match ctx.args.try_get(2).map(num::parse_i64) {
        None => DEFAULT_COUNT,
        Some(Some(-1)) => usize::MAX,
        Some(n) => n.and_then(|n| usize::try_from(n).ok()).ok_or(COUNT_RANGE)?,
    };
    let slowlog = log(&mut ctx.server.stats);
    ctx.client.reply.array(count.min(slowlog.len()));
    for entry in slowlog.iter().take(count) {
        let args = if ctx.client.may_see_args(entry.flags) { &entry.args[..] } else { &entry.args[..1] };
        let reply = &mut ctx.client.reply;
        reply.array(6 + extra_fields);
        reply.int(entry.id as i64);
        reply.int(entry.unix_seconds);
        reply.int(entry.value as i64);
        reply.array(args.len());
        for arg in args {
            reply.bulk(arg);
        }
        reply.bulk_str(&entry.client_addr);
        reply.bulk(&entry.client_name);
        for field in &[entry.argc as i64, entry.cpu_us as i64][..extra_fields] {
            reply.int(*field);
        }
    }
    Ok(Outcome::Done)
}

fn len(ctx: &mut ServerCtx<'_>, log: LogSelector) -> CmdResult {
    ctx.client.reply.len_int(log(&mut ctx.server.stats).len());
    Ok(Outcome::Done)
}

fn reset(ctx: &mut ServerCtx<'_>, log: LogSelector) -> CmdResult {
    ctx.log_change(&[]);
    log(&mut ctx.server.stats).reset();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    crate::server::commands::help(
        ctx,
        "SLOWLOG",
        &[
            "GET [<count>]",
            "    Return the newest entries (default: 10; -1 means all). Each entry has an ID,",
            "    timestamp, duration in microseconds, arguments, client address, client name,",
            "    number of arguments and CPU time in microseconds.",
            "LEN",
            "    Return the number of entries.",
            "RESET",
            "    Clear the slow log.",
        ],
    );
    Ok(Outcome::Done)
}

fn commandlog_help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    crate::server::commands::help(
        ctx,
        "COMMANDLOG",
        &[
            "GET <count> <type> [RECENCY]",
            "    Return the newest entries of a type; -1 means all. Each entry has an ID, timestamp,",
            "    microseconds (type slow) or bytes (types large-request and large-reply), arguments,",
            "    client address and client name.",
            "LEN <type> [RECENCY]",
            "    Return the number of entries of a type.",
            "RESET <type>",
            "    Clear the log of a type.",
        ],
    );
    Ok(Outcome::Done)
}
