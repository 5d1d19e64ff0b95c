//! The `bit` library (LuaBitOp): bitwise operations on numbers as 32-bit words.

use crate::state::{CFunction, LuaState, push, set_function};
use mlua_sys as ffi;
use std::ffi::c_int;

const FUNCTIONS: &[(&[u8], CFunction)] = &[
    (b"tobit", tobit),
    (b"bnot", bnot),
    (b"band", band),
    (b"bor", bor),
    (b"bxor", bxor),
    (b"lshift", lshift),
    (b"rshift", rshift),
    (b"arshift", arshift),
    (b"rol", rol),
    (b"ror", ror),
    (b"bswap", bswap),
    (b"tohex", tohex),
];

/// Pushes the library table.
pub(super) unsafe fn push_table(l: LuaState) {
    ffi::lua_createtable(l, 0, 16);
    for (name, function) in FUNCTIONS {
        set_function(l, name, *function);
    }
}

/// Rounds the argument at `index` and returns its low 32 bits. For magnitudes below 2^51, adding 1.5 * 2^52
/// moves the integer into the low bits of the mantissa.
unsafe fn word_arg(l: LuaState, index: c_int) -> u32 {
    const MAGIC: f64 = 6_755_399_441_055_744.0;
    (ffi::luaL_checknumber(l, index) + MAGIC).to_bits() as u32
}

unsafe fn push_result(l: LuaState, word: u32) -> c_int {
    ffi::lua_pushnumber(l, f64::from(word as i32));
    1
}

unsafe fn fold(l: LuaState, operation: fn(u32, u32) -> u32) -> c_int {
    let mut all = word_arg(l, 1);
    for i in 2..=ffi::lua_gettop(l) {
        all = operation(all, word_arg(l, i));
    }
    push_result(l, all)
}

unsafe fn shift(l: LuaState, operation: fn(u32, u32) -> u32) -> c_int {
    let (bits, by) = (word_arg(l, 1), word_arg(l, 2) & 31);
    push_result(l, operation(bits, by))
}

unsafe extern "C-unwind" fn tobit(l: LuaState) -> c_int {
    push_result(l, word_arg(l, 1))
}

unsafe extern "C-unwind" fn bnot(l: LuaState) -> c_int {
    push_result(l, !word_arg(l, 1))
}

unsafe extern "C-unwind" fn band(l: LuaState) -> c_int {
    fold(l, |a, b| a & b)
}

unsafe extern "C-unwind" fn bor(l: LuaState) -> c_int {
    fold(l, |a, b| a | b)
}

unsafe extern "C-unwind" fn bxor(l: LuaState) -> c_int {
    fold(l, |a, b| a ^ b)
}

unsafe extern "C-unwind" fn lshift(l: LuaState) -> c_int {
    shift(l, |a, n| a << n)
}

unsafe extern "C-unwind" fn rshift(l: LuaState) -> c_int {
    shift(l, |a, n| a >> n)
}

unsafe extern "C-unwind" fn arshift(l: LuaState) -> c_int {
    shift(l, |a, n| (a as i32 >> n) as u32)
}

unsafe extern "C-unwind" fn rol(l: LuaState) -> c_int {
    shift(l, u32::rotate_left)
}

unsafe extern "C-unwind" fn ror(l: LuaState) -> c_int {
    shift(l, u32::rotate_right)
}

unsafe extern "C-unwind" fn bswap(l: LuaState) -> c_int {
    push_result(l, word_arg(l, 1).swap_bytes())
}

/// Formats the low hex digits of a word. Argument 2 is the digit count (default 8), and a negative count
/// selects uppercase.
unsafe extern "C-unwind" fn tohex(l: LuaState) -> c_int {
    let bits = word_arg(l, 1);
    let wanted = if ffi::lua_type(l, 2) == ffi::LUA_TNONE { 8 } else { word_arg(l, 2) as i32 };
    let digits: &[u8; 16] = if wanted < 0 { b"0123456789ABCDEF" } else { b"0123456789abcdef" };
    let text: [u8; 8] = std::array::from_fn(|i| digits[(bits >> (28 - 4 * i) & 15) as usize]);
    push(l, &text[8 - wanted.unsigned_abs().min(8) as usize..]);
    1
}
