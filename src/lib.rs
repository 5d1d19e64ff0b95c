//! AiKv, a Redis-compatible key-value server.
//!
//! `docs/architecture.md` describes the layers, the threads and the request path. For each subsystem X, the
//! module `X` owns its state and never refers to the `Server` type. The module `server::X` connects the
//! subsystem to the others.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods))] // Tests may use `Path::exists`.
#![warn(unreachable_pub)]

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

#[doc(hidden)]
pub mod testing;

// The interface for `aikv-tools`.
pub use cluster::data_files::{AuxField, read_aux_fields};
pub use cluster::private_record::read_time_mark;
pub use environment::NetOp;
pub use environment::migrate_conn::MigrateTransport;
pub use memory::breakdown::{PrefixGrowth, PrefixTotals};
pub use net::{dial, dial_with_name};
pub use server::exec::cold::check_tier_dir;
pub use server::{Server, command_table};
pub use startup::{StartupError, data_dir, serve, write_ignoring_errors};
