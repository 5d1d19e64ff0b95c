//! The `redis` table (`redis.call`, `redis.log` and so on), the error handler that records source locations,
//! and the count hook that interrupts long-running scripts.

use crate::state::{
    CFunction, LuaState, VmContext, buffer, bytes_at, c, charge, check_buffer, clear_buffer, context, push,
    push_field_table, raise_top, reserve_stack_for_error, set_field, set_function, set_number, set_string,
    trim_buffer,
};
use crate::vm::{InvalidCall, ResumeInput, ScriptStep, VmRole, suspend};
use crate::{convert, debug, layout};
use aikv_sys::log;
use aikv_sys::util::digest::sha1_hex;
use aikv_sys::version::{REDIS_VERSION, REDIS_VERSION_NUMBER, VALKEY_VERSION, VALKEY_VERSION_NUMBER};
use mlua_sys as ffi;
use std::ffi::c_int;

/// `redis.set_repl` flag: propagate writes to the AOF.
pub(super) const REPL_AOF: u8 = 1;
/// `redis.set_repl` flag: propagate writes to replicas.
pub(super) const REPL_REPLICA: u8 = 2;
/// `redis.set_repl` flag: propagate writes to both the AOF and replicas.
pub(super) const REPL_ALL: u8 = REPL_AOF | REPL_REPLICA;

/// `redis.log` truncates its message to this size, because the logger copies a message several times.
const LOG_LINE_BYTES_MAX: usize = 1 << 20;

/// The `redis.log` levels, indexed by their numeric value.
const LOG_LEVELS: [(&[u8], log::Level); 4] = [
    (b"LOG_DEBUG", log::Level::Trace),
    (b"LOG_VERBOSE", log::Level::Debug),
    (b"LOG_NOTICE", log::Level::Info),
    (b"LOG_WARNING", log::Level::Warn),
];

/// Members of the `redis` table in both scripts and functions.
const FUNCTIONS: &[(&[u8], CFunction)] = &[
    (b"call", call),
    (b"pcall", pcall),
    (b"sha1hex", sha1hex),
    (b"error_reply", error_reply),
    (b"status_reply", status_reply),
    (b"setresp", setresp),
    (b"set_repl", set_repl),
    (b"acl_check_cmd", acl_check_cmd),
];

/// Members available only to EVAL scripts. `replicate_commands` remains for compatibility with old scripts,
/// and the others belong to the debugger.
const SCRIPT_FUNCTIONS: &[(&[u8], CFunction)] = &[
    (b"replicate_commands", replicate_commands),
    (b"breakpoint", debug::breakpoint),
    (b"debug", debug::debug),
];

/// Pushes the `redis` table.
pub(super) unsafe fn push_table(l: LuaState, role: VmRole) {
    ffi::lua_createtable(l, 0, 32);
    for (name, function) in FUNCTIONS {
        set_function(l, name, *function);
    }
    if role == VmRole::Scripts {
        for (name, function) in SCRIPT_FUNCTIONS {
            set_function(l, name, *function);
        }
    }
    add_common(l);
    let repl: [(&[u8], u8); 5] = [
        (b"REPL_NONE", 0),
        (b"REPL_AOF", REPL_AOF),
        (b"REPL_SLAVE", REPL_REPLICA),
        (b"REPL_REPLICA", REPL_REPLICA),
        (b"REPL_ALL", REPL_ALL),
    ];
    for (name, flags) in repl {
        set_number(l, name, f64::from(flags));
    }
}

/// Adds the common members of `redis` to the table on top of the stack. These members are also available
/// during FUNCTION LOAD.
pub(super) unsafe fn add_common(l: LuaState) {
    set_function(l, b"log", log_line);
    for (level, (name, _)) in LOG_LEVELS.iter().enumerate() {
        set_number(l, name, level as f64);
    }
    set_string(l, b"REDIS_VERSION", REDIS_VERSION.as_bytes());
    set_number(l, b"REDIS_VERSION_NUM", f64::from(REDIS_VERSION_NUMBER));
    // Scripts written for Valkey use these to detect the server.
    set_string(l, b"SERVER_NAME", b"valkey");
    set_string(l, b"VALKEY_VERSION", VALKEY_VERSION.as_bytes());
    set_number(l, b"VALKEY_VERSION_NUM", f64::from(VALKEY_VERSION_NUMBER));
}

