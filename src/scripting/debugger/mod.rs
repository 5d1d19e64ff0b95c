//! The Lua debugger (LDB): stepping, breakpoints and the debugger commands. When a script stops, the debugger
//! sends the reason over a [`DebuggerConn`] and executes the user's commands until one resumes the script.
//! Redis commands that the user enters are returned to the caller as [`DebuggerAction::Command`].
//!
//! The commands and output match what `redis-cli --ldb` expects from Redis 7.4.
//!
//! A session alternates between the states *running* and *stopped*. While the code of an `eval` command runs,
//! the session is in a third state, *evaluating*.

mod protocol;
#[cfg(test)]
mod tests;

use aikv_lua::{DEBUG_LOG_BYTES_MAX, DebugLogLevel, ScriptStep, StopInfo, Vm};
use aikv_sys::clock::Clock;
use aikv_sys::util::num::parse_i64;
use aikv_sys::util::text::eq_ignore_case;
use protocol::{CommandInput, InputError, encode, format_reply, leading_number};
use std::io::{Read, Write};

/// A blocking connection to the debugger's client. An error or EOF means that the client has disconnected.
pub trait DebuggerConn: Read + Write {}

impl<T: Read + Write> DebuggerConn for T {}

const BREAKPOINTS_MAX: usize = 64;
/// Default length in bytes at which values and replies are truncated.
const MAXLEN: usize = 256;
/// The smallest nonzero length that `maxlen` can set.
const MAXLEN_MIN: usize = 60;
/// Maximum number of arguments shown for a Redis command.
const ARGS_SHOWN: usize = 10;
/// Number of lines that `list` shows on each side of the current line.
const CONTEXT_LINES: i64 = 5;

const ABORTED: &str = "script aborted for user request";
const PROTOCOL_ERROR: &str = "protocol error";
const INPUT_TOO_LARGE: &str = "max client buffer reached";
const CLIENT_GONE: &str = "timeout during Lua debugging with client closing connection";
const EVAL_TIMEOUT: &str = "evaluation timed out";

const HELP: &[&str] = &[
    "AiKv Lua debugger help:",
    "[h]elp               Show this help.",
    "[s]tep               Run the current line and stop at the next.",
    "[n]ext               Alias for step.",
    "[c]ontinue           Run until the next breakpoint.",
    "[l]ist               Show the lines around the current one.",
    "[l]ist [line]        Show the lines around [line]; 0 means the current line.",
    "[l]ist [line] [ctx]  Show [ctx] lines before and after [line].",
    "[w]hole              Show the whole script.",
    "[p]rint              Show all local variables.",
    "[p]rint <var>        Show a variable: a local variable, KEYS or ARGV.",
    "[b]reak              Show the breakpoints.",
    "[b]reak <line>       Add a breakpoint.",
    "[b]reak -<line>      Remove a breakpoint.",
    "[b]reak 0            Remove all breakpoints.",
    "[t]race              Show a backtrace.",
    "[e]val <code>        Run Lua code (without access to local variables).",
    "[r]edis <cmd>        Run a Redis command. Alias: server <cmd>.",
    "[m]axlen [len]       Truncate values and replies to [len] bytes; 0 means no limit.",
    "[a]bort              Abort the script. In sync mode, its writes are kept.",
    "",
    "Functions that scripts can call:",
    "redis.debug(...)     Show values in this session.",
    "redis.breakpoint()   Stop at the next line.",
];

