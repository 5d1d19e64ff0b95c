//! VM support for the Lua debugger: a hook that yields [`ScriptStep::Line`] at every line, and access to the
//! stopped script's location, call stack and variables. Breakpoints and user commands are implemented in
//! `scripting::debugger`.
//!
//! A script runs on a *fiber*, which has its own native stack. The functions that inspect a stopped script
//! run on the caller's native stack while the fiber is suspended. A Lua error at that point would `longjmp`
//! from the caller's stack to the fiber's stack. Inspection therefore disables the memory limit and uses only
//! calls that cannot raise an error. Code that the user evaluates runs on the fiber, in protected mode, in a
//! separate Lua coroutine.

use crate::lib_redis;
use crate::sandbox::source_error;
use crate::state::{LuaState, bytes_at, c, context, push};
use crate::vm::{ResumeInput, ScriptStep, Vm, suspend};
use aikv_sys::util::quote::push_quoted;
use mlua_sys as ffi;
use std::ffi::{CStr, c_char, c_int};

/// Maximum size of a [`DebugLog`].
pub const DEBUG_LOG_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes added to the length of each line when a [`DebugLog`] checks its size limit.
const LINE_OVERHEAD_BYTES: usize = 64;
/// Maximum nesting depth shown for tables.
const DEPTH_MAX: usize = 10;
/// Maximum number of Lua stack slots needed to format a value.
const FORMAT_SLOTS: c_int = 4 * DEPTH_MAX as c_int + 16;
/// Number of instructions between timeout checks in a debugged script or in evaluated code.
const HOOK_INSTRUCTIONS: c_int = 100_000;

/// Output lines buffered for the debugger's client. Once a line would take the log past
/// [`DEBUG_LOG_BYTES_MAX`], that line and all later ones are dropped.
#[derive(Debug, Default)]
pub struct DebugLog {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    is_full: bool,
}

impl DebugLog {
    /// Appends a line, or drops it if the log is full.
    pub fn push(&mut self, line: Vec<u8>) {
        let bytes = line.len() + LINE_OVERHEAD_BYTES;
        if self.is_full || self.bytes + bytes > DEBUG_LOG_BYTES_MAX {
            self.is_full = true;
            return;
        }
        self.bytes += bytes;
        self.lines.push(line);
    }

    /// Returns the maximum size in bytes of the next line.
    pub fn remaining(&self) -> usize {
        if self.is_full { 0 } else { DEBUG_LOG_BYTES_MAX.saturating_sub(self.bytes + LINE_OVERHEAD_BYTES) }
    }

    /// Removes and returns all lines, followed by a hint if any were dropped.
    pub fn take(&mut self) -> Vec<Vec<u8>> {
        let mut debug_log = std::mem::take(self);
        if debug_log.is_full {
            debug_log.lines.push(b"<hint> Output limit reached; further lines were dropped.".to_vec());
        }
        debug_log.lines
    }
}

/// Selects the events that a running script adds to the [`DebugLog`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DebugLogLevel {
    /// Only the output of `redis.debug`.
    #[default]
    Explicit,
    /// The output of `redis.debug`, and errors.
    Errors,
}

/// The location and cause of a [`ScriptStep::Line`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopInfo {
    /// The line number in the script, starting at 1.
    pub line: i32,
    /// The line belongs to the user's script rather than to dynamically loaded code.
    pub in_script: bool,
    /// True if the instruction count triggered the hook. False if the script is about to start the line.
    pub is_count_event: bool,
    /// `redis.breakpoint` was called since the last line event in the script.
    pub breakpoint_called: bool,
}

/// An entry in the call stack of a stopped script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StackFrame {
    /// The function name, or `None` for the top level or an anonymous function.
    pub name: Option<Vec<u8>>,
    /// The current line in that function.
    pub line: i32,
}

/// The code passed to the debugger's `eval` command. The VM first compiles the code as an expression. If that
/// fails, the VM compiles it as a statement.
pub(super) struct Evaluation {
    expression: Vec<u8>,
    statement: Vec<u8>,
}

/// The debugger's state inside a VM.
pub(super) struct DebugState {
    /// A debugger is attached.
    pub(crate) active: bool,
    pub(crate) log_level: DebugLogLevel,
    pub(crate) debug_log: DebugLog,
    /// The line of the most recent hook call.
    pub(crate) line: c_int,
    /// `redis.breakpoint` was called.
    pub(crate) breakpoint_called: bool,
    stop: StopInfo,
    /// The Lua coroutine that is stopped in the hook.
    stopped_thread: LuaState,
    /// The coroutine of the current or last `eval`, with the result on top of its stack. Null if there is
    /// none.
    eval_thread: LuaState,
    /// The Lua status code of the last `eval`.
    eval_status: c_int,
    /// An `eval` is running.
    evaluating: bool,
}

