//! Runs scripts and functions on the server.
//!
//! A script is a coroutine. It yields for every Redis command, and the server runs that command through
//! `call` like any other. The script also yields periodically, so that the server can check its running time.
//! A script that exceeds `busy-reply-threshold` is suspended: the event loop continues, other clients get
//! BUSY errors, and `resume_suspended` runs the script for one time slice per iteration. The script's
//! execution unit stays open, so no partial effects are visible before the script ends.

pub(crate) mod debugger;
pub(crate) mod state;

use super::Server;
use super::exec::checks;
use super::memory_guard::{adds_data, refuse_if};
use crate::rejection::Rejection;
use crate::scripting::{CallArg, InvalidCall, ReplyWriter, ScriptError, ScriptStep, ScriptTarget};
use crate::server::crash_report::client_activity;
use crate::server::exec::state::CallStart;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::{BlockReason, Client, ClientRole, ReplyMode};
use aikv_config::Config;
use aikv_db::budget::Exceeded;
use aikv_db::client_id::ClientIndex;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::script_flags::{ScriptFlags, parse_script_shebang};
use aikv_db::command::spec::{Acl, Flags};
use aikv_db::command::table::{Command, Handler, ScriptSource};
use aikv_db::command::{KeyHashHint, Outcome};
use aikv_db::resp::{Args, OwnedArgs, Proto, Reply, ReplyMark};
use aikv_db::stats::Stats;
use aikv_persistence::manager::AofState;
use aikv_sys::alloc::headroom::MemoryGuard;
use aikv_sys::crash::with_activity;
use aikv_sys::log;
use aikv_sys::util::num;
use state::{ScriptState, SuspendedCall};

/// If a cluster primary has lost its lease, a script is suspended after running for this long, even if it has
/// not reached `busy-reply-threshold`.
const LEASE_CHECK_AFTER_MS: u64 = 200;
/// The error raised in a script by SCRIPT KILL or FUNCTION KILL.
pub(super) const KILLED: &str = "Script killed by user with SCRIPT KILL...";
/// The limit of a reader's script while `busy-reply-threshold` is 0. It equals the default of that option.
const READER_SCRIPT_FALLBACK_MS: u64 = 5_000;
/// The error raised in a busy script that would delay shutdown.
const SHUT_DOWN: &str = "Script killed by server shutdown";
/// The error raised in a script of the reader port, instead of making the node busy.
pub(super) const TOO_SLOW_FOR_READER: &str = "Script killed on the reader port after busy-reply-threshold";
/// The error for a return value whose reply would exceed `lua-memory-limit`.
const REPLY_TOO_LONG: &str = "ERR Script reply exceeds lua-memory-limit";
/// One pass over the Lua heap is free. A result costs more only if it contains a table or string many times.
const HEAP_BYTES_PER_FREE_STEP: usize = 4;

const UNDONE: CmdError = CmdError::new(
    "ERR Script ran longer than cluster-stuck-timeout and was undone, along with its transaction if any. \
     Split the work into shorter scripts, or raise cluster-stuck-timeout",
);
const UNKNOWN: CmdError = CmdError::new("ERR Unknown Redis command called from script");
const WRONG_ARITY: CmdError = CmdError::new("ERR Wrong number of args calling Redis command from script");
pub(super) const NOT_ALLOWED: CmdError = CmdError::new("ERR This Redis command is not allowed from script");
const READ_ONLY: CmdError = CmdError::new("ERR Write commands are not allowed from read-only scripts.");
const RO_COMMAND: CmdError =
    CmdError::new("ERR Can not execute a script with write flag using *_ro command.");
const NO_CLUSTER: CmdError = CmdError::new("ERR Can not run script on cluster, 'no-cluster' flag is set.");
const OOM: CmdError = CmdError::new(
    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
);

/// Writes a script's return value to a client's output buffer.
struct ClientReplyWriter<'a> {
    reply: &'a mut Reply,
    stats: &'a mut Stats,
    /// Set if the value contains an error that was not already counted.
    has_error: &'a mut bool,
    /// The work of converting the value so far.
    steps: usize,
}

