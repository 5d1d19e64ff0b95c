//! Benchmark results and their rows in `benches/results.md`.

use crate::server::ServerKind;

/// The result of one benchmark, which is one row of a table.
pub struct BenchResult {
    pub name: String,
    pub aikv: f64,
    /// The baselines' values in column order. NaN if a baseline cannot run the benchmark.
    pub baselines: Vec<f64>,
    /// The value of a server that is shown in the last column but does not count toward the ratio.
    pub reference: Option<f64>,
    pub unit: &'static str,
}

/// The only unit for which a higher value is better.
pub const REQUESTS_PER_SECOND: &str = "requests/s";

impl BenchResult {
    /// Returns AiKv's value divided by that of the best baseline.
    fn ratio(&self) -> Option<f64> {
        let better = if self.unit == REQUESTS_PER_SECOND { f64::max } else { f64::min };
        let best = self.baselines.iter().copied().filter(|value| value.is_finite()).reduce(better)?;
        (best > 0.0).then_some(self.aikv / best)
    }

    /// Formats the result. `servers` names the baselines, followed by the reference server if there is one.
    pub fn to_row(&self, servers: &[ServerKind], run: char) -> Row {
        let values = [(&ServerKind::Aikv, self.aikv)]
            .into_iter()
            .chain(servers.iter().zip(self.baselines.iter().copied()))
            .chain(servers.last().zip(self.reference))
            .filter(|(_, value)| value.is_finite())
            .map(|(server, value)| Measurement {
                server: server.name().to_owned(),
                value: format_value(value),
            });
        Row {
            name: self.name.clone(),
            unit: self.unit.to_owned(),
            values: values.collect(),
            ratio: self.ratio().map(|ratio| format!("{ratio:.2}")).unwrap_or_default(),
            run,
        }
    }
}

fn format_value(value: f64) -> String {
    let decimals = match value.abs() {
        ..10.0 => 3,
        ..1000.0 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}

/// One server's cell in a row.
#[derive(Clone)]
struct Measurement {
    server: String,
    value: String,
}

/// The cells of a table row, as text.
#[derive(Clone)]
pub struct Row {
    name: String,
    unit: String,
    /// AiKv comes first.
    values: Vec<Measurement>,
    ratio: String,
    run: char,
}

impl Row {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the letter of the run that measured this row.
    pub fn run(&self) -> char {
        self.run
    }

    /// Describes the values in one line, such as `0.325 µs CPU (Redis 8.8.0: 0.774)`.
    pub fn describe(&self) -> String {
        let Some((aikv, others)) = self.values.split_first() else { return "no result".to_owned() };
        let others: Vec<_> =
            others.iter().map(|other| format!("{}: {}", other.server, other.value)).collect();
        let others = if others.is_empty() { String::new() } else { format!(" ({})", others.join(", ")) };
        format!("{} {}{others}", aikv.value, self.unit)
    }
}

/// Parses the Markdown table in `text`.
pub fn parse_table(text: &str) -> Vec<Row> {
    let mut lines = text.lines().filter(|line| line.starts_with("| ")).map(aikv_testkit::plot::cells);
    let head = lines.next().unwrap_or_default();
    let parse = |cells: Vec<&str>| {
        let [name, unit, values @ .., ratio, run] = &cells[..] else { return None };
        let values = head.iter().skip(2).zip(values).filter(|(_, value)| !value.is_empty());
        let values = values
            .map(|(server, value)| Measurement { server: server.to_string(), value: value.to_string() });
        let [name, unit, ratio] = [name, unit, ratio].map(|cell| cell.to_string());
        Some(Row { name, unit, values: values.collect(), ratio, run: run.parse().ok()? })
    };
    lines.filter_map(parse).collect()
}

/// Formats a Markdown table, with a column for each server that has a value in any row.
pub fn format_table(rows: &[Row]) -> String {
    let mut servers: Vec<&str> = Vec::new();
    for Measurement { server, .. } in rows.iter().flat_map(|row| &row.values) {
        if !servers.contains(&server.as_str()) {
            servers.push(server);
        }
    }
    let line = |cells: &[&[&str]]| format!("| {} |\n", cells.concat().join(" | "));
    let mut out = line(&[&["benchmark", "unit"], &servers, &["ratio to best", "run"]]);
    out += &format!("|{}\n", "---|".repeat(servers.len() + 4));
    for row in rows {
        let value_of = |server: &&str| row.values.iter().find(|cell| cell.server == *server);
        let values: Vec<&str> =
            servers.iter().map(|server| value_of(server).map_or("", |cell| &cell.value)).collect();
        let run = row.run.to_string();
        out += &line(&[&[&row.name, &row.unit], &values, &[&row.ratio, &run]]);
    }
    out
}
