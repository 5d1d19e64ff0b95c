//! The `cjson` library: its settings and the JSON encoder.

pub mod decode;

use crate::sandbox::set_module_info;
use crate::state::{
    CFunction, LuaState, argument_error, buffer, bytes_at, c, charge, check_buffer, clear_buffer, context,
    error, push, push_buffer, raise_top, set_field,
};
use decode::decode;
use mlua::ffi;
use std::ffi::{c_char, c_int};

/// The `cjson` settings. They are reset before each run, so that scripts cannot affect each other.
#[derive(Clone, Copy)]
pub(super) struct CjsonSettings {
    /// Encode excessively sparse arrays as objects instead of raising an error.
    pub sparse_convert: bool,
    /// An array is excessively sparse if its highest index exceeds its element count times this ratio. 0
    /// disables the check.
    pub sparse_ratio: c_int,
    /// Arrays up to this length are never considered sparse.
    pub sparse_safe: c_int,
    /// Maximum nesting depth when encoding.
    pub encode_depth: c_int,
    /// Maximum nesting depth when decoding.
    pub decode_depth: c_int,
    /// Significant digits of encoded numbers.
    pub precision: c_int,
    /// Stored only so that scripts can read it back. The buffer is always reused.
    pub keep_buffer: bool,
    /// The encoding of infinity and NaN.
    pub invalid_numbers: NonFinitePolicy,
    /// Accept infinity, NaN and hexadecimal numbers when decoding.
    pub decode_invalid: bool,
}

/// Default and maximum number of significant digits.
const DIGITS: c_int = 14;
/// Buffer space checked for a scalar or the start of any other value.
const VALUE_BYTES: usize = 40;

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
        }
    }
}

const FUNCTIONS: &[(&[u8], CFunction)] = &[
    (b"encode", encode),
    (b"decode", decode),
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
    (*context(l)).json = push_table(l);
}

/// Pushes a `cjson` table with its own settings, which its functions hold as an upvalue.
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

/// Pads the arguments with nil to `count` and returns the settings. Raises an error if there are more
/// arguments.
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

// ---- Encoding ----

unsafe extern "C-unwind" fn encode(l: LuaState) -> c_int {
    if ffi::lua_gettop(l) != 1 {
        argument_error(l, 1, c"expected 1 argument");
    }
    let s = *settings(l);
    clear_buffer(l);
    write(l, &s, 0);
    push_buffer(l);
    1
}

unsafe fn encode_error(l: LuaState, index: c_int, reason: &std::ffi::CStr) -> ! {
    let kind = ffi::lua_typename(l, ffi::lua_type(l, index));
    ffi::lua_pushfstring(l, c(c"Cannot serialise %s: %s"), kind, reason.as_ptr());
    raise_top(l)
}

/// Encodes the value on top of the stack.
unsafe fn write(l: LuaState, s: &CjsonSettings, depth: c_int) {
    charge(l, 1);
    // Check for every value, because a sparse array can produce far more output than it has elements.
    check_buffer(l, VALUE_BYTES);
    match ffi::lua_type(l, -1) {
        ffi::LUA_TSTRING => write_string(l, bytes_at(l, -1)),
        ffi::LUA_TNUMBER => write_number(l, s, -1),
        ffi::LUA_TBOOLEAN if ffi::lua_toboolean(l, -1) != 0 => buffer(l).extend_from_slice(b"true"),
        ffi::LUA_TBOOLEAN => buffer(l).extend_from_slice(b"false"),
        ffi::LUA_TTABLE => write_table(l, s, depth + 1),
        ffi::LUA_TNIL => buffer(l).extend_from_slice(b"null"),
        ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(l, -1).is_null() => {
            buffer(l).extend_from_slice(b"null");
        }
        _ => encode_error(l, -1, c"type not supported"),
    }
}

unsafe fn write_table(l: LuaState, s: &CjsonSettings, depth: c_int) {
    if depth > s.encode_depth || ffi::lua_checkstack(l, 6) == 0 {
        ffi::lua_settop(l, 1);
        ffi::lua_pushfstring(l, c(c"Cannot serialise, excessive nesting (%d)"), depth);
        raise_top(l);
    }
    match array_len(l, s) {
        Some(len @ 1..) => {
            buffer(l).push(b'[');
            for i in 1..=len {
                if i > 1 {
                    buffer(l).push(b',');
                }
                ffi::lua_rawgeti_(l, -1, i);
                write(l, s, depth);
                ffi::lua_pop(l, 1);
            }
            buffer(l).push(b']');
        }
        _ => write_object(l, s, depth),
    }
}