impl ReplyWriter for ClientReplyWriter<'_> {
    fn record_steps(&mut self, total: usize) {
        self.steps = total;
    }
    fn null(&mut self) {
        self.reply.null();
    }
    fn bool(&mut self, value: bool) {
        self.reply.bool(value);
    }
    fn int(&mut self, value: i64) {
        self.reply.int(value);
    }
    fn bulk(&mut self, value: &[u8]) {
        self.reply.bulk(value);
    }
    fn status(&mut self, text: &[u8]) {
        self.reply.status(text);
    }
    fn error(&mut self, failure: &ScriptError) {
        self.reply.error(&failure.text);
        if !failure.counted {
            self.stats.count_error(error::code_of(&failure.text));
            *self.has_error = true;
        }
    }
    fn double(&mut self, value: f64) {
        self.reply.double(value);
    }
    fn big_number(&mut self, digits: &[u8]) {
        let space = |byte: &u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte };
        self.reply.big_number(&digits.iter().map(space).collect::<Vec<u8>>());
    }
    fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        let format = format.map(|b| if b.is_ascii() { b } else { b'?' });
        self.reply.verbatim(std::str::from_utf8(&format).unwrap_or("txt"), text);
    }
    fn array(&mut self, len: usize) {
        self.reply.array(len);
    }
    fn map(&mut self, len: usize) {
        self.reply.map(len);
    }
    fn set(&mut self, len: usize) {
        self.reply.set(len);
    }
}

impl Server {
    // ---- Admission ----

    /// Checks whether a script with these flags may run now. `read_only` is set for the `_RO` commands.
    pub(super) fn check_script(&self, flags: ScriptFlags, read_only: bool) -> Result<(), CmdError> {
        if self.scripting.scripts.is_running() {
            return Err(NOT_ALLOWED);
        }
        if flags.has(ScriptFlags::UNDECLARED) && self.has_stale_data() {
            return Err(checks::STALE);
        }
        if flags.has(ScriptFlags::NO_CLUSTER) && self.cluster.is_sharded(&self.config) {
            return Err(NO_CLUSTER);
        }
        if flags.has(ScriptFlags::UNDECLARED) || flags.has(ScriptFlags::NO_WRITES) {
            return Ok(());
        }
        if read_only {
            return Err(RO_COMMAND);
        }
        if !flags.has(ScriptFlags::ALLOW_OOM) && self.is_out_of_memory() {
            return Err(OOM);
        }
        Ok(())
    }

    /// Returns true if memory usage exceeded `maxmemory` when the current command started.
    fn is_out_of_memory(&self) -> bool {
        self.config.maxmemory.bytes() > 0 && self.memory.eviction.out_of_memory
    }

    // ---- Execution ----

    /// Runs the script that the caller has prepared on its VM, until it ends or is suspended.
    pub(super) fn run_script(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        target: ScriptTarget,
        flags: ScriptFlags,
        read_only: bool,
    ) -> CmdResult {
        self.scripting.scripts.start(target, flags, read_only, self.time.now.mono_ns);
        if let Some(mut router) = self.router() {
            router.record_script_keys(command, &args);
        }
        let script_client = self.scripting.client.as_mut().expect("no other script is running");
        script_client.inherit_from(client);
        self.scripting.attach_debugger();
        let step = self.scripting.scripts.vm().start();
        // A script from the primary or from an internal client is never suspended. The exception is AOF
        // replay: it uses an internal client, but its scripts can be suspended.
        let is_normal_client = client.index != ClientIndex::INTERNAL && client.role != ClientRole::Primary;
        let can_suspend = (is_normal_client || self.lifecycle.is_replaying())
            && !self.scripting.is_debugging()
            && !client.conn.is_reader();
        if self.drive(step, can_suspend) {
            self.finish_script(client, command, can_suspend)
        } else {
            Ok(Outcome::Suspend)
        }
    }

    /// Handles the script's steps. Returns true when the script has ended, or false if it must be suspended.
    fn drive(&mut self, mut step: ScriptStep, can_suspend: bool) -> bool {
        loop {
            step = match step {
                ScriptStep::Call => self.handle_script_call(),
                ScriptStep::AclCheck => self.handle_acl_check(),
                ScriptStep::Line => self.debug_line(),
                ScriptStep::Interrupt if self.scripting.is_debugging() => {
                    self.scripting.debug_interrupt(&self.time.clock)
                }
                ScriptStep::Interrupt if can_suspend && self.poll_should_yield() => return false,
                ScriptStep::Interrupt
                    if self
                        .scripting
                        .client
                        .as_ref()
                        .is_some_and(|client| self.is_reader_overdue(client)) =>
                {
                    self.scripting.scripts.vm().kill(TOO_SLOW_FOR_READER)
                }
                ScriptStep::Interrupt => self.scripting.scripts.vm().proceed(),
                ScriptStep::Done => return true,
            };
        }
    }

