//! Lua pattern matching: `string.find`, `match`, `gmatch` and `gsub`, as specified in the Lua 5.1 manual.
//! Lua's own matcher has no recursion limit and cannot be interrupted, although some patterns take years on a
//! short string. This implementation is interruptible and limits its recursion depth.

use crate::state::{
    LuaState, argument_error, bytes_at, c, charge, check_bytes, error, push, raise_top, reserve_stack,
};
use mlua_sys as ffi;
use std::ffi::{CStr, c_int};
use std::mem::MaybeUninit;
use std::ops::Range;

/// Maximum number of captures in a pattern.
const CAPTURES_MAX: usize = 32;
/// Maximum recursion depth. Each repetition, optional item and capture adds one level.
const DEPTH_MAX: u32 = 10_000;
/// Number of steps that the matcher accumulates before it charges them to the script. Charged work brings the
/// script's next interrupt closer.
const STEP_BATCH: usize = 1000;
/// In a plain search or a back reference, scanning this many bytes counts as one step.
const BYTES_PER_STEP: usize = 32;
/// Testing a character against a set costs as much as one more character for each this many bytes of the set.
const SET_BYTES_PER_CHAR: usize = 16;
/// Starts a character class or an escaped character.
const ESCAPE: u8 = b'%';

/// The state of a capture.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CaptureState {
    /// The closing parenthesis has not been reached.
    Open,
    /// Closed, with this length in bytes.
    Len(usize),
    /// A position capture, `()`.
    Position,
}

#[derive(Clone, Copy)]
struct Capture {
    from: usize,
    state: CaptureState,
}

/// The state of one match. In the methods, `s` is an offset into `text` and `p` is an offset into `pattern`.
struct Matcher<'a> {
    l: LuaState,
    text: &'a [u8],
    /// Ends at the first NUL, as in Lua 5.1.
    pattern: &'a [u8],
    /// Only the first `level` entries are initialized. Clearing all of them would take longer than most
    /// matches.
    captures: [MaybeUninit<Capture>; CAPTURES_MAX],
    level: usize,
    depth: u32,
    steps: usize,
}

