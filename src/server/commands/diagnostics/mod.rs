//! Commands that report on the server: INFO, MEMORY, LATENCY, SLOWLOG, HOTKEYS and MONITOR.

pub(crate) mod hotkeys;
pub(crate) mod info;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod monitor;
pub(crate) mod slowlog;
