//! Scenarios in which many nodes fail together: the loss of a zone, a power loss from which only a majority
//! returns, and directories that are restored from copies.

use super::checks::{append_to_all, call_key, check_convergence, final_check};
use super::failures::main_scenario;
use super::operator::{call, make_cluster};
use super::{RECOVERY_TIMEOUT, ScenarioConfig, run_in_world};
use crate::client::{KEYS, WORKERS, Worker, numbers};
use crate::run_seeds;
use crate::world::disk::DiskCopy;
use crate::world::faults::Direction;
use crate::world::{SimEvent, SimStats, World, step_until, world};
use aikv_cluster::multi_raft::MultiRaft;
use std::time::Duration;

pub fn layout(shards: usize, members: usize, everysec: bool) -> ScenarioConfig {
    ScenarioConfig { merges: false, shards, members, everysec, fault_duration: Duration::ZERO }
}

pub fn random(below: usize) -> usize {
    world(|world| world.rng.below(below as u64)) as usize
}

pub fn pause(max_ms: usize) {
    step_until(Duration::from_millis(random(max_ms) as u64), || false);
}

/// Runs the clients for a moment. Their last operations are still in flight on return.
fn run_workers() {
    step_until(RECOVERY_TIMEOUT, || world(|world| world.workers.iter().all(Worker::is_idle)));
    world(|world| {
        world.healed = false;
        for worker in 0..WORKERS {
            world.schedule(1_000, SimEvent::StartOp(worker));
        }
    });
    pause(200);
    world(|world| world.healed = true);
}

/// Waits until no node is marked as failed, and all groups have the voters that the topology plans for them.
pub fn wait_for_placement() -> Result<(), String> {
    let is_placed = |world: &mut World| {
        let rafts = world.cluster_nodes().map(|idx| world.nodes[idx].raft.as_deref());
        let is_done = |raft: &MultiRaft| {
            raft.is_placement_done() && raft.topology().nodes.values().all(|node| !node.failed)
        };
        !world.any_lost_tail() && rafts.into_iter().all(|raft| raft.is_some_and(is_done))
    };
    for _ in 0..RECOVERY_TIMEOUT.as_millis() / 100 {
        step_until(Duration::from_millis(100), || false);
        if world(is_placed) {
            return Ok(());
        }
    }
    Err(format!("the placement of voters does not finish\n{}", world(|world| world.describe())))
}

/// Writes to every key through a node that is not in `down`.
fn append_without(down: &[usize]) -> Result<(), String> {
    append_to_all((0..).find(|idx| !down.contains(idx)).unwrap_or(0))
}

#[test]
fn cluster_serves_during_the_loss_of_a_zone() {
    run_seeds(3, |seed| {
        // Node `n` is in shard `n % 3`. The last layout has two data members of a shard in one zone.
        let (zones, is_named) = [("abccab", true), ("abcbca", false), ("abccab", false), ("abcacbbac", true)]
            [(seed % 4) as usize];
        run_in_world(seed, &layout(3, zones.len() / 3, seed / 4 % 2 == 0), &|config, size| {
            let names = zones.chars().map(|zone| if is_named { zone.to_string() } else { String::new() });
            world(|world| {
                for (node, name) in world.nodes.iter_mut().zip(names) {
                    node.zone = name;
                }
            });
            make_cluster(config, size)?;
            for _ in 0..2 {
                wait_for_placement()?;
                run_workers();
                let zone = ['a', 'b', 'c'][random(3)];
                lose_zone(&zones.match_indices(zone).map(|(idx, _)| idx).collect::<Vec<_>>())?;
            }
            world(World::heal);
            final_check(size)
        })
    });
}

/// Cuts the power or the network of some nodes, checks that all shards accept writes, and restores the nodes.
fn lose_zone(nodes: &[usize]) -> Result<(), String> {
    let has_power = random(2) == 0;
    for &idx in nodes {
        world(|world| if has_power { world.isolate(idx, Direction::Both) } else { world.cut_power(idx) });
    }
    append_without(nodes)?;
    // After this pause, the lost nodes may be marked as failed, which moves their votes to other nodes.
    pause(2_500);
    append_without(nodes)?;
    world(|world| world.network.cut_links.clear());
    for idx in nodes {
        world(|world| world.boot(*idx));
    }
    Ok(())
}

/// Without zones, each shard of this six-node cluster has three witnesses.
pub fn run_without_zones(seed: u64) -> Result<SimStats, String> {
    let config =
        ScenarioConfig { fault_duration: Duration::from_secs(4), ..layout(3, 2, seed.is_multiple_of(2)) };
    run_in_world(seed, &config, &|config, size| {
        world(|world| {
            for node in &mut world.nodes {
                node.zone.clear();
            }
        });
        main_scenario(config, size)
    })
}

#[test]
fn history_is_linearizable_without_zones() {
    run_seeds(1, run_without_zones);
}

