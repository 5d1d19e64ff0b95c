//! The per-VM context, the Lua allocator with its memory limit, and helpers around the Lua C API.

use crate::pool::Pool;
use crate::register::Registration;
use crate::vm::{ResumeInput, ScriptStep};
use aikv_sys::alloc::headroom;
use corosensei::Yielder;
use mlua_sys as ffi;
use mlua_sys::lua_State;
use std::ffi::{c_char, c_int, c_void};
use std::hash::BuildHasher;

/// A Lua state, or one of its coroutines.
pub(super) type LuaState = *mut lua_State;
/// A function that Lua can call.
pub(super) type CFunction = ffi::lua_CFunction;

/// Default number of instructions between interrupts.
pub(super) const HOOK_INSTRUCTIONS: c_int = 10_000;
/// A single large allocation, typically a table, raises [`VmContext::weight`] to the allocation's size
/// divided by this number. The higher the weight, the more often the script is interrupted.
const TABLE_WEIGHT_BYTES: usize = 16 * 1024 * 1024;
/// The heap grows by this much between two checks of the headroom.
const GRANT_BYTES: usize = 64 * 1024;
/// The shared buffer is freed at the end of a script if its capacity exceeds this.
const BUFFER_KEPT_BYTES: usize = 64 * 1024;
/// Room in the shared buffer for brackets and separators, which are appended without a call to
/// `check_buffer`.
const BUFFER_SLACK_BYTES: usize = 4096;

/// A saved standard library function. The sandbox replaces the function with a wrapper, which adds checks and
/// calls the original.
#[derive(Clone, Copy)]
pub(super) enum OriginalFn {
    Insert,
    Remove,
    Sort,
    Concat,
    Maxn,
    Format,
    Setfenv,
    Collectgarbage,
    Tonumber,
}

/// Number of [`OriginalFn`] variants.
const ORIGINALS: usize = 9;

/// The Rust-side state of a VM, which C functions reach through the allocator's user data pointer. Because
/// Lua may call back at any time, access it only through a raw pointer, one field at a time.
pub(super) struct VmContext {
    /// The main Lua coroutine.
    pub(crate) main: LuaState,
    pool: Pool,
    /// Bytes currently allocated by Lua.
    pub(crate) used: usize,
    /// Memory limit in bytes while a script runs. A limited heap must also fit in the [`headroom`]. 0 means
    /// no limit.
    pub(crate) limit: usize,
    /// The size up to which the heap grows without a check.
    granted: usize,
    /// Whether `limit` is enforced. False while the server calls into Lua outside a script, because those
    /// calls must not fail.
    pub(crate) enforce_limit: bool,
    /// Set when `limit` refuses an allocation.
    pub(crate) has_reached_limit: bool,
    /// Suspends the fiber and returns control to the caller of `Vm::resume`.
    pub(crate) yielder: *const Yielder<ResumeInput, ScriptStep>,
    /// The error message, once the script has been killed.
    pub(crate) killed: Option<&'static str>,
    /// The RESP version of `redis.call` replies, set by `redis.setresp`.
    pub(crate) resp: u8,
    /// The flags set by `redis.set_repl`.
    pub(crate) repl: u8,
    /// The Lua coroutine that is waiting for a command's reply.
    pub(crate) calling: LuaState,
    /// Scratch buffer shared by library functions. See [`buffer`].
    buffer: Vec<u8>,
    /// Whether the script yields periodic interrupts.
    pub(crate) interruptible: bool,
    /// The caller has requested an interrupt right after the current reply is delivered.
    pub(crate) interrupt_requested: bool,
    /// The work of running library functions and of creating long strings, measured in Lua instructions. When
    /// the total reaches `HOOK_INSTRUCTIONS`, the script is interrupted and the total restarts at 0.
    pub(crate) charged_steps: usize,
    /// The instructions and charged steps of all runs, up to the last interrupt.
    pub(crate) instructions: u64,
    /// Estimates how much longer than usual one instruction can take. See [`VmContext::raise_weight`].
    pub(crate) weight: usize,
    /// Secret seed of the string table, which prevents hash flooding.
    pub(crate) hash_seed: u64,
    /// State of `math.random`.
    pub(crate) random: u64,
    /// The functions registered by the library being loaded. `None` outside FUNCTION LOAD.
    pub(crate) registered: Option<Vec<Registration>>,
    pub(crate) debug: crate::debug::DebugState,
    /// The settings of the shared `cjson` table.
    pub(crate) json: *mut crate::lib_cjson::CjsonSettings,
    originals: [Option<CFunction>; ORIGINALS],
}

