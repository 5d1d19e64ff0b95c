//! Replacements for some functions of the Lua standard library. The originals would bypass the sandbox's
//! read-only tables, accept bytecode, reconfigure the shared garbage collector, run without limits, or be
//! slow.

use crate::layout::{self, TValue};
use crate::sandbox::{
    MAX_SOURCE_BYTES, SOURCE_TOO_LONG, check_writable, remember as remember_one, source_error,
};
use crate::state::{
    CFunction, LuaState, OriginalFn, argument_error, buffer, bytes_at, c, charge, check_buffer, check_bytes,
    clear_buffer, context, error, push_buffer, set_function, trim_buffer,
};
use crate::{lib_redis, pattern};
use aikv_sys::util::num::{parse_f64, push_i64};
use mlua_sys as ffi;
use std::ffi::{c_char, c_int, c_void};

/// Number of copied bytes that cost as much as one Lua instruction.
const BYTES_PER_STEP: usize = 64;
/// The divisor that scales the generator's output to `[0, 1)` for `math.random`.
const RANDOM_MAX: f64 = i32::MAX as f64;

/// A standard function to save: its library (`None` for a global), its name and its slot in the context.
type SavedFunction = (Option<&'static [u8]>, &'static [u8], OriginalFn);

const SAVED_FUNCTIONS: &[SavedFunction] = &[
    (Some(b"table"), b"insert", OriginalFn::Insert),
    (Some(b"table"), b"remove", OriginalFn::Remove),
    (Some(b"table"), b"sort", OriginalFn::Sort),
    (Some(b"table"), b"concat", OriginalFn::Concat),
    (Some(b"table"), b"maxn", OriginalFn::Maxn),
    (Some(b"string"), b"format", OriginalFn::Format),
    (None, b"setfenv", OriginalFn::Setfenv),
    (None, b"collectgarbage", OriginalFn::Collectgarbage),
    (None, b"tonumber", OriginalFn::Tonumber),
];

const BASE: &[(&[u8], CFunction)] = &[
    (b"collectgarbage", collect_garbage),
    (b"load", load),
    (b"loadstring", loadstring),
    (b"pcall", lib_redis::protected_call),
    (b"rawset", rawset),
    (b"setfenv", setfenv),
    (b"setmetatable", setmetatable),
    (b"tonumber", tonumber),
    (b"tostring", tostring),
    (b"unpack", unpack),
    (b"xpcall", lib_redis::protected_call_with_handler),
];

const STRING: &[(&[u8], CFunction)] = &[
    (b"find", pattern::find),
    (b"format", format),
    (b"gfind", pattern::gmatch),
    (b"gmatch", pattern::gmatch),
    (b"gsub", pattern::gsub),
    (b"match", pattern::matches),
    (b"rep", rep),
];
const TABLE: &[(&[u8], CFunction)] =
    &[(b"concat", concat), (b"insert", insert), (b"maxn", maxn), (b"remove", remove), (b"sort", sort)];
const MATH: &[(&[u8], CFunction)] = &[(b"random", random), (b"randomseed", randomseed)];

/// Unlike the original, reveals no address of the process.
unsafe extern "C-unwind" fn tostring(l: LuaState) -> c_int {
    ffi::luaL_checkany(l, 1);
    if ffi::luaL_callmeta(l, 1, c(c"__tostring")) == 0 {
        lib_redis::push_as_string(l, 1);
        // Turns a number into a string in place.
        ffi::lua_tolstring(l, -1, std::ptr::null_mut());
    }
    1
}

/// Saves the standard functions that the replacements delegate to.
pub(super) unsafe fn save_originals(l: LuaState) {
    for (library, name, original) in SAVED_FUNCTIONS {
        remember_one(l, *library, name, *original);
    }
}

unsafe fn add(l: LuaState, functions: &[(&[u8], CFunction)]) {
    for (name, function) in functions {
        set_function(l, name, *function);
    }
}

/// Adds the replacement base functions to the table on top of the stack.
pub(super) unsafe fn add_base(l: LuaState) {
    add(l, BASE);
}

/// Adds the replacement functions for `library` to the table on top of the stack.
pub(super) unsafe fn add_to(l: LuaState, library: &[u8]) {
    match library {
        b"string" => add(l, STRING),
        b"table" => add(l, TABLE),
        b"math" => add(l, MATH),
        _ => {}
    }
}

// ---- Tables ----