impl Default for DebugState {
    fn default() -> DebugState {
        DebugState {
            active: false,
            log_level: DebugLogLevel::Explicit,
            debug_log: DebugLog::default(),
            line: 0,
            breakpoint_called: false,
            stop: StopInfo::default(),
            stopped_thread: std::ptr::null_mut(),
            eval_thread: std::ptr::null_mut(),
            eval_status: ffi::LUA_OK,
            evaluating: false,
        }
    }
}

// ---- On the script's fiber ----

/// The hook for debugged scripts. Lua calls it at every line and every `HOOK_INSTRUCTIONS` instructions.
unsafe extern "C-unwind" fn hook(l: LuaState, event: *mut ffi::lua_Debug) {
    let ctx = context(l);
    let is_count_event = (*event).event == ffi::LUA_HOOKCOUNT;
    if (*ctx).killed.is_some() {
        lib_redis::raise_killed(l);
    }
    if (*ctx).debug.evaluating {
        // Ignore line events in evaluated code.
        if !is_count_event {
            return;
        }
        if let ResumeInput::Kill(reason) = suspend(ctx, ScriptStep::Interrupt) {
            (*ctx).killed = Some(reason);
            lib_redis::raise_killed(l);
        }
        return;
    }
    ffi::lua_getinfo(l, c(c"Sl"), event);
    let state = &raw mut (*ctx).debug;
    let in_script = CStr::from_ptr((*event).short_src.as_ptr()) == c"user_script";
    let line = (*event).currentline;
    let breakpoint_called = in_script && std::mem::take(&mut (*state).breakpoint_called);
    (*state).line = line;
    (*state).stopped_thread = l;
    (*state).stop = StopInfo { line, in_script, is_count_event, breakpoint_called };
    let top = ffi::lua_gettop(l);
    loop {
        let input = suspend(ctx, ScriptStep::Line);
        (*state).eval_thread = std::ptr::null_mut();
        ffi::lua_settop(l, top);
        match input {
            ResumeInput::Evaluate(evaluation) => evaluate(l, evaluation),
            ResumeInput::Kill(reason) => {
                (*ctx).killed = Some(reason);
                lib_redis::raise_killed(l);
            }
            _ => return,
        }
    }
}

/// Runs `evaluation` in a new coroutine while the script `l` is stopped. The result or error is left on top
/// of [`DebugState::eval_thread`].
unsafe fn evaluate(l: LuaState, evaluation: *const Evaluation) {
    let ctx = context(l);
    // Disable the script's memory limit, so that creating the coroutine cannot fail. The coroutine stays on
    // the stack of `l`, which protects the coroutine from garbage collection.
    (*ctx).enforce_limit = false;
    let thread = ffi::lua_newthread(l);
    (*ctx).enforce_limit = true;
    (*ctx).debug.eval_thread = thread;
    let mut status = load(thread, &(*evaluation).expression);
    if status != ffi::LUA_OK && source_error(&(*evaluation).statement).is_none() {
        ffi::lua_settop(thread, 0);
        status = load(thread, &(*evaluation).statement);
    }
    if status == ffi::LUA_OK {
        (*ctx).debug.evaluating = true;
        status = ffi::lua_pcall(thread, 0, 1, 0);
        (*ctx).debug.evaluating = false;
        // Killing the evaluated code must not kill the script.
        (*ctx).killed = None;
    }
    (*ctx).debug.eval_status = status;
}

unsafe fn load(thread: LuaState, code: &[u8]) -> c_int {
    if let Some(error) = source_error(code) {
        // The coroutine is not protected yet, so this must not fail.
        (*context(thread)).enforce_limit = false;
        ffi::lua_pushstring_(thread, c(error));
        (*context(thread)).enforce_limit = true;
        return ffi::LUA_ERRSYNTAX;
    }
    ffi::luaL_loadbuffer(thread, code.as_ptr().cast(), code.len(), c(c"@ldb_eval"))
}

/// Implements `redis.breakpoint`: stops at the next line if a debugger is attached.
pub(super) unsafe extern "C-unwind" fn breakpoint(l: LuaState) -> c_int {
    let state = &raw mut (*context(l)).debug;
    (*state).breakpoint_called = (*state).active;
    ffi::lua_pushboolean(l, c_int::from((*state).active));
    1
}

