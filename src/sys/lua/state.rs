//! What a Lua state carries with it, its allocator with its limit, and small helpers over the C API.

use super::pool::Pool;
use super::register::Registration;
use super::vm::{Input, Step};
use corosensei::Yielder;
use mlua::ffi;
use mlua::ffi::lua_State;
use std::ffi::{c_char, c_int, c_void};
use std::hash::BuildHasher;

/// A Lua state, or one of its coroutines.
pub(super) type State = *mut lua_State;
/// A function that Lua can call.
pub(super) type CFunction = ffi::lua_CFunction;

/// Instructions between two looks at whether the script has run too long.
pub(super) const HOOK_INSTRUCTIONS: c_int = 10_000;
/// A block of so many bytes, which only a table has, doubles the weight.
const TABLE_BYTES: usize = 16 * 1024 * 1024;
/// A buffer larger than this is given back when a script has ended.
const BUFFER_KEPT_BYTES: usize = 64 * 1024;

/// Library functions that a function of ours calls after its own checks.
#[derive(Clone, Copy)]
pub(super) enum Original {
    Insert,
    Remove,
    Sort,
    Concat,
    Maxn,
    Foreach,
    Next,
    Setfenv,
    Collectgarbage,
}

/// Number of [`Original`]s.
const ORIGINALS: usize = 9;

/// What belongs to a state. Lua's functions reach it through the allocator's argument. It is only touched
/// through its raw pointer, field by field, since Lua may call back at any time.
pub(super) struct Context {
    /// The main coroutine of the state.
    pub main: State,
    /// Free blocks.
    pool: Pool,
    /// Bytes that Lua holds.
    pub used: usize,
    /// Bytes it may hold at most while a script runs; 0: any number.
    pub limit: usize,
    /// Whether the limit holds now: the server's own work on the state must not fail.
    pub limiting: bool,
    /// The way back to the caller of the running step.
    pub yielder: *const Yielder<Input, Step>,
    /// Why the script has to end, once it has.
    pub killed: Option<&'static str>,
    /// Protocol version of the replies of `redis.call`.
    pub resp: u8,
    /// `redis.set_repl`.
    pub repl: u8,
    /// The coroutine that waits for an answer to its call.
    pub calling: State,
    /// Bytes that a library function gathers: see [`buffer`].
    buffer: Vec<u8>,
    /// Whether the script is interrupted now and then.
    pub watched: bool,
    /// The owner wants to be asked as soon as its reply has been taken.
    pub hurried: bool,
    /// Steps of library functions, and of making long strings, since they last led to an interrupt.
    pub worked: usize,
    /// How much longer than usual one instruction may take: see [`Context::weigh`].
    pub weight: usize,
    /// Makes hashes of strings unknown to who chooses the strings.
    pub hash_seed: u64,
    /// State of `math.random`.
    pub random: u64,
    /// Functions that the library that is being loaded has registered.
    pub registered: Option<Vec<Registration>>,
    /// What a debugger wants.
    pub watch: super::debug::Watch,
    /// The settings of `cjson`.
    pub json: *mut super::json::Settings,
    originals: [Option<CFunction>; ORIGINALS],
}

impl Context {
    pub(super) fn new(limit: usize, random: u64) -> Context {
        Context {
            main: std::ptr::null_mut(),
            pool: Pool::new(),
            used: 0,
            limit,
            limiting: false,
            yielder: std::ptr::null(),
            killed: None,
            resp: 2,
            repl: super::api::REPL_ALL,
            calling: std::ptr::null_mut(),
            buffer: Vec::new(),
            watched: false,
            hurried: false,
            worked: 0,
            weight: 0,
            hash_seed: std::hash::RandomState::new().hash_one(random),
            random,
            registered: None,
            watch: super::debug::Watch::default(),
            json: std::ptr::null_mut(),
            originals: [None; ORIGINALS],
        }
    }
}

