//! The `cjson` library: its function table and settings.

pub(crate) mod decode;
mod encode;

use crate::layout::protect;
use crate::number::DIGITS;
use crate::sandbox::set_module_info;
use crate::state::{CFunction, LuaState, argument_error, c, context, push, set_field};
use decode::decode;
use encode::encode;
use mlua_sys as ffi;
use std::ffi::{CStr, c_char, c_int};

/// The `cjson` settings. They are reset before each run, so that scripts cannot affect each other.
#[derive(Clone, Copy)]
pub(super) struct CjsonSettings {
    /// Encode excessively sparse arrays as objects instead of raising an error.
    pub(crate) sparse_convert: bool,
    /// An array is excessively sparse if its highest index is greater than `sparse_ratio` times its number of
    /// elements. A ratio of 0 disables the check.
    pub(crate) sparse_ratio: c_int,
    /// Arrays up to this length are never considered sparse.
    pub(crate) sparse_safe: c_int,
    /// Maximum nesting depth when encoding.
    pub(crate) encode_depth: c_int,
    /// Maximum nesting depth when decoding.
    pub(crate) decode_depth: c_int,
    /// Significant digits of encoded numbers.
    pub(crate) precision: c_int,
    /// Stored only so that scripts can read it back. The buffer is always reused.
    pub(crate) keep_buffer: bool,
    /// The encoding of infinity and NaN.
    pub(crate) invalid_numbers: NonFinitePolicy,
    /// Accept infinity, NaN and hexadecimal numbers when decoding.
    pub(crate) decode_invalid: bool,
    /// Mark decoded arrays, so that an empty one is not encoded as an object.
    pub(crate) mark_arrays: bool,
}

/// The metatable field that marks a table as an array. Also the registry key of a read-only metatable with
/// that field, which all decoded arrays share.
const ARRAY_MARK: &CStr = c"__is_cjson_array";

/// Controls how infinity and NaN are encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NonFinitePolicy {
    Reject,
    Write,
    Null,
}

impl Default for CjsonSettings {
    fn default() -> Self {
        CjsonSettings {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: 1000,
            decode_depth: 1000,
            precision: DIGITS,
            keep_buffer: true,
            invalid_numbers: NonFinitePolicy::Reject,
            decode_invalid: true,
            mark_arrays: false,
        }
    }
}

const FUNCTIONS: &[(&[u8], CFunction)] = &[
    (b"encode", encode),
    (b"decode", decode),
    (b"decode_array_with_array_mt", decode_array_with_array_mt),
    (b"encode_sparse_array", encode_sparse_array),
    (b"encode_max_depth", encode_max_depth),
    (b"decode_max_depth", decode_max_depth),
    (b"encode_number_precision", encode_number_precision),
    (b"encode_keep_buffer", encode_keep_buffer),
    (b"encode_invalid_numbers", encode_invalid_numbers),
    (b"decode_invalid_numbers", decode_invalid_numbers),
    (b"new", new),
];

/// Pushes the `cjson` table that all scripts share.
pub(super) unsafe fn push_main(l: LuaState) {
    ffi::lua_createtable(l, 0, 1);
    ffi::lua_pushboolean(l, 1);
    set_field(l, ARRAY_MARK.to_bytes());
    protect(l);
    ffi::lua_setfield(l, ffi::LUA_REGISTRYINDEX, c(ARRAY_MARK));
    (*context(l)).json = push_table(l);
}

/// Marks the table on top of the stack as an array.
unsafe fn mark_array(l: LuaState) {
    push(l, ARRAY_MARK.to_bytes());
    ffi::lua_rawget_(l, ffi::LUA_REGISTRYINDEX);
    ffi::lua_setmetatable(l, -2);
}

/// Returns true if the table on top of the stack is marked as an array. Calls no metamethod, because a script
/// could overwrite the buffer of the running encoder.
unsafe fn is_marked_array(l: LuaState) -> bool {
    let top = ffi::lua_gettop(l);
    if ffi::lua_getmetatable(l, top) == 0 {
        return false;
    }
    push(l, ARRAY_MARK.to_bytes());
    ffi::lua_rawget_(l, -2);
    let is_marked = ffi::lua_toboolean(l, -1) != 0;
    ffi::lua_settop(l, top);
    is_marked
}

/// Pushes a new `cjson` table that has its own settings. Each function in the table holds those settings as
/// an upvalue.
unsafe fn push_table(l: LuaState) -> *mut CjsonSettings {
    let settings: *mut CjsonSettings = ffi::lua_newuserdata(l, size_of::<CjsonSettings>()).cast();
    settings.write(CjsonSettings::default());
    ffi::lua_createtable(l, 0, 16);
    for (name, function) in FUNCTIONS {
        push(l, name);
        ffi::lua_pushvalue(l, -3);
        ffi::lua_pushcclosure(l, *function, 1);
        ffi::lua_rawset(l, -3);
    }
    ffi::lua_pushlightuserdata(l, std::ptr::null_mut());
    set_field(l, b"null");
    set_module_info(l, b"cjson", b"2.1.0");
    ffi::lua_remove(l, -2);
    settings
}

