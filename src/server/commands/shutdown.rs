//! The SHUTDOWN command. The shutdown itself is in `server::shutdown`.

use crate::server::shutdown::{SHUTDOWN_FAILED, ShutdownResult};
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::BlockReason;
use aikv_config::ShutdownFlags;
use aikv_db::command::Outcome;
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_sys::log;

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[(
    Spec {
        name: "shutdown",
        scope: Some(Scope::Node),
        arity: -1,
        flags: Flags::ADMIN
            .with(Flags::NOSCRIPT)
            .with(Flags::LOADING)
            .with(Flags::STALE)
            .with(Flags::NO_MULTI)
            .with(Flags::ALLOW_BUSY)
            .with(Flags::PAUSE_OK)
            .with(Flags::WITHOUT_USERS),
        group: "server",
        summary: "Saves the dataset if required, and shuts down the server.",
        complexity: "O(N) when saving, where N is the total number of keys in all databases when saving, \
                     otherwise O(1)",
        usage: "[NOSAVE | SAVE] [NOW] [FORCE] [SAFE] [FAILOVER] [ABORT]",
        history: &[
            ("7.0.0", "Added the `NOW`, `FORCE` and `ABORT` modifiers."),
            ("valkey 9.0.0", "Added the `SAFE` and `FAILOVER` modifiers."),
        ],
        ..SPEC
    },
    ServerHandler::Server(shutdown),
)];

const NO_SHUTDOWN: CmdError = CmdError::new("ERR No shutdown in progress.");

fn shutdown(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 1);
    let (mut flags, mut abort) = (ShutdownFlags::DEFAULT, false);
    while !cursor.is_done() {
        let arg = cursor.take()?;
        match () {
            () if is_keyword(arg, "save") => flags = flags.with(ShutdownFlags::SAVE),
            () if is_keyword(arg, "nosave") => flags = flags.with(ShutdownFlags::NOSAVE),
            () if is_keyword(arg, "now") => flags = flags.with(ShutdownFlags::NOW),
            () if is_keyword(arg, "force") => flags = flags.with(ShutdownFlags::FORCE),
            () if is_keyword(arg, "safe") => flags = flags.with(ShutdownFlags::SAFE),
            () if is_keyword(arg, "failover") => flags = flags.with(ShutdownFlags::FAILOVER),
            () if is_keyword(arg, "abort") => abort = true,
            () => return Err(error::SYNTAX),
        }
    }
    let both = ShutdownFlags::SAVE.with(ShutdownFlags::NOSAVE);
    if flags.contains(both) || (abort && flags != ShutdownFlags::DEFAULT) {
        return Err(error::SYNTAX);
    }
    if abort {
        return abort_shutdown(ctx);
    }
    if !flags.contains(ShutdownFlags::NOSAVE) && ctx.server.scripting.scripts.is_busy() {
        return Err(ctx.server.scripting.busy_error());
    }
    // If a script is busy, do not wait for replicas, because the script may never finish.
    let is_busy = ctx.server.scripting.scripts.is_busy();
    let flags = if is_busy { flags.with(ShutdownFlags::NOW).without(ShutdownFlags::FAILOVER) } else { flags };
    ctx.log_change(&[]);
    ctx.server.lifecycle.start_shutdown_timer(ctx.server.time.now.mono());
    match ctx.server.begin_shutdown(flags) {
        // SHUTDOWN has no reply on success; the connection is closed.
        ShutdownResult::Exiting => ctx.client.close_now(),
        ShutdownResult::Waiting => ctx.server.blocked.block(ctx.client, BlockReason::Shutdown),
        ShutdownResult::Failed => return Err(SHUTDOWN_FAILED),
    }
    Ok(Outcome::Done)
}

fn abort_shutdown(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let had_signal = ctx.server.lifecycle.take_shutdown_signal().is_some();
    if !ctx.server.cancel_shutdown() && !had_signal {
        return Err(NO_SHUTDOWN);
    }
    ctx.log_change(&["ABORT"]);
    log::warn!("Shutdown manually aborted.");
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}
