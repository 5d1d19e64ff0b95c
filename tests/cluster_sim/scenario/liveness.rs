//! A healthy majority serves. Healing every fault would hide a cluster that depends on one particular node.
//! Like TigerBeetle's simulator, the liveness phase therefore heals only a majority of each shard, leaves the
//! other nodes broken, and requires progress within a bound.

use super::checks::final_check;
use super::disasters::{layout, pause, random, wait_for_placement};
use super::failures::start_workers_and_faults;
use super::operator::{Operator, call, make_cluster, send_command, shard_primary_of};
use super::promises::expect_error;
use super::{ScenarioConfig, run_in_world};
use crate::client::{KEYS, WORKERS};
use crate::node::STUCK_TIMEOUT_MS;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::outages::{DISK_BYTES, Outage};
use crate::world::{SimEvent, SimStats, World, step_until, world};
use aikv_cluster::linearizability::{Op, Reply};
use std::time::Duration;

/// The time in which every key must be written and read. Includes the timeouts of clients that try broken
/// nodes.
const PROGRESS_BOUND_MS: u64 = 20_000;
/// Longer than the timeouts for failed nodes, stalled disks and stuck main threads.
const LONG_MS: u64 = 4_500;

struct Layout {
    shards: usize,
    members: usize,
    /// The number of nodes whose loss the layout promises to survive. Deriving this number from the current
    /// voters would excuse a bad choice of voters.
    tolerated: usize,
}

const LAYOUTS: [Layout; 7] = [
    Layout { shards: 1, members: 3, tolerated: 1 },
    Layout { shards: 2, members: 2, tolerated: 1 },
    Layout { shards: 3, members: 2, tolerated: 1 },
    Layout { shards: 1, members: 5, tolerated: 2 },
    Layout { shards: 2, members: 3, tolerated: 1 },
    Layout { shards: 1, members: 4, tolerated: 1 },
    // Without zones, each shard has five voters.
    Layout { shards: 3, members: 2, tolerated: 2 },
];

pub fn sleep_ms(ms: u64) {
    step_until(Duration::from_millis(ms), || false);
}

/// Polls `is_done` for at most `bound_ms` of simulated time.
pub fn expect_within(bound_ms: u64, goal: &str, mut is_done: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = world(|world| world.now) + bound_ms * 1000;
    while world(|world| world.now <= deadline && world.failure.is_none()) {
        if is_done() {
            return Ok(());
        }
        sleep_ms(50);
    }
    Err(format!("no {goal} within {bound_ms} ms\n{}", world(|world| world.describe())))
}

/// Heals all nodes, and at the same instant breaks a minority. Each shard keeps a copy of its data.
fn break_minority(layout: &Layout) -> Vec<(usize, Outage)> {
    let size = layout.shards * layout.members;
    // A node that may have lost acknowledged entries is not healthy.
    let mut broken: Vec<usize> = world(|world| (0..size).filter(|idx| world.has_lost_tail(*idx)).collect());
    while broken.len() < layout.tolerated {
        let idx = random(size);
        let lost_copies =
            broken.iter().filter(|other| **other % layout.shards == idx % layout.shards).count();
        if !broken.contains(&idx) && lost_copies + 1 < layout.members {
            broken.push(idx);
        }
    }
    world(|world| {
        world.heal();
        let outages: Vec<_> = broken.into_iter().map(|idx| (idx, world.random_outage())).collect();
        for (idx, outage) in &outages {
            world.begin_outage(*idx, *outage);
        }
        outages
    })
}

/// A refilled witness and a data member that has missed its snapshot are no healthy majority, because only
/// the other data member has the entries in between.
fn close_gaps_before_witnesses() -> Result<(), String> {
    if world(|world| world.has_gap_before_witness()) {
        world(World::heal);
    }
    expect_within(PROGRESS_BOUND_MS, "catch-up", || !world(|world| world.has_gap_before_witness()))
}

