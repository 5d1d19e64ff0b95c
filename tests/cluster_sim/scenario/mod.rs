//! Scenarios of the cluster simulation, one file for each subject. `operator` and `checks` are shared by all.

mod checks;
mod disasters;
pub mod failures;
mod fitness;
mod forming;
mod halts;
mod liveness;
mod operator;
mod promises;
mod readers;
mod repair;
mod replica_reads;
mod replicas;
mod sessions;
mod settings;
mod size;
mod slowness;
mod upgrades;

use crate::world::{self, SimStats, World, world};
use std::time::Duration;

/// How long the operator waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the cluster may take to recover after the faults end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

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
    let dir = tempfile::tempdir_in(if std::path::Path::new("/dev/shm").exists() { "/dev/shm" } else { "." });
    let dir = dir.expect("temp dir");
    let size = config.shards * config.members;
    world::set_world(Some(World::new(seed, size, config.everysec, dir.path().to_owned())));
    let outcome = scenario(config, size);
    let (failure, stats) = world(|world| (world.failure.take(), world.stats));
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
