//! The CLIENT command: listing, naming, killing, pausing and unblocking connections.

pub(crate) mod filter;
pub(crate) mod tracking;

use super::connection::check_name;
use crate::lifecycle::{Pause, PauseReason};
use crate::server::exec::blocking::UNBLOCKED;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::info::RunningCommand;
use aikv_clients::client::{AdmissionFlags, Client, CloseMode, ReplyMode};
use aikv_db::client_id::IMPORT_CLIENT_NAME;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::Outcome;
use aikv_db::command::args::{int, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, OnReaderPort, SPEC, Scope, Spec};
use aikv_sys::util::num;
use filter::{ClientFilter, FilterCommand};

const BASE_FLAGS: Flags = Flags::NOSCRIPT.with(Flags::LOADING).with(Flags::STALE).with(Flags::KEEPS_CACHING);
const ADMIN: Flags = BASE_FLAGS.with(Flags::ADMIN);
const EVERY_NODE: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const UNORDERED: &[&str] = &["nondeterministic_output"];
const BASE_SPEC: Spec =
    Spec { scope: Some(Scope::Leader), flags: BASE_FLAGS, acl: Acl::CONNECTION, group: "connection", ..SPEC };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "client",
            arity: -2,
            flags: Flags::CONTAINER,
            acl: Acl(0),
            since: "2.4.0",
            summary: "Inspects and controls connections.",
            complexity: "Depends on subcommand.",
            ..BASE_SPEC
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "client|getname",
            arity: 2,
            since: "2.6.9",
            summary: "Returns the name that CLIENT SETNAME gave to this connection.",
            ..BASE_SPEC
        },
        ServerHandler::Server(getname),
    ),
    (
        Spec {
            name: "client|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE).with(Flags::KEEPS_CACHING),
            since: "5.0.0",
            summary: "Returns help for the subcommands.",
            ..BASE_SPEC
        },
        ServerHandler::Server(help),
    ),
    (
        Spec {
            name: "client|id",
            arity: 2,
            since: "5.0.0",
            summary: "Returns the unique ID of the connection.",
            ..BASE_SPEC
        },
        ServerHandler::Server(id),
    ),
    (
        Spec {
            name: "client|info",
            arity: 2,
            since: "6.2.0",
            summary: "Returns the CLIENT LIST line of the connection.",
            tips: UNORDERED,
            ..BASE_SPEC
        },
        ServerHandler::Server(info),
    ),
    (
        Spec {
            name: "client|kill",
            arity: -3,
            flags: ADMIN,
            since: "2.4.0",
            summary: "Closes open connections.",
            complexity: "O(N) where N is the number of client connections",
            usage: "<ip:port | <[ID client-id] | [TYPE <NORMAL | MASTER | SLAVE | REPLICA | PUBSUB>] | \
                    [USER username] | [ADDR ip:port] | [LADDR ip:port] | [SKIPME <YES | NO>] | \
                    [MAXAGE maxage]> ...>",
            history: &[
                ("2.8.12", "Added the filter syntax and the ID option."),
                ("3.2.0", "Added the TYPE master."),
                ("5.0.0", "Added the TYPE replica; slave is still accepted."),
                ("6.2.0", "Added the option LADDR."),
                ("7.4.0", "Added the option MAXAGE."),
                ("valkey 9.0.0", "Added the filters of CLIENT LIST, and multiple IDs."),
            ],
            ..BASE_SPEC
        },
        ServerHandler::Server(kill),
    ),
    (
        Spec {
            name: "client|list",
            on_reader_port: OnReaderPort::Allowed,
            arity: -2,
            flags: ADMIN,
            since: "2.4.0",
            summary: "Lists the open connections.",
            complexity: "O(N) where N is the number of client connections",
            usage: "[TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [ID client-id [client-id ...]] \
                    [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME <YES | NO>] [MAXAGE maxage] \
                    [FLAGS flags] [NAME client-name] [IDLE min-idle] [LIB-NAME name] [LIB-VER version] \
                    [DB db] [CAPA r] [IP ip]",
            tips: UNORDERED,
            history: &[
                ("2.8.12", "Added the field id."),
                ("5.0.0", "Added the option TYPE."),
                ("6.0.0", "Added the field user."),
                ("6.2.0", "Added the fields argv-mem, tot-mem, laddr and redir, and the option ID."),
                ("7.0.0", "Added the fields resp, multi-mem, rbs and rbp."),
                ("7.0.3", "Added the field ssub."),
                ("8.0.0", "Added the fields tot-net-in, tot-net-out and tot-cmds."),
                (
                    "valkey 9.0.0",
                    "Added more filters, which can be combined. Most can be negated with the `NOT-` prefix.",
                ),
            ],
            ..BASE_SPEC
        },
        ServerHandler::Server(list),
    ),
    (
        Spec {
            name: "client|no-evict",
            on_reader_port: OnReaderPort::Allowed,
            arity: 3,
            flags: ADMIN,
            since: "7.0.0",
            summary: "Exempts the connection from client eviction.",
            usage: "<ON | OFF>",
            ..BASE_SPEC
        },
        ServerHandler::Server(no_evict),
    ),
    (
        Spec {
            name: "client|no-touch",
            arity: 3,
            since: "7.2.0",
            summary: "Controls whether the connection's commands update the LRU/LFU data of keys.",
            usage: "<ON | OFF>",
            ..BASE_SPEC
        },
        ServerHandler::Server(no_touch),
    ),
    (
        Spec {
            name: "client|capa",
            arity: -3,
            since: "valkey 8.0.0",
            summary: "Declares client capabilities. With `redirect`, a replica redirects to its primary.",
            usage: "capability [capability ...]",
            ..BASE_SPEC
        },
        ServerHandler::Server(capa),
    ),
    (
        Spec {
            name: "client|import-source",
            on_reader_port: OnReaderPort::Refused,
            arity: 3,
            since: "valkey 8.1.0",
            summary: "Marks the connection as an import source while the server is in import mode.",
            usage: "<ON | OFF>",
            ..BASE_SPEC
        },
        ServerHandler::Server(import_source),
    ),
    (
        Spec {
            name: "client|pause",
            arity: -3,
            flags: ADMIN,
            since: "3.0.0",
            summary: "Suspends the processing of commands.",
            usage: "timeout [WRITE | ALL]",
            history: &[("6.2.0", "Added the modes WRITE and ALL.")],
            ..BASE_SPEC
        },
        ServerHandler::Server(pause),
    ),
    (
        Spec {
            name: "client|reply",
            arity: 3,
            since: "3.2.0",
            summary: "Controls whether the server replies to the connection's commands.",
            usage: "<ON | OFF | SKIP>",
            ..BASE_SPEC
        },
        ServerHandler::Server(reply),
    ),
    (
        Spec {
            name: "client|setinfo",
            flags: BASE_FLAGS.with(Flags::WITHOUT_USERS),
            arity: 4,
            since: "7.2.0",
            summary: "Sets the name or version of the connection's client library.",
            usage: "<LIB-NAME libname | LIB-VER libver>",
            tips: EVERY_NODE,
            ..BASE_SPEC
        },
        ServerHandler::Server(setinfo),
    ),
    (
        Spec {
            name: "client|setname",
            flags: BASE_FLAGS.with(Flags::WITHOUT_USERS),
            arity: 3,
            since: "2.6.9",
            summary: "Sets the name of the connection.",
            usage: "connection-name",
            tips: EVERY_NODE,
            ..BASE_SPEC
        },
        ServerHandler::Server(setname),
    ),
    (
        Spec {
            name: "client|unblock",
            arity: -3,
            flags: ADMIN,
            since: "5.0.0",
            summary: "Unblocks a client that is blocked by a blocking command.",
            complexity: "O(log N) where N is the number of client connections",
            usage: "client-id [TIMEOUT | ERROR]",
            ..BASE_SPEC
        },
        ServerHandler::Server(unblock),
    ),
    (
        Spec {
            name: "client|unpause",
            arity: 2,
            flags: ADMIN.with(Flags::PAUSE_OK),
            since: "6.2.0",
            summary: "Resumes processing the commands of paused clients.",
            complexity: "O(N) where N is the number of paused clients",
            ..BASE_SPEC
        },
        ServerHandler::Server(unpause),
    ),
];

