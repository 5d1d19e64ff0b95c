//! Benchmarks that measure something other than CPU time per request: memory per key, stalls during growth,
//! expiry lag and the cost of idle connections.

use crate::client::{LoadGenerator, connect, encode, info, number};
use crate::load::TURN;
use crate::production::{bgsave, cluster, io_threads, value_sizes};
use crate::report::{
    CLUSTER, EVERYSEC, IO_THREADS, MEMORY, PERSISTENCE, REPLICATION, REQUESTS, SNAPSHOTS, STALLS, Section,
    VALUE_SIZES,
};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, median, start};
use aikv_testkit::Client;
use std::time::{Duration, Instant};

/// A benchmark with its own setup, which may produce several rows.
pub struct Probe {
    /// The name that `--only` matches.
    pub name: &'static str,
    pub section: &'static Section,
    /// Measures AiKv and the given baselines.
    pub run: fn(&[ServerKind]) -> Vec<BenchResult>,
}

const fn probe(
    name: &'static str,
    section: &'static Section,
    run: fn(&[ServerKind]) -> Vec<BenchResult>,
) -> Probe {
    Probe { name, section, run }
}

pub const PROBES: &[Probe] = &[
    probe("memory per key", &MEMORY, memory_per_key),
    probe("memory for ranges of value sizes", &VALUE_SIZES, value_sizes::memory),
    probe("memory of collections", &MEMORY, memory_of_collections),
    probe("memory of small hashes", &MEMORY, crate::objects::memory),
    probe("memory of collections, worst cases", &MEMORY, crate::objects::worst_memory),
    probe("memory of JSON documents", &MEMORY, crate::json::memory),
    probe("stalls while freeing", &STALLS, crate::freeing::stalls),
    probe("stalls while growing", &STALLS, stalls),
    probe("stalls during large reads", &STALLS, stalls_during_large_reads),
    probe("expiry lag", &STALLS, expiry_lag),
    probe("idle connections", &STALLS, idle_connections),
    probe("GET and SET without io_uring", &REQUESTS, crate::load::without_io_uring),
    probe("PUBLISH to 100 subscribers", &REQUESTS, crate::publish::fan_out),
    probe("BullMQ", &REQUESTS, crate::queue::jobs),
    probe("AOF: GET and SET with fsync everysec", &EVERYSEC, crate::aof::requests_under_everysec),
    probe("light load", &EVERYSEC, crate::light::cpu),
    probe("AOF: SET with fsync always", &PERSISTENCE, crate::aof::sets_under_always),
    probe("AOF: GET during SET", &PERSISTENCE, crate::aof::gets_during_sets),
    probe("replication: stream", &REPLICATION, crate::replication::stream),
    probe("replication: full resync", &REPLICATION, crate::replication::full_resync),
    probe("RDB: save and load", &PERSISTENCE, crate::snapshots::rates),
    probe("snapshots under load", &SNAPSHOTS, bgsave::under_load),
    probe("io-threads 2", &IO_THREADS, io_threads::cpu_per_request),
    probe("cluster writes", &CLUSTER, cluster::writes),
    probe("cluster writes with fsync always", &CLUSTER, cluster::writes_under_always),
];

/// Returns AiKv followed by the baselines.
pub fn all_servers(baselines: &[ServerKind]) -> impl Iterator<Item = ServerKind> + '_ {
    std::iter::once(ServerKind::Aikv).chain(baselines.iter().copied())
}

/// Builds a result from the value for AiKv followed by those for the baselines.
pub fn bench_result(name: &str, values: Vec<f64>, unit: &'static str) -> BenchResult {
    let (aikv, baselines) = (values[0], values[1..].to_vec());
    BenchResult { name: name.to_string(), aikv, baselines, reference: None, unit }
}