/// Runs the clients until each key has been written and read.
fn expect_progress() -> Result<(), String> {
    let first_op = world(|world| {
        world.healed = false;
        for worker in 0..WORKERS {
            world.schedule(1_000, SimEvent::StartOp(worker));
        }
        world.ops.len()
    });
    let is_served = |ops: &[Op], key: usize| {
        let replies = || ops.iter().filter(|op| op.key as usize == key).filter_map(|op| op.reply.as_ref());
        replies().any(|reply| *reply == Reply::Done)
            && replies().any(|reply| matches!(reply, Reply::Value(_)))
    };
    expect_within(PROGRESS_BOUND_MS, "progress", || {
        world(|world| (0..KEYS.len()).all(|key| is_served(&world.ops[first_op..], key)))
    })?;
    world(|world| world.healed = true);
    Ok(())
}

/// Mixes lasting outages with short faults, failovers and slot migrations.
fn fault_phase(layout: &Layout, operator: &mut Operator) {
    for _ in 0..=random(3) {
        break_minority(layout);
        pause(LONG_MS as usize);
        world(|world| world.healed = false);
        start_workers_and_faults();
        pause(1_500);
        // The operator may wait for a broken node for a long time, so stop the clients first.
        world(|world| world.healed = true);
        if random(2) == 0 {
            operator.act();
        }
    }
}

fn liveness_phase(operator: &mut Operator) -> Result<(), String> {
    // Let the last scheduled fault expire.
    sleep_ms(600);
    expect_progress()?;
    // The cluster's reactions to the outages must not end the service.
    sleep_ms(LONG_MS);
    expect_progress()?;
    expect_within(PROGRESS_BOUND_MS, "end of the slot migration", || {
        operator.advance_migration();
        operator.moving.is_none()
    })
}

pub fn run(seed: u64) -> Result<SimStats, String> {
    let chosen = &LAYOUTS[seed as usize % LAYOUTS.len()];
    run_in_world(seed, &layout(chosen.shards, chosen.members, seed % 4 < 2), &|config, size| {
        if chosen.tolerated > 1 {
            world(|world| {
                for node in &mut world.nodes {
                    node.zone.clear();
                }
            });
        }
        start_cluster(seed, config, size)?;
        let mut operator = Operator { moving: None };
        fault_phase(chosen, &mut operator);
        close_gaps_before_witnesses()?;
        let outages = break_minority(chosen);
        liveness_phase(&mut operator).map_err(|error| format!("with the outages {outages:?}: {error}"))?;
        world(World::heal);
        final_check(size)
    })
}

/// A cluster of one shard uses HA mode if the seed is odd.
pub fn start_cluster(seed: u64, config: &ScenarioConfig, size: usize) -> Result<(), String> {
    world(|world| world.is_ha_mode = config.shards == 1 && seed % 2 == 1);
    make_cluster(config, size)?;
    wait_for_placement()
}

#[test]
fn healthy_majority_serves_while_the_rest_stays_broken() {
    run_seeds(14, run);
}

/// With this seed, the topology drops a shard's last witness while all other candidates are marked as failed.
#[test]
fn witness_keeps_its_vote_until_it_has_a_successor() {
    run_seeds(1, |_| run(106));
}

/// With this seed, a witness is refilled from a snapshot while a data member is down.
#[test]
fn data_member_catches_up_after_a_refill_of_its_witness() {
    run_seeds(1, |_| run(1164));
}

/// Runs a scenario with three nodes in one shard. Node 0 is the primary, and has the key `old`.
pub fn run_in_trio(seed: u64, scenario: fn() -> Result<(), String>) -> Result<SimStats, String> {
    run_in_world(seed, &layout(1, 3, true), &|config, size| {
        start_cluster(seed, config, size)?;
        call(0, &["SET", "old", "value"])?;
        scenario()
    })
}

pub fn begin_outage(idx: usize, outage: Outage) {
    world(|world| world.begin_outage(idx, outage));
}

fn expect_write_within(bound_ms: u64, nodes: &[usize]) -> Result<(), String> {
    let accepts = |idx: &usize| shard_primary_of(0) == Some(*idx) && call(*idx, &["SET", "new", "1"]).is_ok();
    expect_within(bound_ms, "write", || nodes.iter().any(accepts))
}

#[test]
fn node_that_was_absent_for_long_still_votes() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            begin_outage(1, Outage::Absent);
            sleep_ms(LONG_MS);
            world(World::heal);
            begin_outage(2, Outage::Absent);
            expect_write_within(3_000, &[0, 1])
        })
    });
}

