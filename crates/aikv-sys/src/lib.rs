//! The lowest layer of AiKv: safe interfaces to the operating system, jemalloc and the C library, and the
//! small helpers in [`util`].
//!
//! The crate covers memory, clocks, files, sockets, background threads, fork, signals, crash reports and
//! logging.
//! Linking this crate installs the global allocator in [`alloc`].
//!
//! Other crates read the time through [`clock::Clock`], which tests can fake, and hand slow work to
//! [`background::Background`]. The functions in [`mod@file`] honor injected disk faults. Every `unsafe` block
//! states why it is sound. This crate depends on no other AiKv crate, and knows no keyspace or client.

pub mod alloc;
pub mod background;
pub mod blocking_socket;
pub mod budget;
pub mod clock;
pub mod crash;
pub mod defrag;
pub mod file;
pub mod fork;
pub mod interfaces;
pub mod journal;
pub mod locale;
pub mod logging;
pub mod longdouble;
pub mod mmap;
mod platform;
pub mod prefetch;
pub mod process;
pub mod signals;
pub mod simd;
pub mod throttle;
pub mod uring;
pub mod util;
pub mod version;

pub use logging::macros as log;
