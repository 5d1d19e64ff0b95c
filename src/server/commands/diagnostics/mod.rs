//! Commands that report on the server: INFO, MEMORY, LATENCY, SLOWLOG, HOTKEYS and MONITOR.

pub mod hotkeys;
pub mod info;
pub mod latency;
pub mod memory;
pub mod monitor;
pub mod slowlog;
