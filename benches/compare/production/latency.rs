//! Latency percentiles of GET and SET at a fixed request rate, with the AOF of the shipped configuration.

use crate::client::connect;
use crate::fixed_rate::FixedRate;
use crate::probes::{all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, aof, load, percentile, start};
use std::time::{Duration, Instant};

/// A rate that the client and all servers sustain on one core each. The row names repeat it.
const REQUESTS_PER_SECOND: u32 = 30_000;
/// How long one server is driven in one round. The turn is long enough to contain an fsync.
const TURN: Duration = Duration::from_millis(1100);
/// With few rounds, one pause of a shared machine decides the p99.
const ROUNDS: usize = 8;

/// Measures the median, p99 and p99.9 over all turns.
pub fn percentiles(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let servers: Vec<_> = all_servers(baselines).map(|kind| start(kind, &aof::options("everysec"))).collect();
    for server in &servers {
        (load::named("GET pipeline 1").prepare)(&mut connect(server.port), server.port);
    }
    // Let the servers fsync the keys that were just written.
    std::thread::sleep(2 * TURN);
    ["GET", "SET"].into_iter().flat_map(|command| measure(&servers, command)).collect()
}

fn measure(servers: &[BenchServer], command: &str) -> [BenchResult; 3] {
    let load::Benchmark { make, reply_len, .. } = *load::named(&format!("{command} pipeline 1"));
    let client = FixedRate { requests_per_second: REQUESTS_PER_SECOND, connections: 50, burst: 1, reply_len };
    let mut latencies = vec![Vec::new(); servers.len()];
    for _ in 0..ROUNDS {
        for (server, latencies) in servers.iter().zip(&mut latencies) {
            let started = Instant::now();
            latencies.extend(client.run(server.port, make, || started.elapsed() > TURN));
        }
    }
    [50.0, 99.0, 99.9].map(|percent| {
        let values = latencies.iter().map(|latencies| percentile(latencies.clone(), percent)).collect();
        bench_result(&format!("{command} p{percent} at 30,000 requests/s"), values, "ms")
    })
}