unsafe extern "C-unwind" fn rawset(l: LuaState) -> c_int {
    ffi::luaL_checktype(l, 1, ffi::LUA_TTABLE);
    ffi::luaL_checkany(l, 2);
    ffi::luaL_checkany(l, 3);
    ffi::lua_settop(l, 3);
    check_writable(l);
    ffi::lua_rawset(l, 1);
    1
}

unsafe extern "C-unwind" fn setmetatable(l: LuaState) -> c_int {
    let kind = ffi::lua_type(l, 2);
    ffi::luaL_checktype(l, 1, ffi::LUA_TTABLE);
    if kind != ffi::LUA_TNIL && kind != ffi::LUA_TTABLE {
        argument_error(l, 2, c"nil or table expected");
    }
    check_writable(l);
    if ffi::luaL_getmetafield_(l, 1, c(c"__metatable")) != 0 {
        error(l, c"cannot change a protected metatable");
    }
    ffi::lua_settop(l, 2);
    ffi::lua_setmetatable(l, 1);
    1
}

/// Charges the script for processing the table in argument 1, from index `from` onward. Charged work brings
/// the script's next interrupt closer. Four elements cost about one Lua instruction.
unsafe fn charge_for_elements(l: LuaState, from: f64) {
    if ffi::lua_type(l, 1) == ffi::LUA_TTABLE {
        charge(l, (ffi::lua_objlen(l, 1) as f64 - from) as usize / 4);
    }
}

unsafe extern "C-unwind" fn concat(l: LuaState) -> c_int {
    charge_for_elements(l, 0.0);
    OriginalFn::Concat.call(l)
}

unsafe extern "C-unwind" fn maxn(l: LuaState) -> c_int {
    charge_for_elements(l, 0.0);
    OriginalFn::Maxn.call(l)
}

/// The lowest index that `table.insert` accepts.
const MIN_INSERT_INDEX: c_int = -1000;

unsafe extern "C-unwind" fn insert(l: LuaState) -> c_int {
    check_writable(l);
    if ffi::lua_gettop(l) == 3 {
        // Truncate the index as Lua does. Lua shifts every position from the index to the end of the table,
        // even empty ones. A very negative index would therefore take a long time, and is rejected.
        let index = ffi::luaL_checkinteger(l, 2) as c_int;
        if index < MIN_INSERT_INDEX {
            argument_error(l, 2, c"position out of bounds");
        }
        charge_for_elements(l, f64::from(index));
    }
    OriginalFn::Insert.call(l)
}

unsafe extern "C-unwind" fn remove(l: LuaState) -> c_int {
    check_writable(l);
    if ffi::lua_gettop(l) == 2 {
        charge_for_elements(l, ffi::lua_tonumber(l, 2));
    }
    OriginalFn::Remove.call(l)
}

unsafe extern "C-unwind" fn sort(l: LuaState) -> c_int {
    check_writable(l);
    ffi::luaL_checktype(l, 1, ffi::LUA_TTABLE);
    let count = ffi::lua_objlen(l, 1);
    // Equal strings or numbers cannot be told apart, so any algorithm gives the order of the original. NaN
    // and -0 are the exceptions.
    let is_plain_number = |it: &TValue| {
        it.kind == layout::NUMBER && !it.number().is_nan() && it.number().to_bits() != (-0f64).to_bits()
    };
    match layout::array_argument(l, count).filter(|_| layout::values(l).len() == 1) {
        Some(all) if all.iter().all(TValue::is_string) => {
            all.sort_unstable_by(|a, b| a.bytes().cmp(b.bytes()))
        }
        Some(all) if all.iter().all(is_plain_number) => {
            all.sort_unstable_by(|a, b| a.number().total_cmp(&b.number()));
        }
        _ => _ = OriginalFn::Sort.call(l),
    }
    charge(l, count * (count.max(1).ilog2() as usize));
    0
}

/// Implements `unpack`. Unlike in Lua 5.1, the element count cannot overflow.
unsafe extern "C-unwind" fn unpack(l: LuaState) -> c_int {
    ffi::luaL_checktype(l, 1, ffi::LUA_TTABLE);
    let first = ffi::luaL_optinteger(l, 2, 1);
    let last = match ffi::lua_type(l, 3) {
        ffi::LUA_TNONE | ffi::LUA_TNIL => ffi::lua_objlen(l, 1) as i64,
        _ => ffi::luaL_checkinteger(l, 3),
    };
    if first > last {
        return 0;
    }
    let count = i128::from(last) - i128::from(first) + 1;
    let fits = i32::try_from(first).is_ok() && i32::try_from(last).is_ok() && count < 1 << 30;
    if !fits || ffi::lua_checkstack(l, count as c_int) == 0 {
        error(l, c"too many results to unpack");
    }
    for i in first..=last {
        ffi::lua_rawgeti_(l, 1, i as c_int);
    }
    count as c_int
}