impl Context {
    /// Notes that there is something big. One instruction may go through all of it (it compares strings,
    /// reads a number in one, looks for the next field of a table), so interrupts come sooner.
    #[inline]
    pub(super) unsafe fn weigh(ctx: *mut Context, weight: usize) {
        (*ctx).weight = (*ctx).weight.max(weight);
    }

    /// Instructions between two interrupts.
    pub(super) unsafe fn period(ctx: *mut Context) -> c_int {
        HOOK_INSTRUCTIONS / (1 + (*ctx).weight).min(HOOK_INSTRUCTIONS as usize / 10) as c_int
    }
}

/// The context of a state.
#[inline]
pub(super) unsafe fn context(l: State) -> *mut Context {
    (*super::layout::global(l)).context
}

/// The buffer of a state, for one library function at a time: between [`begin_buffer`] and the last use of it
/// **no code of the script's may run**, since that may call the next function that needs it.
#[inline]
pub(super) unsafe fn buffer<'a>(l: State) -> &'a mut Vec<u8> {
    &mut (*context(l)).buffer
}

/// Empties the buffer, whatever an error has left in it.
pub(super) unsafe fn begin_buffer(l: State) {
    buffer(l).clear();
}

/// Pushes what was gathered.
pub(super) unsafe fn push_buffer(l: State) {
    push(l, buffer(l));
    buffer(l).clear();
}

/// Makes sure that the buffer may take so many bytes more; an error of Lua's if not.
pub(super) unsafe fn check_buffer(l: State, more: usize) {
    let ctx = context(l);
    let buffered = (*ctx).buffer.len().saturating_add(more);
    if (*ctx).limit > 0 && buffered.saturating_add((*ctx).used) > (*ctx).limit {
        trim_buffer(ctx);
        error(l, c"not enough memory");
    }
}

/// Charges a library function for its own steps, each about as long as an instruction of Lua's: a long loop
/// of ours is interrupted as one of the script is, and may end here with an error.
#[inline]
pub(super) unsafe fn work(l: State, steps: usize) {
    let ctx = context(l);
    (*ctx).worked = (*ctx).worked.saturating_add(steps);
    if (*ctx).worked >= HOOK_INSTRUCTIONS as usize {
        (*ctx).worked = 0;
        super::api::interrupt(l);
    }
}

/// Gives back a buffer that has become large.
pub(super) unsafe fn trim_buffer(ctx: *mut Context) {
    let buffer = &mut (*ctx).buffer;
    buffer.clear();
    if buffer.capacity() > BUFFER_KEPT_BYTES {
        *buffer = Vec::new();
    }
}

impl Original {
    /// Remembers the function on top of the stack, and takes it off.
    pub(super) unsafe fn remember(self, l: State) {
        let function = ffi::lua_tocfunction(l, -1);
        ffi::lua_pop(l, 1);
        (&mut (*context(l)).originals)[self as usize] = function;
    }

    /// Runs the function in the place of the one that runs.
    pub(super) unsafe fn run(self, l: State) -> c_int {
        let function = (&(*context(l)).originals)[self as usize];
        function.expect("remembered at the start")(l)
    }
}

/// Lua's allocator: the program's with a pool in front of it, counted and limited.
pub(super) unsafe extern "C" fn allocate(
    data: *mut c_void,
    block: *mut c_void,
    old_size: usize,
    new_size: usize,
) -> *mut c_void {
    let ctx: *mut Context = data.cast();
    let pool = &mut (*ctx).pool;
    if new_size == 0 {
        if !block.is_null() {
            (*ctx).used -= old_size;
            pool.give(block.cast(), old_size);
        }
        return std::ptr::null_mut();
    }
    let old_size = if block.is_null() { 0 } else { old_size };
    let used = ((*ctx).used - old_size).saturating_add(new_size);
    if used > (*ctx).limit && new_size > old_size && (*ctx).limiting && (*ctx).limit > 0 {
        return std::ptr::null_mut();
    }
    let moved = match block.is_null() {
        true => pool.take(new_size),
        false => pool.resize(block.cast(), old_size, new_size),
    };
    if !moved.is_null() {
        (*ctx).used = used;
    }
    if new_size >= TABLE_BYTES {
        Context::weigh(ctx, new_size / TABLE_BYTES);
    }
    moved.cast()
}

