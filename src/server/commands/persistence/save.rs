//! SAVE, BGSAVE and LASTSAVE.

use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, SPEC, Scope, Spec};
use aikv_db::command::{Outcome, Propagate};
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::child::{ChildKind, error_text};

const SAVE_FLAGS: Flags = Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::NO_ASYNC_LOADING);

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "save",
            scope: Some(Scope::Node),
            arity: 1,
            flags: SAVE_FLAGS.with(Flags::NO_MULTI).with(Flags::WITHOUT_USERS),
            group: "server",
            summary: "Synchronously saves all databases to the RDB file, blocking all clients.",
            complexity: "O(N) where N is the total number of keys in all databases.",
            ..SPEC
        },
        ServerHandler::Server(save),
    ),
    (
        Spec {
            name: "bgsave",
            scope: Some(Scope::Node),
            arity: -1,
            flags: SAVE_FLAGS,
            group: "server",
            summary: "Saves all databases to the RDB file in the background.",
            usage: "[SCHEDULE | CANCEL]",
            history: &[
                ("3.2.2", "Added the `SCHEDULE` option."),
                ("valkey 8.1.0", "Added the `CANCEL` option."),
            ],
            ..SPEC
        },
        ServerHandler::Server(bgsave),
    ),
    (
        Spec {
            name: "lastsave",
            scope: Some(Scope::Node),
            arity: 1,
            flags: Flags::LOADING.with(Flags::STALE).with(Flags::FAST),
            acl: Acl::ADMIN.with(Acl::DANGEROUS),
            group: "server",
            summary: "Returns the Unix time of the last successful RDB save.",
            tips: &["nondeterministic_output"],
            ..SPEC
        },
        ServerHandler::Server(lastsave),
    ),
];

const SAVE_RUNNING: CmdError = CmdError::new("ERR Background save already in progress");
/// The error for `BGSAVE` during an AOF rewrite.
const OTHER_CHILD: CmdError = CmdError::new(
    "ERR Another child process is active (AOF?): can't BGSAVE right now. Use BGSAVE SCHEDULE in order to \
     schedule a BGSAVE whenever possible.",
);

fn child_kind(ctx: &ServerCtx<'_>) -> Option<ChildKind> {
    ctx.server.persistence.child.as_ref().map(|child| child.kind)
}

fn save_error(error: &std::io::Error) -> CmdError {
    CmdError::text(format!("ERR Failed to persist data: {}", error_text(error)))
}

fn save(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if child_kind(ctx) == Some(ChildKind::Rdb) {
        return Err(SAVE_RUNNING);
    }
    ctx.propagate = Propagate::Never;
    ctx.server.with_persistence(Persistence::save_blocking).map_err(|error| save_error(&error))?;
    ctx.server.persistence.rdb.mark_requested();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn bgsave(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 1);
    if ctx.args.len() == 2 && cursor.take_keyword("cancel") {
        return cancel_bgsave(ctx);
    }
    let scheduled = cursor.take_keyword("schedule");
    if !cursor.is_done() {
        return Err(error::SYNTAX);
    }
    ctx.server.persistence.rdb.mark_requested();
    let in_transaction = ctx.server.unit.deny_blocking;
    match child_kind(ctx) {
        Some(ChildKind::Rdb) => return Err(SAVE_RUNNING),
        Some(ChildKind::AofRewrite) if !scheduled && !in_transaction => return Err(OTHER_CHILD),
        // Defer the save while another child is running. Also defer it inside a transaction, where a fork
        // would capture only some of the transaction's writes.
        kind if kind.is_some() || in_transaction => {
            ctx.server.persistence.rdb.scheduled = true;
            ctx.client.reply.simple("Background saving scheduled");
            return Ok(Outcome::Done);
        }
        _ => {}
    }
    ctx.server.with_persistence(Persistence::save_in_background).map_err(|error| save_error(&error))?;
    ctx.client.reply.simple("Background saving started");
    Ok(Outcome::Done)
}

fn cancel_bgsave(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if child_kind(ctx) == Some(ChildKind::Rdb) {
        ctx.server.persistence.kill_child(ChildKind::Rdb);
        ctx.client.reply.simple("Background saving cancelled");
    } else if std::mem::take(&mut ctx.server.persistence.rdb.scheduled) {
        ctx.client.reply.simple("Scheduled background saving cancelled");
    } else {
        return Err(CmdError::new("ERR Background saving is currently not in progress or scheduled"));
    }
    Ok(Outcome::Done)
}

fn lastsave(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.int(ctx.server.persistence.rdb.last_save_s);
    Ok(Outcome::Done)
}
