//! Request benchmarks. Each sends one kind of request and measures the server's CPU time per request.

use crate::BenchResult;
use crate::client::{LoadGenerator, connect, encode};
use crate::probes::all_servers;
use crate::server::{BenchServer, ServerKind};
use aikv_testkit::Client;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// Number of keys that requests choose from.
const KEYS: u64 = 1_000_000;
const CONNECTIONS: usize = 50;
/// How long one server is driven before switching to the next. The speed of a shared machine varies within a
/// second, so short turns expose all servers to the same conditions.
pub const TURN: Duration = Duration::from_millis(70);
/// Turns per server in one round.
const TURNS_PER_ROUND: usize = 10;
/// Initial turns that are not measured.
const WARMUP_TURNS: usize = 4;

/// A benchmark of one kind of request.
pub struct Benchmark {
    /// Identifies the benchmark's row in `benches/results.md`.
    pub name: &'static str,
    /// Pipeline depth of each connection.
    pub pipeline: usize,
    /// Populates the server, given a client and the port.
    pub prepare: fn(&mut Client, u16),
    /// Encodes one request from a random number.
    pub make: fn(&mut Vec<u8>, u64),
    /// Length of each reply in bytes.
    pub reply_len: usize,
}

const VALUE: &[u8; 64] = b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

