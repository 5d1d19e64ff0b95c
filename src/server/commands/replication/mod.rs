//! The replication commands: `REPLICAOF`, `FAILOVER`, `ROLE`, `SYNC`, `PSYNC`, `REPLCONF` and `WAIT`. The
//! handlers validate arguments and delegate to `server::replication`.

mod sync;

use crate::cluster::route_error::USE_FAILOVER;
use crate::cluster::shard_replicas::ShardReplica;
use crate::cluster::shard_replicas::unknown_primary;
use crate::lifecycle::PauseReason;
use crate::server::exec::blocking::deadline_after;
use crate::server::ha::standby::DataLoss;
use crate::server::replication::failover;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::{AckWait, AckWaitKind, BlockReason, ClientRole};
use aikv_config::PrimaryAddress;
use aikv_db::command::args::{self, ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Deprecated, Flags, OnReaderPort, SPEC, Scope, Spec};
use aikv_db::command::{Outcome, Propagate};
use aikv_db::resp::Reply;
use aikv_persistence::replication::failover::ReplicaAddress;
use aikv_persistence::replication::primary_link::PrimaryLink;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::util::num;

const ADMIN: Flags = Flags::ADMIN.with(Flags::NOSCRIPT);
const REPLICAOF_FLAGS: Flags = ADMIN.with(Flags::STALE).with(Flags::NO_ASYNC_LOADING);
const SYNC_FLAGS: Flags = ADMIN.with(Flags::NO_ASYNC_LOADING).with(Flags::NO_MULTI);
const BASE_SPEC: Spec = Spec { acl: Acl::DANGEROUS, group: "server", ..SPEC };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "failover",
            scope: Some(Scope::Leader),
            arity: -1,
            flags: ADMIN.with(Flags::STALE),
            since: "6.2.0",
            summary: "Starts a coordinated failover from the primary to one of its replicas.",
            usage: "[TO host port [FORCE]] [ABORT] [TIMEOUT milliseconds]",
            ..BASE_SPEC
        },
        ServerHandler::Server(failover_command),
    ),
    (
        Spec {
            name: "psync",
            scope: Some(Scope::Leader),
            arity: -3,
            flags: SYNC_FLAGS,
            since: "2.8.0",
            summary: "Requests the replication stream from an offset. Used internally by replicas.",
            usage: "replicationid offset",
            ..BASE_SPEC
        },
        ServerHandler::Server(sync::psync),
    ),
    (
        Spec {
            name: "replconf",
            scope: Some(Scope::Leader),
            arity: -1,
            flags: ADMIN.with(Flags::LOADING).with(Flags::STALE).with(Flags::ALLOW_BUSY),
            since: "3.0.0",
            summary: "Configures a replication link or acknowledges an offset. Used internally.",
            ..BASE_SPEC
        },
        ServerHandler::Server(sync::replconf),
    ),
    (
        Spec {
            name: "replicaof",
            scope: Some(Scope::Leader),
            arity: -3,
            changes_role: true,
            flags: REPLICAOF_FLAGS,
            since: "5.0.0",
            summary: "Makes the server a replica of another server, or promotes it to primary.",
            usage: "<host port [REPLACE] | NO ONE [FORCE]>",
            ..BASE_SPEC
        },
        ServerHandler::Server(replicaof),
    ),
    (
        Spec {
            name: "role",
            on_reader_port: OnReaderPort::Immediate,
            scope: Some(Scope::Leader),
            arity: 1,
            flags: Flags::NOSCRIPT
                .with(Flags::LOADING)
                .with(Flags::STALE)
                .with(Flags::FAST)
                .with(Flags::WITHOUT_USERS),
            acl: Acl::ADMIN.with(Acl::DANGEROUS),
            since: "2.8.12",
            summary: "Returns the replication role, the offset, and the primary or replicas.",
            ..BASE_SPEC
        },
        ServerHandler::Server(role),
    ),
    (
        Spec {
            name: "slaveof",
            scope: Some(Scope::Leader),
            arity: -3,
            changes_role: true,
            flags: REPLICAOF_FLAGS,
            summary: "Makes the server a replica of another server, or promotes it to primary.",
            usage: "<host port [REPLACE] | NO ONE [FORCE]>",
            deprecated: Some(Deprecated { since: "5.0.0", replaced_by: "`REPLICAOF`" }),
            ..BASE_SPEC
        },
        ServerHandler::Server(replicaof),
    ),
    (
        Spec {
            name: "sync",
            scope: Some(Scope::Leader),
            arity: 1,
            flags: SYNC_FLAGS,
            summary: "Requests a full resync and the replication stream. Used by old replicas and tools.",
            ..BASE_SPEC
        },
        ServerHandler::Server(sync::sync),
    ),
    (
        Spec {
            name: "wait",
            on_reader_port: OnReaderPort::Refused,
            arity: 3,
            flags: Flags::BLOCKING,
            acl: Acl::CONNECTION,
            since: "3.0.0",
            summary: "Blocks until the given number of replicas have acknowledged the client's writes.",
            usage: "numreplicas timeout",
            tips: &["request_policy:all_shards", "response_policy:agg_min"],
            ..SPEC
        },
        ServerHandler::Server(wait),
    ),
];

