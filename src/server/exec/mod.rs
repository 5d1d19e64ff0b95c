//! The request path: parsing, admission checks, `call`, execution units, blocking and held replies.
//!
//! Entry points:
//! - From the event loop: `process_input` and `prefetch_for`, and `flush_propagated` before it sends replies.
//! - Running a command: `call` or `call_non_blocking`. The caller surrounds them with `enter_unit` and
//!   `leave_unit`, or with `begin_command` and `finish_command`. Transactions use `exec_queue`, and scripts
//!   use `admit_in_script`.
//! - Blocking: `wait_for_acks`, `unblock`, `unblock_with_reply`, `serve_ready_keys` and
//!   `handle_blocked_timeouts`.
//! - Commands that run in time slices: `resume_next_task`.
//! - Large reads: `advance_large_reads`.
//!
//! The modules that run no command work on *server views*, which are structs that borrow only the fields of
//! `Server` that they need: `acks`, `auth`, `call_stats`, `cold`, `held_replies`, `limits` and `waiting`.

pub(super) mod acks;
pub(crate) mod auth;
pub(crate) mod blocking;
pub(crate) mod call;
pub(super) mod call_stats;
pub(crate) mod checks;
pub(crate) mod cold;
mod flush;
pub(crate) mod held_replies;
pub(crate) mod large_reads;
pub(crate) mod limits;
pub(crate) mod prefetch;
pub(crate) mod reject;
pub(crate) mod request;
pub(crate) mod state;
pub(crate) mod tasks;
pub(crate) mod unit;
pub(super) mod waiting;
