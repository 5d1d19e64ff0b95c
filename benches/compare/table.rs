//! Benchmark results and their goals. Also reads and writes the table in `docs/performance.md`, which the
//! next run is compared with.

use crate::server::ServerKind;
use std::fmt::Write;

/// The result of one benchmark, which is one row of the table.
pub struct BenchResult {
    pub name: String,
    pub aikv: f64,
    /// The baselines' values in column order. NaN if a baseline cannot run the benchmark.
    pub baselines: Vec<f64>,
    /// The value of a server that is shown in the last column but does not count toward the goal.
    pub reference: Option<f64>,
    pub unit: &'static str,
    pub goal: Goal,
}

/// The goal of a benchmark. A ratio goal is undecided if no baseline is installed.
#[derive(Clone, Copy)]
pub enum Goal {
    /// At most this multiple of the lowest baseline value.
    RatioAtMost(f64),
    /// At most this absolute value.
    AtMost(f64),
    /// At least this multiple of the highest baseline value.
    RatioAtLeast(f64),
    /// No goal; the result is informational.
    None,
}

/// A ratio must be worse than the previous one by more than this factor to count as a regression. This
/// absorbs the noise of a shared machine.
const NOISE_FACTOR: f64 = 1.15;

/// Whether a result meets its goal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Met,
    Missed,
    Undecided,
}

impl Verdict {
    fn label(self) -> &'static str {
        match self {
            Verdict::Met => "met",
            Verdict::Missed => "MISSED",
            Verdict::Undecided => "",
        }
    }
}

impl BenchResult {
    /// Returns the index and value of the best baseline.
    fn best(&self) -> Option<(usize, f64)> {
        let values = self.baselines.iter().copied().enumerate().filter(|(_, value)| *value > 0.0);
        match self.goal {
            Goal::RatioAtLeast(_) => values.max_by(|a, b| a.1.total_cmp(&b.1)),
            _ => values.min_by(|a, b| a.1.total_cmp(&b.1)),
        }
    }

    fn ratio(&self) -> Option<f64> {
        self.best().map(|(_, best)| self.aikv / best)
    }

    fn verdict(&self) -> Verdict {
        let ratio = self.ratio();
        let is_met = match self.goal {
            Goal::RatioAtMost(max) => ratio.map(|ratio| ratio <= max),
            Goal::RatioAtLeast(min) => ratio.map(|ratio| ratio >= min),
            Goal::AtMost(max) => Some(self.aikv <= max),
            Goal::None => None,
        };
        match is_met {
            Some(true) => Verdict::Met,
            Some(false) => Verdict::Missed,
            None => Verdict::Undecided,
        }
    }

    /// Returns true if the ratio is worse than the previous one by more than the noise.
    fn is_worse(&self, before: Option<&PreviousRow>) -> bool {
        match (self.goal, self.ratio(), before.and_then(|before| before.ratio)) {
            (Goal::RatioAtMost(_), Some(now), Some(before)) => now > before * NOISE_FACTOR,
            (Goal::RatioAtLeast(_), Some(now), Some(before)) => now * NOISE_FACTOR < before,
            _ => false,
        }
    }

    /// Prints the result on one line, to show progress.
    pub fn print(&self, servers: &[ServerKind]) {
        let baselines: Vec<String> = self.baselines.iter().map(|value| format!("{value:.3}")).collect();
        print!("{:<44} {:>10.3} vs {} {}", self.name, self.aikv, baselines.join(" "), self.unit);
        match self.best() {
            Some((at, best)) => {
                let name = servers.get(at).map_or("baseline", ServerKind::name);
                println!(", {:.2} of {name}", self.aikv / best);
            }
            None => println!(),
        }
    }
}

/// A row of the previous table.
struct PreviousRow {
    name: String,
    ratio: Option<f64>,
    missed: bool,
}

/// The results of the previous run, parsed from `docs/performance.md`.
pub struct PreviousRun {
    text: String,
    rows: Vec<PreviousRow>,
}

