//! An embedded Lua 5.1 runtime for scripts and functions. A [`Vm`] compiles code and runs it in a sandbox
//! that provides the `redis` table and the cjson, cmsgpack, struct and bit libraries. The VM does not execute
//! Redis commands itself: it yields a [`ScriptStep`], and the caller resumes it with the reply.
//!
//! A script runs on a fiber (a stackful coroutine with its own native stack), so it can be suspended inside
//! any Lua or C frame. This crate knows no keyspace, client or command table.
//!
//! # Safety
//!
//! Lua raises errors with `longjmp`, which skips Rust frames without running destructors. Therefore **a
//! function called by Lua must not hold a value with a destructor while it calls into Lua**. Instead of
//! allocating a buffer, such a function uses the buffers in [`state::VmContext`].
//!
//! Unless documented otherwise, every `unsafe fn` here must be called with a live Lua state, on the fiber of
//! that state's script, and with enough free slots on the Lua stack. Lua guarantees 20 slots to each C
//! function; loops and recursive functions reserve more.
//!
//! Most modules rely on these two rules for the whole body of an `unsafe fn`, and are exempt from
//! `unsafe_op_in_unsafe_fn`. `layout`, `pool` and `string_table` manage Lua's memory, and justify each block.

#[expect(unsafe_op_in_unsafe_fn)]
mod convert;
#[expect(unsafe_op_in_unsafe_fn)]
mod debug;
mod layout;
#[expect(unsafe_op_in_unsafe_fn)]
mod lib_base;
#[expect(unsafe_op_in_unsafe_fn)]
mod lib_bit;
#[expect(unsafe_op_in_unsafe_fn)]
mod lib_cjson;
#[expect(unsafe_op_in_unsafe_fn)]
mod lib_cmsgpack;
#[expect(unsafe_op_in_unsafe_fn)]
mod lib_redis;
#[expect(unsafe_op_in_unsafe_fn)]
mod lib_struct;
mod number;
#[expect(unsafe_op_in_unsafe_fn)]
mod pattern;
mod pool;
#[expect(unsafe_op_in_unsafe_fn)]
mod register;
#[expect(unsafe_op_in_unsafe_fn)]
mod sandbox;
#[expect(unsafe_op_in_unsafe_fn)]
mod state;
mod string_table;
#[cfg(test)]
mod tests;
#[expect(unsafe_op_in_unsafe_fn)]
mod vm;

pub use convert::{ReplyWriter, WriteProgress};
pub use debug::{DEBUG_LOG_BYTES_MAX, DebugLog, DebugLogLevel, StackFrame, StopInfo};
pub use register::Registration;
pub use vm::{CallArg, FunctionRef, InvalidCall, ScriptError, ScriptOutcome, ScriptStep, Vm, VmRole};