/// The debugger commands: abbreviation, full name and action.
const COMMANDS: &[(&str, &str, DebuggerCommand)] = &[
    ("h", "help", DebuggerCommand::Help),
    ("s", "step", DebuggerCommand::Step),
    ("n", "next", DebuggerCommand::Step),
    ("c", "continue", DebuggerCommand::Continue),
    ("l", "list", DebuggerCommand::List),
    ("w", "whole", DebuggerCommand::Whole),
    ("p", "print", DebuggerCommand::Print),
    ("b", "break", DebuggerCommand::Break),
    ("t", "trace", DebuggerCommand::Trace),
    ("e", "eval", DebuggerCommand::Eval),
    ("r", "redis", DebuggerCommand::Redis),
    ("r", "server", DebuggerCommand::Redis),
    ("m", "maxlen", DebuggerCommand::Maxlen),
    ("a", "abort", DebuggerCommand::Abort),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DebuggerCommand {
    Help,
    Step,
    Continue,
    List,
    Whole,
    Print,
    Break,
    Trace,
    Eval,
    Redis,
    Maxlen,
    Abort,
}

/// The caller's next task after the debugger returns control.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DebuggerAction {
    /// The script was resumed and has yielded again. The caller handles the `ScriptStep`.
    Step(ScriptStep),
    /// The user entered a Redis command. The caller runs it, logs it with [`Debugger::log_call`] and
    /// [`Debugger::log_reply`] or [`Debugger::log_rejection`], and then calls [`Debugger::on_command_done`].
    Command(Vec<Vec<u8>>),
}

/// The reason the script stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    Step,
    Breakpoint,
    BreakpointCall,
    Timeout,
}

/// The state of a debugging session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionState {
    Running,
    /// Stopped at this line and reading debugger commands.
    Stopped(i32, StopReason),
    /// Stopped at this line and running an `eval`. The last field is the monotonic time at which the `eval`
    /// started, in nanoseconds.
    Evaluating(i32, StopReason, u64),
}

/// One debugging session for one script.
pub(crate) struct Debugger {
    source: Vec<Vec<u8>>,
    breakpoints: Vec<i64>,
    /// Step mode: stop at the next line and log the commands that the current line calls.
    stepping: bool,
    /// Length in bytes at which values and replies are truncated, or `None` for no limit.
    maxlen: Option<usize>,
    /// The truncation hint has been shown or is no longer needed.
    hint_shown: bool,
    input: CommandInput,
    /// A write to the client failed, possibly in the middle of a message.
    disconnected: bool,
    state: SessionState,
    /// When the script was last resumed, on the monotonic clock.
    start_ns: u64,
    limit_ms: u64,
}

impl Debugger {
    /// Creates a session that stops at the first line of `body`. If the script runs for `limit_ms` without
    /// reaching a breakpoint or step, the debugger interrupts it and waits for commands. An `eval` that runs
    /// for `limit_ms` is aborted. `now_ns` is monotonic time.
    pub(crate) fn new(body: &[u8], limit_ms: u64, now_ns: u64) -> Debugger {
        let len = body.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
        let lines = body[..len].split(|byte| *byte == b'\n').map(<[u8]>::to_vec);
        Debugger {
            source: lines.take(if len == 0 { 0 } else { usize::MAX }).collect(),
            breakpoints: Vec::new(),
            stepping: true,
            maxlen: Some(MAXLEN),
            hint_shown: false,
            input: CommandInput::default(),
            disconnected: false,
            state: SessionState::Running,
            start_ns: now_ns,
            limit_ms,
        }
    }

    // ---- Script events ----

    /// Installs the line hook. Must be called before the script starts.
    pub(crate) fn attach(&mut self, vm: &mut Vm) {
        vm.enable_line_hook();
        vm.set_debug_log_level(self.log_level());
    }

    /// Handles [`ScriptStep::Line`]. Either resumes the script immediately or stops and processes debugger
    /// commands.
    pub(crate) fn on_line(
        &mut self,
        vm: &mut Vm,
        conn: &mut dyn DebuggerConn,
        clock: &Clock,
    ) -> DebuggerAction {
        if let SessionState::Evaluating(line, reason, _) = self.state {
            self.state = SessionState::Stopped(line, reason);
            self.log_eval_result(vm);
            self.flush_log(vm, conn);
            return self.command_loop(vm, conn, clock);
        }
        let stop = vm.stop_info();
        let Some(reason) = self.stop_reason(stop, clock) else { return DebuggerAction::Step(vm.proceed()) };
        self.state = SessionState::Stopped(stop.line, reason);
        self.stepping = false;
        vm.set_debug_log_level(self.log_level());
        let reason_text = match reason {
            StopReason::Step => "step over",
            StopReason::Breakpoint => "break point",
            StopReason::BreakpointCall => "redis.breakpoint() called",
            StopReason::Timeout => "timeout reached, infinite loop?",
        };
        vm.debug_log().push(format!("* Stopped at {}, stop reason = {reason_text}", stop.line).into_bytes());
        self.log_line(vm, stop.line.into());
        self.flush_log(vm, conn);
        self.command_loop(vm, conn, clock)
    }

