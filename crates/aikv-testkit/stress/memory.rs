//! Measures the peak RSS of a server, including that of the child that writes a snapshot. Mapped files do
//! not count, because the kernel can drop their pages. Its own peak includes them, so this takes samples.

use crate::servers::Server;
use serde::{Deserialize, Serialize};
use std::fs;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Serialize, Deserialize)]
pub struct Memory {
    pub start_mb: u64,
    pub peak_mb: u64,
}

pub struct MemoryGauge {
    start_mb: u64,
    /// Returns the highest RSS of the server or a child, once `stop` is dropped.
    sampler: JoinHandle<u64>,
    stop: Sender<()>,
}

impl MemoryGauge {
    pub fn start(server: &Server) -> MemoryGauge {
        let (pid, (stop, stopped)) = (server.pid(), channel());
        let sampler = std::thread::spawn(move || {
            let mut peak_mb = 0;
            while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let children =
                    fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
                peak_mb = children
                    .split_whitespace()
                    .flat_map(str::parse)
                    .chain([pid])
                    .map(rss_mb)
                    .fold(peak_mb, u64::max);
            }
            peak_mb
        });
        MemoryGauge { start_mb: rss_mb(pid), sampler, stop }
    }

    /// A child's RSS includes the pages that it shares with its parent, so only the larger peak counts.
    pub fn finish(self, server: &Server) -> Memory {
        drop(self.stop);
        let sampled_mb = self.sampler.join().expect("the sampler does not panic");
        Memory { start_mb: self.start_mb, peak_mb: rss_mb(server.pid()).max(sampled_mb) }
    }
}

/// Returns 0 if the process has exited.
fn rss_mb(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    kilobytes.and_then(|text| text.trim().parse::<u64>().ok()).unwrap_or(0) >> 10
}