#[test]
fn majority_recovers_from_power_loss_under_fsync_always() {
    run_seeds(3, |seed| {
        let (shards, members) = [(3, 2), (2, 3), (2, 2)][(seed % 3) as usize];
        run_in_world(seed, &layout(shards, members, false), &|config, size| {
            make_cluster(config, size)?;
            wait_for_placement()?;
            run_workers();
            for idx in 0..size {
                world(|world| world.cut_power(idx));
            }
            let missing = random(size);
            for idx in (0..size).filter(|idx| *idx != missing) {
                world(|world| world.boot_after(idx, 500_000));
            }
            step_until(Duration::from_millis(600), || false);
            append_without(&[missing])?;
            world(World::heal);
            final_check(size)
        })
    });
}

/// Advances the logs and the topology by a random amount.
fn make_progress(size: usize) -> Result<(), String> {
    (0..random(3) * 15).try_for_each(|_| append_to_all(0))?;
    if random(2) == 0 {
        let _rejected_on_a_primary = call(random(size), &["CLUSTER", "FAILOVER"]);
    }
    pause(300);
    Ok(())
}

fn read_lists() -> Result<Vec<Vec<u32>>, String> {
    (0..KEYS.len() as u8)
        .map(|key| numbers(&call_key(key, None)?).ok_or_else(|| "no list".to_owned()))
        .collect()
}

/// Restores all nodes, and checks that they converge on lists that start with `oldest`.
fn restore_and_check(copies: Vec<(usize, DiskCopy)>, oldest: &[Vec<u32>]) -> Result<(), String> {
    let size = copies.len();
    for (idx, copy) in copies {
        world(|world| world.restore_disk(idx, copy));
    }
    for idx in 0..size {
        world(|world| world.boot_after(idx, 500_000));
    }
    step_until(Duration::from_millis(600), || false);
    append_to_all(0)?;
    let lists = read_lists()?;
    if !lists.iter().zip(oldest).all(|(list, oldest)| list.starts_with(oldest)) {
        return Err(format!("{lists:?} lacks writes that every copy had: {oldest:?}"));
    }
    check_convergence(size, &lists)?;
    wait_for_placement()
}

#[test]
fn cluster_restored_from_copies_of_different_ages_serves_the_oldest_data_at_least() {
    run_seeds(3, |seed| {
        let (shards, members) = [(3, 2), (2, 2), (3, 2), (2, 3)][(seed % 4) as usize];
        run_in_world(seed, &layout(shards, members, true), &|config, size| {
            if seed % 4 == 2 {
                world(|world| {
                    for node in &mut world.nodes {
                        node.zone.clear();
                    }
                });
            }
            make_cluster(config, size)?;
            wait_for_placement()?;
            append_to_all(0)?;
            let oldest = read_lists()?;
            let (mut remaining, mut copies) = (Vec::from_iter(0..size), Vec::new());
            while !remaining.is_empty() {
                let idx = remaining.swap_remove(random(remaining.len()));
                make_progress(size)?;
                copies.push((idx, world(|world| world.copy_disk(idx))));
            }
            restore_and_check(copies, &oldest)
        })
    });
}

/// The data members are restored from older copies than the witnesses. The witnesses form a majority, and
/// their logs start after the last entry of the data members.
#[test]
fn cluster_recovers_when_all_witnesses_are_newer_than_the_data() {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(3, 2, true), &|config, size| {
            world(|world| {
                for node in &mut world.nodes {
                    node.zone.clear();
                }
            });
            make_cluster(config, size)?;
            wait_for_placement()?;
            append_to_all(0)?;
            let oldest = read_lists()?;
            let copy = |idx: usize| (idx, world(|world| world.copy_disk(idx)));
            let mut copies = Vec::from([0, 3].map(copy));
            (0..60).try_for_each(|_| append_to_all(0))?;
            pause(300);
            copies.extend([1, 2, 4, 5].map(copy));
            restore_and_check(copies, &oldest)
        })
    });
}

/// The copy may date from before the node hosted any witnesses, or from a time when the node was its shard's
/// only voter.
#[test]
fn one_restored_node_loses_no_write() {
    run_seeds(3, |seed| {
        run_in_world(seed, &layout(3, 2, seed % 2 == 0), &|config, size| {
            make_cluster(config, size)?;
            pause(1_000);
            run_workers();
            let idx = random(size);
            let copy = world(|world| world.copy_disk(idx));
            wait_for_placement()?;
            make_progress(size)?;
            world(|world| world.restore_disk(idx, copy));
            world(|world| world.boot(idx));
            wait_for_placement()?;
            // The restored node must be a full voter again.
            let other = (idx + 1 + random(size - 1)) % size;
            world(|world| world.kill(other));
            append_without(&[other])?;
            world(World::heal);
            final_check(size)
        })
    });
}
