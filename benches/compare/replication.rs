//! Replication benchmarks: the CPU cost of the replication stream for a primary and its replica, the duration
//! of a full resync, and the latency that its start causes for clients. Primary and replica are always the
//! same kind of server.

use crate::client::{LoadGenerator, connect, encode, info};
use crate::load::{TURN, measure_alternating};
use crate::probes::{all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, median, start};
use std::time::{Duration, Instant};

/// Number of keys in a full resync. Each value has `VALUE_BYTES` bytes.
const KEYS: u64 = 3_000_000;
const VALUE_BYTES: usize = 100;
/// Number of rounds of writes, and of full resyncs.
const ROUNDS: usize = 3;
/// The write load: connections, pipeline depth and number of keys.
const CONNECTIONS: usize = 10;
const PIPELINE: usize = 16;
const WRITTEN_KEYS: u64 = 100_000;

/// A primary with one replica.
struct Pair {
    primary: BenchServer,
    replica: BenchServer,
    generator: LoadGenerator,
    seed: u64,
}

/// Waits until the replica has caught up with its primary. The arguments are ports.
fn wait_for_replica(primary: u16, replica: u16) {
    let (mut primary, mut replica) = (connect(primary), connect(replica));
    let started = Instant::now();
    loop {
        let is_up = replica.inline("INFO replication").contains("master_link_status:up");
        let offset = info(&mut replica, "replication", "slave_repl_offset");
        if is_up && offset >= info(&mut primary, "replication", "master_repl_offset") {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(300), "timed out waiting for the replica");
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Pair {
    fn start(kind: ServerKind) -> Pair {
        let primary = start(kind, &["--repl-diskless-sync-delay", "0"]);
        let replica = start(kind, &["--replicaof", &format!("127.0.0.1 {}", primary.port)]);
        wait_for_replica(primary.port, replica.port);
        let generator = LoadGenerator::connect(primary.port, CONNECTIONS);
        Pair { primary, replica, generator, seed: 1 }
    }

    /// Runs one turn and returns the CPU time per SET in microseconds, for the primary and the replica.
    fn drive(&mut self) -> (f64, f64) {
        let before = (self.primary.cpu_ns(), self.replica.cpu_ns());
        let (started, mut requests) = (Instant::now(), 0);
        let seed = &mut self.seed;
        while started.elapsed() < TURN {
            requests += self.generator.round(PIPELINE, 5, &mut |out| {
                *seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let key = format!("key:{:012}", (*seed >> 20) % WRITTEN_KEYS);
                encode(out, &[b"SET", key.as_bytes(), b"a value of a few"]);
            });
        }
        wait_for_replica(self.primary.port, self.replica.port);
        let per_request = |ns: u64| ns as f64 / 1000.0 / requests as f64;
        (per_request(self.primary.cpu_ns() - before.0), per_request(self.replica.cpu_ns() - before.1))
    }
}

/// Measures CPU time per SET on a primary with one replica, and on that replica.
pub fn stream(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let mut pairs: Vec<(Pair, Vec<f64>)> =
        all_servers(baselines).map(|kind| (Pair::start(kind), Vec::new())).collect();
    let name = "SET pipeline 16 with a replica, primary";
    let primary = measure_alternating(name, ROUNDS, &mut pairs, |(pair, replicas)| {
        let (primary, replica) = pair.drive();
        replicas.push(replica);
        primary
    });
    let replicas = pairs.into_iter().map(|(_, replicas)| median(replicas)).collect();
    vec![primary, bench_result("SET pipeline 16 with a replica, replica", replicas, "µs CPU")]
}

/// Measures how long a new replica takes to receive three million keys, and the maximum client latency on the
/// primary when the resync starts, excluding the fork.
pub fn full_resync(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let (mut times, mut latencies) = (Vec::new(), Vec::new());
    for kind in all_servers(baselines) {
        let primary = start(kind, &["--repl-diskless-sync-delay", "0"]);
        fill(primary.port);
        let (mut time, mut latency) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (seconds, ms) = resync_once(kind, &primary);
            time.push(seconds);
            latency.push(ms);
        }
        times.push(median(time));
        latencies.push(median(latency));
    }
    vec![
        bench_result("full resync, 3M keys of 100 B", times, "s"),
        bench_result("max SET latency at resync start, excluding fork", latencies, "ms"),
    ]
}

fn fill(port: u16) {
    let (mut generator, mut next, value) =
        (LoadGenerator::connect(port, CONNECTIONS), 0, [b'v'; VALUE_BYTES]);
    while next < KEYS {
        generator.round(100, 5, &mut |out| {
            encode(out, &[b"SET", format!("key:{next:012}").as_bytes(), &value]);
            next += 1;
        });
    }
}

/// Runs a full resync to a new replica. Returns its duration in seconds, and the maximum SET latency in ms
/// during its first half second, excluding the fork.
fn resync_once(kind: ServerKind, primary: &BenchServer) -> (f64, f64) {
    let replica = start(kind, &[]);
    let (mut client, mut writer) = (connect(replica.port), connect(primary.port));
    let started = Instant::now();
    client.line(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    let mut longest = Duration::ZERO;
    while started.elapsed() < Duration::from_millis(500) {
        let sent = Instant::now();
        writer.line("SET key:000000000001 value");
        longest = longest.max(sent.elapsed());
    }
    wait_for_replica(primary.port, replica.port);
    let seconds = started.elapsed().as_secs_f64();
    assert_eq!(client.line("DBSIZE"), writer.line("DBSIZE"), "replica must have all keys");
    let fork_ms = info(&mut writer, "stats", "latest_fork_usec") / 1000.0;
    (seconds, (longest.as_secs_f64() * 1000.0 - fork_ms).max(0.0))
}
