//! Reads and writes `docs/reference/performance.md`: a summary, the charts, and one table for each configuration. A run
//! replaces only the rows that it has measured.

use crate::server::ServerKind;
use crate::table::{BenchResult, Row, Status, format_table, parse_table};
use aikv_testkit::plot;
use std::path::{Path, PathBuf};

/// A table, and the configuration in which its rows are measured.
pub struct Section {
    title: &'static str,
    configuration: &'static str,
}

pub const SHIPPED: Section = Section {
    title: "Requests with the shipped configuration",
    configuration: "\
All servers write an AOF with `appendfsync everysec`, like the shipped `config.toml`. Automatic rewrites and
save points are off. 50 connections read or overwrite 1M keys with values of 64 bytes. The latency rows send
requests at a fixed rate and measure from the time at which each was due, so a stall counts for every request
that it delays.",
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
A primary and two replicas share one core. AiKv replies once two of the three nodes have written the command
to their Raft logs. The other servers write nothing to disk and do not wait for replicas, so in the row
`replicated SET` their client sends `WAIT 1 0` after each reply. Latencies are medians.",
};

pub const MEMORY: Section = Section {
    title: "Memory",
    configuration: "\
All servers run without persistence and with their default encodings. `resident` rows show the growth of the
process, and the others that of `used_memory`. Where a row names a range of sizes, each size is drawn
uniformly from that range, and keys have 16 bytes.",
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
    title: "Persistence and replication",
    configuration: "\
The `fsync` rows use an AOF with that `appendfsync` policy and no automatic rewrites. The other rows use no
AOF. A replica is the same kind of server as its primary, and shares its core. Full resyncs are diskless.",
};

/// The search tables are part of handwritten text, between the comments `<!-- title -->` and `<!-- end -->`.
pub const VECTORS: Section = Section { title: "vectors", configuration: "" };
pub const TEXT: Section = Section { title: "text", configuration: "" };

impl Section {
    /// Returns the position of a search table in the page.
    fn marked_range(&self, page: &str) -> std::ops::Range<usize> {
        let marker = format!("<!-- {} -->", self.title);
        let start = page.find(&marker).expect("the table has a start marker") + marker.len();
        start..start + page[start..].find("<!-- end -->").expect("the table has an end marker")
    }
}

const SECTIONS: [&Section; 8] =
    [&SHIPPED, &SNAPSHOTS, &IO_THREADS, &CLUSTER, &MEMORY, &REQUESTS, &STALLS, &PERSISTENCE];

/// The lines of the summary: a label, and the row that it quotes.
const SUMMARY: [(&str, &str); 9] = [
    ("Pipelined SET with an AOF", "SET pipeline 64, fsync everysec"),
    ("Unpipelined SET with an AOF", "SET pipeline 1, fsync everysec"),
    ("p99 latency of SET with an AOF", "SET p99 at 30,000 requests/s"),
    ("Extra memory during BGSAVE", "extra memory under writes, share of dataset, thread"),
    ("Main thread's time per GET with `io-threads 2`", "GET, main thread"),
    ("Latency of a replicated SET", "replicated SET, 1 client"),
    ("Cluster throughput without pipelining", "SET, 50 clients"),
    ("Memory per key with a small value", "resident memory per key, 16 B + 16 B, 1M keys"),
    ("Memory per key with a value of 513 to 4096 bytes", "resident memory per key, values of 513 to 4096 B"),
];

const INTRODUCTION: &str = "\
# Performance

AiKv needs less CPU time than Redis and Valkey for most commands, and less memory for small keys and hashes.
It has no such lead for large values. `make bench` generates this page. A later section explains
[how to read the tables](#reading-the-tables). [Search](#search-and-vector-sets) has its own benchmark.
";

const CHARTS: &str = "\
With the shipped configuration and the other production workloads:

![Results for production workloads](performance-production.svg)

Without persistence:

![CPU time per request and memory per key](performance.svg)
";

const LEGEND: &str = "\
## Reading the tables

Unless stated otherwise, the server is pinned to one core and the client to another. `µs CPU` is microseconds
of server CPU time per request, as accounted by the kernel. On a shared machine, only the ratios are
meaningful.

- **Ratio to best** is AiKv's result divided by the better of Redis and Valkey. Lower is better, except for
  requests/s. kevy, the closest alternative written in Rust, is shown but does not count.
- A **limit** guards against regressions. It is the first recorded ratio plus a margin for noise, 15% for time
  and 5% for memory, and later runs keep it. The status is `WORSE` beyond the limit, and `MISSED` for any
  other goal that is not met.

To measure on your own machine, run:

    make bench                                # all benchmarks; rewrites this file
    make bench ROWS='--only cluster'          # only benchmarks whose name contains the text
    make bench ROWS='--only cluster --write'  # also updates their rows

The [performance notes](../design/performance-notes.md) analyze the CPU time.
";

/// The heading of the last part of the page. `make bench-search` writes that part.
const SEARCH_HEADING: &str = "\n## Search and vector sets\n";

/// The rows of one section.
struct Table {
    section: &'static Section,
    rows: Vec<Row>,
}

/// The content of `docs/reference/performance.md`.
pub struct Report {
    /// Describes the build, the CPU and the baselines. `None` for the search tables, which have no limits.
    setup: Option<String>,
    tables: Vec<Table>,
}

fn docs_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference")
}

