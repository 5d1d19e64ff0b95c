//! Runs scenarios on both sides, confirms and shrinks the findings, and reports them.

use crate::checks::{Finding, compare};
use crate::command_table::CommandTable;
use crate::datasets::{DATA_TYPES, Dataset};
use crate::draw::Draw;
use crate::known::{KnownFinding, has_tags};
use crate::measure::{Measurement, measure};
use crate::options::{Options, Topology};
use crate::pressure;
use crate::scenario::Scenario;
use crate::servers::{Deployment, Flavor, Program, SharedFiles};
use crate::standby;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

/// The length of a pair on the subject and on each control. A short run on a control can only cause a false
/// alarm, which the longer runs of the confirmation then reject.
const PAIR_TIME: Duration = Duration::from_millis(700);
const PAIR_CONTROL_TIME: Duration = Duration::from_millis(400);
const PAIR_CONFIRMATION_TIME: Duration = Duration::from_millis(1_500);

/// The length of the phases before and after the disturbances of a random scenario.
const PHASE_TIME: Duration = Duration::from_millis(1_400);

/// One line of the log of raw measurements.
#[derive(Serialize, Deserialize)]
pub struct LogEntry<M> {
    pub label: String,
    pub scenario: String,
    pub subject: M,
    pub control: M,
}

/// The programs under comparison, and what they share.
pub struct Lab {
    pub subject: Program,
    pub redis: Program,
    pub plain: Program,
    pub files: SharedFiles,
}

impl Lab {
    /// Returns the controls that can run the scenario.
    fn controls(&self, scenario: &Scenario) -> Vec<&Program> {
        let redis = (!scenario.needs_module()).then_some(&self.redis);
        let plain = (self.subject.flavor == Flavor::AiKv).then_some(&self.plain);
        redis.into_iter().chain(plain).collect()
    }

    fn deploy<'a>(&'a self, program: &'a Program, scenario: &Scenario) -> Deployment<'a> {
        let deployment = Deployment::start(program, &scenario.options, &self.files);
        scenario.dataset.load(&mut deployment.data_client().expect("the server is running"));
        deployment
    }

    fn measure_once(&self, program: &Program, scenario: &Scenario) -> Measurement {
        measure(&mut self.deploy(program, scenario), scenario, scenario.pressure_phase.unwrap_or(PHASE_TIME))
    }

    pub fn discover_commands(&self) -> CommandTable {
        let start = |program| Deployment::start(program, &Options::standalone(&[]), &self.files);
        let (subject, control) = (start(&self.subject), start(&self.redis));
        let connect = |deployment: &Deployment<'_>| deployment.data_client().expect("the server is running");
        CommandTable::discover(&mut connect(&subject), &mut connect(&control))
    }
}

/// A program that keeps its dataset from one pair to the next.
struct Loaded<'a> {
    program: &'a Program,
    deployment: Option<Deployment<'a>>,
}

impl<'a> Loaded<'a> {
    fn new(program: &'a Program) -> Loaded<'a> {
        Loaded { program, deployment: None }
    }

    fn measure(&mut self, lab: &'a Lab, pair: &Scenario, time: Duration) -> Measurement {
        let deployment = self.deployment.get_or_insert_with(|| lab.deploy(self.program, pair));
        let measurement = measure(deployment, pair, time);
        self.deployment.take_if(|_| measurement.is_damaged());
        measurement
    }
}

pub struct Session<'a> {
    lab: &'a Lab,
    commands: CommandTable,
    known: Vec<KnownFinding>,
    log: File,
    /// The start of the command that repeats a scenario.
    command: String,
    started: Instant,
    scenarios: usize,
    /// The number of scenarios with each known finding.
    known_counts: BTreeMap<String, usize>,
    new_reports: Vec<String>,
}

