//! The replies of a source to a standby. A source that is a standby itself serves another standby only the
//! writes from before its own demotion, which rules out chains and cycles.

use crate::server::exec::auth::has_command;
use crate::server::exec::checks::LOADING;
use crate::server::{Server, ServerCtx};
use aikv_clients::client::Client;
use aikv_db::command::Outcome;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_persistence::replication::handshake::HA_SOURCE;
use aikv_sys::util::num;

const IS_STANDBY: CmdError = CmdError::new("NOMASTERLINK The source is a standby itself");

/// Handles `REPLCONF standby <token>`. An HA cluster adds the replication ID and offset at which it had the
/// data of that token, if it ever had.
pub(in crate::server) fn greet_standby(ctx: &mut ServerCtx<'_>, token: &[u8]) -> CmdResult {
    let (server, token) = (&mut *ctx.server, num::parse_u64(token).ok_or(error::NOT_INTEGER)?);
    let can_list_users = has_command(&server.table, ctx.client, &[b"acl", b"list"]);
    let capa = &mut server.replication.replicas.get_or_insert(ctx.client.id).capa;
    capa.standby = true;
    capa.users = can_list_users;
    let reply = match server.cluster.standby_state().promotion.as_ref().filter(|it| it.token.get() == token) {
        Some(promotion) => format!("{HA_SOURCE} {} {}", promotion.replid, promotion.offset),
        // A promotion before the PSYNC would lead to a full copy.
        None if token != 0 && server.lifecycle.is_standby() => return Err(IS_STANDBY),
        None if server.cluster.is_enabled() => HA_SOURCE.to_owned(),
        None => "OK".to_owned(),
    };
    ctx.client.reply.simple(&reply);
    Ok(Outcome::Done)
}

impl Server {
    /// Checks a `PSYNC`, with its replication ID and offset, or a `SYNC` to a standby.
    pub(in crate::server) fn check_standby_can_serve(
        &mut self,
        client: &Client,
        from: Option<(&[u8], i64)>,
    ) -> Result<(), CmdError> {
        let Some(standby) = &self.cluster.standby_state().standby else { return Ok(()) };
        if self.cluster.standby_state().is_incomplete() {
            return Err(LOADING);
        }
        if !self.replication.replicas.get(client.id).is_some_and(|replica| replica.is_standby()) {
            return Ok(());
        }
        let demoted_at = standby.demoted_at;
        let start = from.and_then(|from| self.with_primary(|primary| primary.partial_start(client, from)));
        if start.is_some_and(|start| start.0 <= demoted_at) { Ok(()) } else { Err(IS_STANDBY) }
    }
}
