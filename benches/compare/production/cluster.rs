//! Writes to a shard of three nodes that share one core: the latency for one client, and the throughput for
//! 50.

use crate::aof::drive_sets;
use crate::client::{LoadGenerator, connect, encode};
use crate::load::{TURN, measure_alternating};
use crate::probes::{all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::table::REQUESTS_PER_SECOND;
use crate::{BenchResult, Goal, median, start};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, wait_until};
use std::time::Instant;

const ROUNDS: usize = 3;
const LARGE_WRITES: usize = 100_000;

/// A primary, two replicas and a client of the primary.
struct Shard {
    kind: ServerKind,
    /// The primary comes first.
    nodes: [BenchServer; 3],
    client: Client,
    writes: u64,
}

/// The requests that make up one write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Set,
    SetAndWait,
}

impl Shard {
    fn start(kind: ServerKind) -> Shard {
        let cluster_ports = [(); 3].map(|()| free_port().to_string());
        let options = ["--cluster-enabled", "yes", "--repl-diskless-sync-delay", "0", "--cluster-port"];
        let nodes = cluster_ports.each_ref().map(|port| start(kind, &[&options[..], &[port]].concat()));
        let mut client = connect(nodes[0].port);
        assert_eq!(client.inline("CLUSTER ADDSLOTSRANGE 0 16383"), "+OK");
        let replicate = format!("CLUSTER REPLICATE {}", client.inline("CLUSTER MYID"));
        for node in &nodes[1..] {
            let mut replica = connect(node.port);
            let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", nodes[0].port, cluster_ports[0]);
            assert_eq!(replica.inline(&meet), "+OK");
            wait_until("a node to become a replica", || replica.inline(&replicate) == "+OK");
        }
        wait_until("both replicas to come online", || {
            client.inline("INFO replication").matches("state=online").count() == 2
                && client.inline("CLUSTER INFO").contains("cluster_state:ok")
        });
        Shard { kind, nodes, client, writes: 0 }
    }

    /// Writes for one turn and returns the median latency in milliseconds.
    fn latency_ms(&mut self, write: Write) -> f64 {
        let (started, mut latencies) = (Instant::now(), Vec::new());
        while started.elapsed() < TURN {
            self.writes += 1;
            let (key, sent) = (format!("key:{:012}", self.writes % 100_000), Instant::now());
            assert_eq!(self.client.call(&[b"SET", key.as_bytes(), &[b'v'; 64]]).text(), "OK");
            if write == Write::SetAndWait {
                assert!(matches!(self.client.line("WAIT 1 0"), Reply::Int(1 | 2)), "WAIT has failed");
            }
            latencies.push(sent.elapsed().as_secs_f64() * 1000.0);
        }
        median(latencies)
    }

    /// Returns the latency of a write that a second node has received. AiKv needs no WAIT for that.
    fn replicated_latency_ms(&mut self) -> f64 {
        self.latency_ms(if self.kind.name().starts_with("AiKv") { Write::Set } else { Write::SetAndWait })
    }

    /// Sends SETs for one turn and returns the CPU time of all nodes per SET in microseconds.
    fn cpu_us(&mut self) -> f64 {
        let (cpu_before, writes_before) = (self.cpu_ns(), self.writes);
        self.latency_ms(Write::Set);
        (self.cpu_ns() - cpu_before) as f64 / 1000.0 / (self.writes - writes_before) as f64
    }

    /// Like [`Shard::cpu_us`], for 50 clients and values of 4 KiB. The writes fill enough of the Raft log that
    /// the result includes its snapshots.
    fn large_cpu_us(&mut self) -> f64 {
        let mut clients = LoadGenerator::connect(self.nodes[0].port, 50);
        let (cpu_before, mut writes) = (self.cpu_ns(), 0);
        while writes < LARGE_WRITES {
            clients.round(1, b"+OK\r\n".len(), &mut |out| {
                writes += 1;
                encode(out, &[b"SET", format!("large:{}", writes % 20_000).as_bytes(), &[b'v'; 4096]]);
            });
        }
        (self.cpu_ns() - cpu_before) as f64 / 1000.0 / writes as f64
    }

    fn cpu_ns(&self) -> u64 {
        self.nodes.iter().map(BenchServer::cpu_ns).sum()
    }
}

/// Measures all rows on one shard per server.
pub fn writes(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let mut shards: Vec<Shard> = all_servers(baselines).map(Shard::start).collect();
    let mut measure = |name, unit, goal, drive: fn(&mut Shard) -> f64| BenchResult {
        unit,
        goal,
        ..measure_alternating(name, ROUNDS, &mut shards, drive)
    };
    let mut results = vec![
        measure("replicated SET, 1 client", "ms", Goal::RatioAtMost(1.5), Shard::replicated_latency_ms),
        measure("SET + WAIT 1, 1 client", "ms", Goal::None, |shard| shard.latency_ms(Write::SetAndWait)),
        measure("SET, 1 client, all three nodes", "µs CPU", Goal::None, Shard::cpu_us),
    ];
    let rates = medians(&mut shards, |shard| drive_sets(shard.nodes[0].port, 1));
    results.push(bench_result("SET, 50 clients", rates, REQUESTS_PER_SECOND, Goal::RatioAtLeast(0.9)));
    let cpu = medians(&mut shards, Shard::large_cpu_us);
    results.push(bench_result("SET of 4 KiB, 50 clients, all three nodes", cpu, "µs CPU", Goal::None));
    results
}

/// Returns the median for each shard, for a measurement that takes longer than a turn.
fn medians(shards: &mut [Shard], measure: fn(&mut Shard) -> f64) -> Vec<f64> {
    let mut samples = vec![Vec::new(); shards.len()];
    for _ in 0..ROUNDS {
        for (shard, samples) in shards.iter_mut().zip(&mut samples) {
            samples.push(measure(shard));
        }
    }
    samples.into_iter().map(median).collect()
}
