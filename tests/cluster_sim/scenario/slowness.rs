//! A cluster on slow disks and networks is slow, and not down. The slowness here never heals.

use super::checks::final_check;
use super::disasters::{layout, pause, random};
use super::failures::start_workers_and_faults;
use super::liveness::{begin_outage, expect_within, run_in_trio, sleep_ms, start_cluster};
use super::operator::{call, node_id_of, owner_of, send_command, shard_primary_of, wait_for_reply};
use super::promises::expect_error;
use super::run_in_world;
use crate::run_seeds;
use crate::world::outages::Outage;
use crate::world::{SimStats, World, world};
use aikv_sys::util::hash_slot::key_slot;

/// Keys in the slots of the clients' keys.
const PROBES: [&str; 4] = ["{alpha}probe", "{beta}probe", "{gamma}probe", "{delta}probe"];

fn set_fsync_ms(ms: u64) {
    world(|world| {
        for node in &mut world.nodes {
            node.fsync_us = ms * 1000;
        }
    });
}

fn owner_of_key(key: &str) -> Option<usize> {
    owner_of(key_slot(key.as_bytes()))
}

fn expect_writes_within(bound_ms: u64) -> Result<(), String> {
    let is_written =
        |key: &str| owner_of_key(key).is_some_and(|idx| call(idx, &["SET", key, "1", "PX", "1"]).is_ok());
    PROBES.into_iter().try_for_each(|key| expect_within(bound_ms, "write", || is_written(key)))
}

#[test]
fn leader_is_elected_at_any_disk_speed() {
    run_seeds(4, |seed| {
        let (fsync_ms, bound_ms) = [(6_000, 300_000), (200, 5_000), (1_000, 20_000)][seed as usize % 3];
        run_in_world(seed, &layout(1, 3, true), &|config, size| {
            start_cluster(seed, config, size)?;
            set_fsync_ms(fsync_ms);
            sleep_ms(100);
            begin_outage(0, Outage::Absent);
            expect_writes_within(bound_ms)
        })
    });
}

fn fail_over_during_a_slow_election(seed: u64) -> Result<SimStats, String> {
    run_in_trio(seed, || {
        set_fsync_ms(1_000);
        begin_outage(0, Outage::Absent);
        expect_error(call(1, &["CLUSTER", "FAILOVER"]), "a majority is reachable")?;
        expect_within(20_000, "failover", || {
            call(1, &["CLUSTER", "FAILOVER"]).is_ok() || shard_primary_of(0) == Some(1)
        })?;
        begin_outage(1, Outage::Absent);
        sleep_ms(3_000);
        expect_error(call(2, &["CLUSTER", "FAILOVER"]), "TAKEOVER")
    })
}

#[test]
fn failover_during_a_slow_election_does_not_abort_it_or_suggest_a_takeover() {
    run_seeds(2, fail_over_during_a_slow_election);
}

/// With this seed, the other node wins first, and sends heartbeats while its successor persists its vote.
#[test]
fn handover_on_slow_disks_takes_one_election() {
    run_seeds(1, |_| fail_over_during_a_slow_election(1003));
}

#[test]
fn primary_regains_its_lease_once_after_a_handover_to_a_hanging_disk() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            let elections = world(|world| world.stats.elections);
            world(|world| world.stall_disk(1));
            send_command(1, &["CLUSTER", "FAILOVER"]);
            expect_within(1_000, "handover", || world(|world| world.lease_us(0)) == 0)?;
            expect_within(3_000, "lease", || world(|world| world.lease_us(0)) > 0)?;
            sleep_ms(3_000);
            call(0, &["SET", "new", "1"])?;
            assert_eq!(world(|world| world.stats.elections), elections + 1);
            Ok(())
        })
    });
}

/// Sets the option on a running node, as with `CONFIG REWRITE`.
fn set_timeout(idx: usize, ms: u64) -> Result<(), String> {
    world(|world| world.nodes[idx].election_timeout_ms = ms);
    call(idx, &["CONFIG", "SET", "cluster-election-timeout", &ms.to_string()]).map(drop)
}

