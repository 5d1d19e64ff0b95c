//! The script sandbox: the allowed globals and the read-only tables.
//!
//! Lua 5.1 has no read-only tables, so `lua_user.h` makes the interpreter reject assignments to a table that
//! [`protect`] has marked. The standard functions that write without an assignment (`rawset`, `table.insert`
//! and others) are replaced in `lib_base` by versions that call [`check_writable`].

use crate::layout::{is_read_only_argument, protect};
use crate::state::{LuaState, OriginalFn, bytes_at, error, push, set_field, set_function, set_string};
use crate::vm::{VmRole, base_slot};
use crate::{lib_base, lib_bit, lib_cjson, lib_cmsgpack, lib_redis, lib_struct, register};
use mlua_sys as ffi;
use std::ffi::{CStr, c_int};

/// A library name and the function that pushes its table.
type Library = (&'static [u8], unsafe fn(LuaState));

/// Members of the standard libraries that are exposed unchanged.
const ALLOWED: &[(&[u8], &[&[u8]])] = &[
    (b"string", &[b"byte", b"char", b"dump", b"len", b"lower", b"reverse", b"sub", b"upper"]),
    (b"table", &[b"foreach", b"foreachi", b"getn", b"setn"]),
    (b"os", &[b"clock"]),
    (b"coroutine", &[b"create", b"resume", b"running", b"status", b"wrap", b"yield"]),
    (
        b"math",
        &[
            b"abs", b"acos", b"asin", b"atan", b"atan2", b"ceil", b"cos", b"cosh", b"deg", b"exp", b"floor",
            b"fmod", b"frexp", b"huge", b"ldexp", b"log", b"log10", b"max", b"min", b"mod", b"modf", b"pi",
            b"pow", b"rad", b"sin", b"sinh", b"sqrt", b"tan", b"tanh",
        ],
    ),
];

/// Members of the base library that are exposed unchanged.
const ALLOWED_BASE: &[&[u8]] = &[
    b"_VERSION",
    b"assert",
    b"error",
    b"gcinfo",
    b"getfenv",
    b"getmetatable",
    b"ipairs",
    b"next",
    b"pairs",
    b"rawequal",
    b"rawget",
    b"select",
    b"type",
    b"xpcall",
];

/// The lexer keeps lengths in an `int`, which a longer source could overflow (CVE-2025-46819).
pub(super) const MAX_SOURCE_BYTES: usize = 512 << 20;
pub(super) const SOURCE_TOO_LONG: &CStr = c"source code is larger than 512 MiB";

/// Lua creates these strings outside any protected call, where a failed allocation would end the process. A
/// string that exists already needs no allocation.
const UNPROTECTED_MESSAGES: [&[u8]; 3] =
    [b"C stack overflow", b"cannot resume non-suspended coroutine", b"error in error handling"];

/// Returns why `code` must not reach Lua's compiler. Every caller of that compiler checks this first.
pub(super) fn source_error(code: &[u8]) -> Option<&'static CStr> {
    if code.first() == Some(&0x1b) {
        return Some(c"precompiled code is not accepted");
    }
    (code.len() > MAX_SOURCE_BYTES).then_some(SOURCE_TOO_LONG)
}

/// Turns an unprotected error into a crash report. Lua itself would exit without a word.
unsafe extern "C-unwind" fn on_panic(l: LuaState) -> c_int {
    let message = if ffi::lua_type(l, -1) == ffi::LUA_TSTRING { bytes_at(l, -1) } else { b"no message" };
    panic!("unprotected Lua error: {}", message.escape_ascii())
}