impl<'a> Session<'a> {
    pub fn new(lab: &'a Lab, known: Vec<KnownFinding>, log: File, command: String) -> Session<'a> {
        let commands = lab.discover_commands();
        println!("Built requests for {} commands from COMMAND DOCS", commands.len());
        let (started, known_counts) = (Instant::now(), BTreeMap::new());
        Session {
            lab,
            commands,
            known,
            log,
            command,
            started,
            scenarios: 0,
            known_counts,
            new_reports: vec![],
        }
    }

    /// Runs the pairs that have all `tags`.
    pub fn run_pairs(&mut self, tags: &[String]) -> Result<(), String> {
        let datasets = DATA_TYPES.iter().map(|data_type| Dataset::draw(&mut Draw::Typical, data_type));
        let mut pairs: Vec<_> =
            datasets.flat_map(|dataset| Scenario::pairs(dataset, &self.commands)).collect();
        pairs.extend(pressure::pairs(&self.commands));
        pairs.retain(|pair| has_tags(&pair.tags(), tags) && !self.lab.controls(pair).is_empty());
        if has_tags(&standby::TAGS, tags) && self.lab.subject.flavor == Flavor::AiKv {
            self.run_standby_pair();
        } else if pairs.is_empty() {
            return Err(format!("no pair has the tags {tags:?}"));
        }
        let mut done = 0;
        let shares_servers = |a: &Scenario, b: &Scenario| {
            a.dataset.data_type.name == b.dataset.data_type.name && b.pressure_phase.is_none()
        };
        for group in pairs.chunk_by(shares_servers) {
            let mut subject = Loaded::new(&self.lab.subject);
            let mut controls: Vec<_> = self.lab.controls(&group[0]).into_iter().map(Loaded::new).collect();
            for pair in group {
                done += 1;
                self.show_progress(&format!("pair {done}/{}", pairs.len()), pair);
                let label = format!("MINUTES=0 PAIRS='{}'", pair.tags().join(" "));
                if pair.pressure_phase.is_none() {
                    self.run_pair(&label, pair, &mut subject, &mut controls);
                } else if let Some((findings, _)) = self.run_twice(&label, pair, &self.lab.redis) {
                    self.report(&label, pair, &findings);
                }
            }
        }
        Ok(())
    }

    fn run_standby_pair(&mut self) {
        self.scenarios += 1;
        println!("pair: {}", standby::TAGS.join(" "));
        if let Err(finding) = standby::run(&self.lab.subject, &self.lab.files) {
            let text = format!("  NEW {finding}\n    repeat: {} MINUTES=0 PAIRS=standby", self.command);
            println!("{text}");
            self.new_reports.push(text);
        }
    }

    fn run_pair(
        &mut self,
        label: &str,
        pair: &Scenario,
        subject: &mut Loaded<'a>,
        controls: &mut [Loaded<'a>],
    ) {
        let lab = self.lab;
        let ours = subject.measure(lab, pair, PAIR_TIME);
        for control in controls {
            let first = self.compare(label, pair, &ours, &control.measure(lab, pair, PAIR_CONTROL_TIME));
            if !self.needs_confirmation(&first, pair) {
                continue;
            }
            let again = subject.measure(lab, pair, PAIR_CONFIRMATION_TIME);
            let second =
                self.compare(label, pair, &again, &control.measure(lab, pair, PAIR_CONFIRMATION_TIME));
            let findings = self.keep_repeated(label, &first, &second);
            if !findings.is_empty() {
                return self.report(label, pair, &findings);
            }
        }
    }

    /// Runs the scenario on new servers. If it needs confirmation, runs it again, and returns the findings
    /// that count, with the last measurement of the control.
    fn run_twice(
        &mut self,
        label: &str,
        scenario: &Scenario,
        control: &Program,
    ) -> Option<(Vec<Finding>, Measurement)> {
        let (lab, ours) = (self.lab, self.lab.measure_once(&self.lab.subject, scenario));
        let first = self.compare(label, scenario, &ours, &lab.measure_once(control, scenario));
        if !self.needs_confirmation(&first, scenario) {
            return None;
        }
        let (ours, theirs) = (lab.measure_once(&lab.subject, scenario), lab.measure_once(control, scenario));
        let second = self.compare(label, scenario, &ours, &theirs);
        Some((self.keep_repeated(label, &first, &second), theirs))
    }

    pub fn run_seed(&mut self, seed: u64, topology: Topology) {
        let mut draw = Draw::from_seed(seed);
        let scenario = Scenario::draw(&mut draw, topology, &self.commands);
        let controls = self.lab.controls(&scenario);
        // Most scenarios use Redis, which is first if it can run them.
        let control = if draw.chance(0.15) { controls.last() } else { controls.first() };
        let Some(control) = control else { return };
        self.show_progress(&format!("seed {seed}"), &scenario);
        let label = format!("SEED={seed}{}", if topology == Topology::Ha { " MODE=ha" } else { "" });
        let Some((findings, theirs)) = self.run_twice(&label, &scenario, control) else { return };
        let Some(worst) = findings.iter().find(|finding| !self.has_seen(finding, &scenario)) else {
            return self.report(&label, &scenario, &findings);
        };
        let (lab, smaller) = (self.lab, self.shrink(&scenario, worst, &theirs));
        let (ours, theirs) = (lab.measure_once(&lab.subject, &smaller), lab.measure_once(control, &smaller));
        let mut smaller_findings = self.compare(&label, &smaller, &ours, &theirs);
        smaller_findings.retain(|finding| findings.iter().any(|other| other.is_like(finding)));
        self.report(&label, &smaller, &smaller_findings);
        let is_left = |finding: &&Finding| !smaller_findings.iter().any(|other| other.is_like(finding));
        self.report(&label, &scenario, &findings.iter().filter(is_left).cloned().collect::<Vec<_>>());
    }

    /// Drops each part that the finding does not seem to need. To save time, only the subject runs again, so
    /// the caller must confirm the result.
    fn shrink(&self, scenario: &Scenario, finding: &Finding, control: &Measurement) -> Scenario {
        let mut smallest = scenario.clone();
        for part in scenario.parts().into_iter().filter(|part| *part != finding.victim) {
            let Some(smaller) = smallest.without(part) else { continue };
            println!("        shrinking: without {part}");
            let remaining = compare(&self.lab.measure_once(&self.lab.subject, &smaller), control);
            if remaining.iter().any(|other| other.is_like(finding)) {
                smallest = smaller;
            }
        }
        smallest
    }

    fn show_progress(&mut self, what: &str, scenario: &Scenario) {
        self.scenarios += 1;
        let seconds = self.started.elapsed().as_secs();
        println!("[{:02}:{:02}] {what}: {}", seconds / 60, seconds % 60, scenario.tags().join(" "));
    }

    /// Logs both measurements, and returns the findings.
    fn compare(
        &mut self,
        label: &str,
        scenario: &Scenario,
        subject: &Measurement,
        control: &Measurement,
    ) -> Vec<Finding> {
        let entry = LogEntry { label: label.to_owned(), scenario: scenario.to_string(), subject, control };
        let line = serde_json::to_string(&entry).expect("a measurement has a JSON form");
        writeln!(self.log, "{line}").expect("write the log");
        compare(subject, control)
    }

    fn known_name(&self, finding: &Finding, scenario: &Scenario) -> Option<&str> {
        self.known.iter().find(|known| known.covers(finding, scenario)).map(|known| known.name.as_str())
    }

    /// Returns true for a known finding that this session has already confirmed.
    fn has_seen(&self, finding: &Finding, scenario: &Scenario) -> bool {
        self.known_name(finding, scenario).is_some_and(|name| self.known_counts.contains_key(name))
    }

    fn needs_confirmation(&self, findings: &[Finding], scenario: &Scenario) -> bool {
        findings.iter().any(|finding| !self.has_seen(finding, scenario))
    }

    /// Returns the findings that count, and prints the very large ones that only one run had.
    fn keep_repeated(&self, label: &str, first: &[Finding], second: &[Finding]) -> Vec<Finding> {
        let is_in = |finding: &Finding, run: &[Finding]| run.iter().any(|other| other.is_like(finding));
        let mut kept = vec![];
        for finding in second.iter().chain(first.iter().filter(|finding| !is_in(finding, second))) {
            if finding.is_certain() || (is_in(finding, first) && is_in(finding, second)) {
                kept.push(finding.clone());
            } else if finding.is_very_large() {
                println!("  SEEN ONCE {finding}\n    repeat: {} {label}", self.command);
            }
        }
        kept
    }

    fn report(&mut self, label: &str, scenario: &Scenario, findings: &[Finding]) {
        let mut text = String::new();
        let mut is_new = false;
        for finding in findings {
            match self.known_name(finding, scenario).map(str::to_owned) {
                Some(name) => {
                    text += &format!("  KNOWN ({name}) {finding}\n");
                    *self.known_counts.entry(name).or_default() += 1;
                }
                None => {
                    text += &format!("  NEW {finding}\n");
                    is_new = true;
                }
            }
        }
        if !findings.is_empty() {
            text += &format!("{scenario}\n    repeat: {} {label}", self.command);
            println!("{text}");
            self.new_reports.extend(is_new.then_some(text));
        }
    }

    /// Prints the summary. Returns true if there was no new finding.
    pub fn finish(self) -> bool {
        println!("\n{} scenarios in {} minutes", self.scenarios, self.started.elapsed().as_secs() / 60);
        for name in self.known_counts.keys() {
            println!("Confirmed the known finding {name}");
        }
        println!("{} scenarios with new findings", self.new_reports.len());
        for report in &self.new_reports {
            println!("\n{report}");
        }
        self.new_reports.is_empty()
    }
}
