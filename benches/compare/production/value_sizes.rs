//! Memory per string key when value sizes vary. A single size would favor the server whose allocation happens
//! to fill one of the allocator's size classes.

use crate::client::{connect, encode, info, send_all};
use crate::probes::{PURGE_DELAY, all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, start};
use aikv_sys::util::rng::Rng;
use std::ops::RangeInclusive;

/// The ranges of value sizes in bytes.
const RANGES: [RangeInclusive<u64>; 5] = [1..=32, 33..=128, 129..=512, 513..=4096, 4097..=32_768];
/// A dataset has this many keys, unless its values would then exceed `MAX_BYTES`.
const MAX_KEYS: u64 = 500_000;
const MAX_BYTES: u64 = 200_000_000;
/// Requests per pipeline.
const BATCH: u64 = 100;

/// A server with one dataset.
struct FilledServer {
    server: BenchServer,
    keys: u64,
    /// The result of [`memory_bytes`] before the keys were written.
    empty_bytes: [f64; 2],
}

/// Returns `used_memory` and the resident set size.
fn memory_bytes(server: &BenchServer) -> [f64; 2] {
    [info(&mut connect(server.port), "memory", "used_memory"), server.resident_bytes()]
}

impl FilledServer {
    /// Writes the same sequence of sizes to every kind of server.
    fn start(kind: ServerKind, sizes: &RangeInclusive<u64>) -> FilledServer {
        let server = start(kind, &[]);
        let (empty_bytes, mut client) = (memory_bytes(&server), connect(server.port));
        let (min, max) = (*sizes.start(), *sizes.end());
        let keys = MAX_KEYS.min(MAX_BYTES / min.midpoint(max)).next_multiple_of(BATCH);
        let (mut random, value) = (Rng::from_seed(1), vec![b'v'; max as usize]);
        for first in (0..keys).step_by(BATCH as usize) {
            let mut requests = Vec::new();
            for n in first..first + BATCH {
                let size = (min + random.below(max - min + 1)) as usize;
                encode(&mut requests, &[b"SET", format!("key:{n:012}").as_bytes(), &value[..size]]);
            }
            send_all(&mut client, &requests, BATCH as usize);
        }
        FilledServer { server, keys, empty_bytes }
    }

    fn bytes_per_key(&self, index: usize) -> f64 {
        (memory_bytes(&self.server)[index] - self.empty_bytes[index]) / self.keys as f64
    }
}

/// Measures all ranges. The servers for all ranges run at the same time, so that the benchmark waits only
/// once for the allocators to release unused memory.
pub fn memory(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let fill =
        |sizes| all_servers(baselines).map(|kind| FilledServer::start(kind, sizes)).collect::<Vec<_>>();
    let datasets: Vec<_> = RANGES.iter().map(fill).collect();
    std::thread::sleep(PURGE_DELAY);
    let mut results = Vec::new();
    for (sizes, servers) in RANGES.iter().zip(&datasets) {
        for (index, label) in ["memory", "resident memory"].into_iter().enumerate() {
            let name = format!("{label} per key, values of {} to {} B", sizes.start(), sizes.end());
            let values = servers.iter().map(|server| server.bytes_per_key(index)).collect();
            results.push(bench_result(&name, values, "bytes"));
        }
    }
    results
}
