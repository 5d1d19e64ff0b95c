//! Scenarios of the cluster simulation, one file for each subject. `operator` and `checks` are shared by all.

mod busy_members;
mod busy_migrations;
mod cache_databases;
mod checks;
mod disasters;
pub mod failures;
mod fitness;
mod forming;
mod halts;
mod libraries;
mod links;
mod liveness;
mod operator;
mod overrides;
mod promises;
mod readers;
mod repair;
mod replica_reads;
mod replicas;
mod role_changes;
mod sessions;
mod settings;
mod size;
mod slowness;
mod standby;
mod swarm;
mod unknown_users;
mod upgrades;
mod waiting_clients;

use crate::world::{self, SimStats, World, world};
use std::time::Duration;

/// How long the operator waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the cluster may take to recover after the faults end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A scenario whose faults come from its seed, so that each new seed is a new test.
pub struct RandomScenario {
    pub name: &'static str,
    /// The scenario's weight when `make sim` divides its time.
    pub share: u64,
    pub run: fn(u64) -> Result<SimStats, String>,
}

pub const RANDOM_SCENARIOS: &[RandomScenario] = &[
    RandomScenario { name: "swarm", share: 12, run: swarm::run },
    RandomScenario { name: "shards", share: 2, run: failures::run },
    RandomScenario { name: "ha", share: 2, run: failures::run_ha_mode },
    RandomScenario { name: "no-zones", share: 1, run: disasters::run_without_zones },
    RandomScenario { name: "reader-port", share: 2, run: readers::run_under_faults },
    RandomScenario { name: "consistent-reads", share: 2, run: replica_reads::run_under_faults },
    RandomScenario { name: "sessions", share: 2, run: sessions::run_under_faults },
    RandomScenario { name: "liveness", share: 2, run: liveness::run },
    RandomScenario { name: "slowness", share: 1, run: slowness::run },
    RandomScenario { name: "busy-members", share: 1, run: busy_members::run_with_random_links },
    RandomScenario { name: "busy-migrations", share: 1, run: busy_migrations::run },
    RandomScenario { name: "halts", share: 1, run: halts::run_under_faults },
    RandomScenario { name: "settings", share: 1, run: settings::run_under_faults },
    RandomScenario { name: "forming", share: 1, run: forming::run_meets_under_faults },
    RandomScenario { name: "standby", share: 3, run: standby::run },
    RandomScenario { name: "event-loop", share: 1, run: crate::event_loop::run },
];

/// The cluster layout of a run, and the duration of its fault phase.
pub struct ScenarioConfig {
    /// Each shard starts as a separate cluster, and these are then merged.
    merges: bool,
    shards: usize,
    members: usize,
    everysec: bool,
    fault_duration: Duration,
}

impl ScenarioConfig {
    fn from_seed(seed: u64) -> ScenarioConfig {
        let (shards, members) = [(2, 2), (3, 2), (3, 1), (2, 3)][(seed % 4) as usize];
        let fault_duration = Duration::from_millis(3_000 + seed / 4 % 4 * 1_000);
        ScenarioConfig {
            merges: seed % 11 == 5,
            shards,
            members,
            everysec: (seed / 16).is_multiple_of(2),
            fault_duration,
        }
    }
}

fn run_in_world(
    seed: u64,
    config: &ScenarioConfig,
    scenario: &dyn Fn(&ScenarioConfig, usize) -> Result<(), String>,
) -> Result<SimStats, String> {
    let dir = tempfile::tempdir_in(if std::fs::metadata("/dev/shm").is_ok() { "/dev/shm" } else { "." });
    let dir = dir.expect("temp dir");
    let size = config.shards * config.members;
    world::set_world(Some(World::new(seed, size, config.everysec, dir.path().to_owned())));
    let outcome = scenario(config, size);
    world(|world| crate::digest::record_history(world));
    let (failure, stats) = world(|world| (world.failure.take(), world.final_stats()));
    world::set_world(None);
    match failure {
        Some(failure) => Err(failure),
        None => outcome.map(|()| stats),
    }
}

/// Runs a scenario in a settled HA cluster whose leader is node 0. `prepare` runs before the nodes start.
fn run_in_ha_cluster(
    seed: u64,
    members: usize,
    prepare: impl Fn(&mut World),
    scenario: impl Fn() -> Result<(), String>,
) -> Result<SimStats, String> {
    let config = ScenarioConfig { merges: false, shards: 1, members, ..ScenarioConfig::from_seed(seed) };
    run_in_world(seed, &config, &|config, size| {
        world(|world| world.is_ha_mode = true);
        world(&prepare);
        operator::make_cluster(config, size)?;
        liveness::sleep_ms(2_000);
        scenario()
    })
}

/// A thread that exits with its world would abort the process, because MIGRATE has cached a connection.
#[test]
fn seed_that_panics_fails_without_ending_the_run() {
    let scenario = |seed| {
        replica_reads::run_with(
            seed,
            |_| (),
            || {
                replica_reads::move_key(false, replica_reads::PRIMARY, 0);
                panic!("the scenario fails on purpose");
            },
        )
    };
    assert!(std::thread::spawn(move || crate::run_seed(1, scenario)).join().unwrap().is_err());
}