/// Implements `redis.debug`: logs the arguments if a debugger is attached.
pub(super) unsafe extern "C-unwind" fn debug(l: LuaState) -> c_int {
    let ctx = context(l);
    let debug_log = &raw mut (*ctx).debug.debug_log;
    let remaining = (*debug_log).remaining();
    if !(*ctx).debug.active || remaining == 0 {
        return 0;
    }
    let count = ffi::lua_gettop(l);
    // Disable the memory limit so that nothing below can raise an error. An error would skip the destructor
    // of `line`.
    (*ctx).enforce_limit = false;
    let mut line = format!("<debug> line {}: ", (*ctx).debug.line).into_bytes();
    if ffi::lua_checkstack(l, FORMAT_SLOTS) != 0 {
        for i in 1..=count {
            if i > 1 {
                line.extend_from_slice(b", ");
            }
            ffi::lua_pushvalue(l, i);
            format_value(l, &mut line, remaining, 0);
            ffi::lua_pop(l, 1);
        }
    }
    line.truncate(remaining);
    (*debug_log).push(line);
    (*ctx).enforce_limit = true;
    0
}

/// Logs an error that is about to be raised or returned, if the log level includes errors.
pub(super) unsafe fn log_error(l: LuaState, text: &[u8]) {
    let state = &raw mut (*context(l)).debug;
    if (*state).log_level == DebugLogLevel::Errors {
        let debug_log = &mut (*state).debug_log;
        debug_log.push([b"<error> ", &text[..text.len().min(debug_log.remaining() / 2)]].concat());
    }
}

// ---- Formatting values ----

/// Appends the value on top of the stack to `out` as text. Once `out` exceeds `max` bytes, the rest of the
/// text may be omitted. Never raises an error, provided that the memory limit is disabled and
/// [`FORMAT_SLOTS`] stack slots are free.
unsafe fn format_value(l: LuaState, out: &mut Vec<u8>, max: usize, depth: usize) {
    if depth == DEPTH_MAX {
        return out.extend_from_slice(b"<max recursion level reached! Nested table?>");
    }
    match ffi::lua_type(l, -1) {
        ffi::LUA_TSTRING => {
            let text = bytes_at(l, -1);
            push_quoted(out, &text[..text.len().min(max.saturating_add(1))]);
        }
        ffi::LUA_TBOOLEAN if ffi::lua_toboolean(l, -1) != 0 => out.extend_from_slice(b"true"),
        ffi::LUA_TBOOLEAN => out.extend_from_slice(b"false"),
        ffi::LUA_TNUMBER => format_number(ffi::lua_tonumber(l, -1), out),
        ffi::LUA_TNIL => out.extend_from_slice(b"nil"),
        ffi::LUA_TTABLE => format_table(l, out, max, depth + 1),
        kind => {
            let name = match kind {
                ffi::LUA_TFUNCTION => "function",
                ffi::LUA_TUSERDATA => "userdata",
                ffi::LUA_TTHREAD => "thread",
                _ => "light-userdata",
            };
            out.extend_from_slice(format!("\"{name}@{:p}\"", ffi::lua_topointer(l, -1)).as_bytes());
        }
    }
}

unsafe fn format_number(number: f64, out: &mut Vec<u8>) {
    let mut text = [0u8; 32];
    let len = libc::snprintf(text.as_mut_ptr().cast(), text.len(), c(c"%g"), number);
    out.extend_from_slice(&text[..usize::try_from(len).unwrap_or(0).min(text.len() - 1)]);
}

/// Formats the table on top of the stack. If the keys are 1, 2, ... in order, writes only the values.
/// Otherwise writes both keys and values.
unsafe fn format_table(l: LuaState, out: &mut Vec<u8>, max: usize, depth: usize) {
    let is_array = is_array(l);
    out.push(b'{');
    let mut is_first = true;
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, -2) != 0 {
        if out.len() > max {
            ffi::lua_pop(l, 2);
            return;
        }
        if !std::mem::take(&mut is_first) {
            out.extend_from_slice(b"; ");
        }
        if !is_array {
            out.push(b'[');
            ffi::lua_pushvalue(l, -2);
            format_value(l, out, max, depth);
            ffi::lua_pop(l, 1);
            out.extend_from_slice(b"]=");
        }
        format_value(l, out, max, depth);
        ffi::lua_pop(l, 1);
    }
    out.push(b'}');
}

