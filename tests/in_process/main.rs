//! Tests that need no server process and no sockets. `make check` runs them.
#![allow(clippy::unwrap_used)] // Test helpers fail by panicking.

#[path = "../common/mod.rs"]
mod common;

mod acl;
mod conformance;
mod docs;
mod tidy;
mod transcripts;
