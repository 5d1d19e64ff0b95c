//! RDB benchmarks: CPU time per key for saving and loading.

use crate::client::{connect, encode, number, send_all};
use crate::probes::{all_servers, bench_result};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, median};

/// A data set to save and load.
struct Dataset {
    name: &'static str,
    keys: u64,
    /// Encodes the command that creates key `n`.
    make: fn(&mut Vec<u8>, u64),
}

const DATASETS: &[Dataset] = &[
    Dataset { name: "1M strings of 64 B", keys: 1_000_000, make: string },
    Dataset { name: "100k hashes of 10 fields", keys: 100_000, make: hash },
    Dataset { name: "100k lists of 30 elements", keys: 100_000, make: list },
    Dataset { name: "2k sorted sets of 200 members", keys: 2_000, make: zset },
    Dataset { name: "2k sets of 200 members", keys: 2_000, make: set },
];

/// Number of rounds of saving and loading. The servers take turns in each.
const ROUNDS: usize = 5;

fn string(out: &mut Vec<u8>, n: u64) {
    let mixed = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let value = format!("{mixed:016x}{:016x}{:032}", mixed.rotate_left(17), n);
    encode(out, &[b"SET", format!("key:{n:012}").as_bytes(), value.as_bytes()]);
}

/// Encodes a command on key `n` with `count` elements, whose arguments `push` appends.
fn collection_command(
    out: &mut Vec<u8>,
    command: &str,
    n: u64,
    count: u64,
    push: impl Fn(u64, &mut Vec<Vec<u8>>),
) {
    let mut args = vec![command.as_bytes().to_vec(), format!("key:{n:012}").into_bytes()];
    for i in 0..count {
        push(i, &mut args);
    }
    encode(out, &args.iter().map(Vec::as_slice).collect::<Vec<_>>());
}

fn hash(out: &mut Vec<u8>, n: u64) {
    collection_command(out, "HSET", n, 10, |i, args| {
        args.extend([format!("field:{i}").into_bytes(), format!("value:{}", n * 31 + i).into_bytes()]);
    });
}

fn list(out: &mut Vec<u8>, n: u64) {
    collection_command(out, "RPUSH", n, 30, |i, args| {
        args.push(format!("element:{}", n * 17 + i).into_bytes())
    });
}

fn zset(out: &mut Vec<u8>, n: u64) {
    collection_command(out, "ZADD", n, 200, |i, args| {
        args.extend([format!("{}", i * 7 % 200).into_bytes(), format!("member:{i:08}").into_bytes()]);
    });
}

fn set(out: &mut Vec<u8>, n: u64) {
    collection_command(out, "SADD", n, 200, |i, args| args.push(format!("member:{i:08}").into_bytes()));
}

fn fill(port: u16, data: &Dataset) {
    let mut client = connect(port);
    let mut next = 0;
    while next < data.keys {
        let mut out = Vec::new();
        let batch = 100.min(data.keys - next);
        for n in next..next + batch {
            (data.make)(&mut out, n);
        }
        send_all(&mut client, &out, batch as usize);
        next += batch;
    }
}

/// Measures the CPU time per key, in microseconds, of SAVE and of a restart that loads the RDB file.
pub fn rates(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let mut results = Vec::new();
    for data in DATASETS {
        let [saves, loads] = measure(baselines, data);
        let save = format!("SAVE, {}", data.name);
        results.push(bench_result(&save, saves, "µs CPU/key"));
        let load = format!("load, {}", data.name);
        results.push(bench_result(&load, loads, "µs CPU/key"));
    }
    results
}

/// Returns the save results and the load results of all servers.
fn measure(baselines: &[ServerKind], data: &Dataset) -> [Vec<f64>; 2] {
    let mut servers: Vec<BenchServer> = all_servers(baselines).map(|kind| crate::start(kind, &[])).collect();
    for server in &servers {
        fill(server.port, data);
    }
    let per_key = |ns: u64| ns as f64 / 1000.0 / data.keys as f64;
    let [mut saves, mut loads] = [(); 2].map(|()| vec![Vec::new(); servers.len()]);
    for _ in 0..ROUNDS {
        for (server, saves) in servers.iter().zip(&mut saves) {
            let before = server.cpu_ns();
            assert_eq!(connect(server.port).inline("SAVE"), "+OK");
            saves.push(per_key(server.cpu_ns() - before));
        }
    }
    for _ in 0..ROUNDS {
        for (server, loads) in servers.iter_mut().zip(&mut loads) {
            server.restart();
            loads.push(per_key(server.cpu_ns()));
            assert_eq!(
                number(&mut connect(server.port), "DBSIZE"),
                data.keys as f64,
                "all keys must be loaded"
            );
        }
    }
    [saves, loads].map(|samples| samples.into_iter().map(median).collect())
}