    /// Returns true if the script must yield to the event loop. A script first yields when it reaches
    /// `busy-reply-threshold`. After that it is busy and yields at the end of each time slice. Uses the
    /// cached time.
    fn should_yield(&self) -> bool {
        let now_ns = self.time.now.mono_ns;
        // Yield early if the lease is lost. Another node may have become leader, and the server cannot handle
        // that event while the script is running.
        let has_lost_lease = || self.cluster.node().is_some_and(|cluster| cluster.has_lost_lease());
        self.scripting.scripts.run.as_ref().is_some_and(|run| {
            let ms = (now_ns - run.start_ns) / 1_000_000;
            if run.busy {
                now_ns >= self.scripting.slice_end_ns
            } else {
                (1..=ms).contains(&self.config.busy_reply_threshold)
                    || (ms >= LEASE_CHECK_AFTER_MS && has_lost_lease())
            }
        })
    }

    /// A script of the reader port ends where another one would become busy. A busy node is not ready, and so
    /// loses the clients of its service port too, and SCRIPT KILL might not reach this node. The scripts of a
    /// transaction share the limit.
    pub(super) fn is_reader_overdue(&self, client: &Client) -> bool {
        client.conn.is_reader() && {
            let ms = self.time.clock.mono_ns().saturating_sub(self.unit.time_ns) / 1_000_000;
            match self.config.busy_reply_threshold {
                0 => ms >= READER_SCRIPT_FALLBACK_MS,
                limit_ms => ms >= limit_ms,
            }
        }
    }

    /// Like `should_yield`, but reads the clock first. The first time that the result is true, the script is
    /// marked as busy.
    fn poll_should_yield(&mut self) -> bool {
        self.time.refresh();
        let should_yield = self.should_yield();
        let Some(run) = &mut self.scripting.scripts.run else { return false };
        if run.busy {
            self.unit.time_ns = self.time.now.mono_ns;
            return should_yield;
        }
        if !should_yield {
            return false;
        }
        run.busy = true;
        let ms = (self.time.now.mono_ns - run.start_ns) / 1_000_000;
        if ms >= self.config.busy_reply_threshold {
            let kill_command =
                if matches!(run.target, ScriptTarget::Script(_)) { "SCRIPT KILL" } else { "FUNCTION KILL" };
            let name = self.scripting.scripts.running_name();
            log::warn!(
                "Slow script detected: still in execution after {ms} milliseconds. You can try killing the \
                 script using the {kill_command} command. Script name is: {}. Its caller is {}",
                String::from_utf8_lossy(&name),
                self.scripting.client.as_ref().expect("no command of the script is running").log_label()
            );
        }
        self.refresh_derived_state();
        true
    }

    /// Runs the command that the script called and resumes the script with the reply.
    fn handle_script_call(&mut self) -> ScriptStep {
        // Refresh the clock so that the time spent in Lua is not charged to this command.
        self.time.refresh();
        let mut client = self.scripting.client.take().expect("one command of a script runs at a time");
        self.scripting.record_lua_memory();
        let mut args = std::mem::take(&mut self.scripting.args);
        match self.copy_call_args(&client, &mut args) {
            Ok(()) => self.run_for_script(&mut client, args.as_args()),
            Err(limit) => self.reply_error(&mut client, &limit.into()),
        }
        args.clear();
        self.scripting.args = args;
        self.limits().update_request(&client);
        // The VM schedules its interrupts by counting Lua instructions, and does not notice the time spent in
        // commands. Force an interrupt if this command has used up the script's time.
        let should_yield = self.should_yield();
        let vm = self.scripting.scripts.vm();
        if should_yield {
            vm.interrupt_after_reply();
        }
        let step = match client.reply.as_contiguous() {
            Some(reply) => vm.reply(reply),
            None => vm.reply(&client.reply.take()),
        };
        client.reply.clear();
        self.scripting.client = Some(client);
        step
    }

