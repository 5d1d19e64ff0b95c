//! Converts between RESP and Lua values: command replies become Lua values, and a script's return value
//! becomes a reply. As in Redis, returned numbers are truncated to integers.

use crate::state::{LuaState, bytes_at, push, push_field_table, reserve_stack, set_field, set_string};
use crate::vm::{ScriptError, base_slot};
use mlua_sys as ffi;
use std::ffi::c_int;

/// Receives a script's return value, one RESP element at a time. The length of an array or set counts
/// elements, and the length of a map counts pairs.
pub trait ReplyWriter {
    /// Writes a null reply.
    fn null(&mut self);
    /// Writes a boolean. Used only if the script has selected RESP3.
    fn bool(&mut self, value: bool);
    /// Writes an integer reply.
    fn int(&mut self, value: i64);
    /// Writes a bulk string.
    fn bulk(&mut self, value: &[u8]);
    /// Writes a simple string, from a table with the field `ok`.
    fn status(&mut self, text: &[u8]);
    /// Writes an error nested in an aggregate.
    fn error(&mut self, error: &ScriptError);
    /// Writes a double, from a table with the field `double`.
    fn double(&mut self, value: f64);
    /// Writes a big number, from a table with the field `big_number`.
    fn big_number(&mut self, digits: &[u8]);
    /// Writes a verbatim string with its three-byte format.
    fn verbatim(&mut self, format: [u8; 3], text: &[u8]);
    /// Writes an array header.
    fn array(&mut self, len: usize);
    /// Writes a map header.
    fn map(&mut self, len: usize);
    /// Writes a set header.
    fn set(&mut self, len: usize);
    /// Receives the work of the conversion so far, in steps of about 10 ns, after each chunk but the last.
    fn record_steps(&mut self, _total: usize) {}
}

/// The Lua stack indexes at which the field names of [`base_slot::NAMES`] are permanently stored.
mod name {
    use super::{base_slot, c_int};
    pub(crate) const ERR: c_int = base_slot::FIRST_NAME;
    pub(crate) const OK: c_int = ERR + 1;
    pub(crate) const DOUBLE: c_int = ERR + 2;
    pub(crate) const BIG_NUMBER: c_int = ERR + 3;
    pub(crate) const VERBATIM: c_int = ERR + 4;
    pub(crate) const MAP: c_int = ERR + 5;
    pub(crate) const SET: c_int = ERR + 6;
    pub(crate) const FORMAT: c_int = ERR + 7;
    pub(crate) const STRING: c_int = ERR + 8;
}

// ---- RESP to Lua ----

/// Converts one RESP reply to a Lua value and pushes it.
pub(super) unsafe fn push_reply(l: LuaState, reply: &[u8]) {
    let end = push_value(l, reply, 0);
    debug_assert_eq!(end, reply.len(), "a call has one reply");
}

/// Lua stack slots needed to build one aggregate (an array, map or set) and one of its scalar elements.
const AGGREGATE_SLOTS: c_int = 10;

/// Pushes the value that starts at offset `pos` and returns the offset after it.
unsafe fn push_value(l: LuaState, reply: &[u8], pos: usize) -> usize {
    let (line, next) = line_at(reply, pos + 1);
    match reply[pos] {
        b'+' => push_field_table(l, b"ok", line),
        b'-' => push_reply_error(l, line),
        b':' => ffi::lua_pushnumber(l, integer(line) as f64),
        b'$' if line == b"-1" => ffi::lua_pushboolean(l, 0),
        b'$' => {
            let len = integer(line) as usize;
            push(l, &reply[next..next + len]);
            return next + len + 2;
        }
        b'*' if line == b"-1" => ffi::lua_pushboolean(l, 0),
        b'*' | b'>' => return push_array(l, reply, next, integer(line) as usize),
        b'_' => ffi::lua_pushnil(l),
        b'#' => ffi::lua_pushboolean(l, c_int::from(line == b"t")),
        b',' => {
            ffi::lua_createtable(l, 0, 1);
            ffi::lua_pushnumber(l, float(line));
            set_field(l, b"double");
        }
        b'(' => push_field_table(l, b"big_number", line),
        b'=' => {
            let len = integer(line) as usize;
            let (format, text) = (&reply[next..next + 3], &reply[next + 4..next + len]);
            ffi::lua_createtable(l, 0, 1);
            ffi::lua_createtable(l, 0, 2);
            set_string(l, b"format", format);
            set_string(l, b"string", text);
            set_field(l, b"verbatim_string");
            return next + len + 2;
        }
        b'%' => return push_map(l, reply, next, integer(line) as usize),
        b'~' => return push_set(l, reply, next, integer(line) as usize),
        b'|' => return skip_attribute(l, reply, next, integer(line) as usize),
        other => unreachable!("unexpected RESP type byte {other}"),
    }
    next
}

