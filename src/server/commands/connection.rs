//! Connection commands: PING, ECHO, HELLO, AUTH, SELECT, RESET, QUIT.

use crate::server::process::mode;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::{AdmissionFlags, ClientRole, ReplyMode};
use aikv_db::command::args::{ArgCursor, int_in};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, DbAccess, Deprecated, Flags, OnReaderPort, SPEC, Spec};
use aikv_db::command::{Outcome, error::wrong_arity};
use aikv_db::resp::Proto;

const CONNECTION: Flags = Flags::NOSCRIPT
    .with(Flags::LOADING)
    .with(Flags::STALE)
    .with(Flags::FAST)
    .with(Flags::PAUSE_OK)
    .with(Flags::WITHOUT_USERS);

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "ping",
            on_reader_port: OnReaderPort::Immediate,
            arity: -1,
            flags: Flags::FAST.with(Flags::PUBSUB_OK).with(Flags::HEALTH_CHECK).with(Flags::WITHOUT_USERS),
            acl: Acl::CONNECTION,
            group: "connection",
            summary: "Returns PONG, or the message if one is passed.",
            usage: "[message]",
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            ..SPEC
        },
        ServerHandler::Server(ping),
    ),
    (
        Spec {
            name: "echo",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE).with(Flags::FAST).with(Flags::WITHOUT_USERS),
            acl: Acl::CONNECTION,
            group: "connection",
            summary: "Returns the message.",
            usage: "message",
            ..SPEC
        },
        ServerHandler::Server(echo),
    ),
    (
        Spec {
            name: "hello",
            arity: -1,
            flags: CONNECTION.with(Flags::NO_AUTH).with(Flags::ALLOW_BUSY).with(Flags::SENSITIVE),
            acl: Acl::CONNECTION,
            group: "connection",
            since: "6.0.0",
            summary: "Sets the protocol version, and optionally authenticates and names the connection.",
            usage: "[protover [AUTH username password] [SETNAME clientname]]",
            ..SPEC
        },
        ServerHandler::Server(hello),
    ),
    (
        Spec {
            name: "auth",
            arity: -2,
            flags: CONNECTION.with(Flags::NO_AUTH).with(Flags::ALLOW_BUSY).with(Flags::SENSITIVE),
            acl: Acl::CONNECTION,
            group: "connection",
            summary: "Logs the connection in with a password, as the default user or a named one.",
            complexity: "O(N) where N is the number of passwords defined for the user",
            usage: "[username] password",
            ..SPEC
        },
        ServerHandler::Server(auth),
    ),
    (
        Spec {
            name: "select",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE).with(Flags::FAST).with(Flags::WITHOUT_USERS),
            acl: Acl::CONNECTION,
            group: "connection",
            summary: "Selects the database of the connection.",
            usage: "index",
            databases: DbAccess::Selects,
            ..SPEC
        },
        ServerHandler::Server(select),
    ),
    (
        Spec {
            name: "reset",
            arity: 1,
            flags: CONNECTION
                .with(Flags::NO_AUTH)
                .with(Flags::ALLOW_BUSY)
                .with(Flags::IMMEDIATE_IN_MULTI)
                .with(Flags::PUBSUB_OK),
            acl: Acl::CONNECTION,
            group: "connection",
            since: "6.2.0",
            summary: "Resets the connection to its initial state.",
            ..SPEC
        },
        ServerHandler::Server(reset),
    ),
    (
        Spec {
            name: "quit",
            on_reader_port: OnReaderPort::Immediate,
            arity: -1,
            flags: CONNECTION
                .with(Flags::NO_AUTH)
                .with(Flags::ALLOW_BUSY)
                .with(Flags::IMMEDIATE_IN_MULTI)
                .with(Flags::PUBSUB_OK),
            acl: Acl::CONNECTION,
            group: "connection",
            summary: "Closes the connection after sending its pending replies.",
            deprecated: Some(Deprecated { since: "7.2.0", replaced_by: "just closing the connection" }),
            ..SPEC
        },
        ServerHandler::Server(quit),
    ),
];

fn ping(ctx: &mut ServerCtx<'_>) -> CmdResult {
    match ctx.args.len() {
        // A subscribed RESP2 client expects every reply in the format of a pub/sub message.
        argc @ 1..=2 if ctx.client.subscriptions.is_some() && ctx.client.reply.proto == Proto::Resp2 => {
            ctx.client.reply.push(2);
            ctx.client.reply.bulk(b"pong");
            ctx.client.reply.bulk(if argc == 1 { b"" } else { ctx.args.get(1) });
        }
        1 => ctx.client.reply.simple("PONG"),
        2 => ctx.client.reply.bulk(ctx.args.get(1)),
        _ => return Err(wrong_arity("ping")),
    }
    Ok(Outcome::Done)
}

fn echo(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.bulk(ctx.args.get(1));
    Ok(Outcome::Done)
}

/// The parsed arguments of HELLO.
struct HelloArgs<'a> {
    proto: Option<Proto>,
    auth: Option<(&'a [u8], &'a [u8])>,
    name: Option<&'a [u8]>,
}

