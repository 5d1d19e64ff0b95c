//! Measures how the costs of a sharded cluster grow. `AIKV_NODES` sets its size, and `--nocapture` shows the
//! results. Simulated time includes no CPU time.

use super::liveness::sleep_ms;
use super::{RECOVERY_TIMEOUT, ScenarioConfig, run_in_world};
use crate::world::{Traffic, World, world};
use crate::{env_or, run_seeds};
use aikv_cluster::raft_group::RaftConfig;

const ZONES: usize = 3;
const IDLE_SECONDS: usize = 2;

/// Returns true if each shard has a running node that holds the lease and is recorded as its primary.
fn are_all_shards_serving(world: &World, shards: usize) -> bool {
    let is_serving = |idx: &usize| {
        world.lease_us(*idx) > 0
            && world.topology_of(*idx).is_some_and(|topology| topology.is_primary(&world.nodes[*idx].node_id))
    };
    (0..world.nodes.len()).filter(is_serving).count() == shards
}

/// Returns the milliseconds that have passed.
fn wait_for_all_shards(shards: usize) -> Result<u128, String> {
    for waited_ms in (0..RECOVERY_TIMEOUT.as_millis()).step_by(10) {
        if world(|world| are_all_shards_serving(world, shards)) {
            return Ok(waited_ms);
        }
        sleep_ms(10);
    }
    Err("a shard does not serve".to_owned())
}

/// Returns what each node sends in a second.
fn measure_idle_traffic(size: usize) -> Vec<Traffic> {
    for idx in 0..size {
        world(|world| world.nodes[idx].sent = Some(Traffic::default()));
    }
    sleep_ms(1_000 * IDLE_SECONDS as u64);
    let totals = (0..size).filter_map(|idx| world(|world| world.nodes[idx].sent.take()));
    totals
        .map(|sent| Traffic { messages: sent.messages / IDLE_SECONDS, bytes: sent.bytes / IDLE_SECONDS })
        .collect()
}

fn measure(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    world(|world| {
        for (idx, node) in world.nodes.iter_mut().enumerate() {
            node.zone = format!("zone-{}", idx % ZONES);
        }
        world.raft_config = Some(RaftConfig::default());
        world.found_cluster(config.shards);
    });
    wait_for_all_shards(config.shards)?;
    sleep_ms(2_000);
    println!(
        "{size} nodes: the topology has {} bytes",
        world(|world| world.topology_of(0).unwrap().encode().len())
    );
    let traffic = measure_idle_traffic(size);
    let mut ranked = Vec::from_iter(0..size);
    ranked.sort_by_key(|idx| traffic[*idx].bytes);
    // The metadata leader sends the most, because its heartbeats go to all nodes.
    let (median, meta_leader) = (ranked[size / 2], ranked[size - 1]);
    for (name, idx) in [("the median node", median), ("the metadata leader", meta_leader)] {
        println!("{name} sends {} messages and {} bytes a second", traffic[idx].messages, traffic[idx].bytes);
    }
    assert!(traffic[median].bytes < 5_000 + 600 * size);
    for idx in (meta_leader % ZONES..size).step_by(ZONES) {
        world(|world| world.kill(idx));
    }
    println!(
        "all shards serve {} ms after the loss of that leader's zone",
        wait_for_all_shards(config.shards)?
    );
    Ok(())
}

#[test]
fn idle_cluster_is_quiet_and_survives_the_loss_of_a_zone() {
    let shards = env_or("AIKV_NODES", 18) as usize / 2;
    let config = ScenarioConfig { shards, members: 2, ..ScenarioConfig::from_seed(0) };
    run_seeds(1, |seed| run_in_world(seed, &config, &measure));
}