/// Returns the line at `pos` without its CRLF, and the offset of the next line.
fn line_at(reply: &[u8], pos: usize) -> (&[u8], usize) {
    let len = reply[pos..].iter().position(|b| *b == b'\r').expect("reply lines end with CRLF");
    (&reply[pos..pos + len], pos + len + 2)
}

fn integer(line: &[u8]) -> i64 {
    aikv_sys::util::num::parse_i64(line).expect("the reply writer writes integers")
}

fn float(line: &[u8]) -> f64 {
    std::str::from_utf8(line).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN)
}

/// Pushes an error reply as an error object, which is a table with an `err` field. The object is marked as
/// already counted in the error statistics.
unsafe fn push_reply_error(l: LuaState, line: &[u8]) {
    if line.contains(&b' ') {
        push_field_table(l, b"err", line)
    } else {
        crate::lib_redis::push_error_object(l, line)
    }
    ffi::lua_pushboolean(l, 1);
    set_field(l, b"ignore_error_stats_update");
}

unsafe fn push_array(l: LuaState, reply: &[u8], mut pos: usize, len: usize) -> usize {
    reserve_stack(l, AGGREGATE_SLOTS);
    ffi::lua_createtable(l, len as c_int, 0);
    for i in 1..=len {
        pos = push_value(l, reply, pos);
        ffi::lua_rawseti_(l, -2, i as c_int);
    }
    pos
}

unsafe fn push_map(l: LuaState, reply: &[u8], mut pos: usize, len: usize) -> usize {
    reserve_stack(l, AGGREGATE_SLOTS);
    ffi::lua_createtable(l, 0, 1);
    ffi::lua_createtable(l, 0, len as c_int);
    for _ in 0..len {
        pos = push_value(l, reply, pos);
        pos = push_value(l, reply, pos);
        // Skip a pair whose key is nil, because Lua does not allow nil as a key.
        match ffi::lua_type(l, -2) {
            ffi::LUA_TNIL => ffi::lua_pop(l, 2),
            _ => ffi::lua_rawset(l, -3),
        }
    }
    set_field(l, b"map");
    pos
}

unsafe fn push_set(l: LuaState, reply: &[u8], mut pos: usize, len: usize) -> usize {
    reserve_stack(l, AGGREGATE_SLOTS);
    ffi::lua_createtable(l, 0, 1);
    ffi::lua_createtable(l, 0, len as c_int);
    for _ in 0..len {
        pos = push_value(l, reply, pos);
        match ffi::lua_type(l, -1) {
            ffi::LUA_TNIL => ffi::lua_pop(l, 1),
            _ => {
                ffi::lua_pushboolean(l, 1);
                ffi::lua_rawset(l, -3);
            }
        }
    }
    set_field(l, b"set");
    pos
}

/// Skips a RESP3 attribute, which scripts do not see, and pushes the value after it.
unsafe fn skip_attribute(l: LuaState, reply: &[u8], mut pos: usize, len: usize) -> usize {
    reserve_stack(l, AGGREGATE_SLOTS);
    for _ in 0..2 * len {
        pos = push_value(l, reply, pos);
        ffi::lua_pop(l, 1);
    }
    push_value(l, reply, pos)
}