unsafe extern "C-unwind" fn new(l: LuaState) -> c_int {
    push_table(l);
    1
}

/// Returns the settings of the running `cjson` function.
pub(super) unsafe fn settings(l: LuaState) -> *mut CjsonSettings {
    ffi::lua_touserdata(l, ffi::lua_upvalueindex(1)).cast()
}

// ---- Settings ----

/// Pads the argument list with nil until it has `count` values, and returns the settings. Raises an error if
/// there are more than `count` arguments.
unsafe fn settings_with_args(l: LuaState, count: c_int) -> *mut CjsonSettings {
    if ffi::lua_gettop(l) > count {
        argument_error(l, count + 1, c"found too many arguments");
    }
    ffi::lua_settop(l, count);
    settings(l)
}

unsafe fn integer_option(l: LuaState, index: c_int, setting: *mut c_int, min: c_int, max: c_int) {
    if ffi::lua_type(l, index) != ffi::LUA_TNIL {
        let value = ffi::luaL_checkinteger(l, index);
        if !(i64::from(min)..=i64::from(max)).contains(&value) {
            let text = ffi::lua_pushfstring(l, c(c"expected integer between %d and %d"), min, max);
            ffi::luaL_argerror(l, 1, text);
        }
        *setting = value as c_int;
    }
    ffi::lua_pushnumber(l, f64::from(*setting));
}

/// Updates a boolean setting from `true`, `false`, `"on"` or `"off"`, and pushes its value.
unsafe fn boolean_option(l: LuaState, index: c_int, setting: *mut bool) {
    let options: [*const c_char; 3] = [c(c"off"), c(c"on"), std::ptr::null()];
    match ffi::lua_type(l, index) {
        ffi::LUA_TNIL => {}
        ffi::LUA_TBOOLEAN => *setting = ffi::lua_toboolean(l, index) != 0,
        _ => *setting = ffi::luaL_checkoption(l, index, std::ptr::null(), options.as_ptr()) == 1,
    }
    ffi::lua_pushboolean(l, c_int::from(*setting));
}

unsafe extern "C-unwind" fn encode_sparse_array(l: LuaState) -> c_int {
    let s = settings_with_args(l, 3);
    boolean_option(l, 1, &raw mut (*s).sparse_convert);
    integer_option(l, 2, &raw mut (*s).sparse_ratio, 0, c_int::MAX);
    integer_option(l, 3, &raw mut (*s).sparse_safe, 0, c_int::MAX);
    3
}

unsafe extern "C-unwind" fn encode_max_depth(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    integer_option(l, 1, &raw mut (*s).encode_depth, 1, c_int::MAX);
    1
}

unsafe extern "C-unwind" fn decode_max_depth(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    integer_option(l, 1, &raw mut (*s).decode_depth, 1, c_int::MAX);
    1
}

unsafe extern "C-unwind" fn encode_number_precision(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    integer_option(l, 1, &raw mut (*s).precision, 1, 14);
    1
}

unsafe extern "C-unwind" fn encode_keep_buffer(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    boolean_option(l, 1, &raw mut (*s).keep_buffer);
    1
}

unsafe extern "C-unwind" fn decode_invalid_numbers(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    boolean_option(l, 1, &raw mut (*s).decode_invalid);
    1
}

unsafe extern "C-unwind" fn decode_array_with_array_mt(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    boolean_option(l, 1, &raw mut (*s).mark_arrays);
    1
}

unsafe extern "C-unwind" fn encode_invalid_numbers(l: LuaState) -> c_int {
    let s = settings_with_args(l, 1);
    let options: [*const c_char; 4] = [c(c"off"), c(c"on"), c(c"null"), std::ptr::null()];
    let chosen = match ffi::lua_type(l, 1) {
        ffi::LUA_TNIL => None,
        ffi::LUA_TBOOLEAN => Some(ffi::lua_toboolean(l, 1)),
        _ => Some(ffi::luaL_checkoption(l, 1, std::ptr::null(), options.as_ptr())),
    };
    if let Some(chosen) = chosen {
        (*s).invalid_numbers =
            [NonFinitePolicy::Reject, NonFinitePolicy::Write, NonFinitePolicy::Null][chosen as usize];
    }
    match (*s).invalid_numbers {
        NonFinitePolicy::Null => push(l, b"null"),
        other => ffi::lua_pushboolean(l, c_int::from(other == NonFinitePolicy::Write)),
    }
    1
}
