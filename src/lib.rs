//! AiKv, a Redis-compatible key-value server.
//!
//! `docs/architecture.md` describes the layers, the threads and the request path. The module `X` owns the
//! state of subsystem X and never names `Server`. The module `server::X` connects it to the other subsystems.
#![forbid(unsafe_code)]

pub mod acl;
pub mod aof;
pub mod client;
pub mod client_id;
pub mod command;
pub mod config;
pub mod keyspace;
pub mod memory;
pub mod metrics;
pub mod net;
pub mod persistence;
pub mod progress_bar;
pub mod propagation;
pub mod pubsub;
pub mod rdb;
pub mod replication;
pub mod resp;
pub mod scripting;
pub mod server;
pub mod startup;
pub mod stats;
pub mod tls;
pub mod tracking;
pub mod value;
