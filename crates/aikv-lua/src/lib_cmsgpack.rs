//! The `cmsgpack` library: encodes and decodes MessagePack.

use crate::layout::{self, TValue};
use crate::sandbox::set_module_info;
use crate::state::{
    CFunction, LuaState, argument_error, buffer, charge, check_buffer, check_bytes, clear_buffer, error,
    push, push_buffer, set_function, set_string,
};
use mlua_sys as ffi;
use std::ffi::c_int;

/// Tables nested deeper than this are encoded as nil, so that encoding a cyclic table terminates.
const NESTING_MAX: u32 = 16;

const FUNCTIONS: &[(&[u8], CFunction)] =
    &[(b"pack", pack), (b"unpack", unpack), (b"unpack_one", unpack_one), (b"unpack_limit", unpack_limit)];

/// Pushes the library table.
pub(super) unsafe fn push_table(l: LuaState) {
    ffi::lua_createtable(l, 0, 8);
    for (name, function) in FUNCTIONS {
        set_function(l, name, *function);
    }
    set_module_info(l, b"cmsgpack", b"lua-cmsgpack 0.4.0");
    set_string(l, b"_DESCRIPTION", b"MessagePack for Lua");
}

// ---- Encoding ----

unsafe extern "C-unwind" fn pack(l: LuaState) -> c_int {
    let count = ffi::lua_gettop(l);
    if count == 0 {
        argument_error(l, 0, c"MessagePack pack needs input.");
    }
    clear_buffer(l);
    for i in 0..count as usize {
        write(l, layout::values(l)[i], 0);
    }
    push_buffer(l);
    1
}

unsafe fn write(l: LuaState, value: TValue, level: u32) {
    charge(l, 1);
    check_buffer(l, 16);
    match value.kind {
        ffi::LUA_TSTRING => write_string(l, value.bytes()),
        ffi::LUA_TBOOLEAN => buffer(l).push(if value.boolean() { 0xc3 } else { 0xc2 }),
        ffi::LUA_TNUMBER => write_number(buffer(l), value.number()),
        ffi::LUA_TTABLE if level < NESTING_MAX => {
            if ffi::lua_checkstack(l, 6) == 0 {
                error(l, c"stack overflow (in function mp_encode_lua_table)");
            }
            layout::push_value(l, value);
            write_table(l, level);
            ffi::lua_pop(l, 1);
        }
        _ => buffer(l).push(0xc0),
    }
}

unsafe fn write_string(l: LuaState, text: &[u8]) {
    check_buffer(l, text.len() + 5);
    let out = buffer(l);
    match text.len() {
        len @ 0..=31 => out.push(0xa0 | len as u8),
        len @ 32..=0xff => out.extend_from_slice(&[0xd9, len as u8]),
        len => write_len(out, 0xda, 0xdb, len),
    }
    out.extend_from_slice(text);
}

/// Writes a type byte and then `len`. The type byte is `short` if `len` fits in 16 bits. Otherwise it is
/// `long`, and `len` takes 32 bits.
fn write_len(out: &mut Vec<u8>, short: u8, long: u8, len: usize) {
    match u16::try_from(len) {
        Ok(len) => {
            out.push(short);
            out.extend_from_slice(&len.to_be_bytes());
        }
        Err(_) => {
            out.push(long);
            out.extend_from_slice(&(len as u32).to_be_bytes());
        }
    }
}

fn write_number(out: &mut Vec<u8>, number: f64) {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if number as i64 as f64 == number && (-LIMIT..LIMIT).contains(&number) {
        return write_integer(out, number as i64);
    }
    let short = number as f32;
    if f64::from(short) == number {
        out.push(0xca);
        out.extend_from_slice(&short.to_be_bytes());
    } else {
        out.push(0xcb);
        out.extend_from_slice(&number.to_be_bytes());
    }
}

fn write_integer(out: &mut Vec<u8>, n: i64) {
    let (first, bytes) = match n {
        0..=0x7f => return out.push(n as u8),
        -32..=-1 => return out.push(n as u8),
        0x80..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    out.push(first);
    out.extend_from_slice(&n.to_be_bytes()[8 - bytes..]);
}

unsafe fn write_table(l: LuaState, level: u32) {
    let Some(count) = array_len(l) else { return write_map(l, level) };
    match count {
        0..=15 => buffer(l).push(0x90 | count as u8),
        _ => write_len(buffer(l), 0xdc, 0xdd, count as usize),
    }
    for i in 1..=count {
        ffi::lua_rawgeti_(l, -1, i);
        write(l, layout::pop_value(l), level + 1);
    }
}

unsafe fn write_map(l: LuaState, level: u32) {
    let pairs = layout::entries(l).count();
    match pairs {
        0..=15 => buffer(l).push(0x80 | pairs as u8),
        _ => write_len(buffer(l), 0xde, 0xdf, pairs),
    }
    for (key, value) in layout::entries(l) {
        write(l, key, level + 1);
        write(l, value, level + 1);
    }
}

/// Returns the length of the table on top of the stack if its keys are exactly 1 to n.
unsafe fn array_len(l: LuaState) -> Option<c_int> {
    let (count, max) = layout::count_indexes(l)?;
    charge(l, count as usize / 4);
    (max == count).then_some(count)
}

// ---- Decoding ----

/// An error in MessagePack input.
enum DecodeError {
    Truncated,
    BadFormat,
}

/// The input that remains to be decoded.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Reads a big-endian unsigned integer of `len` bytes.
    fn number(&mut self, len: usize) -> Result<u64, DecodeError> {
        Ok(self.take(len)?.iter().fold(0, |n, b| n << 8 | u64::from(*b)))
    }

    fn signed(&mut self, len: usize) -> Result<i64, DecodeError> {
        let unused = 64 - 8 * len as u32;
        Ok((self.number(len)? << unused) as i64 >> unused)
    }
}

