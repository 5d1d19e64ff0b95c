//! Commands that run and manage Lua code: EVAL, SCRIPT, FCALL and FUNCTION.

pub(crate) mod eval;
pub(crate) mod function;
