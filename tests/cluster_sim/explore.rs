//! Spends `AIKV_SECONDS` on new seeds of the random scenarios, on all cores. `AIKV_SCENARIO` selects one of
//! them. Each selected scenario runs at least the seed `AIKV_SEED`, so a time of 0 repeats a failure.

use crate::scenario::{RANDOM_SCENARIOS, RandomScenario};
use crate::world::SimStats;
use crate::{env_or, run_seed};
use aikv_sys::clock::boot_time_us;
use aikv_sys::process::cpu_usage;
use std::sync::Mutex;

/// What has been run of one scenario, or of all.
#[derive(Default)]
struct Tally {
    started_seeds: u64,
    failed_seeds: u64,
    cpu_us: u64,
    stats: SimStats,
}

impl Tally {
    fn add(&mut self, other: &Tally) {
        self.failed_seeds += other.failed_seeds;
        self.cpu_us += other.cpu_us;
        self.stats.add(&other.stats);
    }

    fn print(&self, name: &str) {
        let SimStats { seeds, simulated_us, faults, .. } = self.stats;
        let (failed, simulated_s, cpu_s) =
            (self.failed_seeds, simulated_us / 1_000_000, self.cpu_us / 1_000_000);
        println!("{name:<18}{seeds:>8}{failed:>8}{simulated_s:>13}{faults:>8}{cpu_s:>8}");
    }
}

struct Exploration {
    scenarios: Vec<&'static RandomScenario>,
    /// One for each of `scenarios`.
    tallies: Mutex<Vec<Tally>>,
    first_seed: u64,
    end_us: u64,
}

impl Exploration {
    /// Runs the next seed of the scenario that is furthest behind its share of the CPU time. Returns false if
    /// the time is up.
    fn run_next_seed(&self) -> bool {
        let mut tallies = self.tallies.lock().unwrap();
        let has_time = boot_time_us() < self.end_us;
        let due = (0..tallies.len()).filter(|idx| has_time || tallies[*idx].started_seeds == 0);
        let progress =
            |idx: &usize| (tallies[*idx].cpu_us / self.scenarios[*idx].share, tallies[*idx].started_seeds);
        let Some(idx) = due.min_by_key(progress) else { return false };
        let seed = self.first_seed + tallies[idx].started_seeds;
        tallies[idx].started_seeds += 1;
        drop(tallies);
        let tally = measure(self.scenarios[idx], seed);
        self.tallies.lock().unwrap()[idx].add(&tally);
        true
    }
}

/// Runs one seed on a new thread, so that no thread-local state of an earlier seed affects it.
fn measure(scenario: &'static RandomScenario, seed: u64) -> Tally {
    let run = move || {
        let outcome = run_seed(seed, scenario.run);
        if let Err(error) = &outcome {
            println!(
                "{error}\nTo repeat this failure: make sim SCENARIO={} SEED={seed} MINUTES=0",
                scenario.name
            );
        }
        let usage = cpu_usage();
        Tally {
            started_seeds: 1,
            failed_seeds: u64::from(outcome.is_err()),
            cpu_us: usage.thread_user_us + usage.thread_sys_us,
            stats: outcome.unwrap_or_default(),
        }
    };
    std::thread::Builder::new().name(format!("{} {seed}", scenario.name)).spawn(run).unwrap().join().unwrap()
}

#[test]
#[ignore = "takes minutes; run with make sim"]
fn random_scenarios() {
    let only = std::env::var("AIKV_SCENARIO").unwrap_or_default();
    let scenarios = Vec::from_iter(RANDOM_SCENARIOS.iter().filter(|it| only.is_empty() || it.name == only));
    assert!(!scenarios.is_empty(), "no scenario is named {only}");
    let exploration = Exploration {
        tallies: Mutex::new(scenarios.iter().map(|_| Tally::default()).collect()),
        scenarios,
        first_seed: env_or("AIKV_SEED", 1),
        end_us: boot_time_us() + 1_000_000 * env_or("AIKV_SECONDS", 0),
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| while exploration.run_next_seed() {});
        }
    });
    println!("Seeds from {:<7}  passed  failed  simulated s  faults   CPU s", exploration.first_seed);
    let mut total = Tally::default();
    for (scenario, tally) in exploration.scenarios.iter().zip(exploration.tallies.into_inner().unwrap()) {
        tally.print(scenario.name);
        total.add(&tally);
    }
    total.print("total");
    println!("{:?}", total.stats);
    assert_eq!(total.failed_seeds, 0, "some seeds have failed; see above");
}