fn id(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let id = ctx.client.id;
    ctx.client.reply.int(id.get() as i64);
    Ok(Outcome::Done)
}

fn getname(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let client = &mut *ctx.client;
    if client.info.name.is_empty() {
        client.reply.null()
    } else {
        client.reply.bulk(&client.info.name)
    }
    Ok(Outcome::Done)
}

fn setname(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let name = ctx.args.get(2);
    check_name(name)?;
    ctx.client.info.name = name.to_vec();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn setinfo(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (attribute, value) = (ctx.args.get(2), ctx.args.get(3));
    let field = match attribute {
        arg if is_keyword(arg, "lib-name") => &mut ctx.client.info.lib_name,
        arg if is_keyword(arg, "lib-ver") => &mut ctx.client.info.lib_version,
        arg => return Err(CmdError::text([b"ERR Unrecognized option '", arg, b"'"].concat())),
    };
    if check_name(value).is_err() {
        let reason = b" cannot contain spaces, newlines or special characters.";
        return Err(CmdError::text([b"ERR ", attribute, reason].concat()));
    }
    *field = value.to_vec();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn reply(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let client = &mut *ctx.client;
    if client.reply_mode == ReplyMode::Replica {
        // A replica's reply mode cannot be changed.
        return Ok(Outcome::Done);
    }
    match ctx.args.get(2) {
        arg if is_keyword(arg, "on") => {
            client.reply_mode = ReplyMode::On;
            client.reply.ok();
        }
        arg if is_keyword(arg, "off") => client.reply_mode = ReplyMode::Off,
        arg if is_keyword(arg, "skip") => {
            if client.reply_mode != ReplyMode::Off {
                client.reply_mode = ReplyMode::SkipNext;
            }
        }
        _ => return Err(error::SYNTAX),
    }
    Ok(Outcome::Done)
}

/// Parses ON or OFF.
fn parse_on_off(arg: &[u8]) -> Result<bool, CmdError> {
    match arg {
        arg if is_keyword(arg, "on") => Ok(true),
        arg if is_keyword(arg, "off") => Ok(false),
        _ => Err(error::SYNTAX),
    }
}

fn no_evict(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.flags.no_evict = parse_on_off(ctx.args.get(2))?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn no_touch(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.flags.no_touch = parse_on_off(ctx.args.get(2))?;
    ctx.server.keyspace.touch_on_access = !ctx.client.flags.no_touch;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn capa(ctx: &mut ServerCtx<'_>) -> CmdResult {
    // Unknown capabilities are ignored, for compatibility with other servers.
    if ctx.args.skip(2).iter().any(|arg| is_keyword(arg, "redirect")) {
        ctx.client.set_check(AdmissionFlags::REDIRECT, true);
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

const NO_IMPORT: CmdError = CmdError::new("ERR Server is not in import mode");

fn import_source(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if !ctx.server.config.import_mode {
        return Err(NO_IMPORT);
    }
    ctx.client.flags.is_import_source = parse_on_off(ctx.args.get(2))?;
    if ctx.client.info.name == IMPORT_CLIENT_NAME {
        ctx.server.cron.import_seen_at = Some(ctx.server.time.now.mono());
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

// ---- LIST, INFO ----

fn info(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut line = Vec::new();
    let running = RunningCommand { argv_bytes: ctx.args.bytes() };
    ctx.server.client_lines().push(&mut line, ctx.client, Some(running));
    ctx.client.reply.verbatim("txt", &line);
    Ok(Outcome::Done)
}

fn list(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let filter = ClientFilter::parse(ctx, FilterCommand::List)?;
    let running = RunningCommand { argv_bytes: ctx.args.bytes() };
    let caller_id = ctx.client.id;
    let mut clients = open_clients(ctx);
    clients.sort_by_key(|client| client.id);
    if let Some(ids) = filter.ids() {
        // Keep the order and the duplicates of the ID list.
        let at = |id: &i64| clients.binary_search_by_key(id, |client| client.id.get() as i64).ok();
        clients = ids.iter().filter_map(at).map(|at| clients[at]).collect();
    }
    let mut text = Vec::new();
    for client in clients.into_iter().filter(|client| filter.matches(ctx.server, client, caller_id)) {
        ctx.server.client_lines().push(&mut text, client, (client.id == caller_id).then_some(running));
    }
    ctx.client.reply.verbatim("txt", &text);
    Ok(Outcome::Done)
}

/// Returns all clients, including the caller, except those already marked for immediate closing.
fn open_clients<'a>(ctx: &'a ServerCtx<'_>) -> Vec<&'a Client> {
    let others = ctx.server.clients.iter().filter(|client| client.close != Some(CloseMode::Now));
    others.chain(std::iter::once(&*ctx.client)).collect()
}

// ---- KILL ----

fn kill(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let filter = match ctx.args.len() {
        // The old form takes only an address, and may kill the caller itself.
        3 => ClientFilter::by_addr(ctx.args.get(2)),
        _ => ClientFilter::parse(ctx, FilterCommand::Kill)?,
    };
    let caller = ctx.client.id;
    let open = open_clients(ctx);
    let matched = open.into_iter().filter(|client| filter.matches(ctx.server, client, caller));
    let matched: Vec<(ClientId, ClientIndex)> = matched.map(|client| (client.id, client.index)).collect();
    let killed = matched.len();
    if ctx.args.len() == 3 {
        if killed == 0 {
            return Err(CmdError::new("ERR No such client"));
        }
        ctx.client.reply.ok();
    } else {
        ctx.client.reply.len_int(killed);
    }
    for (id, index) in matched {
        if id == caller {
            ctx.client.close_after_reply();
        } else {
            // Shut the socket down now. The event loop closes it only after this command returns, or after
            // the enclosing transaction ends, which may take a long time.
            if let Some(client) = ctx.server.clients.get(index) {
                (ctx.server.env.shutdown_socket)(client.conn.fd);
            }
            ctx.server.close_client(index, CloseMode::Now);
        }
    }
    Ok(Outcome::Done)
}

// ---- PAUSE, UNBLOCK ----

fn pause(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let all = match ctx.args.try_get(3) {
        None => true,
        Some(arg) if is_keyword(arg, "all") => true,
        Some(arg) if is_keyword(arg, "write") => false,
        Some(_) => return Err(CmdError::new("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    if ctx.args.len() > 4 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let not_an_integer = CmdError::new("ERR timeout is not an integer or out of range");
    let ms = num::parse_i64(ctx.args.get(2)).ok_or(not_an_integer)?;
    if ms < 0 {
        return Err(error::TIMEOUT_NEGATIVE);
    }
    ctx.server.time.now.wall_ms.checked_add(ms).ok_or(error::TIMEOUT_OUT_OF_RANGE)?;
    let until = ctx.server.time.now.mono().plus_ms(ms.unsigned_abs());
    ctx.server.record_client_pause(ms.unsigned_abs());
    ctx.server.begin_pause(PauseReason::Client, Pause { all, until });
    ctx.log_change(&[&ms.to_string(), if all { "ALL" } else { "WRITE" }]);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn unpause(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.end_pause(PauseReason::Client);
    ctx.log_change(&[]);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn unblock(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let error = match ctx.args.try_get(3) {
        None => None,
        Some(arg) if is_keyword(arg, "timeout") => None,
        Some(arg) if is_keyword(arg, "error") => Some(&UNBLOCKED),
        Some(_) => return Err(CmdError::new("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    if ctx.args.len() > 4 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let id = ClientId::new(int(ctx.args.get(2))? as u64);
    let unblocked = ctx.server.unblock(id, error);
    ctx.client.reply.int(i64::from(unblocked));
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::help(
        ctx,
        "CLIENT",
        &[
            "CACHING (YES|NO)",
            "    Enable or disable tracking for the next command (OPTIN and OPTOUT modes).",
            "GETNAME",
            "    Return the name of this connection.",
            "GETREDIR",
            "    Return the ID of the client that receives this connection's invalidations.",
            "ID",
            "    Return the ID of this connection.",
            "INFO",
            "    Return the CLIENT LIST line of this connection.",
            "KILL <ip:port>",
            "    Close the connection from this address.",
            "KILL <option> <value> [<option> <value> ...]",
            "    Close all connections that match every filter:",
            "    ADDR <ip:port>, LADDR <ip:port>: remote or local address;",
            "    ID <id>, USER <name>, TYPE (NORMAL|MASTER|REPLICA|PUBSUB): client ID, user or type;",
            "    MAXAGE <seconds>: connected for at least this long;",
            "    FLAGS <flags>, NAME <name>, LIB-NAME <name>, LIB-VER <version>, DB <db>, IP <ip>, CAPA r:",
            "    as shown by CLIENT LIST;",
            "    IDLE <seconds>: idle for at least this long;",
            "    SKIPME (YES|NO): whether to skip this connection (default: YES).",
            "    The prefix NOT- negates a filter, except MAXAGE and IDLE.",
            "LIST [<option> <value> [<option> <value> ...]]",
            "    Return one line for each connection that matches the filters (see KILL).",
            "NO-EVICT (ON|OFF)",
            "    Exempt this connection from client eviction.",
            "NO-TOUCH (ON|OFF)",
            "    Do not update the LRU/LFU data of keys accessed by this connection.",
            "PAUSE <milliseconds> [WRITE|ALL]",
            "    Suspend all commands, or only writes, for this time.",
            "REPLY (ON|OFF|SKIP)",
            "    Enable or disable replies, or skip the next one.",
            "SETINFO (LIB-NAME|LIB-VER) <value>",
            "    Set the name or version of the client library.",
            "SETNAME <name>",
            "    Set the name of this connection. An empty name removes it.",
            "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
            "    Send this connection, or client <id>, invalidations for keys that it may have cached.",
            "TRACKINGINFO",
            "    Return the tracking status of this connection.",
            "UNBLOCK <id> [TIMEOUT|ERROR]",
            "    Unblock a client that is blocked by a blocking command.",
            "UNPAUSE",
            "    End CLIENT PAUSE.",
        ],
    );
    Ok(Outcome::Done)
}