fn parse_hello<'a>(ctx: &ServerCtx<'a>) -> Result<HelloArgs<'a>, CmdError> {
    let mut hello = HelloArgs { proto: None, auth: None, name: None };
    let mut cursor = ArgCursor::new(ctx.args, 1);
    if let Some(version) = cursor.peek() {
        let version = aikv_sys::util::num::parse_i64(version)
            .ok_or(CmdError::new("ERR Protocol version is not an integer or out of range"))?;
        hello.proto = Some(match version {
            2 => Proto::Resp2,
            3 => Proto::Resp3,
            _ => return Err(error::NO_PROTO),
        });
        cursor.take()?;
    }
    while let Some(option) = cursor.peek() {
        if cursor.remaining() >= 3 && cursor.take_keyword("auth") {
            hello.auth = Some((cursor.take()?, cursor.take()?));
        } else if cursor.remaining() >= 2 && cursor.take_keyword("setname") {
            let name = cursor.take()?;
            check_name(name)?;
            hello.name = Some(name);
        } else {
            let mut text = b"ERR Syntax error in HELLO option '".to_vec();
            text.extend_from_slice(option);
            text.push(b'\'');
            return Err(CmdError::text(text));
        }
    }
    Ok(hello)
}

/// Rejects names that would break the format of CLIENT LIST.
pub(super) fn check_name(name: &[u8]) -> Result<(), CmdError> {
    if name.iter().all(|b| (b'!'..=b'~').contains(b)) {
        return Ok(());
    }
    Err(CmdError::new("ERR Client names cannot contain spaces, newlines or special characters."))
}

fn hello(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let hello = parse_hello(ctx)?;
    if let Some((user, password)) = hello.auth {
        ctx.server.auth().authenticate(ctx.client, ctx.args, user, password)?;
    }
    if ctx.client.needs_auth(&ctx.server.acl) {
        return Err(HELLO_NO_AUTH);
    }
    if let Some(name) = hello.name {
        ctx.client.info.name = name.to_vec();
    }
    if let Some(proto) = hello.proto {
        ctx.client.reply.proto = proto;
    }
    let id = ctx.client.id.get() as i64;
    let zone = ctx.server.config.availability_zone.as_str();
    let reply = &mut ctx.client.reply;
    reply.map(if zone.is_empty() { 7 } else { 8 });
    reply.bulk_str("server");
    reply.bulk_str("redis");
    reply.bulk_str("version");
    reply.bulk_str(ctx.server.config.announced_version());
    reply.bulk_str("proto");
    reply.int(reply.proto.number() as i64);
    reply.bulk_str("id");
    reply.int(id);
    reply.bulk_str("mode");
    reply.bulk_str(mode(&ctx.server.config, ctx.client.conn.port));
    reply.bulk_str("role");
    let is_replica = ctx.server.lifecycle.is_replica()
        || ctx.client.conn.is_reader()
        || (ctx.server.lifecycle.is_standby() && ctx.client.conn.is_service());
    reply.bulk_str(if is_replica { "replica" } else { "master" });
    reply.bulk_str("modules");
    super::module::reply_modules(reply);
    if !zone.is_empty() {
        reply.bulk_str("availability_zone");
        reply.bulk_str(zone);
    }
    Ok(Outcome::Done)
}

const HELLO_NO_AUTH: CmdError = CmdError::new(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH \
     <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the \
     same time",
);

/// The reply to `AUTH <password>` when the default user has no password.
const AUTH_WITHOUT_PASSWORD: CmdError = CmdError::new(
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
     configuration is correct?",
);

fn auth(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (user, password): (&[u8], &[u8]) = match ctx.args.len() {
        2 if ctx.server.acl.default_user().nopass => return Err(AUTH_WITHOUT_PASSWORD),
        2 => (b"default", ctx.args.get(1)),
        3 => (ctx.args.get(1), ctx.args.get(2)),
        _ => return Err(error::SYNTAX),
    };
    ctx.server.auth().authenticate(ctx.client, ctx.args, user, password)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn select(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let databases = ctx.server.keyspace.databases() as i64;
    if ctx.server.cluster.is_sharded(&ctx.server.config) && ctx.args.get(1) != b"0" {
        return Err(CmdError::new("ERR SELECT is not allowed in cluster mode"));
    }
    let db = int_in(ctx.args.get(1), 0, databases - 1, error::DB_OUT_OF_RANGE)?;
    ctx.client.db = db as usize;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn reset(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (server, client) = (&mut *ctx.server, &mut *ctx.client);
    if matches!(client.role, ClientRole::Replica | ClientRole::Primary) {
        return Err(CmdError::new("ERR can only reset normal client connections"));
    }
    client.end_multi();
    client.fieldsets = None;
    client.flags.is_import_source = false;
    client.set_check(AdmissionFlags::REDIRECT, false);
    server.end_observing(client);
    client.db = 0;
    client.info.name.clear();
    client.flags.no_evict = false;
    client.flags.no_touch = false;
    server.keyspace.touch_on_access = true;
    client.flags.readonly = false;
    client.reply_mode = ReplyMode::On;
    server.auth().set_default_user(client);
    client.reply.proto = Proto::Resp2;
    client.reply.simple("RESET");
    Ok(Outcome::Done)
}

fn quit(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.ok();
    ctx.client.close_after_reply();
    Ok(Outcome::Done)
}
