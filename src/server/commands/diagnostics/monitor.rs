//! The MONITOR command. The lines are formatted and delivered in `server::notify::monitor`.

use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::ClientRole;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[(
    Spec {
        name: "monitor",
        scope: Some(Scope::Leader),
        arity: 1,
        flags: Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::LOADING).with(Flags::STALE),
        group: "server",
        summary: "Streams every command that the server runs to the connection.",
        complexity: "",
        ..SPEC
    },
    ServerHandler::Server(monitor),
)];

/// MONITOR is rejected in a transaction, where each command must have exactly one reply.
const DENY_BLOCKING: CmdError = CmdError::new("ERR MONITOR isn't allowed for DENY BLOCKING client");

fn monitor(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.server.unit.deny_blocking {
        return Err(DENY_BLOCKING);
    }
    // As in Redis, a repeated MONITOR gets no reply.
    if !matches!(ctx.client.role, ClientRole::Monitor | ClientRole::Replica) {
        ctx.server.clients.set_monitor(ctx.client, true);
        ctx.server.refresh_derived_state();
        ctx.client.reply.ok();
    }
    Ok(Outcome::Done)
}
