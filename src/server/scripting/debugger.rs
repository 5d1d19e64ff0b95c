//! Starts and ends Lua debugger sessions and runs their Redis commands. The debugger itself is in
//! `scripting::debugger`.
//!
//! SCRIPT DEBUG selects how a client's next EVAL runs. In a forked session, a child process takes over the
//! connection, and the script's writes are discarded when the child exits. In a synchronous session, the
//! server blocks all other clients, and the writes are kept.
//!
//! The child follows the rules of the `fork` module and does not use the server's locks, threads or AOF. The
//! only file descriptors that the child uses are the connection and the server log. The child never ends the
//! script's execution unit, so nothing is propagated.

use super::state::DebugSession;
use crate::environment::OpenBlockingSocket;
use crate::scripting::ScriptStep;
use crate::scripting::debugger::{Debugger, DebuggerAction, DebuggerConn};
use crate::server::scripting::state::ScriptState;
use crate::server::{Server, ServerCtx};
use aikv_clients::client::{Client, CloseMode, DebugMode, ReplyMode};
use aikv_db::client_id::ClientIndex;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::keyspace::LazyFreeHandle;
use aikv_persistence::manager::child;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::fork::{self, Pid};
use aikv_sys::log;
use aikv_sys::{logging as logger, process};
use std::mem;
use std::os::fd::RawFd;
use std::sync::Arc;

/// Maximum number of concurrent forked sessions. A separate limit is needed because the connection of a
/// forked session does not count toward `maxclients`.
const FORKED_SESSIONS_MAX: usize = 64;
/// Time after which the debugger interrupts a running script. Used in place of `busy-reply-threshold` when
/// that option is 0.
const DEFAULT_TIMEOUT_MS: u64 = 5_000;

const NO_CONNECTION: CmdError = CmdError::new("ERR The Lua debugger requires a client connection");
const OVER_TLS: CmdError =
    CmdError::new("ERR The Lua debugger does not support TLS: use the plaintext port or the Unix socket");
const IN_TRANSACTION: CmdError =
    CmdError::new("ERR A forked debugging session cannot start inside a transaction");
const IN_PIPELINE: CmdError = CmdError::new("ERR A debugging session must start outside a pipeline");
const TOO_MANY_SESSIONS: CmdError =
    CmdError::new("ERR Fork() failed: can't run EVAL in debugging mode: too many sessions");

impl Server {
    /// Handles a line event of the script being debugged and returns the script's next step.
    pub(super) fn debug_line(&mut self) -> ScriptStep {
        let mut session = self.scripting.session.take().expect("only a debugged script stops at lines");
        let DebugSession { debugger, conn } = &mut *session;
        let mut next = debugger.on_line(self.scripting.scripts.vm(), conn, &self.time.clock);
        let step = loop {
            match next {
                DebuggerAction::Step(step) => break step,
                DebuggerAction::Command(args) => {
                    self.scripting.session = Some(session);
                    self.run_for_debugger(&args);
                    session = self.scripting.session.take().expect("commands do not end the session");
                    let DebugSession { debugger, conn } = &mut *session;
                    next = debugger.on_command_done(self.scripting.scripts.vm(), conn, &self.time.clock);
                }
            }
        };
        self.scripting.session = Some(session);
        // Refresh the clock, so that the time spent paused in the debugger is not charged to the script's
        // next command.
        self.time.refresh();
        step
    }

    /// Detaches the forked child from all server resources except the client's connection and the server log.
    fn init_debug_child(&mut self, client: &Client, tier_fds: &[RawFd]) {
        fork::close_inherited(&[&[client.conn.fd, logger::raw_fd()], tier_fds].concat());
        process::set_title("aikv-script-debug");
        child::set_oom_score(&self.config, self.env.process.oom_base);
        // Leak these values instead of dropping them: their threads exist only in the parent, and their
        // descriptors are already closed.
        mem::forget(mem::replace(&mut self.background, Arc::new(Background::inline())));
        mem::forget(self.keyspace.replace_free_thread(LazyFreeHandle::new(&self.background)));
        mem::forget(mem::take(&mut self.persistence));
        self.repl_stream.detach_sinks();
        self.clients.clear_monitors();
        self.config.save.clear();
        // With `NOSCRIPT` enforced, no command can exit the process, write files or fork.
        self.config.debug.allow_denied_in_scripts = false;
        self.refresh_change_observers();
    }
}

