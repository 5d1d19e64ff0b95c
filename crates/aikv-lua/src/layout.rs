//! Mirrors of the Lua 5.1 internal structures that are accessed directly instead of through the C API. They
//! match Lua 5.1.5, which has not changed since 2012, and [`check`] verifies the layouts at startup.

use crate::state::{LuaState, VmContext, allocate};
use mlua_sys as ffi;
use std::ffi::{c_int, c_void};

/// `LUA_TNUMBER`.
pub(super) const NUMBER: c_int = 3;
/// `LUA_TSTRING`.
pub(super) const STRING: u8 = 4;
/// `LUA_TUSERDATA`.
pub(super) const USERDATA: u8 = 7;
/// `WHITEBITS`: the collector's two white colors, which alternate between cycles.
pub(super) const WHITES: u8 = 3;
/// A bit of `Table::marked` that the collector does not use. `lua_user.h` rejects assignments to such tables.
const READ_ONLY: u8 = 0x80;
/// `GCSsweepstring`: the collector is sweeping the string table.
pub(super) const SWEEPING_STRINGS: u8 = 2;

/// Lua's `TString` header. The string's bytes and a NUL follow it.
#[repr(C)]
pub(super) struct TString {
    pub(crate) next: *mut TString,
    pub(crate) kind: u8,
    pub(crate) marked: u8,
    pub(crate) reserved: u8,
    pub(crate) hash: u32,
    pub(crate) len: usize,
}

/// Lua's `Udata` header.
#[repr(C)]
pub(super) struct Udata {
    pub(crate) next: *mut c_void,
    pub(crate) kind: u8,
    pub(crate) marked: u8,
    pub(crate) metatable: *mut c_void,
    pub(crate) env: *mut c_void,
    pub(crate) len: usize,
}

/// A prefix of Lua's `global_State`.
#[repr(C)]
pub(super) struct GlobalState {
    pub(crate) buckets: *mut *mut TString,
    pub(crate) used: u32,
    pub(crate) size: c_int,
    allocate: *const c_void,
    pub(crate) context: *mut VmContext,
    pub(crate) white: u8,
    pub(crate) phase: u8,
    sweep_at: c_int,
    gc_lists: [*mut c_void; 6],
    buffer: [usize; 3],
    sizes: [usize; 4],
    gc_params: [c_int; 2],
    panic: *const c_void,
    registry: [usize; 2],
    pub(crate) main: *mut ThreadState,
}

/// A prefix of `lua_State`.
#[repr(C)]
pub(super) struct ThreadState {
    pub(crate) next: *mut c_void,
    kind: u8,
    marked: u8,
    status: u8,
    top: *mut TValue,
    base: *mut TValue,
    global: *mut GlobalState,
}

/// Lua's `TValue`. `bits` holds a number or a pointer to an object, depending on `kind`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct TValue {
    pub(crate) bits: u64,
    pub(crate) kind: c_int,
}

/// Lua's `Node`: a slot in the hash part of a table.
#[repr(C)]
struct Node {
    value: TValue,
    key: TValue,
    next: *mut Node,
}

/// Lua's `Table`.
#[repr(C)]
struct Table {
    next: *mut c_void,
    kind: u8,
    marked: u8,
    flags: u8,
    /// Base-2 logarithm of the size of the hash part.
    nodes_log: u8,
    metatable: *mut c_void,
    array: *mut TValue,
    nodes: *mut Node,
    free: *mut c_void,
    list: *mut c_void,
    array_len: c_int,
}

/// Asserts that a new Lua state matches the layouts in this module.
///
/// # Safety
/// `l` must be a live main thread with three free stack slots.
pub(super) unsafe fn check(l: LuaState) {
    // SAFETY: the state is live and has room for the pushed values. The structs are prefixes of those of Lua
    // 5.1, so the reads stay within its allocations even if a field has another meaning.
    let is_expected_layout = unsafe {
        let global = global(l);
        let is_ours = (*global).allocate == allocate as *const c_void && (*global).main == l.cast();
        ffi::lua_createtable(l, 3, 0);
        let is_array = is_array_on_top(l, 3);
        ffi::lua_createtable(l, 3, 1);
        ffi::lua_pushboolean(l, 1);
        ffi::lua_setfield(l, -2, c"name".as_ptr());
        let detects_hash_part = !is_array_on_top(l, 3);
        ffi::lua_pop(l, 2);
        is_ours && is_array && detects_hash_part && (*global).size.count_ones() == 1
    };
    assert!(is_expected_layout, "the linked Lua does not have the Lua 5.1.5 memory layout");
}

