//! The stress test, which `make stress` runs. See "The stress test" in `docs/development.md`.
//!
//! A *scenario* has a dataset, server options, *actors* that send requests, and *disturbances*. The scenario
//! runs on the *subject*, and then on a *control*: Redis, or AiKv without its optimizations. A *finding* is a
//! check on which the subject is much worse. The test speaks only RESP, so any build can be the subject.
#![allow(clippy::disallowed_types)] // Server processes run in real time.

mod actors;
mod checks;
mod clients;
mod command_table;
mod datasets;
mod disturbances;
mod draw;
mod known;
mod measure;
mod memory;
mod options;
mod pressure;
mod requests;
mod scenario;
mod servers;
mod session;
mod standby;

use known::KnownFinding;
use measure::Measurement;
use options::Topology;
use servers::{Flavor, Program, SharedFiles};
use session::{Lab, LogEntry, Session};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const DEFAULT_MINUTES: u64 = 10;

/// Returns a variable that `make` has passed on, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn number(name: &str) -> Result<Option<u64>, String> {
    let parse = |text: String| text.parse().map_err(|_| format!("{name} must be a whole number, not {text}"));
    variable(name).map(parse).transpose()
}

/// The selected scenarios.
struct Plan {
    topology: Topology,
    /// The tags of the pairs to run, or `None` for no pairs.
    pairs: Option<Vec<String>>,
    seed: Option<u64>,
    minutes: u64,
}

impl Plan {
    fn from_environment() -> Result<Plan, String> {
        let topology = match variable("MODE").as_deref() {
            None | Some("standalone") => Topology::Standalone,
            Some("ha") => Topology::Ha,
            Some(other) => return Err(format!("MODE must be standalone or ha, not {other}")),
        };
        let seed = number("SEED")?;
        let pairs = match variable("PAIRS").as_deref() {
            Some("none") => None,
            Some(tags) => Some(tags.split_whitespace().map(str::to_owned).collect()),
            None => (seed.is_none() && topology == Topology::Standalone).then(Vec::new),
        };
        Ok(Plan { topology, pairs, seed, minutes: number("MINUTES")?.unwrap_or(DEFAULT_MINUTES) })
    }
}

/// Returns true if there was no new finding. `build` is the release build of this checkout.
fn run(build: &Path, log_dir: &Path) -> Result<bool, String> {
    let (plan, binary) = (Plan::from_environment()?, variable("BINARY"));
    let subject = Program::identify(binary.as_ref().map_or(build, Path::new))?;
    if plan.topology == Topology::Ha && subject.flavor != Flavor::AiKv {
        return Err("only AiKv has HA mode".to_owned());
    }
    // The known findings are defects of AiKv, and must not hide false alarms in a comparison of two Redis.
    let known = if subject.flavor == Flavor::AiKv { include_str!("known-findings.txt") } else { "" };
    let plain = Program { flavor: Flavor::PlainAiKv, ..Program::identify(build)? };
    let redis = Program::identify(&aikv_testkit::reference_path("redis-8"))?;
    let lab = Lab { subject, redis, plain, files: SharedFiles::create() };

    let first_seed = aikv_sys::process::os_random_u64() % 1_000_000_000;
    let log_path = log_dir.join(format!("{first_seed}.jsonl"));
    let log = fs::create_dir_all(log_dir).and_then(|()| File::create(&log_path));
    let log = log.map_err(|error| format!("cannot create {}: {error}", log_path.display()))?;
    println!("Measurements go to {}", log_path.display());
    let command = binary.map_or("make stress".to_owned(), |path| format!("make stress BINARY={path}"));
    let mut session = Session::new(&lab, KnownFinding::parse_list(known), log, command);

    if let Some(tags) = &plan.pairs {
        session.run_pairs(tags)?;
    }
    if let Some(seed) = plan.seed {
        session.run_seed(seed, plan.topology);
    } else {
        let deadline = Instant::now() + Duration::from_secs(60 * plan.minutes);
        for seed in (first_seed..).take_while(|_| Instant::now() < deadline) {
            session.run_seed(seed, plan.topology);
        }
    }
    Ok(session.finish())
}

/// Applies the current checks to the measurements of an earlier run. Prints each finding, even if it is known
/// or did not repeat.
fn replay(path: &str) -> Result<bool, String> {
    let text = fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let mut is_clean = true;
    for line in text.lines() {
        let entry: LogEntry<Measurement> =
            serde_json::from_str(line).map_err(|error| format!("{path}: {error}"))?;
        for finding in checks::compare(&entry.subject, &entry.control) {
            println!("{}: {finding}", entry.label);
            is_clean = false;
        }
    }
    Ok(is_clean)
}

fn main() -> ExitCode {
    let paths: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let result = match (variable("REPLAY"), paths.as_slice()) {
        (Some(path), _) => replay(&path),
        (None, [build, log_dir]) => run(build, log_dir),
        (None, _) => Err("run this program through `make stress`".to_owned()),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("stress: {error}");
            ExitCode::from(2)
        }
    }
}