// ---- Lua to RESP ----

/// Pushes a field of the table on top of the stack and returns its type. `name` is the stack index of the
/// field name.
unsafe fn push_field(l: LuaState, name: c_int) -> c_int {
    ffi::lua_pushvalue(l, name);
    ffi::lua_rawget_(l, -2);
    ffi::lua_type(l, -1)
}

/// Returns true if the table on top of the stack is an error reply.
pub(super) unsafe fn is_error(l: LuaState) -> bool {
    let is_string = push_field(l, name::ERR) == ffi::LUA_TSTRING;
    ffi::lua_pop(l, 1);
    is_string
}

/// Error texts are truncated to this size, because they are copied out of Lua, and the copies do not count
/// toward the Lua memory limit.
const ERROR_TEXT_BYTES_MAX: usize = 1 << 20;

/// Copies the string on top of the stack for use in an error.
pub(super) unsafe fn error_text(l: LuaState) -> Vec<u8> {
    let text = bytes_at(l, -1);
    text[..text.len().min(ERROR_TEXT_BYTES_MAX)].to_vec()
}

/// Returns the field `name` of the table on top of the stack, if the field's value is a string or a number.
unsafe fn string_field(l: LuaState, name: &[u8]) -> Option<Vec<u8>> {
    push(l, name);
    ffi::lua_rawget_(l, -2);
    let text = (ffi::lua_isstring(l, -1) != 0).then(|| error_text(l));
    ffi::lua_pop(l, 1);
    text
}

/// Converts the error object on top of the stack.
pub(super) unsafe fn to_error(l: LuaState) -> ScriptError {
    ScriptError {
        location: string_field(l, b"source").zip(string_field(l, b"line")),
        ..to_error_without_location(l)
    }
}

/// Like [`to_error`], but ignores the source location.
unsafe fn to_error_without_location(l: LuaState) -> ScriptError {
    let text = string_field(l, b"err").unwrap_or_else(|| b"ERR unknown error".to_vec());
    push(l, b"ignore_error_stats_update");
    ffi::lua_rawget_(l, -2);
    let counted = ffi::lua_type(l, -1) == ffi::LUA_TBOOLEAN && ffi::lua_toboolean(l, -1) != 0;
    ffi::lua_pop(l, 1);
    ScriptError { text, location: None, counted }
}

/// An aggregate that is being written. Its table is on the Lua stack.
enum Frame {
    /// An array, with the next index and the number of remaining elements.
    Array { next: c_int, remaining: c_int },
    /// A map, between pairs. On the Lua stack, the previous key is above the table. Before the first pair,
    /// nil takes the place of that key.
    MapKey,
    /// A map whose key was just written. The value, which is written next, is above the key on the Lua stack.
    MapValue,
    /// A set, of which only the keys are written.
    Set,
}

/// The result of writing one chunk of a script's return value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteProgress {
    /// More of the value remains.
    Partial,
    /// The value has been written completely.
    Complete,
    /// The reply exceeds the Lua memory limit. A small table can produce a huge reply by referencing itself.
    TooLong,
}

/// Approximate number of bytes written per chunk.
const CHUNK_BYTES: usize = 256 * 1024;
/// Bytes added to the estimated reply size for each value, in addition to the value's string data.
const VALUE_BYTES: usize = 16;
/// The work of looking for the special fields of a table, such as `err`.
const TABLE_STEPS: usize = 20;
/// The work of counting and fetching one element of a table.
const ELEMENT_STEPS: usize = 2;
const BYTES_PER_STEP: usize = 12;

/// The position within a return value that is being written. The writer uses an explicit stack instead of
/// recursion, so that a deeply nested value cannot overflow the native stack.
#[derive(Default)]
pub(super) struct ReplyCursor {
    started: bool,
    frames: Vec<Frame>,
    /// Estimated bytes written so far. Writing an aggregate's header adds one byte per element to this
    /// estimate.
    bytes: usize,
    /// The work so far, without that of copying `bytes`.
    steps: usize,
}