#[test]
fn timeout_can_be_raised_on_one_node_while_there_is_no_leader() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            world(|world| world.distance_us = 500_000);
            sleep_ms(3_000);
            assert!(call(0, &["SET", "new", "1"]).is_err());
            set_timeout(2, 4_000)?;
            expect_writes_within(40_000)?;
            sleep_ms(5_000);
            let primary = shard_primary_of(0).ok_or("no primary")?;
            assert!(world(|world| world.lease_us(primary)) > 400_000);
            Ok(())
        })
    });
}

/// The two survivors time out within a round trip of each other in many runs.
#[test]
fn election_at_the_longest_supported_round_trip_does_not_split_the_vote() {
    run_seeds(20, |seed| {
        run_in_trio(seed, || {
            (0..3).try_for_each(|idx| set_timeout(idx, 4_000))?;
            sleep_ms(1_000);
            set_fsync_ms(400);
            world(|world| world.distance_us = 500_000);
            sleep_ms(10_000);
            pause(1_000);
            let elections = world(|world| world.stats.elections);
            begin_outage(0, Outage::Absent);
            // A split vote would add another timeout of 4 to 6 s to the usual 6 to 8 s.
            expect_within(11_000, "election", || world(|world| world.stats.elections) > elections)
        })
    });
}

/// Starts to move the slot of `key` to the next shard, and returns a node of that shard.
fn start_migration(key: &str, shards: usize) -> Result<usize, String> {
    let source = owner_of_key(key).ok_or("no owner")?;
    let target = shard_primary_of((source + 1) % shards).ok_or("no target")?;
    let slot = key_slot(key.as_bytes()).to_string();
    call(source, &["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &node_id_of(target)])?;
    Ok(target)
}

#[test]
fn migration_ends_although_writes_outrun_it() {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(2, 1, true), &|config, size| {
            start_cluster(seed, config, size)?;
            // The snapshots of these values would not fit on the default disk.
            for idx in 0..size {
                world(|world| world.nodes[idx].free_bytes = 1 << 30);
            }
            let (key, value) = ("{alpha}hot", "x".repeat(500_000));
            let source = owner_of_key(key).ok_or("no owner")?;
            (0..4).try_for_each(|n| call(source, &["SET", &format!("{key}{n}"), &value]).map(drop))?;
            world(|world| world.distance_us = 4_000);
            let target = start_migration(key, 2)?;
            // The window allows one such value per round trip, and the client could send twenty.
            for _ in 0..100 {
                if let Err(error) = call(source, &["SET", key, &value]) {
                    expect_error(Err(error), "MOVED")?;
                    // The target may learn of the cutover after the source.
                    return expect_within(2_000, "the target", || call(target, &["TYPE", key]).is_ok());
                }
            }
            Err("the slot does not move".to_owned())
        })
    });
}

/// The writes arrive while a thread serializes the hash, or soon after.
#[test]
fn large_key_moves_with_the_writes_that_follow_its_serialization() {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(2, 1, true), &|config, size| {
            start_cluster(seed, config, size)?;
            let (source, key) = (owner_of_key("h").ok_or("no owner")?, "h");
            let fill = "for n = 1, 20000 do redis.call('HSET', KEYS[1], n, 0) end";
            call(source, &["EVAL", fill, "1", key])?;
            world(|world| world.distance_us = 20_000);
            let target = start_migration(key, 2)?;
            // The second script does not declare the key, so it cannot be postponed.
            let undeclared = ["EVAL", "return redis.call('HINCRBY', 'h', 7, 1)", "1", "{h}other"];
            let sent = [send_command(source, &["HINCRBY", key, "7", "1"]), send_command(source, &undeclared)];
            sent.into_iter().try_for_each(|conn_id| wait_for_reply(conn_id, source, &[]).map(drop))?;
            expect_within(20_000, "cutover", || owner_of_key(key) == Some(target))?;
            expect_within(2_000, "the target", || call(target, &["TYPE", key]).is_ok())?;
            let check = "return redis.call('HLEN', KEYS[1]) .. ' ' .. redis.call('HGET', KEYS[1], 7)";
            assert_eq!(call(target, &["EVAL", check, "1", key])?.text(), "20000 2");
            Ok(())
        })
    });
}

