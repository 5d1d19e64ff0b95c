//! AiKv, a Redis-compatible key-value server.
//!
//! `docs/architecture.md` describes the layers, the threads and the request path. For each subsystem X, the
//! module `X` owns its state and never refers to the `Server` type. The module `server::X` connects the
//! subsystem to the others.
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