    /// Handles [`ScriptStep::Interrupt`], and aborts an `eval` that has timed out.
    pub(crate) fn on_interrupt(&mut self, vm: &mut Vm, clock: &Clock) -> ScriptStep {
        match self.state {
            SessionState::Evaluating(_, _, start_ns) if self.is_timed_out(start_ns, clock) => {
                vm.kill(EVAL_TIMEOUT)
            }
            _ => vm.proceed(),
        }
    }

    /// Continues the session after the caller has run a [`DebuggerAction::Command`].
    pub(crate) fn on_command_done(
        &mut self,
        vm: &mut Vm,
        conn: &mut dyn DebuggerConn,
        clock: &Clock,
    ) -> DebuggerAction {
        self.flush_log(vm, conn);
        self.command_loop(vm, conn, clock)
    }

    /// Sends the remaining output and the end-of-session marker.
    pub(crate) fn finish(&mut self, vm: &mut Vm, conn: &mut dyn DebuggerConn) {
        vm.debug_log().push(b"<endsession>".to_vec());
        self.flush_log(vm, conn);
    }

    /// Returns true if a write to the client failed. Nothing more may be sent, because the last message may
    /// be incomplete.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.disconnected
    }

    /// Sends the buffered output lines as one reply.
    fn flush_log(&mut self, vm: &mut Vm, conn: &mut dyn DebuggerConn) {
        let lines = vm.debug_log().take();
        self.disconnected = self.disconnected || conn.write_all(&encode(lines)).is_err();
    }

    fn is_timed_out(&self, start_ns: u64, clock: &Clock) -> bool {
        clock.mono_ns().saturating_sub(start_ns) / 1_000_000 >= self.limit_ms
    }

    /// Returns the reason to stop at this line, or `None` to keep running.
    fn stop_reason(&self, stop: StopInfo, clock: &Clock) -> Option<StopReason> {
        let is_breakpoint = stop.in_script && self.breakpoints.contains(&stop.line.into());
        match () {
            () if stop.breakpoint_called => Some(StopReason::BreakpointCall),
            () if is_breakpoint => Some(StopReason::Breakpoint),
            () if self.stepping && stop.in_script => Some(StopReason::Step),
            () if stop.is_count_event && self.is_timed_out(self.start_ns, clock) => Some(StopReason::Timeout),
            () => None,
        }
    }

    /// Switches the session back to running and restarts the timeout.
    fn set_running(&mut self, vm: &mut Vm, clock: &Clock) {
        self.state = SessionState::Running;
        self.start_ns = clock.mono_ns();
        vm.set_debug_log_level(self.log_level());
    }

    fn log_level(&self) -> DebugLogLevel {
        if self.stepping { DebugLogLevel::Errors } else { DebugLogLevel::Explicit }
    }

    // ---- Redis commands ----

    /// Returns true if the next Redis command should be logged. That is the case if the user entered the
    /// command, or if the script called it in step mode.
    pub(crate) fn should_log_calls(&self) -> bool {
        match self.state {
            SessionState::Running => self.stepping,
            SessionState::Stopped(..) => true,
            SessionState::Evaluating(..) => false,
        }
    }

    /// Logs a Redis command before it runs.
    pub(crate) fn log_call(&self, vm: &mut Vm, args: &[&[u8]]) {
        let mut line = b"<redis>".to_vec();
        let capacity = vm.debug_log().remaining() / 2;
        for arg in args.iter().take(ARGS_SHOWN) {
            line.push(b' ');
            line.extend_from_slice(&arg[..arg.len().min(capacity.saturating_sub(line.len()))]);
        }
        if args.len() > ARGS_SHOWN {
            line.extend_from_slice(format!(" ... ({} more)", args.len() - ARGS_SHOWN - 1).as_bytes());
        }
        vm.debug_log().push(line);
    }

    /// Logs the error for a rejected command. `error` starts with the error code.
    pub(crate) fn log_rejection(&self, vm: &mut Vm, error: &[u8]) {
        let line = match error.strip_prefix(b"ERR ") {
            Some(text) => [b"<error> ", text].concat(),
            None => [b"<error> -", error].concat(),
        };
        vm.debug_log().push(line);
    }

    /// Logs the reply to a Redis command.
    pub(crate) fn log_reply(&mut self, vm: &mut Vm, reply: &[u8]) {
        if reply.first() == Some(&b'-') {
            vm.debug_log().push([b"<error> ", reply.trim_ascii_end()].concat());
        }
        let mut line = b"<reply> ".to_vec();
        let _rest = format_reply(&mut line, reply, self.max_value_len(vm));
        self.log_value(vm, line);
    }

    // ---- Command loop ----

    /// Executes debugger commands until one resumes the script or asks the caller to run a Redis command.
    fn command_loop(&mut self, vm: &mut Vm, conn: &mut dyn DebuggerConn, clock: &Clock) -> DebuggerAction {
        loop {
            let args = match self.read_command(conn) {
                Ok(Some(args)) => args,
                Ok(None) => return DebuggerAction::Step(self.resume_detached(vm, clock)),
                Err(error) => {
                    self.set_running(vm, clock);
                    return DebuggerAction::Step(vm.kill(match error {
                        InputError::Protocol => PROTOCOL_ERROR,
                        InputError::TooLarge => INPUT_TOO_LARGE,
                    }));
                }
            };
            if let Some(next) = self.execute(args, vm, clock) {
                return next;
            }
            self.flush_log(vm, conn);
        }
    }

    /// Blocks until a complete command arrives. Returns `None` if the client has disconnected.
    fn read_command(&mut self, conn: &mut dyn DebuggerConn) -> Result<Option<Vec<Vec<u8>>>, InputError> {
        loop {
            if self.disconnected {
                return Ok(None);
            }
            if let Some(args) = self.input.next_command()? {
                return Ok(Some(args));
            }
            let mut bytes = [0; 16 * 1024];
            match conn.read(&mut bytes) {
                Ok(0) | Err(_) => return Ok(None),
                Ok(read) => self.input.push(&bytes[..read])?,
            }
        }
    }

    /// Resumes the script without breakpoints after the client has disconnected. A script that was stopped by
    /// the timeout is killed instead, because it may never finish.
    fn resume_detached(&mut self, vm: &mut Vm, clock: &Clock) -> ScriptStep {
        let is_endless = matches!(self.state, SessionState::Stopped(_, StopReason::Timeout));
        self.breakpoints.clear();
        self.set_running(vm, clock);
        if is_endless { vm.kill(CLIENT_GONE) } else { vm.proceed() }
    }

    /// Executes one debugger command. Returns `None` if the script remains stopped; the reply is then in the
    /// debug log.
    fn execute(&mut self, args: Vec<Vec<u8>>, vm: &mut Vm, clock: &Clock) -> Option<DebuggerAction> {
        let SessionState::Stopped(line, reason) = self.state else { unreachable!("the script is stopped") };
        let named = |short: &str, long: &str| {
            eq_ignore_case(&args[0], short.as_bytes()) || eq_ignore_case(&args[0], long.as_bytes())
        };
        let action =
            COMMANDS.iter().find(|(short, long, _)| named(short, long)).map(|(_, _, action)| *action);
        match action {
            Some(DebuggerCommand::Help) => {
                for line in HELP {
                    vm.debug_log().push(line.as_bytes().to_vec());
                }
            }
            Some(DebuggerCommand::Step) => {
                self.stepping = true;
                self.set_running(vm, clock);
                return Some(DebuggerAction::Step(vm.proceed()));
            }
            Some(DebuggerCommand::Continue) => {
                self.set_running(vm, clock);
                return Some(DebuggerAction::Step(vm.proceed()));
            }
            Some(DebuggerCommand::Abort) => {
                self.set_running(vm, clock);
                return Some(DebuggerAction::Step(vm.kill(ABORTED)));
            }
            Some(DebuggerCommand::Eval) => {
                self.state = SessionState::Evaluating(line, reason, clock.mono_ns());
                return Some(DebuggerAction::Step(vm.evaluate(&args[1..].join(&b' '))));
            }
            Some(DebuggerCommand::Redis) if args.len() > 1 => {
                return Some(DebuggerAction::Command(args[1..].to_vec()));
            }
            Some(DebuggerCommand::List) => self.list(vm, line.into(), &args[1..]),
            Some(DebuggerCommand::Whole) => self.log_lines(vm, 1, i64::MAX),
            Some(DebuggerCommand::Print) => match args.as_slice() {
                [_, name] => self.print(vm, name),
                _ => self.print_all(vm),
            },
            Some(DebuggerCommand::Break) => self.change_breakpoints(vm, &args[1..]),
            Some(DebuggerCommand::Trace) => self.trace(vm),
            Some(DebuggerCommand::Maxlen) => self.change_maxlen(vm, &args[1..]),
            Some(DebuggerCommand::Redis) | None => {
                let error = "<error> Unknown Redis Lua debugger command or wrong number of arguments.";
                vm.debug_log().push(error.as_bytes().to_vec());
            }
        }
        None
    }

    // ---- Output ----

    /// Logs a source line, with markers for the current line and for breakpoints.
    fn log_line(&self, vm: &mut Vm, number: i64) {
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let text = index.and_then(|index| self.source.get(index));
        let text = text.map_or(&b"<out of range source code line>"[..], Vec::as_slice);
        let is_current = matches!(self.state, SessionState::Stopped(line, _) if i64::from(line) == number);
        let marker = match (is_current, self.breakpoints.contains(&number)) {
            (true, true) => "->#",
            (true, false) => "-> ",
            (false, true) => "  #",
            (false, false) => "   ",
        };
        vm.debug_log().push([format!("{marker}{number:<3} ").as_bytes(), text].concat());
    }

    /// Logs the source lines within `context` lines of `around`.
    fn log_lines(&self, vm: &mut Vm, around: i64, context: i64) {
        let (first, last) = (around.saturating_sub(context).max(1), around.saturating_add(context));
        let last = last.min(i64::try_from(self.source.len()).unwrap_or(i64::MAX));
        for number in first..=last {
            self.log_line(vm, number);
        }
    }

    fn list(&self, vm: &mut Vm, current: i64, args: &[Vec<u8>]) {
        let number = |i: usize| args.get(i).map(|arg| leading_number(arg));
        let around = number(0).filter(|line| *line > 0).unwrap_or(current);
        self.log_lines(vm, around, number(1).unwrap_or(CONTEXT_LINES));
    }

    /// Returns the maximum number of bytes to show for a value.
    fn max_value_len(&self, vm: &mut Vm) -> usize {
        const MARGIN: usize = 1024;
        self.maxlen.unwrap_or(DEBUG_LOG_BYTES_MAX).min(vm.debug_log().remaining().saturating_sub(MARGIN))
    }

    /// Logs a line that contains a value, truncated to `maxlen`.
    fn log_value(&mut self, vm: &mut Vm, mut line: Vec<u8>) {
        let max = self.max_value_len(vm);
        let is_truncated = line.len() > max;
        if is_truncated {
            line.truncate(max);
            line.extend_from_slice(b" ...");
        }
        vm.debug_log().push(line);
        if is_truncated && !std::mem::replace(&mut self.hint_shown, true) {
            let hint = "<hint> The above reply was trimmed. Use 'maxlen 0' to disable trimming.";
            vm.debug_log().push(hint.as_bytes().to_vec());
        }
    }

    fn log_eval_result(&mut self, vm: &mut Vm) {
        let max = self.max_value_len(vm);
        match vm.eval_result(max) {
            Ok(value) => self.log_value(vm, [&b"<retval> "[..], &value].concat()),
            Err(text) => {
                let capacity = vm.debug_log().remaining();
                vm.debug_log().push([b"<error> ", &text[..text.len().min(capacity / 2)]].concat());
            }
        }
    }

    fn print(&mut self, vm: &mut Vm, name: &[u8]) {
        let max = self.max_value_len(vm);
        match vm.variable(name, max) {
            Some(value) => self.log_value(vm, [&b"<value> "[..], &value].concat()),
            None => vm.debug_log().push(b"No such variable.".to_vec()),
        }
    }

    fn print_all(&mut self, vm: &mut Vm) {
        let mut found_any = false;
        for number in 1.. {
            let max = self.max_value_len(vm);
            let Some((name, value)) = vm.local(number, max) else { break };
            // Skip Lua's unnamed temporaries.
            if name.starts_with(b"(*temporary)") {
                continue;
            }
            found_any = true;
            self.log_value(vm, [&b"<value> "[..], &name, b" = ", &value].concat());
        }
        if !found_any {
            vm.debug_log().push(b"No local variables in the current context.".to_vec());
        }
    }

    fn trace(&self, vm: &mut Vm) {
        for (frame, is_current) in vm.frames() {
            let name = frame.name.as_deref().unwrap_or(b"top level");
            let prefix: &[u8] = if is_current { b"In " } else { b"From " };
            vm.debug_log().push([prefix, name, b":"].concat());
            self.log_line(vm, frame.line.into());
        }
    }

    fn change_breakpoints(&mut self, vm: &mut Vm, args: &[Vec<u8>]) {
        if args.is_empty() {
            return self.log_breakpoints(vm);
        }
        for arg in args {
            let line = parse_i64(arg);
            let message = match line {
                None => [b"Invalid argument:'", arg.as_slice(), b"'"].concat(),
                Some(0) => {
                    self.breakpoints.clear();
                    b"All breakpoints removed.".to_vec()
                }
                Some(line) if line > 0 => match self.add_breakpoint(line) {
                    Ok(()) => {
                        self.log_lines(vm, line, 1);
                        continue;
                    }
                    Err(error) => error.as_bytes().to_vec(),
                },
                Some(line) => {
                    let count = self.breakpoints.len();
                    self.breakpoints.retain(|breakpoint| line.checked_neg() != Some(*breakpoint));
                    if self.breakpoints.len() < count {
                        b"Breakpoint removed.".to_vec()
                    } else {
                        b"No breakpoint in the specified line.".to_vec()
                    }
                }
            };
            vm.debug_log().push(message);
        }
    }

    fn add_breakpoint(&mut self, line: i64) -> Result<(), &'static str> {
        if self.breakpoints.len() == BREAKPOINTS_MAX {
            return Err("Too many breakpoints set.");
        }
        if self.breakpoints.contains(&line) || line > self.source.len() as i64 {
            return Err("Wrong line number.");
        }
        self.breakpoints.push(line);
        Ok(())
    }

    fn log_breakpoints(&self, vm: &mut Vm) {
        if self.breakpoints.is_empty() {
            return vm.debug_log().push(b"No breakpoints set. Use 'b <line>' to add one.".to_vec());
        }
        vm.debug_log().push(format!("{} breakpoints set:", self.breakpoints.len()).into_bytes());
        for line in &self.breakpoints {
            self.log_line(vm, *line);
        }
    }

    fn change_maxlen(&mut self, vm: &mut Vm, args: &[Vec<u8>]) {
        if let [arg] = args {
            self.hint_shown = true;
            self.maxlen = match leading_number(arg) {
                0 => None,
                bytes => Some(usize::try_from(bytes).unwrap_or(0).max(MAXLEN_MIN)),
            };
        }
        vm.debug_log().push(match self.maxlen {
            Some(bytes) => format!("<value> replies are truncated at {bytes} bytes.").into_bytes(),
            None => b"<value> replies are unlimited.".to_vec(),
        });
    }
}
