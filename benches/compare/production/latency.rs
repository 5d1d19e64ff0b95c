//! Latency percentiles at a fixed request rate under `appendfsync always`, at rest and during AOF rewrites.

use crate::client::{connect, info};
use crate::features::{Requests, run_steps};
use crate::fixed_rate::FixedRate;
use crate::probes::{all_servers, bench_result};
use crate::server::ServerKind;
use crate::{BenchResult, aof, json, load, median, percentile, start};
use std::cell::LazyCell;
use std::time::{Duration, Instant};

/// The minimum time for which one server is driven. A turn contains the work that runs once per second.
const TURN: Duration = Duration::from_millis(1100);
const WARMUP: Duration = Duration::from_millis(200);
const CONNECTIONS: usize = 50;
/// The interval at which the end of a rewrite is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reads and writes that run at the same time, on separate connections.
pub struct Workload {
    /// The name that `--only` matches.
    pub name: &'static str,
    /// Of both commands together. All servers must sustain the rate during a rewrite. The sections of the
    /// report repeat it.
    requests_per_second: u32,
    /// Populates the server on this port.
    prepare: fn(u16),
    commands: [&'static str; 2],
    /// Encodes a request of each command from a random number.
    makers: [fn(&mut Vec<u8>, u64); 2],
}

pub const STRINGS: Workload = Workload {
    name: "latency of GET and SET",
    requests_per_second: 20_000,
    prepare: |port| load::strings(&mut connect(port), port),
    commands: ["GET", "SET"],
    makers: [load::get, load::set],
};

pub const WITH_MODULES: &[Workload] = &[
    Workload {
        name: "latency of search",
        requests_per_second: 1_000,
        prepare: |port| {
            let index = "FT.CREATE posts PREFIX 1 post: SCHEMA title TEXT body TEXT";
            run_steps(port, &[(1, index), (20_000, "HSET post:<i> title <text:4> body <text:40>")]);
        },
        commands: ["FT.SEARCH", "indexed HSET"],
        makers: [
            |out, n| expand(out, "FT.SEARCH posts <text:2>", n),
            |out, n| expand(out, "HSET post:<20000> body <text:40>", n),
        ],
    },
    Workload {
        name: "latency of JSON",
        requests_per_second: 10_000,
        prepare: json::create_documents,
        commands: ["JSON.GET", "JSON.NUMINCRBY"],
        makers: [json::get_document, json::count_visit],
    },
];

fn expand(out: &mut Vec<u8>, template: &str, n: u64) {
    out.extend(Requests::new(template, n as usize..n as usize + 1).bytes);
}

/// The measurements of one server in all rounds.
#[derive(Default)]
struct Samples {
    /// The latencies in milliseconds, at rest and during a rewrite, of each command.
    latencies: [[Vec<f64>; 2]; 2],
    rewrite_seconds: Vec<f64>,
}

impl Workload {
    /// Measures AiKv and the given baselines. A percentile covers the requests of all rounds.
    pub fn compare(&self, baselines: &[ServerKind], rounds: usize) -> Vec<BenchResult> {
        let servers = Vec::from_iter(all_servers(baselines).map(|kind| start(kind, &aof::options("always"))));
        for server in &servers {
            // An fsync for each pipeline would make this step the longest one.
            assert_eq!(connect(server.port).inline("CONFIG SET appendfsync everysec"), "+OK");
            (self.prepare)(server.port);
            assert_eq!(connect(server.port).inline("CONFIG SET appendfsync always"), "+OK");
            // Leave no dirty pages for a measured fsync.
            rewrite(server.port);
            // The first writes after a rewrite create AiKv's journal, which is no cost of a server at rest.
            let started = LazyCell::new(Instant::now);
            self.client().run_mix(server.port, self.makers, || started.elapsed() > WARMUP);
        }
        let mut samples = Vec::from_iter(servers.iter().map(|_| Samples::default()));
        for _ in 0..rounds {
            for (server, samples) in servers.iter().zip(&mut samples) {
                self.take_turns(server.port, samples);
            }
        }
        self.summarize(&samples)
    }

    fn client(&self) -> FixedRate {
        FixedRate { requests_per_second: self.requests_per_second, connections: CONNECTIONS, burst: 1 }
    }

    fn take_turns(&self, port: u16, samples: &mut Samples) {
        let (client, started) = (self.client(), LazyCell::new(Instant::now));
        let at_rest = client.run_mix(port, self.makers, || started.elapsed() > TURN);
        let during_rewrite = std::thread::scope(|scope| {
            // The rewrites begin with the first request, so that the client observes a fork.
            let rewrites = LazyCell::new(|| {
                scope.spawn(|| {
                    let started = Instant::now();
                    while started.elapsed() < TURN {
                        samples.rewrite_seconds.push(rewrite(port).as_secs_f64());
                    }
                })
            });
            client.run_mix(port, self.makers, || rewrites.is_finished())
        });
        let turns = [at_rest, during_rewrite].into_iter().flatten();
        for (all, turn) in samples.latencies.iter_mut().flatten().zip(turns) {
            all.extend(turn);
        }
    }

    fn summarize(&self, samples: &[Samples]) -> Vec<BenchResult> {
        let mut results = Vec::new();
        for (phase, when) in ["at rest", "during a rewrite"].into_iter().enumerate() {
            for (index, command) in self.commands.into_iter().enumerate() {
                for percent in [50.0, 99.0, 99.9] {
                    let value =
                        |server: &Samples| percentile(server.latencies[phase][index].clone(), percent);
                    let name = format!("{command} p{percent}, {when}");
                    results.push(bench_result(&name, samples.iter().map(value).collect(), "ms"));
                }
            }
        }
        let seconds = samples.iter().map(|server| median(server.rewrite_seconds.clone())).collect();
        results.push(bench_result(&format!("rewrite under {}", self.commands.join(" and ")), seconds, "s"));
        results
    }
}

/// Rewrites the AOF, and returns how long that took.
fn rewrite(port: u16) -> Duration {
    let (mut client, started) = (connect(port), Instant::now());
    assert!(client.inline("BGREWRITEAOF").starts_with('+'), "the server has rejected BGREWRITEAOF");
    // The search module forks to collect garbage, which postpones a rewrite.
    for field in ["aof_rewrite_scheduled", "aof_rewrite_in_progress"] {
        while info(&mut client, "persistence", field) == 1.0 {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    assert!(
        client.inline("INFO persistence").contains("aof_last_bgrewrite_status:ok"),
        "the rewrite has failed"
    );
    started.elapsed()
}
