//! Transactions: MULTI, EXEC, DISCARD, WATCH, UNWATCH.

use crate::server::unit_undo::undone_error;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::ReplyMode;
use aikv_db::budget::Exceeded;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec, access, range};
use aikv_db::command::{Outcome, check_type};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::Args;
use aikv_db::value::ValueType;
use aikv_db::value::string::{self, Digits};

const TRANSACTION: Flags = Flags::NOSCRIPT
    .with(Flags::LOADING)
    .with(Flags::STALE)
    .with(Flags::ALLOW_BUSY)
    .with(Flags::IMMEDIATE_IN_MULTI);

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "multi",
            arity: 1,
            // If this were refused, the rest of a pipelined transaction could run outside it.
            flags: TRANSACTION.with(Flags::FAST).with(Flags::WITHOUT_USERS),
            acl: Acl::TRANSACTION,
            group: "transactions",
            since: "1.2.0",
            summary: "Starts a transaction. Commands are queued until EXEC.",
            ..SPEC
        },
        ServerHandler::Server(multi),
    ),
    (
        Spec {
            name: "exec",
            arity: -1,
            flags: Flags::NOSCRIPT
                .with(Flags::LOADING)
                .with(Flags::STALE)
                .with(Flags::SKIP_SLOWLOG)
                .with(Flags::IMMEDIATE_IN_MULTI)
                .with(Flags::EXEC),
            acl: Acl::TRANSACTION,
            group: "transactions",
            since: "1.2.0",
            summary: "Runs the queued commands of a transaction.",
            complexity: "Depends on commands in the transaction",
            usage: "[<IFEQ key value | IFNE key value | NX key | XX key> ...]",
            history: &[("valkey 9.2.0", "Added conditions. The transaction runs only if all of them hold.")],
            get_keys: Some(condition_keys),
            ..SPEC
        },
        ServerHandler::Server(exec),
    ),
    (
        Spec {
            name: "discard",
            arity: 1,
            flags: TRANSACTION.with(Flags::FAST).with(Flags::WITHOUT_USERS),
            acl: Acl::TRANSACTION,
            group: "transactions",
            since: "2.0.0",
            summary: "Discards a transaction without running it.",
            complexity: "O(N), when N is the number of queued commands",
            ..SPEC
        },
        ServerHandler::Server(discard),
    ),
    (
        Spec {
            name: "watch",
            arity: -2,
            flags: TRANSACTION.with(Flags::FAST).with(Flags::IGNORES_VALUES),
            acl: Acl::TRANSACTION,
            keys: &[range(1, -1, 1, access::RO)],
            group: "transactions",
            since: "2.2.0",
            summary: "Makes the next transaction fail if any of the keys is modified before it.",
            complexity: "O(1) for every key.",
            usage: "key [key ...]",
            ..SPEC
        },
        ServerHandler::Server(watch),
    ),
    (
        Spec {
            name: "unwatch",
            arity: 1,
            flags: Flags::NOSCRIPT
                .with(Flags::LOADING)
                .with(Flags::STALE)
                .with(Flags::FAST)
                .with(Flags::ALLOW_BUSY),
            acl: Acl::TRANSACTION,
            group: "transactions",
            since: "2.2.0",
            summary: "Removes all watches of the connection.",
            ..SPEC
        },
        ServerHandler::Server(unwatch),
    ),
];

