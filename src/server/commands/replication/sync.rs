//! The commands that replicas and primaries send to each other: `SYNC`, `PSYNC` and `REPLCONF`.

use crate::cluster::private_record::PrivateRecord;
use crate::server::ServerCtx;
use crate::server::cluster::private_records::apply_private_record;
use crate::server::ha::standby::source::greet_standby;
use crate::server::replication::primary::psync::PENDING_OUTPUT;
use aikv_clients::client::ClientRole;
use aikv_config::{OptionSpec, lookup};
use aikv_db::command::Outcome;
use aikv_db::command::args::{self, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::propagation::ReplOffset;
use aikv_persistence::replication::AckRequest;
use aikv_persistence::replication::replicas::SyncFilter;
use aikv_sys::log;
use aikv_sys::util::{num, quote};

/// Returns an error if the client cannot become a replica now.
fn check_can_sync(ctx: &mut ServerCtx<'_>) -> Result<(), CmdError> {
    const FAILING_OVER: CmdError = CmdError::new("NOMASTERLINK Can't SYNC while failing over");
    const NO_LINK: CmdError = CmdError::new("NOMASTERLINK Can't SYNC while not connected with my master");
    const FILTERED: CmdError = CmdError::new("ERR Filtered replica requires EOF capability");
    if ctx.server.replication.failover.is_some() {
        return Err(FAILING_OVER);
    }
    // A follower that has skipped a write has other data than its shard's replication ID identifies.
    let has_skipped = ctx.server.repl_stream.skipped_writes() > 0;
    let is_outdated = ctx.server.cluster.node().is_some_and(|node| has_skipped || !node.can_serve_sync());
    if is_outdated || !ctx.server.replication.is_primary_or_connected() {
        return Err(NO_LINK);
    }
    if !ctx.client.reply.is_empty() {
        return Err(PENDING_OUTPUT);
    }
    let replica = ctx.server.replication.replicas.get_or_insert(ctx.client.id);
    if !replica.filter.is_unfiltered() && !replica.capa.eof {
        return Err(FILTERED);
    }
    Ok(())
}

pub(super) fn sync(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.client.role == ClientRole::Replica {
        return Ok(Outcome::Done);
    }
    check_can_sync(ctx)?;
    ctx.server.check_standby_can_serve(ctx.client, None)?;
    ctx.server.attach_replica(ctx.client, None);
    Ok(Outcome::Done)
}

pub(super) fn psync(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.client.role == ClientRole::Replica {
        return Ok(Outcome::Done);
    }
    let id = ctx.args.get(1);
    if ctx.args.try_get(3).is_some_and(|arg| is_keyword(arg, "failover")) {
        ctx.server.accept_failover_request(id)?;
    }
    check_can_sync(ctx)?;
    let Some(offset) = num::parse_i64(ctx.args.get(2)) else {
        let name = ctx.server.with_primary(|primary| primary.replica_name(ctx.client));
        log::warn!("Replica {name} asks for synchronization but with a wrong offset");
        return Err(error::NOT_INTEGER);
    };
    ctx.server.check_standby_can_serve(ctx.client, Some((id, offset)))?;
    ctx.server.attach_replica(ctx.client, Some((id, offset)));
    Ok(Outcome::Done)
}

pub(super) fn replconf(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let record = PrivateRecord::parse(ctx.args);
    // The record may be a part of the shard's state. Other servers ignore it, as Redis does.
    if let Err(unreadable) = &record
        && ctx.client.role == ClientRole::Primary
        && ctx.server.cluster.is_enabled()
    {
        return Err(CmdError::text(format!("ERR {unreadable}")));
    }
    if let Ok(Some(record)) = record
        && (ctx.client.role == ClientRole::Primary
            || matches!(record, PrivateRecord::Backup(_) | PrivateRecord::UsersDigest { .. }))
    {
        apply_private_record(ctx, record);
        return Ok(Outcome::Done);
    }
    if ctx.args.len().is_multiple_of(2) {
        return Err(error::SYNTAX);
    }
    for i in (1..ctx.args.len()).step_by(2) {
        let (option, value) = (ctx.args.get(i), ctx.args.get(i + 1));
        match option {
            _ if is_keyword(option, "ack") => {
                replconf_ack(ctx, i);
                return Ok(Outcome::Done);
            }
            _ if is_keyword(option, "getack") => {
                if ctx.client.role == ClientRole::Primary
                    && let Some(link) = &mut ctx.server.replication.link
                {
                    link.ack_requested = true;
                    if is_keyword(value, AckRequest::Fsync.argument()) {
                        ctx.server.request_aof_fsync();
                    }
                }
                return Ok(Outcome::Done);
            }
            _ if is_keyword(option, "aikv-list") && is_keyword(value, "options") => return list_options(ctx),
            _ if is_keyword(option, "standby") => return greet_standby(ctx, value),
            _ => replconf_option(ctx, option, value)?,
        }
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// Replies with the replicated options that are no secrets, for `aikv backup`. Its user may not run
/// `CONFIG GET`, which reveals `requirepass`.
fn list_options(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let options = ctx.server.cluster.options().replicated().iter();
    let options =
        Vec::from_iter(options.filter(|(name, _)| lookup(name).is_none_or(OptionSpec::is_replicated)));
    ctx.client.reply.map(options.len());
    for (name, value) in options {
        ctx.client.reply.bulk(name);
        ctx.client.reply.bulk(value);
    }
    Ok(Outcome::Done)
}

/// Handles `REPLCONF ACK <offset> [FACK <offset>]`, which has no reply.
fn replconf_ack(ctx: &mut ServerCtx<'_>, arg_index: usize) {
    let offset = |i: usize| {
        let offset = ctx.args.try_get(i).and_then(num::parse_i64)?;
        u64::try_from(offset).ok().map(ReplOffset)
    };
    let has_fack = ctx.args.try_get(arg_index + 2).is_some_and(|arg| is_keyword(arg, "fack"));
    if ctx.client.role == ClientRole::Replica
        && let Some(written) = offset(arg_index + 1)
    {
        let fsynced = if has_fack { offset(arg_index + 3) } else { None };
        ctx.server.with_primary(|primary| primary.handle_replica_ack(ctx.client, written, fsynced));
        ctx.server.process_replica_waits();
    }
}

/// Handles one `REPLCONF` option that a replica sends during the handshake.
fn replconf_option(ctx: &mut ServerCtx<'_>, option: &[u8], value: &[u8]) -> Result<(), CmdError> {
    /// Length limit for `ip-address`.
    const MAX_ADDRESS_BYTES: usize = 255;
    let replica = ctx.server.replication.replicas.get_or_insert(ctx.client.id);
    match option {
        _ if is_keyword(option, "listening-port") => {
            replica.port = args::int(value)?.clamp(0, 65535) as u16;
        }
        _ if is_keyword(option, "ip-address") && value.len() > MAX_ADDRESS_BYTES => {
            let text = "ERR REPLCONF ip-address provided by replica instance is too long";
            return Err(CmdError::text(format!("{text}: {} bytes", value.len())));
        }
        _ if is_keyword(option, "ip-address") => {
            replica.address = Some(String::from_utf8_lossy(value).into_owned()).filter(|a| !a.is_empty());
        }
        // Ignore unknown capabilities, which newer versions may send.
        _ if is_keyword(option, "capa") => {
            replica.capa.eof |= is_keyword(value, "eof");
            replica.capa.psync2 |= is_keyword(value, "psync2");
        }
        _ if is_keyword(option, "version") => {}
        _ if is_keyword(option, "rdb-only") => match args::int(value)? {
            only @ 0..=1 => replica.filter.stream = only == 0,
            _ => return Err(error::OUT_OF_RANGE),
        },
        _ if is_keyword(option, "rdb-filter-only") => {
            let filters = quote::split_args(value);
            let filters = filters.ok_or(CmdError::new("ERR Missing rdb-filter-only values"))?;
            replica.filter = SyncFilter { keys: false, functions: false, stream: replica.filter.stream };
            for arg in filters {
                if !is_keyword(&arg, "functions") {
                    let text = [&b"ERR Unsupported rdb-filter-only option: "[..], &arg].concat();
                    return Err(CmdError::text(text));
                }
                replica.filter.functions = true;
            }
        }
        _ => return Err(CmdError::text([&b"ERR Unrecognized REPLCONF option: "[..], option].concat())),
    }
    Ok(())
}
