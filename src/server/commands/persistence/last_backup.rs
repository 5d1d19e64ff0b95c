//! `BACKUP RECORD`, and the notice that spreads the time of a backup. A primary appends the notice to the
//! replication stream. A replica sends the notice to its primary, so that all replicas receive it in turn.

use crate::server::{Server, ServerCtx};
use aikv_clients::client::ClientRole;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::resp::{Args, OwnedArgs, push_request};
use aikv_persistence::manager::last_backup::LastBackup;
use aikv_sys::clock::UnixMs;

/// The notice continues with the time. Redis ignores a `REPLCONF ACK` without a numeric offset, whether from
/// a primary, a replica or the AOF, provided that the arguments come in pairs.
const NOTICE_PREFIX: [&[u8]; 4] = [b"REPLCONF", b"ACK", b"aikv-backup", b"unix-ms"];

pub(super) fn record(ctx: &mut ServerCtx<'_>) -> CmdResult {
    record_now(ctx.server, ctx.client.db)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn record_now(server: &mut Server, db: usize) -> Result<(), CmdError> {
    if server.cluster.node().is_some_and(|node| !node.is_primary()) {
        return Err(CmdError::new("READONLY Send BACKUP RECORD to the primary of this shard"));
    }
    if let Some(error) = server.persistence.write_rejection(&server.config) {
        return Err(CmdError::text(error));
    }
    let time = server.time.now.unix();
    server.persistence.last_backup.set(time);
    let unix_ms = time.as_ms().to_string();
    let notice = [&NOTICE_PREFIX[..], &[unix_ms.as_bytes()]].concat();
    if !server.lifecycle.is_replica() {
        server.repl_stream.also_propagate(db, OwnedArgs::from_slices(&notice));
    } else if let Some(link) = server.replication.link.as_ref().filter(|link| link.is_up())
        && let Some(primary) = link.client.and_then(|id| server.clients.index_of(id))
    {
        let mut bytes = Vec::new();
        push_request(&mut bytes, notice.into_iter());
        server.clients.send(primary, &bytes);
    }
    Ok(())
}

/// Returns the time in a notice, or `None` for any other command.
pub(crate) fn parse_notice(args: Args<'_>) -> Option<UnixMs> {
    let is_notice = args.iter().take(NOTICE_PREFIX.len()).eq(NOTICE_PREFIX);
    args.try_get(NOTICE_PREFIX.len()).filter(|_| is_notice).and_then(LastBackup::parse)
}

pub(crate) fn handle_notice(ctx: &mut ServerCtx<'_>, time: UnixMs) {
    // The replication stream must not advance during a pause, from which replicas are exempt, or a load.
    let can_propagate = ctx.server.lifecycle.current_pause().is_none() && !ctx.server.lifecycle.is_loading();
    match ctx.client.role {
        ClientRole::Primary => ctx.server.persistence.last_backup.set(time),
        ClientRole::Replica if can_propagate => {
            let _replicas_get_no_reply = record_now(ctx.server, ctx.client.db);
        }
        _ => {}
    }
}
