//! Operating system interfaces: memory, clocks, processes, signals, files and logging. `unsafe` code is
//! confined to this layer, the collections and the Lua bindings.
#![allow(unsafe_code)]

pub mod alloc; // jemalloc and memory accounting
pub mod background; // threads for lazy free, fsync and close
pub mod bar; // terminal progress bar
pub mod cache; // CPU prefetch hints
pub mod clock; // the only source of time
pub mod crash; // crash reports and the software watchdog
pub mod defrag; // active defragmentation of jemalloc slabs
pub mod file; // durable file operations and fault injection
pub mod fork; // fork children
pub mod interfaces; // local IP addresses
pub mod locale; // locale-aware collation
pub mod log; // the server log
pub mod longdouble; // C's long double
pub mod lua; // the Lua VM
pub mod mapped; // memory-mapped file ranges
pub mod pace; // throttling of background work
pub mod panic; // panic reports
pub mod process; // process stats, limits and title
pub mod ring; // batched socket I/O through io_uring
pub mod signals; // shutdown and log-reopen signals
pub mod wire; // blocking socket I/O outside the event loop
