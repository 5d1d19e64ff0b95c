//! `make bench`: compares AiKv with other servers in a single run.
//!
//! The server is pinned to one core and the client to another. Absolute times mean little on a shared
//! machine, so the main result is a ratio: AiKv's CPU time per request divided by that of the best baseline.
//! The kernel's accounting provides the CPU time. CPU time is measured over several rounds in which the
//! servers take turns.
//!
//! # Environment
//!
//! - `AIKV_REFERENCES=DIR` holds the baselines `redis-8` and `valkey`, and `rejson.so` for the JSON
//!   benchmarks. The latency of search and JSON also needs `redisearch.so`. The default is
//!   `target/references`. A missing reference is left out.
//! - `AIKV_PROGRAM=PATH` selects the AiKv binary.
//! - `AIKV_SCALE=FACTOR` multiplies the 22 million keys of the snapshot benchmark.
//! - `AIKV_BULLMQ=DIR` enables the BullMQ benchmark (see the `queue` module).
//!
//! If kevy is installed (`cargo install kevy`), it is shown but does not count toward the ratios.
//!
//! # Options
//!
//! - `--only TEXT` runs the benchmarks whose name contains the text, and can be repeated. `--list` prints the
//!   names.
//! - `--baseline COMMAND` replaces the default baselines, for example with another AiKv build, and can be
//!   repeated. A command may include options and may start with `env NAME=VALUE`. A baseline that does not
//!   support a command is left out of that request benchmark. The other benchmarks need full support; use
//!   `--only` to avoid them.
//! - `--dir DIR` puts the servers' files below that directory, to measure another disk.
//! - `--rounds N` sets the number of rounds of the request and latency benchmarks.
//! - `--timeout SECONDS` limits each benchmark. One that fails or times out does not stop the others.
//! - `--write` updates `benches/results.md` after each benchmark, along with the tables and charts of
//!   `docs/reference/performance.md`. Rows that were not run are kept.
//! - `--search DIR` runs the search benchmarks instead, on the datasets in that directory. The default
//!   baseline is `redis-8` with `redisearch.so` and `rejson.so`.
//! - `--features` runs the benchmarks of vectors, search, JSON and the other features instead, on generated
//!   data. The default baseline is `redis-8` with all four modules.
//! - `--train` compares nothing and only runs a training workload for `make portable`.
//!
//! The exit code is 1 only if a benchmark cannot run. Two processes of the same binary can differ by 10%, so
//! judging a change is left to `make bench-regression`.
#![allow(clippy::disallowed_types)] // Benchmarks measure real time.

mod aof;
mod client;
mod features;
mod fixed_rate;
mod freeing;
mod json;
mod light;
mod load;
mod objects;
mod probes;
mod production;
mod publish;
mod queue;
mod replication;
mod report;
mod search;
mod server;
mod snapshots;
mod table;
mod train;
mod watchdog;
mod worst_cases;