// ---- roles ----

fn replicaof(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (host, port) = (ctx.args.get(1), ctx.args.get(2));
    if ctx.server.config.is_ha_mode() {
        return change_cluster_role(ctx);
    }
    if ctx.args.len() > 3 {
        return Err(error::wrong_arity(ctx.command.spec.name));
    }
    if ctx.server.cluster.is_enabled() {
        return Err(CmdError::new("ERR REPLICAOF not allowed in cluster mode."));
    }
    let is_promotion = is_keyword(host, "no") && is_keyword(port, "one");
    change_role(ctx, (!is_promotion).then(|| parse_primary(host, port)).transpose()?)
}

/// Makes a standalone server a replica of `primary`, or else a primary.
pub(super) fn change_role(ctx: &mut ServerCtx<'_>, primary: Option<PrimaryAddress>) -> CmdResult {
    const FAILING_OVER: CmdError = CmdError::new("ERR REPLICAOF not allowed while failing over.");
    const CLIENT_IS_REPLICA: CmdError = CmdError::new("ERR Command is not valid when client is a replica.");
    if ctx.server.replication.failover.is_some() {
        return Err(FAILING_OVER);
    }
    if primary.is_some() && ctx.client.role == ClientRole::Replica {
        return Err(CLIENT_IS_REPLICA);
    }
    // Even the current role may differ from files that were edited since the start.
    ctx.server.store_role(primary.as_ref())?;
    let from = ctx.client.conn.addr.clone();
    let Some(primary) = primary else {
        if ctx.server.lifecycle.is_replica() {
            ctx.log_change(&["NO ONE"]);
            ctx.server.promote_to_primary();
            log::info!("MASTER MODE enabled (user request from '{from}')");
        }
        if ctx.server.lifecycle.is_paused_for(PauseReason::Promotion) && !ctx.server.unit.deny_blocking {
            ctx.server.blocked.block(ctx.client, BlockReason::Promotion);
        } else {
            ctx.client.reply.ok();
        }
        return Ok(Outcome::Done);
    };
    let port = primary.port;
    let is_same = |old: &PrimaryAddress| old.host.eq_ignore_ascii_case(&primary.host) && old.port == port;
    if ctx.server.config.replicaof.as_ref().is_some_and(is_same) {
        log::info!(
            "REPLICAOF would result into synchronization with the master we are already connected with. No \
             operation performed."
        );
        ctx.client.reply.simple("OK Already connected to specified master");
        return Ok(Outcome::Done);
    }
    ctx.log_change(&[]);
    log::info!("REPLICAOF {}:{port} enabled (user request from '{from}')", primary.host);
    ctx.server.set_primary(primary);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn parse_primary(host: &[u8], port: &[u8]) -> Result<PrimaryAddress, CmdError> {
    let port = num::parse_i64(port).ok_or(error::NOT_INTEGER)?;
    let port = u16::try_from(port).map_err(|_| CmdError::new("ERR Invalid master port"))?;
    Ok(PrimaryAddress { host: String::from_utf8_lossy(host).into_owned(), port })
}

/// REPLICAOF in HA mode, which makes the whole cluster a standby, or promotes it.
fn change_cluster_role(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let is_leader = ctx.server.cluster.node().is_some_and(|node| node.is_primary());
    if !ctx.client.conn.is_service() || !is_leader || ctx.client.role != ClientRole::Normal {
        return Err(CmdError::new(
            "ERR REPLICAOF not allowed in cluster mode. To make the whole cluster a standby, use its \
             service port",
        ));
    }
    let (host, port) = (ctx.args.get(1), ctx.args.get(2));
    let is_promotion = is_keyword(host, "no") && is_keyword(port, "one");
    let loss = match ctx.args.len() {
        3 => DataLoss::Refused,
        4 if is_keyword(ctx.args.get(3), if is_promotion { "force" } else { "replace" }) => {
            DataLoss::Accepted
        }
        _ => return Err(error::SYNTAX),
    };
    if is_promotion {
        ctx.server.promote_cluster(loss)?;
    } else {
        ctx.server.demote_cluster(parse_primary(host, port)?, loss)?;
    }
    ctx.log_change(if is_promotion { &["NO ONE"] } else { &[] });
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn parse_failover_target(host: &[u8], port: &[u8]) -> Result<ReplicaAddress, CmdError> {
    let port = num::parse_i64(port).ok_or(error::NOT_INTEGER)?;
    // Map an invalid port to 0, on which no replica listens.
    Ok((String::from_utf8_lossy(host).into_owned(), u16::try_from(port).unwrap_or(0)))
}

/// FAILOVER in HA mode. The reply comes at once, because a blocked command would move with its session,
/// and run again on the new leader.
fn change_leader(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let Some(node) = ctx.server.cluster.node_mut().filter(|_| ctx.client.conn.is_service()) else {
        return Err(CmdError::new(USE_FAILOVER));
    };
    let target = match ctx.args.len() {
        1 => None,
        4 if is_keyword(ctx.args.get(1), "to") => {
            Some(parse_failover_target(ctx.args.get(2), ctx.args.get(3))?)
        }
        _ => return Err(CmdError::new("ERR The service port supports only FAILOVER [TO host port]")),
    };
    node.start_leader_change(&ctx.server.config, target.as_ref())?;
    ctx.log_change(&[]);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn failover_command(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.server.config.is_ha_mode() {
        return change_leader(ctx);
    }
    if ctx.server.cluster.is_enabled() {
        return Err(CmdError::new("ERR FAILOVER not allowed in cluster mode."));
    }
    if ctx.args.len() == 2 && is_keyword(ctx.args.get(1), "abort") {
        ctx.server.abort_failover()?;
        ctx.client.reply.ok();
        return Ok(Outcome::Done);
    }
    let (mut timeout_ms, mut target, mut force) = (0, None, false);
    let mut cursor = ArgCursor::new(ctx.args, 1);
    while !cursor.is_done() {
        match cursor.take()? {
            arg if is_keyword(arg, "timeout") && timeout_ms == 0 && cursor.remaining() > 0 => {
                timeout_ms = failover::parse_timeout(cursor.take()?)?;
            }
            arg if is_keyword(arg, "to") && target.is_none() && cursor.remaining() > 1 => {
                target = Some(parse_failover_target(cursor.take()?, cursor.take()?)?);
            }
            arg if is_keyword(arg, "force") && !force => force = true,
            _ => return Err(error::SYNTAX),
        }
    }
    ctx.server.start_failover(target, timeout_ms, force)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn replica_role(reply: &mut Reply, primary: &PrimaryAddress, link_state: &str, offset: i64) -> CmdResult {
    reply.array(5);
    reply.bulk_str("slave");
    reply.bulk_str(&primary.host);
    reply.int(i64::from(primary.port));
    reply.bulk_str(link_state);
    reply.int(offset);
    Ok(Outcome::Done)
}

fn role(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (server, reply) = (&*ctx.server, &mut ctx.client.reply);
    let offset = server.repl_stream.end_offset().0 as i64;
    if ctx.client.conn.is_reader() {
        let primary = server.cluster.primary_for_reader(&server.config, &ctx.client.conn);
        let state = if server.cluster.read_rounds().has_timed_out() { "connect" } else { "connected" };
        return replica_role(reply, &primary, state, offset);
    }
    if let Some((standby, report)) =
        server.cluster.standby_state().standby.as_ref().zip(server.standby_report())
        && ctx.client.conn.is_service()
    {
        let state = server.primary_link().map_or("connect", PrimaryLink::state_name);
        let offset = report.position.filter(|_| state == "connected").map_or(-1, |at| at.offset as i64);
        return replica_role(reply, &standby.source(), state, offset);
    }
    // A cluster node that has stepped down as primary reports itself as a replica, even before a new primary
    // is known.
    let has_no_primary =
        server.cluster.is_halted() || server.cluster.node().is_some_and(|cluster| cluster.is_stale());
    if let Some(primary) =
        server.cluster.shard_primary(&server.config).or_else(|| has_no_primary.then(unknown_primary))
    {
        return replica_role(reply, &primary, server.cluster.shard_link_state(&server.lifecycle), offset);
    }
    if let Some(primary) = &server.config.replicaof {
        let link = server.replication.link.as_ref();
        let offset = if link.is_some_and(PrimaryLink::is_up) { offset } else { -1 };
        return replica_role(reply, primary, link.map_or("connect", PrimaryLink::state_name), offset);
    }
    reply.array(3);
    reply.bulk_str("master");
    reply.int(offset);
    let online = server.replication.replicas.listed().filter(|(_, replica)| replica.is_online());
    let online: Vec<_> = online.collect();
    // As in INFO, the service port lists no followers, because its clients cannot read from them.
    let mut followers = server.cluster.shard_replicas(&server.config);
    followers.retain(|follower| follower.is_online && !ctx.client.conn.is_service());
    reply.array(online.len() + followers.len());
    for ShardReplica { host, port, offset: has, .. } in followers {
        reply.array(3);
        reply.bulk_str(&host);
        reply.bulk_int(i64::from(port));
        reply.bulk_int(has.0 as i64);
    }
    for (_, replica) in online {
        reply.array(3);
        reply.bulk_str(replica.host());
        reply.bulk_int(i64::from(replica.port));
        reply.bulk_int(replica.acked_offset(&server.repl_stream).0 as i64);
    }
    Ok(Outcome::Done)
}

// ---- WAIT ----

/// Converts the timeout of `WAIT` or `WAITAOF` to a deadline in monotonic milliseconds. A timeout of 0 yields
/// `None`, which waits indefinitely.
pub(super) fn parse_wait_deadline(timeout: &[u8], ctx: &ServerCtx<'_>) -> Result<Option<MonoMs>, CmdError> {
    let ms = args::timeout_in_ms(timeout, ctx.server.time.now.wall_ms)?;
    Ok(deadline_after(ctx.server.time.now.mono_ns, ms))
}

fn wait(ctx: &mut ServerCtx<'_>) -> CmdResult {
    const IS_REPLICA: CmdError = CmdError::new(
        "ERR WAIT cannot be used with replica instances. Please also note that since Redis 4.0 if a \
         replica is configured to be writable (which is not the default) writes to replicas are just local \
         and are not propagated.",
    );
    ctx.propagate = Propagate::Never;
    if ctx.server.lifecycle.is_replica() {
        return Err(IS_REPLICA);
    }
    let mut cursor = ArgCursor::new(ctx.args, 1);
    // A negative count is treated as 0, as in Redis.
    let replicas = args::int(cursor.take()?)?.max(0) as u64;
    let deadline = parse_wait_deadline(cursor.take()?, ctx)?;
    let written = ctx.client.write_offset;
    let wait =
        AckWait { local_offset: None, replica_offset: written, replicas, deadline, kind: AckWaitKind::Wait };
    ctx.server.wait_for_acks(ctx.client, wait, ctx.args);
    Ok(Outcome::Done)
}
