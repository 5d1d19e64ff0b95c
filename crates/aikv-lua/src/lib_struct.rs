//! The `struct` library: packs and unpacks binary data according to a format string.

use crate::state::{
    CFunction, LuaState, argument_error, buffer, charge, check_buffer, check_bytes, clear_buffer, error,
    push, push_buffer, raise_top, set_function,
};
use mlua_sys as ffi;
use std::ffi::c_int;

/// Maximum size of an integer field.
const INTEGER_BYTES_MAX: usize = 32;
/// The alignment that the format option `!` selects when no number follows it. This is the alignment of a
/// double.
const NATIVE_ALIGN: usize = 8;

const FUNCTIONS: &[(&[u8], CFunction)] = &[(b"pack", pack), (b"unpack", unpack), (b"size", size)];

/// Pushes the library table.
pub(super) unsafe fn push_table(l: LuaState) {
    ffi::lua_createtable(l, 0, 4);
    for (name, function) in FUNCTIONS {
        set_function(l, name, *function);
    }
}

/// The type of field that a format option describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldType {
    Unsigned,
    Signed,
    Pad,
    Float,
    Double,
    /// `cN`: a fixed number of bytes.
    Chars,
    /// `s`: a NUL-terminated string.
    CString,
    /// No data. The option changes the byte order or alignment.
    Control,
}

/// A parser for a format string.
struct Format {
    bytes: &'static [u8],
    pos: usize,
    big_endian: bool,
    align: usize,
}

impl Format {
    /// Parses the format in argument 1. The string stays on the Lua stack, so it is valid for the current
    /// call.
    unsafe fn new(l: LuaState) -> Format {
        let bytes: &'static [u8] = check_bytes(l, 1);
        let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
        Format { bytes: &bytes[..end], pos: 0, big_endian: cfg!(target_endian = "big"), align: 1 }
    }

    /// Reads the number after an option, or returns `default` if there is none.
    unsafe fn number(&mut self, l: LuaState, default: usize) -> usize {
        let from = self.pos;
        let mut number: i32 = 0;
        while let Some(digit) = self.bytes.get(self.pos).filter(|b| b.is_ascii_digit()) {
            let next = number.checked_mul(10).and_then(|n| n.checked_add(i32::from(digit - b'0')));
            let Some(next) = next else { error(l, c"integral size overflow") };
            number = next;
            self.pos += 1;
        }
        if self.pos == from { default } else { number as usize }
    }

    /// Returns the type and size of the next field, and the padding needed to align it at `position`.
    unsafe fn next(&mut self, l: LuaState, position: usize) -> Option<(FieldType, usize, usize)> {
        let option = *self.bytes.get(self.pos)?;
        charge(l, 1);
        self.pos += 1;
        let (item, size) = match option {
            b'b' => (FieldType::Signed, 1),
            b'B' => (FieldType::Unsigned, 1),
            b'h' => (FieldType::Signed, 2),
            b'H' => (FieldType::Unsigned, 2),
            b'l' => (FieldType::Signed, 8),
            b'L' | b'T' => (FieldType::Unsigned, 8),
            b'i' => (FieldType::Signed, self.integer_size(l)),
            b'I' => (FieldType::Unsigned, self.integer_size(l)),
            b'f' => (FieldType::Float, 4),
            b'd' => (FieldType::Double, 8),
            b'x' => (FieldType::Pad, 1),
            b'c' => (FieldType::Chars, self.number(l, 1)),
            b's' => (FieldType::CString, 0),
            other => {
                self.control(l, other);
                (FieldType::Control, 0)
            }
        };
        Some((item, size, self.padding(item, position, size)))
    }

    unsafe fn integer_size(&mut self, l: LuaState) -> usize {
        let size = self.number(l, 4);
        if size > INTEGER_BYTES_MAX {
            let text = c"integral size %d is larger than limit of %d";
            ffi::lua_pushfstring(l, text.as_ptr(), size as c_int, INTEGER_BYTES_MAX as c_int);
            raise_top(l);
        }
        size
    }

    unsafe fn control(&mut self, l: LuaState, option: u8) {
        match option {
            b' ' => {}
            b'>' => self.big_endian = true,
            b'<' => self.big_endian = false,
            b'!' => {
                let align = self.number(l, NATIVE_ALIGN);
                if !align.is_power_of_two() {
                    ffi::lua_pushfstring(l, c"alignment %d is not a power of 2".as_ptr(), align as c_int);
                    raise_top(l);
                }
                self.align = align;
            }
            other => {
                let text =
                    ffi::lua_pushfstring(l, c"invalid format option '%c'".as_ptr(), c_int::from(other));
                ffi::luaL_argerror(l, 1, text);
            }
        }
    }

    fn padding(&self, item: FieldType, position: usize, size: usize) -> usize {
        if size == 0 || item == FieldType::Chars {
            return 0;
        }
        let align = size.min(self.align);
        // This is the original library's formula. It is kept even for sizes such as 3 that are not powers of
        // two.
        align.wrapping_sub(position & (align - 1)) & (align - 1)
    }

    /// Converts `bytes` between little-endian and the format's byte order.
    fn swap_byte_order(&self, bytes: &mut [u8]) {
        if self.big_endian {
            bytes.reverse();
        }
    }
}

/// Converts a number to a little-endian 64-bit integer, and pads the result with zeros to `INTEGER_BYTES_MAX`
/// bytes.
fn integer_bytes(number: f64) -> [u8; INTEGER_BYTES_MAX] {
    let value = if number < 0.0 { number as i64 as u64 } else { number as u64 };
    let mut bytes = [0; INTEGER_BYTES_MAX];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes
}

