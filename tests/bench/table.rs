//! Finished lines: what is best of the peers, what has to hold, and the table in docs/performance.md that
//! keeps them and that the next run is compared with. Measures nothing.

use crate::peer::Kind;
use std::fmt::Write;

/// A finished line of the table.
pub struct Line {
    /// What was measured.
    pub name: String,
    /// AiKv's figure.
    pub ours: f64,
    /// The peers' figures, in the order of the table's columns; no number where one cannot take part.
    pub theirs: Vec<f64>,
    /// The figure of the server in the last column, if it is one by which no goal was set.
    pub beside: Option<f64>,
    /// Unit of the figures.
    pub unit: &'static str,
    /// What has to hold.
    pub limit: Limit,
}

/// A limit. Peers that the machine lacks leave a ratio open.
#[derive(Clone, Copy)]
pub enum Limit {
    /// At most this share of the best peer's figure, which is the least.
    Ratio(f64),
    /// At most this figure.
    AtMost(f64),
    /// At least this share of the best peer's figure, which is the greatest.
    RatioAtLeast(f64),
    /// Shown only.
    None,
}

/// How much worse than in the table a ratio may be before it counts: the noise of a shared machine.
const NOISE: f64 = 1.15;

/// What is to be said of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Holds,
    Missed,
    Open,
}

impl Verdict {
    fn word(self) -> &'static str {
        match self {
            Verdict::Holds => "holds",
            Verdict::Missed => "MISSED",
            Verdict::Open => "",
        }
    }
}

impl Line {
    /// The best peer's place and figure.
    fn best(&self) -> Option<(usize, f64)> {
        let figures = self.theirs.iter().copied().enumerate().filter(|(_, figure)| *figure > 0.0);
        match self.limit {
            Limit::RatioAtLeast(_) => figures.max_by(|a, b| a.1.total_cmp(&b.1)),
            _ => figures.min_by(|a, b| a.1.total_cmp(&b.1)),
        }
    }

    fn ratio(&self) -> Option<f64> {
        self.best().map(|(_, best)| self.ours / best)
    }

    fn verdict(&self) -> Verdict {
        let ratio = self.ratio();
        let holds = match self.limit {
            Limit::Ratio(max) => ratio.map(|ratio| ratio <= max),
            Limit::RatioAtLeast(min) => ratio.map(|ratio| ratio >= min),
            Limit::AtMost(max) => Some(self.ours <= max),
            Limit::None => None,
        };
        match holds {
            Some(true) => Verdict::Holds,
            Some(false) => Verdict::Missed,
            None => Verdict::Open,
        }
    }

    /// Whether it was clearly better when the table was written.
    fn is_worse(&self, before: Option<&Before>) -> bool {
        match (self.limit, self.ratio(), before.and_then(|before| before.ratio)) {
            (Limit::Ratio(_), Some(now), Some(before)) => now > before * NOISE,
            (Limit::RatioAtLeast(_), Some(now), Some(before)) => now * NOISE < before,
            _ => false,
        }
    }

    /// Shows it as soon as it is measured.
    pub fn print(&self, peers: &[Kind]) {
        let theirs: Vec<String> = self.theirs.iter().map(|figure| format!("{figure:.3}")).collect();
        print!("{:<44} {:>10.3} against {} {}", self.name, self.ours, theirs.join(" "), self.unit);
        match self.best() {
            Some((at, best)) => {
                let name = peers.get(at).map_or("a peer", Kind::name);
                println!(", {:.2} of {name}", self.ours / best);
            }
            None => println!(),
        }
    }
}

/// A row of the table as it was written.
struct Before {
    name: String,
    ratio: Option<f64>,
    missed: bool,
}

/// The table of an earlier run.
pub struct Earlier {
    text: String,
    rows: Vec<Before>,
}

impl Earlier {
    /// Reads it. Ratios to other peers than today's say nothing, nor do those of another kind of build or
    /// processor (`machine`): their rows are not kept.
    pub fn read(text: &str, peers: &[Kind], machine: &str) -> Earlier {
        let is_alike = text.contains(&head(peers)) && text.contains(machine);
        let text = if is_alike { text.to_owned() } else { String::new() };
        let row = |line: &str| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let from_end = |n: usize| cells.len().checked_sub(n).map_or("", |at| cells[at]);
            let (ratio, missed) = (from_end(4).parse().ok(), from_end(2).starts_with(Verdict::Missed.word()));
            Before { name: cells[1].to_owned(), ratio, missed }
        };
        Earlier { rows: text.lines().filter(is_row).map(row).collect(), text }
    }

    /// Whether there is nothing to compare with.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    fn row(&self, name: &str) -> Option<&Before> {
        self.rows.iter().find(|row| row.name == name)
    }

    /// What has become worse since, and what misses its goal and did not miss it then.
    pub fn failures<'a>(&self, lines: &'a [Line]) -> Vec<&'a str> {
        let fails = |line: &&Line| {
            let before = self.row(&line.name);
            let is_newly_missed = line.verdict() == Verdict::Missed && !before.is_some_and(|row| row.missed);
            line.is_worse(before) || is_newly_missed
        };
        lines.iter().filter(fails).map(|line| line.name.as_str()).collect()
    }

    /// What `measure` gives; if that seems worse, the middle one of three.
    pub fn confirmed(&self, measure: impl Fn() -> Line) -> Line {
        let first = measure();
        if !first.is_worse(self.row(&first.name)) {
            return first;
        }
        let mut lines = [first, measure(), measure()];
        lines.sort_by(|a, b| a.ratio().unwrap_or(f64::NAN).total_cmp(&b.ratio().unwrap_or(f64::NAN)));
        let [_, middle, _] = lines;
        middle
    }

    /// The table of these lines.
    pub fn table(&self, lines: &[Line], peers: &[Kind]) -> String {
        let mut out = head(peers);
        for line in lines {
            write!(out, "| {} | {} | {:.3} |", line.name, line.unit, line.ours).expect("strings take all");
            for at in 0..peers.len() {
                let beside = line.beside.as_ref().filter(|_| at + 1 == peers.len());
                match beside.or(line.theirs.get(at)).filter(|figure| figure.is_finite()) {
                    Some(figure) => write!(out, " {figure:.3} |").expect("strings take all"),
                    None => out.push_str(" |"),
                }
            }
            let ratio = line.ratio().map_or(String::new(), |ratio| format!("{ratio:.2}"));
            let goal = match line.limit {
                Limit::Ratio(max) => format!("ratio ≤ {max:.2}"),
                Limit::RatioAtLeast(min) => format!("ratio ≥ {min:.2}"),
                Limit::AtMost(max) => format!("≤ {max}"),
                Limit::None => String::new(),
            };
            let verdict = line.verdict().word();
            let worse = if line.is_worse(self.row(&line.name)) { ", WORSE" } else { "" };
            writeln!(out, " {ratio} | {goal} | {verdict}{worse} |").expect("strings take all");
        }
        out
    }

    /// The rows of a table, and the earlier ones that were not measured anew.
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
    line.starts_with("| ") && !line.starts_with("| measure |")
}

/// The first two lines of the table.
fn head(peers: &[Kind]) -> String {
    let names: String = peers.iter().map(|peer| format!(" {} |", peer.name())).collect();
    format!(
        "| measure | unit | AiKv |{names} ratio to the best | goal | |\n|---|---|---|{}---|---|---|\n",
        "---|".repeat(peers.len())
    )
}