use production::latency;
use report::{Report, Section};
use server::{BenchServer, ServerKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
pub(crate) use table::BenchResult;

/// Default time limit of one benchmark. The snapshots of 22 million keys take longest.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1200);

/// Command-line options.
#[derive(Default)]
struct BenchOptions {
    /// Empty if all benchmarks run.
    only: Vec<String>,
    /// `None` selects the reference servers.
    baselines: Option<Vec<ServerKind>>,
    rounds: usize,
    timeout: Duration,
    write: bool,
    train: bool,
    features: bool,
    list: bool,
    /// The directory of the datasets, if the search benchmarks run instead of the others.
    search: Option<PathBuf>,
}

/// A run of the selected benchmarks.
struct Run {
    options: BenchOptions,
    /// The servers besides AiKv, in column order.
    servers: Vec<ServerKind>,
    /// The content of `benches/results.md`, updated with the new results.
    recorded: Report,
    /// Only the new results.
    measured: Report,
    /// The benchmarks that failed or timed out.
    failures: Vec<String>,
}

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

fn main() {
    // Cargo starts a benchmark in the directory of its package, but the arguments come from the Makefile.
    std::env::set_current_dir(repository()).expect("enter the repository");
    let options = parse_options();
    server::pin_client();
    if options.train {
        return train::train();
    }
    let run = match options.search.clone() {
        Some(datasets) => run_search(options, &datasets),
        None if options.features => run_features(options),
        None => run_general(options),
    };
    println!("\n{}", run.measured.format_sections());
    if !run.failures.is_empty() {
        eprintln!("Failed: {}", run.failures.join("; "));
        std::process::exit(1);
    }
}

fn run_general(options: BenchOptions) -> Run {
    let baselines = options.baselines.clone().unwrap_or_else(server::default_baselines);
    let json = [ServerKind::RedisJson].into_iter().filter(ServerKind::is_installed);
    let kevy = server::kevy();
    let with_kevy: Vec<ServerKind> = baselines.iter().copied().chain(kevy).collect();
    let recorded = Report::read(&baselines);
    let (rounds, servers) = (options.rounds, baselines.iter().copied().chain(json).chain(kevy).collect());
    let mut run = Run { options, servers, recorded, measured: Report::new(&baselines), failures: Vec::new() };
    for benchmark in load::BENCHMARKS.iter().chain(worst_cases::BENCHMARKS) {
        run.measure(benchmark.name, &report::REQUESTS, || {
            let mut result = load::run(benchmark, &with_kevy, rounds);
            result.reference = kevy.and_then(|_| result.baselines.pop());
            vec![result]
        });
    }
    for benchmark in json::BENCHMARKS.iter().filter(|_| ServerKind::RedisJson.is_installed()) {
        run.measure(benchmark.name, &report::REQUESTS, || {
            vec![json::in_json_column(load::run(benchmark, &[ServerKind::RedisJson], rounds), &baselines)]
        });
    }
    for probe in probes::PROBES {
        run.measure(probe.name, probe.section, || (probe.run)(&baselines));
    }
    run.measure(latency::STRINGS.name, &report::LATENCY, || latency::STRINGS.compare(&baselines, rounds));
    let redis = [ServerKind::RedisSearch];
    run.servers = redis.into();
    for workload in latency::WITH_MODULES.iter().filter(|_| redis[0].is_installed()) {
        run.measure(workload.name, &report::MODULE_LATENCY, || workload.compare(&redis, rounds));
    }
    run
}

fn run_search(options: BenchOptions, datasets: &Path) -> Run {
    let mut run = Run::against(ServerKind::RedisSearch, options);
    let baselines = run.servers.clone();
    for workload in search::WORKLOADS {
        run.measure(workload.name, workload.section, || workload.compare(&baselines, datasets));
    }
    run
}

fn run_features(options: BenchOptions) -> Run {
    let mut run = Run::against(ServerKind::RedisModules, options);
    let (baselines, rounds) = (run.servers.clone(), run.options.rounds);
    for family in features::FAMILIES {
        run.measure(family.name, &report::FEATURES, || family.compare(&baselines, rounds));
    }
    run
}

impl Run {
    /// Starts a run whose default baseline is Redis with modules.
    fn against(redis: ServerKind, options: BenchOptions) -> Run {
        let installed = [redis].into_iter().filter(ServerKind::is_installed);
        let servers = options.baselines.clone().unwrap_or_else(|| installed.collect());
        if options.write && servers != [redis] {
            usage_error(&format!("--write needs the references redis-8 and {}", redis.modules().join(", ")));
        }
        let (measured, recorded) = (Report::new(&servers), Report::read(&servers));
        Run { options, servers, measured, recorded, failures: Vec::new() }
    }

    /// Runs a benchmark if it is selected, and records its results.
    fn measure(&mut self, name: &str, section: &Section, benchmark: impl FnOnce() -> Vec<BenchResult>) {
        if !self.options.only.is_empty() && !self.options.only.iter().any(|filter| name.contains(filter)) {
            return;
        }
        let Some(results) = watchdog::run(name, self.options.timeout, benchmark) else {
            return self.failures.push(name.to_owned());
        };
        let run = self.recorded.register_run();
        for result in results {
            let row = result.to_row(&self.servers, run);
            println!("  {}: {}", row.name(), row.describe());
            self.recorded.insert(section, row.clone());
            self.measured.insert(section, row);
        }
        if self.options.write {
            self.recorded.write();
        }
    }
}

fn parse_options() -> BenchOptions {
    let mut options = BenchOptions { rounds: 5, timeout: DEFAULT_TIMEOUT, ..BenchOptions::default() };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().unwrap_or_else(|| usage_error(&format!("{arg} needs a value")));
        let mut number = || {
            let number = value().parse::<u64>().ok().filter(|number| *number > 0);
            number.unwrap_or_else(|| usage_error(&format!("{arg} needs a positive integer")))
        };
        match arg.as_str() {
            "--rounds" => options.rounds = number() as usize,
            "--timeout" => options.timeout = Duration::from_secs(number()),
            "--only" => options.only.push(value()),
            "--baseline" => options.baselines.get_or_insert_default().push(parse_baseline(&value())),
            "--dir" => use_directory(&value()),
            "--write" => options.write = true,
            "--train" => options.train = true,
            "--features" => options.features = true,
            "--list" => options.list = true,
            "--search" => options.search = Some(value().into()),
            // Passed by `cargo bench`.
            "--bench" => {}
            other => usage_error(&format!("Unknown option {other}")),
        }
    }
    let names = benchmark_names(&options);
    if options.list {
        println!("{}", names.join("\n"));
        std::process::exit(0);
    }
    if let Some(filter) = options.only.iter().find(|filter| !names.iter().any(|name| name.contains(*filter)))
    {
        usage_error(&format!("No benchmark has '{filter}' in its name. --list prints the names"));
    }
    options
}