unsafe fn is_array(l: LuaState) -> bool {
    let mut expected = 1.0;
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, -2) != 0 {
        ffi::lua_pop(l, 1);
        if ffi::lua_type(l, -1) != ffi::LUA_TNUMBER || ffi::lua_tonumber(l, -1) != expected {
            ffi::lua_pop(l, 1);
            return false;
        }
        expected += 1.0;
    }
    true
}

/// Copies a C string returned by Lua's debug API. Returns `None` for a null pointer.
unsafe fn copy_name(name: *const c_char) -> Option<Vec<u8>> {
    (!name.is_null()).then(|| CStr::from_ptr(name).to_bytes().to_vec())
}

// ---- On the caller's stack ----

impl Vm {
    /// Makes the script yield [`ScriptStep::Line`] at every line. Call this after preparing the script and
    /// before starting it.
    ///
    /// # Panics
    ///
    /// Panics if the script has already started.
    pub fn enable_line_hook(&mut self) {
        assert!(!self.is_running(), "the script must not be running yet");
        // SAFETY: The context and the Lua state live as long as `self`, and a hook can be set at any time.
        unsafe {
            let ctx = self.context();
            (*ctx).debug = DebugState { active: true, ..DebugState::default() };
            let mask = ffi::LUA_MASKLINE | ffi::LUA_MASKCOUNT;
            ffi::lua_sethook((*ctx).main, Some(hook), mask, HOOK_INSTRUCTIONS);
        }
    }

    /// Returns the output buffered for the debugger's client.
    pub fn debug_log(&mut self) -> &mut DebugLog {
        // SAFETY: The context lives as long as `self`, and no script can run while the result borrows `self`.
        unsafe { &mut (*self.context()).debug.debug_log }
    }

    /// Selects the events that the script adds to the debug log.
    pub fn set_debug_log_level(&mut self, log_level: DebugLogLevel) {
        // SAFETY: The context lives as long as `self`, and the fiber is suspended, so nothing else accesses
        // it.
        unsafe { (*self.context()).debug.log_level = log_level }
    }

    /// Returns the details of the last [`ScriptStep::Line`].
    pub fn stop_info(&self) -> StopInfo {
        // SAFETY: The context lives as long as `self`, and the fiber is suspended, so nothing else accesses
        // it.
        unsafe { (*self.context()).debug.stop }
    }

    /// Evaluates `code` while the script is stopped at a line. Like a script, the evaluation may yield steps
    /// that the caller must handle. When the evaluation ends, the VM yields [`ScriptStep::Line`] again, and
    /// [`Vm::eval_result`] then returns the result. If the evaluation yields an interrupt, calling
    /// [`Vm::kill`] aborts the evaluation but not the script.
    pub fn evaluate(&mut self, code: &[u8]) -> ScriptStep {
        let evaluation = Evaluation { expression: [b"return ", code].concat(), statement: code.to_vec() };
        // The pointer stays valid long enough, because the fiber compiles the code before it yields again.
        self.resume(ResumeInput::Evaluate(&raw const evaluation))
    }

    /// Returns the formatted result of the last evaluation, or its error message. Output longer than `max`
    /// bytes may be truncated.
    ///
    /// # Errors
    /// Fails if the evaluation failed, or if the Lua stack has no room to format the result.
    pub fn eval_result(&mut self, max: usize) -> Result<Vec<u8>, Vec<u8>> {
        // SAFETY: The fiber is suspended in the hook, which keeps the coroutine of the evaluation alive until
        // the next resume. The result is on top of that coroutine's stack. The memory limit is disabled and
        // the stack space is checked, so `format_value` cannot raise.
        unsafe {
            let state = &raw const (*self.context()).debug;
            let (l, status) = ((*state).eval_thread, (*state).eval_status);
            assert!(!l.is_null(), "code must have been evaluated");
            if ffi::lua_checkstack(l, FORMAT_SLOTS) == 0 {
                return Err(b"stack overflow".to_vec());
            }
            match status {
                ffi::LUA_OK => {
                    let mut text = Vec::new();
                    format_value(l, &mut text, max, 0);
                    Ok(text)
                }
                _ => Err(error_text(l, max)),
            }
        }
    }