impl ReplyCursor {
    /// Returns the string on top of the stack and adds its length to the total.
    unsafe fn count_string<'a>(&mut self, l: LuaState) -> &'a [u8] {
        let text = bytes_at(l, -1);
        self.bytes = self.bytes.saturating_add(text.len());
        text
    }
}

/// Writes the next chunk of the value on top of the stack, and pops the value once it is complete. `max`
/// limits the total size in bytes.
pub(super) unsafe fn write(
    l: LuaState,
    resp: u8,
    out: &mut dyn ReplyWriter,
    cursor: &mut ReplyCursor,
    max: usize,
) -> WriteProgress {
    let end = cursor.bytes.saturating_add(CHUNK_BYTES);
    while cursor.bytes < end {
        if cursor.started && !next_value(l, &mut cursor.frames) {
            if cursor.frames.is_empty() { return WriteProgress::Complete } else { continue }
        }
        cursor.started = true;
        write_top(l, resp, out, cursor);
        if cursor.bytes > max {
            return WriteProgress::TooLong;
        }
    }
    out.record_steps(cursor.steps + cursor.bytes / BYTES_PER_STEP);
    WriteProgress::Partial
}

/// Moves the next value of the innermost aggregate to the top of the stack. If there is none, pops the
/// aggregate and returns false.
unsafe fn next_value(l: LuaState, frames: &mut Vec<Frame>) -> bool {
    let Some(frame) = frames.last_mut() else { return false };
    match frame {
        Frame::Array { next, remaining } if *remaining > 0 => {
            ffi::lua_rawgeti_(l, -1, *next);
            *next += 1;
            *remaining -= 1;
        }
        Frame::MapKey if ffi::lua_next(l, -2) != 0 => {
            ffi::lua_pushvalue(l, -2);
            *frame = Frame::MapValue;
        }
        Frame::MapValue => *frame = Frame::MapKey,
        Frame::Set if ffi::lua_next(l, -2) != 0 => {
            ffi::lua_pop(l, 1);
            ffi::lua_pushvalue(l, -1);
        }
        Frame::Array { .. } | Frame::MapKey | Frame::Set => {
            ffi::lua_pop(l, 1);
            frames.pop();
            return false;
        }
    }
    true
}

/// Writes and pops a scalar. For an aggregate, writes only the header and adds a frame.
unsafe fn write_top(l: LuaState, resp: u8, out: &mut dyn ReplyWriter, cursor: &mut ReplyCursor) {
    cursor.bytes += VALUE_BYTES;
    if ffi::lua_checkstack(l, 6) == 0 {
        cursor.steps += TABLE_STEPS;
        let text = b"ERR reached lua stack limit".to_vec();
        out.error(&ScriptError { text, ..ScriptError::default() });
        return ffi::lua_pop(l, 1);
    }
    match ffi::lua_type(l, -1) {
        ffi::LUA_TSTRING => out.bulk(cursor.count_string(l)),
        ffi::LUA_TNUMBER => out.int(truncated(ffi::lua_tonumber(l, -1))),
        ffi::LUA_TBOOLEAN => {
            let value = ffi::lua_toboolean(l, -1) != 0;
            match (resp, value) {
                (2, true) => out.int(1),
                (2, false) => out.null(),
                _ => out.bool(value),
            }
        }
        ffi::LUA_TTABLE => return write_table(l, out, cursor),
        _ => out.null(),
    }
    ffi::lua_pop(l, 1);
}

/// Truncates a number to an integer. Out-of-range values become `i64::MIN`, like a C cast on x86.
fn truncated(number: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&number) { number as i64 } else { i64::MIN }
}

