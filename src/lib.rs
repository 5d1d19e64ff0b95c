//! AiKv, a Redis-compatible key-value server.
//!
//! `docs/architecture.md` describes the layers, the threads and the request path. The module `X` owns the
//! state of subsystem X and never names `Server`. The module `server::X` connects it to the other subsystems.
#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

mod acl;
mod aof;
mod budget;
mod client;
mod client_id;
mod command;
mod config;
mod import;
mod keyspace;
mod memory;
mod metrics;
mod net;
mod persistence;
mod progress_bar;
mod propagation;
mod pubsub;
mod rdb;
mod replication;
mod resp;
mod scripting;
mod search;
mod server;
mod startup;
mod stats;
mod tls;
mod tracking;
mod value;

#[doc(hidden)]
pub mod testing;

pub use startup::main;