/// Pushes an error object like [`push_error_object`], and logs the error to the debugger, if any.
pub(super) unsafe fn push_error(l: LuaState, text: &[u8]) {
    debug::log_error(l, text);
    push_error_object(l, text);
}

/// Pushes the table `{err = text}`. If `text` starts with `-` and contains a space, its first word is the
/// error code. Otherwise the code is `ERR`.
pub(super) unsafe fn push_error_object(l: LuaState, text: &[u8]) {
    let text = match text.iter().rposition(|b| !matches!(b, b'\r' | b'\n')) {
        Some(last) => &text[..=last],
        None => b"",
    };
    let with_code = text.strip_prefix(b"-").filter(|text| text.contains(&b' '));
    if let Some(text) = with_code {
        return push_field_table(l, b"err", text);
    }
    ffi::lua_createtable(l, 0, 4);
    push(l, b"err");
    push(l, b"ERR ");
    push(l, text.strip_prefix(b"-").unwrap_or(text));
    ffi::lua_concat(l, 2);
    ffi::lua_rawset(l, -3);
}

/// Raises `text` as an error object.
pub(super) unsafe fn raise(l: LuaState, text: &[u8]) -> ! {
    reserve_stack_for_error(l);
    push_error(l, text);
    ffi::lua_error(l)
}

// ---- Commands ----

unsafe extern "C-unwind" fn call(l: LuaState) -> c_int {
    let failed = run_command(l);
    if failed { ffi::lua_error(l) } else { 1 }
}

unsafe extern "C-unwind" fn pcall(l: LuaState) -> c_int {
    run_command(l);
    1
}

/// Returns an error message if the arguments on the stack are not valid for `redis.call`.
unsafe fn validate_call_args(l: LuaState) -> Option<&'static [u8]> {
    let values = layout::values(l);
    if values.is_empty() {
        return Some(b"Please specify at least one argument for this redis lib call");
    }
    if !values.iter().all(|value| value.is_string() || value.kind == layout::NUMBER) {
        return Some(b"Lua redis lib command arguments must be strings or integers");
    }
    None
}

/// Yields so that the server runs a command. The command name and arguments are on the Lua stack, and this
/// function replaces them with the reply. Returns true if the reply is an error.
unsafe fn run_command(l: LuaState) -> bool {
    if (*context(l)).killed.is_some() {
        // A killed script must not run commands. This point is reachable if the kill happened in another Lua
        // coroutine, because the current coroutine keeps running until its own hook fires.
        raise_killed(l);
    }
    if let Some(text) = validate_call_args(l) {
        ffi::lua_settop(l, 0);
        push_error(l, text);
        return true;
    }
    let ctx = context(l);
    (*ctx).calling = l;
    let ResumeInput::Reply(data, len) = suspend(ctx, ScriptStep::Call) else {
        unreachable!("a call is resumed with a reply")
    };
    ffi::lua_settop(l, 0);
    let reply = std::slice::from_raw_parts(data, len);
    let failed = reply.first() == Some(&b'-');
    convert::push_reply(l, reply);
    if std::mem::take(&mut (*ctx).interrupt_requested) {
        interrupt(l);
    }
    failed
}

unsafe extern "C-unwind" fn acl_check_cmd(l: LuaState) -> c_int {
    if let Some(text) = validate_call_args(l) {
        raise(l, text);
    }
    let ctx = context(l);
    (*ctx).calling = l;
    match suspend(ctx, ScriptStep::AclCheck) {
        ResumeInput::AclResult(Ok(may_run)) => ffi::lua_pushboolean(l, c_int::from(may_run)),
        ResumeInput::AclResult(Err(InvalidCall::WrongArity)) => {
            raise(l, b"Wrong number of args for redis.acl_check_cmd()")
        }
        _ => raise(l, b"Invalid command passed to redis.acl_check_cmd()"),
    }
    1
}

