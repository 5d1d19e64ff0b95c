//! The plot in README: some rows of docs/performance.md as bars, AiKv beside its peers. Measures nothing.

use std::fmt::Write;

/// Rows that are shown, their names there, and their unit.
const SHOWN: [(&str, &str, &str); 11] = [
    ("GET pipeline 64", "GET, pipelined", "µs of CPU"),
    ("SET pipeline 64", "SET, pipelined", "µs of CPU"),
    ("GET pipeline 1", "GET, one at a time", "µs of CPU"),
    ("GET of 64 KiB", "GET of 64 KiB", "µs of CPU"),
    ("HGET, hashes of 20", "HGET, 20 fields", "µs of CPU"),
    ("ZADD pipeline 64", "ZADD", "µs of CPU"),
    ("HGETALL_50 pipeline 16", "HGETALL, 50 fields", "µs of CPU"),
    ("EVALSHA pipeline 16", "EVALSHA", "µs of CPU"),
    ("BullMQ, a job added and worked", "a job of BullMQ", "µs of CPU"),
    ("resident memory per key, 16 B + 16 B, 1M keys", "memory of small keys", "bytes a key"),
    ("hash of a user", "memory of a hash", "bytes a key"),
];

/// Colours that can be read on light and on dark ground.
const STYLE: &str = "text{fill:#1b2422}.s{fill:#66716e}.b0{fill:#0d9488}.b1{fill:#a9b4b0}.b2{fill:#c9d1ce}\
    .b3{fill:#dfe4e2}@media(prefers-color-scheme:dark){text{fill:#e6ecea}.s{fill:#8d9a96}.b0{fill:#2dd4bf}\
    .b1{fill:#5d6b67}.b2{fill:#45514e}.b3{fill:#343e3b}}";
/// Servers for which there is a colour.
const SERVERS_MAX: usize = 4;
/// Where bars begin, and how long the longest of a row is.
const LEFT: f64 = 170.0;
const LONGEST: f64 = 430.0;
const BAR: usize = 15;
const GAP: usize = 14;

/// The cells of a row of the table, without its edges.
fn cells(line: &str) -> Vec<&str> {
    line.trim().trim_matches('|').split('|').map(str::trim).collect()
}

/// The plot of a table.
pub fn plot(table: &str) -> String {
    let row = |name: &str| table.lines().map(cells).find(|cells| cells[0] == name);
    let head = row("measure").expect("the table has a head");
    // Behind the servers come ratio, goal and verdict.
    let servers = &head[2..(head.len() - 3).min(2 + SERVERS_MAX)];
    let (mut body, mut y) = (String::new(), 40);
    for (name, label, unit) in SHOWN {
        let Some(cells) = row(name) else { continue };
        let figure = |at: usize| Some((at, cells[2 + at].parse::<f64>().ok()?));
        let figures: Vec<(usize, f64)> = (0..servers.len()).filter_map(figure).collect();
        let most = figures.iter().map(|(_, figure)| *figure).fold(0.0, f64::max);
        let middle = y + figures.len() * BAR / 2 + 5;
        write!(body, "<text x=\"{}\" y=\"{middle}\" text-anchor=\"end\">{label}</text>", LEFT - 10.0)
            .expect(FITS);
        for (at, figure) in figures {
            let (width, end) = (LONGEST * figure / most, LEFT + LONGEST * figure / most + 7.0);
            let (shown, baseline) = (show(figure), y + BAR - 3);
            let (class, unit) = if at == 0 { ("", unit) } else { (" class=\"s\"", "") };
            write!(
                body,
                "<rect class=\"b{at}\" x=\"{LEFT}\" y=\"{y}\" width=\"{width:.0}\" height=\"{}\" rx=\"3\"/>\
                 <text{class} x=\"{end:.0}\" y=\"{baseline}\" font-size=\"12\">{shown} {unit}</text>",
                BAR - 2
            )
            .expect(FITS);
            y += BAR;
        }
        body.push('\n');
        y += GAP;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 760 {y}\" font-family=\"system-ui, sans-serif\" \
         font-size=\"14\"><style>{STYLE}</style>\n{}\n{body}</svg>\n",
        legend(servers)
    )
}

fn legend(servers: &[&str]) -> String {
    let (mut out, mut x) = (String::new(), LEFT as usize);
    for (at, name) in servers.iter().enumerate() {
        let text = x + 18;
        write!(
            out,
            "<rect class=\"b{at}\" x=\"{x}\" y=\"6\" width=\"12\" height=\"12\" rx=\"3\"/>\
             <text x=\"{text}\" y=\"17\">{name}</text>"
        )
        .expect(FITS);
        x = text + 8 * name.len() + 20;
    }
    write!(out, "<text class=\"s\" x=\"{x}\" y=\"17\">less is better</text>").expect(FITS);
    out
}

fn show(figure: f64) -> String {
    if figure < 20.0 { format!("{figure:.2}") } else { format!("{figure:.0}") }
}

const FITS: &str = "strings take all";