    /// Copies the arguments of a `redis.call` into `args`. The total size is checked first, because a script
    /// can pass one large string thousands of times.
    fn copy_call_args(&mut self, client: &Client, args: &mut OwnedArgs) -> Result<(), Exceeded> {
        args.clear();
        let len = |arg| if let CallArg::Bytes(bytes) = arg { bytes.len() } else { 0 };
        let bytes = self.scripting.scripts.vm().args().map(len).sum::<usize>();
        if self.scripting.scripts.vm().has_reached_limit() {
            // The script has caught that error, and would continue without what it could not compute.
            return Err(self.limits().stop_for_lua_heap());
        }
        self.limits().reserve_script_args(client, bytes)?;
        for arg in self.scripting.scripts.vm().args() {
            match arg {
                CallArg::Bytes(bytes) => args.push(bytes),
                CallArg::Number(number) => args.push_with(|text| push_number(text, number)),
            }
        }
        Ok(())
    }

    /// Runs a command entered in the debugger as if the script had called it.
    fn run_for_debugger(&mut self, argv: &[Vec<u8>]) {
        let mut client = self.scripting.client.take().expect("no script command is running");
        let argv: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
        self.run_for_script(&mut client, OwnedArgs::from_slices(&argv).as_args());
        client.reply.clear();
        self.scripting.client = Some(client);
    }

    /// Runs a command for the script. Afterward, the output buffer of `client` contains only that reply.
    fn run_for_script(&mut self, client: &mut Client, args: Args<'_>) {
        // The AOF and replicas share one stream, so a write that `redis.set_repl` sends to either reaches
        // both. The flag of an absent consumer does not count. A cluster ignores the flags, because it would
        // lose an acknowledged write that is not in the Raft log.
        let has_backlog = self.repl_stream.backlog_size() > 0;
        let may_have_aof = !has_backlog || self.persistence.aof.state() != AofState::Off;
        let vm = self.scripting.scripts.vm();
        client.reply.proto = if vm.resp() == 3 { Proto::Resp3 } else { Proto::Resp2 };
        let is_wanted =
            (has_backlog && vm.propagates_to_replicas()) || (may_have_aof && vm.propagates_to_aof());
        let skips_propagation = !is_wanted && !self.cluster.is_enabled();
        let mark = client.reply.mark();
        if let Some((debugger, vm)) = self.scripting.logging_debugger() {
            debugger.log_call(vm, &args.iter().collect::<Vec<_>>());
        }
        match self.admit_script_command(client, args) {
            Ok(command) => {
                let outer = std::mem::replace(&mut self.unit.propagation_disabled, skips_propagation);
                self.call_non_blocking(client, command, args, KeyHashHint::default());
                self.unit.propagation_disabled = outer;
                if let Some((debugger, vm)) = self.scripting.logging_debugger() {
                    debugger.log_reply(vm, &client.reply.copy_since(mark));
                }
            }
            Err(error) => {
                if let Some((debugger, vm)) = self.scripting.logging_debugger() {
                    debugger.log_rejection(vm, error.as_bytes());
                }
                self.reply_error(client, &error);
            }
        }
    }