/// Chooses new speeds for the disks and the network, and sets the timeout that the guide recommends. Some
/// nodes get a smaller one, which the cluster must ignore.
fn change_speeds(size: usize) -> Result<(), String> {
    let round_trip_ms = [0, 0, 60, 150, 450, 1_000][random(6)];
    let (timeout_ms, chosen) = ([400, 400, 1_500][random(3)].max(4 * round_trip_ms), random(size));
    for idx in 0..size {
        set_timeout(idx, if idx == chosen || random(2) == 0 { timeout_ms } else { 400 })?;
    }
    let (fsync_ms, is_uniform) = ([0, 150, 400, 1_000][random(4)], random(2) == 0);
    world(|world| {
        world.log_trace(|| {
            format!("round trip {round_trip_ms} ms, fsync {fsync_ms} ms, timeout {timeout_ms} ms")
        });
        world.distance_us = round_trip_ms * 500;
        for node in &mut world.nodes {
            node.fsync_us = 1_000 * if is_uniform { fsync_ms } else { world.rng.below(fsync_ms + 1) };
        }
    });
    Ok(())
}

/// Covers several elections at the slowest speeds.
const PROGRESS_BOUND_MS: u64 = 180_000;

fn run_round(shards: usize, size: usize) -> Result<(), String> {
    change_speeds(size)?;
    world(|world| world.healed = false);
    start_workers_and_faults();
    pause(4_000);
    world(World::heal);
    expect_writes_within(PROGRESS_BOUND_MS)?;
    expect_within(PROGRESS_BOUND_MS, "recovery", || !world(|world| world.any_lost_tail()))?;
    let key = PROBES[random(PROBES.len())];
    match random(3) {
        0 => drop(call(random(size), &["CLUSTER", "FAILOVER"])),
        // The command can fail or time out. A migration that has started must end.
        1 if shards > 1 => drop(start_migration(key, shards)),
        _ => {
            let is_placed = |world: &mut World| {
                world.nodes.iter().all(|node| node.raft.as_ref().is_some_and(|raft| raft.is_placement_done()))
            };
            expect_within(PROGRESS_BOUND_MS, "placement", || world(is_placed))?;
            begin_outage(owner_of_key(key).ok_or("no owner")?, Outage::Absent);
        }
    }
    expect_within(PROGRESS_BOUND_MS, "end of the migration", || {
        world(|world| {
            world.newest_topology().is_some_and(|topology| topology.active_migrations().count() == 0)
        })
    })?;
    expect_writes_within(PROGRESS_BOUND_MS)?;
    world(World::heal);
    sleep_ms(600);
    Ok(())
}

pub fn run(seed: u64) -> Result<SimStats, String> {
    let (shards, members) = [(1, 3), (1, 3), (2, 2), (1, 5), (2, 3)][seed as usize % 5];
    run_in_world(seed, &layout(shards, members, seed % 4 < 2), &|config, size| {
        start_cluster(seed, config, size)?;
        (0..=random(2)).try_for_each(|_| run_round(shards, size))?;
        // The final check has the timeouts of a fast cluster.
        set_fsync_ms(0);
        world(|world| world.distance_us = 0);
        (0..size).try_for_each(|idx| set_timeout(idx, 400))?;
        expect_writes_within(PROGRESS_BOUND_MS)?;
        final_check(size)
    })
}

#[test]
fn cluster_serves_at_changing_speeds_and_timeouts() {
    run_seeds(10, run);
}

/// With this seed, a voter with an outdated log keeps losing PreVote rounds after a failed election.
#[test]
fn outdated_voter_votes_again_after_a_failed_election() {
    run_seeds(1, |_| run(221));
}

/// With this seed, a recovering member needs every vote, and its rival's disk is slower.
#[test]
fn slow_disks_do_not_split_the_vote_in_every_term() {
    run_seeds(1, |_| run(512));
}

/// With this seed, the two remaining voters split several votes.
#[test]
fn backoff_does_not_multiply_the_time_for_the_disk() {
    run_seeds(1, |_| run(460));
}
