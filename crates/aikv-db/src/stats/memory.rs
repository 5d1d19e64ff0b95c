//! Process memory statistics for INFO and MEMORY STATS. They are sampled, because reading them is slow.

use aikv_sys::{alloc, process};

/// The last sample of the process's memory usage, in bytes.
#[derive(Clone, Debug, Default)]
pub struct MemoryStats {
    /// Peak used memory.
    pub peak: usize,
    /// Used memory after initialization, before any data was loaded.
    pub startup: usize,
    /// Resident set size.
    pub rss: u64,
    /// The totals that the allocator reports.
    pub allocator: alloc::AllocStats,
}

impl MemoryStats {
    /// Takes a new sample.
    pub fn sample(&mut self) {
        self.peak = self.peak.max(alloc::used_memory());
        self.rss = process::rss_bytes();
        self.allocator = alloc::stats();
    }
}