unsafe fn write_table(l: LuaState, out: &mut dyn ReplyWriter, cursor: &mut ReplyCursor) {
    // If the table has a special field such as `ok`, that field's value stays on the stack above the table.
    // Both must then be popped.
    let mut popped = 2;
    cursor.steps += TABLE_STEPS;
    if push_field(l, name::ERR) == ffi::LUA_TSTRING {
        cursor.count_string(l);
        ffi::lua_pop(l, 1);
        out.error(&to_error_without_location(l));
        popped = 1;
    } else if replace_field(l, name::OK) == ffi::LUA_TSTRING {
        out.status(cursor.count_string(l));
    } else if replace_field(l, name::DOUBLE) == ffi::LUA_TNUMBER {
        out.double(ffi::lua_tonumber(l, -1));
    } else if replace_field(l, name::BIG_NUMBER) == ffi::LUA_TSTRING {
        out.big_number(cursor.count_string(l));
    } else if replace_field(l, name::VERBATIM) == ffi::LUA_TTABLE && write_verbatim(l, out, cursor) {
    } else if replace_field(l, name::MAP) == ffi::LUA_TTABLE {
        let count = count_pairs(l);
        out.map(count);
        return start_pairs(l, Frame::MapKey, count, cursor);
    } else if replace_field(l, name::SET) == ffi::LUA_TTABLE {
        let count = count_pairs(l);
        out.set(count);
        return start_pairs(l, Frame::Set, count, cursor);
    } else {
        ffi::lua_pop(l, 1);
        let remaining = count_elements(l);
        out.array(remaining as usize);
        cursor.bytes += remaining as usize;
        cursor.steps += ELEMENT_STEPS * remaining as usize;
        return cursor.frames.push(Frame::Array { next: 1, remaining });
    }
    ffi::lua_pop(l, popped);
}

/// Pops the field value on top of the stack, and pushes the field `name` of the table below it. Returns the
/// type of the new value.
unsafe fn replace_field(l: LuaState, name: c_int) -> c_int {
    ffi::lua_pop(l, 1);
    push_field(l, name)
}

/// Writes the table on top of the stack as a verbatim string. Returns false if a required field is missing.
unsafe fn write_verbatim(l: LuaState, out: &mut dyn ReplyWriter, cursor: &mut ReplyCursor) -> bool {
    let is_string = push_field(l, name::FORMAT) == ffi::LUA_TSTRING && {
        ffi::lua_pushvalue(l, name::STRING);
        ffi::lua_rawget_(l, -3);
        let is_string = ffi::lua_type(l, -1) == ffi::LUA_TSTRING;
        if is_string {
            let mut format = *b"   ";
            for (from, to) in bytes_at(l, -2).iter().zip(&mut format) {
                *to = *from;
            }
            out.verbatim(format, cursor.count_string(l));
        }
        ffi::lua_pop(l, 1);
        is_string
    };
    ffi::lua_pop(l, 1);
    is_string
}

/// For a reply such as `{map = t}` or `{set = t}`, starts a `lua_next` traversal of the inner table `t`.
/// Removes the outer table from the stack and pushes nil above `t`.
unsafe fn start_pairs(l: LuaState, frame: Frame, count: usize, cursor: &mut ReplyCursor) {
    ffi::lua_remove(l, -2);
    ffi::lua_pushnil(l);
    cursor.bytes += count;
    cursor.steps += 2 * ELEMENT_STEPS * count;
    cursor.frames.push(frame);
}

unsafe fn count_pairs(l: LuaState) -> usize {
    let mut pairs = 0;
    ffi::lua_pushnil(l);
    while ffi::lua_next(l, -2) != 0 {
        ffi::lua_pop(l, 1);
        pairs += 1;
    }
    pairs
}

unsafe fn count_elements(l: LuaState) -> c_int {
    let mut count = 0;
    loop {
        ffi::lua_rawgeti_(l, -1, count + 1);
        let ended = ffi::lua_type(l, -1) == ffi::LUA_TNIL;
        ffi::lua_pop(l, 1);
        if ended {
            return count;
        }
        count += 1;
    }
}