    /// Returns the name and formatted value of a local variable of the stopped function. `number` is the
    /// variable's 1-based index. Output longer than `max` bytes may be truncated.
    pub fn local(&mut self, number: c_int, max: usize) -> Option<(Vec<u8>, Vec<u8>)> {
        // SAFETY: The coroutine is alive because it is stopped in the hook. The memory limit is disabled and
        // the stack space is checked, so `format_value` cannot raise.
        unsafe {
            let l = (*self.context()).debug.stopped_thread;
            let mut frame: ffi::lua_Debug = std::mem::zeroed();
            if ffi::lua_checkstack(l, FORMAT_SLOTS) == 0 || ffi::lua_getstack(l, 0, &raw mut frame) == 0 {
                return None;
            }
            let name = copy_name(ffi::lua_getlocal(l, &raw const frame, number))?;
            let mut text = Vec::new();
            format_value(l, &mut text, max, 0);
            ffi::lua_pop(l, 1);
            Some((name, text))
        }
    }

    /// Returns the formatted value of the local variable called `name`, searching the call stack from the
    /// innermost function outward. If there is no such local and `name` is `KEYS` or `ARGV`, returns that
    /// global. Output longer than `max` bytes may be truncated.
    pub fn variable(&mut self, name: &[u8], max: usize) -> Option<Vec<u8>> {
        // SAFETY: The coroutine is alive because it is stopped in the hook. The memory limit is disabled and
        // the stack space is checked, so neither the lookups nor `format_value` can raise.
        unsafe {
            let l = (*self.context()).debug.stopped_thread;
            if ffi::lua_checkstack(l, FORMAT_SLOTS) == 0
                || !(push_local(l, name) || push_keys_or_argv(l, name))
            {
                return None;
            }
            let mut text = Vec::new();
            format_value(l, &mut text, max, 0);
            ffi::lua_pop(l, 1);
            Some(text)
        }
    }

    /// Returns the script's call stack, innermost frame first. Each frame is paired with a flag that is true
    /// if execution stopped in that frame.
    pub fn frames(&self) -> Vec<(StackFrame, bool)> {
        let mut frames = Vec::new();
        // SAFETY: The coroutine is alive because it is stopped in the hook. These calls push nothing and
        // cannot raise.
        unsafe {
            let l = (*self.context()).debug.stopped_thread;
            let mut frame: ffi::lua_Debug = std::mem::zeroed();
            for level in 0.. {
                if ffi::lua_getstack(l, level, &raw mut frame) == 0 {
                    break;
                }
                ffi::lua_getinfo(l, c(c"Snl"), &raw mut frame);
                if CStr::from_ptr(frame.short_src.as_ptr()) == c"user_script" {
                    frames.push((
                        StackFrame { name: copy_name(frame.name), line: frame.currentline },
                        level == 0,
                    ));
                }
            }
        }
        frames
    }
}

/// Pushes the local variable called `name`, searching the call stack from the innermost function outward.
/// Returns false if there is none.
unsafe fn push_local(l: LuaState, name: &[u8]) -> bool {
    let mut frame: ffi::lua_Debug = std::mem::zeroed();
    for level in 0.. {
        if ffi::lua_getstack(l, level, &raw mut frame) == 0 {
            return false;
        }
        for i in 1.. {
            let found = ffi::lua_getlocal(l, &raw const frame, i);
            if found.is_null() {
                break;
            }
            if CStr::from_ptr(found).to_bytes() == name {
                return true;
            }
            ffi::lua_pop(l, 1);
        }
    }
    false
}

/// Pushes `KEYS` or `ARGV`. Returns false for any other name.
unsafe fn push_keys_or_argv(l: LuaState, name: &[u8]) -> bool {
    if !matches!(name, b"KEYS" | b"ARGV") {
        return false;
    }
    push(l, name);
    ffi::lua_rawget_(l, ffi::LUA_GLOBALSINDEX);
    true
}

/// Returns the message of the error on top of the stack. The error is usually a string or an error object.
unsafe fn error_text(l: LuaState, max: usize) -> Vec<u8> {
    if ffi::lua_type(l, -1) == ffi::LUA_TTABLE {
        push(l, b"err");
        ffi::lua_rawget_(l, -2);
        if ffi::lua_type(l, -1) != ffi::LUA_TSTRING {
            ffi::lua_pop(l, 1);
        }
    }
    let mut text = Vec::new();
    match ffi::lua_type(l, -1) {
        ffi::LUA_TSTRING => {
            let error = bytes_at(l, -1);
            text.extend_from_slice(&error[..error.len().min(max)]);
        }
        _ => format_value(l, &mut text, max, 0),
    }
    text
}
