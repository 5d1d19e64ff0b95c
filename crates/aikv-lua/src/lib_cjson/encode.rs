//! The JSON encoder of the `cjson` library.

use super::{CjsonSettings, NonFinitePolicy, is_marked_array, settings};
use crate::layout::{self, TValue};
use crate::state::{
    LuaState, argument_error, buffer, c, charge, check_buffer, clear_buffer, push_buffer, raise_top,
};
use aikv_sys::util::digest::hex_digits;
use mlua_sys as ffi;
use std::ffi::c_int;

/// Bytes reserved before each value: enough for a number, a boolean or null, or for the start of a string or
/// table.
const VALUE_BYTES: usize = 40;

pub(super) unsafe extern "C-unwind" fn encode(l: LuaState) -> c_int {
    if ffi::lua_gettop(l) != 1 {
        argument_error(l, 1, c"expected 1 argument");
    }
    let s = *settings(l);
    clear_buffer(l);
    write(l, &s, layout::top(l), 0);
    push_buffer(l);
    1
}

unsafe fn encode_error(l: LuaState, kind: c_int, reason: &std::ffi::CStr) -> ! {
    let kind = ffi::lua_typename(l, kind);
    ffi::lua_pushfstring(l, c(c"Cannot serialise %s: %s"), kind, reason.as_ptr());
    raise_top(l)
}

unsafe fn write(l: LuaState, s: &CjsonSettings, value: TValue, depth: c_int) {
    charge(l, 1);
    // Check the memory limit before each value, even nil. Each hole in a sparse array is written as `null`,
    // so a small table can produce a large output.
    check_buffer(l, VALUE_BYTES);
    match value.kind {
        ffi::LUA_TSTRING => write_string(l, value.bytes()),
        ffi::LUA_TNUMBER => write_number(l, s, value.number()),
        ffi::LUA_TBOOLEAN if value.boolean() => buffer(l).extend_from_slice(b"true"),
        ffi::LUA_TBOOLEAN => buffer(l).extend_from_slice(b"false"),
        ffi::LUA_TTABLE => {
            layout::push_value(l, value);
            write_table(l, s, depth + 1);
            ffi::lua_pop(l, 1);
        }
        ffi::LUA_TNIL => buffer(l).extend_from_slice(b"null"),
        ffi::LUA_TLIGHTUSERDATA if value.bits == 0 => buffer(l).extend_from_slice(b"null"),
        kind => encode_error(l, kind, c"type not supported"),
    }
}

unsafe fn write_table(l: LuaState, s: &CjsonSettings, depth: c_int) {
    if depth > s.encode_depth || ffi::lua_checkstack(l, 6) == 0 {
        ffi::lua_settop(l, 1);
        ffi::lua_pushfstring(l, c(c"Cannot serialise, excessive nesting (%d)"), depth);
        raise_top(l);
    }
    match array_len(l, s) {
        Some(len) => {
            buffer(l).push(b'[');
            for i in 1..=len {
                if i > 1 {
                    buffer(l).push(b',');
                }
                ffi::lua_rawgeti_(l, -1, i);
                write(l, s, layout::pop_value(l), depth);
            }
            buffer(l).push(b']');
        }
        None => write_object(l, s, depth),
    }
}

unsafe fn write_object(l: LuaState, s: &CjsonSettings, depth: c_int) {
    buffer(l).push(b'{');
    for (i, (key, value)) in layout::entries(l).enumerate() {
        if i > 0 {
            buffer(l).push(b',');
        }
        match key.kind {
            ffi::LUA_TNUMBER => {
                buffer(l).push(b'"');
                write_number(l, s, key.number());
                buffer(l).push(b'"');
            }
            ffi::LUA_TSTRING => write_string(l, key.bytes()),
            kind => encode_error(l, kind, c"table key must be a number or string"),
        }
        buffer(l).push(b':');
        write(l, s, value, depth);
    }
    buffer(l).push(b'}');
}

/// Returns the length of the table on top of the stack, or `None` if it must be encoded as an object.
unsafe fn array_len(l: LuaState, s: &CjsonSettings) -> Option<c_int> {
    if is_marked_array(l) {
        return Some(c_int::try_from(ffi::lua_objlen(l, -1)).unwrap_or(c_int::MAX));
    }
    let (items, max) = layout::count_indexes(l)?;
    charge(l, items as usize / 4);
    let sparse = s.sparse_ratio > 0
        && i64::from(max) > i64::from(items) * i64::from(s.sparse_ratio)
        && max > s.sparse_safe;
    if sparse && !s.sparse_convert {
        encode_error(l, ffi::LUA_TTABLE, c"excessively sparse array");
    }
    (items > 0 && !sparse).then_some(max)
}

unsafe fn write_string(l: LuaState, text: &[u8]) {
    let is_plain = |byte: &&u8| !matches!(byte, 0..0x20 | b'"' | b'\\' | b'/' | 0x7f);
    let (plain, rest) = text.split_at(text.iter().take_while(is_plain).count());
    // Escaping expands a control character to at most six bytes, and any other byte to at most two.
    let controls = rest.iter().filter(|byte| byte.is_ascii_control()).count();
    check_buffer(l, text.len() + rest.len() + 4 * controls);
    charge(l, text.len() / 16);
    let out = buffer(l);
    out.push(b'"');
    out.extend_from_slice(plain);
    for byte in rest {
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
                out.extend_from_slice(b"\\u00");
                out.extend_from_slice(&hex_digits(*byte));
            }
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
}

unsafe fn write_number(l: LuaState, s: &CjsonSettings, number: f64) {
    if !number.is_finite() {
        match s.invalid_numbers {
            NonFinitePolicy::Reject => encode_error(l, ffi::LUA_TNUMBER, c"must not be NaN or Inf"),
            NonFinitePolicy::Write if number.is_nan() => return buffer(l).extend_from_slice(b"nan"),
            NonFinitePolicy::Write => {}
            NonFinitePolicy::Null => return buffer(l).extend_from_slice(b"null"),
        }
    }
    buffer(l).extend_from_slice(crate::number::format(number, s.precision, &mut [0; 32]));
}
