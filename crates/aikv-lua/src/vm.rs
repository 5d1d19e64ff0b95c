//! The Lua VM: compiles code, runs it on a fiber and exposes the result.
//!
//! A run passes through four phases: idle, ready, running and done. `prepare_call` or `prepare_load` takes
//! the VM from idle to ready. `start` moves the VM to the running phase, where it stays while the caller
//! handles each [`ScriptStep`] and resumes the script. After [`ScriptStep::Done`], the caller reads the
//! result and calls `reset` or `finish_load` to return to idle.

use crate::convert::{self, ReplyCursor, ReplyWriter, WriteProgress};
use crate::register::Registration;
use crate::state::{self, LuaState, VmContext, bytes_at, push};
use crate::string_table::STRING_WEIGHT_BYTES;
use crate::{layout, lib_redis, sandbox};
use aikv_sys::alloc::headroom;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use mlua_sys as ffi;
use std::ffi::{CStr, c_int};

/// Size of the fiber's native stack. Lua allows 200 nested C calls of up to 10 KiB each, and the pattern
/// matcher recurses up to its own depth limit. Untouched pages use no memory.
const STACK_BYTES: usize = 16 * 1024 * 1024;
/// A new garbage collection cycle starts when the heap has grown to this percentage of the size that survived
/// the previous cycle.
const GC_PAUSE: c_int = 200;

/// A garbage collection step runs after this many compilations. Compiling creates garbage, but does not
/// trigger the collector itself.
const COMPILES_PER_GC_STEP: u32 = 50;
/// Size of that GC step.
const GC_STEP_KIB: c_int = 200;

/// Indexes of the values that stay permanently at the base of the main coroutine's stack.
pub(super) mod base_slot {
    use std::ffi::c_int;
    /// The message handler that records error locations.
    pub(crate) const ON_ERROR: c_int = 1;
    /// The globals table.
    pub(crate) const GLOBALS: c_int = 2;
    /// The metatable of the environment of functions.
    pub(crate) const GLOBALS_META: c_int = 3;
    /// The globals for FUNCTION LOAD.
    pub(crate) const LOAD_GLOBALS: c_int = 4;
    /// The string `KEYS`.
    pub(crate) const KEYS: c_int = 5;
    /// The string `ARGV`.
    pub(crate) const ARGV: c_int = 6;
    /// The first of the [`NAMES`].
    pub(crate) const FIRST_NAME: c_int = 7;
    /// The field names that give a table a special reply type.
    pub(crate) const NAMES: [&[u8]; 9] =
        [b"err", b"ok", b"double", b"big_number", b"verbatim_string", b"map", b"set", b"format", b"string"];
    /// The last permanent slot.
    pub(crate) const TOP: c_int = FIRST_NAME + NAMES.len() as c_int - 1;
}

/// Selects whether a [`Vm`] runs EVAL scripts or functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmRole {
    /// EVAL: keys and arguments are passed in the globals `KEYS` and `ARGV`.
    Scripts,
    /// FCALL: keys and arguments are passed as function parameters.
    Functions,
}

/// A reference to a function in the Lua registry. It must be released with [`Vm::release`].
#[derive(Debug)]
pub struct FunctionRef(pub(super) c_int);

/// The reason a script yielded to its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptStep {
    /// The script called the command in [`Vm::args`]. Resume with [`Vm::reply`].
    Call,
    /// The script called `redis.acl_check_cmd` with [`Vm::args`]. Resume with [`Vm::reply_acl_check`].
    AclCheck,
    /// A periodic interrupt. Resume with [`Vm::proceed`] or [`Vm::kill`].
    Interrupt,
    /// A debugged script reached a new line or its instruction limit (see [`Vm::enable_line_hook`]). Resume
    /// with [`Vm::proceed`], [`Vm::evaluate`] or [`Vm::kill`].
    Line,
    /// The script has ended. See [`Vm::outcome`].
    Done,
}

/// Why `redis.acl_check_cmd` cannot check a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidCall {
    /// There is no such command or subcommand.
    UnknownCommand,
    /// The command needs another number of arguments.
    WrongArity,
}

