//! Reads and writes `benches/results.md`, which has one table for each configuration. A run replaces only the
//! rows that it has measured, so each row names its run.

use crate::repository;
use crate::server::ServerKind;
use crate::table::{Row, format_table, parse_table};
use aikv_testkit::plot;
use std::collections::BTreeMap;

/// A table, and the configuration in which its rows are measured.
pub struct Section {
    title: &'static str,
    configuration: &'static str,
}

pub const EVERYSEC: Section = Section {
    title: "Requests with an AOF",
    configuration: "\
All servers write an AOF with `appendfsync everysec`, the default of Redis. Automatic rewrites and
save points are off. 50 connections read or overwrite 1M keys with values of 64 bytes. The rows `light load`
have one client and one key.",
};

pub const LATENCY: Section = Section {
    title: "Latency",
    configuration: "\
All servers run with `appendfsync always`, and hold 1M keys with values of 64 bytes. 25 connections send
10,000 GETs per second, and 25 others as many SETs. Each latency counts from the time at which the request was
due, so a stall counts for every request that it delays. A rewrite shares the server's one core.",
};

pub const MODULE_LATENCY: Section = Section {
    title: "Latency of search and JSON",
    configuration: "\
The method is that of the other latency rows, and Redis has the search and JSON modules. The search rows have
20,000 texts, with 500 queries of two words and 500 replaced texts per second. The JSON rows have 100,000
documents of 1 KiB, with 5,000 reads of a whole document and 5,000 increments per second.",
};

pub const SNAPSHOTS: Section = Section {
    title: "Snapshots under load",
    configuration: "\
Each server runs BGSAVE without an AOF and may use both cores. Values have 100 bytes, and a client sends
50,000 random GETs or SETs per second. `thread` and `fork` are AiKv's `snapshot-method`; the other servers
always fork. Extra memory is the peak of the growth in resident memory plus the private pages of the child
process.",
};

pub const IO_THREADS: Section = Section {
    title: "I/O threads",
    configuration: "\
The servers run with `io-threads 2` and without persistence, and serve 200 connections without pipelining. The
main thread has one core, and the other threads share the second one with the client. Two cores cannot show
scaling, so there is no throughput figure. Valkey is left out, because its threads spin while they wait.",
};

pub const CLUSTER: Section = Section {
    title: "Cluster writes",
    configuration: "\
A primary and two replicas share one core and one disk. Each writes a log with `appendfsync everysec`, unless
the row names `always`. CPU time is that of all three.
AiKv replies once two nodes have the write. The others do not wait for replicas, except in the
rows `replicated SET`, where `WAIT 1 0` follows each SET in the same packet. Their clients always connect
to the primary. Latencies are medians.",
};

pub const MEMORY: Section = Section {
    title: "Memory",
    configuration: "\
All servers run without persistence and with their default encodings. `resident` rows show the growth of the
process, and the others that of `used_memory`.",
};

pub const VALUE_SIZES: Section = Section {
    title: "Memory for ranges of sizes",
    configuration: "\
All servers run without persistence. Each size is drawn uniformly from the range that the row names, and keys
have 16 bytes.",
};

pub const REQUESTS: Section = Section {
    title: "Requests without persistence",
    configuration: "\
All servers run on one thread, with **no AOF and no save points**. Most rows use 50 connections and 1M keys.
The rows for small collections use a pipeline of 64.",
};

pub const STALLS: Section = Section {
    title: "Stalls, expiry and idle clients",
    configuration: "\
All servers run without persistence. A shared machine pauses any process now and then, so compare each count
with the row that follows it. An expiry lag of 8000 ms means that the benchmark stopped waiting.",
};

pub const PERSISTENCE: Section = Section {
    title: "Persistence",
    configuration: "\
The `fsync` rows use an AOF with that `appendfsync` policy and no automatic rewrites. The other rows use no
AOF.",
};

pub const REPLICATION: Section = Section {
    title: "Replication",
    configuration: "\
No server uses an AOF. A replica is the same kind of server as its primary, and shares its core. Full resyncs
are diskless.",
};

pub const VECTORS: Section = Section {
    title: "Vectors",
    configuration: "\
The dataset has 50,000 WordNet definitions, embedded with `all-MiniLM-L6-v2` in 384 dimensions. Each of 500
queries returns the 10 nearest vectors by cosine, with a pipeline of 50. The churn rows replace each of 8,000
vectors five times and compare the graph with a new one.
The `ada-002` rows use generated vectors of 1,536 dimensions that share a large component and a mean, like
those of that model. They search 2,000 hashes or 1,000 JSON documents for the 4 nearest vectors.",
};

pub const TEXT: Section = Section {
    title: "Text, tags and numbers",
    configuration: "\
The text dataset has 117,659 hashes from WordNet, with two TEXT fields, a tag and a number. A search returns
the total and the 10 best documents by BM25STD. The JSON dataset has 50,000 small documents.",
};