fn read_page() -> String {
    std::fs::read_to_string(docs_dir().join("performance.md")).unwrap_or_default()
}

impl Report {
    /// Creates a report without rows.
    pub fn new(baselines: &[ServerKind]) -> Report {
        let tables = SECTIONS.map(|section| Table { section, rows: Vec::new() });
        Report { setup: Some(describe_setup(baselines)), tables: tables.into() }
    }

    /// Reads the recorded results. Returns `None` if they are for other baselines, another build or another
    /// CPU, because the ratios are then not comparable.
    pub fn read(baselines: &[ServerKind]) -> Option<Report> {
        let mut report = Report::new(baselines);
        let text = read_page();
        for Table { section, rows } in &mut report.tables {
            let body = text.split("\n## ").find(|body| body.lines().next() == Some(section.title));
            *rows = parse_table(body.unwrap_or_default());
        }
        text.contains(report.setup.as_ref()?).then_some(report)
    }

    /// Reads the recorded results of the search benchmark.
    pub fn read_search() -> Report {
        let page = read_page();
        let read = |section| Table { section, rows: parse_table(&page[section.marked_range(&page)]) };
        Report { setup: None, tables: [&VECTORS, &TEXT].map(read).into() }
    }

    /// Returns a report with the same sections and no rows.
    pub fn without_rows(&self) -> Report {
        let tables = self.tables.iter().map(|table| Table { section: table.section, rows: Vec::new() });
        Report { setup: self.setup.clone(), tables: tables.collect() }
    }

    pub fn row(&self, name: &str) -> Option<&Row> {
        self.tables.iter().flat_map(|table| &table.rows).find(|row| row.name() == name)
    }

    /// Returns true if the result exceeds its regression limit.
    pub fn is_regression(&self, result: &BenchResult) -> bool {
        result.status(self.row(&result.name)) == Status::Worse
    }

    /// Returns true if the result misses its goal, unless the recorded row already misses it.
    pub fn is_newly_missed(&self, result: &BenchResult) -> bool {
        let previous = self.row(&result.name);
        result.status(previous) == Status::Missed && !previous.is_some_and(Row::is_missed)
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

    /// Writes `docs/reference/performance.md` and its charts.
    pub fn write(&self) {
        let mut page = read_page();
        if let Some(setup) = &self.setup {
            page.replace_range(..page.find(SEARCH_HEADING).unwrap_or(page.len()), &self.format_page(setup));
        } else {
            for Table { section, rows } in &self.tables {
                page.replace_range(section.marked_range(&page), &format!("\n\n{}\n", format_table(rows)));
            }
        }
        for chart in plot::CHARTS {
            std::fs::write(docs_dir().join(chart.file), chart.render(&page)).expect("write the chart");
        }
        std::fs::write(docs_dir().join("performance.md"), page).expect("write the results");
    }

    /// Formats everything before [`SEARCH_HEADING`].
    fn format_page(&self, setup: &str) -> String {
        let quote =
            |(label, name): &(&str, &str)| Some(format!("- {label}: {}\n", self.row(name)?.describe()));
        let summary: String = SUMMARY.iter().filter_map(quote).collect();
        let (version, sections) = (env!("CARGO_PKG_VERSION"), self.format_sections());
        let head = format!("{INTRODUCTION}\n{summary}\nMeasured with AiKv {version}{setup}\n\n{CHARTS}");
        format!("{head}\n{sections}{LEGEND}")
    }
}

fn describe_setup(baselines: &[ServerKind]) -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown CPU", |(_, model)| model);
    let build = if std::env::var_os("AIKV_PROFILED").is_some() {
        "profile-guided build (`make profile`)"
    } else {
        "default `make` build"
    };
    let names: Vec<&str> = baselines.iter().map(ServerKind::name).collect();
    let names = if names.is_empty() { "no other server".to_owned() } else { names.join(" and ") };
    format!(", {build}, on {model}, against {names}.")
}