/// The value with which a suspended script is resumed.
pub(super) enum ResumeInput {
    /// Start the prepared script.
    Start,
    /// The RESP reply to the script's command. The bytes are valid until the script yields again.
    Reply(*const u8, usize),
    /// Whether ACL allows the command, or `None` if the command is invalid.
    AclResult(Result<bool, InvalidCall>),
    /// Continue after an interrupt or a line event.
    Proceed,
    /// Raise this error, which the script cannot catch.
    Kill(&'static str),
    /// Evaluate code for the debugger and stop again. The pointer is valid until the script yields again.
    Evaluate(*const crate::debug::Evaluation),
}

/// An argument that a script passed to `redis.call`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CallArg<'a> {
    /// A Lua string.
    Bytes(&'a [u8]),
    /// A Lua number, which the caller must format.
    Number(f64),
}

/// The way in which a script ended.
#[derive(Debug, PartialEq, Eq)]
pub enum ScriptOutcome {
    /// The script returned a value, which [`Vm::write_result`] writes.
    Value,
    /// The script returned an error reply.
    Error(ScriptError),
    /// The script raised an error.
    Raised(ScriptError),
    /// The script failed without an error object: it ran out of memory, or the error handler failed.
    Fatal(Vec<u8>),
}

/// An error returned or raised by a script.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScriptError {
    /// The error code and message.
    pub text: Vec<u8>,
    /// The source name, such as `@user_script`, and the line number.
    pub location: Option<(Vec<u8>, Vec<u8>)>,
    /// The error came from a Redis command and is already counted in the error statistics.
    pub counted: bool,
}

/// The progress of the current run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Ready { arguments: c_int, results: c_int, handler: c_int },
    Running,
    Done { status: c_int },
}

/// A sandboxed Lua state and the fiber on which its scripts run, one at a time.
pub struct Vm {
    context: *mut VmContext,
    fiber: Coroutine<ResumeInput, ScriptStep, (), DefaultStack>,
    role: VmRole,
    phase: Box<Phase>,
    /// Number of compilations so far.
    compiled: u32,
    /// Progress in writing the return value of the finished script.
    cursor: ReplyCursor,
    /// Set if the script was killed while its return value was being written.
    kill_reason: Option<&'static str>,
}

// SAFETY: The `Vm` exclusively owns the Lua state, its context and the fiber's stack. None of them holds
// anything tied to a thread, and no pointers to them exist elsewhere.
unsafe impl Send for Vm {}

impl Vm {
    /// Creates a sandboxed VM. `limit` is the memory limit in bytes (0 for none), and `seed` seeds
    /// `math.random`.
    pub fn new(role: VmRole, limit: usize, seed: u64) -> Vm {
        let context = Box::into_raw(Box::new(VmContext::new(limit, seed)));
        // SAFETY: The context lives until `drop`. The state is new and the memory limit is not enforced
        // during setup, so no call can raise an error.
        unsafe {
            let main = ffi::lua_newstate(state::allocate, context.cast());
            assert!(!main.is_null(), "out of memory creating a Lua state");
            (*context).main = main;
            layout::check(main);
            sandbox::set_up(main, role);
            ffi::lua_gc(main, ffi::LUA_GCSETPAUSE, GC_PAUSE);
        }
        let mut phase = Box::new(Phase::Idle);
        let fiber = new_fiber(context, &raw mut *phase);
        Vm { context, fiber, role, phase, compiled: 0, cursor: ReplyCursor::default(), kill_reason: None }
    }

    fn main(&self) -> LuaState {
        // SAFETY: The context lives as long as `self`.
        unsafe { (*self.context).main }
    }

    pub(super) fn context(&self) -> *mut VmContext {
        self.context
    }

    /// Returns the number of bytes allocated by Lua.
    pub fn used_bytes(&self) -> usize {
        // SAFETY: The context lives as long as `self`.
        unsafe { (*self.context).used }
    }

    /// Returns a wrapping count of the instructions up to the last [`ScriptStep::Interrupt`]. The work of
    /// library functions counts as an equivalent number.
    pub fn instructions(&self) -> u64 {
        // SAFETY: The context lives as long as `self`.
        unsafe { (*self.context).instructions }
    }

    /// Sets the memory limit. 0 means no limit, and any other value also limits the heap to the headroom.
    pub fn set_limit(&mut self, bytes: usize) {
        // SAFETY: The context lives as long as `self`, and the fiber is suspended.
        unsafe { VmContext::set_limit(self.context, bytes) }
    }

