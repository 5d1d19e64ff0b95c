//! Tests that start real server processes and connect to them over sockets.
//!
//! Select the tests of one module with a filter, for example `cargo test --test integration tls::`.
#![allow(clippy::disallowed_methods)] // Tests may use `Path::exists`.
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
#[path = "../fuzz/persistence/mod.rs"]
mod fuzz_persistence;
#[path = "../fuzz/scripts.rs"]
mod fuzz_scripts;
mod guide_examples;
mod inflation;
mod io_threads;
mod keeping_up;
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
mod shown_output;
mod sketch_limits;
mod snapshot;
mod stored;
mod strangers;
mod terminal;
mod tls;

use aikv_testkit::{Readiness, ServerProcess};

/// The path of the binary under test. `make sanitize-threads` and `make bench-stalls` select another build.
const AIKV: &str = match option_env!("AIKV_PROGRAM") {
    Some(program) => program,
    None => env!("CARGO_BIN_EXE_aikv"),
};

/// Starts AiKv with [`start_program`].
fn start(options: &str) -> ServerProcess {
    start_program(AIKV, options)
}

/// Starts a server in a temporary directory, and waits until it serves. The server allows DEBUG, saves only
/// on request, and starts a full resync at once. `options` are further arguments, separated by spaces.
fn start_program(program: &str, options: &str) -> ServerProcess {
    let options =
        format!("--bind 127.0.0.1 --enable-debug-command yes --repl-diskless-sync-delay 0 {options}");
    let args: Vec<&str> = ["--save", ""].into_iter().chain(options.split_whitespace()).collect();
    ServerProcess::start_in_temp_dir(program, &args, Readiness::Serving)
}
