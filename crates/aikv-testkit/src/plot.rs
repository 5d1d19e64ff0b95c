//! Renders selected benchmark results as the tables and the SVG bar chart of the performance page. Runs no
//! benchmarks.

use std::fmt::Write;
use std::path::Path;

/// The file with all results, relative to the repository.
pub const RESULTS: &str = "benches/results.md";
const PAGE: &str = "docs/reference/performance.md";
const CHART: &str = "docs/reference/performance.svg";

/// Starts a comment in the page that names a section of the results. The table of that section follows it.
const SECTION_MARKER: &str = "<!-- Results: ";

/// The plotted rows: name in the table, label in the chart, and unit. Rows without a result are left out.
const CHART_ROWS: &[(&str, &str, &str)] = &[
    ("GET pipeline 64", "GET, pipelined", "µs CPU"),
    ("SET pipeline 64", "SET, pipelined", "µs CPU"),
    ("GET pipeline 1", "GET, no pipelining", "µs CPU"),
    ("GET of 64 KiB", "GET of 64 KiB", "µs CPU"),
    ("HGET, hashes of 20", "HGET, 20 fields", "µs CPU"),
    ("ZADD pipeline 64", "ZADD", "µs CPU"),
    ("HGETALL_50 pipeline 16", "HGETALL, 50 fields", "µs CPU"),
    ("EVALSHA pipeline 16", "EVALSHA", "µs CPU"),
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

/// Returns the column name and the content of each cell in the named row.
fn row_cells<'a>(results: &'a str, name: &str) -> Vec<(&'a str, &'a str)> {
    let mut head = Vec::new();
    for cells in results.lines().filter(|line| line.starts_with("| ")).map(cells) {
        if cells[0] == "benchmark" {
            head = cells;
        } else if cells[0] == name {
            return head.into_iter().zip(cells).collect();
        }
    }
    Vec::new()
}

/// Returns the servers that have a value in the named row, with those values.
fn row_values<'a>(results: &'a str, name: &str) -> Vec<(&'a str, f64)> {
    let cells = row_cells(results, name).into_iter().take_while(|(column, _)| !column.starts_with("ratio"));
    cells.filter_map(|(server, value)| Some((server, value.parse().ok()?))).collect()
}

/// Returns the relative path and the up-to-date content of the page and of the chart.
///
/// # Panics
/// Panics if a file cannot be read, or if the page quotes a row that is not in the results.
pub fn render_documents(repository: &Path) -> Vec<(String, String)> {
    let [results, page] =
        [RESULTS, PAGE].map(|path| std::fs::read_to_string(repository.join(path)).expect(path));
    let paragraphs: Vec<_> = page.split("\n\n").map(|text| refresh_paragraph(text, &results)).collect();
    vec![(CHART.to_owned(), plot(&results, CHART_ROWS)), (PAGE.to_owned(), paragraphs.join("\n\n"))]
}

/// Updates a table whose first column is `Benchmark`. The page selects the rows and the columns by name, or
/// a whole section with [`SECTION_MARKER`]. All other paragraphs are handwritten.
fn refresh_paragraph(text: &str, results: &str) -> String {
    if let Some((title, _)) = text.strip_prefix(SECTION_MARKER).and_then(|rest| rest.split_once(" -->")) {
        return format!("{SECTION_MARKER}{title} -->{}", section_table(results, title));
    }
    if !text.starts_with("| Benchmark |") {
        return text.to_owned();
    }
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let head = lines[0].to_lowercase();
    for line in &mut lines[2..] {
        let row = row_cells(results, cells(line)[0]);
        assert!(!row.is_empty(), "{PAGE} quotes a row that is not in {RESULTS}: {line}");
        let cell = |wanted: &str| {
            let found = row.iter().find(|(column, _)| column.to_lowercase().starts_with(wanted));
            found.map_or("", |(_, content)| *content)
        };
        *line = format!("| {} |", cells(&head).into_iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
    lines.join("\n")
}

/// Returns all rows of a section as a table of the page, with a line break before each line. A section that
/// has not been measured has no table.
fn section_table(results: &str, title: &str) -> String {
    let section = results.split("\n## ").find(|body| body.lines().next() == Some(title)).unwrap_or_default();
    let mut rows = section.lines().filter(|line| line.starts_with("| ")).map(cells);
    let Some(head) = rows.next() else { return String::new() };
    let [_name, _unit, servers @ .., _ratio, _run] = &head[..] else { return String::new() };
    let mut table = format!("\n| Benchmark | Unit | {} | Ratio |", servers.join(" | "));
    write!(table, "\n|---|---|{}", "--:|".repeat(servers.len() + 1)).expect(INFALLIBLE);
    for row in rows {
        write!(table, "\n| {} |", row[..row.len() - 1].join(" | ")).expect(INFALLIBLE);
    }
    table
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
    svg(y, &format!("{}\n{body}", legend(&servers)))
}

fn svg(height: usize, body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 760 {height}\" \
         font-family=\"system-ui, sans-serif\" font-size=\"14\"><style>{STYLE}</style>\n{body}</svg>\n"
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

#[cfg(test)]
mod tests {
    use super::refresh_paragraph;

    #[test]
    fn marker_gets_the_table_of_its_section_once_that_is_measured() {
        let marker = "<!-- Results: Latency -->";
        let table = "| benchmark | unit | AiKv | Redis | ratio to best | run |\n|---|---|---|---|---|---|";
        let other = format!("\n## Latency of JSON\n\n{table}\n| JSON.GET p50 | ms | 3 | 4 | 0.75 | A |\n");
        assert_eq!(refresh_paragraph(marker, &other), marker);

        let results =
            format!("{other}\n## Latency\n\nText.\n\n{table}\n| GET p50 | ms | 1 | 2 | 0.50 | A |\n");
        let head = "| Benchmark | Unit | AiKv | Redis | Ratio |\n|---|---|--:|--:|--:|";
        let expected = format!("{marker}\n{head}\n| GET p50 | ms | 1 | 2 | 0.50 |");
        assert_eq!(refresh_paragraph(marker, &results), expected);
        assert_eq!(refresh_paragraph(&expected.replace("0.50", "9"), &results), expected);
    }
}