    /// Like [`Vm::take_limit_reached`], but keeps the state.
    pub fn has_reached_limit(&self) -> bool {
        // SAFETY: The context lives as long as `self`.
        unsafe { (*self.context).has_reached_limit }
    }

    /// Returns true if the memory limit has refused an allocation since the last call.
    pub fn take_limit_reached(&mut self) -> bool {
        // SAFETY: The context lives as long as `self`, and the fiber is suspended.
        unsafe { std::mem::take(&mut (*self.context).has_reached_limit) }
    }

    /// Returns true if a script has started and not yet ended.
    pub(crate) fn is_running(&self) -> bool {
        *self.phase == Phase::Running
    }

    /// Compiles `code`. `name` is the chunk name used in error messages, such as `@user_script`.
    ///
    /// # Errors
    ///
    /// Fails with Lua's error message if `code` does not compile. Also fails if `code` is bytecode, or
    /// above 512 MiB.
    pub fn compile(&mut self, name: &CStr, code: &[u8]) -> Result<FunctionRef, Vec<u8>> {
        if let Some(error) = sandbox::source_error(code) {
            return Err(error.to_bytes().to_vec());
        }
        let l = self.main();
        self.compiled += 1;
        // SAFETY: The state is live. `luaL_loadbuffer` runs in protected mode, and the memory limit is
        // disabled again before `luaL_ref`, so storing the function cannot raise.
        unsafe {
            if self.compiled.is_multiple_of(COMPILES_PER_GC_STEP) {
                ffi::lua_gc(l, ffi::LUA_GCSTEP, GC_STEP_KIB);
            }
            (*self.context).enforce_limit = true;
            let status = ffi::luaL_loadbuffer(l, code.as_ptr().cast(), code.len(), name.as_ptr());
            (*self.context).enforce_limit = false;
            if status != ffi::LUA_OK {
                let text = bytes_at(l, -1).to_vec();
                ffi::lua_pop(l, 1);
                return Err(text);
            }
            Ok(FunctionRef(ffi::luaL_ref(l, ffi::LUA_REGISTRYINDEX)))
        }
    }

    /// Releases a function so that Lua can collect it.
    pub fn release(&mut self, function: FunctionRef) {
        // SAFETY: The state is live. The reference is taken by value, so it is released only once.
        unsafe { ffi::luaL_unref(self.main(), ffi::LUA_REGISTRYINDEX, function.0) }
    }

    // ---- Running ----

