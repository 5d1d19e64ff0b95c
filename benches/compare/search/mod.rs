//! `make bench-search`: the query engine and vector sets, on the datasets that `dataset.py` writes. Each
//! workload runs on new servers, which may use both cores. They take turns for each measurement, so that a
//! change in the machine's speed affects all of them.

mod ada;
mod text;
mod turns;
mod vectors;

use crate::client::{connect, info, read_reply};
use crate::probes::{all_servers, bench_result};
use crate::report::{Section, TEXT, VECTORS};
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, percentile};
use aikv_testkit::{Client, Reply, encode_request};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};
use turns::Turn;

const PIPELINE: usize = 50;
/// Other processes can only add CPU time, by evicting caches, so a query's figure is its best round.
const ROUNDS: usize = 3;

/// A benchmark that produces the same rows for each server.
pub struct Workload {
    /// The name that `--only` matches.
    pub name: &'static str,
    pub section: &'static Section,
    /// The path is the directory of the datasets.
    run: fn(&mut Session, &Path),
}

pub const WORKLOADS: &[Workload] = &[
    Workload { name: "vectors.hnsw", section: &VECTORS, run: vectors::hnsw },
    Workload { name: "vectors.initial_scan", section: &VECTORS, run: vectors::initial_scan },
    Workload { name: "vectors.flat", section: &VECTORS, run: vectors::flat },
    Workload { name: "vectors.ada_hashes", section: &VECTORS, run: ada::hashes },
    Workload { name: "vectors.ada_json", section: &VECTORS, run: ada::json },
    Workload { name: "vectors.vector_set", section: &VECTORS, run: vectors::vector_set },
    Workload { name: "vectors.churn", section: &VECTORS, run: vectors::churn },
    Workload { name: "text.wordnet", section: &TEXT, run: text::wordnet },
    Workload { name: "text.json_documents", section: &TEXT, run: text::json_documents },
    Workload { name: "text.latency", section: &TEXT, run: text::latency },
];

impl Workload {
    /// Measures AiKv and the given baselines.
    pub fn compare(&self, baselines: &[ServerKind], datasets: &Path) -> Vec<BenchResult> {
        let kinds = Vec::from_iter(all_servers(baselines));
        let runs = turns::run_in_turns(kinds.len(), |position, turn| {
            let server = BenchServer::start_on_both_cores(kinds[position], &[]);
            let mut session = Session { client: connect(server.port), server, turn, results: Vec::new() };
            (self.run)(&mut session, datasets);
            session.results
        });
        let mut runs = runs.into_iter();
        let mut results = runs.next().expect("AiKv is always measured");
        for run in runs {
            for (result, other) in results.iter_mut().zip(run) {
                result.baselines.push(other.aikv);
            }
        }
        results
    }
}

/// A request in RESP format.
type Request = Vec<u8>;

/// Encodes the words of `template`, and replaces each `?` with the next of `values`.
fn request(template: &str, values: &[&[u8]]) -> Request {
    let mut values = values.iter().copied();
    let fill = |word| if word == b"?" { values.next().expect("a value for each `?`") } else { word };
    encode_request(&template.split_whitespace().map(str::as_bytes).map(fill).collect::<Vec<_>>())
}

/// A server, a client, and the rows that a workload has measured so far.
struct Session {
    server: BenchServer,
    client: Client,
    turn: Turn,
    results: Vec<BenchResult>,
}

impl Session {
    fn record(&mut self, name: &str, value: f64, unit: &'static str) {
        self.results.push(bench_result(name, vec![value], unit));
    }

    /// Returns the replies, none of which may be an error.
    fn pipeline(&mut self, requests: &[Request]) -> Vec<Reply> {
        let mut replies = Vec::new();
        for batch in requests.chunks(PIPELINE) {
            self.client.send_raw(&batch.concat());
            replies.extend(batch.iter().map(|_| read_reply(&mut self.client)));
        }
        replies
    }

    fn call(&mut self, line: &str) -> Reply {
        self.pipeline(&[request(line, &[])]).remove(0)
    }

    /// Returns the server's CPU time during `work` in microseconds.
    fn cpu_us<T>(&mut self, work: impl FnOnce(&mut Session) -> T) -> f64 {
        let before = self.server.lifetime_cpu_ns();
        work(self);
        (self.server.lifetime_cpu_ns() - before) as f64 / 1000.0
    }

    /// Lets each other server run its next measurement, once this one has finished its background work.
    fn pass_turn(&mut self) {
        self.wait_until_idle();
        self.turn.pass();
    }

    fn cpu_us_per_request(&mut self, requests: &[Request]) -> f64 {
        self.pass_turn();
        self.cpu_us(|session| session.pipeline(requests)) / requests.len() as f64
    }

    /// Waits until the server uses under 30% of a core. Background work uses more, the PING probe less.
    fn wait_until_idle(&mut self) {
        while self.cpu_us(|_| sleep(Duration::from_millis(200))) >= 60_000.0 {}
    }

    /// Waits for the initial scan of the index `idx`.
    fn wait_for_scan(&mut self) {
        let done = [Reply::Text("indexing".into()), Reply::Int(0)];
        while !matches!(self.call("FT.INFO idx"), Reply::Array(fields) if fields.chunks(2).any(|f| f == done))
        {
            sleep(Duration::from_millis(50));
        }
    }

    /// Returns `used_memory` once the server is idle.
    fn used_memory(&mut self) -> f64 {
        self.wait_until_idle();
        info(&mut self.client, "memory", "used_memory")
    }

    /// Returns `used_memory` after `writes`, and empties the server again.
    fn memory_without_index(&mut self, writes: &[Request]) -> f64 {
        self.pipeline(writes);
        let bytes = self.used_memory();
        self.call("FLUSHALL SYNC");
        bytes
    }

    /// Records the CPU time per query.
    fn measure_queries(&mut self, name: &str, queries: &[Request]) {
        let best = (0..ROUNDS).map(|_| self.cpu_us_per_request(queries)).fold(f64::NAN, f64::min);
        self.record(name, best, "µs CPU");
    }

    /// Records the CPU time per write, including the background work that the writes cause.
    fn measure_writes(&mut self, name: &str, writes: &[Request]) {
        self.pass_turn();
        let cpu_us = self.cpu_us(|session| {
            session.pipeline(writes);
            session.wait_until_idle();
        });
        self.record(name, cpu_us / writes.len() as f64, "µs CPU");
    }

    /// Records the CPU time needed to save, start again and have the index complete.
    fn measure_restart(&mut self, name: &str) {
        self.pass_turn();
        let saving_us = self.cpu_us(|session| session.call("SAVE"));
        self.server.restart();
        self.client = connect(self.server.port);
        self.wait_for_scan();
        self.wait_until_idle();
        self.record(name, saving_us / 1e6 + self.server.lifetime_cpu_ns() as f64 / 1e9, "s CPU");
    }

    /// Records the 99th percentile of PING latency on a second connection during `work`.
    fn measure_ping<T>(&mut self, name: &str, work: impl FnOnce(&mut Session) -> T) -> T {
        let (mut client, (working, finished)) = (connect(self.server.port), channel::<()>());
        let probe = std::thread::spawn(move || {
            let is_working =
                || finished.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout);
            let mut latencies = Vec::new();
            while latencies.is_empty() || is_working() {
                let sent = Instant::now();
                client.line("PING");
                latencies.push(sent.elapsed().as_secs_f64() * 1000.0);
            }
            percentile(latencies, 99.0)
        });
        let result = work(self);
        drop(working);
        self.record(name, probe.join().expect("the server replies to PING"), "ms, p99");
        result
    }
}
