//! `BGREWRITEAOF` and `WAITAOF`.

use crate::server::commands::replication::parse_wait_deadline;
use crate::server::persistence::rewrite_status_reply;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::{AckWait, AckWaitKind, BlockReason};
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, OnReaderPort, SPEC, Scope, Spec};
use aikv_db::command::{Outcome, args};
use aikv_persistence::manager::{Persistence, RewriteStatus};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "bgrewriteaof",
            scope: Some(Scope::Node),
            arity: 1,
            flags: Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::NO_ASYNC_LOADING),
            group: "server",
            summary: "Rewrites the append-only file (AOF), or the Raft log of a node, in the background.",
            ..SPEC
        },
        ServerHandler::Server(bgrewriteaof),
    ),
    (
        Spec {
            name: "waitaof",
            on_reader_port: OnReaderPort::Refused,
            arity: 4,
            flags: Flags::BLOCKING,
            acl: Acl::CONNECTION,
            group: "generic",
            since: "7.2.0",
            summary: "Blocks until the client's writes are fsynced to the AOF locally and on replicas.",
            usage: "numlocal numreplicas timeout",
            tips: &["request_policy:all_shards", "response_policy:agg_min"],
            ..SPEC
        },
        ServerHandler::Server(waitaof),
    ),
];

fn bgrewriteaof(ctx: &mut ServerCtx<'_>) -> CmdResult {
    // The Raft log takes the place of the AOF.
    let status = if ctx.server.config.cluster_enabled {
        Ok(RewriteStatus::Started)
    } else {
        ctx.server.with_persistence(Persistence::request_rewrite)
    };
    match status {
        // Reply only after the child has been forked.
        Ok(RewriteStatus::Started) if ctx.server.persistence.wait_for_rewrite(ctx.client.id) => {
            ctx.server.blocked.block(ctx.client, BlockReason::AofRewrite);
        }
        Ok(status) => ctx.client.reply.simple(rewrite_status_reply(status)),
        Err(error) => return Err(CmdError::text(format!("ERR {error}"))),
    }
    ctx.server.request_erasure();
    Ok(Outcome::Done)
}

/// The error for a `numlocal` other than 0 or 1.
const INVALID_NUMLOCAL: CmdError = CmdError::new("ERR value is out of range, must be between 0 and 1");

const IS_REPLICA: CmdError = CmdError::new(
    "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are \
     just local and are not propagated.",
);

fn waitaof(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 1);
    let local = match args::int(cursor.take()?)? {
        0 => false,
        1 => true,
        _ => return Err(INVALID_NUMLOCAL),
    };
    let replicas = match args::int(cursor.take()?)? {
        n @ 0.. => n as u64,
        _ => return Err(aikv_db::command::error::OUT_OF_RANGE_POSITIVE),
    };
    let timeout = cursor.take()?;
    let deadline = parse_wait_deadline(timeout, ctx)?;
    if ctx.server.lifecycle.is_replica() {
        return Err(IS_REPLICA);
    }
    if local && !ctx.server.acks().has_append_only_log() {
        return Err(crate::server::exec::blocking::WAITAOF_WITHOUT_AOF);
    }
    let local_offset = local.then_some(ctx.client.write_offset);
    let written = ctx.client.write_offset;
    let wait =
        AckWait { local_offset, replica_offset: written, replicas, deadline, kind: AckWaitKind::WaitAof };
    ctx.server.wait_for_acks(ctx.client, wait, ctx.args);
    Ok(Outcome::Done)
}