// ---- Replies ----

unsafe fn has_one_string_arg(l: LuaState) -> bool {
    ffi::lua_gettop(l) == 1 && ffi::lua_type(l, 1) == ffi::LUA_TSTRING
}

unsafe extern "C-unwind" fn error_reply(l: LuaState) -> c_int {
    if !has_one_string_arg(l) {
        push_error(l, b"wrong number or type of arguments");
    } else if bytes_at(l, 1).first() == Some(&b'-') {
        push_error(l, bytes_at(l, 1));
    } else {
        push(l, b"-");
        ffi::lua_insert(l, 1);
        ffi::lua_concat(l, 2);
        push_error(l, bytes_at(l, 1));
    }
    1
}

unsafe extern "C-unwind" fn status_reply(l: LuaState) -> c_int {
    if !has_one_string_arg(l) {
        push_error(l, b"wrong number or type of arguments")
    } else {
        push_field_table(l, b"ok", bytes_at(l, 1))
    }
    1
}

// ---- Utilities ----

unsafe extern "C-unwind" fn sha1hex(l: LuaState) -> c_int {
    if ffi::lua_gettop(l) != 1 {
        raise(l, b"wrong number of arguments");
    }
    let text = bytes_at(l, 1);
    let digest = sha1_hex(text);
    charge(l, text.len() / 8);
    push(l, &digest);
    1
}

unsafe extern "C-unwind" fn setresp(l: LuaState) -> c_int {
    if ffi::lua_gettop(l) != 1 {
        raise(l, b"redis.setresp() requires one argument.");
    }
    match ffi::lua_tonumber(l, 1) {
        2.0 => (*context(l)).resp = 2,
        3.0 => (*context(l)).resp = 3,
        _ => raise(l, b"RESP version must be 2 or 3."),
    }
    0
}

unsafe extern "C-unwind" fn set_repl(l: LuaState) -> c_int {
    if ffi::lua_gettop(l) != 1 {
        raise(l, b"redis.set_repl() requires one argument.");
    }
    let flags = ffi::lua_tonumber(l, 1) as i64;
    if flags & !i64::from(REPL_ALL) != 0 {
        raise(l, b"Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.");
    }
    (*context(l)).repl = flags as u8;
    0
}

unsafe extern "C-unwind" fn log_line(l: LuaState) -> c_int {
    let count = ffi::lua_gettop(l);
    if count < 2 {
        raise(l, b"redis.log() requires two arguments or more.");
    }
    if ffi::lua_isnumber(l, 1) == 0 {
        raise(l, b"First argument must be a number (log level).");
    }
    let level = ffi::lua_tonumber(l, 1);
    if !(0.0..LOG_LEVELS.len() as f64).contains(&level) {
        raise(l, b"Invalid log level.");
    }
    clear_buffer(l);
    for i in 2..=count {
        if ffi::lua_isstring(l, i) != 0 {
            let text = bytes_at(l, i);
            let text = &text[..text.len().min(LOG_LINE_BYTES_MAX.saturating_sub(buffer(l).len()))];
            check_buffer(l, text.len() + 1);
            if !buffer(l).is_empty() {
                buffer(l).push(b' ');
            }
            buffer(l).extend_from_slice(text);
            charge(l, text.len() / 8);
        }
    }
    let (_, level) = LOG_LEVELS[level as usize];
    // The prefix keeps a script from forging a line of the server.
    log::log!(level, "Script log: {}", String::from_utf8_lossy(buffer(l)));
    trim_buffer(context(l));
    0
}

