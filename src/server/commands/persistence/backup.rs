//! The `BACKUP` subcommands. `aikv_persistence::manager::backup` describes the mechanism.

use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::error::BackupError;

const BACKUP: Spec = Spec {
    scope: Some(Scope::Node),
    flags: Flags::ADMIN.with(Flags::NOSCRIPT),
    group: "server",
    since: "8.10.0",
    arity: 2,
    ..SPEC
};

const BACKUP_QUERY: Spec = Spec { flags: Flags::ADMIN.with(Flags::STALE), ..BACKUP };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "backup",
            flags: Flags::CONTAINER,
            summary: "A container for online backup commands.",
            complexity: "Depends on subcommand.",
            ..BACKUP
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "backup|start",
            summary: "Starts a backup: writes a base file in the background and records later writes.",
            ..BACKUP
        },
        ServerHandler::Server(|ctx| {
            let result = ctx.server.with_persistence(Persistence::start_backup);
            if result.is_ok() {
                ctx.log_change(&[]);
            }
            reply_with(ctx, result)
        }),
    ),
    (
        Spec { name: "backup|seal", summary: "Completes the backup at the current point in time.", ..BACKUP },
        ServerHandler::Server(|ctx| {
            let result = ctx.server.with_persistence(Persistence::seal_backup);
            reply_with(ctx, result)
        }),
    ),
    (
        Spec { name: "backup|status", summary: "Returns the state of the backup.", ..BACKUP_QUERY },
        ServerHandler::Server(status),
    ),
    (
        Spec {
            name: "backup|list",
            summary: "Lists the files of the backup created so far.",
            ..BACKUP_QUERY
        },
        ServerHandler::Server(list),
    ),
    (
        Spec { name: "backup|abort", summary: "Aborts a backup that is not sealed yet.", ..BACKUP },
        ServerHandler::Server(|ctx| {
            let result =
                ctx.server.with_persistence(|persist, persist_ctx| persist.abort_backup(persist_ctx));
            reply_with(ctx, result)
        }),
    ),
    (
        Spec { name: "backup|cleanup", summary: "Deletes the files of a sealed or failed backup.", ..BACKUP },
        ServerHandler::Server(|ctx| {
            let result = ctx.server.persistence.clean_backup();
            reply_with(ctx, result)
        }),
    ),
    (
        Spec {
            name: "backup|record",
            scope: Some(Scope::Cluster),
            flags: BACKUP.flags.with(Flags::MAY_REPLICATE).with(Flags::NO_MULTI),
            summary: "Records that a backup has just succeeded, for INFO and alerts.",
            since: "aikv 0.1.0",
            ..BACKUP
        },
        ServerHandler::Server(super::last_backup::record),
    ),
    (
        Spec {
            name: "backup|help",
            flags: Flags::LOADING.with(Flags::STALE),
            summary: "Returns help for the subcommands.",
            ..BACKUP
        },
        ServerHandler::Server(help),
    ),
];

fn reply_with(ctx: &mut ServerCtx<'_>, result: Result<(), BackupError>) -> CmdResult {
    result.map_err(|error| CmdError::text(format!("ERR {error}")))?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn status(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let persist = &ctx.server.persistence;
    let (backup, reply) = (&persist.backup, &mut ctx.client.reply);
    reply.map(4);
    for (name, value) in [
        ("state", backup.state(persist.aof.rewrite.is_running())),
        ("error", backup.error()),
        ("start_time", &backup.started_s().to_string()),
        ("end_time", &backup.ended_s().to_string()),
    ] {
        reply.bulk_str(name);
        reply.bulk_str(value);
    }
    Ok(Outcome::Done)
}

fn list(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let files = ctx.server.persistence.backup.files();
    ctx.client.reply.array(files.len());
    for path in files {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        ctx.client.reply.bulk(path.as_os_str().as_encoded_bytes());
    }
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    crate::server::commands::help(
        ctx,
        "BACKUP",
        &[
            "START",
            "    Start a backup: write a base file to the backup directory and record later writes.",
            "SEAL",
            "    Complete the backup at the current point in time. Requires the state `incrementing`.",
            "STATUS",
            "    Return the state, error, start time and end time of the backup.",
            "LIST",
            "    Return the files of the backup created so far.",
            "ABORT",
            "    Abort a backup that is not sealed yet.",
            "CLEANUP",
            "    Delete the files of a sealed or failed backup.",
            "RECORD",
            "    Record that a backup has just succeeded. INFO persistence shows its age.",
        ],
    );
    Ok(Outcome::Done)
}