unsafe fn write_object(l: LuaState, s: &CjsonSettings, depth: c_int) {
    buffer(l).push(b'{');
    let mut first = true;
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, -2) != 0 {
        if !std::mem::take(&mut first) {
            buffer(l).push(b',');
        }
        match ffi::lua_type(l, -2) {
            ffi::LUA_TNUMBER => {
                buffer(l).push(b'"');
                write_number(l, s, -2);
                buffer(l).push(b'"');
            }
            ffi::LUA_TSTRING => write_string(l, bytes_at(l, -2)),
            _ => encode_error(l, -2, c"table key must be a number or string"),
        }
        buffer(l).push(b':');
        write(l, s, depth);
        ffi::lua_pop(l, 1);
    }
    buffer(l).push(b'}');
}

/// Returns the length of the table on top of the stack, or `None` if it must be encoded as an object.
unsafe fn array_len(l: LuaState, s: &CjsonSettings) -> Option<c_int> {
    let (mut max, mut items) = (0.0f64, 0);
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, -2) != 0 {
        ffi::lua_pop(l, 1);
        let index = if ffi::lua_type(l, -1) == ffi::LUA_TNUMBER { ffi::lua_tonumber(l, -1) } else { 0.0 };
        if index < 1.0 || index.floor() != index || index > f64::from(c_int::MAX) {
            ffi::lua_pop(l, 1);
            return None;
        }
        max = max.max(index);
        items += 1;
    }
    charge(l, items as usize / 4);
    let sparse = s.sparse_ratio > 0
        && max > f64::from(items) * f64::from(s.sparse_ratio)
        && max > f64::from(s.sparse_safe);
    if sparse && !s.sparse_convert {
        encode_error(l, -1, c"excessively sparse array");
    }
    (!sparse).then_some(max as c_int)
}

unsafe fn write_string(l: LuaState, text: &[u8]) {
    check_buffer(l, text.len().saturating_mul(2));
    charge(l, text.len() / 16);
    let out = buffer(l);
    out.push(b'"');
    for byte in text {
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'/' => out.extend_from_slice(b"\\/"),
            0x08 => out.extend_from_slice(b"\\b"),
            b'\t' => out.extend_from_slice(b"\\t"),
            b'\n' => out.extend_from_slice(b"\\n"),
            0x0c => out.extend_from_slice(b"\\f"),
            b'\r' => out.extend_from_slice(b"\\r"),
            0..0x20 | 0x7f => {
                let digit = |n: u8| b"0123456789abcdef"[usize::from(n)];
                out.extend_from_slice(b"\\u00");
                out.extend_from_slice(&[digit(byte >> 4), digit(byte & 15)]);
            }
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
}

unsafe fn write_number(l: LuaState, s: &CjsonSettings, index: c_int) {
    let number = ffi::lua_tonumber(l, index);
    if !number.is_finite() {
        match s.invalid_numbers {
            NonFinitePolicy::Reject => encode_error(l, index, c"must not be NaN or Inf"),
            NonFinitePolicy::Write if number.is_nan() => return buffer(l).extend_from_slice(b"nan"),
            NonFinitePolicy::Write => {}
            NonFinitePolicy::Null => return buffer(l).extend_from_slice(b"null"),
        }
    }
    // Fast path for integers that fit the precision. Negative zero needs the general path to keep its sign.
    let is_integer = number.trunc() == number && number.to_bits() != (-0.0f64).to_bits();
    if is_integer && s.precision == DIGITS && number.abs() < 1e14 {
        return aikv_sys::util::num::push_i64(buffer(l), number as i64);
    }
    // Large enough for 14 digits, a sign, a decimal point and an exponent.
    let mut text = [0u8; 40];
    let len = libc::snprintf(text.as_mut_ptr().cast(), text.len(), c(c"%.*g"), s.precision, number);
    match usize::try_from(len) {
        Ok(len) if len < text.len() => buffer(l).extend_from_slice(&text[..len]),
        _ => error(l, c"number cannot be written"),
    }
}