/// Always returns true. Since Redis 7, a script is always replicated as the writes that it makes.
unsafe extern "C-unwind" fn replicate_commands(l: LuaState) -> c_int {
    ffi::lua_pushboolean(l, 1);
    1
}

// ---- Errors and interrupts ----

/// The message handler for scripts. Converts the error to an error object and records its source and line. If
/// a C function raised the error, the location of its caller is used.
pub(super) unsafe extern "C-unwind" fn on_error(l: LuaState) -> c_int {
    ffi::lua_settop(l, 1);
    if ffi::lua_type(l, 1) != ffi::LUA_TTABLE || layout::is_read_only_argument(l) {
        ffi::lua_createtable(l, 0, 4);
        push(l, b"ERR ");
        push_as_string(l, 1);
        ffi::lua_concat(l, 2);
        set_field(l, b"err");
        ffi::lua_replace(l, 1);
    }
    // SAFETY: `lua_Debug` contains only integers and raw pointers, so all zeros is a valid value. Lua fills
    // in the fields before they are read.
    let mut frame: ffi::lua_Debug = std::mem::zeroed();
    for level in [1, 2] {
        if ffi::lua_getstack(l, level, &raw mut frame) == 0 {
            return 1;
        }
        ffi::lua_getinfo(l, c(c"Sl"), &raw mut frame);
        if *frame.what != b'C' as std::ffi::c_char {
            break;
        }
    }
    ffi::lua_pushstring_(l, frame.source);
    set_field(l, b"source");
    set_number(l, b"line", f64::from(frame.currentline));
    1
}

/// Pushes the value at `index` as a string, like `tostring` without metamethods.
pub(super) unsafe fn push_as_string(l: LuaState, index: c_int) {
    match ffi::lua_type(l, index) {
        ffi::LUA_TSTRING | ffi::LUA_TNUMBER => ffi::lua_pushvalue(l, index),
        ffi::LUA_TNIL => push(l, b"nil"),
        ffi::LUA_TBOOLEAN if ffi::lua_toboolean(l, index) != 0 => push(l, b"true"),
        ffi::LUA_TBOOLEAN => push(l, b"false"),
        kind => _ = ffi::lua_pushfstring(l, c(c"%s: <opaque>"), ffi::lua_typename(l, kind)),
    }
}

/// Installs the count hook on the Lua coroutine `l`.
pub(super) unsafe fn install_hook(l: LuaState) {
    ffi::lua_sethook(l, Some(hook), ffi::LUA_MASKCOUNT, VmContext::hook_period(context(l)));
}

/// The count hook. Lua calls it every [`VmContext::hook_period`] instructions. The hook yields to the VM's
/// caller, which can then continue or kill the script. Once a script is killed, the hook fires on every
/// instruction, so that `pcall` cannot keep the script alive.
pub(super) unsafe extern "C-unwind" fn hook(l: LuaState, _: *mut ffi::lua_Debug) {
    let ctx = context(l);
    let period = ffi::lua_gethookcount(l);
    (*ctx).instructions = (*ctx).instructions.wrapping_add(period as u64);
    if (*ctx).killed.is_none() && period != VmContext::hook_period(ctx) {
        install_hook(l);
    }
    interrupt(l);
}

/// Makes the count hook fire on the next instruction, because the current one is expensive.
pub(super) unsafe fn request_interrupt(l: LuaState) {
    let ctx = context(l);
    if (*ctx).interruptible && (*ctx).enforce_limit && (*ctx).killed.is_none() && !(*ctx).debug.active {
        // Unlike most of the Lua API, `lua_sethook` may be called at any point.
        ffi::lua_sethook(l, Some(hook), ffi::LUA_MASKCOUNT, 1);
    }
}

