//! Implements `redis.register_function`, which a library calls during FUNCTION LOAD.

use crate::lib_redis::raise;
use crate::state::{LuaState, bytes_at, charge, context};
use crate::vm::FunctionRef;
use mlua_sys as ffi;
use std::ffi::c_int;

/// The arguments of one `redis.register_function` call.
#[derive(Debug, Default)]
pub struct Registration {
    /// The name by which `FCALL` calls the function.
    pub name: Vec<u8>,
    /// The text that `FUNCTION LIST` shows, if the library gave one.
    pub description: Option<Vec<u8>>,
    /// Flag names, in lowercase.
    pub flags: Vec<Vec<u8>>,
    /// The Lua function. Always `Some` once the registration has succeeded.
    pub callback: Option<FunctionRef>,
    /// True if this function has replaced an earlier one of the same library.
    pub is_replacement: bool,
}

/// The message for an invalid registration.
type ErrorMessage = &'static str;

pub(super) const BAD_NAME: ErrorMessage = "Library names can only contain letters, numbers, or \
    underscores(_) and must be at least one character long";

/// Implements `redis.register_function`. The arguments are collected in the VM's context, not in local
/// variables. A Lua error skips destructors, so local variables would leak memory.
pub(super) unsafe extern "C-unwind" fn register_function(l: LuaState) -> c_int {
    if registrations(l).is_none() {
        raise(l, b"redis.register_function can only be called on FUNCTION LOAD command");
    }
    if let Some(error) = register(l) {
        raise(l, error.as_bytes());
    }
    0
}

unsafe fn register(l: LuaState) -> Option<ErrorMessage> {
    let read = match ffi::lua_gettop(l) {
        1 => read_named,
        2 => read_positional,
        _ => return Some("wrong number of arguments to redis.register_function"),
    };
    // Comparing the new name with all earlier names counts as work toward the next interrupt.
    charge(l, registrations(l)?.len());
    registrations(l)?.push(Registration::default());
    let error = read(l).or_else(|| check_name(&last(l).name));
    let all = registrations(l)?;
    let (new, earlier) = all.split_last()?;
    // A function replaces an earlier one of its name. Names ignore case.
    let dropped = match error {
        Some(_) => Some(earlier.len()),
        None => earlier.iter().position(|other| other.name.eq_ignore_ascii_case(&new.name)),
    };
    all.last_mut()?.is_replacement = dropped.is_some();
    if let Some(function) = dropped.and_then(|index| all.remove(index).callback) {
        ffi::luaL_unref(l, ffi::LUA_REGISTRYINDEX, function.0);
    }
    error
}

unsafe fn registrations<'a>(l: LuaState) -> Option<&'a mut Vec<Registration>> {
    let registered = &mut (*context(l)).registered;
    registered.as_mut()
}

unsafe fn last<'a>(l: LuaState) -> &'a mut Registration {
    registrations(l).and_then(|all| all.last_mut()).expect("a registration was just pushed")
}

fn check_name(name: &[u8]) -> Option<ErrorMessage> {
    let is_valid = |b: &u8| b.is_ascii_alphanumeric() || *b == b'_';
    (name.is_empty() || !name.iter().all(is_valid)).then_some(BAD_NAME)
}

/// Returns the string or number at `index` as bytes.
unsafe fn string_at(l: LuaState, index: c_int) -> Option<Vec<u8>> {
    match ffi::lua_type(l, index) {
        ffi::LUA_TSTRING => Some(bytes_at(l, index).to_vec()),
        ffi::LUA_TNUMBER => Some(ffi::lua_tonumber(l, index).to_string().into_bytes()),
        _ => None,
    }
}

/// Pops the function on top of the stack and stores it as the callback.
unsafe fn store_callback(l: LuaState) {
    let function = ffi::luaL_ref(l, ffi::LUA_REGISTRYINDEX);
    if let Some(old) = last(l).callback.replace(FunctionRef(function)) {
        ffi::luaL_unref(l, ffi::LUA_REGISTRYINDEX, old.0);
    }
}

unsafe fn read_positional(l: LuaState) -> Option<ErrorMessage> {
    match string_at(l, 1) {
        Some(name) => last(l).name = name,
        None => return Some("first argument to redis.register_function must be a string"),
    }
    if ffi::lua_type(l, 2) != ffi::LUA_TFUNCTION {
        return Some("second argument to redis.register_function must be a function");
    }
    store_callback(l);
    None
}

unsafe fn read_named(l: LuaState) -> Option<ErrorMessage> {
    if ffi::lua_type(l, 1) != ffi::LUA_TTABLE {
        return Some(
            "calling redis.register_function with a single argument is only applicable to Lua table \
             (representing named arguments).",
        );
    }
    let mut has_name = false;
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, 1) != 0 {
        if ffi::lua_type(l, -2) != ffi::LUA_TSTRING {
            return Some("named argument key given to redis.register_function is not a string");
        }
        let key = bytes_at(l, -2);
        has_name |= key.eq_ignore_ascii_case(b"function_name");
        if let Some(error) = read_argument(l, key) {
            return Some(error);
        }
        ffi::lua_settop(l, 2);
    }
    if !has_name {
        return Some("redis.register_function must get a function name argument");
    }
    if last(l).callback.is_none() {
        return Some("redis.register_function must get a callback argument");
    }
    None
}

/// Applies the value on top of the stack as the named argument `key`.
unsafe fn read_argument(l: LuaState, key: &[u8]) -> Option<ErrorMessage> {
    let is = |name: &str| key.eq_ignore_ascii_case(name.as_bytes());
    let kind = ffi::lua_type(l, -1);
    match () {
        () if is("function_name") => match string_at(l, -1) {
            Some(name) => last(l).name = name,
            None => return Some("function_name argument given to redis.register_function must be a string"),
        },
        () if is("description") => match string_at(l, -1) {
            Some(text) => last(l).description = Some(text),
            None => return Some("description argument given to redis.register_function must be a string"),
        },
        () if is("callback") => match kind {
            ffi::LUA_TFUNCTION => store_callback(l),
            _ => return Some("callback argument given to redis.register_function must be a function"),
        },
        () if is("flags") => match kind {
            ffi::LUA_TTABLE => return read_flags(l),
            _ => {
                return Some(
                    "flags argument to redis.register_function must be a table representing function flags",
                );
            }
        },
        () => return Some("unknown argument given to redis.register_function"),
    }
    None
}

unsafe fn read_flags(l: LuaState) -> Option<ErrorMessage> {
    for i in 1.. {
        ffi::lua_rawgeti_(l, -1, i);
        if ffi::lua_type(l, -1) == ffi::LUA_TNIL {
            break;
        }
        let known = string_at(l, -1).filter(|flag| is_flag(flag));
        ffi::lua_pop(l, 1);
        match known {
            Some(flag) => last(l).flags.push(flag.to_ascii_lowercase()),
            None => return Some("unknown flag given"),
        }
    }
    ffi::lua_pop(l, 1);
    None
}

/// The flags that functions and scripts can declare.
pub(crate) const FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

fn is_flag(name: &[u8]) -> bool {
    FLAGS.iter().any(|flag| name.eq_ignore_ascii_case(flag.as_bytes()))
}
