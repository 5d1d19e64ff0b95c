//! Renders selected rows of `docs/reference/performance.md` as SVG bar charts. Runs no benchmarks.

use std::fmt::Write;

/// A bar chart in `docs/`.
pub struct Chart {
    /// The file name, without a directory.
    pub file: &'static str,
    /// The plotted rows: name in the table, label in the chart, and unit. Rows without a result are left out.
    rows: &'static [(&'static str, &'static str, &'static str)],
}

/// The charts that `make bench` and `make docs` write.
pub const CHARTS: [Chart; 3] = [
    Chart { file: "performance.svg", rows: WITHOUT_PERSISTENCE },
    Chart { file: "performance-production.svg", rows: PRODUCTION },
    Chart { file: "performance-recall.svg", rows: RECALL },
];

const RECALL: &[(&str, &str, &str)] = &[
    ("FT.SEARCH at recall 0.96", "HNSW, recall 0.96", "µs CPU"),
    ("FT.SEARCH at recall 0.99", "HNSW, recall 0.99", "µs CPU"),
    ("VSIM at recall 0.96", "VSIM, recall 0.96", "µs CPU"),
    ("VSIM at recall 0.99", "VSIM, recall 0.99", "µs CPU"),
];

const PRODUCTION: &[(&str, &str, &str)] = &[
    ("GET pipeline 1, fsync everysec", "GET with AOF", "µs CPU"),
    ("SET pipeline 1, fsync everysec", "SET with AOF", "µs CPU"),
    ("SET pipeline 64, fsync everysec", "pipelined SET, AOF", "µs CPU"),
    ("SET p99 at 30,000 requests/s", "SET with AOF, p99", "ms"),
    ("extra memory under writes, share of dataset, thread", "BGSAVE, extra RAM", "% of the dataset"),
    ("longest SET during BGSAVE, thread", "BGSAVE, longest SET", "ms"),
    ("GET, main thread", "GET, io-threads 2", "µs in main thread"),
    ("replicated SET, 1 client", "replicated SET", "ms"),
    ("resident memory per key, values of 33 to 128 B", "RSS, 33 to 128 B", "bytes per key"),
    ("resident memory per key, values of 513 to 4096 B", "RSS, 513 to 4096 B", "bytes per key"),
];

const WITHOUT_PERSISTENCE: &[(&str, &str, &str)] = &[
    ("GET pipeline 64", "GET, pipelined", "µs CPU"),
    ("SET pipeline 64", "SET, pipelined", "µs CPU"),
    ("GET pipeline 1", "GET, no pipelining", "µs CPU"),
    ("GET of 64 KiB", "GET of 64 KiB", "µs CPU"),
    ("HGET, hashes of 20", "HGET, 20 fields", "µs CPU"),
    ("ZADD pipeline 64", "ZADD", "µs CPU"),
    ("HGETALL_50 pipeline 16", "HGETALL, 50 fields", "µs CPU"),
    ("EVALSHA pipeline 16", "EVALSHA", "µs CPU"),
    ("BullMQ, add and process a job", "BullMQ job", "µs CPU"),
    ("resident memory per key, 16 B + 16 B, 1M keys", "RSS, small keys", "bytes per key"),
    ("user hash", "memory, user hash", "bytes per key"),
];

/// Colors for both light and dark backgrounds.
const STYLE: &str = "text{fill:#1b2422}.s{fill:#66716e}.b0{fill:#0d9488}.b1{fill:#a9b4b0}.b2{fill:#c9d1ce}\
    .b3{fill:#dfe4e2}@media(prefers-color-scheme:dark){text{fill:#e6ecea}.s{fill:#8d9a96}.b0{fill:#2dd4bf}\
    .b1{fill:#5d6b67}.b2{fill:#45514e}.b3{fill:#343e3b}}";
