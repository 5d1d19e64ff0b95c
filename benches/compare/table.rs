//! Benchmark results, their goals and regression limits, and their rows in `benches/results.md`.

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
    pub goal: Goal,
}

/// The goal of a benchmark. A ratio is relative to the best baseline. If no baseline is installed, a goal for
/// the ratio is neither met nor missed.
#[derive(Clone, Copy)]
pub enum Goal {
    /// The ratio must stay within the limit in `benches/results.md`, which the first run sets.
    NoRegression,
    RatioAtMost(f64),
    RatioAtLeast(f64),
    /// At most this absolute value.
    AtMost(f64),
    /// No goal; the result is informational.
    None,
}

/// The only unit for which a higher value is better.
pub const REQUESTS_PER_SECOND: &str = "requests/s";

/// A regression limit is worse than the first recorded ratio by this factor, to allow for noise.
const TIME_TOLERANCE: f64 = 1.15;
const MEMORY_TOLERANCE: f64 = 1.05;
const LIMIT_PREFIX: &str = "limit ";

/// Whether a result meets its goal or limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Met,
    Missed,
    Worse,
    Undecided,
}

impl Status {
    fn label(self) -> &'static str {
        match self {
            Status::Met => "met",
            Status::Missed => "MISSED",
            Status::Worse => "WORSE",
            Status::Undecided => "",
        }
    }
}

impl BenchResult {
    fn is_higher_better(&self) -> bool {
        self.unit == REQUESTS_PER_SECOND
    }

    /// Returns AiKv's value divided by that of the best baseline.
    pub fn ratio(&self) -> Option<f64> {
        let better = if self.is_higher_better() { f64::max } else { f64::min };
        let best = self.baselines.iter().copied().filter(|value| value.is_finite()).reduce(better)?;
        (best > 0.0).then_some(self.aikv / best)
    }

    /// Returns the regression limit of the previous row, or else derives one from this result.
    fn limit(&self, previous: Option<&Row>) -> Option<f64> {
        let tolerance = if self.unit.starts_with("bytes") { MEMORY_TOLERANCE } else { TIME_TOLERANCE };
        let factor = if self.is_higher_better() { 1.0 / tolerance } else { tolerance };
        let recorded = previous.and_then(|row| row.goal.strip_prefix(LIMIT_PREFIX)?.parse().ok());
        recorded.or(self.ratio().map(|ratio| ratio * factor))
    }

    /// Compares the result with its goal, or with the limit in its `previous` row.
    pub fn status(&self, previous: Option<&Row>) -> Status {
        let is_within =
            |(ratio, limit)| if self.is_higher_better() { ratio >= limit } else { ratio <= limit };
        let is_met = match self.goal {
            Goal::NoRegression => self.ratio().zip(self.limit(previous)).map(is_within),
            Goal::RatioAtMost(max) => self.ratio().map(|ratio| ratio <= max),
            Goal::RatioAtLeast(min) => self.ratio().map(|ratio| ratio >= min),
            Goal::AtMost(max) => Some(self.aikv <= max),
            Goal::None => None,
        };
        match (is_met, self.goal) {
            (Some(true), _) => Status::Met,
            (Some(false), Goal::NoRegression) => Status::Worse,
            (Some(false), _) => Status::Missed,
            (None, _) => Status::Undecided,
        }
    }

    /// Formats the result. `servers` names the baselines, followed by the reference server if there is one.
    pub fn to_row(&self, servers: &[ServerKind], previous: Option<&Row>, run: char) -> Row {
        let values = [(&ServerKind::Aikv, self.aikv)]
            .into_iter()
            .chain(servers.iter().zip(self.baselines.iter().copied()))
            .chain(servers.last().zip(self.reference))
            .filter(|(_, value)| value.is_finite())
            .map(|(server, value)| Measurement {
                server: server.name().to_owned(),
                value: format_value(value),
            });
        let goal = match self.goal {
            Goal::NoRegression => self.limit(previous).map(|limit| format!("{LIMIT_PREFIX}{limit:.2}")),
            Goal::RatioAtMost(max) => Some(format!("ratio ≤ {max:.2}")),
            Goal::RatioAtLeast(min) => Some(format!("ratio ≥ {min:.2}")),
            Goal::AtMost(max) => Some(format!("≤ {}", (max * 100.0).round() / 100.0)),
            Goal::None => None,
        };
        Row {
            name: self.name.clone(),
            unit: self.unit.to_owned(),
            values: values.collect(),
            ratio: self.ratio().map(|ratio| format!("{ratio:.2}")).unwrap_or_default(),
            goal: goal.unwrap_or_default(),
            status: self.status(previous).label().to_owned(),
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
struct Measurement {
    server: String,
    value: String,
}

/// The cells of a table row, as text.
pub struct Row {
    name: String,
    unit: String,
    /// AiKv comes first.
    values: Vec<Measurement>,
    ratio: String,
    goal: String,
    status: String,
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

    pub fn is_missed(&self) -> bool {
        self.status == Status::Missed.label()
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
        let [name, unit, values @ .., ratio, goal, status, run] = &cells[..] else { return None };
        let values = head.iter().skip(2).zip(values).filter(|(_, value)| !value.is_empty());
        let values = values
            .map(|(server, value)| Measurement { server: server.to_string(), value: value.to_string() });
        let [name, unit, ratio, goal, status] =
            [name, unit, ratio, goal, status].map(|cell| cell.to_string());
        Some(Row { name, unit, values: values.collect(), ratio, goal, status, run: run.parse().ok()? })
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
    let mut out = line(&[&["benchmark", "unit"], &servers, &["ratio to best", "goal", "status", "run"]]);
    out += &format!("|{}\n", "---|".repeat(servers.len() + 6));
    for row in rows {
        let value_of = |server: &&str| row.values.iter().find(|cell| cell.server == *server);
        let values: Vec<&str> =
            servers.iter().map(|server| value_of(server).map_or("", |cell| &cell.value)).collect();
        let run = row.run.to_string();
        out += &line(&[&[&row.name, &row.unit], &values, &[&row.ratio, &row.goal, &row.status, &run]]);
    }
    out
}
