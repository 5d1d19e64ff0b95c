//! Prints a digest of the clients' histories for each seed of the random scenarios. A change that keeps the
//! behavior of the server keeps the output of `make sim-digest`.

use crate::scenario::{RANDOM_SCENARIOS, RandomScenario};
use crate::world::World;
use crate::{env_or, run_seed};
use std::cell::RefCell;
use std::hash::{DefaultHasher, Hasher};

thread_local! {
    static DIGEST: RefCell<DefaultHasher> = RefCell::default();
}

/// Adds the history of a world that has ended to the digest of this thread. The operations have their times,
/// so even one more message between two nodes shows.
pub fn record_history(world: &World) {
    let history = format!("{:?} {:?} {}", world.ops, world.replica_reads, world.now);
    DIGEST.with_borrow_mut(|digest| digest.write(history.as_bytes()));
}

/// Runs one seed on a new thread, so that no thread-local state of an earlier seed affects it.
fn digest_of(scenario: &'static RandomScenario, seed: u64) -> u64 {
    let run = move || run_seed(seed, scenario.run).map(|_| DIGEST.take().finish());
    let outcome = std::thread::spawn(run).join().unwrap();
    outcome.unwrap_or_else(|error| panic!("{} {seed}: {error}", scenario.name))
}

/// The seeds go to the scenarios in turn, according to their shares.
#[test]
#[ignore = "takes minutes; run with make sim-digest"]
fn print_history_digests() {
    let clusters = || RANDOM_SCENARIOS.iter().filter(|scenario| scenario.name != "event-loop");
    let rounds = 0..clusters().map(|scenario| scenario.share).max().unwrap();
    let turns = Vec::from_iter(rounds.flat_map(|round| clusters().filter(move |it| it.share > round)));
    let first = env_or("AIKV_SEED", 1);
    for seed in first..first + env_or("AIKV_SEEDS", 200) {
        let scenario = turns[seed as usize % turns.len()];
        println!("digest {:016x} {} {seed}", digest_of(scenario, seed), scenario.name);
    }
}