/// Returns true if the value on top of the stack is a table with no metatable, an empty hash part and an
/// array part of exactly `len` slots.
///
/// # Safety
/// `l` must be live, and its stack must not be empty.
#[inline]
pub(super) unsafe fn is_array_on_top(l: LuaState, len: usize) -> bool {
    // SAFETY: the stack is not empty.
    let value = unsafe { top(l) };
    if value.kind != ffi::LUA_TTABLE {
        return false;
    }
    // SAFETY: the value is a table, which the stack keeps alive.
    let table = unsafe { &*(value.bits as *const Table) };
    let is_plain = table.metatable.is_null() && table.nodes_log == 0;
    // SAFETY: every table has at least one node. An empty hash part is a shared dummy node.
    is_plain && unsafe { (*table.nodes).value.kind } == ffi::LUA_TNIL && table.array_len as usize == len
}

/// # Safety
/// `l` must be live, and its stack must not be empty.
#[inline]
pub(super) unsafe fn top(l: LuaState) -> TValue {
    // SAFETY: `top` points just past the last value of the stack.
    unsafe { *(*l.cast::<ThreadState>()).top.sub(1) }
}

/// # Safety
/// `l` must be live, and the frame of the running function must not be empty.
#[inline]
pub(super) unsafe fn pop_value(l: LuaState) -> TValue {
    let thread: *mut ThreadState = l.cast();
    // SAFETY: `top` points just past the last value of the frame.
    unsafe {
        (*thread).top = (*thread).top.sub(1);
        *(*thread).top
    }
}

/// # Safety
/// `l` must be live and have a free stack slot. The collector must not have run since `value` was read.
#[inline]
pub(super) unsafe fn push_value(l: LuaState, value: TValue) {
    let thread: *mut ThreadState = l.cast();
    // SAFETY: `top` points to the free slot. A stack needs no barrier.
    unsafe {
        (*thread).top.write(value);
        (*thread).top = (*thread).top.add(1);
    }
}

/// Returns the keys and values of the table on top of the stack, in the order of `next`. Unlike `next`, does
/// not look up the previous key in each step.
///
/// # Safety
/// `l` must be live, with a table on top of its stack. While the iterator is in use, that table must stay on
/// the stack, and no script code may run. The collector may run between the steps, because it moves nothing.
#[inline]
pub(super) unsafe fn entries(l: LuaState) -> impl Iterator<Item = (TValue, TValue)> {
    // SAFETY: the value is a table, which the stack keeps alive.
    let &Table { array, array_len, nodes, nodes_log, .. } = unsafe { &*(top(l).bits as *const Table) };
    let key = |index: c_int| TValue { bits: f64::from(index + 1).to_bits(), kind: NUMBER };
    // SAFETY: the array part has `array_len` values.
    let elements = (0..array_len).map(move |index| (key(index), unsafe { *array.add(index as usize) }));
    // SAFETY: the hash part has this many nodes.
    let fields = (0..1 << nodes_log).map(move |at| unsafe { ((*nodes.add(at)).key, (*nodes.add(at)).value) });
    elements.chain(fields).filter(|(_, value)| value.kind != ffi::LUA_TNIL)
}

/// Returns the number of keys and the highest one, if all keys of the table on top of the stack are positive
/// integers.
///
/// # Safety
/// `l` must be live, with a table on top of its stack.
pub(super) unsafe fn count_indexes(l: LuaState) -> Option<(c_int, c_int)> {
    // SAFETY: Lua does not run during this loop.
    unsafe { entries(l) }.try_fold((0, 0), |(count, max), (key, _)| {
        let index = key.number() as c_int;
        let is_index = key.kind == NUMBER && index >= 1 && f64::from(index) == key.number();
        is_index.then_some((count + 1, index.max(max)))
    })
}