impl VmContext {
    pub(super) fn new(limit: usize, random: u64) -> VmContext {
        VmContext {
            main: std::ptr::null_mut(),
            pool: Pool::new(),
            used: 0,
            limit,
            granted: 0,
            enforce_limit: false,
            has_reached_limit: false,
            yielder: std::ptr::null(),
            killed: None,
            resp: 2,
            repl: crate::lib_redis::REPL_ALL,
            calling: std::ptr::null_mut(),
            buffer: Vec::new(),
            interruptible: false,
            interrupt_requested: false,
            charged_steps: 0,
            instructions: 0,
            weight: 0,
            hash_seed: std::hash::RandomState::new().hash_one(random),
            random,
            registered: None,
            debug: crate::debug::DebugState::default(),
            json: std::ptr::null_mut(),
            originals: [None; ORIGINALS],
        }
    }
}

impl VmContext {
    /// Sets the limit, and renews the memory that is guaranteed to a request.
    pub(super) unsafe fn set_limit(ctx: *mut VmContext, bytes: usize) {
        ((*ctx).limit, (*ctx).has_reached_limit) = (bytes, false);
        (*ctx).granted = bytes.min((*ctx).used + headroom::unchecked_part(bytes));
    }

    /// Returns true if the heap may grow to `used` bytes.
    #[cold]
    unsafe fn try_grow(ctx: *mut VmContext, used: usize) -> bool {
        let limit = (*ctx).limit;
        if limit == 0 {
            (*ctx).granted = usize::MAX;
        } else if used <= limit && headroom::Request::running().can_allocate(used - (*ctx).used) {
            (*ctx).granted = limit.min(used + GRANT_BYTES);
        }
        used <= (*ctx).granted
    }

    /// Records that a large object exists, so that interrupts come after fewer instructions. This is needed
    /// because a single instruction may scan the whole object. For example, one instruction can compare two
    /// strings, convert a string to a number, or search a table for its next key.
    #[inline]
    pub(super) unsafe fn raise_weight(ctx: *mut VmContext, weight: usize) {
        (*ctx).weight = (*ctx).weight.max(weight);
    }

    /// Moves `charged_steps` into `instructions`.
    pub(super) unsafe fn count_charged_steps(ctx: *mut VmContext) {
        (*ctx).instructions = (*ctx).instructions.wrapping_add((*ctx).charged_steps as u64);
        (*ctx).charged_steps = 0;
    }

    /// Returns the number of instructions between interrupts.
    pub(super) unsafe fn hook_period(ctx: *mut VmContext) -> c_int {
        HOOK_INSTRUCTIONS / (1 + (*ctx).weight).min(HOOK_INSTRUCTIONS as usize / 10) as c_int
    }
}

/// Returns the context of the VM that `l` belongs to.
#[inline]
pub(super) unsafe fn context(l: LuaState) -> *mut VmContext {
    (*crate::layout::global(l)).context
}

/// Returns the scratch buffer, which only one library function may use at a time. **No script code may run**
/// between [`clear_buffer`] and the last use of the buffer, because that code could call another function
/// that uses the buffer.
#[inline]
pub(super) unsafe fn buffer<'a>(l: LuaState) -> &'a mut Vec<u8> {
    &mut (*context(l)).buffer
}

/// Clears the buffer, which may contain leftovers from a function that raised an error.
pub(super) unsafe fn clear_buffer(l: LuaState) {
    buffer(l).clear();
}

/// Pushes the buffer's contents as a string and clears the buffer.
pub(super) unsafe fn push_buffer(l: LuaState) {
    push(l, buffer(l));
    buffer(l).clear();
}

