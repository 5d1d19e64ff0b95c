//! Benchmarks of what users notice in production, as opposed to the cost of deeply pipelined commands.

pub mod bgsave;
pub mod cluster;
pub mod io_threads;
pub mod latency;
pub mod value_sizes;