    /// Looks up the command and runs the admission checks for commands called from a script.
    fn admit_script_command(
        &mut self,
        client: &Client,
        args: Args<'_>,
    ) -> Result<&'static Command, CmdError> {
        let command = self.table.resolve(&args).ok_or(UNKNOWN)?;
        let result = self.check_script_command(client, command, &args);
        if result.is_err() {
            self.stats.commands.record_rejection(command.id);
        }
        result.map(|()| command)
    }

    fn check_script_command(
        &mut self,
        client: &Client,
        command: &'static Command,
        args: &Args<'_>,
    ) -> Result<(), CmdError> {
        if !command.is_runnable(args) {
            let unknown = !command.subcommands.is_empty() && args.len() > 1;
            return Err(if unknown { UNKNOWN } else { WRONG_ARITY });
        }
        // Even DEBUG SET-DISABLE-DENY-SCRIPTS does not allow a script to call the commands that run or modify
        // scripts.
        let denied = !self.config.debug.allow_denied_in_scripts || command.acl.has(Acl::SCRIPTING);
        if command.has_flag(Flags::NOSCRIPT) && denied {
            return Err(NOT_ALLOWED);
        }
        let run = self.scripting.scripts.run.as_ref().expect("a script runs");
        let (wrote, allow_oom) = (run.wrote, run.allow_oom);
        // As in Redis, the error for a stale replica takes precedence.
        let writes = command.spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE);
        if run.read_only && writes && !self.is_too_stale_for(command) {
            return Err(READ_ONLY);
        }
        if let Err(Rejection::Error(error)) = self.admit_in_script(client, command, args, wrote) {
            return Err(error);
        }
        // A script that has already written may exceed `maxmemory`, so that it stays atomic.
        if command.has_flag(Flags::DENYOOM) && !allow_oom && !wrote && self.is_out_of_memory() {
            return Err(error::OOM);
        }
        // Unlike `maxmemory`, the guard does not count a write command that has changed nothing.
        if !allow_oom && !self.limits().has_written() && adds_data(command) {
            refuse_if(self, MemoryGuard::blocks_request)?;
        }
        if command.has_flag(Flags::WRITE)
            && let Some(run) = &mut self.scripting.scripts.run
        {
            run.wrote = true;
        }
        Ok(())
    }

    /// Implements `redis.acl_check_cmd`.
    fn handle_acl_check(&mut self) -> ScriptStep {
        let client = self.scripting.client.take().expect("no script command is running");
        let mut args = std::mem::take(&mut self.scripting.args);
        let fits = self.copy_call_args(&client, &mut args).is_ok();
        let view = args.as_args();
        let command = if fits { self.table.resolve(&view) } else { None };
        let command = match command {
            Some(command) if command.is_runnable(&view) => Ok(command),
            Some(command) if !command.spec.accepts_argc(view.len()) => Err(InvalidCall::WrongArity),
            _ => Err(InvalidCall::UnknownCommand),
        };
        let request =
            command.map(|command| client.acl_request(command, view, self.keyspace.databases(), &self.config));
        let can_run = request.map(|request| client.is_allowed_by_acl(&request));
        self.scripting.args = args;
        self.scripting.client = Some(client);
        self.scripting.scripts.vm().reply_acl_check(can_run)
    }

    /// Writes the script's return value as the client's reply and ends the run. The script can be suspended
    /// between chunks of a large reply.
    fn finish_script(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        can_suspend: bool,
    ) -> CmdResult {
        let too_long =
            if self.scripting.is_limited_by_budget { Exceeded::Memory.message() } else { REPLY_TOO_LONG };
        let has_reached_limit = self.scripting.scripts.vm().take_limit_reached();
        let result = loop {
            let max_bytes = self.limits().limit_script_reply(client);
            let ScriptState { scripts, reply_has_error, .. } = &mut self.scripting;
            let (reply, stats) = (&mut client.reply, &mut self.stats);
            let mut writer = ClientReplyWriter { reply, stats, has_error: reply_has_error, steps: 0 };
            let result = scripts.finish(&mut writer, too_long);
            let free_steps = || scripts.used_bytes() / HEAP_BYTES_PER_FREE_STEP;
            let is_too_slow =
                result.is_none() && writer.steps.saturating_sub(free_steps()) > self.budget.work_limit();
            // The reply is written in chunks. Each chunk may fit the limit even though the whole reply does
            // not, so also stop once the earlier chunks have used up the memory.
            let is_full = client.reply.is_full() || (result.is_none() && max_bytes == 0);
            client.reply.remove_limit();
            if (is_full || is_too_slow) && result.is_none() {
                scripts.clear_run();
            }
            match result {
                _ if is_full => break Err(self.limits().drop_reply(client, max_bytes)),
                _ if is_too_slow => break Err(self.limits().stop_for_reply(client, Exceeded::Work).into()),
                Some(Ok(())) => break Ok(Outcome::Done),
                Some(Err(failure)) if has_reached_limit && !failure.counted => {
                    break Err(self.heap_limit_error(failure));
                }
                Some(Err(failure)) if failure.counted => break Err(CmdError::counted(failure.text)),
                Some(Err(failure)) => break Err(CmdError::text(failure.text)),
                None if can_suspend && self.poll_should_yield() => return Ok(Outcome::Suspend),
                None => {}
            }
        };
        self.limits().end_nested_commands(client);
        self.scripting.shrink();
        if std::mem::take(&mut self.scripting.reply_has_error) {
            self.stats.commands.record_failure(command.id);
        }
        result
    }

    /// Adds the name of the option to Lua's own error.
    #[cold]
    fn heap_limit_error(&mut self, failure: ScriptError) -> CmdError {
        self.limits().stop_for_lua_heap();
        let option =
            if self.scripting.is_limited_by_budget { "request-memory-limit" } else { "lua-memory-limit" };
        CmdError::text([&failure.text, format!(" The Lua heap has reached {option}.").as_bytes()].concat())
    }

    // ---- Busy scripts ----

    /// Blocks `client` on its suspended script and keeps its execution unit open.
    #[cold]
    pub(super) fn suspend(&mut self, client: &mut Client) {
        self.scripting.suspended_reply_mode = client.reply_mode;
        self.blocked.block(client, BlockReason::Script);
        self.unit.keep_open();
    }

    /// Runs the suspended script, if any, for one time slice.
    pub(super) fn resume_suspended(&mut self, deadline_ns: u64) {
        let Some(mut client) = self.scripting.suspended.take() else { return };
        self.time.refresh();
        self.scripting.slice_end_ns = deadline_ns;
        self.keyspace.touch_on_access = !client.flags.no_touch;
        let is_shutting_down = self.lifecycle.is_shutting_down();
        let run = self.scripting.scripts.run.as_mut();
        // Shutdown kills a read-only script. A script that has written must finish, or the saved data would
        // contain half of its effects.
        let kill = run
            .and_then(|run| run.kill_reason.take().or((is_shutting_down && !run.wrote).then_some(SHUT_DOWN)));
        // Update the flag that exempts the script from the request budget. Other clients' commands may have
        // changed that flag since the last time slice.
        self.limits().update_exemption(&client);
        let call_start = self.resume_command(&client);
        let ended = with_activity(&client_activity(&client), || {
            let vm = self.scripting.scripts.vm();
            let step = match kill {
                Some(reason) => vm.kill(reason),
                None => vm.proceed(),
            };
            if self.drive(step, true) { self.finish_calls(&mut client) } else { None }
        });
        // The first part of the reply was already sent or dropped according to the CLIENT REPLY mode at the
        // time of the first suspension. The rest of the reply must be treated the same way. A CLIENT REPLY
        // ON later in the same transaction therefore takes effect only after EXEC.
        let initial_mode = self.scripting.suspended_reply_mode;
        let requested_mode = std::mem::replace(&mut client.reply_mode, initial_mode);
        match ended {
            Some(_) if client.role == ClientRole::Internal => {
                self.leave_unit();
                self.unit.client_id = call_start.outer_client_id;
                self.resume_aof_load_after_script(client);
            }
            Some(call) if std::mem::take(&mut self.scripting.is_undone) => {
                self.leave_unit();
                self.unit.client_id = call_start.outer_client_id;
                self.report_undone_script(client, call.mark);
            }
            Some(call) => {
                // Earlier slices may have written the start of the reply, so hold all unsent output.
                let (mark, output_offset) = (call.mark, client.bytes_out);
                let call_start = CallStart { mark, output_offset, reply_mode: initial_mode, ..call_start };
                self.blocked.unblock(&mut client);
                self.finish_command(&mut client, call.command, Some(&call.args.as_args()), call_start);
                if requested_mode != initial_mode {
                    client.reply_mode = requested_mode.after_command();
                }
                self.with_users(|users| users.refresh_running_client(&mut client));
                self.clients.check_in(client);
                self.restore_from_log();
            }
            None => {
                if client.reply_mode != ReplyMode::On {
                    client.reply.rewind(call_start.mark);
                }
                self.unit.client_id = call_start.outer_client_id;
                self.defer_reply(&mut client, &call_start);
                client.reply_mode = requested_mode;
                self.scripting.suspended = Some(client);
            }
        }
    }

    /// Replaces the reply from `mark` on with an error, and closes the client. The error is not held, because
    /// it reveals no data. Without the error, a library would send the script to the next leader too.
    fn report_undone_script(&mut self, mut client: Box<Client>, mark: ReplyMark) {
        self.blocked.unblock(&mut client);
        client.reply.rewind(mark);
        if client.reply_mode == ReplyMode::On {
            self.reply_error(&mut client, &UNDONE);
        }
        client.close_after_reply();
        self.clients.check_in(client);
        self.clients.release_held_replies(self.repl_stream.durable_offset());
    }

    /// Completes the calls that were waiting for the script and returns the outermost one. Returns `None` if
    /// this script, or a later one in the same transaction, was suspended again.
    fn finish_calls(&mut self, client: &mut Client) -> Option<SuspendedCall> {
        let script = self.scripting.calls.remove(0);
        let result = self.finish_script(client, script.command, true);
        if matches!(result, Ok(Outcome::Suspend)) {
            self.scripting.calls.insert(0, script);
            return None;
        }
        self.refresh_derived_state();
        let (args, mark) = (script.args.as_args(), script.mark);
        self.finish_call(client, script.command, args, mark, script.start_ns, result);
        let Some(exec) = self.scripting.calls.pop() else { return Some(script) };
        let queue = self.scripting.queue.take().expect("EXEC saved its queue");
        if matches!(self.exec_queue(client, queue), Outcome::Suspend) {
            self.scripting.calls.push(exec);
            return None;
        }
        let mark = client.reply.mark();
        let done = Ok(Outcome::Done);
        self.finish_call(client, exec.command, exec.args.as_args(), mark, exec.start_ns, done);
        self.notifier().feed_monitors(client, exec.command, exec.args.as_args());
        Some(exec)
    }
}