/// Makes the table on top of the stack read-only for assignments. Raw writes of the C API still succeed.
///
/// # Safety
/// `l` must be live, with a table on top of its stack.
pub(super) unsafe fn protect(l: LuaState) {
    // SAFETY: the pointer of a table is its header, which the stack keeps alive.
    unsafe { (*ffi::lua_topointer(l, -1).cast::<Table>().cast_mut()).marked |= READ_ONLY };
}

/// Returns argument 1 of the running function if it is a table.
///
/// # Safety
/// `l` must be live, and Lua must not run during `'a`.
#[inline]
unsafe fn table_argument<'a>(l: LuaState) -> Option<&'a Table> {
    // SAFETY: the stack does not change, and keeps the table alive.
    unsafe { values(l).first().filter(|it| it.kind == ffi::LUA_TTABLE).map(|it| &*(it.bits as *const Table)) }
}

/// Returns true if argument 1 is a table that has been passed to [`protect`].
///
/// # Safety
/// `l` must be live.
#[inline]
pub(super) unsafe fn is_read_only_argument(l: LuaState) -> bool {
    // SAFETY: the reference ends here.
    unsafe { table_argument(l) }.is_some_and(|table| table.marked & READ_ONLY != 0)
}

/// Returns the elements 1 to `len` of argument 1, if it is a table that has them in its array part.
///
/// # Safety
/// `l` must be live, and Lua must not run during `'a`. The caller may only reorder the values, because a new
/// one would need the collector's barrier.
pub(super) unsafe fn array_argument<'a>(l: LuaState, len: usize) -> Option<&'a mut [TValue]> {
    // SAFETY: an array part that is not empty is an allocation of `array_len` initialized values.
    unsafe {
        let table = table_argument(l).filter(|table| (1..=table.array_len as usize).contains(&len))?;
        Some(std::slice::from_raw_parts_mut(table.array, len))
    }
}

/// # Safety
/// `l` must be live.
#[inline]
pub(super) unsafe fn global(l: LuaState) -> *mut GlobalState {
    // SAFETY: `ThreadState` is a prefix of a live `lua_State`.
    unsafe { (*l.cast::<ThreadState>()).global }
}

/// Returns the stack frame of the running function.
///
/// # Safety
/// `l` must be live, and its stack must not change or move during `'a`.
#[inline]
pub(super) unsafe fn values<'a>(l: LuaState) -> &'a [TValue] {
    let thread: *mut ThreadState = l.cast();
    // SAFETY: `base..top` are the initialized values of the frame, in one allocation.
    unsafe { std::slice::from_raw_parts((*thread).base, (*thread).top.offset_from((*thread).base) as usize) }
}

/// Returns the bytes of a Lua string.
///
/// # Safety
/// The string must not be freed during `'a`.
#[inline]
pub(super) unsafe fn bytes_of<'a>(text: *mut TString) -> &'a [u8] {
    // SAFETY: `len` immutable bytes follow the header.
    unsafe { std::slice::from_raw_parts(text.add(1).cast(), (*text).len) }
}

impl TValue {
    #[inline]
    pub(super) fn is_string(&self) -> bool {
        self.kind == c_int::from(STRING)
    }

    /// Returns the value as a number. The result is meaningless for other types.
    #[inline]
    pub(super) fn number(&self) -> f64 {
        f64::from_bits(self.bits)
    }

    /// Returns the value as a boolean, which fills only the bytes of an `int`.
    #[inline]
    pub(super) fn boolean(&self) -> bool {
        self.bits.to_ne_bytes()[..size_of::<c_int>()] != [0; size_of::<c_int>()]
    }

    /// Returns the bytes of the value.
    ///
    /// # Safety
    /// The value must be a string on a live stack or in a live table.
    #[inline]
    pub(super) unsafe fn bytes(&self) -> &[u8] {
        // SAFETY: `bits` points to a string, which this value keeps alive.
        unsafe { bytes_of(self.bits as *mut TString) }
    }
}
