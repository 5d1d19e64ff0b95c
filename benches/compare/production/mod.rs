//! Benchmarks of what users notice in production, as opposed to the cost of deeply pipelined commands.

pub(crate) mod bgsave;
pub(crate) mod cluster;
pub(crate) mod io_threads;
pub(crate) mod latency;
pub(crate) mod value_sizes;