pub const FEATURES: Section = Section {
    title: "Features on generated data",
    configuration: "\
One connection sends each operation with a pipeline of 8. `benches/compare/features/cases.rs` has the data and
the requests. Approximate searches run with the same options on all servers, so their recall may differ.",
};

const SECTIONS: [&Section; 15] = [
    &EVERYSEC,
    &LATENCY,
    &MODULE_LATENCY,
    &SNAPSHOTS,
    &IO_THREADS,
    &CLUSTER,
    &MEMORY,
    &VALUE_SIZES,
    &REQUESTS,
    &STALLS,
    &PERSISTENCE,
    &REPLICATION,
    &VECTORS,
    &TEXT,
    &FEATURES,
];

const INTRODUCTION: &str = "\
# Benchmark results

`make bench` and `make bench-search` write this file if they run with `ROWS=--write`.
[Performance](../docs/reference/performance.md) presents the results for users.

The ratio is AiKv's result divided by the better of Redis and Valkey. kevy, the closest alternative written in
Rust, does not count.
";

/// Starts each line that describes a run.
const RUN_PREFIX: &str = "- Run ";

/// The rows of one section.
struct Table {
    section: &'static Section,
    rows: Vec<Row>,
}

/// The content of `benches/results.md`.
pub struct Report {
    /// Describes the build, the CPU and the baselines of the current run.
    setup: String,
    /// The description of each run, by the letter in the `run` column.
    runs: BTreeMap<char, String>,
    tables: Vec<Table>,
}

impl Report {
    /// Creates a report without rows.
    pub fn new(baselines: &[ServerKind]) -> Report {
        let tables = SECTIONS.map(|section| Table { section, rows: Vec::new() });
        Report { setup: describe_setup(baselines), runs: BTreeMap::new(), tables: tables.into() }
    }

    /// Reads the recorded results.
    pub fn read(baselines: &[ServerKind]) -> Report {
        let mut report = Report::new(baselines);
        let text = std::fs::read_to_string(repository().join(plot::RESULTS)).expect("read the results");
        for Table { section, rows } in &mut report.tables {
            let body = text.split("\n## ").find(|body| body.lines().next() == Some(section.title));
            *rows = parse_table(body.unwrap_or_default());
        }
        let parse_run = |line: &str| {
            let (letter, description) = line.strip_prefix(RUN_PREFIX)?.split_once(": ")?;
            Some((letter.parse().ok()?, description.to_owned()))
        };
        report.runs = text.lines().filter_map(parse_run).collect();
        report
    }

    /// Returns the letter of the current run. Runs of one version with the same setup share a letter.
    pub fn register_run(&mut self) -> char {
        let description = format!("AiKv {}{}", env!("CARGO_PKG_VERSION"), self.setup);
        let known = self.runs.keys().copied().find(|letter| self.runs[letter] == description);
        let unused = ('A'..='Z').find(|letter| !self.runs.contains_key(letter));
        let letter = known.or(unused).expect("the results come from at most 26 runs");
        self.runs.insert(letter, description);
        letter
    }

    fn rows(&self) -> impl Iterator<Item = &Row> {
        self.tables.iter().flat_map(|table| &table.rows)
    }

    /// Replaces the row of the same name, or appends the row to the section.
    pub fn insert(&mut self, section: &Section, row: Row) {
        let table = self.tables.iter_mut().find(|table| table.section.title == section.title);
        let rows = &mut table.expect("SECTIONS lists every section").rows;
        match rows.iter_mut().find(|old| old.name() == row.name()) {
            Some(old) => *old = row,
            None => rows.push(row),
        }
    }

    /// Formats the sections that have rows.
    pub fn format_sections(&self) -> String {
        let format = |Table { section, rows }: &Table| {
            format!("## {}\n\n{}\n\n{}\n", section.title, section.configuration, format_table(rows))
        };
        self.tables.iter().filter(|table| !table.rows.is_empty()).map(format).collect()
    }

    /// Writes the results, and updates the page and the charts that quote them.
    pub fn write(&self) {
        let runs = self.runs.iter().filter(|(letter, _)| self.rows().any(|row| row.run() == **letter));
        let runs: Vec<_> = runs.map(|(letter, run)| format!("{RUN_PREFIX}{letter}: {run}")).collect();
        let text = format!("{INTRODUCTION}\n{}\n\n{}\n", runs.join("\n"), self.format_sections().trim_end());
        std::fs::write(repository().join(plot::RESULTS), text).expect("write the results");
        for (path, content) in plot::render_documents(repository()) {
            std::fs::write(repository().join(path), content).expect("write the documentation");
        }
    }
}

fn describe_setup(baselines: &[ServerKind]) -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown CPU", |(_, model)| model);
    let build = if std::env::var("AIKV_PROGRAM").is_ok_and(|path| path.ends_with("/dist/aikv")) {
        "packaged build (`make portable`)"
    } else {
        "default `make` build"
    };
    let names: Vec<&str> = baselines.iter().map(ServerKind::name).collect();
    let names = if names.is_empty() { "no other server".to_owned() } else { names.join(" and ") };
    format!(", {build}, on {model}, against {names}.")
}