/// The bytes of the string at `index`, which must be a string. They live while it is on the stack.
#[inline]
pub(super) unsafe fn bytes_at<'a>(l: State, index: c_int) -> &'a [u8] {
    let mut len = 0;
    let data = ffi::lua_tolstring(l, index, &raw mut len);
    if data.is_null() {
        return &[];
    }
    std::slice::from_raw_parts(data.cast(), len)
}

/// The bytes of argument `index`, a string or a number; an error of Lua's otherwise.
pub(super) unsafe fn check_bytes<'a>(l: State, index: c_int) -> &'a [u8] {
    let mut len = 0;
    let data = ffi::luaL_checklstring(l, index, &raw mut len);
    std::slice::from_raw_parts(data.cast(), len)
}

/// Pushes a string.
#[inline]
pub(super) unsafe fn push(l: State, bytes: &[u8]) {
    ffi::lua_pushlstring_(l, bytes.as_ptr().cast(), bytes.len());
}

/// Pushes a table with one field, a string.
pub(super) unsafe fn push_field_table(l: State, field: &[u8], value: &[u8]) {
    ffi::lua_createtable(l, 0, 2);
    push(l, field);
    push(l, value);
    ffi::lua_rawset(l, -3);
}

/// Sets a field of the table below the top to the value on top.
pub(super) unsafe fn set_field(l: State, name: &[u8]) {
    push(l, name);
    ffi::lua_insert(l, -2);
    ffi::lua_rawset(l, -3);
}

/// Sets a field of the table on top to a function.
pub(super) unsafe fn set_function(l: State, name: &[u8], function: CFunction) {
    push(l, name);
    ffi::lua_pushcclosure(l, function, 0);
    ffi::lua_rawset(l, -3);
}

/// Sets a field of the table on top to a number.
pub(super) unsafe fn set_number(l: State, name: &[u8], value: f64) {
    push(l, name);
    ffi::lua_pushnumber(l, value);
    ffi::lua_rawset(l, -3);
}

/// Sets a field of the table on top to a string.
pub(super) unsafe fn set_string(l: State, name: &[u8], value: &[u8]) {
    push(l, name);
    push(l, value);
    ffi::lua_rawset(l, -3);
}

/// Slots that an error needs.
const ERROR_SLOTS: c_int = 10;

/// Makes room for an error. It ends the running function, so what that has on the stack may go.
pub(super) unsafe fn need_stack_for_error(l: State) {
    if ffi::lua_checkstack(l, ERROR_SLOTS) == 0 {
        ffi::lua_settop(l, 0);
    }
}

/// Raises an error with the place in the script in front of it.
pub(super) unsafe fn error(l: State, text: &std::ffi::CStr) -> ! {
    need_stack_for_error(l);
    ffi::luaL_where(l, 1);
    ffi::lua_pushstring_(l, text.as_ptr());
    ffi::lua_concat(l, 2);
    ffi::lua_error(l)
}

/// Raises what is on top of the stack, a string, with the place in the script in front of it.
pub(super) unsafe fn error_on_top(l: State) -> ! {
    ffi::luaL_where(l, 1);
    ffi::lua_insert(l, -2);
    ffi::lua_concat(l, 2);
    ffi::lua_error(l)
}

/// Raises an error about an argument.
pub(super) unsafe fn argument_error(l: State, argument: c_int, text: &std::ffi::CStr) -> ! {
    ffi::luaL_argerror(l, argument, text.as_ptr());
    unreachable!("luaL_argerror does not return")
}

/// Makes sure of room on the stack.
pub(super) unsafe fn need_stack(l: State, slots: c_int) {
    if ffi::lua_checkstack(l, slots) == 0 {
        error(l, c"stack overflow");
    }
}

/// A pointer for C from a constant.
pub(super) const fn c(text: &'static std::ffi::CStr) -> *const c_char {
    text.as_ptr()
}
