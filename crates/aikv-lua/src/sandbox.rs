//! The script sandbox: the allowed globals and the read-only tables.
//!
//! Lua 5.1 has no read-only tables. A protected table is therefore an empty proxy, whose metatable reads from
//! the underlying table and rejects writes. `getmetatable` on a proxy returns a read-only placeholder instead
//! of that metatable. Scripts never obtain an underlying table: the standard functions that bypass metatables
//! (`rawset`, `next`, `table.insert` and others) are replaced by proxy-aware versions in `lib_base`.

use crate::state::{LuaState, OriginalFn, bytes_at, error, push, set_field, set_function, set_string};
use crate::vm::{VmRole, base_slot};
use crate::{lib_base, lib_bit, lib_cjson, lib_cmsgpack, lib_redis, lib_struct, register};
use mlua_sys as ffi;
use std::ffi::{CStr, c_int, c_void};

/// The address of this static is the key under which a proxy's metatable stores the underlying table.
static TARGET_KEY: u8 = 0;

/// A library name and the function that pushes its table.
type Library = (&'static [u8], unsafe fn(LuaState));

/// Members of the standard libraries that are exposed unchanged.
const ALLOWED: &[(&[u8], &[&[u8]])] = &[
    (b"string", &[b"byte", b"char", b"dump", b"format", b"len", b"lower", b"reverse", b"sub", b"upper"]),
    (b"table", &[b"foreachi", b"getn", b"setn"]),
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
    b"rawequal",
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

fn target_key() -> *mut c_void {
    (&raw const TARGET_KEY).cast_mut().cast()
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
    push_scripts_globals(l);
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

/// Pushes the underlying globals table, with the allowed standard functions and AiKv's libraries.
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
    reject_undefined_fields(l);
}

/// Installs a proxy as the globals table and pushes its metatable.
unsafe fn push_scripts_globals(l: LuaState) {
    ffi::lua_createtable(l, 0, 0);
    ffi::lua_pushvalue(l, base_slot::GLOBALS);
    make_proxy(l, -2);
    // The metatable stays on the stack so that `set_globals` can change its `__index`.
    ffi::lua_getmetatable(l, -1);
    ffi::lua_insert(l, -2);
    ffi::lua_pushvalue(l, -1);
    ffi::lua_replace(l, ffi::LUA_GLOBALSINDEX);
    push(l, b"_G");
    ffi::lua_insert(l, -2);
    ffi::lua_rawset(l, base_slot::GLOBALS);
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
    ffi::lua_setmetatable(l, -2);
}

/// Redirects the globals proxy to the table at stack index `from`.
pub(super) unsafe fn set_globals(l: LuaState, from: c_int) {
    for key in [true, false] {
        if key {
            push(l, b"__index")
        } else {
            ffi::lua_pushlightuserdata(l, target_key())
        }
        ffi::lua_pushvalue(l, from);
        ffi::lua_rawset(l, base_slot::GLOBALS_META);
    }
}

/// Replaces the table on top of the stack with a read-only proxy for it.
pub(super) unsafe fn protect(l: LuaState) {
    ffi::lua_createtable(l, 0, 0);
    ffi::lua_insert(l, -2);
    make_proxy(l, -2);
}

/// Turns the empty table at `index` into a proxy for the table on top of the stack, and pops the top table.
unsafe fn make_proxy(l: LuaState, index: c_int) {
    ffi::lua_createtable(l, 0, 4);
    // Stack: ..., proxy, underlying table, metatable
    ffi::lua_pushvalue(l, -2);
    set_field(l, b"__index");
    set_function(l, b"__newindex", reject_write);
    push_hidden_metatable(l);
    set_field(l, b"__metatable");
    ffi::lua_pushlightuserdata(l, target_key());
    ffi::lua_pushvalue(l, -3);
    ffi::lua_rawset(l, -3);
    ffi::lua_remove(l, -2);
    ffi::lua_setmetatable(l, index);
}

/// Pushes the result of `getmetatable` for a proxy: an empty read-only table shared by all proxies.
unsafe fn push_hidden_metatable(l: LuaState) {
    ffi::lua_pushlightuserdata(l, target_key());
    ffi::lua_rawget_(l, ffi::LUA_REGISTRYINDEX);
    if ffi::lua_type(l, -1) == ffi::LUA_TTABLE {
        return;
    }
    ffi::lua_pop(l, 1);
    ffi::lua_createtable(l, 0, 0);
    ffi::lua_createtable(l, 0, 3);
    set_function(l, b"__newindex", reject_write);
    ffi::lua_pushboolean(l, 0);
    set_field(l, b"__metatable");
    ffi::lua_pushlightuserdata(l, target_key());
    ffi::lua_createtable(l, 0, 0);
    ffi::lua_rawset(l, -3);
    ffi::lua_setmetatable(l, -2);
    ffi::lua_pushlightuserdata(l, target_key());
    ffi::lua_pushvalue(l, -2);
    ffi::lua_rawset(l, ffi::LUA_REGISTRYINDEX);
}

/// Hides the metatable shared by all strings and points its `__index` at the protected `string` library.
unsafe fn protect_strings(l: LuaState) {
    push(l, b"");
    ffi::lua_getmetatable(l, -1);
    push(l, b"string");
    ffi::lua_rawget_(l, base_slot::GLOBALS);
    ffi::lua_pushvalue(l, -1);
    ffi::lua_insert(l, -3);
    set_field(l, b"__index");
    // Stack: ..., library, metatable
    ffi::lua_createtable(l, 0, 1);
    ffi::lua_pushvalue(l, -3);
    set_field(l, b"__index");
    protect(l);
    set_field(l, b"__metatable");
    ffi::lua_settop(l, base_slot::TOP);
}

/// Pushes the underlying table of the proxy at `index`. Returns false and pushes nothing if the value is not
/// a proxy.
pub(super) unsafe fn push_proxy_target(l: LuaState, index: c_int) -> bool {
    if ffi::lua_type(l, index) != ffi::LUA_TTABLE || ffi::lua_getmetatable(l, index) == 0 {
        return false;
    }
    ffi::lua_pushlightuserdata(l, target_key());
    ffi::lua_rawget_(l, -2);
    ffi::lua_remove(l, -2);
    if ffi::lua_type(l, -1) == ffi::LUA_TTABLE {
        return true;
    }
    ffi::lua_pop(l, 1);
    false
}

/// Returns true if the value at `index` is a proxy table.
pub(super) unsafe fn is_proxy(l: LuaState, index: c_int) -> bool {
    let found = push_proxy_target(l, index);
    if found {
        ffi::lua_pop(l, 1);
    }
    found
}

/// Raises the error for a write to a read-only table.
pub(super) unsafe extern "C-unwind" fn reject_write(l: LuaState) -> c_int {
    error(l, c"Attempt to modify a readonly table")
}

/// Raises the read-only error if argument 1 is a proxy table.
pub(super) unsafe fn check_writable(l: LuaState) {
    if is_proxy(l, 1) {
        reject_write(l);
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