fn use_directory(dir: &str) {
    if let Err(error) = tempfile::tempdir_in(dir) {
        usage_error(&format!("Cannot use --dir {dir}: {error}"));
    }
    let dir = std::path::absolute(dir).expect("the directory exists");
    tempfile::env::override_temp_dir(&dir).unwrap_or_else(|_| usage_error("--dir may be given only once"));
}

fn parse_baseline(command: &str) -> ServerKind {
    let baseline = server::find_baseline(command.split_whitespace());
    baseline.unwrap_or_else(|| usage_error(&format!("`{command} --version` failed")))
}

fn benchmark_names(options: &BenchOptions) -> Vec<&'static str> {
    if options.search.is_some() {
        return search::WORKLOADS.iter().map(|workload| workload.name).collect();
    }
    if options.features {
        return features::FAMILIES.iter().map(|family| family.name).collect();
    }
    let requests = load::BENCHMARKS
        .iter()
        .chain(worst_cases::BENCHMARKS)
        .chain(json::BENCHMARKS)
        .map(|benchmark| benchmark.name);
    let latencies =
        [&latency::STRINGS].into_iter().chain(latency::WITH_MODULES).map(|workload| workload.name);
    requests.chain(probes::PROBES.iter().map(|probe| probe.name)).chain(latencies).collect()
}

fn usage_error(message: &str) -> ! {
    eprintln!("{message}");
    std::process::exit(2);
}

/// Returns the median, or NaN if there are no values.
pub(crate) fn median(values: Vec<f64>) -> f64 {
    percentile(values, 50.0)
}

/// Returns the value that `percent` of the values are below, or NaN if there are none.
pub(crate) fn percentile(mut values: Vec<f64>, percent: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get((values.len() as f64 * percent / 100.0) as usize).copied().unwrap_or(f64::NAN)
}

/// Starts a server; see [`BenchServer::start`].
pub(crate) fn start(kind: ServerKind, extra: &[&str]) -> BenchServer {
    BenchServer::start(kind, extra)
}