// ---- Loading code ----

unsafe extern "C-unwind" fn setfenv(l: LuaState) -> c_int {
    // Reject level 0, which would replace the globals of the whole Lua state.
    if ffi::lua_type(l, 1) != ffi::LUA_TFUNCTION && ffi::lua_tonumber(l, 1) as i64 == 0 {
        error(l, c"'setfenv' cannot change environment of given object");
    }
    OriginalFn::Setfenv.call(l)
}

/// A `lua_Reader` that returns the next chunk of the source slice that `data` points to.
unsafe extern "C-unwind" fn read_chunk(l: LuaState, data: *mut c_void, len: *mut usize) -> *const c_char {
    const CHUNK_BYTES: usize = 16 * 1024;
    let remaining: *mut &[u8] = data.cast();
    let code: &[u8] = *remaining;
    let (chunk, rest) = code.split_at(code.len().min(CHUNK_BYTES));
    *remaining = rest;
    *len = chunk.len();
    charge(l, chunk.len() / 4);
    chunk.as_ptr().cast()
}

/// Compiles `code` and pushes the function, or pushes nil and an error message. Returns the number of
/// results.
unsafe fn compile(l: LuaState, code: &[u8], name: *const c_char) -> c_int {
    let status = if let Some(error) = source_error(code) {
        ffi::lua_pushstring_(l, c(error));
        ffi::LUA_ERRSYNTAX
    } else {
        let mut code = code;
        ffi::lua_load(l, read_chunk, (&raw mut code).cast(), name)
    };
    if status == ffi::LUA_OK {
        return 1;
    }
    ffi::lua_pushnil(l);
    ffi::lua_insert(l, -2);
    2
}

unsafe extern "C-unwind" fn loadstring(l: LuaState) -> c_int {
    let code = check_bytes(l, 1);
    let name = match ffi::lua_type(l, 2) {
        ffi::LUA_TNONE | ffi::LUA_TNIL => default_chunk_name(l, 1),
        _ => ffi::luaL_checklstring(l, 2, std::ptr::null_mut()),
    };
    compile(l, code, name)
}

/// Returns the default chunk name, which is the source code itself.
unsafe fn default_chunk_name(l: LuaState, index: c_int) -> *const c_char {
    ffi::lua_tolstring(l, index, std::ptr::null_mut())
}

/// Implements `load`. Collects all chunks before compiling, so that no script code runs during parsing.
unsafe extern "C-unwind" fn load(l: LuaState) -> c_int {
    ffi::luaL_checktype(l, 1, ffi::LUA_TFUNCTION);
    let name = match ffi::lua_type(l, 2) {
        ffi::LUA_TNONE | ffi::LUA_TNIL => c(c"=(load)"),
        _ => ffi::luaL_checklstring(l, 2, std::ptr::null_mut()),
    };
    ffi::lua_settop(l, 2);
    // Collect the chunks in a Lua table, not in the shared buffer. The script's reader function may call a
    // library function that overwrites that buffer.
    ffi::lua_createtable(l, 0, 0);
    let (mut count, mut total_bytes) = (0, 0);
    loop {
        ffi::lua_pushvalue(l, 1);
        ffi::lua_call(l, 0, 1);
        match ffi::lua_type(l, -1) {
            ffi::LUA_TNIL => break,
            ffi::LUA_TSTRING if bytes_at(l, -1).is_empty() => break,
            ffi::LUA_TSTRING => total_bytes += bytes_at(l, -1).len(),
            _ => error(l, c"reader function must return a string"),
        }
        if total_bytes > MAX_SOURCE_BYTES {
            error(l, SOURCE_TOO_LONG);
        }
        charge(l, 1);
        count += 1;
        ffi::lua_rawseti_(l, 3, count);
    }
    clear_buffer(l);
    for i in 1..=count {
        ffi::lua_rawgeti_(l, 3, i);
        let chunk = bytes_at(l, -1);
        check_buffer(l, chunk.len());
        buffer(l).extend_from_slice(chunk);
        ffi::lua_pop(l, 1);
    }
    let results = compile(l, buffer(l), name);
    trim_buffer(context(l));
    results
}