pub const BENCHMARKS: &[Benchmark] = &[
    Benchmark { name: "GET pipeline 64", pipeline: 64, prepare: strings, make: get, reply_len: 71 },
    Benchmark { name: "SET pipeline 64", pipeline: 64, prepare: strings, make: set, reply_len: 5 },
    Benchmark { name: "GET pipeline 16", pipeline: 16, prepare: strings, make: get, reply_len: 71 },
    Benchmark { name: "SET pipeline 16", pipeline: 16, prepare: strings, make: set, reply_len: 5 },
    Benchmark { name: "GET pipeline 1", pipeline: 1, prepare: strings, make: get, reply_len: 71 },
    Benchmark { name: "SET pipeline 1", pipeline: 1, prepare: strings, make: set, reply_len: 5 },
    Benchmark { name: "INCR pipeline 64", pipeline: 64, prepare: counters, make: incr, reply_len: 10 },
    Benchmark {
        name: "GET of 1 KiB, pipeline 10",
        pipeline: 10,
        prepare: pages,
        make: get_page,
        reply_len: PAGE + 9,
    },
    Benchmark {
        name: "SET of 1 KiB, pipeline 10",
        pipeline: 10,
        prepare: pages,
        make: set_page,
        reply_len: 5,
    },
    Benchmark { name: "GET of 64 KiB", pipeline: 1, prepare: big, make: get_big, reply_len: BIG + 10 },
    Benchmark { name: "SET of 64 KiB", pipeline: 1, prepare: big, make: set_big, reply_len: 5 },
    Benchmark { name: "GET of 1 MiB", pipeline: 1, prepare: huge, make: get_big, reply_len: HUGE + 12 },
    Benchmark { name: "SET of 1 MiB", pipeline: 1, prepare: huge, make: set_huge, reply_len: 5 },
    Benchmark { name: "ZADD pipeline 64", pipeline: 64, prepare: zset, make: zadd, reply_len: 4 },
    Benchmark { name: "ZRANGE_100", pipeline: 16, prepare: zset, make: zrange_100, reply_len: 2306 },
    Benchmark {
        name: "EVAL pipeline 16",
        pipeline: 16,
        prepare: strings_and_script,
        make: eval,
        reply_len: 71,
    },
    Benchmark {
        name: "EVALSHA pipeline 16",
        pipeline: 16,
        prepare: strings_and_script,
        make: evalsha,
        reply_len: 71,
    },
    Benchmark { name: "LPUSH pipeline 64", pipeline: 64, prepare: long_list, make: lpush, reply_len: 11 },
    Benchmark { name: "LRANGE_100 pipeline 16", pipeline: 16, prepare: list, make: lrange, reply_len: 2306 },
    Benchmark {
        name: "HSET pipeline 64",
        pipeline: 64,
        prepare: big_hash,
        make: |out, n| encode(out, &[b"HSET", b"hash", &key(n), VALUE_16]),
        reply_len: 4,
    },
    Benchmark {
        name: "SADD pipeline 64",
        pipeline: 64,
        prepare: |_, _| {},
        make: |out, n| encode(out, &[b"SADD", b"set", format!("{n:016x}").as_bytes()]),
        reply_len: 4,
    },
    Benchmark {
        name: "HGETALL_50 pipeline 16",
        pipeline: 16,
        prepare: hash_of_50,
        make: |out, _| encode(out, &[b"HGETALL", b"hash"]),
        reply_len: 6 + 50 * (14 + 23),
    },
    Benchmark {
        name: "MULTI of 10 SETs, pipeline 4",
        pipeline: 4,
        prepare: strings,
        make: multi,
        reply_len: 5 + 10 * 9 + 5 + 10 * 5,
    },
    Benchmark {
        name: "MGET of 10 keys, pipeline 16",
        pipeline: 16,
        prepare: strings,
        make: mget,
        reply_len: 5 + 10 * 71,
    },
    Benchmark {
        name: "MSET of 10 keys, pipeline 16",
        pipeline: 16,
        prepare: strings,
        make: mset,
        reply_len: 5,
    },
    Benchmark { name: "XADD pipeline 64", pipeline: 64, prepare: stream, make: xadd, reply_len: 31 },
    small("HGET, hashes of 5", hashes::<5>, hget::<5>, 23),
    small("HGET, hashes of 20", hashes::<20>, hget::<20>, 23),
    small("HGET, hashes of 100", hashes::<100>, hget::<100>, 23),
    small("HSET, hashes of 5", hashes::<5>, hset::<5>, 4),
    small("HSET, hashes of 20", hashes::<20>, hset::<20>, 4),
    small("HSET, hashes of 100", hashes::<100>, hset::<100>, 4),
    small("SISMEMBER, sets of 5", sets::<5>, sismember::<5>, 4),
    small("SISMEMBER, sets of 20", sets::<20>, sismember::<20>, 4),
    small("SISMEMBER, sets of 100", sets::<100>, sismember::<100>, 4),
    small("SADD, sets of 5", sets::<5>, sadd::<5>, 4),
    small("SADD, sets of 20", sets::<20>, sadd::<20>, 4),
    small("SADD, sets of 100", sets::<100>, sadd::<100>, 4),
    small("ZSCORE, sorted sets of 5", zsets::<5>, zscore::<5>, 9),
    small("ZSCORE, sorted sets of 20", zsets::<20>, zscore::<20>, 9),
    small("ZSCORE, sorted sets of 100", zsets::<100>, zscore::<100>, 9),
    small("ZADD, sorted sets of 5", zsets::<5>, zadd_small::<5>, 4),
    small("ZADD, sorted sets of 20", zsets::<20>, zadd_small::<20>, 4),
    small("ZADD, sorted sets of 100", zsets::<100>, zadd_small::<100>, 4),
];

/// Returns the benchmark with this name.
pub fn named(name: &str) -> &'static Benchmark {
    BENCHMARKS.iter().find(|benchmark| benchmark.name == name).expect("the benchmark exists")
}

/// Defines a benchmark on many small collections at pipeline depth 64.
const fn small(
    name: &'static str,
    prepare: fn(&mut Client, u16),
    make: fn(&mut Vec<u8>, u64),
    reply_len: usize,
) -> Benchmark {
    Benchmark { name, pipeline: 64, prepare, make, reply_len }
}

/// Returns how many collections of `SIZE` elements to create. Together, they are too large for the CPU
/// caches.
const fn collection_count<const SIZE: u64>() -> u64 {
    if SIZE < 50 { 200_000 } else { 40_000 }
}

/// Returns the key of a random collection.
fn random_collection<const SIZE: u64>(n: u64) -> [u8; 16] {
    key(n % collection_count::<SIZE>())
}

