//! Writes to three nodes that share one core. AiKv runs in HA mode. The other servers run as a primary
//! with two replicas, each with an AOF.

use crate::aof::{Completed, Concurrency, drive_requests};
use crate::client::{connect, encode, send_all};
use crate::fixed_rate::FixedRate;
use crate::probes::{all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::table::REQUESTS_PER_SECOND;
use crate::{BenchResult, median};
use aikv_testkit::port::free_port;
use aikv_testkit::wait_until;
use std::io::Write;
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
/// The duration of a turn with one client, or at a fixed rate.
const TURN: Duration = Duration::from_millis(500);
const OK_LEN: usize = b"+OK\r\n".len();
const VALUE: &[u8] = &[b'v'; 64];

type MakeRequest = fn(&mut Vec<u8>, u64);

fn set(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SET", format!("key:{:012}", n % 100_000).as_bytes(), VALUE]);
}

fn set_and_wait(out: &mut Vec<u8>, n: u64) {
    set(out, n);
    encode(out, &[b"WAIT", b"1", b"0"]);
}

fn set_large(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SET", format!("large:{}", n % 20_000).as_bytes(), &[b'v'; 4096]]);
}

/// Whether `WAIT 1 0` follows each SET.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    Yes,
    No,
}

struct Shard {
    /// The primary comes first.
    nodes: Vec<BenchServer>,
    /// A follower's service port, or the primary's port if the server has no relay.
    relay_port: u16,
    /// The way in which a client waits until a second node has its write.
    replicated: Wait,
}

fn has_two_replicas(node: &BenchServer) -> bool {
    connect(node.port).inline("INFO replication").matches("state=online").count() == 2
}

impl Shard {
    /// `policy` is the value of `appendfsync`.
    fn start(kind: ServerKind, policy: &str) -> Shard {
        let shard = if kind.name().starts_with("AiKv") {
            Shard::start_aikv(kind, policy)
        } else {
            Shard::start_redis(kind, policy)
        };
        wait_until("the first write", || {
            aikv_testkit::ServerProcess::try_connect(shard.relay_port)
                .is_some_and(|mut client| client.try_call(&[b"SET", b"present", VALUE]).is_some())
        });
        shard
    }

    fn start_aikv(kind: ServerKind, policy: &str) -> Shard {
        let mut secret = tempfile::NamedTempFile::new().expect("create a file");
        secret.write_all(b"a secret of sufficient length").expect("write the secret");
        let (ports, service_ports) = ([(); 3].map(|()| free_port()), [(); 3].map(|()| free_port()));
        let seeds = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
        let start = |(port, service_port)| {
            let options = format!(
                "--host 127.0.0.1 --cluster-mode ha --cluster-initial-nodes 3 --cluster-seeds {seeds} \
                 --service-port {service_port} --cluster-port {} --cluster-secret-file {} \
                 --appendfsync {policy}",
                free_port(),
                secret.path().display()
            );
            BenchServer::start_at(port, kind, &options.split(' ').collect::<Vec<_>>())
        };
        let mut nodes: Vec<BenchServer> = ports.into_iter().zip(service_ports).map(start).collect();
        wait_until("a leader with two followers", || nodes.iter().any(has_two_replicas));
        let leader = nodes.iter().position(has_two_replicas).expect("the leader stays");
        nodes.rotate_left(leader);
        Shard { nodes, relay_port: service_ports[(leader + 1) % 3], replicated: Wait::No }
    }

