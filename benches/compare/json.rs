//! JSON benchmarks against RedisJSON. They need the references `redis-8` and `rejson.so`.

use crate::client::{LoadGenerator, connect, encode, info};
use crate::load::Benchmark;
use crate::probes::{all_servers, bench_result};
use crate::server::ServerKind;
use crate::{BenchResult, start};
use aikv_testkit::Client;

/// Size of a document in bytes.
const SIZE: usize = 1024;
/// Number of keys that [`create_documents`] creates.
const DOCUMENTS: u64 = 100_000;
/// Reply length. The counter keeps its number of digits during a run.
const REPLY_LEN: usize = "$9\r\n[1000000]\r\n".len();

pub const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "JSON.GET of a path in 1 KiB, pipeline 16",
        pipeline: 16,
        prepare: create_document,
        make: |out, _| encode(out, &[b"JSON.GET", b"doc", PATH]),
        reply_len: REPLY_LEN,
    },
    Benchmark {
        name: "JSON.NUMINCRBY of a path in 1 KiB, pipeline 16",
        pipeline: 16,
        prepare: create_document,
        make: |out, _| encode(out, &[b"JSON.NUMINCRBY", b"doc", PATH, b"1"]),
        reply_len: REPLY_LEN,
    },
    Benchmark {
        name: "JSON.SET over a document of 1 KiB, pipeline 16",
        pipeline: 16,
        prepare: create_document,
        make: |out, n| encode(out, &[b"JSON.SET", b"doc", b"$", document(n % 1000).as_bytes()]),
        reply_len: "+OK\r\n".len(),
    },
];

const PATH: &[u8] = b"$.counters.visits";

/// Builds a typical application document with nested objects, numbers, and short and long strings.
fn document(id: u64) -> String {
    let logins: Vec<String> = (0..8)
        .map(|n| format!(r#"{{"at":{},"what":"login","from":"10.0.0.{n}"}}"#, 1_700_000_000 + n))
        .collect();
    let tags = r#"["alpha","beta","gamma"]"#;
    let mut text = format!(
        r#"{{"id":{id},"name":"user number {id:06}","active":true,"score":12.5,"tags":{tags},
        "address":{{"street":"Long Street 12","city":"Springfield","geo":{{"lat":52.52,"lon":13.4}}}},
        "counters":{{"visits":1000000,"likes":20,"posts":7}},"history":[{}],"notes":""#,
        logins.join(",")
    );
    text.retain(|c| c != '\n');
    let padding = (SIZE - 2).saturating_sub(text.len());
    text + &"x".repeat(padding) + "\"}"
}

fn create_document(client: &mut Client, _: u16) {
    client.call(&[b"JSON.SET", b"doc", b"$", document(0).as_bytes()]);
}

fn key(n: u64) -> String {
    format!("doc:{:06}", n % DOCUMENTS)
}

pub fn create_documents(port: u16) {
    let (mut generator, mut next) = (LoadGenerator::connect(port, 10), 0);
    while next < DOCUMENTS {
        generator.round(100, "+OK\r\n".len(), &mut |out| {
            encode(out, &[b"JSON.SET", key(next).as_bytes(), b"$", document(next).as_bytes()]);
            next += 1;
        });
    }
}

pub fn get_document(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"JSON.GET", key(n).as_bytes()]);
}

pub fn count_visit(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"JSON.NUMINCRBY", key(n).as_bytes(), PATH, b"1"]);
}

/// Measures `used_memory` per document for 100,000 documents.
pub fn memory(baselines: &[ServerKind]) -> Vec<BenchResult> {
    if !ServerKind::RedisJson.is_installed() {
        return Vec::new();
    }
    let measure = |kind| {
        let server = start(kind, &[]);
        let mut client = connect(server.port);
        let before = info(&mut client, "memory", "used_memory");
        create_documents(server.port);
        (info(&mut client, "memory", "used_memory") - before) / DOCUMENTS as f64
    };
    let values = all_servers(&[ServerKind::RedisJson]).map(measure).collect();
    let result = bench_result("JSON document of 1 KiB, 100k documents", values, "bytes");
    vec![in_json_column(result, baselines)]
}

/// Moves the RedisJSON value to its own column by inserting empty cells for the other baselines.
pub fn in_json_column(mut result: BenchResult, baselines: &[ServerKind]) -> BenchResult {
    result.baselines.splice(..0, baselines.iter().map(|_| f64::NAN));
    result
}