/// Returns the name of a random element.
fn random_element<const SIZE: u64>(n: u64) -> Vec<u8> {
    element((n >> 24) % SIZE)
}

fn element(n: u64) -> Vec<u8> {
    format!("field:{}", 100 + n).into_bytes()
}

/// Creates the collections. `add` appends the arguments for element `n`.
fn create_collections<const SIZE: u64>(port: u16, command: &[u8], add: fn(&mut Vec<Vec<u8>>, u64)) {
    let (mut next, mut generator) = (0, LoadGenerator::connect(port, 10));
    while next < collection_count::<SIZE>() {
        generator.round(20, format!(":{SIZE}\r\n").len(), &mut |out| {
            let mut args = vec![command.to_vec(), key(next).to_vec()];
            for n in 0..SIZE {
                add(&mut args, n);
            }
            encode(out, &args.iter().map(Vec::as_slice).collect::<Vec<_>>());
            next += 1;
        });
    }
}

fn hashes<const SIZE: u64>(_: &mut Client, port: u16) {
    create_collections::<SIZE>(port, b"HSET", |args, n| args.extend([element(n), VALUE_16.to_vec()]));
}

fn sets<const SIZE: u64>(_: &mut Client, port: u16) {
    create_collections::<SIZE>(port, b"SADD", |args, n| args.push(element(n)));
}

fn zsets<const SIZE: u64>(_: &mut Client, port: u16) {
    create_collections::<SIZE>(port, b"ZADD", |args, n| {
        args.extend([(100 + 7 * n).to_string().into_bytes(), element(n)])
    });
}

fn hget<const SIZE: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"HGET", &random_collection::<SIZE>(n), &random_element::<SIZE>(n)]);
}

fn hset<const SIZE: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"HSET", &random_collection::<SIZE>(n), &random_element::<SIZE>(n), VALUE_16]);
}

fn sismember<const SIZE: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SISMEMBER", &random_collection::<SIZE>(n), &random_element::<SIZE>(n)]);
}

fn sadd<const SIZE: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SADD", &random_collection::<SIZE>(n), &random_element::<SIZE>(n)]);
}

fn zscore<const SIZE: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"ZSCORE", &random_collection::<SIZE>(n), &random_element::<SIZE>(n)]);
}

fn zadd_small<const SIZE: u64>(out: &mut Vec<u8>, n: u64) {
    let score = (100 + (n >> 10) % 900).to_string();
    encode(out, &[b"ZADD", &random_collection::<SIZE>(n), score.as_bytes(), &random_element::<SIZE>(n)]);
}

/// The script of the EVAL and EVALSHA benchmarks, followed by its SHA-1.
const SCRIPT: &[u8] = b"return redis.call('get',KEYS[1])";
const SHA: &[u8] = b"fd758d1589d044dd850a6f05d52f2eefd27f033f";

fn key(n: u64) -> [u8; 16] {
    let mut key = *b"key:000000000000";
    let digits = format!("{:012}", n % KEYS);
    key[4..].copy_from_slice(digits.as_bytes());
    key
}

pub fn strings(_: &mut Client, port: u16) {
    fill(port, VALUE);
}

/// Creates counters that keep seven digits during a run, so that the reply length is known.
fn counters(_: &mut Client, port: u16) {
    fill(port, b"1000000");
}

fn fill(port: u16, value: &[u8]) {
    let mut next = 0;
    let mut generator = LoadGenerator::connect(port, 10);
    while next < KEYS {
        generator.round(100, 5, &mut |out| {
            encode(out, &[b"SET", &key(next), value]);
            next += 1;
        });
    }
}

fn strings_and_script(client: &mut Client, port: u16) {
    strings(client, port);
    client.call(&[b"SCRIPT", b"LOAD", SCRIPT]);
}

fn eval(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"EVAL", SCRIPT, b"1", &key(n)]);
}

fn evalsha(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"EVALSHA", SHA, b"1", &key(n)]);
}