#[test]
fn stuck_primary_is_replaced_after_the_timeout_and_reported() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            begin_outage(0, Outage::StuckMainThread);
            sleep_ms(STUCK_TIMEOUT_MS - 200);
            expect_error(call(1, &["SET", "new", "1"]), "MOVED")?;
            expect_error(call(2, &["SET", "new", "1"]), "MOVED")?;
            expect_write_within(1_000, &[1, 2])?;
            let is_reported =
                || call(1, &["CLUSTER", "RAFT"]).is_ok_and(|raft| raft.text().contains("stuck"));
            expect_within(3_000, "report", is_reported)
        })
    });
}

#[test]
fn stuck_replica_with_the_newest_log_does_not_lead() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            begin_outage(1, Outage::StuckMainThread);
            sleep_ms(LONG_MS);
            lose_primary_while_node_2_lags()?;
            sleep_ms(2_000);
            world(|world| world.boot(0));
            expect_write_within(3_000, &[0, 2])
        })
    });
}

fn lose_primary_while_node_2_lags() -> Result<(), String> {
    world(|world| world.isolate(2, Direction::Both));
    call(0, &["SET", "last", "value"])?;
    world(|world| {
        world.kill(0);
        world.network.cut_links.clear();
    });
    Ok(())
}

#[test]
fn no_failover_replica_with_the_newest_log_lets_another_replica_take_over() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            call(1, &["CONFIG", "SET", "cluster-replica-no-failover", "yes"])?;
            sleep_ms(500);
            lose_primary_while_node_2_lags()?;
            expect_write_within(4_000, &[2])?;
            call(2, &["RENAME", "last", "{last}"]).map(drop)
        })
    });
}

#[test]
fn reads_continue_when_no_disk_can_be_written() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            for idx in 0..3 {
                begin_outage(idx, Outage::FullDisk);
            }
            send_command(0, &["SET", "pending", "1"]);
            for _ in 0..20 {
                sleep_ms(LONG_MS / 10);
                call(0, &["GET", "old"])?;
            }
            world(World::heal);
            expect_write_within(3_000, &[0, 1, 2])
        })
    });
}

#[test]
fn nearly_full_disks_reject_new_data_until_keys_are_deleted() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            for idx in 0..3 {
                call(idx, &["CONFIG", "SET", "cluster-disk-reserve", "4000", "rdbcompression", "no"])?;
            }
            call(0, &["SET", "big", &"x".repeat(10_000)])?;
            sleep_ms(2_000);
            world(|world| {
                for node in &mut world.nodes {
                    node.free_bytes = 13_000;
                }
            });
            sleep_ms(2_000);
            expect_error(call(0, &["SET", "new", "1"]), "disk space")?;
            expect_error(call(0, &["EVAL", "redis.call('SET', KEYS[1], 1)", "1", "new"]), "disk space")?;
            call(0, &["GET", "old"])?;
            call(0, &["DEL", "big"])?;
            expect_write_within(4_000, &[0])
        })
    });
}

#[test]
fn new_data_needs_a_majority_with_disk_space() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            for idx in 1..3 {
                begin_outage(idx, Outage::NearlyFullDisk);
            }
            sleep_ms(1_000);
            expect_error(call(0, &["SET", "new", "1"]), "disk space")?;
            world(|world| world.nodes[1].free_bytes = DISK_BYTES);
            expect_write_within(1_000, &[0])?;
            world(World::heal);
            // Let node 2 report its free space. A primary that shares the shortage waits longer.
            sleep_ms(1_000);
            begin_outage(0, Outage::NearlyFullDisk);
            expect_write_within(3_000, &[1, 2])
        })
    });
}

#[test]
fn primary_that_needs_a_stalled_disk_yields_to_a_healthy_majority() {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(1, 5, true), &|config, size| {
            start_cluster(seed, config, size)?;
            begin_outage(1, Outage::FullDisk);
            world(|world| world.network.cut_links.extend([(0, 3), (3, 0), (0, 4), (4, 0)]));
            send_command(0, &["SET", "pending", "1"]);
            expect_write_within(2 * LONG_MS, &[2, 3, 4])
        })
    });
}