/// Sets `keys` 16-byte keys to 16-byte values. `options` are appended to each SET.
fn fill(generator: &mut LoadGenerator, keys: u64, options: &[&[u8]]) {
    let mut next = 0;
    while next < keys {
        generator.round(100, 5, &mut |out| {
            let key = format!("k{next:015}");
            encode(out, &[&[b"SET", key.as_bytes(), b"abcdefghijklmnop"], options].concat());
            next += 1;
        });
    }
}

/// Time for allocators to return unused memory to the kernel. By default, jemalloc takes up to ten seconds.
pub const PURGE_DELAY: Duration = Duration::from_secs(11);

/// Measures `used_memory` and the resident set size per small key.
fn memory_per_key(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let mut results = Vec::new();
    let sets: [(&str, u64, &[&[u8]]); 3] = [
        ("16 B + 16 B, 1M keys", 1_000_000, &[]),
        ("16 B + 16 B, 10M keys", 10_000_000, &[]),
        ("with a TTL, 1M keys", 1_000_000, &[b"EX", b"100000"]),
    ];
    for (name, keys, options) in sets {
        let load = |kind| {
            let server = start(kind, &[]);
            let (mut client, mut generator) = (connect(server.port), LoadGenerator::connect(server.port, 10));
            let mut memory = move || [info(&mut client, "memory", "used_memory"), server.resident_bytes()];
            let before = memory();
            fill(&mut generator, keys, options);
            move || {
                let after = memory();
                drop(generator);
                [0, 1].map(|index| (after[index] - before[index]) / keys as f64)
            }
        };
        let loaded: Vec<_> = all_servers(baselines).map(load).collect();
        std::thread::sleep(PURGE_DELAY);
        let values: Vec<[f64; 2]> = loaded.into_iter().map(|measure| measure()).collect();
        let [used, resident] = [0, 1].map(|index| values.iter().map(|value| value[index]).collect());
        results.push(bench_result(&format!("memory per key, {name}"), used, "bytes"));
        results.push(bench_result(&format!("resident memory per key, {name}"), resident, "bytes"));
    }
    results
}

/// Measures the longest wait of a PING while another client reads a million elements. Reports the median of
/// five reads.
fn stalls_during_large_reads(baselines: &[ServerKind]) -> Vec<BenchResult> {
    const REQUESTS: [(&str, &str); 2] = [("KEYS", "KEYS *"), ("HGETALL", "HGETALL hash")];
    let measure = |kind| {
        let server = BenchServer::start_on_both_cores(kind, &[]);
        fill(&mut LoadGenerator::connect(server.port, 10), 1_000_000, &[]);
        let (mut reader, mut watcher) = (connect(server.port), connect(server.port));
        let hash = COLLECTIONS.iter().find(|collection| collection.command == b"HSET").expect("a hash");
        hash.fill(&mut reader, b"hash", 1_000_000);
        REQUESTS.map(|(_, request)| {
            median((0..5).map(|_| longest_ping_ms(&mut watcher, &mut reader, request)).collect())
        })
    };
    let values: Vec<[f64; 2]> = all_servers(baselines).map(measure).collect();
    let row = |(index, (name, _)): (usize, &(&str, &str))| {
        let name = format!("longest PING during {name} of 1M elements");
        bench_result(&name, values.iter().map(|value| value[index]).collect(), "ms")
    };
    REQUESTS.iter().enumerate().map(row).collect()
}

/// Sends PINGs until the reply to `request` starts to arrive.
fn longest_ping_ms(watcher: &mut Client, reader: &mut Client, request: &str) -> f64 {
    reader.send_raw(format!("{request}\r\n").as_bytes());
    reader.stream().set_nonblocking(true).expect("the socket is open");
    let mut longest = Duration::ZERO;
    while longest.is_zero() || reader.stream().peek(&mut [0]).is_err() {
        let sent = Instant::now();
        watcher.line("PING");
        longest = longest.max(sent.elapsed());
        std::thread::sleep(Duration::from_micros(300));
    }
    reader.stream().set_nonblocking(false).expect("the socket is open");
    reader.read_frame().expect("the reply arrives");
    longest.as_secs_f64() * 1000.0
}