/// Implements `collectgarbage`. Options that would reconfigure the collector for all scripts are ignored.
unsafe extern "C-unwind" fn collect_garbage(l: LuaState) -> c_int {
    if ffi::lua_type(l, 1) == ffi::LUA_TSTRING
        && matches!(bytes_at(l, 1), b"stop" | b"restart" | b"setpause" | b"setstepmul")
    {
        ffi::lua_pushnumber(l, 0.0);
        return 1;
    }
    charge(l, (*context(l)).used / BYTES_PER_STEP);
    OriginalFn::Collectgarbage.call(l)
}

// ---- Strings ----

/// Replaced for speed: the original passes a string to `strtod` twice.
unsafe extern "C-unwind" fn tonumber(l: LuaState) -> c_int {
    let number = match ffi::lua_type(l, 1) {
        _ if ffi::lua_gettop(l) != 1 => None,
        ffi::LUA_TNUMBER => return 1,
        ffi::LUA_TSTRING => parse_f64(bytes_at(l, 1)),
        _ => None,
    };
    let Some(number) = number else { return OriginalFn::Tonumber.call(l) };
    ffi::lua_pushnumber(l, number);
    1
}

/// Replaced for speed: the original calls `sprintf` for each argument. Only `%s` and `%d` are handled here.
unsafe extern "C-unwind" fn format(l: LuaState) -> c_int {
    let mut parts = check_bytes(l, 1).split(|byte| *byte == b'%');
    let append = |text: &[u8]| {
        check_buffer(l, text.len());
        buffer(l).extend_from_slice(text);
    };
    clear_buffer(l);
    append(parts.next().unwrap_or_default());
    for (index, part) in (2..).zip(parts) {
        match (part.first(), ffi::lua_type(l, index)) {
            // The original can cut a string at a NUL.
            (Some(b's'), ffi::LUA_TSTRING | ffi::LUA_TNUMBER) if !bytes_at(l, index).contains(&0) => {
                append(bytes_at(l, index));
            }
            (Some(b'd'), ffi::LUA_TNUMBER) if ffi::lua_tonumber(l, index).abs() < i64::MAX as f64 => {
                push_i64(buffer(l), ffi::lua_tonumber(l, index) as i64);
            }
            _ => return OriginalFn::Format.call(l),
        }
        append(&part[1..]);
    }
    push_buffer(l);
    1
}

unsafe extern "C-unwind" fn rep(l: LuaState) -> c_int {
    let chunk = check_bytes(l, 1);
    let times = usize::try_from(ffi::luaL_checkinteger(l, 2)).unwrap_or(0);
    let Some(total) = chunk.len().checked_mul(times).filter(|total| *total < usize::MAX / 4) else {
        error(l, c"resulting string too large")
    };
    if total == 0 {
        crate::state::push(l, b"");
        return 1;
    }
    let buf: *mut u8 = ffi::lua_newuserdata(l, total).cast();
    std::ptr::copy_nonoverlapping(chunk.as_ptr(), buf, chunk.len());
    let mut done = chunk.len();
    while done < total {
        let more = done.min(total - done);
        std::ptr::copy_nonoverlapping(buf, buf.add(done), more);
        done += more;
    }
    charge(l, total / BYTES_PER_STEP);
    ffi::lua_pushlstring_(l, buf.cast(), total);
    1
}

// ---- Random numbers ----

/// Returns the next random number in `[0, 1)`, using the 48-bit generator of `lrand48`, as Redis does.
unsafe fn next_random(l: LuaState) -> f64 {
    let ctx = context(l);
    (*ctx).random = (*ctx).random.wrapping_mul(0x5_deec_e66d).wrapping_add(11) & ((1 << 48) - 1);
    ((*ctx).random >> 17) as f64 % RANDOM_MAX / RANDOM_MAX
}

unsafe extern "C-unwind" fn random(l: LuaState) -> c_int {
    let r = next_random(l);
    let int = |i: c_int| f64::from(ffi::luaL_checkinteger(l, i) as i32);
    let number = match ffi::lua_gettop(l) {
        0 => r,
        1 => {
            let upper = int(1);
            if upper < 1.0 {
                argument_error(l, 1, c"interval is empty");
            }
            (r * upper).floor() + 1.0
        }
        2 => {
            let (lower, upper) = (int(1), int(2));
            if lower > upper {
                argument_error(l, 2, c"interval is empty");
            }
            (r * (upper - lower + 1.0)).floor() + lower
        }
        _ => error(l, c"wrong number of arguments"),
    };
    ffi::lua_pushnumber(l, number);
    1
}

unsafe extern "C-unwind" fn randomseed(l: LuaState) -> c_int {
    let seed = ffi::luaL_checkinteger(l, 1) as u32;
    (*context(l)).random = u64::from(seed) << 16 | 0x330e;
    0
}
