//! Tests that need no server process and no sockets. `make check` runs them.
//!
//! The hash seed is shared by the whole process and fixed by the first hash. The transcripts depend on it, so
//! every test must create its servers with [`new_server`].
#![allow(clippy::unwrap_used)] // Test helpers fail by panicking.

mod acl;
mod acl_paths;
mod conformance;
mod docs;
mod search;
mod source_checks;
mod transcripts;

use aikv::testing::server::Server;
use aikv_config::Config;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;

/// The seed of the hash functions and of each server's random generator.
const SEED: u64 = 7;

/// Creates a deterministic server without threads, whose fake clock starts at the Unix time `start_ms`.
fn new_server(config: Config, start_ms: i64) -> Result<Server, String> {
    // KEYS and SCAN return keys in hash order, which must be the same in every run.
    aikv_collections::hash::seed_hashes(SEED);
    Server::new(config, Clock::fake(start_ms), SEED, Background::inline())
}