impl<'a> Matcher<'a> {
    fn new(l: LuaState, text: &'a [u8], pattern: &'a [u8]) -> Matcher<'a> {
        let captures = [MaybeUninit::uninit(); CAPTURES_MAX];
        Matcher { l, text, pattern, captures, level: 0, depth: 0, steps: 0 }
    }

    #[inline]
    fn captures(&self) -> &[Capture] {
        // SAFETY: `open` initializes each entry before it increments `level`, and `level` never exceeds the
        // array length.
        unsafe { std::slice::from_raw_parts(self.captures.as_ptr().cast(), self.level) }
    }

    #[inline]
    fn capture_mut(&mut self, index: usize) -> &mut Capture {
        assert!(index < self.level, "capture index is below level");
        // SAFETY: `index` is below `level`, and `open` initializes each entry before it increments `level`.
        unsafe { self.captures[index].assume_init_mut() }
    }

    /// Returns the pattern byte at `pos`, or 0 past the end.
    #[inline]
    fn item(&self, pos: usize) -> u8 {
        self.pattern.get(pos).copied().unwrap_or(0)
    }

    /// Starts a new match at text offset `s` and pattern offset `p`. Returns the text offset at which the
    /// match ends.
    unsafe fn match_at(&mut self, s: usize, p: usize) -> Option<usize> {
        self.level = 0;
        self.depth = 0;
        self.run(s, p)
    }

    unsafe fn charge_steps(&mut self, steps: usize) {
        self.steps += steps;
        if self.steps >= STEP_BATCH {
            charge(self.l, std::mem::take(&mut self.steps));
        }
    }

    unsafe fn run(&mut self, mut s: usize, mut p: usize) -> Option<usize> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            error(self.l, c"pattern too complex");
        }
        let found = loop {
            self.charge_steps(1);
            match (self.item(p), self.item(p + 1)) {
                (0, _) => break Some(s),
                (b'(', b')') => break self.open(s, p + 2, CaptureState::Position),
                (b'(', _) => break self.open(s, p + 1, CaptureState::Open),
                (b')', _) => break self.close(s, p + 1),
                (b'$', 0) => break (s == self.text.len()).then_some(s),
                (ESCAPE, b'b') => {
                    let Some(end) = self.balanced(s, p + 2) else { break None };
                    s = end;
                    p += 4;
                    continue;
                }
                (ESCAPE, b'f') => {
                    let Some(next) = self.frontier(s, p + 2) else { break None };
                    p = next;
                    continue;
                }
                (ESCAPE, digit @ b'0'..=b'9') => {
                    let Some(end) = self.back_reference(s, digit) else { break None };
                    s = end;
                    p += 2;
                    continue;
                }
                _ => {}
            }
            let end = self.item_end(p);
            match self.item(end) {
                b'*' => break self.match_greedy(s, p, end),
                b'+' => {
                    break if self.matches_char(s, p, end) { self.match_greedy(s + 1, p, end) } else { None };
                }
                b'-' => break self.match_lazy(s, p, end),
                b'?' => {
                    if self.matches_char(s, p, end)
                        && let Some(found) = self.run(s + 1, end + 1)
                    {
                        break Some(found);
                    }
                    p = end + 1;
                }
                _ if self.matches_char(s, p, end) => {
                    s += 1;
                    p = end;
                }
                _ => break None,
            }
        };
        self.depth -= 1;
        found
    }

    /// Matches a greedy repetition (`*`, `+`), backtracking until the rest of the pattern matches.
    unsafe fn match_greedy(&mut self, s: usize, p: usize, end: usize) -> Option<usize> {
        let mut count = self.count_chars(s, p, end, true);
        loop {
            if let Some(found) = self.run(s + count, end + 1) {
                return Some(found);
            }
            count = count.checked_sub(1)?;
        }
    }

    /// Matches a lazy repetition (`-`), extending it until the rest of the pattern matches.
    unsafe fn match_lazy(&mut self, mut s: usize, p: usize, end: usize) -> Option<usize> {
        loop {
            if let Some(found) = self.run(s, end + 1) {
                return Some(found);
            }
            if !self.matches_char(s, p, end) {
                return None;
            }
            s += 1;
        }
    }

    /// Returns the first offset from `s` on at which a match could start. Call this only after a failed
    /// match, which has raised any error in the part of the pattern that this function reads.
    unsafe fn next_start(&mut self, s: usize) -> usize {
        let p = self.pattern.iter().take(CAPTURES_MAX).take_while(|byte| **byte == b'(').count();
        if matches!(
            (self.item(p), self.item(p + 1)),
            (0 | b')', _) | (b'$', 0) | (ESCAPE, b'b' | b'f' | b'0'..=b'9')
        ) {
            return s;
        }
        let end = self.item_end(p);
        if matches!(self.item(end), b'*' | b'-' | b'?') { s } else { s + self.count_chars(s, p, end, false) }
    }

    /// Returns the start and the end of the first match that starts in `from..=last`.
    unsafe fn find_match(&mut self, mut from: usize, last: usize) -> Option<Range<usize>> {
        while from <= last {
            if let Some(end) = self.match_at(from, 0) {
                return Some(from..end);
            }
            from = if from < last { self.next_start(from + 1) } else { from + 1 };
        }
        None
    }

    // ---- Single characters ----

    /// Counts the characters from `s` on for which [`Matcher::matches_char`] is `wanted`, and charges for
    /// them.
    unsafe fn count_chars(&mut self, s: usize, p: usize, end: usize, wanted: bool) -> usize {
        let (rest, class) = (self.text[s..].iter(), self.item(p + 1));
        let count = match self.item(p) {
            b'.' => rest.take_while(|_| wanted).count(),
            ESCAPE => rest.take_while(|byte| is_in_class(**byte, class) == wanted).count(),
            b'[' => rest.take_while(|byte| self.is_in_set(**byte, p, end - 1) == wanted).count(),
            plain => rest.take_while(|byte| (**byte == plain) == wanted).count(),
        };
        self.charge_steps(count / 4 * (end - p).div_ceil(SET_BYTES_PER_CHAR));
        count
    }

    /// Returns the offset after the single-character item that starts at `p`.
    unsafe fn item_end(&self, p: usize) -> usize {
        match self.item(p) {
            ESCAPE if self.item(p + 1) == 0 => error(self.l, c"malformed pattern (ends with '%')"),
            ESCAPE => p + 2,
            b'[' => self.set_end(p) + 1,
            _ => p + 1,
        }
    }

    /// Returns the offset of the `]` that closes the set opened at `p`. A `]` that is the first character of
    /// the set, as in `[]]`, does not close the set.
    unsafe fn set_end(&self, p: usize) -> usize {
        let mut pos = p + 1 + usize::from(self.item(p + 1) == b'^');
        loop {
            match self.item(pos) {
                0 => error(self.l, c"malformed pattern (missing ']')"),
                ESCAPE if self.item(pos + 1) != 0 => pos += 2,
                _ => pos += 1,
            }
            if self.item(pos) == b']' {
                return pos;
            }
        }
    }

    /// Returns true if the character at `s` exists and matches the item in `p..end`.
    #[inline]
    fn matches_char(&self, s: usize, p: usize, end: usize) -> bool {
        let Some(byte) = self.text.get(s).copied() else { return false };
        match self.item(p) {
            b'.' => true,
            ESCAPE => is_in_class(byte, self.item(p + 1)),
            b'[' => self.is_in_set(byte, p, end - 1),
            plain => plain == byte,
        }
    }

    /// Returns true if `byte` is in the set whose brackets are at `p` and `end`.
    fn is_in_set(&self, byte: u8, p: usize, end: usize) -> bool {
        let wanted = self.item(p + 1) != b'^';
        let mut pos = if wanted { p + 1 } else { p + 2 };
        while pos < end {
            let first = self.item(pos);
            let (is_match, len) = match self.item(pos + 1) {
                class if first == ESCAPE => (is_in_class(byte, class), 2),
                b'-' if pos + 2 < end => ((first..=self.item(pos + 2)).contains(&byte), 3),
                _ => (first == byte, 1),
            };
            if is_match {
                return wanted;
            }
            pos += len;
        }
        !wanted
    }

    // ---- Multi-character items ----

    /// Matches `%bxy`, a balanced sequence from `x` to its matching `y`. Returns the end offset in the text.
    unsafe fn balanced(&mut self, s: usize, p: usize) -> Option<usize> {
        let (open, close) = (self.item(p), self.item(p + 1));
        if open == 0 || close == 0 {
            error(self.l, c"unbalanced pattern");
        }
        let rest = self.text.get(s..).filter(|rest| rest.first() == Some(&open))?;
        let mut depth = 1;
        let end = rest.iter().skip(1).position(|byte| {
            if *byte == close {
                depth -= 1;
            } else if *byte == open {
                depth += 1;
            }
            depth == 0
        });
        self.charge_steps(end.unwrap_or(rest.len()) / 4);
        end.map(|end| s + end + 2)
    }

    /// Matches the frontier `%f[set]`: the character at `s` is in the set and the previous one is not.
    /// Returns the offset of the next pattern item.
    unsafe fn frontier(&self, s: usize, p: usize) -> Option<usize> {
        if self.item(p) != b'[' {
            error(self.l, c"missing '[' after '%f' in pattern");
        }
        let end = self.set_end(p);
        let byte_at = |pos: Option<usize>| pos.and_then(|pos| self.text.get(pos)).copied().unwrap_or(0);
        let (before, here) = (byte_at(s.checked_sub(1)), byte_at(Some(s)));
        (!self.is_in_set(before, p, end) && self.is_in_set(here, p, end)).then_some(end + 1)
    }

    /// Matches a back reference such as `%1`. Returns the end offset in the text.
    unsafe fn back_reference(&mut self, s: usize, digit: u8) -> Option<usize> {
        let index = usize::from(digit).wrapping_sub(usize::from(b'1'));
        let capture = self.captures().get(index).copied().filter(|c| c.state != CaptureState::Open);
        let Some(capture) = capture else { error(self.l, c"invalid capture index") };
        let CaptureState::Len(len) = capture.state else { return None };
        let text = &self.text[capture.from..capture.from + len];
        let is_match = self.text.get(s..).is_some_and(|rest| rest.starts_with(text));
        self.charge_steps(len / BYTES_PER_STEP);
        is_match.then_some(s + len)
    }

    // ---- Captures ----

    unsafe fn open(&mut self, s: usize, p: usize, state: CaptureState) -> Option<usize> {
        if self.level >= CAPTURES_MAX {
            error(self.l, c"too many captures");
        }
        self.captures[self.level].write(Capture { from: s, state });
        self.level += 1;
        let found = self.run(s, p);
        if found.is_none() {
            self.level -= 1;
        }
        found
    }

    unsafe fn close(&mut self, s: usize, p: usize) -> Option<usize> {
        let last_open = self.captures().iter().rposition(|c| c.state == CaptureState::Open);
        let Some(index) = last_open else { error(self.l, c"invalid pattern capture") };
        let capture = self.capture_mut(index);
        capture.state = CaptureState::Len(s - capture.from);
        let found = self.run(s, p);
        if found.is_none() {
            self.capture_mut(index).state = CaptureState::Open;
        }
        found
    }

    /// Pushes capture `index`. If the pattern has no captures, index 0 is the whole match.
    unsafe fn push_capture(&self, index: usize, match_from: usize, match_end: usize) {
        match self.captures().get(index) {
            Some(Capture { state: CaptureState::Open, .. }) => error(self.l, c"unfinished capture"),
            Some(Capture { from, state: CaptureState::Position }) => {
                ffi::lua_pushnumber(self.l, (from + 1) as f64)
            }
            Some(Capture { from, state: CaptureState::Len(len) }) => {
                push(self.l, &self.text[*from..from + len])
            }
            None if index == 0 => push(self.l, &self.text[match_from..match_end]),
            None => error(self.l, c"invalid capture index"),
        }
    }

    /// Pushes all captures, or the whole match if there are none, and returns the number of values.
    unsafe fn push_captures(&self, match_from: usize, match_end: usize) -> c_int {
        let count = self.level.max(1);
        reserve_stack(self.l, count as c_int + 4);
        for i in 0..count {
            self.push_capture(i, match_from, match_end);
        }
        count as c_int
    }
}