/// Reserves the Lua stack slots needed to decode one value.
unsafe fn reserve_stack(l: LuaState) {
    if ffi::lua_checkstack(l, 6) == 0 {
        error(l, c"stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)");
    }
}

/// Decodes and pushes one value. The caller must have called [`reserve_stack`]. After an error, the contents
/// of the stack are unspecified.
unsafe fn read(l: LuaState, input: &mut Input<'_>) -> Result<(), DecodeError> {
    charge(l, 1);
    let first = input.take(1)?[0];
    match first {
        0xcc..=0xcf => ffi::lua_pushnumber(l, input.number(1 << (first - 0xcc))? as f64),
        0xd0..=0xd3 => ffi::lua_pushnumber(l, input.signed(1 << (first - 0xd0))? as f64),
        0xc0 => ffi::lua_pushnil(l),
        0xc2 | 0xc3 => ffi::lua_pushboolean(l, c_int::from(first == 0xc3)),
        0xca => ffi::lua_pushnumber(l, f64::from(f32::from_bits(input.number(4)? as u32))),
        0xcb => ffi::lua_pushnumber(l, f64::from_bits(input.number(8)?)),
        0xd9..=0xdb => {
            let len = input.number(1 << (first - 0xd9))?;
            push(l, input.take(len as usize)?);
        }
        0xdc | 0xdd => {
            let len = input.number(2 << (first - 0xdc))?;
            return read_array(l, input, len);
        }
        0xde | 0xdf => {
            let len = input.number(2 << (first - 0xde))?;
            return read_map(l, input, len);
        }
        0x00..=0x7f => ffi::lua_pushnumber(l, f64::from(first)),
        0xe0..=0xff => ffi::lua_pushnumber(l, f64::from(first as i8)),
        0xa0..=0xbf => push(l, input.take(usize::from(first & 0x1f))?),
        0x90..=0x9f => return read_array(l, input, u64::from(first & 0xf)),
        0x80..=0x8f => return read_map(l, input, u64::from(first & 0xf)),
        _ => return Err(DecodeError::BadFormat),
    }
    Ok(())
}

unsafe fn read_array(l: LuaState, input: &mut Input<'_>, len: u64) -> Result<(), DecodeError> {
    reserve_stack(l);
    ffi::lua_createtable(l, 0, 0);
    for i in 1..=len {
        read(l, input)?;
        ffi::lua_rawseti_(l, -2, i as c_int);
    }
    Ok(())
}

unsafe fn read_map(l: LuaState, input: &mut Input<'_>, len: u64) -> Result<(), DecodeError> {
    reserve_stack(l);
    ffi::lua_createtable(l, 0, 0);
    for _ in 0..len {
        read(l, input)?;
        read(l, input)?;
        // Lua raises an error if the key is nil or NaN.
        ffi::lua_settable(l, -3);
    }
    Ok(())
}

/// Decodes up to `limit` values from argument 1, starting at `offset`. The first Lua result is the offset of
/// the remaining input, or -1 if no input remains. The decoded values follow. If `limit` and `offset` are
/// both 0, decodes all values and returns no offset.
unsafe fn read_many(l: LuaState, limit: i64, offset: i64) -> c_int {
    let all = limit == 0 && offset == 0;
    let data = check_bytes(l, 1);
    if offset < 0 || limit < 0 {
        let text = c"Invalid request to unpack with offset of %d and limit of %d.";
        ffi::lua_pushfstring(l, text.as_ptr(), offset as c_int, data.len() as c_int);
        crate::state::raise_top(l);
    }
    if offset > data.len() as i64 {
        let text = c"Start offset %d greater than input length %d.";
        ffi::lua_pushfstring(l, text.as_ptr(), offset as c_int, data.len() as c_int);
        crate::state::raise_top(l);
    }
    let mut input = Input(&data[offset as usize..]);
    let mut count = 0;
    while !input.0.is_empty() && (all || i64::from(count) < limit) {
        reserve_stack(l);
        match read(l, &mut input) {
            Ok(()) => count += 1,
            Err(DecodeError::Truncated) => error(l, c"Missing bytes in input."),
            Err(DecodeError::BadFormat) => error(l, c"Bad data format in input."),
        }
    }
    if all {
        return count;
    }
    let next = if input.0.is_empty() { -1.0 } else { (data.len() - input.0.len()) as f64 };
    ffi::lua_pushnumber(l, next);
    ffi::lua_insert(l, 2);
    count + 1
}

unsafe extern "C-unwind" fn unpack(l: LuaState) -> c_int {
    ffi::lua_settop(l, 1);
    read_many(l, 0, 0)
}

unsafe extern "C-unwind" fn unpack_one(l: LuaState) -> c_int {
    let offset = ffi::luaL_optinteger(l, 2, 0);
    ffi::lua_settop(l, 1);
    read_many(l, 1, offset)
}

unsafe extern "C-unwind" fn unpack_limit(l: LuaState) -> c_int {
    let limit = ffi::luaL_checkinteger(l, 2);
    let offset = ffi::luaL_optinteger(l, 3, 0);
    ffi::lua_settop(l, 1);
    read_many(l, limit, offset)
}