fn incr(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"INCR", &key(n)]);
}

pub fn get(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n$16\r\n");
    out.extend_from_slice(&key(n));
    out.extend_from_slice(b"\r\n");
}

pub fn set(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
    out.extend_from_slice(&key(n));
    out.extend_from_slice(b"\r\n$64\r\n");
    out.extend_from_slice(VALUE);
    out.extend_from_slice(b"\r\n");
}

/// The size and number of values such as cached pages or sessions.
const PAGE: usize = 1024;
const PAGE_KEYS: u64 = 50_000;

fn pages(_: &mut Client, port: u16) {
    let (mut generator, mut next) = (LoadGenerator::connect(port, 10), 0);
    while next < PAGE_KEYS {
        generator.round(10, 5, &mut |out| {
            set_page(out, next);
            next += 1;
        });
    }
}

fn get_page(out: &mut Vec<u8>, n: u64) {
    get(out, n % PAGE_KEYS);
}

fn set_page(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SET", &key(n % PAGE_KEYS), &[b'v'; PAGE]]);
}

/// Sizes of large values in bytes.
const BIG: usize = 1 << 16;
const HUGE: usize = 1 << 20;
/// Number of keys with large values.
const BIG_KEYS: u64 = 100;

fn set_long(out: &mut Vec<u8>, n: u64, bytes: usize) {
    out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
    out.extend_from_slice(&key(n % BIG_KEYS));
    out.extend_from_slice(format!("\r\n${bytes}\r\n").as_bytes());
    out.resize(out.len() + bytes, b'v');
    out.extend_from_slice(b"\r\n");
}

fn fill_long(port: u16, bytes: usize) {
    let mut generator = LoadGenerator::connect(port, 1);
    for n in 0..BIG_KEYS {
        generator.round(1, 5, &mut |out| set_long(out, n, bytes));
    }
}

fn big(_: &mut Client, port: u16) {
    fill_long(port, BIG);
}

fn huge(_: &mut Client, port: u16) {
    fill_long(port, HUGE);
}

fn get_big(out: &mut Vec<u8>, n: u64) {
    get(out, n % BIG_KEYS);
}

fn set_big(out: &mut Vec<u8>, n: u64) {
    set_long(out, n, BIG);
}

fn set_huge(out: &mut Vec<u8>, n: u64) {
    set_long(out, n, HUGE);
}

/// Encodes a transaction of ten SETs, which counts as one request.
fn multi(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(b"*1\r\n$5\r\nMULTI\r\n");
    for i in 0..10 {
        set(out, n.wrapping_add(i * 7919));
    }
    out.extend_from_slice(b"*1\r\n$4\r\nEXEC\r\n");
}

/// Returns ten unrelated keys.
fn ten_keys(n: u64) -> [[u8; 16]; 10] {
    std::array::from_fn(|i| key(n.wrapping_add(i as u64 * 7919)))
}

fn mget(out: &mut Vec<u8>, n: u64) {
    let keys = ten_keys(n);
    let mut request: Vec<&[u8]> = vec![b"MGET"];
    request.extend(keys.iter().map(<[u8; 16]>::as_slice));
    encode(out, &request);
}

fn mset(out: &mut Vec<u8>, n: u64) {
    let keys = ten_keys(n);
    let mut request: Vec<&[u8]> = vec![b"MSET"];
    request.extend(keys.iter().flat_map(|key| [key.as_slice(), VALUE]));
    encode(out, &request);
}

/// Creates a sorted set of a million members.
fn zset(_: &mut Client, port: u16) {
    let mut next = 0;
    let mut generator = LoadGenerator::connect(port, 10);
    while next < KEYS {
        generator.round(100, 4, &mut |out| {
            // Insert in neither name order nor score order.
            let n = next * 999_983 % KEYS;
            encode(out, &[b"ZADD", b"zset", (n * 7919 % KEYS).to_string().as_bytes(), &key(n)]);
            next += 1;
        });
    }
}

