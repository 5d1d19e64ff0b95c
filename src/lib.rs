//! AiKv, a Redis-compatible key-value server.
//!
//! `docs/architecture.md` describes the layers, the threads and the request path. For each subsystem X, the
//! module `X` owns its state and never refers to the `Server` type. The module `server::X` connects the
//! subsystem to the others.
#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

mod cli;
mod cluster;
mod environment;
mod lifecycle;
mod memory;
mod net;
mod rejection;
mod relay;
mod scripting;
mod server;
mod startup;
mod tools;

#[doc(hidden)]
pub mod testing;

pub use cli::main;