    fn start_redis(kind: ServerKind, policy: &str) -> Shard {
        let options = ["--appendonly", "yes", "--appendfsync", policy, "--repl-diskless-sync-delay", "0"];
        let nodes = Vec::from([(); 3].map(|()| BenchServer::start(kind, &options)));
        let port = nodes[0].port;
        assert_eq!(
            connect(port).call(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"replica 0 0 0"]).text(),
            "OK"
        );
        for node in &nodes[1..] {
            assert_eq!(connect(node.port).inline(&format!("REPLICAOF 127.0.0.1 {port}")), "+OK");
        }
        wait_until("both replicas to come online", || has_two_replicas(&nodes[0]));
        Shard { nodes, relay_port: port, replicated: Wait::Yes }
    }

    /// Writes with one client for a turn, and returns the latencies in milliseconds.
    fn one_client(&self, wait: Wait) -> Vec<f64> {
        let (make, replies) =
            if wait == Wait::Yes { (set_and_wait as MakeRequest, 2) } else { (set as _, 1) };
        let (mut client, started, mut latencies) = (connect(self.nodes[0].port), Instant::now(), Vec::new());
        while started.elapsed() < TURN {
            let mut request = Vec::new();
            make(&mut request, latencies.len() as u64);
            let sent = Instant::now();
            send_all(&mut client, &request, replies);
            latencies.push(sent.elapsed().as_secs_f64() * 1000.0);
        }
        latencies
    }

    /// Returns the number of writes.
    fn paced(&self) -> usize {
        let schedule = FixedRate { requests_per_second: 500, connections: 50, burst: 1 };
        let started = Instant::now();
        schedule.run(self.nodes[0].port, set, || started.elapsed() > TURN).len()
    }

    fn many_clients(&self, concurrency: Concurrency, wait: Wait) -> Completed {
        match wait {
            Wait::Yes => {
                drive_requests(self.nodes[0].port, concurrency, set_and_wait, OK_LEN + b":1\r\n".len())
            }
            Wait::No => drive_requests(self.nodes[0].port, concurrency, set, OK_LEN),
        }
    }

    fn relayed_reads(&self) -> usize {
        let get = |out: &mut Vec<u8>, _| encode(out, &[b"GET", b"present"]);
        drive_requests(self.relay_port, Concurrency::FIFTY_CLIENTS, get, b"$64\r\n\r\n".len() + VALUE.len())
            .count
    }

    /// Returns the CPU time of all nodes in microseconds, divided by the number that `load` returns.
    fn cpu_us(&self, load: fn(&Shard) -> usize) -> f64 {
        let cpu_ns = || self.nodes.iter().map(BenchServer::total_cpu_ns).sum::<u64>();
        let before = cpu_ns();
        let count = load(self);
        self.settle();
        (cpu_ns() - before) as f64 / 1000.0 / count as f64
    }

    /// Waits for the work that a load has left behind.
    fn settle(&self) {
        let mut request = Vec::new();
        set(&mut request, 0);
        encode(&mut request, &[b"WAIT", b"2", b"0"]);
        send_all(&mut connect(self.nodes[0].port), &request, 2);
        wait_until("the rewrites to end", || self.nodes.iter().all(|node| node.child_pids().is_empty()));
    }
}

/// One shard per server.
struct Shards(Vec<Shard>);

impl Shards {
    fn start(baselines: &[ServerKind], policy: &str) -> Shards {
        Shards(all_servers(baselines).map(|kind| Shard::start(kind, policy)).collect())
    }

    fn row(&self, name: &str, unit: &'static str, measure: impl Fn(&Shard) -> f64) -> BenchResult {
        let mut samples = vec![Vec::new(); self.0.len()];
        for _ in 0..ROUNDS {
            for (shard, samples) in self.0.iter().zip(&mut samples) {
                samples.push(measure(shard));
                shard.settle();
            }
        }
        bench_result(name, samples.into_iter().map(median).collect(), unit)
    }

    fn latency(&self, name: &str, wait: fn(&Shard) -> Wait) -> BenchResult {
        self.row(name, "ms", |shard| median(shard.one_client(wait(shard))))
    }

    fn rate(&self, name: &str, wait: fn(&Shard) -> Wait) -> BenchResult {
        let rate = |shard: &Shard| shard.many_clients(Concurrency::FIFTY_CLIENTS, wait(shard)).per_second();
        self.row(name, REQUESTS_PER_SECOND, rate)
    }
}

/// Measures the cost of the default `appendfsync always`.
pub fn writes_under_always(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let shards = Shards::start(baselines, "always");
    vec![
        shards.latency("replicated SET, fsync always, 1 client", |shard| shard.replicated),
        shards.rate("replicated SET, fsync always, 50 clients", |shard| shard.replicated),
    ]
}

/// Measures the rows under `appendfsync everysec`, where the disk decides less.
pub fn writes(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let shards = Shards::start(baselines, "everysec");
    let cpu = |name, load| shards.row(name, "µs CPU", |shard| shard.cpu_us(load));
    vec![
        shards.latency("replicated SET, 1 client", |shard| shard.replicated),
        shards.latency("SET + WAIT 1, 1 client", |_| Wait::Yes),
        shards.rate("replicated SET, 50 clients", |shard| shard.replicated),
        shards.rate("SET, 50 clients", |_| Wait::No),
        cpu("SET, 1 client, all three nodes", |shard| shard.one_client(Wait::No).len()),
        cpu("SET, 500 per second, all three nodes", Shard::paced),
        cpu("SET, 50 clients, all three nodes", |shard| {
            shard.many_clients(Concurrency::FIFTY_CLIENTS, Wait::No).count
        }),
        cpu("SET pipeline 16, all three nodes", |shard| {
            shard.many_clients(Concurrency::PIPELINED, Wait::No).count
        }),
        cpu("GET through a follower, all three nodes", Shard::relayed_reads),
        // This row is last, so that its snapshots disturb no other.
        cpu("SET of 4 KiB, 50 clients, all three nodes", |shard| {
            drive_requests(shard.nodes[0].port, Concurrency::FIFTY_CLIENTS, set_large, OK_LEN).count
        }),
    ]
}
