//! `make bench`: compares AiKv with other servers in a single run.
//!
//! The server is pinned to one core and the client to another. Absolute times mean little on a shared
//! machine, so the main result is the ratio of AiKv's CPU time per request, as accounted by the kernel, to
//! that of the best baseline. CPU time is measured over several rounds in which the servers take turns.
//!
//! # Environment
//!
//! - `AIKV_PEERS=COMMAND:COMMAND` names the baselines. A command may include options and may start with `env
//!   NAME=VALUE`. The default is `redis-server` and `valkey-server`, if installed. A baseline that does not
//!   support a command is left out of that request benchmark. The other benchmarks need full support; use
//!   `--only` to avoid them.
//! - `AIKV_REJSON=PROGRAM:MODULE` enables the JSON benchmarks against that Redis binary and module.
//! - `AIKV_BULLMQ=DIR` enables the BullMQ benchmark (see the `queue` module).
//!
//! If kevy is installed (`cargo install kevy`), it is shown but does not count toward the goals.
//!
//! # Options
//!
//! - `--only TEXT` runs the benchmarks whose name contains the text.
//! - `--rounds N` sets the number of rounds.
//! - `--write` updates `docs/performance.md` and its chart. Rows that were not run are kept as long as the
//!   baselines are the same.
//! - `--train` compares nothing and only runs a training workload for `make profile`.
//!
//! The exit code is 1 if a result is worse than in `docs/performance.md` or newly misses its goal. Two
//! processes of the same binary can differ by 10%, so a request benchmark that appears worse is run three
//! times and the median counts.
#![allow(clippy::disallowed_types)] // Benchmarks measure real time.

mod aof;
mod client;
mod freeing;
mod json;
mod load;
mod objects;
#[path = "../../tests/common/plot.rs"]
mod plot;
#[path = "../../tests/common/port.rs"]
mod port;
mod probes;
mod publish;
mod queue;
mod replication;
mod server;
mod snapshots;
mod table;
mod train;

use server::{ServerKind, ServerProcess};
use std::path::{Path, PathBuf};
use table::PreviousRun;
pub use table::{BenchResult, Goal};

/// Command-line options.
struct BenchOptions {
    only: Option<String>,
    rounds: usize,
    write: bool,
    train: bool,
}

fn main() {
    let options = parse_options();
    if options.train {
        server::pin_client();
        return train::train();
    }
    let baselines = server::baselines();
    let json = [ServerKind::RedisJson].into_iter().filter(ServerKind::is_installed);
    let kevy = server::kevy();
    let servers: Vec<ServerKind> = baselines.iter().copied().chain(json).chain(kevy).collect();
    let with_kevy: Vec<ServerKind> = baselines.iter().copied().chain(kevy).collect();
    server::pin_client();
    let previous = std::fs::read_to_string(docs_dir().join("performance.md")).unwrap_or_default();
    let previous = PreviousRun::read(&previous, &servers, &build_and_cpu());
    if previous.is_empty() {
        println!(
            "docs/performance.md is for other baselines, another CPU or another build; checking goals only"
        );
        assert!(!options.write || options.only.is_none(), "--write with --only cannot replace these results");
    }
    let mut results = Vec::new();
    let mut add = |result: BenchResult| {
        result.print(&servers);
        results.push(result);
    };
    for benchmark in load::BENCHMARKS.iter().filter(|benchmark| is_selected(&options, benchmark.name)) {
        add(previous.measure_confirmed(|| {
            let mut result = load::run(benchmark, &with_kevy, options.rounds);
            result.reference = kevy.and_then(|_| result.baselines.pop());
            result
        }));
    }
    if ServerKind::RedisJson.is_installed() {
        let benchmarks = json::BENCHMARKS.iter().filter(|benchmark| is_selected(&options, benchmark.name));
        benchmarks.for_each(|benchmark| {
            add(json::in_json_column(
                load::run(benchmark, &[ServerKind::RedisJson], options.rounds),
                &baselines,
            ))
        });
    }
    for probe in probes::PROBES.iter().filter(|probe| is_selected(&options, probe.0)) {
        (probe.1)(&baselines).into_iter().for_each(&mut add);
    }
    report(&results, &servers, &previous, options.write);
}

fn docs_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

/// Prints the table and writes it if requested. Exits with code 1 if there are regressions.
fn report(results: &[BenchResult], servers: &[ServerKind], previous: &PreviousRun, write: bool) {
    let table = previous.table(results, servers);
    println!("\n{table}");
    if write {
        let version = env!("CARGO_PKG_VERSION");
        let text = format!(
            "{INTRODUCTION}\nLast run: AiKv {version}{}\n\n{}",
            build_and_cpu(),
            previous.merge(&table)
        );
        let plot = plot::plot(&text);
        std::fs::write(docs_dir().join("performance.md"), text).expect("write the results");
        std::fs::write(docs_dir().join("performance.svg"), plot).expect("write the chart");
    }
    let failures = previous.failures(results);
    if !failures.is_empty() {
        eprintln!(
            "\nRegressions or newly missed goals compared with docs/performance.md: {}",
            failures.join("; ")
        );
        std::process::exit(1);
    }
}

fn parse_options() -> BenchOptions {
    let mut options = BenchOptions { only: None, rounds: 5, write: false, train: false };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--only" => options.only = args.next(),
            "--rounds" => options.rounds = args.next().and_then(|n| n.parse().ok()).unwrap_or(5),
            "--write" => options.write = true,
            "--train" => options.train = true,
            // Passed by `cargo bench`.
            "--bench" => {}
            other => {
                eprintln!("unknown option {other}");
                std::process::exit(2);
            }
        }
    }
    options
}

fn is_selected(options: &BenchOptions, name: &str) -> bool {
    options.only.as_ref().is_none_or(|filter| name.contains(filter.as_str()))
}

const INTRODUCTION: &str = "\
# Performance

This table compares AiKv with other servers in a single run on one machine. To measure on your own
machine, run:

    make bench                      # all benchmarks; rewrites this file
    make bench ROWS='--only GET'    # only benchmarks whose name contains GET

The server is pinned to one core and the client to another. The unit `µs CPU` is microseconds of server
CPU time per request, as accounted by the kernel. On a shared machine, only the ratios are meaningful.

Except in the fsync and RDB rows, all servers run **without persistence**: no AOF and no save points.
The shipped `config.toml` enables the AOF with `appendfsync everysec`, which adds CPU time to every write.
Rows marked `fsync everysec` measure that setting, without AOF rewrites or snapshots.

- **Ratio to best** is AiKv's result divided by the better of Redis and Valkey. Lower is better, except
  for requests/s. kevy, the closest alternative written in Rust, is shown but does not count.
- **Status** is `met` or `MISSED` for the goal. `WORSE` marks a ratio that was more than 15% worse than in
  the previous run.

[Performance notes](design/performance-notes.md) analyzes the missed goals for requests and memory.
";

/// Describes the build and the CPU, for the "Last run" line.
fn build_and_cpu() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("unknown CPU", |(_, model)| model);
    let profiled = if std::env::var_os("AIKV_PROFILED").is_some() {
        "profile-guided build (`make profile`)"
    } else {
        "default `make` build"
    };
    format!(", {profiled}, {model}.")
}

/// Returns the median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Starts a server; see [`ServerProcess::start`].
pub fn start(kind: ServerKind, extra: &[&str]) -> ServerProcess {
    ServerProcess::start(kind, extra)
}
