//! Tests that start real server processes and connect to them over sockets.
//!
//! Select the tests of one module with a filter, for example `cargo test --test integration tls::`.
#![allow(clippy::disallowed_types)] // These tests run in real time.
#![allow(clippy::unwrap_used)] // Test helpers fail by panicking.

mod aof_compat;
mod backup;
mod batched_io;
mod budget;
mod cluster;
mod cold_values;
mod config;
mod crash;
mod crash_report;
mod data_files;
mod debugger;
mod defrag;
mod differential;
mod fuzz_persistence;
mod fuzz_scripts;
mod inflation;
mod io_threads;
mod large_reads;
mod limits;
mod metrics;
mod metrics_privacy;
mod migrate;
mod rdb;
mod rdb_compat;
mod replication;
mod search_files;
mod search_limits;
mod search_model;
mod server;
mod sketch_limits;
mod snapshot;
mod tls;

/// The path of the binary under test.
const AIKV: &str = env!("CARGO_BIN_EXE_aikv");
