//! Tests that need no server process and no sockets. `make check` runs them.
//!
//! The hash seed is shared by the whole process and fixed by the first hash. The transcripts depend on it, so
//! every test must create its servers as a `TestServer` with the default seed.
#![allow(clippy::unwrap_used)] // Test helpers fail by panicking.

mod acl;
mod acl_paths;
mod client_pages;
mod cluster_version;
mod cold_values;
mod collections;
mod command_line_docs;
mod conformance;
mod docs;
mod fixture;
mod hangups;
mod large_reads;
mod memory_admission;
mod memory_guard;
mod search;
mod search_cost;
mod search_races;
mod snapshot_memory;
mod snapshot_writes;
mod source_checks;
mod transcripts;