    /// Prepares a call to `function` with these keys and arguments. If `interruptible` is set, the script
    /// yields [`ScriptStep::Interrupt`] periodically.
    ///
    /// # Panics
    ///
    /// Panics if the VM is not idle.
    pub fn prepare_call<'a>(
        &mut self,
        function: &FunctionRef,
        keys: impl ExactSizeIterator<Item = &'a [u8]>,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        interruptible: bool,
    ) {
        let l = self.prepare(interruptible);
        // SAFETY: `prepare` asserted that the state is idle, so the stack holds only its base and has 20 free
        // slots.
        let arguments = unsafe {
            if self.role == VmRole::Scripts {
                set_global_array(l, base_slot::KEYS, keys);
                set_global_array(l, base_slot::ARGV, args);
                ffi::lua_rawgeti_(l, ffi::LUA_REGISTRYINDEX, function.0);
                // Restore the globals, because an earlier run may have changed the environment with
                // `setfenv`.
                ffi::lua_pushvalue(l, ffi::LUA_GLOBALSINDEX);
                ffi::lua_setfenv(l, -2);
                0
            } else {
                ffi::lua_rawgeti_(l, ffi::LUA_REGISTRYINDEX, function.0);
                push_array(l, keys);
                push_array(l, args);
                2
            }
        };
        self.set_ready(arguments, 1, base_slot::ON_ERROR);
    }

    /// Prepares to run a library's code, with the restricted globals of FUNCTION LOAD.
    pub fn prepare_load(&mut self, chunk: &FunctionRef) {
        let l = self.prepare(true);
        // SAFETY: `prepare` asserted that the state is idle, so the stack holds only its base and has 20 free
        // slots.
        unsafe {
            (*self.context).registered = Some(Vec::new());
            sandbox::set_globals(l, base_slot::LOAD_GLOBALS);
            ffi::lua_rawgeti_(l, ffi::LUA_REGISTRYINDEX, chunk.0);
        }
        self.set_ready(0, 0, 0);
    }

    fn prepare(&mut self, interruptible: bool) -> LuaState {
        assert!(*self.phase == Phase::Idle, "one script runs at a time");
        let (l, ctx) = (self.main(), self.context);
        // SAFETY: The state is idle, so no script is using the context. `json` was set during sandbox setup
        // and stays reachable from the globals.
        unsafe {
            (*ctx).resp = 2;
            (*ctx).repl = lib_redis::REPL_ALL;
            (*ctx).killed = None;
            (*ctx).interruptible = interruptible;
            *(*ctx).json = crate::lib_cjson::CjsonSettings::default();
            if (*ctx).debug.active {
                (*ctx).debug = crate::debug::DebugState::default();
            }
        }
        l
    }

    /// Installs the hook and marks the VM as ready. Call this after pushing the arguments: the hook period is
    /// computed here, and large arguments must shorten that period.
    fn set_ready(&mut self, arguments: c_int, results: c_int, handler: c_int) {
        // SAFETY: The state is live and idle, and a hook can be set at any time.
        unsafe {
            if (*self.context).interruptible {
                lib_redis::install_hook(self.main());
            } else {
                ffi::lua_sethook(self.main(), None, 0, 0);
            }
        }
        *self.phase = Phase::Ready { arguments, results, handler };
    }

    /// Runs the prepared script until it first yields.
    pub fn start(&mut self) -> ScriptStep {
        self.resume(ResumeInput::Start)
    }

    /// Makes the script yield an interrupt as soon as it has received the reply to its current command.
    pub fn interrupt_after_reply(&mut self) {
        // SAFETY: The context lives as long as `self`, and the fiber is suspended.
        unsafe { (*self.context).interrupt_requested = true };
    }

    /// Resumes after [`ScriptStep::Call`] with the command's RESP reply.
    pub fn reply(&mut self, reply: &[u8]) -> ScriptStep {
        self.resume(ResumeInput::Reply(reply.as_ptr(), reply.len()))
    }

    /// Resumes after [`ScriptStep::AclCheck`].
    pub fn reply_acl_check(&mut self, may_run: Result<bool, InvalidCall>) -> ScriptStep {
        self.resume(ResumeInput::AclResult(may_run))
    }

    /// Resumes after an interrupt or a line event. Returns [`ScriptStep::Done`] if the script has already
    /// ended.
    pub fn proceed(&mut self) -> ScriptStep {
        if self.is_running() { self.resume(ResumeInput::Proceed) } else { ScriptStep::Done }
    }

    /// Resumes with an error that the script cannot catch. If the script has already ended, the error
    /// replaces its return value.
    pub fn kill(&mut self, reason: &'static str) -> ScriptStep {
        if self.is_running() {
            return self.resume(ResumeInput::Kill(reason));
        }
        self.kill_reason = Some(reason);
        ScriptStep::Done
    }

    #[inline]
    pub(super) fn resume(&mut self, input: ResumeInput) -> ScriptStep {
        // SAFETY: The context lives as long as `self`. The limit is enforced only while the fiber runs, where
        // `lua_pcall` catches the resulting errors.
        unsafe { (*self.context).enforce_limit = true };
        let step = match self.fiber.resume(input) {
            CoroutineResult::Yield(step) => step,
            CoroutineResult::Return(()) => unreachable!("the fiber never ends"),
        };
        // SAFETY: The context lives as long as `self`, and the fiber is suspended again.
        unsafe { (*self.context).enforce_limit = false };
        step
    }

    /// Returns the arguments of the pending [`ScriptStep::Call`] or [`ScriptStep::AclCheck`].
    pub fn args(&self) -> impl ExactSizeIterator<Item = CallArg<'_>> {
        // SAFETY: The calling coroutine is alive while its call is pending. The arguments were validated as
        // strings and numbers, and they stay on its stack until the script is resumed.
        let values = unsafe { layout::values((*self.context).calling) };
        values.iter().map(|value| {
            if !value.is_string() {
                return CallArg::Number(value.number());
            }
            // SAFETY: The value is a string, and the stack keeps it alive as explained above.
            CallArg::Bytes(unsafe { value.bytes() })
        })
    }

    /// Returns the RESP version that the script expects for command replies.
    pub fn resp(&self) -> u8 {
        // SAFETY: The context lives as long as `self`.
        unsafe { (*self.context).resp }
    }

    /// Returns true if the current `redis.set_repl` flags propagate writes to the AOF.
    pub fn propagates_to_aof(&self) -> bool {
        self.repl_flags() & lib_redis::REPL_AOF != 0
    }

    /// Returns true if the current `redis.set_repl` flags propagate writes to the replicas.
    pub fn propagates_to_replicas(&self) -> bool {
        self.repl_flags() & lib_redis::REPL_REPLICA != 0
    }

    fn repl_flags(&self) -> u8 {
        // SAFETY: The context lives as long as `self`.
        unsafe { (*self.context).repl }
    }

    // ---- Finishing ----

    /// Returns the outcome of the script.
    ///
    /// # Panics
    ///
    /// Panics if the script has not ended.
    pub fn outcome(&self) -> ScriptOutcome {
        let Phase::Done { status } = *self.phase else { unreachable!("the script has ended") };
        if let Some(reason) = self.kill_reason {
            let text = [b"ERR ", reason.as_bytes()].concat();
            return ScriptOutcome::Raised(ScriptError { text, ..ScriptError::default() });
        }
        let l = self.main();
        // SAFETY: The finished run left its result or error above the stack base. The memory limit is
        // disabled, so nothing can raise.
        unsafe {
            let is_table = ffi::lua_gettop(l) > base_slot::TOP && ffi::lua_type(l, -1) == ffi::LUA_TTABLE;
            match (status, is_table) {
                (ffi::LUA_OK, true) if convert::is_error(l) => ScriptOutcome::Error(convert::to_error(l)),
                (ffi::LUA_OK, _) => ScriptOutcome::Value,
                (_, true) => ScriptOutcome::Raised(convert::to_error(l)),
                (_, false) if ffi::lua_type(l, -1) == ffi::LUA_TSTRING => {
                    ScriptOutcome::Fatal(convert::error_text(l))
                }
                (_, false) => ScriptOutcome::Fatal(b"execution failure".to_vec()),
            }
        }
    }

    /// Writes the next chunk of the return value. The VM's memory limit also limits the size of the whole
    /// reply.
    pub fn write_result(&mut self, out: &mut dyn ReplyWriter) -> WriteProgress {
        assert!(matches!(*self.phase, Phase::Done { status: ffi::LUA_OK }), "the script returned a value");
        // SAFETY: The finished run left its result above the stack base, and `cursor` describes that value.
        // The memory limit is disabled, so nothing can raise.
        unsafe {
            let max = if (*self.context).limit == 0 { usize::MAX } else { (*self.context).limit };
            convert::write(self.main(), (*self.context).resp, out, &mut self.cursor, max)
        }
    }

    /// Frees the objects that scripts have left behind. No script may be running.
    pub fn collect_garbage(&mut self) {
        assert!(*self.phase != Phase::Running, "the script has ended");
        // SAFETY: The state is live, and the assertion above shows that no script is running on it.
        unsafe { ffi::lua_gc(self.main(), ffi::LUA_GCCOLLECT, 0) };
    }

    /// Discards the result of the last run and returns the VM to idle.
    pub fn reset(&mut self) {
        assert!(*self.phase != Phase::Running, "the script has ended");
        // SAFETY: The state is live, and the assertion above shows that no script is running on it.
        unsafe {
            let l = self.main();
            ffi::lua_settop(l, base_slot::TOP);
            self.cursor = ReplyCursor::default();
            self.kill_reason = None;
            state::trim_buffer(self.context);
            // Large objects have raised `weight`, which makes interrupts more frequent. Lower it again, as
            // far as the remaining objects allow. No object outlives an EVAL script, but function libraries
            // can retain large objects.
            let kept_max =
                if self.role == VmRole::Scripts { 0 } else { (*self.context).used / STRING_WEIGHT_BYTES };
            (*self.context).weight = (*self.context).weight.min(kept_max);
            // Collect now, so that one script's garbage does not push the next one over the limit.
            let (used, limit) = ((*self.context).used, (*self.context).limit);
            let is_tight =
                used > headroom::margin().tolerated_buffers() && used > headroom::for_large_request() / 4;
            if limit > 0 && (used > limit / 2 || is_tight) {
                if self.role == VmRole::Scripts {
                    ffi::lua_pushvalue(l, base_slot::KEYS);
                    ffi::lua_pushnil(l);
                    ffi::lua_rawset(l, base_slot::GLOBALS);
                    ffi::lua_pushvalue(l, base_slot::ARGV);
                    ffi::lua_pushnil(l);
                    ffi::lua_rawset(l, base_slot::GLOBALS);
                }
                ffi::lua_gc(l, ffi::LUA_GCCOLLECT, 0);
            }
        }
        *self.phase = Phase::Idle;
    }

    /// Finishes loading a library and returns the functions that it registered, in order.
    pub fn finish_load(&mut self) -> Vec<Registration> {
        self.reset();
        // SAFETY: The state is live, and it is idle after `reset`.
        unsafe {
            sandbox::set_globals(self.main(), base_slot::GLOBALS);
            (*self.context).registered.take().unwrap_or_default()
        }
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        // SAFETY: The fiber is suspended, either in its loop or inside a script of this state. Its frames
        // have no destructors that need to run, and it is never resumed. Once the fiber is reset, only
        // `lua_close` uses the Lua state. After `lua_close`, nothing uses the context.
        unsafe {
            if self.fiber.started() {
                self.fiber.force_reset();
            }
            (*self.context).enforce_limit = false;
            ffi::lua_close(self.main());
            drop(Box::from_raw(self.context));
        }
    }
}