/// Makes room for `more` bytes in the buffer, or raises a Lua error if that would exceed the memory limit.
pub(super) unsafe fn check_buffer(l: LuaState, more: usize) {
    let ctx = context(l);
    let max = if (*ctx).limit > 0 { (*ctx).limit.saturating_sub((*ctx).used) } else { usize::MAX };
    let buffer = &mut (*ctx).buffer;
    let needed = buffer.len().saturating_add(more).saturating_add(BUFFER_SLACK_BYTES);
    // The capacity grows by doubling, but leaves headroom for the string that the buffer becomes.
    let fits = needed <= max
        && (needed <= buffer.capacity() || {
            let mut capacity = (2 * buffer.capacity()).clamp(needed, max);
            if (*ctx).limit > 0 {
                let granted = headroom::grant(capacity.saturating_mul(2), capacity);
                capacity = capacity.min((granted + buffer.capacity()) / 2);
            }
            needed <= capacity && buffer.try_reserve_exact(capacity - buffer.len()).is_ok()
        });
    if !fits {
        (*ctx).has_reached_limit = true;
        trim_buffer(ctx);
        error(l, c"not enough memory");
    }
}

/// Records that a library function has done `steps` units of work, which count toward the next interrupt. One
/// unit is comparable to one Lua instruction. This makes long native loops as interruptible as Lua code.
/// Raises an error if the script is killed.
#[inline]
pub(super) unsafe fn charge(l: LuaState, steps: usize) {
    let ctx = context(l);
    (*ctx).charged_steps = (*ctx).charged_steps.saturating_add(steps);
    if (*ctx).charged_steps >= HOOK_INSTRUCTIONS as usize {
        VmContext::count_charged_steps(ctx);
        crate::lib_redis::interrupt(l);
    }
}

/// Clears the buffer, and frees it if it has grown large.
pub(super) unsafe fn trim_buffer(ctx: *mut VmContext) {
    let buffer = &mut (*ctx).buffer;
    buffer.clear();
    if buffer.capacity() > BUFFER_KEPT_BYTES {
        *buffer = Vec::new();
    }
}

impl OriginalFn {
    /// Pops the C function on top of the stack and saves it in this slot.
    pub(super) unsafe fn save(self, l: LuaState) {
        let function = ffi::lua_tocfunction(l, -1);
        ffi::lua_pop(l, 1);
        (&mut (*context(l)).originals)[self as usize] = function;
    }

    /// Calls the saved function with the current function's arguments and returns its result count.
    pub(super) unsafe fn call(self, l: LuaState) -> c_int {
        let function = (&(*context(l)).originals)[self as usize];
        function.expect("saved during sandbox setup")(l)
    }
}

/// The `lua_Alloc` function: serves blocks from the pool or the global allocator, tracks usage and enforces
/// the memory limit.
pub(super) unsafe extern "C" fn allocate(
    data: *mut c_void,
    block: *mut c_void,
    old_size: usize,
    new_size: usize,
) -> *mut c_void {
    let ctx: *mut VmContext = data.cast();
    let pool = &mut (*ctx).pool;
    if new_size == 0 {
        if !block.is_null() {
            (*ctx).used -= old_size;
            pool.free(block.cast(), old_size);
        }
        return std::ptr::null_mut();
    }
    let old_size = if block.is_null() { 0 } else { old_size };
    let used = ((*ctx).used - old_size).saturating_add(new_size);
    if used > (*ctx).granted && new_size > old_size && (*ctx).enforce_limit && !VmContext::try_grow(ctx, used)
    {
        (*ctx).has_reached_limit = true;
        return std::ptr::null_mut();
    }
    let moved =
        if block.is_null() { pool.alloc(new_size) } else { pool.realloc(block.cast(), old_size, new_size) };
    if !moved.is_null() {
        (*ctx).used = used;
    }
    if new_size >= TABLE_WEIGHT_BYTES {
        VmContext::raise_weight(ctx, new_size / TABLE_WEIGHT_BYTES);
    }
    moved.cast()
}