unsafe extern "C-unwind" fn pack(l: LuaState) -> c_int {
    let mut format = Format::new(l);
    clear_buffer(l);
    let mut arg = 1;
    while let Some((item, size, padding)) = format.next(l, buffer(l).len()) {
        check_buffer(l, padding + size);
        let length = buffer(l).len();
        buffer(l).resize(length + padding, 0);
        arg += c_int::from(!matches!(item, FieldType::Pad | FieldType::Control));
        match item {
            FieldType::Control => {}
            FieldType::Pad => buffer(l).push(0),
            FieldType::Chars | FieldType::CString => {
                let text = check_bytes(l, arg);
                let wanted = if size == 0 { text.len() } else { size };
                if text.len() < wanted {
                    argument_error(l, arg + 1, c"string too short");
                }
                check_buffer(l, wanted + 1);
                buffer(l).extend_from_slice(&text[..wanted]);
                if item == FieldType::CString {
                    buffer(l).push(0);
                }
            }
            _ => {
                let number = ffi::luaL_checknumber(l, arg);
                let mut bytes = match item {
                    FieldType::Float => padded(&(number as f32).to_le_bytes()),
                    FieldType::Double => padded(&number.to_le_bytes()),
                    _ => integer_bytes(number),
                };
                format.swap_byte_order(&mut bytes[..size]);
                buffer(l).extend_from_slice(&bytes[..size]);
            }
        }
    }
    push_buffer(l);
    1
}

fn padded(bytes: &[u8]) -> [u8; INTEGER_BYTES_MAX] {
    let mut padded = [0; INTEGER_BYTES_MAX];
    padded[..bytes.len()].copy_from_slice(bytes);
    padded
}

/// Decodes a little-endian integer. Bytes after the first eight are ignored.
fn integer(bytes: &[u8], signed: bool) -> f64 {
    let mut word = [0u8; 8];
    let used = bytes.len().min(8);
    word[..used].copy_from_slice(&bytes[..used]);
    let value = u64::from_le_bytes(word);
    if !signed {
        return value as f64;
    }
    let unused = 64 - 8 * used as u32;
    let extended = if unused >= 64 { 0 } else { (value << unused) as i64 >> unused };
    extended as f64
}

unsafe extern "C-unwind" fn unpack(l: LuaState) -> c_int {
    let mut format = Format::new(l);
    let data = check_bytes(l, 2);
    let start = ffi::luaL_optinteger(l, 3, 1);
    if start < 1 {
        argument_error(l, 3, c"offset must be 1 or greater");
    }
    let mut pos = usize::try_from(start - 1).unwrap_or(usize::MAX);
    let mut results = 0;
    while let Some((item, mut size, padding)) = format.next(l, pos) {
        pos = pos.saturating_add(padding);
        if size > data.len() || pos > data.len() - size {
            argument_error(l, 2, c"data string too short");
        }
        if ffi::lua_checkstack(l, 4) == 0 {
            error(l, c"stack overflow (too many results)");
        }
        match item {
            FieldType::Pad | FieldType::Control => {}
            FieldType::Chars => {
                if size == 0 {
                    size = previous_size(l, &mut results, data.len(), pos);
                }
                push(l, &data[pos..pos + size]);
                results += 1;
            }
            FieldType::CString => {
                let Some(len) = data[pos..].iter().position(|b| *b == 0) else {
                    error(l, c"unfinished string in data")
                };
                push(l, &data[pos..pos + len]);
                size = len + 1;
                results += 1;
            }
            _ => {
                let mut bytes = padded(&data[pos..pos + size]);
                format.swap_byte_order(&mut bytes[..size]);
                ffi::lua_pushnumber(l, number(item, &bytes, size));
                results += 1;
            }
        }
        pos += size;
    }
    ffi::lua_pushnumber(l, (pos + 1) as f64);
    results + 1
}

fn number(item: FieldType, bytes: &[u8; INTEGER_BYTES_MAX], size: usize) -> f64 {
    match item {
        FieldType::Float => f64::from(f32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])),
        FieldType::Double => f64::from_le_bytes(std::array::from_fn(|i| bytes[i])),
        _ => integer(&bytes[..size], item == FieldType::Signed),
    }
}

/// Pops the previously unpacked number and returns it as the size for `c0`.
unsafe fn previous_size(l: LuaState, results: &mut c_int, data_len: usize, pos: usize) -> usize {
    if *results == 0 || ffi::lua_type(l, -1) != ffi::LUA_TNUMBER {
        error(l, c"format 'c0' needs a previous size");
    }
    let size = ffi::lua_tonumber(l, -1);
    ffi::lua_pop(l, 1);
    *results -= 1;
    if !(0.0..=(data_len - pos) as f64).contains(&size) {
        argument_error(l, 2, c"data string too short");
    }
    size as usize
}

unsafe extern "C-unwind" fn size(l: LuaState) -> c_int {
    let mut format = Format::new(l);
    let mut pos: usize = 0;
    while let Some((item, size, padding)) = format.next(l, pos) {
        match item {
            FieldType::CString => argument_error(l, 1, c"option 's' has no fixed size"),
            FieldType::Chars if size == 0 => argument_error(l, 1, c"option 'c0' has no fixed size"),
            _ => pos = pos.saturating_add(padding + size),
        }
    }
    ffi::lua_pushnumber(l, pos as f64);
    1
}