/// Yields [`ScriptStep::Interrupt`], or raises an error if the script has been killed. Does nothing if the
/// script is not interruptible.
pub(super) unsafe fn interrupt(l: LuaState) {
    let ctx = context(l);
    if !(*ctx).interruptible {
        return;
    }
    if (*ctx).killed.is_none() {
        match suspend(ctx, ScriptStep::Interrupt) {
            ResumeInput::Kill(reason) => (*ctx).killed = Some(reason),
            _ => return,
        }
    }
    // Make the hook fire on every instruction, so that `pcall` cannot keep the killed script alive. A
    // debugged script keeps the debugger's hook, which raises the kill error itself.
    if !(*ctx).debug.active {
        ffi::lua_sethook(l, Some(hook), ffi::LUA_MASKCOUNT, 1);
        ffi::lua_sethook((*ctx).main, Some(hook), ffi::LUA_MASKCOUNT, 1);
    }
    raise_killed(l)
}

/// Raises the error with which the script was killed.
pub(super) unsafe fn raise_killed(l: LuaState) -> ! {
    let reason = (*context(l)).killed.unwrap_or("");
    raise(l, reason.as_bytes())
}

/// Implements `pcall`. If the call raises an error object, `pcall` returns only the object's message string,
/// as Redis did before version 7.
pub(super) unsafe extern "C-unwind" fn protected_call(l: LuaState) -> c_int {
    ffi::luaL_checkany(l, 1);
    let arguments = ffi::lua_gettop(l) - 1;
    let status = ffi::lua_pcall(l, arguments, ffi::LUA_MULTRET, 0);
    if status == ffi::LUA_OK {
        ffi::lua_checkstack(l, 1);
        ffi::lua_pushboolean(l, 1);
        ffi::lua_insert(l, 1);
        return ffi::lua_gettop(l);
    }
    if ffi::lua_type(l, -1) == ffi::LUA_TTABLE {
        push(l, b"err");
        ffi::lua_rawget_(l, -2);
        match ffi::lua_type(l, -1) {
            ffi::LUA_TSTRING => ffi::lua_replace(l, -2),
            _ => ffi::lua_pop(l, 1),
        }
    }
    ffi::lua_pushboolean(l, 0);
    ffi::lua_insert(l, -2);
    2
}

/// Implements `xpcall`.
pub(super) unsafe extern "C-unwind" fn protected_call_with_handler(l: LuaState) -> c_int {
    ffi::luaL_checkany(l, 2);
    ffi::lua_settop(l, 2);
    // Wrap the script's handler, which is on top of the stack, as an upvalue.
    ffi::lua_pushcclosure(l, call_handler_unless_killed, 1);
    ffi::lua_insert(l, 1);
    let status = ffi::lua_pcall(l, 0, ffi::LUA_MULTRET, 1);
    ffi::lua_checkstack(l, 1);
    ffi::lua_pushboolean(l, c_int::from(status == ffi::LUA_OK));
    ffi::lua_replace(l, 1);
    ffi::lua_gettop(l)
}

/// Calls the script's `xpcall` handler unless the script has been killed. The handler of a killed script
/// would run inside the count hook. Lua disables hooks there, so nothing could stop the handler.
unsafe extern "C-unwind" fn call_handler_unless_killed(l: LuaState) -> c_int {
    if (*context(l)).killed.is_none() {
        ffi::lua_pushvalue(l, ffi::lua_upvalueindex(1));
        ffi::lua_insert(l, 1);
        ffi::lua_call(l, ffi::lua_gettop(l) - 1, 1);
    }
    1
}

/// The `__index` metamethod of the globals table. Raises an error for an undefined global.
pub(super) unsafe extern "C-unwind" fn no_such_global(l: LuaState) -> c_int {
    let name = match ffi::lua_type(l, 2) {
        ffi::LUA_TSTRING => ffi::lua_tolstring(l, 2, std::ptr::null_mut()),
        ffi::LUA_TNUMBER => {
            ffi::lua_pushvalue(l, 2);
            ffi::lua_tolstring(l, -1, std::ptr::null_mut())
        }
        kind => ffi::lua_typename(l, kind),
    };
    ffi::lua_pushfstring(l, c(c"Script attempted to access nonexistent global variable '%s'"), name);
    raise_top(l)
}