impl PreviousRun {
    /// Parses the table. Discards all rows if the baselines, the build or the CPU (`machine`) differ, because
    /// the ratios are then not comparable.
    pub fn read(text: &str, servers: &[ServerKind], machine: &str) -> PreviousRun {
        let is_comparable = text.contains(&table_header(servers)) && text.contains(machine);
        let text = if is_comparable { text.to_owned() } else { String::new() };
        let row = |line: &str| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let from_end = |n: usize| cells.len().checked_sub(n).map_or("", |at| cells[at]);
            let (ratio, missed) =
                (from_end(4).parse().ok(), from_end(2).starts_with(Verdict::Missed.label()));
            PreviousRow { name: cells[1].to_owned(), ratio, missed }
        };
        PreviousRun { rows: text.lines().filter(is_row).map(row).collect(), text }
    }

    /// Returns true if there are no comparable results.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    fn row(&self, name: &str) -> Option<&PreviousRow> {
        self.rows.iter().find(|row| row.name == name)
    }

    /// Returns the names of the benchmarks that regressed or newly miss their goal.
    pub fn failures<'a>(&self, results: &'a [BenchResult]) -> Vec<&'a str> {
        let fails = |result: &&BenchResult| {
            let before = self.row(&result.name);
            let is_newly_missed =
                result.verdict() == Verdict::Missed && !before.is_some_and(|row| row.missed);
            result.is_worse(before) || is_newly_missed
        };
        results.iter().filter(fails).map(|result| result.name.as_str()).collect()
    }

    /// Runs `measure`. If the result looks like a regression, runs it twice more and returns the median.
    pub fn measure_confirmed(&self, measure: impl Fn() -> BenchResult) -> BenchResult {
        let first = measure();
        if !first.is_worse(self.row(&first.name)) {
            return first;
        }
        let mut results = [first, measure(), measure()];
        results.sort_by(|a, b| a.ratio().unwrap_or(f64::NAN).total_cmp(&b.ratio().unwrap_or(f64::NAN)));
        let [_, median, _] = results;
        median
    }

    /// Formats the results as a Markdown table.
    pub fn table(&self, results: &[BenchResult], servers: &[ServerKind]) -> String {
        let mut out = table_header(servers);
        for result in results {
            write!(out, "| {} | {} | {:.3} |", result.name, result.unit, result.aikv)
                .expect("write to String");
            for at in 0..servers.len() {
                let reference = result.reference.as_ref().filter(|_| at + 1 == servers.len());
                match reference.or(result.baselines.get(at)).filter(|value| value.is_finite()) {
                    Some(value) => write!(out, " {value:.3} |").expect("write to String"),
                    None => out.push_str(" |"),
                }
            }
            let ratio = result.ratio().map_or(String::new(), |ratio| format!("{ratio:.2}"));
            let goal = match result.goal {
                Goal::RatioAtMost(max) => format!("ratio ≤ {max:.2}"),
                Goal::RatioAtLeast(min) => format!("ratio ≥ {min:.2}"),
                Goal::AtMost(max) => format!("≤ {max}"),
                Goal::None => String::new(),
            };
            let verdict = result.verdict().label();
            let worse = if result.is_worse(self.row(&result.name)) { ", WORSE" } else { "" };
            writeln!(out, " {ratio} | {goal} | {verdict}{worse} |").expect("write to String");
        }
        out
    }

    /// Merges `table` into the previous table, keeping the rows that were not measured again.
    pub fn merge(&self, table: &str) -> String {
        let name = |line: &str| line.split('|').nth(1).map(str::trim).map(str::to_owned);
        let mut fresh: Vec<&str> = table.lines().filter(is_row).collect();
        let mut merged: Vec<&str> = table.lines().take(2).collect();
        for old in self.text.lines().filter(is_row) {
            match fresh.iter().position(|line| name(line) == name(old)) {
                Some(at) => merged.push(fresh.remove(at)),
                None => merged.push(old),
            }
        }
        merged.extend(fresh);
        merged.join("\n") + "\n"
    }
}

fn is_row(line: &&str) -> bool {
    line.starts_with("| ") && !line.starts_with("| benchmark |")
}

/// Returns the two header lines of the table.
fn table_header(servers: &[ServerKind]) -> String {
    let names: String = servers.iter().map(|server| format!(" {} |", server.name())).collect();
    format!(
        "| benchmark | unit | AiKv |{names} ratio to best | goal | status |\n|---|---|---|{}---|---|---|\n",
        "---|".repeat(servers.len())
    )
}
