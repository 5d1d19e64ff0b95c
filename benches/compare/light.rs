//! The CPU time of a server that is idle or nearly so, as most are. Such a request finds its code outside the
//! CPU caches, and costs many times more than one in a pipeline.

use crate::client::{connect, send_all};
use crate::probes::{all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, median, start};
use aikv_testkit::encode_request;
use std::thread::sleep;
use std::time::Duration;

const ROUNDS: usize = 5;
const REQUESTS: usize = 500;
const IDLE_SECONDS: usize = 2;

struct Load {
    name: &'static str,
    /// Takes the port, and returns the number of requests or seconds.
    run: fn(u16) -> usize,
}

const LOADS: [Load; 4] = [
    Load { name: "an idle second", run: idle },
    Load { name: "SET, 500 per second", run: |port| paced(port, &["SET", "k", "v", "EX", "600"]) },
    Load { name: "GET, 500 per second", run: |port| paced(port, &["GET", "k"]) },
    Load { name: "a connection for one GET", run: reconnect },
];

fn idle(_: u16) -> usize {
    sleep(Duration::from_secs(IDLE_SECONDS as u64));
    IDLE_SECONDS
}

fn paced(port: u16, args: &[&str]) -> usize {
    let (mut client, request) = (connect(port), encode_request(args));
    for _ in 0..REQUESTS {
        send_all(&mut client, &request, 1);
        sleep(Duration::from_millis(2));
    }
    REQUESTS
}

fn reconnect(port: u16) -> usize {
    for _ in 0..REQUESTS {
        send_all(&mut connect(port), &encode_request(&["GET", "k"]), 1);
    }
    REQUESTS
}

/// Measures the CPU time of all threads, while the servers take turns.
pub fn cpu(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let servers: Vec<BenchServer> =
        all_servers(baselines).map(|kind| start(kind, &["--appendonly", "yes"])).collect();
    let measure = |load: &Load| {
        let mut samples = vec![Vec::new(); servers.len()];
        for _ in 0..ROUNDS {
            for (server, samples) in servers.iter().zip(&mut samples) {
                let before_ns = server.lifetime_cpu_ns();
                let count = (load.run)(server.port);
                samples.push((server.lifetime_cpu_ns() - before_ns) as f64 / 1000.0 / count as f64);
            }
        }
        let medians = samples.into_iter().map(median).collect();
        bench_result(&format!("light load: {}", load.name), medians, "µs CPU")
    };
    LOADS.iter().map(measure).collect()
}