/// Returns true if `byte` is in the class `%<class>`. An uppercase letter negates the class: `%D` matches
/// every byte that `%d` does not. If `class` does not name a class, as in `%.`, only that character matches.
#[inline]
fn is_in_class(byte: u8, class: u8) -> bool {
    match CLASS_BITS[usize::from(class)] {
        0 => byte == class,
        bit => (BYTE_CLASSES[usize::from(byte)] & bit != 0) == class.is_ascii_lowercase(),
    }
}

/// The letters that name a class, in the order of their bits.
const CLASS_LETTERS: &[u8; 10] = b"acdlpsuwxz";

/// For each letter of a class, in either case, the bit of that class.
static CLASS_BITS: [u16; 256] = {
    let (mut bits, mut i) = ([0; 256], 0);
    while i < CLASS_LETTERS.len() {
        bits[CLASS_LETTERS[i] as usize] = 1 << i;
        bits[CLASS_LETTERS[i].to_ascii_uppercase() as usize] = 1 << i;
        i += 1;
    }
    bits
};

/// For each byte, the bits of the classes that contain it.
static BYTE_CLASSES: [u16; 256] = {
    let (mut classes, mut byte) = ([0; 256], 0u8);
    while byte < 128 {
        classes[byte as usize] = byte.is_ascii_alphabetic() as u16
            | (byte.is_ascii_control() as u16) << 1
            | (byte.is_ascii_digit() as u16) << 2
            | (byte.is_ascii_lowercase() as u16) << 3
            | (byte.is_ascii_punctuation() as u16) << 4
            | (matches!(byte, b' ' | b'\t'..=b'\r') as u16) << 5
            | (byte.is_ascii_uppercase() as u16) << 6
            | (byte.is_ascii_alphanumeric() as u16) << 7
            | (byte.is_ascii_hexdigit() as u16) << 8
            | ((byte == 0) as u16) << 9;
        byte += 1;
    }
    classes
};