/// Runs a debugging session in the current process.
fn run_session(
    ctx: &mut ServerCtx<'_>,
    open_conn: OpenBlockingSocket,
    run: impl FnOnce(&mut ServerCtx<'_>) -> CmdResult,
) -> CmdResult {
    let server = &mut *ctx.server;
    let mut conn = open_conn(ctx.client.conn.fd);
    if !server.unit.deny_blocking && ctx.client.reply_mode == ReplyMode::On {
        // Send earlier replies before any debugger output. Inside a transaction, the buffer holds the
        // unfinished EXEC reply, which must not be sent yet.
        send_replies(ctx.client, &mut *conn);
    }
    let limit_ms = match server.config.busy_reply_threshold {
        0 => DEFAULT_TIMEOUT_MS,
        ms => ms,
    };
    let debugger = Debugger::new(ctx.args.get(1), limit_ms, server.time.clock.mono_ns());
    server.scripting.session = Some(Box::new(DebugSession { debugger, conn }));
    let result = run(ctx);
    let scripting = &mut ctx.server.scripting;
    let mut session = scripting.session.take().expect("the session lasts until the script ends");
    session.debugger.finish(&mut scripting.scripts.cache.vm, &mut *session.conn);
    if session.debugger.is_disconnected() {
        ctx.client.close = Some(CloseMode::Now);
    }
    result
}

/// Forks a child to run the session and closes the parent's copy of the connection.
fn fork_session(
    ctx: &mut ServerCtx<'_>,
    open_conn: OpenBlockingSocket,
    run: impl FnOnce(&mut ServerCtx<'_>) -> CmdResult,
) -> CmdResult {
    if ctx.server.unit.deny_blocking {
        return Err(IN_TRANSACTION);
    }
    ctx.server.scripting.reap_debug_sessions();
    if ctx.server.scripting.forked_sessions.len() >= FORKED_SESSIONS_MAX {
        return Err(TOO_MANY_SESSIONS);
    }
    let start_ns = ctx.server.time.clock.mono_ns();
    let tier_fds = ctx.server.keyspace.tier_descriptors();
    let forked = fork::fork(|| run_forked_session(&mut *ctx, &tier_fds, open_conn, run));
    let pid: Pid = forked.map_err(|error| {
        CmdError::text(format!("ERR Fork() failed: can't run EVAL in debugging mode: {error}"))
    })?;
    let server = &mut *ctx.server;
    server.with_persistence(|persist, ctx| persist.record_fork(ctx, start_ns));
    server.scripting.forked_sessions.push(pid);
    ctx.client.close_now();
    Ok(Outcome::Done)
}

/// Runs the session in the child and returns the child's exit status.
fn run_forked_session(
    ctx: &mut ServerCtx<'_>,
    tier_fds: &[RawFd],
    open_conn: OpenBlockingSocket,
    run: impl FnOnce(&mut ServerCtx<'_>) -> CmdResult,
) -> i32 {
    ctx.server.init_debug_child(ctx.client, tier_fds);
    log::info!("Forked Lua debugging session started");
    let result = run_session(ctx, open_conn, run);
    let client = &mut *ctx.client;
    if let Err(error) = result {
        // There is no partial reply to discard: a script's reply is written only after the script ends.
        client.reply.error(error.as_bytes());
    }
    if client.reply_mode == ReplyMode::On && client.close.is_none() {
        send_replies(client, &mut *open_conn(client.conn.fd));
    }
    log::info!("Forked Lua debugging session ended");
    0
}

/// Writes the client's buffered replies to `conn`. Write errors are ignored, because the next read detects a
/// dead connection.
fn send_replies(client: &mut Client, conn: &mut dyn DebuggerConn) {
    let bytes = client.reply.take();
    // Add these bytes to `bytes_out`, because output offsets count from the start of the connection.
    client.bytes_out += bytes.len() as u64;
    let _ignored = conn.write_all(&bytes);
}

impl ScriptState {
    /// Returns true if the current script runs in the debugger.
    pub(super) fn is_debugging(&self) -> bool {
        self.session.is_some()
    }

    /// If there is a debugging session, attaches its debugger to the script that is about to start.
    pub(super) fn attach_debugger(&mut self) {
        if let Some(session) = &mut self.session {
            session.debugger.attach(self.scripts.vm());
        }
    }

    /// Handles a VM interrupt that occurs while the debugger's `eval` command is running Lua code. Returns
    /// the next step.
    pub(super) fn debug_interrupt(&mut self, clock: &Clock) -> ScriptStep {
        let session = self.session.as_mut().expect("only a debugged script evaluates");
        session.debugger.on_interrupt(self.scripts.vm(), clock)
    }

    /// Returns the debugger and the VM if the next Redis command must be logged to a session.
    pub(super) fn logging_debugger(&mut self) -> Option<(&mut Debugger, &mut aikv_lua::Vm)> {
        let session = self.session.as_mut()?;
        let vm = self.scripts.vm();
        session.debugger.should_log_calls().then_some((&mut session.debugger, vm))
    }

    /// Reaps the child process of each forked session that has ended.
    pub(crate) fn reap_debug_sessions(&mut self) {
        self.forked_sessions.retain(|pid| match fork::try_wait(*pid) {
            Ok(end) => end.is_none(),
            Err(error) => {
                log::warn!("Failed to wait for debugging session {pid}: {error}");
                false
            }
        });
    }

    /// Kills all forked sessions at shutdown.
    pub(crate) fn kill_debug_sessions(&mut self) {
        for pid in mem::take(&mut self.forked_sessions) {
            log::info!("Killing debugging session {pid}");
            if let Err(error) = fork::kill(pid, libc::SIGKILL).and_then(|()| fork::wait(pid).map(drop)) {
                log::warn!("Failed to kill debugging session {pid}: {error}");
            }
        }
    }
}

/// Calls `run` inside a debugging session of the kind that the client selected with SCRIPT DEBUG.
#[cold]
pub(crate) fn debug_script(
    ctx: &mut ServerCtx<'_>,
    run: impl FnOnce(&mut ServerCtx<'_>) -> CmdResult,
) -> CmdResult {
    if ctx.client.conn.is_tls {
        return Err(OVER_TLS);
    }
    let open_conn = ctx.server.env.open_blocking_socket.filter(|_| ctx.client.index != ClientIndex::INTERNAL);
    let open_conn = open_conn.ok_or(NO_CONNECTION)?;
    if ctx.client.has_held_output() {
        // Earlier replies must precede the debugger's output, but they are held for durability and cannot
        // be sent yet.
        return Err(IN_PIPELINE);
    }
    match ctx.client.debug {
        DebugMode::Forked => fork_session(ctx, open_conn, run),
        _ => {
            log::info!("Synchronous Lua debugging session started");
            let result = run_session(ctx, open_conn, run);
            log::info!("Synchronous Lua debugging session ended");
            // As in Redis, closing the connection signals the end of the session.
            ctx.client.close_after_reply();
            result
        }
    }
}