/// Encodes a ZADD that changes the score of an existing member.
fn zadd(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"ZADD", b"zset", (n / KEYS % KEYS).to_string().as_bytes(), &key(n)]);
}

/// Encodes a ZRANGE of 100 members from a random rank.
fn zrange_100(out: &mut Vec<u8>, n: u64) {
    let start = n % (KEYS - 100);
    encode(out, &[b"ZRANGE", b"zset", start.to_string().as_bytes(), (start + 99).to_string().as_bytes()]);
}

const VALUE_16: &[u8; 16] = b"a value of a few";

/// Creates a hash of a million fields.
fn big_hash(_: &mut Client, port: u16) {
    let mut next = 0;
    let mut generator = LoadGenerator::connect(port, 10);
    while next < KEYS {
        generator.round(100, 4, &mut |out| {
            encode(out, &[b"HSET", b"hash", &key(next), VALUE_16]);
            next += 1;
        });
    }
}

fn hash_of_50(client: &mut Client, _: u16) {
    for n in 10..60 {
        client.call(&[b"HSET", b"hash", format!("field:{n}").as_bytes(), VALUE_16]);
    }
}

const ELEMENT: &[u8; 16] = b"an element of it";

/// Initial length of the LPUSH list, large enough that the length keeps its number of digits.
const LONG_LIST: usize = 10_000_000;

fn long_list(client: &mut Client, _: u16) {
    push_elements(client, LONG_LIST);
}

fn list(client: &mut Client, _: u16) {
    push_elements(client, 1000);
}

fn push_elements(client: &mut Client, count: usize) {
    const BATCH_SIZE: usize = 1000;
    let mut request: Vec<&[u8]> = vec![b"RPUSH", b"list"];
    request.resize(2 + BATCH_SIZE, ELEMENT);
    for _ in 0..count / BATCH_SIZE {
        client.call(&request);
    }
}

fn lpush(out: &mut Vec<u8>, _: u64) {
    encode(out, &[b"LPUSH", b"list", ELEMENT]);
}

fn lrange(out: &mut Vec<u8>, _: u64) {
    encode(out, &[b"LRANGE", b"list", b"0", b"99"]);
}

/// Creates a stream whose last ID is far in the future. XADD then only increments the sequence number, so all
/// new IDs have the same length.
fn stream(client: &mut Client, _: u16) {
    client.call(&[b"XADD", b"stream", b"9999999999999-1000000000", b"sensor", b"1", b"value", b"2"]);
}

fn xadd(out: &mut Vec<u8>, _: u64) {
    encode(out, &[b"XADD", b"stream", b"*", b"sensor", b"1234", b"value", ELEMENT]);
}

/// Runs a benchmark on all servers. A server that does not support the command gets NaN.
pub fn run(benchmark: &Benchmark, baselines: &[ServerKind], rounds: usize) -> BenchResult {
    run_with_options(benchmark, baselines, rounds, &[])
}

/// Like [`run`], with `options` for all servers.
pub fn run_with_options(
    benchmark: &Benchmark,
    baselines: &[ServerKind],
    rounds: usize,
    options: &[&str],
) -> BenchResult {
    let start =
        |kind| catch_unwind(|| LoadedServer::start(BenchServer::start(kind, options), benchmark)).ok();
    let mut servers: Vec<Option<LoadedServer>> = all_servers(baselines).map(start).collect();
    assert!(servers[0].is_some(), "AiKv cannot run the benchmark");
    measure_alternating(benchmark.name, rounds, &mut servers, |server| {
        let value = server
            .as_mut()
            .and_then(|server| catch_unwind(AssertUnwindSafe(|| server.drive(benchmark))).ok());
        if value.is_none() {
            *server = None;
        }
        value.unwrap_or(f64::NAN)
    })
}