/// Number of servers for which `STYLE` has a color.
const MAX_SERVERS: usize = 4;
/// The x coordinate at which bars start, and the width of the longest bar in a row.
const LEFT: f64 = 170.0;
const LONGEST: f64 = 430.0;
const BAR: usize = 15;
const GAP: usize = 14;

/// Splits a Markdown table row into trimmed cells.
pub fn cells(line: &str) -> Vec<&str> {
    line.trim().trim_matches('|').split('|').map(str::trim).collect()
}

/// Returns the servers that have a value in the named row, with those values.
fn row_values<'a>(document: &'a str, name: &str) -> Vec<(&'a str, f64)> {
    let mut head = Vec::new();
    for cells in document.lines().filter(|line| line.starts_with("| ")).map(cells) {
        if cells[0] == "benchmark" {
            head = cells;
        } else if cells[0] == name {
            // The last three columns are the ratio, the goal and the status.
            return (2..head.len() - 3).filter_map(|i| Some((head[i], cells[i].parse().ok()?))).collect();
        }
    }
    Vec::new()
}

impl Chart {
    /// Returns the SVG for the Markdown tables in `document`.
    pub fn render(&self, document: &str) -> String {
        plot(document, self.rows)
    }
}

fn plot(document: &str, rows: &[(&str, &str, &str)]) -> String {
    let mut servers = Vec::new();
    for (server, _) in rows.iter().flat_map(|(name, ..)| row_values(document, name)) {
        if !servers.contains(&server) && servers.len() < MAX_SERVERS {
            servers.push(server);
        }
    }
    let (mut body, mut y) = (String::new(), 40);
    for &(name, label, unit) in rows {
        let with_color = |(server, value)| Some((servers.iter().position(|name| *name == server)?, value));
        let values: Vec<(usize, f64)> =
            row_values(document, name).into_iter().filter_map(with_color).collect();
        if values.is_empty() {
            continue;
        }
        let max_value = values.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
        let middle = y + values.len() * BAR / 2 + 5;
        write!(body, "<text x=\"{}\" y=\"{middle}\" text-anchor=\"end\">{label}</text>", LEFT - 10.0)
            .expect(INFALLIBLE);
        for (i, value) in values {
            let (width, end) = (LONGEST * value / max_value, LEFT + LONGEST * value / max_value + 7.0);
            let (shown, baseline) = (format_value(value), y + BAR - 3);
            let (class, unit) = if i == 0 { ("", unit) } else { (" class=\"s\"", "") };
            write!(
                body,
                "<rect class=\"b{i}\" x=\"{LEFT}\" y=\"{y}\" width=\"{width:.0}\" height=\"{}\" rx=\"3\"/>\
                 <text{class} x=\"{end:.0}\" y=\"{baseline}\" font-size=\"12\">{shown} {unit}</text>",
                BAR - 2
            )
            .expect(INFALLIBLE);
            y += BAR;
        }
        body.push('\n');
        y += GAP;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 760 {y}\" \
         font-family=\"system-ui, sans-serif\" font-size=\"14\"><style>{STYLE}</style>\n{}\n{body}</svg>\n",
        legend(&servers)
    )
}

fn legend(servers: &[&str]) -> String {
    let (mut out, mut x) = (String::new(), LEFT as usize);
    for (i, name) in servers.iter().enumerate() {
        let text = x + 18;
        write!(
            out,
            "<rect class=\"b{i}\" x=\"{x}\" y=\"6\" width=\"12\" height=\"12\" rx=\"3\"/>\
             <text x=\"{text}\" y=\"17\">{name}</text>"
        )
        .expect(INFALLIBLE);
        x = text + 8 * name.len() + 20;
    }
    write!(out, "<text class=\"s\" x=\"{x}\" y=\"17\">lower is better</text>").expect(INFALLIBLE);
    out
}

fn format_value(value: f64) -> String {
    let decimals = match value {
        ..10.0 => 2,
        ..20.0 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}

const INFALLIBLE: &str = "writing to a String cannot fail";