/// Builds the sandbox in a new Lua state.
pub(super) unsafe fn set_up(l: LuaState, role: VmRole) {
    ffi::lua_atpanic(l, on_panic);
    ffi::lua_checkstack(l, 60);
    for message in UNPROTECTED_MESSAGES {
        push(l, message);
        ffi::luaL_ref(l, ffi::LUA_REGISTRYINDEX);
    }
    for open in
        [ffi::luaopen_base, ffi::luaopen_table, ffi::luaopen_string, ffi::luaopen_math, ffi::luaopen_os]
    {
        ffi::lua_pushcclosure(l, open, 0);
        push(l, b"");
        ffi::lua_call(l, 1, 0);
    }
    lib_base::save_originals(l);
    ffi::lua_settop(l, 0);
    ffi::lua_pushvalue(l, ffi::LUA_GLOBALSINDEX);
    let original = ffi::luaL_ref(l, ffi::LUA_REGISTRYINDEX);
    ffi::lua_pushcclosure(l, lib_redis::on_error, 0);
    push_globals(l, role);
    install_globals(l, role);
    push_load_globals(l, role);
    push(l, b"KEYS");
    push(l, b"ARGV");
    for name in base_slot::NAMES {
        push(l, name);
    }
    debug_assert_eq!(ffi::lua_gettop(l), base_slot::TOP, "the stack base matches the `place` constants");
    release_standard_libraries(l, original);
    protect_strings(l);
    ffi::lua_gc(l, ffi::LUA_GCCOLLECT, 0);
}

/// Drops the references to the original standard libraries so that their unused parts can be collected. The
/// libraries are reachable from `_LOADED` and from the original globals table. The standard functions keep
/// that table alive as their environment, so this function empties the table.
unsafe fn release_standard_libraries(l: LuaState, globals: c_int) {
    ffi::lua_pushnil(l);
    ffi::lua_setfield(l, ffi::LUA_REGISTRYINDEX, c"_LOADED".as_ptr());
    ffi::lua_rawgeti_(l, ffi::LUA_REGISTRYINDEX, globals);
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, -2) != 0 {
        ffi::lua_pop(l, 1);
        ffi::lua_pushvalue(l, -1);
        ffi::lua_pushnil(l);
        ffi::lua_rawset(l, -4);
    }
    ffi::lua_pop(l, 1);
    ffi::luaL_unref(l, ffi::LUA_REGISTRYINDEX, globals);
}

/// Pushes the globals table, with the allowed standard functions and AiKv's libraries.
unsafe fn push_globals(l: LuaState, role: VmRole) {
    ffi::lua_createtable(l, 0, 64);
    for name in ALLOWED_BASE {
        push(l, name);
        push(l, name);
        ffi::lua_rawget_(l, ffi::LUA_GLOBALSINDEX);
        ffi::lua_rawset(l, -3);
    }
    lib_base::add_base(l);
    for (library, names) in ALLOWED {
        ffi::lua_createtable(l, 0, names.len() as c_int + 8);
        push(l, library);
        ffi::lua_rawget_(l, ffi::LUA_GLOBALSINDEX);
        for name in *names {
            push(l, name);
            push(l, name);
            ffi::lua_rawget_(l, -3);
            ffi::lua_rawset(l, -4);
        }
        ffi::lua_pop(l, 1);
        lib_base::add_to(l, library);
        protect(l);
        set_field(l, library);
    }
    let ours: [Library; 4] = [
        (b"cjson", lib_cjson::push_main),
        (b"cmsgpack", lib_cmsgpack::push_table),
        (b"struct", lib_struct::push_table),
        (b"bit", lib_bit::push_table),
    ];
    for (name, push_table) in ours {
        push_table(l);
        protect(l);
        set_field(l, name);
    }
    lib_redis::push_table(l, role);
    protect(l);
    set_field(l, b"redis");
    add_server_alias(l);
    if role == VmRole::Scripts {
        ffi::lua_pushcclosure(l, lib_redis::on_error, 0);
        set_field(l, b"__redis__err__handler");
    }
    ffi::lua_pushvalue(l, -1);
    set_field(l, b"_G");
    reject_undefined_fields(l);
    protect(l);
}

