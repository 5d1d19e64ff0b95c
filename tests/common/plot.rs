//! Renders selected rows of `docs/performance.md` as the SVG bar chart in the README. Runs no benchmarks.

use std::fmt::Write;

/// The plotted rows: name in the table, label in the chart, and unit.
const PLOTTED_ROWS: [(&str, &str, &str); 11] = [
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
fn cells(line: &str) -> Vec<&str> {
    line.trim().trim_matches('|').split('|').map(str::trim).collect()
}

/// Returns the SVG chart for a Markdown benchmark table.
pub fn plot(table: &str) -> String {
    let row = |name: &str| table.lines().map(cells).find(|cells| cells[0] == name);
    let head = row("benchmark").expect("the table has a head");
    // The last three columns are the ratio, the goal and the verdict.
    let servers = &head[2..(head.len() - 3).min(2 + MAX_SERVERS)];
    let (mut body, mut y) = (String::new(), 40);
    for (name, label, unit) in PLOTTED_ROWS {
        let Some(cells) = row(name) else { continue };
        let parse_value = |i: usize| Some((i, cells[2 + i].parse::<f64>().ok()?));
        let values: Vec<(usize, f64)> = (0..servers.len()).filter_map(parse_value).collect();
        let max_value = values.iter().map(|(_, value)| *value).fold(0.0, f64::max);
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
        legend(servers)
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
    if value < 20.0 { format!("{value:.2}") } else { format!("{value:.0}") }
}

const INFALLIBLE: &str = "writing to a String cannot fail";