fn multi(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.client.multi.is_some() {
        return Err(CmdError::new("ERR MULTI calls can not be nested"));
    }
    let queue = std::mem::take(&mut ctx.server.scripting.spare_queue);
    ctx.client.begin_multi(queue);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn discard(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.client.end_multi().is_none() {
        return Err(CmdError::new("ERR DISCARD without MULTI"));
    }
    unwatch_all(ctx);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn watch(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.client.multi.is_some() {
        return Err(CmdError::new("ERR WATCH inside MULTI is not allowed"));
    }
    for key in ctx.args.iter().skip(1) {
        ctx.server.blocked.watch(ctx.client, &ctx.server.keyspace, key);
    }
    ctx.server.refresh_change_observers();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn unwatch(ctx: &mut ServerCtx<'_>) -> CmdResult {
    unwatch_all(ctx);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn unwatch_all(ctx: &mut ServerCtx<'_>) {
    if ctx.server.blocked.watching(ctx.client.id).is_some() {
        ctx.server.blocked.unwatch(ctx.client.id);
        ctx.server.refresh_change_observers();
    }
}

/// The keywords of EXEC's conditions, each with its number of operands.
const CONDITIONS: &[(&str, usize)] = &[("ifeq", 2), ("ifne", 2), ("nx", 1), ("xx", 1)];
const BAD_CONDITION: CmdError =
    CmdError::new("EXECABORT Transaction discarded because of: invalid check condition syntax");

/// The error if EXEC's first argument is not a condition keyword. The text matches Redis, where EXEC takes no
/// arguments.
const WRONG_ARITY: CmdError =
    CmdError::new("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command");

/// Returns the argument index of each condition, or `None` on a syntax error.
fn conditions(args: &Args<'_>) -> Option<Vec<usize>> {
    let (mut at, mut found) = (1, Vec::new());
    while at < args.len() {
        let (_, operands) = CONDITIONS.iter().find(|(keyword, _)| is_keyword(args.get(at), keyword))?;
        found.push(at);
        at += 1 + operands;
    }
    (at == args.len()).then_some(found)
}

fn condition_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    let found = conditions(args);
    let is_valid = found.is_some();
    out.extend(found.unwrap_or_default().into_iter().map(|at| (at + 1, access::RO | access::ACCESS)));
    is_valid
}

/// Returns true if all of EXEC's conditions hold.
fn conditions_hold(ctx: &mut ServerCtx<'_>) -> Result<bool, CmdError> {
    let (args, db) = (ctx.args, ctx.client.db);
    for at in conditions(&args).ok_or(BAD_CONDITION)? {
        let keyword = args.get(at);
        let entry = ctx.server.keyspace.read(db, HashedKey::new(args.get(at + 1)));
        let holds = if is_keyword(keyword, "nx") || is_keyword(keyword, "xx") {
            entry.is_some() == is_keyword(keyword, "xx")
        } else {
            let mut digits = Digits::default();
            let entry = check_type(entry, ValueType::String)?;
            let value = entry.as_ref().map(|entry| string::bytes(entry, &mut digits));
            (value == args.try_get(at + 2)) == is_keyword(keyword, "ifeq")
        };
        if !holds {
            return Ok(false);
        }
    }
    Ok(true)
}

fn exec(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let is_condition = |keyword: &[u8]| CONDITIONS.iter().any(|(name, _)| is_keyword(keyword, name));
    if ctx.args.try_get(1).is_some_and(|keyword| !is_condition(keyword)) {
        ctx.client.end_multi();
        unwatch_all(ctx);
        return Err(WRONG_ARITY);
    }
    let Some(multi) = ctx.client.end_multi() else {
        return Err(CmdError::new("ERR EXEC without MULTI"));
    };
    for (db, key) in ctx.server.blocked.watched_keys(ctx.client.id) {
        ctx.server.keyspace.reads().record(*db, HashedKey::new(key));
    }
    let changed = ctx.server.blocked.has_watched_key_changed(ctx.client.id, &ctx.server.keyspace);
    unwatch_all(ctx);
    if multi.aborted {
        return Err(error::EXEC_ABORT);
    }
    if changed || !conditions_hold(ctx)? {
        ctx.client.reply.null_array();
        return Ok(Outcome::Done);
    }
    if ctx.server.cluster.may_change_topology(&multi.queue) {
        return Ok(ctx.server.exec_topology_transaction(ctx.client, multi.queue));
    }
    if !ctx.server.limits().has_room_for_padding(ctx.client, &multi.queue) {
        return Err(undone_error(ctx.command, Exceeded::Memory));
    }
    if ctx.client.reply_mode != ReplyMode::Off {
        ctx.client.reply.array(multi.queue.len());
    }
    ctx.server.limits().begin_transaction_budget(ctx.client, &multi.queue);
    if !ctx.server.is_loading() {
        ctx.server.search.begin_transaction(multi.queue.used_bytes());
    }
    Ok(ctx.server.exec_queue(ctx.client, multi.queue))
}
