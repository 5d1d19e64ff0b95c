//! The `ERASURE` subcommands, with which `aikv erase` removes deleted data from the files of one server.

use crate::server::cron::history;
use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_cluster::wal::Wal;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_sys::file;
use aikv_sys::util::text::host_and_port;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

const ERASURE: Spec = Spec {
    scope: Some(Scope::Node),
    flags: Flags::ADMIN.with(Flags::NOSCRIPT),
    group: "server",
    since: "aikv 0.3.0",
    arity: 2,
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "erasure",
            flags: Flags::CONTAINER,
            summary: "A container for the commands that remove deleted data from the disk.",
            ..ERASURE
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "erasure|start",
            summary: "Starts to rewrite the log, the dump and the disk tier, and to delete the history.",
            ..ERASURE
        },
        ServerHandler::Server(|ctx| {
            ctx.log_change(&[]);
            ctx.server.start_erasure();
            ctx.client.reply.ok();
            Ok(Outcome::Done)
        }),
    ),
    (
        Spec {
            name: "erasure|status",
            summary: "Returns the state of the last erasure, and the files and replicas that it omits.",
            ..ERASURE
        },
        ServerHandler::Server(status),
    ),
    (
        Spec {
            name: "erasure|help",
            flags: Flags::LOADING.with(Flags::STALE),
            summary: "Returns help for the subcommands.",
            ..ERASURE
        },
        ServerHandler::Server(|ctx| {
            crate::server::commands::help(ctx, "ERASURE", HELP);
            Ok(Outcome::Done)
        }),
    ),
];

const HELP: &[&str] = &[
    "START",
    "    Remove deleted data from this server's files, and delete the history. Prefer aikv erase.",
    "STATUS",
    "    Return the state of the last erasure, and the files and replicas that it leaves alone.",
];

fn status(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let text = describe(ctx.server).map_err(|error| CmdError::text(format!("ERR {error}")))?;
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Returns lines like those of INFO. The fields `file` and `replica` can repeat.
fn describe(server: &Server) -> io::Result<String> {
    let Server { cluster, persistence, config, .. } = server;
    let mut lines = vec![format!("state:{}", server.erasure_state())];
    let mut files = persistence.list_leftovers(config)?;
    files.extend(history(cluster, persistence, config, server.time.now.unix()).list_foreign(&config.dir)?);
    if let Some(node) = cluster.node() {
        let entries = file::list(&config.dir.join(node.dir()))?.into_iter();
        files.extend(entries.filter(|path| file::final_name(path).starts_with("corrupt.")));
        let commit_index = node.raft_status.commit_index.load(Relaxed);
        lines.extend(node.shard_id().map(|shard| format!("commit_index_{shard:x}:{commit_index}")));
        let starts = Wal::log_starts(node.dir())?.into_iter();
        lines.extend(starts.map(|(shard, index)| format!("erased_index_{shard:x}:{index}")));
    }
    lines.extend(files.iter().map(|path| format!("file:{}", path.to_string_lossy().escape_debug())));
    // A tool, such as a backup, announces no port.
    let replicas = server.replication.replicas.listed().filter(|(_, replica)| replica.port != 0);
    lines.extend(
        replicas.map(|(_, it)| format!("replica:{}", host_and_port(it.host(), it.port).escape_debug())),
    );
    Ok(lines.join("\r\n") + "\r\n")
}
