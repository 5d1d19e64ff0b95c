//! AOF benchmarks: the CPU time of GET and SET under `appendfsync everysec`, the default of Redis.
//!
//! Under `appendfsync always`, the benchmarks measure write throughput with group commit, and how much those
//! writes slow down reads of other keys. Each connection sends its next request once it has the previous
//! reply. The write throughput benchmark drives all connections from one thread, because 50 threads would
//! cost more CPU time than any of the servers.

use crate::client::{connect, encode, send_all};
use crate::load;
use crate::probes::{all_servers, bench_result};
use crate::server::ServerKind;
use crate::table::REQUESTS_PER_SECOND;
use crate::{BenchResult, median, start};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use std::io::{ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long one server is driven in one round.
const ROUND: Duration = Duration::from_secs(2);
/// Number of rounds. The servers take turns in each.
const ROUNDS: usize = 5;

/// Connections that send the same kind of request.
struct ClientGroup {
    connections: usize,
    make: fn(&mut Vec<u8>, u64),
}

const SETS: fn(&mut Vec<u8>, u64) = |out, n| encode(out, &[b"SET", key("w", n).as_bytes(), &[b'v'; 64]]);
const GETS: fn(&mut Vec<u8>, u64) = |out, n| encode(out, &[b"GET", key("r", n).as_bytes()]);

fn key(kind: &str, n: u64) -> String {
    format!("{kind}:{:06}", n % 100_000)
}

/// Drives a server with one thread per connection. Returns the requests per second of each group.
fn drive(port: u16, groups: &[ClientGroup]) -> Vec<f64> {
    let stop = Arc::new(AtomicBool::new(false));
    let counts: Vec<Arc<AtomicU64>> = groups.iter().map(|_| Arc::default()).collect();
    let mut threads = Vec::new();
    for (group, count) in groups.iter().zip(&counts) {
        for connection in 0..group.connections {
            let (stop, count, make) = (Arc::clone(&stop), Arc::clone(count), group.make);
            let mut client = connect(port);
            threads.push(std::thread::spawn(move || {
                let (mut request, mut n) = (Vec::new(), connection as u64);
                while !stop.load(Ordering::Relaxed) {
                    n = n.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    request.clear();
                    make(&mut request, n >> 33);
                    send_all(&mut client, &request, 1);
                    count.fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
    }
    let start = Instant::now();
    std::thread::sleep(ROUND);
    let rates = counts.iter().map(|count| count.load(Ordering::Relaxed) as f64);
    let seconds = start.elapsed().as_secs_f64();
    let rates = rates.map(|count| count / seconds).collect();
    stop.store(true, Ordering::Relaxed);
    for thread in threads {
        thread.join().expect("client thread panicked");
    }
    rates
}

/// The connections of [`drive_requests`], and the requests that each has in flight.
#[derive(Clone, Copy)]
pub struct Concurrency {
    connections: usize,
    pipeline: usize,
}

impl Concurrency {
    const ONE_CLIENT: Concurrency = Concurrency { connections: 1, pipeline: 1 };
    pub const FIFTY_CLIENTS: Concurrency = Concurrency { connections: 50, pipeline: 1 };
    pub const PIPELINED: Concurrency = Concurrency { connections: 50, pipeline: 16 };
}

/// The requests that [`drive_requests`] has completed.
pub struct Completed {
    pub count: usize,
    elapsed: Duration,
}

impl Completed {
    pub fn per_second(&self) -> f64 {
        self.count as f64 / self.elapsed.as_secs_f64()
    }
}

/// Sends the requests that `make` encodes from random numbers, on all connections from one thread.
pub fn drive_requests(
    port: u16,
    Concurrency { connections, pipeline }: Concurrency,
    make: fn(&mut Vec<u8>, u64),
    reply_len: usize,
) -> Completed {
    let address = format!("127.0.0.1:{port}").parse().expect("valid address");
    let mut poll = Poll::new().expect("create epoll instance");
    let connect = |i| {
        let mut stream = TcpStream::connect(address).expect("connect to server");
        poll.registry().register(&mut stream, Token(i), Interest::READABLE).expect("register with epoll");
        // The second value is the number of reply bytes still expected.
        (stream, 0)
    };
    let mut connections: Vec<(TcpStream, usize)> = (0..connections).map(connect).collect();
    std::thread::sleep(Duration::from_millis(50));
    let (mut n, mut count, mut request) = (1u64, 0, Vec::new());
    let mut send = |(stream, missing): &mut (TcpStream, usize)| {
        request.clear();
        for _ in 0..pipeline {
            n = n.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            make(&mut request, n >> 33);
        }
        *missing = pipeline * reply_len;
        stream.write_all(&request).expect("a few requests fit in the socket buffer");
    };
    for connection in &mut connections {
        send(connection);
    }
    let (start, mut events, mut chunk) = (Instant::now(), Events::with_capacity(128), [0; 4096]);
    while start.elapsed() < ROUND {
        poll.poll(&mut events, Some(ROUND)).expect("wait for events");
        for event in &events {
            let connection = &mut connections[event.token().0];
            match connection.0.read(&mut chunk) {
                Ok(read) => {
                    assert!(read > 0 && !chunk[..read].contains(&b'-'), "request failed");
                    connection.1 -= read;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(error) => panic!("{error}"),
            }
            if connection.1 == 0 {
                count += pipeline;
                send(connection);
            }
        }
    }
    Completed { count, elapsed: start.elapsed() }
}

/// Returns the server options for an AOF with this fsync policy and without automatic rewrites.
pub fn options(policy: &str) -> [&str; 6] {
    ["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0", "--appendfsync", policy]
}

/// Repeats the GET and SET benchmarks with the AOF of the shipped configuration. Automatic rewrites are off,
/// because they start at different times in each server and run in a child process that is not measured.
pub fn requests_under_everysec(baselines: &[ServerKind]) -> Vec<BenchResult> {
    const NAMES: [&str; 4] = ["GET pipeline 64", "SET pipeline 64", "GET pipeline 1", "SET pipeline 1"];
    let measure = |benchmark: &load::Benchmark| BenchResult {
        name: format!("{}, fsync everysec", benchmark.name),
        ..load::run_with_options(benchmark, baselines, ROUNDS, &options("everysec"))
    };
    NAMES.map(load::named).map(measure).into()
}

/// Measures SET throughput under `always`. The runs under `everysec` show what that default costs.
pub fn sets_under_always(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let measure = |policy, (clients, concurrency)| {
        let servers: Vec<_> = all_servers(baselines).map(|kind| start(kind, &options(policy))).collect();
        let mut rates = vec![Vec::new(); servers.len()];
        for _ in 0..ROUNDS {
            for (server, rates) in servers.iter().zip(&mut rates) {
                rates.push(drive_requests(server.port, concurrency, SETS, b"+OK\r\n".len()).per_second());
            }
        }
        let rates = rates.into_iter().map(median).collect();
        bench_result(&format!("SET, fsync {policy}, {clients}"), rates, REQUESTS_PER_SECOND)
    };
    let loads = [
        ("1 client", Concurrency::ONE_CLIENT),
        ("50 clients", Concurrency::FIFTY_CLIENTS),
        ("50 clients, pipeline 16", Concurrency::PIPELINED),
    ];
    loads.into_iter().flat_map(|load| ["always", "everysec"].map(|policy| measure(policy, load))).collect()
}

/// Measures how much GET throughput is lost under `always`, compared with `no`. 50 connections send GETs
/// while 8 others send SETs.
pub fn gets_during_sets(_: &[ServerKind]) -> Vec<BenchResult> {
    let servers = ["always", "no"].map(|policy| start(ServerKind::Aikv, &options(policy)));
    let mut rates = [Vec::new(), Vec::new()];
    let mix = [ClientGroup { connections: 50, make: GETS }, ClientGroup { connections: 8, make: SETS }];
    for _ in 0..ROUNDS {
        for (server, rates) in servers.iter().zip(&mut rates) {
            rates.push(drive(server.port, &mix)[0]);
        }
    }
    let [always, no] = rates.map(median);
    let lost = (1.0 - always / no) * 100.0;
    vec![bench_result("GET throughput lost to 8 writers, fsync always", vec![lost], "%")]
}
