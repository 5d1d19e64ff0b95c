//! The workloads for text, tags, numbers and aggregation, on WordNet and on small JSON documents.

use super::{Request, Session, request};
use std::io::Write;
use std::path::Path;

const JSON_DOCUMENTS: usize = 50_000;
const JSON_THREADS: usize = 5_000;

const CREATE: &str = "FT.CREATE idx PREFIX 1 d: SCHEMA words TEXT gloss TEXT pos TAG file NUMERIC SORTABLE";
const CREATE_JSON: &str =
    "FT.CREATE idx ON JSON PREFIX 1 j: SCHEMA $.thread AS thread TAG $.user AS user TAG $.ts AS ts NUMERIC";

/// Encodes a search for each of the comma-separated `queries`. Uses the default scorer of Redis 8 on all
/// servers, and disables the time limit of Redis.
fn searches(queries: &str, options: &str) -> Vec<Request> {
    let template = format!("FT.SEARCH idx ? {options} SCORER BM25STD TIMEOUT 0 DIALECT 2");
    queries.split(", ").map(|query| request(&template, &[query.as_bytes()])).collect()
}

fn sorts() -> Vec<Request> {
    ["SORTBY file ASC", "SORTBY file DESC"].map(|options| searches("@pos:{noun}", options)).concat()
}

fn count_by(field: &str, steps: &str) -> Vec<Request> {
    vec![request(
        &format!("FT.AGGREGATE idx * GROUPBY 1 {field} REDUCE COUNT 0 AS count {steps} TIMEOUT 0"),
        &[],
    )]
}

fn text_writes(datasets: &Path) -> Vec<Request> {
    let text = std::fs::read_to_string(datasets.join("synsets.tsv")).expect("read synsets.tsv");
    let write = |(number, line): (usize, &str)| {
        let fields: Vec<_> = line.split('\t').map(str::as_bytes).collect();
        request(&format!("HSET d:{number} words ? gloss ? pos ? file ?"), &fields)
    };
    text.lines().enumerate().map(write).collect()
}

/// Records the CPU time of an indexed write. Returns the bytes that the index adds to each document.
fn measure_writes(session: &mut Session, name: &str, create: &str, writes: &[Request]) -> f64 {
    let without_index = session.memory_without_index(writes);
    session.call(create);
    session.wait_until_idle();
    let cpu_us = session.cpu_us_per_request(writes);
    session.record(name, cpu_us, "µs CPU");
    (session.used_memory() - without_index) / writes.len() as f64
}

pub(super) fn wordnet(session: &mut Session, datasets: &Path) {
    let size = measure_writes(session, "HSET of a text document", CREATE, &text_writes(datasets));
    session.record("Index size per text document", size, "bytes");
    let mut measure =
        |name, times, queries: Vec<Request>| session.measure_queries(name, &vec![queries; times].concat());
    measure("Frequent word", 20, searches("used, having, person, small, genus, relating", ""));
    measure("Two words", 30, searches("small tree, united states, body water, musical instrument", ""));
    let unions = "water|plant|animal|light|music, person|city|river|tree|food";
    measure("Any of five words", 30, searches(unions, ""));
    measure("Three-character prefix", 30, searches("wat*, mus*, ele*, gra*", ""));
    measure("Fuzzy match", 30, searches("%watter%, %musik%, %animl%, %electrik%", ""));
    measure("Tag and range", 40, searches("@pos:{noun} @file:[5 10]", ""));
    measure("SORTBY over 82,000 documents", 10, sorts());
    measure("GROUPBY over all documents", 20, count_by("@file", ""));
    session.measure_restart("Save and load a text index");
}

/// Models an agent that stores checkpoints and reads the newest one of a conversation.
pub(super) fn json_documents(session: &mut Session, _: &Path) {
    let write = |n| {
        let document = format!(r#"{{"thread": "t{}", "user": "u{}", "ts": {n}}}"#, n % JSON_THREADS, n % 7);
        request(&format!("JSON.SET j:{n} $ ?"), &[document.as_bytes()])
    };
    let writes: Vec<_> = (0..JSON_DOCUMENTS).map(write).collect();
    let size = measure_writes(session, "JSON.SET with two tags and a number", CREATE_JSON, &writes);
    session.record("Index size per JSON document", size, "bytes");
    let newest = |n| request(&format!("FT.SEARCH idx @thread:{{t{n}}} SORTBY ts DESC LIMIT 0 1"), &[]);
    let queries: Vec<_> = (0..JSON_THREADS).map(newest).collect();
    session.measure_queries("Newest JSON document for a tag", &queries);
}

pub(super) fn latency(session: &mut Session, datasets: &Path) {
    session.pipeline(&text_writes(datasets));
    session.measure_ping("PING during the initial scan", |session| {
        session.call(CREATE);
        session.wait_for_scan();
    });
    let mut measure = |name, times, queries: Vec<Request>| {
        session.measure_ping(&format!("PING during {name}"), |session| {
            // Discard the replies, because parsing large ones would keep a core from the server or the probe.
            let mut stream = crate::client::open_stream(session.server.port);
            let requests = [queries.concat().repeat(times), request("QUIT", &[])].concat();
            stream.write_all(&requests).expect("send requests");
            std::io::copy(&mut stream, &mut std::io::sink()).expect("read replies");
        });
    };
    measure("SORTBY and GROUPBY", 60, [sorts(), count_by("@file", "")].concat());
    measure("pages of 10,000 documents", 15, searches("@pos:{noun}", "LIMIT 0 10000"));
    measure("highlighting of 1,000 documents", 40, searches("used", "HIGHLIGHT LIMIT 0 1000"));
    measure("a GROUPBY with 103,000 groups", 6, count_by("@words", "SORTBY 2 @count DESC"));
}