/// Repeats the unpipelined GET and SET benchmarks as in a container that forbids io_uring.
pub fn without_io_uring(baselines: &[ServerKind]) -> Vec<BenchResult> {
    const ROUNDS: usize = 5;
    let benchmarks = ["GET pipeline 1", "SET pipeline 1"].map(named);
    let start = |kind| {
        let options: &[&str] = if kind == ServerKind::Aikv { &["--io-uring", "no"] } else { &[] };
        LoadedServer::start(BenchServer::start(kind, options), benchmarks[0])
    };
    let mut servers: Vec<_> = all_servers(baselines).map(start).collect();
    let measure = |benchmark: &Benchmark| {
        let name = format!("{}, without io_uring", benchmark.name);
        measure_alternating(&name, ROUNDS, &mut servers, |server| server.drive(benchmark))
    };
    benchmarks.map(measure).into()
}

/// Drives the servers in alternating turns. The value for each server is the interquartile mean of its turns.
pub fn measure_alternating<T>(
    name: &str,
    rounds: usize,
    servers: &mut [T],
    mut drive: impl FnMut(&mut T) -> f64,
) -> BenchResult {
    let mut samples = vec![Vec::new(); servers.len()];
    let (turns, mut spent) = (WARMUP_TURNS + rounds * TURNS_PER_ROUND, vec![Duration::ZERO; servers.len()]);
    for turn in 0..turns {
        for ((server, samples), spent) in servers.iter_mut().zip(&mut samples).zip(&mut spent) {
            // Skip turns for a server that needs seconds for one pipeline.
            if *spent > 3 * TURN * turn as u32 && turn != WARMUP_TURNS {
                continue;
            }
            let start = Instant::now();
            samples.extend(Some(drive(server)).filter(|_| turn >= WARMUP_TURNS));
            *spent += start.elapsed();
        }
    }
    let mut means = samples.into_iter().map(interquartile_mean);
    let aikv = means.next().expect("AiKv is always measured");
    let name = name.to_string();
    let baselines = means.collect();
    BenchResult { name, aikv, baselines, reference: None, unit: "µs CPU" }
}

fn interquartile_mean(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    let middle = &samples[samples.len() / 4..samples.len() - samples.len() / 4];
    middle.iter().sum::<f64>() / middle.len() as f64
}

/// A populated server with the connections that generate its load.
pub struct LoadedServer {
    server: BenchServer,
    generator: LoadGenerator,
    seed: u64,
}

impl LoadedServer {
    /// Populates a newly started server and connects to it.
    pub fn start(server: BenchServer, benchmark: &Benchmark) -> LoadedServer {
        LoadedServer::with_connections(server, benchmark, CONNECTIONS)
    }

    /// Like [`LoadedServer::start`], with another number of connections.
    pub fn with_connections(server: BenchServer, benchmark: &Benchmark, connections: usize) -> LoadedServer {
        (benchmark.prepare)(&mut connect(server.port), server.port);
        let generator = LoadGenerator::connect(server.port, connections);
        LoadedServer { server, generator, seed: 1 }
    }

    pub fn server(&self) -> &BenchServer {
        &self.server
    }

    /// Runs one round without recording results.
    pub fn exercise(mut self, benchmark: &Benchmark) {
        for _ in 0..TURNS_PER_ROUND {
            self.drive(benchmark);
        }
    }

    /// Runs one turn and returns the server's CPU time per request in microseconds.
    pub fn drive(&mut self, benchmark: &Benchmark) -> f64 {
        self.drive_and_measure(benchmark, BenchServer::cpu_ns)
    }

    /// Like [`LoadedServer::drive`], for the CPU time that `cpu_ns` returns.
    pub fn drive_and_measure(&mut self, benchmark: &Benchmark, cpu_ns: fn(&BenchServer) -> u64) -> f64 {
        let (start, cpu) = (Instant::now(), cpu_ns(&self.server));
        let mut requests = 0;
        let seed = &mut self.seed;
        while start.elapsed() < TURN {
            requests += self.generator.round(benchmark.pipeline, benchmark.reply_len, &mut |out| {
                *seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (benchmark.make)(out, *seed >> 20);
            });
        }
        (cpu_ns(&self.server) - cpu) as f64 / 1000.0 / requests as f64
    }
}