/// A type of collection whose memory usage is measured.
pub struct Collection {
    name: &'static str,
    /// Number of elements.
    len: u64,
    /// The command that adds elements.
    pub command: &'static [u8],
    /// Appends the arguments for element `n`.
    add: fn(&mut Vec<Vec<u8>>, u64),
}

impl Collection {
    /// Adds `len` elements to `key`.
    pub fn fill(&self, client: &mut Client, key: &[u8], len: u64) {
        const BATCH_SIZE: u64 = 100;
        for first in (0..len).step_by(BATCH_SIZE as usize) {
            let mut args = vec![self.command.to_vec(), key.to_vec()];
            for n in first..first + BATCH_SIZE {
                (self.add)(&mut args, n);
            }
            client.call(&args.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
    }
}

pub const COLLECTIONS: &[Collection] = &[
    Collection {
        name: "list of 1M elements of 16 B",
        len: 1_000_000,
        command: b"RPUSH",
        add: |args, n| args.push(format!("e{n:015}").into_bytes()),
    },
    Collection {
        name: "sorted set of 1M members of 16 B",
        len: 1_000_000,
        command: b"ZADD",
        add: |args, n| {
            // Insert out of order, because ordered insertion packs the tree more tightly.
            let n = n * 999_983 % 5_000_000;
            args.push(n.to_string().into_bytes());
            args.push(format!("m{n:015}").into_bytes());
        },
    },
    Collection {
        name: "set of 1M members of 16 B",
        len: 1_000_000,
        command: b"SADD",
        add: |args, n| args.push(format!("m{n:015}").into_bytes()),
    },
    Collection {
        name: "hash of 1M fields, 16 B names, 8 B values",
        len: 1_000_000,
        command: b"HSET",
        add: |args, n| args.extend([format!("f{n:015}").into_bytes(), format!("v{n:07}").into_bytes()]),
    },
];

fn memory_of_collections(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let measure = |collection: &Collection, kind| {
        let server = start(kind, &[]);
        let mut client = connect(server.port);
        let before = info(&mut client, "memory", "used_memory");
        collection.fill(&mut client, b"collection", collection.len);
        (info(&mut client, "memory", "used_memory") - before) / collection.len as f64
    };
    let result_for = |collection: &Collection| {
        let values = all_servers(baselines).map(|kind| measure(collection, kind)).collect();
        bench_result(collection.name, values, "bytes/element")
    };
    COLLECTIONS.iter().map(result_for).collect()
}

/// Counts the inserts that take more than 1 ms while the server grows to ten million keys.
///
/// A shared machine pauses any process occasionally, and the first access to a page can be slow under a
/// hypervisor. As a baseline, the same keys are then overwritten. That pass spends as much time in commands,
/// but no table grows.
fn stalls(_: &[ServerKind]) -> Vec<BenchResult> {
    const KEYS: u64 = 10_000_000;
    let server =
        start(ServerKind::Aikv, &["--slowlog-log-slower-than", "1000", "--slowlog-max-len", "100000"]);
    let (mut client, mut generator) = (connect(server.port), LoadGenerator::connect(server.port, 10));
    let mut slow_sets = || -> f64 {
        fill(&mut generator, KEYS, &[]);
        let count = number(&mut client, "SLOWLOG LEN");
        client.line("SLOWLOG RESET");
        count
    };
    let (inserts, overwrites) = (slow_sets(), slow_sets());
    vec![
        bench_result("inserts over 1 ms, growing to 10M keys", vec![inserts], "count"),
        bench_result("overwrites over 1 ms, same 10M keys", vec![overwrites], "count"),
    ]
}

/// Measures how long keys remain after their expire time. The 1000 measured keys are mixed with a million
/// other volatile keys.
fn expiry_lag(baselines: &[ServerKind]) -> Vec<BenchResult> {
    const OTHERS: u64 = 1_000_000;
    const DUE: u64 = 1000;
    let measure = |kind| {
        let server = start(kind, &[]);
        let (mut client, mut generator) = (connect(server.port), LoadGenerator::connect(server.port, 10));
        let mut next = 0;
        while next < OTHERS {
            generator.round(100, 5, &mut |out| {
                let (key, ttl) = (format!("other{next}"), format!("{}", 1000 + next % 3000));
                encode(out, &[b"SET", key.as_bytes(), b"v", b"EX", ttl.as_bytes()]);
                next += 1;
            });
        }
        let mut expire_times = Vec::new();
        for i in 0..DUE {
            let ttl_ms = 1000 + 2 * i;
            let (key, ttl) = (format!("due{i}"), ttl_ms.to_string());
            expire_times.push(Instant::now() + Duration::from_millis(ttl_ms));
            client.call(&[b"SET", key.as_bytes(), b"v", b"PX", ttl.as_bytes()]);
        }
        lag_p99(&mut client, &expire_times, OTHERS)
    };
    let values = all_servers(baselines).map(measure).collect();
    vec![bench_result("expiry lag p99, 1000 of 1M volatile keys", values, "ms")]
}

/// Polls DBSIZE and returns the 99th percentile of the expiry lag in milliseconds.
fn lag_p99(client: &mut Client, expire_times: &[Instant], others: u64) -> f64 {
    const TIMEOUT: Duration = Duration::from_secs(8);
    let (start, due) = (Instant::now(), expire_times.len() as u64);
    let mut lags: Vec<f64> = Vec::new();
    while (lags.len() as u64) < due && start.elapsed() < TIMEOUT {
        let size = number(client, "DBSIZE") as u64;
        let deleted = (others + due).saturating_sub(size).min(due);
        while (lags.len() as u64) < deleted {
            // The keys expire in the order in which they were set.
            lags.push(expire_times[lags.len()].elapsed().as_secs_f64() * 1000.0);
        }
        std::thread::sleep(Duration::from_micros(500));
    }
    // Keys that were not deleted in time count as the full timeout.
    lags.resize(due as usize, TIMEOUT.as_secs_f64() * 1000.0);
    lags.sort_by(f64::total_cmp);
    lags[(due as usize * 99) / 100]
}

/// Compares the throughput of 50 busy connections on a server with 10,000 idle connections and on one with
/// none. The two servers take turns, and the result is the median over all pairs of turns.
fn idle_connections(baselines: &[ServerKind]) -> Vec<BenchResult> {
    const IDLE: usize = 10_000;
    const PAIRS: usize = 61;
    let drive = |busy: &mut LoadGenerator| -> f64 {
        let (start, mut requests) = (Instant::now(), 0);
        while start.elapsed() < TURN {
            requests += busy.round(1, 7, &mut |out| out.extend_from_slice(b"*1\r\n$4\r\nPING\r\n"));
        }
        requests as f64 / start.elapsed().as_secs_f64()
    };
    let measure = |kind| {
        let servers = [(); 2].map(|()| start(kind, &["--maxclients", "20000"]));
        let [mut without_idle, mut with_idle] =
            servers.each_ref().map(|server| LoadGenerator::connect(server.port, 50));
        let _idle = LoadGenerator::connect(servers[1].port, IDLE);
        std::thread::sleep(Duration::from_secs(3));
        median((0..PAIRS).map(|_| (1.0 - drive(&mut with_idle) / drive(&mut without_idle)) * 100.0).collect())
    };
    raise_open_file_limit();
    let values = all_servers(baselines).map(measure).collect();
    vec![bench_result("throughput lost to 10k idle clients", values, "%")]
}

/// Raises the client's open file limit, because it needs a descriptor per connection.
fn raise_open_file_limit() {
    aikv_sys::process::raise_open_files(30_000);
}
