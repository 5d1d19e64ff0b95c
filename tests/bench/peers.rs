//! `make bench`: AiKv beside other servers in one run. `AIKV_PEERS=COMMAND:COMMAND` names them; a command may
//! have options, and begin with `env NAME=VALUE`. Without it they are redis-server and valkey-server, where
//! they are installed. The server is pinned to one core and the client to another; what counts is the ratio of
//! server CPU per request to the best of the peers, as the kernel accounts it, because absolute times mean
//! nothing on a shared machine. Figures of CPU come from several rounds in which the servers take turns.
//! A peer that does not know a command is left out of its row; other measures it has to know (`--only`).
//! The nearest rival in Rust, kevy (`cargo install kevy`), is shown where it is installed, but not counted.
//!
//! JSON is compared with the Redis that `AIKV_REJSON=PROGRAM:MODULE` names, and left out without that; so is
//! BullMQ without `AIKV_BULLMQ` (queue.rs).
//! `--only WORD` runs the rows whose name holds the word, `--rounds N` sets the rounds, `--write` renews
//! docs/performance.md and its plot, in which rows that were not run stay as long as the peers are the same.
//! `--train` compares nothing, and only makes the server do what it is for (`make profile`).
//! The exit code is 1 if a row is worse than in that table, or misses a goal that it did not miss there.
//! A kind of request that seems worse is measured three times, and the middle run counts: two processes of one
//! program can differ by a tenth.

mod client;
mod freeing;
mod json;
mod load;
mod log;
mod objects;
mod peer;
#[path = "../support/plot.rs"]
mod plot;
#[path = "../support/port.rs"]
mod port;
mod probes;
mod publish;
mod queue;
mod replication;
mod snapshots;
mod table;
mod train;

use peer::{Kind, Peer};
use std::path::{Path, PathBuf};
use table::Earlier;
pub use table::{Limit, Line};

/// What the command line asks for.
struct Options {
    only: Option<String>,
    rounds: usize,
    write: bool,
    train: bool,
}

fn main() {
    let options = parse_options();
    if options.train {
        peer::pin_client();
        return train::train();
    }
    let rivals = peer::rivals();
    let json = [Kind::RedisJson].into_iter().filter(Kind::is_installed);
    let nearest = peer::nearest();
    let peers: Vec<Kind> = rivals.iter().copied().chain(json).chain(nearest).collect();
    let with_nearest: Vec<Kind> = rivals.iter().copied().chain(nearest).collect();
    peer::pin_client();
    let earlier = std::fs::read_to_string(docs().join("performance.md")).unwrap_or_default();
    let earlier = Earlier::read(&earlier, &peers, &machine());
    if earlier.is_empty() {
        println!(
            "docs/performance.md is of other peers, another processor or kind of build: only goals count"
        );
        assert!(!options.write || options.only.is_none(), "some rows alone cannot take its place");
    }
    let mut lines = Vec::new();
    let mut add = |line: Line| {
        line.print(&peers);
        lines.push(line);
    };
    for row in load::ROWS.iter().filter(|row| wanted(&options, row.name)) {
        add(earlier.confirmed(|| {
            let mut line = load::run(row, &with_nearest, options.rounds);
            line.beside = nearest.and_then(|_| line.theirs.pop());
            line
        }));
    }
    if Kind::RedisJson.is_installed() {
        let rows = json::ROWS.iter().filter(|row| wanted(&options, row.name));
        rows.for_each(|row| {
            add(json::in_last_column(load::run(row, &[Kind::RedisJson], options.rounds), &rivals))
        });
    }
    for probe in probes::PROBES.iter().filter(|probe| wanted(&options, probe.0)) {
        (probe.1)(&rivals).into_iter().for_each(&mut add);
    }
    report(&lines, &peers, &earlier, options.write);
}

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

/// Prints the table, writes it if that is wanted, and ends the process with what the comparison says.
fn report(lines: &[Line], peers: &[Kind], earlier: &Earlier, write: bool) {
    let table = earlier.table(lines, peers);
    println!("\n{table}");
    if write {
        let version = env!("CARGO_PKG_VERSION");
        let text = format!("{HEAD}\nLast run: AiKv {version}{}\n\n{}", machine(), earlier.merge(&table));
        let plot = plot::plot(&text);
        std::fs::write(docs().join("performance.md"), text).expect("docs can be written");
        std::fs::write(docs().join("performance.svg"), plot).expect("docs can be written");
    }
    let failures = earlier.failures(lines);
    if !failures.is_empty() {
        eprintln!("\nWORSE than in docs/performance.md, or newly missed: {}", failures.join("; "));
        std::process::exit(1);
    }
}

fn parse_options() -> Options {
    let mut options = Options { only: None, rounds: 5, write: false, train: false };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--only" => options.only = args.next(),
            "--rounds" => options.rounds = args.next().and_then(|n| n.parse().ok()).unwrap_or(5),
            "--write" => options.write = true,
            "--train" => options.train = true,
            // Given by `cargo bench`.
            "--bench" => {}
            other => {
                eprintln!("unknown option {other}");
                std::process::exit(2);
            }
        }
    }
    options
}

fn wanted(options: &Options, name: &str) -> bool {
    options.only.as_ref().is_none_or(|word| name.contains(word.as_str()))
}

const HEAD: &str = "# Performance\n\nWritten by `make bench`: AiKv beside its peers in one run on one machine, \
the server pinned to one core, the client to another. CPU figures are microseconds of server CPU per request \
as the kernel accounts them; only ratios mean something on a shared machine. Goals are set by the best of Redis \
and Valkey; kevy is the nearest rival in Rust.\n";

/// How it was built, and where it is measured.
fn machine() -> String {
    let processor = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = processor.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown processor", |(_, model)| model);
    let profiled = if std::env::var_os("AIKV_PROFILED").is_some() {
        "built with a profile (`make profile`)"
    } else {
        "as `make` builds it"
    };
    format!(", {profiled}, {model}.")
}

/// The middle one of some figures.
pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Starts a server for a probe.
pub fn start(kind: Kind, extra: &[&str]) -> Peer {
    Peer::start(kind, extra)
}