/// Sets the environment of all code. A function keeps the environment of its FUNCTION LOAD, but needs other
/// globals later. That environment is therefore an empty table, whose metatable this function pushes for
/// [`set_globals`]. In the EVAL VM, pushes nil instead.
unsafe fn install_globals(l: LuaState, role: VmRole) {
    if role == VmRole::Scripts {
        ffi::lua_pushnil(l);
        ffi::lua_pushvalue(l, base_slot::GLOBALS);
    } else {
        ffi::lua_createtable(l, 0, 1);
        protect(l);
        set_globals(l, base_slot::GLOBALS);
        ffi::lua_createtable(l, 0, 0);
        protect(l);
        ffi::lua_pushvalue(l, base_slot::GLOBALS_META);
        ffi::lua_setmetatable(l, -2);
    }
    ffi::lua_replace(l, ffi::LUA_GLOBALSINDEX);
}

/// Pushes the globals table for FUNCTION LOAD. With those globals, a library can do little more than register
/// functions. In the EVAL VM, pushes nil instead.
unsafe fn push_load_globals(l: LuaState, role: VmRole) {
    if role == VmRole::Scripts {
        return ffi::lua_pushnil(l);
    }
    ffi::lua_createtable(l, 0, 1);
    ffi::lua_createtable(l, 0, 16);
    set_function(l, b"register_function", register::register_function);
    lib_redis::add_common(l);
    reject_undefined_fields(l);
    protect(l);
    set_field(l, b"redis");
    add_server_alias(l);
    reject_undefined_fields(l);
    protect(l);
}

/// Adds Valkey's alias `server` for `redis` to the table on top of the stack.
unsafe fn add_server_alias(l: LuaState) {
    push(l, b"redis");
    ffi::lua_rawget_(l, -2);
    set_field(l, b"server");
}

/// Gives the table on top of the stack a metatable that raises an error when a script reads an undefined
/// field.
unsafe fn reject_undefined_fields(l: LuaState) {
    ffi::lua_createtable(l, 0, 1);
    set_function(l, b"__index", lib_redis::no_such_global);
    protect(l);
    ffi::lua_setmetatable(l, -2);
}

/// Redirects the environment of functions to the table at stack index `from`.
pub(super) unsafe fn set_globals(l: LuaState, from: c_int) {
    push(l, b"__index");
    ffi::lua_pushvalue(l, from);
    ffi::lua_rawset(l, base_slot::GLOBALS_META);
}

/// Protects the metatable shared by all strings, and points its `__index` at the sandbox's `string` library.
unsafe fn protect_strings(l: LuaState) {
    push(l, b"");
    ffi::lua_getmetatable(l, -1);
    push(l, b"string");
    ffi::lua_rawget_(l, base_slot::GLOBALS);
    set_field(l, b"__index");
    protect(l);
    ffi::lua_settop(l, base_slot::TOP);
}

/// Raises an error if argument 1 is a read-only table.
pub(super) unsafe fn check_writable(l: LuaState) {
    if is_read_only_argument(l) {
        error(l, c"Attempt to modify a readonly table");
    }
}

/// Sets `_NAME` and `_VERSION` in the library table on top of the stack.
pub(super) unsafe fn set_module_info(l: LuaState, name: &[u8], version: &[u8]) {
    set_string(l, b"_NAME", name);
    set_string(l, b"_VERSION", version);
}

/// Saves a standard library function in the slot `original`. `library` is `None` for a global.
pub(super) unsafe fn remember(l: LuaState, library: Option<&[u8]>, name: &[u8], original: OriginalFn) {
    match library {
        Some(library) => {
            push(l, library);
            ffi::lua_rawget_(l, ffi::LUA_GLOBALSINDEX);
            push(l, name);
            ffi::lua_rawget_(l, -2);
            ffi::lua_remove(l, -2);
        }
        None => {
            push(l, name);
            ffi::lua_rawget_(l, ffi::LUA_GLOBALSINDEX);
        }
    }
    original.save(l);
}