/// Returns the bytes of the string at `index`, or an empty slice if it is neither a string nor a number. The
/// slice is valid while the value is on the stack.
#[inline]
pub(super) unsafe fn bytes_at<'a>(l: LuaState, index: c_int) -> &'a [u8] {
    let mut len = 0;
    let data = ffi::lua_tolstring(l, index, &raw mut len);
    if data.is_null() {
        return &[];
    }
    std::slice::from_raw_parts(data.cast(), len)
}

/// Returns the bytes of argument `index`. Raises a Lua error unless it is a string or a number.
pub(super) unsafe fn check_bytes<'a>(l: LuaState, index: c_int) -> &'a [u8] {
    let mut len = 0;
    let data = ffi::luaL_checklstring(l, index, &raw mut len);
    std::slice::from_raw_parts(data.cast(), len)
}

/// Pushes a string.
#[inline]
pub(super) unsafe fn push(l: LuaState, bytes: &[u8]) {
    ffi::lua_pushlstring_(l, bytes.as_ptr().cast(), bytes.len());
}

/// Pushes a table with a single string field.
pub(super) unsafe fn push_field_table(l: LuaState, field: &[u8], value: &[u8]) {
    ffi::lua_createtable(l, 0, 2);
    push(l, field);
    push(l, value);
    ffi::lua_rawset(l, -3);
}

/// Pops the value on top of the stack, and stores it as the field `name` of the table that is then on top.
pub(super) unsafe fn set_field(l: LuaState, name: &[u8]) {
    push(l, name);
    ffi::lua_insert(l, -2);
    ffi::lua_rawset(l, -3);
}

/// Stores a function in the table on top of the stack.
pub(super) unsafe fn set_function(l: LuaState, name: &[u8], function: CFunction) {
    push(l, name);
    ffi::lua_pushcclosure(l, function, 0);
    ffi::lua_rawset(l, -3);
}

/// Stores a number in the table on top of the stack.
pub(super) unsafe fn set_number(l: LuaState, name: &[u8], value: f64) {
    push(l, name);
    ffi::lua_pushnumber(l, value);
    ffi::lua_rawset(l, -3);
}

/// Stores a string in the table on top of the stack.
pub(super) unsafe fn set_string(l: LuaState, name: &[u8], value: &[u8]) {
    push(l, name);
    push(l, value);
    ffi::lua_rawset(l, -3);
}

/// Stack slots needed to raise an error.
const ERROR_SLOTS: c_int = 10;

/// Reserves stack space for raising an error. If the stack is full, discards the running function's values,
/// which the error would unwind anyway.
pub(super) unsafe fn reserve_stack_for_error(l: LuaState) {
    if ffi::lua_checkstack(l, ERROR_SLOTS) == 0 {
        ffi::lua_settop(l, 0);
    }
}

/// Raises `text`, prefixed with the script's source location.
pub(super) unsafe fn error(l: LuaState, text: &std::ffi::CStr) -> ! {
    reserve_stack_for_error(l);
    ffi::luaL_where(l, 1);
    ffi::lua_pushstring_(l, text.as_ptr());
    ffi::lua_concat(l, 2);
    ffi::lua_error(l)
}

/// Raises the string on top of the stack, prefixed with the script's source location.
pub(super) unsafe fn raise_top(l: LuaState) -> ! {
    ffi::luaL_where(l, 1);
    ffi::lua_insert(l, -2);
    ffi::lua_concat(l, 2);
    ffi::lua_error(l)
}

/// Raises a "bad argument" error.
pub(super) unsafe fn argument_error(l: LuaState, argument: c_int, text: &std::ffi::CStr) -> ! {
    ffi::luaL_argerror(l, argument, text.as_ptr());
    unreachable!("luaL_argerror does not return")
}

/// Reserves `slots` on the Lua stack or raises a stack overflow error.
pub(super) unsafe fn reserve_stack(l: LuaState, slots: c_int) {
    if ffi::lua_checkstack(l, slots) == 0 {
        error(l, c"stack overflow");
    }
}

/// Returns a pointer to a C string literal.
pub(super) const fn c(text: &'static std::ffi::CStr) -> *const c_char {
    text.as_ptr()
}