/// Returns the pattern in argument `index`, up to its first NUL.
unsafe fn pattern_at<'a>(l: LuaState, index: c_int) -> &'a [u8] {
    CStr::from_ptr(ffi::luaL_checklstring(l, index, std::ptr::null_mut())).to_bytes()
}

/// Strips a leading `^` and returns whether the pattern had one.
fn anchor(pattern: &[u8]) -> (&[u8], bool) {
    match pattern.strip_prefix(b"^") {
        Some(rest) => (rest, true),
        None => (pattern, false),
    }
}

// ---- Library functions ----

pub(super) unsafe extern "C-unwind" fn find(l: LuaState) -> c_int {
    search(l, true)
}

pub(super) unsafe extern "C-unwind" fn matches(l: LuaState) -> c_int {
    search(l, false)
}

/// Converts the `init` position in argument 3 to a 0-based offset.
unsafe fn search_start(l: LuaState, len: usize) -> usize {
    let from = ffi::luaL_optinteger(l, 3, 1);
    let from = if from < 0 { from.saturating_add(len as i64) } else { from - 1 };
    usize::try_from(from).unwrap_or(0).min(len)
}

unsafe fn search(l: LuaState, is_find: bool) -> c_int {
    let (text, raw_pattern) = (check_bytes(l, 1), check_bytes(l, 2));
    let start = search_start(l, text.len());
    if is_find && ffi::lua_toboolean(l, 4) != 0 {
        return find_plain(l, text, start, raw_pattern);
    }
    let pattern = pattern_at(l, 2);
    let is_special =
        |b: &u8| matches!(b, b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-');
    if is_find && !pattern.iter().any(is_special) {
        return find_plain(l, text, start, raw_pattern);
    }
    let (pattern, anchored) = anchor(pattern);
    let mut matcher = Matcher::new(l, text, pattern);
    let last = if anchored { start } else { text.len() };
    let Some(Range { start: from, end }) = matcher.find_match(start, last) else {
        ffi::lua_pushnil(l);
        return 1;
    };
    if !is_find {
        return matcher.push_captures(from, end);
    }
    ffi::lua_pushnumber(l, (from + 1) as f64);
    ffi::lua_pushnumber(l, end as f64);
    if matcher.level == 0 { 2 } else { 2 + matcher.push_captures(from, end) }
}

/// Searches for `needle` without interpreting it as a pattern.
unsafe fn find_plain(l: LuaState, text: &[u8], start: usize, needle: &[u8]) -> c_int {
    let rest = &text[start..];
    let found = libc::memmem(rest.as_ptr().cast(), rest.len(), needle.as_ptr().cast(), needle.len());
    if rest.len() >= BYTES_PER_STEP {
        charge(l, rest.len() / BYTES_PER_STEP);
    }
    if found.is_null() {
        ffi::lua_pushnil(l);
        return 1;
    }
    let from = found as usize - text.as_ptr() as usize;
    ffi::lua_pushnumber(l, (from + 1) as f64);
    ffi::lua_pushnumber(l, (from + needle.len()) as f64);
    2
}

/// Returns an iterator function over all matches. In `gmatch`, `^` is an ordinary character.
pub(super) unsafe extern "C-unwind" fn gmatch(l: LuaState) -> c_int {
    check_bytes(l, 1);
    check_bytes(l, 2);
    ffi::lua_settop(l, 2);
    ffi::lua_pushnumber(l, 0.0);
    ffi::lua_pushcclosure(l, next_match, 3);
    1
}

/// The iterator returned by `gmatch`. Its upvalues are the text, the pattern and the next offset.
unsafe extern "C-unwind" fn next_match(l: LuaState) -> c_int {
    let [text_at, pattern_at, next_at] = [1, 2, 3].map(ffi::lua_upvalueindex);
    let text = bytes_at(l, text_at);
    let pattern = CStr::from_ptr(ffi::lua_tolstring(l, pattern_at, std::ptr::null_mut())).to_bytes();
    let mut matcher = Matcher::new(l, text, pattern);
    let Some(found) = matcher.find_match(ffi::lua_tonumber(l, next_at) as usize, text.len()) else {
        return 0;
    };
    // Advance by one character after an empty match.
    ffi::lua_pushnumber(l, (found.end + usize::from(found.is_empty())) as f64);
    ffi::lua_replace(l, next_at);
    matcher.push_captures(found.start, found.end)
}

pub(super) unsafe extern "C-unwind" fn gsub(l: LuaState) -> c_int {
    let text = check_bytes(l, 1);
    let (pattern, anchored) = anchor(pattern_at(l, 2));
    let kind = ffi::lua_type(l, 3);
    let max = ffi::luaL_optinteger(l, 4, text.len() as i64 + 1);
    if !matches!(kind, ffi::LUA_TNUMBER | ffi::LUA_TSTRING | ffi::LUA_TFUNCTION | ffi::LUA_TTABLE) {
        argument_error(l, 3, c"string/function/table expected");
    }
    let mut matcher = Matcher::new(l, text, pattern);
    // Build the result on the Lua stack, not in the shared buffer. The script's replacement function may call
    // a library function that overwrites that buffer.
    let mut out = MaybeUninit::<ffi::luaL_Buffer>::uninit();
    let out = out.as_mut_ptr();
    ffi::luaL_buffinit(l, out);
    let (mut pos, mut count) = (0, 0);
    // `pos` is the end of the copied text. After an empty match, the next one starts one character later.
    let (mut from, last) = (0, if anchored { 0 } else { text.len() });
    while count < max
        && !(anchored && count > 0)
        && let Some(found) = matcher.find_match(from, last)
    {
        count += 1;
        add(out, &text[pos..found.start]);
        add_replacement(&matcher, out, kind, found.start, found.end);
        (pos, from) = (found.end, found.end + usize::from(found.is_empty()));
    }
    add(out, &text[pos..]);
    ffi::luaL_pushresult(out);
    ffi::lua_pushnumber(l, count as f64);
    2
}

unsafe fn add(out: *mut ffi::luaL_Buffer, text: &[u8]) {
    ffi::luaL_addlstring(out, text.as_ptr().cast(), text.len());
}

/// Appends the replacement for one match. `kind` is the Lua type of argument 3.
unsafe fn add_replacement(m: &Matcher<'_>, out: *mut ffi::luaL_Buffer, kind: c_int, from: usize, end: usize) {
    let l = m.l;
    match kind {
        ffi::LUA_TFUNCTION => {
            ffi::lua_pushvalue(l, 3);
            let count = m.push_captures(from, end);
            ffi::lua_call(l, count, 1);
        }
        ffi::LUA_TTABLE => {
            m.push_capture(0, from, end);
            ffi::lua_gettable(l, 3);
        }
        _ => return add_template(m, out, from, end),
    }
    if ffi::lua_toboolean(l, -1) == 0 {
        ffi::lua_pop(l, 1);
        push(l, &m.text[from..end]);
    } else if ffi::lua_isstring(l, -1) == 0 {
        let name = ffi::lua_typename(l, ffi::lua_type(l, -1));
        ffi::lua_pushfstring(l, c(c"invalid replacement value (a %s)"), name);
        raise_top(l);
    }
    ffi::luaL_addvalue(out);
}

/// Appends the replacement string in argument 3. In that string, `%0` stands for the whole match, and `%1`
/// through `%9` stand for the captures.
unsafe fn add_template(m: &Matcher<'_>, out: *mut ffi::luaL_Buffer, from: usize, end: usize) {
    let mut rest = bytes_at(m.l, 3);
    while let Some(escape) = rest.iter().position(|b| *b == ESCAPE) {
        add(out, &rest[..escape]);
        let escaped = rest.get(escape + 1).copied().unwrap_or(0);
        match escaped {
            b'0' => add(out, &m.text[from..end]),
            b'1'..=b'9' => {
                m.push_capture(usize::from(escaped - b'1'), from, end);
                ffi::luaL_addvalue(out);
            }
            _ => ffi::luaL_addchar(out, escaped as std::ffi::c_char),
        }
        rest = rest.get(escape + 2..).unwrap_or(&[]);
    }
    add(out, rest);
}
