//! Commands that run and manage Lua code: EVAL, SCRIPT, FCALL and FUNCTION.

pub mod eval;
pub mod function;
