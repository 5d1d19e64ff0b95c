//! The extra memory and the longest reply during BGSAVE of a large dataset, under reads and under writes.
//! `AIKV_SCALE` multiplies the number of keys.

use crate::BenchResult;
use crate::client::{LoadGenerator, connect, encode, info};
use crate::fixed_rate::FixedRate;
use crate::probes::bench_result;
use crate::server::{BenchServer, ServerKind, private_bytes};
use aikv_sys::util::rng::{Rng, random_hex};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Number of keys, which need about 3 GB.
const FULL_SCALE_KEYS: f64 = 22_000_000.0;
/// Keys per round of [`fill`]: 10 connections with a pipeline of 100.
const FILL_ROUND: u64 = 1000;
const VALUE_BYTES: usize = 100;
/// How long the longest reply is measured without a snapshot.
const IDLE_DURATION: Duration = Duration::from_secs(3);
/// Minimum interval between memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const MIB: f64 = (1 << 20) as f64;

/// The client's requests during a snapshot.
#[derive(Clone, Copy)]
enum Workload {
    Reads,
    Writes,
}

/// The cost of one snapshot.
struct SnapshotCost {
    extra_bytes: f64,
    seconds: f64,
    longest_reply_ms: f64,
}

/// The results for one server.
struct Results {
    resident_bytes: f64,
    longest_idle_reply_ms: f64,
    under_reads: SnapshotCost,
    under_writes: SnapshotCost,
}

fn key_count() -> u64 {
    let parse = |text: String| {
        text.parse().ok().filter(|scale| *scale > 0.0).expect("AIKV_SCALE must be a positive number")
    };
    let scale: f64 = std::env::var("AIKV_SCALE").map_or(1.0, parse);
    ((FULL_SCALE_KEYS * scale).ceil() as u64).next_multiple_of(FILL_ROUND)
}

/// Encodes a SET of key `n`. The value is random hexadecimal text that depends on `seed`.
fn set(out: &mut Vec<u8>, n: u64, seed: u64) {
    const VALUES: usize = 1 << 16;
    static TEXT: LazyLock<String> =
        LazyLock::new(|| random_hex(&mut Rng::from_seed(1), VALUES + VALUE_BYTES));
    let value = &TEXT.as_bytes()[seed as usize % VALUES..][..VALUE_BYTES];
    encode(out, &[b"SET", format!("key:{n:012}").as_bytes(), value]);
}

fn fill(port: u16, keys: u64) {
    let (mut generator, mut next) = (LoadGenerator::connect(port, 10), 0);
    while next < keys {
        generator.round(100, "+OK\r\n".len(), &mut |out| {
            set(out, next, next);
            next += 1;
        });
    }
}

impl Workload {
    /// Sends 50 requests for random keys every millisecond, and returns the longest latency in milliseconds.
    fn longest_reply_ms(self, port: u16, keys: u64, is_done: impl Fn() -> bool) -> f64 {
        let make = |out: &mut Vec<u8>, random: u64| match self {
            Workload::Reads => encode(out, &[b"GET", format!("key:{:012}", random % keys).as_bytes()]),
            Workload::Writes => set(out, random % keys, random),
        };
        let client = FixedRate { requests_per_second: 50_000, connections: 1, burst: 50 };
        client.run(port, make, is_done).into_iter().fold(0.0, f64::max)
    }

    /// Takes a snapshot under this workload.
    fn snapshot_cost(self, server: &BenchServer, keys: u64) -> SnapshotCost {
        // Purge first. Otherwise the snapshot could reuse freed pages that are still resident, which would
        // hide its cost.
        assert_eq!(connect(server.port).inline("MEMORY PURGE"), "+OK");
        std::thread::scope(|scope| {
            let snapshot = scope.spawn(|| run_bgsave(server));
            let longest_reply_ms = self.longest_reply_ms(server.port, keys, || snapshot.is_finished());
            SnapshotCost { longest_reply_ms, ..snapshot.join().expect("BGSAVE has succeeded") }
        })
    }
}

/// Runs BGSAVE and samples the memory of the server and its child until the snapshot is complete.
fn run_bgsave(server: &BenchServer) -> SnapshotCost {
    // Let the workload start, so that it observes the fork.
    std::thread::sleep(10 * SAMPLE_INTERVAL);
    let mut client = connect(server.port);
    let (before, started, mut extra_bytes) = (server.resident_bytes(), Instant::now(), 0f64);
    assert!(client.inline("BGSAVE").starts_with('+'), "the server has rejected BGSAVE");
    // A server that forks does so before it replies.
    let children = server.child_pids();
    while info(&mut client, "persistence", "rdb_bgsave_in_progress") == 1.0 {
        let sampled = Instant::now();
        let child_bytes: f64 = children.iter().copied().map(private_bytes).sum();
        extra_bytes = extra_bytes.max(server.resident_bytes() - before + child_bytes);
        // Each sample walks the child's page tables, which is slow. Sleep long enough that sampling takes
        // only a small share of the CPU.
        std::thread::sleep(SAMPLE_INTERVAL.max(10 * sampled.elapsed()));
    }
    assert!(client.inline("INFO persistence").contains("rdb_last_bgsave_status:ok"), "BGSAVE has failed");
    SnapshotCost { extra_bytes, seconds: started.elapsed().as_secs_f64(), longest_reply_ms: f64::NAN }
}

fn measure(kind: ServerKind, options: &[&str], keys: u64) -> Results {
    println!("  {} {} with {keys} keys", kind.name(), options.join(" "));
    let server = BenchServer::start_on_both_cores(kind, options);
    fill(server.port, keys);
    let started = Instant::now();
    let longest_idle_reply_ms =
        Workload::Writes.longest_reply_ms(server.port, keys, || started.elapsed() > IDLE_DURATION);
    Results {
        resident_bytes: server.resident_bytes(),
        longest_idle_reply_ms,
        under_writes: Workload::Writes.snapshot_cost(&server, keys),
        under_reads: Workload::Reads.snapshot_cost(&server, keys),
    }
}

/// Measures both snapshot methods of AiKv against one run of each baseline.
pub fn under_load(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let keys = key_count();
    let methods = ["thread", "fork"]
        .map(|method| (method, measure(ServerKind::Aikv, &["--snapshot-method", method], keys)));
    let others: Vec<Results> = baselines.iter().map(|kind| measure(*kind, &[], keys)).collect();
    let mut results = vec![bench_result("keys", vec![keys as f64; 1 + others.len()], "count")];
    for (method, aikv) in &methods {
        let mut add = |name: &str, unit, value: fn(&Results) -> f64| {
            let values = [aikv].into_iter().chain(&others).map(value).collect();
            results.push(bench_result(&format!("{name}, {method}"), values, unit));
        };
        add("resident memory before BGSAVE", "MiB", |run| run.resident_bytes / MIB);
        add("extra memory under writes", "MiB", |run| run.under_writes.extra_bytes / MIB);
        add("extra memory under writes, share of dataset", "%", |run| {
            100.0 * run.under_writes.extra_bytes / run.resident_bytes
        });
        add("extra memory under reads, share of dataset", "%", |run| {
            100.0 * run.under_reads.extra_bytes / run.resident_bytes
        });
        add("longest SET without BGSAVE", "ms", |run| run.longest_idle_reply_ms);
        add("longest SET during BGSAVE", "ms", |run| run.under_writes.longest_reply_ms);
        add("duration under writes", "s", |run| run.under_writes.seconds);
    }
    results
}
