//! Helpers for tests and benchmarks. [`ServerProcess`] starts a server, [`Client`] sends requests to it, and
//! [`resp`] parses the replies. This crate is only a development dependency. It must not use the server's
//! protocol code, or a defect in that code could hide itself.
//!
//! The tests of one binary run in parallel. Each must use its own temporary directory and ports from
//! [`port::free_port`], and must not change the environment or the current directory of the test process.
//!
//! A test never returns early because something is not installed. Mark it as in
//! `#[ignore = "needs redis-8, openssl"]`, and `scripts/run-tests` runs it wherever those needs are met.
#![allow(clippy::disallowed_types)] // Server processes run in real time.
#![forbid(unsafe_code)]

pub mod browser;
mod client;
pub mod fault_proxy;
pub mod plot;
pub mod port;
mod process;
pub mod resp;

pub use client::{Client, retry_interrupted};
pub use process::{LOG_FILE, Readiness, ServerProcess, read_log, repeatable_setup};
pub use resp::{Reply, encode_request};

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Upper bound for any wait in a test, generous enough for a loaded machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `condition` until it is true, and panics after [`TEST_TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TEST_TIMEOUT, "timed out after {TEST_TIMEOUT:?}: {what}");
        // Back off, because many conditions make servers work, and so delay what they wait for.
        std::thread::sleep(Duration::from_millis((started.elapsed().as_millis() as u64 / 8).clamp(10, 50)));
    }
}

/// Returns a guard that only one test can hold at a time. Tests that depend on timing take the guard. So do
/// tests that start a browser or open thousands of sockets. A waiting test occupies a thread of the suite, so
/// a long test must do without it. Take the guard before starting any server, so that it is released after
/// the test's servers have stopped.
pub fn serial_guard() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    // A failed test must not fail the others.
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a client port from `candidates` whose Redis bus port, 10000 higher, is free too. Each test must
/// use its own range, and the bus ports must be below the kernel's ephemeral ports (32768 and up).
pub fn free_port_with_bus_port(mut candidates: std::ops::Range<u16>) -> u16 {
    candidates.find(|port| port::is_free(*port) && port::is_free(port + 10_000)).expect("a free port")
}

/// Sends a signal (`libc::SIGTERM`, ...) to a process.
pub fn signal(pid: u32, signal: i32) {
    aikv_sys::fork::kill(pid as i32, signal).expect("send signal");
}

/// Returns the absolute path of a reference server or module, such as `redis-8` or `rejson.so`. References
/// are in the directory `$AIKV_REFERENCES`, by default `target/references`, relative to the repository.
pub fn reference_path(name: &str) -> PathBuf {
    let dir = std::env::var("AIKV_REFERENCES").unwrap_or_else(|_| "target/references".to_owned());
    // Do not resolve links: Debian's server is a link to `redis-check-rdb`, and its name selects the mode.
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(dir).join(name)
}

/// Like [`reference_path`], as a command-line argument.
///
/// # Panics
/// Panics if the reference is not installed.
#[track_caller]
pub fn reference(name: &str) -> String {
    let path = reference_path(name);
    assert!(path.metadata().is_ok(), "{} is missing; run scripts/install-references", path.display());
    path.display().to_string()
}

/// Sends an HTTP GET request to a local port and returns the complete response.
pub fn http_get(port: u16, path: &str) -> String {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").expect("send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read the response");
    response
}