/// Formats a Lua number as a command argument: exact integers without a decimal point or exponent, and other
/// values in their shortest form.
fn push_number(text: &mut Vec<u8>, number: f64) {
    const EXACT: f64 = 9_007_199_254_740_992.0;
    if number.trunc() == number && (-EXACT..=EXACT).contains(&number) {
        num::push_i64(text, number as i64);
    } else {
        num::push_f64(text, number);
    }
}

impl ScriptState {
    /// A script can declare flags, such as `no-writes`. Returns the variant of `command` that has the
    /// corresponding command flags. `args` identifies the script. Admission checks use the variant's flags
    /// instead of the flags of `command`.
    #[cold]
    pub(crate) fn script_variant(&self, command: &'static Command, args: &Args<'_>) -> &'static Command {
        let Handler::Script(_, source) = command.handler else { return command };
        let cache = &self.scripts.cache;
        let arg = args.get(1);
        let flags = match source {
            ScriptSource::Sha => cache.find_sha(arg).map(|id| cache.get(id).flags),
            ScriptSource::Function => self.scripts.functions.find(arg).map(|f| f.flags),
            ScriptSource::Body => match cache.find_body(arg) {
                Some(id) => Some(cache.get(id).flags),
                None => parse_script_shebang(arg).ok().map(|(flags, _)| flags),
            },
        };
        match flags {
            Some(flags) if !flags.has(ScriptFlags::UNDECLARED) => command.variants[flags.variant()],
            _ => command,
        }
    }

    /// Implements SCRIPT KILL and FUNCTION KILL: makes the suspended script fail when it is next resumed.
    pub(super) fn kill_script(&mut self, source: ScriptSource) -> Result<(), CmdError> {
        let busy = self.busy_error();
        let Some(run) = &mut self.scripts.run else {
            return Err(CmdError::new("NOTBUSY No scripts in execution right now."));
        };
        if run.wrote {
            return Err(CmdError::new(
                "UNKILLABLE Sorry the script already executed write commands against the dataset. You can \
                 either wait the script termination or kill the server in a hard way using the SHUTDOWN \
                 NOSAVE command.",
            ));
        }
        let is_function = matches!(run.target, ScriptTarget::Function(_));
        if is_function != (source == ScriptSource::Function) {
            return Err(busy);
        }
        log::info!("Lua script killed by user with SCRIPT KILL.");
        run.kill_reason = Some(KILLED);
        Ok(())
    }

    /// Records a call that completes when the suspended script ends.
    #[cold]
    pub(super) fn push_suspended_call(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        mark: ReplyMark,
        start_ns: u64,
    ) {
        self.calls.push(SuspendedCall { command, args: args.to_owned(), mark, start_ns });
    }

    /// Saves the commands that EXEC must run after the suspended script.
    pub(super) fn suspend_queue(&mut self, queue: MultiQueue) {
        self.queue = Some(queue);
    }

    /// Takes ownership of the client of a suspended script, which stays checked out of the registry.
    #[cold]
    pub(super) fn store_suspended_client(&mut self, client: Box<Client>) {
        self.suspended = Some(client);
    }
}

/// Returns true if scripts must be interrupted periodically to check `busy-reply-threshold`.
pub(super) fn should_interrupt_scripts(config: &Config) -> bool {
    config.busy_reply_threshold > 0
}