/// Creates the fiber that runs all scripts of a VM, one after another.
fn new_fiber(ctx: *mut VmContext, phase: *mut Phase) -> Coroutine<ResumeInput, ScriptStep, (), DefaultStack> {
    let stack = DefaultStack::new(STACK_BYTES).expect("failed to allocate the Lua fiber stack");
    Coroutine::with_stack(stack, move |yielder: &Yielder<ResumeInput, ScriptStep>, _first: ResumeInput| {
        // SAFETY: The context and the phase outlive the fiber, and the fiber never runs concurrently with its
        // owner.
        unsafe {
            (*ctx).yielder = yielder;
            loop {
                let Phase::Ready { arguments, results, handler } = *phase else {
                    unreachable!("a script was prepared")
                };
                *phase = Phase::Running;
                let status = ffi::lua_pcall((*ctx).main, arguments, results, handler);
                *phase = Phase::Done { status };
                yielder.suspend(ScriptStep::Done);
            }
        }
    })
}

/// Yields `step` to the VM's caller and returns the value with which the script is resumed.
pub(super) unsafe fn suspend(ctx: *mut VmContext, step: ScriptStep) -> ResumeInput {
    (*(*ctx).yielder).suspend(step)
}

/// Stores an array of `items` in a global variable. `name` is the stack index of the variable's name. The
/// previous run's table is reused if it still has the right shape. That is safe because a script cannot keep
/// a reference to the table after the script ends.
unsafe fn set_global_array<'a>(l: LuaState, name: c_int, items: impl ExactSizeIterator<Item = &'a [u8]>) {
    ffi::lua_pushvalue(l, name);
    ffi::lua_rawget_(l, base_slot::GLOBALS);
    if layout::is_array_on_top(l, items.len()) {
        fill_array(l, items);
        return ffi::lua_pop(l, 1);
    }
    ffi::lua_pop(l, 1);
    ffi::lua_pushvalue(l, name);
    push_array(l, items);
    ffi::lua_rawset(l, base_slot::GLOBALS);
}

unsafe fn push_array<'a>(l: LuaState, items: impl ExactSizeIterator<Item = &'a [u8]>) {
    ffi::lua_createtable(l, items.len() as c_int, 0);
    fill_array(l, items);
}

/// Stores `items` in the table on top of the stack, starting at index 1.
unsafe fn fill_array<'a>(l: LuaState, items: impl Iterator<Item = &'a [u8]>) {
    for (i, item) in items.enumerate() {
        push(l, item);
        ffi::lua_rawseti_(l, -2, i as c_int + 1);
    }
}
